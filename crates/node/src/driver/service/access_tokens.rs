//! Access tokens as the cluster keeps them: each under a key of its own that is reserved for it. So they come to every member as
//! all data does, a revoked one stays revoked as a deleted key stays deleted, and one that ends by itself expires.
//!
//! A table of their own would need rumors, repair and deletes of its own: a second chance for each mistake. If two nodes that
//! cannot hear each other make tokens of one name, both are valid, as siblings, and revoking that name ends both.

use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use gossip::clock::ExpiryTime;
use gossip::coordinator;
use gossip::policy::requests::WriteOp;
use http_api::{
    Access, AccessTokenRequest, NewAccessToken, PutRequest, Rights, ServiceError, UnixMillis, WriteOptions,
};
use model::{
    Hlc, HowMany, Key, Preconditions, RESERVED_PREFIX, Sibling, Tags, prefix_from_percent, prefix_to_percent,
};
use serde::{Deserialize, Serialize};
use storage::{LIST_BYTES_MAX, ListingQuery, ListingRow};

use super::{NodeService, store_error, to_put_change};
use crate::access_token::{AccessToken, OPERATOR_NAME};
use crate::driver::state::ActiveMember;

/// Tokens are listed so many at a time.
const PAGE_ROWS: usize = 1_000;

/// How long a revocation waits for other members.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);

/// What is kept of a token, in JSON. Beginnings of keys are percent-encoded.
#[derive(Debug, Serialize, Deserialize)]
struct StoredAccessToken {
    /// Of its secret, in hex.
    hash: String,
    read: Vec<String>,
    write: Vec<String>,
    admin: bool,
}

impl StoredAccessToken {
    fn new(access_token: &AccessToken, rights: &Rights) -> Self {
        let hash = access_token.hash().to_hex().to_string();
        Self {
            hash,
            read: encode_prefixes(&rights.read),
            write: encode_prefixes(&rights.write),
            admin: rights.admin,
        }
    }

    /// None where it was written by nobody who knows how.
    fn decode(sibling: &Sibling) -> Option<(Hash, Rights)> {
        let record: Self = serde_json::from_slice(sibling.value()).ok()?;
        let decode_prefixes = |encoded: &[String]| {
            encoded.iter().map(|text| prefix_from_percent(text).ok()).collect::<Option<Vec<_>>>()
        };
        let rights = Rights {
            read: decode_prefixes(&record.read)?,
            write: decode_prefixes(&record.write)?,
            admin: record.admin,
        };
        Some((Hash::from_hex(&record.hash).ok()?, rights))
    }
}

fn encode_prefixes(prefixes: &[Vec<u8>]) -> Vec<String> {
    prefixes.iter().map(|prefix| prefix_to_percent(prefix)).collect()
}

/// How the keys of tokens begin; their names follow.
fn key_prefix() -> Vec<u8> {
    [RESERVED_PREFIX, b"token/"].concat()
}

/// None for a name that no token can have.
fn storage_key(name: &str) -> Option<Key> {
    Key::new([key_prefix().as_slice(), name.as_bytes()].concat()).ok().filter(|_| !name.is_empty())
}

fn unknown_token_error() -> ServiceError {
    ServiceError::BadAccessToken {
        reason: "this cluster does not know that access token: it has ended, or was revoked".into(),
    }
}

/// What a token allows now. Two of one name, made while the nodes that made them could not hear each other, hold both.
pub(crate) async fn authenticate(service: &NodeService, text: &str) -> Result<Access, ServiceError> {
    let access_token = AccessToken::parse(text).ok_or_else(|| ServiceError::BadAccessToken {
        reason: "that is no access token as `mangrove token new` makes them, or it was cut".into(),
    })?;
    let hash = access_token.hash();
    if access_token.name == OPERATOR_NAME {
        let operator_hashes = service.node_state.operator_token_hashes();
        let rights = Rights { admin: true, ..Rights::default() };
        return match operator_hashes.contains(&hash) {
            true => Ok(Access { name: Some(access_token.name), rights }),
            false => Err(ServiceError::BadAccessToken {
                reason: "that access token is made from another cluster secret than this node has".into(),
            }),
        };
    }
    // Also of one that does not serve: who looks after nodes needs it most then. Keys are refused later.
    let member = service.node_state.member().ok_or_else(|| service.not_ready_error())?;
    let Some(key) = storage_key(&access_token.name) else { return Err(unknown_token_error()) };
    let result = member.blocking.run(|| member.store.get(&key)).await;
    let entry = result.map_err(|error| store_error(&error))?.ok_or_else(unknown_token_error)?;
    let visible = coordinator::visible_siblings(&entry, member.expiry_time().now_ms);
    let mut records = visible.iter().filter_map(|sibling| StoredAccessToken::decode(sibling));
    let matching = records.find(|(stored_hash, _)| *stored_hash == hash).ok_or_else(unknown_token_error)?;
    Ok(Access { name: Some(access_token.name), rights: matching.1 })
}

pub(crate) async fn list(service: &NodeService) -> Result<Vec<http_api::AccessToken>, ServiceError> {
    let member = service.member_for_read()?;
    let result = tokio::task::spawn_blocking(move || read_all(&member)).await;
    result.map_err(|error| ServiceError::Internal { reason: error.to_string() })?
}

pub(crate) async fn create(
    service: &NodeService,
    request: AccessTokenRequest,
) -> Result<NewAccessToken, ServiceError> {
    let AccessTokenRequest { name, rights, ttl } = request;
    let exists_error = || ServiceError::AccessTokenExists { name: name.clone() };
    let key = storage_key(&name).filter(|_| name != OPERATOR_NAME).ok_or_else(exists_error)?;
    let access_token = AccessToken::random(&name);
    let record = serde_json::to_vec(&StoredAccessToken::new(&access_token, &rights));
    let record = record.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
    service.check_disk_space()?;
    let conditions = Preconditions { if_none_match: Some(Tags::Any), ..Preconditions::default() };
    let options = WriteOptions { conditions, ..WriteOptions::default() };
    let (value, content_type) = (record.into(), Some("application/json".to_owned()));
    let request = PutRequest {
        key: key.clone(),
        value,
        content_type,
        context: None,
        add: false,
        ttl,
        options: options.clone(),
    };
    let stored = service.write(&key, None, &options, &to_put_change(request)).await;
    let (member, _, entry) = stored.map_err(|error| match error {
        ServiceError::ConditionFailed { .. } => exists_error(),
        error => error,
    })?;
    let view = entry.siblings().last().and_then(|sibling| to_view(&name, sibling, member.expiry_time()));
    let view =
        view.ok_or_else(|| ServiceError::Internal { reason: "a token was stored and is not there".into() })?;
    tracing::info!(target: "audit", token = %name, "an access token was made");
    Ok(NewAccessToken { view, token: access_token.encode() })
}

pub(crate) async fn revoke(service: &NodeService, name: &str) -> Result<(), ServiceError> {
    let missing_error = || ServiceError::NoSuchAccessToken { name: name.to_owned() };
    let key = storage_key(name).ok_or_else(missing_error)?;
    let conditions = Preconditions { if_match: Some(Tags::Any), ..Preconditions::default() };
    let local_options = WriteOptions { conditions, ..WriteOptions::default() };
    // On most disks where that can be: what is revoked must stay so, whichever node is lost.
    let options = WriteOptions { w: HowMany::Quorum, timeout: Some(REVOKE_TIMEOUT), ..local_options.clone() };
    let result = match service.write(&key, None, &options, &WriteOp::Delete).await {
        Err(ServiceError::TooFewMembers { .. }) => {
            service.write(&key, None, &local_options, &WriteOp::Delete).await
        }
        result => result,
    };
    match result {
        // It is stored, and comes to the others.
        Ok(_) | Err(ServiceError::TooFewCopies { .. }) => {}
        Err(ServiceError::ConditionFailed { .. }) => return Err(missing_error()),
        Err(error) => return Err(error),
    }
    tracing::info!(target: "audit", token = %name, "an access token was revoked");
    Ok(())
}

fn read_all(member: &Arc<ActiveMember>) -> Result<Vec<http_api::AccessToken>, ServiceError> {
    let time = member.expiry_time();
    let now = Hlc::new(time.now_ms, u16::MAX);
    let mut listing = ListingQuery {
        prefix: key_prefix(),
        include_entries: true,
        now,
        reserved: true,
        ..ListingQuery::default()
    };
    let mut access_tokens = Vec::new();
    loop {
        let page =
            member.store.list(&listing, PAGE_ROWS, LIST_BYTES_MAX).map_err(|error| store_error(&error))?;
        for row in &page.rows {
            if let ListingRow::Key(key, Some(entry)) = row {
                let name = key.as_bytes().strip_prefix(key_prefix().as_slice()).unwrap_or_default();
                let name = String::from_utf8_lossy(name);
                access_tokens.extend(
                    coordinator::visible_siblings(entry, time.now_ms)
                        .iter()
                        .filter_map(|sibling| to_view(&name, sibling, time)),
                );
            }
        }
        let Some(next) = page.next else { return Ok(access_tokens) };
        listing.start = Some(next.as_bytes().to_vec());
    }
}

fn to_view(name: &str, sibling: &Sibling, time: ExpiryTime) -> Option<http_api::AccessToken> {
    let (_, Rights { read, write, admin }) = StoredAccessToken::decode(sibling)?;
    Some(http_api::AccessToken {
        name: name.to_owned(),
        read: encode_prefixes(&read),
        write: encode_prefixes(&write),
        admin,
        made: Some(UnixMillis(sibling.dot().hlc.millis())),
        expires: time.to_wall_ms(sibling.expiry()).map(UnixMillis),
    })
}

#[cfg(test)]
mod frozen;
