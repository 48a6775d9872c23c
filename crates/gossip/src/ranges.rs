//! What a member holds in a range of tokens: told to people, and to another member that compares itself for people.

use merkle::{RangeDigest, SnapshotError, SnapshotReader, TokenPrefix};
use model::{Key, NodeId};
use serde::{Deserialize, Serialize};
use storage::Store;

/// Of a range with more entries another member is told its parts alone.
pub const LISTED_ENTRIES_MAX: u64 = 256;
/// ... and where about more than so many deletes lie among them that are forgotten and still on the disk.
const UNPURGED_TOMBSTONES_MAX: u64 = 65_536;
const DIGIT_BITS: u8 = 4;
/// Parts of a range, one for each next digit.
const SUBRANGES: usize = 16;

/// What is held in a range, all of one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSummary {
    /// Its 16 parts, in the order of their next digit; none where the range is a single token.
    pub subranges: Vec<RangeDigest>,
    /// All of it.
    pub total: RangeDigest,
    /// Keys and digests of its entries, in the order of tokens; none where there are too many.
    pub entries: Option<Vec<(Key, u128)>>,
}

/// Reads a range of a frozen view, and names its entries where there are `names_max` at most.
///
/// # Errors
/// The view cannot answer any more.
pub fn summarize(
    snapshot: &impl SnapshotReader,
    range: TokenPrefix,
    entries_max: u64,
) -> Result<RangeSummary, SnapshotError> {
    let prefixes: Vec<TokenPrefix> = range.children(range.bits() + DIGIT_BITS).collect();
    let subranges = match snapshot.ranges(&prefixes) {
        Err(SnapshotError::TooDeep) => scan_digests(snapshot, &prefixes)?,
        subranges => subranges?,
    };
    let digests = if subranges.is_empty() { scan_digests(snapshot, &[range])? } else { subranges.clone() };
    let total = digests.into_iter().fold(RangeDigest::ZERO, RangeDigest::add);
    let entries = (total.count <= entries_max).then(|| list_entries(snapshot, range)).transpose()?;
    Ok(RangeSummary { subranges, total, entries })
}

/// How many entries of a range may be named, where `most` are the limit: none where a scan would have to pass too many that
/// are forgotten.
pub fn entry_limit(store: &Store, range: TokenPrefix, limit: u64) -> u64 {
    let unpurged = store.tombstone_stats().collected.checked_shr(range.bits().into()).unwrap_or(0);
    if unpurged > UNPURGED_TOMBSTONES_MAX { 0 } else { limit }
}

/// The digests of ranges that are finer than the leaves: there is little in them.
fn scan_digests(
    snapshot: &impl SnapshotReader,
    ranges: &[TokenPrefix],
) -> Result<Vec<RangeDigest>, SnapshotError> {
    let mut digests = Vec::with_capacity(SUBRANGES);
    for range in ranges {
        let mut digest = RangeDigest::ZERO;
        let mut visit = |_, _: &[u8], entry| digest = digest.add(RangeDigest::from_entry(entry));
        snapshot.scan(range.first_token(), range.last_token(), None, usize::MAX, &mut visit)?;
        digests.push(digest);
    }
    Ok(digests)
}

fn list_entries(
    snapshot: &impl SnapshotReader,
    range: TokenPrefix,
) -> Result<Vec<(Key, u128)>, SnapshotError> {
    let mut entries = Vec::new();
    let mut visit = |_, key: &[u8], digest| {
        // The store has no others.
        if let Ok(key) = Key::new(key.to_vec()) {
            entries.push((key, digest));
        }
    };
    snapshot.scan(range.first_token(), range.last_token(), None, usize::MAX, &mut visit)?;
    Ok(entries)
}

/// A question about a range, which a member asks another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    /// The asker's number for it, which the answer names.
    pub request_id: u64,
    /// The range.
    pub prefix: TokenPrefix,
}

/// A person wants to see where this member differs from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeQuery {
    /// Where the answer goes.
    pub reply: crate::core::ReplyId,
    /// The other member.
    pub peer: NodeId,
    /// The range.
    pub prefix: TokenPrefix,
}
