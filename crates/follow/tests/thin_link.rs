//! Tests a relay and its leaf behind a link of 256 kbit/s. All times are virtual.

use rand::RngExt;

use crate::support::*;

const RELAY: usize = 1;
const LEAF: usize = 2;

fn start_site() -> Fleet {
    let mut fleet = Fleet::new(1);
    fleet.start_relay(1, None);
    fleet.start_leaf();
    fleet.run_on_thin_link();
    fleet
}

/// Returns the number of seconds until the leaf has a small write, while overwrites of large values saturate the link.
fn delay_of_small_write(value_bytes: usize) -> Option<u64> {
    let (mut fleet, value) = (start_site(), bytes::Bytes::from(vec![7; value_bytes]));
    let arrival = (1..300).find(|step| {
        fill(fleet.store(MEMBER), [key(format!("hot{}", step % 5))], *step, value.clone());
        if *step == 100 {
            fill(fleet.store(MEMBER), [key("flag")], *step, "on");
        }
        // The relay is then behind during each round.
        fleet.advance_watermark(*step);
        fleet.run_on_thin_link();
        value_of(fleet.store(LEAF), "flag").is_some()
    });
    arrival.map(|step| (step - 100) / 10)
}

#[test]
fn small_write_passes_overwrites_of_any_size() {
    for value_bytes in [2_000, 16_000, 20_000, 35_000, 50_000, 300_000, 1_000_000] {
        let delay = delay_of_small_write(value_bytes);
        assert!(matches!(delay, Some(..5)), "{value_bytes} bytes: {delay:?}");
    }
}

#[test]
fn relay_that_stays_behind_fills_a_new_leaf() {
    let mut fleet = Fleet::new(1);
    fleet.start_relay(1, None);
    for step in 1..200 {
        fill(fleet.store(MEMBER), [key("large")], step, vec![7; 1_000_000]);
        match step {
            20 => fill(fleet.store(MEMBER), [key("before")], step, "v"),
            60 => {
                _ = fleet.start(
                    follow::FollowerConfig { seeds: vec![address(RELAY)], ..leaf_config() },
                    MemoryDisk::default(),
                )
            }
            120 => fill(fleet.store(MEMBER), [key("after")], step, "v"),
            _ => {}
        }
        fleet.advance_watermark(step);
        fleet.run_on_thin_link();
        assert!(step < 60 || fleet.status(RELAY).is_behind);
    }
    assert!(
        value_of(fleet.store(LEAF), "before").is_some() && value_of(fleet.store(LEAF), "after").is_some()
    );
    (0..1_000).for_each(|_| fleet.run_on_thin_link());
    fleet.assert_replicated(LEAF);
}

#[test]
fn small_write_does_not_share_the_frame_of_a_large_value() {
    let mut fleet = start_site();
    fill(fleet.store(MEMBER), [key("flag")], 1, "on");
    fill(fleet.store(MEMBER), [key("large")], 2, vec![7; 1_000_000]);
    (0..20).for_each(|_| fleet.run_on_thin_link());
    assert!(value_of(fleet.store(LEAF), "flag").is_some() && value_of(fleet.store(LEAF), "large").is_none());
}

#[test]
fn rounds_with_early_entries_refresh_the_staleness() {
    let mut fleet = start_site();
    for step in 1..400 {
        fill(fleet.store(MEMBER), [key("large")], step, vec![7; 100_000]);
        fill(fleet.store(MEMBER), [key("small")], step, "v");
        fleet.advance_watermark(step);
        fleet.run_on_thin_link();
    }
    assert!(fleet.staleness(RELAY).unwrap() < secs(15), "{:?}", fleet.staleness(RELAY));
}

#[test]
fn early_entries_never_turn_a_key_back() {
    for seed in 0..20 {
        let mut fleet = start_site();
        fleet.rng = rand::SeedableRng::seed_from_u64(seed);
        // The values of each key at the member, in order, and the index that each follower has reached in them.
        let (mut histories, mut reached) = (vec![vec![None]; 4], [[0; 4]; 3]);
        for step in 1..900 {
            if step < 400 && fleet.rng.random_ratio(1, 5) {
                let number = fleet.rng.random_range(0..4);
                let name = format!("k{number}");
                match [0, 1, 15_000][fleet.rng.random_range(0..3)] {
                    0 => delete(fleet.store(MEMBER), &name, step),
                    count => fill(fleet.store(MEMBER), [key(&name)], step, step.to_be_bytes().repeat(count)),
                }
                histories[number].push(value_of(fleet.store(MEMBER), &name));
                fleet.advance_watermark(step);
            }
            fleet.run_on_thin_link();
            for (node, number) in (0..4).flat_map(|number| [(RELAY, number), (LEAF, number)]) {
                let value = value_of(fleet.store(node), &format!("k{number}"));
                let advance =
                    histories[number][reached[node][number]..].iter().position(|past| *past == value);
                reached[node][number] +=
                    advance.unwrap_or_else(|| panic!("seed {seed}: k{number} went back at node {node}"));
            }
        }
        fleet.assert_replicated(RELAY);
        fleet.assert_replicated(LEAF);
    }
}
