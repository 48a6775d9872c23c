//! Validation of request fields. [`crate::ServiceHandle`] runs these checks on every request, and a front end
//! may also run them to reject a request early.

use std::time::Duration;

use crate::{ACCESS_TOKEN_NAME_BYTES_MAX, ACCESS_TOKEN_PREFIXES_MAX, Rights, TIMEOUT_MAX, TIMEOUT_MIN};

/// The reason why a request is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    /// The name of a new access token is empty, is too long, starts with a dot, or has a character that is
    /// not allowed.
    #[error("invalid access token name")]
    InvalidAccessTokenName,
    /// A new access token has too many read prefixes or too many write prefixes.
    #[error("more than {ACCESS_TOKEN_PREFIXES_MAX} {field} prefixes")]
    TooManyPrefixes {
        /// The field of [`crate::Rights`] that is too long: `read` or `write`.
        field: &'static str,
    },
    /// A new access token has the right to follow, and also write or admin rights.
    #[error("the right to follow excludes write and admin rights")]
    FollowWithWriteRights,
    /// The timeout is below [`TIMEOUT_MIN`] or above [`TIMEOUT_MAX`].
    #[error("invalid timeout")]
    InvalidTimeout,
}

/// Checks the name of a new access token.
pub fn check_access_token_name(name: &str) -> Result<(), ValidationError> {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let has_valid_length = (1..=ACCESS_TOKEN_NAME_BYTES_MAX).contains(&name.len());
    // A token's name appears in the URL path that revokes it. Clients normalize `.` and `..` in paths, so a
    // token with such a name could not be revoked.
    let is_valid = has_valid_length && name.bytes().all(is_name_byte) && !name.starts_with('.');
    if is_valid { Ok(()) } else { Err(ValidationError::InvalidAccessTokenName) }
}

/// Checks the number of prefixes in the `read` or `write` field of a new access token.
pub fn check_prefix_count(field: &'static str, count: usize) -> Result<(), ValidationError> {
    if count <= ACCESS_TOKEN_PREFIXES_MAX { Ok(()) } else { Err(ValidationError::TooManyPrefixes { field }) }
}

/// Checks that a token with the right to follow cannot write. A follower receives the digest key, with which
/// a writer could forge context tokens.
pub fn check_follow_right(rights: &Rights) -> Result<(), ValidationError> {
    let can_write = rights.admin || !rights.write.is_empty();
    if rights.follow.is_some() && can_write { Err(ValidationError::FollowWithWriteRights) } else { Ok(()) }
}

/// Checks the timeout of a read or write that waits for other members. `None` selects the default.
pub fn check_timeout(timeout: Option<Duration>) -> Result<(), ValidationError> {
    let is_valid = timeout.is_none_or(|timeout| (TIMEOUT_MIN..=TIMEOUT_MAX).contains(&timeout));
    if is_valid { Ok(()) } else { Err(ValidationError::InvalidTimeout) }
}
