//! Measures how the CPU time of a listing with values and of a prefix delete grows with the number of keys.

use std::time::Duration;

use super::ScenarioConfig;
use super::bulk::request_failed_error;
use super::report::{ResultRow, RowSink};
use crate::bench::fill::KeyAction;
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;

const OPERATIONS: [&str; 2] = ["listing with values", "prefix delete"];

pub(crate) async fn measure_ranges(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let (few, many) = (config.key_count.div_ceil(10), config.key_count);
    let (small, large) = (measure_cpu(nodes, config, few).await?, measure_cpu(nodes, config, many).await?);
    for ((name, small), large) in OPERATIONS.into_iter().zip(small).zip(large) {
        if small.is_zero() {
            return Err(CliError::Failed("this system does not report the CPU time of the node".to_owned()));
        }
        let note = format!("{small:.1?} for {few} keys, {large:.1?} for {many}");
        emit(ResultRow::new(name, large.div_duration_f64(small), "times the CPU").with_note(note))?;
    }
    Ok(())
}

/// Returns the CPU time of each of the `OPERATIONS` on a new node with `key_count` keys.
async fn measure_cpu(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    key_count: u64,
) -> Result<[Duration; 2], CliError> {
    nodes.start_and_wait(0, &[]).await?;
    let host = nodes.host(0)?;
    config.writer(&host).with_action(KeyAction::BatchedPut).preload(key_count).await?;
    nodes.wait_until_quiet().await;

    let before = nodes.sample_cpu();
    let listed = host.read_listing("/v1/kv?values=true").await.map_err(request_failed_error)?.key_count;
    let (listing_time, before) = (nodes.cpu_time_since(&before), nodes.sample_cpu());
    let deleted = host.control_client()?.delete_prefix(config.dataset.prefix.as_bytes()).await?;
    // A small delete fits in the write buffer, and would otherwise leave out the work of the engine.
    nodes.wait_until_quiet().await;
    let delete_time = nodes.cpu_time_since(&before);
    if [listed, deleted] != [key_count; 2] {
        return Err(CliError::Failed(format!(
            "of {key_count} keys, {listed} were listed and {deleted} deleted"
        )));
    }
    nodes.kill(0).await?;
    nodes.wipe(0)?;
    Ok([listing_time, delete_time])
}
