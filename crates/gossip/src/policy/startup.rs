//! How a member begins: its store is opened, without what is damaged in it, and its clock stands above all that it has ever said.
//!
//! That records are lost is on disk before the member goes on without them: killed in between it must not forget that it is behind.

use std::sync::Arc;

use model::Hlc;
use storage::{DataLoss, Engine, LossHandler, Store, StoreError};

use crate::core::TimeSource;
use crate::meta::Meta;
use crate::rules::{Rule, Rules};

/// Notes that records are lost, in the member's record and by `save` on its disk. A cluster of one has nobody to be behind of,
/// unless it hears of others.
///
/// # Errors
/// Those of `save`.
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

/// Opens a member's store in an engine. A loss is handed to `set_aside`, and damaged records are taken out, once `lost` has noted
/// it in the record ([`persist_data_loss`]).
///
/// # Errors
/// Those of [`Store::open_with_recovery`].
pub fn open_store(
    engine: Arc<dyn Engine>,
    meta: &mut Meta,
    progress: &mut dyn FnMut(u64),
    on_data_loss: &mut dyn FnMut(&mut Meta) -> Result<(), String>,
    quarantine: LossHandler<'_>,
) -> Result<Store, StoreError> {
    let (key, gc_bounds) = (meta.digest_key.clone(), meta.stability.gc_bounds());
    let mut is_recorded = false;
    let mut handle_loss = |loss: DataLoss<'_>| {
        if !std::mem::replace(&mut is_recorded, true) {
            on_data_loss(meta)?;
        }
        quarantine(loss)
    };
    Store::open_with_recovery(engine, key, gc_bounds, progress, &mut handle_loss)
}

/// The first timestamp of an incarnation: above all that the member has said of itself before (H11). None while no reservation for
/// it is on disk.
pub fn first_timestamp(meta: &Meta, clock: &dyn TimeSource, wall_ms: u64, rules: Rules) -> Option<Hlc> {
    if rules.is_enabled(Rule::ClockStartsAboveWatermark) {
        clock.start_above(meta.clock_floor());
    }
    clock.tick(wall_ms)
}
