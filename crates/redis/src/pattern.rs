//! The glob patterns of `KEYS`, `SCAN` and `PSUBSCRIBE`: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape a byte.

use std::ops::RangeInclusive;

use crate::error::CommandError;

/// Matching takes time proportional to the pattern's length times the text's, so the length is limited.
const PATTERN_BYTES_MAX: usize = 1_024;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Byte(u8),
    AnyBytes,
    Class { is_negated: bool, ranges: Vec<RangeInclusive<u8>> },
}

/// A parsed pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pattern(Vec<Token>);

impl Default for Pattern {
    /// Returns the pattern that matches everything.
    fn default() -> Self {
        Self(vec![Token::AnyBytes])
    }
}

impl Pattern {
    pub fn parse(mut text: &[u8]) -> Result<Self, CommandError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(CommandError::new(format!("a pattern may have at most {PATTERN_BYTES_MAX} bytes")));
        }
        let mut tokens = Vec::new();
        loop {
            let (token, rest) = match text {
                [] => return Ok(Self(tokens)),
                [b'*', rest @ ..] => (Token::AnyBytes, rest),
                [b'?', rest @ ..] => (Token::Class { is_negated: true, ranges: Vec::new() }, rest),
                [b'[', b'^', rest @ ..] => parse_class(rest, true),
                [b'[', rest @ ..] => parse_class(rest, false),
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (Token::Byte(*byte), rest),
            };
            tokens.push(token);
            text = rest;
        }
    }

    /// Returns the bytes with which every match starts.
    pub fn literal_prefix(&self) -> Vec<u8> {
        self.0
            .iter()
            .map_while(|token| if let Token::Byte(byte) = token { Some(*byte) } else { None })
            .collect()
    }

    pub fn matches(&self, mut text: &[u8]) -> bool {
        let mut tokens = self.0.as_slice();
        // The position after the latest `*`. Earlier stars never need to match more.
        let mut retry: Option<(&[Token], &[u8])> = None;
        loop {
            (tokens, text) = match (tokens, text) {
                ([], []) | ([Token::AnyBytes], _) => return true,
                ([Token::AnyBytes, rest @ ..], _) => *retry.insert((rest, text)),
                ([token, other_tokens @ ..], [byte, rest @ ..]) if token.matches(*byte) => {
                    (other_tokens, rest)
                }
                _ => match retry {
                    Some((after_star, [_, rest @ ..])) => *retry.insert((after_star, rest)),
                    _ => return false,
                },
            };
        }
    }
}

impl Token {
    fn matches(&self, byte: u8) -> bool {
        match self {
            Self::Byte(expected) => *expected == byte,
            Self::AnyBytes => true,
            Self::Class { is_negated, ranges } => {
                ranges.iter().any(|range| range.contains(&byte)) != *is_negated
            }
        }
    }
}

/// Parses the text after `[`. As in Redis, the end of the pattern also ends a class.
fn parse_class(mut text: &[u8], is_negated: bool) -> (Token, &[u8]) {
    let mut ranges = Vec::new();
    loop {
        let (first, last, rest) = match text {
            [b']', rest @ ..] | rest @ [] => return (Token::Class { is_negated, ranges }, rest),
            [b'\\', byte, rest @ ..] => (*byte, *byte, rest),
            [first, b'-', last, rest @ ..] => (*first, *last, rest),
            [byte, rest @ ..] => (*byte, *byte, rest),
        };
        ranges.push(first.min(last)..=first.max(last));
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_as_redis_does() {
        for (pattern, matching, other) in [
            ("h?llo", "hello", "hllo"),
            ("h*llo", "hllllo", "hllol"),
            ("h[ae]llo", "hallo", "hillo"),
            ("h[^e]llo", "hallo", "hello"),
            ("h[b-a]llo", "hbllo", "hcllo"),
            ("a\\*", "a*", "ab"),
            ("a[\\]b", "a]", "a\\"),
            ("*a*b**", "xaab", "ba"),
            ("", "", "a"),
        ] {
            let parsed = Pattern::parse(pattern.as_bytes()).unwrap();
            assert!(parsed.matches(matching.as_bytes()) && !parsed.matches(other.as_bytes()), "{pattern}");
            assert!(matching.as_bytes().starts_with(&parsed.literal_prefix()), "{pattern}");
        }
    }

    #[test]
    fn many_stars_cause_no_exponential_search() {
        let pattern = Pattern::parse(("a*".repeat(500) + "b").as_bytes()).unwrap();
        assert!(!pattern.matches(&[b'a'; 1_024]));
    }
}
