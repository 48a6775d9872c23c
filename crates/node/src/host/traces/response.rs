//! Parses the response of an OpenTelemetry (OTLP) collector: the requested retry delay and the number of
//! rejected trace spans.

use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::RETRY_AFTER;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;

/// The cap on `Retry-After`, so that a single bad response cannot disable tracing permanently.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60 * 60);

/// The maximum length of a collector's message in the log.
const MESSAGE_CHARS_MAX: usize = 256;

// The Protocol Buffers field numbers in `ExportTraceServiceResponse` and in its `partial_success` message.
const PARTIAL_SUCCESS_FIELD: u64 = 1;
const REJECTED_SPANS_FIELD: u64 = 1;
const ERROR_MESSAGE_FIELD: u64 = 2;

/// Spans that did not reach the collector's storage.
#[derive(Debug, PartialEq, Eq)]
pub struct RejectedSpans {
    pub span_count: u64,
    /// The explanation for the log.
    pub reason: String,
}

/// Parses the `Retry-After` header, which contains either seconds or an HTTP date.
pub fn parse_retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => DateTimeParser::new().parse_timestamp(text).ok()?.duration_since(now).try_into().ok()?,
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

/// Reads `partial_success` of an `ExportTraceServiceResponse`. Returns `None` if it reports no rejected span.
pub fn parse_rejected_spans(response: &[u8]) -> Option<RejectedSpans> {
    let FieldValue::Bytes(partial_success) = find_field(response, PARTIAL_SUCCESS_FIELD)? else {
        return None;
    };
    let FieldValue::Number(span_count @ 1..) = find_field(partial_success, REJECTED_SPANS_FIELD)? else {
        return None;
    };
    let message = match find_field(partial_success, ERROR_MESSAGE_FIELD) {
        Some(FieldValue::Bytes(message)) => {
            String::from_utf8_lossy(message).chars().take(MESSAGE_CHARS_MAX).collect()
        }
        _ => String::new(),
    };
    let reason = format!("the collector rejected {span_count} of the spans: {message:?}");
    Some(RejectedSpans { span_count, reason })
}

/// The value of a Protocol Buffers field.
enum FieldValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Returns the first field with this number, or `None` if it is missing or the message is malformed.
fn find_field(mut message: &[u8], field_number: u64) -> Option<FieldValue<'_>> {
    loop {
        let tag = read_varint(&mut message)?;
        // The low three bits of a tag are the wire type, and the other bits are the field number. The wire
        // types are 0 (varint), 1 (fixed 64-bit), 2 (length-delimited) and 5 (fixed 32-bit).
        let value = match tag & 7 {
            0 => FieldValue::Number(read_varint(&mut message)?),
            1 => FieldValue::Bytes(message.split_off(..8)?),
            2 => {
                let length = usize::try_from(read_varint(&mut message)?).ok()?;
                FieldValue::Bytes(message.split_off(..length)?)
            }
            5 => FieldValue::Bytes(message.split_off(..4)?),
            _ => return None,
        };
        if tag >> 3 == field_number {
            return Some(value);
        }
    }
}

fn read_varint(message: &mut &[u8]) -> Option<u64> {
    let last_byte_index = message.iter().take(10).position(|byte| *byte < 0x80)?;
    let bytes = message.split_off(..=last_byte_index)?;
    Some(bytes.iter().rev().fold(0, |sum, byte| (sum << 7) | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_caps_retry_after_seconds_or_date() {
        let now = "2015-10-21T07:28:00Z".parse().unwrap();
        for (text, seconds) in [
            ("30", Some(30)),
            ("Wed, 21 Oct 2015 07:29:00 GMT", Some(60)),
            ("Wed, 21 Oct 2015 07:27:00 GMT", None),
            ("18446744073709551615", Some(3_600)),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
            assert_eq!(parse_retry_after(&headers, now), seconds.map(Duration::from_secs), "{text}");
        }
    }

    #[test]
    fn parses_rejected_spans_and_treats_other_bodies_as_success() {
        let response = b"\x10\x07\x0a\x07\x12\x02no\x08\xac\x02";
        let reason = "the collector rejected 300 of the spans: \"no\"".to_owned();
        assert_eq!(parse_rejected_spans(response), Some(RejectedSpans { span_count: 300, reason }));
        for end in 0..response.len() {
            assert_eq!(parse_rejected_spans(&response[..end]), None, "truncated to {end} bytes");
        }
        for other in [&b"\x0a\x00"[..], b"\x0a\x02\x08\x00", b"{}", &[0xff; 20]] {
            assert_eq!(parse_rejected_spans(other), None, "{other:?}");
        }
    }
}
