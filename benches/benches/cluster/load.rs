//! Writes and reads rows over concurrent connections.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bench::bench::clients::run_clients;
use bench::bench::foreground::{ForegroundRequest, ForegroundStats, with_foreground_load};
use command::cluster::NodeSlot;
use tokio::time::timeout;

use crate::changes::Change;
use crate::options::Options;
use crate::system::{Acks, Client, System};

/// A write phase fails if a request takes this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// The only rows that the foreground load writes. Every node has them before it goes down, so a client's write
/// neither adds a key nor delivers a row that the node has missed.
pub const FOREGROUND_ROWS: Range<u64> = 1 << 31..(1 << 31) + 1_000;

/// Writes `rows` in batches of `batch_rows`, until all are written or `duration` has elapsed. Each connection has one
/// request in flight. Returns the number of batches written and the elapsed time.
pub async fn write_rows<S: System>(
    system: &S,
    slot: &NodeSlot,
    acks: Acks,
    options: &Options,
    rows: Range<u64>,
    batch_rows: u64,
    duration: Duration,
) -> io::Result<(u64, Duration)> {
    let connections = connect_clients(system, slot, acks, options).await?;
    let started_at = Instant::now();
    let first_row = |batch: u64| rows.end.min(rows.start + batch * batch_rows);
    let send = async |client: &mut S::Client, batch| {
        let numbers = first_row(batch)..first_row(batch + 1);
        let rows: Vec<_> = numbers.map(|number| options.row_source().get(number)).collect();
        timeout(STALL_TIMEOUT, client.put_batch(&rows)).await?
    };
    let should_send = |batch| first_row(batch) < rows.end && started_at.elapsed() < duration;
    Ok((run_clients(connections, should_send, send).await?, started_at.elapsed()))
}

/// Overwrites and deletes the rows of [`Options::changes`], with one request for each.
pub async fn change_rows<S: System>(
    system: &S,
    slot: &NodeSlot,
    acks: Acks,
    options: &Options,
) -> io::Result<()> {
    let changes = options.changes();
    let connections = connect_clients(system, slot, acks, options).await?;
    let send = async |client: &mut S::Client, index| {
        timeout(STALL_TIMEOUT, apply_change(client, changes.get(index, options.row_source()))).await?
    };
    run_clients(connections, |index| index < changes.count(), send).await.map(drop)
}

async fn apply_change(client: &mut impl Client, change: Change) -> io::Result<()> {
    match change {
        Change::Overwrite(key, value) => client.put(&key, &value).await.map(drop),
        Change::Delete(key) => client.delete(&key).await,
    }
}

pub async fn connect_clients<S: System>(
    system: &S,
    slot: &NodeSlot,
    acks: Acks,
    options: &Options,
) -> io::Result<Vec<S::Client>> {
    let mut connections = Vec::new();
    for _ in 0..options.clients {
        connections.push(system.connect(slot, acks).await?);
    }
    Ok(connections)
}

/// Runs `work` under the foreground load, which is spread over `slots`.
pub async fn run_beside_clients<S: System, T>(
    system: &S,
    slots: &[NodeSlot],
    acks: Acks,
    options: &Options,
    rate: u32,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<(T, ForegroundStats)> {
    let clients = slots.iter().cycle().take(options.clients.max(slots.len())).map(|slot| (slot, None));
    let send = async |(slot, idle_client): &mut (&NodeSlot, Option<S::Client>), request| {
        // A connection is reused only after a success, so that a late reply cannot answer the next request.
        if idle_client.is_none() {
            *idle_client = system.connect(slot, acks).await.ok();
        }
        let Some(mut client) = idle_client.take() else { return false };
        let has_succeeded = match request {
            ForegroundRequest::Read(random) => {
                let (key, _) =
                    options.row_source().get(options.changes().surviving_row(random % options.rows));
                client.get(&key).await.unwrap_or(false)
            }
            ForegroundRequest::Write(random) => {
                let Range { start, end } = FOREGROUND_ROWS;
                let (key, value) = options.row_source().get(start + random % (end - start));
                client.put(&key, &value).await.is_ok()
            }
        };
        *idle_client = has_succeeded.then_some(client);
        has_succeeded
    };
    let (result, stats) = with_foreground_load(rate, clients, send, work).await;
    Ok((result?, stats))
}
