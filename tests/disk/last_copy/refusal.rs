//! Tests that a node which knows of a loss serves only the commands that recover from it.

use hyper::Method;
use storage::{Batch, DAMAGED_RECORDS_MAX, Engine, EngineOptions, SledEngine, Space};

use super::*;
use crate::support::{
    Node, RedisClient, copy_dir, operator_token, run_cli_with_token, start_with_access_tokens,
};

/// Runs `change`, and then makes the stopped node lose it, as a damaged block can. The node finds a damaged record at its start.
fn lose_change(node: &mut Node, change: impl FnOnce()) {
    let (engine, copy) = (node.data_dir.join("engine"), node.data_dir.with_extension("copy"));
    node.stop();
    copy_dir(&engine, &copy);
    node.start_and_wait();
    change();
    node.stop();
    fs::remove_dir_all(&engine).unwrap();
    fs::rename(&copy, &engine).unwrap();
    damage_one_value(&node.data_dir);
}

#[test]
fn damaged_single_node_refuses_every_interface_until_it_is_restored() {
    for engine in ["sled", "fjall"] {
        let mut cluster = Cluster::new(1, &["--engine", engine]);
        let (api, redis, export) =
            (cluster.api(0), cluster.ports.next_address(), cluster.temp_dir().join("export"));
        let (node, export) = (&mut cluster.nodes[0], export.to_str().unwrap());
        node.flags.push(format!("--redis={redis}"));
        node.start_and_wait();
        let values = fill(api);
        api.put("undeleted", "v");
        lose_change(node, || {
            api.delete("undeleted");
            run_cli(api, &["export", export]).expect_code(0);
        });
        node.start();
        wait_readiness(api, "data-lost");
        for is_restarted in [false, true] {
            if is_restarted {
                node.kill9();
                node.start();
                wait_readiness(api, "data-lost");
            }
            let reads = [
                "/readyz",
                "/v1/kv/undeleted",
                "/v1/kv/key/30?r=quorum",
                "/v1/kv?prefix=",
                "/v1/kv?prefix=&count=true",
                "/v1/watch?prefix=",
                "/v1/export",
                "/dashboard/key?key=undeleted",
            ];
            let as_import = [("mangrove-import", "true"), ("content-type", "application/json")];
            let others = [
                api.try_put("new", "v"),
                api.try_delete("key/00"),
                api.send(Method::GET, "/v1/kv?prefix=&values=true", &as_import, ""),
                api.send(
                    Method::POST,
                    "/v1/batch",
                    &as_import,
                    r#"{"operations":[{"op":"get","key":"undeleted"}]}"#,
                ),
            ];
            for response in
                reads.into_iter().map(|target| api.fetch(target)).chain(others).map(Result::unwrap)
            {
                let text = response.text();
                assert!(
                    response.status == 503 && text.contains("accept-loss"),
                    "{engine}: {} {text}",
                    response.status
                );
            }
            for command in ["GET undeleted", "SET new v", "KEYS *", "DBSIZE"] {
                let reply = RedisClient::connect(redis).call(command);
                assert!(reply.contains("LOADING") && reply.contains("accept-loss"), "{command}: {reply}");
            }
        }
        assert_eq!(api.fetch("/healthz").unwrap().status, 200);
        assert!(run_cli(api, &["status"]).stdout_text().contains("accept-loss"));

        run_cli(api, &["import", export, "--restore", "--delete-added", "--tokens", "--yes"]).expect_code(0);
        assert_eq!(
            api.fetch("/v1/kv/key/30").unwrap().status,
            503,
            "only the operator knows when the restore is complete"
        );
        run_cli(api, &["accept-loss", "--yes"]).expect_code(0);
        assert!(api.list_keys("").iter().eq(values.keys()));
        assert!(values.iter().all(|(key, value)| api.get_value(key).as_ref() == Some(value)));
        node.kill9();
        node.start_and_wait();
    }
}

#[test]
fn lost_revocation_does_not_bring_a_token_back() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    let (api, operator, export) =
        (cluster.api(0), operator_token(&secret), cluster.temp_dir().join("export"));
    let (node, export) = (&mut cluster.nodes[0], export.to_str().unwrap());
    let operate =
        |arguments: &[&str]| run_cli_with_token(&operator, api, arguments).expect_code(0).stdout_text();
    let send = |token: &str, method, target: &str, body: Vec<u8>| {
        api.send(method, target, &[("authorization", &format!("Bearer {}", token.trim()))], body).unwrap()
    };
    let get = |token: &str, target: &str| send(token, Method::GET, target, Vec::new());
    let revoked = operate(&["token", "new", "revoked", "--admin"]);
    let kept = operate(&["token", "new", "kept", "--read=k", "--ttl=24h"]);
    assert!(send(&operator, Method::PUT, "/v1/kv/key/30", value(30)).is_success());
    lose_change(node, || {
        operate(&["token", "revoke", "revoked"]);
        operate(&["export", export]);
    });
    node.start();
    wait_until("the node finds the damage", WAIT_TIMEOUT, || {
        let headers = [("authorization", &*format!("Bearer {operator}"))];
        let text = api.send(Method::GET, "/v1/kv/key/30", &headers, "")?.text();
        text.contains("data-lost").then_some(()).ok_or(text)
    });
    assert!(api.fetch("/readyz").unwrap().text().contains("accept-loss"), "the steps are not hidden");
    for target in ["/v1/kv/key/30", "/v1/cluster", "/v1/tokens"] {
        let response = get(&revoked, target);
        assert!(response.status == 503 && response.text().contains("cluster secret"), "{}", response.text());
    }
    assert_fails(run_cli_with_token(revoked.trim(), api, &["accept-loss", "--yes"]), 1, "cluster secret");
    assert!(operate(&["token", "list"]).contains("revoked"));

    operate(&["import", export, "--restore", "--delete-added", "--tokens", "--yes"]);
    node.kill9();
    node.start();
    wait_readiness(api, "data-lost");
    assert!(operate(&["accept-loss", "--yes"]).starts_with("revoked the access token revoked\naccepted"));
    assert_eq!([&revoked, &kept].map(|token| get(token, "/v1/kv/key/30").status), [401, 200]);
}

#[test]
fn single_node_whose_store_cannot_be_repaired_names_salvage() {
    let mut cluster = Cluster::start(1, &["--engine=sled"]);
    let (api, node) = (cluster.api(0), &mut cluster.nodes[0]);
    api.put("k", "v");
    node.stop();
    let engine = SledEngine::open(&node.data_dir.join("engine"), &EngineOptions::default()).unwrap().engine;
    let mut batch = Batch::new();
    for number in 0..=DAMAGED_RECORDS_MAX {
        batch.put(Space::Entries, [&number.to_be_bytes()[..], b"key"].concat(), &b"no record"[..]);
    }
    engine.apply(&batch).unwrap();
    engine.flush().unwrap();
    drop(engine);
    node.start();
    wait_readiness(api, "mangrove salvage");
    for target in ["/v1/kv/k", "/v1/kv?prefix="] {
        assert_eq!(api.fetch(target).unwrap().status, 503, "{target}");
    }
}
