//! *Record frames*, the data frames of a bulk transfer. Each item is a whole entry with an explicit key.
//!
//! The sender packs its stored records without hashing them, and adds the sum of their stored digests. The receiver
//! needs each entry's digest for its Merkle tree anyway. By comparing the sums, it verifies the whole path from the
//! sender's disk, and each entry is hashed only once.

use bytes::Bytes;
use model::Entry;
use model::compact::EntryFields;
use storage::{RecordBatch, Store, UnverifiedRecord};

use super::{
    DataItem, ItemHeader, KeyRef, Packer, UnpackError, Unpacker, ValueHashes, pack_shape,
    pack_sibling_fields, sibling_flags, unpack_items,
};

/// The byte that precedes the digest sum, which is little-endian.
const DIGEST_SUM_MARKER: u8 = 0xc1;
/// The tag of [`KeyRef::Explicit`].
const EXPLICIT_KEY_TAG: u8 = 0;

/// Encodes a record frame. Also returns the total size of its keys and encoded siblings.
pub fn pack_records(records: &[UnverifiedRecord<'_>]) -> (Bytes, usize) {
    let mut packer = Packer::new(records.iter().map(|record| &record.fields.context));
    let digest_sum = records.iter().fold(0, |sum: u128, record| sum.wrapping_add(record.digest));
    packer.body.push(DIGEST_SUM_MARKER);
    packer.put_bytes(&digest_sum.to_le_bytes());
    let (mut dots, mut payload_bytes) = (Vec::new(), 0);
    for UnverifiedRecord { key, fields: EntryFields { context, siblings, max_expiry, .. }, .. } in records {
        dots.clear();
        dots.extend(siblings.iter().map(|sibling| sibling.dot));
        let header = ItemHeader { context, max_expiry: *max_expiry };
        let flags = header.flags(&dots) | sibling_flags(siblings.iter().copied());
        pack_shape(flags, EXPLICIT_KEY_TAG, dots.len(), &mut packer);
        packer.put_key(key);
        header.pack(flags, &dots, &mut packer);
        let start = packer.body.len();
        siblings.iter().for_each(|sibling| pack_sibling_fields(*sibling, flags, &mut packer));
        payload_bytes += key.len() + packer.body.len() - start;
    }
    (packer.finish(), payload_bytes)
}

/// A verified record frame.
#[derive(Debug)]
pub struct RecordFrame {
    pub batch: RecordBatch,
    /// The total size of the keys and encoded siblings.
    pub payload_bytes: usize,
    /// The position of the first item.
    items: Unpacker,
}

impl RecordFrame {
    /// Decodes and verifies a data frame for `store`. Returns `None` if it is not a record frame.
    pub fn unpack(frame: &Bytes, store: &Store) -> Result<Option<Self>, UnpackError> {
        let mut items = Unpacker::new(frame.clone())?;
        if items.read_byte() != Ok(DIGEST_SUM_MARKER) {
            return Ok(None);
        }
        let digest_sum = u128::from_le_bytes(items.read_array()?);
        // A small record is about half as large again as its item.
        let (mut builder, mut payload_bytes) = (store.build_record_batch(frame.len() * 7 / 4), 0);
        for item in unpack_items(items.clone(), ValueHashes::PerFrame) {
            let DataItem { key_ref: KeyRef::Explicit(key), delta, sibling_bytes } = item? else {
                return Err(UnpackError::Invalid);
            };
            let is_whole = !delta.has_sibling_references();
            if !is_whole || !delta.resolve(&Entry::default()).is_ok_and(|entry| builder.push(&key, &entry)) {
                return Err(UnpackError::Invalid);
            }
            payload_bytes += key.as_bytes().len() + sibling_bytes;
        }
        let batch = builder.finish();
        if batch.digest_sum() != digest_sum {
            return Err(UnpackError::HashMismatch);
        }
        Ok(Some(Self { batch, payload_bytes, items }))
    }

    /// Decodes the frame again, as the items of an ordinary data frame.
    pub fn into_items(self) -> Result<Vec<DataItem>, UnpackError> {
        unpack_items(self.items, ValueHashes::PerFrame).collect()
    }
}
