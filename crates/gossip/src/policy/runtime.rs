//! What becomes of each [`Action`], on whatever runs the core: the program's threads, sockets and files, or the simulator's.

use bytes::Bytes;
use model::{Entry, Key, NodeId};
use storage::{Seq, Store};

use super::merges::action_waits_for_merges;
use super::outgoing::{OutFrame, QueueFull};
use super::store;
use crate::core::{Action, CoreResponse, Event, ReplyId, Status};
use crate::meta::Meta;
use crate::wire::{self, Frame};

/// What runs a core. Each method does one plain thing; [`execute`] decides which, and what follows if it fails. An [`Event`] that a method
/// causes is handed to the core later, never within the call.
pub trait Runtime {
    /// Returns once no merge is under way. After an error the member ends.
    fn wait_for_merges(&mut self) -> Result<(), String>;
    /// See [`Action::Merge`] and [`store::merge`]. After an error the member ends.
    fn merge(&mut self, op: u64, entries: Vec<(Key, Entry)>, concurrent: bool) -> Result<(), String>;
    /// See [`Action::Quarantine`] and [`store::remove_quarantined`].
    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]);
    /// Takes a step in the store, and tells the core what came of it.
    fn run_store_step(&mut self, step: impl FnOnce(&Store) -> Option<Event>);
    /// See [`Action::AwaitDurable`].
    fn await_durable(&mut self, op: u64, seq: Seq);
    /// Puts the member's record on disk, or says why it cannot.
    fn save(&mut self, meta: Box<Meta>) -> Result<(), String>;

    /// Sends a datagram.
    fn send_heartbeat(&mut self, to: NodeId, address: &str, bytes: Bytes);
    /// Queues `out`, which is `frame` encoded. A peer without an address gets nothing, and that is no error.
    fn send(&mut self, to: NodeId, frame: &Frame, encoded: OutFrame) -> Result<(), QueueFull>;
    /// See [`Action::SetAddress`].
    fn set_address(&mut self, peer: NodeId, address: String);
    /// See [`Action::Disconnect`].
    fn disconnect(&mut self, peer: NodeId, permanent: bool);

    /// Answers a request to join.
    fn respond_to_join(&mut self, reply: ReplyId, response: Bytes);
    /// Answers an operator or a client.
    fn respond(&mut self, reply: ReplyId, response: CoreResponse);
    /// Shows this status from now on.
    fn update_status(&mut self, status: Status);
    /// See [`Action::CloseWrites`].
    fn close_writes(&mut self);
    /// See [`Action::NotifyLeft`].
    fn notify_left(&mut self);
}

/// Does one action. A driver does them in the order that the core has given them.
///
/// # Errors
/// Why the member must end, without the actions behind this one.
pub fn execute(runtime: &mut impl Runtime, action: Action) -> Result<(), String> {
    if action_waits_for_merges(&action) {
        runtime.wait_for_merges()?;
    }
    match action {
        Action::Merge { op, entries, concurrent } => runtime.merge(op, entries, concurrent)?,
        Action::Quarantine { op, entries } => runtime.quarantine(op, &entries),
        Action::AdvanceGc { op, gc_bounds, rows_max } => {
            runtime.run_store_step(|target| Some(store::advance_gc(target, op, gc_bounds, rows_max)))
        }
        Action::Purge { op, watermark, rows_max } => {
            runtime.run_store_step(|target| Some(store::purge(target, op, watermark, rows_max)))
        }
        Action::Maintain => runtime.run_store_step(store::maintain),
        Action::AwaitDurable { op, seq } => runtime.await_durable(op, seq),
        Action::Persist(meta) => {
            runtime.save(meta).map_err(|error| format!("the node's record cannot be written: {error}"))?;
        }
        Action::PersistBestEffort(meta) => {
            if let Err(error) = runtime.save(meta) {
                tracing::warn!(%error, "when members were last proven identical could not be kept");
            }
        }
        Action::SendHeartbeat { to, address, bytes } => runtime.send_heartbeat(to, &address, bytes),
        Action::Send { to, frame, after } => send(runtime, to, &frame, after),
        Action::SetAddress { peer, address } => runtime.set_address(peer, address),
        Action::Disconnect { peer, permanent } => runtime.disconnect(peer, permanent),
        Action::RespondToJoin { reply, response } => runtime.respond_to_join(reply, response),
        Action::Respond { reply, response } => runtime.respond(reply, response),
        Action::UpdateStatus(status) => runtime.update_status(*status),
        Action::CloseWrites => runtime.close_writes(),
        Action::NotifyLeft => runtime.notify_left(),
    }
    Ok(())
}

/// A session must never see a later frame where an earlier one is missing. So if a frame cannot be sent the connection ends, and with
/// it, on both sides, every session that ran over it.
fn send(runtime: &mut impl Runtime, to: NodeId, frame: &Frame, after: Seq) {
    let best_effort = frame.is_best_effort();
    match wire::encode(frame).map(|bytes| runtime.send(to, frame, OutFrame { bytes, after, best_effort })) {
        Ok(Ok(())) => return,
        Ok(Err(QueueFull)) if best_effort => return tracing::debug!(%to, "no room for a rumor or a question"),
        Ok(Err(error)) => tracing::warn!(%to, %error, "the connection is ended"),
        Err(error) => tracing::error!(%to, %error, "a frame cannot be sent; the connection is ended"),
    }
    runtime.disconnect(to, false);
}
