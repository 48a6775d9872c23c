//! Copies rows from one engine to another.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use crate::engine::{Batch, Engine, EngineError, Space, ValuePart};

/// A batch of rows is written once it reaches this size or `BATCH_ROWS` rows.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_ROWS: usize = 4_096;

/// A key and its value.
type Row = (Box<[u8]>, Bytes);

/// Copies all rows of one space. After each batch, `progress` receives its last key and its number of rows.
pub(crate) fn copy_space(
    source: &dyn Engine,
    target: &dyn Engine,
    space: Space,
    progress: &mut dyn FnMut(&[u8], usize),
) -> Result<(), EngineError> {
    let mut after: Option<Box<[u8]>> = None;
    loop {
        let rows = read_rows(source, space, after.as_deref())?;
        after = rows.last().map(|(key, _)| key.clone());
        let Some(last_key) = &after else { return Ok(()) };
        let mut batch = Batch::with_capacity(rows.len());
        for (key, value) in rows {
            batch.put(space, key, value);
        }
        if space == Space::Entries {
            batch.mark_as_load();
        }
        target.wait_for_write_capacity();
        target.apply(&batch)?;
        progress(last_key, batch.writes().len());
    }
}

/// Reads the next batch of rows, starting after the key `after`.
pub(crate) fn read_rows(
    engine: &dyn Engine,
    space: Space,
    after: Option<&[u8]>,
) -> Result<Vec<Row>, EngineError> {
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
