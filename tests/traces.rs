//! What an OpenTelemetry collector is sent by real nodes: requests, what other members do for them, and repairs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::support::{Api, Cluster, QUICK, SOON, fails, run, until};
use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use hyper::Method;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

/// A client's span, as a `traceparent` names it.
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SPAN: &str = "b7ad6b7169203331";
/// Which key it was is nobody's business.
const KEY: &str = "a-key-of-somebody";

/// Takes what nodes send, and keeps what it has accepted.
struct Collector {
    address: SocketAddr,
    bodies: Arc<Mutex<Vec<Bytes>>>,
    requests: Arc<AtomicUsize>,
    _runtime: Runtime,
}

/// A span, and the name of the node that made it.
#[derive(Debug, Clone)]
struct Told {
    node: String,
    name: String,
    trace: String,
    id: String,
    parent: String,
    attributes: BTreeMap<String, String>,
}

impl Collector {
    /// One that refuses only the first request.
    fn start() -> Self {
        Self::answering(|number| {
            if number == 0 { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }.into_response()
        })
    }

    /// `respond` is given the number of the request, from 0.
    fn answering(respond: fn(usize) -> Response) -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let kept = Arc::clone(&bodies);
        let requests = Arc::<AtomicUsize>::default();
        let counted = Arc::clone(&requests);
        let keep = post(move |body: Bytes| {
            let response = respond(counted.fetch_add(1, Ordering::Relaxed));
            if response.status().is_success() {
                kept.lock().unwrap().push(body);
            }
            async move { response }
        });
        let router = Router::new().route("/v1/traces", keep);
        runtime.spawn(async { axum::serve(listener, router).await });
        Self { address, bodies, requests, _runtime: runtime }
    }

    /// Starts a node that sends here, with these environment variables.
    fn node(&self, variables: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::planned(1, &["--otlp-endpoint", &format!("http://{}", self.address)]);
        let mut command = cluster.nodes[0].command();
        command.env_remove("OTEL_SERVICE_NAME").envs(variables.iter().copied());
        cluster.nodes[0].start_by(command);
        cluster.nodes[0].wait_ready();
        cluster
    }

    fn spans(&self) -> Vec<Told> {
        let mut spans = Vec::new();
        for body in self.bodies.lock().unwrap().iter() {
            for of_node in fields(body, 1) {
                let resource = fields(&of_node, 1).concat();
                let node = &attributes(&resource, 1)["service.instance.id"];
                let all = fields(&of_node, 2).into_iter().flat_map(|scope| fields(&scope, 2));
                spans.extend(all.map(|span| Told {
                    node: node.clone(),
                    name: String::from_utf8(fields(&span, 5).concat()).unwrap(),
                    trace: hex(&fields(&span, 1).concat()),
                    id: hex(&fields(&span, 2).concat()),
                    parent: hex(&fields(&span, 4).concat()),
                    attributes: attributes(&span, 9),
                }));
            }
        }
        spans
    }

    /// Waits until so many spans of this name are there.
    #[track_caller]
    fn wait(&self, name: &str, count: usize) -> Vec<Told> {
        until(format!("{count} spans {name}"), SOON, || {
            let spans: Vec<Told> = self.spans().into_iter().filter(|told| told.name == name).collect();
            if spans.len() >= count { Ok(spans) } else { Err(format!("{:#?}", self.spans())) }
        })
    }
}

/// The fields of a message in protocol buffers that have this number; numbers in eight bytes, the greatest first.
fn fields(mut message: &[u8], wanted: u64) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    while !message.is_empty() {
        let head = varint(&mut message);
        let length = match head & 7 {
            0 => {
                found.push((head >> 3, varint(&mut message).to_be_bytes().to_vec()));
                continue;
            }
            1 => 8,
            2 => usize::try_from(varint(&mut message)).unwrap(),
            5 => 4,
            other => panic!("a field of kind {other}"),
        };
        found.push((head >> 3, message.split_off(..length).unwrap().to_vec()));
    }
    found.into_iter().filter(|(number, _)| *number == wanted).map(|(_, value)| value).collect()
}

fn varint(message: &mut &[u8]) -> u64 {
    let length = message.iter().position(|byte| *byte < 0x80).unwrap() + 1;
    let number = message.split_off(..length).unwrap();
    number.iter().rev().fold(0, |sum, byte| (sum << 7) | u64::from(byte & 0x7f))
}

/// The attributes that a message has in this field: texts, and whole numbers.
fn attributes(message: &[u8], field: u64) -> BTreeMap<String, String> {
    let attribute = |one: Vec<u8>| {
        let value = fields(&one, 2).concat();
        let number = fields(&value, 3).pop().map(|bytes| u64::from_be_bytes(bytes.try_into().unwrap()));
        let text = || String::from_utf8(fields(&value, 1).concat()).unwrap();
        let name = String::from_utf8(fields(&one, 1).concat()).unwrap();
        (name, number.map_or_else(text, |number| number.to_string()))
    };
    fields(message, field).into_iter().map(attribute).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn a_request_and_what_members_do_for_it_are_one_trace_and_so_is_a_repair() {
    let collector = Collector::start();
    let endpoint = format!("http://{}", collector.address);
    let traced = ["--otlp-endpoint", &endpoint, "--trace-ratio", "0", "--rumors", "off"];
    let mut cluster = Cluster::start(3, &[QUICK, &traced].concat());
    let parent = format!("00-{TRACE}-{SPAN}-01");
    let send = |method: Method, query: &str| {
        let target = format!("/v1/kv/{KEY}?{query}=all");
        let answer = cluster.api(0).send(method, &target, &[("traceparent", &parent)], "v").unwrap();
        assert!(answer.is_success(), "{}", answer.text());
    };
    send(Method::PUT, "w");
    send(Method::GET, "r");
    send(Method::GET, "r");
    for (name, count, done, status) in
        [("PUT /v1/kv/{key}", 1, "replica write", "201"), ("GET /v1/kv/{key}", 2, "replica read", "200")]
    {
        for span in &collector.wait(name, count) {
            assert_eq!((&*span.node, &*span.trace, &*span.parent), ("n1", TRACE, SPAN));
            assert_eq!(span.attributes["http.response.status_code"], status);
            // A member that answers late is asked again, and each time has its span.
            until(format!("{done} of both other members under {name}"), SOON, || {
                let spans = collector.spans();
                let under = |told: &&Told| told.name == done && told.parent == span.id;
                let nodes: BTreeSet<&str> = spans.iter().filter(under).map(|told| &*told.node).collect();
                if nodes == BTreeSet::from(["n2", "n3"]) { Ok(()) } else { Err(format!("{spans:#?}")) }
            });
        }
    }

    // Only a repair brings this one to the others.
    cluster.api(0).put("plain", "v");
    let repairs = until("both sides of a repair", SOON, || {
        let repairs = collector.wait("repair", 2);
        let begun = repairs.iter().find_map(|first| {
            let second = repairs.iter().find(|second| second.parent == first.id)?;
            Some((first.clone(), second.clone()))
        });
        begun.ok_or_else(|| format!("{repairs:#?}"))
    });
    assert_eq!(repairs.0.trace, repairs.1.trace);
    assert_eq!(repairs.0.attributes["mangrove.peer"], repairs.1.node);
    assert_eq!(repairs.1.attributes["mangrove.peer"], repairs.0.node);

    // What waits to be sent goes when a node stops.
    cluster.api(1).send(Method::DELETE, "/v1/kv/other", &[("traceparent", &parent)], "").unwrap();
    cluster.nodes[1].stop();
    let last = collector.spans();
    assert!(last.iter().any(|told| told.name == "DELETE /v1/kv/{key}"), "{last:#?}");
    assert!(last.iter().all(|told| !told.name.contains("cluster")), "with a ratio of 0 none begins here");
    for body in collector.bodies.lock().unwrap().iter() {
        assert!(!body.windows(KEY.len()).any(|part| part == KEY.as_bytes()), "a key was told");
    }
}

#[test]
fn a_collector_that_is_away_costs_the_node_nothing_but_the_spans() {
    let mut cluster = Cluster::planned(1, QUICK);
    // Reserved, and nobody listens there.
    let endpoint = format!("http://{}", cluster.ports.address());
    cluster.nodes[0].flags.extend(["--otlp-endpoint".to_owned(), endpoint]);
    cluster.start_all();
    let api = cluster.api(0);
    for value in ["1", "2"] {
        api.put("k", value);
        let lost = until("spans are counted as lost", SOON, || {
            let metrics = api.fetch("/metrics")?.text();
            let lost =
                metrics.lines().find_map(|line| line.strip_prefix("mangrove_spans_total{outcome=\"lost\"} "));
            lost.filter(|lost| *lost != "0").map(str::to_owned).ok_or(metrics.clone())
        });
        assert_ne!(lost, "");
    }
    assert_eq!(api.text("k").as_deref(), Some("2"));
    assert_eq!(
        cluster.nodes[0].wait_log("traces are lost", 1).matches("traces are lost").count(),
        1,
        "told once"
    );
}

/// The spans that a node counts as `sent` or as `lost`.
fn counted(api: Api, outcome: &str) -> u64 {
    let (metrics, name) =
        (api.fetch("/metrics").unwrap().text(), format!("mangrove_spans_total{{outcome=\"{outcome}\"}} "));
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

#[test]
fn a_collector_that_asks_for_a_pause_is_left_alone() {
    let collector =
        Collector::answering(|_| (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "600")]).into_response());
    let mut cluster = collector.node(&[]);
    cluster.api(0).put("k", "1");
    cluster.nodes[0].wait_log("asks for a pause of 600 s", 1);
    // A stop would send this span.
    cluster.api(0).put("k", "2");
    cluster.nodes[0].stop();
    assert_eq!(collector.requests.load(Ordering::Relaxed), 1);
}

#[test]
fn spans_that_a_collector_rejects_count_as_lost_and_are_not_sent_again() {
    let collector = Collector::answering(|_| b"\x0a\x09\x08\x01\x12\x05quota".into_response());
    let cluster = collector.node(&[]);
    cluster.api(0).put("k", "v");
    cluster.nodes[0].wait_log("it rejected 1 of the spans: \"quota\"", 1);
    assert_eq!((counted(cluster.api(0), "sent"), counted(cluster.api(0), "lost")), (0, 1));
    assert_eq!(collector.spans().len(), 1);
}

#[test]
fn resource_attributes_are_decoded_and_only_the_service_name_variable_overrides_them() {
    let given = ("OTEL_RESOURCE_ATTRIBUTES", "service.name=orders,team=a%2Cb");
    for (variables, service) in [
        (&[given][..], "orders"),
        (&[given, ("OTEL_SERVICE_NAME", "billing")], "billing"),
        (&[("OTEL_RESOURCE_ATTRIBUTES", "team=a%2Cb")], "mangrove"),
    ] {
        let collector = Collector::answering(|_| StatusCode::OK.into_response());
        let cluster = collector.node(variables);
        cluster.api(0).put("k", "v");
        collector.wait("PUT /v1/kv/{key}", 1);
        let of_node = fields(&collector.bodies.lock().unwrap()[0], 1).concat();
        let resource = attributes(&fields(&of_node, 1).concat(), 1);
        assert_eq!((&*resource["service.name"], &*resource["team"]), (service, "a,b"));
    }
}

#[test]
fn a_proxy_that_does_not_speak_plain_http_is_refused_at_the_start() {
    let mut cluster = Cluster::planned(1, &[]);
    let (collector, proxy) = (cluster.ports.address(), cluster.ports.address());
    for scheme in ["https", "socks5"] {
        let mut command = cluster.nodes[0].command();
        command.args(["--otlp-endpoint", &format!("https://{collector}"), "--log-level", "error"]);
        command.env("HTTPS_PROXY", format!("{scheme}://user:password@{proxy}"));
        let ran = run(command.env_remove("NO_PROXY").env_remove("no_proxy"), SOON);
        assert!(!ran.stderr.contains("password"), "{}", ran.stderr);
        fails(ran, 2, &format!("names a {scheme}:// proxy"));
    }
}
