//! Keys: the listing, and one key with its siblings side by side.

use maud::{Markup, html};
use model::Key;

use crate::service::{ListItem, ListPage, ListRow, Read, Version};

use super::format::{self, ago, bytes, clock, counted};

/// Keys on one page.
pub(super) const LISTED: usize = 100;
/// So much of a value is shown; the whole of it is one link away.
const VALUE_SHOWN_BYTES: usize = 32 * 1024;
/// Bytes of a value that is no text are shown in hex, so many of them.
const HEX_SHOWN_BYTES: usize = 256;

/// One page of the listing.
pub(super) fn listing(page: &ListPage, prefix: &[u8], now: u64) -> Markup {
    html! {
        section #keys {
            h1 { "Keys" }
            form role="search" {
                label for="prefix" { "Begin with" }
                input #prefix name="prefix" value=(String::from_utf8_lossy(prefix)) autocomplete="off" spellcheck="false" maxlength="1024";
                button { "Show" }
            }
            (folders(prefix))
            @if page.rows.is_empty() { p.quiet { "No key begins with that." } }
            div.scrolls {
                table.keys {
                    thead { tr { th { "key" } th.number { "size" } th { "type" } th { "written" } } }
                    tbody { @for row in &page.rows { (listed(row, prefix, now)) } }
                }
            }
            @if let Some(next) = &page.next {
                p { a rel="next" href={ "/dashboard/keys?prefix=" (format::query(prefix)) "&start=" (next.to_percent()) } { "Further keys" } }
            }
        }
        section #new {
            h2 { "Write a key" }
            (write_form(None, None, &Seen::default()))
        }
    }
}

/// The folders that a prefix lies in, each as a link.
fn folders(prefix: &[u8]) -> Markup {
    let ends: Vec<usize> =
        prefix.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at + 1).collect();
    html! {
        @if !ends.is_empty() {
            nav.path aria-label="folder" {
                a href="/dashboard/keys" { "all keys" }
                @for end in ends {
                    @let folder = prefix.get(..end).unwrap_or_default();
                    " \u{203a} " a href={ "/dashboard/keys?prefix=" (format::query(folder)) } { bdi { (last_part(folder)) } }
                }
            }
        }
    }
}

/// The last part of a folder's name, its slash included.
fn last_part(folder: &[u8]) -> String {
    let inner = folder.strip_suffix(b"/").unwrap_or(folder);
    let begins = inner.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    let part = folder.get(begins..).unwrap_or_default();
    Key::new(part.to_vec()).map_or_else(|_| "/".to_owned(), |key| format::key(&key))
}

fn listed(row: &ListRow, prefix: &[u8], now: u64) -> Markup {
    match row {
        ListRow::Folder(folder) => html! {
            tr {
                th scope="row" colspan="4" {
                    a href={ "/dashboard/keys?prefix=" (folder.to_percent()) } { bdi { (last_part(folder.as_bytes())) } }
                }
            }
        },
        ListRow::Key(key, item) => html! {
            tr {
                th scope="row" { a href={ "/dashboard/key?key=" (key.to_percent()) } { bdi { (below(key, prefix)) } } }
                @if let Some(item) = item { (head(item, now)) } @else { td colspan="3" {} }
            }
        },
    }
}

/// What of a key is not in the folder that is shown.
fn below(key: &Key, prefix: &[u8]) -> String {
    let folder = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    let rest = key.as_bytes().get(folder..).unwrap_or_default();
    Key::new(rest.to_vec()).map_or_else(|_| format::key(key), |rest| format::key(&rest))
}

fn head(item: &ListItem, now: u64) -> Markup {
    html! {
        td.number { (bytes(item.size)) }
        td { bdi { (item.content_type.as_deref().unwrap_or("\u{2013}")) } @if item.siblings > 1 { " " span.state.differs { (item.siblings) " siblings" } } }
        td { (ago(item.dot.hlc.millis(), now)) }
    }
}

/// One key.
pub(super) fn key(key: &Key, read: Option<&Read>, now: u64) -> Markup {
    let siblings = read.map(|read| read.siblings.as_slice()).unwrap_or_default();
    let seen = Seen::of(read);
    html! {
        section #key {
            nav.path aria-label="folder" { a href="/dashboard/keys" { "all keys" } (inner_folders(key)) }
            h1 { bdi { (format::key(key)) } }
            @match siblings {
                [] => p { @if read.is_some() { "It was deleted." } @else { "Nothing is stored under this key." } },
                [one] => (value(one, key, now, true)),
                several => {
                    p.note.differs {
                        (counted(several.len() as u64, "value", "values")) " were written at the same time, and none knew of the others. "
                        "All of them are kept until one is written in their place."
                    }
                    div.siblings { @for (place, version) in several.iter().enumerate() { (value(version, key, now, place == 0)) } }
                }
            }
        }
        section #write {
            h2 { (match siblings.len() { 0 => "Write it", 1 => "Write another value", _ => "Write one value in place of all" }) }
            (write_form(Some(key), siblings.first(), &seen))
            @if !siblings.is_empty() {
                details data-script hidden {
                    summary { "Delete this key" }
                    form data-writes data-remove=(key.to_percent()) data-context=[seen.context] data-match=[seen.tags.as_deref()] {
                        p { "It is deleted on every member." }
                        button.danger { "Delete" }
                        output role="status" {}
                    }
                }
            }
        }
    }
}

fn inner_folders(key: &Key) -> Markup {
    let bytes = key.as_bytes();
    let ends = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at + 1);
    html! {
        @for end in ends {
            @let folder = bytes.get(..end).unwrap_or_default();
            " \u{203a} " a href={ "/dashboard/keys?prefix=" (format::query(folder)) } { bdi { (last_part(folder)) } }
        }
    }
}

/// One sibling. A plain GET answers with the `first`.
fn value(version: &Version, key: &Key, now: u64, first: bool) -> Markup {
    let (whole, text) = (version.value.len(), text(version));
    html! {
        article.value data-kind=[version.content_type.as_deref()] data-crlf[text.is_some_and(|text| text.contains('\r'))]
            data-left=[version.expires_ms.map(|at| at.saturating_sub(now))] data-until=[version.expires_ms.map(|at| clock(at, now))] {
            @match shown(&version.value) {
                // The first line break in it is not part of its text.
                Some(text) => pre tabindex="0" { "\n" (text) },
                None => pre.hex tabindex="0" { (hex(&version.value)) },
            }
            @if whole == 0 { p.quiet { "The value is empty." } }
            p.quiet {
                (bytes(whole as u64)) ", " bdi { (version.content_type.as_deref().unwrap_or("no type given")) } ", written "
                (ago(version.dot.hlc.millis(), now))
                @if let Some(at) = version.expires_ms { ", expires " (clock(at, now)) }
                "."
                @if first { " " a href={ "/v1/kv?key=" (key.to_percent()) } download="value" { "Download" } }
            }
            @if text.is_some() { button.use type="button" data-script hidden { "Begin with this one" } }
        }
    }
}

/// A value as text, or the beginning of one; none where it is no text.
fn shown(value: &[u8]) -> Option<&str> {
    let some = value.get(..VALUE_SHOWN_BYTES).unwrap_or(value);
    match std::str::from_utf8(some) {
        Ok(text) => Some(text),
        // A letter that is cut in two.
        Err(error) if some.len() < value.len() && error.error_len().is_none() => {
            std::str::from_utf8(some.get(..error.valid_up_to())?).ok()
        }
        Err(_) => None,
    }
}

/// A value that may be written again from a form: whole, and text that comes back as it was. A form makes all ends of lines alike,
/// so that the script can put back the one kind that there was; and no page can hold a NUL.
fn text(version: &Version) -> Option<&str> {
    let whole = Some(&version.value).filter(|value| value.len() <= VALUE_SHOWN_BYTES)?;
    let text = std::str::from_utf8(whole).ok().filter(|text| !text.contains('\0'))?;
    let [returns, breaks, both] = ["\r", "\n", "\r\n"].map(|end| text.matches(end).count());
    (returns == 0 || (returns == both && breaks == both)).then_some(text)
}

fn hex(value: &[u8]) -> String {
    let lines = value.get(..HEX_SHOWN_BYTES).unwrap_or(value).chunks(16);
    let line = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
    let mut text = lines.map(line).collect::<Vec<_>>().join("\n");
    if value.len() > HEX_SHOWN_BYTES {
        text.push_str("\n\u{2026}");
    }
    text
}

/// What a person has seen of a key, so that what they write replaces nothing else.
#[derive(Default)]
struct Seen<'a> {
    context: Option<&'a str>,
    /// Where no token says it (some siblings have expired): the tags of those shown, as `If-Match` takes them. Without either
    /// nothing was there.
    tags: Option<String>,
}

impl<'a> Seen<'a> {
    fn of(read: Option<&'a Read>) -> Self {
        let Some(read) = read else { return Seen::default() };
        let tags = read
            .siblings
            .iter()
            .map(|version| format!("\"{}\"", version.etag))
            .collect::<Vec<_>>()
            .join(", ");
        let context = read.context.as_deref();
        Seen { context, tags: Some(tags).filter(|tags| context.is_none() && !tags.is_empty()) }
    }
}

/// A form that writes by the API: only a script can send what that asks for, so that no page of another origin can.
fn write_form(key: Option<&Key>, of: Option<&Version>, seen: &Seen<'_>) -> Markup {
    let kind = of.map_or(Some("text/plain"), |version| version.content_type.as_deref());
    let text = of.and_then(text);
    // What cannot be shown here is not to be replaced by nothing, with a click.
    let is_hidden = of.is_some() && text.is_none();
    let hidden = "The value is no text that could be changed here. What you write takes its place.";
    html! {
        form.write data-writes data-script hidden data-put=[key.map(Key::to_percent)] data-context=[seen.context] data-match=[seen.tags.as_deref()] {
            @if key.is_none() {
                label for="name" { "Key" }
                input #name name="key" required maxlength="1024" autocomplete="off" spellcheck="false";
            }
            label for="value" { "Value" }
            // The first line break in it is not part of its text.
            textarea #value name="value" rows="6" spellcheck="false" required[is_hidden] placeholder=[is_hidden.then_some(hidden)] {
                "\n" (text.unwrap_or_default())
            }
            label for="type" { "Type" }
            input #type name="type" value=[kind] maxlength="256" autocomplete="off" spellcheck="false";
            label.keeps hidden { input type="checkbox" name="keeps" checked; " It expires as before: " span {} }
            button { "Write" }
            output role="status" {}
        }
        noscript { p.quiet { "Writing from here needs JavaScript. In a terminal: " code { "mangrove put KEY VALUE" } "." } }
    }
}
