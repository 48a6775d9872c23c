//! Reads and writes that several members take part in: how many, whether as many answer, and what the protocol finds out
//! from them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gossip::core::{CoreResponse, Event, QuorumRead, QuorumWrite, ServingState, Status};
use gossip::liveness::LivenessState;
use gossip::membership::MembershipVersion;
use gossip::policy::requests::{TooFewMembers, required_members};
use gossip::quorum::{DigestCheck, QuorumError, entry_digest};
use http_api::ServiceError;
use model::{ClientContext, Entry, HowMany, Key, NodeId, SpanRef};
use rand::seq::IteratorRandom;
use storage::Seq;
use tokio::sync::Notify;
use transport::{RpcHandler, RpcReply};

use crate::driver::runtime::pending_requests::NoResponseError;
use crate::driver::state::{ActiveMember, NodeState};
use crate::driver::telemetry::traces::ReplicaSpan;

/// How long a request may wait for other members where it does not say.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The protocol answers in time itself; one that has stopped does not.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

/// How many members are to take part in a request, until when, and for which span.
#[derive(Debug, Clone, Copy)]
pub struct Quorum {
    /// How many, this node counted in: 1 or more.
    pub required: usize,
    /// The same as the client said it, and the membership by which it was reckoned.
    requested: HowMany,
    membership: MembershipVersion,
    started_at: Instant,
    timeout: Duration,
    trace: Option<SpanRef>,
}

impl Quorum {
    /// Whether this node alone is enough.
    pub fn is_local_only(&self) -> bool {
        self.required <= 1
    }

    fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.started_at.elapsed())
    }
}

impl ActiveMember {
    /// How many members that are, unless it is known already that as many do not answer.
    ///
    /// # Errors
    /// [`ServiceError::ClusterTooSmall`] and [`ServiceError::TooFewMembers`].
    pub fn resolve_quorum(
        &self,
        requested: HowMany,
        timeout: Option<Duration>,
        trace: Option<SpanRef>,
    ) -> Result<Quorum, ServiceError> {
        let status = self.status.borrow();
        let membership = status.membership;
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        let required = required_members(&status, requested).map_err(
            |TooFewMembers { required: needed, live, members }| {
                if needed > members {
                    ServiceError::ClusterTooSmall { required: needed, members }
                } else {
                    ServiceError::TooFewMembers { required: needed, live, members }
                }
            },
        )?;
        Ok(Quorum { required, requested, membership, started_at: Instant::now(), timeout, trace })
    }

    /// Waits until so many members store what a write has made of an entry. They and the others are told of it by that.
    ///
    /// # Errors
    /// [`ServiceError::TooFewCopies`].
    pub async fn replicate_write(&self, quorum: Quorum, key: Key, entry: Entry) -> Result<(), ServiceError> {
        let (members, timeout, trace) = (quorum.requested, quorum.remaining(), quorum.trace);
        let announced_key = key.clone();
        let request = |reply| {
            Event::QuorumWrite(Box::new(QuorumWrite { reply, key, entry, quorum: members, timeout, trace }))
        };
        let response = self.pending_requests.request(&self.events, timeout + TIMEOUT_MARGIN, request).await;
        let stored = match response {
            Ok(CoreResponse::Write(Ok(()))) => return Ok(()),
            Ok(CoreResponse::Write(Err(QuorumError::TooFewResponses(stored)))) => stored,
            _ => {
                // Nobody may have been told of it yet.
                self.written_keys.push(announced_key);
                1
            }
        };
        Err(ServiceError::TooFewCopies { stored, required: quorum.required })
    }

    /// What so many members hold of a key, of which this one holds `held`, with all that was seen. Most often they hold the same,
    /// and say so at once; only where one does not has the protocol something to do.
    ///
    /// # Errors
    /// As [`ActiveMember::full_quorum_read`].
    pub async fn quorum_read(
        &self,
        quorum: Quorum,
        key: Key,
        local_entry: Option<Entry>,
        client_context: Option<ClientContext>,
    ) -> Result<Option<Entry>, ServiceError> {
        let digest = entry_digest(&key, local_entry.as_ref(), &self.digest_key);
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
            self.full_quorum_read(quorum, key, client_context).await
        };
        tokio::select! {
            biased;
            // On a long way that comes once the protocol has begun to ask, too.
            true = digest_read => Ok(local_entry),
            result = full_read => result,
        }
    }

    /// Whether so many members hold the same of a key as this one. Not, too, where they cannot be asked in this way. Rings
    /// where that takes long.
    async fn digests_match(
        &self,
        quorum: Quorum,
        digest_request: DigestCheck,
        slow_response: &Notify,
    ) -> bool {
        let peer_count = quorum.required.saturating_sub(1);
        let peers = {
            let status = self.status.borrow();
            let is_authoritative = can_answer_quorum_reads(&status);
            let live_peers = status
                .members
                .iter()
                .filter(|member| member.state == LivenessState::Alive && member.id != status.node);
            live_peers
                .map(|member| member.id)
                .sample(&mut rand::rng(), if is_authoritative { peer_count } else { 0 })
        };
        if peers.len() < peer_count {
            return false;
        }
        let payload = digest_request.encode();
        // All are asked before the first is waited for.
        let responses: Vec<_> =
            peers.iter().map(|id| self.transport.send_rpc(*id, payload.clone())).collect();
        for response in responses {
            let Some(response) = response else { return false };
            let response = match response.await {
                Ok(RpcReply::Response(response)) => Ok(response),
                Ok(RpcReply::Pending(response)) => {
                    slow_response.notify_one();
                    response.await
                }
                Err(error) => Err(error),
            };
            if !response.is_ok_and(|response| DigestCheck::decode_response(&response)) {
                return false;
            }
        }
        // Who has fallen behind since the client asked cannot know (H22), and who was removed counts for nothing (H13).
        let status = self.status.borrow();
        can_answer_quorum_reads(&status) && status.membership == quorum.membership
    }

    /// What is held of a key once so many members have said what they hold, and all that was seen is known.
    ///
    /// # Errors
    /// [`ServiceError::TooFewResponses`], [`ServiceError::ContextNotReplicated`] and [`ServiceError::NotReady`].
    pub async fn full_quorum_read(
        &self,
        quorum: Quorum,
        key: Key,
        client_context: Option<ClientContext>,
    ) -> Result<Option<Entry>, ServiceError> {
        let (members, timeout, trace) = (quorum.requested, quorum.remaining(), quorum.trace);
        let request = |reply| {
            Event::QuorumRead(Box::new(QuorumRead {
                reply,
                key,
                client_context,
                quorum: members,
                timeout,
                trace,
            }))
        };
        match self.pending_requests.request(&self.events, timeout + TIMEOUT_MARGIN, request).await {
            Ok(CoreResponse::Read(Ok(entry))) => Ok(entry),
            Ok(CoreResponse::Read(Err(QuorumError::TooFewResponses(responses)))) => {
                Err(ServiceError::TooFewResponses { responded: responses, required: quorum.required })
            }
            Ok(CoreResponse::Read(Err(QuorumError::ContextNotReplicated))) => {
                Err(ServiceError::ContextNotReplicated)
            }
            Ok(_) | Err(NoResponseError::NotSubmitted | NoResponseError::TimedOut) => {
                Err(ServiceError::NotReady { reason: QuorumError::Unavailable.to_string() })
            }
        }
    }
}

/// Answers members that ask whether this node holds the same of a key, on the runtime from which this is called.
pub fn digest_request_handler(node_state: &Arc<NodeState>) -> RpcHandler {
    let node_state = Arc::downgrade(node_state);
    RpcHandler::new(move |from, payload| {
        node_state.upgrade().and_then(|node_state| handle_digest_request(&node_state, from, payload))
    })
}

/// None: whoever asks is no member, or asks something else.
fn handle_digest_request(node_state: &NodeState, from: NodeId, payload: &[u8]) -> Option<(Bytes, Seq)> {
    let received_at = Instant::now();
    let member = node_state.member()?;
    let digest_request = DigestCheck::decode(payload)?;
    let is_authoritative = {
        let status = member.status.borrow();
        status.members.iter().find(|member| member.id == from)?;
        can_answer_quorum_reads(&status)
    };
    // A store that has stopped says so itself, and a no is never wrong: it only has more asked.
    let compare =
        || member.blocking.run_now(|| digest_request.matches_store(&member.store, &member.digest_key).ok());
    let comparison = is_authoritative.then(compare).flatten();
    let (is_match, after) = comparison.unwrap_or((false, Seq::default()));
    if let (Some(tracer), Some(parent)) = (&node_state.tracer, digest_request.trace) {
        tracer.record_when_durable(
            ReplicaSpan { from, name: "replica read", parent, received_at },
            &member.flusher,
            after,
        );
    }
    Some((DigestCheck::encode_response(is_match), after))
}

/// Who is behind does not (H22), nor does one whose store has stopped, or who has lost records.
fn can_answer_quorum_reads(status: &Status) -> bool {
    status.has_complete_data && matches!(status.serving, ServingState::Ready | ServingState::Leaving)
}
