//! A repair of many frames, whose merges end in any order. Random runs have few keys, so most of their sessions have one frame.

use std::time::Duration;

use super::{h, secs};
use crate::Kept;
use crate::client::key;
use crate::fault::Fault;
use crate::world::{Setting, World};

/// More than the first credit of a session: its close, which waits for the merges, comes later.
const KEYS: u16 = 1_800;

fn under_way(world: &World) -> Vec<u64> {
    let member = world.hosts.get(&h(2)).and_then(|host| host.member());
    member.into_iter().flat_map(|member| &member.merges).map(|(op, _)| *op).collect()
}

#[test]
fn merges_that_overtake_each_other_a_client_or_a_crash_lose_nothing() {
    let mut overtaken = 0;
    for seed in 0..4 {
        let mut world = World::new(&Setting { seed, ..Setting::default() });
        let crash = |kept| Fault::Crash { host: h(2), kept, power: true, off: secs(10), moves: false };
        world.cluster(2).unwrap();
        world.inject(&crash(Kept::Nothing));
        world.run_for(secs(6)).unwrap();
        for number in 0..KEYS {
            world.put(h(1), &key(number), format!("{number:300}").into(), None);
        }
        let end = world.now() + secs(20);
        while under_way(&world).len() < 2 && world.now() < end {
            world.run_for(Duration::from_micros(20)).unwrap();
        }
        overtaken += u32::from(!under_way(&world).is_sorted());
        for number in (0..KEYS).step_by(50) {
            world.put(h(2), &key(number), format!("meanwhile {number}").into(), None);
        }
        if seed % 2 == 1 {
            world.run_for(Duration::from_millis(1)).unwrap();
            world.inject(&crash(Kept::Prefix(500)));
        }
        world.run_for(secs(20)).unwrap();
        world.check_all().unwrap();
        let [one, two] = [1, 2].map(|host| &world.hosts[&h(host)].member().unwrap().store);
        assert_eq!((two.root(), two.counts().keys), (one.root(), KEYS.into()), "seed {seed}");
        assert!(!two.has_waiting_names(), "seed {seed}");
    }
    assert!(overtaken > 0);
}
