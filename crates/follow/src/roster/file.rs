//! The saved form of a roster: the wall-clock time of the save and then each record, all encoded with bincode.

use std::time::Duration;

use gossip::clock::Now;

use super::Roster;
use super::record::Record;
use crate::codec::{self, FrameError};
use crate::frames::to_millis;

pub const FILE_VERSION: u32 = 1;
/// The driver saves even an unchanged roster this often, because the file also says when its followers were last seen.
pub const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(600);

impl Roster {
    pub fn encode(&self, now: Now) -> Vec<u8> {
        let header = codec::serialize(&now.wall_ms, Vec::new());
        self.records
            .range(..)
            .fold(header, |bytes, (_, record)| codec::serialize(&record.aged(now.mono), bytes))
    }

    /// Adds the records of a saved roster. The followers that were present get their usual time to reconnect.
    pub fn restore(&mut self, mut bytes: &[u8], now: Now) -> Result<(), FrameError> {
        let saved_ms: u64 = codec::deserialize_first(&mut bytes)?;
        let elapsed_ms = now.wall_ms.saturating_sub(saved_ms);
        // The other members no longer know which of these followers have stopped since.
        if elapsed_ms >= to_millis(self.retention + SAVE_INTERVAL_MAX) {
            return Ok(());
        }
        while !bytes.is_empty() {
            let record: Record = codec::deserialize_first(&mut bytes)?;
            let record = match record.is_present() {
                true => record.lost(saved_ms, now.mono),
                false => Record {
                    absent_ms: record.absent_ms.saturating_add(elapsed_ms),
                    aged_at: now.mono,
                    ..record
                },
            };
            self.merge(record, now);
        }
        Ok(())
    }
}
