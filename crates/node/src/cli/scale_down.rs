//! `mangrove scale-down`: makes the members that a smaller `StatefulSet` no longer has leave the cluster.

use std::num::NonZeroU32;

use clap::Args;
use client::{Liveness, MemberView};

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::leave;
use super::output::{self, sanitize};

/// Make the members NAME-N leave, where N is REPLICAS or higher
///
/// Run this command before you scale down a Kubernetes stateful set. The members hand over their data one at
/// a time, starting with the highest number. Members with other names stay. If one of the members is
/// unreachable, none leaves.
#[derive(Debug, Args)]
pub(crate) struct ScaleDownArgs {
    /// Name of the stateful set, whose members are called NAME-0, NAME-1 and so on
    name: String,

    /// Number of its members that remain
    replicas: NonZeroU32,

    /// Print a failure, but exit with 0. Members that did not leave will be down once their pods are gone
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

pub(crate) async fn run(arguments: ScaleDownArgs) -> Result<(), CliError> {
    match scale_down(&arguments).await {
        Err(error) if arguments.best_effort => {
            output::print_stderr(&format!("ignoring a failure: {}", error.message().unwrap_or_default()));
            Ok(())
        }
        result => result,
    }
}

async fn scale_down(arguments: &ScaleDownArgs) -> Result<(), CliError> {
    let (remote, view) = arguments.endpoints.connect_refusing_follower().await?;
    if !view.members.iter().any(|member| member.id == view.node.id) {
        let name = sanitize(&view.node.name);
        return Err(CliError::Failed(format!("{name} is not a member of a cluster: use another node")));
    }
    let mut targets = Vec::new();
    for member in surplus_members(&view.members, &arguments.name, arguments.replicas)? {
        let target = remote.connect_to_member(member).await;
        targets.push((sanitize(&member.name), target.map_err(|error| unreachable_error(member, &error))?));
    }
    if !targets.is_empty() {
        let names: Vec<&str> = targets.iter().map(|(name, _)| name.as_str()).collect();
        let prompt = format!("{} will leave the cluster permanently", names.join(", "));
        output::confirm(arguments.yes, /* require_yes_without_terminal */ false, &prompt)?;
    } else if !arguments.json {
        output::print("no member needs to leave\n")?;
    }
    let mut results = Vec::new();
    for (name, target) in &targets {
        let status = leave::leave_and_wait(target, name, /* force */ false).await?;
        if !arguments.json {
            output::print(format!("{}\n", leave::status_message(&status)))?;
        }
        results.push(status);
    }
    if arguments.json { output::print_json(&results) } else { Ok(()) }
}

/// Returns the members that must leave, starting with the highest ordinal.
fn surplus_members<'a>(
    members: &'a [MemberView],
    set_name: &str,
    replicas: NonZeroU32,
) -> Result<Vec<&'a MemberView>, CliError> {
    let mut numbered: Vec<(u32, &MemberView)> =
        members.iter().filter_map(|member| Some((ordinal(&member.name, set_name)?, member))).collect();
    // This check catches a mistyped name, and an endpoint of another cluster.
    if !numbered.iter().any(|(ordinal, _)| *ordinal < replicas.get()) {
        let names: Vec<String> = members.iter().map(|member| sanitize(&member.name)).collect();
        return Err(CliError::Refused(format!(
            "no member is called {}-N with N below {replicas}, so none of them would remain; the members are: {}",
            sanitize(set_name),
            names.join(", ")
        )));
    }
    numbered.retain(|(ordinal, _)| *ordinal >= replicas.get());
    numbered.sort_by_key(|(ordinal, _)| std::cmp::Reverse(*ordinal));
    Ok(numbered.into_iter().map(|(_, member)| member).collect())
}

/// Returns N if `name` is `set_name`, a hyphen and the number N, written as Kubernetes writes it.
fn ordinal(name: &str, set_name: &str) -> Option<u32> {
    let digits = name.strip_prefix(set_name)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal: &u32| ordinal.to_string() == digits)
}

fn unreachable_error(member: &MemberView, cause: &CliError) -> CliError {
    let name = sanitize(&member.name);
    let reason = if member.liveness == Liveness::Down {
        format!("it is down. Start it or, if it will not return, run `mangrove evict {name}`")
    } else {
        cause.message().unwrap_or_default()
    };
    CliError::Failed(format!("no member has left, because {name} cannot hand over its data: {reason}"))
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
