//! Parses and checks the parts of a request.

pub(crate) mod accept;
pub(crate) mod access;
pub(crate) mod body;
pub(crate) mod options;
pub(crate) mod target;
