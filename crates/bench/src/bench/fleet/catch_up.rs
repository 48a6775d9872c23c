//! The part `catch-up`: the bytes that a follower needs after it missed writes and forgotten deletes, compared
//! with the bytes that a member needs.
//!
//! A member that is down stops the watermark, so it cannot miss a forgotten delete. The compared member
//! therefore keeps running, and is later restored from a backup that has the same data as the stopped follower.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use client::{Client, ClusterView, DeleteOptions, Operation, PutOptions};
use command::progress::Progress;
use model::Key;
use tokio::time::{Instant, sleep};

use super::args::{DATASET, FleetArgs};
use super::nodes::{Fleet, require, require_identical};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::error::CliError;

/// With two members, the restored one has a single source. With more, concurrent sessions could send it an
/// entry twice, which would favor the follower.
pub(super) const MEMBER_COUNT: usize = 2;
const RESTORED_MEMBER: usize = 1;
const FOLLOWER: usize = MEMBER_COUNT;

const BATCH_SIZE: usize = 1_000;
/// The maximum number of attempts per batch. Repeating a batch yields the same keys and values.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The traffic of a node from its restart until it was identical.
struct Traffic {
    /// The bytes in both directions.
    bytes: u64,
    entries_received: u64,
    elapsed: Duration,
}

impl Traffic {
    fn to_row(&self, name: &'static str) -> ResultRow {
        let (entries, seconds) = (self.entries_received, self.elapsed.as_secs_f64());
        let note = format!("both directions; {entries} entries received, identical after {seconds:.1} s");
        ResultRow::new(name, self.bytes as f64, "B").with_note(note)
    }
}

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let initial_state = fleet.start_members_with_keys(arguments).await?;
    fleet.start_follower(FOLLOWER, fleet.members.clone(), false)?;
    fleet.wait_followers_identical(&initial_state).await?;
    fleet.nodes.stop(FOLLOWER).await?;

    let data_dir = fleet.nodes.data_dir(RESTORED_MEMBER)?;
    let backup_dir = data_dir.with_extension("backup");
    let file_error =
        |error| CliError::Failed(format!("cannot back up or restore {}: {error}", data_dir.display()));
    fleet.nodes.stop(RESTORED_MEMBER).await?;
    copy_dir(&data_dir, &backup_dir).map_err(file_error)?;
    fleet.start_member(RESTORED_MEMBER)?;
    fleet.wait_members_identical().await?;

    let final_state = write_and_forget(fleet, arguments).await?;
    let follower = catch_up_follower(fleet, &final_state).await?;
    emit(follower.to_row("catch-up of a follower"))?;
    fleet.nodes.kill(FOLLOWER).await?;

    fleet.nodes.kill(RESTORED_MEMBER).await?;
    fleet.nodes.wipe(RESTORED_MEMBER)?;
    std::fs::rename(&backup_dir, &data_dir).map_err(file_error)?;
    let member = catch_up_member(fleet, &final_state).await?;
    emit(member.to_row("catch-up of a member"))?;
    let note = format!(
        "from {} to {} keys, after {} writes and {} forgotten deletes",
        initial_state.keys,
        final_state.keys,
        arguments.missed_keys,
        arguments.missed_keys / 2
    );
    emit(
        ResultRow::new("catch-up ratio", follower.bytes as f64 / member.bytes as f64, "times")
            .with_note(note),
    )
}

/// Writes `--missed-keys` keys, deletes every second one, and waits until the members have no tombstones. The
/// keys overlap with the initial ones, so the stopped follower has values that it must replace or remove.
async fn write_and_forget(fleet: &mut Fleet, arguments: &FleetArgs) -> Result<ClusterView, CliError> {
    let (written, deleted) = (arguments.missed_keys, arguments.missed_keys / 2);
    let key = |number| Key::new(DATASET.key(number)).map_err(|error| CliError::Failed(error.to_string()));
    let put = |number| {
        let mut value = Vec::new();
        DATASET.generate_value(number, 1, &mut value);
        Ok(Operation::Put { key: key(number)?, value: value.into(), options: PutOptions::default() })
    };
    send_batches(fleet, "writing keys", 0..written, put).await?;
    let delete = |number| Ok(Operation::Delete { key: key(2 * number)?, options: DeleteOptions::default() });
    send_batches(fleet, "deleting keys", 0..deleted, delete).await?;
    let expected_keys = written.max(arguments.keys) - deleted;
    fleet
        .wait_for("the members to forget the deletes", fleet.members.clone(), async |node| {
            let ClusterView { keys, tombstones, .. } = node.cluster().await?;
            require(keys == expected_keys && tombstones == 0, || {
                format!("it has {keys} keys and {tombstones} tombstones, instead of {expected_keys} and 0")
            })
        })
        .await?;
    fleet.wait_members_identical().await
}

/// Sends one operation for each number to the first member.
async fn send_batches(
    fleet: &mut Fleet,
    label: &str,
    numbers: Range<u64>,
    operation: impl Fn(u64) -> Result<Operation, CliError>,
) -> Result<(), CliError> {
    let (member, progress) = (fleet.client(0)?, Progress::new(label, numbers.end));
    for first in numbers.clone().step_by(BATCH_SIZE) {
        let batch = (first..numbers.end).take(BATCH_SIZE).map(&operation).collect::<Result<Vec<_>, _>>()?;
        let mut attempts = 1;
        while let Err(reason) = send_batch(&member, &batch).await {
            if attempts == ATTEMPTS_MAX {
                return Err(fleet.node_error(0, &format!("{label} failed"), &reason).await);
            }
            attempts += 1;
            sleep(RETRY_DELAY).await;
        }
        progress.add(batch.len() as u64);
    }
    Ok(())
}

async fn send_batch(member: &Client, batch: &[Operation]) -> Result<(), String> {
    let results = member.batch(batch).await.map_err(|error| error.to_string())?;
    results.into_iter().try_for_each(|result| result.map(drop).map_err(|problem| problem.detail))
}

async fn catch_up_follower(fleet: &mut Fleet, final_state: &ClusterView) -> Result<Traffic, CliError> {
    let started_at = Instant::now();
    fleet.start_follower(FOLLOWER, fleet.members.clone(), false)?;
    fleet
        .wait_for("the follower to catch up", fleet.followers.clone(), async |node| {
            require_identical(&node.cluster().await?, final_state)?;
            // The staleness is unknown until the session has ended, so its last bytes are counted too.
            let staleness = node.followers().await?.follower.and_then(|follower| follower.staleness_ms);
            require(staleness.is_some(), || "it is identical, but its staleness is unknown".to_owned())
        })
        .await?;
    let elapsed = started_at.elapsed();
    let follower = fleet.client(FOLLOWER)?.followers().await?.follower;
    let follower = follower.ok_or_else(|| CliError::Failed("the follower reports no traffic".to_owned()))?;
    let bytes = follower.bytes_received + follower.bytes_sent;
    Ok(Traffic { bytes, entries_received: follower.entries_received, elapsed })
}

async fn catch_up_member(fleet: &mut Fleet, final_state: &ClusterView) -> Result<Traffic, CliError> {
    let started_at = Instant::now();
    fleet.start_member(RESTORED_MEMBER)?;
    fleet
        .wait_for("the restored member to catch up", RESTORED_MEMBER..RESTORED_MEMBER + 1, async |node| {
            require_identical(&node.cluster().await?, final_state)?;
            // The totals include only the sessions that have ended.
            let repairs = node.repairs().await?;
            let is_running = repairs.repairs.iter().any(|session| session.outcome.is_none());
            require(repairs.totals.received > 0 && !is_running, || "its repair has not ended".to_owned())
        })
        .await?;
    let elapsed = started_at.elapsed();
    let totals = fleet.client(RESTORED_MEMBER)?.repairs().await?.totals;
    Ok(Traffic {
        bytes: totals.bytes_received + totals.bytes_sent,
        entries_received: totals.received,
        elapsed,
    })
}

fn copy_dir(source: &Path, target: &Path) -> io::Result<()> {
    std::fs::create_dir(target)?;
    std::fs::set_permissions(target, source.metadata()?.permissions())?;
    for entry in std::fs::read_dir(source)? {
        let entry = entry?;
        let target = target.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
