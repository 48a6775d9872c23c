//! Sends an update of a counter, a hash, a set or a time to live.

use client::{Error, Update, UpdateOptions, Updated};
use command::error::CliError;
use command::output;
use model::Key;
use serde::Serialize;

use crate::arguments::options::{WriteArgs, WriteQuorumArgs};
use crate::endpoint::RemoteClient;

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
    /// The fencing token of a decided write. It is a string, because it exceeds 2^53.
    #[serde(with = "api::text::optional", skip_serializing_if = "Option::is_none")]
    fence: Option<u64>,
}

/// Sends an update and prints its result.
pub(crate) async fn apply(
    remote: &RemoteClient,
    key: &Key,
    update: &Update,
    options: WriteArgs,
    as_json: bool,
) -> Result<(), CliError> {
    let explain_error = options.error_explainer();
    let WriteArgs { quorum: WriteQuorumArgs { w, timeout }, if_match, if_none_match } = options;
    let options = UpdateOptions { w, timeout, if_match, if_none_match };
    let Updated { counter, etag, expires, fence, .. } =
        remote.client.update(key, update, &options).await.map_err(|error| match error {
            Error::Problem(problem) if problem.slug() == "key-not-found" => {
                CliError::Failed(format!("{key} not found"))
            }
            error => explain_error(error),
        })?;
    match counter {
        _ if as_json => {
            output::print_json(&UpdatedView { key: key.to_percent(), value: counter, etag, expires, fence })
        }
        Some(value) => output::print(format!("{value}\n")),
        None => Ok(()),
    }
}
