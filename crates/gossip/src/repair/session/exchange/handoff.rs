//! A *handoff* replaces the diff and the exchange if one side has kept hints for the other ([`storage::Hints`]). Each
//! side sends its hints, if it has any, as record frames.
//!
//! Hints may be incomplete or outdated, so a handoff proves nothing. It ends as a partial session, and the next one,
//! which starts immediately, compares everything.

use merkle::RangeDigest;
use storage::{HintReader, Store};

use super::super::SessionError;
use super::super::frames::{CloseFrame, SessionFrame};
use super::super::repair::RepairParams;
use super::{ExchangeEnv, ExchangePoll, Outbox};
use crate::rules::Rule;
use crate::stability::MergeMode;

/// Hints are sent only if they have at most this many keys for each one that is estimated to differ. Otherwise the peer
/// has received most of them from another member. The estimate is rarely off by that factor.
const HINTS_PER_DIFFERENCE_MAX: u64 = 3;

/// One side of a handoff.
#[derive(Debug)]
pub struct Handoff {
    /// The hints that remain to be sent.
    reader: Option<HintReader>,
    outbox: Outbox,
    is_partial: bool,
    /// Whether the peer's `SessionFrame::Handoff` has arrived. Its earlier frames belong to the diff.
    pub has_peer_joined: bool,
}

impl Handoff {
    /// Returns whether a repair may be a handoff. The receiver filters hints as it does rumors, which a node that is
    /// behind cannot do.
    pub fn is_allowed(params: &RepairParams) -> bool {
        params.merge_filter.mode == MergeMode::UpToDate
            || !params.rules.is_enabled(Rule::HandoffOnlyIfUpToDate)
    }

    /// Returns a handoff if this node has hints for the peer that are worth a session.
    pub fn with_hints(params: &RepairParams, store: &Store) -> Option<Self> {
        let hints_min = params.options.hints_min?;
        if hints_max(params) < hints_min || !Self::is_allowed(params) {
            return None;
        }
        let reader = open_reader(params, store).filter(|reader| reader.remaining() >= hints_min)?;
        Some(Self::new(params, Some(reader), false))
    }

    /// Returns this side of a handoff that the peer has started. It sends even a few hints, so that the peer learns early
    /// that it lacks data too.
    pub fn join(params: &RepairParams, store: &Store) -> Self {
        let reader = params.options.hints_min.and_then(|_| open_reader(params, store));
        Self::new(params, reader, true)
    }

    fn new(params: &RepairParams, reader: Option<HintReader>, has_peer_joined: bool) -> Self {
        let is_partial = params.rules.is_enabled(Rule::HandoffProvesNothing);
        Self { reader, outbox: Outbox::default(), is_partial, has_peer_joined }
    }

    /// Handles a frame that arrives before the peer has joined.
    pub fn handle_early_frame(&mut self, frame: &SessionFrame) -> Result<(), SessionError> {
        match frame {
            SessionFrame::Handoff => self.has_peer_joined = true,
            SessionFrame::Diff(_) | SessionFrame::ResumeLoad { .. } | SessionFrame::Offers(_) => {}
            _ => return Err(SessionError::Protocol("unexpected frame before a handoff")),
        }
        Ok(())
    }

    /// Returns the number of hints that this side has yet to send, if it sends any.
    pub fn remaining_entries(&self) -> Option<u64> {
        self.reader.as_ref().map(HintReader::remaining)
    }

    pub fn close_frame(&self) -> Option<CloseFrame> {
        let is_finished = self.reader.is_none() && self.outbox.is_empty();
        is_finished.then_some(CloseFrame { remainder: RangeDigest::ZERO, truncated: self.is_partial })
    }

    pub fn poll(&mut self, env: &mut ExchangeEnv<'_>) -> ExchangePoll {
        self.outbox.send(env);
        // A hint is read only once, so none is read before it can be sent.
        while env.byte_budget > 0
            && env.entry_budget > 0
            && env.flow.can_send_data()
            && self.outbox.is_empty()
        {
            let Some(reader) = &mut self.reader else { break };
            let Some(page) = env.store.hints().read_page(reader, env.frame_bytes()) else {
                self.reader = None;
                break;
            };
            let records = page.records();
            env.entry_budget = env.entry_budget.saturating_sub(records.len().max(1));
            env.counters.differing_keys += records.len() as u64;
            // The newest hints may be from after the snapshot.
            env.has_read_newer_entry = true;
            self.outbox.push_records(&records, env);
            self.outbox.send(env);
        }
        match self.close_frame().is_none() && env.flow.can_send_data() {
            true => ExchangePoll::MoreWork,
            false => ExchangePoll::WaitingForPeer,
        }
    }
}

fn hints_max(params: &RepairParams) -> u64 {
    params.local_tree.estimate_diff(&params.remote_tree).saturating_mul(HINTS_PER_DIFFERENCE_MAX)
}

/// Returns the hints for the peer, or drops them if it already has most of their entries.
fn open_reader(params: &RepairParams, store: &Store) -> Option<HintReader> {
    let reader = store.hints().open_reader(params.peer)?;
    if reader.remaining() > hints_max(params) {
        store.hints().remove_peer(params.peer);
        return None;
    }
    Some(reader)
}
