//! A search down the tree, both directions: making the messages of one's own turn, and checking and taking in the peer's. Digests
//! narrow down the ranges that differ, and tags name the entries in the leaves. Messages of the sketch are passed on to `by_sketch`.

use super::by_sketch::SketchReceiver;
use super::finder::{Comparing, Finder, Front, Frontier, Job, Pages, Segment, Span, State, Way, sketchable};
use super::message::{
    Asked, Blob, Body, Children, Depth, FindError, FindMessage, HEADER_BYTES, MESSAGE_BYTES_MAX,
    SPANS_A_READ, TURN_PARTS_MAX, varint_bytes,
};
use super::plan::{Choice, Method, Reason, Tagger, Width};
use crate::view::Frozen;

/// Bytes that the number of tags in one range takes at most.
const COUNT_BYTES: usize = 5;

impl Finder {
    /// The next message of the own turn; `parts` is how many it has had.
    pub(super) fn send(&mut self, frozen: &impl Frozen, parts: u32) -> Result<FindMessage, FindError> {
        match self.way {
            Way::SendSketch(_) => self.send_cells(frozen, parts),
            Way::ReceiveSketch(_) => self.send_cells_answer(parts),
            Way::Walk => self.send_walk(frozen, parts),
        }
    }

    fn send_walk(&mut self, frozen: &impl Frozen, parts: u32) -> Result<FindMessage, FindError> {
        let answers = Blob(std::mem::take(&mut self.answers).into_bytes());
        let room = MESSAGE_BYTES_MAX.saturating_sub(HEADER_BYTES + answers.0.len());
        let body = match self.frontier.front() {
            _ if !self.may_ask() => Body::Answers { answers },
            Front::Ranges { bits, .. } if bits >= self.plan.leaf_bits => {
                let mut tags = self.show_tags(frozen, room)?;
                self.remember(Asked::Tags(tags.spans));
                let counts = std::mem::take(&mut tags.counts);
                Body::Tags {
                    more: self.has_more(parts),
                    answers,
                    upto: tags.upto,
                    counts,
                    tags: Blob(tags.tags),
                }
            }
            _ => {
                let (bits, digests) = self.show_digests(frozen, room)?;
                Body::Digests {
                    depth: Depth::new(bits, self.has_more(parts)),
                    answers,
                    digests: Blob(digests),
                }
            }
        };
        let is_end = matches!(body, Body::Answers { .. }) && self.frontier.front() == Front::Empty;
        self.state = match &body {
            _ if is_end => State::Ending,
            Body::Digests { depth, .. } if depth.more() => State::Sending { parts: parts + 1 },
            Body::Tags { more: true, .. } => State::Sending { parts: parts + 1 },
            _ => State::Receiving { parts: 0 },
        };
        self.turn_depth = None;
        Ok(FindMessage(body))
    }

    fn has_more(&self, parts: u32) -> bool {
        parts + 1 < TURN_PARTS_MAX && self.may_ask()
    }

    /// True when something is open that this side may ask about.
    fn may_ask(&self) -> bool {
        match self.frontier.front() {
            Front::Empty => false,
            Front::Fresh { .. } => true,
            Front::Ranges { bits, .. } => bits < self.plan.leaf_bits || self.plan.tagger != Tagger::Peer,
        }
    }

    /// Takes as many open ranges as fit and gives the digests one step under them, with their depth.
    fn show_digests(&mut self, frozen: &impl Frozen, room: usize) -> Result<(u8, Vec<u8>), FindError> {
        let fit = room / self.width.digest_bytes();
        let (bits, spread, parents) = match self.frontier.front() {
            Front::Fresh { first } => {
                let bits = self.plan.start_bits;
                let left = (1_u64 << bits) - (first >> (64 - bits));
                (bits, 0, self.frontier.take_fresh(bits, fit.min(left as usize)))
            }
            Front::Ranges { bits: above, len } => {
                let bits = self.plan.next_bits(above);
                let spread = bits - above;
                (bits, spread, self.frontier.take(len.min(fit >> spread)))
            }
            Front::Empty => (0, 0, None),
        };
        let children = Children::new(bits, spread, parents.unwrap_or_default());
        let mut digests = Vec::with_capacity(children.len() * self.width.digest_bytes());
        for digest in frozen.ranges(&children.prefixes())? {
            self.width.push_digest(digest, &mut digests);
        }
        self.remember(Asked::Digests(children));
        Ok((bits, digests))
    }

    /// Takes as many open leaves as fit, the last one maybe in part, and gives the tags of their entries.
    fn show_tags(&mut self, frozen: &impl Frozen, room: usize) -> Result<ShownTags, FindError> {
        let mut shown = ShownTags::default();
        let mut rows = Rows::default();
        let mut whole = 0;
        while self.frontier.span(whole).is_some() {
            let page = rows.read(frozen, &self.frontier, whole)?;
            let fitted = shown.show_whole(&rows, page, self.width, room);
            whole += fitted;
            if fitted == page {
                continue;
            }
            let Some(span) = self.frontier.span(whole) else { break };
            match shown.show_part(frozen, self.width, span, room)? {
                Fit::Whole => whole += 1,
                Fit::Upto(upto) => {
                    shown.upto = Some(upto);
                    break;
                }
                Fit::None { token } if shown.counts.is_empty() => return Err(FindError::Crowded { token }),
                Fit::None { .. } => break,
            }
        }
        let taken = self.frontier.take(whole);
        let cut = shown.upto.is_none_or(|upto| self.frontier.cut(upto));
        if taken.is_none() || !cut { Err(FindError::ViewChanged) } else { Ok(shown) }
    }
}

/// A page of rows: spans, the number of entries in each, and the digests of all.
#[derive(Debug, Default)]
struct Rows {
    pages: Pages,
    spans: Vec<Span>,
    counts: Vec<usize>,
    digests: Vec<u128>,
}

impl Rows {
    /// Reads the open spans from `index` on. Gives how many were read whole, at least one: a span of more than a page
    /// counts as one, with too few entries, if it is the first; see [`ShownTags::show_whole`].
    fn read(&mut self, frozen: &impl Frozen, frontier: &Frontier, index: usize) -> Result<usize, FindError> {
        self.spans.clear();
        self.spans.extend((index..).map_while(|index| frontier.span(index)).take(SPANS_A_READ));
        self.counts.clear();
        self.counts.resize(self.spans.len(), 0);
        self.digests.clear();
        self.pages = Pages::default();
        let (counts, digests) = (&mut self.counts, &mut self.digests);
        let mut last = 0;
        let page = self.pages.read(frozen, self.spans.iter().copied(), |number, (_, _, digest)| {
            last = number;
            if let Some(count) = counts.get_mut(number) {
                *count += 1;
            }
            digests.push(digest);
        })?;
        if page.is_whole {
            return Ok(page.spans);
        }
        // The last span may go on.
        self.counts.truncate(last);
        Ok(last.max(1))
    }
}

/// Tags of the entries in some spans.
#[derive(Debug, Default)]
struct ShownTags {
    spans: Vec<(Span, usize)>,
    counts: Vec<u32>,
    counts_bytes: usize,
    tags: Vec<u8>,
    upto: Option<u64>,
}

/// How much of a span fitted.
enum Fit {
    Whole,
    /// All of its tokens up to this one.
    Upto(u64),
    /// Nothing: the entries of its first token, this one, are too many.
    None {
        token: u64,
    },
}

impl ShownTags {
    /// Entries whose tags fit beside what is there.
    fn fit(&self, room: usize, width: Width) -> usize {
        let used = self.tags.len() + self.counts_bytes + COUNT_BYTES;
        room.saturating_sub(used) / width.tag_bytes()
    }

    fn add_span(&mut self, span: Span, count: usize) {
        self.counts.push(count as u32);
        self.counts_bytes += varint_bytes(count as u64);
        self.spans.push((span, count));
    }

    /// Adds the tags of the first `page` spans that were read, as many as fit whole, and gives how many did.
    fn show_whole(&mut self, rows: &Rows, page: usize, width: Width, room: usize) -> usize {
        let mut digests = rows.digests.as_slice();
        for (number, (span, count)) in rows.spans.iter().zip(&rows.counts).take(page).enumerate() {
            let Some((own, rest)) = digests.split_at_checked(*count) else { return number };
            if self.fit(room, width) < (*count).max(1) {
                return number;
            }
            own.iter().for_each(|digest| width.push_tag(*digest, &mut self.tags));
            self.add_span(*span, *count);
            digests = rest;
        }
        page.min(rows.counts.len())
    }

    /// Adds the tags of a span's entries if they fit, else of as many whole tokens as fit.
    fn show_part(
        &mut self,
        frozen: &impl Frozen,
        width: Width,
        mut span: Span,
        room: usize,
    ) -> Result<Fit, FindError> {
        let fit = self.fit(room, width);
        if fit == 0 {
            return Ok(Fit::None { token: span.first });
        }
        let tags_before = self.tags.len();
        let mut tokens: Vec<u64> = Vec::new();
        let mut too_many = None;
        let mut pages = Pages::default();
        loop {
            let page = pages.read(frozen, std::iter::once(span), |_, (token, _, digest)| {
                if tokens.len() < fit {
                    tokens.push(token);
                    width.push_tag(digest, &mut self.tags);
                } else {
                    too_many.get_or_insert(token);
                }
            })?;
            if page.is_whole || too_many.is_some() {
                break;
            }
        }
        let mut fitted = Fit::Whole;
        if let Some(token) = too_many {
            let kept = tokens.partition_point(|shown| *shown < token);
            tokens.truncate(kept);
            self.tags.truncate(tags_before + kept * width.tag_bytes());
            if kept == 0 {
                return Ok(Fit::None { token });
            }
            span.last = token - 1;
            fitted = Fit::Upto(span.last);
        }
        self.add_span(span, tokens.len());
        Ok(fitted)
    }
}

// Taking in a message of the peer. Nothing in it is believed.

impl Finder {
    pub(super) fn receive(
        &mut self,
        frozen: &impl Frozen,
        message: FindMessage,
        parts: u32,
    ) -> Result<(), FindError> {
        self.count_message(&message, parts)?;
        self.receive_way(&message.0)?;
        let more = match message.0 {
            Body::Cells { more, cells } => return self.receive_cells(frozen, more, &cells, parts),
            body @ (Body::More { .. } | Body::Units { .. } | Body::Walk) => {
                return self.receive_cells_answer(body);
            }
            Body::Digests { depth, answers, digests } => {
                self.take_answers(answers)?;
                self.receive_digests(frozen, depth.bits(), &digests)?;
                depth.more()
            }
            Body::Tags { more, answers, upto, counts, tags } => {
                self.take_answers(answers)?;
                self.receive_tags(upto, &counts, tags)?;
                more
            }
            Body::Answers { answers } => {
                self.take_answers(answers)?;
                return self.receive_answers_only(parts);
            }
        };
        self.state = if more { State::Receiving { parts: parts + 1 } } else { State::Received };
        Ok(())
    }

    fn count_message(&mut self, message: &FindMessage, parts: u32) -> Result<(), FindError> {
        let bytes = message.bytes();
        if bytes > MESSAGE_BYTES_MAX {
            return Err(FindError::MessageTooLong { bytes });
        }
        if parts >= TURN_PARTS_MAX {
            return Err(FindError::TurnTooLong);
        }
        // The messages of the sketch have bounds of their own.
        let is_walk = matches!(message.0, Body::Digests { .. } | Body::Tags { .. } | Body::Answers { .. });
        self.messages_received += u64::from(is_walk);
        if self.messages_received > self.plan.messages_max {
            return Err(FindError::TooManyMessages { allowed: self.plan.messages_max });
        }
        Ok(())
    }

    /// The first message that an initiator hears tells the way. A message of the walk ends a search by the sketch, if
    /// the peer was to give cells: it could not read them any more.
    fn receive_way(&mut self, body: &Body) -> Result<(), FindError> {
        let is_cells = matches!(body, Body::Cells { .. });
        let is_walk = matches!(body, Body::Digests { .. });
        match &self.way {
            Way::Walk if !self.is_way_known => {
                self.is_way_known = true;
                let method = if is_cells { Method::Sketch } else { Method::Tree };
                self.choice = Choice::received(&self.mine, &self.theirs, self.width, method);
                match sketchable(&self.mine, &self.theirs, self.width) {
                    Some((field, kept)) if is_cells => {
                        self.way = Way::ReceiveSketch(Box::new(SketchReceiver::new(
                            field,
                            kept,
                            self.mine.differing_estimate(&self.theirs),
                        )));
                    }
                    _ if is_cells => return Err(FindError::OutOfPlace),
                    _ => {}
                }
            }
            Way::ReceiveSketch(_) if is_walk => self.walk_instead(Reason::FieldsDiffer),
            Way::SendSketch(_) if is_walk => return Err(FindError::OutOfPlace),
            Way::ReceiveSketch(_) | Way::SendSketch(_)
                if matches!(body, Body::Tags { .. } | Body::Answers { .. }) =>
            {
                return Err(FindError::OutOfPlace);
            }
            _ => {}
        }
        Ok(())
    }

    /// The peer's digests of the ranges of `bits` bits under the first open ones.
    fn receive_digests(&mut self, frozen: &impl Frozen, bits: u8, digests: &Blob) -> Result<(), FindError> {
        let wrong = FindError::WrongDigests { bytes: digests.0.len() };
        let width = self.width.digest_bytes();
        let shown = digests.0.len() / width;
        if shown == 0 || !digests.0.len().is_multiple_of(width) {
            return Err(wrong);
        }
        if bits == 0 || bits > self.plan.leaf_bits || self.turn_depth.is_some_and(|depth| bits > depth) {
            return Err(FindError::WrongDepth { bits });
        }
        let children = match self.frontier.front() {
            Front::Fresh { .. } => {
                self.frontier.take_fresh(bits, shown).map(|ranges| Children::new(bits, 0, ranges))
            }
            Front::Ranges { bits: above, .. } if above < bits => {
                let spread = bits - above;
                let whole = shown.is_multiple_of(1 << spread);
                let parents = if whole { self.frontier.take(shown >> spread) } else { None };
                parents.map(|parents| Children::new(bits, spread, parents))
            }
            Front::Ranges { .. } => return Err(FindError::WrongDepth { bits }),
            Front::Empty => None,
        };
        self.turn_depth = Some(bits);
        self.compare_digests(frozen, &children.ok_or(wrong)?, &digests.0)
    }

    fn compare_digests(
        &mut self,
        frozen: &impl Frozen,
        children: &Children,
        theirs: &[u8],
    ) -> Result<(), FindError> {
        let own = frozen.ranges(&children.prefixes())?;
        if own.len() != children.len() {
            return Err(FindError::ViewChanged);
        }
        let width = self.width.digest_bytes();
        let mut mine = Vec::with_capacity(width);
        for ((value, own), theirs) in children.values().zip(own).zip(theirs.chunks_exact(width)) {
            mine.clear();
            self.width.push_digest(own, &mut mine);
            let differs = mine != theirs;
            self.answers.push(differs);
            if differs {
                Segment::push_to(&mut self.found, children.bits(), value);
            }
        }
        Ok(())
    }

    /// The peer's tags of the entries in the first open ranges, which must be leaves.
    fn receive_tags(&mut self, upto: Option<u64>, counts: &[u32], tags: Blob) -> Result<(), FindError> {
        let wrong = || FindError::WrongTags { bytes: tags.0.len(), ranges: counts.len() };
        let at_leaves = matches!(self.frontier.front(),
            Front::Ranges { bits, len } if bits == self.plan.leaf_bits && len >= counts.len());
        if !at_leaves || counts.is_empty() || self.plan.tagger == Tagger::Me || self.turn_depth.is_some() {
            return Err(wrong());
        }
        let shown: u64 = counts.iter().map(|count| u64::from(*count)).sum();
        if shown.checked_mul(self.width.tag_bytes() as u64) != Some(tags.0.len() as u64) {
            return Err(wrong());
        }
        let too_many = FindError::TooManyTags { count: self.tags_claimed };
        self.tags_left = self.tags_left.checked_sub(shown).ok_or(too_many)?;
        let mut spans = Vec::with_capacity(counts.len());
        for (index, count) in counts.iter().enumerate() {
            spans.push((self.frontier.span(index).ok_or_else(wrong)?, *count as usize));
        }
        let whole = counts.len() - usize::from(upto.is_some());
        self.frontier.take(whole).ok_or_else(wrong)?;
        if let (Some(upto), Some((span, _))) = (upto, spans.last_mut()) {
            if !self.frontier.cut(upto) {
                return Err(wrong());
            }
            span.last = upto;
        }
        self.jobs.push_back(Job::Compare(Comparing::new(spans, tags.0)));
        Ok(())
    }

    /// The peer asks nothing: either nothing is open, or this side is to show its tags.
    fn receive_answers_only(&mut self, parts: u32) -> Result<(), FindError> {
        let leaves_are_mine = self.plan.tagger == Tagger::Me
            && matches!(self.frontier.front(), Front::Ranges { bits, .. } if bits == self.plan.leaf_bits);
        self.state = match self.frontier.front() {
            _ if parts > 0 => return Err(FindError::EndedEarly),
            Front::Empty => State::Ending,
            _ if leaves_are_mine => State::Received,
            _ => return Err(FindError::EndedEarly),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::find::{FindStep, Next, Prefer};
    use crate::support::{Still, digest, token};
    use crate::{Opening, RangeDigest};

    // A peer that breaks every rule there is: the search ends with the name of the rule, and nothing else happens.

    fn still(keys: u64, version: u64) -> Still {
        let entry = |number: u64| {
            let key: Box<[u8]> = number.to_be_bytes().into();
            ((token(&key), key.clone()), digest(&key, version))
        };
        Still::new(&(0..keys).map(entry).collect(), keys)
    }

    /// A store of 3,000 keys, with leaves of 8 bits, and what a peer with about as many says of itself.
    fn mine() -> Still {
        let mine = still(3_000, 0);
        assert_eq!(mine.tree.leaf_bits(), 8);
        mine
    }

    fn theirs(count: u64) -> Opening {
        Opening { root: RangeDigest { count, sum: 1 }, leaf_bits: 8, ..Opening::default() }
    }

    /// A finder that waits for the first message of a peer that claims to hold `count` entries.
    fn waiting(mine: &Still, count: u64) -> Finder {
        let mut finder = Finder::initiator(&mine.opening().unwrap(), &theirs(count), Width::Short);
        assert_eq!(finder.start(mine).unwrap().next, Next::Wait);
        finder
    }

    fn digests(bits: u8, more: bool, answers: usize, digests: usize) -> FindMessage {
        let (answers, digests) = (Blob(vec![0; answers]), Blob(vec![0; digests]));
        FindMessage(Body::Digests { depth: Depth::new(bits, more), answers, digests })
    }

    fn tags(counts: &[u32], upto: Option<u64>, tags: usize) -> FindMessage {
        let (answers, tags) = (Blob(Vec::new()), Blob(vec![0; tags]));
        FindMessage(Body::Tags { more: false, answers, upto, counts: counts.to_vec(), tags })
    }

    fn silence(answers: usize) -> FindMessage {
        FindMessage(Body::Answers { answers: Blob(vec![0; answers]) })
    }

    /// Passes a message and goes on until there is no work left.
    fn pass(finder: &mut Finder, mine: &Still, message: FindMessage) -> Result<Vec<FindStep>, FindError> {
        let mut steps = vec![finder.handle(mine, message)?];
        while steps.last().unwrap().next == Next::Work {
            steps.push(finder.resume(mine)?);
        }
        Ok(steps)
    }

    /// Answers that say of everything that was asked that it differs.
    fn all_differ(finder: &Finder) -> Blob {
        let mut bytes = vec![0xFF; finder.asked_bits.div_ceil(8)];
        if let Some(last) = bytes.last_mut().filter(|_| !finder.asked_bits.is_multiple_of(8)) {
            *last >>= 8 - finder.asked_bits % 8;
        }
        Blob(bytes)
    }

    /// A finder that waits with all leaves open and nothing owed to it.
    fn at_leaves(mine: &Still, count: u64) -> Finder {
        let mut finder = waiting(mine, count);
        pass(&mut finder, mine, digests(8, false, 0, 3 * 256)).unwrap();
        finder
    }

    #[test]
    fn each_broken_rule_is_named() {
        let first_messages = [
            (
                digests(8, false, 0, MESSAGE_BYTES_MAX),
                FindError::MessageTooLong { bytes: MESSAGE_BYTES_MAX + 8 },
            ),
            (digests(8, false, 1, 3), FindError::WrongAnswers { bytes: 1, asked: 0 }),
            (digests(0, false, 0, 3), FindError::WrongDepth { bits: 0 }),
            (digests(9, false, 0, 3), FindError::WrongDepth { bits: 9 }),
            (digests(127, true, 0, 3), FindError::WrongDepth { bits: 127 }),
            (digests(4, false, 0, 0), FindError::WrongDigests { bytes: 0 }),
            (digests(4, false, 0, 4), FindError::WrongDigests { bytes: 4 }),
            (digests(4, false, 0, 51), FindError::WrongDigests { bytes: 51 }),
            (tags(&[1], None, 4), FindError::WrongTags { bytes: 4, ranges: 1 }),
            (silence(0), FindError::EndedEarly),
        ];
        for (message, error) in first_messages {
            let mine = mine();
            let mut finder = waiting(&mine, 3_000);
            assert_eq!(pass(&mut finder, &mine, message.clone()).unwrap_err(), error);
            assert_eq!(pass(&mut finder, &mine, message).unwrap_err(), FindError::Over);
            assert_eq!(finder.resume(&mine).unwrap_err(), FindError::Over);
        }
    }

    #[test]
    fn a_turn_may_not_go_deeper_again_nor_too_long() {
        let mine = mine();
        let mut finder = waiting(&mine, 3_000);
        pass(&mut finder, &mine, digests(4, true, 0, 3)).unwrap();
        assert_eq!(
            pass(&mut finder, &mine, digests(5, true, 0, 3)).unwrap_err(),
            FindError::WrongDepth { bits: 5 }
        );

        let mut finder = waiting(&mine, 3_000);
        pass(&mut finder, &mine, digests(8, true, 0, 3)).unwrap();
        let unaligned = pass(&mut finder, &mine, digests(4, true, 0, 3)).unwrap_err();
        assert_eq!(unaligned, FindError::WrongDigests { bytes: 3 });

        let mut finder = waiting(&mine, 3_000);
        pass(&mut finder, &mine, digests(4, true, 0, 3)).unwrap();
        assert_eq!(pass(&mut finder, &mine, silence(0)).unwrap_err(), FindError::EndedEarly);

        let mut finder = waiting(&mine, 3_000);
        for _ in 0..TURN_PARTS_MAX {
            assert_eq!(
                pass(&mut finder, &mine, digests(8, true, 0, 3)).unwrap().last().unwrap().next,
                Next::Wait
            );
        }
        assert_eq!(pass(&mut finder, &mine, digests(8, true, 0, 3)).unwrap_err(), FindError::TurnTooLong);
    }

    #[test]
    fn tags_must_fit_the_open_leaves() {
        let mine = mine();
        // The peer claims few entries, so it is to show tags, and this side only answers.
        let cases = [
            (tags(&[], None, 0), FindError::WrongTags { bytes: 0, ranges: 0 }),
            (tags(&[2], None, 4), FindError::WrongTags { bytes: 4, ranges: 1 }),
            (tags(&[1; 257], None, 4 * 257), FindError::WrongTags { bytes: 4 * 257, ranges: 257 }),
            (tags(&[u32::MAX; 200], None, 4), FindError::WrongTags { bytes: 4, ranges: 200 }),
            (tags(&[101], None, 404), FindError::TooManyTags { count: 100 }),
            (tags(&[1], Some(u64::MAX), 4), FindError::WrongTags { bytes: 4, ranges: 1 }),
            (tags(&[1, 1], Some(0), 8), FindError::WrongTags { bytes: 8, ranges: 2 }),
            (digests(8, false, 0, 3), FindError::WrongDepth { bits: 8 }),
            (silence(0), FindError::EndedEarly),
        ];
        for (message, error) in cases {
            let mut finder = at_leaves(&mine, 100);
            assert_eq!(finder.frontier.front(), Front::Ranges { bits: 8, len: 256 });
            assert_eq!(pass(&mut finder, &mine, message).unwrap_err(), error);
        }
        // Here this side has far fewer entries: the peer may not show tags, it has answers to give.
        let few = still(100, 0);
        let mut opening = theirs(1_000_000);
        opening.leaf_bits = 4;
        let mut finder = Finder::initiator(&few.opening().unwrap(), &opening, Width::Short);
        finder.start(&few).unwrap();
        let shown = pass(&mut finder, &few, digests(4, false, 0, 3 * 16)).unwrap();
        assert!(matches!(shown[0].message, Some(FindMessage(Body::Tags { .. }))));
        let wrong = FindError::WrongAnswers { bytes: 0, asked: 100 };
        assert_eq!(pass(&mut finder, &few, tags(&[1], None, 4)).unwrap_err(), wrong);
    }

    #[test]
    fn spare_bits_of_answers_must_be_clear() {
        let few = still(100, 0);
        let mut finder = Finder::responder(&few.opening().unwrap(), &theirs(100), Width::Short, Prefer::Tree);
        finder.start(&few).unwrap();
        finder.asked_bits = 15;
        let message = FindMessage(Body::Answers { answers: Blob(vec![0xFF, 0xFF]) });
        assert_eq!(
            pass(&mut finder, &few, message).unwrap_err(),
            FindError::WrongAnswers { bytes: 2, asked: 15 }
        );
    }

    /// The peer names one token at a time, so that the search would take for ever.
    #[test]
    fn a_slow_drip_is_cut_off() {
        let mine = mine();
        let mut finder = at_leaves(&mine, 1_000);
        let mut messages = 1;
        let error = loop {
            messages += 1;
            match pass(&mut finder, &mine, tags(&[0], Some(messages), 0)) {
                Ok(steps) => assert!(matches!(&steps[0].message, Some(FindMessage(Body::Answers { .. })))),
                Err(error) => break error,
            }
        };
        assert_eq!(error, FindError::TooManyMessages { allowed: 64 });
        assert_eq!(messages, 65);
    }

    /// A peer that says of everything that it differs gets all there is, once, in order, and the search ends.
    #[test]
    fn a_peer_that_denies_everything_ends_with_everything_named() {
        let mine = mine();
        let mut finder =
            Finder::responder(&mine.opening().unwrap(), &theirs(3_000), Width::Short, Prefer::Tree);
        let mut named = Vec::new();
        let mut steps = vec![finder.start(&mine).unwrap()];
        loop {
            named.extend(steps.iter().flat_map(|step| step.differing.clone()));
            if steps.last().unwrap().next == Next::Done {
                break;
            }
            // It asks nothing where it may, and shows empty digests where it must.
            let answers = all_differ(&finder);
            let tagged = matches!(steps.last().unwrap().message, Some(FindMessage(Body::Tags { .. })));
            let body = match steps.last().unwrap().message {
                _ if tagged => Body::Answers { answers },
                Some(FindMessage(Body::Digests { depth, .. })) if depth.bits() < 8 => {
                    let shown = finder.asked_bits << (8 - depth.bits());
                    Body::Digests { depth: Depth::new(8, false), answers, digests: Blob(vec![0; 3 * shown]) }
                }
                _ => Body::Tags {
                    more: false,
                    answers,
                    upto: None,
                    counts: vec![0; finder.asked_bits],
                    tags: Blob::default(),
                },
            };
            steps = pass(&mut finder, &mine, FindMessage(body)).unwrap();
        }
        assert_eq!(named, mine.entries);
    }

    /// What a peer may put into a message; answers are as long as they must be, most of the time.
    #[derive(Clone, Debug)]
    struct Move {
        body: u8,
        bits: u8,
        more: bool,
        answers: Option<Vec<u8>>,
        upto: Option<u64>,
        counts: Vec<u32>,
        bytes: Vec<u8>,
    }

    impl Move {
        fn message(self, finder: &Finder) -> FindMessage {
            let answers = self.answers.map_or_else(|| all_differ(finder), Blob);
            FindMessage(match self.body {
                0 => Body::Answers { answers },
                1 | 2 => {
                    // Tags in the number that was counted.
                    let counted = self.counts.iter().map(|count| *count as usize).sum::<usize>().min(500);
                    let tags = Blob(self.bytes.iter().copied().cycle().take(4 * counted).collect());
                    Body::Tags { more: self.more, answers, upto: self.upto, counts: self.counts, tags }
                }
                3 => {
                    let spread = match finder.frontier.front() {
                        Front::Ranges { bits, len } => len << (self.bits.saturating_sub(bits)),
                        _ => 1 << self.bits,
                    };
                    let digests =
                        Blob(self.bytes.iter().copied().cycle().take(3 * spread.min(2_000)).collect());
                    Body::Digests { depth: Depth::new(self.bits, self.more), answers, digests }
                }
                _ => Body::Digests {
                    depth: Depth::new(self.bits, self.more),
                    answers,
                    digests: Blob(self.bytes),
                },
            })
        }
    }

    fn any_move() -> impl Strategy<Value = Move> {
        let answers = proptest::option::weighted(0.1, vec(any::<u8>(), 0..40));
        let upto = proptest::option::weighted(0.3, prop_oneof![any::<u64>(), 0..3_u64]);
        let counts = vec(prop_oneof![9 => 0..4_u32, 1 => any::<u32>()], 0..300);
        let bytes = vec(any::<u8>(), 1..64);
        (0..5_u8, 0..10_u8, any::<bool>(), answers, upto, counts, bytes).prop_map(
            |(body, bits, more, answers, upto, counts, bytes)| Move {
                body,
                bits,
                more,
                answers,
                upto,
                counts,
                bytes,
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(600))]

        #[test]
        fn random_moves_end_in_bounds(
            moves in vec(any_move(), 1..30),
            count in prop_oneof![Just(0), Just(100), Just(3_000), Just(u64::MAX)],
            leaf_bits in prop_oneof![Just(8_u8), any::<u8>()],
            speaks_first in any::<bool>(),
        ) {
            let mine = still(300, 0);
            let mut opening = theirs(count);
            opening.leaf_bits = leaf_bits;
            let own = mine.opening().unwrap();
            let mut finder = if speaks_first {
                Finder::responder(&own, &opening, Width::Short, Prefer::Tree)
            } else {
                Finder::initiator(&own, &opening, Width::Short)
            };
            let mut step = finder.start(&mine);
            let mut named = Vec::new();
            let mut moves = moves.into_iter();
            let mut steps = 0;
            while let Ok(done) = step {
                steps += 1;
                prop_assert!(steps < 2_000);
                prop_assert!(done.message.is_none_or(|message| message.bytes() <= MESSAGE_BYTES_MAX));
                named.extend(done.differing);
                step = match done.next {
                    Next::Work => finder.resume(&mine),
                    Next::Wait => match moves.next() {
                        Some(next) => {
                            let message = next.message(&finder);
                            finder.handle(&mine, message)
                        }
                        None => break,
                    },
                    Next::Done => break,
                };
            }
            // Whatever the peer says: entries of one's own, each at most once, in order.
            prop_assert!(named.windows(2).all(|pair| (pair[0].0, &pair[0].1) < (pair[1].0, &pair[1].1)));
            prop_assert!(named.iter().all(|entry| mine.entries.contains(entry)));
        }
    }
}
