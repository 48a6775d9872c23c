//! The state machine: what its caller sees, and in what order things happen.

use std::collections::VecDeque;

use super::by_sketch::{NamingUnits, SketchReceiver, SketchSender};
use super::message::{
    Asked, Bits, FindError, FindMessage, SCAN_ENTRIES, SPANS_A_READ, STEP_FOUND, STEP_SCANNED,
};
use super::plan::{Choice, Method, Plan, Prefer, Width, first_cells};
use crate::sketch::{Field, kept_cells};
use crate::tree::{LEAF_BITS_MAX, LEAF_BITS_MIN, Prefix};
use crate::view::{Frozen, FrozenEntry, Opening, ViewLost};

/// One side of a search for what differs between two frozen views.
///
/// Make one on each side from the two openings, call [`Finder::start`] on each, then pass every message that arrives
/// to [`Finder::handle`]. After any step that says [`Next::Work`] call [`Finder::resume`], before the next message.
/// All calls of one finder must be given the same view, the one whose opening it was made from.
///
/// Each side ends with its own list, in (token, key) order: those of its frozen entries that the other side lacks or
/// has with another digest; by the sketch, all of its frozen entries in units that differ, of which a few may be equal
/// on the other side. Memory is a few times the messages of one turn (4 MiB) and at most some 30 bytes a leaf of the
/// own tree, by the sketch 200, whatever the peer says.
#[derive(Debug)]
pub struct Finder {
    pub(super) mine: Opening,
    pub(super) theirs: Opening,
    pub(super) choice: Option<Choice>,
    pub(super) way: Way,
    /// Whether the peer's first message, or this side's own, has settled the way.
    pub(super) is_way_known: bool,
    pub(super) width: Width,
    pub(super) plan: Plan,
    pub(super) state: State,
    /// What is still open, the same on both sides between turns.
    pub(super) frontier: Frontier,
    /// What this side showed in its last turn, and the number of bits that must answer it.
    pub(super) asked: Vec<Asked>,
    pub(super) asked_bits: usize,
    /// The bits that answer what the peer has shown in its turn, and the ranges among it that differ.
    pub(super) answers: Bits,
    pub(super) found: Vec<Segment>,
    /// Reading still to be done, before anything else.
    pub(super) jobs: VecDeque<Job>,
    /// Depth of what the peer showed last in its turn: it must not go deeper again, for the order of what is found.
    pub(super) turn_depth: Option<u8>,
    pub(super) messages_received: u64,
    pub(super) tags_left: u64,
    pub(super) tags_claimed: u64,
}

/// The way of this search, seen from this side. An initiator walks until it hears otherwise.
#[derive(Debug)]
pub(super) enum Way {
    Walk,
    SendSketch(SketchSender),
    ReceiveSketch(Box<SketchReceiver>),
}

/// The field, and the number of cells that both sides keep, where a search by the sketch is possible.
pub(super) fn sketchable(mine: &Opening, theirs: &Opening, width: Width) -> Option<(Field, usize)> {
    let field = Field::of_leaves(mine.leaf_bits);
    let leaf_bits = mine.leaf_bits.min(theirs.leaf_bits).clamp(LEAF_BITS_MIN, LEAF_BITS_MAX);
    let is_possible = width == Width::Short && Field::of_leaves(theirs.leaf_bits) == field;
    is_possible.then(|| (field, kept_cells(leaf_bits)))
}

/// Whose turn it is. `parts` is the number of messages that the turn has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Receiving {
        parts: u32,
    },
    /// The peer's turn is over; work may be left.
    Received,
    Sending {
        parts: u32,
    },
    /// Nothing more is said; work may be left.
    Ending,
    Over,
}

/// What a step gives its caller.
#[derive(Debug)]
pub struct FindStep {
    /// To be sent to the peer.
    pub message: Option<FindMessage>,
    /// Own frozen entries which the other side lacks or has with another digest; by the sketch, those in units that
    /// differ. Over all steps they rise in (token, key) order; a step has at most 2,048 of them.
    pub differing: Vec<FrozenEntry>,
    /// What to do next.
    pub next: Next,
}

/// What the caller of a [`Finder`] does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Call [`Finder::resume`]: there is more to read, or to say. It may wait until messages have left.
    Work,
    /// Pass the peer's next message to [`Finder::handle`].
    Wait,
    /// The search is over; the peer needs no more from this side than the messages already given.
    Done,
}

impl Finder {
    /// The finder of the side that opened the session. It listens first.
    pub fn initiator(mine: &Opening, theirs: &Opening, width: Width) -> Finder {
        Finder::new(mine, theirs, width, State::Receiving { parts: 0 })
    }

    /// The finder of the side that answered. It chooses the way, as `prefer` says, and speaks first: its first message
    /// can ride behind its own opening. At full width it always walks the tree.
    pub fn responder(mine: &Opening, theirs: &Opening, width: Width, prefer: Prefer) -> Finder {
        let mut finder = Finder::new(mine, theirs, width, State::Sending { parts: 0 });
        finder.choice = Choice::new(mine, theirs, width, prefer);
        finder.is_way_known = true;
        if let Some(Choice { method: Method::Sketch, estimate, .. }) = finder.choice
            && let Some((field, kept)) = sketchable(mine, theirs, width)
        {
            finder.way = Way::SendSketch(SketchSender::new(field, kept, first_cells(estimate, kept)));
        }
        finder
    }

    /// The way this search goes, and why: known to the responder from the beginning, to the initiator once it has heard
    /// the first message. It changes when a sketch does not decode. `None` before that, and where nothing differs.
    pub fn choice(&self) -> Option<Choice> {
        self.choice
    }

    fn new(mine: &Opening, theirs: &Opening, width: Width, first: State) -> Finder {
        let mut jobs = VecDeque::new();
        let nothing_to_say = mine.root == theirs.root || mine.root.is_zero() || theirs.root.is_zero();
        if theirs.root.is_zero() {
            jobs.push_back(Job::Compare(Comparing::everything()));
        }
        let is_one_empty = mine.root != theirs.root && nothing_to_say;
        Finder {
            mine: *mine,
            theirs: *theirs,
            choice: if is_one_empty { Choice::new(mine, theirs, width, Prefer::Auto) } else { None },
            way: Way::Walk,
            is_way_known: false,
            width,
            plan: Plan::new(mine, theirs, width),
            state: if nothing_to_say { State::Ending } else { first },
            frontier: Frontier::new(),
            asked: Vec::new(),
            asked_bits: 0,
            answers: Bits::default(),
            found: Vec::new(),
            jobs,
            turn_depth: None,
            messages_received: 0,
            tags_left: theirs.root.count,
            tags_claimed: theirs.root.count,
        }
    }

    /// The first step on each side. Equal roots end the search here, and an empty side ends it without a message.
    ///
    /// # Errors
    /// As [`Finder::resume`].
    pub fn start(&mut self, frozen: &impl Frozen) -> Result<FindStep, FindError> {
        self.resume(frozen)
    }

    /// Takes in one message of the peer and goes on as far as one step goes.
    ///
    /// # Errors
    /// [`FindError::Busy`] when the last step said [`Next::Work`]; nothing has changed then. All other errors end
    /// the search: the view was lost, or the peer broke the rules, in the way that the error names.
    pub fn handle(&mut self, frozen: &impl Frozen, message: FindMessage) -> Result<FindStep, FindError> {
        let State::Receiving { parts } = self.state else {
            return Err(if self.state == State::Over { FindError::Over } else { FindError::Busy });
        };
        if !self.jobs.is_empty() {
            return Err(FindError::Busy);
        }
        let received = self.receive(frozen, message, parts);
        self.end_on_error(received)?;
        self.resume(frozen)
    }

    /// Goes on as far as one step goes: reads a bounded number of entries, finds a bounded number, makes at most
    /// one message. Harmless when there is nothing to do.
    ///
    /// # Errors
    /// The view was lost or has changed, or the search is over. It ends the search.
    pub fn resume(&mut self, frozen: &impl Frozen) -> Result<FindStep, FindError> {
        let worked = self.work(frozen);
        self.end_on_error(worked)
    }

    fn work(&mut self, frozen: &impl Frozen) -> Result<FindStep, FindError> {
        let mut output = Output::default();
        let mut message = None;
        let next = loop {
            if output.is_full() {
                break Next::Work;
            }
            if let Some(job) = self.jobs.front_mut() {
                if job.step(frozen, self.width, &mut self.answers, &mut output)? {
                    self.jobs.pop_front();
                }
                continue;
            }
            let state = self.state;
            match state {
                // One message a step: what follows it is the next step's.
                State::Sending { .. } if message.is_some() => break Next::Work,
                State::Sending { parts } => message = Some(self.send(frozen, parts)?),
                State::Receiving { .. } => break Next::Wait,
                State::Received if !self.decode(&mut output) => {}
                State::Received => self.take_turn(),
                State::Ending => {
                    self.state = State::Over;
                    break Next::Done;
                }
                State::Over => return Err(FindError::Over),
            }
        };
        Ok(FindStep { message, differing: output.found, next })
    }

    /// The peer's turn has ended and all of it has been looked at.
    fn take_turn(&mut self) {
        self.frontier.put_front(std::mem::take(&mut self.found));
        self.state = State::Sending { parts: 0 };
    }

    fn end_on_error<T>(&mut self, result: Result<T, FindError>) -> Result<T, FindError> {
        if result.is_err() {
            self.state = State::Over;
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
    values: VecDeque<u64>,
    /// The first token of the first range that has not been shown, when a part of it has.
    resume: Option<u64>,
}

/// The first of the open ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Front {
    /// `len` ranges of `bits` bits, found to differ.
    Ranges { bits: u8, len: usize },
    /// The token space from `first` on, of which nothing has been shown yet.
    Fresh { first: u64 },
    /// Nothing is open.
    Empty,
}

/// The tokens of a range that are still open, both ends inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// All open ranges in token order: those found to differ, then what has not been looked at.
/// Depths never rise along it, so lower tokens are always further on.
#[derive(Clone, Debug)]
pub(crate) struct Frontier {
    segments: VecDeque<Segment>,
    fresh: Option<u64>,
}

impl Frontier {
    /// Nothing has been looked at.
    pub(crate) fn new() -> Frontier {
        Frontier { segments: VecDeque::new(), fresh: Some(0) }
    }

    pub(crate) fn front(&self) -> Front {
        match (self.segments.front(), self.fresh) {
            (Some(segment), _) => Front::Ranges { bits: segment.bits, len: segment.values.len() },
            (None, Some(first)) => Front::Fresh { first },
            (None, None) => Front::Empty,
        }
    }

    /// Takes out the `count` fresh ranges of `bits` bits that come next; `None`, with nothing taken, when there are
    /// not as many or the fresh part does not begin at such a range. `bits` lies in 1..=63.
    pub(crate) fn take_fresh(&mut self, bits: u8, count: usize) -> Option<Vec<u64>> {
        let first = self.fresh.filter(|_| self.segments.is_empty() && (1..=63).contains(&bits))?;
        let range = Prefix::of(first, bits);
        let left = (1_u64 << bits) - range.value();
        if range.first_token() != first || count as u64 > left {
            return None;
        }
        let end = range.value() + count as u64;
        self.fresh = Prefix::new(bits, end).map(|next| next.first_token());
        Some((range.value()..end).collect())
    }

    /// Takes the first `count` ranges out of the first segment; `None`, with nothing taken, when it has fewer.
    pub(crate) fn take(&mut self, count: usize) -> Option<Vec<u64>> {
        let segment = self.segments.front_mut().filter(|segment| segment.values.len() >= count)?;
        let taken = segment.values.drain(..count).collect();
        if count > 0 {
            segment.resume = None;
        }
        if segment.values.is_empty() {
            self.segments.pop_front();
        }
        Some(taken)
    }

    /// What is open of the range at `index` of the first segment.
    pub(crate) fn span(&self, index: usize) -> Option<Span> {
        let segment = self.segments.front()?;
        let range = Prefix::new(segment.bits, *segment.values.get(index)?)?;
        let resume = segment.resume.filter(|_| index == 0);
        Some(Span { first: resume.unwrap_or(range.first_token()), last: range.last_token() })
    }

    /// Leaves only what lies above `upto` open of the first range; false, with nothing done, when `upto` is not
    /// inside what is open of it, or nothing would be left.
    pub(crate) fn cut(&mut self, upto: u64) -> bool {
        let inside = self.span(0).is_some_and(|span| span.first <= upto && upto < span.last);
        if let Some(segment) = self.segments.front_mut().filter(|_| inside) {
            segment.resume = upto.checked_add(1);
        }
        inside
    }

    /// Puts ranges found to differ before all that is open. They are given in token order, and lie before it.
    pub(crate) fn put_front(&mut self, found: Vec<Segment>) {
        for segment in found.into_iter().rev().filter(|segment| !segment.values.is_empty()) {
            self.segments.push_front(segment);
        }
    }
}

impl Segment {
    pub(crate) fn new(bits: u8) -> Segment {
        Segment { bits, values: VecDeque::new(), resume: None }
    }

    pub(crate) fn push(&mut self, value: u64) {
        self.values.push_back(value);
    }

    /// Adds a range to the last of `segments`, or to a new one when that is of another depth.
    pub(crate) fn push_to(segments: &mut Vec<Segment>, bits: u8, value: u64) {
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
pub(super) struct Output {
    pub(super) found: Vec<FrozenEntry>,
    pub(super) scanned: usize,
}

impl Output {
    pub(super) fn is_full(&self) -> bool {
        self.found.len() >= STEP_FOUND || self.scanned >= STEP_SCANNED
    }
}

/// Reading to be done before the search goes on.
#[derive(Debug)]
pub(super) enum Job {
    Name(Naming),
    Compare(Comparing),
    Units(NamingUnits),
}

impl Job {
    /// Reads one page. True when the job is done.
    pub(super) fn step(
        &mut self,
        frozen: &impl Frozen,
        width: Width,
        answers: &mut Bits,
        output: &mut Output,
    ) -> Result<bool, FindError> {
        match self {
            Job::Name(naming) => naming.step(frozen, output),
            Job::Units(naming) => naming.step(frozen, output),
            Job::Compare(comparing) => comparing.step(frozen, width, answers, output),
        }
    }
}

/// Reads spans in order, a page of entries at a time.
#[derive(Debug, Default)]
pub(super) struct Pages {
    spans: Vec<(u64, u64)>,
    after: Option<(u64, Box<[u8]>)>,
}

/// What one page had.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Page {
    pub(super) entries: usize,
    pub(super) spans: usize,
    /// All entries of these spans were visited. Otherwise the page ends in the span of the last entry visited, and the
    /// next one must begin with the rest of that span.
    pub(super) is_whole: bool,
}

impl Pages {
    /// Visits the entries of the next spans: the number of the span among them, and the entry.
    pub(super) fn read(
        &mut self,
        frozen: &impl Frozen,
        spans: impl Iterator<Item = Span>,
        mut visit: impl FnMut(usize, (u64, &[u8], u128)),
    ) -> Result<Page, ViewLost> {
        self.spans.clear();
        self.spans.extend(spans.take(SPANS_A_READ).map(|span| (span.first, span.last)));
        let after = self.after.take();
        let after = after.as_ref().map(|(token, key)| (*token, &**key));
        let mut entries = 0;
        frozen.scan_many(&self.spans, after, SCAN_ENTRIES, &mut |number, token, key, digest| {
            entries += 1;
            if entries == SCAN_ENTRIES {
                self.after = Some((token, key.into()));
            }
            visit(number, (token, key, digest));
        })?;
        Ok(Page { entries, spans: self.spans.len(), is_whole: entries < SCAN_ENTRIES })
    }
}

/// A span whose entries' tags were shown to the peer, and where the bits that answer them begin.
#[derive(Debug)]
pub(super) struct Shown {
    pub(super) span: Span,
    pub(super) count: usize,
    pub(super) first_bit: usize,
}

/// Names the entries whose tags the peer did not have. They are read again rather than kept: a turn shows up to a
/// million of them.
#[derive(Debug)]
pub(super) struct Naming {
    shown: Vec<Shown>,
    bits: Bits,
    at: usize,
    seen: usize,
    pages: Pages,
}

impl Naming {
    pub(super) fn new(shown: Vec<Shown>, bits: Bits) -> Naming {
        Naming { shown, bits, at: 0, seen: 0, pages: Pages::default() }
    }

    fn step(&mut self, frozen: &impl Frozen, output: &mut Output) -> Result<bool, FindError> {
        let (shown, bits, found) = (&self.shown, &self.bits, &mut output.found);
        let (at, seen) = (&mut self.at, &mut self.seen);
        let mut as_shown = true;
        let first = *at;
        let spans = shown.iter().skip(first).map(|shown| shown.span);
        let page = self.pages.read(frozen, spans, |number, entry| {
            while *at < first + number {
                as_shown &= shown.get(*at).is_some_and(|shown| shown.count == *seen);
                (*at, *seen) = (*at + 1, 0);
            }
            if shown.get(*at).is_some_and(|shown| bits.get(shown.first_bit + *seen)) {
                found.push((entry.0, entry.1.into(), entry.2));
            }
            *seen += 1;
        })?;
        output.scanned += page.entries + page.spans;
        while page.is_whole && *at < first + page.spans {
            as_shown &= shown.get(*at).is_some_and(|shown| shown.count == *seen);
            (*at, *seen) = (*at + 1, 0);
        }
        if as_shown { Ok(self.at == self.shown.len()) } else { Err(FindError::ViewChanged) }
    }
}

/// Compares the tags that the peer has shown with the own entries in the same spans: names the entries without a
/// tag, and answers with the tags without an entry.
#[derive(Debug)]
pub(super) struct Comparing {
    spans: Vec<(Span, usize)>,
    tags: Vec<u8>,
    at: usize,
    first_tag: usize,
    /// Of the span at `at`, once it has been entered.
    current: SpanTags,
    is_entered: bool,
    pages: Pages,
}

impl Comparing {
    pub(super) fn new(spans: Vec<(Span, usize)>, tags: Vec<u8>) -> Comparing {
        Comparing {
            spans,
            tags,
            at: 0,
            first_tag: 0,
            current: SpanTags::default(),
            is_entered: false,
            pages: Pages::default(),
        }
    }

    /// Compares everything with nothing, which names everything.
    pub(super) fn everything() -> Comparing {
        Comparing::new(vec![(Span { first: 0, last: u64::MAX }, 0)], Vec::new())
    }

    fn step(
        &mut self,
        frozen: &impl Frozen,
        width: Width,
        answers: &mut Bits,
        output: &mut Output,
    ) -> Result<bool, FindError> {
        let (spans, tags, found) = (&self.spans, &self.tags, &mut output.found);
        let (at, first_tag, current) = (&mut self.at, &mut self.first_tag, &mut self.current);
        let mut enter = |current: &mut SpanTags, at: usize| {
            let count = spans.get(at).map_or(0, |(_, count)| *count);
            let bytes = *first_tag * width.tag_bytes()..(*first_tag + count) * width.tag_bytes();
            current.enter(tags.get(bytes).unwrap_or(&[]), width);
            *first_tag += count;
        };
        if !self.is_entered {
            enter(current, *at);
            self.is_entered = true;
        }
        let first = *at;
        let mut pass_to = |current: &mut SpanTags, at: &mut usize, number: usize| {
            while *at < first + number {
                current.leave(answers);
                *at += 1;
                enter(current, *at);
            }
        };
        let page =
            self.pages.read(frozen, spans.iter().skip(first).map(|(span, _)| *span), |number, entry| {
                pass_to(current, at, number);
                if !current.mark(width.tag(entry.2)) {
                    found.push((entry.0, entry.1.into(), entry.2));
                }
            })?;
        if page.is_whole {
            pass_to(current, at, page.spans);
        }
        output.scanned += page.entries + page.spans;
        Ok(self.at == self.spans.len())
    }
}

/// The tags that the peer has shown of one span, and which of them have an entry here.
#[derive(Debug, Default)]
struct SpanTags {
    tags: Vec<u128>,
    has_entry: Vec<bool>,
    /// Where they are many: ascending, each with its place.
    sorted: Vec<(u128, usize)>,
}

impl SpanTags {
    /// More tags than this are looked up in order rather than one by one.
    const FEW: usize = 48;

    fn enter(&mut self, bytes: &[u8], width: Width) {
        self.tags.clear();
        self.tags.extend(bytes.chunks_exact(width.tag_bytes()).map(Width::read_tag));
        self.has_entry.clear();
        self.has_entry.resize(self.tags.len(), false);
        self.sorted.clear();
        if self.tags.len() > SpanTags::FEW {
            self.sorted.extend(self.tags.iter().copied().zip(0..));
            self.sorted.sort_unstable();
        }
    }

    /// Marks every tag equal to this one as having an entry; false when there is none.
    fn mark(&mut self, tag: u128) -> bool {
        let mut found = false;
        if self.sorted.is_empty() {
            for (other, has_entry) in self.tags.iter().zip(&mut self.has_entry) {
                if *other == tag {
                    *has_entry = true;
                    found = true;
                }
            }
            return found;
        }
        let from = self.sorted.partition_point(|(other, _)| *other < tag);
        for (_, place) in self.sorted.iter().skip(from).take_while(|(other, _)| *other == tag) {
            if let Some(has_entry) = self.has_entry.get_mut(*place) {
                *has_entry = true;
            }
            found = true;
        }
        found
    }

    /// A bit for each tag: set when it has no entry.
    fn leave(&mut self, answers: &mut Bits) {
        self.has_entry.drain(..).for_each(|has_entry| answers.push(!has_entry));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fresh_part_is_taken_whole_and_in_order() {
        let mut frontier = Frontier::new();
        assert_eq!(frontier.take_fresh(2, 5), None);
        assert_eq!(frontier.take_fresh(2, 3), Some(vec![0, 1, 2]));
        assert_eq!(frontier.front(), Front::Fresh { first: 3 << 62 });
        assert_eq!(frontier.take_fresh(1, 1), None, "not at a range of one bit");
        assert_eq!(frontier.take_fresh(3, 2), Some(vec![6, 7]));
        assert_eq!(frontier.front(), Front::Empty);
        assert_eq!(frontier.take_fresh(3, 0), None);
    }

    #[test]
    fn a_range_can_be_shown_in_pieces() {
        let mut frontier = Frontier::new();
        frontier.take_fresh(4, 16).unwrap();
        let mut found = Vec::new();
        Segment::push_to(&mut found, 4, 1);
        Segment::push_to(&mut found, 4, 3);
        frontier.put_front(found);
        let whole = frontier.span(0).unwrap();
        assert!(!frontier.cut(whole.last) && !frontier.cut(0));
        assert!(frontier.cut(whole.first));
        assert_eq!(frontier.span(0).unwrap(), Span { first: whole.first + 1, last: whole.last });
        assert!(!frontier.cut(whole.first), "shown already");
        assert_eq!(frontier.take(3), None);
        assert_eq!(frontier.take(1), Some(vec![1]));
        assert_eq!(frontier.span(0).unwrap().first, 3 << 60);
        assert_eq!(frontier.span(1), None);
    }
}
