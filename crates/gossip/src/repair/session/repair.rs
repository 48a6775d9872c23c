//! The state machine of a *repair*: the part of a session that follows once the roots are known to differ.
//!
//! A repair reads the store, so it runs one input at a time on a thread that the driver provides (see `steps`). It
//! uses no clock, sockets or tasks. The `machine` module defines the terms.

use std::collections::VecDeque;

use api::{RepairMethod, RepairPhase};
use bytes::Bytes;
use merkle::{
    DiffMessage, DiffMethod, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotReader,
    TreeSummary,
};
use model::{Entry, Key, NodeId};
use storage::{Seq, SnapshotId, Store, StoreSnapshot};

use super::bulk;
use super::exchange::{
    DIFF_ENTRIES_MAX, Exchange, ExchangeEnv, ExchangePoll, Handoff, LocalEntries, Offerer, ReceivedDelta,
    Requester, UnitScan,
};
use super::flow::{FlowControl, RepairBudget};
use super::frames::{CloseFrame, SessionFrame};
use super::incoming::DeltaReceiver;
use super::packed::records::RecordFrame;
use super::packed::{unpack_data, unpack_requests};
use super::{
    DiffEntry, LoadInput, SessionAction, SessionCounters, SessionError, SessionOutcome, TransferOptions,
};
use crate::rules::{Rule, Rules};
use crate::stability::{MergeFilter, MergeMode};

/// The number of diff steps after which the repair yields to other sessions and to the governor.
const DIFF_STEPS_PER_POLL: u32 = 8;

#[derive(Debug)]
enum Phase {
    Starting,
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

/// What the open handshake has determined about a repair.
#[derive(Clone, Copy, Debug)]
pub struct RepairParams {
    pub peer: NodeId,
    pub is_initiator: bool,
    pub options: TransferOptions,
    pub diff_preference: MethodPreference,
    pub rules: Rules,
    pub merge_filter: MergeFilter,
    pub snapshot_id: SnapshotId,
    /// The sequence number of the last write in the snapshot.
    pub snapshot_seq: Seq,
    pub local_tree: TreeSummary,
    pub remote_tree: TreeSummary,
}

impl RepairParams {
    /// Returns whether only the responder sends entries. The request for that is void if a side is behind, because such a side
    /// draws conclusions from what it is not sent. A nearly empty initiator has no need for it.
    fn is_pull(&self) -> bool {
        let local_count = self.local_tree.root.count;
        let remote_count = self.remote_tree.root.count;
        let is_bulk_download = if self.is_initiator {
            bulk::is_worthwhile(local_count, remote_count)
        } else {
            bulk::is_worthwhile(remote_count, local_count)
        };
        self.options.is_pull && self.merge_filter.mode == MergeMode::UpToDate && !is_bulk_download
    }
}

/// An event that advances a repair.
#[derive(Debug)]
pub(super) enum RepairInput {
    Start,
    Frame(SessionFrame),
    /// The turn that [`SessionAction::ScheduleResume`] requested has come.
    Resume,
    /// A [`SessionAction::Load`] or a [`SessionAction::Quarantine`] has completed.
    Stored,
    /// A [`SessionAction::Flush`] has completed.
    Flushed(Seq),
}

/// The resources that a repair borrows while it handles an input.
#[derive(Clone, Copy)]
pub(super) struct RepairEnv<'a> {
    pub store: &'a Store,
    pub budget: RepairBudget,
}

/// The state of a repair that its session reports.
#[derive(Clone, Debug)]
pub(super) struct RepairProgress {
    pub phase: RepairPhase,
    pub counters: SessionCounters,
    /// The number of entries still to be exchanged, if known.
    pub remaining_entries: Option<u64>,
    /// The method, the reason for choosing it, and the estimated number of differences.
    pub method: Option<(RepairMethod, String, u64)>,
    pub is_resumed_load: bool,
    pub is_handoff: bool,
    pub has_received_all: bool,
}

/// The event that advances a diff.
enum DiffInput {
    Start,
    Message(DiffMessage),
    Resume,
}

/// One side of a repair.
#[derive(Debug)]
pub(super) struct Repair {
    params: RepairParams,
    phase: Phase,
    /// Outgoing frames wait until the store is durable up to this sequence number. It covers the snapshot,
    /// and any entries newer than the snapshot that the session has read.
    required_durable_seq: Seq,
    diff_entries: Vec<DiffEntry>,
    /// Whether more keys differ than one session handles. See `DIFF_ENTRIES_MAX`.
    has_more_differences: bool,
    /// Whether the diff has yielded with work remaining. Incoming frames are deferred until that work is
    /// done.
    diff_yielded: bool,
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
    counters: SessionCounters,
    method: Option<(RepairMethod, String, u64)>,
    /// Whether this side has sent [`SessionFrame::ResumeLoad`].
    is_resumed_load: bool,
    is_handoff: bool,
    has_received_frames: bool,
    /// See [`super::Session::has_received_all`].
    has_received_all: bool,
}

impl Repair {
    pub fn new(params: RepairParams) -> Self {
        Self {
            params,
            phase: Phase::Starting,
            required_durable_seq: params.snapshot_seq,
            diff_entries: Vec::new(),
            has_more_differences: false,
            diff_yielded: false,
            flow: FlowControl::default(),
            delta_receiver: DeltaReceiver::default(),
            local_close_frame: None,
            peer_close_frame: None,
            pending_merge_sizes: VecDeque::new(),
            flush_seq: None,
            is_flushed: false,
            peer_done: None,
            counters: SessionCounters { diff_attempts: 1, ..SessionCounters::default() },
            method: None,
            is_resumed_load: false,
            is_handoff: false,
            has_received_frames: false,
            has_received_all: false,
        }
    }

    pub fn snapshot_id(&self) -> SnapshotId {
        self.params.snapshot_id
    }

    /// Returns whether handling `input` may read entries from the store.
    pub fn reads_entries(&self, input: &RepairInput) -> bool {
        !matches!(input, RepairInput::Stored | RepairInput::Flushed(_))
            && !matches!(self.phase, Phase::Closing)
    }

    /// Returns whether the diff must be resumed before it can handle a frame.
    pub fn has_yielded(&self) -> bool {
        self.diff_yielded
    }

    /// Returns the number of loads and quarantines that have not completed.
    pub fn pending_merges(&self) -> usize {
        self.pending_merge_sizes.len()
    }

    pub fn progress(&self) -> RepairProgress {
        let (phase, remaining_entries) = match &self.phase {
            Phase::Starting | Phase::Diffing(_) => (RepairPhase::Finding, None),
            Phase::Exchanging(exchange) => (RepairPhase::Exchanging, self.remaining_entries(exchange)),
            Phase::Closing => (RepairPhase::Closing, None),
        };
        let (counters, method, is_resumed_load) = (self.counters, self.method.clone(), self.is_resumed_load);
        RepairProgress {
            phase,
            counters,
            remaining_entries,
            method,
            is_resumed_load,
            is_handoff: self.is_handoff,
            has_received_all: self.has_received_all,
        }
    }

    /// Returns the number of entries still to be exchanged, if known. If the local node started empty, this
    /// is the peer's entry count minus the entries received so far.
    fn remaining_entries(&self, exchange: &Exchange) -> Option<u64> {
        let bulk_remaining = self
            .params
            .local_tree
            .root
            .is_zero()
            .then(|| self.params.remote_tree.root.count.saturating_sub(self.counters.entries_received));
        bulk_remaining.or_else(|| exchange.remaining_entries())
    }

    pub fn handle(&mut self, input: RepairInput, env: RepairEnv<'_>) -> Vec<SessionAction> {
        self.flow.set_offer_window(env.budget.windows.offer_frames);
        let result = match input {
            RepairInput::Start => self.start(env),
            RepairInput::Frame(frame) => self.handle_frame(frame, env),
            RepairInput::Resume if std::mem::take(&mut self.diff_yielded) => {
                self.advance_diff(DiffInput::Resume, env)
            }
            RepairInput::Resume => self.poll_exchange(env),
            RepairInput::Stored => Ok(self.handle_stored(env)),
            RepairInput::Flushed(seq) => Ok(self.handle_flushed(seq, env)),
        };
        result.unwrap_or_else(SessionError::into_actions)
    }

    fn build_send_actions(&self, frames: Vec<SessionFrame>) -> Vec<SessionAction> {
        frames
            .into_iter()
            .map(|frame| SessionAction::Send { frame, required_seq: self.required_durable_seq })
            .collect()
    }
}

// The start of a repair, and the diff. A bulk transfer or a handoff may replace the diff.
impl Repair {
    fn start(&mut self, env: RepairEnv<'_>) -> Result<Vec<SessionAction>, SessionError> {
        let RepairParams { local_tree, remote_tree, snapshot_id, options, .. } = self.params;
        let (local_count, remote_count) = (local_tree.root.count, remote_tree.root.count);
        if bulk::is_worthwhile(local_count.min(remote_count), local_count.max(remote_count)) {
            return self.start_bulk_transfer(0, env);
        }
        // The remainders of a pull cannot be compared, so its diff must not miss a key.
        if self.params.is_pull() {
            return self.start_diff(DigestWidth::Full, env);
        }
        if let Some(handoff) = Handoff::with_hints(&self.params, env.store) {
            return self.start_handoff(handoff, env);
        }
        let snapshot = env.store.snapshot(snapshot_id);
        let missing_tail = options.may_resume_load.then(|| bulk::find_missing_tail(&snapshot, remote_count));
        let Some(first_token) = missing_tail.transpose().map_err(|_| SessionError::SnapshotLost)?.flatten()
        else {
            return self.start_diff(DigestWidth::Truncated, env);
        };
        self.is_resumed_load = true;
        let mut actions = self.build_send_actions(vec![SessionFrame::ResumeLoad { first_token }]);
        actions.extend(self.start_bulk_transfer(first_token, env)?);
        Ok(actions)
    }

    /// Starts to send or to receive all entries from `first_token` on.
    fn start_bulk_transfer(
        &mut self,
        first_token: u64,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let RepairParams { local_tree, remote_tree, snapshot_id, .. } = self.params;
        let (local_root, remote_root) = (local_tree.root, remote_tree.root);
        let reason = match first_token {
            0 => "one side is nearly empty, so it receives all entries in order",
            _ => "one side lacks the end of the token range, so it receives those entries in order",
        };
        self.method = Some((RepairMethod::Bulk, reason.into(), local_root.count.abs_diff(remote_root.count)));
        self.phase = Phase::Exchanging(if self.params.is_pull() && self.params.is_initiator {
            Exchange::Requester(Box::new(Requester::for_pull(local_root, !remote_root.is_zero())))
        } else if local_root.count < remote_root.count {
            let rows = env.store.snapshot(snapshot_id).entries(
                first_token,
                u64::MAX,
                None,
                bulk::OFFERED_ENTRIES_MAX,
            );
            let rows = rows.map_err(|_| SessionError::SnapshotLost)?;
            let entries = rows.into_iter().map(DiffEntry::from_snapshot_entry).collect::<Result<_, _>>()?;
            env.store.release_snapshot(snapshot_id);
            // Let the store size its Merkle tree in advance.
            env.store.set_expected_entries(remote_root.count);
            Exchange::Offerer(Box::new(Offerer::for_bulk_transfer(
                entries,
                first_token,
                local_root,
                remote_root.count,
            )))
        } else {
            let local_entries =
                LocalEntries::full_scan(first_token, bulk::share_from(first_token, local_root.count));
            let expects_offers = !remote_root.is_zero();
            Exchange::Requester(Box::new(Requester::new(local_entries, local_root, expects_offers)))
        });
        self.poll_exchange(env)
    }

    fn start_handoff(
        &mut self,
        handoff: Handoff,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let estimate = handoff
            .remaining_entries()
            .filter(|_| !handoff.has_peer_joined)
            .unwrap_or_else(|| self.params.local_tree.estimate_diff(&self.params.remote_tree));
        let reason = "one side has kept hints of what the other has missed, and sends them in order";
        self.method = Some((RepairMethod::Bulk, reason.into(), estimate));
        self.is_resumed_load = false;
        self.is_handoff = true;
        self.phase = Phase::Exchanging(Exchange::Handoff(Box::new(handoff)));
        env.store.release_snapshot(self.params.snapshot_id);
        let mut actions = self.build_send_actions(vec![SessionFrame::Handoff]);
        actions.extend(self.poll_exchange(env)?);
        Ok(actions)
    }

    fn handle_resume_load(
        &mut self,
        first_token: u64,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let is_expected = matches!(self.phase, Phase::Diffing(_))
            && self.counters.diff_attempts == 1
            && self.params.remote_tree.root.count < self.params.local_tree.root.count;
        if !is_expected {
            return Err(SessionError::Protocol("unexpected request to resume a load"));
        }
        self.diff_entries.clear();
        self.start_bulk_transfer(first_token, env)
    }

    /// Returns whether the local node is the offerer. If one side has far fewer entries, that side offers.
    /// Otherwise the initiator offers, because it finishes the diff first.
    fn is_offerer(&self) -> bool {
        if self.params.is_pull() {
            return !self.params.is_initiator;
        }
        let (local_count, remote_count) =
            (self.params.local_tree.root.count, self.params.remote_tree.root.count);
        let has_far_fewer = |count: u64, other_count: u64| count < other_count / 4;
        has_far_fewer(local_count, remote_count)
            || (self.params.is_initiator && !has_far_fewer(remote_count, local_count))
    }

    /// Starts a diff. The responder sends the first message.
    fn start_diff(
        &mut self,
        width: DigestWidth,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        self.diff_entries.clear();
        (self.local_close_frame, self.peer_close_frame) = (None, None);
        let search = if self.params.is_initiator {
            DiffSearch::initiator(&self.params.local_tree, &self.params.remote_tree, width)
        } else {
            DiffSearch::responder(
                &self.params.local_tree,
                &self.params.remote_tree,
                width,
                self.params.diff_preference,
            )
        };
        self.phase = Phase::Diffing(Box::new(search.without_unit_scan()));
        self.advance_diff(DiffInput::Start, env)
    }

    /// Advances the diff until it needs a message from the peer, yields, or finishes. Starts the exchange if
    /// it finishes.
    fn advance_diff(
        &mut self,
        input: DiffInput,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let snapshot: StoreSnapshot<'_> = env.store.snapshot(self.params.snapshot_id);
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
            self.method = Some((method, choice.reason.to_string(), choice.estimate));
        }
        let unit_scan = (next == NextAction::Done)
            .then(|| search.take_differing_units())
            .flatten()
            .map(|units| UnitScan::new(units, DIFF_ENTRIES_MAX));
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
        let (root, remote_count) = (self.params.local_tree.root, self.params.remote_tree.root.count);
        self.phase = Phase::Exchanging(if self.is_offerer() {
            Exchange::Offerer(Box::new(match unit_scan {
                Some(scan) => Offerer::for_units(scan, root, remote_count),
                None => Offerer::new(diff_entries, truncated, root, remote_count),
            }))
        } else if self.params.is_pull() {
            Exchange::Requester(Box::new(Requester::for_pull(root, /* expects_offers */ true)))
        } else {
            let local_entries = unit_scan
                .map_or_else(|| LocalEntries::listed(diff_entries, truncated), LocalEntries::in_units);
            let expects_offers = true;
            Exchange::Requester(Box::new(Requester::new(local_entries, root, expects_offers)))
        });
        actions.extend(self.poll_exchange(env)?);
        Ok(actions)
    }
}

// Event handling: incoming frames, and completed merges and flushes.
impl Repair {
    fn handle_stored(&mut self, env: RepairEnv<'_>) -> Vec<SessionAction> {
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

    fn handle_flushed(&mut self, seq: Seq, env: RepairEnv<'_>) -> Vec<SessionAction> {
        if self.flush_seq != Some(seq) {
            return Vec::new();
        }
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

    fn handle_frame(
        &mut self,
        frame: SessionFrame,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let is_first_frame = !std::mem::replace(&mut self.has_received_frames, true);
        if let Phase::Exchanging(Exchange::Handoff(handoff)) = &mut self.phase
            && !handoff.has_peer_joined
        {
            return handoff.handle_early_frame(&frame).map(|()| Vec::new());
        }
        let frame_data_bytes = frame.data_bytes();
        match frame {
            SessionFrame::Handoff if is_first_frame && Handoff::is_allowed(&self.params) => {
                self.start_handoff(Handoff::join(&self.params, env.store), env)
            }
            SessionFrame::Handoff => Err(SessionError::Protocol("unexpected handoff")),
            SessionFrame::Open(_) | SessionFrame::OpenPull(_) => {
                Err(SessionError::Protocol("duplicate open request"))
            }
            SessionFrame::Opened(_) => Err(SessionError::Protocol("unexpected open response")),
            SessionFrame::Abort(_) => Err(SessionError::Protocol("abort queued for a repair step")),
            SessionFrame::ResumeLoad { first_token } => self.handle_resume_load(first_token, env),
            // The peer sent this before it learned that the diff was replaced.
            SessionFrame::Diff(_) if self.is_resumed_load => Ok(Vec::new()),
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
                    Some(reassembled) => self.handle_data(reassembled, frame_data_bytes, env),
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
        }
    }

    /// Handles a data frame. `credit_bytes` is the credit to release once its entries are stored.
    fn handle_data(
        &mut self,
        data: Bytes,
        credit_bytes: u64,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let snapshot = env.store.snapshot(self.params.snapshot_id);
        let Phase::Exchanging(exchange) = &mut self.phase else {
            return Err(SessionError::Protocol("data outside the exchange phase"));
        };
        if self.peer_close_frame.is_some() {
            return Err(SessionError::Protocol("data after the close frame"));
        }
        let items = match RecordFrame::unpack(&data, env.store).map_err(SessionError::Unpack)? {
            None => unpack_data(data),
            Some(frame) if matches!(exchange, Exchange::Handoff(_)) => {
                return self.load_hints(frame, credit_bytes, env);
            }
            Some(frame) => {
                let admit = || {
                    self.params.merge_filter.accepts_all(&frame.batch)
                        && env.store.admit_batch_from_peer(&frame.batch)
                };
                if let Exchange::Offerer(offerer) = exchange
                    && offerer.try_accept_records(&frame.batch, admit)
                {
                    return self.load_records(frame, credit_bytes, env);
                }
                frame.into_items()
            }
        };
        let items = items.map_err(SessionError::Unpack)?;
        let received: Vec<ReceivedDelta> =
            exchange.handle_data(items, &snapshot, self.params.merge_filter, &mut self.counters)?;
        // *Orphans* are old local siblings that an up-to-date peer has never seen. A node that started empty,
        // such as a new member, has none and skips the search.
        let orphans = match self.params.local_tree.root.is_zero() {
            true => Vec::new(),
            false => self.delta_receiver.find_orphans(&received, self.params.merge_filter, env.store)?,
        };
        let entries: Vec<(Key, Entry)> =
            self.delta_receiver.resolve(received, self.params.merge_filter, env.store)?;
        self.counters.entries_received += entries.len() as u64;
        (self.counters.obsolete_siblings, self.counters.disk_full_keys) =
            (self.delta_receiver.obsolete_siblings, self.delta_receiver.disk_full_keys);
        let mut actions = self.build_quarantine_actions(orphans);
        self.pending_merge_sizes.push_back(credit_bytes);
        actions.push(SessionAction::Load(LoadInput::Entries(entries)));
        // If the peer sent a key that was not offered, this node may have to reply with its own entry.
        actions.extend(self.poll_exchange(env)?);
        Ok(actions)
    }

    /// Loads a whole record frame. Its keys have no orphans, because the snapshot lacks them or this node is not behind.
    fn load_records(
        &mut self,
        frame: RecordFrame,
        credit_bytes: u64,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        self.counters.differing_keys += frame.batch.len() as u64;
        self.counters.entries_received += frame.batch.len() as u64;
        self.counters.ideal_bytes += frame.payload_bytes as u64;
        self.pending_merge_sizes.push_back(credit_bytes);
        let mut actions = vec![SessionAction::Load(LoadInput::Records(frame.batch))];
        actions.extend(self.poll_exchange(env)?);
        Ok(actions)
    }

    fn load_hints(
        &mut self,
        frame: RecordFrame,
        credit_bytes: u64,
        env: RepairEnv<'_>,
    ) -> Result<Vec<SessionAction>, SessionError> {
        let watermark = self.params.merge_filter.watermark;
        let needs_filter =
            frame.batch.has_write_up_to(watermark) && self.params.rules.is_enabled(Rule::FilterHints);
        if !needs_filter && env.store.admit_batch_from_peer(&frame.batch) {
            return self.load_records(frame, credit_bytes, env);
        }
        let entries = self.delta_receiver.filter_hints(frame.batch.to_entries(), watermark, env.store)?;
        self.counters.differing_keys += frame.batch.len() as u64;
        self.counters.entries_received += entries.len() as u64;
        self.counters.ideal_bytes += frame.payload_bytes as u64;
        self.counters.obsolete_siblings = self.delta_receiver.obsolete_siblings;
        self.counters.disk_full_keys = self.delta_receiver.disk_full_keys;
        self.pending_merge_sizes.push_back(credit_bytes);
        let mut actions = vec![SessionAction::Load(LoadInput::Entries(entries))];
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
    fn poll_exchange(&mut self, env: RepairEnv<'_>) -> Result<Vec<SessionAction>, SessionError> {
        let Phase::Exchanging(exchange) = &mut self.phase else {
            let credit = self.flow.grant_credit(env.budget).into_iter().collect();
            return Ok(self.build_send_actions(credit));
        };
        let snapshot = env.store.snapshot(self.params.snapshot_id);
        let mut exchange_env = ExchangeEnv::new(
            env.store,
            snapshot,
            &mut self.flow,
            &mut self.counters,
            env.budget.available_bytes(),
            self.params.options,
            self.params.merge_filter,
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
        env: RepairEnv<'_>,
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
    fn verify_remainders(&mut self, env: RepairEnv<'_>) -> Result<Vec<SessionAction>, SessionError> {
        let (Some(local), Some(remote)) = (self.local_close_frame, self.peer_close_frame) else {
            return Ok(Vec::new());
        };
        let truncated = local.truncated || remote.truncated;
        if !truncated && local.remainder != remote.remainder {
            if self.counters.diff_attempts >= 2 || !self.params.rules.is_enabled(Rule::RetryDiffAtFullWidth) {
                return Err(SessionError::DiffMissedKeys);
            }
            // The diff missed a key because two truncated digests collided. The message below says so,
            // and must keep its wording because `docs/operate/monitoring.md` quotes it.
            tracing::info!(peer = %self.params.peer, "what differs was not all named; searching again at full width");
            self.counters.differing_keys = 0;
            self.counters.diff_attempts += 1;
            return self.start_diff(DigestWidth::Full, env);
        }
        self.has_more_differences = truncated;
        self.phase = Phase::Closing;
        Ok(self.poll_finish(env.store))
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
                // The initiator of a pull always reports that it has left keys out.
                let has_covered_peer = match self.params.is_pull() && self.params.is_initiator {
                    true => self.peer_close_frame.is_some_and(|close| !close.truncated),
                    false => !self.has_more_differences,
                };
                self.has_received_all = has_covered_peer
                    && self.delta_receiver.invalid_deltas == 0
                    && self.delta_receiver.unmerged_keys == 0;
                let is_partial =
                    self.has_more_differences || has_invalid_deltas || self.delta_receiver.invalid_deltas > 0;
                let outcome = match has_unmerged_keys
                    || self.delta_receiver.unmerged_keys > 0
                    || is_invalidated_by_writes(self.params.rules, &self.params.local_tree, store)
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

/// Returns whether writes since the snapshot invalidate a session's result. They never do on a real node, because
/// the result refers to the snapshots. Only a simulation that disables `Rule::SessionUsesSnapshotRoots` gets `true`.
pub(super) fn is_invalidated_by_writes(rules: Rules, snapshot: &TreeSummary, store: &Store) -> bool {
    !rules.is_enabled(Rule::SessionUsesSnapshotRoots) && store.root() != snapshot.root
}
