//! Runs a repair in *steps*, so that the protocol's thread never waits while a repair reads the disk.
//!
//! A step owns the repair's whole state and one input. The driver runs it on another thread and returns it with its
//! actions. Inputs that arrive in the meantime are queued, so a repair still handles one input at a time.
//!
//! The protocol continues during a step. If the session ends first, the step's actions are discarded. Otherwise a
//! step may have read entries that have changed since. That is safe for the same reason as a concurrent client
//! write: what the step produces is merged into the current entries, and a tombstone that is collected after the
//! session has started is not purged until the session ends.

use std::collections::VecDeque;
use std::fmt;

use storage::{SnapshotId, Store};

use super::repair::{Repair, RepairEnv, RepairInput, RepairProgress};
use super::{RepairBudget, SessionAction, SessionError, SessionFrame, SessionId, session_frame_len};

/// The limits on the frames that wait for a step. They exceed what flow control allows a peer to send.
const QUEUED_FRAMES_MAX: usize = 4_096;
const QUEUED_BYTES_MAX: usize = 48 << 20;
/// No step starts while this many loads are pending. Two keep the store busy, and more would delay the events that
/// must wait for them.
const PENDING_MERGES_MAX: usize = 2;

/// Work that reads the store, and must not run on the protocol's thread.
pub struct RepairStep {
    session: SessionId,
    span: tracing::Span,
    repair: Box<Repair>,
    input: RepairInput,
    budget: RepairBudget,
}

/// The result of a [`RepairStep`].
pub struct FinishedStep {
    session: SessionId,
    repair: Box<Repair>,
    actions: Vec<SessionAction>,
}

impl RepairStep {
    /// Runs the step, which does a bounded amount of work and changes no entry in the store.
    pub fn run(self, store: &Store) -> FinishedStep {
        let Self { session, span, mut repair, input, budget } = self;
        let actions = span.in_scope(|| repair.handle(input, RepairEnv { store, budget }));
        FinishedStep { session, repair, actions }
    }
}

impl FinishedStep {
    pub fn session(&self) -> SessionId {
        self.session
    }

    pub(super) fn snapshot_id(&self) -> SnapshotId {
        self.repair.snapshot_id()
    }
}

impl fmt::Debug for RepairStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepairStep").field("session", &self.session).finish_non_exhaustive()
    }
}

impl fmt::Debug for FinishedStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FinishedStep").field("actions", &self.actions).finish_non_exhaustive()
    }
}

/// A repair and the inputs that it has yet to handle.
#[derive(Debug)]
pub(super) struct StepQueue {
    session: SessionId,
    span: tracing::Span,
    /// `None` while a step is running.
    repair: Option<Box<Repair>>,
    progress: RepairProgress,
    /// Completed store operations, which come first because they may unblock the other inputs.
    completions: VecDeque<RepairInput>,
    /// The other inputs in order of arrival, each with its size on the wire.
    inputs: VecDeque<(RepairInput, usize)>,
    queued_bytes: usize,
}

impl StepQueue {
    pub fn new(session: SessionId, span: tracing::Span, repair: Repair) -> Self {
        Self {
            session,
            span,
            progress: repair.progress(),
            repair: Some(Box::new(repair)),
            completions: VecDeque::new(),
            inputs: VecDeque::from([(RepairInput::Start, 0)]),
            queued_bytes: 0,
        }
    }

    /// Returns the progress as of the last input that was handled.
    pub fn progress(&self) -> &RepairProgress {
        &self.progress
    }

    pub fn is_busy(&self) -> bool {
        self.repair.as_ref().is_none_or(|repair| repair.pending_merges() > 0)
    }

    pub fn has_inputs(&self) -> bool {
        !self.inputs.is_empty()
    }

    pub fn push_frame(&mut self, frame: SessionFrame) -> Result<(), SessionError> {
        let bytes = session_frame_len(&self.session, &frame);
        if self.inputs.len() >= QUEUED_FRAMES_MAX || self.queued_bytes + bytes > QUEUED_BYTES_MAX {
            return Err(SessionError::Protocol("more frames than flow control allows"));
        }
        self.queued_bytes += bytes;
        self.inputs.push_back((RepairInput::Frame(frame), bytes));
        Ok(())
    }

    /// Queues an input other than a frame.
    pub fn push_event(&mut self, input: RepairInput) {
        if !matches!(input, RepairInput::Resume) {
            self.completions.push_back(input);
        } else if !self.inputs.iter().any(|(input, _)| matches!(input, RepairInput::Resume)) {
            self.inputs.push_back((input, 0));
        }
    }

    /// Takes back the repair after a step, and returns the step's actions.
    pub fn finish(&mut self, step: FinishedStep) -> Vec<SessionAction> {
        self.progress = step.repair.progress();
        self.repair = Some(step.repair);
        step.actions
    }

    /// Handles the next input if it reads no entries, and otherwise returns a step for it.
    pub fn poll(&mut self, env: RepairEnv<'_>) -> Option<Vec<SessionAction>> {
        let input = self.next_input(env.budget)?;
        let mut repair = self.repair.take()?;
        if repair.reads_entries(&input) {
            let (session, span) = (self.session, self.span.clone());
            let step = RepairStep { session, span, repair, input, budget: env.budget };
            return Some(vec![SessionAction::RunStep(Box::new(step))]);
        }
        let actions = repair.handle(input, env);
        Some(self.finish(FinishedStep { session: self.session, repair, actions }))
    }

    fn next_input(&mut self, budget: RepairBudget) -> Option<RepairInput> {
        let repair = self.repair.as_ref()?;
        if !self.completions.is_empty() || repair.pending_merges() >= PENDING_MERGES_MAX || budget.is_paused {
            return self.completions.pop_front();
        }
        // A diff that has yielded must finish its work before it handles the next frame.
        let is_ready =
            |(input, _): &(RepairInput, usize)| !repair.has_yielded() || matches!(input, RepairInput::Resume);
        let (input, bytes) = self.inputs.remove(self.inputs.iter().position(is_ready)?)?;
        self.queued_bytes -= bytes;
        Some(input)
    }
}
