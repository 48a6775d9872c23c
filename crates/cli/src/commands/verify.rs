//! `mangrove verify`: checks that every key is equal on all members, and on the endpoints that are followers.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use client::MemberView;
use command::error::CliError;
use command::output;
use command::progress::StatusLine;
use futures_util::future::join_all;

use crate::endpoint::{EndpointArgs, RemoteClient, is_follower};
use crate::views::compare::{self, ComparedNode, Comparison, ComparisonReport, SkippedNode};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Check that all members hold the same data. Exits with 1 if any key differs, and with 2 if the result is
/// inconclusive
///
/// Each endpoint that is a follower is compared with all members. A follower with a scope cannot be compared.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Report only differences that persist for this long, because new writes need a moment to arrive
    #[arg(long = "patience", value_name = "DURATION", default_value = "10s", value_parser = humantime::parse_duration)]
    settle_time: Duration,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: VerifyArgs) -> Result<(), CliError> {
    let (mut remote, mut cluster_view) =
        arguments.endpoints.connect_to_first_member().await.map_err(CliError::into_inconclusive)?;
    let has_member_endpoint = !is_follower(&cluster_view);
    if !has_member_endpoint {
        (remote, cluster_view) =
            remote.connect_to_member_above(&cluster_view).await.map_err(CliError::into_inconclusive)?;
    }
    if cluster_view.members.is_empty() {
        return Err(CliError::Refused(
            "the node is not a member of a cluster yet: try again, or use another node".into(),
        ));
    }
    let (mut nodes, mut skipped) = (Vec::new(), Vec::new());
    let results =
        join_all(cluster_view.members.iter().map(|member| connect_to_member(&remote, member))).await;
    for (member, result) in cluster_view.members.iter().zip(results) {
        match result {
            Ok(node) => nodes.push(node),
            Err(error) => {
                let reason = error.message().unwrap_or_default();
                skipped.push(SkippedNode { name: member.name.clone(), reason });
            }
        }
    }
    let mut follower_ids = BTreeSet::new();
    for (address, result) in arguments.endpoints.probe_each().await? {
        match result {
            Ok((remote, view)) if is_follower(&view) && follower_ids.insert(view.node.id) => {
                remote.check_scope(b"").await.map_err(CliError::into_inconclusive)?;
                let name = compare::unique_name(&view.node.name, view.node.id, &nodes);
                nodes.push(ComparedNode { name, remote });
            }
            Ok(_) => {}
            // Next to a member, the address may only be meant for failover, so it does not change the result.
            Err(_) if has_member_endpoint => {
                output::print_stderr(&format!(
                    "{address} did not respond; if it is a follower, it is not compared"
                ));
            }
            Err(error) => {
                skipped.push(SkippedNode {
                    name: address.to_owned(),
                    reason: error.message().unwrap_or_default(),
                });
            }
        }
    }
    let mut progress = StatusLine::new(compare::PROGRESS_TOTAL, arguments.json);
    let comparison = match nodes.len() {
        0 => Comparison::default(),
        _ => compare::compare(&nodes, arguments.settle_time, &mut progress).await?,
    };
    drop(progress);
    ComparisonReport::new(&nodes, comparison, skipped).print_and_require_equal(arguments.json)
}

/// Connects to `member` and checks that it serves requests. A member that is still catching up fails this
/// check.
async fn connect_to_member(
    queried_node: &RemoteClient,
    member: &MemberView,
) -> Result<ComparedNode, CliError> {
    let address = member.http.as_ref();
    let address = address.ok_or_else(|| CliError::Failed("its HTTP address is unknown".to_owned()))?;
    let remote = queried_node.connect_to_peer(address, REQUEST_TIMEOUT)?;
    // Request the root of the Merkle tree (the empty path). This shows that the member serves requests, and
    // returns its node ID.
    let root = remote.client.tree("").await?;
    if root.node_id != member.id {
        return Err(CliError::Failed(format!("a different node ({}) responds at {address}", root.node_id)));
    }
    Ok(ComparedNode { name: member.name.clone(), remote })
}
