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
pub fn event_waits(event: &Event) -> bool {
    match event {
        Event::Frame { frame, .. } => !is_of_an_exchange(frame),
        Event::Stored { .. } | Event::Receiving { .. } => false,
        _ => true,
    }
}

/// Whether the merges under way must end before this is done.
pub fn action_waits(action: &Action) -> bool {
    match action {
        Action::Merge { concurrent, .. } => !concurrent,
        Action::Send { frame, .. } => !is_of_an_exchange(frame),
        Action::SendHeartbeat { .. } | Action::Publish(_) => false,
        _ => true,
    }
}

fn is_of_an_exchange(frame: &Frame) -> bool {
    use SessionFrame::{Data, Names, Piece, Taken, Wants};
    matches!(frame, Frame::Session { body: Names(_) | Wants(_) | Data(_) | Piece { .. } | Taken { .. }, .. })
}
