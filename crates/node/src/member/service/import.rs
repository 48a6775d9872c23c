//! Imports exported entries.

use std::sync::Arc;

use api::{Changed, DRY_RUN_CHANGES_MAX, Imported, Refused, Skipped};
use model::{Entry, ExportEntry, Key, Kind, Sibling};
use requests::WriteCoordinator;
use requests::coordinator::WriteLimitError;
use requests::import::{ImportOptions, ImportStatus, ImportedEntry, import_entry};
use requests::locks::{LockPolicy, LockVerdict};
use requests::operations::{EntryEditor, OperationError};
use service::{Author, ImportRequest, ServiceError};
use storage::{Seq, StoreError};

use super::MemberService;
use super::recreate::Recreation;
use super::write_host::Write;
use crate::replica::export::CHUNK_BYTES;
use crate::replica::tree::entry_hash;

/// The number of entries that an import loads before it yields, unless they reach `CHUNK_BYTES` first.
const IMPORT_CHUNK_ROWS: usize = 512;

/// Imports exported entries as a bulk load, not atomically. Returns once the writes meet the node's durability
/// setting.
pub(super) async fn import(
    service: &MemberService,
    write: Write,
    request: ImportRequest,
) -> Result<Imported, ServiceError> {
    let is_same_cluster = request.header.cluster == write.host().member.replica.cluster;
    let mut importer = Importer {
        write,
        options: ImportOptions {
            is_same_cluster,
            undelete: request.undelete || request.restore,
            restore: request.restore,
            dry_run: request.dry_run,
        },
        policy: LockPolicy {
            overwrites_possible_locks: request.overwrites_possible_locks,
            is_from_other_cluster: !is_same_cluster,
        },
        report: Imported::default(),
        last_seq: Seq(0),
        conditional: Vec::new(),
    };
    let mut entries = request.entries.into_iter().peekable();
    while entries.peek().is_some() {
        let chunk = importer.verify_chunk(&mut entries);
        if let Err(error) = importer.import_chunk(chunk).await {
            return Err(importer.partial_import_error(error));
        }
        // An import can have thousands of entries, and must not starve other tasks.
        tokio::task::yield_now().await;
    }
    // A bulk load does not schedule its flush.
    drop(importer.write.host().member.replica.flusher.wait_durable(importer.last_seq));
    importer.write.depend_on(importer.last_seq);
    if let Err(error) = importer.write.flush().await {
        return Err(importer.partial_import_error(error));
    }
    importer.create_conditionally(service, &request.author).await;
    Ok(importer.report)
}

type EntryResult = Result<EntryOutcome, OperationError>;

/// What an import did with one exported entry.
struct EntryOutcome {
    /// The status of each exported sibling.
    statuses: Vec<ImportStatus>,
    is_changed: bool,
    verdict: LockVerdict,
}

struct Importer {
    write: Write,
    options: ImportOptions,
    policy: LockPolicy,
    report: Imported,
    /// The sequence number of the import's latest store write.
    last_seq: Seq,
    /// The entries that need a decision, each with the statuses of its siblings.
    conditional: Vec<Recreation<Vec<ImportStatus>>>,
}

impl Importer {
    /// Takes the next chunk of entries, and reports those that are invalid.
    fn verify_chunk(&mut self, entries: impl Iterator<Item = ExportEntry>) -> Vec<(Key, Entry)> {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        for exported in entries.take(IMPORT_CHUNK_ROWS) {
            bytes += exported.entry.estimated_size();
            match self.verify(&exported) {
                Ok(()) => chunk.push((exported.key, exported.entry)),
                Err(reason) => self.reject(&exported.key, reason.to_owned()),
            }
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        chunk
    }

    fn verify(&self, ExportEntry { key, entry, hash }: &ExportEntry) -> Result<(), &'static str> {
        // If the export comes from this cluster, the import adds the entry's original dots (write IDs) to the
        // key's causal context, which marks those writes as seen. A forged dot could thus make an unrelated
        // write count as replaced, so the entry's keyed hash is verified first.
        let digest_key = &self.write.host().member.replica.digest_key;
        if self.options.is_same_cluster && entry_hash(entry.digest(key, digest_key), &digest_key.0) != *hash {
            return Err("the entry claims to come from this cluster, but its hash is not valid");
        }
        // Content types are returned in a header, so they must pass the same check as in a PUT.
        let is_printable = |content_type: &str| content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        match entry.siblings().iter().filter_map(Sibling::content_type).all(is_printable) {
            true => Ok(()),
            false => Err("a content type is not printable ASCII"),
        }
    }

    async fn import_chunk(&mut self, mut chunk: Vec<(Key, Entry)>) -> Result<(), ServiceError> {
        let member = &Arc::clone(&self.write.host().member);
        while !chunk.is_empty() {
            let load = self.write.change(|coordinator| {
                let (outcomes, result) = self.load(coordinator, &chunk);
                let mut attempted = outcomes.iter().flatten();
                match (attempted.next(), attempted.next(), &result) {
                    (Some(Err(OperationError::NeedsReservation(required))), None, Ok(_)) => Err(*required),
                    _ => Ok((outcomes, result)),
                }
            });
            let (outcomes, result) = load.await?;
            let mut retries = Vec::new();
            for ((key, exported), outcome) in chunk.into_iter().zip(outcomes) {
                match outcome {
                    Some(Ok(outcome)) => self.record(key, exported, outcome),
                    Some(Err(OperationError::NeedsReservation(_))) | None => retries.push((key, exported)),
                    Some(Err(error)) => self.reject(&key, error.to_string()),
                }
            }
            self.last_seq = result.map_err(|error| member.handle_write_error(&error))?;
            chunk = retries;
        }
        Ok(())
    }

    fn record(
        &mut self,
        key: Key,
        exported: Entry,
        EntryOutcome { statuses, is_changed, verdict }: EntryOutcome,
    ) {
        match verdict {
            LockVerdict::Skip { is_own } => self.skip_lock(&key, &statuses, is_own),
            LockVerdict::Unchanged => self.report.there += statuses.len() as u64,
            LockVerdict::CreateIfAbsent if !self.options.dry_run => {
                self.conditional.push(Recreation { key, earlier: Arc::new(exported), label: statuses });
            }
            LockVerdict::CreateIfAbsent | LockVerdict::Write => {
                statuses.iter().for_each(|status| self.count_sibling(*status));
                self.record_dry_run_change(&key, &statuses);
                self.record_foreign_skip(&key, &statuses);
                if is_changed {
                    self.write.record_loaded_key(key);
                }
            }
        }
    }

    async fn create_conditionally(&mut self, service: &MemberService, author: &Author) {
        let conditional = std::mem::take(&mut self.conditional);
        for (Recreation { key, label: statuses, .. }, result) in
            service.create_if_absent(conditional, self.options, author).await
        {
            match result {
                Ok(true) => statuses.into_iter().for_each(|status| self.count_sibling(status)),
                Ok(false) => self.skip_lock(&key, &statuses, /* is_own */ false),
                Err(reason) => self.reject(&key, reason),
            }
        }
    }

    fn skip_lock(&mut self, key: &Key, statuses: &[ImportStatus], is_own: bool) {
        self.report.locked += statuses.len() as u64;
        self.report
            .skipped
            .push(Skipped::new(key, if is_own { Skipped::LOCKED } else { Skipped::POSSIBLE_LOCK }));
    }

    /// Names a key that a migration leaves out. In the export's own cluster, such keys are expected.
    fn record_foreign_skip(&mut self, key: &Key, statuses: &[ImportStatus]) {
        let is_skipped = |status| statuses.contains(&status) && !self.options.should_import(status);
        if self.options.is_same_cluster {
            return;
        }
        if is_skipped(ImportStatus::Superseded) {
            self.report.skipped.push(Skipped::new(key, Skipped::NEWER));
        } else if is_skipped(ImportStatus::Deleted) {
            self.report.skipped.push(Skipped::new(key, Skipped::DELETED));
        }
    }

    /// Loads a chunk, and returns each entry's outcome and the sequence number that covers them. The load skips all
    /// entries after the first that needs a clock reservation, so that writes to the same key keep their order.
    fn load(
        &self,
        coordinator: &WriteCoordinator<'_>,
        chunk: &[(Key, Entry)],
    ) -> (Vec<Option<EntryResult>>, Result<Seq, StoreError>) {
        let store = &self.write.host().member.replica.store;
        let mut outcomes: Vec<_> = chunk.iter().map(|_| None).collect();
        let mut needs_reservation = false;
        let recorder = &self.write.host().recorder;
        let result = store.load_with(chunk, |index, stored_entry, exported| {
            let (Some(outcome), Some((key, _)), false) =
                (outcomes.get_mut(index), chunk.get(index), needs_reservation)
            else {
                return stored_entry;
            };
            let import = |editor: &EntryEditor<'_>| {
                let imported = import_entry(&stored_entry, exported, self.options, editor)?;
                self.check_dry_run(exported, &imported.statuses, editor.limits.value_bytes_max)?;
                let verdict = match imported.statuses.iter().any(|status| self.options.should_import(*status))
                {
                    true => editor.judge_locks(key, &stored_entry, exported, self.policy),
                    false => LockVerdict::Write,
                };
                Ok((imported, verdict))
            };
            match coordinator.with_editor(import) {
                Ok((ImportedEntry { statuses, entry }, verdict)) => {
                    let new_entry = if verdict == LockVerdict::Write { entry } else { None };
                    *outcome = Some(Ok(EntryOutcome { statuses, is_changed: new_entry.is_some(), verdict }));
                    // The record is queued at once, because a chunk of small entries can replace very large ones.
                    if let Some(new_entry) = &new_entry {
                        recorder.record(key, recorder.observe(key, &stored_entry), new_entry);
                    }
                    new_entry.unwrap_or(stored_entry)
                }
                Err(error) => {
                    needs_reservation = matches!(error, OperationError::NeedsReservation(_));
                    *outcome = Some(Err(error));
                    stored_entry
                }
            }
        });
        (outcomes, result.map(|()| store.last_seq()))
    }

    /// Fails if a real import would refuse one of the values because of its size.
    fn check_dry_run(
        &self,
        exported: &Entry,
        statuses: &[ImportStatus],
        max: usize,
    ) -> Result<(), OperationError> {
        let values = exported.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker);
        for (sibling, status) in values.zip(statuses).filter(|_| self.options.dry_run) {
            let bytes = sibling.value().len();
            if sibling.kind() == Kind::Plain && self.options.should_import(*status) && bytes > max {
                return Err(WriteLimitError::ValueTooLarge { bytes, max }.into());
            }
        }
        Ok(())
    }

    fn count_sibling(&mut self, status: ImportStatus) {
        let report = &mut self.report;
        // In the public report, `brought` means imported, `brought_back` means undeleted, and `there` means
        // already present. `deleted`, `newer` and `expired` count the values that were skipped because they
        // have been deleted, have been overwritten or have expired.
        let counter = match status {
            ImportStatus::Missing => &mut report.brought,
            ImportStatus::Deleted if self.options.undelete => &mut report.brought_back,
            ImportStatus::Deleted => &mut report.deleted,
            ImportStatus::Present => &mut report.there,
            ImportStatus::Superseded if self.options.restore => &mut report.restored,
            ImportStatus::Superseded => &mut report.newer,
            ImportStatus::Expired => &mut report.expired,
        };
        *counter += 1;
    }

    /// In a dry run, adds the key to the report if the import would write it.
    fn record_dry_run_change(&mut self, key: &Key, statuses: &[ImportStatus]) {
        let Some(status) = statuses.iter().find(|status| self.options.should_import(**status)) else {
            return;
        };
        if self.options.dry_run && self.report.changes.len() < DRY_RUN_CHANGES_MAX {
            // These public labels mean: overwritten by the exported value, undeleted, and imported.
            let change = match status {
                ImportStatus::Superseded => "restored",
                ImportStatus::Deleted => "brought_back",
                _ => "brought",
            };
            self.report.changes.push(Changed { key: key.to_percent(), change: change.to_owned() });
        }
    }

    fn reject(&mut self, key: &Key, reason: String) {
        self.report.refused.push(Refused { key: key.to_percent(), reason });
    }

    /// Wraps `error` to report how many entries were already stored, if any. The wrapper is `Timeout`, the
    /// error which tells a client that its request may have taken effect.
    fn partial_import_error(&self, error: ServiceError) -> ServiceError {
        let stored_count = self.write.key_count();
        if stored_count == 0 {
            return error;
        }
        let reason = format!(
            "the import failed after storing up to {stored_count} entries: {error}; repeating the import is \
             safe and stores no duplicates"
        );
        ServiceError::Timeout { reason }
    }
}
