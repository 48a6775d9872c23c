//! `mangrove incr` and `mangrove expire`: add to a counter, and change a time to live.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use client::Update;
use command::error::CliError;

use crate::arguments::keys::{self, NonOptionParser};
use crate::arguments::options::WriteArgs;
use crate::endpoint::EndpointArgs;
use crate::operations::update::apply;

/// Add to a counter and print its value. Concurrent increments on other nodes all count
#[derive(Debug, Args)]
pub(crate) struct IncrArgs {
    /// The key, percent-encoded as in the output of mangrove list
    #[arg(value_name = "KEY", value_parser = NonOptionParser, allow_hyphen_values = true)]
    key: OsString,
    /// The amount, which may be negative
    #[arg(value_name = "AMOUNT", default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    /// Expire the counter after this duration, unless it already has a time to live
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
    #[command(flatten)]
    options: WriteArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Change the time to live of a key without rewriting its value
#[derive(Debug, Args)]
pub(crate) struct ExpireArgs {
    /// The key, percent-encoded as in the output of mangrove list
    #[arg(value_name = "KEY", value_parser = NonOptionParser, allow_hyphen_values = true)]
    key: OsString,
    /// The new time to live, such as 30s, 5m (minutes), 12h or 7d. With none, the key never expires
    #[arg(value_name = "DURATION", value_parser = parse_new_ttl, allow_hyphen_values = true)]
    ttl: Update,
    #[command(flatten)]
    options: WriteArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

fn parse_new_ttl(text: &str) -> Result<Update, String> {
    let ttl = Some(text).filter(|text| *text != "none").map(http_api::parse_duration).transpose();
    ttl.map(Update::SetTtl).map_err(|error| error.to_string())
}

pub(crate) async fn incr(arguments: IncrArgs) -> Result<(), CliError> {
    let (key, update) = (
        keys::parse_key(&arguments.key)?,
        Update::Increment { by: arguments.amount, initial_ttl: arguments.ttl },
    );
    apply(&arguments.endpoints.connect()?, &key, &update, arguments.options, arguments.json).await
}

pub(crate) async fn expire(arguments: ExpireArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    apply(&arguments.endpoints.connect()?, &key, &arguments.ttl, arguments.options, arguments.json).await
}
