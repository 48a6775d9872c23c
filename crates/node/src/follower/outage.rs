//! Finds out that no seed answers, so that a follower refuses a write at once instead of waiting for each seed.
//!
//! The loss of the upstream does not suffice, because a seed may still accept writes from a follower that it does not feed.
//! A seed that refuses connections causes no wait, so only slow failures count as an outage.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::seeds::Seeds;

/// A follower usually finds its next upstream within this time, and then needs no probe.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// The outage starts once all probes have been unanswered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// A request waits this long for the end of an outage. Probes that fail sooner show that it need not be refused.
const WAIT_MAX: Duration = Duration::from_millis(30);
/// The mean pause between two probes of a seed, unless a request is refused.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const CONCURRENT_PROBES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Outage {
    is_active: watch::Sender<bool>,
    has_request: Notify,
}

impl Outage {
    /// Returns whether a request should be refused without an attempt.
    pub async fn refuses_request(&self) -> bool {
        if !*self.is_active.borrow() {
            return false;
        }
        self.has_request.notify_one();
        timeout(WAIT_MAX, self.is_active.subscribe().wait_for(|is_active| !is_active)).await.is_err()
    }

    /// Probes the seeds whenever the follower lacks a member.
    pub async fn watch(self: Arc<Self>, seeds: Arc<Seeds>, mut lacks_member: watch::Receiver<bool>) {
        while lacks_member.wait_for(|lacks_member| *lacks_member).await.is_ok() {
            tokio::select! {
                _ = async { lacks_member.wait_for(|lacks_member| !lacks_member).await.is_ok() } => {}
                () = self.keep_probing(&seeds) => {}
            }
            self.set_active(false);
        }
    }

    fn set_active(&self, is_active: bool) {
        match (self.is_active.send_replace(is_active), is_active) {
            (false, true) => {
                tracing::warn!("no seed answers, so this follower refuses writes without trying them")
            }
            (true, false) => tracing::info!("this follower forwards writes again"),
            _ => {}
        }
    }

    async fn keep_probing(&self, seeds: &Seeds) {
        sleep(PROBE_DELAY).await;
        loop {
            let started_at = Instant::now();
            let mut probes = pin!(has_reachable_seed(seeds));
            let has_answer = match timeout(SILENCE_MAX, &mut probes).await {
                Ok(has_answer) => has_answer,
                Err(_) => {
                    self.set_active(true);
                    probes.await
                }
            };
            self.set_active(!has_answer && started_at.elapsed() > WAIT_MAX);
            let pause = PROBE_INTERVAL.mul_f64(rand::random_range(0.5..1.5));
            let _ = timeout(pause, self.has_request.notified()).await;
        }
    }
}

async fn has_reachable_seed(seeds: &Seeds) -> bool {
    let probes = stream::iter(0..seeds.urls.count()).map(|index| seeds.is_reachable(index));
    probes.buffer_unordered(CONCURRENT_PROBES_MAX).any(std::future::ready).await
}
