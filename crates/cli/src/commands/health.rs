//! `mangrove health`: reports a node's readiness as an exit code. The container image has no curl, so it uses
//! this command as its health check.

use std::time::Duration;

use clap::Args;
use command::error::CliError;
use command::output;
use serde::Serialize;

use crate::endpoint::EndpointArgs;

/// Check whether a node is ready. Exits with 0 if it is, and with 1 otherwise
///
/// The warnings of a ready node go to stderr, and do not change the exit code.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// How long to wait for a response
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    timeout: Duration,

    /// Print the result as JSON, even if the node is not ready
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

#[derive(Serialize)]
struct HealthView {
    ready: bool,
    /// The reason why the node is not ready.
    reason: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<client::Warning>,
}

pub(crate) async fn run(arguments: HealthArgs) -> Result<(), CliError> {
    let readiness = arguments.endpoints.connect_with_timeout(arguments.timeout)?.warnings_if_ready().await;
    if arguments.json {
        let reason = readiness.as_ref().err().and_then(CliError::message);
        let warnings = readiness.as_ref().cloned().unwrap_or_default();
        output::print_json(&HealthView { ready: readiness.is_ok(), reason, warnings })?;
        return readiness.map(drop);
    }
    for warning in readiness? {
        output::print_stderr(&output::sanitize(&format!("warning: {}: {}", warning.kind, warning.detail)));
    }
    output::print("ready\n")
}
