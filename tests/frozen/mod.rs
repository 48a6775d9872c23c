//! Tests backward compatibility with the releases that `releases.rs` lists. The current version
//! must start a cluster on their data directories, and their clients and scripts must still work.
//!
//! The encodings of individual records and frames are tested in their own crates, against the other golden
//! files in `tests/frozen`.

mod json_output;
mod mixed;
mod openapi;
mod releases;
mod versions;

use std::fs;
use std::path::Path;

use crate::cluster::conditions::create;
use crate::operations::history;
use crate::support::{
    Cluster, WAIT_TIMEOUT, build_fault_shim, mangrove, parse_json, run, run_cli, wait_until,
};
use http_api::METRICS;
use hyper::Method;
use jiff::Timestamp;
use releases::{Release, recorded_json};
use serde_json::Value;
use test_support::frozen_lines::check_frozen;

/// Also checks the OpenAPI and `--json` contracts, so that all checks that need a cluster share one.
#[test]
fn is_compatible_with_release_37c3c73() {
    let cluster = start_and_verify_release(&releases::RELEASE_37C3C73);
    let description = cluster.api(0).fetch("/openapi.json").unwrap().json();
    let violations = [
        check_frozen("openapi.txt", &openapi::contract_lines(&description)),
        check_frozen("json.txt", &json_output::collect_field_paths(cluster)),
    ];
    assert!(violations.iter().all(String::is_empty), "{}", violations.concat());
}

#[test]
fn is_compatible_with_release_2b7d561() {
    start_and_verify_release(&releases::RELEASE_2B7D561);
}

#[test]
fn is_compatible_with_release_90374a8() {
    let cluster = start_and_verify_release(&releases::RELEASE_90374A8);
    let response = cluster.api(1).send(Method::PATCH, "/v1/kv/t/counter?incr=1", &[], "").unwrap();
    assert!(response.is_success(), "{}", response.text());
    cluster.wait_everywhere("t/counter", Some("16"));
}

#[test]
fn is_compatible_with_release_1f2289b() {
    start_and_verify_release(&releases::RELEASE_1F2289B);
}

#[test]
fn is_compatible_with_release_72faa77() {
    start_and_verify_release(&releases::RELEASE_72FAA77);
}

#[test]
fn is_compatible_with_release_606bddb() {
    let cluster = start_and_verify_release(&releases::RELEASE_606BDDB);
    for api in cluster.apis() {
        let refusal = api.try_put("many/large", "v".repeat(1 << 20)).unwrap();
        assert_eq!(refusal.problem_type().as_deref(), Some("quota-exceeded"));
        let usage = parse_json(&run_cli(api, &["usage", "many/", "--json"]).expect_code(0));
        assert_eq!(refusal.json()["usage_bytes"], usage["total"]["bytes"]);
    }
}

#[test]
fn is_compatible_with_release_18c883f() {
    let cluster = start_and_verify_release(&releases::RELEASE_18C883F);
    assert_eq!(create(cluster.api(2), "c/claimed", "second").status, 412);
    cluster.api(1).delete("c/claimed");
    let created = create(cluster.api(2), "c/claimed", "second");
    let fence: u64 = created.header("mangrove-fence").unwrap().parse().unwrap();
    assert!(fence > recorded_json(&cluster, "fence").as_u64().unwrap(), "{fence}");
}

#[test]
fn commit_log_of_release_1f2289b_is_replayed() {
    assert_commit_logs_are_replayed(&releases::RELEASE_1F2289B);
}

#[test]
fn commit_log_of_release_72faa77_is_replayed() {
    assert_commit_logs_are_replayed(&releases::RELEASE_72FAA77);
}

#[test]
fn commit_log_of_release_606bddb_is_replayed() {
    assert_commit_logs_are_replayed(&releases::RELEASE_606BDDB);
}

#[test]
fn commit_log_of_release_18c883f_is_replayed() {
    assert_commit_logs_are_replayed(&releases::RELEASE_18C883F);
}

fn assert_commit_logs_are_replayed(release: &Release) {
    let mut cluster = releases::extract_cluster(release);
    for name in ["lone", "logged-sled", "logged-fjall"] {
        let node = cluster.add_node(name, &[]);
        node.seeds.clear();
        node.start_and_wait();
        assert_eq!(node.api().get_text("only-in-log").as_deref(), Some("kept"), "{name}");
        assert_eq!(node.api().get_text("deleted"), None, "{name}");
        assert_eq!(node.api().fetch("/v1/cluster").unwrap().json()["damage"], Value::Null, "{name}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn history_of_release_1f2289b_is_listed_and_undone() {
    assert_history_is_listed_and_undone(&releases::RELEASE_1F2289B);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn history_of_release_72faa77_is_listed_and_undone() {
    assert_history_is_listed_and_undone(&releases::RELEASE_72FAA77);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn history_of_release_606bddb_is_listed_and_undone() {
    assert_history_is_listed_and_undone(&releases::RELEASE_606BDDB);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn history_of_release_18c883f_is_listed_and_undone() {
    assert_history_is_listed_and_undone(&releases::RELEASE_18C883F);
}

fn assert_history_is_listed_and_undone(release: &Release) {
    let mut cluster = releases::extract_cluster(release);
    let changes = &recorded_json(&cluster, "history.json")["changes"];
    // History is kept for a year at most, so the members' clocks are set to an hour after the last change.
    let changed_at: Timestamp = changes[0]["time"].as_str().unwrap().parse().unwrap();
    let offset = changed_at.as_second() + 3_600 - Timestamp::now().as_second();
    let shim = build_fault_shim(cluster.temp_dir());
    for node in &mut cluster.nodes {
        let mut command = node.command();
        command.arg("--history-prefix=a/").env("LD_PRELOAD", &shim).env("CLOCK_OFFSET", offset.to_string());
        node.start_with(command);
    }
    cluster.start_all();
    let api = cluster.api(1);
    wait_until("the recorded changes are listed", WAIT_TIMEOUT, || {
        let listed = parse_json(&run_cli(api, &["history", "--prefix=a/", "--json"]));
        if listed["changes"] == *changes { Ok(()) } else { Err(listed.to_string()) }
    });

    let range_delete = &recorded_json(&cluster, "range-delete.json")["undo"];
    // `n3` was killed, so it cannot show that no other delete has followed the range delete.
    for (member, change, key, value, code) in
        [(1, &changes[0], "a/deleted", "x", 0), (0, range_delete, "gone/one", "saved", 3)]
    {
        assert_eq!(history::undo(cluster.api(member), change["id"].as_str().unwrap(), code), [1, 0, 0]);
        cluster.wait_everywhere(key, Some(value));
    }
}

#[test]
fn agent_of_release_1f2289b_keeps_its_revision_and_follows_a_rollback() {
    assert_agent_keeps_its_revision_and_follows_a_rollback(&releases::RELEASE_1F2289B);
}

#[test]
fn agent_of_release_72faa77_keeps_its_revision_and_follows_a_rollback() {
    assert_agent_keeps_its_revision_and_follows_a_rollback(&releases::RELEASE_72FAA77);
}

#[test]
fn agent_of_release_606bddb_keeps_its_revision_and_follows_a_rollback() {
    assert_agent_keeps_its_revision_and_follows_a_rollback(&releases::RELEASE_606BDDB);
}

#[test]
fn agent_of_release_18c883f_keeps_its_revision_and_follows_a_rollback() {
    assert_agent_keeps_its_revision_and_follows_a_rollback(&releases::RELEASE_18C883F);
}

fn assert_agent_keeps_its_revision_and_follows_a_rollback(release: &Release) {
    let cluster = releases::start_cluster(release);
    let bundle = |arguments: &str| {
        let mut command = mangrove();
        command.arg("bundle").args(arguments.split(' ')).args(["--endpoint", &cluster.nodes[0].url()]);
        run(command.current_dir(cluster.temp_dir()), WAIT_TIMEOUT).expect_code(0);
    };
    let installed =
        |dir: &str| fs::read_to_string(cluster.temp_dir().join(dir).join("current/app.ini")).unwrap();
    // An agent that could not read its state would install the revision again, and fail this check.
    bundle("sync web agent --name=old --once --trust=trusted.keys --check=false --reload=false");
    bundle("sync web empty --name=new --once --trust=trusted.keys");
    assert_eq!([installed("agent"), installed("empty")], ["second"; 2]);

    bundle("rollback web --unsigned");
    bundle("sync web agent --name=old --once");
    assert_eq!(installed("agent"), "first");
}

#[test]
fn follower_of_release_90374a8_serves_offline_and_then_follows() {
    assert_follower_serves_offline_and_then_follows(&releases::RELEASE_90374A8);
}

#[test]
fn follower_of_release_1f2289b_serves_offline_and_then_follows() {
    assert_follower_serves_offline_and_then_follows(&releases::RELEASE_1F2289B);
}

#[test]
fn follower_of_release_72faa77_serves_offline_and_then_follows() {
    assert_follower_serves_offline_and_then_follows(&releases::RELEASE_72FAA77);
}

#[test]
fn follower_of_release_606bddb_serves_offline_and_then_follows() {
    assert_follower_serves_offline_and_then_follows(&releases::RELEASE_606BDDB);
}

#[test]
fn follower_of_release_18c883f_serves_offline_and_then_follows() {
    assert_follower_serves_offline_and_then_follows(&releases::RELEASE_18C883F);
}

#[test]
fn scoped_follower_of_release_606bddb_serves_offline_and_then_follows() {
    assert_scoped_follower_serves_offline_and_then_follows(&releases::RELEASE_606BDDB);
}

#[test]
fn scoped_follower_of_release_18c883f_serves_offline_and_then_follows() {
    assert_scoped_follower_serves_offline_and_then_follows(&releases::RELEASE_18C883F);
}

fn assert_scoped_follower_serves_offline_and_then_follows(release: &Release) {
    let mut cluster = releases::extract_cluster(release);
    let follower = cluster.add_follower("f2", &[0], &["--follow-prefix=a/"]);
    cluster.nodes[follower].start_and_wait();
    let mut expected = recorded_json(&cluster, "list.json")["items"].as_array().unwrap().clone();
    expected.retain(|item| item["key"].as_str().unwrap().starts_with("a/"));
    let listed = cluster.api(follower).fetch(&format!("{LIST_TARGET}&prefix=a/")).unwrap().json();
    assert!(!expected.is_empty() && listed["items"] == Value::Array(expected), "{listed}");

    cluster.nodes[0].flags.push("--followers-max=4".to_owned());
    cluster.nodes[..follower].iter_mut().for_each(|member| member.start());
    cluster.nodes[0].wait_ready();
    cluster.api(0).put("a/plain", "new");
    cluster.wait_everywhere("a/plain", Some("new"));
}

fn assert_follower_serves_offline_and_then_follows(release: &Release) {
    let mut cluster = releases::extract_cluster(release);
    let follower = cluster.add_follower("f1", &[0], &[]);
    // No member runs, so the data can come only from the follower's directory.
    cluster.nodes[follower].start_and_wait();
    assert_eq!(cluster.nodes[follower].view().root, release.root);
    let expected = recorded_json(&cluster, "list.json");
    assert!(cluster.api(follower).fetch(LIST_TARGET).unwrap().json() == expected);

    cluster.nodes[0].flags.extend(["--followers-max", "4"].map(str::to_owned));
    cluster.nodes[..follower].iter_mut().for_each(|member| member.start());
    cluster.nodes[0].wait_ready();
    cluster.api(0).delete("t/hash");
    cluster.wait_everywhere("t/hash", None);
    cluster.wait_equal_roots();
}

/// Starts a cluster on the data of a release, and checks that its values, its context token and its export
/// still work.
fn start_and_verify_release(release: &Release) -> Cluster {
    let cluster = releases::start_cluster(release);
    let temp_dir = cluster.temp_dir();
    let expected_json = |name: &str| recorded_json(&cluster, name);
    for node in &cluster.nodes {
        let get_json = |target: &str| node.api().fetch(target).unwrap().json();
        assert_eq!(node.view().root, release.root, "{} has a different root than the release", node.name);
        // An equal root is not enough, because repair would restore any records that were lost while the
        // store opened. The node would report such a loss as damage.
        assert_eq!(get_json("/v1/cluster")["damage"], Value::Null, "{}", node.name);
        assert_member_file_is_upgraded(&node.data_dir);
        if release.has_older_format {
            node.wait_log("upgraded the format of the data directory", 1);
        }
        assert!(
            get_json(LIST_TARGET) == expected_json("list.json"),
            "{} lists different keys or values than the release",
            node.name
        );
        assert_eq!(
            get_json("/v1/kv/a/siblings?siblings=true"),
            expected_json("siblings.json"),
            "{}",
            node.name
        );
    }

    let context_token = fs::read_to_string(temp_dir.join("context-token.a-plain")).unwrap();
    let plain_path = "/v1/kv/a/plain";
    let read_response = cluster
        .api(1)
        .send(Method::GET, plain_path, &[("mangrove-context", context_token.trim())], "")
        .unwrap();
    assert_eq!(read_response.status, 200, "a read with an old context token: {}", read_response.text());
    let write_response = cluster
        .api(2)
        .send(Method::PUT, plain_path, &[("mangrove-context", context_token.trim())], "new")
        .unwrap();
    assert_eq!(
        (write_response.status, write_response.header("mangrove-siblings")),
        (204, Some("1")),
        "{}",
        write_response.text()
    );

    assert_export_imports(release, temp_dir, &expected_json("list.json"));
    cluster
}

/// Asserts that the `member` file has the marker that makes the releases before 0.14 refuse the directory.
fn assert_member_file_is_upgraded(data_dir: &Path) {
    assert_eq!(storage::small_file::load(&data_dir.join("member")).unwrap().unwrap().bytes[0], 11);
}

#[test]
fn compacting_a_directory_of_a_release_keeps_its_data() {
    let release = &releases::RELEASE_37C3C73;
    let mut cluster = releases::extract_cluster(release);
    for node in &cluster.nodes {
        run(mangrove().arg("convert").arg(&node.data_dir).args(["sled", "--compact"]), WAIT_TIMEOUT)
            .expect_code(0);
        assert_member_file_is_upgraded(&node.data_dir);
    }
    cluster.start_all();
    assert_eq!(cluster.wait_equal_roots(), release.root);
    assert!(cluster.apis().iter().all(|api| api.fetch("/v1/cluster").unwrap().json()["damage"].is_null()));
}

const LIST_TARGET: &str = "/v1/kv?values=true&limit=1000";

/// Asserts that importing the release's export into an empty node yields the same data, ignoring
/// cluster-specific fields.
#[track_caller]
fn assert_export_imports(release: &Release, temp_dir: &Path, expected: &Value) {
    let empty_cluster = Cluster::start(1, &[]);
    let report = parse_json(
        &run_cli(
            empty_cluster.api(0),
            &["import", temp_dir.join("all.mangrove").to_str().unwrap(), "--json"],
        )
        .expect_code(0),
    );
    // `brought` is the number of values that were imported.
    assert_eq!(
        (&report["brought"], &report["refused"]),
        (&release.value_count.into(), &Value::Array(Vec::new())),
        "{report}"
    );
    let contents = |list: &Value| -> Vec<Value> {
        let item_fields = |item: &Value| {
            ["key", "value", "content_type", "siblings", "expires"].map(|name| item[name].clone())
        };
        list["items"].as_array().unwrap().iter().map(|entry| item_fields(entry).into()).collect()
    };
    let actual = empty_cluster.api(0).fetch(LIST_TARGET).unwrap().json();
    assert!(contents(&actual) == contents(expected), "importing the old export yields different data");
}

#[test]
fn frozen_metrics_still_exist() {
    let metrics = METRICS.iter().flat_map(|group| group.metrics);
    let lines = metrics.flat_map(|metric| {
        let labels = metric.labels.iter().map(|label| format!("{}{{{label}}}", metric.name));
        labels.chain([format!("{} is a {}", metric.name, metric.kind.name())]).collect::<Vec<_>>()
    });
    let violations = check_frozen("metrics.txt", &lines.collect());
    assert!(violations.is_empty(), "{violations}");
}

/// Every released setting must still be accepted from a file, a flag and an environment variable. The default
/// addresses and data directory must not change.
#[test]
fn frozen_settings_are_still_accepted() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen/settings.toml");
    let text = fs::read_to_string(&file).unwrap();
    let settings: Vec<(&str, &str)> = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once(" = "))
        .map(|(key, value)| (key, value.trim_matches('"')))
        .collect();
    let flags = settings.iter().map(|(key, value)| format!("--{}={value}", key.replace('_', "-")));
    let variables = settings.iter().map(|(key, value)| (format!("MANGROVE_{}", key.to_uppercase()), value));
    for (source, command) in [
        ("file", mangrove().args(["serve", "--config"]).arg(&file)),
        ("flag", mangrove().arg("serve").args(flags)),
        ("environment", mangrove().arg("serve").envs(variables)),
    ] {
        let output = run(command.args(["--print-config", "--json"]), WAIT_TIMEOUT);
        assert_eq!(
            output.code(),
            Some(0),
            "{}\na setting from {source} is no longer accepted: {}",
            failure_header(&text),
            output.stderr
        );
        let rows = parse_json(&output);
        for (key, value) in &settings {
            let row = rows.as_array().unwrap().iter().find(|row| row["key"] == *key);
            let is_applied = row.is_some_and(|row| row["value"] == *value && row["source"] == source);
            assert!(is_applied, "{}\n{key} = {value} from {source} is {row:?}", failure_header(&text));
        }
    }
    // Check `secret`, which can be set only through the environment, and the defaults.
    let defaults = run(
        mangrove().args(["serve", "--print-config", "--json"]).env("MANGROVE_SECRET", releases::SECRET),
        WAIT_TIMEOUT,
    );
    let rows = parse_json(&defaults.expect_code(0));
    for (key, value) in [
        ("secret", "(hidden)"),
        ("http", "127.0.0.1:7710"),
        ("gossip", "127.0.0.1:7711"),
        ("data_dir", "mangrove-data/node"),
    ] {
        let row = rows.as_array().unwrap().iter().find(|row| row["key"] == key);
        assert!(
            row.is_some_and(|row| row["value"] == value),
            "{}\nthe default {key} is {row:?}",
            failure_header(&text)
        );
    }
}

/// Returns the start of a failure message, which quotes the header comment of a golden file.
fn failure_header(file_text: &str) -> String {
    let lines = file_text.lines().filter_map(|line| line.strip_prefix("# "));
    format!("a compatibility guarantee is broken.\n{}\n", lines.collect::<Vec<_>>().join("\n"))
}
