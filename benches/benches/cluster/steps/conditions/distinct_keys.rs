//! Measures the rate of compare-and-sets that never conflict.

use std::cell::RefCell;
use std::io;
use std::time::Instant;

use bench::bench::clients::run_clients;
use bench::bench::stats::Samples;
use tokio::time::timeout;

use super::{Figures, REQUEST_TIMEOUT};
use crate::nodes::cpu_time;
use crate::options::Options;
use crate::steps::with_cluster;
use crate::system::{CasClient, CasOutcome, Durability, System};

/// A client with a key of its own.
struct Writer<C: CasClient> {
    client: C,
    key: String,
    /// The version of the client's last write.
    version: Option<C::Version>,
}

impl<C: CasClient> Writer<C> {
    async fn write(&mut self, value: &[u8]) -> io::Result<()> {
        let request = self.client.compare_and_set(&self.key, self.version.as_ref(), value);
        match timeout(REQUEST_TIMEOUT, request).await?? {
            CasOutcome::Stored(version) => self.version = Some(version),
            CasOutcome::Conflict => return Err(io::Error::other("the only writer of a key had a conflict")),
            CasOutcome::Refused => {
                return Err(io::Error::other("a healthy cluster refused a compare-and-set"));
            }
        }
        Ok(())
    }
}

pub async fn measure<S: System>(system: &S, client_count: usize, options: &Options) -> io::Result<Figures> {
    with_cluster(system, Durability::Fsync, options, async |cluster| {
        cluster.wait_until_deciding().await?;
        let mut writers = Vec::new();
        for number in 0..client_count as u64 {
            let client = system.connect_for_cas(&cluster.nodes.slots()[cluster.leader]).await?;
            writers.push(Writer { client, key: options.row_source().get(number).0, version: None });
        }
        let latencies_ms = RefCell::new(Vec::new());
        let cpu_before = cpu_time(&cluster.nodes);
        let started_at = Instant::now();
        let send = async |writer: &mut Writer<S::CasClient>, number| {
            let (_, value) = options.row_source().get(number);
            let sent_at = Instant::now();
            writer.write(&value).await?;
            latencies_ms.borrow_mut().push(sent_at.elapsed().as_secs_f64() * 1e3);
            io::Result::Ok(())
        };
        let count = run_clients(writers, |_| started_at.elapsed() < options.duration, send).await? as f64;
        let elapsed = started_at.elapsed();
        let cpu = cpu_time(&cluster.nodes) - cpu_before;
        let latencies_ms = Samples::from_iter(latencies_ms.into_inner());
        Ok(vec![
            ("successes/s", count / elapsed.as_secs_f64()),
            ("median latency, ms", latencies_ms.percentile(50)),
            ("p99 latency, ms", latencies_ms.percentile(99)),
            ("CPU time of all nodes, µs/success", cpu.as_secs_f64() * 1e6 / count),
        ])
    })
    .await
}
