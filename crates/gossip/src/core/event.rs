//! What comes into the core and what goes out of it.

use std::time::Duration;

use bytes::Bytes;
use model::{ClientContext, Entry, Hlc, HowMany, Key, NodeId, SpanRef, WriterId};
use storage::{GcBounds, Seq};

use crate::governor::ForegroundLoad;
use crate::membership::Membership;
use crate::meta::Meta;
use crate::quorum::QuorumError;
use crate::ranges::{RangeQuery, RangeSummary};
use crate::session::SessionId;
use crate::wire::Frame;

use super::{EvictError, EvictionResult, LeaveError, Status};

/// Names a request to join, an operator's or a client's, while its answer is awaited; the driver's own number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplyId(pub u64);

/// Something that happened.
#[derive(Debug)]
pub enum Event {
    /// The time of [`super::Core::next_deadline`] has come.
    Wake,
    /// A datagram came.
    Heartbeat {
        /// Its bytes.
        bytes: Bytes,
    },
    /// A frame came.
    Frame {
        /// Who sent it.
        from: NodeId,
        /// The incarnation it was sent in.
        incarnation: WriterId,
        /// What it says.
        frame: Frame,
    },
    /// Part of a frame has arrived, and the rest takes its time. It comes about every [`crate::policy::connections::PARTIAL_FRAME_INTERVAL`]
    /// while bytes arrive.
    PartialFrame {
        /// The sender.
        peer: NodeId,
        /// The bytes that have arrived since the last such event or frame.
        bytes: u64,
    },
    /// A connection with a peer stands, in one of the two directions.
    Connected {
        /// The peer.
        peer: NodeId,
        /// The incarnation it is in.
        incarnation: WriterId,
        /// Where it says it is reached, if it connected to this node.
        address: Option<String>,
        /// Whether its program knows memberships that have forgotten who was removed.
        supports_gc: bool,
    },
    /// A connection with a peer ended, or none could be made: frames may have been lost.
    Disconnected {
        /// The peer.
        peer: NodeId,
        /// Whether it was this node that had connected.
        dialed: bool,
    },
    /// Clients' writes were coordinated here. They may not be durable: what tells of them waits until they are.
    LocalWrites {
        /// Their keys.
        keys: Vec<Key>,
    },
    /// An [`Action::Merge`] or an [`Action::Quarantine`] is in the store, durable or not.
    Stored {
        /// The action's number.
        op: u64,
        /// For each of its entries, whether the store's is another than before.
        changed: Vec<bool>,
    },
    /// A step of an [`Action::AdvanceGc`] was taken.
    GcAdvanced {
        /// The action's number.
        op: u64,
        /// Whether there is nothing more to do for these marks.
        done: bool,
    },
    /// A step of an [`Action::Purge`] was taken.
    Purged {
        /// The action's number.
        op: u64,
        /// Whether there is nothing more to do for this watermark.
        done: bool,
    },
    /// What an [`Action::AwaitDurable`] waited for is durable.
    Durable {
        /// The action's number.
        op: u64,
    },
    /// The store failed and takes no more writes.
    StoreStopped {
        /// Why.
        reason: String,
    },
    /// A node without a cluster asks to join.
    JoinRequest {
        /// Where the answer goes.
        reply: ReplyId,
        /// Its request, as sent.
        request: Bytes,
    },
    /// A member of the same cluster, asked as a seed, told its membership.
    SeedMembership {
        /// The membership.
        membership: Box<Membership>,
    },
    /// How clients' requests went in the last window; comes four times a second.
    ForegroundLoad(ForegroundLoad),
    /// Somebody asks for a session with this member now, even where anti-entropy is switched off. It begins as soon
    /// as the member answers and neither side repairs with somebody else.
    RepairRequest {
        /// The member.
        peer: NodeId,
    },
    /// An operator wants this node to leave the cluster. Answered at once; how it goes is in the status.
    LeaveRequest {
        /// Where the answer goes.
        reply: ReplyId,
        /// Whether it is to go at once, handing nothing over.
        force: bool,
    },
    /// An operator wants a member to be removed. Answered once that is done or given up, within a few seconds.
    EvictRequest {
        /// Where the answer goes.
        reply: ReplyId,
        /// The member.
        target: NodeId,
        /// Whether it is to be removed at once, asking nobody.
        force: bool,
    },
    /// A client's write is to be stored by several members. Answered once it is, or after its time.
    QuorumWrite(Box<QuorumWrite>),
    /// A client wants to be shown what several members hold, or what it has seen elsewhere. Answered once that is so, or
    /// after its time.
    QuorumRead(Box<QuorumRead>),
    /// A person wants to see what another member holds in a range. Answered when that one has; it may never.
    RangeQuery(RangeQuery),
    /// Nobody waits for this answer any more.
    Cancel {
        /// Which.
        reply: ReplyId,
    },
    /// After an [`Action::CloseWrites`]: no client's write is under way, and none will begin.
    WritesClosed,
    /// The node is to stop: says goodbye. Nothing is done afterwards.
    Stop,
}

impl Event {
    /// Whether it is only about what members hold of a key, or of a range.
    pub(super) fn is_read_request(&self) -> bool {
        match self {
            Self::QuorumRead(_) | Self::RangeQuery(_) | Self::Cancel { .. } => true,
            Self::Frame { frame, .. } => matches!(
                frame,
                Frame::KeyRequest(_)
                    | Frame::KeyResponse { .. }
                    | Frame::RangeRequest(_)
                    | Frame::RangeResponse { .. }
            ),
            _ => false,
        }
    }
}

/// A write that several members are to store. It is durable here.
#[derive(Debug)]
pub struct QuorumWrite {
    /// Where the answer goes.
    pub reply: ReplyId,
    /// The key.
    pub key: Key,
    /// What the write has made of its entry.
    pub entry: Entry,
    /// How many members are to have it, this one counted in; of those that there are when this is taken up.
    pub quorum: HowMany,
    /// How long to wait for them.
    pub timeout: Duration,
    /// The client's span, where it is traced: the others are told.
    pub trace: Option<SpanRef>,
}

/// A read that several members answer.
#[derive(Debug)]
pub struct QuorumRead {
    /// Where the answer goes.
    pub reply: ReplyId,
    /// The key.
    pub key: Key,
    /// What the client has seen of it and must be shown again, or what came after that.
    pub client_context: Option<ClientContext>,
    /// How many members are to answer, this one counted in; as in [`QuorumWrite`].
    pub quorum: HowMany,
    /// How long to wait for them.
    pub timeout: Duration,
    /// As in [`QuorumWrite`].
    pub trace: Option<SpanRef>,
}

/// Something to do, in the order given. Writing the durable record comes before what depends on it.
#[derive(Debug)]
pub enum Action {
    /// Send a datagram; it may be lost.
    SendHeartbeat {
        /// To whom.
        to: NodeId,
        /// Where it is reached, `host:port`.
        address: String,
        /// The datagram, at most 1,400 bytes.
        bytes: Bytes,
    },
    /// Send a frame once everything up to `after` is durable. It may be lost, with [`Event::Disconnected`].
    Send {
        /// To whom.
        to: NodeId,
        /// What to say.
        frame: Frame,
        /// What it may depend on.
        after: Seq,
    },
    /// Answer a request to join.
    RespondToJoin {
        /// Which.
        reply: ReplyId,
        /// The answer's bytes.
        response: Bytes,
    },
    /// Answer an operator or a client.
    Respond {
        /// Which.
        reply: ReplyId,
        /// What.
        response: CoreResponse,
    },
    /// Take no client's write any more, and wait until none is under way; then [`Event::WritesClosed`]. May come twice.
    CloseWrites,
    /// This node has left the cluster, and a member knows it: the process may end.
    NotifyLeft,
    /// Merge entries into the store, then [`Event::Stored`].
    Merge {
        /// Named in the event.
        op: u64,
        /// What to merge.
        entries: Vec<(Key, Entry)>,
        /// Whether it may run beside the core ([`crate::policy::merges`]). Otherwise it is done at once.
        concurrent: bool,
    },
    /// Append these siblings, by key, to the quarantine file, durably; then take them out of the store, where their dots
    /// stay covered; then [`Event::Stored`].
    Quarantine {
        /// Named in the event.
        op: u64,
        /// Entries of the siblings to go, and of nothing else.
        entries: Vec<(Key, Entry)>,
    },
    /// Move the store along to these marks, which are on disk: see `Store::advance_gc`. One step, then
    /// [`Event::GcAdvanced`].
    AdvanceGc {
        /// Named in the event.
        op: u64,
        /// Watermark and horizon.
        gc_bounds: GcBounds,
        /// How much to do at most.
        rows_max: usize,
    },
    /// Take tombstones off the disk that left the tree by this watermark or an earlier one: see `Store::purge_tombstones`. One
    /// step, then [`Event::Purged`].
    Purge {
        /// Named in the event.
        op: u64,
        /// The watermark.
        watermark: Hlc,
        /// How many rows at most.
        rows_max: usize,
    },
    /// Let the store take a step of what it has put off: see `Store::maintain`. No event follows, unless the store stops.
    Maintain,
    /// Wait until everything up to `seq` is durable, by a flush begun later if need be, then [`Event::Durable`].
    AwaitDurable {
        /// Named in the event.
        op: u64,
        /// Up to where.
        seq: Seq,
    },
    /// Put the durable record on disk, before any action after this one. If that fails the node must stop.
    Persist(Box<Meta>),
    /// The same where nothing depends on it: it may fail, and is then tried again with the next record.
    PersistBestEffort(Box<Meta>),
    /// This member is reached here from now on.
    SetAddress {
        /// Who.
        peer: NodeId,
        /// `host:port`.
        address: String,
    },
    /// End the connections with this node.
    Disconnect {
        /// Who.
        peer: NodeId,
        /// Whether it is to be dialed no more.
        permanent: bool,
    },
    /// What people see has changed.
    UpdateStatus(Box<Status>),
}

/// What an operator or a client is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoreResponse {
    /// This node leaves, or has left; or why it does not.
    Leave(Result<(), LeaveError>),
    /// The member was removed; or why it was not.
    Evict(Result<EvictionResult, EvictError>),
    /// So many members as were wanted store the write durably; or why that is not known. It is not undone.
    Write(Result<(), QuorumError>),
    /// What this node holds of the key, now that the others have said what they hold; or why they have not.
    Read(Result<Option<Entry>, QuorumError>),
    /// What the other member holds in the range; none where it cannot say.
    Range(Option<Box<RangeSummary>>),
}

/// What a merge or a flush was for.
#[derive(Debug)]
pub enum PendingOp {
    /// Frames of a session.
    Session(SessionId),
    /// A flush that a session waits for.
    Flush(SessionId, Seq),
    /// A flush after which the own component may be published as this.
    Publish(Hlc),
    /// Moving the store along.
    AdvanceGc,
    /// Taking purged tombstones off the disk.
    Purge,
    /// Putting aside what only this node may hold.
    QuarantineUnreplicated,
    /// What a member has shown of a key, for a client's read.
    ReadResponse {
        /// Who.
        from: NodeId,
        /// This node's number for the request.
        request_id: u64,
        /// The digest of what that member holds.
        digest: u128,
        /// The key.
        key: Key,
    },
    /// What a member wants to be kept for one of its clients.
    ReplicaWrite {
        /// Who.
        from: NodeId,
        /// That member's number for it; 0: no answer is wanted.
        request_id: u64,
        /// Who has it or is sent it, too.
        informed: Vec<NodeId>,
        /// The key.
        key: Key,
    },
    /// A flush after which that member is answered.
    ReplicaWriteFlush {
        /// Who.
        from: NodeId,
        /// That member's number for it.
        request_id: u64,
    },
    /// A rumor.
    Rumor {
        /// Who sent it.
        from: NodeId,
        /// The sender's number for it.
        batch: u64,
        /// Whether the sender wants to know what was no news.
        wants_response: bool,
        /// Who has been told.
        informed: Vec<NodeId>,
        /// The keys, as merged.
        keys: Vec<Key>,
    },
}
