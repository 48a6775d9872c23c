//! The request target: keys out of raw paths, parameters out of raw queries.
//!
//! The path is decoded here and not by the router, because a key may hold any byte, an encoded
//! slash included, and `..` or empty segments are parts of it like any others.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::Bytes;
use model::{KEY_BYTES_MAX, Key};

use crate::problem::{Problem, ProblemKind};

/// Longest path and query that is looked at, in bytes: a key takes at most 3,072.
pub(crate) const TARGET_BYTES_MAX: usize = 16 * 1024;

/// The key that follows `/v1/kv/` in a raw path. A plus sign is a plus sign.
pub(crate) fn key_from_path(raw: &str) -> Result<Key, Problem> {
    if raw.contains('%') {
        return key_from_bytes(percent_decode(raw, false)?);
    }
    key_from_bytes(Bytes::copy_from_slice(raw.as_bytes()))
}

/// The key with these bytes.
pub(crate) fn key_from_bytes(bytes: impl Into<Bytes>) -> Result<Key, Problem> {
    let bytes = bytes.into();
    match bytes.len() {
        0 => Err(Problem::new(
            ProblemKind::KeyEmpty,
            "A key has 1 to 1,024 bytes. Put it after /v1/kv/, or into ?key=; GET /v1/kv lists keys.",
        )),
        length if length > KEY_BYTES_MAX => Err(Problem::new(
            ProblemKind::KeyTooLong,
            format!(
                "A key has at most {KEY_BYTES_MAX} bytes and this one has {length}. Use a shorter one, such as a hash of it."
            ),
        )),
        _ => Key::new(bytes).map_err(|error| {
            Problem::new(ProblemKind::BadParameter, format!("The key is refused: {error}."))
        }),
    }
}

/// Strict percent-decoding. In a query a plus sign is a space, as URL libraries write it.
fn percent_decode(raw: &str, plus_is_space: bool) -> Result<Vec<u8>, Problem> {
    let mut decoded = Vec::with_capacity(raw.len());
    let mut bytes = raw.bytes().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'%' => {
                let high = bytes.next().and_then(|(_, digit)| hex_digit_value(digit));
                let low = bytes.next().and_then(|(_, digit)| hex_digit_value(digit));
                let (Some(high), Some(low)) = (high, low) else {
                    return Err(bad_encoding(raw, offset));
                };
                decoded.push(high << 4 | low);
            }
            b'+' if plus_is_space => decoded.push(b' '),
            _ => decoded.push(byte),
        }
    }
    Ok(decoded)
}

fn hex_digit_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

fn bad_encoding(raw: &str, offset: usize) -> Problem {
    let invalid_escape: String = raw.get(offset..).unwrap_or_default().chars().take(3).collect();
    Problem::new(
        ProblemKind::BadPercentEncoding,
        format!(
            "'{invalid_escape}' is no percent-encoded byte: two hexadecimal digits follow a '%'. Write a percent sign as %25."
        ),
    )
}

/// The parameters of a query, each known and given once.
#[derive(Debug)]
pub(crate) struct Query(Vec<(&'static str, Vec<u8>)>);

impl Query {
    /// Parses a raw query in which only `known` may appear.
    pub fn parse(raw: Option<&str>, allowed: &[&'static str]) -> Result<Query, Problem> {
        let mut parameters: Vec<(&'static str, Vec<u8>)> = Vec::new();
        for pair in raw.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = percent_decode(name, true)?;
            let Some(name) = allowed.iter().find(|allowed| allowed.as_bytes() == name) else {
                return Err(unknown_parameter(&name, allowed));
            };
            if parameters.iter().any(|(existing, _)| existing == name) {
                let detail = format!("'{name}' is given more than once. Give it once.");
                return Err(Problem::new(ProblemKind::DuplicateParameter, detail));
            }
            parameters.push((name, percent_decode(value, true)?));
        }
        Ok(Query(parameters))
    }

    /// Takes a parameter's decoded bytes.
    pub fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        let index = self.0.iter().position(|(existing, _)| *existing == name)?;
        Some(self.0.swap_remove(index).1)
    }

    /// A parameter that is left, if any is.
    pub fn first_remaining(&self) -> Option<&'static str> {
        self.0.first().map(|(name, _)| *name)
    }

    /// Takes a `true` or `false`; false when not given.
    pub fn take_bool(&mut self, name: &str) -> Result<bool, Problem> {
        match self.take(name).as_deref() {
            None | Some(b"false") => Ok(false),
            Some(b"true") => Ok(true),
            Some(_) => {
                let detail = format!("'{name}' is true or false. Write {name}=true, or leave it out.");
                Err(Problem::new(ProblemKind::BadParameter, detail))
            }
        }
    }
}

/// A request whose query is empty: others are refused.
pub(crate) struct NoQuery;

impl<S: Sync> FromRequestParts<S> for NoQuery {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Query::parse(parts.uri.query(), &[]).map(|_| NoQuery)
    }
}

/// True when a raw query names one of these parameters.
pub(crate) fn has_any_param(raw: Option<&str>, parameters: &[&str]) -> bool {
    let mut pairs = raw.unwrap_or_default().split('&');
    // As the query is read: an encoded name is the same name.
    let decode_name = |pair: &str| percent_decode(pair.split('=').next().unwrap_or_default(), true).ok();
    pairs.any(|pair| {
        decode_name(pair).is_some_and(|name| parameters.iter().any(|parameter| parameter.as_bytes() == name))
    })
}

fn unknown_parameter(name: &[u8], allowed: &[&str]) -> Problem {
    let name: String = String::from_utf8_lossy(name).chars().take(64).collect();
    let hint = match allowed {
        [] => "This request takes no query parameter; leave it out.".to_owned(),
        allowed => format!("Known: {}.", allowed.join(", ")),
    };
    Problem::new(ProblemKind::UnknownParameter, format!("'{name}' is not known here. {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_path(raw: &str) -> Vec<u8> {
        key_from_path(raw).unwrap().as_bytes().to_vec()
    }

    #[test]
    fn decodes_path_without_normalizing() {
        for (raw, bytes) in [
            ("a/b", &b"a/b"[..]),
            ("a%2Fb%2fc", b"a/b/c"),
            ("/a//b/", b"/a//b/"),
            ("../.././x", b"../.././x"),
            ("%00%ff+%20", b"\x00\xff+ "),
            ("%2525", b"%25"),
            ("\u{e9}", "\u{e9}".as_bytes()),
        ] {
            assert_eq!(decode_path(raw), bytes, "{raw}");
        }
    }

    #[test]
    fn rejects_invalid_percent_encoding() {
        for raw in ["%", "a%", "a%4", "%zz", "%%41", "%+1", "%\u{e9}x", "%4\u{e9}"] {
            assert_eq!(key_from_path(raw).unwrap_err().kind, ProblemKind::BadPercentEncoding, "{raw}");
        }
    }

    #[test]
    fn checks_key_length_after_decoding() {
        assert_eq!(decode_path(&"%41".repeat(KEY_BYTES_MAX)).len(), KEY_BYTES_MAX);
        assert_eq!(key_from_path(&"%41".repeat(1025)).unwrap_err().kind, ProblemKind::KeyTooLong);
        assert_eq!(key_from_path("").unwrap_err().kind, ProblemKind::KeyEmpty);
    }

    #[test]
    fn rejects_unknown_and_duplicate_query_parameters() {
        let mut query = Query::parse(Some("&prefix=a%26b+c&&start="), &["prefix", "start"]).unwrap();
        assert_eq!(query.take("prefix"), Some(b"a&b c".to_vec()));
        assert_eq!(query.take("start"), Some(Vec::new()));
        assert_eq!(query.take("prefix"), None);
        let parse_error = |raw| Query::parse(Some(raw), &["prefix", "start"]).unwrap_err();
        let unknown = parse_error("perfix=a");
        assert_eq!(unknown.kind, ProblemKind::UnknownParameter);
        assert!(unknown.detail.contains("perfix") && unknown.detail.contains("prefix, start"));
        assert_eq!(parse_error("start=a&st%61rt=b").kind, ProblemKind::DuplicateParameter);
        assert_eq!(parse_error("start=%4").kind, ProblemKind::BadPercentEncoding);
        assert_eq!(parse_error("%=4").kind, ProblemKind::BadPercentEncoding);
    }
}
