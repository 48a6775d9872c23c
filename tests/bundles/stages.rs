//! Tests staged rollouts.

use std::fs;

use super::setup::{Agent, publish, run_bundle, wait_count, write_source};
use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, SmallDisk, WAIT_TIMEOUT, assert_fails, mangrove, parse_json,
    send_signal, wait_until,
};

/// Returns the agents in the order in which the stages reach them.
fn start_fleet(member_count: usize) -> (Cluster, Vec<Agent>) {
    let cluster = Cluster::start(member_count, FAST_REPAIR);
    publish(cluster.api(0), "one", &[]).expect_code(0);
    let mut agents = Agent::start_many(&cluster, 4);
    agents.sort_by_key(|agent| bundle::record::position("web", &agent.flags[1]));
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
#[ignore = "slow: .ci/run slow runs it"]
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
        let unreverted = &parse_json(&output)["unreverted_agents"];
        if version == "fatal" {
            assert_eq!(unreverted[0]["name"], agents[0].flags[1]);
        } else {
            assert_eq!(unreverted, &serde_json::json!([]));
            agents[0].assert_files("one");
        }
        agents.iter_mut().filter(|agent| agent.loads().contains(&"fatal".into())).for_each(Agent::start);
        wait_count(cluster.api(0), "current", 4);
        agents.iter().for_each(|agent| agent.assert_files("one"));
        assert_eq!(count_loads(&agents, version), loads, "{version}");
    }
    assert_eq!(parse_json(&run_bundle(cluster.api(0), "list", &["--json"]))[1]["state"], "reverted");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn gate_tolerates_failures_and_excuses_a_clean_stop() {
    let (cluster, agents) = start_fleet(1);
    let pid = agents[2].process.as_ref().unwrap().0.id();
    let gate = format!(
        "--gate=kill {pid}; until '{}' bundle status web --endpoint {} | grep '1 stopped'; do sleep 0.2; done; touch '{}'",
        env!("CARGO_BIN_EXE_mangrove"),
        cluster.nodes[0].url(),
        agents[1].path("outage").display()
    );
    let output =
        publish(cluster.api(0), "two", &["--stages=1", "--bake=1s", "--tolerate=1", &gate]).expect_code(0);
    assert!(output.stderr.contains("2 of 3 healthy, 1 failed"), "{}", output.stderr);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn stopped_publisher_reverts_and_a_killed_one_leaves_its_rollout() {
    let (cluster, agents) = start_fleet(1);
    for (signal, version) in [("TERM", "stopped"), ("KILL", "killed"), ("KILL", "replaced")] {
        let (source, mut command) = (write_source(version), mangrove());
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
            (count_loads(&agents, version) > 0).then_some(()).ok_or(String::new())
        });
        send_signal(publisher.0.id(), signal);
        assert!(!publisher.wait_exit().success());
        if version == "replaced" {
            publish(cluster.api(0), "one", &["--replace"]).expect_code(0);
        } else if version == "killed" {
            assert_fails(publish(cluster.api(0), "two", &[]), 1, "is unfinished");
            run_bundle(cluster.api(0), "rollback", &[]).expect_code(0);
        }
        agents.iter().for_each(|agent| agent.wait_loaded("one"));
        assert_eq!(count_loads(&agents, version), 1);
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

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn revert_at_the_second_stage_holds_during_an_outage_and_skips_a_rejected_revision() {
    let (cluster, agents) = start_fleet(1);
    let (api, outage) = (cluster.api(0), agents[0].path("outage"));
    publish(api, "bad-reload", &[]).expect_code(0);
    wait_count(api, "failed", 4);
    agents.iter().for_each(|agent| agent.wait_loaded("one"));
    let gate = format!(
        "--gate=if grep two '{}'; then touch '{}'; false; fi",
        agents[1].path("loads").display(),
        outage.display()
    );
    let errors = publish(api, "two", &["--stages=1,2", "--bake=500ms", &gate]).expect_code(1).stderr;
    assert!(errors.contains("stage 2 of 3 failed"), "{errors}");
    wait_count(api, "current", 3);
    wait_count(api, "failed", 1);
    fs::remove_file(outage).unwrap();
    wait_count(api, "current", 4);
    agents.iter().for_each(|agent| agent.assert_files("one"));
    assert_eq!(agents[3].loads(), ["one", "bad-reload", "one"]);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: .ci/run slow runs it"]
fn publisher_reverts_when_its_terminal_closes() {
    use std::process::{Command, Stdio};
    let ((cluster, agents), source) = (start_fleet(1), write_source("two"));
    let line = format!(
        "exec '{}' bundle publish web . --stages=1 --bake=10m --endpoint {}",
        env!("CARGO_BIN_EXE_mangrove"),
        cluster.nodes[0].url()
    );
    let mut command = Command::new("script");
    command.args(["-qc", &line, "/dev/null"]).current_dir(source.path());
    let Ok(terminal) = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map(ChildGuard) else {
        return println!("SKIPPED: script is not installed");
    };
    agents[0].wait_loaded("two");
    drop(terminal);
    agents[0].wait_loaded("one");
}

#[test]
fn revert_reaches_an_agent_whose_disk_has_filled_up() {
    let Some(disk) = SmallDisk::with_size(1) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    std::os::unix::fs::symlink(disk.path(), agent.path("web")).unwrap();
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.start();
    wait_count(cluster.api(0), "current", 1);
    let gate = format!("--gate=head -c 2000000 /dev/zero >'{}/filler'", disk.path().display());
    publish(cluster.api(0), "two", &["--stages=1", "--bake=500ms", &gate]).expect_code(1);
    wait_count(cluster.api(0), "current", 1);
    assert_eq!(agent.loads(), ["one", "two", "one"]);
}

#[test]
fn rollout_that_could_not_be_reverted_does_not_start() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let id = parse_json(&publish(api, "one", &["--json"]).expect_code(0))["revision"].clone();
    api.put(&format!("bundles/web/parts/{}/0", id.as_str().unwrap()), "junk");
    assert_fails(publish(api, "two", &["--stages=1"]), 1, "could not be reverted");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn each_failed_agent_has_its_own_line() {
    let (cluster, _agents) = start_fleet(1);
    let output = publish(cluster.api(0), "bad-check", &["--wait", "--tolerate=3", "--json"]).expect_code(1);
    let lines =
        output.stderr.lines().filter(|line| line.starts_with("  shop-") && line.contains("the check failed"));
    assert_eq!(lines.count(), 4, "{}", output.stderr);
    let result = parse_json(&output);
    assert_eq!(result["failed_agents"][3]["name"], "shop-3");
    assert!(result["error"].as_str().unwrap().contains("shop-0: the check failed"), "{result}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn publisher_names_an_agent_that_cannot_go_back() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::start_with_revision(&cluster, &[]);
    agent.stop();
    agent.flags.retain(|flag| !flag.starts_with("--check"));
    agent.flags.push("--check=grep -q two version".into());
    agent.start();
    let flags = ["--stages=1", "--bake=500ms", "--gate=false", "--timeout=8s"];
    let errors = publish(cluster.api(0), "two", &flags).expect_code(1).stderr;
    assert!(errors.contains("may still have the revision:\n  shop-0: the check failed"), "{errors}");
    agent.assert_files("two");
}

/// Fails a stage with a gate command that breaks the third member, which is the publisher's only endpoint.
fn assert_reverts_after(cluster: &Cluster, fault: &str, level: &str) {
    let agent = Agent::start_with_revision(cluster, &[]);
    let flags = ["--stages=1", "--bake=500ms", "--timeout=30s", level, &format!("--gate={fault}; false")];
    let errors = publish(cluster.api(2), "two", &flags).expect_code(1).stderr;
    assert!(errors.contains("retrying") && errors.contains("was reverted"), "{errors}");
    assert_eq!(agent.loads(), ["one", "two", "one"]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn revert_outlasts_the_death_of_its_member() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    assert_reverts_after(&cluster, &format!("kill -s KILL {}", cluster.nodes[2].pid()), "--w=all");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn revert_and_rollback_avoid_a_member_whose_disk_has_filled_up() {
    let Some(disk) = SmallDisk::with_size(60) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let mut cluster = Cluster::new(3, FAST_REPAIR);
    cluster.nodes[2].data_dir = disk.path().join("n3");
    cluster.nodes[2].flags.push("--disk-kept-free=25MiB".into());
    cluster.start_all();
    let fill = format!(
        "head -c 45000000 /dev/zero >'{}/filler'; while '{}' put probe v --endpoint {}; do sleep 0.2; done",
        disk.path().display(),
        env!("CARGO_BIN_EXE_mangrove"),
        cluster.nodes[2].url()
    );
    assert_reverts_after(&cluster, &fill, "--w=quorum");
    publish(cluster.api(0), "three", &[]).expect_code(0);
    run_bundle(cluster.api(2), "rollback", &[]).expect_code(0);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn rollout_names_a_dead_agent_and_continues_without_it() {
    let (cluster, agents) = start_fleet(1);
    let gate = format!("--gate=kill -s KILL {}", agents[1].process.as_ref().unwrap().0.id());
    let errors =
        publish(cluster.api(0), "two", &["--stages=1,2", "--bake=500ms", &gate]).expect_code(0).stderr;
    assert!(errors.contains(&format!("did not respond, such as {}", agents[1].flags[1])), "{errors}");
    assert_eq!(count_loads(&agents, "two"), 3);
}
