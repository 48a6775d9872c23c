//! The local copy of the data, with everything that is needed to read it.
//!
//! Local reads, listings, watches, exports and Merkle tree reads use only a `Replica`. It tracks neither the
//! membership nor the gossip protocol, so it can also exist on a node that is not a member. Its `Supervisor`
//! looks after the disk in both roles.

pub mod access_tokens;
pub mod batch;
mod catalogue;
mod compaction;
pub mod errors;
pub mod export;
mod internal_keys;
pub mod listing;
pub mod metrics;
pub mod operations;
pub mod responses;
mod scrub;
mod supervisor;
pub mod transaction;
pub mod tree;
pub mod usage;
pub mod watches;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use command::exit::FatalError;
use gossip::clock::{ExpiryClockReading, Now};
use gossip::rules::Rules;
use model::{ClientContext, ClusterId, ContextTokenKey, DigestKey, Entry, Hlc, Key, WriterId, context_token};
use requests::coordinator::Visibility;
use requests::reads::{ReadCoordinator, ReadPlan};
use service::{MemoryPermit, ServiceError};
use settings::Durability;
use storage::{Flusher, Store, StoreError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::errors::to_service_error;
use self::metrics::MetricsCollector;
use self::scrub::Scrubber;
pub use self::supervisor::Supervisor;
use self::watches::Watches;
use crate::host::clock::{MonotonicClock, SharedExpiryClock};
use crate::host::connection_limits;
use crate::host::disk::blocking_limiter::BlockingLimiter;
use crate::host::disk::watchdog::DiskOperation;
use crate::host::memory_pool::MemoryPool;

/// The correction of a fast clock changes only in steps of at least this size.
const CLOCK_LEAD_STEP_MS: u64 = 500;

/// What a node knows about its contact with a majority of the members.
#[derive(Clone, Copy, Default)]
pub struct Contact {
    pub reaches_majority: bool,
    /// The node has received every write that a majority had this long ago.
    pub staleness: Option<Duration>,
}

/// Returns the current contact, quickly and without blocking.
pub type ContactSource = Box<dyn Fn() -> Contact + Send + Sync>;

/// What a member or a follower supplies to create a [`Replica`].
pub struct ReplicaParts {
    pub cluster: ClusterId,
    pub digest_key: DigestKey,
    pub store: Arc<Store>,
    /// Identifies this opening of the store in the IDs of watch events.
    pub run_id: WriterId,
    /// The time at which the store started to open, in Unix milliseconds.
    pub open_started_ms: u64,
    pub serving: watch::Receiver<bool>,
    pub expiry_clock: Arc<SharedExpiryClock>,
    pub contact: ContactSource,
}

/// An open store, and the state that its readers share.
pub struct Replica {
    pub cluster: ClusterId,
    /// The cluster-wide key for the hashes of the Merkle tree.
    pub digest_key: DigestKey,
    /// The cluster-wide key that signs *context tokens*, which record the writes that a client has seen.
    pub context_token_key: ContextTokenKey,
    pub store: Arc<Store>,
    pub supervisor: Arc<Supervisor>,
    pub scrubber: Scrubber,
    internal_keys: internal_keys::SummaryCache,
    /// Runs store operations, which may block on the disk, without stalling all of the runtime's worker
    /// threads.
    pub blocking_limiter: BlockingLimiter,
    /// The memory for large reads, until their responses are encoded.
    pub read_memory: MemoryPool,
    /// Makes writes durable by group commit.
    pub flusher: Flusher,
    /// True if writes are acknowledged before they are durable (`--durability interval`).
    pub acknowledges_before_flush: bool,
    /// True on a follower, whose data the members already have on disk.
    pub is_durable_elsewhere: bool,
    /// The clients that are watching keys for changes.
    pub watches: Arc<Watches>,
    /// Whether the replica may serve watches. It is false if the store has stopped, or while the node rejects
    /// clients because it may lack data. Dropping the sender ends all watches.
    pub serving: watch::Receiver<bool>,
    /// Supplies the time that decides which values have expired. See `now_for_expiry`.
    pub expiry_clock: Arc<SharedExpiryClock>,
    /// How far a follower's wall clock is ahead of its member's, if that is too far. It would hide values early.
    clock_lead_ms: AtomicU64,
    /// Supplies the monotonic time that `expiry_clock` needs.
    pub monotonic_clock: MonotonicClock,
    /// The protocol's safety rules, which tests can disable individually.
    pub rules: Rules,
    contact: ContactSource,
}

/// The result of the local part of a GET.
pub struct LocalRead {
    pub entry: Option<Entry>,
    /// The contents of the client's context token, if it sent one.
    pub client_context: Option<ClientContext>,
    /// Whether the node can answer with `entry`, or must first contact other members.
    pub plan: ReadPlan,
    pub memory: MemoryPermit,
}

impl Replica {
    /// Starts the flusher and the watches of a store. The watches end when `draining` is cancelled.
    pub fn start(
        parts: ReplicaParts,
        supervisor: &Arc<Supervisor>,
        metrics: &MetricsCollector,
        draining: &CancellationToken,
    ) -> Result<Arc<Self>, FatalError> {
        let ReplicaParts {
            cluster,
            digest_key,
            store,
            run_id,
            open_started_ms,
            serving,
            expiry_clock,
            contact,
        } = parts;
        let Supervisor { settings, watchdog, .. } = &**supervisor;
        metrics.observe_flushes(&store, watchdog.tracker(DiskOperation::Flush));
        let watches_max = connection_limits::from_settings(settings).watches;
        let admin_watches = if settings.require_token { service::admin_watches_min(watches_max) } else { 0 };
        let replica = Arc::new(Self {
            cluster,
            context_token_key: ContextTokenKey::derive(&digest_key),
            digest_key,
            supervisor: Arc::clone(supervisor),
            scrubber: Scrubber::new(settings.scrub_bytes_per_second, &store, open_started_ms),
            internal_keys: Default::default(),
            blocking_limiter: BlockingLimiter::for_current_runtime(&watchdog.client_operations),
            read_memory: MemoryPool::for_reads(settings),
            flusher: Flusher::spawn(Arc::clone(&store))
                .map_err(|error| FatalError::Failed(format!("cannot start the flusher thread: {error}")))?,
            store,
            acknowledges_before_flush: settings.durability == Durability::Interval && !settings.is_follower(),
            is_durable_elsewhere: settings.is_follower(),
            watches: Watches::new(run_id, watches_max, admin_watches, settings.response_memory_max),
            serving,
            expiry_clock,
            clock_lead_ms: AtomicU64::new(0),
            monotonic_clock: MonotonicClock::start(),
            rules: Rules::default(),
            contact,
        });
        catalogue::spawn_clock(&replica, draining.clone());
        watches::spawn_dispatcher(&replica, settings.is_follower(), draining.clone());
        Ok(replica)
    }

    /// Returns the time for expiry and for `Mangrove-As-Of`. A follower whose clock is too fast gets its member's time.
    pub fn now(&self) -> Now {
        let now = self.monotonic_clock.now();
        Now { wall_ms: now.wall_ms.saturating_sub(self.clock_lead_ms.load(Ordering::Relaxed)), ..now }
    }

    /// Sets how far [`Replica::now`] is behind this machine's clock.
    pub fn set_clock_lead(&self, lead_ms: u64) {
        // Every change that sets the time back makes watches report the latest expiries again.
        if lead_ms.abs_diff(self.clock_lead_ms.load(Ordering::Relaxed)) >= CLOCK_LEAD_STEP_MS {
            self.clock_lead_ms.store(lead_ms, Ordering::Relaxed);
        }
    }

    pub fn contact(&self) -> Contact {
        (self.contact)()
    }

    pub fn is_serving(&self) -> bool {
        *self.serving.borrow()
    }

    /// Returns the current time for deciding whether values have expired. This is normally the wall-clock
    /// time.
    ///
    /// The *expiry horizon* is the time up to which the cluster has already removed expired values. If the
    /// wall clock is far behind the horizon, the wall clock must be wrong, and this method returns a
    /// corrected time.
    pub fn now_for_expiry(&self) -> ExpiryClockReading {
        self.expiry_clock.read(self.store.gc_bounds().horizon, self.now(), self.rules)
    }

    /// Returns the time up to which a reader sees the values of `key` expire. It is earlier than `now` in a stale catalogue.
    pub fn read_time(&self, key: &Key, now: ExpiryClockReading) -> ExpiryClockReading {
        ExpiryClockReading {
            now_ms: self.store.read_time(key, Hlc::end_of_millisecond(now.now_ms)).millis(),
            ..now
        }
    }

    /// Returns whether the expiry of any catalogue key under `prefix` is delayed.
    pub fn is_catalogue_stale(&self, prefix: &[u8]) -> bool {
        self.store.is_expiry_delayed(prefix, Hlc::end_of_millisecond(self.now_for_expiry().now_ms))
    }

    /// Returns which values clients see at `time`. Reads use the rules by which the store removes expired data.
    pub fn visibility_at(&self, time: ExpiryClockReading) -> Visibility {
        Visibility { now_ms: time.now_ms, adoption: self.rules.ttl_adoption() }
    }

    pub fn visibility(&self) -> Visibility {
        self.visibility_at(self.now_for_expiry())
    }

    pub fn read_coordinator(&self, time: ExpiryClockReading) -> ReadCoordinator {
        ReadCoordinator {
            visibility: self.visibility_at(time),
            horizon: self.store.gc_bounds().horizon,
            rules: self.rules,
        }
    }

    /// Reads an entry that the caller only inspects, and drops before it waits for anything.
    pub async fn read_entry(&self, key: &Key) -> Result<Option<Entry>, ServiceError> {
        self.read_entry_reserving(key, &mut None).await
    }

    /// Reads an entry, after growing `memory` to cover it.
    pub async fn read_entry_reserving(
        &self,
        key: &Key,
        memory: &mut MemoryPermit,
    ) -> Result<Option<Entry>, ServiceError> {
        loop {
            match self.try_read_entry(key, |bytes| self.read_memory.try_reserve_read(memory, bytes)).await {
                Err(StoreError::MemoryRefused { bytes }) => {
                    self.read_memory.reserve_read(memory, bytes).await?
                }
                result => {
                    // While this task yields with its permit, other large reads move to the pool's queue. They
                    // would otherwise all run in turn, ahead of probes and small requests.
                    if memory.is_some() {
                        tokio::task::yield_now().await;
                    }
                    return result.map_err(|error| to_service_error(&error));
                }
            }
        }
    }

    /// Reserves memory for an entry without reading it.
    pub async fn reserve_for_entry(&self, key: &Key) -> Result<MemoryPermit, ServiceError> {
        let mut memory = None;
        // A write reports any other error itself.
        if let Err(StoreError::MemoryRefused { bytes }) = self.try_read_entry(key, |_| false).await
            && !self.read_memory.try_reserve_read(&mut memory, bytes)
        {
            self.read_memory.reserve_read(&mut memory, bytes).await?;
        }
        Ok(memory)
    }

    /// Reads an entry unless `reserve` rejects its size. See [`Store::get_reserving`].
    pub async fn try_read_entry(
        &self,
        key: &Key,
        reserve: impl FnMut(usize) -> bool,
    ) -> Result<Option<Entry>, StoreError> {
        self.blocking_limiter.run(|| self.read_from_store(key, reserve)).await
    }

    /// This may block on the disk.
    fn read_from_store(
        &self,
        key: &Key,
        mut reserve: impl FnMut(usize) -> bool,
    ) -> Result<Option<Entry>, StoreError> {
        self.distrust_absence(self.store.get_reserving(key, &mut reserve))
    }

    fn distrust_absence<T>(&self, result: Result<Option<T>, StoreError>) -> Result<Option<T>, StoreError> {
        match result {
            // The damage may have changed the key of a record.
            Ok(None) if self.store.has_found_damage() => {
                Err(StoreError::Stopped(self.store.stop_reason().unwrap_or_default().into()))
            }
            result => result,
        }
    }

    /// Reads the local entry for a GET, and decides whether it suffices (see [`ReadCoordinator::plan`]).
    /// `watermark` is the time up to which every member has every write. `required_members` is the read
    /// quorum.
    pub async fn read_local(
        &self,
        key: &Key,
        context_token: Option<&str>,
        watermark: Hlc,
        required_members: usize,
    ) -> Result<LocalRead, ServiceError> {
        let client_context = context_token.map(|text| self.decode_context_token(key, text)).transpose()?;
        let mut memory = None;
        let entry = self.read_entry_reserving(key, &mut memory).await?;
        let coordinator = self.read_coordinator(self.read_time(key, self.now_for_expiry()));
        let plan = coordinator.plan(entry.as_ref(), client_context.as_ref(), watermark, required_members);
        Ok(LocalRead { entry, client_context, plan, memory })
    }

    pub fn decode_context_token(&self, key: &Key, text: &str) -> Result<ClientContext, ServiceError> {
        context_token::verify(&self.context_token_key, &self.cluster, key, text)
            .map_err(|error| ServiceError::BadContext { reason: error.to_string() })
    }

    /// Waits until every write that is currently visible to reads is durable.
    pub async fn wait_all_durable(&self) -> Result<(), StoreError> {
        if self.is_durable_elsewhere {
            return Ok(());
        }
        let written_seq = self.blocking_limiter.run(|| self.store.last_seq()).await;
        self.flusher.wait_durable(written_seq).await
    }

    pub fn issue_context_token(&self, key: &Key, context: &ClientContext) -> String {
        context_token::mint(&self.context_token_key, &self.cluster, key, context)
    }
}

#[cfg(test)]
mod tests {
    use model::{Dot, SiblingSelection, Ttl};
    use requests::coordinator::{NewValue, WriteLimits, put};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    fn empty_replica() -> Arc<Replica> {
        let (engine, digest_key) = (Arc::new(MemoryEngine::new()), DigestKey([3; 32]));
        let store =
            Arc::new(Store::open(engine, digest_key.clone(), GcBounds::default(), &mut |_| {}).unwrap());
        let parts = ReplicaParts {
            cluster: ClusterId([1; 16]),
            digest_key,
            store,
            run_id: WriterId(1),
            open_started_ms: 0,
            serving: watch::channel(true).1,
            expiry_clock: Arc::default(),
            contact: Box::new(Contact::default),
        };
        let (supervisor, metrics) =
            (Supervisor::new(&Default::default()), MetricsCollector::new(None, None, None));
        Replica::start(parts, &supervisor, &metrics, &CancellationToken::new()).unwrap()
    }

    #[tokio::test]
    async fn serves_get_on_non_member_node() {
        let (replica, key) = (empty_replica(), Key::new("k").unwrap());
        let dot = Dot { hlc: Hlc::new(10, 0), writer: WriterId(1) };
        let value = NewValue { value: "v".into(), content_type: None, ttl: Ttl::NONE };
        let entry = put(Entry::default(), None, dot, value, Hlc::ZERO, &WriteLimits::default()).unwrap();
        let membership = 7;
        let response =
            replica.build_get_response(&key, &entry, SiblingSelection::Winner, None, membership).unwrap();
        let context_token = response.context.as_deref();

        // The replica lacks the write that the context token covers. If that write is newer than the
        // watermark, the replica must catch up. Otherwise every member has received the write, so it must
        // have been deleted since.
        let read = replica.read_local(&key, context_token, Hlc::ZERO, 1).await.unwrap();
        assert_eq!(read.plan, ReadPlan::CatchUp);
        assert_eq!(read.client_context, Some(ClientContext::from_entry(&entry, membership)));
        let read = replica.read_local(&key, context_token, Hlc::new(15, 0), 1).await.unwrap();
        assert_eq!((read.plan, read.entry), (ReadPlan::Local, None));

        replica.store.update(&key, |_| Ok::<_, ()>(Some(entry.clone()))).unwrap();
        let read = replica.read_local(&key, context_token, Hlc::ZERO, 1).await.unwrap();
        assert_eq!((read.plan, read.entry), (ReadPlan::Local, Some(entry)));
    }
}
