//! Parses the request target (the path and query) into a key and query parameters.
//!
//! The path is decoded here rather than by the router, because a key may contain any byte. Encoded slashes,
//! `..` and empty segments are ordinary parts of a key and must not be normalized.

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use bytes::Bytes;
use model::{KEY_BYTES_MAX, Key};
use service::TreePath;

use crate::problem::{Problem, ProblemKind};

/// The maximum length of the path and query together. A percent-encoded key needs at most 3,072 bytes.
pub(crate) const TARGET_BYTES_MAX: usize = 16 * 1024;

/// The number of hexadecimal digits in a token (a key's 64-bit hash position).
const TOKEN_HEX_DIGITS: usize = 16;

/// Decodes the key from the raw path after `/v1/kv/`. A plus sign is kept literally.
pub(crate) fn key_from_path(raw: &str) -> Result<Key, Problem> {
    if raw.contains('%') {
        return key_from_bytes(percent_decode(raw, PlusSign::Literal)?);
    }
    key_from_bytes(Bytes::copy_from_slice(raw.as_bytes()))
}

/// Validates decoded bytes as a key.
pub(crate) fn key_from_bytes(bytes: impl Into<Bytes>) -> Result<Key, Problem> {
    let bytes = bytes.into();
    match bytes.len() {
        0 => Err(Problem::new(
            ProblemKind::KeyEmpty,
            "A key must have 1 to 1,024 bytes. Put it after /v1/kv/ or in ?key=; GET /v1/kv lists keys.",
        )),
        length if length > KEY_BYTES_MAX => Err(Problem::new(
            ProblemKind::KeyTooLong,
            format!(
                "The key has {length} bytes, but the limit is {KEY_BYTES_MAX}. Use a shorter key, such as a \
                 hash of this one."
            ),
        )),
        _ => Key::new(bytes).map_err(|error| {
            Problem::new(ProblemKind::BadParameter, format!("The key is invalid: {error}."))
        }),
    }
}

pub(crate) fn check_key_length(name: &str, bytes: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, Problem> {
    match bytes {
        Some(bytes) if bytes.len() > KEY_BYTES_MAX => {
            let detail =
                format!("'{name}' is limited to {KEY_BYTES_MAX} bytes, like a key. Use a shorter one.");
            Err(Problem::new(ProblemKind::BadParameter, detail))
        }
        bytes => Ok(bytes),
    }
}

/// Parses the hexadecimal prefix that identifies a range of tokens. An empty prefix means all tokens.
pub(crate) fn parse_tree_path(digits: &str) -> Result<TreePath, Problem> {
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex || digits.len() > TOKEN_HEX_DIGITS {
        let detail = "A range of the tree must be 0 to 16 hexadecimal digits, the prefix of its tokens. \
                      Start with no digits, and append the digit of a subrange to descend into it.";
        return Err(Problem::new(ProblemKind::BadTreePath, detail));
    }
    let value = u64::from_str_radix(digits, 16).unwrap_or(0);
    Ok(TreePath { digit_count: digits.len() as u8, value })
}

/// The meaning of `+`. It is literal in a path. In a query, URL libraries use it to encode a space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlusSign {
    Literal,
    Space,
}

/// Percent-decodes `raw`, and rejects malformed escapes.
fn percent_decode(raw: &str, plus_sign: PlusSign) -> Result<Vec<u8>, Problem> {
    let mut decoded = Vec::with_capacity(raw.len());
    let mut bytes = raw.bytes().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'%' => {
                let high = bytes.next().and_then(|(_, digit)| hex_digit_value(digit));
                let low = bytes.next().and_then(|(_, digit)| hex_digit_value(digit));
                let (Some(high), Some(low)) = (high, low) else {
                    return Err(bad_percent_encoding(raw, offset));
                };
                decoded.push(high << 4 | low);
            }
            b'+' if plus_sign == PlusSign::Space => decoded.push(b' '),
            _ => decoded.push(byte),
        }
    }
    Ok(decoded)
}

fn hex_digit_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

fn bad_percent_encoding(raw: &str, offset: usize) -> Problem {
    let invalid_escape: String = raw.get(offset..).unwrap_or_default().chars().take(3).collect();
    Problem::new(
        ProblemKind::BadPercentEncoding,
        format!(
            "'{invalid_escape}' is not a percent-encoded byte: '%' must be followed by two hexadecimal \
             digits. Encode a percent sign as %25."
        ),
    )
}

/// The decoded parameters of a query.
#[derive(Debug)]
pub(crate) struct Query(Vec<(&'static str, Vec<u8>)>);

impl Query {
    /// Parses a raw query, and rejects duplicate parameters and parameters that are not in `allowed`.
    pub fn parse(raw: Option<&str>, allowed: &[&'static str]) -> Result<Query, Problem> {
        let mut parameters: Vec<(&'static str, Vec<u8>)> = Vec::new();
        for pair in raw.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = find_parameter(name, allowed)?;
            if parameters.iter().any(|(existing, _)| *existing == name) {
                let detail = format!("'{name}' appears more than once. Send it once.");
                return Err(Problem::new(ProblemKind::DuplicateParameter, detail));
            }
            parameters.push((name, percent_decode(value, PlusSign::Space)?));
        }
        Ok(Query(parameters))
    }

    /// Removes a parameter and returns its decoded value.
    pub fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        let index = self.0.iter().position(|(existing, _)| *existing == name)?;
        Some(self.0.swap_remove(index).1)
    }

    /// Returns the name of a parameter that has not been taken yet, if there is one.
    pub fn first_unused_name(&self) -> Option<&'static str> {
        self.0.first().map(|(name, _)| *name)
    }

    /// Removes and returns a boolean parameter, which defaults to false.
    pub fn take_bool(&mut self, name: &str) -> Result<bool, Problem> {
        Ok(self.take_optional_bool(name)?.unwrap_or(false))
    }

    pub fn take_optional_bool(&mut self, name: &str) -> Result<Option<bool>, Problem> {
        match self.take(name).as_deref() {
            None => Ok(None),
            Some(b"false") => Ok(Some(false)),
            Some(b"true") => Ok(Some(true)),
            Some(_) => {
                let detail = format!("'{name}' must be true or false. Use {name}=true, or omit it.");
                Err(Problem::new(ProblemKind::BadParameter, detail))
            }
        }
    }
}

/// Returns the item of `allowed` that a raw name stands for.
fn find_parameter(raw_name: &str, allowed: &[&'static str]) -> Result<&'static str, Problem> {
    if let Some(name) = allowed.iter().find(|allowed| **allowed == raw_name) {
        return Ok(name);
    }
    let decoded = percent_decode(raw_name, PlusSign::Space)?;
    let name = allowed.iter().find(|allowed| allowed.as_bytes() == decoded);
    name.copied().ok_or_else(|| unknown_parameter(&decoded, allowed))
}

pub(crate) fn take_parsed<T>(
    query: &mut Query,
    name: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Problem> {
    let invalid = || Problem::new(ProblemKind::BadParameter, format!("'{name}' must be {expected}."));
    query.take(name).map(|bytes| parse(&String::from_utf8_lossy(&bytes)).ok_or_else(invalid)).transpose()
}

/// An extractor that rejects requests with query parameters.
pub(crate) struct NoQuery;

impl<S: Sync> FromRequestParts<S> for NoQuery {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Query::parse(parts.uri.query(), &[]).map(|_| NoQuery)
    }
}

/// Returns whether a raw query contains any of these parameters.
pub(crate) fn has_any_param(raw: Option<&str>, parameters: &[&str]) -> bool {
    raw.unwrap_or_default().split('&').any(|pair| has_name(pair, parameters))
}

/// Returns the path and query without one parameter. Everything else keeps its encoding.
pub(crate) fn without_param(uri: &Uri, parameter: &str) -> String {
    let pairs = uri.query().into_iter().flat_map(|query| query.split('&'));
    let kept: Vec<&str> = pairs.filter(|pair| !has_name(pair, &[parameter])).collect();
    if kept.is_empty() { uri.path().to_owned() } else { format!("{}?{}", uri.path(), kept.join("&")) }
}

/// Returns whether a raw `name=value` pair has one of these names. The name is decoded as in `Query::parse`,
/// so that the two functions agree on percent-encoded names.
fn has_name(pair: &str, names: &[&str]) -> bool {
    let decoded = percent_decode(pair.split('=').next().unwrap_or_default(), PlusSign::Space);
    decoded.is_ok_and(|decoded| names.iter().any(|name| name.as_bytes() == decoded))
}

fn unknown_parameter(name: &[u8], allowed: &[&str]) -> Problem {
    let name: String = String::from_utf8_lossy(name).chars().take(64).collect();
    let hint = match allowed {
        [] => "This request takes no query parameters; omit it.".to_owned(),
        allowed => format!("Known: {}.", allowed.join(", ")),
    };
    Problem::new(ProblemKind::UnknownParameter, format!("Unknown parameter '{name}'. {hint}"))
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

    #[test]
    fn tree_path_round_trips_and_rejects_non_hex() {
        for text in ["", "0", "f", "00a0", "0123456789abcdef", "ffffffffffffffff"] {
            assert_eq!(parse_tree_path(text).unwrap().to_hex(), text);
        }
        for text in ["g", "+1", "0x1", " 1", "00000000000000000", "\u{e9}", "1/2", "-1"] {
            assert_eq!(parse_tree_path(text).unwrap_err().kind, ProblemKind::BadTreePath, "{text}");
        }
    }
}
