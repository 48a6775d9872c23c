//! Implements the data, administration and follower operations of a follower. Reads use the local replica.
//! Everything else fails with `ServiceError::MemberRequired`, and the front end then forwards the reads and
//! writes of keys.

use std::sync::Arc;
use std::time::Duration;

use api::{Drills, FollowersReset, FollowersView, Imported, KeyRange, Leave, RepairBegun, TreeRange};
use follow::frames::to_millis;
use model::{ClusterId, HowMany, Key};
use requests::reads::ReadPlan;
use service::{
    AccessToken, AccessTokenRequest, AdminService, BatchRequest, BatchResponse, ChangeStream, DataService,
    DeleteRequest, DeleteResponse, EventEncoder, EventStream, EvictionView, ExportStream, FollowFeatures,
    FollowerAcceptor, FollowerService, Forwarder, GetResponse, Identity, ImportRequest, Limits, ListPage,
    ListRequest, NewAccessToken, PendingUpdate, PutRequest, PutResponse, ReadOptions, ScanPage, ServiceError,
    TreeComparison, TreePath, UpdateRequest, WatchRequest,
};
use tokio_util::sync::CancellationToken;
use transport::access_token::OPERATOR_NAME;

use super::forward::SeedForwarder;
use super::state::{FollowerState, Serving};
use crate::replica::{Replica, access_tokens, batch, export, listing, operations, tree, watches};
use crate::upstream::admission::Admission;

pub(super) struct FollowerNodeService {
    pub state: Arc<FollowerState>,
    pub draining: CancellationToken,
    /// `None` unless the follower is a relay.
    admission: Option<Admission>,
    forwarder: Arc<SeedForwarder>,
}

impl FollowerNodeService {
    pub fn new(
        state: Arc<FollowerState>,
        admission: Option<Admission>,
        forwarder: SeedForwarder,
        draining: CancellationToken,
    ) -> Self {
        Self { state, draining, admission, forwarder: Arc::new(forwarder) }
    }

    /// Returns the replica for a read of many keys. Any of them could be missing from a damaged replica.
    fn replica_for_read(&self) -> Result<Arc<Replica>, ServiceError> {
        let replica = self.state.serving_for_read()?.replica;
        if replica.store.has_found_damage() {
            let reason = "this follower's copy is damaged, so it serves only reads of single keys until it has a new one";
            return Err(ServiceError::NotReady { reason: reason.into() });
        }
        Ok(replica)
    }

    fn member_required<T>(&self) -> Result<T, ServiceError> {
        Err(self.state.member_required_error())
    }
}

impl DataService for FollowerNodeService {
    async fn put(&self, _: PutRequest) -> Result<PutResponse, ServiceError> {
        self.member_required()
    }

    async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        if options.r != HowMany::default() {
            return self.member_required();
        }
        let Serving { replica, progress } = self.state.serving_for_read()?;
        let read = replica.read_local(&key, options.context.as_deref(), progress.watermark, 1).await?;
        if read.plan != ReadPlan::Local {
            return self.member_required();
        }
        let build = |entry| {
            replica.build_get_response(
                &key,
                &entry,
                options.siblings,
                options.part.as_ref(),
                progress.membership_hash,
            )
        };
        Ok(read.entry.map(build).transpose()?.map(|response| GetResponse { memory: read.memory, ..response }))
    }

    async fn delete(&self, _: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        self.member_required()
    }

    async fn start_update(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        if request.is_write() {
            return self.member_required();
        }
        operations::read(&self.state.serving_for_read()?.replica, &request).await
    }

    async fn scan(&self, prefix: Vec<u8>, cursor: u64) -> Result<ScanPage, ServiceError> {
        listing::scan(self.replica_for_read()?, prefix, cursor).await
    }

    async fn list(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        listing::list(self.replica_for_read()?, request).await
    }

    async fn list_conflicts(
        &self,
        prefixes: Vec<Vec<u8>>,
        cursor: u32,
        limit: usize,
    ) -> Result<service::ConflictPage, ServiceError> {
        listing::list_conflicts(self.replica_for_read()?, prefixes, cursor, limit).await
    }

    async fn count(&self, range: KeyRange) -> Result<u64, ServiceError> {
        listing::count(|| self.replica_for_read(), range).await
    }

    async fn delete_range(
        &self,
        _: service::RangeDeleteRequest,
    ) -> Result<api::history::RangeDeleteOutcome, ServiceError> {
        self.member_required()
    }

    async fn batch(&self, request: BatchRequest) -> Result<BatchResponse, ServiceError> {
        let Some(keys) = batch::keys_if_read_only(&request.operations) else { return self.member_required() };
        let _permit = batch::acquire_permit(&self.state.supervisor).await?;
        let Serving { replica, progress } = self.state.serving_for_read()?;
        Ok(batch::read_keys(&replica, progress.membership_hash, keys).await)
    }

    async fn watch(&self, request: WatchRequest, encoder: EventEncoder) -> Result<EventStream, ServiceError> {
        watches::watch(&self.replica_for_read()?, request, encoder)
    }

    async fn watch_key(&self, key: Key) -> Result<ChangeStream, ServiceError> {
        watches::watch_key(&self.replica_for_read()?, &key)
    }

    fn majority_sync_time_ms(&self) -> Option<u64> {
        self.state.serving()?.replica.now().wall_ms.checked_sub(to_millis(self.state.staleness()?))
    }

    fn limits(&self) -> Limits {
        Limits { value_bytes_max: self.state.value_bytes_max }
    }
}

impl AdminService for FollowerNodeService {
    fn history(&self) -> Result<&dyn service::HistoryService, ServiceError> {
        self.member_required()
    }

    async fn authenticate(&self, access_token: &str) -> Result<Identity, ServiceError> {
        let access_token = access_tokens::parse(access_token)?;
        if access_token.name == OPERATOR_NAME {
            let reason = "a follower has no cluster secret and cannot check the operator's token; use a token \
                          from `mangrove token new NAME --admin`";
            return Err(ServiceError::BadAccessToken { reason: reason.into() });
        }
        // A stale follower still authenticates, because operators need its status.
        let replica = self.state.serving().ok_or_else(|| self.state.not_ready_error())?.replica;
        replica.blocking_limiter.run(|| access_tokens::look_up(&replica, access_token)).await
    }

    async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        self.member_required()
    }

    async fn create_access_token(&self, _: AccessTokenRequest) -> Result<NewAccessToken, ServiceError> {
        self.member_required()
    }

    async fn revoke_access_token(&self, _: String) -> Result<(), ServiceError> {
        self.member_required()
    }

    async fn export(&self, prefix: Vec<u8>, is_admin: bool) -> Result<ExportStream, ServiceError> {
        export::export(self.replica_for_read()?, prefix, is_admin)
    }

    async fn import(&self, _: ImportRequest) -> Result<Imported, ServiceError> {
        self.member_required()
    }

    async fn recover(&self, _: service::RecoveryRequest) -> Result<api::Recovered, ServiceError> {
        self.member_required()
    }

    async fn tree_range(&self, path: TreePath) -> Result<TreeRange, ServiceError> {
        let (id, name) = (self.state.id, self.state.name.clone());
        tree::read_tree_range(self.replica_for_read()?, id, name, path).await
    }

    async fn compare(&self, _: String, _: TreePath) -> Result<TreeComparison, ServiceError> {
        self.member_required()
    }

    async fn start_repair(&self, _: String) -> Result<RepairBegun, ServiceError> {
        self.member_required()
    }

    async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.member_required()
    }

    async fn leave(&self, _: bool) -> Result<Leave, ServiceError> {
        self.member_required()
    }

    async fn evict(&self, _: String, _: bool) -> Result<EvictionView, ServiceError> {
        self.member_required()
    }

    fn isolate(&self, _: Duration) -> Result<Drills, ServiceError> {
        self.member_required()
    }
}

impl FollowerService for FollowerNodeService {
    async fn admit_follower(
        &self,
        access_token: Option<String>,
        features: FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        let admission = self.admission.as_ref().ok_or(ServiceError::FollowersDisabled)?;
        // A relay that is too stale may not know that a token has been revoked.
        let Serving { replica, progress } = self.state.serving_for_read()?;
        let status = self.state.status().relay.unwrap_or_default();
        admission.admit(replica, progress.requires_token, &status, access_token, features).await
    }

    fn followers_view(&self) -> FollowersView {
        self.state.followers_view(self.admission.as_ref())
    }

    fn reports(&self) -> Result<&dyn service::ReportService, ServiceError> {
        self.member_required()
    }

    fn roster(&self) -> Result<Box<dyn service::RosterService>, ServiceError> {
        self.member_required()
    }

    async fn reset_followers(&self, _: Option<ClusterId>) -> Result<FollowersReset, ServiceError> {
        self.member_required()
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.state.serving().map(|serving| serving.replica.cluster)
    }

    fn reaches_majority(&self) -> bool {
        self.state.staleness().is_some_and(|staleness| staleness < follow::frames::STALE_AFTER)
    }

    fn forwarder(&self) -> Option<Arc<dyn Forwarder>> {
        Some(Arc::clone(&self.forwarder) as Arc<dyn Forwarder>)
    }
}
