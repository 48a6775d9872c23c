//! Records OpenTelemetry spans.
//!
//! A node records a span for each client request, for each quorum request that it serves as a replica, and
//! for each repair session (one round of anti-entropy). Without a configured collector, tracing is off and
//! has no cost.
//!
//! Tracing adds little traffic between members. A quorum request carries the ID of its parent span, and both
//! sides of a repair derive the trace ID from the session ID.

mod collector;
mod exporter;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU64, NonZeroU128};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use api::{RepairOutcome, RepairSession};
pub use exporter::{shutdown_exporter, start_exporter};
use gossip::core::Status;
use gossip::quorum::{BatchItems, KeyOperation, KeyRequest};
use gossip::repair::session::SessionId;
use gossip::wire::Frame;
use model::{NodeId, SpanRef, TraceParent};
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor};
use service::TracedRequest;
use storage::{Flusher, Seq};
use tokio::sync::watch;

use super::tasks;

/// The `trace_ratio` setting is stored in parts per million.
const PARTS_PER_MILLION: u64 = 1_000_000;
/// The maximum number of queued spans. A span takes about 600 bytes.
const QUEUE_CAPACITY: usize = 8_192;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Makes sampling decisions, and queues finished spans for the exporter.
#[derive(Debug)]
pub struct Tracer {
    /// The sampling ratio for requests that have no parent span, in parts per million.
    sample_ratio_ppm: u64,
    queue: BatchSpanProcessor,
    counters: Arc<SpanCounters>,
}

#[derive(Debug, Default)]
struct SpanCounters {
    /// The number of spans in the queue. The queue does not report what it drops, so `Tracer::record` applies its limit.
    queued: AtomicUsize,
    sent: AtomicU64,
    lost: AtomicU64,
}

/// A finished span.
#[derive(Debug)]
pub struct Span {
    pub name: Cow<'static, str>,
    pub kind: SpanKind,
    pub id: SpanRef,
    pub parent: Option<SpanRef>,
    pub start_time: SystemTime,
    pub duration: Duration,
    pub attributes: Vec<KeyValue>,
    /// The error message, if the operation failed. The message may be empty.
    pub error: Option<String>,
}

impl From<Span> for SpanData {
    fn from(span: Span) -> Self {
        let trace_id = span.id.trace.get().into();
        let span_id = span.id.span.get().into();
        let is_remote = false;
        Self {
            span_context: SpanContext::new(
                trace_id,
                span_id,
                TraceFlags::SAMPLED,
                is_remote,
                TraceState::NONE,
            ),
            parent_span_id: span.parent.map_or(SpanId::INVALID, |parent| parent.span.get().into()),
            parent_span_is_remote: span.parent.is_some(),
            span_kind: span.kind,
            name: span.name,
            start_time: span.start_time,
            end_time: span.start_time + span.duration,
            attributes: span.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span.error.map(opentelemetry::trace::Status::error).unwrap_or_default(),
            instrumentation_scope: InstrumentationScope::builder("mangrove").with_version(VERSION).build(),
        }
    }
}

/// OTLP integers are signed.
fn number_attribute(name: &'static str, number: u64) -> KeyValue {
    KeyValue::new(name, i64::try_from(number).unwrap_or(i64::MAX))
}

/// Returns a new span ID in the trace of `parent`.
pub fn new_child_span(parent: SpanRef) -> SpanRef {
    SpanRef { span: rand::random(), ..parent }
}

impl Tracer {
    /// Returns the span for a new request, or `None` if the request is not sampled. A request with a parent
    /// inherits the parent's sampling decision.
    pub fn start_request_span(&self, parent: Option<TraceParent>) -> Option<SpanRef> {
        if let Some(parent) = parent {
            return parent.sampled.then(|| new_child_span(parent.span));
        }
        let (trace, span): (std::num::NonZeroU128, _) = (rand::random(), rand::random());
        // The trace ID is random, so it also serves as the random number for the sampling decision.
        ((trace.get() as u64) % PARTS_PER_MILLION < self.sample_ratio_ppm).then_some(SpanRef { trace, span })
    }

    /// Records the span of a request that has completed, or whose client has disconnected.
    pub fn record_request(&self, request: TracedRequest) {
        let TracedRequest { span, parent, method, route, duration, status } = request;
        // A client can send any method name, so all nonstandard methods are reported as `_OTHER`.
        let (method, name_prefix) = match is_standard_method(method.as_str()) {
            true => (method.as_str(), method.as_str()),
            false => ("_OTHER", "HTTP"),
        };
        let name = if route.is_empty() { name_prefix.to_owned() } else { format!("{name_prefix} {route}") };
        let mut attributes = vec![KeyValue::new("http.request.method", method.to_owned())];
        if !route.is_empty() {
            attributes.push(KeyValue::new("http.route", route));
        }
        let error_type = match status {
            Some(status) => {
                attributes.push(number_attribute("http.response.status_code", status.into()));
                (500..600).contains(&status).then(|| status.to_string())
            }
            None => Some("client_gone".to_owned()),
        };
        let has_error = error_type.is_some();
        attributes.extend(error_type.map(|reason| KeyValue::new("error.type", reason)));
        self.record(Span {
            name: name.into(),
            kind: SpanKind::Server,
            id: span,
            parent,
            start_time: SystemTime::now() - duration,
            duration,
            attributes,
            error: has_error.then(String::new),
        });
    }

    /// Queues a span for export, or drops it if the queue is full.
    pub fn record(&self, span: Span) {
        if self.counters.queued.fetch_add(1, Ordering::Relaxed) < QUEUE_CAPACITY {
            self.queue.on_end(span.into());
        } else {
            self.counters.queued.fetch_sub(1, Ordering::Relaxed);
            self.record_lost_span();
        }
    }

    fn record_lost_span(&self) {
        self.counters.lost.fetch_add(1, Ordering::Relaxed);
    }

    pub fn stats(&self) -> SpanStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SpanStats { sent: load(&self.counters.sent), lost: load(&self.counters.lost) }
    }
}

/// Span counts since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpanStats {
    /// The number of spans that the collector accepted.
    pub sent: u64,
    /// The number of spans that were rejected, could not be sent, or were dropped because a queue was full.
    pub lost: u64,
}

fn is_standard_method(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "PUT" | "POST" | "DELETE" | "OPTIONS" | "PATCH")
}

// Replica spans. A replica span measures how this node handles a traced quorum request from another member.
// It starts when the request arrives and ends when the response can be sent.

/// The maximum number of pending replica spans. It equals the number of requests that one member can have in
/// flight.
const PENDING_SPANS_MAX: usize = 4_096;
/// The longest time that a coordinator waits for a replica's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The traced requests that have no response yet, by sender and request ID.
#[derive(Debug, Default)]
pub struct ReplicaSpans(BTreeMap<(NodeId, u64), ReplicaSpan>);

/// The unfinished span of a traced request from another member.
#[derive(Debug)]
pub struct ReplicaSpan {
    pub from: NodeId,
    /// The name of the span.
    pub name: &'static str,
    /// The span of the client's request on the coordinator.
    pub parent: SpanRef,
    pub received_at: Instant,
}

impl ReplicaSpans {
    /// Starts a span if `frame` is a traced request. Call this before the frame is processed. A retransmitted
    /// request keeps its original span.
    pub fn handle_request(&mut self, from: NodeId, frame: &Frame, tracer: &Tracer) {
        let (request_id, trace, is_read) = match frame {
            Frame::KeyRequest(request) => {
                let KeyRequest { request_id, operation, trace, .. } = &**request;
                (request_id, trace, matches!(operation, KeyOperation::Read { .. }))
            }
            Frame::BatchRequest(request) => {
                (&request.request_id, &request.trace, !matches!(request.items, BatchItems::Writes(_)))
            }
            _ => return,
        };
        let Some(parent) = trace else { return };
        let name = if is_read { "replica read" } else { "replica write" };
        if self.0.len() == PENDING_SPANS_MAX {
            // This node never responds to a write that was already superseded, so some spans never finish.
            // Discard the spans that are older than the coordinator's timeout.
            self.0.retain(|_, pending| pending.received_at.elapsed() < RESPONSE_TIMEOUT);
        }
        if self.0.len() == PENDING_SPANS_MAX {
            return tracer.record_lost_span();
        }
        let (parent, received_at) = (*parent, Instant::now());
        self.0.entry((from, *request_id)).or_insert(ReplicaSpan { from, name, parent, received_at });
    }

    /// Removes and returns the span of the request that the outgoing `frame` responds to.
    pub fn take_for_response(&mut self, to: NodeId, frame: &Frame) -> Option<ReplicaSpan> {
        let request_id = match frame {
            Frame::KeyResponse { request_id, .. } | Frame::BatchResponse { request_id, .. } => request_id,
            Frame::BatchEntries(response) => &response.request_id,
            Frame::BatchKeys(response) => &response.request_id,
            _ => return None,
        };
        self.0.remove(&(to, *request_id))
    }
}

impl Tracer {
    /// Ends and records a replica span once all writes up to `last_write_seq` are durable. The response is
    /// sent at the same moment.
    pub fn record_when_durable(
        self: &Arc<Self>,
        replica_span: ReplicaSpan,
        flusher: &Flusher,
        last_write_seq: Seq,
    ) {
        let tracer = Arc::clone(self);
        flusher.on_durable(last_write_seq, Box::new(move |_| tracer.record(replica_span.into_span())));
    }
}

impl ReplicaSpan {
    fn into_span(self) -> Span {
        let Self { from, name, parent, received_at } = self;
        let duration = received_at.elapsed();
        Span {
            name: name.into(),
            kind: SpanKind::Server,
            id: new_child_span(parent),
            parent: Some(parent),
            start_time: SystemTime::now() - duration,
            duration,
            attributes: vec![KeyValue::new("mangrove.peer.id", from.to_string())],
            error: None,
        }
    }
}

// Repair spans. Each side of a session records one span in a shared trace. The trace ID and the initiator's
// span ID are derived from the session ID, so no extra data is sent.

/// Spawns a task that records a span for each finished repair. Sessions that immediately find equal Merkle
/// roots are not traced, because they are too frequent.
pub fn spawn_repair_tracing(tracer: &Arc<Tracer>, mut status: watch::Receiver<Status>) {
    let tracer = Arc::clone(tracer);
    tasks::spawn(async move {
        let mut traced_session_ids = BTreeSet::new();
        while status.changed().await.is_ok() {
            let spans = new_repair_spans(&status.borrow_and_update().repairs, &mut traced_session_ids);
            spans.into_iter().for_each(|span| tracer.record(span));
        }
    });
}

/// Returns spans for the finished repairs that are not yet in `traced_session_ids`, and updates that set. The
/// set stays small, because the status lists only the latest 64 repairs.
fn new_repair_spans(repairs: &[RepairSession], traced_session_ids: &mut BTreeSet<String>) -> Vec<Span> {
    let finished = || repairs.iter().filter_map(|report| Some((report, report.outcome?)));
    let untraced = finished().filter(|(report, _)| !traced_session_ids.contains(&report.id));
    let spans = untraced.filter_map(|(report, outcome)| repair_span(report, outcome)).collect();
    *traced_session_ids = finished().map(|(report, _)| report.id.clone()).collect();
    spans
}

fn repair_span(report: &RepairSession, outcome: RepairOutcome) -> Option<Span> {
    let session_id = SessionId::parse(&report.id)?;
    let trace = NonZeroU128::new((u128::from(session_id.initiator.0) << 64) | u128::from(session_id.number))?;
    let initiator_span = SpanRef { trace, span: NonZeroU64::new(session_id.number)? };
    let (kind, id, parent) = match report.initiated {
        true => (SpanKind::Client, initiator_span, None),
        false => (SpanKind::Server, new_child_span(initiator_span), Some(initiator_span)),
    };
    let mut attributes = vec![
        KeyValue::new("mangrove.peer", report.peer.clone()),
        KeyValue::new("mangrove.repair.outcome", outcome.name()),
        // `report.found` is the number of keys that differed.
        number_attribute("mangrove.repair.keys", report.found),
        number_attribute("mangrove.repair.entries_sent", report.sent),
        number_attribute("mangrove.repair.entries_received", report.received),
        number_attribute("mangrove.repair.bytes_sent", report.bytes_sent),
        number_attribute("mangrove.repair.bytes_received", report.bytes_received),
        number_attribute("mangrove.repair.round_trips", u64::from(report.round_trips)),
    ];
    attributes
        .extend(report.method.map(|method| KeyValue::new("mangrove.repair.method", method.to_string())));
    let error = report.failure.as_ref().and_then(|reason| match outcome {
        RepairOutcome::Aborted => Some(format!("aborted by the peer: {reason}")),
        RepairOutcome::Failed => Some(format!("failed: {reason}")),
        _ => None,
    });
    Some(Span {
        name: "repair".into(),
        kind,
        id,
        parent,
        start_time: SystemTime::UNIX_EPOCH + Duration::from_millis(report.started_ms),
        duration: Duration::from_micros(report.elapsed_us),
        attributes,
        error,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use api::RepairPhase;
    use gossip::clock::Now;
    use gossip::quorum::KeyResponse;
    use gossip::repair::session::SessionReporter;
    use model::{Hlc, Key, NodeId};
    use opentelemetry_sdk::error::OTelSdkResult;
    use opentelemetry_sdk::trace::SpanExporter;

    use super::*;

    #[derive(Debug)]
    struct ChannelExporter(Sender<Vec<SpanData>>);

    impl SpanExporter for ChannelExporter {
        async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
            let _ = self.0.send(batch);
            Ok(())
        }
    }

    /// Returns a tracer whose queue has room for `capacity` more spans, and the batches that it exports.
    fn test_tracer(sample_ratio_ppm: u64, capacity: usize) -> (Tracer, Receiver<Vec<SpanData>>) {
        let (sender, batches) = channel();
        let queue = BatchSpanProcessor::builder(ChannelExporter(sender)).build();
        let counters = SpanCounters { queued: (QUEUE_CAPACITY - capacity).into(), ..SpanCounters::default() };
        (Tracer { sample_ratio_ppm, queue, counters: Arc::new(counters) }, batches)
    }

    #[test]
    fn follows_parent_sampling_decision_or_sample_ratio() {
        let (always, _spans) = test_tracer(PARTS_PER_MILLION, 1);
        let (never, _spans) = test_tracer(0, 1);
        let parent: TraceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
        let child = never.start_request_span(Some(parent)).unwrap();
        assert_eq!(child.trace, parent.span.trace);
        assert_ne!(child.span, parent.span.span);
        assert_eq!(always.start_request_span(Some(TraceParent { sampled: false, ..parent })), None);
        assert!(always.start_request_span(None).is_some() && never.start_request_span(None).is_none());
        let (quarter, _spans) = test_tracer(PARTS_PER_MILLION / 4, 1);
        let sampled = (0..4_000).filter(|_| quarter.start_request_span(None).is_some()).count();
        assert!((800..1_200).contains(&sampled), "{sampled} of 4,000");
    }

    #[test]
    fn counts_spans_lost_to_full_queue() {
        let (tracer, batches) = test_tracer(PARTS_PER_MILLION, 1);
        for _ in 0..3 {
            tracer.record_request(TracedRequest {
                span: tracer.start_request_span(None).unwrap(),
                parent: None,
                method: "BREW".into(),
                route: "",
                duration: Duration::from_millis(3),
                status: None,
            });
        }
        assert_eq!(tracer.stats(), SpanStats { sent: 0, lost: 2 });
        tracer.queue.force_flush().unwrap();
        let span = batches.try_recv().unwrap().remove(0);
        assert_eq!((&*span.name, span.parent_span_id), ("HTTP", SpanId::INVALID));
        assert!(span.attributes.contains(&KeyValue::new("http.request.method", "_OTHER")));
        assert_eq!(span.status, opentelemetry::trace::Status::error(""));
    }

    #[test]
    fn records_one_replica_span_per_traced_request() {
        let (tracer, _spans) = test_tracer(0, 9);
        let mut replica_spans = ReplicaSpans::default();
        let parent = SpanRef { trace: rand::random(), span: rand::random() };
        let request = |request_id, trace| {
            let key = Key::new(b"k".to_vec()).unwrap();
            Frame::KeyRequest(Box::new(KeyRequest {
                request_id,
                key,
                operation: KeyOperation::Read { known_digest: 0 },
                trace,
            }))
        };
        let response = |request_id| Frame::KeyResponse {
            request_id,
            watermark: Hlc::ZERO,
            response: KeyResponse::Unavailable,
        };
        replica_spans.handle_request(NodeId(2), &request(7, Some(parent)), &tracer);
        replica_spans.handle_request(NodeId(2), &request(8, None), &tracer);
        let first_received_at = replica_spans.0[&(NodeId(2), 7)].received_at;
        replica_spans.handle_request(NodeId(2), &request(7, Some(parent)), &tracer);
        assert!(
            replica_spans.take_for_response(NodeId(3), &response(7)).is_none(),
            "the request came from a different member"
        );
        assert!(
            replica_spans.take_for_response(NodeId(2), &response(8)).is_none(),
            "request 8 is not traced"
        );
        let replica_span = replica_spans.take_for_response(NodeId(2), &response(7)).unwrap();
        assert_eq!(
            replica_span.received_at, first_received_at,
            "a retransmission must keep the original span"
        );
        assert!(
            replica_spans.take_for_response(NodeId(2), &response(7)).is_none(),
            "a request must yield only one span"
        );
        let span = replica_span.into_span();
        assert_eq!((span.parent, span.id.trace), (Some(parent), parent.trace));
        assert_ne!(span.id.span, parent.span);

        (0..=PENDING_SPANS_MAX as u64).for_each(|request_id| {
            replica_spans.handle_request(NodeId(2), &request(request_id, Some(parent)), &tracer)
        });
        assert_eq!(replica_spans.0.len(), PENDING_SPANS_MAX);
        assert_eq!(tracer.stats(), SpanStats { sent: 0, lost: 1 });
    }

    fn session_report(session_number: u64, initiated: bool, outcome: Option<RepairOutcome>) -> RepairSession {
        let id = SessionId { initiator: NodeId(1), number: session_number };
        let peer = if initiated { NodeId(2) } else { NodeId(1) };
        let reporter = SessionReporter::new(id, peer, Now { mono: Duration::ZERO, wall_ms: 1_000 });
        RepairSession {
            outcome,
            ..reporter.build_report(RepairPhase::Ended, None, 0, Duration::from_micros(2_500))
        }
    }

    #[test]
    fn reports_each_repair_once_with_shared_trace_id() {
        let mut traced_session_ids = BTreeSet::new();
        let repairs = [session_report(7, true, None)];
        assert!(
            new_repair_spans(&repairs, &mut traced_session_ids).is_empty(),
            "the repair is still running"
        );
        let repairs = [session_report(7, true, Some(RepairOutcome::Identical))];
        let initiator_span = new_repair_spans(&repairs, &mut traced_session_ids).pop().unwrap();
        assert!(
            new_repair_spans(&repairs, &mut traced_session_ids).is_empty(),
            "the repair was already reported"
        );
        assert_eq!((initiator_span.parent, initiator_span.duration), (None, Duration::from_micros(2_500)));

        // The responder reports the same session.
        let responder_report = session_report(7, false, Some(RepairOutcome::Failed));
        let repairs = [RepairSession { failure: Some("gone".into()), ..responder_report }];
        traced_session_ids.clear();
        let responder_span = new_repair_spans(&repairs, &mut traced_session_ids).remove(0);
        assert_eq!(
            (responder_span.parent, responder_span.id.trace),
            (Some(initiator_span.id), initiator_span.id.trace)
        );
        assert_eq!(responder_span.error.as_deref(), Some("failed: gone"));
    }
}
