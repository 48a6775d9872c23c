//! A bounded table of reports from untrusted senders, which can list its changes. It knows nothing about followers, so
//! it can hold any kind of report.
//!
//! Each row is charged to an *account*, which is the name of the access token through which it arrived. A full table
//! evicts from the largest account, so a flood displaces only the rows that share its token or its relay.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// The results of these methods must not change while the row is in a table.
pub trait Row {
    fn account(&self) -> &Arc<str>;

    /// Estimates the memory of the row, including its key and the table's indexes.
    fn bytes(&self) -> usize;

    /// Within an account, the rows with the lowest priority are evicted first, and among those the oldest.
    fn priority(&self) -> u8;
}

#[derive(Default)]
struct Account {
    bytes: usize,
    /// The priority and the change number of each row.
    eviction_order: BTreeSet<(u8, u64)>,
}

pub struct ReportTable<K, R> {
    /// Each row with the number of its last change.
    rows: BTreeMap<K, (u64, R)>,
    changes: BTreeMap<u64, K>,
    accounts: BTreeMap<Arc<str>, Account>,
    last_change: u64,
    bytes: usize,
    bytes_max: usize,
}

impl<K: Ord + Clone, R: Row> ReportTable<K, R> {
    pub fn new(bytes_max: usize) -> Self {
        let (rows, changes, accounts) = Default::default();
        Self { rows, changes, accounts, last_change: 0, bytes: 0, bytes_max }
    }

    /// Inserts or replaces a row, and returns the keys of the rows that it has evicted.
    pub fn insert(&mut self, key: K, row: R) -> Vec<K> {
        self.remove(&key);
        self.last_change += 1;
        let account = self.accounts.entry(Arc::clone(row.account())).or_default();
        account.eviction_order.insert((row.priority(), self.last_change));
        account.bytes += row.bytes();
        self.bytes += row.bytes();
        self.changes.insert(self.last_change, key.clone());
        self.rows.insert(key, (self.last_change, row));
        std::iter::from_fn(|| self.evict_if_full()).collect()
    }

    fn evict_if_full(&mut self) -> Option<K> {
        if self.bytes <= self.bytes_max {
            return None;
        }
        let (_, change) =
            self.accounts.values().max_by_key(|account| account.bytes)?.eviction_order.first()?;
        let key = self.changes.get(change)?.clone();
        self.remove(&key).map(|_| key)
    }

    pub fn remove(&mut self, key: &K) -> Option<R> {
        let (change, row) = self.rows.remove(key)?;
        self.changes.remove(&change);
        self.bytes -= row.bytes();
        let account = self.accounts.get_mut(row.account())?;
        account.bytes -= row.bytes();
        account.eviction_order.remove(&(row.priority(), change));
        if account.eviction_order.is_empty() {
            self.accounts.remove(row.account());
        }
        Some(row)
    }

    pub fn get(&self, key: &K) -> Option<&R> {
        self.rows.get(key).map(|(_, row)| row)
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &R)> {
        self.rows.range(range).map(|(key, (_, row))| (key, row))
    }

    pub fn keys_where(&self, matches: impl Fn(&K, &R) -> bool) -> Vec<K> {
        self.range(..).filter(|(key, row)| matches(key, row)).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the rows whose last change has a higher number than `change`, with those numbers, oldest first.
    pub fn changes_after(&self, change: u64) -> impl Iterator<Item = (u64, &R)> {
        let changes = self.changes.range((Bound::Excluded(change), Bound::Unbounded));
        changes.filter_map(|(change, key)| Some((*change, self.get(key)?)))
    }

    pub fn last_change(&self) -> u64 {
        self.last_change
    }

    pub fn has_room_for(&self, row: &R) -> bool {
        self.bytes + row.bytes() <= self.bytes_max
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Row for (Arc<str>, u8) {
        fn account(&self) -> &Arc<str> {
            &self.0
        }

        fn bytes(&self) -> usize {
            10
        }

        fn priority(&self) -> u8 {
            self.1
        }
    }

    #[test]
    fn full_table_evicts_the_least_important_rows_of_the_largest_account() {
        let mut table = ReportTable::new(40);
        table.insert(0, (Arc::from("honest"), 0));
        table.insert(1, ("stolen".into(), 1));
        let evicted: Vec<u32> = (2..100).flat_map(|key| table.insert(key, ("stolen".into(), 0))).collect();
        assert_eq!(evicted, (2..98).collect::<Vec<_>>());
        assert_eq!(table.keys_where(|_, _| true), [0, 1, 98, 99]);
    }

    #[test]
    fn lists_only_the_last_change_of_each_row() {
        let mut table = ReportTable::new(40);
        for (key, priority) in [(1, 1), (2, 2), (1, 3), (3, 4)] {
            table.insert(key, (Arc::from(""), priority));
        }
        table.remove(&3);
        let changes =
            |after| table.changes_after(after).map(|(change, row)| (change, row.1)).collect::<Vec<_>>();
        assert_eq!((changes(0), changes(2)), (vec![(2, 2), (3, 3)], vec![(3, 3)]));
    }
}
