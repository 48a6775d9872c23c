//! Decides which events and actions must wait for merges that run concurrently with the core.
//!
//! Merging is commutative and the hash tree is a sum, so the merges of a session's data exchange may run
//! concurrently and finish in any order while the core handles further exchange frames. Most other events and
//! actions, such as closing the session, a rumor or a new watermark, wait until those merges are in the
//! store.
//!
//! The core may therefore read the store before a merge that it requested has been applied. That is also true
//! without concurrency, during the call that requests the merge. The core relies on merged entries only after
//! [`Event::Stored`].

use crate::core::{Action, Event};
use crate::session::SessionFrame;
use crate::wire::Frame;

/// Returns whether the merges in progress must finish before `event` is delivered to the core.
pub fn event_waits_for_merges(event: &Event) -> bool {
    match event {
        Event::Frame { frame, .. } => !is_exchange_frame(frame),
        Event::Stored { .. } | Event::PartialFrame { .. } => false,
        _ => true,
    }
}

/// Returns whether the merges in progress must finish before `action` is executed.
pub fn action_waits_for_merges(action: &Action) -> bool {
    match action {
        Action::Merge { concurrent, .. } => !concurrent,
        Action::Send { frame, .. } => !is_exchange_frame(frame),
        Action::SendHeartbeat { .. } | Action::UpdateStatus(_) => false,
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
