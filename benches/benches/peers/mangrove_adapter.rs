//! Adapts Mangrove's diff search, either with automatic method selection or restricted to the tree or the
//! sketch.

use std::marker::PhantomData;

use mangrove_benches::SortedReplica;
use merkle::{
    DiffMessage, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotEntry, SnapshotReader, Tree,
};

use crate::method::{ReconciliationMethod, SessionStats};
use crate::workload::{Item, Key, Workload};

/// Two replicas, each with sorted entries, a Merkle tree and a sketch.
pub struct MangroveMethod<W> {
    first: SortedReplica,
    second: SortedReplica,
    strategy: PhantomData<W>,
}

/// Selects the diff method at compile time.
pub trait Strategy {
    /// The name displayed in the results.
    const NAME: &'static str;
    /// The description of the settings displayed in the results.
    const SETTINGS: &'static str;
    /// The responder's preferred method.
    const PREFERENCE: MethodPreference;
}

/// Lets the responder choose the method.
pub struct AutoSelect;

impl Strategy for AutoSelect {
    const NAME: &'static str = "Mangrove";
    const SETTINGS: &'static str =
        "tree summaries, then sketch or tree as the responder chooses; the overhead includes both";
    const PREFERENCE: MethodPreference = MethodPreference::Auto;
}

/// Uses only the Merkle tree.
pub struct TreeOnly;

impl Strategy for TreeOnly {
    const NAME: &'static str = "Mangrove, tree only";
    const SETTINGS: &'static str = "tree summaries, then a walk of the Merkle tree";
    const PREFERENCE: MethodPreference = MethodPreference::Tree;
}

/// Uses the sketch whenever it can be decoded.
pub struct SketchOnly;

impl Strategy for SketchOnly {
    const NAME: &'static str = "Mangrove, sketch only";
    const SETTINGS: &'static str =
        "tree summaries, then sketch cells; falls back to the tree if decoding fails";
    const PREFERENCE: MethodPreference = MethodPreference::Sketch;
}

fn token(key: &Key) -> u64 {
    u64::from_be_bytes(blake3::hash(key).as_bytes()[..8].try_into().unwrap())
}

fn build_replica(items: &[Item]) -> SortedReplica {
    let entry = |(key, digest): &Item| -> SnapshotEntry { (token(key), key[..].into(), *digest) };
    SortedReplica::new(items.iter().map(entry).collect())
}

/// One side of a search.
struct SearchDriver<'a> {
    snapshot: &'a SortedReplica,
    search: DiffSearch,
    differing_keys: Vec<Key>,
}

impl SearchDriver<'_> {
    /// Starts the search or handles one message, then continues until the search waits or finishes.
    fn step(&mut self, incoming: Option<DiffMessage>, outgoing: &mut Vec<DiffMessage>) {
        let mut step = match incoming {
            None => self.search.start(self.snapshot).unwrap(),
            Some(message) => self.search.handle_message(self.snapshot, message).unwrap(),
        };
        loop {
            self.differing_keys
                .extend(step.differing.iter().map(|entry| Key::try_from(&entry.1[..]).unwrap()));
            outgoing.extend(step.message);
            match step.next {
                NextAction::Resume => step = self.search.resume(self.snapshot).unwrap(),
                NextAction::Wait | NextAction::Done => return,
            }
        }
    }
}

impl<W: Strategy> ReconciliationMethod for MangroveMethod<W> {
    type State = Tree;

    const NAME: &'static str = W::NAME;
    const SETTINGS: &'static str = W::SETTINGS;
    const MEASURE_OVERHEAD: bool = matches!(W::PREFERENCE, MethodPreference::Auto);

    fn build_state(common: &[Item]) -> Tree {
        let mut tree = Tree::with_capacity(common.len() as u64);
        common.iter().for_each(|(key, digest)| tree.update(token(key), None, Some(*digest)));
        tree
    }

    fn build_pair(_: &Tree, workload: &Workload) -> MangroveMethod<W> {
        let (first, second) =
            (build_replica(&workload.first_items()), build_replica(&workload.second_items()));
        MangroveMethod { first, second, strategy: PhantomData }
    }

    fn run_session(&self) -> SessionStats {
        let mut session = SessionStats { round_trips: 1, ..SessionStats::default() };
        let initiator_summary = session.send(&self.first.tree_summary().unwrap());
        let responder_summary = session.send(&self.second.tree_summary().unwrap());
        let search = DiffSearch::initiator(
            &self.first.tree_summary().unwrap(),
            &responder_summary,
            DigestWidth::Truncated,
        );
        let mut initiator = SearchDriver { snapshot: &self.first, search, differing_keys: Vec::new() };
        let search = DiffSearch::responder(
            &self.second.tree_summary().unwrap(),
            &initiator_summary,
            DigestWidth::Truncated,
            W::PREFERENCE,
        );
        let mut responder = SearchDriver { snapshot: &self.second, search, differing_keys: Vec::new() };
        let mut outgoing = Vec::new();
        initiator.step(None, &mut outgoing);
        responder.step(None, &mut outgoing);
        let mut responder_sent_last = true;
        while !outgoing.is_empty() {
            session.round_trips += usize::from(!responder_sent_last);
            let receiver = if responder_sent_last { &mut initiator } else { &mut responder };
            for message in std::mem::take(&mut outgoing) {
                receiver.step(Some(session.send(&message)), &mut outgoing);
            }
            responder_sent_last = !responder_sent_last;
        }
        session.differing_keys = initiator.differing_keys;
        session.differing_keys.extend(responder.differing_keys);
        session
    }

    fn apply_writes(tree: &mut Tree, updates: &[(Item, Item)]) -> Option<()> {
        updates.iter().for_each(|(old, new)| tree.update(token(&old.0), Some(old.1), Some(new.1)));
        Some(())
    }
}
