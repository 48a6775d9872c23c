//! Tests of requests to join a cluster, which a *joiner* sends to a *seed* node, and of their errors.

use super::*;

impl TestNode {
    async fn next_join_request(&mut self) -> (Bytes, JoinReply) {
        loop {
            if let TransportEvent::JoinRequest { request, reply, .. } = self.next_event().await {
                return (request, reply);
            }
        }
    }
}

#[tokio::test]
async fn join_succeeds_before_node_identity_is_set() {
    let mut seed = start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    let joiner = start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    let address = format!("localhost:{}", seed.transport.local_address().port());
    let responding = async {
        let (request, reply) = seed.next_join_request().await;
        assert_eq!(request, "may I?");
        reply.send(vec![5; 1 << 20].into());
    };
    let (result, ()) = tokio::join!(joiner.transport.join(&address, "may I?".into()), responding);
    assert_eq!(result.unwrap().len(), 1 << 20);
    assert_eq!(seed.counters().joins, 1);
}

#[tokio::test]
async fn dropped_or_unanswered_join_request_is_refused() {
    let limits = Limits { join_timeout: Duration::from_millis(400), ..Limits::default() };
    let mut seed = start_node_with(1, limits).await;
    let joiner = start_node(2).await;
    let address = seed.address();
    let dropping = async { drop(seed.next_join_request().await) };
    let (result, ()) = tokio::join!(joiner.transport.join(&address, "x".into()), dropping);
    assert!(
        matches!(&result, Err(JoinError::Refused { refusal, .. }) if refusal.code == RefusalCode::NotReady)
    );
    let never_replying = async { seed.next_join_request().await };
    let (result, (_, reply)) = tokio::join!(joiner.transport.join(&address, "x".into()), never_replying);
    assert!(reply.is_abandoned());
    assert!(matches!(&result, Err(JoinError::Refused { .. })), "{result:?}");
}

#[tokio::test]
async fn pending_reply_is_abandoned_when_joiner_disconnects() {
    let (mut seed, joiner) = (start_node(1).await, start_node(2).await);
    let address = seed.address();
    let join_task = tokio::spawn(async move { joiner.transport.join(&address, "x".into()).await });
    let (_, reply) = seed.next_join_request().await;
    assert!(!reply.is_abandoned());
    join_task.abort();
    timeout(TEST_TIMEOUT, async {
        while !reply.is_abandoned() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn pending_join_requests_do_not_count_as_unfinished_handshakes() {
    let limits = Limits { handshakes_per_address_max: 1, ..Limits::default() };
    let (mut seed, joiner) = (start_node_with(1, limits).await, start_node(2).await);
    let mut pending = Vec::new();
    for _ in 0..2 {
        let (transport, address) = (joiner.transport.clone(), seed.address());
        let join = tokio::spawn(async move { transport.join(&address, "x".into()).await });
        pending.push((join, seed.next_join_request().await.1));
    }
    for (join, reply) in pending {
        reply.send("yes".into());
        assert_eq!(join.await.unwrap().unwrap(), "yes");
    }
}

#[tokio::test]
async fn join_errors_identify_the_cause() {
    let joiner = start_node(1).await;
    let stopped = start_node(2).await;
    let address = stopped.address();
    stopped.transport.shutdown(TEST_TIMEOUT).await;
    drop(stopped);
    let result = joiner.transport.join(&address, "x".into()).await;
    assert!(matches!(result, Err(JoinError::Unreachable { .. })), "{result:?}");
    let result = joiner.transport.join("no-such-host.invalid:7711", "x".into()).await;
    assert!(matches!(result, Err(JoinError::Resolve { .. })), "{result:?}");
    let result = joiner.transport.join("no port", "x".into()).await;
    assert!(matches!(result, Err(JoinError::Resolve { .. })), "{result:?}");
    let too_long = vec![0; Limits::default().join_request_bytes_max + 1];
    let result = joiner.transport.join(&address, too_long.into()).await;
    assert!(matches!(result, Err(JoinError::TooLong { .. })), "{result:?}");
}

#[tokio::test]
async fn joining_a_non_mangrove_server_fails_with_bad_response() {
    let joiner = start_node(1).await;
    let listener = tokio::net::TcpListener::bind(any_port()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serving = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut raw = RawPeer(stream);
        raw.send_frame(b"hello there").await;
        raw
    };
    let (result, _raw) = tokio::join!(joiner.transport.join(&address, "x".into()), serving);
    assert!(matches!(result, Err(JoinError::BadResponse { .. })), "{result:?}");
}

#[tokio::test]
async fn largest_join_request_and_response_are_delivered() {
    let mut seed = start_node(1).await;
    let joiner = start_node(2).await;
    let limits = Limits::default();
    let address = seed.address();
    let request = vec![1; limits.join_request_bytes_max];
    let responding = async {
        let (request, reply) = seed.next_join_request().await;
        assert_eq!(request.len(), limits.join_request_bytes_max);
        reply.send(vec![2; limits.frame_bytes_max].into());
    };
    let (result, ()) = tokio::join!(joiner.transport.join(&address, request.into()), responding);
    assert_eq!(result.unwrap().len(), limits.frame_bytes_max);
}
