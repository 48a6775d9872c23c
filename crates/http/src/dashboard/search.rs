//! Searches for keys whose names contain a text, ignoring case.
//!
//! No index supports this, so a search lists the keys that the client may read. Each request stops at a limit, and
//! links to the next one.

use std::time::Duration;

use api::{KeyRange, Show};
use maud::{Html, html};
use model::Key;
use service::{Access, ListPage, ListRequest, ListRow, Service, ServiceError, ServiceHandle};
use tokio::time::Instant;

use super::format::{display_key, percent_encode, pluralize};
use super::keys::{EXCERPT_BYTES, KEYS_PER_PAGE, render_heading, render_table};
use super::usage::FolderSizes;

const KEYS_PER_READ: usize = 2_048;
/// After this time, a request ends instead of reading more keys of a prefix.
const TIME_BUDGET: Duration = Duration::from_secs(1);
/// Showing a match requires reading its value, so a request ends once its matches have this size.
const VALUE_BYTES_MAX: u64 = 8 << 20;

#[derive(Default)]
pub(super) struct SearchPage {
    rows: Vec<ListRow>,
    searched_count: u64,
    /// The first key that has not been searched.
    next: Option<Key>,
}

pub(super) async fn search<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    range: &KeyRange,
    text: &str,
) -> Result<SearchPage, ServiceError> {
    let (text, deadline) = (text.to_lowercase(), Instant::now() + TIME_BUDGET);
    // This releases the memory of each page, which must not be held during the next read.
    let list = |range, show| async move {
        let request =
            ListRequest { range, reverse: false, delimiter: Vec::new(), show, limit: KEYS_PER_READ };
        service.list(access, request).await.map(|ListPage { rows, next_page_key, .. }| (rows, next_page_key))
    };
    let (mut page, mut value_bytes) = (SearchPage::default(), 0);
    for prefix in access.readable_prefixes(&range.prefix)? {
        let mut range = KeyRange { prefix, ..range.clone() };
        loop {
            let (rows, mut next) = list(range.clone(), Show::Keys).await?;
            let mut matches = Vec::new();
            for row in rows {
                let ListRow::Key(key, _) = row else { continue };
                if String::from_utf8_lossy(key.as_bytes()).to_lowercase().contains(&text) {
                    if page.rows.len() + matches.len() == KEYS_PER_PAGE {
                        next = Some(key);
                        break;
                    }
                    matches.push((key, page.searched_count));
                }
                page.searched_count += 1;
            }
            for (key, searched_count) in matches {
                if value_bytes >= VALUE_BYTES_MAX {
                    return Ok(SearchPage { next: Some(key), searched_count, ..page });
                }
                let end = Some([key.as_bytes(), &[0]].concat());
                let (mut rows, _) =
                    list(KeyRange { end, ..KeyRange::prefix(key.as_bytes()) }, Show::Values).await?;
                if let [ListRow::Key(_, Some(item))] = &mut rows[..] {
                    value_bytes += item.size;
                    // The copy frees the rest of the value.
                    item.value =
                        item.value.take().map(|value| value.iter().copied().take(EXCERPT_BYTES).collect());
                }
                page.rows.append(&mut rows);
            }
            let Some(next) = next else { break };
            if page.rows.len() == KEYS_PER_PAGE || Instant::now() >= deadline {
                return Ok(SearchPage { next: Some(next), ..page });
            }
            range.start = Some(next.as_bytes().to_vec());
        }
    }
    Ok(page)
}

pub(super) fn render_page(page: &SearchPage, range: &KeyRange, text: &str, now_ms: u64) -> Html {
    let prefix = &range.prefix;
    html! {
        section #keys {
            (render_heading(prefix, text))
            p #result .quiet {
                "Found " (pluralize(page.rows.len() as u64, "match", "matches")) " among "
                @if range.start.is_some() { "the next " } @else if page.next.is_some() { "the first " }
                (pluralize(page.searched_count, "key", "keys")) "."
            }
            (render_table(&page.rows, &FolderSizes::new(), prefix, now_ms))
            @if let Some(next) = &page.next {
                p.more {
                    a rel="next" href={ "/dashboard/keys?prefix=" (percent_encode(prefix)) "&search=" (percent_encode(text)) "&start=" (next.to_percent()) } {
                        "Continue the search"
                    }
                    " from " bdi { (display_key(next)) }
                }
            }
        }
    }
}
