//! Keys, their tokens (hash positions) and their percent-encoding.

use std::fmt;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The maximum length of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 1024;

/// The prefix of the cluster's internal keys, such as those that store access tokens. Reserved keys are
/// stored, replicated and exported like any other key, but clients cannot list, watch, read or write them.
pub const RESERVED_PREFIX: &[u8] = b"\0mangrove/";

/// The error returned when bytes or text are not a valid key.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum KeyError {
    /// The key is empty.
    #[error("a key must not be empty")]
    Empty,
    /// The key is longer than [`KEY_BYTES_MAX`] bytes.
    #[error("a key must have at most {KEY_BYTES_MAX} bytes, but this one has {0}")]
    TooLong(usize),
    /// The percent sign at this offset is not followed by two hexadecimal digits.
    #[error("'%' must be followed by two hexadecimal digits (at byte {0}); write a percent sign as %25")]
    BadPercent(usize),
}

/// A key of 1 to 1,024 arbitrary bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Bytes", into = "Bytes")]
pub struct Key(Bytes);

/// A key's hash position: the first 64 bits (big-endian) of the BLAKE3 hash of its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

/// The bytes to escape: everything except the slash and the unreserved characters of RFC 3986.
const PERCENT_ENCODE_SET: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

impl Key {
    /// Creates a key, or returns an error if `bytes` is empty or too long.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, KeyError> {
        let bytes = bytes.into();
        match bytes.len() {
            0 => Err(KeyError::Empty),
            len if len > KEY_BYTES_MAX => Err(KeyError::TooLong(len)),
            _ => Ok(Self(bytes)),
        }
    }

    /// Returns the key's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether the key starts with [`RESERVED_PREFIX`].
    pub fn is_reserved(&self) -> bool {
        self.0.starts_with(RESERVED_PREFIX)
    }

    /// The names of access tokens follow [`RESERVED_PREFIX`] and these bytes.
    pub const ACCESS_TOKEN_INFIX: &[u8] = b"token/";

    /// Returns whether the key stores an access token.
    #[must_use]
    pub fn is_access_token(&self) -> bool {
        self.as_bytes()
            .strip_prefix(RESERVED_PREFIX)
            .is_some_and(|rest| rest.starts_with(Self::ACCESS_TOKEN_INFIX))
    }

    /// The key that stores a quota consists of these bytes and the quota's prefix.
    pub const QUOTA_PREFIX: &[u8] = b"\0mangrove/quota/";

    /// Returns whether the key stores a quota.
    #[must_use]
    pub fn is_quota(&self) -> bool {
        self.0.starts_with(Self::QUOTA_PREFIX)
    }

    /// Returns the key's hash position.
    pub fn token(&self) -> Token {
        Token(crate::Hash(*blake3::hash(&self.0).as_bytes()).prefix_u64())
    }

    /// Percent-encodes the key. Slashes and the unreserved characters of RFC 3986 are not escaped.
    pub fn to_percent(&self) -> String {
        prefix_to_percent(&self.0)
    }

    /// Decodes a percent-encoded key. A `%` that is not followed by two hexadecimal digits is an error.
    pub fn from_percent(text: &str) -> Result<Self, KeyError> {
        let mut bytes = Vec::with_capacity(text.len().min(KEY_BYTES_MAX * 3));
        let mut remaining = text.bytes().enumerate();
        while let Some((offset, byte)) = remaining.next() {
            if byte != b'%' {
                bytes.push(byte);
                continue;
            }
            let hex_digit =
                |next: Option<(usize, u8)>| next.and_then(|(_, byte)| char::from(byte).to_digit(16));
            match (hex_digit(remaining.next()), hex_digit(remaining.next())) {
                (Some(high), Some(low)) => bytes.push((high * 16 + low) as u8),
                _ => return Err(KeyError::BadPercent(offset)),
            }
        }
        Self::new(bytes)
    }
}

/// Percent-encodes a key prefix in the same way as [`Key::to_percent`]. The empty prefix matches all keys.
pub fn prefix_to_percent(prefix: &[u8]) -> String {
    percent_encode(prefix, PERCENT_ENCODE_SET).to_string()
}

/// Decodes a percent-encoded key prefix.
///
/// # Errors
/// Returns the same errors as [`Key::from_percent`], except that an empty string is valid.
pub fn prefix_from_percent(text: &str) -> Result<Vec<u8>, KeyError> {
    if text.is_empty() { Ok(Vec::new()) } else { Key::from_percent(text).map(|key| key.as_bytes().to_vec()) }
}

impl TryFrom<Bytes> for Key {
    type Error = KeyError;

    fn try_from(bytes: Bytes) -> Result<Self, KeyError> {
        Self::new(bytes)
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        key.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_percent())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.to_percent())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_have_1_to_1024_bytes() {
        assert_eq!(Key::new(vec![]), Err(KeyError::Empty));
        assert!(Key::new(vec![0; 1024]).is_ok());
        assert_eq!(Key::new(vec![0; 1025]), Err(KeyError::TooLong(1025)));
    }

    #[test]
    fn reports_offset_of_invalid_percent_escape() {
        for (text, offset) in [("a%", 1), ("%4", 0), ("ab%zz", 2), ("%%41", 0), ("%é", 0)] {
            assert_eq!(Key::from_percent(text), Err(KeyError::BadPercent(offset)), "{text}");
        }
        assert_eq!(Key::from_percent("a%2Fb%00").unwrap().as_bytes(), b"a/b\0");
    }

    #[test]
    fn token_is_first_8_bytes_of_blake3() {
        let key = Key::new(&b"etc/hosts"[..]).unwrap();
        let hash_prefix: [u8; 8] = blake3::hash(b"etc/hosts").as_bytes()[..8].try_into().unwrap();
        assert_eq!(key.token(), Token(u64::from_be_bytes(hash_prefix)));
    }

    proptest! {
        #[test]
        fn percent_encoding_round_trips(bytes in proptest::collection::vec(any::<u8>(), 1..64)) {
            let key = Key::new(bytes).unwrap();
            prop_assert_eq!(Key::from_percent(&key.to_percent()), Ok(key));
        }
    }
}
