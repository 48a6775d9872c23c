//! Tests the server over a real socket with raw bytes, including malformed and hostile input.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::raw_http::{RawConnection, TestServer};
use http_api::{RequestLimits, RouterOptions, ServeOptions};
use test_support::fake::{InjectedFailure, VALUE_BYTES_MAX};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

const HEALTH_REQUEST: &str = "GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n";

/// Returns options with which idle connections are never evicted.
fn without_eviction() -> ServeOptions {
    ServeOptions { idle_time_before_eviction: Duration::MAX, ..ServeOptions::default() }
}

async fn connect_from(source: &str, server: &TestServer) -> RawConnection {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{source}:0").parse().unwrap()).unwrap();
    socket.connect(server.address).await.unwrap().into()
}

/// Returns whether a health check on this connection succeeds.
async fn is_served(connection: &mut RawConnection) -> bool {
    connection.send(HEALTH_REQUEST).await;
    tokio::time::timeout(TEST_TIMEOUT, connection.read_response())
        .await
        .unwrap()
        .is_some_and(|response| response.status == 200)
}

fn put_request_head(key: &str, length: usize) -> String {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n")
}

#[tokio::test]
async fn connection_serves_multiple_requests() {
    let server = TestServer::start_default().await;
    let mut connection = server.connect().await;
    connection.send(put_request_head("a", 5) + "hello" + "GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(connection.read_response().await.unwrap().status, 201);
    let read = connection.read_response().await.unwrap();
    assert_eq!((read.status, &read.body[..]), (200, &b"hello"[..]));
    // The connection also stays open after a rejected request.
    connection.send("GET /v1/kv/%zz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    connection.read_response().await.unwrap().assert_problem(400, "bad-percent-encoding");
    connection.send(put_request_head("%zz", 5) + "hello").await;
    connection.read_response().await.unwrap().assert_problem(400, "bad-percent-encoding");
    connection.send("HEAD /v1/kv/a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    assert!(connection.closes_within(TEST_TIMEOUT).await);
}

#[tokio::test]
async fn raw_path_is_used_as_key_without_normalization() {
    let server = TestServer::start_default().await;
    for (path, key) in
        [("../..//x/", &b"../..//x/"[..]), ("%2e%2e/%2F", b"..//"), ("\u{e9}", "\u{e9}".as_bytes())]
    {
        let response = server.send_request(put_request_head(path, 1) + "v").await.unwrap();
        assert_eq!(response.status, 201, "{path}");
        assert_eq!(server.fake.values(key), [b"v".to_vec()], "{path}");
    }
}

#[tokio::test]
async fn expect_continue_gets_100_or_immediate_rejection() {
    let server = TestServer::start_default().await;
    let head_with_expect =
        |length| put_request_head("a", length).replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n");
    let mut connection = server.connect().await;
    connection.send(head_with_expect(5)).await;
    assert_eq!(connection.read_response().await.unwrap().status, 100);
    connection.send("hello").await;
    assert_eq!(connection.read_response().await.unwrap().status, 201);
    let mut connection = server.connect().await;
    connection.send(head_with_expect(VALUE_BYTES_MAX + 1)).await;
    connection.read_response().await.unwrap().assert_problem(413, "value-too-large");
    assert!(connection.closes_within(TEST_TIMEOUT).await, "the server must close without reading the body");
}

#[tokio::test]
async fn rejects_oversized_content_length_before_reading_body() {
    let server = TestServer::start_default().await;
    let mut connection = server.connect().await;
    connection.send(put_request_head("a", 1 << 40)).await;
    connection.read_response().await.unwrap().assert_problem(413, "value-too-large");
    assert_eq!(server.fake.call_count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn discards_rejected_body_and_keeps_connection_open() {
    let server = TestServer::start_default().await;
    let length = 8 * 1024 * 1024;
    let mut connection = server.connect().await;
    assert!(connection.send(put_request_head("a", length)).await);
    assert!(connection.send(vec![0; length]).await, "the server must read and discard the body");
    connection.read_response().await.unwrap().assert_problem(413, "value-too-large");
    connection.send(put_request_head("a", 5) + "hello").await;
    assert_eq!(connection.read_response().await.unwrap().status, 201, "the connection must stay open");
}

#[tokio::test]
async fn rejects_chunked_body_over_size_limit() {
    let server = TestServer::start_default().await;
    let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk = format!("4000\r\n{}\r\n", "z".repeat(0x4000));
    let mut connection = server.connect().await;
    connection.send(head.to_owned() + &chunk.repeat(5)).await;
    connection.read_response().await.unwrap().assert_problem(413, "value-too-large");
    let response = server.send_request(head.to_owned() + &chunk.repeat(4) + "0\r\n\r\n").await.unwrap();
    assert_eq!(response.status, 201);
    assert_eq!(server.fake.values(b"a"), [vec![b'z'; VALUE_BYTES_MAX]]);
    let response = server.send_request(head.to_owned() + "nonsense\r\n").await.unwrap();
    response.assert_problem(400, "bad-body");
}

#[tokio::test]
async fn rejects_oversized_targets_and_headers() {
    let server = TestServer::start_default().await;
    let get = |target: String, extra_headers: String| {
        format!("GET {target} HTTP/1.1\r\nHost: x\r\n{extra_headers}\r\n")
    };
    let long_target = "/v1/kv/".to_owned() + &"k".repeat(20_000);
    server.send_request(get(long_target, String::new())).await.unwrap().assert_problem(414, "uri-too-long");
    let headers = (0..40).map(|n| format!("x-{n}: {}\r\n", "y".repeat(1024))).collect();
    server
        .send_request(get("/v1/kv/a".into(), headers))
        .await
        .unwrap()
        .assert_problem(431, "headers-too-large");
    // Requests that exceed the HTTP parser's own limits get a status code without a problem document.
    let huge_target = "/v1/kv/".to_owned() + &"k".repeat(70_000);
    assert_eq!(server.send_request(get(huge_target, String::new())).await.unwrap().status, 414);
    let many_headers = (0..200).map(|n| format!("x-{n}: y\r\n")).collect();
    assert_eq!(server.send_request(get("/v1/kv/a".into(), many_headers)).await.unwrap().status, 431);
    let huge_header = format!("x: {}\r\n", "y".repeat(400 * 1024));
    assert_eq!(
        server
            .send_request(get("/v1/kv/a".into(), huge_header))
            .await
            .map_or(431, |response| response.status),
        431
    );
}

#[tokio::test]
async fn rejects_malformed_http_and_keeps_serving() {
    let server = TestServer::start_default().await;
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
        let status = server.send_request(bytes).await.map_or(400, |response| response.status);
        assert!((400..500).contains(&status), "{status} for {:?}", String::from_utf8_lossy(bytes));
    }
    for (target, status) in [("*", 204), ("http://x/v1/kvs", 404)] {
        let response =
            server.send_request(format!("OPTIONS {target} HTTP/1.1\r\nHost: x\r\n\r\n")).await.unwrap();
        assert_eq!(response.status, status, "{target}");
    }
    assert!(server.fake.is_empty());
    assert_eq!(server.send_request(put_request_head("a", 1) + "v").await.unwrap().status, 201);
}

#[tokio::test]
async fn disconnects_slow_senders() {
    let server = TestServer::start(
        RouterOptions { body_idle_timeout: Duration::from_millis(200), ..RouterOptions::default() },
        ServeOptions { header_timeout: Duration::from_millis(200), ..ServeOptions::default() },
    )
    .await;
    let mut silent = server.connect().await;
    let mut partial_head = server.connect().await;
    partial_head.send("PUT /v1/kv/a HTTP/1.1\r\nHost:").await;
    assert!(silent.closes_within(TEST_TIMEOUT).await && partial_head.closes_within(TEST_TIMEOUT).await);
    let mut stalled = server.connect().await;
    stalled.send(put_request_head("a", 5) + "hel").await;
    stalled.read_response().await.unwrap().assert_problem(408, "request-timeout");
    assert!(stalled.closes_within(TEST_TIMEOUT).await);
    let mut disconnected = server.connect().await;
    disconnected.send(put_request_head("a", 5) + "hel").await;
    drop(disconnected);
    assert!(server.fake.is_empty());
}

#[tokio::test]
async fn disconnects_client_that_does_not_read() {
    let options = ServeOptions { write_timeout: Duration::from_millis(300), ..ServeOptions::default() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    server.send_request(put_request_head("a", VALUE_BYTES_MAX) + &"v".repeat(VALUE_BYTES_MAX)).await.unwrap();
    let mut connection = server.connect().await;
    // The responses are far larger than the socket's buffers.
    let sending = connection.send("GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2_000));
    tokio::time::timeout(TEST_TIMEOUT, sending).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let served = server.fake.call_count.load(Ordering::SeqCst);
    assert!(connection.closes_within(TEST_TIMEOUT).await);
    assert_eq!(server.fake.call_count.load(Ordering::SeqCst), served, "further requests were served");
    assert!(served < 2_000);
}

#[tokio::test]
async fn shutdown_drains_requests_and_stops_accepting() {
    let server = TestServer::start_default().await;
    let mut idle = server.connect().await;
    let mut busy = server.connect().await;
    busy.send(put_request_head("a", 5).replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n")).await;
    assert_eq!(busy.read_response().await.unwrap().status, 100, "the request must be in progress");
    busy.send("hel").await;
    server.shutdown.send(()).unwrap();
    assert!(idle.closes_within(TEST_TIMEOUT).await);
    assert!(TcpStream::connect(server.address).await.is_err());
    busy.send("lo").await;
    assert_eq!(busy.read_response().await.unwrap().status, 201);
    assert_eq!(server.task.await.unwrap(), 0);
    assert!(busy.closes_within(TEST_TIMEOUT).await);
}

#[tokio::test]
async fn shutdown_aborts_requests_after_drain_timeout() {
    let options = ServeOptions { drain_timeout: Duration::from_millis(200), ..ServeOptions::default() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    server.fake.inject_failure(InjectedFailure::Hang);
    let mut stuck = server.connect().await;
    stuck.send(put_request_head("a", 1) + "v").await;
    let request_reached_service = async {
        while server.fake.call_count.load(Ordering::SeqCst) == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, request_reached_service).await.unwrap();
    let started_at = Instant::now();
    server.shutdown.send(()).unwrap();
    assert_eq!(server.task.await.unwrap(), 1);
    assert!(started_at.elapsed() < TEST_TIMEOUT);
    assert!(stuck.closes_within(TEST_TIMEOUT).await);
}

#[tokio::test]
async fn connections_over_limit_wait_for_free_slot() {
    let options = ServeOptions { connections_max: 1, ..without_eviction() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let mut first = server.connect().await;
    first.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(first.read_response().await.unwrap().status, 200);
    let mut second = server.connect().await;
    second.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(tokio::time::timeout(Duration::from_millis(200), second.read_response()).await.is_err());
    drop(first);
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, second.read_response()).await.unwrap().unwrap().status,
        200
    );
}

#[tokio::test]
async fn large_response_holds_memory_budget_until_read() {
    let options =
        RouterOptions { limits: RequestLimits::new(1_024, VALUE_BYTES_MAX), ..RouterOptions::default() };
    let server = TestServer::start(options, ServeOptions::default()).await;
    // The value is larger than the socket's buffers.
    server.fake.add_sibling(b"long", &vec![7; 64 << 20], None);
    let get = "GET /v1/kv/long HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut slow = server.connect().await;
    slow.send(get).await;
    let mut first_byte = [0; 1];
    slow.stream.peek(&mut first_byte).await.unwrap();
    server.send_request(get).await.unwrap().assert_problem(503, "overloaded");
    drop(slow);
    let started_at = Instant::now();
    while server.send_request(get).await.unwrap().status != 200 {
        assert!(started_at.elapsed() < TEST_TIMEOUT);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the address 127.0.0.2")]
async fn rejected_connections_do_not_block_other_addresses() {
    let options = ServeOptions { connections_max: 4, connections_per_address_max: 2, ..without_eviction() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let mut silent = Vec::new();
    for _ in 0..60 {
        silent.push(server.connect().await);
    }
    assert!(is_served(&mut connect_from("127.0.0.2", &server).await).await);
}

#[tokio::test]
async fn address_over_connection_limit_gets_503() {
    let options = ServeOptions { connections_per_address_max: 1, ..without_eviction() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let mut first = server.connect().await;
    first.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(first.read_response().await.unwrap().status, 200);
    let mut second = server.connect().await;
    second.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let rejection = second.read_response().await.unwrap();
    rejection.assert_problem(503, "overloaded");
    assert!(rejection.head.contains("retry-after: 1"), "{}", rejection.head);
    assert!(second.closes_within(TEST_TIMEOUT).await);
}

/// A browser's `EventSource` never reconnects after a 503, so it gets a retry event instead.
#[tokio::test]
async fn event_source_over_connection_limit_gets_retry_event() {
    let options = ServeOptions { connections_per_address_max: 1, ..without_eviction() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let mut first = server.connect().await;
    first.send("GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(first.read_response().await.unwrap().status, 200);
    for path in ["/v1/watch?prefix=a", "/v1/watch?prefix=b&initial=true"] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n");
        let mut second = server.connect().await;
        second.send(request).await;
        let response = second.read_response().await.unwrap();
        let events = String::from_utf8(response.body).unwrap();
        assert!(response.status == 200 && events.starts_with("retry: "), "{path}: {}{events}", response.head);
        assert!(events.contains("\"reason\":\"overloaded\""), "{path}: {events}");
        assert!(second.closes_within(TEST_TIMEOUT).await);
    }
    assert!(server.fake.state.lock().unwrap().watch_requests.is_empty());
}

#[tokio::test]
async fn full_server_evicts_longest_idle_connection() {
    let options = ServeOptions { connections_max: 3, ..ServeOptions::default() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let (mut first, mut second, mut third) =
        (server.connect().await, server.connect().await, server.connect().await);
    for connection in [&mut second, &mut third, &mut first] {
        assert!(is_served(connection).await);
    }
    assert!(is_served(&mut server.connect().await).await);
    assert!(second.closes_within(TEST_TIMEOUT).await);
    assert!(is_served(&mut first).await && is_served(&mut third).await);
}

#[tokio::test]
async fn uploads_streams_and_unread_responses_are_not_idle() {
    let options = ServeOptions { connections_max: 4, ..ServeOptions::default() };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let mut uploading = server.connect().await;
    uploading.send(put_request_head("a", 5).replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n")).await;
    assert_eq!(uploading.read_response().await.unwrap().status, 100);
    let mut watching = server.connect().await;
    watching.send("GET /dashboard/live HTTP/1.1\r\nHost: x\r\n\r\n").await;
    watching.read_head().await.unwrap();
    server.fake.add_sibling(b"long", &vec![7; 16 << 20], None);
    let mut reading = server.connect().await;
    reading.send("GET /v1/kv/long HTTP/1.1\r\nHost: x\r\n\r\n").await;
    reading.stream.peek(&mut [0]).await.unwrap();
    // This connection is the newest of the four, but it is the only one without a request in progress.
    let mut silent = server.connect().await;
    assert!(is_served(&mut server.connect().await).await);
    assert!(silent.closes_within(TEST_TIMEOUT).await);
    uploading.send("hello").await;
    assert_eq!(uploading.read_response().await.unwrap().status, 201);
    assert_eq!(reading.read_response().await.unwrap().body.len(), 16 << 20);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the address 127.0.0.2")]
async fn address_at_limit_evicts_its_own_idle_connection() {
    let options = ServeOptions {
        connections_per_address_max: 1,
        idle_time_before_eviction: Duration::ZERO,
        ..ServeOptions::default()
    };
    let server = TestServer::start(RouterOptions::default(), options).await;
    let (mut other_address, mut same_address) =
        (connect_from("127.0.0.2", &server).await, server.connect().await);
    assert!(is_served(&mut other_address).await && is_served(&mut same_address).await);
    assert!(is_served(&mut server.connect().await).await);
    assert!(same_address.closes_within(TEST_TIMEOUT).await);
    assert!(is_served(&mut other_address).await);
}

/// The client reads so slowly that draining the kernel's send buffer takes longer than the write timeout.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn slow_but_steady_reader_gets_whole_response() {
    let write_timeout = Duration::from_secs(6);
    let server = TestServer::start(
        RouterOptions::default(),
        ServeOptions { write_timeout, ..ServeOptions::default() },
    )
    .await;
    server.fake.add_sibling(b"long", &vec![7; 16 << 20], None);
    let socket = TcpSocket::new_v4().unwrap();
    // A segment on loopback has 64 KiB. The kernel counts a smaller window as closed, although data trickles through.
    socket.set_recv_buffer_size(128 * 1024).unwrap();
    let mut connection = RawConnection::from(socket.connect(server.address).await.unwrap());
    connection.send("GET /v1/kv/long HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    let (started_at, mut bytes_read) = (Instant::now(), 0);
    while started_at.elapsed() < write_timeout + Duration::from_secs(1) {
        bytes_read += connection.stream.read_exact(&mut [0; 10_000]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bytes_read += connection.stream.read_to_end(&mut Vec::new()).await.unwrap();
    assert!(bytes_read > 16 << 20, "{bytes_read}");
}

#[tokio::test]
async fn export_reader_may_pause_beyond_write_timeout() {
    let write_timeout = Duration::from_millis(300);
    let server = TestServer::start(
        RouterOptions::default(),
        ServeOptions { write_timeout, ..ServeOptions::default() },
    )
    .await;
    let mut connection = server.connect().await;
    connection.send("GET /v1/export?prefix=large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    connection.stream.peek(&mut [0]).await.unwrap();
    tokio::time::sleep(5 * write_timeout).await;
    let mut export = Vec::new();
    connection.stream.read_to_end(&mut export).await.unwrap();
    assert!(export.ends_with(b"rest\r\n0\r\n\r\n"), "cut off after {} bytes", export.len());
}
