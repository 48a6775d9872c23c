//! Finds the seeds that have fallen silent while others answer, so that a request need not wait for its timeout there.
//!
//! A seed is *silent* if it leaves a probe open for much longer than another seed has needed to answer one. A slow uplink
//! delays all probes alike, and so makes no seed silent. `outage` covers the case in which no seed answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::seeds::Seeds;

/// After the first answer, the other seeds get this long, plus twice the time of that answer. This covers a few lost packets.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The time for which a result holds. No seed is probed meanwhile.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SilentSeeds {
    indexes: watch::Sender<BTreeSet<usize>>,
    has_overdue_request: Notify,
}

impl SilentSeeds {
    pub fn contains(&self, index: usize) -> bool {
        self.indexes.borrow().contains(&index)
    }

    /// Returns once a request has waited for `overdue_after`, and its seed is silent.
    pub async fn wait_for(&self, index: usize, overdue_after: Duration) {
        sleep(overdue_after).await;
        let mut indexes = self.indexes.subscribe();
        while !indexes.borrow_and_update().contains(&index) {
            self.has_overdue_request.notify_one();
            // `self` holds the sender, so this cannot fail.
            let _ = indexes.changed().await;
        }
    }

    /// Probes the seeds whenever a request is overdue.
    pub async fn watch(self: Arc<Self>, seeds: Arc<Seeds>) {
        if seeds.urls.count() < 2 {
            return;
        }
        loop {
            self.has_overdue_request.notified().await;
            self.indexes.send_replace(find_silent(&seeds).await);
            sleep(RESULT_LIFETIME).await;
            self.indexes.send_replace(BTreeSet::new());
        }
    }
}

async fn find_silent(seeds: &Seeds) -> BTreeSet<usize> {
    let started_at = Instant::now();
    let mut open: BTreeSet<usize> = (0..seeds.urls.count()).collect();
    let mut probes: FuturesUnordered<_> =
        open.iter().copied().map(async |index| (index, seeds.is_reachable(index).await)).collect();
    while let Some((index, has_answered)) = probes.next().await {
        // A seed that refuses connections is not silent. It may be stopping, and still completes its requests.
        open.remove(&index);
        if has_answered {
            break;
        }
    }
    let remaining = async {
        while let Some((index, _)) = probes.next().await {
            open.remove(&index);
        }
    };
    let _ = timeout(SILENCE_MAX + started_at.elapsed() * 2, remaining).await;
    open
}
