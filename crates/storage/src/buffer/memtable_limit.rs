//! Chooses the weight at which a memtable is due for its checkpoint.

use std::ops::RangeInclusive;

/// The usual limit is the size of the cache divided by this number, up to `USUAL_WEIGHT_MAX`.
const CACHE_DIVISOR: u64 = 32;
const USUAL_WEIGHT_MAX: u64 = 8 << 20;
/// The limit on a disk with little free space. If another process fills that, the checkpoints must fit in the reserve.
const SMALL_DISK_WEIGHT: u64 = 128 << 10;
/// The limit is raised while the engine's pages take this many times the usual limit. A checkpoint of random keys then
/// reads most of them from the file, however many rows it has. Fewer pages are cached. With more, rows rarely share a
/// read, so a larger checkpoint would only delay a stop.
const RAISED_FOR_MULTIPLES: RangeInclusive<u64> = 16..=128;

/// `paged_bytes` is the result of [`crate::engine::BaseEngine::paged_bytes`].
pub(super) fn weight_max(cache_bytes: u64, paged_bytes: u64, is_small_disk: bool) -> usize {
    let usual = (cache_bytes / CACHE_DIVISOR).clamp(SMALL_DISK_WEIGHT, USUAL_WEIGHT_MAX);
    let limit = match is_small_disk {
        true => SMALL_DISK_WEIGHT,
        false if RAISED_FOR_MULTIPLES.contains(&(paged_bytes / usual)) => usual * 5 / 2,
        false => usual,
    };
    limit as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_raised_only_where_it_saves_reads_and_fits() {
        let limits = [0, 100, 400, 4_000].map(|mib| weight_max(256 << 20, mib << 20, false) >> 20);
        assert_eq!(limits, [8, 8, 20, 8]);
        assert_eq!(weight_max(256 << 20, 400 << 20, true), 128 << 10);
        assert!((0..1_000).all(|mib| weight_max(8 << 20, mib << 20, false) < 1 << 20));
    }
}
