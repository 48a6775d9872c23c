//! `mangrove bench load`: measures request throughput and latency, at full speed or at a fixed rate,
//! optionally during a repair.

mod args;
mod report;
#[cfg(test)]
mod test_support;
mod with_repair;

use std::future::Future;
use std::sync::Arc;

pub(crate) use self::args::{Durability, LoadArgs, VALUE_BYTES_MAX};
use self::args::{Scenario, validate, value_bytes};
use self::report::MeasurementReport;
use self::with_repair::{WITH_REPAIR_NODE_COUNT, run_with_repair};
use super::Credentials;
use super::connection::Host;
use super::fill::KeyWriter;
use super::measure::{Measurement, measure};
use super::nodes::BenchCluster;
use super::scenario::report::Reporter;
use super::scenario::{bulk, cluster, gc, ranges, watch};
use super::{run_until_interrupted, scenario, work_dir};
use crate::error::CliError;
use crate::output;

/// Runs the benchmark against the nodes of `--endpoint` or of the access file, or else against temporary local nodes.
pub(crate) async fn run(
    mut arguments: LoadArgs,
    credentials: &Credentials,
    stop_signal: impl Future<Output = ()>,
) -> Result<(), CliError> {
    if arguments.endpoints.is_empty() {
        arguments.endpoints = credentials.endpoints().unwrap_or_default();
    }
    validate(&arguments)?;
    if !arguments.endpoints.is_empty() {
        return run_until_interrupted(stop_signal, run_on_endpoints(&arguments, credentials)).await;
    }
    let node_count = match arguments.scenario {
        Scenario::Requests if arguments.with_repair => WITH_REPAIR_NODE_COUNT,
        Scenario::Requests => usize::from(arguments.nodes),
        Scenario::Watch | Scenario::Bulk | Scenario::Ranges => 1,
        _ => scenario::NODE_COUNT,
    };
    let disk_bytes = work_dir::estimate_disk_bytes(
        node_count as u64,
        arguments.keys,
        arguments.key_size,
        value_bytes(&arguments),
    );
    work_dir::check_work_dir(arguments.dir.as_deref(), disk_bytes)?;
    let mut nodes = BenchCluster::new(node_count, arguments.dir.as_deref())?;
    if let Some(engine) = &arguments.engine {
        nodes.add_common_flag("--engine", engine);
    }
    let result = run_until_interrupted(stop_signal, run_scenario(&mut nodes, node_count, &arguments)).await;
    nodes.kill_all().await;
    result
}

async fn run_scenario(
    nodes: &mut BenchCluster,
    node_count: usize,
    arguments: &LoadArgs,
) -> Result<(), CliError> {
    let title = if node_count == 1 { "one node" } else { "three nodes, one machine" };
    let (config, mut reporter) = (arguments.scenario_config(), Reporter::new(title, arguments.json));
    let emit = &mut |row| reporter.add(row);
    match arguments.scenario {
        Scenario::Cluster => cluster::measure_cluster(nodes, &config, emit).await?,
        Scenario::Deletes => gc::measure_deletes(nodes, &config, emit).await?,
        Scenario::Ttl => gc::measure_expiry(nodes, &config, emit).await?,
        Scenario::Watch => watch::measure_watches(nodes, &config, emit).await?,
        Scenario::Ranges => ranges::measure_ranges(nodes, &config, emit).await?,
        Scenario::Bulk => bulk::measure_bulk(nodes, &config, emit).await?,
        Scenario::Requests if arguments.with_repair => return run_with_repair(nodes, arguments).await,
        Scenario::Requests => return run_on_local_cluster(nodes, arguments).await,
    }
    reporter.finish()
}

impl LoadArgs {
    /// Writes the keys that the measured requests will access.
    async fn preload_keys(&self, hosts: &[Arc<Host>]) -> Result<(), CliError> {
        KeyWriter::new(hosts, self.dataset(), self.clients.into()).preload(self.keys).await
    }

    /// Prints a measurement, and fails if too many of its requests have failed.
    fn report(&self, name: &str, measurement: &Measurement) -> Result<(), CliError> {
        self.print_report(&MeasurementReport::new(name, measurement))?;
        measurement.stats.check_failures()
    }

    fn print_report(&self, report: &MeasurementReport) -> Result<(), CliError> {
        if self.json {
            output::print(output::json_line(&report)?)
        } else {
            output::print(report.to_text(output::Screen::stdout()))
        }
    }
}

/// Runs the load against an existing cluster.
async fn run_on_endpoints(arguments: &LoadArgs, credentials: &Credentials) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    for url in arguments.endpoints.iter().map(|url| url.trim()).filter(|url| !url.is_empty()) {
        let host = Host::from_url(url, credentials)?;
        // Unlike the load generator, this client explains why it cannot reach a node.
        host.control_client()?.ready().await?;
        hosts.push(Arc::new(host));
    }
    if hosts.is_empty() {
        return Err(CliError::Refused(
            "--endpoint is empty: specify an address such as http://127.0.0.1:7710".to_owned(),
        ));
    }
    arguments.preload_keys(&hosts).await?;
    let measurement = measure(arguments.load_spec(hosts, arguments.rate)).await?;
    arguments.report("load", &measurement)
}

/// Starts local nodes and runs the load against them.
async fn run_on_local_cluster(nodes: &mut BenchCluster, arguments: &LoadArgs) -> Result<(), CliError> {
    let flags = arguments.durability.flags();
    let mut hosts = Vec::new();
    for index in 0..usize::from(arguments.nodes) {
        nodes.start(index, &flags)?;
        hosts.push(nodes.host(index)?);
        // Node 0 creates the cluster, so wait for it before the other nodes try to join.
        if index == 0 {
            nodes.wait_ready(0).await?;
        }
    }
    for index in 0..hosts.len() {
        nodes.wait_ready(index).await?;
    }
    arguments.preload_keys(&hosts).await?;
    let measurement = measure(arguments.load_spec(hosts, arguments.rate)).await?;
    arguments.report("load", &measurement)
}
