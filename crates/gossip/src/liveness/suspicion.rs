//! Decides when a suspicion ends with the member being down.
//!
//! In plain SWIM, one report that a member is down is final. A node that was itself cut off has such reports about all of
//! its peers, and gossips them when it returns. A report about a member that seems alive therefore only starts a
//! suspicion here, which the member has the usual time to refute.
//!
//! Gossip may never bring a suspicion to the suspect, for example if it was sent during a partition. Each node that still
//! holds one after half of that time therefore tells the suspect itself.

use std::time::Duration;

use foca::{Codec, Header, Incarnation, Member, Message, PostcardCodec, State};
use model::NodeId;

use super::{BROADCAST, Identity, Liveness, LivenessState, LivenessTimer, encode_packet};
use crate::clock::Now;

/// Up to this number of peers, a suspicion lasts `LivenessConfig::suspect_to_down_after`.
const BASE_PEER_COUNT: usize = 16;
/// SWIM ignores the incarnation of a member that is down, and no live one has this. It therefore marks an exit.
const EXITED: Incarnation = Incarnation::MAX;

/// Returns the update for a member whose process is known to have exited. Every node believes it at once.
pub(super) fn exited(identity: Identity) -> Member<Identity> {
    Member::new(identity, EXITED, State::Down)
}

/// Another member's report that this identity is down, because it did not refute the suspicion of this incarnation.
#[derive(Clone, Copy, Debug)]
pub(super) struct DownReport {
    identity: Identity,
    incarnation: Incarnation,
}

impl DownReport {
    pub(super) fn as_suspicion(self) -> Member<Identity> {
        Member::new(self.identity, self.incarnation, State::Suspect)
    }
}

impl Liveness {
    /// Returns how long `node` has to refute a suspicion. The suspicion and the refutation both spread by gossip, so each
    /// doubling of the cluster adds half of the configured time. They also take longer while responses are late.
    pub(super) fn suspicion_timeout(&self, node: NodeId) -> Duration {
        let slowdown = if self.has_many_peers() { self.pacing.slowdown() } else { 1 };
        (self.base_suspicion_timeout() * slowdown).max(self.round_trips.suspicion_timeout_min(node))
    }

    fn base_suspicion_timeout(&self) -> Duration {
        let doublings = (self.members.len() as f64 / BASE_PEER_COUNT as f64).log2().max(0.0);
        self.config.suspect_to_down_after.mul_f64(1.0 + doublings / 2.0)
    }

    /// Returns the time before which this node's own suspicion of `node` must not expire. A node whose probes of many
    /// different peers fail is more likely to be overloaded, or unknown to them, than they are to be down.
    pub(super) fn earliest_failure(&self, node: NodeId) -> Duration {
        let suspect = self.members.get(&node).filter(|liveness| liveness.state == LivenessState::Suspect);
        let while_unheard = suspect
            .filter(|_| self.has_many_peers())
            .map(|suspect| self.pacing.earliest_failure(suspect.since, self.base_suspicion_timeout()));
        self.round_trips.earliest_failure(node).max(while_unheard.unwrap_or_default())
    }

    pub(super) fn schedule_notice(&mut self, now: Now, node: NodeId, since: Duration) {
        self.set_timer(
            now.mono + self.suspicion_timeout(node) / 2,
            LivenessTimer::SuspicionNotice(node, since),
        );
    }

    /// Sends the suspicion in a probe, if it still lasts. The response to that probe refutes it.
    pub(super) fn notify_suspect(&mut self, now: Now, node: NodeId, since: Duration) {
        let is_lasting = self.members.get(&node).is_some_and(|liveness| liveness.since == since);
        let is_suspicion =
            |member: &&Member<Identity>| member.id().node == node && member.state() == State::Suspect;
        let suspicion = self.foca.iter_members().find(is_suspicion).filter(|_| is_lasting);
        if let Some(body) = suspicion.and_then(|suspicion| encode_notice(*self.foca.identity(), suspicion)) {
            self.output.packets.push((node, encode_packet(self.cluster, &body)));
            self.schedule_notice(now, node, since);
        }
    }

    /// Returns the report in an update, if it concerns a member that seems alive and rests only on that member's silence.
    pub(super) fn unconfirmed_report(&self, update: &Member<Identity>) -> Option<DownReport> {
        let seems_alive = self.members.get(&update.id().node)?.state != LivenessState::Down;
        (seems_alive && update.state() == State::Down && update.incarnation() != EXITED)
            .then(|| DownReport { identity: *update.id(), incarnation: update.incarnation() })
    }

    /// Keeps a report until the suspicion that it has caused or joined expires.
    pub(super) fn defer_report(&mut self, report: DownReport) {
        let node = report.identity.node;
        if let Some(deadline) = self.suspicion_deadline(report)
            && self.down_reports.insert(node, report).is_none()
        {
            self.set_timer(deadline, LivenessTimer::DownReport(node));
        }
    }

    /// Marks the member down, unless it has refuted the report or still has time for that.
    pub(super) fn poll_report(&mut self, now: Now, node: NodeId) {
        let Some(report) = self.down_reports.remove(&node) else { return };
        if self.suspicion_deadline(report).is_none_or(|deadline| now.mono < deadline) {
            return self.defer_report(report);
        }
        let update = Member::new(report.identity, report.incarnation, State::Down);
        let result = self.foca.apply_many(std::iter::once(update), BROADCAST, &mut self.runtime);
        self.process_foca_output(now, result);
    }

    /// Returns `None` unless the reported incarnation is under suspicion.
    fn suspicion_deadline(&self, report: DownReport) -> Option<Duration> {
        let node = report.identity.node;
        let liveness = self.members.get(&node).filter(|liveness| liveness.state == LivenessState::Suspect)?;
        let suspicion = report.as_suspicion();
        self.foca.iter_members().find(|member| **member == suspicion)?;
        Some(liveness.since + self.suspicion_timeout(node))
    }
}

/// Foca does not reveal the sender's incarnation. The lowest one changes nothing at the receiver.
fn encode_notice(sender: Identity, suspicion: &Member<Identity>) -> Option<Vec<u8>> {
    let header = Header { src: sender, src_incarnation: 0, dst: *suspicion.id(), message: Message::Ping(0) };
    let mut body = Vec::new();
    PostcardCodec.encode_header(&header, &mut body).ok()?;
    body.extend(1_u16.to_be_bytes());
    PostcardCodec.encode_member(suspicion, &mut body).ok()?;
    Some(body)
}
