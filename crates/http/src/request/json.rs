//! Parses the small JSON bodies of admin requests: a single object without unknown or duplicate fields.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use axum::extract::{FromRef, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::Value;

use crate::problem::{Problem, ProblemKind};
use crate::request::body::BodyLimits;
use crate::request::extensions::BodyGuard;

/// The maximum size of a JSON body.
const JSON_BYTES_MAX: usize = 4 * 1024;

/// The maximum size of a [`LargeJsonBody`]. It has room for all prefixes of a token, even if each byte is percent-encoded.
const LARGE_JSON_BYTES_MAX: usize = 128 * 1024;

/// The maximum length of client input that is quoted in an error message.
const EXCERPT_CHARS_MAX: usize = 64;

/// The fields of a JSON object, in their original order.
#[derive(Debug)]
pub(crate) struct JsonFields(Vec<(String, Value)>);

/// Extracts the bytes of a small JSON body, after checking its content type and size.
pub(crate) struct JsonBody(pub Bytes);

impl<S: Sync> FromRequestParts<S> for JsonBody
where
    BodyLimits: FromRef<S>,
{
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        read_json_body(parts, BodyLimits::from_ref(state), JSON_BYTES_MAX).await.map(Self)
    }
}

/// Like [`JsonBody`], but for a request with lists of key prefixes.
pub(crate) struct LargeJsonBody(pub Bytes);

impl<S: Sync> FromRequestParts<S> for LargeJsonBody
where
    BodyLimits: FromRef<S>,
{
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        read_json_body(parts, BodyLimits::from_ref(state), LARGE_JSON_BYTES_MAX).await.map(Self)
    }
}

async fn read_json_body(parts: &mut Parts, limits: BodyLimits, bytes_max: usize) -> Result<Bytes, Problem> {
    require_json_content_type(parts)?;
    let limits = BodyLimits { bytes_max, ..limits };
    let body = BodyGuard::from_parts(parts)?.read(&limits).await;
    body.map_err(|problem| reword_too_large_error(problem, bytes_max))
}

impl JsonFields {
    /// Parses an object, and rejects duplicate fields and fields that are not in `allowed_fields`.
    pub fn parse(bytes: &[u8], allowed_fields: &[&str]) -> Result<JsonFields, Problem> {
        let text = decode_body(bytes)?;
        let fields: JsonFields =
            serde_json::from_str(&text).map_err(|error| bad_json(&error, allowed_fields))?;
        for (index, (name, _)) in fields.0.iter().enumerate() {
            if !allowed_fields.contains(&name.as_str()) {
                let detail =
                    format!("Unknown field '{}'. Known: {}.", excerpt(name), allowed_fields.join(", "));
                return Err(Problem::new(ProblemKind::UnknownField, detail));
            }
            if fields.0.iter().take(index).any(|(earlier, _)| earlier == name) {
                let detail = format!("'{name}' is given more than once. Give it once.");
                return Err(Problem::new(ProblemKind::BadField, detail));
            }
        }
        Ok(fields)
    }

    /// Removes and returns a required string field. `example` is used in the error message.
    pub fn take_string(&mut self, name: &str, example: &str) -> Result<String, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        match index.map(|index| self.0.swap_remove(index).1) {
            Some(Value::String(text)) => Ok(text),
            Some(_) => {
                Err(bad_field(format!("'{name}' must be a string. Send {{\"{name}\": \"{example}\"}}.")))
            }
            None => Err(bad_field(format!("'{name}' is missing. Send {{\"{name}\": \"{example}\"}}."))),
        }
    }

    /// Removes and returns an optional string field.
    pub fn take_optional_string(&mut self, name: &str) -> Result<Option<String>, Problem> {
        if self.contains(name) { self.take_string(name, "...").map(Some) } else { Ok(None) }
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(field_name, _)| field_name == name)
    }

    /// Removes and returns an array of strings, which defaults to empty.
    pub fn take_string_list(&mut self, name: &str) -> Result<Vec<String>, Problem> {
        let Some(index) = self.0.iter().position(|(field_name, _)| field_name == name) else {
            return Ok(Vec::new());
        };
        serde_json::from_value(self.0.swap_remove(index).1).map_err(|_| {
            bad_field(format!("'{name}' must be an array of strings. Send {{\"{name}\": [\"app/\"]}}."))
        })
    }

    /// Removes and returns a required field that is a whole number from 0 to `i64::MAX`. As in JSON Schema, `1.0` is whole.
    pub fn take_number(&mut self, name: &str) -> Result<u64, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        let value = index.map(|index| self.0.swap_remove(index).1);
        let number =
            value.and_then(|value| value.as_i64().or_else(|| value.as_f64()?.to_string().parse().ok()));
        number.and_then(|number| u64::try_from(number).ok()).ok_or_else(|| {
            bad_field(format!(
                "'{name}' must be a whole number of at least 0, below 2^63. Send {{\"{name}\": 1048576}}."
            ))
        })
    }

    /// Removes and returns a boolean field, which defaults to false.
    pub fn take_bool(&mut self, name: &str) -> Result<bool, Problem> {
        let index = self.0.iter().position(|(field_name, _)| field_name == name);
        match index.map(|index| self.0.swap_remove(index).1) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(_) => Err(bad_field(format!(
                "'{name}' must be true or false. Send {{\"{name}\": true}}, or omit it."
            ))),
        }
    }

    /// Removes and returns a required duration such as `30s`, which must be between `min` and `max`.
    pub fn take_duration(&mut self, name: &str, min: Duration, max: Duration) -> Result<Duration, Problem> {
        let text = self.take_string(name, "30s")?;
        let duration = humantime::parse_duration(&text).ok();
        duration.filter(|duration| (min..=max).contains(duration)).ok_or_else(|| {
            let (min, max) = (humantime::format_duration(min), humantime::format_duration(max));
            bad_field(format!(
                "'{name}' must be a duration with a unit, from {min} to {max}, not '{}'. Send {{\"{name}\": \
                 \"30s\"}}.",
                excerpt(&text)
            ))
        })
    }
}

/// Preserves duplicate fields, so that `parse` can reject them.
impl<'de> Deserialize<'de> for JsonFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor;
        impl<'de> Visitor<'de> for ObjectVisitor {
            type Value = JsonFields;
            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonFields, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(JsonFields(fields))
            }
        }
        deserializer.deserialize_map(ObjectVisitor)
    }
}

/// Returns the text of a JSON body.
pub(crate) fn decode_body(json: &[u8]) -> Result<Cow<'_, str>, Problem> {
    model::text::decode(json).map_err(|error| {
        let detail = format!("The body is not JSON: {error}. Nothing was done.");
        Problem::new(ProblemKind::BadJson, detail)
    })
}

/// Requires `application/json`. This prevents CSRF, because browsers do not send that type cross-origin
/// without a preflight request.
fn require_json_content_type(parts: &Parts) -> Result<(), Problem> {
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let detail = "The body of this request must be JSON. Send it with Content-Type: application/json.";
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with_header(header::ACCEPT, HeaderValue::from_static("application/json")))
}

fn bad_json(error: &serde_json::Error, allowed_fields: &[&str]) -> Problem {
    let detail = format!(
        "The body is not a JSON object ({error}). Send an object with these fields: {}.",
        allowed_fields.join(", ")
    );
    Problem::new(ProblemKind::BadJson, detail)
}

pub(crate) fn bad_field(detail: String) -> Problem {
    Problem::new(ProblemKind::BadField, detail)
}

/// Rewords a "value too large" error for a JSON body.
fn reword_too_large_error(problem: Problem, bytes_max: usize) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail = format!("The body of this request is limited to {bytes_max} bytes. Send a shorter one.");
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error_kind(body: &str) -> ProblemKind {
        let result = JsonFields::parse(body.as_bytes(), &["peer"])
            .and_then(|mut fields| fields.take_string("peer", "n2"));
        result.unwrap_err().kind
    }

    #[test]
    fn rejects_malformed_json_and_unknown_or_duplicate_fields() {
        for body in [" {\"peer\": \"n2\"} ", "\u{feff}{\"peer\": \"n2\"}\r\n"] {
            let mut fields = JsonFields::parse(body.as_bytes(), &["peer"]).unwrap();
            assert_eq!(fields.take_string("peer", "n2").unwrap(), "n2");
        }
        for body in ["", "{", "[]", "7", "null", "\"peer\"", "{\"peer\":\"a\"} x", "{\"peer\":}", "peer=n2"] {
            assert_eq!(parse_error_kind(body), ProblemKind::BadJson, "{body}");
        }
        for body in ["{\"pear\":\"n2\"}", "{\"peer\":\"n2\",\"x\":1}", "{\"\":1}", "{\"Peer\":\"n2\"}"] {
            assert_eq!(parse_error_kind(body), ProblemKind::UnknownField, "{body}");
        }
        for body in ["{}", "{\"peer\":7}", "{\"peer\":null}", "{\"peer\":\"a\",\"p\\u0065er\":\"b\"}"] {
            assert_eq!(parse_error_kind(body), ProblemKind::BadField, "{body}");
        }
        assert_eq!(parse_error_kind(&"[".repeat(1_000_000)), ProblemKind::BadJson);
    }

    #[test]
    fn duration_requires_unit_and_must_be_in_range() {
        let (min, max) = (Duration::from_secs(1), Duration::from_secs(600));
        let parse = |text: &str| {
            let body = serde_json::json!({ "isolate": text }).to_string();
            JsonFields::parse(body.as_bytes(), &["isolate"]).unwrap().take_duration("isolate", min, max)
        };
        for (text, seconds) in [("30s", 30), ("1s", 1), ("10m", 600), ("1m 30s", 90), ("1000ms", 1)] {
            assert_eq!(parse(text).unwrap(), Duration::from_secs(seconds), "{text}");
        }
        for text in ["", "30", "0s", "999ms", "601s", "-1s", "1h", "99999999999999999999s", "s"] {
            assert_eq!(parse(text).unwrap_err().kind, ProblemKind::BadField, "{text}");
        }
        assert!(parse("").unwrap_err().detail.contains("from 1s to 10m"));
    }
}
