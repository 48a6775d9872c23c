//! Sample repair sessions and garbage collection status for the fake service.

use api::{RepairMethod, RepairOutcome, RepairPhase, RepairSession, WaitingTombstones, WaitsWhy};
use model::NodeId;
use service::{GcBlockerView, GcView, UnixMillis};

pub fn running_session() -> RepairSession {
    RepairSession {
        id: "0000000000000001-9".into(),
        peer: "b".into(),
        peer_id: NodeId(2),
        // The local node started the session.
        initiated: true,
        started_ms: 1_700_000_000_500,
        elapsed_ms: 500,
        elapsed_us: 500_250,
        phase: RepairPhase::Exchanging,
        outcome: None,
        failure: None,
        method: Some(RepairMethod::Sketch),
        reason: "about 900 keys differ: cheapest by sketch".into(),
        estimate: 900,
        // The number of differing keys that were found.
        found: 880,
        sent: 200,
        received: 20,
        bytes_sent: 40_000,
        bytes_received: 14_000,
        // The bytes spent on finding the differences.
        bytes_find: 12_000,
        // The bytes spent on offering and requesting the differing keys.
        bytes_names: 9_000,
        // The minimum number of bytes that the repair had to transfer.
        bytes_ideal: 30_000,
        round_trips: 2,
        frames: 40,
        rate_bytes_per_second: 108_000,
        remaining_ms: Some(1_500),
    }
}

pub fn aborted_session() -> RepairSession {
    RepairSession {
        id: "0000000000000002-4".into(),
        initiated: false,
        started_ms: 1_700_000_000_000,
        elapsed_ms: 300,
        phase: RepairPhase::Ended,
        outcome: Some(RepairOutcome::Aborted),
        failure: Some("the peer lost its snapshot".into()),
        method: None,
        reason: String::new(),
        rate_bytes_per_second: 0,
        remaining_ms: None,
        ..running_session()
    }
}

/// Returns a status in which garbage collection waits for member `b`. Tombstones can be removed up to the
/// time `watermark`, and expired values up to the time `horizon`.
pub fn sample_gc_view() -> GcView {
    GcView {
        // Garbage collection is enabled.
        on: true,
        watermark: Some(UnixMillis(1_700_000_000_000)),
        watermark_lag_ms: Some(21_500),
        waits_for: Some(GcBlockerView {
            id: NodeId(2),
            name: "b".into(),
            since: Some(UnixMillis(1_700_000_003_250)),
            // The reason for the wait: the latest progress report of `b` is old.
            why: Some(WaitsWhy::Slow),
        }),
        horizon: None,
        // `None` means that the node is up to date. Otherwise this is the reason why it may lack data.
        behind: None,
        // The number of obsolete (replaced or deleted) values that the node rejected from peers.
        resurrections_blocked: 3,
        quarantined: 0,
        // Despite its name, `purged` counts tombstones that are still on disk. They have only been removed
        // from the Merkle tree.
        waiting: WaitingTombstones { tombstones: 4, tombstone_bytes: 400, purged: 5, purged_bytes: 500 },
    }
}
