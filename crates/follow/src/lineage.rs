//! The lineage of a replica: its cluster and its generation.
//!
//! A follower replicates only within its lineage. If a cluster is restored from a backup or founded again, an
//! operator starts a new generation with `mangrove followers reset`, and the followers replace their data. A
//! reset is never automatic, because an empty cluster or a wrong URL would then erase every follower.

use bytes::Bytes;
use model::{ClusterId, Entry, Hlc, Key, RESERVED_PREFIX};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub cluster: ClusterId,
    /// The timestamp of the last reset, or zero if there was none.
    pub generation: Hlc,
    /// An earlier cluster whose followers may switch to this one.
    pub replaces: Option<ClusterId>,
}

impl Lineage {
    /// Returns the lineage of a member, given its entry for [`reset_key`]. The timestamp of the entry's latest
    /// value is the generation.
    pub fn of_member(cluster: ClusterId, reset_entry: Option<&Entry>) -> Self {
        let reset = reset_entry.and_then(Entry::winner);
        Self {
            cluster,
            generation: reset.map_or(Hlc::ZERO, |reset| reset.dot().hlc),
            replaces: reset.and_then(|reset| str::from_utf8(reset.value()).ok()?.parse().ok()),
        }
    }

    /// Returns whether a replica of the lineage `old` may be replaced by one of this lineage.
    pub fn succeeds(&self, old: &Self) -> bool {
        if self.cluster == old.cluster {
            self.generation > old.generation
        } else {
            self.replaces == Some(old.cluster)
        }
    }
}

/// Returns the reserved key that a reset writes.
pub fn reset_key() -> Key {
    Key::new([RESERVED_PREFIX, b"followers/reset"].concat())
        .unwrap_or_else(|_| unreachable!("the key is short and not empty"))
}

/// Returns the value that a reset writes.
pub fn reset_value(replaces: Option<ClusterId>) -> Bytes {
    replaces.map(|cluster| cluster.to_string()).unwrap_or_default().into()
}
