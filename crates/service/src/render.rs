//! Renders stored values for clients. Nodes and `mangrove quarantine` share this function.

use api::{COUNTER_CONTENT_TYPE, HASH_CONTENT_TYPE, HashView, SET_CONTENT_TYPE, SetView};
use bytes::Bytes;
use model::Contents;

/// Returns the bytes and the content type that represent a value.
pub fn render(contents: Contents) -> (Bytes, Option<String>) {
    let (json, content_type) = match contents {
        Contents::Plain { bytes, content_type } => return (bytes, content_type),
        Contents::Counter(number) => (serde_json::to_vec(&number), COUNTER_CONTENT_TYPE),
        Contents::Hash(fields) => (serde_json::to_vec(&HashView::new(&*fields)), HASH_CONTENT_TYPE),
        Contents::Set(elements) => (serde_json::to_vec(&SetView::new(&*elements)), SET_CONTENT_TYPE),
    };
    // Serializing strings and numbers cannot fail.
    (json.unwrap_or_default().into(), Some(content_type.to_owned()))
}
