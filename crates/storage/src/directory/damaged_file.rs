//! Saves the bytes of damaged records to an append-only file for operators to inspect. The node never reads
//! this file.
//!
//! Each record starts with a header line that gives the key, the time of detection, the kind of damage and
//! the record's length. The raw bytes from the engine follow, and then a newline.

use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use files::sync_parent;

use crate::store::DamagedRecord;

/// The size limit of the file. Once it is reached, only the header lines of further records are saved, up to
/// another `EXTRA_HEADER_BYTES_MAX` bytes.
pub const DAMAGED_FILE_BYTES_MAX: u64 = 64 << 20;
/// The extra space for the header lines of records whose bytes no longer fit.
const EXTRA_HEADER_BYTES_MAX: u64 = 1 << 20;

/// Appends the records to the file and syncs it. A new file is readable only by its owner. `timestamp` is the
/// current time in a human-readable format.
///
/// # Errors
/// Returns an error if a file operation fails. Some of the data may have been written.
pub fn save_damaged_records(path: &Path, timestamp: &str, records: &[DamagedRecord]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.append(true).create(true).open(path)?;
    let mut file_len = file.metadata()?.len();
    for record in records {
        let encoded = encode_record(timestamp, record, file_len);
        if file_len + encoded.len() as u64 > DAMAGED_FILE_BYTES_MAX + EXTRA_HEADER_BYTES_MAX {
            break;
        }
        file.write_all(&encoded)?;
        file_len += encoded.len() as u64;
    }
    file.sync_all()?;
    sync_parent(path)
}

/// The wording of the header line is part of the file format (`tests/frozen/disk.txt`).
fn encode_record(timestamp: &str, record: &DamagedRecord, file_len: u64) -> Vec<u8> {
    let mut line = format!("mangrove: a damaged record, set aside {timestamp}: ");
    match &record.key {
        Some(key) => _ = write!(line, "key {key}"),
        None => {
            // The key cannot be decoded, so print the engine's raw key in hexadecimal.
            line.push_str("of no key, at ");
            record.engine_key.iter().for_each(|byte| _ = write!(line, "{byte:02x}"));
        }
    }
    let (byte_count, reason) = (record.bytes.len(), record.reason.replace(char::is_control, " "));
    let fits = file_len + (line.len() + byte_count) as u64 <= DAMAGED_FILE_BYTES_MAX;
    let suffix = if fits { "follow" } else { "are not kept, for this file is full" };
    _ = writeln!(line, ": {reason}; its {byte_count} bytes {suffix}");
    let mut out = line.into_bytes();
    if fits {
        out.extend_from_slice(&record.bytes);
        out.push(b'\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use std::fs;

    use model::Key;

    use super::*;

    fn record(key: Option<&str>, bytes: &'static [u8]) -> DamagedRecord {
        DamagedRecord {
            engine_key: [0, 1, 0xfe].into(),
            key: key.map(|key| Key::new(key.as_bytes().to_vec()).unwrap()),
            reason: "it does not\nmatch".into(),
            bytes: bytes.into(),
        }
    }

    #[test]
    fn writes_header_line_for_each_record() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("damaged");
        save_damaged_records(&path, "today", &[record(Some("a b"), b"\x00raw\nbytes")]).unwrap();
        save_damaged_records(&path, "later", &[record(None, b"")]).unwrap();
        let contents = fs::read(&path).unwrap();
        let expected = "mangrove: a damaged record, set aside today: key a%20b: it does not match; its 10 bytes follow\n\
                        \0raw\nbytes\n\
                        mangrove: a damaged record, set aside later: of no key, at 0001fe: it does not match; its 0 \
                        bytes follow\n\n";
        assert_eq!(String::from_utf8_lossy(&contents), expected);
    }

    #[test]
    fn saves_only_header_lines_once_file_is_full_and_stops_at_hard_limit() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("damaged");
        fs::File::create(&path).unwrap().set_len(DAMAGED_FILE_BYTES_MAX).unwrap();
        let damaged = record(Some("k"), b"secret");
        save_damaged_records(&path, "now", std::slice::from_ref(&damaged)).unwrap();
        let contents = fs::read(&path).unwrap();
        let appended = String::from_utf8_lossy(&contents[DAMAGED_FILE_BYTES_MAX as usize..]);
        assert!(appended.contains("its 6 bytes are not kept") && !appended.contains("secret"), "{appended}");
        let max_file_len = DAMAGED_FILE_BYTES_MAX + EXTRA_HEADER_BYTES_MAX;
        fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(max_file_len).unwrap();
        save_damaged_records(&path, "now", &[damaged]).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), max_file_len);
    }
}
