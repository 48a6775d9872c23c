//! The upstream's state for one child: its link, its position in the feed and its current round.

mod scoped;

use std::collections::VecDeque;
use std::time::Duration;

use merkle::DigestWidth;
use model::Key;
use storage::Seq;

use super::batch::{FeedReader, FeedRequest, take_batch};
use super::early::EarlyFeed;
use super::outbox::Outbox;
use super::reachability::FailedReferrals;
use super::session::{SessionEnd, SessionSender};
use super::walk::WalkSender;
use super::{Authorizer, Caller, Grant, Source};
use crate::codec::{FrameReader, MESSAGE_BYTES_MAX};
use crate::diff::Snapshot;
use crate::frames::{
    Address, Bounds, ChildFrame, Control, FollowerId, Heartbeat, Hello, Refusal, RoundStart,
    SILENT_INTERVALS_MAX, SessionStart, WANTED_ENTRIES_MAX, to_millis,
};
use crate::roster::ReportBatch;
use crate::rules::{Rule, Rules};
use crate::scope::{TrackedScope, includes, replicates};

/// A child is disconnected if it acknowledges nothing, or leaves a session unanswered, for this long. A long
/// heartbeat interval extends the limit.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum pause between two sessions of one child. After a longer session, the pause is as long as the
/// session was, up to `SESSION_PAUSE_MAX`.
const SESSION_PAUSE_MIN: Duration = Duration::from_secs(1);
const SESSION_PAUSE_MAX: Duration = Duration::from_secs(10);
/// A child is disconnected if it sends more frames per second that make no progress, such as heartbeats.
const IDLE_FRAMES_PER_SECOND_MAX: u32 = 200;
/// The number of feed frames that one poll sends to a child, so that a backlog does not delay other children.
const FEED_FRAMES_PER_POLL: usize = 8;

/// How often a child is told the member's time.
const TIME_INTERVAL: Duration = Duration::from_secs(30);

enum Round {
    None,
    /// A feed round between these positions of the log.
    Feed {
        start: Seq,
        end: Seq,
    },
    Session(Box<SessionSender>),
    Walk(Box<WalkSender>),
}

pub(super) struct Child {
    pub id: FollowerId,
    pub zone: Option<String>,
    pub grant: Grant,
    pub scope: Option<TrackedScope>,
    pub last_walked_at: Duration,
    pub is_relay: bool,
    /// The time until which a relay counts as a leaf, because callers could not reach it.
    pub demoted_until: Option<Duration>,
    pub is_filled: bool,
    pub heartbeat: Heartbeat,
    pub outbox: Outbox,
    pub failed_referrals: FailedReferrals,
    /// The reports that have arrived, until the upstream takes them.
    pub reports: Vec<ReportBatch>,
    rules: Rules,
    access_token: Option<String>,
    use_compression: bool,
    token_checked_at: Duration,
    reader: FrameReader,
    interval: Duration,
    heartbeat_received_at: Duration,
    pub last_heard_at: Duration,
    /// The start of the current second, and the number of frames without progress in it.
    idle_frames: (Duration, u32),
    round: Round,
    early: EarlyFeed,
    /// The keys whose patches the child could not apply.
    wanted_keys: VecDeque<Key>,
    /// Whether such entries were sent since the last round started. The child updates its claims only when a round ends.
    needs_round: bool,
    /// The position in the replication log up to which the child has all changes. It is `None` until a session
    /// completes or a walk starts, and again after the log has dropped that position.
    position: Option<Seq>,
    /// The time from which the child waits for a session, if it needs one.
    session_due_at: Option<Duration>,
    next_session_at: Duration,
    /// When the child is next told the member's time.
    time_due_at: Duration,
    session_count: u32,
    width: DigestWidth,
    /// The last time at which a round started or a keepalive was sent.
    last_sent_at: Duration,
    /// The bounds of the last round, and the time as of which it showed the data to be fresh.
    last_round: (Bounds, Option<Duration>),
}

impl Child {
    pub fn new(
        caller: Caller,
        hello: Hello,
        grant: Grant,
        bounds: Bounds,
        rules: Rules,
        now: Duration,
    ) -> Self {
        Self {
            id: hello.id,
            zone: hello.zone,
            is_relay: hello.is_relay && grant.may_relay,
            demoted_until: None,
            grant,
            scope: None,
            last_walked_at: now,
            is_filled: hello.is_filled,
            heartbeat: hello.heartbeat,
            outbox: Outbox::new(rules.is_enabled(Rule::BoundChildResources), bounds, now),
            failed_referrals: FailedReferrals::default(),
            reports: Vec::new(),
            rules,
            access_token: caller.access_token,
            use_compression: caller.features.compression,
            token_checked_at: now,
            reader: caller.reader,
            interval: Duration::from_millis(hello.heartbeat_interval_ms.into()),
            heartbeat_received_at: now,
            last_heard_at: now,
            idle_frames: (now, 0),
            round: Round::None,
            early: EarlyFeed::default(),
            wanted_keys: VecDeque::new(),
            needs_round: false,
            position: None,
            session_due_at: Some(now),
            next_session_at: now,
            time_due_at: now,
            session_count: 0,
            width: DigestWidth::Truncated,
            last_sent_at: now,
            last_round: (bounds, None),
        }
    }

    /// Returns the address to which callers may be redirected.
    pub fn relay_address(&self) -> Option<&Address> {
        self.heartbeat.relay_address.as_ref().filter(|_| self.is_relay)
    }

    pub fn handle_bytes(
        &mut self,
        bytes: &[u8],
        authorizer: &dyn Authorizer,
        now: Duration,
    ) -> Result<(), Refusal> {
        self.last_heard_at = now;
        // A child with a revoked token could otherwise keep its link by sending only acknowledgements.
        if now >= self.token_checked_at + self.interval * 2 {
            self.recheck_token(authorizer, now)?;
        }
        self.reader.push(bytes);
        while let Some(frame) =
            self.reader.next_child_frame(MESSAGE_BYTES_MAX).map_err(|_| Refusal::Protocol)?
        {
            if !self.handle_frame(frame, authorizer, now)? {
                self.count_idle_frame(now)?;
            }
        }
        Ok(())
    }

    /// Handles a frame, and returns whether it made progress.
    fn handle_frame(
        &mut self,
        frame: ChildFrame,
        authorizer: &dyn Authorizer,
        now: Duration,
    ) -> Result<bool, Refusal> {
        match frame {
            ChildFrame::Hello(_) | ChildFrame::ScopedHello(..) | ChildFrame::DirectReport(_) => {
                return Err(Refusal::Protocol);
            }
            ChildFrame::Reports(batch) => {
                self.reports.push(batch);
                self.outbox.send(&Control::ReportsReceived);
            }
            ChildFrame::Ack { bytes } => return Ok(self.acknowledge(bytes, now)),
            ChildFrame::Heartbeat(heartbeat) => {
                self.recheck_token(authorizer, now)?;
                self.is_relay |= self.demoted_until.take_if(|end| now >= *end).is_some();
                self.acknowledge(heartbeat.acked_bytes, now);
                (self.heartbeat, self.heartbeat_received_at) = (*heartbeat, now);
            }
            ChildFrame::WantSession if self.session().is_none() && !self.is_walking() => {
                self.session_due_at.get_or_insert(now.max(self.next_session_at));
            }
            ChildFrame::WantSession => {}
            ChildFrame::WantEntry(key) if !replicates(self.feed_scope().as_ref(), key.as_bytes()) => {
                return Err(Refusal::Protocol);
            }
            ChildFrame::WantEntry(key) => {
                self.outbox.entry_request_credit =
                    self.outbox.entry_request_credit.checked_sub(1).ok_or(Refusal::Protocol)?;
                if self.wanted_keys.len() < WANTED_ENTRIES_MAX {
                    self.wanted_keys.push_back(key);
                } else {
                    self.session_due_at.get_or_insert(now.max(self.next_session_at));
                }
                return Ok(true);
            }
            ChildFrame::Session { number, frame } => {
                let result = match &mut self.round {
                    Round::Session(session) if session.start.number == number => {
                        session.handle_frame(frame, now)
                    }
                    Round::Walk(walk) if walk.number == number => walk.handle_frame(frame),
                    _ => return Ok(false),
                };
                return result.map(|()| true).ok_or(Refusal::Protocol);
            }
        }
        Ok(false)
    }

    fn recheck_token(&mut self, authorizer: &dyn Authorizer, now: Duration) -> Result<(), Refusal> {
        if self.rules.is_enabled(Rule::RecheckTokens) {
            let grant = authorizer.authorize(self.access_token.as_deref()).ok_or(Refusal::Token)?;
            // A relay may have admitted the child before it learned that tokens are required.
            let scope = self.scope.as_ref().map(|tracked| &tracked.scope);
            if !includes(grant.scope.as_ref(), scope) && self.rules.is_enabled(Rule::TokenLimitsScope) {
                return Err(Refusal::Token);
            }
        }
        self.token_checked_at = now;
        Ok(())
    }

    fn acknowledge(&mut self, bytes: u64, now: Duration) -> bool {
        // A child on a slow link answers a session only after it has received the entries in flight.
        let was_receiving = self.outbox.has_entries_in_flight();
        let made_progress = self.outbox.acknowledge(bytes, now);
        if let Round::Session(session) = &mut self.round
            && made_progress
            && (was_receiving || !self.outbox.has_capacity())
        {
            session.last_progress_at = now;
        }
        made_progress
    }

    fn count_idle_frame(&mut self, now: Duration) -> Result<(), Refusal> {
        let (second_start, count) = &mut self.idle_frames;
        if now >= *second_start + Duration::from_secs(1) {
            (*second_start, *count) = (now, 0);
        }
        *count += 1;
        if *count > IDLE_FRAMES_PER_SECOND_MAX { Err(Refusal::Protocol) } else { Ok(()) }
    }

    /// Returns the time at which the child is disconnected unless it makes progress.
    pub fn timeout_at(&self) -> Duration {
        let silence_max = self.interval * SILENT_INTERVALS_MAX;
        let stalled_since = match self.rules.is_enabled(Rule::BoundChildResources) {
            true => self
                .session()
                // A runnable session waits for repair throttling or for the window, not for an answer.
                .filter(|session| !session.is_runnable())
                .map_or(Duration::MAX, |session| session.last_progress_at)
                .min(self.outbox.last_progress_at),
            false => self.last_heard_at,
        };
        (self.last_heard_at + silence_max).min(stalled_since + STALL_TIMEOUT.max(silence_max))
    }

    /// Returns the bounds that a round may claim. Its frames carry the higher ones of a relay that is behind.
    fn round_bounds(&self, source: &Source) -> Bounds {
        if source.is_behind() && self.rules.is_enabled(Rule::BehindNodeStartsNoRound) {
            Bounds { watermark: source.complete, ..source.bounds }
        } else {
            source.bounds_for(self.outbox.child_bounds)
        }
    }

    /// A relay that is behind starts only sessions. Its feed may omit a key that was deleted below the new watermark.
    fn can_start_feed_round(&self, source: &Source) -> bool {
        self.can_start_round(source) && self.round_bounds(source).includes(source.bounds)
    }

    fn can_start_round(&self, source: &Source) -> bool {
        matches!(self.round, Round::None)
            && self.outbox.has_capacity()
            && (self.round_bounds(source).includes(self.outbox.child_bounds)
                || !self.rules.is_enabled(Rule::RejectOlderRounds))
    }

    fn send_round_start(&mut self, source: &Source, session: Option<SessionStart>, now: Duration) {
        let start = self.start_round(source, session, now);
        self.outbox.send(&Control::RoundStart(start));
    }

    /// Records the start of a round, which the caller must then send.
    fn start_round(&mut self, source: &Source, session: Option<SessionStart>, now: Duration) -> RoundStart {
        let since_heartbeat = to_millis(now.saturating_sub(self.heartbeat_received_at));
        let started_after_ms = self.heartbeat.sent_at_ms.saturating_add(since_heartbeat);
        if let Some(wall_ms) = source.wall_ms
            && now >= self.time_due_at
        {
            self.outbox.send(&Control::Time { wall_ms, at_ms: started_after_ms });
            self.time_due_at = now + TIME_INTERVAL;
        }
        let bounds = self.round_bounds(source);
        self.outbox.child_bounds = self.outbox.child_bounds.union(bounds);
        self.needs_round = false;
        self.last_round = (bounds, fresh_as_of(source, now));
        self.last_sent_at = now;
        RoundStart {
            bounds,
            membership_hash: source.membership_hash,
            started_after_ms,
            staleness_ms: source.staleness.map(|staleness| to_millis(staleness).saturating_add(1)),
            session,
        }
    }

    /// Returns the time at which the child must receive something, even if nothing has changed.
    ///
    /// A relay passes on each round from its own upstream, so that staleness does not grow by one interval per
    /// hop. Its timer is slower, and fires only if those rounds stop.
    pub fn keepalive_at(&self, source: &Source) -> Duration {
        self.last_sent_at + if source.is_relay() { self.interval + self.interval / 4 } else { self.interval }
    }

    pub fn send_keepalive_if_due(&mut self, source: &Source, now: Duration) {
        if now >= self.keepalive_at(source) {
            self.outbox.send(&Control::Keepalive);
            self.last_sent_at = now;
        }
    }

    /// Starts a feed round if there is anything to report. A walk takes the changes into its own round.
    pub fn start_feed_round(&mut self, source: &Source, log_end: Seq, now: Duration) {
        if self.feed_end().is_none()
            && self.rules.is_enabled(Rule::FeedContinuesInWalk)
            && let Round::Walk(walk) = &mut self.round
            // While the link is full, the walk and the feed take turns, so that neither starves the other.
            && (walk.has_had_turn || self.outbox.has_capacity())
        {
            walk.feed_end = log_end;
            walk.has_had_turn = false;
        }
        let Some(position) = self.position.filter(|_| self.can_start_feed_round(source)) else { return };
        let (last_bounds, last_fresh_as_of) = self.last_round;
        let is_fresher = source.is_relay()
            && fresh_as_of(source, now) > last_fresh_as_of.map(|as_of| as_of + self.interval / 4);
        // Writes outside a scope raise the bounds too, so they alone start a round only if a frame has left the child behind.
        let known_bounds =
            if self.scope.is_some() { self.outbox.child_bounds } else { self.round_bounds(source) };
        if position < log_end
            || known_bounds != last_bounds
            || is_fresher
            || self.needs_round
            || now >= self.keepalive_at(source)
        {
            self.send_round_start(source, None, now);
            if position < log_end {
                self.round = Round::Feed { start: position, end: log_end };
            } else {
                self.outbox.send(&Control::RoundEnd { root: Some(self.expected_root(source)) });
            }
        }
    }

    /// Returns the position up to which the open round has yet to send the feed.
    fn feed_end(&self) -> Option<Seq> {
        match &self.round {
            Round::Feed { end, .. } => Some(*end),
            Round::Walk(walk) => Some(walk.feed_end).filter(|end| self.position < Some(*end)),
            Round::None | Round::Session(_) => None,
        }
    }

    /// Returns whether an open feed round can continue, or requested entries can be sent.
    pub fn is_feed_runnable(&self) -> bool {
        (self.feed_end().is_some() || !self.wanted_keys.is_empty()) && self.outbox.has_capacity()
    }

    /// Returns whether a feed round with changes, or one that follows requested entries, could start now.
    pub fn has_unsent_changes(&self, source: &Source, log_end: Seq) -> bool {
        self.position.is_some_and(|position| position < log_end || self.needs_round)
            && self.can_start_feed_round(source)
    }

    /// Sends one frame of the entries that the child has asked for. Like early entries, they belong to its latest round.
    pub fn send_wanted_entries(&mut self, source: &Source) -> Result<(), Refusal> {
        if !self.wanted_keys.is_empty() && self.outbox.has_capacity() {
            let batch = take_batch(source, &mut self.wanted_keys, None, self.outbox.is_slow(), self.rules);
            self.outbox.send_batch(batch.map_err(|_| Refusal::NotReady)?);
            self.needs_round = true;
        }
        Ok(())
    }

    pub fn continue_feed_round(
        &mut self,
        source: &Source,
        feed: &mut FeedReader<'_>,
        now: Duration,
    ) -> Result<(), Refusal> {
        for _ in 0..FEED_FRAMES_PER_POLL {
            let (Some(end), Some(position), true) =
                (self.feed_end(), self.position, self.outbox.has_capacity())
            else {
                break;
            };
            let patch_base = match self.round {
                Round::Feed { start, .. } => Some(start),
                _ => None,
            };
            let request = FeedRequest {
                position,
                end,
                is_slow: self.outbox.is_slow(),
                patch_base,
                scope: self.feed_scope(),
            };
            let Some(step) = feed.step(request).map_err(|_| Refusal::NotReady)? else {
                self.position = None;
                self.abort_round(now);
                break;
            };
            step.batch.into_iter().for_each(|batch| self.outbox.send_batch(batch));
            self.position = Some(step.next.max(position));
            if step.next >= end && !self.is_walking() {
                // A busy scope has few empty rounds, and a walk costs more than a session.
                let root = self.scope.is_some().then(|| self.expected_root(source));
                self.outbox.send(&Control::RoundEnd { root });
                self.round = Round::None;
            }
        }
        Ok(())
    }

    /// Sends the fragments of held frames, after any early entries. Each gets a share of the link.
    pub fn interleave(
        &mut self,
        source: &Source,
        feed: &mut FeedReader<'_>,
        now: Duration,
    ) -> Result<(), Refusal> {
        let is_blocked =
            !self.outbox.has_capacity() || (matches!(self.round, Round::None) && source.is_behind());
        // A child that is not filled serves no reads, so nothing is urgent for it.
        let position =
            self.position.or(self.session().map(|session| session.snapshot_seq)).filter(|_| self.is_filled);
        self.early.set_blocked(position.filter(|_| is_blocked), now);
        if self.outbox.is_window_open() {
            // During a session, the child may lack any entry.
            let may_patch = self.position.is_some() && !self.is_walking();
            let scope = self.feed_scope();
            self.early.send(feed, &mut self.outbox, may_patch, scope, now).map_err(|_| Refusal::NotReady)?;
            self.outbox.send_fragment();
        }
        while self.outbox.is_holding() && self.outbox.is_window_open() {
            self.outbox.send_fragment();
        }
        Ok(())
    }

    pub fn early_entries_due_at(&self, log_end: Seq) -> Option<Duration> {
        self.early.due_at(log_end).filter(|_| self.outbox.is_window_open())
    }

    pub fn session(&self) -> Option<&SessionSender> {
        match &self.round {
            Round::Session(session) => Some(session),
            Round::None | Round::Feed { .. } | Round::Walk(_) => None,
        }
    }

    /// Returns the time from which the child waits for a session, if one could start.
    pub fn session_due_at(&self, source: &Source) -> Option<Duration> {
        self.session_due_at.filter(|_| self.scope.is_none() && self.can_start_round(source))
    }

    pub fn start_session(&mut self, source: &Source, now: Duration) {
        let Some(snapshot) = Snapshot::take(&source.store) else {
            self.session_due_at = Some(now + SESSION_PAUSE_MIN);
            return;
        };
        self.outbox.is_in_initial_sync = !self.is_filled;
        self.session_count = self.session_count.wrapping_add(1);
        let session = SessionSender::new(self.session_count, self.width, snapshot, self.use_compression, now);
        self.send_round_start(source, Some(session.start), now);
        (self.round, self.session_due_at) = (Round::Session(Box::new(session)), None);
    }

    pub fn is_session_runnable(&self) -> bool {
        self.session().is_some_and(SessionSender::is_runnable) && self.outbox.has_capacity()
    }

    pub fn continue_session(&mut self, source: &Source, now: Duration) -> Result<(), Refusal> {
        let Round::Session(session) = &mut self.round else { return Ok(()) };
        match session.step(source, &mut self.outbox, self.rules, now).map_err(|_| Refusal::NotReady)? {
            None => {}
            Some(SessionEnd::Complete) => {
                (self.position, self.is_filled) = (Some(session.snapshot_seq), true);
                self.width = DigestWidth::Truncated;
                self.outbox.send(&Control::RoundEnd { root: None });
                self.end_round(now);
            }
            Some(SessionEnd::MissedKeys) => {
                self.width = DigestWidth::Full;
                self.abort_round(now);
            }
            Some(SessionEnd::SnapshotLost) => self.abort_round(now),
            Some(SessionEnd::ProtocolError) => return Err(Refusal::Protocol),
        }
        Ok(())
    }

    /// Ends the round without a result, and queues a session in its place.
    pub fn abort_round(&mut self, now: Duration) {
        self.outbox.send(&Control::RoundAbort);
        self.end_round(now);
        self.session_due_at = Some(now.max(self.next_session_at));
    }

    fn end_round(&mut self, now: Duration) {
        if let Round::Session(session) = std::mem::replace(&mut self.round, Round::None) {
            self.outbox.is_in_initial_sync = false;
            let duration = now.saturating_sub(session.started_at);
            self.next_session_at = now + duration.clamp(SESSION_PAUSE_MIN, SESSION_PAUSE_MAX);
        }
    }
}

/// Returns the time as of which the source has every write of a majority, if that is after the clock's origin.
fn fresh_as_of(source: &Source, now: Duration) -> Option<Duration> {
    now.checked_sub(source.staleness?)
}
