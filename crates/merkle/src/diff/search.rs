//! The state machine that runs one side of a diff: a search for the entries that differ between two stores.
//!
//! The *initiator* opens the session, and the *responder* accepts it. The two sides alternate *turns* of one
//! or more messages. A *step* is one call into the state machine, which does a bounded amount of work. A
//! *tree summary* describes one side's tree, and is exchanged before the diff starts.
//!
//! The *tree method* descends the two Merkle trees. The *sketch method* decodes the differences from a
//! *sketch*, a rateless IBLT of all entries.
//!
//! A *token* is a key's hash position. A *range* is all tokens with a given prefix, and its *depth* is the
//! length of that prefix in bits. The *frontier* is the list of ranges that are still unresolved. A *span* is
//! any interval of tokens, such as the unresolved part of a range.
//!
//! A *query* is a list of range digests or fingerprints for the peer to compare with its own. A *fingerprint*
//! is the digest of one entry, usually truncated. The sketch is an array of *cells*. A *unit* is a small
//! token range that the sketch treats as one item. A *page* is one bounded read of the snapshot.

use std::collections::VecDeque;

use super::message::{
    Bitmap, DIFFERING_ENTRIES_PER_STEP, DiffError, DiffMessage, ENTRIES_PER_PAGE, PendingQuery,
    READS_PER_STEP, SPANS_PER_PAGE,
};
use super::plan::{DiffMethod, DigestWidth, MethodChoice, MethodPreference, SearchPlan, initial_cell_count};
use super::sketch_exchange::{DifferingUnits, ScanUnitsJob, SketchReceiver, SketchSender};
use crate::sketch::{SketchField, sketch_cell_count};
use crate::snapshot::{SnapshotEntry, SnapshotError, SnapshotReader, TreeSummary};
use crate::tree::{LEAF_BITS_MAX, LEAF_BITS_MIN, TokenPrefix};

/// One side of a search for the entries that differ between two snapshots.
///
/// Each side creates a search from the two tree summaries, calls [`DiffSearch::start`], and passes every
/// incoming message to [`DiffSearch::handle_message`]. If a step returns [`NextAction::Resume`], the caller
/// must call [`DiffSearch::resume`] before delivering another message. Every call must receive the snapshot
/// that the local summary came from.
///
/// Each side reports its own entries that are missing or different on the peer, in (token, key) order. The
/// sketch method reports all entries in the differing units, so the peer may already have a few of the
/// reported entries. A caller can also read those units itself: see [`DiffSearch::without_unit_scan`].
///
/// Regardless of what the peer sends, memory use is bounded. A search holds the messages of at most a few
/// turns, with up to 4 MiB per turn. It also needs some memory per leaf of the local tree: about 30 bytes
/// with the tree method, or 200 bytes with the sketch method.
#[derive(Debug)]
pub struct DiffSearch {
    pub(super) local_summary: TreeSummary,
    pub(super) remote_summary: TreeSummary,
    pub(super) method_choice: Option<MethodChoice>,
    pub(super) mode: SearchMode,
    /// Whether the responder's choice of method is known yet.
    pub(super) is_method_decided: bool,
    pub(super) digest_width: DigestWidth,
    pub(super) plan: SearchPlan,
    pub(super) state: TurnState,
    /// The unresolved ranges. Both sides have the same frontier between turns.
    pub(super) frontier: Frontier,
    /// The queries that this side sent in its last turn.
    pub(super) pending_queries: Vec<PendingQuery>,
    /// The number of bits that the peer's reply to the pending queries must have.
    pub(super) expected_reply_bits: usize,
    /// The reply to the peer's current turn, with one bit per digest or fingerprint received.
    pub(super) mismatches: Bitmap,
    /// The ranges in the peer's current turn whose digests did not match.
    pub(super) differing_ranges: Vec<Segment>,
    /// The snapshot reads that are pending. They run before any other work.
    pub(super) jobs: VecDeque<ScanJob>,
    /// The depth of the most recent digests in the peer's current turn. The frontier is ordered from deep to
    /// shallow ranges, so later digests in the turn must not be deeper. Enforcing this rule keeps the
    /// reported differences in token order.
    pub(super) last_peer_depth_in_turn: Option<u8>,
    pub(super) tree_messages_received: u64,
    /// The number of fingerprints that the peer may still send. It may send at most one for each of its
    /// entries.
    pub(super) fingerprints_remaining: u64,
    pub(super) remote_entry_count: u64,
    /// Whether the caller reads the differing units itself. See [`DiffSearch::without_unit_scan`].
    pub(super) defers_unit_scan: bool,
    pub(super) differing_units: Option<DifferingUnits>,
}

/// This side's role in the current diff method. An initiator starts in `TreeWalk`, and switches to
/// `ReceiveSketch` if it receives cells.
#[derive(Debug)]
pub(super) enum SearchMode {
    TreeWalk,
    SendSketch(SketchSender),
    ReceiveSketch(Box<SketchReceiver>),
}

/// Returns the prime field of the sketch's arithmetic, and the number of cells in the smaller of the two
/// sides' sketches. Returns `None` if the sketch method is not possible.
pub(super) fn shared_sketch_params(
    local: &TreeSummary,
    remote: &TreeSummary,
    width: DigestWidth,
) -> Option<(SketchField, usize)> {
    let field = SketchField::for_leaf_bits(local.leaf_bits);
    let leaf_bits = local.leaf_bits.min(remote.leaf_bits).clamp(LEAF_BITS_MIN, LEAF_BITS_MAX);
    let is_possible =
        width == DigestWidth::Truncated && SketchField::for_leaf_bits(remote.leaf_bits) == field;
    is_possible.then(|| (field, sketch_cell_count(leaf_bits)))
}

/// The phase of the current turn. `messages_in_turn` counts the messages of that turn so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TurnState {
    Receiving {
        messages_in_turn: u32,
    },
    /// The peer's turn has ended, and this side is still reading entries or decoding cells before it replies.
    Processing,
    Sending {
        messages_in_turn: u32,
    },
    /// No more messages will be exchanged, but snapshot reads may remain.
    Finishing,
    Finished,
}

/// The result of one step of a search.
#[derive(Debug)]
pub struct DiffStep {
    /// A message to send to the peer.
    pub message: Option<DiffMessage>,
    /// Up to 2,048 local entries that are missing or different on the peer. With the sketch method, these are
    /// all entries in the differing units. The entries are in ascending (token, key) order across all steps.
    pub differing: Vec<SnapshotEntry>,
    pub next: NextAction,
}

/// The action that the caller of a [`DiffSearch`] must take after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// Call [`DiffSearch::resume`], because there is more to read or send. The caller may first wait for
    /// queued messages to be sent.
    Resume,
    /// Pass the peer's next message to [`DiffSearch::handle_message`].
    Wait,
    /// The search is complete. Once the caller has sent the messages that the steps returned, the peer needs
    /// nothing more.
    Done,
}

impl DiffSearch {
    /// Creates the search for the side that opened the session. This side waits for the first message.
    pub fn initiator(local: &TreeSummary, remote: &TreeSummary, width: DigestWidth) -> DiffSearch {
        DiffSearch::new(local, remote, width, TurnState::Receiving { messages_in_turn: 0 })
    }

    /// Creates the search for the side that accepted the session. This side chooses the method according to
    /// `preference` and sends the first message. It can send that message right after its tree summary,
    /// without waiting for the peer. A search that compares untruncated digests always uses the tree method.
    pub fn responder(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        preference: MethodPreference,
    ) -> DiffSearch {
        let mut search = DiffSearch::new(local, remote, width, TurnState::Sending { messages_in_turn: 0 });
        search.method_choice = MethodChoice::new(local, remote, width, preference);
        search.is_method_decided = true;
        if let Some(MethodChoice { method: DiffMethod::Sketch, estimate, .. }) = search.method_choice
            && let Some((field, cells_max)) = shared_sketch_params(local, remote, width)
        {
            search.mode = SearchMode::SendSketch(SketchSender::new(
                field,
                cells_max,
                initial_cell_count(estimate, cells_max),
            ));
        }
        search
    }

    /// Makes the sketch method report no entries. The caller gets their token ranges from
    /// [`DiffSearch::take_differing_units`] instead, and can then read the values in the same pass as the keys.
    #[must_use]
    pub fn without_unit_scan(self) -> DiffSearch {
        DiffSearch { defers_unit_scan: true, ..self }
    }

    /// Returns the units that the caller must scan after the search. Returns `None` if the search has reported
    /// the entries itself.
    pub fn take_differing_units(&mut self) -> Option<DifferingUnits> {
        self.differing_units.take()
    }

    /// Returns the diff method and the reason why it was chosen, or `None` if nothing differs. On the
    /// initiator, this is also `None` until the first message arrives. If the sketch cannot be decoded, the
    /// search switches to the tree method.
    pub fn method_choice(&self) -> Option<MethodChoice> {
        self.method_choice
    }

    fn new(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        initial_state: TurnState,
    ) -> DiffSearch {
        let mut jobs = VecDeque::new();
        // With equal roots or an empty side, the summaries alone determine the result, so no messages are
        // needed.
        let is_result_known = local.root == remote.root || local.root.is_zero() || remote.root.is_zero();
        if remote.root.is_zero() {
            jobs.push_back(ScanJob::CompareFingerprints(CompareFingerprintsJob::against_empty_peer()));
        }
        let is_exactly_one_side_empty = local.root != remote.root && is_result_known;
        DiffSearch {
            local_summary: *local,
            remote_summary: *remote,
            method_choice: if is_exactly_one_side_empty {
                MethodChoice::new(local, remote, width, MethodPreference::Auto)
            } else {
                None
            },
            mode: SearchMode::TreeWalk,
            is_method_decided: false,
            digest_width: width,
            plan: SearchPlan::new(local, remote, width),
            state: if is_result_known { TurnState::Finishing } else { initial_state },
            frontier: Frontier::new(),
            pending_queries: Vec::new(),
            expected_reply_bits: 0,
            mismatches: Bitmap::default(),
            differing_ranges: Vec::new(),
            jobs,
            last_peer_depth_in_turn: None,
            tree_messages_received: 0,
            fingerprints_remaining: remote.root.count,
            remote_entry_count: remote.root.count,
            defers_unit_scan: false,
            differing_units: None,
        }
    }

    /// Runs the first step. If the roots are equal or one side is empty, the search finishes without any
    /// messages.
    ///
    /// # Errors
    /// See [`DiffSearch::resume`].
    pub fn start(&mut self, snapshot: &impl SnapshotReader) -> Result<DiffStep, DiffError> {
        self.resume(snapshot)
    }

    /// Handles a message from the peer and runs one step.
    ///
    /// # Errors
    /// Returns [`DiffError::Busy`], and changes nothing, if the last step returned [`NextAction::Resume`].
    /// Any other error ends the search, and means that the snapshot is unreadable or the peer violated the
    /// protocol.
    pub fn handle_message(
        &mut self,
        snapshot: &impl SnapshotReader,
        message: DiffMessage,
    ) -> Result<DiffStep, DiffError> {
        let TurnState::Receiving { messages_in_turn } = self.state else {
            return Err(if self.state == TurnState::Finished {
                DiffError::Finished
            } else {
                DiffError::Busy
            });
        };
        if !self.jobs.is_empty() {
            return Err(DiffError::Busy);
        }
        let result = self.dispatch_message(snapshot, message, messages_in_turn);
        self.finish_on_error(result)?;
        self.resume(snapshot)
    }

    /// Runs one step, which reads and reports a bounded number of entries and produces at most one message.
    /// The caller may also call this while it waits for the peer.
    ///
    /// # Errors
    /// Returns an error, which ends the search, if the snapshot is unreadable or inconsistent, or if the
    /// search has already finished.
    pub fn resume(&mut self, snapshot: &impl SnapshotReader) -> Result<DiffStep, DiffError> {
        let result = self.run_step(snapshot);
        self.finish_on_error(result)
    }

    fn run_step(&mut self, snapshot: &impl SnapshotReader) -> Result<DiffStep, DiffError> {
        let mut output = StepOutput::default();
        let mut message = None;
        let next = loop {
            if output.is_full() {
                break NextAction::Resume;
            }
            if let Some(job) = self.jobs.front_mut() {
                let is_job_finished =
                    job.step(snapshot, self.digest_width, &mut self.mismatches, &mut output)?;
                if is_job_finished {
                    self.jobs.pop_front();
                }
                continue;
            }
            let state = self.state;
            match state {
                // A step produces at most one message.
                TurnState::Sending { .. } if message.is_some() => break NextAction::Resume,
                TurnState::Sending { messages_in_turn } => {
                    message = Some(self.next_message(snapshot, messages_in_turn)?)
                }
                TurnState::Receiving { .. } => break NextAction::Wait,
                // `decode_step` decodes part of the sketch and returns false while work remains. The loop
                // then repeats.
                TurnState::Processing if !self.decode_step(&mut output) => {}
                TurnState::Processing => self.start_turn(),
                TurnState::Finishing => {
                    self.state = TurnState::Finished;
                    break NextAction::Done;
                }
                TurnState::Finished => return Err(DiffError::Finished),
            }
        };
        Ok(DiffStep { message, differing: output.differing, next })
    }

    /// Starts this side's turn, after the peer's turn has been fully processed.
    fn start_turn(&mut self) {
        self.frontier.prepend(std::mem::take(&mut self.differing_ranges));
        self.state = TurnState::Sending { messages_in_turn: 0 };
    }

    fn finish_on_error<T>(&mut self, result: Result<T, DiffError>) -> Result<T, DiffError> {
        if result.is_err() {
            self.state = TurnState::Finished;
            self.jobs.clear();
        }
        result
    }
}

/// Consecutive frontier ranges of the same depth, in token order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The depth of the ranges.
    pub(crate) depth: u8,
    prefixes: VecDeque<u64>,
    /// If the start of the first range is already resolved, this is the first unresolved token of that range.
    first_unresolved_token: Option<u64>,
}

/// The front of the frontier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrontierHead {
    /// A segment of `len` ranges at `depth`, whose digests did not match.
    Ranges { depth: u8, len: usize },
    /// The tokens from `first_token` onward, which have not been compared yet.
    Unexplored { first_token: u64 },
    /// No ranges remain.
    Empty,
}

/// An inclusive interval of tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenSpan {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// The unresolved ranges in token order: first those with mismatched digests, and then the unexplored tokens.
/// The search descends into the lowest tokens first, so the depth never increases along the list.
#[derive(Clone, Debug)]
pub(crate) struct Frontier {
    segments: VecDeque<Segment>,
    first_unexplored_token: Option<u64>,
}

impl Frontier {
    /// Creates a frontier in which the whole token space is unexplored.
    pub(crate) fn new() -> Frontier {
        Frontier { segments: VecDeque::new(), first_unexplored_token: Some(0) }
    }

    pub(crate) fn head(&self) -> FrontierHead {
        match (self.segments.front(), self.first_unexplored_token) {
            (Some(segment), _) => FrontierHead::Ranges { depth: segment.depth, len: segment.prefixes.len() },
            (None, Some(first)) => FrontierHead::Unexplored { first_token: first },
            (None, None) => FrontierHead::Empty,
        }
    }

    /// Removes the next `count` unexplored ranges at `depth`, which must be in `1..=63`, and returns their
    /// prefixes. Returns `None`, and removes nothing, if mismatched ranges are still ahead of them, if too
    /// few ranges remain, or if the first unexplored token does not start a range at that depth.
    pub(crate) fn take_unexplored(&mut self, depth: u8, count: usize) -> Option<Vec<u64>> {
        let first =
            self.first_unexplored_token.filter(|_| self.segments.is_empty() && (1..=63).contains(&depth))?;
        let range = TokenPrefix::containing(first, depth);
        let remaining = (1_u64 << depth) - range.value();
        if range.first_token() != first || count as u64 > remaining {
            return None;
        }
        let end = range.value() + count as u64;
        self.first_unexplored_token = TokenPrefix::new(depth, end).map(|next| next.first_token());
        Some((range.value()..end).collect())
    }

    /// Removes the first `count` ranges of the first segment, and returns their prefixes. Returns `None`, and
    /// removes nothing, if the segment has fewer ranges.
    pub(crate) fn take_ranges(&mut self, count: usize) -> Option<Vec<u64>> {
        let segment = self.segments.front_mut().filter(|segment| segment.prefixes.len() >= count)?;
        let prefixes = segment.prefixes.drain(..count).collect();
        if count > 0 {
            segment.first_unresolved_token = None;
        }
        if segment.prefixes.is_empty() {
            self.segments.pop_front();
        }
        Some(prefixes)
    }

    /// Returns the unresolved part of the range at `index` in the first segment.
    pub(crate) fn span(&self, index: usize) -> Option<TokenSpan> {
        let segment = self.segments.front()?;
        let range = TokenPrefix::new(segment.depth, *segment.prefixes.get(index)?)?;
        let first = segment.first_unresolved_token.filter(|_| index == 0).unwrap_or(range.first_token());
        Some(TokenSpan { first, last: range.last_token() })
    }

    /// Marks the start of the first range as resolved, up to and including `last_token`. Returns false, and
    /// changes nothing, if `last_token` is outside the unresolved part or would resolve the whole range.
    pub(crate) fn advance_past(&mut self, last_token: u64) -> bool {
        let is_inside = self.span(0).is_some_and(|span| span.first <= last_token && last_token < span.last);
        if let Some(segment) = self.segments.front_mut().filter(|_| is_inside) {
            segment.first_unresolved_token = last_token.checked_add(1);
        }
        is_inside
    }

    /// Inserts mismatched ranges at the front. They must be in token order and precede all existing ranges.
    pub(crate) fn prepend(&mut self, differing_ranges: Vec<Segment>) {
        for segment in differing_ranges.into_iter().rev().filter(|segment| !segment.prefixes.is_empty()) {
            self.segments.push_front(segment);
        }
    }
}

impl Segment {
    pub(crate) fn new(depth: u8) -> Segment {
        Segment { depth, prefixes: VecDeque::new(), first_unresolved_token: None }
    }

    pub(crate) fn push(&mut self, prefix: u64) {
        self.prefixes.push_back(prefix);
    }

    /// Appends a range to the last segment, or starts a new segment if the depth differs.
    pub(crate) fn push_range(segments: &mut Vec<Segment>, depth: u8, prefix: u64) {
        match segments.last_mut().filter(|last| last.depth == depth) {
            Some(last) => last.push(prefix),
            None => {
                let mut segment = Segment::new(depth);
                segment.push(prefix);
                segments.push(segment);
            }
        }
    }
}

/// The differing entries that a step has found, and the amount of reading that it has done.
#[derive(Debug, Default)]
pub(super) struct StepOutput {
    pub(super) differing: Vec<SnapshotEntry>,
    pub(super) read_count: usize,
}

impl StepOutput {
    pub(super) fn is_full(&self) -> bool {
        self.differing.len() >= DIFFERING_ENTRIES_PER_STEP || self.read_count >= READS_PER_STEP
    }
}

/// A snapshot read that runs in bounded steps and must finish before the search continues.
#[derive(Debug)]
pub(super) enum ScanJob {
    CollectMismatches(CollectMismatchesJob),
    CompareFingerprints(CompareFingerprintsJob),
    ScanUnits(ScanUnitsJob),
}

impl ScanJob {
    /// Reads one page. Returns true if the job is finished.
    pub(super) fn step(
        &mut self,
        snapshot: &impl SnapshotReader,
        width: DigestWidth,
        mismatches: &mut Bitmap,
        output: &mut StepOutput,
    ) -> Result<bool, DiffError> {
        match self {
            ScanJob::CollectMismatches(job) => job.step(snapshot, output),
            ScanJob::ScanUnits(job) => job.step(snapshot, output),
            ScanJob::CompareFingerprints(job) => job.step(snapshot, width, mismatches, output),
        }
    }
}

/// Reads the entries of ascending spans, one page at a time.
#[derive(Debug, Default)]
pub(super) struct PageReader {
    spans: Vec<(u64, u64)>,
    /// The token and key of the last entry of the previous page, if that page was full.
    resume_after: Option<(u64, Box<[u8]>)>,
}

/// The numbers of entries and spans in a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageStats {
    pub(super) entry_count: usize,
    pub(super) span_count: usize,
    /// Whether all entries of these spans were visited. If not, the next page must start with the span of the
    /// last visited entry.
    pub(super) is_complete: bool,
}

impl PageReader {
    /// Reads the next page. Calls `visit` for each entry, with the index of the entry's span in `spans` and
    /// the entry as `(token, key, digest)`.
    pub(super) fn read_page(
        &mut self,
        snapshot: &impl SnapshotReader,
        spans: impl Iterator<Item = TokenSpan>,
        mut visit: impl FnMut(usize, (u64, &[u8], u128)),
    ) -> Result<PageStats, SnapshotError> {
        self.spans.clear();
        self.spans.extend(spans.take(SPANS_PER_PAGE).map(|span| (span.first, span.last)));
        let resume_after = self.resume_after.take();
        let resume_after = resume_after.as_ref().map(|(token, key)| (*token, &**key));
        let mut entry_count = 0;
        snapshot.scan_many(
            &self.spans,
            resume_after,
            ENTRIES_PER_PAGE,
            &mut |span_index_in_page, token, key, digest| {
                entry_count += 1;
                if entry_count == ENTRIES_PER_PAGE {
                    self.resume_after = Some((token, key.into()));
                }
                visit(span_index_in_page, (token, key, digest));
            },
        )?;
        Ok(PageStats {
            entry_count,
            span_count: self.spans.len(),
            is_complete: entry_count < ENTRIES_PER_PAGE,
        })
    }
}

/// A span whose `count` fingerprints were sent to the peer. The peer's mismatch bitmap has one bit for each
/// of them, starting at `first_bit`.
#[derive(Debug)]
pub(super) struct SentSpan {
    pub(super) span: TokenSpan,
    pub(super) count: usize,
    pub(super) first_bit: usize,
}

/// Reports the local entries whose fingerprints the peer marked as mismatches. The job reads the entries
/// again, because a turn may cover a million of them, which is too many to keep in memory.
#[derive(Debug)]
pub(super) struct CollectMismatchesJob {
    sent_spans: Vec<SentSpan>,
    mismatches: Bitmap,
    span_index: usize,
    entry_index: usize,
    reader: PageReader,
}

impl CollectMismatchesJob {
    pub(super) fn new(sent_spans: Vec<SentSpan>, mismatches: Bitmap) -> CollectMismatchesJob {
        CollectMismatchesJob {
            sent_spans,
            mismatches,
            span_index: 0,
            entry_index: 0,
            reader: PageReader::default(),
        }
    }

    fn step(&mut self, snapshot: &impl SnapshotReader, output: &mut StepOutput) -> Result<bool, DiffError> {
        let (sent_spans, mismatches, differing) = (&self.sent_spans, &self.mismatches, &mut output.differing);
        let (span_index, entry_index) = (&mut self.span_index, &mut self.entry_index);
        // Bits are matched to entries by position, so each span must have as many entries as when its
        // fingerprints were sent.
        let mut counts_match = true;
        let first_span = *span_index;
        let spans = sent_spans.iter().skip(first_span).map(|sent| sent.span);
        let page = self.reader.read_page(snapshot, spans, |span_index_in_page, (token, key, digest)| {
            while *span_index < first_span + span_index_in_page {
                counts_match &= sent_spans.get(*span_index).is_some_and(|sent| sent.count == *entry_index);
                (*span_index, *entry_index) = (*span_index + 1, 0);
            }
            if sent_spans.get(*span_index).is_some_and(|sent| mismatches.get(sent.first_bit + *entry_index)) {
                differing.push((token, key.into(), digest));
            }
            *entry_index += 1;
        })?;
        output.read_count += page.entry_count + page.span_count;
        while page.is_complete && *span_index < first_span + page.span_count {
            counts_match &= sent_spans.get(*span_index).is_some_and(|sent| sent.count == *entry_index);
            (*span_index, *entry_index) = (*span_index + 1, 0);
        }
        if counts_match {
            Ok(self.span_index == self.sent_spans.len())
        } else {
            Err(DiffError::SnapshotChanged)
        }
    }
}

/// Compares the peer's fingerprints with the local entries in the same spans. Reports local entries that
/// match no fingerprint, and sets a mismatch bit for each fingerprint that matches no local entry.
#[derive(Debug)]
pub(super) struct CompareFingerprintsJob {
    /// Each span, with the number of the peer's fingerprints in it.
    spans: Vec<(TokenSpan, usize)>,
    fingerprints: Vec<u8>,
    span_index: usize,
    fingerprint_offset: usize,
    /// The fingerprints of the span at `span_index`, once `is_span_loaded` is set.
    span_fingerprints: SpanFingerprints,
    is_span_loaded: bool,
    reader: PageReader,
}

impl CompareFingerprintsJob {
    pub(super) fn new(spans: Vec<(TokenSpan, usize)>, fingerprints: Vec<u8>) -> CompareFingerprintsJob {
        CompareFingerprintsJob {
            spans,
            fingerprints,
            span_index: 0,
            fingerprint_offset: 0,
            span_fingerprints: SpanFingerprints::default(),
            is_span_loaded: false,
            reader: PageReader::default(),
        }
    }

    /// Creates a job that reports every local entry, by comparing the whole token space against no
    /// fingerprints.
    pub(super) fn against_empty_peer() -> CompareFingerprintsJob {
        CompareFingerprintsJob::new(vec![(TokenSpan { first: 0, last: u64::MAX }, 0)], Vec::new())
    }

    fn step(
        &mut self,
        snapshot: &impl SnapshotReader,
        width: DigestWidth,
        mismatches: &mut Bitmap,
        output: &mut StepOutput,
    ) -> Result<bool, DiffError> {
        let (spans, fingerprints, differing) = (&self.spans, &self.fingerprints, &mut output.differing);
        let (span_index, fingerprint_offset, span_fingerprints) =
            (&mut self.span_index, &mut self.fingerprint_offset, &mut self.span_fingerprints);
        let mut load_span = |span_fingerprints: &mut SpanFingerprints, span_index: usize| {
            let count = spans.get(span_index).map_or(0, |(_, count)| *count);
            let byte_range = *fingerprint_offset * width.fingerprint_bytes()
                ..(*fingerprint_offset + count) * width.fingerprint_bytes();
            span_fingerprints.load(fingerprints.get(byte_range).unwrap_or(&[]), width);
            *fingerprint_offset += count;
        };
        if !self.is_span_loaded {
            load_span(span_fingerprints, *span_index);
            self.is_span_loaded = true;
        }
        let first_span = *span_index;
        let mut advance_to =
            |span_fingerprints: &mut SpanFingerprints, span_index: &mut usize, span_index_in_page: usize| {
                while *span_index < first_span + span_index_in_page {
                    span_fingerprints.flush_mismatches(mismatches);
                    *span_index += 1;
                    load_span(span_fingerprints, *span_index);
                }
            };
        let page = self.reader.read_page(
            snapshot,
            spans.iter().skip(first_span).map(|(span, _)| *span),
            |span_index_in_page, (token, key, digest)| {
                advance_to(span_fingerprints, span_index, span_index_in_page);
                if !span_fingerprints.mark_matched(width.fingerprint(digest)) {
                    differing.push((token, key.into(), digest));
                }
            },
        )?;
        if page.is_complete {
            advance_to(span_fingerprints, span_index, page.span_count);
        }
        output.read_count += page.entry_count + page.span_count;
        Ok(self.span_index == self.spans.len())
    }
}

/// The peer's fingerprints for one span, and whether each matches a local entry.
#[derive(Debug, Default)]
struct SpanFingerprints {
    fingerprints: Vec<u128>,
    is_matched: Vec<bool>,
    /// The fingerprints in ascending order with their original indices. This is filled only for large spans.
    sorted: Vec<(u128, usize)>,
}

impl SpanFingerprints {
    /// The number of fingerprints above which lookups use binary search.
    const LINEAR_SEARCH_MAX: usize = 48;

    fn load(&mut self, bytes: &[u8], width: DigestWidth) {
        self.fingerprints.clear();
        self.fingerprints
            .extend(bytes.chunks_exact(width.fingerprint_bytes()).map(DigestWidth::read_fingerprint));
        self.is_matched.clear();
        self.is_matched.resize(self.fingerprints.len(), false);
        self.sorted.clear();
        if self.fingerprints.len() > SpanFingerprints::LINEAR_SEARCH_MAX {
            self.sorted.extend(self.fingerprints.iter().copied().zip(0..));
            self.sorted.sort_unstable();
        }
    }

    /// Marks every equal fingerprint as matched. Returns false if there is none.
    fn mark_matched(&mut self, fingerprint: u128) -> bool {
        let mut found_match = false;
        if self.sorted.is_empty() {
            for (other, is_matched) in self.fingerprints.iter().zip(&mut self.is_matched) {
                if *other == fingerprint {
                    *is_matched = true;
                    found_match = true;
                }
            }
            return found_match;
        }
        let start = self.sorted.partition_point(|(other, _)| *other < fingerprint);
        for (_, index) in self.sorted.iter().skip(start).take_while(|(other, _)| *other == fingerprint) {
            if let Some(is_matched) = self.is_matched.get_mut(*index) {
                *is_matched = true;
            }
            found_match = true;
        }
        found_match
    }

    /// Appends one bit per fingerprint, which is set if the fingerprint matched no local entry.
    fn flush_mismatches(&mut self, mismatches: &mut Bitmap) {
        self.is_matched.drain(..).for_each(|is_matched| mismatches.push(!is_matched));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexplored_ranges_are_taken_whole_and_in_order() {
        let mut frontier = Frontier::new();
        assert_eq!(frontier.take_unexplored(2, 5), None);
        assert_eq!(frontier.take_unexplored(2, 3), Some(vec![0, 1, 2]));
        assert_eq!(frontier.head(), FrontierHead::Unexplored { first_token: 3 << 62 });
        assert_eq!(frontier.take_unexplored(1, 1), None, "not aligned to a one-bit prefix");
        assert_eq!(frontier.take_unexplored(3, 2), Some(vec![6, 7]));
        assert_eq!(frontier.head(), FrontierHead::Empty);
        assert_eq!(frontier.take_unexplored(3, 0), None);
    }

    #[test]
    fn range_can_be_resolved_in_parts() {
        let mut frontier = Frontier::new();
        frontier.take_unexplored(4, 16).unwrap();
        let mut differing_ranges = Vec::new();
        Segment::push_range(&mut differing_ranges, 4, 1);
        Segment::push_range(&mut differing_ranges, 4, 3);
        frontier.prepend(differing_ranges);
        let full_span = frontier.span(0).unwrap();
        assert!(!frontier.advance_past(full_span.last) && !frontier.advance_past(0));
        assert!(frontier.advance_past(full_span.first));
        assert_eq!(frontier.span(0).unwrap(), TokenSpan { first: full_span.first + 1, last: full_span.last });
        assert!(!frontier.advance_past(full_span.first), "already resolved");
        assert_eq!(frontier.take_ranges(3), None);
        assert_eq!(frontier.take_ranges(1), Some(vec![1]));
        assert_eq!(frontier.span(0).unwrap().first, 3 << 60);
        assert_eq!(frontier.span(1), None);
    }
}
