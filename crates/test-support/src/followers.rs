//! A member and a follower on in-memory stores. The caller supplies the time and carries the bytes.

use std::collections::BTreeSet;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use follow::frames::Bounds;
use follow::{
    Action, Address, Authorizer, Disk, Event, Follower, FollowerConfig, FollowerEnv, FollowerMeta, Grant,
    Lineage, RecoveredReplica, Rules, Source, Upstream, UpstreamEnv,
};
use gossip::clock::{ExpiryClock, ExpiryClockReading, Now, ReservationRequired, Skew};
use gossip::core::{Core, CoreConfig, Env, Status, TimeSource};
use gossip::membership::{Addition, ContactRecord, Membership};
use gossip::meta::Meta;
use gossip::stability::StabilityState;
use model::{ClusterId, DigestKey, Dot, Entry, Expiry, Hlc, Key, NodeId, Sibling, WriterId};
use storage::{Engine, GcBounds, MemoryEngine, Space, Store, ValuePart};

pub const CLUSTER: ClusterId = ClusterId([9; 16]);
pub const DIGEST_KEY: DigestKey = DigestKey([7; 32]);
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const START_MS: u64 = 1_700_000_000_000;

/// Returns the timestamp `ms` milliseconds after the start of the test.
pub fn at(ms: u64) -> Hlc {
    Hlc::new(START_MS + ms, 0)
}

pub fn key(text: impl AsRef<[u8]>) -> Key {
    Key::new(text.as_ref().to_vec()).unwrap()
}

/// Returns `entry` after a write at `at(ms)` that replaces its siblings. A `value` of `None` is a delete.
pub fn with_write(mut entry: Entry, ms: u64, value: Option<Bytes>) -> Entry {
    let (dot, context) = (Dot { hlc: at(ms), writer: WriterId(1) }, entry.context().clone());
    entry.write(&context, dot, value.map(|value| Sibling::new(dot, value, None, Expiry::NEVER)));
    entry
}

/// Gives each key a value that was written at `at(ms)`, which replaces the key's earlier values.
pub fn fill(store: &Store, keys: impl IntoIterator<Item = Key>, ms: u64, value: impl Into<Bytes>) {
    let entry = with_write(Entry::default(), ms, Some(value.into()));
    store.merge(&keys.into_iter().map(|key| (key, entry.clone())).collect::<Vec<_>>()).unwrap();
}

/// Returns the address of a node. The member is node 0.
pub fn address(node: usize) -> Address {
    Address::new(format!("http://n{node}"))
}

fn open_store(engine: Arc<MemoryEngine>, digest_key: &DigestKey) -> Arc<Store> {
    Arc::new(Store::open(engine, digest_key.clone(), GcBounds::default(), &mut |_| {}).unwrap())
}

/// Accepts every token that is not revoked. A token that starts with `leaf` lacks the relay right.
#[derive(Default)]
pub struct Tokens {
    pub revoked: BTreeSet<String>,
}

impl Authorizer for Tokens {
    fn requires_token(&self) -> bool {
        false
    }

    fn authorize(&self, access_token: Option<&str>) -> Option<Grant> {
        let may_relay = !access_token.is_some_and(|token| token.starts_with("leaf"));
        let is_revoked = access_token.is_some_and(|token| self.revoked.contains(token));
        (!is_revoked).then(|| Grant { token_name: access_token.map(str::to_owned), may_relay, scope: None })
    }
}

/// The only member of a cluster. Its status changes only if the test changes it.
pub struct TestMember {
    pub upstream: Upstream,
    pub store: Arc<Store>,
    pub status: Status,
    pub tokens: Tokens,
}

impl TestMember {
    pub fn new(slots: usize) -> Self {
        static STATUS: LazyLock<Status> = LazyLock::new(status_of_founder);
        Self {
            upstream: Upstream::new(slots, None, Rules::default(), 1),
            store: open_store(Arc::new(MemoryEngine::new()), &DIGEST_KEY),
            status: STATUS.clone(),
            tokens: Tokens::default(),
        }
    }

    pub fn handle(&mut self, event: Event, now: Duration) {
        let source = self.source(now);
        self.upstream.handle(event, UpstreamEnv { now, source: source.as_ref(), authorizer: &self.tokens });
    }

    pub fn poll(&mut self, now: Duration) -> Vec<Action> {
        let source = self.source(now);
        self.upstream.poll(UpstreamEnv { now, source: source.as_ref(), authorizer: &self.tokens })
    }

    fn source(&self, now: Duration) -> Option<Source> {
        Source::of_member(
            &self.store,
            &DIGEST_KEY,
            &self.status,
            Now { mono: now, wall_ms: 0 },
            Rules::default(),
        )
    }
}

fn status_of_founder() -> Status {
    let (node, name) = (NodeId(1), "n0".to_owned());
    let contact = ContactRecord { stamp: at(0), gossip: "n0:7711".into(), http: "n0:7710".into() };
    let mut membership = Membership::default();
    membership.add(node, Addition { added_at: at(0), introducer: node, name: name.clone() }).unwrap();
    membership.set_contact(node, contact.clone()).unwrap();
    let meta = Meta {
        node,
        name,
        cluster: CLUSTER,
        digest_key: DIGEST_KEY,
        membership,
        promises: Default::default(),
        caught_up: true,
        stability: StabilityState { just_founded: true, ..StabilityState::default() },
        last_identical_ms: Default::default(),
        converged_ms: 0,
        quarantine_pending: false,
    };
    let store = open_store(Arc::new(MemoryEngine::new()), &DIGEST_KEY);
    let env = Env { now: clocks_at(Duration::ZERO), store: &store, clock: &StoppedClock };
    let (_, actions) = Core::start(CoreConfig::default(), meta, contact, 1, env);
    let mut statuses = actions.into_iter().filter_map(|action| match action {
        gossip::core::Action::UpdateStatus(status) => Some(*status),
        _ => None,
    });
    let mut status = statuses.next_back().unwrap();
    (status.gc.watermark, status.gc.horizon) = (Hlc::ZERO, Hlc::ZERO);
    status
}

fn clocks_at(mono: Duration) -> Now {
    Now { mono, wall_ms: START_MS + mono.as_millis() as u64 }
}

/// The clock of a core that only starts.
struct StoppedClock;

impl TimeSource for StoppedClock {
    fn tick(&self, _: u64) -> Option<Hlc> {
        Some(at(1))
    }

    fn tick_after(&self, _: Hlc, _: u64) -> Result<Hlc, ReservationRequired> {
        Ok(at(1))
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        gossip::clock::Clock::new(at(1)).observe(remote, wall_ms)
    }

    fn advance_past(&self, _: Hlc) {}

    fn read_expiry_clock(&self, horizon: Hlc, now: Now, rules: gossip::rules::Rules) -> ExpiryClockReading {
        ExpiryClock::default().time_at(horizon, now, rules)
    }
}

/// A follower's files. A store's number is its index.
#[derive(Default)]
pub struct MemoryDisk {
    pub stores: Vec<(Arc<MemoryEngine>, Arc<Store>)>,
    pub meta: Option<FollowerMeta>,
    pub meta_write_count: u64,
    /// Whether a new store lacks room for values, until the test raises its budget.
    pub fits_only_one_copy: bool,
    /// The same, but giving up the old store does not help.
    pub is_full: bool,
}

impl MemoryDisk {
    /// Returns the disk of a follower that has completed its initial sync. The test fills the store.
    pub fn synced() -> Self {
        let mut disk = Self::default();
        disk.meta = Some(FollowerMeta {
            store_number: disk.create_store(&DIGEST_KEY).unwrap().0,
            lineage: Lineage::of_member(CLUSTER, None),
            digest_key: DIGEST_KEY,
            bounds: Bounds::default(),
            complete: Some(Hlc::ZERO),
            membership_hash: 0,
            requires_token: false,
            is_revoked: false,
            scope: None,
        });
        disk
    }

    /// Flips a bit in the first record of the newest store.
    pub fn damage_first_record(&self) {
        let (engine, mut first) = (&self.stores.last().unwrap().0, None);
        let mut visit = |key: &[u8], record: &[u8]| {
            first = Some((key.to_vec(), record.to_vec()));
            ControlFlow::Break(())
        };
        engine
            .range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit)
            .unwrap();
        let (key, mut record) = first.unwrap();
        record[0] ^= 1;
        engine.corrupt(Space::Entries, &key, Some(record.into()));
    }

    /// Returns the newest store.
    pub fn store(&self) -> &Arc<Store> {
        &self.stores.last().unwrap().1
    }
}

impl Disk for MemoryDisk {
    fn create_store(&mut self, digest_key: &DigestKey) -> io::Result<(u64, Arc<Store>)> {
        let engine = Arc::new(MemoryEngine::new());
        self.stores.push((Arc::clone(&engine), open_store(engine, digest_key)));
        if self.fits_only_one_copy || self.is_full {
            self.store().set_peer_budget(0);
        }
        Ok((self.stores.len() as u64 - 1, Arc::clone(self.store())))
    }

    fn has_room_for_one_copy(&self, _: Option<u64>) -> bool {
        self.fits_only_one_copy
    }

    fn save_meta(&mut self, meta: &FollowerMeta) -> io::Result<()> {
        self.meta = Some(meta.clone());
        self.meta_write_count += 1;
        Ok(())
    }

    fn reopen(&mut self) -> io::Result<Option<RecoveredReplica>> {
        let Some(meta) = self.meta.clone() else { return Ok(None) };
        let (engine, store) = &mut self.stores[meta.store_number as usize];
        *store = open_store(Arc::clone(engine), &meta.digest_key);
        Ok(Some(RecoveredReplica { meta, store: Arc::clone(store), has_lost_records: false }))
    }

    fn remove_meta(&mut self) -> io::Result<()> {
        self.meta = None;
        Ok(())
    }
}

/// Returns the configuration of a leaf whose seed is the member.
pub fn leaf_config() -> FollowerConfig {
    FollowerConfig {
        name: "follower".into(),
        version: "1.0.0".into(),
        run: follow::roster::RunId(0),
        seeds: vec![address(0)],
        scope: None,
        relay_address: None,
        slots: 0,
        zone: None,
        heartbeat_interval: HEARTBEAT_INTERVAL,
        stale_after: follow::frames::STALE_AFTER,
        rules: Rules::default(),
    }
}

pub struct TestFollower {
    pub follower: Follower,
    pub disk: MemoryDisk,
}

impl TestFollower {
    pub fn start(config: FollowerConfig, mut disk: MemoryDisk, rng_seed: u64, now: Duration) -> Self {
        let recovered = disk.meta.clone().map(|meta| RecoveredReplica {
            store: Arc::clone(&disk.stores[meta.store_number as usize].1),
            meta,
            has_lost_records: false,
        });
        let mut env = FollowerEnv { now: clocks_at(now), disk: &mut disk, authorizer: &Tokens::default() };
        Self { follower: Follower::start(config, recovered, rng_seed, &mut env), disk }
    }

    pub fn handle(&mut self, event: Event, now: Duration) {
        let (now, authorizer) = (clocks_at(now), &Tokens::default());
        self.follower.handle(event, &mut FollowerEnv { now, disk: &mut self.disk, authorizer });
    }

    pub fn poll(&mut self, now: Duration) -> Vec<Action> {
        let (now, authorizer) = (clocks_at(now), &Tokens::default());
        self.follower.poll(&mut FollowerEnv { now, disk: &mut self.disk, authorizer })
    }
}
