//! The `ready` check: a member that reports neither a wait nor a warning after its start or its return has every write that a
//! majority had confirmed before. That holds only while it reaches a majority whose members serve.

use std::time::Duration;

use gossip::core::{MemberStatus, ServingState, Status};
use gossip::liveness::LivenessState;
use model::{Dot, HowMany, NodeId};

use crate::host::{HostId, context_of};
use crate::ledger::LedgerWrite;
use crate::world::World;

impl World {
    /// Checks the status that `host` is about to publish.
    pub(crate) fn check_ready_member(&mut self, host: HostId, status: &Status) {
        let majority = HowMany::Quorum.of(status.members.len());
        let now = self.now;
        let reachable = status
            .members
            .iter()
            .filter(|member| member.state != LivenessState::Down && member.link_broken_since.is_none());
        let is_source = |member: &&MemberStatus| !member.is_behind && self.has_working_store(host, member.id);
        let is_ready = status.serving == ServingState::Ready
            && status.catch_up.is_none()
            && !self.has_missed_a_third_member(status)
            && !status.session_failures.contains_key("disk_full")
            && self.core_config.sessions.enabled
            && status.members.len() <= HowMany::MAJORITY_MEMBERS_MAX
            && reachable.clone().filter(is_source).count() >= majority;
        let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut()) else { return };
        if reachable.count() < majority {
            member.observed_store.away_until = Some(now);
        } else if is_ready && let Some(away_until) = member.observed_store.away_until.take() {
            let missing = self.find_missing_write(host, status, away_until);
            let result = missing.map_or(Ok(()), |(dot, write)| {
                Err(format!(
                    "{host} is ready without {dot} of {}, which a majority had confirmed while it was away",
                    write.key
                ))
            });
            self.record_check("ready", result);
        }
    }

    /// One of two members takes itself for a part of every majority, so it is checked once its peer has told it of a third.
    fn has_missed_a_third_member(&self, status: &Status) -> bool {
        let mut metas = self.hosts.values().filter_map(|host| Some(host.member()?.core.meta()));
        status.members.len() == 2
            && metas.any(|meta| meta.membership.contains(status.node) && meta.membership.len() > 2)
    }

    /// `host` learns that a failed store works again only when it connects to that member.
    fn has_working_store(&self, host: HostId, id: NodeId) -> bool {
        let is_connected = self.hosts.get(&host).and_then(|host| host.member()).is_some_and(|local| {
            local.node == id || local.outbound.get(&id).is_some_and(|outbound| outbound.is_open)
        });
        let mut members = self.hosts.values().filter_map(|host| host.member());
        members.any(|member| member.core.meta().node == id && member.store.stop_reason().is_none())
            && (is_connected || !self.ledger.nodes_with_store_failure.contains(&id))
    }

    fn find_missing_write(
        &self,
        host: HostId,
        status: &Status,
        away_until: Duration,
    ) -> Option<(Dot, &LedgerWrite)> {
        let member = self.hosts.get(&host)?.member()?;
        let members = status.members.iter().map(|member| member.id).collect();
        let is_missing = |(dot, write): &(Dot, &LedgerWrite)| {
            // Two majorities still overlap after one member is added or removed.
            let is_required = write.majority_ack_at.is_some_and(|time| time < away_until)
                && write.cluster == status.cluster
                && !write.lost_a_copy
                && write.members_at_majority_ack.symmetric_difference(&members).count() <= 1;
            is_required
                && member.store.get(&write.key).is_ok_and(|entry| {
                    let context = context_of(entry.as_ref());
                    let covers = |dot| context.covers(dot);
                    !covers(*dot)
                        && !self.ledger.excuse_absence(*dot, self.max_watermark(write.cluster), &covers)
                })
        };
        self.ledger.writes.iter().map(|(dot, write)| (*dot, write)).find(is_missing)
    }
}
