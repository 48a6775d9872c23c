//! Drives the members' rosters, and checks them at the end of a run.
//!
//! A message between members takes the delay of their network, and is lost in a partition. A roster is saved when its
//! member stops. Followers send no direct reports, because the real driver does that outside the protocol.

use std::time::Duration;

use bytes::Bytes;
use follow::roster::{Listed, Roster, State};
use gossip::clock::Now;
use model::NodeId;
use rand::RngExt;

use super::{FleetEvent, Timer};
use crate::checks::Violation;
use crate::host::{Host, HostId};
use crate::world::World;

const RETENTION: Duration = Duration::from_secs(7 * 86_400);
/// The time within which the rosters must be right once all followers have converged.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct MemberRoster {
    pub(super) roster: Roster,
    timer: Timer,
}

impl World {
    /// Returns the roster of a running member and its time, and creates the roster if necessary.
    pub(super) fn roster_mut(&mut self, id: HostId) -> Option<(&mut Roster, Now)> {
        let (now, incarnation) = (self.roster_time(id)?, self.hosts.get(&id)?.member()?.incarnation);
        let state = self.fleet.rosters.entry(id).or_insert_with(|| {
            let roster_id = self.rng_source.derive("roster", [incarnation.0, self.stats.steps]).random();
            let mut roster = Roster::new(roster_id, RETENTION);
            if let Some(saved) = self.fleet.saved_rosters.remove(&id) {
                // As on a real node, the other members replace what cannot be read.
                let _ = roster.restore(&saved, now);
            }
            MemberRoster { roster, timer: Timer::default() }
        });
        Some((&mut state.roster, now))
    }

    fn roster_time(&self, id: HostId) -> Option<Now> {
        Some(Now { mono: self.now, wall_ms: self.hosts.get(&id)?.wall_clock.unix_ms(self.now) })
    }

    pub(super) fn drop_roster(&mut self, id: HostId) {
        if let Some((state, now)) = self.fleet.rosters.remove(&id).zip(self.roster_time(id)) {
            self.fleet.saved_rosters.insert(id, state.roster.encode(now));
        }
    }

    pub(super) fn poll_roster(&mut self, id: HostId) {
        let Some(status) =
            self.hosts.get(&id).and_then(Host::member).and_then(|member| member.status.as_ref())
        else {
            return;
        };
        let from = status.node;
        let peers: Vec<NodeId> =
            status.members.iter().map(|member| member.id).filter(|peer| *peer != from).collect();
        let Some((roster, now)) = self.roster_mut(id) else { return };
        let (messages, deadline) = (roster.poll(&peers, now), roster.next_deadline());
        for (peer, message) in messages {
            let is_peer = |host: &Host| host.member().is_some_and(|member| member.node == peer);
            let Some(to) = self.hosts.iter().find(|(_, host)| is_peer(host)).map(|(to, _)| *to) else {
                continue;
            };
            if !self.net.is_partitioned(id, to) {
                self.count_member_bytes([id, to], message.len());
                let at = self.fleet.net.transmit(
                    super::Node::Member(id),
                    super::Node::Member(to),
                    message.len(),
                    self.now,
                );
                self.schedule_fleet_event(at, FleetEvent::RosterMessage { from, to, message });
            }
        }
        if let Some(at) =
            self.fleet.rosters.get_mut(&id).and_then(|state| state.timer.arm(deadline, self.now))
        {
            self.schedule_fleet_event(at, FleetEvent::RosterTimer(id));
        }
    }

    pub(super) fn count_member_bytes(&mut self, members: impl IntoIterator<Item = HostId>, bytes: usize) {
        members.into_iter().for_each(|id| *self.fleet.member_bytes.entry(id).or_default() += bytes as u64);
    }

    pub(super) fn handle_roster_timer(&mut self, id: HostId) {
        if self.fleet.rosters.get_mut(&id).is_some_and(|state| state.timer.fire(self.now)) {
            self.poll_roster(id);
        }
    }

    pub(super) fn handle_roster_message(&mut self, from: NodeId, to: HostId, message: &Bytes) {
        let Some((roster, now)) = self.roster_mut(to) else { return };
        if let Err(error) = roster.handle_message(from, message, now) {
            self.record_check("roster", Err(format!("{to} cannot read a message: {error}")));
        }
        self.poll_roster(to);
    }

    /// Returns the followers that a member lists.
    pub(crate) fn roster_of(&self, id: HostId) -> Vec<Listed<'_>> {
        let roster = self.fleet.rosters.get(&id).zip(self.roster_time(id));
        roster.map(|(state, now)| state.roster.list(now)).unwrap_or_default()
    }

    /// Starts `mangrove followers wait` at a member.
    pub(crate) fn start_barrier(&mut self, id: HostId, timeout: Duration) -> Option<follow::roster::Barrier> {
        let (roster, now) = self.roster_mut(id)?;
        let barrier = roster.start_barrier(now.mono + timeout);
        self.poll_roster(id);
        self.run_upstream(id, None);
        Some(barrier)
    }

    /// The check `roster`: every member must list each connected follower of its cluster once, as connected.
    pub(super) fn run_until_rosters_agree(&mut self) -> Result<(), Violation> {
        let deadline = self.now + SETTLING_TIMEOUT;
        while let Some(error) = self.find_roster_error() {
            if self.now >= deadline {
                self.record_check("roster", Err(error));
            }
            self.run_for(Duration::from_millis(500))?;
        }
        Ok(())
    }

    fn find_roster_error(&self) -> Option<String> {
        self.fleet.followers.keys().find_map(|id| {
            let status = self.follower(*id)?.status();
            let (lineage, _) = status.replica.filter(|_| status.reports_reach_member && !status.is_resetting)?;
            self.ready_members().filter(|(_, member)| member.cluster == lineage.cluster).find_map(|(host, _)| {
                let mut lines = self.roster_of(host);
                lines.retain(|listed| *listed.report.name == id.to_string());
                let is_right = matches!(lines[..], [Listed { state: State::Connected, report, .. }] if Some(report) == status.report.as_deref());
                (!is_right).then(|| format!("{id} reports {:?}, but {host} lists {lines:?}", status.report))
            })
        })
    }
}
