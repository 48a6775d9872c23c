//! The quorum that a request names with its `r` or `w` parameter, and quorum reads.
//!
//! A quorum read first compares the digest of the local entry with the peers' digests. If a digest differs or
//! a peer is slow, it runs a *full read*, which merges the members' entries. Full reads run
//! in the *protocol*, the state machine of the `gossip` crate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use command::test_timeouts::response_timeout;
use gossip::core::{CoreResponse, Event, QuorumBatch, QuorumRead, QuorumWrite, ReplyId};
use gossip::membership::MembershipVersion;
use gossip::policy::digest_reads::{DigestRead, DigestReadProgress, DigestResponder};
use gossip::policy::write_groups::GroupedRequest;
use gossip::policy::write_reads::read_level;
use gossip::quorum::{BatchItems, DigestCheck, QuorumError};
use model::{ClientContext, Entry, HowMany, Key, NodeId, SpanRef};
use requests::{TooFewMembers, required_members};
use service::{ServiceError, Shortfall};
use storage::Seq;
use tokio::sync::Notify;
use transport::{RpcHandler, RpcReply};

use crate::host::traces::ReplicaSpan;
use crate::member::state::pending_requests::NoResponseError;
use crate::member::state::quorum_writes::{QueuedWrite, ResultSender};
use crate::member::state::write_reads::QueuedRead;
use crate::member::state::{ActiveMember, NodeState};
use crate::replica::Replica;

/// How long a request waits for other members, unless the client specifies a timeout.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a write with the default level, which stops early if members are unavailable. Only overload makes it last.
const DEFAULT_LEVEL_TIMEOUT: Duration = service::TIMEOUT_MAX;
/// The extra time to wait for the protocol after the request's timeout. The protocol enforces that timeout
/// itself, so the margin only matters if the protocol has stopped.
pub(super) const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

/// The number of members that a request needs, with the request's timeout and trace span.
#[derive(Debug, Clone, Copy)]
pub struct Quorum {
    /// The number of members, including this node. At least 1.
    pub required: usize,
    /// The client's `r` or `w` parameter. `HowMany` is the public name of the consistency level.
    pub(super) consistency_level: HowMany,
    /// The membership version from which `required` was computed.
    membership_version: MembershipVersion,
    started_at: Instant,
    timeout: Duration,
    trace: Option<SpanRef>,
}

/// Where the result of a read that involves other members is.
pub enum ReadResult {
    /// The members agree with the local entry that the caller has read.
    Unchanged,
    Merged(Option<Entry>),
    /// The merged entry is large, so the caller must reserve memory and read it from the store.
    Stored,
}

impl Quorum {
    /// Returns true if the request needs no other member.
    pub fn is_local_only(&self) -> bool {
        self.required <= 1
    }

    /// Converts the protocol's result for a write.
    pub(super) fn replication_result(
        &self,
        result: Result<(), QuorumError>,
    ) -> Result<Shortfall, ServiceError> {
        let stored = match result {
            Ok(()) => return Ok(Shortfall::default()),
            Err(QuorumError::NoMajority(copies)) => {
                return Ok(Shortfall { lacks_read: false, copies: Some(copies) });
            }
            Err(QuorumError::TooFewResponses(stored)) => stored,
            // If the protocol has not run the request, only the local copy is known to exist.
            Err(
                QuorumError::Unavailable
                | QuorumError::NoSpace
                | QuorumError::ContextNotReplicated,
            ) => 1,
        };
        Err(ServiceError::TooFewCopies {
            stored,
            required: self.required,
            counts_zones: self.consistency_level == HowMany::TwoZones,
        })
    }

    pub(super) fn remaining_time(&self) -> Duration {
        self.timeout.saturating_sub(self.started_at.elapsed())
    }

    /// Returns this quorum with a timeout that counts from the start of `earlier`.
    pub(super) fn started_with(self, earlier: Self) -> Self {
        Self { started_at: earlier.started_at, ..self }
    }

    /// Returns this quorum with its whole timeout, for the next step of a long request.
    pub(super) fn restarted(self) -> Self {
        Self { started_at: Instant::now(), ..self }
    }

    /// Returns whether the margin after the timeout has passed too.
    pub(super) fn is_overdue(&self) -> bool {
        self.started_at.elapsed() >= self.timeout + TIMEOUT_MARGIN
    }

    pub(super) fn batch_event(&self, reply: ReplyId, items: BatchItems) -> Event {
        let (quorum, timeout, trace) = (self.consistency_level, self.remaining_time(), self.trace);
        Event::QuorumBatch(Box::new(QuorumBatch { reply, items, quorum, timeout, trace }))
    }

    pub(super) fn queued_write(&self, key: Key, entry: Entry, seq: Seq, waiter: ResultSender) -> QueuedWrite {
        let Self { consistency_level: quorum, started_at, timeout, trace, .. } = *self;
        QueuedWrite {
            seq,
            started_at,
            write: GroupedRequest { key, item: entry, quorum, timeout, trace, waiter },
        }
    }

    pub(super) fn queued_read(&self, key: Key, waiter: ResultSender) -> QueuedRead {
        let Self { consistency_level: quorum, started_at, timeout, trace, .. } = *self;
        QueuedRead { key, quorum, deadline: started_at + timeout, trace, waiter }
    }

    pub(super) fn read_event(
        &self,
        reply: ReplyId,
        key: Key,
        client_context: Option<ClientContext>,
    ) -> Event {
        let Self { consistency_level: quorum, trace, .. } = *self;
        let timeout = self.remaining_time();
        Event::QuorumRead(Box::new(QuorumRead { reply, key, client_context, quorum, timeout, trace }))
    }

    pub(super) fn write_event(&self, reply: ReplyId, key: Key, entry: Entry) -> Event {
        let (quorum, timeout, trace) = (self.consistency_level, self.remaining_time(), self.trace);
        Event::QuorumWrite(Box::new(QuorumWrite { reply, key, entry, quorum, timeout, trace }))
    }
}

impl ActiveMember {
    /// Converts a consistency level (the client's `r` or `w` parameter) to a number of members.
    ///
    /// # Errors
    /// Returns [`ServiceError::ClusterTooSmall`] if the cluster has fewer members than required, and
    /// [`ServiceError::TooFewMembers`] if too few of them are alive.
    pub fn resolve_quorum(
        &self,
        consistency_level: HowMany,
        timeout: Option<Duration>,
        trace: Option<SpanRef>,
    ) -> Result<Quorum, ServiceError> {
        let status = self.status.borrow();
        let membership_version = status.membership_version;
        let timeout = timeout.unwrap_or_else(|| match consistency_level {
            HowMany::Default => DEFAULT_LEVEL_TIMEOUT,
            _ => response_timeout(DEFAULT_TIMEOUT),
        });
        let required = required_members(&status, consistency_level).map_err(
            |TooFewMembers { required, live, members }| {
                if consistency_level == HowMany::TwoZones {
                    ServiceError::TooFewZones { is_permanent: required > members }
                } else if required > members {
                    ServiceError::ClusterTooSmall { required, members }
                } else {
                    ServiceError::TooFewMembers { required, live, members }
                }
            },
        )?;
        Ok(Quorum {
            required,
            consistency_level,
            membership_version,
            started_at: Instant::now(),
            timeout,
            trace,
        })
    }

    /// Returns the quorum from which a write reads first. It shares the write's timeout.
    pub(super) fn read_quorum_of(&self, write: Quorum) -> Quorum {
        let member_count = self.status.borrow().members.len();
        let consistency_level = read_level(write.consistency_level, member_count, self.limits.rules);
        Quorum { required: consistency_level.of(member_count), consistency_level, ..write }
    }

    /// Like [`Self::read_error`], for the read that precedes a write.
    pub(super) fn write_read_error(&self, quorum: Quorum, error: QuorumError) -> ServiceError {
        match self.replica.store.stop_reason() {
            Some(reason) => ServiceError::WritesStopped { reason },
            None => self.read_error(quorum, error),
        }
    }

    /// Converts the error of a read, which has changed nothing.
    fn read_error(&self, quorum: Quorum, error: QuorumError) -> ServiceError {
        match error {
            QuorumError::TooFewResponses(responded) | QuorumError::NoMajority(responded) => {
                ServiceError::TooFewResponses { responded, required: quorum.required }
            }
            QuorumError::ContextNotReplicated => ServiceError::ContextNotReplicated,
            QuorumError::Unavailable | QuorumError::NoSpace => {
                let stopped =
                    self.replica.store.stop_reason().map(|reason| format!("its store has stopped: {reason}"));
                ServiceError::NotReady { reason: stopped.unwrap_or_else(|| error.to_string()) }
            }
        }
    }

    /// Reads a key from a quorum, given the `digest` of this node's entry.
    ///
    /// Replicas usually agree, so this first compares digests by direct RPC. It starts a full read through
    /// the protocol only if a digest differs or a response is slow.
    ///
    /// # Errors
    /// Returns the same errors as [`ActiveMember::quorum_read_via_protocol`].
    pub async fn quorum_read(
        &self,
        quorum: Quorum,
        key: Key,
        digest: u128,
        client_context: Option<ClientContext>,
    ) -> Result<ReadResult, ServiceError> {
        let digest_request = DigestCheck { key: key.clone(), digest, trace: quorum.trace };
        let start_full_read = Notify::new();
        let digest_read = async {
            let matched = self.digests_match(quorum, digest_request, &start_full_read).await;
            if !matched {
                start_full_read.notify_one();
            }
            matched
        };
        let full_read = async {
            start_full_read.notified().await;
            self.quorum_read_via_protocol(quorum, key, client_context).await
        };
        tokio::select! {
            biased;
            // On a slow link, the digests may match after the full read has started.
            true = digest_read => Ok(ReadResult::Unchanged),
            result = full_read => result,
        }
    }

    /// Compares this node's digest for the key with enough peers to form a quorum. Returns true if all their
    /// digests match, and false if any peer differs or cannot be queried. If a peer is slow, notifies
    /// `start_full_read` and keeps waiting.
    async fn digests_match(
        &self,
        quorum: Quorum,
        digest_request: DigestCheck,
        start_full_read: &Notify,
    ) -> bool {
        let digest_read = DigestRead::start(
            &self.status.borrow(),
            quorum.required,
            quorum.membership_version,
            &mut rand::rng(),
        );
        let Some(mut digest_read) = digest_read else { return false };
        let payload = digest_request.encode();
        // All requests are sent before the first response is awaited.
        let send = |peer: &NodeId| (*peer, self.transport.send_rpc(*peer, payload.clone()));
        let responses: Vec<_> = digest_read.pending_peers().iter().map(send).collect();
        for (peer, response) in responses {
            let Some(response) = response else { return false };
            let response = match response.await {
                Ok(RpcReply::Response(response)) => Ok(response),
                // The peer is slow. Start the full read, but keep waiting for this response.
                Ok(RpcReply::Pending(response)) => {
                    start_full_read.notify_one();
                    response.await
                }
                Err(error) => Err(error),
            };
            let Ok(response) = response else { return false };
            match digest_read.handle_response(peer, &response, &self.status.borrow()) {
                DigestReadProgress::Waiting => {}
                DigestReadProgress::Matched => return true,
                DigestReadProgress::NeedsFullRead => return false,
            }
        }
        false
    }

    /// Reads a key through the protocol. Returns the merged entry once a quorum has responded and the entry
    /// includes all writes in `client_context`, the client's causal context.
    ///
    /// # Errors
    /// Returns [`ServiceError::TooFewResponses`] or [`ServiceError::ContextNotReplicated`] if either
    /// condition is not met in time, and [`ServiceError::NotReady`] if the protocol cannot run the read.
    pub async fn quorum_read_via_protocol(
        &self,
        quorum: Quorum,
        key: Key,
        client_context: Option<ClientContext>,
    ) -> Result<ReadResult, ServiceError> {
        let request = |reply| quorum.read_event(reply, key, client_context);
        let time_limit = quorum.remaining_time() + TIMEOUT_MARGIN;
        match self.pending_requests.request(&self.events, time_limit, request).await {
            Ok(CoreResponse::Read(Ok(entry))) => Ok(ReadResult::Merged(entry)),
            Ok(CoreResponse::ReadLargeEntry) => Ok(ReadResult::Stored),
            Ok(CoreResponse::Read(Err(error))) => Err(self.read_error(quorum, error)),
            Ok(_) | Err(NoResponseError::NotSubmitted | NoResponseError::TimedOut) => {
                Err(self.read_error(quorum, QuorumError::Unavailable))
            }
        }
    }
}

/// Creates the RPC handler for peers' digest requests. The handler runs on the Tokio runtime from which this
/// function is called.
pub fn digest_request_handler(node_state: &Arc<NodeState>) -> RpcHandler {
    let node_state = Arc::downgrade(node_state);
    RpcHandler::new(move |from, payload| {
        node_state.upgrade().and_then(|node_state| handle_digest_request(&node_state, from, payload))
    })
}

/// Handles a peer's digest request.
///
/// Returns the response and a store sequence number. The response may be sent only once all writes up to that
/// number are durable. Returns `None` if the sender is not a member or the payload is not a digest request.
fn handle_digest_request(node_state: &NodeState, from: NodeId, payload: &[u8]) -> Option<(Bytes, Seq)> {
    let received_at = Instant::now();
    let member = node_state.member()?;
    let digest_request = DigestCheck::decode(payload)?;
    let responder = DigestResponder::for_member(&member.status.borrow(), from)?;
    let Replica { blocking_limiter, store, digest_key, .. } = &*member.replica;
    // Reading the store may block. This handler is synchronous, so it cannot wait for the limiter's permit.
    let (response, required_seq) =
        blocking_limiter.run_without_permit(|| responder.respond(&digest_request, store, digest_key));
    if let (Some(tracer), Some(parent)) = (&node_state.tracer, digest_request.trace) {
        tracer.record_when_durable(
            ReplicaSpan { from, name: "replica read", parent, received_at },
            &member.replica.flusher,
            required_seq,
        );
    }
    Some((response, required_seq))
}
