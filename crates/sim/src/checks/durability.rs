//! Checks that no acknowledged write is lost. A write must be on at least as many disks as the client was
//! told. A node must not quarantine a write (move it from the store to a separate file) that the cluster
//! should still serve.
//!
//! The *ledger* is the simulator's record of every write. If a fault destroys a write, this file marks it as
//! lost in the ledger (`LedgerWrite::loss`), and the checks no longer require it.
//!
//! - A *dot* is the unique id of a write. An entry's context *covers* the dots that the entry has seen.
//! - The *watermark* is the time up to which every member has every write, so older tombstones can be
//!   garbage-collected. The *horizon* is the time up to which expired values can be removed.
//! - A write is *obsolete* if no node needs to keep a trace of it. For example, the write has expired, or it
//!   was deleted and the tombstone was garbage-collected.
//! - A write is *exempt* from the checks if it was destroyed by faults or quarantined.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use gossip::meta::Meta;
use gossip::quorum::QuorumError;
use model::{ClusterId, Context, Dot, Entry, Hlc, HowMany, Key, NodeId, Sibling};
use storage::{Engine, GcBounds, Space};

use crate::client::OpRequest;
use crate::disk::{list_storage_keys, parse_storage_key, storage_key};
use crate::exemption::Exemption;
use crate::host::{Host, HostId};
use crate::ledger::{Ledger, LedgerWrite};
use crate::world::World;

// The `acknowledged` check: every acknowledged write, or a write that replaced it, is on some disk, unless
// faults destroyed all of its copies. The disk of a removed member counts, because it is retained.

/// The entries on one disk.
pub(crate) type DurableEntries = BTreeMap<Key, Entry>;

/// Returns the host's cluster and the entries that would survive a crash now, or `None` if the disk has no
/// store.
pub(crate) fn durable_entries(host: &Host) -> Result<Option<(ClusterId, DurableEntries)>, String> {
    let (Some(meta), Some(engine)) = (host.stored_meta(), &host.disk.engine) else { return Ok(None) };
    let durable = engine.durable_copy();
    // A corrupted record counts as lost even before the node detects it. So does an intact record whose
    // newer, unflushed version is corrupted, because the next flush could persist that version, or it could
    // survive a crash. Calling `corrupt` with `None` removes such a record from the copy.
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

/// Like [`durable_entries`], but for a single key.
pub(crate) fn durable_entry(host: &Host, key: &Key) -> Option<Entry> {
    let (meta, record) = (host.stored_meta()?, host.disk.intact_durable_record(key)?);
    host.disk.decode_record(&storage_key(key), &record, &meta.digest_key).ok()
}

/// The entries of several disks, grouped by cluster and key.
type EntriesByKey = BTreeMap<(ClusterId, Key), Vec<Entry>>;

/// Returns whether the context of the key's entry covers `dot` on any of the disks.
fn any_disk_covers(disks: &EntriesByKey, cluster: ClusterId, key: &Key, dot: Dot) -> bool {
    let entries = disks.get(&(cluster, key.clone()));
    entries.is_some_and(|entries_for_key| entries_for_key.iter().any(|entry| entry.context().covers(dot)))
}

/// Returns whether any of the disks has the value of the write `dot`.
fn any_disk_has_value(disks: &EntriesByKey, cluster: ClusterId, key: &Key, dot: Dot) -> bool {
    let entries = disks.get(&(cluster, key.clone()));
    entries.is_some_and(|entries_for_key| entries_for_key.iter().any(|entry| entry.sibling(dot).is_some()))
}

impl Ledger {
    /// Returns whether a removed node may have the last copy of a value: a fault destroyed another copy, and no
    /// write that replaced the value has survived. The members' watermark then advances past the write, so their
    /// contexts cover its dot.
    fn may_survive_only_outside_cluster(&self, dot: Dot) -> bool {
        self.writes.get(&dot).is_some_and(|write| {
            write.lost_a_copy
                && write.value_hash.is_some()
                && self.successors(write).all(|(_, successor)| successor.loss.is_some())
        })
    }
}

impl World {
    /// Returns the durable entries of all hosts. Skips the host `except`, and any node that has handed over
    /// its data in order to leave.
    fn entries_on_disks(&self, except: Option<HostId>) -> Result<EntriesByKey, String> {
        let mut disks = EntriesByKey::new();
        for (_, host) in self.hosts.iter().filter(|(id, host)| Some(**id) != except && !host.has_handed_over)
        {
            let Some((cluster, entries)) = durable_entries(host)? else { continue };
            for (key, entry) in entries {
                disks.entry((cluster, key)).or_default().push(entry);
            }
        }
        Ok(disks)
    }

    /// Returns the highest watermark that the cluster has ever persisted. It counts even if the disk that
    /// stored it is lost, because the tombstones below it have already been garbage-collected.
    pub(crate) fn max_watermark(&self, cluster: ClusterId) -> Hlc {
        self.ledger.max_watermarks.get(&cluster).copied().unwrap_or(Hlc::ZERO)
    }

    /// Returns the highest watermark and horizon that are currently on any disk of the cluster. Ignores the
    /// host `except`, and removed members, which no longer share their state.
    pub(crate) fn stored_gc_bounds(&self, cluster: ClusterId, except: Option<HostId>) -> GcBounds {
        let others = self.hosts.iter().filter(|(id, _)| Some(**id) != except);
        let is_member =
            |meta: &Rc<Meta>| meta.cluster == cluster && !self.ledger.removed_nodes.contains(&meta.node);
        let metas = others.filter_map(|(_, host)| host.stored_meta()).filter(is_member);
        metas.map(|meta| meta.stability.gc_bounds()).fold(GcBounds::default(), |max, bounds| GcBounds {
            watermark: max.watermark.max(bounds.watermark),
            horizon: max.horizon.max(bounds.horizon),
            ..max
        })
    }

    /// Checks that every acknowledged write is on some disk, is obsolete or is exempt.
    pub(crate) fn check_acknowledged_writes_survive(&mut self) {
        let result = self.entries_on_disks(None).and_then(|disks| {
            for (dot, write) in self.ledger.writes.iter().filter(|(_, write)| write.acknowledged) {
                let covers = |dot| any_disk_covers(&disks, write.cluster, &write.key, dot);
                if !covers(*dot)
                    && !self.ledger.excuse_absence(*dot, self.max_watermark(write.cluster), &covers)
                {
                    let (host, key) = (write.host, &write.key);
                    return Err(format!(
                        "{dot} of {key} was acknowledged by {host} but is no longer on any disk"
                    ));
                }
            }
            Ok(())
        });
        self.record_check("acknowledged", result);
    }

    /// Records that a leaving node has handed over its data, so its disk no longer counts as a copy.
    ///
    /// A fault may have corrupted the recipient's record of a write, or destroyed the recipient's disk. The
    /// leaving node cannot know that. Such a write is therefore marked as lost, and the check does not fail.
    pub(crate) fn record_handover(&mut self, host: HostId) {
        if let Some(host) = self.hosts.get_mut(&host) {
            host.has_handed_over = true;
        }
        let Ok(disks) = self.entries_on_disks(None) else { return };
        let is_on_disk =
            |dot: &Dot, write: &LedgerWrite| any_disk_covers(&disks, write.cluster, &write.key, *dot);
        let is_corrupted_somewhere = |write: &LedgerWrite| {
            self.hosts.iter().any(|(id, host)| {
                !host.has_handed_over && self.has_undetected_corruption(*id, Some(&write.key))
            })
        };
        let dots = self.ledger.writes.iter().filter(|(dot, write)| {
            !is_on_disk(dot, write) && (write.lost_a_copy || is_corrupted_somewhere(write))
        });
        let lost: Vec<Dot> = dots.map(|(dot, _)| *dot).collect();
        for dot in lost {
            if let Some(write) = self.ledger.writes.get_mut(&dot) {
                write.loss.get_or_insert(Exemption::LastCopyLost);
            }
        }
        self.check_acknowledged_writes_survive();
    }

    /// Marks the unacknowledged writes of a crashed host as lost if no disk has them. The watermark is then
    /// allowed to advance past these writes, although no member has them.
    pub(crate) fn record_loss_of_unflushed_writes(&mut self, host: HostId) {
        let Ok(disks) = self.entries_on_disks(None) else { return };
        // The slots of a majority still have a decided write.
        let is_at_risk = |write: &LedgerWrite| write.host == host && !write.acknowledged && !write.is_decided;
        for (dot, write) in self.ledger.writes.iter_mut().filter(|(_, write)| is_at_risk(write)) {
            write.record_loss_if(
                !any_disk_covers(&disks, write.cluster, &write.key, *dot),
                Exemption::NeverAcknowledged,
            );
        }
    }

    /// Records that the host is about to lose its record of `key`, and marks the writes that have no other
    /// copy as lost.
    pub(crate) fn record_entry_loss(&mut self, host: HostId, key: &Key) {
        self.ledger.data_loss_count += 1;
        self.record_data_disruption(host);
        self.forget_applied_writes(host, Some(key));
        let (Some(sim_host), Ok(other_disks)) = (self.hosts.get(&host), self.entries_on_disks(Some(host)))
        else {
            return;
        };
        let Some((cluster, node)) = sim_host.stored_meta().map(|meta| (meta.cluster, meta.node)) else {
            return;
        };
        // A removed node may have the only value of a write that it coordinated, or that the members have
        // lost. Another disk then counts as a copy only if it has the value itself. Covering the dot is not
        // enough, because a context implicitly covers every dot up to some timestamp.
        let is_removed = self.ledger.removed_nodes.contains(&node);
        let mut context = Context::default();
        let entries =
            durable_entries(sim_host).ok().flatten().map(|(_, entries)| entries).unwrap_or_default();
        // The checker's copy of the store also includes the unflushed writes.
        let observed = sim_host.member().and_then(|member| member.observed_store.entries.get(key));
        for entry in entries.get(key).into_iter().chain(observed) {
            context.merge(entry.context());
        }
        let dots: Vec<Dot> = self.ledger.writes_for_key(cluster, key).map(|(dot, _)| dot).collect();
        for dot in dots {
            let has_value = entries.get(key).is_some_and(|entry| entry.sibling(dot).is_some());
            let may_be_last_copy = has_value && self.ledger.may_survive_only_outside_cluster(dot);
            // The record also contained the writes that this host accepted but had not flushed.
            let was_in_record =
                |write: &LedgerWrite| context.covers(dot) || (write.host == host && !write.acknowledged);
            if let Some(write) = self.ledger.writes.get_mut(&dot).filter(|write| was_in_record(write)) {
                let needs_value = is_removed && (write.node == node || may_be_last_copy);
                write.lost_a_copy = true;
                let is_on_other_disk = match needs_value {
                    true => any_disk_has_value(&other_disks, cluster, key, dot),
                    false => any_disk_covers(&other_disks, cluster, key, dot),
                };
                #[cfg(test)]
                crate::cases::Case::LastCopyOnEvictedNode.mark_if(|| {
                    write.loss.is_none()
                        && write.node != node
                        && !is_on_other_disk
                        && any_disk_covers(&other_disks, cluster, key, dot)
                });
                write.record_loss_if(!is_on_other_disk, Exemption::LastCopyLost);
            }
        }
        // A node that started without its data must get the writes in `required_dots` back before it serves
        // clients. Drop this requirement for the key, because its writes may now be lost.
        for member in self.hosts.values_mut().filter_map(Host::member_mut) {
            member.observed_store.required_dots.remove(key);
        }
    }

    /// Returns whether the host has an undetected corrupted record for `key`, or for any key if `key` is
    /// `None`.
    pub(crate) fn has_undetected_corruption(&self, host: HostId, key: Option<&Key>) -> bool {
        let Some(disk) = self.hosts.get(&host).map(|host| &host.disk) else { return false };
        let Some(engine) = &disk.engine else { return false };
        let corrupted = disk.corrupted_keys_in(engine);
        key.map_or(!corrupted.is_empty(), |key| {
            // A storage key is the key's 8-byte hash position, followed by the key itself.
            corrupted.iter().any(|raw_key| raw_key.get(8..) == Some(key.as_bytes()))
        })
    }

    /// Updates the ledger if the host is losing the only disk that has the cluster's highest watermark or
    /// horizon.
    ///
    /// The nodes need these bounds to recognize a write that was garbage-collected. Once the bounds are lost,
    /// replaced values are allowed to reappear. A garbage-collected write is marked as lost unless a context
    /// on another disk covers it.
    fn record_gc_bounds_loss(&mut self, host: HostId, other_disks: &EntriesByKey) {
        let Some(cluster) = self.hosts.get(&host).and_then(Host::stored_meta).map(|meta| meta.cluster) else {
            return;
        };
        let remaining_bounds = self.stored_gc_bounds(cluster, Some(host));
        let max_horizon = self.ledger.max_horizons.get(&cluster).copied().unwrap_or_default();
        let watermark_regressed = remaining_bounds.watermark < self.max_watermark(cluster);
        if !watermark_regressed && remaining_bounds.horizon >= max_horizon {
            return;
        }
        if watermark_regressed {
            self.ledger.allow_resurrection(cluster, Exemption::GcBoundsLost);
            let purged = self.ledger.purged_contexts.iter_mut().filter(|((other, _), _)| *other == cluster);
            for (_, contexts) in purged {
                let context = contexts.remove(&None).unwrap_or_default();
                contexts.entry(Some(Exemption::GcBoundsLost)).or_default().merge(&context);
            }
        }
        for (dot, write) in self.ledger.writes.iter_mut().filter(|(_, write)| write.cluster == cluster) {
            let expired_only_by_lost_horizon = write.expiry.is_expired_at(max_horizon)
                && !write.expiry.is_expired_at(remaining_bounds.horizon);
            let may_be_collected =
                expired_only_by_lost_horizon || (watermark_regressed && dot.hlc > remaining_bounds.watermark);
            let is_lost = may_be_collected && !any_disk_covers(other_disks, cluster, &write.key, *dot);
            write.record_loss_if(is_lost, Exemption::GcBoundsLost);
        }
    }

    /// Records that a node has left the cluster and its disk is about to be wiped. If that disk has the last
    /// copy of a write because faults destroyed the others, the write is marked as lost.
    pub(crate) fn record_wipe_after_leave(&mut self, host: HostId) {
        let Ok(other_disks) = self.entries_on_disks(Some(host)) else { return };
        for dot in self.durable_dots(host) {
            let Some(write) = self.ledger.writes.get_mut(&dot).filter(|write| write.lost_a_copy) else {
                continue;
            };
            write.record_loss_if(
                !any_disk_covers(&other_disks, write.cluster, &write.key, dot),
                Exemption::LastCopyLost,
            );
        }
    }

    /// Returns the dots of all writes that are covered by a context on the host's disk.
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

    /// Records that the host is about to lose its disk, and marks the writes that have no other copy as lost.
    pub(crate) fn record_disk_loss(&mut self, host: HostId) {
        self.ledger.data_loss_count += 1;
        self.record_data_disruption(host);
        self.forget_applied_writes(host, None);
        let Ok(other_disks) = self.entries_on_disks(Some(host)) else { return };
        let meta = self.hosts.get(&host).and_then(Host::stored_meta);
        let is_removed = meta.is_some_and(|meta| self.ledger.removed_nodes.contains(&meta.node));
        let lost_entries = self.hosts.get(&host).and_then(|host| durable_entries(host).ok().flatten());
        let lost_entries = lost_entries.map(|(_, entries)| entries).unwrap_or_default();
        for dot in self.durable_dots(host) {
            // It is not enough that another disk covers the dot. A client's context token can add the dot to
            // an entry's context without applying the write, so the entry still has the old values.
            let entries_on_other_disks =
                |write: &LedgerWrite| other_disks.get(&(write.cluster, write.key.clone()));
            let any_has_applied_write = |entries_for_key: &Vec<Entry>| {
                entries_for_key.iter().any(|entry| self.is_write_applied(entry, dot))
            };
            let survives = self
                .ledger
                .writes
                .get(&dot)
                .and_then(entries_on_other_disks)
                .is_some_and(any_has_applied_write);
            let may_be_last_copy = self.ledger.may_survive_only_outside_cluster(dot);
            let Some(write) = self.ledger.writes.get_mut(&dot) else { continue };
            // If only this removed node has the value, `survives` can be true although no member has it.
            let was_last_copy = is_removed
                && may_be_last_copy
                && lost_entries.get(&write.key).is_some_and(|entry| entry.sibling(dot).is_some())
                && !any_disk_has_value(&other_disks, write.cluster, &write.key, dot);
            write.lost_a_copy = true;
            write.record_loss_if(!survives || was_last_copy, Exemption::LastCopyLost);
        }
        self.record_gc_bounds_loss(host, &other_disks);
        // A node that started without its data must get the writes in `required_dots` back before it serves
        // clients. Drop this requirement, because those writes may now be lost.
        for host in self.hosts.values_mut() {
            if let Some(member) = host.member_mut() {
                member.observed_store.required_dots.clear();
            }
        }
    }
}

// The `copies` check: when a client is told that a number of members store its write, the write is on at
// least that many disks. When a client is told that nothing was stored, the write is on no disk.

/// The information needed to check the response to a quorum write.
#[derive(Debug)]
pub(crate) struct ReplicationExpectation {
    dot: Dot,
    /// The write quorum `w`: a number of members, a majority, or all members.
    quorum: HowMany,
    start_state: MembersAndLosses,
}

/// The members that a coordinator knows, and the number of disks or records lost so far. The checks capture
/// this at the start and at the end of a quorum request, to detect changes during the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MembersAndLosses {
    pub(crate) membership: BTreeSet<NodeId>,
    data_loss_count: u64,
}

impl World {
    /// Captures the current state, with the membership as this host knows it.
    pub(crate) fn capture_members_and_losses(&self, host: HostId) -> Option<MembersAndLosses> {
        let member = self.hosts.get(&host)?.member()?;
        let membership = member.core.meta().membership.members().collect();
        Some(MembersAndLosses { membership, data_loss_count: self.ledger.data_loss_count })
    }

    /// Returns the durable entries of `key` on the disks of the given members of `host`'s cluster.
    pub(crate) fn durable_entries_on_members(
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

    /// Returns whether an entry counts as a copy of the write `dot`. Normally the entry must cover the dot
    /// and no longer have the values that the write replaced. Having the write's value is also enough,
    /// because a coordinator that was restored from a backup may keep the replaced values next to it.
    pub(crate) fn counts_as_copy(&self, entry: &Entry, dot: Dot) -> bool {
        entry.sibling(dot).is_some() || self.is_write_applied(entry, dot)
    }

    /// Builds the expectation for a write that is about to be replicated. `data_loss_count` must be the
    /// ledger's count at the time of the local write, because any loss since then may have destroyed the
    /// coordinator's copy.
    pub(crate) fn replication_expectation(
        &self,
        host: HostId,
        dot: Dot,
        quorum: HowMany,
        data_loss_count: u64,
    ) -> Option<ReplicationExpectation> {
        Some(ReplicationExpectation {
            dot,
            quorum,
            start_state: MembersAndLosses { data_loss_count, ..self.capture_members_and_losses(host)? },
        })
    }

    /// Checks that the disks have at least as many copies as the coordinator reports to its client.
    pub(crate) fn check_reported_replica_count(
        &mut self,
        host: HostId,
        key: &Key,
        expectation: &ReplicationExpectation,
        outcome: Result<(), QuorumError>,
    ) {
        let ReplicationExpectation { dot, quorum, start_state } = expectation;
        let Some(end_state) = self.capture_members_and_losses(host) else { return };
        // Consider only the nodes that were members throughout the request. The coordinator did not count
        // members that joined later, and the disk of a member that has left no longer counts as a copy.
        let members_throughout_request: BTreeSet<NodeId> =
            start_state.membership.intersection(&end_state.membership).copied().collect();
        let Some(member) = self.hosts.get(&host).and_then(Host::member) else { return };
        let removed: BTreeSet<NodeId> =
            self.ledger.removed_nodes.intersection(&members_throughout_request).copied().collect();
        // A coordinator counts its own disk even after its removal, and that of a member whose removal it has missed.
        // It does not count a member that it knows to be leaving.
        let may_count_removed_member = !end_state.membership.contains(&member.node)
            || !removed.iter().all(|id| member.core.meta().membership.is_leaving(*id));
        let exemption = (end_state.data_loss_count != start_state.data_loss_count)
            .then_some(Exemption::QuorumChanged)
            .or(may_count_removed_member.then_some(Exemption::RemovedMemberCounted));
        let reported_copies = match outcome {
            // `quorum.of(n)` is the number of copies that the quorum requires among `n` members.
            Ok(()) => quorum.of(members_throughout_request.len()),
            Err(QuorumError::TooFewResponses(count) | QuorumError::NoMajority(count)) => count,
            Err(_) => return,
        };
        let entries = self.durable_entries_on_members(host, &(&members_throughout_request - &removed), key);
        let copies = entries.iter().filter(|entry| self.counts_as_copy(entry, *dot)).count();
        // With a wrong name, the level promises only two disks.
        let layout =
            self.net.config.zones.filter(|zones| *quorum == HowMany::TwoZones && zones.mislabelled.is_none());
        let copies = layout.map_or(copies, |layout| {
            let has_copy =
                |host: &Host| durable_entry(host, key).is_some_and(|entry| self.counts_as_copy(&entry, *dot));
            let zones = self.hosts.iter().filter(|(_, host)| has_copy(host)).map(|(id, _)| layout.of(*id));
            copies.min(BTreeSet::from_iter(zones).len())
        });
        let Some(write) = self.ledger.writes.get(dot) else { return };
        // With `|_| false`, a later write makes this one obsolete only if the later write is at or below the
        // watermark.
        let watermark = self.max_watermark(write.cluster);
        let is_obsolete = || self.ledger.is_obsolete(*dot, watermark, &|_| false);
        // The coordinator's quarantine file makes up for one copy.
        let is_excused = || {
            let quarantined =
                (write.quarantined && copies + 1 >= reported_copies).then_some(Exemption::Quarantined);
            let replacement = || self.ledger.expiry_or_replacement_exemption(write, watermark);
            self.ledger.exemptions.excuse(*dot, exemption.or(quarantined).or_else(replacement))
        };
        let result = if copies >= reported_copies || is_obsolete() || is_excused() {
            Ok(())
        } else {
            Err(format!(
                "{host} reported that {reported_copies} members store {dot} of {key}, but only {copies} do"
            ))
        };
        self.record_check("copies", result);
        // If a majority stored the write, record who the members were. The check of quorum reads needs them.
        if let Some(write) = self
            .ledger
            .writes
            .get_mut(dot)
            .filter(|_| exemption.is_none() && reported_copies > members_throughout_request.len() / 2)
        {
            write.members_at_majority_ack = members_throughout_request;
            write.majority_ack_at = Some(self.now);
        }
    }

    /// Records the value of a write whose client was told that nothing was stored.
    pub(crate) fn record_rejected_value(&mut self, request: OpRequest<'_>, value: Bytes) {
        self.ledger.rejected_values.insert((request.key.clone(), value));
    }

    /// Checks that the entry contains no value of a rejected write.
    pub(crate) fn check_no_rejected_value(&mut self, host: HostId, key: &Key, entry: &Entry) {
        if self.ledger.rejected_values.is_empty() {
            return;
        }
        let values = entry.siblings().iter().map(|sibling| sibling.value().clone());
        if let Some(value) =
            values.into_iter().find(|v| self.ledger.rejected_values.contains(&(key.clone(), v.clone())))
        {
            let value = String::from_utf8_lossy(&value).into_owned();
            let reason = format!("{host} stores {value} for {key}, but that write was rejected");
            self.record_check("copies", Err(reason));
        }
    }
}

// The `quarantined` check: a member may quarantine a write only if the write was replaced, was deleted, has
// expired, was coordinated by a removed node, or was affected by a fault. A removed node is expected to
// quarantine the writes that no other node has.

impl World {
    /// Checks the siblings that the host moves from its store to its quarantine file, and marks them in the
    /// ledger.
    pub(crate) fn check_quarantined(&mut self, host: HostId, entries: &[(Key, Entry)]) {
        let dots = || entries.iter().flat_map(|(_, quarantined)| quarantined.siblings()).map(Sibling::dot);
        let error = dots().find_map(|dot| {
            let write = self.ledger.writes.get(&dot)?;
            (!self.may_be_quarantined(host, dot, write)).then(|| {
                format!("{dot} of {}, written on {}, was quarantined by {host}", write.key, write.host)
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
        let is_removed = |node| self.ledger.removed_nodes.contains(&node);
        let is_surviving_write = |(dot, successor): (Dot, &LedgerWrite)| {
            (successor.acknowledged || successor.loss.is_none())
                && self.only_on_removed_members(dot).is_none()
        };
        let is_only_outside_cluster = || {
            is_removed(member.node)
                || ((is_removed(write.node) || write.lost_a_copy)
                    && !self.is_served_by_another_member(host, dot, write))
        };
        // With `|_| false`, a later write makes this one obsolete only if the later write is at or below the
        // watermark, so that every member has seen it.
        !write.acknowledged
            || self.ledger.successors(write).any(is_surviving_write)
            || self.ledger.excuse_absence(dot, self.max_watermark(write.cluster), &|_| false)
            || self.ledger.exemptions.excuse(dot, write.resurrection)
            || self.ledger.exemptions.excuse(dot, is_only_outside_cluster().then_some(Exemption::Quarantined))
    }

    /// Returns whether an up-to-date member on a host other than `except` has the write's value.
    fn is_served_by_another_member(&self, except: HostId, dot: Dot, write: &LedgerWrite) -> bool {
        let others = self.hosts.iter().filter(|(id, _)| **id != except).filter_map(|(_, host)| host.member());
        let mut members = others.filter(|member| {
            !self.ledger.removed_nodes.contains(&member.node) && member.core.meta().caught_up
        });
        members.any(|member| {
            let stored_entry =
                member.observed_store.entries.get(&write.key).filter(|_| member.cluster == write.cluster);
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
    fn allows_quarantine_if_write_was_replaced_or_member_was_removed() {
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
        assert!(!other_world.ledger.removed_nodes.is_empty(), "no member was removed");
        other_world.check_quarantined(HostId(2), &[(key(1), stored_entry)]);
        assert_eq!((world.violation, other_world.violation), (None, None));
    }
}
