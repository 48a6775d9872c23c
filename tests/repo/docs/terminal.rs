//! Simulates a reader's terminal with a bash process that runs one command at a time.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{mangrove, wait_for_exit};

/// The marker printed after each command's output. It is followed by the command's sequence number.
const END_MARKER: &str = "\n---ended ";

/// Reads and runs NUL-terminated commands. Their stdin is `/dev/null`, so that they cannot consume later
/// commands, and aliases work as in an interactive shell. The trap makes the shell wait for its running
/// command when the process group is signalled.
const SHELL_SCRIPT: &str = r#"
exec 3<&0 </dev/null 2>&1
shopt -s expand_aliases
trap : TERM INT
for ((number = 1; ; number++)); do
  IFS= read -r -d '' -u 3 command || exit
  eval "$command"
  printf '\n---ended %s\n' $number
done"#;

/// The time that processes have to exit after the terminal is closed, before they are killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A shell in its own process group. The whole group is terminated on drop.
#[derive(Debug)]
pub struct Terminal {
    shell: Child,
    stdin: Option<ChildStdin>,
    output: Arc<Mutex<Vec<u8>>>,
    /// The number of commands sent so far.
    command_count: usize,
    /// The number of output bytes that have been consumed.
    read_offset: usize,
}

impl Terminal {
    /// Opens a terminal in `dir`, with the `mangrove` binary under test first on the `PATH`.
    pub fn open(dir: &Path, variables: &[(&str, String)]) -> Self {
        let mangrove_command = mangrove();
        let bin_dir = Path::new(mangrove_command.get_program()).parent().unwrap().to_owned();
        let path = std::env::var_os("PATH").unwrap();
        let path = std::env::join_paths([bin_dir].into_iter().chain(std::env::split_paths(&path))).unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-c", SHELL_SCRIPT]).current_dir(dir).env("PATH", path).process_group(0);
        // Keep the developer's own Mangrove settings out of the shell's environment.
        mangrove_command.get_envs().for_each(|(name, value)| match value {
            Some(value) => drop(bash.env(name, value)),
            None => drop(bash.env_remove(name)),
        });
        bash.envs(variables.iter().map(|(name, value)| (name, value)));
        let mut shell =
            bash.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (mut stdout, output) = (shell.stdout.take().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let shared_output = Arc::clone(&output);
        thread::spawn(move || {
            let mut chunk = [0; 1 << 14];
            while let Ok(length @ 1..) = stdout.read(&mut chunk) {
                shared_output.lock().unwrap().extend_from_slice(&chunk[..length]);
            }
        });
        Self { stdin: shell.stdin.take(), shell, output, command_count: 0, read_offset: 0 }
    }

    /// Sends a command without waiting for it to finish.
    pub fn send_command(&mut self, command: &str) {
        self.command_count += 1;
        self.stdin.as_mut().unwrap().write_all(format!("{command}\0").as_bytes()).unwrap();
    }

    /// Runs a command and returns its output. Returns `Err` with the output so far if the command is still
    /// running after `timeout`.
    pub fn run(&mut self, command: &str, timeout: Duration) -> Result<String, String> {
        self.send_command(command);
        let (started_at, end_marker) = (Instant::now(), format!("{END_MARKER}{}\n", self.command_count));
        loop {
            let (text, bytes) = self.unread_output();
            if text.contains(&end_marker) {
                self.consume(bytes);
                return Ok(strip_end_markers(&text));
            }
            if started_at.elapsed() > timeout {
                return Err(strip_end_markers(&text));
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the output that has not been consumed, and its length in bytes.
    pub fn unread_output(&self) -> (String, usize) {
        let output = self.output.lock().unwrap();
        let unread = &output[self.read_offset..];
        (String::from_utf8_lossy(unread).into_owned(), unread.len())
    }

    /// Marks the next `bytes` bytes of output as consumed.
    pub fn consume(&mut self, bytes: usize) {
        self.read_offset += bytes;
    }

    /// Simulates Ctrl-C, including the `^C` that a terminal echoes.
    pub fn interrupt(&mut self) {
        self.output.lock().unwrap().extend_from_slice(b"^C\n");
        self.signal("INT");
    }

    /// Sends a signal to the terminal's process group.
    fn signal(&self, name: &str) {
        // Use the shell builtin, because a `kill` binary may not be installed.
        let command = format!("kill -s {name} -- -{}", self.shell.id());
        let _ = Command::new("bash").args(["-c", &command]).stderr(Stdio::null()).status();
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.stdin = None;
        self.signal("TERM");
        if wait_for_exit(&mut self.shell, EXIT_TIMEOUT).is_none() {
            self.signal("KILL");
            let _ = self.shell.wait();
        }
    }
}

/// Removes the end markers from the output.
pub fn strip_end_markers(text: &str) -> String {
    let mut parts = text.split(END_MARKER);
    let mut stripped = parts.next().unwrap_or_default().to_owned();
    parts.filter_map(|part| part.split_once('\n')).for_each(|(_, rest)| stripped.push_str(rest));
    stripped
}
