//! Tests that the lock covers every process of its command.

use std::fs;
use std::process::Command;

use super::{Holder, lock, wait_ended, wait_line};
use crate::support::{ChildGuard, Cluster, WAIT_TIMEOUT, is_running, mangrove, run, send_signal, wait_until};

/// Starts an orphan in a session of its own, which ignores SIGTERM.
const ESCAPE: &str = r#"(setsid sh -c 'trap "" TERM; echo $$ >escaped; exec sleep 600' >/dev/null 2>&1 &)"#;

fn escaped_pid(cluster: &Cluster) -> u32 {
    wait_line(cluster, "escaped").parse().unwrap()
}

#[test]
fn process_in_another_session_ends_before_the_next_holder_starts() {
    for (target, signal) in
        [("caller", "TERM"), ("caller", "KILL"), ("script", "KILL"), ("supervisor", "KILL")]
    {
        let cluster = Cluster::start(1, &[]);
        let mut holder = Holder::start(&cluster, &[0], &format!("{ESCAPE}; echo $PPID >supervisor"));
        let pid = match target {
            "caller" => holder.process.0.id(),
            "script" => holder.script_pid,
            _ => wait_line(&cluster, "supervisor").parse().unwrap(),
        };
        holder.script_pid = escaped_pid(&cluster);
        let successor = holder.start_successor(&cluster, 0);
        send_signal(pid, signal);
        holder.expect_succession(&cluster, successor);
    }
}

#[test]
fn chain_of_short_lived_processes_is_killed_with_the_holder() {
    let cluster = Cluster::start(1, &[]);
    fs::write(cluster.temp_dir().join("chain"), "echo >>steps; test -e chain && sh chain &").unwrap();
    let mut holder = Holder::start(&cluster, &[0], "setsid sh chain");
    wait_line(&cluster, "steps");
    holder.process.0.kill().unwrap();
    run(&mut lock(&cluster, &[0], &[], "rm steps; sleep 0.5; test ! -e steps"), WAIT_TIMEOUT).expect_code(0);
}

#[test]
fn background_process_keeps_the_lock_after_the_command_has_returned() {
    let cluster = Cluster::start(1, &[]);
    // This also waits until the output is closed.
    let output =
        run(&mut lock(&cluster, &[0], &[], &format!("{ESCAPE}; exit 3")), WAIT_TIMEOUT).expect_code(3);
    let escaped = escaped_pid(&cluster);
    run(&mut lock(&cluster, &[0], &["--wait=0s"], "true"), WAIT_TIMEOUT).expect_code(75);
    assert!(is_running(escaped));

    let supervisor = output.stderr.split("`kill ").nth(1).and_then(|rest| rest.split('`').next()).unwrap();
    send_signal(supervisor.parse().unwrap(), "TERM");
    run(&mut lock(&cluster, &[0], &[], &format!("! kill -0 {escaped}")), WAIT_TIMEOUT).expect_code(0);
    wait_ended(supervisor.parse().unwrap());
}

/// With this TTL, a stop that waits for zombies, or a lock that is not released, would exceed the test's timeouts.
#[test]
fn first_process_of_a_container_stops_its_job_and_releases_the_lock() {
    let unshare = ["--user", "--map-root-user", "--pid", "--fork", "--kill-child"];
    if !Command::new("unshare").args(unshare).arg("true").status().is_ok_and(|status| status.success()) {
        return println!("SKIPPED: this user cannot create a PID namespace");
    }
    let cluster = Cluster::start(1, &[]);
    let start = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(unshare).arg(mangrove().get_program()).current_dir(cluster.temp_dir());
        command.args([
            "lock",
            "job",
            "--ttl=24h",
            "--endpoint",
            &cluster.nodes[0].url(),
            "--",
            "sh",
            "-c",
            script,
        ]);
        ChildGuard(command.spawn().unwrap())
    };
    assert_eq!(start("setsid sleep 600 & exit 4").wait_exit().code(), Some(4));
    assert_eq!(cluster.api(0).get_text("job"), None);

    let mut container = start("timeout 1h sh -c 'echo >started; exec sleep 600' | cat; true");
    wait_line(&cluster, "started");
    let id = container.0.id();
    let first_process = wait_until("the first process is known", WAIT_TIMEOUT, || {
        let children = Command::new("pgrep").args(["-P", &id.to_string()]).output().unwrap().stdout;
        String::from_utf8(children).unwrap().trim().parse::<u32>().map_err(|error| error.to_string())
    });
    send_signal(first_process, "TERM");
    assert_eq!(container.wait_exit().code(), Some(143));
    assert_eq!(cluster.api(0).get_text("job"), None);
}

#[test]
fn stopped_waiter_spares_the_children_that_it_has_inherited() {
    let cluster = Cluster::start(1, &[]);
    let _holder = Holder::start(&cluster, &[0], "");
    let line = r#"sleep 600 & echo $! >sidecar; exec "$0" lock job --endpoint "$1" -- true 2>notice"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).arg(mangrove().get_program()).arg(cluster.nodes[0].url());
    let mut waiter = ChildGuard(shell.current_dir(cluster.temp_dir()).spawn().unwrap());
    wait_line(&cluster, "notice");
    send_signal(waiter.0.id(), "TERM");
    waiter.wait_exit();
    let sidecar = wait_line(&cluster, "sidecar").parse().unwrap();
    assert!(is_running(sidecar));
    send_signal(sidecar, "KILL");
}

#[test]
fn command_inherits_its_input_and_ignored_signals() {
    let cluster = Cluster::start(1, &[]);
    fs::write(cluster.temp_dir().join("input"), "text").unwrap();
    let line = r#"trap '' HUP; exec "$0" lock job --endpoint "$1" -- sh -c 'kill -s HUP $$; cat' <input"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).arg(mangrove().get_program()).arg(cluster.nodes[0].url());
    assert_eq!(run(shell.current_dir(cluster.temp_dir()), WAIT_TIMEOUT).expect_code(0).stdout_text(), "text");
}
