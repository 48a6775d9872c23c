//! The check `converged`: after all faults have ended, every follower's Merkle root must equal the members'.
//!
//! The simulator acts as an operator where the design needs one. It adds seeds if none of a follower's seeds
//! serves, adds slots if a member is full, and resets the followers if the members have gone back in time.
//! It wipes a follower whose generation came from a wrong clock and was lost, because no reset can exceed it.

use std::time::Duration;

use follow::frames::Bounds;
use follow::lineage::reset_key;
use follow::{FailureKind, Follower, Lineage, Refusal};
use gossip::core::ServingState;
use model::{ClusterId, Hlc};

use super::scopes::root_within;
use super::{FollowerFault, FollowerId, Node};
use crate::checks::{CONVERGENCE_TIMEOUT, Violation};
use crate::exemption::Exemption;
use crate::host::{HostId, Member};
use crate::world::World;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two interventions of the operator. It lets the followers complete a reset.
const INTERVENTION_INTERVAL: Duration = Duration::from_secs(40);
/// The time for which the operator waits before the first intervention.
const FIRST_INTERVENTION_DELAY: Duration = Duration::from_secs(3);

impl World {
    /// Runs until all followers equal the members. Call this after [`World::run_until_quiescent`].
    ///
    /// # Errors
    /// Returns a violation if a follower still differs after `CONVERGENCE_TIMEOUT`, or if any other check fails.
    pub fn run_until_fleet_converges(&mut self) -> Result<(), Violation> {
        let deadline = self.now + CONVERGENCE_TIMEOUT;
        let mut intervene_at = self.now + FIRST_INTERVENTION_DELAY;
        // Without a member that serves, there is nothing to converge to.
        while self.ready_members().next().is_some() {
            let differing: Vec<FollowerId> =
                self.fleet.followers.keys().copied().filter(|id| !self.equals_members(*id)).collect();
            let Some(first) = differing.first() else { break };
            if self.now >= deadline {
                let reason = format!(
                    "{first} differs from the members {CONVERGENCE_TIMEOUT:?} after the last fault{}: {:?}",
                    self.describe_difference(*first).map(|text| format!(" ({text})")).unwrap_or_default(),
                    self.follower(*first).map(Follower::status)
                );
                self.record_check("converged", Err(reason));
            } else if self.now >= intervene_at && self.intervene(&differing) {
                intervene_at = self.now + INTERVENTION_INTERVAL;
            }
            self.run_for(POLL_INTERVAL)?;
        }
        self.run_until_rosters_agree()
    }

    pub(super) fn ready_members(&self) -> impl Iterator<Item = (HostId, &Member)> {
        let members = self.hosts.iter().filter_map(|(id, host)| Some((*id, host.member()?)));
        members.filter(|(_, member)| {
            member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready)
        })
    }

    fn ready_member_of(&self, cluster: ClusterId) -> Option<(HostId, &Member)> {
        self.ready_members().find(|(_, member)| member.cluster == cluster)
    }

    pub(crate) fn equals_members(&self, id: FollowerId) -> bool {
        let scope = self.fleet.followers.get(&id).and_then(|host| host.settings.scope.as_ref());
        self.follower(id).and_then(Follower::served).is_some_and(|served| {
            self.ready_members().any(|(_, member)| {
                member.cluster == served.lineage.cluster
                    && root_within(&member.store, scope) == Some(served.store.root())
            })
        })
    }

    /// Describes the first of a follower's entries that differs from a member's.
    fn describe_difference(&self, id: FollowerId) -> Option<String> {
        let served = self.follower(id)?.served()?;
        let (host, member) = self.ready_member_of(served.lineage.cluster)?;
        let rows = served.store.read_range(None, 0, u64::MAX, usize::MAX, usize::MAX).ok()?.rows;
        rows.iter().find_map(|(key, stored)| {
            let expected = member.store.get(key).ok()?;
            (expected.as_ref() != Some(&stored.entry))
                .then(|| format!("{key} is {:?}, but {expected:?} on {host}", stored.entry))
        })
    }

    /// Does what an operator must do for the followers that differ. Returns whether there was anything to do.
    fn intervene(&mut self, differing: &[FollowerId]) -> bool {
        let needs_seeds: Vec<FollowerId> =
            differing.iter().copied().filter(|id| self.lacks_seed(*id)).collect();
        let seeds: Vec<Node> = self.ready_members().map(|(id, _)| Node::Member(id)).collect();
        let needs_slots = self.fleet.config.member_slots < self.fleet.followers.len()
            && differing.iter().any(|id| self.is_refused_as_full(*id));
        let reset = differing.iter().find_map(|id| self.required_reset(*id));
        let needs_wipe: Vec<FollowerId> =
            differing.iter().copied().filter(|id| self.has_future_generation(*id)).collect();
        for id in &needs_wipe {
            self.ledger.exemptions.record(Exemption::FollowerNeedsReset);
            self.inject_follower_fault(*id, &FollowerFault::Wipe(Duration::ZERO));
        }
        for id in &needs_seeds {
            self.inject_follower_fault(*id, &FollowerFault::ChangeSeeds(seeds.clone()));
        }
        if needs_slots {
            self.trace.log(self.now, || "the members get more slots".to_owned());
            self.fleet.config.member_slots = self.fleet.followers.len();
            for id in self.fleet.upstreams.keys().copied().collect::<Vec<_>>() {
                self.drop_upstream(id, /* power_loss */ false);
            }
        }
        if let Some((host, replaces, exemption)) = reset {
            self.ledger.exemptions.record(exemption);
            self.reset_followers(self.writable_peer(host).unwrap_or(host), replaces);
        }
        !needs_seeds.is_empty() || !needs_wipe.is_empty() || needs_slots || reset.is_some()
    }

    /// Returns another member of the host's cluster if the host refuses writes, as it does with a wrong clock.
    fn writable_peer(&self, host: HostId) -> Option<HostId> {
        if self.accepts_writes(host) {
            return None;
        }
        let cluster = self.hosts.get(&host)?.member()?.cluster;
        let peer =
            self.ready_members().find(|(id, peer)| peer.cluster == cluster && self.accepts_writes(*id));
        #[cfg(test)]
        crate::cases::Case::ResetAtAnotherMember.mark_if(|| peer.is_some());
        peer.map(|(id, _)| id)
    }

    /// Returns whether none of a follower's seeds is a ready member that it could follow.
    fn lacks_seed(&self, id: FollowerId) -> bool {
        let Some(host) = self.fleet.followers.get(&id) else { return false };
        let cluster = self.follower(id).and_then(Follower::served_lineage).map(|served| served.cluster);
        let cluster = cluster.filter(|cluster| self.ready_member_of(*cluster).is_some());
        !self.ready_members().any(|(id, member)| {
            host.settings.seeds.contains(&Node::Member(id))
                && cluster.is_none_or(|cluster| member.cluster == cluster)
        })
    }

    /// Returns whether a follower has a generation that the members lack, and that is ahead of a member's clock.
    fn has_future_generation(&self, id: FollowerId) -> bool {
        let Some(served) = self.follower(id).and_then(Follower::served_lineage) else { return false };
        self.ready_members().filter(|(_, member)| member.cluster == served.cluster).any(|(id, member)| {
            let next_timestamp = self
                .hosts
                .get(&id)
                .and_then(|host| member.clock.peek_next(host.wall_clock.unix_ms(self.now)));
            lineage_of(member) != served && next_timestamp < Some(served.generation)
        })
    }

    /// Returns whether a timestamp is so far ahead of a member's clock that the watermark cannot reach it in time.
    fn is_ahead_of_members(&self, timestamp: Hlc) -> bool {
        let hosts = self.ready_members().filter_map(|(id, _)| self.hosts.get(&id));
        hosts
            .map(|host| host.wall_clock.unix_ms(self.now + CONVERGENCE_TIMEOUT))
            .any(|ms| ms < timestamp.millis())
    }

    fn is_refused_as_full(&self, id: FollowerId) -> bool {
        let failures = self.follower(id).map(|follower| follower.status().failures).unwrap_or_default();
        failures.iter().any(|failure| failure.kind == FailureKind::Refused(Refusal::Full))
    }

    /// If only a reset can make a follower equal to the members, returns the member at which to run it, the
    /// cluster that it replaces, and the reason.
    fn required_reset(&self, id: FollowerId) -> Option<(HostId, Option<ClusterId>, Exemption)> {
        let follower = self.follower(id)?;
        let served_lineage = follower.served_lineage()?;
        let (_, bounds) = follower.status().replica?;
        let Some((host, member)) = self.ready_member_of(served_lineage.cluster) else {
            let seeds = &self.fleet.followers.get(&id)?.settings.seeds;
            let (host, _) = self.ready_members().find(|(id, _)| seeds.contains(&Node::Member(*id)))?;
            return Some((host, Some(served_lineage.cluster), Exemption::FollowerNeedsReset));
        };
        let lineage = lineage_of(member);
        if lineage.succeeds(&served_lineage) {
            return None;
        }
        // The follower's upstream may have advanced its bounds a moment before the other members.
        let peers = self.ready_members().filter(|(_, peer)| peer.cluster == member.cluster);
        let member_bounds = peers
            .map(|(_, peer)| Bounds::from(peer.core.meta().stability.gc_bounds()))
            .reduce(Bounds::union)?;
        if lineage != served_lineage || !member_bounds.includes(bounds) {
            return Some((host, None, Exemption::FollowerNeedsReset));
        }
        // A lost write remains on a follower until the watermark passes it, which may take arbitrarily long.
        let served = follower.served()?;
        let rows = served.store.read_range(None, 0, u64::MAX, usize::MAX, usize::MAX).ok()?.rows;
        let is_gc_blocked = self.gc_blocked_clusters().contains(&member.cluster);
        let exemption = rows.iter().find_map(|(key, stored)| {
            let mut seen = member.store.get(key).ok().flatten().unwrap_or_default();
            seen.raise_floor(member_bounds.watermark);
            let is_unknown = |dot| stored.entry.context().covers(dot) && !seen.context().covers(dot);
            let writes = self.ledger.writes_for_key(member.cluster, key);
            writes.filter(|(dot, _)| is_unknown(*dot)).find_map(|(dot, write)| {
                // The members also keep no trace of a write that expired before they merged it with a concurrent
                // one. A follower that merged the two has the same values, but a larger context.
                // It also keeps the expired sibling until the watermark has passed its expiry.
                let values =
                    |entry: &model::Entry| entry.values_at(member_bounds.horizon, Default::default());
                let is_forgotten = values(&stored.entry) == values(&seen)
                    && self.ledger.is_expired(write)
                    && (is_gc_blocked || self.is_ahead_of_members(dot.hlc));
                #[cfg(test)]
                {
                    use crate::cases::Case;
                    let is_lost = self.lost_write_exemption(dot).is_some();
                    let has_exited =
                        self.hosts.get(&write.host).is_some_and(|host| host.permanent_exit_reason.is_some());
                    Case::WriteOfExitedMember.mark_if(|| {
                        is_lost
                            && has_exited
                            && write.exemption().is_none()
                            && !self.ledger.removed_nodes.contains(&write.node)
                    });
                    Case::ExpiredWriteWhileGcBlocked.mark_if(|| !is_lost && is_forgotten && is_gc_blocked);
                    Case::ExpiredWriteFromFuture.mark_if(|| !is_lost && is_forgotten && !is_gc_blocked);
                }
                self.lost_write_exemption(dot).or(is_forgotten.then_some(Exemption::FollowerHasExpiredWrite))
            })
        });
        Some((host, None, exemption?))
    }
}

fn lineage_of(member: &Member) -> Lineage {
    Lineage::of_member(member.cluster, member.store.get(&reset_key()).ok().flatten().as_ref())
}
