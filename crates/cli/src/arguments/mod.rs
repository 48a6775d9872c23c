//! The arguments that several commands accept.

pub(crate) mod keys;
pub(crate) mod options;
