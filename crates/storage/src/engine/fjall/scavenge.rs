//! Finds the rows in damaged tables and journals. It searches each file for blocks or items, so it needs no manifest and no
//! index. Without the manifest, the rows of an ingested table have the sequence number 0.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use lsm_tree::coding::Decode;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use xxhash_rust::xxh3::xxh3_128;

use super::check::TREE_COUNT;
use super::pacer::{journal_numbers, journal_path};
use crate::engine::Space;
use crate::engine::chunks::{EncodedValue, decode_value};
use crate::engine::disk::{FoundRow, FoundRowVisitor};
use crate::engine::read_retry::read_readable;

const LARGE_VALUES_TREE: usize = 3;
/// The bytes with which every batch of a journal ends.
const BATCH_TRAILER: &[u8] = b"FJL\x03";

pub(super) fn scavenge(dir: &Path, visit: FoundRowVisitor<'_>) -> io::Result<()> {
    for tree in 1..TREE_COUNT {
        for table in fs::read_dir(dir.join(format!("keyspaces/{tree}/tables"))).into_iter().flatten() {
            scavenge_table(&read_file(&table?.path())?, tree, visit)?;
        }
    }
    let mut order = 0;
    for number in journal_numbers(dir)? {
        scavenge_journal(&read_file(&journal_path(dir, number))?, &mut order, visit)?;
    }
    Ok(())
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    if !path.is_file() {
        return Ok(Vec::new());
    }
    let file = File::open(path)?;
    Ok(read_readable(&file, 0, file.metadata()?.len() as usize).0)
}

/// One write to a tree.
struct Item<'a> {
    tree: usize,
    key: &'a [u8],
    value: Option<&'a [u8]>,
}

impl Item<'_> {
    fn visit(&self, order: u64, visit: FoundRowVisitor<'_>) -> io::Result<()> {
        let Some((prefix, key)) = self.key.split_first() else { return Ok(()) };
        let Some(space) = Space::ALL.into_iter().find(|space| space.index() + 1 == usize::from(*prefix))
        else {
            return Ok(());
        };
        let value = match (self.tree == LARGE_VALUES_TREE, self.value.map(decode_value)) {
            (true, Some(_)) | (false, None) => self.value,
            (false, Some(Some(EncodedValue::Inline(value)))) => Some(value),
            _ => return Ok(()),
        };
        visit(FoundRow { space, key, value, order })
    }
}

fn scavenge_table(mut bytes: &[u8], tree: usize, visit: FoundRowVisitor<'_>) -> io::Result<()> {
    while let Some((_, after_first_byte)) = bytes.split_first() {
        let (block, rest) = parse_block(bytes).unzip();
        bytes = rest.unwrap_or(after_first_byte);
        let Some(block) =
            block.filter(|block| block.header.block_type == BlockType::Data).map(DataBlock::new)
        else {
            continue;
        };
        for item in block.iter().map(|item| item.materialize(block.as_slice())) {
            let value = (!item.is_tombstone()).then_some(&item.value[..]);
            Item { tree, key: &item.key.user_key, value }.visit(item.key.seqno, visit)?;
        }
    }
    Ok(())
}

fn parse_block(mut bytes: &[u8]) -> Option<(Block, &[u8])> {
    bytes.starts_with(&lsm_tree::file::MAGIC_BYTES).then_some(())?;
    let header = Header::decode_from(&mut bytes).ok()?;
    let stored = bytes
        .split_off(..header.data_length as usize)
        .filter(|stored| xxh3_128(stored) == header.checksum.into_u128())?;
    // Only the table's metadata names the compression, and a block may happen to keep its length under it.
    let len = header.uncompressed_length as usize;
    let data = lz4_flex::block::decompress(stored, len)
        .ok()
        .filter(|data| data.len() == len)
        .unwrap_or_else(|| stored.to_vec());
    (data.len() == len).then(|| (Block { header, data: data.into() }, bytes))
}

/// Reads single items, because one batch can have thousands. `order` is the sequence number of the latest batch.
fn scavenge_journal(bytes: &[u8], order: &mut u64, visit: FoundRowVisitor<'_>) -> io::Result<()> {
    let mut position = 0;
    while let Some((before, rest @ [_, ..])) = bytes.split_at_checked(position) {
        position += 1;
        if let Some((item, after)) = parse_item(rest) {
            item.visit(*order, visit)?;
            position = bytes.len() - after.len();
        } else if let Some([1, _, _, _, _, sequence @ ..]) = rest.first_chunk::<13>()
            && (before.is_empty() || before.ends_with(BATCH_TRAILER))
        {
            *order = u64::from_le_bytes(*sequence);
            position += 12;
        }
    }
    Ok(())
}

/// An item has a tag, its kind, its compression, its tree, the length of its key, and twice the length of its value.
fn parse_item(bytes: &[u8]) -> Option<(Item<'_>, &[u8])> {
    let ([2, kind @ (0 | 1), 0, tree @ 1..=3, 0, 0, 0, 0, 0, 0, 0, key_len @ ..], rest) =
        bytes.split_first_chunk::<13>()?
    else {
        return None;
    };
    let (value_len, rest) = rest.split_first_chunk::<4>()?;
    let (key, rest) = rest.strip_prefix(value_len)?.split_at_checked(u16::from_le_bytes(*key_len).into())?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value_len) as usize)?;
    Some((Item { tree: usize::from(*tree), key, value: (*kind == 0).then_some(value) }, rest))
}
