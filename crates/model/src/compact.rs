//! The encoding of an entry in the store. A typical entry takes 23 bytes in addition to its value.
//!
//! The encoding omits the siblings' hashes, so it cannot reveal damage by itself. The decoder computes the
//! hashes, and the store verifies the result against the entry's digest.
//!
//! In the layout below, `*` marks repetition and brackets mark a field that depends on a flag. Numbers in
//! parentheses are the sizes of big-endian integers, and all other numbers are varints.
//!
//! ```text
//! entry    newest (8), flags (1), [floor age], writer count, (writer (8), age)*, [sibling count, sibling*],
//!          [max expiry (8)]
//! sibling  writer index, age, [expiry (8)], [attributes (see `codec`)], value length, value
//! ```
//!
//! `newest` is the newest timestamp in the entry's causal context, and an *age* is the distance of another
//! timestamp from it. A sibling's writer is an index into the context's writers. If only the context's floor
//! covers the sibling, the context may lack its writer. The index then equals the writer count, and the writer
//! (8) follows it.

use bytes::Bytes;

use crate::codec::{Reader, corrupt, write_attributes, write_bytes, write_varint};
use crate::{Context, Dot, Entry, EntryDecodeError, Expiry, Extension, Hlc, Sibling, WriterId};

/// The number of leading bytes that [`decode_header`] needs.
pub const HEADER_BYTES: usize = 9;

/// This flag is always set. A record of format 1 has its version number in the same position.
const IS_COMPACT: u8 = 0x80;
const HAS_SIBLINGS: u8 = 0x01;
const HAS_FLOOR: u8 = 0x02;
/// The entry and each sibling have an expiry. Without this flag, nothing expires.
const HAS_EXPIRY: u8 = 0x04;
/// Each sibling has attributes: a content type, an extension, both or neither.
const HAS_ATTRIBUTES: u8 = 0x08;
/// All siblings are reset markers, so the key has no value.
const HAS_ONLY_MARKERS: u8 = 0x10;
/// The decoder rejects the other flags, which are reserved for further optional fields of a sibling.
const KNOWN_FLAGS: u8 =
    IS_COMPACT | HAS_SIBLINGS | HAS_FLOOR | HAS_EXPIRY | HAS_ATTRIBUTES | HAS_ONLY_MARKERS;

/// The fixed-size start of an encoded entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The newest timestamp in the entry's causal context.
    pub newest: Hlc,
    flags: u8,
}

impl Header {
    fn of(entry: &Entry) -> Self {
        let (context, siblings) = (entry.context(), entry.siblings());
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let has_expiry = entry.max_expiry() != Expiry::NEVER
            || siblings.iter().any(|sibling| sibling.expiry() != Expiry::NEVER);
        let flags = IS_COMPACT
            | flag(!siblings.is_empty(), HAS_SIBLINGS)
            | flag(context.floor() != Hlc::ZERO, HAS_FLOOR)
            | flag(has_expiry, HAS_EXPIRY)
            | flag(siblings.iter().any(|s| s.content_type().is_some() || s.is_extended()), HAS_ATTRIBUTES)
            | flag(!siblings.is_empty() && !entry.is_live(), HAS_ONLY_MARKERS);
        Self { newest: context.max_timestamp(), flags }
    }

    /// Returns whether the entry has any sibling.
    pub fn has_siblings(self) -> bool {
        self.has(HAS_SIBLINGS)
    }

    /// See [`Entry::is_live`].
    pub fn is_live(self) -> bool {
        self.has_siblings() && !self.has(HAS_ONLY_MARKERS)
    }

    /// Returns whether the entry or any sibling has an expiry.
    pub fn has_expiry(self) -> bool {
        self.has(HAS_EXPIRY)
    }

    fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn write_age(self, time: Hlc, out: &mut Vec<u8>) {
        write_varint(self.newest.as_u64().wrapping_sub(time.as_u64()), out);
    }

    fn read_age(self, reader: &mut Reader<'_>) -> Result<Hlc, EntryDecodeError> {
        Ok(Hlc::from_u64(self.newest.as_u64().wrapping_sub(reader.read_varint()?)))
    }

    fn write_expiry(self, expiry: Expiry, out: &mut Vec<u8>) {
        if self.has(HAS_EXPIRY) {
            out.extend_from_slice(&expiry.as_u64().to_be_bytes());
        }
    }

    fn read_expiry(self, reader: &mut Reader<'_>) -> Result<Expiry, EntryDecodeError> {
        Ok(if self.has(HAS_EXPIRY) { Expiry::at(Hlc::from_u64(read_u64(reader)?)) } else { Expiry::NEVER })
    }
}

/// Appends the encoding of an entry to `out`.
pub fn encode_into(entry: &Entry, out: &mut Vec<u8>) {
    let (header, context) = (Header::of(entry), entry.context());
    out.extend_from_slice(&header.newest.as_u64().to_be_bytes());
    out.push(header.flags);
    if header.has(HAS_FLOOR) {
        header.write_age(context.floor(), out);
    }
    write_varint(context.writer_count() as u64, out);
    for Dot { hlc, writer } in context.latest_dots() {
        out.extend_from_slice(&writer.0.to_be_bytes());
        header.write_age(hlc, out);
    }
    if header.has_siblings() {
        write_varint(entry.siblings().len() as u64, out);
        entry.siblings().iter().for_each(|sibling| write_sibling(sibling, header, context, out));
    }
    header.write_expiry(entry.max_expiry(), out);
}

fn write_sibling(sibling: &Sibling, header: Header, context: &Context, out: &mut Vec<u8>) {
    let dot = sibling.dot();
    let writer_index = context.latest_dots().position(|latest| latest.writer == dot.writer);
    write_varint(writer_index.unwrap_or(context.writer_count()) as u64, out);
    if writer_index.is_none() {
        out.extend_from_slice(&dot.writer.0.to_be_bytes());
    }
    header.write_age(dot.hlc, out);
    header.write_expiry(sibling.expiry(), out);
    if header.has(HAS_ATTRIBUTES) {
        write_attributes(sibling.extension(), sibling.content_type(), out);
    }
    write_bytes(sibling.value(), out);
}

/// Decodes the header. Returns `None` if `bytes` is too short or has another encoding.
pub fn decode_header(bytes: &[u8]) -> Option<Header> {
    let [newest @ .., flags] = *bytes.first_chunk::<HEADER_BYTES>()?;
    (flags & IS_COMPACT != 0).then_some(Header { newest: Hlc::from_u64(u64::from_be_bytes(newest)), flags })
}

/// Returns the expiry of an entry's only sibling from the start of its encoding. Returns `None` if the entry has another
/// number of siblings, or if `bytes` is too short.
pub fn decode_sole_expiry(bytes: &[u8]) -> Option<Expiry> {
    let header = decode_header(bytes)?;
    let mut reader = Reader(bytes.get(HEADER_BYTES..)?);
    let context = read_context(&mut reader, header).ok()?;
    if !header.has_siblings() || reader.read_varint().ok()? != 1 {
        return None;
    }
    read_dot(&mut reader, header, &context).ok()?;
    header.read_expiry(&mut reader).ok()
}

/// Decodes an entry, and checks that it is consistent with its header.
pub fn decode(bytes: &[u8]) -> Result<Entry, EntryDecodeError> {
    let to_sibling = |SiblingFields { dot, value, content_type, expiry, extension }| {
        Sibling::from_fields(
            dot,
            Bytes::copy_from_slice(value),
            content_type.map(str::to_owned),
            expiry,
            extension,
        )
        .map_err(corrupt)
    };
    let EntryFields { header, context, siblings, max_expiry } = read_fields(bytes, to_sibling)?;
    let entry = Entry::from_parts(context, siblings, max_expiry).map_err(corrupt)?;
    if Header::of(&entry) == header {
        Ok(entry)
    } else {
        Err(corrupt("its header does not match its contents"))
    }
}

/// The fields of an encoded entry, which may be inconsistent with each other.
#[derive(Clone, Debug)]
pub struct EntryFields<S> {
    /// The header of the encoding.
    pub header: Header,
    /// The causal context.
    pub context: Context,
    /// The siblings.
    pub siblings: Vec<S>,
    /// The latest expiry of any write that the entry has seen.
    pub max_expiry: Expiry,
}

/// The fields of a sibling, without its hash.
#[derive(Clone, Copy, Debug)]
pub struct SiblingFields<'a> {
    /// The ID of the write.
    pub dot: Dot,
    /// The value.
    pub value: &'a [u8],
    /// The media type that the client supplied, if any.
    pub content_type: Option<&'a str>,
    /// The time at which the value expires.
    pub expiry: Expiry,
    /// The kind of the sibling, and the time of its last TTL update.
    pub extension: Extension,
}

impl<'a> From<&'a Sibling> for SiblingFields<'a> {
    fn from(sibling: &'a Sibling) -> Self {
        let (dot, expiry, extension) = (sibling.dot(), sibling.expiry(), sibling.extension());
        Self { dot, value: sibling.value(), content_type: sibling.content_type(), expiry, extension }
    }
}

/// Splits an encoded entry into its fields, without copying or hashing its values.
pub fn parse(bytes: &[u8]) -> Result<EntryFields<SiblingFields<'_>>, EntryDecodeError> {
    read_fields(bytes, Ok)
}

fn read_fields<'a, S>(
    bytes: &'a [u8],
    to_sibling: impl Fn(SiblingFields<'a>) -> Result<S, EntryDecodeError>,
) -> Result<EntryFields<S>, EntryDecodeError> {
    let header = decode_header(bytes).ok_or_else(|| corrupt("it has no valid header"))?;
    if header.flags & !KNOWN_FLAGS != 0 {
        return Err(corrupt("it has unknown flags"));
    }
    let mut reader = Reader(bytes.get(HEADER_BYTES..).unwrap_or_default());
    let context = read_context(&mut reader, header)?;
    let sibling_count = if header.has_siblings() { reader.read_varint()? } else { 0 };
    // The count may be corrupt, so preallocate only for the common case of one sibling.
    let mut siblings = Vec::with_capacity(sibling_count.min(1) as usize);
    for _ in 0..sibling_count {
        siblings.push(to_sibling(read_sibling(&mut reader, header, &context)?)?);
    }
    let max_expiry = header.read_expiry(&mut reader)?;
    reader.finish()?;
    Ok(EntryFields { header, context, siblings, max_expiry })
}

fn read_context(reader: &mut Reader<'_>, header: Header) -> Result<Context, EntryDecodeError> {
    let mut context = Context::default();
    if header.has(HAS_FLOOR) {
        context.raise_floor(header.read_age(reader)?);
    }
    for _ in 0..reader.read_varint()? {
        context.insert(Dot { writer: WriterId(read_u64(reader)?), hlc: header.read_age(reader)? });
    }
    Ok(context)
}

fn read_dot(reader: &mut Reader<'_>, header: Header, context: &Context) -> Result<Dot, EntryDecodeError> {
    let writer_index = usize::try_from(reader.read_varint()?).unwrap_or(usize::MAX);
    let writer = match context.latest_dots().nth(writer_index) {
        Some(latest) => latest.writer,
        None if writer_index == context.writer_count() => WriterId(read_u64(reader)?),
        None => return Err(corrupt("a sibling has an unknown writer")),
    };
    Ok(Dot { writer, hlc: header.read_age(reader)? })
}

fn read_sibling<'a>(
    reader: &mut Reader<'a>,
    header: Header,
    context: &Context,
) -> Result<SiblingFields<'a>, EntryDecodeError> {
    let (dot, expiry) = (read_dot(reader, header, context)?, header.read_expiry(reader)?);
    let (extension, content_type) =
        if header.has(HAS_ATTRIBUTES) { reader.read_attributes()? } else { Default::default() };
    Ok(SiblingFields { dot, value: reader.read_bytes()?, content_type, expiry, extension })
}

fn read_u64(reader: &mut Reader<'_>) -> Result<u64, EntryDecodeError> {
    reader.read_array().map(u64::from_be_bytes)
}
