//! Tests the renewals and updates of a registration, and processes that register the same key.

use std::sync::atomic::Ordering;
use std::time::Duration;

use client::{Client, Error, RegisterOptions, Registration};
use test_support::fake::{InjectedFailure, VALUE_BYTES_MAX};
use tokio::io::{copy, copy_bidirectional};
use tokio::join;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::support::log::Log;
use crate::support::manual::{Exchange, ManualServer, problem, wait_until};
use crate::support::{FakeNode, key, start_node};

const TTL: Duration = Duration::from_millis(600);
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn renews_after_failures_and_deletes_when_closed() {
    let (node, key) = (start_node().await, key("services/a"));
    let client = Client::new([node.address.to_string()]).unwrap();
    assert!(client.register(&key, "address", Duration::ZERO).await.is_err());
    let registration = client.register(&key, "address", TTL).await.unwrap();
    assert!(client.get(&key).await.unwrap().value.unwrap().expires.is_some());
    node.fake.not_ready.store(true, Ordering::SeqCst);
    wait_until(|| registration.last_error().is_some()).await;
    node.fake.not_ready.store(false, Ordering::SeqCst);
    wait_until(|| registration.last_error().is_none()).await;
    registration.close().await.unwrap();
    tokio::time::sleep(TTL).await;
    assert!(node.fake.values(b"services/a").is_empty());
}

#[tokio::test]
async fn renews_elsewhere_if_its_node_hangs() {
    let (first, second) = (start_node().await, start_node().await);
    let client = Client::new([first.address.to_string(), second.address.to_string()]).unwrap();
    let _registration = client.register(&key("k"), "address", TTL).await.unwrap();
    first.fake.inject_failure(InjectedFailure::Hang);
    wait_until(|| second.fake.values(b"k") == [b"address"]).await;
}

/// The original is still waiting when its copies arrive, so the renewal has not lost the time of a timeout.
#[tokio::test]
async fn sends_a_write_again_while_a_balancer_holds_it_at_a_silent_node() {
    let balancer = ManualServer::start().await;
    let (client, key) = (Client::new([balancer.address()]).unwrap(), key("k"));
    let writes = async {
        let silent = [balancer.accept().await, balancer.accept().await];
        assert_eq!(confirm(balancer.accept().await, "third").await, silent[0].request);
        silent
    };
    drop(join!(client.register(&key, "", Duration::from_secs(6)), writes).0.unwrap());
}

#[tokio::test]
async fn update_is_stored_at_once_and_a_rejected_one_keeps_the_value() {
    let node = start_node().await;
    let client = Client::new([node.address.to_string()]).unwrap();
    let key = key("k");
    let registration = client.register(&key, "starting", TTL).await.unwrap();
    registration.update("ready").await.unwrap();
    assert_eq!(node.fake.values(b"k"), [b"ready"]);
    let error = registration.update(vec![0; VALUE_BYTES_MAX + 1]).await.unwrap_err();
    assert!(matches!(&error, Error::Problem(problem) if problem.slug() == "value-too-large"), "{error}");
    client.delete(&key, None).await.unwrap();
    wait_until(|| node.fake.values(b"k") == [b"ready"]).await;
}

#[tokio::test]
async fn starts_and_is_updated_during_an_outage() {
    let log = Log::capture();
    let node = start_node().await;
    let client = Client::new([node.address.to_string()]).unwrap();
    let key = key("k");
    client.register_with(&key, "", RegisterOptions::new(Duration::ZERO).start_offline()).await.unwrap_err();
    node.fake.not_ready.store(true, Ordering::SeqCst);
    let options = RegisterOptions::new(HOUR).start_offline();
    let registration = client.register_with(&key, "starting", options).await.unwrap();
    registration.update("ready").await.unwrap();
    assert!(registration.last_error().is_some());
    node.fake.not_ready.store(false, Ordering::SeqCst);
    wait_until(|| registration.last_error().is_none()).await;
    assert_eq!(node.fake.values(b"k"), [b"ready"]);
    assert_eq!((log.count("the registration of k has failed"), log.count("works again")), (1, 1));
}

#[tokio::test]
async fn has_an_error_once_its_value_has_expired() {
    let node = start_node().await;
    let client = Client::new([node.address.to_string()]).unwrap();
    let registration = client.register(&key("k"), "", TTL).await.unwrap();
    // This blocks the runtime, and with it the renewals.
    std::thread::sleep(TTL);
    assert!(registration.last_error().unwrap().to_string().contains("no renewal has succeeded"));
    wait_until(|| registration.last_error().is_none()).await;
}

#[tokio::test]
async fn closing_spares_the_value_of_a_later_process() {
    let node = start_node().await;
    let client = Client::new([node.address.to_string()]).unwrap();
    let old = client.register(&key("k"), "old", HOUR).await.unwrap();
    let new = client.register(&key("k"), "new", HOUR).await.unwrap();
    old.close().await.unwrap();
    assert_eq!(node.fake.values(b"k"), [b"new"]);
    new.close().await.unwrap();
    assert!(node.fake.values(b"k").is_empty());
}

/// Confirms a write with `name` as its entity tag and context token, and returns the request.
async fn confirm(mut exchange: Exchange, name: &str) -> String {
    let headers = format!("connection: close\r\netag: \"{name}\"\r\nmangrove-context: {name}");
    exchange.send(&format!("HTTP/1.1 204 OK\r\n{headers}\r\n\r\n")).await;
    exchange.request
}

/// Registers a key that another process holds, and returns the request for the watch too.
async fn register_shared_key(server: &ManualServer) -> (Registration, Exchange) {
    let client = Client::new([server.address()]).unwrap();
    let key = key("k");
    let writes = async {
        assert!(server.respond(412, &problem("condition-failed")).await.request.contains("if-none-match: *"));
        confirm(server.accept().await, "first").await;
    };
    let registration = join!(client.register(&key, "", HOUR), writes).0.unwrap();
    (registration, server.accept().await)
}

fn put_event(key: &str, content_type: &str) -> String {
    let fields = r#""size":0,"etag":"e","dot":"d","siblings":1"#;
    format!("event: put\ndata: {{\"key\":\"{key}\",\"content_type\":\"{content_type}\",{fields}}}\n\n")
}

#[tokio::test]
async fn replaces_the_siblings_that_a_conditional_write_keeps() {
    let server = ManualServer::start().await;
    let (client, key) = (Client::new([server.address()]).unwrap(), key("k"));
    let writes = async {
        let response = "HTTP/1.1 204 OK\r\nconnection: close\r\netag: \"e\"\r\nmangrove-siblings: 2\r\n\r\n";
        server.accept().await.send(response).await;
        let repeated = confirm(server.accept().await, "only").await;
        assert!(repeated.starts_with("PUT") && !repeated.contains("-match:"), "{repeated}");
    };
    drop(join!(client.register(&key, "", HOUR), writes).0.unwrap());
}

#[tokio::test]
async fn marks_a_shared_value_before_it_deletes_only_that_value() {
    let server = ManualServer::start().await;
    let (registration, _watch) = register_shared_key(&server).await;
    let writes = async {
        let mark = confirm(server.accept().await, "marked").await;
        assert!(mark.contains("; registration=closing") && mark.contains("if-match: \"first\""), "{mark}");
        let delete = server.respond(204, "").await.request;
        assert!(delete.starts_with("DELETE") && delete.contains("mangrove-context: marked"), "{delete}");
    };
    join!(registration.close(), writes).0.unwrap();
}

#[tokio::test]
async fn takes_the_key_over_as_soon_as_it_is_missing_marked_or_deleted() {
    let server = ManualServer::start().await;
    let (_registration, watch) = register_shared_key(&server).await;
    let mut watch = watch.respond(200, "").await;
    let closing = "text/plain; registration=closing";
    for events in [
        "event: reset\ndata: {\"reason\":\"initial\"}\n\nevent: synced\ndata: {\"stale\":false}\n\n",
        &put_event("k", closing),
        "event: delete\ndata: {\"key\":\"k\"}\n\n",
    ] {
        watch.send(events).await;
        assert!(confirm(server.accept().await, "renewed").await.starts_with("PUT"));
    }
    watch.send(&(put_event("k", "text/plain") + &put_event("k2", closing))).await;
    assert!(timeout(Duration::from_millis(200), server.accept()).await.is_err());
}

#[tokio::test]
async fn leaves_a_shared_key_alone_if_it_may_not_watch() {
    let log = Log::capture();
    let server = ManualServer::start().await;
    let (registration, watch) = register_shared_key(&server).await;
    watch.respond(403, &problem("forbidden")).await;
    wait_until(|| log.count("cannot watch its key") == 1).await;
    // The server answers nothing more, so any request would fail.
    registration.close().await.unwrap();
}

#[tokio::test]
async fn closing_waits_for_a_write_in_flight_and_deletes_with_its_context() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let key = key("k");
    let first_write = async { confirm(server.accept().await, "first").await };
    let registration = join!(client.register(&key, "", HOUR), first_write).0.unwrap();
    server.respond(403, &problem("forbidden")).await;
    let update = tokio::select! {
        result = registration.update("") => panic!("{result:?}"),
        update = server.accept() => update,
    };
    let responses = async {
        confirm(update, "last").await;
        let delete = server.respond(204, "").await.request;
        assert!(delete.starts_with("DELETE") && delete.contains("mangrove-context: last"), "{delete}");
    };
    join!(registration.close(), responses).0.unwrap();
}

#[tokio::test]
async fn only_the_first_registrations_of_a_client_hold_a_watch() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let key = key("k");
    let mut open = Vec::new();
    for count in 1..=17 {
        let write = async { confirm(server.accept().await, "first").await };
        let registration = join!(client.register(&key, "", HOUR), write).0.unwrap();
        let watch = if count <= 16 { Some(server.accept().await) } else { None };
        open.push((registration, watch));
    }
    assert!(timeout(Duration::from_millis(200), server.accept()).await.is_err());
}

/// Starts a proxy that passes every request to the node, but never returns a response on a connection whose first request
/// contains `pattern`.
async fn start_lossy_proxy(node: &FakeNode, pattern: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let target = node.address;
    tokio::spawn(async move {
        while let Ok((mut inbound, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut outbound = TcpStream::connect(target).await?;
                let mut start = [0; 1024];
                let length = inbound.peek(&mut start).await?;
                if String::from_utf8_lossy(&start[..length]).contains(pattern) {
                    copy(&mut inbound, &mut outbound).await.map(drop)
                } else {
                    copy_bidirectional(&mut inbound, &mut outbound).await.map(drop)
                }
            });
        }
    });
    address.to_string()
}

/// Registers `k`, and closes the registration before any write is confirmed. `meanwhile` runs while the renewals cannot.
async fn close_after_lost_first_write(node: &FakeNode, meanwhile: impl FnOnce()) {
    let client = Client::new([start_lossy_proxy(node, "if-none-match").await]).unwrap();
    let options = RegisterOptions::new(Duration::from_secs(6)).start_offline();
    let registration = client.register_with(&key("k"), "own", options).await.unwrap();
    assert!(registration.last_error().is_some());
    assert_eq!(node.fake.values(b"k"), [b"own"]);
    meanwhile();
    registration.close().await.unwrap();
}

#[tokio::test]
async fn closing_removes_an_unconfirmed_first_write() {
    let node = start_node().await;
    close_after_lost_first_write(&node, || {}).await;
    assert!(node.fake.values(b"k").is_empty());
}

#[tokio::test]
async fn closing_after_an_unconfirmed_write_spares_another_value() {
    let node = start_node().await;
    close_after_lost_first_write(&node, || node.fake.add_sibling(b"k", b"other", None)).await;
    assert!(node.fake.values(b"k").contains(&b"other".to_vec()));
}

#[tokio::test]
async fn closing_hands_over_the_duplicate_of_a_hedged_update() {
    let first = ManualServer::start().await;
    let second = ManualServer::start().await;
    let client =
        Client::new([first.address(), second.address()]).unwrap().next_after(Duration::from_millis(500));
    let key = key("k");
    // Unlike `confirm`, this does not announce that the connection closes, which would cause probes.
    let reply = async |mut exchange: Exchange, name: &str, body: &str| {
        exchange
            .send(&format!("HTTP/1.0 200 OK\r\netag: \"{name}\"\r\nmangrove-context: {name}\r\n\r\n{body}"))
            .await;
        exchange.request
    };
    let first_write = async { reply(first.accept().await, "first", "").await };
    let registration = join!(client.register(&key, "", HOUR), first_write).0.unwrap();
    let mut watch = first.accept().await;
    watch.send("HTTP/1.0 200 OK\r\n\r\n").await;
    let hedged_write = async { reply(second.accept().await, "second", "").await };
    join!(registration.update("new"), hedged_write).0.unwrap();

    let responses = async {
        let delete = reply(second.accept().await, "deleted", "").await;
        assert!(delete.starts_with("DELETE") && delete.contains("mangrove-context: second"), "{delete}");
        let siblings = r#"{"key":"k","siblings":[{"value":"bmV3","etag":"duplicate","dot":"d"}]}"#;
        assert!(reply(second.accept().await, "read", siblings).await.contains("siblings=true"));
        let mark = reply(second.accept().await, "marked", "").await;
        assert!(
            mark.contains("; registration=closing") && mark.contains("if-match: \"duplicate\""),
            "{mark}"
        );
        let delete = reply(second.accept().await, "deleted", "").await;
        assert!(delete.starts_with("DELETE") && delete.contains("mangrove-context: marked"), "{delete}");
    };
    join!(registration.close(), responses).0.unwrap();
}
