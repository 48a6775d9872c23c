//! Both sides of the tree method, which finds differences by descending the Merkle tree.
//!
//! The *initiator* opens the session, and the *responder* accepts it. The sides alternate *turns* of one or
//! more messages. Each turn replies to the peer's last *query* and sends a new one. A query is a list of
//! digests for the peer to compare with its own, and the reply is a bitmap of the *mismatches*.
//!
//! - A *token* is a key's hash position. A range at depth `bits` holds the tokens that share a prefix of that
//!   many bits.
//! - The *frontier* is the list of unresolved ranges. Comparing digests removes the equal ranges from it.
//!   Tokens that have not been compared at any depth are *unexplored*.
//! - At the leaves, *fingerprints* (entry digests, usually truncated) identify the differing entries.
//! - A *span* is the part of a range whose fingerprints have not been sent yet.
//! - A *page* is one bounded read of the snapshot.
//! - The *plan* sets the depths to compare, and which side sends the fingerprints.
//!
//! The other way to find differences is the sketch method, which sends the *cells* of a rateless IBLT. This
//! file passes the messages of that method to `sketch_exchange`.

use super::message::{
    Blob, ChildRanges, Depth, DiffError, DiffMessage, HEADER_BYTES, MESSAGE_BYTES_MAX, MESSAGES_PER_TURN_MAX,
    MessageBody, PendingQuery, SPANS_PER_PAGE, varint_len,
};
use super::plan::{ChoiceReason, DiffMethod, DigestWidth, FingerprintSender, MethodChoice};
use super::search::{
    CompareFingerprintsJob, DiffSearch, Frontier, FrontierHead, PageReader, ScanJob, SearchMode, Segment,
    TokenSpan, TurnState, shared_sketch_params,
};
use super::sketch_exchange::SketchReceiver;
use crate::snapshot::SnapshotReader;

/// The maximum encoded length of one range's fingerprint count.
const COUNT_BYTES_MAX: usize = 5;

impl DiffSearch {
    /// Returns the next message of this side's turn. `messages_in_turn` is the number already sent in the
    /// turn.
    pub(super) fn next_message(
        &mut self,
        snapshot: &impl SnapshotReader,
        messages_in_turn: u32,
    ) -> Result<DiffMessage, DiffError> {
        match self.mode {
            SearchMode::SendSketch(_) => self.next_cells_message(snapshot, messages_in_turn),
            SearchMode::ReceiveSketch(_) => self.next_sketch_reply(messages_in_turn),
            SearchMode::TreeWalk => self.next_tree_message(snapshot, messages_in_turn),
        }
    }

    fn next_tree_message(
        &mut self,
        snapshot: &impl SnapshotReader,
        messages_in_turn: u32,
    ) -> Result<DiffMessage, DiffError> {
        let mismatches = Blob(std::mem::take(&mut self.mismatches).into_bytes());
        let byte_budget = MESSAGE_BYTES_MAX.saturating_sub(HEADER_BYTES + mismatches.0.len());
        let body = match self.frontier.head() {
            _ if !self.can_query() => MessageBody::Mismatches { mismatches },
            FrontierHead::Ranges { depth: bits, .. } if bits >= self.plan.leaf_bits => {
                let mut batch = self.build_fingerprints(snapshot, byte_budget)?;
                self.add_pending_query(PendingQuery::Fingerprints(batch.spans));
                let counts = std::mem::take(&mut batch.counts);
                MessageBody::Fingerprints {
                    has_more: self.can_continue_turn(messages_in_turn),
                    mismatches,
                    last_token: batch.last_token,
                    counts,
                    fingerprints: Blob(batch.fingerprints),
                }
            }
            _ => {
                let (bits, digests) = self.build_digests(snapshot, byte_budget)?;
                MessageBody::Digests {
                    depth: Depth::new(bits, self.can_continue_turn(messages_in_turn)),
                    mismatches,
                    digests: Blob(digests),
                }
            }
        };
        let ends_search =
            matches!(body, MessageBody::Mismatches { .. }) && self.frontier.head() == FrontierHead::Empty;
        self.state = match &body {
            _ if ends_search => TurnState::Finishing,
            MessageBody::Digests { depth, .. } if depth.has_more() => {
                TurnState::Sending { messages_in_turn: messages_in_turn + 1 }
            }
            MessageBody::Fingerprints { has_more: true, .. } => {
                TurnState::Sending { messages_in_turn: messages_in_turn + 1 }
            }
            _ => TurnState::Receiving { messages_in_turn: 0 },
        };
        self.last_peer_depth_in_turn = None;
        Ok(DiffMessage(body))
    }

    fn can_continue_turn(&self, messages_in_turn: u32) -> bool {
        messages_in_turn + 1 < MESSAGES_PER_TURN_MAX && self.can_query()
    }

    /// Returns whether this side may send a query about the front of the frontier. At the leaves, the plan
    /// may allow only one side to send fingerprints.
    fn can_query(&self) -> bool {
        match self.frontier.head() {
            FrontierHead::Empty => false,
            FrontierHead::Unexplored { .. } => true,
            FrontierHead::Ranges { depth: bits, .. } => {
                bits < self.plan.leaf_bits || self.plan.fingerprint_sender != FingerprintSender::Remote
            }
        }
    }

    /// Removes ranges from the front of the frontier, as many as one message can cover. Returns the depth of
    /// their children and the children's digests.
    fn build_digests(
        &mut self,
        snapshot: &impl SnapshotReader,
        byte_budget: usize,
    ) -> Result<(u8, Vec<u8>), DiffError> {
        let capacity = byte_budget / self.digest_width.digest_bytes();
        let (bits, fanout_bits, parents) = match self.frontier.head() {
            FrontierHead::Unexplored { first_token: first } => {
                let bits = self.plan.start_bits;
                let remaining = (1_u64 << bits) - (first >> (64 - bits));
                (bits, 0, self.frontier.take_unexplored(bits, capacity.min(remaining as usize)))
            }
            FrontierHead::Ranges { depth: parent_bits, len } => {
                let bits = self.plan.next_depth(parent_bits);
                let fanout_bits = bits - parent_bits;
                (bits, fanout_bits, self.frontier.take_ranges(len.min(capacity >> fanout_bits)))
            }
            FrontierHead::Empty => (0, 0, None),
        };
        let children = ChildRanges::new(bits, fanout_bits, parents.unwrap_or_default());
        let mut digests = Vec::with_capacity(children.len() * self.digest_width.digest_bytes());
        for digest in snapshot.ranges(&children.prefixes())? {
            self.digest_width.push_digest(digest, &mut digests);
        }
        self.add_pending_query(PendingQuery::Digests(children));
        Ok((bits, digests))
    }

    /// Removes leaves from the front of the frontier, as many as one message can cover, and returns the
    /// fingerprints of their entries. If the last leaf fits only in part, its remainder stays in the
    /// frontier.
    fn build_fingerprints(
        &mut self,
        snapshot: &impl SnapshotReader,
        byte_budget: usize,
    ) -> Result<FingerprintBatch, DiffError> {
        let mut batch = FingerprintBatch::default();
        let mut digest_page = DigestPage::default();
        let mut complete_span_count = 0;
        while self.frontier.span(complete_span_count).is_some() {
            let spans_read = digest_page.read(snapshot, &self.frontier, complete_span_count)?;
            let spans_added =
                batch.add_complete_spans(&digest_page, spans_read, self.digest_width, byte_budget);
            complete_span_count += spans_added;
            if spans_added == spans_read {
                continue;
            }
            let Some(span) = self.frontier.span(complete_span_count) else { break };
            match batch.add_span_until_full(snapshot, self.digest_width, span, byte_budget)? {
                SpanFit::Complete => complete_span_count += 1,
                SpanFit::UpTo(last_token) => {
                    batch.last_token = Some(last_token);
                    break;
                }
                SpanFit::Nothing { token } if batch.counts.is_empty() => {
                    return Err(DiffError::TooManyTokenCollisions { token });
                }
                SpanFit::Nothing { .. } => break,
            }
        }
        let removed_leaves = self.frontier.take_ranges(complete_span_count);
        let is_last_token_valid =
            batch.last_token.is_none_or(|last_token| self.frontier.advance_past(last_token));
        if removed_leaves.is_none() || !is_last_token_valid {
            Err(DiffError::SnapshotChanged)
        } else {
            Ok(batch)
        }
    }
}

/// One page of entry digests, with the spans that they belong to and the number of entries in each span.
#[derive(Debug, Default)]
struct DigestPage {
    reader: PageReader,
    spans: Vec<TokenSpan>,
    counts: Vec<usize>,
    digests: Vec<u128>,
}

impl DigestPage {
    /// Reads the frontier's spans, starting at `index`. Returns the number of spans that the caller should
    /// try to add: those that were read completely, or only the first if it exceeds a page.
    ///
    /// In the second case, no count is recorded for the span.
    /// [`FingerprintBatch::add_complete_spans`] then adds nothing, and the caller reads the span with
    /// `add_span_until_full`.
    fn read(
        &mut self,
        snapshot: &impl SnapshotReader,
        frontier: &Frontier,
        index: usize,
    ) -> Result<usize, DiffError> {
        self.spans.clear();
        self.spans.extend((index..).map_while(|index| frontier.span(index)).take(SPANS_PER_PAGE));
        self.counts.clear();
        self.counts.resize(self.spans.len(), 0);
        self.digests.clear();
        self.reader = PageReader::default();
        let (counts, digests) = (&mut self.counts, &mut self.digests);
        let mut last_span_index = 0;
        let page =
            self.reader.read_page(snapshot, self.spans.iter().copied(), |span_index, (_, _, digest)| {
                last_span_index = span_index;
                if let Some(count) = counts.get_mut(span_index) {
                    *count += 1;
                }
                digests.push(digest);
            })?;
        if page.is_complete {
            return Ok(page.span_count);
        }
        // The last span may have more entries, so its count is discarded.
        self.counts.truncate(last_span_index);
        Ok(last_span_index.max(1))
    }
}

/// The fingerprints for one message, grouped by span.
#[derive(Debug, Default)]
struct FingerprintBatch {
    spans: Vec<(TokenSpan, usize)>,
    counts: Vec<u32>,
    encoded_counts_len: usize,
    fingerprints: Vec<u8>,
    /// If the last span fit only in part, the last token that the batch covers.
    last_token: Option<u64>,
}

/// The part of a span that fit in a message.
enum SpanFit {
    Complete,
    /// The entries up to and including this token fit.
    UpTo(u64),
    /// Nothing fit. The message has no space even for the entries at `token`, the lowest token in the span.
    Nothing {
        token: u64,
    },
}

impl FingerprintBatch {
    /// Returns the number of additional fingerprints that fit in the message.
    fn remaining_capacity(&self, byte_budget: usize, width: DigestWidth) -> usize {
        let used = self.fingerprints.len() + self.encoded_counts_len + COUNT_BYTES_MAX;
        byte_budget.saturating_sub(used) / width.fingerprint_bytes()
    }

    fn add_span(&mut self, span: TokenSpan, count: usize) {
        self.counts.push(count as u32);
        self.encoded_counts_len += varint_len(count as u64);
        self.spans.push((span, count));
    }

    /// Adds the first `spans_read` spans of the page, stopping at the first that does not fit completely.
    /// Returns the number of spans added.
    fn add_complete_spans(
        &mut self,
        digest_page: &DigestPage,
        spans_read: usize,
        width: DigestWidth,
        byte_budget: usize,
    ) -> usize {
        let mut digests = digest_page.digests.as_slice();
        for (span_index, (span, count)) in
            digest_page.spans.iter().zip(&digest_page.counts).take(spans_read).enumerate()
        {
            let Some((span_digests, rest)) = digests.split_at_checked(*count) else { return span_index };
            if self.remaining_capacity(byte_budget, width) < (*count).max(1) {
                return span_index;
            }
            span_digests.iter().for_each(|digest| width.push_fingerprint(*digest, &mut self.fingerprints));
            self.add_span(*span, *count);
            digests = rest;
        }
        spans_read.min(digest_page.counts.len())
    }

    /// Adds as many of a span's fingerprints as fit, without splitting the entries of one token.
    fn add_span_until_full(
        &mut self,
        snapshot: &impl SnapshotReader,
        width: DigestWidth,
        mut span: TokenSpan,
        byte_budget: usize,
    ) -> Result<SpanFit, DiffError> {
        let capacity = self.remaining_capacity(byte_budget, width);
        if capacity == 0 {
            return Ok(SpanFit::Nothing { token: span.first });
        }
        let len_before = self.fingerprints.len();
        let mut tokens: Vec<u64> = Vec::new();
        let mut overflow_token = None;
        let mut reader = PageReader::default();
        loop {
            let page = reader.read_page(snapshot, std::iter::once(span), |_, (token, _, digest)| {
                if tokens.len() < capacity {
                    tokens.push(token);
                    width.push_fingerprint(digest, &mut self.fingerprints);
                } else {
                    overflow_token.get_or_insert(token);
                }
            })?;
            if page.is_complete || overflow_token.is_some() {
                break;
            }
        }
        let mut fit = SpanFit::Complete;
        if let Some(token) = overflow_token {
            let included_count = tokens.partition_point(|included| *included < token);
            tokens.truncate(included_count);
            self.fingerprints.truncate(len_before + included_count * width.fingerprint_bytes());
            if included_count == 0 {
                return Ok(SpanFit::Nothing { token });
            }
            span.last = token - 1;
            fit = SpanFit::UpTo(span.last);
        }
        self.add_span(span, tokens.len());
        Ok(fit)
    }
}

// The handlers below treat every message from the peer as untrusted input.

impl DiffSearch {
    pub(super) fn dispatch_message(
        &mut self,
        snapshot: &impl SnapshotReader,
        message: DiffMessage,
        messages_in_turn: u32,
    ) -> Result<(), DiffError> {
        self.enforce_message_limits(&message, messages_in_turn)?;
        self.update_mode(&message.0)?;
        let has_more = match message.0 {
            MessageBody::Cells { has_more, cells } => {
                return self.handle_cells(snapshot, has_more, &cells, messages_in_turn);
            }
            body @ (MessageBody::CellsRequest { .. }
            | MessageBody::Units { .. }
            | MessageBody::TreeFallback) => {
                return self.handle_sketch_reply(body);
            }
            MessageBody::Digests { depth, mismatches, digests } => {
                self.handle_mismatches(mismatches)?;
                self.handle_digests(snapshot, depth.bits(), &digests)?;
                depth.has_more()
            }
            MessageBody::Fingerprints { has_more, mismatches, last_token, counts, fingerprints } => {
                self.handle_mismatches(mismatches)?;
                self.handle_fingerprints(last_token, &counts, fingerprints)?;
                has_more
            }
            MessageBody::Mismatches { mismatches } => {
                self.handle_mismatches(mismatches)?;
                return self.handle_reply_without_query(messages_in_turn);
            }
        };
        self.state = if has_more {
            TurnState::Receiving { messages_in_turn: messages_in_turn + 1 }
        } else {
            TurnState::Processing
        };
        Ok(())
    }

    fn enforce_message_limits(
        &mut self,
        message: &DiffMessage,
        messages_in_turn: u32,
    ) -> Result<(), DiffError> {
        let bytes = message.encoded_len();
        if bytes > MESSAGE_BYTES_MAX {
            return Err(DiffError::MessageTooLong { bytes });
        }
        if messages_in_turn >= MESSAGES_PER_TURN_MAX {
            return Err(DiffError::TurnTooLong);
        }
        // The messages of the sketch method have separate limits.
        let is_tree_message = matches!(
            message.0,
            MessageBody::Digests { .. } | MessageBody::Fingerprints { .. } | MessageBody::Mismatches { .. }
        );
        self.tree_messages_received += u64::from(is_tree_message);
        if self.tree_messages_received > self.plan.messages_max {
            return Err(DiffError::TooManyMessages { allowed: self.plan.messages_max });
        }
        Ok(())
    }

    /// Switches between the tree method and the sketch method, based on the type of an incoming message. The
    /// responder's first message selects the method.
    ///
    /// Digests can arrive where cells are expected. This happens if the responder's store has grown, so that
    /// its sketch now computes its cells modulo a larger prime (its `field`). The two sketches are then
    /// incompatible, and the responder has fallen back to the tree method.
    fn update_mode(&mut self, body: &MessageBody) -> Result<(), DiffError> {
        let is_cells = matches!(body, MessageBody::Cells { .. });
        let is_digests = matches!(body, MessageBody::Digests { .. });
        match &self.mode {
            SearchMode::TreeWalk if !self.is_method_decided => {
                self.is_method_decided = true;
                let method = if is_cells { DiffMethod::Sketch } else { DiffMethod::Tree };
                self.method_choice = MethodChoice::from_peer_method(
                    &self.local_summary,
                    &self.remote_summary,
                    self.digest_width,
                    method,
                );
                match shared_sketch_params(&self.local_summary, &self.remote_summary, self.digest_width) {
                    Some((field, cells_max)) if is_cells => {
                        self.mode = SearchMode::ReceiveSketch(Box::new(SketchReceiver::new(
                            field,
                            cells_max,
                            self.local_summary.estimate_diff(&self.remote_summary),
                        )));
                    }
                    _ if is_cells => return Err(DiffError::UnexpectedMessage),
                    _ => {}
                }
            }
            SearchMode::ReceiveSketch(_) if is_digests => self.fall_back_to_tree(ChoiceReason::FieldMismatch),
            SearchMode::SendSketch(_) if is_digests => return Err(DiffError::UnexpectedMessage),
            SearchMode::ReceiveSketch(_) | SearchMode::SendSketch(_)
                if matches!(body, MessageBody::Fingerprints { .. } | MessageBody::Mismatches { .. }) =>
            {
                return Err(DiffError::UnexpectedMessage);
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles the peer's digests of ranges at depth `bits`. These ranges are the children of the ranges at
    /// the front of the frontier.
    fn handle_digests(
        &mut self,
        snapshot: &impl SnapshotReader,
        bits: u8,
        digests: &Blob,
    ) -> Result<(), DiffError> {
        let error = DiffError::InvalidDigests { bytes: digests.0.len() };
        let digest_bytes = self.digest_width.digest_bytes();
        let digest_count = digests.0.len() / digest_bytes;
        if digest_count == 0 || !digests.0.len().is_multiple_of(digest_bytes) {
            return Err(error);
        }
        if bits == 0
            || bits > self.plan.leaf_bits
            || self.last_peer_depth_in_turn.is_some_and(|depth| bits > depth)
        {
            return Err(DiffError::InvalidDepth { bits });
        }
        let children = match self.frontier.head() {
            FrontierHead::Unexplored { .. } => self
                .frontier
                .take_unexplored(bits, digest_count)
                .map(|ranges| ChildRanges::new(bits, 0, ranges)),
            FrontierHead::Ranges { depth: parent_bits, .. } if parent_bits < bits => {
                let fanout_bits = bits - parent_bits;
                let is_aligned = digest_count.is_multiple_of(1 << fanout_bits);
                let parents =
                    if is_aligned { self.frontier.take_ranges(digest_count >> fanout_bits) } else { None };
                parents.map(|parents| ChildRanges::new(bits, fanout_bits, parents))
            }
            FrontierHead::Ranges { .. } => return Err(DiffError::InvalidDepth { bits }),
            FrontierHead::Empty => None,
        };
        self.last_peer_depth_in_turn = Some(bits);
        self.compare_digests(snapshot, &children.ok_or(error)?, &digests.0)
    }

    fn compare_digests(
        &mut self,
        snapshot: &impl SnapshotReader,
        children: &ChildRanges,
        remote_digests: &[u8],
    ) -> Result<(), DiffError> {
        let local_digests = snapshot.ranges(&children.prefixes())?;
        if local_digests.len() != children.len() {
            return Err(DiffError::SnapshotChanged);
        }
        let digest_bytes = self.digest_width.digest_bytes();
        let mut local_bytes = Vec::with_capacity(digest_bytes);
        for ((prefix, local_digest), remote_bytes) in
            children.prefix_values().zip(local_digests).zip(remote_digests.chunks_exact(digest_bytes))
        {
            local_bytes.clear();
            self.digest_width.push_digest(local_digest, &mut local_bytes);
            let differs = local_bytes != remote_bytes;
            self.mismatches.push(differs);
            if differs {
                Segment::push_range(&mut self.differing_ranges, children.depth(), prefix);
            }
        }
        Ok(())
    }

    /// Handles the peer's fingerprints for the ranges at the front of the frontier, which must be leaves.
    fn handle_fingerprints(
        &mut self,
        last_token: Option<u64>,
        counts: &[u32],
        fingerprints: Blob,
    ) -> Result<(), DiffError> {
        let error = || DiffError::InvalidFingerprints { bytes: fingerprints.0.len(), ranges: counts.len() };
        let is_at_leaves = matches!(self.frontier.head(),
            FrontierHead::Ranges { depth: bits, len } if bits == self.plan.leaf_bits && len >= counts.len());
        // Within a turn, all fingerprints must precede the digests. `last_peer_depth_in_turn` is `Some` if
        // the peer has already sent digests in this turn.
        if !is_at_leaves
            || counts.is_empty()
            || self.plan.fingerprint_sender == FingerprintSender::Local
            || self.last_peer_depth_in_turn.is_some()
        {
            return Err(error());
        }
        let fingerprint_count: u64 = counts.iter().map(|count| u64::from(*count)).sum();
        if fingerprint_count.checked_mul(self.digest_width.fingerprint_bytes() as u64)
            != Some(fingerprints.0.len() as u64)
        {
            return Err(error());
        }
        let limit_error = DiffError::TooManyFingerprints { count: self.remote_entry_count };
        self.fingerprints_remaining =
            self.fingerprints_remaining.checked_sub(fingerprint_count).ok_or(limit_error)?;
        let mut spans = Vec::with_capacity(counts.len());
        for (index, count) in counts.iter().enumerate() {
            spans.push((self.frontier.span(index).ok_or_else(error)?, *count as usize));
        }
        let complete_span_count = counts.len() - usize::from(last_token.is_some());
        self.frontier.take_ranges(complete_span_count).ok_or_else(error)?;
        if let (Some(last_token), Some((span, _))) = (last_token, spans.last_mut()) {
            if !self.frontier.advance_past(last_token) {
                return Err(error());
            }
            span.last = last_token;
        }
        self.jobs.push_back(ScanJob::CompareFingerprints(CompareFingerprintsJob::new(spans, fingerprints.0)));
        Ok(())
    }

    /// Handles a reply that contains no new query. Such a reply is valid only if the frontier is empty, or if
    /// this side is the one that must send the fingerprints.
    fn handle_reply_without_query(&mut self, messages_in_turn: u32) -> Result<(), DiffError> {
        let local_sends_fingerprints = self.plan.fingerprint_sender == FingerprintSender::Local
            && matches!(self.frontier.head(), FrontierHead::Ranges { depth: bits, .. } if bits == self.plan.leaf_bits);
        self.state = match self.frontier.head() {
            _ if messages_in_turn > 0 => return Err(DiffError::EndedEarly),
            FrontierHead::Empty => TurnState::Finishing,
            _ if local_sends_fingerprints => TurnState::Processing,
            _ => return Err(DiffError::EndedEarly),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::diff::{DiffStep, MethodPreference, NextAction};
    use crate::tests::support::{StaticStore, digest, token};
    use crate::{RangeDigest, TreeSummary};

    // These tests play a peer that violates the protocol. The search must fail with the matching error.

    // Values for the `has_more` flag, which says whether more messages follow in the same turn.
    const MORE: bool = true;
    const LAST: bool = false;

    fn build_store(key_count: u64, version: u64) -> StaticStore {
        let entry = |key_number: u64| {
            let key: Box<[u8]> = key_number.to_be_bytes().into();
            ((token(&key), key.clone()), digest(&key, version))
        };
        StaticStore::new(&(0..key_count).map(entry).collect(), key_count)
    }

    /// Returns a store of 3,000 keys, whose leaves have 8-bit prefixes.
    fn local_store() -> StaticStore {
        let local = build_store(3_000, 0);
        assert_eq!(local.tree.leaf_bits(), 8);
        local
    }

    fn remote_summary(entry_count: u64) -> TreeSummary {
        TreeSummary {
            root: RangeDigest { count: entry_count, sum: 1 },
            leaf_bits: 8,
            ..TreeSummary::default()
        }
    }

    /// Returns an initiator that is waiting for the first message. Its peer claims to have
    /// `remote_entry_count` entries.
    fn waiting_initiator(local: &StaticStore, remote_entry_count: u64) -> DiffSearch {
        let mut search = DiffSearch::initiator(
            &local.tree_summary().unwrap(),
            &remote_summary(remote_entry_count),
            DigestWidth::Truncated,
        );
        assert_eq!(search.start(local).unwrap().next, NextAction::Wait);
        search
    }

    /// Returns a query at depth `bits`, filled with zeros. The lengths are in bytes, and a digest takes 3.
    fn digests_message(bits: u8, has_more: bool, bitmap_len: usize, digests_len: usize) -> DiffMessage {
        let (mismatches, digests) = (Blob(vec![0; bitmap_len]), Blob(vec![0; digests_len]));
        DiffMessage(MessageBody::Digests { depth: Depth::new(bits, has_more), mismatches, digests })
    }

    /// Returns a query filled with zeros. `fingerprints_len` is in bytes, and a fingerprint takes 4.
    fn fingerprints_message(counts: &[u32], last_token: Option<u64>, fingerprints_len: usize) -> DiffMessage {
        let (mismatches, fingerprints) = (Blob(Vec::new()), Blob(vec![0; fingerprints_len]));
        DiffMessage(MessageBody::Fingerprints {
            has_more: false,
            mismatches,
            last_token,
            counts: counts.to_vec(),
            fingerprints,
        })
    }

    fn mismatches_message(bitmap_len: usize) -> DiffMessage {
        DiffMessage(MessageBody::Mismatches { mismatches: Blob(vec![0; bitmap_len]) })
    }

    /// Delivers a message and resumes the search until no work is left.
    fn deliver(
        search: &mut DiffSearch,
        local: &StaticStore,
        message: DiffMessage,
    ) -> Result<Vec<DiffStep>, DiffError> {
        let mut steps = vec![search.handle_message(local, message)?];
        while steps.last().unwrap().next == NextAction::Resume {
            steps.push(search.resume(local)?);
        }
        Ok(steps)
    }

    /// Returns a bitmap that marks every pending digest and fingerprint as a mismatch.
    fn all_mismatched(search: &DiffSearch) -> Blob {
        let mut bytes = vec![0xFF; search.expected_reply_bits.div_ceil(8)];
        if let Some(last) = bytes.last_mut().filter(|_| !search.expected_reply_bits.is_multiple_of(8)) {
            *last >>= 8 - search.expected_reply_bits % 8;
        }
        Blob(bytes)
    }

    /// Returns a search with all leaves in its frontier and no pending queries.
    fn search_at_leaves(local: &StaticStore, remote_entry_count: u64) -> DiffSearch {
        let mut search = waiting_initiator(local, remote_entry_count);
        deliver(&mut search, local, digests_message(8, LAST, 0, 3 * 256)).unwrap();
        search
    }

    #[test]
    fn each_protocol_violation_returns_its_error() {
        let first_messages = [
            (
                digests_message(8, LAST, 0, MESSAGE_BYTES_MAX),
                DiffError::MessageTooLong { bytes: MESSAGE_BYTES_MAX + 8 },
            ),
            (digests_message(8, LAST, 1, 3), DiffError::InvalidBitmap { bytes: 1, expected_bits: 0 }),
            (digests_message(0, LAST, 0, 3), DiffError::InvalidDepth { bits: 0 }),
            (digests_message(9, LAST, 0, 3), DiffError::InvalidDepth { bits: 9 }),
            (digests_message(127, MORE, 0, 3), DiffError::InvalidDepth { bits: 127 }),
            (digests_message(4, LAST, 0, 0), DiffError::InvalidDigests { bytes: 0 }),
            (digests_message(4, LAST, 0, 4), DiffError::InvalidDigests { bytes: 4 }),
            (digests_message(4, LAST, 0, 51), DiffError::InvalidDigests { bytes: 51 }),
            (fingerprints_message(&[1], None, 4), DiffError::InvalidFingerprints { bytes: 4, ranges: 1 }),
            (mismatches_message(0), DiffError::EndedEarly),
        ];
        for (message, error) in first_messages {
            let local = local_store();
            let mut search = waiting_initiator(&local, 3_000);
            assert_eq!(deliver(&mut search, &local, message.clone()).unwrap_err(), error);
            assert_eq!(deliver(&mut search, &local, message).unwrap_err(), DiffError::Finished);
            assert_eq!(search.resume(&local).unwrap_err(), DiffError::Finished);
        }
    }

    #[test]
    fn rejects_turn_with_invalid_message_sequence_or_too_many_messages() {
        let local = local_store();
        let mut search = waiting_initiator(&local, 3_000);
        deliver(&mut search, &local, digests_message(4, MORE, 0, 3)).unwrap();
        assert_eq!(
            deliver(&mut search, &local, digests_message(5, MORE, 0, 3)).unwrap_err(),
            DiffError::InvalidDepth { bits: 5 }
        );

        let mut search = waiting_initiator(&local, 3_000);
        deliver(&mut search, &local, digests_message(8, MORE, 0, 3)).unwrap();
        let unaligned = deliver(&mut search, &local, digests_message(4, MORE, 0, 3)).unwrap_err();
        assert_eq!(unaligned, DiffError::InvalidDigests { bytes: 3 });

        let mut search = waiting_initiator(&local, 3_000);
        deliver(&mut search, &local, digests_message(4, MORE, 0, 3)).unwrap();
        assert_eq!(deliver(&mut search, &local, mismatches_message(0)).unwrap_err(), DiffError::EndedEarly);

        let mut search = waiting_initiator(&local, 3_000);
        for _ in 0..MESSAGES_PER_TURN_MAX {
            assert_eq!(
                deliver(&mut search, &local, digests_message(8, MORE, 0, 3)).unwrap().last().unwrap().next,
                NextAction::Wait
            );
        }
        assert_eq!(
            deliver(&mut search, &local, digests_message(8, MORE, 0, 3)).unwrap_err(),
            DiffError::TurnTooLong
        );
    }

    #[test]
    fn rejects_fingerprints_that_do_not_match_unresolved_leaves() {
        let local = local_store();
        // The peer claims to have few entries, so the peer must send the fingerprints.
        let cases = [
            (fingerprints_message(&[], None, 0), DiffError::InvalidFingerprints { bytes: 0, ranges: 0 }),
            (fingerprints_message(&[2], None, 4), DiffError::InvalidFingerprints { bytes: 4, ranges: 1 }),
            (
                fingerprints_message(&[1; 257], None, 4 * 257),
                DiffError::InvalidFingerprints { bytes: 4 * 257, ranges: 257 },
            ),
            (
                fingerprints_message(&[u32::MAX; 200], None, 4),
                DiffError::InvalidFingerprints { bytes: 4, ranges: 200 },
            ),
            (fingerprints_message(&[101], None, 404), DiffError::TooManyFingerprints { count: 100 }),
            (
                fingerprints_message(&[1], Some(u64::MAX), 4),
                DiffError::InvalidFingerprints { bytes: 4, ranges: 1 },
            ),
            (
                fingerprints_message(&[1, 1], Some(0), 8),
                DiffError::InvalidFingerprints { bytes: 8, ranges: 2 },
            ),
            (digests_message(8, LAST, 0, 3), DiffError::InvalidDepth { bits: 8 }),
            (mismatches_message(0), DiffError::EndedEarly),
        ];
        for (message, error) in cases {
            let mut search = search_at_leaves(&local, 100);
            assert_eq!(search.frontier.head(), FrontierHead::Ranges { depth: 8, len: 256 });
            assert_eq!(deliver(&mut search, &local, message).unwrap_err(), error);
        }
        // Here this side has far fewer entries and sends the fingerprints, so the peer must reply with a
        // bitmap.
        let small_store = build_store(100, 0);
        let mut remote = remote_summary(1_000_000);
        remote.leaf_bits = 4;
        let mut search =
            DiffSearch::initiator(&small_store.tree_summary().unwrap(), &remote, DigestWidth::Truncated);
        search.start(&small_store).unwrap();
        let steps = deliver(&mut search, &small_store, digests_message(4, LAST, 0, 3 * 16)).unwrap();
        assert!(matches!(steps[0].message, Some(DiffMessage(MessageBody::Fingerprints { .. }))));
        let error = DiffError::InvalidBitmap { bytes: 0, expected_bits: 100 };
        assert_eq!(
            deliver(&mut search, &small_store, fingerprints_message(&[1], None, 4)).unwrap_err(),
            error
        );
    }

    #[test]
    fn rejects_bitmap_with_padding_bits_set() {
        let small_store = build_store(100, 0);
        let mut search = DiffSearch::responder(
            &small_store.tree_summary().unwrap(),
            &remote_summary(100),
            DigestWidth::Truncated,
            MethodPreference::Tree,
        );
        search.start(&small_store).unwrap();
        search.expected_reply_bits = 15;
        let message = DiffMessage(MessageBody::Mismatches { mismatches: Blob(vec![0xFF, 0xFF]) });
        assert_eq!(
            deliver(&mut search, &small_store, message).unwrap_err(),
            DiffError::InvalidBitmap { bytes: 2, expected_bits: 15 }
        );
    }

    /// Each of the peer's messages resolves just one more token. Without the limit on messages, the search
    /// would never finish.
    #[test]
    fn aborts_when_peer_advances_one_token_per_message() {
        let local = local_store();
        let mut search = search_at_leaves(&local, 1_000);
        let mut message_count = 1;
        let error = loop {
            message_count += 1;
            match deliver(&mut search, &local, fingerprints_message(&[0], Some(message_count), 0)) {
                Ok(steps) => {
                    assert!(matches!(&steps[0].message, Some(DiffMessage(MessageBody::Mismatches { .. }))))
                }
                Err(error) => break error,
            }
        };
        assert_eq!(error, DiffError::TooManyMessages { allowed: 64 });
        assert_eq!(message_count, 65);
    }

    /// If the peer flags everything as different, the search reports every entry once, in order, and
    /// terminates.
    #[test]
    fn reports_every_entry_when_peer_flags_all_as_different() {
        let local = local_store();
        let mut search = DiffSearch::responder(
            &local.tree_summary().unwrap(),
            &remote_summary(3_000),
            DigestWidth::Truncated,
            MethodPreference::Tree,
        );
        let mut differing = Vec::new();
        let mut steps = vec![search.start(&local).unwrap()];
        loop {
            differing.extend(steps.iter().flat_map(|step| step.differing.clone()));
            if steps.last().unwrap().next == NextAction::Done {
                break;
            }
            // The peer replies to fingerprints with just a bitmap. Its reply to digests must also contain a
            // new query, in which it claims that all of its ranges are empty.
            let mismatches = all_mismatched(&search);
            let sent_fingerprints =
                matches!(steps.last().unwrap().message, Some(DiffMessage(MessageBody::Fingerprints { .. })));
            let body = match steps.last().unwrap().message {
                _ if sent_fingerprints => MessageBody::Mismatches { mismatches },
                Some(DiffMessage(MessageBody::Digests { depth, .. })) if depth.bits() < 8 => {
                    let digest_count = search.expected_reply_bits << (8 - depth.bits());
                    MessageBody::Digests {
                        depth: Depth::new(8, LAST),
                        mismatches,
                        digests: Blob(vec![0; 3 * digest_count]),
                    }
                }
                _ => MessageBody::Fingerprints {
                    has_more: false,
                    mismatches,
                    last_token: None,
                    counts: vec![0; search.expected_reply_bits],
                    fingerprints: Blob::default(),
                },
            };
            steps = deliver(&mut search, &local, DiffMessage(body)).unwrap();
        }
        assert_eq!(differing, local.entries);
    }

    /// The parameters of a random peer message. If `mismatches` is `None`, the message gets a valid bitmap.
    #[derive(Clone, Debug)]
    struct PeerMessageSpec {
        /// The type of the message: a reply without a query (0), fingerprints (1 or 2), digests of a
        /// plausible length (3), or digests of a random length (4).
        kind: u8,
        bits: u8,
        has_more: bool,
        mismatches: Option<Vec<u8>>,
        last_token: Option<u64>,
        counts: Vec<u32>,
        bytes: Vec<u8>,
    }

    impl PeerMessageSpec {
        fn into_message(self, search: &DiffSearch) -> DiffMessage {
            let mismatches = self.mismatches.map_or_else(|| all_mismatched(search), Blob);
            DiffMessage(match self.kind {
                0 => MessageBody::Mismatches { mismatches },
                1 | 2 => {
                    // The number of fingerprints matches the counts, up to a cap.
                    let fingerprint_count =
                        self.counts.iter().map(|count| *count as usize).sum::<usize>().min(500);
                    let fingerprints =
                        Blob(self.bytes.iter().copied().cycle().take(4 * fingerprint_count).collect());
                    MessageBody::Fingerprints {
                        has_more: self.has_more,
                        mismatches,
                        last_token: self.last_token,
                        counts: self.counts,
                        fingerprints,
                    }
                }
                3 => {
                    let range_count = match search.frontier.head() {
                        FrontierHead::Ranges { depth: bits, len } => len << (self.bits.saturating_sub(bits)),
                        _ => 1 << self.bits,
                    };
                    let digests =
                        Blob(self.bytes.iter().copied().cycle().take(3 * range_count.min(2_000)).collect());
                    MessageBody::Digests { depth: Depth::new(self.bits, self.has_more), mismatches, digests }
                }
                _ => MessageBody::Digests {
                    depth: Depth::new(self.bits, self.has_more),
                    mismatches,
                    digests: Blob(self.bytes),
                },
            })
        }
    }

    fn any_message_spec() -> impl Strategy<Value = PeerMessageSpec> {
        let mismatches = proptest::option::weighted(0.1, vec(any::<u8>(), 0..40));
        let last_token = proptest::option::weighted(0.3, prop_oneof![any::<u64>(), 0..3_u64]);
        let counts = vec(prop_oneof![9 => 0..4_u32, 1 => any::<u32>()], 0..300);
        let bytes = vec(any::<u8>(), 1..64);
        (0..5_u8, 0..10_u8, any::<bool>(), mismatches, last_token, counts, bytes).prop_map(
            |(kind, bits, has_more, mismatches, last_token, counts, bytes)| PeerMessageSpec {
                kind,
                bits,
                has_more,
                mismatches,
                last_token,
                counts,
                bytes,
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(600))]

        #[test]
        fn random_messages_terminate_within_limits(
            specs in vec(any_message_spec(), 1..30),
            remote_entry_count in prop_oneof![Just(0), Just(100), Just(3_000), Just(u64::MAX)],
            leaf_bits in prop_oneof![Just(8_u8), any::<u8>()],
            is_responder in any::<bool>(),
        ) {
            let local = build_store(300, 0);
            let mut remote = remote_summary(remote_entry_count);
            remote.leaf_bits = leaf_bits;
            let local_summary = local.tree_summary().unwrap();
            let mut search = if is_responder {
                DiffSearch::responder(&local_summary, &remote, DigestWidth::Truncated, MethodPreference::Tree)
            } else {
                DiffSearch::initiator(&local_summary, &remote, DigestWidth::Truncated)
            };
            let mut result = search.start(&local);
            let mut differing = Vec::new();
            let mut specs = specs.into_iter();
            let mut step_count = 0;
            while let Ok(step) = result {
                step_count += 1;
                prop_assert!(step_count < 2_000);
                prop_assert!(step.message.is_none_or(|message| message.encoded_len() <= MESSAGE_BYTES_MAX));
                differing.extend(step.differing);
                result = match step.next {
                    NextAction::Resume => search.resume(&local),
                    NextAction::Wait => match specs.next() {
                        Some(spec) => {
                            let message = spec.into_message(&search);
                            search.handle_message(&local, message)
                        }
                        None => break,
                    },
                    NextAction::Done => break,
                };
            }
            // Regardless of the peer's messages, the search reports only local entries, in order and without
            // duplicates.
            prop_assert!(differing.windows(2).all(|pair| (pair[0].0, &pair[0].1) < (pair[1].0, &pair[1].1)));
            prop_assert!(differing.iter().all(|entry| local.entries.contains(entry)));
        }
    }
}
