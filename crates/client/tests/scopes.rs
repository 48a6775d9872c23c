//! Tests that the refusal of a scoped follower is final only if no other endpoint may hold the key.

use std::time::Duration;

use client::{Client, ClientOptions, Error};

use crate::support::{FakeNode, key, start_node, unused_address};

async fn start_scoped_node() -> FakeNode {
    let node = start_node().await;
    node.fake.scope.set("flags/".parse().unwrap()).unwrap();
    node
}

#[tokio::test]
async fn requests_outside_a_scope_move_to_the_next_endpoint() {
    let scoped = start_scoped_node().await;
    let full = start_node().await;
    let connect = || Client::new([scoped.address.to_string(), full.address.to_string()]).unwrap();
    connect().put(&key("secret"), "v").await.unwrap();
    assert!(scoped.fake.is_empty());
    assert!(connect().get(&key("secret")).await.unwrap().value.is_some());
    assert!(connect().head(&key("secret")).await.unwrap().head.is_some());
}

#[tokio::test]
async fn outage_of_the_other_endpoint_is_reported_as_an_outage() {
    let scoped = start_scoped_node().await.address.to_string();
    let down = unused_address().to_string();
    let options = ClientOptions { retry_time_max: Duration::ZERO, ..ClientOptions::default() };
    for endpoints in [[&scoped, &down], [&down, &scoped]] {
        let result = Client::with(endpoints, options.clone()).unwrap().get(&key("secret")).await;
        assert!(matches!(result, Err(Error::Unreachable { .. })), "{result:?}");
    }
    let result = Client::new([scoped]).unwrap().get(&key("secret")).await;
    assert!(
        matches!(&result, Err(Error::Problem(problem)) if problem.slug() == "outside-scope"),
        "{result:?}"
    );
}
