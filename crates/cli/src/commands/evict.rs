//! `mangrove evict`: permanently removes a member that is down.

use clap::Args;
use client::{ClusterView, Evicted};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, sanitize};
use jiff::Timestamp;

use crate::endpoint::{self, EndpointArgs};
use crate::formats::time::format_time_and_age;
use crate::views::member_row::liveness_name;

/// Permanently remove a member that is down
///
/// Garbage collection of tombstones then no longer waits for that member.
#[derive(Debug, Args)]
pub(crate) struct EvictArgs {
    /// Name or ID of the member
    #[arg(value_name = "NAME")]
    member: String,

    /// Remove the member without the agreement of the other members, even if it is reachable
    #[arg(long)]
    force: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: EvictArgs) -> Result<(), CliError> {
    // Use one node for both the prompt and the eviction, because another node may see the member differently.
    let (remote, view) = arguments.endpoints.connect_to_first_member().await?;
    // A follower, or a node that has not joined a cluster, lists no members and rejects the eviction. Skip the
    // prompt in that case, and let the node's error explain the problem.
    if !view.members.is_empty() {
        let prompt = confirmation_prompt(&view, &arguments, Timestamp::now())?;
        // `--yes` skips the prompt, but a forced eviction should still show which data may be lost.
        if arguments.force && arguments.yes {
            output::print_stderr(&prompt);
        }
        let require_yes_without_terminal = arguments.force;
        output::confirm(arguments.yes, require_yes_without_terminal, &prompt)?;
    }
    let evicted =
        remote.client.evict(&arguments.member, arguments.force).await.map_err(explain_write_error)?;
    if arguments.json {
        return output::print_json(&evicted);
    }
    output::print(result_message(&evicted) + "\n")
}

/// Returns a prompt that names the member and describes the writes that may be lost.
fn confirmation_prompt(
    view: &ClusterView,
    arguments: &EvictArgs,
    now: Timestamp,
) -> Result<String, CliError> {
    let name_or_id = &arguments.member;
    let member = endpoint::find_member(view, name_or_id)?;
    let queried_node_name = sanitize(&view.node.name);
    let (state, data_loss) = if member.id == view.node.id {
        ("the queried node itself".to_owned(), "it will leave without handing over its data".to_owned())
    } else {
        // `last_identical` is the time at which the member was last verified in sync.
        let data_loss = match &member.last_identical {
            Some(at) => format!(
                "it was last verified in sync with {queried_node_name} {}, and later writes that it has not replicated will be lost",
                format_time_and_age(at, now)
            ),
            None => {
                format!(
                    "it was never verified in sync with {queried_node_name}, and writes that it has not replicated will be lost"
                )
            }
        };
        (liveness_name(member.liveness).to_owned(), data_loss)
    };
    let force_note = if arguments.force { ", without the agreement of the other members" } else { "" };
    let name = sanitize(&member.name);
    Ok(format!("{name} ({state}) will be permanently removed from the cluster{force_note}; {data_loss}"))
}

fn result_message(evicted: &Evicted) -> String {
    // `promised` is the number of members that voted for the eviction, and `needed` is the required majority.
    let votes_note = match (evicted.promised, evicted.needed) {
        (Some(agreed), Some(needed)) => format!(" {agreed} members agreed, and {needed} were needed."),
        _ if evicted.forced => " No other member was consulted.".to_owned(),
        _ => String::new(),
    };
    let last_sync = evicted.last_identical.as_ref();
    let last_sync_note =
        last_sync.map_or_else(String::new, |at| format!(" It was last verified in sync at {at}."));
    sanitize(&format!("{}{votes_note}{last_sync_note}", evicted.detail))
}

#[cfg(test)]
mod tests {
    use client::{Liveness, MemberView, NodeView};

    use super::*;

    /// Returns a member with placeholder values in the fields that the prompt does not use.
    fn member(id: &str, name: &str, liveness: Liveness, last_sync: Option<&str>) -> MemberView {
        let mut member = MemberView::new(id.parse().unwrap(), name.into(), liveness);
        member.last_identical = last_sync.map(str::to_owned);
        member
    }

    #[test]
    fn prompt_states_member_name_and_possible_data_loss() {
        let node = NodeView {
            ready: Some(true),
            reason: None,
            warnings: Vec::new(),
            id: "0000000000000001".parse().unwrap(),
            name: "n1".into(),
            version: String::new(),
            wire: None,
            uptime_ms: 0,
            http: String::new(),
            gossip: String::new(),
        };
        let at = "2026-01-02T03:04:05Z";
        let members = vec![
            member("0000000000000001", "n1", Liveness::Alive, Some(at)),
            member("0000000000000002", "n2", Liveness::Down, Some(at)),
            member("0000000000000003", "n3", Liveness::Alive, None),
        ];
        let mut view = ClusterView::new(node);
        view.members = members;
        let prompt_for = |member: &str, force| {
            let endpoints = EndpointArgs::default();
            let arguments = EvictArgs { member: member.into(), force, yes: false, json: false, endpoints };
            confirmation_prompt(&view, &arguments, "2026-01-02T03:04:08Z".parse().unwrap())
                .map_err(|error| error.message().unwrap())
        };
        insta::assert_snapshot!(prompt_for("n2", false).unwrap(), @"n2 (down) will be permanently removed from the cluster; it was last verified in sync with n1 3 s ago (2026-01-02T03:04:05Z), and later writes that it has not replicated will be lost");
        insta::assert_snapshot!(prompt_for("0000000000000003", true).unwrap(), @"n3 (alive) will be permanently removed from the cluster, without the agreement of the other members; it was never verified in sync with n1, and writes that it has not replicated will be lost");
        insta::assert_snapshot!(prompt_for("n1", true).unwrap(), @"n1 (the queried node itself) will be permanently removed from the cluster, without the agreement of the other members; it will leave without handing over its data");
        insta::assert_snapshot!(prompt_for("n9", true).unwrap_err(), @"no member is called n9; the members are: n1, n2, n3");
    }
}
