//! `mangrove bundle forget`.

use clap::Args;
use command::error::CliError;
use command::output::{print, print_json, sanitize};
use futures_util::future::join_all;

use super::{Invocation, parse_name};

#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// Name of the agent
    #[arg(value_parser = parse_name)]
    agent: String,
}

pub(super) async fn run(invocation: &Invocation<ForgetArgs>) -> Result<(), CliError> {
    let (bundle, agent) = (&invocation.bundle, &invocation.arguments.agent);
    let (mut members, mut is_known) = (invocation.connector.members().await?, false);
    members.retain(|member| !member.is_down);
    let results = join_all(members.iter().map(|member| member.mark_stopped(bundle, agent))).await;
    for (member, result) in members.iter().zip(results) {
        is_known |= result.map_err(|reason| {
            CliError::Failed(sanitize(&format!("cannot change the reports of {}: {reason}", member.name)))
        })?;
    }
    match (is_known, invocation.json) {
        (false, _) => Err(CliError::Failed(format!("the bundle {bundle} has no agent named {agent}"))),
        (true, true) => print_json(&serde_json::json!({ "bundle": bundle, "agent": agent })),
        (true, false) => print(format!("{agent} counts as stopped until it reports again\n")),
    }
}
