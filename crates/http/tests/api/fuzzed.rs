//! Runs the seeds of the fuzz target `http_request`, and mutations of them, as a regular test.

use std::fs;
use std::path::Path;

use test_support::fuzz::http::fuzz_request;

const MUTATIONS_PER_SEED: u32 = 100;

fn load_seeds() -> Vec<Vec<u8>> {
    let seed_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/seeds/http_request");
    let mut files: Vec<_> = fs::read_dir(seed_dir).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files.iter().map(|file| fs::read(file).unwrap()).collect()
}

/// Returns a copy of `seed` with some bytes changed, removed or duplicated. The result is deterministic for a
/// given `round`.
fn mutate(seed: &[u8], round: u32) -> Vec<u8> {
    let mut mutated = seed.to_vec();
    let hash = blake3::hash(&[&round.to_le_bytes()[..], seed].concat());
    for random in hash.as_bytes().as_chunks::<4>().0.iter().take(1 + round as usize % 4) {
        let offset = usize::from(u16::from_le_bytes([random[0], random[1]])) % mutated.len().max(1);
        match random[2] % 4 {
            0 => mutated[offset] = random[3],
            1 => drop(mutated.remove(offset)),
            2 => mutated.truncate(offset + 1),
            _ => mutated.extend_from_within(offset..),
        }
        if mutated.is_empty() {
            break;
        }
    }
    mutated
}

#[test]
fn router_handles_seeds_and_their_mutations() {
    let seeds = load_seeds();
    assert!(seeds.len() > 20, "{}", seeds.len());
    for seed in &seeds {
        fuzz_request(seed);
        for round in 0..MUTATIONS_PER_SEED {
            fuzz_request(&mutate(seed, round));
        }
    }
}
