//! Formats numbers, times and keys for display.

pub(super) use api::format::{format_bytes, format_count};
use maud::{Html, html};
use model::Key;
use service::rfc3339;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Formats a duration in its largest unit, such as `9 s`, `3 min`, `5 h` or `2 days`.
pub(super) fn duration(millis: u64) -> String {
    match millis {
        0..MINUTE_MS => format!("{} s", millis / SECOND_MS),
        MINUTE_MS..HOUR_MS => format!("{} min", millis / MINUTE_MS),
        HOUR_MS..DAY_MS => format!("{} h", millis / HOUR_MS),
        _ => pluralize(millis / DAY_MS, "day", "days"),
    }
}

/// Like `duration`, but rounds up to a whole number of the unit.
pub(super) fn duration_rounded_up(millis: u64) -> String {
    let unit_ms = [DAY_MS, HOUR_MS, MINUTE_MS].into_iter().find(|unit| millis >= *unit).unwrap_or(SECOND_MS);
    duration(millis.div_ceil(unit_ms).saturating_mul(unit_ms))
}

/// Formats a time as `18:03:12 UTC`. The date is included if the time differs from `now_ms` by a day or more.
pub(super) fn utc_time(at_ms: u64, now_ms: u64) -> String {
    let text = rfc3339(at_ms).unwrap_or_default();
    let (day, time) = text.split_once('T').unwrap_or_default();
    let time = time.get(..8).unwrap_or_default();
    if now_ms.abs_diff(at_ms) < DAY_MS { format!("{time} UTC") } else { format!("{day} {time} UTC") }
}

/// Renders a relative time such as `9 s ago`, with the absolute time in the `datetime` attribute and the
/// tooltip.
pub(super) fn time_ago(at_ms: u64, now_ms: u64) -> Html {
    let datetime = rfc3339(at_ms).unwrap_or_default();
    let text = match now_ms.saturating_sub(at_ms) {
        ..SECOND_MS => "just now".to_owned(),
        elapsed_ms => format!("{} ago", duration(elapsed_ms)),
    };
    html! { time datetime=(datetime) title=(utc_time(at_ms, now_ms)) { (text) } }
}

/// Like `time_ago`, for a time in the future: `in 9 s`.
pub(super) fn time_until(at_ms: u64, now_ms: u64) -> Html {
    let datetime = rfc3339(at_ms).unwrap_or_default();
    html! { time datetime=(datetime) title=(utc_time(at_ms, now_ms)) { "in " (duration(at_ms.saturating_sub(now_ms))) } }
}

/// Formats a count with its noun, such as `1 key` or `2,000 keys`.
pub(super) fn pluralize(count: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", format_count(count), if count == 1 { singular } else { plural })
}

/// Joins names for use in a sentence, and abbreviates a long list: `n1, n2 and 7 more`.
pub(super) fn join_names(names: &[&str]) -> String {
    const NAMES_MAX: usize = 3;
    match names {
        [] => String::new(),
        [only] => (*only).to_owned(),
        [leading_names @ .., last] if names.len() <= NAMES_MAX => {
            format!("{} and {last}", leading_names.join(", "))
        }
        _ => {
            let leading_names: Vec<&str> = names.iter().take(NAMES_MAX - 1).copied().collect();
            format!("{} and {} more", leading_names.join(", "), names.len() - leading_names.len())
        }
    }
}

/// Percent-encodes bytes for use in a query string.
pub(super) fn percent_encode(bytes: impl AsRef<[u8]>) -> String {
    let encode = |byte: &u8| match byte {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' | b'/' => {
            char::from(*byte).to_string()
        }
        byte => format!("%{byte:02X}"),
    };
    bytes.as_ref().iter().map(encode).collect()
}

/// Returns a key as text if all of its characters are printable, and percent-encoded otherwise.
pub(super) fn display_key(key: &Key) -> String {
    display_name(key.as_bytes())
}

/// Like `display_key`, for a prefix, a field name or an element.
pub(super) fn display_name(name: &[u8]) -> String {
    match std::str::from_utf8(name) {
        Ok(text) if text.chars().all(is_printable) => text.to_owned(),
        _ => model::prefix_to_percent(name),
    }
}

/// Replaces the middle of a name that has more than `chars_max` characters, because names tend to differ at their ends.
pub(super) fn shorten(name: &str, chars_max: usize) -> String {
    let count = name.chars().count();
    if count <= chars_max {
        return name.to_owned();
    }
    let tail = chars_max / 2;
    name.chars()
        .take(chars_max.saturating_sub(tail + 1))
        .chain(['\u{2026}'])
        .chain(name.chars().skip(count - tail))
        .collect()
}

/// Returns false for control characters, and for invisible characters that change the direction or appearance
/// of the surrounding text.
pub(super) fn is_printable(character: char) -> bool {
    !character.is_control()
        && !matches!(character, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations_times_and_name_lists() {
        let durations = [0, 9_999, 60_000, 3_599_999, 7_200_000, 86_400_000, 200_000_000].map(duration);
        assert_eq!(durations, ["0 s", "9 s", "1 min", "59 min", "2 h", "1 day", "2 days"]);
        let rounded_up = [0, 10_001, 59_001, 60_000, 90_000, 86_400_001].map(duration_rounded_up);
        assert_eq!(rounded_up, ["0 s", "11 s", "1 min", "1 min", "2 min", "2 days"]);
        assert_eq!(utc_time(1_700_000_000_000, 1_700_000_009_000), "22:13:20 UTC");
        assert_eq!(utc_time(1_700_000_000_000, 1_800_000_000_000), "2023-11-14 22:13:20 UTC");
        assert_eq!(join_names(&["a", "b", "c"]), "a, b and c");
        assert_eq!(join_names(&["a", "b", "c", "d"]), "a, b and 2 more");
        let markup = time_ago(1_700_000_000_000, 1_700_000_009_000).into_string();
        assert_eq!(
            markup,
            r#"<time datetime="2023-11-14T22:13:20.000Z" title="22:13:20 UTC">9 s ago</time>"#
        );
    }

    #[test]
    fn percent_encodes_keys_with_unprintable_characters() {
        let display = |bytes: &[u8]| display_key(&Key::new(bytes.to_vec()).unwrap());
        assert_eq!(display("caf\u{e9}/men\u{fc} 1".as_bytes()), "caf\u{e9}/men\u{fc} 1");
        assert_eq!(display(b"a\nb"), "a%0Ab");
        assert_eq!(display("a\u{202e}b".as_bytes()), "a%E2%80%AEb");
        assert_eq!(display(b"\xff"), "%FF");
    }
}
