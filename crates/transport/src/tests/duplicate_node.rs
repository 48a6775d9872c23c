//! Tests of two processes, called *duplicates*, that run with the same node ID. Each process has its own
//! *incarnation* ID, here 201 and 202.
//!
//! When a member refuses a duplicate, the duplicate isolates itself and *rechecks*: it asks the member once
//! more. If the member refuses again, the duplicate must exit.

use super::rpc::echo;
use super::*;

/// Starts a process with node ID 2, and gives it the addresses of members 1 and 3.
async fn start_duplicate(incarnation: u64, [member_1, member_3]: &[TestNode; 2]) -> TestNode {
    let duplicate =
        start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    let mut identity = identity(2, incarnation);
    identity.contact.gossip = duplicate.address();
    duplicate.transport.set_identity(identity).unwrap();
    duplicate.transport.set_rpc_handler(RpcHandler::new(echo));
    duplicate.add_peer(1, member_1);
    duplicate.add_peer(3, member_3);
    duplicate
}

/// Starts two members and two duplicates. Member 1 accepts the first duplicate, and member 3 accepts the
/// second.
async fn start_members_and_duplicates() -> ([TestNode; 2], [TestNode; 2]) {
    let mut members = [start_node(1).await, start_node(3).await];
    members.iter().for_each(|member| member.transport.set_rpc_handler(RpcHandler::new(echo)));
    let duplicates = [start_duplicate(201, &members).await, start_duplicate(202, &members).await];
    duplicates[0].send(1, "first");
    duplicates[1].send(3, "second");
    // The second field of a received frame is the sender's incarnation.
    assert_eq!(members[0].next_frame().await.1, 201);
    assert_eq!(members[1].next_frame().await.1, 202);
    (members, duplicates)
}

/// Like `start_members_and_duplicates`, but the second duplicate then rechecks with member 1 and is refused.
///
/// Member 1 probes the first duplicate, and refuses the second only if the first answers within one second.
/// The answer can be late on a stalled machine, so this function retries with fresh nodes.
async fn start_with_second_duplicate_refused() -> ([TestNode; 2], [TestNode; 2], Refusal) {
    for _ in 0..3 {
        let (members, duplicates) = start_members_and_duplicates().await;
        if let Some(refusal) = duplicates[1].transport.isolate_and_recheck_duplicate(NodeId(1)).await {
            return (members, duplicates, refusal);
        }
    }
    panic!("the second process was not refused in three attempts");
}

#[tokio::test]
async fn duplicate_stays_isolated_if_member_refuses_it_again() {
    let (_members, [first, second], refusal) = start_with_second_duplicate_refused().await;
    // "runs already" means that the other duplicate is already running. The runbook quotes this wording.
    assert!(refusal.reason.contains(&format!("runs already, at {}", first.address())), "{refusal}");
    assert!(second.transport.is_isolated());
}

#[tokio::test]
async fn duplicate_passes_recheck_if_other_process_is_isolated() {
    let (mut members, [first, _second], _) = start_with_second_duplicate_refused().await;
    assert!(first.transport.isolate_and_recheck_duplicate(NodeId(3)).await.is_none());
    first.send(3, "survivor");
    assert_eq!(members[1].next_frame().await, (2, 201, Bytes::from_static(b"survivor")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_rechecks_never_refuse_both_duplicates() {
    for _ in 0..20 {
        let (_members, [first, second]) = start_members_and_duplicates().await;
        let refusals = tokio::join!(
            first.transport.isolate_and_recheck_duplicate(NodeId(3)),
            second.transport.isolate_and_recheck_duplicate(NodeId(1))
        );
        assert!(refusals.0.is_none() || refusals.1.is_none(), "{refusals:?}");
    }
}
