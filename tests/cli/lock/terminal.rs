//! Tests `mangrove lock` in an interactive shell.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use super::{wait_line, wait_renewals};
use crate::support::{ChildGuard, Cluster, WAIT_TIMEOUT, mangrove, wait_until};

const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

/// A shell in which `$LOCK` runs a command under the lock `job`.
struct Terminal(ChildGuard);

impl Terminal {
    fn open(cluster: &Cluster) -> Option<Self> {
        let program = mangrove().get_program().to_str().unwrap().to_owned();
        let mut script = Command::new("script");
        // The tests may have been started with SIGINT ignored.
        script.args(["-qec", "exec env --default-signal bash --norc +o history -i", "/dev/null"]);
        script.env("LOCK", format!("{program} lock job --ttl=10s --")).env("SHELL", "/bin/sh");
        script.env("MANGROVE_ENDPOINTS", cluster.nodes[0].url()).current_dir(cluster.temp_dir());
        let Ok(child) = script.stdin(Stdio::piped()).stdout(Stdio::null()).spawn() else {
            println!("SKIPPED: script is not installed");
            return None;
        };
        Some(Self(ChildGuard(child)))
    }

    fn send(&mut self, text: &str) {
        self.0.0.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }
}

#[test]
fn command_in_a_pipeline_and_then_its_caller_read_from_the_terminal() {
    let cluster = Cluster::start(1, &[]);
    let Some(mut terminal) = Terminal::open(&cluster) else { return };
    terminal.send("$LOCK sh -c 'echo >asked; read a; echo $a' | tee command; read b; echo $b >caller\n");
    wait_line(&cluster, "asked");
    terminal.send("one\ntwo\n");
    assert_eq!([wait_line(&cluster, "command"), wait_line(&cluster, "caller")], ["one", "two"]);
}

#[test]
fn ctrl_c_reaches_the_command_and_stops_the_calling_script() {
    let handles_it = "trap 'echo >>interrupted; exit 0' INT; echo >started; while true; do sleep 0.1; done";
    // `timeout` leaves the terminal's process group.
    for wrapper in ["", "timeout 1h"] {
        let cluster = Cluster::start(1, &[]);
        let Some(mut terminal) = Terminal::open(&cluster) else { return };
        fs::write(cluster.temp_dir().join("migrate"), handles_it).unwrap();
        fs::write(cluster.temp_dir().join("deploy"), format!("$LOCK {wrapper} sh migrate\necho >deployed"))
            .unwrap();
        terminal.send("bash deploy\n");
        wait_line(&cluster, "started");
        terminal.send(CTRL_C);
        wait_line(&cluster, "interrupted");
        terminal.send("echo $? >code\n");
        assert_eq!(wait_line(&cluster, "code"), "130");
        assert!(!cluster.temp_dir().join("deployed").exists());
        assert_eq!(cluster.api(0).get_text("job"), None);
    }
}

#[test]
fn background_job_that_prompts_at_once_keeps_its_lock() {
    let cluster = Cluster::start(1, &[]);
    let Some(mut terminal) = Terminal::open(&cluster) else { return };
    terminal.send("$LOCK sh -c 'read a; echo $a >answer' &\n");
    wait_renewals(&cluster, 0);
    terminal.send("fg; echo $? >code\nyes\n");
    assert_eq!([wait_line(&cluster, "answer"), wait_line(&cluster, "code")], ["yes", "0"]);
}

#[test]
fn suspended_job_keeps_its_lock_until_it_is_resumed() {
    let cluster = Cluster::start(1, &[]);
    let Some(mut terminal) = Terminal::open(&cluster) else { return };
    // A shell that is suspended while it starts a child can hang, so this one only waits for input.
    terminal.send("$LOCK sh -c 'echo $$ >holder; read a; echo $a >answer'\n");
    let pid = wait_line(&cluster, "holder");
    terminal.send(CTRL_Z);
    wait_until("the command is suspended", WAIT_TIMEOUT, || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        if status.contains("T (stopped)") { Ok(()) } else { Err(status) }
    });
    terminal.send("echo >prompt\n");
    wait_line(&cluster, "prompt");
    wait_renewals(&cluster, 0);
    terminal.send("fg; echo $? >code\nyes\n");
    assert_eq!([wait_line(&cluster, "answer"), wait_line(&cluster, "code")], ["yes", "0"]);
}
