//! Runs the commands of a page from top to bottom, and compares their output with the documented output.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::console::{Block, RunMode, Step, output_matches, parse_blocks};
use super::terminal::{Terminal, strip_end_markers};
use crate::support::PortBlock;

/// The addresses that pages use for their three nodes and up to two additional ones. Each node has an HTTP
/// address followed by a gossip address.
pub const DOCUMENTED_ADDRESSES: [&str; 10] = [
    "127.0.0.1:7710",
    "127.0.0.1:7711",
    "127.0.0.1:7720",
    "127.0.0.1:7721",
    "127.0.0.1:7730",
    "127.0.0.1:7731",
    "127.0.0.1:7740",
    "127.0.0.1:7741",
    "127.0.0.1:7750",
    "127.0.0.1:7751",
];

/// The name of the git configuration file in a page's working directory.
pub const GIT_CONFIG: &str = ".gitconfig";

/// The text that a terminal echoes for Ctrl-C.
pub const INTERRUPT: &str = "^C";

/// The time allowed for one command to finish, or for a background command to print its expected output.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs one page, translating between documented values and the values of this test run.
pub struct PageRunner<'a> {
    pub name: &'a str,
    pub dir: PathBuf,
    /// Pairs of documented and actual text. They are applied to commands, and applied in reverse to output.
    pub substitutions: Vec<(String, String)>,
    /// Pairs of documented and actual process IDs. They are applied only to commands, because the same number
    /// in output could mean something else.
    pids: Vec<(String, String)>,
    terminals: BTreeMap<String, Terminal>,
    failures: Vec<String>,
}

impl<'a> PageRunner<'a> {
    /// Creates a runner for nodes at the given addresses, in the order of [`DOCUMENTED_ADDRESSES`]. Free
    /// ports are used for the remaining addresses.
    pub fn new(name: &'a str, dir: &Path, addresses: &[SocketAddr], ports: &mut PortBlock) -> Self {
        let mut addresses = addresses.to_vec();
        addresses.resize_with(DOCUMENTED_ADDRESSES.len(), || ports.next_address());
        // In CI, the checkout may belong to another user, and git would refuse to read it.
        std::fs::write(dir.join(GIT_CONFIG), "[safe]\ndirectory = *\n").unwrap();
        // Hide curl's progress meter, as curl does when it writes to a terminal.
        std::fs::write(dir.join(".curlrc"), "no-progress-meter\n").unwrap();
        let substitutions = DOCUMENTED_ADDRESSES
            .iter()
            .zip(addresses)
            .map(|(documented, actual)| ((*documented).to_owned(), actual.to_string()));
        Self {
            name,
            dir: dir.to_owned(),
            substitutions: substitutions.collect(),
            pids: Vec::new(),
            terminals: BTreeMap::new(),
            failures: Vec::new(),
        }
    }

    /// Runs all blocks that are not skipped, and fails the test if any output differs from the page.
    #[track_caller]
    pub fn run(mut self, text: &str) {
        let blocks = parse_blocks(text);
        let mut step_count = 0;
        for block in blocks.iter().filter(|block| !matches!(block.mode, RunMode::Skip(_))) {
            step_count += block.steps.len();
            if !self.run_block(block) {
                break;
            }
        }
        assert!(step_count > 0, "{} has no command", self.name);
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }

    /// Runs one block. Returns `false` if a step timed out, in which case the rest of the page cannot run.
    fn run_block(&mut self, block: &Block) -> bool {
        let name = if let RunMode::Terminal(name) = &block.mode { name.as_str() } else { "" };
        if !self.terminals.contains_key(name) {
            let variables = [
                ("CURL_HOME", self.dir.display().to_string()),
                ("GIT_CONFIG_GLOBAL", self.dir.join(GIT_CONFIG).display().to_string()),
                ("MANGROVE_ENDPOINTS", format!("http://{}", self.substitutions[0].1)),
            ];
            self.terminals.insert(name.to_owned(), Terminal::open(&self.dir, &variables));
        }
        let (last, leading) = block.steps.split_last().unwrap();
        let no_retry = block.mode != RunMode::Retry;
        leading.iter().all(|step| self.run_step(name, step, no_retry))
            && if name.is_empty() {
                self.run_step(name, last, no_retry)
            } else {
                self.run_background_step(name, last)
            }
    }

    /// Runs a command to completion and records any mismatch. Returns `false` if the command did not finish
    /// in time.
    fn run_step(&mut self, terminal: &str, step: &Step, no_retry: bool) -> bool {
        let command = self.substitute(&step.command);
        let started_at = Instant::now();
        loop {
            let output = self.terminals.get_mut(terminal).unwrap().run(&command, STEP_TIMEOUT);
            let (finished, output) =
                (output.is_ok(), self.reverse_substitute(&output.unwrap_or_else(|output| output)));
            let is_match = finished && self.check_output(step, &output);
            if is_match || !finished || no_retry || started_at.elapsed() > STEP_TIMEOUT {
                if !is_match {
                    self.record_mismatch(step, &output, if finished { "" } else { " (still running)" });
                }
                return finished;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts, interrupts or continues a long-running command, and waits until its output matches the page.
    /// Returns `false` on timeout.
    fn run_background_step(&mut self, terminal: &str, step: &Step) -> bool {
        let command = self.substitute(&step.command);
        let shell = self.terminals.get_mut(terminal).unwrap();
        let is_interrupt = command.is_empty() && step.expected.first().is_some_and(|line| line == INTERRUPT);
        match command.as_str() {
            "" if is_interrupt => shell.interrupt(),
            "" => {}
            command => shell.send_command(command),
        }
        let started_at = Instant::now();
        loop {
            let (output, bytes) = self.terminals[terminal].unread_output();
            // The output may end with a marker if the command has finished.
            let output = strip_end_markers(&output);
            // Ignore output that was printed before the interrupt.
            let offset = if is_interrupt { output.find(INTERRUPT).unwrap_or_default() } else { 0 };
            let output = self.reverse_substitute(output[offset..].trim_start_matches('\n'));
            if self.check_output(step, &output) {
                self.terminals.get_mut(terminal).unwrap().consume(bytes);
                return true;
            }
            if started_at.elapsed() > STEP_TIMEOUT {
                self.record_mismatch(step, &output, &format!(" (in terminal {terminal})"));
                return false;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns whether the output matches the page, ignoring process IDs. Records the actual IDs for later
    /// commands.
    fn check_output(&mut self, step: &Step, output: &str) -> bool {
        let expected: Vec<String> = step.expected.iter().map(|line| mask_pid(line)).collect();
        if !output_matches(&expected, output) {
            return false;
        }
        for (prefix, documented) in step.expected.iter().filter_map(|line| split_pid(line)) {
            let actual = output.lines().filter_map(split_pid).find(|(line_prefix, _)| *line_prefix == prefix);
            self.pids.extend(actual.map(|(_, actual)| (documented.to_owned(), actual.to_owned())));
        }
        true
    }

    fn substitute(&self, command: &str) -> String {
        let replacements = self.substitutions.iter().chain(&self.pids);
        replacements
            .fold(command.to_owned(), |command, (documented, actual)| command.replace(documented, actual))
    }

    fn reverse_substitute(&self, output: &str) -> String {
        self.substitutions
            .iter()
            .fold(output.to_owned(), |output, (documented, actual)| output.replace(actual, documented))
    }

    fn record_mismatch(&mut self, step: &Step, output: &str, note: &str) {
        let (name, line, command, expected) = (self.name, step.line, &step.command, step.expected.join("\n"));
        self.failures.push(format!(
            "{name}:{line}: $ {command}\nactual output{note}:\n{output}\n\ndocumented output:\n{expected}\n"
        ));
    }
}

/// Splits a line that ends with ` pid N` into the preceding text and the number.
fn split_pid(line: &str) -> Option<(&str, &str)> {
    let (prefix, pid) = line.split_once(" pid ")?;
    (!pid.is_empty() && pid.bytes().all(|byte| byte.is_ascii_digit())).then_some((prefix, pid))
}

fn mask_pid(line: &str) -> String {
    split_pid(line).map_or_else(|| line.to_owned(), |(prefix, _)| format!("{prefix} pid ..."))
}

#[test]
fn parses_and_masks_pids() {
    assert_eq!(
        split_pid("n3  http://127.0.0.1:7730  pid 21672"),
        Some(("n3  http://127.0.0.1:7730 ", "21672"))
    );
    assert_eq!(mask_pid("n3  pid 21672"), "n3  pid ...");
    assert_eq!((split_pid("its pid is 7"), split_pid("a pid ")), (None, None));
}
