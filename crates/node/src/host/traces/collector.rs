//! Carries the exporter's requests to the collector. It uses the node's own HTTP client, which applies the
//! proxy rules.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::http::{Http, HttpError};
use client::with_causes;
use hyper::{Request, Response};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;

/// The time limit for one request. The exporter also starts no retry later than this after its first attempt.
pub const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The size at which the client stops reading a response body.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The maximum length of a collector's message in the log.
const MESSAGE_CHARS_MAX: usize = 256;

/// Why spans did not reach the collector's storage. The exporter's own result has neither the cause of a
/// network error nor the number of spans that the collector rejected.
#[derive(Debug)]
pub struct Loss {
    /// The number of rejected spans, or `None` if the whole request failed.
    pub rejected_spans: Option<u64>,
    pub reason: String,
}

#[derive(Debug)]
pub struct CollectorClient {
    http: Http,
    /// The runtime that runs the requests. The exporter's thread has none.
    runtime: Handle,
    last_loss: Mutex<Option<Loss>>,
}

impl CollectorClient {
    pub fn new(http: Http) -> Arc<Self> {
        Arc::new(Self { http, runtime: Handle::current(), last_loss: Mutex::default() })
    }

    /// Returns the loss of the latest request, if it had one.
    pub fn take_loss(&self) -> Option<Loss> {
        self.last_loss.lock().take()
    }
}

#[async_trait::async_trait]
impl opentelemetry_http::HttpClient for CollectorClient {
    async fn send_bytes(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, opentelemetry_http::HttpError> {
        let result = self.runtime.spawn(send(self.http.clone(), request)).await?;
        *self.last_loss.lock() = match &result {
            Ok(response) => find_loss(response),
            Err(error) => Some(Loss { rejected_spans: None, reason: with_causes(error) }),
        };
        Ok(result?)
    }
}

async fn send(http: Http, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let mut reply = http.send(request, EXPORT_TIMEOUT).await?;
    // An error while reading the body is ignored, because a retry would duplicate spans that were accepted.
    let mut body = Vec::new();
    while body.len() < RESPONSE_BYTES_MAX
        && let Ok(Some(chunk)) = reply.chunk().await
    {
        body.extend_from_slice(&chunk);
    }
    let mut response = Response::new(Bytes::from(body));
    *response.status_mut() = reply.status;
    *response.headers_mut() = reply.headers;
    Ok(response)
}

fn find_loss(response: &Response<Bytes>) -> Option<Loss> {
    if !response.status().is_success() {
        let reason = format!("the collector responded with {}", response.status());
        return Some(Loss { rejected_spans: None, reason });
    }
    let partial_success =
        ExportTraceServiceResponse::decode(response.body().as_ref()).ok()?.partial_success?;
    let count = u64::try_from(partial_success.rejected_spans).ok().filter(|count| *count > 0)?;
    let message: String = partial_success.error_message.chars().take(MESSAGE_CHARS_MAX).collect();
    let reason = format!("the collector rejected {count} of the spans: {message:?}");
    Some(Loss { rejected_spans: Some(count), reason })
}
