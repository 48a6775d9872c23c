//! One member of a cluster as a state machine: events in, actions out.
//!
//! No clock, no socket, no task, no thread: [`Core::handle`] is the one entry point. It is handed the
//! instant, the store to read from and the clock to stamp with, mutates once, and returns all there is
//! to do, in order. The store is read here and written only by actions. The same code runs under a
//! driver on tokio and under a simulator.
//!
//! | file | what it holds |
//! |---|---|
//! | `event` | what comes in, what goes out |
//! | `membership` | who belongs and who answers: memberships, heartbeats, goodbyes |
//! | `joining` | letting in a node that asks to join |
//! | `eviction` | removing a member that is down, by promises |
//! | `leaving` | leaving the cluster, and what a removed member does with what only it may hold |
//! | `anti_entropy` | the frames, steps and outcomes of sessions |
//! | `forgetting` | summary vectors, the watermark and the horizon |
//! | `publishing` | when this node publishes its summary vector |
//! | `validation` | whether this node holds what the others count on |
//! | `evidence` | since when members are proven to hold the same |
//! | `rumors` | spreading and taking news |
//! | `quorum` | what clients want of several members, and answers to those of others |
//! | `status` | what people see, and how much there is of all that has a bound |

mod anti_entropy;
mod event;
mod eviction;
mod evidence;
mod forgetting;
mod joining;
mod leaving;
mod membership;
mod publishing;
mod quorum;
mod rumors;
mod status;
mod validation;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use event::{Action, Answered, Event, Op, ReadWanted, ReplyId, StoreWanted};
pub use eviction::{EvictRefusal, Evicted};
pub use leaving::{LeaveRefusal, LeavingStatus};
use model::{Hlc, NodeId, WriterId};
use rand::SeedableRng;
use rand::rngs::StdRng;
pub use status::{
    ForgettingStatus, MajorityRepair, MemberStatus, Met, RemovedStatus, Serving, SessionStatus, Status,
    WaitsWhy,
};
use storage::{Seq, Store};

use crate::bootstrap::WireVersions;
use crate::clock::{ExpiryTime, NeedReservation, Now, Skew};
pub use crate::core::leaving::Known;
pub use crate::core::status::Bounded;
use crate::governor::GovernorConfig;
use crate::liveness::{Liveness, LivenessConfig};
use crate::membership::{Contact, IDS_MAX, MembershipVersion};
use crate::meta::Meta;
use crate::repair::RepairScheduler;
use crate::rules::Rules;
use crate::rumor::Rumors;
use crate::session::{AbortReason, SessionConfig, SessionFrame, SessionId};
use crate::wire::{Frame, WIRE_VERSION};

/// How the protocol is paced.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// Members a rumor is pushed to in a round, 1 to 64; 0 switches rumors off.
    pub fanout: usize,
    /// Anti-entropy.
    pub sessions: SessionConfig,
    /// Heartbeats.
    pub liveness: LivenessConfig,
    /// How fast repair may go.
    pub governor: GovernorConfig,
    /// Whether watermark and horizon rise by what members publish. Without, deletes are remembered for ever.
    pub forgets_deletes: bool,
    /// How long a purged tombstone stays on the disk after it has left the tree; longer than a session may last.
    pub grace: Duration,
    /// From so many ids on, removed ones included, the membership forgets those that were removed. Late, since a program that cannot
    /// forget may never agree with the others on who is a member.
    pub ids_kept: usize,
    /// What this program speaks: a node that speaks nothing of it is not let in.
    pub wire: WireVersions,
    /// All of them, outside of the simulator.
    pub rules: Rules,
}

impl Default for CoreConfig {
    fn default() -> Self {
        Self {
            fanout: 4,
            sessions: SessionConfig::default(),
            liveness: LivenessConfig::default(),
            governor: GovernorConfig::default(),
            forgets_deletes: true,
            grace: Duration::from_secs(600),
            ids_kept: IDS_MAX / 4 * 3,
            wire: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
            rules: Rules::default(),
        }
    }
}

/// The hybrid logical clock, as the core needs it: shared with the coordinators of client writes.
pub trait Time {
    /// A new timestamp; none while no reservation for it is on disk.
    fn tick(&self, wall_ms: u64) -> Option<Hlc>;
    /// A new timestamp above `seen`, unless that lies too far ahead.
    ///
    /// # Errors
    /// A reservation must be on disk first.
    fn stamp(&self, seen: Hlc, wall_ms: u64) -> Result<Hlc, NeedReservation>;
    /// Learns of a timestamp made elsewhere.
    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew;
    /// Makes all later timestamps lie above one that an earlier incarnation of this node may have published.
    fn start_above(&self, at: Hlc);
    /// The time by which values expire, where the horizon stands there.
    fn expiry(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime;
}

/// What is lent to the core while it handles one event.
#[derive(Clone, Copy)]
pub struct Env<'a> {
    /// The instant.
    pub now: Now,
    /// The store, to read from.
    pub store: &'a Store,
    /// The clock, to stamp with.
    pub time: &'a dyn Time,
}

/// What this node knows of another member beyond the membership; forgotten at a restart.
#[derive(Clone, Debug, Default)]
struct Peer {
    incarnation: Option<WriterId>,
    /// The incarnation before this one.
    left: Option<WriterId>,
    behind: Option<bool>,
    root: Option<merkle::RangeDigest>,
    /// The log has said that it passed on timestamps far ahead, of an unknown writer.
    passed_on_skew: bool,
    introduced: bool,
    up: bool,
    /// No session with it was completed since it came or returned.
    returned: bool,
    /// It left a probe unanswered, or its connection has ended.
    suspected: bool,
    /// It said goodbye: that it is down is no news.
    said_goodbye: bool,
    /// Its program knows memberships that have forgotten who was removed.
    forgets: bool,
}

/// One member.
pub struct Core {
    config: CoreConfig,
    meta: Meta,
    /// Where this node is reached in this incarnation.
    here: Contact,
    rng: StdRng,
    liveness: Liveness,
    peers: BTreeMap<NodeId, Peer>,
    /// How far the timestamps of each writer lay ahead of this node's clock, where that was too far.
    skews_ms: BTreeMap<WriterId, u64>,
    live: OnceLock<Arc<[NodeId]>>,
    /// The version of the membership's contacts, once it was needed.
    contacts: OnceLock<MembershipVersion>,
    names: OnceLock<status::Names>,
    repair: RepairScheduler,
    /// The store's last write when it was looked at last.
    noted: Seq,
    /// When the store is to write more of the names that a repair has left waiting.
    maintain_at: Option<Duration>,
    /// Until when this node waits for the first answer of a peer before it serves. None once the wait is over.
    first_answer_by: Option<Duration>,
    /// What running sessions did since the last status.
    progress: bool,
    published: Duration,
    /// What was said last of whether this node serves.
    shown: Option<Serving>,
    rumors: Rumors,
    quorums: quorum::Quorums,
    ranges: quorum::Ranges,
    evictions: eviction::Evictions,
    joining: joining::Joining,
    leaving: leaving::Leaving,
    unreplicated: leaving::Unreplicated,
    forgetting: forgetting::Forgetting,
    evidence: evidence::SyncEvidence,
    news: membership::News,
    ops: BTreeMap<u64, Op>,
    op_last: u64,
    /// The session that is not open here whose frame came last.
    refused: Option<SessionId>,
    /// When members that are down are tried again.
    retry_down_at: Duration,
    /// Members that are tried for a while at an address that the membership does not name, and since when.
    tried_elsewhere: BTreeMap<NodeId, Duration>,
    stopped: Option<String>,
    stopping: bool,
    changed: bool,
    out: VecDeque<Action>,
}

impl Core {
    /// A member that starts an incarnation. `contact` is where it is reached now, stamped with the first timestamp of that
    /// incarnation; `seed` is its randomness.
    pub fn start(
        config: CoreConfig,
        mut meta: Meta,
        contact: Contact,
        seed: u64,
        env: Env<'_>,
    ) -> (Self, Vec<Action>) {
        let mut rng = StdRng::seed_from_u64(seed);
        // What a program that knows nothing of forgetting has kept.
        meta.membership.forget(meta.membership.forgotten(), meta.node);
        let epoch = contact.stamp.millis();
        let liveness = Liveness::new(meta.node, meta.cluster, epoch, seed ^ SWIM, config.liveness.clone());
        let mut repair = RepairScheduler::new(config.sessions, config.governor, env.now.mono, &mut rng);
        repair.set_behind(!meta.caught_up);
        let has_restarted = meta.has_others() && !meta.stability.founded_now;
        let rumors = Rumors::new(meta.node, config.fanout);
        let here = stamped_at_founding(&meta, &contact).unwrap_or_else(|| contact.clone());
        let mut core = Self {
            config,
            meta,
            here,
            rng,
            liveness,
            peers: BTreeMap::new(),
            skews_ms: BTreeMap::new(),
            live: OnceLock::new(),
            contacts: OnceLock::new(),
            names: OnceLock::new(),
            repair,
            noted: env.store.last_assigned_seq(),
            first_answer_by: has_restarted.then_some(env.now.mono + FIRST_ANSWER_WITHIN),
            progress: false,
            published: env.now.mono,
            shown: None,
            rumors,
            quorums: quorum::Quorums::begin(contact.stamp),
            ranges: quorum::Ranges::begin(contact.stamp.as_u64()),
            evictions: eviction::Evictions::default(),
            joining: joining::Joining::default(),
            leaving: leaving::Leaving::default(),
            unreplicated: leaving::Unreplicated::default(),
            forgetting: forgetting::Forgetting::default(),
            evidence: evidence::SyncEvidence::default(),
            news: membership::News::default(),
            ops: BTreeMap::new(),
            op_last: 0,
            refused: None,
            maintain_at: None,
            retry_down_at: env.now.mono + RETRY_DOWN,
            tried_elsewhere: BTreeMap::new(),
            stopped: None,
            stopping: false,
            changed: true,
            out: VecDeque::new(),
        };
        core.begin_forgetting(contact.stamp, env);
        core.begin_membership(env);
        core.begin_leaving(env);
        core.give_up_own_promises();
        core.begin_unreplicated();
        let actions = core.drain(env);
        (core, actions)
    }

    /// Takes in one event; returns what to do, in order.
    pub fn handle(&mut self, event: Event, env: Env<'_>) -> Vec<Action> {
        let is_question = event.is_question();
        match event {
            Event::Wake => {}
            Event::Heartbeat { bytes } => self.heartbeat(&bytes, env),
            Event::Frame { from, incarnation, frame } => self.frame(from, incarnation, frame, env),
            Event::Receiving { peer, bytes } => self.handle_receiving(peer, bytes, env),
            Event::Connected { peer, incarnation, address, forgets } => {
                self.connected(peer, incarnation, address, env);
                let known = self.peers.get_mut(&peer).filter(|known| known.incarnation == Some(incarnation));
                known.into_iter().for_each(|known| known.forgets = forgets);
            }
            Event::Disconnected { peer, dialed } => self.disconnected(peer, dialed, env),
            Event::Wrote { keys } => {
                keys.into_iter().for_each(|key| self.rumors.enqueue(env.now.mono, key, []));
            }
            Event::Stored { op, changed } => self.stored(op, &changed, env),
            Event::Durable { op } => self.durable(op, env),
            Event::Advanced { op, done } => self.store_advanced(op, done, env),
            Event::Forgot { op, done } => self.store_forgot(op, done),
            Event::JoinAsked { reply, request } => self.join_asked(reply, &request, env),
            Event::StoreStopped { reason } => self.store_stopped(reason, env),
            Event::Foreground(window) => {
                self.repair.observe_foreground(env.now.mono, window);
                // What people see of running sessions goes on as often.
                self.changed |= self.repair.is_repairing();
            }
            Event::MembershipHeard { membership } => self.membership_heard(&membership, env),
            Event::RepairWanted { peer } => self.repair_wanted(peer, env),
            Event::LeaveWanted { reply, force } => self.leave_wanted(reply, force, env),
            Event::EvictWanted { reply, target, force } => self.evict_wanted(reply, target, force, env),
            Event::StoreWanted(wanted) => self.store_wanted(*wanted, env),
            Event::ReadWanted(wanted) => self.read_wanted(*wanted, env),
            Event::RangeWanted(wanted) => self.range_wanted(wanted),
            Event::NotWanted { reply } => {
                self.quorums.forget(reply);
                self.ranges.forget(reply);
                self.joining.forget(reply);
            }
            Event::WritesClosed => self.writes_closed(env),
            Event::Stop => self.stop(env),
        }
        // A client waits. What else is due has its own wake.
        if is_question { self.out.drain(..).collect() } else { self.drain(env) }
    }

    /// When [`Event::Wake`] is due at the latest.
    pub fn next_wake(&self) -> Option<Duration> {
        let liveness = self.liveness.next_wake();
        let may_begin = self.may_repair() && self.has_advanced();
        let sessions = if may_begin { self.repair.next_pick() } else { None };
        let timeouts = self.repair.next_wake();
        let rumors = if self.may_spread() { self.rumors.next_wake() } else { None };
        let evidence = self.evidence.save_at();
        let progress = self.publishes_at();
        let first_answer = self.first_answer_by.filter(|_| !self.stopping);
        let retry = (!self.stopping).then_some(self.retry_down_at);
        let (evictions, forgetting) = (self.evictions.next_wake(), self.forgetting_wakes());
        let gone = [self.leaving_wakes(), self.unreplicated.next_wake()].into_iter().flatten().min();
        let protocol =
            [liveness, sessions, timeouts, rumors, evictions, self.joining.next_wake(), forgetting, gone];
        let keeping = [evidence, first_answer, retry, progress, self.news_wakes(), self.quorums.next_wake()];
        protocol.into_iter().chain(keeping).chain([self.maintain_at]).flatten().min()
    }

    /// The durable record as it stands.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// By which version this node calls its membership: publications count under one version only.
    pub fn membership_version(&self) -> MembershipVersion {
        self.forgetting.version
    }

    /// Everything that time and what came before make due, then the latest status.
    fn drain(&mut self, env: Env<'_>) -> Vec<Action> {
        if !self.stopping {
            if self.first_answer_by.is_some_and(|by| by <= env.now.mono) {
                self.end_first_wait();
            }
            self.liveness_due(env);
            self.retry_down(env);
            self.membership_news_due(env);
            self.evictions_due(env);
            self.joins_due(env);
            self.note_writes(env);
            self.forgetting_due(env);
            self.unreplicated_due(env);
            self.leaving_due(env);
            self.sessions_due(env);
            self.maintenance_due(env);
            self.quorums_due(env);
            if self.rumors.next_wake().is_some_and(|at| at <= env.now.mono) {
                self.rumors_due(env);
            }
            self.save_evidence_due(env);
        }
        if self.publishes(env.now.mono) {
            (self.changed, self.progress, self.published) = (false, false, env.now.mono);
            let evidence = self.gather_evidence(env);
            let status = Box::new(self.status(evidence, env.now.mono));
            self.out.push_back(Action::Publish(status));
        }
        self.out.drain(..).collect()
    }

    fn op(&mut self, op: Op) -> u64 {
        self.op_last += 1;
        self.ops.insert(self.op_last, op);
        self.op_last
    }

    fn send(&mut self, to: NodeId, frame: Frame, after: Seq) {
        self.out.push_back(Action::Send { to, frame, after });
    }

    /// Sends what depends on nothing in the store.
    fn say(&mut self, to: NodeId, frame: Frame) {
        self.send(to, frame, Seq::default());
    }

    fn persist(&mut self) {
        self.evidence.mark_saved();
        self.out.push_back(Action::Persist(Box::new(self.meta.clone())));
        self.changed = true;
    }

    fn end_first_wait(&mut self) {
        self.changed |= self.first_answer_by.take().is_some();
    }

    fn store_stopped(&mut self, reason: String, env: Env<'_>) {
        if self.stopped.is_none() {
            tracing::error!(%reason, "the store stopped; this node takes no more writes");
            self.stopped = Some(reason);
            self.end_all_sessions(env);
            self.changed = true;
        }
    }

    fn stop(&mut self, env: Env<'_>) {
        // Else the last writes would be on this disk alone until the node returns.
        self.rumors.hurry(env.now.mono);
        self.rumors_due(env);
        self.save_evidence();
        self.say_goodbye(env);
        self.give_up_requests();
        self.end_all_sessions(env);
        self.maintain_at = None;
        self.stopping = true;
        self.changed = true;
    }
}

/// A member that restarts may have been removed meanwhile, and the writes that it acknowledged would end up in quarantine. So it serves
/// only once a peer has answered, or after this time: a node that is cut off must still start.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Members that are down are told this node's membership, and so where it is, this often: heartbeats alone never reach one
/// that knows a former address.
const RETRY_DOWN: Duration = Duration::from_secs(5);

/// Keeps the heartbeats' random numbers apart from the rest's.
const SWIM: u64 = 0x5357_494d;

/// In a founder's first incarnation what the founding stamped stands: nobody has to hear of another.
fn stamped_at_founding(meta: &Meta, contact: &Contact) -> Option<Contact> {
    let known = meta.membership.contact(meta.node).filter(|_| meta.stability.founded_now);
    known.filter(|known| known.is_same_place(contact)).cloned()
}

// What comes from others, and from the store: to which part of the core it goes.

impl Core {
    /// A frame came: whoever sent it must be a member, as this node is, in the incarnation that it is known to be in.
    fn frame(&mut self, from: NodeId, incarnation: WriterId, frame: Frame, env: Env<'_>) {
        if self.stopping || from == self.meta.node {
            return;
        }
        if self.peers.get(&from).is_some_and(|known| known.left == Some(incarnation)) {
            tracing::debug!(%from, "a frame of an earlier incarnation is refused");
            return;
        }
        // A peer that knows of this node's removal sends that refusal and its membership, and nothing else. The status is made after
        // the membership was merged. Where sessions run, the wait lasts until one has shown whether this disk is a restored backup.
        let is_refusal =
            matches!(frame, Frame::Session { body: SessionFrame::Abort(AbortReason::NotMember), .. });
        if !is_refusal && !self.config.sessions.enabled {
            self.end_first_wait();
        }
        if let Frame::Membership(membership) = frame {
            return self.membership_came(from, &membership, env);
        }
        if let Frame::MembershipIs { members, contacts } = frame {
            return self.membership_is(from, (members, contacts), env);
        }
        // Every frame is checked: data flows only between members of both memberships (H12, H13).
        if !self.both_members(from) {
            return self.stranger(from, &frame);
        }
        if self.peers.entry(from).or_default().incarnation != Some(incarnation) {
            self.new_incarnation(from, incarnation, env);
        }
        match frame {
            Frame::Membership(_) | Frame::MembershipIs { .. } => {}
            Frame::MembershipNews(news) => self.membership_news_came(&news, env),
            Frame::Rumor(rumor) => self.rumor_came(from, rumor, env),
            Frame::RumorAnswer { batch, known } => self.rumors.answered(batch, &known),
            Frame::PromiseAsk(ask) => self.promise_asked(from, ask, env),
            Frame::PromiseAnswer(answer) => self.promise_answered(from, &answer),
            Frame::Session { id, body } => self.session_frame(from, id, body, env),
            Frame::Goodbye => self.goodbye_came(from, env),
            Frame::KeyAsk(asked) => self.key_asked(from, *asked, env),
            Frame::KeyAnswer { number, watermark, answer } => {
                self.key_answered(from, (number, watermark), answer, env);
            }
            Frame::RangeAsk(asked) => self.range_asked(from, asked, env),
            Frame::RangeAnswer { number, held } => self.range_answered(from, number, held),
        }
    }

    /// A frame from a node that is no member here, or came while this node is none.
    fn stranger(&mut self, from: NodeId, frame: &Frame) {
        if let Frame::Session { id, body: SessionFrame::Open(_) } = frame {
            let body = SessionFrame::Abort(AbortReason::NotMember);
            self.say(from, Frame::Session { id: *id, body });
            self.tell_membership(from);
        }
        tracing::debug!(%from, "a frame from a node that is not a member is refused");
    }

    /// What was to be merged is in the store.
    fn stored(&mut self, op: u64, changed: &[bool], env: Env<'_>) {
        match self.ops.remove(&op) {
            Some(Op::Session(id)) => self.session_stored(id, env),
            Some(Op::Rumor { from, batch, answer, told, keys }) => {
                self.rumor_stored((from, batch, answer), told, keys, changed, env);
            }
            Some(Op::Unreplicated) => self.unreplicated_stored(op),
            Some(Op::Shown { from, number, digest, key }) => {
                self.shown_stored((from, number, digest), key, changed.contains(&true), env);
            }
            Some(Op::Keep { from, number, told, key }) => {
                self.keep_stored((from, number), told, key, changed.contains(&true), env);
            }
            Some(Op::Flush(..) | Op::Publish(_) | Op::Kept { .. } | Op::Advance | Op::Forget) | None => {}
        }
    }
}
