//! Where a search starts, how fast it goes down, who shows tags, and how long it may take.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::diff::message::MESSAGE_BYTES_MAX;
use crate::sketch::{SketchField, UnitCountEstimate};
use crate::snapshot::TreeSummary;
use crate::tree::{LEAF_BITS_MAX, LEAF_BITS_MIN, RangeDigest};

/// Levels that one step goes down at most. Two bits a step would cost a quarter less and half as many round trips
/// more; four a half more and one round trip less.
const STEP_BITS_MAX: u8 = 3;

/// Who shows tags at the leaves. Where one side holds far fewer entries, it does: the other side answers with a bit
/// for each instead of showing all of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FingerprintSender {
    Either,
    Local,
    Remote,
}

/// What both openings say about the search to come. All but `tagger`, which is mirrored, is the same on both sides
/// when both are honest; nothing goes wrong when it is not.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchPlan {
    /// Depth of the deepest ranges that both sides have digests of.
    pub(crate) leaf_bits: u8,
    /// Depth of the ranges shown first.
    pub(crate) start_bits: u8,
    pub(crate) fingerprint_sender: FingerprintSender,
    /// Messages the peer may send in all.
    pub(crate) messages_max: u64,
}

impl SearchPlan {
    pub(crate) fn new(local: &TreeSummary, remote: &TreeSummary, width: DigestWidth) -> SearchPlan {
        let leaf_bits = local.leaf_bits.min(remote.leaf_bits).clamp(LEAF_BITS_MIN, LEAF_BITS_MAX);
        SearchPlan {
            leaf_bits,
            start_bits: start_bits(local.estimate_diff(remote), leaf_bits),
            fingerprint_sender: fingerprint_sender(local.root.count, remote.root.count),
            messages_max: messages_max(local.root.count.min(remote.root.count), leaf_bits, width),
        }
    }

    /// The depth that follows `bits` on the way down: the fewest steps to the leaves, as even as they come.
    pub(crate) fn next_bits(&self, bits: u8) -> u8 {
        let remaining = self.leaf_bits.saturating_sub(bits);
        let steps = remaining.div_ceil(STEP_BITS_MAX).max(1);
        bits + remaining.div_ceil(steps)
    }
}

/// A depth with about twice to four times as many ranges as keys differ: there, each differing range mostly holds
/// one of them. When that is within one bit of the leaves, the leaves, which saves a step.
fn start_bits(diff_count: u64, leaf_bits: u8) -> u8 {
    let ceil_log2 = u64::BITS - diff_count.saturating_sub(1).leading_zeros();
    let bits = (ceil_log2 as u8 + 1).max(STEP_BITS_MAX);
    if bits + 1 >= leaf_bits { leaf_bits } else { bits }
}

fn fingerprint_sender(local_count: u64, remote_count: u64) -> FingerprintSender {
    if local_count <= remote_count / 2 {
        FingerprintSender::Local
    } else if remote_count <= local_count / 2 {
        FingerprintSender::Remote
    } else {
        FingerprintSender::Either
    }
}

/// All digests of all levels and all tags, in messages a quarter full, and some more for a search that ends quickly.
/// `fewer` is the lesser number of entries: the greater is less than twice that, or its side shows no tags.
fn messages_max(smaller_count: u64, leaf_bits: u8, width: DigestWidth) -> u64 {
    let leaves = 1_u64 << leaf_bits;
    let digest_bytes = leaves * 2 * width.digest_bytes() as u64;
    let fingerprint_bytes =
        smaller_count.saturating_mul(2 * width.fingerprint_bytes() as u64).saturating_add(leaves * 5);
    64 + digest_bytes.saturating_add(fingerprint_bytes).saturating_mul(4) / MESSAGE_BYTES_MAX as u64
}

// Which way a search goes, and why.

/// Above this part of the keys of the greater side, the tree takes fewer bytes than the sketch.
const SKETCH_THRESHOLD_DIVISOR: u64 = 5;

/// Which way a search may go, for its responder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MethodPreference {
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
pub enum DiffMethod {
    /// Down the tree, level by level.
    Tree,
    /// By decoding the difference of two sketches.
    Sketch,
}

/// Why a search goes the way it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChoiceReason {
    /// Little enough differs for the sketch.
    Cheapest {
        /// About how many keys differ.
        estimate: u64,
    },
    /// More than a fifth of the keys differ.
    LargeDifference,
    /// Settings of either side ask for this way.
    Configured,
    /// The two sketches are in different fields, or one has come into another since.
    FieldMismatch,
    /// The sketch was tried: its cells were used up, or are none that a store makes.
    DecodeFailed,
    /// One side holds nothing.
    OneSideEmpty,
    /// The search is one at full width, which only the tree has.
    FullWidth,
}

/// The way a search goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodChoice {
    /// How it searches.
    pub method: DiffMethod,
    /// About how many keys differ, told from the openings.
    pub estimate: u64,
    /// Why so.
    pub reason: ChoiceReason,
}

impl MethodChoice {
    /// The way that a responder takes; `None` where nothing differs.
    pub(super) fn new(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        preference: MethodPreference,
    ) -> Option<MethodChoice> {
        if local.root == remote.root {
            return None;
        }
        let estimate = local.estimate_diff(remote);
        let larger_count = local.root.count.max(remote.root.count);
        let (method, reason) = if local.root.is_zero() || remote.root.is_zero() {
            (DiffMethod::Tree, ChoiceReason::OneSideEmpty)
        } else if width == DigestWidth::Full {
            (DiffMethod::Tree, ChoiceReason::FullWidth)
        } else if preference == MethodPreference::Tree {
            (DiffMethod::Tree, ChoiceReason::Configured)
        } else if SketchField::for_leaf_bits(local.leaf_bits) != SketchField::for_leaf_bits(remote.leaf_bits)
        {
            (DiffMethod::Tree, ChoiceReason::FieldMismatch)
        } else if preference == MethodPreference::Sketch {
            (DiffMethod::Sketch, ChoiceReason::Configured)
        } else if estimate.saturating_mul(SKETCH_THRESHOLD_DIVISOR) > larger_count {
            (DiffMethod::Tree, ChoiceReason::LargeDifference)
        } else {
            (DiffMethod::Sketch, ChoiceReason::Cheapest { estimate })
        };
        Some(MethodChoice { method, estimate, reason })
    }

    /// The way that the peer has taken, as this side explains it.
    pub(super) fn from_peer_method(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        method: DiffMethod,
    ) -> Option<MethodChoice> {
        let local_choice = MethodChoice::new(local, remote, width, MethodPreference::Auto)?;
        let configured_choice = MethodChoice { method, reason: ChoiceReason::Configured, ..local_choice };
        Some(if local_choice.method == method { local_choice } else { configured_choice })
    }
}

impl fmt::Display for DiffMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiffMethod::Tree => "tree",
            DiffMethod::Sketch => "sketch",
        })
    }
}

impl fmt::Display for ChoiceReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChoiceReason::Cheapest { estimate: 1 } => f.write_str("about 1 key differs: cheapest by sketch"),
            ChoiceReason::Cheapest { estimate } => {
                write!(f, "about {estimate} keys differ: cheapest by sketch")
            }
            ChoiceReason::LargeDifference => f.write_str("more than a fifth of the keys differ"),
            ChoiceReason::Configured => f.write_str("asked for"),
            ChoiceReason::FieldMismatch => f.write_str("the sketches are in different fields"),
            ChoiceReason::DecodeFailed => f.write_str("the sketch did not decode"),
            ChoiceReason::OneSideEmpty => f.write_str("one side holds nothing"),
            ChoiceReason::FullWidth => f.write_str("searched once more at full width"),
        }
    }
}

// How many cells are sent, to decode in few round trips without sending many more than it takes.
//
// It takes 1.1 cells a unit and some 2.5 for each square root of their number, a few more or fewer by chance; that and
// the figures below are measured (`overhead` in tests/sketch.rs, and the tables of tests/cost.rs).

/// A first answer never has fewer cells: they settle one key, and mostly two.
const INITIAL_CELLS_MIN: u64 = 4;
/// Cells that a unit takes, where there are very many.
const CELLS_PER_UNIT: f64 = 1.1;
/// Cells that it takes beyond, on average, for each square root of the number of units.
const CELLS_PER_SQRT_UNITS: f64 = 2.5;
/// By how many standard deviations more cells are sent than it takes on average.
const MARGIN_STD_DEVS: f64 = 3.0;
/// The first time it is asked for at most so many more, for each square root, and for each unit. Where hundreds differ
/// another round trip costs less than what badly told numbers would waste.
const FIRST_MARGIN_PER_SQRT_UNITS: f64 = 3.8;
const FIRST_MARGIN_PER_UNIT: f64 = 0.01;

/// Cells to begin with, when the openings tell that about so many units differ. They tell it within a third or so, and
/// what is too much is wasted: where few differ, mostly what it takes, to save a round trip; where many do, what it
/// takes at least, which tells their number well.
pub(super) fn initial_cell_count(estimate: u64, cells_max: usize) -> usize {
    let extra_units = estimate.saturating_sub(1) as f64;
    let cell_count = INITIAL_CELLS_MIN.saturating_add((extra_units * 0.58 + 5.5 * extra_units.sqrt()) as u64);
    cell_count.min(cells_max as u64) as usize
}

/// Cells in all to ask for when `have` have not been enough, and tell how many units are likely to differ. Asking once
/// does nineteen times in twenty where a hundred differ, asking twice nearly always. `None` when no number up to `kept`
/// is likely to.
pub(super) fn next_cell_count(
    estimate: UnitCountEstimate,
    received_count: usize,
    cells_max: usize,
    request_count: u32,
) -> Option<usize> {
    if received_count >= cells_max || estimate.units > cells_max as f64 {
        return None;
    }
    let sqrt_units = estimate.units.sqrt();
    let margin = MARGIN_STD_DEVS
        * estimate.units
        * (estimate.relative_error * estimate.relative_error + 1.0 / estimate.units).sqrt();
    let (margin, min_increase) = match request_count {
        1 => (
            margin.min(FIRST_MARGIN_PER_SQRT_UNITS * sqrt_units + FIRST_MARGIN_PER_UNIT * estimate.units),
            (received_count / 8).min((3.0 * sqrt_units) as usize) + 3,
        ),
        2 => (margin, (received_count / 4).min((4.0 * sqrt_units) as usize) + 6),
        // Bad luck, or no store's cells: rather many too many than yet another round trip.
        _ => (margin, received_count / 4 + 6),
    };
    let expected_cells = estimate.units * CELLS_PER_UNIT + CELLS_PER_SQRT_UNITS * sqrt_units + margin;
    Some((expected_cells as usize + 4).max(received_count + min_increase).min(cells_max))
}

// How much of a digest is shown.

/// How much of digests a search compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestWidth {
    /// Three bytes of a range's sum, four of an entry's digest. One differing range in 16 million goes unseen; the
    /// closing check of a session catches that.
    Truncated,
    /// Sums and counts of ranges, and digests of entries, whole. Nothing goes unseen. For a second search, after an
    /// unequal closing.
    Full,
}

impl DigestWidth {
    /// Bytes of one range's digest.
    pub(crate) fn digest_bytes(self) -> usize {
        match self {
            DigestWidth::Truncated => 3,
            DigestWidth::Full => 24,
        }
    }

    /// Bytes of one entry's tag.
    pub(crate) fn fingerprint_bytes(self) -> usize {
        match self {
            DigestWidth::Truncated => 4,
            DigestWidth::Full => 16,
        }
    }

    /// Appends what is shown of a range's digest.
    pub(crate) fn push_digest(self, digest: RangeDigest, bytes: &mut Vec<u8>) {
        match self {
            DigestWidth::Truncated => bytes.extend(digest.sum.to_le_bytes().iter().take(3)),
            DigestWidth::Full => {
                bytes.extend(digest.sum.to_le_bytes());
                bytes.extend(digest.count.to_le_bytes());
            }
        }
    }

    /// Appends what is shown of an entry's digest.
    pub(crate) fn push_fingerprint(self, digest: u128, bytes: &mut Vec<u8>) {
        bytes.extend(self.fingerprint(digest).to_le_bytes().iter().take(self.fingerprint_bytes()));
    }

    /// The tag of an entry as a number. The short one shares no bit with the truncated sums: an entry that differs
    /// alone in its range differs in those, so their bits would tell nothing new.
    pub(crate) fn fingerprint(self, digest: u128) -> u128 {
        match self {
            DigestWidth::Truncated => digest >> 64 & 0xFFFF_FFFF,
            DigestWidth::Full => digest,
        }
    }

    /// Reads back a tag that [`DigestWidth::push_fingerprint`] wrote.
    pub(crate) fn read_fingerprint(bytes: &[u8]) -> u128 {
        bytes.iter().rev().fold(0, |acc, byte| acc << 8 | u128::from(*byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree_summary(count: u64, leaf_bits: u8) -> TreeSummary {
        let mut summary = TreeSummary { leaf_bits, ..TreeSummary::default() };
        summary.root.count = count;
        summary.root.sum = u128::from(count);
        summary
    }

    #[test]
    fn start_depth_follows_number_of_differing_keys() {
        let starts =
            [1, 2, 100, 1_000, 10_000, 100_000, u64::MAX].map(|diff_count| start_bits(diff_count, 17));
        assert_eq!(starts, [3, 3, 8, 11, 15, 17, 17]);
        assert_eq!(start_bits(1, 4), 4);
    }

    #[test]
    fn depth_steps_are_monotonic_and_end_at_leaves() {
        for leaf_bits in LEAF_BITS_MIN..=LEAF_BITS_MAX {
            let plan = SearchPlan::new(
                &tree_summary(9, leaf_bits),
                &tree_summary(7, leaf_bits),
                DigestWidth::Truncated,
            );
            for bits in 1..leaf_bits {
                let next = plan.next_bits(bits);
                assert!(next > bits && next <= leaf_bits && next - bits <= STEP_BITS_MAX);
                assert!(plan.next_bits(bits - 1) <= next, "deeper ranges go at least as deep");
            }
        }
    }

    #[test]
    fn malicious_summaries_yield_bounded_plan() {
        let local = tree_summary(10, 4);
        for remote in [tree_summary(u64::MAX, 255), tree_summary(0, 0)] {
            let plan = SearchPlan::new(&local, &remote, DigestWidth::Full);
            assert_eq!((plan.leaf_bits, plan.start_bits), (4, 4));
            assert!(plan.messages_max < 70);
        }
        assert_eq!(fingerprint_sender(0, u64::MAX), FingerprintSender::Local);
        assert_eq!(fingerprint_sender(u64::MAX, u64::MAX / 2), FingerprintSender::Remote);
        assert_eq!(fingerprint_sender(10, 11), FingerprintSender::Either);
    }
}

#[cfg(test)]
mod choice_tests {
    use super::*;
    use crate::estimator::DiffEstimator;

    fn tree_summary(count: u64, leaf_bits: u8, sum: u128) -> TreeSummary {
        TreeSummary {
            root: crate::RangeDigest { count, sum },
            leaf_bits,
            estimator: DiffEstimator::default(),
        }
    }

    fn choose(
        local: &TreeSummary,
        remote: &TreeSummary,
        preference: MethodPreference,
    ) -> (DiffMethod, ChoiceReason) {
        let choice = MethodChoice::new(local, remote, DigestWidth::Truncated, preference).unwrap();
        (choice.method, choice.reason)
    }

    #[test]
    fn method_choice_reports_reason_for_each_case() {
        let (local, similar, dissimilar) =
            (tree_summary(1_000, 8, 1), tree_summary(801, 8, 2), tree_summary(799, 8, 2));
        assert_eq!(MethodChoice::new(&local, &local, DigestWidth::Truncated, MethodPreference::Auto), None);
        assert_eq!(
            choose(&local, &similar, MethodPreference::Auto),
            (DiffMethod::Sketch, ChoiceReason::Cheapest { estimate: 199 })
        );
        assert_eq!(
            choose(&local, &dissimilar, MethodPreference::Auto),
            (DiffMethod::Tree, ChoiceReason::LargeDifference)
        );
        assert_eq!(
            choose(&local, &dissimilar, MethodPreference::Sketch),
            (DiffMethod::Sketch, ChoiceReason::Configured)
        );
        assert_eq!(
            choose(&local, &similar, MethodPreference::Tree),
            (DiffMethod::Tree, ChoiceReason::Configured)
        );
        let large = tree_summary(1_000, 19, 3);
        assert_eq!(
            choose(&local, &large, MethodPreference::Sketch),
            (DiffMethod::Tree, ChoiceReason::FieldMismatch)
        );
        let empty = TreeSummary::default();
        assert_eq!(
            choose(&local, &empty, MethodPreference::Sketch),
            (DiffMethod::Tree, ChoiceReason::OneSideEmpty)
        );
        let full = MethodChoice::new(&local, &similar, DigestWidth::Full, MethodPreference::Sketch).unwrap();
        assert_eq!((full.method, full.reason), (DiffMethod::Tree, ChoiceReason::FullWidth));
        let peer_choice =
            MethodChoice::from_peer_method(&local, &similar, DigestWidth::Truncated, DiffMethod::Tree)
                .unwrap();
        assert_eq!(
            (peer_choice.method, peer_choice.reason, peer_choice.estimate),
            (DiffMethod::Tree, ChoiceReason::Configured, 199)
        );
    }
}
