//! The state that all requests share.

pub(crate) mod app;
