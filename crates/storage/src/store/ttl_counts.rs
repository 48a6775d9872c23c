//! Counts the keys that have a TTL, from the expiry index and the headers of their records.

use std::ops::{Bound, RangeBounds};

use model::Hlc;

use super::{CountStep, ListingQuery, Store, StoreError, record, txn};
use crate::engine::Space;

const ROWS_PER_STEP: usize = 1_024;

impl Store {
    /// Does one bounded step of counting the user keys whose first value expires after the time of `query`, within its bounds.
    /// `after` is the [`CountStep::next`] of the previous step. A key that is renewed during the count may count twice.
    ///
    /// # Errors
    /// See [`Store::list`].
    pub fn count_keys_with_ttl(
        &self,
        query: &ListingQuery,
        after: Option<&[u8]>,
    ) -> Result<CountStep, StoreError> {
        let (start, end) = query.bounds();
        let range = (Bound::Included(&*start), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let first_row = txn::encode_index_row(query.now.next().unwrap_or(Hlc::MAX), &[]);
        let from = after.map_or(Bound::Included(&*first_row), Bound::Excluded);
        let rows = self.read_index_rows(Space::Expiry, from, Hlc::MAX, ROWS_PER_STEP)?;
        let mut count = 0;
        for (_, engine_key) in rows.iter().filter_map(|row| txn::decode_index_row(row)) {
            if let Ok((_, key)) = record::decode_engine_key(engine_key)
                && RangeBounds::<[u8]>::contains(&range, key.as_bytes())
                && !key.is_reserved()
            {
                count += u64::from(self.read_head(&key)?.is_some_and(|head| head.header.is_live));
            }
        }
        Ok(CountStep { count, next: rows.get(ROWS_PER_STEP - 1).map(|row| row.to_vec()) })
    }
}
