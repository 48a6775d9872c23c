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
use super::state::FollowerState;

/// A follower usually finds its next upstream within this time, and then needs no probe unless a request arrives.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// The outage starts once all probes have been unanswered for this long, plus twice the time of the last answer.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// Probes that fail sooner than this show that an attempt costs little.
const QUICK_FAILURE_MAX: Duration = Duration::from_millis(100);
/// A request waits this long for the end of an outage.
const WAIT_MAX: Duration = Duration::from_millis(30);
const PENDING_WAIT_MAX: Duration = Duration::from_secs(10);
/// The mean pause between two probes of a seed, unless a request is refused.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(250);
const CONCURRENT_PROBES_MAX: usize = 8;
/// An outage ends a request that is under way only after this time, plus the time for its upload at the slowest rate.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
const UPLOAD_BYTES_PER_MS_MIN: u64 = 8;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Verdict {
    /// The follower has a member, or a seed answers.
    #[default]
    Forward,
    /// The follower has lost its member, and the first probes are still open.
    Pending,
    /// All probes have failed quickly, so a new attempt would not wait for long either.
    Unreachable,
    Refuse,
}

#[derive(Default)]
pub(super) struct Outage {
    verdict: watch::Sender<Verdict>,
    has_request: Notify,
}

impl Outage {
    /// Returns whether a request should be refused without an attempt.
    pub async fn refuses_request(&self, state: &FollowerState) -> bool {
        let mut verdict = self.verdict.subscribe();
        if state.detect_silent_link() {
            // This lets `watch` start the probes.
            let _ = timeout(WAIT_MAX, verdict.changed()).await;
        }
        let wait_max = match *verdict.borrow_and_update() {
            Verdict::Forward | Verdict::Unreachable => return false,
            // A write that is sent on a dead connection would wait much longer, and have an unknown outcome.
            Verdict::Pending => PENDING_WAIT_MAX,
            Verdict::Refuse => WAIT_MAX,
        };
        self.has_request.notify_one();
        let _ = timeout(wait_max, verdict.changed()).await;
        *verdict.borrow() == Verdict::Refuse
    }

    /// Returns once a request that is under way is overdue, and no seed answers.
    pub async fn wait_until_offline(&self, state: &FollowerState, body_bytes: usize) {
        sleep(overdue_after(body_bytes)).await;
        let mut verdict = self.verdict.subscribe();
        while *verdict.borrow() != Verdict::Refuse {
            state.detect_silent_link();
            self.has_request.notify_one();
            // An earlier `Unreachable` may be older than the request, so only a new one counts.
            let is_new = timeout(PROBE_PAUSE_MIN, verdict.changed()).await.is_ok();
            if is_new && *verdict.borrow() == Verdict::Unreachable {
                return;
            }
        }
    }

    /// Probes the seeds whenever the follower lacks a member.
    pub async fn watch(self: Arc<Self>, seeds: Arc<Seeds>, mut lacks_member: watch::Receiver<bool>) {
        let mut answer_time = Duration::ZERO;
        while lacks_member.wait_for(|lacks_member| *lacks_member).await.is_ok() {
            self.decide(Verdict::Pending);
            tokio::select! {
                _ = async { lacks_member.wait_for(|lacks_member| !lacks_member).await.is_ok() } => {}
                () = self.keep_probing(&seeds, &mut answer_time) => {}
            }
            self.decide(Verdict::Forward);
        }
    }

    fn decide(&self, verdict: Verdict) {
        match (self.verdict.send_replace(verdict), verdict) {
            (Verdict::Forward | Verdict::Pending | Verdict::Unreachable, Verdict::Refuse) => {
                tracing::warn!("no seed answers, so this follower refuses writes without trying them");
            }
            (Verdict::Refuse, Verdict::Forward | Verdict::Unreachable) => {
                tracing::info!("this follower forwards writes again")
            }
            _ => {}
        }
    }

    async fn keep_probing(&self, seeds: &Seeds, answer_time: &mut Duration) {
        let mut pause = PROBE_DELAY;
        loop {
            let _ = timeout(pause, self.has_request.notified()).await;
            let started_at = Instant::now();
            let mut probes = pin!(has_reachable_seed(seeds));
            let has_answer = match timeout(SILENCE_MAX + *answer_time * 2, &mut probes).await {
                Ok(has_answer) => has_answer,
                Err(_) => {
                    self.decide(Verdict::Refuse);
                    probes.await
                }
            };
            if has_answer {
                *answer_time = started_at.elapsed().min(ANSWER_TIME_MAX);
                self.decide(Verdict::Forward);
            } else if started_at.elapsed() > QUICK_FAILURE_MAX {
                self.decide(Verdict::Refuse);
            } else {
                self.decide(Verdict::Unreachable);
            }
            sleep(PROBE_PAUSE_MIN).await;
            pause = PROBE_INTERVAL.mul_f64(rand::random_range(0.5..1.5));
        }
    }
}

/// Returns the time after which a request with a body of this size is overdue.
pub(super) fn overdue_after(body_bytes: usize) -> Duration {
    OVERDUE_AFTER + Duration::from_millis(body_bytes as u64 / UPLOAD_BYTES_PER_MS_MIN)
}

async fn has_reachable_seed(seeds: &Seeds) -> bool {
    let probes = stream::iter(0..seeds.urls.count()).map(|index| seeds.is_reachable(index));
    probes.buffer_unordered(CONCURRENT_PROBES_MAX).any(std::future::ready).await
}
