//! Questions to a peer, each with one short answer, on a connection for them alone.
//!
//! A client waits for each of them, so no other thread is woken on the way: this connection lives on the runtime of whoever asks,
//! and is answered where the question comes in. Whoever finds none has it made, and asks in another way; it ends where
//! nothing was asked for a while. Nothing rests on it: a question that is not answered is asked by a frame.
//!
//! By way of both protocols' threads a read of several members took five times as long. A question needs no place in the order of
//! the protocol's events, since it changes nothing. If members do not hold the same, the protocol merges and repairs that.

use std::collections::VecDeque;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use model::NodeId;
use storage::Seq;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::codec::FramedRead;

use super::counters::{add, add_many};
use super::dial::{Dialed, FrameReader, dial};
use super::hello::Purpose;
use super::incoming::Loss;
use super::peer::Peer;
use super::shared::{Shared, lock};
use super::stream::{classify, write_frames};
use crate::counters::Bad;
use crate::secured::{Moving, Writer};
use crate::stream::{Patient, codec};

/// The longest question and the longest answer, in bytes.
const QUESTION_BYTES_MAX: usize = 2 << 10;
const ANSWER_BYTES_MAX: usize = 64;
/// Questions that may wait for one peer. Their answers fit into what a connection holds by itself, so that neither side can
/// keep the other from reading.
const WAITING_MAX: usize = 512;
/// A connection on which a question has waited for so long is given up.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// This often whoever waits is told so. One timer for all: one for each question would cost as much as its answer.
const LOOK_EVERY: Duration = Duration::from_millis(15);
/// How long making a connection may take before another one is tried.
const DIAL_TIME_MAX: Duration = Duration::from_secs(5);

/// What has come of a question within some milliseconds.
#[derive(Debug)]
pub enum Heard {
    /// The answer.
    Answer(Bytes),
    /// Nothing yet: the way is long, or nobody answers. The answer would come here.
    NotYet(oneshot::Receiver<Bytes>),
}

/// Something asked, and where the answer goes. Dropped, it says that there is none.
#[derive(Debug)]
pub(super) struct Question {
    bytes: Bytes,
    answer: oneshot::Sender<Heard>,
    /// One of [`WAITING_MAX`], until it is answered.
    place: OwnedSemaphorePermit,
}

/// The way to one peer's connection for questions. Dropping it ends that.
#[derive(Debug)]
pub(super) struct Asking {
    way: Option<mpsc::Sender<Question>>,
    places: Arc<Semaphore>,
    /// While a connection is made, and for a while after that has failed, no other one is.
    rests_until: Option<Instant>,
}

impl Default for Asking {
    fn default() -> Self {
        Self { way: None, places: Arc::new(Semaphore::new(WAITING_MAX)), rests_until: None }
    }
}

/// Who waits for an answer.
enum Waits {
    Briefly(oneshot::Sender<Heard>),
    ForLong(oneshot::Sender<Bytes>),
}

/// Asks a peer. None: it cannot be asked now; where there is no connection for it, one is made.
pub(super) fn ask(peer: &Arc<Peer>, shared: &Arc<Shared>, bytes: Bytes) -> Option<oneshot::Receiver<Heard>> {
    let mut state = lock(&peer.state);
    let asking = &mut state.asking;
    if let Some(way) = asking.way.as_ref().filter(|way| !way.is_closed()) {
        let place = Arc::clone(&asking.places).try_acquire_owned().ok()?;
        let (answer, answered) = oneshot::channel();
        return way.try_send(Question { bytes, answer, place }).is_ok().then_some(answered);
    }
    let now = Instant::now();
    if asking.rests_until.is_none_or(|until| until <= now) {
        asking.rests_until = Some(now + DIAL_TIME_MAX);
        drop(state);
        shared.spawn_on(&Handle::current(), run(Arc::clone(peer), Arc::clone(shared)));
    }
    None
}

/// Makes the connection and keeps it until it ends in any way; whoever waits then is told by that.
async fn run(peer: Arc<Peer>, shared: Arc<Shared>) {
    let Some(present) = shared.present() else { return };
    let address = lock(&peer.state).address.clone();
    let asked = async {
        match dial(&shared, &present.identity, peer.id, &address, Purpose::Questions).await {
            Ok(Dialed { reader, writer, proof, .. }) => {
                add(&shared.counters.dialed);
                let (way, questions) = mpsc::channel(WAITING_MAX);
                lock(&peer.state).asking = Asking { way: Some(way), ..Asking::default() };
                tokio::select! {
                    why = exchange(&shared, reader, writer, questions) => why,
                    why = shared.withdrawn(&proof) => why,
                }
            }
            Err(error) => {
                add(&shared.counters.dial_failures);
                tracing::debug!(peer = %peer.id, %error, "cannot connect to ask a peer");
                lock(&peer.state).asking.rests_until = Some(Instant::now() + shared.limits.backoff_max);
                Loss::Unreachable
            }
        }
    };
    let why = tokio::select! {
        why = asked => why,
        () = present.ends.cancelled() => Loss::OwnIncarnation,
        () = shared.isolation.begun() => Loss::Isolated,
        () = shared.closing.cancelled() => Loss::Stopping,
    };
    tracing::debug!(peer = %peer.id, "questions to a peer ended: {why}");
}

/// Writes questions as they come and gives each the answer that is next: they come in order.
async fn exchange(
    shared: &Shared,
    mut reader: FrameReader,
    mut writer: Writer,
    mut questions: mpsc::Receiver<Question>,
) -> Loss {
    reader.decoder_mut().set_max_frame_length(ANSWER_BYTES_MAX);
    let mut waiting: VecDeque<(Instant, Waits, OwnedSemaphorePermit)> = VecDeque::new();
    let (mut taken, mut buffer) = (Vec::new(), BytesMut::new());
    let mut look = pin!(sleep(LOOK_EVERY));
    let mut looks = false;
    loop {
        tokio::select! {
            count = questions.recv_many(&mut taken, WAITING_MAX) => {
                if count == 0 {
                    return Loss::Asked;
                }
                let now = Instant::now();
                let frames: Vec<Bytes> = taken.drain(..).map(|Question { bytes, answer, place }| {
                    waiting.push_back((now, Waits::Briefly(answer), place));
                    bytes
                }).collect();
                // What a connection cannot take at once is asked in another way.
                if write_frames(&mut writer, &frames, &mut buffer, LOOK_EVERY).await.is_err() {
                    return Loss::Stalled;
                }
                add_many(&shared.counters.frames_out, frames.len());
                add_many(&shared.counters.bytes_out, frames.iter().map(Bytes::len).sum());
                if !looks {
                    look.as_mut().reset(now + LOOK_EVERY);
                    looks = true;
                }
            }
            answer = reader.next() => match (answer, waiting.pop_front()) {
                (Some(Ok(answer)), Some((_, waits, _place))) => waits.hear(answer.freeze()),
                (Some(Ok(_)), None) => return Loss::BadInput,
                // Nothing was asked for a while.
                (Some(Err(error)), _) => return classify(&error).0,
                (None, _) => return Loss::Ended,
            },
            () = &mut look, if looks => {
                let now = Instant::now();
                if waiting.front().is_some_and(|(since, ..)| now - *since >= ANSWER_TIME_MAX) {
                    return Loss::Silent;
                }
                let late = waiting.iter_mut().take_while(|(since, ..)| now - *since >= LOOK_EVERY);
                late.for_each(|(_, waits, _)| waits.for_long());
                looks = !waiting.is_empty();
                look.as_mut().reset(now + LOOK_EVERY);
            }
        }
    }
}

impl Waits {
    /// Whoever asked may have gone away.
    fn hear(self, answer: Bytes) {
        match self {
            Self::Briefly(asker) => drop(asker.send(Heard::Answer(answer))),
            Self::ForLong(asker) => drop(asker.send(answer)),
        }
    }

    /// Says to whoever waits that there is no answer yet, once.
    fn for_long(&mut self) {
        if let Self::Briefly(_) = self {
            let (answer, answered) = oneshot::channel();
            if let Self::Briefly(asker) = std::mem::replace(self, Self::ForLong(answer)) {
                drop(asker.send(Heard::NotYet(answered)));
            }
        }
    }
}

// Answering what peers ask, each question where it comes in.

/// Answers of one connection that may wait until what they tell of is durable.
const HELD_MAX: usize = 256;

pub(crate) type Answer = dyn Fn(NodeId, &[u8]) -> Option<(Bytes, Seq)> + Send + Sync;

/// What answers peers' questions, and on which runtime.
#[derive(Clone)]
pub struct Answerer {
    answer: Arc<Answer>,
    runtime: Handle,
}

impl Answerer {
    /// Of a function that is told who asks, and what; it gives the answer, 1 to 64 bytes, and the write that must be durable
    /// before that may leave. None ends the connection: whoever asks is no member, or asks what cannot be read. It runs on
    /// the runtime from which this is called, and may read from a disk there.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn new(answer: impl Fn(NodeId, &[u8]) -> Option<(Bytes, Seq)> + Send + Sync + 'static) -> Self {
        Self { answer: Arc::new(answer), runtime: Handle::current() }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

impl fmt::Debug for Answerer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Answerer")
    }
}

/// Answers a peer's questions, in order, until the connection ends. To be run on the answerer's runtime.
pub(super) async fn serve(shared: &Shared, answerer: &Answerer, peer: NodeId, stream: Moving) -> Loss {
    let Ok((reader, mut writer)) = stream.here() else { return Loss::Broken };
    // The asker ends it before, where it has nothing to ask.
    let silence_max = shared.limits.silence_max * 2;
    let mut questions = FramedRead::new(Patient::new(reader, silence_max), codec(QUESTION_BYTES_MAX));
    let mut held: VecDeque<(Bytes, Seq)> = VecDeque::new();
    let mut buffer = BytesMut::new();
    loop {
        let first = held.front().map(|(_, after)| *after);
        tokio::select! {
            // What has come already is answered together.
            biased;
            question = questions.next(), if held.len() < HELD_MAX => match question {
                None => return Loss::Ended,
                Some(Err(error)) => return classify(&error).0,
                Some(Ok(question)) => {
                    add(&shared.counters.frames_in);
                    add_many(&shared.counters.bytes_in, question.len());
                    match (answerer.answer)(peer, &question) {
                        Some(answer) if answer.0.len() <= ANSWER_BYTES_MAX => held.push_back(answer),
                        _ => {
                            shared.counters.bad(Bad::Frame);
                            return Loss::BadInput;
                        }
                    }
                }
            },
            durable = shared.gate.pass(first.unwrap_or_default()), if first.is_some() => {
                if durable.is_err() {
                    return Loss::NotDurable;
                }
                let answers = take_durable(shared, &mut held, first.unwrap_or_default());
                let stall_max = shared.limits.answer_time_max();
                if write_frames(&mut writer, &answers, &mut buffer, stall_max).await.is_err() {
                    return Loss::Broken;
                }
                add_many(&shared.counters.frames_out, answers.len());
                add_many(&shared.counters.bytes_out, answers.iter().map(Bytes::len).sum());
            }
        }
    }
}

/// The answers that may leave now, the first of which is known to.
fn take_durable(shared: &Shared, held: &mut VecDeque<(Bytes, Seq)>, mut durable: Seq) -> Vec<Bytes> {
    let mut answers = Vec::new();
    while let Some(next) = held.front().map(|(_, after)| *after) {
        if next > durable && !matches!(shared.gate.pass(next).now_or_never(), Some(Ok(()))) {
            break;
        }
        durable = durable.max(next);
        answers.extend(held.pop_front().map(|(answer, _)| answer));
    }
    answers
}
