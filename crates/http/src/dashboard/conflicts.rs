//! The list of the keys that have conflicts, and the overview's note about them.

use maud::{Html, html};
use service::{ConflictPage, ListRow};

use super::format::{percent_encode, pluralize};
use super::keys::{render_search_field, render_table};
use super::usage::FolderSizes;

fn describe_count(count: u64) -> String {
    pluralize(count, "key has a conflict", "keys have conflicts")
}

pub(super) fn render_note(count: u64) -> Html {
    html! {
        @if count > 0 {
            p #conflict-note .note.differs {
                a href="/dashboard/conflicts" { (describe_count(count)) } ": concurrent writes have left more than one value."
            }
        }
    }
}

/// Renders one page. `total` counts all of the node's conflicts, including those that the client cannot list.
pub(super) fn render_page(mut page: ConflictPage, prefix: &[u8], total: u64, now_ms: u64) -> Html {
    page.keys.sort_by(|(first, _), (second, _)| first.cmp(second));
    let rows: Vec<ListRow> = page.keys.into_iter().map(|(key, item)| ListRow::Key(key, Some(item))).collect();
    html! {
        section #conflicts {
            h1 { "Conflicts" }
            @if total == 0 && rows.is_empty() {
                p.quiet { "No key has more than one value on this node." }
            } @else {
                p {
                    (describe_count(total)) " on this node. A read returns the newest value. "
                    "Open a key to compare its values, and to replace them with one."
                }
                form role="search" {
                    (render_search_field("prefix", "Prefix", &String::from_utf8_lossy(prefix)))
                    button { "Show" }
                }
                @if rows.is_empty() {
                    p.quiet { "This page has no conflicts. It omits other prefixes, keys that you may not read, and expired values." }
                }
                (render_table(&rows, &FolderSizes::new(), b"", now_ms))
                @if let Some(cursor) = page.next_cursor {
                    p.more { a rel="next" href={ "/dashboard/conflicts?prefix=" (percent_encode(prefix)) "&cursor=" (cursor) } { "Next page" } }
                }
            }
        }
    }
}
