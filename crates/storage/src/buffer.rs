//! Batches that wait in memory until a thread has written them to the engine. Whoever merges thousands of entries goes on meanwhile.
//!
//! A small batch goes straight to the engine if nothing waits and the disk keeps up: waking a thread would take longer.
//!
//! Reads look at the waiting batches first, then at the engine. A batch leaves the buffer only once the engine has it, so no read
//! misses it.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use bytes::Bytes;

use crate::engine::{Batch, Engine, EngineError, Part, Space, Visit, VisitKey, Write, range_is_empty};
use crate::guard::guarded;

/// A batch of fewer writes, with fewer bytes of values, waits only if others do, or if the disk has not kept up.
const WAITS_FROM: usize = 64;
const WAITS_FROM_BYTES: usize = 64 << 10;
/// Once so many batches wait, or writes, or bytes of values, no more are taken until half of them are left: else whoever merges would
/// take each place that is free before anybody else does. A flush waits for all that came before it: for some milliseconds, and for the
/// disk if that is slower.
const RUNS_MAX: usize = 64;
const WRITES_MAX: usize = 1024;
const BYTES_MAX: usize = 4 << 20;

/// An engine, and the writes that wait for it. Reads see both. Dropping it writes what still waits, unless the
/// engine has failed.
pub(crate) struct WriteBuffer<E: Engine + 'static> {
    shared: Arc<Shared<E>>,
    /// Held until a batch is queued or written, so that none overtakes another.
    applying: Mutex<()>,
    thread: Option<JoinHandle<()>>,
}

struct Shared<E> {
    engine: E,
    waiting: Mutex<Waiting>,
    /// Whether any run waits. If none does, reads take no lock.
    any: AtomicBool,
    /// Rung when `waiting` has changed.
    bell: Condvar,
}

#[derive(Default)]
struct Waiting {
    /// Oldest first. The first is being written.
    runs: VecDeque<Arc<Run>>,
    /// There was too much, and half of that is not written yet.
    full: bool,
    /// How many runs there have been.
    come: u64,
    /// Why the engine takes no more writes. The runs stay here, where reads find them.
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
        let waiting = Mutex::default();
        let shared = Arc::new(Shared { engine, waiting, any: AtomicBool::new(false), bell: Condvar::new() });
        WriteBuffer { shared, applying: Mutex::default(), thread: None }
    }
}

impl<E: Engine + 'static> Drop for WriteBuffer<E> {
    /// Ends the thread, so that the engine closes with this buffer, and others may then open its folder.
    fn drop(&mut self) {
        self.shared.lock().ending = true;
        self.shared.bell.notify_all();
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

impl Waiting {
    fn push(&mut self, run: Run) {
        self.runs.push_back(Arc::new(run));
        self.come += 1;
        self.full = self.full || self.has_a_part(1);
    }

    /// The first run is written.
    fn pop(&mut self) {
        self.runs.pop_front();
        self.full = self.full && self.has_a_part(2);
    }

    /// Whether at least such a part waits of what may: the whole, or a half.
    fn has_a_part(&self, of: usize) -> bool {
        let writes: usize = self.runs.iter().map(|run| run.batch.writes().len()).sum();
        let bytes: usize = self.runs.iter().map(|run| run.bytes).sum();
        self.runs.len() * of >= RUNS_MAX || writes * of >= WRITES_MAX || bytes * of >= BYTES_MAX
    }

    /// How many runs the engine has.
    fn gone(&self) -> u64 {
        self.come - self.runs.len() as u64
    }

    fn is_full(&self) -> bool {
        self.full && self.failed.is_none()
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

    fn wait_while(&self, waits: impl FnMut(&mut Waiting) -> bool) -> MutexGuard<'_, Waiting> {
        self.bell.wait_while(self.lock(), waits).unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        loop {
            drop(self.wait_while(|waiting| waiting.runs.is_empty() && !waiting.ending));
            if !self.write_first() {
                return;
            }
        }
    }

    /// Has the engine take the oldest run. Says whether it did.
    fn write_first(&self) -> bool {
        let Some(run) = self.lock().runs.front().cloned() else { return false };
        let written = guarded("write", || self.engine.apply(&run.batch));
        let mut waiting = self.lock();
        match &written {
            Ok(()) => {
                waiting.pop();
                self.any.store(!waiting.runs.is_empty(), Ordering::Release);
            }
            Err(error) => {
                // The next write or flush says so, too, but there may be none.
                tracing::error!(%error, "the engine took no more writes");
                waiting.failed = Some(error.clone());
            }
        }
        drop(waiting);
        self.bell.notify_all();
        written.is_ok()
    }

    /// What the newest waiting write to a key leaves there, if one waits.
    fn newest(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        self.lock().runs.iter().rev().find_map(|run| run.get(space, key)).map(Option::<&Bytes>::cloned)
    }

    /// The waiting runs, newest first. All other writes are in the engine.
    fn runs(&self) -> Vec<Arc<Run>> {
        if !self.any.load(Ordering::Acquire) {
            return Vec::new();
        }
        self.lock().runs.iter().rev().cloned().collect()
    }

    /// Visits what the engine does in this `scan` of it, and what waits in its place.
    fn visit(
        &self,
        (space, range, back): (Space, Range<'_>, bool),
        visit: Visit<'_>,
        scan: impl FnOnce(Visit<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let runs = self.runs();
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

    fn get_first(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.newest(space, key).map_or_else(|| self.shared.engine.get_first(space, key), Ok)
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
        let _one_after_the_other = self.applying.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = self.shared.wait_while(|waiting| waiting.is_full());
        waiting.refuse_if_failed()?;
        let none_waits = waiting.runs.is_empty();
        drop(waiting);
        if batch.is_empty() {
            return Ok(());
        }
        let few = batch.writes().len() < WAITS_FROM && bytes(batch) < WAITS_FROM_BYTES;
        if none_waits && few && self.shared.engine.keeps_up() {
            return self.shared.engine.apply(batch);
        }
        let run = Run::new(batch.clone());
        let mut waiting = self.shared.lock();
        waiting.push(run);
        self.shared.any.store(true, Ordering::Release);
        drop(waiting);
        self.shared.bell.notify_all();
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        let upto = self.shared.lock().come;
        let waiting = self.shared.wait_while(|waiting| waiting.gone() < upto && waiting.failed.is_none());
        waiting.refuse_if_failed()?;
        drop(waiting);
        self.shared.engine.flush()
    }

    fn keeps_up(&self) -> bool {
        !self.shared.lock().is_full() && self.shared.engine.keeps_up()
    }

    fn catch_up(&self) {
        drop(self.shared.wait_while(|waiting| waiting.is_full()));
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
    use proptest::prelude::*;

    use super::*;
    use crate::MemoryEngine;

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
        prop::collection::vec(0..3_u8, 0..4)
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
    }

    proptest! {
        #[test]
        fn what_waits_is_read_as_if_it_were_written(
            batches in prop::collection::vec(
                prop::collection::vec((0..2_usize, key(), prop::option::of(any::<u8>())), 1..WAITS_FROM), 1..6),
            written in 0..6_usize,
            ranges in prop::collection::vec((bound(), bound(), 1..20_usize), 8),
        ) {
            let (buffer, plain) = (WriteBuffer::new(MemoryEngine::new()), MemoryEngine::new());
            for (number, writes) in batches.iter().enumerate() {
                let mut batch = Batch::new();
                // The first is so long that it waits, and the others behind it.
                for (space, key, value) in writes.iter().cycle().take(writes.len().max(WAITS_FROM * usize::from(number == 0))) {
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
                scope.spawn(|| (0..written).for_each(|_| _ = buffer.shared.write_first()));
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
            while buffer.shared.write_first() {}
            buffer.flush().unwrap();
            prop_assert!(!buffer.shared.any.load(Ordering::Acquire));
            let all = (Bound::Unbounded, Bound::Unbounded);
            let held = &buffer.shared.engine;
            prop_assert_eq!(rows(held, Space::Names, all, 1_000), rows(&plain, Space::Names, all, 1_000));
        }
    }

    #[test]
    fn an_engine_that_fails_later_takes_nothing_more_and_loses_nothing_that_was_read() {
        let buffer = WriteBuffer::start(MemoryEngine::new()).unwrap();
        buffer.shared.engine.fail_next_apply(0);
        let mut batch = Batch::new();
        for number in 0..WAITS_FROM {
            batch.put(Space::Entries, [number as u8], vec![1]);
        }
        buffer.apply(&batch).unwrap();
        assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
        assert!(matches!(buffer.apply(&batch), Err(EngineError::Injected(_))));
        assert!(matches!(buffer.flush(), Err(EngineError::Injected(_))));
        assert_eq!(buffer.get(Space::Entries, &[0]).unwrap().as_deref(), Some(&[1][..]));
        buffer.catch_up();
    }
}
