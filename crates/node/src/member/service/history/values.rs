//! Reads a whole entry from the records of any member.

use std::io;
use std::time::Instant;

use api::history::{RecordedValues, ValuesQuery};
use base64::prelude::{BASE64_STANDARD, Engine};
use history::record::RECORD_BYTES_MAX;
use history::{ChangeId, Position};
use model::{Key, NodeId};
use serde::{Deserialize, Serialize};
use service::{HistoryFailure, ServiceError};

use super::list::render_values;
use super::step::FIRST_STEP_BYTES;
use super::{Answer, MemberService, TASK_TIMEOUT, Task, TaskResult, failure};
use crate::member::service::quorum::DEFAULT_TIMEOUT;
use crate::member::service::range_delete::parse_id;
use crate::member::service::steps::next_step_size;
use crate::member::state::ActiveMember;

const CHUNK_BYTES_MAX: usize = 512 << 10;

/// A record in a member's logs.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Location {
    pub is_page: bool,
    pub position: Position,
}

/// Selects bytes of an encoded entry, which can be larger than a frame.
#[derive(Serialize, Deserialize)]
pub(super) struct Chunk {
    location: Location,
    key: Vec<u8>,
    is_after: bool,
    offset: usize,
    length: usize,
}

pub(super) fn unreadable(error: impl std::fmt::Display) -> ServiceError {
    failure(HistoryFailure::MemberUnavailable, format!("A recorded value cannot be read: {error}."))
}

pub(super) async fn recorded_values(
    service: &MemberService,
    query: ValuesQuery,
) -> Result<RecordedValues, ServiceError> {
    let member = service.member_for_read()?;
    parse_id(&query.id, member.replica.cluster)?;
    let task_for = |_| Some(Task::FindEntry { id: query.id.clone(), key: query.key.as_bytes().to_vec() });
    let mut problem = None;
    for Answer { id, name, result } in
        service.ask_members::<Option<Location>>(&member, TASK_TIMEOUT, task_for).await?
    {
        match result {
            Ok(Some(location)) if location.is_page && query.after => return Ok(RecordedValues::default()),
            Ok(Some(location)) => {
                let entry = fetch_entry(service, &member, id, location, &query.key, query.after).await?;
                let values =
                    render_values(&entry, location.position.time_us, usize::MAX).map_err(unreadable)?;
                return Ok(RecordedValues { values });
            }
            Ok(None) => {}
            Err(error) => problem = Some(unreadable(format!("{name} {error}"))),
        }
    }
    let detail = format!(
        "The change {} did not affect this key, or its values have expired or were purged.",
        query.id
    );
    Err(problem.unwrap_or(failure(HistoryFailure::ExpiredId, detail)))
}

/// Returns an encoded entry from the logs of `owner`.
pub(super) async fn fetch_entry(
    service: &MemberService,
    member: &ActiveMember,
    owner: NodeId,
    location: Location,
    key: &Key,
    is_after: bool,
) -> Result<Vec<u8>, ServiceError> {
    let (mut entry, mut length) = (Vec::new(), FIRST_STEP_BYTES);
    while entry.len() <= RECORD_BYTES_MAX {
        let (offset, started_at) = (entry.len(), Instant::now());
        let task_for = |node| {
            (node == owner).then(|| {
                Task::ReadEntry(Chunk { location, key: key.as_bytes().to_vec(), is_after, offset, length })
            })
        };
        let answer = service.ask_members::<String>(member, TASK_TIMEOUT, task_for).await?.pop();
        let Answer { name, result, .. } = answer.ok_or_else(|| unreadable("its member was removed"))?;
        let text = result.map_err(|error| unreadable(format!("{name} {error}")))?;
        BASE64_STANDARD.decode_vec(text, &mut entry).map_err(unreadable)?;
        if entry.len() < offset + length {
            return Ok(entry);
        }
        length = next_step_size(length, started_at.elapsed(), DEFAULT_TIMEOUT)
            .clamp(FIRST_STEP_BYTES, CHUNK_BYTES_MAX);
    }
    Err(unreadable("it is larger than a record"))
}

pub(super) async fn find_locally(
    service: &MemberService,
    id: &str,
    key: Vec<u8>,
) -> TaskResult<Option<Location>> {
    let cluster = service.node_state.member().ok_or("it is starting")?.replica.cluster;
    let (id, name) =
        (ChangeId::parse(id, cluster).ok_or("the ID is invalid")?, service.node_state.name.clone());
    let search = service.node_state.changes.with_files(move |history| {
        for (is_page, log) in [(true, &history.deletes), (false, &history.writes)] {
            if let Some(position) = log.find_entry(&id, &name, &key)? {
                return Ok(Some(Location { is_page, position }));
            }
        }
        Ok(None)
    });
    Ok(search.await?)
}

/// Returns the chunk in base64. It is shorter than requested only at the end of the entry.
pub(super) async fn read_locally(service: &MemberService, chunk: Chunk) -> io::Result<String> {
    let read = service.node_state.changes.with_files(move |history| {
        let log = if chunk.location.is_page { &history.deletes } else { &history.writes };
        let entry = log.read_entry(chunk.location.position, &chunk.key, chunk.is_after)?;
        let rest = entry.get(chunk.offset..).unwrap_or_default();
        Ok(BASE64_STANDARD.encode(rest.get(..chunk.length.min(CHUNK_BYTES_MAX)).unwrap_or(rest)))
    });
    read.await
}
