//! Two processes that run as one node.

use super::asking::echo;
use super::*;

/// A process that runs as node 2, and knows members 1 and 3.
async fn twin(incarnation: u64, [first, third]: &[Node; 2]) -> Node {
    let twin = start_at(any_port(), Limits::default(), DurableGate::open()).await;
    let mut identity = identity(2, incarnation);
    identity.contact.gossip = twin.address();
    twin.transport.set_identity(identity).unwrap();
    twin.transport.set_answerer(Answerer::new(echo));
    twin.knows(1, first);
    twin.knows(3, third);
    twin
}

/// Member 1 has taken the first of two, and member 3 the second.
async fn taken_crosswise() -> ([Node; 2], [Node; 2]) {
    let mut members = [node(1).await, node(3).await];
    members.iter().for_each(|member| member.transport.set_answerer(Answerer::new(echo)));
    let twins = [twin(201, &members).await, twin(202, &members).await];
    twins[0].send(1, "first");
    twins[1].send(3, "second");
    assert_eq!(members[0].next_frame().await.1, 201);
    assert_eq!(members[1].next_frame().await.1, 202);
    (members, twins)
}

/// Asks until the member refuses. It takes a process that does not answer within a second for dead, which a stalled machine can
/// cause, so each attempt has fresh nodes.
async fn refused_again() -> ([Node; 2], [Node; 2], Refusal) {
    for _ in 0..3 {
        let (members, twins) = taken_crosswise().await;
        if let Some(refusal) = twins[1].transport.give_way(NodeId(1)).await {
            return (members, twins, refusal);
        }
    }
    panic!("the second process was not refused in three attempts");
}

#[tokio::test]
async fn a_process_that_is_refused_again_stays_silent() {
    let (_members, [first, second], refusal) = refused_again().await;
    assert!(refusal.reason.contains(&format!("runs already, at {}", first.address())), "{refusal}");
    assert!(second.transport.is_isolated());
}

#[tokio::test]
async fn a_process_goes_on_if_the_other_one_has_given_way_since_it_was_refused() {
    let (mut members, [first, _second], _) = refused_again().await;
    assert!(first.transport.give_way(NodeId(3)).await.is_none());
    first.send(3, "goes on");
    assert_eq!(members[1].next_frame().await, (2, 201, Bytes::from_static(b"goes on")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_that_are_refused_for_each_other_at_once_do_not_both_end() {
    for _ in 0..20 {
        let (_members, [first, second]) = taken_crosswise().await;
        let ends = tokio::join!(first.transport.give_way(NodeId(3)), second.transport.give_way(NodeId(1)));
        assert!(ends.0.is_none() || ends.1.is_none(), "{ends:?}");
    }
}
