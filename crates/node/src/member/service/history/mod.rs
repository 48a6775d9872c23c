//! Implements `HistoryService`. Each member has only the changes that it has coordinated, so the member that receives a
//! request gives a *task* to every member, including itself, and combines the answers.

mod later;
mod list;
mod restore;
mod step;
mod undo;
mod values;

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use api::KeyRange;
use api::history::{
    HistoryQuery, HistoryView, Purged, RecordedValues, RestoreRequest, Restored, UndoOffer, UndoRequest,
    Undone, ValuesQuery,
};
use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt, StreamExt, stream};
use model::{NodeId, prefix_to_percent};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, to_value};
use service::{Author, HistoryFailure, HistoryFuture, HistoryService, ServiceError};
use tokio::time::timeout;

use super::{MemberService, range_delete};
use crate::host::tasks;
use crate::member::history::exchange::{AskError, Question};
use crate::member::state::ActiveMember;

/// A client gives up after 30 s.
const TASK_TIMEOUT: Duration = Duration::from_secs(25);
const PERMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// This limit applies to the requests of clients, and again to the tasks from other members.
pub(super) const CONCURRENT_TASKS_MAX: usize = 4;

type TaskResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The JSON of a task and of its answer is a wire format. A later version may add only tasks and optional fields.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Task {
    List { query: HistoryQuery, since_us: Option<u64> },
    Undo { request: UndoRequest, author: Author, start: undo::Progress },
    Purge { prefix: Vec<u8> },
    FindDeletes { fingerprints: BTreeSet<u64> },
    FindUndoTombstones { fingerprints: BTreeSet<u64> },
    FindRemovals(later::RemovalQuestion),
    FindFirstChanges(restore::Selection),
    FindEntry { id: String, key: Vec<u8> },
    ReadEntry(values::Chunk),
}

struct Answer<T> {
    id: NodeId,
    name: String,
    result: Result<T, AskError>,
}

fn failure(kind: HistoryFailure, detail: String) -> ServiceError {
    ServiceError::History { kind, detail }
}

/// Returns the names of the members that were removed at or after a time. Their history has gone with them.
fn removed_since(member: &ActiveMember, time_us: u64) -> Vec<String> {
    let status = member.status.borrow();
    let removed = status.removed.iter().filter(|removed| removed.removed_at.millis() >= time_us / 1_000);
    removed.map(|removed| removed.name.clone()).collect()
}

/// Returns the fields `by` and `from` of an audit line.
pub(super) fn audit_fields(author: &Author) -> (&str, String) {
    (
        author.name.as_deref().unwrap_or("anybody"),
        author.address.map(|address| address.to_string()).unwrap_or_default(),
    )
}

impl MemberService {
    /// Runs the tasks of the other members until the node shuts down.
    pub(super) fn spawn_history_responder(&self) {
        let (service, mut questions) = (self.clone(), self.node_state.changes.exchange.subscribe());
        let respond = move |question: Question| {
            let service = service.clone();
            async move {
                let answer = timeout(TASK_TIMEOUT, service.answer(&question.json)).await;
                if let Some((answer, member)) = answer.ok().zip(service.node_state.member()) {
                    question.answer(&member.transport, &answer);
                }
            }
        };
        let responder = stream::poll_fn(move |context| questions.poll_recv(context))
            .for_each_concurrent(CONCURRENT_TASKS_MAX, respond);
        tasks::spawn(self.draining.clone().run_until_cancelled_owned(responder));
    }

    /// The future is boxed because a task can ask the members in turn.
    fn answer<'a>(&'a self, task: &'a [u8]) -> BoxFuture<'a, Vec<u8>> {
        let encode = |result: TaskResult<Value>| {
            serde_json::to_vec(&result.map_err(|error| error.to_string())).unwrap_or_default()
        };
        self.run_task(task).map(encode).boxed()
    }

    async fn run_task(&self, task: &[u8]) -> TaskResult<Value> {
        Ok(match serde_json::from_slice(task)? {
            Task::List { query, since_us } => to_value(list::list_locally(self, query, since_us).await?)?,
            Task::Undo { request, author, start } => {
                to_value(undo::undo_locally(self, &request, author, start).await?)?
            }
            Task::Purge { prefix } => self.node_state.changes.purge(prefix).await?.into(),
            Task::FindDeletes { fingerprints } => {
                let search = self
                    .node_state
                    .changes
                    .with_files(move |history| history.deletes.find_deletes(&fingerprints));
                to_value(search.await?)?
            }
            Task::FindUndoTombstones { fingerprints } => {
                let changes = &self.node_state.changes;
                let search =
                    changes.with_files(move |history| history.writes.find_undo_tombstones(&fingerprints));
                to_value(search.await?)?
            }
            Task::FindRemovals(question) => to_value(later::find_locally(self, question).await?)?,
            Task::FindFirstChanges(selection) => to_value(restore::find_locally(self, selection).await?)?,
            Task::FindEntry { id, key } => to_value(values::find_locally(self, &id, key).await?)?,
            Task::ReadEntry(chunk) => to_value(values::read_locally(self, chunk).await?)?,
        })
    }

    /// Returns the answers of the members for which there is a task.
    async fn ask_members<T: DeserializeOwned>(
        &self,
        member: &ActiveMember,
        time_limit: Duration,
        task_for: impl Fn(NodeId) -> Option<Task>,
    ) -> Result<Vec<Answer<T>>, ServiceError> {
        let _permit = timeout(PERMIT_TIMEOUT, self.history_permits.acquire())
            .await
            .map_err(|_| ServiceError::Overloaded)?;
        Ok(self.ask_within_task(member, time_limit, task_for).await)
    }

    /// Like `ask_members`, but takes no permit. Tasks are limited already, and their requests may hold all permits.
    async fn ask_within_task<T: DeserializeOwned>(
        &self,
        member: &ActiveMember,
        time_limit: Duration,
        task_for: impl Fn(NodeId) -> Option<Task>,
    ) -> Vec<Answer<T>> {
        let tasks: Vec<_> = (member.status.borrow().members.iter())
            .filter_map(|other| {
                Some((other.id, other.name.clone(), serde_json::to_vec(&task_for(other.id)?).ok()?))
            })
            .collect();
        let ask = |(id, name, task): (NodeId, String, Vec<u8>)| async move {
            let exchange = async {
                let json = match id == self.node_state.node {
                    true => self.answer(&task).await.into(),
                    false => {
                        self.node_state
                            .changes
                            .exchange
                            .ask(&member.transport, &member.status, id, &task)
                            .await?
                    }
                };
                serde_json::from_slice(&json)
                    .unwrap_or_else(|error| Err(error.to_string()))
                    .map_err(AskError::Failed)
            };
            Answer {
                id,
                name,
                result: timeout(time_limit, exchange).await.unwrap_or(Err(AskError::Unreachable)),
            }
        };
        let mut answers = join_all(tasks.into_iter().map(ask)).await;
        answers.sort_by(|a, b| a.name.cmp(&b.name));
        answers
    }

    async fn purge_everywhere(&self, prefix: Vec<u8>, author: Author) -> Result<Purged, ServiceError> {
        let (member, (by, from)) = (self.member_for_read()?, audit_fields(&author));
        tracing::info!(target: "audit", by, from, prefix = prefix_to_percent(&prefix), "a purge of the history began");
        let (mut purged, mut problems) = (0_u64, String::new());
        for Answer { name, result, .. } in
            self.ask_members(&member, TASK_TIMEOUT, |_| Some(Task::Purge { prefix: prefix.clone() })).await?
        {
            match result {
                Ok(count) => purged = purged.saturating_add(count),
                Err(error) => problems += &format!("{name} {error}. "),
            }
        }
        if problems.is_empty() {
            return Ok(Purged { purged });
        }
        let detail = format!(
            "{problems}Old values may remain there, so repeat the purge later. The other members have removed {purged}."
        );
        Err(failure(HistoryFailure::MemberUnavailable, detail))
    }
}

impl HistoryService for MemberService {
    fn list_changes(&self, query: HistoryQuery, timeout: Duration) -> HistoryFuture<'_, HistoryView> {
        list::list(self, query, timeout).boxed()
    }

    fn undo(&self, request: UndoRequest, author: Author) -> HistoryFuture<'_, Undone> {
        undo::undo(self, request, author).boxed()
    }

    fn restore(&self, request: RestoreRequest, author: Author) -> HistoryFuture<'_, Restored> {
        restore::restore(self, request, author).boxed()
    }

    fn recorded_values(&self, query: ValuesQuery) -> HistoryFuture<'_, RecordedValues> {
        values::recorded_values(self, query).boxed()
    }

    fn purge(&self, prefix: Vec<u8>, author: Author) -> HistoryFuture<'_, Purged> {
        self.purge_everywhere(prefix, author).boxed()
    }

    fn estimate_undo(&self, range: KeyRange, key_count: u64) -> HistoryFuture<'_, UndoOffer> {
        range_delete::estimate_undo(self, range, key_count).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_round_trip<T: Serialize + DeserializeOwned>(json: &str) {
        assert_eq!(serde_json::to_string(&serde_json::from_str::<T>(json).unwrap()).unwrap(), json);
    }

    #[test]
    fn tasks_and_answers_are_frozen() {
        for task in [
            r#"{"list":{"query":{"prefix":[97],"is_key":true,"range_deletes":false,"since":null,"start":9,"limit":1},"since_us":5}}"#,
            r#"{"undo":{"request":{"id":"i","dry_run":true,"force":false},"author":{"name":"ci","address":"10.0.0.7:1"},"start":{"after_us":5,"keys_left":2}}}"#,
            r#"{"purge":{"prefix":[97]}}"#,
            r#"{"find_deletes":{"fingerprints":[7]}}"#,
            r#"{"find_undo_tombstones":{"fingerprints":[7]}}"#,
            r#"{"find_removals":{"query":{"change_us":5,"prefix":[97],"fingerprints":[7]},"age_us":2}}"#,
            r#"{"find_removals":{"query":{"change_us":5,"prefix":[],"fingerprints":[]},"age_us":2,"task_id":9}}"#,
            r#"{"find_first_changes":{"prefix":[97],"is_key":false,"since_us":5,"start":[]}}"#,
            r#"{"find_entry":{"id":"i","key":[97]}}"#,
            r#"{"read_entry":{"location":{"is_page":true,"position":{"segment":1,"offset":8,"time_us":5}},"key":[97],"is_after":false,"offset":0,"length":9}}"#,
        ] {
            assert_round_trip::<Task>(task);
        }
        assert_round_trip::<history::search::KeyDelete>(r#"{"seen":[],"last_dot":{"hlc":5,"writer":7}}"#);
        assert_round_trip::<list::MemberPage>(
            r#"{"changes":[],"next":5,"member":{"name":"","state":"recording","prefixes":[],"gaps":[]},"problems":[]}"#,
        );
        assert_round_trip::<undo::MemberUndone>(concat!(
            r#"{"is_found":true,"undone":{"restored":1,"unchanged":2,"newer":3,"#,
            r#""restored_keys":[],"newer_keys":[],"problems":[],"next":null},"next":{"after_us":5,"keys_left":2}}"#
        ));
    }
}
