//! Parses and formats the `traceparent` header of W3C Trace Context, section 3.2
//! (<https://www.w3.org/TR/trace-context/#traceparent-header>).

use std::fmt;
use std::num::{NonZeroU64, NonZeroU128};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The IDs of a span in a sampled trace. Other spans use them to refer to this span as their parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanRef {
    /// The trace ID.
    pub trace: NonZeroU128,
    /// The span ID.
    pub span: NonZeroU64,
}

/// A parsed `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The caller's span.
    pub span: SpanRef,
    /// Whether the caller is recording the trace.
    pub sampled: bool,
}

/// The error returned when a string is not a valid `traceparent` header.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the traceparent header is invalid")]
pub struct TraceParentError;

/// The length of a version 00 header. Later versions may append fields.
const HEADER_BYTES: usize = 55;
/// The version used when formatting a header.
const VERSION: &str = "00";

impl fmt::Display for SpanRef {
    /// Formats the span as a `traceparent` header with the sampled flag set.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION}-{:032x}-{:016x}-01", self.trace, self.span)
    }
}

impl FromStr for TraceParent {
    type Err = TraceParentError;

    fn from_str(text: &str) -> Result<Self, TraceParentError> {
        let (base, suffix) = text.split_at_checked(HEADER_BYTES).ok_or(TraceParentError)?;
        let mut parts = base.split('-');
        let mut next_field = |len| parts.next().filter(|field| field.len() == len && is_lowercase_hex(field));
        let fields = (next_field(2), next_field(32), next_field(16), next_field(2));
        let (Some(version), Some(trace), Some(span), Some(flags)) = fields else {
            return Err(TraceParentError);
        };
        let has_extension = suffix.starts_with('-') && version != VERSION;
        // The specification forbids version ff.
        if version == "ff" || !(suffix.is_empty() || has_extension) {
            return Err(TraceParentError);
        }
        let trace = u128::from_str_radix(trace, 16).ok().and_then(NonZeroU128::new);
        let span = u64::from_str_radix(span, 16).ok().and_then(NonZeroU64::new);
        let flags = u8::from_str_radix(flags, 16).map_err(|_| TraceParentError)?;
        let span = trace.zip(span).map(|(trace, span)| SpanRef { trace, span }).ok_or(TraceParentError)?;
        Ok(Self { span, sampled: flags & 1 == 1 })
    }
}

fn is_lowercase_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_HEADER: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn traceparent_round_trips() {
        let parent: TraceParent = SAMPLE_HEADER.parse().unwrap();
        assert!(parent.sampled);
        assert_eq!(parent.span.trace.get(), 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c);
        assert_eq!(parent.span.span.get(), 0xb7ad_6b71_6920_3331);
        assert_eq!(parent.span.to_string(), SAMPLE_HEADER);
        let unsampled: TraceParent = SAMPLE_HEADER.replace("-01", "-00").parse().unwrap();
        assert_eq!((unsampled.span, unsampled.sampled), (parent.span, false));
    }

    #[test]
    fn accepts_future_version_suffix_and_rejects_malformed_headers() {
        let future_version = format!("{}-anything", SAMPLE_HEADER.replacen("00", "01", 1));
        assert!(future_version.parse::<TraceParent>().is_ok());
        let truncated = SAMPLE_HEADER.get(..54).unwrap();
        for malformed in [
            "",
            truncated,
            &format!("{SAMPLE_HEADER}0"),
            &format!("{SAMPLE_HEADER}-more"),
            &SAMPLE_HEADER.replacen("00", "ff", 1),
            &SAMPLE_HEADER.replace("af", "AF"),
            &SAMPLE_HEADER.replace("b7ad6b7169203331", "0000000000000000"),
            &SAMPLE_HEADER.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
            &SAMPLE_HEADER.replace('-', "_"),
            &SAMPLE_HEADER.replace("0a", "+a"),
            &"é".repeat(28),
        ] {
            assert!(malformed.parse::<TraceParent>().is_err(), "{malformed}");
        }
    }
}
