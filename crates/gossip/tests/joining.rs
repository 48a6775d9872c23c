//! Letting in a node that asks for the name of a member that is gone.

use std::time::Duration;

use gossip::bootstrap::{JoinAnswer, JoinRefusal, JoinRequest, WireVersions};
use gossip::core::{CoreConfig, Event, ReplyId};
use gossip::wire::WIRE_VERSION;

use crate::support::{Cluster, id};

/// The time that a suspect has to answer is no part of this.
const AT_ONCE: Duration = Duration::from_secs(1);

/// So many members that have met.
fn started(members: u64, seed: u64) -> Cluster {
    let mut cluster = Cluster::new(members, seed, CoreConfig::default());
    cluster.run(3 * AT_ONCE);
    cluster
}

fn ask(cluster: &mut Cluster, at: u64, address: &str) {
    ask_as(cluster, at, (99, 3), address);
}

fn ask_as(cluster: &mut Cluster, at: u64, (node, name): (u64, u64), address: &str) {
    let wanted = JoinRequest {
        node: id(node),
        name: format!("n{name}"),
        gossip: address.into(),
        http: "n3:7710".into(),
        wire: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
        may_found: false,
        cluster: None,
    };
    cluster.event(id(at), Event::JoinAsked { reply: ReplyId(at), request: wanted.encode().into() });
}

/// Its process ends, and with it its connections.
fn kill(cluster: &mut Cluster, node: u64) {
    cluster.kill(id(node));
    for at in cluster.nodes.keys().copied().filter(|at| *at != id(node)).collect::<Vec<_>>() {
        for dialed in [true, false] {
            cluster.event(at, Event::Disconnected { peer: id(node), dialed });
        }
    }
}

fn answers(cluster: &Cluster, at: u64) -> &[JoinAnswer] {
    &cluster.nodes[&id(at)].joins
}

#[test]
fn a_wiped_node_is_let_in_at_once_where_it_has_its_name_and_address() {
    let mut cluster = started(3, 1);
    kill(&mut cluster, 3);
    (1..=2).for_each(|at| ask(&mut cluster, at, "n3:7711"));
    cluster.run(AT_ONCE);
    for at in 1..=2 {
        assert!(
            matches!(answers(&cluster, at), [JoinAnswer::Joined { membership, .. }] if membership.len() == 3)
        );
    }
}

#[test]
fn who_asks_for_the_name_of_a_suspect_hears_once_that_is_found_down() {
    let mut cluster = started(3, 2);
    kill(&mut cluster, 3);
    cluster.run(AT_ONCE);
    ask(&mut cluster, 1, "elsewhere:7711");
    assert!(answers(&cluster, 1).is_empty());
    cluster.run(2 * AT_ONCE);
    assert!(matches!(answers(&cluster, 1), [JoinAnswer::Joined { .. }]), "{:?}", answers(&cluster, 1));
}

#[test]
fn who_asks_for_the_name_and_address_of_a_member_that_answers_is_refused() {
    let mut cluster = started(3, 3);
    // More than may wait.
    (0..100).for_each(|_| ask(&mut cluster, 1, "n3:7711"));
    cluster.run(3 * AT_ONCE);
    let refused = JoinAnswer::Refused(JoinRefusal::NameInUse { by: id(3) });
    assert_eq!(answers(&cluster, 1), vec![refused; 100]);
    assert_eq!(cluster.nodes[&id(2)].meta.membership.members().collect::<Vec<_>>(), [id(1), id(2), id(3)]);
}

/// A twin with its settings waits for its place. Its connections stand while it pauses.
#[test]
fn a_member_that_pauses_is_not_replaced_at_once() {
    let mut cluster = started(3, 5);
    (1..=2).for_each(|at| cluster.meet(id(at), id(3)));
    cluster.cut.insert(id(3));
    for _ in 0..3 {
        (1..=2).for_each(|at| ask(&mut cluster, at, "n3:7711"));
        cluster.run(AT_ONCE / 2);
    }
    cluster.cut.clear();
    cluster.run(10 * AT_ONCE);
    for at in 1..=3 {
        assert_eq!(
            cluster.nodes[&id(at)].meta.membership.members().collect::<Vec<_>>(),
            [id(1), id(2), id(3)]
        );
    }
}

#[test]
fn a_forgotten_copy_does_not_take_the_place_of_a_member_that_is_restarted() {
    let mut cluster = started(3, 7);
    for _ in 0..12 {
        ask(&mut cluster, 1, "copy:7711");
        cluster.run(AT_ONCE);
    }
    cluster.stop(id(3));
    cluster.run(AT_ONCE);
    // Longer than anybody is remembered who does not ask.
    for _ in 0..100 {
        ask(&mut cluster, 1, "copy:7711");
        cluster.run(AT_ONCE);
    }
    let refused = JoinAnswer::Refused(JoinRefusal::NameInUse { by: id(3) });
    assert_eq!(answers(&cluster, 1), vec![refused; 112]);
    // Whoever has not run beside it is let in.
    ask_as(&mut cluster, 1, (98, 3), "new:7711");
    cluster.run(AT_ONCE);
    assert!(matches!(answers(&cluster, 1).last(), Some(JoinAnswer::Joined { .. })));
}

#[test]
fn nobody_is_removed_for_an_asker_that_has_gone() {
    let mut cluster = started(3, 8);
    kill(&mut cluster, 3);
    cluster.run(AT_ONCE);
    ask(&mut cluster, 1, "elsewhere:7711");
    cluster.event(id(1), Event::NotWanted { reply: ReplyId(1) });
    cluster.run(10 * AT_ONCE);
    assert!(answers(&cluster, 1).is_empty() && cluster.nodes[&id(1)].meta.membership.contains(id(3)));
}

#[test]
fn two_that_were_wiped_together_do_not_wait_for_each_other() {
    let mut cluster = started(5, 6);
    for gone in [3, 4] {
        kill(&mut cluster, gone);
    }
    for gone in [3, 4] {
        ask_as(&mut cluster, 1, (90 + gone, gone), &format!("n{gone}:7711"));
    }
    cluster.run(AT_ONCE);
    assert!(matches!(answers(&cluster, 1), [JoinAnswer::Joined { .. }, JoinAnswer::Joined { .. }]));
    let members: Vec<_> = cluster.nodes[&id(5)].meta.membership.members().collect();
    assert_eq!(members, [1, 2, 5, 93, 94].map(id));
}

#[test]
fn where_too_few_are_left_to_remove_a_member_it_is_said_at_once() {
    let mut cluster = started(3, 4);
    cluster.kill(id(2));
    kill(&mut cluster, 3);
    cluster.run(6 * AT_ONCE);
    ask(&mut cluster, 1, "n3:7711");
    let refused = JoinRefusal::NoMajority { old: id(3), promised: 1, needed: 2 };
    assert_eq!(answers(&cluster, 1), [JoinAnswer::Refused(refused)]);
}
