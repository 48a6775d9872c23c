//! The history on the page of a key. `script.js` submits a form with `data-undo` through the HTTP API.

use std::time::Duration;

use api::history::{HistoryQuery, HistoryView, MemberHistory, RecordedChange, RecordedValue};
use maud::{Html, html};
use model::Key;
use service::{Access, Service, ServiceHandle};
use similar::{ChangeTag, TextDiff};

use super::format::{format_bytes, pluralize};
use super::keys::hex_dump;
use crate::problem::Problem;

const CHANGES_PER_PAGE: usize = 10;
/// The rest of the page waits for the history, so a slow member is named instead of awaited.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time, a diff is completed with coarser changes.
const DIFF_TIMEOUT: Duration = Duration::from_millis(20);

/// Renders nothing unless the client is an admin.
pub(super) async fn section<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    key: &Key,
    start: Option<u64>,
) -> Html {
    let Ok(admin) = service.admin(access) else { return html! {} };
    let query = HistoryQuery { start, limit: Some(CHANGES_PER_PAGE), ..HistoryQuery::key(key) };
    let result = admin.list_changes(query, MEMBER_TIMEOUT).await;
    html! {
        section #history {
            h2 { "History" }
            @match result {
                Ok(view) => (render_view(&view, key, start.is_none())),
                Err(error) => p.quiet { (Problem::from(error).detail) },
            }
        }
    }
}

fn render_view(view: &HistoryView, key: &Key, is_first_page: bool) -> Html {
    let last_write =
        view.changes.iter().position(|change| is_first_page && change.action != RecordedChange::RANGE_DELETE);
    html! {
        @if view.members.iter().all(|member| member.state == MemberHistory::NOT_RECORDING) {
            p.quiet { "Writes to this key are not recorded. To record them, start the members with " code { "--history-prefix" } "." }
        } @else if !view.problems.is_empty() {
            p.note.differs { "This history is incomplete. " (view.problems.join(" ")) }
        } @else if view.changes.is_empty() {
            p.quiet { "No change of this key is recorded." }
        }
        @for (index, change) in view.changes.iter().enumerate() { (render_change(change, last_write == Some(index))) }
        @if let Some(next) = view.next {
            p.more { a href={ "/dashboard/key?key=" (key.to_percent()) "&start=" (next) "#history" } { "Older changes" } }
        }
    }
}

fn render_change(change: &RecordedChange, is_last_write: bool) -> Html {
    let is_range = change.action == RecordedChange::RANGE_DELETE;
    let keys = pluralize(change.keys, "key", "keys");
    html! {
        article.change {
            p {
                strong { (change.action) }
                @if is_range { " of " (keys) " with the prefix '" (change.key) "'" }
                @if let Some(name) = &change.by { " by " bdi { (name) } }
                @if let Some(address) = &change.from { " from " (address) }
                " " span.quiet { time { (change.time) } ", " code { (change.id) } }
            }
            @if !is_range { (render_diff(&describe(&change.old), &describe(&change.new))) }
            @if !is_range && !is_last_write {
                details data-script hidden {
                    summary { "Go back to before this change" }
                    form data-undo=(change.id) data-restores=(change.key) {
                        p { "This reverses this change and all later changes of the key." }
                        button { "Go back" }
                        output role="status" {}
                    }
                }
            } @else if change.unsaved < change.keys {
                details data-script hidden {
                    summary { "Undo this change" }
                    form data-undo=(change.id) {
                        p { "This restores the earlier state of " (keys) ". A key that has changed since is left alone." }
                        button { "Undo" }
                        output role="status" {}
                    }
                }
            } @else {
                p.quiet { "No values are saved, so this change cannot be undone." }
            }
        }
    }
}

/// Returns values as lines to compare. Their metadata has a line too, because a change may affect nothing else.
fn describe(values: &[RecordedValue]) -> String {
    let describe_value = |value: &RecordedValue| {
        let type_name = value.content_type.as_deref().and_then(api::type_name);
        let json = type_name.and_then(|_| serde_json::from_slice::<serde_json::Value>(value.bytes()).ok());
        let text = json.map(|json| format!("{json:#}")).or(value.content.text.clone());
        let notes = [
            type_name.or(value.content_type.as_deref()).map(str::to_owned),
            value.expires.as_ref().map(|time| format!("expires {time}")),
            (value.truncated || text.is_none()).then(|| format!("{} in all", format_bytes(value.size))),
        ];
        let notes: String = notes.into_iter().flatten().map(|note| format!("({note})\n")).collect();
        format!("{}\n{notes}", text.unwrap_or_else(|| hex_dump(value.bytes())))
    };
    values.iter().map(describe_value).collect()
}

fn render_diff(old: &str, new: &str) -> Html {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    html! {
        pre tabindex="0" {
            @for line in diff.iter_all_changes() {
                @match line.tag() {
                    ChangeTag::Delete => del { "- " (line.value()) },
                    ChangeTag::Insert => ins { "+ " (line.value()) },
                    ChangeTag::Equal => { "  " (line.value()) },
                }
            }
        }
    }
}
