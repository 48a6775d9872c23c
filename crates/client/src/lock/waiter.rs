//! Waits for a lock: first for the tickets ahead in the queue, and then for the holder.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use model::{HowMany, Key};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::error::LockError;
use super::lease::{Grant, Lease, is_rejection, is_token_refused, is_transient};
use super::options::LockOptions;
use super::queue::{Place, Queue, Rank};
use super::requests::Requests;
use crate::client::Client;
use crate::error::Error;
use crate::health::Health;
use crate::kv::Value;
use crate::long_poll::LongPoll;

/// A waiter asks the majority at least this often, because the node of its long poll may be cut off or silent.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
const LONG_POLL_MARGIN: Duration = Duration::from_millis(500);
/// Polls that end sooner than this are paced after a few in a row, because nodes behind a load balancer may disagree.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const QUICK_POLLS_MAX: u32 = 3;
/// The bounds of the backoff after a lost attempt. Each pause is randomly extended by up to 100%.
const LOSS_PAUSE_MIN: Duration = Duration::from_millis(5);
const LOSS_PAUSE_MAX: Duration = Duration::from_millis(100);
const OUTAGE_PAUSE: Duration = Duration::from_millis(500);
/// A waiter outlasts the refusal of its token for this long, because the new token may still be on its way to the file.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of times that a waiter tries again after a quota has refused the lock, because tickets count towards it.
const QUOTA_RETRIES_MAX: u32 = 10;
/// A waiter that stops spends at most this long on deleting its keys, which otherwise expire.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys that one program may have stored for a lock. Dropping it deletes them in the background.
#[derive(Default)]
pub(super) struct Claim {
    pub lease: Option<Lease>,
    pub place: Option<Place>,
}

impl Claim {
    pub fn withdraw(&mut self) -> impl Future<Output = ()> + use<> {
        let (mut lease, place) = (self.lease.take(), self.place.take());
        async move {
            let release = OptionFuture::from(lease.as_mut().map(Lease::release));
            let leave = OptionFuture::from(place.map(Place::leave));
            let _ = timeout(WITHDRAWAL_TIMEOUT, async { tokio::join!(release, leave) }).await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.lease.is_some()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(self.withdraw());
        }
    }
}

pub(super) struct Waiter<'a> {
    requests: Requests,
    lease: &'a mut Lease,
    /// The value that this waiter gives the lock.
    value: Bytes,
    /// A waiter that cannot use the queue competes with the first in it.
    queue: Option<Queue>,
    place: &'a mut Option<Place>,
    /// The tickets that are known to be gone, although a node may still list them.
    gone: BTreeSet<Rank>,
    obstacle: Option<Obstacle>,
    is_first: bool,
    quick_polls: u32,
    quota_retries: u32,
    /// The last [`LockError::Held`].
    held: LockError,
}

/// A value that must disappear before the waiter can continue.
struct Obstacle {
    key: Key,
    /// The ticket, unless the key is the lock itself.
    ticket: Option<Rank>,
    etag: String,
}

impl<'a> Waiter<'a> {
    pub fn new(client: &Client, key: &Key, options: &LockOptions, claim: &'a mut Claim) -> Self {
        let value = Bytes::from(format!("{} {:032x}", options.holder, rand::random::<u128>()));
        Self {
            requests: Requests::new(client, options.ttl),
            lease: claim.lease.insert(Lease::new(client, key.clone(), options.ttl, value.clone())),
            value,
            queue: Queue::new(client, key, options.ttl),
            place: &mut claim.place,
            gone: BTreeSet::new(),
            obstacle: None,
            is_first: false,
            quick_polls: 0,
            quota_retries: 0,
            held: LockError::held_in_turn(),
        }
    }

    pub async fn acquire(
        mut self,
        wait_max: Duration,
        mut should_wait: impl FnMut(&LockError) -> bool,
    ) -> Result<Grant, LockError> {
        let started_at = Instant::now();
        let mut health = Health::new(format!("the wait for the lock {}", self.lease.key));
        let mut loss_pause = Duration::ZERO;
        let mut served_at = None;
        let mut result = self.attempt().await;
        loop {
            let reason = match result {
                Ok(grant) => return Ok(grant),
                Err(reason) => reason,
            };
            let may_be_rotating = served_at.is_some_and(|at: Instant| at.elapsed() < ROTATION_TIMEOUT);
            let outage = match &reason {
                LockError::Held { .. } => None,
                LockError::Request(cause) if is_transient(cause) => Some(cause),
                LockError::Request(cause) if may_be_rotating && is_token_refused(cause) => Some(cause),
                _ => return Err(reason),
            };
            let remaining = wait_max.saturating_sub(started_at.elapsed());
            if remaining.is_zero() || !should_wait(&reason) {
                return Err(reason);
            }
            health.record(outage);
            if outage.is_none() {
                served_at = Some(Instant::now());
            }
            let pause = if outage.is_some() { OUTAGE_PAUSE } else { loss_pause };
            result = match timeout(remaining, self.wait(pause)).await {
                Ok(Ok(false)) => Err(self.held.clone()),
                Ok(Err(error)) => Err(error.into()),
                Ok(Ok(true)) | Err(_) => {
                    loss_pause = (loss_pause * 2).clamp(LOSS_PAUSE_MIN, LOSS_PAUSE_MAX);
                    self.attempt().await
                }
            };
        }
    }

    async fn attempt(&mut self) -> Result<Grant, LockError> {
        let queue = if self.is_first { None } else { self.queue.as_ref() };
        let result = self.lease.acquire(queue.map(|queue| queue.prefix.as_slice())).await;
        if let Err(held @ LockError::Held { .. }) = &result {
            self.held = held.clone();
        }
        if self.is_first
            && self.quota_retries < QUOTA_RETRIES_MAX
            && matches!(&result, Err(LockError::Request(Error::Problem(problem))) if problem.slug() == "quota-exceeded")
        {
            self.quota_retries += 1;
            self.queue = None;
            OptionFuture::from(self.place.take().map(Place::leave)).await;
            return Err(LockError::held_in_turn());
        }
        result
    }

    /// Finds the next obstacle, or waits once for it to change. Returns whether none is left. The pause precedes only the
    /// search, so it never delays the response to a release.
    async fn wait(&mut self, pause: Duration) -> Result<bool, Error> {
        if let Some(obstacle) = self.obstacle.take() {
            let next_poll_at = Instant::now() + POLL_INTERVAL_MIN;
            let value = self.wait_for_change(&obstacle).await?;
            let is_lock = obstacle.ticket.is_none();
            self.obstacle = self.observe(obstacle.key, obstacle.ticket, value);
            let is_quick = self.obstacle.is_some() && Instant::now() < next_poll_at;
            self.quick_polls = if is_quick { self.quick_polls.saturating_add(1) } else { 0 };
            if self.quick_polls > QUICK_POLLS_MAX {
                sleep_until(next_poll_at).await;
            }
            if is_lock || self.obstacle.is_some() {
                return Ok(self.obstacle.is_none());
            }
        } else if !pause.is_zero() {
            sleep(pause.mul_f64(rand::random_range(1.0..2.0))).await;
        }
        self.obstacle = self.find_obstacle().await?;
        Ok(self.obstacle.is_none())
    }

    /// Returns the nearest ticket ahead, so that each turn wakes only one waiter, or else the holder's value.
    async fn find_obstacle(&mut self) -> Result<Option<Obstacle>, Error> {
        let ahead = match self.find_nearest_ticket().await {
            Err(error) if is_rejection(&error) => {
                self.queue = None;
                None
            }
            result => result?,
        };
        self.is_first = ahead.is_none();
        if ahead.is_some() {
            return Ok(ahead);
        }
        let value = self.requests.read(&self.lease.key, HowMany::Default).await?;
        Ok(self.observe(self.lease.key.clone(), None, value))
    }

    /// Joins the queue at its first call.
    async fn find_nearest_ticket(&mut self) -> Result<Option<Obstacle>, Error> {
        let Some(queue) = &self.queue else { return Ok(None) };
        let place = match &mut *self.place {
            Some(place) => place,
            place => place.insert(queue.join(queue.list().await?, &self.value)),
        };
        // The listing follows the write, so that it shows the waiters that have arrived at the same time.
        place.wait_until_attempted().await;
        let tickets = queue.list().await?.into_iter();
        if place.is_rejected() {
            return Ok(None);
        }
        let ahead = tickets.filter(|ticket| ticket.rank < place.rank && !self.gone.contains(&ticket.rank));
        let nearest = ahead.max_by(|one, other| one.rank.cmp(&other.rank));
        Ok(nearest.map(|ticket| Obstacle { key: ticket.key, ticket: Some(ticket.rank), etag: ticket.etag }))
    }

    async fn wait_for_change(&self, obstacle: &Obstacle) -> Result<Option<Value>, Error> {
        let earliest_read_at = Instant::now() + OUTAGE_PAUSE;
        let poll = self.requests.client.long_poll(&obstacle.key, Some(&obstacle.etag), LONG_POLL_TIMEOUT);
        if let Ok(Ok(LongPoll::Changed(read))) = timeout(LONG_POLL_TIMEOUT + LONG_POLL_MARGIN, poll).await {
            return Ok(read.value);
        }
        sleep_until(earliest_read_at).await;
        self.requests.read(&obstacle.key, HowMany::Linearizable).await
    }

    /// Returns the obstacle that a key with this value is.
    fn observe(&mut self, key: Key, ticket: Option<Rank>, value: Option<Value>) -> Option<Obstacle> {
        let is_in_the_way = |value: &Value| match &ticket {
            Some(ticket) => value.bytes == ticket.value,
            // A write of this waiter may have arrived late.
            None => value.bytes != self.value,
        };
        let Some(value) = value.filter(is_in_the_way) else {
            self.gone.extend(ticket);
            return None;
        };
        if ticket.is_none() {
            self.held = LockError::held_by(&value.bytes);
        }
        Some(Obstacle { key, ticket, etag: value.etag })
    }
}
