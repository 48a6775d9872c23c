//! Probes the seeds to which a follower forwards requests, and sends those requests.
//!
//! `client::chooser` chooses the seed. It avoids one that is cut off, because an eviction would discard the writes that
//! such a seed accepts. The follower also moves to a near seed (see `nearness`), once that seed has its earlier writes.

use std::sync::Arc;
use std::time::Duration;

use api::Problem;
use bytes::Bytes;
use client::chooser::Chooser;
use client::http::HttpError;
use hyper::Request;
use hyper::header::CONTENT_LENGTH;
use parking_lot::Mutex;
use service::{
    ForwardedRequest, ForwardedResponse, MAJORITY_HEADER, MAJORITY_REQUIRED, MAJORITY_UNREACHABLE,
};
use tokio::time::{Instant, timeout};

use super::dial::root_cause;
use super::seed_client::SeedClient;
use super::seed_urls::SeedUrls;
use crate::host::memory_pool::{MemoryPool, attach_permit};

/// A member may wait this long for a quorum before it responds.
const RESPONSE_TIMEOUT: Duration = service::TIMEOUT_MAX.saturating_add(Duration::from_secs(5));
pub(super) const RESPONSE_BYTES_MAX: usize = 64 << 20;
pub(super) const NO_RESPONSE: &str = "it did not respond in time";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// New requests go to the next seed once the current one has left a request unanswered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// After this long without a request, the seed is probed again if there is another one. The seed may have become
/// silent, and a write that was sent to it could not be repeated elsewhere.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
const PAUSE_BEFORE_MOVE: Duration = Duration::from_secs(30);

pub(super) struct Seeds {
    client: Arc<SeedClient>,
    pub urls: SeedUrls,
    pub chooser: Chooser,
    /// The last probe, unless its seed has failed since.
    last_probe: Mutex<Option<Probe>>,
    last_request_at: Mutex<Option<Instant>>,
    late_write_at: Mutex<Option<Instant>>,
    /// Covers each large response until its client has received it.
    memory: MemoryPool,
}

pub(super) enum SendError {
    Unsent(String),
    OutcomeUnknown(String),
    /// The seed has fallen silent, and may have the request.
    Abandoned,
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
}

impl Seeds {
    pub fn new(client: Arc<SeedClient>, urls: SeedUrls, memory: MemoryPool) -> Arc<Self> {
        let chooser = Chooser::new(urls.count());
        chooser.move_to(rand::random_range(0..urls.count().max(1)));
        let (last_probe, last_request_at, late_write_at) = Default::default();
        Arc::new(Self { client, urls, chooser, last_probe, last_request_at, late_write_at, memory })
    }

    /// Prepares for a new request. Clients may give up before a request fails, so silence also counts as a failure.
    pub fn start_request(&self) {
        if let Some(index) = self.chooser.leave_if_silent(SILENCE_MAX) {
            self.forget_probe(index);
        }
        let previous = self.last_request_at.lock().replace(Instant::now());
        if self.urls.count() > 1 && previous.is_some_and(|at| at.elapsed() >= IDLE_TIME_MAX) {
            *self.last_probe.lock() = None;
        }
    }

    pub fn forget_probe(&self, index: usize) {
        self.last_probe.lock().take_if(|probe| probe.index == index);
    }

    /// Moves to another seed, if the follower's earlier writes have had time to get there. `feed_staleness` is set if that
    /// seed feeds the follower, so that each write waits for it. Returns whether the move affects a client.
    pub fn try_move(&self, index: usize, feed_staleness: Option<Duration>) -> bool {
        let (last_request_at, late_write_at) = (*self.last_request_at.lock(), *self.late_write_at.lock());
        let may_move = match (last_request_at, feed_staleness) {
            (None, _) => true,
            (Some(_), Some(staleness)) => late_write_at.is_none_or(|at| at.elapsed() > staleness),
            (Some(at), None) => at.elapsed() >= PAUSE_BEFORE_MOVE,
        };
        if may_move {
            self.chooser.move_to(index);
        }
        may_move && last_request_at.is_some()
    }

    /// Records that a write has not replicated back in time.
    pub fn record_late_write(&self) {
        *self.late_write_at.lock() = Some(Instant::now());
    }

    /// Like `is_usable`, but for the chooser, which moves to the first seed that passes.
    pub async fn probe_for_move(self: Arc<Self>, index: usize) -> bool {
        let Ok(probe @ Probe { is_cut_off: false, .. }) = self.probe(index).await else { return false };
        if let Some(seed) = self.urls.get(index).filter(|_| index != self.chooser.current()) {
            tracing::info!(
                seed,
                "forwarding writes to another seed, which reaches a majority of the members"
            );
        }
        *self.last_probe.lock() = Some(probe);
        true
    }

    /// Probes a seed unless it has a valid probe, and returns whether the probe has found it cut off.
    pub async fn verify(&self, index: usize) -> Result<bool, SendError> {
        let is_valid = |probe: &Probe| probe.index == index;
        if let Some(probe) = self.last_probe.lock().filter(is_valid) {
            return Ok(probe.is_cut_off);
        }
        let probe = self.probe(index).await?;
        *self.last_probe.lock() = Some(probe);
        Ok(probe.is_cut_off)
    }

    /// Returns whether a seed is a node.
    pub async fn is_reachable(&self, index: usize) -> bool {
        self.probe(index).await.is_ok()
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
                return Err(SendError::Unsent(format!("it answered {status}, so it is not a node")));
            }
        }
        Ok(Probe { index, is_cut_off: reports_cut_off(&response) })
    }

    pub async fn get(&self, index: usize, target: &str) -> Result<ForwardedResponse, SendError> {
        let (method, target) = ("GET".to_owned(), target.to_owned());
        let request = ForwardedRequest { method, target, headers: Vec::new(), body: Bytes::new() };
        let result = timeout(PROBE_TIMEOUT, self.send(index, &request, false)).await;
        result.unwrap_or(Err(SendError::Abandoned)).map_err(|error| {
            SendError::Unsent(match error {
                SendError::Unsent(cause) | SendError::OutcomeUnknown(cause) => cause,
                SendError::NoMemory | SendError::TooLarge => "its response is too large".into(),
                SendError::Abandoned => NO_RESPONSE.into(),
            })
        })
    }

    pub async fn send(
        &self,
        index: usize,
        request: &ForwardedRequest,
        requires_majority: bool,
    ) -> Result<ForwardedResponse, SendError> {
        let seed = self.urls.get(index).ok_or_else(|| SendError::Unsent("there is no seed".into()))?;
        let builder =
            Request::builder().method(request.method.as_str()).uri(format!("{seed}{}", request.target));
        let builder =
            request.headers.iter().fold(builder, |builder, (name, value)| builder.header(name, &value[..]));
        let builder =
            if requires_majority { builder.header(MAJORITY_HEADER, MAJORITY_REQUIRED) } else { builder };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn probes_an_idle_seed_again() {
        let client = SeedClient::new(&settings::Settings::default()).unwrap();
        let seeds = Seeds::new(client, SeedUrls::new(vec![String::new(); 2]), MemoryPool::new(1 << 20, 0));
        *seeds.last_probe.lock() = Some(Probe { index: 0, is_cut_off: false });
        for (pause, has_probe) in [(Duration::ZERO, true), (IDLE_TIME_MAX / 2, true), (IDLE_TIME_MAX, false)]
        {
            tokio::time::advance(pause).await;
            seeds.start_request();
            assert_eq!(seeds.last_probe.lock().is_some(), has_probe);
        }
    }
}
