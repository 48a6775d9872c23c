//! Maps Redis databases to key prefixes.

use api::KeyRange;
use bytes::Bytes;
use model::{KEY_BYTES_MAX, Key};

use crate::error::CommandError;

const ZERO_PREFIX_BYTES_MAX: usize = 256;
const BUNDLES_PREFIX: &str = "bundles/";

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

/// Returns whether a key is *foreign*: it belongs to a database from 1 on, or to a bundle. Other keys under `bundles/` are
/// not, because an application may name its own keys that way.
fn is_foreign(key: &[u8]) -> bool {
    let Some(path) = key.strip_prefix(BUNDLES_PREFIX.as_bytes()) else {
        return PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
    };
    let within_bundle = path.splitn(2, |byte| *byte == b'/').nth(1).unwrap_or_default();
    within_bundle == b"index" || within_bundle.starts_with(b"parts/")
}

/// A range of the store that contains keys of a database.
pub(crate) struct Section {
    pub range: KeyRange,
    /// Whether the range can also contain foreign keys, which only [`Database::name`] tells apart.
    pub is_shared: bool,
}

/// A numbered database. Database N is the prefix `redis/N/`. Database 0 has a configured prefix. If that is empty, it
/// consists of all keys that are not foreign, but a command that names a foreign key still reaches it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Database {
    number: usize,
    zero_prefix: Bytes,
    includes_foreign_keys: bool,
}

impl Database {
    pub const COUNT: usize = 16;

    pub fn zero(prefix: &str) -> Self {
        Self {
            number: 0,
            zero_prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            includes_foreign_keys: false,
        }
    }

    /// Returns the same database on a node whose database 0 has this prefix.
    pub fn with_zero_prefix(&self, prefix: &str) -> Self {
        Self { number: self.number, ..Self::zero(prefix) }
    }

    pub fn zero_prefix(&self) -> Bytes {
        self.zero_prefix.clone()
    }

    /// Returns all databases of the same node, in order.
    pub fn all(&self) -> impl Iterator<Item = Self> {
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

    pub fn has_prefix(&self) -> bool {
        !self.own_prefix().is_empty()
    }

    fn omits_foreign_keys(&self) -> bool {
        !self.has_prefix() && !self.includes_foreign_keys
    }

    /// Returns the database as a pattern or channel with this literal start sees it. One that can match only foreign keys
    /// names them on purpose, so it finds them.
    pub fn seen_from(&self, name_prefix: &[u8]) -> Self {
        Self { includes_foreign_keys: is_foreign(name_prefix), ..self.clone() }
    }

    /// Returns the ranges of the keys whose names start with `name_prefix`, in byte order.
    pub fn sections(&self, name_prefix: &[u8]) -> Vec<Section> {
        let mut rest = KeyRange::prefix(self.prefix(name_prefix));
        if !self.omits_foreign_keys() {
            return vec![Section { range: rest, is_shared: false }];
        }
        if name_prefix.starts_with(BUNDLES_PREFIX.as_bytes()) {
            return vec![Section { range: rest, is_shared: true }];
        }
        let mut folders: Vec<&str> = PREFIXES.into_iter().chain([BUNDLES_PREFIX]).collect();
        folders.retain(|folder| folder.as_bytes().starts_with(name_prefix));
        folders.sort_unstable();
        let mut sections = Vec::new();
        for folder in folders {
            let range = KeyRange { end: Some(folder.into()), ..rest.clone() };
            sections.push(Section { range, is_shared: false });
            if folder == BUNDLES_PREFIX {
                sections.push(Section { range: KeyRange::prefix(folder), is_shared: true });
            }
            // The byte after the slash is `0`, so this is the first key after the folder.
            rest.start = Some(format!("{}0", folder.trim_end_matches('/')).into());
        }
        sections.push(Section { range: rest, is_shared: false });
        sections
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
        let bytes = if self.has_prefix() { self.prefix(&name).into() } else { name };
        Key::new(bytes).map_err(|_| {
            CommandError::refused(format!(
                "a key must have 1 to {KEY_BYTES_MAX} bytes, including the prefix of its database"
            ))
        })
    }

    /// Returns the client's name for a stored key, if the key is in this database.
    pub fn name<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        if self.omits_foreign_keys() && is_foreign(key) {
            return None;
        }
        key.strip_prefix(self.own_prefix())
    }
}
