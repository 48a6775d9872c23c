//! The *foreground load*: client requests at a fixed rate, a tenth of them writes, that run beside a measured
//! repair. The `cluster` comparison in `benches/` uses it too.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout_at};

use super::dataset::SplitMix64;
use super::measure::Pacer;
use super::stats::Samples;

/// The load starts this long before the work, so that the nodes have noticed it and the connections are warm.
pub(super) const WARM_UP_DELAY: Duration = Duration::from_secs(2);
/// A request fails if it has no response this long after its scheduled time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUESTS_PER_WRITE: u64 = 10;

/// A request with a pseudorandom number, from which the caller derives the key.
#[derive(Debug, Clone, Copy)]
pub enum ForegroundRequest {
    Read(u64),
    Write(u64),
}

/// The results of the requests that were scheduled during the work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ForegroundStats {
    pub requests: u64,
    pub failures: u64,
    /// The latency from the scheduled time, including failed requests, or `None` if there was no request.
    pub p99: Option<Duration>,
}

/// Ends the pacer's thread if the load is cancelled.
struct StopOnDrop(Arc<Pacer>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Runs `work` while `clients` send a total of `rate` requests per second. With a rate of 0, only `work` runs.
///
/// `send` returns whether the request succeeded, and is cancelled when the request times out. Requests that are
/// overdue when `work` ends are still sent, so that a stall at the end counts in full. `work` shares its thread
/// with the clients, so it must not block.
pub async fn with_foreground_load<C, T>(
    rate: u32,
    clients: impl IntoIterator<Item = C>,
    send: impl AsyncFn(&mut C, ForegroundRequest) -> bool,
    work: impl Future<Output = T>,
) -> (T, ForegroundStats) {
    let Some(interval) = Duration::from_secs(1).checked_div(rate) else {
        return (work.await, ForegroundStats::default());
    };
    let pacer = Arc::new(Pacer::new(interval));
    let (_guard, thread_pacer) = (StopOnDrop(pacer.clone()), pacer.clone());
    std::thread::spawn(move || thread_pacer.run());

    let (started_at, ended_at) = (Cell::new(None), Cell::new(None));
    let (rng, latencies, failures) =
        (RefCell::new(SplitMix64::new(1)), RefCell::new(Vec::new()), Cell::new(0));
    let run_client = async |mut client: C| {
        while let Some(due_at) = pacer.next_due().await {
            if ended_at.get().is_some_and(|ended_at| due_at > ended_at) {
                pacer.stop();
                return;
            }
            let (request, deadline) = (pick_request(&mut rng.borrow_mut()), due_at + REQUEST_TIMEOUT);
            let has_succeeded = Instant::now() < deadline
                && timeout_at(deadline.into(), send(&mut client, request)).await == Ok(true);
            if started_at.get().is_some_and(|started_at| due_at >= started_at) {
                latencies.borrow_mut().push(due_at.elapsed().as_secs_f64());
                failures.set(failures.get() + u64::from(!has_succeeded));
            }
        }
    };
    let run_work = async {
        sleep(WARM_UP_DELAY).await;
        started_at.set(Some(Instant::now()));
        let output = work.await;
        ended_at.set(Some(Instant::now()));
        output
    };
    let (output, _) = tokio::join!(run_work, join_all(clients.into_iter().map(&run_client)));
    let requests = latencies.borrow().len() as u64;
    let p99 = Duration::try_from_secs_f64(Samples::from_iter(latencies.take()).percentile(99)).ok();
    (output, ForegroundStats { requests, failures: failures.get(), p99 })
}

fn pick_request(rng: &mut SplitMix64) -> ForegroundRequest {
    match rng.next_below(REQUESTS_PER_WRITE) {
        0 => ForegroundRequest::Write(rng.next_u64()),
        _ => ForegroundRequest::Read(rng.next_u64()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stall_that_outlasts_the_work_delays_every_request() {
        let server = tokio::sync::Mutex::new(());
        let send = async |_: &mut (), request| {
            drop(server.lock().await);
            matches!(request, ForegroundRequest::Read(_))
        };
        let stall = async {
            let _guard = server.lock().await;
            sleep(Duration::from_millis(500)).await;
        };
        let ((), stats) = with_foreground_load(1_000, [()], send, stall).await;
        assert!(stats.requests >= 499 && stats.p99 >= Some(Duration::from_millis(450)), "{stats:?}");
        // Only the writes fail.
        assert!((stats.requests / 20..stats.requests / 5).contains(&stats.failures), "{stats:?}");
    }
}
