//! Maps keys to the items of a sketch (a rateless IBLT).
//!
//! An item is a *unit*: a small contiguous range of tokens (key hash positions) that usually contains at most
//! one key. A unit is identified by an element of the sketch's prime field. Its *value* is another field
//! element, which is derived from the digests of its entries.

use super::field::{P24, P30, SketchField, sub};

/// Returns the quotient and the remainder of 2^64 / `prime`.
const fn token_space_div_rem(prime: u64) -> (u64, u64) {
    let quotient = (1_u128 << 64) / prime as u128;
    (quotient as u64, ((1_u128 << 64) % prime as u128) as u64)
}

/// Returns the unit that contains `token`. The token space is divided into one contiguous range per field
/// element.
pub(super) fn token_to_unit(token: u64, field: SketchField) -> u32 {
    ((u128::from(token) * u128::from(field.prime())) >> 64) as u32
}

/// Returns the first and the last token of `unit`, which must be less than the field's prime.
pub(crate) fn unit_token_range(unit: u32, field: SketchField) -> (u64, u64) {
    let next_unit = u64::from(unit) + 1;
    let last =
        if next_unit == field.prime() { u64::MAX } else { first_token(next_unit, field).wrapping_sub(1) };
    (first_token(u64::from(unit), field), last)
}

/// Returns the first token of `unit`, which is `unit * 2^64 / P` rounded up for the field's prime P. Matching
/// on the field makes P a compile-time constant, so the division is cheap.
fn first_token(unit: u64, field: SketchField) -> u64 {
    match field {
        SketchField::Small => first_token_in_field::<{ P24 }>(unit),
        SketchField::Large => first_token_in_field::<{ P30 }>(unit),
    }
}

fn first_token_in_field<const P: u64>(unit: u64) -> u64 {
    let (quotient, remainder) = const { token_space_div_rem(P) };
    unit * quotient + (unit * remainder).div_ceil(P)
}

/// Maps a digest to a nonzero field element, or a missing entry to 0.
///
/// The result depends mainly on bits 32 to 63 of the digest. The Merkle tree search compares other bits, so
/// the sketch and the tree are unlikely to miss the same difference.
fn digest_to_value<const P: u64>(digest: Option<u128>) -> u32 {
    digest.map_or(0, |digest| 1 + ((u128::from(digest as u64) * u128::from(P - 1)) >> 64) as u32)
}

/// Returns the change in a unit's value when an entry's digest changes from `old` to `new`.
pub(super) fn value_delta<const P: u64>(old: Option<u128>, new: Option<u128>) -> u32 {
    sub::<P>(digest_to_value::<P>(new), digest_to_value::<P>(old))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_partition_token_space() {
        for field in [SketchField::Small, SketchField::Large] {
            let last_unit = (field.prime() - 1) as u32;
            assert_eq!((unit_token_range(0, field).0, unit_token_range(last_unit, field).1), (0, u64::MAX));
            for unit in [0, 1, 2, 1_000, last_unit / 3, last_unit - 1] {
                let (first, last) = unit_token_range(unit, field);
                assert!(first < last);
                assert_eq!([first, last].map(|token| token_to_unit(token, field)), [unit, unit]);
                assert_eq!(unit_token_range(unit + 1, field).0, last + 1);
            }
            assert_eq!(token_to_unit(u64::MAX, field), last_unit);
        }
    }

    #[test]
    fn only_an_absent_entry_has_value_zero() {
        for digest in [0, 1, u128::MAX, u128::from(u64::MAX), 1 << 64] {
            assert!((1..P24).contains(&u64::from(digest_to_value::<P24>(Some(digest)))));
            assert!((1..P30).contains(&u64::from(digest_to_value::<P30>(Some(digest)))));
        }
        assert_eq!(digest_to_value::<P24>(None), 0);
        assert_eq!(value_delta::<P24>(Some(5), Some(5)), 0);
    }
}
