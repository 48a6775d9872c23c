//! Tests the renewals of a registration.

use std::sync::atomic::Ordering;
use std::time::Duration;

use client::Client;
use test_support::fake::InjectedFailure;
use tokio::join;

use crate::support::manual::{ManualServer, wait_until};
use crate::support::{key, start_node};

const TTL: Duration = Duration::from_millis(600);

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

#[tokio::test]
async fn deletes_with_the_last_context_and_then_any_remaining_sibling() {
    let (server, key) = (ManualServer::start().await, key("k"));
    let client = Client::new([server.address()]).unwrap();
    let stored = |context: &str| {
        format!("HTTP/1.1 204 OK\r\nconnection: close\r\netag: \"e\"\r\nmangrove-context: {context}\r\n\r\n")
    };
    let first_write = async { server.accept().await.send(&stored("first")).await };
    let registration = join!(client.register(&key, "", TTL), first_write).0.unwrap();
    let mut renewal = server.accept().await;
    let deletes = async {
        renewal.send(&stored("last")).await;
        let request = server.respond(204, "").await.request;
        assert!(request.starts_with("DELETE") && request.contains("mangrove-context: last"), "{request}");
        let request = server.respond(204, "").await.request;
        assert!(request.starts_with("DELETE") && !request.contains("mangrove-context"), "{request}");
    };
    join!(registration.close(), deletes).0.unwrap();
}
