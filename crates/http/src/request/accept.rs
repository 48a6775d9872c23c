//! Content negotiation: parses the `Accept` header (RFC 9110, 12.5.1) and sets `Vary`.

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;

/// The highest weight, which is also the default for a media range without `q=`.
const WEIGHT_MAX: u32 = 1_000;

/// Returns the media ranges in header order, each with its weight in thousandths, or with `None` if the
/// weight is malformed.
pub(crate) fn media_ranges(headers: &HeaderMap) -> impl Iterator<Item = (&str, Option<u32>)> {
    let lists = headers.get_all(header::ACCEPT).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media_type_pattern = parts.next().unwrap_or_default();
        let weight = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
        (media_type_pattern, weight.map_or(Some(WEIGHT_MAX), parse_weight))
    })
}

/// Returns whether the client lists exactly this media type, without rejecting it with `q=0`. A malformed
/// weight counts as acceptance.
pub(crate) fn accepts_explicitly(headers: &HeaderMap, media_type: &str) -> bool {
    media_ranges(headers).any(|(media_type_pattern, weight)| {
        media_type_pattern.eq_ignore_ascii_case(media_type) && weight != Some(0)
    })
}

/// Parses a weight from 0 to 1 with up to three decimals, and returns it in thousandths.
fn parse_weight(weight: &str) -> Option<u32> {
    let (integer, decimals) = weight.split_once('.').unwrap_or((weight, ""));
    let digits = format!("{integer}{decimals:0<3}");
    let is_valid =
        integer.len() == 1 && decimals.len() <= 3 && digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|weight| is_valid && *weight <= WEIGHT_MAX)
}

/// Adds `Vary: accept`, so that caches know that the response depends on that header.
pub(crate) fn with_vary_accept(mut response: Response) -> Response {
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_type_only_if_listed_with_nonzero_weight() {
        for (accept, expected) in [
            ("application/x-ndjson", true),
            ("application/json, Application/X-NDJSON;q=0.5", true),
            ("application/x-ndjson; q=1.0000", true),
            ("application/json, application/x-ndjson;q=0", false),
            ("application/x-ndjson ; Q=0.000", false),
            ("*/*", false),
            ("application/x-ndjsonp", false),
            ("", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.append(header::ACCEPT, HeaderValue::from_static("text/html"));
            headers.append(header::ACCEPT, HeaderValue::from_str(accept).unwrap());
            assert_eq!(accepts_explicitly(&headers, "application/x-ndjson"), expected, "{accept}");
        }
    }
}
