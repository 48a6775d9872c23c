//! The history of keys, and undoing changes. These calls need an admin token and a member.

use api::history::{
    HistoryQuery, HistoryView, Purged, RecordedValues, RestoreRequest, Restored, UndoRequest, Undone,
    ValuesQuery,
};
use hyper::Method;
use serde_json::json;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::send::PreparedRequest;

impl Client {
    /// Returns one page of the changes that all members have recorded. A member that does not respond is no error, so
    /// check [`HistoryView::complete`].
    pub async fn history(&self, query: &HistoryQuery) -> Result<HistoryView, Error> {
        let parameters = [
            Some(format!("{}={}", if query.is_key { "key" } else { "prefix" }, url_encode(&query.prefix))),
            query.range_deletes.then(|| "range_deletes=true".to_owned()),
            query.since.map(|since| format!("since={}ms", since.as_millis())),
            query.start.map(|start| format!("start={start}")),
            query.limit.map(|limit| format!("limit={limit}")),
        ];
        let target =
            format!("/v1/history?{}", parameters.into_iter().flatten().collect::<Vec<_>>().join("&"));
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }

    /// Undoes a write or a range delete, with as many requests as that takes. Keys that were changed later stay as they
    /// are. Check [`Undone::problems`] for keys that could not be restored.
    ///
    /// # Errors
    /// Returns the problem `no-such-change`, `change-expired` or `history-unavailable`. After an error some keys may
    /// already be restored, and it is safe to call this again.
    pub async fn undo(&self, request: &UndoRequest) -> Result<Undone, Error> {
        let (mut request, mut total) = (request.clone(), Undone::default());
        loop {
            total.add(self.post_json("/v1/undo", &json!(request)).await?);
            // A faulty server must not cause an infinite loop.
            if total.next.is_none() || total.next == request.start {
                return Ok(total);
            }
            request.start.clone_from(&total.next);
        }
    }

    /// Returns recorded keys to their state at an earlier time, with as many requests as that takes. Unlike an undo, this
    /// replaces later changes. Check [`Restored::problems`].
    ///
    /// # Errors
    /// Returns the problem `history-incomplete` if changes may be missing, unless the request is forced. After an error
    /// some keys may already be restored, and it is safe to call this again.
    pub async fn restore_keys(&self, request: &RestoreRequest) -> Result<Restored, Error> {
        let (mut start, mut total) = (request.start.clone(), Restored::default());
        loop {
            let fields = [
                (
                    if request.is_key { "key" } else { "prefix" },
                    json!(model::prefix_to_percent(&request.prefix)),
                ),
                ("to", json!(request.to)),
                ("dry_run", json!(request.dry_run)),
                ("force", json!(request.force)),
                ("overwrite_possible_locks", json!(request.overwrite_possible_locks.then_some(true))),
                ("start", json!(start)),
            ];
            let body: serde_json::Value = fields.into_iter().filter(|(_, value)| !value.is_null()).collect();
            total.add(self.post_json("/v1/history/restore", &body).await?);
            if total.next.is_none() || total.next == start {
                return Ok(total);
            }
            start.clone_from(&total.next);
        }
    }

    /// Returns the whole values that a key had before or after a change.
    ///
    /// # Errors
    /// Returns the problem `no-such-change`, `change-expired` or `history-unavailable`.
    pub async fn recorded_values(&self, query: &ValuesQuery) -> Result<RecordedValues, Error> {
        let (id, key) = (url_encode(query.id.as_bytes()), url_encode(query.key.as_bytes()));
        let target = format!("/v1/history/values?id={id}&key={key}&after={}", query.after);
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }

    /// Removes the recorded and saved values of the keys with a prefix from every member. An empty prefix selects all keys.
    ///
    /// # Errors
    /// Returns the problem `history-unavailable` if a member has not confirmed the purge. The others have then purged.
    pub async fn purge_history(&self, prefix: &[u8]) -> Result<Purged, Error> {
        self.post_json("/v1/history/purge", &json!({ "prefix": model::prefix_to_percent(prefix) })).await
    }
}
