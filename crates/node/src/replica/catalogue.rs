//! Decides the store's catalogue time, up to which readers see the values under `catalogue_prefix` expire.
//!
//! It follows the clock while the node is in contact with a majority. When contact is lost, it returns to the node's last sync,
//! because the node may have missed any later renewal. It moves again a grace period after the next sync.

use std::sync::Arc;
use std::time::Duration;

use follow::frames::to_millis;
use model::Hlc;
use tokio_util::sync::CancellationToken;

use super::{Contact, Replica};
use crate::host::clock::time_since_boot;
use crate::host::tasks;

const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// While in contact, the time is set this far ahead. It therefore stops by itself if the process is suspended.
const LEASE: Duration = Duration::from_secs(2);
/// This lets the services renew that could reach no node during the fault.
const GRACE: Duration = Duration::from_secs(5);
/// Reads wait for the first sync until this time after the start. A node that is cut off then serves what it has.
const FIRST_SYNC_DEADLINE: Duration = Duration::from_secs(3);
const FIRST_SYNC_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A time as of which the node has every write of a majority.
#[derive(Clone, Copy)]
struct MajoritySync {
    time_ms: u64,
    seen_at: Duration,
}

#[derive(Default)]
struct CatalogueClock {
    is_running: bool,
    updated_at: Duration,
    in_contact_since: Option<Duration>,
    /// The latest sync while the clock was running.
    last_sync_ms: Option<u64>,
    previous_staleness: Option<Duration>,
    /// The sync whose grace period is running.
    pending: Option<MajoritySync>,
}

impl CatalogueClock {
    /// Returns the new catalogue time, if it changes. `mono` is a monotonic time, and `now_ms` is the time for expiry.
    fn update(&mut self, mono: Duration, now_ms: u64, contact: Contact) -> Option<u64> {
        let elapsed = mono.saturating_sub(std::mem::replace(&mut self.updated_at, mono));
        // After a suspension, the node has not yet noticed what it has missed.
        let is_in_contact = contact.reaches_majority && elapsed < LEASE;
        self.in_contact_since = is_in_contact.then(|| self.in_contact_since.unwrap_or(mono));
        let sync_ms = contact.staleness.map(|staleness| now_ms.saturating_sub(to_millis(staleness)));
        let previous = std::mem::replace(&mut self.previous_staleness, contact.staleness);
        if self.is_running && !is_in_contact {
            self.is_running = false;
            return self.last_sync_ms;
        }
        if !self.is_running {
            // Without a sync, the staleness would have grown by all of `elapsed`.
            let has_synced = previous.is_none_or(|previous| contact.staleness < Some(previous + elapsed / 2));
            if self.pending.is_none() && has_synced {
                self.pending = sync_ms.map(|time_ms| MajoritySync { time_ms, seen_at: mono });
            }
            let due = self.pending.take_if(|sync| mono >= sync.seen_at + GRACE)?;
            let sync_in_contact = self.in_contact_since.zip(contact.staleness);
            self.is_running = sync_in_contact.is_some_and(|(since, staleness)| since + staleness <= mono);
            if !self.is_running {
                return Some(due.time_ms);
            }
        }
        self.last_sync_ms = sync_ms.or(self.last_sync_ms);
        Some(now_ms + to_millis(LEASE))
    }
}

impl Replica {
    /// Delays a read of the catalogue at a node that has just started. Such a node lacks the services that registered while it
    /// was down, and those that it had retained in memory.
    pub async fn wait_for_first_sync(&self) {
        loop {
            let (staleness, uptime) = (self.contact().staleness, self.monotonic_clock.now().mono);
            if uptime >= FIRST_SYNC_DEADLINE || staleness.is_some_and(|staleness| staleness <= uptime) {
                return;
            }
            tokio::time::sleep(FIRST_SYNC_POLL_INTERVAL).await;
        }
    }
}

/// Keeps the catalogue time current until the node shuts down or the replica is dropped.
pub(super) fn spawn_clock(replica: &Arc<Replica>, draining: CancellationToken) {
    let prefixes = &replica.supervisor.settings.catalogue_prefix;
    if prefixes.is_empty() {
        return;
    }
    replica.store.set_catalogue(prefixes.clone());
    let (replica, mut clock) = (Arc::downgrade(replica), CatalogueClock::default());
    tasks::spawn(draining.run_until_cancelled_owned(async move {
        loop {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            let Some(replica) = replica.upgrade() else { return };
            let (now_ms, was_running) = (replica.now_for_expiry().now_ms, clock.is_running);
            let Some(time_ms) = clock.update(time_since_boot(), now_ms, replica.contact()) else { continue };
            match (was_running, clock.is_running) {
                (true, false) => tracing::warn!(
                    "the catalogue keeps its last known values, because this node may miss renewals"
                ),
                (false, true) => tracing::info!("the catalogue is current, so its values expire on time"),
                _ => {}
            }
            let [time, now] = [time_ms, now_ms].map(Hlc::end_of_millisecond);
            // The store reports its own failure, which also ends the watches.
            let _ = tokio::task::spawn_blocking(move || replica.store.set_catalogue_time(time, now)).await;
            if !was_running {
                // Reporting the expiries of a long cut takes time, which must not count as a suspension.
                clock.updated_at = time_since_boot();
            }
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    #[derive(Default)]
    struct Node {
        clock: CatalogueClock,
        time_ms: u64,
    }

    impl Node {
        /// Updates the clock once a second, and returns the second up to which values have then expired.
        fn run(
            &mut self,
            seconds: RangeInclusive<u64>,
            reaches_majority: bool,
            sync: impl Fn(u64) -> Option<u64>,
        ) -> u64 {
            for now in seconds.clone() {
                let staleness = sync(now).map(|sync| Duration::from_secs(now - sync));
                let contact = Contact { reaches_majority, staleness };
                let time_ms = self.clock.update(Duration::from_secs(now), now * 1_000, contact);
                self.time_ms = time_ms.unwrap_or(self.time_ms);
            }
            (self.time_ms / 1_000).min(*seconds.end())
        }

        fn running_at_30() -> Self {
            let mut node = Self::default();
            assert_eq!(node.run(1..=20, true, |_| None), 0);
            assert_eq!(node.run(21..=25, true, Some), 0);
            assert_eq!(node.run(26..=30, true, Some), 30);
            node
        }
    }

    #[test]
    fn cut_returns_to_the_last_sync_until_the_grace_period_after_the_next() {
        let mut node = Node::running_at_30();
        assert_eq!(node.run(31..=33, true, |_| Some(30)), 33);
        assert_eq!(node.run(34..=90, false, |_| Some(30)), 30);
        assert_eq!(node.run(91..=120, true, |_| Some(30)), 30);
        assert_eq!(node.run(121..=125, true, |now| Some(now - 1)), 30);
        assert_eq!(node.run(126..=126, true, |now| Some(now - 1)), 126);
    }

    #[test]
    fn suspension_counts_as_a_cut() {
        assert_eq!(Node::running_at_30().run(100..=120, true, |_| Some(30)), 30);
    }

    #[test]
    fn values_still_expire_on_a_node_that_syncs_without_steady_contact() {
        assert_eq!(Node::running_at_30().run(31..=130, false, |now| Some(now / 30 * 30)), 120);
    }
}
