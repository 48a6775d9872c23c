//! Fuzzes the two components that find the differences between nodes: the sketch decoder and the diff search
//! protocol. Both receive data from an untrusted peer. The *sketch* is a rateless IBLT (invertible Bloom
//! lookup table), whose buckets are called *cells*.

use merkle::{
    DecodeStatus, DiffMessage, DiffSearch, DigestWidth, MESSAGE_BYTES_MAX, MethodPreference, NextAction,
    RangeDigest, SketchCells, SketchDecoder, SketchField, SnapshotEntry, SnapshotError, SnapshotReader,
    TokenPrefix, Tree, TreeSummary, pack_cells, unpack_cells,
};

/// The fuzz target `sketch_decode`. Asserts that decoding arbitrary sketch cells finishes in a bounded number
/// of steps.
///
/// The first byte configures the test, and the remaining bytes are the cells.
///
/// - Bit 0 selects the finite field.
/// - Bit 1 makes every cell appear to contain exactly one *unit*. A unit is an item of the sketch: a small
///   range of key hashes.
/// - The upper six bits are the number of cells that the decoder receives at a time.
pub fn sketch_decode(data: &[u8]) {
    let Some((flags, bytes)) = data.split_first() else { return };
    let field = if flags & 1 == 0 { SketchField::Small } else { SketchField::Large };
    let aligned_len = bytes.len() - bytes.len() % field.cell_bytes();
    let Some(mut cells) = unpack_cells(field, &bytes[..aligned_len]) else { return };
    let mut packed = Vec::new();
    pack_cells(field, &cells, &mut packed);
    assert_eq!(packed, bytes[..aligned_len], "the encoding is canonical");
    if flags & 2 != 0 {
        // A cell that contains only unit k with value v is (v, kv, k²v). The decoder can peel (extract) the
        // unit from such a cell, so these cells exercise more code than random cells do.
        for [value, unit, square] in &mut cells {
            let prime = field.prime();
            let product = |a: u32, b: u32| (u64::from(a) * u64::from(b) % prime) as u32;
            *square = product(product(*value, *unit), *unit);
            *unit = product(*value, *unit);
        }
    }
    let mut decoder = SketchDecoder::new(field);
    let chunk_len = usize::from(flags >> 2).max(1);
    for chunk in cells.chunks(chunk_len) {
        decoder.push(chunk);
        let mut steps = 0;
        let status = loop {
            match decoder.step(1) {
                DecodeStatus::InProgress => steps += 1,
                status => break status,
            }
            // The decoder stops once it has peeled (extracted) more than `cell_count + 64` units, so it peels
            // at most `cell_count + 65`. This test allows 40 steps per unit.
            assert!(steps <= 40 * (decoder.cell_count() + 65));
        };
        assert!(decoder.peeled_count() <= decoder.cell_count() + 65);
        let units = decoder.differing_units();
        assert!(units.windows(2).all(|pair| pair[0] < pair[1]));
        assert!(units.iter().all(|unit| u64::from(*unit) < field.prime()));
        // The decoder's estimate of the number of differing units is at most 64 per cell.
        assert!((1..=64 * cells.len() as u64 + 1).contains(&decoder.estimate_unit_count()));
        if status == DecodeStatus::PeelLimitExceeded {
            break;
        }
    }
}

/// The fuzz target `find_message`, which covers the diff search. It feeds arbitrary messages to a search,
/// which must either continue or return an error. Asserts that the search reports only entries of the local
/// store, in order and without duplicates.
///
/// The first byte configures the search (see `new_search`). The remaining bytes are bincode-encoded messages.
pub fn find_message(data: &[u8]) {
    let Some((flags, mut rest)) = data.split_first() else { return };
    let store = new_local_store();
    let mut search = new_search(&store, *flags);
    let mut differing_entries = Vec::new();
    let mut result = search.start(&store);
    while let Ok(step) = result {
        if let Some(message) = &step.message {
            let bytes = bincode::serde::encode_to_vec(message, bincode::config::standard()).unwrap();
            assert_eq!(bytes.len(), message.encoded_len());
            assert!(bytes.len() <= MESSAGE_BYTES_MAX);
        }
        differing_entries.extend(step.differing);
        result = match step.next {
            NextAction::Resume => search.resume(&store),
            NextAction::Done => break,
            NextAction::Wait => {
                let config = bincode::config::standard().with_limit::<{ 2 * MESSAGE_BYTES_MAX }>();
                let Ok((message, bytes_read)) =
                    bincode::serde::decode_from_slice::<DiffMessage, _>(rest, config)
                else {
                    break;
                };
                rest = &rest[bytes_read..];
                search.handle_message(&store, message)
            }
        };
    }
    assert!(differing_entries.windows(2).all(|pair| (pair[0].0, &pair[0].1) < (pair[1].0, &pair[1].1)));
    assert!(differing_entries.iter().all(|entry| store.entries.contains(entry)));
}

/// Creates the search under test. Bits 0 and 1 of `flags` select the role (initiator or responder) and the
/// search method, bit 3 selects full-width digests, and bit 4 makes the peer claim an impossibly large number
/// of entries.
pub fn new_search(store: &FuzzStore, flags: u8) -> DiffSearch {
    let local_summary = store.tree_summary().unwrap();
    let mut remote_summary = local_summary;
    remote_summary.root.sum ^= 1;
    remote_summary.root.count = if flags & 16 == 0 { 300 } else { u64::MAX };
    let width = if flags & 8 == 0 { DigestWidth::Truncated } else { DigestWidth::Full };
    match flags & 3 {
        0 => DiffSearch::initiator(&local_summary, &remote_summary, width),
        1 => DiffSearch::responder(&local_summary, &remote_summary, width, MethodPreference::Sketch),
        2 => DiffSearch::responder(&local_summary, &remote_summary, width, MethodPreference::Tree),
        _ => DiffSearch::responder(&local_summary, &remote_summary, width, MethodPreference::Auto),
    }
}

/// Returns the local store of the search, which always contains the same 300 entries.
pub fn new_local_store() -> FuzzStore {
    FuzzStore::new((0..300).map(|number| numbered_entry(number, 0)).collect())
}

/// Returns the entry with the given number, as a tuple of token (key hash), key and digest. Each `version` of
/// an entry has a different digest.
pub fn numbered_entry(number: u64, version: u8) -> SnapshotEntry {
    let key = number.to_le_bytes();
    let token = u64::from_be_bytes(blake3::hash(&key).as_bytes()[..8].try_into().unwrap());
    let digest = blake3::hash(&[&key[..], &[version]].concat());
    (token, Box::from(key), u128::from_le_bytes(digest.as_bytes()[16..].try_into().unwrap()))
}

/// A minimal in-memory `SnapshotReader`.
pub struct FuzzStore {
    pub entries: Vec<SnapshotEntry>,
    pub tree: Tree,
}

impl FuzzStore {
    pub fn new(mut entries: Vec<SnapshotEntry>) -> FuzzStore {
        entries.sort_unstable();
        let mut tree = Tree::with_capacity(300);
        entries.iter().for_each(|(token, _, digest)| tree.update(*token, None, Some(*digest)));
        FuzzStore { entries, tree }
    }
}

impl SnapshotReader for FuzzStore {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        Ok(self.tree.tree_summary())
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.tree.range(prefix)
    }

    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError> {
        Ok(self.tree.cells(from, to))
    }

    fn entries(
        &self,
        first_token: u64,
        last_token: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError> {
        let is_after_cursor = |entry: &&SnapshotEntry| match after {
            Some(after) => (entry.0, &*entry.1) > after,
            None => entry.0 >= first_token,
        };
        let page = self.entries.iter().filter(is_after_cursor).take_while(|entry| entry.0 <= last_token);
        Ok(page.take(limit).cloned().collect())
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        let matching = self.entries.iter().find(|entry| entry.0 == token && *entry.1 == *key);
        Ok(matching.map(|entry| entry.2))
    }
}
