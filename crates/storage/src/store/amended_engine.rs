//! Presents an engine's records with their amendments applied, and writes an amendment in place of a record where it can.
//!
//! All amendments are also kept in memory. A read looks one up before it reads the base, so it never finds an old base
//! after its amendment is gone.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;

use super::amendment::{Amendment, ROW_PREFIX, renewed_value};
use super::list::prefix_successor;
use super::record::DIGEST_BYTES;
use crate::engine::cache_files::CacheFiles;
use crate::engine::{
    Batch, BatchKind, BufferControl, DamagedPage, DiskUsage, Engine, EngineError, EngineProperties,
    INLINE_PREFIX_BYTES, KeyVisitor, MaintenanceContext, Space, ValuePart, Visitor, WriteOp, damaged_error,
};

/// Beyond this much memory for amendments, TTL updates write whole records.
const BYTES_MAX: usize = 16 << 20;
/// The approximate memory that an amendment needs beside its key and its row.
const OVERHEAD_BYTES: usize = 160;

/// The amendments by the first byte of their engine keys. A write copies only one group if a scan shares them.
#[derive(Clone, Default)]
pub(super) struct Amendments {
    groups: BTreeMap<u8, Arc<BTreeMap<Bytes, Amendment>>>,
    bytes: usize,
}

impl Amendments {
    pub(super) fn get(&self, engine_key: &[u8]) -> Option<&Amendment> {
        self.groups.get(engine_key.first()?)?.get(engine_key)
    }

    fn set(&mut self, engine_key: &[u8], amendment: Option<Amendment>) {
        let weight = |amendment: &Amendment| OVERHEAD_BYTES + engine_key.len() + amendment.0.len();
        let group =
            Arc::make_mut(self.groups.entry(engine_key.first().copied().unwrap_or_default()).or_default());
        self.bytes -= group.remove(engine_key).as_ref().map_or(0, weight);
        if let Some(amendment) = amendment {
            self.bytes += weight(&amendment);
            group.insert(Bytes::copy_from_slice(engine_key), amendment);
        }
    }

    pub(super) fn read(engine: &dyn Engine) -> Result<Self, EngineError> {
        let mut amendments = Self::default();
        let end = prefix_successor(ROW_PREFIX);
        let to = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        engine.range(
            Space::Metadata,
            Bound::Included(ROW_PREFIX),
            to,
            ValuePart::Full,
            &mut |key, row| {
                let engine_key = key.strip_prefix(ROW_PREFIX).unwrap_or_default();
                amendments.set(engine_key, Some(Amendment(Bytes::copy_from_slice(row))));
                ControlFlow::Continue(())
            },
        )?;
        Ok(amendments)
    }
}

/// An engine in which every record appears whole. Its writes of records must not overlap.
pub(crate) struct AmendedEngine {
    pub(super) inner: Arc<dyn Engine>,
    /// If the amendments cannot be read, no record can.
    amendments: RwLock<Result<Arc<Amendments>, EngineError>>,
    /// Unset while a lookup would find nothing, which spares most stores the lock.
    needs_lookups: AtomicBool,
    pub(super) may_amend: AtomicBool,
}

impl AmendedEngine {
    pub(crate) fn new(inner: Arc<dyn Engine>) -> Self {
        let amendments = Amendments::read(&*inner);
        Self::with_amendments(inner, amendments)
    }

    pub(super) fn with_amendments(
        inner: Arc<dyn Engine>,
        amendments: Result<Amendments, EngineError>,
    ) -> Self {
        let amendments = amendments.map(Arc::new);
        let needs_lookups =
            AtomicBool::new(!amendments.as_ref().is_ok_and(|amendments| amendments.bytes == 0));
        Self { inner, amendments: RwLock::new(amendments), needs_lookups, may_amend: AtomicBool::new(false) }
    }

    /// Returns an error if an amendment does not keep the value of its base, which a copy of the records would then lack.
    pub(crate) fn check_amendments(&self) -> Result<(), EngineError> {
        let Some(amendments) = self.snapshot(Space::Entries)? else { return Ok(()) };
        for (key, amendment) in amendments.groups.values().flat_map(|group| group.iter()) {
            if let Some(base) = self.inner.get(Space::Entries, key)?
                && amendment.applies_to(&base)
                && Amendment::between(&base, &amendment.apply(&base)).is_none()
            {
                return Err(damaged_error("read an amendment", "it does not fit its record"));
            }
        }
        Ok(())
    }

    /// Returns the current amendments, unless none can concern `space`.
    fn snapshot(&self, space: Space) -> Result<Option<Arc<Amendments>>, EngineError> {
        if space != Space::Entries || !self.needs_lookups.load(Ordering::SeqCst) {
            return Ok(None);
        }
        self.amendments.read().clone().map(Some)
    }

    fn amendment(&self, space: Space, key: &[u8]) -> Result<Option<Amendment>, EngineError> {
        Ok(self.snapshot(space)?.and_then(|amendments| amendments.get(key).cloned()))
    }

    /// Returns the amendment that can take the place of a new record.
    fn amend(&self, key: &[u8], record: &[u8]) -> Result<Option<Amendment>, EngineError> {
        if !self.may_amend.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let has_room =
            |amendments: Arc<Amendments>| amendments.bytes < BYTES_MAX || amendments.get(key).is_some();
        if renewed_value(record).is_none() || !self.snapshot(Space::Entries)?.is_none_or(has_room) {
            return Ok(None);
        }
        // A whole record also replaces a base that cannot be read.
        let base = self.inner.get(Space::Entries, key).ok().flatten();
        Ok(base.and_then(|base| Amendment::between(&base, record)))
    }

    /// Returns the amendments that a batch sets or removes, by the positions of their records.
    fn plan_changes(&self, batch: &Batch) -> Result<BTreeMap<usize, Option<Amendment>>, EngineError> {
        let records = || {
            batch
                .writes()
                .iter()
                .map(WriteOp::as_parts)
                .enumerate()
                .filter(|(_, (space, ..))| *space == Space::Entries)
        };
        // An amendment becomes visible after the other records of its batch.
        let may_amend = !batch.is_load() && (batch.kind != BatchKind::Atomic || records().count() == 1);
        let existing = self.snapshot(Space::Entries)?;
        let mut changes = BTreeMap::new();
        for (position, (_, key, record)) in records() {
            let amendment = match record {
                Some(record) if may_amend => self.amend(key, record)?,
                _ => None,
            };
            if amendment.is_some() || existing.as_ref().is_some_and(|existing| existing.get(key).is_some()) {
                changes.insert(position, amendment);
            }
        }
        Ok(changes)
    }
}

impl Engine for AmendedEngine {
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        let Some(amendment) = self.amendment(space, key)? else {
            return self.inner.get_if(space, key, should_read);
        };
        if !self.inner.get_value_head(space, key)?.is_some_and(|head| amendment.applies_to(&head)) {
            return self.inner.get_if(space, key, should_read);
        }
        if !should_read(amendment.record_len()) {
            return Ok(None);
        }
        let stored = self.inner.get(space, key)?;
        Ok(stored.map(|stored| if amendment.applies_to(&stored) { amendment.apply(&stored) } else { stored }))
    }

    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let amendment = self.amendment(space, key)?;
        Ok(match (amendment, self.inner.get_value_head(space, key)?) {
            (Some(amendment), Some(head)) if amendment.applies_to(&head) => {
                Some(Bytes::copy_from_slice(amendment.record_prefix()))
            }
            (_, head) => head,
        })
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        if space == Space::Metadata {
            return self.inner.range(space, from, to, part, &mut |key, value| {
                if key.starts_with(ROW_PREFIX) { ControlFlow::Continue(()) } else { visit(key, value) }
            });
        }
        let Some(amendments) = self.snapshot(space)? else {
            return self.inner.range(space, from, to, part, visit);
        };
        let part = match part {
            ValuePart::Prefix(len) if len > INLINE_PREFIX_BYTES => ValuePart::Full,
            ValuePart::Prefix(len) => ValuePart::Prefix(len.max(DIGEST_BYTES)),
            part => part,
        };
        self.inner.range(space, from, to, part, &mut |key, stored| match amendments
            .get(key)
            .filter(|amendment| amendment.applies_to(stored))
        {
            Some(amendment) if part == ValuePart::Full => visit(key, &amendment.apply(stored)),
            Some(amendment) => visit(key, amendment.record_prefix()),
            None => visit(key, stored),
        })
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        let changes = self.plan_changes(batch)?;
        if changes.is_empty() {
            return self.inner.apply(batch);
        }
        let mut amended = Batch::with_capacity(batch.writes().len() + changes.len());
        // A crash must not keep the removal of an amendment without the record before it, as it may in a load.
        amended.kind = if batch.kind == BatchKind::Atomic { BatchKind::Atomic } else { BatchKind::Ordinary };
        for (position, write) in batch.writes().iter().enumerate() {
            let row_key = || [ROW_PREFIX, write.as_parts().1].concat();
            match changes.get(&position) {
                Some(Some(amendment)) => amended.put(Space::Metadata, row_key(), amendment.0.clone()),
                Some(None) => amended.push(write.clone()).remove(Space::Metadata, row_key()),
                None => amended.push(write.clone()),
            };
        }
        self.inner.apply(&amended)?;
        if let Ok(amendments) = &mut *self.amendments.write() {
            for (position, amendment) in changes {
                if let Some(write) = batch.writes().get(position) {
                    Arc::make_mut(amendments).set(write.as_parts().1, amendment);
                }
            }
            self.needs_lookups.store(amendments.bytes > 0, Ordering::SeqCst);
        }
        Ok(())
    }

    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError> {
        self.inner.range_keys_rev(space, from, to, visit)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.inner.flush()
    }

    fn find_damaged_pages(&self, limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        self.inner.find_damaged_pages(limit)
    }

    fn clear_page(&self, page: &DamagedPage) -> Result<(), EngineError> {
        self.inner.clear_page(page)?;
        // The page may be the reason why the amendments could not be read.
        *self.amendments.write() = Amendments::read(&*self.inner).map(Arc::new);
        Ok(())
    }

    fn has_write_capacity(&self) -> bool {
        self.inner.has_write_capacity()
    }

    fn wait_for_write_capacity(&self) {
        self.inner.wait_for_write_capacity();
    }

    fn disk_usage(&self) -> DiskUsage {
        self.inner.disk_usage()
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        self.inner.run_maintenance(maintenance)
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        self.inner.compact(maintenance)
    }

    fn properties(&self) -> EngineProperties {
        self.inner.properties()
    }

    fn as_buffer(&self) -> Option<&dyn BufferControl> {
        self.inner.as_buffer()
    }

    fn cache_files(&self) -> Option<&dyn CacheFiles> {
        self.inner.cache_files()
    }
}
