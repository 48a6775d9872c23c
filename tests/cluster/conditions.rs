//! Tests that a majority decides conditional writes. `linearizability` checks whole histories under faults.

use std::collections::BTreeSet;
use std::sync::Barrier;
use std::thread;

use hyper::Method;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::api::write_groups::start_with_hanging_disk;
use crate::support::{Api, Cluster, FAST_REPAIR, Response, WAIT_TIMEOUT, run_cli, wait_until};

const UNDECIDED: &str = "undecided";

#[track_caller]
fn send(api: Api, method: Method, key: &str, condition: (&str, &str), value: &str) -> Response {
    api.send(method, &format!("/v1/kv/{key}"), &[condition], value.to_owned()).unwrap()
}

#[track_caller]
pub(crate) fn create(api: Api, key: &str, value: &str) -> Response {
    send(api, Method::PUT, key, ("if-none-match", "*"), value)
}

#[track_caller]
fn fence(response: &Response) -> u64 {
    assert!(response.is_success(), "{}", response.text());
    response.header("mangrove-fence").unwrap().parse().unwrap()
}

#[track_caller]
fn batch(api: Api, operations: Value) -> Vec<Value> {
    let body = json!({"operations": operations}).to_string();
    let response =
        api.send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body).unwrap();
    response.json()["results"].as_array().unwrap_or_else(|| panic!("{}", response.text())).clone()
}

fn statuses(results: &[Value]) -> Vec<u64> {
    results.iter().map(|result| result["status"].as_u64().unwrap()).collect()
}

fn is_undecided(response: &Response) -> bool {
    response.status == 503 && response.problem_type().is_some_and(|name| name.ends_with(UNDECIDED))
}

fn wait_for_decisions(api: Api) {
    wait_until("a majority decides", WAIT_TIMEOUT, || match api.get("probe?r=linearizable") {
        response if response.status == 404 => Ok(()),
        response => Err(response.text()),
    });
}

/// Starts a cluster whose members have all synchronized, so that any majority decides. The watermark shows that.
pub(crate) fn start_established(count: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_for_faults(count, &[FAST_REPAIR, flags].concat());
    cluster.api(0).put("tombstone?w=all", "v");
    cluster.api(0).delete("tombstone?w=all");
    wait_for_garbage_collection(&cluster);
    cluster
}

fn wait_for_garbage_collection(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.wait_view("the tombstones are collected", |view| view.tombstones == 0);
    }
}

#[test]
fn race_through_members_and_a_follower_has_one_winner() {
    let mut cluster = Cluster::start(3, &["--followers-max", "1"]);
    let follower = cluster.add_follower("follower", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    let apis = cluster.apis();
    apis.iter().copied().for_each(wait_for_decisions);
    let start = Barrier::new(apis.len());
    for round in 0..20 {
        let key = format!("seat{round}");
        let responses = thread::scope(|scope| {
            let race = |(index, api): (usize, &Api)| {
                let (api, key, start) = (*api, &key, &start);
                scope.spawn(move || {
                    start.wait();
                    create(api, key, &index.to_string())
                })
            };
            let clients: Vec<_> = apis.iter().enumerate().map(race).collect();
            Vec::from_iter(clients.into_iter().map(|client| client.join().unwrap()))
        });
        let mut codes: Vec<u16> = responses.iter().map(|response| response.status).collect();
        let winner = codes.iter().position(|code| *code == 201).map(|index| index.to_string());
        codes.sort_unstable();
        assert_eq!(codes, [201, 412, 412, 412], "{key}");
        for api in &apis {
            let read = api.get(&format!("{key}?r=linearizable"));
            assert_eq!((Some(read.text()), read.header("mangrove-siblings")), (winner.clone(), Some("1")));
        }
    }
}

#[test]
fn minority_refuses_conditions_unless_they_are_local() {
    let cluster = start_established(3, &["--allow-drills"]);
    let minority = cluster.api(2);
    minority.isolate("10m");
    assert!(is_undecided(&create(minority, "k?timeout=500ms", "refused")));
    assert!(is_undecided(&minority.get("k?r=linearizable&timeout=500ms")));
    let operations = json!([
        {"op": "put", "key": "batched", "text": "refused", "if_none_match": "*"},
        {"op": "put", "key": "plain", "text": "v"},
    ]);
    assert_eq!(statuses(&batch(minority, operations)), [503, 201]);
    let local = create(minority, "local?w=1", "v");
    assert_eq!((local.status, local.header("mangrove-fence")), (201, None));
    fence(&create(cluster.api(0), "k", "majority"));

    cluster.heal(2);
    cluster.wait_in_sync(Timestamp::now());
    assert_eq!(minority.list_keys(""), ["k", "local", "plain"]);
    assert_eq!(minority.get("k").header("mangrove-siblings"), Some("1"));
}

#[test]
fn conditions_work_with_one_member_down_and_another_restarted() {
    let mut cluster = start_established(3, &[]);
    let first = fence(&create(cluster.api(0), "taken", "v"));
    cluster.nodes[0].kill9();
    cluster.nodes[1].kill9();
    cluster.nodes[1].start_and_wait();
    for index in [1, 2] {
        wait_for_decisions(cluster.api(index));
        assert_eq!(create(cluster.api(index), "taken", "again").status, 412);
        assert!(fence(&create(cluster.api(index), &format!("free{index}"), "v")) > first);
    }
}

#[test]
fn wiped_member_cannot_grant_a_condition_again() {
    let mut cluster = start_established(3, &["--allow-drills"]);
    cluster.nodes[2].stop();
    fence(&create(cluster.api(0), "taken", "first"));
    // Only n1 and n2 have the write. n2 loses it, and n3 returns without it.
    cluster.nodes[1].kill9();
    cluster.nodes[1].wipe();
    cluster.nodes[2].start();
    cluster.nodes[1].start();
    for index in [1, 2] {
        wait_until("the condition fails", WAIT_TIMEOUT, || {
            let response =
                cluster.api(index).send(Method::PUT, "/v1/kv/taken", &[("if-none-match", "*")], "second")?;
            assert!(!response.is_success(), "the key has a second winner");
            if response.status == 412 { Ok(()) } else { Err(response.text()) }
        });
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn outcome_is_unknown_if_the_disk_of_the_coordinator_hangs() {
    let mut cluster = Cluster::new(3, &[]);
    let hang_file = start_with_hanging_disk(&mut cluster);
    cluster.apis().into_iter().for_each(wait_for_decisions);
    fence(&create(cluster.api(0), "first", "v"));
    std::fs::write(&hang_file, "").unwrap();
    let response = create(cluster.api(0), "k?timeout=20s", "v");
    std::fs::remove_file(&hang_file).unwrap();
    assert!(response.problem_type().unwrap().ends_with("outcome-unknown"), "{}", response.text());
}

#[test]
fn fencing_tokens_rise_across_deletes_expiry_and_garbage_collection() {
    for member_count in [1, 3] {
        let cluster = Cluster::start(member_count, FAST_REPAIR);
        let api = |step: usize| cluster.api(step % member_count);
        cluster.apis().into_iter().for_each(wait_for_decisions);
        let created = create(api(0), "lock", "a");
        let renewed =
            send(api(1), Method::PATCH, "lock?ttl=1h", ("if-match", created.header("etag").unwrap()), "");
        let released =
            send(api(2), Method::DELETE, "lock", ("if-match", renewed.header("etag").unwrap()), "");
        let brief = create(api(3), "lock?ttl=100ms", "b");
        let after_expiry =
            wait_until("the lock expires", WAIT_TIMEOUT, || match create(api(4), "lock", "c") {
                response if response.status == 412 => Err(response.text()),
                response => Ok(response),
            });
        api(4).delete("lock?w=all");
        wait_for_garbage_collection(&cluster);
        let after_collection = create(api(5), "lock", "d");
        let fences = [created, renewed, released, brief, after_expiry, after_collection]
            .map(|response| fence(&response));
        assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    }
}

#[test]
fn batch_keeps_the_order_of_plain_and_conditional_operations() {
    let cluster = Cluster::start(3, &[]);
    wait_for_decisions(cluster.api(0));
    let results = batch(
        cluster.api(0),
        json!([
            {"op": "put", "key": "a", "text": "plain"},
            {"op": "put", "key": "a", "text": "refused", "if_none_match": "*"},
            {"op": "delete", "key": "a", "if_match": "*"},
            {"op": "put", "key": "a", "text": "created", "if_none_match": "*"},
            {"op": "put", "key": "b", "text": "created", "if_none_match": "*"},
            {"op": "get", "key": "a"},
            {"op": "put", "key": "b", "text": "replaced"},
        ]),
    );
    assert_eq!(statuses(&results), [201, 412, 204, 201, 201, 200, 204]);
    let fence_of = |index: usize| results[index]["fence"].as_str().unwrap().parse::<u64>().unwrap();
    assert!(fence_of(2) < fence_of(3));
    cluster.wait_everywhere("a", Some("created"));
    cluster.wait_everywhere("b", Some("replaced"));

    let create = |number| json!({"op": "put", "key": format!("k{}", number % 1_500), "text": "v", "if_none_match": "*"});
    let results = statuses(&batch(cluster.api(1), (0..2_000).map(create).collect()));
    let runs = Vec::from_iter(results.chunk_by(u64::eq).map(|run| (run[0], run.len())));
    assert_eq!(runs, [(201, 1_500), (412, 500)]);
}

#[test]
fn plain_requests_see_a_decided_write_without_repair() {
    let cluster = Cluster::start(3, super::consistency::FLAGS);
    let outcomes = super::consistency::observe_with_majority(&cluster.apis(), |round| {
        let key = format!("k{round}");
        fence(&create(cluster.api(0), &key, "decided"));
        let read = cluster.api(2).get_text(&format!("{key}?r=quorum"));
        let replaced = cluster.api(1).put(&key, "plain");
        (read, replaced.header("mangrove-siblings").map(str::to_owned))
    });
    assert_eq!(outcomes, (Some("decided".into()), Some("1".into())));
    fence(&create(cluster.api(0), "everywhere?w=all", "v"));
    cluster.assert_everywhere("everywhere", Some("v"));
}

#[test]
fn large_entry_needs_a_local_check_but_can_be_deleted_by_a_majority() {
    let cluster = Cluster::start(3, &["--value-bytes-max", "4MiB"]);
    let api = cluster.api(0);
    wait_for_decisions(api);
    fence(&create(api, "fits?timeout=20s", &"v".repeat(1_900_000)));
    let large = "v".repeat(3_000_000);
    let refused = create(api, "large", &large);
    assert!(refused.status == 413 && refused.text().contains("w=1"), "{}", refused.text());
    assert_eq!(create(api, "large?w=1", &large).status, 201);
    assert_eq!(create(api, "large", "small").status, 412);
    fence(&send(api, Method::DELETE, "large", ("if-match", "*"), ""));
}

#[test]
fn quota_counts_the_conditional_writes_that_are_in_flight() {
    let cluster = Cluster::start(3, &[]);
    let api = cluster.api(0);
    wait_for_decisions(api);
    let json = [("content-type", "application/json")];
    assert!(
        api.send(Method::PUT, "/v1/quotas?prefix=q/", &json, r#"{"limit_bytes": 10000}"#)
            .unwrap()
            .is_success()
    );
    let create = |number| json!({"op": "put", "key": format!("q/{number}"), "text": "v".repeat(1_000), "if_none_match": "*"});
    let results = statuses(&batch(api, (0..100).map(create).collect()));
    assert_eq!(BTreeSet::from_iter(&results), BTreeSet::from([&201, &409]));
    assert!(api.list_keys("q/").len() < 10);
}

#[test]
fn undo_reverts_a_decided_write() {
    let cluster = Cluster::start(3, &["--history-prefix", "app/"]);
    cluster.apis().into_iter().for_each(wait_for_decisions);
    let created = create(cluster.api(0), "app/k", "good");
    let since = Timestamp::now().to_string();
    fence(&send(cluster.api(1), Method::PUT, "app/k", ("if-match", created.header("etag").unwrap()), "bad"));
    cluster.wait_everywhere("app/k", Some("bad"));
    run_cli(cluster.api(2), &["undo", "--prefix", "app/", "--to", &since, "--yes"]).expect_code(0);
    cluster.wait_everywhere("app/k", Some("good"));
}
