//! Tests of `mangrove verify` and `mangrove diff`, which compare the data of members.

use crate::support::{Api, Cluster, CommandOutput, assert_fails, parse_json, run_cli};
use serde_json::Value;

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--allow-drills"];

fn verify(api: Api, timeout: &str) -> CommandOutput {
    run_cli(api, &["verify", "--json", "--patience", timeout])
}

fn diff(api: Api, first: &str, second: &str) -> CommandOutput {
    run_cli(api, &["diff", first, second, "--json", "--patience", "1s"])
}

#[test]
fn merkle_tree_is_identical_on_all_members() {
    let cluster = Cluster::start(3, FLAGS);
    (0..200).for_each(|number| drop(cluster.api(number % 3).put(&format!("k/{number}"), "x")));
    let root = cluster.wait_equal_roots();
    let trees: Vec<Value> =
        cluster.apis().into_iter().map(|api| api.fetch("/v1/tree").unwrap().json()).collect();
    for tree in &trees {
        assert_eq!((&tree["hash"], &tree["count"]), (&root.clone().into(), &200.into()));
        assert_eq!(tree["entries"], trees[0]["entries"]);
        let parts = tree["parts"].as_array().unwrap();
        assert_eq!(parts.iter().map(|part| part["count"].as_u64().unwrap()).sum::<u64>(), 200);
    }
    let report = parse_json(&verify(cluster.api(1), "10s").expect_code(0));
    assert_eq!((&report["equal"], &report["root"]), (&true.into(), &root.into()), "{report}");
    let text = run_cli(cluster.api(1), &["verify"]).expect_code(0).stdout_text();
    assert!(text.contains("n1, n2, n3 hold the same"), "{text}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn diff_lists_keys_that_differ_during_partition() {
    let cluster = Cluster::start(3, FLAGS);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    // Write more keys than fit into a single response.
    (0..1_500).for_each(|number| drop(api1.put(&format!("k/{number}"), "x")));
    let isolate =
        |duration| run_cli(api1, &["drill", "isolate", "--node", "n3", "--for", duration]).expect_code(0);
    cluster.wait_equal_roots();
    isolate("5m");
    api1.put("here only", "1");
    api1.put("k/1", "changed");
    api1.delete("k/2");
    api3.put("there only", "3");
    // Both sides delete this key independently. Clients cannot observe a difference, so none is reported.
    api1.delete("k/3");
    api3.delete("k/3");
    cluster.nodes[1].wait_view("n1's writes", |view| view.keys == 1_499);
    let diff_report = parse_json(&diff(api1, "n1", "n3").expect_code(1));
    let keys: Vec<&str> = diff_report["differences"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["key"].as_str().unwrap())
        .collect();
    let mut sorted = keys.clone();
    sorted.sort_unstable();
    assert_eq!(sorted, ["here%20only", "k/1", "k/2", "there%20only"], "{diff_report}");
    let etag_count = |key: &str, node: &str| {
        let row = &diff_report["differences"][keys.iter().position(|candidate| *candidate == key).unwrap()];
        row["etags"][node].as_array().unwrap().len()
    };
    assert_eq!((etag_count("here%20only", "n1"), etag_count("here%20only", "n3")), (1, 0));
    assert_eq!(
        (etag_count("k/1", "n1"), etag_count("k/1", "n3"), etag_count("k/2", "n1"), etag_count("k/2", "n3")),
        (1, 1, 0, 1)
    );
    let text = run_cli(api1, &["diff", "n1", &api3.address.to_string()]).expect_code(1).stdout_text();
    assert!(text.contains("only on n3") && text.contains("4 keys differ between n1, n3"), "{text}");
    parse_json(&diff(api1, "n1", "n2").expect_code(0));
    let report = parse_json(&verify(api1, "1s").expect_code(1));
    assert_eq!(
        (&report["equal"], report["differences"].as_array().unwrap().len()),
        (&false.into(), 4),
        "{report}"
    );

    isolate("1s");
    cluster.wait_equal_roots();
    assert_eq!(parse_json(&verify(api1, "10s").expect_code(0))["equal"], true);
    assert_fails(run_cli(api1, &["diff", "n1", "n1"]), 2, "the same node");
    assert_fails(run_cli(api1, &["diff", "n1", "n9"]), 2, "no member is called n9");
}

#[test]
fn verify_fails_and_names_down_member() {
    let mut cluster = Cluster::start(3, FLAGS);
    cluster.api(0).put("k", "x");
    cluster.wait_equal_roots();
    cluster.nodes[2].kill9();
    let output = verify(cluster.api(0), "1s").expect_code(2);
    let report = parse_json(&output);
    assert_eq!(
        (&report["equal"], &report["not_compared"][0]["name"]),
        (&false.into(), &"n3".into()),
        "{report}"
    );
    assert_eq!(report["nodes"], serde_json::json!(["n1", "n2"]));
    assert!(output.stderr.contains("n3"), "{}", output.stderr);
    assert_fails(run_cli(cluster.api(0), &["diff", "n1", "n3"]), 2, "cannot be reached");
    assert_fails(run_cli(cluster.api(2), &["verify"]), 2, "cannot be reached");
}

/// Under load the roots are never equal at the same moment. Writes in flight must not count as differences.
#[test]
#[ignore = "large: .ci/run large runs it"]
fn verify_succeeds_under_write_load() {
    let cluster = Cluster::start(3, FLAGS);
    let workload = cluster.start_workload(2, "load/");
    for _ in 0..3 {
        let report = parse_json(&verify(cluster.api(1), "10s").expect_code(0));
        assert_eq!(report["equal"], true);
    }
    workload.finish();
    cluster.wait_equal_roots();
}

#[test]
fn verify_compares_every_follower_among_the_endpoints() {
    let mut cluster = Cluster::start(1, &["--followers-max", "8"]);
    for name in ["f1", "f2"] {
        let index = cluster.add_follower(name, &[0], &[]);
        cluster.nodes[index].start_and_wait();
    }
    let (member, f1, f2) = (cluster.api(0), cluster.api(1), cluster.nodes[2].url());
    let with_f2 = |api| run_cli(api, &["verify", "--json", "--next-after", "30s", "--endpoint", &f2]);
    assert_eq!(parse_json(&with_f2(f1).expect_code(0))["nodes"], serde_json::json!(["n1", "f2", "f1"]));
    assert_eq!(parse_json(&with_f2(member).expect_code(0))["nodes"], serde_json::json!(["n1", "f2"]));
    cluster.nodes[2].kill9();
    assert_eq!(parse_json(&with_f2(f1).expect_code(2))["not_compared"][0]["name"], f2);
    assert!(with_f2(member).expect_code(0).stderr.contains("not compared"));
}
