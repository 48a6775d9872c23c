//! Simulates the requests that a node sends to its seeds (the nodes that it is configured to contact first).
//! A new node sends them to join a cluster. A member sends them to check that its seeds belong to its
//! cluster. This module mirrors the production driver's use of [`gossip::bootstrap`].

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{
    Bootstrap, BootstrapSettings, BootstrapStep, ClusterSummary, JoinRequest, JoinResponse, SeedResult,
};
use gossip::clock::Now;
use gossip::core::{Event, ReplyId, TimeSource};
use gossip::meta::Meta;
use gossip::policy::identity;
use gossip::policy::seeds::{
    SEED_POLL_INTERVAL, SEED_REQUEST_TIMEOUT, SeedDecision, SeedRound, should_poll_seeds,
};
use model::{ClusterId, DigestKey};
use rand::RngExt;

use crate::clock::NodeClock;
use crate::host::{BootstrappingNode, HostId, HostState};
use crate::world::{SimEvent, World, http_address};

/// How long a request takes to fail if the seed is down.
const CONNECTION_REFUSED_DELAY: Duration = Duration::from_millis(1);

/// The assumed size of a request, which affects its delay.
const REQUEST_BYTES: usize = 300;

/// A pending request to a seed.
#[derive(Debug)]
pub(crate) struct SeedRequest {
    /// The host that sent the request.
    host: HostId,
    /// The sender's epoch (restart counter) when it sent the request. If the sender restarts before the
    /// result arrives, the epochs differ and the result is dropped.
    epoch: u64,
    /// The seed's host, or `None` if its address did not resolve.
    seed_host: Option<HostId>,
    /// The encoded `JoinRequest`. A member that only checks its seeds sends this message too.
    request: Bytes,
    purpose: SeedRequestPurpose,
}

#[derive(Clone, Debug)]
enum SeedRequestPurpose {
    /// The node is trying to join a cluster or to create a new one.
    Bootstrap { attempt: u64 },
    /// A member is checking that its seeds belong to its cluster. `started_with_data` is set for the first
    /// poll after the process started from an existing data directory.
    SeedPoll { seed: String, started_with_data: bool },
}

impl World {
    /// Starts the bootstrap, in which the node joins a cluster or creates (*founds*) a new one.
    pub(crate) fn start_bootstrap(&mut self, id: HostId) {
        let now = self.now;
        let Some(request) = self.build_join_request(id, None) else { return };
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let settings = BootstrapSettings {
            request,
            seeds: host.settings.seeds.clone(),
            cluster: identity::cluster_id(host.rng.random(), self.core_config.rules),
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
        let node = host.disk.files.borrow().node_id?;
        let name = host.stored_meta().map_or_else(|| host.settings.name.clone(), |meta| meta.name.clone());
        Some(JoinRequest {
            node,
            name,
            gossip: host.address.clone(),
            http: http_address(&host.address),
            wire_versions: host.wire_versions,
            can_found: host.settings.can_create_cluster_despite_seeds,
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
                    return self.create_cluster(id, &request, cluster, digest_key);
                }
                BootstrapStep::Joined { cluster, digest_key, membership } => {
                    return self.handle_joined(id, Meta::joined(&request, cluster, digest_key, *membership));
                }
            }
        }
        self.schedule_timer(id);
    }

    fn create_cluster(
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
        self.trace.log(self.now, || format!("{id} creates cluster {cluster}"));
        self.become_member(id, meta);
    }

    fn handle_joined(&mut self, id: HostId, mut meta: Meta) {
        self.trace.log(self.now, || format!("{id} joins cluster {}", meta.cluster));
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // The node keeps the cluster's digest key. It generates its own only if the run has disabled
        // `Rule::DigestKeyFromCluster`.
        let generate_key = || DigestKey(host.rng.random());
        meta.digest_key =
            identity::joined_digest_key(meta.digest_key.clone(), self.core_config.rules, generate_key);
        self.become_member(id, meta);
    }

    fn become_member(&mut self, id: HostId, meta: Meta) {
        if !self.persist_meta(id, Rc::new(meta.clone())) {
            return self.exit_with_error(id, "cannot write the member metadata");
        }
        self.start_incarnation(id, meta, /* is_process_restart */ false);
    }

    fn send_seed_request(&mut self, host: HostId, seed: &str, request: Bytes, purpose: SeedRequestPurpose) {
        self.last_seed_request_id += 1;
        let (request_id, now, epoch) = (self.last_seed_request_id, self.now, self.epoch_of(host));
        let to = self.net.resolve(seed);
        self.seed_requests.insert(request_id, SeedRequest { host, epoch, seed_host: to, request, purpose });
        self.event_queue.push(now + SEED_REQUEST_TIMEOUT, SimEvent::SeedTimeout { request_id });
        let Some(to) = to.filter(|to| !self.net.is_partitioned(host, *to)) else { return };
        let delay = self.net.sample_delay(host, to, REQUEST_BYTES) + self.net.sample_delay(to, host, 0);
        self.event_queue.push(now + delay, SimEvent::SeedRequest { request_id, to });
    }

    /// Delivers a request to the seed `to`.
    pub(crate) fn handle_seed_request(&mut self, request_id: u64, to: HostId) {
        let Some(SeedRequest { request, host: requester, epoch, .. }) = self.seed_requests.get(&request_id)
        else {
            return;
        };
        // This stands for the seed's probe of the requester's address.
        let is_address_verified = *epoch == self.epoch_of(*requester)
            && !self.net.is_partitioned(to, *requester)
            && self.hosts.get(requester).is_some_and(|host| {
                matches!(host.state, HostState::Bootstrap(_))
                    && self.net.resolve(&host.address) == Some(*requester)
            });
        let request = request.clone();
        let now = self.now;
        // The label "ask" marks a seed request in the hash of the run's events.
        self.trace.hash_message(now, to, "ask", &request);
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
                member.pending_join_requests.insert(reply, request_id);
                self.handle_core_event(to, Event::JoinRequest { reply, request, is_address_verified });
            }
        }
    }

    /// Forwards the protocol core's response to the host that sent the join request.
    pub(crate) fn forward_join_response(&mut self, id: HostId, reply: ReplyId, response: Bytes) {
        let member = self.hosts.get_mut(&id).and_then(|host| host.member_mut());
        if let Some(request_id) = member.and_then(|member| member.pending_join_requests.remove(&reply)) {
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
        let Some(SeedRequest { host, seed_host, .. }) = self.seed_requests.get(&request_id) else {
            return;
        };
        let is_partitioned = seed_host.is_some_and(|seed_host| self.net.is_partitioned(*host, seed_host));
        if is_partitioned {
            return;
        }
        self.finish_seed_request(request_id, SeedResult::from_bytes(response));
    }

    /// Fails a seed request that timed out or was refused. Does nothing if the request has already completed.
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
            SeedRequestPurpose::SeedPoll { seed, started_with_data } => {
                self.handle_seed_result(host, seed, result, started_with_data)
            }
        }
    }

    /// Polls a member's seeds, if necessary, to check that they belong to the member's cluster.
    /// `is_first_poll` is set for the first poll of an incarnation (one run of the node as a member).
    pub(crate) fn poll_seeds(&mut self, id: HostId, is_first_poll: bool) {
        let Some(host) = self.hosts.get(&id) else { return };
        let Some(member) = host.member() else { return };
        let (seeds, cluster) = (host.settings.seeds.clone(), member.cluster);
        let started_with_data = is_first_poll && member.is_process_restart;
        let should_poll =
            member.status.as_ref().is_some_and(|status| started_with_data || should_poll_seeds(status));
        let request = self.build_join_request(id, Some(cluster)).filter(|_| should_poll && !seeds.is_empty());
        let Some(request) = request else { return self.schedule_seed_poll(id) };
        let request = Bytes::from(request.encode());
        let Some(member) = self.hosts.get_mut(&id).and_then(|host| host.member_mut()) else { return };
        let Some(status) = &member.status else { return };
        let indexes = member.seed_rotation.next_poll(seeds.len(), status, started_with_data);
        member.polled_seed_count = indexes.len();
        for seed in indexes.into_iter().filter_map(|index| seeds.get(index)) {
            self.send_seed_request(
                id,
                seed,
                request.clone(),
                SeedRequestPurpose::SeedPoll { seed: seed.clone(), started_with_data },
            );
        }
    }

    fn schedule_seed_poll(&mut self, id: HostId) {
        let (at, epoch) = (self.now + SEED_POLL_INTERVAL, self.epoch_of(id));
        self.event_queue.push(at, SimEvent::SeedPoll { host: id, epoch, is_first_poll: false });
    }

    /// Records one seed's response or failure. Once every polled seed has a result, decides what the member
    /// does next.
    fn handle_seed_result(&mut self, id: HostId, seed: String, result: SeedResult, started_with_data: bool) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(member) = host.member_mut() else { return };
        member.seed_results.push((seed, result));
        if member.seed_results.len() < member.polled_seed_count {
            return;
        }
        let round = SeedRound::new(member.node, member.cluster, std::mem::take(&mut member.seed_results));
        member.seed_rotation.finish_round(round.has_member_response());
        let Some(status) = &member.status else { return };
        let local_summary = ClusterSummary::from_store(member.cluster, status.members.len(), &member.store);
        match round.decide(local_summary, &status.members, started_with_data) {
            SeedDecision::Dissolve(_) => {
                self.trace.log(self.now, || format!("{id} dissolves its cluster"));
                self.dissolve_cluster(id);
            }
            SeedDecision::Exit(_) => {
                let reason = "its data and its seeds belong to different clusters";
                self.exit_with_error(id, reason);
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.permanent_exit_reason = Some(reason.into());
                }
            }
            SeedDecision::Continue => {
                for membership in round.memberships {
                    self.handle_core_event(id, Event::SeedMembership { membership });
                }
                self.schedule_seed_poll(id);
            }
        }
    }

    /// Discards this node's cluster, which has no data and no other member, so that the node can join the
    /// cluster of its seeds.
    fn dissolve_cluster(&mut self, id: HostId) {
        self.record_disk_loss(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.epoch += 1;
        host.disk.engine = None;
        host.disk.files.borrow_mut().meta = None;
        self.drop_connections(id, /* power_loss */ false);
        self.drop_upstream(id, /* power_loss */ false);
        self.start_bootstrap(id);
    }
}
