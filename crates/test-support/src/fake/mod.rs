//! A fake, in-memory implementation of the service traits, with failure injection for tests. From a client's
//! point of view it follows the same rules as the real service.

mod followers;
mod history;
mod members;
mod multi_key;
mod quotas;
mod reports;
mod roster;
mod sessions;
mod transfer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::{Brake, Drills, Governor, Imported, Leave, LeaveState, RepairBegun, RepairTotals, Repairs};
use api::{FollowRight, FollowersView, KeyRange};
use futures_util::StreamExt;
use futures_util::stream::{iter, unfold};
use http_api::metric;
use model::{
    ClusterId, Dot, Hlc, HowMany, Key, NodeId, Preconditions, SiblingSelection, SpanRef, Tags, TraceParent,
    WriterId,
};
use tokio::sync::watch;

pub use followers::{FakeForwarder, sample_fleet_view, sample_follower_view};
use members::sample_cluster_view;
use service::{
    AccessPolicy, AccessToken, AccessTokenRequest, AdminService, BatchOperation, BatchRequest, BatchResponse,
    ChangeStream, ClusterView, DataService, DeleteRequest, DeleteResponse, EventEncoder, EventId,
    EventStream, EvictionView, ExportStream, GetResponse, Identity, ImportRequest, Limits, ListPage,
    ListRequest, MetricsEncoder, NewAccessToken, PairView, PendingUpdate, PutRequest, PutResponse,
    ReadOptions, Readiness, RefusalKind, Rights, SampleView, ScanPage, ServiceError, ServiceHandle,
    SiblingData, TelemetryService, TracedRequest, TreeComparison, TreePath, UnixMillis, UpdateRequest,
    UpdateResponse, WatchEvent, WatchRequest, WriteOptions,
};
use sessions::{aborted_session, running_session};

pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// The fencing token of every decided write. A 64-bit float cannot represent it.
pub const FENCE: u64 = (1 << 60) + 1;
/// The fake's fixed reference time, in milliseconds since the Unix epoch.
const BASE_TIME_MS: u64 = 1_700_000_000_000;

#[derive(Default)]
pub struct FakeService {
    pub state: Mutex<FakeState>,
    /// Whether the node behaves as if it had not joined a cluster yet. Calls then fail with `NotReady`.
    pub not_ready: AtomicBool,
    /// Whether the node reports a warning while it is ready.
    pub has_warning: AtomicBool,
    /// Whether exports end with an error.
    pub export_fails: AtomicBool,
    /// Whether the access token `web` has been revoked.
    pub web_token_revoked: AtomicBool,
    /// The number of calls that reached the service.
    pub call_count: AtomicUsize,
    /// Notifies the streams of `watch_key` after each write.
    pub change_notifier: watch::Sender<u64>,
    /// The forwarder, which is set if the node is a follower.
    forwarder: OnceLock<Arc<FakeForwarder>>,
    /// The scope, which is set if the node holds only some prefixes.
    pub scope: OnceLock<model::Scope>,
}

#[derive(Default)]
pub struct FakeState {
    pub entries: BTreeMap<Vec<u8>, Vec<SiblingData>>,
    /// A logical clock, which counts the values that were written.
    clock: u64,
    pub failure: Option<InjectedFailure>,
    /// The options of the last write.
    pub last_write_options: WriteOptions,
    /// The options of the last read.
    pub last_read_options: ReadOptions,
    pub updates: Vec<UpdateRequest>,
    /// The `w` and `timeout` options of the last batch. `HowMany` is the write consistency level.
    pub last_batch_options: (HowMany, Option<Duration>),
    /// If set, every write in a batch is applied but then reports this error.
    pub batch_write_error: Option<ServiceError>,
    /// The peers with which a repair was requested.
    pub repair_requests: Vec<String>,
    /// The requested durations of isolation drills, in which a node cuts itself off from its peers.
    pub drill_requests: Vec<Duration>,
    pub drills_disabled: bool,
    pub watch_requests: Vec<WatchRequest>,
    /// The tracing spans of completed requests.
    pub finished_spans: Vec<TracedRequest>,
    /// The view of the followers. The node admits followers only if it has slots.
    pub followers: FollowersView,
    /// The `replaces` argument of each reset of the followers.
    pub follower_resets: Vec<Option<ClusterId>>,
}

#[derive(Clone)]
pub enum InjectedFailure {
    Error(ServiceError),
    Panic,
    Hang,
    /// Each call succeeds after this time.
    Delay(Duration),
}

impl FakeService {
    /// Returns a handle that needs no access tokens.
    pub fn unauthenticated_handle(self: &Arc<Self>) -> ServiceHandle<Self> {
        ServiceHandle::new(Arc::clone(self), AccessPolicy::Open)
    }

    pub fn inject_failure(&self, failure: InjectedFailure) {
        self.state.lock().unwrap().failure = Some(failure);
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().unwrap().entries.is_empty()
    }

    /// Adds a concurrent value, as if it had been replicated from a peer.
    pub fn add_sibling(&self, key: &[u8], value: &[u8], content_type: Option<&str>) {
        let mut state = self.state.lock().unwrap();
        let sibling = state.new_sibling(value.to_vec().into(), content_type.map(str::to_owned), None);
        state.entries.entry(key.to_vec()).or_default().insert(0, sibling);
    }

    pub fn values(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let state = self.state.lock().unwrap();
        state.entries.get(key).into_iter().flatten().map(|sibling| sibling.value.to_vec()).collect()
    }

    /// Counts a call, and fails it if the node is not ready or a failure was injected.
    async fn start_call(&self) -> Result<(), ServiceError> {
        self.call_count.fetch_add(1, Ordering::SeqCst);
        if self.not_ready.load(Ordering::SeqCst) {
            return Err(ServiceError::NotReady { reason: "This node has not joined a cluster yet.".into() });
        }
        let failure = self.state.lock().unwrap().failure.clone();
        match failure {
            None => Ok(()),
            Some(InjectedFailure::Error(error)) => Err(error),
            Some(InjectedFailure::Panic) => panic!("injected panic"),
            Some(InjectedFailure::Delay(delay)) => {
                tokio::time::sleep(delay).await;
                Ok(())
            }
            Some(InjectedFailure::Hang) => {
                tokio::time::sleep(Duration::from_secs(60)).await;
                Ok(())
            }
        }
    }
}

impl FakeState {
    fn new_sibling(
        &mut self,
        value: bytes::Bytes,
        content_type: Option<String>,
        ttl: Option<Duration>,
    ) -> SiblingData {
        self.clock += 1;
        let expires_ms = ttl.map(|ttl| BASE_TIME_MS + self.clock + ttl.as_millis() as u64);
        let dot = Dot { hlc: Hlc::new(BASE_TIME_MS + self.clock, 0), writer: WriterId(1) };
        SiblingData { value, content_type, etag: format!("e{}", self.clock), dot, expires_ms }
    }

    /// Returns a fake context token (the encoded causal context that a client sends back with a write). It
    /// consists of the key's hash and the current clock value.
    fn context_token(&self, key: &Key) -> String {
        format!("t:{}:{}", key.token().0, self.clock)
    }

    /// Evaluates `If-Match` and `If-None-Match`. The real service compares the hashes of siblings, but
    /// comparing the stored entity tags is enough here.
    fn check_preconditions(&self, key: &Key, conditions: &Preconditions) -> Result<(), ServiceError> {
        let siblings = self.entries.get(key.as_bytes()).map_or(&[][..], Vec::as_slice);
        let tags_match = |tags: &Tags, sibling: &SiblingData| match tags {
            Tags::Any => true,
            Tags::These(tags) => tags.contains(&sibling.etag),
        };
        let all_match =
            |tags: &Tags| !siblings.is_empty() && siblings.iter().all(|sibling| tags_match(tags, sibling));
        let none_match = |tags: &Tags| !siblings.iter().any(|sibling| tags_match(tags, sibling));
        if conditions.if_match.as_ref().is_none_or(all_match)
            && conditions.if_none_match.as_ref().is_none_or(none_match)
        {
            return Ok(());
        }
        let etag = siblings.first().map(|sibling| sibling.etag.clone());
        let context = siblings.is_empty().then(|| self.context_token(key));
        Err(ServiceError::ConditionFailed { etag, siblings: siblings.len(), context })
    }

    /// Removes the siblings that existed when the context token was issued, or all siblings if there is no
    /// token.
    fn remove_covered_siblings(
        &mut self,
        key: &Key,
        context_token: Option<String>,
    ) -> Result<(), ServiceError> {
        let clock_at_issue = match context_token {
            None => self.clock,
            Some(context_token) => {
                let clock_text = context_token.strip_prefix(&format!("t:{}:", key.token().0));
                clock_text.and_then(|clock| clock.parse().ok()).ok_or(ServiceError::BadContext {
                    reason: "This token was not issued for this key.".into(),
                })?
            }
        };
        let covered_ms = BASE_TIME_MS + clock_at_issue;
        let siblings = self.entries.entry(key.as_bytes().to_vec()).or_default();
        siblings.retain(|sibling| sibling.dot.hlc.millis() > covered_ms);
        Ok(())
    }
}

fn leave_view(state: LeaveState) -> Leave {
    Leave {
        node: "a".into(),
        node_id: NodeId(1),
        state,
        detail: "Waiting for b to respond.".into(),
        waits_for: vec!["b".into()],
        // The number of keys that may exist only on this node.
        keys_alone: Some(7),
    }
}

fn access_token_view(name: &str, ttl: Option<Duration>) -> api::AccessToken<UnixMillis> {
    let created_ms = BASE_TIME_MS;
    let mut token = api::AccessToken::new(name.to_owned());
    token.read = vec!["app/".to_owned()];
    token.write = vec![String::new()];
    // The creation time.
    token.made = Some(UnixMillis(created_ms));
    token.expires = ttl.map(|ttl| UnixMillis(created_ms + u64::try_from(ttl.as_millis()).unwrap()));
    token
}

fn fence_for(options: &WriteOptions) -> Option<u64> {
    (!options.conditions.is_empty() && options.w != HowMany::ONE).then_some(FENCE)
}

impl DataService for FakeService {
    async fn put(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        self.start_member_call().await?;
        let mut state = self.state.lock().unwrap();
        let previous_count = state.entries.get(request.key.as_bytes()).map_or(0, Vec::len);
        if request.ttl.is_some_and(|ttl| ttl.is_zero()) {
            return Err(ServiceError::BadTtl { reason: "the TTL must be greater than zero".into() });
        }
        state.check_preconditions(&request.key, &request.options.conditions)?;
        let fence = fence_for(&request.options);
        state.last_write_options = request.options;
        if !request.add_as_sibling {
            state.remove_covered_siblings(&request.key, request.context)?;
        }
        let sibling = state.new_sibling(request.value, request.content_type, request.ttl);
        let (etag, expires_ms) = (sibling.etag.clone(), sibling.expires_ms);
        let context_token = state.context_token(&request.key);
        let siblings = state.entries.entry(request.key.as_bytes().to_vec()).or_default();
        siblings.insert(0, sibling);
        let sibling_count = siblings.len();
        let context = (sibling_count == 1).then_some(context_token);
        self.change_notifier.send_modify(|count| *count += 1);
        Ok(PutResponse {
            created: previous_count == 0,
            sibling_count,
            etag,
            context,
            dot: None,
            expires_ms,
            shortfall: Default::default(),
            fence,
        })
    }

    fn empty_context_token(&self, _: &Key) -> Option<String> {
        None
    }

    async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        // A fake follower has seen no context.
        if options.r.or(HowMany::ONE) != HowMany::ONE || options.context.is_some() {
            self.start_member_call().await?;
        } else {
            self.start_call().await?;
        }
        let mut state = self.state.lock().unwrap();
        let selection = options.siblings;
        state.last_read_options = options;
        let entry = state.entries.get(key.as_bytes());
        Ok(entry.map(|siblings| GetResponse {
            siblings: match selection {
                SiblingSelection::Winner => siblings.first().cloned().into_iter().collect(),
                SiblingSelection::All | SiblingSelection::AllWithoutBody => siblings.clone(),
            },
            sibling_count: siblings.len(),
            context: (selection == SiblingSelection::All || siblings.len() < 2)
                .then(|| state.context_token(&key)),
            memory: None,
        }))
    }

    async fn delete(&self, request: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        self.start_member_call().await?;
        let mut state = self.state.lock().unwrap();
        state.check_preconditions(&request.key, &request.options.conditions)?;
        let fence = fence_for(&request.options);
        state.last_write_options = request.options;
        state.remove_covered_siblings(&request.key, request.context)?;
        let sibling_count = state.entries.get(request.key.as_bytes()).map_or(0, Vec::len);
        self.change_notifier.send_modify(|count| *count += 1);
        Ok(DeleteResponse {
            shortfall: Default::default(),
            fence,
            remaining_sibling_count: sibling_count,
            context: (sibling_count == 0).then(|| state.context_token(&request.key)),
        })
    }

    /// Reports that every operation has changed one item. The system tests cover the operations themselves.
    async fn start_update(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        self.start_member_call().await?;
        let outcome = Ok(model::Outcome { number: 1, ..Default::default() });
        let key_state = service::KeyState { fence: fence_for(&request.options), ..Default::default() };
        self.state.lock().unwrap().updates.push(request);
        Ok(PendingUpdate {
            response: UpdateResponse { outcome, key_state },
            acknowledgement: None,
            memory: None,
        })
    }

    async fn start_updates(
        &self,
        request: service::UpdatesRequest,
    ) -> Result<service::PendingUpdates, ServiceError> {
        let mut responses = Vec::new();
        for update in request.updates {
            responses.push(self.start_update(update).await.map(|pending| pending.response));
        }
        Ok(service::PendingUpdates { responses, acknowledgement: None })
    }

    /// Only the Redis port has transactions, and its tests use real nodes.
    async fn start_transaction(
        &self,
        _: service::TransactionRequest<'_>,
        _: &mut dyn service::OutcomeCollector,
    ) -> Result<service::PendingTransaction, service::TransactionError> {
        Err(ServiceError::Internal { reason: "the fake service has no transactions".into() }.into())
    }

    fn begin_reads(&self) -> Option<Box<dyn service::ReadGroup>> {
        None
    }

    async fn scan(&self, prefix: Vec<u8>, _: u64) -> Result<ScanPage, ServiceError> {
        self.start_call().await?;
        let keys = self.live_keys_in(&KeyRange::prefix(prefix)).into_iter();
        let keys = keys.map(|key| Key::new(key).unwrap()).collect();
        Ok(ScanPage { keys, next_cursor: 0, memory: None })
    }

    async fn list(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        self.start_call().await?;
        Ok(self.list_page(&request))
    }

    async fn list_conflicts(
        &self,
        prefixes: Vec<Vec<u8>>,
        _: u32,
        _: usize,
    ) -> Result<service::ConflictPage, ServiceError> {
        self.start_call().await?;
        let mut page = service::ConflictPage::default();
        for (key, siblings) in &self.state.lock().unwrap().entries {
            if siblings.len() > 1 && prefixes.iter().any(|prefix| key.starts_with(prefix)) {
                let item = service::ListItem::from_winner(&siblings[0], siblings.len(), false);
                page.keys.push((Key::new(key.clone()).unwrap(), item));
            }
        }
        Ok(page)
    }

    async fn count(&self, ranges: Vec<KeyRange>) -> Result<u64, ServiceError> {
        self.start_call().await?;
        Ok(ranges.iter().map(|range| self.live_keys_in(range).len() as u64).sum())
    }

    async fn count_with_ttl(&self, _: KeyRange) -> Result<u64, ServiceError> {
        Err(ServiceError::Internal { reason: "the fake service does not count TTLs".into() })
    }

    async fn usage(&self, request: service::UsageRequest) -> Result<api::UsagePage, ServiceError> {
        self.start_call().await?;
        let mut page = api::UsagePage::default();
        let keys = self.live_keys_in(&KeyRange::prefix(request.prefix.clone()));
        for key in keys.into_iter().flat_map(Key::new).filter(|key| Some(key) > request.after.as_ref()) {
            request.add_key(&mut page, &key, key.as_bytes().len() as u64);
        }
        Ok(page)
    }

    async fn delete_range(
        &self,
        request: service::RangeDeleteRequest,
    ) -> Result<(api::history::RangeDeleteOutcome, service::Shortfall), ServiceError> {
        self.start_member_call().await?;
        let outcome = self.apply_range_delete(&request.range, request.limit.unwrap_or(u64::MAX)).await?;
        Ok((outcome, service::Shortfall::default()))
    }

    async fn batch(&self, request: BatchRequest) -> Result<BatchResponse, ServiceError> {
        if request.operations.iter().all(|operation| matches!(operation, BatchOperation::Get(..))) {
            self.start_call().await?;
        } else {
            self.start_member_call().await?;
        }
        self.state.lock().unwrap().last_batch_options = (request.w, request.timeout);
        Ok(BatchResponse {
            outcomes: self.apply_batch(request).await,
            shortfall: Default::default(),
            memory: None,
        })
    }

    async fn watch(&self, request: WatchRequest, encoder: EventEncoder) -> Result<EventStream, ServiceError> {
        self.start_call().await?;
        self.state.lock().unwrap().watch_requests.push(request);
        let heartbeat = move |sequence| {
            (encoder.encode)(&WatchEvent::Heartbeat { id: EventId { incarnation: WriterId(1), sequence } })
        };
        Ok(iter([1, 2].map(heartbeat)).boxed())
    }

    async fn watch_key(&self, _: Key) -> Result<ChangeStream, ServiceError> {
        self.start_call().await?;
        let changes = unfold(self.change_notifier.subscribe(), |mut receiver| async {
            receiver.changed().await.is_ok().then_some(((), receiver))
        });
        Ok(changes.boxed())
    }

    fn majority_sync_time_ms(&self) -> Option<u64> {
        Some(BASE_TIME_MS)
    }

    fn is_catalogue_stale(&self, _: &[u8]) -> bool {
        false
    }

    fn limits(&self) -> Limits {
        Limits { value_bytes_max: VALUE_BYTES_MAX }
    }
}

impl AdminService for FakeService {
    fn quotas(&self) -> Result<&dyn service::QuotaService, ServiceError> {
        service::FollowerService::roster(self)?;
        Ok(&quotas::FakeQuotas)
    }

    fn history(&self) -> Result<&dyn service::HistoryService, ServiceError> {
        service::FollowerService::roster(self)?;
        Ok(self)
    }

    async fn authenticate(&self, access_token: &str) -> Result<Identity, ServiceError> {
        let rights = match access_token {
            "root" => Rights { admin: true, ..Rights::default() },
            "web" if !self.web_token_revoked.load(Ordering::SeqCst) => Rights {
                read: vec![b"app/".to_vec()],
                write: vec![b"app/web/".to_vec()],
                ..Rights::default()
            },
            "edge" => Rights { follow: Some(FollowRight::Leaf), ..Rights::default() },
            "none" => Rights::default(),
            "node-starting" => return Err(ServiceError::NotReady { reason: "opening /data".into() }),
            "store-stopped" => return Err(ServiceError::WritesStopped { reason: "/data is damaged".into() }),
            _ => return Err(ServiceError::BadAccessToken { reason: "the access token is unknown".into() }),
        };
        Ok(Identity { name: access_token.to_owned(), rights })
    }

    async fn authenticate_with_majority(&self, access_token: &str) -> Result<Identity, ServiceError> {
        self.authenticate(access_token).await
    }

    async fn has_other_access_token(&self, _: &str) -> bool {
        true
    }

    async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        self.start_call().await?;
        let mut tokens = vec![access_token_view("web", None)];
        if self.state.lock().unwrap().followers.slots.max > 0 {
            let mut edge = access_token_view("edge", None);
            edge.follow = Some(FollowRight::Leaf);
            tokens.insert(0, edge);
        }
        Ok(tokens)
    }

    async fn create_access_token(&self, request: AccessTokenRequest) -> Result<NewAccessToken, ServiceError> {
        self.start_call().await?;
        if request.name == "web" {
            return Err(ServiceError::AccessTokenExists { name: request.name });
        }
        let Rights { follow, follow_scope, report, .. } = request.rights;
        let mut view = access_token_view(&request.name, request.ttl);
        view.follow = follow;
        view.report = report;
        view.scope = follow_scope.as_ref().map(model::Scope::encoded_prefixes);
        Ok(NewAccessToken { view, token: "the-secret".into() })
    }

    async fn rotate_access_token(
        &self,
        name: String,
        _overlap: Duration,
        ttl: Option<Duration>,
    ) -> Result<NewAccessToken, ServiceError> {
        self.start_call().await?;
        if name != "web" {
            return Err(ServiceError::NoSuchAccessToken { name });
        }
        Ok(NewAccessToken { view: access_token_view(&name, ttl), token: "the-secret".into() })
    }

    async fn revoke_access_token(&self, name: String) -> Result<bool, ServiceError> {
        self.start_call().await?;
        if name == "web" { Ok(true) } else { Err(ServiceError::NoSuchAccessToken { name }) }
    }

    async fn export(&self, prefix: Vec<u8>, _is_admin: bool) -> Result<ExportStream, ServiceError> {
        self.start_call().await?;
        Ok(transfer::build_export(prefix, self.export_fails.load(Ordering::SeqCst)))
    }

    async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        self.start_call().await?;
        Ok(transfer::import(&request))
    }

    async fn recover(&self, request: service::RecoveryRequest) -> Result<api::Recovered, ServiceError> {
        self.start_call().await?;
        let report = |key: &Key| api::RecoveredKey { key: key.to_percent(), ..Default::default() };
        Ok(api::Recovered { keys: request.entries.iter().map(|saved| report(&saved.key)).collect() })
    }

    async fn tree_range(&self, path: TreePath) -> Result<api::TreeRange, ServiceError> {
        self.start_call().await?;
        Ok(transfer::build_tree_range(path, self.state.lock().unwrap().entries.keys()))
    }

    async fn compare(
        &self,
        peer: String,
        path: TreePath,
        _: Option<String>,
    ) -> Result<TreeComparison, ServiceError> {
        self.start_call().await?;
        Ok(transfer::compare(peer, path, self.state.lock().unwrap().entries.keys()))
    }

    async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        self.start_call().await?;
        self.state.lock().unwrap().repair_requests.push(peer.clone());
        match peer.as_str() {
            "a" => Err(ServiceError::NotAPeer { name: peer }),
            "b" => Ok(RepairBegun { peer, peer_id: NodeId(2), since_ms: BASE_TIME_MS }),
            "c" => Err(ServiceError::MemberDown { name: peer }),
            _ => Err(ServiceError::NoSuchMember {
                name: peer,
                members: vec!["a".into(), "b".into()],
                removal_notice: None,
            }),
        }
    }

    async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.start_call().await?;
        Ok(leave_view(LeaveState::Member))
    }

    async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        self.start_member_call().await?;
        Ok(leave_view(if force { LeaveState::Left } else { LeaveState::Leaving }))
    }

    async fn evict(&self, member: String, force: bool) -> Result<EvictionView, ServiceError> {
        self.start_call().await?;
        if !force {
            let detail = format!("{member} is still reachable. Stop it first.");
            return Err(ServiceError::AdminActionRefused { kind: RefusalKind::MemberReachable, detail });
        }
        Ok(EvictionView {
            member,
            member_id: NodeId(2),
            forced: true,
            // The eviction is forced, so there are no counts of votes received (`promised`) or needed.
            promised: None,
            needed: None,
            // When the member was last verified in sync.
            last_identical: Some(UnixMillis(BASE_TIME_MS)),
            detail: "The member was removed.".into(),
        })
    }

    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError> {
        if self.state.lock().unwrap().drills_disabled {
            return Err(ServiceError::DrillsNotAllowed);
        }
        self.state.lock().unwrap().drill_requests.push(duration);
        Ok(self.drills())
    }
}

impl TelemetryService for FakeService {
    fn conflict_count(&self) -> u64 {
        self.state.lock().unwrap().entries.values().filter(|siblings| siblings.len() > 1).count() as u64
    }

    async fn cluster_view(&self) -> ClusterView {
        let mut view = sample_cluster_view(self.state.lock().unwrap().entries.len() as u64);
        if self.forwarder.get().is_some() {
            view.members.clear();
            view.node.warnings.clear();
            (view.damage, view.scrub, view.quarantine_bytes) = (None, None, 0);
        }
        view
    }

    fn member_endpoints(&self) -> api::EndpointsView {
        api::EndpointsView::default()
    }

    async fn peer_views(&self, _: Option<String>) -> Vec<api::ClusterView> {
        Vec::new()
    }

    fn member_pairs(&self) -> Vec<PairView> {
        members::sample_pairs()
    }

    async fn repairs(&self) -> Repairs {
        // The governor throttles repair traffic. `brake` is the cause of the current limit: here, the
        // operator's cap.
        let governor = Governor {
            limit_bytes_per_second: Some(50_000_000),
            brake: Brake::Cap,
            reason: "the operator's limit".into(),
            rate_bytes_per_second: 108_000,
            p99_us: Some(900),
            baseline_p99_us: None,
        };
        Repairs {
            node: "a".into(),
            node_id: NodeId(1),
            now_ms: BASE_TIME_MS + 1_000,
            repairs: vec![running_session(), aborted_session()],
            // The number of sessions that found equal roots.
            checks: 7,
            outcomes: BTreeMap::from([("identical".to_owned(), 7), ("failed".to_owned(), 2)]),
            failures: BTreeMap::from([("timed out".to_owned(), 2)]),
            totals: RepairTotals {
                sessions: 9,
                // The numbers of differing keys that were found, sent and received.
                found: 30,
                sent: 20,
                received: 10,
                bytes_sent: 4_000,
                bytes_received: 2_000,
            },
            governor: Some(governor),
        }
    }

    fn status_history(&self) -> Vec<SampleView> {
        vec![SampleView { at_ms: BASE_TIME_MS, member_count: 2, ..SampleView::default() }]
    }

    fn drills(&self) -> Drills {
        let state = self.state.lock().unwrap();
        let duration_ms =
            state.drill_requests.last().map(|duration| u64::try_from(duration.as_millis()).unwrap());
        Drills {
            node: "a".into(),
            allowed: !state.drills_disabled,
            isolated_until_ms: duration_ms.map(|duration_ms| BASE_TIME_MS + duration_ms),
            remaining_ms: duration_ms,
        }
    }

    fn readiness(&self) -> Readiness {
        if self.not_ready.load(Ordering::SeqCst) {
            return Readiness::NotReady("This node has not joined a cluster yet.".into());
        }
        let has_warning = self.has_warning.load(Ordering::SeqCst);
        Readiness::Ready(if has_warning { vec![members::isolated_warning()] } else { Vec::new() })
    }

    async fn write_metrics(&self, encoder: &mut MetricsEncoder) {
        encoder.write_value(&metric::FLUSH_AGE, 1.5);
    }

    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef> {
        parent
            .filter(|parent| parent.sampled)
            .map(|parent| SpanRef { span: 7.try_into().unwrap(), ..parent.span })
    }

    fn finish_span(&self, request: TracedRequest) {
        self.state.lock().unwrap().finished_spans.push(request);
    }

    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static {
        std::future::pending()
    }
}
