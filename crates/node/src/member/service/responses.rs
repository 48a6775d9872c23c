//! Builds the responses to writes.

use model::{Entry, Key, Kind, Sibling};
use requests::should_issue_context_token;
use service::{DeleteResponse, PutResponse, ServiceError};

use crate::member::state::ActiveMember;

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
            .filter(|sibling| sibling.dot().writer == self.incarnation && sibling.kind() == Kind::Plain)
            .max_by_key(|sibling| sibling.dot());
        PutResponse {
            created,
            sibling_count: self.replica.visibility_at(time).count(entry),
            etag: written_sibling.map(Sibling::etag).unwrap_or_default(),
            dot: written_sibling.map(Sibling::dot),
            expires_ms: written_sibling.and_then(|sibling| time.to_wall_ms(sibling.expiry())),
            context: self.context_token_if_all_siblings_known(key, entry, 1),
        }
    }

    /// Builds the response to a DELETE that resulted in `entry`.
    pub(crate) fn build_delete_response(&self, key: &Key, entry: &Entry) -> DeleteResponse {
        let visible_count = self.replica.visibility().count(entry);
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
        let visible = self.replica.visibility().values(stored_entry);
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
