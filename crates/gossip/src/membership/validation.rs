//! Validation of node names, addresses and decoded memberships.

use std::collections::BTreeMap;

use model::{Hlc, NodeId};
use serde::Deserialize;

use super::{Addition, ContactRecord, GC_SENTINEL, IDS_HARD_MAX, Membership, MembershipError, Removal};

/// The maximum length of a node's name.
pub const NAME_BYTES_MAX: usize = 63;

/// The maximum length of a `host:port` address.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// A deserialized membership that has not been validated yet.
#[derive(Deserialize)]
pub(crate) struct MembershipRepr {
    adds: BTreeMap<NodeId, Addition>,
    removes: BTreeMap<NodeId, Removal>,
    contacts: BTreeMap<NodeId, ContactRecord>,
    leaving: BTreeMap<NodeId, Hlc>,
}

impl TryFrom<MembershipRepr> for Membership {
    type Error = MembershipError;

    fn try_from(repr: MembershipRepr) -> Result<Self, MembershipError> {
        let MembershipRepr { adds, removes, contacts, leaving } = repr;
        let membership = Self { adds, removes, contacts, leaving };
        membership.validate()?;
        Ok(membership)
    }
}

impl Membership {
    /// Checks the invariants of a membership and returns the first violation. Deserialization always calls
    /// this.
    ///
    /// The number of IDs must be within bounds, and names and addresses must be valid. Every removal must
    /// have an addition. Only current members may have a contact record (their addresses) or be marked as
    /// leaving.
    pub fn validate(&self) -> Result<(), MembershipError> {
        if self.adds.len() > IDS_HARD_MAX {
            return Err(MembershipError::Full(IDS_HARD_MAX));
        }
        self.adds.values().try_for_each(|addition| check_name(&addition.name))?;
        if let Some(id) = self.removes.keys().find(|id| !self.adds.contains_key(id)) {
            return Err(MembershipError::Unknown(*id));
        }
        // `GC_SENTINEL` is a reserved ID and must never be a member. The membership uses it only to store the
        // time up to which the records of removed members have been garbage-collected.
        if self.contains(GC_SENTINEL) {
            return Err(MembershipError::Removed(GC_SENTINEL));
        }
        for (id, contact) in &self.contacts {
            check_address(&contact.gossip)?;
            check_http_address(&contact.http)?;
            if !self.contains(*id) {
                return Err(MembershipError::Unknown(*id));
            }
        }
        match self.leaving.keys().find(|id| !self.contains(**id)) {
            Some(id) => Err(MembershipError::Unknown(*id)),
            None => Ok(()),
        }
    }
}

/// Checks that a node's name consists of 1 to [`NAME_BYTES_MAX`] characters from `a-z A-Z 0-9 - _ .`.
///
/// # Errors
/// Returns [`MembershipError::Name`] with the first 64 characters of the name.
pub fn check_name(name: &str) -> Result<(), MembershipError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(MembershipError::Name(truncate_for_error(name)))
}

/// Checks that an address is `host:port` and consists of at most [`ADDRESS_BYTES_MAX`] printable ASCII
/// characters. The host must not contain `/ @ # ?`, and needs brackets if it contains colons. The port must
/// be between 1 and 65535.
///
/// # Errors
/// Returns [`MembershipError::Address`] with the first 64 characters of the address.
pub fn check_address(address: &str) -> Result<(), MembershipError> {
    let is_valid = address.len() <= ADDRESS_BYTES_MAX
        && address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port));
    if is_valid { Ok(()) } else { Err(MembershipError::Address(truncate_for_error(address))) }
}

/// Like [`check_address`], but also accepts an `https://` prefix, which marks a node that serves clients over
/// TLS.
pub fn check_http_address(address: &str) -> Result<(), MembershipError> {
    check_address(address.strip_prefix("https://").unwrap_or(address))
}

fn is_host(host: &str) -> bool {
    let unbracketed = match host.strip_prefix('[') {
        Some(rest) => match rest.strip_suffix(']') {
            Some(unbracketed) => unbracketed,
            None => return false,
        },
        None if host.contains(':') => return false,
        None => host,
    };
    !unbracketed.is_empty()
        && unbracketed
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b'@' | b'#' | b'?' | b'[' | b']'))
}

fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Truncates untrusted input so that it can be included in an error message.
fn truncate_for_error(text: &str) -> String {
    text.chars().take(64).collect()
}
