//! The key browser: a page that lists keys, and a page that shows and edits one key with its siblings.
//!
//! The `data-*` attributes are read by `script.js`. Elements with `data-script` need JavaScript, and stay
//! hidden until the script reveals them. If a form has the attribute `data-writes`, the script submits it
//! through the HTTP API. `data-put` or `data-remove` holds the key to write or delete, and `data-context` and
//! `data-match` hold the `WritePrecondition`.

use maud::{Html, html};
use model::Key;
use service::{GetResponse, ListItem, ListPage, ListRow, SiblingData};

use super::collections::render_collection;
use super::format::{self, format_bytes, pluralize, time_ago, time_until, utc_time};
use super::usage::{FolderSizes, render_size};

pub(super) const KEYS_PER_PAGE: usize = 100;
/// The maximum length of a displayed text value. The download link returns the complete value.
const VALUE_PREVIEW_BYTES: usize = 32 * 1024;
/// The number of bytes of a binary value that are displayed in hex.
const HEX_PREVIEW_BYTES: usize = 256;
/// The number of bytes of a value that a list of keys displays.
pub(super) const EXCERPT_BYTES: usize = 80;

/// Renders one page of a listing, and a form for writing a new key.
pub(super) fn render_listing(page: &ListPage, sizes: &FolderSizes, prefix: &[u8], now_ms: u64) -> Html {
    html! {
        section #keys {
            (render_heading(prefix, ""))
            details #new {
                summary { "Write a key" }
                (render_write_form(WriteTarget::NewKey { prefix }, None, &WritePrecondition::default()))
            }
            @if page.rows.is_empty() { p.quiet { "No keys have this prefix." } }
            (render_table(&page.rows, sizes, prefix, now_ms))
            @if let Some(next) = &page.next_page_key {
                p.more { a rel="next" href={ "/dashboard/keys?prefix=" (format::percent_encode(prefix)) "&start=" (next.to_percent()) } { "Next page" } }
            }
        }
    }
}

/// Renders the title, the search form and the path of a list of keys.
pub(super) fn render_heading(prefix: &[u8], search_text: &str) -> Html {
    html! {
        h1 { "Keys" }
        form role="search" {
            (render_search_field("prefix", "Prefix", &String::from_utf8_lossy(prefix)))
            (render_search_field("search", "Name contains", search_text))
            button { "Show" }
        }
        (render_breadcrumbs(prefix))
    }
}

pub(super) fn render_search_field(name: &str, label: &str, value: &str) -> Html {
    html! {
        label.field { (label) input id=(name) name=(name) value=(value) autocomplete="off" spellcheck="false" maxlength="1024"; }
    }
}

/// Renders keys with their metadata. Their names omit the directory part of `prefix`.
pub(super) fn render_table(rows: &[ListRow], sizes: &FolderSizes, prefix: &[u8], now_ms: u64) -> Html {
    html! {
        @if !rows.is_empty() {
            div.scrolls {
                table.keys {
                    thead { tr { th { "key" } th { "value" } th { "type" } th { "written" } } }
                    tbody { @for row in rows { (render_row(row, sizes, prefix, now_ms)) } }
                }
            }
        }
    }
}

/// Renders a link for each slash-separated segment of `prefix`.
fn render_breadcrumbs(prefix: &[u8]) -> Html {
    let segment_ends: Vec<usize> =
        prefix.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(index, _)| index + 1).collect();
    html! {
        @if !segment_ends.is_empty() {
            nav.path aria-label="breadcrumb" {
                a href="/dashboard/keys" { "all keys" }
                @for end in segment_ends {
                    @let directory = prefix.get(..end).unwrap_or_default();
                    " \u{203a} " a href={ "/dashboard/keys?prefix=" (format::percent_encode(directory)) } { bdi { (last_segment(directory)) } }
                }
            }
        }
    }
}

/// Returns the last segment of a key or a directory prefix, including any trailing slash.
fn last_segment(directory: &[u8]) -> String {
    let trimmed = directory.strip_suffix(b"/").unwrap_or(directory);
    let start = trimmed.iter().rposition(|byte| *byte == b'/').map_or(0, |index| index + 1);
    let segment = directory.get(start..).unwrap_or_default();
    Key::new(segment.to_vec()).map_or_else(|_| "/".to_owned(), |key| format::display_key(&key))
}

fn render_row(row: &ListRow, sizes: &FolderSizes, prefix: &[u8], now_ms: u64) -> Html {
    match row {
        ListRow::CommonPrefix(directory) => html! {
            tr {
                th scope="row" {
                    a href={ "/dashboard/keys?prefix=" (directory.to_percent()) } { bdi { (relative_key(directory, prefix)) } }
                }
                td.quiet colspan="3" { @if let Some(size) = sizes.get(directory) { (render_size(size)) } }
            }
        },
        ListRow::Key(key, item) => html! {
            tr {
                th scope="row" { a href={ "/dashboard/key?key=" (key.to_percent()) } { bdi { (relative_key(key, prefix)) } } }
                @if let Some(item) = item { (render_metadata(item, now_ms)) } @else { td colspan="3" {} }
            }
        },
    }
}

/// Returns `key` without the directory part of `prefix`, which ends at the last slash in `prefix`.
fn relative_key(key: &Key, prefix: &[u8]) -> String {
    let directory_len = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |index| index + 1);
    let rest = key.as_bytes().get(directory_len..).unwrap_or_default();
    Key::new(rest.to_vec()).map_or_else(|_| format::display_key(key), |rest| format::display_key(&rest))
}

fn render_metadata(item: &ListItem, now_ms: u64) -> Html {
    // The dot is the ID of the write, and `hlc` is its hybrid logical clock timestamp.
    html! {
        td { @if let Some(text) = excerpt(item) { bdi.excerpt { (text) } } small { (format_bytes(item.size)) } }
        td { bdi { (item.content_type.as_deref().map_or("\u{2013}", type_label)) } @if item.sibling_count > 1 { " " span.state.differs { (item.sibling_count) " siblings" } } }
        td {
            (time_ago(item.dot.hlc.millis(), now_ms))
            @if let Some(expires_ms) = item.expires_ms { small { "expires " (time_until(expires_ms, now_ms)) } }
        }
    }
}

/// Returns the start of a text or a counter. Hashes and sets have none, because their JSON form is encoded.
fn excerpt(item: &ListItem) -> Option<String> {
    let is_collection = matches!(item.content_type.as_deref().and_then(api::type_name), Some("hash" | "set"));
    let value = item.value.as_ref().filter(|_| !is_collection)?;
    let is_cut = item.size > EXCERPT_BYTES as u64;
    let text = decode_start(value.get(..EXCERPT_BYTES).unwrap_or(value), is_cut)?;
    let is_hidden = |character: char| !character.is_ascii_whitespace() && !format::is_printable(character);
    Some(text.replace(is_hidden, "\u{fffd}") + if is_cut { "\u{2026}" } else { "" })
}

/// Returns `counter`, `hash` or `set` for such a value, and the media type for any other.
fn type_label(content_type: &str) -> &str {
    api::type_name(content_type).unwrap_or(content_type)
}

/// Renders the siblings of a key, and the forms for writing and deleting it.
pub(super) fn render_key(key: &Key, entry: Option<&GetResponse>, now_ms: u64) -> Html {
    let siblings = entry.map(|entry| entry.siblings.as_slice()).unwrap_or_default();
    let precondition = WritePrecondition::from_entry(entry);
    html! {
        section #key {
            nav.path aria-label="breadcrumb" { a href="/dashboard/keys" { "all keys" } (render_key_breadcrumbs(key)) }
            h1 { bdi { (format::display_key(key)) } }
            @match siblings {
                [] => p { @if entry.is_some() { "This key was deleted." } @else { "Nothing is stored under this key." } },
                // A single value is always the winner (the value that a plain GET returns).
                [only] => (render_sibling(only, key, now_ms, true)),
                concurrent_siblings => {
                    p.note.differs {
                        (pluralize(concurrent_siblings.len() as u64, "value", "values")) " were written concurrently. "
                        "They are kept as siblings until a write replaces them."
                    }
                    // The siblings are sorted newest first, and a plain GET returns the first one.
                    div.siblings { @for (index, sibling) in concurrent_siblings.iter().enumerate() { (render_sibling(sibling, key, now_ms, index == 0)) } }
                }
            }
        }
        section #write {
            h2 { (match siblings.len() { 0 => "Write a value", 1 => "Replace the value", _ => "Replace all siblings with one value" }) }
            (render_write_form(WriteTarget::Key(key), siblings.first(), &precondition))
            @if !siblings.is_empty() {
                details data-script hidden {
                    summary { "Delete this key" }
                    form data-writes data-remove=(key.to_percent()) data-context=[precondition.context] data-match=[precondition.etags.as_deref()] {
                        p { "The key will be deleted on every member." }
                        button.danger { "Delete" }
                        output role="status" {}
                    }
                }
            }
        }
    }
}

fn render_key_breadcrumbs(key: &Key) -> Html {
    let bytes = key.as_bytes();
    let segment_ends =
        bytes.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(index, _)| index + 1);
    html! {
        @for end in segment_ends {
            @let directory = bytes.get(..end).unwrap_or_default();
            " \u{203a} " a href={ "/dashboard/keys?prefix=" (format::percent_encode(directory)) } { bdi { (last_segment(directory)) } }
        }
    }
}

/// Renders one sibling. Only the winner, which is the sibling that a plain GET returns, has a download link.
fn render_sibling(sibling: &SiblingData, key: &Key, now_ms: u64, is_winner: bool) -> Html {
    let (size, text) = (sibling.value.len(), editable_text(sibling));
    // The script uses these attributes to preserve the metadata of an edited value. `data-kind` is the
    // content type, `data-left` the remaining TTL in milliseconds, and `data-until` the expiry time.
    // `data-crlf` is set if the value has CRLF line endings.
    html! {
        article.value data-kind=[form_content_type(Some(sibling))] data-crlf[text.is_some_and(|text| text.contains('\r'))]
            data-left=[sibling.expires_ms.map(|expires_ms| expires_ms.saturating_sub(now_ms))] data-until=[sibling.expires_ms.map(|expires_ms| utc_time(expires_ms, now_ms))] {
            @if let Some(table) = render_collection(sibling, is_winner.then_some(key)) {
                (table)
            } @else if let Some(text) = preview_text(&sibling.value) {
                // HTML parsers drop the first newline in a `pre`. This extra newline preserves a leading
                // newline in the value.
                pre tabindex="0" { "\n" (text) }
            } @else {
                pre.hex tabindex="0" { (hex_dump(&sibling.value)) }
            }
            @if size == 0 { p.quiet { "The value is empty." } }
            p.quiet {
                (format_bytes(size as u64)) ", " bdi { (sibling.content_type.as_deref().map_or("no content type", type_label)) } ", written "
                (time_ago(sibling.dot.hlc.millis(), now_ms))
                @if let Some(expires_ms) = sibling.expires_ms { ", expires " (utc_time(expires_ms, now_ms)) }
                "."
                @if is_winner { " " a href={ "/v1/kv?key=" (key.to_percent()) } download=(last_segment(key.as_bytes())) { "Download" } }
            }
            @if text.is_some() { button.use type="button" data-script hidden { "Edit this value" } }
        }
    }
}

/// Returns the start of a value as text, or `None` if it is not valid UTF-8.
fn preview_text(value: &[u8]) -> Option<&str> {
    let preview = value.get(..VALUE_PREVIEW_BYTES).unwrap_or(value);
    decode_start(preview, preview.len() < value.len())
}

fn decode_start(preview: &[u8], is_cut: bool) -> Option<&str> {
    match std::str::from_utf8(preview) {
        Ok(text) => Some(text),
        // The preview ends in the middle of a multi-byte character.
        Err(error) if is_cut && error.error_len().is_none() => {
            std::str::from_utf8(preview.get(..error.valid_up_to())?).ok()
        }
        Err(_) => None,
    }
}

/// Returns `false` for a counter, hash or set, whose JSON form cannot be written back.
fn is_plain(sibling: &SiblingData) -> bool {
    sibling.content_type.as_deref().and_then(api::type_name).is_none()
}

/// Returns the content type with which the form starts. A PUT may not have that of a counter, hash or set.
fn form_content_type(sibling: Option<&SiblingData>) -> Option<&str> {
    sibling
        .filter(|sibling| is_plain(sibling))
        .map_or(Some("text/plain"), |sibling| sibling.content_type.as_deref())
}

/// Returns the value as text if it can be displayed in full and survives a round trip through a form.
///
/// A form normalizes line endings, and the script can restore only one style, so the value must use either LF
/// or CRLF throughout. The value must not contain NUL characters either, because HTML cannot represent them.
fn editable_text(sibling: &SiblingData) -> Option<&str> {
    let full_value =
        Some(&sibling.value).filter(|value| value.len() <= VALUE_PREVIEW_BYTES && is_plain(sibling))?;
    let text = std::str::from_utf8(full_value).ok().filter(|text| !text.contains('\0'))?;
    let [cr_count, lf_count, crlf_count] =
        ["\r", "\n", "\r\n"].map(|line_ending| text.matches(line_ending).count());
    (cr_count == 0 || (cr_count == crlf_count && lf_count == crlf_count)).then_some(text)
}

pub(super) fn hex_dump(value: &[u8]) -> String {
    let lines = value.get(..HEX_PREVIEW_BYTES).unwrap_or(value).chunks(16);
    let format_line =
        |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
    let mut text = lines.map(format_line).collect::<Vec<_>>().join("\n");
    if value.len() > HEX_PREVIEW_BYTES {
        text.push_str("\n\u{2026}");
    }
    text
}

/// Identifies the values that the page displayed, so that a write from the page replaces only those.
#[derive(Default)]
struct WritePrecondition<'a> {
    /// The context token, which records the writes that the page has seen.
    context: Option<&'a str>,
    /// The ETags of the displayed siblings, formatted for `If-Match`. The page uses them only if the read
    /// returned no context token, which happens if it would be too long. If `context` and `etags` are
    /// both `None`, the key had no value.
    etags: Option<String>,
}

impl<'a> WritePrecondition<'a> {
    fn from_entry(entry: Option<&'a GetResponse>) -> Self {
        let Some(entry) = entry else { return WritePrecondition::default() };
        let etags = entry
            .siblings
            .iter()
            .map(|sibling| format!("\"{}\"", sibling.etag))
            .collect::<Vec<_>>()
            .join(", ");
        let context = entry.context.as_deref();
        WritePrecondition {
            context,
            etags: Some(etags).filter(|etags| context.is_none() && !etags.is_empty()),
        }
    }
}

#[derive(Clone, Copy)]
enum WriteTarget<'a> {
    Key(&'a Key),
    /// The user completes the key.
    NewKey {
        prefix: &'a [u8],
    },
}

/// Renders the form for writing a value. The script submits it as a PUT to the HTTP API. A plain HTML form
/// cannot send a PUT, so other sites cannot forge the request.
fn render_write_form(
    target: WriteTarget<'_>,
    current_sibling: Option<&SiblingData>,
    precondition: &WritePrecondition<'_>,
) -> Html {
    let (key, prefix) = match target {
        WriteTarget::Key(key) => (Some(key), None),
        WriteTarget::NewKey { prefix } => (None, Some(prefix)),
    };
    let content_type = form_content_type(current_sibling);
    let text = current_sibling.and_then(editable_text);
    // If the current value cannot be edited as text, the text area starts empty. The user must then fill it
    // in, so that a single click cannot overwrite the value with an empty one.
    let requires_new_value = current_sibling.is_some() && text.is_none();
    let placeholder = "The current value cannot be edited as text. What you enter here replaces it.";
    html! {
        form.write data-writes data-script hidden data-put=[key.map(Key::to_percent)] data-context=[precondition.context] data-match=[precondition.etags.as_deref()] {
            @if let Some(prefix) = prefix {
                label for="name" { "Key" }
                // A prefix that is not text is displayed percent-encoded, so the script needs its exact bytes.
                input #name name="key" value=(format::display_name(prefix)) data-prefix=(format::percent_encode(prefix))
                    required maxlength="1024" autocomplete="off" spellcheck="false";
            }
            label for="value" { "Value" }
            // HTML parsers drop the first newline in a `textarea`. The extra newline preserves a leading
            // newline in the value.
            textarea #value name="value" rows="6" spellcheck="false" required[requires_new_value] placeholder=[requires_new_value.then_some(placeholder)] {
                "\n" (text.unwrap_or_default())
            }
            label for="type" { "Type" }
            input #type name="type" value=[content_type] maxlength="256" autocomplete="off" spellcheck="false";
            // The script shows this checkbox if the edited value has an expiry time.
            label.keeps hidden { input type="checkbox" name="keeps" checked; " Keep the current expiry: " span {} }
            button { "Write" }
            output role="status" {}
        }
        noscript { p.quiet { "Writing from here needs JavaScript. In a terminal, run " code { "mangrove put KEY VALUE" } "." } }
    }
}
