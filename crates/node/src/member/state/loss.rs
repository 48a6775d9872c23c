//! Remembers a loss of data across restarts, until other members have healed it or an operator has accepted it.
//!
//! A loss is *final* if the member has resumed without a peer that had all data. While it has any loss, a member serves no
//! clients. It feeds no followers, because theirs may be the last intact copies, and admits no members, which would
//! feed them. An operator accepts a final loss by resetting the followers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use api::WarningType;
use follow::lineage::{Lineage, reset_key};
use gossip::meta::Meta;
use model::{ClusterId, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use service::{DATA_LOST_REASON, SECOND_CLUSTER_REASON, UnixMillis, Warning};
use storage::small_file::{self, SmallFileError};
use tokio::sync::Notify;

use super::ActiveMember;
use crate::host::clock::wall_ms;
use crate::host::disk::files::NodeFiles;

const LOSS_FILE: &str = "loss";
const FILE_VERSION: u32 = 1;

/// The contents of the file, which are JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Loss {
    /// The loss does not apply to a node that has since started over with another identity.
    owner: (ClusterId, NodeId),
    found_at_ms: u64,
    /// The followers' generation at the time when the loss became final.
    final_generation: Option<u64>,
    /// Whether the node has lost its whole disk, and founded a second cluster. The store that it has now is intact.
    #[serde(default)]
    is_second_cluster: bool,
    /// The fingerprints of the access tokens that an operator has imported since the loss.
    #[serde(default)]
    confirmed_tokens: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub struct LossRecord {
    loss: Mutex<Option<Loss>>,
    /// Whether `loss` is set. Every request reads this, so it needs no lock.
    exists: AtomicBool,
    /// Wakes the protocol thread when `loss` changes.
    pub changed: Notify,
    /// Serializes changes, so that readers of `loss` never wait for the disk.
    file_lock: Mutex<()>,
}

impl LossRecord {
    /// Reads the file. A damaged one counts as a loss.
    pub fn load(&self, files: &NodeFiles, meta: &Meta) -> Result<(), SmallFileError> {
        let _file_lock = self.file_lock.lock();
        let owner = (meta.cluster, meta.node);
        let saved = match small_file::load(&files.dir().file_path(LOSS_FILE)) {
            Err(SmallFileError::Damaged { .. }) => Some(Loss::new(owner)),
            saved => {
                saved?.map(|saved| serde_json::from_slice(&saved.bytes).unwrap_or_else(|_| Loss::new(owner)))
            }
        };
        let current = self.loss.lock().clone();
        self.set(current.or(saved).filter(|loss| loss.owner == owner));
        Ok(())
    }

    /// Durably records a loss, unless there already is one.
    pub fn record(&self, files: &NodeFiles, owner: (ClusterId, NodeId)) -> Result<(), SmallFileError> {
        let _file_lock = self.file_lock.lock();
        let loss = self.loss.lock().clone().unwrap_or_else(|| Loss::new(owner));
        // New damage may have undone a revocation that followed an import.
        let loss = Loss { confirmed_tokens: BTreeSet::new(), is_second_cluster: false, ..loss };
        self.set(Some(loss.clone()));
        loss.save(files)
    }

    /// Records that the member has founded a second cluster, as a final loss. Does nothing if there already is a loss.
    pub fn record_second_cluster(&self, member: &ActiveMember, node: NodeId) -> Result<(), SmallFileError> {
        let _file_lock = self.file_lock.lock();
        if self.exists() {
            return Ok(());
        }
        let loss = Loss::new((member.replica.cluster, node));
        let loss = Loss { is_second_cluster: true, final_generation: generation(member), ..loss };
        self.set(Some(loss.clone()));
        loss.save(&member.files)
    }

    pub fn is_second_cluster(&self) -> bool {
        self.matches(|loss| loss.is_second_cluster)
    }

    /// Returns whether the store may have lost records or writes.
    pub fn is_damage(&self) -> bool {
        self.matches(|loss| !loss.is_second_cluster)
    }

    /// Forgets the loss of a cluster that the node has dissolved.
    pub fn discard(&self, files: &NodeFiles) {
        let _file_lock = self.file_lock.lock();
        if self.exists() {
            self.remove(files);
        }
    }

    fn set(&self, loss: Option<Loss>) {
        let mut current = self.loss.lock();
        self.exists.store(loss.is_some(), Ordering::SeqCst);
        *current = loss;
        self.changed.notify_one();
    }

    pub fn exists(&self) -> bool {
        self.exists.load(Ordering::SeqCst)
    }

    fn matches(&self, predicate: impl FnOnce(&Loss) -> bool) -> bool {
        self.exists() && self.loss.lock().as_ref().is_some_and(predicate)
    }

    pub fn is_final(&self) -> bool {
        self.matches(|loss| loss.final_generation.is_some())
    }

    /// Durably records that these access tokens stay valid when the loss is accepted.
    pub fn confirm_tokens(&self, files: &NodeFiles, fingerprints: Vec<String>) -> Result<(), SmallFileError> {
        let _file_lock = self.file_lock.lock();
        let Some(mut loss) = self.loss.lock().clone() else { return Ok(()) };
        loss.confirmed_tokens.extend(fingerprints);
        loss.save(files)?;
        self.set(Some(loss));
        Ok(())
    }

    pub fn is_token_confirmed(&self, fingerprint: &str) -> bool {
        self.matches(|loss| loss.confirmed_tokens.contains(fingerprint))
    }

    /// Records the outcome once the member serves again, and returns whether the loss is over.
    pub fn settle(&self, member: &ActiveMember, had_complete_peer: bool) -> bool {
        let _file_lock = self.file_lock.lock();
        let Some(mut loss) = self.loss.lock().clone() else { return true };
        if had_complete_peer && loss.final_generation.is_none() {
            self.remove(&member.files);
            return true;
        }
        loss.final_generation = loss.final_generation.or_else(|| generation(member));
        if let Err(error) = loss.save(&member.files) {
            tracing::error!(%error, "cannot record that the loss of data is final");
        }
        self.set(Some(loss));
        false
    }

    /// Ends a final loss if the followers have been reset since, and returns whether it did.
    pub fn end_if_accepted(&self, member: &ActiveMember) -> bool {
        let _file_lock = self.file_lock.lock();
        let final_generation = self.loss.lock().as_ref().and_then(|loss| loss.final_generation);
        let is_accepted = final_generation.is_some() && generation(member) > final_generation;
        if is_accepted {
            tracing::warn!("an operator has accepted the loss of data");
            self.remove(&member.files);
        }
        is_accepted
    }

    fn remove(&self, files: &NodeFiles) {
        self.set(None);
        if let Err(error) = small_file::remove(&files.dir().file_path(LOSS_FILE)) {
            tracing::warn!(%error, "cannot remove the record of a loss; the next start checks it again");
        }
    }

    /// Returns the reason why a member that is otherwise ready serves no clients.
    pub fn refusal(&self) -> Option<&'static str> {
        let loss = self.loss.lock();
        let loss = loss.as_ref()?;
        Some(match loss.final_generation {
            Some(_) => loss.reason(),
            None => "checking whether the lost records were recovered",
        })
    }

    /// Returns the warning for a loss that no other member can heal.
    pub fn warning(&self, has_peers: bool) -> Option<Warning> {
        let loss = self.loss.lock();
        let loss = loss.as_ref().filter(|loss| loss.final_generation.is_some() || !has_peers)?;
        Some(Warning {
            kind: WarningType::DataLost.name().to_owned(),
            since: Some(UnixMillis(loss.found_at_ms)),
            detail: loss.reason().to_owned(),
        })
    }
}

impl Loss {
    fn new(owner: (ClusterId, NodeId)) -> Self {
        Self {
            owner,
            found_at_ms: wall_ms(),
            final_generation: None,
            is_second_cluster: false,
            confirmed_tokens: BTreeSet::new(),
        }
    }

    fn reason(&self) -> &'static str {
        if self.is_second_cluster { SECOND_CLUSTER_REASON } else { DATA_LOST_REASON }
    }

    fn save(&self, files: &NodeFiles) -> Result<(), SmallFileError> {
        small_file::save(
            &files.dir().file_path(LOSS_FILE),
            FILE_VERSION,
            &serde_json::to_vec(self).unwrap_or_default(),
        )
    }
}

/// Returns whether the store in a stopped node's data directory is known to have lost records or writes.
pub fn has_recorded_damage(dir: &Path) -> bool {
    let path = dir.join(LOSS_FILE);
    let saved = small_file::load(&path).ok().flatten();
    let loss = saved.and_then(|saved| serde_json::from_slice::<Loss>(&saved.bytes).ok());
    loss.map_or(path.exists(), |loss| !loss.is_second_cluster)
}

/// Returns the time of the last reset of the followers, or `None` if the store cannot be read.
pub fn generation(member: &ActiveMember) -> Option<u64> {
    let reset = member.replica.store.get(&reset_key()).ok()?;
    Some(Lineage::of_member(member.replica.cluster, reset.as_ref()).generation.as_u64())
}
