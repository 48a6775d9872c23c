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
pub struct Seen {
    context: Context,
    under_floor: Vec<Dot>,
    membership: u64,
    last_expiry: Expiry,
}

impl Seen {
    /// What a client has seen that is shown all of this entry's siblings, by a node with this membership: a hash of who belongs.
    pub fn of(entry: &Entry, membership: u64) -> Self {
        let context = entry.context().clone();
        let dots = entry.siblings().iter().map(|sibling| sibling.dot());
        let under_floor = dots.filter(|dot| dot.hlc <= context.floor()).collect();
        Self { context, under_floor, membership, last_expiry: entry.last_expiry() }
    }

    /// From its parts, as a token carries them.
    pub fn from_parts(context: Context, under_floor: Vec<Dot>, membership: u64, last_expiry: Expiry) -> Self {
        Self { context, under_floor, membership, last_expiry }
    }

    /// The context of the entry that was shown.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The siblings that were shown and are covered by the floor alone, ascending.
    pub fn under_floor(&self) -> &[Dot] {
        &self.under_floor
    }

    /// The hash of those whom the floor speaks of.
    pub fn membership(&self) -> u64 {
        self.membership
    }

    /// When the last of all that the entry ever had expires.
    pub fn last_expiry(&self) -> Expiry {
        self.last_expiry
    }

    /// Whether a node that holds this of the key, with this watermark and this expiry horizon, knows all that the client has
    /// seen. What lies at or under its watermark it has known, and may have forgotten; what has expired for everybody too.
    ///
    /// It does not where it would still show, at `now_ms`, what the client's floor says was replaced. A write with the client's
    /// token may have told this node of dots that it never held, and left such a value beside them: see [`Seen::within`].
    pub fn is_known_to(&self, held: Option<&Entry>, watermark: Hlc, horizon: Hlc, now_ms: u64) -> bool {
        let knows = |dot: Dot| dot.hlc <= watermark || held.is_some_and(|entry| entry.context().covers(dot));
        let now = Hlc::new(now_ms.min(Hlc::MILLIS_MAX), u16::MAX);
        let was_replaced = |sibling: &Sibling| {
            let dot = sibling.dot();
            let is_shown = !sibling.expiry().is_over(now);
            is_shown && dot.hlc <= self.context.floor() && !self.under_floor.contains(&dot)
        };
        // Once the watermark has passed all that was seen, what replaced it was lost with its only disk.
        let may_be_old = self.context.newest() > watermark;
        let is_old = may_be_old && held.is_some_and(|entry| entry.siblings().iter().any(was_replaced));
        !is_old && (self.last_expiry.is_over(horizon) || self.dots().all(knows))
    }

    /// The latest dot of each writer that was seen, and the siblings that only the floor covers.
    fn dots(&self) -> impl Iterator<Item = Dot> {
        let greatest = self.context.greatest().iter().map(|(writer, hlc)| Dot { hlc: *hlc, writer: *writer });
        greatest.chain(self.under_floor.iter().copied())
    }

    /// What a write replaces at a node with this membership and this watermark: what the client was shown, and what lies under the
    /// floor as far as that node can say the same: of the same members, and up to its own watermark. What else the node
    /// holds and the client was not shown stays as a sibling; where it was replaced long ago the next merge drops it.
    #[must_use]
    pub fn within(&self, membership: u64, watermark: Hlc) -> Context {
        let mut context = Context::default();
        if membership == self.membership {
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
pub const CHARS_MAX: usize = 22_000;

/// Why a text is no context token for this key. Nothing is changed by such an error.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum TokenError {
    /// It is not a token at all: cut, or not base64url, or of an unknown version.
    #[error(
        "this is no context token of this version: GET the key and send its Mangrove-Context back unchanged"
    )]
    Malformed,
    /// It is of another key or cluster, or was changed.
    #[error(
        "this context token was not given out for this key by this cluster: GET the key again and send that Mangrove-Context"
    )]
    Foreign,
}

/// The key of the MAC, the same on every member of a cluster.
#[derive(Clone)]
pub struct TokenKey([u8; 32]);

impl TokenKey {
    /// The cluster's token key, derived from its digest key.
    pub fn derive(from: &DigestKey) -> Self {
        Self(blake3::derive_key("mangrove 2026 context token mac v1", &from.0))
    }
}

fn mac(with: &TokenKey, cluster: &ClusterId, key: &Key, body: &[u8]) -> [u8; MAC_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(&with.0);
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
pub fn mint(with: &TokenKey, cluster: &ClusterId, key: &Key, seen: &Seen) -> String {
    let named = seen.context().components() + seen.under_floor().len();
    // Version, membership, expiry, floor and number, 16 a component or dot, MAC.
    let mut bytes = Vec::with_capacity(1 + 8 + 8 + 12 + 16 * named + MAC_BYTES);
    bytes.push(VERSION);
    bytes.extend_from_slice(&seen.membership().to_be_bytes());
    bytes.extend_from_slice(&seen.last_expiry().bits().to_be_bytes());
    canonical::context(&mut bytes, seen.context());
    for dot in seen.under_floor() {
        bytes.extend_from_slice(&dot.writer.0.to_be_bytes());
        bytes.extend_from_slice(&dot.hlc.as_u64().to_be_bytes());
    }
    let mac = mac(with, cluster, key, bytes.get(1..).unwrap_or_default());
    bytes.extend_from_slice(&mac);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// What the holder of a token has seen, if the token was minted for this key by this cluster.
pub fn open(with: &TokenKey, cluster: &ClusterId, key: &Key, token: &str) -> Result<Seen, TokenError> {
    if token.len() > CHARS_MAX {
        return Err(TokenError::Malformed);
    }
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| TokenError::Malformed)?;
    let (version, rest) = bytes.split_first().ok_or(TokenError::Malformed)?;
    let at = rest.len().checked_sub(MAC_BYTES).ok_or(TokenError::Malformed)?;
    let (body, claimed) = rest.split_at_checked(at).ok_or(TokenError::Malformed)?;
    if *version != VERSION {
        return Err(TokenError::Malformed);
    }
    // Compared without an early exit, so that the time taken tells nothing of the MAC.
    let wanted = mac(with, cluster, key, body);
    let differs = wanted.iter().zip(claimed).fold(0, |all, (a, b)| all | (a ^ b));
    if differs != 0 {
        return Err(TokenError::Foreign);
    }
    parse(body).ok_or(TokenError::Malformed)
}

fn parse(body: &[u8]) -> Option<Seen> {
    let (membership, rest) = body.split_first_chunk::<8>()?;
    let (expiry, rest) = rest.split_first_chunk::<8>()?;
    let (floor, rest) = rest.split_first_chunk::<8>()?;
    let (count, rest) = rest.split_first_chunk::<4>()?;
    let (components, shown) =
        rest.split_at_checked((u32::from_be_bytes(*count) as usize).checked_mul(16)?)?;
    let mut context = Context::default();
    context.raise_floor(Hlc::from_u64(u64::from_be_bytes(*floor)));
    dots(components)?.into_iter().for_each(|dot| context.insert(dot));
    let last_expiry = Expiry::at(Hlc::from_u64(u64::from_be_bytes(*expiry)));
    Some(Seen::from_parts(context, dots(shown)?, u64::from_be_bytes(*membership), last_expiry))
}

/// Dots of 16 bytes each: writer and time.
fn dots(bytes: &[u8]) -> Option<Vec<Dot>> {
    let (all, []) = bytes.as_chunks::<16>() else { return None };
    let dot = |one: &[u8; 16]| {
        let (writer, rest) = one.split_first_chunk::<8>()?;
        let (hlc, _) = rest.split_first_chunk::<8>()?;
        let hlc = Hlc::from_u64(u64::from_be_bytes(*hlc));
        Some(Dot { hlc, writer: WriterId(u64::from_be_bytes(*writer)) })
    };
    all.iter().map(dot).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn dot(t: u64, w: u64) -> Dot {
        Dot { hlc: Hlc::new(t, 0), writer: WriterId(w) }
    }

    fn sibling(dot: Dot) -> Sibling {
        Sibling::new(dot, Bytes::from_static(b"v"), None, Expiry::NEVER)
    }

    /// Two values, one of them under the floor.
    fn shown() -> Entry {
        let mut entry = Entry::default();
        for at in [dot(5, 1), dot(20, 2)] {
            entry.write(&Context::default(), at, Some(sibling(at)));
        }
        entry.raise_floor(Hlc::new(10, 0));
        entry
    }

    #[test]
    fn what_was_shown_is_covered_at_any_watermark() {
        let seen = Seen::of(&shown(), 7);
        assert_eq!(seen.under_floor(), [dot(5, 1)]);
        for watermark in 0..30 {
            for membership in [7, 8] {
                let context = seen.within(membership, Hlc::new(watermark, 0));
                assert!(context.covers(dot(5, 1)) && context.covers(dot(20, 2)), "{watermark}");
                assert!(seen.context().includes(&context) && context.floor() <= Hlc::new(watermark, 0));
            }
        }
    }

    #[test]
    fn a_node_knows_what_was_seen_by_its_entry_its_watermark_or_its_horizon() {
        let seen = Seen::of(&shown(), 7);
        let all = shown();
        let mut some = Entry::default();
        some.write(&Context::default(), dot(5, 1), Some(sibling(dot(5, 1))));
        let at = |t| Hlc::new(t, 0);
        assert!(seen.is_known_to(Some(&all), at(0), at(0), 0));
        assert!(
            !seen.is_known_to(Some(&some), at(0), at(0), 0) && !seen.is_known_to(None, at(19), at(99), 0)
        );
        assert!(seen.is_known_to(Some(&some), at(20), at(0), 0) && seen.is_known_to(None, at(20), at(0), 0));
        assert!(Seen::default().is_known_to(None, at(0), at(0), 0), "who has seen nothing asks for nothing");

        let mut brief = Entry::default();
        let expires = Sibling::new(dot(5, 1), Bytes::new(), None, Expiry::at(at(30)));
        brief.write(&Context::default(), dot(5, 1), Some(expires));
        let seen = Seen::of(&brief, 7);
        assert!(!seen.is_known_to(None, at(0), at(29), 0), "it may still be on its way");
        assert!(seen.is_known_to(None, at(0), at(30), 0), "it has expired for everybody");
    }

    /// The value was deleted elsewhere, and all have forgotten it but a restored node. Whoever saw the delete writes there.
    #[test]
    fn a_node_that_shows_what_the_client_saw_replaced_does_not_know_it() {
        let (old, gone) = (dot(5, 1), dot(20, 2));
        let mut deleted = Entry::default();
        deleted.write(&Context::default(), gone, None);
        deleted.raise_floor(Hlc::new(10, 0));
        let seen = Seen::of(&deleted, 7);
        for expiry in [Expiry::NEVER, Expiry::at(Hlc::new(50, 0))] {
            let value = |dot| Sibling::new(dot, Bytes::from_static(b"v"), None, expiry);
            let mut held = Entry::default();
            held.write(&Context::default(), old, Some(value(old)));
            held.write(&seen.within(7, Hlc::ZERO), dot(30, 3), Some(value(dot(30, 3))));
            assert!(held.sibling(old).is_some() && held.context().covers(gone));
            assert!(!seen.is_known_to(Some(&held), Hlc::ZERO, Hlc::ZERO, 49));
            let is_hidden = expiry != Expiry::NEVER;
            assert_eq!(seen.is_known_to(Some(&held), Hlc::ZERO, Hlc::ZERO, 50), is_hidden);
            assert!(seen.is_known_to(Some(&held), gone.hlc, Hlc::ZERO, 49), "what replaced it is lost");
        }
    }

    #[test]
    fn what_was_not_shown_is_covered_by_the_floor_up_to_the_watermark() {
        let seen = Seen::of(&shown(), 7);
        let covers = |membership, watermark, dot| seen.within(membership, Hlc::new(watermark, 0)).covers(dot);
        assert!(!covers(7, 7, dot(8, 3)), "who has it has not been heard by all");
        assert!(covers(7, 8, dot(8, 3)));
        assert!(!covers(7, 30, dot(11, 3)), "no more than the token says");
        assert!(!covers(8, 30, dot(8, 3)), "the floor speaks of others");
    }
}
