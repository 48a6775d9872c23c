//! Forwards a follower's writes and quorum reads to a seed.
//!
//! A follower does not queue writes while it is disconnected. A queued write would arrive below the watermark,
//! and repeating it could overwrite values that its client has never seen.

use std::sync::Arc;
use std::time::Duration;

use api::{Problem, Show};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use requests::reads::ReadPlan;
use service::{
    ExpectedState, ForwardedRequest, ForwardedResponse, Forwarder, ListRequest, MAJORITY_HEADER,
    MAJORITY_REQUIRED, ServiceError,
};
use tokio::sync::Semaphore;

use super::seed_client::SeedClient;
use super::seeds::{RESPONSE_BYTES_MAX, Seeds, SendError, reports_cut_off};
use super::state::{FollowerState, Serving};
use crate::host::memory_pool::MemoryPool;
use crate::replica::listing;

const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of seeds that one request tries to connect to.
const ATTEMPTS_MAX: usize = 3;

pub struct SeedForwarder {
    pub(super) seeds: Arc<Seeds>,
    state: Arc<FollowerState>,
    /// Limits the pending requests, so that a seed that hangs does not take the permits of local reads.
    permits: Semaphore,
}

impl SeedForwarder {
    pub(super) fn new(
        client: Arc<SeedClient>,
        state: Arc<FollowerState>,
        requests_max: usize,
        memory: MemoryPool,
    ) -> Self {
        let permits = Semaphore::new((requests_max / 2).max(1));
        Self { seeds: Seeds::new(client, state.seeds.clone(), memory), state, permits }
    }

    async fn forward_to_seed(
        &self,
        mut request: ForwardedRequest,
    ) -> Result<ForwardedResponse, ServiceError> {
        let _permit = self.permits.try_acquire().map_err(|_| ServiceError::NotReady {
            reason: "too many forwarded requests are waiting for a seed".into(),
        })?;
        if self.seeds.urls.len() > 1 {
            if !self.seeds.is_searching() {
                request.headers.push((MAJORITY_HEADER.to_owned(), MAJORITY_REQUIRED.into()));
                if let Some(response) = self.try_seeds(&request, true).await? {
                    return Ok(response);
                }
                request.headers.pop();
            }
            self.seeds.search().await;
        }
        // A seed that is cut off is better than none.
        let response = self.try_seeds(&request, false).await?;
        response.ok_or_else(|| ServiceError::NotReady { reason: "the seed has refused the request".into() })
    }

    /// Sends the request to the first seed that is ready. Returns `None`, with nothing stored, if `requires_majority`
    /// is set and that seed is cut off.
    async fn try_seeds(
        &self,
        request: &ForwardedRequest,
        requires_majority: bool,
    ) -> Result<Option<ForwardedResponse>, ServiceError> {
        let (seeds, mut failures) = (&self.seeds, Vec::new());
        let is_read = matches!(request.method.as_str(), "GET" | "HEAD");
        let candidates = seeds.urls.iter().enumerate().cycle().skip(seeds.start_request());
        for (index, seed) in candidates.take(seeds.urls.len().min(ATTEMPTS_MAX)) {
            let result = match seeds.verify(index).await {
                Ok(true) if requires_majority => Ok(None),
                Ok(_) => {
                    let result =
                        seeds.send(index, request).await.and_then(|response| check_route(request, response));
                    result.map(|response| Some(response).filter(|response| !reports_cut_off(response)))
                }
                Err(error) => Err(error),
            };
            let is_healthy = |response: &ForwardedResponse| response.status < 500 && response.status != 421;
            let has_worked = matches!(result, Err(SendError::NoMemory | SendError::TooLarge))
                || result.as_ref().is_ok_and(|response| response.iter().all(is_healthy));
            seeds.record_result(index, has_worked);
            match result {
                Ok(response) => match response.as_ref().and_then(refusal_detail) {
                    // The seed has stored nothing, so the request can go to the next seed.
                    Some(detail) => failures.push(format!("{seed}: {}", detail.trim_end_matches('.'))),
                    None => return Ok(response),
                },
                Err(SendError::Unsent(cause)) => failures.push(format!("{seed}: {cause}")),
                Err(SendError::NoMemory) if is_read => return Err(ServiceError::Overloaded),
                Err(SendError::TooLarge) if is_read => {
                    return Err(ServiceError::ResponseTooLarge { limit_bytes: RESPONSE_BYTES_MAX });
                }
                // Only a timeout tells clients that the outcome of a write is unknown.
                Err(SendError::NoMemory | SendError::TooLarge) => {
                    let reason = "this follower forwarded the request, but has no memory for the response; a \
                                  write may have been stored";
                    return Err(ServiceError::Timeout { reason: reason.into() });
                }
                Err(SendError::OutcomeUnknown(cause)) => {
                    let outcome = if is_read { "" } else { "; a write may have been stored" };
                    let reason = format!(
                        "this follower forwarded the request, but received no complete response ({cause}){outcome}"
                    );
                    return Err(ServiceError::Timeout { reason });
                }
            }
        }
        let reason =
            format!("this follower cannot reach a seed to forward the request to ({})", failures.join("; "));
        Err(ServiceError::NotReady { reason })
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

    fn wait_for_replication(&self, expected: Vec<ExpectedState>) -> BoxFuture<'_, bool> {
        tokio::time::timeout(REPLICATION_TIMEOUT, self.wait_for(expected))
            .map(|result| result.inspect_err(|_| self.seeds.record_late_write()).is_ok())
            .boxed()
    }
}

/// Treats a seed whose release takes no forwarded Redis commands as unreachable, so that the next seed is tried.
fn check_route(
    request: &ForwardedRequest,
    response: ForwardedResponse,
) -> Result<ForwardedResponse, SendError> {
    if response.status == 404 && request.target == service::FORWARDED_REDIS_PATH {
        return Err(SendError::Unsent("it is too old to take Redis writes; upgrade it".into()));
    }
    Ok(response)
}

/// Returns the detail of the response if the seed is not ready, or has forwarded the request in a loop.
fn refusal_detail(response: &ForwardedResponse) -> Option<String> {
    let body = Some(&response.body).filter(|_| matches!(response.status, 503 | 508))?;
    let problem: Problem = serde_json::from_slice(body).ok()?;
    matches!(problem.slug(), "not-ready" | "too-many-hops").then_some(problem.detail)
}

async fn is_reached(
    Serving { replica, progress }: &Serving,
    expected: &ExpectedState,
) -> Result<bool, ServiceError> {
    Ok(match expected {
        ExpectedState::Covers { key, context } => {
            replica.read_local(key, Some(context), progress.watermark, 1).await?.plan == ReadPlan::Local
        }
        ExpectedState::HasWrite { key, dot } => {
            dot.hlc <= progress.watermark
                || replica.read_entry(key).await?.is_some_and(|entry| entry.context().covers(*dot))
        }
        ExpectedState::HasValue { key, etag } => replica.read_entry(key).await?.is_some_and(|entry| {
            entry
                .values_at(model::Hlc::ZERO, replica.visibility().adoption)
                .iter()
                .any(|value| value.etag() == *etag)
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
