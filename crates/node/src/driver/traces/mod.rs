//! Traces for an OpenTelemetry collector: a span for each request of a client, for what this node does for a request that another
//! member has, and for each repair. Without a collector there are none, and nothing is paid for them.
//!
//! Members need say little to each other for that: a question carries its client's span, and the id of a session is known to both
//! sides and names its trace.

mod response;
mod sending;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU64, NonZeroU128};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use api::{RepairOutcome, RepairSession};
use gossip::core::Status as Node;
use gossip::quorum::{KeyOperation, KeyRequest};
use gossip::session::SessionId;
use gossip::wire::Frame;
use http_api::TracedRequest;
use model::{NodeId, SpanRef, TraceParent};
pub use sending::{begin, finish};
use storage::{Flusher, Seq};
use tokio::sync::mpsc::Sender;

use crate::driver::member::ActiveMember;
use crate::driver::traces::sending::{Attribute, Kind, number, text};

/// In what `trace_ratio` is kept.
const MILLION: u64 = 1_000_000;

/// Where spans go.
#[derive(Debug)]
pub struct Traces {
    /// Of a million requests that come without a trace, about so many begin one.
    ratio: u64,
    queue: Sender<Span>,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    sent: AtomicU64,
    lost: AtomicU64,
}

/// What was done, and for whom.
#[derive(Debug)]
pub struct Span {
    pub name: Cow<'static, str>,
    pub kind: Kind,
    pub own: SpanRef,
    /// The span for which it was done.
    pub above: Option<SpanRef>,
    pub began: SystemTime,
    pub took: Duration,
    pub attributes: Vec<Attribute>,
    /// Why it came to nothing, if it did; the text may be empty.
    pub failed: Option<String>,
}

/// A new span of the same trace.
pub fn under(above: SpanRef) -> SpanRef {
    SpanRef { span: rand::random(), ..above }
}

impl Traces {
    /// The span of a request that came with this. Whoever began the trace has said whether it is recorded.
    pub fn request(&self, above: Option<TraceParent>) -> Option<SpanRef> {
        if let Some(above) = above {
            return above.sampled.then(|| under(above.span));
        }
        let (trace, span): (std::num::NonZeroU128, _) = (rand::random(), rand::random());
        // One number decides and names it.
        ((trace.get() as u64) % MILLION < self.ratio).then_some(SpanRef { trace, span })
    }

    /// A request was answered, or its client has gone.
    pub fn requested(&self, request: TracedRequest) {
        let TracedRequest { span, parent: above, method, route, duration: took, status } = request;
        // A client may write any word there.
        let (method, word) = match is_common(method.as_str()) {
            true => (method.as_str(), method.as_str()),
            false => ("_OTHER", "HTTP"),
        };
        let name = if route.is_empty() { word.to_owned() } else { format!("{word} {route}") };
        let mut attributes = vec![text("http.request.method", method.to_owned())];
        if !route.is_empty() {
            attributes.push(text("http.route", route));
        }
        let failed = match status {
            Some(status) => {
                attributes.push(number("http.response.status_code", status.as_u16().into()));
                status.is_server_error().then(|| status.as_str().to_owned())
            }
            None => Some("client_gone".to_owned()),
        };
        let is_failed = failed.is_some();
        attributes.extend(failed.map(|why| text("error.type", why)));
        self.done(Span {
            name: name.into(),
            kind: Kind::Server,
            own: span,
            above,
            began: SystemTime::now() - took,
            took,
            attributes,
            failed: is_failed.then(String::new),
        });
    }

    /// Hands a span on. It is lost where too many wait.
    pub fn done(&self, span: Span) {
        if self.queue.try_send(span).is_err() {
            self.lose();
        }
    }

    /// A span is not told.
    fn lose(&self) {
        self.counts.lost.fetch_add(1, Ordering::Relaxed);
    }

    /// What became of them so far.
    pub fn measured(&self) -> SpansMeasured {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        SpansMeasured { sent: read(&self.counts.sent), lost: read(&self.counts.lost) }
    }
}

/// Spans, since the process began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpansMeasured {
    /// Taken by the collector.
    pub sent: u64,
    /// Not taken, or never sent for want of room.
    pub lost: u64,
}

fn is_common(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "PUT" | "POST" | "DELETE" | "OPTIONS" | "PATCH")
}

// What this node does for requests that other members have: a span for each question whose client is traced, until its answer may
// leave.

/// Questions that may wait for their answers at a time: as many as one member asks.
const WAITING_MAX: usize = 4_096;
/// Nobody waits longer for an answer.
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);

/// Traced questions that are not answered yet, by who asked and that member's number.
#[derive(Debug, Default)]
pub struct Questions(BTreeMap<(NodeId, u64), Question>);

/// A question whose client is traced.
#[derive(Debug)]
pub struct Question {
    /// Who asked.
    pub from: NodeId,
    /// What this node does for it.
    pub name: &'static str,
    /// The client's span.
    pub above: SpanRef,
    /// When it came.
    pub since: Instant,
}

impl Questions {
    /// A frame has come, before anything is done about it. One that is asked again is the same question.
    pub fn came(&mut self, from: NodeId, frame: &Frame, traces: &Traces) {
        let Frame::KeyRequest(asked) = frame else { return };
        let KeyRequest { request_id: number, operation: ask, trace: Some(above), .. } = &**asked else {
            return;
        };
        let name = match ask {
            KeyOperation::Write { .. } => "replica write",
            KeyOperation::Read { .. } => "replica read",
        };
        if self.0.len() == WAITING_MAX {
            // Some are never answered: what they brought was replaced already.
            self.0.retain(|_, asked| asked.since.elapsed() < ANSWERED_WITHIN);
        }
        if self.0.len() == WAITING_MAX {
            return traces.lose();
        }
        let (above, since) = (*above, Instant::now());
        self.0.entry((from, *number)).or_insert(Question { from, name, above, since });
    }

    /// The question that a frame answers which is about to go.
    pub fn answered(&mut self, to: NodeId, frame: &Frame) -> Option<Question> {
        let Frame::KeyResponse { request_id: number, .. } = frame else { return None };
        self.0.remove(&(to, *number))
    }
}

impl Traces {
    /// A question has its answer, which leaves once all up to `after` is durable: until then it takes.
    pub fn answered(self: &Arc<Self>, question: Question, flusher: &Flusher, after: Seq) {
        let traces = Arc::clone(self);
        flusher.on_durable(after, Box::new(move |_| traces.done(question.span())));
    }
}

impl Question {
    fn span(self) -> Span {
        let Self { from, name, above, since } = self;
        let took = since.elapsed();
        Span {
            name: name.into(),
            kind: Kind::Server,
            own: under(above),
            above: Some(above),
            began: SystemTime::now() - took,
            took,
            attributes: vec![text("mangrove.peer.id", from.to_string())],
            failed: None,
        }
    }
}

// Repairs as spans: one at each side, of one trace. The session's id, which both know, names the trace and the span of whoever
// began it, so that nothing more needs to be sent.

/// Makes a span of each repair of this member that ends from now on. A session that found equal roots at once is none: they come
/// all the time.
pub fn follow(traces: &Arc<Traces>, member: &ActiveMember) {
    let (traces, mut status) = (Arc::clone(traces), member.status.clone());
    tokio::spawn(async move {
        let mut seen = BTreeSet::new();
        while status.changed().await.is_ok() {
            let spans = ended(&status.borrow_and_update(), &mut seen);
            spans.into_iter().for_each(|span| traces.done(span));
        }
    });
}

/// The repairs that have ended and were not `seen` so. Only the latest 64 are remembered by a node, and so they are here.
fn ended(node: &Node, seen: &mut BTreeSet<String>) -> Vec<Span> {
    let ended = || node.repairs.iter().filter_map(|report| Some((report, report.outcome?)));
    let news = ended().filter(|(report, _)| !seen.contains(&report.id));
    let spans = news.filter_map(|(report, outcome)| span(report, outcome)).collect();
    *seen = ended().map(|(report, _)| report.id.clone()).collect();
    spans
}

fn span(report: &RepairSession, outcome: RepairOutcome) -> Option<Span> {
    let id = SessionId::parse(&report.id)?;
    let trace = NonZeroU128::new((u128::from(id.initiator.0) << 64) | u128::from(id.number))?;
    let first = SpanRef { trace, span: NonZeroU64::new(id.number)? };
    let (kind, own, above) = match report.initiated {
        true => (Kind::Client, first, None),
        false => (Kind::Server, under(first), Some(first)),
    };
    let mut attributes = vec![
        text("mangrove.peer", report.peer.clone()),
        text("mangrove.repair.outcome", outcome.name()),
        number("mangrove.repair.keys", report.found),
        number("mangrove.repair.entries_sent", report.sent),
        number("mangrove.repair.entries_received", report.received),
        number("mangrove.repair.bytes_sent", report.bytes_sent),
        number("mangrove.repair.bytes_received", report.bytes_received),
        number("mangrove.repair.round_trips", u64::from(report.round_trips)),
    ];
    attributes.extend(report.method.map(|method| text("mangrove.repair.method", method.to_string())));
    let failed = report.failure.as_ref().and_then(|why| match outcome {
        RepairOutcome::Aborted => Some(format!("ended by the peer: {why}")),
        RepairOutcome::Failed => Some(format!("failed: {why}")),
        _ => None,
    });
    Some(Span {
        name: "repair".into(),
        kind,
        own,
        above,
        began: SystemTime::UNIX_EPOCH + Duration::from_millis(report.started_ms),
        took: Duration::from_micros(report.elapsed_us),
        attributes,
        failed,
    })
}

#[cfg(test)]
mod tests {
    use api::RepairPhase;
    use gossip::clock::Now;
    use gossip::quorum::KeyResponse;
    use gossip::session::SessionReporter;
    use model::{Hlc, Key, NodeId};
    use tokio::sync::mpsc::{Receiver, channel};

    use super::*;
    use crate::driver::member::status_of_nobody;

    pub fn traces(ratio: u64, room: usize) -> (Traces, Receiver<Span>) {
        let (queue, spans) = channel(room);
        (Traces { ratio, queue, counts: Arc::default() }, spans)
    }

    #[test]
    fn whoever_begins_a_trace_says_whether_it_is_recorded() {
        let (all, _spans) = traces(MILLION, 1);
        let (none, _spans) = traces(0, 1);
        let parent: TraceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
        let own = none.request(Some(parent)).unwrap();
        assert_eq!(own.trace, parent.span.trace);
        assert_ne!(own.span, parent.span.span);
        assert_eq!(all.request(Some(TraceParent { sampled: false, ..parent })), None);
        assert!(all.request(None).is_some() && none.request(None).is_none());
        let (some, _spans) = traces(MILLION / 4, 1);
        let begun = (0..4_000).filter(|_| some.request(None).is_some()).count();
        assert!((800..1_200).contains(&begun), "{begun} of 4,000");
    }

    #[test]
    fn a_span_that_finds_no_room_is_lost_and_counted() {
        let (traces, mut spans) = traces(MILLION, 1);
        for _ in 0..3 {
            traces.requested(TracedRequest {
                span: traces.request(None).unwrap(),
                parent: None,
                method: "BREW".parse().unwrap(),
                route: "",
                duration: Duration::from_millis(3),
                status: None,
            });
        }
        assert_eq!(traces.measured(), SpansMeasured { sent: 0, lost: 2 });
        let span = spans.try_recv().unwrap();
        assert_eq!((&*span.name, span.above), ("HTTP", None));
        assert!(span.attributes.contains(&text("http.request.method", "_OTHER")));
        assert!(span.failed.is_some());
    }

    #[test]
    fn a_question_has_a_span_once_it_is_answered_and_only_where_its_client_is_traced() {
        let (traces, _spans) = traces(0, 9);
        let mut questions = Questions::default();
        let above = SpanRef { trace: rand::random(), span: rand::random() };
        let ask = |number, trace| {
            let key = Key::new(b"k".to_vec()).unwrap();
            Frame::KeyRequest(Box::new(KeyRequest {
                request_id: number,
                key,
                operation: KeyOperation::Read { known_digest: 0 },
                trace,
            }))
        };
        let answer = |number| Frame::KeyResponse {
            request_id: number,
            watermark: Hlc::ZERO,
            response: KeyResponse::Unavailable,
        };
        questions.came(NodeId(2), &ask(7, Some(above)), &traces);
        questions.came(NodeId(2), &ask(8, None), &traces);
        let first = questions.0[&(NodeId(2), 7)].since;
        questions.came(NodeId(2), &ask(7, Some(above)), &traces);
        assert!(questions.answered(NodeId(3), &answer(7)).is_none(), "another member's");
        assert!(questions.answered(NodeId(2), &answer(8)).is_none(), "not traced");
        let question = questions.answered(NodeId(2), &answer(7)).unwrap();
        assert_eq!(question.since, first, "asked again it is the same question");
        assert!(questions.answered(NodeId(2), &answer(7)).is_none(), "one answer, one span");
        let span = question.span();
        assert_eq!((span.above, span.own.trace), (Some(above), above.trace));
        assert_ne!(span.own.span, above.span);

        (0..=WAITING_MAX as u64)
            .for_each(|number| questions.came(NodeId(2), &ask(number, Some(above)), &traces));
        assert_eq!(questions.0.len(), WAITING_MAX);
        assert_eq!(traces.measured(), SpansMeasured { sent: 0, lost: 1 });
    }

    fn report(number: u64, initiated: bool, outcome: Option<RepairOutcome>) -> RepairSession {
        let id = SessionId { initiator: NodeId(1), number };
        let peer = if initiated { NodeId(2) } else { NodeId(1) };
        let account = SessionReporter::new(id, peer, Now { mono: Duration::ZERO, wall_ms: 1_000 });
        RepairSession {
            outcome,
            ..account.build_report(RepairPhase::Ended, None, 0, Duration::from_micros(2_500))
        }
    }

    #[test]
    fn each_repair_is_told_once_and_both_sides_mean_the_same_trace() {
        let mut node = status_of_nobody();
        let mut seen = BTreeSet::new();
        node.repairs = vec![report(7, true, None)];
        assert!(ended(&node, &mut seen).is_empty(), "it still runs");
        node.repairs = vec![report(7, true, Some(RepairOutcome::Identical))];
        let begun = ended(&node, &mut seen).pop().unwrap();
        assert!(ended(&node, &mut seen).is_empty(), "told before");
        assert_eq!((begun.above, begun.took), (None, Duration::from_micros(2_500)));

        // As the other side has it.
        let taken = report(7, false, Some(RepairOutcome::Failed));
        node.repairs = vec![RepairSession { failure: Some("gone".into()), ..taken }];
        seen.clear();
        let joined = ended(&node, &mut seen).remove(0);
        assert_eq!((joined.above, joined.own.trace), (Some(begun.own), begun.own.trace));
        assert_eq!(joined.failed.as_deref(), Some("failed: gone"));
    }
}
