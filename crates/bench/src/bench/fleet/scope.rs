//! The part `scope`: the traffic, disk space and memory of a follower of some flags, first in a cluster that has only
//! those, and then beside many sessions that keep changing.

use std::time::Duration;

use command::cluster::FollowerOptions;

use super::args::{DATASET, FleetArgs};
use super::idle::{Usage, pause};
use super::nodes::{Fleet, require};
use crate::bench::dataset::Dataset;
use crate::bench::fill::KeyWriter;
use crate::bench::measure::{self, LoadSpec, Operation, OperationMix, QuorumArgs, StopCondition};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::work_dir::total_file_bytes;
use crate::error::CliError;
use crate::output;

const FLAGS: Dataset = Dataset { prefix: "flags/", ..DATASET };
const SESSIONS: Dataset = Dataset { prefix: "sessions/", ..DATASET };
const FLAG_COUNT: u64 = 1_000;
const WRITES_PER_SECOND: u64 = 1_000;
const FOLLOWER: usize = 1;

/// What a follower has used since its start with an empty disk.
struct Cost {
    /// The bytes of its link in both directions, up to the end of the initial sync and after it.
    sync_bytes: u64,
    later_bytes: u64,
    disk_bytes: u64,
    private_bytes: u64,
}

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    if Usage::read(std::process::id()).is_none() {
        output::print_stderr("skipping the part scope: /proc does not report the usage of processes");
        return Ok(());
    }
    let duration = Duration::from_secs(arguments.idle_seconds);
    fleet.start_members().await?;
    let hosts = fleet.nodes.hosts(fleet.members.clone())?;
    KeyWriter::new(&hosts, FLAGS, arguments.clients.into()).preload(FLAG_COUNT).await?;

    let sync_bytes = start_follower(fleet).await?;
    pause("measuring the follower without sessions", duration).await;
    let alone = stop_follower(fleet, sync_bytes).await?;

    KeyWriter::new(&hosts, SESSIONS, arguments.clients.into()).preload(arguments.sessions).await?;
    let sync_bytes = start_follower(fleet).await?;
    let load = measure::measure(LoadSpec {
        hosts,
        dataset: SESSIONS,
        key_count: arguments.sessions,
        mix: OperationMix::only(Operation::Put),
        quorums: QuorumArgs::default(),
        clients: arguments.clients.into(),
        threads: 1,
        rate: Some(WRITES_PER_SECOND),
        stop_condition: StopCondition::after(duration),
    })
    .await?;
    let beside_sessions = stop_follower(fleet, sync_bytes).await?;

    emit(ResultRow::new("writes outside the scope", load.requests_per_second(), "a second"))?;
    for (name, bytes, bytes_alone) in [
        ("scoped follower, initial sync", beside_sessions.sync_bytes, alone.sync_bytes),
        ("scoped follower, later traffic", beside_sessions.later_bytes, alone.later_bytes),
        ("scoped follower, disk", beside_sessions.disk_bytes, alone.disk_bytes),
        ("scoped follower, private memory", beside_sessions.private_bytes, alone.private_bytes),
    ] {
        let note = format!("{bytes} B beside {} sessions, and {bytes_alone} B without", arguments.sessions);
        emit(ResultRow::new(name, bytes as f64 / bytes_alone.max(1) as f64, "times").with_note(note))?;
    }
    Ok(())
}

/// Starts the follower, waits until it has all flags, and returns its traffic.
async fn start_follower(fleet: &mut Fleet) -> Result<u64, CliError> {
    let options =
        FollowerOptions { seeds: vec![fleet.nodes.host(0)?.url.clone()], ..FollowerOptions::default() };
    fleet.nodes.start_follower(
        FOLLOWER,
        &options,
        &["--follow-prefix".to_owned(), FLAGS.prefix.to_owned()],
    )?;
    fleet
        .wait_for("the follower to have the flags", fleet.followers.clone(), async |node| {
            let view = node.cluster().await?;
            require(view.node.ready != Some(false) && view.keys == FLAG_COUNT, || {
                format!("it has {} keys", view.keys)
            })
        })
        .await?;
    read_traffic(fleet).await
}

async fn read_traffic(fleet: &Fleet) -> Result<u64, CliError> {
    let follower = fleet.client(FOLLOWER)?.followers().await?.follower;
    let follower = follower.ok_or_else(|| CliError::Failed("the follower reports no traffic".to_owned()))?;
    Ok(follower.bytes_received + follower.bytes_sent)
}

/// Measures the follower, and then stops and erases it.
async fn stop_follower(fleet: &mut Fleet, sync_bytes: u64) -> Result<Cost, CliError> {
    let later_bytes = read_traffic(fleet).await?.saturating_sub(sync_bytes);
    let Some(Usage { private_bytes, .. }) = fleet.nodes.pid(FOLLOWER).and_then(Usage::read) else {
        return Err(fleet.node_error(FOLLOWER, "cannot read the memory", "it is not running").await);
    };
    fleet.nodes.stop(FOLLOWER).await?;
    let disk_bytes = total_file_bytes(&fleet.nodes.data_dir(FOLLOWER)?);
    fleet.nodes.wipe(FOLLOWER)?;
    Ok(Cost { sync_bytes, later_bytes, disk_bytes, private_bytes })
}
