//! Tests of joining, failure detection and address changes, including wiped nodes and lost seeds.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::{Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, run_cli, wait_until};
use jiff::Timestamp;

/// Writes the keys `k/0`, `k/1` and so on to a node.
fn fill(api: Api, count: usize) {
    (0..count).for_each(|number| drop(api.put(&format!("k/{number}"), format!("value {number}"))));
}

fn assert_filled(api: Api, count: usize) {
    for number in 0..count {
        assert_eq!(
            api.get_text(&format!("k/{number}")),
            Some(format!("value {number}")),
            "at {}",
            api.address
        );
    }
}

#[test]
fn wiped_node_rejoins_under_same_name_and_recovers_all_data() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    fill(cluster.api(0), 1_000);
    cluster.api(1).put("deleted", "x");
    cluster.wait_equal_roots();
    cluster.api(0).delete("deleted");
    cluster.wait_equal_roots();
    let old_id = cluster.nodes[2].view().node.id;
    cluster.nodes[2].kill9();
    cluster.nodes[2].wipe();
    cluster.nodes[2].start();
    // Until the node has all the data, it must respond with 503 and never with 404 or a partial listing.
    let api = cluster.api(2);
    let mut unready_count = 0;
    wait_until("the wiped node serves reads again", WAIT_TIMEOUT, || {
        let response = api.fetch("/v1/kv/k/999")?;
        match response.status {
            200 => return Ok(()),
            503 => unready_count += 1,
            status => panic!("a node without its data responded with {status} {}", response.text()),
        }
        let listing = api.fetch("/v1/kv?limit=1000")?;
        let listed_count = (listing.status == 200).then(|| listing.json()["items"].as_array().unwrap().len());
        assert!(listing.status == 503 || listed_count == Some(1_000), "listed {listed_count:?} of 1000 keys");
        Err(response.text())
    });
    println!("the node responded with 503 {unready_count} times");
    let restarted_at = Timestamp::now();
    cluster.nodes[2].wait_ready();
    assert_filled(api, 1_000);
    assert_eq!(api.get_text("deleted"), None);
    // The root may differ from the earlier one, because the tombstone may have been collected since.
    cluster.wait_in_sync(restarted_at);
    assert_eq!(cluster.nodes[2].view().keys, 1_000);
    for node in &cluster.nodes {
        let view = node.wait_view("three members, all alive", |view| {
            view.members.len() == 3 && view.all_peers_are("alive")
        });
        assert_ne!(view.member("n3").unwrap().id, old_id, "a wiped node must get a new id");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn cluster_survives_loss_of_its_only_seed() {
    let mut cluster = Cluster::new_for_faults(5, FAST_REPAIR);
    let seed = cluster.nodes[0].gossip;
    cluster.nodes[0].seeds.clear();
    cluster.nodes[1..].iter_mut().for_each(|node| node.seeds = vec![seed]);
    cluster.start_all();
    fill(cluster.api(3), 100);
    cluster.wait_equal_roots();

    cluster.nodes[0].kill9();
    for number in 0..100 {
        cluster.api(1 + number % 4).put(&format!("after/{number}"), number.to_string());
    }
    for number in 0..100 {
        cluster.wait_everywhere(&format!("after/{number}"), Some(&number.to_string()));
    }
    cluster.wait_equal_roots();
    // A member whose only seed is down still finds its peers through its stored membership.
    cluster.nodes[3].stop();
    cluster.api(1).put("while%20n4%20was%20away", "1");
    cluster.nodes[3].start_and_wait();
    cluster.nodes[4].kill9();
    cluster.api(2).put("while%20n5%20was%20away", "2");
    cluster.nodes[4].start_and_wait();
    cluster.wait_in_sync(Timestamp::now());

    cluster.nodes[0].start_and_wait();
    let restarted_at = Timestamp::now();
    cluster.wait_in_sync(restarted_at);
    cluster.assert_everywhere("while%20n4%20was%20away", Some("1"));
    cluster.assert_everywhere("while%20n5%20was%20away", Some("2"));
    for api in cluster.apis() {
        assert_filled(api, 100);
        let view = api.view().unwrap();
        assert_eq!((view.members.len(), view.keys), (5, 202));
    }
}

#[test]
fn node_keeps_identity_after_address_change() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    fill(cluster.api(0), 50);
    cluster.wait_equal_roots();
    let id = cluster.nodes[2].view().node.id;
    let mut old_addresses = BTreeSet::new();
    // The second round has no seeds, so the node must rely on the peer addresses that it has stored.
    for (round, with_seeds) in [(0, true), (1, false)] {
        cluster.nodes[2].stop();
        old_addresses.insert(cluster.nodes[2].gossip.to_string());
        let (http, gossip) = (cluster.ports.next_address(), cluster.ports.next_address());
        (cluster.nodes[2].http, cluster.nodes[2].gossip) = (http, gossip);
        if !with_seeds {
            cluster.nodes[2].seeds.clear();
        }
        cluster.api(0).put(&format!("missed/{round}"), "x");
        cluster.nodes[2].start_and_wait();
        cluster.wait_in_sync(Timestamp::now());
        cluster.assert_everywhere(&format!("missed/{round}"), Some("x"));
        assert_eq!(cluster.nodes[2].view().node.id, id);
        for node in &cluster.nodes {
            let view = node.wait_view("the new address", |view| {
                view.member("n3")
                    .is_some_and(|n3| n3.gossip == Some(gossip.to_string()) && n3.liveness == "alive")
            });
            let ids: BTreeSet<&str> = view.members.iter().map(|member| member.id.as_str()).collect();
            assert!(view.members.len() == 3 && ids.len() == 3 && ids.contains(id.as_str()));
            let addresses = view.members.iter().filter_map(|member| member.gossip.clone());
            assert!(addresses.into_iter().all(|address| !old_addresses.contains(&address)));
        }
    }
    assert_filled(cluster.api(2), 50);
}

/// This happens when each node binds HTTP to 127.0.0.1: every advertised address then leads to the local
/// node.
#[test]
fn node_at_another_members_address_is_not_mistaken_for_it() {
    let mut cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    cluster.nodes[1].stop();
    cluster.nodes[0].stop();
    cluster.nodes[0].http = cluster.nodes[1].http;
    cluster.nodes[0].start_and_wait();
    let commands =
        [&["leave", "--node", "n2", "--yes"][..], &["drill", "isolate", "--node", "n2", "--for", "1s"]];
    for arguments in commands {
        assert_fails(run_cli(cluster.api(2), arguments), 1, "that address reaches n1");
    }
    cluster.nodes[2].wait_view("n1 still a member", |view| {
        view.members.len() == 3 && view.member("n1").is_some_and(|n1| n1.liveness == "alive")
    });
}

#[test]
fn cluster_reconnects_through_seed_after_all_addresses_change() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    fill(cluster.api(0), 20);
    let root = cluster.wait_equal_roots();
    let ids: Vec<String> = cluster.nodes.iter().map(|node| node.view().node.id).collect();
    for number in 0..3 {
        cluster.nodes[number].stop();
        let (http, gossip) = (cluster.ports.next_address(), cluster.ports.next_address());
        (cluster.nodes[number].http, cluster.nodes[number].gossip) = (http, gossip);
    }
    // The seed's new address is the only one that the nodes know.
    let seed = cluster.nodes[1].gossip;
    cluster.nodes.iter_mut().for_each(|node| node.seeds = vec![seed]);
    cluster.start_all();
    assert_eq!(cluster.wait_in_sync(Timestamp::now()), root);
    let ids_after_move: Vec<String> = cluster.nodes.iter().map(|node| node.view().node.id).collect();
    assert_eq!(ids_after_move, ids);
    assert_filled(cluster.api(2), 20);
}

#[test]
fn killed_node_is_detected_as_down() {
    // `detects_killed_member_within_five_seconds` in the gossip crate checks how long this takes.
    let mut cluster = Cluster::start_for_faults(3, &[]);
    cluster.nodes[1].kill9();
    for node in [&cluster.nodes[0], &cluster.nodes[2]] {
        node.wait_view("n2 down", |view| view.member("n2").is_some_and(|n2| n2.liveness == "down"));
    }
    cluster.nodes[1].start_and_wait();
    for node in &cluster.nodes {
        node.wait_view("all alive", |view| view.all_peers_are("alive"));
    }
}

#[test]
fn concurrent_founders_form_one_cluster() {
    let mut cluster = Cluster::new(4, FAST_REPAIR);
    // Several founders can reach each other, as happens when all nodes share the same settings.
    cluster.nodes[2].is_founder = true;
    cluster.nodes[3].is_founder = true;
    cluster.start_all();
    let cluster_ids: BTreeSet<_> = cluster.nodes.iter().map(|node| node.view().cluster.unwrap()).collect();
    assert_eq!(cluster_ids.len(), 1);
    for number in 0..4 {
        cluster.api(number).put(&format!("by/{number}"), "x");
    }
    cluster.wait_in_sync(Timestamp::now());
    assert_eq!(cluster.api(0).list_keys("by/").len(), 4);
}

#[test]
fn node_is_not_ready_until_it_has_joined() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    // A seed can be a host name.
    let seed = format!("localhost:{}", cluster.nodes[0].gossip.port());
    cluster.nodes[1].seeds.clear();
    cluster.nodes[1].flags.extend(["--join".to_owned(), seed]);
    cluster.nodes[1].start();
    let api = cluster.api(1);
    wait_until("the node responds before it has joined", WAIT_TIMEOUT, || {
        let response = api.fetch("/readyz")?;
        assert_eq!(response.status, 503, "{}", response.text());
        Ok(())
    });
    for response in [api.fetch("/v1/kv/a"), api.try_put("a", "1"), api.try_delete("a"), api.fetch("/v1/kv")] {
        let response = response.unwrap();
        assert_eq!(
            (response.status, response.problem_type().as_deref()),
            (503, Some("not-ready")),
            "{}",
            response.text()
        );
    }
    assert_eq!(api.fetch("/healthz").unwrap().status, 200);
    assert_eq!(api.view().unwrap().cluster, None);
    // The node can be stopped while it waits to join.
    cluster.nodes[1].stop();
    cluster.nodes[1].start();
    // The seed starts after the joining node.
    cluster.nodes[0].start_and_wait();
    cluster.nodes[1].wait_ready();
    api.put("a", "1");
    cluster.wait_everywhere("a", Some("1"));
}

#[test]
fn joiner_receives_existing_data_and_empty_singleton_joins_seed_cluster() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    cluster.nodes[0].start_and_wait();
    fill(cluster.api(0), 50);
    cluster.add_node("late", FAST_REPAIR).start_and_wait();
    assert_filled(cluster.api(1), 50);

    // A single node without data can abandon its own cluster for that of its seeds, because nothing is lost.
    let singleton = cluster.add_node("alone", FAST_REPAIR);
    let seeds = std::mem::take(&mut singleton.seeds);
    singleton.start_and_wait();
    let own_cluster_id = singleton.view().cluster;
    singleton.stop();
    singleton.seeds = seeds;
    singleton.start_and_wait();
    let view = singleton
        .wait_view("the other cluster", |view| view.cluster != own_cluster_id && view.members.len() == 3);
    assert_eq!(view.cluster, cluster.nodes[0].view().cluster);
    cluster.wait_in_sync(Timestamp::now());
    assert_filled(cluster.api(2), 50);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn singleton_loses_no_acknowledged_writes_when_it_finds_another_cluster() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    cluster.nodes[0].start_and_wait();
    fill(cluster.api(0), 1);
    let (seeds, mut total_acknowledged) = (vec![cluster.nodes[0].gossip], 0);
    let seed_cluster_id = cluster.nodes[0].view().cluster;
    for attempt in 0..4 {
        let singleton = cluster.add_node(&format!("alone{attempt}"), FAST_REPAIR);
        singleton.seeds.clear();
        singleton.start_and_wait();
        singleton.stop();
        singleton.seeds.clone_from(&seeds);
        singleton.start();
        // Each attempt starts writing slightly later, so that one of them races with the switch of clusters.
        let (api, mut acknowledged) = (singleton.api(), Vec::new());
        std::thread::sleep(Duration::from_millis(attempt * 30));
        let started_at = Instant::now();
        // Write for one second, and then continue until at least one write has been acknowledged.
        while started_at.elapsed() < Duration::from_secs(1)
            || (acknowledged.is_empty() && singleton.is_alive())
        {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "no write was acknowledged");
            let key = format!("attempt/{attempt}/{}", started_at.elapsed().as_micros());
            if api.try_put(&key, "x").is_ok_and(|response| response.is_success()) {
                acknowledged.push(key);
            }
        }
        wait_until("the node has joined, stayed separate or exited", WAIT_TIMEOUT, || {
            let stays_separate = singleton.log().contains("the seed is of another cluster");
            if !singleton.is_alive() || stays_separate || api.view()?.cluster == seed_cluster_id {
                Ok(())
            } else {
                Err(singleton.log())
            }
        });
        if !singleton.is_alive() {
            // The node already had keys when it found that its seeds belong to another cluster, which is a
            // configuration error.
            assert_eq!(singleton.wait_exit().code(), Some(2));
            singleton.seeds.clear();
            singleton.start();
        }
        singleton.wait_ready();
        println!("{} acknowledged, then {}", acknowledged.len(), singleton.view().summary());
        total_acknowledged += acknowledged.len();
        for key in acknowledged {
            assert_eq!(api.get_text(&key).as_deref(), Some("x"), "{key}");
        }
    }
    assert_ne!(total_acknowledged, 0, "nothing was acknowledged, so nothing could be lost");
}

#[test]
fn rejects_join_with_name_of_live_member() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    cluster.api(0).put("a", "1");
    let duplicate = cluster.add_node("twin", FAST_REPAIR);
    duplicate.name = "n2".to_owned();
    duplicate.start();
    let api = duplicate.api();
    // The duplicate keeps retrying, and must be rejected while n2 is alive. The wait covers several attempts.
    let started_at = Instant::now();
    wait_until("the duplicate stays rejected", WAIT_TIMEOUT, || {
        let ready = api.fetch("/readyz")?;
        assert_eq!(ready.status, 503, "{}", ready.text());
        if started_at.elapsed() > Duration::from_secs(4) { Ok(()) } else { Err("still observing".to_owned()) }
    });
    for node in &cluster.nodes[..2] {
        let view = node.view();
        assert!(view.members.len() == 2 && view.all_peers_are("alive"), "{}", view.summary());
    }
    assert!(cluster.nodes[2].is_alive());
}
