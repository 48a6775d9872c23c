//! Keeps django-redis and django-valkey from replacing a failed increment with `GET` and a plain `SET`.
//!
//! Both do that after any `ResponseError`, on any connection of their pool, and then return a number that another client
//! may have too. Their Redis library raises another exception only for an error after which it may repeat the command, and
//! for a reply that it cannot parse.

use crate::error::{CommandError, ErrorPrefix};
use crate::reply::Reply;

/// Returns the reply with which the increment of these libraries fails.
pub(crate) fn to_reply(error: CommandError) -> Reply {
    match error.prefix {
        _ if error.may_be_stored() => {
            Reply::Malformed(CommandError { prefix: ErrorPrefix::OutcomeUnknown, ..error })
        }
        ErrorPrefix::Unavailable | ErrorPrefix::OutOfSpace | ErrorPrefix::Refused => {
            Reply::Error(CommandError { prefix: ErrorPrefix::Loading, ..error })
        }
        // Redis has the other errors too. The fallback exists for a value that is no 64-bit integer.
        _ => Reply::Error(error),
    }
}
