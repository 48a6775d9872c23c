//! Executes each [`Action`] of the protocol state machine (the *core*) through a *driver*. The real node's
//! driver uses threads, sockets and files, and the simulator's driver uses simulated equivalents.

use std::io;

use bytes::Bytes;
use model::{Entry, Key, NodeId};
use storage::{Seq, Store};
use thiserror::Error;

use super::merges::action_waits_for_merges;
use super::outgoing::{OutFrame, QueueFull};
use super::store;
use crate::core::{Action, CoreResponse, Event, ReplyId, Status};
use crate::meta::Meta;
use crate::repair::session::{LoadInput, RepairStep};
use crate::wire::Frame;

/// A failure after which the node must exit.
#[derive(Debug, Error)]
pub enum RuntimeError {
    #[error("a repair thread exited")]
    RepairThreadExited,
    #[error("cannot write the node's metadata: {0}")]
    SaveMeta(io::Error),
}

/// The I/O primitives that a driver provides. [`execute`] maps actions to these methods and handles their
/// failures.
///
/// If a method produces an [`Event`], the driver must deliver it to the core later, never during the call. A
/// parameter named `op` is an operation ID. The resulting event carries the same ID.
pub trait Runtime {
    /// Blocks until every call of [`Runtime::load`] has been applied to the store. An error is fatal to the
    /// node.
    fn wait_for_merges(&mut self) -> Result<(), RuntimeError>;
    /// Merges entries into the store before it returns. See [`Action::Merge`] and [`store::merge`].
    fn merge(&mut self, op: u64, entries: &[(Key, Entry)], is_awaited: bool);
    /// Starts to load entries. See [`Action::Load`] and [`store::load`]. An error is fatal to the node.
    fn load(&mut self, op: u64, input: LoadInput) -> Result<(), RuntimeError>;
    /// Starts a step of a repair. See [`Action::RunRepairStep`]. An error is fatal to the node.
    fn run_repair_step(&mut self, step: Box<RepairStep>) -> Result<(), RuntimeError>;
    /// Moves entries from the store to the quarantine file, where an operator can inspect them. See
    /// [`Action::Quarantine`] and [`store::remove_quarantined`].
    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]);
    /// Copies whole entries to the quarantine file. See [`Action::SaveUnreplicated`].
    fn save_unreplicated(&mut self, op: u64, entries: &[(Key, Entry)], bounds: storage::QuarantineBounds);
    /// Runs `step` against the store and delivers the resulting event, if any, to the core.
    fn run_store_step(&mut self, step: impl FnOnce(&Store) -> Option<Event>);
    /// Produces an event once the store is durable up to `seq`. See [`Action::AwaitDurable`].
    fn await_durable(&mut self, op: u64, seq: Seq);
    /// Writes the node's metadata to disk.
    fn save_meta(&mut self, meta: Box<Meta>) -> io::Result<()>;

    /// Sends a datagram.
    fn send_heartbeat(&mut self, to: NodeId, address: &str, bytes: Bytes);
    /// Queues `encoded`, the encoding of `frame`. A frame for a peer with no known address is silently
    /// dropped.
    fn send(&mut self, to: NodeId, frame: &Frame, encoded: OutFrame) -> Result<(), QueueFull>;
    /// Sets the address at which `peer` is dialed. See [`Action::SetAddress`].
    fn set_address(&mut self, peer: NodeId, address: String);
    /// Closes the connections to `peer`, and also forgets the peer if `permanent` is true. See
    /// [`Action::Disconnect`].
    fn disconnect(&mut self, peer: NodeId, permanent: bool);

    /// Sends the response to a join request.
    fn respond_to_join(&mut self, reply: ReplyId, response: Bytes);
    /// Sends the response to a request from an operator or a client.
    fn respond(&mut self, reply: ReplyId, response: CoreResponse);
    /// Replaces the status that the node reports.
    fn update_status(&mut self, status: Status);
    /// Stops accepting client writes. See [`Action::CloseWrites`].
    fn close_writes(&mut self);
    /// Reports that this node has left the cluster. See [`Action::NotifyLeft`].
    fn notify_left(&mut self);
}

/// Executes one action. A driver must execute actions in the order in which the core returned them.
///
/// # Errors
/// Returns an error if a failure is fatal. The node must then exit without executing the remaining actions.
pub fn execute(runtime: &mut impl Runtime, action: Action) -> Result<(), RuntimeError> {
    if action_waits_for_merges(&action) {
        runtime.wait_for_merges()?;
    }
    match action {
        Action::Merge { op, entries, is_awaited } => runtime.merge(op, &entries, is_awaited),
        Action::Load { op, input } => runtime.load(op, input)?,
        Action::RunRepairStep(step) => runtime.run_repair_step(step)?,
        Action::Quarantine { op, entries } => runtime.quarantine(op, &entries),
        Action::SaveUnreplicated { op, entries, bounds } => runtime.save_unreplicated(op, &entries, bounds),
        // Garbage collection has two stages. `AdvanceGc` marks old tombstones as collected, and `Purge` later
        // deletes them from disk.
        Action::AdvanceGc { op, gc_bounds, rows_max } => {
            runtime.run_store_step(|store| Some(store::advance_gc(store, op, gc_bounds, rows_max)))
        }
        Action::Purge { op, watermark, rows_max } => {
            runtime.run_store_step(|store| Some(store::purge(store, op, watermark, rows_max)))
        }
        Action::SaveSlots { op, changes } => {
            runtime.run_store_step(|store| store::save_slots(store, op, changes))
        }
        Action::Maintain => runtime.run_store_step(store::maintain),
        Action::AwaitDurable { op, seq } => runtime.await_durable(op, seq),
        Action::Persist(meta) => runtime.save_meta(meta).map_err(RuntimeError::SaveMeta)?,
        Action::PersistBestEffort(meta) => {
            if let Err(error) = runtime.save_meta(meta) {
                tracing::warn!(%error, "cannot persist the times at which peers were last verified in sync");
            }
        }
        Action::SendHeartbeat { to, address, bytes } => runtime.send_heartbeat(to, &address, bytes),
        Action::Send { to, frame, required_seq } => send(runtime, to, &frame, required_seq),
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

/// Encodes and queues a frame, which is sent once the store is durable up to `required_seq`.
///
/// An anti-entropy session cannot tolerate a missing frame, so a failure closes the connection. That aborts
/// the connection's sessions on both sides. A best-effort frame is simply dropped if the queue is full.
fn send(runtime: &mut impl Runtime, to: NodeId, frame: &Frame, required_seq: Seq) {
    match OutFrame::encode(frame, required_seq).map(|encoded| runtime.send(to, frame, encoded)) {
        Ok(Ok(())) => return,
        Ok(Err(QueueFull)) if frame.is_best_effort() => {
            return tracing::debug!(%to, "send queue is full; dropping a best-effort frame");
        }
        Ok(Err(error)) => tracing::warn!(%to, %error, "closing the connection"),
        Err(error) => tracing::error!(%to, %error, "cannot encode a frame; closing the connection"),
    }
    let permanent = false;
    runtime.disconnect(to, permanent);
}
