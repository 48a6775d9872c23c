//! Tests `mangrove bundle` with real agents.

mod bad_input;
mod going_back;
mod kills;
mod nginx;
mod rivals;
mod security;
pub mod setup;
mod stages;
mod untidy;

use std::fs;
use std::os::unix::fs::PermissionsExt;

use self::setup::{Agent, publish, run_bundle, wait_agent, wait_count, write_source};
use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, parse_json, run_cli, wait_until};

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn publishes_compares_lists_and_rolls_back() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let (api, agents) = (cluster.api(0), Agent::start_many(&cluster, 3));
    wait_count(api, "waiting", 3);
    publish(api, "one", &["--wait", "-m", "first $(exit)"]).expect_code(0);
    agents.iter().for_each(|agent| agent.assert_files("one"));
    assert_eq!(
        fs::metadata(agents[0].path("web/current/bin/run")).unwrap().permissions().mode() & 0o100,
        0o100
    );

    let source = write_source("two");
    let diff = || run_bundle(api, "diff", &[source.path().to_str().unwrap()]);
    let text = diff().expect_code(1).stdout_text();
    assert!(
        ["removed one.conf", "added two.conf", "-one\n+two\n"].iter().all(|part| text.contains(part)),
        "{text}"
    );
    let changes = run_bundle(api, "diff", &[source.path().to_str().unwrap(), "--json"]).expect_code(1);
    assert!(parse_json(&changes).to_string().contains("two.conf"));
    publish(api, "two", &["--wait"]).expect_code(0);
    assert_eq!(diff().expect_code(0).stdout_text(), "");
    publish(api, "two", &["--wait"]).expect_code(0);
    let result = parse_json(&run_bundle(api, "rollback", &["--wait", "--json"]).expect_code(0));
    for agent in &agents {
        agent.assert_files("one");
        assert_eq!(agent.loads(), ["one", "two", "one"], "equal files need no reload");
    }
    let list = parse_json(&run_bundle(api, "list", &["--json"]).expect_code(0));
    assert_eq!([&list[0]["state"], &list[3]["message"]], ["current", "first $(exit)"]);
    assert_eq!(list[0]["id"], result["revision"]);
    let page = api.fetch("/dashboard/bundles").unwrap().text();
    assert!(page.contains(result["revision"].as_str().unwrap()), "{page}");
    let metrics = api.fetch("/metrics").unwrap().text();
    assert!(metrics.contains("mangrove_bundle_agents{bundle=\"web\",state=\"healthy\"} 1\n"), "{metrics}");
    assert!(api.fetch("/dashboard/bundles?name=web&state=healthy").unwrap().text().contains("shop-0"));

    for version in ["three", "four", "five"] {
        publish(api, version, &["--wait", "--keep=2"]).expect_code(0);
    }
    assert_eq!(api.list_keys("bundles/web/parts/").len(), 2);
    assert_eq!(parse_json(&run_bundle(api, "list", &["--json"])).as_array().unwrap().len(), 2);
    for kept in ["web/versions", "web/archives", "web/paths"] {
        assert_eq!(fs::read_dir(agents[0].path(kept)).unwrap().count(), 3);
    }

    // Equal revisions do not displace the one that a rollback needs.
    (0..3).for_each(|_| drop(publish(api, "five", &["--keep=2"]).expect_code(0)));
    assert_eq!(api.list_keys("bundles/web/parts/").len(), 3);
    run_bundle(api, "rollback", &["--wait"]).expect_code(0);
    agents[0].assert_files("four");
}

#[test]
fn agent_returns_to_its_last_good_revision() {
    let cluster = Cluster::start(1, &[]);
    let (api, mut agent) = (cluster.api(0), Agent::start_with_revision(&cluster, &[]));
    let first = parse_json(&run_bundle(api, "status", &["--json"]))["revision"].clone();
    for (version, cause) in [
        ("bad-check", "the check failed (exit status: 1): bad-check"),
        ("bad-reload", "the reload failed"),
        ("bad-health", "the health check failed"),
    ] {
        let output = publish(api, version, &["--wait"]).expect_code(1);
        assert!(output.stderr.contains(&format!("shop-0: {cause}")), "{}", output.stderr);
        assert!(!output.stderr.contains("stage"), "{}", output.stderr);
        agent.wait_loaded("one");
    }
    wait_until("the restoration is saved", WAIT_TIMEOUT, || {
        let state = fs::read_to_string(agent.path("web/state")).unwrap();
        state.contains("\"pending\":false").then_some(()).ok_or(state)
    });
    agent.kill();
    let loads = agent.loads();
    assert!(agent.run_once().expect_code(1).stderr.contains("the health check failed"));
    assert_eq!(agent.loads(), loads, "a rejection survives a restart");
    wait_agent(api, "stopped", "the health check failed");
    agent.start();
    wait_count(api, "failed", 1);
    publish(api, "two", &["--wait"]).expect_code(0);
    assert!(!agent.loads().contains(&"bad-check".to_owned()));

    // An outage after the bake time is only reported.
    fs::write(agent.path("outage"), "").unwrap();
    wait_agent(api, "unhealthy", "the health check failed");
    agent.assert_files("two");
    // A rollback holds although the outage continues.
    run_bundle(api, "rollback", &["--wait", "--to", first.as_str().unwrap()]).expect_code(1);
    fs::remove_file(agent.path("outage")).unwrap();
    wait_count(api, "current", 1);
    agent.assert_files("one");
    agent.stop();
    wait_count(api, "stopped", 1);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_keeps_and_repairs_its_files_while_offline() {
    let mut cluster = Cluster::start(1, &[]);
    let mut agent = Agent::start_with_revision(&cluster, &["--verify-interval=200ms"]);
    cluster.nodes[0].kill9();
    fs::write(agent.path("web/current/version"), "edited").unwrap();
    agent.wait_loaded("one");
    fs::write(agent.path("web/current/stray.conf"), "").unwrap();
    agent.wait_loaded("one");
    // A member forgets its reports, and the agent repeats its own when it reconnects.
    cluster.nodes[0].start_and_wait();
    wait_agent(cluster.api(0), "current", "needed a repair");
    cluster.nodes[0].kill9();
    agent.kill();
    fs::remove_file(agent.path("web/current/one.conf")).unwrap();
    agent.run_once().expect_code(0);
    agent.assert_files("one");
    Agent::new(cluster.temp_dir(), "new", &cluster.nodes[0].url()).run_once().expect_code(1);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn publishers_on_both_sides_of_a_partition_converge() {
    let cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    let agents = Agent::start_many(&cluster, 3);
    publish(cluster.api(0), "one", &["--w=all"]).expect_code(0);
    cluster.api(2).isolate("10m");
    publish(cluster.api(0), "majority", &["--keep=1"]).expect_code(0);
    assert_fails(publish(cluster.api(2), "minority", &[]), 1, "nothing was published");
    publish(cluster.api(2), "minority", &["--w=1"]).expect_code(0);
    agents[0].wait_loaded("majority");
    agents[2].wait_loaded("minority");
    cluster.heal(2);
    agents.iter().for_each(|agent| agent.wait_loaded("minority"));
    wait_count(cluster.api(1), "current", 3);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_leaves_an_isolated_member() {
    let cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    let endpoints = format!("{},{}", cluster.nodes[2].url(), cluster.nodes[0].url());
    let mut agent = Agent::new(cluster.temp_dir(), "shop-0", &endpoints);
    publish(cluster.api(0), "one", &["--w=all"]).expect_code(0);
    agent.start();
    agent.wait_loaded("one");
    cluster.api(2).isolate("10m");
    publish(cluster.api(0), "two", &[]).expect_code(0);
    wait_until("the agent has moved", std::time::Duration::from_secs(180), || {
        agent.loads().contains(&"two".to_owned()).then_some(()).ok_or_else(|| agent.log())
    });
}

#[test]
fn status_names_agents_that_are_duplicated_or_ahead_and_members_that_do_not_answer() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let id = parse_json(&publish(cluster.api(0), "one", &["--json"]).expect_code(0))["revision"].clone();
    let ahead = "9000000000000-0000000000000000-0";
    for (member, agent, run, uptime_ms, installed) in [
        (0, "twin", 1, 900_000, id.clone()),
        (1, "twin", 2, 900_000, id.clone()),
        (0, "moved", 3, 2, id),
        (1, "moved", 3, 1, ahead.into()),
        (1, "restored", 4, 1, ahead.into()),
    ] {
        let report = serde_json::json!({ "run": run, "uptime_ms": uptime_ms, "state": "healthy", "installed": installed });
        let (target, headers) = (format!("/v1/reports/web/{agent}"), [("content-type", "application/json")]);
        assert!(
            cluster
                .api(member)
                .send(hyper::Method::PUT, &target, &headers, report.to_string())
                .unwrap()
                .is_success()
        );
    }
    cluster.nodes[2].kill9();
    let (headers, report) =
        ([("content-type", "application/json")], r#"{"run":5,"uptime_ms":1,"state":"silent"}"#);
    assert!(
        cluster
            .api(0)
            .send(hyper::Method::PUT, "/v1/reports/web/shop-40", &headers, report)
            .unwrap()
            .is_success()
    );
    let text = run_bundle(cluster.api(0), "status", &[]).expect_code(0).stdout_text();
    let expected = [
        "1 ahead, 2 current, 1 silent",
        "shop-40",
        "the reports of n3 are missing",
        "agents may be missing, because n",
        "restored",
        "several agents have this name",
    ];
    assert!(expected.iter().all(|part| text.contains(part)) && !text.contains("moved"), "{text}");
    assert!(
        publish(cluster.api(0), "two", &["--after", ahead])
            .stdout_text()
            .starts_with("published 9000000000001-")
    );
}

#[test]
fn agent_without_room_for_a_waiting_read_polls_and_stays_healthy() {
    let cluster = Cluster::start(1, &["--watches-max=1"]);
    let agents = Agent::start_many(&cluster, 2);
    let logs = || agents.iter().map(Agent::log).collect::<String>();
    wait_until("an agent polls", WAIT_TIMEOUT, || logs().contains("polls").then_some(()).ok_or_else(logs));
    publish(cluster.api(0), "one", &[]).expect_code(0);
    wait_count(cluster.api(0), "current", 2);
    assert!(!logs().contains("blocked"), "{}", logs());
}

#[test]
fn rollback_skips_a_revision_that_the_agents_failed_to_install() {
    let cluster = Cluster::start(1, &[]);
    let (api, agent) = (cluster.api(0), Agent::start_with_revision(&cluster, &[]));
    assert!(publish(api, "bad-check", &["--wait"]).expect_code(1).stderr.contains("stays current"));
    publish(api, "two", &["--wait"]).expect_code(0);
    assert_eq!(parse_json(&run_bundle(api, "list", &["--json"]))[1]["state"], "failed");
    run_bundle(api, "rollback", &["--wait"]).expect_code(0);
    agent.assert_files("one");
}

#[test]
fn waiting_publisher_observes_an_agent_that_it_did_not_know() {
    let cluster = Cluster::start(1, &[]);
    let (api, mut known) = (cluster.api(0), Agent::start_with_revision(&cluster, &[]));
    let mut late = Agent::new(cluster.temp_dir(), "late", &cluster.nodes[0].url());
    fs::write(late.path("outage"), "").unwrap();
    let publisher = std::thread::spawn(move || publish(api, "two", &["--wait", "--bake=1h"]));
    known.wait_loaded("two");
    late.start();
    assert!(publisher.join().unwrap().expect_code(1).stderr.contains("late: the health check failed"));
    known.stop();
}

#[test]
fn daemon_from_a_reload_can_write_output_after_the_agent_has_exited() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    agent.flags.retain(|flag| !flag.starts_with("--reload"));
    agent.flags.push(
        r#"--reload=(until test -e "$HOST/exited"; do sleep 0.1; done; echo log && cat version >"$HOST/loads") &"#
            .into(),
    );
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    fs::write(agent.path("exited"), "").unwrap();
    agent.wait_loaded("one");
}

#[test]
fn log_has_times_and_does_not_call_a_restart_an_installation() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::start_with_revision(&cluster, &[]);
    agent.stop();
    agent.start();
    agent.wait_log("healthy");
    agent.stop();
    let log = agent.log();
    assert!(
        log.lines().all(|line| line.split(' ').next().unwrap().parse::<jiff::Timestamp>().is_ok()),
        "{log}"
    );
    assert!(log.contains("checking the installed revision") && !log.contains("installing"), "{log}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn clean_restarts_during_the_bake_time_do_not_reject_a_revision() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::start_with_revision(&cluster, &[]);
    let result = parse_json(&publish(cluster.api(0), "two", &["--bake=1h", "--json"]).expect_code(0));
    let healthy = format!("healthy: {}", result["revision"].as_str().unwrap());
    agent.wait_log(&healthy);
    for _ in 0..2 {
        agent.stop();
        agent.start();
        agent.wait_log(&healthy);
    }
    agent.assert_files("two");
}

#[test]
fn failed_agent_reports_again_to_a_restarted_member() {
    let mut cluster = Cluster::start(1, &[]);
    let _agent = Agent::start_with_revision(&cluster, &[]);
    publish(cluster.api(0), "bad-check", &["--wait"]).expect_code(1);
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_and_wait();
    wait_agent(cluster.api(0), "failed", "the check failed");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_reports_again_after_moving_to_another_endpoint() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let _agents = [1, 2].map(|member| {
        let endpoints = format!("{},{}", cluster.nodes[member].url(), cluster.nodes[0].url());
        let mut agent = Agent::new(cluster.temp_dir(), &format!("shop-{member}"), &endpoints);
        agent.start();
        agent
    });
    wait_count(cluster.api(0), "waiting", 2);
    publish(cluster.api(0), "one", &["--wait"]).expect_code(0);
    cluster.nodes[1].stop();
    cluster.nodes[1].start_and_wait();
    cluster.nodes[2].kill9();
    cluster.nodes[2].start_and_wait();
    wait_count(cluster.api(0), "current", 2);
}

#[test]
fn list_without_a_name_shows_every_bundle() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let list = || parse_json(&run_cli(api, &["bundle", "list", "--json"]).expect_code(0));
    for key in ["bundles/note", "bundles/unpublished/parts/1/0"] {
        api.put(key, "junk");
    }
    assert_eq!(list(), serde_json::json!([]));
    api.put("bundles/broken/index", "junk");
    for version in ["one", "two"] {
        publish(api, version, &["-m", version]).expect_code(0);
    }
    let list = list();
    assert_eq!(list[0]["error"], "the key bundles/broken/index is not a hash");
    assert_eq!([&list[1]["bundle"], &list[1]["revision"]["message"]], ["web", "two"]);
    let text = run_cli(api, &["bundle", "list"]).expect_code(0).stdout_text();
    assert_eq!(
        Vec::from_iter(text.lines().filter_map(|line| line.split_whitespace().next())),
        ["bundle", "broken", "web"]
    );
}

#[test]
fn dashboard_shows_a_bundle_without_agents() {
    let cluster = Cluster::start(1, &[]);
    let result = parse_json(&publish(cluster.api(0), "one", &["--json"]).expect_code(0));
    let page = cluster.api(0).fetch("/dashboard/bundles").unwrap().text();
    assert!(page.contains(">web<") && page.contains(result["revision"].as_str().unwrap()), "{page}");
}
