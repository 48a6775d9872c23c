//! Admits imports, Merkle tree comparisons, repairs and membership changes.
//!
//! `member` is this node's own state as a cluster member. It is absent until the node has joined a cluster.

use api::{Imported, Leave, RepairBegun};
use gossip::core::ServingState;
use history::record::Cause;
use model::HowMany;
use service::{EvictionView, ImportRequest, ServiceError, TreeComparison, TreePath, WriteOptions};

use super::{MemberService, import};

impl MemberService {
    pub async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        let options = WriteOptions { author: request.author.clone(), ..WriteOptions::internal(HowMany::ONE) };
        let write = self.admit_change(&options, self.recorder(&options, Cause::Import))?;
        if !request.dry_run {
            let siblings = request.entries.iter().flat_map(|exported| exported.entry.siblings());
            self.node_state
                .supervisor
                .disk_space
                .admit_write(siblings.map(|sibling| sibling.value().len()).sum())?;
        }
        let tokens = self.tokens_to_confirm(&request);
        let imported = self.abort_on_disk_hang(import::import(self, write, request)).await?;
        self.abort_on_disk_hang(self.confirm_tokens(tokens)).await?;
        Ok(imported)
    }

    pub async fn recover(&self, request: service::RecoveryRequest) -> Result<api::Recovered, ServiceError> {
        let options = WriteOptions { author: request.author.clone(), ..WriteOptions::internal(HowMany::ONE) };
        let write = self.admit_change(&options, self.recorder(&options, Cause::Import))?;
        if !request.dry_run {
            let siblings = request.entries.iter().flat_map(|saved| saved.entry.siblings());
            self.node_state
                .supervisor
                .disk_space
                .admit_write(siblings.map(|sibling| sibling.value().len()).sum())?;
        }
        self.abort_on_disk_hang(super::recovery::recover(self, write, request)).await
    }

    pub async fn compare(
        &self,
        peer: String,
        path: TreePath,
        access_token: Option<String>,
    ) -> Result<TreeComparison, ServiceError> {
        super::tree::compare(&self.node_state, self.member_for_read()?, &peer, path, access_token).await
    }

    pub async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        if matches!(member.status.borrow().serving, ServingState::Removed | ServingState::Stopping) {
            return Err(self.not_ready_error());
        }
        member.start_repair(&peer).await
    }

    pub async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.leave_status().await
    }

    pub async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready_error())?;
        // A leaving node refuses writes, so its clients must move first.
        let should_drain = !force && member.is_serving_and_can_leave();
        let _drain_guard = if should_drain { self.client_drain.run().await } else { None };
        member.leave(force).await
    }

    pub async fn evict(&self, target: String, force: bool) -> Result<EvictionView, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready_error())?.evict(&target, force).await
    }
}
