//! When an import asks a node again, and for how long.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, Error, ImportOptions, Imported};
use command::why::{explained, explained_write, not_now};

use super::super::error::CliError;

/// Waits between attempts: longer than a node takes to start, for most data.
const WAITS_MS: [u64; 8] = [100, 300, 1_000, 2_000, 4_000, 7_000, 7_000, 7_000];

/// What an import does about what has changed since the export.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Way {
    /// It leaves that alone, as far as these say.
    Import(ImportOptions),
    /// Keys become what they were.
    Restore { dry_run: bool },
}

impl Way {
    pub(crate) fn is_dry(self) -> bool {
        match self {
            Self::Import(options) => options.dry_run,
            Self::Restore { dry_run } => dry_run,
        }
    }

    /// Whether a part may be sent again after this. One of a restore that was sent may be done: repeated, it would replace what
    /// was written since.
    fn may_repeat(self, error: &Error) -> bool {
        let harmless = self.is_dry() || matches!(self, Self::Import(_));
        not_now(error) || (harmless && matches!(error, Error::Unreachable { .. }))
    }
}

/// Fails where no node answers, also after some seconds in which one may start. To be asked before anything that waits longer:
/// that is for a node that goes away meanwhile.
pub(super) async fn answers(client: &Client) -> Result<(), CliError> {
    for wait in [200, 400, 800, 1_600].map(Duration::from_millis) {
        match client.healthy().await {
            Err(Error::Unreachable { sent: false, .. }) => tokio::time::sleep(wait).await,
            // What else may be wrong the first request says.
            _ => return Ok(()),
        }
    }
    match client.healthy().await {
        Err(error @ Error::Unreachable { sent: false, .. }) => Err(explained(error)),
        _ => Ok(()),
    }
}

/// Takes back a part of an export. Tried again for half a minute where the node does not answer, as far as that does no harm.
pub(super) async fn import_part(client: &Client, part: Bytes, way: Way) -> Result<Imported, CliError> {
    for wait in WAITS_MS {
        match take_back(client, part.clone(), way).await {
            Ok(imported) => return Ok(imported),
            Err(error) if way.may_repeat(&error) => {
                tokio::time::sleep(Duration::from_millis(wait)).await;
            }
            Err(error) => return Err(explained_write(error)),
        }
    }
    take_back(client, part, way).await.map_err(explained_write)
}

async fn take_back(client: &Client, part: Bytes, way: Way) -> Result<Imported, Error> {
    match way {
        Way::Import(options) => client.import(part, options).await,
        Way::Restore { dry_run } => client.restore(part, dry_run).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_was_sent_is_not_repeated() {
        let lost = |sent| Error::Unreachable { endpoint: "a".to_owned(), reason: "closed".to_owned(), sent };
        let restore = |dry_run| Way::Restore { dry_run };
        assert!(!restore(false).may_repeat(&lost(true)));
        assert!(restore(false).may_repeat(&lost(false)) && restore(true).may_repeat(&lost(true)));
        assert!(Way::Import(ImportOptions::default()).may_repeat(&lost(true)));
    }
}
