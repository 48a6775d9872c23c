//! Decides when a *bulk transfer* replaces the diff. The smaller side then offers its few entries, and receives all
//! others in token order.
//!
//! An interrupted transfer leaves the receiver with the start of the token range. The next session resumes the
//! transfer for the rest of the range, and the session after that compares everything.

use merkle::{SnapshotError, SnapshotReader, TokenPrefix};

/// The maximum number of entries that the smaller side has in the transferred range.
pub const OFFERED_ENTRIES_MAX: usize = 4_096;
/// The larger side has at least this many times as many entries in the transferred range.
const RATIO_MIN: u64 = 64;
/// Resuming costs an extra session, so fewer missing entries than this are left to the diff.
const RESUMED_ENTRIES_MIN: u64 = 4_096;
/// A transfer resumes at a multiple of 1/256 of the token range.
const RESUME_PREFIX_BITS: u8 = 8;

/// Returns whether a range in which the two sides have these numbers of entries is transferred in bulk.
pub fn is_worthwhile(smaller_count: u64, larger_count: u64) -> bool {
    smaller_count <= OFFERED_ENTRIES_MAX as u64 && smaller_count * RATIO_MIN <= larger_count
}

/// Estimates how many of `count` entries have a token of at least `first_token`.
pub fn share_from(first_token: u64, count: u64) -> u64 {
    count - ((u128::from(first_token) * u128::from(count)) >> 64) as u64
}

/// Returns the start of the longest suffix of the token range that is worth receiving in bulk from a larger peer
/// with `remote_count` entries.
pub fn find_missing_tail(
    snapshot: &impl SnapshotReader,
    remote_count: u64,
) -> Result<Option<u64>, SnapshotError> {
    let local = snapshot.tree_summary()?;
    if remote_count.saturating_sub(local.root.count) < RESUMED_ENTRIES_MIN {
        return Ok(None);
    }
    let bits = local.leaf_bits.min(RESUME_PREFIX_BITS);
    let prefixes: Vec<_> = (1..1 << bits).rev().filter_map(|value| TokenPrefix::new(bits, value)).collect();
    let (mut tail_start, mut local_count) = (None, 0);
    for (prefix, range) in prefixes.iter().zip(snapshot.ranges(&prefixes)?) {
        local_count += range.count;
        let remote_share = share_from(prefix.first_token(), remote_count);
        if remote_share >= RESUMED_ENTRIES_MIN && is_worthwhile(local_count, remote_share) {
            tail_start = Some(prefix.first_token());
        }
    }
    Ok(tail_start)
}
