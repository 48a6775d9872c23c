//! Explains the errors of the requests that `history` and `undo` send.

use client::Error;
use command::error::CliError;

/// Converts an error with `explain`, unless it comes from an older member.
pub(crate) fn explain_with(explain: fn(Error) -> CliError) -> impl Fn(Error) -> CliError {
    move |error| {
        match error {
        Error::Problem(problem) if problem.slug() == "no-such-route" => CliError::Failed(
            "the node runs a version without history, or without this use of it: upgrade it, or use another member".to_owned(),
        ),
        error => explain(error),
    }
    }
}
