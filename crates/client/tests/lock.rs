//! Tests how a lock deals with lost responses, old nodes and its own loss. The system tests cover contention.

use std::time::Duration;

use client::{Client, Error, Lock, LockError, LockOptions};
use test_support::fake::{FENCE, InjectedFailure};
use tokio::join;

use crate::support::manual::{Exchange, ManualServer, problem, wait_until};
use crate::support::{key, start_node};

const HOUR: Duration = Duration::from_hours(1);

async fn try_lock(address: String) -> Result<Lock, LockError> {
    Client::new([address]).unwrap().lock_with(&key("k"), LockOptions::new(HOUR).wait(Duration::ZERO)).await
}

/// Accepts the next request, which must contain all of `parts`.
async fn expect(server: &ManualServer, parts: &[&str]) -> Exchange {
    let exchange = server.accept().await;
    assert!(parts.iter().all(|part| exchange.request.contains(part)), "{}", exchange.request);
    exchange
}

#[tokio::test]
async fn recognises_its_own_value_after_an_unknown_outcome() {
    for loses_response in [false, true] {
        let server = ManualServer::start().await;
        let node = async {
            let create = expect(&server, &["PUT", "w=quorum", "if-none-match: *"]).await;
            let value = create.request.split_once("\r\n\r\n").unwrap().1.to_owned();
            if loses_response {
                drop(create);
            } else {
                create.respond(503, &problem("outcome-unknown")).await;
            }
            expect(&server, &["GET", "r=linearizable"]).await.respond(200, &value).await;
            let mut renewal = expect(&server, &["PUT", "if-match: \"e\"", &value]).await;
            renewal
                .send("HTTP/1.1 204 OK\r\nconnection: close\r\netag: \"f\"\r\nmangrove-fence: 7\r\n\r\n")
                .await;
            // A failed condition may mean that a renewal has overtaken the release.
            let release = expect(&server, &["DELETE", "w=quorum", "if-match: \"f\""]).await;
            release.respond(412, &problem("condition-failed")).await;
            expect(&server, &["GET", "r=linearizable"]).await.respond(200, &value).await;
            expect(&server, &["DELETE", "if-match: \"e\""]).await.respond(204, "").await;
        };
        let program = async {
            let lock = try_lock(server.address()).await.unwrap();
            assert_eq!(lock.fence(), 7);
            lock.release().await.unwrap();
        };
        join!(node, program);
    }
}

#[tokio::test]
async fn refuses_a_grant_without_a_fence() {
    let server = ManualServer::start().await;
    let node = async {
        server.respond(201, "").await;
        expect(&server, &["DELETE", "if-match: \"e\""]).await.respond(204, "").await;
    };
    let ((), result) = join!(node, try_lock(server.address()));
    assert!(matches!(result, Err(LockError::Unsupported)), "{result:?}");
}

/// A paused node would take the lock again when it resumes, even after the release.
#[tokio::test]
async fn is_not_requested_from_a_silent_node() {
    let silent = ManualServer::start().await;
    let node = start_node().await;
    let client = Client::new([silent.address(), node.address.to_string()]).unwrap();
    let key = key("k");
    let (lock, _probe) = join!(client.lock(&key, HOUR), expect(&silent, &["GET "]));
    lock.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn is_exclusive_until_it_is_dropped() {
    let node = start_node().await;
    let client = Client::new([node.address.to_string()]).unwrap();
    let result = client.lock(&key("k"), Duration::ZERO).await;
    assert!(matches!(result, Err(LockError::Request(Error::BadRequest { .. }))), "{result:?}");
    let lock = client.lock_with(&key("k"), LockOptions::new(HOUR).holder("ada")).await.unwrap();
    assert_eq!(lock.fence(), FENCE);
    let result = try_lock(node.address.to_string()).await;
    assert!(matches!(&result, Err(LockError::Held { holder }) if holder.starts_with("ada ")), "{result:?}");
    drop(lock);
    wait_until(|| node.fake.values(b"k").is_empty()).await;
}

#[tokio::test]
async fn is_lost_before_it_expires_if_no_node_responds() {
    let node = start_node().await;
    let lock = try_lock(node.address.to_string()).await.unwrap();
    node.fake.inject_failure(InjectedFailure::Hang);
    tokio::time::pause();
    assert!(matches!(lock.lost().await, LockError::NotRenewed { .. }));
    let margin = lock.expires_at() - tokio::time::Instant::now().into_std();
    assert!(margin > HOUR / 5, "{margin:?}");
    assert!(matches!(lock.release().await, Err(LockError::NotRenewed { .. })));
}
