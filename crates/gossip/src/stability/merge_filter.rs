//! Decides which received siblings to accept, so that deleted values do not come back, and detects whether
//! the local node is *behind* (may lack data).
//!
//! A *sibling* is one value of a key, and its *dot* is the ID and timestamp of the write. The *watermark* is
//! the time up to which every member has every write. A sibling or dot is *stable* if it is at or below the
//! watermark. An up-to-date node has seen every stable sibling. A stable sibling that such a node does
//! not store must therefore have been superseded (replaced or deleted).
//!
//! This reasoning does not hold for a node in the *behind* state. Such a node may lack data because it has
//! just joined, has lost records, or was restored from a backup. If only one side of an anti-entropy session
//! is behind, the other side is the *authority*.
//!
//! An entry's *context* is the set of dots that the entry has seen. A context is stable if all its dots are.
//! A *delta* is the part of an entry that a peer sends in a session. Names such as
//! `Rule::RejectStaleRumorEntries` refer to the safety rules in [`crate::rules`].

use std::convert::Infallible;
use std::fmt;

use model::{Delta, DeltaSibling, Dot, Entry, EntrySummary, Hlc, Key, NodeId, Sibling};
use serde::{Deserialize, Serialize};
use storage::{RecordBatch, Store, StoreError, UpdateError};

use super::StabilityState;
use crate::membership::Membership;

/// Determines how a session merges data, depending on which sides are behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MergeMode {
    /// Neither side is behind. Everything is merged, except tombstones that were already garbage-collected.
    #[default]
    UpToDate,
    /// Every member is behind, so everything is merged.
    AllBehind,
    /// Only the peer is behind. The local node decides which stable siblings exist.
    Authority,
    /// Only the local node is behind. The peer decides which stable siblings exist.
    Behind,
    /// Both sides are behind, but another member may be up to date. Neither side can tell which siblings were
    /// superseded.
    NoAuthority,
}

impl MergeMode {
    /// Returns the mode of a session. `all_behind` is true if both sides know that every member is behind.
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

/// Decides which of the data received in a session is merged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeFilter {
    pub mode: MergeMode,
    /// The watermark that both sides had at the start of the session.
    pub watermark: Hlc,
}

/// The decision about one delta received in a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeDecision {
    /// Merge this delta. The second field counts the superseded siblings that were removed from the delta
    /// (`Rule::RejectStaleRumorSiblings`).
    Accept(Delta, usize),
    /// Drop the delta, because the key is absent locally and all of the delta's dots are stable
    /// (`Rule::RejectStaleRumorEntries`). The field counts the rejected siblings.
    Obsolete(usize),
    /// Skip the delta, because neither side can tell whether one of its siblings was superseded. After a
    /// skipped delta, the session cannot count as proof that the sides are in sync
    /// (`Rule::WithholdUndecidableEntries`).
    Withhold,
}

/// The result of filtering a rumor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilteredRumor {
    /// The entry to merge. It is empty (no siblings and no context) if nothing should be merged.
    pub entry: Entry,
    /// The number of siblings that were rejected because they were superseded long ago.
    pub obsolete_siblings: usize,
}

/// Returns whether a rumor has a stable extended sibling that this node neither stores nor knows to be replaced.
///
/// Such a sibling need not be obsolete: this node may have dropped it as expired while another member extended its TTL.
/// Only a session may merge it (`Rule::LeaveUnknownExtendedToRepair`).
///
/// # Errors
/// Returns any error from `load_stored_entry`, which is called only if the rumor has a stable extended sibling.
pub fn needs_repair<E>(
    entry: &Entry,
    watermark: Hlc,
    load_stored_entry: impl FnOnce() -> Result<Option<Entry>, E>,
) -> Result<bool, E> {
    let mut candidates = entry
        .siblings()
        .iter()
        .filter(|sibling| sibling.is_extended() && sibling.dot().hlc <= watermark)
        .peekable();
    if candidates.peek().is_none() {
        return Ok(false);
    }
    let stored_entry = load_stored_entry()?.unwrap_or_default();
    Ok(candidates.any(|sibling| !stored_entry.context().covers(sibling.dot())))
}

/// Filters a rumor (a write that a peer has pushed) on a node that is not behind. Calls `load_stored_entry`
/// only if the rumor has a stable sibling, or if its whole context is stable.
///
/// Stable siblings that are not stored locally are removed (`Rule::RejectStaleRumorSiblings`). If the key is
/// absent and the whole context is stable, the rumor is dropped (`Rule::RejectStaleRumorEntries`).
///
/// # Errors
/// Returns any error from `load_stored_entry`.
pub fn filter_rumor<E>(
    entry: Entry,
    watermark: Hlc,
    load_stored_entry: impl FnOnce() -> Result<Option<Entry>, E>,
) -> Result<FilteredRumor, E> {
    let is_stable = |dot: Dot| dot.hlc <= watermark;
    let is_context_stable = entry.context().max_timestamp() <= watermark;
    if !is_context_stable && !entry.siblings().iter().any(|sibling| is_stable(sibling.dot())) {
        return Ok(FilteredRumor { entry, obsolete_siblings: 0 });
    }
    let stored_entry = load_stored_entry()?;
    let is_stored = |dot: Dot| stored_entry.as_ref().is_some_and(|entry| entry.sibling(dot).is_some());
    let obsolete_dots: Vec<Dot> = entry
        .siblings()
        .iter()
        .map(model::Sibling::dot)
        .filter(|dot| is_stable(*dot) && !is_stored(*dot))
        .collect();
    if stored_entry.is_none() && is_context_stable {
        return Ok(FilteredRumor { entry: Entry::default(), obsolete_siblings: obsolete_dots.len() });
    }
    Ok(FilteredRumor {
        entry: without_siblings(&entry, &obsolete_dots),
        obsolete_siblings: obsolete_dots.len(),
    })
}

impl MergeFilter {
    fn is_stable(&self, dot: Dot) -> bool {
        dot.hlc <= self.watermark
    }

    /// Returns whether [`MergeFilter::decide`] needs the stored entry to decide on this delta.
    pub fn needs_stored_entry(&self, delta: &Delta) -> bool {
        let is_context_stable = delta.context.max_timestamp() <= self.watermark;
        match self.mode {
            MergeMode::UpToDate => is_context_stable && delta.siblings.is_empty(),
            MergeMode::Authority | MergeMode::NoAuthority => {
                is_context_stable || delta.siblings.iter().any(|sibling| self.is_stable(sibling.dot()))
            }
            MergeMode::AllBehind | MergeMode::Behind => false,
        }
    }

    /// Returns whether [`MergeFilter::decide`] would accept every entry of a batch as it is.
    pub fn accepts_all(&self, batch: &RecordBatch) -> bool {
        match self.mode {
            MergeMode::UpToDate => !batch.has_tombstone_up_to(self.watermark),
            MergeMode::Authority | MergeMode::NoAuthority => false,
            MergeMode::AllBehind | MergeMode::Behind => true,
        }
    }

    /// Decides how to handle a delta, given the locally stored entry.
    pub fn decide(&self, mut delta: Delta, stored_entry: Option<&Entry>) -> MergeDecision {
        let is_stored = |dot: Dot| stored_entry.is_some_and(|entry| entry.sibling(dot).is_some());
        let is_stable_and_not_stored =
            |sibling: &DeltaSibling| self.is_stable(sibling.dot()) && !is_stored(sibling.dot());
        let unstored_stable_count =
            delta.siblings.iter().filter(|sibling| is_stable_and_not_stored(sibling)).count();
        // Every member has seen all of the delta's writes, so an absent key means that they were deleted.
        let is_obsolete = stored_entry.is_none() && delta.context.max_timestamp() <= self.watermark;
        match self.mode {
            // The peer sent a stable tombstone for a key that is absent here. This happens if the local entry
            // expired during the session. There is nothing left to delete. The tombstone itself is no longer
            // needed: the peer keeps it only for a grace period.
            MergeMode::UpToDate if is_obsolete && delta.siblings.is_empty() => MergeDecision::Obsolete(0),
            MergeMode::UpToDate | MergeMode::AllBehind | MergeMode::Behind => MergeDecision::Accept(delta, 0),
            MergeMode::NoAuthority if unstored_stable_count > 0 => MergeDecision::Withhold,
            MergeMode::NoAuthority => MergeDecision::Accept(delta, 0),
            MergeMode::Authority if is_obsolete => MergeDecision::Obsolete(unstored_stable_count),
            MergeMode::Authority => {
                delta.siblings.retain(|sibling| !is_stable_and_not_stored(sibling));
                MergeDecision::Accept(delta, unstored_stable_count)
            }
        }
    }

    /// Returns whether this node must reply to a delta with its whole entry (a blank one if it has none).
    ///
    /// Call this if the peer sent a key that this node had not listed as differing. Only an authority must
    /// reply, because the peer needs to learn which of the stable siblings in the delta still exist.
    pub fn needs_whole_entry_reply(&self, delta: &Delta) -> bool {
        self.mode == MergeMode::Authority
            && delta.siblings.iter().any(|sibling| self.is_stable(sibling.dot()))
    }

    /// If the local node is behind, replaces stable siblings with their dots. Sending their values is
    /// pointless, because the authority only accepts stable siblings that it already stores. The exception is a
    /// sibling with a TTL update, which the authority may lack (`Rule::DeltaCarriesTtlUpdate`).
    pub fn strip_stable_values(&self, mut delta: Delta) -> Delta {
        if self.mode == MergeMode::Behind {
            for sibling in &mut delta.siblings {
                let has_ttl_update = sibling.as_full().is_some_and(|full| full.ttl().updated > Hlc::ZERO);
                if self.is_stable(sibling.dot()) && !has_ttl_update {
                    *sibling = DeltaSibling::Reference(sibling.dot());
                }
            }
        }
        delta
    }

    /// If the local node is behind, returns the dots of its *orphans*. An orphan is a stable sibling that the
    /// authority has no record of: the authority's entry neither stores it nor covers it with its context.
    ///
    /// The caller moves orphans to the quarantine file, from which an operator can recover them.
    pub fn orphaned_dots(&self, stored_entry: &Entry, remote_summary: &EntrySummary) -> Vec<Dot> {
        if self.mode != MergeMode::Behind {
            return Vec::new();
        }
        let is_on_remote = |dot: Dot| remote_summary.sibling(dot).is_some();
        let dots = stored_entry.siblings().iter().map(model::Sibling::dot);
        dots.filter(|dot| self.is_stable(*dot) && !is_on_remote(*dot) && !remote_summary.context.covers(*dot))
            .collect()
    }
}

/// Returns the entry without the siblings in `dots`. The context still covers them, so they count as
/// superseded.
pub fn without_siblings(entry: &Entry, dots: &[Dot]) -> Entry {
    split_siblings(entry, dots).0
}

/// Removes the siblings in `entries` from the store. The caller has already saved them in the quarantine
/// file. The stored contexts still cover their dots.
///
/// # Errors
/// Returns an error if the store fails. The store then rejects all further writes. Some siblings may already
/// have been removed.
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

/// Splits an entry into one without the siblings in `dots` and one with only those siblings. Both keep the
/// full context.
pub fn split_siblings(entry: &Entry, dots: &[Dot]) -> (Entry, Entry) {
    let part = |selected: bool| {
        let siblings = entry.siblings().iter().filter(|sibling| dots.contains(&sibling.dot()) == selected);
        // Any subset of a valid entry's siblings forms a valid entry, so this cannot fail.
        Entry::from_parts(entry.context().clone(), siblings.cloned().collect(), entry.max_expiry())
            .unwrap_or_default()
    };
    (part(false), part(true))
}

// Detection of whether the local node is behind.

/// The reason why a node is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BehindReason {
    /// The node has just joined and has not received the data yet.
    Joined,
    /// The node lost some of its records.
    LostRecords,
    /// The node's disk lacks data that the other members assume it has, because it was restored from a backup
    /// or lost writes.
    Restored,
}

impl fmt::Display for BehindReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joined => "it has just joined and has not received the data yet",
            Self::LostRecords => "some of its records were lost",
            Self::Restored => {
                "its data is older than the other members expect: it was restored from a backup or lost \
                 writes"
            }
        })
    }
}

/// Whether a node has caught up after a completed session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpOutcome {
    /// The node has all data up to the watermark.
    CaughtUp,
    /// The node may still lack data, and needs another session.
    StillBehind,
}

impl StabilityState {
    /// Returns this node's *stable time*, up to which it durably has every member's writes. This is the
    /// minimum of its summary vector, which has one such time (a *component*) per member.
    ///
    /// The node's component for itself is normally `published_at`, the time at which it last *published*
    /// (gossiped) its vector. After a start, however, the disk is *unvalidated*: it may be a restored backup
    /// that lacks the node's own recent writes. Until a session validates the disk, the component is
    /// `cap_while_unvalidated`, the time up to which the disk is known to have those writes
    /// (`Rule::CapOwnComponentUntilValidated`).
    pub fn stable_time(&self, local_id: NodeId, membership: &Membership) -> Hlc {
        let own_component = self.cap_while_unvalidated.unwrap_or(self.published_at);
        self.full_vector(local_id, own_component, membership).min_component()
    }

    /// Returns the highest watermark that this node could learn of without being behind, and above which it writes.
    pub fn complete_until(&self, local_id: NodeId, membership: &Membership) -> Hlc {
        let time = self.stable_time(local_id, membership).min(self.published_at);
        time.min(self.removed_writes_until.unwrap_or(time))
    }

    /// Returns whether this node may lack writes at or below the watermark (`Rule::DataLossResetsVector`,
    /// `Rule::MarkBehindIfBelowWatermark`). This is always false in a single-member cluster.
    pub fn lags_watermark(&self, local_id: NodeId, membership: &Membership) -> bool {
        let has_peers = membership.members().any(|member| member != local_id);
        // The check for a zero watermark avoids scanning the vector of a large cluster unnecessarily.
        has_peers
            && self.watermark > Hlc::ZERO
            && (self.watermark > self.stable_time(local_id, membership)
                || self.removed_writes_until.is_some_and(|time| self.watermark > time))
    }

    /// Updates the state after a completed session in which the peer was up to date, or every member was
    /// behind. The caller must already have merged the peer's summary vector.
    ///
    /// `validates_disk` is true if the session has recovered everything that a restored backup could lack.
    /// That normally requires a peer whose own disk is validated.
    ///
    /// `own_writes_on_peer_until` is the time up to which the peer had this node's writes. After the session,
    /// this node has them too.
    pub fn handle_session_completed(
        &mut self,
        local_id: NodeId,
        membership: &Membership,
        validates_disk: bool,
        own_writes_on_peer_until: Hlc,
    ) -> CatchUpOutcome {
        self.cap_while_unvalidated =
            self.cap_while_unvalidated.map(|limit| limit.max(own_writes_on_peer_until));
        self.raise_removed_writes_until(self.watermark);
        self.advance_published_at();
        if validates_disk {
            self.mark_validated();
        }
        if self.lags_watermark(local_id, membership) {
            self.behind_reason.get_or_insert(BehindReason::Restored);
            return CatchUpOutcome::StillBehind;
        }
        self.behind_reason = None;
        CatchUpOutcome::CaughtUp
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

    /// The clock of member 3 is so slow that its writes are dated before the addition of member 1.
    #[test]
    fn removed_member_counts_even_before_own_addition() {
        let mut membership = Membership::default();
        for n in 1..=2 {
            let addition = Addition { added_at: at(50), introducer: id(2), name: format!("n{n}") };
            membership.add(id(n), addition).unwrap();
        }
        // A backup may have been taken before the first publication, for example while GC was disabled.
        for published_at in [at(90), Hlc::ZERO] {
            let vector = [(id(2), at(90)), (id(3), at(5))].into_iter().collect();
            let mut state = StabilityState { vector, published_at, ..StabilityState::default() };
            state.start_incarnation(at(95));
            state.record_removals([id(3)].into_iter(), &membership);
            state.watermark = at(10);
            assert!(state.lags_watermark(id(1), &membership), "published at {published_at}");
        }
    }

    /// Member 3 has a slow clock, so member 1 has member 3's writes only up to second 5. After member 3 is
    /// removed, the others raise the watermark to 40. The disk of member 1 may be a backup that lacks later
    /// writes of member 3. `lags_watermark` must therefore be true for member 1.
    #[test]
    fn unvalidated_disk_lags_if_watermark_passes_removed_member() {
        let mut membership = Membership::default();
        for n in 1..=3 {
            membership
                .add(id(n), Addition { added_at: at(1), introducer: id(1), name: format!("n{n}") })
                .unwrap();
        }
        let vector = || [(id(2), at(90)), (id(3), at(5))].into_iter().collect();
        let mut state =
            StabilityState { vector: vector(), published_at: at(90), ..StabilityState::default() };
        state.start_incarnation(at(95));
        assert_eq!(state.stable_time(id(1), &membership), at(5));
        membership.remove(id(3), Removal { removed_at: at(96), removed_by: id(3) }).unwrap();
        assert_eq!(state.stable_time(id(1), &membership), at(90));
        let after_removal = |mut state: StabilityState| {
            state.record_removals([id(3)].into_iter(), &membership);
            StabilityState { watermark: at(40), ..state }
        };
        // The removal has no effect if the removed member's component was already below the watermark, or if
        // the disk is validated.
        let already_below_watermark = after_removal(StabilityState { watermark: at(10), ..state.clone() });
        assert!(!already_below_watermark.lags_watermark(id(1), &membership));
        let validated = after_removal(StabilityState { cap_while_unvalidated: None, ..state.clone() });
        assert!(!validated.lags_watermark(id(1), &membership));

        let mut state = after_removal(state);
        assert!(state.lags_watermark(id(1), &membership));
        // An unvalidated peer may be a backup too, so it vouches only for the writes up to the current watermark.
        let validates_disk = false;
        let outcome = state.handle_session_completed(id(1), &membership, validates_disk, at(90));
        assert_eq!(outcome, CatchUpOutcome::CaughtUp);
        state.watermark = at(50);
        assert!(state.lags_watermark(id(1), &membership));
    }

    #[test]
    fn detects_restored_disk_if_peer_has_newer_writes_of_this_node() {
        let mut membership = Membership::default();
        for n in 1..=2 {
            membership
                .add(id(n), Addition { added_at: at(n * 10), introducer: id(1), name: format!("n{n}") })
                .unwrap();
        }
        let detects_loss = |published_at, own_writes_on_peer_until| {
            let mut state = StabilityState { published_at, ..StabilityState::default() };
            state.start_incarnation(at(95));
            state.detect_lost_own_writes(id(2), &membership, own_writes_on_peer_until);
            state.lost_own_writes
        };
        assert!(detects_loss(at(40), at(41)));
        assert!(!detects_loss(at(40), at(40)));
        // A new member has not published its vector yet. Its peers initialize their component for that member
        // to its join time, which is 20 here.
        assert!(!detects_loss(Hlc::ZERO, at(20)));
        assert!(
            detects_loss(Hlc::ZERO, at(21)),
            "a component after the join time shows that the node has published"
        );
        let mut validated = StabilityState { published_at: at(40), ..StabilityState::default() };
        validated.detect_lost_own_writes(id(2), &membership, at(90));
        assert!(!validated.lost_own_writes);
    }
}
