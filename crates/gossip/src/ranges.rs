//! Summarizes a member's data in a range of tokens (hash positions of keys), so that operators can inspect
//! the Merkle tree and compare two members.

use merkle::{RangeDigest, SnapshotError, SnapshotReader, TokenPrefix};
use model::Key;
use serde::{Deserialize, Serialize};
use storage::Store;

/// The maximum number of entries listed in a response to a peer. For larger ranges, only the subrange digests
/// are sent.
pub const LISTED_ENTRIES_MAX: u64 = 256;
/// Garbage collection first removes a tombstone from the tree, and later *purges* it from disk. In between,
/// the tombstone is *unpurged*, and every scan must read and skip it. If a range has more unpurged tombstones
/// than this limit, its entries are not listed.
const UNPURGED_TOMBSTONES_MAX: u64 = 65_536;
const HEX_DIGIT_BITS: u8 = 4;
/// The number of subranges of a range, one for each value of the next hexadecimal digit.
const SUBRANGES: usize = 16;

/// A summary of a token range, read from a single snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSummary {
    /// The digests of the 16 subranges, in token order. The list is empty if the range is a single token.
    pub subranges: Vec<RangeDigest>,
    /// The digest of the whole range.
    pub total: RangeDigest,
    /// The key and digest of each entry, in token order, or `None` if there are too many entries.
    pub entries: Option<Vec<(Key, u128)>>,
}

/// Summarizes a range of a snapshot. The entries are listed if there are at most `entries_max` of them.
///
/// # Errors
/// Returns an error if the snapshot is no longer readable.
pub fn summarize(
    snapshot: &impl SnapshotReader,
    range: TokenPrefix,
    entries_max: u64,
) -> Result<RangeSummary, SnapshotError> {
    let prefixes: Vec<TokenPrefix> = range.children(range.bits() + HEX_DIGIT_BITS).collect();
    let subranges = match snapshot.ranges(&prefixes) {
        // `OutOfRange` means that the subranges are narrower than the tree's leaves.
        Err(SnapshotError::OutOfRange) => scan_digests(snapshot, &prefixes)?,
        subranges => subranges?,
    };
    let digests = if subranges.is_empty() { scan_digests(snapshot, &[range])? } else { subranges.clone() };
    let total = digests.into_iter().fold(RangeDigest::ZERO, RangeDigest::add);
    let entries = (total.count <= entries_max).then(|| list_entries(snapshot, range)).transpose()?;
    Ok(RangeSummary { subranges, total, entries })
}

/// Returns the maximum number of entries to list for `range`: normally `limit`, but 0 if the scan would have
/// to skip too many unpurged tombstones.
pub fn effective_entry_limit(store: &Store, range: TokenPrefix, limit: u64) -> u64 {
    // Estimate the range's share of the unpurged tombstones. Tokens are uniformly distributed, so each bit of
    // the prefix halves that share.
    let unpurged = store.tombstone_stats().awaiting_purge.checked_shr(range.bits().into()).unwrap_or(0);
    if unpurged > UNPURGED_TOMBSTONES_MAX { 0 } else { limit }
}

/// Computes digests by scanning entries. The tree has no digests for ranges that are narrower than its
/// leaves. Such ranges contain few entries, so the scan is cheap.
fn scan_digests(
    snapshot: &impl SnapshotReader,
    ranges: &[TokenPrefix],
) -> Result<Vec<RangeDigest>, SnapshotError> {
    let mut digests = Vec::with_capacity(SUBRANGES);
    for range in ranges {
        let mut digest = RangeDigest::ZERO;
        let mut visit =
            |_, _: &[u8], entry_digest| digest = digest.add(RangeDigest::from_entry(entry_digest));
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
        // The store contains only valid keys.
        if let Ok(key) = Key::new(key.to_vec()) {
            entries.push((key, digest));
        }
    };
    snapshot.scan(range.first_token(), range.last_token(), None, usize::MAX, &mut visit)?;
    Ok(entries)
}

/// A request for a peer's summary of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    /// An ID chosen by the sender and echoed in the response.
    pub request_id: u64,
    pub prefix: TokenPrefix,
}
