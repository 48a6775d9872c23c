//! Tests staged rollouts.

use std::fs;

use super::setup::{Agent, publish, run_bundle, wait_count, write_source};
use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, send_signal,
    wait_until,
};

fn start_fleet(member_count: usize) -> (Cluster, Vec<Agent>) {
    let cluster = Cluster::start(member_count, FAST_REPAIR);
    publish(cluster.api(0), "one", &[]).expect_code(0);
    let agents = Agent::start_many(&cluster, 4);
    wait_count(cluster.api(0), "current", 4);
    (cluster, agents)
}

fn count_loads(agents: &[Agent], version: &str) -> usize {
    agents.iter().filter(|agent| agent.loads().iter().any(|loaded| loaded == version)).count()
}

#[test]
fn good_revision_passes_each_stage_in_turn() {
    let (cluster, agents) = start_fleet(3);
    let gate =
        format!("--gate=cd '{}' && cat shop-*/loads | grep -c two >>counts", cluster.temp_dir().display());
    let output =
        publish(cluster.api(0), "two", &["--stages=1,10%,50%", "--bake=500ms", &gate]).expect_code(0);
    assert!(output.stderr.contains("stage 2 of 3: 2 of 2 healthy"), "{}", output.stderr);
    assert_eq!(fs::read_to_string(cluster.temp_dir().join("counts")).unwrap(), "1\n2\n");
    agents.iter().for_each(|agent| agent.assert_files("two"));
}

#[test]
fn bad_revision_reaches_only_the_first_stage_and_is_reverted() {
    let (cluster, mut agents) = start_fleet(1);
    for (version, flag, cause, loads) in [
        ("bad-check", "--wait", "the check failed", 0),
        ("bad-health", "--wait", "the health check failed", 1),
        ("two", "--gate=false", "the gate command failed", 1),
        ("fatal", "--timeout=8s", "is silent", 1),
    ] {
        let output = publish(cluster.api(0), version, &["--stages=1,50%", "--bake=500ms", flag, "--json"])
            .expect_code(1);
        assert!(
            output.stderr.contains(cause) && parse_json(&output)["reverted_to"].is_string(),
            "{}",
            output.stderr
        );
        agents.iter_mut().filter(|agent| agent.loads().contains(&"fatal".into())).for_each(Agent::start);
        wait_count(cluster.api(0), "current", 4);
        agents.iter().for_each(|agent| agent.assert_files("one"));
        assert_eq!(count_loads(&agents, version), loads, "{version}");
    }
    assert_eq!(parse_json(&run_bundle(cluster.api(0), "list", &["--json"]))[1]["state"], "reverted");
}

#[test]
fn gate_tolerates_failures_and_excuses_a_clean_stop() {
    let (cluster, agents) = start_fleet(1);
    let pid = agents[0].process.as_ref().unwrap().0.id();
    let gate = format!("--gate=kill {pid}; touch '{}'", agents[1].path("outage").display());
    let output =
        publish(cluster.api(0), "two", &["--stages=1", "--bake=1s", "--tolerate=1", &gate]).expect_code(0);
    assert!(output.stderr.contains("2 of 4 healthy, 1 failed"), "{}", output.stderr);
}

#[test]
fn stopped_publisher_reverts_and_a_killed_one_leaves_its_rollout() {
    let (cluster, agents) = start_fleet(1);
    for signal in ["TERM", "KILL"] {
        let (source, mut command) = (write_source(signal), mangrove());
        command.args([
            "bundle",
            "publish",
            "web",
            "--stages=1",
            "--bake=1h",
            "--endpoint",
            &cluster.nodes[0].url(),
        ]);
        let mut publisher =
            ChildGuard(command.arg(source.path()).stderr(std::process::Stdio::null()).spawn().unwrap());
        wait_until("the canary has the revision", WAIT_TIMEOUT, || {
            (count_loads(&agents, signal) > 0).then_some(()).ok_or(String::new())
        });
        send_signal(publisher.0.id(), signal);
        assert!(!publisher.wait_exit().success());
        if signal == "KILL" {
            assert_fails(publish(cluster.api(0), "two", &[]), 1, "is unfinished");
            run_bundle(cluster.api(0), "rollback", &[]).expect_code(0);
        }
        agents.iter().for_each(|agent| agent.wait_loaded("one"));
        assert_eq!(count_loads(&agents, signal), 1);
    }
}

#[test]
fn rollout_without_agents_does_not_start() {
    let cluster = Cluster::start(1, &[]);
    assert!(
        publish(cluster.api(0), "one", &["--stages=1"]).expect_code(1).stderr.contains("no healthy agent")
    );
    Agent::new(cluster.temp_dir(), "late", &cluster.nodes[0].url()).run_once().expect_code(1);
    publish(cluster.api(0), "one", &[]).expect_code(0);
}
