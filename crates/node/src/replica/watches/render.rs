//! Reads the current state of keys, and encodes it as events.

use bytes::Bytes;
use model::Key;
use service::{EventId, ListItem, MemoryPermit, SiblingData, WatchEvent};
use storage::{Seq, StoreError};

use super::EventFormat;
use super::renewals::{Fingerprint, SentValues};
use crate::host::memory_pool::{MemoryPool, attach_permit};
use crate::replica::Replica;
use crate::replica::responses::visible_sibling_data;

/// A key that a reader has yet to send, with the sequence number of its change. A key of a snapshot has none.
pub(super) type UnsentKey = (Option<Seq>, Key);

/// The state of a key after a change.
#[derive(Default)]
pub(super) struct ChangedKey {
    /// The unexpired values, newest first.
    siblings: Vec<SiblingData>,
    has_expired: bool,
}

impl ChangedKey {
    pub async fn read(
        replica: &Replica,
        key: &Key,
        reserve: impl FnMut(usize) -> bool,
    ) -> Result<Self, StoreError> {
        let entry = replica.try_read_entry(key, reserve).await?.unwrap_or_default();
        let siblings = visible_sibling_data(key, &entry, replica);
        let has_expired = siblings.is_empty() && entry.is_live();
        Ok(Self { siblings, has_expired })
    }

    pub fn fingerprint(&self, key: &Key) -> Option<Fingerprint> {
        Fingerprint::of(key, self.siblings.first()?)
    }

    fn encode_for_snapshot(&self, key: &Key, format: EventFormat) -> Bytes {
        let to_item = |winner| ListItem::from_winner(winner, self.siblings.len(), format.with_values);
        format.encode(&WatchEvent::SnapshotItem { key, item: self.siblings.first().map(to_item) })
    }

    pub fn encode(&self, id: EventId, key: &Key, format: EventFormat) -> Bytes {
        format.encode(&match self.has_expired {
            true => WatchEvent::Expire { id, key },
            false => WatchEvent::from_change(id, key, &self.siblings, format.with_values),
        })
    }
}

/// Renders events for the first keys of `changed`, up to about `bytes_max`, and waits until their values are
/// durable. Returns the chunk and the number of keys in it. The chunk ends early if `memory` cannot grow.
pub(super) async fn render_backlog(
    replica: &Replica,
    changed: &[UnsentKey],
    format: EventFormat,
    sent_values: Option<&SentValues>,
    bytes_max: usize,
    pool: &MemoryPool,
    mut memory: MemoryPermit,
) -> Result<(Bytes, usize), StoreError> {
    let (mut chunk, mut count) = (Vec::new(), 0);
    for (seq, key) in changed {
        // The dispatcher may already be queueing events that follow this one, so only a snapshot knows what the client has
        // last. Forgetting the key before the read ensures that the dispatcher omits no change that the read misses.
        if let Some(sent_values) = sent_values {
            sent_values.forget(key);
        }
        let reserve = |bytes| pool.try_reserve_read(&mut memory, chunk.len() + bytes);
        let state = match ChangedKey::read(replica, key, reserve).await {
            Err(StoreError::MemoryRefused { .. }) if count > 0 => break,
            state => state?,
        };
        chunk.extend_from_slice(&match seq {
            Some(seq) => state.encode(replica.watches.event_id(*seq), key, format),
            None => state.encode_for_snapshot(key, format),
        });
        if let (Some(sent_values), None) = (sent_values, seq) {
            sent_values.record(key, state.fingerprint(key));
        }
        count += 1;
        if chunk.len() >= bytes_max {
            break;
        }
    }
    chunk.shrink_to_fit();
    let chunk = attach_permit(chunk.into(), memory);
    replica.wait_all_durable().await?;
    Ok((chunk, count))
}
