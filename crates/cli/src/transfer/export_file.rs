//! Reads the files that `mangrove export` writes.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use command::error::CliError;
use command::output_file::is_readable_only_once;
use model::{ExportFormatError, ExportHeader, ExportItem, ExportReader};

use super::input::{Format, Input};

const READ_BUFFER_BYTES: usize = 256 * 1024;
/// After lost or inserted bytes, the next intact entry must end within this distance.
const SEARCH_BYTES_MAX: u64 = 64 << 20;
const ANOTHER_COPY_HINT: &str = "look for another copy of it";

/// Reads an export from a file or from stdin, one entry at a time.
pub(crate) struct ExportFile {
    path: PathBuf,
    input: Box<dyn Read + Send>,
    start_offset: Option<u64>,
    /// The offset in the file minus that of the reader. It is 0 unless bytes before `start_offset` were lost or inserted.
    shift: i64,
    /// The size of the file, or 0 if it is unknown.
    pub(crate) size_bytes: u64,
    pub(crate) header: ExportHeader,
    reader: ExportReader,
    buffer: Vec<u8>,
}

impl ExportFile {
    /// Opens the export at `path`, or stdin for `-`, and reads its header.
    pub(crate) fn open(path: &Path) -> Result<Self, CliError> {
        let input = Input::open(path)?;
        if input.format != Format::Export {
            return Err(CliError::Failed(format!(
                "{} is JSON, not an export of Mangrove; to compare a file from Consul or etcd, use import --dry-run",
                path.display()
            )));
        }
        Self::new(path, input, None)
    }

    /// Reads the header from `input`. If `start_offset` is given, reading continues at that offset in the
    /// uncompressed export, so that an import can resume where an earlier one stopped.
    pub(super) fn new(path: &Path, input: Input, start_offset: Option<u64>) -> Result<Self, CliError> {
        let read_error =
            |error: io::Error| CliError::Refused(format!("{} cannot be read: {error}", path.display()));
        let Input { bytes: mut input, size_bytes, .. } = input;
        let (mut reader, mut buffer) = (ExportReader::default(), vec![0; READ_BUFFER_BYTES]);
        let header_error = |format_error| corrupt_file_error(path, format_error, 0, ANOTHER_COPY_HINT);
        let header = loop {
            match reader.read().map_err(header_error)? {
                Some(ExportItem::Header(header)) => break header,
                _ if !fill_reader(&mut reader, &mut *input, &mut buffer).map_err(read_error)? => {
                    reader.finish().map_err(header_error)?;
                }
                _ => {}
            }
        };
        let mut shift = 0;
        if let Some(offset) = start_offset {
            if is_readable_only_once(path) {
                return Err(CliError::Refused("--from needs a file, not stdin or a pipe".to_owned()));
            }
            input = Input::open_at(path, offset)?;
            let original_offset = match find_moved_entry(&reader, path, offset, offset) {
                Some((0, original_offset)) => original_offset,
                _ => offset,
            };
            shift = offset.wrapping_sub(original_offset).cast_signed();
            reader.resume_at(original_offset);
        }
        Ok(Self { path: path.into(), input, start_offset, shift, size_bytes, header, reader, buffer })
    }

    fn explain(&mut self, error: ExportFormatError) -> CliError {
        let intact_entry_count = self.reader.entry_count();
        let original_offset = error.offset;
        let error = ExportFormatError { offset: self.to_file_offset(original_offset), ..error };
        let hint = if self.reader.finish().is_ok() {
            "the export itself is complete, so remove those bytes".to_owned()
        } else if is_readable_only_once(&self.path) {
            // A pipe may never end, so it is not searched.
            "import it from a file to skip any damage, or look for another copy of it".to_owned()
        } else if let Some(offset) = self.find_intact_entry(original_offset) {
            format!(
                "the next intact entry starts at byte {offset}: continue from there with import --from {offset}"
            )
        } else {
            ANOTHER_COPY_HINT.to_owned()
        };
        if self.start_offset == Some(error.offset) {
            return CliError::Failed(format!(
                "{}: no complete entry starts at byte {}; check that an import of this file printed that --from; {hint}",
                self.path.display(),
                error.offset
            ));
        }
        corrupt_file_error(&self.path, error, intact_entry_count, &hint)
    }

    /// Returns the offset of the first intact entry after the damage, or `None` if the readable input has none.
    /// `damage_offset` is an offset of the reader, whereas the result is one in the file.
    fn find_intact_entry(&mut self, damage_offset: u64) -> Option<u64> {
        loop {
            if let Some((offset, item)) = self.reader.skip_damage() {
                return matches!(item, ExportItem::Entry(_)).then_some(self.to_file_offset(offset));
            }
            if !fill_reader(&mut self.reader, &mut *self.input, &mut self.buffer).unwrap_or(false) {
                let file_offset = self.to_file_offset(damage_offset);
                let (position, _) = find_moved_entry(&self.reader, &self.path, file_offset, damage_offset)?;
                return file_offset.checked_add(position as u64);
            }
        }
    }

    fn to_file_offset(&self, reader_offset: u64) -> u64 {
        reader_offset.wrapping_add_signed(self.shift)
    }

    /// Returns the byte offset of the next entry.
    pub(crate) fn offset(&self) -> u64 {
        self.to_file_offset(self.reader.offset())
    }

    /// Returns the next entry or the trailer, and `None` after the trailer.
    pub(crate) fn next_item(&mut self) -> Result<Option<ExportItem>, CliError> {
        loop {
            if let Some(item) = self.reader.read().map_err(|format_error| self.explain(format_error))? {
                return Ok(Some(item));
            }
            let has_more =
                fill_reader(&mut self.reader, &mut *self.input, &mut self.buffer).map_err(|error| {
                    CliError::Failed(format!("{} cannot be read: {error}", self.path.display()))
                })?;
            if !has_more {
                return self
                    .reader
                    .finish()
                    .map(|()| None)
                    .map_err(|format_error| self.explain(format_error));
            }
        }
    }
}

/// Calls [`ExportReader::find_moved_entry`] with what is readable of the file from `file_offset` on.
fn find_moved_entry(
    reader: &ExportReader,
    path: &Path,
    file_offset: u64,
    reader_offset: u64,
) -> Option<(usize, u64)> {
    let mut bytes = Vec::new();
    // The bytes before a read error are still of use.
    let _ = Input::open_at(path, file_offset).ok()?.take(SEARCH_BYTES_MAX).read_to_end(&mut bytes);
    reader.find_moved_entry(&bytes, reader_offset)
}

/// Feeds the next bytes of `input` to `reader`. Returns `false` at the end of the input.
fn fill_reader(reader: &mut ExportReader, input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<bool> {
    loop {
        match input.read(buffer) {
            Ok(0) => return Ok(false),
            Ok(bytes_read) => {
                reader.feed(buffer.get(..bytes_read).unwrap_or_default());
                return Ok(true);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn corrupt_file_error(
    path: &Path,
    format_error: ExportFormatError,
    intact_entry_count: u64,
    hint: &str,
) -> CliError {
    CliError::Failed(format!(
        "{}: {format_error}; the {intact_entry_count} preceding entries are intact; {hint}",
        path.display()
    ))
}
