//! Implements the traits of the `service` crate, through which the front ends reach the node.
//!
//! One type serves both roles, so the generic code of HTTP and Redis is compiled once. A request either reads the replica,
//! needs a member, or has an implementation for each role.

use std::sync::Arc;
use std::time::Duration;

use api::history::RangeDeleteOutcome;
use api::{
    Drills, FollowersReset, FollowersView, Imported, KeyRange, Leave, Recovered, RepairBegun, Repairs,
    TreeRange,
};
use model::{ClusterId, Key, NodeId, Scope, SpanRef, TraceParent};
use service::{
    AccessToken, AccessTokenRequest, AdminService, BatchOperation, BatchRequest, BatchResponse, ChangeStream,
    ClusterView, ConflictPage, DataService, DeleteRequest, DeleteResponse, EncodedListPage, EventEncoder,
    EventStream, EvictionView, ExportStream, FollowFeatures, FollowerAcceptor, FollowerService, Forwarder,
    GetResponse, HistoryService, Identity, ImportRequest, Limits, ListPage, ListRequest, MetricsEncoder,
    NewAccessToken, PairView, PendingUpdate, PendingUpdates, PutRequest, PutResponse, RangeDeleteRequest,
    ReadGroup, ReadOptions, Readiness, RecoveryRequest, ReportService, RosterService, RowEncoder, SampleView,
    ScanPage, ServiceError, TelemetryService, TracedRequest, TreeComparison, TreePath, UpdateRequest,
    UpdatesRequest, WatchRequest,
};

use crate::follower::FollowerNodeService;
use crate::host::clock::wall_ms;
use crate::host::traces::Tracer;
use crate::member::{MemberService, access_tokens, token_rotation};
use crate::replica::access_tokens::has_other_token;
use crate::replica::operations::GroupReader;
use crate::replica::{Replica, export, listing, tree, usage, watches};

pub enum NodeService {
    Member(MemberService),
    Follower(FollowerNodeService),
}

impl NodeService {
    /// Fails on a follower with `ServiceError::MemberRequired`. The front end then forwards the reads and writes of keys.
    fn member(&self) -> Result<&MemberService, ServiceError> {
        match self {
            Self::Member(member) => Ok(member),
            Self::Follower(follower) => Err(follower.state.member_required_error()),
        }
    }

    /// Returns the replica even if the node does not serve reads.
    fn replica(&self) -> Option<Arc<Replica>> {
        match self {
            Self::Member(member) => member.node_state.member().map(|active| Arc::clone(&active.replica)),
            Self::Follower(follower) => follower.state.serving().map(|serving| serving.replica),
        }
    }

    fn replica_for_read(&self) -> Result<Arc<Replica>, ServiceError> {
        match self {
            Self::Member(member) => member.replica_for_read(),
            Self::Follower(follower) => follower.replica_for_read(),
        }
    }

    async fn wait_for_catalogue(&self, prefix: &[u8]) {
        if self.is_catalogue_stale(prefix)
            && let Some(replica) = self.replica()
        {
            replica.wait_for_first_sync().await;
        }
    }

    fn id_and_name(&self) -> (NodeId, String) {
        match self {
            Self::Member(member) => (member.node_state.node, member.node_state.name.clone()),
            Self::Follower(follower) => (follower.state.id, follower.state.name.clone()),
        }
    }

    fn tracer(&self) -> Option<&Tracer> {
        match self {
            Self::Member(member) => member.node_state.tracer.as_deref(),
            Self::Follower(follower) => follower.state.tracer.as_deref(),
        }
    }
}

impl DataService for NodeService {
    async fn put(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        self.member()?.put(request).await
    }

    async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        self.wait_for_catalogue(key.as_bytes()).await;
        match self {
            Self::Member(member) => member.get(key, options).await,
            Self::Follower(follower) => follower.get(key, options).await,
        }
    }

    fn empty_context_token(&self, key: &Key) -> Option<String> {
        self.replica().map(|replica| replica.empty_context_token(key))
    }

    async fn delete(&self, request: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        self.member()?.delete(request).await
    }

    async fn start_update(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        self.wait_for_catalogue(request.key.as_bytes()).await;
        match self {
            Self::Member(member) => member.start_update(request).await,
            Self::Follower(follower) => follower.start_update(request).await,
        }
    }

    async fn start_updates(&self, request: UpdatesRequest) -> Result<PendingUpdates, ServiceError> {
        for update in &request.updates {
            self.wait_for_catalogue(update.key.as_bytes()).await;
        }
        self.member()?.start_updates(request).await
    }

    async fn start_transaction(
        &self,
        request: service::TransactionRequest<'_>,
        collector: &mut dyn service::OutcomeCollector,
    ) -> Result<service::PendingTransaction, service::TransactionError> {
        let keys = request.keys();
        for key in &keys {
            self.wait_for_catalogue(key.as_bytes()).await;
        }
        match self {
            Self::Member(member) => member.start_transaction(request, &keys, collector).await,
            Self::Follower(follower) => follower.start_transaction(request, &keys, collector).await,
        }
    }

    fn begin_reads(&self) -> Option<Box<dyn ReadGroup>> {
        let replica = self.replica_for_read().ok()?;
        Some(match self {
            Self::Member(member) => Box::new(GroupReader::new(replica, member.start_group_timer())),
            Self::Follower(_) => Box::new(GroupReader::new(replica, drop)),
        })
    }

    async fn scan(&self, prefix: Vec<u8>, cursor: u64) -> Result<ScanPage, ServiceError> {
        self.wait_for_catalogue(&prefix).await;
        listing::scan(self.replica_for_read()?, prefix, cursor).await
    }

    async fn list(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        self.wait_for_catalogue(&request.range.prefix).await;
        listing::list(self.replica_for_read()?, request).await
    }

    async fn list_encoded(
        &self,
        request: ListRequest,
        encoder: RowEncoder,
    ) -> Result<EncodedListPage, ServiceError> {
        self.wait_for_catalogue(&request.range.prefix).await;
        listing::list_encoded(self.replica_for_read()?, request, encoder).await
    }

    async fn list_for_restore(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        match self {
            Self::Member(member) => listing::list(member.for_recovery().replica_for_read()?, request).await,
            Self::Follower(_) => self.list(request).await,
        }
    }

    async fn list_conflicts(
        &self,
        prefixes: Vec<Vec<u8>>,
        cursor: u32,
        limit: usize,
    ) -> Result<ConflictPage, ServiceError> {
        listing::list_conflicts(self.replica_for_read()?, prefixes, cursor, limit).await
    }

    async fn count(&self, ranges: Vec<KeyRange>) -> Result<u64, ServiceError> {
        for range in &ranges {
            self.wait_for_catalogue(&range.prefix).await;
        }
        listing::count(|| self.replica_for_read(), ranges).await
    }

    async fn count_with_ttl(&self, range: KeyRange) -> Result<u64, ServiceError> {
        listing::count_with_ttl(|| self.replica_for_read(), range).await
    }

    async fn usage(&self, request: service::UsageRequest) -> Result<api::UsagePage, ServiceError> {
        usage::measure(self.replica_for_read()?, request).await
    }

    async fn delete_range(
        &self,
        request: RangeDeleteRequest,
    ) -> Result<(RangeDeleteOutcome, service::Shortfall), ServiceError> {
        self.member()?.delete_range(request).await
    }

    async fn batch(&self, request: BatchRequest) -> Result<BatchResponse, ServiceError> {
        for operation in &request.operations {
            if let BatchOperation::Get(key, _) = operation {
                self.wait_for_catalogue(key.as_bytes()).await;
            }
        }
        match self {
            Self::Member(member) if request.is_for_restore => member.for_recovery().batch(request).await,
            Self::Member(member) => member.batch(request).await,
            Self::Follower(follower) => follower.batch(request).await,
        }
    }

    async fn watch(&self, request: WatchRequest, encoder: EventEncoder) -> Result<EventStream, ServiceError> {
        self.wait_for_catalogue(&request.prefix).await;
        watches::watch(&self.replica_for_read()?, request, encoder)
    }

    async fn watch_key(&self, key: Key) -> Result<ChangeStream, ServiceError> {
        watches::watch_key(&self.replica_for_read()?, &key)
    }

    fn majority_sync_time_ms(&self) -> Option<u64> {
        match self {
            Self::Member(member) => member.majority_sync_time_ms(),
            Self::Follower(follower) => follower.majority_sync_time_ms(),
        }
    }

    fn is_catalogue_stale(&self, prefix: &[u8]) -> bool {
        let supervisor = match self {
            Self::Member(member) => &member.node_state.supervisor,
            Self::Follower(follower) => &follower.state.supervisor,
        };
        // Every read asks, so a node without a catalogue avoids the locks.
        !supervisor.settings.catalogue_prefix.is_empty()
            && self.replica().is_some_and(|replica| replica.is_catalogue_stale(prefix))
    }

    fn limits(&self) -> Limits {
        match self {
            Self::Member(member) => Limits { value_bytes_max: member.node_state.limits.value_bytes_max },
            Self::Follower(follower) => Limits { value_bytes_max: follower.state.value_bytes_max },
        }
    }
}

impl AdminService for NodeService {
    async fn authenticate(&self, access_token: &str) -> Result<Identity, ServiceError> {
        match self {
            Self::Member(member) => access_tokens::authenticate(member, access_token).await,
            Self::Follower(follower) => follower.authenticate(access_token).await,
        }
    }

    async fn authenticate_with_majority(&self, access_token: &str) -> Result<Identity, ServiceError> {
        access_tokens::authenticate_with_majority(self.member()?, access_token).await
    }

    async fn has_other_access_token(&self, name: &str) -> bool {
        let Some(replica) = self.replica() else { return false };
        replica.blocking_limiter.run(|| has_other_token(&replica, name)).await
    }

    async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        access_tokens::list(&self.member()?.for_recovery()).await
    }

    async fn create_access_token(&self, request: AccessTokenRequest) -> Result<NewAccessToken, ServiceError> {
        access_tokens::create(self.member()?, request).await
    }

    async fn rotate_access_token(
        &self,
        name: String,
        overlap: Duration,
        ttl: Option<Duration>,
    ) -> Result<NewAccessToken, ServiceError> {
        token_rotation::rotate(self.member()?, &name, overlap, ttl).await
    }

    async fn revoke_access_token(&self, name: String) -> Result<bool, ServiceError> {
        access_tokens::revoke(&self.member()?.for_recovery(), &name).await
    }

    async fn export(&self, prefix: Vec<u8>, is_admin: bool) -> Result<ExportStream, ServiceError> {
        let replica = match self {
            Self::Member(member) => member.replica_for_read()?,
            Self::Follower(follower) => follower.replica_for_export()?,
        };
        export::export(replica, prefix, is_admin)
    }

    async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        self.member()?.for_recovery().import(request).await
    }

    async fn recover(&self, request: RecoveryRequest) -> Result<Recovered, ServiceError> {
        self.member()?.for_recovery().recover(request).await
    }

    fn quotas(&self) -> Result<&dyn service::QuotaService, ServiceError> {
        Ok(self.member()?)
    }

    fn history(&self) -> Result<&dyn HistoryService, ServiceError> {
        Ok(self.member()?)
    }

    async fn tree_range(&self, path: TreePath) -> Result<TreeRange, ServiceError> {
        let (id, name) = self.id_and_name();
        tree::read_tree_range(self.replica_for_read()?, id, name, path).await
    }

    async fn compare(
        &self,
        peer: String,
        path: TreePath,
        access_token: Option<String>,
    ) -> Result<TreeComparison, ServiceError> {
        self.member()?.compare(peer, path, access_token).await
    }

    async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        self.member()?.start_repair(peer).await
    }

    async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.member()?.leave_status().await
    }

    async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        self.member()?.leave(force).await
    }

    async fn evict(&self, target: String, force: bool) -> Result<EvictionView, ServiceError> {
        self.member()?.evict(target, force).await
    }

    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError> {
        self.member()?.node_state.drills.isolate(duration)
    }
}

impl FollowerService for NodeService {
    async fn admit_follower(
        &self,
        access_token: Option<String>,
        features: FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        match self {
            Self::Member(member) => member.admit_follower(access_token, features).await,
            Self::Follower(follower) => follower.admit_follower(access_token, features).await,
        }
    }

    fn followers_view(&self) -> FollowersView {
        match self {
            Self::Member(member) => member.followers_view(),
            Self::Follower(follower) => follower.state.followers_view(follower.admission.as_ref()),
        }
    }

    fn reports(&self) -> Result<&dyn ReportService, ServiceError> {
        Ok(&*self.member()?.reports)
    }

    fn roster(&self) -> Result<Box<dyn RosterService>, ServiceError> {
        self.member()?.roster()
    }

    async fn reset_followers(&self, replaces: Option<ClusterId>) -> Result<FollowersReset, ServiceError> {
        self.member()?.for_accepting_loss().reset_followers(replaces).await
    }

    fn scope(&self) -> Option<&Scope> {
        let Self::Follower(follower) = self else { return None };
        follower.state.supervisor.settings.follow_prefix.as_ref()
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.replica().map(|replica| replica.cluster)
    }

    fn reaches_majority(&self) -> bool {
        match self {
            Self::Member(member) => member.node_state.reaches_majority(),
            Self::Follower(follower) => follower.state.contact().reaches_majority,
        }
    }

    fn is_catching_up(&self) -> bool {
        matches!(self, Self::Member(member) if member.node_state.is_catching_up())
    }

    fn forwarder(&self) -> Option<Arc<dyn Forwarder>> {
        let Self::Follower(follower) = self else { return None };
        Some(Arc::clone(&follower.forwarder) as Arc<dyn Forwarder>)
    }
}

impl TelemetryService for NodeService {
    async fn cluster_view(&self) -> ClusterView {
        // Building the view reads the store, and may block.
        let mut view = match self {
            Self::Member(member) => match self.replica() {
                Some(replica) => replica.blocking_limiter.run(|| member.node_state.cluster_view()).await,
                None => member.node_state.cluster_view(),
            },
            Self::Follower(follower) => {
                let state = Arc::clone(&follower.state);
                let view = tokio::task::spawn_blocking(move || state.cluster_view()).await;
                view.unwrap_or_else(|_| follower.state.cluster_view())
            }
        };
        let Some(replica) = self.replica() else { return view };
        let internal_keys = replica.summarize_internal_keys().await;
        view.keys = view.keys.saturating_sub(internal_keys.count);
        view.conflicts = Some(replica.store.conflict_count()).filter(|count| *count > 0);
        if matches!(self, Self::Member(_)) {
            view.expiring_tokens = internal_keys.expiring_tokens;
        }
        view
    }

    fn member_endpoints(&self) -> api::EndpointsView {
        let endpoints = self.member().map(|member| member.node_state.member_urls()).unwrap_or_default();
        api::EndpointsView::new(self.replica().map(|replica| replica.cluster.to_string()), endpoints)
    }

    async fn peer_views(&self, access_token: Option<String>) -> Vec<api::ClusterView> {
        let Ok(member) = self.member() else { return Vec::new() };
        member.node_state.peer_views(access_token).await
    }

    fn member_pairs(&self) -> Vec<PairView> {
        self.member().map(|member| member.node_state.pair_views()).unwrap_or_default()
    }

    fn conflict_count(&self) -> u64 {
        self.replica().map_or(0, |replica| replica.store.conflict_count())
    }

    async fn repairs(&self) -> Repairs {
        let (node_id, node) = self.id_and_name();
        let empty = Repairs {
            node,
            node_id,
            now_ms: wall_ms(),
            repairs: Vec::new(),
            checks: 0,
            outcomes: Default::default(),
            failures: Default::default(),
            totals: Default::default(),
            governor: None,
        };
        if let Self::Member(member) = self { member.node_state.repairs_view(empty) } else { empty }
    }

    fn status_history(&self) -> Vec<SampleView> {
        self.member().map(|member| member.node_state.history.samples()).unwrap_or_default()
    }

    fn drills(&self) -> Drills {
        match self {
            Self::Member(member) => member.node_state.drills.view(),
            Self::Follower(follower) => {
                let node = follower.state.name.clone();
                Drills { node, allowed: false, isolated_until_ms: None, remaining_ms: None }
            }
        }
    }

    fn readiness(&self) -> Readiness {
        match self {
            Self::Member(MemberService { node_state, .. }) => node_state.readiness(),
            Self::Follower(FollowerNodeService { state, .. }) => state
                .not_ready_reason()
                .map_or_else(|| Readiness::Ready(state.warnings()), Readiness::NotReady),
        }
    }

    async fn write_metrics(&self, encoder: &mut MetricsEncoder) {
        match self {
            Self::Member(member) => member.node_state.encode_metrics(encoder).await,
            Self::Follower(follower) => follower.state.encode_metrics(encoder).await,
        }
    }

    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef> {
        self.tracer()?.start_request_span(parent)
    }

    fn finish_span(&self, request: TracedRequest) {
        if let Some(tracer) = self.tracer() {
            tracer.record_request(request);
        }
    }

    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static {
        match self {
            Self::Member(member) => member.draining.clone().cancelled_owned(),
            Self::Follower(follower) => follower.draining.clone().cancelled_owned(),
        }
    }
}
