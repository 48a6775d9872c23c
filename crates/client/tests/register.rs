//! Tests the renewals of a registration.

use std::sync::atomic::Ordering;
use std::time::Duration;

use client::Client;
use test_support::fake::InjectedFailure;

use crate::support::manual::wait_until;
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
