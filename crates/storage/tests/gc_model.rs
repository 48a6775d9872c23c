//! A model-based test of garbage collection, which compares the store with a plain map.
//!
//! After any sequence of writes, GC steps, crashes and restarts, the Merkle tree, sketch, counts, indexes and
//! snapshots must match the map's entries under the current GC bounds (the watermark and the expiry horizons).

mod check;
mod expiry;
mod world;

use std::sync::Arc;

use proptest::prelude::*;
use storage::MemoryEngine;
use world::{Backend, World, nth_key};

#[derive(Debug, Clone)]
enum Step {
    /// A client write, with a key number and an optional TTL in milliseconds.
    Put(u8, Option<u64>),
    Delete(u8),
    /// A batch of entries from other replicas.
    Merge(Vec<world::RemoteEntrySpec>),
    /// Raises the GC bounds and runs one GC step. The fields are the watermark's lag, the horizon's lag and
    /// the row limit.
    RaiseBounds(u64, u64, usize),
    FinishGc,
    /// Purges tombstones. The fields are their minimum age in milliseconds and the maximum number to purge.
    Purge(u64, usize),
    Flush,
    Reopen {
        clean_stop: bool,
    },
    /// A crash that preserves about this fraction of the unflushed writes.
    Crash(f64),
    TakeSnapshot,
    ReleaseSnapshot,
    Maintain,
}

fn any_steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0..12_u8;
    let remote_spec = (key.clone(), 0..60_u64, prop::option::of(-40..60_i64), 0..5_u8);
    let any_step = prop_oneof![
        6 => (key.clone(), prop::option::of(1..60_u64)).prop_map(|(key, ttl)| Step::Put(key, ttl)),
        4 => key.prop_map(Step::Delete),
        5 => prop::collection::vec(remote_spec, 1..8).prop_map(Step::Merge),
        3 => (0..60_u64, 0..60_u64, 1..6_usize).prop_map(|(watermark, horizon, rows_max)| Step::RaiseBounds(watermark, horizon, rows_max)),
        3 => Just(Step::FinishGc),
        2 => (0..40_u64, 1..8_usize).prop_map(|(age_ms, limit)| Step::Purge(age_ms, limit)),
        2 => Just(Step::Flush),
        1 => any::<bool>().prop_map(|clean_stop| Step::Reopen { clean_stop }),
        2 => (0.0..1.0_f64).prop_map(Step::Crash),
        2 => Just(Step::TakeSnapshot),
        1 => Just(Step::ReleaseSnapshot),
        1 => Just(Step::Maintain),
    ];
    prop::collection::vec(any_step, 1..80)
}

impl World {
    fn apply(&mut self, step: Step) {
        match step {
            Step::Put(i, ttl) => self.write(nth_key(i), Some(ttl)),
            Step::Delete(i) => self.write(nth_key(i), None),
            Step::Merge(remote_specs) => self.merge(remote_specs),
            Step::RaiseBounds(watermark, horizon, rows_max) => {
                self.raise_bounds(watermark, horizon, rows_max)
            }
            Step::FinishGc => self.finish_gc(),
            Step::Purge(age_ms, limit) => self.purge(age_ms, limit),
            Step::Flush => self.flush(),
            Step::Reopen { clean_stop } => self.reopen(clean_stop),
            Step::Crash(surviving_fraction) => self.crash(surviving_fraction),
            Step::TakeSnapshot => self.take_snapshot(),
            Step::ReleaseSnapshot => {
                if let Some((id, _)) = self.snapshot.take() {
                    self.store().release_snapshot(id);
                }
            }
            Step::Maintain => drop(self.store().maintain().unwrap()),
        }
        if self.is_gc_done {
            self.check();
        }
    }
}

/// Returns the number of values that the first key has at the end.
fn run(backend: Backend, steps: Vec<Step>) -> usize {
    let mut world = World::new(backend);
    for step in steps {
        world.apply(step);
    }
    world.finish_gc();
    world.reopen(false);
    world.reopen(true);
    world.store().get(&nth_key(0)).unwrap().map_or(0, |entry| entry.siblings().len())
}

fn run_in_memory(steps: &[Step]) -> usize {
    run(Backend::Memory(Arc::new(MemoryEngine::new())), steps.to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn gc_matches_model_in_memory(steps in any_steps()) {
        run_in_memory(&steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn gc_matches_model_on_disk(
        steps in any_steps(),
        kind in prop::sample::select(&storage::EngineKind::ALL[..]),
    ) {
        run(Backend::OnDisk(kind, tempfile::tempdir().unwrap()), steps);
    }
}

/// The horizon advances again before garbage collection has finished with the previous horizon. An entry may
/// then still reflect the previous one.
#[test]
fn entry_may_be_expired_by_earlier_horizon() {
    use Step::{Delete, FinishGc, Merge, Put, RaiseBounds};
    let tombstones = |keys: &[u8]| keys.iter().map(|key| (*key, 0, None, 0)).collect::<Vec<_>>();
    let merge_with = |mut specs: Vec<world::RemoteEntrySpec>, index: usize, spec| {
        specs.insert(index, spec);
        Merge(specs)
    };
    let steps = vec![
        Put(6, Some(8)),
        Put(0, None),
        Put(0, None),
        merge_with(tombstones(&[]), 0, (5, 0, Some(0), 1)),
        merge_with(tombstones(&[0, 0, 0]), 0, (1, 0, Some(-1), 1)),
        Merge(tombstones(&[2, 0, 0, 0, 0, 0])),
        FinishGc,
        Put(11, Some(1)),
        merge_with(tombstones(&[0, 2, 0, 0]), 1, (7, 0, Some(-1), 1)),
        merge_with(tombstones(&[0, 2, 0, 0, 0, 0]), 5, (2, 0, Some(-22), 1)),
        merge_with(tombstones(&[0, 0]), 0, (11, 0, Some(-24), 1)),
        Put(3, None),
        Put(3, None),
        merge_with(tombstones(&[0]), 0, (1, 0, Some(-18), 2)),
        Delete(0),
        RaiseBounds(0, 41, 2),
        RaiseBounds(0, 0, 1),
        Delete(11),
    ];
    run_in_memory(&steps);
}

#[test]
fn expired_sibling_stays_until_the_watermark_passes_it() {
    let mut steps =
        vec![Step::Put(0, None), Step::Merge(vec![(0, 10, Some(-5), 2)]), Step::RaiseBounds(50, 0, 5)];
    assert_eq!(run_in_memory(&steps), 2);
    steps.push(Step::RaiseBounds(0, 0, 5));
    assert_eq!(run_in_memory(&steps), 1);
}

#[test]
fn older_value_expires_with_an_updated_newer_one() {
    let (older_value, ttl_update) =
        (Step::Merge(vec![(0, 10, None, 2)]), Step::Merge(vec![(0, 0, Some(0), 4)]));
    let steps = [Step::Put(0, None), older_value, ttl_update, Step::RaiseBounds(0, 0, 5)];
    assert_eq!(run_in_memory(&steps), 0);
}
