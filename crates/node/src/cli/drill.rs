//! `mangrove drill`: faults made on purpose, to see what happens.

use std::time::Duration;

use clap::{Args, Subcommand};
use client::Drills;
use command::explain::explain_write;
use http_api::{DRILL_DURATION_MAX, DRILL_DURATION_MIN};
use jiff::Timestamp;

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::output::{self, sanitize};

/// Practise a fault on a node that was started with --allow-drills
#[derive(Debug, Args)]
pub(crate) struct DrillArgs {
    #[command(subcommand)]
    fault: DrillCommand,
}

#[derive(Debug, Subcommand)]
enum DrillCommand {
    Isolate(IsolateArgs),
}

/// Cut a node off from the other members for a while. It still serves clients, and the drill ends automatically
#[derive(Debug, Args)]
struct IsolateArgs {
    /// The node to cut off: its name, or its id
    #[arg(long, value_name = "NAME")]
    node: String,

    /// For how long: 1s to 10m. It replaces a drill that runs
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    time: Duration,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: DrillArgs) -> Result<(), CliError> {
    let DrillCommand::Isolate(arguments) = arguments.fault;
    if !(DRILL_DURATION_MIN..=DRILL_DURATION_MAX).contains(&arguments.time) {
        let duration = humantime::format_duration(arguments.time);
        return Err(CliError::Refused(format!("--for is 1s to 10m, not {duration}")));
    }
    let node = arguments.endpoints.find_by_name(&arguments.node).await?;
    let drills = node.client.drill_isolate(arguments.time).await.map_err(explain_write)?;
    if arguments.json {
        return output::print_json(&drills);
    }
    output::print(isolation_message(&drills, arguments.time) + "\n")
}

fn isolation_message(drills: &Drills, duration: Duration) -> String {
    let until = drills.isolated_until_ms.and_then(|millis| i64::try_from(millis).ok());
    let until = until.and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let until = until.map_or_else(String::new, |until| format!(", until {until:.0}"));
    let duration = humantime::format_duration(duration);
    format!(
        "{} is cut off from the other members for {duration}{until}; it goes on serving clients, and the drill ends by itself",
        sanitize(&drills.node)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_names_node_and_end_time() {
        let drills = Drills {
            node: "n3".into(),
            allowed: true,
            isolated_until_ms: Some(1_700_000_030_000),
            remaining_ms: Some(30_000),
        };
        assert_eq!(
            isolation_message(&drills, Duration::from_secs(30)),
            "n3 is cut off from the other members for 30s, until 2023-11-14T22:13:50Z; it goes on serving clients, and \
             the drill ends by itself"
        );
    }
}
