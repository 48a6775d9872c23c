//! Merges that run beside the core, and what must wait for them.
//!
//! Merging is commutative, and the tree is a sum. So the merges of exchanges may run side by side and end in
//! any order, while the core takes the next frames. All other events and actions wait until they are in the store: the close of the
//! session, a rumor, a new watermark.
//!
//! So the core may read the store while a merge that it has asked for is not there yet. It does so anyway, in the turn in which it asks.
//! It counts on entries only after [`Event::Stored`].

use crate::core::{Action, Event};
use crate::session::SessionFrame;
use crate::wire::Frame;

/// Whether the merges under way must end before the core is handed this event.
pub fn event_waits_for_merges(event: &Event) -> bool {
    match event {
        Event::Frame { frame, .. } => !is_exchange_frame(frame),
        Event::Stored { .. } | Event::PartialFrame { .. } => false,
        _ => true,
    }
}

/// Whether the merges under way must end before this is done.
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
