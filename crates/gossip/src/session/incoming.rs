//! What a side receives in an exchange, made into entries to be merged.

use bytes::Bytes;
use model::{Entry, Key, stored};
use storage::Store;

use super::SessionError;
use super::exchange::ReceivedDelta;
use crate::stability::{MergeDecision, MergeFilter, MergeMode, split_siblings};

/// Resolves deltas, and puts pieces together.
#[derive(Debug, Default)]
pub struct DeltaReceiver {
    chunk_buffer: Vec<u8>,
    /// How many bytes are still to come of what the pieces make up.
    chunk_bytes_remaining: Option<u64>,
    /// Keys whose delta did not fit what is held here: then nothing is claimed.
    pub unresolved_keys: u64,
    /// Keys of which nothing was taken, since nobody could say what of it was replaced (H28).
    pub withheld_keys: u64,
    /// Keys whose values were not taken for lack of disk space. They count as withheld, too.
    pub declined_keys: u64,
    /// Siblings that were not taken, since they were replaced long ago.
    pub refused_siblings: u64,
}

impl DeltaReceiver {
    /// The entries that these deltas stand for, as far as they are taken.
    pub fn resolve(
        &mut self,
        received: Vec<ReceivedDelta>,
        merge_filter: MergeFilter,
        store: &Store,
    ) -> Result<Vec<(Key, Entry)>, SessionError> {
        let mut entries = Vec::with_capacity(received.len());
        for ReceivedDelta { key, delta, .. } in received {
            let needs_stored_entry =
                delta.has_sibling_references() || merge_filter.needs_stored_entry(&delta);
            let stored_entry =
                if needs_stored_entry { store.get(&key).map_err(SessionError::Store)? } else { None };
            let delta = match merge_filter.decide(delta, stored_entry.as_ref()) {
                MergeDecision::Accept(delta, refused) => {
                    self.refused_siblings += refused as u64;
                    delta
                }
                MergeDecision::Obsolete(refused) => {
                    self.refused_siblings += refused as u64;
                    continue;
                }
                MergeDecision::Withhold => {
                    self.withheld_keys += 1;
                    continue;
                }
            };
            match delta.resolve(&stored_entry.unwrap_or_default()) {
                Ok(entry) if entry.is_blank() => {}
                Ok(entry) if store.admit_from_peer(&key, &entry) => entries.push((key, entry)),
                Ok(_) => {
                    (self.declined_keys, self.withheld_keys) =
                        (self.declined_keys + 1, self.withheld_keys + 1)
                }
                Err(error) => {
                    tracing::warn!(%key, %error, "an entry is left out of the session");
                    self.unresolved_keys += 1;
                }
            }
        }
        Ok(entries)
    }

    /// What this side, which is behind, holds of these keys and the other one neither holds nor knows of.
    pub fn find_orphans(
        &self,
        received: &[ReceivedDelta],
        merge_filter: MergeFilter,
        store: &Store,
    ) -> Result<Vec<(Key, Entry)>, SessionError> {
        let mut orphans = Vec::new();
        for item in received.iter().filter(|_| merge_filter.mode == MergeMode::Behind) {
            let Some(stored_entry) = store.get(&item.key).map_err(SessionError::Store)? else { continue };
            let dots = item.remote_summary(&stored_entry).map_or_else(Vec::new, |remote_summary| {
                merge_filter.orphaned_dots(&stored_entry, &remote_summary)
            });
            if !dots.is_empty() {
                orphans.push((item.key.clone(), split_siblings(&stored_entry, &dots).1));
            }
        }
        Ok(orphans)
    }

    /// Whether pieces have come whose end has not.
    pub fn is_reassembling(&self) -> bool {
        self.chunk_bytes_remaining.is_some()
    }

    /// Keeps a piece, after which so many bytes are to come; with the last one, the whole.
    pub fn push_chunk(&mut self, remaining: u64, bytes: &Bytes) -> Result<Option<Bytes>, SessionError> {
        let length = bytes.len() as u64;
        let is_consistent = match self.chunk_bytes_remaining {
            None => remaining <= stored::BYTES_MAX as u64,
            Some(expected) => expected.checked_sub(length) == Some(remaining),
        };
        if !is_consistent || length == 0 {
            return Err(SessionError::Protocol("pieces that do not fit together"));
        }
        self.chunk_buffer.extend_from_slice(bytes);
        self.chunk_bytes_remaining = (remaining > 0).then_some(remaining);
        Ok((remaining == 0).then(|| std::mem::take(&mut self.chunk_buffer).into()))
    }
}
