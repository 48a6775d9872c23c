//! The handshake messages. The *caller* (the node that dials) identifies itself with a `Hello`. The other
//! node accepts the connection with a `Welcome`, or refuses it.
//!
//! Each handshake frame starts with a nine-byte header: a magic number, the message kind, and the lowest and
//! highest *transport version* that the sender offers. The transport version covers the handshake and the
//! framing. It is independent of gossip's `WIRE_VERSION`, which covers the contents of frames. The header's
//! layout must be the same in all transport versions.
//!
//! The body is encoded with bincode. Decoders ignore trailing bytes, so a later release may append fields.
//! `Hello` and `Welcome` have one appended field: the sender's *capabilities*, which are the optional
//! protocol features that it supports.
//!
//! An *incarnation* is one run of a node, identified by the `WriterId` under which that run writes. The
//! caller sends its incarnation once, in the handshake, rather than in each frame. All later frames of the
//! connection belong to that incarnation.

use bytes::{BufMut, Bytes, BytesMut};
use gossip::capabilities::Capabilities;
use model::{ClusterId, NodeId, WriterId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::identity::{ContactRecord, validate_name_and_addresses};
use crate::refusal::{Refusal, RefusalCode};

/// The length of the header of a handshake frame.
pub(super) const HEADER_BYTES: usize = 9;
const MAGIC: [u8; 4] = *b"MGRV";
const BODY_BYTES_MAX: usize = 2 << 10;

const KIND_FRAMES_HELLO: u8 = 1;
const KIND_JOIN_REQUEST: u8 = 2;
const KIND_RPC_HELLO: u8 = 3;
const KIND_WELCOME: u8 = 16;
const KIND_REFUSED: u8 = 17;
const KIND_JOIN_RESPONSE: u8 = 18;

/// The kind of traffic that a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPurpose {
    /// One-way protocol frames, delivered in order.
    Frames,
    /// RPC requests and their responses.
    Rpc,
}

/// The caller's handshake message, which identifies the caller and the node that it wants to reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub cluster: ClusterId,
    pub from: NodeId,
    /// The node that the caller wants to reach, or `None` if any node will do.
    pub to: Option<NodeId>,
    pub incarnation: WriterId,
    pub name: String,
    /// The addresses that the caller advertises.
    pub contact: ContactRecord,
    /// The sender's capabilities, or `None` if it advertises none.
    #[serde(skip)]
    pub capabilities: Option<Capabilities>,
}

/// The response that accepts a `Hello` and identifies the accepting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Welcome {
    pub from: NodeId,
    pub incarnation: WriterId,
    /// The sender's capabilities, or `None` if it advertises none.
    #[serde(skip)]
    pub capabilities: Option<Capabilities>,
}

/// The first frame of an inbound connection, with the range of transport versions that the caller supports.
#[derive(Debug)]
pub(super) struct FirstFrame {
    pub transport_version_min: u16,
    pub transport_version_max: u16,
    pub request: HandshakeRequest,
}

/// The request in a connection's first frame.
#[derive(Debug)]
pub(super) enum HandshakeRequest {
    /// A request to open a frame connection or an RPC connection. The `Hello` stays encoded until a transport
    /// version has been negotiated.
    Hello(ConnectionPurpose, Bytes),
    /// A request to join the cluster.
    Join(Bytes),
}

/// The response to a connection's first frame.
#[derive(Debug)]
pub(super) enum HandshakeResponse {
    Welcome { transport_version: u16, welcome: Welcome },
    Refused(Refusal),
    JoinResponse(Bytes),
}

/// An error in encoding or decoding a handshake frame. The messages omit their subject, which is the frame.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum HandshakeFormatError {
    #[error("does not start with a Mangrove header")]
    BadMagic,
    #[error("has unknown kind {0}")]
    UnknownKind(u8),
    #[error("is too long ({0} bytes)")]
    TooLong(usize),
    #[error("cannot be decoded: {0}")]
    InvalidBody(String),
}

impl Hello {
    pub(super) fn encode(
        &self,
        purpose: ConnectionPurpose,
        version_min: u16,
        version_max: u16,
    ) -> Result<Bytes, HandshakeFormatError> {
        let kind = match purpose {
            ConnectionPurpose::Frames => KIND_FRAMES_HELLO,
            ConnectionPurpose::Rpc => KIND_RPC_HELLO,
        };
        Ok(encode_frame(kind, version_min, version_max, &encode_with_capabilities(self, self.capabilities)?))
    }

    pub(super) fn decode(body: &[u8]) -> Result<Hello, HandshakeFormatError> {
        let (hello, capabilities): (Hello, _) = decode_with_capabilities(body)?;
        validate_name_and_addresses(&hello.name, &hello.contact)
            .map_err(|e| HandshakeFormatError::InvalidBody(e.to_string()))?;
        Ok(Hello { capabilities, ..hello })
    }
}

pub(super) fn encode_join(version_min: u16, version_max: u16, request: &[u8]) -> Bytes {
    encode_frame(KIND_JOIN_REQUEST, version_min, version_max, request)
}

impl FirstFrame {
    /// Decodes a first frame. `handshake_bytes_max` limits the size of a `Hello`, but not of a join request.
    pub(super) fn decode(
        bytes: Bytes,
        handshake_bytes_max: usize,
    ) -> Result<FirstFrame, HandshakeFormatError> {
        let length = bytes.len();
        let (kind, transport_version_min, transport_version_max, body) = split_frame(bytes)?;
        let request = match kind {
            KIND_FRAMES_HELLO | KIND_RPC_HELLO if length > handshake_bytes_max => {
                return Err(HandshakeFormatError::TooLong(length));
            }
            KIND_FRAMES_HELLO => HandshakeRequest::Hello(ConnectionPurpose::Frames, body),
            KIND_RPC_HELLO => HandshakeRequest::Hello(ConnectionPurpose::Rpc, body),
            KIND_JOIN_REQUEST => HandshakeRequest::Join(body),
            other => return Err(HandshakeFormatError::UnknownKind(other)),
        };
        Ok(FirstFrame { transport_version_min, transport_version_max, request })
    }
}

impl HandshakeResponse {
    pub(super) fn encode(&self, version_min: u16, version_max: u16) -> Result<Bytes, HandshakeFormatError> {
        Ok(match self {
            HandshakeResponse::Welcome { transport_version, welcome } => {
                let body = encode_with_capabilities(welcome, welcome.capabilities)?;
                encode_frame(KIND_WELCOME, *transport_version, *transport_version, &body)
            }
            HandshakeResponse::Refused(refusal) => {
                let body = encode_body(&(refusal.code.to_u8(), refusal.reason.as_str()))?;
                encode_frame(KIND_REFUSED, version_min, version_max, &body)
            }
            HandshakeResponse::JoinResponse(bytes) => {
                encode_frame(KIND_JOIN_RESPONSE, version_min, version_max, bytes)
            }
        })
    }

    pub(super) fn decode(bytes: Bytes) -> Result<HandshakeResponse, HandshakeFormatError> {
        let (kind, transport_version, _, body) = split_frame(bytes)?;
        match kind {
            KIND_WELCOME => {
                let (welcome, capabilities): (Welcome, _) = decode_with_capabilities(&body)?;
                Ok(HandshakeResponse::Welcome {
                    transport_version,
                    welcome: Welcome { capabilities, ..welcome },
                })
            }
            KIND_REFUSED => {
                let ((code, reason), _): ((u8, String), _) = decode_body(&body)?;
                Ok(HandshakeResponse::Refused(Refusal::new(RefusalCode::from_u8(code), reason)))
            }
            KIND_JOIN_RESPONSE => Ok(HandshakeResponse::JoinResponse(body)),
            other => Err(HandshakeFormatError::UnknownKind(other)),
        }
    }
}

fn encode_frame(kind: u8, version_min: u16, version_max: u16, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEADER_BYTES + body.len());
    bytes.put_slice(&MAGIC);
    bytes.put_u8(kind);
    bytes.put_u16(version_min);
    bytes.put_u16(version_max);
    bytes.put_slice(body);
    bytes.freeze()
}

/// Splits a handshake frame into its kind, its lowest and highest transport version, and its body.
fn split_frame(mut bytes: Bytes) -> Result<(u8, u16, u16, Bytes), HandshakeFormatError> {
    let body = if bytes.len() < HEADER_BYTES { None } else { Some(bytes.split_off(HEADER_BYTES)) };
    match (bytes.as_ref(), body) {
        (&[a, b, c, d, kind, min_high, min_low, max_high, max_low], Some(body)) if [a, b, c, d] == MAGIC => {
            Ok((kind, u16::from_be_bytes([min_high, min_low]), u16::from_be_bytes([max_high, max_low]), body))
        }
        _ => Err(HandshakeFormatError::BadMagic),
    }
}

fn encode_body<T: Serialize>(body: &T) -> Result<Vec<u8>, HandshakeFormatError> {
    let config = bincode::config::standard().with_limit::<BODY_BYTES_MAX>();
    bincode::serde::encode_to_vec(body, config).map_err(|e| HandshakeFormatError::InvalidBody(e.to_string()))
}

/// Decodes a value from the start of `body`, and also returns the remaining bytes.
fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<(T, &[u8]), HandshakeFormatError> {
    let config = bincode::config::standard().with_limit::<BODY_BYTES_MAX>();
    match bincode::serde::decode_from_slice(body, config) {
        Ok((value, length)) => Ok((value, body.get(length..).unwrap_or_default())),
        Err(e) => Err(HandshakeFormatError::InvalidBody(e.to_string())),
    }
}

/// Encodes `message`, followed by the capability bits as a variable-length integer. The bits cannot be an
/// ordinary field, because bincode cannot decode a struct that lacks its last field, and a peer that omits them
/// must learn why it is refused.
fn encode_with_capabilities<T: Serialize>(
    message: &T,
    capabilities: Option<Capabilities>,
) -> Result<Vec<u8>, HandshakeFormatError> {
    match capabilities {
        Some(capabilities) => encode_body(&(message, capabilities.to_bits())),
        None => encode_body(message),
    }
}

fn decode_with_capabilities<T: DeserializeOwned>(
    body: &[u8],
) -> Result<(T, Option<Capabilities>), HandshakeFormatError> {
    let (message, remaining) = decode_body(body)?;
    if remaining.is_empty() {
        return Ok((message, None));
    }
    let (bits, _) = decode_body(remaining)?;
    Ok((message, Some(Capabilities::from_bits(bits))))
}
