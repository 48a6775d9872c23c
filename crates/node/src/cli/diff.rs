//! `mangrove diff`: which keys two nodes differ in now.

use std::time::Duration;

use clap::Args;
use command::progress::StatusLine;

use super::compare::{self, Node, Report};
use super::endpoint::{Endpoints, Remote};
use super::error::CliError;

/// How long a node may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Show which keys differ between two nodes. Exit code 1: some do; 2: that is not known
#[derive(Debug, Args)]
pub(crate) struct Diff {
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
    endpoints: Endpoints,
}

pub(crate) async fn run(arguments: Diff) -> Result<(), CliError> {
    let mut nodes = Vec::new();
    let mut clusters = Vec::new();
    for wanted in [&arguments.one, &arguments.other] {
        let remote = find(&arguments.endpoints, wanted).await.map_err(CliError::into_comparison_error)?;
        let root =
            remote.client.tree("").await.map_err(|error| CliError::from(error).into_comparison_error())?;
        clusters.push((root.cluster, root.node_id));
        nodes.push(Node { name: root.node, remote });
    }
    if let [(cluster, one), (others, other)] = clusters.as_slice() {
        if cluster != others {
            return Err(CliError::Refused(format!(
                "{} is of cluster {cluster} and {} of cluster {others}: only members of one cluster can be compared",
                arguments.one, arguments.other
            )));
        }
        if one == other {
            return Err(CliError::Refused("both are the same node: name another one".to_owned()));
        }
    }
    let mut progress = StatusLine::new(compare::WHOLE, arguments.json);
    let compared = compare::compare(&nodes, arguments.patience, &mut progress).await?;
    drop(progress);
    Report::new(&nodes, compared, Vec::new()).end(arguments.json)
}

/// A name may hold no colon, an address has one.
async fn find(endpoints: &Endpoints, wanted: &str) -> Result<Remote, CliError> {
    if wanted.contains(':') {
        endpoints.connect()?.beside(wanted, ANSWER_WITHIN)
    } else {
        endpoints.find(wanted).await
    }
}
