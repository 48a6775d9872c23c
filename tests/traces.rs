//! What an OpenTelemetry collector is sent by real nodes: requests, what other members do for them, and repairs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::support::{Cluster, QUICK, SOON, until};
use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::routing::post;
use hyper::Method;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

/// A client's span, as a `traceparent` names it.
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SPAN: &str = "b7ad6b7169203331";
/// Which key it was is nobody's business.
const KEY: &str = "a-key-of-somebody";

/// Takes what nodes send, and keeps it; only the first request is refused.
struct Collector {
    address: SocketAddr,
    bodies: Arc<Mutex<Vec<Bytes>>>,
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
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let kept = Arc::clone(&bodies);
        let is_ready = Arc::new(AtomicBool::new(false));
        let keep = post(move |body: Bytes| {
            let status = if is_ready.swap(true, Ordering::Relaxed) {
                kept.lock().unwrap().push(body);
                StatusCode::OK
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            async move { status }
        });
        let router = Router::new().route("/v1/traces", keep);
        runtime.spawn(async { axum::serve(listener, router).await });
        Self { address, bodies, _runtime: runtime }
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
