//! Remembers which entries of a quarantine file have been imported.
//!
//! A node can tell that it already has a write, but not that a client has since removed the recovered copy. The
//! command therefore keeps a *receipt* for each imported entry, in a file beside the quarantine file. A receipt is a
//! line with the hash of the entry and a checksum of that hash, both in hexadecimal.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use command::error::CliError;
use model::stored;
use storage::QuarantinedEntry;

const FILE_NAME: &str = "imported-from-quarantine";
const HASH_DIGITS: usize = 64;
const CHECKSUM_DIGITS: usize = 8;
/// Each append starts with this line. It shows that a crash, and not damage, has cut the previous line short.
const BATCH_START: &str = "# import";

pub(super) struct Receipts {
    pub path: PathBuf,
    lines: BTreeSet<String>,
}

impl Receipts {
    /// Returns no receipts, but saves new ones beside `quarantine_file`.
    pub fn empty(quarantine_file: &Path) -> Self {
        Self { path: quarantine_file.with_file_name(FILE_NAME), lines: BTreeSet::new() }
    }

    pub fn load(quarantine_file: &Path) -> Result<Self, CliError> {
        let Self { path, .. } = Self::empty(quarantine_file);
        let refuse = |problem: String| {
            CliError::Refused(format!(
                "{} {problem}, so it is unknown what was imported before; if you remove that file, the import brings \
                 back the imported values that clients have deleted since",
                path.display()
            ))
        };
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result.map_err(|error| refuse(format!("cannot be read ({error})")))?,
        };
        let text = model::text::decode(&bytes).map_err(|error| refuse(format!("is damaged ({error})")))?;
        let lines = parse(&text).map_err(|number| refuse(format!("is damaged in line {number}")))?;
        Ok(Self { path, lines })
    }

    pub fn contains(&self, saved: &QuarantinedEntry) -> bool {
        self.lines.contains(&with_checksum(&hash(saved)))
    }

    pub fn save(&self, entries: &[&QuarantinedEntry]) -> io::Result<()> {
        let mut file = OpenOptions::new().append(true).create(true).open(&self.path)?;
        file.write_all(format_batch(entries.iter().map(|saved| hash(saved))).as_bytes())?;
        file.sync_data()
    }
}

fn hash(saved: &QuarantinedEntry) -> String {
    let key_hash = blake3::hash(saved.key.as_bytes());
    blake3::keyed_hash(key_hash.as_bytes(), &stored::encode(&saved.entry)).to_hex().to_string()
}

fn with_checksum(hash: &str) -> String {
    format!("{hash}{:.CHECKSUM_DIGITS$}", blake3::hash(hash.as_bytes()).to_hex())
}

fn format_batch(hashes: impl Iterator<Item = String>) -> String {
    hashes.fold(format!("\n{BATCH_START}\n"), |text, hash| text + &with_checksum(&hash) + "\n")
}

/// Returns the receipts, or the number of the first damaged line.
fn parse(text: &str) -> Result<BTreeSet<String>, usize> {
    let mut receipts = BTreeSet::new();
    let mut lines = text.lines().map(str::trim).zip(1..).peekable();
    while let Some((line, number)) = lines.next() {
        let is_cut_short = line.len() < HASH_DIGITS + CHECKSUM_DIGITS
            && line.bytes().all(|byte| byte.is_ascii_hexdigit())
            && lines.peek().is_none_or(|(next, _)| BATCH_START.starts_with(next));
        if line.get(..HASH_DIGITS).is_some_and(|hash| with_checksum(hash) == line) {
            receipts.insert(line.to_owned());
        } else if !BATCH_START.starts_with(line) && !is_cut_short {
            return Err(number);
        }
    }
    Ok(receipts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(digits: &[&str]) -> String {
        format_batch(digits.iter().map(|digit| digit.repeat(HASH_DIGITS)))
    }

    #[test]
    fn interrupted_append_and_other_line_endings_lose_no_earlier_receipt() {
        let (first, second) = (batch(&["a", "b"]), batch(&["c"]));
        let expected = parse(&first).unwrap();
        assert_eq!(expected.len(), 2);
        assert_eq!(parse(&first.replace('\n', "\r\n")).unwrap(), expected);
        for length in 0..second.len() {
            let interrupted = format!("{first}{}", &second[..length]);
            assert!(parse(&interrupted).unwrap().is_superset(&expected));
            assert_eq!(parse(&(interrupted + &second)).unwrap().len(), 3);
        }
    }

    #[test]
    fn flipped_bit_is_reported_unless_it_loses_no_receipt() {
        let text = batch(&["a", "b"]) + &batch(&["c"]);
        for bit in 0..text.len() * 8 {
            let mut bytes = text.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let result = parse(&String::from_utf8_lossy(&bytes));
            assert!(result.is_err() || result == parse(&text), "bit {bit}");
        }
    }
}
