//! Remembers a loss of data across restarts, until other members have healed it or an operator has accepted it.
//!
//! A loss is *final* if the member has resumed without a peer that had all data. While it has any loss, a member feeds no
//! followers, because theirs may be the last intact copies, and admits no members, which would feed them.
//! An operator accepts a final loss by resetting the followers.

use api::WarningType;
use follow::lineage::{Lineage, reset_key};
use gossip::meta::Meta;
use model::{ClusterId, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use service::{UnixMillis, Warning};
use storage::small_file::{self, SmallFileError};

use super::ActiveMember;
use crate::host::clock::wall_ms;
use crate::host::disk::files::NodeFiles;

pub const LOSS_FILE: &str = "loss";
const FILE_VERSION: u32 = 1;

/// The contents of the file, which are JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Loss {
    /// The loss does not apply to a node that has since started over with another identity.
    owner: (ClusterId, NodeId),
    found_at_ms: u64,
    /// The followers' generation at the time when the loss became final.
    final_generation: Option<u64>,
}

#[derive(Debug, Default)]
pub struct LossRecord {
    loss: Mutex<Option<Loss>>,
    /// Serializes changes, so that readers of `loss` never wait for the disk.
    file_lock: Mutex<()>,
}

impl LossRecord {
    /// Reads the file. A damaged one counts as a loss.
    pub fn load(&self, files: &NodeFiles, meta: &Meta) -> Result<(), SmallFileError> {
        let _file_lock = self.file_lock.lock();
        let saved = match small_file::load(&files.dir().file_path(LOSS_FILE)) {
            Err(SmallFileError::Damaged { .. }) => Some(Loss::new(meta)),
            saved => {
                saved?.map(|saved| serde_json::from_slice(&saved.bytes).unwrap_or_else(|_| Loss::new(meta)))
            }
        };
        let mut loss = self.loss.lock();
        *loss = loss.take().or(saved).filter(|loss| loss.owner == (meta.cluster, meta.node));
        Ok(())
    }

    /// Durably records a loss, unless there already is one.
    pub fn record(&self, files: &NodeFiles, meta: &Meta) -> Result<(), SmallFileError> {
        let _file_lock = self.file_lock.lock();
        let loss = self.loss.lock().get_or_insert_with(|| Loss::new(meta)).clone();
        loss.save(files)
    }

    pub fn exists(&self) -> bool {
        self.loss.lock().is_some()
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
        *self.loss.lock() = Some(loss);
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
        *self.loss.lock() = None;
        if let Err(error) = small_file::remove(&files.dir().file_path(LOSS_FILE)) {
            tracing::warn!(%error, "cannot remove the record of a loss; the next start checks it again");
        }
    }

    /// Returns the warning for a loss that no other member can heal.
    pub fn warning(&self, has_peers: bool) -> Option<Warning> {
        let loss = self.loss.lock().clone().filter(|loss| loss.final_generation.is_some() || !has_peers)?;
        Some(Warning {
            kind: WarningType::DataLost.name().to_owned(),
            since: Some(UnixMillis(loss.found_at_ms)),
            detail: "This node's store was damaged, and no member could heal it (data-lost), so keys may be missing, outdated or undeleted. \
                     Its followers keep their copies and receive no updates. Restore the data, and then run `mangrove accept-loss`."
                .into(),
        })
    }
}

impl Loss {
    fn new(meta: &Meta) -> Self {
        Self { owner: (meta.cluster, meta.node), found_at_ms: wall_ms(), final_generation: None }
    }

    fn save(&self, files: &NodeFiles) -> Result<(), SmallFileError> {
        small_file::save(
            &files.dir().file_path(LOSS_FILE),
            FILE_VERSION,
            &serde_json::to_vec(self).unwrap_or_default(),
        )
    }
}

fn generation(member: &ActiveMember) -> Option<u64> {
    let reset = member.replica.store.get(&reset_key()).ok()?;
    Some(Lineage::of_member(member.replica.cluster, reset.as_ref()).generation.as_u64())
}
