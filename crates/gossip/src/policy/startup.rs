//! Starts a member: opens its store, removes damaged records, and advances its clock past all timestamps that
//! it has used before.
//!
//! The node records a data loss in its metadata before it removes the damaged records. Otherwise a crash
//! between the two steps would leave no sign that the node lacks data.

use std::error::Error;
use std::sync::Arc;

use model::Hlc;
use storage::{DataLoss, Engine, LossHandler, LossHandlerError, Store, StoreError};

use crate::core::TimeSource;
use crate::meta::Meta;
use crate::rules::{Rule, Rules};

/// Records a data loss in `meta` and persists `meta` with `save`. Does nothing if no other member could hold
/// a copy of the data; see `Meta::should_record_data_loss`.
pub fn persist_data_loss<E>(
    meta: &mut Meta,
    rules: Rules,
    save: impl FnOnce(&Meta) -> Result<(), E>,
) -> Result<(), E> {
    if !meta.should_record_data_loss() {
        return Ok(());
    }
    meta.mark_data_lost_with_rules(rules);
    save(meta)
}

/// Opens a member's store with [`Store::open_with_recovery`].
///
/// At the first data loss, this function calls `record_data_loss`, which must record the loss in the metadata
/// (see [`persist_data_loss`]). It then passes every loss, including the first, to `save_damaged_records`.
/// The store removes the records only after that.
pub fn open_store<E: Error + Send + Sync + 'static>(
    engine: Arc<dyn Engine>,
    meta: &mut Meta,
    on_progress: &mut dyn FnMut(u64),
    record_data_loss: &mut dyn FnMut(&mut Meta) -> Result<(), E>,
    save_damaged_records: LossHandler<'_>,
) -> Result<Store, StoreError> {
    let (digest_key, gc_bounds) = (meta.digest_key.clone(), meta.stability.gc_bounds());
    let mut is_loss_recorded = false;
    let mut handle_loss = |loss: DataLoss<'_>| {
        if !std::mem::replace(&mut is_loss_recorded, true) {
            record_data_loss(meta).map_err(|error| LossHandlerError::LossNotRecorded(Arc::new(error)))?;
        }
        save_damaged_records(loss)
    };
    Store::open_with_recovery(engine, digest_key, gc_bounds, on_progress, &mut handle_loss)
        .inspect(Store::allow_amendments)
}

/// Returns the first timestamp of a new incarnation (one run of the node). The timestamp is above the
/// *clock floor*, which is the later of two times: when the node joined, and when it last updated its
/// addresses.
///
/// A node with a slow clock could otherwise write below the *watermark*, the time up to which every member
/// has every write. The other members would discard such writes as already replaced. Only the simulator can
/// disable this safety rule.
///
/// The clock issues timestamps only up to a limit that is saved on disk. Returns `None` if a higher limit
/// must be saved first.
pub fn first_timestamp(meta: &Meta, clock: &dyn TimeSource, wall_ms: u64, rules: Rules) -> Option<Hlc> {
    if rules.is_enabled(Rule::ClockStartsAboveWatermark) {
        clock.advance_past(meta.clock_floor());
    }
    clock.tick(wall_ms)
}
