//! Lists recorded changes.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use api::Content;
use api::history::{
    HistoryGap, HistoryQuery, HistoryView, MemberHistory, PAGE_MAX, RecordedChange, RecordedValue,
};
use bytes::Bytes;
use history::record::{Body, Cause};
use history::search::{Filter, Match};
use history::{ChangeId, Gap, GapCause, Log};
use model::{ClusterId, TtlAdoption, compact, prefix_to_percent};
use requests::coordinator::Visibility;
use serde::{Deserialize, Serialize};
use service::{ServiceError, render, rfc3339};

use super::{Answer, MemberService, Task, TaskResult, removed_since};
use crate::member::history::exchange::AskError;
use crate::member::history::{ChangeHistory, wall_us};

const PAGE_DEFAULT: usize = 100;
/// The limit on a member's answer, unless it has only one change. The answer must cross a link of 64 kbit/s in time.
const ANSWER_BYTES: usize = 64 << 10;
/// The bytes that are shown of a key's values on each side of a change.
const SHOWN_BYTES_MAX: usize = 32 << 10;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct MemberPage {
    /// The changes with the times in their IDs, newest first.
    changes: Vec<(u64, RecordedChange)>,
    /// The member has further changes from before this time.
    next: Option<u64>,
    member: MemberHistory,
    /// Sentences that lack the member's name as their subject.
    problems: Vec<String>,
}

fn page_size(query: &HistoryQuery) -> usize {
    query.limit.unwrap_or(PAGE_DEFAULT).clamp(1, PAGE_MAX)
}

fn time_before(age: Duration) -> u64 {
    wall_us().saturating_sub(age.as_micros().try_into().unwrap_or(u64::MAX))
}

fn format_time(time_us: u64) -> String {
    rfc3339(time_us / 1_000).unwrap_or_default()
}

/// Returns the log whose gaps make the answer to `query` incomplete.
fn main_log<'a>(history: &'a ChangeHistory, query: &HistoryQuery) -> &'a Log {
    if query.range_deletes { &history.deletes } else { &history.writes }
}

pub(super) async fn list(
    service: &MemberService,
    query: HistoryQuery,
    timeout: Duration,
) -> Result<HistoryView, ServiceError> {
    let (member, since_us) = (service.member_for_read()?, query.since.map(time_before));
    let answers = service
        .ask_members(&member, timeout, |_| Some(Task::List { query: query.clone(), since_us }))
        .await?;
    let absent = |state: &str, problem: String| MemberPage {
        member: MemberHistory { state: state.into(), ..MemberHistory::default() },
        problems: vec![problem],
        ..MemberPage::default()
    };
    let pages = answers.into_iter().map(|Answer { name, result, .. }| {
        let state = match result {
            Err(AskError::Unreachable) => "unreachable",
            _ => "failed",
        };
        (name, result.unwrap_or_else(|error| absent(state, error.to_string())))
    });
    let retention = main_log(&service.node_state.changes, &query).config.retention;
    let removed = removed_since(&member, since_us.unwrap_or(time_before(retention))).into_iter();
    let removed =
        removed.map(|name| (name, absent("removed", "was removed from the cluster with its history".into())));
    Ok(combine(pages.chain(removed), page_size(&query)))
}

fn combine(pages: impl Iterator<Item = (String, MemberPage)>, limit: usize) -> HistoryView {
    let (mut view, mut changes) = (HistoryView::default(), BTreeMap::<_, RecordedChange>::new());
    for (name, page) in pages {
        view.problems.extend(page.problems.iter().map(|problem| format!("{name} {problem}.")));
        view.members.push(MemberHistory { name, ..page.member });
        view.next = view.next.max(page.next);
        for (time_us, mut change) in page.changes {
            // A load balancer can spread the requests of a range delete over several members.
            let position = (time_us, change.id.clone());
            if let Some(other) = changes.get(&position) {
                change.keys = change.keys.saturating_add(other.keys);
                change.unsaved = change.unsaved.saturating_add(other.unsaved);
            }
            changes.insert(position, change);
        }
    }
    if changes.len() > limit {
        view.next = view.next.max(changes.keys().nth_back(limit - 1).map(|(time_us, _)| *time_us));
    }
    view.changes = changes.split_off(&(view.next.unwrap_or(0), String::new())).into_values().rev().collect();
    view.complete = view.problems.is_empty() && view.next.is_none();
    view
}

pub(super) async fn list_locally(
    service: &MemberService,
    query: HistoryQuery,
    since_us: Option<u64>,
) -> TaskResult<MemberPage> {
    let cluster = service.node_state.member().ok_or("it is starting")?.replica.cluster;
    let name = service.node_state.name.clone();
    // If this member's clock is behind, its recent changes precede the time that the asking member has computed.
    let since_us = since_us.min(query.since.map(time_before));
    Ok(service
        .node_state
        .changes
        .with_files(move |history| read_page(history, &query, since_us, &name, cluster))
        .await?)
}

fn read_page(
    history: &ChangeHistory,
    query: &HistoryQuery,
    since_us: Option<u64>,
    name: &str,
    cluster: ClusterId,
) -> io::Result<MemberPage> {
    let (times_us, limit) = (since_us.unwrap_or(0)..query.start.unwrap_or(u64::MAX), page_size(query));
    let filter = Filter { prefix: query.prefix.clone(), is_key: query.is_key, times_us, limit: limit + 1 };
    let (mut matches, mut gaps) = (BTreeMap::new(), Vec::new());
    for log in [&history.deletes].into_iter().chain((!query.range_deletes).then_some(&history.writes)) {
        let found = log.find_changes(&filter)?;
        matches.extend(found.changes.into_iter().map(|(time_us, found)| (time_us, (log, found))));
        gaps = found.gaps;
    }
    let (mut page, mut bytes) = (MemberPage::default(), 0);
    for (time_us, (log, found)) in matches.into_iter().rev() {
        let change = read_change(log, found, ChangeId { member: name.to_owned(), time_us }, cluster)?;
        bytes += serde_json::to_vec(&change)?.len();
        if page.changes.len() == limit || (bytes > ANSWER_BYTES && !page.changes.is_empty()) {
            page.next = page.changes.last().map(|(time_us, _)| *time_us);
            break;
        }
        page.changes.push((time_us, change));
    }
    describe_coverage(&mut page, history, query, &filter, since_us, gaps);
    Ok(page)
}

/// Returns the reasons why this member may lack writes that `filter` selects.
pub(super) fn find_problems(history: &ChangeHistory, filter: &Filter, gaps: Vec<Gap>) -> Vec<String> {
    let mut page = MemberPage::default();
    let query = HistoryQuery { is_key: filter.is_key, ..HistoryQuery::default() };
    describe_coverage(&mut page, history, &query, filter, Some(filter.times_us.start), gaps);
    page.problems
}

fn describe_coverage(
    page: &mut MemberPage,
    history: &ChangeHistory,
    query: &HistoryQuery,
    filter: &Filter,
    since_us: Option<u64>,
    mut gaps: Vec<Gap>,
) {
    let config = &main_log(history, query).config;
    let missing_setting = match query.range_deletes {
        true => (config.bytes_max == 0).then_some("saves no range deletes (--undo-bytes-max)"),
        false if filter.is_covered_by(&config.prefixes) => None,
        false if query.is_key => Some("does not record this key (--history-prefix)"),
        false => Some("does not record all of these keys (--history-prefix)"),
    };
    page.member.state = missing_setting.map_or("recording", |_| MemberHistory::NOT_RECORDING).into();
    page.member.prefixes = history.prefixes.iter().map(|prefix| prefix_to_percent(prefix)).collect();
    page.problems.extend(missing_setting.map(str::to_owned));
    // Without `since`, a query asks for the retention time.
    let start_us = since_us.unwrap_or(time_before(config.retention));
    gaps.retain(|gap| {
        missing_setting.is_none() && (gap.cause != GapCause::NotRetained || gap.until_us >= start_us)
    });
    for (gap, problem) in gaps.into_iter().map(describe_gap) {
        page.member.gaps.push(gap);
        page.problems.push(problem);
    }
}

fn describe_gap(gap: Gap) -> (HistoryGap, String) {
    let (cause, reason) = match gap.cause {
        GapCause::NotRetained => ("not-retained", "it has no older records"),
        GapCause::Interrupted => {
            ("interrupted", "it crashed, was restored from a copy, or ran without recording")
        }
        GapCause::Dropped => ("dropped", "its disk was full, failing or too slow"),
        GapCause::Damaged => ("damaged", "a file is damaged"),
        GapCause::Purged => ("purged", "they were purged"),
        GapCause::OtherPrefixes => ("other-prefixes", "it recorded other prefixes"),
    };
    let (from, until) = ((gap.from_us > 0).then(|| format_time(gap.from_us)), format_time(gap.until_us));
    let start = from.as_ref().map(|from| format!(" from {from}")).unwrap_or_default();
    let problem = format!("may lack changes{start} until {until}: {reason}");
    (HistoryGap { from, until, cause: cause.into() }, problem)
}

fn read_change(log: &Log, found: Match, mut id: ChangeId, cluster: ClusterId) -> io::Result<RecordedChange> {
    let (mut buffer, mut old, mut new) = (Vec::new(), Vec::new(), Vec::new());
    let (client, key, action) = match log.read(found.position, &mut buffer)? {
        Body::Write(write) => {
            let render = |entry| render_values(entry, id.time_us, SHOWN_BYTES_MAX);
            (old, new) = (render(write.before)?, render(write.after)?);
            let action = match write.cause {
                Cause::Request if new.is_empty() => "delete",
                Cause::Request => "write",
                Cause::Import => "import",
                Cause::Undo => "undo",
            };
            (write.client, write.key, action)
        }
        Body::Page(page) => {
            id.member = page.member.to_owned();
            (page.client, page.prefix, RecordedChange::RANGE_DELETE)
        }
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    Ok(RecordedChange {
        id: id.to_text(cluster),
        time: format_time(id.time_us),
        member: id.member,
        by: client.name.map(str::to_owned),
        from: client.address.map(|address| address.to_string()),
        action: action.into(),
        key: prefix_to_percent(key),
        keys: found.keys,
        unsaved: found.unsaved_keys,
        old,
        new,
    })
}

/// Returns the values that an encoded entry had at a time.
pub(super) fn render_values(
    entry: &[u8],
    time_us: u64,
    shown_bytes_max: usize,
) -> io::Result<Vec<RecordedValue>> {
    let visibility = Visibility { now_ms: time_us / 1_000, adoption: TtlAdoption::default() };
    let values = visibility.values(&compact::decode(entry).map_err(io::Error::other)?);
    let bytes_max = shown_bytes_max / values.len().max(1);
    let render_value = |value: model::Value| {
        let (bytes, content_type) = render(value.contents);
        let shown = bytes.get(..bytes_max).unwrap_or(&bytes);
        // The cut may split a character, which the first chunk omits.
        let text = str::from_utf8(&bytes)
            .ok()
            .map(|_| shown.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned());
        RecordedValue {
            content: Content { value: text.is_none().then(|| Bytes::copy_from_slice(shown)), text },
            size: bytes.len() as u64,
            truncated: shown.len() < bytes.len(),
            content_type,
            expires: value.ttl.expiry.time().and_then(|time| rfc3339(time.millis())),
        }
    };
    Ok(values.into_iter().rev().map(render_value).collect())
}
