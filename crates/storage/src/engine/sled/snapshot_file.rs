//! Parses sled's *snapshot*, which lists the messages that each node consisted of when sled last opened its log.
//!
//! ```text
//! snapshot  stable log offset (8) | active segment | node* | length (8) | checksum (4)
//! node      count (1) | (log offset (8) | pointer | size)*, or for a free node: 0 | log offset (8) | pointer
//! pointer   0 | file offset, or for a message in its own file: 1 | file offset | file ID (8)
//! ```

use std::collections::HashMap;
use std::path::Path;
use std::{fs, io};

use super::SEGMENT_BYTES;
use super::log_file::read_number;

#[derive(Default)]
pub(super) struct Snapshot {
    /// The number of the segment in which the snapshot ends.
    pub last_segment: u64,
    /// The node and the position of each message, by the number of its segment.
    pub messages: HashMap<u64, Vec<(u64, usize)>>,
}

impl Snapshot {
    /// Reads the newest snapshot. A damaged one has no messages, because sled itself refuses it.
    pub fn read(dir: &Path) -> io::Result<Snapshot> {
        let with_log_offset = |file: fs::DirEntry| {
            Some((
                u64::from_str_radix(file.file_name().to_str()?.strip_prefix("snap.")?, 16).ok()?,
                file.path(),
            ))
        };
        let newest = fs::read_dir(dir)?.flatten().filter_map(with_log_offset).max();
        Ok(newest.map_or_else(Snapshot::default, |(log_offset, path)| Snapshot {
            last_segment: log_offset / SEGMENT_BYTES as u64,
            messages: fs::read(path).ok().and_then(|file| parse_messages(&file)).unwrap_or_default(),
        }))
    }
}

fn parse_messages(file: &[u8]) -> Option<HashMap<u64, Vec<(u64, usize)>>> {
    let (rest, checksum) = file.split_last_chunk()?;
    let (mut body, _length) = rest.split_last_chunk::<8>()?;
    if u32::from_le_bytes(*checksum) != crc32fast::hash(body) {
        return None;
    }
    let input = &mut body;
    let (_stable_offset, _active_segment) = (input.split_off(..8)?, read_number(input)?);
    let mut messages = HashMap::<_, Vec<_>>::new();
    for node in 0.. {
        let Some(&count) = input.split_off_first() else { break };
        for _ in 0..count.max(1) {
            let log_offset = u64::from_le_bytes(*input.split_off(..8)?.first_chunk()?);
            let (is_inline, _file_offset) = (*input.split_off_first()? == 0, read_number(input)?);
            if !is_inline {
                input.split_off(..8)?;
            }
            if count > 0 {
                let _size = read_number(input)?;
                let (segment, position) =
                    (log_offset / SEGMENT_BYTES as u64, log_offset % SEGMENT_BYTES as u64);
                messages.entry(segment).or_default().extend(is_inline.then_some((node, position as usize)));
            }
        }
    }
    Some(messages)
}
