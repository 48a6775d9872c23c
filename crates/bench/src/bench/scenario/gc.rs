//! The `deletes` and `ttl` scenarios, which measure garbage collection.
//!
//! A tombstone is removed in two stages. Once every member has the delete, the tombstone is *collected*: it
//! leaves the Merkle tree. After a grace period (`--forget-grace`), it is *purged* from disk. The API calls
//! this garbage collection "forgetting".
//!
//! The names and units of the results are stable identifiers in the `--json` output. In them, a "row" is a
//! stored key or tombstone, and "a second" means "per second".

use std::sync::Arc;
use std::time::Duration;

use client::ClusterView;
use tokio::time::{Instant, sleep};

use super::report::{ResultRow, RowSink};
use super::{NODE_COUNT, ScenarioConfig};
use crate::bench::connection::Host;
use crate::bench::fill::{KeyAction, KeyWriter};
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;

/// The smallest `--forget-grace` that a node accepts.
const PURGE_GRACE_MINUTES: u64 = 6;
/// The time limit for each garbage collection stage. It is far above the expected time.
const GC_TIMEOUT: Duration = Duration::from_secs(1_800);
const GC_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An estimate of the write rate. The TTL is set to the estimated time to write all keys, so that most keys
/// have not yet expired when the last key is written.
const ASSUMED_WRITES_PER_SECOND: u64 = 5_000;
const TTL_SECONDS_MIN: u64 = 5;

/// A three-node cluster with garbage collection enabled. `hosts` lists only the running nodes.
struct GcCluster<'a> {
    nodes: &'a mut BenchCluster,
    hosts: Vec<Arc<Host>>,
    config: &'a ScenarioConfig,
}

impl<'a> GcCluster<'a> {
    async fn start(
        nodes: &'a mut BenchCluster,
        config: &'a ScenarioConfig,
    ) -> Result<GcCluster<'a>, CliError> {
        nodes.start_all(&Self::node_flags()).await?;
        Ok(GcCluster { hosts: nodes.hosts(0..NODE_COUNT)?, nodes, config })
    }

    fn node_flags() -> [String; 6] {
        let grace = format!("{PURGE_GRACE_MINUTES}m");
        ["--durability", "interval", "--forget-deletes", "on", "--forget-grace", &grace].map(str::to_owned)
    }

    /// Applies `action` to every key, distributing the requests round-robin over the running nodes.
    async fn apply_to_all_keys(&self, action: KeyAction, label: &str) -> Result<(), CliError> {
        let writer = KeyWriter::new(&self.hosts, self.config.dataset, self.config.clients);
        writer.with_action(action).write_range(label, 0..self.config.key_count, 0).await
    }

    async fn fetch_cluster_views(&self) -> Result<Vec<ClusterView>, CliError> {
        let mut views = Vec::new();
        for host in &self.hosts {
            views.push(host.control_client()?.cluster().await?);
        }
        Ok(views)
    }

    /// Waits until all roots are equal and `condition` holds on every node. Returns the time elapsed since
    /// `started_at`.
    async fn wait_until(
        &self,
        label: &str,
        started_at: Instant,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Result<Duration, CliError> {
        loop {
            let views = self.fetch_cluster_views().await?;
            let roots_equal = views.windows(2).all(|pair| matches!(pair, [a, b] if a.root == b.root));
            if roots_equal && views.iter().all(&condition) {
                return Ok(started_at.elapsed());
            }
            if started_at.elapsed() >= GC_TIMEOUT {
                let summaries: Vec<String> = views.iter().map(describe_gc_progress).collect();
                let summaries = summaries.join("; ");
                return Err(CliError::Failed(format!("{label}: timeout after {GC_TIMEOUT:?}: {summaries}")));
            }
            sleep(GC_POLL_INTERVAL).await;
        }
    }

    /// Reports the current resource usage: records on disk, resident memory, file sizes, and the memory of
    /// the Merkle tree and the sketch (a rateless IBLT that finds differences between nodes).
    async fn report_footprint(&self, stage: &str, emit: RowSink<'_>) -> Result<(), CliError> {
        let views = self.fetch_cluster_views().await?;
        let sum = |field: fn(&ClusterView) -> u64| views.iter().map(field).sum::<u64>() as f64;
        let note = |detail: &str| format!("{stage}; {detail}, all nodes");
        let node_count = views.len() as f64;
        emit(
            ResultRow::new("rows a node has on disk", sum(records_on_disk) / node_count, "").with_note(stage),
        )?;
        let tree_row = ResultRow::new("tree and sketch", sum(|view| view.tree_bytes) / 1_024.0, "KiB");
        emit(tree_row.with_note(note("memory")))?;
        if let Some(resident) = self.nodes.resident_bytes() {
            let row = ResultRow::new("processes", to_mib(resident as f64), "MiB");
            emit(row.with_note(note("resident memory including storage engine caches")))?;
        }
        let files_row = ResultRow::new("files", to_mib(self.nodes.disk_bytes() as f64), "MiB");
        emit(files_row.with_note(note("size on disk including freed space kept for reuse")))
    }
}

/// Returns the number of live keys and tombstones on disk. Despite its name, `waiting.purged` counts the
/// tombstones that have left the tree and still await their purge from disk.
fn records_on_disk(view: &ClusterView) -> u64 {
    view.keys + view.tombstones + view.forgetting.waiting.purged
}

fn to_mib(bytes: f64) -> f64 {
    bytes / f64::from(1 << 20)
}

fn describe_gc_progress(view: &ClusterView) -> String {
    let blocker = view.forgetting.waits_for.as_ref().map_or("no node", |blocker| &blocker.name);
    format!(
        "{}: {} keys, {} tombstones, {} awaiting purge, a tree of {} bytes, waiting for {blocker}",
        view.node.name, view.keys, view.tombstones, view.forgetting.waiting.purged, view.tree_bytes
    )
}

/// Writes and deletes all keys, then measures how much memory and disk space is reclaimed, and when.
pub(crate) async fn measure_deletes(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let cluster = GcCluster::start(nodes, config).await?;
    cluster.report_footprint("empty", emit).await?;
    cluster.apply_to_all_keys(KeyAction::Put, "writing keys").await?;
    cluster.wait_until("replicating all keys", Instant::now(), |view| view.keys == config.key_count).await?;
    cluster.report_footprint("all keys written", emit).await?;
    let started_at = Instant::now();
    cluster.apply_to_all_keys(KeyAction::Delete, "deleting keys").await?;
    let deleted_at = Instant::now();
    let rate = config.key_count as f64 / deleted_at.duration_since(started_at).as_secs_f64().max(0.001);
    emit(ResultRow::new("deletes", rate, "a second").with_note(format!("{} keys", config.key_count)))?;
    let propagation_time =
        cluster.wait_until("replicating all deletes", deleted_at, |view| view.keys == 0).await?;
    emit(
        ResultRow::new("known to all nodes", propagation_time.as_secs_f64(), "s")
            .with_note("after the last delete"),
    )?;
    let is_tree_empty = |view: &ClusterView| view.keys + view.tombstones == 0;
    let gc_time = cluster.wait_until("collecting tombstones", deleted_at, is_tree_empty).await?;
    // The time until every tombstone was collected, so that no node counts it any longer.
    emit(
        ResultRow::new("tombstones out of tree and count", gc_time.as_secs_f64(), "s")
            .with_note("after the last delete"),
    )?;
    cluster.report_footprint("tombstones out of the trees", emit).await?;
    let purge_time =
        cluster.wait_until("purging all tombstones", deleted_at, |view| records_on_disk(view) == 0).await?;
    let note = format!("after the last delete; the grace period is {PURGE_GRACE_MINUTES} min");
    emit(ResultRow::new("tombstones off the disks", purge_time.as_secs_f64(), "s").with_note(note))?;
    cluster.report_footprint("tombstones off the disks", emit).await
}

/// Writes all keys with a TTL while one node is down, then measures the time until they have expired and are
/// removed from disk.
pub(crate) async fn measure_expiry(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let mut cluster = GcCluster::start(nodes, config).await?;
    let last_node = NODE_COUNT - 1;
    cluster.nodes.stop(last_node).await?;
    cluster.hosts.truncate(last_node);
    cluster.report_footprint("empty, one node down", emit).await?;
    let empty_tree_bytes = cluster.fetch_cluster_views().await?.iter().map(|view| view.tree_bytes).max();
    let ttl_seconds = (config.key_count / ASSUMED_WRITES_PER_SECOND).max(TTL_SECONDS_MIN);
    cluster.apply_to_all_keys(KeyAction::PutWithTtl(ttl_seconds), "writing keys that expire").await?;
    let written_at = Instant::now();
    cluster.report_footprint("all keys written", emit).await?;
    let expired_at = written_at + Duration::from_secs(ttl_seconds);
    let purge_time =
        cluster.wait_until("purging keys", written_at, |view| records_on_disk(view) == 0).await?;
    let purge_time_after_expiry = purge_time.saturating_sub(expired_at.duration_since(written_at));
    let note = format!(
        "after the last of {} keys expired; the TTL is {ttl_seconds} s; one node is down",
        config.key_count
    );
    // The time from the last expiry until all records were purged from disk.
    emit(
        ResultRow::new("nothing left of any key", purge_time_after_expiry.as_secs_f64(), "s").with_note(note),
    )?;
    // A tree shrinks later if an anti-entropy session was reading it while the keys were removed.
    let has_shrunk = |view: &ClusterView| Some(view.tree_bytes) <= empty_tree_bytes;
    cluster.wait_until("shrinking the trees", Instant::now(), has_shrunk).await?;
    cluster.report_footprint("all expired", emit).await?;
    cluster.nodes.start(last_node, &GcCluster::node_flags())?;
    let started_at = Instant::now();
    cluster.nodes.wait_ready(last_node).await?;
    cluster.hosts.push(cluster.nodes.host(last_node)?);
    let rejoin_time =
        cluster.wait_until("syncing the third node", started_at, |view| records_on_disk(view) == 0).await?;
    // The time until the restarted node was in sync, and as empty as the other two.
    emit(
        ResultRow::new("the third node back, as empty", rejoin_time.as_secs_f64(), "s")
            .with_note("after its process started"),
    )
}
