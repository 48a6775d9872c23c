//! The state machine that runs one side of a diff, with its frontier and its incremental snapshot reads.
//!
//! The two sides alternate *turns* of one or more messages. The *frontier* is the list of token ranges that
//! are still unresolved, and a *span* is a token interval, such as the unresolved part of a range. A
//! *fingerprint* is the digest of one entry, usually truncated. A *unit* is a small token range that the
//! sketch (a rateless IBLT) treats as one item.

use std::collections::VecDeque;

use super::message::{
    Bitmap, DiffError, DiffMessage, ENTRIES_PER_PAGE, PendingQuery, SPANS_PER_PAGE, STEP_DIFFERING_LIMIT,
    STEP_SCAN_LIMIT,
};
use super::plan::{DiffMethod, DigestWidth, MethodChoice, MethodPreference, SearchPlan, initial_cell_count};
use super::sketch_exchange::{CollectUnitsJob, SketchReceiver, SketchSender};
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
/// Each side reports, in (token, key) order, its entries that the peer lacks or has with a different digest.
/// The sketch method reports all entries in the differing units, so a few of them may be identical on the
/// peer.
///
/// Regardless of what the peer sends, memory use is at most a few turns of messages (4 MiB each), plus about
/// 30 bytes per local leaf with the tree method or 200 with the sketch method.
#[derive(Debug)]
pub struct DiffSearch {
    pub(super) local: TreeSummary,
    pub(super) remote: TreeSummary,
    pub(super) choice: Option<MethodChoice>,
    pub(super) mode: SearchMode,
    /// Whether the responder's choice of method is known yet.
    pub(super) is_method_decided: bool,
    pub(super) width: DigestWidth,
    pub(super) plan: SearchPlan,
    pub(super) state: TurnState,
    /// The unresolved ranges. Both sides have the same frontier between turns.
    pub(super) frontier: Frontier,
    /// The queries that this side sent in its last turn.
    pub(super) pending_queries: Vec<PendingQuery>,
    /// The number of bits that the peer's reply to the pending queries must have.
    pub(super) expected_bits: usize,
    /// The reply to the peer's current turn, with one bit per digest or fingerprint received.
    pub(super) mismatches: Bitmap,
    /// The ranges in the peer's current turn whose digests did not match.
    pub(super) differing_ranges: Vec<Segment>,
    /// Pending snapshot reads, which run before any other work.
    pub(super) jobs: VecDeque<ScanJob>,
    /// The depth of the last digests in the peer's current turn. Later messages of the turn must not be
    /// deeper, so that differences are found in token order.
    pub(super) turn_depth: Option<u8>,
    pub(super) messages_received: u64,
    pub(super) fingerprints_remaining: u64,
    pub(super) remote_entry_count: u64,
}

/// This side's role in the current method. An initiator starts in `TreeWalk` and switches if it receives
/// cells.
#[derive(Debug)]
pub(super) enum SearchMode {
    TreeWalk,
    SendSketch(SketchSender),
    ReceiveSketch(Box<SketchReceiver>),
}

/// Returns the sketch's field and the number of cells that both sides have, or `None` if the sketch method is
/// not possible.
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

/// The phase of the current turn. `turn_messages` counts the messages of that turn so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TurnState {
    Receiving {
        turn_messages: u32,
    },
    /// The peer's turn has ended, but processing it may not have finished.
    Processing,
    Sending {
        turn_messages: u32,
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
    /// Up to 2,048 local entries that the peer lacks or has with a different digest. With the sketch method,
    /// these are all entries in the differing units. The entries are in ascending (token, key) order across
    /// all steps.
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
    /// The search is complete. The peer needs only the messages that have already been returned.
    Done,
}

impl DiffSearch {
    /// Creates the search for the side that opened the session. This side waits for the first message.
    pub fn initiator(local: &TreeSummary, remote: &TreeSummary, width: DigestWidth) -> DiffSearch {
        DiffSearch::new(local, remote, width, TurnState::Receiving { turn_messages: 0 })
    }

    /// Creates the search for the side that accepted the session. This side chooses the method according to
    /// `preference`, and sends the first message, which can directly follow its tree summary. A full-width
    /// search always uses the tree method.
    pub fn responder(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        preference: MethodPreference,
    ) -> DiffSearch {
        let mut search = DiffSearch::new(local, remote, width, TurnState::Sending { turn_messages: 0 });
        search.choice = MethodChoice::new(local, remote, width, preference);
        search.is_method_decided = true;
        if let Some(MethodChoice { method: DiffMethod::Sketch, estimate, .. }) = search.choice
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

    /// Returns the method and the reason for it, or `None` if nothing differs. The initiator also returns
    /// `None` until it has received the first message. The method changes to the tree if the sketch does not
    /// decode.
    pub fn choice(&self) -> Option<MethodChoice> {
        self.choice
    }

    fn new(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        initial_state: TurnState,
    ) -> DiffSearch {
        let mut jobs = VecDeque::new();
        let needs_no_messages = local.root == remote.root || local.root.is_zero() || remote.root.is_zero();
        if remote.root.is_zero() {
            jobs.push_back(ScanJob::CompareFingerprints(CompareFingerprintsJob::against_empty_peer()));
        }
        let is_one_side_empty = local.root != remote.root && needs_no_messages;
        DiffSearch {
            local: *local,
            remote: *remote,
            choice: if is_one_side_empty {
                MethodChoice::new(local, remote, width, MethodPreference::Auto)
            } else {
                None
            },
            mode: SearchMode::TreeWalk,
            is_method_decided: false,
            width,
            plan: SearchPlan::new(local, remote, width),
            state: if needs_no_messages { TurnState::Finishing } else { initial_state },
            frontier: Frontier::new(),
            pending_queries: Vec::new(),
            expected_bits: 0,
            mismatches: Bitmap::default(),
            differing_ranges: Vec::new(),
            jobs,
            turn_depth: None,
            messages_received: 0,
            fingerprints_remaining: remote.root.count,
            remote_entry_count: remote.root.count,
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
        let TurnState::Receiving { turn_messages } = self.state else {
            return Err(if self.state == TurnState::Finished {
                DiffError::Finished
            } else {
                DiffError::Busy
            });
        };
        if !self.jobs.is_empty() {
            return Err(DiffError::Busy);
        }
        let result = self.dispatch_message(snapshot, message, turn_messages);
        self.finish_on_error(result)?;
        self.resume(snapshot)
    }

    /// Runs one step, which reads and reports a bounded number of entries and produces at most one message.
    /// It is safe to call while waiting for the peer.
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
                if job.step(snapshot, self.width, &mut self.mismatches, &mut output)? {
                    self.jobs.pop_front();
                }
                continue;
            }
            let state = self.state;
            match state {
                // A step produces at most one message.
                TurnState::Sending { .. } if message.is_some() => break NextAction::Resume,
                TurnState::Sending { turn_messages } => {
                    message = Some(self.next_message(snapshot, turn_messages)?)
                }
                TurnState::Receiving { .. } => break NextAction::Wait,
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
        self.state = TurnState::Sending { turn_messages: 0 };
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
    pub(crate) bits: u8,
    prefixes: VecDeque<u64>,
    /// The token at which the first range resumes, if part of that range has already been covered.
    resume_token: Option<u64>,
}

/// The front of the frontier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrontierHead {
    /// A segment of `len` ranges with prefixes of `bits` bits, whose digests did not match.
    Ranges { bits: u8, len: usize },
    /// The tokens from `first` onward, which have not been compared yet.
    Unexplored { first: u64 },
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
/// The depth never increases along the list, so the search is always deepest at the lowest tokens.
#[derive(Clone, Debug)]
pub(crate) struct Frontier {
    segments: VecDeque<Segment>,
    unexplored: Option<u64>,
}

impl Frontier {
    /// Creates a frontier in which the whole token space is unexplored.
    pub(crate) fn new() -> Frontier {
        Frontier { segments: VecDeque::new(), unexplored: Some(0) }
    }

    pub(crate) fn head(&self) -> FrontierHead {
        match (self.segments.front(), self.unexplored) {
            (Some(segment), _) => FrontierHead::Ranges { bits: segment.bits, len: segment.prefixes.len() },
            (None, Some(first)) => FrontierHead::Unexplored { first },
            (None, None) => FrontierHead::Empty,
        }
    }

    /// Removes the next `count` unexplored ranges with prefixes of `bits` bits, which must be in `1..=63`.
    /// Returns `None`, and removes nothing, if too few remain or the unexplored tokens are not aligned to
    /// such a range.
    pub(crate) fn take_unexplored(&mut self, bits: u8, count: usize) -> Option<Vec<u64>> {
        let first = self.unexplored.filter(|_| self.segments.is_empty() && (1..=63).contains(&bits))?;
        let range = TokenPrefix::containing(first, bits);
        let remaining = (1_u64 << bits) - range.value();
        if range.first_token() != first || count as u64 > remaining {
            return None;
        }
        let end = range.value() + count as u64;
        self.unexplored = TokenPrefix::new(bits, end).map(|next| next.first_token());
        Some((range.value()..end).collect())
    }

    /// Removes the first `count` ranges of the first segment. Returns `None`, and removes nothing, if it has
    /// fewer.
    pub(crate) fn take(&mut self, count: usize) -> Option<Vec<u64>> {
        let segment = self.segments.front_mut().filter(|segment| segment.prefixes.len() >= count)?;
        let taken = segment.prefixes.drain(..count).collect();
        if count > 0 {
            segment.resume_token = None;
        }
        if segment.prefixes.is_empty() {
            self.segments.pop_front();
        }
        Some(taken)
    }

    /// Returns the unresolved part of the range at `index` in the first segment.
    pub(crate) fn span(&self, index: usize) -> Option<TokenSpan> {
        let segment = self.segments.front()?;
        let range = TokenPrefix::new(segment.bits, *segment.prefixes.get(index)?)?;
        let resume_token = segment.resume_token.filter(|_| index == 0);
        Some(TokenSpan { first: resume_token.unwrap_or(range.first_token()), last: range.last_token() })
    }

    /// Resolves the first range up to and including `last_token`. Returns false, and changes nothing, if that
    /// token is outside the range's unresolved part or is its last token.
    pub(crate) fn advance_past(&mut self, last_token: u64) -> bool {
        let is_inside = self.span(0).is_some_and(|span| span.first <= last_token && last_token < span.last);
        if let Some(segment) = self.segments.front_mut().filter(|_| is_inside) {
            segment.resume_token = last_token.checked_add(1);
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
    pub(crate) fn new(bits: u8) -> Segment {
        Segment { bits, prefixes: VecDeque::new(), resume_token: None }
    }

    pub(crate) fn push(&mut self, value: u64) {
        self.prefixes.push_back(value);
    }

    /// Appends a range to the last segment, or starts a new segment if the depth differs.
    pub(crate) fn push_range(segments: &mut Vec<Segment>, bits: u8, value: u64) {
        match segments.last_mut().filter(|last| last.bits == bits) {
            Some(last) => last.push(value),
            None => {
                let mut segment = Segment::new(bits);
                segment.push(value);
                segments.push(segment);
            }
        }
    }
}

/// The differing entries that a step has found, and the amount of reading that it has done.
#[derive(Debug, Default)]
pub(super) struct StepOutput {
    pub(super) differing: Vec<SnapshotEntry>,
    pub(super) scanned: usize,
}

impl StepOutput {
    pub(super) fn is_full(&self) -> bool {
        self.differing.len() >= STEP_DIFFERING_LIMIT || self.scanned >= STEP_SCAN_LIMIT
    }
}

/// A snapshot read that runs in bounded steps and must finish before the search continues.
#[derive(Debug)]
pub(super) enum ScanJob {
    CollectMismatches(CollectMismatchesJob),
    CompareFingerprints(CompareFingerprintsJob),
    CollectUnits(CollectUnitsJob),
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
            ScanJob::CollectUnits(job) => job.step(snapshot, output),
            ScanJob::CompareFingerprints(job) => job.step(snapshot, width, mismatches, output),
        }
    }
}

/// Reads the entries of ascending spans, one page at a time.
#[derive(Debug, Default)]
pub(super) struct PageReader {
    spans: Vec<(u64, u64)>,
    after: Option<(u64, Box<[u8]>)>,
}

/// The numbers of entries and spans in a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageStats {
    pub(super) entries: usize,
    pub(super) spans: usize,
    /// Whether all entries of these spans were visited. If not, the next page must start with the span of the
    /// last visited entry.
    pub(super) is_complete: bool,
}

impl PageReader {
    /// Reads the next page. Passes each entry to `visit`, with the index of its span in `spans`.
    pub(super) fn read_page(
        &mut self,
        snapshot: &impl SnapshotReader,
        spans: impl Iterator<Item = TokenSpan>,
        mut visit: impl FnMut(usize, (u64, &[u8], u128)),
    ) -> Result<PageStats, SnapshotError> {
        self.spans.clear();
        self.spans.extend(spans.take(SPANS_PER_PAGE).map(|span| (span.first, span.last)));
        let after = self.after.take();
        let after = after.as_ref().map(|(token, key)| (*token, &**key));
        let mut entries = 0;
        snapshot.scan_many(
            &self.spans,
            after,
            ENTRIES_PER_PAGE,
            &mut |span_offset, token, key, digest| {
                entries += 1;
                if entries == ENTRIES_PER_PAGE {
                    self.after = Some((token, key.into()));
                }
                visit(span_offset, (token, key, digest));
            },
        )?;
        Ok(PageStats { entries, spans: self.spans.len(), is_complete: entries < ENTRIES_PER_PAGE })
    }
}

/// A span whose fingerprints were sent to the peer, with their count and their offset in the peer's mismatch
/// bitmap.
#[derive(Debug)]
pub(super) struct SentSpan {
    pub(super) span: TokenSpan,
    pub(super) count: usize,
    pub(super) first_bit: usize,
}

/// Reports the local entries whose fingerprints the peer did not have. The entries are read again instead of
/// being kept in memory, because a turn may cover a million of them.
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
        let mut counts_match = true;
        let first_span = *span_index;
        let spans = sent_spans.iter().skip(first_span).map(|sent| sent.span);
        let page = self.reader.read_page(snapshot, spans, |span_offset, entry| {
            while *span_index < first_span + span_offset {
                counts_match &= sent_spans.get(*span_index).is_some_and(|sent| sent.count == *entry_index);
                (*span_index, *entry_index) = (*span_index + 1, 0);
            }
            if sent_spans.get(*span_index).is_some_and(|sent| mismatches.get(sent.first_bit + *entry_index)) {
                differing.push((entry.0, entry.1.into(), entry.2));
            }
            *entry_index += 1;
        })?;
        output.scanned += page.entries + page.spans;
        while page.is_complete && *span_index < first_span + page.spans {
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
    spans: Vec<(TokenSpan, usize)>,
    fingerprints: Vec<u8>,
    span_index: usize,
    fingerprint_offset: usize,
    /// The fingerprints of the span at `span_index`, once `is_span_loaded` is set.
    current: SpanFingerprints,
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
            current: SpanFingerprints::default(),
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
        let (span_index, fingerprint_offset, current) =
            (&mut self.span_index, &mut self.fingerprint_offset, &mut self.current);
        let mut load_span = |current: &mut SpanFingerprints, span_index: usize| {
            let count = spans.get(span_index).map_or(0, |(_, count)| *count);
            let byte_range = *fingerprint_offset * width.fingerprint_bytes()
                ..(*fingerprint_offset + count) * width.fingerprint_bytes();
            current.load(fingerprints.get(byte_range).unwrap_or(&[]), width);
            *fingerprint_offset += count;
        };
        if !self.is_span_loaded {
            load_span(current, *span_index);
            self.is_span_loaded = true;
        }
        let first_span = *span_index;
        let mut advance_to = |current: &mut SpanFingerprints, span_index: &mut usize, span_offset: usize| {
            while *span_index < first_span + span_offset {
                current.flush_mismatches(mismatches);
                *span_index += 1;
                load_span(current, *span_index);
            }
        };
        let page = self.reader.read_page(
            snapshot,
            spans.iter().skip(first_span).map(|(span, _)| *span),
            |span_offset, entry| {
                advance_to(current, span_index, span_offset);
                if !current.mark_present(width.fingerprint(entry.2)) {
                    differing.push((entry.0, entry.1.into(), entry.2));
                }
            },
        )?;
        if page.is_complete {
            advance_to(current, span_index, page.spans);
        }
        output.scanned += page.entries + page.spans;
        Ok(self.span_index == self.spans.len())
    }
}

/// The peer's fingerprints for one span, and whether each matches a local entry.
#[derive(Debug, Default)]
struct SpanFingerprints {
    fingerprints: Vec<u128>,
    has_entry: Vec<bool>,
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
        self.has_entry.clear();
        self.has_entry.resize(self.fingerprints.len(), false);
        self.sorted.clear();
        if self.fingerprints.len() > SpanFingerprints::LINEAR_SEARCH_MAX {
            self.sorted.extend(self.fingerprints.iter().copied().zip(0..));
            self.sorted.sort_unstable();
        }
    }

    /// Marks every equal fingerprint as matched. Returns false if there is none.
    fn mark_present(&mut self, fingerprint: u128) -> bool {
        let mut is_match = false;
        if self.sorted.is_empty() {
            for (other, has_entry) in self.fingerprints.iter().zip(&mut self.has_entry) {
                if *other == fingerprint {
                    *has_entry = true;
                    is_match = true;
                }
            }
            return is_match;
        }
        let start = self.sorted.partition_point(|(other, _)| *other < fingerprint);
        for (_, index) in self.sorted.iter().skip(start).take_while(|(other, _)| *other == fingerprint) {
            if let Some(has_entry) = self.has_entry.get_mut(*index) {
                *has_entry = true;
            }
            is_match = true;
        }
        is_match
    }

    /// Appends one bit per fingerprint, which is set if the fingerprint matched no local entry.
    fn flush_mismatches(&mut self, mismatches: &mut Bitmap) {
        self.has_entry.drain(..).for_each(|has_entry| mismatches.push(!has_entry));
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
        assert_eq!(frontier.head(), FrontierHead::Unexplored { first: 3 << 62 });
        assert_eq!(frontier.take_unexplored(1, 1), None, "not aligned to a one-bit prefix");
        assert_eq!(frontier.take_unexplored(3, 2), Some(vec![6, 7]));
        assert_eq!(frontier.head(), FrontierHead::Empty);
        assert_eq!(frontier.take_unexplored(3, 0), None);
    }

    #[test]
    fn range_can_be_consumed_in_parts() {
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
        assert_eq!(frontier.take(3), None);
        assert_eq!(frontier.take(1), Some(vec![1]));
        assert_eq!(frontier.span(0).unwrap().first, 3 << 60);
        assert_eq!(frontier.span(1), None);
    }
}
