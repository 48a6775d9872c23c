//! Tests conditions in the commands and the Rust client, with and without a majority.

use std::time::Duration;

use crate::support::{Cluster, WAIT_TIMEOUT, assert_fails, parse_json, run_cli, wait_until};

/// Starts three members, of which the first is cut off.
fn start_with_minority() -> Cluster {
    let cluster = Cluster::start_for_faults(3, &["--allow-drills"]);
    cluster.api(0).isolate("5m");
    cluster.nodes[0].wait_view("its peers are down", |view| view.all_peers_are("down"));
    cluster
}

#[test]
fn only_the_majority_decides_conditions_and_linearizable_reads() {
    let cluster = start_with_minority();
    let create = ["put", "k", "v", "--if-none-match", "*", "--json"];
    let read = ["get", "k", "--r", "linearizable"];
    assert_fails(run_cli(cluster.api(0), &create), 2, "With --w 1");
    for command in ["delete", "incr"] {
        run_cli(cluster.api(0), &[command, "k", "--if-match", "*"]).expect_code(2);
    }
    run_cli(cluster.api(0), &read).expect_code(1);
    assert_eq!(cluster.api(0).get_text("k"), None);

    let written = parse_json(&run_cli(cluster.api(1), &create).expect_code(0));
    assert!(written["fence"].as_str().unwrap().parse::<u64>().is_ok(), "{written}");
    assert_eq!(run_cli(cluster.api(2), &read).expect_code(0).stdout_text().trim(), "v");
    assert_fails(run_cli(cluster.api(2), &create), 1, "does not satisfy the condition");
    let local = parse_json(&run_cli(cluster.api(0), &[&create[..], &["--w=1"]].concat()).expect_code(0));
    assert!(local["fence"].is_null(), "{local}");
}

#[test]
fn registration_works_in_a_minority() {
    let cluster = start_with_minority();
    let api = cluster.api(0);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let client = client::Client::new([cluster.nodes[0].url()]).unwrap();
    let key = model::Key::new("services/a").unwrap();
    let registration = runtime.block_on(client.register(&key, "address", Duration::from_secs(9))).unwrap();
    let etag = || api.fetch("/v1/kv/services/a").unwrap().header("etag").map(str::to_owned);
    let first = etag();
    wait_until("the registration was renewed", WAIT_TIMEOUT, || match etag() {
        Some(etag) if Some(&etag) != first.as_ref() => Ok(()),
        etag => Err(format!("{etag:?}")),
    });
    runtime.block_on(registration.close()).unwrap();
    assert_eq!(api.get_text("services/a"), None);
}
