//! Test data: real files from the local machine, and reproducible random bytes.

use std::path::PathBuf;

use walkdir::WalkDir;

use super::http::percent_encode;

const FILE_BYTES_MAX: u64 = 48 * 1024;
const SOURCE_DIRS: [&str; 4] = ["/usr/include", "/etc", "/usr/share", "/usr/lib"];

/// A percent-encoded key and its value.
#[derive(Debug, Clone)]
pub struct Input {
    pub key: String,
    pub value: Vec<u8>,
}

/// Returns `count` system files of at most 48 KiB, keyed by their paths. Generated values are added if there
/// are too few files.
pub fn real_files(count: usize) -> Vec<Input> {
    let mut inputs: Vec<Input> = candidate_files().filter_map(|path| read_input(&path)).take(count).collect();
    println!("{} real files of {count}", inputs.len());
    let missing = count - inputs.len();
    inputs.extend((0..missing).map(|number| Input {
        key: format!("made-up/{number}"),
        value: random_bytes(number as u64, number * 37 % 9_000),
    }));
    inputs
}

fn candidate_files() -> impl Iterator<Item = PathBuf> {
    let walk = |dir| WalkDir::new(dir).sort_by_file_name().into_iter().flatten();
    let is_small_file = |entry: &walkdir::DirEntry| {
        entry.file_type().is_file() && entry.metadata().is_ok_and(|metadata| metadata.len() <= FILE_BYTES_MAX)
    };
    SOURCE_DIRS.into_iter().flat_map(walk).filter(is_small_file).map(walkdir::DirEntry::into_path)
}

fn read_input(path: &PathBuf) -> Option<Input> {
    use std::os::unix::ffi::OsStrExt;
    let value = std::fs::read(path).ok()?;
    let key = percent_encode(path.strip_prefix("/").ok()?.as_os_str().as_bytes());
    Some(Input { key, value })
}

/// Returns incompressible bytes that depend only on `seed` and `len`.
pub fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    // The generators of `rand` are generic, so a debug build runs them unoptimized and much slower than this.
    let mut buffer = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut buffer);
    buffer
}

/// Returns the seed for randomized tests. It is fixed unless `TEST_SEED` is set, as it is in
/// `.ci/run search`.
pub fn test_seed() -> u64 {
    std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap())
}
