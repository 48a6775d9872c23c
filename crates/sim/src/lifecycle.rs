//! A node's incarnations: started, stopped, killed, wiped. What the program does between its start and a running core.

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
use gossip::driver::seeds::{
    SEED_POLL_INTERVAL, SEED_REQUEST_TIMEOUT, SeedDecision, SeedRound, should_poll_seeds,
};
use gossip::driver::startup::{first_timestamp, open_store, persist_data_loss};
use gossip::driver::written_keys::WrittenKeys;
use gossip::meta::Meta;
use gossip::rules::Rule;
use model::{ClusterId, ContextTokenKey, DigestKey, NodeId, WriterId};
use rand::RngExt;
use storage::{DataLoss, MemoryEngine, Store};

use crate::clock::NodeClock;
use crate::disk::Kept;
use crate::host::{Flusher, Host, HostId, Member, Newcomer, Seen, State};
use crate::world::{Due, World, contact, http_address};

impl World {
    /// Switches the node on, on what its disk holds.
    pub(crate) fn start(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if !host.is_down() || host.given_up.is_some() {
            return;
        }
        host.run += 1;
        host.paused_until = Duration::ZERO;
        if host.disk.small.borrow().node.is_none() {
            host.disk.small.borrow_mut().node = Some(NodeId(host.rng.random()));
        }
        self.trace.number(self.now, id, "start", 0);
        self.trace.say(self.now, || format!("{id} starts"));
        let record = self.hosts.get(&id).and_then(|host| host.disk.small.borrow().member.clone());
        let formed = self.hosts.get_mut(&id).is_some_and(|host| std::mem::take(&mut host.formed));
        match record.and_then(|record| record.read()) {
            Some(mut meta) => {
                // Not on the disk.
                meta.stability.just_founded = formed;
                self.be_member(id, meta, true);
            }
            None => self.begin_bootstrap(id),
        }
    }

    /// A member begins an incarnation on what its disk holds.
    pub(crate) fn be_member(&mut self, id: HostId, mut meta: Meta, on_data: bool) {
        let (now, rules) = (self.now, self.config.rules);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // Noted before the engine's folder is made again.
        if host.disk.engine.is_none()
            && let Err(why) = persist_data_loss(&mut meta, rules, |record| self.save(id, record))
        {
            return self.crash_of_itself(id, &why);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // A cluster may have both kinds of engines.
        let new = if id.0.is_multiple_of(2) { MemoryEngine::with_gaps } else { MemoryEngine::new };
        let engine = Arc::clone(host.disk.engine.get_or_insert_with(|| Arc::new(new())));
        let (small, wall, address) = (host.disk.small.clone(), host.wall, host.address.clone());
        let Some(store) = self.open_store(id, &mut meta, engine.clone()) else { return };
        let clock = NodeClock::start(small);
        let Some(stamp) = first_timestamp(&meta, &clock, wall.ms(now), rules) else {
            return self.crash_of_itself(id, "the clock's reservation cannot be written");
        };
        let incarnation = self.incarnation(id);
        let contact = contact(&address, stamp);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let seed = host.rng.random();
        let zero = gossip::clock::Now { mono: Duration::ZERO, wall_ms: wall.ms(now) };
        let env = Env { now: zero, store: &store, clock: &clock };
        // The only member has nobody to be behind of.
        let behind = !meta.caught_up && meta.has_other_members();
        let facts = (meta.node, meta.cluster, meta.digest_key.clone());
        let config = CoreConfig { wire_versions: host.speaks, ..self.config.clone() };
        let (core, first) = Core::start(config, meta, contact, seed, env);
        let member = Member {
            core,
            store,
            engine,
            clock,
            node: facts.0,
            incarnation,
            cluster: facts.1,
            token_key: ContextTokenKey::derive(&facts.2),
            digest_key: facts.2,
            status: None,
            since: now,
            wake: None,
            flusher: Flusher::default(),
            outs: Default::default(),
            accepted: Default::default(),
            news: Default::default(),
            news_last: Duration::ZERO,
            merges: Vec::new(),
            replies: Default::default(),
            replies_made: 0,
            started_on_data: on_data,
            answers: Vec::new(),
            seen: Seen::default(),
        };
        self.begin(id, member, first, behind);
    }

    /// Puts a member's record on its disk.
    fn save(&mut self, id: HostId, record: &Meta) -> Result<(), String> {
        let saved = self.persist(id, Rc::new(record.clone()));
        saved.then_some(()).ok_or_else(|| "its record cannot be written".into())
    }

    /// Opens the store without what is damaged in it. The new incarnation is that of another writer, so it is healed by the others
    /// and not believed.
    fn open_store(&mut self, id: HostId, meta: &mut Meta, engine: Arc<MemoryEngine>) -> Option<Store> {
        let full = self.hosts.get(&id).is_some_and(|host| host.disk.small.borrow().full);
        let (mut damaged, rules) = (0, self.config.rules);
        let mut lost = |record: &mut Meta| persist_data_loss(record, rules, |record| self.save(id, record));
        let mut set_aside = |loss: DataLoss<'_>| {
            if let DataLoss::Damaged(records) = loss {
                damaged += records.len();
            }
            if full { Err("nothing more can be written".to_owned()) } else { Ok(()) }
        };
        let store = match open_store(engine, meta, &mut |_| {}, &mut lost, &mut set_aside) {
            Ok(store) => store,
            Err(error) => {
                self.crash_of_itself(id, &error.to_string());
                return None;
            }
        };
        if damaged > 0 {
            self.trace.say(self.now, || format!("{id} has lost {damaged} records"));
        }
        let stopped = Arc::clone(&self.store_stopped);
        store.on_stop(Box::new(move || stopped.store(true, Ordering::Relaxed)));
        Some(store)
    }

    /// Where a store has stopped for damaged records alone the node goes on without them, in a new incarnation.
    pub(crate) fn heal_stopped(&mut self) {
        if !self.store_stopped.swap(false, Ordering::Relaxed) {
            return;
        }
        let is_damaged =
            |host: &Host| host.member().is_some_and(|member| member.store.engine_for_recovery().is_some());
        let damaged = self.hosts.iter().filter(|(_, host)| is_damaged(host)).map(|(id, _)| *id);
        for id in damaged.collect::<Vec<_>>() {
            self.trace.say(self.now, || format!("{id} has found a damaged record"));
            let goes_on = !self.config.rules.is_enabled(Rule::H24);
            let incarnation = self.hosts.get(&id).and_then(Host::member).map(|member| member.incarnation);
            self.process_ends(id, false);
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.same_incarnation = incarnation.filter(|_| goes_on);
            if let Some(meta) = host.record() {
                // Which cluster it is of was settled at the start of the process.
                self.be_member(id, Rc::unwrap_or_clone(meta), false);
            }
        }
    }

    fn begin(&mut self, id: HostId, member: Member, first: Vec<gossip::core::Action>, behind: bool) {
        let (now, failure) = (self.now, member.store.stop_reason());
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.run += 1;
        host.state = State::Member(Box::new(member));
        let run = host.run;
        self.trace.say(now, || format!("{id} begins a life{}", if behind { ", behind" } else { "" }));
        self.check_opened(id, behind);
        self.act(id, first);
        if let Some(reason) = failure {
            self.tell_stopped(id, &reason);
        }
        self.event_queue.push(now + Duration::from_millis(1), Due::CheckSeeds { host: id, run, first: true });
        self.rewake(id);
    }

    /// A new writer for each incarnation, unless that rule is switched off.
    fn incarnation(&mut self, id: HostId) -> WriterId {
        let always_new = self.config.rules.is_enabled(Rule::H2);
        let Some(host) = self.hosts.get_mut(&id) else { return WriterId(0) };
        if let Some(same) = host.same_incarnation.take() {
            return same;
        }
        let fresh = WriterId(host.rng.random());
        let mut small = host.disk.small.borrow_mut();
        if always_new { fresh } else { *small.writer.get_or_insert(fresh) }
    }

    /// The process is asked to stop: says goodbye, makes everything durable, notes that all is well.
    pub(crate) fn stop(&mut self, id: HostId) {
        if self.hosts.get(&id).is_none_or(|host| host.is_down()) {
            return;
        }
        self.trace.say(self.now, || format!("{id} stops"));
        self.flush_now(id);
        self.news(id, WrittenKeys::take_newest);
        self.tell(id, Event::Stop);
        self.flush_now(id);
        self.pump_all(id);
        if let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) {
            // What cannot be noted is read in full at the next start.
            let _ = member.store.record_clean_stop();
        }
        self.process_ends(id, false);
    }

    /// The node has left its cluster, and its process ends: the machine is put to another use. Nobody else may need what
    /// is on its disk, unless it was forced to leave.
    pub(crate) fn has_left(&mut self, id: HostId) {
        let node = self.hosts.get(&id).and_then(|host| host.member()).map(|member| member.node);
        self.stop(id);
        if node.is_some_and(|node| self.ledger.forced.contains(&(node, node))) {
            self.note_disk_lost(id);
        } else {
            self.note_left(id);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.wipe();
        host.given_up = Some("it has left its cluster".into());
        self.check_acknowledged();
    }

    /// As if the flush under way ended now.
    fn flush_now(&mut self, id: HostId) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|host| host.member_mut()) else { return };
        if member.store.stop_reason().is_none() {
            member.flusher.running = Some((member.store.last_seq(), member.engine.unflushed_count()));
            self.flushed(id);
        }
    }

    /// The process ends without a warning; `power`: the machine with it.
    pub(crate) fn crash(&mut self, id: HostId, kept: Kept, power: bool) {
        if self.hosts.get(&id).is_none_or(|host| host.is_down()) {
            return;
        }
        self.trace.say(self.now, || format!("{id} crashes, {kept:?}, power {power}"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.crash(kept);
        }
        self.note_unflushed_lost(id);
        self.process_ends(id, power);
        self.check_acknowledged();
    }

    /// The node ends by itself, with an error. A person starts it again.
    pub(crate) fn crash_of_itself(&mut self, id: HostId, why: &str) {
        self.trace.say(self.now, || format!("{id} ends: {why}"));
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.crash(Kept::Prefix(1_000));
        }
        self.note_unflushed_lost(id);
        self.process_ends(id, false);
    }

    fn process_ends(&mut self, id: HostId, silent: bool) {
        self.drop_links(id, silent);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.run += 1;
        host.state = State::Down;
        host.paused_until = Duration::ZERO;
        host.dies = None;
        self.trace.number(self.now, id, "end", u64::from(silent));
    }

    /// The machine comes back somewhere else.
    pub(crate) fn move_host(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.moves += 1;
        host.address = crate::world::address(id, host.moves);
        let address = host.address.clone();
        self.net.listen(id, &address);
    }
}

// How a node comes to a cluster: looking for one, being asked, and checking its seeds as a member. What the program's
// driver does around [`gossip::bootstrap`].

/// A seed that nobody listens at says so after this time.
const REFUSED_AFTER: Duration = Duration::from_millis(1);

/// A question on its way to a seed, or its answer on the way back.
#[derive(Debug)]
pub(crate) struct Ask {
    host: HostId,
    run: u64,
    to: Option<HostId>,
    request: Bytes,
    why: Why,
}

/// What the answer is for.
#[derive(Clone, Debug)]
enum Why {
    /// The node looks for a cluster.
    Bootstrap { attempt: u64 },
    /// A member asks all its seeds; `on_data`: for the first time, since it was started on data.
    SeedCheck { seed: String, on_data: bool },
}

impl World {
    /// Begins to look for a cluster.
    pub(crate) fn begin_bootstrap(&mut self, id: HostId) {
        let now = self.now;
        let random_id = self.config.rules.is_enabled(Rule::H16);
        let Some(request) = self.request(id, None) else { return };
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let mut cluster: [u8; 16] = host.rng.random();
        if !random_id {
            // As if it were made of the cluster's name.
            cluster = [1; 16];
        }
        let settings = BootstrapSettings {
            request,
            seeds: host.settings.seeds.clone(),
            cluster: ClusterId(cluster),
            digest_key: DigestKey(host.rng.random()),
            require_all_seeds: false,
        };
        let zero = Now { mono: Duration::ZERO, wall_ms: host.wall.ms(now) };
        let bootstrap = Bootstrap::new(zero, settings, host.rng.random());
        host.state = State::Bootstrap(Box::new(Newcomer { bootstrap, since: now, wake: None }));
        self.look(id);
    }

    fn request(&self, id: HostId, cluster: Option<ClusterId>) -> Option<JoinRequest> {
        let host = self.hosts.get(&id)?;
        let node = host.disk.small.borrow().node?;
        let name = host.record().map_or_else(|| host.settings.name.clone(), |meta| meta.name.clone());
        Some(JoinRequest {
            node,
            name,
            gossip: host.address.clone(),
            http: http_address(&host.address),
            wire_versions: host.speaks,
            can_found: host.settings.may_found,
            cluster,
        })
    }

    /// Does what is due of the bootstrap.
    pub(crate) fn look(&mut self, id: HostId) {
        self.with_bootstrap(id, |bootstrap, now| bootstrap.poll(now));
    }

    fn with_bootstrap(&mut self, id: HostId, act: impl FnOnce(&mut Bootstrap, Now) -> Vec<BootstrapStep>) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let wall_ms = host.wall.ms(now);
        let State::Bootstrap(newcomer) = &mut host.state else { return };
        let at = Now { mono: now.saturating_sub(newcomer.since), wall_ms };
        let steps = act(&mut newcomer.bootstrap, at);
        let request = newcomer.bootstrap.request().clone();
        for step in steps {
            match step {
                BootstrapStep::Dial { attempt, seed } => {
                    self.ask(id, &seed, request.encode().into(), Why::Bootstrap { attempt });
                }
                BootstrapStep::Founded { cluster, digest_key } => {
                    return self.found(id, &request, cluster, digest_key);
                }
                BootstrapStep::Joined { cluster, digest_key, membership } => {
                    return self.joined(id, Meta::joined(&request, cluster, digest_key, *membership));
                }
            }
        }
        self.rewake(id);
    }

    fn found(&mut self, id: HostId, request: &JoinRequest, cluster: ClusterId, digest_key: DigestKey) {
        let Some(host) = self.hosts.get(&id) else { return };
        let clock = NodeClock::start(host.disk.small.clone());
        let at = clock.tick(host.wall.ms(self.now));
        let record = at.and_then(|at| Meta::founded(request, cluster, digest_key, at).ok());
        let Some(record) = record else {
            return self.crash_of_itself(id, "the cluster could not be founded");
        };
        self.trace.say(self.now, || format!("{id} founds {cluster}"));
        self.begin_as_member(id, record);
    }

    fn joined(&mut self, id: HostId, mut record: Meta) {
        self.trace.say(self.now, || format!("{id} was let into {}", record.cluster));
        let handed_over = self.config.rules.is_enabled(Rule::H21);
        if let Some(host) = self.hosts.get_mut(&id).filter(|_| !handed_over) {
            record.digest_key = DigestKey(host.rng.random());
        }
        self.begin_as_member(id, record);
    }

    fn begin_as_member(&mut self, id: HostId, record: Meta) {
        if !self.persist(id, Rc::new(record.clone())) {
            return self.crash_of_itself(id, "its record cannot be written");
        }
        self.be_member(id, record, false);
    }

    fn ask(&mut self, host: HostId, seed: &str, request: Bytes, why: Why) {
        self.asks_made += 1;
        let (ask, now, run) = (self.asks_made, self.now, self.run_of(host));
        let to = self.net.at(seed);
        self.asks.insert(ask, Ask { host, run, to, request, why });
        self.event_queue.push(now + SEED_REQUEST_TIMEOUT, Due::AskTimeout { ask });
        let Some(to) = to.filter(|to| !self.net.is_cut(host, *to)) else { return };
        let delay = self.net.delay(host, to, 300) + self.net.delay(to, host, 0);
        self.event_queue.push(now + delay, Due::AskArrives { ask, to });
    }

    /// A question has come to a seed.
    pub(crate) fn ask_arrives(&mut self, ask: u64, to: HostId) {
        let Some(Ask { request, .. }) = self.asks.get(&ask) else { return };
        let request = request.clone();
        let now = self.now;
        self.trace.bytes(now, to, "ask", &request);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let wall_ms = host.wall.ms(now);
        match &mut host.state {
            State::Down => self.event_queue.push(now + REFUSED_AFTER, Due::AskTimeout { ask }),
            State::Bootstrap(newcomer) => {
                let at = Now { mono: now.saturating_sub(newcomer.since), wall_ms };
                let answer = JoinResponse::for_request(&request, |request| {
                    newcomer.bootstrap.handle_join_request(at, request)
                });
                self.answer(ask, to, answer.encode().into());
            }
            State::Member(member) => {
                member.replies_made += 1;
                let reply = ReplyId(member.replies_made);
                member.replies.insert(reply, ask);
                self.tell(to, Event::JoinRequest { reply, request });
            }
        }
    }

    /// A member's core has answered.
    pub(crate) fn reply(&mut self, id: HostId, reply: ReplyId, answer: Bytes) {
        let member = self.hosts.get_mut(&id).and_then(|host| host.member_mut());
        if let Some(ask) = member.and_then(|member| member.replies.remove(&reply)) {
            self.answer(ask, id, answer);
        }
    }

    fn answer(&mut self, ask: u64, by: HostId, answer: Bytes) {
        let Some(Ask { host, .. }) = self.asks.get(&ask) else { return };
        let host = *host;
        if !self.net.is_cut(by, host) {
            let delay = self.net.delay(by, host, answer.len());
            self.event_queue.push(self.now + delay, Due::AskAnswered { ask, answer });
        }
    }

    /// An answer has come back.
    pub(crate) fn ask_answered(&mut self, ask: u64, answer: &Bytes) {
        let Some(Ask { host, to, .. }) = self.asks.get(&ask) else { return };
        let cut = to.is_some_and(|to| self.net.is_cut(*host, to));
        if cut {
            return;
        }
        self.ask_ends(ask, SeedResult::from_bytes(answer));
    }

    /// Nobody has answered in time, if nobody has.
    pub(crate) fn ask_timeout(&mut self, ask: u64) {
        self.ask_ends(ask, SeedResult::Unreachable("no answer in time".into()));
    }

    fn ask_ends(&mut self, ask: u64, result: SeedResult) {
        let Some(Ask { host, run, why, .. }) = self.asks.remove(&ask) else { return };
        if run != self.run_of(host) {
            return;
        }
        match why {
            Why::Bootstrap { attempt } => {
                self.with_bootstrap(host, |bootstrap, now| bootstrap.handle_result(now, attempt, result));
            }
            Why::SeedCheck { seed, on_data } => self.seed_answered(host, seed, result, on_data),
        }
    }

    /// A member asks its seeds whether they are of its cluster, where there is reason to; `first`: since it began.
    pub(crate) fn check_seeds(&mut self, id: HostId, first: bool) {
        let Some(host) = self.hosts.get(&id) else { return };
        let Some(member) = host.member() else { return };
        let (seeds, cluster) = (host.settings.seeds.clone(), member.cluster);
        let on_data = first && member.started_on_data;
        let asks = member.status.as_ref().is_some_and(|status| on_data || should_poll_seeds(status));
        let request = self.request(id, Some(cluster)).filter(|_| asks && !seeds.is_empty());
        let Some(request) = request else { return self.check_seeds_later(id) };
        let request = Bytes::from(request.encode());
        for seed in seeds {
            self.ask(id, &seed, request.clone(), Why::SeedCheck { seed: seed.clone(), on_data });
        }
    }

    fn check_seeds_later(&mut self, id: HostId) {
        let (at, run) = (self.now + SEED_POLL_INTERVAL, self.run_of(id));
        self.event_queue.push(at, Due::CheckSeeds { host: id, run, first: false });
    }

    /// A seed has answered, or will not. Once all have, the member does what follows.
    fn seed_answered(&mut self, id: HostId, seed: String, result: SeedResult, on_data: bool) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let seeds = host.settings.seeds.len();
        let Some(member) = host.member_mut() else { return };
        member.answers.push((seed, result));
        if member.answers.len() < seeds {
            return;
        }
        let round = SeedRound::new((member.node, member.cluster), std::mem::take(&mut member.answers));
        let Some(status) = &member.status else { return };
        let own = ClusterSummary::from_store(member.cluster, status.members.len(), &member.store);
        match round.decide(own, &status.members, on_data) {
            SeedDecision::Dissolve(_) => {
                self.trace.say(self.now, || format!("{id} gives its cluster up"));
                self.give_way(id);
            }
            SeedDecision::Exit(_) => {
                let why = "its data is of another cluster than its seeds";
                self.crash_of_itself(id, why);
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.given_up = Some(why.into());
                }
            }
            SeedDecision::Continue => {
                for membership in round.memberships {
                    self.tell(id, Event::SeedMembership { membership });
                }
                self.check_seeds_later(id);
            }
        }
    }

    /// A cluster of one without keys gives way to the seeds'.
    fn give_way(&mut self, id: HostId) {
        self.note_disk_lost(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.run += 1;
        host.disk.engine = None;
        host.disk.small.borrow_mut().member = None;
        self.drop_links(id, false);
        self.begin_bootstrap(id);
    }
}
