//! Names that wait in memory, and names that a crash has left wrong.
//!
//! A repair brings keys in token order, so their names fall all over the index: writing a name takes as long as writing its record. So
//! the names of a large merge wait here, where listings find them, and are written later, in their own order. No flush waits for them:
//! they follow from the records, and an opening after a crash makes the missing ones again.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use model::{DigestKey, Key};
use smallvec::SmallVec;

use super::change::Batches;
use super::open::for_each_key;
use super::{State, Store, StoreError, record};
use crate::engine::{Batch, Engine, EngineError, Part, Space, range_is_empty};

/// About so much memory the waiting names may take. Beyond it, some are written for each that comes.
pub const WAITING_NAMES_BYTES_MAX: usize = 16 << 20;
/// Names written in one critical section.
const NAMES_A_STEP: usize = 256;
/// Of a [`Balance`], eight bytes each.
const BUCKETS_MAX: u64 = 1 << 20;

/// Most names lie in the nodes of the set, where a search follows no pointers.
type Name = SmallVec<[u8; 32]>;

/// About how much memory a name takes in the set, whose nodes are not full.
fn weight(name: &[u8]) -> usize {
    48 + name.len()
}

/// Names of live keys that the engine does not have yet. They change in the critical section only, and are read outside of it, too.
#[derive(Default)]
pub(super) struct WaitingNames {
    sweep: Mutex<Sweep>,
    /// Their weight. If it is 0, nobody takes the lock.
    bytes: AtomicUsize,
}

#[derive(Default)]
struct Sweep {
    names: BTreeSet<Name>,
    /// The last name written. Writing goes on behind it, and at the front only from the end: so each step finds many neighbours.
    last: Name,
}

impl WaitingNames {
    fn lock(&self) -> MutexGuard<'_, Sweep> {
        // A panic in the critical section stops the store.
        self.sweep.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    pub(super) fn add<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        let mut sweep = self.lock();
        let added = names.filter(|name| sweep.names.insert(Name::from_slice(name)));
        self.bytes.fetch_add(added.map(weight).sum(), Ordering::SeqCst);
    }

    pub(super) fn remove<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        if self.bytes() > 0 {
            let mut sweep = self.lock();
            let removed = names.filter(|name| sweep.names.remove(*name));
            self.bytes.fetch_sub(removed.map(weight).sum(), Ordering::SeqCst);
        }
    }

    /// The first names between the bounds, or the last. Ask before you ask the engine: a name leaves only once the engine has it.
    pub(super) fn between(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
        limit: usize,
    ) -> Vec<Key> {
        if self.bytes() == 0 || range_is_empty(from, to) {
            return Vec::new();
        }
        let sweep = self.lock();
        let keys = sweep.names.range::<[u8], _>((from, to)).filter_map(|name| Key::new(name.to_vec()).ok());
        if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() }
    }

    /// Those that are to be written next, ascending. At least one, if any waits.
    fn next(&self) -> Vec<Name> {
        let Sweep { names, last } = &mut *self.lock();
        if names.last().is_some_and(|end| end <= last) {
            last.clear();
        }
        let behind = names.range::<[u8], _>((Bound::Excluded(&last[..]), Bound::Unbounded));
        let next: Vec<Name> = behind.take(NAMES_A_STEP).cloned().collect();
        *last = next.last().cloned().unwrap_or_default();
        next
    }
}

impl Store {
    /// Whether names wait in memory for [`Store::maintain`] to write them.
    #[must_use]
    pub fn has_waiting_names(&self) -> bool {
        self.waiting_names.bytes() > 0
    }

    /// Writes the waiting names that are too many, each step in a critical section of its own.
    pub(super) fn write_surplus_names(&self) -> Result<(), StoreError> {
        while self.waiting_names.bytes() > WAITING_NAMES_BYTES_MAX {
            self.write_some_names(&mut *self.lock_to_write()?)?;
        }
        Ok(())
    }

    pub(super) fn write_some_names(&self, state: &mut State) -> Result<(), StoreError> {
        let names = self.waiting_names.next();
        let mut batch = Batch::with_room(names.len() + 1);
        if let Some(checksum) = &mut state.checksum {
            checksum.announce(&mut batch, std::iter::empty());
        }
        for name in &names {
            batch.put(Space::Names, &name[..], Bytes::new());
        }
        self.apply(&batch)?;
        self.waiting_names.remove(names.iter().map(Name::as_slice));
        if !self.has_waiting_names() {
            // So that the next flush has something to do.
            self.count(1);
        }
        Ok(())
    }
}

/// Removes names that go with no live key, and adds those that are missing: how many of each. All records must be sound.
pub(super) fn put_right(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    entries: u64,
) -> Result<(u64, u64), EngineError> {
    let balance = Balance::of(engine, entries)?;
    let mut stale = Batches::new(engine);
    for_each_key(engine, Space::Names, &mut |name| match Key::new(name.to_vec()) {
        Ok(key) if !balance.is_off(key.token().0) || is_live(engine, &key, digest_key)? => Ok(()),
        _ => stale.remove(Space::Names, name),
    })?;
    let removed = stale.end()?;
    let mut missing = Batches::new(engine);
    for_each_key(engine, Space::Entries, &mut |at| {
        let Ok((token, key)) = record::read_scanned_key(at) else { return Ok(()) };
        if balance.is_off(token)
            && engine.get(Space::Names, key.as_bytes())?.is_none()
            && is_live(engine, &key, digest_key)?
        {
            missing.put(Space::Names, key.as_bytes())?;
        }
        Ok(())
    })?;
    Ok((removed, missing.end()?))
}

/// For each of some buckets of tokens: the sum of the names' tokens less that of the live keys'. Only keys in a bucket where
/// something is left need a read of their own.
struct Balance(Vec<u64>);

impl Balance {
    fn of(engine: &dyn Engine, entries: u64) -> Result<Balance, EngineError> {
        let mut balance = Balance(vec![0; entries.clamp(1, BUCKETS_MAX) as usize]);
        engine.range(Space::Names, Bound::Unbounded, Bound::Unbounded, Part::First(0), &mut |name, _| {
            if let Ok(key) = Key::new(name.to_vec()) {
                balance.change(key.token().0, u64::wrapping_add);
            }
            ControlFlow::Continue(())
        })?;
        let heads = Part::First(record::HEAD_BYTES);
        engine.range(Space::Entries, Bound::Unbounded, Bound::Unbounded, heads, &mut |at, value| {
            if let Some((token, _)) = record::read_entry_key(at)
                && record::read_head(value).is_some_and(|head| head.leaves.is_none())
            {
                balance.change(token, u64::wrapping_sub);
            }
            ControlFlow::Continue(())
        })?;
        Ok(balance)
    }

    /// Neighbours share one: the names that a crash takes came one after the other.
    fn bucket(&self, token: u64) -> usize {
        ((u128::from(token) * self.0.len() as u128) >> 64) as usize
    }

    fn change(&mut self, token: u64, by: fn(u64, u64) -> u64) {
        let bucket = self.bucket(token);
        self.0.get_mut(bucket).into_iter().for_each(|sum| *sum = by(*sum, token));
    }

    fn is_off(&self, token: u64) -> bool {
        self.0.get(self.bucket(token)) != Some(&0)
    }
}

fn is_live(engine: &dyn Engine, key: &Key, digest_key: &DigestKey) -> Result<bool, EngineError> {
    let record = engine.get(Space::Entries, &record::entry_key(key.token().0, key.as_bytes()))?;
    Ok(record.is_some_and(|r| {
        record::read(key, &r, digest_key).is_ok_and(|(_, entry)| !entry.siblings().is_empty())
    }))
}
