//! Opens a file for an import, decompresses it, and recognizes its format by its first bytes.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::path::Path;

use command::error::CliError;
use model::text::strip_bom;

use super::decode::{GzipReader, Utf16Reader};

/// The number of bytes from which the format is recognized.
const HEAD_BYTES: u64 = 512;
/// A backup tool may compress a file that is already compressed.
const COMPRESSION_LAYERS_MAX: usize = 2;
const EXPORT_MAGIC: &[u8] = b"MGVEXPT1";

/// The formats that an import reads, as the end of a sentence.
pub(super) const SUPPORTED_FORMATS: &str =
    "an export from `mangrove export`, `consul kv export` or `etcdctl get --prefix '' -w json`";

const RDB_ADVICE: &str = "a Redis RDB file, which only Redis can read: follow docs/build/migration.md#redis";
const AOF_ADVICE: &str =
    "a file of Redis commands: send it to the Redis port, as in docs/build/migration.md#redis";

/// Formats that an import cannot read, as (offset of the signature, signature, name and advice).
const OTHER_FORMATS: &[(usize, &[u8], &str)] = &[
    (0, b"REDIS0", RDB_ADVICE),
    (0, b"VALKEY", RDB_ADVICE),
    (0, b"*2\r\n$", AOF_ADVICE),
    (0, b"*3\r\n$", AOF_ADVICE),
    (
        16,
        b"\xed\xda\x0c\xed",
        "an etcd snapshot or another bbolt database: follow docs/build/migration.md#an-etcd-snapshot",
    ),
    (0, b"meta.json\0", "a Consul snapshot: follow docs/build/migration.md#consul"),
    (0, b"MGVEXPT", "an export in an unknown version of the format: try a newer release of Mangrove"),
    (257, b"ustar", "a tar archive: unpack it first"),
    (0, b"PK\x03\x04", "a ZIP archive: unpack it first"),
    (0, b"\xfd7zXZ\0", "compressed with xz: decompress it first"),
    (0, b"BZh", "compressed with bzip2: decompress it first"),
    (0, b"\x04\x22\x4d\x18", "compressed with LZ4: decompress it first"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Export,
    Json,
}

pub(super) struct Input {
    pub(super) format: Format,
    /// The uncompressed contents, without a byte-order mark.
    pub(super) bytes: Box<dyn Read + Send>,
    /// The size of the contents, or 0 if they are compressed, are UTF-16 or come from a pipe.
    pub(super) size_bytes: u64,
}

impl Input {
    /// Opens `path`, or stdin for `-`.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        let name = path.display();
        if path.is_dir() {
            return Err(CliError::Refused(format!(
                "{name} is a directory: specify an export file, or use import --dir {name}"
            )));
        }
        let (mut bytes, mut size_bytes): (Box<dyn Read + Send>, u64) = (Box::new(io::stdin()), 0);
        if path != Path::new("-") {
            let file = File::open(path).map_err(|error| read_error(path, &error))?;
            size_bytes = file.metadata().map_err(|error| read_error(path, &error))?.len();
            bytes = Box::new(file);
        }
        let mut head = read_head(&mut bytes).map_err(|error| read_error(path, &error))?;
        let decompression_error = |error| decompression_error(path, &error);
        for _ in 0..COMPRESSION_LAYERS_MAX {
            bytes = match head.as_slice() {
                [0x1f, 0x8b, ..] => Box::new(GzipReader::new(Cursor::new(head).chain(bytes))),
                // The second signature is that of a skippable frame, with which pzstd starts its files.
                [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                    Box::new(zstd::Decoder::new(Cursor::new(head).chain(bytes)).map_err(decompression_error)?)
                }
                _ => break,
            };
            (head, size_bytes) = (read_head(&mut bytes).map_err(decompression_error)?, 0);
        }
        if let [0xff, 0xfe, ..] | [0xfe, 0xff, ..] = head.as_slice() {
            let to_code_unit =
                if head.starts_with(&[0xff]) { u16::from_le_bytes } else { u16::from_be_bytes };
            bytes = Box::new(Utf16Reader::new(Cursor::new(head).chain(bytes), to_code_unit));
            let text_error = |error| CliError::Failed(format!("{name} cannot be read: {error}"));
            (head, size_bytes) = (read_head(&mut bytes).map_err(text_error)?, 0);
        }
        let head = strip_bom(&head).unwrap_or(&head).to_vec();
        let format = recognize(&head).map_err(|reason| CliError::Failed(format!("{name} is {reason}")))?;
        Ok(Self { format, bytes: Box::new(Cursor::new(head).chain(bytes)), size_bytes })
    }

    /// Returns the uncompressed contents of a regular file, from `offset` on.
    pub(super) fn open_at(path: &Path, offset: u64) -> Result<Box<dyn Read + Send>, CliError> {
        let Self { mut bytes, size_bytes, .. } = Self::open(path)?;
        let read_error = |error| read_error(path, &error);
        if size_bytes == 0 {
            io::copy(&mut bytes.by_ref().take(offset), &mut io::sink()).map_err(read_error)?;
            return Ok(bytes);
        }
        let mut file = File::open(path).map_err(read_error)?;
        file.seek(SeekFrom::Start(offset)).map_err(read_error)?;
        Ok(Box::new(file))
    }
}

fn read_error(path: &Path, error: &io::Error) -> CliError {
    CliError::Refused(format!("{} cannot be read: {error}", path.display()))
}

fn decompression_error(path: &Path, error: &io::Error) -> CliError {
    // Zstandard refuses a window above 128 MiB, which bounds the memory of an import.
    let is_window_too_large = error.to_string().contains("too much memory");
    let advice = if is_window_too_large { "; decompress it first, with zstd -d --long=31" } else { "" };
    CliError::Failed(format!("{} cannot be decompressed: {error}{advice}", path.display()))
}

fn read_head(input: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Returns the format of a file that starts with `head`, or says what the file is instead.
fn recognize(head: &[u8]) -> Result<Format, String> {
    if head.is_empty() {
        return Err("empty: the command that wrote it has failed or was cut short".to_owned());
    }
    if head.starts_with(EXPORT_MAGIC) || EXPORT_MAGIC.starts_with(head) {
        return Ok(Format::Export);
    }
    if let [] | [b'[' | b'{', ..] = head.trim_ascii_start() {
        return Ok(Format::Json);
    }
    let has_signature =
        |offset, signature| head.get(offset..).is_some_and(|rest: &[u8]| rest.starts_with(signature));
    match OTHER_FORMATS.iter().find(|(offset, signature, _)| has_signature(*offset, *signature)) {
        Some((_, _, advice)) => Err((*advice).to_owned()),
        None => Err(format!("not {SUPPORTED_FORMATS}")),
    }
}
