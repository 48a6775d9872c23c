//! Checks the final state of a run. After all faults have ended, the members must converge, replaced values
//! must not reappear, and tombstones must be garbage-collected. Failures are reported as the check `quiet`.
//!
//! The *watermark* is the time up to which every member has every write, so older tombstones can be
//! garbage-collected. A node is *behind* if it may lack data, and it does not serve clients until it has
//! caught up. A *dot* is the unique ID of a write. The *ledger* is the simulator's record of every write. A
//! write is *lost* if faults destroyed it (`LedgerWrite::loss`), and a member is *lost* if it will never
//! return.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use gossip::core::ServingState;
use gossip::liveness::LivenessState;
use gossip::meta::Meta;
use gossip::stability::{STEP_MS, floor_to_step};
use model::{ClusterId, Dot, Entry, Hlc, HowMany, NodeId, Sibling};

use super::Violation;
use crate::client::{Condition, OpRequest, RequestOptions};
use crate::decisions::{DecidedOp, Response};
use crate::exemption::Exemption;
use crate::host::{Host, HostId, HostState, Member};
use crate::ledger::{ClientDelete, LedgerWrite};
use crate::typed::TypedOp;
use crate::world::World;

// Convergence: within a bounded time, all members serve clients and have equal memberships and Merkle roots.
// Every member then has the value of every acknowledged write that was not replaced.

/// The time within which the cluster must converge after the last fault. It exceeds the longest backoff after
/// failed anti-entropy sessions.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(420);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time within which a cluster without faults must decide a condition.
const DECISION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to keep waiting if a node appears to be blocked permanently. It may still recover, because two
/// nodes that do not know each other can meet through their seed nodes.
const BLOCKED_NODE_WAIT: Duration = Duration::from_secs(90);

impl World {
    /// Ends all faults, starts every host, and runs until the members have converged.
    ///
    /// # Errors
    /// Returns a violation if the members do not converge within `CONVERGENCE_TIMEOUT`, or if any other check
    /// fails.
    pub fn run_until_quiescent(&mut self) -> Result<(), Violation> {
        self.end_all_faults();
        self.run_until_converged()?;
        if self.decide_on_all_keys()? {
            self.run_until_converged()?;
        }
        Ok(())
    }

    /// Requires a condition to succeed on every key that has had one, and deletes those keys, so that garbage collection must
    /// remove their marks. Returns whether there were any.
    fn decide_on_all_keys(&mut self) -> Result<bool, Violation> {
        let deadline = self.now + DECISION_TIMEOUT;
        while !self.ledger.decided_histories.is_empty()
            && self.is_serving_member_seen_as_down()
            && self.now < deadline
        {
            self.run_for(POLL_INTERVAL)?;
        }
        let blocked = self.gc_blocked_clusters();
        let mut creations = Vec::new();
        for (index, id) in self.ledger.decided_histories.keys().cloned().enumerate().collect::<Vec<_>>() {
            let (cluster, key) = &id;
            let members = self.serving_members().filter(|(_, _, member)| member.cluster == *cluster);
            let hosts: Vec<HostId> = members.map(|(host, ..)| host).collect();
            let Some(&host) = hosts.iter().cycle().nth(index).filter(|_| !blocked.contains(cluster)) else {
                continue;
            };
            let (create, delete) = match self.ledger.typed_histories.contains_key(&id) {
                true => (DecidedOp::Typed(TypedOp::HttpPut(None)), DecidedOp::Typed(TypedOp::Delete)),
                false => (DecidedOp::Put(u64::MAX, None), DecidedOp::Delete),
            };
            let mut decide = |op, condition| {
                let options =
                    RequestOptions { quorum: HowMany::Default, timeout: DECISION_TIMEOUT, condition };
                self.decide(OpRequest { host, key, context_token: None, options: Some(options) }, op).ok()
            };
            decide(delete, None);
            creations
                .extend(decide(create, Some(Condition::IfNoneMatch)).map(|reply| (host, key.clone(), reply)));
            decide(delete, None);
        }
        let deadline = self.now + DECISION_TIMEOUT + POLL_INTERVAL;
        for (host, key, reply) in &creations {
            let epoch = self.epoch_of(*host);
            while !self.ledger.decided_responses.contains_key(reply) && self.now < deadline {
                self.run_for(POLL_INTERVAL)?;
            }
            let response = self.ledger.decided_responses.get(reply);
            // A fault of the plan may still restart the host when it ends.
            if !matches!(response, Some(Response::Written(_))) && epoch == self.epoch_of(*host) {
                let reason =
                    format!("after the last fault, a condition on {key} at {host} gets {response:?}");
                self.record_check("quiet", Err(reason));
            }
        }
        Ok(!creations.is_empty())
    }

    /// The members can converge before their failure detectors have noticed that the faults have ended.
    fn is_serving_member_seen_as_down(&self) -> bool {
        let serving_nodes = self.serving_nodes();
        self.serving_members().any(|(_, _, member)| {
            let mut peers = member.status.iter().flat_map(|status| &status.members);
            peers.any(|peer| {
                peer.state == LivenessState::Down && serving_nodes.contains(&(member.cluster, peer.id))
            })
        })
    }

    fn run_until_converged(&mut self) -> Result<(), Violation> {
        let (started_at, deadline) = (self.now, self.now + CONVERGENCE_TIMEOUT);
        let mut gc_targets = None;
        loop {
            self.run_for(POLL_INTERVAL)?;
            // A node that was down when the faults ended has not been scrubbed (scanned for corrupted
            // records) yet.
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                if self.has_undetected_corruption(id, /* key */ None) {
                    self.scrub(id);
                    self.recover_damaged_stores();
                }
            }
            let verify_gc = |world: &Self, targets: &mut Option<GcTargets>| {
                let reusable = targets.take().filter(|previous| !world.targets_are_stale(previous));
                let targets = targets.insert(reusable.unwrap_or_else(|| world.gc_targets()));
                if world.core_config.gc_enabled { world.verify_gc_complete(targets) } else { Ok(Vec::new()) }
            };
            let convergence = self.verify_decisions_settled().and_then(|()| self.convergence());
            let seems_blocked = convergence
                .iter()
                .flatten()
                .any(|exemption| matches!(exemption, Exemption::NoRepairSource | Exemption::NoHandoffTarget));
            match convergence
                .and_then(|exemptions| Ok([exemptions, verify_gc(self, &mut gc_targets)?].concat()))
            {
                Ok(_) if seems_blocked && self.now < started_at + BLOCKED_NODE_WAIT => {}
                Ok(exemptions) => {
                    exemptions.into_iter().for_each(|exemption| self.ledger.exemptions.record(exemption));
                    break;
                }
                Err(reason) if self.now >= deadline => {
                    self.record_check(
                        "quiet",
                        Err(format!("{} s after the last fault, {reason}", CONVERGENCE_TIMEOUT.as_secs())),
                    );
                    break;
                }
                Err(_) => {}
            }
        }
        self.acknowledge_all_decided_writes();
        self.check_final_values();
        self.check_all()
    }

    /// Compares the values of the converged members with the ledger.
    pub(crate) fn check_final_values(&mut self) {
        let result = self.verify_writes_present().and_then(|()| self.verify_no_resurrection());
        self.record_check("quiet", result);
        self.check_typed_values();
    }

    /// Verifies that the members of each cluster have converged, and returns the exemptions of the nodes that do not
    /// serve.
    fn convergence(&self) -> Result<Vec<Exemption>, String> {
        let mut reference_by_cluster: BTreeMap<ClusterId, (HostId, &Meta, merkle::RangeDigest)> =
            BTreeMap::new();
        let mut exemptions = Vec::new();
        for (id, host) in self.hosts.iter().filter(|(_, host)| host.permanent_exit_reason.is_none()) {
            match &host.state {
                HostState::Down => return Err(format!("{id} is down")),
                HostState::Bootstrap(_) => {
                    self.verify_reason_for_not_joining(*id, host)?;
                    exemptions.push(Exemption::CannotJoin);
                }
                HostState::Member(member) => {
                    let meta = member.core.meta();
                    let serving = member.status.as_ref().map(|status| &status.serving);
                    if serving == Some(&ServingState::Removed) {
                        continue;
                    }
                    if serving == Some(&ServingState::Behind) && self.has_no_repair_source(meta) {
                        exemptions.push(Exemption::NoRepairSource);
                        continue;
                    }
                    if serving == Some(&ServingState::Leaving) && self.has_no_handoff_target(meta) {
                        exemptions.push(Exemption::NoHandoffTarget);
                        continue;
                    }
                    if serving != Some(&ServingState::Ready) {
                        return Err(format!("{id} is not serving: {serving:?}"));
                    }
                    if member.status.as_ref().is_some_and(|status| status.catch_up.is_some()) {
                        return Err(format!("{id} is still catching up"));
                    }
                    let root = member.store.root();
                    let (reference_host, reference_meta, reference_root) =
                        reference_by_cluster.entry(meta.cluster).or_insert((*id, meta, root));
                    if reference_meta.membership != meta.membership {
                        return Err(format!("{id} and {reference_host} have different memberships"));
                    }
                    if *reference_root != root {
                        return Err(format!("{id} and {reference_host} have different roots"));
                    }
                }
            }
        }
        if reference_by_cluster.is_empty() && exemptions.is_empty() {
            if !self.have_nodes_of_several_clusters_exited() {
                return Err("no member is serving".into());
            }
            exemptions.push(Exemption::SeedsInAnotherCluster);
        }
        Ok(exemptions)
    }

    /// Returns whether the nodes that have exited permanently belong to more than one cluster. A node exits
    /// if its seeds belong to another cluster. A second cluster arises if the node that created the first one
    /// loses its disk during a partition and creates a cluster again.
    fn have_nodes_of_several_clusters_exited(&self) -> bool {
        let exited_cluster = |host: &Host| {
            host.permanent_exit_reason.as_ref().and(host.stored_meta()).map(|meta| meta.cluster)
        };
        self.hosts.values().filter_map(exited_cluster).collect::<BTreeSet<_>>().len() > 1
    }

    /// Returns whether at least one member is lost and all remaining members are behind. The remaining
    /// members then wait until an operator evicts the lost one.
    fn has_no_repair_source(&self, meta: &Meta) -> bool {
        // A node that exited because its seeds belong to another cluster needs an operator, so it cannot
        // repair its peers.
        let is_in_cluster =
            |host: &Host| host.stored_meta().is_some_and(|other| other.cluster == meta.cluster);
        let is_active = |host: &&Host| host.permanent_exit_reason.is_none() && is_in_cluster(host);
        let metas: Vec<Rc<Meta>> =
            self.hosts.values().filter(is_active).filter_map(Host::stored_meta).collect();
        // This node's membership may be stale. Another node therefore also counts as a member if its own
        // membership lists both nodes.
        let is_member = |other: &Meta| {
            meta.membership.contains(other.node)
                || (other.membership.contains(meta.node) && other.membership.contains(other.node))
        };
        let any_caught_up = metas.iter().any(|other| other.caught_up && is_member(other));
        let any_member_lost = meta.membership.members().any(|id| !metas.iter().any(|other| other.node == id));
        any_member_lost && !any_caught_up
    }

    /// Returns whether a leaving node can never hand off its data, because every other member is leaving or
    /// lost.
    fn has_no_handoff_target(&self, meta: &Meta) -> bool {
        // A member also counts as lost if it has exited, or if two clusters admitted it concurrently and it
        // joined the other cluster.
        let is_meta_of = |other: &Meta, id| other.node == id && other.cluster == meta.cluster;
        let active_metas = || {
            self.hosts
                .values()
                .filter(|host| host.permanent_exit_reason.is_none())
                .filter_map(Host::stored_meta)
        };
        let is_lost = |id: NodeId| !active_metas().any(|other| is_meta_of(&other, id));
        meta.membership.members().all(|id| meta.membership.is_leaving(id) || is_lost(id))
    }

    /// Verifies that there is a valid reason why the node has not joined a cluster. For example, the node's
    /// name may belong to a running member, or to a lost member that the remaining members are too few to
    /// evict.
    fn verify_reason_for_not_joining(&self, id: HostId, host: &Host) -> Result<(), String> {
        // The node cannot discover a member if all of its seeds have exited or are bootstrapping too.
        let seeds = host.settings.seeds.iter().filter_map(|seed| self.hosts.get(&self.net.resolve(seed)?));
        let (exited, others): (Vec<&Host>, Vec<&Host>) =
            seeds.partition(|seed| seed.permanent_exit_reason.is_some());
        if !exited.is_empty() && others.iter().all(|seed| seed.stored_meta().is_none()) {
            return Ok(());
        }
        let mut any_member_running = false;
        let seeds = host.settings.seeds.iter();
        let seed_nodes: BTreeSet<NodeId> =
            seeds.filter_map(|seed| Some(self.hosts.get(&self.net.resolve(seed)?)?.member()?.node)).collect();
        // Whether any seed could admit the node, if necessary by evicting the owner of its name.
        let mut any_seed_can_admit = false;
        let members = || self.hosts.values().filter_map(|other| Some(other.member()?.core.meta()));
        for core in self.hosts.values().filter_map(|other| Some(&other.member()?.core)) {
            let meta = core.meta();
            // A member admits no nodes if it can never catch up, or can never finish leaving.
            if self.has_no_repair_source(meta)
                || (meta.membership.is_leaving(meta.node) && self.has_no_handoff_target(meta))
            {
                return Ok(());
            }
            // The joining node may have been removed from the cluster and then restored from a backup that
            // predates its admission. Such a node reports that it was removed, and waits for an operator to
            // clear its data directory.
            let node = host.disk.files.borrow().node_id;
            if node.is_some_and(|node| meta.membership.may_have_been_removed(node)) {
                return Ok(());
            }
            any_member_running = true;
            let name_owners = meta.membership.all_by_name(&host.settings.name);
            // Find the members that could vote for an eviction that `meta.node` coordinates. Two kinds of
            // member cannot:
            //
            // - A member that has promised (durably voted) to evict that coordinator. If the node that
            //   requested the vote has lost its disk, the promise remains until an operator retries the
            //   eviction on another member.
            // - A member that two clusters admitted, and that joined the other cluster.
            let potential_voters = members().filter(|other| {
                other.cluster == meta.cluster && !other.promises.has_promised_to_remove(meta.node)
            });
            let potential_voters: BTreeSet<NodeId> = potential_voters.map(|other| other.node).collect();
            // An eviction also needs a majority of the *established* members
            // (`Rule::EvictionNeedsEstablishedMajority`). A member is established if all members know of it,
            // which is certain once the watermark has passed its addition.
            let watermark = meta.stability.watermark;
            let is_added_up_to_watermark =
                |id: &NodeId| meta.membership.addition(*id).is_some_and(|add| add.added_at <= watermark);
            // A member whose addition is above the watermark can be established too, if anti-entropy sessions
            // have shown that all members know it.
            let is_established =
                |id: &NodeId| is_added_up_to_watermark(id) || core.established_members().contains(id);
            let has_majority = |voters: Vec<NodeId>| {
                voters.is_empty()
                    || voters.iter().filter(|id| potential_voters.contains(id)).count() > voters.len() / 2
            };
            let can_evict = has_majority(meta.membership.members().collect())
                && has_majority(meta.membership.members().filter(is_added_up_to_watermark).collect());
            let is_name_in_use = name_owners.iter().any(|owner| members().any(|other| other.node == *owner));
            if is_name_in_use || (!name_owners.is_empty() && !can_evict) {
                return Ok(());
            }
            let can_admit = name_owners.is_empty()
                || has_majority(meta.membership.members().filter(is_established).collect());
            // A removed member admits no nodes.
            any_seed_can_admit |=
                can_admit && seed_nodes.contains(&meta.node) && meta.membership.contains(meta.node);
        }
        if any_member_running && !seed_nodes.is_empty() && !any_seed_can_admit {
            return Ok(());
        }
        Err(if any_member_running {
            format!("{id} was never admitted")
        } else {
            format!("{id} found no member to admit it")
        })
    }

    /// Verifies that every serving member has all acknowledged writes that were not replaced, and that no
    /// serving member has a deleted value.
    fn verify_writes_present(&self) -> Result<(), String> {
        for (id, member) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.member()?))) {
            if member.status.as_ref().is_none_or(|status| status.serving != ServingState::Ready) {
                continue;
            }
            // `observed_store` is the checker's copy of the member's store.
            let entries = &member.observed_store.entries;
            for (dot, write) in &self.ledger.writes {
                // A write without a value hash is a delete.
                if !write.acknowledged || write.value_hash.is_none() || write.cluster != member.cluster {
                    continue;
                }
                let entry = entries.get(&write.key);
                let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
                let membership = &member.core.meta().membership;
                if entry.is_none_or(|entry| entry.sibling(*dot).is_none())
                    && !self.ledger.excuse_absence(*dot, self.max_watermark(member.cluster), &covers)
                    && !self.ledger.exemptions.excuse(*dot, self.loss_exemption(membership, *dot))
                {
                    return Err(format!("{dot} of {} was acknowledged but is missing at {id}", write.key));
                }
            }
            for delete in self.ledger.acked_deletes.iter().filter(|delete| delete.cluster == member.cluster) {
                let Some(entry) = entries.get(&delete.key) else { continue };
                let is_resurrected =
                    |dot: &Dot| delete.deleted_dots.contains(dot) && !self.excuse_undone_delete(*dot, delete);
                if let Some(dot) = entry.siblings().iter().map(Sibling::dot).find(is_resurrected) {
                    let ClientDelete { key, host, .. } = delete;
                    return Err(format!("{dot} of {key} was deleted on {host} but is present at {id}"));
                }
            }
        }
        Ok(())
    }

    /// Returns whether the value `dot` may be present although a client deleted it. That requires an exemption for the
    /// value, or for all acknowledged writes that replaced one of the deleted values.
    fn excuse_undone_delete(&self, dot: Dot, delete: &ClientDelete) -> bool {
        let mut deleted = delete.deleted_dots.iter().filter_map(|dot| self.ledger.writes.get(dot));
        deleted.any(|write| !write.replaced_by.is_empty() && self.excuse_lost_replacements(dot, write))
            || self.ledger.exemptions.excuse(dot, self.ledger.resurrection_exemption(dot))
    }

    /// Returns whether the cluster may lack every acknowledged write that replaced `write`, whose value is `dot`.
    fn excuse_lost_replacements(&self, dot: Dot, write: &LedgerWrite) -> bool {
        let exemptions = self
            .acknowledged_replacements(write)
            .map(|(dot, replacement)| replacement.exemption().or_else(|| self.only_on_removed_members(dot)));
        self.ledger.exemptions.excuse_all(dot, exemptions)
    }

    fn acknowledged_replacements(&self, write: &LedgerWrite) -> impl Iterator<Item = (Dot, &LedgerWrite)> {
        let replacements =
            write.replaced_by.iter().filter_map(|dot| Some((*dot, self.ledger.writes.get(dot)?)));
        replacements.filter(|(_, replacement)| replacement.acknowledged)
    }
}

// No resurrection: after convergence, no member has a value that an acknowledged write replaced, even if the
// replacing write was a delete whose tombstone has since been garbage-collected.

impl World {
    /// Verifies that no serving member has a value that a surviving write replaced.
    fn verify_no_resurrection(&self) -> Result<(), String> {
        for (id, member) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.member()?))) {
            let is_serving =
                member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready);
            if !is_serving {
                continue;
            }
            let entries = member.observed_store.entries.iter();
            for (key, sibling) in
                entries.flat_map(|(key, entry)| entry.siblings().iter().map(move |s| (key, s)))
            {
                let dot = sibling.dot();
                let Some(write) = self.ledger.writes.get(&dot) else { continue };
                // An expired value may remain if its loss was expected, or if this member hides it. The client that
                // overwrote it may have considered it expired already, so the overwrite need not have removed it.
                let is_hidden = sibling.expiry().is_expired_at(Hlc::new(self.expiry_now_ms(*id), 0));
                let is_expired = (write.loss.is_some() || is_hidden) && self.ledger.is_expired(write);
                let exemption = write.resurrection.or(is_expired.then_some(Exemption::ExpiredValueReturns));
                #[cfg(test)]
                crate::cases::Case::OverwrittenValueHidden.mark_if(|| {
                    is_expired
                        && write.loss.or(write.resurrection).is_none()
                        && self.acknowledged_replacements(write).any(|(dot, replacement)| {
                            replacement.exemption().or(self.only_on_removed_members(dot)).is_none()
                        })
                });
                if !self.excuse_lost_replacements(dot, write)
                    && !self.ledger.exemptions.excuse(dot, exemption)
                {
                    let replacements: Vec<_> =
                        self.acknowledged_replacements(write).map(|(dot, _)| dot.to_string()).collect();
                    return Err(format!(
                        "{dot} of {key} is present at {id}, although the acknowledged write {} replaced it",
                        replacements.join(" and ")
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns whether the write `dot` has been applied to an entry. The entry's context must cover the dot,
    /// and the values that the write replaced must be gone.
    ///
    /// Expired values are ignored. A node that was restored from an old backup may still have an expired
    /// value after it has applied the write that replaced or deleted that value.
    pub(crate) fn is_write_applied(&self, entry: &Entry, dot: Dot) -> bool {
        entry.context().covers(dot)
            && self.values_replaced_by(entry, dot).all(|(_, write)| self.ledger.is_expired(write))
    }
}

// Garbage collection: within a bounded time, every member's watermark must pass the time that the slowest
// member's clock showed when the members converged. Older tombstones must then be removed from the Merkle
// tree, and *purged* (deleted from the disk) after the grace period.

/// A hybrid logical clock counts as stalled if it is this far ahead of the node's wall clock. A stalled clock
/// does not advance until the wall clock catches up, and the check does not wait that long.
const STALLED_CLOCK_LEAD_MS: u64 = 30_000;
/// The check waits for tombstones to be purged only if the grace period is at most this long.
const AWAITED_PURGE_GRACE_MAX: Duration = Duration::from_secs(30);

/// The watermark that each cluster must reach.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GcTargets {
    /// The nodes that were serving when the targets were computed.
    serving_nodes: BTreeSet<(ClusterId, NodeId)>,
    watermarks: BTreeMap<ClusterId, Hlc>,
    /// The targets that would apply if no clock were stalled.
    unstalled_watermarks: BTreeMap<ClusterId, Hlc>,
}

impl World {
    /// Computes the target watermark of each cluster from its slowest clock.
    ///
    /// The watermark advances in steps of `STEP_MS`, and the target is normally the next step. If a node's
    /// clock is stalled because its wall clock was set back, the target is the current step.
    pub(super) fn gc_targets(&self) -> GcTargets {
        let (mut watermarks, mut unstalled_watermarks) = (BTreeMap::new(), BTreeMap::new());
        for (_, host, member) in self.serving_members() {
            let Some(next_timestamp) = member.clock.peek_next(host.wall_clock.unix_ms(self.now)) else {
                continue;
            };
            let is_clock_stalled =
                next_timestamp.millis() > host.wall_clock.unix_ms(self.now) + STALLED_CLOCK_LEAD_MS;
            let next_step = Hlc::new(floor_to_step(next_timestamp).millis() + STEP_MS, 0);
            let host_target = match (is_clock_stalled, self.ledger.ever_restored_nodes.contains(&member.node))
            {
                (false, _) => next_step,
                (true, false) => Hlc::new(floor_to_step(next_timestamp).millis(), 0),
                // Before it was restored from a backup, this node reported a later time to its peers. The
                // peers wait for its clock to reach that time again, which takes longer than this check's
                // timeout.
                (true, true) => Hlc::ZERO,
            };
            let last_step = self.watermark_step_after_last_change(member.cluster);
            for (targets, host_target) in
                [(&mut watermarks, host_target), (&mut unstalled_watermarks, next_step)]
            {
                let target = targets.entry(member.cluster).or_insert(last_step);
                *target = host_target.min(*target);
            }
        }
        GcTargets { serving_nodes: self.serving_nodes(), watermarks, unstalled_watermarks }
    }

    /// Returns the first multiple of `STEP_MS` after the cluster's latest write or member addition. An idle
    /// cluster advances its watermark only slowly beyond that time.
    fn watermark_step_after_last_change(&self, cluster: ClusterId) -> Hlc {
        let last_change = |member: &Member| {
            let write_times =
                member.observed_store.entries.values().map(|entry| entry.context().max_timestamp());
            write_times
                .chain(member.core.meta().membership.member_additions().map(|(_, add)| add.added_at))
                .max()
        };
        let members = self.serving_members().filter(|(_, _, member)| member.cluster == cluster);
        let newest = members.filter_map(|(_, _, member)| last_change(member)).max().unwrap_or_default();
        Hlc::new(floor_to_step(newest).millis() + STEP_MS, 0)
    }

    /// Returns whether the set of serving nodes has changed since the targets were computed. A node that
    /// joins late may have a slower clock than all other members.
    fn targets_are_stale(&self, targets: &GcTargets) -> bool {
        targets.serving_nodes != self.serving_nodes()
    }

    fn serving_nodes(&self) -> BTreeSet<(ClusterId, NodeId)> {
        self.serving_members().map(|(_, _, member)| (member.cluster, member.node)).collect()
    }

    /// Returns the clusters whose watermark cannot advance until an operator evicts a member that will never
    /// serve. That member may be lost, may have created its own cluster after its admission, or may have
    /// joined another cluster that admitted it at the same time.
    pub(crate) fn gc_blocked_clusters(&self) -> BTreeSet<ClusterId> {
        let serving_nodes = self.serving_nodes();
        let is_blocked = |member: &Member| {
            let meta = member.core.meta();
            // A node that started as the only member may have been restored from an old backup, so it waits
            // to hear from other members. That wait is longer than this check's timeout.
            let awaits_other_members = meta.stability.sole_member_since.is_some();
            awaits_other_members
                || meta.membership.members().any(|id| !serving_nodes.contains(&(member.cluster, id)))
        };
        let blocked = self.serving_members().filter(|(_, _, member)| is_blocked(member));
        blocked.map(|(_, _, member)| member.cluster).collect()
    }

    pub(super) fn serving_members(&self) -> impl Iterator<Item = (HostId, &Host, &Member)> {
        let members = self.hosts.iter().filter_map(|(id, host)| Some((*id, host, host.member()?)));
        members.filter(|(_, _, member)| {
            member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready)
        })
    }

    /// Verifies that every serving member has reached its target watermark and has purged the tombstones up
    /// to it. Returns the exemptions of the members that have not.
    pub(super) fn verify_gc_complete(&self, targets: &GcTargets) -> Result<Vec<Exemption>, String> {
        let (blocked, mut exemptions) = (self.gc_blocked_clusters(), Vec::new());
        for (id, _, member) in self.serving_members() {
            let verify = |targets: &BTreeMap<ClusterId, Hlc>| {
                targets
                    .get(&member.cluster)
                    .map_or(Ok(()), |target| self.verify_gc_target(id, member, *target))
            };
            match verify(&targets.watermarks) {
                Ok(()) => exemptions
                    .extend(verify(&targets.unstalled_watermarks).err().map(|_| Exemption::GcWaitsForClock)),
                Err(_) if blocked.contains(&member.cluster) => exemptions.push(Exemption::GcWaitsForMember),
                Err(reason) => return Err(reason),
            }
        }
        Ok(exemptions)
    }

    fn verify_gc_target(&self, id: HostId, member: &Member, target: Hlc) -> Result<(), String> {
        let watermark = member.store.gc_bounds().watermark;
        if watermark < target {
            let blocker = member.status.as_ref().and_then(|status| status.gc.blocker);
            let blocker_name = blocker.map_or("no member".to_owned(), |blocker| {
                member.core.meta().membership.display_name(blocker.member)
            });
            return Err(format!(
                "{id} has a watermark of {watermark}, below {target}, and is waiting for {blocker_name}"
            ));
        }
        let is_overdue = |entry: &Entry| entry.is_tombstone() && entry.context().max_timestamp() <= target;
        let overdue = member.observed_store.entries.iter().find(|(_, entry)| is_overdue(entry));
        match overdue.filter(|_| self.core_config.purge_grace <= AWAITED_PURGE_GRACE_MAX) {
            Some((key, _)) => Err(format!("{id} still has a tombstone of {key} on its disk")),
            None => Ok(()),
        }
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

    /// Returns a three-member cluster in which a key was overwritten, and the entry from before the
    /// overwrite.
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
        assert_eq!(world.convergence(), Ok(Vec::new()));
        assert_eq!((world.verify_writes_present(), world.verify_no_resurrection()), (Ok(()), Ok(())));
        (world, old_entry.unwrap())
    }

    fn observed_entries(world: &mut World) -> &mut BTreeMap<Key, Entry> {
        &mut world.hosts.get_mut(&HostId(2)).and_then(Host::member_mut).unwrap().observed_store.entries
    }

    #[test]
    fn cluster_with_down_or_diverged_member_is_not_converged() {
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
        let (mut world, old_entry) = world_with_overwrite();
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
            world.verify_writes_present().is_err_and(|reason| reason.contains("is missing at h2")),
            "{:?}",
            world.verify_writes_present()
        );
        observed_entries(&mut world).insert(key(1), old_entry);
        assert!(
            world.verify_writes_present().is_err_and(|reason| reason.contains("is missing at h2")),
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
        assert!(result.is_err(), "the watermark cannot have passed a recent write yet");
    }

    /// A node that was restored from an old backup can apply a delete and still keep an old value that has
    /// already expired on the other members. The delete must count as applied.
    #[test]
    fn delete_counts_as_applied_despite_expired_sibling() {
        let (mut world, host) = (World::new(&SimConfig::default()), HostId(1));
        world.add_preformed_cluster(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        let stored_entry =
            |world: &World| world.hosts.get(&host).unwrap().member().unwrap().store.get(&key(1)).unwrap();
        world.put_with_ttl(host, &key(1), "soon gone".into(), Some(Duration::from_secs(5)), None);
        let old_entry = stored_entry(&world).unwrap();
        let OpResult::Written(Some(delete)) = world.delete(host, &key(1), None) else {
            panic!("expected the delete to create a dot")
        };
        let context = stored_entry(&world).unwrap().context().clone();
        let combined =
            Entry::from_parts(context, old_entry.siblings().to_vec(), old_entry.max_expiry()).unwrap();
        assert!(!world.is_write_applied(&combined, delete), "the entry still has the deleted value");
        // A value counts as expired once the members' agreed expiry time (the horizon) passes it. In an idle
        // cluster, that time advances every five minutes.
        world.run_for(Duration::from_secs(360)).unwrap();
        assert!(world.is_write_applied(&combined, delete));
    }
}
