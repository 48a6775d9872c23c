//! Converts entries to the responses that clients receive.
//!
//! A *context token* is a signed string that records which writes a client has seen. A write with a context
//! token replaces all values that the token covers. A response therefore includes a token only if the client
//! has seen all of the values that it covers.

use gossip::clock::ExpiryClockReading;
use gossip::coordinator;
use gossip::policy::requests::should_issue_context_token;
use model::{Entry, Key, Sibling, SiblingSelection};
use service::{BatchGetResponse, DeleteResponse, GetResponse, PutResponse, ServiceError, SiblingData};

use crate::driver::replica::Replica;
use crate::driver::state::ActiveMember;

/// Returns the unexpired siblings of an entry, latest first. The order is that of their dots (write IDs,
/// which start with a timestamp).
pub(crate) fn visible_sibling_data(entry: &Entry, time: ExpiryClockReading) -> Vec<SiblingData> {
    coordinator::visible_siblings(entry, time.now_ms)
        .into_iter()
        .rev()
        .map(|sibling| to_sibling_data(sibling, time))
        .collect()
}

pub(crate) fn to_sibling_data(sibling: &Sibling, time: ExpiryClockReading) -> SiblingData {
    SiblingData {
        value: sibling.value().clone(),
        content_type: sibling.content_type().map(str::to_owned),
        etag: sibling.etag(),
        dot: sibling.dot(),
        expires_ms: time.to_wall_ms(sibling.expiry()),
    }
}

impl Replica {
    /// Builds the response to a read that resulted in `entry`.
    pub(crate) fn build_get_response(
        &self,
        key: &Key,
        entry: &Entry,
        selection: SiblingSelection,
        membership_hash: u64,
    ) -> GetResponse {
        let time = self.now_for_expiry();
        let outcome = self.read_coordinator(time).select(entry, selection);
        GetResponse {
            siblings: outcome.siblings.iter().map(|sibling| to_sibling_data(sibling, time)).collect(),
            sibling_count: outcome.sibling_count,
            context: outcome
                .issues_context_token
                .then(|| self.issue_context_token(key, entry, membership_hash)),
        }
    }

    /// Builds the response to a get in a batch, which returns only the latest sibling (the *winner*). `entry`
    /// is `None` if the key is absent.
    pub(crate) fn build_batch_get_response(
        &self,
        key: &Key,
        entry: Option<&Entry>,
        membership_hash: u64,
    ) -> BatchGetResponse {
        let Some(entry) = entry else { return BatchGetResponse::default() };
        let response = self.build_get_response(key, entry, SiblingSelection::Winner, membership_hash);
        BatchGetResponse {
            winner: response.siblings.into_iter().next(),
            sibling_count: response.sibling_count,
            context: response.context,
        }
    }
}

impl ActiveMember {
    /// Returns the hash of the current membership. Each context token includes it.
    pub(crate) fn membership_hash(&self) -> u64 {
        self.status.borrow().membership_version.short_hash()
    }

    /// Builds the response to a PUT that resulted in `entry`.
    pub(crate) fn build_put_response(&self, key: &Key, created: bool, entry: &Entry) -> PutResponse {
        let time = self.replica.now_for_expiry();
        // Find the sibling that this PUT wrote: the latest one with this node's current writer ID. That ID is
        // called `incarnation`, because each run of a node has a new one.
        let written_sibling = entry
            .siblings()
            .iter()
            .filter(|sibling| sibling.dot().writer == self.incarnation)
            .max_by_key(|sibling| sibling.dot());
        PutResponse {
            created,
            sibling_count: coordinator::visible_siblings(entry, time.now_ms).len(),
            etag: written_sibling.map(Sibling::etag).unwrap_or_default(),
            expires_ms: written_sibling.and_then(|sibling| time.to_wall_ms(sibling.expiry())),
            context: self.context_token_if_all_siblings_known(key, entry, 1),
        }
    }

    /// Builds the response to a DELETE that resulted in `entry`.
    pub(crate) fn build_delete_response(&self, key: &Key, entry: &Entry) -> DeleteResponse {
        let visible_count = coordinator::visible_siblings(entry, self.replica.now_for_expiry().now_ms).len();
        DeleteResponse {
            remaining_sibling_count: visible_count,
            context: self.context_token_if_all_siblings_known(key, entry, 0),
        }
    }

    /// Builds the error for a failed precondition, with the ETag of the value that a GET would return.
    ///
    /// The error includes a context token only if the key has no stored values. Otherwise the token would let
    /// the client replace values that it has not seen.
    pub(crate) fn condition_failed_error(&self, key: &Key, stored_entry: &Entry) -> ServiceError {
        let visible = coordinator::visible_siblings(stored_entry, self.replica.now_for_expiry().now_ms);
        ServiceError::ConditionFailed {
            etag: visible.last().map(|sibling| sibling.etag()),
            siblings: visible.len(),
            context: self.context_token_if_all_siblings_known(key, stored_entry, 0),
        }
    }

    /// Issues a context token after a write, but only if the client knows all siblings in `entry`.
    /// `known_sibling_count` is 1 after a PUT, for the client's own value, and 0 otherwise.
    fn context_token_if_all_siblings_known(
        &self,
        key: &Key,
        entry: &Entry,
        known_sibling_count: usize,
    ) -> Option<String> {
        should_issue_context_token(entry, known_sibling_count)
            .then(|| self.replica.issue_context_token(key, entry, self.membership_hash()))
    }
}
