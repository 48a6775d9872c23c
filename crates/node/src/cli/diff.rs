//! `mangrove diff`: which keys two nodes differ in now.

use std::time::Duration;

use clap::Args;
use command::progress::StatusLine;

use super::compare::{self, ComparedNode, ComparisonReport};
use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;

/// How long a node may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Show which keys differ between two nodes. Exit code 1: some do; 2: that is not known
#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// A node: its name, its id, or its HTTP address
    #[arg(value_name = "NODE")]
    one: String,

    /// The other one
    #[arg(value_name = "NODE")]
    other: String,

    /// Report only differences that last this long, because new writes need a moment to arrive
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    patience: Duration,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: DiffArgs) -> Result<(), CliError> {
    let mut nodes = Vec::new();
    let mut identities = Vec::new();
    for target in [&arguments.one, &arguments.other] {
        let remote =
            connect_to_node(&arguments.endpoints, target).await.map_err(CliError::into_comparison_error)?;
        let root =
            remote.client.tree("").await.map_err(|error| CliError::from(error).into_comparison_error())?;
        identities.push((root.cluster, root.node_id));
        nodes.push(ComparedNode { name: root.node, remote });
    }
    if let [(first_cluster, first_id), (second_cluster, second_id)] = identities.as_slice() {
        if first_cluster != second_cluster {
            return Err(CliError::Refused(format!(
                "{} is of cluster {first_cluster} and {} of cluster {second_cluster}: only members of one cluster can be compared",
                arguments.one, arguments.other
            )));
        }
        if first_id == second_id {
            return Err(CliError::Refused("both are the same node: name another one".to_owned()));
        }
    }
    let mut progress = StatusLine::new(compare::PROGRESS_TOTAL, arguments.json);
    let comparison = compare::compare(&nodes, arguments.patience, &mut progress).await?;
    drop(progress);
    ComparisonReport::new(&nodes, comparison, Vec::new()).finish(arguments.json)
}

/// A name may hold no colon, an address has one.
async fn connect_to_node(endpoints: &EndpointArgs, target: &str) -> Result<RemoteClient, CliError> {
    if target.contains(':') {
        endpoints.connect()?.connect_to_peer(target, REQUEST_TIMEOUT)
    } else {
        endpoints.find_by_name(target).await
    }
}
