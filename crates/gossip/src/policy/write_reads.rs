//! The read that precedes a write which needs other members.
//!
//! The coordinator merges the replicas' entries into its store, and only then applies the write, once. The write therefore
//! replaces what other members have confirmed, although its client has read nothing. Applying it first and correcting it
//! afterwards would save a round trip, but the correction would revive a value that another client has deleted meanwhile.
//!
//! Reads travel in [groups](super::write_groups). A read may join only a group that has not been sent, because an earlier
//! response can predate a write that was confirmed before this one started.

use model::{Context, HowMany, Key};
use storage::{Store, UpdateOutcome};

use crate::core::{CoreResponse, Status};
use crate::quorum::QuorumError;
use crate::rules::{Rule, Rules};

/// Returns the members from which a write with the level `w` reads: as many as store it, but at most a majority, which
/// overlaps every other.
pub fn read_level(w: HowMany, member_count: usize, rules: Rules) -> HowMany {
    if !rules.is_enabled(Rule::WriteReadsFirst) {
        HowMany::ONE
    } else if w.of(member_count) > HowMany::Quorum.of(member_count) {
        HowMany::Quorum
    } else {
        w
    }
}

/// Returns whether a successful read at `level` shows which values have expired. The read must involve a majority, which that
/// of a default write in a large cluster does not, and this node's clock must not be in doubt.
pub fn confirms_expiry(level: HowMany, status: &Status) -> bool {
    let member_count = status.members.len();
    level.of(member_count) >= HowMany::Quorum.of(member_count) && !status.is_clock_ahead_of_a_peer
}

/// Returns whether the replicas must store the entry of an applied write. A write that has changed nothing relies on the
/// entry that it has found, which may have no copies yet. Only the blank entry of an unknown key needs none.
pub fn must_replicate(updated: &UpdateOutcome, rules: Rules) -> bool {
    !updated.entry.is_blank() && (updated.changed || rules.is_enabled(Rule::ReplicateUnchangedEntry))
}

/// Returns the writes to `key` that this node has. If the store has failed, the write itself reports that.
pub fn known_writes(key: &Key, store: &Store) -> Context {
    store.get(key).ok().flatten().unwrap_or_default().context().clone()
}

/// Returns the result of a read that was repeated as a single request. Such a request also succeeds if the disk has no space
/// for the replicas' entries, but the write would not see those.
///
/// # Errors
/// Returns an error unless the store has the entries of enough members.
pub fn result_of_single_read(response: CoreResponse, key: &Key, store: &Store) -> Result<(), QuorumError> {
    match response {
        CoreResponse::Read(Ok(Some(entry))) if !known_writes(key, store).includes(entry.context()) => {
            Err(QuorumError::NoSpace)
        }
        CoreResponse::Read(result) => result.map(drop),
        CoreResponse::ReadLargeEntry => Ok(()),
        _ => Err(QuorumError::Unavailable),
    }
}
