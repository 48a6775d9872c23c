//! Context tokens, which record the writes to a key that a client has seen.
//!
//! A token is opaque to the client. A MAC binds it to one key of one cluster, so a node rejects forged tokens
//! and tokens that were issued for another key or cluster.
//!
//! A *dot* is the unique ID of a write: a writer ID and a timestamp. An entry's *causal context* is the set
//! of dots that the entry has seen. It includes all dots up to a timestamp called the *floor*. An entry's
//! *siblings* are its concurrent values.
//!
//! A token is the unpadded base64url encoding of the following fields (sizes in bytes):
//!
//! * The version (1). It is 4 if the client has not received all siblings, and otherwise 3.
//! * Only in version 4: the number (4) and the dots (16 each) of the siblings that the client has received.
//! * The hash of the cluster's membership when the token was issued (8).
//! * The entry's maximum expiry, which is the latest expiry of any write that the entry has seen (8).
//! * The entry's causal context, in the canonical encoding.
//! * The dots of the siblings at or below the context's floor (16 each); see [`ClientContext`].
//! * The MAC (16). It is a keyed BLAKE3 hash of the version, cluster ID, key length (2), key, and all fields
//!   between the version and the MAC.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use thiserror::Error;

use crate::{
    ClusterId, Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Kind, Sibling, WriterId, canonical,
};

/// The writes to a key that a client has seen.
///
/// All writes up to the context's floor count as seen. The floor comes from the GC *watermark*, the time up
/// to which every member has every write.
///
/// A floor is valid only for the set of members for which it was computed. A node that is unaware of its own
/// removal may accept writes below the floor, and no member has seen those writes. A client context therefore
/// records the hash of the membership for which its floor is valid. It also lists the dots of the returned
/// siblings at or below the floor, so that a write can replace those siblings without relying on the floor.
///
/// Finally, a client context records the entry's maximum expiry. A fully expired entry is removed from all
/// disks. A node that lacks the entry needs this expiry to tell whether the entry has expired or has not
/// arrived yet.
///
/// A context is *partial* if the entry had *unread* siblings, which the client has not received. A read with a partial
/// context still waits for all writes of the entry, but a write with it replaces only the received siblings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientContext {
    context: Context,
    dots_below_floor: Vec<Dot>,
    membership_hash: u64,
    max_expiry: Expiry,
    /// Set if the context is partial.
    received_dots: Option<Vec<Dot>>,
}

impl ClientContext {
    /// Creates the context of a client that received all siblings of `entry` from a node with the given
    /// membership hash.
    pub fn from_entry(entry: &Entry, membership_hash: u64) -> Self {
        let context = entry.context().clone();
        let dots = entry.siblings().iter().map(|sibling| sibling.dot());
        let dots_below_floor = dots.filter(|dot| dot.hlc <= context.floor()).collect();
        Self::from_parts(context, dots_below_floor, membership_hash, entry.max_expiry())
    }

    /// Creates the context of a client that received all siblings of `entry` except those with the dots `unread`, which
    /// must be in ascending order.
    ///
    /// The floor is below all unread siblings, and at most `floor_max`. A lower floor shortens the token of an entry
    /// that has many siblings by few writers.
    pub fn from_partial_read(entry: &Entry, unread: &[Dot], floor_max: Hlc, membership_hash: u64) -> Self {
        let below_unread =
            unread.first().map_or(Hlc::MAX, |dot| Hlc::from_u64(dot.hlc.as_u64().saturating_sub(1)));
        let floor = entry.context().floor().min(floor_max).min(below_unread);
        let sibling_dots = || entry.siblings().iter().map(Sibling::dot);
        let mut context = Context::default();
        context.raise_floor(floor);
        entry.context().latest_dots().chain(sibling_dots()).for_each(|dot| context.insert(dot));
        let dots_below_floor = sibling_dots().filter(|dot| dot.hlc <= floor).collect();
        let mut client_context =
            Self::from_parts(context, dots_below_floor, membership_hash, entry.max_expiry());
        if !unread.is_empty() {
            let is_received = |sibling: &&Sibling| {
                sibling.kind() != Kind::ResetMarker && unread.binary_search(&sibling.dot()).is_err()
            };
            client_context.received_dots =
                Some(entry.siblings().iter().filter(is_received).map(Sibling::dot).collect());
        }
        client_context
    }

    /// Creates a client context from the fields of a token.
    pub fn from_parts(
        context: Context,
        dots_below_floor: Vec<Dot>,
        membership_hash: u64,
        max_expiry: Expiry,
    ) -> Self {
        Self { context, dots_below_floor, membership_hash, max_expiry, received_dots: None }
    }

    /// Returns whether the entry had siblings that the client has not received.
    pub fn is_partial(&self) -> bool {
        self.received_dots.is_some()
    }

    /// Returns the dots of the siblings that a write with a partial context must remove, in ascending order. The result is
    /// empty for any other context.
    pub fn received_dots(&self) -> &[Dot] {
        self.received_dots.as_deref().unwrap_or_default()
    }

    /// Returns whether a node has seen all [received dots](ClientContext::received_dots). Until it has, it cannot record
    /// that a write replaces them. The arguments are those of [`ClientContext::is_satisfied_by`].
    pub fn can_write_to(&self, stored_entry: &Entry, watermark: Hlc, horizon: Hlc) -> bool {
        let is_known = |dot: &Dot| dot.hlc <= watermark || stored_entry.context().covers(*dot);
        self.received_dots().iter().all(is_known) || self.max_expiry.is_expired_at(horizon)
    }

    /// Returns the number of dots in the token. Each takes 16 bytes before the base64 encoding.
    pub fn dot_count(&self) -> usize {
        self.context.writer_count() + self.dots_below_floor.len() + self.received_dots().len()
    }

    /// Returns the context of the entry that the client read.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the dots of the siblings that the client received and that are at or below the floor, in
    /// ascending order.
    pub fn dots_below_floor(&self) -> &[Dot] {
        &self.dots_below_floor
    }

    /// Returns the hash of the membership for which the floor is valid.
    pub fn membership_hash(&self) -> u64 {
        self.membership_hash
    }

    /// Returns the latest expiry of any value that the entry has ever had.
    pub fn max_expiry(&self) -> Expiry {
        self.max_expiry
    }

    /// Returns whether a node has seen every write that the client has seen. The arguments describe the node.
    ///
    /// The node may have garbage-collected some of those writes. A write therefore counts as seen if it is at
    /// or below `watermark`. All writes count as seen if the client's entry had fully expired by `horizon`,
    /// the time up to which expired values may be removed.
    ///
    /// Returns `false` if the node stores a replaced sibling that has not expired by `now_ms`. A sibling is
    /// known to be replaced if the client's floor covers it but the client did not receive it. Comparing dots
    /// does not detect such a sibling: if the client has written to the node, the node has all of the
    /// client's dots, but may lack the client's floor (see [`ClientContext::to_write_context`]).
    pub fn is_satisfied_by(
        &self,
        stored_entry: Option<&Entry>,
        watermark: Hlc,
        horizon: Hlc,
        now_ms: u64,
    ) -> bool {
        let is_dot_known =
            |dot: Dot| dot.hlc <= watermark || stored_entry.is_some_and(|entry| entry.context().covers(dot));
        let now = Hlc::end_of_millisecond(now_ms.min(Hlc::MILLIS_MAX));
        let is_visible_but_replaced = |sibling: &Sibling| {
            let dot = sibling.dot();
            let is_visible = !sibling.expiry().is_expired_at(now);
            is_visible && dot.hlc <= self.context.floor() && !self.dots_below_floor.contains(&dot)
        };
        // Once the watermark has passed all of the client's dots, the write that replaced a sibling cannot
        // still be in flight. If the sibling remains, that write was lost with the only disk that stored it.
        // Waiting would not help, so the node does not count as stale.
        let has_dots_above_watermark = self.context.max_timestamp() > watermark;
        let is_stale = has_dots_above_watermark
            && stored_entry.is_some_and(|entry| entry.siblings().iter().any(is_visible_but_replaced));
        !is_stale && (self.max_expiry.is_expired_at(horizon) || self.dots().all(is_dot_known))
    }

    /// Returns the latest dot seen from each writer, followed by `dots_below_floor`.
    fn dots(&self) -> impl Iterator<Item = Dot> {
        self.context.latest_dots().chain(self.dots_below_floor.iter().copied())
    }

    /// Returns the context for this client's write on a node with the given membership hash and watermark.
    /// The write replaces the siblings that this context covers.
    ///
    /// The result covers all siblings that the client has seen. It includes the client's floor only if the
    /// memberships match, and only up to the node's own watermark. Any other value on the node survives as a
    /// sibling. If such a value had already been replaced, the next merge with an up-to-date replica drops
    /// it.
    ///
    /// The result is empty for a partial context. A version vector cannot cover a dot without the earlier dots of its
    /// writer, and these may belong to an unread sibling, or to a value that only an unread sibling has replaced.
    #[must_use]
    pub fn to_write_context(&self, membership_hash: u64, watermark: Hlc) -> Context {
        let mut context = Context::default();
        if self.is_partial() {
            return context;
        }
        if membership_hash == self.membership_hash {
            context.raise_floor(self.context.floor().min(watermark));
        }
        // A mark claims that the entry has the chosen values, and a token brings no values.
        self.dots().filter(|dot| dot.writer != WriterId::MARK).for_each(|dot| context.insert(dot));
        context
    }
}

const VERSION: u8 = 3;
/// A node that predates partial contexts refuses this version, and so cannot replace an unread sibling.
const PARTIAL_VERSION: u8 = 4;
const MAC_BYTES: usize = 16;
/// The maximum length of a token, in characters. This is enough for 1,024 dots, counting those in the version
/// vector and those below the floor.
pub const ENCODED_LEN_MAX: usize = 22_000;

/// The error returned when a string is not a valid context token for a key.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ContextTokenError {
    /// The token is truncated, is not base64url, or has an unknown version.
    #[error(
        "the context token is malformed or has an unsupported version: GET the key and send its Mangrove-Context back unchanged"
    )]
    Malformed,
    /// The token was issued for another key or cluster, or was modified.
    #[error(
        "this context token was not issued for this key by this cluster: GET the key again and send that Mangrove-Context"
    )]
    InvalidMac,
}

/// The MAC key for context tokens, which is the same on every member of a cluster.
#[derive(Clone)]
pub struct ContextTokenKey([u8; 32]);

impl ContextTokenKey {
    /// Derives the MAC key from the cluster's digest key (the secret for hashing entries).
    pub fn derive(digest_key: &DigestKey) -> Self {
        Self(blake3::derive_key("mangrove 2026 context token mac v1", &digest_key.0))
    }
}

fn compute_mac(
    mac_key: &ContextTokenKey,
    cluster: &ClusterId,
    key: &Key,
    version: u8,
    body: &[u8],
) -> [u8; MAC_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(&mac_key.0);
    hasher.update(&[version]);
    hasher.update(&cluster.0);
    hasher.update(&(key.as_bytes().len() as u16).to_be_bytes());
    hasher.update(key.as_bytes());
    hasher.update(body);
    let mut out = [0; MAC_BYTES];
    hasher.finalize_xof().fill(&mut out);
    out
}

/// Encodes and signs `client_context` as a token for `key`.
pub fn mint(
    mac_key: &ContextTokenKey,
    cluster: &ClusterId,
    key: &Key,
    client_context: &ClientContext,
) -> String {
    // The capacity covers the version (1), the membership hash (8), the expiry (8), the floor and the
    // writer count (12), the dots (16 each) and the MAC.
    let mut bytes = Vec::with_capacity(1 + 8 + 8 + 12 + 16 * client_context.dot_count() + MAC_BYTES);
    let version = if client_context.is_partial() { PARTIAL_VERSION } else { VERSION };
    bytes.push(version);
    if let Some(dots) = &client_context.received_dots {
        bytes.extend_from_slice(&(dots.len() as u32).to_be_bytes());
        write_dots(&mut bytes, dots);
    }
    bytes.extend_from_slice(&client_context.membership_hash().to_be_bytes());
    bytes.extend_from_slice(&client_context.max_expiry().as_u64().to_be_bytes());
    canonical::write_context(&mut bytes, client_context.context());
    write_dots(&mut bytes, client_context.dots_below_floor());
    let mac = compute_mac(mac_key, cluster, key, version, bytes.get(1..).unwrap_or_default());
    bytes.extend_from_slice(&mac);
    URL_SAFE_NO_PAD.encode(bytes)
}

fn write_dots(bytes: &mut Vec<u8>, dots: &[Dot]) {
    for dot in dots {
        bytes.extend_from_slice(&dot.writer.0.to_be_bytes());
        bytes.extend_from_slice(&dot.hlc.as_u64().to_be_bytes());
    }
}

/// Verifies that `cluster` minted the token for `key`, and returns the decoded client context.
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
    if !matches!(*version, VERSION | PARTIAL_VERSION) {
        return Err(ContextTokenError::Malformed);
    }
    // The comparison runs in constant time so that timing does not leak the MAC.
    let expected_mac = compute_mac(mac_key, cluster, key, *version, body);
    let difference = expected_mac.iter().zip(received_mac).fold(0, |acc, (a, b)| acc | (a ^ b));
    if difference != 0 {
        return Err(ContextTokenError::InvalidMac);
    }
    let client_context = if *version == VERSION { parse_body(body) } else { parse_partial_body(body) };
    client_context.ok_or(ContextTokenError::Malformed)
}

fn parse_partial_body(body: &[u8]) -> Option<ClientContext> {
    let (dot_bytes, rest) = split_counted_dots(body)?;
    Some(ClientContext { received_dots: Some(parse_dots(dot_bytes)?), ..parse_body(rest)? })
}

/// Splits `bytes` after a list of dots that starts with their number. Returns the encoded dots and the remainder.
fn split_counted_dots(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (count, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked((u32::from_be_bytes(*count) as usize).checked_mul(16)?)
}

fn parse_body(body: &[u8]) -> Option<ClientContext> {
    let (membership_hash, rest) = body.split_first_chunk::<8>()?;
    let (expiry, rest) = rest.split_first_chunk::<8>()?;
    let (floor, rest) = rest.split_first_chunk::<8>()?;
    let (version_vector_bytes, dot_bytes) = split_counted_dots(rest)?;
    let mut context = Context::default();
    context.raise_floor(Hlc::from_u64(u64::from_be_bytes(*floor)));
    parse_dots(version_vector_bytes)?.into_iter().for_each(|dot| context.insert(dot));
    let max_expiry = Expiry::at(Hlc::from_u64(u64::from_be_bytes(*expiry)));
    Some(ClientContext::from_parts(
        context,
        parse_dots(dot_bytes)?,
        u64::from_be_bytes(*membership_hash),
        max_expiry,
    ))
}

/// Parses a list of dots, each an 8-byte writer followed by an 8-byte timestamp.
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

    /// Returns an entry with two siblings, one of which is below the floor.
    ///
    /// In these tests, 7 is the client's membership hash and 8 is the hash of another membership.
    fn entry_with_sibling_below_floor() -> Entry {
        let mut entry = Entry::default();
        for new_dot in [dot(5, 1), dot(20, 2)] {
            entry.write(&Context::default(), new_dot, Some(sibling(new_dot)));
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
    fn client_context_is_satisfied_if_its_writes_are_stored_or_collectable() {
        let client_context = ClientContext::from_entry(&entry_with_sibling_below_floor(), 7);
        let complete_entry = entry_with_sibling_below_floor();
        let mut partial_entry = Entry::default();
        partial_entry.write(&Context::default(), dot(5, 1), Some(sibling(dot(5, 1))));
        let hlc = |millis| Hlc::new(millis, 0);
        assert!(client_context.is_satisfied_by(Some(&complete_entry), hlc(0), hlc(0), 0));
        assert!(
            !client_context.is_satisfied_by(Some(&partial_entry), hlc(0), hlc(0), 0)
                && !client_context.is_satisfied_by(None, hlc(19), hlc(99), 0)
        );
        assert!(
            client_context.is_satisfied_by(Some(&partial_entry), hlc(20), hlc(0), 0)
                && client_context.is_satisfied_by(None, hlc(20), hlc(0), 0)
        );
        assert!(
            ClientContext::default().is_satisfied_by(None, hlc(0), hlc(0), 0),
            "an empty context is always satisfied"
        );

        let mut expiring_entry = Entry::default();
        let expiring_sibling = Sibling::new(dot(5, 1), Bytes::new(), None, Expiry::at(hlc(30)));
        expiring_entry.write(&Context::default(), dot(5, 1), Some(expiring_sibling));
        let client_context = ClientContext::from_entry(&expiring_entry, 7);
        assert!(
            !client_context.is_satisfied_by(None, hlc(0), hlc(29), 0),
            "the write may still be in flight"
        );
        assert!(
            client_context.is_satisfied_by(None, hlc(0), hlc(30), 0),
            "the horizon has passed the expiry"
        );
    }

    /// A value was deleted and its tombstone was garbage-collected, but a node restored from a backup still
    /// has the value. A client that saw the delete then writes to that node.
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
                "the watermark has passed the delete, so waiting for it would not help"
            );
        }
    }

    /// Tries every set of unread siblings, every position of the floor, and both memberships.
    #[test]
    fn partial_context_replaces_exactly_the_received_siblings() {
        let dots = [dot(5, 1), dot(6, 2), dot(7, 1), dot(8, 3), dot(9, 1)];
        let (mac_key, key) = (ContextTokenKey([1; 32]), Key::new("k").unwrap());
        for (mask, floor) in (0..32).flat_map(|mask| (4..10).map(move |floor| (mask, floor))) {
            let mut entry = Entry::default();
            dots.iter().for_each(|dot| entry.insert(sibling(*dot)));
            entry.raise_floor(Hlc::new(floor, 0));
            let unread: Vec<Dot> =
                (0..5).filter(|index| mask >> index & 1 == 1).map(|index| dots[index]).collect();
            let issued = ClientContext::from_partial_read(&entry, &unread, Hlc::MAX, 7);
            let token = mint(&mac_key, &ClusterId([2; 16]), &key, &issued);
            assert_eq!(verify(&mac_key, &ClusterId([2; 16]), &key, &token).as_ref(), Ok(&issued));
            assert_eq!(URL_SAFE_NO_PAD.decode(token).unwrap()[0], if mask == 0 { 3 } else { 4 });
            for membership_hash in [7, 8] {
                let context = issued.to_write_context(membership_hash, Hlc::new(20, 0));
                let is_replaced = |dot: &Dot| context.covers(*dot) || issued.received_dots().contains(dot);
                assert_eq!(
                    Vec::from_iter(dots.into_iter().filter(|dot| !is_replaced(dot))),
                    unread,
                    "{floor}"
                );
            }
            assert!(issued.is_satisfied_by(Some(&entry), Hlc::ZERO, Hlc::ZERO, 0));
            assert!(
                dots.iter().all(|dot| issued.context().covers(*dot)),
                "a read waits for unread siblings too"
            );
            assert!(issued.can_write_to(&entry, Hlc::ZERO, Hlc::ZERO));
            assert_eq!(
                issued.can_write_to(&Entry::default(), Hlc::ZERO, Hlc::ZERO),
                issued.received_dots().is_empty()
            );
        }
    }

    #[test]
    fn write_context_floor_is_capped_at_watermark() {
        let client_context = ClientContext::from_entry(&entry_with_sibling_below_floor(), 7);
        let covers = |membership_hash, watermark, dot| {
            client_context.to_write_context(membership_hash, Hlc::new(watermark, 0)).covers(dot)
        };
        assert!(!covers(7, 7, dot(8, 3)), "the dot is above the watermark");
        assert!(covers(7, 8, dot(8, 3)));
        assert!(!covers(7, 30, dot(11, 3)), "the dot is above the token's floor");
        assert!(!covers(8, 30, dot(8, 3)), "the floor belongs to another membership");
    }
}
