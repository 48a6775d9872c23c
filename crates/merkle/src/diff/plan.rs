//! Chooses the method and the parameters of a *search*, which finds the keys that differ between two nodes.
//!
//! The choice is based on the *tree summaries* (root digest, depth and data for estimating the difference)
//! that the two sides exchange at the start of a repair session. The *initiator* opens the session. The
//! *responder* accepts it and chooses the method.
//!
//! The tree method compares the digests of ranges of tokens (key hash positions). At the leaves, it compares
//! *fingerprints*, which are entry digests that are usually truncated. The *depth* of a range is the length
//! of its token prefix in bits, so depths have names such as `leaf_bits`.
//!
//! The sketch method decodes a rateless IBLT (invertible Bloom lookup table). The items of the sketch are
//! small token ranges called *units*. Its *cells* hold sums in a prime field.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::diff::message::MESSAGE_BYTES_MAX;
use crate::sketch::{SketchField, UnitCountEstimate};
use crate::snapshot::TreeSummary;
use crate::tree::{LEAF_BITS_MAX, LEAF_BITS_MIN, RangeDigest};

/// The maximum number of bits by which the depth grows in one *descent*, from a range to its children. A
/// limit of two would send 25% fewer bytes, but need 50% more round trips. A limit of four would send 50%
/// more bytes, and save one round trip.
const DESCENT_BITS_MAX: u8 = 3;

/// The side that sends fingerprints at the leaves. If one side has far fewer entries, that side sends the
/// fingerprints, and the other side replies with one bit per fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FingerprintSender {
    Either,
    Local,
    Remote,
}

/// The parameters of the tree method. Honest peers compute the same plan, except that one side's `Local` is
/// the other side's `Remote` in `fingerprint_sender`. The search is safe even if the plans differ.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchPlan {
    /// The depth of the deepest ranges for which both sides have digests.
    pub(crate) leaf_bits: u8,
    /// The depth at which the search starts to compare ranges.
    pub(crate) start_bits: u8,
    pub(crate) fingerprint_sender: FingerprintSender,
    /// The maximum number of messages that the peer may send in the whole search.
    pub(crate) messages_max: u64,
}

impl SearchPlan {
    pub(crate) fn new(local: &TreeSummary, remote: &TreeSummary, width: DigestWidth) -> SearchPlan {
        let leaf_bits = local.leaf_bits.min(remote.leaf_bits).clamp(LEAF_BITS_MIN, LEAF_BITS_MAX);
        SearchPlan {
            leaf_bits,
            start_bits: choose_start_bits(local.estimate_diff(remote), leaf_bits),
            fingerprint_sender: fingerprint_sender(local.root.count, remote.root.count),
            messages_max: messages_max(local.root.count.min(remote.root.count), leaf_bits, width),
        }
    }

    /// Returns the depth of the children of a range at depth `bits`. The search reaches the leaves in as few
    /// descents as possible, and makes the descents about equally large.
    pub(crate) fn next_depth(&self, bits: u8) -> u8 {
        let remaining_bits = self.leaf_bits.saturating_sub(bits);
        let descents = remaining_bits.div_ceil(DESCENT_BITS_MAX).max(1);
        bits + remaining_bits.div_ceil(descents)
    }
}

/// Returns the depth at which the search starts. That depth has two to four times as many ranges as
/// differing keys, so most differing ranges contain just one such key. If that depth is within one bit of the
/// leaves, the function returns the leaf depth instead, to save a descent.
fn choose_start_bits(diff_count: u64, leaf_bits: u8) -> u8 {
    let ceil_log2 = u64::BITS - diff_count.saturating_sub(1).leading_zeros();
    let bits = (ceil_log2 as u8 + 1).max(DESCENT_BITS_MAX);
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

/// Returns the maximum number of messages that the peer may send. The limit allows for the digests of all
/// levels and for all fingerprints, even if each message is only a quarter full. A constant is added for
/// small searches.
///
/// A side sends fingerprints only if it has fewer than twice as many entries as its peer. The number of
/// fingerprints is therefore at most `2 * smaller_entry_count`.
fn messages_max(smaller_entry_count: u64, leaf_bits: u8, width: DigestWidth) -> u64 {
    let leaves = 1_u64 << leaf_bits;
    // All levels together have fewer than twice as many ranges as there are leaves.
    let digest_bytes = leaves * 2 * width.digest_bytes() as u64;
    // Each leaf also needs up to 5 bytes for its number of fingerprints.
    let fingerprint_bytes =
        smaller_entry_count.saturating_mul(2 * width.fingerprint_bytes() as u64).saturating_add(leaves * 5);
    64 + digest_bytes.saturating_add(fingerprint_bytes).saturating_mul(4) / MESSAGE_BYTES_MAX as u64
}

/// If more than 1/`SKETCH_THRESHOLD_DIVISOR` of the larger side's keys differ, the tree method sends fewer
/// bytes than the sketch method.
const SKETCH_THRESHOLD_DIVISOR: u64 = 5;

/// The responder's preference for a diff method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MethodPreference {
    /// Use the method that sends the fewest bytes.
    #[default]
    Auto,
    /// Always use the tree.
    Tree,
    /// Use the sketch whenever both sides use the same prime field, even for large differences.
    Sketch,
}

/// A method of finding the differing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiffMethod {
    /// Descends the Merkle tree level by level.
    Tree,
    /// Decodes the difference of two sketches.
    Sketch,
}

/// The reason that a diff method was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChoiceReason {
    /// The difference is small enough for the sketch to be cheaper.
    SmallDifference {
        /// The estimated number of differing keys.
        estimate: u64,
    },
    /// More than a fifth of the keys differ.
    LargeDifference,
    /// The configuration of either side requested this method.
    Configured,
    /// The two sketches use different prime fields. A sketch's field depends on the size of its tree, so a
    /// mismatch can also arise if a tree is resized during the search.
    FieldMismatch,
    /// The sketch did not decode, because its cells ran out or were invalid.
    DecodeFailed,
    /// One side has no entries.
    OneSideEmpty,
    /// The search uses full-width (untruncated) digests, which only the tree method supports.
    FullWidth,
}

/// The method of a search and the reason for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodChoice {
    pub method: DiffMethod,
    /// The number of differing keys, as estimated from the tree summaries.
    pub estimate: u64,
    pub reason: ChoiceReason,
}

impl MethodChoice {
    /// Returns the responder's choice, or `None` if the roots are equal.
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
            (DiffMethod::Sketch, ChoiceReason::SmallDifference { estimate })
        };
        Some(MethodChoice { method, estimate, reason })
    }

    /// Returns the initiator's view of the choice, given the method that the responder used. The reason is
    /// not sent, so it is inferred: if the automatic choice is the other method, the responder must have been
    /// configured to use this one.
    pub(super) fn from_peer_method(
        local: &TreeSummary,
        remote: &TreeSummary,
        width: DigestWidth,
        method: DiffMethod,
    ) -> Option<MethodChoice> {
        let automatic_choice = MethodChoice::new(local, remote, width, MethodPreference::Auto)?;
        let configured_choice = MethodChoice { method, reason: ChoiceReason::Configured, ..automatic_choice };
        Some(if automatic_choice.method == method { automatic_choice } else { configured_choice })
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
            ChoiceReason::SmallDifference { estimate: 1 } => {
                f.write_str("about 1 key differs: cheapest by sketch")
            }
            ChoiceReason::SmallDifference { estimate } => {
                write!(f, "about {estimate} keys differ: cheapest by sketch")
            }
            ChoiceReason::LargeDifference => f.write_str("more than a fifth of the keys differ"),
            ChoiceReason::Configured => f.write_str("requested by the configuration"),
            ChoiceReason::FieldMismatch => f.write_str("the two sketches use different prime fields"),
            ChoiceReason::DecodeFailed => f.write_str("the sketch did not decode"),
            ChoiceReason::OneSideEmpty => f.write_str("one side is empty"),
            ChoiceReason::FullWidth => f.write_str("the search was repeated with untruncated digests"),
        }
    }
}

// Decoding n units takes about 1.1n + 2.5√n cells, with some random variation. The constants below aim for
// few round trips without sending many excess cells. They come from measurements: see the `overhead` test in
// tests/sketch.rs and the tests in tests/cost.rs.

/// The minimum number of cells in the responder's first transmission. This is enough to decode one differing
/// key, and usually two.
const INITIAL_CELLS_MIN: u64 = 4;
/// The number of cells needed per unit, for large differences.
const CELLS_PER_UNIT: f64 = 1.1;
/// The coefficient of the √n term in the formula above.
const CELLS_PER_SQRT_UNITS: f64 = 2.5;
/// The safety margin above the average cell count, in standard deviations.
const MARGIN_STD_DEVS: f64 = 3.0;
/// This constant and the next one cap the safety margin of the first request for more cells. For n units, the
/// cap is 3.8√n + 0.01n. With hundreds of differences and a poor estimate, an uncapped margin would cost more
/// than another round trip.
const FIRST_REQUEST_MARGIN_PER_SQRT_UNITS: f64 = 3.8;
const FIRST_REQUEST_MARGIN_PER_UNIT: f64 = 0.01;

/// Returns the number of cells to send first, given the estimated number of differing units.
///
/// The estimate is typically off by about a third, and excess cells are wasted. For a small difference, the
/// returned count is usually enough to decode, which saves a round trip. For a large difference, the count is
/// deliberately too low. The initiator computes a better estimate from those cells, and then requests the
/// rest.
pub(super) fn initial_cell_count(estimate: u64, cells_max: usize) -> usize {
    let units_after_first = estimate.saturating_sub(1) as f64;
    // The two coefficients come from measurements.
    let cell_count =
        INITIAL_CELLS_MIN.saturating_add((units_after_first * 0.58 + 5.5 * units_after_first.sqrt()) as u64);
    cell_count.min(cells_max as u64) as usize
}

/// Returns the total number of cells to request after `received_count` cells have failed to decode. Returns
/// `None` if even `cells_max` cells are unlikely to be enough. `request_number` is 1 for the first request.
///
/// With a hundred differences, one request succeeds 95% of the time, and two almost always do.
pub(super) fn next_cell_count(
    estimate: UnitCountEstimate,
    received_count: usize,
    cells_max: usize,
    request_number: u32,
) -> Option<usize> {
    if received_count >= cells_max || estimate.unit_count > cells_max as f64 {
        return None;
    }
    let sqrt_units = estimate.unit_count.sqrt();
    let margin = MARGIN_STD_DEVS
        * estimate.unit_count
        * (estimate.relative_error * estimate.relative_error + 1.0 / estimate.unit_count).sqrt();
    // Each request adds at least `min_increase` cells, in case the estimate is too low.
    let (margin, min_increase) = match request_number {
        1 => (
            margin.min(
                FIRST_REQUEST_MARGIN_PER_SQRT_UNITS * sqrt_units
                    + FIRST_REQUEST_MARGIN_PER_UNIT * estimate.unit_count,
            ),
            (received_count / 8).min((3.0 * sqrt_units) as usize) + 3,
        ),
        2 => (margin, (received_count / 4).min((4.0 * sqrt_units) as usize) + 6),
        // Two requests were not enough, so either the decoder is unlucky or the cells are invalid. Excess
        // cells are now better than another round trip.
        _ => (margin, received_count / 4 + 6),
    };
    let cells_with_margin = estimate.unit_count * CELLS_PER_UNIT + CELLS_PER_SQRT_UNITS * sqrt_units + margin;
    Some((cells_with_margin as usize + 4).max(received_count + min_increase).min(cells_max))
}

/// The portion of each digest that a search compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestWidth {
    /// Three bytes of a range's sum of digests, and four bytes of an entry's digest. The search then misses
    /// about one in 16 million differing ranges. The session's final check detects such a miss: each side
    /// subtracts the digests of the differing keys that were found from its root, and the results must be
    /// equal (see `RootRemainder`).
    Truncated,
    /// The complete sum and count of a range, and the complete digest of an entry. This is used to repeat a
    /// search whose final check failed.
    Full,
}

impl DigestWidth {
    /// Returns the encoded length of a range's digest.
    pub(crate) fn digest_bytes(self) -> usize {
        match self {
            DigestWidth::Truncated => 3,
            DigestWidth::Full => 24,
        }
    }

    /// Returns the encoded length of an entry's fingerprint.
    pub(crate) fn fingerprint_bytes(self) -> usize {
        match self {
            DigestWidth::Truncated => 4,
            DigestWidth::Full => 16,
        }
    }

    /// Appends a range's digest at this width.
    pub(crate) fn push_digest(self, digest: RangeDigest, bytes: &mut Vec<u8>) {
        match self {
            DigestWidth::Truncated => bytes.extend(digest.sum.to_le_bytes().iter().take(3)),
            DigestWidth::Full => {
                bytes.extend(digest.sum.to_le_bytes());
                bytes.extend(digest.count.to_le_bytes());
            }
        }
    }

    /// Appends the fingerprint of an entry's digest.
    pub(crate) fn push_fingerprint(self, digest: u128, bytes: &mut Vec<u8>) {
        bytes.extend(self.fingerprint(digest).to_le_bytes().iter().take(self.fingerprint_bytes()));
    }

    /// Returns the fingerprint of an entry's digest.
    ///
    /// A truncated fingerprint and a truncated range sum use different bits of the digest. If only one entry
    /// in a range differs, the comparison of the sums has already checked that entry's low bits. A
    /// fingerprint with the same bits would add no information.
    pub(crate) fn fingerprint(self, digest: u128) -> u128 {
        match self {
            DigestWidth::Truncated => digest >> 64 & 0xFFFF_FFFF,
            DigestWidth::Full => digest,
        }
    }

    /// Decodes a fingerprint that [`DigestWidth::push_fingerprint`] wrote.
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
    fn start_depth_grows_with_the_number_of_differing_keys() {
        let start_depths =
            [1, 2, 100, 1_000, 10_000, 100_000, u64::MAX].map(|diff_count| choose_start_bits(diff_count, 17));
        assert_eq!(start_depths, [3, 3, 8, 11, 15, 17, 17]);
        assert_eq!(choose_start_bits(1, 4), 4);
    }

    #[test]
    fn descents_go_deeper_but_not_past_the_leaves() {
        for leaf_bits in LEAF_BITS_MIN..=LEAF_BITS_MAX {
            let plan = SearchPlan::new(
                &tree_summary(9, leaf_bits),
                &tree_summary(7, leaf_bits),
                DigestWidth::Truncated,
            );
            for bits in 1..leaf_bits {
                let next = plan.next_depth(bits);
                assert!(next > bits && next <= leaf_bits && next - bits <= DESCENT_BITS_MAX);
                assert!(plan.next_depth(bits - 1) <= next, "a deeper range must not have shallower children");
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
            (DiffMethod::Sketch, ChoiceReason::SmallDifference { estimate: 199 })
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
        let other_field = tree_summary(1_000, 19, 3);
        assert_eq!(
            choose(&local, &other_field, MethodPreference::Sketch),
            (DiffMethod::Tree, ChoiceReason::FieldMismatch)
        );
        let empty = TreeSummary::default();
        assert_eq!(
            choose(&local, &empty, MethodPreference::Sketch),
            (DiffMethod::Tree, ChoiceReason::OneSideEmpty)
        );
        let full_width_choice =
            MethodChoice::new(&local, &similar, DigestWidth::Full, MethodPreference::Sketch).unwrap();
        assert_eq!(
            (full_width_choice.method, full_width_choice.reason),
            (DiffMethod::Tree, ChoiceReason::FullWidth)
        );
        let peer_choice =
            MethodChoice::from_peer_method(&local, &similar, DigestWidth::Truncated, DiffMethod::Tree)
                .unwrap();
        assert_eq!(
            (peer_choice.method, peer_choice.reason, peer_choice.estimate),
            (DiffMethod::Tree, ChoiceReason::Configured, 199)
        );
    }
}
