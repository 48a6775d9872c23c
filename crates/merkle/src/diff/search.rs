//! The state machine: what its caller sees, and in what order things happen.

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

/// One side of a search for what differs between two frozen views.
///
/// Make one on each side from the two openings, call [`DiffSearch::start`] on each, then pass every message that arrives
/// to [`DiffSearch::handle_message`]. After any step that says [`NextAction::Resume`] call [`DiffSearch::resume`], before the next message.
/// All calls of one finder must be given the same view, the one whose opening it was made from.
///
/// Each side ends with its own list, in (token, key) order: those of its frozen entries that the other side lacks or
/// has with another digest; by the sketch, all of its frozen entries in units that differ, of which a few may be equal
/// on the other side. Memory is a few times the messages of one turn (4 MiB) and at most some 30 bytes a leaf of the
/// own tree, by the sketch 200, whatever the peer says.
#[derive(Debug)]
pub struct DiffSearch {
    pub(super) local: TreeSummary,
    pub(super) remote: TreeSummary,
    pub(super) choice: Option<MethodChoice>,
    pub(super) mode: SearchMode,
    /// Whether the peer's first message, or this side's own, has settled the way.
    pub(super) is_method_decided: bool,
    pub(super) width: DigestWidth,
    pub(super) plan: SearchPlan,
    pub(super) state: TurnState,
    /// What is still open, the same on both sides between turns.
    pub(super) frontier: Frontier,
    /// What this side showed in its last turn, and the number of bits that must answer it.
    pub(super) pending_queries: Vec<PendingQuery>,
    pub(super) expected_bits: usize,
    /// The bits that answer what the peer has shown in its turn, and the ranges among it that differ.
    pub(super) mismatches: Bitmap,
    pub(super) differing_ranges: Vec<Segment>,
    /// Reading still to be done, before anything else.
    pub(super) jobs: VecDeque<ScanJob>,
    /// Depth of what the peer showed last in its turn: it must not go deeper again, for the order of what is found.
    pub(super) turn_depth: Option<u8>,
    pub(super) messages_received: u64,
    pub(super) fingerprints_remaining: u64,
    pub(super) remote_entry_count: u64,
}

/// The way of this search, seen from this side. An initiator walks until it hears otherwise.
#[derive(Debug)]
pub(super) enum SearchMode {
    TreeWalk,
    SendSketch(SketchSender),
    ReceiveSketch(Box<SketchReceiver>),
}

/// The field, and the number of cells that both sides keep, where a search by the sketch is possible.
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

/// Whose turn it is. `parts` is the number of messages that the turn has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TurnState {
    Receiving {
        turn_messages: u32,
    },
    /// The peer's turn is over; work may be left.
    Processing,
    Sending {
        turn_messages: u32,
    },
    /// Nothing more is said; work may be left.
    Finishing,
    Finished,
}

/// What a step gives its caller.
#[derive(Debug)]
pub struct DiffStep {
    /// To be sent to the peer.
    pub message: Option<DiffMessage>,
    /// Own frozen entries which the other side lacks or has with another digest; by the sketch, those in units that
    /// differ. Over all steps they rise in (token, key) order; a step has at most 2,048 of them.
    pub differing: Vec<SnapshotEntry>,
    /// What to do next.
    pub next: NextAction,
}

/// What the caller of a [`DiffSearch`] does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// Call [`DiffSearch::resume`]: there is more to read, or to say. It may wait until messages have left.
    Resume,
    /// Pass the peer's next message to [`DiffSearch::handle_message`].
    Wait,
    /// The search is over; the peer needs no more from this side than the messages already given.
    Done,
}

impl DiffSearch {
    /// The finder of the side that opened the session. It listens first.
    pub fn initiator(local: &TreeSummary, remote: &TreeSummary, width: DigestWidth) -> DiffSearch {
        DiffSearch::new(local, remote, width, TurnState::Receiving { turn_messages: 0 })
    }

    /// The finder of the side that answered. It chooses the way, as `prefer` says, and speaks first: its first message
    /// can ride behind its own opening. At full width it always walks the tree.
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

    /// The way this search goes, and why: known to the responder from the beginning, to the initiator once it has heard
    /// the first message. It changes when a sketch does not decode. `None` before that, and where nothing differs.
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

    /// The first step on each side. Equal roots end the search here, and an empty side ends it without a message.
    ///
    /// # Errors
    /// As [`DiffSearch::resume`].
    pub fn start(&mut self, snapshot: &impl SnapshotReader) -> Result<DiffStep, DiffError> {
        self.resume(snapshot)
    }

    /// Takes in one message of the peer and goes on as far as one step goes.
    ///
    /// # Errors
    /// [`DiffError::Busy`] when the last step said [`NextAction::Resume`]; nothing has changed then. All other errors end
    /// the search: the view was lost, or the peer broke the rules, in the way that the error names.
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

    /// Goes on as far as one step goes: reads a bounded number of entries, finds a bounded number, makes at most
    /// one message. Harmless when there is nothing to do.
    ///
    /// # Errors
    /// The view was lost or has changed, or the search is over. It ends the search.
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
                // One message a step: what follows it is the next step's.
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

    /// The peer's turn has ended and all of it has been looked at.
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

// The ranges that are still open. Both sides of a search keep the same ones.

/// Ranges of one depth, in token order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) bits: u8,
    prefixes: VecDeque<u64>,
    /// The first token of the first range that has not been shown, when a part of it has.
    resume_token: Option<u64>,
}

/// The first of the open ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrontierHead {
    /// `len` ranges of `bits` bits, found to differ.
    Ranges { bits: u8, len: usize },
    /// The token space from `first` on, of which nothing has been shown yet.
    Unexplored { first: u64 },
    /// Nothing is open.
    Empty,
}

/// The tokens of a range that are still open, both ends inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenSpan {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// All open ranges in token order: those found to differ, then what has not been looked at.
/// Depths never rise along it, so lower tokens are always further on.
#[derive(Clone, Debug)]
pub(crate) struct Frontier {
    segments: VecDeque<Segment>,
    unexplored: Option<u64>,
}

impl Frontier {
    /// Nothing has been looked at.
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

    /// Takes out the `count` fresh ranges of `bits` bits that come next; `None`, with nothing taken, when there are
    /// not as many or the fresh part does not begin at such a range. `bits` lies in 1..=63.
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

    /// Takes the first `count` ranges out of the first segment; `None`, with nothing taken, when it has fewer.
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

    /// What is open of the range at `index` of the first segment.
    pub(crate) fn span(&self, index: usize) -> Option<TokenSpan> {
        let segment = self.segments.front()?;
        let range = TokenPrefix::new(segment.bits, *segment.prefixes.get(index)?)?;
        let resume_token = segment.resume_token.filter(|_| index == 0);
        Some(TokenSpan { first: resume_token.unwrap_or(range.first_token()), last: range.last_token() })
    }

    /// Leaves only what lies above `upto` open of the first range; false, with nothing done, when `upto` is not
    /// inside what is open of it, or nothing would be left.
    pub(crate) fn advance_past(&mut self, last_token: u64) -> bool {
        let is_inside = self.span(0).is_some_and(|span| span.first <= last_token && last_token < span.last);
        if let Some(segment) = self.segments.front_mut().filter(|_| is_inside) {
            segment.resume_token = last_token.checked_add(1);
        }
        is_inside
    }

    /// Puts ranges found to differ before all that is open. They are given in token order, and lie before it.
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

    /// Adds a range to the last of `segments`, or to a new one when that is of another depth.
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

// Reading entries of the own view, in bounded steps.

/// What one step has found, and how much it has read.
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

/// Reading to be done before the search goes on.
#[derive(Debug)]
pub(super) enum ScanJob {
    CollectMismatches(CollectMismatchesJob),
    CompareFingerprints(CompareFingerprintsJob),
    CollectUnits(CollectUnitsJob),
}

impl ScanJob {
    /// Reads one page. True when the job is done.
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

/// Reads spans in order, a page of entries at a time.
#[derive(Debug, Default)]
pub(super) struct PageReader {
    spans: Vec<(u64, u64)>,
    after: Option<(u64, Box<[u8]>)>,
}

/// What one page had.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageStats {
    pub(super) entries: usize,
    pub(super) spans: usize,
    /// All entries of these spans were visited. Otherwise the page ends in the span of the last entry visited, and the
    /// next one must begin with the rest of that span.
    pub(super) is_complete: bool,
}

impl PageReader {
    /// Visits the entries of the next spans: the number of the span among them, and the entry.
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

/// A span whose entries' tags were shown to the peer, and where the bits that answer them begin.
#[derive(Debug)]
pub(super) struct SentSpan {
    pub(super) span: TokenSpan,
    pub(super) count: usize,
    pub(super) first_bit: usize,
}

/// Names the entries whose tags the peer did not have. They are read again rather than kept: a turn shows up to a
/// million of them.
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

/// Compares the tags that the peer has shown with the own entries in the same spans: names the entries without a
/// tag, and answers with the tags without an entry.
#[derive(Debug)]
pub(super) struct CompareFingerprintsJob {
    spans: Vec<(TokenSpan, usize)>,
    fingerprints: Vec<u8>,
    span_index: usize,
    fingerprint_offset: usize,
    /// Of the span at `at`, once it has been entered.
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

    /// Compares everything with nothing, which names everything.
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

/// The tags that the peer has shown of one span, and which of them have an entry here.
#[derive(Debug, Default)]
struct SpanFingerprints {
    fingerprints: Vec<u128>,
    has_entry: Vec<bool>,
    /// Where they are many: ascending, each with its place.
    sorted: Vec<(u128, usize)>,
}

impl SpanFingerprints {
    /// More tags than this are looked up in order rather than one by one.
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

    /// Marks every tag equal to this one as having an entry; false when there is none.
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

    /// A bit for each tag: set when it has no entry.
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
        assert_eq!(frontier.take_unexplored(1, 1), None, "not at a range of one bit");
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
        assert!(!frontier.advance_past(full_span.first), "shown already");
        assert_eq!(frontier.take(3), None);
        assert_eq!(frontier.take(1), Some(vec![1]));
        assert_eq!(frontier.span(0).unwrap().first, 3 << 60);
        assert_eq!(frontier.span(1), None);
    }
}
