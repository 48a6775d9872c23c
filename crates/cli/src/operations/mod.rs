//! The requests that several commands send.

pub(crate) mod delete;
pub(crate) mod leave;
pub(crate) mod update;
