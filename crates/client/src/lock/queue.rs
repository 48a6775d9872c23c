//! The queue in which the waiters for a lock take turns. It only orders them, so exclusion never depends on it.
//!
//! The clients for Python and JavaScript share the format, which `docs/internals/locks.md` describes.

use std::collections::BTreeSet;
use std::time::Duration;

use api::{KeyRange, Show};
use bytes::Bytes;
use futures_util::TryStreamExt;
use model::Key;
use rand::seq::IteratorRandom;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::error::LockError;
use super::lease::{Lease, is_rejection};
use super::requests::Requests;
use crate::client::Client;
use crate::error::Error;
use crate::list::{Listing, Row};

const PREFIX_SUFFIX: &[u8] = b"#waiters/";
/// A ticket has the lock's TTL within these bounds. Shorter ones would let the renewals of many waiters crowd out the holder's,
/// and longer ones would let a dead waiter delay the others too much.
const TICKET_TTL_MIN: Duration = Duration::from_secs(5);
const TICKET_TTL_MAX: Duration = Duration::from_secs(15);
/// Waiters that arrive together rarely choose the same of this many slots.
const SPARE_SLOTS: usize = 16;
const SLOT_DIGITS_MAX: usize = 6;

#[derive(Debug, Clone)]
pub(super) struct Queue {
    requests: Requests,
    pub prefix: Vec<u8>,
    ticket_ttl: Duration,
}

/// A *ticket* is a waiter's key in the queue. Its name ends with a *slot*, which later waiters reuse, so that a busy lock does
/// not leave a tombstone for each turn.
#[derive(Debug, Clone)]
pub(super) struct Ticket {
    pub key: Key,
    pub rank: Rank,
    pub etag: String,
}

/// The order of the tickets. The number exceeds those that the waiter has found at its arrival, so no clock is involved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    number: u64,
    /// The ticket's value, which consists of the number, a space, and the value that the waiter will give the lock.
    pub value: Bytes,
}

/// A waiter's own ticket, which a task renews. The task deletes it when this is dropped.
#[derive(Debug)]
pub(super) struct Place {
    pub rank: Rank,
    /// The task closes this after its first attempt to store the ticket.
    attempted: Option<oneshot::Receiver<()>>,
    in_use: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Queue {
    /// Returns `None` if the lock's key leaves no room for the names of tickets.
    pub fn new(client: &Client, lock: &Key, ttl: Duration) -> Option<Self> {
        let prefix = [lock.as_bytes(), PREFIX_SUFFIX].concat();
        Key::new([&prefix[..], &[0; SLOT_DIGITS_MAX]].concat()).ok()?;
        let ticket_ttl = ttl.clamp(TICKET_TTL_MIN, TICKET_TTL_MAX);
        Some(Self { requests: Requests::new(client, ticket_ttl), prefix, ticket_ttl })
    }

    /// Returns the tickets in the copy of one node.
    pub async fn list(&self) -> Result<Vec<Ticket>, Error> {
        let range = KeyRange::prefix(self.prefix.as_slice());
        let listing = Listing { range, show: Show::Values, ..Listing::default() };
        let rows = self.requests.client.list_stream(&listing).try_collect::<Vec<_>>();
        Ok(self.requests.within_timeout(rows).await?.into_iter().filter_map(Ticket::parse).collect())
    }

    /// Takes a place behind `tickets`.
    pub fn join(&self, tickets: Vec<Ticket>, lock_value: &[u8]) -> Place {
        let number = tickets.iter().map(|ticket| ticket.rank.number).max().unwrap_or(0).saturating_add(1);
        let rank = Rank { number, value: [format!("{number} ").as_bytes(), lock_value].concat().into() };
        let (attempting, attempted) = oneshot::channel();
        let (in_use, left) = oneshot::channel();
        let (queue, value) = (self.clone(), rank.value.clone());
        let task = tokio::spawn(async move {
            let Some(mut lease) = queue.choose_slot(&tickets, &value) else { return };
            tokio::select! {
                biased;
                _ = left => {}
                () = queue.keep_ticket(&mut lease, &value, attempting) => {}
            }
            // The ticket expires if this fails.
            let _ = lease.release().await;
        });
        Place { rank, attempted: Some(attempted), in_use, task }
    }

    /// Stores the ticket again even after it has expired, so that an outage does not cost the waiter its place. It returns if
    /// a node rejects the ticket, as under a full quota.
    async fn keep_ticket(&self, lease: &mut Lease, value: &Bytes, attempting: oneshot::Sender<()>) {
        let mut attempting = Some(attempting);
        loop {
            let result = lease.acquire(None).await;
            if matches!(result, Err(LockError::Held { .. }))
                && let Ok(tickets) = self.list().await
                && let Some(other) = self.choose_slot(&tickets, value)
            {
                *lease = other;
                continue;
            }
            if matches!(&result, Err(LockError::Request(error)) if is_rejection(error)) {
                return;
            }
            drop(attempting.take());
            sleep(self.ticket_ttl / if result.is_ok() { 4 } else { 16 }).await;
        }
    }

    fn choose_slot(&self, tickets: &[Ticket], value: &Bytes) -> Option<Lease> {
        let taken: BTreeSet<_> = tickets.iter().map(|ticket| &ticket.key).collect();
        let key = (0..tickets.len() * 2 + SPARE_SLOTS)
            .filter_map(|slot| Key::new([&self.prefix[..], slot.to_string().as_bytes()].concat()).ok())
            .filter(|key| !taken.contains(key))
            .choose(&mut rand::rng())?;
        Some(Lease::new(&self.requests.client, key, self.ticket_ttl, value.clone()))
    }
}

impl Ticket {
    fn parse(row: Row) -> Option<Self> {
        let Row::Item(listed) = row else { return None };
        let value = listed.value?;
        let digits = value.split(|byte| *byte == b' ').next().filter(|digits| digits.len() < value.len())?;
        let number = str::from_utf8(digits).ok()?.parse().ok()?;
        Some(Self { key: listed.key, rank: Rank { number, value }, etag: listed.etag })
    }
}

impl Place {
    /// Waits until the ticket is stored, or the first attempt has failed.
    pub async fn wait_until_attempted(&mut self) {
        if let Some(attempted) = &mut self.attempted {
            let _ = attempted.await;
        }
        self.attempted = None;
    }

    pub fn is_rejected(&self) -> bool {
        self.task.is_finished()
    }

    /// Deletes the ticket.
    pub async fn leave(self) {
        drop(self.in_use);
        let _ = self.task.await;
    }
}
