//! Sends the entries of a file to a node, which decides whether to write each value.

use std::path::Path;

use command::error::CliError;
use command::output::format_bytes;
use command::progress::StatusLine;
use model::{ExportEntry, ExportHeader};

use super::mode::ImportMode;
use super::report::ImportReport;
use super::source::Source;
use super::upload::{ImportChunk, Uploader};
use crate::arguments::keys;
use crate::endpoint::RemoteClient;

const CHUNK_TOKENS_MAX: u64 = 500;

/// An import of one file into one node.
pub(crate) struct ImportJob<'a> {
    pub(crate) remote: &'a RemoteClient,
    pub(crate) file: &'a Path,
    /// The byte offset at which to resume an earlier import.
    pub(crate) start_offset: Option<u64>,
    /// Only keys with this prefix are imported.
    pub(crate) prefix: &'a [u8],
    /// Whether a restore deletes the keys that the file lacks.
    pub(crate) deletes_added: bool,
    pub(crate) imports_tokens: bool,
    /// Whether a restore starts without a preview, so that nobody has seen its warnings.
    pub(crate) is_unattended: bool,
    pub(crate) json: bool,
}

impl ImportJob<'_> {
    /// Sends the entries that match the prefix and `filter`, in chunks. If the file is corrupt, sends the
    /// entries before the corruption and then fails.
    pub(crate) async fn send_entries(
        &self,
        mode: ImportMode,
        mut filter: impl FnMut(&ExportEntry) -> bool,
    ) -> Result<ImportReport, CliError> {
        let mut file = Source::open(self.file, self.prefix, self.start_offset)?;
        if file.is_dump() && self.deletes_added && self.prefix.is_empty() {
            return Err(CliError::Refused(
                "a file from Consul or etcd does not say which keys it covers, so --delete-added needs --prefix".to_owned(),
            ));
        }
        if !mode.is_dry_run() {
            file.check_dump()?;
        }
        let mut uploader = Uploader::new(&self.remote.client);
        let mut progress = StatusLine::new(file.size_bytes, self.json);
        let mut report = ImportReport {
            prefix: self.effective_prefix(&file.header)?,
            is_migration: file.is_dump(),
            ..ImportReport::default()
        };
        let mut chunk = ImportChunk::new(&file, file.offset);
        let mut tokens = ImportChunk::for_tokens(&file);
        loop {
            let offset = file.offset;
            let next = file.next_entry();
            let should_send = match &next {
                Ok(Some(item)) => item.as_ref().is_ok_and(|exported| !chunk.has_room_for(exported)),
                Ok(None) | Err(_) => true,
            };
            if should_send {
                let mut finished_chunk = std::mem::replace(&mut chunk, ImportChunk::new(&file, offset));
                finished_chunk.must_not_overwrite = self.is_unattended && file.may_lack_values;
                uploader.send(finished_chunk, mode, &mut report).await?;
                let processed = report.entries;
                progress.update(offset, || format!("{processed} keys, {}", format_bytes(offset)));
            }
            if matches!(next, Ok(None)) || tokens.entry_count >= CHUNK_TOKENS_MAX {
                let finished_chunk = std::mem::replace(&mut tokens, ImportChunk::for_tokens(&file));
                let token_mode = ImportMode::Tokens { dry_run: mode.is_dry_run() };
                uploader.send(finished_chunk, token_mode, &mut report).await?;
            }
            if matches!(next, Ok(None) | Err(_)) {
                uploader.finish(&mut report).await?;
            }
            match next {
                Ok(Some(Ok(entry))) if self.imports_tokens && entry.key.is_access_token() => {
                    tokens.add(&entry, &mut report)
                }
                // An export includes the cluster's internal (reserved) keys, of which only quotas are imported like values.
                Ok(Some(Ok(entry))) if entry.key.is_reserved() && !entry.key.is_quota() => {
                    report.tokens_skipped += u64::from(entry.key.is_access_token())
                }
                Ok(Some(Ok(entry))) if filter(&entry) => {
                    report.quotas += u64::from(entry.key.is_quota());
                    chunk.add(&entry, &mut report);
                }
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(refused))) => {
                    report.record_processed(1, 1);
                    report.record_refusal(refused);
                }
                Ok(None) => {
                    report.empty_result_hint =
                        file.explain_empty_result().filter(|_| self.start_offset.is_none());
                    return Ok(ImportReport { dump: file.into_dump_report(), ..report });
                }
                Err(error) => {
                    let reason = error.message().unwrap_or_default();
                    let progress_text = report.describe_progress(mode.is_dry_run());
                    return Err(CliError::Failed(format!("{reason}. Progress so far: {progress_text}")));
                }
            }
        }
    }

    /// Returns the longer of the export's prefix and the requested prefix. Fails if no key can match both.
    fn effective_prefix(&self, header: &ExportHeader) -> Result<Vec<u8>, CliError> {
        let (export_prefix, requested) = (&header.prefix, self.prefix);
        if export_prefix.starts_with(requested) {
            return Ok(export_prefix.clone());
        }
        if requested.starts_with(export_prefix) {
            return Ok(requested.to_vec());
        }
        Err(CliError::Refused(format!(
            "{} has only keys that begin with {}, and none of them begins with {}",
            self.file.display(),
            keys::percent_encode(export_prefix),
            keys::percent_encode(requested)
        )))
    }
}
