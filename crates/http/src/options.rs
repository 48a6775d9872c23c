//! The options of a read or a write: how many members take part, how long that may take, and conditions.
//!
//! `If-Match` holds only if it names every sibling, not just the one that a plain GET shows: a write without a context token
//! replaces all of them, and would otherwise replace some that its client has not seen.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use bytes::Bytes;
use model::{HowMany, Preconditions, SpanRef, Tags, TraceParent};
use thiserror::Error;

use super::CONTENT_TYPE_BYTES_MAX;
use crate::TIMEOUT_MAX;
use crate::problem::{Problem, ProblemKind};
use crate::target::Query;
use crate::view::rfc3339;

/// The shortest time that a request may be given: they are counted in milliseconds.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// The greatest `w` and `r`.
pub(crate) const REPLICA_COUNT_MAX: u16 = 1_024;

/// The options of a PUT or a DELETE.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// How many members must have stored it durably before it is answered.
    pub w: HowMany,
    /// How long that may take, 1 ms to [`TIMEOUT_MAX`]; `None`: the service's default.
    pub timeout: Option<Duration>,
    /// What must hold of the values shown, in the instant of the write.
    pub conditions: Preconditions,
    /// The request's span, where it is traced.
    pub trace: Option<SpanRef>,
}

/// The options of a GET or a HEAD.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// How many members must have said what they hold.
    pub r: HowMany,
    /// As in [`WriteOptions`].
    pub timeout: Option<Duration>,
    /// A context token as sent, not opened yet: what it covers must be known here before this is answered.
    pub context: Option<String>,
    /// As in [`WriteOptions`].
    pub trace: Option<SpanRef>,
}

impl WriteOptions {
    pub(crate) fn from_request(query: &mut Query, headers: &HeaderMap) -> Result<Self, Problem> {
        reject_date_condition(headers)?;
        let conditions = Preconditions {
            if_match: parse_etags(headers, &header::IF_MATCH)?,
            if_none_match: parse_etags(headers, &header::IF_NONE_MATCH)?,
        };
        let trace = sampled_span(headers);
        Ok(Self { w: parse_replica_count(query, "w")?, timeout: parse_timeout(query)?, conditions, trace })
    }
}

impl ReadOptions {
    pub(crate) fn from_request(query: &mut Query, headers: &HeaderMap) -> Result<Self, Problem> {
        let context = parse_context(headers)?;
        let trace = sampled_span(headers);
        Ok(Self { r: parse_replica_count(query, "r")?, timeout: parse_timeout(query)?, context, trace })
    }
}

pub(crate) fn parse_replica_count(query: &mut Query, name: &str) -> Result<HowMany, Problem> {
    let Some(bytes) = query.take(name) else { return Ok(HowMany::default()) };
    let count = std::str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok());
    let count =
        count.filter(|count| !matches!(count, HowMany::Members(number) if number.get() > REPLICA_COUNT_MAX));
    count.ok_or_else(|| {
        let detail = format!(
            "'{name}' is a number of members from 1 to {REPLICA_COUNT_MAX}, or 'quorum', or 'all'. Write {name}=quorum, or leave it out for \
             this node alone."
        );
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

pub(crate) fn parse_timeout(query: &mut Query) -> Result<Option<Duration>, Problem> {
    let Some(bytes) = query.take("timeout") else { return Ok(None) };
    let parsed = parse_ttl(&String::from_utf8_lossy(&bytes)).ok();
    let parsed = parsed.filter(|duration| (TIMEOUT_MIN..=TIMEOUT_MAX).contains(duration));
    parsed.map(Some).ok_or_else(|| {
        let detail = format!(
            "'timeout' is a time with its unit, from 1 ms to {} s. Write timeout=2s, or leave it out.",
            TIMEOUT_MAX.as_secs()
        );
        Problem::new(ProblemKind::BadParameter, detail)
    })
}

/// The tags of a condition, if it is there; its header may come in several lines, which are one list.
pub(crate) fn parse_etags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    let lines: Option<Vec<&str>> = headers.get_all(name).iter().map(|line| line.to_str().ok()).collect();
    match lines {
        Some(lines) if lines.is_empty() => Ok(None),
        lines => lines.and_then(|lines| lines.join(",").parse().ok()).map(Some).ok_or_else(|| {
            let detail = format!(
                "{name} holds '*', or entity tags in double quotes with commas between. Nothing was done; send the ETag of a \
                 GET as it is."
            );
            Problem::new(ProblemKind::BadHeader, detail)
        }),
    }
}

/// A write that says "only if" must not be done as if it did not, and by time that cannot be judged: clocks differ. Beside
/// If-Match the date says nothing (RFC 9110, 13.1.4), and If-Modified-Since says something of reads alone (13.1.3).
fn reject_date_condition(headers: &HeaderMap) -> Result<(), Problem> {
    if !headers.contains_key(header::IF_UNMODIFIED_SINCE) || headers.contains_key(header::IF_MATCH) {
        return Ok(());
    }
    let detail = "If-Unmodified-Since alone is not supported on a write, and nothing was stored. Send the ETag of a GET in \
                  If-Match instead.";
    Err(Problem::new(ProblemKind::UnsupportedCondition, detail))
}

/// What a client is shown of a key whose state does not meet its condition.
pub(crate) fn condition_failed(etag: Option<String>, siblings: usize, context: Option<String>) -> Problem {
    let reason = match siblings {
        0 => "There is no value under the key".to_owned(),
        1 => "The key's value is not what the condition says".to_owned(),
        _ => format!(
            "The key has {siblings} siblings, and If-Match must name each: GET it with ?siblings=true"
        ),
    };
    let detail = format!(
        "{reason}, as this node sees it. Nothing was stored; GET the key, and write again with the ETag of that answer."
    );
    precondition_problem(detail, etag, siblings, context)
}

/// The same where only a certain version was to be read.
pub(crate) fn version_mismatch(etag: &str, siblings: usize) -> Problem {
    let detail = "The key's value is not the one that If-Match says, as this node sees it. GET it without If-Match for what is \
                  there.";
    precondition_problem(detail.to_owned(), Some(etag.to_owned()), siblings, None)
}

fn precondition_problem(
    detail: String,
    etag: Option<String>,
    siblings: usize,
    context: Option<String>,
) -> Problem {
    let to_header_value = |text: String| HeaderValue::from_str(&text).ok();
    let mut problem =
        Problem::new(ProblemKind::ConditionFailed, detail).with_header(SIBLINGS, HeaderValue::from(siblings));
    if let Some(etag) = etag.and_then(|etag| to_header_value(format!("\"{etag}\""))) {
        problem = problem.with_header(header::ETAG, etag);
    }
    match context.and_then(to_header_value) {
        Some(context_token) => problem.with_header(CONTEXT, context_token),
        None => problem,
    }
}

// The headers that a request on a key may carry, checked, and those that its answer does.

/// `Mangrove-Context`: a context token, both ways.
pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("mangrove-context");
/// `Mangrove-Siblings`: how many siblings the key has.
pub(crate) const SIBLINGS: HeaderName = HeaderName::from_static("mangrove-siblings");

/// `Mangrove-Copies`: how many members are known to store a write that more were to.
pub(crate) const COPIES: HeaderName = HeaderName::from_static("mangrove-copies");

/// `Mangrove-Expires`: when the value shown expires; not there where it does not.
pub(crate) const EXPIRES: HeaderName = HeaderName::from_static("mangrove-expires");

/// `Mangrove-As-Of`: what more than half of the members held at that time is in the answer, or was replaced.
pub(crate) const AS_OF: HeaderName = HeaderName::from_static("mangrove-as-of");

/// `traceparent`: the caller's span, as W3C Trace Context has it.
pub(crate) const TRACE_PARENT: HeaderName = HeaderName::from_static("traceparent");

/// The span that a request hangs under. What is no such header counts as none: that is the standard's rule.
pub(crate) fn parse_trace_parent(headers: &HeaderMap) -> Option<TraceParent> {
    headers.get(&TRACE_PARENT)?.to_str().ok()?.parse().ok()
}

/// The same where it is recorded.
pub(crate) fn sampled_span(headers: &HeaderMap) -> Option<SpanRef> {
    parse_trace_parent(headers).filter(|parent| parent.sampled).map(|parent| parent.span)
}

/// A time in milliseconds since 1970, as a header shows it.
pub(crate) fn timestamp_header(millis: Option<u64>) -> Option<HeaderValue> {
    HeaderValue::from_str(&rfc3339(millis?)?).ok()
}

/// The Content-Type to keep with a value.
pub(crate) fn parse_content_type(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = single_header(headers, &header::CONTENT_TYPE)? else {
        return Ok(None);
    };
    let text = value.to_str().ok().filter(|text| text.len() <= CONTENT_TYPE_BYTES_MAX);
    let text = text.ok_or_else(|| {
        let detail = format!(
            "A Content-Type is printable ASCII of at most {CONTENT_TYPE_BYTES_MAX} bytes. Nothing was stored; \
             send a shorter one, or none."
        );
        Problem::new(ProblemKind::BadHeader, detail)
    })?;
    Ok(Some(text.to_owned()).filter(|text| !text.is_empty()))
}

/// The context token, not opened.
pub(crate) fn parse_context(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = single_header(headers, &CONTEXT)? else {
        return Ok(None);
    };
    let context_token = value.to_str().map_err(|_| {
        let detail =
            "A context token is printable ASCII. Send the Mangrove-Context of a GET unchanged, or none.";
        Problem::new(ProblemKind::BadContext, detail)
    })?;
    Ok(Some(context_token.to_owned()))
}

/// A header that may be there once.
pub(crate) fn single_header<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a HeaderValue>, Problem> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (value, None) => Ok(value),
        _ => {
            let detail = format!("The header {name} is there more than once. Send it once.");
            Err(Problem::new(ProblemKind::BadHeader, detail))
        }
    }
}

/// A value is stored whole and as it is: what would be lost is refused.
pub(crate) fn reject_partial_or_encoded(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::CONTENT_RANGE) {
        let detail = "A value is written whole. Nothing was stored; send all of it, without Content-Range.";
        return Err(Problem::new(ProblemKind::BadHeader, detail));
    }
    let lines = headers.get_all(header::CONTENT_ENCODING).iter().map(HeaderValue::as_bytes);
    let mut encodings = lines.flat_map(|line| line.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    if encodings.all(|encoding| encoding.is_empty() || encoding.eq_ignore_ascii_case(b"identity")) {
        return Ok(());
    }
    let detail = "A Content-Encoding is not kept, so a GET could not give it back. Nothing was stored; send the value \
                  decoded, or as it is with a Content-Type that names its form.";
    Err(Problem::new(ProblemKind::UnsupportedEncoding, detail)
        .with_header(header::ACCEPT_ENCODING, HeaderValue::from_static("identity")))
}

/// An entity tag in its quotes.
pub(crate) fn etag_header(tag: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::from_maybe_shared(Bytes::from(["\"", tag, "\""].concat()))
        .map_err(|_| Problem::internal("an entity tag that no header can hold"))
}

/// True when If-None-Match says that the client holds this version.
pub(crate) fn matches_if_none_match(headers: &HeaderMap, etag: &HeaderValue) -> bool {
    let lists = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|list| list.to_str().ok());
    let mut tags = lists.flat_map(|list| list.split(',')).map(str::trim);
    tags.any(|tag| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag).as_bytes() == etag.as_bytes())
}

// After what time a value is to expire, as people write it.

/// The units that there are, each with one letter or two and one meaning. A month and a year have none: `M` would be read
/// as minutes.
const UNITS: [&str; 6] = ["ms", "s", "m", "h", "d", "w"];

/// Longest part of a text that is repeated, in characters.
const EXCERPT_CHARS_MAX: usize = 64;

/// A text that is no time to live.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("a time to live is a number with its unit (ms, s, m for minutes, h, d, w), not '{excerpt}'")]
pub struct TtlError {
    /// What was given, cut where it is long.
    pub excerpt: String,
}

/// A time to live: numbers, whole or with a decimal point, each with its unit. Whether a value may have it is not asked
/// here.
///
/// # Errors
/// [`TtlError`].
pub fn parse_ttl(text: &str) -> Result<Duration, TtlError> {
    let units = text.split(|character: char| !character.is_alphabetic()).filter(|unit| !unit.is_empty());
    let has_valid_units = units.clone().count() > 0 && units.clone().all(|unit| UNITS.contains(&unit));
    let parsed = has_valid_units.then(|| humantime::parse_duration(text).ok()).flatten();
    parsed.ok_or_else(|| TtlError { excerpt: text.chars().take(EXCERPT_CHARS_MAX).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ttl_only_with_supported_units() {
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
            assert_eq!(parse_ttl(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in
            ["1M", "1month", "1y", "2years", "1us", "1ns", "30", "0", "", "s", "-1s", "1S", "1,5h", "1h M"]
        {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
        let error = parse_ttl(&"9".repeat(1_000)).unwrap_err();
        assert_eq!(error.excerpt.len(), EXCERPT_CHARS_MAX);
    }
}
