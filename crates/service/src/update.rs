//! Requests and responses of *updates*, which apply operations to a counter, hash, set or TTL.

use std::time::Duration;

use futures_util::future::BoxFuture;
use model::{HowMany, Key, Operation, Outcome};

use crate::{Author, MemoryPermit, ServiceError, Shortfall, WriteOptions};

/// One operation on one key. Several operations need a [`crate::TransactionRequest`].
#[derive(Debug, Clone)]
pub struct UpdateRequest {
    pub key: Key,
    pub operation: Operation,
    /// The replication requirement and preconditions.
    pub options: WriteOptions,
    /// Whether the response describes the key's state after the update.
    pub describes_key: bool,
}

impl UpdateRequest {
    pub fn is_write(&self) -> bool {
        self.operation.is_write()
    }

    /// Returns whether a majority decides the update, unless its level is local.
    pub fn is_conditional(&self) -> bool {
        self.operation.is_decided || !self.options.conditions.is_empty()
    }
}

/// The result of an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateResponse {
    /// The result of the operation. After an error, the key is unchanged.
    pub outcome: Result<Outcome, ServiceError>,
    /// The default, unless [`UpdateRequest::describes_key`] is set.
    pub key_state: KeyState,
}

/// The metadata of a key after an update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyState {
    /// The entity tag of the value that a get returns, without quotes, if there is such a value.
    pub etag: Option<String>,
    /// The expiry time of that value in Unix milliseconds, if it has one.
    pub expires_ms: Option<u64>,
    /// The ID of this node's last write to the key, or of the key's last write if the update changed nothing.
    pub dot: Option<model::Dot>,
    /// The number of concurrent values.
    pub sibling_count: usize,
    /// A context token. It is set only if the client knows every value: after an increment, or if none remains.
    pub context: Option<String>,
    /// See [`crate::PutResponse::fence`].
    pub fence: Option<u64>,
}

/// Completes once a write is as durable as its options require.
pub type Acknowledgement = BoxFuture<'static, Result<Shortfall, ServiceError>>;

/// An update that has been applied locally. Its response must not reach the client before the acknowledgement has
/// completed. A front end can start several updates first, so that they share a flush.
pub struct PendingUpdate {
    pub response: UpdateResponse,
    /// `None` if there is nothing to wait for.
    pub acknowledgement: Option<Acknowledgement>,
    /// The memory that is reserved for this response.
    pub memory: MemoryPermit,
}

impl PendingUpdate {
    /// Waits for the acknowledgement, and returns the response.
    pub async fn finish(self) -> Result<(UpdateResponse, Shortfall), ServiceError> {
        let Some(acknowledgement) = self.acknowledgement else {
            return Ok((self.response, Shortfall::default()));
        };
        Ok((self.response, acknowledgement.await?))
    }
}

/// The consecutive writes of a pipeline. Their options are ignored, except the preconditions.
#[derive(Debug, Clone)]
pub struct UpdatesRequest {
    pub author: Author,
    pub w: HowMany,
    /// The time that a majority has for each decision.
    pub decision_timeout: Duration,
    pub updates: Vec<UpdateRequest>,
}

/// Like [`PendingUpdate`], for an [`UpdatesRequest`].
pub struct PendingUpdates {
    /// The result of each update.
    pub responses: Vec<Result<UpdateResponse, ServiceError>>,
    /// Covers all updates.
    pub acknowledgement: Option<Acknowledgement>,
}

/// A few reads that have arrived together. They are admitted once.
pub trait ReadGroup: Send + Sync {
    /// Evaluates an operation that is not a write. Returns `None` if that would need a wait, as a large value does. The
    /// caller then uses [`crate::DataService::start_update`].
    fn try_read(&mut self, key: &Key, operation: &Operation) -> Option<Result<Outcome, ServiceError>>;
}
