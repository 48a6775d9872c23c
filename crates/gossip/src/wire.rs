//! What members send one another over a connection: one frame, one message.
//!
//! A frame is a version byte and the bincode form of [`Frame`]. What carries frames (lengths, hellos,
//! connections) is the transport's; what they mean is this crate's.

use bytes::Bytes;
use model::{Entry, Hlc, Key, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::membership::{Membership, MembershipVersion};
use crate::promise::{PromiseRequest, PromiseResponse};
use crate::quorum::{KeyRequest, KeyResponse};
use crate::ranges::{RangeRequest, RangeSummary};
use crate::session::{SessionFrame, SessionId};

/// The version of what is sent; the first byte of a frame.
pub const WIRE_VERSION: u8 = 5;
/// The longest frame, in bytes. Larger entries travel in parts.
pub const FRAME_BYTES_MAX: usize = 4 << 20;

/// Data beyond so many bytes is unpacked only once a session has accepted it: unpacked it may take forty times the memory. Twice what a
/// sender gathers for a frame, so this concerns single large values only.
pub const EAGER_UNPACK_BYTES_MAX: usize = 256 << 10;

/// Everything that members say to each other over a connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Frame {
    /// The sender's membership, to be merged into the receiver's.
    Membership(Box<Membership>),
    /// Entries that the sender has just learned of.
    Rumor(Rumor),
    /// Which entries of a rumor the receiver knew already.
    RumorResponse {
        /// The rumor's number.
        batch: u64,
        /// The places within it that were no news, ascending.
        duplicates: Vec<u32>,
    },
    /// A request for a promise to remove a member.
    PromiseRequest(PromiseRequest),
    /// The answer to it.
    PromiseResponse(PromiseResponse),
    /// Part of an anti-entropy session.
    Session {
        /// Which one.
        id: SessionId,
        /// What is said in it.
        body: SessionFrame,
    },
    /// The sender stops now: it is down at once.
    Goodbye,
    /// The versions of the sender's membership and of the contacts in it, where the membership itself is long.
    MembershipVersions {
        /// Who belongs.
        members: MembershipVersion,
        /// Where they are reached.
        contacts: MembershipVersion,
    },
    /// What the sender has just learned of the membership: all it knows of some ids, to be merged like a whole membership. Of the
    /// others it says nothing.
    MembershipUpdate(Box<Membership>),
    /// A question about one key, for a client of the sender.
    KeyRequest(Box<KeyRequest>),
    /// The answer to it.
    KeyResponse {
        /// The asker's number for the question.
        request_id: u64,
        /// The watermark of whoever answers.
        watermark: Hlc,
        /// The answer.
        response: KeyResponse,
    },
    /// A question about a range, for a person who asks the sender.
    RangeRequest(RangeRequest),
    /// The answer to it.
    RangeResponse {
        /// The asker's number for the question.
        request_id: u64,
        /// What is held there; none where the sender cannot say.
        summary: Option<Box<RangeSummary>>,
    },
}

impl Frame {
    /// The same frame, with its data unpacked if it has any, and not too much: work that the core is spared then.
    #[must_use]
    pub fn into_unpacked(mut self) -> Self {
        if let Self::Session { body, .. } = &mut self
            && body.data_bytes() <= EAGER_UNPACK_BYTES_MAX as u64
            && let SessionFrame::Data(data) = body
        {
            data.unpack();
        }
        self
    }

    /// Whether the sender goes on as well where this is lost: then it is dropped where there is no room for it. Any other
    /// frame ends its connection, for what follows rests on it.
    pub fn is_best_effort(&self) -> bool {
        matches!(
            self,
            Self::Rumor(_)
                | Self::RumorResponse { .. }
                | Self::KeyRequest(_)
                | Self::KeyResponse { .. }
                | Self::RangeRequest(_)
                | Self::RangeResponse { .. }
        )
    }
}

/// Entries pushed to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rumor {
    /// The sender's number for it, which an answer names.
    pub batch: u64,
    /// Whether the sender has members left to tell and wants to know what was no news.
    pub wants_response: bool,
    /// Who has been told already, ascending: they need not be told again.
    pub informed: Vec<NodeId>,
    /// The entries.
    pub items: Vec<(Key, Entry)>,
}

/// Why bytes are no frame. The connection they came on is closed; nothing else changes.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum WireError {
    /// Of a version that this program does not speak.
    #[error("frame version {0}, this program speaks {WIRE_VERSION}")]
    UnsupportedVersion(u8),
    /// Too long, cut, or not of the form.
    #[error("not a frame: {0}")]
    Malformed(String),
}

/// The bytes of a frame.
pub fn encode(frame: &Frame) -> Result<Bytes, WireError> {
    let mut bytes = Vec::with_capacity(256);
    bytes.push(WIRE_VERSION);
    bincode::serde::encode_into_std_write(frame, &mut bytes, bincode::config::standard())
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    if bytes.len() > FRAME_BYTES_MAX {
        return Err(WireError::Malformed(format!("{} bytes, at most {FRAME_BYTES_MAX}", bytes.len())));
    }
    Ok(bytes.into())
}

/// How many bytes [`encode`] would make of a session's frame, without making them.
pub fn session_frame_len(id: &SessionId, body: &SessionFrame) -> usize {
    /// Counts what is written to it.
    struct ByteCounter(usize);
    impl bincode::enc::write::Writer for ByteCounter {
        fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
            self.0 += bytes.len();
            Ok(())
        }
    }
    // The version, and the number of the variant.
    let mut counter = ByteCounter(2);
    // What cannot be encoded is not sent: it does not matter what is counted for it.
    let _ = bincode::serde::encode_into_writer((id, body), &mut counter, bincode::config::standard());
    counter.0
}

/// The frame that these bytes are.
pub fn decode(bytes: &[u8]) -> Result<Frame, WireError> {
    let (version, body) = bytes.split_first().ok_or_else(|| WireError::Malformed("empty".into()))?;
    if *version != WIRE_VERSION {
        return Err(WireError::UnsupportedVersion(*version));
    }
    let config = bincode::config::standard().with_limit::<FRAME_BYTES_MAX>();
    let (frame, consumed) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    if consumed != body.len() {
        return Err(WireError::Malformed(format!("{} bytes too many", body.len() - consumed)));
    }
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::AbortReason;

    #[test]
    fn unpacks_small_data_eagerly_without_changing_encoding() {
        for (bytes, is_unpacked) in [(EAGER_UNPACK_BYTES_MAX, true), (EAGER_UNPACK_BYTES_MAX + 1, false)] {
            let body = SessionFrame::Data(Bytes::from(vec![0; bytes]).into());
            let frame = Frame::Session { id: SessionId { initiator: NodeId(1), number: 7 }, body };
            let unpacked = frame.clone().into_unpacked();
            assert_eq!(unpacked != frame, is_unpacked, "{bytes} bytes");
            assert_eq!(encode(&unpacked), encode(&frame));
        }
    }

    #[test]
    fn session_frame_len_matches_encoded_length() {
        let id = SessionId { initiator: NodeId(u64::MAX), number: 7 };
        for body in [
            SessionFrame::Abort(AbortReason::Busy),
            SessionFrame::Chunk { remaining: 7, bytes: Bytes::from(vec![1; 70_000]) },
        ] {
            let len = session_frame_len(&id, &body);
            assert_eq!(len, encode(&Frame::Session { id, body }).unwrap().len());
        }
    }
}
