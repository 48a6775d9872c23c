//! Runs an engine in a child process whose disk is full, stalled or traced.
//!
//! The child is this test binary, started again with the `disk.c` shim preloaded. This needs no privileges
//! and no tools except the C compiler, which the build already requires.

pub mod replay;

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::thread::ScopedJoinHandle;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{Batch, Engine, EngineKind, EngineOptions, Space};

/// The file in the base directory that activates the fault of `ChildProcess::with_fault`.
pub const FAULT_FILE: &str = "fault";
// These environment variables configure the child process.
const DIR_VAR: &str = "ENGINE_TEST_DIR";
const ENGINE_VAR: &str = "ENGINE_TEST_ENGINE";
const WRITES_VAR: &str = "ENGINE_TEST_WRITES";
/// If this variable is set, the child continues to write during flushes.
const BACKGROUND_FLUSH_VAR: &str = "ENGINE_TEST_BACKGROUND_FLUSH";
const KEY_COUNT: u64 = 61;
/// The upper bound for the random number of bytes that triggers the next flush.
const UNFLUSHED_BYTES_MAX: usize = 14 << 20;

pub struct ChildProcess {
    command: Command,
}

impl ChildProcess {
    /// Prepares a child that opens the engine in `base_dir/engine`, performs the next `write_count` writes
    /// after the last stored one, and exits. After each flush, it prints the number of the last durable
    /// write.
    pub fn new(kind: EngineKind, base_dir: &Path, write_count: u64) -> ChildProcess {
        let mut child = ChildProcess::for_test("disk::child", kind, base_dir);
        child.command.env(WRITES_VAR, write_count.to_string());
        child
    }

    /// Prepares a child that runs the test function named `test`.
    pub fn for_test(test: &str, kind: EngineKind, base_dir: &Path) -> ChildProcess {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test, "--nocapture", "--test-threads=1"]);
        command
            .env(DIR_VAR, base_dir)
            .env(ENGINE_VAR, kind.name())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        ChildProcess { command }
    }

    /// Prepares a child that runs `test`. The `disk.c` fault named by `fault_var` is active while
    /// `FAULT_FILE` exists in `base_dir`.
    pub fn with_fault(fault_var: &str, test: &str, kind: EngineKind, base_dir: &Path) -> ChildProcess {
        let mut child = ChildProcess::for_test(test, kind, base_dir);
        child.preload_shim(base_dir).command.env(fault_var, base_dir.join(FAULT_FILE));
        child
    }

    /// Limits the child's free disk space to `bytes`.
    pub fn with_free_space(mut self, base_dir: &Path, bytes: u64) -> ChildProcess {
        self.preload_shim(base_dir).command.env("DISK_FREE_BYTES", bytes.to_string());
        // The child is expected to panic, and a backtrace is slow to print.
        self.command.env("RUST_BACKTRACE", "0");
        self
    }

    /// Kills the child at the file change with this zero-based index.
    pub fn killed_at(mut self, base_dir: &Path, change_index: u32) -> ChildProcess {
        self.preload_shim(base_dir).command.env("DISK_KILL_AT", change_index.to_string());
        self
    }

    /// Traces the child's file operations to `trace_path`, and makes it continue to write during flushes.
    pub fn with_trace(mut self, base_dir: &Path, trace_path: &Path) -> ChildProcess {
        self.preload_shim(base_dir).command.env("DISK_TRACE", trace_path).env(BACKGROUND_FLUSH_VAR, "1");
        self
    }

    fn preload_shim(&mut self, base_dir: &Path) -> &mut ChildProcess {
        self.command.env("LD_PRELOAD", shim_path()).env("DISK_DIR", base_dir.canonicalize().unwrap());
        self
    }

    pub fn into_command(self) -> Command {
        self.command
    }
}

/// Compiles `disk.c` once per process and returns the path of the shared library.
fn shim_path() -> &'static Path {
    static SHIM: OnceLock<PathBuf> = OnceLock::new();
    SHIM.get_or_init(|| {
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("disk-{}.so", std::process::id()));
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/disk/disk.c");
        let compiler = std::env::var_os("CC").unwrap_or_else(|| OsString::from("cc"));
        let status =
            Command::new(compiler).args(["-O1", "-shared", "-fPIC", "-o"]).arg(&library).arg(source).status();
        assert!(status.unwrap().success(), "disk.c does not compile");
        library
    })
}

/// Returns the key and value of write number `n`. The value starts with `n`, and may be large enough to be
/// split into chunks.
fn nth_write(n: u64) -> (Vec<u8>, Vec<u8>) {
    let mut rng = StdRng::seed_from_u64(n);
    let len = [30, 300, 3_000, 12_000, 70_000, 900_000][rng.random_range(0..6_usize)];
    let value = [&n.to_be_bytes()[..], &vec![n as u8; len]].concat();
    (rng.random_range(0..KEY_COUNT).to_be_bytes().to_vec(), value)
}

/// Returns the child's engine and base directory, or `None` if this process is not a child.
pub fn child_config() -> Option<(EngineKind, PathBuf)> {
    let name = std::env::var(ENGINE_VAR).ok()?;
    let kind = EngineKind::ALL.into_iter().find(|kind| kind.name() == name).unwrap();
    Some((kind, std::env::var_os(DIR_VAR)?.into()))
}

/// The entry point of the child process. It does nothing in a normal test run.
#[test]
fn child() {
    let Some((kind, base_dir)) = child_config() else { return };
    let write_count: u64 = std::env::var(WRITES_VAR).unwrap().parse().unwrap();
    let opened = kind.open(&base_dir.join("engine"), &EngineOptions::default());
    let opened = opened.unwrap_or_else(|error| {
        println!("refused: {error}");
        std::process::exit(2)
    });
    assert_eq!(opened.loss_description, None);
    println!("open");
    let first_write = 1 + stored_write_numbers(&*opened.engine, "the child").into_iter().max().unwrap();
    run_writes(
        &*opened.engine,
        first_write..first_write + write_count,
        std::env::var_os(BACKGROUND_FLUSH_VAR).is_some(),
    );
}

fn run_writes(engine: &dyn Engine, write_numbers: Range<u64>, background_flush: bool) {
    let (mut unflushed_bytes, mut flush_threshold) = (0, 0);
    std::thread::scope(|scope| {
        let mut flush_thread: Option<ScopedJoinHandle<'_, ()>> = None;
        for n in write_numbers {
            let (key, value) = nth_write(n);
            unflushed_bytes += value.len();
            let mut batch = Batch::new();
            if n % 4 == 0 {
                // A batch this large is queued in the write buffer, so later writes have to queue after it.
                for index_key in 0..100_u8 {
                    batch.remove(Space::KeyIndex, [index_key]);
                }
            }
            batch.put(Space::Entries, key, value);
            engine.apply(&batch).unwrap();
            if unflushed_bytes >= flush_threshold {
                flush_thread.take().map_or(Ok(()), ScopedJoinHandle::join).unwrap();
                let flush = move || {
                    engine.flush().unwrap();
                    println!("durable {n}");
                };
                if background_flush {
                    flush_thread = Some(scope.spawn(flush))
                } else {
                    flush()
                }
                (unflushed_bytes, flush_threshold) =
                    (0, StdRng::seed_from_u64(n).random_range(0..UNFLUSHED_BYTES_MAX));
            }
        }
    });
}

/// Returns the number of the last write that the child reported as durable, or 0 if there is none.
pub fn parse_last_durable(stdout: &str) -> u64 {
    let mut lines = stdout.lines().rev().filter_map(|line| line.rsplit_once("durable ")?.1.parse().ok());
    lines.next().unwrap_or_default()
}

/// Opens the engine and asserts that it contains a prefix of all writes that includes `last_durable`. Returns
/// the number of the last write in that prefix.
pub fn assert_durable_writes_survive(
    kind: EngineKind,
    base_dir: &Path,
    last_durable: u64,
    context: &str,
) -> u64 {
    let opened = kind
        .open(&base_dir.join("engine"), &EngineOptions::default())
        .unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(opened.loss_description, None, "{context}");
    let actual = stored_write_numbers(&*opened.engine, context);
    let last_write = last_durable.max(actual.iter().copied().max().unwrap());
    let mut expected = vec![0; KEY_COUNT as usize];
    for n in 1..=last_write {
        let (key, _) = nth_write(n);
        expected[u64::from_be_bytes(key.try_into().unwrap()) as usize] = n;
    }
    assert_eq!(
        actual, expected,
        "{context}: expected writes up to {last_write}, of which {last_durable} were durable"
    );
    last_write
}

/// Returns, for each key, the number of the write that stored its value, or 0 if it has no value.
fn stored_write_numbers(engine: &dyn Engine, context: &str) -> Vec<u64> {
    let write_number = |key: u64| {
        let value = engine.get(Space::Entries, &key.to_be_bytes());
        let value = value.unwrap_or_else(|error| panic!("{context}: key {key}: {error}"));
        let Some(value) = value else { return 0 };
        let n = u64::from_be_bytes(value[..8].try_into().unwrap());
        assert!(
            (key.to_be_bytes().to_vec(), value.to_vec()) == nth_write(n),
            "{context}: key {key} has an unexpected value"
        );
        n
    };
    (0..KEY_COUNT).map(write_number).collect()
}
