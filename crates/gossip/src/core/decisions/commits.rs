//! Stores chosen proposals, copies them like ordinary writes, and then answers their requests.
//!
//! The reads of plain writes and of `r=quorum` see no slots, so a request waits for copies in the stores of other members. A
//! chosen proposal is already durable in this node's slot, so it is copied while the local store flushes.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Entry, HowMany, Key};

use super::{Decision, DecisionError, DecisionOp, await_durable, filter_proposal, split_by_size};
use crate::core::local::LocalNode;
use crate::core::quorum::QuorumContext;
use crate::core::quorum::coordinator::QuorumCoordinator;
use crate::core::{Action, CoreResponse, PendingOp, QuorumBatch, ReplyId};
use crate::quorum::{BatchItems, GROUP_BYTES_MAX, KeyResults, write_bytes};
use crate::rules::Rule;

/// The copies get at least this long, even if the decision has used up the time of its requests.
const COPY_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A proposal that a quorum has accepted.
#[derive(Debug)]
pub(super) struct Chosen {
    pub key: Key,
    pub entry: Entry,
    /// The number of the attempt that the entry contains.
    pub attempt: u64,
    pub replies: Vec<ReplyId>,
    /// The latest deadline of the requests.
    pub deadline: Option<Duration>,
    /// Whether all of the entry is durable on this node. It may not be if it has been read from the store.
    pub is_durable: bool,
}

/// Proposals that are stored and copied together.
#[derive(Debug)]
struct Commit {
    chosen: Vec<Chosen>,
    is_flushed: bool,
    /// The results of the copies that have ended, until their requests are answered.
    copies: KeyResults,
    unanswered_count: usize,
}

impl Commit {
    fn can_copy_before_flush(&self) -> bool {
        self.chosen.iter().all(|chosen| chosen.is_durable)
    }

    fn entries(&self) -> Vec<(Key, Entry)> {
        self.chosen.iter().map(|chosen| (chosen.key.clone(), chosen.entry.clone())).collect()
    }

    fn copy(&mut self, id: u64, quorums: &mut QuorumCoordinator, cx: &mut QuorumContext<'_>) {
        let deadline = self.chosen.iter().filter_map(|chosen| chosen.deadline).max().unwrap_or_default();
        let timeout = deadline.saturating_sub(cx.env.now.mono).max(COPY_TIMEOUT_MIN);
        let items = BatchItems::Writes(self.entries());
        quorums.start(
            QuorumBatch {
                reply: ReplyId::internal(id),
                items,
                quorum: HowMany::Default,
                timeout,
                trace: None,
            },
            cx,
        );
        if !cx.node.config.rules.is_enabled(Rule::DecidedWriteWaitsForCopies) {
            self.copies = (0..self.chosen.len()).map(|index| (index, Ok(()))).collect();
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Commits {
    last_id: u64,
    pending: BTreeMap<u64, Commit>,
}

impl Commits {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn start(
        &mut self,
        chosen: Vec<Chosen>,
        quorums: &mut QuorumCoordinator,
        cx: &mut QuorumContext<'_>,
    ) {
        for chosen in split_by_size(chosen, GROUP_BYTES_MAX, |chosen| write_bytes(&chosen.key, &chosen.entry))
        {
            self.last_id += 1;
            let mut commit =
                Commit { unanswered_count: chosen.len(), chosen, is_flushed: false, copies: Vec::new() };
            for Chosen { entry, .. } in &commit.chosen {
                cx.env.clock.observe(entry.context().max_timestamp(), cx.env.now.wall_ms);
            }
            if commit.can_copy_before_flush() {
                commit.copy(self.last_id, quorums, cx);
            }
            let op = cx.node.register_op(PendingOp::Decision(DecisionOp::CommitStored(self.last_id)));
            // If a read fails, the store has stopped, so the commit gets no flush and fails.
            let filter = |Chosen { key, entry, .. }: &Chosen| {
                Some((key.clone(), filter_proposal(key, entry.clone(), cx.node, cx.env)?))
            };
            let entries = commit.chosen.iter().filter_map(filter).collect();
            cx.node.emit(Action::Merge { op, entries, is_awaited: true });
            self.pending.insert(self.last_id, commit);
        }
    }

    /// Starts the flush of a commit, and returns its keys.
    pub fn handle_stored(&mut self, id: u64, cx: &mut QuorumContext<'_>) -> Vec<Key> {
        let Some(commit) = self.pending.get(&id) else { return Vec::new() };
        await_durable(DecisionOp::CommitFlushed(id), cx.env.store.last_seq(), cx.node);
        commit.chosen.iter().map(|chosen| chosen.key.clone()).collect()
    }

    pub fn handle_flushed(&mut self, id: u64, quorums: &mut QuorumCoordinator, cx: &mut QuorumContext<'_>) {
        let Some(commit) = self.pending.get_mut(&id) else { return };
        commit.is_flushed = true;
        if !commit.can_copy_before_flush() {
            commit.copy(id, quorums, cx);
        }
        self.respond_if_flushed(id, cx.node);
    }

    pub fn handle_copied(&mut self, id: u64, response: CoreResponse, cx: &mut QuorumContext<'_>) {
        let (Some(commit), CoreResponse::Batch(copies)) = (self.pending.get_mut(&id), response) else {
            return;
        };
        let failed = copies.iter().filter(|(_, result)| result.is_err());
        for chosen in failed.filter_map(|(index, _)| commit.chosen.get(*index)) {
            cx.rumors.enqueue(cx.env.now.mono, chosen.key.clone(), []);
        }
        commit.copies.extend(copies);
        self.respond_if_flushed(id, cx.node);
    }

    /// Answers the requests of the proposals whose copies have ended.
    fn respond_if_flushed(&mut self, id: u64, node: &mut LocalNode) {
        let Some(commit) = self.pending.get_mut(&id).filter(|commit| commit.is_flushed) else { return };
        for (index, copies) in commit.copies.drain(..) {
            let Some(Chosen { attempt, replies, .. }) = commit.chosen.get_mut(index) else { continue };
            commit.unanswered_count = commit.unanswered_count.saturating_sub(1);
            for reply in replies.drain(..) {
                node.respond(reply, CoreResponse::Decision(Ok(Decision { attempt: *attempt, copies })));
            }
        }
        if commit.unanswered_count == 0 {
            self.pending.remove(&id);
        }
    }

    /// Ends all commits, because this node can no longer complete them.
    pub fn fail_all(&mut self, node: &mut LocalNode) {
        let chosen = std::mem::take(&mut self.pending).into_values().flat_map(|commit| commit.chosen);
        for reply in chosen.flat_map(|chosen| chosen.replies) {
            node.respond(reply, CoreResponse::Decision(Err(DecisionError::OutcomeUnknown)));
        }
    }
}
