//! Sets, lists and removes quotas.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::QuotasView;
use futures_util::future::BoxFuture;
use model::{Key, Preconditions, Tags, prefix_to_percent};
use requests::WriteOp;
use requests::quotas::{Quota, encode_limit, quota_key};
use service::{QUOTAS_MAX, QuotaService, ServiceError, WriteOptions};

use super::MemberService;
use super::access_tokens::check_room;
use crate::member::state::ActiveMember;

/// How long a request waits for the recount of a new quota.
const RECOUNT_TIMEOUT: Duration = Duration::from_secs(3);

impl QuotaService for MemberService {
    fn list(&self) -> BoxFuture<'_, Result<QuotasView, ServiceError>> {
        Box::pin(
            self.abort_on_disk_hang(async { Ok(self.member_with_current_quotas().await?.quotas_view()) }),
        )
    }

    fn set(&self, prefix: Vec<u8>, limit_bytes: u64) -> BoxFuture<'_, Result<QuotasView, ServiceError>> {
        Box::pin(self.abort_on_disk_hang(self.set_quota(prefix, limit_bytes)))
    }

    fn remove(&self, prefix: Vec<u8>) -> BoxFuture<'_, Result<(), ServiceError>> {
        Box::pin(self.remove_quota(prefix))
    }
}

impl MemberService {
    async fn member_with_current_quotas(&self) -> Result<Arc<ActiveMember>, ServiceError> {
        let member = self.member_for_read()?;
        if member.quotas.has_work() {
            if let Some(reason) = self.node_state.watchdog.hang_reason() {
                return Err(ServiceError::NotReady { reason });
            }
            Arc::clone(&member).step_quotas().await?;
        }
        Ok(member)
    }

    async fn set_quota(&self, prefix: Vec<u8>, limit_bytes: u64) -> Result<QuotasView, ServiceError> {
        let table = self.member_with_current_quotas().await?.quotas.last_loaded();
        if table.get(&prefix).is_none() && table.iter().len() >= QUOTAS_MAX {
            return Err(ServiceError::TooManyQuotas);
        }
        check_room(self)?;
        let value = encode_limit(limit_bytes);
        let put = WriteOp::Put { value, content_type: None, ttl: None, add_as_sibling: false };
        self.write(&storage_key(&prefix)?, &WriteOptions::default(), put).await?;
        let encoded_prefix = prefix_to_percent(&prefix);
        tracing::info!(target: "audit", prefix = %encoded_prefix, limit_bytes, "a quota was set");
        let started_at = Instant::now();
        loop {
            let member = self.member_with_current_quotas().await?;
            let is_counted = member.quotas.last_loaded().get(&prefix).is_none_or(Quota::is_counted);
            if is_counted || started_at.elapsed() >= RECOUNT_TIMEOUT {
                let mut view = member.quotas_view();
                view.quotas.retain(|quota| quota.prefix == encoded_prefix);
                return Ok(view);
            }
        }
    }

    async fn remove_quota(&self, prefix: Vec<u8>) -> Result<(), ServiceError> {
        let conditions = Preconditions { if_match: Some(Tags::Any), ..Preconditions::default() };
        let options = WriteOptions { conditions, checks_locally: true, ..WriteOptions::default() };
        match self.write(&storage_key(&prefix)?, &options, WriteOp::Delete).await {
            Err(ServiceError::ConditionFailed { .. }) => return Err(ServiceError::NoSuchQuota),
            result => result?,
        };
        tracing::info!(target: "audit", prefix = %prefix_to_percent(&prefix), "a quota was removed");
        Ok(())
    }
}

/// Front ends reject overlong prefixes before they call the service.
fn storage_key(prefix: &[u8]) -> Result<Key, ServiceError> {
    quota_key(prefix).map_err(|error| ServiceError::Internal { reason: error.to_string() })
}
