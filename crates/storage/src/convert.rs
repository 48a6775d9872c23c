//! From one engine to another: all rows are copied to a folder beside the old one, compared there, and that takes its place.

use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk_engine::{EngineKind, EngineOptions};
use crate::engine::{Batch, Engine, EngineError, Space, ValuePart};
use crate::recovery::{
    copy_attributes, find_link_or_mount, finish_replacement, install_staging_dir, prepare_staging_dir,
};

const OPERATION: &str = "convert the engine's folder";
/// So much is read before it is written, in bytes, and so many rows.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_ROWS: usize = 4_096;

/// A key and its value.
type Row = (Box<[u8]>, Bytes);

/// How far a conversion is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConversionProgress {
    /// Rows copied: each key has two or three.
    pub rows: u64,
    /// Which part of all keys was copied, of 2^32.
    pub token_fraction: u64,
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
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<ConversionProgress, EngineError> {
    let to_error = |error: io::Error| EngineError::io(OPERATION, &error);
    let from = EngineKind::detect(dir).ok_or_else(|| to_error(io::ErrorKind::NotFound.into()))?;
    finish_replacement(dir).map_err(to_error)?;
    if let Some(obstacle) = find_link_or_mount(dir).map_err(to_error)? {
        return Err(to_error(io::Error::new(io::ErrorKind::Unsupported, obstacle)));
    }
    // Nothing of the old one may be given up for this.
    let options = EngineOptions { allow_empty_replacement: false, cache_bytes: options.cache_bytes };
    let old = from.open(dir, &options)?.engine;
    let staging = prepare_staging_dir(dir).map_err(to_error)?;
    let copied = (|| {
        let new = to.open(&staging, &options)?.engine;
        let totals = copy(&*old, &*new, progress)?;
        new.flush()?;
        verify_copy(&*old, &*new)?;
        drop::<Arc<dyn Engine>>(new);
        copy_attributes(dir, &staging).map_err(to_error)?;
        Ok(totals)
    })();
    drop::<Arc<dyn Engine>>(old);
    match copied {
        Ok(_) => install_staging_dir(dir, &staging).map_err(to_error)?,
        Err(_) => finish_replacement(dir).map_err(to_error)?,
    }
    copied
}

fn copy(
    old: &dyn Engine,
    new: &dyn Engine,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<ConversionProgress, EngineError> {
    let mut totals = ConversionProgress::default();
    // The entries last: they take longest, and their order tells how far they are.
    for space in Space::ALL.into_iter().rev() {
        let mut after: Option<Box<[u8]>> = None;
        loop {
            let rows = read_rows(old, space, after.as_deref())?;
            let Some((last, _)) = rows.last() else { break };
            if let (Space::Entries, Some((token, _))) = (space, last.split_first_chunk::<4>()) {
                totals.token_fraction = u64::from(u32::from_be_bytes(*token));
            }
            after = Some(last.clone());
            totals.rows += rows.len() as u64;
            let mut batch = Batch::with_capacity(rows.len());
            for (key, value) in rows {
                batch.put(space, key, value);
            }
            new.wait_for_write_capacity();
            new.apply(&batch)?;
            progress(totals);
        }
    }
    Ok(totals)
}

/// Some rows behind this key.
fn read_rows(engine: &dyn Engine, space: Space, after: Option<&[u8]>) -> Result<Vec<Row>, EngineError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    engine.range(space, from, Bound::Unbounded, ValuePart::Full, &mut |key, value| {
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
fn verify_copy(old: &dyn Engine, new: &dyn Engine) -> Result<(), EngineError> {
    for space in Space::ALL {
        let mut after: Option<Box<[u8]>> = None;
        loop {
            let old_rows = read_rows(old, space, after.as_deref())?;
            if old_rows != read_rows(new, space, after.as_deref())? {
                let reason = "what was written is not what is read".to_owned();
                return Err(EngineError::Damaged { operation: OPERATION, reason });
            }
            let Some((last, _)) = old_rows.last() else { break };
            after = Some(last.clone());
        }
    }
    Ok(())
}
