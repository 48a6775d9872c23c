//! Test stores, and a driver for the diff search, which finds the keys that differ between two stores. The
//! driver runs both sides and passes every message through the wire encoding.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};

use crate::{
    DiffError, DiffMessage, DiffSearch, DigestWidth, MESSAGE_BYTES_MAX, MethodChoice, MethodPreference,
    NextAction, RangeDigest, SketchCells, SnapshotEntry, SnapshotError, SnapshotReader, TokenPrefix, Tree,
    TreeSummary,
};

/// The digest of each entry, by token (the key's hash position) and key.
pub type StoreData = BTreeMap<(u64, Box<[u8]>), u128>;

/// An immutable store that consists of sorted entries and their Merkle tree.
#[derive(Clone)]
pub struct StaticStore {
    pub entries: Vec<SnapshotEntry>,
    pub tree: Tree,
}

impl StaticStore {
    /// Builds a store from `data`, with a tree that is sized for `expected_keys` keys.
    pub fn new(data: &StoreData, expected_keys: u64) -> StaticStore {
        let entries = data.iter().map(|((token, key), digest)| (*token, key.clone(), *digest)).collect();
        StaticStore::from_entries(entries, expected_keys)
    }

    /// Builds a store from entries that are sorted by token and then by key.
    pub fn from_entries(entries: Vec<SnapshotEntry>, expected_keys: u64) -> StaticStore {
        let mut tree = Tree::with_capacity(expected_keys);
        for (token, _, digest) in &entries {
            tree.update(*token, None, Some(*digest));
        }
        StaticStore { entries, tree }
    }
}

impl SnapshotReader for StaticStore {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        Ok(self.tree.tree_summary())
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.tree.range(prefix)
    }

    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError> {
        let mut page = Vec::new();
        self.scan(first, last, after, limit, &mut |token, key, digest| {
            page.push((token, key.into(), digest))
        })?;
        Ok(page)
    }

    fn scan(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(u64, &[u8], u128),
    ) -> Result<(), SnapshotError> {
        let is_before_start = |entry: &SnapshotEntry| match after {
            Some(after) => (entry.0, &*entry.1) <= after,
            None => entry.0 < first,
        };
        let start = self.entries.partition_point(is_before_start);
        let page = self.entries[start..].iter().take_while(|entry| entry.0 <= last).take(limit);
        page.for_each(|(token, key, digest)| visit(*token, key, *digest));
        Ok(())
    }

    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError> {
        Ok(self.tree.cells(from, to))
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        let index = self.entries.binary_search_by(|entry| (entry.0, &*entry.1).cmp(&(token, key)));
        Ok(index.ok().map(|index| self.entries[index].2))
    }
}

/// Returns the digest of one version of a key.
pub fn digest(key: &[u8], version: u64) -> u128 {
    let hash = blake3::Hasher::new_keyed(&[7; 32]).update(key).update(&version.to_le_bytes()).finalize();
    u128::from_le_bytes(hash.as_bytes()[..16].try_into().unwrap())
}

/// Returns the digest of an entry whose token is arbitrary instead of the key's hash. The digest covers the
/// token, so entries with equal keys but different tokens have different digests.
pub fn synthetic_digest(token: u64, key: &[u8], version: u64) -> u128 {
    digest(&[&token.to_le_bytes(), key].concat(), version)
}

/// Returns the hash position of `key`.
pub fn token(key: &[u8]) -> u64 {
    u64::from_be_bytes(blake3::hash(key).as_bytes()[..8].try_into().unwrap())
}

/// Returns the entries of `local` that are missing from `remote` or have a different digest there. This full
/// comparison is the reference for the diff searches.
pub fn differing_entries(local: &[SnapshotEntry], remote: &[SnapshotEntry]) -> Vec<SnapshotEntry> {
    let mut remote = remote.iter().peekable();
    let is_missing_or_different = |entry: &&SnapshotEntry| {
        while remote.next_if(|other| (other.0, &other.1) < (entry.0, &entry.1)).is_some() {}
        remote
            .next_if(|other| (other.0, &other.1) == (entry.0, &entry.1))
            .is_none_or(|other| other.2 != entry.2)
    };
    local.iter().filter(is_missing_or_different).cloned().collect()
}

pub fn encode(message: &DiffMessage) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, bincode::config::standard()).unwrap()
}

pub fn decode(bytes: &[u8]) -> Option<DiffMessage> {
    let config = bincode::config::standard().with_limit::<{ 2 * MESSAGE_BYTES_MAX }>();
    let (message, bytes_read) = bincode::serde::decode_from_slice(bytes, config).ok()?;
    (bytes_read == bytes.len()).then_some(message)
}

pub fn summary_len(summary: &TreeSummary) -> usize {
    bincode::serde::encode_to_vec(summary, bincode::config::standard()).unwrap().len()
}

/// The outcome and the cost of a diff search.
#[derive(Debug, Default)]
pub struct SearchResult {
    /// The entries that the initiator reported as differing.
    pub initiator_entries: Vec<SnapshotEntry>,
    /// The entries that the responder reported as differing.
    pub responder_entries: Vec<SnapshotEntry>,
    /// The size of each message in bytes, grouped by turn. A turn consists of the messages that one side
    /// sends before it waits for the other. The responder has the first turn.
    pub message_sizes_by_turn: Vec<Vec<usize>>,
    /// The combined size of the two tree summaries that open the session.
    pub summary_bytes: usize,
    /// The responder's final choice of diff method.
    pub choice: Option<MethodChoice>,
}

impl SearchResult {
    pub fn total_bytes(&self) -> usize {
        self.summary_bytes + self.message_sizes_by_turn.iter().flatten().sum::<usize>()
    }

    pub fn message_count(&self) -> usize {
        self.message_sizes_by_turn.iter().map(Vec::len).sum()
    }

    /// Returns the number of round trips, including the exchange of tree summaries. The responder sends its
    /// first turn together with its summary.
    pub fn round_trips(&self) -> usize {
        (1 + self.message_sizes_by_turn.len().max(1)).div_ceil(2)
    }
}

/// Runs one side of a search, and collects its outgoing messages and differing entries.
pub struct SearchDriver<'a, S> {
    snapshot: &'a S,
    pub search: DiffSearch,
    pub differing: Vec<SnapshotEntry>,
    pub outbox: Vec<Vec<u8>>,
    pub is_done: bool,
}

impl<'a, S: SnapshotReader> SearchDriver<'a, S> {
    pub fn new(snapshot: &'a S, search: DiffSearch) -> SearchDriver<'a, S> {
        SearchDriver { snapshot, search, differing: Vec::new(), outbox: Vec::new(), is_done: false }
    }

    /// Starts the search, and runs it until it finishes or has to wait for the peer.
    pub fn start(&mut self) -> Result<(), DiffError> {
        self.advance(None)
    }

    /// Starts the search if `message` is `None`, and otherwise handles the message. Then runs the search
    /// until it finishes or has to wait for the peer.
    pub fn advance(&mut self, message: Option<DiffMessage>) -> Result<(), DiffError> {
        let mut step = match message {
            None => self.search.start(self.snapshot)?,
            Some(message) => self.search.handle_message(self.snapshot, message)?,
        };
        loop {
            // A step reports at most 2,048 entries.
            assert!(step.differing.len() <= 2048);
            self.differing.extend(step.differing);
            if let Some(message) = step.message {
                let bytes = encode(&message);
                assert_eq!(bytes.len(), message.encoded_len());
                assert!(bytes.len() <= MESSAGE_BYTES_MAX);
                self.outbox.push(bytes);
            }
            match step.next {
                NextAction::Resume => step = self.search.resume(self.snapshot)?,
                NextAction::Wait => return Ok(()),
                NextAction::Done => {
                    self.is_done = true;
                    return Ok(());
                }
            }
        }
    }
}

/// Finds the differences between two snapshots by descending their Merkle trees. `width` selects truncated or
/// full digests.
pub fn search_by_tree<A: SnapshotReader, B: SnapshotReader>(
    a: &A,
    b: &B,
    width: DigestWidth,
) -> Result<SearchResult, DiffError> {
    search_with_preference(a, b, width, MethodPreference::Tree)
}

/// Finds the differences between the initiator `a` and the responder `b`. The responder chooses the method
/// according to `preference`. The method is either the Merkle tree or the *sketch*, a rateless IBLT
/// (invertible Bloom lookup table) that consists of *cells*.
pub fn search_with_preference<A: SnapshotReader, B: SnapshotReader>(
    a: &A,
    b: &B,
    width: DigestWidth,
    preference: MethodPreference,
) -> Result<SearchResult, DiffError> {
    let (initiator_summary, responder_summary) = (a.tree_summary()?, b.tree_summary()?);
    let mut initiator =
        SearchDriver::new(a, DiffSearch::initiator(&initiator_summary, &responder_summary, width));
    let mut responder = SearchDriver::new(
        b,
        DiffSearch::responder(&responder_summary, &initiator_summary, width, preference),
    );
    let summary_bytes = summary_len(&initiator_summary) + summary_len(&responder_summary);
    let mut message_sizes_by_turn = Vec::new();
    initiator.start()?;
    responder.start()?;
    assert!(initiator.outbox.is_empty());
    loop {
        let messages = std::mem::take(&mut responder.outbox);
        if !deliver(messages, &mut initiator, &mut message_sizes_by_turn)? {
            break;
        }
        let messages = std::mem::take(&mut initiator.outbox);
        if !deliver(messages, &mut responder, &mut message_sizes_by_turn)? {
            break;
        }
    }
    assert!(initiator.is_done && responder.is_done, "both sides should finish");
    let (choice, initiator_choice) = (responder.search.method_choice(), initiator.search.method_choice());
    assert_eq!(
        choice.map(|choice| choice.method),
        initiator_choice.map(|choice| choice.method),
        "both sides should agree on the method"
    );
    for differing in [&initiator.differing, &responder.differing] {
        assert!(
            differing.windows(2).all(|pair| (pair[0].0, &pair[0].1) < (pair[1].0, &pair[1].1)),
            "the differing entries should be sorted"
        );
    }
    Ok(SearchResult {
        initiator_entries: initiator.differing,
        responder_entries: responder.differing,
        message_sizes_by_turn,
        summary_bytes,
        choice,
    })
}

/// Delivers the messages of one turn to the other side. Returns false if there were none.
fn deliver<S: SnapshotReader>(
    messages: Vec<Vec<u8>>,
    receiver: &mut SearchDriver<'_, S>,
    message_sizes_by_turn: &mut Vec<Vec<usize>>,
) -> Result<bool, DiffError> {
    if messages.is_empty() {
        return Ok(false);
    }
    message_sizes_by_turn.push(messages.iter().map(Vec::len).collect());
    for bytes in messages {
        assert!(receiver.outbox.is_empty(), "a side sent a message during its peer's turn");
        receiver.advance(Some(decode(&bytes).unwrap()))?;
    }
    Ok(true)
}

/// Generates arbitrary tokens. Some are equal, or so close together that the sketch cannot tell them apart.
pub fn any_token() -> impl Strategy<Value = u64> {
    prop_oneof![3 => any::<u64>(), 1 => 0..9_u64, 1 => (0..16_u64).prop_map(|top| top << 60)]
}

/// Generates two stores with fewer than `entries_max` entries. Each entry is equal in both stores, has
/// different versions, or is missing from one store.
///
/// Each entry draws a random number, its *variant*, below `variant_count`. The entry differs only if its
/// variant is below a random threshold of at most 5. A higher `variant_count` therefore makes fewer entries
/// differ.
pub fn any_store_pair(
    entries_max: usize,
    variant_count: u8,
) -> impl Strategy<Value = (StoreData, StoreData)> {
    let entry = (any_token(), 0..2_u8, 0..variant_count);
    (vec(entry, 0..entries_max), 0..6_u8).prop_map(|(entries, variant_threshold)| {
        let (mut a, mut b) = (StoreData::new(), StoreData::new());
        for (token, key, variant) in entries {
            let insert = |data: &mut StoreData, version| {
                data.insert((token, [key].into()), synthetic_digest(token, &[key], version))
            };
            match variant {
                variant if variant >= variant_threshold => {
                    insert(&mut a, 0);
                    insert(&mut b, 0);
                }
                0 => {
                    insert(&mut a, 0);
                    insert(&mut b, 1);
                }
                variant if variant % 2 == 0 => drop(insert(&mut a, 0)),
                _ => drop(insert(&mut b, 0)),
            }
        }
        (a, b)
    })
}
