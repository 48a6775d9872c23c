//! Tests that going back is safe, and can be repeated.

use std::fs;
use std::process::Command;

use super::setup::{Agent, publish, run_bundle, wait_count};
use crate::support::{Api, Cluster, WAIT_TIMEOUT, assert_fails, parse_json, run, run_cli, wait_until};

#[track_caller]
fn wait_counted_as(api: Api, state: &str) {
    let line = format!("mangrove_bundle_agents{{bundle=\"web\",state=\"{state}\"}} 1\n");
    wait_until(&line, WAIT_TIMEOUT, || {
        let metrics = api.fetch("/metrics").unwrap().text();
        metrics.contains(&line).then_some(()).ok_or(metrics)
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn advice_is_safe_to_repeat_while_a_server_is_dead() {
    let cluster = Cluster::start(1, &[]);
    let (api, mut agents) = (cluster.api(0), Agent::start_many(&cluster, 2));
    publish(api, "one", &[]).expect_code(0);
    wait_count(api, "current", 2);
    agents[1].kill();
    let errors = publish(api, "two", &["--wait", "--timeout=1s"]).expect_code(1).stderr;
    let advice = errors.split("undo it with mangrove ").nth(1).unwrap().lines().next().unwrap();
    let arguments = Vec::from_iter(advice.split(' ').chain(["--wait"]));
    let errors = run_cli(api, &[&arguments[..], &["--timeout=1s"]].concat()).expect_code(1).stderr;
    assert!(errors.contains("the rollback holds") && !errors.contains("mangrove bundle"), "{errors}");
    assert_fails(run_bundle(api, "forget", &["nobody"]), 1, "no agent named nobody");
    run_bundle(api, "forget", &["shop-1"]).expect_code(0);
    run_cli(api, &arguments).expect_code(0);
    agents[0].assert_files("one");

    let errors = run_bundle(api, "rollback", &["--wait"]).expect_code(0).stderr;
    assert!(errors.contains("restores the files that were just taken back"), "{errors}");
    agents[0].assert_files("two");
}

#[test]
#[cfg(target_os = "linux")]
fn second_rollback_asks_at_a_terminal() {
    let cluster = Cluster::start(1, &[]);
    for version in ["one", "two"] {
        publish(cluster.api(0), version, &[]).expect_code(0);
    }
    for (flag, code) in [("", 0), ("", 2), ("--yes", 0)] {
        let line = format!(
            "'{}' bundle rollback web {flag} --endpoint {}",
            env!("CARGO_BIN_EXE_mangrove"),
            cluster.nodes[0].url()
        );
        let output = run(
            Command::new("sh").args(["-c", r#"echo n | script -qec "$0" /dev/null"#, &line]),
            WAIT_TIMEOUT,
        );
        if output.code() == Some(127) {
            return println!("SKIPPED: script is not installed");
        }
        output.expect_code(code);
    }
}

#[test]
fn single_run_on_a_new_server_installs_the_last_good_revision_and_counts_as_failed() {
    let cluster = Cluster::start(1, &[]);
    let (api, agent) = (cluster.api(0), Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url()));
    for version in ["one", "bad-check"] {
        publish(api, version, &[]).expect_code(0);
    }
    agent.run_once().expect_code(1);
    agent.assert_files("one");
    wait_counted_as(api, "failed");
    wait_count(api, "stopped", 1);
    assert!(run_bundle(api, "status", &[]).stdout_text().contains("stopped with an old revision: 1"));
}

#[test]
fn directory_from_another_cluster_is_not_called_healthy() {
    let [production, staging] = [(); 2].map(|()| Cluster::start(1, &[]));
    publish(production.api(0), "production", &[]).expect_code(0);
    let mut agent = Agent::start_with_revision(&staging, &[]);
    agent.stop();
    agent.flags[3] = production.nodes[0].url();
    assert!(agent.run_once().expect_code(1).stderr.contains("another cluster"));
    agent.start();
    wait_count(production.api(0), "ahead", 1);
    wait_counted_as(production.api(0), "blocked");
}

#[test]
fn rollback_gives_files_a_later_time() {
    let cluster = Cluster::start(1, &[]);
    let (api, agent) = (cluster.api(0), Agent::start_with_revision(&cluster, &[]));
    let modified = || fs::metadata(agent.path("web/current/version")).unwrap().modified().unwrap();
    publish(api, "two", &[]).expect_code(0);
    agent.wait_loaded("two");
    let before = modified();
    run_bundle(api, "rollback", &[]).expect_code(0);
    agent.wait_loaded("one");
    assert!(modified() > before);
}

#[test]
fn agent_goes_back_on_a_full_xfs_disk() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    agent.flags.retain(|flag| !flag.starts_with("--reload") && !flag.starts_with("--health"));
    agent.flags.push("--reload=grep -q one version || cat /dev/zero >../log".into());
    agent.flags.push("--timeout=10m".into());
    // The mount ends with its namespace.
    let on_disk = |script: &str| {
        let mut command = Command::new("env");
        command.args(["unshare", "-m", "sh", "-c", script, env!("CARGO_BIN_EXE_mangrove")]);
        run(command.args(agent.command().get_args()).current_dir(agent.path("")), 4 * WAIT_TIMEOUT)
    };
    if !on_disk("truncate -s 320M image && mkfs.xfs -q image && mkdir web && mount -o loop image web")
        .status
        .success()
    {
        return println!("SKIPPED: cannot mount an XFS disk here");
    }
    for version in ["one", "two"] {
        publish(cluster.api(0), version, &[]).expect_code(0);
        let output = on_disk(r#"mount -o loop image web || exit; "$0" "$@" --once; cat web/current/version"#);
        assert_eq!(output.stdout_text(), "one\n", "{}", output.stderr);
        assert_eq!(output.stderr.contains("the reload failed"), version == "two", "{}", output.stderr);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn revision_that_fails_on_servers_with_different_files_is_not_good() {
    let cluster = Cluster::start(1, &[]);
    let (api, mut agents) = (cluster.api(0), Agent::start_many(&cluster, 2));
    publish(api, "one", &[]).expect_code(0);
    wait_count(api, "current", 2);
    agents[1].stop();
    publish(api, "two", &["--wait"]).expect_code(0);
    publish(api, "bad-check", &[]).expect_code(0);
    agents[1].start();
    wait_count(api, "failed", 2);
    publish(api, "three", &["--wait"]).expect_code(0);
    run_bundle(api, "rollback", &["--wait"]).expect_code(0);
    agents.iter().for_each(|agent| agent.assert_files("two"));
}

#[test]
fn rollback_can_be_repeated_after_it_has_pruned_its_source() {
    let cluster = Cluster::start(1, &[]);
    let (api, agent) = (cluster.api(0), Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url()));
    let [good, _] =
        ["one", "two"].map(|version| parse_json(&publish(api, version, &["--json"]).expect_code(0)));
    for _ in 0..3 {
        run_bundle(api, "rollback", &["--keep=2", "--to", good["revision"].as_str().unwrap()]).expect_code(0);
    }
    agent.run_once().expect_code(0);
    agent.assert_files("one");
}

#[test]
fn list_marks_refused_and_withdrawn_revisions() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    publish(api, "one", &[]).expect_code(0);
    publish(api, "unobserved", &["--stages=1"]).expect_code(1);
    publish(api, "bad-check", &[]).expect_code(0);
    run_bundle(api, "rollback", &[]).expect_code(0);
    let text = run_bundle(api, "list", &[]).expect_code(0).stdout_text();
    let states = Vec::from_iter(text.lines().filter_map(|line| line.split_whitespace().nth(1)));
    assert_eq!(states, ["state", "current", "withdrawn", "unpublished", "replaced"]);
    let json = run_bundle(api, "list", &["--json"]).expect_code(0).stdout_text();
    assert!(json.contains("\"abandoned\""), "{json}");
}
