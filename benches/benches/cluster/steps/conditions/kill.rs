//! Measures how long compare-and-sets pause when a node is killed.

use std::io;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::failover::FailoverClient;
use super::{CLIENTS, Figures};
use crate::nodes::NODES;
use crate::options::Options;
use crate::replica_fault::ReplicaFault;
use crate::steps::{Cluster, with_cluster};
use crate::system::{CasClient, CasOutcome, Durability, Freshness, System};

const KILL_DELAY: Duration = Duration::from_secs(1);
/// The clients continue for at most this long after the kill, unless they still wait for a success. It covers the time
/// in which Mangrove's members declare the node down.
const OBSERVATION_MAX: Duration = Duration::from_secs(10);
/// The time limit for all clients to succeed again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// Kills the leader. Without one, it kills each node in a cluster of its own, and returns the worst results.
pub async fn measure<S: System>(system: &S, options: &Options) -> io::Result<Figures> {
    let mut longest_of_all = Duration::ZERO;
    let mut longest_of_one = Duration::ZERO;
    for node in 0..if system.has_leader() { 1 } else { NODES } {
        let (killed_at, successes) = with_cluster(system, Durability::Fsync, options, async |cluster| {
            cluster.wait_until_deciding().await?;
            let victim = if system.has_leader() { cluster.leader } else { node };
            kill_under_load(cluster, victim, options).await
        })
        .await?;
        let mut all_successes = successes.concat();
        all_successes.sort_unstable();
        longest_of_all = longest_of_all.max(longest_pause(&all_successes, killed_at));
        for times in &successes {
            longest_of_one = longest_of_one.max(longest_pause(times, killed_at));
        }
    }
    Ok(vec![
        ("longest pause of all clients, ms", longest_of_all.as_secs_f64() * 1e3),
        ("longest pause of one client, ms", longest_of_one.as_secs_f64() * 1e3),
    ])
}

/// Returns the time of the kill, and the times of each client's successes.
async fn kill_under_load<S: System>(
    cluster: &Cluster<'_, S>,
    victim: usize,
    options: &Options,
) -> io::Result<(Instant, Vec<Vec<Instant>>)> {
    let slots = cluster.nodes.slots();
    let pid = cluster.nodes.pid(victim).ok_or(io::ErrorKind::NotFound)?;
    let ends_at = Instant::now() + KILL_DELAY + options.duration.min(OBSERVATION_MAX);
    let clients = (0..CLIENTS).map(|number| {
        let client =
            FailoverClient::new(cluster.system, slots, number, Duration::from_millis(options.failover_ms));
        write_until(client, options.row_source().get(number as u64), ends_at)
    });
    let kill = async {
        sleep(KILL_DELAY).await;
        let killed_at = Instant::now();
        ReplicaFault::Killed.inject(&slots[victim], pid).map(|()| killed_at)
    };
    let (killed_at, successes) = tokio::join!(kill, timeout(RECOVERY_TIMEOUT, join_all(clients)));
    Ok((
        killed_at?,
        successes.map_err(|_| io::Error::other("a client did not succeed again after the kill"))?,
    ))
}

/// Updates a row until a write succeeds after `ends_at`. Returns the times of the successes.
async fn write_until<S: System>(
    mut client: FailoverClient<'_, S>,
    (key, value): (String, Vec<u8>),
    ends_at: Instant,
) -> Vec<Instant> {
    let mut successes = Vec::new();
    let mut version = None;
    while successes.last().is_none_or(|last| *last < ends_at) {
        // A write whose response was lost may have been stored, which the next one finds out through a conflict.
        let write = async |client: &mut S::CasClient| match client
            .compare_and_set(&key, version.as_ref(), &value)
            .await?
        {
            CasOutcome::Stored(stored) => {
                successes.push(Instant::now());
                Ok(Some(stored))
            }
            CasOutcome::Conflict => {
                Ok(client.read(&key, Freshness::Linearizable).await?.map(|(_, current)| current))
            }
            CasOutcome::Refused => Err(io::Error::other("the node refused the write")),
        };
        if let Ok(current) = client.send(write).await {
            version = current;
        }
    }
    successes
}

/// Returns the longest time after `killed_at` without a success. `successes` must be sorted.
fn longest_pause(successes: &[Instant], killed_at: Instant) -> Duration {
    let mut previous = killed_at;
    let mut longest = Duration::ZERO;
    for &success in successes.iter().filter(|success| **success > killed_at) {
        longest = longest.max(success - previous);
        previous = success;
    }
    longest
}
