//! Enforces the permissions of a transaction.

use super::{ServiceHandle, redact_acknowledgement};
use crate::{
    Access, OutcomeCollector, PendingTransaction, Service, ServiceError, Step, TransactionError,
    TransactionRequest,
};

impl<S: Service> ServiceHandle<S> {
    /// Rejects the whole transaction if the client lacks permission for any of its steps.
    pub async fn start_transaction(
        &self,
        access: &Access,
        w: model::HowMany,
        decision_timeout: std::time::Duration,
        steps: &[Step],
        collector: &mut dyn OutcomeCollector,
    ) -> Result<PendingTransaction, TransactionError> {
        steps.iter().try_for_each(|step| step.check_access(access)).map_err(ServiceError::from)?;
        let request = TransactionRequest { author: access.author(), w, decision_timeout, steps };
        match self.service.start_transaction(request, collector).await {
            Ok(mut pending) => {
                redact_acknowledgement(&mut pending.acknowledgement, access);
                Ok(pending)
            }
            Err(TransactionError::Service(error)) => Err(access.redact_error(error).into()),
            Err(error) => Err(error),
        }
    }
}
