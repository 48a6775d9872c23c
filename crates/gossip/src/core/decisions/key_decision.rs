//! The steps with which a coordinator decides the requests of one key.

use std::collections::VecDeque;
use std::time::Duration;

use model::{Dot, Entry, Expiry, Hlc, Key, WriterId};

use super::commits::Chosen;
use super::turns::{Pace, Rival, Turn};
use super::voter::{self, Promise, Promises};
use super::{Attempt, Decision, DecisionError, DecisionRequest, filter_proposal, read_entry};
use crate::clock::SKEW_MS_MAX;
use crate::core::local::LocalNode;
use crate::core::{CoreResponse, Env};
use crate::decisions::{Electorate, Prepare, Proposal, REQUESTS_PER_PROPOSAL_MAX, Voter, ballot_after};
use crate::rules::Rule;

/// Above this size of its slots, a member proposes no further changes. Voters allow more, so that several can do so at once.
const OWN_SLOT_BYTES_MAX: usize = 16 << 20;

/// What the steps of a key use, apart from its own state.
pub(super) struct StepContext<'a> {
    pub env: Env<'a>,
    pub node: &'a mut LocalNode,
    pub promises: &'a mut Promises,
    pub pace: Pace,
}

/// What the coordinator must do next for a key.
pub(super) enum Step {
    /// Polls the key again at this time, or when the store has changed.
    WaitUntil(Duration),
    Prepare(Prepare),
    /// The flag tells whether the proposal may have writes of this node that are not durable yet.
    Accept(Proposal, bool),
    Commit(Chosen),
    /// The key has no requests left.
    Finish,
}

#[derive(Debug)]
struct Request {
    request: DecisionRequest,
    deadline: Duration,
    /// Whether one of the key's `attempts` has a change of this request.
    is_proposed: bool,
}

/// A proposal with changes of the current requests, which another coordinator may complete.
#[derive(Clone, Copy, Debug)]
struct ProposedAttempt {
    number: u64,
    ballot: Hlc,
    /// The last dot of the changes.
    dot: Dot,
}

/// The votes of the round in which a key takes part.
#[derive(Debug)]
pub(super) struct Tally {
    pub round: u64,
    /// The number of other members that have been asked and have not answered.
    pub unanswered: usize,
    granted: Vec<Voter>,
    /// The open proposal with the highest ballot.
    open: Option<Proposal>,
    ballot: Hlc,
    /// The highest [distant](Self::is_distant) ballot for which a voter has refused.
    pub distant_outbid: Option<Hlc>,
}

impl Tally {
    fn new(ballot: Hlc, open: Option<Proposal>) -> Self {
        Self { round: 0, unanswered: 0, granted: Vec::new(), open, ballot, distant_outbid: None }
    }

    /// Returns whether a voter's promise is so far ahead that it may come from a wrong clock. A mark that high would keep
    /// the key's tombstone until then, so the coordinator outbids it only if the other voters are no quorum.
    pub fn is_distant(&self, promised: Hlc) -> bool {
        promised.millis() > self.ballot.millis() + SKEW_MS_MAX
    }

    pub fn record_open(&mut self, proposal: Proposal) {
        if self.open.as_ref().is_none_or(|open| open.ballot < proposal.ballot) {
            self.open = Some(proposal);
        }
    }

    pub fn grant(&mut self, voter: Voter) {
        if self.granted.iter().all(|granted| granted.id != voter.id) {
            self.granted.push(voter);
        }
    }

    /// The coordinator's own vote is always needed, because it must store the result.
    pub fn has_own_vote(&self, node: &LocalNode) -> bool {
        self.granted.iter().any(|voter| voter.id == node.meta.node)
    }

    pub fn is_quorum(&self, electorate: &Electorate, node: &LocalNode) -> bool {
        self.has_own_vote(node) && electorate.is_quorum(&self.granted)
    }
}

#[derive(Debug)]
enum Phase {
    Waiting,
    /// A quorum has answered a read, and has no proposal above this ballot. Any entry that is settled so far is current.
    Reading(Rival),
    Preparing(Option<Hlc>, Tally),
    /// The number is that of the attempt that the proposal contains.
    Accepting(Proposal, u64, Tally),
    /// The next proposal must wait until the chosen one is in the store.
    Storing,
}

/// The state of a key that has requests, or whose abandoned slot this member settles.
#[derive(Debug)]
pub(super) struct KeyDecision {
    phase: Phase,
    /// The requests that share the current proposal.
    requests: Vec<Request>,
    queue: VecDeque<Request>,
    /// The proposals of `requests` that are not settled, oldest first.
    attempts: Vec<ProposedAttempt>,
    last_attempt_number: u64,
    /// Whether the next round needs a ballot even if no request seems to change the entry.
    needs_ballot: bool,
    /// The highest ballot for which a voter has refused.
    outbid_by: Option<Rival>,
    prepared_at: Duration,
    /// The open proposal that the last prepare has returned too late. On a thin link, each new transfer would take until the
    /// next publication has voided the ballot.
    fetched_proposal: Option<Proposal>,
    /// All voters have the same abandoned slot, and on a thin link their recoveries would outbid each other for ever.
    recovery_patience: Duration,
    pub turn: Turn,
}

impl KeyDecision {
    pub fn new() -> Self {
        Self {
            phase: Phase::Waiting,
            requests: Vec::new(),
            queue: VecDeque::new(),
            attempts: Vec::new(),
            last_attempt_number: 0,
            needs_ballot: false,
            outbid_by: None,
            prepared_at: Duration::ZERO,
            fetched_proposal: None,
            recovery_patience: Duration::ZERO,
            turn: Turn::default(),
        }
    }

    /// Creates the state that settles an abandoned slot. It makes one attempt, unless a rival has started within `patience`.
    pub fn for_recovery(patience: Duration) -> Self {
        Self { needs_ballot: true, recovery_patience: patience, ..Self::new() }
    }

    pub fn push(&mut self, request: DecisionRequest, now: Duration) {
        self.queue.push_back(Request { deadline: now + request.timeout, request, is_proposed: false });
    }

    pub fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting | Phase::Reading(_))
    }

    pub fn prepared_at(&self) -> Duration {
        self.prepared_at
    }

    /// Returns the votes of the key's current round.
    pub fn tally(&mut self) -> Option<&mut Tally> {
        match &mut self.phase {
            Phase::Preparing(_, tally) | Phase::Accepting(_, _, tally) => Some(tally),
            Phase::Waiting | Phase::Reading(_) | Phase::Storing => None,
        }
    }

    /// Ends the requests whose deadline is not after `now`.
    pub fn expire(&mut self, now: Duration, node: &mut LocalNode) {
        let is_due = |request: &Request| request.deadline <= now;
        for request in self.requests.iter().chain(&self.queue).filter(|request| is_due(request)) {
            request.fail(DecisionError::NoMajority, node);
        }
        self.requests.retain(|request| !is_due(request));
        self.queue.retain(|request| !is_due(request));
    }

    /// Ends the requests that no proposal contains, because no quorum can vote. The others wait for one until their deadline.
    pub fn refuse(&mut self, error: DecisionError, node: &mut LocalNode) {
        let unproposed = self.requests.extract_if(.., |request| !request.is_proposed);
        unproposed.chain(self.queue.drain(..)).for_each(|request| request.fail(error, node));
        self.phase = Phase::Waiting;
    }

    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty() || !self.queue.is_empty()
    }

    /// Abandons the current round. `outbid_by` is the ballot for which a voter has refused it.
    pub fn fail_round(&mut self, outbid_by: Option<Hlc>, cx: &mut StepContext<'_>) {
        let now = cx.env.now.mono;
        self.outbid_by = self.outbid_by.max(outbid_by.map(|ballot| Rival { ballot, seen_at: now }));
        self.turn.record_failure(cx.pace, now, &mut cx.node.rng);
        // An outbid recovery now knows a ballot that is high enough.
        self.needs_ballot &= outbid_by.is_some() && self.turn.failures() == 1;
        self.phase = Phase::Waiting;
    }

    pub fn handle_stored(&mut self) {
        self.phase = Phase::Waiting;
    }

    /// Continues a key that [is waiting](Self::is_waiting). Only a member that is the only one has `takes_requests` unset.
    pub fn poll(&mut self, key: &Key, takes_requests: bool, cx: &mut StepContext<'_>) -> Step {
        let now = cx.env.now.mono;
        if now < self.turn.backoff_end() {
            return Step::WaitUntil(self.turn.backoff_end());
        }
        let Some((entry, settled)) = read_entry(key, cx.node, cx.env) else { return self.retry(None, cx) };
        if let Some(number) = self.resolve_attempts(&entry, settled, cx.node) {
            return self.commit(key, entry, number, /* is_durable */ false, cx);
        }
        if let Phase::Reading(highest) = self.phase {
            if highest.ballot > settled && now < highest.seen_at + cx.pace.patience() {
                return Step::WaitUntil(highest.seen_at + cx.pace.patience());
            }
            self.phase = Phase::Waiting;
            let is_current = highest.ballot <= settled;
            self.needs_ballot = !(is_current && !self.may_change(&entry, cx.env) && self.answer(&entry, cx));
        }
        if self.requests.is_empty() {
            self.attempts.clear();
        }
        if !takes_requests && self.attempts.is_empty() {
            // A check by this node alone would miss an open proposal.
            self.needs_ballot = cx.node.slots.get(key).is_some_and(|slot| slot.promised > settled);
            if !self.needs_ballot {
                self.refuse(DecisionError::NoVoters, cx.node);
            }
        } else if self.attempts.is_empty() {
            let count = self.queue.len().min(REQUESTS_PER_PROPOSAL_MAX as usize - self.requests.len());
            self.requests.extend(self.queue.drain(..count));
        }
        if self.requests.is_empty()
            && (!self.needs_ballot || (takes_requests && self.is_left_to_rival(key, settled, cx)))
        {
            return Step::Finish;
        }
        let needs_ballot = self.needs_ballot || !self.attempts.is_empty() || self.may_change(&entry, cx.env);
        if needs_ballot {
            let start_time =
                self.turn.start_time(self.rival(key, settled, cx), cx.pace, now, &mut cx.node.rng);
            if now < start_time {
                return Step::WaitUntil(start_time);
            }
        }
        self.prepare(key, &entry, settled, needs_ballot, cx)
    }

    fn is_left_to_rival(&self, key: &Key, settled: Hlc, cx: &StepContext<'_>) -> bool {
        let Some(rival) = promised_rival(key, cx) else { return false };
        rival.ballot > settled && cx.env.now.mono < rival.seen_at + self.recovery_patience
    }

    fn may_change(&self, entry: &Entry, env: Env<'_>) -> bool {
        self.requests.iter().any(|request| request.request.change.may_change(entry, env))
    }

    fn rival(&self, key: &Key, settled: Hlc, cx: &StepContext<'_>) -> Option<Rival> {
        promised_rival(key, cx).max(self.outbid_by).filter(|rival| rival.ballot > settled)
    }

    /// Returns the number of the attempt that `entry` contains.
    fn find_attempt(&self, entry: &Entry, node: &LocalNode) -> Option<u64> {
        if !node.config.rules.is_enabled(Rule::RetryFindsOwnAttempt) {
            return None;
        }
        // The dot of an attempt also covers those of the earlier ones.
        self.attempts
            .iter()
            .rfind(|attempt| entry.context().covers(attempt.dot))
            .map(|attempt| attempt.number)
    }

    /// Returns the number of the attempt that the stored entry contains. Otherwise it forgets the attempts if all are settled,
    /// because those can no longer be chosen.
    fn resolve_attempts(&mut self, stored: &Entry, settled: Hlc, node: &mut LocalNode) -> Option<u64> {
        let forgotten_up_to = stored.context().floor().max(node.meta.stability.watermark);
        if self.attempts.first().is_some_and(|first| first.ballot.min(first.dot.hlc) <= forgotten_up_to)
            && node.config.rules.is_enabled(Rule::ForgottenAttemptIsUnknown)
        {
            let proposed = self.requests.extract_if(.., |request| request.is_proposed);
            proposed.for_each(|request| request.fail(DecisionError::OutcomeUnknown, node));
            self.attempts.clear();
        }
        let found = self.find_attempt(stored, node);
        if found.is_none() && self.attempts.last().is_some_and(|last| last.ballot <= settled) {
            self.attempts.clear();
            self.requests.iter_mut().for_each(|request| request.is_proposed = false);
        }
        found
    }

    fn retry(&mut self, outbid_by: Option<Hlc>, cx: &mut StepContext<'_>) -> Step {
        self.fail_round(outbid_by, cx);
        Step::WaitUntil(self.turn.backoff_end())
    }

    fn prepare(
        &mut self,
        key: &Key,
        entry: &Entry,
        settled: Hlc,
        needs_ballot: bool,
        cx: &mut StepContext<'_>,
    ) -> Step {
        let mut ballot = None;
        if needs_ballot {
            let Some(time) = cx.env.clock.tick(cx.env.now.wall_ms) else { return self.retry(None, cx) };
            let outbid_by = self.outbid_by.map_or(Hlc::ZERO, |rival| rival.ballot);
            let promise = Promise {
                ballot: ballot_after(time.max(outbid_by).max(cx.promises.promised(key, settled, cx.node))),
                coordinator: cx.node.meta.node,
                made_at: cx.env.now.mono,
            };
            if cx.promises.promise(key, promise, settled, cx.node, cx.env).is_err() {
                return self.retry(None, cx);
            }
            ballot = Some(promise.ballot);
        }
        self.prepared_at = cx.env.now.mono;
        let own = voter::open_proposal(key, settled, cx.node).cloned();
        let open = own.into_iter().chain(self.fetched_proposal.take()).max_by_key(|open| open.ballot);
        let known_proposal = open.as_ref().map_or(Hlc::ZERO, |open| open.ballot);
        self.phase = Phase::Preparing(ballot, Tally::new(ballot.unwrap_or_default(), open));
        let needs_space =
            needs_ballot && self.requests.iter().any(|request| request.request.change.needs_space());
        Step::Prepare(Prepare {
            key: key.clone(),
            ballot,
            known: entry.context().clone(),
            known_proposal,
            needs_space,
        })
    }

    /// Continues after a quorum has voted in the current round.
    pub fn handle_quorum(&mut self, key: &Key, cx: &mut StepContext<'_>) -> Step {
        let now = cx.env.now.mono;
        match std::mem::replace(&mut self.phase, Phase::Waiting) {
            Phase::Preparing(Some(ballot), tally) => self.propose(key, ballot, tally.open, cx),
            Phase::Preparing(None, tally) => {
                let open =
                    tally.open.filter(|_| cx.node.config.rules.is_enabled(Rule::CompleteOpenProposalFirst));
                let ballot = open.map_or(Hlc::ZERO, |open| open.ballot);
                self.phase = Phase::Reading(Rival { ballot, seen_at: now });
                self.turn.record_read();
                Step::WaitUntil(now)
            }
            Phase::Accepting(proposal, number, _) => {
                self.commit(key, proposal.entry, number, /* is_durable */ true, cx)
            }
            Phase::Waiting | Phase::Reading(_) | Phase::Storing => Step::WaitUntil(now),
        }
    }

    /// Evaluates the requests after a quorum has promised `ballot`.
    fn propose(&mut self, key: &Key, ballot: Hlc, open: Option<Proposal>, cx: &mut StepContext<'_>) -> Step {
        let rules = cx.node.config.rules;
        let Some((mut entry, settled)) = read_entry(key, cx.node, cx.env) else {
            return self.retry(None, cx);
        };
        if let Some(number) = self.resolve_attempts(&entry, settled, cx.node) {
            return self.commit(key, entry, number, /* is_durable */ false, cx);
        }
        let is_void =
            ballot <= cx.node.last_publication_start && rules.is_enabled(Rule::PublicationVoidsBallots);
        if is_void || ballot < cx.promises.promised(key, settled, cx.node) {
            let step = self.retry(None, cx);
            self.needs_ballot |= is_void && open.is_some();
            self.fetched_proposal = open;
            return step;
        }
        let open = open.filter(|open| {
            voter::is_open(open.ballot, settled, cx.node)
                && rules.is_enabled(Rule::BuildOnHighestOpenProposal)
        });
        if let Some(open) = &open {
            let Some(filtered) = filter_proposal(key, open.entry.clone(), cx.node, cx.env) else {
                return self.retry(None, cx);
            };
            entry.merge(&filtered);
        }
        let found = self.find_attempt(&entry, cx.node);
        let mut changed = Vec::new();
        if found.is_none() {
            let has_space =
                cx.node.slots.bytes() < OWN_SLOT_BYTES_MAX || open.is_some() || self.requests.is_empty();
            match if has_space { self.apply(&mut entry, ballot, cx) } else { None } {
                Some(flags) => changed = flags,
                None => return self.retry(None, cx),
            }
        }
        let number = found.unwrap_or(self.last_attempt_number);
        let is_changed = changed.contains(&true);
        let has_open_slot = cx.node.slots.get(key).is_some_and(|slot| slot.promised > settled);
        let must_settle = found.is_some()
            || ((open.is_some() || has_open_slot)
                && (self.requests.is_empty() || rules.is_enabled(Rule::CompleteOpenProposalFirst)));
        if !is_changed && !must_settle {
            self.respond(number, cx.node);
            return Step::WaitUntil(cx.env.now.mono);
        }
        // The stored entry may have grown beyond the limit since the open proposal was made.
        if let Some(open) = open.filter(|_| !is_changed) {
            entry = open.entry;
        }
        self.accept(key, Proposal { ballot, entry }, settled, number, &changed, cx)
    }

    /// Votes for a new proposal. `changed` tells which of the requests have changed its entry.
    fn accept(
        &mut self,
        key: &Key,
        mut proposal: Proposal,
        settled: Hlc,
        number: u64,
        changed: &[bool],
        cx: &mut StepContext<'_>,
    ) -> Step {
        let Proposal { ballot, entry } = &mut proposal;
        let keeps_mark = cx.node.config.rules.is_enabled(Rule::MarkNeverExpires);
        entry.record_write(Dot::mark(*ballot), if keeps_mark { Expiry::NEVER } else { Expiry::UNSET });
        let incarnation = self.requests.first().map(|request| request.request.incarnation);
        let has_own_plain_write =
            incarnation.is_none_or(|writer| entry.context().latest_dot_of(writer).is_some());
        let last_dot =
            incarnation.and_then(|writer| entry.context().latest_dot_of(proposal_writer(writer, cx.node)));
        let is_too_large = entry.estimated_size() > crate::decisions::PROPOSAL_BYTES_MAX + MARK_BYTES_MAX;
        if is_too_large || cx.promises.accept(key, proposal.clone(), settled, cx.node, cx.env).is_err() {
            return self.retry(None, cx);
        }
        if let Some(dot) = last_dot.filter(|_| changed.contains(&true)) {
            self.attempts.push(ProposedAttempt { number, ballot: proposal.ballot, dot });
            self.requests
                .iter_mut()
                .zip(changed)
                .for_each(|(request, changed)| request.is_proposed |= changed);
        }
        self.phase = Phase::Accepting(proposal.clone(), number, Tally::new(proposal.ballot, None));
        Step::Accept(proposal, has_own_plain_write)
    }

    /// Applies the requests to `entry` as a new attempt, and returns which of them have changed it. Returns `None` if the clock
    /// has run out of timestamps.
    fn apply(&mut self, entry: &mut Entry, ballot: Hlc, cx: &StepContext<'_>) -> Option<Vec<bool>> {
        // A tick renews the clock's reservation if it has ended.
        if ballot > Hlc::ZERO {
            cx.env.clock.tick(cx.env.now.wall_ms)?;
        }
        self.last_attempt_number += 1;
        let number = self.last_attempt_number;
        let oldest_open = self.attempts.first().map_or(number, |attempt| attempt.number);
        let apply = |(Request { request, .. }, fence): (&Request, u64)| {
            let writer = proposal_writer(request.incarnation, cx.node);
            request.change.apply(entry, Attempt { number, oldest_open, writer, fence }, cx.env).ok()
        };
        self.requests.iter().zip(ballot.as_u64()..).map(apply).collect()
    }

    /// Answers the requests from a current entry, unless they would change it. Returns whether it has done so.
    fn answer(&mut self, entry: &Entry, cx: &mut StepContext<'_>) -> bool {
        let changed = self.apply(&mut entry.clone(), Hlc::ZERO, cx);
        let is_unchanged = changed.is_some_and(|changed| !changed.contains(&true));
        if is_unchanged {
            self.respond(self.last_attempt_number, cx.node);
        }
        is_unchanged
    }

    fn respond(&mut self, attempt: u64, node: &mut LocalNode) {
        self.needs_ballot = false;
        for Request { request, .. } in self.requests.drain(..) {
            node.respond(request.reply, CoreResponse::Decision(Ok(Decision { attempt, copies: Ok(()) })));
        }
    }

    fn commit(
        &mut self,
        key: &Key,
        entry: Entry,
        attempt: u64,
        is_durable: bool,
        cx: &mut StepContext<'_>,
    ) -> Step {
        self.attempts.clear();
        self.needs_ballot = false;
        self.phase = Phase::Storing;
        self.turn.record_success(cx.pace, cx.env.now.mono);
        let deadline = self.requests.iter().map(|request| request.deadline).max();
        let replies = self.requests.drain(..).map(|request| request.request.reply).collect();
        Step::Commit(Chosen { key: key.clone(), entry, attempt, replies, deadline, is_durable })
    }
}

/// The growth of an entry by its mark.
const MARK_BYTES_MAX: usize = 64;

/// Returns the last promise for `key`, if this member has made it to another.
fn promised_rival(key: &Key, cx: &StepContext<'_>) -> Option<Rival> {
    let promise = cx.promises.latest(key).filter(|promise| promise.coordinator != cx.node.meta.node)?;
    Some(Rival { ballot: promise.ballot, seen_at: promise.made_at })
}

fn proposal_writer(incarnation: WriterId, node: &LocalNode) -> WriterId {
    if node.config.rules.is_enabled(Rule::ProposalsHaveOwnWriter) {
        incarnation.for_proposals()
    } else {
        incarnation
    }
}

impl Request {
    /// Responds with `error`, unless a proposal contains the request.
    fn fail(&self, error: DecisionError, node: &mut LocalNode) {
        let error = if self.is_proposed { DecisionError::OutcomeUnknown } else { error };
        node.respond(self.request.reply, CoreResponse::Decision(Err(error)));
    }
}
