//! Generates the seed corpus of the fuzz targets (`fuzz/seeds/`) from real diff searches, and runs it as a
//! regular test.
//!
//! After a change to the wire format, regenerate the seeds with
//! `SEEDS=write cargo test -p mangrove-merkle seeds`. Add inputs that a fuzzer has found to the same
//! directories, and they will run as regression tests.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use merkle::{
    DiffMessage, DiffSearch, DigestWidth, MethodPreference, NextAction, SketchCells, SketchField,
    SnapshotReader, pack_cells,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_support::fuzz::diff::{
    FuzzStore, find_message, new_local_store, new_search, numbered_entry, sketch_decode,
};

/// The size limit of a seed. Fuzzers work best with small inputs.
const SEED_BYTES_MAX: usize = 6_000;

type Seeds = BTreeMap<String, Vec<u8>>;

fn seed_dir(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/seeds").join(target)
}

/// Returns a seed with `cell_count` sketch cells for two stores that differ in `unit_count` units (small
/// token ranges). The fuzz target decodes `chunk_len` cells at a time. With `looks_pure`, it first alters
/// each cell to look as if it contained a single unit.
fn difference_cells_seed(
    field: SketchField,
    unit_count: usize,
    cell_count: usize,
    chunk_len: u8,
    looks_pure: bool,
) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(unit_count as u64);
    let mut difference = SketchCells::empty(field, 0, cell_count);
    (0..unit_count).for_each(|_| difference.update(rng.random(), None, Some(rng.random())));
    let mut seed = vec![u8::from(field == SketchField::Large) | u8::from(looks_pure) << 1 | chunk_len << 2];
    pack_cells(field, difference.as_slice(), &mut seed);
    seed
}

fn sketch_seeds() -> Seeds {
    let mut seeds = Seeds::new();
    for (name, field) in [("small", SketchField::Small), ("large", SketchField::Large)] {
        for (unit_count, cell_count, chunk_len) in [(1, 4, 4), (3, 12, 4), (12, 40, 13), (60, 140, 63)] {
            seeds.insert(
                format!("{name}-{unit_count}-units"),
                difference_cells_seed(field, unit_count, cell_count, chunk_len, false),
            );
        }
        seeds.insert(format!("{name}-too-few-cells"), difference_cells_seed(field, 80, 70, 33, false));
        seeds.insert(format!("{name}-look-like-one"), difference_cells_seed(field, 30, 50, 25, true));
    }
    seeds
}

/// Runs one side of a search until it finishes or has to wait for the peer. Returns the messages that it sent
/// and whether it has finished.
fn run_until_blocked(
    search: &mut DiffSearch,
    store: &FuzzStore,
    incoming: Option<DiffMessage>,
) -> (Vec<DiffMessage>, bool) {
    let mut sent = Vec::new();
    let mut step = match incoming {
        None => search.start(store).unwrap(),
        Some(message) => search.handle_message(store, message).unwrap(),
    };
    loop {
        sent.extend(step.message);
        match step.next {
            NextAction::Resume => step = search.resume(store).unwrap(),
            next => return (sent, next == NextAction::Done),
        }
    }
}

/// Returns a seed with all messages that a real peer sends to the fuzzed search, if the first `diff_count`
/// keys of their stores differ.
fn record_peer_messages(flags: u8, preference: MethodPreference, diff_count: u64) -> Vec<u8> {
    let local = new_local_store();
    let remote_keys = (0..300).filter(|number| *number >= diff_count || number % 3 != 0);
    let remote = FuzzStore::new(
        remote_keys.map(|number| numbered_entry(number, u8::from(number < diff_count))).collect(),
    );
    let width = if flags & 8 == 0 { DigestWidth::Truncated } else { DigestWidth::Full };
    let (local_summary, remote_summary) = (local.tree_summary().unwrap(), remote.tree_summary().unwrap());
    let mut search = new_search(&local, flags);
    let mut peer = match flags & 3 {
        0 => DiffSearch::responder(&remote_summary, &local_summary, width, preference),
        _ => DiffSearch::initiator(&remote_summary, &local_summary, width),
    };
    let mut seed = vec![flags];
    let (mut to_peer, mut local_done) = run_until_blocked(&mut search, &local, None);
    let (mut to_local, mut peer_done) = run_until_blocked(&mut peer, &remote, None);
    while !(to_local.is_empty() && to_peer.is_empty()) {
        for message in std::mem::take(&mut to_peer) {
            let (sent, is_done) = run_until_blocked(&mut peer, &remote, Some(message));
            to_local.extend(sent);
            peer_done = is_done;
        }
        for message in std::mem::take(&mut to_local) {
            seed.extend(bincode::serde::encode_to_vec(&message, bincode::config::standard()).unwrap());
            let (sent, is_done) = run_until_blocked(&mut search, &local, Some(message));
            to_peer.extend(sent);
            local_done = is_done;
        }
    }
    assert!(local_done && peer_done, "the search did not finish: {flags} {preference:?} {diff_count}");
    seed
}

fn message_seeds() -> Seeds {
    let mut seeds = Seeds::new();
    for (name, flags, preference) in [
        ("initiator-by-sketch", 0, MethodPreference::Sketch),
        ("initiator-by-tree", 0, MethodPreference::Tree),
        ("initiator-at-full-width", 8, MethodPreference::Tree),
        ("responder-by-sketch", 1, MethodPreference::Auto),
        ("responder-by-tree", 2, MethodPreference::Auto),
        ("responder-by-itself", 3, MethodPreference::Auto),
        ("responder-at-full-width", 2 | 8, MethodPreference::Auto),
    ] {
        for diff_count in [1, 9, 90] {
            seeds.insert(
                format!("{name}-{diff_count}-differ"),
                record_peer_messages(flags, preference, diff_count),
            );
        }
    }
    seeds
}

/// Checks that the seed files match the generated seeds. Then runs the fuzz target on every file in its
/// directory, both complete and truncated.
fn verify_and_run_seeds(target: &str, generated: &Seeds, run: fn(&[u8])) {
    let dir = seed_dir(target);
    if std::env::var_os("SEEDS").is_some_and(|value| value == "write") {
        fs::create_dir_all(&dir).unwrap();
        generated.iter().for_each(|(name, seed)| fs::write(dir.join(name), seed).unwrap());
    }
    for (name, seed) in generated {
        assert!(seed.len() <= SEED_BYTES_MAX, "{name}: {} bytes", seed.len());
        let contents = fs::read(dir.join(name)).unwrap_or_default();
        assert!(contents == *seed, "{target}/{name} is out of date: regenerate it with SEEDS=write");
    }
    let mut files: Vec<PathBuf> =
        fs::read_dir(&dir).unwrap().map(|dir_entry| dir_entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= generated.len());
    for path in files {
        println!("{}", path.display());
        let contents = fs::read(&path).unwrap();
        run(&contents);
        [1, 2, 3, 5]
            .into_iter()
            .for_each(|part| run(&contents[..contents.len() - contents.len() / (part + 1)]));
    }
}

#[test]
fn sketch_decode_seeds_are_current_and_pass() {
    verify_and_run_seeds("sketch_decode", &sketch_seeds(), sketch_decode);
}

#[test]
fn diff_message_seeds_are_current_and_pass() {
    verify_and_run_seeds("find_message", &message_seeds(), find_message);
}
