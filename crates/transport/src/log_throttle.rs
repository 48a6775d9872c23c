//! Limits log messages about bad input to one per minute for each IP address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const LOG_INTERVAL: Duration = Duration::from_secs(60);
const ADDRESSES_MAX: usize = 1_024;

/// Tracks when a message about each address was last logged. The table is bounded. While it is full of recent
/// entries, nothing is logged for addresses that are not in the table.
#[derive(Debug, Default)]
pub(super) struct LogThrottle {
    last_logged: Mutex<BTreeMap<IpAddr, Instant>>,
}

impl LogThrottle {
    /// Returns whether a message about `address` may be logged now, and records the time if so.
    pub(super) fn should_log(&self, address: IpAddr, now: Instant) -> bool {
        let mut last_logged = self.last_logged.lock();
        let is_recent = |logged_at: &Instant| now.saturating_duration_since(*logged_at) < LOG_INTERVAL;
        if last_logged.get(&address).is_some_and(is_recent) {
            return false;
        }
        if last_logged.len() >= ADDRESSES_MAX {
            last_logged.retain(|_, logged_at| is_recent(logged_at));
        }
        if last_logged.len() >= ADDRESSES_MAX {
            return false;
        }
        last_logged.insert(address, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn logs_once_a_minute_per_address_and_stays_bounded() {
        let log_throttle = LogThrottle::default();
        let start = Instant::now();
        let address = |n: u32| IpAddr::V4(Ipv4Addr::from(n));
        assert!(log_throttle.should_log(address(1), start));
        assert!(!log_throttle.should_log(address(1), start + Duration::from_secs(59)));
        assert!(log_throttle.should_log(address(2), start));
        assert!(log_throttle.should_log(address(1), start + Duration::from_secs(60)));
        let later = start + Duration::from_secs(200);
        let logged_count = (0..5_000).filter(|n| log_throttle.should_log(address(*n), later)).count();
        assert_eq!(logged_count, ADDRESSES_MAX);
        assert!(log_throttle.should_log(address(9_999), later + LOG_INTERVAL), "old entries are evicted");
    }
}
