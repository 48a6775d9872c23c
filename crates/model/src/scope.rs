//! The key prefixes that a follower replicates.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::key::{KeyError, RESERVED_PREFIX, prefix_from_percent, prefix_to_percent};

const PREFIXES_MAX: usize = 16;
const PREFIX_BYTES_MAX: usize = 256;

/// The error returned when prefixes do not form a [`Scope`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScopeError {
    /// There is no prefix, or one is empty.
    #[error("a prefix must not be empty; leave out the prefixes to follow all keys")]
    Empty,
    /// There are this many disjoint prefixes, which is more than 16.
    #[error("a follower can have at most {PREFIXES_MAX} prefixes, not {0}")]
    TooMany(usize),
    /// A prefix has this many bytes, which is more than 256.
    #[error("a follower's prefix must have at most {PREFIX_BYTES_MAX} bytes, but one has {0}")]
    TooLong(usize),
    /// A prefix matches some of the cluster's internal keys.
    #[error("a follower's prefix must not match the keys that are reserved for the cluster")]
    Reserved,
    /// The text of a prefix is not percent-encoded correctly.
    #[error(transparent)]
    Encoding(#[from] KeyError),
}

/// The key prefixes of a *scoped follower*, which stores no other keys of clients. They are sorted and disjoint.
///
/// As text, the prefixes are percent-encoded and separated by commas.
///
/// ```
/// let scope: model::Scope = "sites/oslo/,flags/,flags/beta/".parse()?;
/// assert_eq!(scope.to_string(), "flags/,sites/oslo/");
/// assert!(scope.covers(b"flags/beta/search") && !scope.covers(b"sites/"));
/// # Ok::<(), model::ScopeError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<Vec<u8>>")]
pub struct Scope(Arc<[Vec<u8>]>);

impl Scope {
    /// Returns the scope of these prefixes, without those that start with another one.
    ///
    /// # Errors
    /// Returns an error unless 1 to 16 prefixes of 1 to 256 bytes remain, or if one matches reserved keys.
    pub fn new(prefixes: impl IntoIterator<Item = Vec<u8>>) -> Result<Self, ScopeError> {
        let mut prefixes: Vec<Vec<u8>> = prefixes.into_iter().collect();
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        if prefixes.first().is_none_or(Vec::is_empty) {
            return Err(ScopeError::Empty);
        }
        if prefixes.len() > PREFIXES_MAX {
            return Err(ScopeError::TooMany(prefixes.len()));
        }
        for prefix in &prefixes {
            if prefix.len() > PREFIX_BYTES_MAX {
                return Err(ScopeError::TooLong(prefix.len()));
            }
            if prefix.starts_with(RESERVED_PREFIX) || RESERVED_PREFIX.starts_with(prefix) {
                return Err(ScopeError::Reserved);
            }
        }
        Ok(Self(prefixes.into()))
    }

    /// Returns the prefixes in ascending order.
    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice)
    }

    /// Returns the prefixes in percent-encoded form, as JSON has them.
    pub fn encoded_prefixes(&self) -> Vec<String> {
        self.prefixes().map(prefix_to_percent).collect()
    }

    /// Returns whether the scope contains this key, and all keys that start with it.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether the scope covers each prefix of `other`.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.prefixes().all(|prefix| self.covers(prefix))
    }
}

impl TryFrom<Vec<Vec<u8>>> for Scope {
    type Error = ScopeError;

    fn try_from(prefixes: Vec<Vec<u8>>) -> Result<Self, ScopeError> {
        Self::new(prefixes)
    }
}

impl FromStr for Scope {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, ScopeError> {
        let prefixes = text.split(',').map(|prefix| prefix_from_percent(prefix.trim()));
        Self::new(prefixes.collect::<Result<Vec<_>, _>>()?)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.encoded_prefixes().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_commas_and_spaces_of_a_prefix() {
        let scope = Scope::new([b"a, b/".to_vec(), vec![0xff]]).unwrap();
        assert_eq!(scope.to_string().parse(), Ok(scope));
        assert_eq!("a/, b/".parse::<Scope>().unwrap().to_string(), "a/,b/");
    }

    #[test]
    fn scope_never_covers_all_keys_or_reserved_ones() {
        let many: Vec<String> = (0..17).map(|number| format!("{number}/")).collect();
        for (text, error) in [
            ("", ScopeError::Empty),
            ("flags/,", ScopeError::Empty),
            ("%00", ScopeError::Reserved),
            ("%00mangrove/quota/", ScopeError::Reserved),
            (&"a".repeat(257), ScopeError::TooLong(257)),
            (&many.join(","), ScopeError::TooMany(17)),
        ] {
            assert_eq!(text.parse::<Scope>(), Err(error));
        }
    }
}
