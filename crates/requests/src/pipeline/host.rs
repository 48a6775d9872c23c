//! What the pipeline needs from the node or the simulator, and from the requests of a group.

use std::time::Duration;

use futures_util::Stream;
use gossip::clock::ReservationRequired;
use gossip::core::{CoreResponse, Status};
use gossip::quorum::BatchItems;
use gossip::rules::Rules;
use model::Key;
use service::{ServiceError, Shortfall};
use storage::{Seq, Store, StoreError};

use super::{Quorum, Write};
use crate::{ServingSnapshot, WriteCoordinator};

/// The class of a frame. A host limits each class by itself, so that no client can make the small writes of others wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The frame is part of a step with at most one frame for each request, and waits only for the disk and the replicas.
    Small,
    Bulk,
}

/// One incarnation of a member, with its time, its disk and its protocol.
pub trait Host: Sized {
    /// Counts a write as in flight until its last clone is dropped.
    type Permit: Clone;
    /// The protocol's responses to one request. They end early if the protocol does not answer in time.
    type Responses: Stream<Item = CoreResponse> + Unpin;

    /// Returns the protocol's monotonic time.
    fn now(&self) -> Duration;
    fn rules(&self) -> Rules;
    fn store(&self) -> &Store;
    fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> T;
    fn acknowledges_before_flush(&self) -> bool;

    /// # Errors
    /// Returns an error unless this incarnation serves writes.
    fn snapshot(&self) -> Result<ServingSnapshot, ServiceError>;
    /// # Errors
    /// Returns an error if the node has closed its writes.
    fn enter(&self) -> Result<Self::Permit, ServiceError>;

    /// Runs `read`, which may block on the disk.
    fn read_store<T>(&self, read: impl FnOnce() -> T) -> impl Future<Output = T>;
    /// Runs `write` once the disk can take it. The future must complete in the poll that has run it.
    fn write_store<T>(
        &self,
        snapshot: ServingSnapshot,
        write: impl FnOnce(&WriteCoordinator<'_>) -> T,
    ) -> impl Future<Output = T>;
    /// Returns the client's error for a failure of the store, and tells the protocol if the store has stopped.
    fn store_error(&self, error: &StoreError) -> ServiceError;
    fn reserve_clock(&self, required: ReservationRequired) -> impl Future<Output = Result<(), ServiceError>>;
    /// Waits until the store's changes up to `seq` are durable.
    fn flush(&self, seq: Seq) -> impl Future<Output = Result<(), ServiceError>>;
    fn release_after_flush(&self, seq: Seq, permit: Self::Permit);

    /// Passes `items` to the protocol, but not before the store's changes up to `after` are durable.
    fn request(&self, items: BatchItems, quorum: Quorum, after: Option<Seq>, lane: Lane) -> Self::Responses;
    /// Like [`Self::request`] in the bulk lane, for a write of the entry that the store has once there is memory for it.
    fn request_stored(&self, key: Key, quorum: Quorum) -> Self::Responses;
    /// Reserves room for entries until this host is dropped. Returns false if the writes of all clients have used it up.
    fn try_hold(&self, bytes: usize) -> bool;
    /// Queues the rumors of changed keys.
    fn announce(&self, keys: Vec<Key>);
}

/// A client's request in a [group](super::write_group).
pub trait Request<H: Host>: Sized {
    fn keys(&self) -> impl Iterator<Item = &Key>;
    /// Returns the keys whose new entries depend on what other members have.
    fn keys_to_read(&self) -> impl Iterator<Item = &Key>;
    /// Changes the store for each request in turn, through [`Write::edit`] and [`Write::record`]. It may remove the requests
    /// that have nothing to wait for.
    fn apply(requests: &mut Vec<Self>, write: &mut Write<H>) -> impl Future<Output = ()>;
    /// Answers the client. An error may also precede [`Self::apply`].
    fn finish(self, result: Result<Shortfall, ServiceError>);
}
