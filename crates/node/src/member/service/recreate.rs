//! Brings back values that may be locks, for imports, undos and recoveries. See [`requests::locks`].

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use model::{Key, Preconditions, Sibling, Tags};
use service::{Author, PutRequest, ServiceError, WriteOptions};

use super::MemberService;

/// Concurrent writes share their rounds and their syncs.
const CONCURRENT_WRITES_MAX: usize = 256;

impl MemberService {
    /// Writes each value with the rest of its TTL, if a majority decides that its key is absent. Returns for each whether it was.
    pub(super) async fn create_if_absent(
        &self,
        values: Vec<(Key, Sibling)>,
        author: &Author,
    ) -> Vec<Result<bool, ServiceError>> {
        let count = values.len();
        let writes = values.into_iter().map(|(key, value)| self.create_one(key, value, author));
        let mut writes = stream::iter(writes).buffered(CONCURRENT_WRITES_MAX).boxed();
        let mut results = Vec::with_capacity(count);
        while let Some(result) = writes.next().await {
            // Without a majority, the timeouts of the remaining writes would add up.
            if matches!(result, Err(ServiceError::Undecided | ServiceError::OutcomeUnknown)) {
                results.resize(count, result);
                break;
            }
            results.push(result);
        }
        results
    }

    async fn create_one(&self, key: Key, value: Sibling, author: &Author) -> Result<bool, ServiceError> {
        let now_ms = self.member_for_read()?.replica.visibility().now_ms;
        let request = PutRequest {
            key,
            value: value.value().clone(),
            content_type: value.content_type().map(str::to_owned),
            context: None,
            add_as_sibling: false,
            ttl: Some(value.expiry().remaining(now_ms).unwrap_or_default().max(Duration::from_millis(1))),
            options: WriteOptions {
                author: author.clone(),
                w: model::HowMany::Quorum,
                conditions: Preconditions { if_match: None, if_none_match: Some(Tags::Any) },
                ..WriteOptions::default()
            },
        };
        match self.put(request).boxed().await {
            Ok(_) => Ok(true),
            Err(ServiceError::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
