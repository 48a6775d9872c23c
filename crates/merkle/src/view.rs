//! A store as of one instant: what a search reads of it, and the tree as it was then, which is the live one minus what has
//! changed since.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::ControlFlow;
use std::slice;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::hint::SizeHint;
use crate::sketch::{Cells, CellsThen, Field, kept_cells};
use crate::tree::{Prefix, RangeDigest, Tree};

/// An entry of a frozen view: its token, its key, its digest.
pub type FrozenEntry = (u64, Box<[u8]>, u128);

/// Why a frozen view cannot answer. A session that meets it ends and claims nothing; the next one freezes again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ViewLost {
    /// More changed since the freezing than the view may remember.
    #[error("more has changed since the view was frozen than it can remember")]
    Overflowed,
    /// The view was released, or never was.
    #[error("the view is not open")]
    Released,
    /// The range asked for is finer than the leaves, or the cells are more than go with so many leaves.
    #[error("the range is finer than the leaves of the tree, or more cells are asked for than are kept")]
    TooDeep,
    /// The store has grown past the field that the view's sketch was in. All else can still be read.
    #[error("the sketch is in another field since")]
    FieldChanged,
    /// The store could not read an entry.
    #[error("the store cannot be read: {0}")]
    Unreadable(String),
}

/// Called with the number of a span, and token, key and digest of an entry in it.
pub type VisitMany<'a> = &'a mut dyn FnMut(usize, u64, &[u8], u128);

/// A store as of one instant, whatever is written meanwhile. All answers of one value must be of the same instant.
pub trait Frozen {
    /// Root, leaf bits and size hint.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn opening(&self) -> Result<Opening, ViewLost>;

    /// The digest of everything.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn root(&self) -> Result<RangeDigest, ViewLost> {
        Ok(self.opening()?.root)
    }

    /// The digest of a range of at most as many bits as the opening's `leaf_bits`.
    ///
    /// # Errors
    /// The view cannot answer any more, or the range is finer than that.
    fn range(&self, prefix: Prefix) -> Result<RangeDigest, ViewLost>;

    /// The digests of many ranges, in their order. Worth overriding where one lock can serve them all; at most
    /// 90,000 are asked for at a time.
    ///
    /// # Errors
    /// As [`Frozen::range`].
    fn ranges(&self, prefixes: &[Prefix]) -> Result<Vec<RangeDigest>, ViewLost> {
        prefixes.iter().map(|prefix| self.range(*prefix)).collect()
    }

    /// Cells `from..to` of the sketch. Three for each of the opening's leaves are kept.
    ///
    /// # Errors
    /// The view cannot answer any more, more cells are asked for than are kept, or the sketch is in another field now.
    fn cells(&self, from: usize, to: usize) -> Result<Cells, ViewLost>;

    /// Up to `limit` entries with tokens in `first..=last`, in (token, key) order, from the first one after `after`
    /// on. Fewer than `limit` means that there are no more.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<FrozenEntry>, ViewLost>;

    /// Passes to `visit` (token, key, digest) of what [`Frozen::entries`] would give, in that order. Worth overriding:
    /// a search looks at some ten entries for each that it names, and this way their keys need not be copied.
    ///
    /// # Errors
    /// The view cannot answer any more. Some entries may have been visited.
    fn scan(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(u64, &[u8], u128),
    ) -> Result<(), ViewLost> {
        for (token, key, digest) in self.entries(first, last, after, limit)? {
            visit(token, &key, digest);
        }
        Ok(())
    }

    /// Passes to `visit` the number of a span (first and last token) and what [`Frozen::scan`] would give of it, for
    /// many spans at once, which ascend and do not overlap: the first `limit` entries in all, of the first span from
    /// behind `after` on. Fewer than `limit` means that all were visited. Worth overriding where neighbouring spans
    /// can be read with one lock; at most 1,024 are asked for at a time.
    ///
    /// # Errors
    /// As [`Frozen::scan`].
    fn scan_many(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: VisitMany<'_>,
    ) -> Result<(), ViewLost> {
        let mut left = limit;
        for (number, (first, last)) in spans.iter().enumerate() {
            if left == 0 {
                break;
            }
            self.scan(*first, *last, after.filter(|_| number == 0), left, &mut |token, key, digest| {
                left = left.saturating_sub(1);
                visit(number, token, key, digest);
            })?;
        }
        Ok(())
    }

    /// The digest of one key's entry, `None` when there is no entry.
    ///
    /// # Errors
    /// The view cannot answer any more.
    fn digest_of(&self, token: u64, key: &[u8]) -> Result<Option<u128>, ViewLost>;
}

// The tree as of one instant.

/// Bytes of keys that a view may remember for each change it may remember, on average; beside them one whole key.
const KEY_BYTES_PER_CHANGE: usize = 64;
const KEY_BYTES_SPARE: usize = 1024;

/// What one key's entry was when the view was frozen, and what it is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Change {
    then: Option<u128>,
    now: Option<u128>,
}

impl Change {
    /// What must be added to a live digest to get the frozen one.
    fn back(self) -> RangeDigest {
        RangeDigest::change(self.now, self.then)
    }
}

type KeyChange = (Box<[u8]>, Change);
/// The changed keys of one token, ascending; nearly always one.
type AtToken = Vec<KeyChange>;

/// A key that has changed since a view was frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed<'a> {
    /// The key's token.
    pub token: u64,
    /// The key.
    pub key: &'a [u8],
    /// Its digest when the view was frozen, `None` for no entry.
    pub then: Option<u128>,
    /// Its digest now, `None` for no entry.
    pub now: Option<u128>,
}

/// A frozen view of a [`Tree`]: root and hint of the instant it was made, and every key changed since with what it
/// was then. Digests are additive, so "live minus what changed" is exact.
///
/// Whoever changes the tree calls [`FrozenView::record`] in the same critical section. What is remembered is
/// bounded; past the bound the view is lost for good and says so.
#[derive(Clone, Debug)]
pub struct FrozenView {
    opening: Opening,
    changes: BTreeMap<u64, AtToken>,
    changes_len: usize,
    key_bytes: usize,
    changes_max: usize,
    overflowed: bool,
}

impl FrozenView {
    /// Freezes `tree` as it is now. The view remembers at most `limit_changes` keys changed since, whose keys are 64
    /// bytes long on average.
    pub fn freeze(tree: &Tree, limit_changes: usize) -> FrozenView {
        FrozenView {
            opening: tree.opening(),
            changes: BTreeMap::new(),
            changes_len: 0,
            key_bytes: 0,
            changes_max: limit_changes,
            overflowed: false,
        }
    }

    /// Takes in that a key went from `old` to `new` in the live tree. Past the limit the view is lost, and its
    /// memory given back at once.
    pub fn record(&mut self, token: u64, key: &[u8], old: Option<u128>, new: Option<u128>) {
        if self.overflowed || old == new {
            return;
        }
        let at_token = self.changes.entry(token).or_default();
        match at_token.binary_search_by(|(other, _)| (**other).cmp(key)) {
            Err(place) => {
                at_token.insert(place, (key.into(), Change { then: old, now: new }));
                self.changes_len += 1;
                self.key_bytes += key.len();
            }
            Ok(place) => {
                if let Some((_, change)) = at_token.get_mut(place) {
                    change.now = new;
                    // Back to what it was: nothing to remember.
                    if change.then == new {
                        at_token.remove(place);
                        self.changes_len -= 1;
                        self.key_bytes -= key.len();
                    }
                }
                if at_token.is_empty() {
                    self.changes.remove(&token);
                }
            }
        }
        let key_bytes_max =
            self.changes_max.saturating_mul(KEY_BYTES_PER_CHANGE).saturating_add(KEY_BYTES_SPARE);
        if self.changes_len > self.changes_max || self.key_bytes > key_bytes_max {
            self.overflowed = true;
            self.changes = BTreeMap::new();
        }
    }

    /// Number of keys that differ from what they were when the view was frozen; 0 once it is lost.
    pub fn changes(&self) -> usize {
        if self.overflowed { 0 } else { self.changes_len }
    }

    /// Root, leaf bits and hint of the frozen instant.
    ///
    /// # Errors
    /// The view is lost.
    pub fn opening(&self) -> Result<Opening, ViewLost> {
        self.whole().map(|()| self.opening)
    }

    /// The digest of everything at the frozen instant.
    ///
    /// # Errors
    /// The view is lost.
    pub fn root(&self) -> Result<RangeDigest, ViewLost> {
        Ok(self.opening()?.root)
    }

    /// The digest of a range at the frozen instant; `tree` is the live tree that was frozen, however grown since.
    ///
    /// # Errors
    /// The view is lost, or the range is finer than the live leaves.
    pub fn range(&self, tree: &Tree, prefix: Prefix) -> Result<RangeDigest, ViewLost> {
        self.whole()?;
        let live = tree.range(prefix)?;
        if self.changes.is_empty() {
            return Ok(live);
        }
        let changes = self.changes.range(prefix.first_token()..=prefix.last_token());
        let back = changes.flat_map(|(_, at_token)| at_token).map(|(_, change)| change.back());
        Ok(back.fold(live, RangeDigest::add))
    }

    /// Cells `from..to` of the sketch and what has changed since the frozen instant; taking that back gives the cells
    /// of that instant. `tree` is the live tree that was frozen.
    ///
    /// # Errors
    /// The view is lost, cells that the frozen tree did not keep are asked for, or the tree has grown past the field
    /// that its sketch was in.
    pub fn cells(&self, tree: &Tree, from: usize, to: usize) -> Result<CellsThen, ViewLost> {
        let opening = self.opening()?;
        if from > to || to > kept_cells(opening.leaf_bits) {
            return Err(ViewLost::TooDeep);
        }
        if tree.sketch.field() != Field::of_leaves(opening.leaf_bits) {
            return Err(ViewLost::FieldChanged);
        }
        let mut cells = CellsThen::new(tree.cells(from, to));
        for (token, changes) in &self.changes {
            changes.iter().for_each(|(_, change)| cells.changed(*token, change.then, change.now));
        }
        Ok(cells)
    }

    /// The digest that a key's entry had at the frozen instant, given what it has `now` in the live store; `None`
    /// stands for no entry.
    ///
    /// # Errors
    /// The view is lost.
    pub fn digest_now_to_then(
        &self,
        token: u64,
        key: &[u8],
        now: Option<u128>,
    ) -> Result<Option<u128>, ViewLost> {
        self.whole()?;
        let at_token = self.changes.get(&token).map_or(&[][..], Vec::as_slice);
        let change = at_token.iter().find(|(other, _)| **other == *key);
        Ok(change.map_or(now, |(_, change)| change.then))
    }

    /// The keys with tokens in `first..=last` that are not what they were, in (token, key) order. Nothing when
    /// `first` is above `last`, or the view is lost.
    pub fn changed_in(&self, first: u64, last: u64) -> impl Iterator<Item = Changed<'_>> {
        ChangedIn { tokens: self.changes.range(first..=last.max(first)), at_token: None }
            .filter(move |_| first <= last)
    }

    fn whole(&self) -> Result<(), ViewLost> {
        if self.overflowed { Err(ViewLost::Overflowed) } else { Ok(()) }
    }
}

/// Walks tokens, then the keys of each.
struct ChangedIn<'a> {
    tokens: btree_map::Range<'a, u64, AtToken>,
    at_token: Option<(u64, slice::Iter<'a, KeyChange>)>,
}

impl<'a> Iterator for ChangedIn<'a> {
    type Item = Changed<'a>;

    fn next(&mut self) -> Option<Changed<'a>> {
        loop {
            if let Some((token, keys)) = &mut self.at_token
                && let Some((key, change)) = keys.next()
            {
                return Some(Changed { token: *token, key, then: change.then, now: change.now });
            }
            let (token, keys) = self.tokens.next()?;
            self.at_token = Some((*token, keys.iter()));
        }
    }
}

// The closing check: what is left of a frozen root when all that was named is taken out.

/// A frozen root minus the digests of the keys named so far. Both sides name the same keys, each takes out its own
/// digests of them, and equal remainders, at full width, prove that everything that differed was named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remainder {
    left: RangeDigest,
}

impl Remainder {
    /// Nothing named yet: the remainder is the root.
    pub fn of(root: RangeDigest) -> Remainder {
        Remainder { left: root }
    }

    /// Takes out one named key, by its frozen digest on this side; `None` when this side had no entry. Each key must
    /// be named once, whichever side named it and even if both did.
    pub fn name(&mut self, digest: Option<u128>) {
        self.left = self.left.add(RangeDigest::change(digest, None));
    }

    /// What is left.
    pub fn left(&self) -> RangeDigest {
        self.left
    }
}

/// The remainder of `frozen` when the keys `named` are taken out of it. `named` is a set of (token, key): no key may
/// come twice.
///
/// # Errors
/// The view cannot answer any more.
pub fn closing<'a>(
    frozen: &impl Frozen,
    named: impl IntoIterator<Item = (u64, &'a [u8])>,
) -> Result<RangeDigest, ViewLost> {
    let mut remainder = Remainder::of(frozen.root()?);
    for (token, key) in named {
        remainder.name(frozen.digest_of(token, key)?);
    }
    Ok(remainder.left())
}

// What each side says of its frozen view when a session opens.

/// Root, size and hint of one frozen view; about 50 bytes on the wire at a million keys.
///
/// Equal roots end a session right here. What a peer claims in the rest decides only where a search starts and who
/// sends tags; [`super::Finder`] holds the peer to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// The digest of everything in the view.
    pub root: RangeDigest,
    /// Bits of the leaves' prefixes.
    pub leaf_bits: u8,
    /// Counters to estimate the number of differing keys from.
    pub hint: SizeHint,
}

impl Opening {
    /// About how many keys differ between the two views, 0 when the roots are equal. Right within a third
    /// on average when both sides are honest. It is the same on both sides.
    pub fn differing_estimate(&self, other: &Opening) -> u64 {
        if self.root == other.root {
            return 0;
        }
        let apart = self.root.count.abs_diff(other.root.count);
        let together = self.root.count.saturating_add(other.root.count);
        self.hint.distance(&other.hint).max(apart).min(together).max(1)
    }
}

// Turns a scan of live entries into the entries of a frozen view.

/// Collects one page of frozen entries while the store scans its live ones in (token, key) order.
///
/// The store pushes each live entry of the token range, from the first one after `after` on, into [`Overlay::live`]
/// until that breaks or the scan ends, then takes the page from [`Overlay::finish`].
pub struct Overlay<'a> {
    changed: Peekable<Box<dyn Iterator<Item = Changed<'a>> + 'a>>,
    page: Vec<FrozenEntry>,
    limit: usize,
}

impl<'a> Overlay<'a> {
    /// A page of at most `limit` frozen entries with tokens in `first..=last`, after `after`.
    ///
    /// # Errors
    /// The view is lost.
    pub fn new(
        view: &'a FrozenView,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Overlay<'a>, ViewLost> {
        view.root()?;
        let from = after.map_or(first, |(token, _)| token.max(first));
        let after: Option<(u64, Box<[u8]>)> = after.map(|(token, key)| (token, key.into()));
        let is_later = move |changed: &Changed<'a>| {
            after.as_ref().is_none_or(|(token, key)| (changed.token, changed.key) > (*token, &**key))
        };
        let changed: Box<dyn Iterator<Item = Changed<'a>> + 'a> =
            Box::new(view.changed_in(from, last).filter(is_later));
        Ok(Overlay { changed: changed.peekable(), page: Vec::new(), limit })
    }

    /// Takes the next live entry. Breaks when the page is full.
    pub fn live(&mut self, token: u64, key: &[u8], digest: u128) -> ControlFlow<()> {
        while let Some(changed) = self.changed.next_if(|changed| (changed.token, changed.key) < (token, key))
        {
            self.put(changed.token, changed.key, changed.then)?;
        }
        let same = self.changed.next_if(|changed| (changed.token, changed.key) == (token, key));
        let then = same.map_or(Some(digest), |changed| changed.then);
        self.put(token, key, then)
    }

    /// The page, in (token, key) order, once the scan has ended or [`Overlay::live`] has broken.
    pub fn finish(mut self) -> Vec<FrozenEntry> {
        while let Some(changed) = self.changed.next() {
            if self.put(changed.token, changed.key, changed.then).is_break() {
                break;
            }
        }
        self.page
    }

    fn put(&mut self, token: u64, key: &[u8], digest: Option<u128>) -> ControlFlow<()> {
        if let Some(digest) = digest
            && self.page.len() < self.limit
        {
            self.page.push((token, key.into(), digest));
        }
        if self.page.len() < self.limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}
