//! The handle through which front ends, such as the HTTP server, call the node. It enforces all permissions.

mod admin;
mod reads;
mod shares;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use api::history::{RangeDeleteOutcome, UndoOffer};
use api::reports::{AgentReport, ReportReceipt, ReportsView};
use api::{Drills, FollowersView, FollowersWaited, KeyRange, Repairs, RosterView};
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use model::{ClusterId, Key, Scope, SpanRef, TraceParent};

pub use self::admin::AdminHandle;
pub use self::reads::ReadGroupHandle;
use self::shares::hold;
use crate::Permission::{Read, Write};
use crate::shares::{Resource, ShareLimits, Shares};
use crate::{
    Access, AccessError, AccessPolicy, Acknowledgement, BatchOperation, BatchRequest, BatchResponse,
    ChangeStream, ClusterView, DeleteRequest, DeleteResponse, EncodedListPage, EventEncoder, EventStream,
    ExportStream, FollowFeatures, FollowerAcceptor, FollowersWaitRequest, Forwarder, GetResponse, Limits,
    ListPage, ListRequest, MetricsEncoder, PairView, PendingUpdate, PendingUpdates, PutRequest, PutResponse,
    ReadOptions, Readiness, ReportCounts, ReportsRequest, RosterRequest, RowEncoder, SampleView, ScanPage,
    Service, ServiceError, TracedRequest, UpdateRequest, UpdatesRequest, WatchRequest, check_timeout,
};

/// How often a stream checks that its access token is still valid.
const ACCESS_RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A front end's only way to call a node.
///
/// Each method checks the client's permissions ([`Access`]), calls the [`Service`] method of the same name,
/// and removes details that the client may not see. If the check fails, the node is not called. The handle
/// must never expose the service that it wraps. [`ServiceHandle::admin`] leads to the operations of admins.
pub struct ServiceHandle<S> {
    service: Arc<S>,
    policy: AccessPolicy,
    shares: Arc<Shares>,
}

impl<S> Clone for ServiceHandle<S> {
    fn clone(&self) -> Self {
        Self {
            service: Arc::clone(&self.service),
            shares: Arc::clone(&self.shares),
            policy: self.policy.clone(),
        }
    }
}

/// Authentication.
impl<S: Service> ServiceHandle<S> {
    pub fn new(service: Arc<S>, policy: AccessPolicy) -> Self {
        Self { service, shares: Shares::new(ShareLimits::UNLIMITED), policy }
    }

    pub fn requires_access_token(&self) -> bool {
        self.policy.requires_token()
    }

    /// Returns the access of a client that has no access token. Such a client may only read the open prefixes if the
    /// node requires tokens, and has admin rights otherwise.
    pub fn unauthenticated_access(&self) -> Access {
        Access::unauthenticated(self.policy.clone(), self.scope().cloned())
    }

    /// Verifies an access token and returns the access that it grants. Errors are redacted as for a client
    /// without a token.
    pub async fn authenticate(&self, access_token: &str) -> Result<Access, ServiceError> {
        let redact = |error| self.unauthenticated_access().redact_error(error);
        let identity = self.service.authenticate(access_token).await.map_err(redact)?;
        Ok(Access::authenticated(identity, access_token, self.scope().cloned()))
    }

    /// Returns a future that completes a few seconds after the client's access token has expired or was
    /// revoked. For a client without a token, it completes if the node starts to require one.
    pub fn wait_for_revocation(&self, access: &Access) -> impl Future<Output = ()> + Send + 'static + use<S> {
        let (service, access) = (Arc::clone(&self.service), access.clone());
        async move {
            let Some(access_token) = access.access_token() else {
                return access.wait_until_restricted().await;
            };
            loop {
                tokio::time::sleep(ACCESS_RECHECK_INTERVAL).await;
                if matches!(
                    service.authenticate(access_token).await,
                    Err(ServiceError::BadAccessToken { .. })
                ) {
                    return;
                }
            }
        }
    }

    /// Checks that the client is an admin, and returns the operations that only admins may use.
    pub fn admin<'a>(&'a self, access: &'a Access) -> Result<AdminHandle<'a, S>, AccessError> {
        access.check_admin()?;
        Ok(AdminHandle { service: &self.service, policy: &self.policy, access })
    }

    /// Checks that the client may list, create and revoke access tokens.
    pub fn check_can_manage_access_tokens(&self, access: &Access) -> Result<(), AccessError> {
        self.admin(access)?.check_access_tokens_enabled()
    }
}

fn redact_acknowledgement(acknowledgement: &mut Option<Acknowledgement>, access: &Access) {
    if let Some(unredacted) = acknowledgement.take_if(|_| !access.is_admin()) {
        let access = access.clone();
        *acknowledgement = Some(unredacted.map_err(move |error| access.redact_error(error)).boxed());
    }
}

/// The operations that need permissions on keys.
impl<S: Service> ServiceHandle<S> {
    pub async fn put(&self, access: &Access, mut request: PutRequest) -> Result<PutResponse, ServiceError> {
        access.check_key(Write, &request.key)?;
        check_timeout(request.options.timeout)?;
        request.options.author = access.author();
        self.service.put(request).await.map_err(|error| access.redact_error(error))
    }

    pub async fn get(
        &self,
        access: &Access,
        key: Key,
        options: ReadOptions,
    ) -> Result<Option<GetResponse>, ServiceError> {
        access.check_key(Read, &key)?;
        check_timeout(options.timeout)?;
        self.service.get(key, options).await.map_err(|error| access.redact_error(error))
    }

    /// Needs no permission, because the token neither reveals nor replaces anything.
    pub fn empty_context_token(&self, key: &Key) -> Option<String> {
        self.service.empty_context_token(key)
    }

    pub async fn delete(
        &self,
        access: &Access,
        mut request: DeleteRequest,
    ) -> Result<DeleteResponse, ServiceError> {
        access.check_key(Write, &request.key)?;
        check_timeout(request.options.timeout)?;
        request.options.author = access.author();
        self.service.delete(request).await.map_err(|error| access.redact_error(error))
    }

    pub async fn start_update(
        &self,
        access: &Access,
        mut request: UpdateRequest,
    ) -> Result<PendingUpdate, ServiceError> {
        access.check_operation(&request.key, &request.operation)?;
        check_timeout(request.options.timeout)?;
        request.options.author = access.author();
        let mut pending =
            self.service.start_update(request).await.map_err(|error| access.redact_error(error))?;
        redact_acknowledgement(&mut pending.acknowledgement, access);
        Ok(pending)
    }

    /// Rejects all updates if the client lacks permission for any of them.
    pub async fn start_updates(
        &self,
        access: &Access,
        w: model::HowMany,
        decision_timeout: std::time::Duration,
        updates: Vec<UpdateRequest>,
    ) -> Result<PendingUpdates, ServiceError> {
        for update in &updates {
            access.check_operation(&update.key, &update.operation)?;
        }
        let request = UpdatesRequest { author: access.author(), w, decision_timeout, updates };
        let PendingUpdates { responses, mut acknowledgement } =
            self.service.start_updates(request).await.map_err(|error| access.redact_error(error))?;
        redact_acknowledgement(&mut acknowledgement, access);
        let responses =
            responses.into_iter().map(|response| response.map_err(|error| access.redact_error(error)));
        Ok(PendingUpdates { responses: responses.collect(), acknowledgement })
    }

    pub async fn scan(
        &self,
        access: &Access,
        prefix: Vec<u8>,
        cursor: u64,
    ) -> Result<ScanPage, ServiceError> {
        access.check_prefix(Read, &prefix)?;
        self.service.scan(prefix, cursor).await.map_err(|error| access.redact_error(error))
    }

    pub async fn list(&self, access: &Access, request: ListRequest) -> Result<ListPage, ServiceError> {
        access.check_prefix(Read, &request.range.prefix)?;
        self.service.list(request).await.map_err(|error| access.redact_error(error))
    }

    /// Like `list`, but returns the rows as `encoder` writes them.
    pub async fn list_encoded(
        &self,
        access: &Access,
        request: ListRequest,
        encoder: RowEncoder,
    ) -> Result<EncodedListPage, ServiceError> {
        access.check_prefix(Read, &request.range.prefix)?;
        self.service.list_encoded(request, encoder).await.map_err(|error| access.redact_error(error))
    }

    /// Like `list`, for an import that looks for the keys that were added since its export. An admin may list the keys, but
    /// not the values, of a member that waits for a restore.
    pub async fn list_for_restore(
        &self,
        access: &Access,
        request: ListRequest,
    ) -> Result<ListPage, ServiceError> {
        if !access.is_admin() || request.show != api::Show::Keys {
            return self.list(access, request).await;
        }
        access.check_prefix(Read, &request.range.prefix)?;
        self.service.list_for_restore(request).await
    }

    /// Lists the conflicts under `prefix`, omitting the keys that the client may not read.
    pub async fn list_conflicts(
        &self,
        access: &Access,
        prefix: &[u8],
        cursor: u32,
        limit: usize,
    ) -> Result<crate::ConflictPage, ServiceError> {
        let prefixes = access.readable_prefixes(prefix)?;
        self.service.list_conflicts(prefixes, cursor, limit).await.map_err(|error| access.redact_error(error))
    }

    pub async fn count(&self, access: &Access, ranges: Vec<KeyRange>) -> Result<u64, ServiceError> {
        ranges.iter().try_for_each(|range| access.check_prefix(Read, &range.prefix))?;
        self.service.count(ranges).await.map_err(|error| access.redact_error(error))
    }

    pub async fn count_with_ttl(&self, access: &Access, range: KeyRange) -> Result<u64, ServiceError> {
        access.check_prefix(Read, &range.prefix)?;
        self.service.count_with_ttl(range).await.map_err(|error| access.redact_error(error))
    }

    pub async fn usage(
        &self,
        access: &Access,
        request: crate::UsageRequest,
    ) -> Result<api::UsagePage, ServiceError> {
        access.check_prefix(Read, &request.prefix)?;
        self.service.usage(request).await.map_err(|error| access.redact_error(error))
    }

    /// Counts keys for the dry run of a range delete, which needs the same permission as the delete.
    pub async fn count_deletable(&self, access: &Access, range: KeyRange) -> Result<u64, ServiceError> {
        access.check_prefix(Write, &range.prefix)?;
        self.service.count(vec![range]).await.map_err(|error| access.redact_error(error))
    }

    pub async fn delete_range(
        &self,
        access: &Access,
        mut request: crate::RangeDeleteRequest,
    ) -> Result<(RangeDeleteOutcome, crate::Shortfall), ServiceError> {
        access.check_prefix(Write, &request.range.prefix)?;
        check_timeout(request.options.timeout)?;
        request.options.author = access.author();
        self.service.delete_range(request).await.map_err(|error| access.redact_error(error))
    }

    /// Needs the same permission as the delete.
    pub async fn estimate_undo(
        &self,
        access: &Access,
        range: KeyRange,
        key_count: u64,
    ) -> Result<UndoOffer, ServiceError> {
        access.check_prefix(Write, &range.prefix)?;
        self.service
            .history()?
            .estimate_undo(range, key_count)
            .await
            .map_err(|error| access.redact_error(error))
    }

    /// Rejects the whole batch if the client lacks permission for any of its operations.
    pub async fn batch(
        &self,
        access: &Access,
        mut request: BatchRequest,
    ) -> Result<BatchResponse, ServiceError> {
        access.check_has_any_key_permission()?;
        for operation in &request.operations {
            match operation {
                BatchOperation::Get(key, _) => access.check_key(Read, key)?,
                BatchOperation::Put(put) => access.check_key(Write, &put.key)?,
                BatchOperation::Delete(delete) => access.check_key(Write, &delete.key)?,
                BatchOperation::Update(update) => access.check_operation(&update.key, &update.operation)?,
            }
        }
        check_timeout(request.timeout)?;
        request.author = access.author();
        request.is_for_restore = request.is_for_restore
            && access.is_admin()
            && request.operations.iter().all(|operation| matches!(operation, BatchOperation::Delete(_)));
        let redact = |error| access.redact_error(error);
        let BatchResponse { outcomes, shortfall, memory } =
            self.service.batch(request).await.map_err(redact)?;
        Ok(BatchResponse {
            outcomes: outcomes.into_iter().map(|outcome| outcome.map_err(redact)).collect(),
            shortfall,
            memory,
        })
    }

    /// The stream ends when the client's access token is revoked.
    pub async fn watch(
        &self,
        access: &Access,
        request: WatchRequest,
        encoder: EventEncoder,
    ) -> Result<EventStream, ServiceError> {
        access.check_prefix(Read, &request.prefix)?;
        let permit = self.acquire_share(access, Resource::Watches, || false).await?;
        let events =
            self.service.watch(request, encoder).await.map_err(|error| access.redact_error(error))?;
        Ok(hold(events, permit).take_until(self.wait_for_revocation(access)).boxed())
    }

    /// The stream only signals changes and carries no data, so it does not end when the access token is
    /// revoked. The caller must authenticate again before it reads the key after a change.
    pub async fn watch_key(&self, access: &Access, key: Key) -> Result<ChangeStream, ServiceError> {
        access.check_key(Read, &key)?;
        let permit = self.acquire_share(access, Resource::Watches, || false).await?;
        let changes = self.service.watch_key(key).await.map_err(|error| access.redact_error(error))?;
        Ok(hold(changes, permit).boxed())
    }

    /// If the client's access token is revoked, the stream ends early, without the trailer that marks a
    /// complete export.
    pub async fn export(&self, access: &Access, prefix: Vec<u8>) -> Result<ExportStream, ServiceError> {
        access.check_prefix(Read, &prefix)?;
        let permit = self.acquire_share(access, Resource::Exports, || false).await?;
        let chunks = self
            .service
            .export(prefix, access.is_admin())
            .await
            .map_err(|error| access.redact_error(error))?;
        let (revocation, access) = (self.wait_for_revocation(access), access.clone());
        Ok(hold(chunks, permit)
            .map(move |chunk| chunk.map_err(|error| access.redact_error(error)))
            .take_until(revocation)
            .boxed())
    }

    /// Returns how current this node's data is, as a time in Unix milliseconds. This node has all writes that
    /// a majority of the members had at that time.
    pub fn majority_sync_time_ms(&self) -> Option<u64> {
        self.service.majority_sync_time_ms()
    }

    pub fn is_catalogue_stale(&self, prefix: &[u8]) -> bool {
        self.service.is_catalogue_stale(prefix)
    }

    pub fn limits(&self) -> Limits {
        self.service.limits()
    }
}

/// The methods of [`crate::FollowerService`].
impl<S: Service> ServiceHandle<S> {
    /// The node checks the token itself, whatever the access policy is. Errors are redacted as for a client
    /// without a token.
    pub async fn admit_follower(
        &self,
        access_token: Option<&str>,
        features: FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        let result = self.service.admit_follower(access_token.map(str::to_owned), features).await;
        result.map_err(|error| self.unauthenticated_access().redact_error(error))
    }

    /// Any valid access token may read the view, but only admins see URLs and the details of failures.
    pub fn followers_view(&self, access: &Access) -> Result<FollowersView, AccessError> {
        access.check_authenticated()?;
        let mut view = self.service.followers_view();
        view.scope = self.scope().map(model::Scope::encoded_prefixes);
        Ok(access.redact_followers_view(view))
    }

    /// Any valid access token may read the roster, but only admins see scopes and the details of warnings.
    pub fn list_followers(
        &self,
        access: &Access,
        request: &RosterRequest,
    ) -> Result<RosterView, ServiceError> {
        access.check_authenticated()?;
        let mut view = self.service.roster()?.list(request);
        access.redact_roster(&mut view);
        Ok(view)
    }

    pub async fn wait_for_followers(
        &self,
        access: &Access,
        request: FollowersWaitRequest,
    ) -> Result<FollowersWaited, ServiceError> {
        access.check_authenticated()?;
        let mut waited = self.service.roster()?.wait(request).await?;
        waited.followers.iter_mut().for_each(|entry| access.redact_roster_entry(entry));
        Ok(waited)
    }

    /// Needs no permission, because the forwarder adds no credentials. The member that receives a request
    /// checks the client's own access token.
    pub fn forwarder(&self) -> Option<Arc<dyn Forwarder>> {
        self.service.forwarder()
    }

    pub fn scope(&self) -> Option<&Scope> {
        self.service.scope()
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.service.cluster_id()
    }

    pub fn reaches_majority(&self) -> bool {
        self.service.reaches_majority()
    }

    pub fn is_catching_up(&self) -> bool {
        self.service.is_catching_up()
    }

    pub fn is_follower(&self) -> bool {
        self.forwarder().is_some()
    }
}

/// The methods of [`crate::ReportService`].
impl<S: Service> ServiceHandle<S> {
    pub fn put_report(
        &self,
        access: &Access,
        bundle: &str,
        agent: &str,
        report: AgentReport,
    ) -> Result<ReportReceipt, ServiceError> {
        access.check_can_report(bundle)?;
        Ok(self.service.reports()?.put(access.display_name(), bundle, agent, report))
    }

    pub fn list_reports(
        &self,
        access: &Access,
        request: &ReportsRequest,
    ) -> Result<ReportsView, ServiceError> {
        access.check_can_read_bundle(&request.bundle)?;
        Ok(self.service.reports()?.list(request))
    }

    /// Any valid access token may read the counts, because they are part of the metrics.
    pub fn count_reports(&self, access: &Access) -> Result<ReportCounts, ServiceError> {
        access.check_authenticated()?;
        Ok(self.service.reports()?.counts())
    }
}

/// The methods of [`crate::TelemetryService`]. Any valid access token may read the status and the metrics.
impl<S: Service> ServiceHandle<S> {
    pub async fn cluster_view(&self, access: &Access) -> Result<ClusterView, AccessError> {
        access.check_authenticated()?;
        let mut view = self.service.cluster_view().await;
        view.node.warnings.extend(self.shares.warnings());
        Ok(access.redact_cluster_view(view))
    }

    pub fn member_endpoints(&self, access: &Access) -> Result<api::EndpointsView, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.member_endpoints())
    }

    pub async fn peer_views(&self, access: &Access) -> Result<Vec<api::ClusterView>, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.peer_views(access.access_token().map(str::to_owned)).await)
    }

    /// Returns, for each pair of members, when they were last verified to have the same data.
    pub fn member_pairs(&self, access: &Access) -> Result<Vec<PairView>, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.member_pairs())
    }

    pub fn conflict_count(&self, access: &Access) -> Result<u64, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.conflict_count())
    }

    pub async fn repairs(&self, access: &Access) -> Result<Repairs, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.repairs().await)
    }

    pub fn status_history(&self, access: &Access) -> Result<Vec<SampleView>, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.status_history())
    }

    pub fn drills(&self, access: &Access) -> Result<Drills, AccessError> {
        access.check_authenticated()?;
        Ok(self.service.drills())
    }

    pub async fn write_metrics(
        &self,
        access: &Access,
        encoder: &mut MetricsEncoder,
    ) -> Result<(), AccessError> {
        access.check_authenticated()?;
        self.service.write_metrics(encoder).await;
        Ok(())
    }

    /// Needs no access token, because load balancers have none.
    pub fn readiness(&self, access: &Access) -> Readiness {
        let mut readiness = self.service.readiness();
        if let Readiness::Ready(warnings) = &mut readiness {
            warnings.extend(self.shares.warnings());
        }
        access.redact_readiness(readiness)
    }

    /// Starts a tracing span for a request, or returns `None` if the request is not traced.
    pub fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef> {
        self.service.start_span(parent)
    }

    pub fn finish_span(&self, request: TracedRequest) {
        self.service.finish_span(request);
    }

    pub fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static + use<S> {
        let service = Arc::clone(&self.service);
        async move { service.wait_for_shutdown().await }
    }
}
