//! `mangrove accept-loss`: declares the members' data valid after a loss that they could not heal.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use client::Client;
use command::error::CliError;
use command::explain::explain_write_error;
use command::output;

use crate::endpoint::{EndpointArgs, is_second_cluster, loss_warning};

/// A member ends its warning in the background, shortly after the reset.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 100;

/// Declare the members' data valid again after a loss, so that they serve it
///
/// Restore what you can first, because this resets the followers, which may have the last intact copies. Damage
/// may undo a revocation, so this also revokes the access tokens, except those that import --tokens has restored.
#[derive(Debug, Args)]
pub(crate) struct AcceptLossArgs {
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: AcceptLossArgs) -> Result<(), CliError> {
    let probes = arguments.endpoints.probe_each().await?;
    let silent: Vec<&str> = probes.iter().filter(|(_, node)| node.is_err()).map(|(name, _)| *name).collect();
    let mut nodes = probes.into_iter().filter_map(|(_, node)| node.ok());
    let Some((remote, view)) = nodes.find(|(_, view)| loss_warning(view).is_some()) else {
        arguments.endpoints.connect_to_first_ready_member().await?;
        if !silent.is_empty() {
            return Err(CliError::Failed(output::sanitize(&format!(
                "nothing was changed, because {} could not be asked, and no other endpoint reports a loss",
                silent.join(", ")
            ))));
        }
        return output::print("no endpoint reports a loss, so nothing was changed\n");
    };
    if is_second_cluster(&view) {
        output::print_stderr(
            "warning: another cluster expects a member at this node's address, and the two will never merge",
        );
    }
    let prompt = format!(
        "{} will serve its data as it is, every follower will replace its copy with that data, and every access token is \
         revoked unless `import --tokens` has restored it at this member",
        output::sanitize(&view.node.name)
    );
    output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
    let tokens = token_names(&remote.client).await;
    remote.client.reset_followers(None).await.map_err(explain_write_error)?;
    if let Some((before, after)) = tokens.zip(token_names(&remote.client).await) {
        for name in before.difference(&after) {
            output::print(format!("revoked the access token {}\n", output::sanitize(name)))?;
        }
        if before != after {
            output::print_stderr("create new tokens for their clients and followers, which fail until then");
        }
        if !after.is_empty() {
            output::print_stderr(
                "check `mangrove token list`, and repeat any revocation that came after the export",
            );
        }
    }
    for _ in 0..POLLS_MAX {
        if loss_warning(&remote.client.cluster().await?).is_none() {
            return output::print(
                "accepted the loss; the followers replace their copies when they reconnect\n",
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(CliError::Failed("the member still reports a loss: run the command again".to_owned()))
}

/// Returns `None` if the node does not list its access tokens, as when it requires none.
async fn token_names(client: &Client) -> Option<BTreeSet<String>> {
    Some(client.tokens().await.ok()?.into_iter().map(|token| token.name).collect())
}
