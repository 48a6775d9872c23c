//! Reads files of credentials and settings.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The maximum size of a file that `read_small_file` accepts.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a configuration file of at most 1 MiB.
pub fn read_small_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("it is longer than 1 MiB".to_owned());
    }
    Ok(bytes)
}
