//! Converts the errors of the store and of operations to those that clients receive.

use requests::coordinator::{COMPONENTS_MAX, WriteLimitError};
use requests::operations::OperationError;
use service::ServiceError;
use storage::StoreError;

pub(crate) fn to_service_error(error: &StoreError) -> ServiceError {
    match error {
        StoreError::Stopped(reason) => ServiceError::WritesStopped { reason: reason.to_string() },
        StoreError::Closed => ServiceError::NotReady { reason: error.to_string() },
        StoreError::Corrupt { .. } | StoreError::Engine(_) => {
            ServiceError::WritesStopped { reason: error.to_string() }
        }
        _ => ServiceError::Internal { reason: error.to_string() },
    }
}

pub fn write_limit_error(limit_error: WriteLimitError) -> ServiceError {
    match limit_error {
        WriteLimitError::ValueTooLarge { max, .. } => ServiceError::ValueTooLarge { limit_bytes: max },
        WriteLimitError::TooLargeToDecide => {
            ServiceError::TooLargeToDecide { limit_bytes: gossip::decisions::PROPOSAL_BYTES_MAX }
        }
        WriteLimitError::InvalidTtl { .. } => ServiceError::BadTtl { reason: limit_error.to_string() },
        WriteLimitError::TooManySiblings { max, .. } => ServiceError::TooManySiblings { limit: max },
        WriteLimitError::ShortensUnreadSibling => ServiceError::ShortensUnreadSibling,
        WriteLimitError::TooManyComponents => ServiceError::TooManyComponents { limit: COMPONENTS_MAX },
        WriteLimitError::ContextTooLarge { max, .. } => ServiceError::ContextTooLarge { limit: max },
        WriteLimitError::QuotaExceeded { prefix, usage_bytes, limit_bytes } => ServiceError::QuotaExceeded {
            prefix: model::prefix_to_percent(&prefix),
            usage_bytes,
            limit_bytes,
        },
        WriteLimitError::TooMuchGarbage {
            prefix,
            usage_bytes,
            limit_bytes,
            garbage_bytes,
            garbage_limit_bytes,
        } => {
            let prefix = model::prefix_to_percent(&prefix);
            ServiceError::TooMuchGarbage {
                prefix,
                usage_bytes,
                limit_bytes,
                garbage_bytes,
                garbage_limit_bytes,
            }
        }
        WriteLimitError::QuotaUncounted => ServiceError::NotReady { reason: limit_error.to_string() },
        // Front ends reject overlong content types before they call the service.
        WriteLimitError::ContentTypeTooLong => ServiceError::Internal { reason: limit_error.to_string() },
    }
}

pub fn operation_error(error: OperationError) -> ServiceError {
    match error {
        OperationError::WrongType { found } => ServiceError::WrongType { found },
        OperationError::NotAnInteger => ServiceError::NotAnInteger,
        OperationError::Overflow => ServiceError::CounterOverflow,
        OperationError::LimitExceeded(error) => write_limit_error(error),
        OperationError::NeedsReservation(_) => ServiceError::Internal { reason: error.to_string() },
    }
}
