//! `mangrove health`: whether a node serves, as an exit code. A container's healthcheck, since its image has
//! no curl.

use std::time::Duration;

use clap::Args;
use serde::Serialize;

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::output;

/// Exit with 0 when the node is ready and with 1 when it is not
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// How long to wait for an answer
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    timeout: Duration,

    /// Print one JSON document, ready or not
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

#[derive(Serialize)]
struct HealthView {
    ready: bool,
    /// Why it is not.
    reason: Option<String>,
}

pub(crate) async fn run(arguments: HealthArgs) -> Result<(), CliError> {
    let readiness = arguments.endpoints.connect_with_timeout(arguments.timeout)?.ensure_ready().await;
    if arguments.json {
        let reason = readiness.as_ref().err().and_then(CliError::message);
        output::print_json(&HealthView { ready: readiness.is_ok(), reason })?;
        return readiness;
    }
    readiness?;
    output::print("ready\n")
}
