//! Runs a node as a child process.
//!
//! Each child has its own process group, so Ctrl-C reaches only the parent, which then stops the nodes
//! gracefully. The parent requests a stop by closing the child's stdin. The pipe also closes if the parent is
//! killed, so no node outlives its parent.

use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc::UnboundedSender;
use tokio_util::sync::CancellationToken;

use super::error::CliError;
use super::logs::LogTail;

/// A notification that a child node has exited.
#[derive(Debug)]
pub struct NodeExit {
    /// The index that was passed to `ChildNode::start`.
    pub index: usize,
    /// The result of waiting for the process.
    pub status: std::io::Result<ExitStatus>,
}

/// A handle to a node that runs as a child process.
#[derive(Debug)]
pub struct ChildNode {
    /// The configuration that the node was started with.
    pub plan: NodePlan,
    /// The process ID.
    pub pid: u32,
    /// A reader for the lines that the node has logged since it started.
    pub log: LogTail,
    /// Whether the process has exited. The owner sets this when it receives the `NodeExit`.
    pub has_exited: bool,
    /// Dropping this pipe requests a graceful stop.
    stdin: Option<ChildStdin>,
    kill: CancellationToken,
}

impl ChildNode {
    /// Starts the node with `unset_variables` removed from its environment. A `NodeExit` is sent to
    /// `exit_sender` when the process exits.
    pub fn start(
        program: &Path,
        plan: NodePlan,
        index: usize,
        exit_sender: UnboundedSender<NodeExit>,
        unset_variables: &[impl AsRef<OsStr>],
    ) -> Result<Self, CliError> {
        let start_error =
            |error: std::io::Error| CliError::Failed(format!("cannot start {}: {error}", plan.name));
        let log_file =
            OpenOptions::new().create(true).append(true).open(&plan.log_path).map_err(start_error)?;
        let log_tail = LogTail::open_at_end(&plan.log_path).map_err(start_error)?;
        let mut command = Command::new(program);
        for variable in unset_variables {
            command.env_remove(variable);
        }
        // The caller has just checked the ports and a user is waiting, so the node should fail immediately if
        // a resource is busy.
        command.env("MANGROVE_START_WAIT", "0s");
        let mut child = command
            .args(&plan.arguments)
            .arg("--stop-with-stdin")
            .stdin(Stdio::piped())
            .stdout(log_file.try_clone().map_err(start_error)?)
            .stderr(log_file)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(start_error)?;
        let stdin = child.stdin.take();
        let pid = child.id().unwrap_or_default();
        let kill = CancellationToken::new();
        tokio::spawn(wait_for_exit(child, index, kill.clone(), exit_sender));
        Ok(Self { plan, pid, log: log_tail, has_exited: false, stdin, kill })
    }

    /// Requests a graceful stop.
    pub fn stop(&mut self) {
        self.stdin = None;
    }

    /// Kills the process.
    pub fn kill(&self) {
        self.kill.cancel();
    }
}

async fn wait_for_exit(
    mut child: Child,
    index: usize,
    kill: CancellationToken,
    exit_sender: UnboundedSender<NodeExit>,
) {
    let status = tokio::select! {
        status = child.wait() => status,
        () = kill.cancelled() => {
            // The process may have just exited. `wait` returns its status in either case.
            let _ = child.start_kill();
            child.wait().await
        }
    };
    let _ = exit_sender.send(NodeExit { index, status });
}

/// Describes how a process exited, as a phrase that follows "has", such as "exited with code 1".
pub fn describe_exit(status: &std::io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    let Ok(status) = status else { return "exited".to_owned() };
    match (status.signal(), status.code()) {
        (Some(9), _) => "been killed (signal 9)".to_owned(),
        (Some(signal), _) => format!("been terminated by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}

/// The name, addresses, paths and command line of a child node.
#[derive(Debug, Clone)]
pub struct NodePlan {
    /// The node name.
    pub name: String,
    /// The address of the HTTP API.
    pub http: SocketAddr,
    /// The address that peers connect to.
    pub gossip: SocketAddr,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The file that receives the node's stdout and stderr.
    pub log_path: PathBuf,
    /// The command-line arguments, without the program name.
    pub arguments: Vec<OsString>,
}

impl NodePlan {
    /// Returns a shell command that restarts the node.
    pub fn shell_command(&self, program: &Path) -> String {
        let words =
            std::iter::once(program.as_os_str()).chain(self.arguments.iter().map(OsString::as_os_str));
        words.map(shell_quote).collect::<Vec<_>>().join(" ")
    }
}

/// Quotes `word` for a POSIX shell, if necessary.
fn shell_quote(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:,=@%+".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_safe) {
        return word.into_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_words_that_shell_would_split() {
        assert_eq!(shell_quote(OsStr::new("a-b/c.d")), "a-b/c.d");
        assert_eq!(shell_quote(OsStr::new("it's")), r"'it'\''s'");
        assert_eq!(shell_quote(OsStr::new("")), "''");
    }
}
