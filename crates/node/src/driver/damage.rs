//! Records of this node that are damaged or lost: the thread that looks for them, what was found since the process began, and what
//! became of it.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use api::ScrubView;
use gossip::core::{Event, ServingState};
use http_api::{DamageView, UnixMillis};
use jiff::Timestamp;
use model::Key;
use storage::{DamagedDir, DamagedRecord, Engine, ScrubAction, ScrubScheduler, StoreError};
use tokio_util::sync::CancellationToken;

use super::clock::wall_ms;
use super::files::NodeFiles;
use super::member::{ActiveMember, NodeState};
use crate::exit::Fatal;

/// What this node has lost.
#[derive(Debug, Default)]
pub struct Damage {
    /// Since its process began.
    found: Mutex<Option<Found>>,
    /// Engine folders that were moved aside, whenever that was, until somebody has taken them away.
    aside: Mutex<Arc<[DamagedDir]>>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Found {
    at_ms: u64,
    /// The last of it, in words.
    what: String,
    records: u64,
    /// Whose records they were, until that was looked into.
    keys: BTreeSet<Key>,
    held_again: u64,
    held_by_none: u64,
    kept_in: Option<String>,
    /// Not single records were lost, but a folder or the newest part of one.
    at_large: bool,
    healed: bool,
}

impl Damage {
    fn lock(&self) -> MutexGuard<'_, Option<Found>> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, note: impl FnOnce(&mut Found)) {
        let mut found = self.lock();
        let found = found.get_or_insert_default();
        (found.at_ms, found.healed) = (wall_ms(), false);
        note(found);
    }

    /// A whole folder is gone, or an unknown part of what it held.
    pub fn lost(&self, what: &str) {
        tracing::error!(losses = %what, "records were lost");
        let follows = self.lock().as_ref().is_some_and(|found| found.at_large && !found.healed);
        self.note(|found| {
            // A folder that was mended has a gap, too: the first cause says more.
            if !follows {
                what.clone_into(&mut found.what);
            }
            found.at_large = true;
        });
    }

    /// Keeps the bytes of damaged records in the data directory, durably, and remembers whose they were.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_aside(&self, files: &NodeFiles, records: &[DamagedRecord]) -> Result<(), String> {
        let file = files.keep_damaged(&Timestamp::now().to_string(), records)?;
        for DamagedRecord { engine_key: at, key, reason: why, .. } in records {
            let key =
                key.as_ref().map_or_else(|| format!("{} bytes that are no key", at.len()), Key::to_string);
            tracing::error!(%key, %why, kept = %file.display(), "a record is damaged, and taken out of the store");
        }
        self.note(|found| {
            found.records += records.len() as u64;
            found.keys.extend(records.iter().filter_map(|record| record.key.clone()));
            found.kept_in = Some(file.display().to_string());
            if let Some(DamagedRecord { key, reason: why, .. }) = records.first() {
                let key = key.as_ref().map_or("one of no key".to_owned(), Key::to_string);
                found.what = match found.records {
                    1 => format!("the record of {key} was damaged: {why}"),
                    n => format!("{n} records were damaged, among them {key}: {why}"),
                };
            }
        });
        Ok(())
    }

    /// What was lost and is not healed yet, as a sentence's end.
    pub fn unhealed(&self) -> Option<String> {
        self.lock().as_ref().filter(|found| !found.healed).map(|found| found.what.clone())
    }

    /// What people see.
    pub fn view(&self) -> Option<DamageView> {
        self.lock().clone().map(|found| DamageView {
            found_at: Some(UnixMillis(found.at_ms)),
            what: found.what,
            records: found.records,
            held_again: found.held_again,
            held_by_none: found.held_by_none,
            healed: found.healed,
            kept_in: found.kept_in,
        })
    }

    /// Looks, once the member serves again, what has become of what was lost, and says so. Ends with the member.
    pub fn follow(node_state: &Arc<NodeState>, member: &Arc<ActiveMember>) {
        if node_state.damage.unhealed().is_none() {
            return;
        }
        let (node_state, mut status, member) =
            (Arc::clone(node_state), member.status.clone(), Arc::downgrade(member));
        tokio::spawn(async move {
            let serves = status.wait_for(|status| status.serving == ServingState::Ready).await.is_ok();
            let Some(member) = member.upgrade().filter(|_| serves) else { return };
            let looked = tokio::task::spawn_blocking(move || node_state.damage.look(&member)).await;
            if let Err(error) = looked {
                tracing::error!(%error, "what became of lost records could not be looked into");
            }
        });
    }

    fn look(&self, member: &ActiveMember) {
        let keys = self.lock().as_mut().map(|found| std::mem::take(&mut found.keys)).unwrap_or_default();
        let (mut again, mut none) = (0, 0);
        for key in &keys {
            match member.store.get(key) {
                Ok(Some(_)) => again += 1,
                Ok(None) => {
                    none += 1;
                    tracing::warn!(%key, "no other member holds anything under the key of a lost record");
                }
                // The store has stopped again, which another incarnation looks into.
                Err(_) => return self.note(|found| found.keys.extend(keys.iter().cloned())),
            }
        }
        let mut found = self.lock();
        let Some(found) = found.as_mut() else { return };
        found.held_again += again;
        found.held_by_none += none;
        let status = member.status.borrow();
        let alone = status.members.len() == 1;
        // Who has met nobody who held what was lost does not know what that was.
        found.healed = !(status.recovered_from_all_behind || (alone && found.at_large));
        let what = match (alone, status.recovered_from_all_behind) {
            (true, _) => "going on with what is left: there is no other member",
            (_, true) => {
                "going on with what is left: every member has lost records, or was put back to a backup"
            }
            _ => "healed",
        };
        tracing::warn!(found = %found.what, held_again = again, held_by_none = none, "{what}");
    }
}

impl NodeState {
    /// The engine folders beside this node's that were moved aside and that no person has taken away yet, the oldest first.
    /// As of the last look at the disk, some tenths of a second ago; it waits for none.
    pub fn moved_aside(&self) -> Arc<[DamagedDir]> {
        Arc::clone(&self.damage.aside.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes in such a look, and says what is new: at each start all of them.
    pub(super) fn set_moved_aside(&self, folders: Vec<DamagedDir>) {
        let known = self.moved_aside();
        for DamagedDir { path: folder, reason: why, .. } in folders.iter().filter(|one| !known.contains(one))
        {
            let why = why.as_deref().unwrap_or("not noted");
            tracing::warn!(folder = %folder.display(), why, "an engine's folder was moved aside; look at it, then move or delete it");
        }
        *self.damage.aside.lock().unwrap_or_else(PoisonError::into_inner) = folders.into();
    }
}

/// Waits until the store has stopped, and resolves if that was for damaged records alone. Otherwise the protocol learns
/// of it, and this never ends.
pub async fn until_damaged(member: &Arc<ActiveMember>) -> Arc<dyn Engine> {
    let stopped = CancellationToken::new();
    let tell = stopped.clone();
    member.store.on_stop(Box::new(move || tell.cancel()));
    stopped.cancelled().await;
    let store = Arc::clone(&member.store);
    let given_up = move || {
        let engine = store.engine_for_recovery().filter(|_| store.open_report().is_healthy())?;
        // What it was given before may still fail.
        let flushed =
            engine.flush().inspect_err(|error| tracing::error!(%error, "the engine has failed, too"));
        flushed.is_ok().then_some(engine)
    };
    if let Ok(Some(engine)) = tokio::task::spawn_blocking(given_up).await {
        return engine;
    }
    let reason = member.store.stop_reason().unwrap_or_default();
    let _ = member.events.send(Event::StoreStopped { reason }).await;
    std::future::pending().await
}

// The thread that reads the store again, to find damage before somebody needs what is damaged.

/// The longest sleep in one piece, so that the thread of a member that is no more ends.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

/// Where the scrub of a member has come, for people and for its thread.
#[derive(Debug)]
pub struct Scrubbing {
    bytes_per_second: u64,
    scrub: Option<Mutex<ScrubScheduler>>,
}

impl Scrubbing {
    /// None a second: off. `began_ms` is when the store began to be opened.
    pub fn new(bytes_per_second: u64, store: &storage::Store, began_ms: u64) -> Scrubbing {
        let proven_ms = store.open_report().verified.then_some(began_ms);
        let scrub = NonZeroU64::new(bytes_per_second)
            .map(|rate| Mutex::new(ScrubScheduler::new(rate, store.load_scrub_progress(), proven_ms)));
        Scrubbing { bytes_per_second, scrub }
    }

    /// Begins the thread, which ends with the member, or with its store.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn begin(member: &Arc<ActiveMember>) -> Result<(), Fatal> {
        if member.scrubbing.scrub.is_some() {
            let weak = Arc::downgrade(member);
            let begun = thread::Builder::new().name("scrub".into()).spawn(move || run(&weak));
            begun.map_err(|error| Fatal::Failed(format!("no thread for the scrub: {error}")))?;
        }
        Ok(())
    }

    /// What people see.
    pub fn view(&self, now_ms: u64) -> ScrubView {
        let scrub =
            self.scrub.as_ref().map(|scrub| scrub.lock().unwrap_or_else(PoisonError::into_inner).clone());
        let counts = scrub.as_ref().map(ScrubScheduler::counts).unwrap_or_default();
        ScrubView {
            bytes_per_second: self.bytes_per_second,
            running: scrub.as_ref().is_some_and(ScrubScheduler::is_running),
            entries: counts.entries,
            bytes: counts.bytes,
            passes: counts.passes,
            oldest_unverified_age_ms: scrub
                .and_then(|scrub| scrub.verified_since_ms())
                .map(|since| now_ms.saturating_sub(since)),
        }
    }
}

fn run(member: &Weak<ActiveMember>) {
    while let Some(member) = member.upgrade() {
        let Some(rest) = step(&member) else { return };
        drop(member);
        thread::sleep(rest.min(SLEEP_MAX));
    }
}

/// Reads a little, and says how long to wait then. None: no more is to be read in this incarnation.
fn step(member: &ActiveMember) -> Option<Duration> {
    let scrub = member.scrubbing.scrub.as_ref()?;
    let lock = || scrub.lock().unwrap_or_else(PoisonError::into_inner);
    let next = lock().next_action(wall_ms());
    let (after, bytes_max) = match next {
        ScrubAction::Sleep(time) => return Some(time),
        ScrubAction::Read { after, bytes_max } => (after, bytes_max),
    };
    let read = member.store.scrub(after.as_ref(), bytes_max).and_then(|read| {
        let now = wall_ms();
        let mut scrub = lock();
        scrub.record_batch(now, read);
        let note = scrub.progress_to_save(now).cloned();
        drop(scrub);
        note.map_or(Ok(()), |progress| member.store.save_scrub_progress(&progress))
    });
    match read {
        Ok(()) => Some(Duration::ZERO),
        Err(error) => {
            tell(member, &error);
            None
        }
    }
}

/// Damage stops the store, as when a client's read meets it; the protocol must know.
fn tell(member: &ActiveMember, error: &StoreError) {
    tracing::error!(%error, "the scrub has ended");
    if let Some(reason) = member.store.stop_reason() {
        let _ = member.events.blocking_send(Event::StoreStopped { reason });
    }
}
