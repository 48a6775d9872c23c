//! Deletes a range of keys, page by page, and saves each page first so that the delete can be undone.
//!
//! A page that cannot be saved is deleted anyway, because deletes must be able to free a full disk.

use std::ops::Bound::Included;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::KeyRange;
use api::history::{RangeDeleteOutcome, UndoMode, UndoOffer};
use futures_util::future::OptionFuture;
use gossip::quorum::KeyBounds;
use history::ChangeId;
use history::record::{Body, Page, Record, Stage, push_entry, push_kept_key};
use history::removals::RangeRemoval;
use model::{ClusterId, Context, Dot, Entry, Hlc, Key, WriterId, prefix_to_percent};
use requests::operations::PlainWriteError;
use requests::{WriteOp, WriteRejection};
use service::{HistoryFailure, MemoryPermit, RangeDeleteRequest, ServiceError, Shortfall};
use storage::{ListingPage, ListingQuery, ListingRow, PerKey, Store, StoreError, UpdateOutcome};
use tokio::task::{JoinSet, spawn_blocking};

use super::MemberService;
use super::edit::edit_group;
use super::history::audit_fields;
use super::quorum::DEFAULT_TIMEOUT;
use super::steps::next_step_size;
use super::write_group::GROUP_KEYS_MAX;
use super::write_host::Write;
use crate::member::history::{ChangeHistory, Recorder, to_client};
use crate::replica::errors::to_service_error;
use crate::replica::listing::{read_page, run_blocking, to_listing_query};

/// A page ends at either limit. A range delete waits for the disk once per page.
const PAGE_KEYS: u64 = 1_024;
const PAGE_BYTES: usize = 1 << 20;
/// The maximum number of pages that wait for the quorum at a time.
const STEP_PAGES_MAX: usize = 16;
/// The maximum number of existing tombstones that one request replicates.
const TOMBSTONES_MAX: usize = STEP_PAGES_MAX * PAGE_KEYS as usize;
/// How long a range delete may run. It then stops and returns the key at which to continue.
const TIME_BUDGET: Duration = Duration::from_secs(5);
/// How much of that time it may read from other members.
const READ_TIME_BUDGET: Duration = Duration::from_secs(2);

pub(super) fn parse_id(text: &str, cluster: ClusterId) -> Result<ChangeId, ServiceError> {
    ChangeId::parse(text, cluster).ok_or_else(|| ServiceError::History {
        kind: HistoryFailure::UnknownId,
        detail: "The ID is unknown: this cluster has not issued it. Check it for typing errors; `mangrove history` lists the IDs.".into(),
    })
}

struct ListedPage {
    /// Each key, with the context of the entry that was read for saving.
    keys: Vec<(Key, Option<Context>)>,
    next: Option<Key>,
}

/// Returns a page, its encoded entries if the query includes them, and their memory.
async fn list_page(
    service: &MemberService,
    query: ListingQuery,
    keys_max: u64,
) -> Result<(ListedPage, Vec<u8>, MemoryPermit), ServiceError> {
    let encode = |ListingPage { rows, next }, memory| {
        let (mut keys, mut entries) = (Vec::with_capacity(rows.len()), Vec::new());
        for row in rows {
            let ListingRow::Key(key, entry) = row else { continue };
            entry.iter().for_each(|entry| push_entry(&mut entries, key.as_bytes(), entry));
            keys.push((key, entry.map(|entry| entry.context().clone())));
        }
        (ListedPage { keys, next }, entries, memory)
    };
    read_page(service.replica_for_read()?, query, keys_max.min(PAGE_KEYS) as usize, PAGE_BYTES, encode).await
}

pub(super) async fn estimate_undo(
    service: &MemberService,
    range: KeyRange,
    key_count: u64,
) -> Result<UndoOffer, ServiceError> {
    let log = &service.node_state.changes.deletes;
    let now = Hlc::end_of_millisecond(service.replica_for_read()?.now_for_expiry().now_ms);
    let mut query = ListingQuery { include_entries: true, now, ..to_listing_query(range) };
    let (mut room, mut unsaved) = (log.room_since(u64::MAX), key_count);
    while unsaved > 0 {
        let (page, entries, _memory) = list_page(service, query.clone(), unsaved).await?;
        let Some(rest) = room.checked_sub(entries.len() as u64) else { break };
        (room, query.start) = (rest, page.next.map(|next| next.as_bytes().to_vec()));
        unsaved = query.start.as_ref().map_or(0, |_| unsaved.saturating_sub(page.keys.len() as u64));
    }
    Ok(UndoOffer { id: None, seconds: log.config.retention.as_secs(), unsaved })
}

/// One request of a range delete.
struct RangeDelete {
    service: MemberService,
    request: RangeDeleteRequest,
    id: Arc<ChangeId>,
    /// The text of `id`, or `None` if nothing is saved.
    undo_id: Option<String>,
    writer: WriterId,
    /// The stamp of its removal.
    stamp: Hlc,
}

/// The totals of a request. They are logged on drop, so a client cannot avoid the audit log by disconnecting.
struct Totals<'a> {
    delete: &'a RangeDelete,
    keys: u64,
    unsaved: u64,
    /// Whether the request has deleted the part of its range before `next`, or all of it if that is `None`.
    has_advanced: bool,
    next: Option<Key>,
}

impl Drop for Totals<'_> {
    fn drop(&mut self) {
        if self.has_advanced {
            self.delete.record_removal(self.next.as_ref());
        }
        self.delete.audit("ended", Some(self));
    }
}

/// If an error occurs after some keys were deleted, this returns `Ok` with the count and the key at which to continue. If
/// the error persists, the client's next request receives it.
pub(super) async fn delete_range(
    service: &MemberService,
    request: RangeDeleteRequest,
) -> Result<(RangeDeleteOutcome, Shortfall), ServiceError> {
    let (member, history) = (service.member_for_read()?, &service.node_state.changes);
    let mut range_read = service.admit_write(&request.options)?;
    let id = history.begin_delete(match &request.undo {
        UndoMode::Continue(text) => parse_id(text, member.replica.cluster)?,
        _ => ChangeId { member: service.node_state.name.clone(), time_us: history.next_time_us() },
    });
    let (wants_undo, config) = (request.undo != UndoMode::Off, &history.deletes.config);
    let undo_id = (wants_undo && config.bytes_max > 0).then(|| id.to_text(member.replica.cluster));
    let (deadline, mut remaining) = (Instant::now() + TIME_BUDGET, request.limit.unwrap_or(u64::MAX));
    let (writer, stamp) = (member.incarnation, member.removal_stamp(Hlc::ZERO));
    let delete = Arc::new(RangeDelete { service: service.clone(), request, id, undo_id, writer, stamp });

    let KeyRange { prefix, start, end } = delete.request.range.clone();
    let unread = range_read.read_range(KeyBounds { prefix, start, end }, remaining, READ_TIME_BUDGET).await?;
    let needs_replicas = range_read.needs_replicas();
    let read_shortfall = range_read.shortfall();
    drop(range_read);
    let (unconfirmed, shortfall) = if needs_replicas {
        delete.replicate_tombstones(deadline).await?
    } else {
        (None, Shortfall::default())
    };
    let shortfall = shortfall.and(read_shortfall);
    let is_read = |key: &Key| unread.as_ref().is_none_or(|unread| key < unread);
    let continue_at = |next: Option<Key>| next.into_iter().chain(unconfirmed).chain(unread.clone()).min();
    let mut page = delete.prepare_page(delete.request.range.start.clone(), remaining).await?;
    if page.keys.is_empty() {
        delete.record_removal(page.next.as_ref());
        let outcome =
            RangeDeleteOutcome { next: continue_at(page.next.take()), ..RangeDeleteOutcome::default() };
        return Ok((outcome, service.record_shortfall(shortfall)));
    }
    delete.audit("began", None);
    let mut totals = Totals { delete: &delete, keys: 0, unsaved: 0, has_advanced: false, next: None };
    let (mut step, mut next) = (ReplicationStep::new(), None);
    loop {
        remaining = remaining.saturating_sub(page.keys.len() as u64);
        // The next page is read and saved while this one is deleted.
        let page_end = page.next.clone();
        let start =
            page_end.as_ref().filter(|key| remaining > 0 && is_read(key) && Instant::now() < deadline);
        let prepare = OptionFuture::from(
            start.map(|key| delete.prepare_page(Some(key.as_bytes().to_vec()), remaining)),
        );
        let (prepared, deleted) = tokio::join!(prepare, delete.delete_page(page, &mut totals));
        next = match deleted {
            Ok((next, write)) => step.add(write, &delete).await.map(|()| next)?,
            Err(error) if next.is_none() => return Err(error),
            Err(_) => break,
        };
        match prepared {
            Some(Ok(prepared)) if next == page_end => page = prepared,
            _ => break,
        }
    }
    step.finish().await?;
    if delete.undo_id.is_some() {
        let log = Arc::clone(&history.deletes);
        let _ = spawn_blocking(move || log.flush()).await;
    }
    let offer = UndoOffer {
        id: delete.undo_id.clone(),
        seconds: config.retention.as_secs(),
        unsaved: totals.unsaved,
    };
    let outcome =
        RangeDeleteOutcome { keys: totals.keys, next: continue_at(next), undo: wants_undo.then_some(offer) };
    Ok((outcome, service.record_shortfall(shortfall.and(step.shortfall))))
}

impl RangeDelete {
    fn history(&self) -> &ChangeHistory {
        &self.service.node_state.changes
    }

    fn audit(&self, verb: &str, totals: Option<&Totals<'_>>) {
        let RangeDeleteRequest { range, options, is_flush, .. } = &self.request;
        let (by, from) = audit_fields(&options.author);
        let [start, end] = [&range.start, &range.end].map(|bound| bound.as_deref().map(prefix_to_percent));
        let (keys, unsaved) = totals.map(|totals| (totals.keys, totals.unsaved)).unzip();
        tracing::info!(
            target: "audit", by, from, prefix = prefix_to_percent(&range.prefix), start, end, undo = self.undo_id, keys, unsaved,
            "a {} {verb}", if *is_flush { "flush" } else { "range delete" }
        );
    }

    /// Keeps the undo of an earlier change from restoring the keys before `next`, including those that were absent. A
    /// request has one such record, because the bounds of its pages are keys, which a purge would leave in that log.
    fn record_removal(&self, next: Option<&Key>) {
        let RangeDeleteRequest { range, undo, .. } = &self.request;
        self.history().append_removal(Body::RangeRemoval(RangeRemoval {
            prefix: &range.prefix[..],
            start: range.start.as_deref(),
            end: next.map(Key::as_bytes).or(range.end.as_deref()),
            saved_as: (*undo != UndoMode::Off).then_some(self.id.time_us),
            stamp: self.stamp,
        }));
    }

    fn to_record<'a>(&'a self, stage: Stage, last_dot: Dot, entries: &'a [u8]) -> Record<'a> {
        let (client, prefix) = (to_client(&self.request.options.author), &self.request.range.prefix);
        let page = Page {
            client,
            member: &self.id.member,
            started_us: self.id.time_us,
            prefix,
            stage,
            last_dot,
            entries,
        };
        Record { time_us: self.history().next_time_us(), body: Body::Page(page) }
    }

    async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        let replica = self.service.replica_for_read()?;
        let result = run_blocking(&replica, move |replica| read(&replica.store)).await?;
        result.map_err(|error| to_service_error(&error))
    }

    /// Waits until the quorum stores the range's existing tombstones. A listing omits them, but they may lack copies, for
    /// example after a request that timed out. Returns the first key that is left for the next request.
    async fn replicate_tombstones(
        &self,
        deadline: Instant,
    ) -> Result<(Option<Key>, Shortfall), ServiceError> {
        let KeyRange { prefix, start, end } = self.request.range.clone();
        let is_in_range = move |key: &Key| {
            !key.is_reserved()
                && key.as_bytes().starts_with(&prefix)
                && start.as_deref().is_none_or(|start| start <= key.as_bytes())
                && end.as_deref().is_none_or(|end| key.as_bytes() < end)
        };
        let mut keys =
            self.read_store(|store| store.recently_deleted_keys(TOMBSTONES_MAX + 1, is_in_range)).await?;
        let excess = keys.split_off(keys.len().min(TOMBSTONES_MAX));
        let mut step = ReplicationStep::new();
        while !keys.is_empty() {
            let page: Vec<Key> = keys.iter().take(PAGE_KEYS as usize).cloned().collect();
            let read = move |store: &Store| Ok((store.get_many(&page, PAGE_BYTES)?, store.last_seq()));
            let (entries, seq) = self.read_store(read).await?;
            let mut write = self.service.admit_write(&self.request.options)?;
            for (key, stored) in keys.drain(..entries.len()).zip(entries) {
                if let Some(entry) = stored.map(|stored| stored.entry).filter(Entry::is_tombstone) {
                    write.record(key, UpdateOutcome { entry, seq, changed: false }, 0);
                }
            }
            write.flush().await?;
            step.add(write, self).await?;
            if Instant::now() >= deadline {
                break;
            }
        }
        step.finish().await?;
        Ok((keys.into_iter().chain(excess).next(), step.shortfall))
    }

    /// Lists a page and tries to save it. This precedes the admission, so that the waits do not count as a write in flight.
    async fn prepare_page(
        self: &Arc<Self>,
        start: Option<Vec<u8>>,
        keys_max: u64,
    ) -> Result<OpenPage, ServiceError> {
        // With `now` at zero, the listing includes expired values. They are deleted too, because they may still
        // be visible on other nodes.
        let (include_entries, range) = (self.undo_id.is_some(), self.request.range.clone());
        let query = ListingQuery {
            now: Hlc::ZERO,
            start,
            include_entries,
            caches_entries: true,
            ..to_listing_query(range)
        };
        let (ListedPage { keys, next }, entries, memory) = list_page(&self.service, query, keys_max).await?;
        let mut page = OpenPage {
            delete: Arc::clone(self),
            keys,
            next,
            saved_us: None,
            is_saved: false,
            deleted_count: 0,
            last_dot: Dot { hlc: Hlc::ZERO, writer: self.writer },
            changed_entries: Vec::new(),
            unsaved_keys: 0,
            is_last: false,
        };
        // A delete that exceeds the log must not displace its own first pages, which it has reported as saved.
        if !(1..=self.history().deletes.room_since(self.id.time_us)).contains(&(entries.len() as u64)) {
            return Ok(page);
        }
        let save = move || {
            let (_memory, stage) = (memory, Stage::Saved { keys: page.keys.len() as u32 });
            let record = page.delete.to_record(stage, Dot { hlc: Hlc::MAX, ..page.last_dot }, &entries);
            page.saved_us = Some(record.time_us);
            page.is_saved = page.delete.history().deletes.append_durably(&record);
            page
        };
        spawn_blocking(save).await.map_err(|_| self.service.not_ready_error())
    }

    /// Returns the key at which to continue, and the durable deletes.
    async fn delete_page(
        &self,
        mut page: OpenPage,
        totals: &mut Totals<'_>,
    ) -> Result<(Option<Key>, Write), ServiceError> {
        let options = &self.request.options;
        let mut write = if self.request.undo == UndoMode::Off {
            self.service.admit_change(options, Recorder::default())?
        } else {
            self.service.admit_write(options)?
        };
        let mut next = page.next.clone();
        while page.deleted_count < page.keys.len() {
            let result = match page.changed_entries.len() < PAGE_BYTES {
                true => page.delete_next_group(&mut write, totals).await,
                false => Err(ServiceError::Overloaded),
            };
            match result {
                Ok(()) => tokio::task::yield_now().await,
                // Fail if nothing was deleted yet. Otherwise end the page here, so that the next request retries this key.
                Err(error) if write.key_count() == 0 => return Err(error),
                Err(_) => {
                    next = page.keys.get(page.deleted_count).map(|(key, _)| key.clone());
                    break;
                }
            }
        }
        totals.next.clone_from(&next);
        page.is_last = next.is_none();
        drop(page);
        write.flush().await?;
        Ok((next, write))
    }
}

/// The deleted pages that wait for the quorum, while the next ones are deleted. A failure fails the whole request,
/// because a continuation would skip the keys that lack copies.
struct ReplicationStep {
    pages: JoinSet<Result<Shortfall, ServiceError>>,
    shortfall: Shortfall,
    pages_max: usize,
    started_at: Instant,
}

impl ReplicationStep {
    fn new() -> Self {
        Self {
            pages: JoinSet::new(),
            shortfall: Shortfall::default(),
            pages_max: 1,
            started_at: Instant::now(),
        }
    }

    /// Starts to replicate a page, and waits for the quorum if that completes the step.
    async fn add(&mut self, write: Write, delete: &RangeDelete) -> Result<(), ServiceError> {
        if !write.needs_replicas() {
            return Ok(());
        }
        self.pages.spawn(write.replicate().finish());
        if self.pages.len() >= self.pages_max {
            self.finish().await?;
            let timeout = delete.request.options.timeout.unwrap_or(DEFAULT_TIMEOUT).min(TIME_BUDGET);
            self.pages_max =
                next_step_size(self.pages_max, self.started_at.elapsed(), timeout).min(STEP_PAGES_MAX);
            self.started_at = Instant::now();
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(), ServiceError> {
        while let Some(joined) = self.pages.join_next().await {
            let shortfall =
                joined.map_err(|error| ServiceError::Internal { reason: error.to_string() })??;
            self.shortfall = self.shortfall.and(shortfall);
        }
        Ok(())
    }
}

/// A page from its listing until its second record. That record is queued on drop, because the request can fail or be
/// cancelled at any point. Without it, an undo would take this member's later deletes for those of the page.
struct OpenPage {
    delete: Arc<RangeDelete>,
    keys: Vec<(Key, Option<Context>)>,
    next: Option<Key>,
    /// The time of the first record. A slow disk can store that record although `is_saved` is false.
    saved_us: Option<u64>,
    is_saved: bool,
    deleted_count: usize,
    last_dot: Dot,
    changed_entries: Vec<u8>,
    unsaved_keys: u32,
    is_last: bool,
}

impl Drop for OpenPage {
    fn drop(&mut self) {
        let Self { ref delete, saved_us, last_dot, unsaved_keys, is_last, .. } = *self;
        if saved_us.is_some() {
            for (key, _) in self.keys.iter().skip(self.deleted_count) {
                push_kept_key(&mut self.changed_entries, key.as_bytes());
            }
        } else if self.deleted_count == 0 && !is_last {
            return;
        }
        let record = delete.to_record(
            Stage::Deleted { saved_us, unsaved_keys, is_last },
            last_dot,
            &self.changed_entries,
        );
        let (history, prefix) = (delete.history(), &delete.request.range.prefix);
        if delete.undo_id.is_some() {
            history.deletes.append(&record);
        } else if history
            .prefixes
            .iter()
            .any(|recorded| recorded.starts_with(prefix) || prefix.starts_with(recorded))
        {
            // The history of a recorded key must show who deleted it, even without its value.
            history.writes.append(&record);
        }
    }
}

struct DeletedKey {
    had_value: bool,
    /// The entry that the delete found, if it is not the saved one.
    changed_entry: Option<Entry>,
}

impl OpenPage {
    /// Deletes some more keys in one transaction. An error belongs to the first key that remains.
    async fn delete_next_group(
        &mut self,
        write: &mut Write,
        totals: &mut Totals<'_>,
    ) -> Result<(), ServiceError> {
        let rows = self.keys.get(self.deleted_count..).unwrap_or_default();
        let rows = rows.get(..GROUP_KEYS_MAX).unwrap_or(rows);
        for ((key, _), result) in rows.iter().zip(delete_keys(write, rows, self.saved_us.is_some()).await) {
            let (DeletedKey { had_value, changed_entry }, updated) = result?;
            changed_entry
                .iter()
                .for_each(|entry| push_entry(&mut self.changed_entries, key.as_bytes(), entry));
            let own_dots = updated
                .entry
                .context()
                .latest_dots()
                .filter(|dot| dot.writer == write.host().member.incarnation);
            self.last_dot = own_dots.fold(self.last_dot, Dot::max);
            let is_unsaved = had_value && !self.is_saved;
            self.deleted_count += 1;
            self.unsaved_keys += u32::from(is_unsaved);
            totals.unsaved += u64::from(is_unsaved);
            totals.keys += u64::from(had_value);
            totals.has_advanced = true;
            totals.next =
                self.keys.get(self.deleted_count).map(|(key, _)| key).or(self.next.as_ref()).cloned();
            write.record(key.clone(), updated, 0);
        }
        Ok(())
    }
}

/// Deletes the first few of `rows`, up to the first one that fails. If `is_saved` is set, each has its saved context.
async fn delete_keys(
    write: &Write,
    rows: &[(Key, Option<Context>)],
    is_saved: bool,
) -> PerKey<Result<(DeletedKey, UpdateOutcome), ServiceError>> {
    let store = &write.host().member.replica.store;
    let recorder = &write.host().recorder;
    // A value counts if readers see it, which in a stale catalogue they do after its expiry.
    let items = rows.iter().map(|(key, saved)| {
        (key, (recorder, (key, saved.as_ref().filter(|_| is_saved), is_retained(store, key))))
    });
    let failure = OnceLock::new();
    edit_group(write, &Vec::from_iter(items), |&(key, saved, is_retained), stored, editor| {
        // The page continues at a key that fails, so no later key may be deleted.
        if let Some(error) = failure.get().cloned() {
            return Err(WriteRejection::LimitExceeded(error));
        }
        let mut visibility = editor.visibility();
        visibility.now_ms = store.read_time(key, Hlc::end_of_millisecond(visibility.now_ms)).millis();
        let had_value = is_retained || visibility.count(&stored) > 0;
        let changed_entry = saved.is_some_and(|saved| saved != stored.context()).then(|| stored.clone());
        match editor.write(stored, &WriteOp::Delete, None) {
            Ok((entry, _)) => Ok((entry, DeletedKey { had_value, changed_entry })),
            Err(PlainWriteError::LimitExceeded(error)) => {
                Err(WriteRejection::LimitExceeded(failure.get_or_init(|| error).clone()))
            }
            Err(error) => Err(error.into()),
        }
    })
    .await
}

fn is_retained(store: &Store, key: &Key) -> bool {
    let only_key = Included(key.as_bytes());
    !store.retained_keys((only_key, only_key), false, 1).is_empty()
}
