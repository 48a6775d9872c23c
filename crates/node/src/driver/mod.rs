//! A running node: settings in, a member of a cluster that serves clients until it is told to stop.
//!
//! | file | what it holds |
//! |---|---|
//! | `arrivals` | what the transport brings, decoded and unpacked beside the protocol's thread |
//! | `at_disk` | the store on the threads that answer clients |
//! | `batch` | batches of clients' operations |
//! | `bootstrap` | a node without a cluster finds one; a member checks its seeds |
//! | `clock` | the clock and its reservation |
//! | `copies` | another process that runs as this node |
//! | `damage` | looking for damage, what was found, and what became of it |
//! | `drill` | holding the node apart, to practise |
//! | `files` | the data directory |
//! | `ground` | the data directory and the ports, once they are free; the transport's thread |
//! | `history` | how things stood over the last hour |
//! | `https` | the certificate that clients are shown |
//! | `keys` | what proves the node to the others, looked at again |
//! | `leave_evict` | leaving and evicting, in words |
//! | `limits` | connections, by the files that may be open |
//! | `listing` | listings, counts, and deletes of many keys |
//! | `measures` | what the node measures of itself, for `/metrics` |
//! | `member` | what the node is at the moment |
//! | `merges` | the threads that merge what a session brings |
//! | `news` | clients' writes on their way to the protocol |
//! | `opening` | a start before the disk with the data is there; the store, whatever state its folder is in |
//! | `patience` | how long a start waits for what may pass |
//! | `protocol` | the thread that runs the protocol |
//! | `quorum` | reads and writes that several members take part in |
//! | `readiness` | why it does not serve clients; what somebody should look into although the node serves |
//! | `repairs` | what people see and ask of repair |
//! | `replies` | requests that wait for the protocol's answer |
//! | `requests` | how long clients' requests take |
//! | `reread` | files that may change while the node runs |
//! | `service` | what the HTTP API asks of the node |
//! | `serving` | the API before the node, and what follows the node as long as it serves |
//! | `shown` | what people see of the node and its cluster |
//! | `stalled` | the warning that no repair with a majority completes |
//! | `space` | room on the disk |
//! | `systemd` | what a service manager is told |
//! | `tokens` | access tokens |
//! | `traces` | spans for a collector of traces |
//! | `transfer` | exports and imports |
//! | `tree` | what the node holds in a range, as keyed hashes |
//! | `unmet` | peers that take no connection; why this node meets nobody, or members by connections alone |
//! | `watchdog` | detects disk operations that do not return |
//! | `watches` | whoever follows keys is told what changes |

mod arrivals;
mod at_disk;
mod batch;
mod bootstrap;
mod clock;
mod copies;
mod damage;
mod drill;
mod files;
mod ground;
mod history;
mod https;
mod keys;
mod leave_evict;
mod limits;
mod listing;
mod measures;
mod member;
mod merges;
mod news;
mod opening;
mod patience;
mod protocol;
mod quorum;
mod readiness;
mod repairs;
mod replies;
mod requests;
mod reread;
mod service;
mod serving;
mod shown;
mod space;
mod stalled;
mod systemd;
mod tokens;
mod traces;
mod transfer;
mod tree;
mod unmet;
mod watchdog;
mod watches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clock::{IncarnationClock, SharedClock, Timeline, wall_ms};
use files::NodeFiles;
use gossip::bootstrap::{JoinRequest, WireVersions};
use gossip::coordinator::WriteLimits;
use gossip::core::{Core, CoreConfig, Env};
use gossip::driver::startup::first_timestamp;
use gossip::governor::GovernorConfig;
use gossip::meta::Meta;
use gossip::session::SessionConfig;
use gossip::wire::WIRE_VERSION;
use member::{ActiveMember, NodeState, Writes, not_yet};
use model::{ContextTokenKey, WriterId};
use protocol::{Back, Protocol};
use storage::{Engine, Flusher};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use transport::{Inbox, Transport};
use watchdog::Operation;

use crate::driver::ground::Ground;
use crate::exit::Fatal;
use crate::settings::{Durability, Found, Settings};

/// Events from requests and from the seed check that may wait for the protocol.
const EVENTS_MAX: usize = 1_024;
/// How long frames that wait may take to leave at a stop.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

fn random_bytes<const N: usize>() -> [u8; N] {
    rand::random()
}

/// Why a member ended without an error.
enum Ended {
    /// It was told to stop.
    Stopped,
    /// It has left its cluster.
    Left,
    /// It was a cluster of one without keys, and gave way to another cluster.
    Dissolved,
    /// A record was found damaged: a new incarnation begins, in the engine that the store has given up.
    Damaged(Arc<dyn Engine>),
}

/// A node with its sockets open, whatever cluster it is in.
pub(crate) struct Node {
    settings: Settings,
    files: Arc<NodeFiles>,
    clock: Arc<SharedClock>,
    transport: Transport,
    node_state: Arc<NodeState>,
    request: JoinRequest,
}

/// Runs a node until `shutdown`: then it stops accepting, says goodbye, makes everything durable and returns.
///
/// # Errors
/// Why it could not start, or could not go on.
pub async fn run(settings: Settings, shutdown: CancellationToken) -> Result<(), Fatal> {
    if !opening::until_there(&settings, &shutdown).await {
        return Ok(());
    }
    // The gate and the API look at what the node is at each use; the gossip address is known only once bound.
    let holder: Arc<std::sync::OnceLock<Arc<NodeState>>> = Arc::default();
    let taking = Ground::take(&settings, ground::gate(Arc::clone(&holder)));
    let Some(ground) = shutdown.run_until_cancelled(taking).await.transpose()? else { return Ok(()) };
    let Ground { files, meta, node: node_id, runtime: _runtime, http: listener, transport, mut inbox } =
        ground;
    let http = listener.local_addr().unwrap_or(settings.http);
    files.mark_beside(settings.require_data);
    let name = meta.as_ref().map_or_else(|| settings.name.to_string(), |meta| meta.name.clone());
    if name != settings.name.to_string() {
        tracing::warn!(%name, "this data directory belongs to a node of another name; keeping that");
    }
    let clock = files.open_clock()?;
    let limits = WriteLimits {
        value_bytes_max: usize::try_from(settings.value_bytes_max).unwrap_or(usize::MAX),
        ..WriteLimits::default()
    };
    let draining = CancellationToken::new();
    let https = https::begin(&settings, &draining).await?;
    let certificate = https.as_ref().map(|https| Arc::clone(&https.shown));
    let tls = https.map(|https| https.config);
    let bound = transport.local_address();
    let (gossip, http_address) = (settings.gossip_advertised(bound), settings.http_advertised(http, bound));
    let drills = drill::Drills::new(name.clone(), settings.allow_drills, transport.clone());
    let reached = (http_address.clone(), gossip.clone());
    let measuring = measures::Measuring::new(&settings.data_dir, transport.clone(), certificate);
    let (traces, sending) = traces::begin(&settings, &name)?.unzip();
    let parts = (drills, measuring, transport.clone());
    let node_state = NodeState::starting(node_id, name.clone(), reached, limits, parts, traces);
    let node_state = Arc::clone(holder.get_or_init(|| Arc::new(node_state)));
    transport.set_rpc_handler(quorum::answerer(&node_state));
    let request = JoinRequest {
        node: node_id,
        name,
        gossip,
        http: http_address,
        wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
        can_found: settings.found != Found::No,
        cluster: None,
    };
    let node = Node { settings, files, clock, transport, node_state, request };
    let data = crate::settings::values::whole(&node.settings.data_dir);
    tracing::info!(name = %node.request.name, id = %node_id, http = %http, gossip = %node.transport.local_address(), data = %data.display(), cache_mib = node.settings.cache_memory >> 20, "starting");
    // It also watches the last flush, which a stop waits for.
    let _watching = node.node_state.watchdog.start(&node.settings.data_dir);
    let server = node.serve(listener, tls, &draining);
    readiness::told_again(meta.as_ref());
    let live = async |stop: &CancellationToken| node.live(meta, &mut inbox, stop, &draining).await;
    let ended = ground::run_while_in_place(&node.files, &shutdown, live).await;
    draining.cancel();
    let _ = server.await;
    tokio::join!(node.transport.shutdown(LEAVE_TIME_MAX), traces::finish(sending));
    let Some(member) = node.node_state.member() else { return ended };
    // Nothing is written from here on.
    let flushed = tokio::task::spawn_blocking(move || member.store.record_clean_stop()).await;
    ended.and(match flushed {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(Fatal::Failed(error.to_string())),
        Err(error) => Err(Fatal::Failed(format!("the last flush did not end: {error}"))),
    })
}

impl Node {
    /// Finds a cluster if there is none yet, and is a member of it, until it is told to stop.
    async fn live(
        &self,
        mut meta: Option<Meta>,
        inbox: &mut Inbox,
        shutdown: &CancellationToken,
        draining: &CancellationToken,
    ) -> Result<(), Fatal> {
        let (mut with_data, mut engine) = (meta.is_some(), None);
        loop {
            let record = match meta.take() {
                Some(record) => record,
                None => {
                    let found = tokio::select! {
                        () = shutdown.cancelled() => return Ok(()),
                        found = bootstrap::find_cluster(self, inbox) => found?,
                    };
                    self.save(&found)?;
                    found
                }
            };
            match self.be_member(record, engine.take(), with_data, inbox, (shutdown, draining)).await? {
                Ended::Stopped => return Ok(()),
                Ended::Left => {
                    tracing::info!(
                        "this node has left its cluster, and ends; to join again it needs an empty data directory"
                    );
                    return Ok(());
                }
                Ended::Dissolved => self.files.forget_cluster()?,
                Ended::Damaged(given_up) => (meta, engine) = (self.files.meta()?, Some(given_up)),
            }
            // Which cluster it is of was settled at the start.
            with_data = false;
        }
    }

    fn save(&self, meta: &Meta) -> Result<(), Fatal> {
        self.files.save_meta(meta).map_err(|error| self.files.unusable(error))
    }

    async fn be_member(
        &self,
        meta: Meta,
        engine: Option<Arc<dyn Engine>>,
        with_data: bool,
        inbox: &mut Inbox,
        tokens: (&CancellationToken, &CancellationToken),
    ) -> Result<Ended, Fatal> {
        let Some(opened) = self.open_store(meta, engine, tokens.0).await? else { return Ok(Ended::Stopped) };
        let opening::Opened { store, meta, began_ms } = opened;
        space::limit_peers(&store, &self.files.engine(), self.settings.disk_kept_free);
        let (clock, incarnation) = (IncarnationClock::begin(&self.clock), WriterId(rand::random()));
        let stamp = first_timestamp(&meta, &clock, wall_ms(), self.node_state.limits.rules)
            .ok_or_else(|| self.files.unusable("the clock's reservation cannot be written"))?;
        let contact = self.request.contact(stamp);
        self.identify(&meta, incarnation, &contact, with_data).await?;
        let (events, mailbox) = mpsc::channel(EVENTS_MAX);
        let (status, seen) = watch::channel(not_yet(&meta));
        let flusher = Flusher::spawn(Arc::clone(&store))
            .map_err(|error| Fatal::Failed(format!("no thread for the flusher: {error}")))?;
        let scrubbing = damage::Scrubbing::new(self.settings.scrub_bytes_per_second, &store, began_ms);
        let member = Arc::new(ActiveMember {
            cluster: meta.cluster,
            digest_key: meta.digest_key.clone(),
            token_key: ContextTokenKey::derive(&meta.digest_key),
            incarnation,
            limits: self.node_state.limits,
            store,
            at_disk: at_disk::AtDisk::here(),
            flusher,
            acknowledge_early: self.settings.durability == Durability::Interval,
            clock: Arc::new(clock),
            transport: self.transport.clone(),
            events,
            news: news::SharedNews::default(),
            line: Timeline::start(),
            status: seen,
            writes: Writes::default(),
            replies: Default::default(),
            scrubbing,
            watches: watches::Watches::new(incarnation, limits::of(&self.settings).watches),
            refusals: Default::default(),
            foreign_seeds: Default::default(),
            reserving: self.node_state.watchdog.operation(Operation::Reservation),
            files: Arc::clone(&self.files),
        });
        damage::Scrubbing::begin(&member)?;
        self.node_state
            .measuring
            .hear_flushes(&member.store, self.node_state.watchdog.operation(Operation::Flush));
        watches::begin(&member, tokens.1.clone());
        let env = Env { now: member.line.now(), store: &member.store, clock: &*member.clock };
        let (core, first) = Core::start(self.core_config(), meta, contact, rand::random(), env);
        let protocol = Protocol {
            core,
            member: Arc::clone(&member),
            node_state: Arc::clone(&self.node_state),
            transport: self.transport.clone(),
            files: Arc::clone(&self.files),
            status,
            replies: BTreeMap::new(),
            traced: traces::Questions::default(),
            left: false,
        };
        self.run_protocol(protocol, first, inbox, mailbox, with_data, tokens).await
    }

    /// The protocol on its thread, and the seed check beside it, until one of them or `shutdown` ends it.
    async fn run_protocol(
        &self,
        protocol: Protocol,
        first: Vec<gossip::core::Action>,
        inbox: &mut Inbox,
        mailbox: mpsc::Receiver<gossip::core::Event>,
        with_data: bool,
        (shutdown, draining): (&CancellationToken, &CancellationToken),
    ) -> Result<Ended, Fatal> {
        let member = Arc::clone(&protocol.member);
        self.node_state.set_member(Arc::clone(&member));
        damage::Damage::follow(&self.node_state, &member);
        if let Some(traces) = &self.node_state.traces {
            traces::follow(traces, &member);
        }
        let stop = CancellationToken::new();
        let taken = std::mem::replace(inbox, Inbox::closed());
        let (tell, mut told) = oneshot::channel();
        let stopping = stop.clone();
        std::thread::Builder::new()
            .name("protocol".into())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                let ended = match runtime {
                    Ok(runtime) => runtime.block_on(protocol.run(first, taken, mailbox, stopping)),
                    Err(error) => Err(error.to_string()),
                };
                let _ = tell.send(ended);
            })
            .map_err(|error| Fatal::Failed(format!("no thread for the protocol: {error}")))?;
        let ended = tokio::select! {
            () = shutdown.cancelled() => Ok(Ended::Stopped),
            engine = damage::until_damaged(&member) => Ok(Ended::Damaged(engine)),
            dissolved = bootstrap::until_dissolved(self, &member, with_data) => dissolved.map(|()| Ended::Dissolved),
            copy = self.until_copy(&member) => Err(copy),
            ended = &mut told => return has_left(ended),
        };
        // Clients' requests first: what they write is still told on.
        if matches!(ended, Ok(Ended::Stopped)) {
            draining.cancel();
            let _ = tokio::time::timeout(LEAVE_TIME_MAX, member.writes.close()).await;
        }
        stop.cancel();
        match told.await {
            Ok(Ok(back)) => *inbox = back.inbox,
            other => return has_left(other),
        }
        ended
    }

    fn core_config(&self) -> CoreConfig {
        let settings = &self.settings;
        let sessions = SessionConfig {
            enabled: settings.anti_entropy,
            interval: settings.repair_interval,
            diff_preference: settings.repair_method,
            ..SessionConfig::default()
        };
        let fanout = if settings.rumors { settings.fanout } else { 0 };
        let governor = GovernorConfig {
            max_bytes_per_second: settings.repair_max_bytes_per_second,
            adaptive: settings.repair_governor,
        };
        let (forgets_deletes, grace) = (settings.forget_deletes, settings.forget_grace);
        CoreConfig {
            fanout,
            sessions,
            governor,
            gc_enabled: forgets_deletes,
            purge_grace: grace,
            ..CoreConfig::default()
        }
    }
}

/// The protocol has ended by itself: this node has left its cluster, or cannot go on.
fn has_left(how: Result<Result<Back, String>, oneshot::error::RecvError>) -> Result<Ended, Fatal> {
    match how {
        Ok(Ok(Back { left: true, .. })) => Ok(Ended::Left),
        Ok(Err(reason)) => Err(Fatal::Failed(reason)),
        _ => Err(Fatal::Failed("the protocol's thread ended".into())),
    }
}
