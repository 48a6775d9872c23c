//! Listing live keys in key order, either way, with the keys of a folder folded into one row.
//!
//! While a store is open the names are exactly the live keys: a section that makes a key live or ends that writes its
//! name, too, or lets it wait (`names`), and opening puts right what a crash has left. So a listing that shows no more than keys reads no record,
//! unless something has expired that is still in the store.

use std::ops::{Bound, ControlFlow};

use model::{Entry, Hlc, Key};

use super::record;
use crate::engine::{Batch, Part, Space};
use crate::store::{Store, StoreError};

/// A page ends once its entries weigh this much, in bytes, however few they are: at least one is given.
pub const LIST_BYTES_MAX: usize = 8 << 20;
/// Names read from the engine at a time, at most.
const NAMES_A_READ: usize = 1024;
/// The same, at least.
const NAMES_A_READ_MIN: usize = 16;
/// The same, at most, where folders are folded: what lies behind the first keys of a folder is not needed.
const NAMES_A_FOLDED_READ: usize = 64;
/// A page ends once so many names were looked at, however few of them it shows.
const NAMES_A_PAGE: usize = 64 << 10;

/// Which live keys are listed, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    /// Only keys that begin with these bytes.
    pub prefix: Vec<u8>,
    /// Only keys at or after these bytes.
    pub start: Option<Vec<u8>>,
    /// Only keys before these bytes.
    pub end: Option<Vec<u8>>,
    /// From the last key to the first.
    pub reverse: bool,
    /// Keys in which these bytes follow somewhere behind the prefix are folded into one row, which ends with them. Empty:
    /// none are.
    pub delimiter: Vec<u8>,
    /// Whether entries are read. Keys alone cost much less.
    pub entries: bool,
    /// What has expired at this time is left out.
    pub now: Hlc,
    /// The cluster's own keys, in place of all others.
    pub reserved: bool,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    /// A key, and where entries are read its own, with at least one sibling that has not expired.
    Key(Key, Option<Entry>),
    /// What a folder's keys begin with, as far as the delimiter and with it. There is at least one.
    Folder(Key),
}

/// Some rows, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The rows.
    pub rows: Vec<Row>,
    /// `None` at the end; else the [`Listing::start`] of the next page, or its [`Listing::end`] where the order is
    /// reversed.
    pub next: Option<Key>,
}

/// The part of a listing that is still to be read.
pub(crate) struct Rest<'a> {
    listing: &'a Listing,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// The folder that was given last.
    folder: Option<Key>,
    /// The last key or folder that was passed, where the order is reversed.
    passed: Option<Key>,
}

impl Store {
    /// A page of a listing: at most `rows_max` rows (0 counts as 1) and about `bytes_max` bytes of entries. It may
    /// have fewer, or none, and all the same a next one. Keys written or deleted meanwhile may or may not be there; all
    /// others are. Nothing is locked.
    ///
    /// # Errors
    /// When names or an entry cannot be read: the store has stopped.
    pub fn list(&self, listing: &Listing, rows_max: usize, bytes_max: usize) -> Result<Page, StoreError> {
        let rows_max = rows_max.max(1);
        let names_a_read = if listing.delimiter.is_empty() { NAMES_A_READ } else { NAMES_A_FOLDED_READ };
        let mut page = Page { rows: Vec::new(), next: None };
        let mut rest = Rest::all(listing);
        let (mut bytes, mut looked_at) = (0, 0);
        loop {
            let left = rows_max.saturating_sub(page.rows.len()).saturating_add(1);
            let names = self.names(&rest, left.clamp(NAMES_A_READ_MIN, names_a_read))?;
            let Some(last) = names.last().cloned() else { return Ok(page) };
            let reads = listing.entries || self.hides_some(listing.now)?;
            for key in names {
                if rest.is_folded(&key) || key.is_reserved() != listing.reserved {
                    continue;
                }
                looked_at += 1;
                let is_enough = looked_at > NAMES_A_PAGE;
                let entry = if reads { self.shown(&key, listing.now)? } else { None };
                if reads && entry.is_none() && !is_enough {
                    rest.pass(&key);
                    continue;
                }
                if is_enough || page.rows.len() == rows_max || bytes >= bytes_max {
                    page.next = Some(rest.next(key));
                    return Ok(page);
                }
                bytes += entry.as_ref().map_or(0, |entry| entry.estimated_size() + key.as_bytes().len());
                page.rows.push(rest.row(key, entry.filter(|_| listing.entries)));
            }
            if !rest.go_behind(&last) {
                return Ok(page);
            }
        }
    }

    /// Whether a name may stand for a key that is not to be shown.
    fn hides_some(&self, now: Hlc) -> Result<bool, StoreError> {
        // A store that has stopped may have written the name alone.
        if self.failure().is_some() {
            return Ok(true);
        }
        Ok(!self.rows(Space::Expiry, Bound::Unbounded, now, 1)?.is_empty())
    }

    /// A live key's entry, unless all of it has expired.
    fn shown(&self, key: &Key, now: Hlc) -> Result<Option<Entry>, StoreError> {
        let Some(entry) = self.get(key)?.filter(|entry| !entry.siblings().is_empty()) else {
            self.forget_stale_name(key);
            return Ok(None);
        };
        Ok(entry.siblings().iter().any(|sibling| !sibling.expiry().is_expired_at(now)).then_some(entry))
    }

    /// The next names, in the order of the listing.
    fn names(&self, rest: &Rest<'_>, limit: usize) -> Result<Vec<Key>, StoreError> {
        let (from, to) = (rest.from.as_ref().map(Vec::as_slice), rest.to.as_ref().map(Vec::as_slice));
        let waiting = self.waiting_names.between(from, to, rest.listing.reverse, limit);
        let mut names = Vec::with_capacity(limit);
        let mut wrong = None;
        let mut take = |name: &[u8]| {
            match Key::new(name.to_vec()) {
                Ok(key) => names.push(key),
                Err(error) => wrong = Some(error),
            }
            if names.len() < limit && wrong.is_none() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let scan = if rest.listing.reverse {
            self.engine.keys_back(Space::Names, from, to, &mut take)
        } else {
            self.engine.range(Space::Names, from, to, Part::First(0), &mut |name, _| take(name))
        };
        scan.map_err(|error| {
            self.stop(&format!("names cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        if let Some(error) = wrong {
            return Err(self.stop_for_damage(&format!("a name is damaged: {error}")));
        }
        if !waiting.is_empty() {
            names.extend(waiting);
            names.sort_by(|a, b| if rest.listing.reverse { b.cmp(a) } else { a.cmp(b) });
            names.dedup();
            names.truncate(limit);
        }
        Ok(names)
    }

    /// A name without a live key is removed when met; if that cannot be done now, it stays harmless.
    fn forget_stale_name(&self, key: &Key) {
        let Ok(_state) = self.lock_open() else { return };
        // Whoever reads does not wait until the disk has kept up.
        if !self.keeps_up() {
            return;
        }
        let at = record::entry_key(key.token().0, key.as_bytes());
        if self.read(key, &at).is_ok_and(|held| held.entry.siblings().is_empty()) {
            let mut batch = Batch::new();
            batch.remove(Space::Names, key.as_bytes());
            let _stopped = self.apply(&batch);
        }
    }
}

impl<'a> Rest<'a> {
    fn all(listing: &'a Listing) -> Rest<'a> {
        let start = listing.start.as_ref().map_or(&listing.prefix, |start| start.max(&listing.prefix));
        let behind = behind(&listing.prefix);
        let end = match (&listing.end, behind) {
            (Some(end), Some(behind)) => Some(behind.min(end.clone())),
            (end, behind) => behind.or_else(|| end.clone()),
        };
        Rest {
            listing,
            from: Bound::Included(start.clone()),
            to: end.map_or(Bound::Unbounded, Bound::Excluded),
            folder: None,
            passed: None,
        }
    }

    fn is_folded(&self, key: &Key) -> bool {
        self.folder.as_ref().is_some_and(|folder| is_in(key, folder))
    }

    fn pass(&mut self, passed: &Key) {
        if self.listing.reverse {
            self.passed = Some(passed.clone());
        }
    }

    /// The row that a key comes to, which is passed with it.
    fn row(&mut self, key: Key, entry: Option<Entry>) -> Row {
        match folder_of(&key, self.listing) {
            None => {
                self.pass(&key);
                Row::Key(key, entry)
            }
            Some(folder) => {
                self.pass(&folder);
                self.folder = Some(folder.clone());
                Row::Folder(folder)
            }
        }
    }

    /// Where the next page begins, if this key is the first that may be on it.
    fn next(&self, key: Key) -> Key {
        if self.listing.reverse { self.passed.clone().unwrap_or(key) } else { key }
    }

    /// Leaves what was read behind, and with it what is left of a folder. False when nothing can follow.
    fn go_behind(&mut self, last: &Key) -> bool {
        let folder = self.folder.as_ref().filter(|folder| is_in(last, folder)).map(Key::as_bytes);
        match (self.listing.reverse, folder) {
            (false, None) => self.from = Bound::Excluded(last.as_bytes().to_vec()),
            (false, Some(folder)) => match behind(folder) {
                Some(next) => self.from = Bound::Included(next),
                None => return false,
            },
            (true, folder) => self.to = Bound::Excluded(folder.unwrap_or(last.as_bytes()).to_vec()),
        }
        true
    }
}

fn is_in(key: &Key, folder: &Key) -> bool {
    key.as_bytes().starts_with(folder.as_bytes())
}

/// What of a key is a folder's: all up to the first delimiter behind the prefix, and that.
fn folder_of(key: &Key, listing: &Listing) -> Option<Key> {
    let delimiter = listing.delimiter.as_slice();
    if delimiter.is_empty() {
        return None;
    }
    let behind = key.as_bytes().get(listing.prefix.len()..)?;
    let at = behind.windows(delimiter.len()).position(|window| window == delimiter)?;
    let folder = key.as_bytes().get(..listing.prefix.len() + at + delimiter.len())?;
    Key::new(folder.to_vec()).ok()
}

/// The first bytes behind all that begin with these; none where there are none.
fn behind(prefix: &[u8]) -> Option<Vec<u8>> {
    let kept = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut next = prefix.get(..=kept)?.to_vec();
    *next.last_mut()? += 1;
    Some(next)
}
