//! Measures clients at all nodes that increment one number.

use std::io;
use std::time::Instant;

use futures_util::future::try_join_all;

use super::failover::FailoverClient;
use super::{CLIENTS, Figures, REQUEST_TIMEOUT};
use crate::options::Options;
use crate::steps::with_cluster;
use crate::system::{CasClient, CasOutcome, Durability, Freshness, System};

const KEY: &str = "number";

/// The outcomes of one client's requests.
#[derive(Default)]
struct Tally {
    successes: u64,
    conflicts: u64,
    /// The failed reads, and the writes that a node refused without storing them.
    refusals: u64,
    unknown_outcomes: u64,
}

pub async fn measure<S: System>(system: &S, freshness: Freshness, options: &Options) -> io::Result<Figures> {
    with_cluster(system, Durability::Fsync, options, async |cluster| {
        cluster.wait_until_deciding().await?;
        let new_client = |number| FailoverClient::new(system, cluster.nodes.slots(), number, REQUEST_TIMEOUT);
        let started_at = Instant::now();
        let ends_at = started_at + options.duration;
        let clients = (0..CLIENTS).map(|number| increment_until(new_client(number), freshness, ends_at));
        let tallies = try_join_all(clients).await?;
        let elapsed = started_at.elapsed();
        let last = new_client(0).send(async |client| client.read(KEY, Freshness::Linearizable).await).await?;
        let final_number = last.map_or(Ok(0), |(value, _)| parse_number(&value))?;
        let total = |count: fn(&Tally) -> u64| tallies.iter().map(count).sum::<u64>() as f64;
        let successes = total(|tally| tally.successes);
        let unknown_outcomes = total(|tally| tally.unknown_outcomes);
        if final_number as f64 > successes + unknown_outcomes {
            return Err(io::Error::other(format!("{successes} increments resulted in {final_number}")));
        }
        let successes_by_client = tallies.iter().map(|tally| tally.successes);
        Ok(vec![
            ("successes/s", successes / elapsed.as_secs_f64()),
            ("conflicts/s", total(|tally| tally.conflicts) / elapsed.as_secs_f64()),
            ("lost updates", (successes - final_number as f64).max(0.0)),
            ("unknown outcomes", unknown_outcomes),
            ("refused requests", total(|tally| tally.refusals)),
            ("fewest successes of a client", successes_by_client.clone().min().unwrap_or(0) as f64),
            ("most successes of a client", successes_by_client.max().unwrap_or(0) as f64),
        ])
    })
    .await
}

async fn increment_until<S: System>(
    mut client: FailoverClient<'_, S>,
    freshness: Freshness,
    ends_at: Instant,
) -> io::Result<Tally> {
    let mut tally = Tally::default();
    while Instant::now() < ends_at {
        let Ok(current) = client.send(async |client| client.read(KEY, freshness).await).await else {
            tally.refusals += 1;
            continue;
        };
        let number = current.as_ref().map_or(Ok(0), |(value, _)| parse_number(value))?;
        let next = (number + 1).to_string();
        let expected = current.as_ref().map(|(_, version)| version);
        match client.send(async |client| client.compare_and_set(KEY, expected, next.as_bytes()).await).await {
            Ok(CasOutcome::Stored(_)) => tally.successes += 1,
            Ok(CasOutcome::Conflict) => tally.conflicts += 1,
            Ok(CasOutcome::Refused) => tally.refusals += 1,
            Err(_) => tally.unknown_outcomes += 1,
        }
    }
    Ok(tally)
}

fn parse_number(value: &[u8]) -> io::Result<u64> {
    String::from_utf8_lossy(value).parse().map_err(io::Error::other)
}
