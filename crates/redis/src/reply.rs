//! Replies, and their encodings in RESP2 and RESP3.

use std::io::Write;

use bytes::Bytes;

use crate::error::CommandError;

/// The version of the Redis serialization protocol that a connection uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

/// A reply. RESP2 sends maps, sets and pushes as arrays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    Status(&'static str),
    Error(CommandError),
    /// An error without its type marker, which makes a client fail and disconnect. `fallbacks` gives the reason.
    Malformed(CommandError),
    Integer(i64),
    Bulk(Bytes),
    /// Text for people to read.
    Text(String),
    Null,
    /// The reply to an `EXEC` whose watched key has changed.
    NullArray,
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    /// Alternating names and values.
    Map(Vec<Reply>),
    Push(Vec<Reply>),
    /// Several replies to one command.
    Sequence(Vec<Reply>),
}

impl From<Result<Reply, CommandError>> for Reply {
    fn from(result: Result<Reply, CommandError>) -> Self {
        result.unwrap_or_else(Self::Error)
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::Bulk)
    }
}

impl From<&'static str> for Reply {
    fn from(text: &'static str) -> Self {
        Self::Bulk(Bytes::from_static(text.as_bytes()))
    }
}

impl Reply {
    pub const OK: Self = Self::Status("OK");

    pub fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns an upper bound on the encoded size, in bytes.
    pub fn size(&self) -> usize {
        const FRAMING_BYTES_MAX: usize = 32;
        FRAMING_BYTES_MAX
            + match self {
                Self::Integer(_) | Self::Null | Self::NullArray => 0,
                Self::Status(text) => text.len(),
                Self::Error(error) | Self::Malformed(error) => error.message.len(),
                Self::Bulk(bytes) => bytes.len(),
                Self::Text(text) => text.len(),
                Self::Array(items)
                | Self::Set(items)
                | Self::Map(items)
                | Self::Push(items)
                | Self::Sequence(items) => items.iter().map(Self::size).sum(),
            }
    }

    pub fn encode(&self, protocol: Protocol, output: &mut Vec<u8>) {
        let is_resp3 = protocol == Protocol::Resp3;
        let (header, items) = match self {
            Self::Status(text) => return append(output, &[b"+", text.as_bytes()]),
            Self::Error(error) => return append_error(output, b"-", error),
            Self::Malformed(error) => return append_error(output, b"", error),
            Self::Integer(number) => return append_header(output, ':', number),
            Self::Bulk(bytes) => return append_string(output, '$', &[bytes]),
            Self::Text(text) if is_resp3 => return append_string(output, '=', &[b"txt:", text.as_bytes()]),
            Self::Text(text) => return append_string(output, '$', &[text.as_bytes()]),
            Self::Null => return append(output, &[if is_resp3 { b"_" } else { b"$-1" }]),
            Self::NullArray => return append(output, &[if is_resp3 { b"_" } else { b"*-1" }]),
            Self::Sequence(items) => (None, items),
            Self::Set(items) if is_resp3 => (Some(('~', items.len())), items),
            Self::Map(items) if is_resp3 => (Some(('%', items.len() / 2)), items),
            Self::Push(items) if is_resp3 => (Some(('>', items.len())), items),
            Self::Array(items) | Self::Set(items) | Self::Map(items) | Self::Push(items) => {
                (Some(('*', items.len())), items)
            }
        };
        if let Some((marker, length)) = header {
            append_header(output, marker, length);
        }
        items.iter().for_each(|item| item.encode(protocol, output));
    }
}

/// Appends `parts` as one line.
fn append(output: &mut Vec<u8>, parts: &[&[u8]]) {
    parts.iter().for_each(|part| output.extend_from_slice(part));
    output.extend_from_slice(b"\r\n");
}

fn append_error(output: &mut Vec<u8>, marker: &[u8], error: &CommandError) {
    // The message may quote the client, and a line break in it would start another reply.
    let message = error.message.replace(['\r', '\n'], " ");
    append(output, &[marker, error.prefix.name().as_bytes(), b" ", message.as_bytes()]);
}

fn append_header(output: &mut Vec<u8>, marker: char, number: impl std::fmt::Display) {
    // Writing to a `Vec` cannot fail.
    let _ = write!(output, "{marker}{number}\r\n");
}

fn append_string(output: &mut Vec<u8>, marker: char, parts: &[&[u8]]) {
    append_header(output, marker, parts.iter().map(|part| part.len()).sum::<usize>());
    append(output, parts);
}
