//! Applies seeded random damage to each file of a killed node. The node must either serve all acknowledged
//! data, or report the damage and be repaired by its peers. It must never serve a deleted value.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use hyper::Method;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use walkdir::WalkDir;

use crate::support::{Api, Cluster, Node, WAIT_TIMEOUT, copy_dir, random_bytes, wait_until};

/// With anti-entropy off, a node starts a repair only if it has detected data loss, so routine repair cannot
/// hide a silent loss. The small cache makes fjall write tables.
const FLAGS: &[&str] = &["--anti-entropy", "off", "--repair-interval", "100ms", "--cache-memory", "8MiB"];
const VICTIM: usize = 2;
const BLOCK_BYTES: usize = 4096;
/// The number of cases for each engine in an ordinary test run.
const QUICK_CASES: usize = 16;

/// The acknowledged state of every key. `None` means that the key was deleted.
type ExpectedState = BTreeMap<String, Option<Vec<u8>>>;

#[derive(Debug, Clone, Copy)]
enum Damage {
    FlipBit,
    ZeroBlock,
    Truncate,
    Delete,
}

impl Damage {
    const ALL: [Damage; 4] = [Damage::FlipBit, Damage::ZeroBlock, Damage::Truncate, Damage::Delete];

    /// Damages a file at a random offset and returns a description of the damage.
    fn apply(self, path: &Path, rng: &mut StdRng) -> String {
        let mut bytes = fs::read(path).unwrap();
        let offset = rng.random_range(0..bytes.len().max(1));
        match self {
            Damage::FlipBit => {
                bytes.iter_mut().skip(offset).take(1).for_each(|byte| *byte ^= 1 << rng.random_range(0..8))
            }
            Damage::ZeroBlock => bytes
                .iter_mut()
                .skip(offset - offset % BLOCK_BYTES)
                .take(BLOCK_BYTES)
                .for_each(|byte| *byte = 0),
            Damage::Truncate => bytes.truncate(offset),
            Damage::Delete => {}
        }
        match self {
            Damage::Delete => fs::remove_file(path).unwrap(),
            _ => fs::write(path, bytes).unwrap(),
        }
        format!("{self:?} at {offset} of {}", path.display())
    }
}

/// Writes, replaces and deletes keys on all members, with a restart of the victim in between, and then kills the victim.
fn fill_and_kill(cluster: &mut Cluster) -> ExpectedState {
    let mut expected = ExpectedState::new();
    for round in 0..2 {
        for number in 0..24 {
            let key = format!("k{number}");
            let bytes = if number % 4 == 0 { 600_000 } else { 200 };
            let value = (round == 0 || number % 3 != 0).then(|| random_bytes(round * 100 + number, bytes));
            let method = if value.is_some() { Method::PUT } else { Method::DELETE };
            let (target, body) = (format!("/v1/kv/{key}?w=3"), value.clone().unwrap_or_default());
            wait_until("all members acknowledge the write", WAIT_TIMEOUT, || {
                let response = cluster.api(VICTIM).send(method.clone(), &target, &[], body.clone())?;
                if response.is_success() { Ok(()) } else { Err(response.text()) }
            });
            expected.insert(key, value);
        }
        cluster.nodes[VICTIM].kill9();
        if round == 0 {
            cluster.start_all();
        }
    }
    expected
}

/// Waits until every key can be read. Any response other than the acknowledged state or 503 fails the test.
fn wait_complete(api: Api, expected: &ExpectedState, case: &str) {
    for (key, value) in expected {
        wait_until(format!("{case}: {key} is served"), WAIT_TIMEOUT, || {
            let response = api.fetch(&format!("/v1/kv/{key}"))?;
            match (response.status, value) {
                (503, _) => Err(response.text()),
                (404, None) => Ok(()),
                (200, Some(value)) if response.body == value[..] => Ok(()),
                (status, _) => {
                    panic!(
                        "{case}: the response for {key} (status {status}) differs from the acknowledged state"
                    )
                }
            }
        });
    }
    let live_keys = expected.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| key);
    assert!(api.list_keys("").iter().eq(live_keys), "{case}: the listing differs");
}

/// Starts the damaged node, checks the outcome, and returns a label for it.
fn start_and_check(node: &mut Node, file: &Path, expected: &ExpectedState, case: &str) -> &'static str {
    let log_offset = node.log().len();
    node.start();
    let is_serving = wait_until(format!("{case}: the node serves or exits"), WAIT_TIMEOUT, || {
        match node.api().fetch("/readyz") {
            Ok(ready) if ready.status == 200 => Ok(true),
            _ if !node.is_alive() => Ok(false),
            ready => Err(ready.map_or_else(|error| error, |ready| ready.text())),
        }
    });
    if !is_serving {
        assert_eq!(node.wait_exit().code(), Some(2), "{case}");
        assert!(
            ["member", "node", "clock"].iter().any(|name| file == Path::new(name)),
            "{case}: the node exits"
        );
        let log = node.log().split_off(log_offset);
        assert!(log.contains(&format!("{} is damaged", file.display())), "{case}: {log}");
        return "refused, naming the file";
    }
    wait_complete(node.api(), expected, case);
    let is_reported = !node.api().fetch("/v1/cluster").unwrap().json()["damage"].is_null();
    node.kill9();
    if is_reported { "reported and repaired" } else { "no data was lost" }
}

/// Lists the files of a data directory. Journals are truncated to their written part, because most of the
/// damage would otherwise hit preallocated space.
fn prepare_files(dir: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(dir).sort_by_file_name().into_iter().map(Result::unwrap);
    let files: Vec<_> =
        entries.filter(|entry| entry.file_type().is_file()).map(|entry| entry.into_path()).collect();
    for journal in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "jnl")) {
        let bytes = fs::read(journal).unwrap();
        let blocks =
            bytes.chunks(BLOCK_BYTES).rposition(|block| block != [0; BLOCK_BYTES]).map_or(0, |last| last + 1);
        fs::write(journal, &bytes[..bytes.len().min(blocks * BLOCK_BYTES)]).unwrap();
    }
    files.iter().map(|file| file.strip_prefix(dir).unwrap().into()).collect()
}

/// Runs each case `rounds` times with different offsets. If `rounds` is `None`, runs only `QUICK_CASES`
/// cases.
fn run_campaign(engine: &str, seed: u64, rounds: Option<usize>) {
    println!("seed {seed}");
    let mut cluster = Cluster::start(3, &[FLAGS, &["--engine", engine]].concat());
    let expected = fill_and_kill(&mut cluster);
    let (dir, undamaged) = (cluster.nodes[VICTIM].data_dir.clone(), cluster.temp_dir().join("undamaged"));
    let files = prepare_files(&dir);
    copy_dir(&dir, &undamaged);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cases: Vec<_> = files.iter().flat_map(|file| Damage::ALL.map(|damage| (file, damage))).collect();
    cases.shuffle(&mut rng);
    // The logs come first, so that a quick run always includes them.
    cases.sort_by_key(|(file, _)| {
        !["db", "0.jnl", "commit-log/0", "commit-log/1"].iter().any(|log| file.ends_with(log))
    });
    cases = rounds.map_or_else(|| cases[..QUICK_CASES].to_vec(), |rounds| cases.repeat(rounds));
    let mut outcomes: BTreeMap<&str, u32> = BTreeMap::new();
    for (file, damage) in cases {
        fs::remove_dir_all(&dir).unwrap();
        copy_dir(&undamaged, &dir);
        let case = damage.apply(&dir.join(file), &mut rng);
        let outcome = start_and_check(&mut cluster.nodes[VICTIM], file, &expected, &case);
        println!("{case}: {outcome}");
        *outcomes.entry(outcome).or_default() += 1;
    }
    println!("{outcomes:?}");
    assert!(outcomes.contains_key("reported and repaired"), "{outcomes:?}");
    if rounds.is_some() {
        // The last case may have left a node that refuses to start. Wipe it, as its error message advises.
        cluster.nodes[VICTIM].wipe();
        cluster.nodes[VICTIM].start_and_wait();
    }
    cluster.apis().into_iter().for_each(|api| wait_complete(api, &expected, "at the end"));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn sampled_sled_file_damage_causes_no_silent_loss() {
    run_campaign("sled", 1, None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn sampled_fjall_file_damage_causes_no_silent_loss() {
    run_campaign("fjall", 1, None);
}

#[test]
#[ignore = "takes minutes: .ci/run long runs it"]
fn any_sled_file_damage_causes_no_silent_loss() {
    run_campaign("sled", 2, Some(3));
}

#[test]
#[ignore = "takes minutes: .ci/run long runs it"]
fn any_fjall_file_damage_causes_no_silent_loss() {
    run_campaign("fjall", 2, Some(2));
}
