//! The part `fill`: the time until new followers are identical, and until a write is on all of them.

use std::ops::Range;
use std::time::Duration;

use client::{Change, Notification, WatchOptions};
use command::progress::Progress;
use futures_util::future::try_join_all;
use futures_util::{Stream, StreamExt};
use model::Key;
use tokio::time::{Instant, sleep, timeout};

use super::args::{DATASET, FleetArgs};
use super::nodes::{Fleet, require};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;

/// The prefix of the keys whose replication is timed.
const TIMED_PREFIX: &str = "timed/";

/// The pause before each timed write, which lets the nodes finish the work of the previous one.
const WRITE_PAUSE: Duration = Duration::from_millis(50);
const WRITE_PAUSE_PER_MEMBER: Duration = Duration::from_millis(3);

/// Writes the keys to the members, starts all followers, and returns the time until they are identical.
pub(super) async fn fill_followers(fleet: &mut Fleet, arguments: &FleetArgs) -> Result<ResultRow, CliError> {
    let member = fleet.start_members_with_keys(arguments).await?;
    let (follower_count, relay_count) = (fleet.followers.len(), arguments.relay_count());
    let started_at = Instant::now();
    for (position, index) in fleet.followers.clone().enumerate() {
        let relay = is_relay(position, relay_count, follower_count);
        fleet.start_follower(index, fleet.members.clone(), relay)?;
    }
    fleet.wait_followers_identical(&member).await?;
    let note = format!("{follower_count} followers, {relay_count} of them relays, {} keys", member.keys);
    Ok(ResultRow::new("all followers identical", started_at.elapsed().as_secs_f64(), "s").with_note(note))
}

/// Spreads the relays evenly over the start order, so that they have no head start on the leaves.
fn is_relay(position: usize, relay_count: usize, follower_count: usize) -> bool {
    position * relay_count % follower_count < relay_count
}

/// Measures the time from the start of a write at a member until a watch on every follower has reported it.
pub(super) async fn measure_write_latency(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    wait_connected(fleet).await?;
    let latencies = time_writes(fleet, fleet.followers.clone(), arguments.writes).await?;
    let member = fleet.wait_members_identical().await?;
    fleet.wait_followers_identical(&member).await?;
    let depth = fleet.client(0)?.followers().await?.fleet.depth_max;
    let note = format!("{} writes, from the start of the PUT; tree depth {depth}", arguments.writes);
    emit(ResultRow::new("write on all followers, p50", latencies.median(), "ms").with_note(note))?;
    emit(ResultRow::new("write on all followers, p99", latencies.percentile(99), "ms"))?;
    emit(ResultRow::new("write on all followers, max", latencies.percentile(100), "ms"))
}

/// Writes `count` keys at the members in turn. Returns the milliseconds until a watch on each node in `watched` has reported them.
pub(super) async fn time_writes(
    fleet: &mut Fleet,
    watched: Range<usize>,
    count: u64,
) -> Result<Samples, CliError> {
    let mut watches = Vec::new();
    for index in watched {
        match fleet.client(index)?.watch(TIMED_PREFIX.as_bytes(), WatchOptions::default()).await {
            Ok(watch) => watches.push((index, watch)),
            Err(error) => {
                return Err(fleet.node_error(index, "cannot open a watch", &error.to_string()).await);
            }
        }
    }
    let members = fleet.members.clone().map(|index| fleet.client(index)).collect::<Result<Vec<_>, _>>()?;
    let progress = Progress::new("timing writes", count);
    let (time_limit, mut latencies) = (fleet.wait_timeout, Vec::new());
    for (number, member) in (0..count).zip(members.iter().cycle()) {
        sleep(WRITE_PAUSE.max(WRITE_PAUSE_PER_MEMBER * members.len() as u32)).await;
        let key = Key::new(format!("{TIMED_PREFIX}{number}"))
            .map_err(|error| CliError::Failed(error.to_string()))?;
        let (key, mut value) = (&key, Vec::new());
        DATASET.generate_value(number, 0, &mut value);
        let started_at = Instant::now();
        member.put(key, value).await?;
        let arrivals = watches.iter_mut().map(|(index, watch)| async move {
            let result = timeout(time_limit, wait_for_put(watch, key)).await;
            result
                .unwrap_or_else(|_| Err(format!("no event within {time_limit:?}")))
                .map_err(|reason| (*index, reason))
        });
        if let Err((index, reason)) = try_join_all(arrivals).await {
            return Err(fleet.node_error(index, &format!("a node did not report {key}"), &reason).await);
        }
        latencies.push(started_at.elapsed().as_secs_f64() * 1000.0);
        progress.add(1);
    }
    Ok(Samples::from_iter(latencies))
}

/// Waits until every follower has an upstream. A follower can be identical and have none, because a relay has
/// just displaced it.
pub(super) async fn wait_connected(fleet: &mut Fleet) -> Result<(), CliError> {
    fleet
        .wait_for("the followers to connect", fleet.followers.clone(), async |node| {
            let upstream = node.followers().await?.follower.and_then(|follower| follower.upstream);
            require(upstream.is_some(), || "it has no upstream".to_owned())
        })
        .await
}

/// Reads a watch until it reports a value for `key`. Returns the reason if the watch is interrupted.
async fn wait_for_put(
    watch: &mut (impl Stream<Item = Result<Notification, client::Error>> + Unpin),
    key: &Key,
) -> Result<(), String> {
    while let Some(notification) = watch.next().await {
        let Notification::Event(event) = notification.map_err(|error| error.to_string())? else { continue };
        match event.change {
            Change::Put { listed, .. } if listed.key == *key => return Ok(()),
            Change::Put { .. } | Change::Delete { .. } => {}
            Change::Reset { reason } => return Err(format!("its watch was reset: {reason}")),
            Change::Disconnected { reason } => return Err(format!("its watch was disconnected: {reason}")),
        }
    }
    Err("its watch has ended".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spreads_the_requested_number_of_relays() {
        let relays = |relays, followers| -> Vec<usize> {
            (0..followers).filter(|position| is_relay(*position, relays, followers)).collect()
        };
        assert_eq!(relays(3, 30), [0, 10, 20]);
        for count in 0..=17 {
            assert_eq!(relays(count, 17).len(), count);
        }
    }
}
