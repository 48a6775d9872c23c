//! The two prime fields that a sketch (a rateless IBLT) can use, and their arithmetic.
//!
//! A sketch is an array of *cells*, each of which holds three field elements. The space of key hashes is
//! divided into small ranges called *units*, as many as the field has elements. The sketch finds the units
//! that differ, so a larger field locates the differing keys more precisely.

use std::fmt;

/// The prime of the small field, 2^24 - 3.
pub(super) const P24: u64 = (1 << 24) - 3;
/// The prime of the large field, 2^30 - 35.
pub(super) const P30: u64 = (1 << 30) - 35;

/// The largest Merkle tree whose sketch uses the small field has `2^18` leaves, which hold about three
/// million keys. In a larger tree, a unit of the small field would often contain several keys, so a differing
/// unit would include unchanged keys.
const SMALL_FIELD_LEAF_BITS_MAX: u8 = 18;

/// The prime field of a sketch, which is determined by the size of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SketchField {
    /// The integers modulo 2^24 - 3. A cell takes 9 bytes on the wire.
    Small,
    /// The integers modulo 2^30 - 35. A cell takes 12 bytes on the wire.
    Large,
}

impl SketchField {
    /// Returns the field for a tree with `2^leaf_bits` leaves.
    pub fn for_leaf_bits(leaf_bits: u8) -> SketchField {
        if leaf_bits <= SMALL_FIELD_LEAF_BITS_MAX { SketchField::Small } else { SketchField::Large }
    }

    /// Returns the field's prime, which is also the number of units.
    pub fn prime(self) -> u64 {
        match self {
            SketchField::Small => P24,
            SketchField::Large => P30,
        }
    }

    /// Returns the size of one field element on the wire.
    pub(super) fn element_bytes(self) -> usize {
        match self {
            SketchField::Small => 3,
            SketchField::Large => 4,
        }
    }

    /// Returns the size of one cell on the wire.
    pub fn cell_bytes(self) -> usize {
        3 * self.element_bytes()
    }
}

impl fmt::Display for SketchField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SketchField::Small => "2^24 - 3",
            SketchField::Large => "2^30 - 35",
        })
    }
}

pub(super) fn add<const P: u64>(a: u32, b: u32) -> u32 {
    let sum = a + b;
    if sum >= P as u32 { sum - P as u32 } else { sum }
}

pub(super) fn sub<const P: u64>(a: u32, b: u32) -> u32 {
    if a >= b { a - b } else { a + P as u32 - b }
}

pub(super) fn mul<const P: u64>(a: u32, b: u32) -> u32 {
    (u64::from(a) * u64::from(b) % P) as u32
}

/// Returns whether `a² = bc` modulo P. The arguments must be below P, so that no product exceeds 2^60.
pub(super) fn square_equals_product<const P: u64>(a: u32, b: u32, c: u32) -> bool {
    let (square, product) = (u64::from(a) * u64::from(a), u64::from(b) * u64::from(c));
    (square + P * P - product).is_multiple_of(P)
}

/// Returns the multiplicative inverse of `number`, or `None` for 0. Uses the extended Euclidean algorithm.
pub(super) fn inverse<const P: u64>(number: u32) -> Option<u32> {
    if number == 0 {
        return None;
    }
    let (mut low, mut high) = (number, P as u32);
    // The invariant, modulo P, is `low_coefficient * number = low` and `high_coefficient * number = high`.
    let (mut low_coefficient, mut high_coefficient) = (1_i64, 0_i64);
    while low > 1 {
        let quotient = high / low;
        (low, high) = (high - quotient * low, low);
        (low_coefficient, high_coefficient) =
            (high_coefficient - i64::from(quotient) * low_coefficient, low_coefficient);
    }
    Some(low_coefficient.rem_euclid(P as i64) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_prime(number: u64) -> bool {
        (2..).take_while(|factor| factor * factor <= number).all(|factor| !number.is_multiple_of(factor))
    }

    fn assert_field_axioms<const P: u64>() {
        assert!(is_prime(P));
        let (max_element, mut element) = (P as u32 - 1, 1_u32);
        assert_eq!(
            (add::<P>(max_element, 1), add::<P>(max_element, max_element), sub::<P>(0, 1)),
            (0, max_element - 1, max_element)
        );
        assert_eq!(
            (inverse::<P>(0), inverse::<P>(1), inverse::<P>(max_element)),
            (None, Some(1), Some(max_element))
        );
        for step in 0..1_000 {
            element = mul::<P>(element, 0x9E_3779) + 1;
            let element = element % P as u32;
            assert_eq!(mul::<P>(element, inverse::<P>(element).unwrap()), 1, "{element} at step {step}");
            assert_eq!(sub::<P>(add::<P>(element, max_element), max_element), element);
            let square = mul::<P>(element, element);
            assert!(square_equals_product::<P>(mul::<P>(element, 7), square, 49));
            assert!(!square_equals_product::<P>(mul::<P>(element, 7), square, 48));
        }
    }

    #[test]
    fn both_fields_satisfy_field_axioms() {
        assert_field_axioms::<P24>();
        assert_field_axioms::<P30>();
    }
}
