//! What becomes of each [`Action`], on whatever runs the core: the program's threads, sockets and files, or the simulator's.

use bytes::Bytes;
use model::{Entry, Key, NodeId};
use storage::{Seq, Store};

use super::merges::action_waits;
use super::outgoing::{OutFrame, QueueFull};
use super::store;
use crate::core::{Action, Answered, Event, ReplyId, Status};
use crate::meta::Meta;
use crate::wire::{self, Frame};

/// What runs a core. Each method does one plain thing; [`act`] decides which, and what follows if it fails. An [`Event`] that a method
/// causes is handed to the core later, never within the call.
pub trait Runtime {
    /// Returns once no merge is under way. After an error the member ends.
    fn wait_for_merges(&mut self) -> Result<(), String>;
    /// See [`Action::Merge`] and [`store::merge`]. After an error the member ends.
    fn merge(&mut self, op: u64, entries: Vec<(Key, Entry)>, concurrent: bool) -> Result<(), String>;
    /// See [`Action::Quarantine`] and [`store::quarantined`].
    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]);
    /// Takes a step in the store, and tells the core what came of it.
    fn step(&mut self, step: impl FnOnce(&Store) -> Option<Event>);
    /// See [`Action::AwaitDurable`].
    fn await_durable(&mut self, op: u64, seq: Seq);
    /// Puts the member's record on disk, or says why it cannot.
    fn save(&mut self, meta: Box<Meta>) -> Result<(), String>;

    /// Sends a datagram.
    fn send_heartbeat(&mut self, to: NodeId, address: &str, bytes: Bytes);
    /// Queues `out`, which is `frame` encoded. A peer without an address gets nothing, and that is no error.
    fn send(&mut self, to: NodeId, frame: &Frame, out: OutFrame) -> Result<(), QueueFull>;
    /// See [`Action::Contact`].
    fn contact(&mut self, peer: NodeId, address: String);
    /// See [`Action::Disconnect`].
    fn disconnect(&mut self, peer: NodeId, forget: bool);

    /// Answers a request to join.
    fn reply(&mut self, reply: ReplyId, answer: Bytes);
    /// Answers an operator or a client.
    fn answer(&mut self, reply: ReplyId, answer: Answered);
    /// Shows this status from now on.
    fn publish(&mut self, status: Status);
    /// See [`Action::CloseWrites`].
    fn close_writes(&mut self);
    /// See [`Action::Left`].
    fn left(&mut self);
}

/// Does one action. A driver does them in the order that the core has given them.
///
/// # Errors
/// Why the member must end, without the actions behind this one.
pub fn act(runtime: &mut impl Runtime, action: Action) -> Result<(), String> {
    if action_waits(&action) {
        runtime.wait_for_merges()?;
    }
    match action {
        Action::Merge { op, entries, concurrent } => runtime.merge(op, entries, concurrent)?,
        Action::Quarantine { op, entries } => runtime.quarantine(op, &entries),
        Action::Advance { op, marks, rows } => runtime.step(|of| Some(store::advance(of, op, marks, rows))),
        Action::Forget { op, upto, rows } => runtime.step(|of| Some(store::forget(of, op, upto, rows))),
        Action::Maintain => runtime.step(store::maintain),
        Action::AwaitDurable { op, seq } => runtime.await_durable(op, seq),
        Action::Persist(meta) => {
            runtime.save(meta).map_err(|error| format!("the node's record cannot be written: {error}"))?;
        }
        Action::Keep(meta) => {
            if let Err(error) = runtime.save(meta) {
                tracing::warn!(%error, "when members were last proven identical could not be kept");
            }
        }
        Action::SendHeartbeat { to, address, bytes } => runtime.send_heartbeat(to, &address, bytes),
        Action::Send { to, frame, after } => send(runtime, to, &frame, after),
        Action::Contact { peer, address } => runtime.contact(peer, address),
        Action::Disconnect { peer, forget } => runtime.disconnect(peer, forget),
        Action::Reply { reply, answer } => runtime.reply(reply, answer),
        Action::Answer { reply, answer } => runtime.answer(reply, answer),
        Action::Publish(status) => runtime.publish(*status),
        Action::CloseWrites => runtime.close_writes(),
        Action::Left => runtime.left(),
    }
    Ok(())
}

/// A session must never see a later frame where an earlier one is missing. So if a frame cannot be sent the connection ends, and with
/// it, on both sides, every session that ran over it.
fn send(runtime: &mut impl Runtime, to: NodeId, frame: &Frame, after: Seq) {
    let may_be_lost = frame.may_be_lost();
    match wire::encode(frame).map(|bytes| runtime.send(to, frame, OutFrame { bytes, after, may_be_lost })) {
        Ok(Ok(())) => return,
        Ok(Err(QueueFull)) if may_be_lost => return tracing::debug!(%to, "no room for a rumor or a question"),
        Ok(Err(error)) => tracing::warn!(%to, %error, "the connection is ended"),
        Err(error) => tracing::error!(%to, %error, "a frame cannot be sent; the connection is ended"),
    }
    runtime.disconnect(to, false);
}
