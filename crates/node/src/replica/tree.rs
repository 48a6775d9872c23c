//! Inspects a range of tokens (key hashes) in the Merkle tree.
//!
//! Responses contain counts and keyed hashes, but never raw digests. The raw digest of a range is the sum of
//! its entries' digests, so a client that knew the digests could construct different data with the same root.
//!
//! Each response is read from one snapshot. A response depends only on the entries and on how far garbage
//! collection has advanced, not on the depth of this node's tree. For a range that is smaller than a leaf of
//! the tree, the digest is computed from the entries.

use std::sync::Arc;

use api::{TreeEntry, TreePart, TreeRange};
use gossip::ranges::{self, RangeSummary};
use merkle::{RangeDigest, SnapshotError, TokenPrefix};
use model::{NodeId, ShownHash};
use service::{ServiceError, TreePath};
use storage::{SnapshotId, Store};

use super::Replica;
use super::errors::to_service_error;

/// The maximum number of concurrent range reads, which `tree_read_permits` enforces. The store allows
/// only a few snapshots, and repair sessions need them too.
pub const TREE_READS_MAX: usize = 2;
/// A range with more entries than this is returned to a client without its entries. A comparison with a peer
/// uses `LISTED_ENTRIES_MAX` instead.
const CLIENT_LISTED_ENTRIES_MAX: u64 = 1_024;
const HEX_DIGIT_BITS: u8 = 4;

/// Releases a store snapshot on drop.
struct SnapshotGuard<'a> {
    store: &'a Store,
    id: SnapshotId,
}

impl Drop for SnapshotGuard<'_> {
    fn drop(&mut self) {
        self.store.release_snapshot(self.id);
    }
}

/// Returns the count and hash of a range and of its subranges, and the entries if there are few enough.
pub async fn read_tree_range(
    replica: Arc<Replica>,
    node_id: NodeId,
    node_name: String,
    path: TreePath,
) -> Result<TreeRange, ServiceError> {
    let (cluster, digest_key) = (replica.cluster, replica.digest_key.clone());
    // `count` and `hash` describe the whole range. `parts` has the count and hash of each subrange.
    let (TreePart { count, hash }, parts, entries) = to_hashed_range(
        summarize_local_range(replica, to_token_prefix(path)?, CLIENT_LISTED_ENTRIES_MAX).await?,
        &digest_key.0,
    );
    Ok(TreeRange { cluster, node_id, node: node_name, path: path.to_hex(), count, hash, parts, entries })
}

/// Converts a path, whose hex digits are the leading digits of a token, to the range that it denotes.
pub fn to_token_prefix(path: TreePath) -> Result<TokenPrefix, ServiceError> {
    let range = TokenPrefix::new(path.digit_count.saturating_mul(HEX_DIGIT_BITS), path.value);
    range.ok_or_else(|| ServiceError::Internal { reason: format!("invalid range {path:?}") })
}

/// Summarizes a range of the local store on a blocking thread.
pub async fn summarize_local_range(
    replica: Arc<Replica>,
    range: TokenPrefix,
    entries_max: u64,
) -> Result<RangeSummary, ServiceError> {
    let permit = Arc::clone(&replica.supervisor.tree_read_permits).acquire_owned().await;
    let permit = permit.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
    let task = tokio::task::spawn_blocking(move || {
        // The closure owns the permit because it keeps running if the client disconnects.
        let _permit = permit;
        let (id, _) = replica.store.take_snapshot().map_err(|error| to_service_error(&error))?;
        let snapshot = SnapshotGuard { store: &replica.store, id };
        // No entries are listed if the scan would have to skip too many tombstones.
        let listed_entries_max = ranges::effective_entry_limit(&replica.store, range, entries_max);
        ranges::summarize(&snapshot.store.snapshot(id), range, listed_entries_max)
            .map_err(|error| convert_snapshot_error(&error))
    });
    task.await.map_err(|error| ServiceError::Internal { reason: error.to_string() })?
}

fn convert_snapshot_error(error: &SnapshotError) -> ServiceError {
    match error {
        SnapshotError::Unreadable(reason) => ServiceError::WritesStopped { reason: reason.clone() },
        SnapshotError::Overflowed => ServiceError::NotReady {
            reason: "the write rate is currently too high to read a snapshot".to_owned(),
        },
        _ => ServiceError::Internal { reason: error.to_string() },
    }
}

/// The count and hash of the whole range, the same for each subrange, and the entries if they were listed.
pub type HashedRange = (TreePart, Vec<TreePart>, Option<Vec<TreeEntry>>);

/// Replaces the digests in a summary with keyed hashes, which are safe to show to clients. `root_hash`
/// computes the keyed hash of any range, not only of the root.
pub fn to_hashed_range(summary: RangeSummary, digest_key: &[u8; 32]) -> HashedRange {
    let to_tree_part =
        |digest: RangeDigest| TreePart { count: digest.count, hash: digest.root_hash(digest_key) };
    let to_entry = |(key, digest)| TreeEntry { key, hash: entry_hash(digest, digest_key) };
    let entries = summary.entries.map(|entries| entries.into_iter().map(to_entry).collect());
    (to_tree_part(summary.total), summary.subranges.into_iter().map(to_tree_part).collect(), entries)
}

/// Returns the keyed hash of an entry, which is safe to show to clients (hence `ShownHash`). It equals the
/// hash of a range that contains only that entry.
pub fn entry_hash(digest: u128, digest_key: &[u8; 32]) -> ShownHash {
    RangeDigest::from_entry(digest).root_hash(digest_key)
}

#[cfg(test)]
mod tests {
    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    const DIGEST_KEY: DigestKey = DigestKey([3; 32]);

    fn numbered_entry(number: u64) -> Entry {
        let (dot, mut entry) = (Dot { hlc: Hlc::new(number + 1, 0), writer: WriterId(1) }, Entry::default());
        let value = Sibling::new(dot, number.to_string().into(), None, Expiry::NEVER);
        entry.write(&Context::default(), dot, Some(value));
        entry
    }

    fn store_with_keys(key_count: u64) -> Store {
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
        for number in 0..key_count {
            let key = Key::new(format!("k{number}")).unwrap();
            store.update(&key, |_| Ok::<_, ()>(Some(numbered_entry(number)))).unwrap();
        }
        store
    }

    fn read_hashed_range(store: &Store, digits: u8, value: u64) -> HashedRange {
        let (id, _) = store.take_snapshot().unwrap();
        let snapshot = SnapshotGuard { store, id };
        let range = TokenPrefix::new(digits * 4, value).unwrap();
        to_hashed_range(
            ranges::summarize(&snapshot.store.snapshot(id), range, CLIENT_LISTED_ENTRIES_MAX).unwrap(),
            &DIGEST_KEY.0,
        )
    }

    /// Descends to a single token, far below the tree's leaves, and checks the hashes and counts at each
    /// level.
    #[test]
    fn range_hash_and_count_match_parent_listing() {
        let store = store_with_keys(3_000);
        let (total, parts, entries) = read_hashed_range(&store, 0, 0);
        assert_eq!((total.hash, total.count), (store.root().root_hash(&DIGEST_KEY.0), 3_000));
        assert!(entries.is_none() && parts.len() == 16);
        let token = Key::new("k7").unwrap().token().0;
        let mut parts = parts;
        for digits in 1..=16 {
            let (total, child_parts, entries) =
                read_hashed_range(&store, digits, token >> (64 - 4 * u32::from(digits)));
            let digit = (token >> (64 - 4 * u32::from(digits))) & 0xf;
            assert_eq!(parts[digit as usize], total, "at {digits} digits");
            assert_eq!(
                child_parts.iter().map(|part| part.count).sum::<u64>(),
                if digits == 16 { 0 } else { total.count }
            );
            let entries = entries.unwrap();
            assert_eq!(entries.len() as u64, total.count);
            assert!(entries.iter().any(|entry| entry.key.as_bytes() == b"k7"));
            parts = child_parts;
        }
        assert!(
            (0..40).all(|_| store.take_snapshot().map(|(id, _)| store.release_snapshot(id)).is_ok()),
            "snapshots must be released"
        );
    }
}
