//! Who answers: SWIM heartbeats among the members (Das, Gupta, Motivala, "SWIM", 2002), through foca. The
//! only file that names it.
//!
//! A member answers while heartbeats say so, or, where they do not get through, while connections with it stand: see
//! `PeerConnections`. Whom to repair with, tell news and ask all follows from that.
//!
//! Foca keeps the member list of everyone it hears of; here it is held to the membership: packets from, and
//! news about, ids that are no members are dropped before foca sees them. What is added to it:
//!
//! * A member that is down is announced to again and again, for ever, also by a node that sees nobody
//!   alive: so the halves of a healed network find each other.
//! * A node is known by its id and an epoch that rises. Told that it is down, it comes back by itself under
//!   the next epoch; shown that it was known under a later epoch than its own (its disk was restored), it
//!   goes past that one.
//! * Time in which this process did not run is not held against the others ([`Liveness::poll_timers`]).
//! * While nothing happens next to nothing is sent, and no timer wakes for nothing: see `idle`.
//!
//! Nothing here is a secret or proven: whoever can send packets with the start of the cluster's id can
//! claim anything. Liveness decides who is tried first, never what is stored or who belongs.

mod idle;

use std::collections::BTreeMap;
use std::time::Duration;

use foca::{
    AccumulatingRuntime, Codec, Foca, Header, Member, Message, NoCustomBroadcast, PostcardCodec, State, Timer,
};
use model::{ClusterId, NodeId};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::clock::Now;

/// A member is `Alive`, `Suspect` or `Down` here, and nothing else. A suspect left a probe unanswered, and is treated as alive for the
/// short time that it has to say otherwise. Down is also one that said goodbye, or has not been heard of yet.
pub use api::Liveness as LivenessState;

/// What this node knows of a member's liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberLiveness {
    /// Whether it answers.
    pub state: LivenessState,
    /// Since when, by this node's [`Now::mono`].
    pub since: Duration,
    /// The epoch it was last known by; 0 before it was first heard of.
    pub epoch: u64,
}

/// What came out of the calls since the last [`Liveness::take_output`].
#[derive(Clone, Debug, Default)]
pub struct LivenessOutput {
    /// Datagrams to send, in order; any may be lost.
    pub packets: Vec<(NodeId, Vec<u8>)>,
    /// State changes, in order, never two equal ones in a row for one member.
    pub changes: Vec<(NodeId, LivenessState)>,
    /// Who is down by its own word. It says so several times.
    pub goodbyes: Vec<NodeId>,
}

/// A member as the heartbeats know it: longer would mean fewer news a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    /// Ids are random: in a fixed form they take two bytes less.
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

enum LivenessTimer {
    Foca(Timer<Identity>),
    Announce,
    Beacon,
}

/// The heartbeats of one node. Mutate once, then [`Liveness::take_output`]; call [`Liveness::poll_timers`] at
/// [`Liveness::next_deadline`].
pub struct Liveness {
    local_id: NodeId,
    cluster: ClusterId,
    config: LivenessConfig,
    foca: Foca<Identity, PostcardCodec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
    /// The other members, as heartbeats have it.
    members: BTreeMap<NodeId, MemberLiveness>,
    /// How many of them are down, as heartbeats have it.
    down_count: usize,
    /// What foca held at the last look, in its order: id, epoch, state.
    last_foca_states: Vec<(Identity, State)>,
    /// By when they are due, then in the order they were set.
    timers: BTreeMap<(Duration, u64), LivenessTimer>,
    timer_seq: u64,
    idle: idle::IdleState,
    connections: PeerConnections,
    /// Where the next round of announcing starts.
    announce_cursor: NodeId,
    stopped: bool,
    output: LivenessOutput,
}

impl Liveness {
    /// A node that knows nobody yet; add the members next.
    ///
    /// `epoch` must rise with each start of the node: the others may still hold its last one for down. The
    /// milliseconds of its clock leave room for the renewals of one run and are short to send; if it does not
    /// rise, the node finds out and catches up at the cost of a second or two.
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
            connections: PeerConnections::default(),
            announce_cursor: NodeId(0),
            stopped: false,
            output: LivenessOutput::default(),
        };
        liveness.set_timer(Duration::ZERO, LivenessTimer::Announce);
        liveness.set_timer(Duration::ZERO, LivenessTimer::Beacon);
        liveness
    }

    /// A member: from now on it is probed, and announced to while it is down, as it is until
    /// it answers: at once in a cluster that is not large, in turn in one that is. Known ones and this node itself
    /// change nothing.
    pub fn add_member(&mut self, now: Now, node: NodeId) {
        if node == self.local_id || self.members.contains_key(&node) {
            return;
        }
        let liveness = MemberLiveness { state: LivenessState::Down, since: now.mono, epoch: 0 };
        self.members.insert(node, liveness);
        self.down_count += 1;
        if self.state(node) != LivenessState::Down {
            // It has connected before it was heard that it belongs.
            self.output.changes.push((node, self.state(node)));
        }
        if self.members.len() <= self.config.eager_announce_members_max {
            self.announce_to(now, node);
        }
    }

    /// Announces this node to a member at once: something shows that it may have come (back).
    pub fn announce_to(&mut self, now: Now, node: NodeId) {
        let Some(liveness) = self.members.get(&node) else { return };
        if !self.stopped {
            let result = self.foca.announce(Identity { node, epoch: liveness.epoch }, &mut self.runtime);
            self.process_foca_output(now, result);
        }
    }

    /// No member any more: its packets are refused and it is forgotten. No change is put out for it.
    pub fn remove_member(&mut self, now: Now, node: NodeId) {
        let Some(liveness) = self.members.remove(&node) else { return };
        self.down_count -= usize::from(liveness.state == LivenessState::Down);
        self.idle.remove_member(node);
        let foca_member = self.foca.iter_membership_state().find(|member| member.id().node == node).cloned();
        if let Some(identity) = foca_member.map(|member| *member.id()) {
            let updates = std::iter::once(Member::down(identity));
            let result = self.foca.apply_many(updates, false, &mut self.runtime);
            self.process_foca_output(now, result);
            let result = self.foca.handle_timer(Timer::RemoveDown(identity), &mut self.runtime);
            self.process_foca_output(now, result);
        }
        self.resume_timers(now);
    }

    /// A member is down at once, and the others are told: it said on a connection that it stops, or another node says that it has
    /// its place. If that was old news, or wrong, it hears of it and comes back by itself.
    pub fn declare_down(&mut self, now: Now, node: NodeId) {
        if let Some(liveness) =
            self.members.get(&node).filter(|liveness| liveness.state != LivenessState::Down)
        {
            let updates = std::iter::once(Member::down(Identity { node, epoch: liveness.epoch }));
            let result = self.foca.apply_many(updates, true, &mut self.runtime);
            self.process_foca_output(now, result);
        }
    }

    /// Takes in a datagram.
    ///
    /// # Errors
    /// Why it was refused; count it. Nothing has changed, except for [`PacketError::Conflicting`], which
    /// may have taught something first.
    pub fn handle_packet(&mut self, now: Now, bytes: &[u8]) -> Result<(), PacketError> {
        let body = decode_packet(bytes, self.cluster)?;
        if self.stopped {
            return Err(PacketError::Stopped);
        }
        if let Some(beacon) = decode_beacon(body) {
            return self.handle_beacon(now, beacon);
        }
        let filtered = self.filter_packet(body)?;
        self.compensate_for_pause(now);
        if filtered.max_local_epoch > self.foca.identity().epoch {
            self.advance_epoch_past(now, filtered.max_local_epoch);
        }
        let result = self.foca.handle_data(&filtered.bytes, &mut self.runtime);
        let refused = result.is_err();
        self.process_foca_output(now, result);
        let Identity { node: sender, epoch } = filtered.header.src;
        let is_current =
            |liveness: &MemberLiveness| liveness.epoch == epoch && liveness.state != LivenessState::Down;
        if !filtered.overflow_updates.is_empty() && self.members.get(&sender).is_some_and(is_current) {
            let result = self.foca.apply_many(filtered.overflow_updates.into_iter(), true, &mut self.runtime);
            self.process_foca_output(now, result);
        }
        if filtered.is_goodbye && self.state(sender) == LivenessState::Down {
            self.output.goodbyes.push(sender);
        }
        self.record_packet(now, &filtered.header);
        if refused { Err(PacketError::Conflicting) } else { Ok(()) }
    }

    /// Does what is due. When it comes late by more than [`LivenessConfig::pause_threshold`], this process (or the
    /// whole machine) has not been running, and the answers of the others wait unread: all timers are then
    /// put off by as much, so that nobody is taken for down because of it.
    pub fn poll_timers(&mut self, now: Now) {
        self.compensate_for_pause(now);
        self.resume_timers(now);
        while let Some(entry) = self.timers.first_entry().filter(|entry| entry.key().0 <= now.mono) {
            let timer = entry.remove();
            match self.suspend_if_idle(now, timer) {
                None => {}
                Some(LivenessTimer::Announce) => self.announce_to_down(now),
                Some(LivenessTimer::Beacon) => self.send_beacons(now),
                Some(LivenessTimer::Foca(timer)) => {
                    let result = self.foca.handle_timer(timer, &mut self.runtime);
                    self.process_foca_output(now, result);
                }
            }
        }
    }

    /// Tells the others that this node stops, so that it is down there at once. From now on it only
    /// refuses; the packets in the last [`Liveness::take_output`] should still be sent, and may be lost.
    pub fn send_goodbye(&mut self, now: Now) {
        if self.stopped {
            return;
        }
        let active = self.foca.num_members();
        let result = self.foca.leave_cluster(&mut self.runtime);
        self.process_foca_output(now, result);
        // Each round reaches a few, at random; after these nearly all have heard it from this node itself.
        let rounds = (2 * active / self.config.indirect_probes.max(1) + 1).min(12);
        for _ in 0..rounds {
            let result = self.foca.gossip(&mut self.runtime);
            self.process_foca_output(now, result);
        }
        self.stopped = true;
        self.timers.clear();
        self.idle.clear_timers();
    }

    /// When to call [`Liveness::poll_timers`] next, by [`Now::mono`]; never after a goodbye.
    pub fn next_deadline(&self) -> Option<Duration> {
        let timer = self.timers.first_key_value().map(|((deadline, _), _)| *deadline);
        timer.into_iter().chain(self.resume_deadline()).min()
    }

    /// What is to be sent and what changed since the last call.
    pub fn take_output(&mut self) -> LivenessOutput {
        std::mem::take(&mut self.output)
    }

    /// Whether the member answers. [`LivenessState::Down`] for an id that is no member.
    pub fn state(&self, node: NodeId) -> LivenessState {
        self.members
            .get(&node)
            .map_or(LivenessState::Down, |liveness| self.connections.effective_state(node, liveness.state))
    }

    /// All other members and what is known of them, ascending by id.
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

    /// The epoch this node is known by now.
    pub fn epoch(&self) -> u64 {
        self.foca.identity().epoch
    }

    fn announce_to_down(&mut self, now: Now) {
        if self.announce_cursor == NodeId(0) && self.members.len() > self.config.eager_announce_members_max {
            // Ids are random: so not everyone begins with the same members.
            self.announce_cursor = self.local_id;
        }
        let is_down = |entry: &(&NodeId, &MemberLiveness)| entry.1.state == LivenessState::Down;
        let after_cursor =
            self.members.range(self.announce_cursor..).skip_while(|(node, _)| **node == self.announce_cursor);
        let up_to_cursor = self.members.range(..=self.announce_cursor);
        let targets: Vec<NodeId> = after_cursor
            .chain(up_to_cursor)
            .filter(is_down)
            .map(|(node, _)| *node)
            .take(self.config.announce_members_max)
            .collect();
        self.announce_cursor = targets.last().copied().unwrap_or(self.announce_cursor);
        for node in targets {
            self.announce_to(now, node);
        }
        self.set_timer(now.mono.saturating_add(self.config.announce_period), LivenessTimer::Announce);
    }

    /// This node was known by a later epoch than it has: it goes past it, or nobody would listen to it.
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
            self.idle.postpone(lateness);
        }
    }

    fn set_timer(&mut self, deadline: Duration, timer: LivenessTimer) {
        self.timer_seq += 1;
        self.timers.insert((deadline, self.timer_seq), timer);
    }

    /// After every call into foca: collects what it wants and looks at what changed.
    fn process_foca_output(&mut self, now: Now, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            tracing::debug!(%error, "heartbeat");
        }
        // A renewed identity leaves foca idle until something arrives; nobody may be left to send it.
        let reconnected = self.foca.apply_many(std::iter::empty(), false, &mut self.runtime);
        debug_assert!(reconnected.is_ok(), "nothing was applied");
        while let Some((to, body)) = self.runtime.to_send() {
            if let Ok(header) = PostcardCodec.decode_header(&mut &body[..]) {
                self.idle.record_sent(to.node, &header.message);
            }
            self.output.packets.push((to.node, encode_packet(self.cluster, &body)));
        }
        self.record_state_changes(now);
        while let Some((delay, timer)) = self.runtime.to_schedule() {
            self.set_timer(now.mono.saturating_add(delay), LivenessTimer::Foca(timer));
        }
        while let Some(notification) = self.runtime.to_notify() {
            tracing::trace!(?notification, "heartbeat");
        }
        self.resume_timers(now);
    }

    fn record_state_changes(&mut self, now: Now) {
        let foca_members = self.foca.iter_membership_state();
        self.last_foca_states.truncate(foca_members.len());
        for (index, member) in foca_members.enumerate() {
            // Nearly always nothing is new, and in a large cluster this is all that is done for a packet.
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
                let (node, before) =
                    (member.id().node, self.connections.effective_state(member.id().node, liveness.state));
                liveness.state = state;
                if state == LivenessState::Down {
                    self.connections.invalidate(node);
                }
                if before != self.connections.effective_state(node, state) {
                    liveness.since = now.mono;
                    self.output.changes.push((node, state));
                }
            }
        }
    }
}

fn foca_config(config: &LivenessConfig) -> foca::Config {
    use std::num::{NonZeroU8, NonZeroUsize};
    let at_least_one = |n: usize| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
    foca::Config {
        probe_period: config.probe_period,
        probe_rtt: config.probe_rtt,
        num_indirect_probes: at_least_one(config.indirect_probes),
        max_transmissions: NonZeroU8::new(config.transmissions).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: config.suspect_to_down_after,
        // Members are forgotten when they leave the membership, and come back under a later epoch.
        remove_down_after: None,
        max_packet_size: at_least_one(BODY_BYTES_MAX),
        notify_down_members: true,
        periodic_announce: None,
        // It stops when nobody is alive, which is when it is needed most; done here instead.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(foca::PeriodicParams {
            frequency: config.gossip_period,
            num_members: at_least_one(config.gossip_members),
        }),
    }
}

// How fast a silent member is found out, and what that costs.

/// The figures of the heartbeats. The defaults find a killed member within 5 s in clusters of 2 to 32.
///
/// Detection takes: the wait until some member probes the dead one (in a cluster of two up to one period,
/// in a large one the first of many at random: over 7 periods once in thousands of times), one period
/// until that probe has failed, the suspicion, and one or two gossip rounds until all have heard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessConfig {
    /// How often each node probes one member, taking them in a shuffled order. A probe that is not answered
    /// by the end of it, directly or through others, makes the member suspect. Shorter finds out sooner and
    /// costs packets: about 4 a period and node. More than twice `probe_rtt`. Not zero.
    pub probe_period: Duration,
    /// How often each node says to each other member of a small cluster that it is there. While everyone is heard of
    /// nobody is probed: what an idle cluster sends is these beats.
    pub beacon_period: Duration,
    /// A member of a small cluster that has not been heard of for this long is probed. Little more than `beacon_period`:
    /// it is a part of how long detection takes, and a beat that comes late costs only probes.
    pub silence_timeout: Duration,
    /// A cluster of no more members than this, the node itself counted in, is small.
    pub small_cluster_max: usize,
    /// How long a direct answer may take before others are asked to probe in this node's place. Above the
    /// round trip and the usual stalls of a busy machine; a low figure only costs packets. Not zero.
    pub probe_rtt: Duration,
    /// How many others are asked to probe in this node's place.
    pub indirect_probes: usize,
    /// How long a suspect has to say that it is alive. With what is left of a probe period this is the
    /// pause of a process or network that is forgiven; it is most of the time that detection takes.
    pub suspect_to_down_after: Duration,
    /// How often news that are still fresh are sent out by themselves, apart from riding on probes.
    pub gossip_period: Duration,
    /// To how many random members each time.
    pub gossip_members: usize,
    /// How many times a node sends each piece of news. A suspect must get word of it to answer it, so this
    /// is what keeps lossy networks from losing members; 1 to 255.
    pub transmissions: u8,
    /// How often members that are down are announced to, for ever.
    pub announce_period: Duration,
    /// To how many of them each time, in turn: bounds the traffic when most of a large cluster is down.
    pub announce_members_max: usize,
    /// With more other members than this a node announces itself to them in turn, not to all of them at its start: a
    /// cluster that starts as one would send the square of its number.
    pub eager_announce_members_max: usize,
    /// A wake-up later than this shows that the process did not run; see [`Liveness::poll_timers`].
    pub pause_threshold: Duration,
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(300),
            beacon_period: Duration::from_millis(800),
            silence_timeout: Duration::from_millis(900),
            small_cluster_max: 3,
            probe_rtt: Duration::from_millis(120),
            indirect_probes: 3,
            suspect_to_down_after: Duration::from_millis(2_000),
            gossip_period: Duration::from_millis(200),
            gossip_members: 3,
            transmissions: 20,
            announce_period: Duration::from_millis(1_000),
            announce_members_max: 16,
            eager_announce_members_max: 64,
            pause_threshold: Duration::from_millis(500),
        }
    }
}

// The header in front of each heartbeat, and why a datagram is refused.

/// The version of heartbeats: the first byte of each.
pub const HEARTBEAT_VERSION: u8 = 2;

/// The longest datagram taken, bytes: members of earlier versions make them so long.
pub const PACKET_BYTES_MAX: usize = 1_400;

/// The longest datagram made, bytes. With 72 for its seal, 8 for UDP and 40 for IPv6 it has the 1,280 that pass every link in one
/// piece.
pub const SENT_PACKET_BYTES_MAX: usize = 1_160;

/// How much of the cluster's id a heartbeat carries: enough to tell clusters apart, not to prove anything.
const CLUSTER_PREFIX_BYTES: usize = 8;

/// What foca makes, and takes.
const BODY_BYTES_MAX: usize = SENT_PACKET_BYTES_MAX - 1 - CLUSTER_PREFIX_BYTES;

/// Why a datagram was refused.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum PacketError {
    /// Over [`PACKET_BYTES_MAX`], or too short to be one.
    #[error("a datagram of {0} bytes is no heartbeat")]
    Size(usize),
    /// Of a program that speaks otherwise.
    #[error("heartbeat version {0}, this node speaks {HEARTBEAT_VERSION}")]
    Version(u8),
    /// Of another cluster.
    #[error("a heartbeat of another cluster")]
    Cluster,
    /// Not what a heartbeat looks like inside.
    #[error("not a heartbeat")]
    Malformed,
    /// The sender, or who it speaks for, does not belong; its add may not have reached this node yet.
    #[error("a heartbeat of node {0}, which is not in the roster")]
    NotAMember(NodeId),
    /// The sender uses this node's id: its own packet came back, or its data directory was copied.
    #[error("a heartbeat of another process under this node's own id")]
    DuplicateNodeId,
    /// Addressed to another node: a stale address.
    #[error("a heartbeat for node {0}")]
    WrongRecipient(NodeId),
    /// Well formed, but makes no sense here.
    #[error("a heartbeat that contradicts itself")]
    Conflicting,
    /// This node has said goodbye.
    #[error("this node has said goodbye")]
    Stopped,
}

/// The datagram of a heartbeat.
fn encode_packet(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + CLUSTER_PREFIX_BYTES + body.len());
    bytes.push(HEARTBEAT_VERSION);
    bytes.extend(cluster.0.iter().take(CLUSTER_PREFIX_BYTES));
    bytes.extend_from_slice(body);
    bytes
}

/// A datagram that says nothing but who sent it, and under which epoch.
fn encode_beacon(cluster: ClusterId, sender: NodeId, epoch: u64) -> Vec<u8> {
    let body = (u128::from(sender.0) << 64) | u128::from(epoch);
    encode_packet(cluster, &body.to_be_bytes())
}

/// Who sent the beat that this body is, if it is one, and its epoch: every other body is longer.
fn decode_beacon(body: &[u8]) -> Option<(NodeId, u64)> {
    let body = u128::from_be_bytes(body.try_into().ok()?);
    Some((NodeId((body >> 64) as u64), body as u64))
}

/// The heartbeat in a datagram.
fn decode_packet(bytes: &[u8], cluster: ClusterId) -> Result<&[u8], PacketError> {
    if bytes.len() > PACKET_BYTES_MAX {
        return Err(PacketError::Size(bytes.len()));
    }
    let (version, rest) = bytes.split_first().ok_or(PacketError::Size(0))?;
    if *version != HEARTBEAT_VERSION {
        return Err(PacketError::Version(*version));
    }
    let (cluster_prefix, body) =
        rest.split_at_checked(CLUSTER_PREFIX_BYTES).ok_or(PacketError::Size(bytes.len()))?;
    if !cluster.0.starts_with(cluster_prefix) {
        return Err(PacketError::Cluster);
    }
    Ok(body)
}

// Whom connections reach. Where heartbeats do not get through, connections say who answers.
//
// A member that heartbeats call down answers all the same while connections stand both ways: it has welcomed this node,
// and has found the way here itself. When heartbeats end, connections count only if they are made again: what still
// stands may be all that is left of a machine that is gone.
//
// Heartbeats could also travel as frames, and would find a silent machine sooner; but a member of an earlier version closes the
// connection on a frame that it does not know. The price: without datagrams a process that ends is found out at once, a machine
// that vanishes only when its connections are given up, after 24 s.

/// Which connections stand. Those of ids that are no members yet are among them: who comes may dial first.
#[derive(Default)]
pub(crate) struct PeerConnections {
    by_peer: BTreeMap<NodeId, ConnectionState>,
}

#[derive(Clone, Copy, Default)]
struct ConnectionState {
    /// This node's own connection, on which its frames leave.
    outbound: bool,
    /// The other one's, on which its frames come.
    inbound: bool,
    /// Whether a long repair moves over them.
    transferring: bool,
}

impl PeerConnections {
    /// What is true of a member of which heartbeats say this.
    fn effective_state(&self, node: NodeId, heartbeat_state: LivenessState) -> LivenessState {
        let is_bidirectional =
            || self.by_peer.get(&node).is_some_and(|connection| connection.outbound && connection.inbound);
        if heartbeat_state == LivenessState::Down && is_bidirectional() {
            LivenessState::Alive
        } else {
            heartbeat_state
        }
    }

    /// The connections that stand now prove nothing any more, unless a repair moves over them.
    fn invalidate(&mut self, node: NodeId) {
        if self.by_peer.get(&node).is_some_and(|connection| !connection.transferring) {
            self.by_peer.remove(&node);
        }
    }

    fn set(&mut self, node: NodeId, outbound: bool, is_open: bool) {
        let connection = self.by_peer.entry(node).or_default();
        *(if outbound { &mut connection.outbound } else { &mut connection.inbound }) = is_open;
        if !connection.outbound && !connection.inbound {
            self.by_peer.remove(&node);
        }
    }
}

impl Liveness {
    /// A connection stands: the one that this node has dialed, or the other one's. Where no heartbeat has come from there this
    /// node announces itself.
    pub fn handle_connected(&mut self, now: Now, node: NodeId, outbound: bool) {
        self.update_connection(now, node, outbound, true);
        if self.members.get(&node).is_some_and(|liveness| liveness.state == LivenessState::Down) {
            self.announce_to(now, node);
        }
    }

    /// That connection has ended. Where a process has ended its connections tell first: so the member is probed at once, unless
    /// it is heard of.
    pub fn handle_disconnected(&mut self, now: Now, node: NodeId, outbound: bool) {
        self.update_connection(now, node, outbound, false);
        self.probe_soon(now, node);
    }

    /// Part of a long repair has arrived from the member, which takes connections both ways. Until [`Liveness::finish_transfer`] the
    /// member counts as alive even if its heartbeats fail.
    pub fn record_transfer(&mut self, now: Now, node: NodeId) {
        self.update_connection(now, node, true, true);
        self.update_connection(now, node, false, true);
        self.connections.by_peer.entry(node).or_default().transferring = true;
    }

    /// The repair with the member has ended.
    pub fn finish_transfer(&mut self, node: NodeId) {
        if let Some(connection) = self.connections.by_peer.get_mut(&node) {
            connection.transferring = false;
        }
    }

    /// Whether a connection with it stands, either way.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.connections.by_peer.contains_key(&node)
    }

    /// Since when a member answers by its connections alone; none where heartbeats get through, or nothing does.
    pub fn connection_only_since(&self, node: NodeId) -> Option<Duration> {
        let liveness = self.members.get(&node).filter(|liveness| liveness.state == LivenessState::Down)?;
        (self.state(node) != LivenessState::Down).then_some(liveness.since)
    }

    fn update_connection(&mut self, now: Now, node: NodeId, outbound: bool, is_open: bool) {
        let before = self.state(node);
        self.connections.set(node, outbound, is_open);
        let after = self.state(node);
        if let Some(liveness) = self.members.get_mut(&node).filter(|_| before != after) {
            liveness.since = now.mono;
            self.output.changes.push((node, after));
        }
    }
}

// What is let through of a packet: what is behind believes in everyone it hears of.

impl Liveness {
    /// Decodes a packet: refuses those that are not between members, and takes out news
    /// about ids that are no members and about earlier epochs of this node.
    fn filter_packet(&self, mut body: &[u8]) -> Result<FilteredPacket, PacketError> {
        let malformed = |_| PacketError::Malformed;
        let mut codec = PostcardCodec;
        let header: Header<Identity> = codec.decode_header(&mut body).map_err(malformed)?;
        self.check_header(&header)?;
        let mut max_local_epoch = header.dst.epoch;
        let mut accepted_updates: Vec<Member<Identity>> = Vec::new();
        if let Some((count, mut updates)) = body.split_first_chunk::<2>() {
            for _ in 0..u16::from_be_bytes(*count) {
                let member: Member<Identity> = codec.decode_member(&mut updates).map_err(malformed)?;
                let id = *member.id();
                if id.node == self.local_id {
                    max_local_epoch = max_local_epoch.max(id.epoch);
                }
                if id == *self.foca.identity() || self.members.contains_key(&id.node) {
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
        for member in &accepted_updates {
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
            overflow_updates: accepted_updates.split_off(encoded_count.into()),
            header,
            max_local_epoch,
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
        // A third party is only ever another member: else this node could be made to send to anybody.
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

/// What may be seen of a packet.
pub(crate) struct FilteredPacket {
    bytes: Vec<u8>,
    /// News for which there is no room in `bytes`: foca takes nothing longer than it makes, and earlier versions made more.
    overflow_updates: Vec<Member<Identity>>,
    header: Header<Identity>,
    /// The greatest epoch by which the packet shows that this node is known.
    max_local_epoch: u64,
    /// The sender says of itself that it is down.
    is_goodbye: bool,
}

/// An id as eight bytes, whatever its value.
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
