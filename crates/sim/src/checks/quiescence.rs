//! What holds once faults stop: all become one, nothing that was replaced is back, and deletes are forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use gossip::core::ServingState;
use gossip::meta::Meta;
use gossip::stability::{STEP_MS, floor_to_step};
use model::{ClusterId, Dot, Entry, Hlc, NodeId, Sibling};

use super::Violation;
use super::durability::durable_entry;
use crate::host::{Host, HostId, HostState, Member};
use crate::ledger::LedgerWrite;
use crate::world::World;

// What holds once faults stop: within bounded time memberships and roots are equal, everyone serves, every acknowledged
// write that was not replaced is a sibling at every member, and deletes are forgotten.

/// How long after the last fault all must be one: longer than the longest time for which a member is left alone after
/// failed sessions.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(420);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Who seems to wait for ever is looked at again for so long: two that do not know of each other may meet by their seeds.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(90);

/// How far the members of a cluster are one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Convergence {
    Complete,
    /// Some wait for members that are gone for good.
    ExceptBlockedNodes,
}

impl World {
    /// Ends all faults, starts every machine, and waits until all are one.
    ///
    /// # Errors
    /// They do not become one in time, or something else that must not be.
    pub fn run_until_quiescent(&mut self) -> Result<(), Violation> {
        self.end_all_faults();
        let (started_at, deadline) = (self.now, self.now + CONVERGENCE_TIMEOUT);
        let mut targets = None;
        loop {
            self.run_for(POLL_INTERVAL)?;
            // The search for damage goes on where a node was down before.
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                if self.has_corruption(id, None) {
                    self.scrub(id);
                    self.recover_corrupted_stores();
                }
            }
            let verify_gc = |world: &Self, targets: &mut Option<GcTargets>| {
                let current = targets.take().filter(|current| !world.targets_are_stale(current));
                let targets = targets.insert(current.unwrap_or_else(|| world.gc_targets()));
                if world.config.gc_enabled { world.verify_gc_complete(targets) } else { Ok(()) }
            };
            let convergence = self.convergence();
            let seems_blocked = convergence == Ok(Convergence::ExceptBlockedNodes);
            match convergence.and_then(|_| verify_gc(self, &mut targets)) {
                Ok(()) if seems_blocked && self.now < started_at + BLOCKED_TIMEOUT => {}
                Ok(()) => break,
                Err(reason) if self.now >= deadline => {
                    self.record_check(
                        "quiet",
                        Err(format!("{} s after the last fault {reason}", CONVERGENCE_TIMEOUT.as_secs())),
                    );
                    break;
                }
                Err(_) => {}
            }
        }
        let result = self.verify_writes_present().and_then(|()| self.verify_no_resurrection());
        self.record_check("quiet", result);
        self.check_all()
    }

    /// Whether the members of each cluster agree on everything, or why not.
    fn convergence(&self) -> Result<Convergence, String> {
        let mut reference_by_cluster: BTreeMap<ClusterId, (HostId, &Meta, merkle::RangeDigest)> =
            BTreeMap::new();
        let (mut any_blocked, mut any_bootstrapping) = (false, false);
        for (id, host) in self.hosts.iter().filter(|(_, host)| host.exit_reason.is_none()) {
            match &host.state {
                HostState::Down => return Err(format!("{id} is down")),
                HostState::Bootstrap(_) => {
                    self.verify_may_stay_bootstrapping(*id, host)?;
                    any_bootstrapping = true;
                }
                HostState::Member(member) => {
                    let meta = member.core.meta();
                    let serving = member.status.as_ref().map(|status| &status.serving);
                    if serving == Some(&ServingState::Removed) {
                        continue;
                    }
                    if serving == Some(&ServingState::Behind) && self.has_no_repair_source(meta) {
                        any_blocked = true;
                        continue;
                    }
                    if serving == Some(&ServingState::Leaving) && self.has_no_handoff_target(meta) {
                        any_blocked = true;
                        continue;
                    }
                    if serving != Some(&ServingState::Ready) {
                        return Err(format!("{id} does not serve: {serving:?}"));
                    }
                    let root = member.store.root();
                    let (reference_host, reference_meta, reference_root) =
                        reference_by_cluster.entry(meta.cluster).or_insert((*id, meta, root));
                    if reference_meta.membership != meta.membership {
                        return Err(format!("{id} and {reference_host} have different rosters"));
                    }
                    if *reference_root != root {
                        return Err(format!("{id} and {reference_host} have different roots"));
                    }
                }
            }
        }
        if reference_by_cluster.is_empty()
            && !any_blocked
            && !any_bootstrapping
            && !self.exited_in_different_clusters()
        {
            return Err("no member is left that serves".into());
        }
        Ok(if any_blocked { Convergence::ExceptBlockedNodes } else { Convergence::Complete })
    }

    /// Whether all have ended since their seeds are of another cluster: a founder whose disk was lost has founded again while it
    /// was cut off.
    fn exited_in_different_clusters(&self) -> bool {
        let exited_cluster =
            |host: &Host| host.exit_reason.as_ref().and(host.stored_meta()).map(|meta| meta.cluster);
        self.hosts.values().filter_map(exited_cluster).collect::<BTreeSet<_>>().len() > 1
    }

    /// Whether all that are left of a cluster are behind, since the disks of the others are lost: then they wait for ever,
    /// for somebody who says what is to be given up.
    fn has_no_repair_source(&self, meta: &Meta) -> bool {
        // One that has ended since its seeds are of another cluster waits for a person, and tells nobody anything.
        let is_in_cluster =
            |host: &Host| host.stored_meta().is_some_and(|other| other.cluster == meta.cluster);
        let is_active = |host: &&Host| host.exit_reason.is_none() && is_in_cluster(host);
        let metas: Vec<Rc<Meta>> =
            self.hosts.values().filter(is_active).filter_map(Host::stored_meta).collect();
        // Its membership may be an old one: who counts it as a member is one, too.
        let is_member = |other: &Meta| {
            meta.membership.contains(other.node)
                || (other.membership.contains(meta.node) && other.membership.contains(other.node))
        };
        let any_caught_up = metas.iter().any(|other| other.caught_up && is_member(other));
        let any_missing = meta.membership.members().any(|id| !metas.iter().any(|other| other.node == id));
        any_missing && !any_caught_up
    }

    /// Whether a node that is leaving waits for ever: all others leave, too, or their disks are lost.
    fn has_no_handoff_target(&self, meta: &Meta) -> bool {
        // One that asked two clusters at a time and was let in by both is of the other; one that has ended waits for a person.
        let is_meta_of = |other: &Meta, id| other.node == id && other.cluster == meta.cluster;
        let active_metas =
            || self.hosts.values().filter(|host| host.exit_reason.is_none()).filter_map(Host::stored_meta);
        let is_missing = |id: NodeId| !active_metas().any(|other| is_meta_of(&other, id));
        meta.membership.members().all(|id| meta.membership.is_leaving(id) || is_missing(id))
    }

    /// A node may look for its cluster for ever where its name belongs to one that answers, or to one that is gone and
    /// too few are left to remove.
    fn verify_may_stay_bootstrapping(&self, id: HostId, host: &Host) -> Result<(), String> {
        // Whom it was told to ask has left, or looks for its cluster, too, and nobody has told it of others.
        let seeds = host.settings.seeds.iter().filter_map(|seed| self.hosts.get(&self.net.resolve(seed)?));
        let (exited, others): (Vec<&Host>, Vec<&Host>) = seeds.partition(|seed| seed.exit_reason.is_some());
        if !exited.is_empty() && others.iter().all(|seed| seed.stored_meta().is_none()) {
            return Ok(());
        }
        let mut any_member = false;
        let seeds = host.settings.seeds.iter();
        let seed_nodes: BTreeSet<NodeId> =
            seeds.filter_map(|seed| Some(self.hosts.get(&self.net.resolve(seed)?)?.member()?.node)).collect();
        // Whether one that it asks could have its name for it.
        let mut seed_can_admit = false;
        let members = || self.hosts.values().filter_map(|other| Some(other.member()?.core.meta()));
        for core in self.hosts.values().filter_map(|other| Some(&other.member()?.core)) {
            let meta = core.meta();
            // Who is left leaves, and lets nobody in: those that are looked for, to stay, are gone.
            if self.has_no_repair_source(meta)
                || (meta.membership.is_leaving(meta.node) && self.has_no_handoff_target(meta))
            {
                return Ok(());
            }
            // A backup of the time before it was let in, put back after it was replaced: it says that it was removed, and
            // waits for somebody to empty its directory.
            let node = host.disk.files.borrow().node;
            if node.is_some_and(|node| meta.membership.may_be_removed(node)) {
                return Ok(());
            }
            any_member = true;
            let name_owners = meta.membership.all_by_name(&host.settings.name);
            // Who has promised to remove this one promises it nothing. Where who was promised has lost its disk since, that
            // stays so until a person asks another.
            // Nor does one that was let in by two clusters, and is of the other.
            let may_promise = members().filter(|other| {
                other.cluster == meta.cluster && !other.promises.has_promised_to_remove(meta.node)
            });
            let may_promise: BTreeSet<NodeId> = may_promise.map(|other| other.node).collect();
            // Of all, and of those whose addition everybody knows (H33).
            let watermark = meta.stability.watermark;
            let is_established =
                |id: &NodeId| meta.membership.addition(*id).is_some_and(|add| add.at <= watermark);
            // A member may know better than by the watermark which additions those are.
            let is_known_to_all = |id: &NodeId| is_established(id) || core.established_members().contains(id);
            let has_majority = |voters: Vec<NodeId>| {
                voters.is_empty()
                    || voters.iter().filter(|id| may_promise.contains(id)).count() > voters.len() / 2
            };
            let can_evict = has_majority(meta.membership.members().collect())
                && has_majority(meta.membership.members().filter(is_established).collect());
            let is_name_in_use = name_owners.iter().any(|owner| members().any(|other| other.node == *owner));
            if is_name_in_use || (!name_owners.is_empty() && !can_evict) {
                return Ok(());
            }
            let can_admit = name_owners.is_empty()
                || has_majority(meta.membership.members().filter(is_known_to_all).collect());
            // Who was removed lets nobody in.
            seed_can_admit |=
                can_admit && seed_nodes.contains(&meta.node) && meta.membership.contains(meta.node);
        }
        if any_member && !seed_nodes.is_empty() && !seed_can_admit {
            return Ok(());
        }
        Err(if any_member {
            format!("{id} was never let in")
        } else {
            format!("{id} found nobody to let it in")
        })
    }

    /// Every acknowledged write that nothing replaced is a sibling at every member of its cluster.
    fn verify_writes_present(&self) -> Result<(), String> {
        for (id, member) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.member()?))) {
            if member.status.as_ref().is_none_or(|status| status.serving != ServingState::Ready) {
                continue;
            }
            let entries = &member.observed.entries;
            for (dot, write) in &self.ledger.writes {
                let is_required = write.acknowledged && !write.is_exempt() && write.hash.is_some();
                if !is_required
                    || write.cluster != member.cluster
                    || self.only_on_removed_members(*dot)
                    || self.is_unreplicated(&member.core.meta().membership, *dot, write)
                {
                    continue;
                }
                let entry = entries.get(&write.key);
                let is_present = entry.is_some_and(|entry| entry.sibling(*dot).is_some());
                let is_replaced = entry.is_some_and(|entry| {
                    write.replaced_by.iter().any(|successor| entry.context().covers(*successor))
                });
                let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
                let is_settled = || self.ledger.is_settled(*dot, self.max_watermark(member.cluster), &covers);
                if !is_present && !is_replaced && !is_settled() {
                    return Err(format!("{dot} of {} was acknowledged and is not at {id}", write.key));
                }
            }
            for delete in self.ledger.acked_deletes.iter().filter(|delete| delete.cluster == member.cluster) {
                let Some(entry) = entries.get(&delete.key) else { continue };
                let is_resurrected =
                    |dot: model::Dot| delete.deleted_dots.contains(&dot) && !self.ledger.may_resurrect(dot);
                if let Some(resurrected) =
                    entry.siblings().iter().find(|sibling| is_resurrected(sibling.dot()))
                {
                    let (dot, key) = (resurrected.dot(), &delete.key);
                    if self.delete_survives(delete) {
                        return Err(format!("{dot} of {key} was deleted at {} and is at {id}", delete.host));
                    }
                }
            }
        }
        Ok(())
    }

    /// A delete counts unless the disks that had it were lost by a fault, or only a removed member has it.
    fn delete_survives(&self, delete: &crate::ledger::AckedDelete) -> bool {
        delete.deleted_dots.iter().all(|deleted| {
            let Some(write) = self.ledger.writes.get(deleted) else { return true };
            let successors = write.replaced_by.iter();
            let deletes: Vec<_> =
                successors.filter_map(|dot| Some((dot, self.ledger.writes.get(dot)?))).collect();
            deletes.is_empty()
                || deletes.iter().any(|(dot, successor)| {
                    successor.acknowledged && !successor.lost && !self.only_on_removed_members(**dot)
                })
        })
    }
}

// Once faults stop, nothing is there that an acknowledged write has replaced: not even where what replaced it was forgotten
// since.

impl World {
    /// Looks at every value of every member that serves.
    fn verify_no_resurrection(&self) -> Result<(), String> {
        for (id, member) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.member()?))) {
            let is_serving =
                member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready);
            if !is_serving {
                continue;
            }
            let entries = member.observed.entries.iter();
            for (key, sibling) in
                entries.flat_map(|(key, entry)| entry.siblings().iter().map(move |s| (key, s)))
            {
                // One that was lost, and has expired by its own clock, a client may have taken for gone who saw a time above it.
                let is_checked = |write: &&LedgerWrite| {
                    !(write.may_resurrect || write.lost && self.ledger.is_expired(write))
                };
                let Some(write) = self.ledger.writes.get(&sibling.dot()).filter(is_checked) else {
                    continue;
                };
                if let Some(replacement) =
                    write.replaced_by.iter().find(|replacement| self.write_survives(**replacement))
                {
                    let dot = sibling.dot();
                    return Err(format!(
                        "{dot} of {key} is at {id}, where {replacement} was acknowledged and replaced it"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether a write was acknowledged, and no fault took it since.
    fn write_survives(&self, dot: Dot) -> bool {
        let write = self.ledger.writes.get(&dot);
        write.is_some_and(|write| {
            write.acknowledged && !write.lost && !write.quarantined && !self.only_on_removed_members(dot)
        })
    }

    /// Whether an entry shows that a write was taken in. One that holds what the write has replaced does not, whatever its context
    /// covers. What has expired for everybody says nothing: a node from an old backup may still have it beside a delete of its own.
    pub(crate) fn includes_write(&self, entry: &Entry, dot: Dot) -> bool {
        let is_replaced = |sibling: &Sibling| {
            let write = self.ledger.writes.get(&sibling.dot());
            write.is_some_and(|write| write.replaced_by.contains(&dot) && !self.ledger.is_expired(write))
        };
        entry.context().covers(dot) && !entry.siblings().iter().any(is_replaced)
    }

    /// Whether a write is on the disks of removed members alone: they keep it, for people to look at.
    pub(crate) fn only_on_removed_members(&self, dot: Dot) -> bool {
        let Some(write) = self.ledger.writes.get(&dot) else { return false };
        let includes_write = |entry: &Entry| self.includes_write(entry, dot);
        let has_write = |host: &&Host| match host.member() {
            Some(member) => {
                let stored_entry =
                    member.observed.entries.get(&write.key).filter(|_| member.cluster == write.cluster);
                stored_entry.is_some_and(includes_write)
            }
            None => {
                host.stored_meta().is_some_and(|meta| meta.cluster == write.cluster)
                    && durable_entry(host, &write.key).as_ref().is_some_and(includes_write)
            }
        };
        let is_removed = |host: &Host| {
            let member = host.member();
            member.is_some_and(|member| {
                member.status.as_ref().is_some_and(|status| status.serving == ServingState::Removed)
            }) || host.exit_reason.is_some()
                || host.stored_meta().is_some_and(|meta| self.ledger.removed.contains(&meta.node))
        };
        let holders: Vec<&Host> = self.hosts.values().filter(has_write).collect();
        !holders.is_empty() && holders.iter().all(|host| is_removed(host))
    }
}

// Once all are one, deletes are forgotten: within bounded time the watermark of every member passes what the slowest clock
// among them showed then, no tombstone from under it is left in a tree, nor, after the grace, on a disk.

/// A clock that is so far behind what its node has published before does not come to move it in time.
const STALLED_CLOCK_LAG_MS: u64 = 30_000;
/// A longer grace than this is not waited for.
const GRACE_MAX: Duration = Duration::from_secs(30);

/// How far the watermark of each cluster must rise.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GcTargets {
    /// Who serves, when this was so.
    serving_nodes: BTreeSet<(ClusterId, NodeId)>,
    watermarks: BTreeMap<ClusterId, Hlc>,
}

impl World {
    /// What watermarks must pass from now on: of each cluster the time of its slowest. A
    /// clock that was put back stands still until the true time has come to it, and its step with it.
    pub(super) fn gc_targets(&self) -> GcTargets {
        let mut watermarks = BTreeMap::new();
        for (_, host, member) in self.serving_members() {
            let Some(next) = member.clock.peek_next(host.wall_clock.unix_ms(self.now)) else { continue };
            let is_stalled = next.millis() > host.wall_clock.unix_ms(self.now) + STALLED_CLOCK_LAG_MS;
            let limit = match (is_stalled, self.ledger.ever_restored.contains(&member.node)) {
                (false, _) => Hlc::new(floor_to_step(next).millis() + STEP_MS, 0),
                (true, false) => Hlc::new(floor_to_step(next).millis(), 0),
                // Others wait for what it had published before, at a time that does not come again in time.
                (true, true) => Hlc::ZERO,
            };
            let limit = limit.min(self.step_after_last_change(member.cluster));
            let target = watermarks.entry(member.cluster).or_insert(limit);
            *target = limit.min(*target);
        }
        GcTargets { serving_nodes: self.serving_nodes(), watermarks }
    }

    /// The first step of time above every write and every addition that a cluster holds. An idle cluster is in no hurry beyond that.
    fn step_after_last_change(&self, cluster: ClusterId) -> Hlc {
        let last_change = |member: &Member| {
            let write_times = member.observed.entries.values().map(|entry| entry.context().max_timestamp());
            write_times.chain(member.core.meta().membership.member_additions().map(|(_, add)| add.at)).max()
        };
        let members = self.serving_members().filter(|(_, _, member)| member.cluster == cluster);
        let newest = members.filter_map(|(_, _, member)| last_change(member)).max().unwrap_or_default();
        Hlc::new(floor_to_step(newest).millis() + STEP_MS, 0)
    }

    /// Whether others serve than when these goals were set: a node that comes late into a cluster may have a slower clock
    /// than all that were in it.
    fn targets_are_stale(&self, targets: &GcTargets) -> bool {
        targets.serving_nodes != self.serving_nodes()
    }

    fn serving_nodes(&self) -> BTreeSet<(ClusterId, NodeId)> {
        self.serving_members().map(|(_, _, member)| (member.cluster, member.node)).collect()
    }

    /// Clusters with a member that is gone for good, and is waited for until somebody evicts it; or that has founded a
    /// cluster of its own after it was let in, or was let into two at a time.
    fn gc_blocked_clusters(&self) -> BTreeSet<ClusterId> {
        let serving_nodes = self.serving_nodes();
        let is_blocked = |member: &Member| {
            let meta = member.core.meta();
            // A node that began an incarnation alone waits longer than this for a call of others.
            let awaits_contact = meta.stability.maybe_solo_since.is_some();
            awaits_contact
                || meta.membership.members().any(|id| !serving_nodes.contains(&(member.cluster, id)))
        };
        let blocked = self.serving_members().filter(|(_, _, member)| is_blocked(member));
        blocked.map(|(_, _, member)| member.cluster).collect()
    }

    fn serving_members(&self) -> impl Iterator<Item = (HostId, &Host, &Member)> {
        let members = self.hosts.iter().filter_map(|(id, host)| Some((*id, host, host.member()?)));
        members.filter(|(_, _, member)| {
            member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready)
        })
    }

    /// Whether all that could be forgotten when these goals were set is, or what is not.
    pub(super) fn verify_gc_complete(&self, targets: &GcTargets) -> Result<(), String> {
        let blocked = self.gc_blocked_clusters();
        for (id, _, member) in
            self.serving_members().filter(|(_, _, member)| !blocked.contains(&member.cluster))
        {
            let Some(target) = targets.watermarks.get(&member.cluster) else { continue };
            let watermark = member.store.gc_bounds().watermark;
            if watermark < *target {
                let blocker = member.status.as_ref().and_then(|status| status.gc.blocker);
                let blocker_name = blocker.map_or("nobody".to_owned(), |blocker| {
                    member.core.meta().membership.display_name(blocker.member)
                });
                return Err(format!(
                    "{id} has a watermark of {watermark}, under {target}, and waits for {blocker_name}"
                ));
            }
            let is_overdue =
                |entry: &Entry| entry.is_tombstone() && entry.context().max_timestamp() <= *target;
            let overdue = member.observed.entries.iter().find(|(_, entry)| is_overdue(entry));
            if let Some((key, _)) = overdue.filter(|_| self.config.purge_grace <= GRACE_MAX) {
                return Err(format!("{id} has a tombstone of {key} on its disk still"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use model::Key;

    use super::*;
    use crate::client::{OpResult, key};
    use crate::disk::SurvivingWrites;
    use crate::fault::Fault;
    use crate::world::SimConfig;

    /// Three members that hold a second value of one key, and the entry with the first.
    fn world_with_overwrite() -> (World, Entry) {
        let mut world = World::new(&SimConfig::default());
        world.add_preformed_cluster(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        let mut old_entry = None;
        for value in ["first", "second"] {
            old_entry = world
                .hosts
                .get(&HostId(2))
                .and_then(|host| host.member())
                .unwrap()
                .store
                .get(&key(1))
                .unwrap();
            world.put(HostId(1), &key(1), value.into(), None);
            world.run_for(Duration::from_secs(2)).unwrap();
        }
        assert_eq!(world.convergence(), Ok(Convergence::Complete));
        assert_eq!((world.verify_writes_present(), world.verify_no_resurrection()), (Ok(()), Ok(())));
        (world, old_entry.unwrap())
    }

    fn observed_entries(world: &mut World) -> &mut BTreeMap<Key, Entry> {
        &mut world.hosts.get_mut(&HostId(2)).and_then(Host::member_mut).unwrap().observed.entries
    }

    #[test]
    fn down_or_diverged_member_is_not_converged() {
        let (mut world, _) = world_with_overwrite();
        let downtime = Duration::from_secs(60);
        world.inject(&Fault::Crash {
            host: HostId(3),
            surviving: SurvivingWrites::Nothing,
            power_loss: true,
            downtime,
            new_address: false,
        });
        assert_eq!(world.convergence(), Err("h3 is down".to_owned()));
        let (mut world, old_entry) = self::world_with_overwrite();
        let member = world.hosts.get_mut(&HostId(2)).and_then(Host::member_mut).unwrap();
        member.store.merge(&[(key(2), old_entry)]).unwrap();
        assert!(
            world.convergence().is_err_and(|reason| reason.contains("root")),
            "{:?}",
            world.convergence()
        );
    }

    #[test]
    fn detects_missing_acknowledged_write() {
        let (mut world, old_entry) = world_with_overwrite();
        observed_entries(&mut world).remove(&key(1));
        assert!(
            world.verify_writes_present().is_err_and(|reason| reason.contains("is not at h2")),
            "{:?}",
            world.verify_writes_present()
        );
        observed_entries(&mut world).insert(key(1), old_entry);
        assert!(
            world.verify_writes_present().is_err_and(|reason| reason.contains("is not at h2")),
            "{:?}",
            world.verify_writes_present()
        );
    }

    #[test]
    fn detects_resurrected_value() {
        let (mut world, old_entry) = world_with_overwrite();
        observed_entries(&mut world).insert(key(1), old_entry);
        let result = world.verify_no_resurrection();
        assert!(result.clone().is_err_and(|reason| reason.contains("replaced it")), "{result:?}");
    }

    #[test]
    fn detects_watermark_below_target() {
        let (world, _) = world_with_overwrite();
        let result = world.verify_gc_complete(&world.gc_targets());
        assert!(result.is_err(), "what was written this moment cannot be forgotten yet");
    }

    /// A node that was put back to an old backup may delete what a client has seen elsewhere, and keep what has expired there.
    #[test]
    fn expired_sibling_does_not_hide_delete() {
        let (mut world, host) = (World::new(&SimConfig::default()), HostId(1));
        world.add_preformed_cluster(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        let stored_entry =
            |world: &World| world.hosts.get(&host).unwrap().member().unwrap().store.get(&key(1)).unwrap();
        world.put_with_ttl(host, &key(1), "soon gone".into(), Some(Duration::from_secs(5)), None);
        let old_entry = stored_entry(&world).unwrap();
        let OpResult::Written(Some(delete)) = world.delete(host, &key(1), None) else {
            panic!("not deleted")
        };
        let context = stored_entry(&world).unwrap().context().clone();
        let combined =
            Entry::from_parts(context, old_entry.siblings().to_vec(), old_entry.last_expiry()).unwrap();
        assert!(!world.includes_write(&combined, delete), "it shows what the delete has replaced");
        // The horizon of an idle cluster moves every five minutes.
        world.run_for(Duration::from_secs(360)).unwrap();
        assert!(world.includes_write(&combined, delete));
    }
}
