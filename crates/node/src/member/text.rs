//! Formats lists in messages to operators.

/// The maximum number of items, such as member names, that a message lists. The rest are only counted.
const LISTED_ITEMS_MAX: usize = 3;

/// Joins the first `LISTED_ITEMS_MAX` items and appends the number of omitted items.
pub fn format_truncated_list(items: &[String]) -> String {
    let listed: Vec<&str> = items.iter().take(LISTED_ITEMS_MAX).map(String::as_str).collect();
    match items.len().saturating_sub(LISTED_ITEMS_MAX) {
        0 => listed.join(", "),
        omitted => format!("{} and {omitted} more", listed.join(", ")),
    }
}
