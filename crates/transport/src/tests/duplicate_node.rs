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

#[tokio::test]
async fn member_dials_back_when_a_peer_checks_for_a_duplicate() {
    // Without the check, the member would neither end its backoff nor have a frame to send.
    let hour = Duration::from_secs(3_600);
    let mut member =
        start_node_with(1, Limits { backoff_min: hour, backoff_max: hour, ..Limits::default() }).await;
    member.transport.set_rpc_handler(RpcHandler::new(echo));
    let peer = start_node(2).await;
    member.add_peer(2, &peer);
    member.send(2, "before the restart");
    assert_eq!(member.next_outbound_connection().await, (2, 200));

    let mut restarted = identity(2, 201);
    restarted.contact.gossip = peer.address();
    peer.transport.set_identity(restarted.clone()).unwrap();
    member.next_disconnect().await;
    assert!(peer.transport.check_for_duplicate(&restarted, &[(NodeId(1), member.address())]).await.is_none());
    assert_eq!(member.next_outbound_connection().await, (2, 201));
}

#[tokio::test]
async fn first_hello_uses_the_connection_that_a_slow_check_has_prepared() {
    let limits = Limits { handshake_timeout: Duration::from_secs(60), ..Limits::default() };
    let node = start_without_identity(any_port(), limits, DurabilityGate::always_open()).await;
    let member = tokio::net::TcpListener::bind(any_port()).await.unwrap();
    let (identity, address) = (identity(2, 200), member.local_addr().unwrap().to_string());
    assert!(node.transport.check_for_duplicate(&identity, &[(NodeId(1), address.clone())]).await.is_none());
    let accept = async || timeout(Duration::from_secs(20), member.accept()).await.unwrap().unwrap().0;
    let (_probe, mut prepared) = (accept().await, accept().await);

    node.transport.set_identity(identity).unwrap();
    node.transport.set_peer_address(NodeId(1), &address);
    node.send(1, "first");
    prepared.read_u32().await.expect("the prepared connection was closed without a hello");
}
