//! Maps Redis databases to key prefixes.

use bytes::Bytes;
use model::{KEY_BYTES_MAX, Key};

use crate::error::CommandError;

const ZERO_PREFIX_BYTES_MAX: usize = 256;

/// The prefixes of the databases from 1 on.
const PREFIXES: [&str; Database::COUNT - 1] = [
    "redis/1/",
    "redis/2/",
    "redis/3/",
    "redis/4/",
    "redis/5/",
    "redis/6/",
    "redis/7/",
    "redis/8/",
    "redis/9/",
    "redis/10/",
    "redis/11/",
    "redis/12/",
    "redis/13/",
    "redis/14/",
    "redis/15/",
];

/// Returns whether database 0 may have this prefix. It must not overlap another database, and must end with a separator,
/// so that `FLUSHDB` cannot reach the keys of a longer name.
pub fn is_valid_db0_prefix(prefix: &str) -> bool {
    prefix.len() <= ZERO_PREFIX_BYTES_MAX
        && prefix.ends_with(['/', ':'])
        && prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte))
        && !PREFIXES.iter().any(|other| other.starts_with(prefix) || prefix.starts_with(other))
}

/// A numbered database. Database N is the prefix `redis/N/`. Database 0 has a configured prefix, and is the whole store
/// if that is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Database {
    number: usize,
    zero_prefix: Bytes,
}

impl Database {
    pub const COUNT: usize = 16;

    pub fn zero(prefix: &str) -> Self {
        Self { number: 0, zero_prefix: Bytes::copy_from_slice(prefix.as_bytes()) }
    }

    /// Returns all databases of the same node, in order.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = Self> {
        (0..Self::COUNT).map(|number| Self { number, ..self.clone() })
    }

    /// Returns another database of the same node.
    pub fn select(&self, number: i64) -> Option<Self> {
        self.all().nth(usize::try_from(number).ok()?)
    }

    /// Returns the longest prefix that the keys of all databases share.
    pub fn common_prefix(&self) -> Vec<u8> {
        self.zero_prefix.iter().zip(b"redis/").take_while(|(a, b)| a == b).map(|(byte, _)| *byte).collect()
    }

    pub fn number(&self) -> usize {
        self.number
    }

    pub fn is_whole_store(&self) -> bool {
        self.own_prefix().is_empty()
    }

    fn own_prefix(&self) -> &[u8] {
        let fixed = self.number.checked_sub(1).and_then(|index| PREFIXES.get(index));
        fixed.map_or(&self.zero_prefix[..], |prefix| prefix.as_bytes())
    }

    /// Returns the start of the stored keys whose names in this database start with `name_prefix`.
    pub fn prefix(&self, name_prefix: &[u8]) -> Vec<u8> {
        [self.own_prefix(), name_prefix].concat()
    }

    /// Returns the stored key for a client's name.
    pub fn key(&self, name: Bytes) -> Result<Key, CommandError> {
        let bytes = if self.is_whole_store() { name } else { self.prefix(&name).into() };
        Key::new(bytes).map_err(|_| {
            CommandError::refused(format!(
                "a key must have 1 to {KEY_BYTES_MAX} bytes, including the prefix of its database"
            ))
        })
    }

    /// Returns the client's name for a stored key, if the key is in this database.
    pub fn name<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        key.strip_prefix(self.own_prefix())
    }
}
