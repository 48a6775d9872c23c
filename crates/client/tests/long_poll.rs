//! Tests waiting reads behind a proxy with a timeout.

use std::time::Duration;

use client::Client;

use crate::support::key;
use crate::support::manual::ManualServer;

#[tokio::test]
async fn waits_in_shorter_steps_after_a_proxy_has_cut_a_wait() {
    let (proxy, key) = (ManualServer::start().await, key("k"));
    let client = Client::new([proxy.address()]).unwrap();
    let responses = async {
        let wait = proxy.accept().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        wait.respond(504, "upstream request timeout").await;
        proxy.respond(304, "").await;
        proxy.respond(304, "").await;
        proxy.respond(200, "new").await.request
    };
    let (read, request) =
        tokio::join!(client.get_changed(&key, Some("old"), Duration::from_secs(600)), responses);
    assert_eq!(read.unwrap().unwrap().value.unwrap().bytes, "new");
    let wait_ms: u32 = request.split(['=', 'm']).nth(1).unwrap().parse().unwrap();
    assert!((1_000..60_000).contains(&wait_ms), "{request}");
}

#[tokio::test]
async fn wait_for_followers_continues_after_a_proxy_has_cut_it() {
    let (proxy, filter) = (ManualServer::start().await, client::RosterFilter::default());
    let client = Client::new([proxy.address()]).unwrap();
    let second_request = async {
        let wait = proxy.accept().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        wait.respond(504, "upstream request timeout").await;
        proxy.accept().await.request
    };
    let request = tokio::select! {
        result = client.wait_for_followers(&filter, Duration::from_secs(600), false) => panic!("{result:?}"),
        request = second_request => request,
    };
    let wait_ms: u32 = request.split_once("timeout=").unwrap().1.split_once("ms").unwrap().0.parse().unwrap();
    assert!((1_000..60_000).contains(&wait_ms), "{request}");
}
