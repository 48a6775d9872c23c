//! Forwards a follower's writes and quorum reads to a seed.
//!
//! A follower does not queue writes while it is disconnected. A queued write would arrive below the watermark,
//! and repeating it could overwrite values that its client has never seen.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::{Problem, Show};
use client::chooser::{Attempt, Plan, Verdict};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use requests::reads::ReadPlan;
use service::{
    ExpectedState, FOLLOWER_BUSY_REASON, FOLLOWER_CUT_OFF_REASON, FOLLOWER_OFFLINE_REASON,
    FOLLOWER_SILENT_SEED_REASON, ForwardedRequest, ForwardedResponse, Forwarder, LOCAL_CONSISTENCY_HEADER,
    ListRequest, ServiceError,
};
use settings::Consistency;
use tokio::sync::Semaphore;

use super::outage::{Outage, overdue_after};
use super::seed_client::SeedClient;
use super::seeds::{NO_RESPONSE, RESPONSE_BYTES_MAX, Seeds, SendError, reports_cut_off};
use super::silence::SilentSeeds;
use super::state::{FollowerState, Serving};
use crate::host::memory_pool::MemoryPool;
use crate::host::ports::forwards_max;
use crate::replica::listing;

const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of seeds that one request tries to connect to.
const ATTEMPTS_MAX: usize = 3;
const SILENT_SEEDS: &str = "none of them answers";

pub struct SeedForwarder {
    pub(super) seeds: Arc<Seeds>,
    pub(super) outage: Arc<Outage>,
    pub(super) silent_seeds: Arc<SilentSeeds>,
    state: Arc<FollowerState>,
    /// Limits the pending requests, so that a seed that hangs does not take the permits of local reads.
    permits: Semaphore,
    consistency: Consistency,
}

impl SeedForwarder {
    pub(super) fn new(
        client: Arc<SeedClient>,
        state: Arc<FollowerState>,
        requests_max: usize,
        consistency: Consistency,
        memory: MemoryPool,
    ) -> Self {
        let permits = Semaphore::new(forwards_max(requests_max));
        Self {
            seeds: Seeds::new(client, state.seeds.clone(), memory),
            outage: Arc::default(),
            silent_seeds: Arc::default(),
            state,
            permits,
            consistency,
        }
    }

    async fn forward_to_seed(
        &self,
        mut request: ForwardedRequest,
    ) -> Result<ForwardedResponse, ServiceError> {
        if self.consistency == Consistency::Local {
            let (name, value) = LOCAL_CONSISTENCY_HEADER;
            request.headers.push((name.into(), value.into()));
        }
        if self.outage.refuses_request(&self.state).await {
            return Err(offline_error(SILENT_SEEDS));
        }
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_| ServiceError::NotReady { reason: FOLLOWER_BUSY_REASON.into() })?;
        self.seeds.start_request();
        let probe = |index| {
            if self.silent_seeds.contains(index) {
                return std::future::ready(false).boxed();
            }
            Arc::clone(&self.seeds).probe_for_move(index).boxed()
        };
        let plan = Plan { probe: Some(&probe), hedge_delay: None, failures_max: ATTEMPTS_MAX };
        let finish = |Attempt { index, .. }, result| {
            let verdict = judge(&request, &self.seeds.urls.get(index).unwrap_or_default(), result);
            if matches!(verdict, Verdict::Failed(_) | Verdict::TryNext(_)) {
                self.seeds.forget_probe(index);
            }
            std::future::ready(verdict)
        };
        let is_in_flight = AtomicBool::new(false);
        let start = |attempt| self.send(attempt, &request, &is_in_flight);
        tokio::select! {
            biased;
            result = self.seeds.chooser.send(plan, start, finish) => result.unwrap_or_else(combine_refusals),
            () = self.outage.wait_until_offline(&self.state, request.body.len()) => {
                if is_in_flight.load(Ordering::Relaxed) && !is_read(&request) {
                    Err(ServiceError::Timeout { reason: FOLLOWER_CUT_OFF_REASON.into() })
                } else {
                    Err(offline_error(SILENT_SEEDS))
                }
            }
        }
    }

    /// Returns `None`, with nothing stored, if the attempt requires a majority and the seed is cut off. `is_in_flight`
    /// is set while the seed may have the request.
    async fn send(
        &self,
        Attempt { index, requires_majority }: Attempt,
        request: &ForwardedRequest,
        is_in_flight: &AtomicBool,
    ) -> Result<Option<ForwardedResponse>, SendError> {
        let unsent = || SendError::Unsent(NO_RESPONSE.into());
        if self.silent_seeds.contains(index) {
            return Err(unsent());
        }
        let is_cut_off = tokio::select! {
            biased;
            result = self.seeds.verify(index) => result?,
            () = self.silent_seeds.wait_for(index, overdue_after(0)) => return Err(unsent()),
        };
        if is_cut_off && requires_majority {
            return Ok(None);
        }
        is_in_flight.store(true, Ordering::Relaxed);
        let result = tokio::select! {
            biased;
            result = self.seeds.send(index, request, requires_majority) => result,
            () = self.silent_seeds.wait_for(index, overdue_after(request.body.len())) => Err(SendError::Abandoned),
        };
        is_in_flight.store(false, Ordering::Relaxed);
        Ok(Some(result?).filter(|response| !(requires_majority && reports_cut_off(response))))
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

/// An attempt that has stored nothing, so that the request can go to the next seed.
enum Refusal {
    /// The seed cannot serve requests, for this reason.
    Unavailable(String),
    /// The seed has found no majority for this request, or has no disk space for it.
    Declined(ForwardedResponse),
}

/// Returns the result of a request that every seed has refused. A seed's own response is relayed, because it tells the client more.
fn combine_refusals(refusals: Vec<Refusal>) -> Result<ForwardedResponse, ServiceError> {
    let mut reasons = Vec::new();
    for refusal in refusals {
        match refusal {
            Refusal::Unavailable(reason) => reasons.push(reason),
            Refusal::Declined(response) => return Ok(response),
        }
    }
    Err(offline_error(&reasons.join("; ")))
}

/// Only admins see `details`, which can contain the URLs of the seeds.
fn offline_error(details: &str) -> ServiceError {
    ServiceError::NotReady { reason: format!("{FOLLOWER_OFFLINE_REASON} It has tried its seeds ({details})") }
}

fn is_read(request: &ForwardedRequest) -> bool {
    matches!(request.method.as_str(), "GET" | "HEAD")
}

fn judge(
    request: &ForwardedRequest,
    seed: &str,
    result: Result<Option<ForwardedResponse>, SendError>,
) -> Verdict<Result<ForwardedResponse, ServiceError>, Refusal> {
    let is_read = is_read(request);
    match result {
        Ok(None) => Verdict::CutOff,
        // The response to a HEAD request has no problem type, so this may be `undecided`.
        Ok(Some(response)) if request.method == "HEAD" && response.status == 503 => {
            Verdict::TryNext(Refusal::Declined(response))
        }
        Ok(Some(response)) => match parse_refusal(&response) {
            Some(problem) if matches!(problem.slug(), "undecided" | "disk-nearly-full") => {
                Verdict::TryNext(Refusal::Declined(response))
            }
            Some(problem) => Verdict::TryNext(Refusal::Unavailable(format!(
                "{seed}: {}",
                problem.detail.trim_end_matches('.')
            ))),
            None if response.status >= 500 || response.status == 421 => Verdict::Failed(Ok(response)),
            None => Verdict::Answered(Ok(response)),
        },
        Err(SendError::Unsent(cause)) => Verdict::TryNext(Refusal::Unavailable(format!("{seed}: {cause}"))),
        Err(SendError::Abandoned) if is_read => {
            Verdict::TryNext(Refusal::Unavailable(format!("{seed}: {NO_RESPONSE}")))
        }
        Err(SendError::Abandoned) => {
            Verdict::Failed(Err(ServiceError::Timeout { reason: FOLLOWER_SILENT_SEED_REASON.into() }))
        }
        Err(SendError::NoMemory) if is_read => Verdict::Answered(Err(ServiceError::Overloaded)),
        Err(SendError::TooLarge) if is_read => {
            Verdict::Answered(Err(ServiceError::ResponseTooLarge { limit_bytes: RESPONSE_BYTES_MAX }))
        }
        // Only a timeout tells clients that the outcome of a write is unknown.
        Err(SendError::NoMemory | SendError::TooLarge) => {
            let reason = "this follower forwarded the request, but has no memory for the response; a \
                          write may have been stored";
            Verdict::Answered(Err(ServiceError::Timeout { reason: reason.into() }))
        }
        Err(SendError::OutcomeUnknown(cause)) => {
            let outcome = if is_read { "" } else { "; a write may have been stored" };
            let reason = format!(
                "this follower forwarded the request, but received no complete response ({cause}){outcome}"
            );
            Verdict::Failed(Err(ServiceError::Timeout { reason }))
        }
    }
}

/// Returns the problem in the response if the seed is not ready, has found no majority to decide the request, has a full disk,
/// has forwarded the request in a loop, or is a follower with another scope.
fn parse_refusal(response: &ForwardedResponse) -> Option<Problem> {
    if !matches!(response.status, 403 | 503 | 507 | 508) {
        return None;
    }
    let problem: Problem = serde_json::from_slice(&response.body).ok()?;
    matches!(
        problem.slug(),
        "not-ready" | "undecided" | "disk-nearly-full" | "too-many-hops" | "outside-scope"
    )
    .then_some(problem)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_goes_to_another_seed_only_if_nothing_was_stored() {
        let request = ForwardedRequest {
            method: "PUT".into(),
            target: "/v1/kv/k".into(),
            headers: Vec::new(),
            body: "v".into(),
        };
        let is_repeated = |result| matches!(judge(&request, "seed", result), Verdict::TryNext(_));
        for (slug, expected) in
            [("undecided", true), ("outcome-unknown", false), ("too-few-copies", false), ("timed-out", false)]
        {
            let body =
                format!(r#"{{"type":"urn:mangrove:problem:{slug}","title":"","status":503,"detail":""}}"#);
            let response = ForwardedResponse { status: 503, headers: Vec::new(), body: body.into() };
            assert_eq!(is_repeated(Ok(Some(response))), expected, "{slug}");
        }
        assert!(!is_repeated(Err(SendError::OutcomeUnknown("the connection was reset".into()))));
    }
}
