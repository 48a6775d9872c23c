//! `mangrove followers`: summarizes the followers, or resets them.

mod roster;

use clap::{Args, Subcommand};
use client::{ClusterId, FleetView};
use command::error::CliError;
use command::explain::{explain_read_error, explain_write_error};
use command::output::{self, Screen, format_count};

use crate::endpoint::EndpointArgs;
use crate::views::followers::render;
use crate::views::roster::RosterSummary;

/// Summarize, list, wait for or reset the followers
///
/// A member reports on all followers of the cluster, and a follower on its upstream and the followers below it.
/// The slots and refusals are those of the queried node.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct FollowersArgs {
    #[command(subcommand)]
    command: Option<FollowersCommand>,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

#[derive(Debug, Subcommand)]
enum FollowersCommand {
    List(roster::ListArgs),
    Wait(roster::WaitArgs),
    Forget(roster::ForgetArgs),
    Reset(ResetArgs),
}

/// Make every follower download all data again, and drop the data that the cluster does not have
///
/// Use it after the cluster was restored from a backup or created again, or after a relay was compromised.
/// Verify the cluster's data first. Each follower serves its old copy until the new one is complete, so it
/// needs space for both.
#[derive(Debug, Args)]
struct ResetArgs {
    /// ID of an earlier cluster whose followers switch to this one. On such a follower, mangrove status shows it
    #[arg(long, value_name = "ID")]
    replaces: Option<ClusterId>,

    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: FollowersArgs) -> Result<(), CliError> {
    match arguments.command {
        Some(FollowersCommand::List(arguments)) => roster::list(arguments).await,
        Some(FollowersCommand::Wait(arguments)) => roster::wait(arguments).await,
        Some(FollowersCommand::Forget(arguments)) => roster::forget(arguments).await,
        Some(FollowersCommand::Reset(arguments)) => reset(arguments).await,
        None => summarize(&arguments).await,
    }
}

#[derive(serde::Serialize)]
struct Summary {
    #[serde(flatten)]
    view: client::FollowersView,
    #[serde(skip_serializing_if = "Option::is_none")]
    roster: Option<RosterSummary>,
}

async fn summarize(arguments: &FollowersArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    let view = remote.client.followers().await.map_err(explain_read_error)?;
    let roster = if view.follower.is_none() { RosterSummary::fetch(&remote).await } else { None };
    if arguments.json {
        return output::print_json(&Summary { view, roster });
    }
    let problems = roster.and_then(|roster| roster.describe_problems()).map(|line| line + "\n");
    let scope = view
        .scope
        .as_ref()
        .map(|scope| output::sanitize(&format!("{} holds only {}", view.node, scope.join(", "))) + "\n");
    output::print(
        problems.unwrap_or_default() + &scope.unwrap_or_default() + &render(Screen::stdout(), &view),
    )
}

async fn reset(arguments: ResetArgs) -> Result<(), CliError> {
    // The prompt and the reset use one node, so that the user confirms the cluster that is changed.
    let (remote, view) = arguments.endpoints.connect_to_first_member().await?;
    remote.refuse_follower().await?;
    // A member takes a reset as the acceptance of its loss, which has further consequences.
    if crate::endpoint::loss_warning(&view).is_some() {
        return Err(CliError::Failed(output::sanitize(&format!(
            "{} has lost data: use another --endpoint, or run `mangrove accept-loss`, which resets the followers too",
            view.node.name
        ))));
    }
    let fleet = remote.client.followers().await.map_err(explain_read_error)?.fleet;
    let prompt = confirmation_prompt(&fleet, view.keys, arguments.replaces);
    output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
    let reset = remote.client.reset_followers(arguments.replaces).await.map_err(explain_write_error)?;
    if arguments.json {
        return output::print_json(&reset);
    }
    output::print(format!(
        "started generation {}; connected followers replace their data now, and the others when they reconnect\n",
        output::sanitize(&reset.generation)
    ))
}

fn confirmation_prompt(fleet: &FleetView, keys: u64, replaces: Option<ClusterId>) -> String {
    let replaced = replaces.map_or_else(String::new, |id| format!(", and every follower of cluster {id},"));
    format!(
        "every follower ({} connected now){replaced} will download this cluster's {} again and drop all other data",
        format_count(fleet.followers),
        output::pluralize(keys, "key", "keys")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_states_who_is_affected_and_what_remains() {
        let fleet = FleetView { followers: 1_200, ..FleetView::default() };
        assert_eq!(
            confirmation_prompt(&fleet, 0, None),
            "every follower (1,200 connected now) will download this cluster's 0 keys again and drop all other data"
        );
        let prompt = confirmation_prompt(&fleet, 1, Some(ClusterId([7; 16])));
        assert!(prompt.contains("and every follower of cluster 0707"), "{prompt}");
    }
}
