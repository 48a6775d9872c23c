//! How a member begins: its store is opened, without what is damaged in it, and its clock stands above all that it has ever said.
//!
//! That records are lost is on disk before the member goes on without them: killed in between it must not forget that it is behind.

use std::sync::Arc;

use model::Hlc;
use storage::{DataLoss, Engine, LossHandler, Store, StoreError};

use crate::core::Time;
use crate::meta::Meta;
use crate::rules::{Rule, Rules};

/// Notes that records are lost, in the member's record and by `save` on its disk. A cluster of one has nobody to be behind of,
/// unless it hears of others.
///
/// # Errors
/// Those of `save`.
pub fn note_lost<E>(
    record: &mut Meta,
    rules: Rules,
    save: impl FnOnce(&Meta) -> Result<(), E>,
) -> Result<(), E> {
    if !record.counts_losses() {
        return Ok(());
    }
    record.lost_records_under(rules);
    save(record)
}

/// Opens a member's store in an engine. A loss is handed to `set_aside`, and damaged records are taken out, once `lost` has noted
/// it in the record ([`note_lost`]).
///
/// # Errors
/// Those of [`Store::open_with_recovery`].
pub fn open_store(
    engine: Arc<dyn Engine>,
    record: &mut Meta,
    progress: &mut dyn FnMut(u64),
    lost: &mut dyn FnMut(&mut Meta) -> Result<(), String>,
    set_aside: LossHandler<'_>,
) -> Result<Store, StoreError> {
    let (key, marks) = (record.digest_key.clone(), record.stability.marks());
    let mut noted = false;
    let mut taken_out = |loss: DataLoss<'_>| {
        if !std::mem::replace(&mut noted, true) {
            lost(record)?;
        }
        set_aside(loss)
    };
    Store::open_with_recovery(engine, key, marks, progress, &mut taken_out)
}

/// The first timestamp of an incarnation: above all that the member has said of itself before (H11). None while no reservation for
/// it is on disk.
pub fn first_stamp(record: &Meta, time: &dyn Time, wall_ms: u64, rules: Rules) -> Option<Hlc> {
    if rules.hold(Rule::H11) {
        time.start_above(record.own_past());
    }
    time.tick(wall_ms)
}
