//! What this node holds in a range of tokens, for people and tools: counts and keyed hashes, never the digests themselves.
//!
//! All of an answer is of one instant, and follows from the entries and the marks alone: where the range is finer than the
//! leaves of this node's tree its digests are added up from the entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::{RepairBegun, TreeEntry, TreePart, TreeRange};
use gossip::core::{CoreResponse, Event};
use gossip::ranges::{self, LISTED_ENTRIES_MAX, RangeQuery, RangeSummary};
use http_api::{KeyDifference, RangeComparison, ServiceError, TreeComparison, TreePath};
use merkle::{RangeDigest, SnapshotError, TokenPrefix};
use model::{Key, NodeId, ShownHash};
use storage::{SnapshotId, Store};
use tokio::sync::Semaphore;

use super::member::ActiveMember;
use super::service::failed;

/// Ranges that are read at once: the store has few frozen views, and sessions need them.
pub const TREE_READS_MAX: usize = 2;
/// Of a range with more entries only its parts are told.
const ENTRIES_MAX: u64 = 1_024;
const DIGIT_BITS: u8 = 4;

/// How long another member may take to say what it holds.
const PEER_WITHIN: Duration = Duration::from_secs(3);

/// A frozen view that is given back however its reading ends.
struct OpenView<'a> {
    store: &'a Store,
    id: SnapshotId,
}

impl Drop for OpenView<'_> {
    fn drop(&mut self) {
        self.store.release_snapshot(self.id);
    }
}

/// Reads one range.
pub async fn tree(
    member: Arc<ActiveMember>,
    (node_id, node): (NodeId, String),
    path: TreePath,
    places: &Arc<Semaphore>,
) -> Result<TreeRange, ServiceError> {
    let (cluster, key) = (member.cluster, member.digest_key.clone());
    let (TreePart { count, hash }, parts, entries) =
        shown(held(member, range(path)?, ENTRIES_MAX, places).await?, &key.0);
    Ok(TreeRange { cluster, node_id, node, path: path.to_hex(), count, hash, parts, entries })
}

/// Where this member differs from another in one range, which that one is asked for.
pub async fn compare(
    member: Arc<ActiveMember>,
    peer: &str,
    path: TreePath,
    places: &Arc<Semaphore>,
) -> Result<TreeComparison, ServiceError> {
    let of = range(path)?;
    let RepairBegun { peer, peer_id, .. } = member.peer_of(peer)?;
    let request = |reply| Event::RangeQuery(RangeQuery { reply, peer: peer_id, prefix: of });
    let answered = member.replies.ask(&member.events, PEER_WITHIN, request).await;
    let Ok(CoreResponse::Range(Some(theirs))) = answered else {
        return Err(ServiceError::NotReady { reason: format!("{peer} does not say what it holds") });
    };
    let own = held(member, of, LISTED_ENTRIES_MAX, places).await?;
    Ok(compared(peer, path, own, *theirs))
}

fn compared(peer: String, path: TreePath, own: RangeSummary, theirs: RangeSummary) -> TreeComparison {
    let parts = own.subranges.iter().zip(&theirs.subranges);
    let part = |(own, theirs): (&RangeDigest, &RangeDigest)| RangeComparison {
        local_entries: own.count,
        remote_entries: theirs.count,
        equal: own == theirs,
    };
    let all = part((&own.total, &theirs.total));
    let parts = parts.map(part).collect();
    let differ = own.entries.zip(theirs.entries).map(|(own, theirs)| {
        let (own, theirs): (BTreeMap<Key, u128>, BTreeMap<Key, u128>) =
            (own.into_iter().collect(), theirs.into_iter().collect());
        let keys: BTreeSet<&Key> = own.keys().chain(theirs.keys()).collect();
        let differs = keys.into_iter().filter(|key| own.get(*key) != theirs.get(*key));
        let of = |key: &Key| KeyDifference {
            key: key.clone(),
            on_local: own.contains_key(key),
            on_remote: theirs.contains_key(key),
        };
        differs.map(of).collect()
    });
    TreeComparison { peer, path, total: all, parts, differing_keys: differ }
}

fn range(path: TreePath) -> Result<TokenPrefix, ServiceError> {
    let range = TokenPrefix::new(path.digits.saturating_mul(DIGIT_BITS), path.value);
    range.ok_or_else(|| ServiceError::Internal { reason: format!("no range is {path:?}") })
}

/// Reads a range of this node's store, off the runtime's threads.
async fn held(
    member: Arc<ActiveMember>,
    range: TokenPrefix,
    most: u64,
    places: &Arc<Semaphore>,
) -> Result<RangeSummary, ServiceError> {
    let place = Arc::clone(places).acquire_owned().await;
    let place = place.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
    let read = tokio::task::spawn_blocking(move || {
        // It goes on although its client has gone away.
        let _place = place;
        let (id, _) = member.store.take_snapshot().map_err(|error| failed(&error))?;
        let open = OpenView { store: &member.store, id };
        let names_max = ranges::entry_limit(&member.store, range, most);
        ranges::summarize(&open.store.snapshot(id), range, names_max).map_err(|lost| lost_view(&lost))
    });
    read.await.map_err(|error| ServiceError::Internal { reason: error.to_string() })?
}

fn lost_view(lost: &SnapshotError) -> ServiceError {
    match lost {
        SnapshotError::Unreadable(reason) => ServiceError::Stopped { reason: reason.clone() },
        SnapshotError::Overflowed => {
            ServiceError::NotReady { reason: "more is written just now than can be looked at".to_owned() }
        }
        _ => ServiceError::Internal { reason: lost.to_string() },
    }
}

type Read = (TreePart, Vec<TreePart>, Option<Vec<TreeEntry>>);

/// As people are shown it.
fn shown(held: RangeSummary, key: &[u8; 32]) -> Read {
    let range = |digest: RangeDigest| TreePart { count: digest.count, hash: digest.root_hash(key) };
    let entry = |(name, digest)| TreeEntry { key: name, hash: shown_hash(digest, key) };
    let entries = held.entries.map(|entries| entries.into_iter().map(entry).collect());
    (range(held.total), held.subranges.into_iter().map(range).collect(), entries)
}

/// What people are shown of one entry's digest: what they would be of a range that holds it alone.
pub fn shown_hash(digest: u128, with: &[u8; 32]) -> ShownHash {
    RangeDigest::from_entry(digest).root_hash(with)
}

#[cfg(test)]
mod tests {
    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    const KEY: DigestKey = DigestKey([3; 32]);

    fn entry(number: u64) -> Entry {
        let (dot, mut entry) = (Dot { hlc: Hlc::new(number + 1, 0), writer: WriterId(1) }, Entry::default());
        let value = Sibling::new(dot, number.to_string().into(), None, Expiry::NEVER);
        entry.write(&Context::default(), dot, Some(value));
        entry
    }

    fn store(keys: u64) -> Store {
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, KEY, GcBounds::default(), &mut |_| {}).unwrap();
        for number in 0..keys {
            let key = Key::new(format!("k{number}")).unwrap();
            store.update(&key, |_| Ok::<_, ()>(Some(entry(number)))).unwrap();
        }
        store
    }

    fn at(store: &Store, digits: u8, value: u64) -> Read {
        let (id, _) = store.take_snapshot().unwrap();
        let open = OpenView { store, id };
        let range = TokenPrefix::new(digits * 4, value).unwrap();
        shown(ranges::summarize(&open.store.snapshot(id), range, ENTRIES_MAX).unwrap(), &KEY.0)
    }

    /// Down to single tokens, far below the leaves: each part is told as its parent told it, and the entries add up.
    #[test]
    fn every_range_is_told_alike_from_above_and_by_itself() {
        let store = store(3_000);
        let (all, parts, entries) = at(&store, 0, 0);
        assert_eq!((all.hash, all.count), (store.root().root_hash(&KEY.0), 3_000));
        assert!(entries.is_none() && parts.len() == 16);
        let token = Key::new("k7").unwrap().token().0;
        let mut parts = parts;
        for digits in 1..=16 {
            let (all, next, entries) = at(&store, digits, token >> (64 - 4 * u32::from(digits)));
            let digit = (token >> (64 - 4 * u32::from(digits))) & 0xf;
            assert_eq!(parts[digit as usize], all, "{digits}");
            assert_eq!(
                next.iter().map(|part| part.count).sum::<u64>(),
                if digits == 16 { 0 } else { all.count }
            );
            let entries = entries.unwrap();
            assert_eq!(entries.len() as u64, all.count);
            assert!(entries.iter().any(|entry| entry.key.as_bytes() == b"k7"));
            parts = next;
        }
        assert!(
            (0..40).all(|_| store.take_snapshot().map(|(id, _)| store.release_snapshot(id)).is_ok()),
            "views are given back"
        );
    }
}
