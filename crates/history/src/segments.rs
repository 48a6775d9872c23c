//! Creates, rewrites and removes the segments of a log. Every function may block on the disk.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Write};
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::LogConfig;
use crate::index::{SegmentIndex, SharedIndex};
use crate::record::{MAGIC, read_segment};

/// A segment receives records for this fraction of the retention time, which bounds how long they outlive it.
const SEGMENTS_PER_RETENTION: u32 = 24;
/// Only the wall clock can tell the age of an earlier run's segment, and it is often wrong just after a boot.
const CLOCK_GRACE: Duration = Duration::from_secs(600);
const REWRITE_FILE: &str = "rewrite";

#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub number: u64,
    pub bytes: u64,
    pub newest_us: u64,
    /// This time is monotonic, so a jump of the wall clock removes nothing.
    pub expires_at: Instant,
    is_from_earlier_run: bool,
    pub index: SharedIndex,
}

pub(crate) struct Segments {
    config: LogConfig,
    /// The oldest segment is first.
    pub list: VecDeque<Segment>,
    next_number: u64,
    /// The newest segment and the time of its creation, while it receives records.
    open: Option<(File, Instant)>,
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Segments {
    pub fn load(config: &LogConfig) -> io::Result<Self> {
        let mut list = Vec::new();
        for file in if_found(fs::read_dir(&config.dir))?.into_iter().flatten() {
            let file = file?;
            if file.file_name() == REWRITE_FILE || config.discards_existing {
                fs::remove_file(file.path())?;
            } else if let Some(number) = file.file_name().to_str().and_then(|name| name.parse().ok()) {
                let metadata = file.metadata()?;
                list.push(Segment {
                    number,
                    bytes: metadata.len(),
                    newest_us: metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()
                        as u64,
                    expires_at: Instant::now() + CLOCK_GRACE.min(config.retention),
                    is_from_earlier_run: true,
                    index: SharedIndex::default(),
                });
            }
        }
        list.sort_by_key(|segment| segment.number);
        let next_number = list.last().map_or(0, |segment| segment.number.saturating_add(1));
        Ok(Self { config: config.clone(), list: list.into(), next_number, open: None })
    }

    /// Removes the expired segments, and then the oldest ones until at most `bytes_max` remain.
    pub fn trim(&mut self, bytes_max: u64) -> io::Result<()> {
        let (now, retention) = (Instant::now(), self.config.retention);
        for segment in
            self.list.iter_mut().filter(|segment| segment.is_from_earlier_run && segment.expires_at <= now)
        {
            let age = (UNIX_EPOCH + Duration::from_micros(segment.newest_us)).elapsed().unwrap_or_default();
            (segment.expires_at, segment.is_from_earlier_run) = (now + retention.saturating_sub(age), false);
        }
        let mut bytes: u64 = self.list.iter().map(|segment| segment.bytes).sum();
        while let Some(oldest) =
            self.list.front().filter(|oldest| bytes > bytes_max || oldest.expires_at <= now).cloned()
        {
            self.open.take_if(|_| self.list.len() == 1);
            if_found(fs::remove_file(self.config.segment_path(oldest.number)))?;
            if oldest.expires_at <= now {
                tracing::info!(
                    log = self.config.name,
                    bytes = oldest.bytes,
                    "removed an expired history file"
                );
            }
            bytes -= oldest.bytes;
            self.list.pop_front();
            if oldest.expires_at > now {
                self.mark_loss();
            }
        }
        Ok(())
    }

    /// Gives a log that has lost all of its records an empty segment, which tells later runs of the loss and needs no space.
    fn mark_loss(&mut self) {
        if !self.list.is_empty() || self.config.bytes_max == 0 {
            return;
        }
        let (number, expires_at) = (self.next_number, Instant::now() + self.config.retention);
        if fs::create_dir_all(&self.config.dir)
            .and_then(|()| File::create(self.config.segment_path(number)))
            .is_ok()
        {
            tracing::warn!(
                log = self.config.name,
                "the history has lost all of its records for lack of space"
            );
            self.next_number = number.saturating_add(1);
            self.list.push_back(Segment {
                number,
                bytes: 0,
                newest_us: 0,
                expires_at,
                is_from_earlier_run: false,
                index: SharedIndex::default(),
            });
        }
    }

    /// Durably appends frames, after making room for them.
    pub fn append(&mut self, frames: &[u8], newest_us: u64, bytes_max: u64) -> io::Result<()> {
        let other_bytes_max = bytes_max.checked_sub((frames.len() + MAGIC.len()) as u64);
        self.trim(other_bytes_max.unwrap_or(bytes_max))?;
        if other_bytes_max.is_none() {
            self.mark_loss();
            return Err(io::Error::other("the disk or the size limit leaves no room"));
        }
        let (now, retention) = (Instant::now(), self.config.retention);
        // Somebody may have removed or truncated the open file.
        let has_room = self.list.back().is_some_and(|segment| {
            segment.bytes < LogConfig::segment_bytes(bytes_max)
                && fs::metadata(self.config.segment_path(segment.number))
                    .is_ok_and(|file| file.len() == segment.bytes)
        });
        let (mut file, created_at) = match self.open.take() {
            Some(open) if has_room && now - open.1 < retention / SEGMENTS_PER_RETENTION => open,
            _ => (self.create()?, now),
        };
        let before = file.metadata();
        let result = file.write_all(frames).and_then(|()| file.sync_data());
        let Some(segment) = self.list.back_mut() else { return result };
        if result.is_ok() {
            segment.bytes += frames.len() as u64;
            (segment.newest_us, segment.expires_at) = (newest_us, now + retention);
            if let (Ok(before), Ok(after)) = (before, file.metadata()) {
                segment.index.extend(frames, &before, &after);
            }
        }
        // The file stays in use after a failure if possible, so that a failing disk does not collect empty files.
        if result.is_ok() || file.set_len(segment.bytes).is_ok() {
            self.open = Some((file, created_at));
        }
        result
    }

    fn create(&mut self) -> io::Result<File> {
        let (number, path) = (self.next_number, self.config.segment_path(self.next_number));
        self.next_number = number.saturating_add(1);
        let is_first = self.list.is_empty() || !self.config.dir.exists();
        fs::create_dir_all(&self.config.dir)?;
        let mut file = File::options().append(true).create_new(true).open(&path)?;
        // The first segment may also have created two directories.
        let mut dirs = self.config.dir.ancestors().take(if is_first { 3 } else { 1 });
        file.write_all(&MAGIC)
            .and_then(|()| dirs.try_for_each(files::sync))
            .inspect_err(|_| drop(fs::remove_file(&path)))?;
        let (bytes, expires_at) = (MAGIC.len() as u64, Instant::now() + self.config.retention);
        let index = SharedIndex::default();
        if let Ok(metadata) = file.metadata() {
            index.set(SegmentIndex::new(&metadata));
        }
        self.list.push_back(Segment {
            number,
            bytes,
            newest_us: 0,
            expires_at,
            is_from_earlier_run: false,
            index,
        });
        Ok(file)
    }

    /// Rewrites a segment without the keys that start with `prefix`, and returns their number. Damaged parts may contain
    /// such keys, so they are replaced by an empty frame, which still reads as damage.
    pub fn purge(&mut self, number: u64, prefix: &[u8]) -> io::Result<u64> {
        let (path, new_path) = (self.config.segment_path(number), self.config.dir.join(REWRITE_FILE));
        let segment = self.list.iter_mut().find(|segment| segment.number == number && segment.bytes > 0);
        let Some((segment, file)) = segment.zip(if_found(File::open(&path))?) else { return Ok(0) };
        let (mut contents, mut count, mut is_damaged) = (MAGIC.to_vec(), 0, false);
        read_segment(BufReader::new(&file), |item| match item {
            Some((_, record)) => count += record.encode_purged(prefix, &mut contents),
            None => {
                is_damaged = true;
                crate::record::push_frame(&mut contents, |_| {});
            }
        });
        if count == 0 && !is_damaged {
            return Ok(0);
        }
        self.open = None;
        let write = |new_file: &mut File| {
            new_file.write_all(&contents)?;
            new_file.set_modified(file.metadata()?.modified()?)
        };
        let name = files::replace(&path, &new_path, 0o666, write)
            .inspect_err(|_| drop(fs::remove_file(&new_path)))?;
        segment.bytes = contents.len() as u64;
        segment.index = SharedIndex::default();
        name.sync().map(|()| count)
    }
}
