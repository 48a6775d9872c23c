//! Tests the hints that members keep for one that is away.

use std::ops::Range;

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{Api, Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, wait_until};

const BATCH_SIZE: usize = 500;

pub fn run_batches(api: Api, numbers: Range<usize>, operation: impl Fn(String) -> Value) {
    let operations: Vec<Value> = numbers.map(|number| operation(format!("k/{number}"))).collect();
    for batch in operations.chunks(BATCH_SIZE) {
        let body = json!({ "operations": batch }).to_string();
        let response =
            api.send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body).unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
}

pub fn put_all(api: Api, numbers: Range<usize>, text: &str) {
    run_batches(api, numbers, |key| json!({"op": "put", "key": key, "text": text}));
}

pub fn has_hint_file(node: &Node) -> bool {
    node.data_dir.join("engine/hints").exists()
}

fn stop_last_member(cluster: &mut Cluster) {
    cluster.nodes[2].stop();
    for node in &cluster.nodes[..2] {
        node.wait_view("n3 down", |view| view.member("n3").is_some_and(|member| member.liveness == "down"));
    }
}

#[track_caller]
pub fn wait_hints(node: &Node) {
    wait_until(format!("{} has hints", node.name), WAIT_TIMEOUT, || {
        let has_hints = node.api().metric("mangrove_hint_bytes") > 0.0 && has_hint_file(node);
        if has_hints { Ok(()) } else { Err("it has none".to_owned()) }
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn returning_member_is_repaired_from_hints_that_survive_a_clean_restart() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let api = cluster.api(0);
    put_all(api, 0..1_000, "old");
    cluster.wait_equal_roots();
    assert!(!cluster.nodes.iter().any(has_hint_file));

    stop_last_member(&mut cluster);
    put_all(api, 1_000..4_000, "new");
    put_all(api, 0..300, "overwritten");
    run_batches(api, 300..600, |key| json!({"op": "delete", "key": key}));
    cluster.wait_equal_roots();
    wait_hints(&cluster.nodes[0]);
    // The restarted member is the only source, so the repair can use no other hints.
    cluster.nodes[1].stop();
    cluster.nodes[0].stop();
    cluster.nodes[0].start_and_wait();

    cluster.nodes[2].start_and_wait();
    cluster.wait_equal_roots();
    let returned = cluster.api(2);
    assert_eq!(returned.view().unwrap().keys, 3_700);
    assert_eq!(returned.get_text("k/0").as_deref(), Some("overwritten"));
    assert_eq!(returned.get_text("k/300"), None);
    let repairs = [api, returned].map(|api| api.fetch("/v1/repairs").unwrap().json());
    let mut sessions = repairs.iter().flat_map(|repairs| repairs["repairs"].as_array().unwrap());
    assert!(sessions.any(|session| session["reason"].as_str().unwrap().contains("hints")), "{repairs:#?}");

    cluster.nodes[1].start_and_wait();
    wait_until("the hints are removed", WAIT_TIMEOUT, || {
        match cluster.nodes.iter().find(|node| has_hint_file(node)) {
            Some(node) => Err(format!("{} has hints", node.name)),
            None => Ok(()),
        }
    });
    assert_eq!(api.metric("mangrove_hint_bytes"), 0.0);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_with_a_limit_of_zero_keeps_no_hints() {
    let mut cluster = Cluster::new(3, FAST_REPAIR);
    cluster.nodes[1].flags.extend(["--hint-bytes-max", "0"].map(str::to_owned));
    cluster.start_all();
    stop_last_member(&mut cluster);
    put_all(cluster.api(1), 0..3_000, "new");
    cluster.wait_equal_roots();
    wait_hints(&cluster.nodes[0]);
    assert!(!has_hint_file(&cluster.nodes[1]));
    cluster.nodes[2].start_and_wait();
    assert_eq!(cluster.api(2).view().unwrap().keys, 3_000);
}
