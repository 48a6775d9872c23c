//! What is left out while nothing happens. A timer that would do nothing rests until it would.
//!
//! In a small cluster in which everyone answers, probes rest, too: each member says to each other one that it is there,
//! in a datagram half as long as a probe and without an answer. Whoever is not heard of in time is probed.
//!
//! Three members send 7.5 datagrams a second so, instead of 12. In a larger cluster everyone probes: pairs grow with the square of
//! the members, probes do not.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

use super::{Header, Identity, Liveness, LivenessState, LivenessTimer, Message, PacketError, Timer};
use crate::clock::Now;
use crate::liveness;

/// Who was heard of, and what rests.
#[derive(Default)]
pub(super) struct IdleState {
    /// When each member was last heard of.
    last_seen: BTreeMap<NodeId, Duration>,
    /// Who was probed last, and the number of that probe, while it is not answered.
    pending_probe: Option<(NodeId, u8)>,
    suspended_timers: Vec<LivenessTimer>,
}

impl IdleState {
    pub(super) fn remove_member(&mut self, node: NodeId) {
        self.last_seen.remove(&node);
        if self.pending_probe.is_some_and(|(probed, _)| probed == node) {
            self.pending_probe = None;
        }
    }

    pub(super) fn clear_timers(&mut self) {
        self.suspended_timers.clear();
    }

    /// Time in which this process did not run is not held against the others.
    pub(super) fn postpone(&mut self, lateness: Duration) {
        self.last_seen.values_mut().for_each(|last_seen| *last_seen = last_seen.saturating_add(lateness));
    }

    /// A packet is sent to a member.
    pub(super) fn record_sent(&mut self, to: NodeId, message: &Message<Identity>) {
        if let Message::Ping(probe_number) = message {
            self.pending_probe = Some((to, *probe_number));
        }
    }

    /// A packet came that may answer a probe.
    fn record_received(&mut self, header: &Header<Identity>) {
        let acked_probe = match &header.message {
            Message::Ack(probe_number) => Some((header.src.node, *probe_number)),
            Message::ForwardedAck { origin, probe_number } => Some((origin.node, *probe_number)),
            _ => None,
        };
        if acked_probe.is_some() && acked_probe == self.pending_probe {
            self.pending_probe = None;
        }
    }

    fn is_probing_suspended(&self) -> bool {
        self.suspended_timers
            .iter()
            .any(|timer| matches!(timer, LivenessTimer::Foca(Timer::ProbeRandomMember(_))))
    }
}

impl Liveness {
    /// Something hints at a member's end: it is probed at once, unless it is heard of.
    pub fn probe_soon(&mut self, now: Now, node: NodeId) {
        self.idle.last_seen.remove(&node);
        self.resume_timers(now);
    }

    /// A packet came and was taken in.
    pub(super) fn record_packet(&mut self, now: Now, header: &Header<Identity>) {
        self.idle.record_received(header);
        self.record_seen(now, header.src.node, header.src.epoch);
    }

    /// A member's beat came.
    pub(super) fn handle_beacon(
        &mut self,
        now: Now,
        (sender, epoch): (NodeId, u64),
    ) -> Result<(), PacketError> {
        if sender == self.local_id {
            return Err(PacketError::DuplicateNodeId);
        }
        if !self.members.contains_key(&sender) {
            return Err(PacketError::NotAMember(sender));
        }
        self.compensate_for_pause(now);
        self.record_seen(now, sender, epoch);
        Ok(())
    }

    /// Under another epoch than it is known by it does not count: a probe shows the member what it is known by.
    fn record_seen(&mut self, now: Now, node: NodeId, epoch: u64) {
        if self.members.get(&node).is_some_and(|liveness| liveness.epoch == epoch) {
            self.idle.last_seen.insert(node, now.mono);
        }
    }

    /// Says to those that answer that this node is there.
    pub(super) fn send_beacons(&mut self, now: Now) {
        let epoch = self.epoch();
        let live_members = self.members.iter().filter(|(_, liveness)| liveness.state != LivenessState::Down);
        for (node, _) in live_members {
            self.output.packets.push((*node, liveness::encode_beacon(self.cluster, self.local_id, epoch)));
        }
        self.set_timer(now.mono.saturating_add(self.config.beacon_period), LivenessTimer::Beacon);
    }

    /// Lets the timer rest if it would do nothing now; else gives it back.
    pub(super) fn suspend_if_idle(&mut self, now: Now, timer: LivenessTimer) -> Option<LivenessTimer> {
        if self.can_suspend(now, &timer) {
            self.idle.suspended_timers.push(timer);
            return None;
        }
        Some(timer)
    }

    /// Sets the timers again that have something to do by now.
    pub(super) fn resume_timers(&mut self, now: Now) {
        for timer in std::mem::take(&mut self.idle.suspended_timers) {
            if let Some(timer) = self.suspend_if_idle(now, timer) {
                // Who is down has just been told so.
                let delay = if matches!(timer, LivenessTimer::Announce) {
                    self.config.announce_period
                } else {
                    Duration::ZERO
                };
                self.set_timer(now.mono.saturating_add(delay), timer);
            }
        }
    }

    /// When a timer that rests has something to do if nobody is heard of until then.
    pub(super) fn resume_deadline(&self) -> Option<Duration> {
        if self.idle.is_probing_suspended() { self.idle_until() } else { None }
    }

    fn can_suspend(&self, now: Now, timer: &LivenessTimer) -> bool {
        match timer {
            LivenessTimer::Announce => self.down_count == 0,
            LivenessTimer::Beacon => !self.is_small_cluster() || self.down_count == self.members.len(),
            LivenessTimer::Foca(Timer::PeriodicGossip(_)) => self.foca.updates_backlog() == 0,
            LivenessTimer::Foca(Timer::ProbeRandomMember(_)) => {
                self.idle_until().is_some_and(|until| now.mono < until)
            }
            LivenessTimer::Foca(_) => false,
        }
    }

    fn is_small_cluster(&self) -> bool {
        self.members.len() < self.config.small_cluster_max
    }

    /// Until when nobody needs to be probed in a small cluster in which everyone answers; none if it is not that.
    fn idle_until(&self) -> Option<Duration> {
        if !self.is_small_cluster() || self.idle.pending_probe.is_some() {
            return None;
        }
        let silence_deadline = |(node, liveness): (&NodeId, &super::MemberLiveness)| {
            let last_seen =
                self.idle.last_seen.get(node).filter(|_| liveness.state == LivenessState::Alive)?;
            Some(last_seen.saturating_add(self.config.silence_timeout))
        };
        self.members.iter().map(silence_deadline).collect::<Option<Vec<Duration>>>()?.into_iter().min()
    }
}
