//! `mangrove incr` and `mangrove expire`, and the options that select one part of a hash or a set.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use client::{Error, Part, Update, UpdateOptions, Updated};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output;
use model::Key;
use serde::Serialize;

use crate::arguments::keys::{self, NonOptionParser};
use crate::arguments::options::{WriteArgs, WriteQuorumArgs};
use crate::endpoint::{EndpointArgs, RemoteClient};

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

#[derive(Debug, Args)]
#[group(id = "part", multiple = false)]
pub(crate) struct PartArgs {
    /// Apply the command to this field of a hash instead of the whole key. The name is percent-encoded like keys
    #[arg(long, value_name = "NAME")]
    field: Option<OsString>,
    /// Apply the command to this element of a set, which is percent-encoded like keys and has no value
    #[arg(long, value_name = "NAME")]
    element: Option<OsString>,
}

impl PartArgs {
    pub(crate) fn parse(&self) -> Result<Option<Part>, CliError> {
        Ok(match (&self.field, &self.element) {
            (Some(name), _) => Some(Part::Field(keys::parse_prefix(name)?.into())),
            (None, Some(name)) => Some(Part::Element(keys::parse_prefix(name)?.into())),
            (None, None) => None,
        })
    }
}

/// The `--json` output of an update.
#[derive(Serialize)]
struct UpdatedView {
    key: String,
    /// The value of the counter after an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
    etag: Option<String>,
    /// The expiry time in RFC 3339 format.
    expires: Option<String>,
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

/// Sends an update and prints its result.
pub(crate) async fn apply(
    remote: &RemoteClient,
    key: &Key,
    update: &Update,
    options: WriteArgs,
    as_json: bool,
) -> Result<(), CliError> {
    let WriteArgs { quorum: WriteQuorumArgs { w, timeout }, if_match, if_none_match } = options;
    let options = UpdateOptions { w, timeout, if_match, if_none_match };
    let Updated { counter, etag, expires, .. } =
        remote.client.update(key, update, &options).await.map_err(|error| match error {
            Error::Problem(problem) if problem.slug() == "key-not-found" => {
                CliError::Failed(format!("{key} not found"))
            }
            error => explain_write_error(error),
        })?;
    match counter {
        _ if as_json => {
            output::print_json(&UpdatedView { key: key.to_percent(), value: counter, etag, expires })
        }
        Some(value) => output::print(format!("{value}\n")),
        None => Ok(()),
    }
}
