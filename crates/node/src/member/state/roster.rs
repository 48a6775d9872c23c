//! Connects a member's roster to its clock, the other members and its file. Every member does this, even without slots.
//!
//! The file is read and written on a thread of its own, and nothing else depends on it. A full, hung or damaged disk therefore
//! costs at most the saved copy, which the other members replace.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use follow::roster::{FILE_VERSION, Roster, RosterNotice, SAVE_INTERVAL_MAX};
use gossip::clock::Now;
use gossip::liveness::LivenessState;
use gossip::wire::Frame;
use model::NodeId;
use parking_lot::Mutex;
use storage::small_file;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::NodeState;
use crate::host::clock::MonotonicClock;
use crate::host::disk::files::NodeFiles;
use crate::host::tasks;
use crate::member::peers::send_best_effort;

const FILE_NAME: &str = "roster";
const QUEUED_MESSAGES_MAX: usize = 256;
/// The pause after a step, in which changes accumulate.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// The pause after a save. It grows with the file, so that saves stay below `SAVE_BYTES_PER_SECOND`.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
const SAVE_BYTES_PER_SECOND: u64 = 100_000;
/// How long a start, a request or a shutdown waits for the file.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

pub struct SharedRoster {
    roster: Mutex<Roster>,
    clock: MonotonicClock,
    changed: Notify,
    messages: mpsc::Sender<(NodeId, Bytes)>,
    pub notice: watch::Sender<RosterNotice>,
    pub draining: CancellationToken,
    files: Arc<NodeFiles>,
    /// The thread that reads or writes the file holds this lock.
    saved: Arc<tokio::sync::Mutex<SaveState>>,
}

struct SaveState {
    /// The revision in the file, or `None` after a failure.
    revision: Option<u64>,
    at: Instant,
    pause: Duration,
}

impl SharedRoster {
    /// Loads the roster, and keeps it current until `draining` is cancelled.
    pub async fn start(
        node_state: &Arc<NodeState>,
        files: &Arc<NodeFiles>,
        retention: Duration,
        draining: CancellationToken,
    ) -> Arc<Self> {
        let (roster, clock) = (Roster::new(rand::random(), retention), MonotonicClock::start());
        let (messages, inbox) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let saved =
            SaveState { revision: Some(roster.revision()), at: Instant::now(), pause: Duration::ZERO };
        let shared = Arc::new(Self {
            notice: watch::Sender::new(roster.notice(&node_state.name, Duration::ZERO)),
            roster: Mutex::new(roster),
            clock,
            changed: Notify::new(),
            messages,
            draining: draining.clone(),
            files: Arc::clone(files),
            saved: Arc::new(saved.into()),
        });
        let (loader, file_lock) = (Arc::clone(&shared), Arc::clone(&shared.saved).lock_owned().await);
        let _ = std::thread::Builder::new().name("roster".into()).spawn(move || {
            if let Err(error) = loader.load() {
                tracing::warn!(%error, "the saved roster cannot be read; the followers and the other members rebuild it");
            }
            drop(file_lock);
        });
        let _ = node_state.fleet.roster.set(Arc::clone(&shared));
        tasks::spawn(
            draining.run_until_cancelled_owned(Arc::clone(&shared).run(Arc::clone(node_state), inbox)),
        );
        let _ = timeout(DISK_TIMEOUT, shared.saved.lock()).await;
        shared
    }

    fn load(&self) -> Result<(), Box<dyn std::error::Error>> {
        match small_file::load(&self.files.dir().file_path(FILE_NAME))? {
            Some(saved) if saved.version == FILE_VERSION => {
                Ok(self.update(|roster, now| roster.restore(&saved.bytes, now))?)
            }
            Some(saved) => Err(format!("it has the unknown format {}", saved.version).into()),
            None => Ok(()),
        }
    }

    pub fn read<T>(&self, read: impl FnOnce(&Roster, Now) -> T) -> T {
        read(&self.roster.lock(), self.clock.now())
    }

    pub fn update<T>(&self, update: impl FnOnce(&mut Roster, Now) -> T) -> T {
        let result = update(&mut self.roster.lock(), self.clock.now());
        self.changed.notify_one();
        result
    }

    /// Queues a message from another member. That member repeats it if the queue is full.
    pub fn receive(&self, member: NodeId, message: Bytes) {
        let _ = self.messages.try_send((member, message));
        self.changed.notify_one();
    }

    async fn run(self: Arc<Self>, node_state: Arc<NodeState>, mut inbox: mpsc::Receiver<(NodeId, Bytes)>) {
        loop {
            for (member, message) in std::iter::from_fn(|| inbox.try_recv().ok()).take(QUEUED_MESSAGES_MAX) {
                if let Err(error) = self.roster.lock().handle_message(member, &message, self.clock.now()) {
                    tracing::debug!(%member, %error, "ignored a message for the roster");
                }
            }
            let deadline = self.poll(&node_state);
            self.save_if_due();
            tokio::time::sleep(STEP_PAUSE).await;
            let delay =
                deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(self.clock.now().mono));
            let _ = timeout(delay, self.changed.notified()).await;
        }
    }

    fn poll(&self, node_state: &NodeState) -> Option<Duration> {
        let peers = live_peers(node_state);
        let (mut roster, now) = (self.roster.lock(), self.clock.now());
        let (messages, notice) = (roster.poll(&peers, now), roster.notice(&node_state.name, now.mono));
        let deadline = roster.next_deadline();
        drop(roster);
        if *self.notice.borrow() != notice {
            self.notice.send_replace(notice);
        }
        if let Some(member) = node_state.member() {
            for (peer, message) in messages {
                send_best_effort(&member.transport, peer, &Frame::Roster(message));
            }
        }
        deadline
    }

    fn save_if_due(&self) {
        let Ok(saved) = Arc::clone(&self.saved).try_lock_owned() else { return };
        let has_changed = saved.revision != Some(self.roster.lock().revision());
        if saved.at.elapsed() >= if has_changed { saved.pause } else { SAVE_INTERVAL_MAX } {
            drop(self.start_save(saved));
        }
    }

    /// Saves the roster, but waits only briefly for the disk.
    pub async fn save(&self) {
        let _ = timeout(DISK_TIMEOUT, async {
            self.start_save(Arc::clone(&self.saved).lock_owned().await).await
        })
        .await;
    }

    /// Returns a channel that closes when the save has ended.
    fn start_save(&self, mut saved: tokio::sync::OwnedMutexGuard<SaveState>) -> oneshot::Receiver<()> {
        let (revision, bytes) = self.read(|roster, now| (roster.revision(), roster.encode(now)));
        let ((done_tx, done_rx), files) = (oneshot::channel(), Arc::clone(&self.files));
        let write = move || {
            let result = small_file::save(&files.dir().file_path(FILE_NAME), FILE_VERSION, &bytes);
            if let (Err(error), Some(_)) = (&result, saved.revision) {
                tracing::warn!(%error, "the roster cannot be saved; this member keeps trying");
            }
            let pause = SAVE_PAUSE + Duration::from_secs(bytes.len() as u64 / SAVE_BYTES_PER_SECOND);
            *saved = SaveState { revision: result.ok().map(|()| revision), at: Instant::now(), pause };
            drop(done_tx);
        };
        // A cluster that has never had followers needs no file. If the thread cannot start, a later step tries again.
        if revision > 0 {
            let _ = std::thread::Builder::new().name("roster".into()).spawn(write);
        }
        done_rx
    }
}

/// Returns the other members that are not down.
pub fn live_peers(node_state: &NodeState) -> Vec<NodeId> {
    let Some(member) = node_state.member() else { return Vec::new() };
    let status = member.status.borrow();
    let live =
        status.members.iter().filter(|peer| peer.id != status.node && peer.state != LivenessState::Down);
    live.map(|peer| peer.id).collect()
}
