//! Tests that all followers keep receiving writes after the larger of two zones has failed.

use std::{fs, mem};

use crate::support::{Cluster, Node, PortBlock, WAIT_TIMEOUT, mangrove, run, run_cli, wait_until};

const ZONES: [&str; 3] = ["large", "large", "small"];
const SURVIVOR: usize = 2;

fn lose_larger_zone(slots: &str, follower_count: usize, before_loss: fn(&Cluster)) -> Cluster {
    let mut used_ports = Vec::new();
    let mut cluster = Cluster::new_for_faults(ZONES.len(), &["--followers-max", slots, "--allow-drills"]);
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

    before_loss(&cluster);
    cluster.nodes[..SURVIVOR].iter_mut().for_each(Node::kill9);
    cluster.api(SURVIVOR).put("flag", "after");
    cluster.wait_everywhere("flag", Some("after"));
    let view = cluster.api(SURVIVOR).fetch("/v1/followers").unwrap().json();
    assert_eq!(view["slots"]["used"], follower_count, "{view}");
    cluster
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn last_member_takes_over_the_slots_of_the_others() {
    let cluster = lose_larger_zone("2", 6, |_| {});
    let output = run_cli(cluster.api(SURVIVOR), &["followers"]).stdout_text();
    assert!(output.contains("all of its 2 slots, and 4 that it has taken over"), "{output}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn last_member_feeds_followers_whose_gc_bounds_are_ahead() {
    lose_larger_zone("2", 6, |cluster| {
        let horizon = |index| {
            let view = cluster.api(index).fetch("/v1/cluster").unwrap().json();
            view["forgetting"]["horizon"].as_str().map(str::to_owned)
        };
        cluster.api(SURVIVOR).isolate("5m");
        wait_until("the majority has raised its horizon", WAIT_TIMEOUT, || {
            cluster.api(0).put("load", "");
            if horizon(0) > horizon(SURVIVOR) { Ok(()) } else { Err(format!("{:?}", horizon(0))) }
        });
        cluster.api(0).put("marker", "");
        wait_until("a follower has that horizon", WAIT_TIMEOUT, || {
            let has_marker = |index| cluster.api(index).get("marker").is_success();
            if (ZONES.len()..cluster.nodes.len()).any(has_marker) { Ok(()) } else { Err("none".to_owned()) }
        });
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn hundred_followers_survive_with_the_slots_that_init_gives() {
    let dir = tempfile::tempdir().unwrap();
    run(mangrove().args(["init", "--hosts=a"]).current_dir(dir.path()), WAIT_TIMEOUT).expect_code(0);
    let settings = fs::read_to_string(dir.path().join("cluster/a/mangrove.toml")).unwrap();
    lose_larger_zone(
        settings.lines().find_map(|line| line.strip_prefix("followers_max = ")).unwrap(),
        100,
        |_| {},
    );
}
