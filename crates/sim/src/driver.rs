//! Drives a host's protocol core (the state machine that does no I/O) in simulated time: delivers events,
//! executes the resulting actions, and simulates timers, merges and flushes.
//!
//! A *merge* stores entries that were received from a peer. A host's *epoch* increases whenever its node
//! starts or stops. Each queued event carries the epoch, so that events from before a restart are dropped.
//! `op` is the ID with which the core matches an action to its completion event. `seq` is the store's
//! sequence number for a write, and a *dot* is a write's unique ID across the cluster.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::{Action, CoreResponse, Env, Event, ReplyId, Status};
use gossip::meta::Meta;
use gossip::policy::merges::event_waits_for_merges;
use gossip::policy::outgoing::{OutFrame, QueueFull};
use gossip::policy::runtime::{self, Runtime, RuntimeError};
use gossip::policy::store;
use gossip::policy::written_keys::{WRITE_BATCH_INTERVAL, WrittenKeys};
use gossip::repair::session::{LoadInput, RepairStep};
use gossip::wire::Frame;
use model::{Entry, Key, NodeId};
use rand::RngExt;
use storage::{FLUSH_DELAY_MAX, Seq, Store};

use crate::disk::MetaFile;
use crate::fault::RoundStep;
use crate::host::{HostId, HostState, Member, OutboundPeer, ScheduledCrash, Waiter};
use crate::world::{SimEvent, World};

/// The time that a healthy disk takes to write the member metadata.
const META_WRITE_MICROS: std::ops::Range<u64> = 200..3_000;
/// The time that a healthy disk takes to flush the store.
const FLUSH_MICROS: std::ops::Range<u64> = 60..1_500;
/// The duration of a merge that runs concurrently with the core.
const MERGE_MICROS: std::ops::Range<u64> = 1..3_000;
/// The time before a repair step reads the store, and the time from then until its result arrives. The core may
/// change the store in between.
const REPAIR_STEP_MICROS: std::ops::Range<u64> = 1..200;
/// The longest time that a metadata write takes on a slow disk.
const META_WRITE_TIME_MAX: Duration = Duration::from_secs(3);
/// The minimum delay of a timer, even if its deadline has already passed.
const TIMER_DELAY_MIN: Duration = Duration::from_micros(20);
/// The maximum length of an event's description in the trace log.
const DESCRIPTION_CHARS_MAX: usize = 300;

/// The `Runtime` that executes the actions of one host's core against the simulated world.
struct HostRuntime<'a> {
    world: &'a mut World,
    id: HostId,
}

impl HostRuntime<'_> {
    fn member(&mut self) -> Option<&mut Member> {
        self.world.hosts.get_mut(&self.id)?.member_mut()
    }
}

impl Runtime for HostRuntime<'_> {
    fn wait_for_merges(&mut self) -> Result<(), RuntimeError> {
        self.world.finish_all_merges(self.id);
        Ok(())
    }

    fn merge(&mut self, op: u64, entries: &[(Key, Entry)], is_awaited: bool) {
        self.world.count_arrivals(self.id, entries, /* is_repair */ false);
        self.world.merge(self.id, entries, |store| store::merge(store, op, entries, is_awaited));
    }

    fn load(&mut self, op: u64, input: LoadInput) -> Result<(), RuntimeError> {
        self.world.start_merge(self.id, op, input);
        Ok(())
    }

    fn run_repair_step(&mut self, step: Box<RepairStep>) -> Result<(), RuntimeError> {
        let Self { world, id } = self;
        let event = SimEvent::RepairStep { host: *id, epoch: world.epoch_of(*id), step };
        world.event_queue.push(world.now + world.repair_step_delay(*id), event);
        Ok(())
    }

    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]) {
        self.world.quarantine(self.id, op, entries);
    }

    fn save_unreplicated(&mut self, op: u64, entries: &[(Key, Entry)], bounds: storage::QuarantineBounds) {
        let mut unreplicated = entries.to_vec();
        for (_, entry) in &mut unreplicated {
            entry.remove_siblings(|sibling| sibling.dot().hlc <= bounds.saved_after);
        }
        self.world.check_quarantined(self.id, &unreplicated);
        self.run_store_step(|_| Some(Event::Stored { op, changed: Vec::new() }));
    }

    fn run_store_step(&mut self, step: impl FnOnce(&Store) -> Option<Event>) {
        self.world.run_store_step(self.id, step);
    }

    fn await_durable(&mut self, op: u64, seq: Seq) {
        self.world.await_durable(self.id, seq, Waiter::Core(op));
    }

    fn save_meta(&mut self, meta: Box<Meta>) -> io::Result<()> {
        self.world
            .persist_meta(self.id, Rc::from(meta))
            .then_some(())
            .ok_or_else(|| io::Error::other("the disk is full"))
    }

    fn send_heartbeat(&mut self, _: NodeId, address: &str, bytes: Bytes) {
        self.world.send_heartbeat(self.id, address, &bytes);
    }

    fn send(&mut self, to: NodeId, frame: &Frame, out_frame: OutFrame) -> Result<(), QueueFull> {
        if let Some(step) = RoundStep::of_frame(frame) {
            self.world.trigger_step_faults(self.id, step);
        }
        self.world.send(self.id, to, frame, out_frame)
    }

    fn set_address(&mut self, peer: NodeId, address: String) {
        let Some(outbound) = self.member().map(|member| member.outbound.entry(peer).or_default()) else {
            return;
        };
        if outbound.address != address {
            outbound.address = address;
            outbound.backoff.reset();
            self.world.expedite_dial(self.id, peer);
        }
    }

    fn disconnect(&mut self, peer: NodeId, permanent: bool) {
        self.world.disconnect(self.id, peer);
        if permanent && let Some(member) = self.member() {
            member.outbound.remove(&peer);
        }
    }

    fn respond_to_join(&mut self, reply: ReplyId, response: Bytes) {
        self.world.forward_join_response(self.id, reply, response);
    }

    fn respond(&mut self, reply: ReplyId, response: CoreResponse) {
        let Self { world, id } = self;
        world.trace.log(world.now, || format!("{id} responds with {response:?}"));
        world.handle_core_response(*id, reply, response);
    }

    fn update_status(&mut self, status: Status) {
        self.world.check_no_false_down(self.id, &status);
        self.world.check_ready_member(self.id, &status);
        if let Some(member) = self.member() {
            member.status = Some(Rc::new(status));
        }
        self.world.notify_upstream_of_status(self.id);
    }

    /// Reports immediately that the node has stopped accepting client writes and that none is in progress.
    /// There is nothing to wait for, because simulated writes are applied instantly. The same batch of
    /// actions also sets the status that rejects new writes.
    fn close_writes(&mut self) {
        let (host, epoch) = (self.id, self.world.epoch_of(self.id));
        self.world
            .event_queue
            .push(self.world.now, SimEvent::CoreEvent { host, epoch, event: Box::new(Event::WritesClosed) });
    }

    fn notify_left(&mut self) {
        self.world.decommission(self.id);
    }
}

impl World {
    /// Delivers an event to the host's core and executes the resulting actions. Does nothing if the host is
    /// down or has not joined a cluster yet.
    pub(crate) fn handle_core_event(&mut self, id: HostId, event: Event) {
        if event_waits_for_merges(&event) {
            self.finish_all_merges(id);
        }
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let wall_clock = host.wall_clock;
        let HostState::Member(member) = &mut host.state else { return };
        let kind = event_kind(&event);
        self.trace.hash_event(now, id, kind, 0);
        self.trace.log(now, || format!("{id} {}", describe_event(&event)));
        let env = Env { now: member.now(now, &wall_clock), store: &member.store, clock: &*member.clock };
        #[cfg(test)]
        let is_session_progress = crate::cases::observe_event(member, &event);
        let actions = member.core.handle(event, env);
        #[cfg(test)]
        crate::cases::observe_actions(member, is_session_progress, &actions);
        self.check_core_resource_usage(id);
        self.collect_attempts(id);
        self.execute_actions(id, actions);
        self.schedule_timer(id);
    }

    pub(crate) fn handle_timer(&mut self, id: HostId) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        match &mut host.state {
            HostState::Down => {}
            HostState::Bootstrap(node) => {
                if node.timer_deadline.is_some_and(|deadline| deadline <= now) {
                    node.timer_deadline = None;
                    self.poll_bootstrap(id);
                }
            }
            HostState::Member(member) => {
                if member.timer_deadline.is_some_and(|deadline| deadline <= now) {
                    member.timer_deadline = None;
                    self.handle_core_event(id, Event::Wake);
                }
            }
        }
    }

    /// Schedules a timer event for the node's next deadline, unless an earlier one is already pending.
    pub(crate) fn schedule_timer(&mut self, id: HostId) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let epoch = host.epoch;
        let (timer, deadline) = match &mut host.state {
            HostState::Down => return,
            HostState::Bootstrap(node) => (
                &mut node.timer_deadline,
                node.bootstrap.next_deadline().map(|deadline| node.started_at + deadline),
            ),
            HostState::Member(member) => (
                &mut member.timer_deadline,
                member.core.next_deadline().map(|deadline| member.started_at + deadline),
            ),
        };
        let Some(deadline) = deadline.map(|deadline| deadline.max(now + TIMER_DELAY_MIN)) else { return };
        if timer.is_none_or(|current| deadline < current || current <= now) {
            *timer = Some(deadline);
            self.event_queue.push(deadline, SimEvent::Timer { host: id, epoch });
        }
    }

    pub(crate) fn execute_actions(&mut self, id: HostId, actions: Vec<Action>) {
        for action in actions {
            if self.hosts.get(&id).is_none_or(|host| host.member().is_none()) || self.crash_if_scheduled(id) {
                return;
            }
            if let Err(error) = runtime::execute(&mut HostRuntime { world: self, id }, action) {
                return self.exit_with_error(id, &error.to_string());
            }
        }
    }

    fn send_heartbeat(&mut self, id: HostId, address: &str, bytes: &Bytes) {
        let Some(to) = self.net.resolve(address) else { return };
        if let Some(monitor) = &mut self.monitor {
            monitor.record_datagram(id, bytes.len());
        }
        self.count_bytes_between_zones(id, to, bytes.len());
        let Some(queue_delay) = self.datagram_queue_delay(id, to) else { return };
        for delay in self.net.datagram_delays(id, to, bytes.len()) {
            self.event_queue
                .push(self.now + queue_delay + delay, SimEvent::Datagram { to, bytes: bytes.clone() });
        }
    }

    /// Counts down to a scheduled crash, which happens after a set number of actions. Returns `true` if the
    /// process has now crashed and must not execute the next action.
    fn crash_if_scheduled(&mut self, id: HostId) -> bool {
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        let Some(ScheduledCrash { surviving_writes: surviving, downtime, .. }) =
            host.scheduled_crash.take_if(|scheduled| scheduled.actions_remaining == 0)
        else {
            if let Some(scheduled) = &mut host.scheduled_crash {
                scheduled.actions_remaining -= 1;
            }
            return false;
        };
        let (power_loss, new_address) = (false, false);
        self.crash(id, surviving, power_loss);
        self.schedule_restart(id, downtime, new_address);
        true
    }

    /// Writes the member metadata to the host's disk. Returns `false` if the disk is full. The write blocks,
    /// so a slow or hung disk pauses the host.
    pub(crate) fn persist_meta(&mut self, id: HostId, meta: Rc<Meta>) -> bool {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        if host.disk.files.borrow().is_full {
            return false;
        }
        if host.disk.slowdown > 1 {
            let micros = host.rng.random_range(META_WRITE_MICROS) * u64::from(host.disk.slowdown);
            let latency = Duration::from_micros(micros).min(META_WRITE_TIME_MAX);
            host.paused_until = host.paused_until.max(now + latency);
        }
        host.paused_until = host.paused_until.max(host.disk.hangs_until);
        let previous = host.stored_meta();
        host.disk.files.borrow_mut().meta = Some(MetaFile::new(Rc::clone(&meta)));
        self.check_meta_update(id, previous.as_deref(), &meta);
        // The horizon is the time up to which expired values are removed.
        self.check_horizon(id, &meta);
        true
    }

    fn repair_step_delay(&self, id: HostId) -> Duration {
        let mut rng = self.rng_source.derive("repair step", [u64::from(id.0), self.now.as_micros() as u64]);
        Duration::from_micros(rng.random_range(REPAIR_STEP_MICROS))
    }

    pub(crate) fn run_repair_step(&mut self, id: HostId, step: RepairStep) {
        let Some(member) = self.hosts.get(&id).and_then(|h| h.member()) else { return };
        let event = Box::new(Event::RepairStepFinished(Box::new(step.run(&member.store))));
        let event = SimEvent::CoreEvent { host: id, epoch: self.epoch_of(id), event };
        self.event_queue.push(self.now + self.repair_step_delay(id), event);
    }

    fn start_merge(&mut self, id: HostId, op: u64, input: LoadInput) {
        let epoch = self.epoch_of(id);
        // A separate generator is used so that the number of merges does not change the host's random disk
        // latencies.
        let mut rng = self.rng_source.derive("merge", [u64::from(id.0), op]);
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        member.pending_merges.insert(rng.random_range(0..=member.pending_merges.len()), (op, input));
        let duration = Duration::from_micros(rng.random_range(MERGE_MICROS));
        self.event_queue
            .push(self.now + duration, SimEvent::MergeCompleted { host: id, epoch, merge_id: op });
    }

    /// Completes a concurrent merge, unless `finish_all_merges` has already done so.
    pub(crate) fn finish_merge(&mut self, id: HostId, op: u64) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let Some(index) = member.pending_merges.iter().position(|(other, _)| *other == op) else { return };
        let (_, input) = member.pending_merges.remove(index);
        self.load(id, op, &input);
    }

    /// Completes all pending merges, in the random order that `start_merge` chose.
    fn finish_all_merges(&mut self, id: HostId) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        for (op, input) in std::mem::take(&mut member.pending_merges) {
            self.load(id, op, &input);
        }
    }

    pub(crate) fn load(&mut self, id: HostId, op: u64, input: &LoadInput) {
        let entries = input.clone().into_entries();
        self.count_arrivals(id, &entries, /* is_repair */ true);
        self.merge(id, &entries, |store| store::load(store, op, input));
    }

    /// Runs `write`, which merges `entries` into the store, and checks its effects.
    fn merge(&mut self, id: HostId, entries: &[(Key, Entry)], write: impl FnOnce(&Store) -> (Event, usize)) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let (event, dot_collisions) = write(&member.store);
        if dot_collisions > 0 {
            self.report_dot_conflict(id);
        }
        self.event_queue.push(now, SimEvent::CoreEvent { host: id, epoch, event: Box::new(event) });
        entries.iter().for_each(|(key, _)| self.check_key(id, key));
        self.check_root(id);
        self.schedule_background_flush(id);
    }

    /// Runs one step of garbage collection or store maintenance, and checks its effects.
    fn run_store_step(&mut self, id: HostId, step: impl FnOnce(&Store) -> Option<Event>) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(member) = self.hosts.get(&id).and_then(|h| h.member()) else { return };
        let event = step(&member.store).unwrap_or(Event::Wake);
        self.check_gc_step(id);
        self.schedule_background_flush(id);
        self.event_queue.push(now, SimEvent::CoreEvent { host: id, epoch, event: Box::new(event) });
    }

    /// Removes quarantined siblings from the store. These are old values that only this node has. The node
    /// saves them to a quarantine file instead of replicating them. The simulator assumes that the file is
    /// already durable.
    fn quarantine(&mut self, id: HostId, op: u64, entries: &[(Key, Entry)]) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let event = store::remove_quarantined(&member.store, op, entries);
        self.check_quarantined(id, entries);
        self.event_queue.push(now, SimEvent::CoreEvent { host: id, epoch, event: Box::new(event) });
        entries.iter().for_each(|(key, _)| self.check_key(id, key));
        self.check_root(id);
        self.schedule_background_flush(id);
    }

    /// Wakes `waiter` once all writes up to `seq` are durable, and requests a flush if necessary.
    pub(crate) fn await_durable(&mut self, id: HostId, seq: Seq, waiter: Waiter) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        if let Some(reason) = member.store.stop_reason() {
            return self.notify_store_stopped(id, &reason);
        }
        if member.is_durable(seq) {
            return self.wake_waiter(id, waiter);
        }
        member.flusher.waiters.push(seq, waiter);
        self.request_flush(id, seq);
    }

    pub(crate) fn notify_store_stopped(&mut self, id: HostId, reason: &str) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let member = self.hosts.get(&id).and_then(|host| host.member());
        self.ledger.nodes_with_store_failure.extend(member.map(|member| member.node));
        let event = Box::new(Event::StoreStopped { reason: reason.to_owned() });
        self.event_queue.push(now, SimEvent::CoreEvent { host: id, epoch, event });
    }

    fn wake_waiter(&mut self, id: HostId, waiter: Waiter) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        match waiter {
            Waiter::Core(op) => {
                let event = Box::new(Event::Durable { op });
                self.event_queue.push(now, SimEvent::CoreEvent { host: id, epoch, event });
            }
            Waiter::DigestResponse(response) => self.send_digest_response(*response),
            Waiter::Change(change) => self.handle_durable_change(id, &change),
            Waiter::Batch(batch) => self.send_batch(id, *batch),
            Waiter::Task(task) => _ = task.send(()),
        }
    }

    /// Queues a written key for the next batch that `deliver_written_keys` passes to the core.
    pub(crate) fn queue_written_key(&mut self, id: HostId, key: Key) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        let was_queue_empty = member.written_keys.push([key]);
        if was_queue_empty {
            let at = now.max(member.last_write_notification + WRITE_BATCH_INTERVAL);
            self.event_queue.push(at, SimEvent::WriteNotification { host: id, epoch });
        }
    }

    /// Passes the next batch of written keys to the core, which spreads them as rumors. `take_keys` selects
    /// the batch: the oldest or the newest keys.
    pub(crate) fn deliver_written_keys(&mut self, id: HostId, take_keys: fn(&mut WrittenKeys) -> Vec<Key>) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        member.last_write_notification = now;
        let keys = take_keys(&mut member.written_keys);
        if !member.written_keys.is_empty() {
            self.event_queue
                .push(now + WRITE_BATCH_INTERVAL, SimEvent::WriteNotification { host: id, epoch });
        }
        self.handle_core_event(id, Event::LocalWrites { keys });
    }

    /// Requests that all writes up to `seq` become durable. Starts a flush unless one is already running.
    pub(crate) fn request_flush(&mut self, id: HostId, seq: Seq) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let slowdown = host.disk.slowdown.max(1);
        let micros = host.rng.random_range(FLUSH_MICROS) * u64::from(slowdown);
        let Some(member) = host.member_mut() else { return };
        let flusher = &mut member.flusher;
        flusher.requested_seq = flusher.requested_seq.max(seq);
        if flusher.in_progress.is_none()
            && flusher.requested_seq > flusher.durable_seq
            && member.store.stop_reason().is_none()
        {
            member.flusher.in_progress = Some((member.store.last_seq(), member.engine.unflushed_count()));
            self.event_queue
                .push(now + Duration::from_micros(micros), SimEvent::FlushCompleted { host: id, epoch });
        }
    }

    fn schedule_background_flush(&mut self, id: HostId) {
        let (now, epoch) = (self.now, self.epoch_of(id));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        if !std::mem::replace(&mut member.flusher.background_flush_scheduled, true) {
            self.event_queue.push(now + FLUSH_DELAY_MAX, SimEvent::BackgroundFlush { host: id, epoch });
        }
    }

    pub(crate) fn handle_background_flush(&mut self, id: HostId) {
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        member.flusher.background_flush_scheduled = false;
        let written_seq = member.store.last_seq();
        self.request_flush(id, written_seq);
    }

    /// Completes the running flush, or fails it if a flush failure was injected.
    pub(crate) fn handle_flush_completed(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let should_fail = std::mem::take(&mut host.disk.fail_next_flush);
        let Some(member) = host.member_mut() else { return };
        let Some((flushed_seq, write_count)) = member.flusher.in_progress.take() else { return };
        if should_fail {
            member.engine.fail_next_flush();
            let reason = match member.store.flush() {
                Err(error) => error.to_string(),
                // There was nothing to flush, so the injected failure had no effect.
                Ok(_) => return,
            };
            return self.handle_disk_failure(id, &reason);
        }
        member.engine.flush_oldest_writes(write_count);
        member.flusher.durable_seq = flushed_seq;
        let (ready, requested_seq) =
            (member.flusher.waiters.release(Some(flushed_seq)), member.flusher.requested_seq);
        self.trace.hash_event(self.now, id, "flushed", flushed_seq.0);
        self.record_flush(id);
        ready.for_each(|waiter| self.wake_waiter(id, waiter));
        // Send the frames that were waiting for this flush.
        self.drain_all_queues(id);
        self.notify_fleet_of_flush(id);
        self.request_flush(id, requested_seq);
    }

    /// Handles a store that has stopped after a disk error. Drops all waiters and notifies the core. Also
    /// disconnects each peer whose queued frames wait for a flush, because that flush will never happen.
    pub(crate) fn handle_disk_failure(&mut self, id: HostId, reason: &str) {
        self.trace.log(self.now, || format!("{id} store stopped: {reason}"));
        let Some(member) = self.hosts.get_mut(&id).and_then(|h| h.member_mut()) else { return };
        drop(member.flusher.waiters.release(None));
        let durable_seq = member.flusher.durable_seq;
        let is_stuck = |outbound: &OutboundPeer| {
            outbound.queue.max_required_seq().is_some_and(|required_seq| required_seq > durable_seq)
        };
        let peers: Vec<_> = member
            .outbound
            .iter()
            .filter(|(_, outbound)| is_stuck(outbound))
            .map(|(peer, _)| *peer)
            .collect();
        self.notify_store_stopped(id, reason);
        peers.into_iter().for_each(|peer| self.disconnect(id, peer));
    }
}

/// Returns the event's label for the trace hash, which is a fingerprint of a simulation run. Changing a label
/// changes the hash of every run that contains the event.
fn event_kind(event: &Event) -> &'static str {
    match event {
        Event::Wake => "wake",
        Event::Heartbeat { .. } => "heartbeat",
        Event::Frame { .. } => "frame",
        Event::PartialFrame { .. } => "partial frame",
        Event::Connected { .. } => "connected",
        Event::Disconnected { .. } => "disconnected",
        Event::LocalWrites { .. } => "local writes",
        Event::Stored { .. } => "stored",
        Event::RepairStepFinished(_) => "repair step finished",
        Event::GcAdvanced { .. } => "gc advanced",
        Event::Purged { .. } => "purged",
        Event::Durable { .. } => "durable",
        Event::StoreStopped { .. } => "store stopped",
        Event::JoinRequest { .. } => "join request",
        Event::SeedMembership { .. } => "seed membership",
        Event::ForegroundLoad(_) => "foreground load",
        Event::HasFollowers(_) => "has followers",
        Event::RepairRequest { .. } => "repair request",
        Event::LeaveRequest { .. } => "leave request",
        Event::EvictRequest { .. } => "evict request",
        Event::QuorumRead(_) => "quorum read",
        Event::QuorumBatch(_) => "quorum batch",
        Event::Decide(_) => "decide",
        Event::RangeQuery(_) => "range query",
        Event::Cancel { .. } => "cancel",
        Event::WritesClosed => "writes closed",
        Event::Stop => "stop",
    }
}

fn describe_event(event: &Event) -> String {
    let mut text = format!("{event:?}");
    if let Some((offset, _)) = text.char_indices().nth(DESCRIPTION_CHARS_MAX) {
        text.truncate(offset);
    }
    text
}
