//! Quorum reads, and the timeouts of all requests that wait for other members.
//!
//! A quorum read first compares the digest of the local entry with the peers' digests. If a digest differs or
//! a peer is slow, it runs a *full read*, which merges the members' entries. Full reads run
//! in the *protocol*, the state machine of the `gossip` crate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use command::test_timeouts::response_timeout;
use gossip::core::{CoreResponse, Event, QuorumRead};
use gossip::policy::digest_reads::{DigestRead, DigestReadProgress, DigestResponder};
use gossip::quorum::{DigestCheck, QuorumError};
use model::{ClientContext, Entry, HowMany, Key, NodeId, SpanRef};
use requests::pipeline::{Quorum, Terms};
use service::ServiceError;
use storage::Seq;
use tokio::sync::Notify;
use transport::{RpcHandler, RpcReply};

use crate::host::traces::ReplicaSpan;
use crate::member::state::pending_requests::NoResponseError;
use crate::member::state::{ActiveMember, NodeState};
use crate::replica::Replica;

/// How long a request waits for other members, unless the client specifies a timeout.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a write with the default level, which stops early if members are unavailable. Only overload makes it last.
const DEFAULT_LEVEL_TIMEOUT: Duration = service::TIMEOUT_MAX;
/// The extra time to wait for the protocol after the request's timeout. The protocol enforces that timeout
/// itself, so the margin only matters if the protocol has stopped.
pub(super) const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

/// Returns how long a request with this level waits for other members.
pub(super) fn timeout_or_default(timeout: Option<Duration>, level: HowMany) -> Duration {
    timeout.unwrap_or_else(|| match level {
        HowMany::Default => DEFAULT_LEVEL_TIMEOUT,
        _ => response_timeout(DEFAULT_TIMEOUT),
    })
}

/// Where the result of a read that involves other members is.
pub enum ReadResult {
    /// The members agree with the local entry that the caller has read.
    Unchanged,
    Merged(Option<Entry>),
    /// The merged entry is large, so the caller must reserve memory and read it from the store.
    Stored,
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
        let timeout = timeout_or_default(timeout, consistency_level);
        let terms = Terms { level: consistency_level, skips_read: false, timeout, trace };
        Quorum::resolve(&self.status.borrow(), terms, self.monotonic_clock.elapsed())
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
        let Quorum { level, trace, .. } = quorum;
        let timeout = quorum.remaining_time(self.monotonic_clock.elapsed());
        let request = |reply| {
            Event::QuorumRead(Box::new(QuorumRead {
                reply,
                key,
                client_context,
                quorum: level,
                timeout,
                trace,
            }))
        };
        match self.pending_requests.request(&self.events, timeout + TIMEOUT_MARGIN, request).await {
            Ok(CoreResponse::Read(Ok(entry))) => Ok(ReadResult::Merged(entry)),
            Ok(CoreResponse::ReadLargeEntry) => Ok(ReadResult::Stored),
            Ok(CoreResponse::Read(Err(error))) => Err(quorum.read_error(error, &self.replica.store)),
            Ok(_) | Err(NoResponseError::NotSubmitted | NoResponseError::TimedOut) => {
                Err(quorum.read_error(QuorumError::Unavailable, &self.replica.store))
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
