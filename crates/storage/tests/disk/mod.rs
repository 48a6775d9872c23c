//! A process whose disk is full, slow to keep things, or recorded: this program again, as a child with `disk.c` in front of the
//! system's calls. That needs no rights, and the C compiler that a build needs anyway.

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

/// What the child is to do, and where.
const DIR_VAR: &str = "ENGINE_TEST_DIR";
const ENGINE_VAR: &str = "ENGINE_TEST_ENGINE";
const WRITES_VAR: &str = "ENGINE_TEST_WRITES";
/// Whether the child writes on while it flushes.
const BACKGROUND_FLUSH_VAR: &str = "ENGINE_TEST_BESIDE";
const KEY_COUNT: u64 = 61;
/// The most that is written between two flushes, in bytes.
const UNFLUSHED_BYTES_MAX: usize = 14 << 20;

pub struct ChildProcess {
    command: Command,
}

impl ChildProcess {
    /// Opens the engine in `home`/engine, makes so many writes behind the last one that is there, saying which are flushed, and
    /// ends.
    pub fn new(kind: EngineKind, base_dir: &Path, write_count: u64) -> ChildProcess {
        let mut child = ChildProcess::for_test("disk::child", kind, base_dir);
        child.command.env(WRITES_VAR, write_count.to_string());
        child
    }

    /// Does what this test says.
    fn for_test(test: &str, kind: EngineKind, base_dir: &Path) -> ChildProcess {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test, "--nocapture", "--test-threads=1"]);
        command
            .env(DIR_VAR, base_dir)
            .env(ENGINE_VAR, kind.name())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        ChildProcess { command }
    }

    /// Does what this test says, on a machine that is short of this as long as the file `short` is in `home`.
    pub fn with_fault(fault_var: &str, test: &str, kind: EngineKind, base_dir: &Path) -> ChildProcess {
        let mut child = ChildProcess::for_test(test, kind, base_dir);
        child.preload_shim(base_dir).command.env(fault_var, base_dir.join("short"));
        child
    }

    /// On a disk with so many bytes of room.
    pub fn with_free_space(mut self, base_dir: &Path, bytes: u64) -> ChildProcess {
        self.preload_shim(base_dir).command.env("DISK_ROOM", bytes.to_string());
        self
    }

    /// Killed at the change to its files of this number.
    pub fn killed_at(mut self, base_dir: &Path, change_index: u32) -> ChildProcess {
        self.preload_shim(base_dir).command.env("DISK_KILL", change_index.to_string());
        self
    }

    /// On a disk whose changes are recorded. It writes on while it flushes.
    pub fn with_trace(mut self, base_dir: &Path, trace_path: &Path) -> ChildProcess {
        self.preload_shim(base_dir).command.env("DISK_RECORD", trace_path).env(BACKGROUND_FLUSH_VAR, "1");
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

/// `disk.c` as a library, compiled once a process.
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

/// Which key the n-th write is to, and its value: many small ones, and some of many parts.
fn nth_write(n: u64) -> (Vec<u8>, Vec<u8>) {
    let mut rng = StdRng::seed_from_u64(n);
    let len = [30, 300, 3_000, 12_000, 70_000, 900_000][rng.random_range(0..6_usize)];
    let mut value = n.to_be_bytes().to_vec();
    value.resize(8 + len, n as u8);
    (rng.random_range(0..KEY_COUNT).to_be_bytes().to_vec(), value)
}

/// Where a child is to do its work; none where this process is no child.
pub fn child_config() -> Option<(EngineKind, PathBuf)> {
    let name = std::env::var(ENGINE_VAR).ok()?;
    let kind = EngineKind::ALL.into_iter().find(|kind| kind.name() == name).unwrap();
    Some((kind, std::env::var_os(DIR_VAR)?.into()))
}

/// Not a test: the child.
#[test]
fn child() {
    let Some((kind, base_dir)) = child_config() else { return };
    let write_count: u64 = std::env::var(WRITES_VAR).unwrap().parse().unwrap();
    let opened = kind.open(&base_dir.join("engine"), &EngineOptions::default());
    let opened = opened.unwrap_or_else(|error| {
        println!("refused: {error}");
        std::process::exit(2)
    });
    assert_eq!(opened.losses, None);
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
                // So many at once wait in memory, and what comes next waits behind them.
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

/// The last write that the child has said to be durable; 0 before the first.
pub fn parse_last_durable(stdout: &str) -> u64 {
    let mut lines = stdout.lines().rev().filter_map(|line| line.rsplit_once("durable ")?.1.parse().ok());
    lines.next().unwrap_or_default()
}

/// Opens the engine and looks whether it holds the effect of all writes up to some one, and that one is `durable` or later.
/// Says which.
pub fn assert_durable_writes_survive(
    kind: EngineKind,
    base_dir: &Path,
    last_durable: u64,
    context: &str,
) -> u64 {
    let opened = kind
        .open(&base_dir.join("engine"), &EngineOptions::default())
        .unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(opened.losses, None, "{context}");
    let actual = stored_write_numbers(&*opened.engine, context);
    let last_write = last_durable.max(actual.iter().copied().max().unwrap());
    let mut expected = vec![0; KEY_COUNT as usize];
    for n in 1..=last_write {
        let (key, _) = nth_write(n);
        expected[u64::from_be_bytes(key.try_into().unwrap()) as usize] = n;
    }
    assert_eq!(
        actual, expected,
        "{context}: {last_durable} were durable, and the last one that is there is {last_write}"
    );
    last_write
}

/// The number of the write that each key has its value from.
fn stored_write_numbers(engine: &dyn Engine, context: &str) -> Vec<u64> {
    let write_number = |key: u64| {
        let value = engine.get(Space::Entries, &key.to_be_bytes());
        let value = value.unwrap_or_else(|error| panic!("{context}: key {key}: {error}"));
        let Some(value) = value else { return 0 };
        let n = u64::from_be_bytes(value[..8].try_into().unwrap());
        assert!(
            (key.to_be_bytes().to_vec(), value.to_vec()) == nth_write(n),
            "{context}: key {key} has another value"
        );
        n
    };
    (0..KEY_COUNT).map(write_number).collect()
}
