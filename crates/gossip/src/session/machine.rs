//! One session as one side sees it: frames and store events in, steps out. No clock but the instants it
//! is handed, no socket, no task.

use std::collections::VecDeque;
use std::time::Duration;

use api::{RepairMethod, RepairPhase, RepairSession};
use merkle::{
    DiffMessage, DiffMethod, DiffSearch, DigestWidth, MethodPreference, NextAction, RangeDigest,
    SnapshotReader, TreeSummary,
};
use model::{Entry, Key, NodeId};
use storage::{Seq, SnapshotId, Store, StoreSnapshot};
use tracing::field::Empty;

use super::exchange::Exchange;
use super::flow::{Allowance, Flow};
use super::frames::{Close, Data, Open, Opened, SessionFrame, SessionId, Stability};
use super::incoming::Incoming;
use super::report::{Account, Way};
use super::{Ending, Failure, Found, Step, Tally};
use crate::clock::Now;
use crate::membership::MembershipVersion;
use crate::rules::{Rule, Rules};
use crate::session::exchange::{Came, ExchangeEnv, Joiner, Namer, Own, Pumped};
use crate::session::packed::unpack_wants;
use crate::stability::{Judge, Terms, Vector};

#[derive(Debug)]
enum Phase {
    /// The initiator waits for the answer to its opening.
    Opening,
    /// Looking for what differs.
    Finding(Box<DiffSearch>),
    /// Naming and streaming it.
    Exchanging(Exchange),
    /// Everything is exchanged; waiting for the flush and for the other side's.
    Closing,
}

/// What the other side said with its [`SessionFrame::Done`].
#[derive(Clone, Copy, Debug, Default)]
struct PeerDone {
    left_out: bool,
    withheld: bool,
}

/// What a side knows of itself when a session begins.
#[derive(Clone, Debug)]
pub struct Begin {
    /// The other side.
    pub peer: NodeId,
    /// This side's membership version.
    pub membership: MembershipVersion,
    /// Whether this side is behind.
    pub behind: bool,
    /// How this side searches where it chooses.
    pub prefer: MethodPreference,
    /// What it says so that deletes can be forgotten, as of before the view is frozen.
    pub stability: Stability,
    /// All of them, outside of the simulator.
    pub rules: Rules,
}

/// What a session is lent while it takes something in.
#[derive(Clone, Copy)]
pub struct SessionEnv<'a> {
    /// The instant.
    pub now: Now,
    /// The store, to read from.
    pub store: &'a Store,
    /// How much repair may be done.
    pub allowed: Allowance,
}

/// A session, one side of it.
#[derive(Debug)]
pub struct Session {
    id: SessionId,
    peer: NodeId,
    prefer: MethodPreference,
    rules: Rules,
    phase: Phase,
    view: SnapshotId,
    /// What is told leaves once this is durable: the frozen view, and whatever newer was read since.
    rests_on: Seq,
    mine: TreeSummary,
    theirs: TreeSummary,
    found: Vec<Found>,
    cut: bool,
    /// The search has more to do before the next frame is looked at.
    working: bool,
    held: VecDeque<SessionFrame>,
    flow: Flow,
    incoming: Incoming,
    own_close: Option<Close>,
    peer_close: Option<Close>,
    /// The bytes of each merge that is not in the store yet. Whichever ends, the first is counted: credit needs only their sum.
    merges: VecDeque<u64>,
    flushing: Option<Seq>,
    flushed: bool,
    peer_done: Option<PeerDone>,
    peer_behind: bool,
    peer_unproven: bool,
    /// Whether this side said that it is behind, and what it said of watermark and publications.
    behind: bool,
    membership: MembershipVersion,
    stability: Stability,
    judge: Judge,
    /// The vector that the peer said, read before it froze its view.
    peer_vector: Option<Vector>,
    tally: Tally,
    account: Account,
    started: Now,
    heard: Duration,
    progressed: Duration,
    span: tracing::Span,
}

impl Session {
    /// Begins a session as initiator: freezes a view and sends the opening.
    ///
    /// # Errors
    /// When no view can be frozen.
    pub fn open(id: SessionId, begin: Begin, env: SessionEnv<'_>) -> Result<(Self, Vec<Step>), Failure> {
        let (session, after) = Self::frozen(id, begin, env)?;
        let (membership, behind, stability) = (session.membership, session.behind, session.stability.clone());
        let open = Open { membership, behind, tree: session.mine, stability };
        let frame = SessionFrame::Open(Box::new(open));
        Ok((session, vec![Step::Send { frame, after }]))
    }

    /// Answers an opening: freezes a view, and either finds the roots equal or begins to repair. Where `engaged`, and
    /// the roots differ, there is no session: `None`. `vector` is what the initiator said in it.
    ///
    /// # Errors
    /// When no view can be frozen, or it cannot be read.
    pub fn answer(
        id: SessionId,
        begin: Begin,
        open: &Open,
        vector: Option<Vector>,
        engaged: bool,
        env: SessionEnv<'_>,
    ) -> Result<Option<(Self, Vec<Step>)>, Failure> {
        let (mut session, after) = Self::frozen(id, begin, env)?;
        session.theirs = open.tree;
        if let Err(failure) = session.agree(open.behind, &open.stability) {
            session.release(env.store);
            return Err(failure);
        }
        session.peer_vector = vector;
        let (behind, stability) = (session.behind, session.stability.clone());
        if session.mine.root == open.tree.root {
            let frame = SessionFrame::Opened(Opened::Identical { behind, stability });
            session.phase = Phase::Closing;
            session.peer_done = Some(PeerDone::default());
            session.flushing = Some(after);
            return Ok(Some((session, vec![Step::Send { frame, after }, Step::Flush(after)])));
        }
        if engaged {
            session.release(env.store);
            return Ok(None);
        }
        let opened = Opened::Differ { behind, tree: Box::new(session.mine), stability };
        let mut steps = vec![Step::Send { frame: SessionFrame::Opened(opened), after }];
        match session.repair(env) {
            Ok(more) => steps.extend(more),
            Err(failure) => {
                session.release(env.store);
                return Err(failure);
            }
        }
        Ok(Some((session, steps)))
    }

    fn frozen(id: SessionId, begin: Begin, env: SessionEnv<'_>) -> Result<(Self, Seq), Failure> {
        let (view, after) = env.store.take_snapshot().map_err(Failure::Store)?;
        let opening = merkle::SnapshotReader::tree_summary(&env.store.snapshot(view));
        let mine = opening.map_err(|_| {
            env.store.release_snapshot(view);
            Failure::ViewLost
        })?;
        let session = Self {
            id,
            peer: begin.peer,
            prefer: begin.prefer,
            rules: begin.rules,
            phase: Phase::Opening,
            view,
            rests_on: after,
            mine,
            theirs: TreeSummary::default(),
            found: Vec::new(),
            cut: false,
            working: false,
            held: VecDeque::new(),
            flow: Flow::default(),
            incoming: Incoming::default(),
            own_close: None,
            peer_close: None,
            merges: VecDeque::new(),
            flushing: None,
            flushed: false,
            peer_done: None,
            peer_behind: false,
            peer_unproven: false,
            behind: begin.behind,
            membership: begin.membership,
            stability: begin.stability,
            judge: Judge::default(),
            peer_vector: None,
            tally: Tally::default(),
            account: Account::new(id, begin.peer, env.now),
            started: env.now,
            heard: env.now.mono,
            progressed: env.now.mono,
            span: tracing::info_span!("session", peer_id = %begin.peer, method = Empty, reason = Empty, estimate = Empty),
        };
        Ok((session, after))
    }

    /// Its id.
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// The other side.
    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// Whether this side began it.
    pub fn is_initiated(&self) -> bool {
        self.id.initiator != self.peer
    }

    /// When it began.
    pub fn started(&self) -> Now {
        self.started
    }

    /// When a frame last came, or something that it asked for was done.
    pub fn heard(&self) -> Duration {
        self.heard
    }

    /// When something last came of it: more than that the peer is still there.
    pub fn progressed(&self) -> Duration {
        self.progressed
    }

    /// Notes that bytes of the peer have arrived, although they do not make a whole frame yet.
    pub fn note_progress(&mut self, now: Duration) {
        (self.heard, self.progressed) = (now, now);
    }

    /// Whether entries that it received are still on their way into the store.
    pub fn has_pending_merges(&self) -> bool {
        !self.merges.is_empty()
    }

    /// Its span, for what is logged of it: peer, method, reason, estimate.
    pub fn span(&self) -> &tracing::Span {
        &self.span
    }

    /// Notes how it finds what differs, and why in that way.
    fn chosen(&mut self, method: RepairMethod, reason: String, estimate: u64) {
        let report = self.account.edit();
        if report.method == Some(method) && report.reason == reason {
            return;
        }
        self.span.record("method", tracing::field::display(method));
        self.span.record("reason", &*reason);
        self.span.record("estimate", estimate);
        (report.method, report.reason, report.estimate) = (Some(method), reason, estimate);
    }

    /// Whether this side said that it is behind.
    pub fn behind(&self) -> bool {
        self.behind
    }

    /// Whether the other side said that it is behind.
    pub fn peer_behind(&self) -> bool {
        self.peer_behind
    }

    /// Whether the other side has said that its disk may be an old one.
    pub fn peer_unproven(&self) -> bool {
        self.peer_unproven
    }

    /// The membership under which it was opened.
    pub fn membership(&self) -> MembershipVersion {
        self.membership
    }

    /// What the two sides are to each other, once both have opened.
    pub fn terms(&self) -> Terms {
        self.judge.terms
    }

    /// The vector that the other side said, read before it froze its view, if it said one.
    pub fn peer_vector(&self) -> Option<&Vector> {
        self.peer_vector.as_ref()
    }

    /// The other side's vector, known from what it published: before its answer to the opening is given to the session.
    pub fn knows(&mut self, vector: Option<Vector>) {
        self.peer_vector = vector;
    }

    /// Both sides have opened: roots are compared at equal marks, and it is clear whose word counts.
    pub(super) fn agree(&mut self, peer_behind: bool, theirs: &Stability) -> Result<(), Failure> {
        if theirs.marks() != self.stability.marks() {
            return Err(Failure::Protocol("a watermark or a horizon that was not agreed on"));
        }
        self.peer_behind = peer_behind;
        self.peer_unproven = theirs.unproven;
        let all_behind = self.stability.all_behind && theirs.all_behind;
        let mut terms = Terms::of(self.behind, peer_behind, all_behind);
        if terms == Terms::NoAuthority && !self.rules.hold(Rule::H28) {
            terms = Terms::Authority;
        }
        self.judge = Judge { terms, watermark: theirs.watermark };
        Ok(())
    }

    /// Whether the opening has not been answered yet.
    pub fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening)
    }

    /// The root of the other side's frozen view; none before it is known.
    pub fn peer_root(&self) -> Option<RangeDigest> {
        (!self.is_opening()).then_some(self.theirs.root)
    }

    /// What it did so far.
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Whether it has found no unequal roots so far: then nothing is repaired.
    pub fn is_check(&self) -> bool {
        self.tally.searches == 0
    }

    /// Puts a frame of so many bytes, with all that the transport adds, to the session's account.
    pub fn account(&mut self, way: Way, frame: &SessionFrame, bytes: u64, now: Duration) {
        self.account.frame(way, frame, bytes, now);
    }

    /// What people are told of it.
    pub fn report(&self, now: Duration) -> RepairSession {
        let (phase, left) = match &self.phase {
            Phase::Opening => (RepairPhase::Opening, None),
            Phase::Finding(_) => (RepairPhase::Finding, None),
            Phase::Exchanging(exchange) => (RepairPhase::Exchanging, self.left(exchange)),
            Phase::Closing => (RepairPhase::Closing, None),
        };
        let Tally { named, sent, received, ideal, .. } = self.tally;
        let report = self.account.report(phase, left, sent + received, now);
        RepairSession { found: named, sent, received, bytes_ideal: ideal, ..report }
    }

    /// Entries still to be exchanged: what this side knows of, or what a side that holds nothing was told.
    fn left(&self, exchange: &Exchange) -> Option<u64> {
        let told =
            self.mine.root.is_zero().then(|| self.theirs.root.count.saturating_sub(self.tally.received));
        told.or_else(|| exchange.left())
    }

    /// Gives the view back to the store. The last thing done with a session.
    pub fn release(&self, store: &Store) {
        store.release_snapshot(self.view);
    }

    fn sends(&self, frames: Vec<SessionFrame>) -> Vec<Step> {
        frames.into_iter().map(|frame| Step::Send { frame, after: self.rests_on }).collect()
    }
}

// How a session comes to know what differs: by a search, a few steps at a time, so that a node with much to search
// still answers its peers' heartbeats and clients' news in between; or, where one side holds next to nothing, without
// any.

/// The most keys that one side brings to an exchange; the rest is left to the next one, which begins at
/// once. Bounds a session's memory to tens of megabytes.
pub const NAMES_MAX: usize = 125_000;
/// Steps of a search taken at a time; a search goes on after what else has come was looked at.
const STEPS_AT_A_TIME: u32 = 8;
/// Frames that may wait for the search: more than all windows together let out.
const HELD_MAX: usize = 64;
/// Nothing is searched where the other side holds so many times more, and this side no more than so many entries: it
/// names them all, and is sent everything else.
const FEW_IN: u64 = 64;
const FEW_MAX: u64 = 4_096;

/// What a search goes on with.
pub(crate) enum Search {
    Begin,
    Heard(DiffMessage),
    Resume,
}

impl Session {
    /// Begins to repair: both openings are known, and their roots differ.
    fn repair(&mut self, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        if self.is_bulk() {
            self.tally.searches = 1;
            let reason = "one side holds next to nothing: it is sent everything in order".into();
            self.chosen(RepairMethod::Bulk, reason, self.mine.root.count.abs_diff(self.theirs.root.count));
            self.phase = Phase::Exchanging(self.bulk(&env.store.snapshot(self.view))?);
            if self.mine.root.count < self.theirs.root.count {
                env.store.release_snapshot(self.view);
                env.store.set_expected_entries(self.theirs.root.count);
            }
            return self.pump(env);
        }
        self.search(DigestWidth::Truncated, env)
    }

    /// Whether one side holds next to nothing. Both sides say the same.
    fn is_bulk(&self) -> bool {
        let (mine, theirs) = (self.mine.root.count, self.theirs.root.count);
        let (few, many) = (mine.min(theirs), mine.max(theirs));
        few == 0 || (few <= FEW_MAX && few.saturating_mul(FEW_IN) <= many)
    }

    /// Whether this side names: the one with far fewer entries, else the initiator, which knows what differs first.
    fn names(&self) -> bool {
        let (mine, theirs) = (self.mine.root.count, self.theirs.root.count);
        let far_fewer = |one: u64, other: u64| one < other / 4;
        far_fewer(mine, theirs) || (self.is_initiated() && !far_fewer(theirs, mine))
    }

    fn bulk(&self, view: &StoreSnapshot<'_>) -> Result<Exchange, Failure> {
        let (mine, theirs) = (self.mine.root, self.theirs.root);
        if mine.count < theirs.count {
            let rows = view.entries(0, u64::MAX, None, FEW_MAX as usize).map_err(|_| Failure::ViewLost)?;
            let all: Vec<Found> = rows.into_iter().map(Found::new).collect::<Result<_, _>>()?;
            return Ok(Exchange::Namer(Box::new(Namer::of_all(all, mine, theirs.count))));
        }
        Ok(Exchange::Joiner(Box::new(Joiner::new(Own::all(mine.count), mine, !theirs.is_zero()))))
    }

    /// Begins a search; the responder speaks first.
    fn search(&mut self, width: DigestWidth, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        self.tally.searches += 1;
        self.found.clear();
        (self.own_close, self.peer_close) = (None, None);
        let finder = if self.is_initiated() {
            DiffSearch::initiator(&self.mine, &self.theirs, width)
        } else {
            DiffSearch::responder(&self.mine, &self.theirs, width, self.prefer)
        };
        self.phase = Phase::Finding(Box::new(finder));
        self.account.edit().estimate = self.mine.estimate_diff(&self.theirs);
        self.find(Search::Begin, env)
    }

    /// Goes on searching with a message of the other side, or at the search's beginning without one, up to where it
    /// must wait or is done.
    fn find(&mut self, message: Search, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        let view: StoreSnapshot<'_> = env.store.snapshot(self.view);
        let Phase::Finding(finder) = &mut self.phase else {
            return Err(Failure::Protocol("a search message outside a search"));
        };
        let mut messages = Vec::new();
        let mut step = match message {
            Search::Heard(message) => finder.handle_message(&view, message)?,
            Search::Begin => finder.start(&view)?,
            Search::Resume => finder.resume(&view)?,
        };
        let mut taken = 0;
        let next = loop {
            for row in step.differing {
                if self.found.len() < NAMES_MAX {
                    self.found.push(Found::new(row)?);
                } else {
                    self.cut = true;
                }
            }
            messages.extend(step.message.map(SessionFrame::Find));
            taken += 1;
            match step.next {
                NextAction::Resume if taken < STEPS_AT_A_TIME && env.allowed.now => {
                    step = finder.resume(&view)?
                }
                next => break next,
            }
        };
        if let Some(choice) = finder.choice() {
            let method = match choice.method {
                DiffMethod::Tree => RepairMethod::Tree,
                DiffMethod::Sketch => RepairMethod::Sketch,
            };
            self.chosen(method, choice.reason.to_string(), choice.estimate);
        }
        let mut steps = self.sends(messages);
        match next {
            NextAction::Wait => return Ok(steps),
            NextAction::Resume => {
                steps.push(Step::Again);
                self.working = true;
                return Ok(steps);
            }
            NextAction::Done => {}
        }
        let found = std::mem::take(&mut self.found);
        let cut = std::mem::take(&mut self.cut);
        self.phase = Phase::Exchanging(if self.names() {
            Exchange::Namer(Box::new(Namer::new(found, cut, self.mine.root, self.theirs.root.count)))
        } else {
            let own = Own::Found { rest: found.into(), cut };
            Exchange::Joiner(Box::new(Joiner::new(own, self.mine.root, true)))
        });
        steps.extend(self.pump(env)?);
        Ok(steps)
    }
}

// What a session does with what comes: frames, and what became of its merges and flushes.

/// Credit for less is no progress: a peer that only says that it is there must not keep a session by it.
const PROGRESS_BYTES: u64 = 4 << 10;

impl Session {
    /// A frame of the other side.
    pub fn frame(&mut self, frame: SessionFrame, env: SessionEnv<'_>) -> Vec<Step> {
        self.heard = env.now.mono;
        if !matches!(frame, SessionFrame::Taken { names: 0, data: 0..PROGRESS_BYTES }) {
            self.progressed = env.now.mono;
        }
        if frame == SessionFrame::KEEPALIVE {
            return Vec::new();
        }
        if !self.working || matches!(frame, SessionFrame::Abort(_)) {
            return self.take(frame, env).unwrap_or_else(|failure| self.fail(failure));
        }
        if self.held.len() >= HELD_MAX {
            return self.fail(Failure::Protocol("frames beyond all windows"));
        }
        self.held.push_back(frame);
        Vec::new()
    }

    /// A merge asked for with [`Step::Merge`] is in the store.
    pub fn stored(&mut self, env: SessionEnv<'_>) -> Vec<Step> {
        self.note_progress(env.now.mono);
        let bytes = self.merges.pop_front().unwrap_or(0);
        self.flow.data_done(bytes);
        let credit = self.flow.credit(env.allowed).into_iter().collect();
        let mut steps = self.sends(credit);
        if self.flow.owes(env.allowed) {
            steps.push(Step::Again);
        }
        steps.extend(self.settle(env.store));
        steps
    }

    /// A flush asked for with [`Step::Flush`] is done.
    pub fn flushed(&mut self, seq: Seq, env: SessionEnv<'_>) -> Vec<Step> {
        if self.flushing != Some(seq) {
            return Vec::new();
        }
        self.heard = env.now.mono;
        self.flushed = true;
        let mut steps = Vec::new();
        if self.own_close.is_some() {
            let (left_out, withheld) = (self.incoming.left_out > 0, self.incoming.withheld > 0);
            let done = SessionFrame::Done { left_out, withheld };
            steps.extend(self.sends(vec![done]));
        }
        steps.extend(self.settle(env.store));
        steps
    }

    /// Goes on, after [`Step::Again`].
    pub fn resume(&mut self, env: SessionEnv<'_>) -> Vec<Step> {
        // What was held back on this side is not held against the other.
        self.heard = env.now.mono;
        let mut steps = Vec::new();
        let searching = std::mem::take(&mut self.working);
        let mut more = if searching { self.find(Search::Resume, env) } else { self.pump(env) };
        loop {
            match more {
                Ok(more) => steps.extend(more),
                Err(failure) => {
                    steps.extend(self.fail(failure));
                    return steps;
                }
            }
            let ended = matches!(steps.last(), Some(Step::End(_)));
            match self.held.pop_front() {
                Some(frame) if !self.working && !ended => more = self.take(frame, env),
                Some(frame) => {
                    self.held.push_front(frame);
                    return steps;
                }
                None => return steps,
            }
        }
    }

    /// Gives up: tells the other side and ends.
    pub fn fail(&mut self, failure: Failure) -> Vec<Step> {
        let mut steps = self.sends(vec![SessionFrame::Abort(failure.reason())]);
        steps.push(Step::End(Ending::Failed(failure)));
        steps
    }

    fn take(&mut self, frame: SessionFrame, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        let length = frame.data_bytes();
        match frame {
            SessionFrame::Open(_) => Err(Failure::Protocol("a second opening")),
            SessionFrame::Opened(opened) => self.opened(opened, env),
            SessionFrame::Find(message) => self.find(Search::Heard(message), env),
            SessionFrame::Names(names) => {
                let Phase::Exchanging(exchange) = &mut self.phase else {
                    return Err(Failure::Protocol("names outside an exchange"));
                };
                exchange.names(names, &mut self.flow)?;
                self.pump(env)
            }
            SessionFrame::Wants(packed) => {
                let Phase::Exchanging(exchange) = &mut self.phase else {
                    return Err(Failure::Protocol("wants outside an exchange"));
                };
                exchange.wants(unpack_wants(packed).map_err(Failure::Form)?)?;
                self.pump(env)
            }
            SessionFrame::Taken { names, data } => {
                self.flow.taken(names, data)?;
                self.pump(env)
            }
            SessionFrame::Data(data) => {
                if self.incoming.is_open() {
                    return Err(Failure::Protocol("data between pieces"));
                }
                self.flow.data_came(length)?;
                self.data(data, length, env)
            }
            SessionFrame::Piece { left, bytes } => {
                self.flow.data_came(length)?;
                match self.incoming.piece(left, &bytes)? {
                    Some(whole) => self.data(whole.into(), length, env),
                    None => {
                        self.flow.data_done(length);
                        self.pump(env)
                    }
                }
            }
            SessionFrame::Close(close) => self.closed(close, env),
            SessionFrame::Done { left_out, withheld } => {
                let last = self.own_close.is_some() && self.peer_close.is_some() && self.peer_done.is_none();
                if !last {
                    return Err(Failure::Protocol("done before both have closed, or twice"));
                }
                self.peer_done = Some(PeerDone { left_out, withheld });
                Ok(self.settle(env.store))
            }
            SessionFrame::Abort(reason) => Ok(vec![Step::End(Ending::Aborted(reason))]),
        }
    }

    fn opened(&mut self, opened: Opened, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        if !self.is_opening() {
            return Err(Failure::Protocol("an opening answered twice"));
        }
        match opened {
            Opened::Busy => Ok(vec![Step::End(Ending::Busy)]),
            Opened::MembershipFirst(membership) => Ok(vec![Step::End(Ending::MembershipFirst(membership))]),
            Opened::MarksFirst(_) => Ok(vec![Step::End(Ending::MarksFirst)]),
            Opened::Identical { behind, stability } => {
                self.agree(behind, &stability)?;
                self.theirs = self.mine;
                self.phase = Phase::Closing;
                // The opening left only once this view was durable, and so did the answer.
                let ending = if self.is_stale(env.store) { Ending::Withheld } else { Ending::Identical };
                Ok(vec![Step::End(ending)])
            }
            Opened::Differ { behind, tree, stability } => {
                self.agree(behind, &stability)?;
                self.theirs = *tree;
                if self.theirs.root == self.mine.root {
                    return Err(Failure::Protocol("equal roots that are said to differ"));
                }
                self.repair(env)
            }
        }
    }

    /// Data of so many bytes of credit.
    fn data(&mut self, data: Data, credit: u64, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        let view = env.store.snapshot(self.view);
        let Phase::Exchanging(exchange) = &mut self.phase else {
            return Err(Failure::Protocol("data outside an exchange"));
        };
        if self.peer_close.is_some() {
            return Err(Failure::Protocol("data after the close"));
        }
        let items = data.into_items().map_err(Failure::Form)?;
        let came: Vec<Came> = exchange.data(items, &view, self.judge, &mut self.tally)?;
        // Who held nothing holds nothing alone: a joiner need not look.
        let alone = match self.mine.root.is_zero() {
            true => Vec::new(),
            false => self.incoming.alone(&came, self.judge, env.store)?,
        };
        let entries: Vec<(Key, Entry)> = self.incoming.entries(came, self.judge, env.store)?;
        self.tally.received += entries.len() as u64;
        (self.tally.refused, self.tally.declined) = (self.incoming.refused, self.incoming.declined);
        let mut steps = self.quarantine(alone);
        self.merges.push_back(credit);
        steps.push(Step::Merge(entries));
        // What came by its key alone may have to be answered.
        steps.extend(self.pump(env)?);
        Ok(steps)
    }

    /// What the other side, whose word counts, does not hold and knows nothing of: taken out before anything is flushed.
    fn quarantine(&mut self, alone: Vec<(Key, Entry)>) -> Vec<Step> {
        if alone.is_empty() {
            return Vec::new();
        }
        self.merges.push_back(0);
        vec![Step::Quarantine(alone)]
    }

    /// One step of the exchange.
    fn pump(&mut self, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        let Phase::Exchanging(exchange) = &mut self.phase else {
            let credit = self.flow.credit(env.allowed).into_iter().collect();
            return Ok(self.sends(credit));
        };
        let view = env.store.snapshot(self.view);
        let mut exchange_env = ExchangeEnv::new(
            env.store,
            view,
            &mut self.flow,
            &mut self.tally,
            env.allowed.bytes(),
            self.mine.root.count,
            self.judge,
        );
        let pumped = exchange.pump(&mut exchange_env)?;
        let (mut frames, alone) = (exchange_env.out, exchange_env.alone);
        if exchange_env.newer {
            // Asked after it was read: what is told of it leaves only once it is durable.
            self.rests_on = env.store.last_seq();
        }
        let closed = exchange.close().filter(|_| self.own_close.is_none());
        frames.extend(self.flow.credit(env.allowed));
        frames.extend(closed.map(SessionFrame::Close));
        let mut steps = self.quarantine(alone);
        steps.extend(self.sends(frames));
        if pumped == Pumped::Again || self.flow.owes(env.allowed) {
            steps.push(Step::Again);
        }
        if closed.is_some() {
            self.own_close = closed;
            steps.extend(self.decide(env)?);
        }
        Ok(steps)
    }

    fn closed(&mut self, close: Close, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        let Phase::Exchanging(exchange) = &mut self.phase else {
            return Err(Failure::Protocol("a close outside an exchange"));
        };
        if self.incoming.is_open() || self.peer_close.replace(close).is_some() {
            return Err(Failure::Protocol("closed twice, or in the middle of an entry"));
        }
        exchange.peer_closed()?;
        // With its own close, which may come of this, the step goes on to the decision.
        if self.own_close.is_none() { self.pump(env) } else { self.decide(env) }
    }

    /// Both sides have sent all: were all differences named?
    fn decide(&mut self, env: SessionEnv<'_>) -> Result<Vec<Step>, Failure> {
        let (Some(own), Some(peer)) = (self.own_close, self.peer_close) else { return Ok(Vec::new()) };
        let cut = own.cut || peer.cut;
        if !cut && own.remainder != peer.remainder {
            if self.tally.searches >= 2 || !self.rules.hold(Rule::H7) {
                return Err(Failure::Unequal);
            }
            tracing::info!(peer = %self.peer, "what differs was not all named; searching again at full width");
            self.tally.named = 0;
            return self.search(DigestWidth::Full, env);
        }
        self.cut = cut;
        self.phase = Phase::Closing;
        Ok(self.settle(env.store))
    }

    /// Never, unless a rule is switched off: what was found on frozen roots counts, whatever is written meanwhile.
    fn is_stale(&self, store: &Store) -> bool {
        !self.rules.hold(Rule::H6) && store.root() != self.mine.root
    }

    /// Once all is exchanged and stored: flush, then say so; once both have, end.
    fn settle(&mut self, store: &Store) -> Vec<Step> {
        if !matches!(self.phase, Phase::Closing) {
            return Vec::new();
        }
        if self.flushing.is_none() && self.merges.is_empty() {
            let seq = store.last_seq();
            self.flushing = Some(seq);
            return vec![Step::Flush(seq)];
        }
        match self.peer_done {
            Some(PeerDone { left_out, withheld }) if self.flushed => {
                let nothing = self.cut || left_out || self.incoming.left_out > 0;
                let ending = match withheld || self.incoming.withheld > 0 || self.is_stale(store) {
                    true => Ending::Withheld,
                    false if nothing => Ending::More,
                    false => Ending::Identical,
                };
                vec![Step::End(ending)]
            }
            _ => Vec::new(),
        }
    }
}
