//! Reads and writes that several members take part in: how many, whether as many answer, and what the protocol finds out
//! from them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gossip::core::{CoreResponse, Event, QuorumRead, QuorumWrite, ServingState, Status};
use gossip::driver::requests::{TooFewMembers, required_members};
use gossip::liveness::LivenessState;
use gossip::membership::MembershipVersion;
use gossip::quorum::{DigestCheck, QuorumError, entry_digest};
use http_api::ServiceError;
use model::{ClientContext, Entry, HowMany, Key, NodeId, SpanRef};
use rand::seq::IteratorRandom;
use storage::Seq;
use tokio::sync::Notify;
use transport::{RpcHandler, RpcReply};

use super::member::{ActiveMember, NodeState};
use super::replies::Unanswered;
use super::traces::Question;

/// How long a request may wait for other members where it does not say.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The protocol answers in time itself; one that has stopped does not.
const SPARE: Duration = Duration::from_secs(2);

/// How many members are to take part in a request, until when, and for which span.
#[derive(Debug, Clone, Copy)]
pub struct Quorum {
    /// How many, this node counted in: 1 or more.
    pub members: usize,
    /// The same as the client said it, and the membership by which it was reckoned.
    how_many: HowMany,
    membership: MembershipVersion,
    since: Instant,
    timeout: Duration,
    trace: Option<SpanRef>,
}

impl Quorum {
    /// Whether this node alone is enough.
    pub fn is_one(&self) -> bool {
        self.members <= 1
    }

    fn left(&self) -> Duration {
        self.timeout.saturating_sub(self.since.elapsed())
    }
}

impl ActiveMember {
    /// How many members that are, unless it is known already that as many do not answer.
    ///
    /// # Errors
    /// [`ServiceError::ClusterTooSmall`] and [`ServiceError::TooFewMembers`].
    pub fn quorum(
        &self,
        how_many: HowMany,
        timeout: Option<Duration>,
        trace: Option<SpanRef>,
    ) -> Result<Quorum, ServiceError> {
        let status = self.status.borrow();
        let membership = status.membership;
        let timeout = timeout.unwrap_or(TIMEOUT);
        let members = required_members(&status, how_many).map_err(
            |TooFewMembers { required: wanted, live, members }| {
                if wanted > members {
                    ServiceError::ClusterTooSmall { required: wanted, members }
                } else {
                    ServiceError::TooFewMembers { required: wanted, live, members }
                }
            },
        )?;
        Ok(Quorum { members, how_many, membership, since: Instant::now(), timeout, trace })
    }

    /// Waits until so many members store what a write has made of an entry. They and the others are told of it by that.
    ///
    /// # Errors
    /// [`ServiceError::TooFewCopies`].
    pub async fn stored_by(&self, quorum: Quorum, key: Key, entry: Entry) -> Result<(), ServiceError> {
        let (members, within, trace) = (quorum.how_many, quorum.left(), quorum.trace);
        let known = key.clone();
        let request = |reply| {
            Event::QuorumWrite(Box::new(QuorumWrite {
                reply,
                key,
                entry,
                quorum: members,
                timeout: within,
                trace,
            }))
        };
        let answered = self.replies.ask(&self.events, within + SPARE, request).await;
        let stored = match answered {
            Ok(CoreResponse::Write(Ok(()))) => return Ok(()),
            Ok(CoreResponse::Write(Err(QuorumError::TooFewResponses(stored)))) => stored,
            _ => {
                // Nobody may have been told of it yet.
                self.news.tell(known);
                1
            }
        };
        Err(ServiceError::TooFewCopies { stored, required: quorum.members })
    }

    /// What so many members hold of a key, of which this one holds `held`, with all that was seen. Most often they hold the same,
    /// and say so at once; only where one does not has the protocol something to do.
    ///
    /// # Errors
    /// As [`ActiveMember::shown_by`].
    pub async fn agreed_by(
        &self,
        quorum: Quorum,
        key: Key,
        held: Option<Entry>,
        seen: Option<ClientContext>,
    ) -> Result<Option<Entry>, ServiceError> {
        let digest = entry_digest(&key, held.as_ref(), &self.digest_key);
        let alike = DigestCheck { key: key.clone(), digest, trace: quorum.trace };
        let undecided = Notify::new();
        let agreed = async {
            let agreed = self.is_alike(quorum, alike, &undecided).await;
            if !agreed {
                undecided.notify_one();
            }
            agreed
        };
        let shown = async {
            undecided.notified().await;
            self.shown_by(quorum, key, seen).await
        };
        tokio::select! {
            biased;
            // On a long way that comes once the protocol has begun to ask, too.
            true = agreed => Ok(held),
            shown = shown => shown,
        }
    }

    /// Whether so many members hold the same of a key as this one. Not, too, where they cannot be asked in this way. Rings
    /// where that takes long.
    async fn is_alike(&self, quorum: Quorum, alike: DigestCheck, late: &Notify) -> bool {
        let others = quorum.members.saturating_sub(1);
        let asked = {
            let status = self.status.borrow();
            let may = speaks_for_what_it_holds(&status);
            let others_alive =
                status.members.iter().filter(|of| of.state == LivenessState::Alive && of.id != status.node);
            others_alive.map(|of| of.id).sample(&mut rand::rng(), if may { others } else { 0 })
        };
        if asked.len() < others {
            return false;
        }
        let question = alike.encode();
        // All are asked before the first is waited for.
        let answers: Vec<_> = asked.iter().map(|id| self.transport.send_rpc(*id, question.clone())).collect();
        for answer in answers {
            let Some(answer) = answer else { return false };
            let answer = match answer.await {
                Ok(RpcReply::Response(answer)) => Ok(answer),
                Ok(RpcReply::Pending(answer)) => {
                    late.notify_one();
                    answer.await
                }
                Err(ended) => Err(ended),
            };
            if !answer.is_ok_and(|answer| DigestCheck::decode_response(&answer)) {
                return false;
            }
        }
        // Who has fallen behind since the client asked cannot know (H22), and who was removed counts for nothing (H13).
        let status = self.status.borrow();
        speaks_for_what_it_holds(&status) && status.membership == quorum.membership
    }

    /// What is held of a key once so many members have said what they hold, and all that was seen is known.
    ///
    /// # Errors
    /// [`ServiceError::TooFewResponses`], [`ServiceError::ContextNotReplicated`] and [`ServiceError::NotReady`].
    pub async fn shown_by(
        &self,
        quorum: Quorum,
        key: Key,
        seen: Option<ClientContext>,
    ) -> Result<Option<Entry>, ServiceError> {
        let (members, within, trace) = (quorum.how_many, quorum.left(), quorum.trace);
        let request = |reply| {
            Event::QuorumRead(Box::new(QuorumRead {
                reply,
                key,
                client_context: seen,
                quorum: members,
                timeout: within,
                trace,
            }))
        };
        match self.replies.ask(&self.events, within + SPARE, request).await {
            Ok(CoreResponse::Read(Ok(entry))) => Ok(entry),
            Ok(CoreResponse::Read(Err(QuorumError::TooFewResponses(answered)))) => {
                Err(ServiceError::TooFewResponses { responded: answered, required: quorum.members })
            }
            Ok(CoreResponse::Read(Err(QuorumError::ContextNotReplicated))) => {
                Err(ServiceError::ContextNotReplicated)
            }
            Ok(_) | Err(Unanswered::NotAsked | Unanswered::Late) => {
                Err(ServiceError::NotReady { reason: QuorumError::Unavailable.to_string() })
            }
        }
    }
}

/// Answers members that ask whether this node holds the same of a key, on the runtime from which this is called.
pub fn answerer(node_state: &Arc<NodeState>) -> RpcHandler {
    let node_state = Arc::downgrade(node_state);
    RpcHandler::new(move |from, question| {
        node_state.upgrade().and_then(|node_state| answer(&node_state, from, question))
    })
}

/// None: whoever asks is no member, or asks something else.
fn answer(node_state: &NodeState, from: NodeId, question: &[u8]) -> Option<(Bytes, Seq)> {
    let since = Instant::now();
    let member = node_state.member()?;
    let alike = DigestCheck::decode(question)?;
    let may = {
        let status = member.status.borrow();
        status.members.iter().find(|member| member.id == from)?;
        speaks_for_what_it_holds(&status)
    };
    // A store that has stopped says so itself, and a no is never wrong: it only has more asked.
    let is_held = || member.at_disk.run_now(|| alike.matches_store(&member.store, &member.digest_key).ok());
    let held = may.then(is_held).flatten();
    let (is_held, after) = held.unwrap_or((false, Seq::default()));
    if let (Some(traces), Some(above)) = (&node_state.traces, alike.trace) {
        traces.answered(Question { from, name: "replica read", above, since }, &member.flusher, after);
    }
    Some((DigestCheck::encode_response(is_held), after))
}

/// Who is behind does not (H22), nor does one whose store has stopped, or who has lost records.
fn speaks_for_what_it_holds(status: &Status) -> bool {
    status.has_complete_data && matches!(status.serving, ServingState::Ready | ServingState::Leaving)
}
