//! Streams the store's entries in the export format.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use merkle::RangeDigest;
use model::{ClusterId, DigestKey, EXPORT_RANGE_COUNT, Entry, ExportHeader, ExportWriter, Key};
use service::{ExportStream, ServiceError};
use storage::{ListingQuery, ListingRow, Store, StoreError};
use tokio::sync::mpsc;

use super::Replica;
use super::errors::to_service_error;
use super::tree::entry_hash;
use crate::host::clock::wall_ms;
use crate::host::connection_limits::CONCURRENT_EXPORTS_MAX;
use crate::host::tasks;

const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A chunk ends once it reaches `CHUNK_BYTES` or `CHUNK_ROWS`.
pub const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_ROWS: usize = 2_048;

/// Streams the entries whose keys start with `prefix`, except tombstones.
///
/// A full export is in token (key hash) order. An export of a prefix is in key order, which avoids reading
/// other keys. A blocking thread produces the chunks at the client's pace, and exits when the stream is
/// dropped.
pub fn export(replica: Arc<Replica>, prefix: Vec<u8>, is_admin: bool) -> Result<ExportStream, ServiceError> {
    let permits = Arc::clone(&replica.supervisor.export_permits);
    let permit = permits.try_acquire_owned().map_err(|_| ServiceError::NotReady {
        reason: format!(
            "{CONCURRENT_EXPORTS_MAX} exports are already running on this node, which is the limit"
        ),
    })?;
    // Slow clients that may only read must not be able to block an admin's backup.
    if !is_admin && permit.semaphore().available_permits() == 0 {
        let reason =
            "too many exports are running on this node; the last slot needs an admin token".to_owned();
        return Err(ServiceError::NotReady { reason });
    }
    let ((chunk_tx, exporter_rx), (client_tx, chunk_rx)) = (mpsc::channel(1), mpsc::channel(1));
    tasks::spawn(forward_until_stopped(Arc::downgrade(&replica.store), exporter_rx, client_tx));
    tokio::task::spawn_blocking(move || {
        let _permit = permit;
        if let Err(error) = Exporter::new(&replica, prefix, is_admin).run(&chunk_tx) {
            let _ = chunk_tx.blocking_send(Err(to_service_error(&error)));
        }
    });
    Ok(stream::unfold(chunk_rx, |mut chunk_rx| async move { Some((chunk_rx.recv().await?, chunk_rx)) })
        .boxed())
}

/// Passes the chunks on to the client. If the store stops, this ends the exporter even if the client is not reading,
/// because the store cannot be opened again while the exporter uses it.
async fn forward_until_stopped(
    store: Weak<Store>,
    mut chunks: mpsc::Receiver<Result<Bytes, ServiceError>>,
    client: mpsc::Sender<Result<Bytes, ServiceError>>,
) {
    let reason = loop {
        match tokio::time::timeout(STOP_CHECK_INTERVAL, client.reserve()).await {
            Ok(Ok(slot)) => match chunks.recv().await {
                Some(chunk) => slot.send(chunk),
                None => return,
            },
            Ok(Err(_)) => return,
            Err(_) => {
                if let Some(reason) = store.upgrade().and_then(|store| store.stop_reason()) {
                    break reason;
                }
            }
        }
    };
    drop(chunks);
    let _ = client.send(Err(to_service_error(&StoreError::Stopped(reason.into())))).await;
}

struct Exporter<'a> {
    store: &'a Store,
    prefix: Vec<u8>,
    encoder: ExportEncoder<'a>,
}

impl<'a> Exporter<'a> {
    fn new(replica: &'a Replica, prefix: Vec<u8>, includes_reserved_keys: bool) -> Self {
        let encoder =
            ExportEncoder::new(replica.cluster, &replica.digest_key, prefix.clone(), includes_reserved_keys);
        Self { store: &replica.store, prefix, encoder }
    }

    /// Sends chunks until the export is complete or the receiver is dropped.
    fn run(mut self, chunk_tx: &mpsc::Sender<Result<Bytes, ServiceError>>) -> Result<(), StoreError> {
        let mut cursor = None;
        loop {
            let has_more = if self.prefix.is_empty() {
                self.read_in_token_order(&mut cursor)?
            } else {
                self.read_in_key_order(&mut cursor)?
            };
            // When the store finds a damaged record, it may remove the record, and it stops accepting writes.
            // Fail the export in that case, because it could be incomplete.
            if let Some(reason) = self.store.stop_reason() {
                return Err(StoreError::Stopped(reason.into()));
            }
            if !self.encoder.buffer.is_empty()
                && chunk_tx.blocking_send(Ok(std::mem::take(&mut self.encoder.buffer).into())).is_err()
            {
                return Ok(());
            }
            if !has_more {
                break;
            }
        }
        let _ = chunk_tx.blocking_send(Ok(self.encoder.finish().into()));
        Ok(())
    }

    /// Appends the next page in token order, and returns true if more pages follow. `cursor` is the last key
    /// that was read.
    fn read_in_token_order(&mut self, cursor: &mut Option<Key>) -> Result<bool, StoreError> {
        let page = self.store.read_range(cursor.as_ref(), 0, u64::MAX, CHUNK_BYTES, CHUNK_ROWS)?;
        for (key, stored) in &page.rows {
            self.encoder.append_entry(key, &stored.entry, stored.digest);
        }
        *cursor = page.rows.into_iter().next_back().map(|(key, _)| key).or(cursor.take());
        Ok(page.has_more)
    }

    /// Appends the next page in key order, and returns true if more pages follow. `cursor` is the next key to
    /// read.
    fn read_in_key_order(&mut self, cursor: &mut Option<Key>) -> Result<bool, StoreError> {
        let start = cursor.as_ref().map(|key| key.as_bytes().to_vec());
        // The query's `now` field defaults to zero, so the listing includes expired entries that are still
        // stored. The export needs them because they contribute to the root hash.
        let query = ListingQuery {
            prefix: self.prefix.clone(),
            start,
            include_entries: true,
            skip_retained: true,
            ..ListingQuery::default()
        };
        let page = self.store.list(&query, CHUNK_ROWS, CHUNK_BYTES)?;
        let digest_key = DigestKey(*self.encoder.digest_key);
        for row in &page.rows {
            if let ListingRow::Key(key, Some(entry)) = row {
                self.encoder.append_entry(key, entry, entry.digest(key, &digest_key));
            }
        }
        *cursor = page.next;
        Ok(cursor.is_some())
    }
}

/// Encodes entries, and computes the hashes with which an export ends.
pub struct ExportEncoder<'a> {
    digest_key: &'a [u8; 32],
    includes_reserved_keys: bool,
    writer: ExportWriter,
    /// The bytes that the caller has not taken yet.
    pub buffer: Vec<u8>,
    total_digest: RangeDigest,
    /// The digest of each token range, indexed by the first byte of the token. Only a full export has them.
    range_digests: Vec<RangeDigest>,
}

impl<'a> ExportEncoder<'a> {
    pub fn new(
        cluster: ClusterId,
        digest_key: &'a DigestKey,
        prefix: Vec<u8>,
        includes_reserved_keys: bool,
    ) -> Self {
        let range_digests = vec![RangeDigest::ZERO; if prefix.is_empty() { EXPORT_RANGE_COUNT } else { 0 }];
        let mut buffer = Vec::new();
        let writer =
            ExportWriter::start(&ExportHeader { cluster, started_ms: wall_ms(), prefix }, &mut buffer);
        Self {
            digest_key: &digest_key.0,
            includes_reserved_keys,
            writer,
            buffer,
            total_digest: RangeDigest::ZERO,
            range_digests,
        }
    }

    /// Writes an entry to the buffer and adds it to the digests. Skips tombstones.
    pub fn append_entry(&mut self, key: &Key, entry: &Entry, digest: u128) {
        if entry.siblings().is_empty() || (key.is_reserved() && !self.includes_reserved_keys) {
            return;
        }
        let entry_digest = RangeDigest::from_entry(digest);
        self.total_digest = self.total_digest.add(entry_digest);
        if let Some(range) = self.range_digests.get_mut((key.token().0 >> 56) as usize) {
            *range = range.add(entry_digest);
        }
        self.writer.write_entry(key, entry, &entry_hash(digest, self.digest_key), &mut self.buffer);
    }

    /// Returns the rest of the export.
    pub fn finish(mut self) -> Vec<u8> {
        let hash = |digest: &RangeDigest| digest.root_hash(self.digest_key);
        let range_hashes: Vec<_> = self.range_digests.iter().map(hash).collect();
        self.writer.finish(&hash(&self.total_digest), &range_hashes, &mut self.buffer);
        self.buffer
    }
}
