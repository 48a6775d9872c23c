//! The state machine for one side of an anti-entropy session.
//!
//! It consumes frames and store events, and returns actions. It uses no clock, sockets or tasks; the caller
//! passes in the current time. This module handles the open handshake. If the roots differ, it queues all
//! further events for the `repair` module.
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

use std::time::Duration;

use api::{RepairMethod, RepairPhase, RepairSession};
use merkle::{MethodPreference, RangeDigest, TreeSummary};
use model::NodeId;
use storage::{Seq, SnapshotId, Store};
use tracing::field::Empty;

use super::flow::RepairBudget;
use super::frames::{OpenRequest, OpenResponse, SessionFrame, SessionId, StabilityInfo};
use super::repair::{Repair, RepairEnv, RepairInput, RepairParams, is_invalidated_by_writes};
use super::report::{Direction, SessionReporter};
use super::steps::{FinishedStep, StepQueue};
use super::{SessionAction, SessionCounters, SessionError, SessionOutcome, TransferOptions};
use crate::clock::Now;
use crate::membership::MembershipVersion;
use crate::rules::{Rule, Rules};
use crate::stability::{MergeFilter, MergeMode, SummaryVector};

#[derive(Debug)]
enum State {
    /// The initiator is waiting for the response to its open request.
    Opening,
    /// The roots are equal. The responder ends the session once its snapshot is durable.
    Identical,
    /// The roots differ.
    Repairing(Box<StepQueue>),
}

/// The local node's state at the start of a session.
#[derive(Clone, Debug)]
pub struct SessionParams {
    pub peer: NodeId,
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
    /// The store. A session reads and writes entries only through actions.
    pub store: &'a Store,
    /// The amount of repair that the governor currently allows.
    pub budget: RepairBudget,
    /// The options for a repair that starts now.
    pub options: TransferOptions,
}

/// One side of an anti-entropy session.
#[derive(Debug)]
pub struct Session {
    id: SessionId,
    peer: NodeId,
    diff_preference: MethodPreference,
    rules: Rules,
    is_pull: bool,
    state: State,
    snapshot_id: SnapshotId,
    /// The sequence number of the last write in the snapshot.
    snapshot_seq: Seq,
    local_tree: TreeSummary,
    remote_tree: TreeSummary,
    peer_behind: bool,
    peer_unvalidated: bool,
    is_peer_vector_withheld: bool,
    /// Whether the local node was behind at the start of the session.
    started_behind: bool,
    membership_version: MembershipVersion,
    stability: StabilityInfo,
    merge_filter: MergeFilter,
    /// The peer's summary vector, which the peer read before it took its snapshot.
    peer_vector: Option<SummaryVector>,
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
        let open = if session.is_pull { SessionFrame::OpenPull } else { SessionFrame::Open };
        let frame = open(Box::new(request));
        Ok((session, vec![SessionAction::Send { frame, required_seq: snapshot_seq }]))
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
            session.state = State::Identical;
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
        let actions =
            vec![SessionAction::Send { frame: SessionFrame::Opened(response), required_seq: snapshot_seq }];
        session.start_repair(env);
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
            diff_preference: params.diff_preference,
            rules: params.rules,
            is_pull: env.options.is_pull,
            state: State::Opening,
            snapshot_id,
            snapshot_seq,
            local_tree,
            remote_tree: TreeSummary::default(),
            peer_behind: false,
            peer_unvalidated: false,
            is_peer_vector_withheld: false,
            started_behind: params.behind,
            membership_version: params.membership_version,
            stability: params.stability,
            merge_filter: MergeFilter::default(),
            peer_vector: None,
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

    /// Returns a time that precedes the snapshots of both sides. A completed session proves that each side has the
    /// data that the other had at that time.
    ///
    /// Only the initiator knows such a time. The responder cannot tell for how long the open request has waited in
    /// the network, or in a socket buffer while the process was paused.
    pub fn time_before_both_snapshots(&self) -> Option<Now> {
        self.is_initiator().then_some(self.started_at)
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

    /// Returns whether the session is waiting for the local node to read or to store entries.
    pub fn is_busy(&self) -> bool {
        self.steps().is_some_and(StepQueue::is_busy)
    }

    /// Returns whether any input waits for a step of the repair.
    pub fn has_queued_inputs(&self) -> bool {
        self.steps().is_some_and(StepQueue::has_inputs)
    }

    /// Returns whether this side has asked the peer to resume an interrupted bulk transfer.
    pub fn is_resumed_load(&self) -> bool {
        self.steps().is_some_and(|steps| steps.progress().is_resumed_load)
    }

    /// Returns whether the session delivers hints.
    pub fn is_handoff(&self) -> bool {
        self.steps().is_some_and(|steps| steps.progress().is_handoff)
    }

    /// Returns whether the session was opened as [a pull](SessionFrame::OpenPull).
    pub fn is_pull(&self) -> bool {
        self.is_pull
    }

    /// Returns whether this node has durably stored all that the peer's snapshot has. The peer may still lack data.
    pub fn has_received_all(&self) -> bool {
        match &self.state {
            State::Opening => false,
            State::Identical => true,
            State::Repairing(steps) => steps.progress().has_received_all,
        }
    }

    fn steps(&self) -> Option<&StepQueue> {
        if let State::Repairing(steps) = &self.state { Some(steps) } else { None }
    }

    fn enqueue(&mut self, input: RepairInput) {
        if let State::Repairing(steps) = &mut self.state {
            steps.push_event(input);
        }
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

    /// See [`StabilityInfo::is_vector_withheld`].
    pub fn is_peer_vector_withheld(&self) -> bool {
        self.is_peer_vector_withheld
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
        self.is_peer_vector_withheld = remote.is_vector_withheld();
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
        matches!(self.state, State::Opening)
    }

    /// Returns the root of the local snapshot.
    pub fn local_root(&self) -> RangeDigest {
        self.local_tree.root
    }

    /// Returns the root of the peer's snapshot, or `None` before the open handshake completes.
    pub fn peer_root(&self) -> Option<RangeDigest> {
        (!self.is_opening()).then_some(self.remote_tree.root)
    }

    pub fn counters(&self) -> SessionCounters {
        self.steps().map(|steps| steps.progress().counters).unwrap_or_default()
    }

    /// Returns whether the session has only compared roots so far, and has not started a repair.
    pub fn has_only_compared_roots(&self) -> bool {
        self.steps().is_none()
    }

    /// Adds a frame to the traffic statistics. `bytes` includes the transport overhead.
    pub fn record_frame(&mut self, direction: Direction, frame: &SessionFrame, bytes: u64, now: Duration) {
        self.reporter.record_frame(direction, frame, bytes, now);
    }

    /// Returns the progress report for operators.
    pub fn report(&self, now: Duration) -> RepairSession {
        let (phase, remaining) = match &self.state {
            State::Opening => (RepairPhase::Opening, None),
            State::Identical => (RepairPhase::Closing, None),
            State::Repairing(steps) => (steps.progress().phase, steps.progress().remaining_entries),
        };
        let SessionCounters {
            differing_keys,
            entries_sent: sent,
            entries_received: received,
            ideal_bytes,
            ..
        } = self.counters();
        let report = self.reporter.build_report(phase, remaining, sent + received, now);
        // `bytes_ideal` is the size of the missing data, without protocol overhead.
        RepairSession { found: differing_keys, sent, received, bytes_ideal: ideal_bytes, ..report }
    }

    /// Releases the store snapshot. This must be the last call on a session.
    pub fn release_snapshot(&self, store: &Store) {
        store.release_snapshot(self.snapshot_id);
    }
}

/// A data credit counts as progress only if it grants at least this many bytes. Otherwise a peer could keep a
/// session open indefinitely with keepalives or tiny credits.
const PROGRESS_BYTES_MIN: u64 = 4 << 10;

// Event handling. After each event and its actions, the caller must call `poll` until it returns `None`.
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
        let result = match (&mut self.state, frame) {
            // An abort overtakes the queued frames, because the peer may already be opening the next session.
            (_, SessionFrame::Abort(reason)) => Ok(vec![SessionAction::End(SessionOutcome::Aborted(reason))]),
            (State::Repairing(steps), frame) => steps.push_frame(frame).map(|()| Vec::new()),
            (State::Opening, SessionFrame::Opened(response)) => self.handle_opened(response, env),
            _ => Err(SessionError::Protocol("unexpected frame outside a repair")),
        };
        result.unwrap_or_else(SessionError::into_actions)
    }

    /// Handles the completion of a [`SessionAction::Load`] or a [`SessionAction::Quarantine`].
    pub fn handle_stored(&mut self, now: Duration) {
        self.record_progress(now);
        self.enqueue(RepairInput::Stored);
    }

    /// Handles the completion of a [`SessionAction::Flush`].
    pub fn handle_flushed(&mut self, seq: Seq, env: SessionEnv<'_>) -> Vec<SessionAction> {
        self.last_activity = env.now.mono;
        if matches!(self.state, State::Identical) && seq == self.snapshot_seq {
            return self.end_as_identical(env.store);
        }
        self.enqueue(RepairInput::Flushed(seq));
        Vec::new()
    }

    /// Continues the work that was deferred with [`SessionAction::ScheduleResume`].
    pub fn resume(&mut self, now: Duration) {
        // The session was waiting for the local node, so the wait must not count towards the idle timeout.
        self.last_activity = now;
        self.enqueue(RepairInput::Resume);
    }

    /// Handles the result of a [`SessionAction::RunStep`].
    pub fn handle_step(&mut self, step: FinishedStep, now: Duration) -> Vec<SessionAction> {
        // An earlier session may have had the same ID, but not the same snapshot.
        let (State::Repairing(steps), true) = (&mut self.state, step.snapshot_id() == self.snapshot_id)
        else {
            return Vec::new();
        };
        let actions = steps.finish(step);
        if let Some((method, reason, estimate)) = steps.progress().method.clone() {
            self.record_method(method, reason, estimate);
        }
        self.last_activity = now;
        actions
    }

    /// Takes the next queued event that the repair is ready for, and returns the resulting actions.
    pub fn poll(&mut self, env: SessionEnv<'_>) -> Option<Vec<SessionAction>> {
        let State::Repairing(steps) = &mut self.state else { return None };
        steps.poll(RepairEnv { store: env.store, budget: env.budget })
    }

    fn handle_opened(
        &mut self,
        response: OpenResponse,
        env: SessionEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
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
                self.state = State::Identical;
                // No flush is needed, because each side sent its root only after its snapshot was durable.
                Ok(self.end_as_identical(env.store))
            }
            OpenResponse::Different { behind, tree, stability } => {
                self.negotiate_merge_mode(behind, &stability)?;
                self.remote_tree = *tree;
                if self.remote_tree.root == self.local_tree.root {
                    return Err(SessionError::Protocol("equal roots reported as different"));
                }
                self.start_repair(env);
                Ok(Vec::new())
            }
        }
    }

    fn end_as_identical(&self, store: &Store) -> Vec<SessionAction> {
        vec![SessionAction::End(match is_invalidated_by_writes(self.rules, &self.local_tree, store) {
            true => SessionOutcome::EntriesUnmerged,
            false => SessionOutcome::Identical,
        })]
    }

    fn start_repair(&mut self, env: SessionEnv<'_>) {
        let repair = Repair::new(RepairParams {
            peer: self.peer,
            is_initiator: self.is_initiator(),
            options: TransferOptions { is_pull: self.is_pull, ..env.options },
            diff_preference: self.diff_preference,
            rules: self.rules,
            merge_filter: self.merge_filter,
            snapshot_id: self.snapshot_id,
            snapshot_seq: self.snapshot_seq,
            local_tree: self.local_tree,
            remote_tree: self.remote_tree,
        });
        self.reporter.report_mut().estimate = self.local_tree.estimate_diff(&self.remote_tree);
        self.state = State::Repairing(Box::new(StepQueue::new(self.id, self.span.clone(), repair)));
    }
}
