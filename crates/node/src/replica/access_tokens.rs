//! Defines how access tokens are stored, and verifies them.
//!
//! Each token is stored under an internal key that clients cannot access, and is replicated like any other
//! data. Revocation is a delete, and expiry is a TTL. A separate table of tokens would need its own gossip,
//! repair and tombstones.
//!
//! If two members create a token with the same name concurrently, the two become siblings. Both are valid,
//! and revoking the name revokes both.

use api::FollowRight;
use blake3::Hash;
use model::{Entry, Hlc, Key, Scope, Sibling, prefix_from_percent, prefix_to_percent};
use serde::{Deserialize, Serialize};
use service::{Identity, Rights, ServiceError};
use storage::{LIST_BYTES_MAX, ListingQuery, ListingRow};
use transport::access_token::{AccessToken, key_prefix};

use super::Replica;
use super::errors::to_service_error;

/// The JSON value that is stored for an access token. Key prefixes are percent-encoded.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredAccessToken {
    /// The hash of the token's secret, in hex.
    hash: String,
    /// The key prefixes that the token may read.
    read: Vec<String>,
    /// The key prefixes that the token may write.
    write: Vec<String>,
    /// A token with `scoped_follow` omits this field, so that older nodes, which require it, do not know that token. A
    /// rotation there would otherwise replace it with one that cannot follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    admin: Option<bool>,
    /// The right to replicate all data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    follow: Option<FollowRight>,
    /// This takes the place of `follow`, so that no node can grant the right without its limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scoped_follow: Option<ScopedFollowRight>,
    /// An older node ignores this field, and grants the token's other rights.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    report: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct ScopedFollowRight {
    right: FollowRight,
    prefixes: Vec<String>,
}

impl StoredAccessToken {
    pub fn new(access_token: &AccessToken, rights: &Rights) -> Self {
        let hash = access_token.hash().to_hex().to_string();
        let scoped_follow = rights.follow.zip(rights.follow_scope.as_ref()).map(|(right, scope)| {
            ScopedFollowRight { right, prefixes: scope.prefixes().map(prefix_to_percent).collect() }
        });
        Self {
            hash,
            read: encode_prefixes(&rights.read),
            write: encode_prefixes(&rights.write),
            admin: scoped_follow.is_none().then_some(rights.admin),
            follow: rights.follow.filter(|_| scoped_follow.is_none()),
            scoped_follow,
            report: rights.report,
        }
    }

    /// Returns the hash and the rights, or `None` if the value is malformed.
    pub fn decode(sibling: &Sibling) -> Option<(Hash, Rights)> {
        let stored_token: Self = serde_json::from_slice(sibling.value()).ok()?;
        let decode_prefixes = |encoded: &[String]| {
            encoded.iter().map(|text| prefix_from_percent(text).ok()).collect::<Option<Vec<_>>>()
        };
        let (follow, follow_scope) = match stored_token.scoped_follow {
            Some(scoped) => (Some(scoped.right), Some(Scope::new(decode_prefixes(&scoped.prefixes)?).ok()?)),
            None => (stored_token.follow, None),
        };
        let rights = Rights {
            read: decode_prefixes(&stored_token.read)?,
            write: decode_prefixes(&stored_token.write)?,
            admin: stored_token.admin.unwrap_or(false),
            follow,
            follow_scope,
            report: stored_token.report,
        };
        Some((Hash::from_hex(&stored_token.hash).ok()?, rights))
    }
}

pub fn encode_prefixes(prefixes: &[Vec<u8>]) -> Vec<String> {
    prefixes.iter().map(|prefix| prefix_to_percent(prefix)).collect()
}

/// Returns the key that stores the token `name`, or `None` if the name is invalid.
pub fn storage_key(name: &str) -> Option<Key> {
    Key::new([key_prefix().as_slice(), name.as_bytes()].concat()).ok().filter(|_| !name.is_empty())
}

fn unknown_token_error() -> ServiceError {
    ServiceError::BadAccessToken {
        reason: "unknown access token: it has expired or was revoked, or this node has not received it yet"
            .into(),
    }
}

pub fn parse(text: &str) -> Result<AccessToken, ServiceError> {
    AccessToken::parse(text).ok_or_else(|| ServiceError::BadAccessToken {
        reason: "the access token is malformed or truncated; `mangrove token new` creates one".into(),
    })
}

/// Returns the siblings that have not expired. Each is a token, and a rotation stores its shorter TTL in it.
pub fn unexpired_tokens(entry: &Entry, now_ms: u64) -> impl Iterator<Item = &Sibling> {
    entry
        .siblings()
        .iter()
        .filter(move |sibling| !sibling.expiry().is_expired_at(Hlc::end_of_millisecond(now_ms)))
}

/// Verifies a stored token. This may block on the disk.
pub fn look_up(replica: &Replica, access_token: AccessToken) -> Result<Identity, ServiceError> {
    let (key, hash) = (storage_key(&access_token.name).ok_or_else(unknown_token_error)?, access_token.hash());
    let entry =
        replica.store.get(&key).map_err(|error| to_service_error(&error))?.ok_or_else(unknown_token_error)?;
    let mut stored_tokens =
        unexpired_tokens(&entry, replica.now_for_expiry().now_ms).filter_map(StoredAccessToken::decode);
    let (_, rights) =
        stored_tokens.find(|(stored_hash, _)| *stored_hash == hash).ok_or_else(unknown_token_error)?;
    Ok(Identity { name: access_token.name, rights })
}

/// Returns whether a valid token has another name than `name`. This may block on the disk.
pub fn has_other_token(replica: &Replica, name: &str) -> bool {
    let query = ListingQuery {
        prefix: key_prefix(),
        now: Hlc::end_of_millisecond(replica.now_for_expiry().now_ms),
        list_reserved_keys: true,
        ..ListingQuery::default()
    };
    let own_key = storage_key(name);
    replica.store.list(&query, 2, LIST_BYTES_MAX).is_ok_and(|page| {
        page.rows.iter().any(|row| matches!(row, ListingRow::Key(key, _) if Some(key) != own_key.as_ref()))
    })
}

// Tests that the stored format does not change.
#[cfg(test)]
mod frozen;
