//! `mangrove token revoke`, which succeeds only if a majority of the members has the revocation.

use client::Error;
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{print_stderr, sanitize};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::endpoint::{EndpointArgs, RemoteClient};

pub(super) async fn run(name: &str, endpoints: &EndpointArgs) -> Result<(), CliError> {
    let client = endpoints.connect()?.client;
    let warning = client.revoke_token(name).await.map_err(explain_write_error)?;
    if let Some(warning) = warning
        && !repeat_at_each(name, &endpoints.connect_each()?).await
    {
        return Err(CliError::Failed(sanitize(&format!(
            "{name} is revoked only at some members. {warning}"
        ))));
    }
    print_stderr(&format!(
        "revoked {name}; a node that is unreachable now will reject the token after it catches up"
    ));
    Ok(())
}

/// Sends the revocation to every endpoint, because they may be on both sides of a partition. Returns whether a majority has
/// confirmed it.
async fn repeat_at_each(name: &str, remotes: &[RemoteClient]) -> bool {
    if remotes.len() < 2 {
        return false;
    }
    let mut results: FuturesUnordered<_> =
        remotes.iter().map(|remote| remote.client.revoke_token(name)).collect();
    while let Some(result) = results.next().await {
        match result {
            Ok(None) => return true,
            // A member says this only if a majority lacks the token or has stored its tombstone.
            Err(Error::Problem(problem)) if problem.slug() == "no-such-token" => return true,
            Ok(Some(_)) | Err(_) => {}
        }
    }
    false
}
