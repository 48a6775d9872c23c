//! The identity that a node presents in handshakes, and its validation.

use model::{ClusterId, NodeId, WriterId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The maximum length in bytes of a node name or address.
pub const TEXT_BYTES_MAX: usize = 255;

/// The addresses that a node advertises. The transport only carries them and never compares two contacts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The `host:port` for frames and heartbeats.
    pub gossip: String,
    /// The `host:port` of the HTTP API.
    pub http: String,
    /// The version of this contact. Of two contacts for one node, the one with the greater stamp is newer.
    pub stamp: u64,
}

/// The identity that this node presents in handshakes. The transport neither dials nor accepts peers until it
/// is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// This node's cluster. Peers from other clusters are refused.
    pub cluster: ClusterId,
    /// This node's ID.
    pub node: NodeId,
    /// This node's current incarnation.
    pub incarnation: WriterId,
    /// The human-readable node name: 1 to 255 bytes without control characters.
    pub name: String,
    /// The addresses that this node advertises.
    pub contact: Contact,
}

/// The error for an identity that peers would reject.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum IdentityError {
    /// The name is empty, or the name or an address is longer than 255 bytes or contains control characters.
    #[error("the {field} must have at most {TEXT_BYTES_MAX} bytes and no control characters: {text:?}")]
    InvalidText {
        /// The name of the invalid field.
        field: &'static str,
        /// The invalid value.
        text: String,
    },
}

impl Identity {
    /// Returns whether both identities have the same cluster, node ID and incarnation, so that connections
    /// opened under one remain valid under the other.
    pub(super) fn is_same_incarnation(&self, other: &Identity) -> bool {
        (self.cluster, self.node, self.incarnation) == (other.cluster, other.node, other.incarnation)
    }

    pub(super) fn validate(&self) -> Result<(), IdentityError> {
        validate_texts(&self.name, &self.contact)
    }
}

/// Validates a node name and its addresses. The same rules apply to the local identity and to a peer's
/// `Hello`.
pub(super) fn validate_texts(name: &str, contact: &Contact) -> Result<(), IdentityError> {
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
