//! Benchmarks a complete anti-entropy session between two in-memory stores of 20,000 keys. Both sides run on
//! one thread, and every frame is encoded and decoded. The core's membership check and throttling are not
//! included.
#![allow(missing_docs, clippy::unwrap_used)]

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use gossip::clock::Now;
use gossip::membership::MembershipVersion;
use gossip::repair::session::{
    RepairBudget, Session, SessionAction, SessionEnv, SessionFrame, SessionId, SessionOutcome, SessionParams,
    StabilityInfo, TransferOptions,
};
use gossip::wire::{self, Frame};
use mangrove_benches::{fill, key, open_store, overwrite, value};
use model::NodeId;
use storage::{MemoryEngine, Store};

const KEYS: u64 = 20_000;
const VALUE_BYTES: usize = 128;
const NOW: Now = Now { mono: Duration::ZERO, wall_ms: 0 };
const SESSION_ID: SessionId = SessionId { initiator: NodeId(1), number: 1 };

/// The total traffic in both directions.
#[derive(Clone, Copy, Debug, Default)]
struct Traffic {
    frames: usize,
    bytes: usize,
}

struct SessionDriver<'a> {
    store: &'a Store,
    peer: NodeId,
    session: Option<Session>,
    is_identical: bool,
}

impl<'a> SessionDriver<'a> {
    fn new(store: &'a Store, peer: u64) -> SessionDriver<'a> {
        SessionDriver { store, peer: NodeId(peer), session: None, is_identical: false }
    }

    fn session_env(&self) -> SessionEnv<'a> {
        SessionEnv {
            now: NOW,
            store: self.store,
            budget: RepairBudget::UNLIMITED,
            options: TransferOptions::ALL,
        }
    }

    fn session_params(&self) -> SessionParams {
        SessionParams {
            peer: self.peer,
            membership_version: MembershipVersion([0; 16]),
            behind: false,
            diff_preference: merkle::MethodPreference::Auto,
            stability: StabilityInfo::default(),
            rules: Default::default(),
        }
    }

    /// Handles one frame, or initiates the session if `bytes` is `None`. Appends the resulting frames to
    /// `outgoing`.
    fn handle(&mut self, bytes: Option<&Bytes>, outgoing: &mut VecDeque<Bytes>) {
        let actions = match (bytes.map(|bytes| wire::decode(bytes).unwrap()), &mut self.session) {
            (None, _) => {
                let (session, actions) =
                    Session::initiate(SESSION_ID, self.session_params(), self.session_env()).unwrap();
                self.session = Some(session);
                actions
            }
            (Some(Frame::Session { body: SessionFrame::Open(open), .. }), None) => {
                let (session, actions) = Session::respond(
                    SESSION_ID,
                    self.session_params(),
                    &open,
                    None,
                    false,
                    self.session_env(),
                )
                .unwrap()
                .unwrap();
                self.session = Some(session);
                actions
            }
            (Some(Frame::Session { body, .. }), Some(session)) => session.handle_frame(
                body,
                SessionEnv {
                    now: NOW,
                    store: self.store,
                    budget: RepairBudget::UNLIMITED,
                    options: TransferOptions::ALL,
                },
            ),
            (frame, _) => panic!("unexpected frame: {frame:?}"),
        };
        self.execute(actions, outgoing);
    }

    fn execute(&mut self, actions: Vec<SessionAction>, outgoing: &mut VecDeque<Bytes>) {
        let mut actions = VecDeque::from(actions);
        let session_env = self.session_env();
        loop {
            let Some(action) = actions.pop_front() else {
                let Some(polled) = self.session.as_mut().unwrap().poll(session_env) else { return };
                actions.extend(polled);
                continue;
            };
            let follow_up = match action {
                SessionAction::Send { frame, required_seq: after } => {
                    // A frame may be sent only after the writes that it depends on are durable.
                    if after > self.store.durable_seq() {
                        self.store.flush().unwrap();
                    }
                    outgoing
                        .push_back(wire::encode(&Frame::Session { id: SESSION_ID, body: frame }).unwrap());
                    Vec::new()
                }
                SessionAction::RunStep(step) => {
                    self.session.as_mut().unwrap().handle_step(step.run(self.store), NOW.mono)
                }
                SessionAction::Load(input) => {
                    self.store.load(&input.into_entries()).unwrap();
                    self.session.as_mut().unwrap().handle_stored(NOW.mono);
                    Vec::new()
                }
                SessionAction::Quarantine(entries) => panic!("{} entries", entries.len()),
                SessionAction::ScheduleResume => {
                    self.session.as_mut().unwrap().resume(NOW.mono);
                    Vec::new()
                }
                SessionAction::Flush(seq) => {
                    self.store.flush().unwrap();
                    self.session.as_mut().unwrap().handle_flushed(seq, session_env)
                }
                SessionAction::End(outcome) => {
                    assert!(matches!(outcome, SessionOutcome::Identical), "{outcome:?}");
                    self.is_identical = true;
                    self.session.as_ref().unwrap().release_snapshot(self.store);
                    Vec::new()
                }
            };
            actions.extend(follow_up);
        }
    }
}

/// Runs a session until both sides have verified that they are in sync.
fn run_session(stores: &[Store; 2]) -> Traffic {
    let [first, second] = stores;
    let (mut initiator, mut responder) = (SessionDriver::new(first, 2), SessionDriver::new(second, 1));
    let (mut to_initiator, mut to_responder) = (VecDeque::new(), VecDeque::new());
    initiator.handle(None, &mut to_responder);
    let mut traffic = Traffic::default();
    loop {
        if let Some(bytes) = to_responder.pop_front() {
            traffic.record(&bytes);
            responder.handle(Some(&bytes), &mut to_initiator);
        } else if let Some(bytes) = to_initiator.pop_front() {
            traffic.record(&bytes);
            initiator.handle(Some(&bytes), &mut to_responder);
        } else {
            break;
        }
    }
    assert!(initiator.is_identical && responder.is_identical, "the session did not complete");
    traffic
}

impl Traffic {
    fn record(&mut self, bytes: &Bytes) {
        self.frames += 1;
        self.bytes += bytes.len();
    }
}

/// Durably overwrites `differing` keys, half of them on each side.
fn diverge(stores: &[Store; 2], differing: u64, millis: u64, value: &Bytes) {
    let [first, second] = stores;
    for number in 0..differing {
        let store = if number % 2 == 0 { first } else { second };
        overwrite(store, &key(number * (KEYS / differing)), millis, value);
    }
    stores.iter().for_each(|store| _ = store.flush().unwrap());
}

fn bench_sessions(c: &mut Criterion) {
    let value = value(VALUE_BYTES);
    let stores = [(); 2].map(|()| open_store(Arc::new(MemoryEngine::new())));
    stores.iter().for_each(|store| fill(store, KEYS, &value));
    let millis = Cell::new(10);
    let diverge = |differing| {
        millis.set(millis.get() + 1);
        diverge(&stores, differing, millis.get(), &value);
    };
    let mut group = c.benchmark_group("session/20k");
    for differing in [0, 1_000] {
        diverge(differing);
        eprintln!("session/20k: {differing} keys differ: {:?}", run_session(&stores));
        if differing > 0 {
            group.throughput(Throughput::Elements(differing));
        }
        group.bench_function(format!("{differing}_differ"), |b| {
            b.iter_batched(|| diverge(differing), |()| run_session(&stores), BatchSize::PerIteration);
        });
    }
    group.finish();
    assert_eq!(stores.each_ref().map(Store::root)[0], stores.each_ref().map(Store::root)[1]);
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(4));
    targets = bench_sessions
}
criterion_main!(benches);
