//! The event loop of the protocol thread. It passes events to the protocol state machine (`Core`) one at a
//! time and executes the resulting actions in order. The reads and writes of repairs run concurrently, on
//! other threads (see `repair_pool`).
//!
//! The protocol has a dedicated thread because `Core` reads and merges single keys for rumors and quorum
//! requests, which may block on the disk. Client requests are served in the meantime.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use follow::FleetSummary;
use gossip::core::{Action, Core, CoreResponse, Env, Event, ReplyId, ServingState, Status};
use gossip::meta::Meta;
use gossip::policy::merges::event_waits_for_merges;
use gossip::policy::outgoing::QueueFull;
use gossip::policy::runtime::{self, Runtime, RuntimeError};
use gossip::policy::store;
use gossip::policy::written_keys::WRITE_BATCH_INTERVAL;
use gossip::repair::session::{LoadInput, RepairStep};
use gossip::wire::{self, Frame};
use model::{Entry, Key, NodeId, WriterId};
use storage::{Seq, Store, StoreError};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use transport::{Direction, Inbox, JoinReply, OutFrame, RefusalCode, SendError, Transport, TransportEvent};

use super::join_screen::{JoinScreen, ScreenedJoin};
use super::repair_pool::{RepairPool, log_dot_collisions};
use crate::host::clock::wall_ms;
use crate::host::disk::files::NodeFiles;
use crate::host::disk::watchdog::{DiskOperation, OperationTracker};
use crate::host::tasks;
use crate::host::traces::ReplicaSpans;
use crate::member::history::RollbackDetector;
use crate::member::state::latency::LoadSampler;
use crate::member::state::{ActiveMember, NodeState};
use crate::member::telemetry::connectivity::ConnectivityLogger;

/// Connects the protocol state machine to the transport, the store and the request handlers.
pub struct ProtocolDriver {
    pub core: Core,
    pub member: Arc<ActiveMember>,
    pub node_state: Arc<NodeState>,
    pub transport: Transport,
    pub files: Arc<NodeFiles>,
    /// Publishes the status that operators see.
    pub status: watch::Sender<Status>,
    /// Tells the local replica whether it may serve clients that watch keys for changes.
    pub serving: watch::Sender<bool>,
    /// The reply channels of join requests that are waiting for a response.
    pub join_replies: BTreeMap<ReplyId, JoinReply>,
    /// Runs the tasks that open sockets, which the protocol thread's runtime cannot do.
    pub io_runtime: tokio::runtime::Handle,
    /// The open tracing spans for quorum requests from peers. Each span is part of the trace of a client
    /// request that the peer coordinates.
    pub replica_spans: ReplicaSpans,
    pub rollback_detector: RollbackDetector,
    /// Whether the node was caught up according to the metadata that it saved last.
    pub was_caught_up: bool,
    /// True once this node has left its cluster.
    pub has_left: bool,
}

/// The result of a protocol thread that exited without an error.
pub struct ProtocolOutput {
    /// The transport's inbox. It is returned so that the node can reuse it if it starts the protocol again.
    pub inbox: Inbox,
    pub has_left: bool,
}

/// The state for work that finishes asynchronously, such as merges and flushes. `completion_tx` carries the
/// completion events back to `Core`.
struct BackgroundWork {
    repair_pool: RepairPool,
    completion_tx: mpsc::UnboundedSender<Event>,
    /// Reports each step of the protocol to the watchdog, which measures how long the step takes. A step
    /// blocks only on the disk, so a step that hangs indicates a hung disk.
    tracker: OperationTracker,
    /// The store's sequence number after the last step.
    last_seq: Seq,
}

impl ProtocolDriver {
    /// Runs the event loop until `stop` is cancelled or this node has left its cluster, then tells the peers
    /// that this node is stopping.
    ///
    /// # Errors
    /// Returns an error if the member's metadata cannot be saved, the transport has stopped, or a worker
    /// thread has panicked. The node must then exit.
    pub async fn run(
        mut self,
        initial_actions: Vec<Action>,
        mut inbox: Inbox,
        mut events: mpsc::Receiver<Event>,
        stop: CancellationToken,
    ) -> Result<ProtocolOutput, String> {
        let (completion_tx, mut completion_rx) = mpsc::unbounded_channel();
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        let repair_pool = RepairPool::start(
            &self.member.replica.store,
            &completion_tx,
            &self.node_state.watchdog,
            cpu_count,
        )
        .map_err(|error| format!("cannot start the repair threads: {error}"))?;
        let mut background = BackgroundWork {
            repair_pool,
            completion_tx,
            tracker: self.node_state.watchdog.tracker(DiskOperation::ProtocolStep),
            last_seq: Seq::default(),
        };
        background.tracker.clone().track(|| self.execute(initial_actions, &mut background))?;
        let mut load_sampler = LoadSampler::new(Instant::now().into());
        let (member, node_state) = (Arc::clone(&self.member), Arc::clone(&self.node_state));
        let mut next_key_batch_at = Instant::now();
        let mut connectivity_logger = ConnectivityLogger::default();
        let mut join_screen = JoinScreen::new(self.io_runtime.clone(), self.transport.clone());
        while !self.has_left {
            let deadline =
                self.core.next_deadline().map(|wake_at| self.member.monotonic_clock.to_instant(wake_at));
            // `select!` picks a ready branch at random, so no event source can starve another.
            let event = tokio::select! {
                () = stop.cancelled() => break,
                Some(event) = completion_rx.recv() => event,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Event::Wake,
                Some(event) = events.recv() => event,
                requests = member.decisions.take() => Event::Decide(requests),
                keys = next_written_keys(&member, next_key_batch_at) => {
                    next_key_batch_at = Instant::now() + WRITE_BATCH_INTERVAL;
                    Event::LocalWrites { keys }
                }
                () = sleep_until(load_sampler.window_end(self.core.is_repairing()).into()) => {
                    connectivity_logger.poll(&self.node_state);
                    Event::ForegroundLoad(load_sampler.finish_window(&self.node_state.latency, Instant::now().into()))
                }
                () = node_state.damage.loss.changed.notified() => {
                    self.update_serving(&member.status.borrow().serving);
                    continue;
                }
                Some(ScreenedJoin { request, reply, is_address_verified }) = join_screen.next() => {
                    if reply.is_abandoned() {
                        continue;
                    }
                    let reply_id = member.pending_requests.next_id();
                    self.join_replies.insert(reply_id, reply);
                    Event::JoinRequest { reply: reply_id, request, is_address_verified }
                }
                message = inbox.recv() => match self.handle_transport_event(message.ok_or("the transport stopped")?, &mut join_screen) {
                    Some(event) => event,
                    None => continue,
                },
            };
            // A join request is abandoned if its sender no longer waits for the response. Checking after each
            // event is frequent enough, because `Core` sets a short timer while a join request is pending.
            let abandoned = self.join_replies.iter().filter(|(_, join_reply)| join_reply.is_abandoned());
            for reply_id in abandoned.map(|(reply_id, _)| *reply_id).collect::<Vec<_>>() {
                self.join_replies.remove(&reply_id);
                self.handle(Event::Cancel { reply: reply_id }, &mut background)?;
            }
            self.handle(event, &mut background)?;
        }
        self.handle(Event::LocalWrites { keys: member.written_keys.take_final_batch() }, &mut background)?;
        self.handle(Event::Stop, &mut background)?;
        Ok(ProtocolOutput { inbox, has_left: self.has_left })
    }

    fn handle(&mut self, event: Event, background: &mut BackgroundWork) -> Result<(), String> {
        background.tracker.clone().track(|| {
            if event_waits_for_merges(&event) {
                background.repair_pool.wait_for_loads().map_err(|error| error.to_string())?;
            }
            let env = Env {
                now: self.member.monotonic_clock.now(),
                store: &self.member.replica.store,
                clock: &*self.member.clock,
            };
            self.node_state.protocol_events.fetch_add(1, Ordering::Relaxed);
            let actions = self.core.handle(event, env);
            self.rollback_detector.poll(self.core.meta(), &self.node_state.changes);
            let seq = self.member.replica.store.last_assigned_seq();
            if std::mem::replace(&mut background.last_seq, seq) != seq {
                self.node_state.supervisor.disk_space.record_store_change();
            }
            self.execute(actions, background)
        })
    }

    fn execute(&mut self, actions: Vec<Action>, background: &mut BackgroundWork) -> Result<(), String> {
        let mut node_runtime = NodeRuntime { driver: self, background };
        let result = actions.into_iter().try_for_each(|action| runtime::execute(&mut node_runtime, action));
        result.map_err(|error| error.to_string())
    }

    /// Lets watches start, or ends them. Any other loss is found before the incarnation has served a client.
    fn update_serving(&self, state: &ServingState) {
        let is_serving = matches!(state, ServingState::Ready | ServingState::Leaving)
            && !self.node_state.damage.loss.is_second_cluster();
        self.serving.send_if_modified(|serving| std::mem::replace(serving, is_serving) != is_serving);
    }

    fn handle_frame(&mut self, peer: NodeId, incarnation: WriterId, bytes: &[u8]) -> Option<Event> {
        let frame = wire::decode(bytes)
            .inspect_err(|error| self.transport.report_bad_frame(peer, &error.to_string()))
            .ok()?;
        if self.core.meta().membership.contains(peer) {
            self.handle_service_frame(peer, &frame);
        }
        if let Some(tracer) = &self.node_state.tracer {
            self.replica_spans.handle_request(peer, &frame, tracer);
        }
        // `Core` gets every frame, because it closes the connections that carry none.
        Some(Event::Frame { from: peer, incarnation, frame })
    }

    /// Handles the frames of a member whose contents `Core` does not interpret.
    fn handle_service_frame(&self, peer: NodeId, frame: &Frame) {
        let NodeState { fleet, changes, .. } = &*self.node_state;
        match frame {
            Frame::Roster(message) => {
                if let Some(roster) = fleet.roster.get() {
                    roster.receive(peer, message.clone());
                }
            }
            Frame::History(message) => {
                changes.exchange.handle_message(peer, message.clone());
            }
            Frame::FleetSummary(bytes) => match FleetSummary::decode(bytes) {
                Ok(summary) => fleet.record_peer_summary(peer, summary),
                Err(error) => self.transport.report_bad_frame(peer, &error.to_string()),
            },
            _ => {}
        }
    }

    /// Converts a message from the transport into an event for `Core`, if it needs one.
    fn handle_transport_event(
        &mut self,
        transport_event: TransportEvent,
        join_screen: &mut JoinScreen,
    ) -> Option<Event> {
        match transport_event {
            TransportEvent::Accepted { peer, incarnation, contact, capabilities, .. } => {
                Some(Event::Connected { peer, incarnation, address: Some(contact.gossip), capabilities })
            }
            TransportEvent::Dialed { peer, incarnation, capabilities } => {
                self.member.peer_refusals.clear_refusal(peer);
                Some(Event::Connected { peer, incarnation, address: None, capabilities })
            }
            TransportEvent::Frame { peer, incarnation, bytes } => {
                self.handle_frame(peer, incarnation, &bytes)
            }
            TransportEvent::PartialFrame { peer, bytes } => Some(Event::PartialFrame { peer, bytes }),
            TransportEvent::Disconnected { peer, direction, reason, .. } => {
                tracing::debug!(%peer, ?direction, %reason, "connection ended");
                if direction == Direction::Inbound {
                    self.node_state.fleet.forget_peer_summary(peer);
                }
                Some(Event::Disconnected { peer, is_outbound: direction == Direction::Outbound })
            }
            TransportEvent::Refused { peer, refusal } => {
                tracing::debug!(%peer, ?refusal, "connection refused");
                self.member.peer_refusals.record_refusal(peer, &refusal);
                // The peer is connected to another process with this node's ID, so this process may have to
                // exit.
                if refusal.code == RefusalCode::DuplicateNode
                    && self.transport.should_yield_to_duplicate(peer)
                {
                    self.member.peer_refusals.record_duplicate(peer);
                }
                None
            }
            TransportEvent::JoinRequest { reply, .. } if reply.is_abandoned() => None,
            TransportEvent::JoinRequest { request, reply, .. } => {
                join_screen.push(request, reply, self.node_state.damage.loss.exists());
                None
            }
            TransportEvent::Datagram { bytes, .. } => Some(Event::Heartbeat { bytes }),
        }
    }
}

/// Executes the actions of `Core` using real threads, sockets and files. An `op` parameter is the ID by which
/// `Core` matches a completion event to its action.
struct NodeRuntime<'a> {
    driver: &'a mut ProtocolDriver,
    background: &'a mut BackgroundWork,
}

impl Runtime for NodeRuntime<'_> {
    fn wait_for_merges(&mut self) -> Result<(), RuntimeError> {
        self.background.repair_pool.wait_for_loads()
    }

    fn merge(&mut self, op: u64, entries: &[(Key, Entry)], is_awaited: bool) {
        self.run_store_step(|store| Some(log_dot_collisions(store::merge(store, op, entries, is_awaited))));
    }

    fn load(&mut self, op: u64, input: LoadInput) -> Result<(), RuntimeError> {
        self.background.repair_pool.load(op, input)
    }

    fn run_repair_step(&mut self, step: Box<RepairStep>) -> Result<(), RuntimeError> {
        self.background.repair_pool.run_step(step)
    }

    /// Moves entries from the store to the quarantine file, where an operator can inspect them. They are
    /// removed from the store only once the file is durable.
    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]) {
        let ProtocolDriver { member, files, .. } = &self.driver;
        let event = match files.append_to_quarantine(
            member.replica.cluster,
            member.monotonic_clock.now().wall_ms,
            None,
            entries,
        ) {
            Ok(()) => store::remove_quarantined(&member.replica.store, op, entries),
            Err(error) => Event::StoreStopped { reason: error.to_string() },
        };
        let _ = self.background.completion_tx.send(event);
    }

    fn save_unreplicated(&mut self, op: u64, entries: &[(Key, Entry)], bounds: storage::QuarantineBounds) {
        let ProtocolDriver { member, files, .. } = &self.driver;
        let now_ms = member.monotonic_clock.now().wall_ms;
        let event = match files.append_to_quarantine(member.replica.cluster, now_ms, Some(bounds), entries) {
            Ok(()) => Event::Stored { op, changed: Vec::new() },
            Err(error) => Event::StoreStopped { reason: error.to_string() },
        };
        let _ = self.background.completion_tx.send(event);
    }

    fn run_store_step(&mut self, step: impl FnOnce(&Store) -> Option<Event>) {
        if let Some(event) = step(&self.driver.member.replica.store) {
            let _ = self.background.completion_tx.send(event);
        }
    }

    /// Returns immediately, and sends `Event::Durable` once the store is durable up to `seq`.
    fn await_durable(&mut self, op: u64, seq: Seq) {
        let completion_tx = self.background.completion_tx.clone();
        let on_durable = move |result: Result<(), StoreError>| {
            let event = match result {
                Ok(()) => Event::Durable { op },
                Err(error) => Event::StoreStopped { reason: error.to_string() },
            };
            let _ = completion_tx.send(event);
        };
        self.driver.member.replica.flusher.on_durable(seq, Box::new(on_durable));
    }

    fn save_meta(&mut self, meta: Box<Meta>) -> io::Result<()> {
        // If a crash came between these two writes in the other order, the next start would take the loss for healed.
        let has_caught_up =
            !std::mem::replace(&mut self.driver.was_caught_up, meta.caught_up) && meta.caught_up;
        if has_caught_up && self.driver.core.has_recovered_from_all_behind() {
            // A member that had just joined or was restored now has the same incomplete data as the others.
            let ProtocolDriver { node_state, member, files, .. } = &*self.driver;
            let loss = &node_state.damage.loss;
            loss.record(files, (meta.cluster, meta.node)).map_err(io::Error::other)?;
            loss.settle(member, /* had_complete_peer */ false);
        }
        self.driver.files.save_meta(&meta).map_err(io::Error::other)
    }

    fn send_heartbeat(&mut self, to: NodeId, address: &str, bytes: Bytes) {
        self.driver.transport.send_datagram(to, address, bytes);
    }

    fn send(&mut self, to: NodeId, frame: &Frame, out_frame: OutFrame) -> Result<(), QueueFull> {
        let ProtocolDriver { node_state, replica_spans, member, transport, .. } = &mut self.driver;
        if let Some(tracer) = &node_state.tracer
            && let Some(replica_span) = replica_spans.take_for_response(to, frame)
        {
            tracer.record_when_durable(replica_span, &member.replica.flusher, out_frame.required_seq);
        }
        // A frame for a peer without an address is dropped silently. A frame of invalid length can never be
        // queued, so it is treated like a frame that finds the queue full.
        match transport.try_send(to, out_frame) {
            Ok(()) | Err(SendError::NoAddress | SendError::ShuttingDown) => Ok(()),
            Err(SendError::QueueFull | SendError::InvalidLength) => Err(QueueFull),
        }
    }

    fn set_address(&mut self, peer: NodeId, address: String) {
        self.driver.transport.set_peer_address(peer, &address);
    }

    fn disconnect(&mut self, peer: NodeId, permanent: bool) {
        let transport = &self.driver.transport;
        if permanent { transport.remove_peer(peer) } else { transport.close(peer) }
    }

    fn respond_to_join(&mut self, reply: ReplyId, response: Bytes) {
        if let Some(reply) = self.driver.join_replies.remove(&reply) {
            reply.send(response);
        }
    }

    fn respond(&mut self, reply_id: ReplyId, response: CoreResponse) {
        self.driver.member.pending_requests.complete(reply_id, response);
    }

    fn update_status(&mut self, status: Status) {
        // Update `serving` before `status`. A client's request to watch keys checks both. In the other order,
        // the request could pass the check of `status` and then be rejected because `serving` is still false.
        self.driver.update_serving(&status.serving);
        self.driver.member.was_leaving.fetch_or(status.leaving.is_some(), Ordering::SeqCst);
        self.driver.node_state.history.record_status(&status, wall_ms());
        self.driver.status.send_replace(status);
    }

    /// Rejects new client writes with 503, and sends `Event::WritesClosed` once the in-flight writes have
    /// finished.
    fn close_writes(&mut self) {
        let (member, completion_tx) =
            (Arc::clone(&self.driver.member), self.background.completion_tx.clone());
        tasks::spawn(async move {
            member.write_gate.close().await;
            let _ = completion_tx.send(Event::WritesClosed);
        });
    }

    fn notify_left(&mut self) {
        self.driver.has_left = true;
    }
}

/// Returns the next batch of keys written by clients, no earlier than `not_before`.
async fn next_written_keys(member: &ActiveMember, not_before: Instant) -> Vec<Key> {
    // A timer would round a deadline that has just passed up to the next millisecond.
    if Instant::now() < not_before {
        sleep_until(not_before).await;
    }
    member.written_keys.next_batch().await
}
