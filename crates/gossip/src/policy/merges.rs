//! Decides which events and actions must wait for store merges. These merges run concurrently with the
//! protocol state machine (the *core*).
//!
//! In the *exchange* phase of an anti-entropy session, two nodes send each other the entries that differ. The
//! merges of those entries may finish in any order, because merging is commutative and the Merkle tree's
//! hashes are sums. The core therefore handles further exchange frames, heartbeats and timers without
//! waiting. Most other events and actions wait until the merges are in the store. Examples are closing the
//! session, handling a rumor (a gossiped write) and advancing garbage collection.
//!
//! During the exchange, a repair may read the store before a requested merge has been applied. This is safe
//! because the core relies on merged entries only after [`Event::Stored`].

use crate::core::{Action, Event};
use crate::repair::session::SessionFrame;
use crate::wire::Frame;

/// Returns whether the merges in progress must finish before `event` is delivered to the core.
pub fn event_waits_for_merges(event: &Event) -> bool {
    match event {
        Event::Frame { frame, .. } => !is_exchange_frame(frame),
        Event::Stored { .. }
        | Event::RepairStepFinished(_)
        | Event::PartialFrame { .. }
        | Event::Heartbeat { .. }
        | Event::ForegroundLoad(_)
        | Event::Wake => false,
        _ => true,
    }
}

/// Returns whether the merges in progress must finish before `action` is executed.
pub fn action_waits_for_merges(action: &Action) -> bool {
    match action {
        Action::Send { frame, .. } => !is_exchange_frame(frame),
        Action::Load { .. }
        | Action::RunRepairStep(_)
        | Action::SendHeartbeat { .. }
        | Action::UpdateStatus(_) => false,
        _ => true,
    }
}

fn is_exchange_frame(frame: &Frame) -> bool {
    use SessionFrame::{Chunk, Credit, Data, Offers, Requests};
    matches!(
        frame,
        Frame::Session { body: Offers(_) | Requests(_) | Data(_) | Chunk { .. } | Credit { .. }, .. }
    )
}
