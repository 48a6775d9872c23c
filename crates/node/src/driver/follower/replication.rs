//! The thread that runs the `follow` protocol and writes to the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::WarningType;
use follow::frames::STALE_AFTER;
use follow::{
    Action, Address, Disk, Event, Follower, FollowerConfig, FollowerEnv, FollowerStatus, ServedReplica,
};
use gossip::clock::Now;
use model::ContextTokenKey;
use service::Warning;
use storage::Flusher;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::compaction::Compactor;
use super::dial::Dialer;
use super::disk::FollowerDisk;
use super::state::{FollowerState, Published, Serving, clock_error_ms};
use crate::driver::disk::blocking_limiter::BlockingLimiter;
use crate::driver::disk::damage::Scrubber;
use crate::driver::disk::watchdog::DiskOperation;
use crate::driver::memory_pool::MemoryPool;
use crate::driver::replica::Replica;
use crate::driver::runtime::clock::{MonotonicClock, time_since_boot, wall_ms};
use crate::driver::security::https::CertificateResolver;
use crate::driver::service::watches::{self, Watches};
use crate::driver::startup::connection_limits;
use crate::driver::upstream::admission::TokenAuthorizer;
use crate::driver::upstream::connections::Connections;
use crate::exit::FatalError;
use crate::settings::Settings;

/// How often the free disk space is measured while entries arrive.
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);

/// How often a full disk is measured at the start, and how often the log is checked for missing warnings.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The search for a fresher upstream starts this long before `staleness_max` would end the reads.
const MOVE_TIME: Duration = Duration::from_secs(7);
/// The correction of a fast clock changes only in steps of at least this size.
const CLOCK_LEAD_STEP_MS: u64 = 500;

pub(super) struct Replicator {
    pub settings: Settings,
    pub state: Arc<FollowerState>,
    pub disk: FollowerDisk,
    pub connections: Connections,
    pub dialer: Dialer,
    pub certificate: Option<Arc<CertificateResolver>>,
    pub draining: CancellationToken,
}

/// The state of the thread between two steps.
#[derive(Default)]
struct LoopState {
    /// The served replica. Dropping the sender ends its watches.
    served: Option<(Serving, watch::Sender<bool>)>,
    compactor: Option<Compactor>,
    /// The scrub of the served replica, and the time of its next step.
    scrub: Option<(Scrubber, Duration)>,
    /// The time of the last check for new warnings, and the types of those that it found.
    logged_warnings: (Duration, Vec<String>),
    /// The time of the last measurement of the disk, and the number of entries received by then.
    last_measurement: (Duration, u64),
}

impl Replicator {
    /// Starts the thread, and returns a receiver for its result. The thread runs until it receives `Input::Stop`.
    pub fn spawn(self) -> Result<oneshot::Receiver<Result<(), FatalError>>, FatalError> {
        let (runtime, (result_tx, result_rx)) = (Handle::current(), oneshot::channel());
        let run = move || {
            let _runtime_guard = runtime.enter();
            let _ = result_tx.send(self.run());
        };
        std::thread::Builder::new()
            .name("replication".into())
            .spawn(run)
            .map_err(|error| FatalError::Failed(format!("cannot start the replication thread: {error}")))?;
        Ok(result_rx)
    }

    fn run(mut self) -> Result<(), FatalError> {
        let config = self.config();
        let recovered = loop {
            match self.disk.recover() {
                Ok(recovered) => break recovered,
                Err(error) if self.disk.has_room() => return Err(error),
                Err(error) if self.wait_for_room(&error) => {}
                Err(_) => return Ok(()),
            }
        };
        let authorizer = TokenAuthorizer { replica: None, requires_token: true };
        let mut env = FollowerEnv { now: now(), disk: &mut self.disk, authorizer: &authorizer };
        let mut follower = Follower::start(config, recovered, rand::random(), &mut env);
        let (mut state, mut timeout) = (LoopState::default(), Some(Duration::ZERO));
        self.publish(&follower, &mut state)?;
        let tracker = self.state.watchdog.tracker(DiskOperation::RepairWrite);
        while let Some(events) = self.connections.next_events(timeout) {
            tracker.track(|| self.step(&mut follower, events, &state));
            self.publish(&follower, &mut state)?;
            let scrub_delay = tracker.track(|| {
                self.maintain_disk(&mut state);
                self.scrub(&mut state)
            });
            self.log_new_warnings(&mut state);
            let delay = follower.next_deadline().map(|deadline| deadline.saturating_sub(time_since_boot()));
            timeout = delay.into_iter().chain(scrub_delay).min();
        }
        // A failure loses nothing here: the next start verifies the store and catches up.
        if let Err(failure) = follower.save(&mut self.disk) {
            tracing::warn!(?failure, "the follower's progress cannot be saved");
        }
        for (_, store) in self.disk.open_stores().iter().filter(|(_, store)| store.stop_reason().is_none()) {
            store.record_clean_stop().map_err(|error| FatalError::Failed(error.to_string()))?;
        }
        Ok(())
    }

    /// Reports that the store cannot be opened on a full disk, and waits for room. Returns false if the node must stop.
    fn wait_for_room(&mut self, error: &FatalError) -> bool {
        tracing::error!(%error, "the store cannot be opened; this follower tries again once the disk has room");
        let status = FollowerStatus { store_error: Some(error.to_string()), ..FollowerStatus::default() };
        self.state.published.send_replace(Published { serving: None, status: Some(status) });
        while self.connections.next_events(Some(CHECK_INTERVAL)).is_some() {
            if self.disk.has_room() {
                return true;
            }
        }
        false
    }

    fn config(&self) -> FollowerConfig {
        let settings = &self.settings;
        FollowerConfig {
            name: settings.name.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            seeds: settings.follow.iter().map(Address::new).collect(),
            relay_address: settings.relay.as_ref().map(Address::new),
            slots: settings.follower_slots(),
            zone: settings.zone.as_ref().map(ToString::to_string),
            heartbeat_interval: settings.follow_heartbeat,
            stale_after: settings
                .staleness_max
                .map_or(STALE_AFTER, |max| max.saturating_sub(MOVE_TIME).max(max / 2).min(STALE_AFTER)),
            rules: follow::Rules::default(),
        }
    }

    fn step(&mut self, follower: &mut Follower, events: Vec<Event>, state: &LoopState) {
        follower
            .set_certificate_hash(self.certificate.as_ref().and_then(|resolver| resolver.certificate_hash()));
        let serving = state.served.as_ref().map(|(serving, _)| serving);
        let authorizer = TokenAuthorizer {
            replica: serving.map(|serving| &*serving.replica),
            requires_token: self.settings.require_token
                || serving.is_none_or(|serving| serving.progress.requires_token),
        };
        let mut env = FollowerEnv { now: now(), disk: &mut self.disk, authorizer: &authorizer };
        events.into_iter().for_each(|event| follower.handle(event, &mut env));
        for action in follower.poll(&mut env) {
            match action {
                Action::Dial { id, address } => self.connections.dial(id, self.dialer.dial(address)),
                Action::Send { connection, chunks } => self.connections.send(connection, chunks),
                Action::Close { connection } => self.connections.close(connection),
            }
        }
    }

    fn publish(&self, follower: &Follower, state: &mut LoopState) -> Result<(), FatalError> {
        state.served = match (follower.served(), state.served.take()) {
            (None, _) => None,
            (Some(progress), Some((Serving { replica, .. }, is_serving)))
                if Arc::ptr_eq(&progress.store, &replica.store) =>
            {
                Some((Serving { replica, progress }, is_serving))
            }
            (Some(progress), _) => {
                let scrubber =
                    Scrubber::new(self.settings.scrub_bytes_per_second, &progress.store, wall_ms());
                state.scrub = Some((scrubber, Duration::ZERO));
                Some(self.start_serving(progress)?)
            }
        };
        let serving = state.served.as_ref().map(|(serving, _)| serving.clone());
        let status = follower.status();
        if let Some(Serving { replica, .. }) = &serving {
            let lead_ms =
                clock_error_ms(&status).and_then(|error_ms| u64::try_from(error_ms).ok()).unwrap_or(0);
            // Every change that sets the time back makes watches report the latest expiries again.
            if lead_ms.abs_diff(replica.clock_lead_ms.load(Ordering::Relaxed)) >= CLOCK_LEAD_STEP_MS {
                replica.clock_lead_ms.store(lead_ms, Ordering::Relaxed);
            }
        }
        self.state.published.send_replace(Published { serving, status: Some(status) });
        Ok(())
    }

    fn start_serving(&self, progress: ServedReplica) -> Result<(Serving, watch::Sender<bool>), FatalError> {
        let (is_serving, serving) = watch::channel(true);
        let flusher = Flusher::spawn(Arc::clone(&progress.store))
            .map_err(|error| FatalError::Failed(format!("cannot start the flusher thread: {error}")))?;
        let replica = Arc::new(Replica {
            cluster: progress.lineage.cluster,
            digest_key: progress.digest_key.clone(),
            context_token_key: ContextTokenKey::derive(&progress.digest_key),
            store: Arc::clone(&progress.store),
            blocking_limiter: BlockingLimiter::for_current_runtime(&self.state.watchdog.client_operations),
            read_memory: MemoryPool::for_reads(&self.settings),
            flusher,
            acknowledges_before_flush: false,
            is_durable_elsewhere: true,
            clock_lead_ms: Default::default(),
            watches: Watches::new(
                progress.run_id,
                connection_limits::from_settings(&self.settings).watches,
                self.settings.response_memory_max,
            ),
            serving,
            expiry_clock: Arc::default(),
            monotonic_clock: MonotonicClock::start(),
            rules: gossip::rules::Rules::default(),
        });
        self.state.metrics.observe_flushes(&replica.store, self.state.watchdog.tracker(DiskOperation::Flush));
        watches::spawn_dispatcher(&replica, self.draining.clone());
        Ok((Serving { replica, progress }, is_serving))
    }

    /// Does a step of the scrub if one is due, and returns the delay until the next one.
    fn scrub(&self, state: &mut LoopState) -> Option<Duration> {
        let ((scrubber, due_at), (serving, _)) = (state.scrub.as_mut()?, state.served.as_ref()?);
        if time_since_boot() >= *due_at {
            match scrubber.step(&serving.replica.store) {
                Ok(Some(delay)) => *due_at = time_since_boot() + delay,
                // An error has stopped the store, which the protocol notices in its next step.
                Ok(None) | Err(_) => return state.scrub.take().map(|_| Duration::ZERO),
            }
        }
        Some(due_at.saturating_sub(time_since_boot()))
    }

    /// Logs each warning when it appears. The protocol logs a missing upstream and damage itself.
    fn log_new_warnings(&self, state: &mut LoopState) {
        let (checked_at, logged) = &state.logged_warnings;
        if time_since_boot() < *checked_at + CHECK_INTERVAL {
            return;
        }
        let warnings = self.state.warnings();
        let is_unlogged = |warning: &&Warning| {
            [WarningType::Stale.name(), WarningType::ClockDiffers.name()].contains(&warning.kind.as_str())
                && !logged.contains(&warning.kind)
        };
        for warning in warnings.iter().filter(is_unlogged) {
            tracing::warn!("{}", warning.detail);
        }
        state.logged_warnings =
            (time_since_boot(), warnings.into_iter().map(|warning| warning.kind).collect());
    }

    fn maintain_disk(&mut self, state: &mut LoopState) {
        self.disk.remove_unused_stores();
        let (entries_received, is_disk_full) =
            self.state.published.borrow().status.as_ref().map_or((0, false), |status| {
                (status.traffic.entries_received, status.link.as_ref().is_some_and(|link| link.is_disk_full))
            });
        let (measured_at, measured_entries) = state.last_measurement;
        if (entries_received != measured_entries || is_disk_full)
            && time_since_boot() >= measured_at + MEASURE_INTERVAL
        {
            self.disk.refresh_budgets();
            state.last_measurement = (time_since_boot(), entries_received);
        }
        // The newest store is the one that receives entries.
        let newest = self.disk.open_stores().pop();
        let Some((dir, store)) = newest.filter(|(_, store)| store.stop_reason().is_none()) else { return };
        state.compactor.take_if(|compactor| !compactor.is_for(&store));
        state.compactor.get_or_insert_with(|| Compactor::new(&store, dir)).poll(is_disk_full);
    }
}

fn now() -> Now {
    Now { mono: time_since_boot(), wall_ms: wall_ms() }
}
