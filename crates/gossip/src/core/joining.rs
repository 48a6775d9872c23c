//! Letting in a node that asks to join.
//!
//! Nearly all are answered at once. Who asks for the name of a member that is being found down, or removed, waits for that: it would
//! be refused, pause, and ask again seconds after it could have come back.
//!
//! A node that has asked for a name for a while, and its member answered all along, is a second copy that somebody has forgotten. It
//! must not take the place of that member when that one is restarted.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;

use super::{Action, Core, Env, ReplyId};
use crate::bootstrap::{
    ClusterFacts, JoinAnswer, JoinDecision, JoinRefusal, JoinRequest, admit, decide_join,
};
use crate::liveness::{LivenessState, Seen};
use crate::membership::{Contact, Membership, check_address};
use crate::promise::Tally;
use crate::rules::Rule;

/// So many nodes are tried at a time at addresses that the membership does not name: anybody can ask from one, by any id.
pub(super) const TRIED_MAX: usize = 64;

/// A request waits for so long at most: with time to connect, less than [`crate::driver::seeds::ASKED_FOR`].
const WAITS_FOR: Duration = Duration::from_secs(2);
/// Meanwhile it is decided again this often.
const DECIDED_EVERY: Duration = Duration::from_millis(20);
/// So many wait at a time. Others are answered as things stand.
pub(super) const WAITING_MAX: usize = 64;

/// A member that has ended is suspected sooner. So whoever is refused for longer because it answers runs beside it.
const COPY_AFTER: Duration = Duration::from_secs(5);
/// A copy is let in once the member has been down for so long, or was removed.
const COPY_WAITS_FOR: Duration = Duration::from_secs(300);
/// Whoever has not asked for so long is forgotten.
const REFUSED_FOR: Duration = Duration::from_secs(60);
/// So many that were refused are remembered.
pub(super) const REFUSED_MAX: usize = 64;

/// Requests that wait, and nodes that were refused.
#[derive(Debug, Default)]
pub(super) struct Joining {
    waiting: Vec<Asked>,
    /// When they are decided again.
    due: Duration,
    /// Who asks for the name of a member that answers.
    refused: BTreeMap<NodeId, Refused>,
}

#[derive(Clone, Copy, Debug)]
struct Refused {
    first: Duration,
    last: Duration,
}

#[derive(Debug)]
struct Asked {
    reply: ReplyId,
    request: JoinRequest,
    until: Duration,
}

impl Joining {
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn refused(&self) -> usize {
        self.refused.len()
    }

    /// Whether somebody waits for this name.
    pub(super) fn is_wanted(&self, name: &str) -> bool {
        self.waiting.iter().any(|asked| asked.request.name == name)
    }

    /// Somebody has asked for the name of a member that answers, or that it has run beside.
    fn refuse(&mut self, node: NodeId, now: Duration) {
        self.refused.retain(|_, refused| now < refused.last + REFUSED_FOR);
        if self.refused.len() < REFUSED_MAX || self.refused.contains_key(&node) {
            self.refused.entry(node).or_insert(Refused { first: now, last: now }).last = now;
        }
    }

    fn is_copy(&self, node: NodeId, now: Duration) -> bool {
        let refused = self.refused.get(&node).filter(|refused| now < refused.last + REFUSED_FOR);
        refused.is_some_and(|refused| refused.last >= refused.first + COPY_AFTER)
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        (!self.waiting.is_empty()).then_some(self.due)
    }

    pub(super) fn forget(&mut self, reply: ReplyId) {
        self.waiting.retain(|asked| asked.reply != reply);
    }
}

impl Core {
    pub(super) fn join_asked(&mut self, reply: ReplyId, request: &Bytes, env: Env<'_>) {
        match JoinRequest::decode(request) {
            Ok(request) => {
                self.answer_or_wait(Asked { reply, request, until: env.now.mono + WAITS_FOR }, env)
            }
            Err(error) => self.answer_join(reply, &JoinAnswer::Refused(error.into())),
        }
    }

    pub(super) fn joins_due(&mut self, env: Env<'_>) {
        if self.joining.next_wake().is_some_and(|at| at <= env.now.mono) {
            let waiting = std::mem::take(&mut self.joining.waiting);
            waiting.into_iter().for_each(|asked| self.answer_or_wait(asked, env));
        }
    }

    fn answer_or_wait(&mut self, asked: Asked, env: Env<'_>) {
        let answer = self.consider(&asked.request, env);
        let soon = matches!(&answer, JoinAnswer::Refused(refusal) if self.is_under_way(&asked.request, refusal, env));
        if soon && env.now.mono < asked.until && self.joining.waiting() < WAITING_MAX {
            if self.joining.waiting.is_empty() {
                self.joining.due = env.now.mono + DECIDED_EVERY;
            }
            self.joining.waiting.push(asked);
        } else {
            self.answer_join(asked.reply, &answer);
        }
    }

    fn answer_join(&mut self, reply: ReplyId, answer: &JoinAnswer) {
        if let JoinAnswer::Refused(refusal) = answer {
            tracing::debug!(%refusal, "a request to join is refused");
        }
        self.out.push_back(Action::Reply { reply, answer: answer.encode().into() });
    }

    /// Whether the member of that name is being found down, or removed.
    fn is_under_way(&self, request: &JoinRequest, refusal: &JoinRefusal, env: Env<'_>) -> bool {
        match refusal {
            JoinRefusal::NameInUse { by } => {
                self.liveness.state(*by) == LivenessState::Suspect || self.has_its_place(request, *by, env)
            }
            JoinRefusal::NoMajority { old, .. } => self.tally_at_most(*old).is_some_and(Tally::enough),
            _ => false,
        }
    }

    /// Whether the asker ran beside a member that has ended lately, and may only be restarted.
    fn is_copy_of(&self, request: &JoinRequest, member: NodeId, env: Env<'_>) -> bool {
        let is_new = |(id, seen): (NodeId, Seen)| id == member && env.now.mono < seen.since + COPY_WAITS_FOR;
        self.joining.is_copy(request.node, env.now.mono) && self.liveness.members().any(is_new)
    }

    /// Whether another member has ended, and the asker says that it is now at its address. A process that ends takes its connections
    /// with it; one that pauses keeps them. In a large cluster most members never had one.
    fn has_its_place(&self, request: &JoinRequest, member: NodeId, env: Env<'_>) -> bool {
        let is_there = |contact: &Contact| contact.gossip == request.gossip;
        let ran_beside = self.joining.is_copy(request.node, env.now.mono);
        let is_other = member != self.meta.node && !self.is_large() && !ran_beside;
        is_other
            && !self.liveness.is_connected(member)
            && self.meta.membership.contact(member).is_some_and(is_there)
    }

    fn consider(&mut self, request: &JoinRequest, env: Env<'_>) -> JoinAnswer {
        if request.node == self.meta.node && request.cluster.is_some() {
            // This node is among its own seeds, and has nothing to learn from itself.
            return JoinAnswer::NotJoinedYet { node: self.meta.node, may_found: false };
        }
        if let Some(theirs) = request.cluster.filter(|theirs| *theirs != self.meta.cluster) {
            tracing::warn!(node = %request.name, %theirs, "a node of another cluster has this one as a seed");
            let facts = ClusterFacts::of(self.meta.cluster, self.meta.membership.len(), env.store);
            return JoinAnswer::Refused(JoinRefusal::OtherCluster(facts));
        }
        // A member that does not know yet that it was removed learns it from the membership.
        let removed = self.meta.membership.removal(request.node).is_some();
        if removed && request.cluster.is_some() {
            return self.joined();
        }
        // A member that asks where the others are merges what it is told, and tells this node in turn how it was let in, if that
        // is not known here. Were it let in again, what it holds would count as written after that (H45). Were it told nothing by
        // those that are behind, two of them that have moved at one time would never find each other; nor would one that is
        // behind, was put back and has moved be found by whom it has forgotten.
        let is_known = self.meta.membership.contains(request.node);
        let belongs = request.cluster.is_some() && (is_known || self.config.rules.hold(Rule::H45));
        if self.may_repair() && belongs {
            self.try_where_asked_from(request, env);
            return self.joined();
        }
        // Whoever is behind does not know yet whether its membership is the newest.
        // Where all leave at one time somebody must come, for them to hand over to. So must one that was let in before, and
        // has ended before it noted that.
        let stays = |id: NodeId| !self.meta.membership.is_leaving(id);
        let leaves = self.is_leaving() && !is_known && self.others().any(stays);
        if !self.may_repair() || !self.meta.caught_up || leaves {
            return JoinAnswer::Refused(JoinRefusal::NotReady);
        }
        match self.decide(request, env) {
            JoinDecision::Refuse(refusal) => JoinAnswer::Refused(refusal),
            JoinDecision::Add | JoinDecision::AlreadyMember => self.let_in(request, env),
            JoinDecision::ReplaceFirst { .. } if !self.config.rules.hold(Rule::H23) => {
                self.let_in(request, env)
            }
            JoinDecision::ReplaceFirst { old } if !self.config.rules.hold(Rule::H34) => {
                self.remove(old, env);
                self.let_in(request, env)
            }
            JoinDecision::ReplaceFirst { old } => {
                // Why not, if not, is in the log; the asker hears how far it has come.
                let _ = self.evict(old, env);
                let tally = self.eviction_tally(old);
                let (promised, needed) = tally.map_or((0, 0), Tally::deciding);
                let (promised, needed) = (promised as u32, needed as u32);
                JoinAnswer::Refused(JoinRefusal::NoMajority { old, promised, needed })
            }
        }
    }

    fn decide(&mut self, request: &JoinRequest, env: Env<'_>) -> JoinDecision {
        let wire = self.config.wire;
        let by_membership = |core: &Self| {
            decide_join(&core.meta.membership, core.meta.node, |id| core.surely(id, env), wire, request)
        };
        let mut decision = by_membership(self);
        if let JoinDecision::Refuse(JoinRefusal::NameInUse { by }) = decision
            && self.liveness.state(by) == LivenessState::Suspect
            && self.has_its_place(request, by, env)
        {
            // The time that a suspect has to answer is for processes that pause.
            self.liveness.declare_down(env.now, by);
            self.liveness_drain(env);
            decision = by_membership(self);
        }
        // Connections alone may stand for a while after a machine has gone.
        let is_heard =
            |id| self.liveness.state(id) == LivenessState::Alive && self.liveness.unheard_since(id).is_none();
        let runs_beside = match decision {
            JoinDecision::Refuse(JoinRefusal::NameInUse { by }) if is_heard(by) => by,
            JoinDecision::ReplaceFirst { old } if self.is_copy_of(request, old, env) => old,
            _ => return decision,
        };
        self.joining.refuse(request.node, env.now.mono);
        JoinDecision::Refuse(JoinRefusal::NameInUse { by: runs_beside })
    }

    /// A member that is down at the address known here, and asks from another one, is tried there: it may know that this node
    /// was removed, and tells such a one nothing of itself.
    fn try_where_asked_from(&mut self, request: &JoinRequest, env: Env<'_>) {
        if self.liveness.state(request.node) == LivenessState::Down {
            self.try_at(request.node, &request.gossip, env);
        }
    }

    /// Dials a member for a while at another address than the membership's.
    pub(super) fn try_at(&mut self, peer: NodeId, address: &str, env: Env<'_>) {
        let tried = &self.tried_elsewhere;
        if tried.contains_key(&peer) || tried.len() >= TRIED_MAX {
            return;
        }
        let known = self.meta.membership.contact(peer).is_some_and(|at| at.gossip == address);
        if !known && check_address(address).is_ok() {
            self.out.push_back(Action::Contact { peer, address: address.to_owned() });
            self.tried_elsewhere.insert(peer, env.now.mono);
            self.tell_or_name_membership(peer);
        }
    }

    /// The add carries this node's time and is on its disk before the joiner hears of it (H11).
    fn let_in(&mut self, request: &JoinRequest, env: Env<'_>) -> JoinAnswer {
        self.forgetting.let_in |= self.meta.stability.unproven.is_some();
        let Some(at) = env.time.tick(env.now.wall_ms) else {
            return JoinAnswer::Refused(JoinRefusal::NotReady);
        };
        let before = self.meta.membership.clone();
        match admit(&mut self.meta.membership, self.meta.node, at, request) {
            Ok(change) => {
                if change.any() {
                    self.membership_changed(&before, env);
                }
                self.joined()
            }
            Err(error) => {
                self.meta.membership = before;
                JoinAnswer::Refused(JoinRefusal::BadRequest(error.to_string()))
            }
        }
    }

    fn joined(&self) -> JoinAnswer {
        JoinAnswer::Joined {
            cluster: self.meta.cluster,
            digest_key: self.meta.digest_key.clone(),
            membership: Box::new(self.meta.membership.clone()),
        }
    }

    /// A member that this node asked as a seed told its membership.
    pub(super) fn membership_heard(&mut self, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.heard_of_leaving(membership);
    }
}
