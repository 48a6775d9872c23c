//! The JSON forms of keys and values, which listings, watches and batches share.

use std::io::Write;

use api::Content;
use bytes::Bytes;
use model::Key;
use serde::Serialize;
use service::{ListItem, ListPage, ListRow, RowEncoder, rfc3339};

/// The media type of newline-delimited JSON.
pub(crate) const NDJSON: &str = "application/x-ndjson";

pub(crate) fn append_json_line(buffer: &mut Vec<u8>, line: &impl Serialize) {
    append_json(buffer, line);
    buffer.push(b'\n');
}

fn append_json(buffer: &mut Vec<u8>, value: &impl Serialize) {
    // Serializing strings and numbers into memory cannot fail.
    let result = serde_json::to_writer(buffer, value);
    debug_assert!(result.is_ok());
}

/// Converts a value for JSON output: to text if `as_text` is set and the value is valid UTF-8, and to base64
/// otherwise.
pub(crate) fn to_content(value: Option<&Bytes>, as_text: bool) -> Content {
    match value.filter(|_| as_text).and_then(|value| str::from_utf8(value).ok()) {
        Some(text) => Content { value: None, text: Some(text.to_owned()) },
        None => Content { value: value.cloned(), text: None },
    }
}

/// Appends a row as the JSON of an [`api::RowView`]. With `as_text`, a value is text if it is valid UTF-8.
///
/// This is written by hand, because serde scans all strings for characters to escape. For a value in base64, that takes
/// longer than reading and verifying it.
pub(crate) fn append_row(row: &ListRow, as_text: bool, out: &mut Vec<u8>) {
    match row {
        ListRow::CommonPrefix(prefix) => append_verbatim(r#"{"prefix":"#, &prefix.to_percent(), out),
        ListRow::Key(key, item) => {
            append_verbatim(r#"{"key":"#, &key.to_percent(), out);
            if let Some(item) = item {
                append_item(item, as_text, out);
            }
        }
    }
    out.push(b'}');
}

/// Returns the encoder for the lines of a streamed listing.
pub(crate) fn row_line_encoder(as_text: bool) -> RowEncoder {
    fn append_line<const AS_TEXT: bool>(row: &ListRow, out: &mut Vec<u8>) {
        append_row(row, AS_TEXT, out);
        out.push(b'\n');
    }
    if as_text { append_line::<true> } else { append_line::<false> }
}

/// Returns a page as the JSON of an [`api::PageView`].
pub(crate) fn encode_page(page: &ListPage, has_delimiter: bool, as_text: bool) -> Vec<u8> {
    let mut out = br#"{"items":["#.to_vec();
    let mut prefixes = Vec::new();
    for row in &page.rows {
        if let ListRow::CommonPrefix(prefix) = row {
            prefixes.push(prefix.to_percent());
            continue;
        }
        append_row(row, as_text, &mut out);
        out.push(b',');
    }
    out.pop_if(|last| *last == b',');
    out.push(b']');
    if has_delimiter {
        append_field(r#","prefixes":"#, &prefixes, &mut out);
    }
    append_field(r#","next":"#, &page.next_page_key.as_ref().map(Key::to_percent), &mut out);
    out.push(b'}');
    out
}

fn append_item(item: &ListItem, as_text: bool, out: &mut Vec<u8>) {
    let ListItem { size, value, etag, content_type, dot, sibling_count, expires_ms } = item;
    append_field(r#","size":"#, size, out);
    append_verbatim(r#","etag":"#, etag, out);
    append_field(r#","content_type":"#, content_type, out);
    // Writing to memory cannot fail.
    let _ = write!(out, r#","dot":"{dot}""#);
    append_field(r#","time":"#, &rfc3339(dot.hlc.millis()), out);
    append_field(r#","siblings":"#, sibling_count, out);
    append_field(r#","expires":"#, &expires_ms.and_then(rfc3339), out);
    let Some(value) = value else { return };
    if as_text && let Ok(text) = str::from_utf8(value) {
        return append_field(r#","text":"#, &text, out);
    }
    out.extend_from_slice(br#","value":""#);
    api::text::value::append_base64(value, out);
    out.push(b'"');
}

/// Appends `lead`, which is the JSON up to a field's value, and then that value.
fn append_field(lead: &str, value: &impl Serialize, out: &mut Vec<u8>) {
    out.extend_from_slice(lead.as_bytes());
    append_json(out, value);
}

/// Like [`append_field`], for a string that has no character to escape.
fn append_verbatim(lead: &str, text: &str, out: &mut Vec<u8>) {
    for part in [lead, "\"", text, "\""] {
        out.extend_from_slice(part.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use api::{FolderView, ItemView, Listed, NameView, PageView, RowView};
    use model::{Dot, Hlc, WriterId};

    use super::*;

    fn to_row_view(row: ListRow, as_text: bool) -> RowView {
        match row {
            // The JSON schema calls a common prefix a "folder", and a key without metadata a "name".
            ListRow::CommonPrefix(prefix) => RowView::Folder(FolderView { prefix }),
            ListRow::Key(key, None) => RowView::KeyOnly(NameView { key }),
            ListRow::Key(key, Some(item)) => {
                let Content { value, text } = to_content(item.value.as_ref(), as_text);
                RowView::Item(ItemView { listed: Listed { value, ..to_key_view(key, item) }, text })
            }
        }
    }

    /// Converts a key and its metadata to `Listed`, the JSON type that describes one key.
    fn to_key_view(key: Key, item: ListItem) -> Listed {
        let ListItem { size, value, etag, content_type, dot, sibling_count: siblings, expires_ms } = item;
        // The dot is the ID of the write, and contains its timestamp.
        let time = rfc3339(dot.hlc.millis());
        let expires = expires_ms.and_then(rfc3339);
        Listed { key, size, etag, content_type, dot: dot.to_string(), time, siblings, expires, value }
    }

    fn sample_rows() -> Vec<ListRow> {
        let key = Key::new((0..=255).collect::<Vec<u8>>()).unwrap();
        let mut rows = vec![ListRow::CommonPrefix(key.clone()), ListRow::Key(key.clone(), None)];
        let texts = ["", "\"quoted\"\\\n\0ä"].map(|text| Some(Bytes::from(text)));
        let binaries = (250..=255).map(|last| Some((0..=last).collect()));
        for (index, value) in binaries.chain(texts).chain([None]).enumerate() {
            let item = ListItem {
                size: 7,
                value,
                etag: "0f".into(),
                content_type: (index % 2 == 0).then(|| "text/plain; charset=\"ä\"".into()),
                dot: Dot { hlc: Hlc::new(1_700_000_000_000, 3), writer: WriterId(0xab) },
                sibling_count: index,
                expires_ms: (index % 3 == 0).then_some(1_700_000_000_120),
            };
            rows.push(ListRow::Key(key.clone(), Some(item)));
        }
        rows
    }

    #[test]
    fn rows_and_pages_have_the_json_of_their_api_types() {
        for (as_text, row) in sample_rows().into_iter().flat_map(|row| [(false, row.clone()), (true, row)]) {
            let mut line = Vec::new();
            row_line_encoder(as_text)(&row, &mut line);
            let view = || to_row_view(row.clone(), as_text);
            assert_eq!(String::from_utf8(line).unwrap(), serde_json::to_string(&view()).unwrap() + "\n");

            let expected = match &row {
                ListRow::CommonPrefix(prefix) => PageView {
                    items: Vec::new(),
                    prefixes: Some(vec![prefix.clone(); 2]),
                    next: Some(prefix.clone()),
                },
                ListRow::Key(..) => PageView { items: vec![view(), view()], prefixes: None, next: None },
            };
            let page = ListPage { rows: vec![row; 2], next_page_key: expected.next.clone(), memory: None };
            let json = encode_page(&page, expected.prefixes.is_some(), as_text);
            assert_eq!(String::from_utf8(json).unwrap(), serde_json::to_string(&expected).unwrap());
        }
    }

    #[test]
    fn value_is_text_only_if_requested_and_valid_utf8() {
        let json = |value: &[u8], as_text| {
            serde_json::to_string(&to_content(Some(&Bytes::copy_from_slice(value)), as_text)).unwrap()
        };
        assert_eq!(json(b"hi\n", true), r#"{"text":"hi\n"}"#);
        assert_eq!(json(b"hi\n", false), r#"{"value":"aGkK"}"#);
        assert_eq!(json(b"\xff", true), r#"{"value":"/w=="}"#);
    }
}
