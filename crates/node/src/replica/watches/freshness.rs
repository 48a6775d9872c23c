//! Tracks how current the events of one watch are.
//!
//! The node's staleness does not hold for a client that is behind. A watch therefore samples it together with the end of the
//! change log, and reports a sample only once it has sent everything up to there.

use std::time::Duration;

use api::{FreshnessReport, WatchFreshness};
use follow::frames::to_millis;
use storage::Seq;

use crate::host::clock::time_since_boot;
use crate::replica::Replica;

#[derive(Clone, Copy)]
struct Sample {
    taken_at: Duration,
    staleness: Option<Duration>,
    reaches_majority: bool,
    seq: Seq,
}

impl Sample {
    fn take(replica: &Replica) -> Self {
        let (taken_at, contact) = (time_since_boot(), replica.contact());
        Self {
            taken_at,
            staleness: contact.staleness,
            reaches_majority: contact.reaches_majority,
            seq: replica.store.last_change_seq(),
        }
    }
}

pub(super) struct FreshnessTracker {
    opened_at: Duration,
    confirmed: Option<Sample>,
    pending: Sample,
}

impl FreshnessTracker {
    pub fn new(replica: &Replica) -> Self {
        Self { opened_at: time_since_boot(), confirmed: None, pending: Sample::take(replica) }
    }

    /// Returns the freshness of a watch that has sent all changes up to `sent_seq`, if that is known.
    pub fn report(&mut self, replica: &Replica, prefix: &[u8], sent_seq: Option<Seq>) -> FreshnessReport {
        let (latest, is_sent) = (Sample::take(replica), |sample: &Sample| Some(sample.seq) <= sent_seq);
        if let Some(sent) = [latest, self.pending].into_iter().find(is_sent) {
            (self.confirmed, self.pending) = (Some(sent), latest);
        }
        let staleness_now =
            |sample: Sample| Some(sample.staleness? + latest.taken_at.saturating_sub(sample.taken_at));
        let freshness = WatchFreshness {
            staleness_ms: self.confirmed.and_then(staleness_now).map(to_millis),
            stale: latest.staleness.is_none()
                || !latest.reaches_majority
                || replica.is_catalogue_stale(prefix),
        };
        let elapsed = latest.taken_at.saturating_sub(self.opened_at);
        FreshnessReport { freshness, elapsed_ms: Some(to_millis(elapsed)) }
    }
}
