//! Small text and file formats. Nothing here contacts a node.

pub(crate) mod content_type;
pub(crate) mod pem;
pub(crate) mod secret_file;
pub(crate) mod shell;
pub(crate) mod time;
