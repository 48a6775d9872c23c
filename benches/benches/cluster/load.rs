//! Writes rows over concurrent connections.

use std::io;
use std::time::{Duration, Instant};

use bench::bench::clients::run_clients;
use command::cluster::NodeSlot;
use tokio::time::timeout;

use crate::options::Options;
use crate::system::{Acks, Client, System};

/// A write phase fails if a request takes this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// Writes rows, starting at number `first`, until `count` rows are written or `duration` has elapsed. Each
/// connection has one request in flight. Returns the number of rows written and the elapsed time.
pub async fn write_rows<S: System>(
    system: &S,
    slot: &NodeSlot,
    acks: Acks,
    options: &Options,
    first: u64,
    count: u64,
    duration: Duration,
) -> io::Result<(u64, Duration)> {
    let mut connections = Vec::new();
    for _ in 0..options.clients {
        connections.push(system.connect(slot, acks).await?);
    }
    let started_at = Instant::now();
    let send = async |client: &mut S::Client, number| {
        let (key, value) = options.row_source().get(first + number);
        timeout(STALL_TIMEOUT, client.put(&key, &value)).await?.map(drop)
    };
    let rows =
        run_clients(connections, |number| number < count && started_at.elapsed() < duration, send).await?;
    Ok((rows, started_at.elapsed()))
}
