//! Keeps the entries that the offerer has scanned, so that it can offer and send them without another read.

use std::collections::VecDeque;

use storage::StoredEntry;

/// The approximate size limit of the cache. It fits a full window of offers with small values.
const BYTES_MAX: usize = 4 << 20;

/// The most recently scanned entries, by the index of their offer.
#[derive(Debug, Default)]
pub struct EntryCache {
    first_index: usize,
    entries: VecDeque<Option<StoredEntry>>,
    bytes: usize,
}

impl EntryCache {
    /// Adds the entry of the next offer, and evicts the oldest entries if the cache is full.
    pub fn push(&mut self, entry: Option<StoredEntry>) {
        self.bytes += slot_bytes(entry.as_ref());
        self.entries.push_back(entry);
        while self.bytes > BYTES_MAX
            && let Some(evicted) = self.entries.pop_front()
        {
            self.bytes -= slot_bytes(evicted.as_ref());
            self.first_index += 1;
        }
    }

    pub fn get(&self, index: usize) -> Option<&StoredEntry> {
        self.entries.get(index.checked_sub(self.first_index)?)?.as_ref()
    }
}

fn slot_bytes(entry: Option<&StoredEntry>) -> usize {
    size_of::<Option<StoredEntry>>() + entry.map_or(0, |stored| stored.entry.estimated_size())
}

#[cfg(test)]
mod tests {
    use model::{Context, Dot, Entry, Expiry, Hlc, Sibling, WriterId};

    use super::*;

    #[test]
    fn keeps_the_newest_entries_under_their_indexes() {
        let (mut entry, dot) = (Entry::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) });
        let value = vec![0; BYTES_MAX / 4].into();
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
        let mut cache = EntryCache::default();
        (0..7).for_each(|digest| {
            cache.push((digest != 5).then(|| StoredEntry { digest, entry: entry.clone() }))
        });
        let digests: Vec<_> = (0..8).map(|index| cache.get(index).map(|stored| stored.digest)).collect();
        assert_eq!(digests, [None, None, None, Some(3), Some(4), None, Some(6), None]);
    }
}
