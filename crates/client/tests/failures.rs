//! Tests what an error says about the attempts of its request.

use std::sync::atomic::Ordering;
use std::time::Duration;

use client::{Client, ClientOptions, Error};
use tokio::join;

use crate::support::manual::{ManualServer, problem};
use crate::support::{key, start_node, unused_address};

fn client_without_retries(endpoints: &[&str]) -> Client {
    Client::with(endpoints, ClientOptions { retry_time_max: Duration::ZERO, ..ClientOptions::default() })
        .unwrap()
}

#[tokio::test]
async fn error_keeps_its_variant_and_gives_the_cause_at_each_endpoint() {
    let node = start_node().await;
    node.fake.not_ready.store(true, Ordering::SeqCst);
    let [unready, down, other] =
        [node.address, unused_address(), unused_address()].map(|address| address.to_string());
    let key = key("k");
    for endpoints in [[&*unready, &down], [&down, &unready]] {
        let error = client_without_retries(&endpoints).put(&key, "").await.unwrap_err();
        assert!(matches!(&error, Error::Problem(problem) if problem.slug() == "not-ready"), "{error}");
        let text = error.to_string();
        assert!(
            text.contains(&format!("{unready} responded")) && text.contains(&format!("{down} cannot be")),
            "{text}"
        );
    }
    let error = client_without_retries(&[&down, &other]).get(&key).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { sent: false, .. }) && !error.is_interruption(), "{error}");
    assert!([down, other].iter().all(|endpoint| error.to_string().contains(endpoint)), "{error}");
}

#[tokio::test]
async fn write_that_a_proxy_has_failed_is_neither_repeated_nor_refused() {
    let gateway_problem = r#"{"type":"about:blank","title":"t","status":503,"detail":"d"}"#;
    for (status, body) in [(502, ""), (503, ""), (504, ""), (503, gateway_problem), (408, gateway_problem)] {
        let (proxy, node) = (ManualServer::start().await, start_node().await);
        let down = unused_address().to_string();
        let endpoints = [down.clone(), proxy.address(), node.address.to_string()];
        let client = Client::new(endpoints).unwrap().next_after(Duration::from_secs(60));
        let responses = async {
            drop(proxy.respond(200, r#"{"healthy":true}"#).await);
            let mut write = proxy.accept().await;
            assert!(write.request.starts_with("PUT"), "{}", write.request);
            write
                .send(&format!("HTTP/1.1 {status} No\r\nretry-after: 0\r\nconnection: close\r\n\r\n{body}"))
                .await;
        };
        let key = key("k");
        let error = join!(client.put(&key, ""), responses).0.unwrap_err();
        assert!(matches!(error, Error::Decode { .. }), "{status}: {error}");
        assert!(node.fake.values(b"k").is_empty());
    }
}

#[tokio::test]
async fn read_is_retried_after_a_proxy_has_failed() {
    let proxy = ManualServer::start().await;
    let options = ClientOptions { retry_time_max: Duration::from_secs(60), ..ClientOptions::default() };
    let (client, key) = (Client::with([proxy.address()], options).unwrap(), key("k"));
    let responses = async {
        for status in [502, 503, 504, 200] {
            proxy.respond(status, "").await;
        }
    };
    join!(client.get(&key), responses).0.unwrap();
}

#[tokio::test]
async fn registration_is_not_refused_after_an_attempt_without_a_response() {
    for (status, slug) in [(503, "not-ready"), (403, "forbidden")] {
        let (first, second) = (ManualServer::start().await, ManualServer::start().await);
        let (client, key) = (client_without_retries(&[&first.address(), &second.address()]), key("k"));
        let responses = async {
            drop(first.accept().await);
            second.respond(status, &problem(slug)).await;
        };
        let error = join!(client.register(&key, "", Duration::from_secs(3_600)), responses).0.unwrap_err();
        assert!(matches!(error, Error::Unreachable { sent: true, .. }), "{error}");
        assert!(error.to_string().contains(&format!("({status})")), "{error}");
    }
}
