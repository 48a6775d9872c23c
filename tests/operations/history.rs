//! Tests the history of keys, undo and the audit lines of bulk changes, as an operator uses them.

use std::fs;
use std::sync::atomic::Ordering;

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{
    Api, Cluster, FAST_REPAIR, Node, RedisClient, WAIT_TIMEOUT, assert_fails, copy_dir, mangrove,
    operator_token, parse_json, put_behind_proxy, random_bytes, run, run_cli, run_cli_with_token,
    start_with_access_tokens, wait_until,
};

const RECORD: &[&str] = &["--history-prefix=flags/", "--repair-interval=200ms"];
const JSON: (&str, &str) = ("content-type", "application/json");

/// Runs a command with `--json`, and checks its exit code.
#[track_caller]
pub fn cli(api: Api, command: &str, code: i32) -> Value {
    parse_json(&run_cli(api, &command.split(' ').chain(["--json"]).collect::<Vec<_>>()).expect_code(code))
}

#[track_caller]
fn send(api: Api, method: Method, target: &str, body: &str) -> Value {
    let response = api.send(method, target, &[JSON], body.to_owned()).unwrap();
    assert!(response.is_success(), "{target}: {}", response.text());
    serde_json::from_slice(&response.body).unwrap_or_default()
}

/// A member counts as alive from its first heartbeat, which can precede the connection that carries questions.
fn wait_connected(api: Api) {
    wait_until("all members are alive", WAIT_TIMEOUT, || match api.view()? {
        view if view.all_peers_are("alive") => Ok(()),
        view => Err(view.summary()),
    });
    send(api, Method::PUT, "/v1/kv/marker?w=all", "0");
}

fn fill(api: Api, prefix: &str, count: usize) {
    let puts: Vec<_> =
        (0..count).map(|n| json!({"op": "put", "key": format!("{prefix}{n:04}"), "text": "v"})).collect();
    for operations in puts.chunks(500) {
        send(api, Method::POST, "/v1/batch", &json!({ "operations": operations }).to_string());
    }
}

#[track_caller]
pub fn delete(api: Api, prefix: &str) -> String {
    cli(api, &format!("delete --prefix {prefix} --yes"), 0)["undo"]["id"].as_str().unwrap().to_owned()
}

/// Returns the numbers of restored, unchanged and newer keys.
#[track_caller]
pub fn undo(api: Api, id: &str, code: i32) -> [u64; 3] {
    let result = cli(api, &format!("undo {id} --yes"), code);
    ["restored", "unchanged", "newer"].map(|name| result[name].as_u64().unwrap())
}

fn newest_id(api: Api, query: &str) -> String {
    send(api, Method::GET, &format!("/v1/history?{query}"), "")["changes"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Returns the text at `pointer` in each item of a list.
pub fn column<'a>(list: &'a Value, pointer: &str) -> Vec<&'a str> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|item| item.pointer(pointer).and_then(Value::as_str).unwrap_or(""))
        .collect()
}

#[track_caller]
fn wait_audit(node: &Node, fragments: &[&str]) {
    wait_until(format!("an audit line has {fragments:?}"), WAIT_TIMEOUT, || {
        let log = node.log();
        log.lines().any(|line| fragments.iter().all(|text| line.contains(text))).then_some(()).ok_or(log)
    });
}

fn files_contain(node: &Node, text: &str) -> bool {
    let mut files = walkdir::WalkDir::new(node.data_dir.join("history")).into_iter().flatten();
    files.any(|file| String::from_utf8_lossy(&fs::read(file.path()).unwrap_or_default()).contains(text))
}

fn start_with_redis(cluster: &mut Cluster, index: usize) -> RedisClient {
    let address = cluster.ports.next_address();
    cluster.nodes[index].flags.push(format!("--redis={address}"));
    cluster.nodes[index].start_and_wait();
    RedisClient::connect(address)
}

#[test]
fn range_delete_is_undone_at_another_member_and_later_changes_stay() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let [first, second, third] = [0, 1, 2].map(|index| cluster.api(index));
    fill(first, "app/", 1_100);
    cluster.wait_equal_roots();
    assert_eq!(fs::read_dir(cluster.nodes[0].data_dir.join("history/deletes")).unwrap().count(), 0);
    let text = run_cli(first, &["delete", "--prefix", "app/", "--yes"]).expect_code(0).stdout_text();
    let id = text.strip_prefix("1100 keys deleted; to undo within 24h: mangrove undo ").unwrap().trim();
    wait_audit(&cluster.nodes[0], &["a range delete ended", "app/", "1100", "127.0.0.1:", id]);
    cluster.wait_equal_roots();
    second.put("app/0001", "later");
    for (api, key) in [(first, "app/0002"), (third, "app/0003")] {
        api.put(key, "later");
        api.delete(key);
    }
    let refusal = run_cli(second, &["undo", id]).expect_code(2).stderr;
    assert!(
        ["restore  app/0000", "skip     app/0001", "pass --yes to restore the earlier state of 1097 keys"]
            .iter()
            .all(|text| refusal.contains(text)),
        "{refusal}"
    );
    assert_eq!(cli(second, &format!("undo {id} --dry-run"), 3)["restored"], 1_097);
    assert_eq!(first.list_keys("app/"), ["app/0001"]);
    assert_eq!(undo(third, id, 3), [1_097, 0, 3]);
    wait_audit(&cluster.nodes[2], &["an undo began", id]);
    third.delete("app/0004?w=all");
    assert_eq!(undo(second, id, 3), [0, 1_096, 4]);
    cluster.wait_equal_roots();
    assert_eq!((second.list_keys("app/").len(), second.get_text("app/0001")), (1_097, Some("later".into())));
}

#[test]
fn undo_sees_a_write_that_has_not_replicated_and_names_a_member_that_is_down() {
    let mut cluster =
        Cluster::start_for_faults(2, &["--rumors=off", "--anti-entropy=off", "--consistency=local"]);
    let (first, second) = (cluster.api(0), cluster.api(1));
    for key in ["a/1", "a/2", "b/1"] {
        first.put(&format!("{key}?w=all"), "old");
    }
    let ids = ["a/", "b/"].map(|prefix| delete(first, prefix));
    second.put("a/1", "later");
    assert_eq!(first.get_text("a/1"), None);
    assert_eq!(undo(first, &ids[0], 3), [1, 0, 1]);
    assert_eq!(first.siblings("a/1").values, ["later".to_owned()].into());
    cluster.nodes[1].stop();
    cluster.nodes[0].wait_view("n2 is down", |view| view.all_peers_are("down"));
    assert_fails(run_cli(first, &["undo", &ids[1], "--yes"]), 1, "n2. Start them, or force");
    assert_eq!(undo(first, &format!("{} --force", ids[1]), 3), [1, 0, 0]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn range_delete_that_a_kill_interrupted_is_found_and_undone() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let api = cluster.api(0);
    fill(api, "app/", 2_100);
    cluster.wait_equal_roots();
    // The paused member holds the delete after its first page.
    cluster.nodes[1].pause();
    let command = std::thread::spawn(move || {
        run_cli(api, &["delete", "--prefix=app/", "--yes", "--w=all", "--timeout=20s"])
    });
    wait_until("the first page is deleted", WAIT_TIMEOUT, || api.get_text("app/1023").map_or(Ok(()), Err));
    // The first key has been deleted, whereas the second has only been saved.
    let rewritten = ["app/0001", "app/1500"];
    rewritten.iter().for_each(|key| drop(api.put(key, "later")));
    cluster.nodes[0].kill9();
    cluster.nodes[1].resume();
    assert!(command.join().unwrap().expect_code(1).stderr.contains("mangrove history --range-deletes"));
    cluster.start_all();
    assert_eq!(api.list_keys("app/").len(), 2_100 - 1_023);
    api.delete("app/1501");
    let listing = cli(cluster.api(1), "history --range-deletes", 0);
    assert_eq!(undo(cluster.api(1), column(&listing["changes"], "/id")[0], 3)[0], 1_023);
    assert_eq!((api.list_keys("app/").len(), api.get_text("app/1501")), (2_099, None));
    rewritten.iter().for_each(|key| assert_eq!(api.siblings(key).values, ["later".to_owned()].into()));
}

#[test]
fn undo_ignores_the_keys_that_a_failed_delete_saved_but_did_not_reach() {
    let cluster = Cluster::start(2, FAST_REPAIR);
    let api = cluster.api(0);
    fill(api, "app/", 1_100);
    cluster.wait_equal_roots();
    cluster.nodes[1].pause();
    assert!(
        !api.send(Method::DELETE, "/v1/kv?prefix=app/&w=all&r=1&timeout=1ms", &[], "").unwrap().is_success()
    );
    cluster.nodes[1].resume();
    api.put("app/1050", "later");
    api.delete("app/1050");
    cluster.wait_equal_roots();
    let changes = &cli(api, "history --range-deletes", 0)["changes"];
    assert_eq!(undo(api, column(changes, "/id")[0], 0), [1_024, 0, 0]);
    assert_eq!((api.get_text("app/1050"), &changes[0]["keys"]), (None, &json!(1_024)));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn undo_is_refused_while_its_delete_runs() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    let (link, api) = (put_behind_proxy(&mut cluster, 1), cluster.api(0));
    cluster.start_all();
    fill(api, "app/", 1_100);
    cluster.wait_equal_roots();
    let first = send(api, Method::DELETE, "/v1/kv?prefix=app/&limit=1", "");
    let id = first["undo"]["id"].as_str().unwrap();
    link.bytes_per_second.store(4_000, Ordering::SeqCst);
    let target = format!("/v1/kv?prefix=app/&w=all&timeout=20s&undo={id}");
    let request = std::thread::spawn(move || send(api, Method::DELETE, &target, ""));
    wait_until("the delete has begun", WAIT_TIMEOUT, || api.get_text("app/0001").map_or(Ok(()), Err));
    let refusal = api.send(Method::POST, "/v1/undo", &[JSON], json!({ "id": id }).to_string()).unwrap();
    assert!(refusal.status == 503 && refusal.text().contains("still running"), "{}", refusal.text());
    link.bytes_per_second.store(0, Ordering::SeqCst);
    let deleted = 1 + request.join().unwrap()["keys"].as_u64().unwrap();
    assert_eq!((undo(api, id, 0), api.list_keys("app/").len()), ([deleted, 0, 0], 1_100));
}

#[test]
fn undo_survives_a_kill_with_interval_durability() {
    let mut cluster = Cluster::start(1, &["--durability=interval"]);
    let api = cluster.api(0);
    api.put("app/1", "v");
    let id = delete(api, "app/");
    cluster.nodes[0].stop();
    cluster.start_all();
    assert_eq!(undo(api, &id, 0), [1, 0, 0]);
    cluster.nodes[0].kill9();
    cluster.start_all();
    assert_eq!(undo(api, &id, 0), [0, 1, 0]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn history_and_undo_cross_a_thin_link_in_several_requests() {
    let mut cluster = Cluster::new(2, &["--history-prefix=flags/"]);
    let (link, first, second) = (put_behind_proxy(&mut cluster, 1), cluster.api(0), cluster.api(1));
    cluster.start_all();
    (0..30).for_each(|number| drop(first.put(&format!("flags/{number}"), random_bytes(number, 20_000))));
    let id = delete(first, "flags/");
    cluster.wait_equal_roots();
    link.bytes_per_second.store(8_000, Ordering::SeqCst);
    let page = send(second, Method::GET, "/v1/history?prefix=flags/", "");
    assert!(page["problems"] == json!([]) && page["next"].is_u64(), "{}", page["problems"]);
    let (mut request, mut counts) = (json!({ "id": id }), Vec::new());
    while counts.is_empty() || request["start"].is_string() {
        let result = send(second, Method::POST, "/v1/undo", &request.to_string());
        assert_eq!((&result["problems"], &result["unchanged"]), (&json!([]), &json!(0)));
        counts.push(result["restored"].as_u64().unwrap());
        request["start"] = result["next"].clone();
        link.bytes_per_second.store(0, Ordering::SeqCst);
    }
    assert!(counts.len() > 1 && counts.iter().sum::<u64>() == 30, "{counts:?}");
    // The command follows the cursor itself.
    let id = delete(first, "flags/");
    link.bytes_per_second.store(200_000, Ordering::SeqCst);
    assert_eq!((undo(second, &id, 0), second.list_keys("flags/").len()), ([30, 0, 0], 30));
}

#[test]
fn either_of_two_concurrent_range_deletes_can_be_undone() {
    let cluster = Cluster::start(2, &["--rumors=off", "--anti-entropy=off", "--consistency=local"]);
    let (first, second) = (cluster.api(0), cluster.api(1));
    for key in ["a/same", "a/rewritten-before", "a/rewritten-after"] {
        first.put(&format!("{key}?w=all"), "old");
    }
    second.put("a/rewritten-before", "new");
    let ids = [first, second].map(|api| delete(api, "a/"));
    second.put("a/rewritten-after", "new");
    second.delete("a/rewritten-after");
    assert_eq!(undo(first, &ids[0], 3), [1, 0, 2]);
    assert_eq!(second.list_keys("a/"), ["a/same"]);
    assert_eq!(undo(first, &ids[1], 3), [1, 1, 1]);
    assert_eq!(first.get_text("a/rewritten-before"), Some("new".into()));
}

#[test]
fn text_shows_a_late_difference_and_that_an_undo_deletes() {
    let cluster = Cluster::start(1, RECORD);
    let api = cluster.api(0);
    api.put("flags/a", "€".repeat(200) + "off");
    let preview =
        run_cli(api, &["undo", &newest_id(api, "key=flags/a"), "--dry-run"]).expect_code(0).stdout_text();
    assert_eq!(preview, "delete   flags/a\n1 key would be deleted\n");
    api.put("flags/a", "€".repeat(200) + "on");
    let text = run_cli(api, &["history", "flags/a"]).expect_code(0).stdout_text();
    assert!(text.contains("€off\n  + ...€") && text.contains("€on\n") && !text.contains("\\x"), "{text}");
}

#[test]
fn requests_of_one_range_delete_share_an_id_across_members() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    fill(cluster.api(0), "app/", 5);
    cluster.wait_equal_roots();
    let first = send(cluster.api(0), Method::DELETE, "/v1/kv?prefix=app/&limit=2", "");
    let id = first["undo"]["id"].as_str().unwrap();
    send(cluster.api(1), Method::DELETE, &format!("/v1/kv?prefix=app/&start=app/0002&undo={id}"), "");
    assert_eq!(cli(cluster.api(0), "history --range-deletes", 0)["changes"][0]["keys"], 5);
    assert_eq!(undo(cluster.api(1), id, 0), [5, 0, 0]);
    cluster.nodes[0].stop();
    fs::remove_dir_all(cluster.nodes[0].data_dir.join("history")).unwrap();
    cluster.start_all();
    let result = cli(cluster.api(0), &format!("undo {id} --yes"), 3);
    assert_eq!(result["problems"], json!(["n1 no longer has its part of the change."]));
}

#[test]
fn every_way_to_write_is_recorded_and_listed_at_any_member() {
    let mut cluster = Cluster::new(2, &[RECORD, &["--followers-max=1"]].concat());
    let mut redis = start_with_redis(&mut cluster, 0);
    cluster.start_all();
    cluster.add_follower("f1", &[0], &[]);
    let mut forwarded = start_with_redis(&mut cluster, 2);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("export").display().to_string());
    cluster.api(1).put("flags/dark?w=all", "http");
    api.put("other", "unrecorded");
    run_cli(api, &["export", &file]).expect_code(0);
    send(
        api,
        Method::POST,
        "/v1/batch",
        r#"{"operations":[{"op":"put","key":"flags/dark","text":"batch"}]}"#,
    );
    redis.expect(&[("SET flags/dark redis", "OK"), ("DEL flags/absent", "0")]);
    cluster.api(2).put("flags/dark", "follower");
    forwarded.expect(&[("SET flags/dark \x1b[2J", "OK")]);
    run_cli(api, &["import", &file, "--restore", "--yes"]).expect_code(0);
    wait_audit(&cluster.nodes[0], &["/v1/import", "restore=true"]);
    api.delete("flags/dark");
    assert_eq!(undo(cluster.api(1), &newest_id(api, "key=flags/dark"), 0), [1, 0, 0]);

    let changes = &cli(cluster.api(1), "history --prefix flags/ --since 1h", 0)["changes"];
    let values = ["http", "", "http", "\x1b[2J", "follower", "redis", "batch", "http", ""];
    assert_eq!(
        (&column(changes, "/new/0/text")[..], &column(changes, "/old/0/text")[..]),
        (&values[..8], &values[1..])
    );
    assert_eq!(column(changes, "/action")[..4], ["undo", "delete", "import", "write"]);
    assert!(column(changes, "/from").iter().all(|address| address.starts_with("127.0.0.1:")), "{changes}");
    let text = run_cli(api, &["history", "flags/dark"]).expect_code(0).stdout_text();
    assert!(text.contains("\n  - batch\n  + redis\n") && !text.contains('\x1b'), "{text}");
    assert_eq!(undo(api, column(changes, "/id")[5], 3), [0, 0, 1]);
    assert_fails(run_cli(api, &["history", "other"]), 1, "--history-prefix");
    assert!(!files_contain(&cluster.nodes[0], "unrecorded"));
    assert_eq!(undo(api, &delete(cluster.api(2), "flags/"), 0), [1, 0, 0]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn undo_restores_every_type_of_value() {
    let mut cluster = Cluster::new(1, RECORD);
    let (mut redis, api) = (start_with_redis(&mut cluster, 0), cluster.api(0));
    redis.expect(&[
        ("INCRBY flags/n 5", "5"),
        ("HSET flags/h a 1 b 2", "2"),
        ("SADD flags/s x y", "2"),
        ("SET flags/t v EX 900", "OK"),
    ]);
    send(api, Method::PUT, "/v1/kv/flags/two", "1");
    api.put("flags/two?add=true", random_bytes(1, 100_000));
    let state = || {
        let describe = |key: String| {
            let siblings = &send(api, Method::GET, &format!("/v1/kv/{key}?siblings=true"), "")["siblings"];
            format!(
                "{key} {:?}",
                ["/value", "/content_type", "/expires"].map(|field| column(siblings, field))
            )
        };
        api.list_keys("flags/").into_iter().map(describe).collect::<Vec<_>>()
    };
    let before = state();
    for command in [
        "INCR flags/n",
        "DEL flags/n",
        "HSET flags/h a 9 c 3",
        "HDEL flags/h b",
        "SET flags/h text",
        "SREM flags/s x",
        "EXPIRE flags/s 600",
        "PERSIST flags/t",
        "EXPIRE flags/t 600",
        "SET flags/two one",
        "SADD flags/new x",
    ] {
        redis.call(command);
        let id = newest_id(api, "prefix=flags/");
        assert_eq!([undo(api, &id, 0), undo(api, &id, 0)], [[1, 0, 0], [0, 1, 0]], "{command}");
        assert!(state() == before, "{command}");
    }
    let id = delete(api, "flags/");
    cluster.nodes[0].stop();
    let engine =
        if std::env::var("TEST_ENGINE").is_ok_and(|name| name == "fjall") { "sled" } else { "fjall" };
    run(mangrove().arg("convert").arg(&cluster.nodes[0].data_dir).arg(engine), WAIT_TIMEOUT).expect_code(0);
    cluster.nodes[0].flags.push(format!("--engine={engine}"));
    cluster.start_all();
    assert_eq!(undo(api, &id, 0), [5, 0, 0]);
    assert!(state() == before);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn incomplete_history_names_its_reason() {
    let mut cluster = Cluster::start(2, RECORD);
    let api = cluster.api(0);
    // These values need several pages from each member.
    let values: Vec<_> = (0..9).map(|number| format!("{number}{}", "é".repeat(20_000))).collect();
    values
        .iter()
        .enumerate()
        .for_each(|(number, value)| drop(cluster.api(number % 2).put("flags/a?w=all", value.clone())));
    cluster.nodes[1].stop();
    assert_eq!(column(&cli(api, "history flags/a", 3)["members"], "/state"), ["recording", "unreachable"]);
    cluster.start_all();
    let all = cli(api, "history flags/a", 0);
    assert_eq!(
        column(&all["changes"], "/new/0/text").iter().map(|text| &text[..1]).collect::<String>(),
        "876543210"
    );
    assert_eq!((&all["complete"], &all["changes"][0]["new"][0]["truncated"]), (&json!(true), &json!(true)));
    assert_eq!(cli(api, "history flags/a --limit 8", 3)["complete"], false);
    cluster.nodes[1].kill9();
    cluster.start_all();
    let expect = |text: &str| {
        wait_until(text, WAIT_TIMEOUT, || {
            let stderr = run_cli(api, &["history", "flags/a"]).expect_code(3).stderr;
            stderr.contains(text).then_some(()).ok_or(stderr)
        })
    };
    expect("it crashed");
    cli(api, "history flags/a --since 1ms", 0);
    cluster.add_node("n3", FAST_REPAIR).start_and_wait();
    expect("n3 does not record this key");
    run_cli(cluster.api(2), &["leave", "--yes"]).expect_code(0);
    expect("n3 was removed");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn restored_data_directory_has_a_gap() {
    let mut cluster = Cluster::start(2, RECORD);
    let (api, dir, copy) =
        (cluster.api(0), cluster.nodes[0].data_dir.clone(), cluster.temp_dir().join("copy"));
    api.put("flags/a?w=all", "v");
    cluster.nodes[0].stop();
    copy_dir(&dir, &copy);
    cluster.start_all();
    delete(api, "flags/");
    let deleted_at = jiff::Timestamp::now();
    wait_until("the watermark passes the delete", 2 * WAIT_TIMEOUT, || {
        let status = &api.fetch("/v1/cluster")?.json()["forgetting"];
        let watermark = status["watermark"].as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
        api.put("marker", "");
        (watermark > Some(deleted_at)).then_some(()).ok_or(status.to_string())
    });
    let causes = |query: &str| {
        let page = send(api, Method::GET, &format!("/v1/history?{query}"), "");
        column(&page["members"], "/gaps/0/cause").concat()
    };
    assert_eq!(["key=flags/a", "range_deletes=true"].map(causes), ["", ""], "a restart is no gap");
    cluster.nodes.iter_mut().for_each(Node::stop);
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&copy, &dir);
    cluster.nodes[0].start_and_wait();
    if dir.metadata().unwrap().created().is_ok() {
        assert_eq!(causes("key=flags/a"), "interrupted", "copied files need no other member");
    }
    cluster.start_all();
    wait_until("the other member reveals the restore", WAIT_TIMEOUT, || {
        // The member refuses requests while it catches up.
        let page = api.fetch("/v1/history?range_deletes=true")?.json();
        (page["members"][0]["gaps"][0]["cause"] == "interrupted").then_some(()).ok_or(page.to_string())
    });
}

#[test]
fn removed_history_leaves_a_gap_among_the_range_deletes() {
    let mut cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    cluster.nodes[0].stop();
    cluster.start_all();
    fill(api, "app/", 1);
    delete(api, "app/");
    cli(api, "history --range-deletes", 0);
    cluster.nodes[0].stop();
    fs::remove_dir_all(cluster.nodes[0].data_dir.join("history")).unwrap();
    for _ in 0..2 {
        cluster.start_all();
        let listing = cli(api, "history --range-deletes", 3);
        assert_eq!(column(&listing["members"], "/gaps/0/cause"), ["not-retained"]);
        fill(api, "app/", 1);
        delete(api, "app/");
        cluster.nodes[0].stop();
    }
}

#[test]
fn purge_no_undo_and_flush_leave_no_values() {
    let mut cluster = Cluster::new(2, &[RECORD, &["--redis-db0-prefix=cache/"]].concat());
    let (mut redis, api) = (start_with_redis(&mut cluster, 0), cluster.api(0));
    cluster.start_all();
    for key in ["flags/secret", "app/secret", "gone/secret", "cache/secret"] {
        cluster.api(1).put(&format!("{key}?w=all"), "hunter2");
    }
    for prefix in ["gone/", "flags/"] {
        assert_eq!(
            cli(api, &format!("delete --prefix {prefix} --yes --no-undo"), 0)["undo"]["id"],
            Value::Null
        );
    }
    redis.expect(&[("FLUSHDB", "OK")]);
    wait_audit(&cluster.nodes[0], &["a flush ended", "cache/", "127.0.0.1:"]);
    assert_eq!(column(&cli(api, "history flags/secret", 0)["changes"], "/action"), ["range-delete", "write"]);
    assert!(!files_contain(&cluster.nodes[0], "hunter2"));
    api.put("app/other", "v");
    let id = delete(api, "app/");
    assert!(cluster.nodes.iter().all(|node| files_contain(node, "hunter2")));
    for prefix in ["app/s", "flags/"] {
        assert_eq!(cli(api, &format!("history purge --prefix {prefix} --yes"), 0)["purged"], 1);
    }
    assert!(!cluster.nodes.iter().any(|node| files_contain(node, "hunter2")));
    wait_audit(&cluster.nodes[0], &["a purge of the history", "app/s"]);
    assert_eq!(undo(api, &id, 3), [1, 0, 0]);
    cluster.nodes[1].stop();
    assert_fails(run_cli(api, &["history", "purge", "--prefix=app/", "--yes"]), 1, "n2 did not respond");
}

#[test]
fn keys_beyond_the_size_limit_are_announced_deleted_and_counted() {
    let cluster = Cluster::start(1, &["--undo-bytes-max=3MiB"]);
    let api = cluster.api(0);
    (0..10).for_each(|number| drop(api.put(&format!("big/{number}"), random_bytes(number, 600_000))));
    let warning = run_cli(api, &["delete", "--prefix=big/", "--dry-run"]).expect_code(0).stderr;
    assert!(warning.contains("6 keys would not be saved"), "{warning}");
    let report = cli(api, "delete --prefix big/ --yes", 0);
    assert_eq!((&report["keys"], &report["undo"]["unsaved"]), (&json!(10), &json!(6)));
    assert_eq!(undo(api, report["undo"]["id"].as_str().unwrap(), 3), [4, 0, 0]);
    assert!(api.get_value("big/0") == Some(random_bytes(0, 600_000)));
}

#[test]
fn unknown_and_expired_ids_are_told_apart() {
    let cluster = Cluster::start(1, &["--undo-retention=1s"]);
    let api = cluster.api(0);
    api.put("a/1", "hunter2");
    let id = delete(api, "a/");
    let mistyped = format!("{}{}", &id[..id.len() - 1], if id.ends_with('0') { 1 } else { 0 });
    for unknown in [&mistyped, "n1", "é-éé", ""] {
        assert_fails(run_cli(api, &["undo", unknown]), 1, "The ID is unknown");
    }
    wait_until("the values are gone", WAIT_TIMEOUT, || {
        (!files_contain(&cluster.nodes[0], "hunter2")).then_some(()).ok_or_else(String::new)
    });
    assert_fails(run_cli(api, &["undo", &id]), 1, "has expired");
}

#[test]
fn changes_name_their_token_and_only_admins_see_them() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    let (api, admin) = (cluster.api(0), operator_token(&secret));
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--history-prefix=*".into());
    let mut redis = start_with_redis(&mut cluster, 0);
    let web = run_cli_with_token(&admin, api, &["token", "new", "web", "--read=a/", "--write=a/"])
        .expect_code(0)
        .stdout_text();
    let (web, dir) = (web.trim(), tempfile::tempdir().unwrap());
    redis.expect(&[(&format!("AUTH {web}"), "OK"), ("SET a/1 hunter2", "OK")]);
    fs::write(dir.path().join("2"), "v").unwrap();
    run_cli_with_token(
        web,
        api,
        &["import", "--dir", dir.path().to_str().unwrap(), "--prefix=a/", "--delete-added", "--yes"],
    )
    .expect_code(0);
    run_cli_with_token(web, api, &["delete", "--prefix=a/", "--yes"]).expect_code(0);
    for message in ["an import writes files", "an import deletes added keys", "a range delete began"] {
        wait_audit(&cluster.nodes[0], &[message, "web", "127.0.0.1"]);
    }
    let listing =
        parse_json(&run_cli_with_token(&admin, api, &["history", "--prefix=", "--json"]).expect_code(3));
    assert_eq!(column(&listing["changes"], "/by"), ["web"; 5], "the token's reserved key is not recorded");
    assert_eq!(column(&listing["members"], "/gaps/0/cause"), ["not-retained"]);
    let (authorization, id) = (format!("Bearer {web}"), &listing["changes"][0]["id"]);
    for (method, target, body, status) in [
        (Method::GET, "/v1/history?key=a/1", String::new(), 403),
        (Method::POST, "/v1/undo", json!({ "id": id }).to_string(), 403),
        (Method::POST, "/v1/history/purge", json!({"prefix": "a/"}).to_string(), 403),
        (Method::GET, "/dashboard/key?key=a/1", String::new(), 200),
    ] {
        let response = api.send(method, target, &[JSON, ("authorization", &authorization)], body).unwrap();
        assert!(
            response.status == status && !response.text().contains("hunter2"),
            "{target}: {}",
            response.text()
        );
    }
}

#[test]
fn equal_writes_are_not_recorded_and_do_not_block_an_undo() {
    let cluster = Cluster::start(2, RECORD);
    let api = cluster.api(0);
    for (index, value) in [(0, "good"), (0, "bad"), (0, "bad"), (1, "bad")] {
        cluster.api(index).put("flags/a?w=all", value);
    }
    let changes = &cli(api, "history flags/a", 0)["changes"];
    assert_eq!(column(changes, "/new/0/text"), ["bad", "good"]);
    assert_eq!(undo(api, column(changes, "/id")[0], 0), [1, 0, 0]);
    assert_eq!(api.siblings("flags/a").values, ["good".to_owned()].into());
    api.delete("flags/a");
    api.delete("flags/a");
    assert_eq!(undo(api, &newest_id(api, "key=flags/a"), 0), [1, 0, 0]);
}

#[test]
fn range_delete_is_undone_after_the_undo_of_later_writes() {
    let cluster = Cluster::start(2, RECORD);
    let api = cluster.api(0);
    let other = cluster.api(1);
    wait_connected(api);
    let keys = ["flags/a/undone", "flags/a/deleted", "flags/a/deleted-last", "flags/b/deleted"];
    keys.iter().for_each(|key| drop(api.put(&format!("{key}?w=all"), "good")));
    let range_deletes = ["flags/a/", "flags/b/"].map(|prefix| delete(api, prefix));
    cluster.wait_equal_roots();

    other.put("flags/a/deleted", "erased");
    other.delete("flags/a/deleted");
    other.put("flags/b/deleted", "erased");
    delete(other, "flags/b/");
    for key in keys {
        other.put(key, "default");
        // This write is not recorded, because it changes no value.
        other.put(key, "default");
        assert_eq!(undo(api, &newest_id(api, &format!("key={key}")), 0), [1, 0, 0]);
    }
    other.put("flags/a/deleted-last", "erased");
    other.delete("flags/a/deleted-last");

    assert_eq!(range_deletes.map(|id| undo(api, &id, 3)), [[1, 0, 2], [0, 0, 1]]);
    cluster.wait_equal_roots();
    assert_eq!(keys.map(|key| other.get_text(key)), [Some("good".into()), None, None, None]);
}

#[test]
fn key_that_is_deleted_during_an_undo_stays_deleted() {
    let cluster = Cluster::start(1, &["--history-prefix=many/899"]);
    let api = cluster.api(0);
    fill(api, "many/", 9_000);
    let range_delete = delete(api, "many/");
    std::thread::scope(|scope| {
        scope.spawn(|| run_cli(api, &["undo", &range_delete, "--yes"]));
        // The undo has fetched the removals by the time that it restores its first key.
        let start = std::time::Instant::now();
        while api.get_text("many/0000").is_none() {
            assert!(start.elapsed() < WAIT_TIMEOUT, "the undo has restored nothing");
        }
        api.put("many/8999", "later");
        send(api, Method::DELETE, "/v1/kv/many/8999", "");
        // The tombstone of another undo must not hide a client's delete.
        api.put("many/8998", "later");
        send(api, Method::DELETE, "/v1/kv/many/8998", "");
        api.put("many/8998", "default");
        send(api, Method::POST, "/v1/undo", &json!({"id": newest_id(api, "key=many/8998")}).to_string());
    });
    assert_eq!(api.get_text("many/8997"), Some("v".into()));
    assert_eq!(api.get_text("many/8998"), None);
    assert_eq!(api.get_text("many/8999"), None);
}

#[test]
fn changes_are_undone_one_after_another() {
    let cluster = Cluster::start(1, RECORD);
    let api = cluster.api(0);
    api.put("flags/a", "good");
    api.put("flags/a", "bad");
    api.delete("flags/a");
    api.put("flags/a", "worse");
    let page = api.fetch("/dashboard/key?key=flags/a").unwrap();
    assert_eq!(
        ["Undo this change", "Go back to before"].map(|text| page.text().matches(text).count()),
        [1, 3]
    );
    let listing = cli(api, "history flags/a", 0);
    let ids = column(&listing["changes"], "/id");
    let advice = run_cli(api, &["undo", ids[2], "--yes"]).expect_code(3).stderr;
    assert!(advice.contains(&format!("undo --key KEY --to {}", ids[2])), "{advice}");
    ids[..3].iter().for_each(|id| assert_eq!(undo(api, id, 0), [1, 0, 0]));
    assert_eq!(api.get_text("flags/a"), Some("good".into()));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn any_recorded_value_is_read_whole_and_restored() {
    let cluster = Cluster::start(2, RECORD);
    let (first, second) = (cluster.api(0), cluster.api(1));
    let values = ["good", "bad", "worse"].map(|end| "é".repeat(450_000) + end);
    let ids = values.clone().map(|value| {
        first.put("flags/a?w=all&timeout=20s", value);
        newest_id(first, "key=flags/a")
    });
    let read = |key: &str, side: &str, id: &str| run_cli(second, &["history", key, side, id]);
    assert!(read("flags/a", "--before", &ids[1]).expect_code(0).stdout_text() == values[0]);
    assert!(read("flags/a", "--after", &ids[1]).expect_code(0).stdout_text() == values[1]);
    assert_fails(read("flags/a", "--before", &ids[0]), 1, "no value");
    assert_fails(read("flags/b", "--before", &ids[0]), 1, "did not affect this key");
    first.put("flags/ab", "stays");
    assert_eq!(restore(second, &format!("--key flags/a --to {}", ids[1]), 0), [1, 0, 0]);
    assert!(first.get_text("flags/a").as_ref() == Some(&values[0]));

    first.put("app/unrecorded", "saved");
    let id = delete(first, "app/");
    first.put("app/unrecorded", "later");
    assert_eq!(read("app/unrecorded", "--before", &id).expect_code(0).stdout_text(), "saved");
    assert_eq!(restore(second, &format!("--key app/unrecorded --to {id} --force"), 3), [1, 0, 0]);
    assert_eq!(first.siblings("app/unrecorded").values, ["saved".to_owned()].into());
}

/// Returns the numbers of restored, deleted and unchanged keys.
#[track_caller]
fn restore(api: Api, options: &str, code: i32) -> [u64; 3] {
    let result = cli(api, &format!("undo {options} --yes"), code);
    ["restored", "deleted", "unchanged"].map(|name| result[name].as_u64().unwrap())
}

#[test]
fn prefix_returns_to_a_time_with_a_preview_and_repeatably() {
    let mut cluster = Cluster::new(2, RECORD);
    let mut redis = start_with_redis(&mut cluster, 0);
    cluster.start_all();
    let (first, second) = (cluster.api(0), cluster.api(1));
    fill(first, "flags/many/", 600);
    cluster.wait_equal_roots();
    redis.expect(&[("HSET flags/h a 1", "1"), ("INCRBY flags/n 5", "5"), ("SET flags/a good", "OK")]);
    cluster.wait_equal_roots();
    let time = column(&cli(first, "history flags/a", 0)["changes"], "/time")[0].to_owned();
    second.put("flags/a?w=all", "bad");
    redis.expect(&[
        ("SET flags/a worse", "OK"),
        ("HSET flags/h a 2 b 2", "1"),
        ("INCR flags/n", "6"),
        ("SET flags/new v", "OK"),
        ("SET other v", "OK"),
    ]);
    delete(second, "flags/many/");
    let preview = run_cli(first, &["undo", "--prefix=flags/", "--to", &time]).expect_code(2).stderr;
    assert!(
        ["restore  flags/a", "delete   flags/new", "604 keys"].iter().all(|text| preview.contains(text)),
        "{preview}"
    );
    assert_eq!(first.get_text("flags/a"), Some("worse".into()));
    let options = format!("--prefix flags/ --to {time}");
    assert_eq!([second, first].map(|api| restore(api, &options, 0)), [[603, 1, 0], [0, 0, 604]]);
    assert_eq!(
        ["flags/a", "flags/h?field=a", "flags/n", "other"].map(|key| first.get_text(key).unwrap()),
        ["good", "1", "5", "v"]
    );
    assert_eq!((first.get_text("flags/h?field=b"), first.list_keys("flags/").len()), (None, 603));
    for (time, code, reason) in [
        ("yesterday", 2, "with its zone"),
        ("2026-01-01", 2, "with its zone"),
        ("2026-01-01T00:00:00", 2, "with its zone"),
        ("5m", 2, "pass --to 2"),
        ("2999-01-01T00:00:00Z", 1, "neither a past time"),
    ] {
        let errors = run_cli(first, &["undo", "--prefix=flags/", "--to", time]).expect_code(code).stderr;
        assert!(errors.contains(reason), "{errors}");
    }
    assert_fails(run_cli(first, &["undo", "--prefix=", "--to", &time]), 2, "--all");
}

#[test]
fn going_back_across_a_gap_needs_force() {
    let mut cluster = Cluster::start(1, RECORD);
    let api = cluster.api(0);
    api.put("flags/a", "good");
    api.put("flags/a", "bad");
    let id = newest_id(api, "key=flags/a");
    let expect_refusal = |prefix: &str, reason: &str| {
        assert_fails(run_cli(api, &["undo", "--prefix", prefix, "--to", &id, "--yes"]), 1, reason)
    };
    expect_refusal("f", "does not record all");
    cli(api, "delete --prefix flags/ --yes --no-undo", 0);
    expect_refusal("flags/", "without saving");
    cluster.nodes[0].kill9();
    cluster.start_all();
    expect_refusal("flags/", "it crashed");
    assert_eq!(restore(api, &format!("--prefix flags/ --to {id} --force"), 3), [1, 0, 0]);
    api.put("flags/a", "bad");
    assert_eq!(
        restore(api, &format!("--prefix flags/ --to {}", newest_id(api, "key=flags/a")), 0),
        [1, 0, 0]
    );
    assert_eq!(api.get_text("flags/a"), Some("good".into()));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn undo_respects_deletes_that_leave_no_tombstone() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[0].start_and_wait();
    let (mut redis, first, second) = (start_with_redis(&mut cluster, 1), cluster.api(0), cluster.api(1));
    second.delete("app/kept");
    fill(first, "app/batch/", 1_100);
    for key in ["kept", "http", "redis", "user/1"] {
        first.put(&format!("app/{key}"), "v");
    }
    cluster.wait_equal_roots();
    redis.expect(&[("SADD app/set kept revoked", "2")]);
    cluster.wait_equal_roots();
    let id = delete(first, "app/");
    cluster.wait_equal_roots();
    second.delete("app/http");
    redis.expect(&[("DEL app/redis", "0"), ("SREM app/set revoked", "0")]);
    let deletes: Vec<_> =
        (0..1_100).map(|n| json!({"op": "delete", "key": format!("app/batch/{n:04}")})).collect();
    for operations in deletes.chunks(500) {
        send(second, Method::POST, "/v1/batch", &json!({ "operations": operations }).to_string());
    }
    // The second of these merely repeats the mistake.
    for prefix in ["app/user/", "app/"] {
        cli(second, &format!("delete --prefix {prefix} --yes"), 0);
    }
    cluster.nodes[1].stop();
    cluster.start_all();
    wait_connected(cluster.api(0));
    let result = cli(first, &format!("undo {id} --yes"), 3);
    assert_eq!(first.list_keys("app/"), ["app/kept", "app/set"]);
    assert_eq!((&result["problems"], first.get_text("app/set?element=revoked")), (&json!([]), None));
}

#[test]
fn undo_respects_a_wider_delete_and_gives_later_fields_no_ttl() {
    let mut cluster = Cluster::new(1, &[]);
    let (mut redis, api) = (start_with_redis(&mut cluster, 0), cluster.api(0));
    api.put("user/tmp/1", "v");
    api.put("user/name", "v");
    let id = delete(api, "user/tmp/");
    delete(api, "user/");
    assert_eq!(undo(api, &id, 3), [0, 0, 1]);

    redis.expect(&[("HSET app/h a 1", "1"), ("EXPIRE app/h 600", "1")]);
    let id = delete(api, "app/");
    redis.expect(&[("HSET app/h b 2", "1")]);
    undo(api, &id, 3);
    redis.expect(&[("HLEN app/h", "2"), ("TTL app/h", "-1")]);
}

#[test]
fn undo_says_when_it_cannot_know_of_later_deletes() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    let api = cluster.api(0);
    api.put("app/1", "v");
    let id = delete(api, "app/");
    cluster.nodes[1].kill9();
    cluster.start_all();
    wait_connected(cluster.api(0));
    for option in ["--dry-run", "--yes"] {
        let doubt = run_cli(api, &["undo", &id, option]).expect_code(3).stderr;
        assert!(doubt.contains("n2 has an incomplete record of its deletes"), "{doubt}");
    }
    assert_eq!(undo(api, &delete(api, "app/"), 0), [1, 0, 0]);
}

#[test]
fn undo_keeps_later_fields_elements_and_increments() {
    let mut cluster = Cluster::new(1, RECORD);
    let (mut redis, api) = (start_with_redis(&mut cluster, 0), cluster.api(0));
    for (key, [setup, change, later], (query, expected)) in [
        ("flags/h", ["HSET flags/h a 1", "HSET flags/h b 2", "HSET flags/h c 3"], ("HLEN flags/h", "2")),
        ("flags/m", ["INCRBY flags/m 5", "INCR flags/m", "DECR flags/m"], ("INCRBY flags/m 0", "4")),
        ("flags/s", ["SADD flags/s a b", "SREM flags/s a", "SADD flags/s c"], ("SCARD flags/s", "3")),
        ("flags/n", ["INCRBY flags/n 5", "INCRBY flags/n 100", "INCR flags/n"], ("INCRBY flags/n 0", "6")),
    ] {
        redis.call(setup);
        redis.call(change);
        let id = newest_id(api, &format!("key={key}"));
        redis.call(later);
        assert_eq!([undo(api, &id, 0), undo(api, &id, 0)], [[1, 0, 0], [0, 1, 0]], "{change}");
        redis.expect(&[(query, expected)]);
    }
    let id = delete(api, "flags/");
    redis.expect(&[("HSET flags/h a later", "1"), ("SADD flags/s d", "1"), ("INCR flags/n", "1")]);
    assert_eq!([undo(api, &id, 3), undo(api, &id, 3)], [[4, 0, 1], [0, 3, 1]]);
    redis.expect(&[("SCARD flags/s", "4")]);
    assert_eq!(
        ["flags/h?field=a", "flags/h?field=c", "flags/n"].map(|key| api.get_text(key).unwrap()),
        ["later", "3", "7"]
    );
}

#[test]
fn forced_undo_leaves_the_other_components_to_a_member_that_is_down() {
    let mut cluster = Cluster::start_for_faults(
        2,
        &["--history-prefix=*", "--rumors=off", "--anti-entropy=off", "--consistency=local"],
    );
    let (first, second) = (cluster.api(0), cluster.api(1));
    for (target, value) in [
        ("h?field=limit", "old"),
        ("h?field=typo", "v"),
        ("s?element=kept", ""),
        ("s?element=removed", ""),
        ("s?element=typo", ""),
    ] {
        first.put(&format!("{target}&w=all"), value);
    }
    let ids = ["key=h", "key=s"].map(|query| newest_id(first, query));
    second.put("h?field=limit", "new");
    second.delete("s?element=removed");
    cluster.nodes[1].kill9();
    cluster.nodes[0].wait_view("n2 is down", |view| view.all_peers_are("down"));
    ids.iter().for_each(|id| assert_eq!(undo(first, &format!("{id} --force"), 3), [1, 0, 0]));
    cluster.start_all();
    wait_connected(cluster.api(0));
    assert_eq!(
        ["h?field=limit", "h?field=typo", "s?element=removed"]
            .map(|target| first.get_text(&format!("{target}&r=all"))),
        [Some("new".into()), None, None]
    );
}

#[test]
#[ignore = "takes seven minutes: .ci/run long:system"]
fn later_deletes_outlast_their_tombstones() {
    let cluster =
        Cluster::start(1, &["--history-prefix=app/expired", "--forget-grace=6m", "--repair-interval=200ms"]);
    let api = cluster.api(0);
    for key in ["app/kept", "app/deleted", "app/expired", "app/twice"] {
        api.put(key, "old");
    }
    let older = delete(api, "app/");
    api.put("app/twice", "new");
    let newer = delete(api, "app/");
    api.put("app/expired?ttl=1s", "new");
    api.put("app/deleted", "new");
    api.delete("app/deleted");
    wait_until("the tombstones are purged", std::time::Duration::from_secs(1_200), || {
        std::thread::sleep(std::time::Duration::from_secs(5));
        api.put("marker", "");
        let waiting = ["watermark", "grace"]
            .map(|stage| api.metric(&format!(r#"mangrove_tombstones_waiting{{for="{stage}"}}"#)));
        (waiting == [0.0; 2]).then_some(()).ok_or(format!("{waiting:?}"))
    });
    assert_eq!([undo(api, &older, 3), undo(api, &newer, 0)], [[1, 0, 3], [1, 0, 0]]);
    assert_eq!(api.get_text("app/twice"), Some("new".into()));
}

#[test]
#[cfg(target_os = "linux")]
fn going_back_after_a_clock_correction_needs_force_and_follows_the_log() {
    let mut cluster = Cluster::new(1, RECORD);
    let (api, switch) = (cluster.api(0), cluster.temp_dir().join("ahead"));
    let mut command = cluster.nodes[0].command();
    command.env("LD_PRELOAD", crate::support::build_fault_shim(cluster.temp_dir()));
    command.env("CLOCK_AHEAD", &switch);
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    api.put("flags/a", "1");
    std::fs::write(&switch, "").unwrap();
    api.put("flags/a", "2");
    std::fs::remove_file(&switch).unwrap();
    api.put("flags/a", "3");
    api.put("flags/b", "marks the time");
    api.put("flags/a", "4");
    let id = newest_id(api, "key=flags/b");
    assert_fails(run_cli(api, &["undo", "--key=flags/a", "--to", &id, "--yes"]), 1, "clock was set back");
    restore(api, &format!("--key flags/a --to {id} --force"), 3);
    assert_eq!(api.get_text("flags/a"), Some("3".into()));
}

#[test]
fn range_delete_blocks_an_undo_only_as_far_as_it_has_got() {
    let cluster = Cluster::start(2, &[FAST_REPAIR, &["--allow-drills"]].concat());
    let api = cluster.api(0);
    fill(api, "app/", 5);
    let id = delete(api, "app/");
    for key in ["app/0000a", "app/0001a"] {
        api.put(key, "later");
    }
    assert_eq!(send(api, Method::DELETE, "/v1/kv?prefix=app/&limit=1&undo=false", "")["next"], "app/0001a");
    api.isolate("10m");
    let refused = ["delete", "--prefix=app/", "--yes", "--no-undo", "--w=all", "--timeout=200ms"];
    run_cli(api, &refused).expect_code(1);
    api.isolate("1s");
    wait_connected(api);
    cluster.nodes[0].wait_view("n2 is back", |view| view.all_peers_are("alive"));
    assert_eq!(undo(api, &id, 3), [3, 0, 2]);
}

#[test]
fn range_delete_counts_the_values_that_a_stale_catalogue_keeps() {
    let cluster = Cluster::start_for_faults(3, &["--catalogue-prefix=services/", "--allow-drills"]);
    let api = cluster.api(0);
    api.isolate("10m");
    cluster.nodes[0].wait_view("the others are down", |view| view.all_peers_are("down"));
    for key in ["services/a", "session"] {
        api.put(&format!("{key}?ttl=1s"), "v");
    }
    wait_until("only the service is kept", WAIT_TIMEOUT, || {
        let keys = api.list_keys("");
        (keys == ["services/a"]).then_some(()).ok_or(format!("{keys:?}"))
    });
    let text = run_cli(api, &["delete", "--prefix=se", "--yes"]).expect_code(0).stdout_text();
    assert!(text.starts_with("1 key deleted; to undo"), "{text}");
}

#[test]
fn undo_of_a_write_warns_of_a_gap_only_if_a_delete_could_hide_in_it() {
    let mut cluster = Cluster::start(1, RECORD);
    let api = cluster.api(0);
    for target in ["flags/deleted", "flags/hash?field=a", "flags/hash?field=b", "flags/replaced"] {
        api.put(target, "good");
    }
    api.delete("flags/deleted");
    api.delete("flags/hash?field=a");
    api.put("flags/replaced", "bad");
    let cases = [("deleted", true), ("hash", true), ("replaced", false)]
        .map(|(key, warns)| (newest_id(api, &format!("key=flags/{key}")), warns));
    cluster.nodes[0].kill9();
    cluster.start_all();
    for (id, warns) in cases {
        let preview = run_cli(api, &["undo", &id, "--dry-run"]).expect_code(0).stderr;
        assert_eq!(preview.contains("warning: n1 cannot tell"), warns, "{preview}");
        let result = cli(api, &format!("undo {id} --yes"), 0);
        assert_eq!((&result["restored"], result["warnings"].is_array()), (&json!(1), warns));
    }
}

#[test]
fn undo_needs_force_if_the_later_deletes_cannot_be_read() {
    let mut cluster = Cluster::start(1, &[]);
    let (api, log) = (cluster.api(0), cluster.nodes[0].data_dir.join("history/removals"));
    api.put("app/1", "v");
    let id = delete(api, "app/");
    cluster.nodes[0].stop();
    fs::remove_dir_all(&log).unwrap();
    fs::write(&log, "").unwrap();
    cluster.start_all();
    assert_fails(run_cli(api, &["undo", &id, "--yes"]), 1, "--force");
    assert_eq!(api.get_text("app/1"), None);
    assert_eq!(undo(api, &format!("{id} --force"), 3), [1, 0, 0]);
}
