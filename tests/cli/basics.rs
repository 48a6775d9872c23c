//! Tests the output and exit codes of the basic commands against a running cluster.

use std::fs;
use std::io::Write;
use std::os::unix::fs::symlink;
use std::process::Stdio;

use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, random_bytes, run,
    run_cli, send_signal, with_timeout,
};
use jiff::Timestamp;
use serde_json::Value;

#[test]
fn put_get_list_and_delete_values() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let (api1, api3) = (cluster.api(0), cluster.api(2));
    assert_eq!(run_cli(api1, &["put", "greeting", "hello"]).expect_code(0).stdout_text(), "");
    cluster.wait_everywhere("greeting", Some("hello"));
    assert_eq!(run_cli(api3, &["get", "greeting"]).expect_code(0).stdout_text(), "hello");

    // Binary values round-trip through files and stdin.
    let (value, file) = (random_bytes(3, 200_000), cluster.temp_dir().join("value"));
    fs::write(&file, &value).unwrap();
    run_cli(
        api1,
        &["put", "by/file%00", "--content-type", "image/x-noise", "--file", file.to_str().unwrap()],
    )
    .expect_code(0);
    let mut child = mangrove();
    child.args(["put", "by stdin", "--endpoint", &format!("http://{}", api1.address)]).stdin(Stdio::piped());
    let mut child = ChildGuard(child.spawn().unwrap());
    let (mut stdin, input) = (child.0.stdin.take().unwrap(), value.clone());
    with_timeout(move || stdin.write_all(&input)).unwrap();
    assert!(child.wait_exit().success());
    cluster.wait_equal_roots();
    assert!(run_cli(api3, &["get", "by/file%00"]).expect_code(0).stdout == value);
    let output_file = cluster.temp_dir().join("out");
    run_cli(api3, &["get", "by stdin", "--output", output_file.to_str().unwrap()]).expect_code(0);
    assert!(fs::read(&output_file).unwrap() == value);
    assert_eq!(api3.get("by/file%00").header("content-type"), Some("image/x-noise"));
    assert_eq!(run_cli(api3, &["list"]).expect_code(0).stdout_text(), "by%20stdin\nby/file%00\ngreeting\n");
    assert_eq!(run_cli(api3, &["list", "by/"]).expect_code(0).stdout_text(), "by/file%00\n");
    assert_eq!(run_cli(api3, &["list", "--limit", "1"]).expect_code(0).stdout_text(), "by%20stdin\n");

    run_cli(api3, &["delete", "greeting"]).expect_code(0);
    cluster.wait_everywhere("greeting", None);
    assert_fails(run_cli(api1, &["get", "greeting"]), 1, "greeting not found");
    assert_fails(run_cli(api1, &["get", "100%"]), 2, "%25");
    assert_fails(run_cli(api1, &["put", "huge", "--file", "/dev/zero"]), 2, "16 MiB");
    // The command fails over from an unreachable endpoint to the next one.
    cluster.nodes[0].kill9();
    let endpoints = format!("http://{},http://{}", api1.address, api3.address);
    let output =
        run(mangrove().args(["get", "by/file%00", "--endpoint", &endpoints]), WAIT_TIMEOUT).expect_code(0);
    assert!(output.stdout == value);
    assert_fails(run_cli(api1, &["get", "greeting"]), 1, &api1.address.to_string());
    assert_fails(run_cli(api1, &["put", "greeting", "x"]), 1, &api1.address.to_string());
}

#[test]
fn shows_siblings_and_resolves_them_with_context_token() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    cluster.nodes[1].stop();
    run_cli(cluster.api(0), &["put", "key", "one"]).expect_code(0);
    cluster.nodes[0].stop();
    cluster.nodes[1].start_and_wait();
    run_cli(cluster.api(1), &["put", "key", "two"]).expect_code(0);
    cluster.nodes[0].start_and_wait();
    cluster.wait_in_sync(Timestamp::now());
    let api = cluster.api(0);
    let latest = run_cli(api, &["get", "key"]).expect_code(0);
    assert_eq!(latest.stdout_text(), "two");
    assert!(latest.stderr.contains("2 siblings"), "{}", latest.stderr);
    let siblings_text = run_cli(api, &["get", "key", "--siblings"]).expect_code(0).stdout_text();
    assert!(siblings_text.contains("one") && siblings_text.contains("two"), "{siblings_text}");
    let document = parse_json(&run_cli(api, &["get", "key", "--json"]).expect_code(0));
    assert_eq!(document["siblings"].as_array().unwrap().len(), 2, "{document:#}");
    let context = document["context"].as_str().unwrap();
    run_cli(api, &["put", "key", "both", "--context", context]).expect_code(0);
    assert_eq!(cluster.api(0).siblings("key").values.len(), 1);
    cluster.wait_everywhere("key", Some("both"));
    assert_fails(run_cli(api, &["put", "other", "x", "--context", context]), 1, "token");
}

#[test]
fn status_and_members_report_cluster_state_as_text_and_json() {
    let mut cluster = Cluster::start_for_faults(3, FAST_REPAIR);
    let started_at = Timestamp::now();
    cluster.api(0).put("a", "1");
    let root = cluster.wait_in_sync(started_at);
    let api = cluster.api(1);
    let status = parse_json(&run_cli(api, &["status", "--json"]).expect_code(0));
    assert_eq!(status["identical"], true, "{status:#}");
    assert_eq!(status["cluster"], cluster.nodes[0].view().cluster.unwrap());
    for (number, member) in status["members"].as_array().unwrap().iter().enumerate() {
        assert_eq!((&member["root"], &member["keys"]), (&root.clone().into(), &1.into()), "{status:#}");
        assert_eq!(member["liveness"], "alive");
        let name = member["name"].as_str().unwrap();
        assert!(name == "n2" || member["last_identical"].is_string(), "{status:#}");
        assert!(number < 3);
    }
    crate::support::wait_status_text(api, &["n1", "n2", "n3", "alive", &root[..12], "all 3 roots are equal"]);
    let members = run_cli(api, &["members"]).expect_code(0).stdout_text();
    for node in &cluster.nodes {
        assert!(members.contains(&node.gossip.to_string()) && members.contains(&node.name), "{members}");
    }
    let members_json = parse_json(&run_cli(api, &["members", "--json"]).expect_code(0));
    let rows = members_json["members"].as_array().unwrap();
    assert!(
        rows.len() == 3 && rows.iter().all(|member| member["version"] == env!("CARGO_PKG_VERSION")),
        "{members_json}"
    );
    assert!(rows.iter().all(|member| member["forgetting"]["resurrections_blocked"] == 0), "{members_json}");
    assert!(
        members_json["forgetting"]["waiting"]["tombstones"].is_u64()
            && members_json["removed"] == serde_json::json!([])
    );

    assert_eq!(run_cli(api, &["health"]).expect_code(0).stdout_text(), "ready\n");
    cluster.nodes[2].kill9();
    cluster.nodes[1].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    assert_fails(run_cli(cluster.api(2), &["health"]), 1, "");
    let text = run_cli(api, &["status"]).expect_code(0).stdout_text();
    assert!(text.contains("down") && text.contains("n3 is unreachable"), "{text}");
    assert_eq!(parse_json(&run_cli(api, &["status", "--json"]).expect_code(0))["identical"], false);
}

#[test]
fn health_fails_before_node_has_joined() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[1].start();
    let api = cluster.api(1);
    crate::support::wait_until("the node responds", WAIT_TIMEOUT, || api.fetch("/healthz"));
    assert_fails(run_cli(api, &["health"]), 1, "join");
    assert_fails(run_cli(api, &["put", "a", "1"]), 1, "join");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn directory_import_reports_skipped_files() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let dir = cluster.temp_dir().join("folder");
    fs::create_dir_all(dir.join("deep/er")).unwrap();
    for number in 0..300 {
        fs::write(dir.join(format!("deep/{number}.txt")), format!("file {number}")).unwrap();
    }
    fs::write(dir.join("deep/er/ü &?#%"), "any name").unwrap();
    fs::write(dir.join("empty"), "").unwrap();
    fs::write(dir.join("large"), random_bytes(5, (1 << 20) + 1)).unwrap();
    symlink("empty", dir.join("link")).unwrap();
    let arguments = ["import", "--dir", dir.to_str().unwrap(), "--prefix", "in/"];
    let stdout = run_cli(cluster.api(0), &arguments).expect_code(3).stdout_text();
    assert!(stdout.contains("imported 302 files") && stdout.contains("skipped 2"), "{stdout}");
    assert!(stdout.contains("large") && stdout.contains("link"), "{stdout}");
    cluster.wait_equal_roots();
    let api = cluster.api(2);
    assert_eq!(api.list_keys("in/").len(), 302);
    for number in [0, 150, 299] {
        assert_eq!(api.get_text(&format!("in/deep/{number}.txt")), Some(format!("file {number}")));
    }
    assert_eq!(api.get_text("in/deep/er/%C3%BC%20%26%3F%23%25").as_deref(), Some("any name"));
    assert_eq!(api.get_text("in/empty").as_deref(), Some(""));
    assert_eq!(
        api.get("in/deep/0.txt").header("content-type").map(|kind| kind.starts_with("text/plain")),
        Some(true)
    );

    let summary = parse_json(&run_cli(api, &[&arguments[..], &["--json"]].concat()).expect_code(3));
    assert_eq!((&summary["files"], summary["skipped"].as_array().unwrap().len()), (&302.into(), 2));
    assert_fails(run_cli(api, &["import", "--dir", "/nowhere at all"]), 2, "/nowhere at all");
}

#[test]
fn reads_settings_from_environment_and_file_and_logs_json() {
    let cluster = Cluster::new(1, &[]);
    let node = &cluster.nodes[0];
    let (file, log) = (cluster.temp_dir().join("mangrove.toml"), cluster.temp_dir().join("log"));
    let toml = format!("name = \"of-the-file\"\nlog_format = \"json\"\nhttp = \"{}\"\n", node.http);
    fs::write(&file, toml).unwrap();
    let mut serve = mangrove();
    serve.args(["serve", "--data-dir", node.data_dir.to_str().unwrap(), "--config"]).arg(&file);
    serve.env("MANGROVE_GOSSIP", node.gossip.to_string()).env("MANGROVE_NAME", "of-the-environment");
    let mut child = ChildGuard(serve.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    let view = crate::support::wait_until("the node is ready", WAIT_TIMEOUT, || {
        let ready = node.api().fetch("/readyz")?;
        if ready.status == 200 { node.api().view() } else { Err(ready.text()) }
    });
    assert_eq!((view.node.name.as_str(), view.node.gossip), ("of-the-environment", node.gossip.to_string()));
    // SIGINT (Ctrl-C) stops the node cleanly.
    assert!(send_signal(child.0.id(), "INT"));
    let exit_status = crate::support::wait_until("the node exits", WAIT_TIMEOUT, || {
        child.0.try_wait().unwrap().ok_or_else(String::new)
    });
    assert_eq!(exit_status.code(), Some(0));
    let log = fs::read_to_string(&log).unwrap();
    assert!(log.lines().count() > 1);
    for line in log.lines() {
        let line: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert!(line["timestamp"].is_string() && line["level"].is_string(), "{line}");
    }
}

#[test]
fn usage_errors_exit_with_code_2() {
    for arguments in
        [&["frobnicate"][..], &["put"], &["serve", "--no-such-flag"], &["dev", "--nodes", "0"], &[]]
    {
        let output = run(mangrove().args(arguments), WAIT_TIMEOUT).expect_code(2);
        assert!(
            !output.stderr.is_empty() && output.stdout.is_empty(),
            "{arguments:?}: {}",
            output.stdout_text()
        );
    }
    let help = run(mangrove().arg("--help"), WAIT_TIMEOUT).expect_code(0).stdout_text();
    for command in [
        "serve", "dev", "put", "get", "delete", "list", "status", "members", "repairs", "repair", "drill",
        "import", "health",
    ] {
        assert!(help.contains(command), "{command} is not in {help}");
    }
    run(mangrove().args(["get", "a", "--endpoint", "not a url at all"]), WAIT_TIMEOUT).expect_code(2);
}
