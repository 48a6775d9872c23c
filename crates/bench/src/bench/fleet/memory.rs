//! The part `memory`: the peak memory of a relay and its leaf while large values are overwritten at full speed.

use command::usage::peak_resident_bytes;
use tokio::time::Instant;

use super::args::{DATASET, FleetArgs};
use super::nodes::Fleet;
use crate::bench::dataset::Dataset;
use crate::bench::fill::KeyWriter;
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::error::CliError;
use crate::output;

pub(super) const LARGE_VALUES: Dataset = Dataset { prefix: "large/", value_bytes: 1_000_000, ..DATASET };
const OVERWRITE_COUNT: u64 = 2;
const CLIENT_COUNT: usize = 4;
const RELAY: usize = 1;
const LEAF: usize = 2;

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    if peak_resident_bytes(std::process::id()).is_none() {
        output::print_stderr("skipping the part memory: /proc does not report the memory of processes");
        return Ok(());
    }
    let writer = KeyWriter::new(&[fleet.nodes.host(0)?], LARGE_VALUES, CLIENT_COUNT);
    let count = arguments.large_values;
    let write_all = |version| writer.write_range("writing large values", 0..count, version);
    fleet.start_members_with_keys(arguments).await?;
    write_all(0).await?;
    fleet.start_follower(RELAY, fleet.members.clone(), true)?;
    fleet.start_follower(LEAF, RELAY..LEAF, false)?;
    let member = fleet.client(0)?;
    fleet.wait_followers_identical(&member.cluster().await?).await?;

    let started_at = Instant::now();
    for version in 1..=OVERWRITE_COUNT {
        write_all(version).await?;
    }
    fleet.wait_followers_identical(&member.cluster().await?).await?;
    let (writes, seconds) = (OVERWRITE_COUNT * count, started_at.elapsed().as_secs_f64());
    let note = format!("resident; {writes} overwrites of 1 MB, identical after {seconds:.1} s");
    for (name, index) in [("peak memory of a relay", RELAY), ("peak memory of a leaf", LEAF)] {
        let Some(bytes) = fleet.nodes.pid(index).and_then(peak_resident_bytes) else {
            return Err(fleet.node_error(index, "cannot read the peak memory", "it is not running").await);
        };
        emit(ResultRow::new(name, bytes as f64 / f64::from(1 << 20), "MiB").with_note(&note))?;
    }
    Ok(())
}
