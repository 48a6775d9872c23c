//! Whether this node is behind, and which siblings of what comes from elsewhere are taken. Every dot at or under the watermark is
//! known to every member that is not behind: what such a member does not hold from there was replaced long ago.

use std::convert::Infallible;
use std::fmt;

use model::{Delta, DeltaSibling, Dot, Entry, EntrySummary, Hlc, Key, NodeId, Sibling};
use serde::{Deserialize, Serialize};
use storage::{Store, StoreError, UpdateError};

use super::StabilityState;
use crate::membership::Membership;

/// What the two sides of a session are to each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MergeMode {
    /// Neither is behind: all is merged that is not long forgotten.
    #[default]
    UpToDate,
    /// Every member is behind: all is merged.
    AllBehind,
    /// This side is not behind, the other one is: at or under the watermark this side's word counts.
    Authority,
    /// This side is behind, the other one is not: at or under the watermark the other side's word counts.
    Behind,
    /// Both are behind, and there is a member that is not, or may be: neither can say what was replaced.
    NoAuthority,
}

impl MergeMode {
    /// By who is behind, and whether both sides know every member to be.
    pub fn from_flags(local_behind: bool, peer_behind: bool, all_behind: bool) -> Self {
        match (local_behind, peer_behind) {
            (false, false) => Self::UpToDate,
            (false, true) => Self::Authority,
            (true, false) => Self::Behind,
            (true, true) if all_behind => Self::AllBehind,
            (true, true) => Self::NoAuthority,
        }
    }
}

/// A session's judge: its terms, and the watermark that both sides had when it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeFilter {
    /// What the sides are to each other.
    pub mode: MergeMode,
    /// At or under which that matters.
    pub watermark: Hlc,
}

/// What becomes of data that came in a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeDecision {
    /// It is taken; so many siblings of it were replaced long ago and are not (H8).
    Accept(Delta, usize),
    /// Nothing of it is taken: the key is not held, and all it speaks of is known to everybody (H39).
    Obsolete(usize),
    /// It is left out whole: nobody can say whether a sibling of it was replaced. The session claims nothing (H28).
    Withhold,
}

/// What becomes of an entry that came as a rumor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilteredRumor {
    /// What of it is to be merged; a blank entry is nothing.
    pub entry: Entry,
    /// Siblings that are not taken.
    pub refused_siblings: usize,
}

/// Judges a rumor at a node that is not behind. `held` is asked for only where something lies at or under the
/// watermark.
///
/// A sibling there that is not held is not taken (H8); of a key that is not held nothing is, where all that the entry
/// speaks of lies there (H39).
///
/// # Errors
/// Those of `held`.
pub fn filter_rumor<E>(
    entry: Entry,
    watermark: Hlc,
    load_stored_entry: impl FnOnce() -> Result<Option<Entry>, E>,
) -> Result<FilteredRumor, E> {
    let is_stable = |dot: Dot| dot.hlc <= watermark;
    let is_all_stable = entry.context().max_timestamp() <= watermark;
    if !is_all_stable && !entry.siblings().iter().any(|sibling| is_stable(sibling.dot())) {
        return Ok(FilteredRumor { entry, refused_siblings: 0 });
    }
    let stored_entry = load_stored_entry()?;
    let is_stored = |dot: Dot| stored_entry.as_ref().is_some_and(|entry| entry.sibling(dot).is_some());
    let stale_dots: Vec<Dot> = entry
        .siblings()
        .iter()
        .map(model::Sibling::dot)
        .filter(|dot| is_stable(*dot) && !is_stored(*dot))
        .collect();
    if stored_entry.is_none() && is_all_stable {
        return Ok(FilteredRumor { entry: Entry::default(), refused_siblings: stale_dots.len() });
    }
    Ok(FilteredRumor { entry: without_siblings(&entry, &stale_dots), refused_siblings: stale_dots.len() })
}

impl MergeFilter {
    fn is_stable(&self, dot: Dot) -> bool {
        dot.hlc <= self.watermark
    }

    /// Whether [`MergeFilter::decide`] needs to know what is held.
    pub fn needs_stored_entry(&self, delta: &Delta) -> bool {
        let is_all_stable = delta.context.max_timestamp() <= self.watermark;
        match self.mode {
            MergeMode::UpToDate => is_all_stable && delta.siblings.is_empty(),
            MergeMode::Authority | MergeMode::NoAuthority => {
                is_all_stable || delta.siblings.iter().any(|sibling| self.is_stable(sibling.dot()))
            }
            MergeMode::AllBehind | MergeMode::Behind => false,
        }
    }

    /// What becomes of data that the other side sent, where this is held.
    pub fn decide(&self, mut delta: Delta, stored_entry: Option<&Entry>) -> MergeDecision {
        let is_stored = |dot: Dot| stored_entry.is_some_and(|entry| entry.sibling(dot).is_some());
        let is_stale = |sibling: &DeltaSibling| self.is_stable(sibling.dot()) && !is_stored(sibling.dot());
        let stale_count = delta.siblings.iter().filter(|sibling| is_stale(sibling)).count();
        let is_obsolete = stored_entry.is_none() && delta.context.max_timestamp() <= self.watermark;
        match self.mode {
            // A tombstone from the other side's grace, of a key that both had named and that has expired here since.
            MergeMode::UpToDate if is_obsolete && delta.siblings.is_empty() => MergeDecision::Obsolete(0),
            MergeMode::UpToDate | MergeMode::AllBehind | MergeMode::Behind => MergeDecision::Accept(delta, 0),
            MergeMode::NoAuthority if stale_count > 0 => MergeDecision::Withhold,
            MergeMode::NoAuthority => MergeDecision::Accept(delta, 0),
            MergeMode::Authority if is_obsolete => MergeDecision::Obsolete(stale_count),
            MergeMode::Authority => {
                delta.siblings.retain(|sibling| !is_stale(sibling));
                MergeDecision::Accept(delta, stale_count)
            }
        }
    }

    /// Whether data of a key that only the side which is behind has found must be answered with all that the authority
    /// holds of it, were it nothing.
    pub fn needs_full_reply(&self, delta: &Delta) -> bool {
        self.mode == MergeMode::Authority
            && delta.siblings.iter().any(|sibling| self.is_stable(sibling.dot()))
    }

    /// Values that an authority will not take are only named to it: it takes what it holds itself, and nothing else.
    pub fn strip_stable_values(&self, mut delta: Delta) -> Delta {
        if self.mode == MergeMode::Behind {
            for sibling in &mut delta.siblings {
                if self.is_stable(sibling.dot()) {
                    *sibling = DeltaSibling::Reference(sibling.dot());
                }
            }
        }
        delta
    }

    /// What of an entry the side which is behind alone still has, where the authority holds `theirs`: what lies at or
    /// under the watermark, is not held there, and was not replaced there by anything that the authority knows of. It
    /// goes into quarantine.
    pub fn orphaned_dots(&self, stored_entry: &Entry, remote_summary: &EntrySummary) -> Vec<Dot> {
        if self.mode != MergeMode::Behind {
            return Vec::new();
        }
        let is_on_remote = |dot: Dot| remote_summary.siblings.iter().any(|(other, _)| *other == dot);
        let dots = stored_entry.siblings().iter().map(model::Sibling::dot);
        dots.filter(|dot| self.is_stable(*dot) && !is_on_remote(*dot) && !remote_summary.context.covers(*dot))
            .collect()
    }
}

/// The entry without these siblings. Its context still covers them: they count as replaced.
pub fn without_siblings(entry: &Entry, dots: &[Dot]) -> Entry {
    split_siblings(entry, dots).0
}

/// Takes these siblings out of the store, where their dots stay covered: the second half of a quarantine.
///
/// # Errors
/// The store could not be read or written, and has stopped; some may be out already.
pub fn remove_siblings(store: &Store, entries: &[(Key, Entry)]) -> Result<(), StoreError> {
    for (key, removed) in entries {
        let dots: Vec<Dot> = removed.siblings().iter().map(Sibling::dot).collect();
        let update = |stored_entry: Entry| Ok::<_, Infallible>(Some(without_siblings(&stored_entry, &dots)));
        if let Err(UpdateError::Store(error)) = store.update(key, update) {
            return Err(error);
        }
    }
    Ok(())
}

/// The entry without these siblings, and one of these alone.
pub fn split_siblings(entry: &Entry, dots: &[Dot]) -> (Entry, Entry) {
    let part = |selected: bool| {
        let siblings = entry.siblings().iter().filter(|sibling| dots.contains(&sibling.dot()) == selected);
        // A part of an entry's siblings keeps all of its rules.
        Entry::from_parts(entry.context().clone(), siblings.cloned().collect(), entry.last_expiry())
            .unwrap_or_default()
    };
    (part(false), part(true))
}

// Whether a node holds less than the cluster counts on: it joined, lost records, or was restored from a backup.

/// Why a node is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BehindReason {
    /// It has joined, and holds nothing yet.
    Joined,
    /// Some of its records were lost.
    LostRecords,
    /// Others count on its holding more than its disk shows: it was restored from a backup, or lost writes.
    Restored,
}

impl fmt::Display for BehindReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joined => "it has joined and not been filled yet",
            Self::LostRecords => "some of its records were lost",
            Self::Restored => {
                "its data is older than what the others count on: a restored backup, or lost writes"
            }
        })
    }
}

impl StabilityState {
    /// The least component of this node's vector. From a start until a session has shown that the disk is no old one the own
    /// one is what the disk says was last published, or a peer has held since, not what the clock says: the clock knows
    /// nothing of a restored disk (H25).
    pub fn stable_time(&self, local_id: NodeId, membership: &Membership) -> Hlc {
        let own_component = self.unvalidated_limit.unwrap_or(self.published_at);
        self.full_vector(local_id, own_component, membership).min_component()
    }

    /// Whether the watermark, held or offered, lies above what this node durably holds (H17, H30). Where nobody else
    /// belongs there is nobody to be behind of.
    pub fn lags_watermark(&self, local_id: NodeId, membership: &Membership) -> bool {
        let has_peers = membership.members().any(|member| member != local_id);
        // Nothing lies under no watermark: the vector of a large cluster is looked at once there is one.
        has_peers && self.watermark > Hlc::ZERO && self.watermark > self.stable_time(local_id, membership)
    }

    /// A session with an authority, or one of a cluster in which everyone is behind, was completed, and its vector was
    /// merged. Says whether the node is behind still. `proves` says whether the other side knows more of the cluster than
    /// this node's disk does: else that may be an old one still, and has what the other side held of this node at least,
    /// up to `held`.
    pub fn handle_session_completed(
        &mut self,
        local_id: NodeId,
        membership: &Membership,
        validates_disk: bool,
        peer_component: Hlc,
    ) -> bool {
        self.unvalidated_limit = self.unvalidated_limit.map(|limit| limit.max(peer_component));
        self.advance_published_at();
        if validates_disk {
            self.mark_validated();
        }
        if self.lags_watermark(local_id, membership) {
            self.behind_reason.get_or_insert(BehindReason::Restored);
            return true;
        }
        self.behind_reason = None;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Addition, Removal};

    fn id(n: u64) -> NodeId {
        NodeId(n)
    }

    fn at(seconds: u64) -> Hlc {
        Hlc::new(seconds * 1_000, 0)
    }

    /// What a member with a slow clock wrote lies far under the watermark that the others reckon without it.
    #[test]
    fn member_removal_does_not_raise_stable_time_of_unvalidated_disk() {
        let mut membership = Membership::default();
        for n in 1..=3 {
            membership.add(id(n), Addition { at: at(1), introducer: id(1), name: format!("n{n}") }).unwrap();
        }
        let vector = || [(id(2), at(90)), (id(3), at(5))].into_iter().collect();
        let mut state =
            StabilityState { vector: vector(), published_at: at(90), ..StabilityState::default() };
        state.start_incarnation(at(95));
        assert_eq!(state.stable_time(id(1), &membership), at(5));
        let removed_component = state.vector.get_or_add_time(id(3), &membership);
        membership.remove(id(3), Removal { at: at(96), removed_by: id(3) }).unwrap();
        assert_eq!(state.stable_time(id(1), &membership), at(90));
        state.handle_member_removed(removed_component);
        assert_eq!(state.stable_time(id(1), &membership), at(5));
        state.watermark = at(40);
        assert!(state.lags_watermark(id(1), &membership));
        // One that was let in so late that it never counted holds nobody back; nor does any where the disk is proven.
        let mut late_member = StabilityState { watermark: at(40), ..state.clone() };
        late_member.unvalidated_limit = Some(at(90));
        late_member.handle_member_removed(removed_component);
        assert!(!late_member.lags_watermark(id(1), &membership));
        let mut validated = StabilityState { unvalidated_limit: None, watermark: at(4), ..state };
        validated.handle_member_removed(removed_component);
        validated.watermark = at(40);
        assert!(!validated.lags_watermark(id(1), &membership));
    }

    #[test]
    fn detects_restored_disk_from_later_peer_component() {
        let mut membership = Membership::default();
        for n in 1..=2 {
            membership
                .add(id(n), Addition { at: at(n * 10), introducer: id(1), name: format!("n{n}") })
                .unwrap();
        }
        let detects_loss = |published_at, peer_component| {
            let mut state = StabilityState { published_at, ..StabilityState::default() };
            state.start_incarnation(at(95));
            state.check_peer_component(id(2), &membership, peer_component);
            state.lost_own_writes
        };
        assert!(detects_loss(at(40), at(41)));
        assert!(!detects_loss(at(40), at(40)));
        // One that has just been let in has published nothing, and is held to hold all up to its addition.
        assert!(!detects_loss(Hlc::ZERO, at(20)));
        assert!(detects_loss(Hlc::ZERO, at(21)), "it is one of a cluster that it has been in for longer");
        let mut validated = StabilityState { published_at: at(40), ..StabilityState::default() };
        validated.check_peer_component(id(2), &membership, at(90));
        assert!(!validated.lost_own_writes);
    }
}
