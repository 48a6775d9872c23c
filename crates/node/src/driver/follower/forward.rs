//! Forwards a follower's writes and quorum reads to a seed.
//!
//! A follower does not queue writes while it is disconnected. A queued write would arrive below the watermark,
//! and repeating it could overwrite values that its client has never seen.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::Show;
use bytes::Bytes;
use client::http::{Http, HttpError};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use gossip::policy::reads::ReadPlan;
use hyper::Request;
use service::{ExpectedState, ForwardedRequest, ForwardedResponse, Forwarder, ListRequest, ServiceError};

use super::dial::root_cause;
use super::state::{FollowerState, Serving};
use crate::driver::service::listing;

/// A member may wait this long for a quorum before it responds.
const RESPONSE_TIMEOUT: Duration = service::TIMEOUT_MAX.saturating_add(Duration::from_secs(5));
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of seeds that one request tries to connect to.
const ATTEMPTS_MAX: usize = 3;

pub(super) struct SeedForwarder {
    client: Http,
    state: Arc<FollowerState>,
    /// The index of the seed in use. The follower keeps to one seed until it fails, because two members that
    /// receive successive writes to a key could keep both values as siblings.
    current_seed: AtomicUsize,
}

impl SeedForwarder {
    pub fn new(client: Http, state: Arc<FollowerState>) -> Self {
        let current_seed = AtomicUsize::new(rand::random_range(0..state.seeds.len().max(1)));
        Self { client, state, current_seed }
    }

    async fn forward_to_seed(&self, request: ForwardedRequest) -> Result<ForwardedResponse, ServiceError> {
        let (seeds, mut failures) = (&self.state.seeds, Vec::new());
        let first = self.current_seed.load(Ordering::Relaxed);
        for (index, seed) in seeds.iter().enumerate().cycle().skip(first).take(seeds.len().min(ATTEMPTS_MAX))
        {
            let result = self.send(seed, &request).await;
            // Whatever failed, the next request goes to the next seed.
            if result.as_ref().map_or(true, |response| response.status == 503) {
                let next = (index + 1) % seeds.len();
                let _ = self.current_seed.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
            }
            match result {
                Ok(response) => return Ok(response),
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
        ExpectedState::HasValue { key, etag } => replica
            .read_entry(key)
            .await?
            .is_some_and(|entry| entry.siblings().iter().any(|sibling| sibling.etag() == *etag)),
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
