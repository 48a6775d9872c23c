//! The JSON forms of keys and values, which listings, watches and batches share.

use api::{Content, FolderView, ItemView, Listed, NameView, RowView};
use bytes::Bytes;
use model::Key;
use serde::Serialize;
use service::{ListItem, ListRow, rfc3339};

/// The media type of newline-delimited JSON.
pub(crate) const NDJSON: &str = "application/x-ndjson";

pub(crate) fn append_json_line(buffer: &mut Vec<u8>, line: &impl Serialize) {
    // Serializing strings and numbers into memory cannot fail.
    let result = serde_json::to_writer(&mut *buffer, line);
    debug_assert!(result.is_ok());
    buffer.push(b'\n');
}

/// Converts a value for JSON output: to text if `as_text` is set and the value is valid UTF-8, and to base64
/// otherwise.
pub(crate) fn to_content(value: Option<&Bytes>, as_text: bool) -> Content {
    match value.filter(|_| as_text).and_then(|value| str::from_utf8(value).ok()) {
        Some(text) => Content { value: None, text: Some(text.to_owned()) },
        None => Content { value: value.cloned(), text: None },
    }
}

pub(crate) fn to_row_view(row: ListRow, as_text: bool) -> RowView {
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
    let (time, expires) = (rfc3339(dot.hlc.millis()), expires_ms.and_then(rfc3339));
    Listed { key, size, etag, content_type, dot: dot.to_string(), time, siblings, expires, value }
}

#[cfg(test)]
mod tests {
    use super::*;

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
