//! No write is lost: what a client was told is kept is on the disks that it was promised, and goes to no quarantine file
//! while a member owes it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use gossip::meta::Meta;
use gossip::quorum::QuorumError;
use model::{ClusterId, Context, Dot, Entry, Hlc, HowMany, Key, NodeId, Sibling};
use storage::{Engine, GcBounds, Space};

use crate::client::OpRequest;
use crate::disk::{list_storage_keys, parse_storage_key, storage_key};
use crate::host::{Host, HostId};
use crate::ledger::LedgerWrite;
use crate::world::World;

// Every acknowledged write is on some disk, or was replaced by one that is, unless every disk that held it was lost by a
// fault. The disk of a member that was removed counts: it is kept.

/// What is on one disk.
pub(crate) type DurableEntries = BTreeMap<Key, Entry>;

/// What would be there after a crash now.
pub(crate) fn durable_entries(host: &Host) -> Result<Option<(ClusterId, DurableEntries)>, String> {
    let (Some(meta), Some(engine)) = (host.stored_meta(), &host.disk.engine) else { return Ok(None) };
    let durable = engine.durable_copy();
    // What is damaged and was not found yet is lost already; so is what the next flush, or a crash that keeps it, puts in
    // the place of a sound record.
    let corrupted =
        host.disk.corrupted_keys_in(&durable).into_iter().chain(host.disk.corrupted_keys_in(engine));
    corrupted.for_each(|raw_key| durable.corrupt(Space::Entries, &raw_key, None));
    let mut entries = DurableEntries::new();
    for raw_key in list_storage_keys(&durable).map_err(|error| error.to_string())? {
        let record = durable.get(Space::Entries, &raw_key).map_err(|error| error.to_string())?;
        if let (Some(key), Some(record)) = (parse_storage_key(&raw_key), record) {
            entries.insert(key, host.disk.decode_record(&raw_key, &record, &meta.digest_key)?);
        }
    }
    Ok(Some((meta.cluster, entries)))
}

/// What [`durable_entries`] has under one key.
pub(crate) fn durable_entry(host: &Host, key: &Key) -> Option<Entry> {
    let (meta, record) = (host.stored_meta()?, host.disk.intact_durable_record(key)?);
    host.disk.decode_record(&storage_key(key), &record, &meta.digest_key).ok()
}

/// The entries of all disks but one, by cluster and key.
type EntriesByKey = BTreeMap<(ClusterId, Key), Vec<Entry>>;

/// Whether one of these disks has seen a write.
fn any_covers(disks: &EntriesByKey, cluster: ClusterId, key: &Key, dot: Dot) -> bool {
    let entries = disks.get(&(cluster, key.clone()));
    entries.is_some_and(|versions| versions.iter().any(|entry| entry.context().covers(dot)))
}

/// Whether one of these disks holds a write's value.
fn any_has_sibling(disks: &EntriesByKey, cluster: ClusterId, key: &Key, dot: Dot) -> bool {
    let entries = disks.get(&(cluster, key.clone()));
    entries.is_some_and(|versions| versions.iter().any(|entry| entry.sibling(dot).is_some()))
}

impl World {
    fn entries_on_disks(&self, except: Option<HostId>) -> Result<EntriesByKey, String> {
        let mut disks = EntriesByKey::new();
        for (_, host) in self.hosts.iter().filter(|(id, host)| Some(**id) != except && !host.handed_off) {
            let Some((cluster, entries)) = durable_entries(host)? else { continue };
            for (key, entry) in entries {
                disks.entry((cluster, key)).or_default().push(entry);
            }
        }
        Ok(disks)
    }

    /// The greatest watermark that this cluster ever had on a disk: what was forgotten by it stays so, whatever becomes of
    /// that disk.
    pub(crate) fn max_watermark(&self, cluster: ClusterId) -> Hlc {
        self.ledger.max_watermarks.get(&cluster).copied().unwrap_or(Hlc::ZERO)
    }

    /// The greatest watermark and horizon of a cluster that are on any disk now, but for one host's and those of removed
    /// members, who tell nobody.
    pub(crate) fn stored_gc_bounds(&self, cluster: ClusterId, except: Option<HostId>) -> GcBounds {
        let others = self.hosts.iter().filter(|(id, _)| Some(**id) != except);
        let is_member =
            |meta: &Rc<Meta>| meta.cluster == cluster && !self.ledger.removed.contains(&meta.node);
        let metas = others.filter_map(|(_, host)| host.stored_meta()).filter(is_member);
        metas.map(|meta| meta.stability.gc_bounds()).fold(GcBounds::default(), |max, bounds| GcBounds {
            watermark: max.watermark.max(bounds.watermark),
            horizon: max.horizon.max(bounds.horizon),
        })
    }

    /// Looks at all disks.
    pub(crate) fn check_acknowledged(&mut self) {
        let result = self.entries_on_disks(None).and_then(|disks| {
            let must_be_durable = |write: &LedgerWrite| write.acknowledged && !write.is_exempt();
            for (dot, write) in self.ledger.writes.iter().filter(|(_, write)| must_be_durable(write)) {
                let covers = |dot| any_covers(&disks, write.cluster, &write.key, dot);
                let is_settled = || self.ledger.is_settled(*dot, self.max_watermark(write.cluster), &covers);
                if !covers(*dot) && !is_settled() {
                    let (host, key) = (write.host, &write.key);
                    return Err(format!(
                        "{dot} of {key} was acknowledged at {host} and is on no disk any more"
                    ));
                }
            }
            Ok(())
        });
        self.record_check("acknowledged", result);
    }

    /// A node has handed over all that it holds, and leaves: nobody counts on its disk any more. That it was handed to a
    /// record that rots, or to a disk that was lost right then, nobody could know.
    pub(crate) fn record_handoff(&mut self, host: HostId) {
        if let Some(host) = self.hosts.get_mut(&host) {
            host.handed_off = true;
        }
        let Ok(disks) = self.entries_on_disks(None) else { return };
        let is_on_disk = |dot: &Dot, write: &LedgerWrite| any_covers(&disks, write.cluster, &write.key, *dot);
        let is_corrupted_somewhere = |write: &LedgerWrite| {
            self.hosts.iter().any(|(id, host)| !host.handed_off && self.has_corruption(*id, Some(&write.key)))
        };
        let dots = self.ledger.writes.iter().filter(|(dot, write)| {
            !is_on_disk(dot, write) && (write.lost_a_copy || is_corrupted_somewhere(write))
        });
        let lost: Vec<Dot> = dots.map(|(dot, _)| *dot).collect();
        for dot in lost {
            if let Some(write) = self.ledger.writes.get_mut(&dot) {
                write.lost = true;
            }
        }
        self.check_acknowledged();
    }

    /// A host has crashed: writes of its clients that no disk has are gone. A later watermark may cover their dots.
    pub(crate) fn record_unflushed_loss(&mut self, host: HostId) {
        let Ok(disks) = self.entries_on_disks(None) else { return };
        for (dot, write) in self.ledger.writes.iter_mut().filter(|(_, w)| w.host == host && !w.acknowledged) {
            write.lost |= !any_covers(&disks, write.cluster, &write.key, *dot);
        }
    }

    /// One record of a host is about to be lost: so is what it alone holds.
    pub(crate) fn record_entry_loss(&mut self, host: HostId, key: &Key) {
        self.ledger.data_loss_count += 1;
        let (Some(sim_host), Ok(others)) = (self.hosts.get(&host), self.entries_on_disks(Some(host))) else {
            return;
        };
        let Some((cluster, node)) = sim_host.stored_meta().map(|meta| (meta.cluster, meta.node)) else {
            return;
        };
        // The others' floor may cover by now what a removed member alone has taken.
        let is_removed = self.ledger.removed.contains(&node);
        let mut context = Context::default();
        let entries =
            durable_entries(sim_host).ok().flatten().map(|(_, entries)| entries).unwrap_or_default();
        let observed = sim_host.member().and_then(|member| member.observed.entries.get(key));
        for entry in entries.get(key).into_iter().chain(observed) {
            context.merge(entry.context());
        }
        let dots: Vec<Dot> = self.ledger.writes_for_key(cluster, key).map(|(dot, _)| dot).collect();
        for dot in dots {
            // What it took and never flushed was in that record, too.
            let was_in_record =
                |write: &LedgerWrite| context.covers(dot) || (write.host == host && !write.acknowledged);
            if let Some(write) = self.ledger.writes.get_mut(&dot).filter(|write| was_in_record(write)) {
                write.lost_a_copy = true;
                let is_on_other_disk = match is_removed && write.node == node {
                    true => any_has_sibling(&others, cluster, key, dot),
                    false => any_covers(&others, cluster, key, dot),
                };
                write.lost |= !is_on_other_disk;
            }
        }
        for member in self.hosts.values_mut().filter_map(Host::member_mut) {
            member.observed.required_dots.remove(key);
        }
    }

    /// Whether a host has a record that is damaged and was not found yet: this key's, or any.
    pub(crate) fn has_corruption(&self, host: HostId, key: Option<&Key>) -> bool {
        let Some(disk) = self.hosts.get(&host).map(|host| &host.disk) else { return false };
        let Some(engine) = &disk.engine else { return false };
        let corrupted = disk.corrupted_keys_in(engine);
        key.map_or(!corrupted.is_empty(), |key| {
            corrupted.iter().any(|raw_key| raw_key.get(8..) == Some(key.as_bytes()))
        })
    }

    /// The disk of a host is about to be lost. That a write was forgotten only a watermark tells, or the horizon: where the
    /// greatest is lost with its last disk, what comes back from before is nobody's fault, and what no disk remembers is lost.
    fn record_gc_bounds_loss(&mut self, host: HostId, others: &EntriesByKey) {
        let Some(cluster) = self.hosts.get(&host).and_then(Host::stored_meta).map(|meta| meta.cluster) else {
            return;
        };
        let remaining = self.stored_gc_bounds(cluster, Some(host));
        let horizon = self.ledger.max_horizons.get(&cluster).copied().unwrap_or_default();
        let watermark_regressed = remaining.watermark < self.max_watermark(cluster);
        if !watermark_regressed && remaining.horizon >= horizon {
            return;
        }
        if watermark_regressed {
            self.ledger.allow_resurrection(cluster);
            self.ledger.purged.retain(|(key_cluster, _), _| *key_cluster != cluster);
        }
        for (dot, write) in self.ledger.writes.iter_mut().filter(|(_, write)| write.cluster == cluster) {
            let expired_only_by_lost_horizon =
                write.expiry.is_expired_at(horizon) && !write.expiry.is_expired_at(remaining.horizon);
            let was_collected =
                expired_only_by_lost_horizon || (watermark_regressed && dot.hlc > remaining.watermark);
            write.lost |= was_collected && !any_covers(others, cluster, &write.key, *dot);
        }
    }

    /// The machine of a node that has left is put to another use: what others had of it, and have lost by a fault since, is lost.
    pub(crate) fn record_departure(&mut self, host: HostId) {
        let Ok(others) = self.entries_on_disks(Some(host)) else { return };
        for dot in self.durable_dots(host) {
            let Some(write) = self.ledger.writes.get_mut(&dot).filter(|write| write.lost_a_copy) else {
                continue;
            };
            write.lost |= !any_covers(&others, write.cluster, &write.key, dot);
        }
    }

    /// What a host has on its disk.
    fn durable_dots(&self, host: HostId) -> BTreeSet<Dot> {
        match self.hosts.get(&host).map(durable_entries) {
            Some(Ok(Some((cluster, entries)))) => {
                let covered_dots = |(key, entry): (&Key, &Entry)| {
                    let context = entry.context().clone();
                    let dots = self.ledger.writes_for_key(cluster, key).map(|(dot, _)| dot);
                    dots.filter(|dot| context.covers(*dot)).collect::<Vec<_>>()
                };
                entries.iter().flat_map(covered_dots).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// The disk of a host is about to be lost: what it alone holds is lost with it.
    pub(crate) fn record_disk_loss(&mut self, host: HostId) {
        self.ledger.data_loss_count += 1;
        let Ok(others) = self.entries_on_disks(Some(host)) else { return };
        let meta = self.hosts.get(&host).and_then(Host::stored_meta);
        let is_removed = meta.is_some_and(|meta| self.ledger.removed.contains(&meta.node));
        for dot in self.durable_dots(host) {
            // A client's token may name it still, at a disk that knows nothing of what it had replaced.
            let other_versions = |write: &LedgerWrite| others.get(&(write.cluster, write.key.clone()));
            let any_includes_write =
                |versions: &Vec<Entry>| versions.iter().any(|entry| self.includes_write(entry, dot));
            let survives =
                self.ledger.writes.get(&dot).and_then(other_versions).is_some_and(any_includes_write);
            let Some(write) = self.ledger.writes.get_mut(&dot) else { continue };
            // The members had lost this value by an earlier fault, and have gone on without it: their floor covers it.
            let was_last_copy = is_removed
                && write.lost_a_copy
                && write.hash.is_some()
                && write.replaced_by.is_empty()
                && !any_has_sibling(&others, write.cluster, &write.key, dot);
            write.lost_a_copy = true;
            write.lost |= !survives || was_last_copy;
        }
        self.record_gc_bounds_loss(host, &others);
        // What everyone knew may be known by nobody now.
        for host in self.hosts.values_mut() {
            if let Some(member) = host.member_mut() {
                member.observed.required_dots.clear();
            }
        }
    }
}

// A write of which a client was told that so many members store it is on as many disks then; one that was answered with
// "nothing is stored" is on none.

/// A write that several members are to store.
#[derive(Debug)]
pub(crate) struct ReplicationExpectation {
    dot: Dot,
    members: HowMany,
    baseline: ClusterBaseline,
}

/// Who belonged when a client began to wait for others, as its node knew it, and how often a disk or a record had been lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterBaseline {
    pub(crate) membership: BTreeSet<NodeId>,
    data_loss_count: u64,
}

impl World {
    /// Now, as this host's node sees it.
    pub(crate) fn current_baseline(&self, host: HostId) -> Option<ClusterBaseline> {
        let member = self.hosts.get(&host)?.member()?;
        let membership = member.core.meta().membership.members().collect();
        Some(ClusterBaseline { membership, data_loss_count: self.ledger.data_loss_count })
    }

    /// What is on the disks of these members under a key.
    pub(crate) fn durable_versions(
        &self,
        host: HostId,
        membership: &BTreeSet<NodeId>,
        key: &Key,
    ) -> Vec<Entry> {
        let Some(cluster) = self.hosts.get(&host).and_then(Host::stored_meta).map(|meta| meta.cluster) else {
            return Vec::new();
        };
        let is_member = |host: &&Host| {
            host.stored_meta().is_some_and(|meta| meta.cluster == cluster && membership.contains(&meta.node))
        };
        self.hosts.values().filter(is_member).filter_map(|host| durable_entry(host, key)).collect()
    }

    /// Whether an entry has a write, or what came after it. A restored coordinator may hold beside it what it has replaced.
    pub(crate) fn stores_write(&self, entry: &Entry, dot: Dot) -> bool {
        entry.sibling(dot).is_some() || self.includes_write(entry, dot)
    }

    /// A write is about to be sent to other members. What has been lost since it was made may have been its own record.
    pub(crate) fn replication_expectation(
        &self,
        host: HostId,
        dot: Dot,
        members: HowMany,
        data_loss_count: u64,
    ) -> Option<ReplicationExpectation> {
        Some(ReplicationExpectation {
            dot,
            members,
            baseline: ClusterBaseline { data_loss_count, ..self.current_baseline(host)? },
        })
    }

    /// A client is told by how many members its write is stored.
    pub(crate) fn check_copies(
        &mut self,
        host: HostId,
        key: &Key,
        expectation: &ReplicationExpectation,
        outcome: Result<(), QuorumError>,
    ) {
        let ReplicationExpectation { dot, members, baseline } = expectation;
        let Some(current) =
            self.current_baseline(host).filter(|current| current.data_loss_count == baseline.data_loss_count)
        else {
            return;
        };
        // A coordinator that has been removed meanwhile speaks of its own disk, too.
        if self
            .hosts
            .get(&host)
            .and_then(Host::stored_meta)
            .is_none_or(|meta| !current.membership.contains(&meta.node))
        {
            return;
        }
        // Who has come since was not counted, and who has gone is no member whose disk would count.
        let stable_members: BTreeSet<NodeId> =
            baseline.membership.intersection(&current.membership).copied().collect();
        // That it has gone its node may not have heard yet; of one that leaves it has, and does not count on it.
        let Some(member) = self.hosts.get(&host).and_then(Host::member) else { return };
        let removed: BTreeSet<NodeId> = self.ledger.removed.intersection(&stable_members).copied().collect();
        if !removed.iter().all(|id| member.core.meta().membership.is_leaving(*id)) {
            return;
        }
        let reported = match outcome {
            Ok(()) => members.of(stable_members.len()),
            Err(QuorumError::TooFewResponses(count)) => count,
            Err(_) => return,
        };
        let entries = self.durable_versions(host, &(&stable_members - &removed), key);
        let copies = entries.iter().filter(|entry| self.stores_write(entry, *dot)).count();
        let Some(write) = self.ledger.writes.get(dot) else { return };
        let is_settled = || self.ledger.is_settled(*dot, self.max_watermark(write.cluster), &|_| false);
        // The coordinator still has what it put into its quarantine file.
        let copies = copies + usize::from(write.quarantined);
        let result = if copies >= reported || is_settled() {
            Ok(())
        } else {
            Err(format!("{host} answered that {reported} members store {dot} of {key}, and {copies} do"))
        };
        self.record_check("copies", result);
        if let Some(write) = self.ledger.writes.get_mut(dot).filter(|_| reported > stable_members.len() / 2) {
            write.acked_by_majority_of = stable_members;
        }
    }

    /// A client was told that nothing is stored of its write.
    pub(crate) fn record_rejected_value(&mut self, request: OpRequest<'_>, value: Bytes) {
        self.ledger.rejected_values.insert((request.key.clone(), value));
    }

    /// Looks for what is not to be there.
    pub(crate) fn check_no_rejected_value(&mut self, host: HostId, key: &Key, entry: &Entry) {
        if self.ledger.rejected_values.is_empty() {
            return;
        }
        let values = entry.siblings().iter().map(|sibling| sibling.value().clone());
        if let Some(value) =
            values.into_iter().find(|v| self.ledger.rejected_values.contains(&(key.clone(), v.clone())))
        {
            let value = String::from_utf8_lossy(&value).into_owned();
            let reason =
                format!("{host} holds {value} of {key}, of which a client was told that nothing is stored");
            self.record_check("copies", Err(reason));
        }
    }
}

// What goes to a quarantine file at a member was replaced, deleted or has expired, or was taken by a node that was removed,
// or is excused by a fault: nobody who belongs loses a write to that file. What a removed member alone had goes there as it
// must.

impl World {
    /// Looks at what leaves a host's store for its file.
    pub(crate) fn check_quarantined(&mut self, host: HostId, entries: &[(Key, Entry)]) {
        let dots = || entries.iter().flat_map(|(_, quarantined)| quarantined.siblings()).map(Sibling::dot);
        let error = dots().find_map(|dot| {
            let write = self.ledger.writes.get(&dot)?;
            (!self.may_be_quarantined(host, dot, write)).then(|| {
                format!("{dot} of {}, written at {}, goes to quarantine at {host}", write.key, write.host)
            })
        });
        for dot in dots() {
            if let Some(write) = self.ledger.writes.get_mut(&dot) {
                write.quarantined = true;
            }
        }
        self.record_check("quarantined", error.map_or(Ok(()), Err));
    }

    fn may_be_quarantined(&self, host: HostId, dot: Dot, write: &LedgerWrite) -> bool {
        let Some(member) = self.hosts.get(&host).and_then(|host| host.member()) else { return true };
        let is_removed = |node| self.ledger.removed.contains(&node);
        let is_surviving = |dot, successor: &LedgerWrite| {
            (successor.acknowledged || !successor.lost) && !self.only_on_removed_members(dot)
        };
        // All knew what had replaced it, and nobody needs that any more: who has it still, or had it last, does not matter.
        let is_settled = || self.ledger.is_settled(dot, self.max_watermark(write.cluster), &|_| false);
        !write.acknowledged
            || write.is_exempt()
            || write.may_resurrect
            || self.ledger.is_replaced(write, &is_surviving)
            || self.ledger.is_expired(write)
            || is_settled()
            || is_removed(member.node)
            || ((is_removed(write.node) || write.lost_a_copy) && !self.is_served_by_another(host, dot, write))
    }

    /// Whether another member holds a value, and serves it.
    fn is_served_by_another(&self, except: HostId, dot: Dot, write: &LedgerWrite) -> bool {
        let others = self.hosts.iter().filter(|(id, _)| **id != except).filter_map(|(_, host)| host.member());
        let mut members = others
            .filter(|member| !self.ledger.removed.contains(&member.node) && member.core.meta().caught_up);
        members.any(|member| {
            let stored_entry =
                member.observed.entries.get(&write.key).filter(|_| member.cluster == write.cluster);
            stored_entry.is_some_and(|entry| entry.sibling(dot).is_some())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::key;
    use crate::fault::Fault;
    use crate::world::SimConfig;

    fn world_with_value() -> (World, Entry) {
        let mut world = World::new(&SimConfig::default());
        world.add_preformed_cluster(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        world.put(HostId(1), &key(1), "value".into(), None);
        world.run_for(Duration::from_secs(2)).unwrap();
        let stored_entry =
            world.hosts.get(&HostId(2)).and_then(|host| host.member()).unwrap().store.get(&key(1));
        (world, stored_entry.unwrap().unwrap())
    }

    #[test]
    fn detects_quarantine_of_live_write() {
        let (mut world, stored_entry) = world_with_value();
        world.check_quarantined(HostId(2), &[(key(1), stored_entry)]);
        assert!(world.violation.is_some_and(|violation| violation.check == "quarantined"));
    }

    #[test]
    fn allows_quarantine_of_replaced_write_or_at_removed_member() {
        let (mut world, stored_entry) = world_with_value();
        world.put(HostId(1), &key(1), "later".into(), None);
        world.check_quarantined(HostId(2), &[(key(1), stored_entry)]);
        let (mut other_world, stored_entry) = world_with_value();
        other_world.inject(&Fault::Crash {
            host: HostId(2),
            surviving: crate::disk::SurvivingWrites::Nothing,
            power_loss: false,
            downtime: Duration::from_secs(60),
            new_address: false,
        });
        other_world.run_for(Duration::from_secs(10)).unwrap();
        other_world.inject(&Fault::Evict { host: HostId(1), target: HostId(2), force: false });
        other_world.run_for(Duration::from_secs(2)).unwrap();
        assert!(!other_world.ledger.removed.is_empty(), "nobody was removed");
        other_world.check_quarantined(HostId(2), &[(key(1), stored_entry)]);
        assert_eq!((world.violation, other_world.violation), (None, None));
    }
}
