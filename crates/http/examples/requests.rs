//! Sends requests directly to the router, backed by an in-memory service, to measure the cost of one request
//! without any socket overhead.
//!
//! ```text
//! cargo build --release -p mangrove-http --example requests
//! valgrind --tool=callgrind target/release/examples/requests get 1000
//! ```
//!
//! Run it again with a count of 11000. The difference between the two runs is the cost of 10,000 requests.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use test_support::fake::FakeService;
use tower::ServiceExt;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [method, count] = &args[..] else { panic!("usage: requests <get|put> <count>") };
    let router = http_api::router(
        Arc::new(FakeService::default()).unauthenticated_handle(),
        http_api::RouterOptions::default(),
    );
    let send = async |method: &str| {
        let request = Request::builder().method(method).uri("/v1/kv/some/key").header("host", "localhost");
        let request =
            request.body(if method == "PUT" { Body::from("value") } else { Body::empty() }).unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        assert!(response.status().is_success());
        to_bytes(response.into_body(), usize::MAX).await.unwrap();
    };
    send("PUT").await;
    for _ in 0..count.parse().unwrap() {
        send(&method.to_uppercase()).await;
    }
}
