//! The rows of a listing as JSON, and values in JSON.

use api::{Content, FolderView, ItemView, Listed, NameView, RowView};
use axum::http::HeaderMap;
use bytes::Bytes;
use model::Key;

use crate::accept;
use crate::many::{ListItem, ListRow};
use crate::view::rfc3339;

/// Rows and operations, one JSON object a line.
pub(crate) const NDJSON: &str = "application/x-ndjson";

/// True when a client asks for one object a line.
pub(crate) fn wants_lines(sent: &HeaderMap) -> bool {
    accept::asks_for(sent, NDJSON)
}

/// True when this media type is that of one object a line, whatever its parameters.
pub(crate) fn is_ndjson(media_type: &str) -> bool {
    media_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(NDJSON)
}

/// A value as JSON shows it: as text where that was asked for and it is UTF-8, else as it is.
pub(crate) fn content(value: Option<&Bytes>, as_text: bool) -> Content {
    match value.filter(|_| as_text).and_then(|value| str::from_utf8(value).ok()) {
        Some(text) => Content { value: None, text: Some(text.to_owned()) },
        None => Content { value: value.cloned(), text: None },
    }
}

/// One row of a listing.
pub(crate) fn view(row: ListRow, as_text: bool) -> RowView {
    match row {
        ListRow::Folder(prefix) => RowView::Folder(FolderView { prefix }),
        ListRow::Key(key, None) => RowView::Name(NameView { key }),
        ListRow::Key(key, Some(item)) => {
            let Content { value, text } = content(item.value.as_ref(), as_text);
            RowView::Item(ItemView { listed: Listed { value, ..listed(key, item) }, text })
        }
    }
}

/// A key with what there is to know of it.
pub(crate) fn listed(key: Key, item: ListItem) -> Listed {
    let ListItem { size, value, etag, content_type, dot, siblings, expires_ms } = item;
    let (time, expires) = (rfc3339(dot.hlc.millis()), expires_ms.and_then(rfc3339));
    Listed { key, size, etag, content_type, dot: dot.to_string(), time, siblings, expires, value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_text_only_where_that_is_wanted_and_possible() {
        let json = |value: &[u8], as_text| {
            serde_json::to_string(&content(Some(&Bytes::copy_from_slice(value)), as_text)).unwrap()
        };
        assert_eq!(json(b"hi\n", true), r#"{"text":"hi\n"}"#);
        assert_eq!(json(b"hi\n", false), r#"{"value":"aGkK"}"#);
        assert_eq!(json(b"\xff", true), r#"{"value":"/w=="}"#);
    }
}
