//! Gives an access token a new secret, while its previous secrets stay valid for an *overlap*.
//!
//! One update of the token's key shortens the TTLs of the previous secrets, and adds the new one as the latest sibling.
//! Members and followers accept each unexpired sibling. The previous
//! secrets are not written again, because that would undo a concurrent revocation.

use std::time::Duration;

use bytes::Bytes;
use model::{Entry, Hlc, Sibling};
use requests::operations::EntryEditor;
use requests::{WriteOp, WriteRejection};
use service::{NewAccessToken, ServiceError};
use transport::access_token::AccessToken;

use super::MemberService;
use super::access_tokens::{check_room, fetch_from_majority, latest, store_secret, with_secret};
use crate::replica::access_tokens::{StoredAccessToken, storage_key, unexpired_tokens};

pub(crate) async fn rotate(
    service: &MemberService,
    name: &str,
    overlap: Duration,
    ttl: Option<Duration>,
) -> Result<NewAccessToken, ServiceError> {
    let no_such_token_error = || ServiceError::NoSuchAccessToken { name: name.to_owned() };
    let key = storage_key(name).ok_or_else(no_such_token_error)?;
    check_room(service)?;
    // A token that a majority has revoked must get no new secret. The quorum read fetches such a revocation first.
    fetch_from_majority(service, key.clone()).await?;
    let access_token = AccessToken::random(name);
    let result = store_secret(service, name, &key, |entry, editor| {
        replace_secrets(entry, editor, &access_token, overlap, ttl)
    });
    let view = result.await.map_err(|error| match error {
        ServiceError::ConditionFailed { .. } => no_such_token_error(),
        error => error,
    })?;
    tracing::info!(target: "audit", token = %name, ?overlap, "an access token was rotated");
    with_secret(view, &access_token)
}

fn replace_secrets(
    mut entry: Entry,
    editor: &EntryEditor<'_>,
    access_token: &AccessToken,
    overlap: Duration,
    ttl: Option<Duration>,
) -> Result<Entry, WriteRejection> {
    let Some((value, ttl)) = plan_new_secret(&entry, editor.now_ms, access_token, ttl) else {
        return Err(WriteRejection::ConditionFailed(entry));
    };
    // No previous secret outlives the new one, or the next rotation would take it for the current one.
    let overlap = overlap.min(ttl.unwrap_or(Duration::MAX));
    let has_overlap = overlap.as_millis() > 0;
    if has_overlap {
        entry.remove_siblings(|sibling| {
            sibling.expiry().is_expired_at(Hlc::end_of_millisecond(editor.now_ms))
        });
        editor.limit_ttls(&mut entry, overlap)?;
    }
    let content_type = Some("application/json".to_owned());
    let put = WriteOp::Put { value, content_type, ttl, add_as_sibling: has_overlap };
    Ok(editor.write(entry, &put, None)?.0.unwrap_or_default())
}

/// Returns the stored value and the TTL of the new secret, or `None` if the entry has no valid token.
fn plan_new_secret(
    entry: &Entry,
    now_ms: u64,
    access_token: &AccessToken,
    ttl: Option<Duration>,
) -> Option<(Bytes, Option<Duration>)> {
    let current = latest(unexpired_tokens(entry, now_ms))?;
    let (_, rights) = StoredAccessToken::decode(current)?;
    let value = serde_json::to_vec(&StoredAccessToken::new(access_token, &rights)).ok()?;
    // A fast clock may have put the creation time in the future.
    let ttl = ttl.or_else(|| time_until_expiry(current, current.dot().hlc.millis().min(now_ms)));
    Some((value.into(), ttl))
}

fn time_until_expiry(sibling: &Sibling, from_ms: u64) -> Option<Duration> {
    Some(Duration::from_millis(sibling.expiry().time()?.millis().saturating_sub(from_ms)))
}
