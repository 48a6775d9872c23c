//! `mangrove accept-loss`: declares the members' data valid after a loss that they could not heal.

use std::time::Duration;

use api::WarningType;
use clap::Args;
use command::error::CliError;
use command::explain::explain_write_error;
use command::output;

use crate::endpoint::EndpointArgs;

/// A member ends its warning in the background, shortly after the reset.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 100;

/// Declare the members' data valid again after a loss, which ends the warning data-lost
///
/// Restore what you can first, because this resets the followers, which may have the last intact copies. Afterwards,
/// export --keep deletes old exports again.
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
    let is_loss = |warning: &api::Warning| warning.kind == WarningType::DataLost.name();
    let Some((remote, view)) = nodes.find(|(_, view)| view.node.warnings.iter().any(is_loss)) else {
        arguments.endpoints.connect_to_first_ready_member().await?;
        if !silent.is_empty() {
            return Err(CliError::Failed(output::sanitize(&format!(
                "nothing was changed, because {} could not be asked, and no other endpoint reports a loss",
                silent.join(", ")
            ))));
        }
        return output::print("no endpoint reports a loss, so nothing was changed\n");
    };
    let prompt = format!(
        "every follower will replace its copy with the data of {}",
        output::sanitize(&view.node.name)
    );
    output::confirm(arguments.yes, /* require_yes_without_terminal */ true, &prompt)?;
    remote.client.reset_followers(None).await.map_err(explain_write_error)?;
    for _ in 0..POLLS_MAX {
        if !remote.client.cluster().await?.node.warnings.iter().any(is_loss) {
            return output::print(
                "accepted the loss; the followers replace their copies when they reconnect\n",
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(CliError::Failed("the member still reports a loss: run the command again".to_owned()))
}
