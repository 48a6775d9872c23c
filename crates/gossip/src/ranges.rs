//! What a member holds in a range of tokens: told to people, and to another member that compares itself for people.

use merkle::{RangeDigest, SnapshotError, SnapshotReader, TokenPrefix};
use model::{Key, NodeId};
use serde::{Deserialize, Serialize};
use storage::Store;

/// Of a range with more entries another member is told its parts alone.
pub const TOLD_ENTRIES_MAX: u64 = 256;
/// ... and where about more than so many deletes lie among them that are forgotten and still on the disk.
const FORGOTTEN_MAX: u64 = 65_536;
const DIGIT_BITS: u8 = 4;
/// Parts of a range, one for each next digit.
const PARTS: usize = 16;

/// What is held in a range, all of one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Its 16 parts, in the order of their next digit; none where the range is a single token.
    pub parts: Vec<RangeDigest>,
    /// All of it.
    pub all: RangeDigest,
    /// Keys and digests of its entries, in the order of tokens; none where there are too many.
    pub entries: Option<Vec<(Key, u128)>>,
}

/// Reads a range of a frozen view, and names its entries where there are `names_max` at most.
///
/// # Errors
/// The view cannot answer any more.
pub fn read(view: &impl SnapshotReader, range: TokenPrefix, names_max: u64) -> Result<Held, SnapshotError> {
    let prefixes: Vec<TokenPrefix> = range.children(range.bits() + DIGIT_BITS).collect();
    let parts = match view.ranges(&prefixes) {
        Err(SnapshotError::TooDeep) => added_up(view, &prefixes)?,
        parts => parts?,
    };
    let whole = if parts.is_empty() { added_up(view, &[range])? } else { parts.clone() };
    let all = whole.into_iter().fold(RangeDigest::ZERO, RangeDigest::add);
    let entries = (all.count <= names_max).then(|| entries(view, range)).transpose()?;
    Ok(Held { parts, all, entries })
}

/// How many entries of a range may be named, where `most` are the limit: none where a scan would have to pass too many that
/// are forgotten.
pub fn names_max(store: &Store, range: TokenPrefix, most: u64) -> u64 {
    let forgotten = store.tombstone_stats().collected.checked_shr(range.bits().into()).unwrap_or(0);
    if forgotten > FORGOTTEN_MAX { 0 } else { most }
}

/// The digests of ranges that are finer than the leaves: there is little in them.
fn added_up(view: &impl SnapshotReader, ranges: &[TokenPrefix]) -> Result<Vec<RangeDigest>, SnapshotError> {
    let mut digests = Vec::with_capacity(PARTS);
    for range in ranges {
        let mut digest = RangeDigest::ZERO;
        let mut add = |_, _: &[u8], entry| digest = digest.add(RangeDigest::from_entry(entry));
        view.scan(range.first_token(), range.last_token(), None, usize::MAX, &mut add)?;
        digests.push(digest);
    }
    Ok(digests)
}

fn entries(view: &impl SnapshotReader, range: TokenPrefix) -> Result<Vec<(Key, u128)>, SnapshotError> {
    let mut entries = Vec::new();
    let mut add = |_, key: &[u8], digest| {
        // The store has no others.
        if let Ok(key) = Key::new(key.to_vec()) {
            entries.push((key, digest));
        }
    };
    view.scan(range.first_token(), range.last_token(), None, usize::MAX, &mut add)?;
    Ok(entries)
}

/// A question about a range, which a member asks another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeAsk {
    /// The asker's number for it, which the answer names.
    pub number: u64,
    /// The range.
    pub of: TokenPrefix,
}

/// A person wants to see where this member differs from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeWanted {
    /// Where the answer goes.
    pub reply: crate::core::ReplyId,
    /// The other member.
    pub peer: NodeId,
    /// The range.
    pub of: TokenPrefix,
}
