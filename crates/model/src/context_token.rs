//! What a client has seen of a key, how much of that a node may act on, and the token in which the client carries it.
//!
//! The token is opaque text, bound to one key of one cluster by a MAC, so that a token of another key, of another cluster, or
//! made up, is refused.
//!
//! Form: base64url without padding over version (1), membership (8), last expiry (8), canonical context, the dots shown that
//! only its floor covers (16 each, ascending), MAC (16: keyed BLAKE3 over version, cluster, key length (2), key, and all
//! between).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use thiserror::Error;

use crate::{ClusterId, Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId, canonical};

/// What a client was shown of a key: the entry's context, by name those siblings that only the floor covers, and whom that
/// floor speaks of.
///
/// A floor says that every member knows what lies at or under it. A node that was removed, and has not heard of that yet, is
/// none of them: what it alone took lies under the floor of the others all the same.
///
/// It also says when the last of it expires. An entry that has expired for everybody is on no disk, so nobody else could say
/// whether a node without that entry is too old to answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientContext {
    context: Context,
    dots_below_floor: Vec<Dot>,
    membership_hash: u64,
    last_expiry: Expiry,
}

impl ClientContext {
    /// What a client has seen that is shown all of this entry's siblings, by a node with this membership: a hash of who belongs.
    pub fn from_entry(entry: &Entry, membership_hash: u64) -> Self {
        let context = entry.context().clone();
        let dots = entry.siblings().iter().map(|sibling| sibling.dot());
        let dots_below_floor = dots.filter(|dot| dot.hlc <= context.floor()).collect();
        Self { context, dots_below_floor, membership_hash, last_expiry: entry.last_expiry() }
    }

    /// From its parts, as a token carries them.
    pub fn from_parts(
        context: Context,
        dots_below_floor: Vec<Dot>,
        membership_hash: u64,
        last_expiry: Expiry,
    ) -> Self {
        Self { context, dots_below_floor, membership_hash, last_expiry }
    }

    /// The context of the entry that was shown.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The siblings that were shown and are covered by the floor alone, ascending.
    pub fn dots_below_floor(&self) -> &[Dot] {
        &self.dots_below_floor
    }

    /// The hash of those whom the floor speaks of.
    pub fn membership_hash(&self) -> u64 {
        self.membership_hash
    }

    /// When the last of all that the entry ever had expires.
    pub fn last_expiry(&self) -> Expiry {
        self.last_expiry
    }

    /// Whether a node that holds this of the key, with this watermark and this expiry horizon, knows all that the client has
    /// seen. What lies at or under its watermark it has known, and may have forgotten; what has expired for everybody too.
    ///
    /// It does not where it would still show, at `now_ms`, what the client's floor says was replaced. A write with the client's
    /// token may have told this node of dots that it never held, and left such a value beside them: see [`ClientContext::to_write_context`].
    pub fn is_satisfied_by(
        &self,
        stored_entry: Option<&Entry>,
        watermark: Hlc,
        horizon: Hlc,
        now_ms: u64,
    ) -> bool {
        let is_dot_known =
            |dot: Dot| dot.hlc <= watermark || stored_entry.is_some_and(|entry| entry.context().covers(dot));
        let now = Hlc::new(now_ms.min(Hlc::MILLIS_MAX), u16::MAX);
        let was_replaced = |sibling: &Sibling| {
            let dot = sibling.dot();
            let is_visible = !sibling.expiry().is_expired_at(now);
            is_visible && dot.hlc <= self.context.floor() && !self.dots_below_floor.contains(&dot)
        };
        // Once the watermark has passed all that was seen, what replaced it was lost with its only disk.
        let may_be_stale = self.context.max_timestamp() > watermark;
        let is_stale =
            may_be_stale && stored_entry.is_some_and(|entry| entry.siblings().iter().any(was_replaced));
        !is_stale && (self.last_expiry.is_expired_at(horizon) || self.dots().all(is_dot_known))
    }

    /// The latest dot of each writer that was seen, and the siblings that only the floor covers.
    fn dots(&self) -> impl Iterator<Item = Dot> {
        let latest_dots =
            self.context.versions().iter().map(|(writer, hlc)| Dot { hlc: *hlc, writer: *writer });
        latest_dots.chain(self.dots_below_floor.iter().copied())
    }

    /// What a write replaces at a node with this membership and this watermark: what the client was shown, and what lies under the
    /// floor as far as that node can say the same: of the same members, and up to its own watermark. What else the node
    /// holds and the client was not shown stays as a sibling; where it was replaced long ago the next merge drops it.
    #[must_use]
    pub fn to_write_context(&self, membership_hash: u64, watermark: Hlc) -> Context {
        let mut context = Context::default();
        if membership_hash == self.membership_hash {
            context.raise_floor(self.context.floor().min(watermark));
        }
        self.dots().for_each(|dot| context.insert(dot));
        context
    }
}

// The token.

const VERSION: u8 = 3;
const MAC_BYTES: usize = 16;
/// The longest token that is looked at, in characters: 1,024 components and dots.
pub const ENCODED_LEN_MAX: usize = 22_000;

/// Why a text is no context token for this key. Nothing is changed by such an error.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ContextTokenError {
    /// It is not a token at all: cut, or not base64url, or of an unknown version.
    #[error(
        "this is no context token of this version: GET the key and send its Mangrove-Context back unchanged"
    )]
    Malformed,
    /// It is of another key or cluster, or was changed.
    #[error(
        "this context token was not given out for this key by this cluster: GET the key again and send that Mangrove-Context"
    )]
    InvalidMac,
}

/// The key of the MAC, the same on every member of a cluster.
#[derive(Clone)]
pub struct ContextTokenKey([u8; 32]);

impl ContextTokenKey {
    /// The cluster's token key, derived from its digest key.
    pub fn derive(digest_key: &DigestKey) -> Self {
        Self(blake3::derive_key("mangrove 2026 context token mac v1", &digest_key.0))
    }
}

fn compute_mac(mac_key: &ContextTokenKey, cluster: &ClusterId, key: &Key, body: &[u8]) -> [u8; MAC_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(&mac_key.0);
    hasher.update(&[VERSION]);
    hasher.update(&cluster.0);
    hasher.update(&(key.as_bytes().len() as u16).to_be_bytes());
    hasher.update(key.as_bytes());
    hasher.update(body);
    let mut out = [0; MAC_BYTES];
    hasher.finalize_xof().fill(&mut out);
    out
}

/// The token of who has seen this of this key.
pub fn mint(
    mac_key: &ContextTokenKey,
    cluster: &ClusterId,
    key: &Key,
    client_context: &ClientContext,
) -> String {
    let dot_count = client_context.context().writer_count() + client_context.dots_below_floor().len();
    // Version, membership, expiry, floor and number, 16 a component or dot, MAC.
    let mut bytes = Vec::with_capacity(1 + 8 + 8 + 12 + 16 * dot_count + MAC_BYTES);
    bytes.push(VERSION);
    bytes.extend_from_slice(&client_context.membership_hash().to_be_bytes());
    bytes.extend_from_slice(&client_context.last_expiry().as_u64().to_be_bytes());
    canonical::write_context(&mut bytes, client_context.context());
    for dot in client_context.dots_below_floor() {
        bytes.extend_from_slice(&dot.writer.0.to_be_bytes());
        bytes.extend_from_slice(&dot.hlc.as_u64().to_be_bytes());
    }
    let mac = compute_mac(mac_key, cluster, key, bytes.get(1..).unwrap_or_default());
    bytes.extend_from_slice(&mac);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// What the holder of a token has seen, if the token was minted for this key by this cluster.
pub fn verify(
    mac_key: &ContextTokenKey,
    cluster: &ClusterId,
    key: &Key,
    context_token: &str,
) -> Result<ClientContext, ContextTokenError> {
    if context_token.len() > ENCODED_LEN_MAX {
        return Err(ContextTokenError::Malformed);
    }
    let bytes = URL_SAFE_NO_PAD.decode(context_token).map_err(|_| ContextTokenError::Malformed)?;
    let (version, rest) = bytes.split_first().ok_or(ContextTokenError::Malformed)?;
    let mac_offset = rest.len().checked_sub(MAC_BYTES).ok_or(ContextTokenError::Malformed)?;
    let (body, received_mac) = rest.split_at_checked(mac_offset).ok_or(ContextTokenError::Malformed)?;
    if *version != VERSION {
        return Err(ContextTokenError::Malformed);
    }
    // Compared without an early exit, so that the time taken tells nothing of the MAC.
    let expected_mac = compute_mac(mac_key, cluster, key, body);
    let difference = expected_mac.iter().zip(received_mac).fold(0, |acc, (a, b)| acc | (a ^ b));
    if difference != 0 {
        return Err(ContextTokenError::InvalidMac);
    }
    parse_body(body).ok_or(ContextTokenError::Malformed)
}

fn parse_body(body: &[u8]) -> Option<ClientContext> {
    let (membership_hash, rest) = body.split_first_chunk::<8>()?;
    let (expiry, rest) = rest.split_first_chunk::<8>()?;
    let (floor, rest) = rest.split_first_chunk::<8>()?;
    let (writer_count, rest) = rest.split_first_chunk::<4>()?;
    let (version_bytes, dot_bytes) =
        rest.split_at_checked((u32::from_be_bytes(*writer_count) as usize).checked_mul(16)?)?;
    let mut context = Context::default();
    context.raise_floor(Hlc::from_u64(u64::from_be_bytes(*floor)));
    parse_dots(version_bytes)?.into_iter().for_each(|dot| context.insert(dot));
    let last_expiry = Expiry::at(Hlc::from_u64(u64::from_be_bytes(*expiry)));
    Some(ClientContext::from_parts(
        context,
        parse_dots(dot_bytes)?,
        u64::from_be_bytes(*membership_hash),
        last_expiry,
    ))
}

/// Dots of 16 bytes each: writer and time.
fn parse_dots(bytes: &[u8]) -> Option<Vec<Dot>> {
    let (chunks, []) = bytes.as_chunks::<16>() else { return None };
    let parse_dot = |chunk: &[u8; 16]| {
        let (writer, rest) = chunk.split_first_chunk::<8>()?;
        let (hlc, _) = rest.split_first_chunk::<8>()?;
        let hlc = Hlc::from_u64(u64::from_be_bytes(*hlc));
        Some(Dot { hlc, writer: WriterId(u64::from_be_bytes(*writer)) })
    };
    chunks.iter().map(parse_dot).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn dot(millis: u64, writer: u64) -> Dot {
        Dot { hlc: Hlc::new(millis, 0), writer: WriterId(writer) }
    }

    fn sibling(dot: Dot) -> Sibling {
        Sibling::new(dot, Bytes::from_static(b"v"), None, Expiry::NEVER)
    }

    /// Two values, one of them under the floor.
    fn entry_with_sibling_below_floor() -> Entry {
        let mut entry = Entry::default();
        for write_dot in [dot(5, 1), dot(20, 2)] {
            entry.write(&Context::default(), write_dot, Some(sibling(write_dot)));
        }
        entry.raise_floor(Hlc::new(10, 0));
        entry
    }

    #[test]
    fn write_context_covers_returned_siblings_at_any_watermark() {
        let client_context = ClientContext::from_entry(&entry_with_sibling_below_floor(), 7);
        assert_eq!(client_context.dots_below_floor(), [dot(5, 1)]);
        for watermark in 0..30 {
            for membership_hash in [7, 8] {
                let context = client_context.to_write_context(membership_hash, Hlc::new(watermark, 0));
                assert!(context.covers(dot(5, 1)) && context.covers(dot(20, 2)), "{watermark}");
                assert!(
                    client_context.context().includes(&context) && context.floor() <= Hlc::new(watermark, 0)
                );
            }
        }
    }

    #[test]
    fn client_context_is_satisfied_by_entry_watermark_or_horizon() {
        let client_context = ClientContext::from_entry(&entry_with_sibling_below_floor(), 7);
        let complete = entry_with_sibling_below_floor();
        let mut partial = Entry::default();
        partial.write(&Context::default(), dot(5, 1), Some(sibling(dot(5, 1))));
        let hlc = |millis| Hlc::new(millis, 0);
        assert!(client_context.is_satisfied_by(Some(&complete), hlc(0), hlc(0), 0));
        assert!(
            !client_context.is_satisfied_by(Some(&partial), hlc(0), hlc(0), 0)
                && !client_context.is_satisfied_by(None, hlc(19), hlc(99), 0)
        );
        assert!(
            client_context.is_satisfied_by(Some(&partial), hlc(20), hlc(0), 0)
                && client_context.is_satisfied_by(None, hlc(20), hlc(0), 0)
        );
        assert!(
            ClientContext::default().is_satisfied_by(None, hlc(0), hlc(0), 0),
            "who has seen nothing asks for nothing"
        );

        let mut expiring_entry = Entry::default();
        let expiring_sibling = Sibling::new(dot(5, 1), Bytes::new(), None, Expiry::at(hlc(30)));
        expiring_entry.write(&Context::default(), dot(5, 1), Some(expiring_sibling));
        let client_context = ClientContext::from_entry(&expiring_entry, 7);
        assert!(!client_context.is_satisfied_by(None, hlc(0), hlc(29), 0), "it may still be on its way");
        assert!(client_context.is_satisfied_by(None, hlc(0), hlc(30), 0), "it has expired for everybody");
    }

    /// The value was deleted elsewhere, and all have forgotten it but a restored node. Whoever saw the delete writes there.
    #[test]
    fn client_context_is_not_satisfied_by_entry_with_replaced_sibling() {
        let (old_dot, delete_dot) = (dot(5, 1), dot(20, 2));
        let mut tombstone = Entry::default();
        tombstone.write(&Context::default(), delete_dot, None);
        tombstone.raise_floor(Hlc::new(10, 0));
        let client_context = ClientContext::from_entry(&tombstone, 7);
        for expiry in [Expiry::NEVER, Expiry::at(Hlc::new(50, 0))] {
            let make_sibling = |dot| Sibling::new(dot, Bytes::from_static(b"v"), None, expiry);
            let mut stored_entry = Entry::default();
            stored_entry.write(&Context::default(), old_dot, Some(make_sibling(old_dot)));
            stored_entry.write(
                &client_context.to_write_context(7, Hlc::ZERO),
                dot(30, 3),
                Some(make_sibling(dot(30, 3))),
            );
            assert!(stored_entry.sibling(old_dot).is_some() && stored_entry.context().covers(delete_dot));
            assert!(!client_context.is_satisfied_by(Some(&stored_entry), Hlc::ZERO, Hlc::ZERO, 49));
            let is_expired = expiry != Expiry::NEVER;
            assert_eq!(
                client_context.is_satisfied_by(Some(&stored_entry), Hlc::ZERO, Hlc::ZERO, 50),
                is_expired
            );
            assert!(
                client_context.is_satisfied_by(Some(&stored_entry), delete_dot.hlc, Hlc::ZERO, 49),
                "what replaced it is lost"
            );
        }
    }

    #[test]
    fn write_context_floor_is_capped_at_watermark() {
        let client_context = ClientContext::from_entry(&entry_with_sibling_below_floor(), 7);
        let covers = |membership_hash, watermark, dot| {
            client_context.to_write_context(membership_hash, Hlc::new(watermark, 0)).covers(dot)
        };
        assert!(!covers(7, 7, dot(8, 3)), "who has it has not been heard by all");
        assert!(covers(7, 8, dot(8, 3)));
        assert!(!covers(7, 30, dot(11, 3)), "no more than the token says");
        assert!(!covers(8, 30, dot(8, 3)), "the floor speaks of others");
    }
}
