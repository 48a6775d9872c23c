//! Models Riak's anti-entropy, which uses a fixed hash tree of 1,024 buckets with 1,024 segments each.

use std::any::Any;

use crate::method::{ReconciliationMethod, SessionStats};
use crate::workload::{Digest, Item, Key, Workload, diff_items};

const FANOUT: usize = 1_024;
const SEGMENTS: usize = FANOUT * FANOUT;
type Hash = [u8; 20];

/// The hash tree of one replica. An empty segment has an all-zero hash.
pub struct SegmentTree {
    segments: Vec<Hash>,
    buckets: Vec<Hash>,
    root: Hash,
}

/// A hash tree and its entries, which a real system would read from its store.
struct Replica {
    tree: SegmentTree,
    /// The entries, sorted by segment and then by key.
    items: Vec<(u32, Item)>,
}

pub struct SegmentTreeMethod {
    first: Replica,
    second: Replica,
}

fn segment_of(key: &Key) -> u32 {
    let hash = blake3::hash(key);
    u32::from_be_bytes(hash.as_bytes()[..4].try_into().unwrap()) >> 12
}

fn finalize_hash(hasher: &blake3::Hasher) -> Hash {
    let mut hash = [0; 20];
    hasher.finalize_xof().fill(&mut hash);
    hash
}

fn hash_of_hashes(hashes: &[Hash]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(hashes.as_flattened());
    finalize_hash(&hasher)
}

fn hash_of_items<'a>(items: impl Iterator<Item = &'a Item>) -> Hash {
    let (mut hasher, mut has_items) = (blake3::Hasher::new(), false);
    for (key, digest) in items {
        hasher.update(key).update(&digest.to_be_bytes());
        has_items = true;
    }
    if has_items { finalize_hash(&hasher) } else { [0; 20] }
}

fn sort_by_segment(items: &[Item]) -> Vec<(u32, Item)> {
    let mut items: Vec<(u32, Item)> = items.iter().map(|item| (segment_of(&item.0), *item)).collect();
    items.sort_unstable();
    items
}

fn items_in_segment(items: &[(u32, Item)], segment: u32) -> &[(u32, Item)] {
    let from = items.partition_point(|item| item.0 < segment);
    let items = &items[from..];
    &items[..items.iter().take_while(|item| item.0 == segment).count()]
}

impl SegmentTree {
    fn from_items(items: &[(u32, Item)]) -> SegmentTree {
        let mut segments = vec![[0; 20]; SEGMENTS];
        for chunk in items.chunk_by(|a, b| a.0 == b.0) {
            segments[chunk[0].0 as usize] = hash_of_items(chunk.iter().map(|(_, item)| item));
        }
        let buckets: Vec<Hash> = segments.chunks(FANOUT).map(hash_of_hashes).collect();
        SegmentTree { root: hash_of_hashes(&buckets), segments, buckets }
    }

    fn bucket(&self, bucket: usize) -> &[Hash] {
        &self.segments[bucket * FANOUT..(bucket + 1) * FANOUT]
    }
}

/// Returns the indices at which the hashes differ.
fn differing_indices(local: &[Hash], remote: &[Hash]) -> impl Iterator<Item = u32> {
    (0..).zip(local.iter().zip(remote)).filter(|(_, (local, remote))| local != remote).map(|(index, _)| index)
}

impl ReconciliationMethod for SegmentTreeMethod {
    /// The tree and the entries of one side. The entries belong to the store and do not count as overhead.
    type State = (SegmentTree, Vec<(u32, Item)>);

    const NAME: &'static str = "1024 x 1024 segments";
    const SETTINGS: &'static str = "as in Riak: 20-byte hashes (BLAKE3 here), and a list of keys and hashes for each \
        differing segment; equal roots end the session; hashes are recomputed before a session, not on each write";

    fn build_state(common: &[Item]) -> Self::State {
        let items = sort_by_segment(common);
        (SegmentTree::from_items(&items), items)
    }

    fn build_state_for_memory_probe(common: &[Item]) -> Box<dyn Any> {
        Box::new(SegmentTree::from_items(&sort_by_segment(common)))
    }

    fn build_pair(_: &Self::State, workload: &Workload) -> SegmentTreeMethod {
        let build_replica = |items: Vec<Item>| {
            let items = sort_by_segment(&items);
            Replica { tree: SegmentTree::from_items(&items), items }
        };
        SegmentTreeMethod {
            first: build_replica(workload.first_items()),
            second: build_replica(workload.second_items()),
        }
    }

    fn run_session(&self) -> SessionStats {
        let mut session = SessionStats { round_trips: 1, ..SessionStats::default() };
        let (local, remote) = (&self.first.tree, &self.second.tree);
        if session.send(&local.root) == remote.root {
            session.send(&None::<Vec<Hash>>);
            return session;
        }
        let buckets = session.send(&Some(remote.buckets.clone())).unwrap();
        let requested_buckets: Vec<u32> =
            session.send(&differing_indices(&local.buckets, &buckets).collect());
        session.round_trips += 1;
        let segment_hashes: Vec<Vec<Hash>> =
            requested_buckets.iter().map(|bucket| remote.bucket(*bucket as usize).to_vec()).collect();
        let segment_hashes = session.send(&segment_hashes);
        let mut segments = Vec::new();
        for (bucket, remote) in requested_buckets.iter().zip(&segment_hashes) {
            let differing = differing_indices(local.bucket(*bucket as usize), remote);
            segments.extend(differing.map(|segment| bucket * FANOUT as u32 + segment));
        }
        let segments: Vec<u32> = session.send(&segments);
        session.round_trips += 1;
        let segment_items = |items: &[(u32, Item)], segment: &u32| -> Vec<Item> {
            items_in_segment(items, *segment).iter().map(|item| item.1).collect()
        };
        let rows: Vec<Vec<(Key, [u8; 16])>> = segments
            .iter()
            .map(|segment| segment_items(&self.second.items, segment))
            .map(|items| items.into_iter().map(|(key, digest)| (key, digest.to_be_bytes())).collect())
            .collect();
        for (segment, remote) in segments.iter().zip(session.send(&rows)) {
            session.rows += remote.len();
            let remote: Vec<Item> =
                remote.into_iter().map(|row| (row.0, Digest::from_be_bytes(row.1))).collect();
            session.differing_keys.extend(diff_items(&segment_items(&self.first.items, segment), &remote));
        }
        session
    }

    fn apply_writes(state: &mut Self::State, updates: &[(Item, Item)]) -> Option<()> {
        let (tree, items) = state;
        let mut segments: Vec<u32> = Vec::with_capacity(updates.len());
        for (old, new) in updates {
            let segment = segment_of(&old.0);
            let from = items.partition_point(|item| item.0 < segment);
            items[from..].iter_mut().find(|item| item.1.0 == new.0).unwrap().1 = *new;
            segments.push(segment);
        }
        segments.sort_unstable();
        segments.dedup();
        for segment in &segments {
            let segment_items = items_in_segment(items, *segment);
            tree.segments[*segment as usize] = hash_of_items(segment_items.iter().map(|(_, item)| item));
        }
        for bucket_segments in segments.chunk_by(|a, b| a / FANOUT as u32 == b / FANOUT as u32) {
            let bucket = bucket_segments[0] as usize / FANOUT;
            tree.buckets[bucket] = hash_of_hashes(tree.bucket(bucket));
        }
        tree.root = hash_of_hashes(&tree.buckets);
        Some(())
    }
}
