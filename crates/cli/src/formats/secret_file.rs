//! Writes the file that holds a cluster secret.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use transport::secret::Secret;

/// Writes a new secret to a file that only its owner can read. Fails if the file exists.
pub(crate) fn write_new_secret(path: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{}", Secret::random().encode())?;
    file.sync_all()
}
