//! Keeps the entries that the offerer has scanned, so that it can offer and send them without another read.

use std::collections::VecDeque;

use storage::StoredEntry;

/// The approximate size limit of the cache. It fits a full window of offers with small values.
const BYTES_MAX: usize = 4 << 20;

/// Scanned entries with the indexes of their offers, in ascending order.
#[derive(Debug, Default)]
pub struct EntryCache {
    entries: VecDeque<(usize, StoredEntry)>,
    bytes: usize,
}

impl EntryCache {
    /// Adds an entry, even if the cache is full.
    pub fn push(&mut self, index: usize, stored: StoredEntry) {
        self.bytes += slot_bytes(&stored);
        self.entries.push_back((index, stored));
    }

    /// Enforces the size limit. It evicts the newest entries, because the oldest are requested first.
    pub fn trim(&mut self) {
        while self.bytes > BYTES_MAX
            && let Some((_, evicted)) = self.entries.pop_back()
        {
            self.bytes -= slot_bytes(&evicted);
        }
    }

    /// Removes the entries up to and including `index`, which the peer can no longer request.
    pub fn release_up_to(&mut self, index: usize) {
        let count = self.entries.partition_point(|(cached_index, _)| *cached_index <= index);
        self.bytes -= self.entries.drain(..count).map(|(_, stored)| slot_bytes(&stored)).sum::<usize>();
    }

    pub fn get(&self, index: usize) -> Option<&StoredEntry> {
        let position = self.entries.binary_search_by_key(&index, |(cached_index, _)| *cached_index).ok()?;
        self.entries.get(position).map(|(_, stored)| stored)
    }
}

fn slot_bytes(stored: &StoredEntry) -> usize {
    size_of::<(usize, StoredEntry)>() + stored.entry.estimated_size()
}

#[cfg(test)]
mod tests {
    use model::{Context, Dot, Entry, Expiry, Hlc, Sibling, WriterId};

    use super::*;

    #[test]
    fn keeps_the_oldest_entries_until_they_are_released() {
        let (mut entry, dot) = (Entry::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) });
        let value = vec![0; BYTES_MAX / 4].into();
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
        let mut cache = EntryCache::default();
        let add = |cache: &mut EntryCache, indexes: std::ops::Range<usize>| {
            indexes.for_each(|index| {
                cache.push(index, StoredEntry { digest: index as u128, entry: entry.clone() })
            });
            cache.trim();
            (0..10).filter_map(|index| Some(cache.get(index)?.digest)).collect::<Vec<_>>()
        };
        assert_eq!(add(&mut cache, 0..5), [0, 1, 2]);
        cache.release_up_to(1);
        assert_eq!(add(&mut cache, 5..10), [2, 5, 6]);
    }
}
