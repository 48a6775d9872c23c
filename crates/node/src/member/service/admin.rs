//! Implements `AdminService`: access tokens, exports, imports, Merkle tree comparisons, repairs, membership
//! changes and simulated partitions.
//!
//! `member` is this node's own state as a cluster member. It is absent until the node has joined a cluster.

use std::time::Duration;

use api::{Drills, Imported, Leave, RepairBegun, TreeRange};
use gossip::core::ServingState;
use history::record::Cause;
use service::{
    AccessToken, AccessTokenRequest, AdminService, EvictionView, ExportStream, Identity, ImportRequest,
    NewAccessToken, ServiceError, TreeComparison, TreePath, WriteOptions,
};

use super::{NodeService, access_tokens, import};
use crate::replica::{export, tree};

impl AdminService for NodeService {
    async fn authenticate(&self, access_token: &str) -> Result<Identity, ServiceError> {
        access_tokens::authenticate(self, access_token).await
    }

    async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        access_tokens::list(self).await
    }

    async fn create_access_token(&self, request: AccessTokenRequest) -> Result<NewAccessToken, ServiceError> {
        access_tokens::create(self, request).await
    }

    async fn revoke_access_token(&self, name: String) -> Result<(), ServiceError> {
        access_tokens::revoke(self, &name).await
    }

    async fn export(&self, prefix: Vec<u8>, is_admin: bool) -> Result<ExportStream, ServiceError> {
        export::export(self.replica_for_read()?, prefix, is_admin)
    }

    async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        let options = WriteOptions { author: request.author.clone(), ..WriteOptions::default() };
        let write = self.admit_change(&options, Cause::Import)?.for_many_keys();
        if !request.dry_run {
            let siblings = request.entries.iter().flat_map(|exported| exported.entry.siblings());
            self.node_state
                .supervisor
                .disk_space
                .admit_write(siblings.map(|sibling| sibling.value().len()).sum())?;
        }
        self.abort_on_disk_hang(import::import(write, request)).await
    }

    async fn recover(&self, request: service::RecoveryRequest) -> Result<api::Recovered, ServiceError> {
        let options = WriteOptions { author: request.author.clone(), ..WriteOptions::default() };
        let write = self.admit_change(&options, Cause::Import)?.for_many_keys();
        if !request.dry_run {
            let siblings = request.entries.iter().flat_map(|saved| saved.entry.siblings());
            self.node_state
                .supervisor
                .disk_space
                .admit_write(siblings.map(|sibling| sibling.value().len()).sum())?;
        }
        self.abort_on_disk_hang(super::recovery::recover(write, request)).await
    }

    fn history(&self) -> Result<&dyn service::HistoryService, ServiceError> {
        Ok(self)
    }

    async fn tree_range(&self, path: TreePath) -> Result<TreeRange, ServiceError> {
        let (node_id, name) = (self.node_state.node, self.node_state.name.clone());
        tree::read_tree_range(self.replica_for_read()?, node_id, name, path).await
    }

    async fn compare(&self, peer: String, path: TreePath) -> Result<TreeComparison, ServiceError> {
        super::tree::compare(self.member_for_read()?, &peer, path).await
    }

    async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        if matches!(member.status.borrow().serving, ServingState::Removed | ServingState::Stopping) {
            return Err(self.not_ready_error());
        }
        member.start_repair(&peer).await
    }

    async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.leave_status().await
    }

    async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        // A leaving node refuses writes, so its clients must move first.
        let should_drain = !force && member.is_serving_and_can_leave();
        let _drain_guard = if should_drain { self.client_drain.run().await } else { None };
        member.leave(force).await
    }

    async fn evict(&self, target: String, force: bool) -> Result<EvictionView, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.evict(&target, force).await
    }

    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError> {
        // A drill is a deliberate fault. This one cuts the node off from its peers, to rehearse a partition.
        self.node_state.drills.isolate(duration)
    }
}
