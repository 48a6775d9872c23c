//! Tests how a node founds (creates) or joins a cluster, and how a member decides on a join request.
//!
//! A node with `can_found` set may create a cluster if none of its seeds is a member. A *rival* is another
//! such node. The node with the smaller ID creates the cluster.

mod net;

use std::time::Duration;

use model::Hlc;
use net::TestNetwork;

use super::*;
use crate::liveness::LivenessState;
use crate::membership::{Addition, ContactRecord, Removal};

const WIRE_VERSIONS: WireVersions = WireVersions { oldest: 1, newest: 2 };

fn join_request(node: u64, name: &str, can_found: bool) -> JoinRequest {
    JoinRequest {
        node: NodeId(node),
        name: name.to_owned(),
        gossip: format!("{name}:7711"),
        http: format!("{name}:7710"),
        wire_versions: WIRE_VERSIONS,
        can_found,
        cluster: None,
    }
}

fn settings(node: u64, seeds: &[&str], can_found: bool) -> BootstrapSettings {
    BootstrapSettings {
        request: join_request(node, &format!("n{node}"), can_found),
        seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        cluster: ClusterId([node as u8; 16]),
        digest_key: DigestKey([node as u8; 32]),
        require_all_seeds: false,
    }
}

fn at(ms: u64) -> Now {
    Now { mono: Duration::from_millis(ms), wall_ms: 0 }
}

fn unreachable_result() -> SeedResult {
    SeedResult::Unreachable("refused".to_owned())
}

/// Runs `bootstrap` until it completes or until `end_ms`. `respond` provides the result for each seed.
/// Returns the end time and the final step, if any.
fn run(
    bootstrap: &mut Bootstrap,
    end_ms: u64,
    respond: impl Fn(&str) -> SeedResult,
) -> (u64, Option<BootstrapStep>) {
    while let Some(deadline) =
        bootstrap.next_deadline().filter(|deadline| deadline.as_millis() as u64 <= end_ms)
    {
        let now = Now { mono: deadline, wall_ms: 0 };
        for step in bootstrap.poll(now) {
            let BootstrapStep::Dial { attempt, seed } = step else {
                return (deadline.as_millis() as u64, Some(step));
            };
            if let Some(step) = bootstrap.handle_result(now, attempt, respond(&seed)).pop() {
                return (deadline.as_millis() as u64, Some(step));
            }
        }
    }
    (end_ms, None)
}

#[test]
fn creates_cluster_immediately_without_seeds() {
    for can_found in [false, true] {
        let mut bootstrap = Bootstrap::new(at(5), settings(1, &[], can_found), 1);
        let steps = bootstrap.poll(at(5));
        let (cluster, digest_key) = (ClusterId([1; 16]), DigestKey([1; 32]));
        assert_eq!(steps, [BootstrapStep::Founded { cluster, digest_key }]);
        assert_eq!(bootstrap.next_deadline(), None);
        assert!(bootstrap.is_done());
    }
}

#[test]
fn retries_seeds_indefinitely() {
    let mut bootstrap = Bootstrap::new(at(0), settings(1, &["b:7711", "c:7711"], false), 1);
    let (_, step) = run(&mut bootstrap, 600_000, |_| unreachable_result());
    assert_eq!(step, None);
    let report = bootstrap.report(at(600_000));
    assert!((240..=420).contains(&report.rounds), "{} rounds in ten minutes", report.rounds);
    let line = report.to_string();
    assert!(
        line.ends_with(
            "; b:7711: the seed is unreachable: refused; c:7711: the seed is unreachable: refused"
        ),
        "{line}"
    );
}

#[test]
fn creates_cluster_after_grace_period() {
    for rng_seed in 0..50 {
        let mut bootstrap = Bootstrap::new(at(0), settings(1, &["b:7711"], true), rng_seed);
        let (finished_ms, step) = run(&mut bootstrap, 60_000, |_| unreachable_result());
        assert!(matches!(step, Some(BootstrapStep::Founded { .. })));
        assert!((3_000..6_000).contains(&finished_ms), "after {finished_ms} ms");
    }
}

#[test]
fn does_not_create_cluster_while_a_seed_may_be_a_member() {
    let rejected = |_: &str| SeedResult::Response(JoinResponse::Rejected(JoinRejection::NotReady));
    let mut bootstrap = Bootstrap::new(at(0), settings(1, &["b:7711", "c:7711"], true), 1);
    let b_is_member = |seed: &str| if seed == "b:7711" { rejected(seed) } else { unreachable_result() };
    assert_eq!(run(&mut bootstrap, 60_000, b_is_member).1, None);
    let (_, step) = run(&mut bootstrap, 120_000, |_| unreachable_result());
    assert!(matches!(step, Some(BootstrapStep::Founded { .. })));
    // A seed that declines the connection may be a member too. For example, the seed declines a node that
    // has lost its disk and restarted with an outdated cluster secret. If that node created a second cluster,
    // its writes would never reach the original one.
    let mut bootstrap = Bootstrap::new(at(0), settings(1, &["b:7711", "c:7711"], true), 1);
    let untrusted = |seed: &str| match seed {
        "b:7711" => SeedResult::Declined("b:7711 is not trusted".to_owned()),
        _ => unreachable_result(),
    };
    assert_eq!(run(&mut bootstrap, 60_000, untrusted).1, None);
    assert!(bootstrap.report(at(60_000)).to_string().contains("is there, but does not talk"));
}

#[test]
fn require_all_seeds_waits_for_every_seed() {
    let require_all_seeds = || BootstrapSettings {
        require_all_seeds: true,
        ..settings(1, &["a:7711", "b:7711", "c:7711"], true)
    };
    let not_joined =
        |node| SeedResult::Response(JoinResponse::NotJoinedYet { node: NodeId(node), can_found: false });
    let mut bootstrap = Bootstrap::new(at(0), require_all_seeds(), 1);
    let c_unreachable = |seed: &str| match seed {
        "a:7711" => not_joined(1),
        "b:7711" => not_joined(2),
        _ => unreachable_result(),
    };
    assert_eq!(run(&mut bootstrap, 600_000, c_unreachable).1, None);
    let rejected = |_: &str| SeedResult::Response(JoinResponse::Rejected(JoinRejection::NotReady));
    assert_eq!(run(&mut bootstrap, 700_000, rejected).1, None);
    let (finished_ms, step) =
        run(&mut bootstrap, 800_000, |seed| not_joined(if seed == "a:7711" { 1 } else { 2 }));
    assert!(matches!(step, Some(BootstrapStep::Founded { .. })) && finished_ms < 710_000, "{finished_ms}");
    // Here every seed address leads back to node 1 itself, so it must not create a cluster. Otherwise, nodes
    // that share one DNS name would each create their own.
    assert_eq!(run(&mut Bootstrap::new(at(0), require_all_seeds(), 1), 60_000, |_| not_joined(1)).1, None);
    // The grace period is skipped when all seeds respond.
    let (finished_ms, step) =
        run(&mut Bootstrap::new(at(0), require_all_seeds(), 1), 60_000, |_| not_joined(2));
    assert!(matches!(step, Some(BootstrapStep::Founded { .. })) && finished_ms < 3_000, "{finished_ms}");
}

#[test]
fn does_not_create_cluster_until_every_dial_has_a_result() {
    let mut bootstrap = Bootstrap::new(at(0), settings(1, &["b:7711"], true), 1);
    for seconds in 0..300 {
        let steps = bootstrap.poll(at(seconds * 1_000));
        assert!(steps.iter().all(|step| matches!(step, BootstrapStep::Dial { .. })));
    }
    assert_eq!(bootstrap.report(at(0)).rounds, 0);
}

#[test]
fn defers_to_recently_seen_rival_with_smaller_id() {
    let respond_as_rival = |node| {
        move |_: &str| {
            SeedResult::Response(JoinResponse::NotJoinedYet { node: NodeId(node), can_found: true })
        }
    };
    let mut bootstrap = Bootstrap::new(at(0), settings(5, &["b:7711"], true), 1);
    assert_eq!(run(&mut bootstrap, 60_000, respond_as_rival(3)).1, None);
    assert_eq!(bootstrap.report(at(60_000)).preferred_founder, Some(NodeId(3)));
    let (finished_ms, step) = run(&mut bootstrap, 120_000, |_| unreachable_result());
    assert!(matches!(step, Some(BootstrapStep::Founded { .. })) && finished_ms >= 63_000, "{finished_ms}");
    // Node 5 does not defer to a seed that turns out to be node 5 itself, nor to a rival with a greater ID.
    for node in [5, 7] {
        let mut bootstrap = Bootstrap::new(at(0), settings(5, &["b:7711"], true), 1);
        let (finished_ms, step) = run(&mut bootstrap, 60_000, respond_as_rival(node));
        assert!(matches!(step, Some(BootstrapStep::Founded { .. })) && finished_ms < 6_000, "{finished_ms}");
    }
}

#[test]
fn defers_to_rival_that_sends_a_join_request() {
    let mut bootstrap = Bootstrap::new(at(0), settings(5, &["b:7711"], true), 1);
    run(&mut bootstrap, 1_000, |_| unreachable_result());
    let expected = JoinResponse::NotJoinedYet { node: NodeId(5), can_found: true };
    assert_eq!(bootstrap.handle_join_request(at(1_000), &join_request(3, "c", true)), expected);
    let (finished_ms, _) = run(&mut bootstrap, 60_000, |_| unreachable_result());
    assert!(finished_ms > 7_000, "{finished_ms}");
    assert_eq!(
        bootstrap.handle_join_request(at(finished_ms), &join_request(3, "c", true)),
        JoinResponse::Rejected(JoinRejection::NotReady)
    );
}

fn contact(ms: u64) -> ContactRecord {
    let address = || "a:1".to_owned();
    ContactRecord { stamp: Hlc::new(ms, 0), gossip: address(), http: address() }
}

#[test]
fn accepts_late_join_response() {
    let mut membership = Membership::with_founder(NodeId(9), "z", contact(1)).unwrap();
    let joined_result = |membership: &Membership| {
        let membership = Box::new(membership.clone());
        let joined =
            JoinResponse::Joined { cluster: ClusterId([9; 16]), digest_key: DigestKey([9; 32]), membership };
        SeedResult::Response(joined)
    };
    let mut bootstrap = Bootstrap::new(at(0), settings(1, &["b:7711"], true), 1);
    bootstrap.poll(at(0));
    // A response is invalid if its membership does not include this node.
    assert_eq!(bootstrap.handle_result(at(1), 1, joined_result(&membership)), []);
    assert!(bootstrap.report(at(1)).to_string().contains("a membership without this node"));
    bootstrap.poll(bootstrap.next_deadline().map(|mono| Now { mono, wall_ms: 0 }).unwrap());
    admit(&mut membership, NodeId(9), Hlc::new(5, 0), bootstrap.request()).unwrap();
    // Attempt 77 was never made, so its result is ignored. Attempt 1 is from an earlier round, but its result
    // is still accepted.
    assert_eq!(bootstrap.handle_result(at(900), 77, joined_result(&membership)), []);
    let steps = bootstrap.handle_result(at(900), 1, joined_result(&membership));
    assert!(matches!(&steps[..], [BootstrapStep::Joined { cluster: ClusterId([9, ..]), .. }]));
    assert_eq!(
        (bootstrap.next_deadline(), bootstrap.handle_result(at(901), 2, unreachable_result())),
        (None, vec![])
    );
}

#[test]
fn concurrent_founders_form_one_cluster() {
    for rng_seed in 0..400 {
        let mut net = TestNetwork::new(rng_seed, 2 + rng_seed % 4);
        net.run(Duration::from_secs(60));
        assert_eq!(net.founders.len(), 1, "RNG seed {rng_seed}: {:?}", net.founders);
        assert_eq!(net.joined_count(), net.node_count, "RNG seed {rng_seed}");
    }
}

fn membership_of_three() -> Membership {
    let mut membership = Membership::with_founder(NodeId(1), "one", contact(10)).unwrap();
    for (id, name) in [(2, "two"), (3, "three")] {
        membership
            .add(
                NodeId(id),
                Addition { added_at: Hlc::new(20, 0), introducer: NodeId(1), name: name.to_owned() },
            )
            .unwrap();
    }
    membership
}

#[test]
fn decide_join_admits_rejects_or_evicts() {
    use JoinDecision::{Add, AlreadyMember, EvictFirst, Reject};
    let mut membership = membership_of_three();
    membership.remove(NodeId(3), Removal { removed_at: Hlc::new(30, 0), removed_by: NodeId(1) }).unwrap();
    let decide =
        |request: &JoinRequest, state| decide_join(&membership, NodeId(1), |_| state, WIRE_VERSIONS, request);
    let (alive, suspect, down) = (LivenessState::Alive, LivenessState::Suspect, LivenessState::Down);
    assert_eq!(decide(&join_request(4, "four", false), alive), Add);
    assert_eq!(decide(&join_request(4, "three", false), alive), Add);
    assert_eq!(decide(&join_request(2, "two", false), alive), AlreadyMember);
    for state in [alive, suspect] {
        assert_eq!(
            decide(&join_request(4, "two", false), state),
            Reject(JoinRejection::NameInUse { owner: NodeId(2) })
        );
    }
    assert_eq!(decide(&join_request(4, "two", false), down), EvictFirst { owner: NodeId(2) });
    assert_eq!(
        decide(&join_request(4, "one", false), down),
        Reject(JoinRejection::NameInUse { owner: NodeId(1) })
    );
    assert_eq!(decide(&join_request(3, "three", false), down), Reject(JoinRejection::PermanentlyRemoved));
    let newer_version_request = JoinRequest {
        wire_versions: WireVersions { oldest: 3, newest: 4 },
        ..join_request(4, "four", false)
    };
    assert_eq!(decide(&newer_version_request, alive), Reject(JoinRejection::IncompatibleWire(WIRE_VERSIONS)));
    for invalid_request in [
        join_request(4, "no good", false),
        JoinRequest { gossip: "nowhere".to_owned(), ..join_request(4, "four", false) },
        JoinRequest { http: String::new(), ..join_request(4, "four", false) },
    ] {
        assert!(
            matches!(decide(&invalid_request, alive), Reject(JoinRejection::BadRequest(_))),
            "{invalid_request:?}"
        );
    }
}

#[test]
fn admit_records_the_addition_and_updates_addresses() {
    let mut membership = membership_of_three();
    let change = admit(&mut membership, NodeId(2), Hlc::new(40, 1), &join_request(4, "four", false)).unwrap();
    assert!(change.members_changed && change.contacts_changed);
    let addition = membership.addition(NodeId(4)).unwrap();
    assert_eq!(
        (addition.added_at, addition.introducer, addition.name.as_str()),
        (Hlc::new(40, 1), NodeId(2), "four")
    );
    let new_address_request =
        JoinRequest { gossip: "elsewhere:7711".to_owned(), ..join_request(4, "four", false) };
    let change = admit(&mut membership, NodeId(1), Hlc::new(50, 0), &new_address_request).unwrap();
    assert!(!change.members_changed && change.contacts_changed);
    assert_eq!(membership.contact(NodeId(4)).unwrap().gossip, "elsewhere:7711");
    assert_eq!(membership.addition(NodeId(4)).unwrap().added_at, Hlc::new(40, 1));
    let change = admit(&mut membership, NodeId(3), Hlc::new(30, 0), &new_address_request).unwrap();
    assert!(change.contacts_changed, "a member with a slow clock must also renew the record");
}

/// A cluster *dissolves* when its only member abandons it to join another cluster. Two clusters that meet
/// must never both dissolve.
#[test]
fn cluster_dissolves_only_if_it_has_one_member_and_no_data() {
    // Each case is a member count and an entry count.
    let cases = [(1, 0), (1, 5), (2, 0), (3, 9)];
    for (members, entries) in cases {
        for (remote_members, remote_entries) in cases {
            let local =
                ClusterSummary { cluster: ClusterId([1; 16]), member_count: members, entry_count: entries };
            let remote = ClusterSummary {
                cluster: ClusterId([2; 16]),
                member_count: remote_members,
                entry_count: remote_entries,
            };
            let (local_dissolves, remote_dissolves) =
                (should_dissolve(local, remote), should_dissolve(remote, local));
            assert!(!(local_dissolves && remote_dissolves));
            assert!(!local_dissolves || (members, entries) == (1, 0));
            assert_eq!(
                local_dissolves || remote_dissolves,
                (members, entries) == (1, 0) || (remote_members, remote_entries) == (1, 0)
            );
            assert!(!should_dissolve(local, local));
        }
    }
}

#[test]
fn join_messages_round_trip_and_reject_corruption() {
    let request = join_request(4, "four", true);
    assert_eq!(JoinRequest::decode(&request.encode()), Ok(request.clone()));
    let joined = JoinResponse::Joined {
        cluster: ClusterId([3; 16]),
        digest_key: DigestKey([4; 32]),
        membership: Box::new(membership_of_three()),
    };
    let bytes = joined.encode();
    assert_eq!(JoinResponse::decode(&bytes), Ok(joined));
    for len in 0..bytes.len() {
        assert!(JoinResponse::decode(&bytes[..len]).is_err());
    }
    assert_eq!(JoinResponse::decode(&[9, 1]), Err(JoinDecodeError::UnsupportedVersion(9)));
    assert!(JoinResponse::decode(&[&bytes[..], &[0]].concat()).is_err());
    assert!(JoinRequest::decode(&vec![1; 1 << 20]).is_err());
}

/// Returns the state machine of a node with the 60 seeds "0" to "59".
fn with_many_seeds(node: u64, can_found: bool) -> Bootstrap {
    let seeds = (0..60).map(|number| number.to_string()).collect();
    Bootstrap::new(at(0), BootstrapSettings { seeds, ..settings(node, &[], can_found) }, 1)
}

fn not_ready_result() -> SeedResult {
    SeedResult::Response(JoinResponse::Rejected(JoinRejection::NotReady))
}

#[test]
fn takes_a_long_list_of_seeds_in_turns_and_always_includes_the_first() {
    let (mut bootstrap, dialed) = (with_many_seeds(17, false), std::cell::RefCell::new(Vec::new()));
    run(&mut bootstrap, 15_000, |seed| {
        dialed.borrow_mut().push(seed.to_owned());
        not_ready_result()
    });
    let dialed = dialed.into_inner();
    assert_eq!(dialed.len() as u64, 3 * bootstrap.report(at(15_000)).rounds);
    assert!(dialed.chunks(3).all(|round| round[0] == "0"), "{dialed:?}");
    assert_eq!(dialed.iter().collect::<std::collections::BTreeSet<_>>().len(), 60);
}

#[test]
fn reaches_the_only_live_seed_of_a_long_list_within_seconds() {
    for live_seed in 0..60 {
        let mut bootstrap = with_many_seeds(17, false);
        let live_seed = live_seed.to_string();
        run(&mut bootstrap, 7_000, |seed| {
            if seed == live_seed || seed == "0" { not_ready_result() } else { unreachable_result() }
        });
        let report = bootstrap.report(at(7_000));
        assert!(report.seeds.iter().any(|(seed, _)| *seed == live_seed), "{report}");
    }
}

/// Any of the seeds could be a member, and overlooking it would create a second cluster.
#[test]
fn possible_founder_contacts_every_seed_of_a_long_list() {
    assert_eq!(with_many_seeds(17, true).poll(at(0)).len(), 60);
}

#[test]
fn slow_seed_of_a_long_list_does_not_delay_the_next_round() {
    let mut bootstrap = with_many_seeds(17, false);
    assert_eq!(bootstrap.poll(at(0)).len(), 3);
    bootstrap.handle_result(at(10), 1, not_ready_result());
    assert_eq!(bootstrap.poll(at(410)), []);
    assert!(!bootstrap.poll(at(700)).is_empty());
}
