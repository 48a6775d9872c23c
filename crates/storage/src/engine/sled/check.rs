//! Checks that sled's recovery would discard no durable write.
//!
//! sled replays the segments that are newer than its snapshot. The *tail* consists of those that a crash may have torn. At
//! a gap or a failed read in the tail, sled overwrites the rest of the log. At a gap in an older segment, it skips the rest
//! of that segment, and later reuses the space.
//!
//! sled does not read the messages that its snapshot lists. The check verifies those too, for [`super::rescue`].
//!
//! The check also brings the log into the page cache, so that sled does not depend on the device for what stays cached.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::FLUSH_COUNT_KEY;
use super::log_file::{Message, MessageKind, Segment, list_segments, messages, parse_message, read_exact};
use super::snapshot_file::Snapshot;
use crate::engine::disk::describe_rollback;
use crate::engine::marker::FlushMarker;
use crate::engine::read_retry::read_through;

/// No message that contains the flush count is longer than this.
const FLUSH_MESSAGE_BYTES_MAX: usize = 32;

pub(super) struct Damage {
    /// The reason why sled's recovery would discard durable writes.
    pub replay: Option<String>,
    /// The nodes that lack a message from before the snapshot. `None` if they are unknown.
    pub nodes: Option<HashSet<u64>>,
}

/// Describes the damage, if there is any. Fails if most of the log is unreadable, because that fault may pass.
pub(super) fn find_damage(dir: &Path, log: &File) -> io::Result<Damage> {
    let (_, flush_count) = FlushMarker::open(&dir.join("mark"))?;
    let snapshot = Snapshot::read(dir)?;
    let check = || check_log(log, &snapshot, flush_count, /* tolerates_old_bad_blocks */ true);
    check_log(log, &snapshot, flush_count, /* tolerates_old_bad_blocks */ false).or_else(|_| {
        if read_through(log)?.ensure_mostly_readable()? {
            return check();
        }
        Ok(check().unwrap_or_else(|error| Damage {
            replay: Some(format!("a block of the log is unreadable: {error}")),
            nodes: None,
        }))
    })
}

fn check_log(
    log: &File,
    snapshot: &Snapshot,
    completed_flushes: u64,
    tolerates_old_bad_blocks: bool,
) -> io::Result<Damage> {
    let first_replayed = snapshot.last_segment;
    let segments = list_segments(log.metadata()?.len(), |offset, len| read_exact(log, offset, len))?;
    let (older, replayed) =
        segments.split_at(segments.partition_point(|segment| segment.number < first_replayed));
    let tail_start =
        replayed.iter().filter_map(|segment| segment.stable_number).fold(first_replayed, u64::max);
    let (mut replay, mut bytes) =
        (Replay { tail_start, next_in_tail: tail_start, ..Replay::default() }, Vec::new());
    let read = |segment: &Segment, bytes: &mut Vec<u8>| {
        bytes.resize(segment.len, 0);
        log.read_exact_at(bytes, segment.file_offset)
    };
    let mut missing = snapshot.messages.clone();
    let mut verify = |segment: &Segment, bytes: &[u8]| {
        if let Some(messages) = missing.get_mut(&segment.number) {
            messages.retain(|(_, position)| parse_message(bytes, *position, Some(segment.number)).is_none());
        }
    };
    for segment in replayed {
        read(segment, &mut bytes)?;
        verify(segment, &bytes);
        replay.add(segment, &bytes);
    }
    for segment in older.iter().rev() {
        // Unless the flush count is needed, the store's scan reports a failed read of these segments itself.
        let result = read(segment, &mut bytes);
        if result.is_ok() {
            verify(segment, &bytes);
        }
        if replay.flush_count == 0 || !tolerates_old_bad_blocks {
            result?;
        }
        if replay.flush_count == 0 {
            replay.flush_count = messages(&bytes, Some(segment.number))
                .filter_map(|message| flush_count(&message))
                .max()
                .unwrap_or(0);
        }
    }
    let has_skipped = !replay.skipped_nodes.is_empty();
    let nodes = missing
        .values()
        .flatten()
        .map(|(node, _)| *node)
        .filter(|node| !replay.replaced_nodes.contains(node));
    Ok(Damage {
        nodes: (!snapshot.messages.is_empty()).then(|| nodes.collect()),
        replay: describe_rollback(replay.flush_count, completed_flushes).or_else(|| {
            has_skipped.then(|| "the log is damaged before writes that are still needed".to_owned())
        }),
    })
}

/// What sled would find in the segments that it replays.
#[derive(Default)]
struct Replay {
    tail_start: u64,
    /// The segment that would continue the tail.
    next_in_tail: u64,
    flush_count: u64,
    /// The nodes with a skipped message that no later one replaces. A gap alone is no damage, because a power cut can
    /// interrupt the reuse of a free segment.
    skipped_nodes: HashSet<u64>,
    replaced_nodes: HashSet<u64>,
}

impl Replay {
    fn add(&mut self, segment: &Segment, bytes: &[u8]) {
        let (is_in_tail, has_header) = (segment.number >= self.tail_start, segment.stable_number.is_some());
        let messages = || messages(bytes, Some(segment.number));
        let is_torn = match is_in_tail {
            true => !has_header || segment.number != self.next_in_tail,
            false => !has_header && !messages().any(|message| message.ends_segment()),
        };
        for message in messages().take_while(|message| !(is_torn || (is_in_tail && message.follows_gap))) {
            self.next_in_tail += u64::from(is_in_tail && message.ends_segment());
            match message.kind {
                MessageKind::End | MessageKind::Ignored => {}
                _ if message.follows_gap || !has_header => _ = self.skipped_nodes.insert(message.node),
                kind => {
                    self.flush_count = self.flush_count.max(flush_count(&message).unwrap_or(0));
                    if kind != MessageKind::Link {
                        self.replaced_nodes.insert(message.node);
                        self.skipped_nodes.remove(&message.node);
                    }
                }
            }
        }
    }
}

/// The flush count is the only row of its tree, so a link and a whole node both end with it.
fn flush_count(message: &Message<'_>) -> Option<u64> {
    let (rest, count) = message.body.split_last_chunk::<8>()?;
    let is_flush_count = matches!(message.kind, MessageKind::Node | MessageKind::Link)
        && message.body.len() <= FLUSH_MESSAGE_BYTES_MAX
        && rest.strip_suffix(&[8])?.ends_with(FLUSH_COUNT_KEY);
    is_flush_count.then_some(u64::from_be_bytes(*count))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::engine::disk::{DiskEngine, EngineOptions};
    use crate::engine::sled::SledEngine;
    use crate::engine::{Batch, Engine, Space};

    #[test]
    fn gap_is_damage_only_before_the_last_flush() {
        for (zeroed, is_damage) in [(101, true), (103, false)] {
            let dir = tempfile::tempdir().unwrap();
            let (engine, _) = SledEngine::try_open(dir.path(), &EngineOptions::default()).ok().unwrap();
            for byte in 101..=104 {
                engine.apply(Batch::new().put(Space::Metadata, [byte], vec![byte; 100])).unwrap();
                if byte == 102 {
                    engine.flush().unwrap();
                }
            }
            engine.log.db.flush().unwrap();
            let path = dir.path().join("db");
            let log = File::options().read(true).write(true).open(&path).unwrap();
            assert_eq!(find_damage(dir.path(), &log).unwrap().replay, None);
            let offset =
                fs::read(&path).unwrap().windows(100).position(|bytes| bytes == [zeroed; 100]).unwrap();
            log.write_all_at(&[0; 50], offset as u64).unwrap();
            assert_eq!(find_damage(dir.path(), &log).unwrap().replay.is_some(), is_damage);
        }
    }
}
