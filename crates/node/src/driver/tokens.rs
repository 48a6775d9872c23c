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
use gossip::driver::requests::WriteOp;
use http_api::{
    Access, AccessTokenRequest, NewAccessToken, PutRequest, Rights, ServiceError, UnixMillis, WriteOptions,
};
use model::{
    Hlc, HowMany, Key, Preconditions, RESERVED_PREFIX, Sibling, Tags, prefix_from_percent, prefix_to_percent,
};
use serde::{Deserialize, Serialize};
use storage::{LIST_BYTES_MAX, ListingQuery, ListingRow};

use super::member::ActiveMember;
use super::service::{NodeService, failed, put};
use crate::access_token::{AccessToken, OPERATOR_NAME};

/// Tokens are listed so many at a time.
const ROWS: usize = 1_000;

/// How long a revocation waits for other members.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);

/// What is kept of a token, in JSON. Beginnings of keys are percent-encoded.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// Of its secret, in hex.
    hash: String,
    read: Vec<String>,
    write: Vec<String>,
    admin: bool,
}

impl Record {
    fn of(token: &AccessToken, rights: &Rights) -> Self {
        let hash = token.hash().to_hex().to_string();
        Self { hash, read: texts(&rights.read), write: texts(&rights.write), admin: rights.admin }
    }

    /// None where it was written by nobody who knows how.
    fn read(sibling: &Sibling) -> Option<(Hash, Rights)> {
        let record: Self = serde_json::from_slice(sibling.value()).ok()?;
        let bytes = |texts: &[String]| {
            texts.iter().map(|text| prefix_from_percent(text).ok()).collect::<Option<Vec<_>>>()
        };
        let rights = Rights { read: bytes(&record.read)?, write: bytes(&record.write)?, admin: record.admin };
        Some((Hash::from_hex(&record.hash).ok()?, rights))
    }
}

fn texts(prefixes: &[Vec<u8>]) -> Vec<String> {
    prefixes.iter().map(|prefix| prefix_to_percent(prefix)).collect()
}

/// How the keys of tokens begin; their names follow.
fn folder() -> Vec<u8> {
    [RESERVED_PREFIX, b"token/"].concat()
}

/// None for a name that no token can have.
fn key(name: &str) -> Option<Key> {
    Key::new([folder().as_slice(), name.as_bytes()].concat()).ok().filter(|_| !name.is_empty())
}

fn unknown() -> ServiceError {
    ServiceError::BadAccessToken {
        reason: "this cluster does not know that access token: it has ended, or was revoked".into(),
    }
}

/// What a token allows now. Two of one name, made while the nodes that made them could not hear each other, hold both.
pub(super) async fn access(service: &NodeService, text: &str) -> Result<Access, ServiceError> {
    let token = AccessToken::parse(text).ok_or_else(|| ServiceError::BadAccessToken {
        reason: "that is no access token as `mangrove token new` makes them, or it was cut".into(),
    })?;
    let hash = token.hash();
    if token.name == OPERATOR_NAME {
        let operators = service.node_state.operators();
        let rights = Rights { admin: true, ..Rights::default() };
        return match operators.contains(&hash) {
            true => Ok(Access { name: Some(token.name), rights }),
            false => Err(ServiceError::BadAccessToken {
                reason: "that access token is made from another cluster secret than this node has".into(),
            }),
        };
    }
    // Also of one that does not serve: who looks after nodes needs it most then. Keys are refused later.
    let member = service.node_state.member().ok_or_else(|| service.not_ready())?;
    let Some(key) = key(&token.name) else { return Err(unknown()) };
    let held = member.at_disk.run(|| member.store.get(&key)).await;
    let held = held.map_err(|error| failed(&error))?.ok_or_else(unknown)?;
    let shown = coordinator::visible_siblings(&held, member.expiry_time().now_ms);
    let mut records = shown.iter().filter_map(|sibling| Record::read(sibling));
    let found = records.find(|(of, _)| *of == hash).ok_or_else(unknown)?;
    Ok(Access { name: Some(token.name), rights: found.1 })
}

pub(super) async fn tokens(service: &NodeService) -> Result<Vec<http_api::AccessToken>, ServiceError> {
    let member = service.serving()?;
    let listed = tokio::task::spawn_blocking(move || listed(&member)).await;
    listed.map_err(|error| ServiceError::Internal { reason: error.to_string() })?
}

pub(super) async fn make_token(
    service: &NodeService,
    request: AccessTokenRequest,
) -> Result<NewAccessToken, ServiceError> {
    let AccessTokenRequest { name, rights, ttl } = request;
    let exists = || ServiceError::AccessTokenExists { name: name.clone() };
    let key = key(&name).filter(|_| name != OPERATOR_NAME).ok_or_else(exists)?;
    let token = AccessToken::random(&name);
    let record = serde_json::to_vec(&Record::of(&token, &rights));
    let record = record.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
    service.room()?;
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
    let stored = service.write(&key, None, &options, &put(request)).await;
    let (member, _, entry) = stored.map_err(|error| match error {
        ServiceError::ConditionFailed { .. } => exists(),
        error => error,
    })?;
    let view = entry.siblings().last().and_then(|sibling| view(&name, sibling, member.expiry_time()));
    let view =
        view.ok_or_else(|| ServiceError::Internal { reason: "a token was stored and is not there".into() })?;
    tracing::info!(target: "audit", token = %name, "an access token was made");
    Ok(NewAccessToken { view, token: token.encode() })
}

pub(super) async fn revoke_token(service: &NodeService, name: &str) -> Result<(), ServiceError> {
    let missing = || ServiceError::NoSuchAccessToken { name: name.to_owned() };
    let key = key(name).ok_or_else(missing)?;
    let conditions = Preconditions { if_match: Some(Tags::Any), ..Preconditions::default() };
    let here = WriteOptions { conditions, ..WriteOptions::default() };
    // On most disks where that can be: what is revoked must stay so, whichever node is lost.
    let options = WriteOptions { w: HowMany::Quorum, timeout: Some(REVOKED_WITHIN), ..here.clone() };
    let revoked = match service.write(&key, None, &options, &WriteOp::Delete).await {
        Err(ServiceError::TooFewMembers { .. }) => service.write(&key, None, &here, &WriteOp::Delete).await,
        revoked => revoked,
    };
    match revoked {
        // It is stored, and comes to the others.
        Ok(_) | Err(ServiceError::TooFewCopies { .. }) => {}
        Err(ServiceError::ConditionFailed { .. }) => return Err(missing()),
        Err(error) => return Err(error),
    }
    tracing::info!(target: "audit", token = %name, "an access token was revoked");
    Ok(())
}

fn listed(member: &Arc<ActiveMember>) -> Result<Vec<http_api::AccessToken>, ServiceError> {
    let time = member.expiry_time();
    let now = Hlc::new(time.now_ms, u16::MAX);
    let mut listing = ListingQuery {
        prefix: folder(),
        include_entries: true,
        now,
        reserved: true,
        ..ListingQuery::default()
    };
    let mut tokens = Vec::new();
    loop {
        let page = member.store.list(&listing, ROWS, LIST_BYTES_MAX).map_err(|error| failed(&error))?;
        for row in &page.rows {
            if let ListingRow::Key(key, Some(entry)) = row {
                let name = key.as_bytes().strip_prefix(folder().as_slice()).unwrap_or_default();
                let name = String::from_utf8_lossy(name);
                tokens.extend(
                    coordinator::visible_siblings(entry, time.now_ms)
                        .iter()
                        .filter_map(|one| view(&name, one, time)),
                );
            }
        }
        let Some(next) = page.next else { return Ok(tokens) };
        listing.start = Some(next.as_bytes().to_vec());
    }
}

fn view(name: &str, sibling: &Sibling, time: ExpiryTime) -> Option<http_api::AccessToken> {
    let (_, Rights { read, write, admin }) = Record::read(sibling)?;
    Some(http_api::AccessToken {
        name: name.to_owned(),
        read: texts(&read),
        write: texts(&write),
        admin,
        made: Some(UnixMillis(sibling.dot().hlc.millis())),
        expires: time.to_wall_ms(sibling.expiry()).map(UnixMillis),
    })
}

#[cfg(test)]
mod frozen;
