//! Encodes a *page*: consecutive rows of one keyspace, stored as a single sled value.
//!
//! ```text
//! page  checksum (4) | length | lower bound | row*
//! row   shared length | length | rest of the key | length | encoded value
//! ```
//!
//! Lengths are unsigned LEB128. A key omits the bytes that it shares with the previous key, or with the lower
//! bound if it is the first. The checksum is the low half of the XXH3 hash of all later bytes, in big-endian order.

use std::ops::Range;

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

/// The maximum weight of a page with several rows. Each write of a row rewrites its page, so larger pages slow
/// down random writes, whereas smaller ones slow down bulk writes and take more space.
pub(super) const WEIGHT_MAX: usize = 1 << 10;
/// The maximum weight of a page that a bulk load writes. The next ordinary write splits such a page.
pub(super) const LOAD_WEIGHT_MAX: usize = 2 * WEIGHT_MAX;
/// The maximum number of rows in a page of `WEIGHT_MAX`. It bounds the linear search within a page of index rows.
const ROWS_MAX: usize = 48;
const CHECKSUM_BYTES: usize = 4;

/// A key that usually needs no allocation.
pub(super) type KeyBuf = SmallVec<u8, 64>;

/// A key and its encoded value.
pub(super) struct Row<'a> {
    pub key: KeyBuf,
    pub value: &'a [u8],
}

impl Row<'_> {
    /// Returns the row's size, but at least its share of a page that has `ROWS_MAX` rows.
    fn weight(&self) -> usize {
        (self.key.len() + self.value.len()).max(WEIGHT_MAX / ROWS_MAX)
    }
}

pub(super) fn total_weight(rows: &[Row<'_>]) -> usize {
    rows.iter().map(Row::weight).sum()
}

/// Divides rows into pages of about equal weight. There is always at least one page.
pub(super) fn split_evenly(rows: &[Row<'_>], weight_max: usize) -> Vec<Range<usize>> {
    let (mut pages, mut start, mut page_weight) = (Vec::new(), 0, 0);
    let mut remaining_weight = total_weight(rows);
    for (index, row) in rows.iter().enumerate() {
        let target_weight = remaining_weight.div_ceil(remaining_weight.div_ceil(weight_max));
        if index > start && (page_weight >= target_weight || page_weight + row.weight() > weight_max) {
            pages.push(start..index);
            (start, remaining_weight, page_weight) = (index, remaining_weight - page_weight, 0);
        }
        page_weight += row.weight();
    }
    pages.push(start..rows.len());
    pages
}

/// Returns the shortest key that is greater than `left` and at most `right`.
pub(super) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    right.get(..=shared_len(left, right)).unwrap_or(right)
}

fn shared_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Encodes a page into `out`, replacing the previous contents.
pub(super) fn encode(lower: &[u8], rows: &[Row<'_>], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&[0; CHECKSUM_BYTES]);
    write_bytes(lower, out);
    let mut previous_key = lower;
    for row in rows {
        let (shared, rest) = row.key.split_at(shared_len(previous_key, &row.key));
        write_len(shared.len(), out);
        write_bytes(rest, out);
        write_bytes(row.value, out);
        previous_key = &row.key;
    }
    if let Some((field, body)) = out.split_first_chunk_mut() {
        *field = checksum(body);
    }
}

fn checksum(body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(body) as u32).to_be_bytes()
}

fn write_len(mut len: usize, out: &mut Vec<u8>) {
    while len >= 0x80 {
        out.push(len as u8 | 0x80);
        len >>= 7;
    }
    out.push(len as u8);
}

fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_len(bytes.len(), out);
    out.extend_from_slice(bytes);
}

fn read_len(input: &mut &[u8]) -> Option<usize> {
    let mut len = 0;
    for shift in [0, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        len |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(len);
        }
    }
    None
}

fn read_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = read_len(input)?;
    input.split_off(..len)
}

/// The error for a page that fails its checksum or cannot be parsed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidPage;

/// A key, which the reader holds, and its encoded value, which is part of the page.
pub(super) type RowRef<'reader, 'page> = (&'reader [u8], &'page [u8]);

/// Reads the rows of a page in ascending order.
pub(super) struct PageReader<'a> {
    /// The inclusive lower bound of the page's keys when the page was written.
    pub lower: &'a [u8],
    key: KeyBuf,
    rest: &'a [u8],
}

impl<'a> PageReader<'a> {
    /// Verifies the checksum and reads the lower bound.
    pub fn new(page: &'a [u8]) -> Result<Self, InvalidPage> {
        let (_, mut rest) =
            page.split_first_chunk().filter(|(field, body)| **field == checksum(body)).ok_or(InvalidPage)?;
        let lower = read_bytes(&mut rest).ok_or(InvalidPage)?;
        Ok(Self { lower, key: KeyBuf::from(lower), rest })
    }

    /// Returns the next key and its encoded value.
    pub fn next_row(&mut self) -> Result<Option<RowRef<'_, 'a>>, InvalidPage> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let shared =
            read_len(&mut self.rest).filter(|shared| *shared <= self.key.len()).ok_or(InvalidPage)?;
        self.key.truncate(shared);
        self.key.extend_from_slice_copy(read_bytes(&mut self.rest).ok_or(InvalidPage)?);
        Ok(Some((&self.key, read_bytes(&mut self.rest).ok_or(InvalidPage)?)))
    }

    pub fn into_rows(mut self) -> Result<Vec<Row<'a>>, InvalidPage> {
        let mut rows = Vec::with_capacity(ROWS_MAX);
        while let Some((key, value)) = self.next_row()? {
            rows.push(Row { key: KeyBuf::from(key), value });
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use test_support::golden::GoldenFile;

    use super::*;

    type OwnedRows = Vec<(Vec<u8>, Vec<u8>)>;

    fn decode(page: &[u8]) -> Result<(Vec<u8>, OwnedRows), InvalidPage> {
        let reader = PageReader::new(page)?;
        let lower = reader.lower.to_vec();
        Ok((lower, reader.into_rows()?.iter().map(|row| (row.key.to_vec(), row.value.to_vec())).collect()))
    }

    #[test]
    fn format_is_stable_and_detects_any_damaged_byte() {
        let rows = [(&b"key/1"[..], &b"one"[..]), (b"key/12", b""), (b"other", &[7; 130])];
        let mut page = Vec::new();
        encode(b"ke", &rows.map(|(key, value)| Row { key: KeyBuf::from(key), value }), &mut page);
        let expected = (b"ke".to_vec(), rows.map(|(key, value)| (key.to_vec(), value.to_vec())).to_vec());
        let mut golden = GoldenFile::parse(include_str!("../../../../../tests/frozen/sled-page.txt"));
        golden.check_round_trip("three rows", &expected, &page, decode);
        golden.finish();
        for offset in 0..page.len() {
            let mut damaged = page.clone();
            damaged[offset] ^= 1;
            assert_eq!((decode(&damaged), decode(&page[..offset])), (Err(InvalidPage), Err(InvalidPage)));
        }
    }

    proptest! {
        #[test]
        fn only_a_single_row_exceeds_the_maximum_weight(
            lengths in prop::collection::vec(prop_oneof![9 => 0..200_usize, 1 => 0..3_000_usize], 0..100),
        ) {
            let value = [0; 3_000];
            let rows: Vec<_> = lengths.iter().map(|len| Row { key: KeyBuf::new(), value: &value[..*len] }).collect();
            let pages = split_evenly(&rows, WEIGHT_MAX);
            prop_assert!(pages.iter().cloned().flatten().eq(0..rows.len()));
            prop_assert_eq!(pages.len() == 1, rows.len() <= 1 || total_weight(&rows) <= WEIGHT_MAX);
            for page in pages {
                prop_assert!(page.len() == 1 || total_weight(&rows[page]) <= WEIGHT_MAX);
            }
        }
    }
}
