//! Runs the `mangrove` binary and sends signals to processes.

use std::io::Read;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use command::test_timeouts::{RESPONSE_VARIABLE, SUSPICION_VARIABLE};

use super::timing::STALL_TIMEOUT;

/// Returns a command for the `mangrove` binary that inherits no settings from the test's environment. The process,
/// and any node that it starts, waits for a stalled member for [`STALL_TIMEOUT`].
pub fn mangrove() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mangrove"));
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("MANGROVE_") || text == "RUST_LOG" {
            command.env_remove(&name);
        }
    }
    for variable in [RESPONSE_VARIABLE, SUSPICION_VARIABLE] {
        command.env(variable, STALL_TIMEOUT.as_secs().to_string());
    }
    command.env("NO_COLOR", "1").stdin(Stdio::null());
    command
}

/// The exit status and output of a finished process.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl CommandOutput {
    pub fn code(&self) -> Option<i32> {
        self.status.code()
    }

    pub fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Asserts that the process exited with `code`.
    #[track_caller]
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code(), Some(code), "stdout: {}\nstderr: {}", self.stdout_text(), self.stderr);
        self
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct ChildGuard(pub Child);

impl ChildGuard {
    #[track_caller]
    pub fn wait_exit(&mut self) -> ExitStatus {
        wait_for_exit(&mut self.0, super::WAIT_TIMEOUT).expect("the process did not exit")
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command to completion. If it exceeds `timeout`, this function kills it and panics.
#[track_caller]
pub fn run(command: &mut Command, timeout: Duration) -> CommandOutput {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let stdout = read_all(child.stdout.take().unwrap());
    let stderr = read_all(child.stderr.take().unwrap());
    let status = wait_for_exit(&mut child, timeout);
    if status.is_none() {
        let _ = child.kill();
        let _ = child.wait();
    }
    let (stdout, stderr) = (stdout.join().unwrap(), stderr.join().unwrap());
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    let Some(status) = status else {
        let stdout_text = String::from_utf8_lossy(&stdout).into_owned();
        panic!("{command:?} did not exit within {timeout:?}\nstdout: {stdout_text}\nstderr: {stderr}");
    };
    CommandOutput { status, stdout, stderr }
}

/// Waits for a process to exit. Returns `None` if it is still running after `timeout`.
pub fn wait_for_exit(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let started_at = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(status);
        }
        if started_at.elapsed() >= timeout {
            return None;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn read_all(mut reader: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = reader.read_to_end(&mut bytes);
        bytes
    })
}

/// Sends a signal such as `TERM`, `STOP` or `CONT`. Returns whether the process exists.
pub fn send_signal(pid: u32, name: &str) -> bool {
    // This uses the shell builtin, because a `kill` binary may not be installed.
    let status =
        Command::new("sh").arg("-c").arg(format!("kill -{name} {pid}")).stderr(Stdio::null()).status();
    status.unwrap().success()
}

/// Returns whether the process exists and has not exited.
pub fn is_running(pid: u32) -> bool {
    if !send_signal(pid, "0") {
        return false;
    }
    // A zombie process still accepts signals, so its state must be checked as well.
    let ps_output = Command::new("ps").args(["-o", "stat=", "-p", &pid.to_string()]).output();
    match ps_output {
        Ok(ps_output) if ps_output.status.success() => {
            !String::from_utf8_lossy(&ps_output.stdout).trim().starts_with('Z')
        }
        _ => true,
    }
}
