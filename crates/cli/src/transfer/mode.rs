//! The modes of an import, and what repeating a request does in each.

use client::{Error, ImportOptions};
use command::explain::is_retryable;

/// Determines how an import treats keys that have changed since the export.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ImportMode {
    /// Changes made since the export are preserved, unless the options ask to bring back deleted values.
    Merge(ImportOptions),
    /// Keys are reset to their state in the export.
    Restore { dry_run: bool },
    /// The entries are access tokens. Revoked ones return, but a newer token of the same name is preserved.
    Tokens { dry_run: bool },
}

impl ImportMode {
    pub(super) fn is_dry_run(self) -> bool {
        match self {
            Self::Merge(options) => options.dry_run,
            Self::Restore { dry_run } | Self::Tokens { dry_run } => dry_run,
        }
    }

    /// Returns whether a chunk may be sent again after `error`. If a restore request got no response, the
    /// node may have applied it. Repeating it would then overwrite any writes made in between.
    pub(super) fn can_retry(self, error: &Error) -> bool {
        let is_idempotent = self.is_dry_run() || !matches!(self, Self::Restore { .. });
        is_retryable(error) || (is_idempotent && matches!(error, Error::Unreachable { .. }))
    }
}

/// Returns a clause that tells the user what a second run does to the keys that were already imported.
pub(crate) fn rerun_note(is_restore: bool) -> &'static str {
    if is_restore {
        "a second run also overwrites any later writes to the restored keys"
    } else {
        "a second run does not write duplicates"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_retry_restore_request_that_was_already_sent() {
        let connection_error =
            |sent| Error::Unreachable { endpoint: "a".to_owned(), reason: "closed".to_owned(), sent };
        let restore = |dry_run| ImportMode::Restore { dry_run };
        assert!(!restore(false).can_retry(&connection_error(true)));
        assert!(
            restore(false).can_retry(&connection_error(false))
                && restore(true).can_retry(&connection_error(true))
        );
        assert!(ImportMode::Merge(ImportOptions::default()).can_retry(&connection_error(true)));
    }

    #[test]
    fn retries_request_whose_body_did_not_arrive() {
        let problem = |status: u16| {
            let document = serde_json::json!({"type": "", "title": "", "status": status, "detail": ""});
            Error::Problem(serde_json::from_value(document).unwrap())
        };
        let restore = ImportMode::Restore { dry_run: false };
        assert!(restore.can_retry(&problem(408)) && !restore.can_retry(&problem(400)));
    }
}
