//! Tests that all followers keep receiving writes after the larger of two zones has failed.

use std::{fs, mem};

use crate::support::{Cluster, Node, PortBlock, WAIT_TIMEOUT, mangrove, run, wait_until};

const ZONES: [&str; 3] = ["large", "large", "small"];
const SURVIVOR: usize = 2;

fn lose_larger_zone(slots: &str, follower_count: usize) {
    let mut used_ports = Vec::new();
    let mut cluster = Cluster::new_for_faults(ZONES.len(), &["--followers-max", slots]);
    for (node, zone) in cluster.nodes.iter_mut().zip(ZONES) {
        node.flags.push(format!("--zone={zone}"));
    }
    cluster.start_all();
    cluster.api(0).put("flag", "before");
    for number in 0..follower_count {
        // One block has too few ports for all followers.
        if number % 30 == 29 {
            used_ports.push(mem::replace(&mut cluster.ports, PortBlock::reserve()));
        }
        cluster.add_follower(&format!("f{number}"), &[0, 1, 2], &["--memory"]);
    }
    for batch in cluster.nodes[ZONES.len()..].chunks_mut(10) {
        batch.iter_mut().for_each(Node::start);
        batch.iter_mut().for_each(Node::wait_ready);
    }
    cluster.wait_everywhere("flag", Some("before"));

    // A member cannot feed a follower whose GC bounds are higher than its own. They stop rising after the last write.
    let read_bounds = |index| {
        let gc = &cluster.api(index).fetch("/v1/cluster").unwrap().json()["forgetting"];
        [gc["watermark"].clone(), gc["horizon"].clone()]
    };
    let listing = cluster.api(SURVIVOR).fetch("/v1/kv").unwrap().json();
    let written_at = listing["items"][0]["time"].as_str().unwrap();
    wait_until("the members have equal GC bounds beyond the write", WAIT_TIMEOUT, || {
        let bounds = [SURVIVOR, 0, 1].map(read_bounds);
        let are_equal = bounds.iter().all(|other| *other == bounds[0]);
        let are_final = bounds[0].iter().all(|bound| bound.as_str() >= Some(written_at));
        if are_equal && are_final { Ok(()) } else { Err(format!("{bounds:?}")) }
    });
    cluster.nodes[..SURVIVOR].iter_mut().for_each(Node::kill9);
    cluster.api(SURVIVOR).put("flag", "after");
    cluster.wait_everywhere("flag", Some("after"));
    let view = cluster.api(SURVIVOR).fetch("/v1/followers").unwrap().json();
    assert_eq!(view["slots"]["used"], follower_count, "{view}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn last_member_takes_over_the_slots_of_the_others() {
    lose_larger_zone("2", 6);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn hundred_followers_survive_with_the_slots_that_init_gives() {
    let dir = tempfile::tempdir().unwrap();
    run(mangrove().args(["init", "--hosts=a"]).current_dir(dir.path()), WAIT_TIMEOUT).expect_code(0);
    let settings = fs::read_to_string(dir.path().join("cluster/a/mangrove.toml")).unwrap();
    lose_larger_zone(settings.lines().find_map(|line| line.strip_prefix("followers_max = ")).unwrap(), 100);
}
