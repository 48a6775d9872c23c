//! Tests that imports and undos leave locks to their holders, and still restore sessions.

use std::fs;

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{
    Api, Cluster, FAST_REPAIR, RedisClient, Response, WAIT_TIMEOUT, parse_json, run_cli, wait_until,
};

const FLAGS: &[&str] = &["--history-prefix=app/", "--allow-drills"];

fn start(size: usize) -> (Cluster, RedisClient) {
    let mut cluster = Cluster::new_for_faults(size, &[FAST_REPAIR, FLAGS].concat());
    let address = cluster.ports.next_address();
    cluster.nodes[0].flags.extend(["--redis".to_owned(), address.to_string()]);
    cluster.start_all();
    (cluster, RedisClient::connect(address))
}

/// Takes a lock as the command and the libraries do, and returns its value.
fn take(api: Api, key: &str, holder: &str) -> String {
    let value = format!("{holder} 0123456789abcdef0123456789abcdef");
    let headers = [("if-none-match", "*"), ("content-type", "text/plain; charset=utf-8")];
    let response = api.send(Method::PUT, &format!("/v1/kv/{key}?ttl=1h"), &headers, value.clone()).unwrap();
    assert_eq!(response.status, 201, "{}", response.text());
    value
}

fn put_if(api: Api, key: &str, condition: (&str, &str), value: &str) -> Response {
    api.send(Method::PUT, &format!("/v1/kv/{key}"), &[condition], value.to_owned()).unwrap()
}

fn export(cluster: &Cluster) -> String {
    let file = cluster.temp_dir().join("export").display().to_string();
    cli(cluster.api(0), &format!("export {file}"), 0);
    file
}

#[track_caller]
fn cli(api: Api, command: &str, code: i32) -> Value {
    parse_json(&run_cli(api, &Vec::from_iter(command.split(' ').chain(["--json"]))).expect_code(code))
}

fn skipped_keys(report: &Value) -> Vec<&str> {
    let mut keys =
        Vec::from_iter(report["skipped"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap()));
    keys.sort();
    keys
}

#[test]
fn restore_spares_locks_and_restores_sessions() {
    for size in [1, 3] {
        let (cluster, mut redis) = start(size);
        let (api, file) = (cluster.api(0), cluster.temp_dir().join("export").display().to_string());
        take(api, "app/passed-on", "first");
        take(api, "app/released", "first");
        redis.expect(&[
            ("SET app/redis first NX EX 3600", "OK"),
            ("SET app/nonce used NX EX 3600", "OK"),
            ("SET app/session empty NX EX 3600", "OK"),
            ("SET app/session good EX 3600", "OK"),
        ]);
        cli(api, &format!("export {file}"), 0);
        redis.expect(&[
            ("DEL app/passed-on app/released app/redis app/nonce", "4"),
            ("SET app/redis second NX EX 3600", "OK"),
            ("SET app/redis-new second NX EX 3600", "OK"),
            ("SET app/session bad EX 3600", "OK"),
            ("SET app/session-new empty NX EX 3600", "OK"),
            ("SET app/session-new bad EX 3600", "OK"),
        ]);
        let held = [("app/passed-on", "second"), ("app/new", "second"), ("app/new%23waiters/1", "7 third")]
            .map(|(key, holder)| (key, take(api, key, holder)));

        for flag in ["--dry-run", "--yes"] {
            let report = cli(api, &format!("import {file} --restore --delete-added {flag}"), 3);
            let locks = [
                "app/new",
                "app/new%23waiters/1",
                "app/passed-on",
                "app/redis",
                "app/redis-new",
                "app/released",
            ];
            assert_eq!(skipped_keys(&report), locks, "{size} members, {flag}");
            assert_eq!(report["deleted_added"], 1, "{report}");
        }
        let text = run_cli(api, &["import", &file, "--bring-back", "--yes"]).expect_code(0).stdout_text();
        assert!(text.contains("skipped: app/released: it is a lock"), "{text}");
        for (key, value) in held {
            assert_eq!((api.get_text(key), api.siblings(key).values.len()), (Some(value), 1));
        }
        redis.expect(&[
            ("GET app/redis", "second"),
            ("GET app/redis-new", "second"),
            ("GET app/session", "good"),
            ("GET app/nonce", "used"),
            ("EXISTS app/released app/session-new", "0"),
        ]);
        assert!(api.get("app/nonce").header("mangrove-expires").is_some());
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn restore_spares_a_lock_that_is_renewed_after_the_watermark() {
    for size in [1, 3] {
        let (cluster, mut redis) = start(size);
        let (api, file) = (cluster.api(0), export(&cluster));
        redis.expect(&[("SET lock holder NX PX 3600000", "OK")]);
        let taken_at = jiff::Timestamp::now();
        wait_until("the watermark passes the lock", 2 * WAIT_TIMEOUT, || {
            let status = &api.fetch("/v1/cluster")?.json()["forgetting"];
            let watermark = status["watermark"].as_str().and_then(|text| text.parse().ok());
            api.put("marker", "");
            (watermark > Some(taken_at)).then_some(()).ok_or(status.to_string())
        });
        redis.expect(&[("PEXPIRE lock 3600000", "1")]);
        let report = cli(api, &format!("import {file} --restore --delete-added --yes"), 3);
        assert_eq!(skipped_keys(&report), ["lock"]);
        redis.expect(&[("GET lock", "holder")]);
    }
}

#[test]
fn restore_spares_redis_locks_without_ttls_and_restores_permanent_data() {
    for size in [1, 3] {
        let (cluster, mut redis) = start(size);
        let api = cluster.api(0);
        assert_eq!(put_if(api, "config", ("if-none-match", "*"), "good").status, 201);
        redis.expect(&[("SET passed-on first NX", "OK"), ("SET string good", "OK")]);
        let file = export(&cluster);
        put_if(api, "config", ("if-match", "*"), "bad");
        redis.expect(&[
            ("SET string bad XX", "OK"),
            ("DEL passed-on", "1"),
            ("SET passed-on second NX", "OK"),
            ("SETNX new second", "1"),
            ("SETNX two-steps second", "1"),
            ("EXPIRE two-steps 3600", "1"),
        ]);
        let report = cli(api, &format!("import {file} --restore --delete-added --yes"), 3);
        assert_eq!(skipped_keys(&report), ["new", "passed-on", "two-steps"], "{size} members");
        redis.expect(&[("GET passed-on", "second"), ("GET config", "good"), ("GET string", "good")]);
        redis.expect(&[("EXISTS new two-steps", "2"), ("TTL new", "-1")]);
    }
}

#[test]
fn flag_overwrites_possible_locks_and_spares_own_ones() {
    let (cluster, mut redis) = start(1);
    let api = cluster.api(0);
    redis.expect(&[("SET app/session good NX EX 3600", "OK")]);
    let file = export(&cluster);
    let lock = take(api, "app/lock", "holder");
    let damage = [("SET app/session bad XX KEEPTTL", "OK"), ("SET app/added bad NX EX 3600", "OK")];
    let is_restored = [("GET app/session", "good"), ("EXISTS app/added", "0")];

    redis.expect(&damage);
    let import = format!("import {file} --restore --delete-added --yes");
    assert_eq!(skipped_keys(&cli(api, &import, 3)), ["app/added", "app/lock", "app/session"]);
    assert_eq!(skipped_keys(&cli(api, &format!("{import} --overwrite-possible-locks"), 0)), ["app/lock"]);
    redis.expect(&is_restored);

    redis.expect(&damage);
    let id = cli(api, "history app/session", 0)["changes"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(cli(api, &format!("undo {id} --yes"), 3)["locked"], 1);
    assert_eq!(cli(api, &format!("undo {id} --yes --overwrite-possible-locks"), 0)["restored"], 1);
    cli(api, &format!("undo --prefix app/ --to {id} --yes --overwrite-possible-locks"), 0);
    redis.expect(&is_restored);
    assert_eq!(api.get_text("app/lock"), Some(lock));
}

#[test]
fn import_after_total_loss_is_complete() {
    let (lost, mut redis) = start(1);
    let api = lost.api(0);
    let bearer = take(api, "app/conditional", "Bearer");
    for (key, content_type) in [("app/text", "text/plain"), ("app/utf8", "text/plain; charset=utf-8")] {
        let target = format!("/v1/kv/{key}?ttl=1h");
        api.send(Method::PUT, &target, &[("content-type", content_type)], bearer.clone()).unwrap();
    }
    redis.expect(&[("SET app/claim first NX", "OK"), ("SET app/siblings first NX EX 3600", "OK")]);
    let unrelated = api.put("app/siblings?ttl=1h&add=true", "second");
    assert_eq!(api.siblings("app/siblings").values.len(), 2, "{}", unrelated.text());
    let file = export(&lost);

    for size in [1, 3] {
        let (cluster, _) = start(size);
        let api = cluster.api(0);
        cli(api, "quota set app/ 1", 0);
        assert_eq!(cli(api, &format!("import {file}"), 0)["brought"], 6);
        assert_eq!(cli(api, &format!("import {file}"), 0)["there"], 6);
        assert_eq!(api.get_text("app/text"), Some(bearer.clone()));
    }
}

#[test]
fn sole_member_with_marks_grows_and_keeps_deciding() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let (mut fence, key) = (0, "lock?ttl=1h");
    let mut decide = |api: Api, condition| {
        let response = put_if(api, key, condition, "holder");
        let next: u64 = response.header("mangrove-fence").unwrap_or_default().parse().unwrap_or_default();
        assert!(next > fence, "{next} after {fence}: {}", response.text());
        fence = next;
        assert_eq!(put_if(api, key, ("if-none-match", "*"), "rival").status, 412);
    };
    decide(cluster.api(0), ("if-none-match", "*"));
    decide(cluster.api(0), ("if-match", "*"));
    for name in ["n2", "n3"] {
        cluster.add_node(name, FAST_REPAIR);
        cluster.start_all();
        cluster.wait_equal_roots();
        cluster.apis().into_iter().for_each(|api| decide(api, ("if-match", "*")));
    }
}

#[test]
fn import_at_a_member_that_lacks_the_holders_hides_none() {
    let (cluster, mut redis) = start(3);
    let (stale, current) = (cluster.api(0), cluster.api(1));
    let file = cluster.temp_dir().join("export").display().to_string();
    take(stale, "own", "first");
    redis.expect(&[("SET redis first NX EX 3600", "OK"), ("SET data first NX", "OK")]);
    cli(stale, &format!("export {file}"), 0);
    ["own?w=all", "redis?w=all", "data?w=all"].iter().for_each(|key| drop(stale.delete(key)));
    stale.isolate("5m");
    let held = ["own", "redis"].map(|key| (key, take(current, key, "second")));
    cluster.nodes[0].wait_view("its peers are down", |view| view.all_peers_are("down"));

    let report = cli(stale, &format!("import {file} --restore --yes"), 1);
    assert_eq!((skipped_keys(&report), &report["refused_entries"]), (vec!["own"], &json!(2)));
    // A minority can still be repaired with such values.
    let forced =
        cli(stale, &format!("import {file} --prefix data --restore --yes --overwrite-possible-locks"), 0);
    assert_eq!(forced["brought_back"], 1, "{forced}");
    cluster.heal(0);
    cluster.wait_equal_roots();
    for (key, value) in held {
        assert_eq!((stale.get_text(key), stale.siblings(key).values.len()), (Some(value), 1));
    }
}

#[test]
fn undo_spares_locks_and_restores_sessions() {
    let (cluster, mut redis) = start(1);
    let api = cluster.api(0);
    take(api, "app/lock", "first");
    redis.expect(&[("SET app/session good EX 3600", "OK"), ("SET app/nonce used NX EX 3600", "OK")]);
    let id = cli(api, "delete --prefix app/ --yes", 0)["undo"]["id"].as_str().unwrap().to_owned();
    let undone = cli(api, &format!("undo {id} --yes"), 3);
    assert_eq!((&undone["restored"], &undone["locked_keys"]), (&json!(2), &json!(["app/lock"])));
    assert_eq!(api.list_keys("app/"), ["app/nonce", "app/session"]);

    let value = take(api, "app/lock", "second");
    redis.expect(&[("SET app/redis second NX EX 3600", "OK"), ("SET app/session bad EX 3600", "OK")]);
    let restored = cli(api, &format!("undo --prefix app/ --to {id} --yes"), 3);
    assert_eq!(restored["locked_keys"], json!(["app/lock", "app/redis"]));
    let acquisition = cli(api, "history app/lock", 0)["changes"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(cli(api, &format!("undo {acquisition} --yes"), 3)["locked"], 1);
    assert_eq!(api.get_text("app/lock"), Some(value));
    redis.expect(&[("GET app/redis", "second"), ("GET app/session", "good"), ("GET app/nonce", "used")]);
}

#[test]
fn directories_and_dumps_spare_locks() {
    let (cluster, _) = start(1);
    let (api, dir) = (cluster.api(0), cluster.temp_dir().join("files"));
    api.put("app/data", "good");
    let held = ["app/a", "app/b"].map(|key| (key, take(api, key, "holder")));
    let exported = cli(api, &format!("export --dir {} --prefix app/", dir.display()), 0);
    assert_eq!((&exported["files"], &exported["locked_keys"]), (&json!(1), &json!(["app/a", "app/b"])));

    fs::write(dir.join("a"), "file").unwrap();
    for flag in ["--dry-run", "--yes"] {
        let report =
            cli(api, &format!("import --dir {} --prefix app/ --delete-added {flag}", dir.display()), 3);
        assert!(report["skipped"][0]["reason"].as_str().unwrap().contains("lock"), "{report}");
        assert_eq!((&report["deleted_added"], &report["locked_keys"]), (&json!(0), &json!(["app/b"])));
    }
    let dump = cluster.temp_dir().join("consul.json");
    fs::write(&dump, r#"[{"key": "app/a", "value": "MQ=="}, {"key": "app/data", "value": "MQ=="}]"#).unwrap();
    let report =
        cli(api, &format!("import {} --restore --delete-added --prefix app/ --yes", dump.display()), 0);
    assert_eq!(skipped_keys(&report), ["app/a", "app/b"]);
    for (key, value) in held {
        assert_eq!(api.get_text(key), Some(value));
    }
}

#[test]
fn recovery_spares_locks() {
    let (cluster, _) = start(1);
    let api = cluster.api(0);
    take(api, "app/lock", "first");
    let saved = api.fetch("/v1/export").unwrap().body;
    api.delete("app/lock");
    let value = take(api, "app/lock", "second");
    // The entry comes from a member whose writes this one has never seen.
    let (mut reader, mut body) = (model::ExportReader::default(), Vec::new());
    reader.feed(&saved);
    let Ok(Some(model::ExportItem::Header(header))) = reader.read() else { panic!("no header") };
    let Ok(Some(model::ExportItem::Entry(exported))) = reader.read() else { panic!("no entry") };
    let (lock, mut entry) = (&exported.entry.siblings()[0], model::Entry::default());
    entry.insert(lock.rewritten(model::Dot { writer: model::WriterId(7), ..lock.dot() }, lock.ttl()));
    let mut writer = model::ExportWriter::start(&header, &mut body);
    writer.write_entry(&exported.key, &entry, &[0; 16], &mut body);
    writer.finish(&[0; 16], &[], &mut body);

    let headers = [("content-type", "application/vnd.mangrove.export")];
    let report = api.send(Method::POST, "/v1/recover", &headers, body).unwrap().json();
    assert_eq!(report["keys"][0]["locked"], true, "{report}");
    assert_eq!((api.get_text("app/lock"), api.siblings("app/lock").values.len()), (Some(value), 1));
}
