//! Tests how a watch reconnects and resumes, against a server with scripted responses.

use client::{Change, Client, Error, Notification, WatchEvent, WatchOptions};
use futures_util::{StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

const SSE_RESPONSE_HEAD: &str =
    "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n";
const PUT_EVENT_DATA: &str = r#"{"key":"a%20b","size":2,"etag":"e","content_type":null,"dot":"1.0@01","time":null,"siblings":1,"expires":null,"value":"b24=","later":1}"#;

/// Starts a server that sends the next of `responses` on each connection and then closes it. Returns its
/// address and a channel of the raw requests.
async fn start_scripted_server(responses: Vec<String>) -> (String, mpsc::UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (request_tx, request_rx) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        for response in responses {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                stream.read_buf(&mut request).await.unwrap();
            }
            request_tx.send(String::from_utf8(request).unwrap()).unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    (address, request_rx)
}

fn last_event_id(request: &str) -> Option<&str> {
    request.lines().find_map(|line| line.strip_prefix("last-event-id: "))
}

fn expect_event(notification: Notification) -> WatchEvent {
    let Notification::Event(event) = notification else { panic!("{notification:?}") };
    event
}

#[tokio::test]
async fn resumes_from_last_event_id_and_ends_on_malformed_event() {
    let not_ready = r#"{"type":"urn:mangrove:problem:not-ready","title":"t","status":503,"detail":"d"}"#;
    let (address, mut requests) = start_scripted_server(vec![
        format!("{SSE_RESPONSE_HEAD}: beat\nid: l-1\n\nevent: put\nid: l-2\ndata: {PUT_EVENT_DATA}\n\nevent: delete\nid: l-3\nda"),
        format!(
            "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\r\n{not_ready}",
            not_ready.len()
        ),
        format!(
            "{SSE_RESPONSE_HEAD}retry: 2000\nevent: of-a-later-version\ndata: 1\n\nevent: reset\nid: m-7\ndata: {{\"reason\":\"other-life\"}}\n\n\
             event: cut\ndata: {{\"reason\":\"too-slow\",\"detail\":\"Read faster.\"}}\n\n"
        ),
        format!("{SSE_RESPONSE_HEAD}event: put\nid: m-8\ndata: {{}}\n\n"),
    ])
    .await;
    let client = Client::new([&address]).unwrap();
    let options = WatchOptions { values: true, after: Some("k-9".into()), ..WatchOptions::default() };
    let mut events = client.watch(b"a b/&", options).await.unwrap().map_ok(expect_event);
    let first_request = requests.recv().await.unwrap();
    assert!(
        first_request.starts_with("GET /v1/watch?values=true&prefix=a%20b/%26 HTTP/1.1\r\n"),
        "{first_request}"
    );
    assert_eq!(last_event_id(&first_request), Some("k-9"));

    let put = events.next().await.unwrap().unwrap();
    let Change::Put { listed, value } = put.change else { panic!("{put:?}") };
    assert_eq!((put.id.as_deref(), listed.key.as_bytes()), (Some("l-2"), &b"a b"[..]));
    assert_eq!((listed.size, value.as_deref()), (2, Some(&b"on"[..])));
    // The connection closes in the middle of an event, so the client must resume from the last complete
    // event.
    assert!(matches!(events.next().await.unwrap().unwrap().change, Change::Disconnected { .. }));
    let reset = events.next().await.unwrap().unwrap();
    assert_eq!(
        (reset.id.as_deref(), reset.change),
        (Some("m-7"), Change::Reset { reason: "other-life".into() })
    );
    assert_eq!(last_event_id(&requests.recv().await.unwrap()), Some("l-2"));
    assert_eq!(last_event_id(&requests.recv().await.unwrap()), Some("l-2"));
    let disconnect = events.next().await.unwrap().unwrap();
    assert_eq!(
        (disconnect.id, disconnect.change),
        (None, Change::Disconnected { reason: "Read faster.".into() })
    );
    let error = events.next().await.unwrap().unwrap_err();
    assert!(matches!(&error, Error::Decode { reason, .. } if reason.contains("key")), "{error:?}");
    assert_eq!(last_event_id(&requests.recv().await.unwrap()), Some("m-7"));
    assert!(events.next().await.is_none());
}

#[tokio::test]
async fn watch_fails_immediately_if_it_cannot_start() {
    let unused_address = test_support::ports::unused_address().to_string();
    let client = Client::new([&unused_address]).unwrap();
    let error = client.watch(b"", WatchOptions::default()).await.err().unwrap();
    assert!(matches!(error, Error::Unreachable { sent: false, .. }), "{error:?}");
    let (address, _requests) = start_scripted_server(vec![SSE_RESPONSE_HEAD.to_owned()]).await;
    let invalid_options = WatchOptions { after: Some("a\nb".into()), ..WatchOptions::default() };
    let error = Client::new([&address]).unwrap().watch(b"", invalid_options).await.err().unwrap();
    assert!(matches!(error, Error::BadRequest { .. }), "{error:?}");
}

#[tokio::test]
async fn backs_off_from_a_node_that_closes_each_watch_at_once() {
    let (address, _requests) =
        start_scripted_server(vec![format!("{SSE_RESPONSE_HEAD}id: l-1\n\n"); 5]).await;
    let started_at = std::time::Instant::now();
    let events = Client::new([&address]).unwrap().watch(b"", WatchOptions::default()).await.unwrap();
    assert_eq!(events.take(5).count().await, 5);
    assert!(started_at.elapsed().as_millis() >= 50 + 100 + 200 + 400);
}

#[tokio::test]
async fn staleness_includes_the_time_that_an_event_waits_for_its_reader() {
    let heartbeat = "event: heartbeat\ndata: {\"staleness_ms\":7000,\"stale\":false,\"elapsed_ms\":0}\n\n";
    let (address, _requests) =
        start_scripted_server(vec![[SSE_RESPONSE_HEAD, heartbeat, heartbeat].concat()]).await;
    let client = Client::new([&address]).unwrap();
    let mut events = client.watch(b"", WatchOptions::default()).await.unwrap();
    for staleness_min in [7_290, 7_590] {
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        let event = events.next().await.unwrap().unwrap();
        let Notification::Heartbeat { freshness, .. } = event else { panic!("{event:?}") };
        assert!(freshness.staleness_ms > Some(staleness_min), "{freshness:?}");
    }
}
