//! Formats timestamps and durations for display.

use command::output::sanitize;
use jiff::Timestamp;

/// Formats a timestamp as its age followed by the exact time, such as `3 s ago (2026-01-02T03:04:05Z)`.
pub(crate) fn format_time_and_age(time: &str, now: Timestamp) -> String {
    match time.parse::<Timestamp>() {
        Ok(timestamp) => format!("{} ({timestamp:.0})", format_age(time, now)),
        Err(_) => sanitize(time),
    }
}

/// Formats a timestamp as its age, such as `3 s ago`. Text that is not a timestamp is only sanitized.
pub(crate) fn format_age(time: &str, now: Timestamp) -> String {
    let Ok(timestamp) = time.parse::<Timestamp>() else { return sanitize(time) };
    let seconds = now.as_second().saturating_sub(timestamp.as_second());
    match seconds {
        ..0 => "just now".to_owned(),
        0..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        7_200..172_800 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

/// Formats a duration such as `30 ms`, `1.5 s`, `12 s` or `3 min 20 s`.
pub(crate) fn format_duration_ms(millis: u64) -> String {
    let seconds = millis / 1_000;
    match seconds {
        0 => format!("{millis} ms"),
        1..10 => format!("{:.1} s", millis as f64 / 1_000.0),
        10..120 => format!("{seconds} s"),
        _ => format!("{} min {} s", seconds / 60, seconds % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_relative_and_exact_time() {
        let format_after_seconds = |seconds: i64| {
            format_time_and_age(
                "2026-01-02T03:04:05Z",
                Timestamp::from_second(1_767_323_045 + seconds).unwrap(),
            )
        };
        assert_eq!(format_after_seconds(-5), "just now (2026-01-02T03:04:05Z)");
        assert_eq!(format_after_seconds(300), "5 min ago (2026-01-02T03:04:05Z)");
        assert_eq!(format_after_seconds(10_000), "2 h ago (2026-01-02T03:04:05Z)");
        assert_eq!(format_after_seconds(400_000), "4 days ago (2026-01-02T03:04:05Z)");
        assert_eq!(format_time_and_age("\u{1b}x", Timestamp::UNIX_EPOCH), "\u{fffd}x");
    }

    #[test]
    fn formats_durations() {
        assert_eq!(
            [
                format_duration_ms(0),
                format_duration_ms(9_940),
                format_duration_ms(61_000),
                format_duration_ms(200_000)
            ],
            ["0 ms", "9.9 s", "61 s", "3 min 20 s"]
        );
    }
}
