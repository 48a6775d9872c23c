//! The state of a simulated machine (a host) and of the node that runs on it.
//!
//! The *core* is the node's protocol state machine. It returns *actions*, which the simulator executes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use gossip::backoff::Backoff;
use gossip::bootstrap::{Bootstrap, SeedResult, SeedRotation, WireVersions};
use gossip::clock::Now;
use gossip::core::{Core, ReplyId, Status};
use gossip::meta::Meta;
use gossip::policy::outgoing::SendQueue;
use gossip::policy::written_keys::WrittenKeys;
use model::{ClusterId, Context, ContextTokenKey, DigestKey, Dot, Entry, Key, NodeId, WriterId};
use rand::rngs::StdRng;
use storage::{DurabilityWaiters, MemoryEngine, Seq, Store};

use crate::clock::{NodeClock, WallClock};
use crate::decisions::MemberDecisions;
use crate::digest_reads::DigestRpc;
use crate::disk::{Disk, MetaFile, SurvivingWrites};
use crate::ledger::Receipt;
use crate::network::ConnectionId;
use crate::write_host::{MemberWrites, UnsentBatch};
use crate::writes::AppliedChange;

/// Identifies a host. Numbering starts at 1.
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

/// The command-line settings of a simulated node.
#[derive(Clone, Debug)]
pub struct HostSettings {
    /// The node's name.
    pub name: String,
    /// The seed nodes through which the node joins: addresses, or host names that are resolved on every
    /// attempt.
    pub seeds: Vec<String>,
    /// Whether a node that has seeds may create a new cluster. A node without seeds always creates one.
    pub can_create_cluster_despite_seeds: bool,
}

/// A crash that will interrupt the node while it executes the core's actions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScheduledCrash {
    /// The number of actions that the node executes before the crash.
    pub(crate) actions_remaining: u16,
    pub(crate) surviving_writes: SurvivingWrites,
    /// The time between the crash and the restart.
    pub(crate) downtime: Duration,
}

/// A simulated machine. Its disk and wall clock outlive the node's process.
pub(crate) struct Host {
    pub(crate) settings: HostSettings,
    pub(crate) address: String,
    pub(crate) address_change_count: u32,
    pub(crate) disk: Disk,
    pub(crate) wall_clock: WallClock,
    pub(crate) state: HostState,
    /// Incremented whenever a process or an incarnation starts or ends. An incarnation is one run of a member
    /// under one writer ID. Events that carry an older epoch are dropped.
    pub(crate) epoch: u64,
    /// The host's events are deferred until this time.
    pub(crate) paused_until: Duration,
    pub(crate) scheduled_crash: Option<ScheduledCrash>,
    /// The reason for the node's exit, if the exit requires an operator's intervention. The simulator does
    /// not restart such a node.
    pub(crate) permanent_exit_reason: Option<String>,
    /// Whether the node has left its cluster after handing over all of its data.
    pub(crate) has_handed_over: bool,
    pub(crate) rng: StdRng,
    /// The wire versions that the installed binary supports.
    pub(crate) wire_versions: WireVersions,
    /// The writer ID of the previous incarnation, if a corrupted record has just ended that incarnation. The
    /// next incarnation clears this field.
    pub(crate) writer_before_data_loss: Option<WriterId>,
    /// Whether the test setup wrote the node's membership directly to its disk. The node can then trust that
    /// the disk is not a restored backup. The first start clears this flag.
    pub(crate) has_prepopulated_disk: bool,
}

/// The lifecycle state of the node on a host.
pub(crate) enum HostState {
    Down,
    Bootstrap(Box<BootstrappingNode>),
    Member(Box<Member>),
}

/// A node that has not joined or created a cluster yet.
pub(crate) struct BootstrappingNode {
    pub(crate) bootstrap: Bootstrap,
    pub(crate) started_at: Duration,
    pub(crate) timer_deadline: Option<Duration>,
}

/// A running cluster member.
pub(crate) struct Member {
    /// The production protocol state machine.
    pub(crate) core: Core,
    pub(crate) store: Arc<Store>,
    pub(crate) quotas: Rc<requests::quotas::Quotas>,
    pub(crate) engine: Arc<MemoryEngine>,
    pub(crate) clock: Rc<NodeClock>,
    pub(crate) node: NodeId,
    /// The writer ID of the current incarnation.
    pub(crate) incarnation: WriterId,
    pub(crate) cluster: ClusterId,
    pub(crate) digest_key: DigestKey,
    pub(crate) context_token_key: ContextTokenKey,
    pub(crate) status: Option<Rc<Status>>,
    /// The simulated time at which the member's monotonic clock reads zero.
    pub(crate) started_at: Duration,
    pub(crate) timer_deadline: Option<Duration>,
    pub(crate) flusher: Flusher,
    pub(crate) outbound: BTreeMap<NodeId, OutboundPeer>,
    pub(crate) inbound: BTreeMap<NodeId, ConnectionId>,
    /// The keys that clients have written and that the core has not been told about yet.
    pub(crate) written_keys: WrittenKeys,
    /// The time at which the core was last told about written keys.
    pub(crate) last_write_notification: Duration,
    /// The merges that run concurrently with the core, each with its operation ID.
    pub(crate) pending_merges: Vec<(u64, gossip::repair::session::LoadInput)>,
    /// The join requests that the core has not answered yet. Maps each reply ID to the simulator's request
    /// ID.
    pub(crate) pending_join_requests: BTreeMap<ReplyId, u64>,
    pub(crate) last_reply_id: u64,
    /// Whether this is the first incarnation after a process restart that found member metadata on disk. Only
    /// in that incarnation does the node exit if its seeds belong to another cluster.
    pub(crate) is_process_restart: bool,
    pub(crate) seed_rotation: SeedRotation,
    /// The number of seeds in the current polling round, and their responses so far.
    pub(crate) polled_seed_count: usize,
    pub(crate) seed_results: Vec<(String, SeedResult)>,
    pub(crate) decisions: MemberDecisions,
    pub(crate) writes: MemberWrites,
    pub(crate) observed_store: ObservedState,
    /// The records that [`crate::hints::HintFault::Copy`] has saved.
    pub(crate) earlier_records: storage::Batch,
}

/// The group commit state. One flush runs at a time, and it serves all waiters whose writes it covers.
#[derive(Debug, Default)]
pub(crate) struct Flusher {
    /// All writes up to this sequence number are durable.
    pub(crate) durable_seq: Seq,
    /// The running flush: the last sequence number that it covers, and the number of engine writes that it
    /// flushes.
    pub(crate) in_progress: Option<(Seq, usize)>,
    /// The highest sequence number for which a flush was requested.
    pub(crate) requested_seq: Seq,
    pub(crate) waiters: DurabilityWaiters<Waiter>,
    /// Whether a `SimEvent::BackgroundFlush` is queued.
    pub(crate) background_flush_scheduled: bool,
}

/// A party that waits for a write to become durable.
#[derive(Debug)]
pub(crate) enum Waiter {
    /// The core, with the ID of its operation.
    Core(u64),
    /// The response to a peer's digest read (the fast path of a quorum read).
    DigestResponse(Box<DigestRpc>),
    /// The ledger's record of a write that other members must store too.
    Change(Rc<AppliedChange>),
    /// A request of the write pipeline.
    Batch(Box<UnsentBatch>),
    /// A future of the write pipeline.
    Task(oneshot::Sender<()>),
}

/// The send queue and the outbound connection for one peer.
#[derive(Debug, Default)]
pub(crate) struct OutboundPeer {
    pub(crate) address: String,
    pub(crate) queue: SendQueue<Duration>,
    pub(crate) conn: Option<ConnectionId>,
    /// Whether the handshake has completed.
    pub(crate) is_open: bool,
    /// The time at which the handshake completed.
    pub(crate) connected_at: Duration,
    pub(crate) is_dialing: bool,
    pub(crate) backoff: Backoff,
    pub(crate) backoff_until: Duration,
    /// The time of the next dial attempt. `None` if no attempt is scheduled, or if one is in progress.
    pub(crate) next_dial_at: Option<Duration>,
    /// Whether the next dial attempt starts without backoff. This is set when the peer changes its address or
    /// connects to this host, but this host cannot redial yet because it is already dialing or connected.
    pub(crate) skip_backoff: bool,
}

impl OutboundPeer {
    /// Discards all queued frames.
    pub(crate) fn clear_queue(&mut self) {
        self.queue.discard_generation(self.queue.generation());
    }

    /// Resets the state after the connection closed, and starts a backoff that is scaled by `jitter`.
    pub(crate) fn handle_disconnect(&mut self, now: Duration, jitter: f64) {
        self.clear_queue();
        self.backoff.reset_if_long_lived(if self.is_open {
            now.saturating_sub(self.connected_at)
        } else {
            Duration::ZERO
        });
        let delay = self.backoff.next_delay(jitter);
        self.backoff_until = if std::mem::take(&mut self.skip_backoff) { now } else { now + delay };
        (self.conn, self.is_open, self.is_dialing) = (None, false, false);
    }
}

/// A copy of a member's store. The invariant checks update it after each step and compare it with the store.
#[derive(Debug, Default)]
pub(crate) struct ObservedState {
    pub(crate) entries: BTreeMap<Key, Entry>,
    pub(crate) root: merkle::RangeDigest,
    pub(crate) tombstone_count: u64,
    /// The IDs (dots) of the writes that a node which started without its data must regain before it serves
    /// clients. These are the writes that every other member had when the node started.
    pub(crate) required_dots: BTreeMap<Key, BTreeSet<Dot>>,
    /// The start of this incarnation, or the last time at which it reached no majority. `None` once it has been ready since.
    pub(crate) away_until: Option<Duration>,
    /// The contexts of the tombstones that this incarnation has purged from its disk.
    pub(crate) purged_contexts: BTreeMap<Key, Context>,
    /// The writes that the node has applied, each with the position in the store that makes it durable.
    pub(crate) unflushed_applied_writes: Vec<(Seq, (Dot, Receipt))>,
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

    /// Returns the member metadata that is on the disk.
    pub(crate) fn stored_meta(&self) -> Option<Rc<Meta>> {
        self.disk.files.borrow().meta.as_ref().map(MetaFile::meta)
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(self.state, HostState::Down)
    }
}

impl Member {
    /// Converts the simulated time `now` to the readings of this member's clocks.
    pub(crate) fn now(&self, now: Duration, wall_clock: &WallClock) -> Now {
        Now { mono: now.saturating_sub(self.started_at), wall_ms: wall_clock.unix_ms(now) }
    }

    /// Returns whether the write with this sequence number has been flushed.
    pub(crate) fn is_durable(&self, seq: Seq) -> bool {
        seq <= self.flusher.durable_seq
    }
}

/// Returns the entry's context, or an empty context if there is no entry.
pub(crate) fn context_of(entry: Option<&Entry>) -> Context {
    entry.map(|entry| entry.context().clone()).unwrap_or_default()
}
