//! A machine and the node on it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gossip::bootstrap::{Bootstrap, SeedResult, WireVersions};
use gossip::clock::Now;
use gossip::core::{Core, ReplyId, Status};
use gossip::meta::Meta;
use gossip::policy::outgoing::{Backoff, SendQueue};
use gossip::policy::written_keys::WrittenKeys;
use model::{ClusterId, Context, ContextTokenKey, DigestKey, Dot, Entry, Key, NodeId, WriterId};
use rand::rngs::StdRng;
use storage::{DurabilityWaiters, MemoryEngine, Seq, Store};

use crate::client::ReplicationTarget;
use crate::clock::{NodeClock, WallClock};
use crate::disk::{Disk, MetaFile, SurvivingWrites};
use crate::network::ConnectionId;

/// A machine, by its number from 1 on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostId(pub u16);

impl fmt::Debug for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "h{}", self.0)
    }
}

/// What a node is told on its command line.
#[derive(Clone, Debug)]
pub struct HostSettings {
    /// The node's name.
    pub name: String,
    /// Whom it asks to be let in: addresses, or names that are resolved each time.
    pub seeds: Vec<String>,
    /// Whether it may found a cluster although it has seeds.
    pub can_found: bool,
}

/// A process is to be killed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScheduledCrash {
    /// How many things it does before.
    pub(crate) actions_remaining: u16,
    pub(crate) surviving: SurvivingWrites,
    /// How long it is off then.
    pub(crate) downtime: Duration,
}

/// A machine.
pub(crate) struct Host {
    pub(crate) settings: HostSettings,
    pub(crate) address: String,
    pub(crate) move_count: u32,
    pub(crate) disk: Disk,
    pub(crate) wall_clock: WallClock,
    pub(crate) state: HostState,
    /// Goes up with each start of a process and each incarnation: what was meant for an earlier one finds nobody.
    pub(crate) epoch: u64,
    /// Handles nothing before this.
    pub(crate) paused_until: Duration,
    /// It is killed soon.
    pub(crate) scheduled_crash: Option<ScheduledCrash>,
    /// Its node ended by itself and an operator would have to look.
    pub(crate) exit_reason: Option<String>,
    /// It has left its cluster, and others hold all that it held.
    pub(crate) handed_off: bool,
    pub(crate) rng: StdRng,
    /// The wire versions that its program speaks.
    pub(crate) wire_versions: WireVersions,
    /// The incarnation that goes on although a record was lost: where that rule is switched off.
    pub(crate) reused_incarnation: Option<WriterId>,
    /// Its cluster was formed with it as a member, and it has not started yet: its disk is not an old one.
    pub(crate) is_preformed: bool,
}

/// What the node on a machine is.
pub(crate) enum HostState {
    Down,
    Bootstrap(Box<BootstrappingNode>),
    Member(Box<Member>),
}

/// A node without a cluster.
pub(crate) struct BootstrappingNode {
    pub(crate) bootstrap: Bootstrap,
    pub(crate) started_at: Duration,
    pub(crate) timer_deadline: Option<Duration>,
}

/// A member at work.
pub(crate) struct Member {
    pub(crate) core: Core,
    pub(crate) store: Store,
    pub(crate) engine: Arc<MemoryEngine>,
    pub(crate) clock: NodeClock,
    pub(crate) node: NodeId,
    pub(crate) incarnation: WriterId,
    pub(crate) cluster: ClusterId,
    pub(crate) digest_key: DigestKey,
    pub(crate) token_key: ContextTokenKey,
    pub(crate) status: Option<Status>,
    /// The zero of its own time.
    pub(crate) started_at: Duration,
    pub(crate) timer_deadline: Option<Duration>,
    pub(crate) flusher: Flusher,
    pub(crate) outbound: BTreeMap<NodeId, OutboundPeer>,
    pub(crate) inbound: BTreeMap<NodeId, ConnectionId>,
    pub(crate) unannounced_writes: WrittenKeys,
    pub(crate) last_write_notification: Duration,
    /// Merges that run beside the core, each with its number.
    pub(crate) pending_merges: Vec<(u64, Vec<(Key, model::Entry)>)>,
    pub(crate) pending_seed_replies: BTreeMap<ReplyId, u64>,
    pub(crate) last_reply_id: u64,
    pub(crate) started_with_data: bool,
    /// What seeds have answered in the round under way.
    pub(crate) seed_results: Vec<(String, SeedResult)>,
    pub(crate) observed: ObservedState,
}

/// Group commit: one flush at a time, which serves all that wait.
#[derive(Debug, Default)]
pub(crate) struct Flusher {
    /// Everything up to here is durable.
    pub(crate) durable: Seq,
    /// The flush under way: up to where, and how many single writes.
    pub(crate) in_progress: Option<(Seq, usize)>,
    pub(crate) requested: Seq,
    pub(crate) waiters: DurabilityWaiters<Waiter>,
    /// A flush that nobody waits for is on its way.
    pub(crate) background_flush_scheduled: bool,
}

/// Who waits for something to be durable.
#[derive(Clone, Debug)]
pub(crate) enum Waiter {
    /// The core.
    Core(u64),
    /// A client's write: the dot to acknowledge, if it made one, and its key; and what is asked of other members then.
    Client {
        write_id: u64,
        dot: Option<Dot>,
        key: Key,
        changed: bool,
        replication: Option<Box<ReplicationTarget>>,
    },
}

/// What goes out to one peer.
#[derive(Debug, Default)]
pub(crate) struct OutboundPeer {
    pub(crate) address: String,
    pub(crate) queue: SendQueue<Duration>,
    pub(crate) conn: Option<ConnectionId>,
    /// The link is welcomed.
    pub(crate) is_open: bool,
    /// Since when.
    pub(crate) connected_at: Duration,
    pub(crate) is_dialing: bool,
    pub(crate) backoff: Backoff,
    pub(crate) backoff_until: Duration,
    /// When the next attempt begins; none where none is due, or one is under way.
    pub(crate) next_dial_at: Option<Duration>,
    /// The peer has moved since the attempt under way began, or its connection; or has connected to this host.
    pub(crate) skip_backoff: bool,
}

impl OutboundPeer {
    /// Drops what waits.
    pub(crate) fn clear_queue(&mut self) {
        self.queue.discard_generation(self.queue.generation());
    }

    /// Its connection is no more. The next attempt comes after this share of the pause that is due.
    pub(crate) fn handle_disconnect(&mut self, now: Duration, jitter: f64) {
        self.clear_queue();
        self.backoff.record_disconnect(if self.is_open {
            now.saturating_sub(self.connected_at)
        } else {
            Duration::ZERO
        });
        let delay = self.backoff.next_delay(jitter);
        self.backoff_until = if std::mem::take(&mut self.skip_backoff) { now } else { now + delay };
        (self.conn, self.is_open, self.is_dialing) = (None, false, false);
    }
}

/// What the checkers last saw in this member's store.
#[derive(Debug, Default)]
pub(crate) struct ObservedState {
    pub(crate) entries: BTreeMap<Key, Entry>,
    pub(crate) root: merkle::RangeDigest,
    pub(crate) tombstones: u64,
    /// What every member held when this node came without its data: it must hold that before it answers.
    pub(crate) required_dots: BTreeMap<Key, BTreeSet<Dot>>,
    /// What tombstones had seen that this incarnation took off its disk.
    pub(crate) purged: BTreeMap<Key, Context>,
}

impl Host {
    pub(crate) fn member(&self) -> Option<&Member> {
        match &self.state {
            HostState::Member(member) => Some(member),
            _ => None,
        }
    }

    pub(crate) fn member_mut(&mut self) -> Option<&mut Member> {
        match &mut self.state {
            HostState::Member(member) => Some(member),
            _ => None,
        }
    }

    /// The member's record on disk.
    pub(crate) fn stored_meta(&self) -> Option<Rc<Meta>> {
        self.disk.files.borrow().meta.as_ref().map(MetaFile::meta)
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(self.state, HostState::Down)
    }
}

impl Member {
    pub(crate) fn now(&self, now: Duration, wall_clock: &WallClock) -> Now {
        Now { mono: now.saturating_sub(self.started_at), wall_ms: wall_clock.unix_ms(now) }
    }

    /// Whether something may leave that rests on this write.
    pub(crate) fn is_durable(&self, seq: Seq) -> bool {
        seq <= self.flusher.durable
    }
}

/// The context of an entry that may be none.
pub(crate) fn context_of(entry: Option<&Entry>) -> Context {
    entry.map(|entry| entry.context().clone()).unwrap_or_default()
}
