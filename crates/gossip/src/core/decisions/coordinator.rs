//! Runs the rounds that the keys of a coordinator share, and settles the slots that other coordinators have abandoned.
//!
//! A round goes to all live members and ends with the first quorum, so the loss of a minority causes no pause. Nothing is sent
//! twice: after a refusal or a timeout, a key starts again with a higher ballot.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Hlc, Key, NodeId};
use rand::RngExt;
use storage::{Seq, SlotRowChanges};

use super::commits::{Chosen, Commits};
use super::key_decision::{KeyDecision, Step, StepContext};
use super::turns::Pace;
use super::voter::{self, Promises};
use super::{
    DecisionError, DecisionOp, DecisionRequest, await_durable, read_entry, save_slots, split_by_size,
};
use crate::core::local::LocalNode;
use crate::core::quorum::QuorumContext;
use crate::core::quorum::coordinator::QuorumCoordinator;
use crate::core::quorum::counting::should_ignore_response;
use crate::core::{Action, CoreResponse, Env, PendingOp, ingest, sessions};
use crate::decisions::{Electorate, Prepare, Proposal, Vote, VoteItems, VoteRequest, VoteResponse, Voter};
use crate::membership::Membership;
use crate::quorum::{GROUP_BYTES_MAX, write_bytes};
use crate::rules::Rule;
use crate::wire::Frame;

/// Requests for further keys are refused.
pub(in crate::core) const KEYS_MAX: usize = 4_096;
/// How often deadlines are checked and settled slots are removed, while there are any.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// The interval of the sweep while this member has only slots that it has already tried to settle.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// A member settles a slot itself after this delay. With a shorter one, it would outbid coordinators that are only overloaded.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// It tries again after one to two times this interval, which doubles with each failure.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);
const RECOVERIES_PER_SWEEP_MAX: usize = 64;
/// The time for the votes of a round, apart from the network. It doubles with each failure of a key.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of failures after which a timeout or an interval no longer doubles.
const DOUBLINGS_MAX: u32 = 5;
/// How often a coordinator tries to connect to the live members with which it has no connection.
const CONNECT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
struct Round {
    keys: Vec<Key>,
    /// The members to which the round was sent.
    peers: Vec<NodeId>,
    unanswered_votes: usize,
    deadline: Duration,
}

/// What the keys want to send at the end of an event.
#[derive(Debug, Default)]
struct Outbox {
    prepares: Vec<Prepare>,
    proposals: Vec<(Key, Proposal)>,
    /// Whether a proposal may have writes that are not durable yet.
    needs_flush: bool,
    chosen: Vec<Chosen>,
}

/// The members that can vote on a new round.
struct Reachable {
    /// The other members to which a round can be sent.
    peers: Vec<NodeId>,
    /// Whether those form a quorum with this node.
    is_quorum: bool,
    /// Whether a quorum would vote once all connections are open.
    is_quorum_live: bool,
}

/// This member as a coordinator and as a voter.
#[derive(Debug)]
pub(in crate::core) struct Decisions {
    started_at: Hlc,
    promises: Promises,
    keys: BTreeMap<Key, KeyDecision>,
    /// The keys that are in no round, each with the time at which it must be polled at the latest.
    waiting: BTreeMap<Key, Duration>,
    /// The store's sequence number when the waiting keys were last polled.
    polled_seq: Seq,
    rounds: BTreeMap<u64, Round>,
    last_round: u64,
    outbox: Outbox,
    commits: Commits,
    pace: Pace,
    /// The membership at the last time when all had synchronized. It is empty until then.
    synchronized: Membership,
    /// The round to which the last response belonged, and when that arrived.
    last_response: (u64, Duration),
    swept_at: Duration,
    sweep_at: Option<Duration>,
    recover_at: Duration,
    /// How many passes over the stuck slots have failed lately. The votes on a large entry may take longer than
    /// the first timeout, and frequent retries would then fill the link.
    recovery_failures: u32,
    has_recovery_failed: bool,
    connect_at: Duration,
    /// The time since which the oldest slot has been unchanged, if that is longer than `RECOVERY_DELAY`.
    stuck_since: Option<Duration>,
}

impl Decisions {
    /// Loads the slots of `node` from its store.
    pub(in crate::core) fn new(started_at: Hlc, node: &mut LocalNode, env: Env<'_>) -> Self {
        // A store that cannot be read has stopped, so this member does not vote.
        node.slots.load(env.store.read_slot_rows().unwrap_or_default(), started_at, env.now.mono);
        Self {
            started_at,
            promises: Promises::new(started_at, node),
            keys: BTreeMap::new(),
            waiting: BTreeMap::new(),
            polled_seq: Seq::default(),
            rounds: BTreeMap::new(),
            // The responses to an earlier run may still arrive.
            last_round: started_at.as_u64(),
            outbox: Outbox::default(),
            commits: Commits::default(),
            pace: Pace::default(),
            synchronized: Membership::default(),
            last_response: (0, Duration::ZERO),
            swept_at: Duration::ZERO,
            sweep_at: None,
            recover_at: Duration::ZERO,
            recovery_failures: 0,
            has_recovery_failed: false,
            connect_at: Duration::ZERO,
            stuck_since: None,
        }
    }

    pub(in crate::core) fn key_count(&self) -> usize {
        self.keys.len()
    }

    pub(in crate::core) fn promise_count(&self) -> usize {
        self.promises.len()
    }

    pub(in crate::core) fn stuck_since(&self) -> Option<Duration> {
        self.stuck_since
    }

    /// Returns whether this node is the only member and has no proposal left, so that it can check conditions by itself.
    pub(in crate::core) fn is_sole_voter(&self, node: &LocalNode) -> bool {
        node.meta.membership.len() == 1 && node.slots.is_empty() && self.keys.is_empty()
    }

    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        self.waiting.values().copied().chain(self.sweep_at).min()
    }

    /// Records that every member has all that any member had when it learned of the current membership.
    pub(in crate::core) fn handle_synchronized(&mut self, node: &mut LocalNode) {
        if self.synchronized != node.meta.membership {
            self.synchronized = node.meta.membership.clone();
        }
        if node.slots.lost_votes_at().is_some() && !node.meta.stability.lost_own_writes {
            node.slots.record_loss(None);
        }
    }

    /// Shortens the rounds that cannot get the vote of `peer`, because they have started without it or their frames may be lost.
    /// Their timeout could otherwise block a key for half a minute after a majority has returned.
    pub(in crate::core) fn handle_connection_change(&mut self, peer: NodeId, is_open: bool, now: Duration) {
        for round in self.rounds.values_mut().filter(|round| round.peers.contains(&peer) != is_open) {
            round.deadline = round.deadline.min(now + self.pace.patience());
        }
    }

    pub(in crate::core) fn handle_requests(
        &mut self,
        requests: Vec<DecisionRequest>,
        node: &mut LocalNode,
        now: Duration,
    ) {
        for request in requests {
            if !node.can_serve_quorum()
                || (self.keys.len() >= KEYS_MAX && !self.keys.contains_key(&request.key))
            {
                node.respond(request.reply, CoreResponse::Decision(Err(DecisionError::NoMajority)));
                continue;
            }
            let decision = self.keys.entry(request.key.clone()).or_insert_with(KeyDecision::new);
            if decision.is_waiting() {
                self.waiting.insert(request.key.clone(), now);
            }
            decision.push(request, now);
        }
    }

    pub(in crate::core) fn handle_vote_request(
        &mut self,
        from: NodeId,
        request: VoteRequest,
        cx: &mut QuorumContext<'_>,
    ) {
        let wants_turn = |key: &Key| self.keys.get(key).is_some_and(|decision| decision.turn.is_awaited());
        voter::handle_request(from, request, &mut self.promises, wants_turn, cx);
        // A waiting key must notice its new rival.
        self.polled_seq = Seq::default();
    }

    pub(in crate::core) fn handle_votes(
        &mut self,
        from: NodeId,
        response: VoteResponse,
        cx: &mut QuorumContext<'_>,
    ) {
        let VoteResponse { round: round_id, watermark, may_have_lost_votes, votes } = response;
        let Some(mut round) = self.rounds.remove(&round_id) else { return };
        self.last_response = (round_id, cx.env.now.mono);
        round.unanswered_votes = round.unanswered_votes.saturating_sub(votes.len());
        let is_ignored = should_ignore_response(watermark, cx.node);
        let mut granted = Vec::new();
        let mut entries = Vec::new();
        let mut refused = Vec::new();
        for (index, vote) in votes {
            let Some(key) = round.keys.get(index as usize) else { continue };
            let Some(decision) = self.keys.get_mut(key) else { continue };
            if matches!(&vote, Vote::Granted(grant) if grant.wants_turn) {
                decision.turn.record_wanted();
            }
            let Some(tally) = decision.tally().filter(|tally| tally.round == round_id) else { continue };
            match vote {
                Vote::Granted(grant) if !is_ignored => {
                    grant.open.into_iter().for_each(|open| tally.record_open(open));
                    match grant.entry.map(|entry| admit_entry(from, key, entry, cx)) {
                        None => granted.push(key.clone()),
                        Some(Some(entry)) => entries.push((key.clone(), entry)),
                        Some(None) => refused.push(key.clone()),
                    }
                }
                Vote::Outbid(ballot) if tally.is_distant(ballot) => {
                    tally.distant_outbid = tally.distant_outbid.max(Some(ballot));
                    refused.push(key.clone());
                }
                Vote::Outbid(ballot) => self.fail_round(key, Some(ballot), cx),
                Vote::Granted(_) | Vote::Refused => refused.push(key.clone()),
            }
        }
        if round.unanswered_votes > 0 || self.has_key_in(round_id, &round) {
            self.rounds.insert(round_id, round);
        }
        let voter = Voter { id: from, may_have_lost_votes };
        self.count_votes(round_id, from, Some(voter), granted, cx);
        self.count_votes(round_id, from, None, refused, cx);
        if !entries.is_empty() {
            let keys = entries.iter().map(|(key, _)| key.clone()).collect();
            let op = PendingOp::Decision(DecisionOp::CountVotes { round: round_id, voter, keys });
            ingest::merge_entries(from, op, entries, cx.node, cx.peers, cx.env);
        }
    }

    /// Returns whether a key still takes part in a round, whose timeout must then remain.
    fn has_key_in(&mut self, round_id: u64, round: &Round) -> bool {
        round.keys.iter().any(|key| self.is_in_round(key, round_id))
    }

    fn is_in_round(&mut self, key: &Key, round_id: u64) -> bool {
        self.keys.get_mut(key).and_then(KeyDecision::tally).is_some_and(|tally| tally.round == round_id)
    }

    /// Counts the answer of the member `from` for `keys`, which is positive if it has a `voter`.
    fn count_votes(
        &mut self,
        round: u64,
        from: NodeId,
        voter: Option<Voter>,
        keys: Vec<Key>,
        cx: &mut QuorumContext<'_>,
    ) {
        if keys.is_empty() {
            return;
        }
        let electorate = self.electorate(cx.node);
        for key in keys {
            let Some(decision) = self.keys.get_mut(&key) else { continue };
            let Some(tally) = decision.tally().filter(|tally| tally.round == round) else { continue };
            tally.unanswered = tally.unanswered.saturating_sub(usize::from(from != cx.node.meta.node));
            voter.into_iter().for_each(|voter| tally.grant(voter));
            if tally.is_quorum(&electorate, cx.node) {
                let mut step_cx =
                    StepContext { env: cx.env, node: cx.node, promises: &mut self.promises, pace: self.pace };
                let step = decision.handle_quorum(&key, &mut step_cx);
                if matches!(step, Step::Commit(_)) {
                    self.pace.record_proposal(cx.env.now.mono.saturating_sub(decision.prepared_at()));
                }
                self.take_step(key, step);
            } else if tally.unanswered == 0 && tally.has_own_vote(cx.node) {
                let outbid_by = tally.distant_outbid;
                self.fail_round(&key, outbid_by, cx);
            }
        }
    }

    fn electorate(&self, node: &LocalNode) -> Electorate {
        let watermark = node.meta.stability.watermark;
        Electorate::new(&node.meta.membership, &self.synchronized, watermark, node.config.rules)
    }

    fn fail_round(&mut self, key: &Key, outbid_by: Option<Hlc>, cx: &mut QuorumContext<'_>) {
        if let Some(decision) = self.keys.get_mut(key) {
            let mut step_cx =
                StepContext { env: cx.env, node: cx.node, promises: &mut self.promises, pace: self.pace };
            decision.fail_round(outbid_by, &mut step_cx);
            self.has_recovery_failed |= !decision.has_requests();
            self.waiting.insert(key.clone(), cx.env.now.mono);
        }
    }

    fn take_step(&mut self, key: Key, step: Step) {
        match step {
            Step::WaitUntil(time) => drop(self.waiting.insert(key, time)),
            Step::Prepare(prepare) => self.outbox.prepares.push(prepare),
            Step::Accept(proposal, needs_flush) => {
                self.outbox.proposals.push((key, proposal));
                self.outbox.needs_flush |= needs_flush;
            }
            Step::Commit(chosen) => self.outbox.chosen.push(chosen),
            Step::Finish => drop(self.keys.remove(&key)),
        }
    }

    /// Continues after a merge, a write of slots or a flush.
    pub(in crate::core) fn handle_op(
        &mut self,
        op: DecisionOp,
        quorums: &mut QuorumCoordinator,
        cx: &mut QuorumContext<'_>,
    ) {
        match op {
            DecisionOp::SendVotes { to, responses } => {
                voter::handle_slots_saved(to, responses, cx.node, cx.env)
            }
            DecisionOp::FlushOwnVotes { round, keys } => {
                let voter = own_voter(cx.node);
                if cx.node.config.rules.is_enabled(Rule::VoteOnlyWhenDurable) {
                    await_durable(
                        DecisionOp::CountVotes { round, voter, keys },
                        cx.env.store.last_seq(),
                        cx.node,
                    );
                } else {
                    self.count_votes(round, voter.id, Some(voter), keys, cx);
                }
            }
            DecisionOp::CountVotes { round, voter, keys } => {
                self.count_votes(round, voter.id, Some(voter), keys, cx)
            }
            DecisionOp::CommitStored(id) => {
                for key in self.commits.handle_stored(id, cx) {
                    if let Some(decision) = self.keys.get_mut(&key) {
                        decision.handle_stored();
                        self.waiting.insert(key, cx.env.now.mono);
                    }
                }
            }
            DecisionOp::CommitFlushed(id) => self.commits.handle_flushed(id, quorums, cx),
            DecisionOp::FlushForRemoval => {
                let rows = cx.node.slots.take_obsolete_rows();
                await_durable(DecisionOp::RemoveRows(rows), cx.env.store.last_seq(), cx.node);
            }
            DecisionOp::RemoveRows(removed) => {
                let changes = SlotRowChanges { written: Vec::new(), removed };
                cx.node.emit(Action::SaveSlots { op: None, changes });
            }
        }
    }

    /// Does all work that is due, and sends the rounds that the last event has made possible.
    pub(in crate::core) fn poll(&mut self, quorums: &mut QuorumCoordinator, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        if !cx.node.can_serve_quorum() {
            self.fail_all(cx.node);
        }
        self.poll_loss(cx.node);
        if self.sweep_at.is_some_and(|sweep_at| sweep_at <= now) {
            self.sweep(cx);
        }
        // A sole member needs no response, so its rounds follow each other at once.
        loop {
            self.poll_waiting_keys(cx);
            if !self.send_outbox(quorums, cx) {
                break;
            }
        }
        for (id, response) in cx.node.take_internal_responses() {
            self.commits.handle_copied(id, response, cx);
        }
        if cx.node.slots.has_changes() && cx.node.is_active_member() {
            save_slots(None, cx.node);
        }
        self.schedule_sweep(cx.node, now);
    }

    /// Ends all requests, because this node no longer serves.
    pub(in crate::core) fn fail_all(&mut self, node: &mut LocalNode) {
        std::mem::take(&mut self.keys).values_mut().for_each(|decision| decision.expire(Duration::MAX, node));
        for chosen in std::mem::take(&mut self.outbox).chosen {
            for reply in chosen.replies {
                node.respond(reply, CoreResponse::Decision(Err(DecisionError::OutcomeUnknown)));
            }
        }
        self.commits.fail_all(node);
        self.waiting.clear();
        self.rounds.clear();
        self.sweep_at = None;
    }

    /// Makes a loss of data outlast its repair, which returns no slots. Without garbage collection, the members publish
    /// nothing that could end it.
    fn poll_loss(&self, node: &mut LocalNode) {
        let lost_votes_at = node.slots.lost_votes_at();
        if node.meta.stability.lost_own_writes && node.config.gc_enabled {
            if lost_votes_at != Some(self.started_at) {
                node.slots.record_loss(Some(self.started_at));
            }
        } else if lost_votes_at
            .is_some_and(|time| time <= node.meta.stability.watermark || !node.config.gc_enabled)
        {
            node.slots.record_loss(None);
        }
    }

    fn schedule_sweep(&mut self, node: &LocalNode, now: Duration) {
        let is_idle = self.keys.is_empty() && self.rounds.is_empty() && self.commits.is_empty();
        if (is_idle && node.slots.is_empty() && !node.slots.has_obsolete_rows()) || !node.can_serve_quorum() {
            return;
        }
        let interval =
            if is_idle && self.stuck_since.is_some() { IDLE_SWEEP_INTERVAL } else { SWEEP_INTERVAL };
        self.sweep_at = Some(self.sweep_at.unwrap_or(Duration::MAX).min(now + interval));
    }

    fn sweep(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        self.sweep_at = None;
        self.keys.values_mut().for_each(|decision| decision.expire(now, cx.node));
        // A voter that still answers earlier rounds is slow, and has not lost the later ones.
        let (answered_round, answered_at) = self.last_response;
        let last_lost = if now < answered_at + ROUND_TIMEOUT { answered_round } else { u64::MAX };
        let timed_out: Vec<_> =
            self.rounds.extract_if(..=last_lost, |_, round| round.deadline <= now).collect();
        for (round_id, round) in timed_out {
            for key in &round.keys {
                if self.is_in_round(key, round_id) {
                    self.fail_round(key, None, cx);
                }
            }
        }
        self.remove_settled_slots(cx);
        self.recover_slots(cx.node, now);
        cx.node.status_dirty |= self.is_sole_voter(cx.node);
    }

    fn remove_settled_slots(&mut self, cx: &mut QuorumContext<'_>) {
        let mut settled_keys = Vec::new();
        let last_swept_at = std::mem::replace(&mut self.swept_at, cx.env.now.mono);
        for (key, slot, changed_at) in cx.node.slots.iter() {
            let checks_until = |time: Duration| check_count(time.saturating_sub(changed_at));
            if checks_until(self.swept_at) > checks_until(last_swept_at)
                && let Some((_, settled)) = read_entry(key, cx.node, cx.env)
                && slot.promised <= settled
            {
                self.promises.forget(key, settled);
                settled_keys.push(key.clone());
            }
        }
        settled_keys.iter().for_each(|key| cx.node.slots.remove(key));
        if !settled_keys.is_empty() || cx.node.slots.has_obsolete_rows() {
            save_slots(Some(DecisionOp::FlushForRemoval), cx.node);
        }
    }

    /// Starts a round for the slots that have not changed for a while. An open slot would stop garbage collection everywhere.
    fn recover_slots(&mut self, node: &mut LocalNode, now: Duration) {
        let is_stuck = |changed_at: &Duration| *changed_at + RECOVERY_DELAY <= now;
        let stuck_since = node.slots.iter().map(|(_, _, changed_at)| changed_at).filter(is_stuck).min();
        node.status_dirty |= std::mem::replace(&mut self.stuck_since, stuck_since) != stuck_since;
        if stuck_since.is_none() {
            // A recovery that gets as far as its proposal renews the slots, and may still fail.
            if now >= self.recover_at + self.recovery_patience() {
                (self.recovery_failures, self.has_recovery_failed) = (0, false);
            }
            return;
        }
        if now < self.recover_at || !node.config.rules.is_enabled(Rule::SettleAbandonedSlots) {
            return;
        }
        if std::mem::take(&mut self.has_recovery_failed) {
            self.recovery_failures = DOUBLINGS_MAX.min(self.recovery_failures + 1);
        }
        let stuck = node
            .slots
            .iter()
            .filter(|(key, _, changed_at)| is_stuck(changed_at) && !self.keys.contains_key(key));
        let limit = RECOVERIES_PER_SWEEP_MAX.min(KEYS_MAX.saturating_sub(self.keys.len()));
        let keys: Vec<Key> = stuck.map(|(key, ..)| key.clone()).take(limit).collect();
        let delay = if keys.len() == limit {
            SWEEP_INTERVAL
        } else {
            RECOVERY_INTERVAL * (1 << self.recovery_failures)
        };
        self.recover_at = now + delay.mul_f64(node.rng.random_range(1.0..2.0));
        for key in keys {
            self.keys.insert(key.clone(), KeyDecision::for_recovery(self.recovery_patience()));
            self.waiting.insert(key, now);
        }
    }

    /// Returns how long a recovery leaves a key to the last member that has prepared it.
    fn recovery_patience(&self) -> Duration {
        RECOVERY_DELAY * (1 << self.recovery_failures)
    }

    fn reachable(&mut self, cx: &mut QuorumContext<'_>) -> Reachable {
        let now = cx.env.now.mono;
        let live = cx.peers.live_peers(cx.node);
        let peers: Vec<NodeId> = live.iter().copied().filter(|peer| cx.peers.links.can_send(*peer)).collect();
        if peers.len() < live.len() && now >= self.connect_at {
            self.connect_at = now + CONNECT_INTERVAL;
            for peer in live.iter().filter(|peer| !peers.contains(peer)) {
                cx.peers.probe_link(*peer, cx.node, now);
            }
        }
        let round_trips = peers.iter().map(|peer| cx.peers.liveness().round_trip(*peer));
        self.pace.round_trip = round_trips.max().unwrap_or_default();
        let electorate = self.electorate(cx.node);
        let is_quorum = |peers: &[NodeId]| {
            let voters = peers.iter().map(|&id| Voter { id, may_have_lost_votes: false });
            electorate.is_quorum(&Vec::from_iter(voters.chain([own_voter(cx.node)])))
        };
        Reachable { is_quorum: is_quorum(&peers), peers, is_quorum_live: is_quorum(&live) }
    }

    fn poll_waiting_keys(&mut self, cx: &mut QuorumContext<'_>) {
        let now = cx.env.now.mono;
        let seq = cx.env.store.last_assigned_seq();
        let has_store_changed = std::mem::replace(&mut self.polled_seq, seq) != seq;
        let due: Vec<Key> = self
            .waiting
            .extract_if(.., |_, time| *time <= now || has_store_changed)
            .map(|(key, _)| key)
            .collect();
        if due.is_empty() {
            return;
        }
        let Reachable { is_quorum, is_quorum_live, .. } = self.reachable(cx);
        let takes_requests = cx.node.meta.membership.len() > 1;
        for key in due {
            let Some(decision) = self.keys.get_mut(&key) else { continue };
            if !is_quorum_live {
                decision.refuse(DecisionError::NoMajority, cx.node);
            }
            let step = if is_quorum {
                let mut step_cx =
                    StepContext { env: cx.env, node: cx.node, promises: &mut self.promises, pace: self.pace };
                decision.poll(&key, takes_requests, &mut step_cx)
            } else if decision.has_requests() {
                Step::WaitUntil(now + SWEEP_INTERVAL / 5)
            } else {
                Step::Finish
            };
            self.take_step(key, step);
        }
    }

    /// Returns whether there was anything to send.
    fn send_outbox(&mut self, quorums: &mut QuorumCoordinator, cx: &mut QuorumContext<'_>) -> bool {
        let Outbox { prepares, proposals, needs_flush, chosen } = std::mem::take(&mut self.outbox);
        self.commits.start(chosen, quorums, cx);
        if prepares.is_empty() && proposals.is_empty() {
            return false;
        }
        let peers = self.reachable(cx).peers;
        // A proposal need not wait for this node's slot (`Rule::RefuseEarlierRunOfCoordinator`).
        let required_seq = if needs_flush { cx.env.store.last_seq() } else { Seq::default() };
        for items in
            split_by_size(proposals, GROUP_BYTES_MAX, |(key, proposal)| write_bytes(key, &proposal.entry))
        {
            let keys = Vec::from_iter(items.iter().map(|(key, _)| key.clone()));
            let round = self.start_round(&keys, VoteItems::Accept(items), &peers, required_seq, cx);
            save_slots(Some(DecisionOp::FlushOwnVotes { round, keys }), cx.node);
        }
        for items in split_by_size(prepares, GROUP_BYTES_MAX, prepare_bytes) {
            let keys = Vec::from_iter(items.iter().map(|item| item.key.clone()));
            let is_in_slot = |item: &Prepare| {
                cx.node.slots.get(&item.key).is_some_and(|slot| Some(slot.promised) == item.ballot)
            };
            let has_promise_in_slot = items.iter().any(is_in_slot);
            let round = self.start_round(&keys, VoteItems::Prepare(items), &peers, Seq::default(), cx);
            if has_promise_in_slot {
                save_slots(Some(DecisionOp::FlushOwnVotes { round, keys }), cx.node);
            } else {
                self.count_votes(round, cx.node.meta.node, Some(own_voter(cx.node)), keys, cx);
            }
        }
        true
    }

    fn start_round(
        &mut self,
        keys: &[Key],
        items: VoteItems,
        peers: &[NodeId],
        required_seq: Seq,
        cx: &mut QuorumContext<'_>,
    ) -> u64 {
        self.last_round += 1;
        let mut failures = 0;
        for key in keys {
            let Some(decision) = self.keys.get_mut(key) else { continue };
            let earlier_failures = if decision.has_requests() { 0 } else { self.recovery_failures };
            failures = failures.max(earlier_failures + decision.turn.failures());
            if let Some(tally) = decision.tally() {
                tally.round = self.last_round;
                tally.unanswered = peers.len();
            }
        }
        let timeout = (ROUND_TIMEOUT + 4 * self.pace.round_trip) * (1 << failures.min(DOUBLINGS_MAX));
        let round = Round {
            keys: keys.to_vec(),
            peers: peers.to_vec(),
            unanswered_votes: keys.len() * peers.len(),
            deadline: cx.env.now.mono + timeout,
        };
        self.rounds.insert(self.last_round, round);
        let contact_stamp =
            cx.node.meta.membership.contact(cx.node.meta.node).map_or(Hlc::ZERO, |contact| contact.stamp);
        let request = VoteRequest { round: self.last_round, contact_stamp, items };
        for peer in peers {
            cx.peers.ensure_membership_sent(*peer, cx.node);
            cx.node.send_when_durable(*peer, Frame::VoteRequest(Box::new(request.clone())), required_seq);
        }
        self.last_round
    }
}

/// Returns how often a slot has been compared with its entry at this age. The intervals grow to a second, so that an overloaded
/// member does not spend its time on its open slots.
fn check_count(age: Duration) -> u64 {
    let doublings = (age.min(RECOVERY_INTERVAL).as_millis() / 10 + 1).ilog2();
    u64::from(doublings) + age.as_secs()
}

fn own_voter(node: &LocalNode) -> Voter {
    Voter { id: node.meta.node, may_have_lost_votes: voter::may_have_lost_votes(node) }
}

fn prepare_bytes(prepare: &Prepare) -> usize {
    prepare.key.as_bytes().len() + 18 * (2 + prepare.known.writer_count())
}

/// Filters a voter's entry like a rumor. Returns `None` if it cannot be merged, so that the vote does not count.
fn admit_entry(
    from: NodeId,
    key: &Key,
    entry: model::Entry,
    cx: &mut QuorumContext<'_>,
) -> Option<model::Entry> {
    if !cx.env.store.admit_from_peer(key, &entry) {
        return None;
    }
    let filtered = ingest::filter_rumor_entry(key, entry, cx.node, cx.env);
    if filtered.is_none() {
        sessions::request_repair(from, cx.node, cx.repair, cx.env);
    }
    filtered
}
