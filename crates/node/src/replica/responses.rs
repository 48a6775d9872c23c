//! Converts entries to the responses that clients receive.
//!
//! A *context token* is a signed string that records which writes a client has seen. A write with a context
//! token replaces all values that the token covers. The token of a response therefore covers only the values
//! that the response returns.

use gossip::clock::ExpiryClockReading;
use model::{ClientContext, Contents, Entry, Key, Part, SiblingSelection, Value};
use service::{BatchGetResponse, GetResponse, ServiceError, SiblingData, render};

use super::Replica;

/// Returns the unexpired siblings of an entry, latest first. The order is that of their dots (write IDs,
/// which start with a timestamp).
pub(crate) fn visible_sibling_data(key: &Key, entry: &Entry, replica: &Replica) -> Vec<SiblingData> {
    let time = replica.read_time(key, replica.now_for_expiry());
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
    /// Returns the context token for a key without an entry.
    pub(crate) fn empty_context_token(&self, key: &Key) -> String {
        self.issue_context_token(key, &ClientContext::default())
    }

    /// Builds the response to a read that resulted in `entry`.
    pub(crate) fn build_get_response(
        &self,
        key: &Key,
        entry: &Entry,
        selection: SiblingSelection,
        part: Option<&Part>,
        membership_hash: u64,
    ) -> Result<GetResponse, ServiceError> {
        let time = self.read_time(key, self.now_for_expiry());
        let coordinator = self.read_coordinator(time);
        let outcome = if let Some(part) = part
            && let Some(mut outcome) = coordinator.select_part(entry, part.name())
            && let Some(winner) = outcome.siblings.pop()
        {
            outcome.siblings.extend(narrow_to_part(winner, part)?);
            outcome
        } else {
            coordinator.select(entry, selection, membership_hash)
        };
        Ok(GetResponse {
            siblings: outcome.siblings.into_iter().map(|value| to_sibling_data(value, time)).collect(),
            sibling_count: outcome.sibling_count,
            context: outcome.client_context.map(|context| self.issue_context_token(key, &context)),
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
        let Some(entry) = entry else {
            let context = part.is_none().then(|| self.empty_context_token(key));
            return Ok(BatchGetResponse { context, ..BatchGetResponse::default() });
        };
        let response =
            self.build_get_response(key, entry, SiblingSelection::Winner, part, membership_hash)?;
        Ok(BatchGetResponse {
            winner: response.siblings.into_iter().next(),
            sibling_count: response.sibling_count,
            context: response.context,
        })
    }
}
