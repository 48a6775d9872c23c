//! Evaluates `Mangrove-Unless-Prefix`, with which the request for a lock yields to the lock's queue without a further round trip.

use api::{KeyRange, Show};
use axum::http::HeaderValue;
use service::{Access, ListRequest, Permission, Service, ServiceHandle};

use crate::problem::{Problem, ProblemKind};
use crate::request::target::key_from_path;

/// Fails if this member's copy has a key with the prefix. A follower leaves that to the member to which it forwards the write.
pub(super) async fn check<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    header: &HeaderValue,
) -> Result<(), Problem> {
    let prefix = key_from_path(&String::from_utf8_lossy(header.as_bytes())).map_err(|_| {
        let detail = "Mangrove-Unless-Prefix must be a percent-encoded prefix of 1 to 1,024 bytes.";
        Problem::new(ProblemKind::BadParameter, detail)
    })?;
    access.check_prefix(Permission::Read, prefix.as_bytes())?;
    if service.forwarder().is_some() {
        return Ok(());
    }
    let mut start = None;
    loop {
        let range = KeyRange { prefix: prefix.as_bytes().to_vec(), start, end: None };
        let request =
            ListRequest { range, reverse: false, delimiter: Vec::new(), show: Show::Keys, limit: 1 };
        let page = service.list(access, request).await?;
        if !page.rows.is_empty() {
            let detail = "A key has the prefix in Mangrove-Unless-Prefix, so nothing was stored.";
            return Err(Problem::new(ProblemKind::ConditionFailed, detail));
        }
        let Some(next) = page.next_page_key else { return Ok(()) };
        start = Some(next.as_bytes().to_vec());
    }
}
