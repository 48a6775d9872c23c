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
pub const NAMES_A_FRAME_MAX: usize = 4_096;
/// The most data items that are read from a frame.
pub const ITEMS_A_FRAME_MAX: usize = 16_384;

/// Bytes that are not what they should be.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Malformed {
    /// They end in the middle of something.
    #[error("they are cut short")]
    Short,
    /// A number, a place, a time or a key that cannot be.
    #[error("they hold what cannot be")]
    Impossible,
    /// More items than a frame may have.
    #[error("there are too many items")]
    TooMany,
    /// A value and its hash do not belong together.
    #[error("a value does not match its hash")]
    Hash,
}

// Data: what the receiver lacks.

/// Which key an item is of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// This one, which nobody named.
    Key(Key),
    /// One that the receiver named; so many names lie between it and the last one sent something of.
    Name(u64),
    /// The next one that the receiver wanted.
    Next,
}

/// What the receiver lacks of one entry; a delta that is blank says that there is nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// Whose.
    pub place: Place,
    /// What.
    pub delta: Delta,
    /// Bytes that its full siblings take in the frame: known once it was packed or unpacked.
    pub sibling_bytes: usize,
}

/// A frame of data, and how many of its bytes are full siblings.
pub fn pack_data(items: &[Item]) -> (Bytes, usize) {
    let mut out = Packer::new(items.iter().map(|item| &item.delta.context));
    let mut sibling_bytes = 0;
    for item in items {
        sibling_bytes += pack_item(item, &mut out);
    }
    (out.finish(), sibling_bytes)
}

/// The items of a frame.
pub fn unpack_data(frame: Bytes) -> Result<Vec<Item>, Malformed> {
    let mut from = Unpacker::new(frame)?;
    let mut items = Vec::new();
    while !from.is_done() {
        if items.len() >= ITEMS_A_FRAME_MAX {
            return Err(Malformed::TooMany);
        }
        items.push(unpack_item(&mut from)?);
    }
    Ok(items)
}

fn pack_item(item: &Item, out: &mut Packer) -> usize {
    let delta = &item.delta;
    let dots: Vec<Dot> = delta.siblings.iter().map(DeltaSibling::dot).collect();
    let head = Head { context: &delta.context, last_expiry: delta.last_expiry };
    let full = || delta.siblings.iter().filter_map(DeltaSibling::as_full);
    let mut flags = head.flags(&dots);
    if !head.is_blank(&dots) {
        let expires = full().any(|s| s.expiry() != Expiry::NEVER);
        flags |= u8::from(expires) * EXPIRES;
        flags |= u8::from(full().any(|s| s.content_type().is_some())) * TYPED;
        flags |= u8::from(delta.has_sibling_references()) * KNOWN;
    }
    let place = match &item.place {
        Place::Key(_) => 0,
        Place::Name(_) => 1,
        Place::Next => 2,
    };
    pack_shape(flags, place, dots.len(), out);
    match &item.place {
        Place::Key(key) => out.key(key),
        Place::Name(skipped) => out.varint(*skipped),
        Place::Next => {}
    }
    if head.is_blank(&dots) {
        return 0;
    }
    head.pack(flags, &dots, out);
    delta.siblings.iter().map(|sibling| pack_sibling(sibling, flags, out)).sum()
}

fn pack_sibling(sibling: &DeltaSibling, flags: u8, out: &mut Packer) -> usize {
    if flags & KNOWN != 0 {
        out.body.push(u8::from(sibling.as_full().is_some()));
    }
    let before = out.body.len();
    out.dot(sibling.dot());
    let Some(full) = sibling.as_full() else { return 0 };
    if flags & EXPIRES != 0 {
        pack_expiry(full.expiry(), out);
    }
    if flags & TYPED != 0 {
        out.varint(full.content_type().map_or(0, |text| text.len() as u64 + 1));
        out.bytes(full.content_type().unwrap_or_default().as_bytes());
    }
    out.varint(full.value().len() as u64);
    out.bytes(full.value());
    out.bytes(&full.hash().0);
    out.body.len() - before
}

fn unpack_item(from: &mut Unpacker) -> Result<Item, Malformed> {
    let shape = unpack_shape(from)?;
    let place = match shape.place {
        0 => Place::Key(from.key()?),
        1 => Place::Name(from.varint()?),
        2 => Place::Next,
        _ => return Err(Malformed::Impossible),
    };
    if shape.is_blank() {
        return Ok(Item { place, delta: Delta::default(), sibling_bytes: 0 });
    }
    let (context, last_expiry) = unpack_head(shape, from)?;
    let siblings = Vec::with_capacity(shape.siblings().min(1) as usize);
    let mut delta = Delta { context, last_expiry, siblings };
    let mut sibling_bytes = 0;
    for _ in 0..shape.siblings() {
        let (sibling, bytes) = unpack_sibling(shape, from)?;
        delta.context.insert(sibling.dot());
        delta.siblings.push(sibling);
        sibling_bytes += bytes;
    }
    Ok(Item { place, delta, sibling_bytes })
}

fn unpack_sibling(shape: Shape, from: &mut Unpacker) -> Result<(DeltaSibling, usize), Malformed> {
    let full = !shape.has(KNOWN) || from.byte()? != 0;
    let before = from.left();
    let dot = from.dot()?;
    if !full {
        return Ok((DeltaSibling::Reference(dot), 0));
    }
    let expiry = if shape.has(EXPIRES) { unpack_expiry(from)? } else { Expiry::NEVER };
    let content_type = match if shape.has(TYPED) { from.varint()? } else { 0 } {
        0 => None,
        more => {
            let text = from.bytes(more - 1)?;
            Some(String::from_utf8(text.to_vec()).map_err(|_| Malformed::Impossible)?)
        }
    };
    let length = from.varint()?;
    let value = from.bytes(length)?;
    let hash = Hash(from.array()?);
    let sibling =
        Sibling::new_checked(dot, value, content_type, expiry, hash).map_err(|_| Malformed::Hash)?;
    Ok((DeltaSibling::Full(sibling), before - from.left()))
}

// Names: keys and what is held of them. Wants: what is lacking of what was named.

/// A key that differs, and what the namer holds under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The key.
    pub key: Key,
    /// What is held.
    pub summary: EntrySummary,
}

/// A name of which the joiner lacks something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// How many names lie between the last one wanted and this one.
    pub skipped: u64,
    /// What the joiner holds.
    pub held: EntrySummary,
}

/// A frame of names.
pub fn pack_names(names: &[Name]) -> Bytes {
    let mut out = Packer::new(names.iter().map(|name| &name.summary.context));
    for name in names {
        pack_summary(&name.summary, Some(&name.key), &mut out);
    }
    out.finish()
}

/// The names of a frame.
pub fn unpack_names(frame: Bytes) -> Result<Vec<Name>, Malformed> {
    let mut from = Unpacker::new(frame)?;
    let mut names = Vec::new();
    while !from.is_done() {
        if names.len() >= NAMES_A_FRAME_MAX {
            return Err(Malformed::TooMany);
        }
        let shape = unpack_shape(&mut from)?;
        let key = from.key()?;
        names.push(Name { key, summary: unpack_summary(shape, &mut from)? });
    }
    Ok(names)
}

/// A frame of wants.
pub fn pack_wants(wants: &[Want]) -> Bytes {
    let mut out = Packer::new(wants.iter().map(|want| &want.held.context));
    for want in wants {
        out.varint(want.skipped);
        pack_summary(&want.held, None, &mut out);
    }
    out.finish()
}

/// The wants of a frame.
pub fn unpack_wants(frame: Bytes) -> Result<Vec<Want>, Malformed> {
    let mut from = Unpacker::new(frame)?;
    let mut wants = Vec::new();
    while !from.is_done() {
        if wants.len() >= NAMES_A_FRAME_MAX {
            return Err(Malformed::TooMany);
        }
        let skipped = from.varint()?;
        let shape = unpack_shape(&mut from)?;
        wants.push(Want { skipped, held: unpack_summary(shape, &mut from)? });
    }
    Ok(wants)
}

fn pack_summary(summary: &EntrySummary, key: Option<&Key>, out: &mut Packer) {
    let dots: Vec<Dot> = summary.siblings.iter().map(|(dot, _)| *dot).collect();
    let head = Head { context: &summary.context, last_expiry: summary.last_expiry };
    let flags = head.flags(&dots);
    pack_shape(flags, 0, dots.len(), out);
    if let Some(key) = key {
        out.key(key);
    }
    if head.is_blank(&dots) {
        return;
    }
    head.pack(flags, &dots, out);
    for (dot, hash) in &summary.siblings {
        out.dot(*dot);
        out.bytes(&hash.to_le_bytes());
    }
}

fn unpack_summary(shape: Shape, from: &mut Unpacker) -> Result<EntrySummary, Malformed> {
    if shape.is_blank() {
        return Ok(EntrySummary::default());
    }
    let (context, last_expiry) = unpack_head(shape, from)?;
    let mut summary = EntrySummary { context, last_expiry, siblings: Vec::new() };
    for _ in 0..shape.siblings() {
        let dot = from.dot()?;
        summary.context.insert(dot);
        summary.siblings.push((dot, u32::from_le_bytes(from.array()?)));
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
    newest: u64,
    writers: Vec<WriterId>,
    places: BTreeMap<WriterId, u64>,
    /// The items so far.
    pub body: Vec<u8>,
}

impl Packer {
    /// For a frame of items with these contexts. Each dot of an item is covered by its context.
    pub fn new<'a>(contexts: impl Iterator<Item = &'a Context>) -> Self {
        let newest = contexts.map(Context::max_timestamp).max().unwrap_or_default().millis();
        Self { newest, writers: Vec::new(), places: BTreeMap::new(), body: Vec::new() }
    }

    fn varint(&mut self, number: u64) {
        put_varint(&mut self.body, number);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.body.extend_from_slice(bytes);
    }

    pub(crate) fn key(&mut self, key: &Key) {
        self.varint(key.as_bytes().len() as u64);
        self.bytes(key.as_bytes());
    }

    pub(crate) fn time(&mut self, time: Hlc) {
        // A time above the newest cannot be, and would only come out as another one.
        let before = self.newest.saturating_sub(time.millis());
        let counter = time.counter();
        self.varint(before << 1 | u64::from(counter != 0));
        if counter != 0 {
            self.varint(u64::from(counter));
        }
    }

    pub(crate) fn dot(&mut self, dot: Dot) {
        let next = self.writers.len() as u64;
        let place = *self.places.entry(dot.writer).or_insert(next);
        if place == next {
            self.writers.push(dot.writer);
        }
        self.varint(place);
        self.time(dot.hlc);
    }

    /// The whole frame.
    pub fn finish(self) -> Bytes {
        let mut out = Vec::with_capacity(self.body.len() + 20 + 8 * self.writers.len());
        put_varint(&mut out, self.newest);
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
    newest: u64,
    writers: Vec<WriterId>,
    rest: Bytes,
}

impl Unpacker {
    pub(crate) fn new(frame: Bytes) -> Result<Self, Malformed> {
        let mut reader = Self { newest: 0, writers: Vec::new(), rest: frame };
        reader.newest = reader.varint()?;
        if reader.newest > Hlc::MILLIS_MAX {
            return Err(Malformed::Impossible);
        }
        let writers = reader.varint()?;
        if writers > reader.rest.len() as u64 / 8 {
            return Err(Malformed::Short);
        }
        for _ in 0..writers {
            let writer = u64::from_le_bytes(reader.array()?);
            reader.writers.push(WriterId(writer));
        }
        Ok(reader)
    }

    /// Whether there is nothing more.
    pub fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// How many bytes are left.
    pub fn left(&self) -> usize {
        self.rest.len()
    }

    pub(crate) fn byte(&mut self) -> Result<u8, Malformed> {
        let byte = *self.rest.first().ok_or(Malformed::Short)?;
        self.rest.advance(1);
        Ok(byte)
    }

    fn varint(&mut self) -> Result<u64, Malformed> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let part = u64::from(byte & 0x7f);
            if part << shift >> shift != part {
                return Err(Malformed::Impossible);
            }
            number |= part << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(Malformed::Impossible)
    }

    /// So many bytes, without copying them.
    pub fn bytes(&mut self, length: u64) -> Result<Bytes, Malformed> {
        if length > self.rest.len() as u64 {
            return Err(Malformed::Short);
        }
        Ok(self.rest.split_to(length as usize))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let array = *self.rest.first_chunk().ok_or(Malformed::Short)?;
        self.rest.advance(N);
        Ok(array)
    }

    pub(crate) fn key(&mut self) -> Result<Key, Malformed> {
        let length = self.varint()?;
        Key::new(self.bytes(length)?).map_err(|_| Malformed::Impossible)
    }

    pub(crate) fn time(&mut self) -> Result<Hlc, Malformed> {
        let code = self.varint()?;
        let millis = self.newest.checked_sub(code >> 1).ok_or(Malformed::Impossible)?;
        let counter = if code & 1 == 1 { self.varint()? } else { 0 };
        let counter = u16::try_from(counter).map_err(|_| Malformed::Impossible)?;
        Ok(Hlc::new(millis, counter))
    }

    pub(crate) fn dot(&mut self) -> Result<Dot, Malformed> {
        let place = usize::try_from(self.varint()?).map_err(|_| Malformed::Impossible)?;
        let writer = *self.writers.get(place).ok_or(Malformed::Impossible)?;
        Ok(Dot { hlc: self.time()?, writer })
    }
}

// What comes before the siblings of an item: its shape, its context, its last expiry.

/// The context is what the siblings' dots make up.
pub const PLAIN: u8 = 1;
/// Expiries follow.
pub const EXPIRES: u8 = 2;
/// Content types follow.
pub const TYPED: u8 = 4;
/// Siblings may be named only.
pub const KNOWN: u8 = 8;
/// Nothing is held; with no sibling.
const BLANK: u8 = KNOWN;
const FLAGS: u8 = 0x0f;

/// An item's shape as it is read.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    flags: u8,
    /// Bits 6 and 7.
    pub place: u8,
    siblings: u64,
}

impl Shape {
    pub(crate) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Whether nothing is held.
    pub fn is_blank(self) -> bool {
        self.flags == BLANK && self.siblings == 0
    }

    /// How many siblings are said to follow.
    pub fn siblings(self) -> u64 {
        self.siblings
    }
}

/// What an item says before its siblings.
#[derive(Clone, Copy, Debug)]
pub struct Head<'a> {
    pub(crate) context: &'a Context,
    pub(crate) last_expiry: Expiry,
}

impl Head<'_> {
    /// Whether nothing is held, `dots` being those of the siblings.
    pub fn is_blank(&self, dots: &[Dot]) -> bool {
        dots.is_empty() && self.context.is_empty() && self.last_expiry == Expiry::UNSET
    }

    /// The flags of its own, `dots` being those of the siblings.
    pub fn flags(&self, dots: &[Dot]) -> u8 {
        if self.is_blank(dots) {
            return BLANK;
        }
        let plain = self.context.floor() == Hlc::ZERO && extra(self.context, dots).next().is_none();
        let expires = self.last_expiry != Expiry::NEVER;
        (u8::from(plain) * PLAIN) | (u8::from(expires) * EXPIRES)
    }

    /// Writes context and last expiry, in the shape `flags`.
    pub fn pack(&self, flags: u8, dots: &[Dot], out: &mut Packer) {
        if flags & PLAIN == 0 {
            let floor = self.context.floor();
            let extra: Vec<Dot> = extra(self.context, dots).collect();
            out.varint((extra.len() as u64) << 1 | u64::from(floor != Hlc::ZERO));
            if floor != Hlc::ZERO {
                out.time(floor);
            }
            extra.into_iter().for_each(|dot| out.dot(dot));
        }
        if flags & EXPIRES != 0 {
            pack_expiry(self.last_expiry, out);
        }
    }
}

/// Writes the shape's byte and, if need be, the number of siblings.
pub fn pack_shape(flags: u8, place: u8, siblings: usize, out: &mut Packer) {
    out.body.push(flags & FLAGS | (siblings.min(3) as u8) << 4 | place << 6);
    if siblings >= 3 {
        out.varint(siblings as u64);
    }
}

fn unpack_shape(from: &mut Unpacker) -> Result<Shape, Malformed> {
    let byte = from.byte()?;
    let siblings = match byte >> 4 & 3 {
        3 => from.varint()?,
        few => u64::from(few),
    };
    // Each takes at least two bytes: what cannot be is noticed before any is read.
    if siblings > from.left() as u64 / 2 {
        return Err(Malformed::Short);
    }
    Ok(Shape { flags: byte & FLAGS, place: byte >> 6, siblings })
}

/// A context without what the siblings' dots, still to be read, will add; and the last expiry.
pub fn unpack_head(shape: Shape, from: &mut Unpacker) -> Result<(Context, Expiry), Malformed> {
    let mut context = Context::default();
    if !shape.has(PLAIN) {
        let code = from.varint()?;
        if code >> 1 > from.left() as u64 / 2 {
            return Err(Malformed::Short);
        }
        if code & 1 == 1 {
            context.raise_floor(from.time()?);
        }
        for _ in 0..code >> 1 {
            context.insert(from.dot()?);
        }
    }
    let last_expiry = if shape.has(EXPIRES) { unpack_expiry(from)? } else { Expiry::NEVER };
    Ok((context, last_expiry))
}

fn pack_expiry(expiry: Expiry, out: &mut Packer) {
    let time = expiry.time().unwrap_or(Hlc::MAX);
    out.bytes(&time.as_u64().to_le_bytes());
}

fn unpack_expiry(from: &mut Unpacker) -> Result<Expiry, Malformed> {
    Ok(Expiry::at(Hlc::from_u64(u64::from_le_bytes(from.array()?))))
}

/// The components that the dots alone do not make up.
fn extra(context: &Context, dots: &[Dot]) -> impl Iterator<Item = Dot> {
    let told = |writer: WriterId| dots.iter().filter(|d| d.writer == writer).map(|d| d.hlc).max();
    let components = context.versions().iter().map(|(writer, hlc)| Dot { hlc: *hlc, writer: *writer });
    components.filter(move |component| told(component.writer) != Some(component.hlc))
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
        let kinds = prop_oneof![Just(None), Just(Some(String::new())), Just(Some("text/plain".to_owned()))];
        let expiries = prop_oneof![3 => Just(Expiry::NEVER), 1 => times().prop_map(Expiry::at)];
        (dots(), vec(any::<u8>(), 0..200), kinds, expiries)
            .prop_map(|(dot, value, kind, expiry)| Sibling::new(dot, value.into(), kind, expiry))
    }

    /// Entries of all shapes, plain ones foremost.
    fn entries() -> impl Strategy<Value = Entry> {
        let floors = prop_oneof![4 => Just(Hlc::ZERO), 1 => times()];
        let lasts = prop_oneof![4 => Just(Expiry::NEVER), 1 => times().prop_map(Expiry::at)];
        let extra = prop_oneof![2 => vec(dots(), 0..1), 1 => vec(dots(), 0..4)];
        (floors, extra, vec(siblings(), 0..5), lasts).prop_map(|(floor, extra, siblings, last)| {
            let mut context = Context::default();
            context.raise_floor(floor);
            extra.into_iter().for_each(|dot| context.insert(dot));
            let siblings: BTreeMap<Dot, Sibling> = siblings.into_iter().map(|s| (s.dot(), s)).collect();
            siblings.keys().for_each(|dot| context.insert(*dot));
            let last = siblings.values().map(Sibling::expiry).fold(last, Ord::max);
            Entry::from_parts(context, siblings.into_values().collect(), last).unwrap()
        })
    }

    fn keys() -> impl Strategy<Value = Key> {
        vec(any::<u8>(), 1..40).prop_map(|bytes| Key::new(bytes).unwrap())
    }

    fn summaries() -> impl Strategy<Value = EntrySummary> {
        prop_oneof![4 => entries().prop_map(|entry| entry.summary()), 1 => Just(EntrySummary::default())]
    }

    fn items() -> impl Strategy<Value = Item> {
        let places = prop_oneof![
            keys().prop_map(Place::Key),
            prop_oneof![0u64..5, any::<u64>()].prop_map(Place::Name),
            Just(Place::Next)
        ];
        (places, entries(), summaries(), 0..5u8).prop_map(|(place, entry, theirs, known)| {
            let delta = if known == 0 {
                entry.clone().into_delta_for(&entry.summary())
            } else {
                entry.clone().into_delta_for(&theirs)
            };
            let mut delta = delta.unwrap_or_default();
            if known == 1 {
                let named = |s: DeltaSibling| DeltaSibling::Reference(s.dot());
                delta.siblings = delta.siblings.into_iter().map(named).collect();
            }
            Item { place, delta, sibling_bytes: 0 }
        })
    }

    fn without_bytes(items: Vec<Item>) -> (Vec<Item>, usize) {
        let bytes = items.iter().map(|item| item.sibling_bytes).sum();
        (items.into_iter().map(|item| Item { sibling_bytes: 0, ..item }).collect(), bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn names_and_wants_come_out_as_they_went_in(
            names in vec((keys(), summaries()).prop_map(|(key, summary)| Name { key, summary }), 0..20),
            wants in vec((any::<u64>(), summaries()).prop_map(|(skipped, held)| Want { skipped, held }), 0..20),
        ) {
            prop_assert_eq!(unpack_names(pack_names(&names)), Ok(names));
            prop_assert_eq!(unpack_wants(pack_wants(&wants)), Ok(wants));
        }

        #[test]
        fn data_comes_out_as_it_went_in(items in vec(items(), 0..20)) {
            let (packed, sibling_bytes) = pack_data(&items);
            let (unpacked, told) = without_bytes(unpack_data(packed).unwrap());
            prop_assert_eq!(unpacked, items);
            prop_assert_eq!(told, sibling_bytes);
        }

        #[test]
        fn any_bytes_end_in_an_error_or_in_no_more_than_they_can_hold(bytes in vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from(bytes);
            prop_assert!(unpack_names(bytes.clone()).map_or(0, |names| names.len()) <= bytes.len());
            prop_assert!(unpack_wants(bytes.clone()).map_or(0, |wants| wants.len()) <= bytes.len());
            prop_assert!(unpack_data(bytes.clone()).map_or(0, |items| items.len()) <= bytes.len());
        }

        /// A changed byte gives an error or other items, never a panic; a changed value is noticed by its hash.
        #[test]
        fn a_changed_or_missing_byte_is_borne(items in vec(items(), 1..6), at in any::<prop::sample::Index>(), by in 1u8..) {
            let (packed, _) = pack_data(&items);
            let mut changed = packed.to_vec();
            let at = at.index(changed.len());
            if let Some(byte) = changed.get_mut(at) {
                *byte ^= by;
            }
            let _ = unpack_data(changed.into());
            let (short, _) = without_bytes(unpack_data(packed.slice(..at)).unwrap_or_default());
            prop_assert!(short.len() <= items.len());
        }
    }

    #[test]
    fn what_cannot_be_is_refused() {
        // A count of writers, of siblings, of components, and a length, each far beyond the frame.
        let far = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
        let frame = |parts: &[&[u8]]| Bytes::from(parts.concat());
        assert_eq!(unpack_names(frame(&[&[0], &far])), Err(Malformed::Short));
        assert_eq!(unpack_names(frame(&[&[0, 0, 0x31], &far])), Err(Malformed::Short));
        assert_eq!(unpack_names(frame(&[&[0, 0, 0, 1, b'k'], &far])), Err(Malformed::Short));
        assert_eq!(unpack_names(frame(&[&[0, 0, 1], &far])), Err(Malformed::Short));
        // A number of more than 64 bits, a time before 1970, a writer that is not in the table, no key, a place that is none.
        assert_eq!(unpack_names(frame(&[&[0xff; 10]])), Err(Malformed::Impossible));
        assert_eq!(
            unpack_names(frame(&[&[1, 1], &[0; 8], &[0x11, 1, b'k', 0, 4]])),
            Err(Malformed::Impossible)
        );
        assert_eq!(unpack_names(frame(&[&[1, 0, 0x11, 1, b'k', 0, 0]])), Err(Malformed::Impossible));
        assert_eq!(unpack_names(frame(&[&[1, 0, 0x11, 0, 0, 0, 0]])), Err(Malformed::Impossible));
        assert_eq!(unpack_data(frame(&[&[1, 0, 0xc1]])), Err(Malformed::Impossible));
        // More items than a frame may have: a want of nothing takes two bytes.
        let wants = [vec![0, 0], [0, 8].repeat(NAMES_A_FRAME_MAX + 1)].concat();
        assert_eq!(unpack_wants(wants.into()), Err(Malformed::TooMany));
        let nothing = [vec![0, 0], vec![0x88; ITEMS_A_FRAME_MAX + 1]].concat();
        assert_eq!(unpack_data(nothing.into()), Err(Malformed::TooMany));
    }

    #[test]
    fn a_value_that_is_not_its_hash_is_refused() {
        let dot = Dot { hlc: Hlc::new(NOW_MS, 0), writer: WriterId(1) };
        let entry = {
            let mut entry = Entry::default();
            let sibling = Sibling::new(dot, Bytes::from_static(b"value"), None, Expiry::NEVER);
            entry.write(&Context::default(), dot, Some(sibling));
            entry
        };
        let delta: Delta = entry.clone().into_delta_for(&EntrySummary::default()).unwrap();
        let (packed, _) = pack_data(&[Item { place: Place::Next, delta, sibling_bytes: 0 }]);
        let at = packed.windows(5).position(|w| w == b"value").unwrap();
        let mut changed = packed.to_vec();
        changed.get_mut(at).into_iter().for_each(|byte| *byte ^= 1);
        assert_eq!(unpack_data(changed.into()), Err(Malformed::Hash));
    }

    /// The most common row of all: 20 bytes of key, 64 of value, one writer, one hour.
    #[test]
    fn a_plain_row_costs_forty_bytes_beside_key_and_value() {
        let row = |n: u64| {
            let dot = Dot { hlc: Hlc::new(NOW_MS + n * 37_337 % 3_600_000, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            let sibling = Sibling::new(dot, Bytes::from(vec![7; 64]), None, Expiry::NEVER);
            entry.write(&Context::default(), dot, Some(sibling));
            let delta = entry.clone().into_delta_for(&EntrySummary::default()).unwrap();
            Item { place: Place::Key(Key::new(vec![1; 20]).unwrap()), delta, sibling_bytes: 0 }
        };
        let items: Vec<Item> = (0..1_000).map(row).collect();
        let (packed, _) = pack_data(&items);
        assert!(packed.len() <= 124_100, "{} bytes", packed.len());
    }
}
