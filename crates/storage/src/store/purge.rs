//! Forgetting, in the two steps of a purge: tombstones leave tree, sketch and count once the watermark has passed them,
//! and the disk after a grace, in which merges still see them. What has expired leaves at once.

use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use model::{Hlc, Key};

use super::{Advance, Forgot, Marks, Purged, Seq, Waiting, change, record};
use crate::engine::Space;
use crate::store::change::{Change, Section, Standing, Was, read_row, row};
use crate::store::{self, Held, State, Store, StoreError};

/// Entries looked at in one critical section at most.
const ROWS_A_SECTION: usize = 128;

/// A row of an index, and the record it names.
struct Named {
    row: Box<[u8]>,
    time: Hlc,
    key: Key,
    token: u64,
    at: Box<[u8]>,
    held: Held,
    was: Was,
}

impl Store {
    /// Step one of a purge, by state and marks alone. Tombstones whose context lies at or under the watermark leave
    /// tree, sketch and count, not the disk; entries whose last expiry is at or under the horizon leave altogether;
    /// expired siblings of others are removed. At most `limit` entries a call (0 counts as 1), a few at a time in one
    /// critical section: call it until it is done.
    ///
    /// Marks never fall: lower ones than before change nothing. From the first call on they count for merges (see
    /// [`Store::merge`]). Until the call that is done, tombstones that arrive between where the purge has come and
    /// the watermark stand in the tree, and leave it with the others: as if the watermark rose in small steps. They
    /// must be on the node's disk before, so that the next [`Store::open`] is handed no lower ones.
    ///
    /// # Errors
    /// When the store could not; a part may have been done.
    pub fn advance(&self, marks: Marks, limit: usize) -> Result<Advance, StoreError> {
        let mut advance = Advance::default();
        let mut left = limit.max(1);
        while left > 0 && !advance.done {
            let mut state = self.lock_to_write()?;
            let marks = self.marks.raise(marks);
            let rows_max = left.min(ROWS_A_SECTION);
            let mut rows = self.expire_some(&mut state, marks.horizon, rows_max, &mut advance)?;
            if rows == 0 {
                rows = self.purge_some(&mut state, marks.watermark, rows_max, &mut advance)?;
            }
            advance.done = rows == 0;
            left = left.saturating_sub(rows);
        }
        self.grow_between()?;
        advance.seq = self.counted();
        Ok(advance)
    }

    /// Step two of a purge: takes off the disk at most `limit` tombstones (0 counts as 1) that left the tree by a
    /// watermark at or under `upto`. Merges know nothing of them from then on: the grace must be over, and every
    /// session ended that was open when they left the tree.
    ///
    /// # Errors
    /// When the store could not; a part may have been done.
    pub fn forget(&self, upto: Hlc, limit: usize) -> Result<Forgot, StoreError> {
        let mut forgot = Forgot::default();
        let mut left = limit.max(1);
        while left > 0 && !forgot.done {
            let mut state = self.lock_to_write()?;
            let rows = self.forget_some(&mut state, upto, left.min(ROWS_A_SECTION), &mut forgot)?;
            forgot.done = rows == 0;
            left = left.saturating_sub(rows);
        }
        self.grow_between()?;
        Ok(forgot)
    }

    /// How far forgetting has come. May be called from the `decide` of [`Store::update`]: what it says holds until
    /// that has returned.
    #[must_use]
    pub fn marks(&self) -> Marks {
        self.marks.get()
    }

    /// Tombstones and bytes that wait, for the watermark and for the end of the grace.
    #[must_use]
    pub fn waiting(&self) -> Waiting {
        self.lock().tally.waiting
    }

    /// Whether a value expires at or under this time, and so waits for the horizon.
    ///
    /// # Errors
    /// The index cannot be read, which stops the store.
    pub fn has_expired(&self, now: Hlc) -> Result<bool, StoreError> {
        Ok(!self.rows(Space::Expiry, Bound::Unbounded, now, 1)?.is_empty())
    }

    /// A step of growth, or of shrinking after much was forgotten.
    fn grow_between(&self) -> Result<(), StoreError> {
        let mut state = self.lock_open()?;
        self.grow(&mut state, store::ENTRIES_A_CALL).map(drop)
    }

    /// Does what the first rows of the expiry index say, and gives how many there were.
    fn expire_some(
        &self,
        state: &mut State,
        horizon: Hlc,
        rows_max: usize,
        advance: &mut Advance,
    ) -> Result<usize, StoreError> {
        let rows = self.rows(Space::Expiry, Bound::Unbounded, horizon, rows_max)?;
        let mut section = Section::with_room(rows.len());
        let found = rows.len();
        let mut named = self.named(&state.purged, Space::Expiry, rows, &mut section)?;
        for Named { row, time, key, token, at, held, was } in &mut named {
            if was.times.expiry != Some(*time) {
                section.remove_row(Space::Expiry, std::mem::take(row));
                continue;
            }
            let place = (&*key, *token, &**at);
            if held.entry.is_fully_expired_at(horizon) {
                advance.expired += 1;
                // By this machine's clock it may have expired before, and was told then.
                let is_told = held.entry.siblings().len() == 1 && self.expiring.has_told(*time);
                let was = if is_told { was.hidden() } else { *was };
                section.replace(place, was, None, &state.purged);
                continue;
            }
            advance.trimmed += 1;
            held.entry.remove_expired(horizon);
            let digest = held.entry.digest(key, &self.digest_key);
            let record = Bytes::from(record::write(&held.entry, digest));
            section.replace(place, *was, Some((&held.entry, digest, record)), &state.purged);
        }
        self.commit(state, section)?;
        Ok(found)
    }

    /// Takes the next tombstones out of the tree, and gives how many rows there were. Nothing is written for that.
    fn purge_some(
        &self,
        state: &mut State,
        watermark: Hlc,
        rows_max: usize,
        advance: &mut Advance,
    ) -> Result<usize, StoreError> {
        if state.purged.time > watermark || state.purged == Purged::whole(watermark) {
            return Ok(0);
        }
        let behind = match &state.purged {
            Purged { time, at: Some(at) } => Some(Bound::Excluded(change::row(*time, at))),
            Purged { time, at: None } => time.next().map(|next| Bound::Included(change::row(next, &[]))),
        };
        let Some(from) = behind else { return Ok(0) };
        let rows = self.rows(Space::Tombstones, from.as_ref().map(|row| &**row), watermark, rows_max)?;
        let found = rows.len();
        let last = rows.last().filter(|_| found == rows_max).and_then(|row| read_row(row));
        let next = last.map_or(Purged::whole(watermark), |(time, at)| Purged { time, at: Some(at.into()) });
        let mut section = Section::with_room(found);
        let named = self.named(&state.purged, Space::Tombstones, rows, &mut section)?;
        for Named { row, time, key, token, was, .. } in &named {
            match was.standing {
                Standing::Tombstone { bytes, .. } if was.times.leaves == Some(*time) => {
                    advance.purged += 1;
                    let is = Standing::Purged { bytes };
                    let change =
                        Change { key, token: *token, was: was.standing, is, values_changed_by: None };
                    section.changes.push(change);
                }
                _ => section.remove_row(Space::Tombstones, row.clone()),
            }
        }
        // From here on the entries in the tree are those that this place says.
        state.purged = next;
        self.commit(state, section)?;
        Ok(found)
    }

    /// Takes the first tombstones that have left the tree off the disk, and gives how many rows there were.
    fn forget_some(
        &self,
        state: &mut State,
        upto: Hlc,
        rows_max: usize,
        forgot: &mut Forgot,
    ) -> Result<usize, StoreError> {
        let upto = upto.min(state.purged.time);
        let mut rows = self.rows(Space::Tombstones, Bound::Unbounded, upto, rows_max)?;
        rows.retain(|row| read_row(row).is_none_or(|(time, at)| state.purged.is_behind(time, at)));
        let found = rows.len();
        let mut section = Section::with_room(found);
        let named = self.named(&state.purged, Space::Tombstones, rows, &mut section)?;
        for Named { row, time, key, token, at, was, .. } in &named {
            if was.times.leaves == Some(*time) {
                forgot.rows += 1;
                section.replace((key, *token, at), *was, None, &state.purged);
            } else {
                section.remove_row(Space::Tombstones, row.clone());
            }
        }
        self.commit(state, section)?;
        Ok(found)
    }

    /// The records that rows name. Rows that name none are removed.
    fn named(
        &self,
        purged: &Purged,
        space: Space,
        rows: Vec<Box<[u8]>>,
        section: &mut Section<'_>,
    ) -> Result<Vec<Named>, StoreError> {
        let mut named = Vec::with_capacity(rows.len());
        for row in rows {
            let read = read_row(&row).and_then(|(time, at)| {
                let (token, key) = record::read_scanned_key(at).ok()?;
                Some((time, token, key, Box::<[u8]>::from(at)))
            });
            let Some((time, token, key, at)) = read else {
                section.remove_row(space, row);
                continue;
            };
            let held = self.read(&key, &at)?;
            let was = Was::of(&held, &at, purged);
            named.push(Named { row, time, key, token, at, held, was });
        }
        Ok(named)
    }

    /// Some rows of an index up to a time, the earliest first.
    pub(super) fn rows(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        upto: Hlc,
        limit: usize,
    ) -> Result<Vec<Box<[u8]>>, StoreError> {
        change::rows(&*self.engine, space, from, upto, limit).map_err(|error| {
            self.stop(&format!("an index cannot be read: {error}"));
            StoreError::Engine(error)
        })
    }
}

// Values that expire by this machine's clock. No read shows them from then on, which is a change like any other to whoever follows
// the store. They leave it later, once the cluster agrees that they have expired.

/// Keys that are told in one critical section.
const KEYS_A_SECTION: usize = 1_024;

/// What is called when something comes that expires sooner than all that is there, in the critical section.
type OnSooner = Box<dyn Fn() + Send + Sync>;

/// How far expiries were told, and who is to hear of one that comes sooner than the next.
#[derive(Default)]
pub(super) struct Expiring {
    /// All that expires at or under this time was told.
    told: AtomicU64,
    /// When the next one was that somebody waits for; 0 where nobody does.
    awaited: AtomicU64,
    then: Mutex<Option<OnSooner>>,
}

impl fmt::Debug for Expiring {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Expiring").field("told", &self.told).finish_non_exhaustive()
    }
}

impl Expiring {
    fn has_told(&self, at: Hlc) -> bool {
        at.as_u64() <= self.told.load(Ordering::SeqCst)
    }

    /// Something was written that expires then.
    pub(super) fn comes(&self, at: Hlc) {
        if at.as_u64() < self.awaited.load(Ordering::SeqCst)
            && self.awaited.swap(0, Ordering::SeqCst) > 0
            && let Some(then) = &*self.then.lock().unwrap_or_else(PoisonError::into_inner)
        {
            then();
        }
    }
}

impl Store {
    /// What is called when something is written that expires before what [`Store::tell_expired`] has named, in place of what it
    /// was. It must not call the store.
    pub fn on_sooner_expiry(&self, then: Box<dyn Fn() + Send + Sync>) {
        *self.expiring.then.lock().unwrap_or_else(PoisonError::into_inner) = Some(then);
    }

    /// Adds to the log of changes which keys have values that expired since the last call, by the clock of whoever calls, and says
    /// when the next one does; none where nothing expires.
    ///
    /// # Errors
    /// When the store has stopped, or does so since the index cannot be read.
    pub fn tell_expired(&self, now: Hlc) -> Result<Option<Hlc>, StoreError> {
        // Before the look at what is there: whatever comes after that makes the call.
        self.expiring.awaited.store(u64::MAX, Ordering::SeqCst);
        // Where the clock was set back it is told again what expires again.
        let told = Hlc::from_u64(self.expiring.told.load(Ordering::SeqCst)).min(now);
        let mut from = told.next().map(|next| Bound::Included(row(next, &[])));
        while let Some(place) = from.take() {
            let rows = self.rows(Space::Expiry, place.as_ref().map(|row| &**row), now, KEYS_A_SECTION)?;
            self.tell_hidden(&rows)?;
            from = rows.into_iter().next_back().map(Bound::Excluded);
        }
        self.expiring.told.store(now.as_u64(), Ordering::SeqCst);
        let Some(behind) = now.next() else { return Ok(None) };
        let rows = self.rows(Space::Expiry, Bound::Included(&*row(behind, &[])), Hlc::MAX, 1)?;
        let next = rows.first().and_then(|row| read_row(row)).map(|(time, _)| time);
        self.expiring.awaited.fetch_min(next.map_or(u64::MAX, Hlc::as_u64), Ordering::SeqCst);
        Ok(next)
    }

    /// Gives each of these a number of its own, as a write has: whoever follows the store goes by those.
    fn tell_hidden(&self, rows: &[Box<[u8]>]) -> Result<(), StoreError> {
        let key = |row: &[u8]| Some(record::read_scanned_key(read_row(row)?.1).ok()?.1);
        let keys: Vec<Key> = rows.iter().filter_map(|row| key(row)).collect();
        if keys.is_empty() {
            return Ok(());
        }
        // For the order alone: nothing is written to the engine.
        let _in_order = self.lock_open()?;
        let before = self.count(keys.len() as u64).0 - keys.len() as u64;
        self.changes.add(keys.iter().zip(1..).map(|(key, at)| (Seq(before + at), key.as_bytes())));
        Ok(())
    }
}
