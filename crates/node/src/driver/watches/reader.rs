//! One task follows the store for all watches. Each reader gets its events from it, and reads the log itself where it is late.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use http_api::{
    ChangeStream, DisconnectReason, EventId, EventStream, ResetReason, ServiceError, Version, WatchRequest,
    change_event, disconnect_event, heartbeat_event, reset_event,
};
use model::{Key, RESERVED_PREFIX};
use storage::{Seq, StoreError};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::line::Taken;
use super::{Found, Seated, Table, Told, Wants, Watches, expiring, serves};
use crate::driver::member::ActiveMember;
use crate::driver::service::versions;

/// Where nothing happens, this often something is said, so that both sides notice a connection that is dead.
const BEAT_EVERY: Duration = Duration::from_secs(15);
/// Changes of the past that are looked at in one go.
const PAST_TOGETHER_MAX: usize = 1_024;
/// Events of the past are given in pieces of this many bytes, about.
const PIECE_BYTES_MAX: usize = 256 << 10;

/// A reader, from the event that it saw last up to now by the store's log, at its own pace; then in a seat.
struct Reader {
    watches: Arc<Watches>,
    /// It must not keep a member that is no more.
    member: Weak<ActiveMember>,
    prefix: Vec<u8>,
    values: bool,
    /// To be said first.
    first: Option<Bytes>,
    /// Changes up to here were told, or are in `past`.
    after: Seq,
    past: VecDeque<(Seq, Key)>,
    seat: Option<Seated>,
    was_seated: bool,
    over: bool,
    _place: OwnedSemaphorePermit,
}

/// Tells what changes under a prefix.
pub fn watch(member: &Arc<ActiveMember>, request: WatchRequest) -> Result<EventStream, ServiceError> {
    let place = member.watches.place().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let mut reader = Reader {
        watches: Arc::clone(&member.watches),
        member: Arc::downgrade(member),
        prefix: request.prefix,
        values: request.include_values,
        first: None,
        after: Seq(0),
        past: VecDeque::new(),
        seat: None,
        was_seated: false,
        over: false,
        _place: place,
    };
    match request.resume_after {
        None => reader.sit_down(member, None),
        Some(EventId { incarnation, sequence: change })
            if incarnation == member.incarnation && Seq(change) <= member.store.last_change_seq() =>
        {
            reader.after = Seq(change);
            reader.first = Some(heartbeat_event(reader.watches.id(reader.after)));
        }
        Some(_) => reader.sit_down(member, Some(ResetReason::OtherLife)),
    }
    Ok(unfold(reader, |mut reader| async { reader.next().await.map(|piece| (piece, reader)) }).boxed())
}

/// Rings at each change of one key.
pub fn bell(member: &Arc<ActiveMember>, key: &Key) -> Result<ChangeStream, ServiceError> {
    let place = member.watches.place().map_err(|limit| ServiceError::TooManyWatches { limit })?;
    let key = key.as_bytes();
    let mut table = member.watches.current(&member.store);
    let seat = member.watches.seat(&mut table, key, Wants::Bell { key_bytes: key.len() });
    let closed = table.closed;
    drop(table);
    // Looked at once it sits: whoever ends all either sees it or is seen.
    if closed || !serves(member) {
        return Err(ServiceError::NotReady { reason: "this node does not serve clients any more".into() });
    }
    let rings = unfold((seat, place), |seated| async {
        matches!(seated.0.line.take().await, Taken::Events(_)).then_some(((), seated))
    });
    Ok(rings.boxed())
}

impl Reader {
    /// The next piece; none after the last.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(first) = self.first.take() {
                return Some(first);
            }
            if self.over {
                return None;
            }
            if !self.past.is_empty() {
                return Some(self.tell_past().await);
            }
            if let Some(seat) = &self.seat {
                match timeout(BEAT_EVERY, seat.line.take()).await {
                    Ok(Taken::Events(events)) => return Some(events),
                    Ok(Taken::Behind(after)) => (self.after, self.seat) = (after, None),
                    Ok(Taken::Last(last)) => return Some(self.end(last)),
                    Err(_) => self.first = self.beat(),
                }
                continue;
            }
            let Some(member) = self.member.upgrade() else { return Some(self.gone()) };
            self.look_back(&member);
        }
    }

    /// What has been told is asked first: all of that is in the line by then, or was taken out of it.
    fn beat(&self) -> Option<Bytes> {
        let seat = self.seat.as_ref()?;
        let told = self.watches.lock().told.max(seat.from);
        seat.line.is_empty().then(|| heartbeat_event(self.watches.id(told)))
    }

    /// Takes a seat where the task is now. What was before is not told any more, for this reason if it was asked for.
    fn sit_down(&mut self, member: &ActiveMember, reason: Option<ResetReason>) {
        let watches = Arc::clone(&self.watches);
        let table = watches.current(&member.store);
        let from = watches.id(table.taken_up);
        self.first = Some(reason.map_or_else(|| heartbeat_event(from), |reason| reset_event(from, reason)));
        self.seat(member, table);
    }

    fn seat(&mut self, member: &ActiveMember, mut table: MutexGuard<'_, Table>) {
        let seat = self.watches.seat(&mut table, &self.prefix, Wants::Events { values: self.values });
        let closed = table.closed;
        drop(table);
        (self.seat, self.was_seated) = (Some(seat), true);
        // Looked at once it sits: whoever ends all either sees it or is seen.
        if closed || !serves(member) {
            self.first = Some(self.gone());
        }
    }

    /// Looks for the next changes in the log. Once that has come to where the task is it takes a seat, in one step with
    /// the look, so that no change is told by neither.
    fn look_back(&mut self, member: &ActiveMember) {
        let watches = Arc::clone(&self.watches);
        let table = watches.current(&member.store);
        let Some(changes) = member.store.changes_after(self.after, PAST_TOGETHER_MAX, false) else {
            drop(table);
            return self.lost(member);
        };
        let last = changes.last_seq().filter(|_| changes.len() == PAST_TOGETHER_MAX);
        let upto = last.map_or(table.taken_up, |last| last.min(table.taken_up));
        if upto == table.taken_up {
            self.seat(member, table);
        } else {
            drop(table);
        }
        self.after = upto;
        let mut seen = HashSet::new();
        for (seq, bytes) in changes.iter().rev().filter(|(seq, _)| *seq <= upto) {
            if bytes.starts_with(&self.prefix)
                && !bytes.starts_with(RESERVED_PREFIX)
                && seen.insert(bytes)
                && let Ok(key) = Key::new(bytes.to_vec())
            {
                self.past.push_front((seq, key));
            }
        }
    }

    /// The log does not reach back to where it was.
    fn lost(&mut self, member: &ActiveMember) {
        if !self.was_seated {
            return self.sit_down(member, Some(ResetReason::TooOld));
        }
        let detail = "More has changed than this node keeps for a reader, before this connection took it. Connect again, and read \
                      faster or watch less.";
        self.first = Some(self.end(disconnect_event(DisconnectReason::TooSlow, detail)));
    }

    async fn tell_past(&mut self) -> Bytes {
        let Some(member) = self.member.upgrade() else { return self.gone() };
        match of_the_past(&member, self.past.make_contiguous(), self.values, PIECE_BYTES_MAX).await {
            Ok((piece, count)) => {
                self.past.drain(..count.min(self.past.len()));
                piece.into()
            }
            Err(error) => {
                let why = format!("This node cannot read what changed: {error}.");
                self.end(disconnect_event(DisconnectReason::NotReady, &why))
            }
        }
    }

    fn gone(&mut self) -> Bytes {
        let why = "This node does not serve any more. Watch another one, and list there first.";
        self.end(disconnect_event(DisconnectReason::NotReady, why))
    }

    /// The last piece.
    fn end(&mut self, last: Bytes) -> Bytes {
        self.over = true;
        self.seat = None;
        last
    }
}

// The task that follows the store for all watches.

/// Changes are taken up no sooner than this after the last ones. One that comes alone is at once.
const TOLD_EVERY: Duration = Duration::from_millis(2);
/// ... and after so much for each of the last ones that somebody follows: a reader's wake costs as much as half a write, so
/// where thousands of keys change a second each reader is told several at a time.
const REST_FOR_EACH: Duration = Duration::from_micros(200);
const REST_MAX: Duration = Duration::from_millis(400);
/// Keys that are read without letting anything else run.
const READ_AT_ONCE: usize = 32;
/// Where clients do not wait for the disk either, changes are gathered for this long before a flush is asked for.
const GATHERED_FOR: Duration = Duration::from_millis(50);
/// Values that are read before their events are handed out, in bytes, about.
const READ_BYTES_MAX: usize = 8 << 20;

/// Why can name keys, and not every reader may know those.
const NOT_SERVING: &str =
    "This node does not serve clients now; its /readyz says why. Watch another one, and list there first.";

/// Ends all watches with the task, however that ends.
struct Closing(Arc<Watches>);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.close("This node is stopping. Watch another one, and list there first.");
    }
}

/// Follows a member's store, until the node stops or the member is no more.
pub fn begin(member: &Arc<ActiveMember>, draining: CancellationToken) {
    let bell = Arc::clone(&member.watches.bell);
    member.store.on_change(Box::new(move || bell.notify_one()));
    let closing = Closing(Arc::clone(&member.watches));
    expiring::begin(member, draining.clone());
    tokio::spawn(run(Arc::downgrade(member), closing, draining));
}

async fn run(member: Weak<ActiveMember>, closing: Closing, draining: CancellationToken) {
    let watches = &closing.0;
    let Some(mut status) = member.upgrade().map(|member| member.status.clone()) else { return };
    let mut next = Instant::now();
    loop {
        let changed = async {
            sleep_until(next).await;
            watches.bell.notified().await;
        };
        tokio::select! {
            () = draining.cancelled() => return,
            known = status.changed() => {
                if known.is_err() {
                    return;
                }
                status.mark_unchanged();
                if member.upgrade().is_none_or(|member| !serves(&member)) {
                    watches.end_all(NOT_SERVING);
                }
            }
            () = changed => {
                let begun = Instant::now();
                let Some(member) = member.upgrade() else { return };
                match some(&member).await {
                    Ok(None) => {}
                    Ok(Some(told)) => {
                        let rest = REST_FOR_EACH.saturating_mul(u32::try_from(told).unwrap_or(u32::MAX));
                        next = begun + rest.clamp(TOLD_EVERY, REST_MAX);
                        watches.bell.notify_one();
                    }
                    Err(error) => {
                        tracing::warn!(%error, "watches end: what changed cannot be read");
                        watches.end_all(NOT_SERVING);
                    }
                }
            }
        }
    }
}

/// Tells the next changes, and says how many were followed; none where there was no change.
async fn some(member: &ActiveMember) -> Result<Option<usize>, StoreError> {
    let Some((found, upto)) = member.watches.take_up(&member.store) else { return Ok(None) };
    let count = found.len();
    if member.acknowledge_early && !found.is_empty() {
        sleep(GATHERED_FOR).await;
    }
    let (mut events, mut bytes) = (Vec::with_capacity(found.len()), 0);
    for (place, Found { seq, key, plain, valued }) in found.into_iter().enumerate() {
        if place % READ_AT_ONCE == READ_AT_ONCE - 1 {
            tokio::task::yield_now().await;
        }
        let now = if plain || valued { versions_of(member, &key).await? } else { Vec::new() };
        let id = member.watches.id(seq);
        let event = |wanted: bool, values| wanted.then(|| change_event(id, &key, &now, values));
        let (plain, valued) = (event(plain, false), event(valued, true));
        bytes += valued.as_ref().map_or(0, |event| event.len());
        events.push(Told { seq, key, plain, valued });
        if bytes > READ_BYTES_MAX {
            hand_out(member, &std::mem::take(&mut events), seq).await?;
            bytes = 0;
        }
    }
    hand_out(member, &events, upto).await?;
    Ok(Some(count))
}

/// Once all that was read for them is durable.
async fn hand_out(member: &ActiveMember, events: &[Told], upto: Seq) -> Result<(), StoreError> {
    if !events.is_empty() {
        member.durable_now().await?;
    }
    member.watches.tell(events, upto);
    Ok(())
}

/// What a client would be shown of a key now, the latest first.
async fn versions_of(member: &ActiveMember, key: &Key) -> Result<Vec<Version>, StoreError> {
    let held = member.at_disk.run(|| member.store.get(key)).await?;
    Ok(held.map(|entry| versions(&entry, member.expiry_time())).unwrap_or_default())
}

/// The events of keys that changed some time ago, as one piece, and how many of the keys it has.
async fn of_the_past(
    member: &ActiveMember,
    changed: &[(Seq, Key)],
    values: bool,
    bytes_max: usize,
) -> Result<(Vec<u8>, usize), StoreError> {
    let (mut piece, mut count) = (Vec::new(), 0);
    for (seq, key) in changed {
        let id = EventId { incarnation: member.incarnation, sequence: seq.0 };
        piece.extend_from_slice(&change_event(id, key, &versions_of(member, key).await?, values));
        count += 1;
        if piece.len() >= bytes_max {
            break;
        }
    }
    member.durable_now().await?;
    Ok((piece, count))
}
