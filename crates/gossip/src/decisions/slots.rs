//! A member's durable votes, in memory and as rows of the store.
//!
//! The slots that change together share a row, so a round costs one write and one removal however many keys it has. A row is
//! removed once each of its slots is settled or has a later version. After a restart, a key's last version counts.
//!
//! A row is a version byte, a [`Row`] in bincode, and the first 16 bytes of their BLAKE3 hash.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use model::{Hlc, Key, NodeId};
use serde::{Deserialize, Serialize};
use storage::SlotRowChanges;

use super::Proposal;

const ROW_VERSION: u8 = 1;
const HASH_BYTES: usize = 16;
/// The limit when a row is decoded. A row has the slots of one frame.
const ROW_BYTES_MAX: usize = 64 << 20;
/// The number of the row that records a loss of votes. Those of slots start at 1.
const LOSS_ROW: u64 = 0;

/// What a member must remember of its votes on one key. A slot is *open* until its ballots are [settled](super::settled_up_to).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Slot {
    /// The member accepts no lower ballot. This is at least the ballot of `accepted`.
    pub promised: Hlc,
    /// The last proposal that the member has accepted.
    pub accepted: Option<Proposal>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Row {
    /// A node that joins again with its old store must not inherit the votes of its former identity.
    voter: NodeId,
    /// See [`Slots::lost_votes_at`].
    lost_votes_at: Option<Hlc>,
    slots: Vec<(Key, Slot)>,
}

impl Row {
    fn encode(&self) -> Bytes {
        let mut bytes = vec![ROW_VERSION];
        let encoded = bincode::serde::encode_into_std_write(self, &mut bytes, bincode::config::standard());
        debug_assert!(encoded.is_ok(), "keys and entries always encode");
        let hash = blake3::hash(&bytes);
        bytes.extend(hash.as_bytes().iter().take(HASH_BYTES));
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, hash) = bytes.split_last_chunk::<HASH_BYTES>()?;
        if !blake3::hash(body).as_bytes().starts_with(hash) {
            return None;
        }
        let config = bincode::config::standard().with_limit::<ROW_BYTES_MAX>();
        Some(bincode::serde::decode_from_slice(body.strip_prefix(&[ROW_VERSION])?, config).ok()?.0)
    }
}

#[derive(Debug)]
struct HeldSlot {
    slot: Slot,
    row: u64,
    changed_at: Duration,
}

/// The slots of a row that are still in use, and the size of all its slots.
#[derive(Debug, Default)]
struct RowUsage {
    slot_count: usize,
    bytes: usize,
}

/// All slots of a member. Changes take effect at once, and [`Slots::take_changes`] returns them for the store.
#[derive(Debug)]
pub struct Slots {
    voter: NodeId,
    by_key: BTreeMap<Key, HeldSlot>,
    rows: BTreeMap<u64, RowUsage>,
    bytes: usize,
    /// The number of the row that will hold `unsaved`.
    next_row: u64,
    unsaved: Vec<(Key, Slot)>,
    changes: SlotRowChanges,
    /// The rows whose removal [`Self::take_writes`] has held back.
    obsolete_rows: Vec<u64>,
    lost_votes_at: Option<Hlc>,
}

impl Slots {
    /// Creates the slots of a member that has none.
    pub fn new(voter: NodeId) -> Self {
        Self {
            voter,
            by_key: BTreeMap::new(),
            rows: BTreeMap::new(),
            bytes: 0,
            next_row: LOSS_ROW + 1,
            unsaved: Vec::new(),
            changes: SlotRowChanges::default(),
            obsolete_rows: Vec::new(),
            lost_votes_at: None,
        }
    }

    /// Adds the `rows` of the store, in ascending order. A damaged row counts as a loss of votes at `started_at`.
    pub fn load(&mut self, rows: Vec<(u64, Bytes)>, started_at: Hlc, now: Duration) {
        for (number, bytes) in rows {
            self.next_row = self.next_row.max(number.saturating_add(1));
            let Some(row) = Row::decode(&bytes) else {
                tracing::error!(
                    "a vote on a conditional write is damaged; this member abstains until all have synchronized"
                );
                self.changes.removed.push(number);
                self.record_loss(Some(started_at));
                continue;
            };
            if row.voter != self.voter {
                self.changes.removed.push(number);
                continue;
            }
            self.lost_votes_at = self.lost_votes_at.max(row.lost_votes_at);
            for (key, slot) in row.slots {
                self.hold(key, HeldSlot { slot, row: number, changed_at: now });
            }
        }
    }

    pub fn get(&self, key: &Key) -> Option<&Slot> {
        self.by_key.get(key).map(|held| &held.slot)
    }

    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Returns the approximate size of all rows.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns each slot with its key and the time of its last change.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Slot, Duration)> {
        self.by_key.iter().map(|(key, held)| (key, &held.slot, held.changed_at))
    }

    pub fn set(&mut self, key: &Key, slot: Slot, now: Duration) {
        // The row is in use again, even if all its earlier slots were removed before it was saved.
        self.changes.removed.retain(|number| *number != self.next_row);
        self.unsaved.push((key.clone(), slot.clone()));
        self.hold(key.clone(), HeldSlot { slot, row: self.next_row, changed_at: now });
    }

    fn hold(&mut self, key: Key, held: HeldSlot) {
        let entry_bytes = held.slot.accepted.as_ref().map_or(0, |proposal| proposal.entry.estimated_size());
        let bytes = size_of::<HeldSlot>() + key.as_bytes().len() + entry_bytes;
        let usage = self.rows.entry(held.row).or_default();
        usage.slot_count += 1;
        usage.bytes += bytes;
        self.bytes += bytes;
        if let Some(replaced) = self.by_key.insert(key, held) {
            self.release(replaced.row);
        }
    }

    pub fn remove(&mut self, key: &Key) {
        if let Some(held) = self.by_key.remove(key) {
            self.release(held.row);
        }
    }

    fn release(&mut self, row: u64) {
        let Some(usage) = self.rows.get_mut(&row) else { return };
        usage.slot_count -= 1;
        if usage.slot_count == 0 {
            self.bytes -= usage.bytes;
            self.rows.remove(&row);
            self.changes.removed.push(row);
        }
    }

    /// Returns the start of the run in which this member found that it had lost data, until all members have synchronized
    /// since. The lost data may have included slots.
    pub fn lost_votes_at(&self) -> Option<Hlc> {
        self.lost_votes_at
    }

    /// Sets or clears [`Self::lost_votes_at`].
    pub fn record_loss(&mut self, lost_votes_at: Option<Hlc>) {
        self.lost_votes_at = lost_votes_at;
        if lost_votes_at.is_none() {
            return self.changes.removed.push(LOSS_ROW);
        }
        self.changes.removed.retain(|number| *number != LOSS_ROW);
        self.changes
            .written
            .push((LOSS_ROW, Row { voter: self.voter, lost_votes_at, slots: Vec::new() }.encode()));
    }

    pub fn has_changes(&self) -> bool {
        !self.unsaved.is_empty() || self.changes != SlotRowChanges::default()
    }

    /// Returns what the store must write so that it has all changes so far.
    pub fn take_changes(&mut self) -> SlotRowChanges {
        if !self.unsaved.is_empty() {
            let row =
                Row { voter: self.voter, lost_votes_at: None, slots: std::mem::take(&mut self.unsaved) };
            self.changes.written.push((self.next_row, row.encode()));
            self.next_row += 1;
        }
        std::mem::take(&mut self.changes)
    }

    /// Like [`Self::take_changes`], but holds back the removals of slots. A disk that reorders its writes could otherwise keep
    /// a removal, and lose the entry or the later slot that has made the row obsolete.
    pub fn take_writes(&mut self) -> SlotRowChanges {
        let mut changes = self.take_changes();
        self.obsolete_rows.extend(changes.removed.extract_if(.., |number| *number != LOSS_ROW));
        changes
    }

    pub fn has_obsolete_rows(&self) -> bool {
        !self.obsolete_rows.is_empty()
    }

    /// Returns the rows that the store may remove once all of its writes so far are durable.
    pub fn take_obsolete_rows(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.obsolete_rows)
    }
}
