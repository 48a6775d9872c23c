//! Converts entries to the responses that clients receive.
//!
//! A *context token* is a signed string that records which writes a client has seen. A write with a context
//! token replaces all values that the token covers. A response therefore includes a token only if the client
//! has seen all of the values that it covers.

use gossip::clock::ExpiryClockReading;
use model::{Contents, Entry, Key, Kind, Part, Sibling, SiblingSelection, Value};
use requests::should_issue_context_token;
use service::{
    BatchGetResponse, DeleteResponse, GetResponse, PutResponse, ServiceError, SiblingData, render,
};

use crate::driver::replica::Replica;
use crate::driver::state::ActiveMember;

/// Returns the unexpired siblings of an entry, latest first. The order is that of their dots (write IDs,
/// which start with a timestamp).
pub(crate) fn visible_sibling_data(entry: &Entry, replica: &Replica) -> Vec<SiblingData> {
    let time = replica.now_for_expiry();
    replica
        .visibility_at(time)
        .values(entry)
        .into_iter()
        .rev()
        .map(|value| to_sibling_data(value, time))
        .collect()
}

pub(crate) fn to_sibling_data(value: Value, time: ExpiryClockReading) -> SiblingData {
    let (etag, dot, expires_ms) = (value.etag(), value.dot, time.to_wall_ms(value.ttl.expiry));
    let (value, content_type) = render(value.contents);
    SiblingData { value, content_type, etag, dot, expires_ms }
}

/// Replaces the contents of a hash or set with those of one part. The metadata still describes the whole value.
fn narrow_to_part(value: Value, part: &Part) -> Result<Option<Value>, ServiceError> {
    let found = value.contents.value_type();
    if found != part.value_type() {
        return Err(ServiceError::WrongType { found });
    }
    Ok(value
        .contents
        .part(part.name())
        .cloned()
        .map(|bytes| Value { contents: Contents::plain(bytes), ..value }))
}

impl Replica {
    /// Builds the response to a read that resulted in `entry`.
    pub(crate) fn build_get_response(
        &self,
        key: &Key,
        entry: &Entry,
        selection: SiblingSelection,
        part: Option<&Part>,
        membership_hash: u64,
    ) -> Result<GetResponse, ServiceError> {
        let time = self.now_for_expiry();
        let mut outcome = self.read_coordinator(time).select(entry, selection);
        if let Some((part, winner)) = part.and_then(|part| Some((part, outcome.siblings.drain(..).next()?))) {
            outcome.siblings.extend(narrow_to_part(winner, part)?);
            outcome.issues_context_token = false;
        }
        Ok(GetResponse {
            siblings: outcome.siblings.into_iter().map(|value| to_sibling_data(value, time)).collect(),
            sibling_count: outcome.sibling_count,
            context: outcome
                .issues_context_token
                .then(|| self.issue_context_token(key, entry, membership_hash)),
            memory: None,
        })
    }

    /// Builds the response to a get in a batch, which returns only the latest sibling (the *winner*). `entry`
    /// is `None` if the key is absent.
    pub(crate) fn build_batch_get_response(
        &self,
        key: &Key,
        entry: Option<&Entry>,
        part: Option<&Part>,
        membership_hash: u64,
    ) -> Result<BatchGetResponse, ServiceError> {
        let Some(entry) = entry else { return Ok(BatchGetResponse::default()) };
        let response =
            self.build_get_response(key, entry, SiblingSelection::Winner, part, membership_hash)?;
        Ok(BatchGetResponse {
            winner: response.siblings.into_iter().next(),
            sibling_count: response.sibling_count,
            context: response.context,
        })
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
