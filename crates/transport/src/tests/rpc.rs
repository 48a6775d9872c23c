//! Tests of RPC connections.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::*;

/// Responds with the caller's ID and the request. `Seq(0)` means that the response need not wait for any
/// write to become durable. The handler closes the connection if the request is `end` or the caller is node
/// 9, which plays a non-member.
pub(super) fn echo(from: NodeId, request: &[u8]) -> Option<(Bytes, Seq)> {
    let response = format!("{} {}", from.0, String::from_utf8_lossy(request));
    (from != NodeId(9) && request != b"end").then(|| (response.into(), Seq(0)))
}

/// Sends a request, retrying until the RPC connection is established.
pub(super) async fn send_when_connected(
    caller: &TestNode,
    peer: u64,
    request: &'static str,
) -> oneshot::Receiver<RpcReply> {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(receiver) = caller.transport.send_rpc(NodeId(peer), request.into()) {
            return receiver;
        }
        assert!(Instant::now() < deadline, "timed out waiting for an RPC connection");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns whether the RPC connection to `peer` closes within `TEST_TIMEOUT`.
pub(super) async fn wait_for_rpc_disconnect(caller: &TestNode, peer: u64) -> bool {
    let disconnected = async {
        while caller.transport.send_rpc(NodeId(peer), "?".into()).is_some() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, disconnected).await.is_ok()
}

/// Waits for the response, even after a notice that it is late (`Pending`). Returns `None` if the RPC fails.
pub(super) async fn await_response(receiver: oneshot::Receiver<RpcReply>) -> Option<Bytes> {
    match timeout(TEST_TIMEOUT, receiver).await.expect("the RPC neither completed nor failed") {
        Ok(RpcReply::Response(response)) => Some(response),
        Ok(RpcReply::Pending(pending)) => {
            timeout(TEST_TIMEOUT, pending).await.expect("the RPC neither completed nor failed").ok()
        }
        Err(_) => None,
    }
}

/// Sends a request to node 2 and waits for the response.
async fn call(caller: &TestNode, request: &'static str) -> Option<Bytes> {
    await_response(send_when_connected(caller, 2, request).await).await
}

/// Starts two nodes. The second node handles RPCs with `echo`.
async fn start_pair() -> (TestNode, TestNode) {
    let (a, b) = (start_node(1).await, start_node(2).await);
    b.transport.set_rpc_handler(RpcHandler::new(echo));
    a.add_peer(2, &b);
    (a, b)
}

#[tokio::test]
async fn responses_arrive_in_order_on_one_connection() {
    let (a, b) = start_pair().await;
    assert!(a.transport.send_rpc(NodeId(3), "who?".into()).is_none(), "node 3 has no address");
    assert_eq!(call(&a, "first").await.unwrap(), "1 first");
    let receivers: Vec<_> =
        (0..400).map(|n| a.transport.send_rpc(NodeId(2), n.to_string().into()).unwrap()).collect();
    for (n, receiver) in receivers.into_iter().enumerate() {
        assert_eq!(await_response(receiver).await.unwrap(), format!("1 {n}"));
    }
    // Dropping a receiver must not cause later responses to be matched to the wrong requests.
    drop(send_when_connected(&a, 2, "dropped").await);
    assert_eq!(call(&a, "last").await.unwrap(), "1 last");
    assert_eq!((a.counters().dialed, b.counters().accepted), (1, 1));
}

#[tokio::test]
async fn response_waits_until_durable() {
    let (durable_sender, durable_watch) = watch::channel(0);
    let gate = DurabilityGate::new(move |seq| {
        let mut durable_watch = durable_watch.clone();
        async move {
            durable_watch
                .wait_for(|durable| Seq(*durable) >= seq)
                .await
                .map(drop)
                .map_err(|error| error.to_string())
        }
    });
    let (a, b) = (start_node(1).await, start_without_identity(any_port(), Limits::default(), gate).await);
    b.transport.set_identity(identity(2, 200)).unwrap();
    let next_seq = AtomicU64::new(0);
    b.transport.set_rpc_handler(RpcHandler::new(move |_, _| {
        let seq = next_seq.fetch_add(1, Ordering::SeqCst);
        Some((seq.to_string().into(), Seq(seq)))
    }));
    a.add_peer(2, &b);
    assert_eq!(call(&a, "?").await.unwrap(), "0");
    let (first, second) = (send_when_connected(&a, 2, "?").await, send_when_connected(&a, 2, "?").await);
    durable_sender.send_replace(1);
    assert_eq!(await_response(first).await.unwrap(), "1");
    let Ok(RpcReply::Pending(mut pending)) = timeout(TEST_TIMEOUT, second).await.unwrap() else {
        panic!("expected a pending reply, because sequence number 2 is not durable yet")
    };
    assert!(timeout(QUIET_PERIOD, &mut pending).await.is_err());
    durable_sender.send_replace(2);
    assert_eq!(timeout(TEST_TIMEOUT, pending).await.unwrap().unwrap(), "2");
}

#[tokio::test]
async fn disconnect_fails_pending_requests_and_client_reconnects() {
    let (a, b) = start_pair().await;
    assert_eq!(call(&a, "end").await, None);
    assert_eq!(call(&a, "again").await.unwrap(), "1 again");
    a.transport.close(NodeId(2));
    assert_eq!(call(&a, "and again").await.unwrap(), "1 and again");
    assert_eq!(a.counters().dialed, 3);
    b.transport.set_identity(identity(2, 201)).unwrap();
    // The new incarnation ID simulates a restart of `b`, which closes the connection. This request may be
    // lost, because `a` may not have noticed yet.
    let _ = call(&a, "lost").await;
    assert_eq!(call(&a, "restarted").await.unwrap(), "1 restarted");
    b.add_peer(1, &a);
    // Isolating `b` cuts it off from all peers, in both directions.
    b.transport.isolate(Some(TEST_TIMEOUT));
    assert!(b.transport.send_rpc(NodeId(1), "?".into()).is_none());
    assert!(wait_for_rpc_disconnect(&a, 2).await);
}

#[tokio::test]
async fn backs_off_from_peer_without_handler() {
    let (a, b) = (start_node(1).await, start_node(2).await);
    a.add_peer(2, &b);
    for _ in 0..50 {
        assert!(a.transport.send_rpc(NodeId(2), "?".into()).is_none());
        tokio::task::yield_now().await;
    }
    a.wait_for_counters(|counters| counters.dial_failures == 1).await;
    assert!(a.transport.send_rpc(NodeId(2), "?".into()).is_none());
    tokio::time::sleep(QUIET_PERIOD).await;
    assert_eq!(a.counters().dial_failures, 1);
}

#[tokio::test]
async fn non_member_or_oversized_request_closes_connection() {
    let (_a, b) = start_pair().await;
    let non_member = start_node(9).await;
    non_member.add_peer(2, &b);
    assert_eq!(call(&non_member, "?").await, None);
    assert_eq!(b.counters().bad_frame, 1);
    // Open an RPC connection by hand, as node 1 with transport version 1.
    let mut raw = RawPeer::connect(&b).await;
    raw.send_frame(&hello(1, 100).encode(ConnectionPurpose::Rpc, 1, 1).unwrap()).await;
    assert!(matches!(raw.read_response().await, Some(HandshakeResponse::Welcome { .. })));
    // Requests are limited to 2 KiB.
    raw.send_frame(&[1; 3 << 10]).await;
    raw.assert_closed().await;
}
