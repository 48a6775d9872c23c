//! Small text and file formats. Nothing here contacts a node.

pub(crate) mod pem;
pub(crate) mod shell;
