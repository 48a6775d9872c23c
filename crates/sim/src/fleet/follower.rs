//! A follower's machine, and the driver of its [`Follower`].
//!
//! The driver never flushes in the background, so a crash can lose every write that the protocol did not flush.

use std::time::Duration;

use follow::{Address, Event, Follower, FollowerConfig, FollowerEnv};
use gossip::clock::Now;
use rand::RngExt;

use super::checks::ObservedReplica;
use super::disk::FollowerDisk;
use super::tokens::{Token, TokenChecker};
use super::{FleetEvent, FollowerId, FollowerSettings, Node, Timer};
use crate::clock::WallClock;
use crate::disk::SurvivingWrites;
use crate::world::World;

pub(crate) struct FollowerHost {
    pub(crate) settings: FollowerSettings,
    pub(crate) process: Option<Process>,
    /// The follower's events are deferred until this time. Its monotonic clock keeps counting.
    pub(super) paused_until: Duration,
    pub(super) disk: FollowerDisk,
    pub(super) backup: Option<FollowerDisk>,
    /// The disk is nearly full until this time.
    pub(super) disk_full_until: Duration,
    pub(super) wall_clock: WallClock,
    pub(super) observed: Option<ObservedReplica>,
    start_count: u64,
}

pub(crate) struct Process {
    pub(crate) follower: Follower,
    /// The simulated time at which the monotonic clock reads zero.
    pub(crate) started_at: Duration,
    /// The time at which this process first served reads.
    pub(crate) filled_at: Option<Duration>,
    /// The time at which each of `Fleet::tracked_keys` was stored.
    pub(crate) arrivals: Vec<Option<Duration>>,
    timer: Timer,
}

impl FollowerHost {
    fn config(&self, id: FollowerId, rules: follow::Rules) -> FollowerConfig {
        let FollowerSettings { seeds, slots, uses_https, heartbeat_interval, .. } = &self.settings;
        let scheme = if *uses_https { "https" } else { "http" };
        FollowerConfig {
            name: id.to_string(),
            version: "simulated".into(),
            run: follow::roster::RunId(u64::from(id.0) << 32 | self.start_count),
            seeds: seeds.iter().map(|seed| Address::new(format!("https://{seed}"))).collect(),
            scope: self.settings.scope.clone(),
            relay_address: (*slots > 0).then(|| Address::new(format!("{scheme}://{id}"))),
            slots: *slots,
            zone: None,
            heartbeat_interval: *heartbeat_interval,
            stale_after: follow::frames::STALE_AFTER,
            rules,
        }
    }

    fn write_count(&self) -> u64 {
        self.disk.open_stores().next_back().map_or(0, |store| store.last_seq().0)
    }
}

impl World {
    /// Adds a follower that is not running and has an empty disk.
    pub(crate) fn add_follower(&mut self, id: FollowerId, settings: FollowerSettings) {
        let revoked = Duration::ZERO..Duration::ZERO;
        self.fleet.tokens.insert(
            id,
            Token { may_relay: settings.may_relay, scope: settings.token_scope.clone(), revoked },
        );
        let host = FollowerHost {
            settings,
            process: None,
            paused_until: Duration::ZERO,
            disk: FollowerDisk::default(),
            backup: None,
            disk_full_until: Duration::ZERO,
            wall_clock: WallClock::default(),
            observed: None,
            start_count: 0,
        };
        self.fleet.followers.insert(id, host);
    }

    /// Returns the state machine of a running follower.
    pub(crate) fn follower(&self, id: FollowerId) -> Option<&Follower> {
        Some(&self.fleet.followers.get(&id)?.process.as_ref()?.follower)
    }

    pub(crate) fn start_follower(&mut self, id: FollowerId) {
        let now = self.now;
        let Some(host) = self.fleet.followers.get_mut(&id).filter(|host| host.process.is_none()) else {
            return;
        };
        self.trace.log(now, || format!("{id} starts"));
        let recovered = match host.disk.recover() {
            Ok(recovered) => recovered,
            Err(reason) => {
                return self.record_check("converged", Err(format!("{id} cannot start: {reason}")));
            }
        };
        host.start_count += 1;
        let rng_seed = self.rng_source.derive("follower", [u64::from(id.0), host.start_count]).random();
        let config = host.config(id, self.fleet.config.rules);
        let mut env = FollowerEnv {
            now: Now { mono: Duration::ZERO, wall_ms: host.wall_clock.unix_ms(now) },
            disk: &mut host.disk,
            authorizer: &TokenChecker { tokens: &self.fleet.tokens, now },
        };
        let follower = Follower::start(config, recovered, rng_seed, &mut env);
        let (arrivals, timer) = (Vec::new(), Timer::default());
        host.process = Some(Process { follower, started_at: now, filled_at: None, arrivals, timer });
        self.poll_follower(id);
    }

    /// Shuts a follower down gracefully.
    pub(crate) fn stop_follower(&mut self, id: FollowerId) {
        if let Some(FollowerHost { process: Some(process), disk, .. }) = self.fleet.followers.get_mut(&id) {
            // If this fails, the older metadata remains valid.
            let _ = process.follower.save(disk);
            let actions = process.follower.announce_stop();
            self.execute_fleet_actions(Node::Follower(id), actions);
        }
        self.end_follower_process(id, SurvivingWrites::Prefix(1_000), /* power_loss */ false);
    }

    pub(super) fn end_follower_process(
        &mut self,
        id: FollowerId,
        surviving: SurvivingWrites,
        power_loss: bool,
    ) {
        let Some(host) = self.fleet.followers.get_mut(&id) else { return };
        if host.process.take().is_some() {
            host.disk.crash(surviving);
            host.paused_until = Duration::ZERO;
            self.close_all_streams(Node::Follower(id), power_loss);
        }
    }

    /// Calls a running follower's state machine.
    fn with_follower<T>(
        &mut self,
        id: FollowerId,
        call: impl FnOnce(&mut Follower, &mut FollowerEnv<'_>) -> T,
    ) -> Option<T> {
        let (host, now) = (self.fleet.followers.get_mut(&id)?, self.now);
        let process = host.process.as_mut()?;
        for store in host.disk.open_stores() {
            store.set_peer_budget(if now < host.disk_full_until { 0 } else { u64::MAX });
        }
        #[cfg(test)]
        let step = crate::cases::FollowerStep::begin(
            &process.follower,
            host.disk.open_stores().count(),
            now < host.disk_full_until,
        );
        let mut env = FollowerEnv {
            now: Now { mono: now - process.started_at, wall_ms: host.wall_clock.unix_ms(now) },
            disk: &mut host.disk,
            authorizer: &TokenChecker { tokens: &self.fleet.tokens, now },
        };
        let result = call(&mut process.follower, &mut env);
        #[cfg(test)]
        step.end(&process.follower, host.disk.open_stores().count());
        Some(result)
    }

    pub(super) fn handle_follower_event(&mut self, id: FollowerId, event: Event) {
        #[cfg(test)]
        crate::cases::observe_follower_event(self.follower(id), &event);
        let write_count = |world: &Self| world.fleet.followers.get(&id).map_or(0, FollowerHost::write_count);
        let writes_before = write_count(self);
        self.with_follower(id, |follower, env| follower.handle(event, env));
        // Clients can read between any two calls.
        self.check_follower(id);
        let writes = u32::try_from(write_count(self).saturating_sub(writes_before)).unwrap_or(u32::MAX);
        let stored_at = self.now + self.fleet.config.storage_time_per_entry * writes;
        if writes > 0 {
            self.record_arrivals(id, stored_at);
        }
        if stored_at == self.now {
            return self.poll_follower(id);
        }
        let Some(host) = self.fleet.followers.get_mut(&id) else { return };
        host.paused_until = stored_at;
        if let Some(at) =
            host.process.as_mut().and_then(|process| process.timer.arm(Some(stored_at), self.now))
        {
            self.schedule_fleet_event(at, FleetEvent::Timer(Node::Follower(id)));
        }
    }

    fn record_arrivals(&mut self, id: FollowerId, stored_at: Duration) {
        let Some(host) = self.fleet.followers.get_mut(&id) else { return };
        let (Some(process), Some(store)) = (&mut host.process, host.disk.open_stores().next_back()) else {
            return;
        };
        process.arrivals.resize(self.fleet.tracked_keys.len(), None);
        for (key, arrival) in self.fleet.tracked_keys.iter().zip(&mut process.arrivals) {
            if arrival.is_none() && store.get(key).is_ok_and(|entry| entry.is_some()) {
                *arrival = Some(stored_at);
            }
        }
    }

    pub(super) fn handle_follower_timer(&mut self, id: FollowerId) {
        let process = self.fleet.followers.get_mut(&id).and_then(|host| host.process.as_mut());
        if process.is_some_and(|process| process.timer.fire(self.now)) {
            self.poll_follower(id);
        }
    }

    pub(super) fn poll_follower(&mut self, id: FollowerId) {
        let Some(actions) = self.with_follower(id, |follower, env| follower.poll(env)) else { return };
        self.execute_fleet_actions(Node::Follower(id), actions);
        self.check_follower(id);
        self.check_blocked_report(id);
        self.check_revocation(id);
        let Some(process) = self.fleet.followers.get_mut(&id).and_then(|host| host.process.as_mut()) else {
            return;
        };
        if process.filled_at.is_none() && process.follower.served().is_some() {
            process.filled_at = Some(self.now);
        }
        let deadline = process.follower.next_deadline().map(|deadline| process.started_at + deadline);
        if let Some(at) = process.timer.arm(deadline, self.now) {
            self.schedule_fleet_event(at, FleetEvent::Timer(Node::Follower(id)));
        }
    }
}
