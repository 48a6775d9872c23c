//! The thread that runs the `follow` protocol and writes to the store.

use std::sync::Arc;
use std::time::Duration;

use command::exit::FatalError;
use follow::frames::STALE_AFTER;
use follow::{
    Action, Address, Disk, Event, Follower, FollowerConfig, FollowerEnv, FollowerStatus, ServedReplica,
};
use gossip::clock::Now;
use settings::Settings;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::dial::Dialer;
use super::disk::FollowerDisk;
use super::state::{FollowerState, Serving, clock_error_ms};
use crate::host::clock::{time_since_boot, wall_ms};
use crate::host::disk::disk_space::MEASURE_INTERVAL;
use crate::host::disk::watchdog::DiskOperation;
use crate::host::security::https::CertificateResolver;
use crate::replica::{Replica, ReplicaParts};
use crate::upstream::admission::TokenAuthorizer;
use crate::upstream::connections::Connections;

/// An idle follower checks its data directory and its warnings at least this often.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a full disk is measured at the start, and how often the log is checked for missing warnings.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A disk on which the store may accept this many bytes is measured less often. A burst that spends them causes a
/// measurement by itself.
const AMPLE_BUDGET_BYTES: u64 = 1 << 30;
const AMPLE_MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// The search for a fresher upstream starts this long before `staleness_max` would end the reads.
const MOVE_TIME: Duration = Duration::from_secs(7);

pub(super) struct Replicator {
    pub settings: Settings,
    pub state: Arc<FollowerState>,
    pub disk: FollowerDisk,
    pub connections: Connections,
    pub dialer: Arc<Dialer>,
    pub certificate: Option<Arc<CertificateResolver>>,
    /// Cancelled if the stop was requested from outside.
    pub shutdown: CancellationToken,
    pub draining: CancellationToken,
}

/// The state of the thread between two steps.
#[derive(Default)]
struct LoopState {
    /// The time at which the warnings in the report were last updated, and whether a replica was served then.
    last_report: (Duration, bool),
    /// The served replica. Dropping the sender ends its watches.
    served: Option<(Serving, watch::Sender<bool>)>,
    /// The time of the last check for new warnings, and the types and causes logged since those types appeared.
    logged_warnings: (Duration, Vec<(String, &'static str)>),
    /// The time of the last check of the disk, and the number of entries received by then.
    last_disk_check: (Duration, u64),
    /// The free space needs no measurement before this time.
    ample_until: Duration,
}

impl Replicator {
    /// Starts the thread, and returns a receiver for its result. The thread runs until it receives `Input::Stop`.
    pub fn spawn(
        self,
        config: FollowerConfig,
    ) -> Result<oneshot::Receiver<Result<(), FatalError>>, FatalError> {
        let (runtime, (result_tx, result_rx)) = (Handle::current(), oneshot::channel());
        let run = move || {
            let _runtime_guard = runtime.enter();
            let _ = result_tx.send(self.run(config));
        };
        std::thread::Builder::new()
            .name("replication".into())
            .spawn(run)
            .map_err(|error| FatalError::Failed(format!("cannot start the replication thread: {error}")))?;
        Ok(result_rx)
    }

    fn run(mut self, config: FollowerConfig) -> Result<(), FatalError> {
        // A fault may end between a failed attempt and the check of the disk, so one such failure is not final.
        let mut has_failed_on_good_disk = false;
        let recovered = loop {
            match self.disk.recover() {
                Ok(recovered) => break recovered,
                Err(error) if error.is_transient() || !self.disk.has_room() => {
                    if !self.wait_for_disk(&error) {
                        return Ok(());
                    }
                }
                Err(error) if has_failed_on_good_disk => return Err(error),
                Err(_) => has_failed_on_good_disk = true,
            }
        };
        let authorizer = TokenAuthorizer { replica: None, requires_token: true };
        let mut env = FollowerEnv { now: now(), disk: &mut self.disk, authorizer: &authorizer };
        let mut follower = Follower::start(config, recovered, rand::random(), &mut env);
        let (mut state, mut timeout) = (LoopState::default(), Some(Duration::ZERO));
        self.publish(&follower, &mut state)?;
        let tracker = self.state.supervisor.watchdog.tracker(DiskOperation::RepairWrite);
        while let Some(events) = self.connections.next_events(timeout) {
            tracker.track(|| self.step(&mut follower, events, &state));
            self.publish(&follower, &mut state)?;
            let disk_delay = tracker.track(|| self.maintain_disk(&mut state));
            self.log_new_warnings(&mut state);
            self.report_warnings(&mut follower, &mut state);
            let delay = follower.next_deadline().map(|deadline| deadline.saturating_sub(time_since_boot()));
            // The next `publish` after this delay ends the watches.
            let staleness_delay =
                self.state.staleness_max.and_then(|max| max.checked_sub(self.state.staleness()?));
            timeout = [delay, staleness_delay, Some(disk_delay)].into_iter().flatten().min();
        }
        if self.shutdown.is_cancelled() {
            self.execute(follower.announce_stop());
        }
        self.connections.close_all();
        // A failure loses nothing here: the next start verifies the store and catches up.
        if let Err(failure) = follower.save(&mut self.disk) {
            tracing::warn!(?failure, "the follower's progress cannot be saved");
        }
        for (_, store) in
            self.state.supervisor.open_stores().iter().filter(|(_, store)| store.stop_reason().is_none())
        {
            store.record_clean_stop().map_err(|error| FatalError::Failed(error.to_string()))?;
            store.prepare_for_restart();
        }
        Ok(())
    }

    /// Reports that the store cannot be opened, and pauses until the disk accepts writes. Returns false if the node must
    /// stop.
    fn wait_for_disk(&mut self, error: &FatalError) -> bool {
        let store_error = Some(error.to_string());
        if self.state.status().store_error != store_error {
            tracing::error!(%error, "the store cannot be opened; this follower keeps trying");
        }
        self.state.publish(None, FollowerStatus { store_error, ..FollowerStatus::default() });
        while self.connections.next_events(Some(CHECK_INTERVAL)).is_some() {
            if self.disk.has_room() {
                return true;
            }
        }
        false
    }

    pub fn config(&self) -> FollowerConfig {
        let settings = &self.settings;
        FollowerConfig {
            name: settings.name.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            run: follow::roster::RunId(rand::random()),
            seeds: self.seed_addresses(),
            scope: settings.follow_prefix.clone(),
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

    fn seed_addresses(&self) -> Vec<Address> {
        self.state.seeds.to_vec().into_iter().map(Address::new).collect()
    }

    fn step(&mut self, follower: &mut Follower, events: Vec<Event>, state: &LoopState) {
        follower
            .set_certificate_hash(self.certificate.as_ref().and_then(|resolver| resolver.certificate_hash()));
        follower.set_seeds(self.seed_addresses());
        follower.set_near_seeds(&self.state.near_seeds.lock());
        let serving = state.served.as_ref().map(|(serving, _)| serving);
        let authorizer = TokenAuthorizer {
            replica: serving.map(|serving| &*serving.replica),
            requires_token: self.settings.require_token
                || serving.is_none_or(|serving| serving.progress.requires_token),
        };
        let mut env = FollowerEnv { now: now(), disk: &mut self.disk, authorizer: &authorizer };
        events.into_iter().for_each(|event| follower.handle(event, &mut env));
        let actions = follower.poll(&mut env);
        self.execute(actions);
    }

    fn report_warnings(&self, follower: &mut Follower, state: &mut LoopState) {
        let ((reported_at, was_serving), now) = (state.last_report, time_since_boot());
        if now >= reported_at + CHECK_INTERVAL || state.served.is_some() != was_serving {
            follower.set_warnings(self.state.reported_warnings(), now);
            state.last_report = (now, state.served.is_some());
        }
    }

    fn execute(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Dial { id, address } => {
                    self.dialer.refresh_token();
                    let cluster = self.state.status().replica.map(|(lineage, _)| lineage.cluster);
                    self.connections.dial(id, self.dialer.dial(address, cluster));
                }
                Action::Send { connection, chunks } => self.connections.send(connection, chunks),
                Action::Close { connection } => self.connections.close(connection),
            }
        }
    }

    fn publish(&self, follower: &Follower, state: &mut LoopState) -> Result<(), FatalError> {
        if let Some(requires_token) = follower.cluster_requires_token() {
            self.state.policy.inherit(requires_token);
        }
        state.served = match (follower.served(), state.served.take()) {
            (None, _) => None,
            (Some(progress), Some((Serving { replica, .. }, is_serving)))
                if Arc::ptr_eq(&progress.store, &replica.store) =>
            {
                Some((Serving { replica, progress }, is_serving))
            }
            (Some(progress), _) => Some(self.start_serving(progress)?),
        };
        let status = follower.status();
        let serving =
            state.served.as_ref().filter(|_| !status.is_revoked).map(|(serving, _)| serving.clone());
        if let Some(Serving { replica, .. }) = &serving {
            let lead_ms =
                clock_error_ms(&status).and_then(|error_ms| u64::try_from(error_ms).ok()).unwrap_or(0);
            replica.set_clock_lead(lead_ms);
        }
        let reaches_member = status.reports_reach_member;
        self.state
            .reports_reach_member
            .send_if_modified(|current| std::mem::replace(current, reaches_member) != reaches_member);
        if let Some((Serving { progress, .. }, is_serving)) = &state.served {
            let may_serve = !status.is_revoked
                && !self.state.exceeds_staleness_max(progress.staleness(time_since_boot()));
            is_serving.send_if_modified(|current| std::mem::replace(current, may_serve) != may_serve);
        }
        // Closing a replaced store can take long, so it must not happen under the lock.
        let _previous = self.state.serving();
        self.state.publish(serving, status);
        Ok(())
    }

    fn start_serving(&self, progress: ServedReplica) -> Result<(Serving, watch::Sender<bool>), FatalError> {
        let (is_serving, serving) = watch::channel(true);
        let state = Arc::downgrade(&self.state);
        let parts = ReplicaParts {
            cluster: progress.lineage.cluster,
            digest_key: progress.digest_key.clone(),
            store: Arc::clone(&progress.store),
            run_id: progress.run_id,
            open_started_ms: wall_ms(),
            serving,
            expiry_clock: Arc::default(),
            contact: Box::new(move || state.upgrade().map(|state| state.contact()).unwrap_or_default()),
        };
        let replica = Replica::start(parts, &self.state.supervisor, &self.state.metrics, &self.draining)?;
        Ok((Serving { replica, progress }, is_serving))
    }

    /// Logs each warning when it appears, and once for each further cause.
    fn log_new_warnings(&self, state: &mut LoopState) {
        let (checked_at, logged) = &mut state.logged_warnings;
        if time_since_boot() < *checked_at + CHECK_INTERVAL {
            return;
        }
        *checked_at = time_since_boot();
        let warnings = self.state.warnings_with_causes();
        logged.retain(|(kind, _)| warnings.iter().any(|(warning, _)| warning.kind == *kind));
        for (warning, cause) in warnings {
            if !logged.contains(&(warning.kind.clone(), cause)) {
                tracing::warn!(warning = %warning.kind, %cause, "{}", warning.detail);
                logged.push((warning.kind, cause));
            }
        }
    }

    /// Does the work on the disk that is due, and returns the delay until more is.
    fn maintain_disk(&mut self, state: &mut LoopState) -> Duration {
        self.disk.remove_unused_stores();
        let (supervisor, now) = (&self.state.supervisor, time_since_boot());
        let (entries_received, is_disk_full) =
            self.state.published.borrow().status.as_ref().map_or((0, false), |status| {
                (status.traffic.entries_received, status.link.as_ref().is_some_and(|link| link.is_disk_full))
            });
        supervisor.disk_space.set_low(is_disk_full);
        let (checked_at, checked_entries) = state.last_disk_check;
        let has_new_entries = entries_received != checked_entries;
        if now >= checked_at + MEASURE_INTERVAL {
            supervisor.check_disk();
            if (has_new_entries && now >= state.ample_until) || is_disk_full {
                let budget = supervisor.refresh_budgets().map_or(0, |measured| measured.peer_budget(None));
                if budget >= AMPLE_BUDGET_BYTES {
                    state.ample_until = now + AMPLE_MEASURE_INTERVAL;
                }
            }
            state.last_disk_check = (now, entries_received);
        }
        let check_delay = if has_new_entries { MEASURE_INTERVAL } else { IDLE_CHECK_INTERVAL };
        let scrub_delay = state.served.as_ref().and_then(|(serving, _)| serving.replica.scrub());
        scrub_delay.unwrap_or(Duration::MAX).min(check_delay)
    }
}

fn now() -> Now {
    Now { mono: time_since_boot(), wall_ms: wall_ms() }
}
