//! The state machine for one side of an anti-entropy session.
//!
//! It consumes frames and store events, and returns actions. It uses no clock, sockets or tasks; the caller
//! passes in the current time.
//!
//! This module uses these terms:
//!
//! * A node is *behind* if it may lack data that the other members assume it has.
//! * A node is *unvalidated* from its start until a session shows that its disk is not a restored backup.
//! * A node's *summary vector* records, for each member, the time up to which the node has all of that
//!   member's data.
//! * The *GC bounds* are two times. Every member has every write up to the *watermark*, so older tombstones
//!   are garbage-collected. Values that expired before the *horizon* are garbage-collected too.
//! * The *governor* is the rate limiter that keeps repair from slowing down client requests.
//! * The *diff* is the search for the keys that differ. After the diff, the *offerer* lists its differing
//!   keys in *offers*. The other side is the *requester*: it requests the data that it lacks, and sends the
//!   data that the offerer lacks.
//! * A *delta* is the part of an entry that the receiver lacks. Data frames carry deltas.
//! * The *merge mode* determines which side decides whether old siblings still exist. It depends on which
//!   sides are behind.
//! * A *credit* is a flow control grant that allows the peer to send more data or offers.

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
use super::flow::{FlowControl, RepairBudget};
use super::frames::{
    CloseFrame, DataFrame, OpenRequest, OpenResponse, SessionFrame, SessionId, StabilityInfo,
};
use super::incoming::DeltaReceiver;
use super::report::{Direction, SessionReporter};
use super::{DiffEntry, SessionAction, SessionCounters, SessionError, SessionOutcome};
use crate::clock::Now;
use crate::membership::MembershipVersion;
use crate::rules::{Rule, Rules};
use crate::session::exchange::{
    ExchangeEnv, ExchangePoll, LocalEntries, Offerer, Outbox, ReceivedDelta, Requester,
};
use crate::session::packed::{ValueHashes, unpack_requests};
use crate::stability::{MergeFilter, MergeMode, SummaryVector};

#[derive(Debug)]
enum Phase {
    /// The initiator is waiting for the response to its open request.
    Opening,
    /// The two sides are searching for the keys that differ.
    Diffing(Box<DiffSearch>),
    /// The two sides are exchanging offers, requests and data.
    Exchanging(Exchange),
    /// The exchange is complete, and the session is waiting for both sides to flush.
    Closing,
}

/// The flags of the peer's [`SessionFrame::Done`].
#[derive(Clone, Copy, Debug, Default)]
struct PeerDone {
    /// Whether the peer received a delta that was inconsistent with its stored entry.
    has_invalid_deltas: bool,
    /// Whether the peer skipped any keys, because its disk is full or because both sides are behind.
    has_unmerged_keys: bool,
}

/// The local node's state at the start of a session.
#[derive(Clone, Debug)]
pub struct SessionParams {
    pub peer: NodeId,
    /// The format of the data frames that this side sends.
    pub value_hashes: ValueHashes,
    pub membership_version: MembershipVersion,
    /// Whether the local node is behind.
    pub behind: bool,
    /// The preferred diff method. It applies only to the responder, which chooses the method.
    pub diff_preference: MethodPreference,
    /// The garbage collection state to send to the peer. It must be read before the snapshot is taken.
    pub stability: StabilityInfo,
    /// The enabled safety rules. Only the simulator disables any.
    pub rules: Rules,
}

/// The resources that a session borrows while it handles an event.
#[derive(Clone, Copy)]
pub struct SessionEnv<'a> {
    pub now: Now,
    /// The store. A session reads it directly, but writes through actions.
    pub store: &'a Store,
    /// The amount of repair that the governor currently allows.
    pub budget: RepairBudget,
}

/// One side of an anti-entropy session.
#[derive(Debug)]
pub struct Session {
    id: SessionId,
    peer: NodeId,
    value_hashes: ValueHashes,
    diff_preference: MethodPreference,
    rules: Rules,
    phase: Phase,
    snapshot_id: SnapshotId,
    /// Outgoing frames wait until the store is durable up to this sequence number. It covers the snapshot,
    /// and any entries newer than the snapshot that the session has read.
    required_durable_seq: Seq,
    local_tree: TreeSummary,
    remote_tree: TreeSummary,
    diff_entries: Vec<DiffEntry>,
    /// Whether more keys differ than one session handles. See `DIFF_ENTRIES_MAX`.
    has_more_differences: bool,
    /// Whether the diff has yielded with work remaining. Incoming frames are deferred until that work is
    /// done.
    diff_yielded: bool,
    deferred_frames: VecDeque<SessionFrame>,
    flow: FlowControl,
    delta_receiver: DeltaReceiver,
    local_close_frame: Option<CloseFrame>,
    peer_close_frame: Option<CloseFrame>,
    /// The size in bytes of each merge in progress. Each completion pops the oldest size, although merges may
    /// complete out of order. The order does not matter, because flow control only needs the sum.
    pending_merge_sizes: VecDeque<u64>,
    /// The sequence number of the final flush, once that flush has been requested.
    flush_seq: Option<Seq>,
    is_flushed: bool,
    peer_done: Option<PeerDone>,
    peer_behind: bool,
    peer_unvalidated: bool,
    /// Whether the local node was behind at the start of the session.
    started_behind: bool,
    membership_version: MembershipVersion,
    stability: StabilityInfo,
    merge_filter: MergeFilter,
    /// The peer's summary vector, which the peer read before it took its snapshot.
    peer_vector: Option<SummaryVector>,
    counters: SessionCounters,
    reporter: SessionReporter,
    started_at: Now,
    last_activity: Duration,
    last_progress: Duration,
    span: tracing::Span,
}

impl Session {
    /// Starts a session as the initiator, by taking a snapshot and sending an open request.
    ///
    /// # Errors
    /// Returns an error if no snapshot can be taken.
    pub fn initiate(
        id: SessionId,
        params: SessionParams,
        env: SessionEnv<'_>,
    ) -> Result<(Self, Vec<SessionAction>), SessionError> {
        let (session, snapshot_seq) = Self::with_snapshot(id, params, env)?;
        let (membership_version, behind, stability) =
            (session.membership_version, session.started_behind, session.stability.clone());
        let request = OpenRequest { membership_version, behind, tree: session.local_tree, stability };
        let frame = SessionFrame::Open(Box::new(request));
        Ok((session, vec![SessionAction::Send { frame, required_seq: snapshot_seq }]))
    }

    /// Replaces [`SessionParams::value_hashes`]. This has no effect once the exchange has started.
    pub fn set_value_hashes(&mut self, value_hashes: ValueHashes) {
        self.value_hashes = value_hashes;
    }

    /// Starts a session as the responder. Takes a snapshot, and starts a repair if the roots differ.
    ///
    /// Returns `None` if the roots differ and `is_busy` is set. `peer_vector` is the unpacked summary vector
    /// from `request`.
    ///
    /// # Errors
    /// Returns an error if the snapshot cannot be taken or read, or if the request's GC bounds differ from
    /// the local ones.
    pub fn respond(
        id: SessionId,
        params: SessionParams,
        request: &OpenRequest,
        peer_vector: Option<SummaryVector>,
        is_busy: bool,
        env: SessionEnv<'_>,
    ) -> Result<Option<(Self, Vec<SessionAction>)>, SessionError> {
        let (mut session, snapshot_seq) = Self::with_snapshot(id, params, env)?;
        session.remote_tree = request.tree;
        if let Err(error) = session.negotiate_merge_mode(request.behind, &request.stability) {
            session.release_snapshot(env.store);
            return Err(error);
        }
        session.peer_vector = peer_vector;
        let (behind, stability) = (session.started_behind, session.stability.clone());
        if session.local_tree.root == request.tree.root {
            let frame = SessionFrame::Opened(OpenResponse::Identical { behind, stability });
            session.phase = Phase::Closing;
            // Equal roots need no exchange, so no `Done` frame will arrive. The session ends after the flush.
            session.peer_done = Some(PeerDone::default());
            session.flush_seq = Some(snapshot_seq);
            return Ok(Some((
                session,
                vec![
                    SessionAction::Send { frame, required_seq: snapshot_seq },
                    SessionAction::Flush(snapshot_seq),
                ],
            )));
        }
        if is_busy {
            session.release_snapshot(env.store);
            return Ok(None);
        }
        let response = OpenResponse::Different { behind, tree: Box::new(session.local_tree), stability };
        let mut actions =
            vec![SessionAction::Send { frame: SessionFrame::Opened(response), required_seq: snapshot_seq }];
        match session.start_repair(env) {
            Ok(repair_actions) => actions.extend(repair_actions),
            Err(error) => {
                session.release_snapshot(env.store);
                return Err(error);
            }
        }
        Ok(Some((session, actions)))
    }

    fn with_snapshot(
        id: SessionId,
        params: SessionParams,
        env: SessionEnv<'_>,
    ) -> Result<(Self, Seq), SessionError> {
        let (snapshot_id, snapshot_seq) = env.store.take_snapshot().map_err(SessionError::Store)?;
        let summary_result = merkle::SnapshotReader::tree_summary(&env.store.snapshot(snapshot_id));
        let local_tree = summary_result.map_err(|_| {
            env.store.release_snapshot(snapshot_id);
            SessionError::SnapshotLost
        })?;
        let session = Self {
            id,
            peer: params.peer,
            value_hashes: params.value_hashes,
            diff_preference: params.diff_preference,
            rules: params.rules,
            phase: Phase::Opening,
            snapshot_id,
            required_durable_seq: snapshot_seq,
            local_tree,
            remote_tree: TreeSummary::default(),
            diff_entries: Vec::new(),
            has_more_differences: false,
            diff_yielded: false,
            deferred_frames: VecDeque::new(),
            flow: FlowControl::default(),
            delta_receiver: DeltaReceiver::default(),
            local_close_frame: None,
            peer_close_frame: None,
            pending_merge_sizes: VecDeque::new(),
            flush_seq: None,
            is_flushed: false,
            peer_done: None,
            peer_behind: false,
            peer_unvalidated: false,
            started_behind: params.behind,
            membership_version: params.membership_version,
            stability: params.stability,
            merge_filter: MergeFilter::default(),
            peer_vector: None,
            counters: SessionCounters::default(),
            reporter: SessionReporter::new(id, params.peer, env.now),
            started_at: env.now,
            last_activity: env.now.mono,
            last_progress: env.now.mono,
            span: tracing::info_span!("session", peer_id = %params.peer, method = Empty, reason = Empty, estimate = Empty),
        };
        Ok((session, snapshot_seq))
    }

    pub fn id(&self) -> SessionId {
        self.id
    }

    pub fn peer(&self) -> NodeId {
        self.peer
    }

    pub fn is_initiator(&self) -> bool {
        self.id.initiator != self.peer
    }

    pub fn started_at(&self) -> Now {
        self.started_at
    }

    /// Returns the time at which a frame last arrived or an action last completed.
    pub fn last_activity(&self) -> Duration {
        self.last_activity
    }

    /// Returns the time of the last progress. Keepalives do not count as progress.
    pub fn last_progress(&self) -> Duration {
        self.last_progress
    }

    /// Records progress, such as the arrival of part of a frame.
    pub fn record_progress(&mut self, now: Duration) {
        (self.last_activity, self.last_progress) = (now, now);
    }

    /// Returns whether any received entries have yet to be stored.
    pub fn has_pending_merges(&self) -> bool {
        !self.pending_merge_sizes.is_empty()
    }

    /// Returns the tracing span, which has the fields `peer_id`, `method`, `reason` and `estimate`.
    pub fn span(&self) -> &tracing::Span {
        &self.span
    }

    /// Updates the report and the tracing span with the diff method, the reason for choosing it, and the
    /// estimated number of differences.
    fn record_method(&mut self, method: RepairMethod, reason: String, estimate: u64) {
        let report = self.reporter.report_mut();
        if report.method == Some(method) && report.reason == reason {
            return;
        }
        self.span.record("method", tracing::field::display(method));
        self.span.record("reason", &*reason);
        self.span.record("estimate", estimate);
        (report.method, report.reason, report.estimate) = (Some(method), reason, estimate);
    }

    /// Returns whether the local node was behind at the start of the session.
    pub fn started_behind(&self) -> bool {
        self.started_behind
    }

    /// Returns whether the peer reported that it is behind.
    pub fn is_peer_behind(&self) -> bool {
        self.peer_behind
    }

    /// Returns whether the peer reported that its disk may be a restored backup.
    pub fn is_peer_unvalidated(&self) -> bool {
        self.peer_unvalidated
    }

    /// Returns the membership version under which the session was opened.
    pub fn membership_version(&self) -> MembershipVersion {
        self.membership_version
    }

    /// Returns the merge mode. It is only meaningful after the open handshake.
    pub fn merge_mode(&self) -> MergeMode {
        self.merge_filter.mode
    }

    /// Returns the summary vector that the peer read before it took its snapshot, if it sent one.
    pub fn peer_vector(&self) -> Option<&SummaryVector> {
        self.peer_vector.as_ref()
    }

    /// Sets the peer's summary vector. The initiator must call this before it passes the open response to the
    /// session.
    pub fn set_peer_vector(&mut self, peer_vector: Option<SummaryVector>) {
        self.peer_vector = peer_vector;
    }

    /// Checks that both sides use the same GC bounds, because their roots are not comparable otherwise. Then
    /// chooses the merge mode, which depends on which sides are behind.
    pub(super) fn negotiate_merge_mode(
        &mut self,
        peer_behind: bool,
        remote: &StabilityInfo,
    ) -> Result<(), SessionError> {
        if remote.gc_bounds() != self.stability.gc_bounds() {
            return Err(SessionError::Protocol("mismatched watermark or horizon"));
        }
        self.peer_behind = peer_behind;
        self.peer_unvalidated = remote.unvalidated;
        let all_behind = self.stability.all_behind && remote.all_behind;
        let mut merge_mode = MergeMode::from_flags(self.started_behind, peer_behind, all_behind);
        // `NoAuthority` means that both sides are behind, so neither can tell whether a missing sibling was
        // deleted or lost. With the rule disabled, each side acts as if it were up to date (the `Authority`).
        if merge_mode == MergeMode::NoAuthority && !self.rules.is_enabled(Rule::WithholdUndecidableEntries) {
            merge_mode = MergeMode::Authority;
        }
        self.merge_filter = MergeFilter { mode: merge_mode, watermark: remote.watermark };
        Ok(())
    }

    /// Returns whether the open request is still unanswered.
    pub fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening)
    }

    /// Returns the root of the peer's snapshot, or `None` before the open handshake completes.
    pub fn peer_root(&self) -> Option<RangeDigest> {
        (!self.is_opening()).then_some(self.remote_tree.root)
    }

    pub fn counters(&self) -> SessionCounters {
        self.counters
    }

    /// Returns whether the session has only compared roots so far, and has not started a repair.
    pub fn has_only_compared_roots(&self) -> bool {
        self.counters.diff_attempts == 0
    }

    /// Adds a frame to the traffic statistics. `bytes` includes the transport overhead.
    pub fn record_frame(&mut self, direction: Direction, frame: &SessionFrame, bytes: u64, now: Duration) {
        self.reporter.record_frame(direction, frame, bytes, now);
    }

    /// Returns the progress report for operators.
    pub fn report(&self, now: Duration) -> RepairSession {
        let (phase, remaining) = match &self.phase {
            Phase::Opening => (RepairPhase::Opening, None),
            Phase::Diffing(_) => (RepairPhase::Finding, None),
            Phase::Exchanging(exchange) => (RepairPhase::Exchanging, self.remaining_entries(exchange)),
            Phase::Closing => (RepairPhase::Closing, None),
        };
        let SessionCounters {
            differing_keys,
            entries_sent: sent,
            entries_received: received,
            ideal_bytes,
            ..
        } = self.counters;
        let report = self.reporter.build_report(phase, remaining, sent + received, now);
        // `bytes_ideal` is the size of the missing data, without protocol overhead.
        RepairSession { found: differing_keys, sent, received, bytes_ideal: ideal_bytes, ..report }
    }

    /// Returns the number of entries still to be exchanged, if known. If the local node started empty, this
    /// is the peer's entry count minus the entries received so far.
    fn remaining_entries(&self, exchange: &Exchange) -> Option<u64> {
        let bulk_remaining = self
            .local_tree
            .root
            .is_zero()
            .then(|| self.remote_tree.root.count.saturating_sub(self.counters.entries_received));
        bulk_remaining.or_else(|| exchange.remaining_entries())
    }

    /// Releases the store snapshot. This must be the last call on a session.
    pub fn release_snapshot(&self, store: &Store) {
        store.release_snapshot(self.snapshot_id);
    }

    fn build_send_actions(&self, frames: Vec<SessionFrame>) -> Vec<SessionAction> {
        frames
            .into_iter()
            .map(|frame| SessionAction::Send { frame, required_seq: self.required_durable_seq })
            .collect()
    }
}

// The diff phase. The diff runs a few steps at a time, so that a large one does not delay heartbeats and
// client writes. If one side is nearly empty, a bulk transfer replaces the diff.

/// The maximum number of differing keys that one side handles per session. The next session, which starts
/// immediately, handles the rest. This bounds a session's memory to tens of megabytes.
pub const DIFF_ENTRIES_MAX: usize = 125_000;
/// The number of diff steps after which the session yields to other events.
const DIFF_STEPS_PER_POLL: u32 = 8;
/// The maximum number of frames deferred during a diff. It exceeds what the flow control windows allow a peer
/// to send.
const DEFERRED_FRAMES_MAX: usize = 64;
/// A bulk transfer requires at least this ratio between the entry counts of the two sides. The smaller side
/// offers all of its entries and receives everything else.
const BULK_RATIO_MIN: u64 = 64;
/// The maximum number of entries on the smaller side of a bulk transfer.
const BULK_SMALL_SIDE_MAX: u64 = 4_096;

/// The event that advances a diff.
pub(crate) enum DiffInput {
    Start,
    Message(DiffMessage),
    Resume,
}

impl Session {
    /// Starts a bulk transfer or a diff, after the open handshake has shown that the roots differ.
    fn start_repair(&mut self, env: SessionEnv<'_>) -> Result<Vec<SessionAction>, SessionError> {
        if self.is_bulk_transfer() {
            self.counters.diff_attempts = 1;
            let reason = "one side is nearly empty, so it receives all entries in order".into();
            self.record_method(
                RepairMethod::Bulk,
                reason,
                self.local_tree.root.count.abs_diff(self.remote_tree.root.count),
            );
            self.phase = Phase::Exchanging(self.build_bulk_exchange(&env.store.snapshot(self.snapshot_id))?);
            if self.local_tree.root.count < self.remote_tree.root.count {
                // The smaller side has already read all of its entries from the snapshot.
                env.store.release_snapshot(self.snapshot_id);
                // Let the store size its Merkle tree in advance.
                env.store.set_expected_entries(self.remote_tree.root.count);
            }
            return self.poll_exchange(env);
        }
        self.start_diff(DigestWidth::Truncated, env)
    }

    /// Returns whether one side is nearly empty. Both sides compute the same result.
    fn is_bulk_transfer(&self) -> bool {
        let (local_count, remote_count) = (self.local_tree.root.count, self.remote_tree.root.count);
        let (smaller, larger) = (local_count.min(remote_count), local_count.max(remote_count));
        smaller == 0 || (smaller <= BULK_SMALL_SIDE_MAX && smaller.saturating_mul(BULK_RATIO_MIN) <= larger)
    }

    /// Returns whether the local node is the offerer. If one side has far fewer entries, that side offers.
    /// Otherwise the initiator offers, because it finishes the diff first.
    fn is_offerer(&self) -> bool {
        let (local_count, remote_count) = (self.local_tree.root.count, self.remote_tree.root.count);
        let has_far_fewer = |count: u64, other_count: u64| count < other_count / 4;
        has_far_fewer(local_count, remote_count)
            || (self.is_initiator() && !has_far_fewer(remote_count, local_count))
    }

    fn build_bulk_exchange(&self, snapshot: &StoreSnapshot<'_>) -> Result<Exchange, SessionError> {
        let (local_root, remote_root) = (self.local_tree.root, self.remote_tree.root);
        if local_root.count < remote_root.count {
            let rows = snapshot
                .entries(0, u64::MAX, None, BULK_SMALL_SIDE_MAX as usize)
                .map_err(|_| SessionError::SnapshotLost)?;
            let entries: Vec<DiffEntry> =
                rows.into_iter().map(DiffEntry::from_snapshot_entry).collect::<Result<_, _>>()?;
            return Ok(Exchange::Offerer(Box::new(Offerer::from_full_snapshot(
                entries,
                local_root,
                remote_root.count,
                Outbox::new(self.value_hashes),
            ))));
        }
        let expects_offers = !remote_root.is_zero();
        Ok(Exchange::Requester(Box::new(Requester::new(
            LocalEntries::full_scan(local_root.count),
            local_root,
            expects_offers,
            Outbox::new(self.value_hashes),
        ))))
    }

    /// Starts a diff. The responder sends the first message.
    fn start_diff(
        &mut self,
        width: DigestWidth,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        self.counters.diff_attempts += 1;
        self.diff_entries.clear();
        (self.local_close_frame, self.peer_close_frame) = (None, None);
        let search = if self.is_initiator() {
            DiffSearch::initiator(&self.local_tree, &self.remote_tree, width)
        } else {
            DiffSearch::responder(&self.local_tree, &self.remote_tree, width, self.diff_preference)
        };
        self.phase = Phase::Diffing(Box::new(search));
        self.reporter.report_mut().estimate = self.local_tree.estimate_diff(&self.remote_tree);
        self.advance_diff(DiffInput::Start, env)
    }

    /// Advances the diff until it needs a message from the peer, yields, or finishes. Starts the exchange if
    /// it finishes.
    fn advance_diff(
        &mut self,
        input: DiffInput,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let snapshot: StoreSnapshot<'_> = env.store.snapshot(self.snapshot_id);
        let Phase::Diffing(search) = &mut self.phase else {
            return Err(SessionError::Protocol("diff message outside the diff phase"));
        };
        let mut frames = Vec::new();
        let mut step = match input {
            DiffInput::Message(message) => search.handle_message(&snapshot, message)?,
            DiffInput::Start => search.start(&snapshot)?,
            DiffInput::Resume => search.resume(&snapshot)?,
        };
        let mut step_count = 0;
        let next = loop {
            for row in step.differing {
                if self.diff_entries.len() < DIFF_ENTRIES_MAX {
                    self.diff_entries.push(DiffEntry::from_snapshot_entry(row)?);
                } else {
                    self.has_more_differences = true;
                }
            }
            frames.extend(step.message.map(SessionFrame::Diff));
            step_count += 1;
            match step.next {
                NextAction::Resume if step_count < DIFF_STEPS_PER_POLL && env.budget.is_ready => {
                    step = search.resume(&snapshot)?
                }
                next => break next,
            }
        };
        if let Some(choice) = search.method_choice() {
            let method = match choice.method {
                DiffMethod::Tree => RepairMethod::Tree,
                DiffMethod::Sketch => RepairMethod::Sketch,
            };
            self.record_method(method, choice.reason.to_string(), choice.estimate);
        }
        let mut actions = self.build_send_actions(frames);
        match next {
            NextAction::Wait => return Ok(actions),
            NextAction::Resume => {
                actions.push(SessionAction::ScheduleResume);
                self.diff_yielded = true;
                return Ok(actions);
            }
            NextAction::Done => {}
        }
        let diff_entries = std::mem::take(&mut self.diff_entries);
        let truncated = std::mem::take(&mut self.has_more_differences);
        let outbox = Outbox::new(self.value_hashes);
        self.phase = Phase::Exchanging(if self.is_offerer() {
            Exchange::Offerer(Box::new(Offerer::new(
                diff_entries,
                truncated,
                self.local_tree.root,
                self.remote_tree.root.count,
                outbox,
            )))
        } else {
            let local_entries = LocalEntries::Diff { entries: diff_entries.into(), truncated };
            let expects_offers = true;
            Exchange::Requester(Box::new(Requester::new(
                local_entries,
                self.local_tree.root,
                expects_offers,
                outbox,
            )))
        });
        actions.extend(self.poll_exchange(env)?);
        Ok(actions)
    }
}

// Event handling: incoming frames, and completed merges and flushes.

/// A data credit counts as progress only if it grants at least this many bytes. Otherwise a peer could keep a
/// session open indefinitely with keepalives or tiny credits.
const PROGRESS_BYTES_MIN: u64 = 4 << 10;

impl Session {
    /// Handles a frame from the peer.
    pub fn handle_frame(&mut self, frame: SessionFrame, env: SessionEnv<'_>) -> Vec<SessionAction> {
        self.last_activity = env.now.mono;
        if !matches!(frame, SessionFrame::Credit { offer_frames: 0, data_bytes: 0..PROGRESS_BYTES_MIN }) {
            self.last_progress = env.now.mono;
        }
        if frame == SessionFrame::KEEPALIVE {
            return Vec::new();
        }
        if !self.diff_yielded || matches!(frame, SessionFrame::Abort(_)) {
            return self.process_frame(frame, env).unwrap_or_else(|error| self.fail(error));
        }
        if self.deferred_frames.len() >= DEFERRED_FRAMES_MAX {
            return self.fail(SessionError::Protocol("more frames than flow control allows"));
        }
        self.deferred_frames.push_back(frame);
        Vec::new()
    }

    /// Handles the completion of a [`SessionAction::Merge`] or a [`SessionAction::Quarantine`].
    pub fn handle_stored(&mut self, env: SessionEnv<'_>) -> Vec<SessionAction> {
        self.record_progress(env.now.mono);
        let bytes = self.pending_merge_sizes.pop_front().unwrap_or(0);
        self.flow.record_data_processed(bytes);
        let credit = self.flow.grant_credit(env.budget).into_iter().collect();
        let mut actions = self.build_send_actions(credit);
        if self.flow.should_grant_credit(env.budget) {
            actions.push(SessionAction::ScheduleResume);
        }
        actions.extend(self.poll_finish(env.store));
        actions
    }

    /// Handles the completion of a [`SessionAction::Flush`].
    pub fn handle_flushed(&mut self, seq: Seq, env: SessionEnv<'_>) -> Vec<SessionAction> {
        if self.flush_seq != Some(seq) {
            return Vec::new();
        }
        self.last_activity = env.now.mono;
        self.is_flushed = true;
        let mut actions = Vec::new();
        if self.local_close_frame.is_some() {
            let (has_invalid_deltas, has_unmerged_keys) =
                (self.delta_receiver.invalid_deltas > 0, self.delta_receiver.unmerged_keys > 0);
            let done = SessionFrame::Done { has_invalid_deltas, has_unmerged_keys };
            actions.extend(self.build_send_actions(vec![done]));
        }
        actions.extend(self.poll_finish(env.store));
        actions
    }

    /// Continues the work that was deferred with [`SessionAction::ScheduleResume`].
    pub fn resume(&mut self, env: SessionEnv<'_>) -> Vec<SessionAction> {
        // The session was waiting for the local node, so the wait must not count towards the idle timeout.
        self.last_activity = env.now.mono;
        let mut actions = Vec::new();
        let diff_had_yielded = std::mem::take(&mut self.diff_yielded);
        let mut result = if diff_had_yielded {
            self.advance_diff(DiffInput::Resume, env)
        } else {
            self.poll_exchange(env)
        };
        loop {
            match result {
                Ok(new_actions) => actions.extend(new_actions),
                Err(error) => {
                    actions.extend(self.fail(error));
                    return actions;
                }
            }
            let ended = matches!(actions.last(), Some(SessionAction::End(_)));
            match self.deferred_frames.pop_front() {
                Some(frame) if !self.diff_yielded && !ended => result = self.process_frame(frame, env),
                Some(frame) => {
                    self.deferred_frames.push_front(frame);
                    return actions;
                }
                None => return actions,
            }
        }
    }

    /// Ends the session with an error, and notifies the peer.
    pub fn fail(&mut self, error: SessionError) -> Vec<SessionAction> {
        let mut actions = self.build_send_actions(vec![SessionFrame::Abort(error.abort_reason())]);
        actions.push(SessionAction::End(SessionOutcome::Failed(error)));
        actions
    }

    fn process_frame(
        &mut self,
        frame: SessionFrame,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let frame_data_bytes = frame.data_bytes();
        match frame {
            SessionFrame::Open(_) => Err(SessionError::Protocol("duplicate open request")),
            SessionFrame::Opened(response) => self.handle_opened(response, env),
            SessionFrame::Diff(message) => self.advance_diff(DiffInput::Message(message), env),
            SessionFrame::Offers(offers) => {
                let Phase::Exchanging(exchange) = &mut self.phase else {
                    return Err(SessionError::Protocol("offers outside the exchange phase"));
                };
                exchange.handle_offers(offers, &mut self.flow)?;
                self.poll_exchange(env)
            }
            SessionFrame::Requests(packed) => {
                let Phase::Exchanging(exchange) = &mut self.phase else {
                    return Err(SessionError::Protocol("requests outside the exchange phase"));
                };
                exchange.handle_requests(unpack_requests(packed).map_err(SessionError::Unpack)?)?;
                self.poll_exchange(env)
            }
            SessionFrame::Credit { offer_frames, data_bytes } => {
                self.flow.handle_credit(offer_frames, data_bytes)?;
                self.poll_exchange(env)
            }
            SessionFrame::Data(data) => {
                if self.delta_receiver.is_reassembling() {
                    return Err(SessionError::Protocol("data frame between chunks"));
                }
                self.flow.record_data_received(frame_data_bytes)?;
                self.handle_data(data, frame_data_bytes, env)
            }
            SessionFrame::Chunk { remaining, bytes } => {
                self.flow.record_data_received(frame_data_bytes)?;
                match self.delta_receiver.push_chunk(remaining, &bytes)? {
                    Some(reassembled) => self.handle_data(reassembled.into(), frame_data_bytes, env),
                    None => {
                        self.flow.record_data_processed(frame_data_bytes);
                        self.poll_exchange(env)
                    }
                }
            }
            SessionFrame::Close(close) => self.handle_close(close, env),
            SessionFrame::Done { has_invalid_deltas, has_unmerged_keys } => {
                let is_expected = self.local_close_frame.is_some()
                    && self.peer_close_frame.is_some()
                    && self.peer_done.is_none();
                if !is_expected {
                    return Err(SessionError::Protocol("premature or duplicate done frame"));
                }
                self.peer_done = Some(PeerDone { has_invalid_deltas, has_unmerged_keys });
                Ok(self.poll_finish(env.store))
            }
            SessionFrame::Abort(reason) => Ok(vec![SessionAction::End(SessionOutcome::Aborted(reason))]),
        }
    }

    fn handle_opened(
        &mut self,
        response: OpenResponse,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        if !self.is_opening() {
            return Err(SessionError::Protocol("unexpected open response"));
        }
        match response {
            OpenResponse::Busy => Ok(vec![SessionAction::End(SessionOutcome::Busy)]),
            OpenResponse::MembershipMismatch(membership) => {
                Ok(vec![SessionAction::End(SessionOutcome::MembershipMismatch(membership))])
            }
            OpenResponse::GcBoundsMismatch(_) => {
                Ok(vec![SessionAction::End(SessionOutcome::GcBoundsMismatch)])
            }
            OpenResponse::Identical { behind, stability } => {
                self.negotiate_merge_mode(behind, &stability)?;
                self.remote_tree = self.local_tree;
                self.phase = Phase::Closing;
                // No flush is needed, because each side sent its root only after its snapshot was durable.
                let outcome = if self.is_invalidated_by_writes(env.store) {
                    SessionOutcome::EntriesUnmerged
                } else {
                    SessionOutcome::Identical
                };
                Ok(vec![SessionAction::End(outcome)])
            }
            OpenResponse::Different { behind, tree, stability } => {
                self.negotiate_merge_mode(behind, &stability)?;
                self.remote_tree = *tree;
                if self.remote_tree.root == self.local_tree.root {
                    return Err(SessionError::Protocol("equal roots reported as different"));
                }
                self.start_repair(env)
            }
        }
    }

    /// Handles a data frame. `credit_bytes` is the credit to release once its entries are stored.
    fn handle_data(
        &mut self,
        data: DataFrame,
        credit_bytes: u64,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let snapshot = env.store.snapshot(self.snapshot_id);
        let Phase::Exchanging(exchange) = &mut self.phase else {
            return Err(SessionError::Protocol("data outside the exchange phase"));
        };
        if self.peer_close_frame.is_some() {
            return Err(SessionError::Protocol("data after the close frame"));
        }
        let items = data.into_items().map_err(SessionError::Unpack)?;
        let received: Vec<ReceivedDelta> =
            exchange.handle_data(items, &snapshot, self.merge_filter, &mut self.counters)?;
        // *Orphans* are old local siblings that an up-to-date peer has never seen. A node that started empty,
        // such as a new member, has none and skips the search.
        let orphans = match self.local_tree.root.is_zero() {
            true => Vec::new(),
            false => self.delta_receiver.find_orphans(&received, self.merge_filter, env.store)?,
        };
        let entries: Vec<(Key, Entry)> =
            self.delta_receiver.resolve(received, self.merge_filter, env.store)?;
        self.counters.entries_received += entries.len() as u64;
        (self.counters.obsolete_siblings, self.counters.disk_full_keys) =
            (self.delta_receiver.obsolete_siblings, self.delta_receiver.disk_full_keys);
        let mut actions = self.build_quarantine_actions(orphans);
        self.pending_merge_sizes.push_back(credit_bytes);
        actions.push(SessionAction::Merge(entries));
        // If the peer sent a key that was not offered, this node may have to reply with its own entry.
        actions.extend(self.poll_exchange(env)?);
        Ok(actions)
    }

    /// Returns the action that moves orphans (old local siblings that an up-to-date peer has never seen) to
    /// the quarantine file. The action counts as a pending merge, so it completes before the final flush.
    fn build_quarantine_actions(&mut self, orphans: Vec<(Key, Entry)>) -> Vec<SessionAction> {
        if orphans.is_empty() {
            return Vec::new();
        }
        self.pending_merge_sizes.push_back(0);
        vec![SessionAction::Quarantine(orphans)]
    }

    /// Runs one step of the exchange.
    fn poll_exchange(&mut self, env: SessionEnv<'_>) -> Result<Vec<SessionAction>, SessionError> {
        let Phase::Exchanging(exchange) = &mut self.phase else {
            let credit = self.flow.grant_credit(env.budget).into_iter().collect();
            return Ok(self.build_send_actions(credit));
        };
        let snapshot = env.store.snapshot(self.snapshot_id);
        let mut exchange_env = ExchangeEnv::new(
            env.store,
            snapshot,
            &mut self.flow,
            &mut self.counters,
            env.budget.available_bytes(),
            self.local_tree.root.count,
            self.merge_filter,
        );
        let poll = exchange.poll(&mut exchange_env)?;
        let (mut frames, orphans) = (exchange_env.outgoing, exchange_env.orphans);
        if exchange_env.has_read_newer_entry {
            // The exchange read an entry that changed after the snapshot, and may send it only after it is
            // durable. `last_seq` is called after the reads, so it covers every write that they saw.
            self.required_durable_seq = env.store.last_seq();
        }
        let close = exchange.close_frame().filter(|_| self.local_close_frame.is_none());
        frames.extend(self.flow.grant_credit(env.budget));
        frames.extend(close.map(SessionFrame::Close));
        let mut actions = self.build_quarantine_actions(orphans);
        actions.extend(self.build_send_actions(frames));
        if poll == ExchangePoll::MoreWork || self.flow.should_grant_credit(env.budget) {
            actions.push(SessionAction::ScheduleResume);
        }
        if close.is_some() {
            self.local_close_frame = close;
            actions.extend(self.verify_remainders(env)?);
        }
        Ok(actions)
    }

    fn handle_close(
        &mut self,
        close: CloseFrame,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let Phase::Exchanging(exchange) = &mut self.phase else {
            return Err(SessionError::Protocol("close frame outside the exchange phase"));
        };
        if self.delta_receiver.is_reassembling() || self.peer_close_frame.replace(close).is_some() {
            return Err(SessionError::Protocol("duplicate close frame, or close frame between chunks"));
        }
        exchange.handle_peer_close()?;
        // If `poll_exchange` closes the local side, it also verifies the remainders.
        if self.local_close_frame.is_none() { self.poll_exchange(env) } else { self.verify_remainders(env) }
    }

    /// Once both sides have closed, compares their remainders to verify that the diff missed nothing. A
    /// *remainder* is a side's snapshot root minus the digests of all differing keys. On the first mismatch,
    /// repeats the diff with full-width digests.
    fn verify_remainders(&mut self, env: SessionEnv<'_>) -> Result<Vec<SessionAction>, SessionError> {
        let (Some(local), Some(remote)) = (self.local_close_frame, self.peer_close_frame) else {
            return Ok(Vec::new());
        };
        let truncated = local.truncated || remote.truncated;
        if !truncated && local.remainder != remote.remainder {
            if self.counters.diff_attempts >= 2 || !self.rules.is_enabled(Rule::RetryDiffAtFullWidth) {
                return Err(SessionError::DiffMissedKeys);
            }
            // The diff missed a key because two truncated digests collided. The message below says so,
            // and must keep its wording because `docs/operations.md` quotes it.
            tracing::info!(peer = %self.peer, "what differs was not all named; searching again at full width");
            self.counters.differing_keys = 0;
            return self.start_diff(DigestWidth::Full, env);
        }
        self.has_more_differences = truncated;
        self.phase = Phase::Closing;
        Ok(self.poll_finish(env.store))
    }

    /// Returns whether writes since the snapshot invalidate the session's result. They never do on a real
    /// node, because the result refers to the snapshots. Only a simulation that disables
    /// `Rule::SessionUsesSnapshotRoots` gets `true`.
    fn is_invalidated_by_writes(&self, store: &Store) -> bool {
        !self.rules.is_enabled(Rule::SessionUsesSnapshotRoots) && store.root() != self.local_tree.root
    }

    /// Drives the closing phase. Requests a flush once all merges are stored, and ends the session once both
    /// sides have flushed.
    fn poll_finish(&mut self, store: &Store) -> Vec<SessionAction> {
        if !matches!(self.phase, Phase::Closing) {
            return Vec::new();
        }
        if self.flush_seq.is_none() && self.pending_merge_sizes.is_empty() {
            let seq = store.last_seq();
            self.flush_seq = Some(seq);
            return vec![SessionAction::Flush(seq)];
        }
        match self.peer_done {
            Some(PeerDone { has_invalid_deltas, has_unmerged_keys }) if self.is_flushed => {
                let is_partial =
                    self.has_more_differences || has_invalid_deltas || self.delta_receiver.invalid_deltas > 0;
                let outcome = match has_unmerged_keys
                    || self.delta_receiver.unmerged_keys > 0
                    || self.is_invalidated_by_writes(store)
                {
                    true => SessionOutcome::EntriesUnmerged,
                    false if is_partial => SessionOutcome::Partial,
                    false => SessionOutcome::Identical,
                };
                vec![SessionAction::End(outcome)]
            }
            _ => Vec::new(),
        }
    }
}
