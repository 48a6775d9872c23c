//! Tests of the spans that nodes export to an OpenTelemetry collector for requests, replica operations and
//! repairs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::support::{Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, run, wait_until};
use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use hyper::Method;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

/// The trace id in the client's `traceparent` header.
const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT_SPAN_ID: &str = "b7ad6b7169203331";
/// A key that must not appear in any exported span.
const KEY: &str = "a-key-of-somebody";

/// A mock OTLP/HTTP collector that stores the bodies of the requests that it accepts.
struct Collector {
    address: SocketAddr,
    bodies: Arc<Mutex<Vec<Bytes>>>,
    requests: Arc<AtomicUsize>,
    _runtime: Runtime,
}

/// A span and the name of the node that exported it.
#[derive(Debug, Clone)]
struct ExportedSpan {
    node: String,
    name: String,
    trace_id: String,
    id: String,
    parent_id: String,
    attributes: BTreeMap<String, String>,
}

impl Collector {
    /// Starts a collector that rejects only the first request.
    fn start() -> Self {
        Self::with_responder(|number| {
            if number == 0 { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }.into_response()
        })
    }

    /// Starts a collector that calls `respond` with the zero-based index of each request.
    fn with_responder(respond: fn(usize) -> Response) -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let shared_bodies = Arc::clone(&bodies);
        let requests = Arc::<AtomicUsize>::default();
        let request_count = Arc::clone(&requests);
        let handler = post(move |body: Bytes| {
            let response = respond(request_count.fetch_add(1, Ordering::Relaxed));
            if response.status().is_success() {
                shared_bodies.lock().unwrap().push(body);
            }
            async move { response }
        });
        let router = Router::new().route("/v1/traces", handler);
        runtime.spawn(async { axum::serve(listener, router).await });
        Self { address, bodies, requests, _runtime: runtime }
    }

    /// Starts a node that exports to this collector, with the given environment variables.
    fn start_node(&self, variables: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::new(1, &["--otlp-endpoint", &format!("http://{}", self.address)]);
        let mut command = cluster.nodes[0].command();
        command.env_remove("OTEL_SERVICE_NAME").envs(variables.iter().copied());
        cluster.nodes[0].start_with(command);
        cluster.nodes[0].wait_ready();
        cluster
    }

    fn spans(&self) -> Vec<ExportedSpan> {
        let mut spans = Vec::new();
        for body in self.bodies.lock().unwrap().iter() {
            for resource_spans in proto_fields(body, 1) {
                let resource = proto_fields(&resource_spans, 1).concat();
                let node = &attributes(&resource, 1)["service.instance.id"];
                let raw_spans =
                    proto_fields(&resource_spans, 2).into_iter().flat_map(|scope| proto_fields(&scope, 2));
                spans.extend(raw_spans.map(|span| ExportedSpan {
                    node: node.clone(),
                    name: String::from_utf8(proto_fields(&span, 5).concat()).unwrap(),
                    trace_id: hex(&proto_fields(&span, 1).concat()),
                    id: hex(&proto_fields(&span, 2).concat()),
                    parent_id: hex(&proto_fields(&span, 4).concat()),
                    attributes: attributes(&span, 9),
                }));
            }
        }
        spans
    }

    /// Waits until at least `count` spans called `name` have arrived, and returns them.
    #[track_caller]
    fn wait_for_spans(&self, name: &str, count: usize) -> Vec<ExportedSpan> {
        wait_until(format!("{count} spans {name}"), WAIT_TIMEOUT, || {
            let spans: Vec<ExportedSpan> =
                self.spans().into_iter().filter(|exported| exported.name == name).collect();
            if spans.len() >= count { Ok(spans) } else { Err(format!("{:#?}", self.spans())) }
        })
    }
}

/// Returns the values of one field of a protobuf message. Varints are returned as eight big-endian bytes.
fn proto_fields(mut message: &[u8], field_number: u64) -> Vec<Vec<u8>> {
    let mut parsed = Vec::new();
    while !message.is_empty() {
        let tag = varint(&mut message);
        let length = match tag & 7 {
            0 => {
                parsed.push((tag >> 3, varint(&mut message).to_be_bytes().to_vec()));
                continue;
            }
            1 => 8,
            2 => usize::try_from(varint(&mut message)).unwrap(),
            5 => 4,
            other => panic!("unsupported wire type {other}"),
        };
        parsed.push((tag >> 3, message.split_off(..length).unwrap().to_vec()));
    }
    parsed.into_iter().filter(|(number, _)| *number == field_number).map(|(_, value)| value).collect()
}

fn varint(message: &mut &[u8]) -> u64 {
    let length = message.iter().position(|byte| *byte < 0x80).unwrap() + 1;
    let number = message.split_off(..length).unwrap();
    number.iter().rev().fold(0, |sum, byte| (sum << 7) | u64::from(byte & 0x7f))
}

/// Decodes the string and integer attributes in one field of a message.
fn attributes(message: &[u8], field: u64) -> BTreeMap<String, String> {
    let attribute = |key_value: Vec<u8>| {
        let value = proto_fields(&key_value, 2).concat();
        let number = proto_fields(&value, 3).pop().map(|bytes| u64::from_be_bytes(bytes.try_into().unwrap()));
        let text = || String::from_utf8(proto_fields(&value, 1).concat()).unwrap();
        let name = String::from_utf8(proto_fields(&key_value, 1).concat()).unwrap();
        (name, number.map_or_else(text, |number| number.to_string()))
    };
    proto_fields(message, field).into_iter().map(attribute).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn request_and_repair_each_form_one_trace_across_nodes() {
    let collector = Collector::start();
    let endpoint = format!("http://{}", collector.address);
    let trace_flags = ["--otlp-endpoint", &endpoint, "--trace-ratio", "0", "--rumors", "off"];
    let mut cluster = Cluster::start(3, &[FAST_REPAIR, &trace_flags].concat());
    let traceparent = format!("00-{TRACE_ID}-{PARENT_SPAN_ID}-01");
    let send = |method: Method, query: &str| {
        let target = format!("/v1/kv/{KEY}?{query}=all");
        let response = cluster.api(0).send(method, &target, &[("traceparent", &traceparent)], "v").unwrap();
        assert!(response.is_success(), "{}", response.text());
    };
    send(Method::PUT, "w");
    send(Method::GET, "r");
    send(Method::GET, "r");
    for (name, count, replica_span_name, status) in
        [("PUT /v1/kv/{key}", 1, "replica write", "201"), ("GET /v1/kv/{key}", 2, "replica read", "200")]
    {
        for span in &collector.wait_for_spans(name, count) {
            assert_eq!((&*span.node, &*span.trace_id, &*span.parent_id), ("n1", TRACE_ID, PARENT_SPAN_ID));
            assert_eq!(span.attributes["http.response.status_code"], status);
            // A request to a slow member is retried, and each attempt has a span, so compare sets of nodes.
            wait_until(
                format!("{replica_span_name} of both other members under {name}"),
                WAIT_TIMEOUT,
                || {
                    let spans = collector.spans();
                    let is_child = |exported: &&ExportedSpan| {
                        exported.name == replica_span_name && exported.parent_id == span.id
                    };
                    let nodes: BTreeSet<&str> =
                        spans.iter().filter(is_child).map(|exported| &*exported.node).collect();
                    if nodes == BTreeSet::from(["n2", "n3"]) { Ok(()) } else { Err(format!("{spans:#?}")) }
                },
            );
        }
    }

    // Rumors are off, so only a repair can replicate this write.
    cluster.api(0).put("plain?w=1", "v");
    let repairs = wait_until("both sides of a repair", WAIT_TIMEOUT, || {
        let repairs = collector.wait_for_spans("repair", 2);
        let pair = repairs.iter().find_map(|first| {
            let second = repairs.iter().find(|second| second.parent_id == first.id)?;
            Some((first.clone(), second.clone()))
        });
        pair.ok_or_else(|| format!("{repairs:#?}"))
    });
    assert_eq!(repairs.0.trace_id, repairs.1.trace_id);
    assert_eq!(repairs.0.attributes["mangrove.peer"], repairs.1.node);
    assert_eq!(repairs.1.attributes["mangrove.peer"], repairs.0.node);

    // A node flushes its queued spans when it stops.
    cluster.api(1).send(Method::DELETE, "/v1/kv/other", &[("traceparent", &traceparent)], "").unwrap();
    cluster.nodes[1].stop();
    let final_spans = collector.spans();
    assert!(final_spans.iter().any(|exported| exported.name == "DELETE /v1/kv/{key}"), "{final_spans:#?}");
    assert!(
        final_spans.iter().all(|exported| !exported.name.contains("cluster")),
        "with a ratio of 0, a node must not start traces for requests"
    );
    for body in collector.bodies.lock().unwrap().iter() {
        assert!(!body.windows(KEY.len()).any(|part| part == KEY.as_bytes()), "a span contains the key");
    }
}

#[test]
fn unreachable_collector_only_loses_spans() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    // The port is reserved for this test, and nothing listens on it.
    let endpoint = format!("http://{}", cluster.ports.next_address());
    cluster.nodes[0].flags.extend(["--otlp-endpoint".to_owned(), endpoint]);
    cluster.start_all();
    let api = cluster.api(0);
    for value in ["1", "2"] {
        api.put("k", value);
        let lost = wait_until("spans are counted as lost", WAIT_TIMEOUT, || {
            let metrics = api.fetch("/metrics")?.text();
            let lost =
                metrics.lines().find_map(|line| line.strip_prefix("mangrove_spans_total{outcome=\"lost\"} "));
            lost.filter(|lost| *lost != "0").map(str::to_owned).ok_or(metrics.clone())
        });
        assert_ne!(lost, "");
    }
    assert_eq!(api.get_text("k").as_deref(), Some("2"));
    assert_eq!(
        cluster.nodes[0].wait_log("traces are lost", 1).matches("traces are lost").count(),
        1,
        "the loss should be logged once"
    );
}

/// Returns the node's count of spans with the given outcome, `sent` or `lost`.
fn span_count(api: Api, outcome: &str) -> u64 {
    let (metrics, name) =
        (api.fetch("/metrics").unwrap().text(), format!("mangrove_spans_total{{outcome=\"{outcome}\"}} "));
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

#[test]
fn batch_is_not_retried_before_retry_after() {
    let collector = Collector::with_responder(|_| {
        (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "600")]).into_response()
    });
    let cluster = collector.start_node(&[]);
    cluster.api(0).put("k", "1");
    cluster.nodes[0].wait_log("the collector responded with 429", 1);
    assert_eq!(span_count(cluster.api(0), "lost"), 1);
    assert_eq!(collector.requests.load(Ordering::Relaxed), 1);
}

#[test]
fn hung_collector_gets_the_headers_and_delays_neither_requests_nor_shutdown() {
    let collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    collector.set_nonblocking(true).unwrap();
    let endpoint = format!("http://{}", collector.local_addr().unwrap());
    let mut cluster = Cluster::new(1, &["--otlp-endpoint", &endpoint]);
    let mut command = cluster.nodes[0].command();
    command.env("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20abc");
    // An empty variable counts as unset.
    for name in ["HEADERS", "ENDPOINT", "TIMEOUT", "COMPRESSION", "PROTOCOL"] {
        command.env(format!("OTEL_EXPORTER_OTLP_TRACES_{name}"), "");
    }
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    cluster.api(0).put("k", "0");
    let (connection, _) = wait_until("the node connects", WAIT_TIMEOUT, || {
        collector.accept().map_err(|error| error.to_string())
    });
    connection.set_nonblocking(false).unwrap();
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let lines = BufReader::new(&connection).lines().map(Result::unwrap);
    assert!(lines.take_while(|line| !line.is_empty()).any(|line| line == "authorization: Bearer abc"));
    // These spans fill six batches, and each batch would wait five seconds for the collector.
    for _ in 0..3_000 {
        assert_eq!(cluster.api(0).fetch("/v1/kv/k").unwrap().status, 200);
    }
    let stop_started_at = Instant::now();
    cluster.nodes[0].stop();
    assert!(stop_started_at.elapsed() < Duration::from_secs(15), "{:?}", stop_started_at.elapsed());
}

#[test]
fn rejected_spans_count_as_lost_and_are_not_retried() {
    let collector = Collector::with_responder(|_| b"\x0a\x09\x08\x01\x12\x05quota".into_response());
    let cluster = collector.start_node(&[]);
    cluster.api(0).put("k", "v");
    cluster.nodes[0].wait_log("the collector rejected 1 of the spans: \"quota\"", 1);
    assert_eq!((span_count(cluster.api(0), "sent"), span_count(cluster.api(0), "lost")), (0, 1));
    assert_eq!(collector.spans().len(), 1);
}

#[test]
fn resource_attributes_are_decoded_and_overridden_by_service_name_variable() {
    let attributes_var = ("OTEL_RESOURCE_ATTRIBUTES", "service.name=orders,team=a%2Cb");
    for (variables, service) in [
        (&[attributes_var][..], "orders"),
        (&[attributes_var, ("OTEL_SERVICE_NAME", "billing")], "billing"),
        (&[("OTEL_RESOURCE_ATTRIBUTES", "team=a%2Cb"), ("OTEL_SERVICE_NAME", "")], "mangrove"),
    ] {
        let collector = Collector::with_responder(|_| StatusCode::OK.into_response());
        let cluster = collector.start_node(variables);
        cluster.api(0).put("k", "v");
        collector.wait_for_spans("PUT /v1/kv/{key}", 1);
        let resource_spans = proto_fields(&collector.bodies.lock().unwrap()[0], 1).concat();
        let resource = attributes(&proto_fields(&resource_spans, 1).concat(), 1);
        assert_eq!((&*resource["service.name"], &*resource["team"]), (service, "a,b"));
    }
}

#[test]
fn rejects_unsupported_proxy_scheme_at_startup() {
    let mut cluster = Cluster::new(1, &[]);
    let (collector, proxy) = (cluster.ports.next_address(), cluster.ports.next_address());
    for scheme in ["https", "socks5"] {
        let mut command = cluster.nodes[0].command();
        command.args(["--otlp-endpoint", &format!("https://{collector}"), "--log-level", "error"]);
        command.env("HTTPS_PROXY", format!("{scheme}://user:password@{proxy}"));
        let output = run(command.env_remove("NO_PROXY").env_remove("no_proxy"), WAIT_TIMEOUT);
        assert!(!output.stderr.contains("password"), "{}", output.stderr);
        assert_fails(output, 2, &format!("specifies a {scheme}:// proxy"));
    }
}
