//! `mangrove scale-down`: makes the members that a smaller `StatefulSet` no longer has leave the cluster.

use std::num::NonZeroU32;
use std::time::Duration;

use clap::Args;
use client::{Leave, Liveness, MemberView};
use command::error::CliError;
use command::output::{self, sanitize};

use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::operations::leave;

/// The time limit with `--best-effort`. It is below Helm's default timeout of five minutes.
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(180);

/// Make the members NAME-N leave, where N is REPLICAS or higher
///
/// Run this command before you scale down a Kubernetes stateful set. The members hand over their data one at
/// a time, starting with the highest number. Members with other names stay. No member leaves while a member
/// NAME-N is unreachable, or while one that remains is not ready.
#[derive(Debug, Args)]
pub(crate) struct ScaleDownArgs {
    /// Name of the stateful set, whose members are called NAME-0, NAME-1 and so on
    name: String,

    /// Number of its members that remain
    replicas: NonZeroU32,

    /// Print a failure but exit with 0, and give up after 3 minutes. Members that did not leave will be down once their pods are gone
    #[arg(long, conflicts_with = "json")]
    best_effort: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    /// Print the members that have left as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The members of the set that have been checked, each with a client.
struct Plan {
    /// The members that must leave, in ascending order of their ordinals.
    surplus: Vec<(String, RemoteClient)>,
    /// One of the members that remain.
    remaining: RemoteClient,
}

pub(crate) async fn run(arguments: ScaleDownArgs) -> Result<(), CliError> {
    if !arguments.best_effort {
        return scale_down(&arguments).await;
    }
    let reason = match tokio::time::timeout(BEST_EFFORT_TIMEOUT, scale_down(&arguments)).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.message().unwrap_or_default(),
        Err(_) => "the members did not leave in time".to_owned(),
    };
    output::print_stderr(&format!("ignoring a failure: {reason}"));
    Ok(())
}

async fn scale_down(arguments: &ScaleDownArgs) -> Result<(), CliError> {
    let (mut remote, view) = arguments.endpoints.connect_refusing_follower().await?;
    let mut results: Vec<Leave> = Vec::new();
    // The plan is made again after each leave, because a member may fail in the meantime, and one that has left
    // may restart and rejoin.
    while let Some(Plan { mut surplus, remaining }) = make_plan(&remote, arguments, &results).await? {
        if results.is_empty() {
            let names: Vec<&str> = surplus.iter().map(|(name, _)| name.as_str()).collect();
            let prompt = format!("{} will leave the cluster permanently", names.join(", "));
            output::confirm(arguments.yes, /* require_yes_without_terminal */ false, &prompt)?;
        }
        let Some((name, target)) = surplus.pop() else { break };
        if results.len() >= 2 * view.members.len() {
            return Err(CliError::Failed(format!("{name} keeps rejoining: find out why it restarts")));
        }
        let status = leave::leave_and_wait(&target, &name, /* force */ false).await?;
        if !arguments.json {
            output::print(format!("{}\n", leave::status_message(&status)))?;
        }
        results.push(status);
        remote = remaining;
    }
    if arguments.json {
        return output::print_json(&results);
    }
    if results.is_empty() { output::print("no member needs to leave\n") } else { Ok(()) }
}

/// Checks the members of the set, as `remote` knows them. Returns `None` if none of them has to leave. `remote`
/// may not know yet of the leaves in `completed`.
async fn make_plan(
    remote: &RemoteClient,
    arguments: &ScaleDownArgs,
    completed: &[Leave],
) -> Result<Option<Plan>, CliError> {
    let view = remote.client.cluster().await?;
    if view.own().is_none() {
        let name = sanitize(&view.node.name);
        return Err(CliError::Failed(format!("{name} is not a member of a cluster: use another node")));
    }
    let members =
        view.members.iter().filter(|member| completed.iter().all(|leave| leave.node_id != member.id));
    let mut numbered: Vec<(u32, &MemberView)> =
        members.filter_map(|member| Some((ordinal(&member.name, &arguments.name)?, member))).collect();
    numbered.sort_by_key(|(ordinal, _)| *ordinal);
    let (remaining_members, surplus_members): (Vec<_>, Vec<_>) =
        numbered.into_iter().partition(|(ordinal, _)| *ordinal < arguments.replicas.get());
    // This check catches a mistyped name, and an endpoint of another cluster.
    if remaining_members.is_empty() {
        let names: Vec<String> = view.members.iter().map(|member| sanitize(&member.name)).collect();
        return Err(CliError::Refused(format!(
            "no member is called {}-N with N below {}, so none of them would remain; the members are: {}",
            sanitize(&arguments.name),
            arguments.replicas,
            names.join(", ")
        )));
    }
    if surplus_members.is_empty() {
        return Ok(None);
    }
    let mut surplus = Vec::new();
    for (_, member) in surplus_members {
        let target = remote.connect_to_member(member).await;
        let target = target.map_err(|error| member_error(member, "cannot hand over its data", &error))?;
        surplus.push((sanitize(&member.name), target));
    }
    // A leave cannot be cancelled, so it must not start unless the remaining members can take over.
    let mut remaining = None;
    for (_, member) in remaining_members {
        let connect_to_ready = async {
            let target = remote.connect_to_member(member).await?;
            target.ensure_ready().await.map(|()| target)
        };
        remaining =
            Some(connect_to_ready.await.map_err(|error| member_error(member, "cannot take over", &error))?);
    }
    Ok(remaining.map(|remaining| Plan { surplus, remaining }))
}

/// Returns N if `name` is `set_name`, a hyphen and the number N, written as Kubernetes writes it.
fn ordinal(name: &str, set_name: &str) -> Option<u32> {
    let digits = name.strip_prefix(set_name)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal: &u32| ordinal.to_string() == digits)
}

fn member_error(member: &MemberView, problem: &str, cause: &CliError) -> CliError {
    let name = sanitize(&member.name);
    let reason = if member.liveness == Liveness::Down {
        "it is down. Start it or, if it will not return, remove it with `mangrove evict`".to_owned()
    } else {
        cause.message().unwrap_or_default()
    };
    CliError::Failed(format!("cannot scale down, because {name} {problem}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pod_names_of_the_set_have_an_ordinal() {
        assert_eq!(["kv-0", "kv-12"].map(|name| ordinal(name, "kv")), [Some(0), Some(12)]);
        for name in ["kv", "kv-", "kv3", "kv-03", "kv-2-3", "kv-eu-3", "other-3"] {
            assert_eq!(ordinal(name, "kv"), None, "{name}");
        }
    }
}
