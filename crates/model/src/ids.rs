//! IDs of nodes, writers and clusters, and the secret key for the digests of entries.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::hex::hex;

/// The error returned when a string is not a valid ID. IDs are fixed-length lowercase hexadecimal strings.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("an ID must have {expected} hexadecimal digits")]
pub struct IdError {
    /// The number of digits that this kind of ID requires.
    pub expected: usize,
}

macro_rules! id64 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:016x})"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let error = IdError { expected: 16 };
                if text.len() != 16 || text.starts_with('+') {
                    return Err(error);
                }
                u64::from_str_radix(text, 16).map(Self).map_err(|_| error)
            }
        }
    };
}

id64! {
    /// The ID of a node. It is generated randomly and lasts as long as the node's data directory.
    NodeId
}
id64! {
    /// The ID of a writer in a version vector. A writer is one run of a node: the node generates a new random
    /// ID at each start, and whenever it detects that it has lost stored data.
    ///
    /// A version vector that contains a write also covers all earlier writes with the same ID. A node that
    /// may have lost writes therefore needs a new ID. Under the old ID, its next write would appear to
    /// replace the lost ones.
    WriterId
}

impl WriterId {
    /// The ID under which a context stores its [mark](crate::Context::mark). No write has it.
    pub const MARK: Self = Self(u64::MAX);

    /// Returns the second ID of this run, under which it proposes conditional writes. A proposal may take effect after later
    /// plain writes of the same run, which must not appear to have replaced it.
    #[must_use]
    pub fn for_proposals(self) -> Self {
        Self(self.0 ^ 1)
    }

    /// Returns whether both IDs belong to the same run of a node.
    pub fn is_same_run(self, other: Self) -> bool {
        self == other || self == other.for_proposals()
    }
}

/// The ID of a cluster, generated randomly when the cluster is created. Clusters with different IDs never
/// merge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

impl FromStr for ClusterId {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        let error = IdError { expected: 32 };
        if text.len() != 32 || text.starts_with('+') {
            return Err(error);
        }
        let value = u128::from_str_radix(text, 16).map_err(|_| error)?;
        Ok(Self(value.to_be_bytes()))
    }
}

/// The secret key with which a cluster hashes the entries in its Merkle trees. It is generated when the
/// cluster is created and sent to each joining node. It is never rotated, because a new key would change
/// every digest. The `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestKey(pub [u8; 32]);

impl fmt::Debug for DigestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DigestKey(hidden)")
    }
}

/// A 32-byte BLAKE3 hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Hash(pub [u8; 32]);

impl Hash {
    /// Returns the first 8 bytes as a big-endian integer, which is enough to make accidental collisions
    /// unlikely.
    pub fn prefix_u64(&self) -> u64 {
        self.0.iter().take(8).fold(0, |acc, byte| (acc << 8) | u64::from(*byte))
    }

    /// Returns the first 4 bytes as a big-endian integer.
    pub fn prefix_u32(&self) -> u32 {
        (self.prefix_u64() >> 32) as u32
    }

    /// Returns the first 16 bytes as 32 hexadecimal digits.
    pub fn prefix_hex(&self) -> String {
        hex(self.0.first_chunk::<16>().map_or(&[], |prefix| prefix))
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hash({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_through_text() {
        let node = NodeId(0x00ab);
        assert_eq!(node.to_string(), "00000000000000ab");
        assert_eq!(node.to_string().parse(), Ok(node));
        let cluster = ClusterId([7; 16]);
        assert_eq!(cluster.to_string().parse(), Ok(cluster));
        for invalid in ["", "ab", "+0000000000000ab", "zz000000000000ab"] {
            assert_eq!(invalid.parse::<NodeId>(), Err(IdError { expected: 16 }), "{invalid}");
        }
    }

    #[test]
    fn hash_displays_as_hex() {
        let hash = Hash(std::array::from_fn(|index| index as u8 * 8 + 3));
        assert_eq!(hash.to_string(), "030b131b232b333b434b535b636b737b838b939ba3abb3bbc3cbd3dbe3ebf3fb");
        assert_eq!(hash.prefix_hex(), &hash.to_string()[..32]);
    }

    #[test]
    fn digest_key_debug_is_redacted() {
        assert_eq!(format!("{:?}", DigestKey([1; 32])), "DigestKey(hidden)");
    }
}
