//! Numbers, times and keys as people read them.

pub(super) use api::format::{format_bytes as bytes, format_count};
use maud::{Markup, html};
use model::Key;

use crate::view::rfc3339;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A length of time, by its greatest unit: `9 s`, `3 min`, `5 h`, `2 days`.
pub(super) fn span(millis: u64) -> String {
    match millis {
        0..MINUTE_MS => format!("{} s", millis / SECOND_MS),
        MINUTE_MS..HOUR_MS => format!("{} min", millis / MINUTE_MS),
        HOUR_MS..DAY_MS => format!("{} h", millis / HOUR_MS),
        _ => counted(millis / DAY_MS, "day", "days"),
    }
}

/// The time of day, and the day where it is not the last one: `18:03:12 UTC`.
pub(super) fn clock(at_ms: u64, now_ms: u64) -> String {
    let text = rfc3339(at_ms).unwrap_or_default();
    let (day, time) = text.split_once('T').unwrap_or_default();
    let time = time.get(..8).unwrap_or_default();
    if now_ms.abs_diff(at_ms) < DAY_MS { format!("{time} UTC") } else { format!("{day} {time} UTC") }
}

/// How long ago something was; the time itself for programs, and for whoever points at it.
pub(super) fn ago(at_ms: u64, now_ms: u64) -> Markup {
    let datetime = rfc3339(at_ms).unwrap_or_default();
    let ago = match now_ms.saturating_sub(at_ms) {
        ..SECOND_MS => "just now".to_owned(),
        ago => format!("{} ago", span(ago)),
    };
    html! { time datetime=(datetime) title=(clock(at_ms, now_ms)) { (ago) } }
}

/// `1 key`, `2,000 keys`.
pub(super) fn counted(count: u64, one: &str, several: &str) -> String {
    format!("{} {}", format_count(count), if count == 1 { one } else { several })
}

/// Names as a sentence has them, the first few: `n1, n2 and 7 more`.
pub(super) fn names(names: &[&str]) -> String {
    const NAMED: usize = 3;
    match names {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] if names.len() <= NAMED => format!("{} and {last}", first.join(", ")),
        _ => {
            let first: Vec<&str> = names.iter().take(NAMED - 1).copied().collect();
            format!("{} and {} more", first.join(", "), names.len() - first.len())
        }
    }
}

/// Any bytes as they may stand in a link's query.
pub(super) fn query(bytes: impl AsRef<[u8]>) -> String {
    let encode = |byte: &u8| match byte {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' | b'/' => {
            char::from(*byte).to_string()
        }
        byte => format!("%{byte:02X}"),
    };
    bytes.as_ref().iter().map(encode).collect()
}

/// A key for people: as it is where every character of it can be seen, else percent-encoded.
pub(super) fn key(key: &Key) -> String {
    match std::str::from_utf8(key.as_bytes()) {
        Ok(text) if text.chars().all(is_seen) => text.to_owned(),
        _ => key.to_percent(),
    }
}

/// Neither a control character nor one that changes the order or the look of those around it.
fn is_seen(letter: char) -> bool {
    !letter.is_control()
        && !matches!(letter, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_numbers_read_well() {
        let spans = [0, 9_999, 60_000, 3_599_999, 7_200_000, 86_400_000, 200_000_000].map(span);
        assert_eq!(spans, ["0 s", "9 s", "1 min", "59 min", "2 h", "1 day", "2 days"]);
        assert_eq!(clock(1_700_000_000_000, 1_700_000_009_000), "22:13:20 UTC");
        assert_eq!(clock(1_700_000_000_000, 1_800_000_000_000), "2023-11-14 22:13:20 UTC");
        assert_eq!(names(&["a", "b", "c"]), "a, b and c");
        assert_eq!(names(&["a", "b", "c", "d"]), "a, b and 2 more");
        let markup = ago(1_700_000_000_000, 1_700_000_009_000).into_string();
        assert_eq!(
            markup,
            r#"<time datetime="2023-11-14T22:13:20.000Z" title="22:13:20 UTC">9 s ago</time>"#
        );
    }

    #[test]
    fn a_key_that_would_look_like_another_is_shown_encoded() {
        let shown = |bytes: &[u8]| key(&Key::new(bytes.to_vec()).unwrap());
        assert_eq!(shown("caf\u{e9}/men\u{fc} 1".as_bytes()), "caf\u{e9}/men\u{fc} 1");
        assert_eq!(shown(b"a\nb"), "a%0Ab");
        assert_eq!(shown("a\u{202e}b".as_bytes()), "a%E2%80%AEb");
        assert_eq!(shown(b"\xff"), "%FF");
    }
}
