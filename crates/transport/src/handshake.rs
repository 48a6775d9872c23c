//! The first exchange on a connection: who calls, and whether the other side takes it.
//!
//! Each of these frames begins with nine bytes that no wire version may change: a magic word, the
//! kind, and two version numbers. What follows is bincode; a later version may append to it, and
//! this one ignores what it does not know.
//!
//! The caller's incarnation is told here, once a connection, and not in each frame: so all frames of a connection are of one
//! incarnation, and no kind of frame can lack the check.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use model::{ClusterId, NodeId, WriterId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Bytes before the body of a first frame or its answer.
pub(super) const HEADER_BYTES: usize = 9;
const MAGIC: [u8; 4] = *b"MGRV";
const BODY_BYTES_MAX: usize = 2 << 10;

const KIND_HELLO: u8 = 1;
const KIND_JOIN: u8 = 2;
const KIND_RPC: u8 = 3;
const KIND_WELCOME: u8 = 16;
const KIND_REFUSED: u8 = 17;
const KIND_JOINED: u8 = 18;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPurpose {
    /// Frames, which are taken in order and not answered on it.
    Frames,
    /// Questions, each of which is answered on it.
    Rpc,
}

/// Says who calls, and whom it means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub cluster: ClusterId,
    pub from: NodeId,
    pub to: Option<NodeId>,
    pub incarnation: WriterId,
    pub name: String,
    pub contact: Contact,
}

/// Says who was reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Welcome {
    pub from: NodeId,
    pub incarnation: WriterId,
}

/// The first frame of an accepted connection, with the versions that the caller speaks.
#[derive(Debug)]
pub(super) struct FirstFrame {
    pub wire_version_min: u16,
    pub wire_version_max: u16,
    pub request: HandshakeRequest,
}

/// What a caller wants.
#[derive(Debug)]
pub(super) enum HandshakeRequest {
    /// To send frames, or questions; the body is read once a common version is known.
    Hello(ConnectionPurpose, Bytes),
    /// To join the cluster.
    Join(Bytes),
}

/// What the first frame is answered with.
#[derive(Debug)]
pub(super) enum HandshakeResponse {
    Welcome { wire_version: u16, welcome: Welcome },
    Refused(Refusal),
    Joined(Bytes),
}

/// Why a first frame or its answer cannot be read.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum HandshakeFormatError {
    #[error("does not begin as Mangrove's frames do")]
    BadMagic,
    #[error("is of unknown kind {0}")]
    UnknownKind(u8),
    #[error("has {0} bytes, more than a first frame may have")]
    TooLong(usize),
    #[error("cannot be decoded: {0}")]
    InvalidBody(String),
}

impl Hello {
    pub(super) fn encode(
        &self,
        purpose: ConnectionPurpose,
        wire_versions: (u16, u16),
    ) -> Result<Bytes, HandshakeFormatError> {
        let kind = match purpose {
            ConnectionPurpose::Frames => KIND_HELLO,
            ConnectionPurpose::Rpc => KIND_RPC,
        };
        Ok(encode_frame(kind, wire_versions.0, wire_versions.1, &encode_body(self)?))
    }

    pub(super) fn decode(body: &[u8]) -> Result<Hello, HandshakeFormatError> {
        let hello: Hello = decode_body(body)?;
        validate_texts(&hello.name, &hello.contact)
            .map_err(|e| HandshakeFormatError::InvalidBody(e.to_string()))?;
        Ok(hello)
    }
}

pub(super) fn encode_join(wire_version_min: u16, wire_version_max: u16, request: &[u8]) -> Bytes {
    encode_frame(KIND_JOIN, wire_version_min, wire_version_max, request)
}

impl FirstFrame {
    pub(super) fn decode(bytes: Bytes, hello_bytes_max: usize) -> Result<FirstFrame, HandshakeFormatError> {
        let length = bytes.len();
        let (kind, wire_version_min, wire_version_max, body) = split_frame(bytes)?;
        let request = match kind {
            KIND_HELLO | KIND_RPC if length > hello_bytes_max => {
                return Err(HandshakeFormatError::TooLong(length));
            }
            KIND_HELLO => HandshakeRequest::Hello(ConnectionPurpose::Frames, body),
            KIND_RPC => HandshakeRequest::Hello(ConnectionPurpose::Rpc, body),
            KIND_JOIN => HandshakeRequest::Join(body),
            other => return Err(HandshakeFormatError::UnknownKind(other)),
        };
        Ok(FirstFrame { wire_version_min, wire_version_max, request })
    }
}

impl HandshakeResponse {
    pub(super) fn encode(
        &self,
        wire_version_min: u16,
        wire_version_max: u16,
    ) -> Result<Bytes, HandshakeFormatError> {
        Ok(match self {
            HandshakeResponse::Welcome { wire_version, welcome } => {
                encode_frame(KIND_WELCOME, *wire_version, *wire_version, &encode_body(welcome)?)
            }
            HandshakeResponse::Refused(refusal) => {
                let body = encode_body(&(refusal.code.to_u8(), refusal.reason.as_str()))?;
                encode_frame(KIND_REFUSED, wire_version_min, wire_version_max, &body)
            }
            HandshakeResponse::Joined(bytes) => {
                encode_frame(KIND_JOINED, wire_version_min, wire_version_max, bytes)
            }
        })
    }

    pub(super) fn decode(bytes: Bytes) -> Result<HandshakeResponse, HandshakeFormatError> {
        let (kind, wire_version, _, body) = split_frame(bytes)?;
        match kind {
            KIND_WELCOME => Ok(HandshakeResponse::Welcome { wire_version, welcome: decode_body(&body)? }),
            KIND_REFUSED => {
                let (code, reason): (u8, String) = decode_body(&body)?;
                Ok(HandshakeResponse::Refused(Refusal::new(RefusalCode::from_u8(code), reason)))
            }
            KIND_JOINED => Ok(HandshakeResponse::Joined(body)),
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

fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, HandshakeFormatError> {
    let config = bincode::config::standard().with_limit::<BODY_BYTES_MAX>();
    match bincode::serde::decode_from_slice(body, config) {
        Ok((value, _)) => Ok(value),
        Err(e) => Err(HandshakeFormatError::InvalidBody(e.to_string())),
    }
}

// Who this node is, as it tells every peer it connects to.

/// Longest name and longest address, in bytes.
pub const TEXT_BYTES_MAX: usize = 255;

/// Where a node is reached, as the node itself says. The transport carries it and compares nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// `host:port` for frames and heartbeats.
    pub gossip: String,
    /// `host:port` of its HTTP API.
    pub http: String,
    /// Which of two contacts of one node is the later one: the greater stamp.
    pub stamp: u64,
}

/// Who this node is. Nothing is dialed and no peer is welcomed before it is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster; peers of another one are refused.
    pub cluster: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// This node's present incarnation.
    pub incarnation: WriterId,
    /// Its name for people, 1 to 255 bytes without control characters.
    pub name: String,
    /// Where it is reached.
    pub contact: Contact,
}

/// Why an identity cannot be told to peers. Nothing has changed when this is returned.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum IdentityError {
    /// A text is empty where it must not be, longer than 255 bytes or has control characters.
    #[error("the {field} must have at most {TEXT_BYTES_MAX} bytes and no control characters: {text:?}")]
    InvalidText {
        /// Which text.
        field: &'static str,
        /// The text itself.
        text: String,
    },
}

impl Identity {
    /// Whether peers would take the two for one and the same connection partner.
    pub(super) fn is_same_incarnation(&self, other: &Identity) -> bool {
        (self.cluster, self.node, self.incarnation) == (other.cluster, other.node, other.incarnation)
    }

    pub(super) fn validate(&self) -> Result<(), IdentityError> {
        validate_texts(&self.name, &self.contact)
    }
}

/// The same bounds for what is told to peers and for what they tell.
fn validate_texts(name: &str, contact: &Contact) -> Result<(), IdentityError> {
    let texts = [("name", name), ("gossip address", &contact.gossip), ("HTTP address", &contact.http)];
    for (field, text) in texts {
        let invalid = text.len() > TEXT_BYTES_MAX || text.chars().any(char::is_control);
        if invalid || (field == "name" && text.is_empty()) {
            let truncated = text.chars().take(TEXT_BYTES_MAX).collect();
            return Err(IdentityError::InvalidText { field, text: truncated });
        }
    }
    Ok(())
}

// Why a node does not take a connection, as told to the caller.

const REASON_CHARS_MAX: usize = 300;

/// A refusal: what a program acts on, and a sentence for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// What a program acts on.
    pub code: RefusalCode,
    /// A sentence for people, at most 300 characters, no control characters.
    pub reason: String,
}

/// The kinds of refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalCode {
    /// The other node belongs to another cluster.
    WrongCluster,
    /// The two programs speak no common wire version.
    NoCommonVersion,
    /// Another node answers at this address.
    WrongNode,
    /// The other side has as many connections as it takes.
    TooManyConnections,
    /// The other node has not joined a cluster yet, or is stopping.
    NotReady,
    /// The caller reached itself.
    SelfConnection,
    /// The other node has a cluster secret, and the caller does not prove that it has the same.
    Unauthenticated,
    /// The caller is a copy of a node that runs: the other side has that one.
    DuplicateNode,
    /// A code that this version does not know.
    Other(u8),
}

impl Refusal {
    pub(super) fn new(code: RefusalCode, reason: impl Into<String>) -> Refusal {
        let reason = reason.into();
        let reason = reason.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX).collect();
        Refusal { code, reason }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "refused: {}", self.reason)
    }
}

impl RefusalCode {
    pub(super) fn to_u8(self) -> u8 {
        match self {
            RefusalCode::WrongCluster => 1,
            RefusalCode::NoCommonVersion => 2,
            RefusalCode::WrongNode => 3,
            RefusalCode::TooManyConnections => 4,
            RefusalCode::NotReady => 5,
            RefusalCode::SelfConnection => 6,
            RefusalCode::Unauthenticated => 7,
            RefusalCode::DuplicateNode => 8,
            RefusalCode::Other(number) => number,
        }
    }

    fn from_u8(number: u8) -> RefusalCode {
        match number {
            1 => RefusalCode::WrongCluster,
            2 => RefusalCode::NoCommonVersion,
            3 => RefusalCode::WrongNode,
            4 => RefusalCode::TooManyConnections,
            5 => RefusalCode::NotReady,
            6 => RefusalCode::SelfConnection,
            7 => RefusalCode::Unauthenticated,
            8 => RefusalCode::DuplicateNode,
            other => RefusalCode::Other(other),
        }
    }
}
