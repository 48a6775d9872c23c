//! The protocol's thread: hands events to the core, one at a time, and does what it returns, in order. Only a session's merges overlap.
//!
//! A thread of its own, since the core reads the store and merges into it, which may wait for a disk:
//! clients' requests go on meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use gossip::core::{Action, Core, CoreResponse, Env, Event, ReplyId, Status};
use gossip::driver::merges::event_waits_for_merges;
use gossip::driver::outgoing::QueueFull;
use gossip::driver::runtime::{self, Runtime};
use gossip::driver::store;
use gossip::driver::written_keys::WRITE_BATCH_INTERVAL;
use gossip::meta::Meta;
use gossip::wire::Frame;
use model::{Entry, Key, NodeId};
use storage::{Seq, Store, StoreError};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use transport::{
    Direction, Inbox, JoinReply, OutFrame, RefusalCode, SendError, Transport, TransportEvent,
    WIRE_VERSION_MEMBER_GC,
};

use super::arrivals::{Arrival, Arrivals};
use super::files::NodeFiles;
use super::member::{ActiveMember, NodeState};
use super::merges::Merges;
use super::requests::WINDOW;
use super::traces::Questions;
use super::unmet::Told;
use super::watchdog::{Operation, Tracker};

/// The protocol of a running member.
pub struct Protocol {
    /// The state machine.
    pub core: Core,
    /// The member it belongs to.
    pub member: Arc<ActiveMember>,
    /// The node.
    pub node_state: Arc<NodeState>,
    /// Moves frames.
    pub transport: Transport,
    /// Keeps the durable record.
    pub files: Arc<NodeFiles>,
    /// Where people's view goes.
    pub status: watch::Sender<Status>,
    /// Requests to join that wait for an answer.
    pub replies: BTreeMap<ReplyId, JoinReply>,
    /// Members' questions whose clients are traced.
    pub traced: Questions,
    /// Whether this node has left its cluster.
    pub left: bool,
}

/// What remains of a protocol that has ended.
pub struct Back {
    /// What the transport brings.
    pub inbox: Inbox,
    /// Whether this node has left its cluster.
    pub left: bool,
}

/// What goes on beside the protocol, and how the core hears what came of it.
struct Work {
    merges: Merges,
    tell: mpsc::UnboundedSender<Event>,
    /// A turn of the protocol blocks on nothing but the disk.
    turn: Tracker,
}

impl Protocol {
    /// Runs until `stop`, or until this node has left its cluster; then says goodbye. Gives the inbox back.
    ///
    /// # Errors
    /// The durable record cannot be written: the node must not go on.
    pub async fn run(
        mut self,
        first: Vec<Action>,
        inbox: Inbox,
        mut events: mpsc::Receiver<Event>,
        stop: CancellationToken,
    ) -> Result<Back, String> {
        let (tell, mut told) = mpsc::unbounded_channel();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let merges = Merges::start(Arc::clone(&self.member.store), tell.clone(), cores);
        let mut work = Work { merges, tell, turn: self.node_state.watchdog.operation(Operation::Protocol) };
        work.turn.clone().track(|| self.act(first, &mut work))?;
        let mut window_ends = Instant::now() + WINDOW;
        let member = Arc::clone(&self.member);
        let mut news_from = Instant::now();
        let mut arrivals = Arrivals::new(inbox);
        let mut told_unmet = Told::default();
        while !self.left {
            let wake = self.core.next_deadline().map(|at| self.member.line.instant(at));
            // None of the sources may starve another: one that is ready is taken at random.
            let event = tokio::select! {
                () = stop.cancelled() => break,
                Some(event) = told.recv() => event,
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => Event::Wake,
                Some(event) = events.recv() => event,
                keys = news(&member, news_from) => {
                    news_from = Instant::now() + WRITE_BATCH_INTERVAL;
                    Event::LocalWrites { keys }
                }
                () = sleep_until(window_ends) => {
                    told_unmet.look(&self.node_state);
                    let window = self.node_state.requests.take();
                    // Without clients and repair there is nothing to be quick about.
                    let quick = window.requests > 0 || self.core.is_repairing();
                    window_ends = Instant::now() + if quick { WINDOW } else { 4 * WINDOW };
                    Event::ForegroundLoad(window)
                }
                arrival = arrivals.next() => match self.translate(arrival?) {
                    Some(event) => event,
                    None => continue,
                },
            };
            // Where a request to join waits the core wakes soon.
            let gone = self.replies.iter().filter(|(_, waiting)| waiting.is_abandoned());
            for reply in gone.map(|(reply, _)| *reply).collect::<Vec<_>>() {
                self.replies.remove(&reply);
                self.handle(Event::Cancel { reply }, &mut work)?;
            }
            self.handle(event, &mut work)?;
        }
        self.handle(Event::LocalWrites { keys: member.news.last() }, &mut work)?;
        self.handle(Event::Stop, &mut work)?;
        Ok(Back { inbox: arrivals.into_inbox(), left: self.left })
    }

    fn handle(&mut self, event: Event, work: &mut Work) -> Result<(), String> {
        work.turn.clone().track(|| {
            if event_waits_for_merges(&event) {
                work.merges.wait()?;
            }
            let env =
                Env { now: self.member.line.now(), store: &self.member.store, clock: &*self.member.clock };
            let actions = self.core.handle(event, env);
            self.act(actions, work)
        })
    }

    fn act(&mut self, actions: Vec<Action>, work: &mut Work) -> Result<(), String> {
        let mut machine = Machine { protocol: self, work };
        actions.into_iter().try_for_each(|action| runtime::execute(&mut machine, action))
    }

    /// What the transport tells, in the core's terms.
    fn translate(&mut self, arrival: Arrival) -> Option<Event> {
        match arrival {
            Arrival::Frame { peer, incarnation, frame: Ok(frame) } => {
                if let Some(traces) = &self.node_state.traces {
                    self.traced.came(peer, &frame, traces);
                }
                Some(Event::Frame { from: peer, incarnation, frame })
            }
            Arrival::Frame { peer, frame: Err(error), .. } => {
                self.transport.report_bad_frame(peer, &error.to_string());
                None
            }
            Arrival::Other(incoming) => self.translate_other(incoming),
        }
    }

    fn translate_other(&mut self, incoming: TransportEvent) -> Option<Event> {
        match incoming {
            TransportEvent::Accepted { peer, incarnation, contact, wire_version: wire, .. } => {
                let forgets = wire >= WIRE_VERSION_MEMBER_GC;
                Some(Event::Connected {
                    peer,
                    incarnation,
                    address: Some(contact.gossip),
                    supports_gc: forgets,
                })
            }
            TransportEvent::Dialed { peer, incarnation, wire_version: wire, .. } => {
                self.member.refusals.taken(peer);
                Some(Event::Connected {
                    peer,
                    incarnation,
                    address: None,
                    supports_gc: wire >= WIRE_VERSION_MEMBER_GC,
                })
            }
            // It comes as an arrival of its own.
            TransportEvent::Frame { .. } => None,
            TransportEvent::PartialFrame { peer, bytes } => Some(Event::PartialFrame { peer, bytes }),
            TransportEvent::Disconnected { peer, direction: way, reason: why, .. } => {
                tracing::debug!(%peer, ?way, %why, "connection ended");
                Some(Event::Disconnected { peer, dialed: way == Direction::Outbound })
            }
            TransportEvent::Refused { peer, refusal } => {
                tracing::debug!(%peer, ?refusal, "connection refused");
                self.member.refusals.refused(peer, &refusal);
                if refusal.code == RefusalCode::DuplicateNode
                    && self.transport.should_yield_to_duplicate(peer)
                {
                    self.member.refusals.as_copy(peer);
                }
                None
            }
            TransportEvent::JoinRequest { reply, .. } if reply.is_abandoned() => None,
            TransportEvent::JoinRequest { request, reply, .. } => {
                let id = self.member.replies.number();
                self.replies.insert(id, reply);
                Some(Event::JoinRequest { reply: id, request })
            }
            TransportEvent::Datagram { bytes, .. } => Some(Event::Heartbeat { bytes }),
        }
    }
}

/// The threads, sockets and files on which a protocol's actions are done.
struct Machine<'a> {
    protocol: &'a mut Protocol,
    work: &'a mut Work,
}

impl Runtime for Machine<'_> {
    fn wait_for_merges(&mut self) -> Result<(), String> {
        self.work.merges.wait()
    }

    fn merge(&mut self, op: u64, entries: Vec<(Key, Entry)>, concurrent: bool) -> Result<(), String> {
        self.work.merges.merge(op, entries, concurrent)
    }

    /// Into the file first, durably.
    fn quarantine(&mut self, op: u64, entries: &[(Key, Entry)]) {
        let Protocol { member, files, .. } = &self.protocol;
        let event = match files.quarantine(member.cluster, member.line.now().wall_ms, entries) {
            Ok(()) => store::remove_quarantined(&member.store, op, entries),
            Err(error) => Event::StoreStopped { reason: error.to_string() },
        };
        let _ = self.work.tell.send(event);
    }

    fn run_store_step(&mut self, step: impl FnOnce(&Store) -> Option<Event>) {
        if let Some(event) = step(&self.protocol.member.store) {
            let _ = self.work.tell.send(event);
        }
    }

    fn await_durable(&mut self, op: u64, seq: Seq) {
        let tell = self.work.tell.clone();
        let then = move |durable: Result<(), StoreError>| {
            let event = match durable {
                Ok(()) => Event::Durable { op },
                Err(error) => Event::StoreStopped { reason: error.to_string() },
            };
            let _ = tell.send(event);
        };
        self.protocol.member.flusher.on_durable(seq, Box::new(then));
    }

    fn save(&mut self, meta: Box<Meta>) -> Result<(), String> {
        self.protocol.files.save_meta(&meta).map_err(|error| error.to_string())
    }

    fn send_heartbeat(&mut self, to: NodeId, address: &str, bytes: Bytes) {
        self.protocol.transport.send_datagram(to, address, bytes);
    }

    fn send(&mut self, to: NodeId, frame: &Frame, out: OutFrame) -> Result<(), QueueFull> {
        let Protocol { node_state, traced, member, transport, .. } = &mut self.protocol;
        if let Some(traces) = &node_state.traces
            && let Some(question) = traced.answered(to, frame)
        {
            traces.answered(question, &member.flusher, out.after);
        }
        match transport.try_send(to, out) {
            Ok(()) | Err(SendError::NoAddress | SendError::ShuttingDown) => Ok(()),
            Err(SendError::QueueFull | SendError::InvalidLength) => Err(QueueFull),
        }
    }

    fn set_address(&mut self, peer: NodeId, address: String) {
        self.protocol.transport.set_contact(peer, &address);
    }

    fn disconnect(&mut self, peer: NodeId, forget: bool) {
        let transport = &self.protocol.transport;
        if forget { transport.remove_peer(peer) } else { transport.close(peer) }
    }

    fn respond_to_join(&mut self, reply: ReplyId, answer: Bytes) {
        if let Some(reply) = self.protocol.replies.remove(&reply) {
            reply.send(answer);
        }
    }

    fn respond(&mut self, reply: ReplyId, answer: CoreResponse) {
        self.protocol.member.replies.answer(reply, answer);
    }

    fn update_status(&mut self, status: Status) {
        self.protocol.status.send_replace(status);
    }

    /// What clients write now is answered 503; those that came before are waited for.
    fn close_writes(&mut self) {
        let (member, tell) = (Arc::clone(&self.protocol.member), self.work.tell.clone());
        tokio::spawn(async move {
            member.writes.close().await;
            let _ = tell.send(Event::WritesClosed);
        });
    }

    fn notify_left(&mut self) {
        self.protocol.left = true;
    }
}

/// What clients have written, from an instant on.
async fn news(member: &ActiveMember, from: Instant) -> Vec<Key> {
    sleep_until(from).await;
    member.news.fetch().await
}
