//! Writes rows over concurrent connections.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use command::cluster::NodeSlot;
use tokio::time::timeout;

use crate::options::Options;
use crate::system::{Acks, Client, System};

/// A write phase fails if no request starts for this long.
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
    let (next, started_at) = (Rc::new(Cell::new(0)), Instant::now());
    let writers: Vec<_> = connections
        .into_iter()
        .map(|mut client| {
            let (next, rows) = (Rc::clone(&next), options.row_source.clone());
            tokio::task::spawn_local(async move {
                while next.get() < count && started_at.elapsed() < duration {
                    let (key, value) = rows.get(first + next.replace(next.get() + 1));
                    client.put(&key, &value).await?;
                }
                io::Result::Ok(())
            })
        })
        .collect();
    for mut writer in writers {
        loop {
            let rows_before = next.get();
            match timeout(STALL_TIMEOUT, &mut writer).await {
                Ok(result) => break result??,
                Err(elapsed) if next.get() == rows_before => return Err(elapsed.into()),
                Err(_) => {}
            }
        }
    }
    Ok((next.get(), started_at.elapsed()))
}
