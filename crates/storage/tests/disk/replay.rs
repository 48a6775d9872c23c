//! Parses the trace that `disk.c` writes, and simulates the disk states that a power cut could leave.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;

const PAGE_BYTES: usize = 4096;

/// One event of the trace. A `data` range contains byte offsets into the trace.
#[derive(Debug)]
pub enum TraceEvent {
    Write {
        call_id: u64,
        inode: u64,
        offset: usize,
        data: Range<usize>,
    },
    Sync {
        call_id: u64,
        path: PathBuf,
        inode: u64,
    },
    Done {
        call_id: u64,
    },
    Truncate {
        call_id: u64,
        inode: u64,
        len: usize,
    },
    DirChange(DirChange),
    /// Text that the process wrote to its standard output.
    Stdout(String),
}

/// A change to a directory entry.
#[derive(Debug, Clone)]
pub enum DirChange {
    Create(PathBuf, u64),
    Mkdir(PathBuf),
    Rename(PathBuf, PathBuf),
    Unlink(PathBuf),
}

pub fn parse_trace(trace: &[u8]) -> Vec<TraceEvent> {
    let (mut events, mut position) = (Vec::new(), 0);
    while position < trace.len() {
        let end = position + trace[position..].iter().position(|byte| *byte == b'\n').unwrap();
        let line = std::str::from_utf8(&trace[position..end]).unwrap();
        position = end + 1;
        let fields: Vec<&str> = line.splitn(4, ' ').collect();
        let number_at = |index: usize| fields[index].parse::<u64>().unwrap();
        let join_from = |from: usize| fields[from..].join(" ");
        let call_id = number_at(0);
        events.push(match fields[1] {
            "write" => {
                let (offset, len) = fields[3].split_once(' ').unwrap();
                let data = position..position + len.parse::<usize>().unwrap();
                position = data.end;
                TraceEvent::Write { call_id, inode: number_at(2), offset: offset.parse().unwrap(), data }
            }
            "stdout" => {
                let data = position..position + number_at(2) as usize;
                position = data.end;
                TraceEvent::Stdout(String::from_utf8_lossy(&trace[data]).into_owned())
            }
            "sync" => TraceEvent::Sync { call_id, inode: number_at(2), path: join_from(3).into() },
            "done" => TraceEvent::Done { call_id: number_at(2) },
            "truncate" => TraceEvent::Truncate { call_id, inode: number_at(2), len: number_at(3) as usize },
            "create" => TraceEvent::DirChange(DirChange::Create(join_from(3).into(), number_at(2))),
            "mkdir" => TraceEvent::DirChange(DirChange::Mkdir(join_from(2).into())),
            "unlink" => TraceEvent::DirChange(DirChange::Unlink(join_from(2).into())),
            "rename" => {
                let paths = join_from(2);
                let (from, to) = paths.split_once('\t').unwrap();
                TraceEvent::DirChange(DirChange::Rename(from.into(), to.into()))
            }
            other => panic!("{other}"),
        });
    }
    events
}

/// A change to a file that no sync has covered yet.
struct UnsyncedChange {
    inode: u64,
    call_id: u64,
    done: bool,
    change: FileChange,
}

enum FileChange {
    /// A file offset, and the position of the written bytes in the trace.
    Write(usize, Range<usize>),
    Truncate(usize),
}

/// A model of a disk that separates synced state, which survives a power cut, from unsynced changes, which
/// may be lost.
#[derive(Default)]
pub struct DiskModel {
    /// The synced contents of each file, by file ID.
    files: HashMap<u64, Vec<u8>>,
    unsynced: Vec<UnsyncedChange>,
    /// The synced directory entries. The value is a file ID, or `None` for a directory.
    dir_entries: BTreeMap<PathBuf, Option<u64>>,
    unsynced_dir_changes: Vec<DirChange>,
    /// The file ID, path, covered call IDs and number of earlier directory changes for each running sync, by
    /// call ID. A sync covers only the changes that had completed when it started.
    syncs_in_flight: HashMap<u64, (u64, PathBuf, Vec<u64>, usize)>,
    /// The number of times that each inode number was assigned. The file system may reuse the inode number of
    /// a deleted file.
    generation: HashMap<u64, u64>,
}

impl DiskModel {
    fn file_id(&self, inode: u64) -> u64 {
        inode << 16 | self.generation.get(&inode).copied().unwrap_or_default()
    }

    pub fn apply_event(&mut self, event: &TraceEvent, trace: &[u8]) {
        match event {
            TraceEvent::Write { call_id, inode, offset, data } => {
                let change = FileChange::Write(*offset, data.clone());
                self.unsynced.push(UnsyncedChange {
                    inode: self.file_id(*inode),
                    call_id: *call_id,
                    done: false,
                    change,
                });
            }
            TraceEvent::Truncate { call_id, inode, len } => {
                let change = FileChange::Truncate(*len);
                self.unsynced.push(UnsyncedChange {
                    inode: self.file_id(*inode),
                    call_id: *call_id,
                    done: true,
                    change,
                });
            }
            TraceEvent::Sync { call_id, inode, path } => {
                let file = self.file_id(*inode);
                let is_covered = |pending: &&UnsyncedChange| pending.inode == file && pending.done;
                let covered =
                    self.unsynced.iter().filter(is_covered).map(|pending| pending.call_id).collect();
                self.syncs_in_flight
                    .insert(*call_id, (file, path.clone(), covered, self.unsynced_dir_changes.len()));
            }
            TraceEvent::Done { call_id } => match self.syncs_in_flight.remove(call_id) {
                Some((file, path, covered, dir_change_count)) => {
                    self.complete_sync(file, &path, &covered, dir_change_count, trace)
                }
                None => self
                    .unsynced
                    .iter_mut()
                    .filter(|pending| pending.call_id == *call_id)
                    .for_each(|pending| pending.done = true),
            },
            TraceEvent::DirChange(dir_change) => {
                if let DirChange::Create(_, inode) = dir_change {
                    *self.generation.entry(*inode).or_default() += 1;
                }
                let dir_change = match dir_change {
                    DirChange::Create(path, inode) => DirChange::Create(path.clone(), self.file_id(*inode)),
                    other => other.clone(),
                };
                self.unsynced_dir_changes.push(dir_change);
            }
            TraceEvent::Stdout(_) => {}
        }
    }

    fn complete_sync(
        &mut self,
        file: u64,
        path: &Path,
        covered: &[u64],
        dir_change_count: usize,
        trace: &[u8],
    ) {
        let content = self.files.entry(file).or_default();
        self.unsynced.retain(|pending| {
            let is_synced = pending.inode == file && covered.contains(&pending.call_id);
            if is_synced {
                apply_pages(content, &pending.change, trace, |_| true);
            }
            !is_synced
        });
        // Directory changes become durable in order, so syncing a directory also persists every change that
        // precedes that directory's last one.
        let last = self
            .unsynced_dir_changes
            .iter()
            .take(dir_change_count)
            .rposition(|dir_change| dir_change.parent_dir() == Some(path));
        for dir_change in self.unsynced_dir_changes.drain(..last.map_or(0, |last| last + 1)) {
            dir_change.apply(&mut self.dir_entries);
        }
    }

    /// Writes to `to` one state in which a power cut could leave the directory `from`, and returns a
    /// description of that state. It contains all synced data, plus either a prefix or random pages of the
    /// unsynced writes.
    pub fn simulate_power_cut(&self, trace: &[u8], from: &Path, to: &Path, rng: &mut StdRng) -> String {
        let mut files = self.files.clone();
        let surviving_writes = rng.random_range(0..=self.unsynced.len());
        let is_prefix = rng.random_bool(0.3);
        let page_probability = [0.1, 0.5, 0.9, 0.98][rng.random_range(0..4_usize)];
        for (index, pending) in self.unsynced.iter().enumerate() {
            let content = files.entry(pending.inode).or_default();
            apply_pages(content, &pending.change, trace, |_| {
                if is_prefix { index < surviving_writes } else { rng.random_bool(page_probability) }
            });
        }
        let mut dir_entries = self.dir_entries.clone();
        let surviving_dir_changes = rng.random_range(0..=self.unsynced_dir_changes.len());
        self.unsynced_dir_changes
            .iter()
            .take(surviving_dir_changes)
            .for_each(|dir_change| dir_change.apply(&mut dir_entries));
        for (path, file) in dir_entries {
            let path = to.join(path.strip_prefix(from).unwrap());
            match file {
                None => fs::create_dir_all(path).unwrap(),
                Some(file) => write_sparse(&path, files.get(&file).map_or(&[][..], Vec::as_slice)),
            }
        }
        let (write_count, dir_change_count) = (self.unsynced.len(), self.unsynced_dir_changes.len());
        let selection = if is_prefix {
            format!("the first {surviving_writes}")
        } else {
            format!("{page_probability} of the pages")
        };
        format!(
            "{selection} of {write_count} writes, {surviving_dir_changes} of {dir_change_count} dir changes"
        )
    }
}

impl DirChange {
    fn parent_dir(&self) -> Option<&Path> {
        match self {
            DirChange::Create(path, _)
            | DirChange::Mkdir(path)
            | DirChange::Rename(_, path)
            | DirChange::Unlink(path) => path.parent(),
        }
    }

    fn apply(&self, dir_entries: &mut BTreeMap<PathBuf, Option<u64>>) {
        match self {
            DirChange::Create(path, file) => drop(dir_entries.insert(path.clone(), Some(*file))),
            DirChange::Mkdir(path) => drop(dir_entries.insert(path.clone(), None)),
            DirChange::Unlink(path) => drop(dir_entries.remove(path)),
            DirChange::Rename(from, to) => {
                // Renaming a directory also moves everything in it.
                for path in
                    dir_entries.keys().filter(|path| path.starts_with(from)).cloned().collect::<Vec<_>>()
                {
                    let file = dir_entries.remove(&path).unwrap();
                    dir_entries
                        .insert(to.join(path.strip_prefix(from).unwrap()).components().collect(), file);
                }
            }
        }
    }
}

/// Applies only those pages of a change for which `keep_page` returns true.
fn apply_pages(
    content: &mut Vec<u8>,
    change: &FileChange,
    trace: &[u8],
    mut keep_page: impl FnMut(usize) -> bool,
) {
    match change {
        FileChange::Truncate(len) => {
            if keep_page(0) {
                content.truncate(*len);
                grow(content, *len);
            }
        }
        FileChange::Write(offset, data) => {
            let (mut offset, mut data) = (*offset, &trace[data.clone()]);
            while !data.is_empty() {
                let (chunk, rest) = data.split_at((PAGE_BYTES - offset % PAGE_BYTES).min(data.len()));
                if keep_page(offset / PAGE_BYTES) {
                    grow(content, offset + chunk.len());
                    content[offset..offset + chunk.len()].copy_from_slice(chunk);
                }
                (offset, data) = (offset + chunk.len(), rest);
            }
        }
    }
}

/// Appends zeros up to `len`. Without optimization, `Vec::resize` is much slower.
fn grow(content: &mut Vec<u8>, len: usize) {
    content.extend_from_slice(&vec![0; len.saturating_sub(content.len())]);
}

fn write_sparse(path: &Path, content: &[u8]) {
    let mut file = File::create(path).unwrap();
    for (index, page) in content.chunks(PAGE_BYTES).enumerate() {
        if ![0; PAGE_BYTES].starts_with(page) {
            file.seek(SeekFrom::Start((index * PAGE_BYTES) as u64)).unwrap();
            file.write_all(page).unwrap();
        }
    }
    file.set_len(content.len() as u64).unwrap();
}
