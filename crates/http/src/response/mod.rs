//! Builds the parts of a response.

pub(crate) mod budget;
