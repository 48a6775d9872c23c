//! Checks that a store's Merkle root, entry counts and sketch match its data. The *sketch* is an invertible
//! Bloom lookup table (IBLT) of all entries, and its buckets are called *cells*.
//!
//! The checks keep their own copy of each member's entries, the *observed* state (`observed_store`). After
//! each write, they compare the store's root and counts with the totals of that copy. When a store is opened,
//! and at the end of a run, they rebuild the whole tree from the stored entries.
//!
//! The *watermark* is the time up to which every member has every write. A tombstone at or below it counts as
//! *collected* (garbage-collected), and the tree excludes it.

use merkle::{KEYS_PER_LEAF_MAX, LEAF_BITS_MIN, SnapshotReader, Tree, sketch_cell_count};
use model::Entry;
use storage::{GcBounds, StoreSnapshot, read_all};

use super::dots::is_collected_tombstone;
use super::durability::durable_entries;
use crate::host::{HostId, Member};
use crate::world::World;

impl World {
    /// Compares the store's root and counts with those of the observed state.
    pub(crate) fn check_root(&mut self, host: HostId) {
        // `None` asks about the records of all keys.
        if self.has_undetected_corruption(host, None) {
            return;
        }
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let result = if member.store.stop_reason().is_some() { Ok(()) } else { verify_totals(member) };
        self.record_check("tree", result.map_err(|reason| format!("{host}: {reason}")));
    }

    /// Reads the whole store and compares it with the observed entries and with a rebuilt tree.
    pub(crate) fn check_store(&mut self, host: HostId) {
        if self.has_undetected_corruption(host, None) {
            return;
        }
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        if member.store.stop_reason().is_some() {
            return;
        }
        let result = verify_store(member);
        self.record_check("tree", result.map_err(|reason| format!("{host}: {reason}")));
    }

    /// Initializes the observed state from a newly opened store, and runs the full checks on it. `is_behind`
    /// is set if the node may lack data and must catch up before it serves.
    pub(crate) fn check_opened_store(&mut self, host: HostId, is_behind: bool) {
        let meta = self.hosts.get(&host).and_then(|host| host.stored_meta());
        if meta.is_some_and(|meta| meta.stability.lost_own_writes) {
            self.record_data_disruption(host);
        }
        // A node that is behind must acquire every write that all other members have before it serves clients
        // again. A *dot* is the ID of a write.
        let required_dots = if is_behind { self.dots_on_all_other_members(host) } else { Default::default() };
        let Some(Ok(Some((_, entries)))) = self.hosts.get(&host).map(durable_entries) else { return };
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        member.observed_store.entries = entries;
        member.observed_store.required_dots = required_dots;
        member.observed_store.away_until = Some(self.now);
        recompute_observed_totals(member);
        let entries: Vec<_> =
            member.observed_store.entries.iter().map(|(key, entry)| (key.clone(), entry.clone())).collect();
        let (cluster, membership) = (member.cluster, member.core.meta().membership.clone());
        let watermark = self.max_watermark(cluster);
        self.check_store(host);
        // The node may have lost writes while it was down. Its summary vector (its durable record of which
        // writes it has) must still be correct.
        self.record_lost_writes_in_history(host);
        self.check_whole_summary_vector(host);
        self.check_no_resurrected_keys(host);
        // Compare each entry with the ledger, the simulator's record of all client writes. Every sibling must
        // be such a write. If the entry's version vector covers a write that is not among the siblings, there
        // must be a valid reason for that write's absence.
        for (key, entry) in entries {
            let only_outside_cluster = |dot| self.exists_only_outside_cluster(&membership, dot);
            let result = super::dots::verify_coverage(
                &self.ledger,
                cluster,
                &key,
                &entry,
                watermark,
                &only_outside_cluster,
            );
            self.record_check(
                "covered",
                result.map_err(|reason| format!("after opening its store, {host} {reason}")),
            );
        }
    }
}

impl World {
    /// Checks the entries that a garbage collection step may have changed. Such a step either deletes
    /// collected tombstones from the disk, or advances the watermark and the expiry horizon. The *horizon* is
    /// the time up to which expired values are removed.
    pub(crate) fn check_gc_step(&mut self, host: HostId) {
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        recompute_observed_totals(member);
        let GcBounds { watermark, horizon, .. } = member.store.gc_bounds();
        let has_expired_value = |entry: &Entry| entry.next_expiry().is_expired_at(horizon);
        let is_affected =
            |entry: &Entry| is_collected_tombstone(entry, watermark) || has_expired_value(entry);
        let affected = member.observed_store.entries.iter().filter(|(_, entry)| is_affected(entry));
        let affected: Vec<_> = affected.map(|(key, _)| key.clone()).collect();
        affected.iter().for_each(|key| self.check_key(host, key));
        self.check_root(host);
    }
}

/// Recomputes the expected root and tombstone count from the observed entries and the current watermark.
fn recompute_observed_totals(member: &mut Member) {
    let watermark = member.store.gc_bounds().watermark;
    member.observed_store.root = merkle::RangeDigest::default();
    member.observed_store.tombstone_count = 0;
    for (key, entry) in
        member.observed_store.entries.iter().filter(|(_, entry)| !is_collected_tombstone(entry, watermark))
    {
        let digest = entry.digest(key, &member.digest_key);
        member.observed_store.root = member.observed_store.root.add(merkle::RangeDigest::from_entry(digest));
        member.observed_store.tombstone_count += u64::from(entry.is_tombstone());
    }
}

fn verify_totals(member: &Member) -> Result<(), String> {
    let (root, expected) = (member.store.root(), member.observed_store.root);
    if root != expected {
        return Err(format!(
            "the store's root ({} entries) differs from the root of the observed writes ({} entries)",
            root.count, expected.count
        ));
    }
    let counts = member.store.counts();
    let tombstones = member.observed_store.tombstone_count;
    // An entry with only reset markers is in the tree, but is not a key.
    let has_only_markers = |entry: &&Entry| !entry.is_live() && !entry.is_tombstone();
    let reset_counters = || member.observed_store.entries.values().filter(has_only_markers).count() as u64;
    let counted = counts.keys + tombstones;
    if counts.tombstones != tombstones
        || (counted != expected.count && counted + reset_counters() != expected.count)
    {
        return Err(format!(
            "the store reports {counts:?}, but {tombstones} of {} entries are tombstones",
            expected.count
        ));
    }
    Ok(())
}

fn verify_store(member: &Member) -> Result<(), String> {
    // The number of snapshots is limited, and anti-entropy sessions may be using all of them. Without a
    // snapshot, the check of the sketch cells is skipped.
    let snapshot_id = member.store.take_snapshot().ok().map(|(snapshot_id, _)| snapshot_id);
    let result =
        verify_against_rebuilt_tree(member, snapshot_id.map(|snapshot| member.store.snapshot(snapshot)));
    snapshot_id.into_iter().for_each(|snapshot| member.store.release_snapshot(snapshot));
    result
}

/// Rebuilds a tree from the engine's records, with as many leaves as the store's tree, and compares the two.
fn verify_against_rebuilt_tree(member: &Member, snapshot: Option<StoreSnapshot<'_>>) -> Result<(), String> {
    let entries = read_all(&*member.engine, &member.digest_key).map_err(|error| error.to_string())?;
    let summary =
        snapshot.as_ref().map(StoreSnapshot::tree_summary).transpose().map_err(|error| error.to_string())?;
    let mut tree =
        Tree::with_capacity(KEYS_PER_LEAF_MAX << summary.map_or(LEAF_BITS_MIN, |summary| summary.leaf_bits));
    let watermark = member.store.gc_bounds().watermark;
    for (key, entry) in &entries {
        if !is_collected_tombstone(entry, watermark) {
            // A key's token is its position in the hash space.
            tree.update(key.token().0, None, Some(entry.digest(key, &member.digest_key)));
        }
        if member.observed_store.entries.get(key) != Some(entry) {
            return Err(format!("{key} changed outside any checked step"));
        }
    }
    if member.store.root() != tree.root() {
        return Err("the root does not match the data".into());
    }
    let cell_count = sketch_cell_count(tree.leaf_bits());
    let cells = snapshot
        .map(|snapshot| snapshot.cells(0, cell_count))
        .transpose()
        .map_err(|error| error.to_string())?;
    if cells.is_some_and(|cells| cells != tree.cells(0, cell_count)) {
        return Err("the sketch cells do not match the data".into());
    }
    verify_totals(member)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::key;
    use crate::world::SimConfig;

    #[test]
    fn detects_root_that_does_not_match_data() {
        let mut world = World::new(&SimConfig::default());
        world.add_preformed_cluster(2).unwrap();
        world.run_for(Duration::from_secs(5)).unwrap();
        world.put(HostId(1), &key(1), "value".into(), None);
        world.check_root(HostId(1));
        assert_eq!(world.violation, None);
        // Change the store without updating the observed state, so that the two roots differ.
        let member = world.hosts.get_mut(&HostId(1)).and_then(|host| host.member_mut()).unwrap();
        let entry = member.store.get(&key(1)).unwrap().unwrap();
        member.store.merge(&[(key(2), entry)]).unwrap();
        world.check_root(HostId(1));
        assert!(world.violation.is_some_and(|violation| violation.check == "tree"));
    }
}
