//! Leaves a gap in the history when the other members reveal that the data directory is an old copy.

use gossip::meta::Meta;
use gossip::stability::floor_to_step;
use history::record::{Body, Record};
use model::Hlc;

use super::{ChangeHistory, wall_us};

/// Makes the comparison of `StabilityState::detect_lost_own_writes`. The driver cannot use that function's flag, because
/// the protocol can set and clear it within one event, and also sets it for a damaged store.
pub struct RollbackDetector {
    /// The latest time of this member that its disk knew at the start, or `None` once the question is settled.
    known: Option<Hlc>,
    started_us: u64,
    was_validated: bool,
}

impl RollbackDetector {
    /// Call this before the protocol starts.
    pub fn new(Meta { stability, node, .. }: &Meta) -> Self {
        let known = stability.published_at.max(stability.vector.get(*node));
        Self { known: (known > Hlc::ZERO).then_some(known), started_us: wall_us(), was_validated: false }
    }

    /// Call this after each event.
    pub fn poll(&mut self, Meta { stability, node, .. }: &Meta, history: &ChangeHistory) {
        let Some(known) = self.known else { return };
        // Sessions raise this to the time up to which the peers have this member's writes.
        let on_peers = stability.vector.get(*node);
        if on_peers <= known {
            self.was_validated |= stability.cap_while_unvalidated.is_none();
            return;
        }
        self.known = None;
        // The peers learn the times of this run only after its validation.
        if self.was_validated && on_peers >= floor_to_step(Hlc::new(self.started_us / 1_000, 0)) {
            return;
        }
        let until_us = self.started_us.max(on_peers.millis() * 1_000);
        let body = Body::RolledBack { from_us: known.millis() * 1_000, until_us };
        for log in [&history.writes, &history.deletes, &history.removals]
            .into_iter()
            .filter(|log| log.config.bytes_max > 0)
        {
            log.append(&Record { time_us: history.next_time_us(), body });
        }
    }
}
