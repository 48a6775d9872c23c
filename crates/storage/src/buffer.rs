//! Batches that wait in memory until the engine has them. So nobody holds the store's lock while the engine writes.
//!
//! A large batch is a *run*, which a thread writes while whoever merges goes on. Small ones, such as clients' writes, are *gathered*
//! first: to wake a thread for each would take longer than to write it. They become one run once they are many, or with the next flush,
//! which writes that run itself.
//!
//! Reads look at the waiting batches first, then at the engine. A batch leaves the buffer only once the engine has it, so no read
//! misses it.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;

use bytes::Bytes;

use crate::checksum;
use crate::engine::{
    Batch, DiskUse, Engine, EngineError, Part, Space, Upkeep, Visit, VisitKey, Write, guarded, range_is_empty,
};
use crate::reserve::Reserve;

/// So many writes, or bytes of values, are a run.
const RUN_FROM: usize = 64;
const RUN_FROM_BYTES: usize = 64 << 10;
/// Once so many runs wait, or writes, or bytes of values, no more are taken until half of them are left: else whoever merges would
/// take each place that is free before anybody else does. A flush waits for all that came before it: for some milliseconds, and for the
/// disk if that is slower.
const RUNS_MAX: usize = 64;
const WRITES_MAX: usize = 1024;
const BYTES_MAX: usize = 4 << 20;

/// An engine, and the writes that wait for it. Reads see both. Dropping it writes what still waits, unless the
/// engine has failed.
pub(crate) struct WriteBuffer<E: Engine + 'static> {
    shared: Arc<Shared<E>>,
    thread: Option<JoinHandle<()>>,
}

struct Shared<E> {
    engine: E,
    waiting: Mutex<Waiting>,
    /// The spaces for which anything waits, each by its [`bit`]. Reads of the others take no lock.
    spaces: AtomicU8,
    /// There was too much, and half of that is not written yet. Never once the engine has failed. It changes under the lock of `waiting`.
    full: AtomicBool,
    /// Rung for the thread: there is a run, or it is to end.
    work: Condvar,
    /// Rung when the engine has taken a run, or has failed.
    written: Condvar,
    reserve: OnceLock<Arc<Reserve>>,
}

#[derive(Default)]
struct Waiting {
    /// Oldest first.
    runs: VecDeque<Arc<Run>>,
    /// Somebody writes the first.
    writing: bool,
    /// Newer than all runs.
    gathered: Gathered,
    /// How many runs there have been.
    come: u64,
    /// Why the engine takes no more writes. What waits stays here, where reads find it.
    failed: Option<EngineError>,
    ending: bool,
}

impl<E: Engine + 'static> WriteBuffer<E> {
    pub(crate) fn start(engine: E) -> Result<WriteBuffer<E>, EngineError> {
        let mut buffer = WriteBuffer::new(engine);
        let of_thread = Arc::clone(&buffer.shared);
        let thread = std::thread::Builder::new().name("writes".into()).spawn(move || of_thread.run());
        buffer.thread = Some(thread.map_err(|error| EngineError::io("start a thread for writes", &error))?);
        Ok(buffer)
    }

    /// Without its thread.
    fn new(engine: E) -> WriteBuffer<E> {
        let shared = Arc::new(Shared {
            engine,
            waiting: Mutex::default(),
            spaces: AtomicU8::new(0),
            full: AtomicBool::new(false),
            work: Condvar::new(),
            written: Condvar::new(),
            reserve: OnceLock::new(),
        });
        WriteBuffer { shared, thread: None }
    }
}

impl<E: Engine + 'static> Drop for WriteBuffer<E> {
    /// Ends the thread, so that the engine closes with this buffer, and others may then open its folder.
    fn drop(&mut self) {
        let mut waiting = self.shared.lock();
        waiting.end_gathering();
        waiting.ending = true;
        drop(waiting);
        self.shared.work.notify_one();
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

impl Waiting {
    fn push(&mut self, run: Run) {
        self.runs.push_back(Arc::new(run));
        self.come += 1;
    }

    /// Makes a run of what was gathered, if anything was.
    fn end_gathering(&mut self) {
        if !self.gathered.batches.is_empty() {
            let batch = self.gathered.take();
            self.push(Run::new(batch));
        }
    }

    /// Whether at least such a part waits of what may: the whole, or a half.
    fn has_a_part(&self, of: usize) -> bool {
        let writes: usize = self.runs.iter().map(|run| run.batch.writes().len()).sum();
        let bytes: usize = self.runs.iter().map(|run| run.bytes).sum();
        self.runs.len() * of >= RUNS_MAX || writes * of >= WRITES_MAX || bytes * of >= BYTES_MAX
    }

    /// The bits of the spaces for which anything waits.
    fn spaces(&self) -> u8 {
        let in_runs = |space: &Space| self.runs.iter().any(|run| !run.places(*space).is_empty());
        let gathered = spaces(self.gathered.writes());
        Space::ALL.into_iter().filter(in_runs).fold(gathered, |all, space| all | bit(space))
    }

    /// How many runs the engine has.
    fn gone(&self) -> u64 {
        self.come - self.runs.len() as u64
    }

    fn refuse_if_failed(&self) -> Result<(), EngineError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

impl<E: Engine> Shared<E> {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // Nothing under this lock can leave it half changed.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lock, once there is room for more.
    fn lock_with_room(&self) -> MutexGuard<'_, Waiting> {
        let full = |_: &mut Waiting| self.full.load(Ordering::Relaxed);
        self.written.wait_while(self.lock(), full).unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        loop {
            let idle = |waiting: &mut Waiting| waiting.runs.is_empty() && !waiting.ending;
            let waiting = self.work.wait_while(self.lock(), idle).unwrap_or_else(PoisonError::into_inner);
            let (upto, ending) = (waiting.come, waiting.ending);
            drop(waiting);
            if self.write_upto(upto).is_err() || ending {
                return;
            }
        }
    }

    /// Returns once the engine has the first so many runs. It writes those that nobody else does.
    fn write_upto(&self, runs: u64) -> Result<(), EngineError> {
        while self.write_first(runs)? {}
        Ok(())
    }

    /// Has the engine take the oldest run, if that is among the first so many. Says whether it was.
    fn write_first(&self, runs: u64) -> Result<bool, EngineError> {
        let is_taken = |waiting: &mut Waiting| waiting.writing && waiting.gone() < runs;
        let mut waiting =
            self.written.wait_while(self.lock(), is_taken).unwrap_or_else(PoisonError::into_inner);
        waiting.refuse_if_failed()?;
        let Some(run) = waiting.runs.front().filter(|_| waiting.gone() < runs).cloned() else {
            return Ok(false);
        };
        waiting.writing = true;
        drop(waiting);
        self.make_space_for(run.bytes);
        let written = guarded("write", || self.engine.apply(&run.batch));
        let mut waiting = self.lock();
        waiting.writing = false;
        match &written {
            Ok(()) => {
                waiting.runs.pop_front();
                self.spaces.store(waiting.spaces(), Ordering::Release);
                self.full.fetch_and(waiting.has_a_part(2), Ordering::Relaxed);
                drop(waiting);
                self.written.notify_all();
            }
            Err(error) => {
                self.fail(waiting, error);
                // The next write or flush says so, too, but there may be none.
                tracing::error!(%error, "the engine took no more writes");
            }
        }
        written.map(|()| true)
    }

    /// A single failed write stops the store, so the reserve has to be released before it.
    fn make_space_for(&self, bytes: usize) {
        if let Some(reserve) = self.reserve.get() {
            reserve.make_space_for(bytes as u64);
        }
    }

    /// Nothing more is given to the engine, and nobody waits for it.
    fn fail(&self, mut waiting: MutexGuard<'_, Waiting>, error: &EngineError) {
        waiting.failed = Some(error.clone());
        self.full.store(false, Ordering::Relaxed);
        drop(waiting);
        self.written.notify_all();
    }

    fn waits_for(&self, space: Space) -> bool {
        self.spaces.load(Ordering::Acquire) & bit(space) != 0
    }

    /// What the newest waiting write to a key leaves there, if one waits.
    fn newest(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        if !self.waits_for(space) {
            return None;
        }
        let waiting = self.lock();
        let in_runs = || waiting.runs.iter().rev().find_map(|run| run.get(space, key));
        waiting.gathered.get(space, key).or_else(in_runs).map(Option::<&Bytes>::cloned)
    }

    /// What waits for these keys, as runs, newest first. All other writes to them are in the engine.
    fn runs(&self, space: Space, range: Range<'_>) -> Vec<Arc<Run>> {
        if !self.waits_for(space) {
            return Vec::new();
        }
        let waiting = self.lock();
        let gathered = Some(waiting.gathered.between(space, range)).filter(|batch| !batch.is_empty());
        gathered.map(Run::new).map(Arc::new).into_iter().chain(waiting.runs.iter().rev().cloned()).collect()
    }

    /// Visits what the engine does in this `scan` of it, and what waits in its place.
    fn visit(
        &self,
        (space, range, back): (Space, Range<'_>, bool),
        visit: Visit<'_>,
        scan: impl FnOnce(Visit<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let runs = self.runs(space, range);
        if runs.is_empty() || range_is_empty(range.0, range.1) {
            return scan(visit);
        }
        let (mut rows, mut ended) = (Rows::new(&runs, space, range, back), false);
        scan(&mut |key, value| {
            let step = rows.before(Some(key), visit);
            let step = match (step, rows.take(key)) {
                (ControlFlow::Continue(()), None) => visit(key, value),
                (ControlFlow::Continue(()), Some(Some(newer))) => visit(key, newer),
                (step, _) => step,
            };
            ended = step.is_break();
            step
        })?;
        if !ended {
            let _ = rows.before(None, visit);
        }
        Ok(())
    }
}

impl<E: Engine + 'static> Engine for WriteBuffer<E> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.newest(space, key).map_or_else(|| self.shared.engine.get(space, key), Ok)
    }

    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.newest(space, key).map_or_else(|| self.shared.engine.get_small(space, key), Ok)
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: Part,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let scan = |visit: Visit<'_>| self.shared.engine.range(space, from, to, part, visit);
        self.shared.visit((space, (from, to), false), visit, scan)
    }

    fn keys_back(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: VisitKey<'_>,
    ) -> Result<(), EngineError> {
        let scan =
            |visit: Visit<'_>| self.shared.engine.keys_back(space, from, to, &mut |key| visit(key, &[]));
        self.shared.visit((space, (from, to), true), &mut |key, _| visit(key), scan)
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        let bytes = bytes(batch);
        let run = is_a_run(batch.writes().len(), bytes).then(|| Run::new(batch.clone()));
        let mut waiting = self.shared.lock_with_room();
        waiting.refuse_if_failed()?;
        if batch.is_empty() {
            return Ok(());
        }
        self.shared.spaces.fetch_or(spaces(batch.writes().iter()), Ordering::Release);
        if run.is_none() && !waiting.gathered.add(batch, bytes) {
            return Ok(());
        }
        waiting.end_gathering();
        run.into_iter().for_each(|run| waiting.push(run));
        self.shared.full.store(waiting.has_a_part(1), Ordering::Relaxed);
        drop(waiting);
        self.shared.work.notify_one();
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        let mut waiting = self.shared.lock();
        waiting.end_gathering();
        let upto = waiting.come;
        drop(waiting);
        self.shared.write_upto(upto)?;
        self.shared.make_space_for(0);
        self.shared.engine.flush().inspect_err(|error| self.shared.fail(self.shared.lock(), error))
    }

    fn keeps_up(&self) -> bool {
        !self.shared.full.load(Ordering::Relaxed) && self.shared.engine.keeps_up()
    }

    fn catch_up(&self) {
        if self.shared.full.load(Ordering::Relaxed) {
            drop(self.shared.lock_with_room());
        }
        self.shared.engine.catch_up();
    }

    fn may_leave_gaps(&self) -> bool {
        self.shared.engine.may_leave_gaps()
    }

    fn rows_a_seek(&self) -> u64 {
        self.shared.engine.rows_a_seek()
    }

    fn readers_max(&self) -> usize {
        self.shared.engine.readers_max()
    }

    fn disk_use(&self) -> DiskUse {
        self.shared.engine.disk_use()
    }

    fn tidy(&self, upkeep: &Upkeep<'_>) -> Result<(), EngineError> {
        self.shared.engine.tidy(upkeep).inspect_err(|error| self.shared.fail(self.shared.lock(), error))
    }

    fn compact(&self, upkeep: &Upkeep<'_>) -> Result<bool, EngineError> {
        self.shared.engine.compact(upkeep).inspect_err(|error| self.shared.fail(self.shared.lock(), error))
    }

    fn use_reserve(&self, reserve: Arc<Reserve>) {
        let _ = self.shared.reserve.set(reserve);
    }
}

fn is_a_run(writes: usize, bytes: usize) -> bool {
    writes >= RUN_FROM || bytes >= RUN_FROM_BYTES
}

/// Small batches, oldest first, that are not yet enough for a run.
#[derive(Default)]
struct Gathered {
    batches: Vec<Batch>,
    /// The [`start`] of each write's key. Most reads are of other keys, and follow no pointer to learn that.
    starts: Vec<u64>,
    bytes: usize,
}

/// The first bytes of a key: of a record, its token.
fn start(key: &[u8]) -> u64 {
    key.first_chunk().map_or(0, |start| u64::from_ne_bytes(*start))
}

impl Gathered {
    /// Adds a batch whose values have so many bytes. Says whether it is enough now.
    fn add(&mut self, batch: &Batch, bytes: usize) -> bool {
        self.starts.extend(batch.writes().iter().map(|write| start(write.parts().1)));
        self.batches.push(batch.clone());
        self.bytes += bytes;
        is_a_run(self.starts.len(), self.bytes)
    }

    /// All of it, as one batch.
    fn take(&mut self) -> Batch {
        self.starts.clear();
        self.bytes = 0;
        checksum::join(self.batches.drain(..))
    }

    fn writes(&self) -> impl DoubleEndedIterator<Item = &Write> {
        self.batches.iter().flat_map(Batch::writes)
    }

    fn get(&self, space: Space, key: &[u8]) -> Option<Value<'_>> {
        if !self.starts.contains(&start(key)) {
            return None;
        }
        let mut newest_first = self.writes().rev().map(Write::parts);
        newest_first.find(|(at, own, _)| (*at, *own) == (space, key)).map(|(.., value)| value)
    }

    /// A copy of the writes to keys between the bounds.
    fn between(&self, space: Space, range: Range<'_>) -> Batch {
        let is_there = |write: &&Write| {
            write.parts().0 == space && RangeBounds::<[u8]>::contains(&range, write.parts().1)
        };
        self.writes().filter(is_there).cloned().collect::<Vec<_>>().into()
    }
}

/// A batch, with an index of its keys.
struct Run {
    batch: Batch,
    /// For each space, where in the batch the last write to each key is, sorted by key.
    sorted: [Vec<u32>; Space::ALL.len()],
    bytes: usize,
}

/// None where a key is removed.
type Value<'a> = Option<&'a Bytes>;
type Range<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

impl Run {
    fn new(batch: Batch) -> Run {
        let writes = batch.writes();
        let write = |place: &u32| writes.get(*place as usize).map(Write::parts);
        let sorted = Space::ALL.map(|space| {
            let is_here = |place: &u32| write(place).is_some_and(|(at, ..)| at == space);
            let mut places: Vec<u32> = (0..writes.len() as u32).rev().filter(is_here).collect();
            let key = |place: &u32| write(place).map(|(_, key, _)| key);
            // The sort is stable and starts from the last write, so that is the one that stays.
            places.sort_by(|a, b| key(a).cmp(&key(b)));
            places.dedup_by(|a, b| key(a) == key(b));
            places
        });
        let bytes = bytes(&batch);
        Run { batch, sorted, bytes }
    }

    fn places(&self, space: Space) -> &[u32] {
        self.sorted.get(space.index()).map_or(&[], Vec::as_slice)
    }

    fn at(&self, place: u32) -> Option<(&[u8], Value<'_>)> {
        self.batch.writes().get(place as usize).map(Write::parts).map(|(_, key, value)| (key, value))
    }

    fn get(&self, space: Space, key: &[u8]) -> Option<Value<'_>> {
        let places = self.places(space);
        // Merges go up through the keys: most often all that waits is in front.
        let (last, _) = self.at(*places.last()?)?;
        if last < key {
            return None;
        }
        let found = places.binary_search_by(|place| self.at(*place).map(|(at, _)| at).cmp(&Some(key)));
        self.at(*places.get(found.ok()?)?).map(|(_, value)| value)
    }

    /// The writes to keys between the bounds.
    fn between(&self, space: Space, (from, to): Range<'_>) -> &[u32] {
        let places = self.places(space);
        let before =
            |key: &[u8]| places.partition_point(|place| self.at(*place).is_some_and(|(at, _)| at < key));
        let upto =
            |key: &[u8]| places.partition_point(|place| self.at(*place).is_some_and(|(at, _)| at <= key));
        let start = match from {
            Bound::Unbounded => 0,
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => upto(key),
        };
        let end = match to {
            Bound::Unbounded => places.len(),
            Bound::Included(key) => upto(key),
            Bound::Excluded(key) => before(key),
        };
        places.get(start..end).unwrap_or_default()
    }
}

fn bit(space: Space) -> u8 {
    1 << space.index()
}

/// The bits of the spaces that these write to.
fn spaces<'a>(writes: impl Iterator<Item = &'a Write>) -> u8 {
    writes.fold(0, |all, write| all | bit(write.parts().0))
}

/// Of all values.
fn bytes(batch: &Batch) -> usize {
    batch.writes().iter().map(|write| write.parts().2.map_or(0, Bytes::len)).sum()
}

/// The newest writes to keys in a range, in the order of keys or against it.
struct Rows<'a> {
    /// Newest first.
    runs: Vec<(&'a Run, &'a [u32])>,
    back: bool,
}

impl<'a> Rows<'a> {
    fn new(runs: &'a [Arc<Run>], space: Space, range: Range<'_>, back: bool) -> Rows<'a> {
        let runs = runs.iter().map(|run| (&**run, run.between(space, range)));
        Rows { runs: runs.filter(|(_, places)| !places.is_empty()).collect(), back }
    }

    fn next_of(&self, (run, places): &(&'a Run, &'a [u32])) -> Option<(&'a [u8], Value<'a>)> {
        let place = if self.back { places.last() } else { places.first() };
        run.at(*place?)
    }

    /// The next key, and its newest write.
    fn peek(&self) -> Option<(&'a [u8], Value<'a>)> {
        let next = self.runs.iter().filter_map(|run| self.next_of(run));
        next.reduce(|first, other| if self.is_before(other.0, first.0) { other } else { first })
    }

    fn is_before(&self, one: &[u8], other: &[u8]) -> bool {
        if self.back { one > other } else { one < other }
    }

    /// Takes out the newest write to `key`, if there is one. Nothing in front of `key` may be left.
    fn take(&mut self, key: &[u8]) -> Option<Value<'a>> {
        let (next, value) = self.peek()?;
        (next == key).then(|| {
            self.pass(key);
            value
        })
    }

    fn pass(&mut self, key: &[u8]) {
        let mut runs = std::mem::take(&mut self.runs);
        for run in &mut runs {
            if self.next_of(run).is_some_and(|(next, _)| next == key) {
                let rest = if self.back { run.1.split_last() } else { run.1.split_first() };
                run.1 = rest.map_or(&[], |(_, rest)| rest);
            }
        }
        self.runs = runs;
    }

    /// Visits what is in front of a key, or all that is left.
    fn before(&mut self, key: Option<&[u8]>, visit: Visit<'_>) -> ControlFlow<()> {
        while let Some((next, value)) = self.peek()
            && key.is_none_or(|key| self.is_before(next, key))
        {
            self.pass(next);
            value.map_or(ControlFlow::Continue(()), |value| visit(next, value))?;
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use model::{DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
    use proptest::prelude::*;

    use super::*;
    use crate::{Marks, MemoryEngine, Store};

    type Rows = Vec<(Vec<u8>, Vec<u8>)>;

    /// At most so many rows, and keys against their order.
    fn rows(engine: &dyn Engine, space: Space, (from, to): Range<'_>, limit: usize) -> (Rows, Vec<Vec<u8>>) {
        let (mut rows, mut back) = (Vec::new(), Vec::new());
        let step = |len| if len < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            step(rows.len())
        };
        engine.range(space, from, to, Part::Whole, &mut visit).unwrap();
        let mut visit = |key: &[u8]| {
            back.push(key.to_vec());
            step(back.len())
        };
        engine.keys_back(space, from, to, &mut visit).unwrap();
        (rows, back)
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        // Some have a start of their own.
        let start = prop_oneof![Just(Vec::new()), (0..2_u8).prop_map(|byte| vec![byte; 7])];
        (start, prop::collection::vec(0..3_u8, 0..4)).prop_map(|(start, rest)| [start, rest].concat())
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
    }

    proptest! {
        #[test]
        fn what_waits_is_read_as_if_it_were_written(
            batches in prop::collection::vec(
                prop::collection::vec((0..2_usize, key(), prop::option::of(any::<u8>())), 1..RUN_FROM * 5 / 4), 1..6),
            written in 0..6_u64,
            ranges in prop::collection::vec((bound(), bound(), 1..20_usize), 8),
        ) {
            let (buffer, plain) = (WriteBuffer::new(MemoryEngine::new()), MemoryEngine::new());
            for writes in &batches {
                let mut batch = Batch::new();
                for (space, key, value) in writes {
                    match value {
                        Some(value) => batch.put(Space::ALL[*space], &key[..], vec![*value]),
                        None => batch.remove(Space::ALL[*space], &key[..]),
                    };
                }
                buffer.apply(&batch).unwrap();
                plain.apply(&batch).unwrap();
            }
            std::thread::scope(|scope| {
                // Some are written meanwhile.
                scope.spawn(|| buffer.shared.write_upto(written).unwrap());
                for (from, to, limit) in &ranges {
                    let range = (from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]));
                    for space in [Space::Entries, Space::Names] {
                        prop_assert_eq!(rows(&buffer, space, range, *limit), rows(&plain, space, range, *limit));
                    }
                }
                for (space, key, _) in batches.iter().flatten() {
                    let space = Space::ALL[*space];
                    prop_assert_eq!(buffer.get(space, key).unwrap(), plain.get(space, key).unwrap());
                }
                Ok(())
            })?;
            buffer.flush().unwrap();
            prop_assert_eq!(buffer.shared.spaces.load(Ordering::Acquire), 0);
            let all = (Bound::Unbounded, Bound::Unbounded);
            let held = &buffer.shared.engine;
            prop_assert_eq!(rows(held, Space::Names, all, 1_000), rows(&plain, Space::Names, all, 1_000));
        }
    }

    fn batch(keys: std::ops::Range<usize>) -> Batch {
        let mut batch = Batch::new();
        keys.for_each(|key| _ = batch.put(Space::Entries, key.to_be_bytes(), vec![1]));
        batch
    }

    #[test]
    fn an_engine_that_fails_later_takes_nothing_more_and_loses_nothing_that_was_read() {
        for writes in [1, RUN_FROM, WRITES_MAX] {
            let (buffer, batch) = (WriteBuffer::start(MemoryEngine::new()).unwrap(), batch(0..writes));
            buffer.shared.engine.fail_next_apply(0);
            buffer.apply(&batch).unwrap();
            assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
            assert!(matches!(buffer.apply(&batch), Err(EngineError::Injected(_))));
            assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
            assert_eq!(
                buffer.get(Space::Entries, &0_usize.to_be_bytes()).unwrap().as_deref(),
                Some(&[1][..])
            );
            buffer.catch_up();
        }
    }

    #[test]
    fn nothing_is_written_after_a_flush_that_failed() {
        let buffer = WriteBuffer::start(MemoryEngine::new()).unwrap();
        buffer.shared.engine.fail_next_flush();
        assert!(buffer.flush().is_err());
        assert!(matches!(buffer.apply(&batch(0..1)), Err(EngineError::Injected(_))));
    }

    #[test]
    fn a_crash_within_the_gathered_writes_of_a_store_is_no_gap() {
        let open = |engine| Store::open(engine, DigestKey([7; 32]), Marks::default(), &mut |_| {}).unwrap();
        for kept in 0.. {
            let buffer = Arc::new(WriteBuffer::new(MemoryEngine::with_gaps()));
            let (store, engine) = (open(buffer.clone()), &buffer.shared.engine);
            // Keys are made, replaced and deleted.
            for number in 1..12 {
                let dot = Dot { hlc: Hlc::new(number, 0), writer: WriterId(1) };
                let value = (number % 5 != 0).then(|| Sibling::new(dot, "v".into(), None, Expiry::NEVER));
                let write = |mut entry: Entry| {
                    entry.write(&entry.context().clone(), dot, value);
                    Ok::<_, ()>(Some(entry))
                };
                store.update(&Key::new(vec![number as u8 % 4]).unwrap(), write).unwrap();
            }
            buffer.shared.lock().end_gathering();
            buffer.shared.write_upto(u64::MAX).unwrap();
            let writes = engine.unflushed();
            engine.crash_keeping(kept);
            let again = open(Arc::new(engine.durable()));
            assert_eq!((again.opened().gap, again.failure()), (None, None), "{kept} writes");
            if kept == writes {
                return assert_eq!(again.root(), store.root());
            }
        }
    }

    #[test]
    fn what_was_gathered_is_written_when_the_buffer_is_dropped() {
        let buffer = WriteBuffer::start(MemoryEngine::new()).unwrap();
        let shared = Arc::clone(&buffer.shared);
        let held = || shared.engine.get(Space::Entries, &0_usize.to_be_bytes()).unwrap().is_some();
        buffer.apply(&batch(0..1)).unwrap();
        assert!(!held());
        drop(buffer);
        assert!(held());
    }

    #[test]
    fn a_flush_has_every_write_in_front_of_it_whoever_writes_them() {
        let buffer = WriteBuffer::start(MemoryEngine::new()).unwrap();
        std::thread::scope(|scope| {
            for (writer, writes) in [1, 3, RUN_FROM, WRITES_MAX].into_iter().enumerate() {
                let buffer = &buffer;
                scope.spawn(move || {
                    for first in (writer << 24..).step_by(writes).take(40) {
                        buffer.apply(&batch(first..first + writes)).unwrap();
                        buffer.flush().unwrap();
                        let last = (first + writes - 1).to_be_bytes();
                        assert!(buffer.shared.engine.get(Space::Entries, &last).unwrap().is_some());
                    }
                });
            }
        });
        assert!(buffer.keeps_up());
    }
}
