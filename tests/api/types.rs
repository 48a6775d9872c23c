//! Tests counters, hashes, sets and TTL updates over HTTP, with the command line and with the typed client.

use std::time::Duration;

use client::{BatchOptions, Client, Part, ReadOptions, Update, UpdateOptions};
use hyper::Method;
use model::Key;
use serde_json::json;

use crate::support::{
    Api, Cluster, FAST_REPAIR, Response, WAIT_TIMEOUT, WatchClient, assert_fails, parse_json, run_cli,
    wait_until,
};

const JSON: &[(&str, &str)] = &[("content-type", "application/json")];

fn start_cluster(count: usize) -> Cluster {
    let cluster = Cluster::start(count, &[FAST_REPAIR, &["--allow-drills", "--followers-max", "4"]].concat());
    // Typed writes are refused until each node has heard from all others.
    for api in cluster.apis() {
        wait_until("typed writes are accepted", WAIT_TIMEOUT, || {
            let response = api.send(Method::PATCH, "/v1/kv/warm-up?incr=1&ttl=1ms", &[], "")?;
            if response.is_success() { Ok(()) } else { Err(response.text()) }
        });
    }
    cluster
}

/// Sends `METHOD KEY?QUERY [BODY]`, and asserts the status.
#[track_caller]
fn send(api: Api, request: &str, status: u16) -> Response {
    let response = send_unchecked(api, request);
    assert_eq!(response.status, status, "{request}: {}", response.text());
    response
}

fn send_unchecked(api: Api, request: &str) -> Response {
    let mut words = request.splitn(3, ' ');
    let (method, target) =
        (words.next().unwrap().parse().unwrap(), format!("/v1/kv/{}", words.next().unwrap()));
    api.send(method, &target, &[], words.next().unwrap_or_default().to_owned()).unwrap()
}

#[test]
fn concurrent_writes_merge_on_members_and_followers() {
    let mut cluster = start_cluster(2);
    let index = cluster.add_follower("f1", &[1], &[]);
    cluster.nodes[index].start_and_wait();
    let [east, west, follower] = [0, 1, index].map(|index| cluster.api(index));
    for request in ["PUT session?ttl=10m ada", "PUT user?field=city London", "PUT tags?element=a"] {
        send(east, request, 201);
    }
    cluster.wait_everywhere("tags?element=a", Some("a"));
    cluster.wait_equal_roots();
    east.isolate("10m");
    for api in [east, follower] {
        assert_eq!(send(api, "PATCH visits?incr=1", 200).text(), "1");
    }
    for request in ["DELETE session", "DELETE user?field=city", "DELETE tags?element=a"] {
        send(east, request, 204);
    }
    send(west, "PATCH session?ttl=30m", 204);
    send(follower, "PUT user?field=name Ada", 201);
    send(west, "PUT tags?element=b", 201);
    cluster.heal(0);
    cluster.wait_everywhere("visits", Some("2"));
    cluster.assert_everywhere("session", None);
    for api in [east, west, follower] {
        let user = api.get("user");
        assert_eq!(
            (user.header("mangrove-type"), user.header("mangrove-siblings")),
            (Some("hash"), Some("1"))
        );
        assert_eq!(user.json(), json!({"fields": {"name": {"text": "Ada"}}}));
        assert_eq!(api.get("tags").json(), json!({"elements": ["b"]}));
    }
}

/// Sends requests to two members that cannot reach each other, in this order, and then ends the partition.
fn send_concurrently(cluster: &Cluster, requests: &[(usize, &str)]) {
    cluster.wait_equal_roots();
    cluster.api(0).isolate("10m");
    for (index, request) in requests {
        assert!(send_unchecked(cluster.api(*index), request).is_success(), "{request}");
        // Within one millisecond, the timestamps of different members need not follow the order of the requests.
        std::thread::sleep(Duration::from_millis(1));
    }
    cluster.heal(0);
    cluster.wait_equal_roots();
}

#[test]
fn puts_and_deletes_decide_the_ttl_of_concurrent_writes() {
    let cluster = start_cluster(2);
    let api = cluster.api(0);
    for key in ["recreated", "deleted"] {
        send(api, &format!("PUT {key}?field=old x"), 201);
        send(api, &format!("PATCH {key}?ttl=1h"), 204);
    }
    send(api, "PATCH reset?incr=1&ttl=1h", 200);
    send_concurrently(
        &cluster,
        &[
            (0, "DELETE recreated"),
            (0, "PUT recreated?field=new y"),
            (1, "PUT recreated?field=concurrent z"),
            (0, "DELETE deleted"),
            (1, "PUT deleted?field=concurrent z"),
            (0, "PUT reset 0"),
            (1, "PATCH reset?incr=1"),
            (0, "PUT rate?ttl=1h 0"),
            (1, "PATCH rate?incr=1"),
            (0, "PUT price old"),
            (1, "PUT price new"),
            (1, "PATCH price?ttl=2s"),
        ],
    );
    for (key, expires) in [("recreated", false), ("deleted", false), ("reset", false), ("rate", true)] {
        assert_eq!(
            send(api, &format!("GET {key}"), 200).header("mangrove-expires").is_some(),
            expires,
            "{key}"
        );
    }
    cluster.wait_everywhere("price", None);
}

#[test]
fn restored_counter_keeps_only_concurrent_increments() {
    let cluster = start_cluster(2);
    let (east, west) = (cluster.api(0), cluster.api(1));
    let export = cluster.temp_dir().join("export");
    let export = export.to_str().unwrap();
    for request in ["PATCH count?incr=10&w=all", "PATCH gone?incr=1&w=all"] {
        send(west, request, 200);
    }
    send(east, "DELETE gone", 204);
    send(east, "PUT tags?element=a", 201);
    send(east, "DELETE warm-up?w=all", 204);
    assert_eq!(parse_json(&run_cli(east, &["export", export, "--json"]).expect_code(0))["keys"], 2);
    let output = run_cli(east, &["import", export]).expect_code(0);
    assert!(!String::from_utf8_lossy(&output.stdout).contains("refused"));

    send(east, "PUT tags?element=b", 201);
    run_cli(east, &["export", "--verify", export]).expect_code(1);
    send(west, "PATCH count?incr=5000&ttl=1h&w=all", 200);
    east.isolate("10m");
    send(west, "PATCH count?incr=1", 200);
    let restore = ["import", export, "--restore", "--yes"];
    run_cli(east, &restore).expect_code(0);
    let restored = send(east, "GET count", 200);
    assert_eq!((restored.text().as_str(), restored.header("mangrove-type")), ("10", Some("counter")));
    run_cli(east, &restore).expect_code(0);
    assert_eq!(east.get("count").header("etag"), restored.header("etag"), "a second restore writes nothing");
    cluster.heal(0);
    cluster.wait_everywhere("count", Some("11"));
    assert_eq!(west.get("count").header("mangrove-expires"), None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn elements_that_two_members_have_added_count_once() {
    let cluster = start_cluster(2);
    cluster.api(0).isolate("10m");
    let puts = (0..600).map(|n| json!({"op": "put", "key": "online", "element": n.to_string()}));
    let batch = json!({"operations": puts.collect::<Vec<_>>()}).to_string();
    for api in cluster.apis() {
        assert!(api.send(Method::POST, "/v1/batch", JSON, batch.clone()).unwrap().is_success());
    }
    cluster.heal(0);
    cluster.wait_equal_roots();
    send(cluster.api(0), "GET online?element=599", 200);
    send(cluster.api(0), "PUT online?element=new", 201);
}

#[test]
fn ttl_update_outlives_the_old_expiry_and_a_restart() {
    let mut cluster = start_cluster(2);
    let api = cluster.api(0);
    let puts = json!({"operations": [
        {"op": "put", "key": "extended", "text": "x", "ttl": "3s"}, {"op": "patch", "key": "extended", "ttl": "none"},
        {"op": "put", "key": "shortened", "text": "x"}, {"op": "patch", "key": "shortened", "ttl": "4s"},
    ]});
    assert_eq!(
        api.send(Method::POST, "/v1/batch", JSON, puts.to_string()).unwrap().json()["results"][1]["status"],
        204
    );
    send(api, "PATCH visits?incr=5", 200);
    cluster.nodes[0].kill9();
    cluster.start_all();
    cluster.wait_everywhere("extended", Some("x"));
    cluster.wait_everywhere("shortened", None);
    cluster.assert_everywhere("extended", Some("x"));
    assert_eq!(send(api, "PATCH visits?incr=-2", 200).text(), "3");
}

#[test]
fn invalid_updates_store_nothing() {
    let cluster = start_cluster(1);
    let api = cluster.api(0);
    for request in ["PUT text hello", "PUT max 9223372036854775807", "PUT hash?field=a 1"] {
        send(api, request, 201);
    }
    let etags = || ["text", "max", "hash", "new"].map(|key| api.get(key).header("etag").map(str::to_owned));
    let before = etags();
    for (request, status, problem) in [
        ("PATCH text?incr=1", 409, "not-an-integer"),
        ("PATCH max?incr=1", 409, "counter-overflow"),
        ("PATCH hash?incr=1", 409, "wrong-type"),
        ("PUT hash?element=a", 409, "wrong-type"),
        ("GET text?field=a", 409, "wrong-type"),
        ("PATCH new?ttl=1m", 404, "key-not-found"),
        ("PATCH new", 400, "bad-parameter"),
        ("PATCH new?incr=1.5", 400, "bad-parameter"),
        ("PATCH new?incr=1&ttl=soon", 400, "bad-ttl"),
        ("PUT new?field=a&element=b", 400, "bad-parameter"),
        ("PUT new?field=a&ttl=1m", 400, "bad-parameter"),
        ("PUT new?element=a body", 400, "bad-parameter"),
    ] {
        assert_eq!(send(api, request, status).problem_type().as_deref(), Some(problem), "{request}");
    }
    let context = api.get("max").header("mangrove-context").unwrap().to_owned();
    assert_eq!(
        api.send(Method::PATCH, "/v1/kv/max?incr=-1", &[("mangrove-context", &context)], "").unwrap().status,
        400
    );
    assert_eq!(
        api.send(Method::PATCH, "/v1/kv/max?incr=-1", &[("if-match", "\"other\"")], "").unwrap().status,
        412
    );
    assert_eq!(etags(), before);
}

#[test]
fn listings_watches_and_the_dashboard_show_assembled_values() {
    let cluster = start_cluster(1);
    let api = cluster.api(0);
    let mut watch = WatchClient::open(api, "prefix=t/", None);
    for request in ["PATCH t/deleted?incr=1", "PATCH t/visits?incr=7"] {
        send(api, request, 200);
    }
    watch.read_until("put t/visits");
    send(api, "DELETE t/deleted", 204);
    watch.read_until("delete t/deleted");
    send(api, "PUT t/user?field=%3Cb%3E x", 201);
    assert_eq!(watch.next_event().unwrap().data["content_type"], api::HASH_CONTENT_TYPE);
    assert_eq!(api.list_keys("t/"), ["t/user", "t/visits"]);
    assert_eq!(run_cli(api, &["list", "t/", "--count"]).expect_code(0).stdout_text().trim(), "2");
    let page = api.fetch("/dashboard/key?key=t/user").unwrap().text();
    assert!(
        page.contains("<bdi>hash</bdi>") && !page.contains("Edit this value") && !page.contains("<b>"),
        "{page}"
    );
}

#[test]
fn command_line_updates_values_and_an_export_restores_them_once() {
    let (source, target) = (start_cluster(1), start_cluster(2));
    let output = |api, arguments: &str| {
        run_cli(api, &arguments.split(' ').collect::<Vec<_>>()).expect_code(0).stdout_text()
    };
    let api = source.api(0);
    assert_eq!([output(api, "incr visits 5"), output(api, "incr visits -1")], ["5\n", "4\n"]);
    for arguments in [
        "put user London --field city",
        "put user x --field old",
        "delete user --field old",
        "put tags --element a",
        "expire user 1h",
    ] {
        output(api, arguments);
    }
    assert_fails(run_cli(api, &["edit", "user"]), 2, "cannot be edited as a whole");
    let file = source.temp_dir().join("export").display().to_string();
    output(api, &format!("export {file}"));
    target.api(0).isolate("10m");
    target.apis().into_iter().for_each(|api| drop(output(api, &format!("import {file}"))));
    target.heal(0);
    let api = target.api(1);
    assert_eq!([output(api, "incr visits"), output(api, "get user --field city")], ["5\n", "London"]);
    assert_eq!(api.get("tags").json(), json!({"elements": ["a"]}));
    assert!(api.get("user").header("mangrove-expires").is_some());
}

#[test]
fn typed_client_updates_and_decodes_values() {
    let cluster = start_cluster(2);
    let client = Client::new([cluster.nodes[0].url()]).unwrap();
    let [visits, user, tags] = ["visits", "user", "tags"].map(|key| Key::new(key).unwrap());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        assert_eq!(client.increment(&visits, 3).await.unwrap(), 3);
        let set_ttl = Update::SetTtl(Some(Duration::from_secs(600)));
        assert!(client.update(&visits, &set_ttl, &UpdateOptions::default()).await.unwrap().expires.is_some());
        let updates = [
            (user.clone(), Update::SetField { name: "a&b %".into(), value: vec![255].into() }),
            (tags.clone(), Update::AddElement("x y".into())),
            (tags.clone(), Update::Increment { by: 1, initial_ttl: None }),
        ];
        let results = client.update_batch(&updates, BatchOptions::default()).await.unwrap();
        assert_eq!(results.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false]);
        let read = async |key| client.get(key).await.unwrap().value.unwrap();
        assert_eq!(read(&visits).await.as_counter(), Some(3));
        assert_eq!(read(&user).await.as_hash(), Some([("a&b %".into(), vec![255].into())].into()));
        assert_eq!(read(&tags).await.as_set(), Some(["x y".into()].into()));
        let part = client.get_part(&user, &Part::Field("a&b %".into()), &ReadOptions::default()).await;
        assert!(part.unwrap().is_some());
    });
}
