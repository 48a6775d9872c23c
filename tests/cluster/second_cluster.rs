//! Tests of a node without seeds that starts at the address of another cluster's member.

use crate::support::{
    Api, Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, WatchClient, mangrove, run, run_cli, wait_until,
};

/// Returns members that all have the key `flag`. The first has no seeds.
fn start_cluster(count: usize, has_secret: bool) -> Cluster {
    let mut cluster = Cluster::new_for_faults(count, FAST_REPAIR);
    if has_secret {
        let secret = cluster.temp_dir().join("secret").display().to_string();
        run(mangrove().args(["secret", "new", &secret]), WAIT_TIMEOUT).expect_code(0);
        cluster.nodes.iter_mut().for_each(|node| node.flags.push(format!("--secret-file={secret}")));
    }
    (cluster.nodes[0].is_founder, cluster.nodes[0].seeds) = (false, Vec::new());
    cluster.start_all();
    cluster.api(0).put("flag?w=all", "on");
    cluster.wait_equal_roots();
    cluster
}

#[track_caller]
fn wait_refusal(api: Api, reason: &str) {
    wait_until(format!("/readyz reports {reason:?}"), WAIT_TIMEOUT, || {
        let response = api.fetch("/readyz")?;
        (response.status == 503 && response.text().contains(reason)).then_some(()).ok_or(response.text())
    });
}

/// Stops all members, wipes the first, and starts it alone, so that it serves as a cluster of its own.
fn start_wiped_first_member_alone(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill9);
    cluster.nodes[0].wipe();
    cluster.nodes[0].start_and_wait();
}

#[test]
fn wiped_first_member_joins_its_former_peers() {
    for has_secret in [false, true] {
        let mut cluster = start_cluster(3, has_secret);
        // Without seeds, the peers call only to connect.
        for node in &mut cluster.nodes[1..] {
            node.stop();
            node.seeds.clear();
            node.start_and_wait();
        }
        let cluster_id = cluster.nodes[1].view().cluster;
        cluster.nodes[0].kill9();
        cluster.nodes[0].wipe();
        cluster.nodes[0].start();
        cluster.nodes[0].wait_view("its old cluster", |view| view.cluster == cluster_id);
        cluster.start_all();
        cluster.assert_everywhere("flag", Some("on"));
        let dir = &cluster.nodes[0].data_dir;
        assert!(!dir.join("former-peers").exists() && !dir.join("loss").exists());
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn founder_that_other_machines_can_reach_waits_for_a_call_before_it_serves() {
    let mut cluster = Cluster::new(1, &["--insecure"]);
    let node = &mut cluster.nodes[0];
    (node.is_founder, node.seeds) = (false, Vec::new());
    node.flags.push(format!("--advertise={}", node.gossip));
    node.gossip.set_ip([0, 0, 0, 0].into());
    node.start();
    let api = node.api();
    wait_until("the node serves", WAIT_TIMEOUT, || match api.fetch("/v1/kv/flag?r=quorum")?.status {
        404 => Ok(()),
        status => Err(status.to_string()),
    });
    // A stall can only make the first answer later.
    let uptime_ms = api.fetch("/v1/cluster").unwrap().json()["node"]["uptime_ms"].as_u64().unwrap();
    assert!(uptime_ms >= 3_000, "{uptime_ms}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn wiped_first_member_founds_no_cluster_if_it_restarts_before_it_has_joined() {
    // One of two members cannot replace the other.
    let mut cluster = start_cluster(2, false);
    start_wiped_first_member_alone(&mut cluster);
    cluster.nodes[1].start();
    wait_refusal(cluster.api(0), "joins its former peers");
    cluster.nodes.iter_mut().for_each(Node::kill9);
    cluster.nodes[0].start();
    wait_refusal(cluster.api(0), "joins its former peers");
    cluster.nodes[1].start_and_wait();
    cluster.nodes[1].wait_view("n1 down", |view| view.all_peers_are("down"));
    wait_until("n1 is evicted", WAIT_TIMEOUT, || {
        let output = run_cli(cluster.api(1), &["evict", "n1", "--force", "--yes"]);
        (output.code() == Some(0)).then_some(()).ok_or(output.stderr)
    });
    cluster.start_all();
    cluster.assert_everywhere("flag", Some("on"));
}

#[test]
fn wiped_first_member_with_writes_stops_serving_and_keeps_them() {
    let mut cluster = start_cluster(3, true);
    start_wiped_first_member_alone(&mut cluster);
    let api = cluster.api(0);
    api.put("early", "v");
    let mut watch = WatchClient::open(api, "prefix=", None);
    cluster.nodes[1].start();
    wait_refusal(api, "second cluster");
    while watch.next_event().is_some() {}

    // The node remembers this although nobody calls any more. It logs the refusal once it has saved it.
    cluster.nodes[0].wait_log("mangrove salvage", 1);
    cluster.nodes[..2].iter_mut().for_each(Node::kill9);
    cluster.nodes[0].start();
    wait_refusal(api, "mangrove salvage");
    let responses = [api.fetch("/v1/kv/flag?r=quorum"), api.try_put("new?w=quorum", "v")];
    assert_eq!(responses.map(|response| response.unwrap().status), [503, 503]);
    assert!(run_cli(api, &["followers", "reset", "--yes"]).expect_code(1).stderr.contains("accept-loss"));

    let saved = cluster.temp_dir().join("saved");
    cluster.nodes[0].stop();
    run(mangrove().arg("salvage").args([&cluster.nodes[0].data_dir, &saved]), WAIT_TIMEOUT).expect_code(0);
    cluster.nodes[0].start();
    wait_refusal(api, "mangrove salvage");
    assert!(
        run_cli(api, &["import", saved.to_str().unwrap()]).expect_code(1).stderr.contains("second cluster")
    );
    cluster.nodes[0].stop();
    cluster.nodes[0].wipe();
    cluster.nodes[0].seeds = vec![cluster.nodes[1].gossip];
    cluster.start_all();
    run_cli(api, &["import", saved.to_str().unwrap()]).expect_code(0);
    cluster.wait_everywhere("early", Some("v"));
    cluster.assert_everywhere("flag", Some("on"));
}

/// Waits until the first node has refused several further calls, so that it has had reason to check them.
fn wait_for_calls(cluster: &Cluster) {
    let count = || cluster.api(0).metric(r#"mangrove_peer_refused_total{reason="cluster"}"#);
    let target = count() + 3.0;
    wait_until("the other cluster calls", WAIT_TIMEOUT, || {
        (count() >= target).then_some(()).ok_or(count().to_string())
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn new_node_with_another_name_serves_once_an_operator_accepts_it() {
    let mut cluster = start_cluster(2, false);
    cluster.nodes[0].name = "other".to_owned();
    start_wiped_first_member_alone(&mut cluster);
    cluster.nodes[1].start();
    let api = cluster.api(0);
    wait_refusal(api, "accept-loss");
    run_cli(api, &["accept-loss", "--yes"]).expect_code(0);
    cluster.nodes[0].stop();
    cluster.nodes[0].start_and_wait();
    wait_for_calls(&cluster);
    assert_eq!(api.get_text("flag"), None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn single_node_that_is_older_than_the_expected_member_keeps_serving() {
    let mut cluster = Cluster::new_for_faults(2, FAST_REPAIR);
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start_and_wait();
    cluster.api(0).put("own", "v");
    cluster.nodes[0].stop();
    let own_dir = cluster.nodes[0].data_dir.clone();
    cluster.nodes[0].data_dir = cluster.temp_dir().join("member");
    cluster.start_all();
    cluster.nodes[0].kill9();
    cluster.nodes[0].data_dir = own_dir;
    cluster.nodes[0].start_and_wait();
    wait_for_calls(&cluster);
    assert_eq!(cluster.api(0).get_text("own").as_deref(), Some("v"));
}
