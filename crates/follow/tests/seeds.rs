//! Generates and checks `fuzz/seeds/follower_link/`, the seed corpus of the `follower_link` fuzz target. The seeds
//! contain the bytes that a real member and a real follower exchange.
//!
//! After changing the protocol, regenerate them with `SEEDS=write cargo test -p mangrove-follow seeds`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use follow::frames::{Control, UpstreamFrame};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_support::fuzz::follower_link::{
    INPUT_KINDS, encode_step, follower, follower_link, member, run_follower, run_upstream,
};

use crate::support::*;

const MUTATIONS_PER_SEED: usize = 400;

fn corpus_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/seeds/follower_link")
}

/// Runs a session, a feed round and idle rounds, and records the bytes.
fn record_fleet() -> Fleet {
    let mut fleet = Fleet::with_member(member());
    fleet.deliveries = Some(Vec::new());
    fleet.add(follower());
    fleet.run_for(secs(1));
    fill(fleet.store(MEMBER), [key("new")], 6, "value");
    delete(fleet.store(MEMBER), "k5", 7);
    fleet.run_for(secs(1));
    fleet.advance_watermark(8);
    fleet.run_for(secs(3));
    fleet
}

fn received_by(fleet: &Fleet, node: usize) -> impl Iterator<Item = (Duration, &[u8])> {
    let deliveries = fleet.deliveries.iter().flatten();
    deliveries.filter(move |(_, receiver, _)| *receiver == node).map(|(time, _, bytes)| (*time, &bytes[..]))
}

fn script_for(fleet: &Fleet, node: usize) -> Vec<u8> {
    let mut previous = Duration::ZERO;
    let to_step = |(time, bytes)| encode_step(time - std::mem::replace(&mut previous, time), bytes);
    received_by(fleet, node).flat_map(to_step).collect()
}

/// Returns one seed for each input kind, by file name.
fn generate_seeds() -> BTreeMap<&'static str, Vec<u8>> {
    let fleet = record_fleet();
    let stream_to = |node| received_by(&fleet, node).flat_map(|(_, bytes)| bytes.to_vec()).collect();
    let seed_of = |kind| match kind {
        "child-frames" => stream_to(MEMBER),
        "upstream-frames" => stream_to(1),
        "meta" => fleet.followers[&1].disk.meta.as_ref().unwrap().encode(),
        "summary" => fleet.member.upstream.status().subtree.encode().to_vec(),
        "upstream" => script_for(&fleet, MEMBER),
        "follower" => script_for(&fleet, 1),
        kind => panic!("no seed of kind {kind}"),
    };
    INPUT_KINDS
        .into_iter()
        .zip(0..)
        .map(|(kind, index)| (kind, [vec![index], seed_of(kind)].concat()))
        .collect()
}

#[test]
fn seed_corpus_matches_current_protocol() {
    let seeds = generate_seeds();
    if std::env::var("SEEDS").is_ok_and(|value| value == "write") {
        fs::create_dir_all(corpus_dir()).unwrap();
        seeds.iter().for_each(|(name, bytes)| fs::write(corpus_dir().join(name), bytes).unwrap());
    }
    for (name, bytes) in &seeds {
        let on_disk = fs::read(corpus_dir().join(name)).unwrap_or_default();
        assert!(on_disk == *bytes, "{name} is outdated; run SEEDS=write cargo test -p mangrove-follow seeds");
    }
}

/// A script that failed at the handshake would leave the rest of the protocol unfuzzed.
#[test]
fn scripts_replay_a_whole_session() {
    let fleet = record_fleet();
    let sent = run_upstream(&script_for(&fleet, MEMBER));
    assert!(sent.contains(&UpstreamFrame::Control(Control::RequestDone)));
    assert!(sent.contains(&UpstreamFrame::Control(Control::RoundEnd { root: None })));
    assert_eq!(run_follower(&script_for(&fleet, 1)).disk.store().root(), fleet.store(MEMBER).root());
}

/// Changes a few bytes. The mutations keep the length, so that most frames still reach the state machines.
fn mutate(seed: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut input = seed.to_vec();
    for _ in 0..rng.random_range(1..=3) {
        let (offset, source) = (rng.random_range(1..input.len()), rng.random_range(1..input.len()));
        let length = rng.random_range(1..=16).min(input.len() - offset.max(source));
        match rng.random_range(0..5) {
            0 => input[offset] ^= 1 << rng.random_range(0..8),
            1 => input[offset] = rng.random(),
            2 => input[offset..offset + length].fill(0xff),
            3 => input[offset..offset + length].fill(0),
            _ => input.copy_within(source..source + length, offset),
        }
    }
    input
}

#[test]
fn seeds_and_their_mutations_violate_no_invariant() {
    let rng_seed = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("TEST_SEED={rng_seed}");
    for file in fs::read_dir(corpus_dir()).unwrap() {
        let (seed, mut rng) = (fs::read(file.unwrap().path()).unwrap(), StdRng::seed_from_u64(rng_seed));
        follower_link(&seed);
        (0..MUTATIONS_PER_SEED).for_each(|_| follower_link(&mutate(&seed, &mut rng)));
    }
}
