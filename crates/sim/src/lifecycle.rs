//! The lifecycle of a simulated node: starting, joining a cluster, stopping and crashing.
//!
//! An incarnation is one run of a member under one writer id. It ends when the process exits or finds a
//! corrupted record.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{
    Bootstrap, BootstrapSettings, BootstrapStep, ClusterSummary, JoinRequest, JoinResponse, SeedResult,
};
use gossip::clock::Now;
use gossip::core::{Core, CoreConfig, Env, Event, ReplyId, TimeSource};
use gossip::meta::Meta;
use gossip::policy::identity::{self, PreviousWriters};
use gossip::policy::seeds::{
    SEED_POLL_INTERVAL, SEED_REQUEST_TIMEOUT, SeedDecision, SeedRound, should_poll_seeds,
};
use gossip::policy::startup::{first_timestamp, open_store, persist_data_loss};
use gossip::policy::written_keys::WrittenKeys;
use model::{ClusterId, ContextTokenKey, DigestKey, NodeId, WriterId};
use rand::RngExt;
use storage::{DataLoss, MemoryEngine, Store};

use crate::clock::NodeClock;
use crate::disk::SurvivingWrites;
use crate::host::{BootstrappingNode, Flusher, Host, HostId, HostState, Member, ObservedState};
use crate::world::{SimEvent, World, contact, http_address};

impl World {
    /// Starts the node's process. The node resumes as a member if its disk has member metadata, and
    /// bootstraps otherwise.
    pub(crate) fn start(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if !host.is_down() || host.exit_reason.is_some() {
            return;
        }
        host.epoch += 1;
        host.paused_until = Duration::ZERO;
        if host.disk.files.borrow().node.is_none() {
            host.disk.files.borrow_mut().node = Some(NodeId(host.rng.random()));
        }
        self.trace.hash_number(self.now, id, "start", 0);
        self.trace.log(self.now, || format!("{id} starts"));
        let meta_file = self.hosts.get(&id).and_then(|host| host.disk.files.borrow().meta.clone());
        let is_preformed = self.hosts.get_mut(&id).is_some_and(|host| std::mem::take(&mut host.is_preformed));
        match meta_file.and_then(|meta_file| meta_file.decode()) {
            Some(mut meta) => {
                // This field is never persisted.
                meta.stability.just_founded = is_preformed;
                self.start_incarnation(id, meta, true);
            }
            None => self.start_bootstrap(id),
        }
    }

    /// Starts a new incarnation of a member from the contents of its disk.
    pub(crate) fn start_incarnation(&mut self, id: HostId, mut meta: Meta, started_with_data: bool) {
        let (now, rules) = (self.now, self.config.rules);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // The data loss must be persisted before the engine's directory is recreated.
        if host.disk.engine.is_none()
            && let Err(reason) = persist_data_loss(&mut meta, rules, |updated| self.save_meta(id, updated))
        {
            return self.exit_with_error(id, &reason);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // Hosts alternate between the two kinds of engine, because a cluster can mix them.
        let new_engine = if id.0.is_multiple_of(2) { MemoryEngine::with_gaps } else { MemoryEngine::new };
        let engine = Arc::clone(host.disk.engine.get_or_insert_with(|| Arc::new(new_engine())));
        let (files, wall_clock, address) = (host.disk.files.clone(), host.wall_clock, host.address.clone());
        let Some(store) = self.open_store(id, &mut meta, engine.clone()) else { return };
        let clock = NodeClock::start(files);
        let Some(stamp) = first_timestamp(&meta, &clock, wall_clock.unix_ms(now), rules) else {
            return self.exit_with_error(id, "cannot write the clock reservation");
        };
        let incarnation = self.next_writer_id(id);
        let contact = contact(&address, stamp);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let seed = host.rng.random();
        let start_time = gossip::clock::Now { mono: Duration::ZERO, wall_ms: wall_clock.unix_ms(now) };
        let env = Env { now: start_time, store: &store, clock: &clock };
        // A sole member cannot be behind, because there is no peer to catch up with.
        let is_behind = !meta.caught_up && meta.has_other_members();
        let (node, cluster, digest_key) = (meta.node, meta.cluster, meta.digest_key.clone());
        let config = CoreConfig { wire_versions: host.wire_versions, ..self.config.clone() };
        let (core, initial_actions) = Core::start(config, meta, contact, seed, env);
        let member = Member {
            core,
            store,
            engine,
            clock,
            node,
            incarnation,
            cluster,
            token_key: ContextTokenKey::derive(&digest_key),
            digest_key,
            status: None,
            started_at: now,
            timer_deadline: None,
            flusher: Flusher::default(),
            outbound: Default::default(),
            inbound: Default::default(),
            unannounced_writes: Default::default(),
            last_write_notification: Duration::ZERO,
            pending_merges: Vec::new(),
            pending_seed_replies: Default::default(),
            last_reply_id: 0,
            started_with_data,
            seed_results: Vec::new(),
            observed: ObservedState::default(),
        };
        self.install_member(id, member, initial_actions, is_behind);
    }

    fn save_meta(&mut self, id: HostId, meta: &Meta) -> Result<(), String> {
        let saved = self.persist_meta(id, Rc::new(meta.clone()));
        saved.then_some(()).ok_or_else(|| "cannot write the member metadata".into())
    }

    /// Opens the store and drops its corrupted records. The new incarnation has a new writer id, so peers
    /// repair the missing data instead of treating it as replaced.
    fn open_store(&mut self, id: HostId, meta: &mut Meta, engine: Arc<MemoryEngine>) -> Option<Store> {
        let is_disk_full = self.hosts.get(&id).is_some_and(|host| host.disk.files.borrow().is_full);
        let (mut corrupt_count, rules) = (0, self.config.rules);
        let mut mark_lost =
            |updated: &mut Meta| persist_data_loss(updated, rules, |updated| self.save_meta(id, updated));
        let mut quarantine = |loss: DataLoss<'_>| {
            if let DataLoss::Damaged(records) = loss {
                corrupt_count += records.len();
            }
            if is_disk_full { Err("the disk is full".to_owned()) } else { Ok(()) }
        };
        let store = match open_store(engine, meta, &mut |_| {}, &mut mark_lost, &mut quarantine) {
            Ok(store) => store,
            Err(error) => {
                self.exit_with_error(id, &error.to_string());
                return None;
            }
        };
        if corrupt_count > 0 {
            self.trace.log(self.now, || format!("{id} has lost {corrupt_count} records"));
        }
        let stopped = Arc::clone(&self.store_stopped);
        store.on_stop(Box::new(move || stopped.store(true, Ordering::Relaxed)));
        Some(store)
    }

    /// Starts a new incarnation on every host whose store stopped only because of corrupted records.
    pub(crate) fn recover_corrupted_stores(&mut self) {
        if !self.store_stopped.swap(false, Ordering::Relaxed) {
            return;
        }
        let is_corrupted =
            |host: &Host| host.member().is_some_and(|member| member.store.engine_for_recovery().is_some());
        let corrupted_hosts = self.hosts.iter().filter(|(_, host)| is_corrupted(host)).map(|(id, _)| *id);
        for id in corrupted_hosts.collect::<Vec<_>>() {
            self.trace.log(self.now, || format!("{id} has found a damaged record"));
            let incarnation = self.hosts.get(&id).and_then(Host::member).map(|member| member.incarnation);
            self.terminate_process(id, false);
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.writer_before_data_loss = incarnation;
            if let Some(meta) = host.stored_meta() {
                // The node already checked its cluster against the seeds when the process started.
                self.start_incarnation(id, Rc::unwrap_or_clone(meta), false);
            }
        }
    }

    fn install_member(
        &mut self,
        id: HostId,
        member: Member,
        initial_actions: Vec<gossip::core::Action>,
        is_behind: bool,
    ) {
        let (now, failure) = (self.now, member.store.stop_reason());
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.epoch += 1;
        host.state = HostState::Member(Box::new(member));
        let epoch = host.epoch;
        self.trace
            .log(now, || format!("{id} starts an incarnation{}", if is_behind { ", behind" } else { "" }));
        self.check_opened_store(id, is_behind);
        self.execute_actions(id, initial_actions);
        if let Some(reason) = failure {
            self.notify_store_stopped(id, &reason);
        }
        self.event_queue
            .push(now + Duration::from_millis(1), SimEvent::SeedCheck { host: id, epoch, is_first: true });
        self.reset_timer(id);
    }

    fn next_writer_id(&mut self, id: HostId) -> WriterId {
        let Some(host) = self.hosts.get_mut(&id) else { return WriterId(0) };
        let stored = host.disk.files.borrow().writer;
        let previous = PreviousWriters { before_data_loss: host.writer_before_data_loss.take(), stored };
        let writer = identity::writer_id(previous, self.config.rules, || WriterId(host.rng.random()));
        host.disk.files.borrow_mut().writer = Some(writer);
        writer
    }

    /// Shuts the node down gracefully: it notifies its peers, flushes the store and records a clean stop.
    pub(crate) fn stop(&mut self, id: HostId) {
        if self.hosts.get(&id).is_none_or(|host| host.is_down()) {
            return;
        }
        self.trace.log(self.now, || format!("{id} stops"));
        self.flush_now(id);
        self.notify_writes(id, WrittenKeys::take_newest);
        self.handle_core_event(id, Event::Stop);
        self.flush_now(id);
        self.drain_all_queues(id);
        if let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) {
            // If this fails, the next start verifies the whole store.
            let _ = member.store.record_clean_stop();
        }
        self.terminate_process(id, false);
    }

    /// Stops a node that has left its cluster and wipes its disk. This must not lose data, unless the leave
    /// was forced.
    pub(crate) fn decommission(&mut self, id: HostId) {
        let node = self.hosts.get(&id).and_then(|host| host.member()).map(|member| member.node);
        self.stop(id);
        if node.is_some_and(|node| self.ledger.forced_removals.contains(&(node, node))) {
            self.record_disk_loss(id);
        } else {
            self.record_departure(id);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.wipe();
        host.exit_reason = Some("it has left its cluster".into());
        self.check_acknowledged();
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
        self.record_unflushed_loss(id);
        self.terminate_process(id, power_loss);
        self.check_acknowledged();
    }

    /// Exits the process with an error. The node stays down until the simulator restarts it.
    pub(crate) fn exit_with_error(&mut self, id: HostId, reason: &str) {
        self.trace.log(self.now, || format!("{id} exits: {reason}"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.crash(SurvivingWrites::Prefix(1_000));
        }
        self.record_unflushed_loss(id);
        self.terminate_process(id, false);
    }

    fn terminate_process(&mut self, id: HostId, silent: bool) {
        self.drop_connections(id, silent);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.epoch += 1;
        host.state = HostState::Down;
        host.paused_until = Duration::ZERO;
        host.scheduled_crash = None;
        self.trace.hash_number(self.now, id, "end", u64::from(silent));
    }

    /// Moves the host to a new address.
    pub(crate) fn change_address(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.move_count += 1;
        host.address = crate::world::address(id, host.move_count);
        let address = host.address.clone();
        self.net.listen(id, &address);
    }
}

// The rest of this file simulates the requests that a node sends to its seeds, both to join a cluster and to
// poll the seeds as a member. It mirrors the production driver's use of [`gossip::bootstrap`].

/// The delay until a request to a seed that is down fails.
const CONNECTION_REFUSED_DELAY: Duration = Duration::from_millis(1);

/// A request to a seed that has not completed yet.
#[derive(Debug)]
pub(crate) struct SeedRequest {
    host: HostId,
    epoch: u64,
    to: Option<HostId>,
    request: Bytes,
    purpose: SeedRequestPurpose,
}

#[derive(Clone, Debug)]
enum SeedRequestPurpose {
    /// The node is trying to join or found a cluster.
    Bootstrap { attempt: u64 },
    /// A member is polling its seeds. `started_with_data` is set for the first poll after the process started
    /// from an existing data directory.
    SeedCheck { seed: String, started_with_data: bool },
}

impl World {
    /// Starts the bootstrap, in which the node joins or founds a cluster.
    pub(crate) fn start_bootstrap(&mut self, id: HostId) {
        let now = self.now;
        let Some(request) = self.build_join_request(id, None) else { return };
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let settings = BootstrapSettings {
            request,
            seeds: host.settings.seeds.clone(),
            cluster: identity::cluster_id(host.rng.random(), self.config.rules),
            digest_key: DigestKey(host.rng.random()),
            require_all_seeds: false,
        };
        let start_time = Now { mono: Duration::ZERO, wall_ms: host.wall_clock.unix_ms(now) };
        let bootstrap = Bootstrap::new(start_time, settings, host.rng.random());
        host.state = HostState::Bootstrap(Box::new(BootstrappingNode {
            bootstrap,
            started_at: now,
            timer_deadline: None,
        }));
        self.poll_bootstrap(id);
    }

    fn build_join_request(&self, id: HostId, cluster: Option<ClusterId>) -> Option<JoinRequest> {
        let host = self.hosts.get(&id)?;
        let node = host.disk.files.borrow().node?;
        let name = host.stored_meta().map_or_else(|| host.settings.name.clone(), |meta| meta.name.clone());
        Some(JoinRequest {
            node,
            name,
            gossip: host.address.clone(),
            http: http_address(&host.address),
            wire_versions: host.wire_versions,
            can_found: host.settings.can_found,
            cluster,
        })
    }

    pub(crate) fn poll_bootstrap(&mut self, id: HostId) {
        self.with_bootstrap(id, |bootstrap, now| bootstrap.poll(now));
    }

    fn with_bootstrap(
        &mut self,
        id: HostId,
        handler: impl FnOnce(&mut Bootstrap, Now) -> Vec<BootstrapStep>,
    ) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let wall_ms = host.wall_clock.unix_ms(now);
        let HostState::Bootstrap(node) = &mut host.state else { return };
        let node_now = Now { mono: now.saturating_sub(node.started_at), wall_ms };
        let steps = handler(&mut node.bootstrap, node_now);
        let request = node.bootstrap.request().clone();
        for step in steps {
            match step {
                BootstrapStep::Dial { attempt, seed } => {
                    self.send_seed_request(
                        id,
                        &seed,
                        request.encode().into(),
                        SeedRequestPurpose::Bootstrap { attempt },
                    );
                }
                BootstrapStep::Founded { cluster, digest_key } => {
                    return self.found_cluster(id, &request, cluster, digest_key);
                }
                BootstrapStep::Joined { cluster, digest_key, membership } => {
                    return self.handle_joined(id, Meta::joined(&request, cluster, digest_key, *membership));
                }
            }
        }
        self.reset_timer(id);
    }

    fn found_cluster(
        &mut self,
        id: HostId,
        request: &JoinRequest,
        cluster: ClusterId,
        digest_key: DigestKey,
    ) {
        let Some(host) = self.hosts.get(&id) else { return };
        let clock = NodeClock::start(host.disk.files.clone());
        let founded_at = clock.tick(host.wall_clock.unix_ms(self.now));
        let meta =
            founded_at.and_then(|founded_at| Meta::founded(request, cluster, digest_key, founded_at).ok());
        let Some(meta) = meta else {
            return self.exit_with_error(id, "the cluster could not be founded");
        };
        self.trace.log(self.now, || format!("{id} founds {cluster}"));
        self.become_member(id, meta);
    }

    fn handle_joined(&mut self, id: HostId, mut meta: Meta) {
        self.trace.log(self.now, || format!("{id} joined {}", meta.cluster));
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let generate = || DigestKey(host.rng.random());
        meta.digest_key = identity::joined_digest_key(meta.digest_key.clone(), self.config.rules, generate);
        self.become_member(id, meta);
    }

    fn become_member(&mut self, id: HostId, meta: Meta) {
        if !self.persist_meta(id, Rc::new(meta.clone())) {
            return self.exit_with_error(id, "cannot write the member metadata");
        }
        self.start_incarnation(id, meta, false);
    }

    fn send_seed_request(&mut self, host: HostId, seed: &str, request: Bytes, purpose: SeedRequestPurpose) {
        self.last_seed_request_id += 1;
        let (request_id, now, epoch) = (self.last_seed_request_id, self.now, self.epoch_of(host));
        let to = self.net.resolve(seed);
        self.seed_requests.insert(request_id, SeedRequest { host, epoch, to, request, purpose });
        self.event_queue.push(now + SEED_REQUEST_TIMEOUT, SimEvent::SeedTimeout { request_id });
        let Some(to) = to.filter(|to| !self.net.is_partitioned(host, *to)) else { return };
        let delay = self.net.sample_delay(host, to, 300) + self.net.sample_delay(to, host, 0);
        self.event_queue.push(now + delay, SimEvent::SeedRequest { request_id, to });
    }

    /// Delivers a request to the seed `to`.
    pub(crate) fn handle_seed_request(&mut self, request_id: u64, to: HostId) {
        let Some(SeedRequest { request, .. }) = self.seed_requests.get(&request_id) else { return };
        let request = request.clone();
        let now = self.now;
        self.trace.hash_bytes(now, to, "ask", &request);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let wall_ms = host.wall_clock.unix_ms(now);
        match &mut host.state {
            HostState::Down => {
                self.event_queue.push(now + CONNECTION_REFUSED_DELAY, SimEvent::SeedTimeout { request_id })
            }
            HostState::Bootstrap(node) => {
                let node_now = Now { mono: now.saturating_sub(node.started_at), wall_ms };
                let response = JoinResponse::for_request(&request, |request| {
                    node.bootstrap.handle_join_request(node_now, request)
                });
                self.send_seed_response(request_id, to, response.encode().into());
            }
            HostState::Member(member) => {
                member.last_reply_id += 1;
                let reply = ReplyId(member.last_reply_id);
                member.pending_seed_replies.insert(reply, request_id);
                self.handle_core_event(to, Event::JoinRequest { reply, request });
            }
        }
    }

    /// Sends the core's response to a join request back to the requester.
    pub(crate) fn handle_core_reply(&mut self, id: HostId, reply: ReplyId, response: Bytes) {
        let member = self.hosts.get_mut(&id).and_then(|host| host.member_mut());
        if let Some(request_id) = member.and_then(|member| member.pending_seed_replies.remove(&reply)) {
            self.send_seed_response(request_id, id, response);
        }
    }

    fn send_seed_response(&mut self, request_id: u64, responder: HostId, response: Bytes) {
        let Some(SeedRequest { host, .. }) = self.seed_requests.get(&request_id) else { return };
        let host = *host;
        if !self.net.is_partitioned(responder, host) {
            let delay = self.net.sample_delay(responder, host, response.len());
            self.event_queue.push(self.now + delay, SimEvent::SeedResponse { request_id, response });
        }
    }

    /// Delivers a seed's response to the requester, unless a partition drops it.
    pub(crate) fn handle_seed_response(&mut self, request_id: u64, response: &Bytes) {
        let Some(SeedRequest { host, to, .. }) = self.seed_requests.get(&request_id) else { return };
        let is_partitioned = to.is_some_and(|to| self.net.is_partitioned(*host, to));
        if is_partitioned {
            return;
        }
        self.finish_seed_request(request_id, SeedResult::from_bytes(response));
    }

    /// Fails a seed request. Does nothing if the request has already completed.
    pub(crate) fn handle_seed_timeout(&mut self, request_id: u64) {
        self.finish_seed_request(request_id, SeedResult::Unreachable("no answer in time".into()));
    }

    fn finish_seed_request(&mut self, request_id: u64, result: SeedResult) {
        let Some(SeedRequest { host, epoch, purpose, .. }) = self.seed_requests.remove(&request_id) else {
            return;
        };
        if epoch != self.epoch_of(host) {
            return;
        }
        match purpose {
            SeedRequestPurpose::Bootstrap { attempt } => {
                self.with_bootstrap(host, |bootstrap, now| bootstrap.handle_result(now, attempt, result));
            }
            SeedRequestPurpose::SeedCheck { seed, started_with_data } => {
                self.handle_seed_result(host, seed, result, started_with_data)
            }
        }
    }

    /// Polls a member's seeds, if necessary, to check that they belong to its cluster. `is_first` is set for
    /// the first check of an incarnation.
    pub(crate) fn check_seeds(&mut self, id: HostId, is_first: bool) {
        let Some(host) = self.hosts.get(&id) else { return };
        let Some(member) = host.member() else { return };
        let (seeds, cluster) = (host.settings.seeds.clone(), member.cluster);
        let started_with_data = is_first && member.started_with_data;
        let should_query =
            member.status.as_ref().is_some_and(|status| started_with_data || should_poll_seeds(status));
        let request =
            self.build_join_request(id, Some(cluster)).filter(|_| should_query && !seeds.is_empty());
        let Some(request) = request else { return self.schedule_seed_check(id) };
        let request = Bytes::from(request.encode());
        for seed in seeds {
            self.send_seed_request(
                id,
                &seed,
                request.clone(),
                SeedRequestPurpose::SeedCheck { seed: seed.clone(), started_with_data },
            );
        }
    }

    fn schedule_seed_check(&mut self, id: HostId) {
        let (at, epoch) = (self.now + SEED_POLL_INTERVAL, self.epoch_of(id));
        self.event_queue.push(at, SimEvent::SeedCheck { host: id, epoch, is_first: false });
    }

    /// Records one seed's response or failure, and acts on the results once the round is complete.
    fn handle_seed_result(&mut self, id: HostId, seed: String, result: SeedResult, started_with_data: bool) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let seed_count = host.settings.seeds.len();
        let Some(member) = host.member_mut() else { return };
        member.seed_results.push((seed, result));
        if member.seed_results.len() < seed_count {
            return;
        }
        let round = SeedRound::new(member.node, member.cluster, std::mem::take(&mut member.seed_results));
        let Some(status) = &member.status else { return };
        let local = ClusterSummary::from_store(member.cluster, status.members.len(), &member.store);
        match round.decide(local, &status.members, started_with_data) {
            SeedDecision::Dissolve(_) => {
                self.trace.log(self.now, || format!("{id} dissolves its cluster"));
                self.abandon_cluster(id);
            }
            SeedDecision::Exit(_) => {
                let reason = "its data and its seeds belong to different clusters";
                self.exit_with_error(id, reason);
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.exit_reason = Some(reason.into());
                }
            }
            SeedDecision::Continue => {
                for membership in round.memberships {
                    self.handle_core_event(id, Event::SeedMembership { membership });
                }
                self.schedule_seed_check(id);
            }
        }
    }

    /// Dissolves an empty single-node cluster so that the node can join the cluster of its seeds.
    fn abandon_cluster(&mut self, id: HostId) {
        self.record_disk_loss(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.epoch += 1;
        host.disk.engine = None;
        host.disk.files.borrow_mut().meta = None;
        self.drop_connections(id, false);
        self.start_bootstrap(id);
    }
}
