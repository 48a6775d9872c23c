//! Converts the deltas that an anti-entropy session receives into entries that can be merged into the store.
//! A *delta* is the part of the peer's entry that this node lacks. It may refer to siblings that this node
//! already stores.

use bytes::Bytes;
use model::{Entry, Hlc, Key, stored};
use storage::Store;

use super::SessionError;
use super::exchange::ReceivedDelta;
use crate::stability::{MergeDecision, MergeFilter, MergeMode, filter_rumor, needs_repair, split_siblings};

/// Resolves received deltas against the store, and reassembles chunked frames.
#[derive(Debug, Default)]
pub struct DeltaReceiver {
    chunk_buffer: Vec<u8>,
    /// The number of bytes still expected, while a chunked frame is being reassembled.
    chunk_bytes_remaining: Option<u64>,
    /// The number of keys whose delta was inconsistent with the stored entry. Any such key prevents the
    /// session from verifying that the sides are in sync.
    pub invalid_deltas: u64,
    /// The number of keys that were not merged, for one of two reasons. Either the disk was full, or both
    /// sides may lack data and cannot tell whether a missing sibling was deleted or never received
    /// (`Rule::WithholdUndecidableEntries`).
    pub unmerged_keys: u64,
    /// How many of the `unmerged_keys` were rejected for lack of disk space.
    pub disk_full_keys: u64,
    /// The number of siblings that were rejected because they had been replaced or deleted long ago.
    pub obsolete_siblings: u64,
}

impl DeltaReceiver {
    /// Combines each delta that `merge_filter` accepts with the stored entry, and returns the entries to
    /// merge.
    pub fn resolve(
        &mut self,
        deltas: Vec<ReceivedDelta>,
        merge_filter: MergeFilter,
        store: &Store,
    ) -> Result<Vec<(Key, Entry)>, SessionError> {
        let mut entries = Vec::with_capacity(deltas.len());
        for ReceivedDelta { key, delta, .. } in deltas {
            let needs_stored_entry =
                delta.has_sibling_references() || merge_filter.needs_stored_entry(&delta);
            let stored_entry =
                if needs_stored_entry { store.get(&key).map_err(SessionError::Store)? } else { None };
            let delta = match merge_filter.decide(delta, stored_entry.as_ref()) {
                MergeDecision::Accept(delta, obsolete_count) => {
                    self.obsolete_siblings += obsolete_count as u64;
                    delta
                }
                MergeDecision::Obsolete(obsolete_count) => {
                    self.obsolete_siblings += obsolete_count as u64;
                    continue;
                }
                MergeDecision::Withhold => {
                    self.unmerged_keys += 1;
                    continue;
                }
            };
            match delta.resolve(&stored_entry.unwrap_or_default()) {
                // A blank entry has neither siblings nor a causal context, so there is nothing to merge.
                Ok(entry) if entry.is_blank() => {}
                // The store admits an entry unless it lacks the disk space for it.
                Ok(entry) if store.admit_from_peer(&key, &entry) => entries.push((key, entry)),
                Ok(_) => {
                    (self.disk_full_keys, self.unmerged_keys) =
                        (self.disk_full_keys + 1, self.unmerged_keys + 1)
                }
                Err(error) => {
                    tracing::warn!(%key, %error, "skipping an entry whose delta cannot be applied");
                    self.invalid_deltas += 1;
                }
            }
        }
        Ok(entries)
    }

    /// Returns the parts of hints that may be merged. A hint can be much older than its session, so it passes the
    /// filter for rumors (`Rule::FilterHints`).
    pub fn filter_hints(
        &mut self,
        hints: Vec<(Key, Entry)>,
        watermark: Hlc,
        store: &Store,
    ) -> Result<Vec<(Key, Entry)>, SessionError> {
        let mut entries = Vec::with_capacity(hints.len());
        for (key, entry) in hints {
            if needs_repair(&entry, watermark, || store.get(&key)).map_err(SessionError::Store)? {
                continue;
            }
            let filtered = filter_rumor(entry, watermark, || store.get(&key)).map_err(SessionError::Store)?;
            self.obsolete_siblings += filtered.obsolete_siblings as u64;
            if !store.admit_from_peer(&key, &filtered.entry) {
                self.disk_full_keys += 1;
                self.unmerged_keys += 1;
            } else if !filtered.entry.is_blank() {
                entries.push((key, filtered.entry));
            }
        }
        Ok(entries)
    }

    /// Returns the *orphans* among the local siblings of the received keys. The caller moves them to the
    /// quarantine file, where they are kept but not served.
    ///
    /// An orphan is a sibling that is older than the watermark (the time up to which every member has every
    /// write), but that an up-to-date peer has never seen. The peer's entry neither stores the sibling nor
    /// covers it in its causal context. A node has orphans only while it is *behind* (it may lack data that
    /// the other members assume it has).
    pub fn find_orphans(
        &self,
        deltas: &[ReceivedDelta],
        merge_filter: MergeFilter,
        store: &Store,
    ) -> Result<Vec<(Key, Entry)>, SessionError> {
        let mut orphans = Vec::new();
        for item in deltas.iter().filter(|_| merge_filter.mode == MergeMode::Behind) {
            let Some(stored_entry) = store.get(&item.key).map_err(SessionError::Store)? else { continue };
            let dots = item.remote_summary(&stored_entry).map_or_else(Vec::new, |remote_summary| {
                merge_filter.orphaned_dots(&stored_entry, &remote_summary)
            });
            if !dots.is_empty() {
                let (_retained, orphaned) = split_siblings(&stored_entry, &dots);
                orphans.push((item.key.clone(), orphaned));
            }
        }
        Ok(orphans)
    }

    /// Returns whether a chunked frame has been partly received.
    pub fn is_reassembling(&self) -> bool {
        self.chunk_bytes_remaining.is_some()
    }

    /// Buffers a chunk that is followed by `remaining` more bytes. Returns the whole frame after the last
    /// chunk.
    pub fn push_chunk(&mut self, remaining: u64, bytes: &Bytes) -> Result<Option<Bytes>, SessionError> {
        let length = bytes.len() as u64;
        let is_consistent = match self.chunk_bytes_remaining {
            None => remaining <= stored::BYTES_MAX as u64,
            Some(expected) => expected.checked_sub(length) == Some(remaining),
        };
        if !is_consistent || length == 0 {
            return Err(SessionError::Protocol("inconsistent chunk lengths"));
        }
        self.chunk_buffer.extend_from_slice(bytes);
        self.chunk_bytes_remaining = (remaining > 0).then_some(remaining);
        Ok((remaining == 0).then(|| std::mem::take(&mut self.chunk_buffer).into()))
    }
}
