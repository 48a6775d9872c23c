//! The part `recovery`: the time from the end of a fault until a follower is identical again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use command::progress::Progress;
use tokio::time::{Instant, sleep};

use super::args::FleetArgs;
use super::nodes::{Fleet, put_value, require, require_identical};
use super::proxy::Link;
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::error::CliError;

/// One connection of a flaky link cannot carry a value of this size.
pub(super) const VALUE_BYTES: usize = 100_000;
/// The part of a value by which it is found in the store's files. It lies within one chunk of either engine.
const NEEDLE: std::ops::Range<usize> = 9_000..9_016;

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    fleet.start_members_with_keys(arguments).await?;
    let proxy = fleet.start_follower_behind_proxy().await?;
    let (member, follower) = (fleet.client(0)?, fleet.client(fleet.followers.start)?);
    let seconds = arguments.fault_seconds;
    for (name, link) in
        [("recovery from a silent link", Link::Silent), ("recovery from a flaky link", Link::Flaky)]
    {
        proxy.set(link);
        let progress = Progress::new("writing during the fault", seconds);
        for second in 0..seconds {
            put_value(&member, &format!("{link:?}/{second}"), second, VALUE_BYTES).await?;
            sleep(Duration::from_secs(1)).await;
            progress.add(1);
        }
        drop(progress);
        let state = member.cluster().await?;
        let missing = state.keys.saturating_sub(follower.cluster().await?.keys);
        proxy.set(Link::Healthy);
        let ended_at = Instant::now();
        fleet.wait_followers_identical(&state).await?;
        let note = format!("after {seconds} s, in which it missed {missing} of {seconds} writes");
        emit(ResultRow::new(name, ended_at.elapsed().as_secs_f64(), "s").with_note(note))?;
    }
    emit(recover_from_damage(fleet).await?)
}

/// Damages a value in the files of the stopped follower, and times it from its start until it returns that value.
async fn recover_from_damage(fleet: &mut Fleet) -> Result<ResultRow, CliError> {
    let (member, index) = (fleet.client(0)?, fleet.followers.start);
    let (key, value) = put_value(&member, "damaged", u64::MAX, VALUE_BYTES).await?;
    let state = member.cluster().await?;
    fleet.wait_followers_identical(&state).await?;
    fleet.nodes.stop(index).await?;
    flip_bit(&fleet.nodes.data_dir(index)?, value.get(NEEDLE).unwrap_or(&value))
        .map_err(|error| CliError::Failed(format!("cannot damage the follower's store: {error}")))?;
    let started_at = Instant::now();
    fleet.start_follower(index, fleet.members.clone(), false)?;
    fleet
        .wait_for("the follower to replace its damaged store", fleet.followers.clone(), async |node| {
            // The root alone proves nothing, because it is computed from the stored digests.
            require(node.get(&key).await?.value.is_some(), || "it lacks the damaged key".to_owned())?;
            require_identical(&node.cluster().await?, &state)
        })
        .await?;
    let seconds = started_at.elapsed().as_secs_f64();
    let received = fleet.client(index)?.followers().await?.follower.map_or(0, |view| view.entries_received);
    let note = format!("from its start; {received} entries received");
    Ok(ResultRow::new("recovery from a damaged store", seconds, "s").with_note(note))
}

/// Flips a bit of `needle` in each file that contains it.
fn flip_bit(dir: &Path, needle: &[u8]) -> io::Result<()> {
    let mut result = Err(io::Error::other("no file contains the value"));
    for file in walkdir::WalkDir::new(dir).into_iter().flatten().filter(|file| file.file_type().is_file()) {
        let offset = fs::read(file.path())?.windows(needle.len()).position(|window| window == needle);
        if let Some((offset, byte)) = offset.zip(needle.first()) {
            File::options().write(true).open(file.path())?.write_all_at(&[byte ^ 1], offset as u64)?;
            result = Ok(());
        }
    }
    result
}
