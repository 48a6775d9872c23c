//! Lists keys in the order of their tokens (hash positions), from the headers of their records.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow, RangeBounds};

use model::Key;

use super::{ListingQuery, Store, StoreError, record};
use crate::engine::{KeyRange, Space, ValuePart};

/// The keys among some consecutive records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScannedKeys {
    /// The keys that match the query.
    pub keys: BTreeSet<Key>,
    /// The token of the last record, unless the scan has reached the end of the store.
    pub last_token: Option<u64>,
}

impl Store {
    /// Examines up to `records_max` records from `first_token` on, and returns the user keys that a listing would have.
    /// Only the bounds and the time of `query` apply.
    ///
    /// # Errors
    /// See [`Store::list`].
    pub fn scan_keys(
        &self,
        query: &ListingQuery,
        first_token: u64,
        records_max: usize,
    ) -> Result<ScannedKeys, StoreError> {
        let (start, end) = query.bounds();
        let range = (Bound::Included(&*start), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let query = ListingQuery { now: query.now, ..ListingQuery::default() };
        let (live, expired) = self.read_with_expired_keys(range, query.now, records_max, || {
            let mut retained = self.retained_keys(range, false, usize::MAX);
            let mut live = self.scan_live_keys(range, first_token, records_max)?;
            retained.extend(self.retained_keys(range, false, usize::MAX));
            let tokens = first_token..=live.last_token.unwrap_or(u64::MAX);
            live.keys.extend(retained.into_iter().filter(|key| tokens.contains(&key.token().0)));
            Ok(live)
        })?;
        let mut keys = BTreeSet::new();
        for key in live.keys {
            if !key.is_reserved() && self.has_unexpired_value(&key, &expired, &query, &mut |_| true)? {
                keys.insert(key);
            }
        }
        Ok(ScannedKeys { keys, ..live })
    }

    fn scan_live_keys(
        &self,
        range: KeyRange<'_>,
        first_token: u64,
        records_max: usize,
    ) -> Result<ScannedKeys, StoreError> {
        let mut live = ScannedKeys::default();
        let mut record_count = 0;
        let mut damage = None;
        let mut visit = |engine_key: &[u8], head: &[u8]| {
            let Some(((token, key), header)) =
                record::split_engine_key(engine_key).zip(record::decode_header(head))
            else {
                damage = Some(self.stop_for_damage("a record is damaged: it is truncated"));
                return ControlFlow::Break(());
            };
            if header.is_live && RangeBounds::<[u8]>::contains(&range, key) {
                match self.decode_scanned_key(engine_key) {
                    Ok(key) => drop(live.keys.insert(key)),
                    Err(error) => damage = Some(error),
                }
            }
            record_count += 1;
            if record_count < records_max && damage.is_none() {
                return ControlFlow::Continue(());
            }
            live.last_token = Some(token);
            ControlFlow::Break(())
        };
        let (from, part) = (record::token_lower_bound(first_token), ValuePart::Prefix(record::HEADER_BYTES));
        let result =
            self.engine.range(Space::Entries, Bound::Included(&from), Bound::Unbounded, part, &mut visit);
        result.map_err(|error| self.fail_read("entries cannot be read", error))?;
        damage.map_or(Ok(live), Err)
    }
}
