//! The quotas of the fake service, which forgets each one at once.

use api::{QuotaView, QuotasView};
use futures_util::future::BoxFuture;
use service::{QuotaService, ServiceError};

pub(super) struct FakeQuotas;

impl QuotaService for FakeQuotas {
    fn list(&self) -> BoxFuture<'_, Result<QuotasView, ServiceError>> {
        Box::pin(async { Ok(QuotasView::default()) })
    }

    fn set(&self, prefix: Vec<u8>, limit_bytes: u64) -> BoxFuture<'_, Result<QuotasView, ServiceError>> {
        let mut quota = QuotaView::default();
        quota.prefix = model::prefix_to_percent(&prefix);
        quota.limit_bytes = limit_bytes;
        quota.counted = true;
        let mut view = QuotasView::default();
        view.quotas.push(quota);
        Box::pin(async { Ok(view) })
    }

    fn remove(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), ServiceError>> {
        Box::pin(async { Err(ServiceError::NoSuchQuota) })
    }
}
