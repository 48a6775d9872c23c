//! Entries on their way to a file, and back.

use std::sync::Arc;

use api::{Changed, DRY_RUN_CHANGES_MAX, Imported, Refused};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gossip::clock::ReservationRequired;
use gossip::coordinator::{self, NewValue, WriteLimitError};
use gossip::import::{self, ImportContext, ImportStatus};
use http_api::{ExportStream, ImportRequest, ServiceError};
use merkle::RangeDigest;
use model::{
    Context, Dot, EXPORT_RANGE_COUNT, Entry, ExportEntry, ExportHeader, ExportWriter, Hlc, Key, Sibling,
};
use storage::{GcBounds, ListingQuery, ListingRow, Seq, Store, StoreError, UpdateError};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::clock::wall_ms;
use super::member::ActiveMember;
use super::service::{failed, reserve};
use super::tree::shown_hash;

/// Exports that are made at once.
pub const EXPORTS_MAX: usize = 4;
/// Pieces of an export that wait for its reader.
const PIECES_MAX: usize = 2;
/// A piece ends with the entry that brings it to this many bytes, or to so many entries.
const PIECE_BYTES: usize = 1 << 20;
const PIECE_ROWS: usize = 2_048;

/// Streams all entries of a member that have a value, in token order; those of a prefix in key order, so that no others
/// are read. Made by a thread that waits for whoever reads, and ends when nobody does.
pub fn export(member: Arc<ActiveMember>, prefix: Vec<u8>, place: OwnedSemaphorePermit) -> ExportStream {
    let (to, from) = mpsc::channel(PIECES_MAX);
    tokio::task::spawn_blocking(move || {
        let _place = place;
        if let Err(error) = Exporting::begin(&member, prefix).run(&to) {
            let _ = to.blocking_send(Err(failed(&error)));
        }
    });
    stream::unfold(from, |mut from| async move { Some((from.recv().await?, from)) }).boxed()
}

/// An export under way.
struct Exporting<'a> {
    store: &'a Store,
    with: &'a [u8; 32],
    prefix: Vec<u8>,
    writer: ExportWriter,
    out: Vec<u8>,
    all: RangeDigest,
    /// By the first byte of the token.
    ranges: Vec<RangeDigest>,
}

impl<'a> Exporting<'a> {
    fn begin(member: &'a ActiveMember, prefix: Vec<u8>) -> Self {
        let mut out = Vec::new();
        let head = ExportHeader { cluster: member.cluster, started_ms: wall_ms(), prefix: prefix.clone() };
        let writer = ExportWriter::start(&head, &mut out);
        let (store, with) = (&*member.store, &member.digest_key.0);
        Self {
            store,
            with,
            prefix,
            writer,
            out,
            all: RangeDigest::ZERO,
            ranges: vec![RangeDigest::ZERO; EXPORT_RANGE_COUNT],
        }
    }

    /// Until the end, or until nobody reads any more.
    fn run(mut self, to: &mpsc::Sender<Result<Bytes, ServiceError>>) -> Result<(), StoreError> {
        let mut place = None;
        loop {
            let more =
                if self.prefix.is_empty() { self.by_token(&mut place)? } else { self.by_name(&mut place)? };
            // A store that met a damaged record may have it taken out meanwhile: then something is missing.
            if let Some(reason) = self.store.stop_reason() {
                return Err(StoreError::Stopped(reason.into()));
            }
            if !self.out.is_empty() && to.blocking_send(Ok(std::mem::take(&mut self.out).into())).is_err() {
                return Ok(());
            }
            if !more {
                break;
            }
        }
        let hash = |digest: &RangeDigest| digest.root_hash(self.with);
        let ranges: Vec<_> = self.ranges.iter().filter(|_| self.prefix.is_empty()).map(hash).collect();
        let mut last = Vec::new();
        self.writer.finish(&hash(&self.all), &ranges, &mut last);
        let _ = to.blocking_send(Ok(last.into()));
        Ok(())
    }

    /// Adds the next entries in token order. `place` is the last key that was read. False at the end.
    fn by_token(&mut self, place: &mut Option<Key>) -> Result<bool, StoreError> {
        let read = self.store.read_range(place.as_ref(), 0, u64::MAX, PIECE_BYTES, PIECE_ROWS)?;
        for (key, stored) in &read.rows {
            self.add(key, &stored.entry, stored.digest);
        }
        *place = read.rows.into_iter().next_back().map(|(key, _)| key).or(place.take());
        Ok(read.has_more)
    }

    /// Adds the next entries in key order. `place` is where to go on. False at the end.
    fn by_name(&mut self, place: &mut Option<Key>) -> Result<bool, StoreError> {
        let start = place.as_ref().map(|key| key.as_bytes().to_vec());
        // What has expired and is still in the store is part of its root, too.
        let listing = ListingQuery {
            prefix: self.prefix.clone(),
            start,
            include_entries: true,
            ..ListingQuery::default()
        };
        let page = self.store.list(&listing, PIECE_ROWS, PIECE_BYTES)?;
        let digest_key = model::DigestKey(*self.with);
        for row in &page.rows {
            if let ListingRow::Key(key, Some(entry)) = row {
                self.add(key, entry, entry.digest(key, &digest_key));
            }
        }
        *place = page.next;
        Ok(place.is_some())
    }

    fn add(&mut self, key: &Key, entry: &Entry, digest: u128) {
        if entry.siblings().is_empty() {
            return;
        }
        let one = RangeDigest::from_entry(digest);
        self.all = self.all.add(one);
        if let Some(range) = self.ranges.get_mut((key.token().0 >> 56) as usize) {
            *range = range.add(one);
        }
        self.writer.write_entry(key, entry, &shown_hash(digest, self.with), &mut self.out);
    }
}

/// Takes back what an export has, each entry for itself, and answers once all is durable.
pub async fn import(
    member: &Arc<ActiveMember>,
    watermark: Hlc,
    request: ImportRequest,
) -> Result<Imported, ServiceError> {
    let mut importing = Importing {
        member,
        watermark,
        is_ours: request.header.cluster == member.cluster,
        bring_back: request.bring_back || request.restore,
        restore: request.restore,
        dry_run: request.dry_run,
        view: Imported::default(),
        last: Seq(0),
        changed: Vec::new(),
    };
    for exported in &request.entries {
        if let Err(error) = importing.one(exported).await {
            return Err(importing.stopped(error));
        }
        // There may be thousands, and others wait for this thread.
        tokio::task::yield_now().await;
    }
    if let Err(error) = member.durable(importing.last).await {
        return Err(importing.stopped(member.write_failed(&error)));
    }
    importing.changed.into_iter().for_each(|key| member.news.tell(key));
    Ok(importing.view)
}

/// Why an entry was not written.
enum Halt {
    /// The clock may go no further yet.
    Clock(ReservationRequired),
    /// No entry may become so.
    Refused(WriteLimitError),
}

/// An entry with these values, each as a write of its own: beside what it holds, or, where they `replace`, the first of them in its place.
fn with_writes<'a>(
    member: &ActiveMember,
    watermark: Hlc,
    mut entry: Entry,
    coming: impl IntoIterator<Item = &'a Sibling>,
    replace: bool,
) -> Result<Entry, Halt> {
    for (index, sibling) in coming.into_iter().enumerate() {
        let hlc = member.clock.stamp(entry.context().max_timestamp()).map_err(Halt::Clock)?;
        let new = NewValue {
            value: sibling.value().clone(),
            content_type: sibling.content_type().map(str::to_owned),
            expiry: sibling.expiry(),
        };
        let (dot, nothing) = (Dot { hlc, writer: member.incarnation }, Context::default());
        let seen = if replace && index == 0 { None } else { Some(&nothing) };
        let put = coordinator::put(entry, seen, dot, new, watermark, &member.limits);
        entry = put.map_err(Halt::Refused)?;
    }
    Ok(entry)
}

struct Importing<'a> {
    member: &'a Arc<ActiveMember>,
    watermark: Hlc,
    is_ours: bool,
    bring_back: bool,
    restore: bool,
    dry_run: bool,
    view: Imported,
    last: Seq,
    changed: Vec<Key>,
}

impl Importing<'_> {
    async fn one(&mut self, exported: &ExportEntry) -> Result<(), ServiceError> {
        let ExportEntry { key, entry, hash } = exported;
        // An export has access tokens, for its root to be the cluster's. Back they would open what was closed since, or let in
        // those of another cluster.
        if key.is_reserved() {
            return Ok(());
        }
        let member = self.member;
        // Its dots are to count as seen: nobody may make them up.
        if self.is_ours && shown_hash(entry.digest(key, &member.digest_key), &member.digest_key.0) != *hash {
            self.refuse(key, "it says that it is of this cluster, and no member of it wrote that".to_owned());
            return Ok(());
        }
        // As the API takes them from clients, since it gives them back as a header.
        let is_text = |kind: &str| kind.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if !entry.siblings().iter().filter_map(Sibling::content_type).all(is_text) {
            self.refuse(key, "a content type is not printable ASCII".to_owned());
            return Ok(());
        }
        let mut fates = Vec::new();
        loop {
            member.catch_up().await;
            let update = || member.store.update(key, |held| self.folded(held, entry, &mut fates));
            match member.at_disk.write(update).await {
                Ok(updated) => {
                    self.last = self.last.max(updated.seq);
                    self.changed.extend(updated.changed.then(|| key.clone()));
                    fates.iter().for_each(|fate| self.count(*fate));
                    self.tell(key, &fates);
                    return Ok(());
                }
                Err(UpdateError::Rejected(Halt::Clock(need))) => reserve(member, need).await?,
                Err(UpdateError::Rejected(Halt::Refused(refusal))) => {
                    self.refuse(key, refusal.to_string());
                    return Ok(());
                }
                Err(UpdateError::Store(error)) => return Err(member.write_failed(&error)),
            }
        }
    }

    /// The entry held with those values that come; none where none does.
    fn folded(
        &self,
        held: Entry,
        exported: &Entry,
        fates: &mut Vec<ImportStatus>,
    ) -> Result<Option<Entry>, Halt> {
        let member = self.member;
        let marks = GcBounds { watermark: self.watermark, horizon: member.store.gc_bounds().horizon };
        let at = ImportContext {
            is_same_cluster: self.is_ours,
            gc_bounds: marks,
            wall_ms: member.expiry_time().now_ms,
        };
        *fates = match self.restore {
            true => import::classify_for_restore(&held, exported, at),
            false => import::classify(&held, exported, at),
        };
        let pairs = exported.siblings().iter().zip(fates.iter());
        let coming: Vec<&Sibling> =
            pairs.filter(|(_, fate)| self.comes(**fate)).map(|(one, _)| one).collect();
        if coming.is_empty() || self.dry_run {
            return Ok(None);
        }
        let mut entry = with_writes(member, self.watermark, held, coming.iter().copied(), self.restore)?;
        if self.is_ours {
            entry = import::with_imported_dots(entry, exported, coming.into_iter());
        }
        Ok(Some(entry))
    }

    fn comes(&self, fate: ImportStatus) -> bool {
        match fate {
            ImportStatus::Missing => true,
            ImportStatus::Deleted => self.bring_back,
            ImportStatus::Superseded => self.restore,
            ImportStatus::Present | ImportStatus::Expired => false,
        }
    }

    fn count(&mut self, fate: ImportStatus) {
        let view = &mut self.view;
        let count = match fate {
            ImportStatus::Missing => &mut view.brought,
            ImportStatus::Deleted if self.bring_back => &mut view.brought_back,
            ImportStatus::Deleted => &mut view.deleted,
            ImportStatus::Present => &mut view.there,
            ImportStatus::Superseded if self.restore => &mut view.restored,
            ImportStatus::Superseded => &mut view.newer,
            ImportStatus::Expired => &mut view.expired,
        };
        *count += 1;
    }

    /// Names a key that would be written.
    fn tell(&mut self, key: &Key, fates: &[ImportStatus]) {
        let Some(fate) = fates.iter().find(|fate| self.comes(**fate)) else { return };
        if self.dry_run && self.view.changes.len() < DRY_RUN_CHANGES_MAX {
            let change = match fate {
                ImportStatus::Superseded => "restored",
                ImportStatus::Deleted => "brought_back",
                _ => "brought",
            };
            self.view.changes.push(Changed { key: key.to_percent(), change: change.to_owned() });
        }
    }

    fn refuse(&mut self, key: &Key, reason: String) {
        self.view.refused.push(Refused { key: key.to_percent(), reason });
    }

    /// A failure that leaves a part stored must say so.
    fn stopped(&self, error: ServiceError) -> ServiceError {
        if self.changed.is_empty() {
            return error;
        }
        let done = self.changed.len();
        let reason = format!(
            "{done} entries of this import were stored, and then: {error}; the same import again stores none twice"
        );
        ServiceError::Timeout { reason }
    }
}
