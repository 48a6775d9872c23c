//! The local copy of the data, with everything that is needed to read it.
//!
//! Listings, watches, exports and tree reads use only a `Replica`. It knows nothing about the membership or
//! the gossip protocol, so it can also exist on a node that is not a member.

use std::sync::Arc;

use gossip::clock::ExpiryTime;
use gossip::core::TimeSource;
use gossip::policy::reads::ReadCoordinator;
use gossip::rules::Rules;
use model::{ClientContext, ClusterId, ContextTokenKey, DigestKey, Key, context_token};
use service::ServiceError;
use storage::{Flusher, Store, StoreError};
use tokio::sync::watch;

use super::disk::blocking_limiter::BlockingLimiter;
use super::runtime::clock::Timeline;
use super::service::watches::Watches;

/// An open store, and the state that its readers share.
pub struct Replica {
    pub cluster: ClusterId,
    /// The cluster-wide key for the hashes of the Merkle tree.
    pub digest_key: DigestKey,
    /// The cluster-wide key that signs context tokens.
    pub context_token_key: ContextTokenKey,
    pub store: Arc<Store>,
    /// Runs store operations, which may block on the disk, without stalling all of the runtime's worker
    /// threads.
    pub blocking: BlockingLimiter,
    /// Makes writes durable by group commit.
    pub flusher: Flusher,
    /// True if writes are acknowledged before they are durable (`--durability interval`).
    pub acknowledge_early: bool,
    /// The clients that are watching keys for changes.
    pub watches: Arc<Watches>,
    /// Whether the replica may serve watches, which it may not while it is behind or stopped. Dropping the
    /// sender ends all watches.
    pub serving: watch::Receiver<bool>,
    /// Decides which values have expired, together with `timeline`.
    pub clock: Arc<dyn TimeSource + Send + Sync>,
    pub timeline: Timeline,
    pub rules: Rules,
}

impl Replica {
    pub fn is_serving(&self) -> bool {
        *self.serving.borrow()
    }

    /// Returns the current time for deciding whether values have expired.
    pub fn expiry_time(&self) -> ExpiryTime {
        self.clock.expiry_time(self.store.gc_bounds().horizon, self.timeline.now(), self.rules)
    }

    pub fn read_coordinator(&self, time: ExpiryTime) -> ReadCoordinator {
        ReadCoordinator { now_ms: time.now_ms, horizon: self.store.gc_bounds().horizon, rules: self.rules }
    }

    pub fn decode_context_token(&self, key: &Key, text: &str) -> Result<ClientContext, ServiceError> {
        context_token::verify(&self.context_token_key, &self.cluster, key, text)
            .map_err(|error| ServiceError::BadContext { reason: error.to_string() })
    }

    /// Waits until every write that is currently visible to reads is durable.
    pub async fn wait_all_durable(&self) -> Result<(), StoreError> {
        let written_seq = self.blocking.run(|| self.store.last_seq()).await;
        self.flusher.wait_durable(written_seq).await
    }

    pub fn encode_context_token(&self, key: &Key, context: &ClientContext) -> String {
        context_token::mint(&self.context_token_key, &self.cluster, key, context)
    }
}
