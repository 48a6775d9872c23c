//! Finds the rows in a damaged log. It reads the newest intact version of every leaf, so it needs no inner node and no
//! snapshot. It cannot tell to which tree a leaf belongs.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::path::Path;

use super::SEGMENT_BYTES;
use super::log_file::{Message, MessageKind, read_bytes, read_number, visit_messages};
use super::page::PageReader;
use super::rescue::{self, visit_rescued};
use crate::engine::Space;
use crate::engine::chunks::{EncodedValue, LargeValueHeader, decode_chunk_key, decode_value};
use crate::engine::disk::{FoundRow, FoundRowVisitor};
use crate::engine::paths::with_path;
use crate::engine::read_retry::read_readable;

/// The place of some bytes in a file and in the order of the log.
#[derive(Clone, Copy)]
struct Location<'a> {
    file: &'a File,
    file_offset: u64,
    len: usize,
    order: u64,
}

impl Location<'_> {
    fn read(self) -> Vec<u8> {
        read_readable(self.file, self.file_offset, self.len).0
    }
}

#[derive(Default)]
struct Leaf<'a> {
    /// The bytes that all keys share and omit.
    prefix: Vec<u8>,
    values: BTreeMap<Vec<u8>, Location<'a>>,
}

impl<'a> Leaf<'a> {
    /// Applies a message. Returns `None` if it changes no rows.
    fn apply(&mut self, kind: MessageKind, mut body: &[u8], message: Location<'a>) -> Option<()> {
        let input = &mut body;
        let locate_value = |input: &mut &[u8]| {
            let len = read_bytes(input)?.len();
            Some(Location {
                file_offset: message.file_offset + (message.len - input.len() - len) as u64,
                len,
                ..message
            })
        };
        if kind == MessageKind::Link {
            match (input.split_off_first()?, read_bytes(input)?) {
                (0, key) => self.values.insert(key.to_vec(), locate_value(input)?),
                (1, key) => self.values.remove(key),
                _ => return None,
            };
            return Some(());
        }
        let (_next, _merging_child) = (read_number(input)?, read_number(input)?);
        let (_is_merging, prefix_len) = (input.split_off_first()?, *input.split_off_first()?);
        let (lower_bound, _upper_bound) = (read_bytes(input)?, read_bytes(input)?);
        self.prefix = lower_bound.get(..usize::from(prefix_len))?.to_vec();
        input.split_off_first().filter(|is_inner_node| **is_inner_node == 0)?;
        let keys: Vec<_> = (0..read_number(input)?).map(|_| read_bytes(input)).collect::<Option<_>>()?;
        self.values =
            keys.into_iter().map(|key| Some((key.to_vec(), locate_value(input)?))).collect::<Option<_>>()?;
        Some(())
    }
}

/// Applies a message whose position counts from `file_offset`.
fn add_message<'a>(
    leaves: &mut BTreeMap<u64, Leaf<'a>>,
    message: &Message<'_>,
    file: &'a File,
    file_offset: u64,
) {
    let (len, start) = (message.body.len(), (message.end - message.body.len()) as u64);
    let order = message
        .segment_number
        .saturating_mul(SEGMENT_BYTES as u64)
        .saturating_add(start % SEGMENT_BYTES as u64);
    if matches!(message.kind, MessageKind::Node | MessageKind::Replacement) {
        leaves.remove(&message.node);
    }
    if matches!(message.kind, MessageKind::Node | MessageKind::Link) {
        let location = Location { file, file_offset: file_offset + start, len, order };
        leaves.entry(message.node).or_default().apply(message.kind, message.body, location);
    }
}

pub(super) fn scavenge(dir: &Path, visit: FoundRowVisitor<'_>) -> io::Result<()> {
    let path = dir.join("db");
    let log = File::open(&path).map_err(|error| with_path(&path, &error))?;
    // The rescued leaves are separate candidates, so they cannot hide anything that the log still has.
    let rescue_file = File::open(dir.join(rescue::FILE_NAME));
    let (mut rescued_leaves, mut leaves) = (BTreeMap::new(), BTreeMap::new());
    if let Ok(file) = &rescue_file {
        visit_rescued(file, |message| add_message(&mut rescued_leaves, message, file, 0));
    }
    visit_messages(&log, |message, file_offset| add_message(&mut leaves, message, &log, file_offset))?;
    let rows = || {
        rescued_leaves.values().chain(leaves.values()).flat_map(|leaf| {
            leaf.values.iter().map(|(key, value)| ([&leaf.prefix[..], key].concat(), *value))
        })
    };
    // An older version of a leaf can still have the empty placeholder of a chunk that has moved to another leaf.
    let chunks: HashMap<_, _> = rows()
        .filter(|(_, value)| value.len > 0)
        .filter_map(|(key, value)| Some((decode_chunk_key(&key)?, value)))
        .collect();
    let assemble = |header: LargeValueHeader<'_>| -> Vec<u8> {
        (1..)
            .map_while(|index| chunks.get(&(header.id.get(), index)))
            .flat_map(|chunk| chunk.read())
            .collect()
    };
    for (key, location) in rows() {
        let mut visit_encoded = |key: &[u8], encoded: &[u8]| {
            let mut found = |space, value: &[u8]| {
                visit(FoundRow { space, key, value: Some(value), order: location.order })
            };
            match decode_value(encoded) {
                Some(EncodedValue::Inline([])) => found(Space::KeyIndex, &[]),
                Some(EncodedValue::Inline(value)) => found(Space::Entries, value),
                Some(EncodedValue::Large(header)) => found(Space::Entries, &assemble(header)),
                None => Ok(()),
            }
        };
        let value = location.read();
        match PageReader::new(&value).and_then(PageReader::into_rows) {
            Ok(page) => page.iter().try_for_each(|row| visit_encoded(&row.key, row.value))?,
            Err(_) => visit_encoded(&key, &value)?,
        }
    }
    Ok(())
}
