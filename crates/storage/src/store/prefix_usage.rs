//! Divides the bytes of a prefix into live data and garbage, at any time and without reading the disk.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};

use model::{Entry, Expiry, Hlc, Kind, TtlAdoption, compact};

use super::record::{DIGEST_BYTES, last_expiry};

/// An expiry is rounded up by at most the remaining lifetime at the last write, divided by this number. Any number of keys
/// therefore has only a few hundred distinct times for each doubling of their TTLs.
const EXPIRY_PRECISION: u64 = 128;
const NEVER_MS: u64 = u64::MAX;

/// The size of a prefix's keys and records at one time, without the reserved keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The number of entries in `live_bytes`.
    pub keys: u64,
    /// The *live data*: the entries before their [`live_until_ms`], with all siblings.
    pub live_bytes: u64,
    /// The *garbage*: the deleted and expired entries that are still stored.
    pub garbage_bytes: u64,
}

/// Returns the Unix time from which an entry counts as garbage. That is the expiry of its last value, rounded up by less
/// than a hundredth of its TTL, or 0 if it has no value.
#[must_use]
pub fn live_until_ms(entry: &Entry) -> u64 {
    let expiry = match entry.siblings() {
        _ if !entry.is_live() => return 0,
        siblings if siblings.iter().all(|sibling| sibling.expiry() == Expiry::NEVER) => return NEVER_MS,
        [only] => Some(only.expiry()),
        siblings => {
            let with_ttls = siblings.iter().zip(entry.ttls(TtlAdoption::default()));
            let values = with_ttls.filter(|(sibling, _)| sibling.kind() != Kind::ResetMarker);
            values.map(|(_, ttl)| ttl.expiry).max()
        }
    };
    expiry.map_or(0, |expiry| round_up(expiry, entry.context().max_timestamp()))
}

/// Like [`live_until_ms`], but returns `None` if the first bytes of the record do not suffice.
pub(super) fn live_until_ms_from_head(head: &[u8]) -> Option<u64> {
    let header = compact::decode_header(head.get(DIGEST_BYTES..)?)?;
    if !header.is_live() {
        return Some(0);
    }
    Some(round_up(last_expiry(head)?, header.newest))
}

fn round_up(expiry: Expiry, written_at: Hlc) -> u64 {
    let Some(expiry_ms) = expiry.time().map(Hlc::millis) else { return NEVER_MS };
    let error_ms_max = expiry_ms.saturating_sub(written_at.millis()) / EXPIRY_PRECISION;
    expiry_ms.next_multiple_of(1 << error_ms_max.max(1).ilog2())
}

#[derive(Debug, Clone, Copy, Default)]
struct Size {
    keys: u64,
    bytes: u64,
}

impl Size {
    fn add(&mut self, other: Size) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }

    fn subtract(&mut self, other: Size) {
        self.keys = self.keys.saturating_sub(other.keys);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

/// Keeps a [`PrefixUsage`] current while records change and the clock moves in either direction.
#[derive(Debug, Default)]
pub(super) struct UsageCounter {
    stored_bytes: u64,
    /// The live data at `now_ms`.
    live: Size,
    now_ms: u64,
    /// `now_ms` never returns to before the expiry horizon.
    horizon_ms: u64,
    /// The entries that become garbage after the horizon, by that time.
    expiring: BTreeMap<u64, Size>,
}

impl UsageCounter {
    pub(super) fn add(&mut self, bytes: u64, live_until_ms: u64) {
        self.stored_bytes += bytes;
        self.adjust_live(bytes, live_until_ms, Size::add);
    }

    pub(super) fn remove(&mut self, bytes: u64, live_until_ms: u64) {
        self.stored_bytes = self.stored_bytes.saturating_sub(bytes);
        self.adjust_live(bytes, live_until_ms, Size::subtract);
    }

    fn adjust_live(&mut self, bytes: u64, live_until_ms: u64, adjust: fn(&mut Size, Size)) {
        let size = Size { keys: 1, bytes };
        if live_until_ms > self.now_ms {
            adjust(&mut self.live, size);
        }
        if live_until_ms > self.horizon_ms && live_until_ms != NEVER_MS {
            let expiring = self.expiring.entry(live_until_ms).or_default();
            adjust(expiring, size);
            if expiring.keys == 0 {
                self.expiring.remove(&live_until_ms);
            }
        }
    }

    /// Forgets the times up to the horizon, so that expired entries need no memory while they wait for a member.
    pub(super) fn raise_horizon(&mut self, horizon: Hlc) {
        if horizon.millis() > self.horizon_ms {
            self.horizon_ms = horizon.millis();
            self.move_to(self.now_ms);
            self.expiring = self.expiring.split_off(&(self.horizon_ms + 1));
        }
    }

    pub(super) fn usage_at(&mut self, now_ms: u64) -> PrefixUsage {
        self.move_to(now_ms);
        let Size { keys, bytes } = self.live;
        PrefixUsage { keys, live_bytes: bytes, garbage_bytes: self.stored_bytes.saturating_sub(bytes) }
    }

    fn move_to(&mut self, now_ms: u64) {
        let (from, to) = (self.now_ms, now_ms.clamp(self.horizon_ms, Hlc::MILLIS_MAX));
        let adjust = if to > from { Size::subtract } else { Size::add };
        for (_, size) in self.expiring.range((Excluded(from.min(to)), Included(from.max(to)))) {
            adjust(&mut self.live, *size);
        }
        self.now_ms = to;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_ttls_share_few_times_that_are_late_by_under_a_hundredth() {
        const NOW_MS: u64 = 1_700_000_000_000;
        let mut counter = UsageCounter::default();
        for ttl_ms in (1..86_400_000).step_by(997) {
            let until_ms = round_up(Expiry::at(Hlc::new(NOW_MS + ttl_ms, 0)), Hlc::new(NOW_MS, 0));
            assert!((ttl_ms..=ttl_ms + ttl_ms / 100).contains(&(until_ms - NOW_MS)), "{ttl_ms}");
            counter.add(1, until_ms);
        }
        assert!(counter.expiring.len() < 2_000, "{}", counter.expiring.len());
        counter.raise_horizon(Hlc::new(NOW_MS + 90_000_000, 0));
        assert_eq!((counter.expiring.len(), counter.usage_at(0).live_bytes), (0, 0));
    }
}
