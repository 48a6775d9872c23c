//! Chooses the seed to which a follower forwards requests, and sends them.
//!
//! The follower keeps to one seed, because two members that receive successive writes to a key could keep both
//! values as siblings. It moves on if that seed fails, or if the seed is *cut off* and another one is not. A seed is
//! cut off if it cannot reach a majority of the members, so that an eviction would discard the writes that it accepts.
//! It also moves to a near seed (see `nearness`), at a time when that seed has its earlier writes.

use std::sync::Arc;
use std::time::Duration;

use api::Problem;
use bytes::Bytes;
use client::http::HttpError;
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, StreamExt, stream};
use hyper::Request;
use hyper::header::CONTENT_LENGTH;
use parking_lot::{Mutex, MutexGuard};
use service::{ForwardedRequest, ForwardedResponse, MAJORITY_HEADER, MAJORITY_UNREACHABLE};
use tokio::time::{Instant, timeout, timeout_at};

use super::dial::root_cause;
use super::seed_client::SeedClient;
use crate::host::memory_pool::{MemoryPool, attach_permit};
use crate::host::tasks;

/// A member may wait this long for a quorum before it responds.
const RESPONSE_TIMEOUT: Duration = service::TIMEOUT_MAX.saturating_add(Duration::from_secs(5));
pub(super) const RESPONSE_BYTES_MAX: usize = 64 << 20;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// New requests go to the next seed once the current one has left a request unanswered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// A seed of an older release accepts writes while it is cut off, so it is probed again after this time.
const OLD_SEED_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// After this long without a request, the seed is probed again if there is another one. The seed may have become
/// silent, and a write that was sent to it could not be repeated elsewhere.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// The minimum time between the starts of two searches for a seed that is not cut off.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// How long requests wait for a search, unless a recent one has failed.
const SEARCH_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long after its start a failed search counts as recent.
const SEARCH_LIFETIME: Duration = Duration::from_secs(15);
const PAUSE_BEFORE_MOVE: Duration = Duration::from_secs(30);
pub(super) const CONCURRENT_PROBES_MAX: usize = 32;

pub(super) struct Seeds {
    client: Arc<SeedClient>,
    pub urls: Vec<String>,
    choice: Mutex<SeedChoice>,
    late_write_at: Mutex<Option<Instant>>,
    /// Covers each large response until its client has received it.
    memory: MemoryPool,
}

pub(super) enum SendError {
    Unsent(String),
    OutcomeUnknown(String),
    /// The seed has responded, but the follower has no memory for the response.
    NoMemory,
    /// The response exceeds `RESPONSE_BYTES_MAX`.
    TooLarge,
}

impl From<HttpError> for SendError {
    fn from(error: HttpError) -> Self {
        if error.is_unsent() {
            Self::Unsent(root_cause(&error))
        } else {
            Self::OutcomeUnknown(root_cause(&error))
        }
    }
}

/// What a probe has found out about a seed that is a node.
#[derive(Clone, Copy)]
struct Probe {
    index: usize,
    is_cut_off: bool,
    /// `None` if the seed refuses writes by itself while it is cut off.
    expires_at: Option<Instant>,
}

#[derive(Clone)]
struct Search {
    started_at: Instant,
    wait_until: Instant,
    completion: Shared<BoxFuture<'static, ()>>,
}

#[derive(Default)]
struct SeedChoice {
    index: usize,
    seed_count: usize,
    /// The time of the first request since the seed last responded.
    waiting_since: Option<Instant>,
    last_request_at: Option<Instant>,
    /// The last probe, unless its seed has failed since.
    probe: Option<Probe>,
    /// The last search, unless it has succeeded. While this is set, requests may go to a seed that is cut off.
    search: Option<Search>,
}

impl SeedChoice {
    /// Returns the seed for a new request. Clients may give up before a request fails, so silence also counts as
    /// a failure.
    fn start_request(&mut self, now: Instant) -> usize {
        if self.waiting_since.is_some_and(|since| now >= since + SILENCE_MAX) {
            self.record_result(self.index, false);
        }
        if self.last_request_at.replace(now).is_some_and(|at| now >= at + IDLE_TIME_MAX)
            && self.seed_count > 1
        {
            self.probe = None;
        }
        self.waiting_since.get_or_insert(now);
        self.index
    }

    fn record_result(&mut self, index: usize, is_healthy: bool) {
        self.probe.take_if(|probe| probe.index == index && !is_healthy);
        if index == self.index {
            self.index = if is_healthy { index } else { (index + 1) % self.seed_count };
            self.waiting_since = None;
        }
    }
}

impl Seeds {
    pub fn new(client: Arc<SeedClient>, urls: Vec<String>, memory: MemoryPool) -> Arc<Self> {
        let seed_count = urls.len().max(1);
        let choice =
            SeedChoice { index: rand::random_range(0..seed_count), seed_count, ..SeedChoice::default() };
        Arc::new(Self { client, urls, choice: Mutex::new(choice), late_write_at: Mutex::default(), memory })
    }

    fn choice(&self) -> MutexGuard<'_, SeedChoice> {
        self.choice.lock()
    }

    /// Returns the index of the seed for a new request.
    pub fn start_request(&self) -> usize {
        self.choice().start_request(Instant::now())
    }

    pub fn record_result(&self, index: usize, is_healthy: bool) {
        self.choice().record_result(index, is_healthy);
    }

    pub fn current(&self) -> usize {
        self.choice().index
    }

    /// Moves to another seed, if the follower's earlier writes have had time to get there. `feed_staleness` is set if that
    /// seed feeds the follower, so that each write waits for it. Returns whether the move affects a client.
    pub fn try_move(&self, index: usize, feed_staleness: Option<Duration>) -> bool {
        let (mut choice, late_write_at) = (self.choice(), *self.late_write_at.lock());
        let may_move = match (choice.last_request_at, feed_staleness) {
            (None, _) => true,
            (Some(_), Some(staleness)) => late_write_at.is_none_or(|at| at.elapsed() > staleness),
            (Some(at), None) => at.elapsed() >= PAUSE_BEFORE_MOVE,
        };
        if may_move {
            (choice.index, choice.waiting_since, choice.search) = (index, None, None);
        }
        may_move && choice.last_request_at.is_some()
    }

    /// Records that a write has not replicated back in time.
    pub fn record_late_write(&self) {
        *self.late_write_at.lock() = Some(Instant::now());
    }

    /// Returns whether a seed was cut off, and no search has found a better one since.
    pub fn is_searching(&self) -> bool {
        self.choice().search.is_some()
    }

    /// Looks for a seed that is not cut off, and moves to it. The search runs in the background, so that seeds which
    /// do not respond delay only the first requests of a partition.
    pub async fn search(self: &Arc<Self>) {
        let now = Instant::now();
        let search = {
            let mut choice = self.choice();
            let is_current = |search: &Search| {
                now < search.started_at + SEARCH_INTERVAL
                    || search.completion.clone().now_or_never().is_none()
            };
            let search = match choice.search.take() {
                Some(search) if is_current(&search) => search,
                previous => {
                    let recent = previous.filter(|search| now < search.started_at + SEARCH_LIFETIME);
                    let wait_until = recent.map_or(now + SEARCH_WAIT_MAX, |search| search.wait_until);
                    let task = tasks::spawn(Arc::clone(self).move_to_majority(choice.index));
                    Search { started_at: now, wait_until, completion: task.map(drop).boxed().shared() }
                }
            };
            choice.search.insert(search).clone()
        };
        if now < search.wait_until {
            let _ = timeout_at(search.wait_until, search.completion).await;
        }
    }

    async fn move_to_majority(self: Arc<Self>, current: usize) {
        let probe = |index| {
            let seeds = Arc::clone(&self);
            async move { seeds.probe(index).await.ok().filter(|probe| !probe.is_cut_off) }
        };
        // The current seed comes first, so that the follower stays with it if the partition has ended.
        let mut found = timeout(SEARCH_WAIT_MAX / 2, probe(current)).await.ok().flatten();
        if found.is_none() {
            let probes = stream::iter(0..self.urls.len()).map(probe).buffer_unordered(CONCURRENT_PROBES_MAX);
            found = probes.filter_map(std::future::ready).next().await;
        }
        let Some(probe) = found else { return };
        if let Some(seed) = self.urls.get(probe.index).filter(|_| probe.index != current) {
            tracing::info!(
                seed,
                "forwarding writes to another seed, which reaches a majority of the members"
            );
        }
        let mut choice = self.choice();
        *choice = SeedChoice {
            index: probe.index,
            seed_count: choice.seed_count,
            probe: Some(probe),
            last_request_at: choice.last_request_at,
            ..SeedChoice::default()
        };
    }

    /// Probes a seed unless it has a valid probe, and returns whether the probe has found it cut off.
    pub async fn verify(&self, index: usize) -> Result<bool, SendError> {
        let is_valid =
            |probe: &Probe| probe.index == index && probe.expires_at.is_none_or(|at| Instant::now() < at);
        if let Some(probe) = self.choice().probe.filter(is_valid) {
            return Ok(probe.is_cut_off);
        }
        let probe = self.probe(index).await?;
        self.choice().probe = Some(probe);
        Ok(probe.is_cut_off)
    }

    /// Returns whether a seed is a node that is not cut off.
    pub async fn is_usable(&self, index: usize) -> bool {
        self.probe(index).await.is_ok_and(|probe| !probe.is_cut_off)
    }

    /// Checks that a seed is a node, and whether it is cut off. Any other web server could appear to acknowledge a
    /// write, and would receive the client's access token.
    async fn probe(&self, index: usize) -> Result<Probe, SendError> {
        // A node rejects this request with a problem, because the request asks for no protocol upgrade.
        let response = self.get(index, "/v1/follow").await?;
        match serde_json::from_slice::<Problem>(&response.body) {
            Ok(problem) if problem.slug() == "upgrade-required" => {}
            Ok(problem) if response.status != 404 => return Err(SendError::Unsent(problem.detail)),
            _ => {
                let status = response.status;
                return Err(SendError::Unsent(format!(
                    "it answered {status}, so it is too old or is not a node"
                )));
            }
        }
        if response.headers.iter().any(|(name, _)| name == MAJORITY_HEADER) {
            return Ok(Probe { index, is_cut_off: reports_cut_off(&response), expires_at: None });
        }
        let is_cut_off = is_old_seed_cut_off(&self.get(index, "/readyz").await?);
        Ok(Probe { index, is_cut_off, expires_at: Some(Instant::now() + OLD_SEED_PROBE_INTERVAL) })
    }

    pub async fn get(&self, index: usize, target: &str) -> Result<ForwardedResponse, SendError> {
        let (method, target) = ("GET".to_owned(), target.to_owned());
        let request = ForwardedRequest { method, target, headers: Vec::new(), body: Bytes::new() };
        match timeout(PROBE_TIMEOUT, self.send(index, &request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(SendError::Unsent(cause) | SendError::OutcomeUnknown(cause))) => {
                Err(SendError::Unsent(cause))
            }
            Ok(Err(SendError::NoMemory | SendError::TooLarge)) => {
                Err(SendError::Unsent("its response is too large".into()))
            }
            Err(_) => Err(SendError::Unsent("it did not respond in time".into())),
        }
    }

    pub async fn send(
        &self,
        index: usize,
        request: &ForwardedRequest,
    ) -> Result<ForwardedResponse, SendError> {
        let seed = self.urls.get(index).ok_or_else(|| SendError::Unsent("there is no seed".into()))?;
        let builder =
            Request::builder().method(request.method.as_str()).uri(format!("{seed}{}", request.target));
        let builder =
            request.headers.iter().fold(builder, |builder, (name, value)| builder.header(name, &value[..]));
        let outgoing =
            builder.body(request.body.clone()).map_err(|error| SendError::Unsent(error.to_string()))?;
        let response = self.client.get().send_with_idle_timeout(outgoing, RESPONSE_TIMEOUT).await;
        let mut response = response.inspect_err(|_| self.client.handle_failure())?;
        // A node declares the length of every response that a follower forwards.
        let length = response.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        let length = length.filter(|_| request.method != "HEAD").unwrap_or(0);
        if length > RESPONSE_BYTES_MAX {
            return Err(SendError::TooLarge);
        }
        let mut memory = None;
        if !self.memory.try_reserve_read(&mut memory, length) {
            self.memory.reserve_read(&mut memory, length).await.map_err(|_| SendError::NoMemory)?;
        }
        let mut body = Vec::with_capacity(length);
        while let Some(chunk) = response.chunk().await? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(SendError::TooLarge);
            }
            body.extend_from_slice(&chunk);
        }
        let headers = response.headers.iter();
        Ok(ForwardedResponse {
            status: response.status.as_u16(),
            headers: headers
                .map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes())))
                .collect(),
            body: attach_permit(body.into(), memory),
        })
    }
}

/// Returns whether a seed states in this response that it is cut off.
pub(super) fn reports_cut_off(response: &ForwardedResponse) -> bool {
    response.headers.iter().any(|(name, value)| name == MAJORITY_HEADER && value == MAJORITY_UNREACHABLE)
}

/// Interprets the `/readyz` of an older release, which reveals a partition only through its warnings.
fn is_old_seed_cut_off(response: &ForwardedResponse) -> bool {
    response.status == 503
        || serde_json::from_slice(&response.body).is_ok_and(|ready| client::is_cut_off(&ready))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_an_idle_seed_again() {
        let (probe, start) = (Some(Probe { index: 0, is_cut_off: false, expires_at: None }), Instant::now());
        let mut choice = SeedChoice { seed_count: 2, probe, ..SeedChoice::default() };
        for (elapsed, has_probe) in
            [(Duration::ZERO, true), (IDLE_TIME_MAX / 2, true), (IDLE_TIME_MAX * 2, false)]
        {
            assert_eq!((choice.start_request(start + elapsed), choice.probe.is_some()), (0, has_probe));
            choice.record_result(0, true);
        }
    }

    #[test]
    fn keeps_a_seed_until_it_fails_or_stays_silent() {
        let (mut choice, start) = (SeedChoice { seed_count: 2, ..SeedChoice::default() }, Instant::now());
        assert_eq!(choice.start_request(start), 0);
        choice.record_result(0, true);
        assert_eq!(choice.start_request(start + SILENCE_MAX), 0);
        assert_eq!(choice.start_request(start + 2 * SILENCE_MAX), 1);
        choice.record_result(0, false);
        assert_eq!(
            choice.start_request(start + 2 * SILENCE_MAX),
            1,
            "a late failure of the old seed changes nothing"
        );
        choice.record_result(1, false);
        assert_eq!(choice.start_request(start + 2 * SILENCE_MAX), 0);
    }
}
