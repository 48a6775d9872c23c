//! The compact binary encoding of the frames that exchange entries in an anti-entropy session. One side
//! *offers* the keys that differ, and the other side *requests* what it lacks. *Data* frames carry the
//! values.
//!
//! With small values, a generic encoding would spend most of its bytes on metadata. So each frame starts with
//! the fields that its items share, and one *shape* byte per item indicates which optional fields follow.
//!
//! The format uses these terms:
//!
//! - A *dot* identifies one write by its writer and time. An entry's *context* is a version vector, and also
//!   covers every write up to a time called its *floor*.
//! - A *component* of a context is the latest dot of one writer. An *extra* component is one that cannot be
//!   derived from the siblings' dots.
//! - A *full* sibling is sent with its value. Any other sibling (a *reference*) is sent only as a dot,
//!   because the receiver does not need its value.
//! - A *blank* entry is the entry of a key that was never written.
//!
//! In the format below, numbers in parentheses are sizes in bytes. `header` is the header of one item, not of
//! the frame.
//!
//! ```text
//! frame    newest time in ms (varint), writer count (varint), each writer (8), then items until the end
//! time     (newest - ms) << 1 | has_counter (varint), then the counter (varint) if it is not zero
//! dot      index of the writer (varint), time
//! shape    bits 0-3: flags; bits 4-5: sibling count (3 means that a varint follows); bits 6-7: key_ref tag
//! header   unless IMPLICIT_CONTEXT: extra component count << 1 | has_floor (varint), the floor (time) if it
//!                                   is not zero, each extra component (dot)
//!          if HAS_EXPIRY: the entry's maximum expiry (8)
//! key      length (varint), bytes
//! key_ref  tag 0: key; tag 1: skipped offers (varint); tag 2: nothing (the next request)
//! offer    shape, key, header, then for each sibling: dot, hash prefix (4), time of its TTL update
//! request  skipped offers (varint), shape, header, then the requester's siblings as in an offer
//! data     shape, key_ref, header, then for each sibling:
//!          dot, expiry, content type, value length (varint), value, hash (32)
//!
//! The items of a data frame may be preceded by the byte 0xC0, which is no valid shape, and a frame hash (32).
//! That is the BLAKE3 hash of the hashes of all full siblings, in order. The siblings then omit their own.
//! In a *record frame*, the byte 0xC1 and a digest sum (16) take that place (see the `records` module).
//!
//! IMPLICIT_CONTEXT       The context has no floor and consists only of the siblings' dots.
//! HAS_EXPIRY             The header and each full sibling have an expiry (8). Otherwise nothing expires.
//! HAS_CONTENT_TYPE       Each full sibling has a content type: length + 1 (varint) and text, or 0 for none.
//!                        An extended sibling precedes it with the varint 2^32 and its extension (9).
//! HAS_TTL_UPDATES        The same bit in an offer or a request. Each sibling has the time of its TTL update (8).
//! HAS_DOT_ONLY_SIBLINGS  Each sibling starts with a byte, which is 0 if only its dot follows.
//!                        This flag alone, with no siblings, denotes a blank entry, which has no header.
//! ```
//! Varints are unsigned LEB128. Malformed input ends the session with an error. Decoding never panics, and
//! allocates at most a small multiple of the frame size.

pub mod records;

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use model::compact::SiblingFields;
use model::{
    Context, Delta, DeltaSibling, Dot, EntrySummary, Expiry, Extension, Hash, Hlc, Key, Sibling,
    SiblingSummary, WriterId,
};
use thiserror::Error;

/// The maximum number of offers or requests accepted in one frame.
pub const OFFERS_PER_FRAME_MAX: usize = 4_096;
/// The maximum number of data items accepted in one frame.
pub const ITEMS_PER_FRAME_MAX: usize = 16_384;
/// The maximum number of siblings accepted in one data frame. A sibling can take 40 times as much memory as it does
/// in the frame. The limit is twice what 1,024 members can write to one key.
const SIBLINGS_PER_FRAME_MAX: u64 = 2 * 1_024 * 64;

/// The reason why a frame could not be decoded.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum UnpackError {
    #[error("the frame is truncated")]
    Truncated,
    /// A number, index, time or key is invalid.
    #[error("the frame contains an invalid field")]
    Invalid,
    #[error("the frame has too many items")]
    TooManyItems,
    #[error("a value does not match its hash")]
    HashMismatch,
}

// Data frames.

/// Identifies the key of a data item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRef {
    /// A key that was not offered, and is therefore sent in full.
    Explicit(Key),
    /// A key that the receiver offered. The number says how many offers to skip after the previous `Offered`
    /// key.
    Offered(u64),
    /// The key of the receiver's oldest unanswered request.
    NextRequested,
}

/// The part of one entry that the receiver lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataItem {
    pub key_ref: KeyRef,
    /// The missing data. A blank delta means that there is nothing to send for this key.
    pub delta: Delta,
    /// The encoded size of the item's full siblings. It is set when the item is unpacked.
    pub sibling_bytes: usize,
}

/// How a data frame lets the receiver verify its values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ValueHashes {
    /// Each value is followed by its hash. Every peer can decode this.
    #[default]
    PerValue,
    /// One hash covers all values. Hashes cannot be compressed, and often exceed a compressed value in size.
    PerFrame,
}

/// The varint that precedes an extension. It stands in place of a length, and no length is that large.
const EXTENSION_MARKER: u64 = 1 << 32;

/// The byte that precedes a frame hash.
const FRAME_HASH_MARKER: u8 = 0xc0;

fn sibling_hashes(items: &[DataItem]) -> impl Iterator<Item = Hash> {
    let siblings = items.iter().flat_map(|item| &item.delta.siblings);
    siblings.filter_map(DeltaSibling::as_full).map(|sibling| *sibling.hash())
}

fn frame_hash(items: &[DataItem]) -> [u8; 32] {
    // BLAKE3 is several times as fast on one long input as on many short ones.
    let hashes: Vec<[u8; 32]> = sibling_hashes(items).map(|hash| hash.0).collect();
    blake3::hash(hashes.as_flattened()).into()
}

/// Encodes a data frame. Also returns the total encoded size of its full siblings.
pub fn pack_data(items: &[DataItem], hashes: ValueHashes) -> (Bytes, usize) {
    let mut packer = Packer::new(items.iter().map(|item| &item.delta.context));
    // A frame hash would only enlarge a frame that has fewer than two values.
    let hashes = if sibling_hashes(items).nth(1).is_some() { hashes } else { ValueHashes::PerValue };
    if hashes == ValueHashes::PerFrame {
        packer.body.push(FRAME_HASH_MARKER);
        packer.put_bytes(&frame_hash(items));
    }
    let mut sibling_bytes = 0;
    for item in items {
        sibling_bytes += pack_item(item, hashes, &mut packer);
    }
    (packer.finish(), sibling_bytes)
}

/// Decodes a data frame, and verifies its values.
pub fn unpack_data(frame: Bytes) -> Result<Vec<DataItem>, UnpackError> {
    let mut unpacker = Unpacker::new(frame)?;
    let (hashes, expected_frame_hash) = if unpacker.rest.starts_with(&[FRAME_HASH_MARKER]) {
        unpacker.read_byte()?;
        (ValueHashes::PerFrame, Some(unpacker.read_array()?))
    } else {
        (ValueHashes::PerValue, None)
    };
    let items: Vec<DataItem> = unpack_items(unpacker, hashes).collect::<Result<_, _>>()?;
    if expected_frame_hash.is_some_and(|expected| expected != frame_hash(&items)) {
        return Err(UnpackError::HashMismatch);
    }
    Ok(items)
}

/// Decodes the items of a data frame one by one. The caller must stop at the first error.
fn unpack_items(
    mut unpacker: Unpacker,
    hashes: ValueHashes,
) -> impl Iterator<Item = Result<DataItem, UnpackError>> {
    let (mut items_left, mut siblings_left) = (ITEMS_PER_FRAME_MAX, SIBLINGS_PER_FRAME_MAX);
    let mut unpack_next = move |unpacker: &mut Unpacker| {
        items_left = items_left.checked_sub(1).ok_or(UnpackError::TooManyItems)?;
        let shape = unpack_shape(unpacker)?;
        siblings_left = siblings_left.checked_sub(shape.sibling_count()).ok_or(UnpackError::TooManyItems)?;
        unpack_item(shape, hashes, unpacker)
    };
    std::iter::from_fn(move || (!unpacker.is_empty()).then(|| unpack_next(&mut unpacker)))
}

fn pack_item(item: &DataItem, hashes: ValueHashes, packer: &mut Packer) -> usize {
    let delta = &item.delta;
    let dots: Vec<Dot> = delta.siblings.iter().map(DeltaSibling::dot).collect();
    let header = ItemHeader { context: &delta.context, max_expiry: delta.max_expiry };
    let full_siblings = || delta.siblings.iter().filter_map(DeltaSibling::as_full);
    let mut flags = header.flags(&dots);
    if !header.is_blank(&dots) {
        flags |= sibling_flags(full_siblings().map(SiblingFields::from));
        flags |= u8::from(delta.has_sibling_references()) * HAS_DOT_ONLY_SIBLINGS;
    }
    let key_ref_tag = match &item.key_ref {
        KeyRef::Explicit(_) => 0,
        KeyRef::Offered(_) => 1,
        KeyRef::NextRequested => 2,
    };
    pack_shape(flags, key_ref_tag, dots.len(), packer);
    match &item.key_ref {
        KeyRef::Explicit(key) => packer.put_key(key.as_bytes()),
        KeyRef::Offered(skipped_offers) => packer.put_varint(*skipped_offers),
        KeyRef::NextRequested => {}
    }
    if header.is_blank(&dots) {
        return 0;
    }
    header.pack(flags, &dots, packer);
    delta.siblings.iter().map(|sibling| pack_sibling(sibling, flags, hashes, packer)).sum()
}

/// Returns the flags that these full siblings require.
fn sibling_flags<'a>(siblings: impl Iterator<Item = SiblingFields<'a>>) -> u8 {
    siblings.fold(0, |flags, sibling| {
        flags
            | (u8::from(sibling.expiry != Expiry::NEVER) * HAS_EXPIRY)
            | (u8::from(sibling.content_type.is_some() || !sibling.extension.is_empty()) * HAS_CONTENT_TYPE)
    })
}

fn pack_sibling(sibling: &DeltaSibling, flags: u8, hashes: ValueHashes, packer: &mut Packer) -> usize {
    if flags & HAS_DOT_ONLY_SIBLINGS != 0 {
        packer.body.push(u8::from(sibling.as_full().is_some()));
    }
    let start = packer.body.len();
    let Some(full) = sibling.as_full() else {
        packer.put_dot(sibling.dot());
        return 0;
    };
    pack_sibling_fields(full.into(), flags, packer);
    if hashes == ValueHashes::PerValue {
        packer.put_bytes(&full.hash().0);
    }
    packer.body.len() - start
}

fn pack_sibling_fields(sibling: SiblingFields<'_>, flags: u8, packer: &mut Packer) {
    packer.put_dot(sibling.dot);
    if flags & HAS_EXPIRY != 0 {
        pack_expiry(sibling.expiry, packer);
    }
    if !sibling.extension.is_empty() {
        packer.put_varint(EXTENSION_MARKER);
        packer.put_bytes(&sibling.extension.to_bytes());
    }
    if flags & HAS_CONTENT_TYPE != 0 {
        packer.put_varint(sibling.content_type.map_or(0, |text| text.len() as u64 + 1));
        packer.put_bytes(sibling.content_type.unwrap_or_default().as_bytes());
    }
    packer.put_varint(sibling.value.len() as u64);
    packer.put_bytes(sibling.value);
}

fn unpack_item(
    shape: ItemShape,
    hashes: ValueHashes,
    unpacker: &mut Unpacker,
) -> Result<DataItem, UnpackError> {
    let key_ref = match shape.key_ref_tag {
        0 => KeyRef::Explicit(unpacker.read_key()?),
        1 => KeyRef::Offered(unpacker.read_varint()?),
        2 => KeyRef::NextRequested,
        _ => return Err(UnpackError::Invalid),
    };
    if shape.is_blank() {
        return Ok(DataItem { key_ref, delta: Delta::default(), sibling_bytes: 0 });
    }
    let (context, max_expiry) = unpack_header(shape, unpacker)?;
    let siblings = Vec::with_capacity(shape.sibling_count().min(1) as usize);
    let mut delta = Delta { context, max_expiry, siblings };
    let mut sibling_bytes = 0;
    for _ in 0..shape.sibling_count() {
        let (sibling, bytes) = unpack_sibling(shape, hashes, unpacker)?;
        delta.context.insert(sibling.dot());
        delta.siblings.push(sibling);
        sibling_bytes += bytes;
    }
    Ok(DataItem { key_ref, delta, sibling_bytes })
}

fn unpack_sibling(
    shape: ItemShape,
    hashes: ValueHashes,
    unpacker: &mut Unpacker,
) -> Result<(DeltaSibling, usize), UnpackError> {
    let is_full = !shape.has_flag(HAS_DOT_ONLY_SIBLINGS) || unpacker.read_byte()? != 0;
    let remaining_before = unpacker.remaining();
    let dot = unpacker.read_dot()?;
    if !is_full {
        return Ok((DeltaSibling::Reference(dot), 0));
    }
    let expiry = if shape.has_flag(HAS_EXPIRY) { unpack_expiry(unpacker)? } else { Expiry::NEVER };
    let mut content_type_tag = if shape.has_flag(HAS_CONTENT_TYPE) { unpacker.read_varint()? } else { 0 };
    let mut extension = Extension::default();
    if content_type_tag == EXTENSION_MARKER {
        extension = Extension::from_bytes(unpacker.read_array()?).ok_or(UnpackError::Invalid)?;
        content_type_tag = unpacker.read_varint()?;
    }
    let content_type = match content_type_tag {
        0 => None,
        len_plus_one => {
            let text = unpacker.read_bytes(len_plus_one - 1)?;
            Some(String::from_utf8(text.to_vec()).map_err(|_| UnpackError::Invalid)?)
        }
    };
    let length = unpacker.read_varint()?;
    let value = unpacker.read_bytes(length)?;
    let sibling = Sibling::from_fields(dot, value, content_type, expiry, extension)
        .map_err(|_| UnpackError::Invalid)?;
    if hashes == ValueHashes::PerValue && *sibling.hash() != Hash(unpacker.read_array()?) {
        return Err(UnpackError::HashMismatch);
    }
    Ok((DeltaSibling::Full(sibling), remaining_before - unpacker.remaining()))
}

// Offer and request frames.

/// A key that differs, with a summary of the offerer's entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    pub key: Key,
    pub summary: EntrySummary,
}

/// A request for the data that the requester lacks for an offered key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRequest {
    /// The number of offers to skip after the previously requested offer.
    pub skipped_offers: u64,
    /// A summary of the requester's entry.
    pub summary: EntrySummary,
}

pub fn pack_offers(offers: &[Offer]) -> Bytes {
    let mut packer = Packer::new(offers.iter().map(|offer| &offer.summary.context));
    for offer in offers {
        pack_summary(&offer.summary, Some(&offer.key), &mut packer);
    }
    packer.finish()
}

pub fn unpack_offers(frame: Bytes) -> Result<Vec<Offer>, UnpackError> {
    let mut unpacker = Unpacker::new(frame)?;
    let mut offers = Vec::new();
    while !unpacker.is_empty() {
        if offers.len() >= OFFERS_PER_FRAME_MAX {
            return Err(UnpackError::TooManyItems);
        }
        let shape = unpack_shape(&mut unpacker)?;
        let key = unpacker.read_key()?;
        offers.push(Offer { key, summary: unpack_summary(shape, &mut unpacker)? });
    }
    Ok(offers)
}

pub fn pack_requests(requests: &[EntryRequest]) -> Bytes {
    let mut packer = Packer::new(requests.iter().map(|request| &request.summary.context));
    for request in requests {
        packer.put_varint(request.skipped_offers);
        pack_summary(&request.summary, None, &mut packer);
    }
    packer.finish()
}

pub fn unpack_requests(frame: Bytes) -> Result<Vec<EntryRequest>, UnpackError> {
    let mut unpacker = Unpacker::new(frame)?;
    let mut requests = Vec::new();
    while !unpacker.is_empty() {
        if requests.len() >= OFFERS_PER_FRAME_MAX {
            return Err(UnpackError::TooManyItems);
        }
        let skipped_offers = unpacker.read_varint()?;
        let shape = unpack_shape(&mut unpacker)?;
        requests.push(EntryRequest { skipped_offers, summary: unpack_summary(shape, &mut unpacker)? });
    }
    Ok(requests)
}

fn pack_summary(summary: &EntrySummary, key: Option<&Key>, packer: &mut Packer) {
    let dots: Vec<Dot> = summary.siblings.iter().map(|sibling| sibling.dot).collect();
    let header = ItemHeader { context: &summary.context, max_expiry: summary.max_expiry };
    let has_ttl_updates = summary.siblings.iter().any(|sibling| sibling.ttl_updated > Hlc::ZERO);
    let flags = header.flags(&dots) | (u8::from(has_ttl_updates) * HAS_TTL_UPDATES);
    pack_shape(flags, 0, dots.len(), packer);
    if let Some(key) = key {
        packer.put_key(key.as_bytes());
    }
    if header.is_blank(&dots) {
        return;
    }
    header.pack(flags, &dots, packer);
    for sibling in &summary.siblings {
        packer.put_dot(sibling.dot);
        packer.put_bytes(&sibling.hash_prefix.to_le_bytes());
        if has_ttl_updates {
            packer.put_bytes(&sibling.ttl_updated.as_u64().to_le_bytes());
        }
    }
}

fn unpack_summary(shape: ItemShape, unpacker: &mut Unpacker) -> Result<EntrySummary, UnpackError> {
    if shape.is_blank() {
        return Ok(EntrySummary::default());
    }
    let (context, max_expiry) = unpack_header(shape, unpacker)?;
    let mut summary = EntrySummary { context, max_expiry, siblings: Vec::new() };
    for _ in 0..shape.sibling_count() {
        let dot = unpacker.read_dot()?;
        summary.context.insert(dot);
        let hash_prefix = u32::from_le_bytes(unpacker.read_array()?);
        let ttl_updated =
            if shape.has_flag(HAS_TTL_UPDATES) { u64::from_le_bytes(unpacker.read_array()?) } else { 0 };
        summary.siblings.push(SiblingSummary { dot, hash_prefix, ttl_updated: Hlc::from_u64(ttl_updated) });
    }
    Ok(summary)
}

// Primitive fields and the frame header.

/// Appends an unsigned LEB128 varint.
pub fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Encodes the items of a frame, and builds the table of writers that they share.
#[derive(Debug)]
pub struct Packer {
    newest_ms: u64,
    writers: Vec<WriterId>,
    writer_indexes: BTreeMap<WriterId, u64>,
    /// The items encoded so far.
    pub body: Vec<u8>,
}

impl Packer {
    /// Creates a packer for items with these contexts. Every dot of an item must be covered by its context.
    pub fn new<'a>(contexts: impl Iterator<Item = &'a Context>) -> Self {
        let newest_ms = contexts.map(Context::max_timestamp).max().unwrap_or_default().millis();
        Self { newest_ms, writers: Vec::new(), writer_indexes: BTreeMap::new(), body: Vec::new() }
    }

    fn put_varint(&mut self, number: u64) {
        put_varint(&mut self.body, number);
    }

    pub(crate) fn put_bytes(&mut self, bytes: &[u8]) {
        self.body.extend_from_slice(bytes);
    }

    pub(crate) fn put_key(&mut self, key: &[u8]) {
        self.put_varint(key.len() as u64);
        self.put_bytes(key);
    }

    pub(crate) fn put_time(&mut self, time: Hlc) {
        // No valid time exceeds `newest_ms`. If one did, it would be clamped instead of causing a panic.
        let age_ms = self.newest_ms.saturating_sub(time.millis());
        let counter = time.counter();
        self.put_varint(age_ms << 1 | u64::from(counter != 0));
        if counter != 0 {
            self.put_varint(u64::from(counter));
        }
    }

    pub(crate) fn put_dot(&mut self, dot: Dot) {
        let next_index = self.writers.len() as u64;
        let index = *self.writer_indexes.entry(dot.writer).or_insert(next_index);
        if index == next_index {
            self.writers.push(dot.writer);
        }
        self.put_varint(index);
        self.put_time(dot.hlc);
    }

    /// Returns the frame header followed by the items.
    pub fn finish(self) -> Bytes {
        let mut out = Vec::with_capacity(self.body.len() + 20 + 8 * self.writers.len());
        put_varint(&mut out, self.newest_ms);
        put_varint(&mut out, self.writers.len() as u64);
        for writer in &self.writers {
            out.extend_from_slice(&writer.0.to_le_bytes());
        }
        out.extend_from_slice(&self.body);
        out.into()
    }
}

/// Decodes the items of a frame.
#[derive(Clone, Debug)]
pub struct Unpacker {
    newest_ms: u64,
    writers: Vec<WriterId>,
    rest: Bytes,
}

impl Unpacker {
    pub(crate) fn new(frame: Bytes) -> Result<Self, UnpackError> {
        let mut unpacker = Self { newest_ms: 0, writers: Vec::new(), rest: frame };
        unpacker.newest_ms = unpacker.read_varint()?;
        if unpacker.newest_ms > Hlc::MILLIS_MAX {
            return Err(UnpackError::Invalid);
        }
        let writer_count = unpacker.read_varint()?;
        if writer_count > unpacker.rest.len() as u64 / 8 {
            return Err(UnpackError::Truncated);
        }
        for _ in 0..writer_count {
            let writer = u64::from_le_bytes(unpacker.read_array()?);
            unpacker.writers.push(WriterId(writer));
        }
        Ok(unpacker)
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    pub(crate) fn read_byte(&mut self) -> Result<u8, UnpackError> {
        let byte = *self.rest.first().ok_or(UnpackError::Truncated)?;
        self.rest.advance(1);
        Ok(byte)
    }

    fn read_varint(&mut self) -> Result<u64, UnpackError> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.read_byte()?;
            let part = u64::from(byte & 0x7f);
            if part << shift >> shift != part {
                return Err(UnpackError::Invalid);
            }
            number |= part << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(UnpackError::Invalid)
    }

    /// Reads `length` bytes without copying them.
    pub fn read_bytes(&mut self, length: u64) -> Result<Bytes, UnpackError> {
        if length > self.rest.len() as u64 {
            return Err(UnpackError::Truncated);
        }
        Ok(self.rest.split_to(length as usize))
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], UnpackError> {
        let array = *self.rest.first_chunk().ok_or(UnpackError::Truncated)?;
        self.rest.advance(N);
        Ok(array)
    }

    pub(crate) fn read_key(&mut self) -> Result<Key, UnpackError> {
        let length = self.read_varint()?;
        Key::new(self.read_bytes(length)?).map_err(|_| UnpackError::Invalid)
    }

    pub(crate) fn read_time(&mut self) -> Result<Hlc, UnpackError> {
        let age_and_counter_flag = self.read_varint()?;
        let millis = self.newest_ms.checked_sub(age_and_counter_flag >> 1).ok_or(UnpackError::Invalid)?;
        let counter = if age_and_counter_flag & 1 == 1 { self.read_varint()? } else { 0 };
        let counter = u16::try_from(counter).map_err(|_| UnpackError::Invalid)?;
        Ok(Hlc::new(millis, counter))
    }

    pub(crate) fn read_dot(&mut self) -> Result<Dot, UnpackError> {
        let index = usize::try_from(self.read_varint()?).map_err(|_| UnpackError::Invalid)?;
        let writer = *self.writers.get(index).ok_or(UnpackError::Invalid)?;
        Ok(Dot { hlc: self.read_time()?, writer })
    }
}

// The fields that precede an item's siblings: shape, context and maximum expiry.

/// The context is omitted because it consists only of the siblings' dots.
pub const IMPLICIT_CONTEXT: u8 = 1;
/// The header and each full sibling have an expiry.
pub const HAS_EXPIRY: u8 = 2;
/// Each full sibling has a content type field.
pub const HAS_CONTENT_TYPE: u8 = 4;
/// Each sibling of a summary has the time of its last TTL update.
const HAS_TTL_UPDATES: u8 = 4;
/// Some siblings are sent as a dot without a value.
pub const HAS_DOT_ONLY_SIBLINGS: u8 = 8;
/// The flags of a blank entry. The sibling count must be zero too.
const BLANK: u8 = HAS_DOT_ONLY_SIBLINGS;
const FLAGS_MASK: u8 = 0x0f;

/// The decoded shape byte of an item.
#[derive(Clone, Copy, Debug)]
pub struct ItemShape {
    flags: u8,
    /// The `KeyRef` variant, from bits 6 and 7.
    pub key_ref_tag: u8,
    sibling_count: u64,
}

impl ItemShape {
    pub(crate) fn has_flag(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub fn is_blank(self) -> bool {
        self.flags == BLANK && self.sibling_count == 0
    }

    /// Returns the number of siblings that the sender claims will follow.
    pub fn sibling_count(self) -> u64 {
        self.sibling_count
    }
}

/// The entry-level fields of an item, which precede its siblings.
#[derive(Clone, Copy, Debug)]
pub struct ItemHeader<'a> {
    pub(crate) context: &'a Context,
    pub(crate) max_expiry: Expiry,
}

impl ItemHeader<'_> {
    /// Returns whether the entry is blank. `dots` are the dots of its siblings.
    pub fn is_blank(&self, dots: &[Dot]) -> bool {
        dots.is_empty() && self.context.is_empty() && self.max_expiry == Expiry::UNSET
    }

    /// Returns the flags that the header itself requires. `dots` are the dots of the entry's siblings.
    pub fn flags(&self, dots: &[Dot]) -> u8 {
        if self.is_blank(dots) {
            return BLANK;
        }
        let is_implicit =
            self.context.floor() == Hlc::ZERO && extra_components(self.context, dots).next().is_none();
        let expires = self.max_expiry != Expiry::NEVER;
        (u8::from(is_implicit) * IMPLICIT_CONTEXT) | (u8::from(expires) * HAS_EXPIRY)
    }

    /// Writes the context and the maximum expiry, each only if `flags` requires it.
    pub fn pack(&self, flags: u8, dots: &[Dot], packer: &mut Packer) {
        if flags & IMPLICIT_CONTEXT == 0 {
            let floor = self.context.floor();
            let extra: Vec<Dot> = extra_components(self.context, dots).collect();
            packer.put_varint((extra.len() as u64) << 1 | u64::from(floor != Hlc::ZERO));
            if floor != Hlc::ZERO {
                packer.put_time(floor);
            }
            extra.into_iter().for_each(|dot| packer.put_dot(dot));
        }
        if flags & HAS_EXPIRY != 0 {
            pack_expiry(self.max_expiry, packer);
        }
    }
}

/// Writes the shape byte, followed by the sibling count if the count does not fit in it.
pub fn pack_shape(flags: u8, key_ref_tag: u8, sibling_count: usize, packer: &mut Packer) {
    packer.body.push(flags & FLAGS_MASK | (sibling_count.min(3) as u8) << 4 | key_ref_tag << 6);
    if sibling_count >= 3 {
        packer.put_varint(sibling_count as u64);
    }
}

fn unpack_shape(unpacker: &mut Unpacker) -> Result<ItemShape, UnpackError> {
    let byte = unpacker.read_byte()?;
    let sibling_count = match byte >> 4 & 3 {
        3 => unpacker.read_varint()?,
        count => u64::from(count),
    };
    // Each sibling takes at least two bytes, so an impossible count can be rejected early.
    if sibling_count > unpacker.remaining() as u64 / 2 {
        return Err(UnpackError::Truncated);
    }
    Ok(ItemShape { flags: byte & FLAGS_MASK, key_ref_tag: byte >> 6, sibling_count })
}

/// Reads the context and the maximum expiry. The caller must add the siblings' dots to the context.
pub fn unpack_header(shape: ItemShape, unpacker: &mut Unpacker) -> Result<(Context, Expiry), UnpackError> {
    let mut context = Context::default();
    if !shape.has_flag(IMPLICIT_CONTEXT) {
        let count_and_floor_flag = unpacker.read_varint()?;
        // Each component takes at least two bytes, so an impossible count can be rejected early.
        if count_and_floor_flag >> 1 > unpacker.remaining() as u64 / 2 {
            return Err(UnpackError::Truncated);
        }
        if count_and_floor_flag & 1 == 1 {
            context.raise_floor(unpacker.read_time()?);
        }
        for _ in 0..count_and_floor_flag >> 1 {
            context.insert(unpacker.read_dot()?);
        }
    }
    let max_expiry = if shape.has_flag(HAS_EXPIRY) { unpack_expiry(unpacker)? } else { Expiry::NEVER };
    Ok((context, max_expiry))
}

fn pack_expiry(expiry: Expiry, packer: &mut Packer) {
    let time = expiry.time().unwrap_or(Hlc::MAX);
    packer.put_bytes(&time.as_u64().to_le_bytes());
}

fn unpack_expiry(unpacker: &mut Unpacker) -> Result<Expiry, UnpackError> {
    Ok(Expiry::at(Hlc::from_u64(u64::from_le_bytes(unpacker.read_array()?))))
}

/// Returns the context components that cannot be derived from `dots`.
fn extra_components(context: &Context, dots: &[Dot]) -> impl Iterator<Item = Dot> {
    let newest_dot_time = |writer: WriterId| dots.iter().filter(|d| d.writer == writer).map(|d| d.hlc).max();
    context.latest_dots().filter(move |component| newest_dot_time(component.writer) != Some(component.hlc))
}

#[cfg(test)]
mod tests {
    //! Checks that frames round-trip, and that malformed input causes neither panics nor large allocations.
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use bytes::Bytes;
    use model::{Context, DeltaSibling, Dot, Entry, EntrySummary, Expiry, Hlc, Key, Sibling, WriterId};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn times() -> impl Strategy<Value = Hlc> {
        prop_oneof![
            (0u64..100_000, 0u16..3).prop_map(|(ms, counter)| Hlc::new(NOW_MS + ms, counter)),
            any::<u64>().prop_map(Hlc::from_u64),
        ]
    }

    fn dots() -> impl Strategy<Value = Dot> {
        (times(), prop_oneof![0u64..3, any::<u64>()]).prop_map(|(hlc, w)| Dot { hlc, writer: WriterId(w) })
    }

    fn siblings() -> impl Strategy<Value = Sibling> {
        let content_types =
            prop_oneof![Just(None), Just(Some(String::new())), Just(Some("text/plain".to_owned()))];
        let expiries = prop_oneof![3 => Just(Expiry::NEVER), 1 => times().prop_map(Expiry::at)];
        (dots(), vec(any::<u8>(), 0..200), content_types, expiries).prop_map(
            |(dot, value, content_type, expiry)| Sibling::new(dot, value.into(), content_type, expiry),
        )
    }

    /// Generates entries of all shapes, with a bias towards those without a floor, an expiry or extra
    /// components.
    fn entries() -> impl Strategy<Value = Entry> {
        let floors = prop_oneof![4 => Just(Hlc::ZERO), 1 => times()];
        let max_expiries = prop_oneof![4 => Just(Expiry::NEVER), 1 => times().prop_map(Expiry::at)];
        let extra = prop_oneof![2 => vec(dots(), 0..1), 1 => vec(dots(), 0..4)];
        (floors, extra, vec(siblings(), 0..5), max_expiries).prop_map(
            |(floor, extra, siblings, max_expiry)| {
                let mut context = Context::default();
                context.raise_floor(floor);
                extra.into_iter().for_each(|dot| context.insert(dot));
                let siblings: BTreeMap<Dot, Sibling> = siblings.into_iter().map(|s| (s.dot(), s)).collect();
                siblings.keys().for_each(|dot| context.insert(*dot));
                let max_expiry = siblings.values().map(Sibling::expiry).fold(max_expiry, Ord::max);
                Entry::from_parts(context, siblings.into_values().collect(), max_expiry).unwrap()
            },
        )
    }

    fn keys() -> impl Strategy<Value = Key> {
        vec(any::<u8>(), 1..40).prop_map(|bytes| Key::new(bytes).unwrap())
    }

    fn summaries() -> impl Strategy<Value = EntrySummary> {
        prop_oneof![4 => entries().prop_map(|entry| entry.summary()), 1 => Just(EntrySummary::default())]
    }

    fn items() -> impl Strategy<Value = DataItem> {
        let key_refs = prop_oneof![
            keys().prop_map(KeyRef::Explicit),
            prop_oneof![0u64..5, any::<u64>()].prop_map(KeyRef::Offered),
            Just(KeyRef::NextRequested)
        ];
        (key_refs, entries(), summaries(), 0..5u8).prop_map(|(key_ref, entry, remote_summary, case)| {
            // Case 0 produces a blank delta, case 1 has only dots, and the other cases are ordinary deltas.
            let delta = if case == 0 {
                entry.clone().into_delta_for(&entry.summary())
            } else {
                entry.clone().into_delta_for(&remote_summary)
            };
            let mut delta = delta.unwrap_or_default();
            if case == 1 {
                let to_dot_only = |s: DeltaSibling| DeltaSibling::Reference(s.dot());
                delta.siblings = delta.siblings.into_iter().map(to_dot_only).collect();
            }
            DataItem { key_ref, delta, sibling_bytes: 0 }
        })
    }

    fn value_hashes() -> impl Strategy<Value = ValueHashes> {
        prop_oneof![Just(ValueHashes::PerValue), Just(ValueHashes::PerFrame)]
    }

    fn strip_sibling_bytes(items: Vec<DataItem>) -> (Vec<DataItem>, usize) {
        let bytes = items.iter().map(|item| item.sibling_bytes).sum();
        (items.into_iter().map(|item| DataItem { sibling_bytes: 0, ..item }).collect(), bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn offers_and_requests_round_trip(
            offers in vec((keys(), summaries()).prop_map(|(key, summary)| Offer { key, summary }), 0..20),
            requests in vec((any::<u64>(), summaries()).prop_map(|(skipped_offers, summary)| EntryRequest { skipped_offers, summary }), 0..20),
        ) {
            prop_assert_eq!(unpack_offers(pack_offers(&offers)), Ok(offers));
            prop_assert_eq!(unpack_requests(pack_requests(&requests)), Ok(requests));
        }

        #[test]
        fn data_round_trips(items in vec(items(), 0..20), hashes in value_hashes()) {
            let (packed, sibling_bytes) = pack_data(&items, hashes);
            let (unpacked, unpacked_sibling_bytes) = strip_sibling_bytes(unpack_data(packed).unwrap());
            prop_assert_eq!(unpacked, items);
            prop_assert_eq!(unpacked_sibling_bytes, sibling_bytes);
        }

        #[test]
        fn arbitrary_bytes_yield_error_or_bounded_output(bytes in vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from(bytes);
            prop_assert!(unpack_offers(bytes.clone()).map_or(0, |offers| offers.len()) <= bytes.len());
            prop_assert!(unpack_requests(bytes.clone()).map_or(0, |requests| requests.len()) <= bytes.len());
            prop_assert!(unpack_data(bytes.clone()).map_or(0, |items| items.len()) <= bytes.len());
        }

        /// A corrupted frame may fail to decode or may decode to different items, but must not cause a panic.
        #[test]
        fn corrupted_or_truncated_frame_does_not_panic(items in vec(items(), 1..6), index in any::<prop::sample::Index>(), mask in 1u8.., hashes in value_hashes()) {
            let (packed, _) = pack_data(&items, hashes);
            let mut corrupted = packed.to_vec();
            let index = index.index(corrupted.len());
            if let Some(byte) = corrupted.get_mut(index) {
                *byte ^= mask;
            }
            let _ = unpack_data(corrupted.into());
            let (truncated, _) = strip_sibling_bytes(unpack_data(packed.slice(..index)).unwrap_or_default());
            prop_assert!(truncated.len() <= items.len());
        }
    }

    #[test]
    fn rejects_malformed_frames() {
        // Each frame announces more content than it has. The oversized fields are, in order, the writer
        // count, the sibling count, the component count and the key length.
        let huge_varint = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
        let frame = |parts: &[&[u8]]| Bytes::from(parts.concat());
        assert_eq!(unpack_offers(frame(&[&[0], &huge_varint])), Err(UnpackError::Truncated));
        assert_eq!(unpack_offers(frame(&[&[0, 0, 0x31], &huge_varint])), Err(UnpackError::Truncated));
        assert_eq!(unpack_offers(frame(&[&[0, 0, 0, 1, b'k'], &huge_varint])), Err(UnpackError::Truncated));
        assert_eq!(unpack_offers(frame(&[&[0, 0, 1], &huge_varint])), Err(UnpackError::Truncated));
        // In turn, these frames have a varint over 64 bits, a time before 1970, an unknown writer, an empty
        // key and an invalid key_ref tag.
        assert_eq!(unpack_offers(frame(&[&[0xff; 10]])), Err(UnpackError::Invalid));
        assert_eq!(
            unpack_offers(frame(&[&[1, 1], &[0; 8], &[0x11, 1, b'k', 0, 4]])),
            Err(UnpackError::Invalid)
        );
        assert_eq!(unpack_offers(frame(&[&[1, 0, 0x11, 1, b'k', 0, 0]])), Err(UnpackError::Invalid));
        assert_eq!(unpack_offers(frame(&[&[1, 0, 0x11, 0, 0, 0, 0]])), Err(UnpackError::Invalid));
        assert_eq!(unpack_data(frame(&[&[1, 0, 0xc1]])), Err(UnpackError::Invalid));
        // These frames have too many items. A request with a blank summary takes two bytes.
        let requests = [vec![0, 0], [0, 8].repeat(OFFERS_PER_FRAME_MAX + 1)].concat();
        assert_eq!(unpack_requests(requests.into()), Err(UnpackError::TooManyItems));
        let blank_items = [vec![0, 0], vec![0x88; ITEMS_PER_FRAME_MAX + 1]].concat();
        assert_eq!(unpack_data(blank_items.into()), Err(UnpackError::TooManyItems));
        // This item has one sibling too many. With a frame hash, an empty sibling takes three bytes.
        let (mut count, siblings) = (Vec::new(), [0; 3].repeat(SIBLINGS_PER_FRAME_MAX as usize + 1));
        put_varint(&mut count, SIBLINGS_PER_FRAME_MAX + 1);
        let oversized =
            frame(&[&[0, 1], &[0; 8], &[FRAME_HASH_MARKER], &[0; 32], &[0xb1], &count, &siblings]);
        assert_eq!(unpack_data(oversized), Err(UnpackError::TooManyItems));
    }

    /// Returns typical entries: 20-byte keys and 64-byte values, written by one writer within an hour.
    fn plain_items(count: u64) -> Vec<DataItem> {
        let plain_item = |n: u64| {
            let dot = Dot { hlc: Hlc::new(NOW_MS + n * 37_337 % 3_600_000, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            let sibling = Sibling::new(dot, Bytes::from(vec![7; 64]), None, Expiry::NEVER);
            entry.write(&Context::default(), dot, Some(sibling));
            let delta = entry.into_delta_for(&EntrySummary::default()).unwrap();
            DataItem { key_ref: KeyRef::Explicit(Key::new(vec![1; 20]).unwrap()), delta, sibling_bytes: 0 }
        };
        (0..count).map(plain_item).collect()
    }

    #[test]
    fn rejects_any_damaged_value() {
        for hashes in [ValueHashes::PerValue, ValueHashes::PerFrame] {
            let (packed, _) = pack_data(&plain_items(3), hashes);
            let value_offsets = packed.windows(64).enumerate().filter(|(_, window)| *window == [7; 64]);
            let results = value_offsets.map(|(offset, _)| {
                let mut corrupted = packed.to_vec();
                corrupted.get_mut(offset + 32).into_iter().for_each(|byte| *byte ^= 1);
                unpack_data(corrupted.into())
            });
            assert_eq!(results.collect::<Vec<_>>(), vec![Err(UnpackError::HashMismatch); 3]);
        }
    }

    #[test]
    fn plain_entry_has_eight_bytes_of_overhead_besides_its_hash() {
        for (hashes, overhead) in [(ValueHashes::PerValue, 8 + 32), (ValueHashes::PerFrame, 8)] {
            let (packed, _) = pack_data(&plain_items(1_000), hashes);
            // The frame header takes less than 100 bytes.
            assert!(packed.len() <= 1_000 * (20 + 64 + overhead) + 100, "{} bytes", packed.len());
        }
    }
}
