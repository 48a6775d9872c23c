//! Parses the query parameters and headers of reads and writes: replica counts, timeouts, preconditions,
//! context tokens and TTLs.
//!
//! *Siblings* are the concurrent values of one key. A *context token* records the writes to a key that a
//! client has seen.
//!
//! A plain GET returns only the latest sibling. `If-Match` on a write therefore tests that sibling, and a write
//! without a context token then replaces only the siblings that the header lists.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use model::{HowMany, KEY_BYTES_MAX, Part, Preconditions, SiblingSelection, SpanRef, Tags, TraceParent};
use service::{CONTENT_TYPE_BYTES_MAX, ReadOptions, ValidationError, WriteOptions, check_timeout};
use thiserror::Error;

use crate::headers::{CONSISTENCY, CONTEXT, TRACE_PARENT};
use crate::problem::{Problem, ProblemKind};
use crate::request::target::Query;

/// The maximum value of `w` (the number of members that must store a write) and of `r` (the number that must
/// respond to a read).
pub(crate) const REPLICA_COUNT_MAX: u16 = 1_024;

/// The maximum number of keys on one page of a listing.
pub const LIST_LIMIT_MAX: usize = 1_000;

/// The number of keys on one page of a listing if the client sets no limit.
pub const LIST_LIMIT_DEFAULT: usize = 100;

pub(crate) fn parse_write_options(query: &mut Query, headers: &HeaderMap) -> Result<WriteOptions, Problem> {
    reject_date_only_condition(headers)?;
    let conditions = Preconditions {
        if_match: parse_etags(headers, &header::IF_MATCH)?.map(strengthen),
        if_none_match: parse_etags(headers, &header::IF_NONE_MATCH)?,
    };
    let trace = sampled_span(headers);
    Ok(WriteOptions {
        w: parse_write_level(query, headers)?,
        skips_read: parse_skips_read(query)?,
        timeout: parse_timeout(query)?,
        conditions,
        checks_locally: false,
        spares_lock: headers.contains_key(crate::headers::IMPORT),
        overwrites_possible_locks: crate::headers::overwrites_possible_locks(headers),
        trace,
        ..WriteOptions::default()
    })
}

pub(crate) fn parse_write_level(query: &mut Query, headers: &HeaderMap) -> Result<HowMany, Problem> {
    Ok(parse_replica_count(query, "w")?.or(forwarded_write_level(headers)))
}

/// Returns the level that a follower has chosen for the writes that name none.
pub(crate) fn forwarded_write_level(headers: &HeaderMap) -> HowMany {
    let is_local = headers.get(CONSISTENCY).is_some_and(|value| value == service::LOCAL_CONSISTENCY_HEADER.1);
    if is_local { HowMany::ONE } else { HowMany::Default }
}

/// Parses the `r` of a write.
pub(crate) fn parse_skips_read(query: &mut Query) -> Result<bool, Problem> {
    match query.take("r").as_deref() {
        None => Ok(false),
        Some(b"1") => Ok(true),
        Some(b"linearizable") => {
            let detail = "r=linearizable applies only to a GET or HEAD of one key. Nothing was read or stored; \
                          read each key in a request of its own, or give the write a condition.";
            Err(Problem::new(ProblemKind::BadParameter, detail))
        }
        Some(_) => {
            let detail = "On a write, 'r' can only be 1, which skips the read from other members. Nothing was \
                          stored; use 'w' to involve more members.";
            Err(Problem::new(ProblemKind::BadParameter, detail))
        }
    }
}

pub(crate) fn parse_read_options(
    query: &mut Query,
    method: &Method,
    headers: &HeaderMap,
) -> Result<ReadOptions, Problem> {
    let context = parse_context(headers)?;
    let trace = sampled_span(headers);
    let (r, timeout) = (parse_replica_count(query, "r")?, parse_timeout(query)?);
    let siblings = match query.take_bool("siblings")? {
        false => SiblingSelection::Winner,
        true if method == Method::HEAD => SiblingSelection::AllWithoutBody,
        true => SiblingSelection::All,
    };
    let part = parse_part(query)?;
    if part.is_some() && siblings != SiblingSelection::Winner {
        let detail = "'siblings' cannot be combined with 'field' or 'element'. Send only one of them.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    // Consul needs `raw` to return the bare value, which is the default here.
    if query.take("raw").is_some() && siblings != SiblingSelection::Winner {
        let detail =
            "'raw' returns one value, so it cannot be combined with 'siblings'. Send only one of them.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    Ok(ReadOptions { siblings, part, r, timeout, context, trace })
}

/// Parses the `field` or `element` parameter.
pub(crate) fn parse_part(query: &mut Query) -> Result<Option<Part>, Problem> {
    to_part(query.take("field"), query.take("element")).map_err(|reason| {
        Problem::new(ProblemKind::BadParameter, format!("{reason}. Nothing was read or stored."))
    })
}

/// Returns the field or the element that a request names, or the reason why the names are invalid.
pub(crate) fn to_part(
    field: Option<Vec<u8>>,
    element: Option<Vec<u8>>,
) -> Result<Option<Part>, &'static str> {
    match (field, element) {
        (Some(_), Some(_)) => Err("'field' cannot be combined with 'element'"),
        (Some(name), _) | (_, Some(name)) if name.len() > KEY_BYTES_MAX => {
            Err("A field name or an element is limited to 1,024 bytes")
        }
        (Some(name), None) => Ok(Some(Part::Field(name.into()))),
        (None, element) => Ok(element.map(|name| Part::Element(name.into()))),
    }
}

/// Parses `w` or `r` into a `HowMany`, which is the consistency level: a number of members, `quorum` or
/// `all`.
fn parse_replica_count(query: &mut Query, name: &str) -> Result<HowMany, Problem> {
    let Some(bytes) = query.take(name) else { return Ok(HowMany::default()) };
    let replica_count = std::str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok());
    let is_too_large =
        |count: &HowMany| matches!(count, HowMany::Members(number) if number.get() > REPLICA_COUNT_MAX);
    let is_write = name == "w";
    let unsuitable = if is_write { HowMany::Linearizable } else { HowMany::TwoZones };
    replica_count.filter(|count| !is_too_large(count) && *count != unsuitable).ok_or_else(|| {
        let zones = if is_write { "'two-zones', " } else { "'linearizable', " };
        let detail = format!(
            "'{name}' must be a number of members from 1 to {REPLICA_COUNT_MAX}, {zones}'quorum' or 'all'. Use \
             {name}=quorum, for example, or {name}=1 to involve only this node."
        );
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

pub(crate) fn parse_timeout(query: &mut Query) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = query.take("timeout") else { return Ok(None) };
    let timeout =
        parse_duration(&String::from_utf8_lossy(&bytes)).map_err(|_| ValidationError::InvalidTimeout)?;
    check_timeout(Some(timeout))?;
    Ok(Some(timeout))
}

/// Consumes `values`. Returns whether to include values, and whether as text.
pub(crate) fn parse_values(query: &mut Query) -> Result<(bool, bool), Problem> {
    Ok(match query.take("values").as_deref() {
        None | Some(b"false") => (false, false),
        Some(b"true") => (true, false),
        Some(b"text") => (true, true),
        Some(_) => {
            let detail = "'values' must be true (base64), text (plain text if the value is UTF-8) or false.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    })
}

/// Parses the entity tags of a precondition header, if it is present. Repeated headers are combined into one
/// list.
pub(crate) fn parse_etags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    let lines: Option<Vec<&str>> = headers.get_all(name).iter().map(|line| line.to_str().ok()).collect();
    match lines {
        Some(lines) if lines.is_empty() => Ok(None),
        lines => lines
            .and_then(|lines| lines.join(",").parse().ok())
            .map(without_encodings)
            .map(Some)
            .ok_or_else(|| {
                let detail = format!(
                    "{name} must be '*' or a comma-separated list of entity tags in double quotes. Send the \
                 ETag of a GET unchanged."
                );
                Problem::new(ProblemKind::BadHeader, detail)
            }),
    }
}

/// Drops the suffix that a proxy such as Caddy or Apache adds to a tag when it compresses a response, as in `TAG-gzip`.
/// The node's own tags are hexadecimal.
fn without_encoding(tag: &str) -> &str {
    tag.split_once('-').map_or(tag, |(tag, _)| tag)
}

/// Applies [`without_encoding`] to each tag.
pub(crate) fn without_encodings(tags: Tags) -> Tags {
    let Tags::These(tags) = tags else { return tags };
    Tags::These(tags.iter().map(|tag| without_encoding(tag).to_owned()).collect())
}

/// Drops the `W/` of weak tags. A proxy adds it when it compresses a response, but the tag still identifies one version
/// of the value, which is all that a write needs.
fn strengthen(tags: Tags) -> Tags {
    let Tags::These(tags) = tags else { return tags };
    Tags::These(tags.iter().map(|tag| tag.strip_prefix("W/").unwrap_or(tag).to_owned()).collect())
}

/// Rejects a write that has `If-Unmodified-Since` without `If-Match`.
///
/// Clocks differ between nodes, so the node cannot evaluate the date. It cannot ignore the date either,
/// because the write would silently become unconditional. The other date conditions need no error: RFC 9110
/// says to ignore `If-Unmodified-Since` if `If-Match` is present (13.1.4), and to ignore `If-Modified-Since`
/// on writes (13.1.3).
fn reject_date_only_condition(headers: &HeaderMap) -> Result<(), Problem> {
    if !headers.contains_key(header::IF_UNMODIFIED_SINCE) || headers.contains_key(header::IF_MATCH) {
        return Ok(());
    }
    let detail = "If-Unmodified-Since alone is not supported on a write. Nothing was stored; send the ETag \
                  of a GET in If-Match instead.";
    Err(Problem::new(ProblemKind::UnsupportedCondition, detail))
}

/// Returns the request's parent span. A malformed header is ignored, as the standard requires.
pub(crate) fn parse_trace_parent(headers: &HeaderMap) -> Option<TraceParent> {
    headers.get(&TRACE_PARENT)?.to_str().ok()?.parse().ok()
}

/// Returns the span in `traceparent` if the caller has sampled the trace, that is, chosen to record it.
pub(crate) fn sampled_span(headers: &HeaderMap) -> Option<SpanRef> {
    parse_trace_parent(headers).filter(|parent| parent.sampled).map(|parent| parent.span)
}

/// Returns the `Content-Type` to store with a value.
pub(crate) fn parse_content_type(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = single_header(headers, &header::CONTENT_TYPE)? else {
        return Ok(None);
    };
    let text = value.to_str().ok().filter(|text| text.len() <= CONTENT_TYPE_BYTES_MAX);
    let text = text.ok_or_else(|| {
        let detail = format!(
            "Content-Type must be printable ASCII of at most {CONTENT_TYPE_BYTES_MAX} bytes. Nothing was \
             stored; send a shorter one, or omit it."
        );
        Problem::new(ProblemKind::BadHeader, detail)
    })?;
    check_content_type(text)
        .map_err(|reason| Problem::new(ProblemKind::BadHeader, format!("{reason}. Nothing was stored.")))?;
    Ok(Some(text.to_owned()).filter(|text| !text.is_empty()))
}

/// Rejects the content types of counters, hashes and sets. A client that writes back what it has read would otherwise
/// turn such a value into a plain one, which would still look the same.
pub(crate) fn check_content_type(content_type: &str) -> Result<(), String> {
    api::type_name(content_type).map_or(Ok(()), |name| {
        Err(format!(
            "This content type is reserved for a {name}. Use 'incr' for a counter, 'field' for a hash and 'element' for a \
             set, or store a value of another content type"
        ))
    })
}

/// Returns the request's context token without verifying it.
pub(crate) fn parse_context(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = single_header(headers, &CONTEXT)? else {
        return Ok(None);
    };
    let context_token = value.to_str().map_err(|_| {
        let detail =
            "A context token must be printable ASCII. Send the Mangrove-Context of a GET unchanged, or omit \
             the header.";
        Problem::new(ProblemKind::BadContext, detail)
    })?;
    Ok(Some(context_token.to_owned()))
}

/// Returns the value of a header, or an error if the header is repeated.
pub(crate) fn single_header<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a HeaderValue>, Problem> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (value, None) => Ok(value),
        _ => {
            let detail = format!("The header {name} appears more than once. Send it once.");
            Err(Problem::new(ProblemKind::BadHeader, detail))
        }
    }
}

/// Rejects `Content-Range` and `Content-Encoding`. Values are stored whole and unchanged, so the meaning of
/// these headers would be lost.
pub(crate) fn reject_partial_or_encoded_body(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::CONTENT_RANGE) {
        let detail = "Partial writes are not supported. Nothing was stored; send the whole value without \
                      Content-Range.";
        return Err(Problem::new(ProblemKind::BadHeader, detail));
    }
    let lines = headers.get_all(header::CONTENT_ENCODING).iter().map(HeaderValue::as_bytes);
    let mut encodings = lines.flat_map(|line| line.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    if encodings.all(|encoding| encoding.is_empty() || encoding.eq_ignore_ascii_case(b"identity")) {
        return Ok(());
    }
    let detail = "Content-Encoding is not stored, so a GET could not return it. Nothing was stored; send \
                  the value decoded, or send it unchanged with a Content-Type that describes its format.";
    Err(Problem::new(ProblemKind::UnsupportedEncoding, detail)
        .with_header(header::ACCEPT_ENCODING, HeaderValue::from_static("identity")))
}

/// Returns whether `If-None-Match` matches this version, meaning that the client already has it.
pub(crate) fn matches_if_none_match(headers: &HeaderMap, etag: &HeaderValue) -> bool {
    let etag = etag.to_str().unwrap_or_default().trim_matches('"');
    parse_etags(headers, &header::IF_NONE_MATCH).ok().flatten().is_some_and(|tags| tags.names(etag, true))
}

/// The units that a duration may use. Months and years are excluded, because users could easily mistake `M`
/// (months) for minutes.
const DURATION_UNITS: [&str; 6] = ["ms", "s", "m", "h", "d", "w"];

/// The maximum length of client input that is quoted in an error message.
const EXCERPT_CHARS_MAX: usize = 64;

/// The error for a string that [`parse_duration`] cannot parse.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("a duration must be a number with its unit (ms, s, m for minutes, h, d, w), not '{excerpt}'")]
pub struct ParseDurationError {
    /// The input, truncated if it is long.
    pub excerpt: String,
}

/// Parses a time to live or a timeout, such as `30s`, `1.5h` or `1h 30m`. The range is not checked.
///
/// # Errors
/// Returns [`ParseDurationError`] if the text is malformed or uses an unsupported unit.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    let units = text.split(|character: char| !character.is_alphabetic()).filter(|unit| !unit.is_empty());
    let has_valid_units =
        units.clone().count() > 0 && units.clone().all(|unit| DURATION_UNITS.contains(&unit));
    let parsed = has_valid_units.then(|| humantime::parse_duration(text).ok()).flatten();
    parsed.ok_or_else(|| ParseDurationError { excerpt: text.chars().take(EXCERPT_CHARS_MAX).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_duration_only_with_supported_units() {
        for (text, millis) in [
            ("1ms", 1),
            ("30s", 30_000),
            ("5m", 300_000),
            ("1h 30m", 5_400_000),
            ("1h30m", 5_400_000),
            ("0.5s", 500),
            ("1.5h", 5_400_000),
            ("7d", 604_800_000),
            ("2w", 1_209_600_000),
            ("0s", 0),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in
            ["1M", "1month", "1y", "2years", "1us", "1ns", "30", "0", "", "s", "-1s", "1S", "1,5h", "1h M"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        let error = parse_duration(&"9".repeat(1_000)).unwrap_err();
        assert_eq!(error.excerpt.len(), EXCERPT_CHARS_MAX);
    }
}
