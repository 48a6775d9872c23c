//! Runs a command of the user. Names reach it only as variables, and never as part of its text.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use command::job::{SUPERVISE_COMMAND, Supervisor};
use command::output::sanitize;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::record::RevisionId;

/// The shell enters the directory itself, because `spawn` would block the agent's only thread while a mount hangs.
const LAUNCH_SCRIPT: &str = r#"cd -P -- "$1" && exec /bin/sh -c "$2""#;
const OUTPUT_BYTES_MAX: usize = 2_048;
/// How long the output of a command may take to end. A daemon that it has started keeps the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the processes of a command may take to die. One that waits for a hung disk takes longer, but runs no more code.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const SECRET_VARIABLE_PREFIXES: [&str; 3] = ["MANGROVE_TOKEN", "MANGROVE_SECRET", "MANGROVE_FOLLOW_TOKEN"];

pub struct HookCommand<'a> {
    /// The command's name in errors.
    pub label: &'a str,
    pub script: &'a str,
    pub bundle: &'a str,
    pub id: RevisionId,
    pub directory: &'a Path,
    pub timeout: Duration,
}

impl HookCommand<'_> {
    pub async fn run(&self) -> Result<(), String> {
        let mut output = Vec::new();
        let problem = match self.execute(&mut output).await {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(Some(status)) => format!("failed ({status})"),
            Ok(None) => format!("timed out after {:?}", self.timeout),
            Err(error) => format!("cannot be run: {error}"),
        };
        let output = anstream::adapter::strip_str(&String::from_utf8_lossy(&output)).to_string();
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let separator = if output.is_empty() { "" } else { ": " };
        Err(sanitize(&format!("the {} {problem}{separator}{output}", self.label)))
    }

    /// Returns `None` after a timeout. The supervisor then kills all processes of the command, as it does if the agent is
    /// killed, so a leftover reload cannot race with the next one.
    async fn execute(&self, output: &mut Vec<u8>) -> io::Result<Option<ExitStatus>> {
        let (reader, writer) = io::pipe()?;
        let (supervisor, mut child) = self.start(writer)?;
        let mut reader = Receiver::from_owned_fd(reader.into())?;
        let exit = async {
            tokio::select! {
                status = child.wait() => status,
                () = read_tail(&mut reader, output) => child.wait().await,
            }
        };
        let Ok(status) = timeout(self.timeout, exit).await else {
            drop(supervisor);
            let _ = timeout(KILL_TIMEOUT, child.wait()).await;
            return Ok(None);
        };
        if timeout(OUTPUT_TIMEOUT, read_tail(&mut reader, output)).await.is_err() {
            // A closed pipe would kill a daemon that writes to it, so the reader must outlive this process.
            without_secrets(Command::new("/bin/sh"))
                .args(["-c", "exec cat >/dev/null 2>&1"])
                .stdin(reader.into_blocking_fd()?)
                .process_group(0)
                .spawn()?;
        }
        status.map(Some)
    }

    fn start(&self, output: io::PipeWriter) -> io::Result<(Supervisor, Child)> {
        let (mut supervisor, command) = Supervisor::command(SUPERVISE_COMMAND)?;
        let child = without_secrets(command.into())
            .env("BUNDLE_NAME", self.bundle)
            .env("BUNDLE_REVISION", self.id.to_string())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        let mut words = Vec::from(["/bin/sh", "-c", LAUNCH_SCRIPT, "sh"].map(OsString::from));
        words.extend([self.directory.into(), self.script.into()]);
        supervisor.send_task(File::open("/dev/null")?.as_fd(), &words)?;
        Ok((supervisor, child))
    }
}

fn without_secrets(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        if SECRET_VARIABLE_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

async fn read_tail(reader: &mut Receiver, output: &mut Vec<u8>) {
    while let Ok(1..) = reader.read_buf(output).await {
        output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}
