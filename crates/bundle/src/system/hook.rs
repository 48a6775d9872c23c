//! Runs a command of the user. Names reach it only as variables, and never as part of its text.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use command::output::sanitize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;
use tokio::time::timeout;

use crate::record::RevisionId;

/// This script leads the command's process group, and kills it if its input closes without a line. That happens at the
/// timeout and also if this process is killed, so a leftover reload cannot race with the next run's.
const GUARD_SCRIPT: &str = "read -r line || kill -s KILL 0";
/// The shell enters the directory itself, because `spawn` would block the agent's only thread while a mount hangs.
const LAUNCH_SCRIPT: &str = r#"cd -P -- "$1" && exec /bin/sh -c "$2""#;
const OUTPUT_BYTES_MAX: usize = 2_048;
/// How long the output of a command may take to end. A daemon that it has started keeps the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);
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
        let problem = match timeout(self.timeout, self.execute(&mut output)).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => format!("failed ({status})"),
            Ok(Err(error)) => format!("cannot be run: {error}"),
            Err(_) => format!("timed out after {:?}", self.timeout),
        };
        let output = anstream::adapter::strip_str(&String::from_utf8_lossy(&output)).to_string();
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let separator = if output.is_empty() { "" } else { ": " };
        Err(sanitize(&format!("the {} {problem}{separator}{output}", self.label)))
    }

    async fn execute(&self, output: &mut Vec<u8>) -> io::Result<ExitStatus> {
        let mut guard = shell(GUARD_SCRIPT).env_clear().stdin(Stdio::piped()).process_group(0).spawn()?;
        let (group, mut guard_input) = guard.id().zip(guard.stdin.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let (reader, writer) = io::pipe()?;
        let mut child = shell(LAUNCH_SCRIPT)
            .arg("sh")
            .arg(self.directory)
            .arg(self.script)
            .env("BUNDLE_NAME", self.bundle)
            .env("BUNDLE_REVISION", self.id.to_string())
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(group.cast_signed())
            .spawn()?;
        let mut reader = Receiver::from_owned_fd(reader.into())?;
        let status = tokio::select! {
            status = child.wait() => status?,
            () = read_tail(&mut reader, output) => child.wait().await?,
        };
        let _ = guard_input.write_all(b"\n").await;
        let _ = guard.wait().await;
        if timeout(OUTPUT_TIMEOUT, read_tail(&mut reader, output)).await.is_err() {
            // A closed pipe would kill a daemon that writes to it, so the reader must outlive this process.
            shell("exec cat >/dev/null 2>&1").stdin(reader.into_blocking_fd()?).process_group(0).spawn()?;
        }
        Ok(status)
    }
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(script);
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
