//! What a read or a write came to, as its client is told.

use gossip::clock::ExpiryTime;
use gossip::coordinator;
use gossip::core::{Event, Time};
use http_api::{Deleted, ServiceError, Version, Written};
use model::{Entry, Key, Seen, Sibling, context_token};
use storage::StoreError;

use super::member::ActiveMember;
use super::service::failed;

/// What clients are shown of an entry now, the sibling of the greatest dot first.
pub(super) fn versions(entry: &Entry, time: ExpiryTime) -> Vec<Version> {
    coordinator::shown(entry, time.now_ms).into_iter().rev().map(|one| version(one, time)).collect()
}

pub(super) fn version(sibling: &Sibling, time: ExpiryTime) -> Version {
    Version {
        value: sibling.value().clone(),
        content_type: sibling.content_type().map(str::to_owned),
        etag: sibling.tag(),
        dot: sibling.dot(),
        expires_ms: time.shown(sibling.expiry()),
    }
}

impl ActiveMember {
    /// By what values expire here now.
    pub(super) fn expiry_time(&self) -> ExpiryTime {
        self.clock.expiry(self.store.marks().horizon, self.line.now(), self.limits.rules)
    }

    /// A failed write stops the store; the protocol must know.
    pub(super) fn write_failed(&self, error: &StoreError) -> ServiceError {
        if let Some(reason) = self.store.failure() {
            let _ = self.events.try_send(Event::StoreStopped { reason });
        }
        failed(error)
    }

    /// What a PUT came to that left this entry.
    pub(super) fn written(&self, key: &Key, created: bool, entry: &Entry) -> Written {
        let time = self.expiry_time();
        let own =
            entry.siblings().iter().filter(|s| s.dot().writer == self.incarnation).max_by_key(|s| s.dot());
        Written {
            created,
            siblings: coordinator::shown(entry, time.now_ms).len(),
            etag: own.map(Sibling::tag).unwrap_or_default(),
            expires_ms: own.and_then(|own| time.shown(own.expiry())),
            context: self.mint_for_writer(key, entry, 1),
        }
    }

    /// What a DELETE came to that left this entry.
    pub(super) fn deleted(&self, key: &Key, entry: &Entry) -> Deleted {
        let siblings = coordinator::shown(entry, self.expiry_time().now_ms).len();
        Deleted { siblings, context: self.mint_for_writer(key, entry, 0) }
    }

    pub(super) fn open_token(&self, key: &Key, text: &str) -> Result<Seen, ServiceError> {
        context_token::open(&self.token_key, &self.cluster, key, text)
            .map_err(|error| ServiceError::BadContext { reason: error.to_string() })
    }

    pub(super) fn mint(&self, key: &Key, entry: &Entry) -> String {
        let membership = self.status.borrow().membership.short();
        context_token::mint(&self.token_key, &self.cluster, key, &Seen::of(entry, membership))
    }

    /// The client is told of the value that a GET would show. A token only comes where there is none, for it has seen nothing.
    pub(super) fn condition_failed(&self, key: &Key, held: &Entry) -> ServiceError {
        let shown = coordinator::shown(held, self.expiry_time().now_ms);
        ServiceError::ConditionFailed {
            etag: shown.last().map(|sibling| sibling.tag()),
            siblings: shown.len(),
            context: self.mint_for_writer(key, held, 0),
        }
    }

    /// A token for a client that has just written, if it knows every sibling there is: its own alone, or none.
    fn mint_for_writer(&self, key: &Key, entry: &Entry, own: usize) -> Option<String> {
        (entry.siblings().len() == own && !entry.is_blank()).then(|| self.mint(key, entry))
    }
}
