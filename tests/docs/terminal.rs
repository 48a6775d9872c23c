//! A terminal as a page's reader has it open: a shell that takes one command after the other.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{mangrove, wait_for_exit};

/// Printed behind what each command says, with its number in this terminal.
const END_MARKER: &str = "\n---ended ";

/// Takes commands that each end with a NUL. They read nothing of what comes after them, and know aliases, as at a prompt.
/// The traps let the shell wait for what it runs when all are told to end.
const SHELL_SCRIPT: &str = r#"
exec 3<&0 </dev/null 2>&1
shopt -s expand_aliases
trap : TERM INT
for ((number = 1; ; number++)); do
  IFS= read -r -d '' -u 3 command || exit
  eval "$command"
  printf '\n---ended %s\n' $number
done"#;

/// What is started in a terminal ends within this when the terminal is closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A shell, and all that it has started.
#[derive(Debug)]
pub struct Terminal {
    shell: Child,
    stdin: Option<ChildStdin>,
    output: Arc<Mutex<Vec<u8>>>,
    /// How many commands were typed.
    command_count: usize,
    /// Up to where of what was printed somebody has looked.
    read_offset: usize,
}

impl Terminal {
    /// Opens one in a folder. The `mangrove` of this test is the first that it finds.
    pub fn open(dir: &Path, variables: &[(&str, String)]) -> Self {
        let mangrove_command = mangrove();
        let bin_dir = Path::new(mangrove_command.get_program()).parent().unwrap().to_owned();
        let path = std::env::var_os("PATH").unwrap();
        let path = std::env::join_paths([bin_dir].into_iter().chain(std::env::split_paths(&path))).unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-c", SHELL_SCRIPT]).current_dir(dir).env("PATH", path).process_group(0);
        // The settings of whoever runs the test are not those of the page's reader.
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

    /// Types a command, and waits for nothing.
    pub fn send_command(&mut self, command: &str) {
        self.command_count += 1;
        self.stdin.as_mut().unwrap().write_all(format!("{command}\0").as_bytes()).unwrap();
    }

    /// Runs a command to its end, and gives back what it said; `Err` with that where it still runs after `within`.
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

    /// What was printed that nobody has looked at, and how many bytes that is.
    pub fn unread_output(&self) -> (String, usize) {
        let output = self.output.lock().unwrap();
        let unread = &output[self.read_offset..];
        (String::from_utf8_lossy(unread).into_owned(), unread.len())
    }

    /// So many bytes more have been looked at.
    pub fn consume(&mut self, bytes: usize) {
        self.read_offset += bytes;
    }

    /// Ctrl-C, which a terminal shows as `^C`.
    pub fn interrupt(&mut self) {
        self.output.lock().unwrap().extend_from_slice(b"^C\n");
        self.signal("INT");
    }

    /// To all that belongs to the terminal.
    fn signal(&self, name: &str) {
        // The shell's own kill: there need be no program of that name.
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

/// What commands said, without the marks between.
pub fn strip_end_markers(text: &str) -> String {
    let mut parts = text.split(END_MARKER);
    let mut stripped = parts.next().unwrap_or_default().to_owned();
    parts.filter_map(|part| part.split_once('\n')).for_each(|(_, rest)| stripped.push_str(rest));
    stripped
}
