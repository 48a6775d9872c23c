//! Tests of SIGHUP, both when an operator sends it and when the node's terminal is closed.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, is_running, send_signal, wait_until,
};

#[test]
fn node_survives_sighup_and_logs_it() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    for count in 1..=2 {
        assert!(send_signal(cluster.nodes[0].pid(), "HUP"));
        wait_until("the node logs the signal", WAIT_TIMEOUT, || match cluster.nodes[0].log() {
            log if log.matches("SIGHUP").count() == count => Ok(()),
            log => Err(log),
        });
    }
    cluster.api(0).put("a", "v");
    cluster.nodes[0].stop();
}

/// Starts a node in a new pseudo-terminal, with `wrapper` in front of its command line. Returns the
/// terminal's process and the node's pid.
fn start_in_terminal(node: &Node, temp_dir: &Path, wrapper: &str) -> (ChildGuard, u32) {
    let quote = |word: &std::ffi::OsStr| format!("'{}'", word.to_string_lossy());
    let command = node.command();
    let program: Vec<String> =
        std::iter::once(command.get_program()).chain(command.get_args()).map(quote).collect();
    let (pid_file, log_file) = (temp_dir.join("pid"), temp_dir.join("log"));
    let line = format!(
        "echo $$ >{}; exec {wrapper} {} >/dev/null 2>{}",
        pid_file.display(),
        program.join(" "),
        log_file.display()
    );
    let mut terminal = Command::new("script");
    terminal.args(["-q", "-c", &line, "/dev/null"]).env("SHELL", "/bin/sh").env("NO_COLOR", "1");
    let terminal = terminal.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let terminal = ChildGuard(terminal);
    wait_until("the node is ready", WAIT_TIMEOUT, || match node.api().fetch("/readyz")?.status {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    (terminal, fs::read_to_string(pid_file).unwrap().trim().parse().unwrap())
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the script command of util-linux")]
fn node_exits_with_terminal_unless_started_by_nohup() {
    // The first wrapper resets SIGHUP, because the test runner itself may have been started with nohup.
    for wrapper in ["env --default-signal=HUP", "nohup"] {
        let should_survive = wrapper == "nohup";
        let cluster = Cluster::new(1, FAST_REPAIR);
        let (node, temp_dir) = (&cluster.nodes[0], cluster.temp_dir());
        let (terminal, pid) = start_in_terminal(node, temp_dir, wrapper);
        drop(terminal);
        let expected = if should_survive { "SIGHUP" } else { "stopping" };
        wait_until(format!("the node logs {expected}"), WAIT_TIMEOUT, || {
            match fs::read_to_string(temp_dir.join("log")).unwrap() {
                log if log.contains(expected) => Ok(()),
                log => Err(log),
            }
        });
        if should_survive {
            node.api().put("a", "v");
            assert!(send_signal(pid, "TERM"));
        }
        wait_until("the node has exited", WAIT_TIMEOUT, || {
            if is_running(pid) { Err(pid.to_string()) } else { Ok(()) }
        });
    }
}
