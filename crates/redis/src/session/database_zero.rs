//! Applies the prefix of database 0, which a follower learns from its cluster, and refuses that database until then.

use bytes::Bytes;
use service::{Readiness, Service, ServiceError};
use tokio::sync::watch;
use tokio::time::timeout;

use super::Session;
use crate::commands::{CommandSpec, Flag};
use crate::error::CommandError;
use crate::notifications::may_cover_database_zero;

const UNKNOWN_PREFIX: &str = "this follower has not learned the prefix of database 0 from a seed yet; check that it \
    reaches /v1/cluster of a seed that has this version, or start it with --redis-db0-prefix";

/// What a session knows about the prefix of database 0.
pub(super) struct ZeroPrefix {
    updates: watch::Receiver<Option<String>>,
    pub is_known: bool,
    /// Whether a command of the current pipeline has waited for the prefix.
    has_waited: bool,
}

impl ZeroPrefix {
    pub fn new(updates: watch::Receiver<Option<String>>) -> Self {
        Self { updates, is_known: false, has_waited: false }
    }
}

impl<S: Service> Session<S> {
    /// Adopts the current prefix. Call this before each pipeline.
    pub(super) fn update_zero_prefix(&mut self) {
        let ZeroPrefix { updates, is_known, has_waited } = &mut self.zero_prefix;
        *has_waited = false;
        if *is_known && !updates.has_changed().unwrap_or(false) {
            return;
        }
        let prefix = updates.borrow_and_update();
        *is_known = prefix.is_some();
        if let Some(prefix) = prefix.as_deref() {
            self.database = self.database.with_zero_prefix(prefix);
            if let Some(transaction) = &mut self.transaction {
                transaction.database = transaction.database.with_zero_prefix(prefix);
            }
        }
    }

    /// Returns whether a command uses database 0 although its prefix is unknown.
    pub(super) fn lacks_zero_prefix(&self, spec: &CommandSpec, arguments: &[Bytes]) -> bool {
        if self.zero_prefix.is_known {
            return false;
        }
        let selected = self.transaction.as_ref().map_or(&self.database, |transaction| &transaction.database);
        match spec.name {
            "flushall" => true,
            "subscribe" | "psubscribe" => {
                arguments.iter().skip(1).any(|name| may_cover_database_zero(name, selected))
            }
            name => {
                selected.number() == 0
                    && (name == "watch" || spec.has(Flag::ReadOnly) || spec.has(Flag::Write))
            }
        }
    }

    /// Waits briefly, because a follower can become ready just before it has the prefix.
    pub(super) async fn wait_for_zero_prefix(&mut self) -> Result<(), CommandError> {
        let access = self.access.as_ref().map_err(Clone::clone)?;
        if let Readiness::NotReady(reason) = self.server.service.readiness(access) {
            return Err(ServiceError::NotReady { reason }.into());
        }
        if !self.zero_prefix.has_waited {
            let learned = self.zero_prefix.updates.wait_for(Option::is_some);
            let _ = timeout(self.server.options.decision_timeout.get() / 4, learned).await;
            self.update_zero_prefix();
            self.zero_prefix.has_waited = true;
        }
        match self.zero_prefix.is_known {
            true => Ok(()),
            false => Err(ServiceError::NotReady { reason: UNKNOWN_PREFIX.into() }.into()),
        }
    }
}
