//! The steps of every write of a client, in their order: admit, read, apply, flush, replicate.
//!
//! A [`Write`] takes these steps once for any number of keys. Small requests first wait for each other in a [`WriteQueue`], and
//! [`write_group`] takes the steps for all of them together. The node and the simulator each supply a [`Host`].

mod host;
mod progress;
mod queue;
mod quorum;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, future, stream};
use gossip::clock::ReservationRequired;
use gossip::core::CoreResponse;
use gossip::quorum::{BatchItems, KeyBounds, KeyPage, QuorumError};
use gossip::rules::Rule;
use model::{Entry, HowMany, Key};
use service::{ServiceError, Shortfall};
use storage::{PerKey, Seq, UpdateOutcome};

pub use self::host::{Host, Lane, Request};
use self::progress::Progress;
pub use self::progress::confirm_digests;
pub use self::queue::{Arrival, Group, QUEUED_BYTES_MAX, WriteQueue};
pub use self::quorum::{Quorum, Terms, read_level};
use crate::operations::EntryEditor;
use crate::{ServingSnapshot, WriteCoordinator, WriteRejection};

/// A write holds an entry for the replicas if that exceeds what its client has sent by at most this much, and if the host
/// has room for the excess. It reads any other again once there is memory for it.
const EXCESS_BYTES_MAX: usize = 8 << 10;
/// An excess of this size needs no room, because the result of each key takes as much.
const FREE_EXCESS_BYTES_MAX: usize = 256;

/// The new entry, or `None` if there is nothing to write, and what the caller wants to know about the change.
pub type Edit<T> = Result<(Option<Entry>, T), WriteRejection>;
/// The result of an [`Edit`] once the store has it.
pub type Edited<T> = Result<(T, UpdateOutcome), WriteRejection>;

/// Executes the requests of different clients together. Each goes on as soon as its own keys allow that, so a request with a
/// slow key leaves the group instead of delaying it.
pub async fn write_group<H: Host, R: Request<H>>(host: Arc<H>, Group { terms, requests, .. }: Group<R>) {
    let mut write = match Write::admit(host, terms) {
        Ok(write) => write,
        Err(error) => return fail(requests, &error),
    };
    write.request_count = requests.len();
    let reads = write.start_reads(Vec::from_iter(requests.iter().flat_map(R::keys_to_read))).await;
    let parts = stream::unfold((write, reads, requests), |(write, mut reads, mut waiting)| async move {
        while !waiting.is_empty() {
            let (part, lacks_read) = take_read_requests(&write, &reads, &mut waiting);
            if !part.is_empty() {
                return Some(((write.admit_again(lacks_read), part), (write, reads, waiting)));
            }
            reads.advance().await;
        }
        None
    });
    parts.for_each_concurrent(None, |(write, part)| apply_and_replicate(write, part)).await;
}

/// Returns the requests whose reads have ended, and whether any of those lacked a majority. Answers those whose reads have
/// failed.
fn take_read_requests<H: Host, R: Request<H>>(
    write: &Write<H>,
    reads: &Progress<H>,
    waiting: &mut Vec<R>,
) -> (Vec<R>, bool) {
    let mut part = Vec::with_capacity(waiting.len());
    let mut lacks_read = false;
    for request in waiting.extract_if(.., |request| reads.has_settled(request.keys_to_read())) {
        match write.judge_reads(reads.errors_of(request.keys_to_read())) {
            Ok(is_degraded) => {
                lacks_read |= is_degraded;
                part.push(request);
            }
            Err(error) => request.finish(Err(error)),
        }
    }
    (part, lacks_read)
}

async fn apply_and_replicate<H: Host, R: Request<H>>(
    write: Result<Write<H>, ServiceError>,
    mut requests: Vec<R>,
) {
    let mut write = match write {
        Ok(write) => write,
        Err(error) => return fail(requests, &error),
    };
    R::apply(&mut requests, &mut write).await;
    let mut copies = write.replicate();
    while !requests.is_empty() {
        if let Err(error) = copies.advance().await {
            return fail(requests, &error);
        }
        for request in requests.extract_if(.., |request| copies.progress.has_settled(request.keys())) {
            let result = copies.result_of(request.keys());
            request.finish(result);
        }
    }
}

fn fail<H: Host, R: Request<H>>(requests: Vec<R>, error: &ServiceError) {
    for request in requests {
        request.finish(Err(error.clone()));
    }
}

/// An admitted write of any number of keys. If it is dropped before [`Self::replicate`], its changes spread as rumors.
pub struct Write<H: Host> {
    host: Arc<H>,
    terms: Terms,
    request_count: usize,
    quorum: Quorum,
    snapshot: ServingSnapshot,
    shortfall: Shortfall,
    /// Counts the write as in flight, so that a node which stops or leaves waits for it. It is `None` after the flush.
    pub permit: Option<H::Permit>,
    written: BTreeMap<Key, WrittenKey>,
    /// The store's sequence number for the latest change.
    last_seq: Option<Seq>,
}

struct WrittenKey {
    /// The entry after the last change, if the replicas need it and it may be held.
    entry: Option<Entry>,
    needs_copies: bool,
    is_changed: bool,
}

impl<H: Host> Write<H> {
    /// **Step 1.** Checks that the node may accept a write, and that enough members are live.
    ///
    /// # Errors
    /// Returns the reason for a refusal.
    pub fn admit(host: Arc<H>, terms: Terms) -> Result<Self, ServiceError> {
        let snapshot = host.snapshot()?;
        let quorum = host.with_status(|status| Quorum::resolve(status, terms, host.now()))?;
        let permit = Some(host.enter()?);
        let shortfall = Shortfall::default();
        Ok(Self {
            host,
            terms,
            request_count: 1,
            quorum,
            snapshot,
            shortfall,
            permit,
            written: BTreeMap::new(),
            last_seq: None,
        })
    }

    /// **Step 2.** Merges the replicas' entries for `keys` into the store, unless the write needs no other member.
    ///
    /// The write then replaces what other members have confirmed, although its client has read nothing. Applying it first and
    /// correcting it afterwards would save a round trip, but the correction would revive a value that another client has
    /// deleted meanwhile. A write never joins a read that has been sent, because that response can predate a write which was
    /// confirmed before this one started.
    ///
    /// # Errors
    /// Returns an error if too few members respond, or if the node has stopped serving. Nothing is stored then.
    pub async fn read(self, keys: Vec<&Key>) -> Result<Self, ServiceError> {
        if !self.reads_first() {
            return Ok(self);
        }
        // This future is large, so boxing it keeps the future of a local write small.
        let lacks_read = Box::pin(self.read_all(keys)).await?;
        self.admit_again(lacks_read)
    }

    /// Like [`Self::read`], for the keys within `bounds` that have values on any replica. It ends early after `time_limit` or
    /// after `keys_max` keys, and then returns the start of the rest.
    ///
    /// # Errors
    /// Returns an error if too few members respond.
    pub async fn read_range(
        &mut self,
        mut bounds: KeyBounds,
        keys_max: u64,
        time_limit: Duration,
    ) -> Result<Option<Key>, ServiceError> {
        let end_time = self.host.now() + time_limit;
        let mut key_count = 0;
        let mut page = self.list(Some(bounds.clone())).await?;
        while let Some(KeyPage { keys, next }) = page {
            key_count += keys.len() as u64;
            let continues = next.is_some() && key_count < keys_max && self.host.now() < end_time;
            bounds.start = next.as_ref().map(|key| key.as_bytes().to_vec());
            self.restart_timeout();
            let listing = self.list(if continues { Some(bounds.clone()) } else { None });
            let (lacks_read, next_page) =
                future::try_join(self.read_all(Vec::from_iter(&keys)), listing).await?;
            if !continues && !lacks_read {
                return Ok(next);
            }
            page = if lacks_read { None } else { next_page };
        }
        self.shortfall.lacks_read = self.reads_first();
        Ok(None)
    }

    /// Returns `None` if there is nothing to list, or no majority.
    async fn list(&self, bounds: Option<KeyBounds>) -> Result<Option<KeyPage>, ServiceError> {
        let Some(bounds) = bounds else { return Ok(None) };
        if !self.reads_first() {
            return Ok(None);
        }
        let mut responses =
            self.host.request(BatchItems::Listing(bounds), self.read_quorum(), None, Lane::Bulk);
        let error = match responses.next().await {
            Some(CoreResponse::Listing(Ok(page))) => return Ok(Some(page)),
            Some(CoreResponse::Listing(Err(error))) => error,
            _ => QuorumError::Unavailable,
        };
        self.judge_reads([error].into_iter()).map(|_| None)
    }

    fn reads_first(&self) -> bool {
        !self.quorum.is_local_only() && !self.terms.skips_read
    }

    fn read_quorum(&self) -> Quorum {
        self.host.with_status(|status| self.quorum.for_read(status.members.len(), self.host.rules()))
    }

    async fn start_reads(&self, mut keys: Vec<&Key>) -> Progress<H> {
        let quorum = self.read_quorum();
        if !self.reads_first() || quorum.level == HowMany::ONE {
            keys.clear();
        }
        Progress::read(Arc::clone(&self.host), quorum, keys).await.for_requests(self.request_count)
    }

    /// Returns whether the write must proceed without the entries of a majority.
    async fn read_all(&self, keys: Vec<&Key>) -> Result<bool, ServiceError> {
        let mut reads = self.start_reads(keys).await;
        while !reads.is_complete() {
            reads.advance().await;
            self.judge_reads(reads.errors())?;
        }
        self.judge_reads(reads.errors())
    }

    /// Returns whether the reads lacked a majority, which does not stop a write with the default level.
    fn judge_reads(&self, errors: impl Iterator<Item = QuorumError>) -> Result<bool, ServiceError> {
        let mut lacks_read = false;
        for error in errors {
            if let QuorumError::NoMajority(_) = error {
                lacks_read = true;
            } else if let Some(reason) = self.host.store().stop_reason() {
                return Err(ServiceError::WritesStopped { reason });
            } else {
                return Err(self.read_quorum().read_error(error, self.host.store()));
            }
        }
        Ok(lacks_read)
    }

    /// The node may stop serving during the read. The write stays in flight meanwhile, so that a clean stop completes it.
    fn admit_again(&self, lacks_read: bool) -> Result<Self, ServiceError> {
        let mut snapshot = self.host.snapshot()?;
        let read_quorum = self.read_quorum();
        let quorum = self.host.with_status(|status| {
            if self.reads_first() {
                snapshot.is_expiry_confirmed = !lacks_read && read_quorum.confirms_expiry(status);
            }
            Quorum::resolve(status, self.terms, self.host.now())
        })?;
        Ok(Self {
            host: Arc::clone(&self.host),
            terms: self.terms,
            request_count: self.request_count,
            quorum: Quorum { deadline: self.quorum.deadline, ..quorum },
            snapshot,
            shortfall: Shortfall { lacks_read, copies: None },
            permit: self.permit.clone(),
            written: BTreeMap::new(),
            last_seq: None,
        })
    }

    /// **Step 3.** Runs `attempt`, which changes the store, until the clock has the timestamps that it needs.
    ///
    /// The caller must pass each change to [`Self::record`] before it awaits anything, because it can be cancelled there.
    ///
    /// # Errors
    /// Returns an error if the clock's reservation cannot be saved.
    pub async fn change<T>(
        &self,
        mut attempt: impl FnMut(&WriteCoordinator<'_>) -> Result<T, ReservationRequired>,
    ) -> Result<T, ServiceError> {
        loop {
            match self.host.write_store(self.snapshot, &mut attempt).await {
                Ok(result) => return Ok(result),
                Err(required) => self.host.reserve_clock(required).await?,
            }
        }
    }

    /// Like [`Self::change`], for the keys of the first few `items` in one transaction, as in [`storage::Store::update_group`].
    /// `edit` runs under the store's write lock, and may run more than once. There is at least one result unless `items` is
    /// empty, and none is [`WriteRejection::NeedsReservation`].
    ///
    /// # Errors
    /// Returns an error if the store or the clock fails. It is the result of the first item.
    pub async fn edit<'a, I, T>(
        &self,
        items: &'a [(&'a Key, I)],
        edit: impl Fn(&'a Key, &'a I, Entry, &EntryEditor<'_>) -> Edit<T>,
    ) -> Result<PerKey<Edited<T>>, ServiceError> {
        let edit = &edit;
        let attempt = move |coordinator: &WriteCoordinator<'_>| {
            let effects = &RefCell::new(PerKey::with_capacity(items.len()));
            let edits = items.iter().map(|(key, item)| {
                (*key, move |stored, editor: &EntryEditor<'_>| {
                    let (entry, effect) = edit(key, item, stored, editor)?;
                    effects.borrow_mut().push(effect);
                    Ok(entry)
                })
            });
            let outcomes = match coordinator.edit_group(edits) {
                Ok(outcomes) => outcomes,
                Err(error) => return Ok(Err(error)),
            };
            let mut effects = effects.take().into_iter();
            let mut results = PerKey::with_capacity(outcomes.len());
            for outcome in outcomes {
                match outcome {
                    Ok(updated) => results.extend(effects.next().map(|effect| Ok((effect, updated)))),
                    Err(WriteRejection::NeedsReservation(required)) if results.is_empty() => {
                        return Err(required);
                    }
                    Err(WriteRejection::NeedsReservation(_)) => break,
                    Err(rejection) => results.push(Err(rejection)),
                }
            }
            Ok(Ok(results))
        };
        self.change(attempt).await?.map_err(|error| self.host.store_error(&error))
    }

    /// Records a change, even one that has left its entry as it was. Such a write relies on the entry that it has found, which
    /// may have no copies yet. `charged_bytes` is the memory that the client has been charged for this key.
    pub fn record(
        &mut self,
        key: Key,
        UpdateOutcome { entry, seq, changed }: UpdateOutcome,
        charged_bytes: usize,
    ) {
        let needs_copies = self.needs_replicas()
            && !entry.is_blank()
            && (changed || self.host.rules().is_enabled(Rule::ReplicateUnchangedEntry));
        let excess = entry.estimated_size().saturating_sub(charged_bytes);
        let is_held = needs_copies
            && (excess <= FREE_EXCESS_BYTES_MAX
                || (excess <= EXCESS_BYTES_MAX && self.host.try_hold(excess)));
        let written = self.written_key(key);
        written.entry = if is_held { Some(entry) } else { None };
        written.needs_copies |= needs_copies;
        written.is_changed |= changed;
        self.depend_on(seq);
    }

    /// Records a key that a bulk load has changed. It spreads only as a rumor.
    pub fn record_loaded_key(&mut self, key: Key) {
        self.written_key(key).is_changed = true;
    }

    fn written_key(&mut self, key: Key) -> &mut WrittenKey {
        self.written.entry(key).or_insert(WrittenKey { entry: None, needs_copies: false, is_changed: false })
    }

    /// Makes the write wait until the store's changes up to `seq` are durable.
    pub fn depend_on(&mut self, seq: Seq) {
        self.last_seq = self.last_seq.max(Some(seq));
    }

    /// **Step 4.** Waits until the local disk allows the write to be acknowledged or replicated. [`Self::replicate`] includes
    /// this step.
    ///
    /// # Errors
    /// Returns an error if the flush fails.
    pub async fn flush(&mut self) -> Result<(), ServiceError> {
        if let Some(seq) = self.seq_to_flush() {
            self.host.flush(seq).await?;
        }
        self.permit = None;
        Ok(())
    }

    /// A write must be on the local disk before it is replicated, even with `--durability interval`.
    fn seq_to_flush(&self) -> Option<Seq> {
        if self.needs_replicas() || !self.host.acknowledges_before_flush() { self.last_seq } else { None }
    }

    /// **Step 5.** Sends the last entry of each key to the replicas once it is durable here. The protocol spreads those entries
    /// to the remaining members. The other changes become rumors, which leave the node once they are durable too.
    pub fn replicate(mut self) -> Copies<H> {
        let seq = self.seq_to_flush();
        let copied = self.written.extract_if(.., |_, written| written.needs_copies);
        let entries = Vec::from_iter(copied.map(|(key, written)| (key, written.entry)));
        let progress = Progress::copy(Arc::clone(&self.host), self.quorum, entries, seq)
            .for_requests(self.request_count);
        let mut permit = self.permit.take();
        // The wait for the replicas does not count as in flight.
        if !progress.is_complete()
            && let Some((seq, permit)) = seq.zip(permit.take())
        {
            self.host.release_after_flush(seq, permit);
        }
        Copies { progress, unflushed: seq, permit, shortfall: self.shortfall }
    }

    /// Takes the place of steps 2 to 5 if a majority has decided the write. The protocol has then stored `entry`, and has tried
    /// to copy it to a majority with the result `copies`. This step adds the copies that the write's level still needs.
    ///
    /// # Errors
    /// Returns an error if too few members store the entry.
    pub async fn replicate_decided(
        mut self,
        key: &Key,
        entry: &Entry,
        copies: Result<(), QuorumError>,
    ) -> Result<Shortfall, ServiceError> {
        let member_count = self.host.with_status(|status| status.members.len());
        let is_final = match self.quorum.level {
            HowMany::Default => matches!(copies, Ok(()) | Err(QuorumError::NoMajority(_))),
            HowMany::TwoZones => false,
            _ => copies.is_ok() && self.quorum.required <= HowMany::Default.of(member_count),
        };
        if is_final {
            return self.quorum.copy_result(copies);
        }
        // The entry is durable, and the caller has reserved its memory.
        let updated = UpdateOutcome { entry: entry.clone(), seq: Seq::default(), changed: true };
        self.record(key.clone(), updated, entry.estimated_size());
        Box::pin(self.replicate().finish()).await
    }

    pub fn host(&self) -> &Arc<H> {
        &self.host
    }

    pub fn snapshot(&self) -> ServingSnapshot {
        self.snapshot
    }

    pub fn shortfall(&self) -> Shortfall {
        self.shortfall
    }

    pub fn needs_replicas(&self) -> bool {
        !self.quorum.is_local_only()
    }

    /// Returns whether this node's own check of a condition is the majority's, because it is the only member.
    pub fn is_majority(&self) -> bool {
        self.quorum.is_local_only() && self.quorum.level != HowMany::ONE
    }

    pub fn key_count(&self) -> usize {
        self.written.len()
    }

    /// Gives the next step of a long request the whole timeout.
    pub fn restart_timeout(&mut self) {
        self.quorum.deadline = self.host.now() + self.terms.timeout;
    }

    /// Adds the shortfall of the request's decided writes.
    pub fn add_shortfall(&mut self, shortfall: Shortfall) {
        self.shortfall = self.shortfall.and(shortfall);
    }
}

impl<H: Host> Drop for Write<H> {
    fn drop(&mut self) {
        let changed = std::mem::take(&mut self.written).into_iter().filter(|(_, written)| written.is_changed);
        let keys = Vec::from_iter(changed.map(|(key, _)| key));
        if !keys.is_empty() {
            self.host.announce(keys);
        }
    }
}

/// **Step 6.** A write that waits for the local disk and for the replicas.
pub struct Copies<H: Host> {
    progress: Progress<H>,
    unflushed: Option<Seq>,
    permit: Option<H::Permit>,
    shortfall: Shortfall,
}

impl<H: Host> Copies<H> {
    /// Returns whether the write can be acknowledged at once, as a local write with `--durability interval` can.
    pub fn is_complete(&self) -> bool {
        self.unflushed.is_none() && self.progress.is_complete()
    }

    pub fn awaits_replicas(&self) -> bool {
        !self.progress.is_complete()
    }

    /// Returns whether the wait will need memory for an entry. The caller must then hold none meanwhile.
    pub fn needs_memory(&self) -> bool {
        self.progress.reads_entries_again()
    }

    /// Waits for the results of some more keys.
    async fn advance(&mut self) -> Result<(), ServiceError> {
        self.progress.advance().await;
        // Even an error reports the local copy as stored, so that must be durable.
        if let Some(seq) = self.unflushed {
            self.progress.host.flush(seq).await?;
        }
        self.unflushed = None;
        self.permit = None;
        Ok(())
    }

    /// Waits until every key has its result.
    ///
    /// # Errors
    /// Returns an error if the local flush fails.
    pub async fn wait(&mut self) -> Result<(), ServiceError> {
        while !self.is_complete() {
            self.advance().await?;
        }
        Ok(())
    }

    /// Returns the result of a request that has written `keys`, which must have theirs.
    ///
    /// # Errors
    /// Returns [`ServiceError::TooFewCopies`] if too few members have confirmed any of the keys.
    pub fn result_of<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> Result<Shortfall, ServiceError> {
        self.judge(self.progress.errors_of(keys))
    }

    fn judge(&self, mut errors: impl Iterator<Item = QuorumError>) -> Result<Shortfall, ServiceError> {
        errors
            .try_fold(self.shortfall, |sum, error| Ok(sum.and(self.progress.quorum.copy_result(Err(error))?)))
    }

    /// Waits for all keys, and returns their common result.
    ///
    /// # Errors
    /// Returns the errors of [`Self::wait`] and [`Self::result_of`].
    pub async fn finish(mut self) -> Result<Shortfall, ServiceError> {
        self.wait().await?;
        self.judge(self.progress.errors())
    }
}
