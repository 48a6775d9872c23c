//! From one engine to another: all rows are copied to a folder beside the old one, compared there, and that takes its place.

use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::{Batch, Engine, EngineError, Part, Space};
use crate::mend::{inherit, link_or_mount, making, put_in_place, settle};
use crate::opening::{EngineKind, EngineOptions};

const DOING: &str = "convert the engine's folder";
/// So much is read before it is written, in bytes, and so many rows.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_ROWS: usize = 4_096;

/// A key and its value.
type Row = (Box<[u8]>, Bytes);

/// How far a conversion is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Converted {
    /// Rows copied: each key has two or three.
    pub rows: u64,
    /// Which part of all keys was copied, of 2^32.
    pub part: u64,
}

/// Has another engine keep what the one in `dir` does, which is not open. Calls `progress` for each megabyte or so. If `to` is
/// the engine that keeps it already, the store is rewritten without its dead data.
///
/// # Errors
/// Nothing was changed: what `dir` held, it holds. The kind is [`io::ErrorKind::Unsupported`] if the folder is or contains a symbolic
/// link or a mount point.
pub fn convert(
    dir: &Path,
    to: EngineKind,
    options: &EngineOptions,
    progress: &mut dyn FnMut(Converted),
) -> Result<Converted, EngineError> {
    let refused = |error: io::Error| EngineError::io(DOING, &error);
    let from = EngineKind::of(dir).ok_or_else(|| refused(io::ErrorKind::NotFound.into()))?;
    settle(dir).map_err(refused)?;
    if let Some(what) = link_or_mount(dir).map_err(refused)? {
        return Err(refused(io::Error::new(io::ErrorKind::Unsupported, what)));
    }
    // Nothing of the old one may be given up for this.
    let options = EngineOptions { may_begin_empty: false, cache_bytes: options.cache_bytes };
    let old = from.open(dir, &options)?.engine;
    let making = making(dir).map_err(refused)?;
    let copied = (|| {
        let new = to.open(&making, &options)?.engine;
        let done = copy(&*old, &*new, progress)?;
        new.flush()?;
        compare(&*old, &*new)?;
        drop::<Arc<dyn Engine>>(new);
        inherit(dir, &making).map_err(refused)?;
        Ok(done)
    })();
    drop::<Arc<dyn Engine>>(old);
    match copied {
        Ok(_) => put_in_place(dir, &making).map_err(refused)?,
        Err(_) => settle(dir).map_err(refused)?,
    }
    copied
}

fn copy(
    old: &dyn Engine,
    new: &dyn Engine,
    progress: &mut dyn FnMut(Converted),
) -> Result<Converted, EngineError> {
    let mut done = Converted::default();
    // The entries last: they take longest, and their order tells how far they are.
    for space in Space::ALL.into_iter().rev() {
        let mut after: Option<Box<[u8]>> = None;
        loop {
            let rows = rows(old, space, after.as_deref())?;
            let Some((last, _)) = rows.last() else { break };
            if let (Space::Entries, Some((token, _))) = (space, last.split_first_chunk::<4>()) {
                done.part = u64::from(u32::from_be_bytes(*token));
            }
            after = Some(last.clone());
            done.rows += rows.len() as u64;
            let mut batch = Batch::with_room(rows.len());
            for (key, value) in rows {
                batch.put(space, key, value);
            }
            new.catch_up();
            new.apply(&batch)?;
            progress(done);
        }
    }
    Ok(done)
}

/// Some rows behind this key.
fn rows(engine: &dyn Engine, space: Space, after: Option<&[u8]>) -> Result<Vec<Row>, EngineError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    engine.range(space, from, Bound::Unbounded, Part::Whole, &mut |key, value| {
        bytes += key.len() + value.len();
        rows.push((key.into(), Bytes::copy_from_slice(value)));
        if bytes < BATCH_BYTES && rows.len() < BATCH_ROWS {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(rows)
}

/// Reads both, and says where they differ.
fn compare(old: &dyn Engine, new: &dyn Engine) -> Result<(), EngineError> {
    for space in Space::ALL {
        let mut after: Option<Box<[u8]>> = None;
        loop {
            let held = rows(old, space, after.as_deref())?;
            if held != rows(new, space, after.as_deref())? {
                let why = "what was written is not what is read".to_owned();
                return Err(EngineError::Damaged { doing: DOING, why });
            }
            let Some((last, _)) = held.last() else { break };
            after = Some(last.clone());
        }
    }
    Ok(())
}
