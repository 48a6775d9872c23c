//! `mangrove verify`: whether every key is equal on every member.

use std::time::Duration;

use clap::Args;
use client::MemberView;
use command::progress::StatusLine;
use futures_util::future::join_all;

use super::compare::{self, Absent, Compared, Node, Report};
use super::endpoint::{Endpoints, Remote};
use super::error::CliError;

/// How long a member may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Check that all members hold the same. Exit code 1: something differs; 2: that is not known
#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Report only differences that last this long, because new writes need a moment to arrive
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = humantime::parse_duration)]
    patience: Duration,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

pub(crate) async fn run(arguments: Verify) -> Result<(), CliError> {
    let (remote, view) = arguments.endpoints.member().await.map_err(CliError::into_comparison_error)?;
    if view.members.is_empty() {
        return Err(CliError::Refused(
            "the node is no member of a cluster yet: try again, or name another".into(),
        ));
    }
    let (mut nodes, mut absent) = (Vec::new(), Vec::new());
    let reached = join_all(view.members.iter().map(|member| reach(&remote, member))).await;
    for (member, reached) in view.members.iter().zip(reached) {
        match reached {
            Ok(node) => nodes.push(node),
            Err(error) => {
                let why = error.message().unwrap_or_default();
                absent.push(Absent { name: member.name.clone(), why });
            }
        }
    }
    let mut progress = StatusLine::new(compare::WHOLE, arguments.json);
    let compared = match nodes.len() {
        0 => Compared::default(),
        _ => compare::compare(&nodes, arguments.patience, &mut progress).await?,
    };
    drop(progress);
    Report::new(&nodes, compared, absent).end(arguments.json)
}

/// A member that answers and serves: one that is behind does not.
async fn reach(any: &Remote, member: &MemberView) -> Result<Node, CliError> {
    let address = member.http.as_ref();
    let address = address.ok_or_else(|| CliError::Failed("nobody knows its HTTP address".to_owned()))?;
    let remote = any.beside(address, ANSWER_WITHIN)?;
    let root = remote.client.tree("").await?;
    if root.node_id != member.id {
        return Err(CliError::Failed(format!("at {address} another node answers, {}", root.node_id)));
    }
    Ok(Node { name: member.name.clone(), remote })
}
