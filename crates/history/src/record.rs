//! The format of a segment. Sizes are in parentheses, and integers are little-endian.
//!
//! ```text
//! segment  MAGIC (8), frame*
//! frame    length (4), inverted length (4), XXH3 of the record (8), bincode of a `Record`
//! entries  (length (4), key, length (4), entry in the encoding of `model::compact`)*
//! ```

use std::io::{self, BufRead, Read};
use std::net::SocketAddr;
use std::ops::Range;

use model::{Dot, Entry, compact};
use serde::{Deserialize, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use crate::removals::{RangeRemoval, Removal};

/// The last byte is the version of the format.
pub const MAGIC: [u8; 8] = *b"MGVHIST\x01";
/// A record has room for two values of the maximum size.
pub const RECORD_BYTES_MAX: usize = 34 << 20;
const HEADER_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record<'a> {
    pub time_us: u64,
    #[serde(borrow)]
    pub body: Body<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body<'a> {
    /// Starts each group of records, and says what must precede it. A loss therefore needs no record of its own, which
    /// a failing disk could not store.
    Checkpoint {
        link: Link,
        /// The recorded prefixes. Each is percent-encoded and followed by a comma.
        prefixes: &'a str,
    },
    /// Ends a run of the member. A *seal* is a number that changes with every run, even one that records nothing.
    Stop {
        seal: u64,
    },
    Write(#[serde(borrow)] Write<'a>),
    Page(#[serde(borrow)] Page<'a>),
    /// The write or page with this time has been undone.
    Undone {
        target_us: u64,
    },
    /// Takes the place of a write to a key with this prefix.
    Purged {
        #[serde(serialize_with = "as_bytes")]
        prefix: &'a [u8],
    },
    /// The files were restored from a copy, which lacks the records of this period.
    RolledBack {
        from_us: u64,
        until_us: u64,
    },
    /// Only the log of removals has this variant and the next, because earlier versions read them as damage.
    Removal(Removal),
    RangeRemoval(#[serde(borrow)] RangeRemoval<&'a [u8]>),
}

/// What precedes a checkpoint if no record is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Link {
    Anything,
    /// A record with the same time as the checkpoint.
    Previous,
    /// A stop with this seal.
    Seal(u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client<'a> {
    /// The name of the access token.
    #[serde(borrow)]
    pub name: Option<&'a str>,
    pub address: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    Request,
    Import,
    Undo,
}

/// One update of a key, with its encoded entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write<'a> {
    #[serde(borrow)]
    pub client: Client<'a>,
    pub cause: Cause,
    #[serde(serialize_with = "as_bytes")]
    pub key: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    pub before: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    pub after: &'a [u8],
}

/// A part of a range delete. It has one record from before its keys are deleted, and one from afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<'a> {
    #[serde(borrow)]
    pub client: Client<'a>,
    /// The fields of the range delete's [`crate::ChangeId`].
    pub member: &'a str,
    pub started_us: u64,
    #[serde(serialize_with = "as_bytes")]
    pub prefix: &'a [u8],
    pub stage: Stage,
    /// An upper bound on the dots of the page's deletes.
    pub last_dot: Dot,
    #[serde(serialize_with = "as_bytes")]
    pub entries: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The entries are about to be deleted. After a purge, there are fewer of them than `keys`.
    Saved { keys: u32 },
    /// The entries are those that changed between the record at `saved_us` and their deletion. An entry of zero bytes
    /// marks a key that was not deleted.
    Deleted { saved_us: Option<u64>, unsaved_keys: u32, is_last: bool },
}

/// Serde would otherwise encode a slice byte by byte.
fn as_bytes<S: Serializer>(bytes: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Appends a header of `N` bytes, and the contents from which it is computed.
fn with_header<const N: usize>(
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>),
    header: fn(&[u8]) -> [u8; N],
) {
    let start = out.len();
    out.extend_from_slice(&[0; N]);
    write(out);
    if let Some((slot, contents)) = out.get_mut(start..).and_then(<[u8]>::split_first_chunk_mut) {
        *slot = header(contents);
    }
}

/// Appends a frame with the contents that `write` appends.
pub fn push_frame(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    with_header(out, write, frame_header);
}

fn frame_header(contents: &[u8]) -> [u8; HEADER_BYTES] {
    let length = contents.len() as u32;
    (u128::from(length) | (u128::from(!length) << 32) | (u128::from(xxh3_64(contents)) << 64)).to_le_bytes()
}

impl Record<'_> {
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        // Encoding into memory cannot fail.
        push_frame(out, |out| {
            drop(bincode::serde::encode_into_std_write(self, out, bincode::config::standard()))
        });
    }
}

/// Reads a frame into `buffer`. Returns `None` if its record is damaged, and an error if its end cannot be found.
pub(crate) fn read_frame<'a>(
    input: &mut impl Read,
    buffer: &'a mut Vec<u8>,
) -> io::Result<Option<Record<'a>>> {
    Ok(if read_contents(input, buffer)? { decode(buffer) } else { None })
}

/// Reads the contents of a frame into `buffer`, and returns whether they match their checksum.
fn read_contents(input: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<bool> {
    let mut header = [0; HEADER_BYTES];
    input.read_exact(&mut header)?;
    let fields = u128::from_le_bytes(header);
    let length = fields as u32;
    if (fields >> 32) as u32 != !length || length as usize > RECORD_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    buffer.resize(length as usize, 0);
    input.read_exact(buffer)?;
    Ok(frame_header(buffer) == header)
}

fn decode(contents: &[u8]) -> Option<Record<'_>> {
    let (record, _) = bincode::serde::borrow_decode_from_slice(contents, bincode::config::standard()).ok()?;
    Some(record)
}

/// Calls `visit` with each record and its offset, and with `None` for each part that cannot be read.
pub fn read_segment(input: impl BufRead, mut visit: impl FnMut(Option<(u64, Record<'_>)>)) {
    read_frames(input, 0, |item| visit(item.map(|(offsets, record)| (offsets.start, record))));
}

/// Like [`read_segment`], but `input` begins at `offset`, which is 0 or the start of a frame.
pub(crate) fn read_frames(
    mut input: impl BufRead,
    mut offset: u64,
    mut visit: impl FnMut(Option<(Range<u64>, Record<'_>)>),
) {
    if offset == 0 {
        let mut magic = [0; MAGIC.len()];
        if input.read_exact(&mut magic).is_err() || magic != MAGIC {
            return visit(None);
        }
        offset = MAGIC.len() as u64;
    }
    let mut buffer = Vec::new();
    while !input.fill_buf().is_ok_and(<[u8]>::is_empty) {
        let Ok(is_intact) = read_contents(&mut input, &mut buffer) else { return visit(None) };
        let end = offset + (HEADER_BYTES + buffer.len()) as u64;
        let record = if is_intact { decode(&buffer) } else { None };
        visit(record.map(|record| (offset..end, record)));
        offset = end;
    }
}

fn push_field(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    with_header(out, write, |contents| (contents.len() as u32).to_le_bytes());
}

/// Appends to the entries of a page.
pub fn push_entry(entries: &mut Vec<u8>, key: &[u8], entry: &Entry) {
    push_field(entries, |out| out.extend_from_slice(key));
    push_field(entries, |out| compact::encode_into(entry, out));
}

/// Appends a key that a page has saved but not deleted.
pub fn push_kept_key(entries: &mut Vec<u8>, key: &[u8]) {
    push_field(entries, |out| out.extend_from_slice(key));
    push_field(entries, |_| {});
}

impl<'a> Page<'a> {
    /// Returns each key with its encoded entry.
    pub fn entries(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut rest = self.entries;
        let mut next_field = move || {
            let length = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
            rest.split_off(..length as usize)
        };
        std::iter::from_fn(move || Some((next_field()?, next_field()?)))
    }
}

impl Record<'_> {
    /// Appends this record without the keys that start with `prefix`, and returns their number.
    pub(crate) fn encode_purged(&self, prefix: &[u8], out: &mut Vec<u8>) -> u64 {
        let mut entries = Vec::new();
        let (body, count) = match self.body {
            Body::Write(write) if write.key.starts_with(prefix) => (Body::Purged { prefix }, 1),
            Body::Page(page) => {
                let (purged, kept): (Vec<_>, Vec<_>) =
                    page.entries().partition(|(key, _)| key.starts_with(prefix));
                for field in kept.into_iter().flat_map(<[&[u8]; 2]>::from) {
                    push_field(&mut entries, |out| out.extend_from_slice(field));
                }
                (Body::Page(Page { entries: &entries, ..page }), purged.len() as u64)
            }
            body => (body, 0),
        };
        Record { time_us: self.time_us, body }.encode_into(out);
        count
    }
}
