//! Tests zones on one machine. The checks in `tests/cluster/regions` add the distance.

use crate::support::{
    Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, parse_json, run_cli, wait_until,
};

fn start(zones: &[&str]) -> Cluster {
    let mut cluster = Cluster::new_for_faults(zones.len(), &[FAST_REPAIR, &["--followers-max=4"]].concat());
    for (node, zone) in cluster.nodes.iter_mut().zip(zones) {
        node.flags.push(format!("--zone={zone}"));
        node.start_and_wait();
    }
    cluster
}

#[track_caller]
fn wait_write_status(api: Api, status: u16) {
    wait_until(format!("a write to two zones gets {status}"), WAIT_TIMEOUT, || {
        let response = api.try_put("probe?w=two-zones&r=1&timeout=500ms", "v")?;
        (response.status == status && !response.text().contains("too-few-copies"))
            .then_some(())
            .ok_or(response.text())
    });
}

#[test]
fn write_to_two_zones_survives_the_larger_zone() {
    let mut cluster = start(&["east", "east", "west"]);
    let (east, west) = (cluster.api(0), cluster.api(2));
    wait_write_status(east, 204);
    let status = run_cli(west, &["status"]).expect_code(0).stdout_text();
    assert!(status.contains("zone east has 2 of the 3 members"), "{status}");
    assert!(west.fetch("/").unwrap().text().contains("zone east"));
    assert_eq!(east.fetch("/v1/kv/probe?r=two-zones").unwrap().status, 400);

    cluster.nodes[2].pause();
    assert_eq!(east.try_put("unsafe?w=two-zones&timeout=300ms", "v").unwrap().status, 503);
    wait_write_status(east, 503);
    assert_fails(run_cli(east, &["put", "refused", "v", "--w", "two-zones"]), 1, "two zones");
    assert!(run_cli(east, &["status"]).stdout_text().contains("zone west is down"));
    east.put("majority?w=quorum", "v");
    cluster.nodes[2].resume();
    wait_write_status(east, 204);

    east.put("old/1?w=all", "v");
    for command in ["put key v", "incr counter", "delete --prefix old/ --yes"] {
        run_cli(east, &Vec::from_iter(command.split(' ').chain(["--w=two-zones"]))).expect_code(0);
    }
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill9());
    let values = ["key", "counter", "old/1", "refused"].map(|key| west.get_text(key));
    assert_eq!(values.each_ref().map(Option::as_deref), [Some("v"), Some("1"), None, None]);
}

#[test]
fn changed_zone_takes_effect_and_loses_nothing() {
    let mut cluster = start(&["east", "west"]);
    let api = cluster.api(0);
    for (flag, status) in [("--zone=east", 409), ("--zone=wset", 204)] {
        cluster.nodes[1].kill9();
        api.put(&status.to_string(), "v");
        *cluster.nodes[1].flags.last_mut().unwrap() = flag.into();
        cluster.nodes[1].start_and_wait();
        wait_write_status(api, status);
        assert_eq!(api.try_put("new?w=two-zones", "v").unwrap().is_success(), api.get_text("new").is_some());
    }
    cluster.wait_equal_roots();
    assert_eq!(cluster.api(1).list_keys(""), ["204", "409", "new", "probe"]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn follower_returns_to_the_member_in_its_zone() {
    let mut cluster = start(&["east", "west", "north"]);
    let index = cluster.add_follower("f1", &[0, 1, 2], &["--zone=west", "--memory"]);
    cluster.nodes[1].stop();
    cluster.nodes[index].start_and_wait();
    cluster.nodes[1].start_and_wait();
    wait_until("the follower moves", 3 * WAIT_TIMEOUT, || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        let view = parse_json(&run_cli(cluster.api(index), &["followers", "--json"]));
        (view["follower"]["upstream"] == cluster.nodes[1].url()).then_some(()).ok_or(view.to_string())
    });
    cluster.api(index).put("key?w=two-zones", "v");
}
