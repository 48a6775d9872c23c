//! Tests that a node with the settings for 256 MiB bounds its memory while a thousand clients send large
//! requests and read none of the responses, and that a follower bounds it while large values are overwritten. The tests
//! measure the peak instead of enforcing it, so they need no root.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use http_api::EXPORT_MEDIA_TYPE;
use hyper::Method;

use crate::support::{Api, Cluster, Node, RedisClient, WAIT_TIMEOUT, random_bytes, wait_until};

const LIMIT_MIB: u64 = 256;
/// The defaults of a node in a control group of that size.
const FOLLOWER_FLAGS: &[&str] = &["--body-memory-max=72MiB", "--response-memory-max=32MiB"];
const MEMBER_FLAGS: &[&str] =
    &[FOLLOWER_FLAGS[0], FOLLOWER_FLAGS[1], "--cache-memory=32MiB", "--followers-max=1"];
const CLIENT_COUNT: usize = 1_000;
/// How long the clients of one kind stay connected.
const FLOOD_DURATION: Duration = Duration::from_secs(5);
const VALUE_BYTES: usize = 1_000_000;
const VALUE_COUNT: usize = 12;
const NDJSON: &str = "application/x-ndjson";

/// Lets one test run at a time, because a flood keeps all cores busy. nextest gives each test its own process,
/// so `.config/nextest.toml` repeats this rule.
fn take_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn get(target: &str, accept: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n").into_bytes()
}

fn with_body(method_and_target: &str, body: &str) -> Vec<u8> {
    let headers = format!("Host: localhost\r\nContent-Type: {NDJSON}\r\nContent-Length: {}", body.len());
    format!("{method_and_target} HTTP/1.1\r\n{headers}\r\n\r\n{body}").into_bytes()
}

fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(|number| line(number) + "\n").collect()
}

/// Stores large values, siblings, a hash, a set and many long keys. Returns the ID of an event before all of them.
fn store_data(api: Api) -> String {
    let events = api.fetch("/v1/watch?timeout=10ms").unwrap().text();
    for number in 0..VALUE_COUNT {
        api.put(&format!("large/{number}"), random_bytes(number as u64, VALUE_BYTES));
    }
    for number in 0..4 {
        api.put("siblings?add=true", random_bytes(number, VALUE_BYTES));
    }
    for number in 0..16 {
        api.put("texts?add=true", format!("{number}{}", "<".repeat(30_000)));
    }
    let (text, name) = ("v".repeat(30_000), "n".repeat(1_000));
    for operations in [
        lines(32, |number| format!(r#"{{"op":"put","key":"hash","field":"{number}","text":"{text}"}}"#)),
        lines(500, |number| format!(r#"{{"op":"put","key":"set","element":"{number}{name}"}}"#)),
        lines(1_000, |number| format!(r#"{{"op":"put","key":"keys/{number}{name}","text":"v"}}"#)),
    ] {
        let response = api.send(Method::POST, "/v1/batch", &[("content-type", NDJSON)], operations).unwrap();
        assert!(response.is_success() && !response.text().contains("problem"), "{:.400}", response.text());
    }
    events.lines().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned()
}

fn http_reads(event_id: &str) -> Vec<(&'static str, Vec<u8>)> {
    let large_gets = lines(VALUE_COUNT, |number| format!(r#"{{"op":"get","key":"large/{number}"}}"#));
    vec![
        ("watch", get(&format!("/v1/watch?prefix=large/&values=true&last_event_id={event_id}"), "*/*")),
        ("value", get("/v1/kv/large/0", "*/*")),
        ("siblings", get("/v1/kv/siblings?siblings=true", "*/*")),
        ("hash", get("/v1/kv/hash", "*/*")),
        ("set", get("/v1/kv/set", "*/*")),
        ("listing of values", get("/v1/kv?prefix=large/&values=true", "*/*")),
        ("listing of keys", get("/v1/kv?prefix=keys/&keys=true&limit=1000", "*/*")),
        ("streamed listing", get("/v1/kv?prefix=large/&values=true", NDJSON)),
        ("count", get("/v1/kv?count=true", "*/*")),
        ("batch of large gets", with_body("POST /v1/batch", &large_gets)),
        (
            "batch of many gets",
            with_body("POST /v1/batch", &lines(1_000, |_| r#"{"op":"get","key":"a"}"#.into())),
        ),
        ("export", get("/v1/export", "*/*")),
        ("dashboard's listing", get("/dashboard/keys?prefix=large/", "*/*")),
        ("dashboard's search", get("/dashboard/keys?search=large/", "*/*")),
        ("dashboard's key", get("/dashboard/key?key=texts", "*/*")),
    ]
}

/// Returns the peak of the node's resident memory, without the pages of its executable.
fn peak_mib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = |name: &str| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("the node has exited");
        line.trim_end_matches("kB").trim().parse().unwrap()
    };
    (kib("VmHWM:") - kib("RssFile:")) / 1024
}

/// Classifies the start of an HTTP response or a Redis reply.
fn classify(start: &[u8]) -> String {
    match String::from_utf8_lossy(start) {
        text if text.starts_with("HTTP/1.1 2") || text.starts_with(['$', '*', '+', ':']) => "served".into(),
        text if text.starts_with("HTTP/1.1 503") || text.starts_with("-UNAVAILABLE") => "rejected".into(),
        text => format!("unexpected: {text:?}"),
    }
}

/// Sends `request` on many connections, and checks the node's memory and its probes.
fn flood(node: &Node, address: SocketAddr, kind: &str, request: &[u8]) {
    rlimit::increase_nofile_limit(1 << 16).unwrap();
    // This resets the peak, so that a failure names the kind that caused it.
    let _ = fs::write(format!("/proc/{}/clear_refs", node.pid()), "5");
    let mut clients: Vec<_> =
        (0..CLIENT_COUNT).map(|_| (TcpStream::connect(address).unwrap(), request)).collect();
    clients.iter().for_each(|(socket, _)| socket.set_nonblocking(true).unwrap());
    let started_at = Instant::now();
    while started_at.elapsed() < FLOOD_DURATION && peak_mib(node) <= LIMIT_MIB {
        for (socket, unsent) in clients.iter_mut().filter(|(_, unsent)| !unsent.is_empty()) {
            *unsent = &unsent[socket.write(unsent).unwrap_or(0)..];
        }
        thread::sleep(Duration::from_millis(20));
    }
    assert!(peak_mib(node) <= LIMIT_MIB, "{kind}: {} MiB", peak_mib(node));
    let health = wait_until(format!("the node responds during {kind}"), 3 * WAIT_TIMEOUT, || {
        node.api().fetch("/healthz")
    });
    assert_eq!(health.status, 200, "{kind}");
    let mut outcomes = BTreeMap::<String, usize>::new();
    for (socket, _) in &clients {
        let mut start = [0; 64];
        let outcome = match socket.peek(&mut start) {
            Ok(length) => classify(&start[..length]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => "waiting".into(),
            Err(error) => format!("unexpected: {error}"),
        };
        *outcomes.entry(outcome).or_default() += 1;
    }
    drop(clients);
    wait_until(format!("{kind} is served again"), 3 * WAIT_TIMEOUT, || {
        let (mut socket, mut start) = (TcpStream::connect(address).unwrap(), [0; 64]);
        socket.set_read_timeout(Some(3 * WAIT_TIMEOUT)).unwrap();
        let length = socket.write_all(request).and_then(|()| socket.read(&mut start));
        let outcome = classify(&start[..length.map_err(|error| error.to_string())?]);
        if outcome == "served" { Ok(()) } else { Err(outcome) }
    });
    let report = format!("{}, {kind}: {} MiB, {outcomes:?}", node.name, peak_mib(node));
    println!("{report}");
    assert!(peak_mib(node) <= LIMIT_MIB && !report.contains("unexpected"), "{report}");
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn member_survives_large_http_requests() {
    let _turn = take_turn();
    let cluster = Cluster::start(2, MEMBER_FLAGS);
    let (address, value) = (cluster.nodes[0].http, "v".repeat(VALUE_BYTES));
    let mut requests = http_reads(&store_data(cluster.api(0)));
    cluster.wait_equal_roots();
    let write_and_gets = lines(VALUE_COUNT, |number| match number {
        0 => r#"{"op":"put","key":"hash","field":"a","text":"v"}"#.into(),
        _ => format!(r#"{{"op":"get","key":"large/{number}"}}"#),
    });
    requests.extend([
        ("quorum read", get("/v1/kv/large/0?r=all", "*/*")),
        ("batch with a write", with_body("POST /v1/batch?w=all", &write_and_gets)),
        ("quorum write of a field", with_body("PUT /v1/kv/hash?field=a&w=all", "v")),
        ("upload", with_body("PUT /v1/kv/upload", &value)),
    ]);
    requests.iter().for_each(|(kind, request)| flood(&cluster.nodes[0], address, kind, request));
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn member_survives_imports_and_reads_of_a_value_that_it_lacks() {
    let _turn = take_turn();
    let mut cluster = Cluster::start(2, &[MEMBER_FLAGS, &["--allow-drills"]].concat());
    let (api, address) = (cluster.api(0), cluster.nodes[0].http);
    // The reads wait for the partition to end, and then complete together.
    api.isolate("3s");
    let written = cluster.api(1).put("late", random_bytes(0, VALUE_BYTES));
    let accept_and_context =
        format!("*/*\r\nMangrove-Context: {}", written.header("mangrove-context").unwrap());
    flood(
        &cluster.nodes[0],
        address,
        "read with a context",
        &get("/v1/kv/late?timeout=20s", &accept_and_context),
    );

    let export = api.fetch("/v1/export").unwrap().body;
    let head =
        format!("Host: localhost\r\nContent-Type: {EXPORT_MEDIA_TYPE}\r\nContent-Length: {}", export.len());
    let import = [format!("POST /v1/import HTTP/1.1\r\n{head}\r\n\r\n").as_bytes(), &export].concat();
    cluster.nodes[1].stop();
    flood(&cluster.nodes[0], address, "import", &import);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn follower_survives_large_http_requests() {
    let _turn = take_turn();
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    cluster.add_follower("f1", &[0], FOLLOWER_FLAGS);
    cluster.nodes[1].start_and_wait();
    // The follower forwards the writes, and has its own event IDs.
    let address = cluster.nodes[1].http;
    let mut requests = http_reads(&store_data(cluster.api(1)));
    cluster.wait_equal_roots();
    requests.push(("forwarded read", get("/v1/kv/large/0?r=all", "*/*")));
    requests.push(("forwarded upload", with_body("PUT /v1/kv/upload", &"v".repeat(VALUE_BYTES))));
    requests.iter().for_each(|(kind, request)| flood(&cluster.nodes[1], address, kind, request));
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn member_survives_large_redis_commands() {
    let _turn = take_turn();
    let mut cluster = Cluster::new(1, MEMBER_FLAGS);
    let address = cluster.ports.next_address();
    cluster.nodes[0].flags.extend(["--redis".to_owned(), address.to_string()]);
    cluster.start_all();
    store_data(cluster.api(0));
    flood_with_redis_commands(&cluster.nodes[0], address);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn follower_survives_large_redis_commands() {
    let _turn = take_turn();
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let address = crate::redis::add_follower(&mut cluster, &[0], FOLLOWER_FLAGS);
    cluster.nodes[1].start_and_wait();
    store_data(cluster.api(0));
    cluster.wait_equal_roots();
    flood_with_redis_commands(&cluster.nodes[1], address);
}

fn flood_with_redis_commands(node: &Node, address: SocketAddr) {
    RedisClient::connect(address).expect(&[("HLEN hash", "32"), ("SCARD set", "500")]);
    let gets = lines(VALUE_COUNT, |number| format!("GET large/{number}"));
    let mget = |keys: Vec<String>| {
        let arguments: String = keys.iter().map(|key| format!("${}\r\n{key}\r\n", key.len())).collect();
        format!("*{}\r\n$4\r\nMGET\r\n{arguments}", keys.len() + 1)
    };
    for (kind, request) in [
        ("GET", "GET large/0\n".to_owned()),
        ("MGET of large values", mget((0..VALUE_COUNT).map(|number| format!("large/{number}")).collect())),
        ("MGET of many keys", mget(vec!["a".to_owned(); 5_000])),
        ("HGETALL", "HGETALL hash\n".to_owned()),
        ("SMEMBERS", "SMEMBERS set\n".to_owned()),
        ("KEYS", "KEYS *\n".to_owned()),
        ("SCAN", "SCAN 0\n".to_owned()),
        ("pipeline", gets.repeat(4)),
        ("SET", format!("*3\r\n$3\r\nSET\r\n$1\r\nu\r\n${VALUE_BYTES}\r\n{}\r\n", "v".repeat(VALUE_BYTES))),
        ("MULTI", format!("MULTI\n{gets}EXEC\n")),
        ("GETEX", "GETEX large/0\n".to_owned()),
        ("MULTI with a write", "MULTI\nINCR n\nGET large/0\nEXEC\n".to_owned()),
    ] {
        flood(node, address, kind, request.as_bytes());
    }
}

/// Overwrites large values at full speed, also across a crash of a relay and its leaf, and checks the peak of both.
fn check_burst_of_overwrites(engine: &str, limit_mib: u64) {
    let _turn = take_turn();
    let mut cluster = Cluster::start(1, &["--followers-max=1", "--repair-governor=off", "--engine=fjall"]);
    let (member, flags) = (cluster.api(0), [FOLLOWER_FLAGS, &["--engine", engine]].concat());
    let followers = [cluster.add_relay("relay", &[0], &flags), cluster.add_follower("leaf", &[1], &flags)];
    let write_all = |version| {
        let value = random_bytes(version, VALUE_BYTES);
        (0..150).for_each(|number| drop(member.put(&format!("large/{number}"), value.clone())));
    };
    for (phase, version) in [("first run", 0), ("after a crash", 2)] {
        write_all(version);
        for node in &mut cluster.nodes[1..] {
            if node.is_started() {
                node.kill9();
            }
            node.start();
        }
        for is_burst in [false, true] {
            if is_burst {
                write_all(version + 1);
            }
            for node in followers.map(|index| &cluster.nodes[index]) {
                wait_until(format!("{} is identical", node.name), 10 * WAIT_TIMEOUT, || {
                    let view = node.api().view()?;
                    if view.root == member.view()?.root { Ok(()) } else { Err(view.summary()) }
                });
                let report = format!("{engine}, {}, {phase}: {} MiB", node.name, peak_mib(node));
                println!("{report}");
                assert!(peak_mib(node) <= limit_mib, "{report}");
            }
        }
    }
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn fjall_followers_bound_their_memory_in_a_burst() {
    check_burst_of_overwrites("fjall", 72);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn sled_followers_bound_their_memory_in_a_burst() {
    check_burst_of_overwrites("sled", 88);
}
