//! A service in memory, with the rules of the real one as far as a client can see them, and ways
//! to make it fail.

// The tests of the client include this file alone.
#[path = "many.rs"]
mod many;
#[path = "members.rs"]
mod members;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use api::{Brake, Drills, Governor, Imported, Leave, LeaveState, RepairBegun, RepairTotals, Repairs};
use api::{KeyRange, RangeDeleted};
use futures_util::StreamExt;
use futures_util::stream::{iter, unfold};
use http_api::{
    Access, AccessToken, BatchRequest, Bell, ClusterView, CompareView, DeleteRequest, Deleted, Encoder,
    Evicted, ExportStream, ImportRequest, Limits, ListPage, ListRequest, Moment, NewAccessToken, Outcomes,
    PairView, ProblemKind, PutRequest, Read, ReadOptions, Readiness, Rights, SampleView, Service,
    ServiceError, TokenRequest, TracedRequest, TreePath, Version, Watch, WatchRequest, WriteOptions, Written,
    metric,
};
use model::{Dot, Hlc, HowMany, Key, NodeId, Preconditions, SpanRef, Tags, TraceParent, WriterId};
use tokio::sync::watch;

use super::sessions::{ended, running};
use super::transfer;
use members::members;

pub const VALUE_BYTES_MAX: usize = 64 * 1024;

#[derive(Default)]
pub struct Fake {
    pub state: Mutex<State>,
    pub not_ready: AtomicBool,
    /// Whether it warns while it is ready.
    pub warns: AtomicBool,
    /// An export ends with a failure.
    pub export_breaks: AtomicBool,
    /// The token `web` holds no more.
    pub revoked: AtomicBool,
    /// Calls that reached the service.
    pub calls: AtomicUsize,
    /// Told at each write.
    pub changed: watch::Sender<u64>,
}

#[derive(Default)]
pub struct State {
    pub entries: BTreeMap<Vec<u8>, Vec<Version>>,
    clock: u64,
    pub fail: Option<Failure>,
    /// The options of the last write and the last read.
    pub written: WriteOptions,
    pub read: ReadOptions,
    /// The same of the last batch, and what becomes of its writes, if not what becomes of others.
    pub batch: (HowMany, Option<Duration>),
    pub batch_fails: Option<ServiceError>,
    /// What was asked for by POST: peers, and times of isolation.
    pub repairs: Vec<String>,
    pub drills: Vec<Duration>,
    pub drills_refused: bool,
    pub watches: Vec<WatchRequest>,
    pub traced: Vec<TracedRequest>,
}

#[derive(Clone)]
pub enum Failure {
    Error(ServiceError),
    Panic,
    Hang,
}

impl Fake {
    pub fn fail(&self, failure: Failure) {
        self.state.lock().unwrap().fail = Some(failure);
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().unwrap().entries.is_empty()
    }

    /// A concurrent write, as if it came from a peer.
    pub fn add_sibling(&self, key: &[u8], value: &[u8], content_type: Option<&str>) {
        let mut state = self.state.lock().unwrap();
        let version = state.version(value.to_vec().into(), content_type.map(str::to_owned), None);
        state.entries.entry(key.to_vec()).or_default().insert(0, version);
    }

    pub fn values(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let state = self.state.lock().unwrap();
        state.entries.get(key).into_iter().flatten().map(|version| version.value.to_vec()).collect()
    }

    async fn enter(&self) -> Result<(), ServiceError> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        if self.not_ready.load(Ordering::SeqCst) {
            return Err(ServiceError::NotReady { reason: "This node has not joined a cluster yet.".into() });
        }
        let failure = self.state.lock().unwrap().fail.clone();
        match failure {
            None => Ok(()),
            Some(Failure::Error(error)) => Err(error),
            Some(Failure::Panic) => panic!("as the test asked"),
            Some(Failure::Hang) => {
                tokio::time::sleep(Duration::from_secs(60)).await;
                Ok(())
            }
        }
    }
}

impl State {
    fn version(
        &mut self,
        value: bytes::Bytes,
        content_type: Option<String>,
        ttl: Option<Duration>,
    ) -> Version {
        self.clock += 1;
        let expires_ms = ttl.map(|ttl| 1_700_000_000_000 + self.clock + ttl.as_millis() as u64);
        let dot = Dot { hlc: Hlc::new(1_700_000_000_000 + self.clock, 0), writer: WriterId(1) };
        Version { value, content_type, etag: format!("e{}", self.clock), dot, expires_ms }
    }

    fn token(&self, key: &Key) -> String {
        format!("t:{}:{}", key.token().0, self.clock)
    }

    /// A service judges by the hashes of real siblings; here tags are enough.
    fn judge(&self, key: &Key, conditions: &Preconditions) -> Result<(), ServiceError> {
        let shown = self.entries.get(key.as_bytes()).map_or(&[][..], Vec::as_slice);
        let names = |tags: &Tags, version: &Version| match tags {
            Tags::Any => true,
            Tags::These(tags) => tags.contains(&version.etag),
        };
        let all = |tags: &Tags| !shown.is_empty() && shown.iter().all(|version| names(tags, version));
        let none = |tags: &Tags| !shown.iter().any(|version| names(tags, version));
        if conditions.if_match.as_ref().is_none_or(all) && conditions.if_none_match.as_ref().is_none_or(none)
        {
            return Ok(());
        }
        let etag = shown.first().map(|version| version.etag.clone());
        let context = shown.is_empty().then(|| self.token(key));
        Err(ServiceError::ConditionFailed { etag, siblings: shown.len(), context })
    }

    /// Removes what the token covers, or all.
    fn replace(&mut self, key: &Key, token: Option<String>) -> Result<(), ServiceError> {
        let upto = match token {
            None => self.clock,
            Some(token) => {
                let bound = token.strip_prefix(&format!("t:{}:", key.token().0));
                bound.and_then(|clock| clock.parse().ok()).ok_or(ServiceError::BadContext {
                    reason: "This token was not made for this key.".into(),
                })?
            }
        };
        let covered = 1_700_000_000_000 + upto;
        let siblings = self.entries.entry(key.as_bytes().to_vec()).or_default();
        siblings.retain(|version| version.dot.hlc.millis() > covered);
        Ok(())
    }
}

fn leave_view(state: LeaveState) -> Leave {
    Leave {
        node: "a".into(),
        node_id: NodeId(1),
        state,
        detail: "It waits for b to answer.".into(),
        waits_for: vec!["b".into()],
        keys_alone: Some(7),
    }
}

fn token_view(name: &str, ttl: Option<Duration>) -> AccessToken {
    let made = 1_700_000_000_000;
    AccessToken {
        name: name.to_owned(),
        read: vec!["app/".to_owned()],
        write: vec![String::new()],
        admin: false,
        made: Some(Moment(made)),
        expires: ttl.map(|ttl| Moment(made + u64::try_from(ttl.as_millis()).unwrap())),
    }
}

impl Service for Fake {
    async fn put(&self, request: PutRequest) -> Result<Written, ServiceError> {
        self.enter().await?;
        let mut state = self.state.lock().unwrap();
        let before = state.entries.get(request.key.as_bytes()).map_or(0, Vec::len);
        if request.ttl.is_some_and(|ttl| ttl.is_zero()) {
            return Err(ServiceError::BadTtl { reason: "a value cannot live for 0s".into() });
        }
        state.judge(&request.key, &request.options.conditions)?;
        state.written = request.options;
        if !request.add {
            state.replace(&request.key, request.context)?;
        }
        let version = state.version(request.value, request.content_type, request.ttl);
        let (etag, expires_ms) = (version.etag.clone(), version.expires_ms);
        let token = state.token(&request.key);
        let siblings = state.entries.entry(request.key.as_bytes().to_vec()).or_default();
        siblings.insert(0, version);
        let siblings = siblings.len();
        let context = (siblings == 1).then_some(token);
        self.changed.send_modify(|changes| *changes += 1);
        Ok(Written { created: before == 0, siblings, etag, context, expires_ms })
    }

    async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<Read>, ServiceError> {
        self.enter().await?;
        let mut state = self.state.lock().unwrap();
        state.read = options;
        let found = state.entries.get(key.as_bytes());
        Ok(found.map(|siblings| Read { siblings: siblings.clone(), context: Some(state.token(&key)) }))
    }

    async fn delete(&self, request: DeleteRequest) -> Result<Deleted, ServiceError> {
        self.enter().await?;
        let mut state = self.state.lock().unwrap();
        state.judge(&request.key, &request.options.conditions)?;
        state.written = request.options;
        state.replace(&request.key, request.context)?;
        let siblings = state.entries.get(request.key.as_bytes()).map_or(0, Vec::len);
        self.changed.send_modify(|changes| *changes += 1);
        Ok(Deleted { siblings, context: (siblings == 0).then(|| state.token(&request.key)) })
    }

    async fn list(&self, request: ListRequest) -> Result<ListPage, ServiceError> {
        self.enter().await?;
        Ok(self.listed(&request))
    }

    async fn count(&self, range: KeyRange) -> Result<u64, ServiceError> {
        self.enter().await?;
        Ok(self.within(&range).len() as u64)
    }

    async fn delete_range(&self, range: KeyRange, limit: u64) -> Result<RangeDeleted, ServiceError> {
        self.enter().await?;
        self.range_deleted(&range, limit).await
    }

    async fn batch(&self, request: BatchRequest) -> Result<Outcomes, ServiceError> {
        self.enter().await?;
        self.state.lock().unwrap().batch = (request.w, request.timeout);
        Ok(self.done(request).await)
    }

    async fn watch(&self, request: WatchRequest) -> Result<Watch, ServiceError> {
        self.enter().await?;
        self.state.lock().unwrap().watches.push(request);
        Ok(iter(["event: one\n\n".into(), "event: two\n\n".into()]).boxed())
    }

    async fn changes(&self, _: Key) -> Result<Bell, ServiceError> {
        self.enter().await?;
        let rings = unfold(self.changed.subscribe(), |mut changed| async {
            changed.changed().await.is_ok().then_some(((), changed))
        });
        Ok(rings.boxed())
    }

    async fn tree(&self, path: TreePath) -> Result<api::TreeRange, ServiceError> {
        self.enter().await?;
        Ok(transfer::tree(path, self.state.lock().unwrap().entries.keys()))
    }

    async fn compare(&self, peer: String, path: TreePath) -> Result<CompareView, ServiceError> {
        self.enter().await?;
        Ok(transfer::compare(peer, path, self.state.lock().unwrap().entries.keys()))
    }

    async fn export(&self, prefix: Vec<u8>) -> Result<ExportStream, ServiceError> {
        self.enter().await?;
        Ok(transfer::export(prefix, self.export_breaks.load(Ordering::SeqCst)))
    }

    async fn import(&self, request: ImportRequest) -> Result<Imported, ServiceError> {
        self.enter().await?;
        Ok(transfer::import(&request))
    }

    async fn access(&self, token: &str) -> Result<Access, ServiceError> {
        let rights = match token {
            "root" => Rights { admin: true, ..Rights::default() },
            "web" if !self.revoked.load(Ordering::SeqCst) => {
                Rights { read: vec![b"app/".to_vec()], write: vec![b"app/web/".to_vec()], admin: false }
            }
            "none" => Rights::default(),
            _ => return Err(ServiceError::BadToken { reason: "nobody has made that token".into() }),
        };
        Ok(Access { name: Some(token.to_owned()), rights })
    }

    async fn tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        self.enter().await?;
        Ok(vec![token_view("web", None)])
    }

    async fn make_token(&self, request: TokenRequest) -> Result<NewAccessToken, ServiceError> {
        self.enter().await?;
        if request.name == "web" {
            return Err(ServiceError::TokenExists { name: request.name });
        }
        let view = token_view(&request.name, request.ttl);
        Ok(NewAccessToken { view, token: "the-secret".into() })
    }

    async fn revoke_token(&self, name: String) -> Result<(), ServiceError> {
        self.enter().await?;
        if name == "web" { Ok(()) } else { Err(ServiceError::NoSuchToken { name }) }
    }

    async fn cluster(&self) -> ClusterView {
        members(self.state.lock().unwrap().entries.len() as u64)
    }

    fn pairs(&self) -> Vec<PairView> {
        members::pairs()
    }

    async fn repairs(&self) -> Repairs {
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
            now_ms: 1_700_000_001_000,
            repairs: vec![running(), ended()],
            checks: 7,
            outcomes: BTreeMap::from([("identical".to_owned(), 7), ("failed".to_owned(), 2)]),
            failures: BTreeMap::from([("timed out".to_owned(), 2)]),
            totals: RepairTotals {
                sessions: 9,
                found: 30,
                sent: 20,
                received: 10,
                bytes_sent: 4_000,
                bytes_received: 2_000,
            },
            governor: Some(governor),
        }
    }

    async fn measure(&self, page: &mut Encoder) {
        page.one(&metric::FLUSH_AGE, 1.5);
    }

    async fn repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        self.enter().await?;
        self.state.lock().unwrap().repairs.push(peer.clone());
        match peer.as_str() {
            "a" => Err(ServiceError::NotAPeer { name: peer }),
            "b" => Ok(RepairBegun { peer, peer_id: NodeId(2), since_ms: 1_700_000_000_000 }),
            "c" => Err(ServiceError::MemberDown { name: peer }),
            _ => Err(ServiceError::NoSuchMember {
                name: peer,
                members: vec!["a".into(), "b".into()],
                removed: None,
            }),
        }
    }

    async fn leaving(&self) -> Result<Leave, ServiceError> {
        self.enter().await?;
        Ok(leave_view(LeaveState::Member))
    }

    async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        self.enter().await?;
        Ok(leave_view(if force { LeaveState::Left } else { LeaveState::Leaving }))
    }

    async fn evict(&self, member: String, force: bool) -> Result<Evicted, ServiceError> {
        self.enter().await?;
        if !force {
            let detail = format!("{member} answers. Stop it first.");
            return Err(ServiceError::ActRefused { why: ProblemKind::MemberAnswers, detail });
        }
        Ok(Evicted {
            member,
            member_id: NodeId(2),
            forced: true,
            promised: None,
            needed: None,
            last_identical: Some(Moment(1_700_000_000_000)),
            detail: "It is gone.".into(),
        })
    }

    fn history(&self) -> Vec<SampleView> {
        vec![SampleView { at_ms: 1_700_000_000_000, members: 2, ..SampleView::default() }]
    }

    fn stopping(&self) -> impl Future<Output = ()> + Send + 'static {
        std::future::pending()
    }

    fn drills(&self) -> Drills {
        let state = self.state.lock().unwrap();
        let time = state.drills.last().map(|time| u64::try_from(time.as_millis()).unwrap());
        Drills {
            node: "a".into(),
            allowed: !state.drills_refused,
            isolated_until_ms: time.map(|time| 1_700_000_000_000 + time),
            remaining_ms: time,
        }
    }

    fn isolate(&self, time: Duration) -> Result<Drills, ServiceError> {
        if self.state.lock().unwrap().drills_refused {
            return Err(ServiceError::DrillsNotAllowed);
        }
        self.state.lock().unwrap().drills.push(time);
        Ok(self.drills())
    }

    fn agreed(&self) -> Option<u64> {
        Some(1_700_000_000_000)
    }

    fn span(&self, above: Option<TraceParent>) -> Option<SpanRef> {
        above.filter(|above| above.sampled).map(|above| SpanRef { span: 7.try_into().unwrap(), ..above.span })
    }

    fn traced(&self, request: TracedRequest) {
        self.state.lock().unwrap().traced.push(request);
    }

    fn ready(&self) -> Readiness {
        if self.not_ready.load(Ordering::SeqCst) {
            return Readiness::NotReady("This node has not joined a cluster yet.".into());
        }
        let warns = self.warns.load(Ordering::SeqCst);
        Readiness::Ready(if warns { vec![members::isolated()] } else { Vec::new() })
    }

    fn limits(&self) -> Limits {
        Limits { value_bytes_max: VALUE_BYTES_MAX }
    }
}
