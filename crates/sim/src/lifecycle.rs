//! The lifecycle of a simulated node: starting, stopping and crashing.
//!
//! An *incarnation* is one run of a member. It is identified by a *writer ID*, under which its writes appear
//! in version vectors. An incarnation ends when the process exits or finds a damaged record.
//!
//! A host's `epoch` increases whenever a process or an incarnation starts or ends. The simulator drops events
//! that were scheduled in an earlier epoch.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gossip::bootstrap::SeedRotation;
use gossip::core::{Core, CoreConfig, Env, Event};
use gossip::meta::Meta;
use gossip::policy::identity::{self, PreviousWriters};
use gossip::policy::startup::{first_timestamp, open_store, persist_data_loss};
use gossip::policy::written_keys::WrittenKeys;
use model::{ContextTokenKey, NodeId, WriterId};
use rand::RngExt;
use storage::{Batch, DataLoss, HINT_BYTES_MAX, LossHandlerError, MemoryEngine, Store};

use crate::clock::NodeClock;
use crate::disk::SurvivingWrites;
use crate::host::{Flusher, Host, HostId, HostState, Member, ObservedState};
use crate::world::{SimEvent, World, build_contact};

impl World {
    /// Starts the node's process. The node resumes as a member if its disk has member metadata, and otherwise
    /// bootstraps (joins or creates a cluster).
    pub(crate) fn start(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if !host.is_down() || host.permanent_exit_reason.is_some() {
            return;
        }
        host.epoch += 1;
        host.paused_until = Duration::ZERO;
        if host.disk.files.borrow().node_id.is_none() {
            host.disk.files.borrow_mut().node_id = Some(NodeId(host.rng.random()));
        }
        self.trace.hash_event(self.now, id, "start", 0);
        self.trace.log(self.now, || format!("{id} starts"));
        let meta_file = self.hosts.get(&id).and_then(|host| host.disk.files.borrow().meta.clone());
        let has_prepopulated_disk =
            self.hosts.get_mut(&id).is_some_and(|host| std::mem::take(&mut host.has_prepopulated_disk));
        match meta_file.and_then(|meta_file| meta_file.decode()) {
            Some(mut meta) => {
                // If the test setup wrote this disk, it cannot be an old backup. `just_founded` makes the
                // node trust its disk, as if the node had just created the cluster. The flag is never
                // persisted, so it must be set after decoding.
                meta.stability.just_founded = has_prepopulated_disk;
                self.start_incarnation(id, meta, /* is_process_restart */ true);
            }
            None => self.start_bootstrap(id),
        }
    }

    /// Starts a new incarnation of a member from the contents of its disk.
    /// `is_process_restart` is true if a new process has just found existing member metadata.
    pub(crate) fn start_incarnation(&mut self, id: HostId, mut meta: Meta, is_process_restart: bool) {
        let (now, rules) = (self.now, self.core_config.rules);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // A missing engine directory means that the data was lost. The node must persist that fact before it
        // recreates the directory, or a crash in between would hide the loss.
        if host.disk.engine.is_none()
            && let Err(reason) = persist_data_loss(&mut meta, rules, |updated| self.save_meta(id, updated))
        {
            return self.exit_with_error(id, &reason);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // A cluster can mix storage engines. Hosts with an even ID therefore get an engine that, like fjall,
        // can lose an earlier write and keep a later one.
        let new_engine = if id.0.is_multiple_of(2) {
            MemoryEngine::with_out_of_order_write_loss
        } else {
            MemoryEngine::new
        };
        let engine = Arc::clone(host.disk.engine.get_or_insert_with(|| Arc::new(new_engine())));
        let (files, wall_clock, address) = (host.disk.files.clone(), host.wall_clock, host.address.clone());
        let Some(store) = self.open_store_or_exit(id, &mut meta, engine.clone()) else { return };
        let clock = NodeClock::start(files);
        // Taking the first timestamp persists an upper bound for the clock (its *reservation*), which can
        // fail.
        let Some(start_timestamp) = first_timestamp(&meta, &clock, wall_clock.unix_ms(now), rules) else {
            return self.exit_with_error(id, "cannot write the clock reservation");
        };
        let incarnation = self.next_writer_id(id);
        let contact = build_contact(&address, start_timestamp);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let rng_seed = host.rng.random();
        let start_time = gossip::clock::Now { mono: Duration::ZERO, wall_ms: wall_clock.unix_ms(now) };
        let env = Env { now: start_time, store: &store, clock: &clock };
        // A node is behind if it may lack data and must catch up before it serves. A sole member is never
        // behind, because it has no peer to catch up with.
        let is_behind = !meta.caught_up && meta.has_other_members();
        let (node, cluster, digest_key) = (meta.node, meta.cluster, meta.digest_key.clone());
        let zone = self.net.config.zones.and_then(|zones| zones.label(id, &mut host.rng));
        let config = CoreConfig { zone, wire_versions: host.wire_versions, ..self.core_config.clone() };
        let (core, initial_actions) = Core::start(config, meta, contact, rng_seed, env);
        let member = Member {
            core,
            quotas: Rc::new(requests::quotas::Quotas::new(&store)),
            store: Arc::new(store),
            engine,
            clock: Rc::new(clock),
            node,
            incarnation,
            cluster,
            context_token_key: ContextTokenKey::derive(&digest_key),
            digest_key,
            status: None,
            started_at: now,
            timer_deadline: None,
            flusher: Flusher::default(),
            outbound: Default::default(),
            inbound: Default::default(),
            written_keys: Default::default(),
            last_write_notification: Duration::ZERO,
            pending_merges: Vec::new(),
            pending_join_requests: Default::default(),
            last_reply_id: 0,
            is_process_restart,
            seed_rotation: SeedRotation::new(node),
            polled_seed_count: 0,
            seed_results: Vec::new(),
            decisions: Default::default(),
            writes: Default::default(),
            observed_store: ObservedState::default(),
            earlier_records: Batch::new(),
        };
        self.install_member(id, member, initial_actions, is_behind);
    }

    fn save_meta(&mut self, id: HostId, meta: &Meta) -> Result<(), String> {
        let saved = self.persist_meta(id, Rc::new(meta.clone()));
        saved.then_some(()).ok_or_else(|| "cannot write the member metadata".into())
    }

    /// Opens the store and drops its damaged records. The new incarnation has a new writer ID, so the
    /// version vectors of its writes do not include the lost writes. Peers therefore send the lost writes
    /// again instead of treating them as superseded.
    fn open_store_or_exit(
        &mut self,
        id: HostId,
        meta: &mut Meta,
        engine: Arc<MemoryEngine>,
    ) -> Option<Store> {
        let is_disk_full = self.hosts.get(&id).is_some_and(|host| host.disk.files.borrow().is_full);
        let (mut damaged_count, rules) = (0, self.core_config.rules);
        let mut record_data_loss = |updated: &mut Meta| {
            persist_data_loss(updated, rules, |updated| self.save_meta(id, updated)).map_err(io::Error::other)
        };
        let mut handle_lost_records = |data_loss: DataLoss<'_>| {
            if let DataLoss::Damaged(records) = data_loss {
                damaged_count += records.len();
            }
            if is_disk_full {
                return Err(LossHandlerError::RecordsNotSaved(Arc::new(io::Error::other(
                    "the disk is full",
                ))));
            }
            Ok(())
        };
        let store =
            match open_store(engine, meta, &mut |_| {}, &mut record_data_loss, &mut handle_lost_records) {
                Ok(store) => store,
                Err(error) => {
                    self.exit_with_error(id, &error.to_string());
                    return None;
                }
            };
        if damaged_count > 0 {
            self.trace.log(self.now, || format!("{id} has lost {damaged_count} records"));
        }
        store.set_hint_limit(HINT_BYTES_MAX);
        let stopped = Arc::clone(&self.store_stopped);
        store.on_stop(Box::new(move || stopped.store(true, Ordering::Relaxed)));
        Some(store)
    }

    /// Starts a new incarnation on every host whose store has stopped after finding a damaged record. Skips
    /// stores whose engine has failed.
    pub(crate) fn recover_damaged_stores(&mut self) {
        if !self.store_stopped.swap(false, Ordering::Relaxed) {
            return;
        }
        let is_damaged =
            |host: &Host| host.member().is_some_and(|member| member.store.engine_for_recovery().is_some());
        let damaged_hosts = self.hosts.iter().filter(|(_, host)| is_damaged(host)).map(|(id, _)| *id);
        for id in damaged_hosts.collect::<Vec<_>>() {
            self.trace.log(self.now, || format!("{id} has found a damaged record"));
            let incarnation = self.hosts.get(&id).and_then(Host::member).map(|member| member.incarnation);
            self.terminate_process(id, /* power_loss */ false);
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.writer_before_data_loss = incarnation;
            if let Some(meta) = host.stored_meta() {
                // `is_process_restart` is false because the real process would keep running.
                // Only a new process checks that its seeds belong to its cluster.
                self.start_incarnation(id, Rc::unwrap_or_clone(meta), false);
            }
        }
    }

    /// Makes `member` the host's running node, and executes the first actions of its protocol state machine.
    fn install_member(
        &mut self,
        id: HostId,
        member: Member,
        initial_actions: Vec<gossip::core::Action>,
        is_behind: bool,
    ) {
        let (now, stop_reason) = (self.now, member.store.stop_reason());
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.epoch += 1;
        host.state = HostState::Member(Box::new(member));
        let epoch = host.epoch;
        self.trace.log(now, || {
            format!("{id} starts an incarnation{}", if is_behind { " and must catch up" } else { "" })
        });
        self.check_opened_store(id, is_behind);
        self.execute_actions(id, initial_actions);
        if let Some(reason) = stop_reason {
            self.notify_store_stopped(id, &reason);
        }
        self.event_queue.push(
            now + Duration::from_millis(1),
            SimEvent::SeedPoll { host: id, epoch, is_first_poll: true },
        );
        self.schedule_timer(id);
    }

    fn next_writer_id(&mut self, id: HostId) -> WriterId {
        let Some(host) = self.hosts.get_mut(&id) else { return WriterId(0) };
        let stored = host.disk.files.borrow().last_writer;
        let previous = PreviousWriters { before_data_loss: host.writer_before_data_loss.take(), stored };
        let writer = identity::writer_id(previous, self.core_config.rules, || WriterId(host.rng.random()));
        host.disk.files.borrow_mut().last_writer = Some(writer);
        writer
    }

    /// Shuts the node down gracefully: it notifies its peers, flushes the store and records a clean stop.
    pub(crate) fn stop(&mut self, id: HostId) {
        if self.hosts.get(&id).is_none_or(|host| host.is_down()) {
            return;
        }
        self.trace.log(self.now, || format!("{id} stops"));
        self.flush_now(id);
        // Gossip one last batch of recent writes.
        self.deliver_written_keys(id, WrittenKeys::take_newest);
        self.handle_core_event(id, Event::Stop);
        self.flush_now(id);
        self.drain_all_queues(id);
        if let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) {
            // If this fails, the next start verifies the whole store.
            let _ = member.store.record_clean_stop();
            member.store.prepare_for_restart();
        }
        self.terminate_process(id, /* power_loss */ false);
    }

    /// Stops a node that has left its cluster and wipes its disk. This must not lose data, unless the leave
    /// was forced.
    pub(crate) fn decommission(&mut self, id: HostId) {
        let node = self.hosts.get(&id).and_then(|host| host.member()).map(|member| member.node);
        self.stop(id);
        // A forced leave is recorded as a forced removal of the node by itself.
        if node.is_some_and(|node| self.ledger.forced_removals.contains(&(node, node))) {
            self.record_disk_loss(id);
        } else {
            self.record_wipe_after_leave(id);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.wipe();
        host.permanent_exit_reason = Some("it has left its cluster".into());
        self.check_acknowledged_writes_survive();
    }

    /// Flushes all writes without any delay.
    fn flush_now(&mut self, id: HostId) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|host| host.member_mut()) else { return };
        if member.store.stop_reason().is_none() {
            member.flusher.in_progress = Some((member.store.last_seq(), member.engine.unflushed_count()));
            self.handle_flush_completed(id);
        }
    }

    /// Kills the process. With `power_loss` the whole machine goes down, so peers are not notified that
    /// connections closed.
    pub(crate) fn crash(&mut self, id: HostId, surviving: SurvivingWrites, power_loss: bool) {
        if self.hosts.get(&id).is_none_or(|host| host.is_down()) {
            return;
        }
        self.trace.log(self.now, || format!("{id} crashes, {surviving:?}, power loss: {power_loss}"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.crash(surviving);
        }
        self.record_loss_of_unflushed_writes(id);
        self.terminate_process(id, power_loss);
        self.check_acknowledged_writes_survive();
    }

    /// Exits the process with an error. The node stays down until the simulator restarts it.
    pub(crate) fn exit_with_error(&mut self, id: HostId, reason: &str) {
        self.trace.log(self.now, || format!("{id} exits: {reason}"));
        if let Some(host) = self.hosts.get_mut(&id) {
            // `Prefix` is in thousandths, so the disk keeps all of its unflushed writes.
            host.disk.crash(SurvivingWrites::Prefix(1_000));
        }
        // An unacknowledged write may still be lost, if it never reached any disk.
        self.record_loss_of_unflushed_writes(id);
        self.terminate_process(id, /* power_loss */ false);
    }

    fn terminate_process(&mut self, id: HostId, power_loss: bool) {
        self.drop_connections(id, power_loss);
        self.drop_upstream(id, power_loss);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.epoch += 1;
        host.state = HostState::Down;
        host.paused_until = Duration::ZERO;
        host.scheduled_crash = None;
        self.trace.hash_event(self.now, id, "end", u64::from(power_loss));
    }

    /// Moves the host to a new address.
    pub(crate) fn change_address(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.address_change_count += 1;
        host.address = crate::world::gossip_address(id, host.address_change_count);
        let address = host.address.clone();
        self.net.listen(id, &address);
    }
}

#[cfg(test)]
mod tests {
    use gossip::core::ServingState;
    use gossip::liveness::LivenessState;
    use gossip::repair::session::SessionError;

    use super::*;
    use crate::fault::Fault;
    use crate::world::seed_name;
    use crate::{HostSettings, SimConfig};

    /// Starts `count` nodes that list each other as seeds. Runs them until all are ready and see each other
    /// alive, and panics if that takes 10 s.
    fn start_together(count: u16, fault: Option<Fault>) -> World {
        let mut world = World::new(&SimConfig::default());
        world.disable_trace_hash();
        for number in 1..=count {
            let seeds =
                (1..=count).filter(|seed| *seed != number).map(|seed| seed_name(HostId(seed))).collect();
            let settings = HostSettings {
                name: format!("n{number}"),
                seeds,
                can_create_cluster_despite_seeds: number == 1,
            };
            world.add_host(HostId(number), settings);
            world.event_queue.push(Duration::ZERO, SimEvent::Start { host: HostId(number) });
        }
        fault.iter().for_each(|fault| world.inject(fault));
        let has_started = |host: &Host| {
            host.member().and_then(|member| member.status.as_ref()).is_some_and(|status| {
                let alive = status.members.iter().filter(|member| member.state == LivenessState::Alive);
                status.serving == ServingState::Ready && alive.count() == usize::from(count)
            })
        };
        while !world.hosts.values().all(has_started) {
            assert!(world.now() < Duration::from_secs(10), "{count} members have not started");
            world.run_for(Duration::from_millis(100)).unwrap();
        }
        world
    }

    #[test]
    fn session_survives_the_first_connection_to_a_peer() {
        let mut world = start_together(40, None);
        world.run_for(Duration::from_secs(5)).unwrap();
        for host in world.hosts.values() {
            let failures = &host.member().unwrap().status.as_ref().unwrap().session_failures;
            assert!(!failures.contains_key(SessionError::PeerGone.kind()), "{failures:?}");
        }
    }

    /// Quadratic work would multiply the steps by four.
    #[test]
    fn starting_twice_as_many_members_is_not_quadratic() {
        let (smaller, larger) =
            (start_together(24, None).stats().steps, start_together(48, None).stats().steps);
        assert!(larger < 3 * smaller, "24 members take {smaller} steps, and 48 take {larger}");
    }

    /// Without datagrams, a member counts as alive only while it is connected, so sampling does not suffice.
    #[test]
    fn many_members_see_each_other_without_datagrams() {
        let hosts = (1..=40).map(HostId).collect();
        let fault =
            Fault::DropDatagrams { hosts, outgoing: true, incoming: true, duration: Duration::from_secs(60) };
        start_together(40, Some(fault));
    }
}
