//! Requests and responses of *transactions*, which read and write any number of keys in one step of this node.

use std::collections::BTreeSet;

use model::{Dot, Key, Operation, Outcome};

use crate::{Access, AccessError, Acknowledgement, Author, Permission, ServiceError};

/// One part of a transaction.
#[derive(Debug, Clone)]
pub enum Step {
    Apply(Key, Operation),
    /// Moves a value with its TTL. The outcome's number is 1 if `from` had a value.
    Rename {
        from: Key,
        to: Key,
    },
}

impl Step {
    pub fn is_write(&self) -> bool {
        match self {
            Self::Apply(_, operation) => operation.is_write(),
            Self::Rename { .. } => true,
        }
    }

    /// Returns the keys that the step reads or writes.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let (first, second) = match self {
            Self::Apply(key, _) => (key, None),
            Self::Rename { from, to } => (from, Some(to)),
        };
        std::iter::once(first).chain(second)
    }

    pub fn check_access(&self, access: &Access) -> Result<(), AccessError> {
        match self {
            Self::Apply(key, operation) => access.check_operation(key, operation),
            Self::Rename { from, to } => {
                access.check_key(Permission::Read, from)?;
                access.check_key(Permission::Write, from)?;
                access.check_key(Permission::Write, to)
            }
        }
    }
}

/// Steps that run in order, and between which no other write takes effect.
#[derive(Debug, Clone)]
pub struct TransactionRequest<'a> {
    pub author: Author,
    pub w: model::HowMany,
    /// The time that a majority has for each decision.
    pub decision_timeout: std::time::Duration,
    pub steps: &'a [Step],
}

impl<'a> TransactionRequest<'a> {
    pub fn is_write(&self) -> bool {
        self.steps.iter().any(Step::is_write)
    }

    pub fn keys(&self) -> BTreeSet<&'a Key> {
        self.steps.iter().flat_map(Step::keys).collect()
    }
}

/// Receives the result of each step before anything is stored, so that a front end can decline a transaction whose
/// response it could not send. The node may call it under the store's write lock, so it must not block.
pub trait OutcomeCollector: Send {
    /// Takes the result of the next step. An error means that the step did not suit its key's value, which does not stop
    /// the later steps. Returns false to decline the transaction.
    fn collect(&mut self, result: Result<Outcome, ServiceError>) -> bool;

    /// Forgets the results, because the transaction starts again.
    fn restart(&mut self);
}

/// A transaction that has been applied locally. Like a [`crate::PendingUpdate`], it must not be reported to the client
/// before the acknowledgement has completed.
#[derive(Default)]
pub struct PendingTransaction {
    /// The written keys, each with the ID that [`crate::KeyState::dot`] describes.
    pub writes: Vec<(Key, Dot)>,
    pub acknowledgement: Option<Acknowledgement>,
}

/// The reason why a transaction has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionError {
    /// It needs too much memory, or would keep other writes waiting for too long. Nothing was stored.
    TooLarge,
    /// The [`OutcomeCollector`] has declined it. Nothing was stored.
    Declined,
    /// Nothing was stored, unless the error says otherwise.
    Service(ServiceError),
}

impl From<ServiceError> for TransactionError {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}
