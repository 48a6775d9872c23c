//! Measures bulk operations (listings and batched writes) on one node. The flag `--scenario many` selects
//! this scenario. The names and units of the results are stable identifiers in the `--json` output.
//! The unit "a second" means "per second".

use std::fmt::Write as _;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::time::Instant;

use super::ScenarioConfig;
use super::report::{ResultRow, RowSink};
use crate::bench::connection::{Connection, ListingStats, RequestError};
use crate::bench::load::Durability;
use crate::bench::measure::per_second;
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;

const BATCH_SIZE: u64 = 1_000;
/// The number of times each listing is read. The fastest run is reported, because background activity can
/// only slow a run down.
const LISTING_REPEATS: usize = 3;
/// Each phase generates a different version of a key's value. The keys are first written with version 0.
const SINGLE_PUT_VALUE_VERSION: u64 = 1;
const BATCH_VALUE_VERSION: u64 = 2;

pub(crate) async fn measure_bulk(
    nodes: &mut BenchCluster,
    config: &ScenarioConfig,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    nodes.start_and_wait(0, &Durability::Fsync.flags()).await?;
    let host = nodes.host(0)?;
    config.writer(&host).preload(config.key_count).await?;
    // List the keys in three ways: alone, with metadata (size, ETag and time), and with values as well.
    for (name, target) in [
        ("listing, keys alone", "/v1/kv?keys=true"),
        ("listing, with size, tag and time", "/v1/kv"),
        ("listing, with values", "/v1/kv?values=true"),
    ] {
        let mut fastest = None;
        for _ in 0..LISTING_REPEATS {
            let listing = host.read_listing(target).await.map_err(request_failed_error)?;
            if listing.key_count != config.key_count {
                let message = format!("{} of {} keys were listed", listing.key_count, config.key_count);
                return Err(CliError::Failed(message));
            }
            fastest =
                fastest.filter(|fastest: &ListingStats| fastest.elapsed <= listing.elapsed).or(Some(listing));
        }
        let Some(fastest) = fastest else { continue };
        let ListingStats { key_count, bytes, elapsed } = fastest;
        let note = format!("{key_count} keys, {:.0} MB/s", per_second(bytes, elapsed) / 1e6);
        emit(ResultRow::new(name, per_second(key_count, elapsed), "keys a second").with_note(note))?;
    }
    // Measure one client's write rate with single PUTs, then with batches.
    let single_put_rate = measure_sequential_puts(&mut Connection::new(host.clone()), config, 1).await?;
    emit(
        ResultRow::new("PUTs of one client", single_put_rate, "a second")
            .with_note("fsync, sequential requests"),
    )?;
    let batch_rate = measure_sequential_puts(&mut Connection::new(host), config, BATCH_SIZE).await?;
    let note = format!("fsync, batches of {BATCH_SIZE}, sequential requests");
    emit(ResultRow::new("puts in batches of one client", batch_rate, "a second").with_note(note))?;
    // The speedup of batches over single PUTs.
    emit(ResultRow::new("batches against PUTs", batch_rate / single_put_rate, "times"))
}

/// Overwrites keys with sequential requests of `batch_size` puts each, and returns the puts per second.
async fn measure_sequential_puts(
    connection: &mut Connection,
    config: &ScenarioConfig,
    batch_size: u64,
) -> Result<f64, CliError> {
    let (duration, started_at) = (Duration::from_secs(config.seconds), Instant::now());
    let (mut completed_puts, mut value) = (0, Vec::new());
    while started_at.elapsed() < duration {
        if batch_size == 1 {
            let key_number = completed_puts % config.key_count;
            config.dataset.generate_value(key_number, SINGLE_PUT_VALUE_VERSION, &mut value);
            let target = format!("/v1/kv/{}", config.dataset.key(key_number));
            expect_equal(
                connection.request("PUT", &target, &value).await.map_err(request_failed_error)?.status,
                204,
            )?;
        } else {
            let body = batch_body(config, completed_puts, batch_size, &mut value);
            let response = connection
                .request("POST", "/v1/batch", body.as_bytes())
                .await
                .map_err(request_failed_error)?;
            expect_equal(response.status, 200)?;
            // Count the successful results without parsing the JSON.
            let marker = b"\"status\":204";
            let successful_puts =
                response.body.windows(marker.len()).filter(|window| window == marker).count();
            expect_equal(
                u16::try_from(successful_puts).unwrap_or_default(),
                u16::try_from(batch_size).unwrap_or_default(),
            )?;
        }
        completed_puts += batch_size;
    }
    Ok(per_second(completed_puts, started_at.elapsed()))
}

/// Returns the JSON body of a batch of `count` puts. The puts cycle through the keys in order.
fn batch_body(
    config: &ScenarioConfig,
    first_put_number: u64,
    count: u64,
    value_buffer: &mut Vec<u8>,
) -> String {
    let mut body = "{\"operations\":[".to_owned();
    for put_number in first_put_number..first_put_number + count {
        let key_number = put_number % config.key_count;
        config.dataset.generate_value(key_number, BATCH_VALUE_VERSION, value_buffer);
        let value = STANDARD.encode(&*value_buffer);
        let comma = if put_number == first_put_number { "" } else { "," };
        // Writing to a `String` cannot fail.
        let _ = write!(
            body,
            "{comma}{{\"op\":\"put\",\"key\":\"{}\",\"value\":\"{value}\"}}",
            config.dataset.key(key_number)
        );
    }
    body + "]}"
}

pub(super) fn request_failed_error(error: RequestError) -> CliError {
    CliError::Failed(format!("no valid response from the node: {}", error.as_str()))
}

/// Checks a status code, or a count of successful puts.
fn expect_equal(actual: u16, expected: u16) -> Result<(), CliError> {
    if actual == expected {
        return Ok(());
    }
    Err(CliError::Failed(format!("the node returned {actual}, expected {expected}")))
}
