//! Tests quotas on real nodes: every way of writing, a small disk, partitions, restarts and backups.

use std::path::Path;
use std::thread;
use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};

use crate::cluster::conditions::start_established;
use crate::support::{
    Api, Cluster, FAST_REPAIR, RedisClient, Response, SmallDisk, WAIT_TIMEOUT, assert_fails, mangrove,
    operator_token, parse_json, random_bytes, run, run_cli, run_cli_with_token, wait_status_text, wait_until,
};

const JSON: (&str, &str) = ("content-type", "application/json");

#[track_caller]
fn set_quota(api: Api, prefix: &str, limit: &str) {
    run_cli(api, &["quota", "set", prefix, limit]).expect_code(0);
}

fn quotas(api: Api) -> Vec<Value> {
    api.fetch("/v1/quotas").unwrap().json()["quotas"].as_array().unwrap().clone()
}

fn limits(api: Api) -> Value {
    quotas(api)
        .iter()
        .map(|quota| (quota["prefix"].as_str().unwrap(), quota["limit_bytes"].clone()))
        .collect()
}

/// Returns the usage of the only quota.
fn usage(api: Api) -> u64 {
    quotas(api)[0]["usage_bytes"].as_u64().unwrap()
}

/// Returns the keys and the bytes of the only quota, after checking that `mangrove usage` shows the same.
#[track_caller]
fn agreed_usage(api: Api, prefix: &str) -> (u64, u64) {
    let report = parse_json(&run_cli(api, &["usage", "--json", prefix]).expect_code(0));
    let quota = quotas(api).remove(0);
    assert_eq!(report["total"], json!({ "keys": quota["keys"], "bytes": quota["usage_bytes"] }));
    (quota["keys"].as_u64().unwrap(), quota["usage_bytes"].as_u64().unwrap())
}

#[track_caller]
fn assert_exceeded(response: &Response) {
    assert_eq!(
        (response.status, response.problem_type()),
        (409, Some("quota-exceeded".into())),
        "{}",
        response.text()
    );
}

/// Writes keys of 1,000 bytes until the quota refuses one.
#[track_caller]
fn fill(api: Api, prefix: &str) {
    let mut responses =
        (0..1_000).map(|number| api.try_put(&format!("{prefix}{number}"), "v".repeat(1_000)).unwrap());
    assert_exceeded(&responses.find(|response| !response.is_success()).expect("no write was refused"));
}

fn batch(api: Api, query: &str, operations: &[Value]) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let response = api.send(Method::POST, &format!("/v1/batch{query}"), &[JSON], body).unwrap();
    response.json()["results"].as_array().unwrap_or_else(|| panic!("{}", response.text())).clone()
}

fn path_text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn full_quota_refuses_every_kind_of_http_write_at_members_and_followers() {
    let mut cluster = Cluster::start(2, &[FAST_REPAIR, &["--followers-max", "1"]].concat());
    let follower = cluster.add_follower("f1", &[1], &[]);
    cluster.nodes[follower].start_and_wait();
    let admin = cluster.api(0);
    admin.put("a/old", "v".repeat(1_000));
    set_quota(admin, "a/", "1050");
    let root = cluster.wait_equal_roots();
    let usage_bytes = usage(admin);
    let expected = json!(["a/", usage_bytes, 1_050]);
    let fields = |problem: &Value| json!([problem["prefix"], problem["usage_bytes"], problem["limit_bytes"]]);
    for api in cluster.apis() {
        for (method, target, body) in [
            (Method::PUT, "a/new", "value"),
            (Method::PUT, "a/new?w=all", "value"),
            (Method::PUT, "a/old?add=true", "value"),
            (Method::PUT, "a/hash?field=f", "value"),
            (Method::PUT, "a/set?element=e", ""),
            (Method::PATCH, "a/counter?incr=1", ""),
        ] {
            let response = api.send(method, &format!("/v1/kv/{target}"), &[], body).unwrap();
            assert_exceeded(&response);
            assert_eq!(fields(&response.json()), expected, "{target}");
        }
        for query in ["", "?w=quorum"] {
            let put = json!({ "op": "put", "key": "a/new", "text": "value" });
            let results = batch(api, query, &[put, json!({ "op": "get", "key": "a/old" })]);
            assert_eq!(fields(&results[0]["problem"]), expected);
            assert_eq!([&results[0]["status"], &results[1]["status"]], [409, 200]);
        }
    }
    let refusal = format!("'a/' uses {usage_bytes} bytes of its quota of 1050");
    assert_fails(run_cli(admin, &["put", "a/new", "value"]), 1, &refusal);
    assert_eq!(cluster.wait_equal_roots(), root);

    wait_status_text(admin, &["A quota is full or nearly full: 'a/' uses"]);
    assert_eq!(admin.metric("mangrove_quota_usage_bytes{prefix=\"a/\"}"), usage_bytes as f64);
    assert_eq!(admin.metric("mangrove_quota_limit_bytes{prefix=\"a/\"}"), 1_050.0);
    assert_eq!(admin.metric("mangrove_quota_refused_writes_total{prefix=\"a/\"}"), 9.0);

    run_cli(admin, &["quota", "remove", "a/"]).expect_code(0);
    cluster.wait_equal_roots();
    cluster.api(follower).put("a/new", "value");
    assert_fails(run_cli(admin, &["quota", "remove", "a/"]), 1, "`mangrove quota list` lists them");
}

#[test]
fn redis_pipelines_and_batches_stop_at_the_quota_and_use_what_they_free() {
    let mut cluster = Cluster::new(1, &["--followers-max", "1"]);
    cluster.add_follower("f1", &[0], &[]);
    let addresses = [cluster.ports.next_address(), cluster.ports.next_address()];
    for (node, address) in cluster.nodes.iter_mut().zip(addresses) {
        node.flags.extend(["--redis".to_owned(), address.to_string()]);
        node.start_and_wait();
    }
    let api = cluster.api(0);
    set_quota(api, "a/", "2500");
    let value = "v".repeat(1_000);
    for address in addresses {
        RedisClient::connect(address).expect_in_pipeline(&[
            (&format!("SET a/1 {value}"), "OK"),
            (&format!("SET a/2 {value}"), "OK"),
            (&format!("SET a/3 {value}"), "REFUSED quota exceeded: the prefix 'a/' uses 2*"),
            (&format!("HSET a/hash field {value}"), "REFUSED quota exceeded*"),
            (&format!("SADD a/set {value}"), "REFUSED quota exceeded*"),
            (&format!("MSET a/1 1 a/3 {value} a/4 {value}"), "REFUSED quota exceeded*"),
            ("RENAME a/1 a/3", "OK"),
            ("EXISTS a/1 a/3 a/4", "1"),
            ("DEL a/3", "1"),
            (&format!("SET a/3 {value}"), "OK"),
            ("EXPIRE a/3 100", "1"),
            ("DEL a/2 a/3", "2"),
        ]);
    }
    let puts = Vec::from_iter(
        (0..30).map(|number| json!({ "op": "put", "key": format!("a/b{number}"), "text": value })),
    );
    let statuses =
        Vec::from_iter(batch(api, "", &puts).iter().map(|result| result["status"].as_u64().unwrap()));
    assert_eq!(statuses, [[201; 2].as_slice(), &[409; 28]].concat());
    assert_eq!(api.list_keys("a/"), ["a/b0", "a/b1"]);
}

#[test]
fn deleted_and_expired_keys_free_their_space_at_once() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    set_quota(api, "", "5000");
    fill(api, "a/");
    assert_eq!(agreed_usage(api, "").0, 4);
    run_cli(api, &["delete", "--prefix", "a/", "--yes"]).expect_code(0);
    for number in 0..5 {
        api.put(&format!("b/{number}?ttl=1ms"), "v".repeat(4_000));
        thread::sleep(Duration::from_millis(2));
    }
    assert_eq!(agreed_usage(api, ""), (0, 0));
    assert!(api.metric("mangrove_quota_garbage_bytes{prefix=\"\"}") > 0.0);
    api.put("c?ttl=1h", "v".repeat(4_900));
    assert_eq!(agreed_usage(api, "").0, 1);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn garbage_stops_at_its_limit_and_the_refusal_says_what_it_waits_for() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.nodes[1].stop();
    let api = cluster.api(0);
    set_quota(api, "a/", "2MiB");
    let mut responses = (0..100).map(|number| {
        // A value that follows a tombstone stays after its expiry until every member has it.
        api.put(&format!("a/{number}?w=1"), "");
        api.delete(&format!("a/{number}?w=1"));
        thread::sleep(Duration::from_millis(2));
        api.try_put(&format!("a/{number}?ttl=1ms&w=1"), vec![0; 1 << 20]).unwrap()
    });
    let refusal = responses.find(|response| !response.is_success()).expect("no write was refused");
    assert_exceeded(&refusal);
    let problem = refusal.json();
    assert_eq!([&problem["usage_bytes"], &problem["garbage_limit_bytes"]], [0, 64 << 20]);
    assert!((60 << 20..=64 << 20).contains(&problem["garbage_bytes"].as_u64().unwrap()), "{problem}");
    assert!(refusal.text().contains("wait until all members have synchronized"), "{problem}");
    assert!(!refusal.text().contains("delete keys"), "{problem}");
    assert!(api.fetch("/readyz").unwrap().text().contains("little room for more deleted and expired keys"));
    api.put("other?w=1", "v");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn cache_and_locks_fit_a_small_quota_for_100_000_operations_with_a_member_down() {
    const LIMIT_BYTES: u64 = 32 << 10;
    let mut cluster = start_established(3, &[]);
    let api = cluster.api(0);
    set_quota(api, "app/", &LIMIT_BYTES.to_string());
    // Each round has 1,000 operations, and all its keys are gone before the next one.
    let run_round = |round: u32| {
        let entries = || (0..320).map(|number| format!("app/cache/{round}/{number}"));
        let locks = || (0..20).map(|number| format!("app/lock/{round}/{number}"));
        let operations: Vec<Value> = locks()
            .map(|key| json!({ "op": "put", "key": key, "text": "owner", "ttl": "1m", "if_none_match": "*" }))
            .chain(entries().map(|key| json!({ "op": "put", "key": key, "text": "old", "ttl": "1h" })))
            .chain(entries().map(|key| json!({ "op": "delete", "key": key })))
            // The tombstones keep these values from being removed while a member is down.
            .chain(entries().map(|key| json!({ "op": "put", "key": key, "text": "new", "ttl": "20ms" })))
            .chain(locks().map(|key| json!({ "op": "delete", "key": key, "if_match": "*" })))
            .collect();
        let results = batch(api, "?timeout=20s", &operations);
        let failure = results.iter().find(|result| result["status"].as_u64().unwrap() >= 300);
        assert_eq!((results.len(), failure), (1_000, None), "round {round}");
        thread::sleep(Duration::from_millis(21));
    };
    (0..30).for_each(run_round);
    cluster.nodes[2].kill9();
    (30..90).for_each(run_round);
    assert_eq!(agreed_usage(api, "app/"), (0, 0));
    assert!(quotas(api)[0]["garbage_bytes"].as_u64().unwrap() > 30 * LIMIT_BYTES);
    cluster.nodes[2].start_and_wait();
    (90..100).for_each(run_round);
    fill(api, "app/full/");
    assert!((LIMIT_BYTES - 1_100..=LIMIT_BYTES).contains(&agreed_usage(api, "app/").1));
}

#[test]
fn bundle_beyond_its_quota_is_not_published() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let source = cluster.temp_dir().join("source");
    std::fs::create_dir(&source).unwrap();
    std::fs::write(source.join("file"), random_bytes(1, 100_000)).unwrap();
    set_quota(api, "bundles/", "50KiB");
    let publish = ["bundle", "publish", "web", path_text(&source)];
    let refusal = run_cli(api, &publish).expect_code(1).stderr;
    assert!(refusal.contains("of its quota of 51200"), "{refusal}");
    assert!(usage(api) <= 51_200);
    set_quota(api, "bundles/", "1MiB");
    run_cli(api, &publish).expect_code(0);
}

#[test]
fn quota_of_zero_admits_removals_undos_and_imports() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let export = cluster.temp_dir().join("export");
    let send = |method, target: &str| api.send(method, &format!("/v1/kv/{target}"), &[], "").unwrap();
    for target in ["a/value", "a/hash?field=f", "a/hash?field=g"] {
        assert!(send(Method::PUT, target).is_success());
    }
    run_cli(api, &["export", path_text(&export)]).expect_code(0);
    set_quota(api, "", "0");
    assert_exceeded(&send(Method::PUT, "a/value"));
    assert!(send(Method::PATCH, "a/value?ttl=1h").is_success());
    assert!(send(Method::DELETE, "a/hash?field=f").is_success());

    let deleted = run_cli(api, &["delete", "--prefix", "a/", "--yes"]).expect_code(0).stdout_text();
    run_cli(api, &["undo", deleted.split_whitespace().last().unwrap(), "--yes"]).expect_code(0);
    assert_eq!(api.list_keys(""), ["a/hash", "a/value"]);

    api.delete("a/value");
    run_cli(api, &["import", path_text(&export), "--restore", "--yes"]).expect_code(0);
    assert_eq!(api.list_keys(""), ["a/hash", "a/value"]);
    set_quota(api, "", "1MiB");
    api.put("a/new", "v");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn endless_writer_stops_at_its_quota_on_a_small_disk() {
    const LIMIT_BYTES: u64 = 16 << 20;
    for engine in ["sled", "fjall"] {
        let Some(disk) = SmallDisk::with_size(128) else {
            println!("SKIPPED: mounting is not allowed here");
            return;
        };
        let mut cluster = Cluster::new(1, &["--engine", engine, "--require-token"]);
        let secret = cluster.temp_dir().join("secret");
        run(mangrove().args(["secret", "new"]).arg(&secret), WAIT_TIMEOUT).expect_code(0);
        let node = &mut cluster.nodes[0];
        node.data_dir = disk.path().join("n1");
        node.flags.extend(["--secret-file".to_owned(), path_text(&secret).to_owned()]);
        node.start_and_wait();
        let api = node.api();
        let operator = operator_token(&secret);
        let [greedy, other] = ["greedy", "other"].map(|name| {
            let arguments = ["token", "new", name, "--write", &format!("{name}/")];
            run_cli_with_token(&operator, api, &arguments).expect_code(0).stdout_text().trim().to_owned()
        });
        let send = |token: &str, method, key: &str, value: Vec<u8>| {
            let authorization = format!("Bearer {token}");
            api.send(method, &format!("/v1/kv/{key}"), &[("authorization", &authorization)], value).unwrap()
        };
        run_cli_with_token(&operator, api, &["quota", "set", "greedy/", "16MiB"]).expect_code(0);
        run_cli_with_token(&greedy, api, &["quota", "set", "greedy/", "1GiB"]).expect_code(1);

        // Together, the clients offer more than the whole disk.
        let value = random_bytes(1, 32 << 10);
        let write = |client: u32| {
            let responses = (0..600).map(|number| {
                send(&greedy, Method::PUT, &format!("greedy/{client}/{number}"), value.clone())
            });
            responses.filter(|response| !response.is_success()).inspect(assert_exceeded).count()
        };
        let refused: usize = thread::scope(|scope| {
            let clients = Vec::from_iter((0..8).map(|client| scope.spawn(move || write(client))));
            for number in 0..50 {
                assert_eq!(send(&other, Method::PUT, &format!("other/{number}"), value.clone()).status, 201);
            }
            clients.into_iter().map(|client| client.join().unwrap()).sum()
        });
        let accepted_bytes = ((8 * 600 - refused) * value.len()) as u64;
        println!("{engine}: {accepted_bytes} bytes were accepted");
        assert!((LIMIT_BYTES * 9 / 10..=LIMIT_BYTES).contains(&accepted_bytes), "{accepted_bytes}");

        assert_eq!(send(&other, Method::PUT, "other/new", value.clone()).status, 201);
        assert_eq!(send(&other, Method::DELETE, "other/0", Vec::new()).status, 204);
        assert_eq!(send(&operator, Method::PUT, "flags/kill-switch", b"on".to_vec()).status, 201);
        for client in 0..8 {
            assert_eq!(send(&greedy, Method::DELETE, &format!("greedy/{client}/0"), Vec::new()).status, 204);
        }
        assert_eq!(send(&greedy, Method::PUT, "greedy/again", value.clone()).status, 201);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn each_side_of_a_partition_fills_the_quota_and_all_writes_replicate() {
    let cluster = Cluster::start(2, &[FAST_REPAIR, &["--allow-drills"]].concat());
    set_quota(cluster.api(0), "a/", "20000");
    cluster.wait_equal_roots();
    cluster.api(1).isolate("10m");
    fill(cluster.api(0), "a/first/");
    fill(cluster.api(1), "a/second/");
    let key_count: usize = cluster.apis().iter().map(|api| api.list_keys("a/").len()).sum();
    cluster.heal(1);
    for api in cluster.apis() {
        assert_eq!(api.list_keys("a/").len(), key_count);
        assert!((37_000..=40_000).contains(&usage(api)), "{}", usage(api));
        assert_exceeded(&api.try_put("a/new", "v").unwrap());
    }
    for prefix in ["a/first/", "a/second/1"] {
        run_cli(cluster.api(0), &["delete", "--prefix", prefix, "--yes"]).expect_code(0);
    }
    cluster.wait_equal_roots();
    cluster.api(1).put("a/new", "v");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn restarted_member_admits_little_before_it_has_counted_a_full_prefix() {
    let mut cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    for chunk in 0..40 {
        let put = |number| json!({ "op": "put", "key": format!("a/{chunk}/{number}"), "text": "v" });
        batch(api, "", &Vec::from_iter((0..1_000).map(put)));
    }
    let counted = parse_json(&run_cli(api, &["quota", "set", "a/", "1GiB", "--json"]).expect_code(0));
    assert_eq!(
        [&counted["quotas"][0]["keys"], &counted["quotas"][0]["counted"]],
        [&json!(40_000), &json!(true)]
    );
    let limit_bytes = usage(api);
    set_quota(api, "a/", &limit_bytes.to_string());
    for (round, stop) in [crate::support::Node::stop, crate::support::Node::kill9].into_iter().enumerate() {
        let usage_before = usage(api);
        stop(&mut cluster.nodes[0]);
        cluster.nodes[0].start();
        let mut accepted = 0;
        let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
        // The client writes without a pause, to keys that the recount reaches last.
        loop {
            match api.try_put(&format!("a/new/{round}/{accepted}"), "v".repeat(20_000)) {
                Ok(response) if response.is_success() => accepted += 1,
                Ok(response) if response.status != 503 => break assert_exceeded(&response),
                _ => thread::sleep(Duration::from_millis(1)),
            }
            assert!(std::time::Instant::now() < deadline, "the quota has refused nothing");
        }
        wait_until("the prefix is counted", WAIT_TIMEOUT, || {
            let quota = quotas(api).remove(0);
            if quota["counted"] == true { Ok(()) } else { Err(quota.to_string()) }
        });
        println!("{accepted} writes were accepted");
        assert!((usage_before..=usage_before + limit_bytes / 20).contains(&usage(api)), "{}", usage(api));
    }
}

#[test]
fn export_restores_quotas_in_the_same_and_in_a_new_cluster() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let export = cluster.temp_dir().join("export");
    set_quota(api, "a/", "5000");
    set_quota(api, "b/", "1MiB");
    fill(api, "a/");
    let exported_limits = json!({ "a/": 5_000, "b/": 1 << 20 });
    run_cli(api, &["export", path_text(&export)]).expect_code(0);
    run_cli(api, &["export", "--verify", path_text(&export)]).expect_code(0);

    set_quota(api, "a/", "6000");
    run_cli(api, &["quota", "remove", "b/"]).expect_code(0);
    run_cli(api, &["import", path_text(&export)]).expect_code(0);
    assert_eq!(limits(api), json!({ "a/": 6_000 }));
    run_cli(api, &["import", path_text(&export), "--restore", "--delete-added", "--yes"]).expect_code(0);
    assert_eq!(limits(api), exported_limits);

    let new_cluster = Cluster::start(1, &[]);
    let new_api = new_cluster.api(0);
    let report = run_cli(new_api, &["import", path_text(&export)]).expect_code(0).stdout_text();
    assert!(report.contains("the keys include 2 quotas"), "{report}");
    assert_eq!(limits(new_api), exported_limits);
    assert_eq!(new_api.list_keys(""), api.list_keys(""));
    assert_exceeded(&new_api.try_put("a/new", "v".repeat(1_000)).unwrap());
}

#[test]
fn quota_that_probably_misses_its_keys_gets_a_warning() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    for prefix in ["a/*", "a/,b/", "a/\r"] {
        let output = run_cli(cluster.api(0), &["quota", "set", prefix, "1MiB"]).expect_code(0);
        assert!(output.stderr.contains("one literal prefix"), "{}", output.stderr);
    }
}

#[test]
fn change_of_a_quota_refuses_conditions() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    set_quota(api, "a/", "5000");
    let date = "Sat, 01 Jan 2000 00:00:00 GMT";
    for condition in [("if-match", "\"other\""), ("if-none-match", "*"), ("if-unmodified-since", date)] {
        for (method, body) in [(Method::PUT, r#"{"limit_bytes": 1}"#), (Method::DELETE, "")] {
            let response = api.send(method, "/v1/quotas?prefix=a/", &[JSON, condition], body).unwrap();
            assert_eq!(response.problem_type().as_deref(), Some("bad-header"), "{}", response.text());
        }
    }
    assert_eq!(limits(api), json!({ "a/": 5_000 }));
}
