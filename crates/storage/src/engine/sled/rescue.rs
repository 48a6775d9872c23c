//! Keeps the last intact versions of damaged nodes for a salvage.
//!
//! Such a version may be in a free segment, which sled erases when it opens. The *rescue file* is a sequence of the
//! messages of these versions, copied from the log. sled never reads it, so the intact nodes stay available.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use super::log_file::{Message, MessageKind, parse_message, visit_messages};
use crate::engine::read_retry::read_readable;
use crate::engine::reserve::free_bytes;

pub(super) const FILE_NAME: &str = "rescued";
const FILE_BYTES_MAX: usize = 16 << 20;
/// With less free space, the file could take what sled needs to open.
const FREE_BYTES_MIN: u64 = 80 << 20;

/// Visits the messages of a rescue file, up to the first damaged one.
pub(super) fn visit_rescued(file: &File, mut visit: impl FnMut(&Message<'_>)) {
    let len = file.metadata().map_or(0, |metadata| metadata.len().min(FILE_BYTES_MAX as u64));
    let (bytes, _) = read_readable(file, 0, len as usize);
    let parse = |position| parse_message(&bytes, position, None);
    std::iter::successors(parse(0), |previous| parse(previous.end)).for_each(|message| visit(&message));
}

/// Writes the rescue file for `damaged_nodes`, or removes it if there are none. An existing file is never replaced,
/// because sled has erased its sources.
pub(super) fn update(dir: &Path, log: &File, damaged_nodes: &HashSet<u64>) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    match (path.try_exists()?, damaged_nodes.is_empty()) {
        (true, true) => fs::remove_file(path),
        (false, false) if free_bytes(dir) < FREE_BYTES_MIN => Err(io::ErrorKind::StorageFull.into()),
        (false, false) => {
            let (versions, temporary) = (read_last_versions(log, damaged_nodes)?, path.with_extension("new"));
            let write = |file: &mut File| versions.values().try_for_each(|version| file.write_all(version));
            files::replace(&path, &temporary, 0o600, write)
                .inspect_err(|_| drop(fs::remove_file(&temporary)))?
                .sync()
        }
        _ => Ok(()),
    }
}

/// Returns each node's last intact replacement and its later links, as far as they fit into the file.
fn read_last_versions(log: &File, nodes: &HashSet<u64>) -> io::Result<BTreeMap<u64, Vec<u8>>> {
    let (mut versions, mut total_bytes) = (BTreeMap::<u64, Vec<u8>>::new(), 0);
    visit_messages(log, |message, _| {
        if !nodes.contains(&message.node) || matches!(message.kind, MessageKind::End | MessageKind::Ignored) {
            return;
        }
        let version = versions.entry(message.node).or_default();
        if message.kind != MessageKind::Link {
            total_bytes -= std::mem::take(version).len();
        }
        if total_bytes + message.encoded.len() <= FILE_BYTES_MAX {
            total_bytes += message.encoded.len();
            version.extend_from_slice(message.encoded);
        }
    })?;
    Ok(versions)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::engine::disk::{DiskEngine, EngineOptions, EngineProfile, retry_while_locked};
    use crate::engine::sled::{SEGMENT_BYTES, SledEngine};
    use crate::engine::{Batch, Engine, Space};

    const VALUE: [u8; 100] = [101; 100];

    #[test]
    fn last_intact_version_outlasts_its_segment_until_the_damage_passes() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (dir, options) = (temp_dir.path(), EngineOptions::default());
        let engine = SledEngine::open(dir, &options).unwrap().engine;
        engine.apply(Batch::new().put(Space::Entries, [1], VALUE.to_vec())).unwrap();
        for round in 0..2 {
            // sled replaces a node after ten links. The trees fill segments, and keep them in use.
            for number in 0..20 {
                engine.apply(Batch::new().put(Space::Entries, [2], vec![number])).unwrap();
            }
            for number in 0..8 {
                engine
                    .log
                    .db
                    .open_tree([round, number])
                    .unwrap()
                    .insert([0], vec![1; SEGMENT_BYTES / 5])
                    .unwrap();
            }
        }
        engine.flush().unwrap();
        drop(engine);
        drop(SledEngine::open(dir, &options).unwrap());
        let check_and_read_rescued = || {
            assert!(retry_while_locked(|| SledEngine::check_before_open(dir, EngineProfile::Member)).is_ok());
            fs::read(dir.join(FILE_NAME)).ok()
        };
        assert_eq!(check_and_read_rescued(), None);

        let original = fs::read(dir.join("db")).unwrap();
        let log = File::options().write(true).open(dir.join("db")).unwrap();
        let copies = (0..original.len()).filter(|offset| original[*offset..].starts_with(&VALUE));
        let (earlier, current): (Vec<_>, Vec<_>) = copies.partition(|offset| *offset < SEGMENT_BYTES);
        let zero = |offsets: &[usize]| {
            offsets.iter().for_each(|offset| log.write_all_at(&[0], *offset as u64).unwrap())
        };
        zero(&current);
        let rescued = check_and_read_rescued().unwrap();
        zero(&earlier);
        assert_eq!(check_and_read_rescued(), Some(rescued));
        let mut is_found = false;
        SledEngine::scavenge(dir, &mut |row| {
            is_found |= row.value == Some(&VALUE[..]);
            Ok(())
        })
        .unwrap();
        assert!(is_found);

        log.write_all_at(&original, 0).unwrap();
        zero(&earlier);
        assert_eq!(check_and_read_rescued(), None);
    }
}
