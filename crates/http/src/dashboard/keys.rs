//! Keys: the listing, and one key with its siblings side by side.

use maud::{Markup, html};
use model::Key;

use crate::service::{GetResponse, ListItem, ListPage, ListRow, Version};

use super::format::{self, bytes, pluralize, time_ago, utc_time};

/// Keys on one page.
pub(super) const KEYS_PER_PAGE: usize = 100;
/// So much of a value is shown; the whole of it is one link away.
const VALUE_PREVIEW_BYTES: usize = 32 * 1024;
/// Bytes of a value that is no text are shown in hex, so many of them.
const HEX_PREVIEW_BYTES: usize = 256;

/// One page of the listing.
pub(super) fn render_listing(page: &ListPage, prefix: &[u8], now_ms: u64) -> Markup {
    html! {
        section #keys {
            h1 { "Keys" }
            form role="search" {
                label for="prefix" { "Begin with" }
                input #prefix name="prefix" value=(String::from_utf8_lossy(prefix)) autocomplete="off" spellcheck="false" maxlength="1024";
                button { "Show" }
            }
            (render_breadcrumbs(prefix))
            @if page.rows.is_empty() { p.quiet { "No key begins with that." } }
            div.scrolls {
                table.keys {
                    thead { tr { th { "key" } th.number { "size" } th { "type" } th { "written" } } }
                    tbody { @for row in &page.rows { (render_row(row, prefix, now_ms)) } }
                }
            }
            @if let Some(next) = &page.next {
                p { a rel="next" href={ "/dashboard/keys?prefix=" (format::percent_encode(prefix)) "&start=" (next.to_percent()) } { "Further keys" } }
            }
        }
        section #new {
            h2 { "Write a key" }
            (render_write_form(None, None, &WritePrecondition::default()))
        }
    }
}

/// The folders that a prefix lies in, each as a link.
fn render_breadcrumbs(prefix: &[u8]) -> Markup {
    let segment_ends: Vec<usize> =
        prefix.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(index, _)| index + 1).collect();
    html! {
        @if !segment_ends.is_empty() {
            nav.path aria-label="folder" {
                a href="/dashboard/keys" { "all keys" }
                @for end in segment_ends {
                    @let directory = prefix.get(..end).unwrap_or_default();
                    " \u{203a} " a href={ "/dashboard/keys?prefix=" (format::percent_encode(directory)) } { bdi { (last_segment(directory)) } }
                }
            }
        }
    }
}

/// The last part of a folder's name, its slash included.
fn last_segment(directory: &[u8]) -> String {
    let trimmed = directory.strip_suffix(b"/").unwrap_or(directory);
    let start = trimmed.iter().rposition(|byte| *byte == b'/').map_or(0, |index| index + 1);
    let segment = directory.get(start..).unwrap_or_default();
    Key::new(segment.to_vec()).map_or_else(|_| "/".to_owned(), |key| format::display_key(&key))
}

fn render_row(row: &ListRow, prefix: &[u8], now_ms: u64) -> Markup {
    match row {
        ListRow::CommonPrefix(directory) => html! {
            tr {
                th scope="row" colspan="4" {
                    a href={ "/dashboard/keys?prefix=" (directory.to_percent()) } { bdi { (last_segment(directory.as_bytes())) } }
                }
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

/// What of a key is not in the folder that is shown.
fn relative_key(key: &Key, prefix: &[u8]) -> String {
    let directory_len = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |index| index + 1);
    let rest = key.as_bytes().get(directory_len..).unwrap_or_default();
    Key::new(rest.to_vec()).map_or_else(|_| format::display_key(key), |rest| format::display_key(&rest))
}

fn render_metadata(item: &ListItem, now_ms: u64) -> Markup {
    html! {
        td.number { (bytes(item.size)) }
        td { bdi { (item.content_type.as_deref().unwrap_or("\u{2013}")) } @if item.siblings > 1 { " " span.state.differs { (item.siblings) " siblings" } } }
        td { (time_ago(item.dot.hlc.millis(), now_ms)) }
    }
}

/// One key.
pub(super) fn render_key(key: &Key, entry: Option<&GetResponse>, now_ms: u64) -> Markup {
    let siblings = entry.map(|entry| entry.siblings.as_slice()).unwrap_or_default();
    let precondition = WritePrecondition::from_entry(entry);
    html! {
        section #key {
            nav.path aria-label="folder" { a href="/dashboard/keys" { "all keys" } (render_key_breadcrumbs(key)) }
            h1 { bdi { (format::display_key(key)) } }
            @match siblings {
                [] => p { @if entry.is_some() { "It was deleted." } @else { "Nothing is stored under this key." } },
                [only] => (render_sibling(only, key, now_ms, true)),
                versions => {
                    p.note.differs {
                        (pluralize(versions.len() as u64, "value", "values")) " were written at the same time, and none knew of the others. "
                        "All of them are kept until one is written in their place."
                    }
                    div.siblings { @for (index, version) in versions.iter().enumerate() { (render_sibling(version, key, now_ms, index == 0)) } }
                }
            }
        }
        section #write {
            h2 { (match siblings.len() { 0 => "Write it", 1 => "Write another value", _ => "Write one value in place of all" }) }
            (render_write_form(Some(key), siblings.first(), &precondition))
            @if !siblings.is_empty() {
                details data-script hidden {
                    summary { "Delete this key" }
                    form data-writes data-remove=(key.to_percent()) data-context=[precondition.context] data-match=[precondition.etags.as_deref()] {
                        p { "It is deleted on every member." }
                        button.danger { "Delete" }
                        output role="status" {}
                    }
                }
            }
        }
    }
}

fn render_key_breadcrumbs(key: &Key) -> Markup {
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

/// One sibling. A plain GET answers with the `first`.
fn render_sibling(version: &Version, key: &Key, now_ms: u64, is_winner: bool) -> Markup {
    let (size, text) = (version.value.len(), editable_text(version));
    html! {
        article.value data-kind=[version.content_type.as_deref()] data-crlf[text.is_some_and(|text| text.contains('\r'))]
            data-left=[version.expires_ms.map(|expires_ms| expires_ms.saturating_sub(now_ms))] data-until=[version.expires_ms.map(|expires_ms| utc_time(expires_ms, now_ms))] {
            @match preview_text(&version.value) {
                // The first line break in it is not part of its text.
                Some(text) => pre tabindex="0" { "\n" (text) },
                None => pre.hex tabindex="0" { (hex_dump(&version.value)) },
            }
            @if size == 0 { p.quiet { "The value is empty." } }
            p.quiet {
                (bytes(size as u64)) ", " bdi { (version.content_type.as_deref().unwrap_or("no type given")) } ", written "
                (time_ago(version.dot.hlc.millis(), now_ms))
                @if let Some(expires_ms) = version.expires_ms { ", expires " (utc_time(expires_ms, now_ms)) }
                "."
                @if is_winner { " " a href={ "/v1/kv?key=" (key.to_percent()) } download="value" { "Download" } }
            }
            @if text.is_some() { button.use type="button" data-script hidden { "Begin with this one" } }
        }
    }
}

/// A value as text, or the beginning of one; none where it is no text.
fn preview_text(value: &[u8]) -> Option<&str> {
    let preview = value.get(..VALUE_PREVIEW_BYTES).unwrap_or(value);
    match std::str::from_utf8(preview) {
        Ok(text) => Some(text),
        // A letter that is cut in two.
        Err(error) if preview.len() < value.len() && error.error_len().is_none() => {
            std::str::from_utf8(preview.get(..error.valid_up_to())?).ok()
        }
        Err(_) => None,
    }
}

/// A value that may be written again from a form: whole, and text that comes back as it was. A form makes all ends of lines alike,
/// so that the script can put back the one kind that there was; and no page can hold a NUL.
fn editable_text(version: &Version) -> Option<&str> {
    let full_value = Some(&version.value).filter(|value| value.len() <= VALUE_PREVIEW_BYTES)?;
    let text = std::str::from_utf8(full_value).ok().filter(|text| !text.contains('\0'))?;
    let [cr_count, lf_count, crlf_count] =
        ["\r", "\n", "\r\n"].map(|line_ending| text.matches(line_ending).count());
    (cr_count == 0 || (cr_count == crlf_count && lf_count == crlf_count)).then_some(text)
}

fn hex_dump(value: &[u8]) -> String {
    let lines = value.get(..HEX_PREVIEW_BYTES).unwrap_or(value).chunks(16);
    let format_line =
        |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
    let mut text = lines.map(format_line).collect::<Vec<_>>().join("\n");
    if value.len() > HEX_PREVIEW_BYTES {
        text.push_str("\n\u{2026}");
    }
    text
}

/// What a person has seen of a key, so that what they write replaces nothing else.
#[derive(Default)]
struct WritePrecondition<'a> {
    context: Option<&'a str>,
    /// Where no token says it (some siblings have expired): the tags of those shown, as `If-Match` takes them. Without either
    /// nothing was there.
    etags: Option<String>,
}

impl<'a> WritePrecondition<'a> {
    fn from_entry(entry: Option<&'a GetResponse>) -> Self {
        let Some(entry) = entry else { return WritePrecondition::default() };
        let etags = entry
            .siblings
            .iter()
            .map(|version| format!("\"{}\"", version.etag))
            .collect::<Vec<_>>()
            .join(", ");
        let context = entry.context.as_deref();
        WritePrecondition {
            context,
            etags: Some(etags).filter(|etags| context.is_none() && !etags.is_empty()),
        }
    }
}

/// A form that writes by the API: only a script can send what that asks for, so that no page of another origin can.
fn render_write_form(
    key: Option<&Key>,
    current: Option<&Version>,
    precondition: &WritePrecondition<'_>,
) -> Markup {
    let content_type = current.map_or(Some("text/plain"), |version| version.content_type.as_deref());
    let text = current.and_then(editable_text);
    // What cannot be shown here is not to be replaced by nothing, with a click.
    let is_uneditable = current.is_some() && text.is_none();
    let hidden = "The value is no text that could be changed here. What you write takes its place.";
    html! {
        form.write data-writes data-script hidden data-put=[key.map(Key::to_percent)] data-context=[precondition.context] data-match=[precondition.etags.as_deref()] {
            @if key.is_none() {
                label for="name" { "Key" }
                input #name name="key" required maxlength="1024" autocomplete="off" spellcheck="false";
            }
            label for="value" { "Value" }
            // The first line break in it is not part of its text.
            textarea #value name="value" rows="6" spellcheck="false" required[is_uneditable] placeholder=[is_uneditable.then_some(hidden)] {
                "\n" (text.unwrap_or_default())
            }
            label for="type" { "Type" }
            input #type name="type" value=[content_type] maxlength="256" autocomplete="off" spellcheck="false";
            label.keeps hidden { input type="checkbox" name="keeps" checked; " It expires as before: " span {} }
            button { "Write" }
            output role="status" {}
        }
        noscript { p.quiet { "Writing from here needs JavaScript. In a terminal: " code { "mangrove put KEY VALUE" } "." } }
    }
}
