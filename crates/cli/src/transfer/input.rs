//! Opens a file for an import or a batch, decompresses it, and recognizes its format by its first bytes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom};
use std::path::Path;

use command::error::CliError;
use model::text::TextReader;

use super::decode::GzipReader;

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
    /// The uncompressed contents. JSON is decoded to UTF-8.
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
        let Contents { head, bytes, size_bytes } = Contents::open(path)?;
        if !head.is_empty() && (head.starts_with(EXPORT_MAGIC) || EXPORT_MAGIC.starts_with(&head)) {
            return Ok(Self { format: Format::Export, bytes, size_bytes });
        }
        let mut text = TextReader::new(BufReader::new(bytes));
        let reason = match text.fill_buf() {
            Ok([]) => "empty: the command that wrote it has failed or was cut short".to_owned(),
            Ok(start) if matches!(start.trim_ascii_start(), [] | [b'[' | b'{', ..]) => {
                let size_bytes = if text.is_utf8() { size_bytes } else { 0 };
                return Ok(Self { format: Format::Json, bytes: Box::new(text), size_bytes });
            }
            _ => describe_other_format(&head),
        };
        Err(CliError::Failed(format!("{name} is {reason}")))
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

/// Opens `path`, or stdin for `-`, as text in any compression and encoding that an import reads.
pub(crate) fn open_text(path: &Path) -> Result<Box<dyn BufRead>, CliError> {
    Ok(Box::new(TextReader::new(BufReader::new(Contents::open(path)?.bytes))))
}

/// The uncompressed contents of a file.
struct Contents {
    /// A copy of the first `HEAD_BYTES` of `bytes`.
    head: Vec<u8>,
    bytes: Box<dyn Read + Send>,
    /// The size of the contents, or 0 if they are compressed or come from a pipe.
    size_bytes: u64,
}

impl Contents {
    fn open(path: &Path) -> Result<Self, CliError> {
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
        Ok(Self { head: head.clone(), bytes: Box::new(Cursor::new(head).chain(bytes)), size_bytes })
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

/// Says what a file is that starts with `head`, and is neither an export nor JSON.
fn describe_other_format(head: &[u8]) -> String {
    let has_signature =
        |offset, signature| head.get(offset..).is_some_and(|rest: &[u8]| rest.starts_with(signature));
    match OTHER_FORMATS.iter().find(|(offset, signature, _)| has_signature(*offset, *signature)) {
        Some((_, _, advice)) => (*advice).to_owned(),
        None => format!("not {SUPPORTED_FORMATS}"),
    }
}
