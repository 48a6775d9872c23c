//! Since when members hold the same: any of them knows it of all.

use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, Status};
use gossip::membership::Add;
use gossip::meta::Meta;
use gossip::stability::Kept;
use gossip::wire::Frame;
use model::Hlc;
use storage::MemoryEngine;

use crate::support::{Cluster, id, key};

const START_MS: u64 = 1_700_000_000_000;

fn now_ms(cluster: &Cluster) -> u64 {
    START_MS + cluster.now.as_millis() as u64
}

fn status(cluster: &Cluster, node: u64) -> &Status {
    cluster.nodes[&id(node)].status.as_ref().unwrap()
}

/// When these two were last proven identical, as a member knows it.
fn pair(cluster: &Cluster, at: u64, one: u64, other: u64) -> Option<u64> {
    let pairs = &status(cluster, at).pairs;
    pairs.iter().find(|pair| (pair.one, pair.other) == (id(one), id(other))).unwrap().identical_ms
}

#[test]
fn every_member_knows_when_each_two_were_last_proven_identical() {
    let mut cluster = Cluster::new(4, 11, CoreConfig::default());
    cluster.run(Duration::from_secs(10));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run(Duration::from_secs(90));
    let fresh = now_ms(&cluster) - 60_000;
    for at in 1..=4 {
        for (one, other) in [(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)] {
            let identical = pair(&cluster, at, one, other);
            assert!(identical > Some(fresh), "{one} and {other}, as {at} knows it: {identical:?}");
        }
        assert!(status(&cluster, at).converged_ms > Some(fresh));
    }

    // 4 is cut off: what was proven with it stands still, for everybody, and so does what all hold.
    cluster.cut.insert(id(4));
    let cut = now_ms(&cluster);
    cluster.put(id(1), &key("k"), "another", None);
    cluster.run(Duration::from_secs(120));
    let stands = status(&cluster, 1).converged_ms;
    assert!(stands <= Some(cut), "the write is not on 4");
    assert!(pair(&cluster, 1, 2, 4) <= Some(cut) && pair(&cluster, 1, 2, 3) > Some(cut + 60_000));
    let behind = status(&cluster, 1).members.iter().find(|member| member.id == id(4)).unwrap().holds_ms;
    assert!(behind <= Some(cut), "{behind:?}");

    // Who starts again knows it as before, from its disk and from the others.
    cluster.stop(id(1));
    cluster.restart(id(1));
    cluster.run(Duration::from_secs(40));
    assert!(status(&cluster, 1).converged_ms >= stands && status(&cluster, 1).converged_ms <= Some(cut));
    assert!(pair(&cluster, 1, 2, 3) > Some(cut + 60_000), "heard of");
    assert!(pair(&cluster, 1, 1, 4).is_some() && pair(&cluster, 1, 1, 4) <= Some(cut));

    cluster.cut.clear();
    cluster.run(Duration::from_secs(90));
    let healed = now_ms(&cluster) - 60_000;
    for at in 1..=4 {
        assert!(status(&cluster, at).converged_ms > Some(healed), "as {at} knows it");
    }
}

/// With more than 50 members the table would be large: then each one's own word is told.
#[test]
#[ignore = "large: .ci/run large runs it"]
fn in_a_large_cluster_it_is_known_up_to_when_each_member_holds_everything() {
    let mut cluster = Cluster::new(52, 3, CoreConfig::default());
    cluster.run(Duration::from_secs(240));
    let status = status(&cluster, 1);
    assert!(status.pairs.is_empty());
    assert!(status.converged_ms > Some(now_ms(&cluster) - 200_000), "{:?}", status.converged_ms);
    assert!(status.members.iter().all(|member| member.holds_ms >= status.converged_ms));
}

/// The one that has joined holds nothing, and is cut off before it is filled.
#[test]
fn nobody_claims_that_all_hold_the_same_while_who_has_joined_is_empty() {
    let mut cluster = Cluster::new(3, 5, CoreConfig::default());
    cluster.run(Duration::from_secs(5));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run(Duration::from_secs(60));
    assert!((1..=3).all(|at| status(&cluster, at).converged_ms > Some(now_ms(&cluster) - 60_000)));

    let joined = now_ms(&cluster);
    let introducer = cluster.nodes[&id(1)].meta.clone();
    let mut membership = introducer.membership.clone();
    membership.add(id(4), Add { at: Hlc::new(joined, 0), introducer: id(1), name: "n4".into() }).unwrap();
    cluster.cut.insert(id(4));
    let (stability, identical) = (Kept::default(), Default::default());
    let meta = Meta {
        node: id(4),
        name: "n4".into(),
        membership: membership.clone(),
        stability,
        identical,
        ..introducer
    };
    cluster.start(Meta { caught_up: false, converged_ms: 0, ..meta }, Arc::new(MemoryEngine::new()));
    cluster.inject(id(2), id(1), Frame::Membership(Box::new(membership)));
    for _ in 0..60 {
        cluster.run(Duration::from_secs(1));
        for at in 1..=4 {
            assert_eq!(status(&cluster, at).converged_ms, None, "as {at} knows it");
        }
    }
    // Nor by who starts again.
    cluster.stop(id(1));
    cluster.restart(id(1));
    cluster.run(Duration::from_secs(30));
    assert_eq!(status(&cluster, 1).converged_ms, None);

    cluster.cut.clear();
    cluster.run(Duration::from_secs(90));
    cluster.assert_equal();
    for at in 1..=4 {
        assert!(status(&cluster, at).converged_ms > Some(joined + 90_000), "as {at} knows it");
    }
}

#[test]
fn who_has_lost_its_records_takes_the_claim_with_it_until_it_has_them_again() {
    let mut cluster = Cluster::new(3, 6, CoreConfig::default());
    cluster.run(Duration::from_secs(5));
    cluster.put(id(2), &key("k"), "v", None);
    cluster.run(Duration::from_secs(60));
    cluster.kill(id(3));
    let lost = cluster.nodes.get_mut(&id(3)).unwrap();
    lost.engine = Arc::new(MemoryEngine::new());
    lost.meta.lost_records();
    cluster.restart(id(3));
    let incarnation =
        |cluster: &Cluster, at| cluster.nodes[&id(at)].meta.membership.contact(id(3)).unwrap().stamp;
    let mut looked = 0;
    while cluster.get(id(3), &key("k")).is_none() {
        for at in 1..=3 {
            if incarnation(&cluster, at) == incarnation(&cluster, 3) {
                assert_eq!(status(&cluster, at).converged_ms, None, "as {at} knows it");
                looked |= 1 << at;
            }
        }
        cluster.run(Duration::from_micros(250));
    }
    assert_eq!(looked, 0b1110, "each has heard of the new life before the key was there again");
    let filled = now_ms(&cluster);
    cluster.run(Duration::from_secs(60));
    assert!((1..=3).all(|at| status(&cluster, at).converged_ms > Some(filled)));
}

const HOUR_MS: i64 = 3_600_000;

/// 3 is cut off, and takes a write that nobody else has. Whose clock is wrong by how much must not hide that.
#[test]
fn a_wrong_clock_makes_a_claim_older_and_never_newer() {
    for (wrong, by) in [(3, HOUR_MS), (3, -HOUR_MS), (1, HOUR_MS), (1, -HOUR_MS)] {
        let mut cluster = Cluster::new(3, 7, CoreConfig::default());
        cluster.wrong.insert(id(wrong), by);
        cluster.run(Duration::from_secs(90));
        let clock =
            |cluster: &Cluster, at| now_ms(cluster).saturating_add_signed(if at == wrong { by } else { 0 });
        for at in 1..=2 {
            // To a clock that is ahead all that others say is old.
            let fresh = clock(&cluster, at).min(now_ms(&cluster)) - 75_000;
            let known = status(&cluster, at).converged_ms;
            assert!(known > Some(fresh), "{wrong} by {by}: {at} knows {known:?}, not {fresh}");
        }
        cluster.cut.insert(id(3));
        let cut = [1, 2].map(|at| clock(&cluster, at));
        cluster.put(id(3), &key("k"), "v", None);
        for _ in 0..20 {
            cluster.run(Duration::from_secs(10));
            for (at, cut) in (1..=2).zip(cut) {
                let known = status(&cluster, at).converged_ms;
                assert!(known <= Some(cut), "{wrong} by {by}: {at} knows {known:?}, cut at {cut}");
            }
        }
    }
}

/// What was proven by a clock that was an hour ahead does not come true an hour later.
#[test]
fn a_clock_that_is_put_right_takes_nothing_from_the_time_to_come() {
    let mut cluster = Cluster::new(2, 8, CoreConfig::default());
    cluster.wrong.insert(id(1), HOUR_MS);
    cluster.run(Duration::from_secs(60));
    cluster.cut.insert(id(2));
    cluster.wrong.clear();
    let cut = now_ms(&cluster);
    cluster.put(id(2), &key("k"), "v", None);
    for _ in 0..75 {
        cluster.run(Duration::from_secs(60));
        let Status { converged_ms, members, .. } = status(&cluster, 1);
        assert!(*converged_ms <= Some(cut), "{converged_ms:?}, cut at {cut}");
        let proven = members.iter().find(|member| member.id == id(2)).unwrap().last_identical_ms;
        assert!(proven <= Some(cut), "{proven:?}, cut at {cut}");
    }
}

#[test]
fn a_clock_that_is_ahead_is_named_by_who_wrote_and_not_by_who_passed_it_on() {
    let mut cluster = Cluster::new(3, 14, CoreConfig::default());
    cluster.run(Duration::from_secs(10));
    let skew_ms = |cluster: &Cluster, of| {
        status(cluster, 1).members.iter().find(|member| member.id == id(of)).unwrap().skew_ms
    };
    // 1 hears of the write from 2, before it has met the incarnation that made it.
    cluster.cut = [id(1)].into();
    cluster.stop(id(3));
    cluster.wrong.insert(id(3), HOUR_MS);
    cluster.restart(id(3));
    cluster.put(id(3), &key("k"), "v", None);
    cluster.run(Duration::from_secs(10));
    cluster.cut = [id(3)].into();
    cluster.run(Duration::from_secs(30));
    assert_eq!(cluster.values(id(1), &key("k")), ["v"]);
    assert_eq!(skew_ms(&cluster, 2), 0);

    cluster.cut.clear();
    cluster.run(Duration::from_secs(30));
    assert!((3_500_000..=3_600_000).contains(&skew_ms(&cluster, 3)), "{}", skew_ms(&cluster, 3));
    assert_eq!(skew_ms(&cluster, 2), 0);
}
