//! Checks and measures a member's disk in the background.

use std::sync::Arc;

use settings::Settings;
use tokio_util::sync::CancellationToken;

use crate::host::disk::disk_space::{DiskMeasurement, log_low_space_transition};
use crate::host::tasks;
use crate::member::state::NodeState;
use crate::replica::Supervisor;

/// Measures the disk of a member's open store, and limits the store's hints. This may block on the disk.
///
/// The result counts the hints as free space. The store discards them before that space is needed, so they never cause the
/// refusal of a write.
pub fn measure_and_limit_hints(supervisor: &Supervisor) -> Option<DiskMeasurement> {
    let measured = supervisor.refresh_budgets();
    let (_, store) = supervisor.open_stores().pop()?;
    let measured = measured.map(|measured| measured.after_freeing(store.hint_bytes()));
    let budget =
        measured.map_or(u64::MAX, |measured| measured.hint_budget(supervisor.settings.disk_kept_free));
    store.set_hint_limit(budget.min(supervisor.settings.hint_bytes_max));
    measured
}

/// Spawns a task that checks and measures a member's disk until `stop` is cancelled.
pub fn spawn_monitor(node_state: &Arc<NodeState>, settings: &Settings, stop: CancellationToken) {
    let (node_state, supervisor) = (Arc::clone(node_state), Arc::clone(&node_state.supervisor));
    let (engine_dir, configured_min_free) = (settings.data_dir.join("engine"), settings.disk_kept_free);
    let data_dir = settings.data_dir.clone();
    let check = move || {
        let (supervisor, space) = (&node_state.supervisor, &node_state.supervisor.disk_space);
        supervisor.check_disk();
        node_state.set_damaged_engine_dirs(storage::list_damaged_dirs(&engine_dir));
        if let Some(member) = node_state.member() {
            node_state.damage.forget_if_accepted(&member);
        }
        let measure =
            || measure_and_limit_hints(supervisor).or_else(|| DiskMeasurement::measure(&engine_dir, None));
        let mut measured = measure();
        // The engine's needs count only if it shares the history's disk.
        let history_disk = DiskMeasurement::measure(&data_dir, None)
            .map(|disk| measured.filter(|engine_disk| engine_disk.size == disk.size).unwrap_or(disk));
        if history_disk.is_some_and(|disk| node_state.changes.fit_into(disk.spare_bytes(configured_min_free)))
        {
            measured = measure();
        }
        if measured.is_some_and(|measured| space.apply_measurement(measured, configured_min_free)) {
            log_low_space_transition(space);
        }
    };
    tasks::spawn(stop.run_until_cancelled_owned(async move {
        loop {
            // Each check is awaited, so a hung disk ties up only one blocking thread.
            let _ = tokio::task::spawn_blocking(check.clone()).await;
            supervisor.disk_space.wait_for_measurement().await;
        }
    }));
}
