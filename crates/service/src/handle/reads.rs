//! Enforces the permissions of a group of reads.

use model::{Key, Operation, Outcome};

use super::ServiceHandle;
use crate::{Access, ReadGroup, Service, ServiceError};

/// A front end's only way to use a [`ReadGroup`].
pub struct ReadGroupHandle(Box<dyn ReadGroup>);

impl<S: Service> ServiceHandle<S> {
    pub fn begin_reads(&self) -> Option<ReadGroupHandle> {
        self.service.begin_reads().map(ReadGroupHandle)
    }
}

impl ReadGroupHandle {
    /// Like [`ReadGroup::try_read`], but also returns `None` for a write, and if the client lacks the permission.
    pub fn try_read(
        &mut self,
        access: &Access,
        key: &Key,
        operation: &Operation,
    ) -> Option<Result<Outcome, ServiceError>> {
        if operation.is_write() || access.check_operation(key, operation).is_err() {
            return None;
        }
        Some(self.0.try_read(key, operation)?.map_err(|error| access.redact_error(error)))
    }
}
