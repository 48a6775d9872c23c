//! A follower's copy of the data, and the record of how far it has got.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use model::{DigestKey, Entry, Hlc, Key, Scope, WriterId};
use serde::{Deserialize, Serialize};
use storage::{GcBounds, Store};

use super::failure::FailureKind;
use super::reconcile::Reconciler;
use crate::codec::{self, FrameError};
use crate::frames::{Bounds, Refusal, Welcome, to_millis};
use crate::lineage::Lineage;
use crate::rules::{Rule, Rules};
use crate::scope::TrackedScope;

/// The number of rows that one step of garbage collection processes.
const GC_ROWS_PER_STEP: usize = 1_024;

/// A follower's files. Every operation is durable when it returns.
pub trait Disk {
    /// Creates an empty store beside the existing ones, and returns its number. A store that is no longer in
    /// use and that the saved metadata does not name may be deleted.
    fn create_store(&mut self, digest_key: &DigestKey) -> io::Result<(u64, Arc<Store>)>;

    /// Replaces the metadata atomically.
    fn save_meta(&mut self, meta: &FollowerMeta) -> io::Result<()>;

    fn remove_meta(&mut self) -> io::Result<()>;

    /// Measures the free space, and limits how much each store accepts until the next call.
    fn refresh_budgets(&self) {}

    /// Opens the saved replica as at a start. It fails while the previous store is still in use.
    fn reopen(&mut self) -> io::Result<Option<RecoveredReplica>>;

    /// Returns whether the disk accepts writes, and has room for them.
    fn has_room(&self) -> bool {
        true
    }

    /// Returns whether the newest store would fit without the one that it replaces. It lacks `missing_bytes`, which is
    /// `None` while that is unknown.
    fn has_room_for_one_copy(&self, _missing_bytes: Option<u64>) -> bool {
        false
    }
}

/// The persistent state of a follower, apart from its entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerMeta {
    /// The number of the store that this metadata describes.
    pub store_number: u64,
    pub lineage: Lineage,
    pub digest_key: DigestKey,
    /// The highest bounds that the follower has received.
    pub bounds: Bounds,
    /// The watermark of the last round that omitted nothing, or `None` before the initial sync has completed.
    /// The follower is *behind* while this is lower than the watermark in `bounds`.
    pub complete: Option<Hlc>,
    pub membership_hash: u64,
    /// Whether the last upstream required access tokens. The follower's clients then need them too.
    pub requires_token: bool,
    /// The scope of the store. Version 2 of the encoding appends it to the other fields.
    #[serde(skip)]
    pub scope: Option<Scope>,
    /// Whether the cluster has refused the follower's token. Version 3 then has a zero byte before any scope.
    #[serde(skip)]
    pub is_revoked: bool,
}

/// No scope starts with this byte, because it would have no prefixes.
const REVOKED_MARKER: u8 = 0;

impl FollowerMeta {
    /// The latest version of the encoding.
    pub const VERSION: u32 = 3;

    /// Returns the oldest version that can hold this metadata. An older program thus refuses only a partial or revoked copy.
    pub fn version(&self) -> u32 {
        match (self.is_revoked, &self.scope) {
            (true, _) => 3,
            (false, Some(_)) => 2,
            (false, None) => 1,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = codec::serialize(self, Vec::new());
        if self.is_revoked {
            bytes.push(REVOKED_MARKER);
        }
        self.scope.iter().fold(bytes, |bytes, scope| codec::serialize(scope, bytes))
    }

    /// Decodes any version up to [`FollowerMeta::VERSION`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, FrameError> {
        let mut meta: Self = codec::deserialize_first(&mut bytes)?;
        if let Some(rest) = bytes.strip_prefix(&[REVOKED_MARKER]) {
            (meta.is_revoked, bytes) = (true, rest);
        }
        if !bytes.is_empty() {
            meta.scope = Some(codec::deserialize(bytes)?);
        }
        Ok(meta)
    }

    /// Returns the bounds with which to open the store.
    pub fn gc_bounds(&self) -> GcBounds {
        GcBounds::new(self.complete.unwrap_or_default(), self.bounds.horizon)
    }

    pub(super) fn is_behind(&self) -> bool {
        self.complete != Some(self.bounds.watermark)
    }
}

/// The replica that a starting follower found on its disk.
pub struct RecoveredReplica {
    pub meta: FollowerMeta,
    pub store: Arc<Store>,
    /// Whether records are missing from the store, or may be outdated, without reads being able to notice it.
    pub has_lost_records: bool,
}

/// The state that a follower's reads need.
#[derive(Clone)]
pub struct ServedReplica {
    pub store: Arc<Store>,
    /// The scope of the store. After a change of the follower's scope, it is wider until a new store is filled.
    pub scope: Option<Scope>,
    pub lineage: Lineage,
    pub digest_key: DigestKey,
    /// Identifies this run of this store in the event IDs of watches.
    pub run_id: WriterId,
    /// The store reflects every write up to this time.
    pub watermark: Hlc,
    pub membership_hash: u64,
    pub requires_token: bool,
    fresh_as_of_ms: Option<i64>,
}

impl ServedReplica {
    /// Returns the staleness bound at the monotonic time `now`: the store reflects every write that a majority
    /// of the members had that long ago. There is none until a round has completed since the start.
    pub fn staleness(&self, now: Duration) -> Option<Duration> {
        staleness(self.fresh_as_of_ms, now)
    }
}

fn staleness(fresh_as_of_ms: Option<i64>, now: Duration) -> Option<Duration> {
    let now_ms = i64::try_from(to_millis(now)).unwrap_or(i64::MAX);
    // The extra millisecond compensates for the rounding of `now`.
    Some(Duration::from_millis(u64::try_from(now_ms.saturating_sub(fresh_as_of_ms?)).unwrap_or(0) + 1))
}

pub(super) struct Replica {
    pub store: Arc<Store>,
    pub meta: FollowerMeta,
    pub scope: Option<TrackedScope>,
    /// The metadata on disk. It lags until the store changes, so that an idle follower writes nothing.
    saved: Option<FollowerMeta>,
    /// Whether the replica is filled in the background to replace another. It is saved only when it is full.
    pub is_staged: bool,
    run_id: WriterId,
    /// The time on the follower's clock from which the staleness counts. It may precede the clock's origin.
    pub fresh_as_of_ms: Option<i64>,
    /// The bounds up to which garbage has been removed.
    cleaned_up_to: Option<GcBounds>,
    rules: Rules,
}

/// The result of applying a frame of entries.
pub(super) struct Applied {
    /// Whether every resulting entry equals the upstream's.
    pub is_exact: bool,
    /// The size of the values that were left out because the disk is nearly full.
    pub omitted_bytes: u64,
}

impl Replica {
    pub fn new(store: Arc<Store>, meta: FollowerMeta, run_id: WriterId, rules: Rules) -> Self {
        let run_id = if rules.is_enabled(Rule::WatchIdsBelongToOneRun) { run_id } else { WriterId(0) };
        Self {
            scope: meta.scope.clone().map(|scope| TrackedScope::new(scope, &store)),
            store,
            meta,
            saved: None,
            is_staged: false,
            run_id,
            fresh_as_of_ms: None,
            cleaned_up_to: None,
            rules,
        }
    }

    pub fn recover(recovered: RecoveredReplica, run_id: WriterId, rules: Rules) -> Self {
        Self {
            saved: Some(recovered.meta.clone()),
            ..Self::new(recovered.store, recovered.meta, run_id, rules)
        }
    }

    pub fn is_filled(&self) -> bool {
        self.meta.complete.is_some()
    }

    pub fn staleness(&self, now: Duration) -> Option<Duration> {
        staleness(self.fresh_as_of_ms, now)
    }

    /// Returns the watermark up to which the follower claims to have applied every write.
    fn vouched_watermark(&self) -> Hlc {
        match self.rules.is_enabled(Rule::VouchOnlyForComplete) {
            true => self.meta.complete.unwrap_or_default(),
            false => self.meta.bounds.watermark,
        }
    }

    pub fn served(&self) -> ServedReplica {
        ServedReplica {
            store: Arc::clone(&self.store),
            scope: self.meta.scope.clone(),
            lineage: self.meta.lineage,
            digest_key: self.meta.digest_key.clone(),
            run_id: self.run_id,
            watermark: self.vouched_watermark(),
            membership_hash: self.meta.membership_hash,
            requires_token: self.meta.requires_token,
            fresh_as_of_ms: self.fresh_as_of_ms,
        }
    }

    /// Checks that an upstream of the same lineage can continue this replica.
    pub fn check_upstream(&self, welcome: &Welcome) -> Result<(), FailureKind> {
        if self.meta.digest_key != welcome.digest_key {
            return Err(FailureKind::Refused(Refusal::Cluster));
        }
        let is_older =
            !welcome.bounds.includes(self.meta.bounds) && self.rules.is_enabled(Rule::RejectOlderRounds);
        if is_older { Err(FailureKind::Refused(Refusal::Watermark)) } else { Ok(()) }
    }

    /// Records the bounds of a round or a frame. They are saved before the next change to the store.
    pub fn raise_bounds(&mut self, bounds: Bounds) {
        if self.rules.is_enabled(Rule::RaiseBoundsBeforeApplying) {
            self.meta.bounds = self.meta.bounds.union(bounds);
        }
    }

    /// Records that a round with these bounds has omitted nothing.
    pub fn complete_round(&mut self, bounds: Bounds, disk: &mut dyn Disk) -> Result<(), FailureKind> {
        self.meta.bounds = self.meta.bounds.union(bounds);
        self.meta.complete = self.meta.complete.max(Some(bounds.watermark));
        // Saving can wait as long as the metadata on disk describes a complete replica.
        if self.saved.as_ref().is_none_or(FollowerMeta::is_behind) {
            self.save(disk)?;
        }
        Ok(())
    }

    /// Saves the metadata if it has changed.
    pub fn save(&mut self, disk: &mut dyn Disk) -> Result<(), FailureKind> {
        if self.saved.as_ref() == Some(&self.meta) || (self.is_staged && !self.is_filled()) {
            return Ok(());
        }
        let has_new_claim = self.saved.as_ref().and_then(|saved| saved.complete) != self.meta.complete;
        if has_new_claim && self.rules.is_enabled(Rule::FlushBeforeSavingComplete) {
            self.store.flush()?;
        }
        disk.save_meta(&self.meta).map_err(|error| FailureKind::Disk(error.to_string()))?;
        self.saved = Some(self.meta.clone());
        Ok(())
    }

    /// Returns whether the metadata on disk names this replica.
    pub fn is_saved(&self) -> bool {
        self.saved.is_some()
    }

    /// Saves a change of who may read the replica, which must not wait until the store changes. The rest of the saved
    /// metadata stays as it is, so that this works without a flush, and with a stopped store.
    pub fn save_access(&mut self, disk: &mut dyn Disk) -> io::Result<()> {
        let Some(saved) = &mut self.saved else { return Ok(()) };
        let FollowerMeta { requires_token, is_revoked, .. } = self.meta;
        if (saved.requires_token, saved.is_revoked) != (requires_token, is_revoked) {
            let meta = FollowerMeta { requires_token, is_revoked, ..saved.clone() };
            disk.save_meta(&meta)?;
            *saved = meta;
        }
        Ok(())
    }

    /// Applies entries from a round with this watermark.
    pub fn apply(
        &mut self,
        mut entries: Vec<(Key, Entry)>,
        watermark: Hlc,
        disk: &mut dyn Disk,
    ) -> Result<Applied, FailureKind> {
        self.save(disk)?;
        // Garbage collection keeps a stale catalogue readable, so it must get to the expired values before the upstream does.
        let bounds = GcBounds::new(self.vouched_watermark(), self.meta.bounds.horizon);
        if self.store.is_expiry_delayed(&[], bounds.horizon) {
            self.store.advance_gc(bounds, usize::MAX)?;
        }
        // A burst can use up the store's budget although the disk has space, so it is measured again once.
        let (mut has_measured, mut omitted_bytes) = (false, 0);
        entries.retain(|(key, entry)| {
            let mut is_admitted = self.store.admit_from_peer(key, entry);
            if !is_admitted && !std::mem::replace(&mut has_measured, true) {
                disk.refresh_budgets();
                is_admitted = self.store.admit_from_peer(key, entry);
            }
            if !is_admitted {
                omitted_bytes += (key.as_bytes().len() + entry.estimated_size()) as u64;
            }
            is_admitted
        });
        let reconciler = Reconciler { watermark, gc_bounds: self.meta.gc_bounds(), rules: self.rules };
        let mut is_exact = omitted_bytes == 0;
        // A walk has no snapshot, so it also finds the tombstones that the upstream has removed since the round started.
        let is_walk = self.scope.is_some() && self.rules.is_enabled(Rule::CollectedTombstoneIsExact);
        let collected_up_to = if is_walk { Some(self.meta.bounds.watermark) } else { None };
        let mut resolve = |local, upstream: &Entry| {
            let (entry, is_equal) = reconciler.reconcile(local, upstream);
            is_exact &= is_equal
                || (upstream.is_blank()
                    && entry.is_tombstone()
                    && Some(entry.context().max_timestamp()) <= collected_up_to);
            entry
        };
        match self.is_filled() {
            true => self.store.update_many(&entries, resolve)?,
            false => self.store.fill_with(&entries, |_, local, upstream| resolve(local, upstream))?,
        }
        // A tombstone may arrive that is already below the watermark.
        if entries.iter().any(|(_, entry)| entry.is_tombstone()) {
            self.cleaned_up_to = None;
        }
        Ok(Applied { is_exact, omitted_bytes })
    }

    fn gc_bounds(&self, wall_ms: u64) -> GcBounds {
        let horizon = match self.rules.is_enabled(Rule::HorizonOnlyFromUpstream) {
            true => self.meta.bounds.horizon,
            false => Hlc::new(wall_ms - wall_ms % 1_000, 0),
        };
        GcBounds::new(self.vouched_watermark(), horizon)
    }

    /// Does one step of completing the key index after the initial sync, or of removing expired values and
    /// tombstones. Returns whether more work remains.
    ///
    /// A follower needs no grace period for tombstones, because it accepts no round with a lower watermark.
    pub fn collect_garbage(&mut self, wall_ms: u64, disk: &mut dyn Disk) -> Result<bool, FailureKind> {
        if self.store.has_deferred_index_keys() {
            // Without capacity, the step would do nothing and be repeated immediately.
            self.store.wait_for_write_capacity();
            return Ok(self.store.maintain()?);
        }
        let bounds = self.gc_bounds(wall_ms);
        if self.cleaned_up_to == Some(bounds) {
            return Ok(false);
        }
        if self.store.has_expired_values(bounds.horizon)? {
            self.save(disk)?;
        }
        let mut is_done = self.store.advance_gc(bounds, GC_ROWS_PER_STEP)?.done;
        if self.store.tombstone_stats().awaiting_purge > 0 {
            self.save(disk)?;
            is_done &= self.store.purge_tombstones(bounds.watermark, GC_ROWS_PER_STEP)?.done;
        }
        self.cleaned_up_to = is_done.then_some(bounds);
        Ok(!is_done)
    }
}
