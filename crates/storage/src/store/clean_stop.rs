//! A clean stop (an orderly shutdown) saves a marker that summarizes the store's contents. The marker lets
//! the next start skip the verification of every record (stored entry).
//!
//! Of the Merkle tree, only the sketch is saved (see `saved_sketch`). The rest is rebuilt from the digests of all records. The marker is
//! trusted only if those digests add up to the root that the marker contains. This check detects lost, added
//! and replaced records. The marker is durably removed before the reopened store accepts a write.

use merkle::RangeDigest;
use model::{DigestKey, Hlc, KEY_BYTES_MAX};

use super::conflicts::CONFLICTS_KEY;
use super::seal::Sealer;
use super::{EntryStats, GcCursor, Store, StoreError, TombstoneStats};
use crate::engine::checksum;
use crate::engine::{Batch, Engine, Space};

/// The metadata key of the clean stop marker.
pub(super) const CLEAN_STOP_KEY: &[u8] = b"clean stop";
const CLEAN_STOP_MAGIC: &[u8; 8] = b"MGVSTOP2";
/// The maximum length of an engine key, which is a key prefixed with its 8-byte token (hash position).
const ENGINE_KEY_BYTES_MAX: usize = 8 + KEY_BYTES_MAX;

/// A summary of the store's contents at a clean stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CleanStopMarker {
    pub(super) root: RangeDigest,
    pub(super) stats: EntryStats,
    /// The position up to which tombstones have been garbage-collected from the tree.
    pub(super) gc_cursor: GcCursor,
}

impl CleanStopMarker {
    /// Reads the marker from an engine. Returns `None` if the marker is missing or unreadable, or was written
    /// with a different digest key (the cluster's secret key for record digests).
    pub(super) fn read(engine: &dyn Engine, digest_key: &DigestKey) -> Option<CleanStopMarker> {
        let bytes = engine.get(Space::Metadata, CLEAN_STOP_KEY).ok()??;
        let marker = decode_clean_stop(&bytes)?;
        // Re-encoding verifies the keyed hash at the end of the marker.
        (marker.encode(digest_key) == *bytes).then_some(marker)
    }

    /// Encodes the marker. All numbers are big-endian.
    ///
    /// | bytes | field |
    /// |---|---|
    /// | 8 | magic |
    /// | 8 | number of live keys |
    /// | 8 + 8 | number and size of the tombstones in the tree |
    /// | 8 + 8 | number and size of the tombstones that have left the tree but are still on disk |
    /// | 8 | number of entries in the tree |
    /// | 16 | sum of the digests of those entries |
    /// | 8 | time of the GC cursor |
    /// | 1 | whether the GC cursor has an engine key |
    /// | variable | that engine key, if any |
    /// | 32 | BLAKE3 hash of the preceding bytes, keyed with the digest key |
    fn encode(&self, digest_key: &DigestKey) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(CLEAN_STOP_MAGIC);
        let TombstoneStats { tombstones, tombstone_bytes, awaiting_purge, awaiting_purge_bytes } =
            self.stats.tombstone_stats;
        let numbers = [
            self.stats.live_keys,
            tombstones,
            tombstone_bytes,
            awaiting_purge,
            awaiting_purge_bytes,
            self.root.count,
        ];
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
        out.extend_from_slice(&self.root.sum.to_be_bytes());
        out.extend_from_slice(&self.gc_cursor.time.as_u64().to_be_bytes());
        out.push(u8::from(self.gc_cursor.last_key.is_some()));
        out.extend_from_slice(self.gc_cursor.last_key.as_deref().unwrap_or(&[]));
        let mac = blake3::keyed_hash(&digest_key.0, &out);
        out.extend_from_slice(mac.as_bytes());
        out
    }
}

fn decode_clean_stop(bytes: &[u8]) -> Option<CleanStopMarker> {
    let mut rest = bytes.strip_prefix(CLEAN_STOP_MAGIC)?;
    let mut read_u64 = || {
        let (number, tail) = rest.split_first_chunk::<8>()?;
        rest = tail;
        Some(u64::from_be_bytes(*number))
    };
    let live_keys = read_u64()?;
    let tombstone_stats = TombstoneStats {
        tombstones: read_u64()?,
        tombstone_bytes: read_u64()?,
        awaiting_purge: read_u64()?,
        awaiting_purge_bytes: read_u64()?,
    };
    let entry_count = read_u64()?;
    let sum = u128::from(read_u64()?) << 64 | u128::from(read_u64()?);
    let gc_cursor_time = Hlc::from_u64(read_u64()?);
    let (cursor_bytes, _mac) = rest.split_last_chunk::<32>()?;
    let last_key = match cursor_bytes.split_first()? {
        (0, []) => None,
        (1, last_key) if last_key.len() <= ENGINE_KEY_BYTES_MAX => Some(last_key.into()),
        _ => return None,
    };
    let root = RangeDigest { count: entry_count, sum };
    let marker = CleanStopMarker {
        root,
        stats: EntryStats { live_keys, tombstone_stats },
        gc_cursor: GcCursor { time: gc_cursor_time, last_key },
    };
    (live_keys.checked_add(tombstone_stats.tombstones) == Some(entry_count)).then_some(marker)
}

impl Store {
    /// Closes the store at shutdown. Flushes all writes and saves the clean stop marker, so that the next
    /// open reads only digests instead of verifying every record.
    ///
    /// Later writes fail with [`StoreError::Closed`]. If they were allowed, a crash during such a write could
    /// leave a row in the key index (the ordered list of keys) without its record. The digests would still
    /// match the marker, so the next start would not notice.
    ///
    /// # Errors
    /// Returns an error if the store has failed, is already closed or cannot write. Without a marker, the
    /// next start verifies every record.
    pub fn record_clean_stop(&self) -> Result<(), StoreError> {
        let _flush_lock = self.flush_lock.lock();
        self.ensure_not_stopped()?;
        self.run_flush(|| self.engine.as_buffer().map_or(Ok(()), |buffer| buffer.close_log()))?;
        let mut state = self.lock_for_write()?;
        state.closed = true;
        // The key index is written lazily. Complete it before saving the marker.
        while self.has_deferred_index_keys() {
            self.write_deferred_index_keys(&mut state)?;
        }
        let marker = CleanStopMarker {
            root: state.tree.root(),
            stats: state.stats,
            gc_cursor: state.gc_cursor.clone(),
        };
        let mut batch = Batch::new();
        batch.put(
            Space::Metadata,
            CONFLICTS_KEY,
            self.conflicts.lock().encode(marker.root, &self.digest_key),
        );
        batch.put(Space::Metadata, CLEAN_STOP_KEY, marker.encode(&self.digest_key));
        // The marker replaces the checksum checkpoint, which detects lost writes after a crash.
        checksum::remove_checkpoint(&*self.engine, &mut batch)?;
        self.apply(&batch)?;
        let last_seq = self.last_assigned_seq();
        drop(state);
        self.flush_engine(last_seq)
    }

    /// Shortens the next start and keeps the hints for it, if the store has stopped cleanly. This is optional, so it comes last in a shutdown.
    pub fn prepare_for_restart(&self) {
        let has_stopped_cleanly = self.ensure_not_stopped().is_ok() && self.lock().closed;
        if !has_stopped_cleanly {
            return;
        }
        self.hints().save(Sealer { root: self.root(), digest_key: &self.digest_key });
        if let Err(error) = self.save_sketch() {
            tracing::warn!(%error, "the sketch cannot be saved, so the next start will take longer");
        }
        if let Some(buffer) = self.engine.as_buffer() {
            buffer.prepare_for_restart();
        }
    }
}
