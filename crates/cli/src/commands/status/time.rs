//! Formats timestamps for display.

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
pub(super) fn format_age(time: &str, now: Timestamp) -> String {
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
