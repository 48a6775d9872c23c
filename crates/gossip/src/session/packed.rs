//! Names, wants and data as they travel: bytes written by hand.
//!
//! In a session that repairs small values most of the bytes would be the form, not the content. So a frame begins with
//! what its items share, and an item in the most common shape spends one byte on saying so:
//! ```text
//! frame   newest (varint, ms)  writers (varint)  each writer (8)          then items to the end
//! time    newest - ms, shifted left by one (varint), its lowest bit: a counter (varint) follows
//! dot     place of the writer (varint)  time
//! shape   1 byte: bits 0 to 3 as below, 4 and 5 the number of siblings (3: a varint follows), 6 and 7 the place
//!         PLAIN    the floor is zero and the context is what the siblings' dots make up; else:
//!                  extra components, shifted left by one (varint), its lowest bit: a floor (time) follows;
//!                  each extra component (dot)
//!         EXPIRES  the last expiry (8) follows, and one (8) in each full sibling; else nothing ever expires
//!         TYPED    each full sibling has a content type: its length and one (varint), or 0 for none
//!         KNOWN    each sibling begins with a byte: 0 if it is named only
//!         KNOWN alone and no sibling: nothing is held
//! name    shape  key length (varint)  key  context and expiry  each sibling: dot, start of its hash (4)
//! want    names skipped (varint)  shape  context and expiry  siblings as in a name: what the asker holds
//! data    shape  place  context and expiry  each sibling: dot, expiry, type, value length (varint), value, hash (32)
//! place   0: key length (varint) and key  1: names skipped (varint)  2: of the next want  3: is not one
//! ```
//! Varints are little endian in groups of seven bits. What cannot be read ends the session: nothing is guessed, nothing
//! panics, and nothing is allocated beyond a small multiple of the frame.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use model::{Context, Delta, DeltaSibling, Dot, EntrySummary, Expiry, Hash, Hlc, Key, Sibling, WriterId};
use thiserror::Error;

/// The most names or wants that are read from a frame.
pub const OFFERS_PER_FRAME_MAX: usize = 4_096;
/// The most data items that are read from a frame.
pub const ITEMS_PER_FRAME_MAX: usize = 16_384;

/// Bytes that are not what they should be.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum UnpackError {
    /// They end in the middle of something.
    #[error("they are cut short")]
    Truncated,
    /// A number, a place, a time or a key that cannot be.
    #[error("they hold what cannot be")]
    Invalid,
    /// More items than a frame may have.
    #[error("there are too many items")]
    TooManyItems,
    /// A value and its hash do not belong together.
    #[error("a value does not match its hash")]
    HashMismatch,
}

// Data: what the receiver lacks.

/// Which key an item is of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRef {
    /// This one, which nobody named.
    Explicit(Key),
    /// One that the receiver named; so many names lie between it and the last one sent something of.
    Offered(u64),
    /// The next one that the receiver wanted.
    NextRequested,
}

/// What the receiver lacks of one entry; a delta that is blank says that there is nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataItem {
    /// Whose.
    pub key_ref: KeyRef,
    /// What.
    pub delta: Delta,
    /// Bytes that its full siblings take in the frame: known once it was packed or unpacked.
    pub sibling_bytes: usize,
}

/// A frame of data, and how many of its bytes are full siblings.
pub fn pack_data(items: &[DataItem]) -> (Bytes, usize) {
    let mut packer = Packer::new(items.iter().map(|item| &item.delta.context));
    let mut sibling_bytes = 0;
    for item in items {
        sibling_bytes += pack_item(item, &mut packer);
    }
    (packer.finish(), sibling_bytes)
}

/// The items of a frame.
pub fn unpack_data(frame: Bytes) -> Result<Vec<DataItem>, UnpackError> {
    let mut unpacker = Unpacker::new(frame)?;
    let mut items = Vec::new();
    while !unpacker.is_empty() {
        if items.len() >= ITEMS_PER_FRAME_MAX {
            return Err(UnpackError::TooManyItems);
        }
        items.push(unpack_item(&mut unpacker)?);
    }
    Ok(items)
}

fn pack_item(item: &DataItem, packer: &mut Packer) -> usize {
    let delta = &item.delta;
    let dots: Vec<Dot> = delta.siblings.iter().map(DeltaSibling::dot).collect();
    let header = ItemHeader { context: &delta.context, last_expiry: delta.last_expiry };
    let full_siblings = || delta.siblings.iter().filter_map(DeltaSibling::as_full);
    let mut flags = header.flags(&dots);
    if !header.is_blank(&dots) {
        let expires = full_siblings().any(|s| s.expiry() != Expiry::NEVER);
        flags |= u8::from(expires) * HAS_EXPIRY;
        flags |= u8::from(full_siblings().any(|s| s.content_type().is_some())) * HAS_CONTENT_TYPE;
        flags |= u8::from(delta.has_sibling_references()) * HAS_DOT_ONLY_SIBLINGS;
    }
    let key_ref_tag = match &item.key_ref {
        KeyRef::Explicit(_) => 0,
        KeyRef::Offered(_) => 1,
        KeyRef::NextRequested => 2,
    };
    pack_shape(flags, key_ref_tag, dots.len(), packer);
    match &item.key_ref {
        KeyRef::Explicit(key) => packer.put_key(key),
        KeyRef::Offered(skipped) => packer.put_varint(*skipped),
        KeyRef::NextRequested => {}
    }
    if header.is_blank(&dots) {
        return 0;
    }
    header.pack(flags, &dots, packer);
    delta.siblings.iter().map(|sibling| pack_sibling(sibling, flags, packer)).sum()
}

fn pack_sibling(sibling: &DeltaSibling, flags: u8, packer: &mut Packer) -> usize {
    if flags & HAS_DOT_ONLY_SIBLINGS != 0 {
        packer.body.push(u8::from(sibling.as_full().is_some()));
    }
    let start = packer.body.len();
    packer.put_dot(sibling.dot());
    let Some(full) = sibling.as_full() else { return 0 };
    if flags & HAS_EXPIRY != 0 {
        pack_expiry(full.expiry(), packer);
    }
    if flags & HAS_CONTENT_TYPE != 0 {
        packer.put_varint(full.content_type().map_or(0, |text| text.len() as u64 + 1));
        packer.put_bytes(full.content_type().unwrap_or_default().as_bytes());
    }
    packer.put_varint(full.value().len() as u64);
    packer.put_bytes(full.value());
    packer.put_bytes(&full.hash().0);
    packer.body.len() - start
}

fn unpack_item(unpacker: &mut Unpacker) -> Result<DataItem, UnpackError> {
    let shape = unpack_shape(unpacker)?;
    let key_ref = match shape.key_ref_tag {
        0 => KeyRef::Explicit(unpacker.read_key()?),
        1 => KeyRef::Offered(unpacker.read_varint()?),
        2 => KeyRef::NextRequested,
        _ => return Err(UnpackError::Invalid),
    };
    if shape.is_blank() {
        return Ok(DataItem { key_ref, delta: Delta::default(), sibling_bytes: 0 });
    }
    let (context, last_expiry) = unpack_header(shape, unpacker)?;
    let siblings = Vec::with_capacity(shape.sibling_count().min(1) as usize);
    let mut delta = Delta { context, last_expiry, siblings };
    let mut sibling_bytes = 0;
    for _ in 0..shape.sibling_count() {
        let (sibling, bytes) = unpack_sibling(shape, unpacker)?;
        delta.context.insert(sibling.dot());
        delta.siblings.push(sibling);
        sibling_bytes += bytes;
    }
    Ok(DataItem { key_ref, delta, sibling_bytes })
}

fn unpack_sibling(shape: ItemShape, unpacker: &mut Unpacker) -> Result<(DeltaSibling, usize), UnpackError> {
    let is_full = !shape.has_flag(HAS_DOT_ONLY_SIBLINGS) || unpacker.read_byte()? != 0;
    let remaining_before = unpacker.remaining();
    let dot = unpacker.read_dot()?;
    if !is_full {
        return Ok((DeltaSibling::Reference(dot), 0));
    }
    let expiry = if shape.has_flag(HAS_EXPIRY) { unpack_expiry(unpacker)? } else { Expiry::NEVER };
    let content_type = match if shape.has_flag(HAS_CONTENT_TYPE) { unpacker.read_varint()? } else { 0 } {
        0 => None,
        len_plus_one => {
            let text = unpacker.read_bytes(len_plus_one - 1)?;
            Some(String::from_utf8(text.to_vec()).map_err(|_| UnpackError::Invalid)?)
        }
    };
    let length = unpacker.read_varint()?;
    let value = unpacker.read_bytes(length)?;
    let hash = Hash(unpacker.read_array()?);
    let sibling = Sibling::new_checked(dot, value, content_type, expiry, hash)
        .map_err(|_| UnpackError::HashMismatch)?;
    Ok((DeltaSibling::Full(sibling), remaining_before - unpacker.remaining()))
}

// Names: keys and what is held of them. Wants: what is lacking of what was named.

/// A key that differs, and what the namer holds under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The key.
    pub key: Key,
    /// What is held.
    pub summary: EntrySummary,
}

/// A name of which the joiner lacks something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRequest {
    /// How many names lie between the last one wanted and this one.
    pub skipped: u64,
    /// What the joiner holds.
    pub summary: EntrySummary,
}

/// A frame of names.
pub fn pack_offers(offers: &[Offer]) -> Bytes {
    let mut packer = Packer::new(offers.iter().map(|offer| &offer.summary.context));
    for offer in offers {
        pack_summary(&offer.summary, Some(&offer.key), &mut packer);
    }
    packer.finish()
}

/// The names of a frame.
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

/// A frame of wants.
pub fn pack_requests(requests: &[EntryRequest]) -> Bytes {
    let mut packer = Packer::new(requests.iter().map(|request| &request.summary.context));
    for request in requests {
        packer.put_varint(request.skipped);
        pack_summary(&request.summary, None, &mut packer);
    }
    packer.finish()
}

/// The wants of a frame.
pub fn unpack_requests(frame: Bytes) -> Result<Vec<EntryRequest>, UnpackError> {
    let mut unpacker = Unpacker::new(frame)?;
    let mut requests = Vec::new();
    while !unpacker.is_empty() {
        if requests.len() >= OFFERS_PER_FRAME_MAX {
            return Err(UnpackError::TooManyItems);
        }
        let skipped = unpacker.read_varint()?;
        let shape = unpack_shape(&mut unpacker)?;
        requests.push(EntryRequest { skipped, summary: unpack_summary(shape, &mut unpacker)? });
    }
    Ok(requests)
}

fn pack_summary(summary: &EntrySummary, key: Option<&Key>, packer: &mut Packer) {
    let dots: Vec<Dot> = summary.siblings.iter().map(|(dot, _)| *dot).collect();
    let header = ItemHeader { context: &summary.context, last_expiry: summary.last_expiry };
    let flags = header.flags(&dots);
    pack_shape(flags, 0, dots.len(), packer);
    if let Some(key) = key {
        packer.put_key(key);
    }
    if header.is_blank(&dots) {
        return;
    }
    header.pack(flags, &dots, packer);
    for (dot, hash) in &summary.siblings {
        packer.put_dot(*dot);
        packer.put_bytes(&hash.to_le_bytes());
    }
}

fn unpack_summary(shape: ItemShape, unpacker: &mut Unpacker) -> Result<EntrySummary, UnpackError> {
    if shape.is_blank() {
        return Ok(EntrySummary::default());
    }
    let (context, last_expiry) = unpack_header(shape, unpacker)?;
    let mut summary = EntrySummary { context, last_expiry, siblings: Vec::new() };
    for _ in 0..shape.sibling_count() {
        let dot = unpacker.read_dot()?;
        summary.context.insert(dot);
        summary.siblings.push((dot, u32::from_le_bytes(unpacker.read_array()?)));
    }
    Ok(summary)
}

// Numbers, and what the items of a frame share: writers, and the newest time.

/// Appends a number in groups of seven bits.
pub fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Writes the items of a frame.
#[derive(Debug)]
pub struct Packer {
    newest_ms: u64,
    writers: Vec<WriterId>,
    writer_indexes: BTreeMap<WriterId, u64>,
    /// The items so far.
    pub body: Vec<u8>,
}

impl Packer {
    /// For a frame of items with these contexts. Each dot of an item is covered by its context.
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

    pub(crate) fn put_key(&mut self, key: &Key) {
        self.put_varint(key.as_bytes().len() as u64);
        self.put_bytes(key.as_bytes());
    }

    pub(crate) fn put_time(&mut self, time: Hlc) {
        // A time above the newest cannot be, and would only come out as another one.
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

    /// The whole frame.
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

/// Reads the items of a frame.
#[derive(Debug)]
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

    /// Whether there is nothing more.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// How many bytes are left.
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

    /// So many bytes, without copying them.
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
        let encoded = self.read_varint()?;
        let millis = self.newest_ms.checked_sub(encoded >> 1).ok_or(UnpackError::Invalid)?;
        let counter = if encoded & 1 == 1 { self.read_varint()? } else { 0 };
        let counter = u16::try_from(counter).map_err(|_| UnpackError::Invalid)?;
        Ok(Hlc::new(millis, counter))
    }

    pub(crate) fn read_dot(&mut self) -> Result<Dot, UnpackError> {
        let index = usize::try_from(self.read_varint()?).map_err(|_| UnpackError::Invalid)?;
        let writer = *self.writers.get(index).ok_or(UnpackError::Invalid)?;
        Ok(Dot { hlc: self.read_time()?, writer })
    }
}

// What comes before the siblings of an item: its shape, its context, its last expiry.

/// The context is what the siblings' dots make up.
pub const IMPLICIT_CONTEXT: u8 = 1;
/// Expiries follow.
pub const HAS_EXPIRY: u8 = 2;
/// Content types follow.
pub const HAS_CONTENT_TYPE: u8 = 4;
/// Siblings may be named only.
pub const HAS_DOT_ONLY_SIBLINGS: u8 = 8;
/// Nothing is held; with no sibling.
const BLANK: u8 = HAS_DOT_ONLY_SIBLINGS;
const FLAGS_MASK: u8 = 0x0f;

/// An item's shape as it is read.
#[derive(Clone, Copy, Debug)]
pub struct ItemShape {
    flags: u8,
    /// Bits 6 and 7.
    pub key_ref_tag: u8,
    sibling_count: u64,
}

impl ItemShape {
    pub(crate) fn has_flag(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Whether nothing is held.
    pub fn is_blank(self) -> bool {
        self.flags == BLANK && self.sibling_count == 0
    }

    /// How many siblings are said to follow.
    pub fn sibling_count(self) -> u64 {
        self.sibling_count
    }
}

/// What an item says before its siblings.
#[derive(Clone, Copy, Debug)]
pub struct ItemHeader<'a> {
    pub(crate) context: &'a Context,
    pub(crate) last_expiry: Expiry,
}

impl ItemHeader<'_> {
    /// Whether nothing is held, `dots` being those of the siblings.
    pub fn is_blank(&self, dots: &[Dot]) -> bool {
        dots.is_empty() && self.context.is_empty() && self.last_expiry == Expiry::UNSET
    }

    /// The flags of its own, `dots` being those of the siblings.
    pub fn flags(&self, dots: &[Dot]) -> u8 {
        if self.is_blank(dots) {
            return BLANK;
        }
        let is_implicit =
            self.context.floor() == Hlc::ZERO && extra_components(self.context, dots).next().is_none();
        let expires = self.last_expiry != Expiry::NEVER;
        (u8::from(is_implicit) * IMPLICIT_CONTEXT) | (u8::from(expires) * HAS_EXPIRY)
    }

    /// Writes context and last expiry, in the shape `flags`.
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
            pack_expiry(self.last_expiry, packer);
        }
    }
}

/// Writes the shape's byte and, if need be, the number of siblings.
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
    // Each takes at least two bytes: what cannot be is noticed before any is read.
    if sibling_count > unpacker.remaining() as u64 / 2 {
        return Err(UnpackError::Truncated);
    }
    Ok(ItemShape { flags: byte & FLAGS_MASK, key_ref_tag: byte >> 6, sibling_count })
}

/// A context without what the siblings' dots, still to be read, will add; and the last expiry.
pub fn unpack_header(shape: ItemShape, unpacker: &mut Unpacker) -> Result<(Context, Expiry), UnpackError> {
    let mut context = Context::default();
    if !shape.has_flag(IMPLICIT_CONTEXT) {
        let encoded = unpacker.read_varint()?;
        if encoded >> 1 > unpacker.remaining() as u64 / 2 {
            return Err(UnpackError::Truncated);
        }
        if encoded & 1 == 1 {
            context.raise_floor(unpacker.read_time()?);
        }
        for _ in 0..encoded >> 1 {
            context.insert(unpacker.read_dot()?);
        }
    }
    let last_expiry = if shape.has_flag(HAS_EXPIRY) { unpack_expiry(unpacker)? } else { Expiry::NEVER };
    Ok((context, last_expiry))
}

fn pack_expiry(expiry: Expiry, packer: &mut Packer) {
    let time = expiry.time().unwrap_or(Hlc::MAX);
    packer.put_bytes(&time.as_u64().to_le_bytes());
}

fn unpack_expiry(unpacker: &mut Unpacker) -> Result<Expiry, UnpackError> {
    Ok(Expiry::at(Hlc::from_u64(u64::from_le_bytes(unpacker.read_array()?))))
}

/// The components that the dots alone do not make up.
fn extra_components(context: &Context, dots: &[Dot]) -> impl Iterator<Item = Dot> {
    let newest_dot_time = |writer: WriterId| dots.iter().filter(|d| d.writer == writer).map(|d| d.hlc).max();
    let components = context.versions().iter().map(|(writer, hlc)| Dot { hlc: *hlc, writer: *writer });
    components.filter(move |component| newest_dot_time(component.writer) != Some(component.hlc))
}

#[cfg(test)]
mod tests {
    //! What is packed comes out again; anything else ends in an error and takes no memory.
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use bytes::Bytes;
    use model::{
        Context, Delta, DeltaSibling, Dot, Entry, EntrySummary, Expiry, Hlc, Key, Sibling, WriterId,
    };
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

    /// Entries of all shapes, plain ones foremost.
    fn entries() -> impl Strategy<Value = Entry> {
        let floors = prop_oneof![4 => Just(Hlc::ZERO), 1 => times()];
        let last_expiries = prop_oneof![4 => Just(Expiry::NEVER), 1 => times().prop_map(Expiry::at)];
        let extra = prop_oneof![2 => vec(dots(), 0..1), 1 => vec(dots(), 0..4)];
        (floors, extra, vec(siblings(), 0..5), last_expiries).prop_map(
            |(floor, extra, siblings, last_expiry)| {
                let mut context = Context::default();
                context.raise_floor(floor);
                extra.into_iter().for_each(|dot| context.insert(dot));
                let siblings: BTreeMap<Dot, Sibling> = siblings.into_iter().map(|s| (s.dot(), s)).collect();
                siblings.keys().for_each(|dot| context.insert(*dot));
                let last_expiry = siblings.values().map(Sibling::expiry).fold(last_expiry, Ord::max);
                Entry::from_parts(context, siblings.into_values().collect(), last_expiry).unwrap()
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

    fn strip_sibling_bytes(items: Vec<DataItem>) -> (Vec<DataItem>, usize) {
        let bytes = items.iter().map(|item| item.sibling_bytes).sum();
        (items.into_iter().map(|item| DataItem { sibling_bytes: 0, ..item }).collect(), bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn offers_and_requests_round_trip(
            offers in vec((keys(), summaries()).prop_map(|(key, summary)| Offer { key, summary }), 0..20),
            requests in vec((any::<u64>(), summaries()).prop_map(|(skipped, summary)| EntryRequest { skipped, summary }), 0..20),
        ) {
            prop_assert_eq!(unpack_offers(pack_offers(&offers)), Ok(offers));
            prop_assert_eq!(unpack_requests(pack_requests(&requests)), Ok(requests));
        }

        #[test]
        fn data_round_trips(items in vec(items(), 0..20)) {
            let (packed, sibling_bytes) = pack_data(&items);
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

        /// A changed byte gives an error or other items, never a panic; a changed value is noticed by its hash.
        #[test]
        fn corrupted_or_truncated_frame_does_not_panic(items in vec(items(), 1..6), index in any::<prop::sample::Index>(), mask in 1u8..) {
            let (packed, _) = pack_data(&items);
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
        // A count of writers, of siblings, of components, and a length, each far beyond the frame.
        let huge_varint = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
        let frame = |parts: &[&[u8]]| Bytes::from(parts.concat());
        assert_eq!(unpack_offers(frame(&[&[0], &huge_varint])), Err(UnpackError::Truncated));
        assert_eq!(unpack_offers(frame(&[&[0, 0, 0x31], &huge_varint])), Err(UnpackError::Truncated));
        assert_eq!(unpack_offers(frame(&[&[0, 0, 0, 1, b'k'], &huge_varint])), Err(UnpackError::Truncated));
        assert_eq!(unpack_offers(frame(&[&[0, 0, 1], &huge_varint])), Err(UnpackError::Truncated));
        // A number of more than 64 bits, a time before 1970, a writer that is not in the table, no key, a place that is none.
        assert_eq!(unpack_offers(frame(&[&[0xff; 10]])), Err(UnpackError::Invalid));
        assert_eq!(
            unpack_offers(frame(&[&[1, 1], &[0; 8], &[0x11, 1, b'k', 0, 4]])),
            Err(UnpackError::Invalid)
        );
        assert_eq!(unpack_offers(frame(&[&[1, 0, 0x11, 1, b'k', 0, 0]])), Err(UnpackError::Invalid));
        assert_eq!(unpack_offers(frame(&[&[1, 0, 0x11, 0, 0, 0, 0]])), Err(UnpackError::Invalid));
        assert_eq!(unpack_data(frame(&[&[1, 0, 0xc1]])), Err(UnpackError::Invalid));
        // More items than a frame may have: a want of nothing takes two bytes.
        let requests = [vec![0, 0], [0, 8].repeat(OFFERS_PER_FRAME_MAX + 1)].concat();
        assert_eq!(unpack_requests(requests.into()), Err(UnpackError::TooManyItems));
        let blank_items = [vec![0, 0], vec![0x88; ITEMS_PER_FRAME_MAX + 1]].concat();
        assert_eq!(unpack_data(blank_items.into()), Err(UnpackError::TooManyItems));
    }

    #[test]
    fn rejects_value_with_wrong_hash() {
        let dot = Dot { hlc: Hlc::new(NOW_MS, 0), writer: WriterId(1) };
        let entry = {
            let mut entry = Entry::default();
            let sibling = Sibling::new(dot, Bytes::from_static(b"value"), None, Expiry::NEVER);
            entry.write(&Context::default(), dot, Some(sibling));
            entry
        };
        let delta: Delta = entry.clone().into_delta_for(&EntrySummary::default()).unwrap();
        let (packed, _) = pack_data(&[DataItem { key_ref: KeyRef::NextRequested, delta, sibling_bytes: 0 }]);
        let index = packed.windows(5).position(|w| w == b"value").unwrap();
        let mut corrupted = packed.to_vec();
        corrupted.get_mut(index).into_iter().for_each(|byte| *byte ^= 1);
        assert_eq!(unpack_data(corrupted.into()), Err(UnpackError::HashMismatch));
    }

    /// The most common row of all: 20 bytes of key, 64 of value, one writer, one hour.
    #[test]
    fn plain_row_has_forty_bytes_of_overhead() {
        let row = |n: u64| {
            let dot = Dot { hlc: Hlc::new(NOW_MS + n * 37_337 % 3_600_000, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            let sibling = Sibling::new(dot, Bytes::from(vec![7; 64]), None, Expiry::NEVER);
            entry.write(&Context::default(), dot, Some(sibling));
            let delta = entry.clone().into_delta_for(&EntrySummary::default()).unwrap();
            DataItem { key_ref: KeyRef::Explicit(Key::new(vec![1; 20]).unwrap()), delta, sibling_bytes: 0 }
        };
        let items: Vec<DataItem> = (0..1_000).map(row).collect();
        let (packed, _) = pack_data(&items);
        assert!(packed.len() <= 124_100, "{} bytes", packed.len());
    }
}
