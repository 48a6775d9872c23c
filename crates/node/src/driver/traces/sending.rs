//! Sending spans: some at a time, by OTLP over HTTP, on a task of its own. A collector that does not take them costs the node
//! nothing but those spans.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use client::http::{Http, HttpError};
use client::with_causes;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use hyper::http::uri::InvalidUri;
use hyper::{HeaderMap, Method, Request, Uri};
use percent_encoding::percent_decode_str;
use tokio::sync::mpsc::{self, Receiver};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::response::{self, Rejected};
use super::{Counts, Span, Traces};
use crate::exit::Fatal;
use crate::settings::Settings;

/// Spans that may wait to be sent, of some 500 bytes each.
const WAITING_MAX: usize = 8_192;
/// Spans that are sent together, and how long the first of them may wait for others.
const TOGETHER_MAX: usize = 512;
const GATHERED_FOR: Duration = Duration::from_secs(1);
/// How long a collector may take, tried again included.
const SEND_TIME_MAX: Duration = Duration::from_secs(5);
/// The same once the node stops.
const LAST_TIME_MAX: Duration = Duration::from_secs(2);
/// The pause before spans are sent again. It doubles, and is randomised so that nodes do not retry together.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest response that is read.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The path of traces behind a collector's endpoint (OTLP specification, "OTLP/HTTP Request").
const PATH: &str = "/v1/traces";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The task that sends.
pub struct Sending {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

/// Sends what there is, if that does not take long, and ends.
pub async fn finish(sending: Option<Sending>) {
    if let Some(Sending { task, stop }) = sending {
        stop.cancel();
        let _ = timeout(LAST_TIME_MAX, task).await;
    }
}

/// Begins to send spans to the collector that the settings name; `None` where they name none.
///
/// # Errors
/// It cannot be sent to.
pub fn begin(settings: &Settings, name: &str) -> Result<Option<(Arc<Traces>, Sending)>, Fatal> {
    let Some(endpoint) = &settings.otlp_endpoint else { return Ok(None) };
    let endpoint = if endpoint.ends_with(PATH) { endpoint.clone() } else { format!("{endpoint}{PATH}") };
    let unusable = |why: &dyn Display| Fatal::Settings(format!("otlp_endpoint cannot be used: {why}"));
    let collector: Uri = endpoint.parse().map_err(|error: InvalidUri| unusable(&error))?;
    let http = Http::outside(&collector, SEND_TIME_MAX).map_err(|error| unusable(&error))?;

    let (queue, spans) = mpsc::channel(WAITING_MAX);
    let (counts, stop) = (Arc::<Counts>::default(), CancellationToken::new());
    let sender = Sender {
        http,
        collector,
        headers: headers(),
        origin: Origin::new(&known_of(name), VERSION),
        spans,
        gathered: Vec::new(),
        counts: Arc::clone(&counts),
        fails: false,
        not_before: Instant::now(),
    };
    let task = tokio::spawn(sender.run(stop.clone()));
    let traces = Traces { ratio: u64::from(settings.trace_ratio), queue, counts };
    Ok(Some((Arc::new(traces), Sending { task, stop })))
}

/// What every request carries, `OTEL_EXPORTER_OTLP_HEADERS` included. That may be a secret.
fn headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("mangrove/", env!("CARGO_PKG_VERSION"))));
    let said = ["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];
    for (name, value) in pairs(&said.into_iter().find_map(said_by).unwrap_or_default()) {
        let value: Vec<u8> = percent_decode_str(value).collect();
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(&value)) {
            headers.insert(name, value);
        }
    }
    headers
}

/// The node's resource attributes. `OTEL_RESOURCE_ATTRIBUTES` overrides the defaults, and `OTEL_SERVICE_NAME` overrides both.
fn known_of(name: &str) -> Vec<Attribute> {
    let defaults = [
        ("service.instance.id", name),
        ("service.name", "mangrove"),
        ("service.version", VERSION),
        ("telemetry.sdk.language", "rust"),
        ("telemetry.sdk.name", "mangrove"),
        ("telemetry.sdk.version", VERSION),
    ];
    let mut known = BTreeMap::from(defaults.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let said = said_by("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    known.extend(pairs(&said).map(|(name, value)| (decoded(name), decoded(value))));
    known.extend(said_by("OTEL_SERVICE_NAME").map(|service| ("service.name".to_owned(), service)));
    known.into_iter().map(|(name, value)| (name.into(), Value::Text(value.into()))).collect()
}

fn said_by(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|said| !said.is_empty())
}

/// `name=value` with commas between.
fn pairs(said: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = said.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.trim(), value.trim()))
}

/// Why the collector did not take spans, and whether it may in a moment.
struct Refusal {
    why: String,
    may_pass: bool,
}

struct Sender {
    http: Http,
    collector: Uri,
    headers: HeaderMap,
    origin: Origin,
    spans: Receiver<Span>,
    /// What is sent next.
    gathered: Vec<Span>,
    counts: Arc<Counts>,
    /// Whether the collector took none the last time.
    fails: bool,
    /// The collector has asked, by `Retry-After`, not to be sent anything before this time.
    not_before: Instant,
}

impl Sender {
    async fn run(mut self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.gather()).await.is_some() && !self.gathered.is_empty() {
            self.send().await;
        }
        self.spans.close();
        while self.not_before <= Instant::now() && (self.take().await || !self.gathered.is_empty()) {
            self.send().await;
        }
    }

    /// Waits for spans until there are some. Says whether any came: else there will be none.
    async fn take(&mut self) -> bool {
        let room = TOGETHER_MAX.saturating_sub(self.gathered.len());
        self.spans.recv_many(&mut self.gathered, room).await > 0
    }

    /// Waits for a span, and a little for others. What it has gathered stays if this is dropped.
    async fn gather(&mut self) {
        sleep_until(self.not_before).await;
        if self.take().await {
            let _ = timeout(GATHERED_FOR, async { while self.take().await {} }).await;
        }
    }

    async fn send(&mut self) {
        let spans = std::mem::take(&mut self.gathered);
        let count = spans.len() as u64;
        let request = self.origin.request(&spans);
        let rejected = self.post(request).await.unwrap_or_else(|why| Some(Rejected { spans: count, why }));
        let lost = rejected.as_ref().map_or(0, |rejected| rejected.spans.min(count));
        self.counts.sent.fetch_add(count - lost, Ordering::Relaxed);
        self.counts.lost.fetch_add(lost, Ordering::Relaxed);
        let endpoint = &self.collector;
        match (rejected, self.fails) {
            (Some(Rejected { why, .. }), false) => {
                tracing::warn!(%endpoint, %why, "traces are lost: the collector does not take them");
            }
            (None, true) => tracing::info!(%endpoint, "the collector takes traces again"),
            _ => return,
        }
        self.fails = !self.fails;
    }

    /// Tried again where the collector may take them in a moment. Spans that it has rejected one by one are not sent again.
    async fn post(&mut self, spans: Vec<u8>) -> Result<Option<Rejected>, String> {
        let (spans, until) = (Bytes::from(spans), Instant::now() + SEND_TIME_MAX);
        let mut pause = PAUSE_MIN;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let outcome = self.post_once(spans.clone(), left).await;
            let requested = self.not_before.saturating_duration_since(Instant::now());
            let wait = pause.mul_f64(rand::random_range(0.5..1.5)).max(requested);
            match outcome {
                Err(Refusal { may_pass: true, .. }) if Instant::now() + wait < until => sleep(wait).await,
                outcome => return outcome.map_err(|refusal| refusal.why),
            }
            pause *= 2;
        }
    }

    async fn post_once(&mut self, spans: Bytes, time: Duration) -> Result<Option<Rejected>, Refusal> {
        let broken = |error: HttpError| Refusal { why: with_causes(&error), may_pass: true };
        let mut request = Request::new(spans);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.collector.clone();
        *request.headers_mut() = self.headers.clone();
        let mut answer = self.http.send(request, time).await.map_err(broken)?;
        let status = answer.status;
        if !status.is_success() {
            let may_pass = matches!(status.as_u16(), 429 | 502 | 503 | 504);
            let mut why = format!("it answers {status}");
            if let Some(pause) =
                response::retry_after(&answer.headers, jiff::Timestamp::now()).filter(|_| may_pass)
            {
                self.not_before = Instant::now() + pause;
                why += &format!(", and asks for a pause of {} s", pause.as_secs());
            }
            return Err(Refusal { why, may_pass });
        }
        // The spans were accepted. If the body breaks off, sending them again would only duplicate them.
        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Ok(Some(piece)) = answer.chunk().await
        {
            body.extend_from_slice(&piece);
        }
        Ok(response::rejected(&body))
    }
}

// Spans as collectors take them: the few messages of OTLP (`trace.proto`, `common.proto`) that have something to say here, in
// protocol buffers.

/// What a span is to whoever asked for it, by the number of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Server = 2,
    Client = 3,
}

/// Something that is told of a span or of the node, under its name.
pub type Attribute = (Cow<'static, str>, Value);

/// What an attribute says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Text(Cow<'static, str>),
    Number(u64),
}

/// An attribute with a text.
pub fn text(name: &'static str, text: impl Into<Cow<'static, str>>) -> Attribute {
    (name.into(), Value::Text(text.into()))
}

/// An attribute with a number.
pub fn number(name: &'static str, number: u64) -> Attribute {
    (name.into(), Value::Number(number))
}

/// Whose spans they are: what every request begins with.
pub struct Origin {
    resource: Message,
    scope: Message,
}

impl Origin {
    /// A node of which this is known.
    pub fn new(node: &[Attribute], version: &str) -> Self {
        let resource = node.iter().fold(Message::default(), |all, one| all.message(1, attribute(one)));
        Self { resource, scope: Message::default().bytes(1, b"mangrove").bytes(2, version.as_bytes()) }
    }

    /// A request with these spans.
    pub fn request(&self, spans: &[Span]) -> Vec<u8> {
        let of_scope = Message::default().bytes(1, &self.scope.0);
        let of_scope = spans.iter().fold(of_scope, |all, one| all.message(2, span(one)));
        let of_node = Message::default().bytes(1, &self.resource.0).message(2, of_scope);
        Message::default().message(1, of_node).0
    }
}

/// `SpanFlags`: it is recorded, and whether its parent is elsewhere is known; then, that it is.
const RECORDED: u32 = 0x101;
const PARENT_ELSEWHERE: u32 = 0x200;
/// `STATUS_CODE_ERROR`.
const FAILED: u64 = 2;

fn span(span: &Span) -> Message {
    let message = Message::default()
        .bytes(1, &span.own.trace.get().to_be_bytes())
        .bytes(2, &span.own.span.get().to_be_bytes());
    let message = match span.above {
        Some(above) => message.bytes(4, &above.span.get().to_be_bytes()),
        None => message,
    };
    let message = message
        .bytes(5, span.name.as_bytes())
        .number(6, span.kind as u64)
        .fixed64(7, nanos(span.began))
        .fixed64(8, nanos(span.began + span.took));
    let message = span.attributes.iter().fold(message, |all, one| all.message(9, attribute(one)));
    let message = match &span.failed {
        Some(why) => message.message(15, Message::default().bytes(2, why.as_bytes()).number(3, FAILED)),
        None => message,
    };
    message.fixed32(16, if span.above.is_some() { RECORDED | PARENT_ELSEWHERE } else { RECORDED })
}

fn attribute((name, value): &Attribute) -> Message {
    let value = match value {
        Value::Text(text) => Message::default().bytes(1, text.as_bytes()),
        // It has a sign there.
        Value::Number(number) => Message::default().number(3, (*number).min(i64::MAX as u64)),
    };
    Message::default().bytes(1, name.as_bytes()).message(2, value)
}

fn nanos(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// A message while it is written: each field is its number, how it is written, and its value.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push((number as u8) | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    fn number(mut self, field: u64, number: u64) -> Self {
        self.varint(field << 3);
        self.varint(number);
        self
    }

    fn fixed64(mut self, field: u64, number: u64) -> Self {
        self.varint((field << 3) | 1);
        self.0.extend(number.to_le_bytes());
        self
    }

    fn bytes(mut self, field: u64, bytes: &[u8]) -> Self {
        self.varint((field << 3) | 2);
        self.varint(bytes.len() as u64);
        self.0.extend(bytes);
        self
    }

    fn message(self, field: u64, message: Message) -> Self {
        self.bytes(field, &message.0)
    }

    fn fixed32(mut self, field: u64, number: u32) -> Self {
        self.varint((field << 3) | 5);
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

    /// These bytes were written by a library that is made from the definitions of OTLP.
    #[test]
    fn a_request_is_written_as_collectors_read_it() {
        let own = SpanRef {
            trace: NonZeroU128::new(0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c).unwrap(),
            span: NonZeroU64::new(0xb7ad_6b71_6920_3331).unwrap(),
        };
        let span = |above, failed| Span {
            name: "GET /v1/kv/{key}".into(),
            kind: Kind::Server,
            own,
            above,
            began: UNIX_EPOCH + Duration::from_millis(1_700_000_000_123),
            took: Duration::from_micros(2_500),
            attributes: vec![text("http.route", "/"), number("http.response.status_code", 500)],
            failed,
        };
        let origin = Origin::new(&[text("service.name", "mangrove")], "1.2.3");
        let request = origin.request(&[span(None, None), span(Some(own), Some("gone".to_owned()))]);
        assert_eq!(model::hex::hex(&request), WRITTEN.concat());
    }

    const WRITTEN: [&str; 7] = [
        "0ac7020a1c0a1a0a0c736572766963652e6e616d65120a0a086d616e67726f766512a6020a110a086d616e67726f76651205",
        "312e322e33127d0a100af7651916cd43dd8448eb211c80319c1208b7ad6b71692033312a10474554202f76312f6b762f7b6b",
        "65797d300239c0d47e3dfe9c97174160faa43dfe9c97174a110a0a687474702e726f75746512030a012f4a200a1968747470",
        "2e726573706f6e73652e7374617475735f636f6465120318f4038501010100001291010a100af7651916cd43dd8448eb211c",
        "80319c1208b7ad6b71692033312208b7ad6b71692033312a10474554202f76312f6b762f7b6b65797d300239c0d47e3dfe9c",
        "97174160faa43dfe9c97174a110a0a687474702e726f75746512030a012f4a200a19687474702e726573706f6e73652e7374",
        "617475735f636f6465120318f4037a081204676f6e651802850101030000",
    ];
}
