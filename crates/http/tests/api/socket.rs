//! The server on a real socket, spoken to in bytes, hostile ones too.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::support::wire::{Server, Wire};
use crate::support::{Failure, VALUE_BYTES_MAX};
use http_api::{RouterOptions, ServeOptions};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};

const SOON: Duration = Duration::from_secs(10);

const HEALTH: &str = "GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n";

/// Options under which no connection is ever idle for long enough to be replaced.
fn without_eviction() -> ServeOptions {
    ServeOptions { evict_after: Duration::MAX, ..ServeOptions::default() }
}

async fn connect_from(source: &str, server: &Server) -> Wire {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{source}:0").parse().unwrap()).unwrap();
    socket.connect(server.address).await.unwrap().into()
}

/// Whether a health check on this connection succeeds.
async fn is_served(wire: &mut Wire) -> bool {
    wire.send(HEALTH).await;
    tokio::time::timeout(SOON, wire.answer()).await.unwrap().is_some_and(|raw| raw.status == 200)
}

fn put(key: &str, length: usize) -> String {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n")
}

#[tokio::test]
async fn one_connection_serves_many_requests() {
    let server = Server::plain().await;
    let mut wire = server.connect().await;
    wire.send(put("a", 5) + "hello" + "GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(wire.answer().await.unwrap().status, 201);
    let read = wire.answer().await.unwrap();
    assert_eq!((read.status, &read.body[..]), (200, &b"hello"[..]));
    // A refusal does not end the connection either.
    wire.send("GET /v1/kv/%zz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    wire.answer().await.unwrap().is_problem(400, "bad-percent-encoding");
    wire.send(put("%zz", 5) + "hello").await;
    wire.answer().await.unwrap().is_problem(400, "bad-percent-encoding");
    wire.send("HEAD /v1/kv/a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    assert!(wire.closes_within(SOON).await);
}

#[tokio::test]
async fn raw_paths_reach_the_key_untouched() {
    let server = Server::plain().await;
    for (path, key) in
        [("../..//x/", &b"../..//x/"[..]), ("%2e%2e/%2F", b"..//"), ("\u{e9}", "\u{e9}".as_bytes())]
    {
        let raw = server.ask(put(path, 1) + "v").await.unwrap();
        assert_eq!(raw.status, 201, "{path}");
        assert_eq!(server.fake.values(key), [b"v".to_vec()], "{path}");
    }
}

#[tokio::test]
async fn a_client_that_waits_for_100_is_told_to_go_on_or_refused_at_once() {
    let server = Server::plain().await;
    let expect = |length| put("a", length).replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n");
    let mut wire = server.connect().await;
    wire.send(expect(5)).await;
    assert_eq!(wire.answer().await.unwrap().status, 100);
    wire.send("hello").await;
    assert_eq!(wire.answer().await.unwrap().status, 201);
    let mut wire = server.connect().await;
    wire.send(expect(VALUE_BYTES_MAX + 1)).await;
    wire.answer().await.unwrap().is_problem(413, "value-too-large");
    assert!(wire.closes_within(SOON).await, "the body was never asked for");
}

#[tokio::test]
async fn an_announced_length_over_the_limit_is_refused_before_the_body() {
    let server = Server::plain().await;
    let mut wire = server.connect().await;
    wire.send(put("a", 1 << 40)).await;
    wire.answer().await.unwrap().is_problem(413, "value-too-large");
    assert_eq!(server.fake.calls.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_client_that_sends_a_refused_body_all_the_same_gets_its_answer() {
    let server = Server::plain().await;
    let length = 8 * 1024 * 1024;
    let mut wire = server.connect().await;
    assert!(wire.send(put("a", length)).await);
    assert!(wire.send(vec![0; length]).await, "the rest is read and thrown away");
    wire.answer().await.unwrap().is_problem(413, "value-too-large");
    wire.send(put("a", 5) + "hello").await;
    assert_eq!(wire.answer().await.unwrap().status, 201, "and the connection lives on");
}

#[tokio::test]
async fn a_chunked_body_is_cut_off_at_the_limit() {
    let server = Server::plain().await;
    let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk = format!("4000\r\n{}\r\n", "z".repeat(0x4000));
    let mut wire = server.connect().await;
    wire.send(head.to_owned() + &chunk.repeat(5)).await;
    wire.answer().await.unwrap().is_problem(413, "value-too-large");
    let raw = server.ask(head.to_owned() + &chunk.repeat(4) + "0\r\n\r\n").await.unwrap();
    assert_eq!(raw.status, 201);
    assert_eq!(server.fake.values(b"a"), [vec![b'z'; VALUE_BYTES_MAX]]);
    let raw = server.ask(head.to_owned() + "nonsense\r\n").await.unwrap();
    raw.is_problem(400, "bad-body");
}

#[tokio::test]
async fn long_targets_and_heads_are_refused() {
    let server = Server::plain().await;
    let get = |target: String, rest: String| format!("GET {target} HTTP/1.1\r\nHost: x\r\n{rest}\r\n");
    let long = "/v1/kv/".to_owned() + &"k".repeat(20_000);
    server.ask(get(long, String::new())).await.unwrap().is_problem(414, "uri-too-long");
    let headers = (0..40).map(|n| format!("x-{n}: {}\r\n", "y".repeat(1024))).collect();
    server.ask(get("/v1/kv/a".into(), headers)).await.unwrap().is_problem(431, "headers-too-large");
    // Past what the parser takes there is the status alone.
    let endless = "/v1/kv/".to_owned() + &"k".repeat(70_000);
    assert_eq!(server.ask(get(endless, String::new())).await.unwrap().status, 414);
    let many = (0..200).map(|n| format!("x-{n}: y\r\n")).collect();
    assert_eq!(server.ask(get("/v1/kv/a".into(), many)).await.unwrap().status, 431);
    let huge = format!("x: {}\r\n", "y".repeat(400 * 1024));
    assert_eq!(server.ask(get("/v1/kv/a".into(), huge)).await.map_or(431, |raw| raw.status), 431);
}

#[tokio::test]
async fn what_is_no_http_is_refused_and_the_server_goes_on() {
    let server = Server::plain().await;
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..],
        b"\x00\xff\x00\xff\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET /v1/kv/a b HTTP/1.1\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello",
        b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: x\r\n\r\nhello",
        b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 99999999999999999999999\r\n\r\nhello",
        b"PUT /v1/kv/a HTTP/1.1\r\nBad Name: x\r\nContent-Length: 5\r\n\r\nhello",
    ] {
        let status = server.ask(bytes).await.map_or(400, |raw| raw.status);
        assert!((400..500).contains(&status), "{status} for {:?}", String::from_utf8_lossy(bytes));
    }
    for (target, status) in [("*", 204), ("http://x/v1/kvs", 404)] {
        let raw = server.ask(format!("OPTIONS {target} HTTP/1.1\r\nHost: x\r\n\r\n")).await.unwrap();
        assert_eq!(raw.status, status, "{target}");
    }
    assert!(server.fake.is_empty());
    assert_eq!(server.ask(put("a", 1) + "v").await.unwrap().status, 201);
}

#[tokio::test]
async fn slow_clients_are_cut_off() {
    let server = Server::start(
        RouterOptions { body_idle_max: Duration::from_millis(200), ..RouterOptions::default() },
        ServeOptions { header_time_max: Duration::from_millis(200), ..ServeOptions::default() },
    )
    .await;
    let mut silent = server.connect().await;
    let mut half = server.connect().await;
    half.send("PUT /v1/kv/a HTTP/1.1\r\nHost:").await;
    assert!(silent.closes_within(SOON).await && half.closes_within(SOON).await);
    let mut stalled = server.connect().await;
    stalled.send(put("a", 5) + "hel").await;
    stalled.answer().await.unwrap().is_problem(408, "request-timeout");
    assert!(stalled.closes_within(SOON).await);
    let mut gone = server.connect().await;
    gone.send(put("a", 5) + "hel").await;
    drop(gone);
    assert!(server.fake.is_empty());
}

#[tokio::test]
async fn a_client_that_takes_nothing_is_cut_off() {
    let options = ServeOptions { write_idle_max: Duration::from_millis(300), ..ServeOptions::default() };
    let server = Server::start(RouterOptions::default(), options).await;
    server.ask(put("a", VALUE_BYTES_MAX) + &"v".repeat(VALUE_BYTES_MAX)).await.unwrap();
    let mut wire = server.connect().await;
    // Far more answers than any socket buffers.
    let sending = wire.send("GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2_000));
    tokio::time::timeout(SOON, sending).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let served = server.fake.calls.load(Ordering::SeqCst);
    assert!(wire.closes_within(SOON).await);
    assert_eq!(server.fake.calls.load(Ordering::SeqCst), served, "nothing more was read for it");
    assert!(served < 2_000);
}

#[tokio::test]
async fn shutdown_lets_requests_end_and_takes_no_more() {
    let server = Server::plain().await;
    let mut idle = server.connect().await;
    let mut busy = server.connect().await;
    busy.send(put("a", 5).replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n")).await;
    assert_eq!(busy.answer().await.unwrap().status, 100, "the request is under way");
    busy.send("hel").await;
    server.stop.send(()).unwrap();
    assert!(idle.closes_within(SOON).await);
    assert!(TcpStream::connect(server.address).await.is_err());
    busy.send("lo").await;
    assert_eq!(busy.answer().await.unwrap().status, 201);
    assert_eq!(server.ended.await.unwrap(), 0);
    assert!(busy.closes_within(SOON).await);
}

#[tokio::test]
async fn shutdown_cuts_off_what_does_not_end() {
    let options = ServeOptions { drain_time_max: Duration::from_millis(200), ..ServeOptions::default() };
    let server = Server::start(RouterOptions::default(), options).await;
    server.fake.fail(Failure::Hang);
    let mut stuck = server.connect().await;
    stuck.send(put("a", 1) + "v").await;
    let reached = async {
        while server.fake.calls.load(Ordering::SeqCst) == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, reached).await.unwrap();
    let begun = Instant::now();
    server.stop.send(()).unwrap();
    assert_eq!(server.ended.await.unwrap(), 1);
    assert!(begun.elapsed() < SOON);
    assert!(stuck.closes_within(SOON).await);
}

#[tokio::test]
async fn connections_beyond_the_limit_wait_their_turn() {
    let options = ServeOptions { connections_max: 1, ..without_eviction() };
    let server = Server::start(RouterOptions::default(), options).await;
    let mut first = server.connect().await;
    first.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(first.answer().await.unwrap().status, 200);
    let mut second = server.connect().await;
    second.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(tokio::time::timeout(Duration::from_millis(200), second.answer()).await.is_err());
    drop(first);
    assert_eq!(tokio::time::timeout(SOON, second.answer()).await.unwrap().unwrap().status, 200);
}

#[tokio::test]
async fn a_long_answer_counts_until_its_client_has_taken_it() {
    let options = RouterOptions { body_bytes_max: VALUE_BYTES_MAX, ..RouterOptions::default() };
    let server = Server::start(options, ServeOptions::default()).await;
    // More than any socket buffers.
    server.fake.add_sibling(b"long", &vec![7; 64 << 20], None);
    let get = "GET /v1/kv/long HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut slow = server.connect().await;
    slow.send(get).await;
    let mut head = [0; 1];
    slow.stream.peek(&mut head).await.unwrap();
    server.ask(get).await.unwrap().is_problem(503, "overloaded");
    drop(slow);
    let begun = Instant::now();
    while server.ask(get).await.unwrap().status != 200 {
        assert!(begun.elapsed() < SOON);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn connections_that_are_refused_keep_nobody_else_out() {
    let options = ServeOptions { connections_max: 4, connections_each_max: 2, ..without_eviction() };
    let server = Server::start(RouterOptions::default(), options).await;
    let mut silent = Vec::new();
    for _ in 0..60 {
        silent.push(server.connect().await);
    }
    assert!(is_served(&mut connect_from("127.0.0.2", &server).await).await);
}

#[tokio::test]
async fn an_address_with_its_share_of_connections_is_told_so() {
    let options = ServeOptions { connections_each_max: 1, ..without_eviction() };
    let server = Server::start(RouterOptions::default(), options).await;
    let mut first = server.connect().await;
    first.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(first.answer().await.unwrap().status, 200);
    let mut second = server.connect().await;
    second.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let refused = second.answer().await.unwrap();
    refused.is_problem(503, "overloaded");
    assert!(refused.head.contains("retry-after: 1"), "{}", refused.head);
    assert!(second.closes_within(SOON).await);
}

/// An address has one connection more for each page that follows. A browser's `EventSource` would give up for ever at a 503.
#[tokio::test]
async fn a_browser_that_follows_on_a_connection_too_many_comes_again() {
    let options = ServeOptions { connections_each_max: 1, ..without_eviction() };
    let server = Server::start(RouterOptions::default(), options).await;
    let mut first = server.connect().await;
    first.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(first.answer().await.unwrap().status, 200);
    for path in ["/v1/watch?prefix=a", "/dashboard/live"] {
        let follow = format!("GET {path} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n");
        let mut second = server.connect().await;
        second.send(follow).await;
        let told = second.answer().await.unwrap();
        let events = String::from_utf8(told.body).unwrap();
        assert!(told.status == 200 && events.starts_with("retry: "), "{path}: {}{events}", told.head);
        assert!(events.contains("\"reason\":\"overloaded\""), "{path}: {events}");
        assert!(second.closes_within(SOON).await);
    }
    assert!(server.fake.state.lock().unwrap().watches.is_empty());
}

#[tokio::test]
async fn a_full_server_closes_its_longest_idle_connection() {
    let options = ServeOptions { connections_max: 3, ..ServeOptions::default() };
    let server = Server::start(RouterOptions::default(), options).await;
    let (mut first, mut second, mut third) =
        (server.connect().await, server.connect().await, server.connect().await);
    for wire in [&mut second, &mut third, &mut first] {
        assert!(is_served(wire).await);
    }
    assert!(is_served(&mut server.connect().await).await);
    assert!(second.closes_within(SOON).await);
    assert!(is_served(&mut first).await && is_served(&mut third).await);
}

#[tokio::test]
async fn uploads_streams_and_unread_responses_are_not_idle() {
    let options = ServeOptions { connections_max: 4, ..ServeOptions::default() };
    let server = Server::start(RouterOptions::default(), options).await;
    let mut uploading = server.connect().await;
    uploading.send(put("a", 5).replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n")).await;
    assert_eq!(uploading.answer().await.unwrap().status, 100);
    let mut watching = server.connect().await;
    watching.send("GET /dashboard/live HTTP/1.1\r\nHost: x\r\n\r\n").await;
    watching.head().await.unwrap();
    server.fake.add_sibling(b"long", &vec![7; 16 << 20], None);
    let mut reading = server.connect().await;
    reading.send("GET /v1/kv/long HTTP/1.1\r\nHost: x\r\n\r\n").await;
    reading.stream.peek(&mut [0]).await.unwrap();
    // The newest of the four, and the only one without a request.
    let mut silent = server.connect().await;
    assert!(is_served(&mut server.connect().await).await);
    assert!(silent.closes_within(SOON).await);
    uploading.send("hello").await;
    assert_eq!(uploading.answer().await.unwrap().status, 201);
    assert_eq!(reading.answer().await.unwrap().body.len(), 16 << 20);
}

#[tokio::test]
async fn an_address_at_its_limit_replaces_its_own_idle_connection() {
    let options =
        ServeOptions { connections_each_max: 1, evict_after: Duration::ZERO, ..ServeOptions::default() };
    let server = Server::start(RouterOptions::default(), options).await;
    let (mut other, mut own) = (connect_from("127.0.0.2", &server).await, server.connect().await);
    assert!(is_served(&mut other).await && is_served(&mut own).await);
    assert!(is_served(&mut server.connect().await).await);
    assert!(own.closes_within(SOON).await);
    assert!(is_served(&mut other).await);
}

/// The kernel's send buffer takes longer to drain than the write timeout allows.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_client_that_reads_slowly_but_steadily_gets_its_whole_response() {
    let write_idle_max = Duration::from_secs(6);
    let server =
        Server::start(RouterOptions::default(), ServeOptions { write_idle_max, ..ServeOptions::default() })
            .await;
    server.fake.add_sibling(b"long", &vec![7; 16 << 20], None);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(32 * 1024).unwrap();
    let mut wire = Wire::from(socket.connect(server.address).await.unwrap());
    wire.send("GET /v1/kv/long HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    let (began, mut read) = (Instant::now(), 0);
    while began.elapsed() < write_idle_max + Duration::from_secs(1) {
        read += wire.stream.read_exact(&mut [0; 10_000]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    read += wire.stream.read_to_end(&mut Vec::new()).await.unwrap();
    assert!(read > 16 << 20, "{read}");
}

#[tokio::test]
async fn the_reader_of_an_export_may_pause() {
    let write_idle_max = Duration::from_millis(300);
    let server =
        Server::start(RouterOptions::default(), ServeOptions { write_idle_max, ..ServeOptions::default() })
            .await;
    let mut wire = server.connect().await;
    wire.send("GET /v1/export?prefix=large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    wire.stream.peek(&mut [0]).await.unwrap();
    tokio::time::sleep(5 * write_idle_max).await;
    let mut export = Vec::new();
    wire.stream.read_to_end(&mut export).await.unwrap();
    assert!(export.ends_with(b"rest\r\n0\r\n\r\n"), "cut off after {} bytes", export.len());
}
