//! A member's votes on the rounds of all coordinators, including its own.
//!
//! Most promises are only in memory. They never exceed the clock's reservation, so after a restart the first timestamp stands
//! in for all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Hlc, Key, NodeId, Token};
use storage::Seq;

use super::{DecisionOp, read_entry, save_slots};
use crate::core::local::LocalNode;
use crate::core::quorum::QuorumContext;
use crate::core::{Action, Env, sessions};
use crate::decisions::{
    Grant, PROPOSAL_BYTES_MAX, Prepare, Proposal, Slot, Vote, VoteItems, VoteRequest, VoteResponse,
};
use crate::rules::Rule;
use crate::wire::Frame;

/// A further promise replaces all others by their maximum, which makes the rounds in flight start again.
pub(in crate::core) const PROMISES_MAX: usize = 16_384;
/// Above this size, a voter opens no further slots. It still replaces those that it has, so that they can be settled.
const SLOT_BYTES_MAX: usize = 64 << 20;
/// A voter refuses the remaining keys of a round once it has read this much, because large entries stall the protocol.
const READ_BYTES_MAX: usize = 8 << 20;
/// A response ends before a vote that would make it larger than this.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A ballot that a coordinator has used for a key, and when this member learned of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promise {
    pub ballot: Hlc,
    pub coordinator: NodeId,
    pub made_at: Duration,
}

#[derive(Debug)]
pub(super) struct Promises {
    /// Keys with the same token share a promise, which only causes retries.
    by_token: BTreeMap<Token, Promise>,
    /// The promise for all keys.
    floor: Hlc,
}

impl Promises {
    pub fn new(started_at: Hlc, node: &LocalNode) -> Self {
        let floor =
            if node.config.rules.is_enabled(Rule::StartRenewsPromises) { started_at } else { Hlc::ZERO };
        Self { by_token: BTreeMap::new(), floor }
    }

    pub fn len(&self) -> usize {
        self.by_token.len()
    }

    pub fn latest(&self, key: &Key) -> Option<Promise> {
        self.by_token.get(&key.token()).copied()
    }

    /// Returns the highest ballot that this member has promised, if the key is settled up to `settled`.
    pub fn promised(&self, key: &Key, settled: Hlc, node: &LocalNode) -> Hlc {
        let in_memory = self.latest(key).map_or(Hlc::ZERO, |promise| promise.ballot);
        let in_slot = node.slots.get(key).map_or(Hlc::ZERO, |slot| slot.promised);
        self.floor.max(in_memory).max(in_slot).max(settled)
    }

    fn record(&mut self, key: &Key, promise: Promise) {
        if self.by_token.len() >= PROMISES_MAX {
            let ballots = std::mem::take(&mut self.by_token).into_values().map(|promise| promise.ballot);
            self.floor = ballots.fold(self.floor, Hlc::max);
        }
        let latest = self.by_token.entry(key.token()).or_insert(promise);
        if promise.ballot >= latest.ballot {
            *latest = promise;
        }
    }

    /// Forgets the promise for a key if it is settled.
    pub fn forget(&mut self, key: &Key, settled: Hlc) {
        if self.latest(key).is_some_and(|promise| promise.ballot <= settled) {
            self.by_token.remove(&key.token());
        }
    }

    /// Promises a ballot. If this changes a slot, the vote counts only once that is durable.
    ///
    /// # Errors
    /// Returns the negative vote.
    pub fn promise(
        &mut self,
        key: &Key,
        promise: Promise,
        settled: Hlc,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Result<(), Vote> {
        let promised = self.promised(key, settled, node);
        if promise.ballot <= promised {
            return Err(Vote::Outbid(promised));
        }
        // The clock ignores a ballot that is far ahead of it.
        env.clock.observe(promise.ballot, env.now.wall_ms);
        let is_reserved = env.clock.tick(env.now.wall_ms).ok_or(Vote::Refused)? > promise.ballot;
        if is_reserved || !node.config.rules.is_enabled(Rule::DistantPromiseIsDurable) {
            self.record(key, promise);
            return Ok(());
        }
        check_space(key, node)?;
        let slot = Slot { promised: promise.ballot, ..node.slots.get(key).cloned().unwrap_or_default() };
        node.slots.set(key, slot, env.now.mono);
        Ok(())
    }

    /// Writes a proposal into its slot. The vote counts only once that is durable.
    ///
    /// # Errors
    /// Returns the negative vote.
    pub fn accept(
        &mut self,
        key: &Key,
        proposal: Proposal,
        settled: Hlc,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Result<(), Vote> {
        let promised = self.promised(key, settled, node);
        let breaks_promise = proposal.ballot < promised && node.config.rules.is_enabled(Rule::KeepPromises);
        if breaks_promise || proposal.ballot <= settled {
            return Err(Vote::Outbid(promised));
        }
        check_space(key, node)?;
        if !node.config.rules.is_enabled(Rule::StoreOnlyChosenProposals) {
            node.emit(Action::Merge {
                op: 0,
                entries: vec![(key.clone(), proposal.entry.clone())],
                is_awaited: true,
            });
        }
        node.slots.set(key, Slot { promised: proposal.ballot, accepted: Some(proposal) }, env.now.mono);
        Ok(())
    }
}

fn check_space(key: &Key, node: &LocalNode) -> Result<(), Vote> {
    if node.slots.bytes() < SLOT_BYTES_MAX || node.slots.get(key).is_some() {
        Ok(())
    } else {
        Err(Vote::Refused)
    }
}

/// Returns this member's last accepted proposal for a key, unless it is settled.
pub(super) fn open_proposal<'a>(key: &Key, settled: Hlc, node: &'a LocalNode) -> Option<&'a Proposal> {
    let proposal = node.slots.get(key)?.accepted.as_ref()?;
    if is_open(proposal.ballot, settled, node) { Some(proposal) } else { None }
}

pub(super) fn is_open(ballot: Hlc, settled: Hlc, node: &LocalNode) -> bool {
    ballot > settled || !node.config.rules.is_enabled(Rule::IgnoreSettledProposals)
}

/// See [`crate::decisions::Voter::may_have_lost_votes`].
pub(super) fn may_have_lost_votes(node: &LocalNode) -> bool {
    (node.meta.stability.lost_own_writes || node.slots.lost_votes_at().is_some())
        && node.config.rules.is_enabled(Rule::MemberThatLostDataAbstains)
}

/// Votes on another coordinator's round. `wants_turn` tells whether this member has waiting requests for a key.
pub(super) fn handle_request(
    from: NodeId,
    request: VoteRequest,
    promises: &mut Promises,
    wants_turn: impl Fn(&Key) -> bool,
    cx: &mut QuorumContext<'_>,
) {
    let has_restarted =
        cx.node.meta.membership.contact(from).is_some_and(|contact| contact.stamp > request.contact_stamp)
            && cx.node.config.rules.is_enabled(Rule::RefuseEarlierRunOfCoordinator);
    let mut voting =
        Voting { from, promises, can_vote: cx.node.can_serve_quorum() && !has_restarted, read_bytes: 0 };
    let to_vote = |key: &Key, result: Result<Grant, Vote>| match result {
        Ok(grant) => Vote::Granted(Box::new(Grant { wants_turn: wants_turn(key), ..grant })),
        Err(vote) => vote,
    };
    let votes: Vec<Vote> = match request.items {
        VoteItems::Prepare(items) => {
            items.iter().map(|item| to_vote(&item.key, voting.prepare(item, cx))).collect()
        }
        VoteItems::Accept(items) => items
            .into_iter()
            .map(|(key, proposal)| to_vote(&key, voting.accept(&key, proposal, cx)))
            .collect(),
    };
    let has_entry = votes.iter().any(|vote| matches!(vote, Vote::Granted(grant) if grant.entry.is_some()));
    let responses = to_responses(request.round, votes, cx.node);
    if cx.node.slots.has_changes() && cx.node.is_active_member() {
        return save_slots(Some(DecisionOp::SendVotes { to: from, responses }), cx.node);
    }
    // Like any data, an entry must be durable before it is sent.
    let required_seq = if has_entry { cx.env.store.last_seq() } else { Seq::default() };
    send_responses(from, responses, required_seq, cx.node);
}

/// Sends the votes for which this member has written slots.
pub(super) fn handle_slots_saved(
    to: NodeId,
    responses: Vec<VoteResponse>,
    node: &mut LocalNode,
    env: Env<'_>,
) {
    let waits_for_flush = node.config.rules.is_enabled(Rule::VoteOnlyWhenDurable);
    let required_seq = if waits_for_flush { env.store.last_seq() } else { Seq::default() };
    send_responses(to, responses, required_seq, node);
}

fn send_responses(to: NodeId, responses: Vec<VoteResponse>, required_seq: Seq, node: &mut LocalNode) {
    for response in responses {
        node.send_when_durable(to, Frame::VoteResponse(Box::new(response)), required_seq);
    }
}

fn to_responses(round: u64, votes: Vec<Vote>, node: &LocalNode) -> Vec<VoteResponse> {
    let watermark = node.meta.stability.watermark;
    let may_have_lost_votes = may_have_lost_votes(node);
    super::split_by_size((0..).zip(votes), RESPONSE_BYTES_MAX, |(_, vote)| vote.estimated_size())
        .into_iter()
        .map(|votes| VoteResponse { round, watermark, may_have_lost_votes, votes })
        .collect()
}

/// The state while this member votes on one round of another coordinator.
struct Voting<'a> {
    from: NodeId,
    promises: &'a mut Promises,
    can_vote: bool,
    read_bytes: usize,
}

impl Voting<'_> {
    fn read(&mut self, key: &Key, cx: &QuorumContext<'_>) -> Result<(model::Entry, Hlc), Vote> {
        if !self.can_vote || self.read_bytes > READ_BYTES_MAX {
            return Err(Vote::Refused);
        }
        let (entry, settled) = read_entry(key, cx.node, cx.env).ok_or(Vote::Refused)?;
        self.read_bytes += entry.estimated_size();
        Ok((entry, settled))
    }

    fn prepare(&mut self, item: &Prepare, cx: &mut QuorumContext<'_>) -> Result<Grant, Vote> {
        let Prepare { key, ballot, known, known_proposal, needs_space } = item;
        if *needs_space && cx.env.store.peer_budget() < PROPOSAL_BYTES_MAX as u64 {
            return Err(Vote::Refused);
        }
        let (entry, settled) = self.read(key, cx)?;
        let is_known = known.includes(entry.context());
        if !is_known && entry.estimated_size() > PROPOSAL_BYTES_MAX {
            sessions::request_repair(self.from, cx.node, cx.repair, cx.env);
            return Err(Vote::Refused);
        }
        if let Some(ballot) = *ballot {
            let promise = Promise { ballot, coordinator: self.from, made_at: cx.env.now.mono };
            self.promises.promise(key, promise, settled, cx.node, cx.env)?;
        }
        let open = open_proposal(key, settled.max(known.mark()), cx.node);
        let open = open.filter(|open| open.ballot > *known_proposal).map(|open| match ballot {
            Some(_) => open.clone(),
            None => Proposal { ballot: open.ballot, entry: model::Entry::default() },
        });
        self.read_bytes += open.as_ref().map_or(0, |open| open.entry.estimated_size());
        Ok(Grant { entry: if is_known { None } else { Some(entry) }, open, wants_turn: false })
    }

    fn accept(&mut self, key: &Key, proposal: Proposal, cx: &mut QuorumContext<'_>) -> Result<Grant, Vote> {
        let (_, settled) = self.read(key, cx)?;
        if !cx.env.store.admit_from_peer(key, &proposal.entry) {
            return Err(Vote::Refused);
        }
        self.promises.accept(key, proposal, settled, cx.node, cx.env)?;
        Ok(Grant::default())
    }
}
