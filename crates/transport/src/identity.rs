//! The identity that a node presents in handshakes, and its validation.

use model::{ClusterId, NodeId, WriterId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The maximum length in bytes of a node name or address.
pub const IDENTITY_FIELD_BYTES_MAX: usize = 255;

/// The addresses that a node advertises.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContactRecord {
    /// The `host:port` for traffic between members.
    pub gossip: String,
    /// The `host:port` of the HTTP API.
    pub http: String,
    /// The version of this record. Of two records for the same node, the one with the greater stamp is newer.
    /// The transport does not interpret it.
    pub stamp: u64,
}

/// The identity that this node presents in handshakes. The transport neither dials nor accepts peers until an
/// identity is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// This node's cluster. Peers from other clusters are refused.
    pub cluster: ClusterId,
    /// This node's ID.
    pub node: NodeId,
    /// The ID of this node's current run (its *incarnation*). It changes whenever the node restarts, and also
    /// identifies the node's writes.
    pub incarnation: WriterId,
    /// The human-readable node name: 1 to 255 bytes without control characters.
    pub name: String,
    /// The addresses that this node advertises.
    pub contact: ContactRecord,
}

/// The error for an identity that peers would reject.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum IdentityError {
    /// The name is empty, or the name or an address is longer than 255 bytes or contains control characters.
    #[error(
        "the {field} must have at most {IDENTITY_FIELD_BYTES_MAX} bytes and no control characters: {text:?}"
    )]
    InvalidText {
        /// The name of the invalid field.
        field: &'static str,
        /// The invalid value.
        text: String,
    },
}

impl Identity {
    /// Returns whether both identities have the same cluster, node ID and incarnation. If so, open
    /// connections stay valid when one identity replaces the other.
    pub(super) fn is_same_incarnation(&self, other: &Identity) -> bool {
        (self.cluster, self.node, self.incarnation) == (other.cluster, other.node, other.incarnation)
    }

    pub(super) fn validate(&self) -> Result<(), IdentityError> {
        validate_name_and_addresses(&self.name, &self.contact)
    }
}

/// Validates a node name and its addresses. The same rules apply to the local identity and to a peer's
/// `Hello`.
pub(super) fn validate_name_and_addresses(name: &str, contact: &ContactRecord) -> Result<(), IdentityError> {
    let fields = [("name", name), ("gossip address", &contact.gossip), ("HTTP address", &contact.http)];
    for (field, text) in fields {
        let invalid = text.len() > IDENTITY_FIELD_BYTES_MAX || text.chars().any(char::is_control);
        if invalid || (field == "name" && text.is_empty()) {
            let truncated = text.chars().take(IDENTITY_FIELD_BYTES_MAX).collect();
            return Err(IdentityError::InvalidText { field, text: truncated });
        }
    }
    Ok(())
}
