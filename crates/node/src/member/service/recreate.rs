//! Brings back values that may be locks, for imports, undos and recoveries. See [`requests::locks`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::{FutureExt, StreamExt, stream};
use model::{Entry, HowMany, Key};
use requests::WriteRejection;
use requests::decided::DecidedEdit;
use requests::import::ImportOptions;
use requests::operations::EntryEditor;
use service::{Author, ServiceError, WriteOptions};

use super::MemberService;
use super::decision::Decided;
use super::edit::rejection_error;
use super::write::edit_and_replicate;

/// Concurrent writes share their rounds and their syncs.
const CONCURRENT_WRITES_MAX: usize = 256;
/// All attempts together must fit into the 30 seconds for which a client waits.
const ATTEMPTS_MAX: usize = 3;

/// An earlier entry that may return only if its key is absent.
pub(super) struct Recreation<T> {
    pub key: Key,
    pub earlier: Arc<Entry>,
    /// What the caller needs to report the result.
    pub label: T,
}

fn lacks_majority<T>(result: &Result<T, ServiceError>) -> bool {
    matches!(result, Err(ServiceError::Undecided | ServiceError::OutcomeUnknown))
}

impl MemberService {
    /// Imports each entry if a majority decides that its key is absent. Returns for each whether its key now has the value, or
    /// why that has failed.
    pub(super) async fn create_if_absent<T: Send + Sync>(
        &self,
        recreations: Vec<Recreation<T>>,
        import: ImportOptions,
        author: &Author,
    ) -> Vec<(Recreation<T>, Result<bool, String>)> {
        let options = &WriteOptions { author: author.clone(), w: HowMany::Quorum, ..WriteOptions::default() };
        // Without a majority, the timeouts of the remaining writes would add up.
        let has_given_up = &AtomicBool::new(false);
        let create = |recreation: Recreation<T>| async move {
            let mut result = Err(ServiceError::Undecided);
            let mut may_be_stored = false;
            for _ in 0..ATTEMPTS_MAX {
                if !lacks_majority(&result) || has_given_up.load(Ordering::Relaxed) {
                    break;
                }
                result = self.create_one(&recreation.key, &recreation.earlier, import, options).boxed().await;
                may_be_stored |= result == Err(ServiceError::OutcomeUnknown);
            }
            has_given_up.fetch_or(lacks_majority(&result), Ordering::Relaxed);
            let result = match result {
                Err(_) if may_be_stored => Err(ServiceError::OutcomeUnknown),
                result => result,
            };
            let explain =
                |error| format!("a possible lock needs a decision unless it is overwritten, but {error}");
            (recreation, result.map_err(explain))
        };
        stream::iter(recreations).map(create).buffer_unordered(CONCURRENT_WRITES_MAX).collect().boxed().await
    }

    async fn create_one(
        &self,
        key: &Key,
        earlier: &Arc<Entry>,
        import: ImportOptions,
        options: &WriteOptions,
    ) -> Result<bool, ServiceError> {
        if self.needs_votes(options) {
            let edit = DecidedEdit::ImportIfAbsent(Arc::clone(earlier), import);
            let pending = self.start_decision(key, options, |_| Ok(edit)).await?;
            if let Some(Decided { host, result, .. }) = self.finish_decision(pending).await? {
                return match result.effect {
                    // An earlier attempt may have written the value.
                    Ok(_) | Err(WriteRejection::ConditionFailed(_)) => {
                        let values = host.member.replica.visibility().values(&result.after);
                        let mut siblings = values.iter().filter_map(|value| result.after.sibling(value.dot));
                        Ok(siblings
                            .any(|new| earlier.siblings().iter().any(|old| old.has_same_contents(new))))
                    }
                    Err(rejection) => Err(rejection_error(&host.member, key, rejection)),
                };
            }
        }
        let write = self.admit_write(options)?.read(vec![key]).await?;
        let edit =
            |stored, editor: &EntryEditor<'_>| Ok((editor.import_if_absent(stored, earlier, import)?, ()));
        match edit_and_replicate(write, key, edit).await {
            Ok((updated, copies)) => copies.finish().await.map(|_| updated.changed),
            Err(ServiceError::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
