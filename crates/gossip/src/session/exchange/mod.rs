//! The middle of a session: one side names what it found, the other joins that with what it found itself, and each
//! sends what the other lacks.
//!
//! Names travel in ascending order of token and key. The *joiner* walks its own findings and the names in step, like
//! the merge of two sorted files: at each key it knows what both hold. It sends what the *namer* lacks at once, and
//! where it lacks something itself it sends a want, which the namer answers. A key that the joiner alone has found is
//! never named: the data says it, and says it even where there is nothing left to send, since both sides subtract the
//! same keys from their frozen roots. Keys are compared whole, never by their tokens alone.
//!
//! | file | what it holds |
//! |---|---|
//! | `namer` | the side that names and answers wants |
//! | `joiner` | the side that joins and wants |
//! | this file | what a side has found, or everything it holds; reading many entries; data on its way into frames |
//!
//! Why one side names, and not both: with values of 128 bytes the names of both would add half as much again as the data.

mod joiner;
mod namer;

use std::collections::VecDeque;

use bytes::Bytes;
pub use joiner::Joiner;
use model::{Delta, Entry, EntrySummary, Key};
pub use namer::Namer;
use storage::{SnapshotRow, Store, StoreSnapshot, StoredEntry};

use super::flow::Flow;
use super::frames::{Close, Names, SessionFrame};
use super::packed::{Item, Want};
use super::{Failure, Found, Tally};
use crate::session::packed::{Place, pack_data};
use crate::stability::{Judge, split};

/// Names or wants in a frame.
const NAMES_A_FRAME: usize = 1_024;
/// Entries read at a time.
const ROWS_AT_A_TIME: usize = 512;
/// Entries read in one step, so that a node's other work is never held up for long.
const ROWS_A_STEP: usize = 1_024;

/// What an exchange is lent for a step.
pub struct ExchangeEnv<'a> {
    pub store: &'a Store,
    pub view: StoreSnapshot<'a>,
    pub flow: &'a mut Flow,
    pub tally: &'a mut Tally,
    /// Bytes of data that may still be sent in this step; the last frame may go beyond.
    pub bytes: u64,
    /// ... and of which at a time.
    pub slice: u64,
    /// To be sent, in this order.
    pub out: Vec<SessionFrame>,
    /// Entries that may still be read in this step.
    pub rows: usize,
    /// About how many entries the store holds.
    pub held: u64,
    /// Something was read that is newer than the frozen view, and may not be durable.
    pub newer: bool,
    /// Whose word counts at or under which watermark.
    pub judge: Judge,
    /// Siblings of this side's, by key, that it alone holds and that its authority knows nothing of.
    pub alone: Vec<(Key, Entry)>,
}

/// Data of one key, as it came.
#[derive(Debug)]
pub struct Came {
    pub key: Key,
    pub delta: Delta,
    pub says: Says,
}

/// What data says of the key, beside what is in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Says {
    /// Only what this side was lacking.
    Lacking,
    /// All that the other side holds of it, also by saying nothing.
    All,
    /// The same, in return for what this side sent: its context may be in it by now.
    InReturn,
}

impl Came {
    /// What the other side holds, where the data says so.
    pub fn theirs(&self, held: &Entry) -> Option<EntrySummary> {
        let summary = self.delta.summary(held);
        match self.says {
            Says::Lacking => None,
            Says::All => Some(summary),
            Says::InReturn => Some(EntrySummary { context: Default::default(), ..summary }),
        }
    }
}

impl<'a> ExchangeEnv<'a> {
    pub fn new(
        store: &'a Store,
        view: StoreSnapshot<'a>,
        flow: &'a mut Flow,
        tally: &'a mut Tally,
        bytes: u64,
        held: u64,
        judge: Judge,
    ) -> Self {
        Self {
            store,
            view,
            flow,
            tally,
            bytes,
            slice: bytes,
            out: Vec::new(),
            rows: ROWS_A_STEP,
            held,
            newer: false,
            judge,
            alone: Vec::new(),
        }
    }
}

impl ExchangeEnv<'_> {
    /// The entry that was read where the frozen view has this digest. What is as it was then is durable: the session
    /// itself began only once the view was.
    pub fn entry(&mut self, frozen: Option<u128>, read: Option<StoredEntry>) -> Option<Entry> {
        self.newer |= read.as_ref().map(|stored| stored.digest) != frozen;
        read.map(|stored| stored.entry)
    }

    /// The entry without what this side alone holds where the other side, whose word counts, holds `theirs`.
    pub fn agreed(&mut self, key: &Key, entry: Entry, theirs: &EntrySummary) -> Entry {
        let dots = self.judge.alone(&entry, theirs);
        if dots.is_empty() {
            return entry;
        }
        let (agreed, alone) = split(&entry, &dots);
        self.alone.push((key.clone(), alone));
        agreed
    }
}

/// How a step of an exchange ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pumped {
    /// There is more to do at once, or as soon as data may be made.
    Again,
    /// Something must come from the other side.
    Wait,
}

/// An exchange as one side sees it.
#[derive(Debug)]
pub enum Exchange {
    /// This side names.
    Namer(Box<Namer>),
    /// This side joins.
    Joiner(Box<Joiner>),
}

impl Exchange {
    /// Goes on as far as one step, the credit and the other side allow.
    pub fn pump(&mut self, env: &mut ExchangeEnv<'_>) -> Result<Pumped, Failure> {
        match self {
            Self::Namer(namer) => namer.pump(env),
            Self::Joiner(joiner) => joiner.pump(env),
        }
    }

    /// What this side's remainder is, once everything is sent.
    pub fn close(&self) -> Option<Close> {
        match self {
            Self::Namer(namer) => namer.close(),
            Self::Joiner(joiner) => joiner.close(),
        }
    }

    /// Takes in names.
    pub fn names(&mut self, names: Names, flow: &mut Flow) -> Result<(), Failure> {
        match self {
            Self::Namer(_) => Err(Failure::Protocol("names from the side that does not name")),
            Self::Joiner(joiner) => joiner.names(names, flow),
        }
    }

    /// Takes in wants.
    pub fn wants(&mut self, wants: Vec<Want>) -> Result<(), Failure> {
        match self {
            Self::Namer(namer) => namer.wants(wants),
            Self::Joiner(_) => Err(Failure::Protocol("wants from the side that names")),
        }
    }

    /// Takes in data: tells which entries it is of.
    pub fn data(
        &mut self,
        items: Vec<Item>,
        view: &StoreSnapshot<'_>,
        judge: Judge,
        tally: &mut Tally,
    ) -> Result<Vec<Came>, Failure> {
        let sibling_bytes: usize = items.iter().map(|item| item.sibling_bytes).sum();
        let taken = match self {
            Self::Namer(namer) => namer.data(items, view, judge, tally)?,
            Self::Joiner(joiner) => joiner.data(items, view)?,
        };
        let sent = taken.iter().filter(|came| came.delta != Delta::default());
        let keys: usize = sent.map(|came| came.key.as_bytes().len()).sum();
        tally.ideal += (sibling_bytes + keys) as u64;
        Ok(taken)
    }

    /// The other side has sent all it had to.
    pub fn peer_closed(&mut self) -> Result<(), Failure> {
        match self {
            Self::Namer(namer) => namer.peer_closed(),
            Self::Joiner(joiner) => joiner.peer_closed(),
        }
    }

    /// How many entries are still to be exchanged, as far as this side knows.
    pub fn left(&self) -> Option<u64> {
        match self {
            Self::Namer(namer) => namer.left(),
            Self::Joiner(joiner) => joiner.left(),
        }
    }
}

// Data on its way into frames.

/// A frame is sent when it holds about this many bytes...
const FRAME_BYTES: usize = 128 << 10;
/// ... or as many as repair is done at a time, here or there, if those are fewer, but not fewer than this.
const FRAME_BYTES_MIN: usize = 16 << 10;
/// ... or this many entries.
const FRAME_ITEMS: usize = 4_096;
/// An entry heavier than this travels in pieces of this size.
const PIECE_BYTES: usize = 512 << 10;

/// Gathers data, and cuts it into frames.
#[derive(Debug, Default)]
pub struct Outbox {
    items: Vec<Item>,
    weight: usize,
    key_bytes: usize,
    frames: VecDeque<SessionFrame>,
}

impl Outbox {
    /// Whether everything has been sent.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.frames.is_empty()
    }

    /// Whether whole frames wait for credit.
    pub fn is_full(&self) -> bool {
        !self.frames.is_empty()
    }

    /// Adds what the receiver lacks of a key of so many bytes.
    pub fn push(&mut self, key_bytes: usize, place: Place, delta: Option<Delta>, env: &mut ExchangeEnv<'_>) {
        let lacked = delta.is_some();
        let delta = delta.unwrap_or_default();
        let weight = delta.estimated_size() + key_bytes;
        env.tally.sent += u64::from(lacked);
        let room = usize::try_from(env.flow.data_slice().min(env.slice)).unwrap_or(usize::MAX);
        let room = room.clamp(FRAME_BYTES_MIN, FRAME_BYTES);
        if weight > PIECE_BYTES || self.weight + weight > room || self.items.len() >= FRAME_ITEMS {
            self.cut(env);
        }
        self.weight += weight;
        self.key_bytes += if lacked { key_bytes } else { 0 };
        self.items.push(Item { place, delta, sibling_bytes: 0 });
        if weight > PIECE_BYTES {
            self.cut(env);
        }
    }

    /// Makes a frame of what was gathered, or pieces where it is too large for one.
    pub fn cut(&mut self, env: &mut ExchangeEnv<'_>) {
        if self.items.is_empty() {
            return;
        }
        let (bytes, sibling_bytes) = pack_data(&self.items);
        self.items.clear();
        env.tally.ideal += (sibling_bytes + std::mem::take(&mut self.key_bytes)) as u64;
        self.weight = 0;
        if bytes.len() <= PIECE_BYTES + FRAME_BYTES {
            return self.frames.push_back(SessionFrame::Data(bytes.into()));
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let piece: Bytes = rest.split_to(rest.len().min(PIECE_BYTES));
            self.frames.push_back(SessionFrame::Piece { left: rest.len() as u64, bytes: piece });
        }
    }

    /// Sends whole frames while there is credit.
    pub fn send(&mut self, env: &mut ExchangeEnv<'_>) {
        while env.bytes > 0 && env.flow.data_may() {
            let Some(frame) = self.frames.pop_front() else { return };
            env.flow.data_goes(frame.data_bytes());
            env.bytes = env.bytes.saturating_sub(frame.data_bytes());
            env.out.push(frame);
        }
    }
}

// What a side brings to an exchange: what a search has found, or everything it holds.

/// Entries in ascending order of token and key.
#[derive(Debug)]
pub enum Own {
    /// What a search has found.
    Found {
        /// What is left of it.
        rest: VecDeque<Found>,
        /// Whether there was more than this.
        cut: bool,
    },
    /// All of the frozen view, a page at a time, with the entries themselves.
    All {
        /// The page.
        page: VecDeque<SnapshotRow>,
        /// The token at which the next page begins.
        next: Option<u64>,
        /// How many entries are left, with those of the page.
        left: u64,
    },
}

impl Own {
    /// All of a frozen view of so many entries.
    pub fn all(count: u64) -> Self {
        Self::All { page: VecDeque::new(), next: (count > 0).then_some(0), left: count }
    }

    /// Whether there is more than was brought.
    pub fn is_cut(&self) -> bool {
        matches!(self, Self::Found { cut: true, .. })
    }

    /// How many are left.
    pub fn left(&self) -> u64 {
        match self {
            Self::Found { rest, .. } => rest.len() as u64,
            Self::All { left, .. } => *left,
        }
    }

    /// Whether the next look reads another page into memory.
    pub fn is_between_pages(&self) -> bool {
        matches!(self, Self::All { page, next: Some(_), .. } if page.is_empty())
    }

    /// Token and key of the next one.
    pub fn peek(&mut self, view: &StoreSnapshot<'_>) -> Result<Option<(u64, &Key)>, Failure> {
        match self {
            Self::Found { rest, .. } => Ok(rest.front().map(|found| (found.token, &found.key))),
            Self::All { page, next, .. } => {
                while let Some(first) = next.filter(|_| page.is_empty()) {
                    let (rows, behind) =
                        view.read_rows(first, BYTES_AT_A_TIME).map_err(|_| Failure::ViewLost)?;
                    (*page, *next) = (rows.into(), behind);
                }
                Ok(page.front().map(|row| (row.token, &row.key)))
            }
        }
    }

    /// Takes the next one, if there is one that was looked at.
    pub fn next(&mut self) -> Option<SnapshotRow> {
        match self {
            Self::Found { rest, .. } => rest.pop_front().map(|Found { token, key, digest }| SnapshotRow {
                token,
                key,
                digest,
                stored: None,
            }),
            Self::All { page, left, .. } => {
                *left = left.saturating_sub(1);
                page.pop_front()
            }
        }
    }
}

// Reading many entries: one by one where they lie far apart, by the range where they lie close together.

/// Entries are read while they take about this many bytes.
const BYTES_AT_A_TIME: usize = 512 << 10;
/// A range is read where it holds no more than so many entries for each that is wanted.
const DENSE: u64 = 3;
/// Fewer are read one by one.
const FEW: usize = 16;

/// What is held under these keys, fastest where they ascend by token and key; perhaps only under the first of them, but
/// at least under one. `held` is about how many entries the store holds.
pub fn read(store: &Store, places: &[(u64, Key)], held: u64) -> Result<Vec<Option<StoredEntry>>, Failure> {
    let (Some((first, _)), Some((last, _))) = (places.first(), places.last()) else { return Ok(Vec::new()) };
    let wanted = places.len() as u64;
    let between = (u128::from(last.saturating_sub(*first)) * u128::from(held)) >> 64;
    if places.len() >= FEW && places.is_sorted() && between <= u128::from(wanted * DENSE) {
        let entries = by_range(store, places, (*first, *last))?;
        if !entries.is_empty() {
            return Ok(entries);
        }
    }
    let keys: Vec<Key> = places.iter().map(|(_, key)| key.clone()).collect();
    store.get_many(&keys, BYTES_AT_A_TIME).map_err(Failure::Store)
}

fn by_range(
    store: &Store,
    places: &[(u64, Key)],
    (first, last): (u64, u64),
) -> Result<Vec<Option<StoredEntry>>, Failure> {
    let rows_max = places.len() * (DENSE as usize + 1);
    let range = store.read_range(None, first, last, BYTES_AT_A_TIME, rows_max).map_err(Failure::Store)?;
    let mut rows = range.rows.into_iter().map(|(key, stored)| (key.token().0, key, stored)).peekable();
    let mut entries = Vec::with_capacity(places.len());
    for (token, key) in places {
        while rows.next_if(|(at, row, _)| (*at, row) < (*token, key)).is_some() {}
        match rows.peek() {
            Some((_, row, _)) if row == key => entries.push(rows.next().map(|(_, _, stored)| stored)),
            Some(_) => entries.push(None),
            // What lies behind the bound was not read.
            None if range.has_more => break,
            None => entries.push(None),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    #[test]
    fn keys_in_disorder_are_read_as_well() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
                .unwrap();
        let mut entry = Entry::default();
        entry.write(&Context::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) }, None);
        let mut places = Vec::new();
        for n in 0..100 {
            let key = Key::new(format!("key {n}")).unwrap();
            store.merge(&[(key.clone(), entry.clone())]).unwrap();
            places.push((key.token().0, key));
        }
        places.sort();
        places.reverse();
        assert!(read(&store, &places, 0).unwrap().iter().all(Option::is_some));
    }

    #[test]
    fn both_ways_give_the_same() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
                .unwrap();
        let mut rows: Vec<(u64, Key)> =
            (0..600).map(|n| Key::new(format!("key {n}")).unwrap()).map(|key| (key.token().0, key)).collect();
        rows.sort();
        for (n, (_, key)) in rows.iter().enumerate().filter(|(n, _)| n % 7 != 0) {
            let dot = Dot { hlc: Hlc::new(n as u64 + 1, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            let value = Bytes::from(vec![n as u8; n * 5]);
            entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
            store.merge(&[(key.clone(), entry)]).unwrap();
        }
        let one_by_one: Vec<Option<Entry>> = rows.iter().map(|(_, key)| store.get(key).unwrap()).collect();
        for step in [1, 2, 5] {
            let places: Vec<(u64, Key)> = rows.iter().step_by(step).cloned().collect();
            let expected: Vec<Option<Entry>> = one_by_one.iter().step_by(step).cloned().collect();
            for held in [0, 512, u64::MAX] {
                let mut told = Vec::new();
                while told.len() < places.len() {
                    let more = read(&store, &places[told.len()..], held).unwrap();
                    assert!(!more.is_empty());
                    told.extend(more.into_iter().map(|stored| stored.map(|stored| stored.entry)));
                }
                assert_eq!(told, expected, "each {step}th of {held}");
            }
        }
    }
}
