//! Tests of the filters that keep deleted values from returning through rumors (pushed writes) and
//! anti-entropy sessions.
//!
//! The *watermark* is the time up to which every member has every write. A sibling is *stable* if it is at or
//! below the watermark. A node is *behind* if it may lack data. In a session with such a node, the side that
//! is up to date is the *authority*.
//!
//! `dot(50, 1)` is the ID of a write at second 50 by writer 1, and `at(100)` is the timestamp of second 100.
//! `entry` takes the dots of the siblings, and then the dots of superseded writes. `full_delta` converts an
//! entry to the form in which a session sends it. The number in `Accept` and `Obsolete` counts the rejected
//! siblings. Names such as `Rule::RejectStaleRumorEntries` refer to the safety rules in `crate::rules`.

use super::*;

/// The cluster has deleted the sibling from second 50. Writer 3 is restored from a backup that still has it,
/// and adds a second sibling at 900. Its rumor carries both (`Rule::RejectStaleRumorSiblings`).
#[test]
fn rumor_filter_drops_stable_siblings_missing_locally() {
    let incoming = entry(&[dot(50, 1), dot(900, 3)], &[]);
    let loader = |stored_entry: Option<Entry>| move || Ok::<_, ()>(stored_entry);
    let filtered = filter_rumor(incoming.clone(), at(100), loader(None)).unwrap();
    assert_eq!(filtered.obsolete_siblings, 1);
    assert_eq!(filtered.entry.siblings().iter().map(Sibling::dot).collect::<Vec<_>>(), [dot(900, 3)]);
    assert!(filtered.entry.context().covers(dot(50, 1)), "the sibling counts as superseded");
    // A stable sibling that is also stored locally is kept.
    let stored_entry = entry(&[dot(50, 1)], &[]);
    let filtered = filter_rumor(incoming.clone(), at(100), loader(Some(stored_entry))).unwrap();
    assert_eq!((filtered.obsolete_siblings, filtered.entry), (0, incoming.clone()));
    // The store is not read if all siblings are above the watermark.
    let filtered =
        filter_rumor(incoming.clone(), at(40), || Err::<Option<Entry>, _>("unexpected read")).unwrap();
    assert_eq!((filtered.obsolete_siblings, filtered.entry), (0, incoming));
}

/// A rumor carries a tombstone that this node has already garbage-collected
/// (`Rule::RejectStaleRumorEntries`).
#[test]
fn rumor_filter_drops_collected_tombstone_of_absent_key() {
    let tombstone = entry(&[], &[dot(50, 1), dot(60, 2)]);
    assert!(filter_rumor(tombstone.clone(), at(60), || Ok::<_, ()>(None)).unwrap().entry.is_blank());
    assert_eq!(filter_rumor(tombstone.clone(), at(59), || Ok::<_, ()>(None)).unwrap().entry, tombstone);
    let stored_entry = entry(&[dot(50, 1)], &[]);
    assert_eq!(
        filter_rumor(tombstone.clone(), at(60), || Ok::<_, ()>(Some(stored_entry))).unwrap().entry,
        tombstone
    );
}

#[test]
fn merge_mode_depends_on_which_sides_are_behind() {
    // The flags say who is behind: this node, the peer, and every member.
    assert_eq!(MergeMode::from_flags(false, false, false), MergeMode::UpToDate);
    assert_eq!(MergeMode::from_flags(true, false, false), MergeMode::Behind);
    assert_eq!(MergeMode::from_flags(false, true, false), MergeMode::Authority);
    assert_eq!(MergeMode::from_flags(true, true, false), MergeMode::NoAuthority);
    assert_eq!(MergeMode::from_flags(true, true, true), MergeMode::AllBehind);
}

#[test]
fn authority_rejects_stable_siblings_it_lacks() {
    let filter = MergeFilter { mode: MergeMode::Authority, watermark: at(100) };
    let incoming = full_delta(&entry(&[dot(50, 1), dot(900, 3)], &[]));
    // The authority replies with its own entry, so that the peer learns which stable siblings still exist.
    assert!(filter.needs_stored_entry(&incoming) && filter.needs_whole_entry_reply(&incoming));
    let MergeDecision::Accept(accepted, 1) = filter.decide(incoming.clone(), None) else {
        panic!("expected the delta to be accepted with one sibling rejected")
    };
    assert_eq!(accepted.siblings.iter().map(model::DeltaSibling::dot).collect::<Vec<_>>(), [dot(900, 3)]);
    assert_eq!(accepted.context, incoming.context);
    let stored_entry = entry(&[dot(50, 1)], &[]);
    assert_eq!(filter.decide(incoming.clone(), Some(&stored_entry)), MergeDecision::Accept(incoming, 0));
    let stable_delta = full_delta(&entry(&[dot(50, 1)], &[]));
    assert_eq!(filter.decide(stable_delta, None), MergeDecision::Obsolete(1));
    let recent_delta = full_delta(&entry(&[dot(101, 1)], &[]));
    assert!(!filter.needs_whole_entry_reply(&recent_delta));
}

/// The local entry expires during the session. The peer then sends a tombstone for the key. The peer has
/// *collected* that tombstone (removed it from the Merkle tree), but keeps it on disk for a grace period. The
/// tombstone has nothing left to delete on this node.
#[test]
fn collected_tombstone_is_not_accepted_again() {
    let filter = MergeFilter { mode: MergeMode::UpToDate, watermark: at(100) };
    let tombstone = full_delta(&entry(&[], &[dot(60, 1)]));
    assert!(filter.needs_stored_entry(&tombstone));
    assert_eq!(filter.decide(tombstone.clone(), None), MergeDecision::Obsolete(0));
    let stored_entry = entry(&[dot(50, 1)], &[]);
    assert_eq!(
        filter.decide(tombstone.clone(), Some(&stored_entry)),
        MergeDecision::Accept(tombstone.clone(), 0)
    );
    let all_behind = MergeFilter { mode: MergeMode::AllBehind, ..filter };
    assert_eq!(
        all_behind.decide(tombstone.clone(), None),
        MergeDecision::Accept(tombstone, 0),
        "another member may still have the deleted value"
    );
    let recent_tombstone = full_delta(&entry(&[], &[dot(101, 1)]));
    assert_eq!(filter.decide(recent_tombstone.clone(), None), MergeDecision::Accept(recent_tombstone, 0));
    let stable_value = full_delta(&entry(&[dot(60, 1)], &[]));
    assert_eq!(filter.decide(stable_value.clone(), None), MergeDecision::Accept(stable_value, 0));
}

/// If both sides are behind, neither can tell whether a missing stable sibling was lost or superseded. The
/// whole entry is therefore skipped (`Rule::WithholdUndecidableEntries`).
#[test]
fn withholds_entry_with_missing_stable_sibling_if_both_sides_are_behind() {
    let filter = MergeFilter { mode: MergeMode::NoAuthority, watermark: at(100) };
    let incoming = full_delta(&entry(&[dot(50, 1), dot(900, 3)], &[]));
    assert_eq!(filter.decide(incoming.clone(), None), MergeDecision::Withhold);
    let stored_entry = entry(&[dot(50, 1)], &[]);
    assert_eq!(filter.decide(incoming.clone(), Some(&stored_entry)), MergeDecision::Accept(incoming, 0));
    let tombstone = full_delta(&entry(&[], &[dot(60, 1)]));
    assert_eq!(filter.decide(tombstone.clone(), Some(&stored_entry)), MergeDecision::Accept(tombstone, 0));
}

/// An *orphan* is a stable sibling that the authority has never seen.
#[test]
fn behind_node_distinguishes_orphaned_from_superseded_siblings() {
    let filter = MergeFilter { mode: MergeMode::Behind, watermark: at(100) };
    let stored_entry = entry(&[dot(50, 1), dot(60, 2), dot(70, 3), dot(900, 4)], &[]);
    // The peer stores the sibling from second 60, knows that the one from 70 was superseded, and has never
    // seen those from 50 and 900. The sibling from 900 is not stable, so it is not an orphan.
    let remote_summary = entry(&[dot(60, 2)], &[dot(70, 3)]).summary();
    assert_eq!(filter.orphaned_dots(&stored_entry, &remote_summary), [dot(50, 1)]);
    let up_to_date = MergeFilter { mode: MergeMode::UpToDate, ..filter };
    assert!(
        up_to_date.orphaned_dots(&stored_entry, &remote_summary).is_empty(),
        "a node that is up to date has no orphans"
    );
    let (retained, orphaned) = split_siblings(&stored_entry, &[dot(50, 1)]);
    assert_eq!((retained.siblings().len(), orphaned.siblings().len()), (3, 1));
    assert!(retained.context().covers(dot(50, 1)));
    let stripped = filter.strip_stable_values(full_delta(&stored_entry));
    assert_eq!(
        stripped.siblings.iter().filter(|sibling| sibling.as_full().is_some()).count(),
        1,
        "stable values are not sent"
    );
}
