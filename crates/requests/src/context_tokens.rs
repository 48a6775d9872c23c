//! Decides what the *context token* of a response covers. The token is a signed record of the writes that the client
//! has seen, and a write with it replaces the siblings that the client knows, but no others.

use model::{ClientContext, Dot, Entry, Hlc, Kind, Sibling};

/// The token of a key with components and more siblings than this has no floor, because it would have to list every
/// sibling below the floor.
const LISTED_SIBLINGS_MAX: usize = 64;
/// Such a key gets no token with more dots than this, because proxies limit the size of headers.
const TOKEN_DOTS_MAX: usize = 128;

/// Returns the context of a client that knows those siblings of `entry` for which `is_known` holds, or `None` if its
/// token would be too long. The client need not know reset markers, because writes preserve them.
pub fn client_context(
    entry: &Entry,
    is_known: impl Fn(Dot) -> bool,
    membership_hash: u64,
) -> Option<ClientContext> {
    let siblings = entry.siblings();
    let is_unread = |sibling: &&Sibling| sibling.kind() != Kind::ResetMarker && !is_known(sibling.dot());
    let unread: Vec<Dot> = siblings.iter().filter(is_unread).map(Sibling::dot).collect();
    if siblings.len() > LISTED_SIBLINGS_MAX && siblings.iter().any(|sibling| sibling.kind() != Kind::Plain) {
        let context = ClientContext::from_partial_read(entry, &unread, Hlc::ZERO, membership_hash);
        if context.dot_count() > TOKEN_DOTS_MAX { None } else { Some(context) }
    } else if unread.is_empty() {
        Some(ClientContext::from_entry(entry, membership_hash))
    } else {
        Some(ClientContext::from_partial_read(entry, &unread, Hlc::MAX, membership_hash))
    }
}

/// Returns the context of a client after a write that has resulted in `entry`. The client knows only the siblings with
/// `own_dots`, which must be in ascending order. A write that leaves the entry blank has no context.
pub fn context_after_write(entry: &Entry, own_dots: &[Dot], membership_hash: u64) -> Option<ClientContext> {
    if entry.is_blank() {
        return None;
    }
    client_context(entry, |dot| own_dots.binary_search(&dot).is_ok(), membership_hash)
}
