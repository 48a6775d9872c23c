//! A search by the sketch, both sides. The responder sends cells. The initiator subtracts its own, peels, asks for more until every
//! cell is empty, and tells which units differ. Also here: how units are written on the wire, and how their entries are named.

use super::finder::{Finder, Job, Output, Pages, Span, State, Way};
use super::message::{
    ASKS_MAX, Blob, Body, DECODE_UNITS, FindError, FindMessage, HEADER_BYTES, MESSAGE_BYTES_MAX, STEP_FOUND,
    STEP_SCANNED, TURN_PARTS_MAX, UNITS_SPARE,
};
use super::plan::{Method, Reason, more_cells};
use crate::hint::COUNTERS;
use crate::sketch::{Decoder, Field, Prior, Progress, pack_cells, tokens_of, unpack_cells};
use crate::view::{Frozen, ViewLost};

/// How far decoding has come.
#[derive(Debug)]
pub(super) struct SketchReceiver {
    field: Field,
    kept: usize,
    estimate: u64,
    decoder: Decoder,
    /// The number of cells that the current turn must end at; `None` while the peer chooses it.
    asked: Option<usize>,
    asks: u32,
    outcome: Outcome,
}

/// What is to be said next.
#[derive(Debug)]
enum Outcome {
    /// Not known yet.
    Open,
    Ask(usize),
    /// The units that differ, and how many have been told.
    Tell(Vec<u32>, usize),
    GiveUp(Reason),
}

impl SketchReceiver {
    /// `estimate` is of the units that differ, from the openings.
    pub(super) fn new(field: Field, kept: usize, estimate: u64) -> SketchReceiver {
        let decoder = Decoder::new(field);
        SketchReceiver { field, kept, estimate, decoder, asked: None, asks: 0, outcome: Outcome::Open }
    }

    /// Takes in cells of the peer. They are read from the own view at once, 2 MiB of them at most in a turn.
    fn take(&mut self, frozen: &impl Frozen, more: bool, bytes: &Blob) -> Result<(), FindError> {
        let wrong = || FindError::WrongCells { bytes: bytes.0.len() };
        let theirs = unpack_cells(self.field, &bytes.0).ok_or_else(wrong)?;
        let from = self.decoder.cells();
        let to = from + theirs.len();
        let most = self.asked.unwrap_or(self.kept);
        // A part that is not the last is a full one.
        let is_drip = more && theirs.len() != cells_a_message(self.field);
        let ends_early = !more && self.asked.is_some_and(|asked| to != asked);
        if theirs.is_empty() || to > most || is_drip || ends_early {
            return Err(wrong());
        }
        if matches!(self.outcome, Outcome::GiveUp(_)) {
            return Ok(());
        }
        match frozen.cells(from, to) {
            Err(ViewLost::FieldChanged) => self.outcome = Outcome::GiveUp(Reason::FieldsDiffer),
            Err(lost) => return Err(lost.into()),
            Ok(mine) if mine.field() == self.field && (mine.from(), mine.end()) == (from, to) => {
                self.decoder.push(&mine.less(&theirs));
            }
            Ok(_) => return Err(FindError::ViewChanged),
        }
        Ok(())
    }

    /// Peels for one step's time. False when that was not enough to know what comes next.
    fn decode(&mut self) -> bool {
        if !matches!(self.outcome, Outcome::Open) {
            return true;
        }
        self.outcome = match self.decoder.step(DECODE_UNITS) {
            Progress::Working => return false,
            Progress::Decoded => Outcome::Tell(self.decoder.units(), 0),
            Progress::Endless => Outcome::GiveUp(Reason::Undecoded),
            Progress::Stuck => self.ask(),
        };
        true
    }

    fn ask(&mut self) -> Outcome {
        let have = self.decoder.cells();
        self.asks += 1;
        let prior = Prior { units: self.estimate as f64, counters: COUNTERS as f64 };
        let told = self.decoder.likely(Some(prior));
        let more = more_cells(told, have, self.kept, self.asks).filter(|_| self.asks <= ASKS_MAX);
        match more {
            Some(upto) => Outcome::Ask(upto.min(have + cells_a_turn(self.field))),
            None => Outcome::GiveUp(Reason::Undecoded),
        }
    }
}

impl Finder {
    /// The peer's first message has cells: the search goes by the sketch.
    pub(super) fn receive_cells(
        &mut self,
        frozen: &impl Frozen,
        more: bool,
        cells: &Blob,
        parts: u32,
    ) -> Result<(), FindError> {
        let Way::ReceiveSketch(receiver) = &mut self.way else { return Err(FindError::OutOfPlace) };
        receiver.take(frozen, more, cells)?;
        self.state = if more { State::Receiving { parts: parts + 1 } } else { State::Received };
        Ok(())
    }

    /// Goes on decoding once the peer's turn is over. False while there is more to do.
    pub(super) fn decode(&mut self, output: &mut Output) -> bool {
        let Way::ReceiveSketch(receiver) = &mut self.way else { return true };
        let is_known = receiver.decode();
        if !is_known {
            output.scanned += STEP_SCANNED;
        }
        is_known
    }

    /// Asks for more cells, tells the units, or gives the sketch up.
    pub(super) fn send_cells_answer(&mut self, parts: u32) -> Result<FindMessage, FindError> {
        let Way::ReceiveSketch(receiver) = &mut self.way else { return Err(FindError::Over) };
        match std::mem::replace(&mut receiver.outcome, Outcome::Open) {
            Outcome::Open => Err(FindError::Over),
            Outcome::Ask(upto) => {
                receiver.asked = Some(upto);
                self.state = State::Receiving { parts: 0 };
                Ok(FindMessage(Body::More { upto: upto as u64 }))
            }
            Outcome::Tell(units, at) => {
                let mut bytes = Vec::new();
                let next = write_units(&units, at, MESSAGE_BYTES_MAX - HEADER_BYTES, &mut bytes);
                let more = next < units.len();
                if more {
                    receiver.outcome = Outcome::Tell(units, next);
                    self.state = State::Sending { parts: parts + 1 };
                } else {
                    self.jobs.push_back(Job::Units(NamingUnits::new(receiver.field, units)));
                    self.state = State::Ending;
                }
                Ok(FindMessage(Body::Units { more, units: Blob(bytes) }))
            }
            Outcome::GiveUp(reason) => {
                self.walk_instead(reason);
                self.state = State::Receiving { parts: 0 };
                Ok(FindMessage(Body::Walk))
            }
        }
    }
}

// The responder's side of a search by the sketch: it gives cells until the other side has decoded them, and hears
// which units differ.

/// How far the cells have been given, and the units have been told.
#[derive(Debug)]
pub(super) struct SketchSender {
    field: Field,
    /// Cells that both sides keep.
    kept: usize,
    given: usize,
    /// The end of the current turn.
    upto: usize,
    asks: u32,
    units: usize,
    /// The least unit that may come next.
    least_unit: u64,
}

impl SketchSender {
    pub(super) fn new(field: Field, kept: usize, first: usize) -> SketchSender {
        let upto = first.min(kept).min(cells_a_turn(field));
        SketchSender { field, kept, given: 0, upto, asks: 0, units: 0, least_unit: 0 }
    }

    /// Takes in that cells up to `upto` are wanted.
    fn ask(&mut self, upto: u64) -> Result<(), FindError> {
        self.asks += 1;
        let most = self.kept.min(self.given + cells_a_turn(self.field)) as u64;
        if upto <= self.given as u64 || upto > most || self.asks > ASKS_MAX {
            return Err(FindError::WrongAsk { cells: upto });
        }
        self.upto = upto as usize;
        Ok(())
    }

    /// Takes in some of the units that differ.
    fn receive_units(&mut self, bytes: &Blob, more: bool) -> Result<Vec<u32>, FindError> {
        let wrong = FindError::WrongUnits { bytes: bytes.0.len() };
        let units = read_units(&bytes.0, self.least_unit, self.field.prime()).ok_or(wrong.clone())?;
        self.units += units.len();
        // No cells hold more units than there are cells; and a part that is not the last is no small one.
        let is_drip = more && bytes.0.len() < MESSAGE_BYTES_MAX / 2;
        if self.units > self.given + UNITS_SPARE || is_drip {
            return Err(wrong);
        }
        self.least_unit = units.last().map_or(self.least_unit, |last| u64::from(*last) + 1);
        Ok(units)
    }
}

/// Cells that fit into one message.
fn cells_a_message(field: Field) -> usize {
    (MESSAGE_BYTES_MAX - HEADER_BYTES) / field.cell_bytes()
}

/// Cells that fit into one turn.
fn cells_a_turn(field: Field) -> usize {
    cells_a_message(field) * TURN_PARTS_MAX as usize
}

impl Finder {
    /// The next cells. Where they cannot be read any more, because the store has outgrown their field, the search goes
    /// on by the tree.
    pub(super) fn send_cells(&mut self, frozen: &impl Frozen, parts: u32) -> Result<FindMessage, FindError> {
        let Way::SendSketch(sender) = &mut self.way else { return Err(FindError::Over) };
        let to = sender.upto.min(sender.given + cells_a_message(sender.field));
        let cells = match frozen.cells(sender.given, to) {
            Err(ViewLost::FieldChanged) => {
                self.walk_instead(Reason::FieldsDiffer);
                return self.send(frozen, 0);
            }
            cells => cells?,
        };
        if cells.field() != sender.field || (cells.from(), cells.end()) != (sender.given, to) {
            return Err(FindError::ViewChanged);
        }
        let mut bytes = Vec::new();
        pack_cells(sender.field, cells.as_slice(), &mut bytes);
        sender.given = to;
        let more = to < sender.upto;
        self.state = if more { State::Sending { parts: parts + 1 } } else { State::Receiving { parts: 0 } };
        Ok(FindMessage(Body::Cells { more, cells: Blob(bytes) }))
    }

    /// Takes in an answer to cells.
    pub(super) fn receive_cells_answer(&mut self, body: Body) -> Result<(), FindError> {
        let Way::SendSketch(sender) = &mut self.way else { return Err(FindError::OutOfPlace) };
        self.state = match body {
            Body::More { upto } if sender.units == 0 => {
                sender.ask(upto)?;
                State::Received
            }
            Body::Units { more, units } => {
                let units = sender.receive_units(&units, more)?;
                self.jobs.push_back(Job::Units(NamingUnits::new(sender.field, units)));
                if more { State::Receiving { parts: 0 } } else { State::Ending }
            }
            Body::Walk if sender.units == 0 => {
                self.walk_instead(Reason::Undecoded);
                State::Received
            }
            _ => return Err(FindError::OutOfPlace),
        };
        Ok(())
    }

    /// Goes on by the tree, as if nothing had been said.
    pub(super) fn walk_instead(&mut self, reason: Reason) {
        self.way = Way::Walk;
        if let Some(choice) = &mut self.choice {
            (choice.method, choice.reason) = (Method::Tree, reason);
        }
    }
}

// Units on the wire, and the entries of units.

/// The most bytes that one gap takes.
const GAP_BYTES_MAX: usize = 5;

/// Appends ascending units from `at` on, each as its gap to the one before, seven bits a byte, until `room` bytes are
/// nearly used up. Gives where to go on.
fn write_units(units: &[u32], at: usize, room: usize, bytes: &mut Vec<u8>) -> usize {
    let mut least = at.checked_sub(1).and_then(|before| units.get(before)).map_or(0, |unit| unit + 1);
    let mut written = at;
    for unit in units.iter().skip(at) {
        if bytes.len() + GAP_BYTES_MAX > room {
            break;
        }
        let mut gap = unit.wrapping_sub(least);
        while gap >= 0x80 {
            bytes.push(gap as u8 | 0x80);
            gap >>= 7;
        }
        bytes.push(gap as u8);
        least = unit + 1;
        written += 1;
    }
    written
}

/// Reads units that [`write_units`] wrote, of which the first may be `least`. `None` when one is not under `end`, or
/// the last is cut short.
fn read_units(bytes: &[u8], mut least: u64, end: u64) -> Option<Vec<u32>> {
    let mut units = Vec::with_capacity(bytes.len() / 2);
    let (mut gap, mut shift) = (0_u64, 0_u32);
    for byte in bytes {
        gap |= u64::from(byte & 0x7F) << shift;
        shift += 7;
        if byte & 0x80 == 0 {
            let unit = least.checked_add(gap).filter(|unit| *unit < end)?;
            units.push(unit as u32);
            (least, gap, shift) = (unit + 1, 0, 0);
        } else if shift > 7 * (GAP_BYTES_MAX as u32 - 1) {
            return None;
        }
    }
    (shift == 0).then_some(units)
}

/// Names all own entries of some units.
#[derive(Debug)]
pub(super) struct NamingUnits {
    field: Field,
    units: Vec<u32>,
    at: usize,
    pages: Pages,
}

impl NamingUnits {
    /// `units` ascend.
    pub(super) fn new(field: Field, units: Vec<u32>) -> NamingUnits {
        NamingUnits { field, units, at: 0, pages: Pages::default() }
    }

    pub(super) fn step(&mut self, frozen: &impl Frozen, output: &mut Output) -> Result<bool, FindError> {
        let field = self.field;
        // About one entry a unit: growing step by step would copy them all several times.
        output.found.reserve((self.units.len() - self.at.min(self.units.len())).min(STEP_FOUND));
        let spans = self.units.iter().skip(self.at).map(|unit| {
            let (first, last) = tokens_of(*unit, field);
            Span { first, last }
        });
        let mut at_span = 0;
        let page = self.pages.read(frozen, spans, |number, (token, key, digest)| {
            at_span = number;
            output.found.push((token, key.into(), digest));
        })?;
        output.scanned += page.entries + page.spans;
        self.at += if page.is_whole { page.spans } else { at_span };
        Ok(self.at >= self.units.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::find::{FindStep, Next, Prefer, Width};
    use crate::support::{Still, digest, token};
    use crate::{Opening, RangeDigest};

    #[test]
    fn units_come_back_in_pieces() {
        let prime = Field::Large.prime();
        let units = [0, 1, 127, 128, 300, 1 << 20, (prime - 2) as u32, (prime - 1) as u32];
        for room in 5..40 {
            let (mut at, mut back, mut least) = (0, Vec::new(), 0);
            while at < units.len() {
                let mut bytes = Vec::new();
                at = write_units(&units, at, room, &mut bytes);
                assert!(bytes.len() <= room);
                back.extend(read_units(&bytes, least, prime).unwrap());
                least = u64::from(*back.last().unwrap()) + 1;
            }
            assert_eq!(back, units);
        }
    }

    #[test]
    fn what_does_not_ascend_or_end_is_refused() {
        assert_eq!(read_units(&[5], 0, 5), None);
        assert_eq!(read_units(&[5], 0, 6), Some(vec![5]));
        assert_eq!(read_units(&[0, 0], 5, 6), None);
        assert_eq!(read_units(&[0x80], 0, 99), None);
        assert_eq!(read_units(&[0x80, 0x80, 0x80, 0x80, 0x80, 0], 0, 99), None);
        assert_eq!(read_units(&[0xFF, 0xFF, 0xFF, 0xFF, 0x7F], 0, 1 << 30), None);
        assert_eq!(read_units(&[], 7, 8), Some(Vec::new()));
    }

    // A peer that breaks the rules of a search by the sketch.

    /// A store of 3,000 keys: leaves of 8 bits, so 768 cells.
    fn mine() -> Still {
        let entry = |number: u64| {
            let key: Box<[u8]> = number.to_be_bytes().into();
            ((token(&key), key.clone()), digest(&key, 0))
        };
        Still::new(&(0..3_000).map(entry).collect(), 3_000)
    }

    /// What a peer says of which next to nothing differs.
    fn theirs(mine: &Still) -> Opening {
        Opening { root: RangeDigest { count: 3_000, sum: 1 }, ..mine.opening().unwrap() }
    }

    fn initiator(mine: &Still) -> Finder {
        let mut finder = Finder::initiator(&mine.opening().unwrap(), &theirs(mine), Width::Short);
        assert_eq!(finder.start(mine).unwrap().next, Next::Wait);
        finder
    }

    /// A finder that has given its first cells, with what it has said.
    fn responder(mine: &Still) -> (Finder, usize) {
        let mut finder =
            Finder::responder(&mine.opening().unwrap(), &theirs(mine), Width::Short, Prefer::Sketch);
        let step = finder.start(mine).unwrap();
        assert_eq!(step.next, Next::Wait);
        let Some(FindMessage(Body::Cells { more: false, cells })) = step.message else { panic!() };
        (finder, cells.0.len() / 9)
    }

    fn pass(finder: &mut Finder, mine: &Still, body: Body) -> Result<Vec<FindStep>, FindError> {
        let mut steps = vec![finder.handle(mine, FindMessage(body))?];
        while steps.last().unwrap().next == Next::Work {
            steps.push(finder.resume(mine)?);
        }
        Ok(steps)
    }

    fn cells(more: bool, bytes: Vec<u8>) -> Body {
        Body::Cells { more, cells: Blob(bytes) }
    }

    fn units(more: bool, bytes: Vec<u8>) -> Body {
        Body::Units { more, units: Blob(bytes) }
    }

    fn said(steps: &[FindStep]) -> Option<Body> {
        steps.iter().find_map(|step| step.message.clone()).map(|message| message.0)
    }

    #[test]
    fn an_initiator_holds_its_peer_to_the_rules_of_cells() {
        let wrong = |bytes| FindError::WrongCells { bytes };
        let cases = [
            (cells(false, vec![0; 8]), wrong(8)),
            (cells(false, vec![]), wrong(0)),
            (cells(false, vec![0xFF; 9]), wrong(9)),
            (cells(false, vec![0; 769 * 9]), wrong(769 * 9)),
            (cells(true, vec![0; 18]), wrong(18)),
            (Body::More { upto: 9 }, FindError::OutOfPlace),
            (units(false, vec![]), FindError::OutOfPlace),
            (Body::Walk, FindError::OutOfPlace),
            (
                cells(false, vec![0; MESSAGE_BYTES_MAX]),
                FindError::MessageTooLong { bytes: MESSAGE_BYTES_MAX + 7 },
            ),
        ];
        for (body, error) in cases {
            let mine = mine();
            let mut finder = initiator(&mine);
            assert_eq!(pass(&mut finder, &mine, body.clone()).unwrap_err(), error);
            assert_eq!(pass(&mut finder, &mine, body).unwrap_err(), FindError::Over);
        }
    }

    #[test]
    fn a_responder_holds_its_peer_to_the_rules_of_asking_and_telling() {
        let mine = mine();
        let given = responder(&mine).1;
        let cases = [
            (Body::More { upto: given as u64 }, FindError::WrongAsk { cells: given as u64 }),
            (Body::More { upto: 769 }, FindError::WrongAsk { cells: 769 }),
            (Body::More { upto: u64::MAX }, FindError::WrongAsk { cells: u64::MAX }),
            (cells(false, vec![0; 9]), FindError::OutOfPlace),
            (Body::Answers { answers: Blob(vec![]) }, FindError::OutOfPlace),
            (units(true, vec![1; 10]), FindError::WrongUnits { bytes: 10 }),
            (units(false, vec![0x80]), FindError::WrongUnits { bytes: 1 }),
            (units(false, vec![0xFF, 0xFF, 0xFF, 0x7F]), FindError::WrongUnits { bytes: 4 }),
            (units(false, vec![0; given + 65]), FindError::WrongUnits { bytes: given + 65 }),
        ];
        for (body, error) in cases {
            let mut finder = responder(&mine).0;
            assert_eq!(pass(&mut finder, &mine, body.clone()).unwrap_err(), error, "{body:?}");
            assert_eq!(pass(&mut finder, &mine, body).unwrap_err(), FindError::Over);
        }
    }

    #[test]
    fn one_cell_at_a_time_is_cut_off() {
        let mine = mine();
        let (mut finder, given) = responder(&mine);
        for ask in 1..=u64::from(ASKS_MAX) {
            let steps = pass(&mut finder, &mine, Body::More { upto: given as u64 + ask }).unwrap();
            assert!(matches!(said(&steps), Some(Body::Cells { cells, .. }) if cells.0.len() == 9));
        }
        let upto = given as u64 + u64::from(ASKS_MAX) + 1;
        assert_eq!(
            pass(&mut finder, &mine, Body::More { upto }).unwrap_err(),
            FindError::WrongAsk { cells: upto }
        );
    }

    #[test]
    fn fewer_cells_than_asked_for_are_refused() {
        let mine = mine();
        let mut finder = initiator(&mine);
        let steps = pass(&mut finder, &mine, cells(false, vec![3; 90])).unwrap();
        let Some(Body::More { upto }) = said(&steps) else { panic!("{steps:?}") };
        assert!((11..=768).contains(&upto));
        let bytes = 9 * (upto as usize - 10) - 9;
        assert_eq!(
            pass(&mut finder, &mine, cells(false, vec![3; bytes])).unwrap_err(),
            FindError::WrongCells { bytes }
        );
    }

    /// Cells that are none of any store: asked for until they are used up or plainly too many differ, then the tree.
    #[test]
    fn cells_that_never_decode_lead_to_the_tree() {
        let mine = mine();
        for byte in [1, 0x5A, 0xEE] {
            let mut finder = initiator(&mine);
            let mut have = 4;
            let mut steps = pass(&mut finder, &mine, cells(false, vec![byte; 36])).unwrap();
            let mut asks = 0;
            while let Some(Body::More { upto }) = said(&steps) {
                asks += 1;
                let more = (upto as usize - have) * 9;
                have = upto as usize;
                steps = pass(&mut finder, &mine, cells(false, vec![byte; more])).unwrap();
            }
            assert_eq!(said(&steps), Some(Body::Walk));
            assert!(asks < ASKS_MAX && have <= 768);
            let choice = finder.choice().unwrap();
            assert_eq!((choice.method, choice.reason), (Method::Tree, Reason::Undecoded));
            assert!(steps.iter().all(|step| step.differing.is_empty()));
            // Cells once more are out of place, digests are not.
            let digests = Body::Digests {
                depth: crate::find::message::Depth::new(8, false),
                answers: Blob(Vec::new()),
                digests: Blob(vec![0; 3 * 256]),
            };
            let steps = pass(&mut finder, &mine, digests).unwrap();
            assert!(matches!(said(&steps), Some(Body::Tags { .. })));
        }
    }

    /// The other side gives up: this one walks, and says why.
    #[test]
    fn a_responder_walks_when_told_so() {
        let mine = mine();
        let (mut finder, _) = responder(&mine);
        let steps = pass(&mut finder, &mine, Body::Walk).unwrap();
        assert!(matches!(said(&steps), Some(Body::Digests { .. })));
        assert_eq!(finder.choice().unwrap().reason, Reason::Undecoded);
        assert_eq!(pass(&mut finder, &mine, Body::Walk).unwrap_err(), FindError::OutOfPlace);
    }

    /// Units that were never decoded from anything name own entries, in order, and no more of them than there are.
    #[test]
    fn any_units_name_own_entries_once() {
        let mine = mine();
        let (mut finder, given) = responder(&mine);
        let bytes = std::iter::repeat_n([0xFF, 0xFF, 0x03], given + 60).flatten().collect();
        let steps = pass(&mut finder, &mine, units(false, bytes)).unwrap();
        assert_eq!(steps.last().unwrap().next, Next::Done);
        let named: Vec<_> = steps.into_iter().flat_map(|step| step.differing).collect();
        assert!(named.iter().all(|entry| mine.entries.contains(entry)));
        assert!(named.windows(2).all(|pair| pair[0] < pair[1]));
    }
}
