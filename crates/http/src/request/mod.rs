//! Parses and checks the parts of a request: its target, headers, access token and body.

pub(crate) mod accept;
pub(crate) mod access;
pub(crate) mod body;
pub(crate) mod extensions;
pub(crate) mod host;
pub(crate) mod json;
pub(crate) mod key;
pub(crate) mod options;
pub(crate) mod roster;
pub(crate) mod target;
