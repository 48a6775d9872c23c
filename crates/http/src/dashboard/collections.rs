//! Renders hashes and sets as tables.

use api::{Content, HASH_CONTENT_TYPE, HashView, SET_CONTENT_TYPE, SetView};
use maud::{Html, html};
use model::{Key, prefix_from_percent};
use service::SiblingData;

use super::format::{display_name, format_bytes, format_count, percent_encode, pluralize};

/// Only concurrent writes can give a value more fields or elements than this.
const ROWS_MAX: usize = 1_024;
const FIELD_PREVIEW_CHARS: usize = 256;
const FIELD_PREVIEW_HEX_BYTES: usize = 16;

/// Returns `None` unless the sibling is a hash or a set. `download_key` is the key if a GET returns this sibling.
pub(super) fn render_collection(sibling: &SiblingData, download_key: Option<&Key>) -> Option<Html> {
    let (row_count, table) = match sibling.content_type.as_deref()? {
        HASH_CONTENT_TYPE => {
            let HashView { fields } = serde_json::from_slice(&sibling.value).ok()?;
            let mut fields: Vec<_> =
                fields.into_iter().map(|(name, value)| (decode_name(&name), value)).collect();
            // Percent-encoding changes the order.
            fields.sort_by(|(first, _), (second, _)| first.cmp(second));
            let table = html! {
                thead { tr { th { (pluralize(fields.len() as u64, "field", "fields")) } th { "value" } } }
                tbody {
                    @for (name, value) in fields.iter().take(ROWS_MAX) {
                        tr { th scope="row" { (render_name(name)) } td { (render_field_value(name, value, download_key)) } }
                    }
                }
            };
            (fields.len(), table)
        }
        SET_CONTENT_TYPE => {
            let SetView { elements } = serde_json::from_slice(&sibling.value).ok()?;
            let table = html! {
                thead { tr { th { (pluralize(elements.len() as u64, "element", "elements")) } } }
                tbody { @for element in elements.iter().take(ROWS_MAX) { tr { td { (render_name(&decode_name(element))) } } } }
            };
            (elements.len(), table)
        }
        _ => return None,
    };
    Some(html! {
        div.scrolls.collection tabindex="0" { table { (table) } }
        @if row_count > ROWS_MAX { p.quiet { "The table shows the first " (format_count(ROWS_MAX as u64)) "." } }
    })
}

fn decode_name(encoded: &str) -> Vec<u8> {
    prefix_from_percent(encoded).unwrap_or_else(|_| encoded.into())
}

fn render_name(name: &[u8]) -> Html {
    html! { @if name.is_empty() { small { "(empty)" } } @else { bdi { (display_name(name)) } } }
}

fn render_field_value(name: &[u8], content: &Content, download_key: Option<&Key>) -> Html {
    let (preview, size, is_truncated) = if let Some(text) = &content.text {
        let start: String = text.chars().take(FIELD_PREVIEW_CHARS).collect();
        (html! { bdi { (start) } }, text.len(), start.len() < text.len())
    } else {
        let bytes = content.value.as_deref().unwrap_or_default();
        let hex: Vec<String> =
            bytes.iter().take(FIELD_PREVIEW_HEX_BYTES).map(|byte| format!("{byte:02x}")).collect();
        (html! { code { (hex.join(" ")) } }, bytes.len(), hex.len() < bytes.len())
    };
    html! {
        @if size == 0 { small { "(empty)" } } @else { (preview) }
        @if is_truncated {
            "\u{2026} "
            small {
                (format_bytes(size as u64))
                @if let Some(key) = download_key {
                    " " a href={ "/v1/kv?key=" (key.to_percent()) "&field=" (percent_encode(name)) } download=(display_name(name)) { "Download" }
                }
            }
        }
    }
}
