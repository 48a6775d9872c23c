//! Reads the arguments of a command.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use model::{Key, parse_integer};

use crate::database::Database;
use crate::error::{CommandError, excerpt};
use crate::pattern::Pattern;

/// The longest TTL that the store accepts, 100 years. Programs use later dates to mean "never", so those are shortened.
const TTL_MAX: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);

/// The arguments that a command has not read yet.
pub(super) struct Arguments {
    pub command: &'static str,
    pub database: Database,
    pub remaining: std::vec::IntoIter<Bytes>,
}

/// The way in which a command gives an expiry time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryUnit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

/// The options of the `SCAN` commands.
#[derive(Default)]
pub(super) struct ScanOptions {
    pub pattern: Pattern,
    pub type_name: Option<Bytes>,
    /// The number of keys that the client would like, or 0.
    pub count: usize,
}

impl Arguments {
    pub fn bytes(&mut self) -> Result<Bytes, CommandError> {
        self.remaining.next().ok_or_else(CommandError::syntax)
    }

    pub fn key(&mut self) -> Result<Key, CommandError> {
        let name = self.bytes()?;
        self.database.key(name)
    }

    pub fn integer(&mut self) -> Result<i64, CommandError> {
        to_integer(&self.bytes()?)
    }

    /// Reads an option's name, in uppercase.
    pub fn keyword(&mut self) -> Option<String> {
        self.remaining.next().map(|word| excerpt(&word).to_ascii_uppercase())
    }

    pub fn rest(self) -> Vec<Bytes> {
        self.remaining.collect()
    }

    /// Reads all remaining arguments as keys.
    pub fn keys(self) -> Result<Vec<Key>, CommandError> {
        self.remaining.map(|name| self.database.key(name)).collect()
    }

    /// Reads all remaining arguments as names and values.
    pub fn pairs(mut self) -> Result<Vec<(Bytes, Bytes)>, CommandError> {
        if !self.remaining.len().is_multiple_of(2) {
            return Err(CommandError::wrong_arity(self.command));
        }
        Ok(std::iter::from_fn(|| self.remaining.next().zip(self.remaining.next())).collect())
    }

    pub fn cursor(&mut self) -> Result<u64, CommandError> {
        excerpt(&self.bytes()?).parse().map_err(|_| CommandError::new("invalid cursor"))
    }

    pub fn scan_options(mut self) -> Result<ScanOptions, CommandError> {
        let mut options = ScanOptions::default();
        while let Some(keyword) = self.keyword() {
            match (keyword.as_str(), self.bytes()?) {
                ("MATCH", pattern) => options.pattern = Pattern::parse(&pattern)?,
                ("COUNT", count) if to_integer(&count)? > 0 => {
                    options.count = usize::try_from(to_integer(&count)?).unwrap_or(usize::MAX)
                }
                ("TYPE", name) if self.command == "scan" => options.type_name = Some(name),
                _ => return Err(CommandError::syntax()),
            }
        }
        Ok(options)
    }

    /// Returns the time until an expiry, which is zero if the expiry has passed.
    pub fn time_until(&self, amount: i64, unit: ExpiryUnit) -> Result<Duration, CommandError> {
        let now_ms = i64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis())
            .unwrap_or(i64::MAX);
        let expiry_ms = match unit {
            ExpiryUnit::Seconds => amount.checked_mul(1_000).and_then(|millis| millis.checked_add(now_ms)),
            ExpiryUnit::Millis => amount.checked_add(now_ms),
            ExpiryUnit::UnixSeconds => amount.checked_mul(1_000),
            ExpiryUnit::UnixMillis => Some(amount),
        };
        let remaining_ms = expiry_ms.ok_or_else(|| self.invalid_expiry())?.saturating_sub(now_ms);
        Ok(Duration::from_millis(u64::try_from(remaining_ms).unwrap_or(0)).min(TTL_MAX))
    }

    /// Like [`Self::time_until`], for the commands that require a positive number.
    pub fn time_until_positive(&self, amount: &[u8], unit: ExpiryUnit) -> Result<Duration, CommandError> {
        match to_integer(amount)? {
            amount @ 1.. => self.time_until(amount, unit),
            _ => Err(self.invalid_expiry()),
        }
    }

    fn invalid_expiry(&self) -> CommandError {
        CommandError::new(format!("invalid expire time in '{}' command", self.command))
    }
}

pub(super) fn to_integer(argument: &[u8]) -> Result<i64, CommandError> {
    parse_integer(argument).ok_or_else(CommandError::not_an_integer)
}
