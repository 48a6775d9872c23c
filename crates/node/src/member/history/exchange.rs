//! Carries questions about the history, and their answers, between members.
//!
//! A `Frame::History` holds a kind (1 byte), the question's random number (8 bytes), and JSON.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::{Buf, Bytes};
use gossip::core::Status;
use gossip::liveness::LivenessState;
use gossip::wire::Frame;
use model::NodeId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use transport::Transport;

use crate::member::peers::send_best_effort;

const QUESTION: u8 = 0;
const ANSWER: u8 = 1;
const QUEUED_QUESTIONS_MAX: usize = 128;
const QUESTION_BYTES_MAX: usize = 32 << 10;
/// How often a waiting question checks whether its member can still answer.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why a member has not answered. The text follows the member's name.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error("did not respond")]
    Unreachable,
    #[error("failed: {0}")]
    Failed(String),
}

pub struct Question {
    from: NodeId,
    number: u64,
    pub json: Bytes,
}

#[derive(Default)]
pub struct Exchange {
    questions: OnceLock<mpsc::Sender<Question>>,
    waiting: Mutex<BTreeMap<(NodeId, u64), oneshot::Sender<Bytes>>>,
}

fn send(transport: &Transport, peer: NodeId, kind: u8, number: u64, json: &[u8]) {
    let message = [&[kind][..], &number.to_be_bytes(), json].concat();
    send_best_effort(transport, peer, &Frame::History(message.into()));
}

impl Question {
    pub fn answer(&self, transport: &Transport, json: &[u8]) {
        send(transport, self.from, ANSWER, self.number, json);
    }
}

impl Exchange {
    /// Returns the questions of the other members. Only the first call receives any.
    pub fn subscribe(&self) -> mpsc::Receiver<Question> {
        let (sender, receiver) = mpsc::channel(QUEUED_QUESTIONS_MAX);
        let _ = self.questions.set(sender);
        receiver
    }

    /// Returns `None` if the message is dropped.
    pub fn handle_message(&self, from: NodeId, mut message: Bytes) -> Option<()> {
        match (message.try_get_u8().ok()?, message.try_get_u64().ok()?) {
            (QUESTION, number) if message.len() <= QUESTION_BYTES_MAX => {
                self.questions.get()?.try_send(Question { from, number, json: message }).ok()
            }
            (ANSWER, number) => self.waiting.lock().remove(&(from, number))?.send(message).ok(),
            _ => None,
        }
    }

    /// Waits until `peer` answers, or is known to be unable to. A frame can be lost, so the caller needs a timeout.
    pub async fn ask(
        &self,
        transport: &Transport,
        status: &watch::Receiver<Status>,
        peer: NodeId,
        json: &[u8],
    ) -> Result<Bytes, AskError> {
        let is_live = || {
            status.borrow().members.iter().any(|other| other.id == peer && other.state != LivenessState::Down)
        };
        let (number, (sender, mut receiver)) = (rand::random(), oneshot::channel());
        if is_live() {
            let mut waiting = self.waiting.lock();
            waiting.retain(|_, sender| !sender.is_closed());
            waiting.insert((peer, number), sender);
            send(transport, peer, QUESTION, number, json);
        }
        while is_live() {
            if let Ok(answer) = tokio::time::timeout(CHECK_INTERVAL, &mut receiver).await {
                return answer.map_err(|_| AskError::Unreachable);
            }
        }
        Err(AskError::Unreachable)
    }
}
