//! The state of the hints in memory. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;

use super::format;

/// A larger record is not recorded, because finding it costs little compared with sending it.
const RECORD_BYTES_MAX: usize = 4 << 10;
/// The limit on the hints that wait for a flush. Only a bulk load goes without one for that long.
const UNWRITTEN_BYTES_MAX: usize = 8 << 20;
/// The age at which the log is discarded.
const AGE_MS_MAX: u64 = 3 * 60 * 60 * 1_000;

/// The hints that a peer has not been sent: those from `offset` on whose token is at least `first_token`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub offset: u64,
    pub first_token: u64,
}

/// The end of the log at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct LogEnd {
    generation: u64,
    pub(super) offset: u64,
}

#[derive(Debug, Default)]
pub(super) struct HintLog {
    /// The time at which the first peer got its position. It also seeds the checksums.
    pub started_ms: u64,
    pub positions: BTreeMap<NodeId, Position>,
    /// The peers with a position that are still away.
    away: BTreeSet<NodeId>,
    /// The size of the part that is in the file.
    written_bytes: u64,
    /// The rest of the log.
    unwritten: Vec<u8>,
    limit: u64,
    /// Counts how often the log was discarded.
    generation: u64,
    /// The generation that has last written to the file, while that exists.
    file_generation: Option<u64>,
}

impl HintLog {
    /// Creates the state of a log that is entirely in the file.
    pub fn restored(started_ms: u64, positions: BTreeMap<NodeId, Position>, written_bytes: u64) -> HintLog {
        HintLog { started_ms, positions, written_bytes, file_generation: Some(0), ..HintLog::default() }
    }

    pub fn is_recording(&self) -> bool {
        !self.away.is_empty() && self.limit > 0
    }

    pub fn size(&self) -> u64 {
        self.written_bytes + self.unwritten_bytes()
    }

    pub fn unwritten_bytes(&self) -> u64 {
        self.unwritten.len() as u64
    }

    pub fn end(&self) -> LogEnd {
        LogEnd { generation: self.generation, offset: self.size() }
    }

    /// Returns whether the log has been discarded since it ended at `end`.
    pub fn was_discarded_since(&self, end: LogEnd) -> bool {
        self.generation != end.generation
    }

    /// Returns the offset of the part that is not in the file, and that part.
    pub fn unwritten(&self) -> (u64, &[u8]) {
        (self.written_bytes, &self.unwritten)
    }

    pub fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
        self.enforce_limits();
    }

    pub fn start_recording(&mut self, peer: NodeId, now_ms: u64) {
        if self.positions.is_empty() {
            self.started_ms = now_ms;
        }
        let offset = self.size();
        self.positions.entry(peer).or_insert(Position { offset, first_token: 0 });
        self.away.insert(peer);
    }

    pub fn stop_recording(&mut self, peer: NodeId) {
        self.away.remove(&peer);
        if self.positions.get(&peer).is_some_and(|position| position.offset == self.size()) {
            self.remove_peer(peer);
        }
    }

    pub fn remove_peer(&mut self, peer: NodeId) {
        self.away.remove(&peer);
        if self.positions.remove(&peer).is_some() && self.positions.is_empty() {
            self.discard();
        }
    }

    /// A clock that was set far back expires the log too, because it would otherwise keep it for that much longer.
    pub fn expire(&mut self, now_ms: u64) {
        if !self.positions.is_empty() && now_ms.abs_diff(self.started_ms) > AGE_MS_MAX {
            self.discard();
        }
    }

    pub fn append(&mut self, engine_key: &[u8], record: &[u8]) {
        if self.is_recording() && record.len() <= RECORD_BYTES_MAX {
            format::encode_hint(engine_key, record, self.started_ms, &mut self.unwritten);
            self.enforce_limits();
        }
    }

    fn enforce_limits(&mut self) {
        if self.size() > self.limit || self.unwritten.len() > UNWRITTEN_BYTES_MAX {
            tracing::info!(
                bytes = self.size(),
                "the hints exceed their limit; absent members will catch up without them"
            );
            self.discard();
        }
    }

    /// Returns the offset and a copy of the unwritten hints up to `end`.
    pub fn start_write(&mut self, end: LogEnd) -> Option<(u64, Vec<u8>)> {
        if self.was_discarded_since(end) {
            return None;
        }
        let block = self.unwritten.get(..end.offset.checked_sub(self.written_bytes)? as usize)?;
        self.file_generation = Some(self.generation);
        Some((self.written_bytes, block.to_vec()))
    }

    /// Records that the result of [`HintLog::start_write`] is in the file.
    pub fn finish_write(&mut self, end: LogEnd) {
        if !self.was_discarded_since(end) {
            self.unwritten.drain(..(end.offset - self.written_bytes) as usize);
            self.written_bytes = end.offset;
        }
    }

    /// Returns whether the file belongs to a discarded log. The caller must then remove it.
    pub fn take_obsolete_file(&mut self) -> bool {
        self.file_generation.take_if(|generation| *generation != self.generation).is_some()
    }

    /// Discards the log and returns true, unless it has been discarded since it ended at `end`.
    pub fn discard_generation(&mut self, end: LogEnd) -> bool {
        let is_current = !self.was_discarded_since(end);
        if is_current {
            self.discard();
        }
        is_current
    }

    fn discard(&mut self) {
        *self = HintLog {
            limit: self.limit,
            generation: self.generation + 1,
            file_generation: self.file_generation,
            ..HintLog::default()
        };
    }
}
