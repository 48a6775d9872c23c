//! Presents an export or a [dump](super::dump) as one sequence of exported entries.
//!
//! A dump has no timestamps. Its records become writes of another cluster that are older than any real write, so a
//! node keeps its own values and deletes unless the user asks to restore.

use std::collections::BTreeMap;
use std::path::Path;

use client::Refused;
use command::error::CliError;
use command::output::{pluralize, sanitize};
use command::output_file::is_readable_only_once;
use model::{
    ClusterId, Dot, Entry, Expiry, ExportEntry, ExportHeader, ExportItem, Hlc, KEY_BYTES_MAX, Key, Sibling,
    WriterId,
};
use serde::Serialize;

use super::dump::{DumpItem, DumpItems, Loss, Record, parse_in_background};
use super::export_file::ExportFile;
use super::input::{Format, Input};
use crate::arguments::keys::percent_encode;

/// The number of keys that `--json` lists for each kind of loss, and the number that the text shows.
const LISTED_KEYS_MAX: usize = 1_000;
const SHOWN_KEYS_MAX: usize = 5;
/// The number of bytes by which a hint shows a key.
const KEY_EXCERPT_BYTES: usize = 100;

pub(super) struct Source<'a> {
    path: &'a Path,
    filter: PrefixFilter<'a>,
    reader: Reader,
    pub(super) header: ExportHeader,
    /// The size of the input, or 0 if it is unknown.
    pub(super) size_bytes: u64,
    /// The offset of the next entry. It is approximate for a dump.
    pub(super) offset: u64,
    /// Whether all records so far could come from `etcdctl get --keys-only`.
    pub(super) may_lack_values: bool,
}

/// Selects the keys with a prefix, and remembers enough to explain an empty result.
struct PrefixFilter<'a> {
    prefix: &'a [u8],
    has_match: bool,
    /// A key that did not match. One that contains the prefix is preferred.
    example: Option<Vec<u8>>,
}

impl PrefixFilter<'_> {
    fn accepts(&mut self, key: &[u8]) -> bool {
        let is_match = key.starts_with(self.prefix);
        self.has_match |= is_match;
        if !self.has_match
            && (self.example.is_none() || key.windows(self.prefix.len()).any(|part| part == self.prefix))
        {
            self.example = Some(key.get(..KEY_EXCERPT_BYTES).unwrap_or(key).to_vec());
        }
        is_match
    }
}

enum Reader {
    Export(Box<ExportFile>),
    Dump(DumpItems, DumpReport),
}

impl<'a> Source<'a> {
    pub(super) fn open(
        path: &'a Path,
        prefix: &'a [u8],
        start_offset: Option<u64>,
    ) -> Result<Self, CliError> {
        let input = Input::open(path)?;
        let size_bytes = input.size_bytes;
        let (header, offset, reader) = match input.format {
            Format::Export => {
                let file = ExportFile::new(path, input, start_offset)?;
                (file.header.clone(), file.offset(), Reader::Export(Box::new(file)))
            }
            Format::Json if start_offset.is_some() => {
                return Err(CliError::Refused(
                    "--from does not apply to JSON: import the whole file again".to_owned(),
                ));
            }
            Format::Json => {
                let items = parse_in_background(input.bytes)
                    .map_err(|error| CliError::Failed(format!("cannot start a thread: {error}")))?;
                (foreign_header(), 0, Reader::Dump(items, DumpReport::default()))
            }
        };
        let filter = PrefixFilter { prefix, has_match: false, example: None };
        let may_lack_values = matches!(reader, Reader::Dump(..));
        Ok(Self { path, filter, reader, header, size_bytes, offset, may_lack_values })
    }

    pub(super) fn is_dump(&self) -> bool {
        matches!(self.reader, Reader::Dump(..))
    }

    /// Reads a second copy of a dump to its end, unless it comes from a pipe. The records of a dump have no
    /// checksums, so damage to a compressed one may show only there.
    pub(super) fn check_dump(&mut self) -> Result<(), CliError> {
        if self.is_dump() && !is_readable_only_once(self.path) {
            let mut copy = Self::open(self.path, self.filter.prefix, None)?;
            while copy.next_entry()?.is_some() {}
            self.may_lack_values = copy.may_lack_values;
        }
        Ok(())
    }

    /// Returns the next entry, or the reason why a record cannot become one.
    pub(super) fn next_entry(&mut self) -> Result<Option<Result<ExportEntry, Refused>>, CliError> {
        loop {
            match &mut self.reader {
                Reader::Export(file) => {
                    let Some(item) = file.next_item()? else { return Ok(None) };
                    self.offset = file.offset();
                    let ExportItem::Entry(entry) = item else { continue };
                    let key = entry.key.as_bytes();
                    // An internal key would be a confusing example.
                    let is_selected = if entry.key.is_reserved() {
                        key.starts_with(self.filter.prefix)
                    } else {
                        self.filter.accepts(key)
                    };
                    if is_selected {
                        return Ok(Some(Ok(entry)));
                    }
                }
                Reader::Dump(items, report) => match items
                    .next()
                    .unwrap_or_else(|| Err("cannot be parsed".to_owned()))
                {
                    Ok(DumpItem::Record(record, offset)) => {
                        self.offset = offset;
                        self.may_lack_values &= record.may_lack_value;
                        if self.filter.accepts(&record.key) {
                            return Ok(Some(report.convert(record)));
                        }
                    }
                    Ok(DumpItem::End { is_partial }) => {
                        report.is_partial = is_partial;
                        return Ok(None);
                    }
                    Err(reason) => {
                        return Err(CliError::Failed(sanitize(&format!("{} {reason}", self.path.display()))));
                    }
                },
            }
        }
    }

    /// Explains why the file has yielded no key, if a mistake is likely.
    pub(super) fn explain_empty_result(&self) -> Option<String> {
        match &self.filter.example {
            _ if self.filter.has_match => None,
            Some(example) => Some(format!(
                "no key in the file starts with {}; it has keys such as {}",
                percent_encode(self.filter.prefix),
                percent_encode(example)
            )),
            None => self.is_dump().then(|| {
                "the file has no keys: check the prefix that you exported; etcdctl get needs --prefix"
                    .to_owned()
            }),
        }
    }

    pub(super) fn into_dump_report(self) -> Option<DumpReport> {
        if let Reader::Dump(_, report) = self.reader { Some(report) } else { None }
    }
}

/// Returns the header of an export that comes from no cluster.
pub(super) fn foreign_header() -> ExportHeader {
    ExportHeader { cluster: ClusterId([0; 16]), started_ms: 0, prefix: Vec::new() }
}

/// Returns an entry whose value is older than any real write.
pub(super) fn foreign_entry(value: Vec<u8>) -> Entry {
    let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
    let mut entry = Entry::default();
    entry.insert(Sibling::new(dot, value.into(), None, Expiry::NEVER));
    entry
}

/// The fields that `import --json` adds for a dump. The serialized names are a stable interface.
#[derive(Debug, Default, Serialize)]
pub(crate) struct DumpReport {
    not_kept: BTreeMap<Loss, AffectedKeys>,
    #[serde(rename = "partial")]
    pub(crate) is_partial: bool,
    /// The size of the largest value, or `None` if there are no keys.
    #[serde(skip)]
    value_bytes_max: Option<usize>,
}

#[derive(Debug, Default, Serialize)]
struct AffectedKeys {
    count: u64,
    keys: Vec<String>,
}

impl DumpReport {
    /// Converts a record to an entry, and notes what is lost.
    fn convert(&mut self, Record { key, value, losses, .. }: Record) -> Result<ExportEntry, Refused> {
        let refuse = |reason| Refused { key: percent_encode(&key), reason };
        let key = match Key::new(key.clone()) {
            Ok(key) if key.is_reserved() => {
                return Err(refuse("the key is reserved for Mangrove".to_owned()));
            }
            Ok(key) => key,
            Err(_) => {
                return Err(refuse(format!("a key must have 1 to {KEY_BYTES_MAX} bytes, not {}", key.len())));
            }
        };
        for loss in losses {
            let affected = self.not_kept.entry(loss).or_default();
            affected.count += 1;
            if affected.keys.len() < LISTED_KEYS_MAX {
                affected.keys.push(key.to_percent());
            }
        }
        self.value_bytes_max = self.value_bytes_max.max(Some(value.len()));
        Ok(ExportEntry { key, entry: foreign_entry(value), hash: [0; 16] })
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (loss, AffectedKeys { count, keys }) in &self.not_kept {
            let count = pluralize(*count, "key", "keys");
            let what = match loss {
                Loss::Flags => format!("the flags of {count}"),
                Loss::Lease => format!("the lease of {count}, which will not expire"),
                Loss::Session => format!("the session of {count}, which will neither be locked nor expire"),
                Loss::Namespace => format!("the namespace of {count}, so equal names become one key"),
                Loss::Partition => format!("the partition of {count}, so equal names become one key"),
            };
            let more = if keys.len() > SHOWN_KEYS_MAX { " and more (see --json)" } else { "" };
            lines.push(format!(
                "not kept: {what}: {}{more}",
                keys.get(..SHOWN_KEYS_MAX).unwrap_or(keys).join(", ")
            ));
        }
        if self.is_partial {
            lines.push("etcd has more keys than this file: run etcdctl without --limit".to_owned());
        }
        if self.value_bytes_max == Some(0) {
            lines.push("all values in this file are empty, as after etcdctl get --keys-only".to_owned());
        }
        lines
    }
}
