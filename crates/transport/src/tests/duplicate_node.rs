//! Two processes that run as one node.

use super::rpc::echo;
use super::*;

/// A process that runs as node 2, and knows members 1 and 3.
async fn start_duplicate(incarnation: u64, [first, third]: &[TestNode; 2]) -> TestNode {
    let duplicate = start_at(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    let mut identity = identity(2, incarnation);
    identity.contact.gossip = duplicate.address();
    duplicate.transport.set_identity(identity).unwrap();
    duplicate.transport.set_rpc_handler(RpcHandler::new(echo));
    duplicate.add_peer(1, first);
    duplicate.add_peer(3, third);
    duplicate
}

/// Member 1 has taken the first of two, and member 3 the second.
async fn start_split_duplicates() -> ([TestNode; 2], [TestNode; 2]) {
    let mut members = [start_node(1).await, start_node(3).await];
    members.iter().for_each(|member| member.transport.set_rpc_handler(RpcHandler::new(echo)));
    let duplicates = [start_duplicate(201, &members).await, start_duplicate(202, &members).await];
    duplicates[0].send(1, "first");
    duplicates[1].send(3, "second");
    assert_eq!(members[0].next_frame().await.1, 201);
    assert_eq!(members[1].next_frame().await.1, 202);
    (members, duplicates)
}

/// Asks until the member refuses. It takes a process that does not answer within a second for dead, which a stalled machine can
/// cause, so each attempt has fresh nodes.
async fn start_with_second_refused() -> ([TestNode; 2], [TestNode; 2], Refusal) {
    for _ in 0..3 {
        let (members, duplicates) = start_split_duplicates().await;
        if let Some(refusal) = duplicates[1].transport.yield_to_duplicate(NodeId(1)).await {
            return (members, duplicates, refusal);
        }
    }
    panic!("the second process was not refused in three attempts");
}

#[tokio::test]
async fn duplicate_stays_isolated_after_second_refusal() {
    let (_members, [first, second], refusal) = start_with_second_refused().await;
    assert!(refusal.reason.contains(&format!("runs already, at {}", first.address())), "{refusal}");
    assert!(second.transport.is_isolated());
}

#[tokio::test]
async fn duplicate_continues_if_other_has_yielded() {
    let (mut members, [first, _second], _) = start_with_second_refused().await;
    assert!(first.transport.yield_to_duplicate(NodeId(3)).await.is_none());
    first.send(3, "goes on");
    assert_eq!(members[1].next_frame().await, (2, 201, Bytes::from_static(b"goes on")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrently_refused_duplicates_do_not_both_yield() {
    for _ in 0..20 {
        let (_members, [first, second]) = start_split_duplicates().await;
        let refusals = tokio::join!(
            first.transport.yield_to_duplicate(NodeId(3)),
            second.transport.yield_to_duplicate(NodeId(1))
        );
        assert!(refusals.0.is_none() || refusals.1.is_none(), "{refusals:?}");
    }
}
