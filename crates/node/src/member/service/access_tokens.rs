//! Creates, lists, checks and revokes access tokens.

use std::time::Duration;

use command::test_timeouts::response_timeout;
use gossip::clock::ExpiryClockReading;
use model::{Entry, Hlc, HowMany, Key, Preconditions, Sibling, Tags};
use requests::operations::EntryEditor;
use requests::{WriteOp, WriteRejection};
use service::{
    AccessTokenRequest, Identity, NewAccessToken, ReadOptions, Rights, ServiceError, UnixMillis, WriteOptions,
};
use storage::{LIST_BYTES_MAX, ListingQuery, ListingRow};
use transport::access_token::{AccessToken, OPERATOR_NAME, key_prefix};

use super::MemberService;
use super::write::edit_and_replicate;
use crate::host::disk::disk_space::ROOM_BYTES_MIN;
use crate::replica::Replica;
use crate::replica::access_tokens::{
    StoredAccessToken, encode_prefixes, look_up, parse, storage_key, unexpired_tokens,
};
use crate::replica::errors::to_service_error;

/// The number of keys that are read from the store at a time when listing tokens.
const PAGE_ROWS: usize = 1_000;

/// How long a read or a write of a token waits for other members.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Verifies an access token and returns its rights. If several tokens share a name as siblings, each of them
/// is valid.
pub(crate) async fn authenticate(service: &MemberService, text: &str) -> Result<Identity, ServiceError> {
    let access_token = parse(text)?;
    let hash = access_token.hash();
    // The built-in admin token, named `operator`, is not stored. Each node derives it from the cluster
    // secret.
    if access_token.name == OPERATOR_NAME {
        let operator_hashes = service.node_state.operator_token_hashes();
        let rights = Rights { admin: true, ..Rights::default() };
        return match operator_hashes.contains(&hash) {
            true => Ok(Identity { name: access_token.name, rights }),
            false => Err(ServiceError::BadAccessToken {
                reason: "the access token was derived from a different cluster secret than this node's"
                    .into(),
            }),
        };
    }
    // Authenticate even if the node is not ready to serve data, because that is when operators most need
    // access. Reads and writes check readiness separately.
    let member = service.node_state.member().ok_or_else(|| service.not_ready_error())?;
    service.check_stored_tokens(&member)?;
    member.replica.blocking_limiter.run(|| look_up(&member.replica, access_token)).await
}

pub(crate) async fn authenticate_with_majority(
    service: &MemberService,
    text: &str,
) -> Result<Identity, ServiceError> {
    if let Some(key) = storage_key(&parse(text)?.name) {
        // An import of tokens is also part of a restore.
        fetch_from_majority(&service.for_recovery(), key).await?;
    }
    authenticate(service, text).await
}

/// Merges what a majority of the members has under a token's key into the local store.
pub(super) async fn fetch_from_majority(service: &MemberService, key: Key) -> Result<(), ServiceError> {
    let timeout = Some(response_timeout(QUORUM_TIMEOUT));
    service.get(key, ReadOptions { r: HowMany::Quorum, timeout, ..ReadOptions::default() }).await.map(drop)
}

/// Applies `edit`, which adds a secret to a token's key, and waits for a majority. Returns the view of that secret.
pub(super) async fn store_secret(
    service: &MemberService,
    name: &str,
    key: &Key,
    edit: impl Fn(Entry, &EntryEditor<'_>) -> Result<Entry, WriteRejection> + Sync,
) -> Result<Option<service::AccessToken>, ServiceError> {
    let timeout = Some(response_timeout(QUORUM_TIMEOUT));
    let store = async {
        let write =
            service.admit_write(&WriteOptions { timeout, ..WriteOptions::internal(HowMany::Quorum) })?;
        let replica = std::sync::Arc::clone(&write.host().member.replica);
        let (updated, copies) =
            edit_and_replicate(write, key, |entry, editor| Ok((Some(edit(entry, editor)?), ()))).await?;
        let now = replica.now_for_expiry();
        match copies.finish().await {
            // The secret will spread even if too few members have confirmed it, so the client needs it.
            Ok(_) | Err(ServiceError::TooFewCopies { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(latest(updated.entry.siblings().iter()).and_then(|sibling| to_view(name, sibling, now)))
    };
    service.abort_on_disk_hang(store).await
}

pub(super) fn latest<'a>(siblings: impl Iterator<Item = &'a Sibling>) -> Option<&'a Sibling> {
    siblings.max_by_key(|sibling| sibling.dot().hlc)
}

pub(crate) async fn list(service: &MemberService) -> Result<Vec<service::AccessToken>, ServiceError> {
    let replica = service.replica_for_read()?;
    let result = tokio::task::spawn_blocking(move || read_all_access_tokens(&replica)).await;
    result.map_err(|error| ServiceError::Internal { reason: error.to_string() })?
}

pub(crate) async fn create(
    service: &MemberService,
    request: AccessTokenRequest,
) -> Result<NewAccessToken, ServiceError> {
    let AccessTokenRequest { name, rights, ttl } = request;
    let exists_error = || ServiceError::AccessTokenExists { name: name.clone() };
    // The name of the built-in `operator` token always counts as taken.
    let key = storage_key(&name).filter(|_| name != OPERATOR_NAME).ok_or_else(exists_error)?;
    let access_token = AccessToken::random(&name);
    let stored_json = serde_json::to_vec(&StoredAccessToken::new(&access_token, &rights));
    let stored_json = stored_json.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
    check_room(service)?;
    let conditions = Preconditions { if_none_match: Some(Tags::Any), ..Preconditions::default() };
    let content_type = Some("application/json".to_owned());
    let put = WriteOp::Put { value: stored_json.into(), content_type, ttl, add_as_sibling: false };
    let write_result = store_secret(service, &name, &key, |entry, editor| {
        Ok(editor.write(editor.require(&conditions, entry)?, &put, None)?.0.unwrap_or_default())
    })
    .await;
    let view = write_result.map_err(|error| match error {
        ServiceError::ConditionFailed { .. } => exists_error(),
        error => error,
    })?;
    tracing::info!(target: "audit", token = %name, "an access token was created");
    with_secret(view, &access_token)
}

/// Fails if the disk has no room for a token. A token may use the space that is reserved for replication, because an
/// operator may need one to deal with a full disk.
pub(super) fn check_room(service: &MemberService) -> Result<(), ServiceError> {
    let has_room = service
        .node_state
        .member()
        .is_some_and(|member| member.replica.store.peer_budget() >= ROOM_BYTES_MIN);
    if has_room { Ok(()) } else { service.check_disk_space() }
}

/// Builds the response for a token that was just stored.
pub(super) fn with_secret(
    view: Option<service::AccessToken>,
    access_token: &AccessToken,
) -> Result<NewAccessToken, ServiceError> {
    let view = view.ok_or_else(|| ServiceError::Internal {
        reason: "the access token is missing after it was stored".into(),
    })?;
    Ok(NewAccessToken { view, token: access_token.encode() })
}

pub(crate) async fn revoke(service: &MemberService, name: &str) -> Result<bool, ServiceError> {
    let no_such_token_error = || ServiceError::NoSuchAccessToken { name: name.to_owned() };
    let key = storage_key(name).ok_or_else(no_such_token_error)?;
    let conditions = Preconditions { if_match: Some(Tags::Any), ..Preconditions::default() };
    let single_node_options = WriteOptions { conditions, ..WriteOptions::internal(HowMany::ONE) };
    // Use a quorum if enough members are reachable, so that the revocation survives the loss of any node. `w`
    // is the consistency level of the write.
    let quorum_options = WriteOptions {
        w: HowMany::Quorum,
        timeout: Some(response_timeout(QUORUM_TIMEOUT)),
        ..single_node_options.clone()
    };
    // A successful result says whether a quorum has the delete.
    let mut result = match service.write(&key, &quorum_options, WriteOp::Delete).await.map(|_| true) {
        Err(ServiceError::TooFewMembers { .. }) => {
            service.write(&key, &single_node_options, WriteOp::Delete).await.map(|_| false)
        }
        result => result,
    };
    // The delete does not cover the new secret of a rotation that this member has missed. A quorum read fetches that for a second
    // delete. It comes last, so that slow members cannot delay the first one.
    let read = fetch_from_majority(service, key.clone());
    let has_read_quorum = match result {
        Ok(_) => read.await.is_ok(),
        // This member may have missed the token, so only a quorum can tell that there is none.
        Err(ServiceError::ConditionFailed { .. }) => read.await.map(|()| true)?,
        Err(_) => false,
    };
    if has_read_quorum {
        let second = service.write(&key, &quorum_options, WriteOp::Delete).await.map(|_| true);
        if !matches!(second, Err(ServiceError::ConditionFailed { .. })) {
            result = second;
        }
    }
    let is_confirmed = match result {
        Ok(has_written_quorum) => has_written_quorum && has_read_quorum,
        // `TooFewCopies` means that the quorum did not confirm the delete. The delete is still stored
        // locally, and reaches the other members later.
        Err(ServiceError::TooFewCopies { .. }) => false,
        Err(ServiceError::ConditionFailed { .. }) => {
            let has_quorum = replicate_tombstone(service, &key, quorum_options).await?;
            if has_quorum && !service.unconfirmed_revocations.lock().contains(name) {
                return Err(no_such_token_error());
            }
            has_quorum
        }
        Err(error) => return Err(error),
    };
    match is_confirmed {
        true => service.unconfirmed_revocations.lock().remove(name),
        false => service.unconfirmed_revocations.lock().insert(name.to_owned()),
    };
    tracing::info!(target: "audit", token = %name, "an access token was revoked");
    Ok(is_confirmed)
}

/// Writes the tombstone of a token to a quorum, if there is one. A quorum read is not enough, because it repairs the other
/// members only after its response. Returns whether a quorum is known to be without the token.
async fn replicate_tombstone(
    service: &MemberService,
    key: &Key,
    quorum_options: WriteOptions,
) -> Result<bool, ServiceError> {
    let conditions = Preconditions { if_none_match: Some(Tags::Any), ..Preconditions::default() };
    let options = WriteOptions { conditions, ..quorum_options };
    match service.write(key, &options, WriteOp::Delete).await {
        Ok(_) => Ok(true),
        Err(ServiceError::TooFewCopies { .. } | ServiceError::ConditionFailed { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn read_all_access_tokens(replica: &Replica) -> Result<Vec<service::AccessToken>, ServiceError> {
    let now_for_expiry = replica.now_for_expiry();
    let now = Hlc::end_of_millisecond(now_for_expiry.now_ms);
    let mut query = ListingQuery {
        prefix: key_prefix(),
        include_entries: true,
        now,
        // List the internal keys instead of the user keys.
        list_reserved_keys: true,
        ..ListingQuery::default()
    };
    let mut access_tokens = Vec::new();
    loop {
        let page = replica
            .store
            .list(&query, PAGE_ROWS, LIST_BYTES_MAX)
            .map_err(|error| to_service_error(&error))?;
        for row in &page.rows {
            if let ListingRow::Key(key, Some(entry)) = row {
                let name = key.as_bytes().strip_prefix(key_prefix().as_slice()).unwrap_or_default();
                let name = String::from_utf8_lossy(name);
                access_tokens.extend(
                    unexpired_tokens(entry, now_for_expiry.now_ms)
                        .filter_map(|sibling| to_view(&name, sibling, now_for_expiry)),
                );
            }
        }
        let Some(next) = page.next else { return Ok(access_tokens) };
        query.start = Some(next.as_bytes().to_vec());
    }
}

/// Returns the description of a token that clients see, which omits the secret and its hash. Returns `None`
/// if the stored value is malformed.
fn to_view(
    name: &str,
    sibling: &Sibling,
    now_for_expiry: ExpiryClockReading,
) -> Option<service::AccessToken> {
    let (_, Rights { read, write, admin, follow, follow_scope, report }) =
        StoredAccessToken::decode(sibling)?;
    let mut token = api::AccessToken::new(name.to_owned());
    token.read = encode_prefixes(&read);
    token.write = encode_prefixes(&write);
    token.admin = admin;
    // `made` is the creation time.
    token.made = Some(UnixMillis(sibling.dot().hlc.millis()));
    token.expires = now_for_expiry.to_wall_ms(sibling.expiry()).map(UnixMillis);
    token.follow = follow;
    token.report = report;
    token.scope = follow_scope.as_ref().map(model::Scope::encoded_prefixes);
    Some(token)
}
