//! What becomes of values that come back from an export: pure functions, as those of the [`crate::coordinator`].
//!
//! A value comes in as a client's write that replaces nothing, with a dot of its own: the old one may lie under the
//! watermark, where it would be taken for replaced (H8, H11). It does not come where it is there already, so that importing
//! twice changes nothing, nor where the cluster has replaced or deleted it since, unless somebody asks for what was
//! deleted (H18).

use model::{Entry, Expiry, Hlc, Sibling};
use storage::GcBounds;

use crate::coordinator::shown;

/// What becomes of one value of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// It is a value of its key: this very write, or the same value for at least as long.
    There,
    /// Its key has newer ones that have replaced it.
    Newer,
    /// It was deleted since, and its key has none now.
    Deleted,
    /// It has expired.
    Expired,
    /// Nothing here speaks against it.
    Missing,
}

/// What an import goes by, beside the entries.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances {
    /// Whether the export is one of this very cluster: then dots and contexts say what has become of a value. Of another
    /// cluster's writes nothing here can know; what was written here later than they were counts as newer.
    pub is_ours: bool,
    /// Watermark and horizon.
    pub marks: GcBounds,
    /// The time by which values expire at this node, in milliseconds since 1970.
    pub wall_ms: u64,
}

impl Circumstances {
    /// By which expiries are judged.
    fn now(&self) -> Hlc {
        Hlc::new(self.wall_ms, u16::MAX).max(self.marks.horizon)
    }
}

/// The fate of each sibling that was exported, in their order, where the key has `held` now; [`Entry::default`] stands for
/// nothing.
pub fn fates(held: &Entry, exported: &Entry, at: Circumstances) -> Vec<Fate> {
    let shows = !shown(held, at.wall_ms).is_empty();
    let now = at.now();
    let fate = |sibling: &Sibling| {
        if held.siblings().iter().any(|other| stands_for(other, sibling)) {
            Fate::There
        } else if sibling.expiry().is_expired_at(now) {
            Fate::Expired
        } else if !is_over(held, sibling, at) {
            Fate::Missing
        } else if shows {
            Fate::Newer
        } else {
            Fate::Deleted
        }
    };
    exported.siblings().iter().map(fate).collect()
}

/// The same where the key is to be what it was when it was exported: [`Fate::Newer`] says then that others give way to the
/// value. What has expired since is not brought, and takes nothing away.
pub fn restoring(held: &Entry, exported: &Entry, at: Circumstances) -> Vec<Fate> {
    let now = at.now();
    let is_left = |sibling: &&Sibling| !sibling.expiry().is_expired_at(now);
    let shows = shown(held, at.wall_ms);
    let is_there = |one: &Sibling| shows.iter().any(|other| stands_for(other, one));
    let belongs =
        |other: &Sibling| exported.siblings().iter().filter(is_left).any(|one| stands_for(other, one));
    let is_as_it_was =
        exported.siblings().iter().filter(is_left).all(is_there) && shows.iter().all(|one| belongs(one));
    let fate = |sibling: &Sibling| {
        if !is_left(&sibling) {
            Fate::Expired
        } else if is_as_it_was {
            Fate::There
        } else if !shows.is_empty() {
            Fate::Newer
        } else if is_over(held, sibling, at) {
            Fate::Deleted
        } else {
            Fate::Missing
        }
    };
    exported.siblings().iter().map(fate).collect()
}

/// Whether nothing would be won by a value, since another is there.
fn stands_for(held: &Sibling, exported: &Sibling) -> bool {
    let same = held.value() == exported.value() && held.content_type() == exported.content_type();
    held.hash() == exported.hash() || (same && held.expiry() >= exported.expiry())
}

/// Whether a value that is not held was replaced or deleted.
fn is_over(held: &Entry, exported: &Sibling, at: Circumstances) -> bool {
    let dot = exported.dot();
    if at.is_ours {
        // What lies at or under the watermark was known to every member: who lacks it has seen it replaced.
        held.context().covers(dot) || dot.hlc <= at.marks.watermark
    } else {
        !held.is_blank() && held.context().max_timestamp() >= dot.hlc
    }
}

/// Has an entry remember those writes of its own cluster that stand in it under new dots, so that they come neither again by
/// the next import, once they are deleted, nor beside themselves, where another member still has one. What the entry
/// holds stays.
#[must_use]
pub fn remembering<'a>(entry: Entry, exported: &Entry, back: impl Iterator<Item = &'a Sibling>) -> Entry {
    let mut context = entry.context().clone();
    back.for_each(|sibling| context.insert(sibling.dot()));
    // What else of their writers it covers now had no later expiry than the export knew of (H35).
    let last: Expiry = entry.last_expiry().max(exported.last_expiry());
    Entry::from_parts(context, entry.siblings().to_vec(), last).unwrap_or(entry)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::{Context, Dot, WriterId};

    use super::*;

    fn dot(t: u64, w: u64) -> Dot {
        Dot { hlc: Hlc::new(t, 0), writer: WriterId(w) }
    }

    fn with(mut entry: Entry, seen: Option<&Context>, at: Dot, value: &'static str, expiry: Expiry) -> Entry {
        let seen = seen.cloned().unwrap_or_else(|| entry.context().clone());
        entry.write(&seen, at, Some(Sibling::new(at, Bytes::from(value), None, expiry)));
        entry
    }

    fn one(at: Dot, value: &'static str) -> Entry {
        with(Entry::default(), None, at, value, Expiry::NEVER)
    }

    fn deleted(mut entry: Entry, at: Dot) -> Entry {
        let seen = entry.context().clone();
        entry.write(&seen, at, None);
        entry
    }

    fn at(is_ours: bool, watermark: u64) -> Circumstances {
        let marks = GcBounds { watermark: Hlc::new(watermark, 0), horizon: Hlc::ZERO };
        Circumstances { is_ours, marks, wall_ms: 1_000 }
    }

    #[test]
    fn what_was_deleted_or_replaced_since_is_told_from_what_was_lost() {
        let old = one(dot(50, 1), "old");
        let gone = deleted(old.clone(), dot(60, 1));
        let newer = with(old.clone(), None, dot(60, 2), "new", Expiry::NEVER);
        for (held, is_ours, watermark, fate) in [
            (&old, true, 0, Fate::There),
            (&gone, true, 0, Fate::Deleted),
            (&newer, true, 0, Fate::Newer),
            // The tombstone is purged, or the disks that had the write are gone.
            (&Entry::default(), true, 60, Fate::Deleted),
            (&Entry::default(), true, 49, Fate::Missing),
            (&one(dot(60, 2), "beside"), true, 0, Fate::Missing),
            // In another cluster dots say nothing, and its watermark neither.
            (&Entry::default(), false, 60, Fate::Missing),
            (&one(dot(900, 7), "old"), false, 0, Fate::There),
            (&one(dot(900, 7), "new"), false, 0, Fate::Newer),
            (&deleted(one(dot(900, 7), "old"), dot(910, 7)), false, 0, Fate::Deleted),
        ] {
            assert_eq!(fates(held, &old, at(is_ours, watermark)), [fate], "{held:?} {is_ours} {watermark}");
        }
    }

    #[test]
    fn what_has_expired_does_not_come_and_what_lasts_longer_does() {
        let until = |ms| Expiry::at(Hlc::new(ms, 0));
        let exported = |expiry| with(Entry::default(), None, dot(50, 1), "v", expiry);
        let held = |expiry| with(Entry::default(), None, dot(40, 9), "v", expiry);
        let fate = |held: &Entry, expiry| fates(held, &exported(expiry), at(true, 0));
        assert_eq!(fate(&Entry::default(), until(999)), [Fate::Expired]);
        assert_eq!(fate(&Entry::default(), until(1_001)), [Fate::Missing]);
        assert_eq!(fate(&held(until(2_000)), Expiry::NEVER), [Fate::Missing]);
        assert_eq!(fate(&held(until(2_000)), until(2_000)), [Fate::There]);
        assert_eq!(fate(&held(Expiry::NEVER), until(2_000)), [Fate::There]);
    }

    #[test]
    fn a_key_becomes_what_it_was_and_stays_so() {
        let old = one(dot(50, 1), "old");
        let beside = with(old.clone(), Some(&Context::default()), dot(60, 2), "beside", Expiry::NEVER);
        let newer = with(old.clone(), None, dot(60, 2), "new", Expiry::NEVER);
        for (held, exported, fates) in [
            (&old, &old, vec![Fate::There]),
            (&newer, &old, vec![Fate::Newer]),
            (&beside, &old, vec![Fate::Newer]),
            (&old, &beside, vec![Fate::Newer, Fate::Newer]),
            (&deleted(old.clone(), dot(60, 1)), &old, vec![Fate::Deleted]),
            (&Entry::default(), &old, vec![Fate::Missing]),
            (&one(dot(900, 7), "old"), &old, vec![Fate::There]),
        ] {
            assert_eq!(restoring(held, exported, at(true, 0)), fates, "{held:?} {exported:?}");
        }
        let short = with(Entry::default(), None, dot(50, 1), "v", Expiry::at(Hlc::new(999, 0)));
        assert_eq!(restoring(&newer, &short, at(true, 0)), [Fate::Expired], "and the newer one stays");
        assert_eq!(restoring(&short, &short, at(true, 0)), [Fate::Expired]);
    }

    /// (A,50) is lost and comes back as (B,100), is deleted, and imported once more; meanwhile C, which had it, is back.
    #[test]
    fn what_came_back_is_remembered_as_what_it_was() {
        let (old, none) = (one(dot(50, 1), "v"), Context::default());
        let beside = one(dot(70, 2), "other");
        let back = with(beside.clone(), Some(&none), dot(100, 2), "v", Expiry::NEVER);
        let back = remembering(back, &old, old.siblings().iter());
        assert_eq!(back.siblings().len(), 2);
        let mut met = back.clone();
        met.merge(&old);
        assert_eq!(met, back, "it does not stand beside itself");
        assert_eq!(fates(&deleted(back, dot(110, 2)), &old, at(true, 0)), [Fate::Deleted]);
        // An earlier write of the same incarnation that is held stays.
        let held = with(one(dot(40, 1), "first"), Some(&none), dot(100, 2), "v", Expiry::NEVER);
        assert_eq!(remembering(held, &old, old.siblings().iter()).siblings().len(), 2);
    }
}
