//! The events that the core consumes and the actions that it returns. The core is a state machine. Its
//! caller, the *driver*, delivers the events and performs the actions.
//!
//! Some events and actions concern garbage collection (GC), which has two bounds. The *watermark* is the time
//! up to which every member has every write. The *expiry horizon* is the time up to which expired values can
//! be removed. A tombstone at or below the watermark is first *collected* (removed from the Merkle tree), and
//! later *purged* (deleted from disk).

use std::time::Duration;

use bytes::Bytes;
use merkle::TokenPrefix;
use model::{ClientContext, Entry, Hlc, HowMany, Key, NodeId, SpanRef, WriterId};
use storage::{GcBounds, Seq, SlotRowChanges};

use crate::capabilities::Capabilities;
use crate::membership::Membership;
use crate::meta::Meta;
use crate::quorum::{BatchItems, KeyPage, KeyResults, QuorumError};
use crate::ranges::RangeSummary;
use crate::repair::governor::ForegroundLoad;
use crate::repair::session::{FinishedStep, LoadInput, RepairStep, SessionId};
use crate::wire::Frame;

use super::{
    Decision, DecisionError, DecisionOp, DecisionRequest, EvictError, EvictionResult, LeaveError, Status,
};

/// Identifies a pending request from a joining node, an operator or a client. The driver assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplyId(pub u64);

impl ReplyId {
    /// The core's own requests have this bit, which no ID of the driver reaches.
    const INTERNAL_BIT: u64 = 1 << 63;

    /// Returns the ID of a request that one state machine of the core makes to another.
    pub(super) fn internal(number: u64) -> Self {
        Self(Self::INTERNAL_BIT | number)
    }

    /// The inverse of [`Self::internal`].
    pub(super) fn internal_number(self) -> Option<u64> {
        self.0.checked_sub(Self::INTERNAL_BIT)
    }
}

/// An input to the core.
#[derive(Debug)]
pub enum Event {
    /// The time returned by [`super::Core::next_deadline`] has been reached.
    Wake,
    /// A heartbeat datagram has arrived.
    Heartbeat {
        /// The contents of the datagram.
        bytes: Bytes,
    },
    /// A frame (a protocol message on a connection) has arrived.
    Frame {
        /// The sender.
        from: NodeId,
        /// The sender's incarnation, which changes whenever the sender restarts.
        incarnation: WriterId,
        /// The decoded frame.
        frame: Frame,
    },
    /// Part of a frame has arrived. The driver sends this event about every
    /// [`crate::policy::connections::PARTIAL_FRAME_REPORT_INTERVAL`] while it receives a slow frame.
    PartialFrame {
        /// The sender.
        peer: NodeId,
        /// The number of bytes that have arrived since the last such event or complete frame.
        bytes: u64,
    },
    /// An inbound or outbound connection with a peer was established.
    Connected {
        /// The peer.
        peer: NodeId,
        /// The peer's incarnation.
        incarnation: WriterId,
        /// The peer's advertised address, if the connection is inbound.
        address: Option<String>,
        /// The capabilities that both sides support.
        capabilities: Capabilities,
    },
    /// A connection with a peer was closed or could not be established. Frames may have been lost.
    Disconnected {
        /// The peer.
        peer: NodeId,
        /// Whether the connection was outbound.
        is_outbound: bool,
    },
    /// This node has coordinated client writes. The writes may not be durable yet. A frame that contains them
    /// is sent only after they are durable.
    LocalWrites {
        /// The keys that were written.
        keys: Vec<Key>,
    },
    /// The store has applied an [`Action::Merge`], an [`Action::Load`] or an [`Action::Quarantine`]. The result
    /// may not be durable yet.
    Stored {
        /// The ID of the action.
        op: u64,
        /// For each entry of the action, whether it changed the stored entry.
        changed: Vec<bool>,
    },
    /// An [`Action::RunRepairStep`] has completed.
    RepairStepFinished(Box<FinishedStep>),
    /// One step of an [`Action::AdvanceGc`] has completed.
    GcAdvanced {
        /// The ID of the action.
        op: u64,
        /// Whether the store has reached the requested bounds.
        done: bool,
    },
    /// One step of an [`Action::Purge`] has completed.
    Purged {
        /// The ID of the action.
        op: u64,
        /// Whether all tombstones up to the requested watermark are purged.
        done: bool,
    },
    /// The writes that an [`Action::AwaitDurable`] waited for are durable.
    Durable {
        /// The ID of the action.
        op: u64,
    },
    /// The store has failed and no longer accepts writes.
    StoreStopped {
        /// A description of the failure.
        reason: String,
    },
    /// A node requests to join the cluster.
    JoinRequest {
        /// The ID to use in the response.
        reply: ReplyId,
        /// The encoded request.
        request: Bytes,
        /// See [`crate::bootstrap::JoinRequest::is_address_verified_by`].
        is_address_verified: bool,
    },
    /// A seed in the same cluster has responded with its membership.
    SeedMembership {
        /// The seed's membership.
        membership: Box<Membership>,
    },
    /// The client load during the last measurement window. The driver sends it most often during a repair.
    ForegroundLoad(ForegroundLoad),
    /// Whether followers replicate from this node. Their staleness includes the age of this node's sessions,
    /// so the node does not slow its sessions down while it has followers.
    HasFollowers(bool),
    /// A request for an anti-entropy session with a member. It is honoured even if periodic sessions are
    /// disabled. The session starts as soon as the member is reachable and neither side is busy with other
    /// repairs.
    RepairRequest {
        /// The member to repair with.
        peer: NodeId,
    },
    /// An operator requests that this node leave the cluster. The core responds immediately and reports
    /// progress in the status.
    LeaveRequest {
        /// The ID to use in the response.
        reply: ReplyId,
        /// Whether to leave immediately, without handing over any data.
        force: bool,
    },
    /// An operator requests the removal of a member. The core responds within a few seconds, when the
    /// eviction has succeeded or failed.
    EvictRequest {
        /// The ID to use in the response.
        reply: ReplyId,
        /// The member to remove.
        target: NodeId,
        /// Whether to remove the member immediately, without the agreement of a majority.
        force: bool,
    },
    /// A client requests a quorum read, or a read that must reflect the writes that it has already seen. The
    /// core responds on success or timeout.
    QuorumRead(Box<QuorumRead>),
    /// A quorum must confirm some keys. The core responds with [`CoreResponse::Batch`].
    QuorumBatch(Box<QuorumBatch>),
    /// A majority must decide these requests. The core responds to each on success or timeout.
    Decide(Vec<DecisionRequest>),
    /// An operator requests another member's summary of a range of key hashes. If that member does not
    /// respond, the core never responds either, so the caller needs its own timeout.
    RangeQuery(RangeQuery),
    /// The caller no longer waits for the response to a request.
    Cancel {
        /// The ID of the request.
        reply: ReplyId,
    },
    /// An [`Action::CloseWrites`] has completed: no client write is in flight, and none will start.
    WritesClosed,
    /// The node is shutting down. The core notifies its peers and does no further work.
    Stop,
}

impl Event {
    /// Returns whether the core can skip checking its timers after this event. Cancellations skip the check.
    /// Quorum reads, range queries and all quorum frames also skip it to reduce their latency.
    pub(super) fn can_skip_poll(&self) -> bool {
        match self {
            Self::QuorumRead(_) | Self::Decide(_) | Self::RangeQuery(_) | Self::Cancel { .. } => true,
            Self::Frame { frame, .. } => matches!(
                frame,
                Frame::KeyRequest(_)
                    | Frame::KeyResponse { .. }
                    | Frame::BatchRequest(_)
                    | Frame::BatchResponse { .. }
                    | Frame::BatchEntries(_)
                    | Frame::BatchKeys(_)
                    | Frame::VoteRequest(_)
                    | Frame::VoteResponse(_)
                    | Frame::RangeRequest(_)
                    | Frame::RangeResponse { .. }
            ),
            _ => false,
        }
    }
}

/// A read that needs responses from other members.
#[derive(Debug)]
pub struct QuorumRead {
    /// The ID to use in the response.
    pub reply: ReplyId,
    /// The key to read.
    pub key: Key,
    /// The writes that the client has already seen. The result must include or supersede them.
    pub client_context: Option<ClientContext>,
    /// The consistency level: the number of members that must respond, including this node. A level
    /// such as "quorum" is converted to a number using the membership at the start of the request.
    pub quorum: HowMany,
    /// The longest time to wait for the quorum.
    pub timeout: Duration,
    /// The tracing span of the client's request, if it is traced. The span is propagated to the replicas.
    pub trace: Option<SpanRef>,
}

/// Writes that are durable on this node, or digests or contexts of its entries. The other fields are those of [`QuorumRead`].
#[derive(Debug)]
pub struct QuorumBatch {
    pub reply: ReplyId,
    /// At least one item, and no more than fit into a frame.
    pub items: BatchItems,
    pub quorum: HowMany,
    pub timeout: Duration,
    pub trace: Option<SpanRef>,
}

/// An operator's request to compare a range on this member with the same range on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeQuery {
    /// Identifies the caller that is waiting for the result.
    pub reply: ReplyId,
    pub peer: NodeId,
    pub prefix: TokenPrefix,
}

/// An instruction to the driver, which must execute actions in order. The core persists its state before any
/// action that depends on that state.
#[derive(Debug)]
pub enum Action {
    /// Sends a heartbeat datagram, which may be lost.
    SendHeartbeat {
        /// The recipient.
        to: NodeId,
        /// The recipient's address, as `host:port`.
        address: String,
        /// The datagram, at most 1,400 bytes.
        bytes: Bytes,
    },
    /// Sends a frame once all writes up to `required_seq` are durable. If the frame may have been lost, the
    /// driver reports [`Event::Disconnected`].
    Send {
        /// The recipient.
        to: NodeId,
        /// The frame to send.
        frame: Frame,
        /// The sequence number of the last write that the frame may depend on.
        required_seq: Seq,
    },
    /// Responds to a join request.
    RespondToJoin {
        /// The ID of the request.
        reply: ReplyId,
        /// The encoded response.
        response: Bytes,
    },
    /// Responds to an operator or a client.
    Respond {
        /// The ID of the request.
        reply: ReplyId,
        /// The result of the request.
        response: CoreResponse,
    },
    /// Stops accepting client writes and waits for those in flight, then reports [`Event::WritesClosed`]. The
    /// core may issue this action more than once.
    CloseWrites,
    /// Reports that this node has left the cluster and that another member knows of the leave. The process
    /// may now exit.
    NotifyLeft,
    /// Merges entries into the store, then reports [`Event::Stored`].
    Merge {
        /// The ID to return in the event.
        op: u64,
        /// The entries to merge.
        entries: Vec<(Key, Entry)>,
        /// Whether a client may wait until the entries are durable.
        is_awaited: bool,
    },
    /// Merges the entries of a repair into the store, concurrently with the core ([`crate::policy::merges`]). Then
    /// reports [`Event::Stored`].
    Load {
        /// The ID to return in the event.
        op: u64,
        /// The entries to merge.
        input: LoadInput,
    },
    /// Runs a step of a repair concurrently with the core, then reports [`Event::RepairStepFinished`].
    RunRepairStep(Box<RepairStep>),
    /// Moves siblings from the store to the quarantine file, from which an operator can recover them. Then
    /// reports [`Event::Stored`]. The file is synced before the siblings are removed. Each stored entry keeps
    /// the dots (write IDs) of the removed siblings in its context (version vector).
    Quarantine {
        /// The ID to return in the event.
        op: u64,
        /// Entries that contain only the siblings to remove.
        entries: Vec<(Key, Entry)>,
    },
    /// Copies the whole entries of a removed node to the quarantine file, syncs it, and then reports
    /// [`Event::Stored`].
    SaveUnreplicated {
        /// The ID to return in the event.
        op: u64,
        /// The entries, which may be tombstones.
        entries: Vec<(Key, Entry)>,
        /// The times that tell which of their writes are unreplicated.
        bounds: storage::QuarantineBounds,
    },
    /// Writes the votes on conditional writes to the store. No event follows unless `op` is set or the store fails.
    SaveSlots {
        /// The ID to return in [`Event::Stored`].
        op: Option<u64>,
        /// The rows to write and to remove.
        changes: SlotRowChanges,
    },
    /// Runs one step of `Store::advance_gc`, then reports [`Event::GcAdvanced`].
    AdvanceGc {
        /// The ID to return in the event.
        op: u64,
        /// The watermark and the expiry horizon, which are already persisted.
        gc_bounds: GcBounds,
        /// The maximum number of rows to process in this step.
        rows_max: usize,
    },
    /// Runs one step of `Store::purge_tombstones`, which deletes collected tombstones from disk, then reports
    /// [`Event::Purged`].
    Purge {
        /// The ID to return in the event.
        op: u64,
        /// The step deletes only collected tombstones at or below this watermark.
        watermark: Hlc,
        /// The maximum number of rows to delete in this step.
        rows_max: usize,
    },
    /// Runs one step of `Store::maintain`, which does the store's deferred work. No event follows unless the
    /// store fails.
    Maintain,
    /// Waits until all writes up to `seq` are durable, starting a flush if necessary, then reports
    /// [`Event::Durable`].
    AwaitDurable {
        /// The ID to return in the event.
        op: u64,
        /// The sequence number of the last write to wait for.
        seq: Seq,
    },
    /// Writes the member's persistent state to disk before any later action runs. The node must stop if this
    /// fails.
    Persist(Box<Meta>),
    /// Writes the member's persistent state, but no later action depends on the write. A failure is harmless,
    /// because the next write includes the same changes.
    PersistBestEffort(Box<Meta>),
    /// Sets the address at which a peer is dialed.
    SetAddress {
        /// The peer.
        peer: NodeId,
        /// The new address, as `host:port`.
        address: String,
    },
    /// Closes all connections with a peer.
    Disconnect {
        /// The peer.
        peer: NodeId,
        /// Whether to stop dialing the peer.
        permanent: bool,
    },
    /// Replaces the status that operators and clients see.
    UpdateStatus(Box<Status>),
}

/// The response to an operator or client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoreResponse {
    /// The result of a leave request. `Ok` means that this node is leaving or has left.
    Leave(Result<(), LeaveError>),
    /// The result of an eviction.
    Evict(Result<EvictionResult, EvictError>),
    /// The result of a quorum read: the local entry after the responses were merged into it.
    Read(Result<Option<Entry>, QuorumError>),
    /// A quorum read has succeeded, and the caller must read the local entry itself. Many reads can complete in one step,
    /// so the responses do not carry large entries.
    ReadLargeEntry,
    /// The results of some keys of a batch. Each key gets exactly one, so further responses follow until all have theirs. An
    /// error does not roll a write back.
    Batch(KeyResults),
    /// The result of [`BatchItems::Listing`]: the keys that have values on any of the members that have responded.
    Listing(Result<KeyPage, QuorumError>),
    /// The result of a [`DecisionRequest`].
    Decision(Result<Decision, DecisionError>),
    /// The other member's summary of the range, or `None` if it is unavailable.
    Range(Option<Box<RangeSummary>>),
}

impl CoreResponse {
    /// Returns the number of keys for which this response to a [`QuorumBatch`] is the final one.
    pub fn key_count(&self) -> usize {
        if let Self::Batch(results) = self { results.len() } else { 1 }
    }
}

/// The purpose of a store action that is in flight.
#[derive(Debug)]
pub enum PendingOp {
    /// Merging or quarantining entries for an anti-entropy session.
    Session(SessionId),
    /// A flush that a session waits for.
    SessionFlush(SessionId, Seq),
    /// A flush of this node's own writes up to this timestamp. Only after the flush may the node publish
    /// (tell its peers) that it has those writes.
    PublicationFlush(Hlc),
    /// Advancing the store to new GC bounds.
    AdvanceGc,
    /// Deleting collected tombstones from disk.
    Purge,
    /// Quarantining values that may exist only on this node.
    QuarantineUnreplicated,
    /// Merging a replica's response to a quorum read.
    ReadResponse {
        /// The replica.
        from: NodeId,
        /// The request ID that this node assigned.
        request_id: u64,
        /// The digest of the replica's entry.
        digest: u128,
        /// The key that was read.
        key: Key,
    },
    /// Merging a write that another member sent as part of a quorum write or a read repair.
    ReplicaWrite {
        /// The coordinator.
        from: NodeId,
        /// The coordinator's request ID, or zero if it wants no response.
        request_id: u64,
        /// The members that already have the write, or to which it is already being sent.
        informed_members: Vec<NodeId>,
        /// The key that was written.
        key: Key,
    },
    /// Merging the writes of a batch. The first fields are those of `ReplicaWrite`.
    ReplicaBatch {
        from: NodeId,
        request_id: u64,
        informed_members: Vec<NodeId>,
        /// The keys, in the order of the merged entries.
        keys: Vec<Key>,
        /// The response.
        confirmed: Vec<bool>,
    },
    /// Merging the entries with which a replica has responded to a batch of reads.
    BatchEntries {
        from: NodeId,
        request_id: u64,
        /// The replica's watermark.
        watermark: Hlc,
        /// The keys, in the order of the merged entries.
        keys: Vec<Key>,
        /// The keys for which the response counts after the merge.
        confirmed: Vec<bool>,
    },
    /// A flush that must complete before this node acknowledges a replica write.
    ReplicaWriteFlush {
        /// The coordinator.
        from: NodeId,
        /// The coordinator's request ID.
        request_id: u64,
    },
    /// A flush that must complete before this node responds to a batch. The fields are those of `ReplicaBatch`.
    ReplicaBatchFlush { from: NodeId, request_id: u64, confirmed: Vec<bool> },
    /// A step of deciding conditional writes.
    Decision(DecisionOp),
    /// Merging the entries of a rumor, which is a push of recent writes.
    Rumor {
        /// The sender.
        from: NodeId,
        /// The sender's batch number.
        batch: u64,
        /// Whether the sender wants to know which entries were duplicates.
        wants_response: bool,
        /// The members that have already been sent the rumor.
        informed_members: Vec<NodeId>,
        /// The keys, in the order of the merged entries.
        keys: Vec<Key>,
    },
}
