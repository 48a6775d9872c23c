//! Tests `mangrove scale-down`.

use crate::support::{Cluster, FAST_REPAIR, assert_fails, parse_json, run_cli, wait_status_text};

fn start_named(names: &[&str]) -> Cluster {
    let mut cluster = Cluster::new_for_faults(names.len(), FAST_REPAIR);
    for (node, name) in cluster.nodes.iter_mut().zip(names) {
        (*name).clone_into(&mut node.name);
    }
    cluster.start_all();
    cluster
}

#[test]
fn only_members_with_higher_ordinals_hand_over_and_leave() {
    let mut cluster = start_named(&["kv-0", "other-7", "kv-2", "kv-10"]);
    cluster.api(3).put("k", "v");
    // The endpoint may itself be one of the members that leave.
    let left = parse_json(&run_cli(cluster.api(3), &["scale-down", "kv", "2", "--json"]).expect_code(0));
    let names: Vec<_> = left.as_array().unwrap().iter().map(|row| row["node"].as_str().unwrap()).collect();
    assert_eq!(names, ["kv-10", "kv-2"]);
    for node in &mut cluster.nodes[2..] {
        assert_eq!(node.wait_exit().code(), Some(0));
    }
    cluster.nodes[0].wait_view("two members", |view| view.members.len() == 2);
    cluster.wait_equal_roots();
    cluster.assert_everywhere("k", Some("v"));
    let repeated = run_cli(cluster.api(0), &["scale-down", "kv", "2"]).expect_code(0);
    assert_eq!(repeated.stdout_text(), "no member needs to leave\n");
}

#[test]
fn no_member_leaves_if_one_is_down_or_the_arguments_are_wrong() {
    let mut cluster = start_named(&["kv-0", "kv-1", "kv-2"]);
    let api = cluster.api(0);
    assert_fails(run_cli(api, &["scale-down", "vk", "1"]), 2, "the members are: kv-");
    run_cli(api, &["scale-down", "kv", "0"]).expect_code(2);
    cluster.nodes[1].stop();
    wait_status_text(api, &["kv-1 is down", "catches up by itself"]);
    assert!(!run_cli(api, &["status"]).stdout_text().contains("evict"));
    assert_fails(run_cli(api, &["scale-down", "kv", "1"]), 1, "kv-1 cannot hand over its data: it is down");
    assert_fails(run_cli(api, &["scale-down", "kv", "2"]), 1, "kv-1 cannot take over: it is down");
    let ignored = run_cli(api, &["scale-down", "kv", "1", "--best-effort"]).expect_code(0);
    assert!(ignored.stderr.contains("kv-1 cannot hand over"), "{}", ignored.stderr);
    cluster.api(2).put("still-a-member", "v");
    cluster.nodes[2].stop();
    wait_status_text(api, &["are down"]);
}
