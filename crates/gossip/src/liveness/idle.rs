//! Reduces the failure detector's packets and wakeups while the cluster is idle. A timer with nothing to do
//! is suspended until it has work again.
//!
//! In a small cluster where all members are alive, probes are suspended too. Instead, each member sends every
//! other member a *beacon*, which is half the size of a probe and needs no response. Probing resumes if a
//! beacon is late.
//!
//! With beacons, three members send 7.5 datagrams per second instead of 12. Larger clusters always probe,
//! because beacon traffic grows quadratically with the member count and probe traffic only linearly.
//!
//! `foca` is the SWIM library. A member's *epoch* is the version of its SWIM identity; a higher epoch
//! replaces a lower one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;

use super::{Header, Identity, Liveness, LivenessState, LivenessTimer, Message, PacketError, Timer};
use crate::clock::Now;
use crate::liveness;

/// The state that determines which timers can be suspended.
#[derive(Default)]
pub(super) struct IdleState {
    /// The time at which the last packet from each member arrived.
    last_seen: BTreeMap<NodeId, Duration>,
    /// The members that have neither sent a packet nor connected since a connection with them closed.
    disconnected: BTreeSet<NodeId>,
    /// The target and number of the last probe, until it is acknowledged.
    pending_probe: Option<(NodeId, u8)>,
    suspended_timers: Vec<LivenessTimer>,
}

impl IdleState {
    pub(super) fn remove_member(&mut self, node: NodeId) {
        self.last_seen.remove(&node);
        self.disconnected.remove(&node);
        if self.pending_probe.is_some_and(|(probed, _)| probed == node) {
            self.pending_probe = None;
        }
    }

    pub(super) fn record_connected(&mut self, node: NodeId) {
        self.disconnected.remove(&node);
    }

    pub(super) fn clear_timers(&mut self) {
        self.suspended_timers.clear();
    }

    /// Shifts the last-seen times forward, so that a pause of this process does not count as silence from the
    /// peers.
    pub(super) fn shift_last_seen(&mut self, pause_duration: Duration) {
        self.last_seen
            .values_mut()
            .for_each(|last_seen| *last_seen = last_seen.saturating_add(pause_duration));
    }

    /// Records an outgoing message if it is a probe.
    pub(super) fn record_sent(&mut self, to: NodeId, message: &Message<Identity>) {
        if let Message::Ping(probe_number) = message {
            self.pending_probe = Some((to, *probe_number));
        }
    }

    /// Clears the pending probe if this packet acknowledges it.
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
    /// Resumes probing because there is a sign that `node` has failed. Probing can be suspended again once a
    /// packet from `node` arrives.
    pub fn probe_soon(&mut self, now: Now, node: NodeId) {
        self.idle.last_seen.remove(&node);
        self.idle.disconnected.extend(self.members.contains_key(&node).then_some(node));
        self.resume_timers(now);
    }

    /// Returns whether `node` has shown no sign of life since a connection with it last closed.
    pub fn is_silent_since_disconnect(&self, node: NodeId) -> bool {
        self.idle.disconnected.contains(&node)
    }

    /// Records an accepted SWIM packet.
    pub(super) fn record_packet(&mut self, now: Now, header: &Header<Identity>) {
        self.idle.record_received(header);
        self.record_seen(now, header.src.node, header.src.epoch);
    }

    pub(super) fn handle_beacon(&mut self, now: Now, sender: NodeId, epoch: u64) -> Result<(), PacketError> {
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

    /// Records a sign of life from a member. A packet with an unexpected epoch is ignored, so the member
    /// appears silent and is probed. The probe tells the member which epoch this node expects.
    fn record_seen(&mut self, now: Now, node: NodeId, epoch: u64) {
        if self.members.get(&node).is_some_and(|liveness| liveness.epoch == epoch) {
            self.idle.last_seen.insert(node, now.mono);
            self.idle.disconnected.remove(&node);
        }
    }

    /// Sends a beacon to every member that is not down.
    pub(super) fn send_beacons(&mut self, now: Now) {
        let epoch = self.epoch();
        let live_members = self.members.iter().filter(|(_, liveness)| liveness.state != LivenessState::Down);
        for (node, _) in live_members {
            self.output.packets.push((*node, liveness::encode_beacon(self.cluster, self.local_id, epoch)));
        }
        self.set_timer(now.mono.saturating_add(self.config.beacon_period), LivenessTimer::Beacon);
    }

    /// Suspends the timer if it has nothing to do. Otherwise returns it.
    pub(super) fn suspend_if_idle(&mut self, now: Now, timer: LivenessTimer) -> Option<LivenessTimer> {
        if self.can_suspend(now, &timer) {
            self.idle.suspended_timers.push(timer);
            return None;
        }
        Some(timer)
    }

    /// Reschedules the suspended timers that have work again.
    pub(super) fn resume_timers(&mut self, now: Now) {
        for timer in std::mem::take(&mut self.idle.suspended_timers) {
            if let Some(timer) = self.suspend_if_idle(now, timer) {
                // The announce timer contacts members that are down. It resumes when a member has just been
                // marked down, so an immediate announcement is unlikely to help. Wait for one period.
                let delay = if matches!(timer, LivenessTimer::Announce) {
                    self.config.announce_period
                } else {
                    Duration::ZERO
                };
                self.set_timer(now.mono.saturating_add(delay), timer);
            }
        }
    }

    /// Returns the time at which suspended probing must resume unless more packets arrive.
    pub(super) fn resume_deadline(&self) -> Option<Duration> {
        if self.idle.is_probing_suspended() { self.probe_needed_at() } else { None }
    }

    fn can_suspend(&self, now: Now, timer: &LivenessTimer) -> bool {
        match timer {
            LivenessTimer::Announce => self.down_count == 0,
            LivenessTimer::Beacon => !self.is_small_cluster() || self.down_count == self.members.len(),
            LivenessTimer::Foca(Timer::PeriodicGossip(_)) => self.foca.updates_backlog() == 0,
            LivenessTimer::Foca(Timer::ProbeRandomMember(_)) => {
                self.probe_needed_at().is_some_and(|needed_at| now.mono < needed_at)
            }
            LivenessTimer::Foca(_) | LivenessTimer::DownReport(_) | LivenessTimer::SuspicionNotice(..) => {
                false
            }
        }
    }

    fn is_small_cluster(&self) -> bool {
        // `members` excludes this node, whereas `small_cluster_max` includes it.
        self.members.len() < self.config.small_cluster_max
    }

    /// Returns the time at which probing must resume because a member has been silent for too long. Returns
    /// `None` if probing cannot be suspended at all: the cluster is large, a member is not known to be alive,
    /// a probe is pending, or a round trip is unknown.
    fn probe_needed_at(&self) -> Option<Duration> {
        if !self.is_small_cluster() || self.idle.pending_probe.is_some() {
            return None;
        }
        let silence_deadline = |(node, liveness): (&NodeId, &super::MemberLiveness)| {
            let last_seen =
                self.idle.last_seen.get(node).filter(|_| liveness.state == LivenessState::Alive)?;
            Some(
                last_seen
                    .saturating_add(self.config.silence_timeout)
                    .min(self.round_trips.valid_until(*node)?),
            )
        };
        // `None` is less than any deadline.
        self.members.iter().map(silence_deadline).min().flatten()
    }
}
