//! `mangrove diff`: lists the keys that currently differ between two nodes.

use std::time::Duration;

use clap::Args;
use command::error::CliError;
use command::progress::StatusLine;

use crate::endpoint::{EndpointArgs, OnFollower, RemoteClient};
use crate::views::compare::{self, ComparedNode, ComparisonReport};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Show which keys differ between two nodes. Exits with 1 if any differ, and with 2 if the result is
/// inconclusive
///
/// Either node may be a follower without a scope. Give its HTTP address, or its name if it is one of the endpoints.
#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// Name, ID or HTTP address of the first node
    #[arg(value_name = "NODE")]
    first: String,

    /// Name, ID or HTTP address of the second node
    #[arg(value_name = "NODE")]
    second: String,

    /// Report only differences that last at least this long, because new writes need a moment to arrive
    #[arg(long = "patience", value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    settle_time: Duration,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: DiffArgs) -> Result<(), CliError> {
    let mut nodes = Vec::new();
    let mut identities = Vec::new();
    for target in [&arguments.first, &arguments.second] {
        let remote =
            connect_to_node(&arguments.endpoints, target).await.map_err(CliError::into_inconclusive)?;
        // The empty path selects the root of the Merkle tree. The response also identifies the node and its
        // cluster.
        let root = remote.client.tree("").await.map_err(|error| CliError::from(error).into_inconclusive())?;
        identities.push((root.cluster, root.node_id));
        nodes.push(ComparedNode { name: compare::unique_name(&root.node, root.node_id, &nodes), remote });
    }
    if let [(first_cluster, first_id), (second_cluster, second_id)] = identities.as_slice() {
        if first_cluster != second_cluster {
            return Err(CliError::Refused(format!(
                "{} belongs to cluster {first_cluster} and {} to cluster {second_cluster}: only nodes of the same cluster can be compared",
                arguments.first, arguments.second
            )));
        }
        if first_id == second_id {
            return Err(CliError::Refused(
                "both arguments refer to the same node: specify two different nodes".to_owned(),
            ));
        }
    }
    let is_quiet = arguments.json;
    let mut progress = StatusLine::new(compare::PROGRESS_TOTAL, is_quiet);
    let comparison = compare::compare(&nodes, arguments.settle_time, &mut progress).await?;
    drop(progress);
    let skipped_nodes = Vec::new();
    ComparisonReport::new(&nodes, comparison, skipped_nodes).print_and_require_equal(arguments.json)
}

/// Connects to the node with the given name, ID or address. A `target` that contains a colon is an address,
/// because node names cannot contain one.
async fn connect_to_node(endpoints: &EndpointArgs, target: &str) -> Result<RemoteClient, CliError> {
    if target.contains(':') {
        endpoints.connect()?.connect_to_peer(target, REQUEST_TIMEOUT)
    } else {
        endpoints.connect_by_name(target, OnFollower::AskMember).await
    }
}
