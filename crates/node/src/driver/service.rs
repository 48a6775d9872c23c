//! What the HTTP API asks of this node: clients' reads and writes, and what people see.
//!
//! A write is coordinated in the store's critical section, acknowledged when it is durable, and then
//! handed to the protocol as news.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use api::{Drills, Imported, KeyRange, Leave, RangeDeleted, RepairBegun, Repairs, TreeRange};
use gossip::clock::{ExpiryTime, ReservationRequired};
use gossip::coordinator::{self, WriteLimitError};
use gossip::core::{Event, ServingState, TimeSource};
use gossip::driver::requests::{self, AccessKind, ServingSnapshot, WriteOp, WriteRejection};
use http_api::{
    Access, AccessToken, AccessTokenRequest, BatchOutcomes, BatchRequest, ChangeStream, ClusterView,
    DeleteRequest, DeleteResponse, Encoder, EventStream, EvictionView, ExportStream, GetResponse,
    ImportRequest, Limits, ListPage, ListRequest, NewAccessToken, PairView, PutRequest, PutResponse,
    ReadOptions, Readiness, SampleView, Service, ServiceError, TracedRequest, TreeComparison, TreePath,
    Version, WatchRequest, WriteOptions,
};
use model::{ClientContext, Entry, Key, Preconditions, Sibling, SpanRef, TraceParent, context_token};
use storage::{StoreError, UpdateError, UpdateOutcome};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::batch::{self, BATCHES_MAX, COPIES_MAX};
use super::clock::wall_ms;
use super::member::{ActiveMember, NodeState};
use super::transfer::{self, EXPORTS_MAX};
use super::tree::{self, TREE_READS_MAX};
use super::{listing, tokens, watches};

/// The node as the HTTP API sees it.
#[derive(Clone)]
pub struct NodeService {
    pub(super) node_state: Arc<NodeState>,
    /// Ends when the node begins to stop.
    draining: CancellationToken,
    /// Places for readers of ranges, and for exports.
    tree_reads: Arc<Semaphore>,
    exports: Arc<Semaphore>,
    /// Places for batches.
    pub(super) batches: Arc<Semaphore>,
    /// Places for their keys that wait for other members.
    pub(super) copies: Arc<Semaphore>,
}

/// The member that takes a write, and by what it was found fit to.
pub(super) type Taking = (Arc<ActiveMember>, ServingSnapshot);

impl NodeService {
    /// Over whatever the node is at the time of each request, until `draining`.
    pub fn new(node_state: Arc<NodeState>, draining: CancellationToken) -> Self {
        let places = |most| Arc::new(Semaphore::new(most));
        let (tree_reads, exports) = (places(TREE_READS_MAX), places(EXPORTS_MAX));
        Self {
            node_state,
            draining,
            tree_reads,
            exports,
            batches: places(BATCHES_MAX),
            copies: places(COPIES_MAX),
        }
    }

    /// The member that answers clients, or why there is none.
    pub(super) fn serving(&self) -> Result<Arc<ActiveMember>, ServiceError> {
        Ok(self.serves(AccessKind::Read)?.0)
    }

    /// The same where it takes writes, too.
    pub(super) fn taking(&self) -> Result<Taking, ServiceError> {
        if let Some(reason) = self.node_state.watchdog.hung() {
            return Err(ServiceError::NotReady { reason });
        }
        self.serves(AccessKind::Write)
    }

    /// Runs a request that may write, and gives it up if the disk begins to hang meanwhile.
    async fn unless_hung<T>(
        &self,
        request: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        // If it hangs already, the request is refused before it writes, or it only reads.
        let can_begin = self.node_state.watchdog.hung().is_none();
        tokio::select! {
            biased;
            result = request => result,
            reason = self.node_state.watchdog.until_hung(), if can_begin => Err(ServiceError::Stalled { reason }),
        }
    }

    fn serves(&self, intent: AccessKind) -> Result<Taking, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready())?;
        let basis = requests::serving_snapshot(&member.status.borrow(), intent, member.limits.rules);
        basis.map(|basis| (member, basis)).ok_or_else(|| self.not_ready())
    }

    /// Whether the disk has room for what clients write; deletes and repair take what is kept free for them.
    pub(super) fn room(&self) -> Result<(), ServiceError> {
        self.node_state.space.room()
    }

    pub(super) fn not_ready(&self) -> ServiceError {
        ServiceError::NotReady { reason: self.node_state.why_not().unwrap_or_else(|| "starting".into()) }
    }

    /// Makes a client's write, if its conditions hold, and makes it durable, here and at as many members as its options say.
    pub(super) async fn write(
        &self,
        key: &Key,
        token: Option<&str>,
        options: &WriteOptions,
        change: &WriteOp,
    ) -> Result<(Arc<ActiveMember>, bool, Entry), ServiceError> {
        self.unless_hung(self.write_durably(key, token, options, change)).await
    }

    async fn write_durably(
        &self,
        key: &Key,
        token: Option<&str>,
        options: &WriteOptions,
        change: &WriteOp,
    ) -> Result<(Arc<ActiveMember>, bool, Entry), ServiceError> {
        let taker = self.taking()?;
        let member = &taker.0;
        let quorum = member.quorum(options.w, options.timeout, options.trace)?;
        let timed = self.node_state.requests.begin();
        let under_way = member.writes.enter().ok_or_else(|| self.not_ready())?;
        let (created, updated) = apply(&taker, key, token, &options.conditions, change).await?;
        // What is sent to others is on this node's disk, whenever its own clients are answered.
        let durable = match quorum.is_one() {
            true => member.durable(updated.seq).await,
            false => member.flusher.wait_durable(updated.seq).await,
        };
        durable.map_err(|error| member.write_failed(&error))?;
        if updated.changed && quorum.is_one() {
            member.news.tell(key.clone());
        }
        // What waits for others from here on is no sign of a busy node, and no write that is still to come.
        drop((under_way, timed));
        if !quorum.is_one() && !updated.entry.is_blank() {
            member.stored_by(quorum, key.clone(), updated.entry.clone()).await?;
        }
        Ok((taker.0, created, updated.entry))
    }
}

/// Makes a client's write, and says whether nothing was shown there before. It is not durable yet, and nobody has been told.
pub(super) async fn apply(
    (member, basis): &Taking,
    key: &Key,
    token: Option<&str>,
    conditions: &Preconditions,
    change: &WriteOp,
) -> Result<(bool, UpdateOutcome), ServiceError> {
    let seen = token.map(|text| member.open_token(key, text)).transpose()?;
    let write = || {
        let taker = requests::WriteCoordinator {
            store: &member.store,
            clock: &*member.clock,
            now: &|| member.line.now(),
            incarnation: member.incarnation,
            limits: &member.limits,
            snapshot: *basis,
        };
        taker.write(key, change, seen.as_ref(), conditions)
    };
    loop {
        member.catch_up().await;
        match member.at_disk.write(write).await {
            Ok(made) => return Ok((made.created, made.updated)),
            Err(UpdateError::Rejected(WriteRejection::LimitExceeded(refusal))) => {
                return Err(refused(refusal));
            }
            Err(UpdateError::Rejected(WriteRejection::ConditionFailed(held))) => {
                return Err(member.condition_failed(key, &held));
            }
            Err(UpdateError::Store(error)) => return Err(member.write_failed(&error)),
            Err(UpdateError::Rejected(WriteRejection::NeedsReservation(need))) => {
                reserve(member, need).await?
            }
        }
    }
}

/// What a PUT does to its key.
pub(super) fn put(request: PutRequest) -> WriteOp {
    let PutRequest { value, content_type, add, ttl, .. } = request;
    WriteOp::Put { value, content_type, ttl, add }
}

/// Puts a reservation for the clock on disk, off the runtime's threads.
pub(super) async fn reserve(
    member: &Arc<ActiveMember>,
    need: ReservationRequired,
) -> Result<(), ServiceError> {
    let (clock, _first) = (Arc::clone(&member.clock), member.writes.at_disk.lock().await);
    let reserving = member.reserving.clone();
    let reserved =
        tokio::task::spawn_blocking(move || reserving.track(|| clock.reserve(need.at_least))).await;
    match reserved {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(ServiceError::NotReady {
            reason: format!("the clock's reservation cannot be written: {error}"),
        }),
        Err(error) => Err(ServiceError::Internal { reason: error.to_string() }),
    }
}

fn refused(refusal: WriteLimitError) -> ServiceError {
    match refusal {
        WriteLimitError::ValueTooLarge { max, .. } => ServiceError::ValueTooLarge { limit_bytes: max },
        WriteLimitError::InvalidTtl { .. } => ServiceError::BadTtl { reason: refusal.to_string() },
        WriteLimitError::TooManySiblings { max, .. } => ServiceError::TooManySiblings { limit: max },
        WriteLimitError::ContextTooLarge { max, .. } => ServiceError::ContextTooLarge { limit: max },
        // The API lets none through that is longer.
        WriteLimitError::ContentTypeTooLong => ServiceError::Internal { reason: refusal.to_string() },
    }
}

pub(super) fn failed(error: &StoreError) -> ServiceError {
    match error {
        StoreError::Stopped(reason) => ServiceError::Stopped { reason: reason.to_string() },
        StoreError::Closed => ServiceError::NotReady { reason: error.to_string() },
        StoreError::Corrupt { .. } | StoreError::Engine(_) => {
            ServiceError::Stopped { reason: error.to_string() }
        }
        _ => ServiceError::Internal { reason: error.to_string() },
    }
}

impl Service for NodeService {
    async fn put(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        self.node_state.space.admit(request.key.as_bytes().len() + request.value.len())?;
        let (key, context) = (request.key.clone(), request.context.clone());
        let options = request.options.clone();
        let (member, created, entry) = self.write(&key, context.as_deref(), &options, &put(request)).await?;
        Ok(member.written(&key, created, &entry))
    }

    async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        let (member, ServingSnapshot { watermark, .. }) = self.serves(AccessKind::Read)?;
        let quorum = member.quorum(options.r, options.timeout, options.trace)?;
        let timed = self.node_state.requests.begin();
        let seen = options.context.map(|text| member.open_token(&key, &text)).transpose()?;
        let held = member.at_disk.run(|| member.store.get(&key)).await;
        let mut held = held.map_err(|error| failed(&error))?;
        let horizon = member.store.gc_bounds().horizon;
        let now_ms = member.expiry_time().now_ms;
        let knows = |seen: &ClientContext| seen.is_satisfied_by(held.as_ref(), watermark, horizon, now_ms);
        let is_known = seen.as_ref().is_none_or(knows);
        drop(timed);
        // Asking other members takes the protocol's thread, which waits for the disk.
        if let Some(reason) =
            (!is_known || !quorum.is_one()).then(|| self.node_state.watchdog.hung()).flatten()
        {
            return Err(ServiceError::NotReady { reason });
        }
        if !is_known {
            held = member.shown_by(quorum, key.clone(), seen).await?;
        } else if !quorum.is_one() {
            held = member.agreed_by(quorum, key.clone(), held, seen).await?;
        }
        let Some(entry) = held else { return Ok(None) };
        let siblings = versions(&entry, member.expiry_time());
        // No token covers what is not shown. Another node's clock may be right, and show it.
        let context = (siblings.len() == entry.siblings().len()).then(|| member.mint(&key, &entry));
        Ok(Some(GetResponse { siblings, context }))
    }

    async fn delete(&self, request: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        let DeleteRequest { key, context, options } = request;
        let (member, _, entry) = self.write(&key, context.as_deref(), &options, &WriteOp::Delete).await?;
        Ok(member.deleted(&key, &entry))
    }

    async fn list(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        listing::list(self, request).await
    }

    async fn count(&self, range: KeyRange) -> Result<u64, ServiceError> {
        listing::count(self, range).await
    }

    async fn delete_range(&self, range: KeyRange, limit: u64) -> Result<RangeDeleted, ServiceError> {
        self.unless_hung(listing::delete_range(self, range, limit)).await
    }

    async fn batch(&self, request: BatchRequest) -> Result<BatchOutcomes, ServiceError> {
        self.unless_hung(batch::batch(self, request)).await
    }

    async fn watch(&self, request: WatchRequest) -> Result<EventStream, ServiceError> {
        watches::watch(&self.serving()?, request)
    }

    async fn watch_key(&self, key: Key) -> Result<ChangeStream, ServiceError> {
        watches::bell(&self.serving()?, &key)
    }

    async fn tree_range(&self, path: TreePath) -> Result<TreeRange, ServiceError> {
        let node = (self.node_state.node, self.node_state.name.clone());
        tree::tree(self.serving()?, node, path, &self.tree_reads).await
    }

    async fn compare(&self, peer: String, path: TreePath) -> Result<TreeComparison, ServiceError> {
        tree::compare(self.serving()?, &peer, path, &self.tree_reads).await
    }

    async fn export(&self, prefix: Vec<u8>) -> Result<ExportStream, ServiceError> {
        let member = self.serving()?;
        let place = Arc::clone(&self.exports).try_acquire_owned().map_err(|_| ServiceError::NotReady {
            reason: format!("{EXPORTS_MAX} exports are being made here, which is as many as there may be"),
        })?;
        Ok(transfer::export(member, prefix, place))
    }

    async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        let (member, ServingSnapshot { watermark, .. }) = self.taking()?;
        if !request.dry_run {
            let siblings = request.entries.iter().flat_map(|exported| exported.entry.siblings());
            self.node_state.space.admit(siblings.map(|sibling| sibling.value().len()).sum())?;
        }
        let _under_way = member.writes.enter().ok_or_else(|| self.not_ready())?;
        self.unless_hung(transfer::import(&member, watermark, request)).await
    }

    async fn authenticate(&self, token: &str) -> Result<Access, ServiceError> {
        tokens::access(self, token).await
    }

    async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        tokens::tokens(self).await
    }

    async fn create_access_token(&self, request: AccessTokenRequest) -> Result<NewAccessToken, ServiceError> {
        tokens::make_token(self, request).await
    }

    async fn revoke_access_token(&self, name: String) -> Result<(), ServiceError> {
        tokens::revoke_token(self, &name).await
    }

    async fn cluster_view(&self) -> ClusterView {
        match self.node_state.member() {
            Some(member) => member.at_disk.run(|| self.node_state.cluster_view()).await,
            None => self.node_state.cluster_view(),
        }
    }

    fn member_pairs(&self) -> Vec<PairView> {
        self.node_state.pairs()
    }

    fn repairs(&self) -> impl Future<Output = Repairs> + Send {
        std::future::ready(self.node_state.repairs_view())
    }

    async fn write_metrics(&self, page: &mut Encoder) {
        self.node_state.measure(page).await;
    }

    async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        let member = self.node_state.member().ok_or_else(|| self.not_ready())?;
        if matches!(member.status.borrow().serving, ServingState::Removed | ServingState::Stopping) {
            return Err(self.not_ready());
        }
        member.repair_with(&peer).await
    }

    async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready())?.leaving().await
    }

    async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready())?.leave(force).await
    }

    async fn evict(&self, member: String, force: bool) -> Result<EvictionView, ServiceError> {
        self.node_state.member().ok_or_else(|| self.not_ready())?.evict(&member, force).await
    }

    fn history(&self) -> Vec<SampleView> {
        self.node_state.history.samples()
    }

    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static {
        self.draining.clone().cancelled_owned()
    }

    fn drills(&self) -> Drills {
        self.node_state.drills.view()
    }

    fn isolate(&self, time: Duration) -> Result<Drills, ServiceError> {
        self.node_state.drills.isolate(time)
    }

    fn majority_sync_time_ms(&self) -> Option<u64> {
        let member = self.node_state.member()?;
        let status = member.status.borrow();
        // Who is alone is most of its members.
        let agreed = if status.members.len() == 1 { Some(wall_ms()) } else { status.majority_synced_ms };
        agreed.filter(|at| *at <= wall_ms())
    }

    fn start_span(&self, above: Option<TraceParent>) -> Option<SpanRef> {
        self.node_state.traces.as_ref()?.request(above)
    }

    fn finish_span(&self, request: TracedRequest) {
        if let Some(traces) = &self.node_state.traces {
            traces.requested(request);
        }
    }

    fn readiness(&self) -> Readiness {
        match self.node_state.why_not() {
            Some(reason) => Readiness::NotReady(reason),
            None => Readiness::Ready(self.node_state.warnings()),
        }
    }

    fn limits(&self) -> Limits {
        Limits { value_bytes_max: self.node_state.limits.value_bytes_max }
    }
}

// What a read or a write came to, as its client is told.

/// What clients are shown of an entry now, the sibling of the greatest dot first.
pub(super) fn versions(entry: &Entry, time: ExpiryTime) -> Vec<Version> {
    coordinator::visible_siblings(entry, time.now_ms)
        .into_iter()
        .rev()
        .map(|one| version(one, time))
        .collect()
}

pub(super) fn version(sibling: &Sibling, time: ExpiryTime) -> Version {
    Version {
        value: sibling.value().clone(),
        content_type: sibling.content_type().map(str::to_owned),
        etag: sibling.etag(),
        dot: sibling.dot(),
        expires_ms: time.to_wall_ms(sibling.expiry()),
    }
}

impl ActiveMember {
    /// By what values expire here now.
    pub(super) fn expiry_time(&self) -> ExpiryTime {
        self.clock.expiry_time(self.store.gc_bounds().horizon, self.line.now(), self.limits.rules)
    }

    /// A failed write stops the store; the protocol must know.
    pub(super) fn write_failed(&self, error: &StoreError) -> ServiceError {
        if let Some(reason) = self.store.stop_reason() {
            let _ = self.events.try_send(Event::StoreStopped { reason });
        }
        failed(error)
    }

    /// What a PUT came to that left this entry.
    pub(super) fn written(&self, key: &Key, created: bool, entry: &Entry) -> PutResponse {
        let time = self.expiry_time();
        let own =
            entry.siblings().iter().filter(|s| s.dot().writer == self.incarnation).max_by_key(|s| s.dot());
        PutResponse {
            created,
            siblings: coordinator::visible_siblings(entry, time.now_ms).len(),
            etag: own.map(Sibling::etag).unwrap_or_default(),
            expires_ms: own.and_then(|own| time.to_wall_ms(own.expiry())),
            context: self.mint_for_writer(key, entry, 1),
        }
    }

    /// What a DELETE came to that left this entry.
    pub(super) fn deleted(&self, key: &Key, entry: &Entry) -> DeleteResponse {
        let siblings = coordinator::visible_siblings(entry, self.expiry_time().now_ms).len();
        DeleteResponse { siblings, context: self.mint_for_writer(key, entry, 0) }
    }

    pub(super) fn open_token(&self, key: &Key, text: &str) -> Result<ClientContext, ServiceError> {
        context_token::verify(&self.token_key, &self.cluster, key, text)
            .map_err(|error| ServiceError::BadContext { reason: error.to_string() })
    }

    pub(super) fn mint(&self, key: &Key, entry: &Entry) -> String {
        let membership = self.status.borrow().membership.short();
        context_token::mint(
            &self.token_key,
            &self.cluster,
            key,
            &ClientContext::from_entry(entry, membership),
        )
    }

    /// The client is told of the value that a GET would show. A token only comes where there is none, for it has seen nothing.
    pub(super) fn condition_failed(&self, key: &Key, held: &Entry) -> ServiceError {
        let shown = coordinator::visible_siblings(held, self.expiry_time().now_ms);
        ServiceError::ConditionFailed {
            etag: shown.last().map(|sibling| sibling.etag()),
            siblings: shown.len(),
            context: self.mint_for_writer(key, held, 0),
        }
    }

    /// A token for a client that has just written, if it knows every sibling there is: its own alone, or none.
    fn mint_for_writer(&self, key: &Key, entry: &Entry, own: usize) -> Option<String> {
        (entry.siblings().len() == own && !entry.is_blank()).then(|| self.mint(key, entry))
    }
}
