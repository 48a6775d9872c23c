//! Kills an agent before each system call with which an installation or a restoration changes or flushes a file.

#![cfg(target_os = "linux")]

use std::process::Command;

use super::setup::{Agent, files, publish, read_files};
use crate::support::{Cluster, WAIT_TIMEOUT, build_fault_shim, run, unused_address};

/// Installs `new` over `old`, and kills at every `stride`th step.
fn kill_at_each_step(old: Option<&str>, new: &str, stride: usize) {
    let cluster = Cluster::start(1, &[]);
    let (shim, url) = (build_fault_shim(cluster.temp_dir()), cluster.nodes[0].url());
    let template = Agent::new(cluster.temp_dir(), "template", &url);
    if let Some(old) = old {
        publish(cluster.api(0), old, &[]).expect_code(0);
        template.run_once().expect_code(0);
    }
    publish(cluster.api(0), new, &[]).expect_code(0);
    let (code, last) = if new == "bad-reload" { (1, old.unwrap()) } else { (0, new) };
    for step in (1..).step_by(stride) {
        let mut agent = Agent::new(cluster.temp_dir(), &format!("step-{step}"), &url);
        agent.flags.retain(|flag| !flag.starts_with("--health"));
        run(Command::new("cp").arg("-a").args([template.path("."), agent.path("")]), WAIT_TIMEOUT)
            .expect_code(0);
        let output = run(
            agent.command().arg("--once").env("LD_PRELOAD", &shim).env("KILL_AT", step.to_string()),
            WAIT_TIMEOUT,
        );
        if output.code().is_some() {
            output.expect_code(code);
            return assert!(step > 25, "the installation had only {step} steps");
        }
        let found = read_files(&agent.path("web/current/..data"));
        assert!(found == old.map(files) || found == Some(files(new)), "step {step}: {found:?}");
        if let Some(old) = old {
            // Even without the cluster, the next start makes the files and the application agree.
            agent.flags[3] = unused_address().to_string();
            agent.run_once().expect_code(0);
            let loaded = agent.loads().pop().unwrap();
            assert!(loaded == old || loaded == last, "step {step}: {loaded}");
            agent.assert_files(&loaded);
            agent.flags[3].clone_from(&url);
        }
        agent.run_once().expect_code(code);
        agent.wait_loaded(last);
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_survives_a_sample_of_kills() {
    kill_at_each_step(Some("one"), "two", 5);
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn agent_survives_a_kill_at_each_step() {
    for (old, new) in [(None, "one"), (Some("one"), "two"), (Some("one"), "bad-reload")] {
        kill_at_each_step(old, new, 1);
    }
}

#[test]
fn agent_gives_up_a_revision_whose_reload_kills_it_twice() {
    let cluster = Cluster::start(1, &[]);
    let agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    publish(cluster.api(0), "fatal", &[]).expect_code(0);
    assert_eq!([(); 4].map(|()| agent.run_once().code()), [None, None, Some(1), Some(1)]);
    assert_eq!(agent.loads(), ["one", "fatal", "one", "fatal", "one"]);
}
