//! Runs one node as a child process.
//!
//! Each child has its own process group, so Ctrl-C reaches only the parent, which decides how to stop the
//! nodes.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc::Sender;
use tokio_util::sync::CancellationToken;

use super::logs::LogTail;

/// The command that starts a node. Both constructors ensure that the node does not outlive its parent.
#[derive(Debug)]
pub struct NodeCommand {
    command: Command,
    stop_method: StopMethod,
}

#[derive(Debug, Clone, Copy)]
enum StopMethod {
    CloseStdin,
    Sigterm,
}

impl NodeCommand {
    /// Builds the command for `mangrove serve`, which stops gracefully when its stdin closes. Stdin is a pipe
    /// from the parent, so the node also stops if the parent is killed.
    pub fn mangrove(program: &Path, arguments: &[OsString]) -> Self {
        let mut command = Command::new(program);
        command.args(arguments).arg("--stop-with-stdin").stdin(Stdio::piped());
        // By default, a node waits for a busy port or data directory to become free. Here the ports have just
        // been checked and a user is waiting, so the node should fail immediately.
        command.env("MANGROVE_START_WAIT", "0s");
        Self { command, stop_method: StopMethod::CloseStdin }
    }

    /// Builds the command for a server other than Mangrove, from the program and arguments of `server`. The
    /// server must stop gracefully on SIGTERM. On Linux, the `setpriv` wrapper makes the kernel kill the
    /// server when the spawning thread exits, even if the parent crashes.
    pub fn server(server: &std::process::Command) -> Self {
        let mut command = if cfg!(target_os = "linux") {
            let mut wrapper = Command::new("setpriv");
            wrapper.args(["--pdeathsig", "KILL"]).arg(server.get_program());
            wrapper
        } else {
            Command::new(server.get_program())
        };
        command.args(server.get_args()).stdin(Stdio::null());
        Self { command, stop_method: StopMethod::Sigterm }
    }

    /// Keeps the child from inheriting the environment variables in `names`. A variable that this command
    /// sets explicitly keeps its value.
    pub(super) fn remove_inherited_env_vars(&mut self, names: &[OsString]) {
        for name in names {
            if !self.command.as_std().get_envs().any(|(explicit_name, _)| explicit_name == name) {
                self.command.env_remove(name);
            }
        }
    }
}

/// A notification that a node has exited.
#[derive(Debug)]
pub struct NodeExit {
    /// The index of the node in its cluster.
    pub index: usize,
    pub status: io::Result<ExitStatus>,
}

/// A handle to the process of a node.
#[derive(Debug)]
pub(super) struct ChildNode {
    pub(super) pid: u32,
    /// A reader for the lines that the node has logged since it started.
    pub(super) log: LogTail,
    /// Whether the cluster has received the `NodeExit` of this process.
    pub(super) has_exited: bool,
    stop_method: StopMethod,
    stdin: Option<ChildStdin>,
    kill_signal: CancellationToken,
}

impl ChildNode {
    /// Starts the process, which appends its output to `log_path`. When the process exits, a `NodeExit` is
    /// sent to `exit_sender`.
    pub(super) fn start(
        command: NodeCommand,
        log_path: &Path,
        index: usize,
        exit_sender: Sender<NodeExit>,
    ) -> io::Result<Self> {
        let NodeCommand { mut command, stop_method } = command;
        let log_file = OpenOptions::new().create(true).append(true).open(log_path)?;
        let log = LogTail::open_at_end(log_path)?;
        command.stdout(log_file.try_clone()?).stderr(log_file).process_group(0).kill_on_drop(true);
        let mut child = command.spawn()?;
        let stdin = child.stdin.take();
        let pid = child.id().ok_or_else(|| io::Error::other("the process has no ID"))?;
        let kill_signal = CancellationToken::new();
        tokio::spawn(wait_for_exit(child, index, kill_signal.clone(), exit_sender));
        Ok(Self { pid, log, has_exited: false, stop_method, stdin, kill_signal })
    }

    /// Requests a graceful stop. Errors are ignored, because the caller times out if the node keeps running.
    pub(super) async fn request_stop(&mut self) {
        match self.stop_method {
            StopMethod::CloseStdin => self.stdin = None,
            StopMethod::Sigterm => _ = Command::new("kill").arg(self.pid.to_string()).status().await,
        }
    }

    pub(super) fn kill(&self) {
        self.kill_signal.cancel();
    }
}

async fn wait_for_exit(
    mut child: Child,
    index: usize,
    kill_signal: CancellationToken,
    exit_sender: Sender<NodeExit>,
) {
    let status = tokio::select! {
        status = child.wait() => status,
        () = kill_signal.cancelled() => {
            // The process may have just exited. `wait` returns its status in either case.
            let _ = child.start_kill();
            child.wait().await
        }
    };
    let _ = exit_sender.send(NodeExit { index, status }).await;
}

/// Describes how a process exited, as a phrase that follows "has", such as "exited with code 1".
pub fn describe_exit(status: &io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    let Ok(status) = status else { return "exited".to_owned() };
    match (status.signal(), status.code()) {
        (Some(9), _) => "been killed (signal 9)".to_owned(),
        (Some(signal), _) => format!("been terminated by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}
