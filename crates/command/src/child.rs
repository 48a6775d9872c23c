//! A node as a child process.
//!
//! A child is in a process group of its own, so that Ctrl-C reaches the command alone, which then stops the nodes
//! in order. It is asked to stop by the end of its stdin: that also happens when the command itself is killed, so no
//! node outlives it.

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

/// A node that has ended.
#[derive(Debug)]
pub struct NodeExit {
    /// The number that it was started with.
    pub index: usize,
    /// How.
    pub status: std::io::Result<ExitStatus>,
}

/// A node that was started.
#[derive(Debug)]
pub struct ChildNode {
    /// What it was started with.
    pub plan: NodePlan,
    /// Its process.
    pub pid: u32,
    /// What it logs from its start on.
    pub log: LogTail,
    /// Whether its end was seen; whoever has the node says so here.
    pub has_exited: bool,
    /// Closed to ask the node to stop.
    stdin: Option<ChildStdin>,
    kill: CancellationToken,
}

impl ChildNode {
    /// Starts the node, without the variables `unset` in its environment; its end will be told to `ends`.
    pub fn start(
        program: &Path,
        plan: NodePlan,
        index: usize,
        exit_sender: UnboundedSender<NodeExit>,
        unset_variables: &[impl AsRef<OsStr>],
    ) -> Result<Self, CliError> {
        let start_error =
            |error: std::io::Error| CliError::Failed(format!("{} cannot be started: {error}", plan.name));
        let log_file =
            OpenOptions::new().create(true).append(true).open(&plan.log_path).map_err(start_error)?;
        let log_tail = LogTail::open_at_end(&plan.log_path).map_err(start_error)?;
        let mut command = Command::new(program);
        for variable in unset_variables {
            command.env_remove(variable);
        }
        // Its ports were free a moment ago, and somebody looks on: what is in the way is told at once.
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

    /// Asks the node to stop cleanly.
    pub fn stop(&mut self) {
        self.stdin = None;
    }

    /// Ends the node at once.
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
            // It may have ended by itself just now; the wait tells either way.
            let _ = child.start_kill();
            child.wait().await
        }
    };
    let _ = exit_sender.send(NodeExit { index, status });
}

/// How a process ended.
pub fn describe_exit(status: &std::io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    let Ok(status) = status else { return "ended".to_owned() };
    match (status.signal(), status.code()) {
        (Some(9), _) => "been killed (signal 9)".to_owned(),
        (Some(signal), _) => format!("ended by signal {signal}"),
        (None, Some(code)) => format!("ended with exit code {code}"),
        (None, None) => "ended".to_owned(),
    }
}

// What a node is started with.

/// One node as it will be started.
#[derive(Debug, Clone)]
pub struct NodePlan {
    /// Its name.
    pub name: String,
    /// Where its HTTP API will be.
    pub http: SocketAddr,
    /// Where others will reach it.
    pub gossip: SocketAddr,
    /// The folder for its data.
    pub data_dir: PathBuf,
    /// Where its log lines go.
    pub log_path: PathBuf,
    /// The arguments behind the program's name.
    pub arguments: Vec<OsString>,
}

impl NodePlan {
    /// The command that starts the node again, ready for a shell in any folder.
    pub fn shell_command(&self, program: &Path) -> String {
        let words =
            std::iter::once(program.as_os_str()).chain(self.arguments.iter().map(OsString::as_os_str));
        words.map(shell_quote).collect::<Vec<_>>().join(" ")
    }
}

/// The word as a POSIX shell takes it.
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
