//! Exports spans in batches by OTLP over HTTP.
//!
//! The exporter runs in its own task, so a failing collector only causes spans to be lost and does not affect
//! the node.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use client::http::{Http, HttpError};
use client::with_causes;
use command::exit::FatalError;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use hyper::http::uri::InvalidUri;
use hyper::{HeaderMap, Method, Request, Uri};
use percent_encoding::percent_decode_str;
use settings::Settings;
use tokio::sync::mpsc::{self, Receiver};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::response::{self, RejectedSpans};
use super::{Span, SpanCounters, Tracer};
use crate::host::tasks;

/// The maximum number of queued spans. A span takes about 500 bytes.
const QUEUE_CAPACITY: usize = 8_192;
const BATCH_SPANS_MAX: usize = 512;
/// How long the first span of a batch waits for more spans.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The time limit for exporting a batch, including retries.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for exporting the remaining spans at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before the first retry. It doubles with each retry. Jitter keeps the nodes from retrying at the
/// same time.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The maximum size of a response body that the exporter reads.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The path that is appended to the collector's endpoint (OTLP specification, "OTLP/HTTP Request").
const TRACES_PATH: &str = "/v1/traces";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A handle for stopping the exporter task.
pub struct ExporterHandle {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

/// Stops the exporter, and waits up to `SHUTDOWN_TIMEOUT` for it to send the remaining spans.
pub async fn shutdown_exporter(exporter: Option<ExporterHandle>) {
    if let Some(ExporterHandle { task, stop }) = exporter {
        stop.cancel();
        let _ = timeout(SHUTDOWN_TIMEOUT, task).await;
    }
}

/// Starts exporting spans to the configured collector. Returns `None` if no collector is configured.
///
/// # Errors
/// Returns an error if `otlp_endpoint` is not usable.
pub fn start_exporter(
    settings: &Settings,
    node_name: &str,
) -> Result<Option<(Arc<Tracer>, ExporterHandle)>, FatalError> {
    let Some(endpoint) = &settings.otlp_endpoint else { return Ok(None) };
    let endpoint =
        if endpoint.ends_with(TRACES_PATH) { endpoint.clone() } else { format!("{endpoint}{TRACES_PATH}") };
    let invalid_endpoint =
        |reason: &dyn Display| FatalError::InvalidSettings(format!("otlp_endpoint cannot be used: {reason}"));
    let collector: Uri = endpoint.parse().map_err(|error: InvalidUri| invalid_endpoint(&error))?;
    // `Http::outside` creates a client for a server that is not part of the cluster.
    let http = Http::outside(&collector, EXPORT_TIMEOUT).map_err(|error| invalid_endpoint(&error))?;

    let (queue, spans) = mpsc::channel(QUEUE_CAPACITY);
    let (counters, stop) = (Arc::<SpanCounters>::default(), CancellationToken::new());
    let exporter = SpanExporter {
        http,
        collector,
        headers: request_headers(),
        encoder: OtlpEncoder::new(&resource_attributes(node_name), VERSION),
        spans,
        batch: Vec::new(),
        counters: Arc::clone(&counters),
        is_failing: false,
        earliest_request_at: Instant::now(),
    };
    let task = tasks::spawn(exporter.run(stop.clone()));
    let tracer = Tracer { sample_ratio_ppm: u64::from(settings.trace_ratio), queue, counters };
    Ok(Some((Arc::new(tracer), ExporterHandle { task, stop })))
}

/// Returns the headers for every request. They include the headers from `OTEL_EXPORTER_OTLP_HEADERS`, which
/// may contain secrets.
fn request_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("mangrove/", env!("CARGO_PKG_VERSION"))));
    let variables = ["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];
    for (name, value) in parse_pairs(&variables.into_iter().find_map(non_empty_env_var).unwrap_or_default()) {
        let value: Vec<u8> = percent_decode_str(value).collect();
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(&value)) {
            headers.insert(name, value);
        }
    }
    headers
}

/// Returns the node's resource attributes. `OTEL_RESOURCE_ATTRIBUTES` overrides the defaults, and
/// `OTEL_SERVICE_NAME` overrides both.
fn resource_attributes(node_name: &str) -> Vec<Attribute> {
    let defaults = [
        ("service.instance.id", node_name),
        ("service.name", "mangrove"),
        ("service.version", VERSION),
        ("telemetry.sdk.language", "rust"),
        ("telemetry.sdk.name", "mangrove"),
        ("telemetry.sdk.version", VERSION),
    ];
    let mut attributes = BTreeMap::from(defaults.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let overrides = non_empty_env_var("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    attributes.extend(parse_pairs(&overrides).map(|(name, value)| (decode(name), decode(value))));
    attributes
        .extend(non_empty_env_var("OTEL_SERVICE_NAME").map(|service| ("service.name".to_owned(), service)));
    attributes
        .into_iter()
        .map(|(name, value)| Attribute { name: name.into(), value: AttributeValue::Text(value.into()) })
        .collect()
}

fn non_empty_env_var(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|value| !value.is_empty())
}

/// Parses a comma-separated list of `name=value` pairs.
fn parse_pairs(list: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.trim(), value.trim()))
}

struct ExportError {
    reason: String,
    is_retryable: bool,
}

struct SpanExporter {
    http: Http,
    collector: Uri,
    headers: HeaderMap,
    encoder: OtlpEncoder,
    spans: Receiver<Span>,
    batch: Vec<Span>,
    counters: Arc<SpanCounters>,
    /// True if the last export lost spans. Only changes of this state are logged.
    is_failing: bool,
    /// The earliest time for the next request, as set by the collector's `Retry-After` header.
    earliest_request_at: Instant,
}

impl SpanExporter {
    async fn run(mut self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.fill_batch()).await.is_some() && !self.batch.is_empty() {
            self.export_batch().await;
        }
        // At shutdown, export the remaining spans, unless the collector has asked for a pause.
        self.spans.close();
        while self.earliest_request_at <= Instant::now()
            && (self.receive_into_batch().await || !self.batch.is_empty())
        {
            self.export_batch().await;
        }
    }

    /// Waits for spans and adds them to the batch. Returns false if the batch was already full, or if the
    /// channel is closed and empty.
    async fn receive_into_batch(&mut self) -> bool {
        let remaining_capacity = BATCH_SPANS_MAX.saturating_sub(self.batch.len());
        self.spans.recv_many(&mut self.batch, remaining_capacity).await > 0
    }

    /// Waits for the first span, and then up to `BATCH_DELAY` for more. This method is cancel safe.
    async fn fill_batch(&mut self) {
        sleep_until(self.earliest_request_at).await;
        if self.receive_into_batch().await {
            let _ = timeout(BATCH_DELAY, async { while self.receive_into_batch().await {} }).await;
        }
    }

    async fn export_batch(&mut self) {
        let spans = std::mem::take(&mut self.batch);
        let count = spans.len() as u64;
        let request = self.encoder.encode_request(&spans);
        let rejected = self
            .post_with_retries(request)
            .await
            .unwrap_or_else(|reason| Some(RejectedSpans { span_count: count, reason }));
        let lost = rejected.as_ref().map_or(0, |rejected| rejected.span_count.min(count));
        self.counters.sent.fetch_add(count - lost, Ordering::Relaxed);
        self.counters.lost.fetch_add(lost, Ordering::Relaxed);
        let endpoint = &self.collector;
        match (rejected, self.is_failing) {
            (Some(RejectedSpans { reason, .. }), false) => {
                tracing::warn!(%endpoint, %reason, "traces are lost: the collector is not accepting them");
            }
            (None, true) => tracing::info!(%endpoint, "the collector is accepting traces again"),
            _ => return,
        }
        self.is_failing = !self.is_failing;
    }

    /// Sends a batch, and retries after transient errors. If the collector accepts only part of the batch,
    /// returns the number of rejected spans, which are not sent again.
    async fn post_with_retries(&mut self, body: Vec<u8>) -> Result<Option<RejectedSpans>, String> {
        let (body, deadline) = (Bytes::from(body), Instant::now() + EXPORT_TIMEOUT);
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let outcome = self.post_once(body.clone(), remaining).await;
            let retry_after_delay = self.earliest_request_at.saturating_duration_since(Instant::now());
            let delay = backoff.mul_f64(rand::random_range(0.5..1.5)).max(retry_after_delay);
            match outcome {
                Err(ExportError { is_retryable: true, .. }) if Instant::now() + delay < deadline => {
                    sleep(delay).await
                }
                outcome => return outcome.map_err(|error| error.reason),
            }
            backoff *= 2;
        }
    }

    async fn post_once(
        &mut self,
        payload: Bytes,
        time_limit: Duration,
    ) -> Result<Option<RejectedSpans>, ExportError> {
        let to_export_error =
            |error: HttpError| ExportError { reason: with_causes(&error), is_retryable: true };
        let mut request = Request::new(payload);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.collector.clone();
        *request.headers_mut() = self.headers.clone();
        let mut reply = self.http.send(request, time_limit).await.map_err(to_export_error)?;
        let status = reply.status;
        if !status.is_success() {
            let is_retryable = matches!(status.as_u16(), 429 | 502 | 503 | 504);
            let mut reason = format!("the collector responded with {status}");
            if let Some(retry_after) =
                response::parse_retry_after(&reply.headers, jiff::Timestamp::now()).filter(|_| is_retryable)
            {
                self.earliest_request_at = Instant::now() + retry_after;
                reason += &format!(" and requested a retry after {} s", retry_after.as_secs());
            }
            return Err(ExportError { reason, is_retryable });
        }
        // The spans were accepted. An error while reading the response body is ignored, because a retry would
        // duplicate the spans.
        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Ok(Some(chunk)) = reply.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        Ok(response::parse_rejected_spans(&body))
    }
}

// A minimal Protocol Buffers encoder for the required OTLP messages. The numeric literals are the field
// numbers from `trace.proto` and `common.proto`.

/// The OTLP span kind, with its number on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    Server = 2,
    Client = 3,
}

/// A name and a value that describe a span or the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    name: Cow<'static, str>,
    value: AttributeValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttributeValue {
    Text(Cow<'static, str>),
    Number(u64),
}

pub fn text_attribute(name: &'static str, text: impl Into<Cow<'static, str>>) -> Attribute {
    Attribute { name: name.into(), value: AttributeValue::Text(text.into()) }
}

pub fn number_attribute(name: &'static str, number: u64) -> Attribute {
    Attribute { name: name.into(), value: AttributeValue::Number(number) }
}

/// Encodes export requests. The resource and the scope are the same in every request, so they are encoded
/// only once.
pub struct OtlpEncoder {
    resource: ProtoMessage,
    scope: ProtoMessage,
}

impl OtlpEncoder {
    pub fn new(resource_attributes: &[Attribute], version: &str) -> Self {
        let resource = resource_attributes
            .iter()
            .fold(ProtoMessage::default(), |encoded, item| encoded.message(1, encode_attribute(item)));
        Self { resource, scope: ProtoMessage::default().bytes(1, b"mangrove").bytes(2, version.as_bytes()) }
    }

    /// Encodes an `ExportTraceServiceRequest` that contains `spans`.
    pub fn encode_request(&self, spans: &[Span]) -> Vec<u8> {
        let scope_spans = ProtoMessage::default().bytes(1, &self.scope.0);
        let scope_spans =
            spans.iter().fold(scope_spans, |encoded, item| encoded.message(2, encode_span(item)));
        let resource_spans = ProtoMessage::default().bytes(1, &self.resource.0).message(2, scope_spans);
        ProtoMessage::default().message(1, resource_spans).0
    }
}

/// The OTLP `SpanFlags` that every span has: `SAMPLED` (0x1) and `CONTEXT_HAS_IS_REMOTE` (0x100), which tells
/// the collector that `FLAG_REMOTE_PARENT` is meaningful.
const BASE_SPAN_FLAGS: u32 = 0x101;
const FLAG_REMOTE_PARENT: u32 = 0x200;
const STATUS_CODE_ERROR: u64 = 2;

fn encode_span(span: &Span) -> ProtoMessage {
    let message = ProtoMessage::default()
        .bytes(1, &span.id.trace.get().to_be_bytes())
        .bytes(2, &span.id.span.get().to_be_bytes());
    let message = match span.parent {
        Some(parent) => message.bytes(4, &parent.span.get().to_be_bytes()),
        None => message,
    };
    let message = message
        .bytes(5, span.name.as_bytes())
        .uint64(6, span.kind as u64)
        .fixed64(7, unix_nanos(span.start_time))
        .fixed64(8, unix_nanos(span.start_time + span.duration));
    let message =
        span.attributes.iter().fold(message, |encoded, item| encoded.message(9, encode_attribute(item)));
    let message = match &span.error {
        Some(reason) => message
            .message(15, ProtoMessage::default().bytes(2, reason.as_bytes()).uint64(3, STATUS_CODE_ERROR)),
        None => message,
    };
    message.fixed32(
        16,
        if span.parent.is_some() { BASE_SPAN_FLAGS | FLAG_REMOTE_PARENT } else { BASE_SPAN_FLAGS },
    )
}

fn encode_attribute(attribute: &Attribute) -> ProtoMessage {
    let value = match &attribute.value {
        AttributeValue::Text(text) => ProtoMessage::default().bytes(1, text.as_bytes()),
        // OTLP integers are signed.
        AttributeValue::Number(number) => ProtoMessage::default().uint64(3, (*number).min(i64::MAX as u64)),
    };
    ProtoMessage::default().bytes(1, attribute.name.as_bytes()).message(2, value)
}

fn unix_nanos(timestamp: SystemTime) -> u64 {
    let since_epoch = timestamp.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX)
}

/// A builder for a Protocol Buffers message. Each field is a tag, `(field number << 3) | wire type`, followed
/// by the value. The wire types are 0 (varint), 1 (64 bits), 2 (length-delimited) and 5 (32 bits).
#[derive(Default)]
struct ProtoMessage(Vec<u8>);

impl ProtoMessage {
    fn write_varint(&mut self, number: u64) {
        gossip::repair::session::packed::put_varint(&mut self.0, number);
    }

    fn uint64(mut self, field: u64, number: u64) -> Self {
        self.write_varint(field << 3);
        self.write_varint(number);
        self
    }

    fn fixed64(mut self, field: u64, number: u64) -> Self {
        self.write_varint((field << 3) | 1);
        self.0.extend(number.to_le_bytes());
        self
    }

    fn bytes(mut self, field: u64, bytes: &[u8]) -> Self {
        self.write_varint((field << 3) | 2);
        self.write_varint(bytes.len() as u64);
        self.0.extend(bytes);
        self
    }

    fn message(self, field: u64, message: ProtoMessage) -> Self {
        self.bytes(field, &message.0)
    }

    fn fixed32(mut self, field: u64, number: u32) -> Self {
        self.write_varint((field << 3) | 5);
        self.0.extend(number.to_le_bytes());
        self
    }
}

#[cfg(test)]
mod tests {
    use std::num::{NonZeroU64, NonZeroU128};
    use std::time::Duration;

    use model::SpanRef;

    use super::*;

    /// The expected bytes come from a library that was generated from the OTLP definitions.
    #[test]
    fn encodes_request_like_reference_implementation() {
        let id = SpanRef {
            trace: NonZeroU128::new(0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c).unwrap(),
            span: NonZeroU64::new(0xb7ad_6b71_6920_3331).unwrap(),
        };
        let span = |parent, error| Span {
            name: "GET /v1/kv/{key}".into(),
            kind: SpanKind::Server,
            id,
            parent,
            start_time: UNIX_EPOCH + Duration::from_millis(1_700_000_000_123),
            duration: Duration::from_micros(2_500),
            attributes: vec![
                text_attribute("http.route", "/"),
                number_attribute("http.response.status_code", 500),
            ],
            error,
        };
        let encoder = OtlpEncoder::new(&[text_attribute("service.name", "mangrove")], "1.2.3");
        let request = encoder.encode_request(&[span(None, None), span(Some(id), Some("gone".to_owned()))]);
        assert_eq!(model::hex::hex(&request), EXPECTED_HEX.concat());
    }

    const EXPECTED_HEX: [&str; 7] = [
        "0ac7020a1c0a1a0a0c736572766963652e6e616d65120a0a086d616e67726f766512a6020a110a086d616e67726f76651205",
        "312e322e33127d0a100af7651916cd43dd8448eb211c80319c1208b7ad6b71692033312a10474554202f76312f6b762f7b6b",
        "65797d300239c0d47e3dfe9c97174160faa43dfe9c97174a110a0a687474702e726f75746512030a012f4a200a1968747470",
        "2e726573706f6e73652e7374617475735f636f6465120318f4038501010100001291010a100af7651916cd43dd8448eb211c",
        "80319c1208b7ad6b71692033312208b7ad6b71692033312a10474554202f76312f6b762f7b6b65797d300239c0d47e3dfe9c",
        "97174160faa43dfe9c97174a110a0a687474702e726f75746512030a012f4a200a19687474702e726573706f6e73652e7374",
        "617475735f636f6465120318f4037a081204676f6e651802850101030000",
    ];
}
