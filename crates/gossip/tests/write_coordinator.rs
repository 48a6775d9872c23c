//! Tests the timestamps that the coordinator gives to client writes.

use std::sync::Arc;
use std::time::Duration;

use gossip::clock::Now;
use gossip::core::TimeSource;
use model::{Action, Dot, Entry, Hlc, WriterId};
use requests::coordinator::WriteLimits;
use requests::operations::EntryEditor;
use requests::{ServingSnapshot, WriteCoordinator, WriteOp, WriteRejection};
use storage::{GcBounds, MemoryEngine, Store};

use crate::support::{DIGEST_KEY, TestClock, key};

const WALL_MS: u64 = 1_700_000_000_000;
const HOUR_MS: u64 = 3_600_000;

/// A restored node with a slow clock can receive an entry whose floor is a watermark that it has not learned yet.
#[test]
fn a_write_survives_the_merge_with_a_floor_that_is_ahead_of_the_clock() {
    type Write = fn(Entry, &EntryEditor<'_>) -> Result<Option<Entry>, WriteRejection>;
    let put: Write = |entry, editor| {
        let put = WriteOp::Put { value: "v".into(), content_type: None, ttl: None, add_as_sibling: false };
        Ok(editor.apply_plain(entry, &put, None)?.0)
    };
    let add_element: Write = |mut entry, editor| {
        editor.try_apply(&mut entry, &Action::AddElements(vec!["v".into()]).into())?.unwrap();
        Ok(Some(entry))
    };
    for write in [put, add_element] {
        let mut remote = Entry::default();
        let delete = Dot { hlc: Hlc::new(WALL_MS + 2 * HOUR_MS, 0), writer: WriterId(2) };
        remote.write(&Default::default(), delete, None);
        remote.raise_floor(Hlc::new(WALL_MS + HOUR_MS, 0));
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
        store.merge(&[(key("k"), remote.clone())]).unwrap();

        let clock = TestClock::new(Hlc::ZERO);
        let coordinator = WriteCoordinator {
            store: &store,
            clock: &clock,
            now: &|| Now { mono: Duration::ZERO, wall_ms: WALL_MS },
            incarnation: WriterId(1),
            limits: &WriteLimits::default(),
            quotas: &requests::quotas::Quotas::new(&store),
            snapshot: ServingSnapshot::default(),
        };
        let key = key("k");
        let attempt = || coordinator.edit_group([(&key, write)]).unwrap().remove(0);
        let written = attempt().or_else(|_| {
            // This extends the clock's reservation, as the node does before it retries.
            clock.tick(WALL_MS);
            attempt()
        });
        remote.merge(&written.unwrap().entry);
        let [sibling] = remote.siblings() else { panic!("the write was lost: {remote:?}") };
        assert!(sibling.dot() < delete, "the clock must not follow the timestamps of a fast writer");
    }
}
