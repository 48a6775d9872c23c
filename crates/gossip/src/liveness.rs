//! Failure detection with SWIM heartbeats (Das, Gupta, Motivala, "SWIM", 2002). This is the only module that
//! uses the `foca` crate. A *heartbeat* is any packet of this protocol, and each packet is one UDP datagram.
//!
//! A member is alive if its heartbeats arrive, or if it is connected in both directions (see
//! `PeerConnections`). Liveness determines which members are chosen for repair, rumors and requests.
//!
//! Foca would track every node that it hears of. This module therefore drops packets from non-members, and
//! updates about non-members, before foca sees them. It also adds the following:
//!
//! * A node keeps *announcing* itself (sending a SWIM join message) to members that are down, even if it sees
//!   no live member, so that the cluster reconnects after a partition.
//! * A node's SWIM identity is its ID plus an increasing *epoch*. A node that learns that it was declared
//!   down rejoins with the next epoch. After a restore from backup, peers may remember a later epoch than the
//!   node's current one. The node then skips past that epoch.
//! * If this process was paused, the pause does not count as silence from the peers
//!   ([`Liveness::poll_timers`]).
//! * An idle cluster sends few packets and suspends unneeded timers. A small cluster sends one-way
//!   keepalives, called *beacons*, instead of probes (see `idle`).
//! * A node with many peers probes more slowly while their responses are late (see `pacing`).
//! * The timers grow with the measured round trip of each peer (see `round_trips`).
//! * Another member's report that a member is down only starts a suspicion (see `suspicion`).
//! * A node that shuts down sends a *goodbye*, so that its peers mark it down immediately.
//!
//! This module does not authenticate packets. It trusts any packet that has the right cluster ID prefix.
//! Liveness never affects the stored data. It decides which members are tried first, whether a member votes
//! for an eviction, and when an automatic eviction starts.

mod connections;
mod idle;
mod pacing;
mod round_trips;
mod suspicion;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use foca::{
    AccumulatingRuntime, Codec, Header, Member, Message, NoCustomBroadcast, PostcardCodec, State, Timer,
};
use model::{ClusterId, NodeId};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::clock::Now;

/// The state of a member: `Alive`, `Suspect` or `Down`. A suspect has missed a probe. It gets a short time to
/// refute the suspicion, and is treated as alive until then. `Down` includes members that said goodbye or
/// have not been seen yet.
pub use api::Liveness as LivenessState;

/// The maximum number of gossip rounds in which a stopping node sends its goodbye.
const GOODBYE_ROUNDS_MAX: usize = 12;
/// These flags tell foca's `apply_many` whether to gossip the updates that it applies.
const BROADCAST: bool = true;
const NO_BROADCAST: bool = false;

/// The local view of one member's liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberLiveness {
    pub state: LivenessState,
    /// The time of the last state change, as a [`Now::mono`] value.
    pub since: Duration,
    /// The member's last known epoch, or 0 if it has not been seen yet.
    pub epoch: u64,
}

/// The output accumulated since the last [`Liveness::take_output`].
#[derive(Clone, Debug, Default)]
pub struct LivenessOutput {
    /// The datagrams to send, in order. Delivery is best-effort.
    pub packets: Vec<(NodeId, Vec<u8>)>,
    /// The state changes, in order. The same state is never reported twice in a row for one member.
    pub changes: Vec<(NodeId, LivenessState)>,
    /// The members that announced their own shutdown. A member may appear several times, because it repeats
    /// its goodbye.
    pub goodbyes: Vec<NodeId>,
}

/// A member's SWIM identity. It is kept small so that more updates fit in a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    /// IDs are random, so a fixed-width encoding is two bytes shorter than a varint.
    #[serde(with = "fixed_width_id")]
    node: NodeId,
    epoch: u64,
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        self.epoch.checked_add(1).map(|epoch| Self { epoch, ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.epoch > other.epoch
    }
}

#[expect(clippy::disallowed_types, reason = "this module wraps foca")]
type Foca = foca::Foca<Identity, PostcardCodec, StdRng, NoCustomBroadcast>;

enum LivenessTimer {
    Foca(Timer<Identity>),
    Announce,
    Beacon,
    DownReport(NodeId),
    /// Tells a suspect of the suspicion that started at this time.
    SuspicionNotice(NodeId, Duration),
}

/// The failure detector of one node. Call [`Liveness::take_output`] after each mutating call, and
/// [`Liveness::poll_timers`] at [`Liveness::next_deadline`].
pub struct Liveness {
    local_id: NodeId,
    cluster: ClusterId,
    config: LivenessConfig,
    foca: Foca,
    runtime: AccumulatingRuntime<Identity>,
    /// The other members and their states according to heartbeats alone.
    members: BTreeMap<NodeId, MemberLiveness>,
    /// The number of entries in `members` that are down.
    down_count: usize,
    /// Foca's member list at the last check, in foca's order.
    last_foca_states: Vec<(Identity, State)>,
    /// The pending timers, ordered by deadline and then by insertion.
    timers: BTreeMap<(Duration, u64), LivenessTimer>,
    timer_seq: u64,
    idle: idle::IdleState,
    pacing: pacing::ProbePacing,
    round_trips: round_trips::RoundTrips,
    /// The reports whose suspicion has not expired yet. Each has a timer.
    down_reports: BTreeMap<NodeId, suspicion::DownReport>,
    connections: connections::PeerConnections,
    /// The next round of announcements starts after this member.
    announce_cursor: NodeId,
    /// The members to which this node has not announced itself yet.
    unannounced: BTreeSet<NodeId>,
    stopped: bool,
    output: LivenessOutput,
}

impl Liveness {
    /// Creates a failure detector with no members.
    ///
    /// `epoch` should increase with each start of the node, because peers may still consider its previous
    /// epoch down. The wall-clock time in milliseconds works well: it encodes compactly, and it grows faster
    /// than a running node increments its epoch. If the epoch does not increase, the node takes a second or
    /// two to detect and correct that.
    pub fn new(local_id: NodeId, cluster: ClusterId, epoch: u64, seed: u64, config: LivenessConfig) -> Self {
        let identity = Identity { node: local_id, epoch };
        let rng = StdRng::seed_from_u64(seed);
        let mut liveness = Self {
            local_id,
            cluster,
            foca: Foca::new(identity, foca_config(&config), rng, PostcardCodec),
            config,
            runtime: AccumulatingRuntime::new(),
            members: BTreeMap::new(),
            down_count: 0,
            last_foca_states: Vec::new(),
            timers: BTreeMap::new(),
            timer_seq: 0,
            idle: idle::IdleState::default(),
            pacing: pacing::ProbePacing::default(),
            round_trips: round_trips::RoundTrips::default(),
            down_reports: BTreeMap::new(),
            connections: connections::PeerConnections::default(),
            announce_cursor: NodeId(0),
            unannounced: BTreeSet::new(),
            stopped: false,
            output: LivenessOutput::default(),
        };
        liveness.set_timer(Duration::ZERO, LivenessTimer::Announce);
        liveness.set_timer(Duration::ZERO, LivenessTimer::Beacon);
        liveness
    }

    /// Adds members, which are considered down until they respond. This node announces itself to them
    /// immediately, or in later rounds if it has many peers. Ignores known members and the local node.
    pub fn add_members(&mut self, now: Now, nodes: &[NodeId]) {
        let mut added = Vec::new();
        for &node in nodes {
            if node == self.local_id || self.members.contains_key(&node) {
                continue;
            }
            let liveness = MemberLiveness { state: LivenessState::Down, since: now.mono, epoch: 0 };
            self.members.insert(node, liveness);
            self.down_count += 1;
            if self.state(node) != LivenessState::Down {
                // The new member is already connected, so it counts as alive.
                self.output.changes.push((node, self.state(node)));
            }
            self.unannounced.insert(node);
            added.push(node);
        }
        if self.has_many_peers() {
            self.resume_timers(now);
        } else {
            added.into_iter().for_each(|node| self.announce_to(now, node));
        }
    }

    /// Returns whether this node has too many peers to announce itself to all of them at once.
    fn has_many_peers(&self) -> bool {
        self.members.len() > self.config.announcements_per_round_max
    }

    /// Announces this node to a member immediately. Call this when there is a sign that the member has come
    /// up.
    pub fn announce_to(&mut self, now: Now, node: NodeId) {
        let Some(liveness) = self.members.get_mut(&node) else { return };
        // A member's silence means something only from the time at which it is first asked.
        if self.unannounced.remove(&node) && liveness.epoch == 0 {
            liveness.since = now.mono;
        }
        if !self.stopped {
            let result = self.foca.announce(Identity { node, epoch: liveness.epoch }, &mut self.runtime);
            self.process_foca_output(now, result);
        }
    }

    /// Returns whether this node has announced itself to a member at least once.
    pub fn has_announced_to(&self, node: NodeId) -> bool {
        !self.unannounced.contains(&node)
    }

    /// Removes a member, whose packets are then rejected. No state change is reported for it.
    pub fn remove_member(&mut self, now: Now, node: NodeId) {
        let Some(liveness) = self.members.remove(&node) else { return };
        self.down_count -= usize::from(liveness.state == LivenessState::Down);
        self.idle.remove_member(node);
        self.round_trips.remove(node);
        self.unannounced.remove(&node);
        let foca_member = self.foca.iter_membership_state().find(|member| member.id().node == node).cloned();
        if let Some(identity) = foca_member.map(|member| *member.id()) {
            let updates = std::iter::once(Member::down(identity));
            let result = self.foca.apply_many(updates, NO_BROADCAST, &mut self.runtime);
            self.process_foca_output(now, result);
            let result = self.foca.handle_timer(Timer::RemoveDown(identity), &mut self.runtime);
            self.process_foca_output(now, result);
        }
        self.resume_timers(now);
    }

    /// Marks a member as down immediately, and gossips that update. This is used when the member said goodbye
    /// over a connection, or when another node has taken over its address. If the member is in fact alive, it
    /// refutes the update.
    pub fn declare_down(&mut self, now: Now, node: NodeId) {
        if let Some(liveness) =
            self.members.get(&node).filter(|liveness| liveness.state != LivenessState::Down)
        {
            let updates = std::iter::once(suspicion::exited(Identity { node, epoch: liveness.epoch }));
            let result = self.foca.apply_many(updates, BROADCAST, &mut self.runtime);
            self.process_foca_output(now, result);
        }
    }

    /// Sends the recent updates to a few members without waiting for the next gossip round.
    pub fn gossip_now(&mut self, now: Now) {
        let result = self.foca.gossip(&mut self.runtime);
        self.process_foca_output(now, result);
    }

    /// Handles a received datagram.
    ///
    /// # Errors
    /// Returns an error if the datagram is rejected, which the caller should count. The state is then
    /// unchanged, except that a [`PacketError::Inconsistent`] packet may have been partly applied.
    pub fn handle_packet(&mut self, now: Now, bytes: &[u8]) -> Result<(), PacketError> {
        let body = decode_packet(bytes, self.cluster)?;
        if self.stopped {
            return Err(PacketError::Stopped);
        }
        if let Some((sender, epoch)) = decode_beacon(body) {
            return self.handle_beacon(now, sender, epoch);
        }
        let filtered = self.filter_packet(body)?;
        self.compensate_for_pause(now);
        if filtered.highest_own_epoch_in_packet > self.foca.identity().epoch {
            self.advance_epoch_past(now, filtered.highest_own_epoch_in_packet);
        }
        self.round_trips.record_received(now.mono, filtered.header.src.node, &filtered.header.message);
        let result = self.foca.handle_data(&filtered.bytes, &mut self.runtime);
        let is_rejected_by_foca = result.is_err();
        self.process_foca_output(now, result);
        let Identity { node: sender, epoch } = filtered.header.src;
        let is_live_in_this_epoch =
            |liveness: &MemberLiveness| liveness.epoch == epoch && liveness.state != LivenessState::Down;
        if !filtered.separate_updates.is_empty()
            && self.members.get(&sender).is_some_and(is_live_in_this_epoch)
        {
            let is_news = filtered.header.message != Message::Feed;
            let result =
                self.foca.apply_many(filtered.separate_updates.into_iter(), is_news, &mut self.runtime);
            self.process_foca_output(now, result);
        }
        for report in filtered.down_reports {
            self.defer_report(report);
        }
        if filtered.is_goodbye && self.state(sender) == LivenessState::Down {
            self.output.goodbyes.push(sender);
        }
        self.record_packet(now, &filtered.header);
        self.pacing.record_received(now.mono, &filtered.header.message, self.config.direct_probe_timeout);
        if is_rejected_by_foca { Err(PacketError::Inconsistent) } else { Ok(()) }
    }

    /// Runs the timers that are due.
    ///
    /// If this call is more than [`LivenessConfig::pause_threshold`] late, the process or machine was paused
    /// and the peers' responses are still unread. All timers are then postponed by the same amount, so that
    /// no member is wrongly marked down.
    pub fn poll_timers(&mut self, now: Now) {
        self.compensate_for_pause(now);
        self.resume_timers(now);
        while let Some(entry) = self.timers.first_entry().filter(|entry| entry.key().0 <= now.mono) {
            let timer = entry.remove();
            match self.suspend_if_idle(now, timer) {
                None => {}
                Some(LivenessTimer::Announce) => self.announce_to_down_members(now),
                Some(LivenessTimer::Beacon) => self.send_beacons(now),
                Some(LivenessTimer::DownReport(node)) => self.poll_report(now, node),
                Some(LivenessTimer::SuspicionNotice(node, since)) => self.notify_suspect(now, node, since),
                // Foca would tell a member that has refuted the suspicion that it is down.
                Some(LivenessTimer::Foca(Timer::ChangeSuspectToDown { member_id, incarnation, .. }))
                    if self
                        .foca
                        .iter_members()
                        .any(|member| *member.id() == member_id && member.incarnation() > incarnation) => {}
                Some(timer @ LivenessTimer::Foca(Timer::ChangeSuspectToDown { member_id, .. }))
                    if now.mono < self.earliest_failure(member_id.node) =>
                {
                    self.set_timer(self.earliest_failure(member_id.node), timer);
                }
                Some(LivenessTimer::Foca(timer)) => {
                    let result = self.foca.handle_timer(timer, &mut self.runtime);
                    self.process_foca_output(now, result);
                }
            }
        }
    }

    /// Notifies the other members that this node is stopping, so that they mark it down immediately. All
    /// later packets are rejected. The caller should still send the packets from [`Liveness::take_output`],
    /// on a best-effort basis.
    pub fn send_goodbye(&mut self, now: Now) {
        if self.stopped {
            return;
        }
        let active_count = self.foca.num_members();
        let result = self.foca.leave_cluster(&mut self.runtime);
        self.process_foca_output(now, result);
        // Each gossip round sends the goodbye to `indirect_probes` random members. Run enough rounds to reach
        // nearly all members directly.
        let rounds = (2 * active_count / self.config.indirect_probes.max(1) + 1).min(GOODBYE_ROUNDS_MAX);
        for _ in 0..rounds {
            let result = self.foca.gossip(&mut self.runtime);
            self.process_foca_output(now, result);
        }
        self.stopped = true;
        self.timers.clear();
        self.idle.clear_timers();
    }

    /// Returns the [`Now::mono`] time at which to call [`Liveness::poll_timers`] next, or `None` after a
    /// goodbye.
    pub fn next_deadline(&self) -> Option<Duration> {
        let timer = self.timers.first_key_value().map(|((deadline, _), _)| *deadline);
        timer.into_iter().chain(self.resume_deadline()).min()
    }

    /// Returns the packets and state changes produced since the last call.
    pub fn take_output(&mut self) -> LivenessOutput {
        std::mem::take(&mut self.output)
    }

    /// Returns a member's state, or [`LivenessState::Down`] for a non-member.
    pub fn state(&self, node: NodeId) -> LivenessState {
        self.members
            .get(&node)
            .map_or(LivenessState::Down, |liveness| self.connections.effective_state(node, liveness.state))
    }

    /// Returns all other members and their liveness, sorted by ID.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, MemberLiveness)> {
        let with_effective_state = |(node, liveness): (&NodeId, &MemberLiveness)| {
            (
                *node,
                MemberLiveness {
                    state: self.connections.effective_state(*node, liveness.state),
                    ..*liveness
                },
            )
        };
        self.members.iter().map(with_effective_state)
    }

    /// Returns the estimated round trip to a member, which is zero until any member has answered a probe.
    pub fn round_trip(&self, node: NodeId) -> Duration {
        self.round_trips.estimate(node)
    }

    /// Returns the local node's current epoch.
    pub fn epoch(&self) -> u64 {
        self.foca.identity().epoch
    }

    fn announce_to_down_members(&mut self, now: Now) {
        if self.announce_cursor == NodeId(0) && self.has_many_peers() {
            // IDs are random, so starting at the local ID spreads the nodes' announcements over different
            // members.
            self.announce_cursor = self.local_id;
        }
        let has_live_peer = self.down_count < self.members.len();
        let target_count = match has_live_peer && self.has_many_peers() {
            true => self.config.sampled_announcements_per_round,
            false => self.config.announcements_per_round_max,
        };
        let is_down = |entry: &(&NodeId, &MemberLiveness)| entry.1.state == LivenessState::Down;
        let after_cursor =
            self.members.range(self.announce_cursor..).skip_while(|(node, _)| **node == self.announce_cursor);
        let up_to_cursor = self.members.range(..=self.announce_cursor);
        let targets: Vec<NodeId> = after_cursor
            .chain(up_to_cursor)
            .filter(is_down)
            .map(|(node, _)| *node)
            .take(target_count)
            .collect();
        self.announce_cursor = targets.last().copied().unwrap_or(self.announce_cursor);
        for node in targets {
            self.announce_to(now, node);
        }
        self.set_timer(now.mono.saturating_add(self.config.announce_period), LivenessTimer::Announce);
    }

    /// Advances the local epoch past `epoch`. Peers have already seen `epoch` for this node, so they ignore
    /// its packets from any earlier epoch.
    fn advance_epoch_past(&mut self, now: Now, epoch: u64) {
        if let Some(epoch) = epoch.checked_add(1) {
            let identity = Identity { node: self.local_id, epoch };
            let result = self.foca.change_identity(identity, &mut self.runtime);
            self.process_foca_output(now, result);
        }
    }

    fn compensate_for_pause(&mut self, now: Now) {
        let Some(deadline) = self.next_deadline() else { return };
        let lateness = now.mono.saturating_sub(deadline);
        if lateness > self.config.pause_threshold {
            let timers = std::mem::take(&mut self.timers);
            let postpone = |((deadline, seq), timer): ((Duration, u64), LivenessTimer)| {
                ((deadline.saturating_add(lateness), seq), timer)
            };
            self.timers = timers.into_iter().map(postpone).collect();
            self.idle.shift_last_seen(lateness);
            self.round_trips.discard_pending();
        }
    }

    fn set_timer(&mut self, deadline: Duration, timer: LivenessTimer) {
        self.timer_seq += 1;
        self.timers.insert((deadline, self.timer_seq), timer);
    }

    /// Collects foca's packets, timers and state changes. This must follow every call into foca.
    fn process_foca_output(&mut self, now: Now, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            tracing::debug!(%error, "the failure detector returned an error");
        }
        // After foca renews its identity (moves to a new epoch), it stays inactive until it gets input. If
        // all peers are down, no input arrives, so reactivate foca with an empty update.
        let reactivation = self.foca.apply_many(std::iter::empty(), NO_BROADCAST, &mut self.runtime);
        debug_assert!(reactivation.is_ok(), "applying an empty update cannot fail");
        while let Some((to, body)) = self.runtime.to_send() {
            if let Ok(header) = PostcardCodec.decode_header(&mut &body[..]) {
                self.idle.record_sent(to.node, &header.message);
                self.pacing.record_sent(now.mono, &header.message);
                self.round_trips.record_sent(now.mono, to.node, &header.message);
            }
            self.output.packets.push((to.node, encode_packet(self.cluster, &body)));
        }
        self.record_state_changes(now);
        while let Some((delay, timer)) = self.runtime.to_schedule() {
            let delay = if self.has_many_peers() { self.pacing.scale(delay, &timer) } else { delay };
            let delay = match timer {
                Timer::ChangeSuspectToDown { member_id, .. } => self.suspicion_timeout(member_id.node),
                _ => delay.max(self.round_trips.delay_min(&timer)),
            };
            self.set_timer(now.mono.saturating_add(delay), LivenessTimer::Foca(timer));
        }
        while let Some(notification) = self.runtime.to_notify() {
            tracing::trace!(?notification, "failure detector notification");
        }
        self.resume_timers(now);
    }

    fn record_state_changes(&mut self, now: Now) {
        let foca_members = self.foca.iter_membership_state();
        self.last_foca_states.truncate(foca_members.len());
        let mut new_suspects = Vec::new();
        for (index, member) in foca_members.enumerate() {
            // Usually nothing has changed. In a large cluster, this comparison is most of the cost of
            // handling a packet.
            let current = (*member.id(), member.state());
            match self.last_foca_states.get_mut(index) {
                Some(previous) if *previous == current => continue,
                Some(previous) => *previous = current,
                None => self.last_foca_states.push(current),
            }
            let Some(liveness) = self.members.get_mut(&member.id().node) else { continue };
            let state = match member.state() {
                State::Alive => LivenessState::Alive,
                State::Suspect => LivenessState::Suspect,
                State::Down => LivenessState::Down,
            };
            liveness.epoch = member.id().epoch;
            if liveness.state != state {
                self.down_count -= usize::from(liveness.state == LivenessState::Down);
                self.down_count += usize::from(state == LivenessState::Down);
                let (node, previous_state) =
                    (member.id().node, self.connections.effective_state(member.id().node, liveness.state));
                let suspected_at = (liveness.state == LivenessState::Suspect).then_some(liveness.since);
                liveness.state = state;
                if state == LivenessState::Down {
                    self.connections.forget_unless_working(node, suspected_at);
                }
                let current_state = self.connections.effective_state(node, state);
                if previous_state != current_state {
                    liveness.since = now.mono;
                    self.output.changes.push((node, current_state));
                }
                if state == LivenessState::Suspect {
                    new_suspects.push((node, liveness.since));
                }
            }
        }
        for (node, since) in new_suspects {
            self.schedule_notice(now, node, since);
        }
    }
}

fn foca_config(config: &LivenessConfig) -> foca::Config {
    use std::num::{NonZeroU8, NonZeroUsize};
    let at_least_one = |n: usize| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
    foca::Config {
        probe_period: config.probe_period,
        probe_rtt: config.direct_probe_timeout,
        num_indirect_probes: at_least_one(config.indirect_probes),
        max_transmissions: NonZeroU8::new(config.transmissions_per_update).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: config.suspect_to_down_after,
        // Foca must not forget down members, because they can return with a later epoch. Only `remove_member`
        // removes a member.
        remove_down_after: None,
        max_packet_size: at_least_one(BODY_BYTES_MAX),
        notify_down_members: true,
        periodic_announce: None,
        // Foca would stop these announcements when no member is alive, but that is when they matter most.
        // `announce_to_down_members` sends them instead.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(foca::PeriodicParams {
            frequency: config.gossip_period,
            num_members: at_least_one(config.gossip_fanout),
        }),
    }
}

// Configuration.

/// The failure detector's settings. The defaults detect a killed member within 5 s in clusters of 2 to 17
/// members on a local network. The timeouts are minimums, which grow with the round trip.
///
/// The detection time is the sum of:
///
/// 1. The wait until some member probes the dead one. With two members, this is at most one probe period. In
///    a large cluster, it exceeds 7 periods only about once in several thousand failures.
/// 2. One period for the probe to fail.
/// 3. The suspicion timeout.
/// 4. One or two gossip rounds to inform all members.
///
/// With more than 16 peers, the first three take up to four times as long while responses are late (see `pacing`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessConfig {
    /// How often each node probes one member, in shuffled order. A member becomes suspect if it does not
    /// respond, directly or indirectly, within the period. A shorter period detects failures sooner, but each
    /// period costs about 4 packets per node. The period must be more than twice `direct_probe_timeout`, and
    /// not zero.
    pub probe_period: Duration,
    /// The interval at which each node in a small cluster sends a beacon (a one-way keepalive) to every other
    /// member. Probes are suspended while all beacons arrive, so an idle cluster sends nothing else.
    pub beacon_period: Duration,
    /// How long a member of a small cluster can be silent before it is probed. This should be only slightly
    /// above `beacon_period`. A longer timeout delays failure detection, whereas a timeout that is too short
    /// only costs a few probes.
    pub silence_timeout: Duration,
    /// The maximum size of a small cluster, which uses beacons. The size includes the local node.
    pub small_cluster_max: usize,
    /// The time to wait for a direct response before probing indirectly. It should exceed the round-trip time
    /// plus the usual stalls of a busy machine, but a low value only costs packets. It must not be zero.
    pub direct_probe_timeout: Duration,
    /// The number of members that are asked to probe indirectly.
    pub indirect_probes: usize,
    /// How long a suspect has to refute the suspicion. A process or network can pause for this long, plus the
    /// rest of a probe period, without being marked down. This makes up most of the detection time. With
    /// more than 16 peers, it grows with the logarithm of their number.
    pub suspect_to_down_after: Duration,
    /// The interval at which recent updates are gossiped, in addition to being piggybacked on probes.
    pub gossip_period: Duration,
    /// The number of random members that receive each gossip round.
    pub gossip_fanout: usize,
    /// The number of times that a node sends each update, from 1 to 255. A suspect must hear of the suspicion
    /// to refute it, so retransmissions prevent false failures on lossy networks.
    pub transmissions_per_update: u8,
    /// The interval at which this node announces itself to members that are down. Announcements never stop.
    pub announce_period: Duration,
    /// The maximum number of down members per round of announcements, chosen round-robin. A node with at most this
    /// many peers also announces itself to each new member immediately.
    pub announcements_per_round_max: usize,
    /// The number of announcements per round by a node that has more peers than that, and sees one of them alive.
    /// Each response lists dozens of live members, so a few suffice. Announcing to all would make members that
    /// start together send a quadratic number of packets.
    pub sampled_announcements_per_round: usize,
    /// How late a timer can fire before the process is assumed to have been paused. See
    /// [`Liveness::poll_timers`].
    pub pause_threshold: Duration,
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(300),
            beacon_period: Duration::from_millis(800),
            silence_timeout: Duration::from_millis(900),
            small_cluster_max: 3,
            direct_probe_timeout: Duration::from_millis(120),
            indirect_probes: 3,
            suspect_to_down_after: Duration::from_millis(2_000),
            gossip_period: Duration::from_millis(200),
            gossip_fanout: 3,
            transmissions_per_update: 20,
            announce_period: Duration::from_millis(1_000),
            announcements_per_round_max: 16,
            sampled_announcements_per_round: 3,
            pause_threshold: Duration::from_millis(500),
        }
    }
}

// Packet framing.

/// The version of the heartbeat protocol, which is the first byte of each packet.
pub const HEARTBEAT_VERSION: u8 = 2;

/// The maximum size of a received datagram. Older releases send datagrams of this size.
pub const PACKET_BYTES_MAX: usize = 1_400;

/// The maximum size of a sent datagram. With 72 bytes for encryption, 8 for UDP and 40 for IPv6, it fits the
/// minimum IPv6 MTU of 1,280 bytes and is never fragmented.
pub const SENT_PACKET_BYTES_MAX: usize = 1_160;

/// The length of the cluster ID prefix in each packet. It distinguishes clusters, but does not authenticate
/// the sender.
const CLUSTER_PREFIX_BYTES: usize = 8;

/// The largest message that foca produces or accepts.
const BODY_BYTES_MAX: usize = SENT_PACKET_BYTES_MAX - 1 - CLUSTER_PREFIX_BYTES;

/// The reason why a datagram was rejected.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum PacketError {
    /// The datagram exceeds [`PACKET_BYTES_MAX`], or is too short for the header.
    #[error("invalid heartbeat size of {0} bytes")]
    InvalidSize(usize),
    #[error("unsupported heartbeat version {0}; this node uses version {HEARTBEAT_VERSION}")]
    UnsupportedVersion(u8),
    #[error("heartbeat from another cluster")]
    WrongCluster,
    #[error("malformed heartbeat")]
    Malformed,
    /// The sender, or the third party of an indirect probe, is not a member. It may have joined so recently
    /// that this node does not know of it yet.
    #[error("heartbeat from node {0}, which is not a member")]
    NotAMember(NodeId),
    /// The sender uses this node's ID. Either the packet looped back, or this node's data directory was
    /// copied.
    #[error("heartbeat from another process that uses this node's ID")]
    DuplicateNodeId,
    /// The packet is for another node, so the sender has a stale address.
    #[error("heartbeat addressed to another node ({0})")]
    WrongRecipient(NodeId),
    /// The packet is well formed, but foca rejected it.
    #[error("inconsistent heartbeat")]
    Inconsistent,
    /// This node has announced its shutdown.
    #[error("this node is shutting down")]
    Stopped,
}

/// Prepends the version and the cluster ID prefix to `body`.
fn encode_packet(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + CLUSTER_PREFIX_BYTES + body.len());
    bytes.push(HEARTBEAT_VERSION);
    bytes.extend(cluster.0.iter().take(CLUSTER_PREFIX_BYTES));
    bytes.extend_from_slice(body);
    bytes
}

/// Encodes a beacon, which contains only the sender's ID and epoch.
fn encode_beacon(cluster: ClusterId, sender: NodeId, epoch: u64) -> Vec<u8> {
    let body = (u128::from(sender.0) << 64) | u128::from(epoch);
    encode_packet(cluster, &body.to_be_bytes())
}

/// Returns the sender and epoch if `body` is a beacon. Beacons are recognized by their length, because all
/// other messages are longer.
fn decode_beacon(body: &[u8]) -> Option<(NodeId, u64)> {
    let body = u128::from_be_bytes(body.try_into().ok()?);
    Some((NodeId((body >> 64) as u64), body as u64))
}

/// Checks a datagram's header and returns its body.
fn decode_packet(bytes: &[u8], cluster: ClusterId) -> Result<&[u8], PacketError> {
    if bytes.len() > PACKET_BYTES_MAX {
        return Err(PacketError::InvalidSize(bytes.len()));
    }
    let (version, rest) = bytes.split_first().ok_or(PacketError::InvalidSize(0))?;
    if *version != HEARTBEAT_VERSION {
        return Err(PacketError::UnsupportedVersion(*version));
    }
    let (cluster_prefix, body) =
        rest.split_at_checked(CLUSTER_PREFIX_BYTES).ok_or(PacketError::InvalidSize(bytes.len()))?;
    if !cluster.0.starts_with(cluster_prefix) {
        return Err(PacketError::WrongCluster);
    }
    Ok(body)
}

// Packet filtering. It is needed because foca treats every node that it hears of as a member.

impl Liveness {
    /// Decodes a packet, and rejects it unless a member sent it to this node. Removes updates about
    /// non-members and about other epochs of the local node, and turns unconfirmed reports into suspicions.
    fn filter_packet(&self, mut body: &[u8]) -> Result<FilteredPacket, PacketError> {
        let malformed = |_| PacketError::Malformed;
        let mut codec = PostcardCodec;
        let header: Header<Identity> = codec.decode_header(&mut body).map_err(malformed)?;
        self.check_header(&header)?;
        let mut highest_own_epoch_in_packet = header.dst.epoch;
        let mut accepted_updates: Vec<Member<Identity>> = Vec::new();
        let mut down_reports = Vec::new();
        if let Some((count, mut updates)) = body.split_first_chunk::<2>() {
            for _ in 0..u16::from_be_bytes(*count) {
                let member: Member<Identity> = codec.decode_member(&mut updates).map_err(malformed)?;
                let id = *member.id();
                if id.node == self.local_id {
                    highest_own_epoch_in_packet = highest_own_epoch_in_packet.max(id.epoch);
                }
                if id == header.src && member.state() == State::Down {
                    accepted_updates.push(suspicion::exited(id));
                } else if let Some(report) = self.unconfirmed_report(&member) {
                    accepted_updates.push(report.as_suspicion());
                    down_reports.push(report);
                } else if id == *self.foca.identity() || self.members.contains_key(&id.node) {
                    accepted_updates.push(member);
                }
            }
            body = updates;
        }
        if !body.is_empty() || header.message == Message::Broadcast {
            return Err(PacketError::Malformed);
        }
        let is_goodbye =
            accepted_updates.iter().any(|member| *member.id() == header.src && member.state() == State::Down);
        let mut bytes = Vec::with_capacity(BODY_BYTES_MAX);
        codec.encode_header(&header, &mut bytes).map_err(malformed)?;
        let (capacity, mut encoded_updates, mut encoded_count) =
            (BODY_BYTES_MAX.saturating_sub(bytes.len() + 2), Vec::new(), 0_u16);
        for member in accepted_updates.iter().filter(|_| header.message != Message::Feed) {
            let previous_len = encoded_updates.len();
            codec.encode_member(member, &mut encoded_updates).map_err(malformed)?;
            if encoded_updates.len() > capacity {
                encoded_updates.truncate(previous_len);
                break;
            }
            encoded_count += 1;
        }
        if encoded_count > 0 {
            bytes.extend_from_slice(&encoded_count.to_be_bytes());
            bytes.extend_from_slice(&encoded_updates);
        }
        Ok(FilteredPacket {
            bytes,
            separate_updates: accepted_updates.split_off(encoded_count.into()),
            down_reports,
            header,
            highest_own_epoch_in_packet,
            is_goodbye,
        })
    }

    fn check_header(&self, header: &Header<Identity>) -> Result<(), PacketError> {
        if header.src.node == self.local_id {
            return Err(PacketError::DuplicateNodeId);
        }
        if header.dst.node != self.local_id {
            return Err(PacketError::WrongRecipient(header.dst.node));
        }
        let third_party = match header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target.node),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => Some(origin.node),
            _ => None,
        };
        // The third party of an indirect probe must be a member too, or this node could be made to send
        // packets to arbitrary nodes.
        match [Some(header.src.node), third_party]
            .into_iter()
            .flatten()
            .find(|id| !self.members.contains_key(id))
        {
            Some(non_member) => Err(PacketError::NotAMember(non_member)),
            None => Ok(()),
        }
    }
}

/// A packet that has been checked and re-encoded for foca.
pub(crate) struct FilteredPacket {
    bytes: Vec<u8>,
    /// The updates that are not in `bytes`, because they do not fit or must not be gossiped. Foca rejects packets above its
    /// size limit, but older releases send larger ones. The response to an announcement lists members that the others
    /// already know, and a node that has restarted would otherwise gossip about all of them.
    separate_updates: Vec<Member<Identity>>,
    down_reports: Vec<suspicion::DownReport>,
    header: Header<Identity>,
    /// The highest epoch of the local node that the packet mentions.
    highest_own_epoch_in_packet: u64,
    /// Whether the sender declares itself down.
    is_goodbye: bool,
}

/// A serde helper that encodes a node ID as eight bytes instead of a varint.
pub(super) mod fixed_width_id {
    use model::NodeId;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(in crate::liveness) fn serialize<S: Serializer>(
        node: &NodeId,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        node.0.to_be_bytes().serialize(serializer)
    }

    pub(in crate::liveness) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<NodeId, D::Error> {
        <[u8; 8]>::deserialize(deserializer).map(|bytes| NodeId(u64::from_be_bytes(bytes)))
    }
}

#[cfg(test)]
mod tests;
