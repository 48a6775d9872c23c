//! Where a search starts, how fast it goes down, who shows tags, and how long it may take.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::find::message::MESSAGE_BYTES_MAX;
use crate::sketch::{Field, Likely};
use crate::tree::{LEAF_BITS_MAX, LEAF_BITS_MIN, RangeDigest};
use crate::view::Opening;

/// Levels that one step goes down at most. Two bits a step would cost a quarter less and half as many round trips
/// more; four a half more and one round trip less.
const STEP_BITS: u8 = 3;

/// Who shows tags at the leaves. Where one side holds far fewer entries, it does: the other side answers with a bit
/// for each instead of showing all of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tagger {
    WhoseTurnItIs,
    Me,
    Peer,
}

/// What both openings say about the search to come. All but `tagger`, which is mirrored, is the same on both sides
/// when both are honest; nothing goes wrong when it is not.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// Depth of the deepest ranges that both sides have digests of.
    pub(crate) leaf_bits: u8,
    /// Depth of the ranges shown first.
    pub(crate) start_bits: u8,
    pub(crate) tagger: Tagger,
    /// Messages the peer may send in all.
    pub(crate) messages_max: u64,
}

impl Plan {
    pub(crate) fn new(mine: &Opening, theirs: &Opening, width: Width) -> Plan {
        let leaf_bits = mine.leaf_bits.min(theirs.leaf_bits).clamp(LEAF_BITS_MIN, LEAF_BITS_MAX);
        Plan {
            leaf_bits,
            start_bits: start_bits(mine.differing_estimate(theirs), leaf_bits),
            tagger: tagger(mine.root.count, theirs.root.count),
            messages_max: messages_max(mine.root.count.min(theirs.root.count), leaf_bits, width),
        }
    }

    /// The depth that follows `bits` on the way down: the fewest steps to the leaves, as even as they come.
    pub(crate) fn next_bits(&self, bits: u8) -> u8 {
        let left = self.leaf_bits.saturating_sub(bits);
        let steps = left.div_ceil(STEP_BITS).max(1);
        bits + left.div_ceil(steps)
    }
}

/// A depth with about twice to four times as many ranges as keys differ: there, each differing range mostly holds
/// one of them. When that is within one bit of the leaves, the leaves, which saves a step.
fn start_bits(differing: u64, leaf_bits: u8) -> u8 {
    let doublings = u64::BITS - differing.saturating_sub(1).leading_zeros();
    let bits = (doublings as u8 + 1).max(STEP_BITS);
    if bits + 1 >= leaf_bits { leaf_bits } else { bits }
}

fn tagger(mine: u64, theirs: u64) -> Tagger {
    if mine <= theirs / 2 {
        Tagger::Me
    } else if theirs <= mine / 2 {
        Tagger::Peer
    } else {
        Tagger::WhoseTurnItIs
    }
}

/// All digests of all levels and all tags, in messages a quarter full, and some more for a search that ends quickly.
/// `fewer` is the lesser number of entries: the greater is less than twice that, or its side shows no tags.
fn messages_max(fewer: u64, leaf_bits: u8, width: Width) -> u64 {
    let leaves = 1_u64 << leaf_bits;
    let digests = leaves * 2 * width.digest_bytes() as u64;
    let tags = fewer.saturating_mul(2 * width.tag_bytes() as u64).saturating_add(leaves * 5);
    64 + digests.saturating_add(tags).saturating_mul(4) / MESSAGE_BYTES_MAX as u64
}

// Which way a search goes, and why.

/// Above this part of the keys of the greater side, the tree takes fewer bytes than the sketch.
const SKETCHED_PART: u64 = 5;

/// Which way a search may go, for its responder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Prefer {
    /// The way that takes the fewest bytes.
    #[default]
    Auto,
    /// By the tree alone.
    Tree,
    /// By the sketch wherever both sides have one in the same field, even where much differs.
    Sketch,
}

/// A way to find what differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Down the tree, level by level.
    Tree,
    /// By decoding the difference of two sketches.
    Sketch,
}

/// Why a search goes the way it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Little enough differs for the sketch.
    Cheapest {
        /// About how many keys differ.
        estimate: u64,
    },
    /// More than a fifth of the keys differ.
    ManyDiffer,
    /// Settings of either side ask for this way.
    AskedFor,
    /// The two sketches are in different fields, or one has come into another since.
    FieldsDiffer,
    /// The sketch was tried: its cells were used up, or are none that a store makes.
    Undecoded,
    /// One side holds nothing.
    OneSideEmpty,
    /// The search is one at full width, which only the tree has.
    FullWidth,
}

/// The way a search goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// How it searches.
    pub method: Method,
    /// About how many keys differ, told from the openings.
    pub estimate: u64,
    /// Why so.
    pub reason: Reason,
}

impl Choice {
    /// The way that a responder takes; `None` where nothing differs.
    pub(super) fn new(mine: &Opening, theirs: &Opening, width: Width, prefer: Prefer) -> Option<Choice> {
        if mine.root == theirs.root {
            return None;
        }
        let estimate = mine.differing_estimate(theirs);
        let greater = mine.root.count.max(theirs.root.count);
        let (method, reason) = if mine.root.is_zero() || theirs.root.is_zero() {
            (Method::Tree, Reason::OneSideEmpty)
        } else if width == Width::Full {
            (Method::Tree, Reason::FullWidth)
        } else if prefer == Prefer::Tree {
            (Method::Tree, Reason::AskedFor)
        } else if Field::of_leaves(mine.leaf_bits) != Field::of_leaves(theirs.leaf_bits) {
            (Method::Tree, Reason::FieldsDiffer)
        } else if prefer == Prefer::Sketch {
            (Method::Sketch, Reason::AskedFor)
        } else if estimate.saturating_mul(SKETCHED_PART) > greater {
            (Method::Tree, Reason::ManyDiffer)
        } else {
            (Method::Sketch, Reason::Cheapest { estimate })
        };
        Some(Choice { method, estimate, reason })
    }

    /// The way that the peer has taken, as this side explains it.
    pub(super) fn received(mine: &Opening, theirs: &Opening, width: Width, method: Method) -> Option<Choice> {
        let own = Choice::new(mine, theirs, width, Prefer::Auto)?;
        let as_asked = Choice { method, reason: Reason::AskedFor, ..own };
        Some(if own.method == method { own } else { as_asked })
    }
}

impl fmt::Display for Method {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Method::Tree => "tree",
            Method::Sketch => "sketch",
        })
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Cheapest { estimate: 1 } => out.write_str("about 1 key differs: cheapest by sketch"),
            Reason::Cheapest { estimate } => {
                write!(out, "about {estimate} keys differ: cheapest by sketch")
            }
            Reason::ManyDiffer => out.write_str("more than a fifth of the keys differ"),
            Reason::AskedFor => out.write_str("asked for"),
            Reason::FieldsDiffer => out.write_str("the sketches are in different fields"),
            Reason::Undecoded => out.write_str("the sketch did not decode"),
            Reason::OneSideEmpty => out.write_str("one side holds nothing"),
            Reason::FullWidth => out.write_str("searched once more at full width"),
        }
    }
}

// How many cells are sent, to decode in few round trips without sending many more than it takes.
//
// It takes 1.1 cells a unit and some 2.5 for each square root of their number, a few more or fewer by chance; that and
// the figures below are measured (`overhead` in tests/sketch.rs, and the tables of tests/cost.rs).

/// A first answer never has fewer cells: they settle one key, and mostly two.
const CELLS_MIN: u64 = 4;
/// Cells that a unit takes, where there are very many.
const CELLS_A_UNIT: f64 = 1.1;
/// Cells that it takes beyond, on average, for each square root of the number of units.
const CELLS_A_ROOT: f64 = 2.5;
/// By how many standard deviations more cells are sent than it takes on average.
const DEVIATIONS: f64 = 3.0;
/// The first time it is asked for at most so many more, for each square root, and for each unit. Where hundreds differ
/// another round trip costs less than what badly told numbers would waste.
const BOLD_ROOTS: f64 = 3.8;
const BOLD_PART: f64 = 0.01;

/// Cells to begin with, when the openings tell that about so many units differ. They tell it within a third or so, and
/// what is too much is wasted: where few differ, mostly what it takes, to save a round trip; where many do, what it
/// takes at least, which tells their number well.
pub(super) fn first_cells(estimate: u64, kept: usize) -> usize {
    let more = estimate.saturating_sub(1) as f64;
    let wanted = CELLS_MIN.saturating_add((more * 0.58 + 5.5 * more.sqrt()) as u64);
    wanted.min(kept as u64) as usize
}

/// Cells in all to ask for when `have` have not been enough, and tell how many units are likely to differ. Asking once
/// does nineteen times in twenty where a hundred differ, asking twice nearly always. `None` when no number up to `kept`
/// is likely to.
pub(super) fn more_cells(told: Likely, have: usize, kept: usize, asks: u32) -> Option<usize> {
    if have >= kept || told.units > kept as f64 {
        return None;
    }
    let root = told.units.sqrt();
    let spare = DEVIATIONS * told.units * (told.error * told.error + 1.0 / told.units).sqrt();
    let (spare, more) = match asks {
        1 => {
            (spare.min(BOLD_ROOTS * root + BOLD_PART * told.units), (have / 8).min((3.0 * root) as usize) + 3)
        }
        2 => (spare, (have / 4).min((4.0 * root) as usize) + 6),
        // Bad luck, or no store's cells: rather many too many than yet another round trip.
        _ => (spare, have / 4 + 6),
    };
    let likely = told.units * CELLS_A_UNIT + CELLS_A_ROOT * root + spare;
    Some((likely as usize + 4).max(have + more).min(kept))
}

// How much of a digest is shown.

/// How much of digests a search compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Width {
    /// Three bytes of a range's sum, four of an entry's digest. One differing range in 16 million goes unseen; the
    /// closing check of a session catches that.
    Short,
    /// Sums and counts of ranges, and digests of entries, whole. Nothing goes unseen. For a second search, after an
    /// unequal closing.
    Full,
}

impl Width {
    /// Bytes of one range's digest.
    pub(crate) fn digest_bytes(self) -> usize {
        match self {
            Width::Short => 3,
            Width::Full => 24,
        }
    }

    /// Bytes of one entry's tag.
    pub(crate) fn tag_bytes(self) -> usize {
        match self {
            Width::Short => 4,
            Width::Full => 16,
        }
    }

    /// Appends what is shown of a range's digest.
    pub(crate) fn push_digest(self, digest: RangeDigest, bytes: &mut Vec<u8>) {
        match self {
            Width::Short => bytes.extend(digest.sum.to_le_bytes().iter().take(3)),
            Width::Full => {
                bytes.extend(digest.sum.to_le_bytes());
                bytes.extend(digest.count.to_le_bytes());
            }
        }
    }

    /// Appends what is shown of an entry's digest.
    pub(crate) fn push_tag(self, digest: u128, bytes: &mut Vec<u8>) {
        bytes.extend(self.tag(digest).to_le_bytes().iter().take(self.tag_bytes()));
    }

    /// The tag of an entry as a number. The short one shares no bit with the truncated sums: an entry that differs
    /// alone in its range differs in those, so their bits would tell nothing new.
    pub(crate) fn tag(self, digest: u128) -> u128 {
        match self {
            Width::Short => digest >> 64 & 0xFFFF_FFFF,
            Width::Full => digest,
        }
    }

    /// Reads back a tag that [`Width::push_tag`] wrote.
    pub(crate) fn read_tag(bytes: &[u8]) -> u128 {
        bytes.iter().rev().fold(0, |tag, byte| tag << 8 | u128::from(*byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opening(count: u64, leaf_bits: u8) -> Opening {
        let mut opening = Opening { leaf_bits, ..Opening::default() };
        opening.root.count = count;
        opening.root.sum = u128::from(count);
        opening
    }

    #[test]
    fn starts_near_the_number_of_differing_keys() {
        let starts = [1, 2, 100, 1_000, 10_000, 100_000, u64::MAX].map(|differing| start_bits(differing, 17));
        assert_eq!(starts, [3, 3, 8, 11, 15, 17, 17]);
        assert_eq!(start_bits(1, 4), 4);
    }

    #[test]
    fn steps_end_at_the_leaves_and_never_cross() {
        for leaf_bits in LEAF_BITS_MIN..=LEAF_BITS_MAX {
            let plan = Plan::new(&opening(9, leaf_bits), &opening(7, leaf_bits), Width::Short);
            for bits in 1..leaf_bits {
                let next = plan.next_bits(bits);
                assert!(next > bits && next <= leaf_bits && next - bits <= STEP_BITS);
                assert!(plan.next_bits(bits - 1) <= next, "deeper ranges go at least as deep");
            }
        }
    }

    #[test]
    fn hostile_openings_give_a_plan_within_bounds() {
        let mine = opening(10, 4);
        for theirs in [opening(u64::MAX, 255), opening(0, 0)] {
            let plan = Plan::new(&mine, &theirs, Width::Full);
            assert_eq!((plan.leaf_bits, plan.start_bits), (4, 4));
            assert!(plan.messages_max < 70);
        }
        assert_eq!(tagger(0, u64::MAX), Tagger::Me);
        assert_eq!(tagger(u64::MAX, u64::MAX / 2), Tagger::Peer);
        assert_eq!(tagger(10, 11), Tagger::WhoseTurnItIs);
    }
}

#[cfg(test)]
mod choice_tests {
    use super::*;
    use crate::hint::SizeHint;

    fn opening(count: u64, leaf_bits: u8, sum: u128) -> Opening {
        Opening { root: crate::RangeDigest { count, sum }, leaf_bits, hint: SizeHint::default() }
    }

    fn choose(mine: &Opening, theirs: &Opening, prefer: Prefer) -> (Method, Reason) {
        let choice = Choice::new(mine, theirs, Width::Short, prefer).unwrap();
        (choice.method, choice.reason)
    }

    #[test]
    fn each_case_has_its_reason() {
        let (mine, near, far) = (opening(1_000, 8, 1), opening(801, 8, 2), opening(799, 8, 2));
        assert_eq!(Choice::new(&mine, &mine, Width::Short, Prefer::Auto), None);
        assert_eq!(choose(&mine, &near, Prefer::Auto), (Method::Sketch, Reason::Cheapest { estimate: 199 }));
        assert_eq!(choose(&mine, &far, Prefer::Auto), (Method::Tree, Reason::ManyDiffer));
        assert_eq!(choose(&mine, &far, Prefer::Sketch), (Method::Sketch, Reason::AskedFor));
        assert_eq!(choose(&mine, &near, Prefer::Tree), (Method::Tree, Reason::AskedFor));
        let large = opening(1_000, 19, 3);
        assert_eq!(choose(&mine, &large, Prefer::Sketch), (Method::Tree, Reason::FieldsDiffer));
        let empty = Opening::default();
        assert_eq!(choose(&mine, &empty, Prefer::Sketch), (Method::Tree, Reason::OneSideEmpty));
        let full = Choice::new(&mine, &near, Width::Full, Prefer::Sketch).unwrap();
        assert_eq!((full.method, full.reason), (Method::Tree, Reason::FullWidth));
        let received = Choice::received(&mine, &near, Width::Short, Method::Tree).unwrap();
        assert_eq!(
            (received.method, received.reason, received.estimate),
            (Method::Tree, Reason::AskedFor, 199)
        );
    }
}
