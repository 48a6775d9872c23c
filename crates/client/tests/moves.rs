//! Tests that a client leaves a node before any request to that node has failed.

use std::time::Duration;

use client::Client;
use http_api::{ClientDrain, RouterOptions, ServeOptions};
use tokio::time::{sleep, timeout};

use crate::support::log::Log;
use crate::support::manual::ManualServer;
use crate::support::{FakeNode, key, start_node, start_node_with};

const TIMEOUT: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3_600);

async fn start_draining_node() -> FakeNode {
    let client_drain = ClientDrain::new(HOUR);
    let router = RouterOptions { client_drain: client_drain.clone(), ..RouterOptions::default() };
    let serve = ServeOptions { client_drain: client_drain.clone(), ..ServeOptions::default() };
    tokio::spawn(async move { client_drain.run().await });
    start_node_with(router, serve).await
}

#[tokio::test]
async fn leaves_a_draining_node_without_a_failed_write() {
    let log = Log::capture();
    let draining = start_draining_node().await;
    let other = start_node().await;
    let client = Client::new([draining.address.to_string(), other.address.to_string()]).unwrap();
    let writes = async {
        while other.fake.is_empty() {
            client.put(&key("k"), "v").await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, writes).await.unwrap();
    assert_eq!(log.count(&format!("to http://{}", other.address)), 1);
}

#[tokio::test]
async fn requests_about_a_draining_node_stay_with_it() {
    let draining = start_draining_node().await;
    let other = start_node().await;
    let client = Client::new([draining.address.to_string(), other.address.to_string()]).unwrap();
    let client = client.next_after(HOUR);
    other.fake.state.lock().unwrap().drills_disabled = true;
    for _ in 0..10 {
        assert!(client.drills().await.unwrap().allowed);
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn leaves_a_silent_node_although_each_call_is_cancelled_before_the_hedge_delay() {
    let key = key("k");
    for is_write in [false, true] {
        let silent = ManualServer::start().await;
        let other = start_node().await;
        let client = Client::new([silent.address(), other.address.to_string()]).unwrap().next_after(HOUR);
        let call = async || {
            if is_write { client.put(&key, "v").await.map(drop) } else { client.get(&key).await.map(drop) }
        };
        let calls = async { while timeout(Duration::from_millis(200), call()).await.is_err() {} };
        timeout(TIMEOUT, calls).await.unwrap();
    }
}
