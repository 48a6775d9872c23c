//! The request for the usage of a prefix, and the grouping of its keys into folders.

use api::{FolderUsage, Usage, UsagePage};
use model::Key;

/// The maximum number of keys in one page of usage.
pub const USAGE_PAGE_KEYS_MAX: usize = 20_000;

/// A request for one page of usage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UsageRequest {
    pub prefix: Vec<u8>,
    /// The bytes that end a folder's name. If they are empty, there are no folders.
    pub delimiter: Vec<u8>,
    /// The previous page's `next`.
    pub after: Option<Key>,
    /// The maximum number of keys, from 1 to [`USAGE_PAGE_KEYS_MAX`]. A page may have fewer even if more pages follow.
    pub limit: usize,
}

impl UsageRequest {
    /// Adds a key of this stored size to `page`. The keys must arrive in ascending order.
    pub fn add_key(&self, page: &mut UsagePage, key: &Key, bytes: u64) {
        let usage = Usage::new(1, bytes);
        match (self.folder_of(key), page.folders.last_mut()) {
            (None, _) => page.direct += usage,
            (Some(folder), Some(last)) if last.prefix.as_bytes() == folder => last.usage += usage,
            (Some(folder), _) => {
                page.folders.extend(Key::new(folder.to_vec()).map(|prefix| FolderUsage::new(prefix, usage)));
            }
        }
    }

    fn folder_of<'a>(&self, key: &'a Key) -> Option<&'a [u8]> {
        let rest = key.as_bytes().get(self.prefix.len()..).filter(|_| !self.delimiter.is_empty())?;
        let position = rest.windows(self.delimiter.len()).position(|window| window == self.delimiter)?;
        key.as_bytes().get(..self.prefix.len() + position + self.delimiter.len())
    }
}
