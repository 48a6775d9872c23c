//! Generates rows and writes them over concurrent connections.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use command::cluster::NodeSlot;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use tokio::time::timeout_at;

use crate::system::{Acks, Client, System};

/// Limits both the duration of a write phase and the wait for its final responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(180);

/// The size of a value. Keys are 20 bytes long.
pub const VALUE_BYTES: usize = 64;

/// Returns the row for `number`. Keys are in pseudorandom order, and values are incompressible.
pub fn generate_row(number: u64) -> (String, [u8; VALUE_BYTES]) {
    let mut value = [0; VALUE_BYTES];
    StdRng::seed_from_u64(number).fill_bytes(&mut value);
    // Multiplying by an odd constant is a bijection, so the keys are distinct.
    (format!("{:020}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)), value)
}

/// Writes rows, starting at number `first`, until `count` rows are written or `duration` has elapsed. Each
/// connection has one request in flight. Returns the number of rows written and the elapsed time.
pub async fn write_rows<S: System>(
    system: &S,
    slot: &NodeSlot,
    acks: Acks,
    clients: usize,
    first: u64,
    count: u64,
    duration: Duration,
) -> io::Result<(u64, Duration)> {
    let mut connections = Vec::new();
    for _ in 0..clients {
        connections.push(system.connect(slot, acks).await?);
    }
    let (next, started_at) = (Rc::new(Cell::new(0)), Instant::now());
    let writers: Vec<_> = connections
        .into_iter()
        .map(|mut client| {
            let next = Rc::clone(&next);
            tokio::task::spawn_local(async move {
                while next.get() < count && started_at.elapsed() < duration {
                    let (key, value) = generate_row(first + next.replace(next.get() + 1));
                    client.put(&key, &value).await?;
                }
                io::Result::Ok(())
            })
        })
        .collect();
    let deadline = started_at + duration.min(WRITE_TIMEOUT) + WRITE_TIMEOUT;
    for writer in writers {
        timeout_at(deadline.into(), writer).await???;
    }
    Ok((next.get(), started_at.elapsed()))
}
