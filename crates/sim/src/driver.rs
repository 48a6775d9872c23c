//! What runs a host's core, in virtual time: its timers, its merges and its flushes.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::{Action, CoreResponse, Env, Event, ReplyId, Status};
use gossip::driver::merges::event_waits_for_merges;
use gossip::driver::outgoing::{OutFrame, QueueFull};
use gossip::driver::runtime::{self, Runtime};
use gossip::driver::store;
use gossip::driver::written_keys::{WRITE_BATCH_INTERVAL, WrittenKeys};
use gossip::meta::Meta;
use gossip::wire::Frame;
use model::{Entry, Key, NodeId};
use rand::RngExt;
use storage::{FLUSH_DELAY_MAX, Seq, Store};

use crate::disk::Record;
use crate::host::{Death, HostId, Member, Out, State, Waiter};
use crate::world::{Due, World};

/// Microseconds until a record is on a disk that is well.
const RECORD_TAKES: std::ops::Range<u64> = 200..3_000;
/// Microseconds until a merge ends that runs beside the core.
const MERGE_TAKES: std::ops::Range<u64> = 1..3_000;
/// However slow a disk is.
const RECORD_TAKES_AT_MOST: Duration = Duration::from_secs(3);
/// The shortest time between a timer that is overdue and its next look.
const TURN: Duration = Duration::from_micros(20);

/// The world as one host's core has it.
struct OnHost<'a> {
    world: &'a mut World,
    id: HostId,
}

impl OnHost<'_> {
    fn member(&mut self) -> Option<&mut Member> {
        self.world.hosts.get_mut(&self.id)?.member_mut()
    }
}

impl Runtime for OnHost<'_> {
    fn wait_for_merges(&mut self) -> Result<(), String> {
        self.world.end_merges(self.id);
        Ok(())
    }

    fn merge(&mut self, op: u64, entries: Vec<(Key, Entry)>, concurrent: bool) -> Result<(), String> {
        match concurrent {
            true => self.world.begin_merge(self.id, op, entries),
            false => self.world.merge(self.id, op, &entries),
        }
        Ok(())
    }

    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]) {
        self.world.quarantine(self.id, op, entries);
    }

    fn run_store_step(&mut self, step: impl FnOnce(&Store) -> Option<Event>) {
        self.world.step(self.id, step);
    }

    fn await_durable(&mut self, op: u64, seq: Seq) {
        self.world.await_durable(self.id, seq, Waiter::Core(op));
    }

    fn save(&mut self, meta: Box<Meta>) -> Result<(), String> {
        self.world.persist(self.id, Rc::from(meta)).then_some(()).ok_or_else(|| "the disk is full".into())
    }

    fn send_heartbeat(&mut self, _: NodeId, address: &str, bytes: Bytes) {
        self.world.send_heartbeat(self.id, address, &bytes);
    }

    fn send(&mut self, to: NodeId, frame: &Frame, out: OutFrame) -> Result<(), QueueFull> {
        self.world.send(self.id, to, frame, out)
    }

    fn set_address(&mut self, peer: NodeId, address: String) {
        let Some(out) = self.member().map(|member| member.outs.entry(peer).or_default()) else { return };
        if out.address != address {
            out.address = address;
            out.backoff.reset();
            self.world.is_there(self.id, peer);
        }
    }

    fn disconnect(&mut self, peer: NodeId, forget: bool) {
        self.world.close(self.id, peer);
        if forget && let Some(member) = self.member() {
            member.outs.remove(&peer);
        }
    }

    fn respond_to_join(&mut self, reply: ReplyId, answer: Bytes) {
        self.world.reply(self.id, reply, answer);
    }

    fn respond(&mut self, reply: ReplyId, answer: CoreResponse) {
        let Self { world, id } = self;
        world.trace.say(world.now, || format!("{id} answers {answer:?}"));
        world.answered(*id, reply, answer);
    }

    fn update_status(&mut self, status: Status) {
        if let Some(member) = self.member() {
            member.status = Some(status);
        }
    }

    /// Its clients learn from the status, which comes with the same actions; their writes are at once.
    fn close_writes(&mut self) {
        let (host, run) = (self.id, self.world.run_of(self.id));
        self.world
            .event_queue
            .push(self.world.now, Due::Tell { host, run, event: Box::new(Event::WritesClosed) });
    }

    fn notify_left(&mut self) {
        self.world.has_left(self.id);
    }
}

impl World {
    /// Hands an event to a host's core, if there is one.
    pub(crate) fn tell(&mut self, id: HostId, event: Event) {
        if event_waits_for_merges(&event) {
            self.end_merges(id);
        }
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let wall = host.wall;
        let State::Member(member) = &mut host.state else { return };
        let kind = kind(&event);
        self.trace.number(now, id, kind, 0);
        self.trace.say(now, || format!("{id} {}", words(&event)));
        let env = Env { now: member.now(now, &wall), store: &member.store, clock: &member.clock };
        let actions = member.core.handle(event, env);
        self.check_bounded(id);
        self.act(id, actions);
        self.rewake(id);
    }

    /// A timer of a host is due.
    pub(crate) fn wake(&mut self, id: HostId) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        match &mut host.state {
            State::Down => {}
            State::Bootstrap(newcomer) => {
                if newcomer.wake.is_some_and(|at| at <= now) {
                    newcomer.wake = None;
                    self.look(id);
                }
            }
            State::Member(member) => {
                if member.wake.is_some_and(|at| at <= now) {
                    member.wake = None;
                    self.tell(id, Event::Wake);
                }
            }
        }
    }

    /// Sets a host's timer again.
    pub(crate) fn rewake(&mut self, id: HostId) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let run = host.run;
        let (wake, at) = match &mut host.state {
            State::Down => return,
            State::Bootstrap(newcomer) => {
                (&mut newcomer.wake, newcomer.bootstrap.next_deadline().map(|at| newcomer.since + at))
            }
            State::Member(member) => {
                (&mut member.wake, member.core.next_deadline().map(|at| member.since + at))
            }
        };
        let Some(at) = at.map(|at| at.max(now + TURN)) else { return };
        if wake.is_none_or(|set| at < set || set <= now) {
            *wake = Some(at);
            self.event_queue.push(at, Due::Wake { host: id, run });
        }
    }

    pub(crate) fn act(&mut self, id: HostId, actions: Vec<Action>) {
        for action in actions {
            if self.hosts.get(&id).is_none_or(|host| host.member().is_none()) || self.dies(id) {
                return;
            }
            if let Err(why) = runtime::execute(&mut OnHost { world: self, id }, action) {
                return self.crash_of_itself(id, &why);
            }
        }
    }

    fn send_heartbeat(&mut self, id: HostId, address: &str, bytes: &Bytes) {
        let Some(to) = self.net.at(address) else { return };
        if let Some(watch) = &mut self.watch {
            watch.datagram(id, bytes.len());
        }
        let Some(queued) = self.datagram_queued_for(id, to) else { return };
        for delay in self.net.datagram(id, to, bytes.len()) {
            self.event_queue.push(self.now + queued + delay, Due::Datagram { to, bytes: bytes.clone() });
        }
    }

    /// Whether the process is killed before what it would do next.
    fn dies(&mut self, id: HostId) -> bool {
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        let Some(Death { kept, off, .. }) = host.dies.take_if(|death| death.after == 0) else {
            if let Some(death) = &mut host.dies {
                death.after -= 1;
            }
            return false;
        };
        self.crash(id, kept, false);
        self.back_later(id, off, false);
        true
    }

    /// Puts a member's record on its disk; says whether the disk took it.
    pub(crate) fn persist(&mut self, id: HostId, meta: Rc<Meta>) -> bool {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        if host.disk.small.borrow().full {
            return false;
        }
        if host.disk.slow > 1 {
            let micros = host.rng.random_range(RECORD_TAKES) * u64::from(host.disk.slow);
            let time = Duration::from_micros(micros).min(RECORD_TAKES_AT_MOST);
            host.paused_until = host.paused_until.max(now + time);
        }
        host.paused_until = host.paused_until.max(host.disk.hangs_until);
        let before = host.record();
        host.disk.small.borrow_mut().member = Some(Record::new(Rc::clone(&meta)));
        self.check_record(id, before.as_deref(), &meta);
        self.check_horizon(id, &meta);
        true
    }

    fn begin_merge(&mut self, id: HostId, op: u64, entries: Vec<(Key, Entry)>) {
        let run = self.run_of(id);
        // Numbers of its own, so that the disk's are the same with and without it.
        let mut rng = self.rng_source.of("merge", (u64::from(id.0), op));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        member.merges.insert(rng.random_range(0..=member.merges.len()), (op, entries));
        let takes = Duration::from_micros(rng.random_range(MERGE_TAKES));
        self.event_queue.push(self.now + takes, Due::Merged { host: id, run, op });
    }

    /// A merge ends by itself, unless somebody has waited for it before.
    pub(crate) fn end_merge(&mut self, id: HostId, op: u64) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let Some(place) = member.merges.iter().position(|(other, _)| *other == op) else { return };
        let (_, entries) = member.merges.remove(place);
        self.merge(id, op, &entries);
    }

    /// All merges under way end, in the order that chance has given them.
    fn end_merges(&mut self, id: HostId) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        for (op, entries) in std::mem::take(&mut member.merges) {
            self.merge(id, op, &entries);
        }
    }

    pub(crate) fn merge(&mut self, id: HostId, op: u64, entries: &[(Key, Entry)]) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let (event, clashes) = store::merge(&member.store, op, entries);
        if clashes > 0 {
            self.clash(id);
        }
        self.event_queue.push(now, Due::Tell { host: id, run, event: Box::new(event) });
        entries.iter().for_each(|(key, _)| self.check_key(id, key));
        self.check_root(id);
        self.flush_some_time(id);
    }

    /// Takes a step of forgetting, or of upkeep. The checkers look at what it changed.
    fn step(&mut self, id: HostId, step: impl FnOnce(&Store) -> Option<Event>) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(member) = self.hosts.get(&id).and_then(|h| h.member()) else { return };
        let event = step(&member.store).unwrap_or(Event::Wake);
        self.see_forgotten(id);
        self.flush_some_time(id);
        self.event_queue.push(now, Due::Tell { host: id, run, event: Box::new(event) });
    }

    /// Takes siblings out of the store that this node alone holds. The file that they go to is durable before.
    fn quarantine(&mut self, id: HostId, op: u64, entries: &[(Key, Entry)]) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let event = store::remove_quarantined(&member.store, op, entries);
        self.check_quarantined(id, entries);
        self.event_queue.push(now, Due::Tell { host: id, run, event: Box::new(event) });
        entries.iter().for_each(|(key, _)| self.check_key(id, key));
        self.check_root(id);
        self.flush_some_time(id);
    }

    /// Somebody waits until a write is durable.
    pub(crate) fn await_durable(&mut self, id: HostId, seq: Seq, waiter: Waiter) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        if let Some(reason) = member.store.stop_reason() {
            return self.tell_stopped(id, &reason);
        }
        if member.is_durable(seq) {
            return self.release(id, waiter);
        }
        member.flusher.waiting.push(seq, waiter);
        self.want_flush(id, seq);
    }

    pub(crate) fn tell_stopped(&mut self, id: HostId, reason: &str) {
        let (now, run) = (self.now, self.run_of(id));
        let event = Box::new(Event::StoreStopped { reason: reason.to_owned() });
        self.event_queue.push(now, Due::Tell { host: id, run, event });
    }

    fn release(&mut self, id: HostId, waiter: Waiter) {
        let (now, run) = (self.now, self.run_of(id));
        match waiter {
            Waiter::Core(op) => {
                let event = Box::new(Event::Durable { op });
                self.event_queue.push(now, Due::Tell { host: id, run, event });
            }
            Waiter::Client { write, dot, key, copies: Some(copies), .. } => {
                let token = self.tokens_to_come.remove(&write);
                self.acknowledge(id, write, dot);
                self.ask_to_store(id, (key, dot), *copies, token);
            }
            Waiter::Client { write, dot, key, changed, .. } => {
                self.acknowledge(id, write, dot);
                if changed {
                    self.gather_news(id, key);
                }
            }
        }
    }

    pub(crate) fn gather_news(&mut self, id: HostId, key: Key) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        if member.news.push(key) {
            let at = now.max(member.news_last + WRITE_BATCH_INTERVAL);
            self.event_queue.push(at, Due::News { host: id, run });
        }
    }

    /// The core learns of clients' writes.
    pub(crate) fn news(&mut self, id: HostId, take: fn(&mut WrittenKeys) -> Vec<Key>) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        member.news_last = now;
        let keys = take(&mut member.news);
        if !member.news.is_empty() {
            self.event_queue.push(now + WRITE_BATCH_INTERVAL, Due::News { host: id, run });
        }
        self.tell(id, Event::LocalWrites { keys });
    }

    /// Something must become durable: the flush under way does it, or one is begun.
    pub(crate) fn want_flush(&mut self, id: HostId, seq: Seq) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let slow = host.disk.slow.max(1);
        let micros = host.rng.random_range(60..1_500_u64) * u64::from(slow);
        let Some(member) = host.member_mut() else { return };
        let flusher = &mut member.flusher;
        flusher.wanted = flusher.wanted.max(seq);
        if flusher.running.is_none()
            && flusher.wanted > flusher.durable
            && member.store.stop_reason().is_none()
        {
            member.flusher.running = Some((member.store.last_seq(), member.engine.unflushed_count()));
            self.event_queue.push(now + Duration::from_micros(micros), Due::Flushed { host: id, run });
        }
    }

    fn flush_some_time(&mut self, id: HostId) {
        let (now, run) = (self.now, self.run_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        if !std::mem::replace(&mut member.flusher.idle, true) {
            self.event_queue.push(now + FLUSH_DELAY_MAX, Due::IdleFlush { host: id, run });
        }
    }

    pub(crate) fn idle_flush(&mut self, id: HostId) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        member.flusher.idle = false;
        let written = member.store.last_seq();
        self.want_flush(id, written);
    }

    /// A flush has ended, well or not.
    pub(crate) fn flushed(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let fails = std::mem::take(&mut host.disk.flush_fails);
        let Some(member) = host.member_mut() else { return };
        let Some((upto, writes)) = member.flusher.running.take() else { return };
        if fails {
            member.engine.fail_next_flush();
            let reason = match member.store.flush() {
                Err(error) => error.to_string(),
                // Nothing was left to flush: nothing failed.
                Ok(_) => return,
            };
            return self.disk_failed(id, &reason);
        }
        member.engine.flush_first(writes);
        member.flusher.durable = upto;
        let (ready, wanted) = (member.flusher.waiting.release(Some(upto)), member.flusher.wanted);
        self.trace.number(self.now, id, "flushed", upto.0);
        ready.for_each(|waiter| self.release(id, waiter));
        self.pump_all(id);
        self.want_flush(id, wanted);
    }

    /// The store has stopped: whoever waits is told, and what rests on what will never be durable never leaves.
    pub(crate) fn disk_failed(&mut self, id: HostId, reason: &str) {
        self.trace.say(self.now, || format!("{id} store stopped: {reason}"));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        drop(member.flusher.waiting.release(None));
        let durable = member.flusher.durable;
        let stuck = |out: &Out| out.queue.max_required_seq().is_some_and(|after| after > durable);
        let peers: Vec<_> = member.outs.iter().filter(|(_, out)| stuck(out)).map(|(peer, _)| *peer).collect();
        self.tell_stopped(id, reason);
        peers.into_iter().for_each(|peer| self.close(id, peer));
    }
}

fn kind(event: &Event) -> &'static str {
    match event {
        Event::Wake => "wake",
        Event::Heartbeat { .. } => "heartbeat",
        Event::Frame { .. } => "frame",
        Event::PartialFrame { .. } => "receiving",
        Event::Connected { .. } => "connected",
        Event::Disconnected { .. } => "disconnected",
        Event::LocalWrites { .. } => "wrote",
        Event::Stored { .. } => "stored",
        Event::GcAdvanced { .. } => "advanced",
        Event::Purged { .. } => "forgot",
        Event::Durable { .. } => "durable",
        Event::StoreStopped { .. } => "store stopped",
        Event::JoinRequest { .. } => "join asked",
        Event::SeedMembership { .. } => "roster heard",
        Event::ForegroundLoad(_) => "foreground",
        Event::RepairRequest { .. } => "repair wanted",
        Event::LeaveRequest { .. } => "leave wanted",
        Event::EvictRequest { .. } => "evict wanted",
        Event::QuorumWrite(_) => "store wanted",
        Event::QuorumRead(_) => "read wanted",
        Event::RangeQuery(_) => "range wanted",
        Event::Cancel { .. } => "not wanted",
        Event::WritesClosed => "writes closed",
        Event::Stop => "stop",
    }
}

fn words(event: &Event) -> String {
    let mut text = format!("{event:?}");
    if let Some((at, _)) = text.char_indices().nth(300) {
        text.truncate(at);
    }
    text
}
