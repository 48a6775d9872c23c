//! Maps the rows of one keyspace to a sled tree.

use std::fmt::Debug;
use std::ops::ControlFlow;

use bytes::Bytes;
use sled::Tree;

use super::cache::CacheAccounting;
use super::log::SledLog;
use super::{read_error, write_error};
use crate::engine::{DamagedPage, EngineError, KeyRange, KeyVisitor, Space};

/// Receives each key and encoded value of a scan. An error ends the scan.
pub(super) type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, EngineError>;
/// Receives the key and the old encoded value of each row that a write replaces or removes.
pub(super) type ReplacedVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

/// A write of one row.
pub(super) struct RowWrite<'a> {
    pub key: &'a [u8],
    /// The encoded value (see the `chunks` module), or `None` for a removal.
    pub value: Option<&'a [u8]>,
}

/// An ordered map from keys to encoded values.
pub(super) trait Table: Debug + Send + Sync {
    fn tree(&self) -> &Tree;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Visits the rows of a range, which must not be empty, in ascending order.
    fn scan(&self, range: KeyRange<'_>, visit: RowVisitor<'_>) -> Result<(), EngineError>;

    /// Visits the keys of a range, which must not be empty, in descending order.
    fn scan_keys_rev(&self, range: KeyRange<'_>, visit: KeyVisitor<'_>) -> Result<(), EngineError>;

    /// Applies writes whose keys are strictly ascending. A crash leaves a prefix of them.
    fn write(
        &self,
        writes: &[RowWrite<'_>],
        page_weight_max: usize,
        log: &SledLog,
        replaced: ReplacedVisitor<'_>,
    ) -> Result<(), EngineError>;

    /// Returns up to `limit` pages that fail their checksum.
    fn find_damaged_pages(&self, _space: Space, _limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        Ok(Vec::new())
    }

    /// Replaces a damaged page with an empty one.
    fn clear_page(&self, _page: &DamagedPage, _log: &SledLog) -> Result<(), EngineError> {
        Ok(())
    }
}

/// A table that stores each row as one sled row.
#[derive(Debug)]
pub(super) struct PlainTable {
    pub tree: Tree,
    pub cache: CacheAccounting,
}

impl Table for PlainTable {
    fn tree(&self) -> &Tree {
        &self.tree
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(encoded) = self.tree.get(key).map_err(read_error)? else { return Ok(None) };
        self.cache.record_access(&self.tree, key, encoded.len()).map_err(read_error)?;
        Ok(Some(Bytes::from_owner(encoded)))
    }

    fn scan(&self, range: KeyRange<'_>, visit: RowVisitor<'_>) -> Result<(), EngineError> {
        let mut cache_tracker = self.cache.start_scan();
        for row in self.tree.range::<&[u8], _>(range) {
            let (key, encoded) = row.map_err(read_error)?;
            cache_tracker.record_load(&self.tree, &key, encoded.len()).map_err(read_error)?;
            if visit(&key, &encoded)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn scan_keys_rev(&self, range: KeyRange<'_>, visit: KeyVisitor<'_>) -> Result<(), EngineError> {
        for key in self.tree.range::<&[u8], _>(range).keys().rev() {
            if visit(&key.map_err(read_error)?).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn write(
        &self,
        writes: &[RowWrite<'_>],
        _page_weight_max: usize,
        log: &SledLog,
        replaced: ReplacedVisitor<'_>,
    ) -> Result<(), EngineError> {
        let mut apply = |&RowWrite { key, value }: &RowWrite<'_>| {
            let previous = match value {
                Some(value) => {
                    let previous = self.tree.insert(key, value)?;
                    self.cache.record_access(&self.tree, key, value.len())?;
                    previous
                }
                None => self.tree.remove(key)?,
            };
            previous.inspect(|previous| replaced(key, previous));
            log.record_write()
        };
        writes.iter().try_for_each(&mut apply).map_err(write_error)
    }
}
