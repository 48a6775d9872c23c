//! Maps Redis databases to key prefixes.

use bytes::Bytes;
use model::{KEY_BYTES_MAX, Key, parse_integer};

use crate::error::CommandError;

/// A numbered database. Database 0 is the whole store, and database N is the prefix `redis/N/`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Database(u8);

impl Database {
    const COUNT: u8 = 16;

    pub fn new(number: i64) -> Option<Self> {
        u8::try_from(number).ok().filter(|number| *number < Self::COUNT).map(Self)
    }

    /// Returns the database other than 0 that contains `key`, if any.
    pub fn of_key(key: &[u8]) -> Option<Self> {
        let mut segments = key.strip_prefix(b"redis/")?.splitn(2, |byte| *byte == b'/');
        let database = Self::new(parse_integer(segments.next()?)?)?;
        segments.next().and(Some(database)).filter(|database| !database.is_whole_store())
    }

    pub fn number(self) -> u8 {
        self.0
    }

    pub fn is_whole_store(self) -> bool {
        self.0 == 0
    }

    /// Returns the start of the stored keys whose names in this database start with `name_prefix`.
    pub fn prefix(self, name_prefix: &[u8]) -> Vec<u8> {
        if self.is_whole_store() {
            name_prefix.to_vec()
        } else {
            [format!("redis/{}/", self.0).as_bytes(), name_prefix].concat()
        }
    }

    /// Returns the stored key for a client's name.
    pub fn key(self, name: Bytes) -> Result<Key, CommandError> {
        let bytes = if self.is_whole_store() { name } else { self.prefix(&name).into() };
        Key::new(bytes).map_err(|_| {
            CommandError::refused(format!(
                "a key must have 1 to {KEY_BYTES_MAX} bytes, including the prefix of its database"
            ))
        })
    }

    /// Returns the client's name for a stored key of this database.
    pub fn name(self, key: &[u8]) -> &[u8] {
        if self.is_whole_store() {
            key
        } else {
            key.splitn(3, |byte| *byte == b'/').nth(2).unwrap_or_default()
        }
    }
}
