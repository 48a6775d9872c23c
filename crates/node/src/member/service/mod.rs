//! Serves the requests that need a member. This file decides whether the member can serve a request.
//! `ServiceHandle` checks permissions before a request gets here.

pub mod access_tokens;
mod admin;
mod batch;
mod data;
mod decided_transaction;
mod decided_writes;
mod decision;
mod edit;
mod followers;
mod history;
mod import;
mod leave_evict;
mod loss;
mod peer_http;
pub(super) mod quorum;
mod quotas;
mod range_delete;
mod recovery;
mod recreate;
mod repairs;
mod reports;
mod responses;
mod roster;
mod steps;
pub mod token_rotation;
mod transaction;
mod tree;
mod update;
mod write;
mod write_group;
mod write_host;
mod write_queue;

use std::collections::BTreeSet;
use std::sync::Arc;

use http_api::ClientDrain;
use parking_lot::Mutex;
use requests::{AccessKind, ServingSnapshot};
use service::ServiceError;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::reports::MemberReports;
use self::write_host::ReplicationPermits;
use self::write_queue::SharedQueue;
use super::state::{ActiveMember, NodeState};
use crate::replica::Replica;

/// The member's part of the node's `Service`.
#[derive(Clone)]
pub struct MemberService {
    pub(crate) node_state: Arc<NodeState>,
    client_drain: ClientDrain,
    /// Cancelled when the node starts to shut down.
    pub draining: CancellationToken,
    write_queue: Arc<SharedQueue>,
    replication_permits: Arc<ReplicationPermits>,
    history_permits: Arc<Semaphore>,
    /// The names of the tokens whose last revocation at this member lacked a majority. Its repetition can therefore succeed.
    unconfirmed_revocations: Arc<Mutex<BTreeSet<String>>>,
    pub reports: Arc<MemberReports>,
    /// See [`Self::for_recovery`].
    is_for_recovery: bool,
}

/// This node's state as a cluster member, and a snapshot of the protocol state that a request needs. The
/// snapshot is taken when the request is admitted.
pub(crate) struct ServingMember {
    pub member: Arc<ActiveMember>,
    pub snapshot: ServingSnapshot,
}

impl MemberService {
    pub fn new(node_state: Arc<NodeState>, client_drain: ClientDrain, draining: CancellationToken) -> Self {
        let service = Self {
            reports: Arc::new(MemberReports::new(node_state.name.clone())),
            node_state,
            client_drain,
            draining,
            write_queue: Arc::default(),
            replication_permits: Arc::default(),
            history_permits: Arc::new(Semaphore::new(history::CONCURRENT_TASKS_MAX)),
            unconfirmed_revocations: Arc::default(),
            is_for_recovery: false,
        };
        service.spawn_history_responder();
        service
    }

    /// Returns this node's copy of the data, or an error if the node cannot serve reads.
    pub fn replica_for_read(&self) -> Result<Arc<Replica>, ServiceError> {
        Ok(Arc::clone(&self.member_for_read()?.replica))
    }

    /// Returns this node's member state, or an error if the node cannot serve reads.
    pub(crate) fn member_for_read(&self) -> Result<Arc<ActiveMember>, ServiceError> {
        Ok(self.member_for_access(AccessKind::Read)?.member)
    }

    /// Runs a request that may write, and aborts it if the disk starts to hang.
    async fn abort_on_disk_hang<T>(
        &self,
        request: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        // If the disk already hangs, the request need not be aborted: a write is rejected before it starts,
        // and a read may still succeed.
        let was_healthy = self.node_state.watchdog.hang_reason().is_none();
        tokio::select! {
            biased;
            result = request => result,
            reason = self.node_state.watchdog.wait_until_hung(), if was_healthy => Err(ServiceError::DiskStalled { reason }),
        }
    }

    fn member_for_access(&self, access: AccessKind) -> Result<ServingMember, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        if self.refuses_because_of_loss(&member) {
            return Err(self.not_ready_error());
        }
        let snapshot = requests::serving_snapshot(&member.status.borrow(), access, member.limits.rules);
        Ok(ServingMember { snapshot: snapshot.ok_or_else(|| self.not_ready_error())?, member })
    }

    /// Returns an error if the disk is too full for client writes. Deletes and repairs skip this check,
    /// because free space is reserved for them.
    pub(crate) fn check_disk_space(&self) -> Result<(), ServiceError> {
        self.node_state.supervisor.disk_space.check_free_space()
    }

    pub(crate) fn not_ready_error(&self) -> ServiceError {
        ServiceError::NotReady {
            reason: self.node_state.not_serving_reason().unwrap_or_else(|| "starting".into()),
        }
    }
}
