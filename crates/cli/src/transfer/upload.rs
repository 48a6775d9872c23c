//! Collects the entries of an import in *chunks*, sends each chunk as one request, and adds the responses to the report.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client::{Client, Error, Imported, Refused};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::format_bytes;
use http_api::IMPORT_BYTES_MAX;
use model::{ExportEntry, ExportHeader, ExportWriter, Token};

use super::mode::{ImportMode, rerun_note};
use super::pipeline::{Footprint, Pipeline};
use super::report::ImportReport;
use super::source::Source;

/// A chunk of several entries stays within this estimated size, which a proxy with a body limit of 1 MiB accepts.
const CHUNK_BYTES_MAX: usize = 1_000_000;
/// The keys of a chunk must fit in the node's rumor queue.
const CHUNK_ENTRIES_MAX: u64 = 8_000;
/// An entry must be this much smaller than the request size limit, because its size is an estimate.
const CHUNK_HEADROOM_BYTES: usize = 2 << 20;
/// The longest wait for the request that measures the round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// The delays between attempts. Their sum is long enough for a typical node to restart.
const RETRY_DELAYS_MS: [u64; 8] = [100, 300, 1_000, 2_000, 4_000, 7_000, 7_000, 7_000];

/// The entries for one request, encoded as a self-contained export.
pub(super) struct ImportChunk {
    bytes: Vec<u8>,
    writer: ExportWriter,
    key_tokens: HashSet<Token>,
    pub(super) entry_count: u64,
    /// The entries that have a value, and not only the markers of a deleted one.
    key_count: u64,
    /// The total number of siblings in the entries.
    value_count: u64,
    /// The byte offset of the first entry in the source file, if an import can resume there.
    offset: Option<u64>,
    /// Whether a restore fails instead of replacing a value, because the entries may lack theirs.
    pub(super) must_not_overwrite: bool,
}

impl ImportChunk {
    pub(super) fn new(file: &Source<'_>, offset: u64) -> Self {
        let mut bytes = Vec::new();
        let header = ExportHeader { prefix: Vec::new(), ..file.header.clone() };
        let writer = ExportWriter::start(&header, &mut bytes);
        Self {
            bytes,
            writer,
            key_tokens: HashSet::new(),
            entry_count: 0,
            key_count: 0,
            value_count: 0,
            offset: (!file.is_dump()).then_some(offset),
            must_not_overwrite: false,
        }
    }

    pub(super) fn for_tokens(file: &Source<'_>) -> Self {
        Self { offset: None, ..Self::new(file, 0) }
    }

    pub(super) fn has_room_for(&self, exported: &ExportEntry) -> bool {
        self.entry_count < CHUNK_ENTRIES_MAX
            && self.bytes.len() + exported.entry.estimated_size() <= CHUNK_BYTES_MAX
    }

    pub(super) fn add(&mut self, exported: &ExportEntry, report: &mut ImportReport) {
        let ExportEntry { key, entry, hash } = exported;
        let values =
            entry.siblings().iter().filter(|sibling| sibling.reset_marker().is_none()).count() as u64;
        if entry.estimated_size() > IMPORT_BYTES_MAX - CHUNK_HEADROOM_BYTES {
            let reason = format!(
                "its values total {}, which exceeds the request size limit",
                format_bytes(entry.estimated_size() as u64)
            );
            report.record_processed(1, values);
            return report.record_refusal(Refused { key: key.to_percent(), reason });
        }
        self.writer.write_entry(key, entry, hash, &mut self.bytes);
        self.key_tokens.insert(key.token());
        self.entry_count += 1;
        self.key_count += u64::from(entry.is_live());
        self.value_count += values;
    }
}

/// Sends chunks to one node. After a failure, every chunk before the reported offset is stored, and later ones may be.
pub(super) struct Uploader<'a> {
    client: &'a Client,
    pipeline: Pipeline<(SentChunk, Result<Imported, CliError>)>,
}

/// What the report needs to know of a chunk.
#[derive(Clone, Copy)]
struct SentChunk {
    mode: ImportMode,
    key_count: u64,
    value_count: u64,
    offset: Option<u64>,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self { client, pipeline: Pipeline::new() }
    }

    /// Starts to send a chunk, and fails if an earlier one has failed. Call [`Self::finish`] after the last chunk.
    pub(super) async fn send(
        &mut self,
        mut chunk: ImportChunk,
        mode: ImportMode,
        report: &mut ImportReport,
    ) -> Result<(), CliError> {
        if chunk.entry_count == 0 {
            return Ok(());
        }
        // The trailer of a chunk has a placeholder root hash and no range hashes.
        chunk.writer.finish(&Default::default(), &[], &mut chunk.bytes);
        let ImportChunk { key_count, value_count, offset, .. } = chunk;
        let (sent, bytes) = (SentChunk { mode, key_count, value_count, offset }, Bytes::from(chunk.bytes));
        if chunk.must_not_overwrite && matches!(mode, ImportMode::Restore { dry_run: false }) {
            self.finish(report).await?;
            let preview =
                import_with_retry(self.client, bytes.clone(), ImportMode::Restore { dry_run: true });
            if preview.await.map_err(|error| sent.explain(&error, report))?.restored > 0 {
                return Err(missing_values_error(report));
            }
        }
        if self.pipeline.needs_round_trip() {
            // The first request may have to open a connection.
            let round_trip = time_request(self.client).await.min(time_request(self.client).await);
            self.pipeline.set_round_trip(round_trip);
        }
        let footprint = Footprint { bytes: bytes.len(), tokens: chunk.key_tokens };
        while !self.pipeline.has_room_for(&footprint) {
            self.finish_oldest(report).await?;
        }
        let client = self.client.clone();
        self.pipeline.start(footprint, async move { (sent, import_with_retry(&client, bytes, mode).await) });
        Ok(())
    }

    /// Waits for all chunks that are in flight.
    pub(super) async fn finish(&mut self, report: &mut ImportReport) -> Result<(), CliError> {
        while self.finish_oldest(report).await? {}
        Ok(())
    }

    /// Waits for the oldest chunk, and returns whether one was in flight. If it fails, this also waits for the others,
    /// so that the error counts their values.
    async fn finish_oldest(&mut self, report: &mut ImportReport) -> Result<bool, CliError> {
        let Some((sent, result)) = self.pipeline.next_result().await else { return Ok(false) };
        match result {
            Ok(imported) => sent.record(imported, report),
            Err(error) => {
                while let Some((later, result)) = self.pipeline.next_result().await {
                    result.into_iter().for_each(|imported| later.record(imported, report));
                }
                return Err(sent.explain(&error, report));
            }
        }
        Ok(true)
    }
}

impl SentChunk {
    fn record(self, imported: Imported, report: &mut ImportReport) {
        if let ImportMode::Tokens { .. } = self.mode {
            report.tokens += imported.brought + imported.brought_back + imported.there;
            report.tokens_replaced += imported.newer;
            imported.refused.into_iter().for_each(|refusal| report.record_refusal(refusal));
        } else {
            report.record_processed(self.key_count, self.value_count);
            report.merge_response(imported);
        }
    }

    fn explain(self, error: &CliError, report: &ImportReport) -> CliError {
        let message = error.message().unwrap_or_default();
        let reason = message.trim_end_matches('.');
        let progress_text = report.describe_progress(self.mode.is_dry_run());
        let describe =
            |offset| (format!(" at byte {offset}"), format!(", from the beginning or with --from {offset}"));
        let (position, start) = self.offset.map(describe).unwrap_or_default();
        CliError::Failed(format!(
            "the import stopped{position}: {reason}. Progress so far: {progress_text}. Run it again{start}: {}",
            rerun_note(matches!(self.mode, ImportMode::Restore { .. }))
        ))
    }
}

/// Returns the duration of a trivial request. An error takes a round trip too, and a chunk reports it if it persists.
async fn time_request(client: &Client) -> Duration {
    let started_at = Instant::now();
    let _ = tokio::time::timeout(ROUND_TRIP_MAX, client.healthy()).await;
    started_at.elapsed()
}

fn missing_values_error(report: &ImportReport) -> CliError {
    let reason = "the keys have no values, as after etcdctl get --keys-only, so the restore would empty existing values. \
                  If you intend that, restore from a file without --yes, and confirm";
    match report.written_count() {
        0 => CliError::Refused(reason.to_owned()),
        _ => CliError::Failed(format!("{reason}. Progress so far: {}", report.describe_progress(false))),
    }
}

/// Imports one chunk. While the node is unavailable, retries for about 30 s if that is safe.
async fn import_with_retry(client: &Client, chunk: Bytes, mode: ImportMode) -> Result<Imported, CliError> {
    for delay in RETRY_DELAYS_MS {
        match send_chunk(client, chunk.clone(), mode).await {
            Ok(imported) => return Ok(imported),
            Err(error) if mode.can_retry(&error) => {
                tokio::time::sleep(Duration::from_millis(delay)).await;
            }
            Err(error) => return Err(explain_write_error(error)),
        }
    }
    send_chunk(client, chunk, mode).await.map_err(explain_write_error)
}

async fn send_chunk(client: &Client, chunk: Bytes, mode: ImportMode) -> Result<Imported, Error> {
    match mode {
        ImportMode::Merge(options) => client.import(chunk, options).await,
        ImportMode::Tokens { dry_run } => {
            client.import(chunk, client::ImportOptions { bring_back: true, tokens: true, dry_run }).await
        }
        ImportMode::Restore { dry_run } => client.restore(chunk, dry_run).await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::post;
    use model::ClusterId;
    use tokio::sync::Notify;

    use super::*;
    use crate::endpoint::RemoteClient;

    /// Returns a chunk with one value, whose body starts with its number.
    fn numbered_chunk(number: u8) -> ImportChunk {
        let header = ExportHeader { cluster: ClusterId([0; 16]), started_ms: 0, prefix: Vec::new() };
        ImportChunk {
            bytes: vec![number],
            writer: ExportWriter::start(&header, &mut Vec::new()),
            key_tokens: HashSet::new(),
            entry_count: 1,
            key_count: 1,
            value_count: 1,
            offset: Some(u64::from(number) * 100),
            must_not_overwrite: false,
        }
    }

    #[tokio::test]
    async fn failure_names_its_own_offset_and_counts_the_later_chunks() {
        let has_last_chunk = Arc::new(Notify::new());
        let import = async move |body: Bytes| {
            if body[0] == 1 {
                has_last_chunk.notified().await;
                return Err(StatusCode::BAD_REQUEST);
            }
            if body[0] == 2 {
                has_last_chunk.notify_one();
            }
            Ok(serde_json::to_string(&Imported { brought: 1, ..Imported::default() }).unwrap())
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let client = RemoteClient::anonymous(&address, Duration::from_secs(30)).unwrap().client;
        tokio::spawn(axum::serve(listener, Router::new().route("/v1/import", post(import))).into_future());

        let (mut uploader, mut report) = (Uploader::new(&client), ImportReport::default());
        uploader.pipeline.set_round_trip(ROUND_TRIP_MAX);
        for number in 0..3 {
            let mode = ImportMode::Restore { dry_run: false };
            uploader.send(numbered_chunk(number), mode, &mut report).await.unwrap();
        }
        let error = uploader.finish(&mut report).await.unwrap_err().message().unwrap();
        assert!(error.contains("--from 100:") && error.contains("2 written"), "{error}");
    }
}
