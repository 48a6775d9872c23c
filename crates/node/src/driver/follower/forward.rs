//! Forwards a follower's writes and quorum reads to a seed.
//!
//! A follower does not queue writes while it is disconnected. A queued write would arrive below the watermark,
//! and repeating it could overwrite values that its client has never seen.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::{Problem, Show};
use bytes::Bytes;
use client::http::{Http, HttpError};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use gossip::policy::reads::ReadPlan;
use hyper::Request;
use service::{ExpectedState, ForwardedRequest, ForwardedResponse, Forwarder, ListRequest, ServiceError};
use tokio::sync::Semaphore;

use super::dial::root_cause;
use super::state::{FollowerState, Serving};
use crate::driver::service::listing;

/// A member may wait this long for a quorum before it responds.
const RESPONSE_TIMEOUT: Duration = service::TIMEOUT_MAX.saturating_add(Duration::from_secs(5));
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// New requests go to the next seed once the current one has left a request unanswered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The number of seeds that one request tries to connect to.
const ATTEMPTS_MAX: usize = 3;

pub(super) struct SeedForwarder {
    client: Http,
    state: Arc<FollowerState>,
    choice: Mutex<SeedChoice>,
    /// Limits the pending requests, so that a seed that hangs does not take the permits of local reads.
    permits: Semaphore,
}

/// The seed in use. The follower keeps to one seed until it fails, because two members that receive successive
/// writes to a key could keep both values as siblings.
struct SeedChoice {
    index: usize,
    seed_count: usize,
    /// The time of the first request since the seed last responded.
    waiting_since: Option<Instant>,
    /// The seed that has proved to be a node, and has not failed since.
    verified_index: Option<usize>,
}

impl SeedChoice {
    /// Returns the seed for a new request. Clients may give up before a request fails, so silence also counts as
    /// a failure.
    fn start_request(&mut self, now: Instant) -> usize {
        if self.waiting_since.is_some_and(|since| now >= since + SILENCE_MAX) {
            self.record_result(self.index, false);
        }
        self.waiting_since.get_or_insert(now);
        self.index
    }

    fn record_result(&mut self, index: usize, is_healthy: bool) {
        self.verified_index.take_if(|verified| *verified == index && !is_healthy);
        if index == self.index {
            self.index = if is_healthy { index } else { (index + 1) % self.seed_count };
            self.waiting_since = None;
        }
    }
}

impl SeedForwarder {
    pub fn new(client: Http, state: Arc<FollowerState>, requests_max: usize) -> Self {
        let seed_count = state.seeds.len().max(1);
        let choice = SeedChoice {
            index: rand::random_range(0..seed_count),
            seed_count,
            waiting_since: None,
            verified_index: None,
        };
        let permits = Semaphore::new((requests_max / 2).max(1));
        Self { client, state, choice: Mutex::new(choice), permits }
    }

    fn choice(&self) -> MutexGuard<'_, SeedChoice> {
        self.choice.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn forward_to_seed(&self, request: ForwardedRequest) -> Result<ForwardedResponse, ServiceError> {
        let _permit = self.permits.try_acquire().map_err(|_| ServiceError::NotReady {
            reason: "too many forwarded requests are waiting for a seed".into(),
        })?;
        let (seeds, mut failures) = (&self.state.seeds, Vec::new());
        let first = self.choice().start_request(Instant::now());
        for (index, seed) in seeds.iter().enumerate().cycle().skip(first).take(seeds.len().min(ATTEMPTS_MAX))
        {
            let result = self.verify_seed(index, seed).and_then(|()| self.send(seed, &request)).await;
            let is_healthy =
                result.as_ref().is_ok_and(|response| response.status < 500 && response.status != 421);
            self.choice().record_result(index, is_healthy);
            match result {
                Ok(response) => match refusal_detail(&response) {
                    // The seed has stored nothing, so the request can go to the next seed.
                    Some(detail) => failures.push(format!("{seed}: {}", detail.trim_end_matches('.'))),
                    None => return Ok(response),
                },
                Err(SendError::Unsent(cause)) => failures.push(format!("{seed}: {cause}")),
                Err(SendError::OutcomeUnknown(cause)) => {
                    let reason = format!(
                        "this follower forwarded the request, but received no complete response ({cause}); a write \
                         may have been stored"
                    );
                    return Err(ServiceError::Timeout { reason });
                }
            }
        }
        let reason =
            format!("this follower cannot reach a seed to forward the request to ({})", failures.join("; "));
        Err(ServiceError::NotReady { reason })
    }

    /// Checks that a seed is a node before the follower starts to use it. Any other web server could appear to
    /// acknowledge a write, and would receive the client's access token.
    async fn verify_seed(&self, index: usize, seed: &str) -> Result<(), SendError> {
        if self.choice().verified_index == Some(index) {
            return Ok(());
        }
        // A node rejects this request with a problem, because the request asks for no protocol upgrade.
        let (method, target) = ("GET".to_owned(), "/v1/follow".to_owned());
        let probe = ForwardedRequest { method, target, headers: Vec::new(), body: Bytes::new() };
        let response = match tokio::time::timeout(VERIFY_TIMEOUT, self.send(seed, &probe)).await {
            Ok(Ok(response)) => response,
            Ok(Err(SendError::Unsent(cause) | SendError::OutcomeUnknown(cause))) => {
                return Err(SendError::Unsent(cause));
            }
            Err(_) => return Err(SendError::Unsent("it did not respond in time".into())),
        };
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
        self.choice().verified_index = Some(index);
        Ok(())
    }

    async fn send(&self, seed: &str, request: &ForwardedRequest) -> Result<ForwardedResponse, SendError> {
        let builder =
            Request::builder().method(request.method.as_str()).uri(format!("{seed}{}", request.target));
        let builder =
            request.headers.iter().fold(builder, |builder, (name, value)| builder.header(name, &value[..]));
        let outgoing =
            builder.body(request.body.clone()).map_err(|error| SendError::Unsent(error.to_string()))?;
        let mut response = self.client.send_with_idle_timeout(outgoing, RESPONSE_TIMEOUT).await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(SendError::OutcomeUnknown("the response is too large; ask a member".into()));
            }
            body.extend_from_slice(&chunk);
        }
        let headers = response.headers.iter();
        Ok(ForwardedResponse {
            status: response.status.as_u16(),
            headers: headers
                .map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes())))
                .collect(),
            body: body.into(),
        })
    }

    async fn wait_for(&self, expected: Vec<ExpectedState>) {
        let mut published = self.state.published.subscribe();
        for expected in expected {
            loop {
                let Some(serving) = published.borrow_and_update().serving.clone() else { return };
                // An error means that waiting cannot help.
                if is_reached(&serving, &expected).await.unwrap_or(true) {
                    break;
                }
                if published.changed().await.is_err() {
                    return;
                }
            }
        }
    }
}

impl Forwarder for SeedForwarder {
    fn forward(&self, request: ForwardedRequest) -> BoxFuture<'_, Result<ForwardedResponse, ServiceError>> {
        self.forward_to_seed(request).boxed()
    }

    fn wait_for_replication(&self, expected: Vec<ExpectedState>) -> BoxFuture<'_, ()> {
        tokio::time::timeout(REPLICATION_TIMEOUT, self.wait_for(expected)).map(drop).boxed()
    }
}

/// Returns the detail of the response if the seed is not ready, or has forwarded the request in a loop.
fn refusal_detail(response: &ForwardedResponse) -> Option<String> {
    let body = Some(&response.body).filter(|_| matches!(response.status, 503 | 508))?;
    let problem: Problem = serde_json::from_slice(body).ok()?;
    matches!(problem.slug(), "not-ready" | "too-many-hops").then_some(problem.detail)
}

enum SendError {
    Unsent(String),
    OutcomeUnknown(String),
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

async fn is_reached(
    Serving { replica, progress }: &Serving,
    expected: &ExpectedState,
) -> Result<bool, ServiceError> {
    Ok(match expected {
        ExpectedState::Covers { key, context } => {
            replica.read_local(key, Some(context), progress.watermark, 1).await?.plan == ReadPlan::Local
        }
        ExpectedState::HasValue { key, etag } => replica.read_entry(key).await?.is_some_and(|entry| {
            gossip::coordinator::visible_values(&entry, 0).iter().any(|value| value.etag() == *etag)
        }),
        ExpectedState::EmptyRange(range) => {
            let request = ListRequest {
                range: range.clone(),
                reverse: false,
                delimiter: Vec::new(),
                show: Show::Keys,
                limit: 1,
            };
            let page = listing::list(Arc::clone(replica), request).await?;
            page.rows.is_empty() && page.next_page_key.is_none()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_seed_until_it_fails_or_stays_silent() {
        let (mut choice, start) = (
            SeedChoice { index: 0, seed_count: 2, waiting_since: None, verified_index: None },
            Instant::now(),
        );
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
