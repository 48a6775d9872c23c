//! Keys and values on the command line.
//!
//! Keys are percent-encoded as in URLs and as `list` prints them, so that what one command shows another takes. Only '%' is
//! special; every other byte stands for itself.
//!
//! Keys and values may begin with a hyphen, as options do. What the parser says of a mistake holds no value and no secret,
//! for others see terminals and logs.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::builder::TypedValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error};
use model::Key;

use super::error::CliError;
use crate::settings::values::nearest;
use crate::{access_token, secret};

/// Reads a key.
pub(crate) fn key(word: &OsStr) -> Result<Key, CliError> {
    let bytes = decoded(word)?;
    let length = bytes.len();
    Key::new(bytes).map_err(|_| {
        CliError::Refused(format!("a key has 1 to {} bytes, but this one has {length}", model::KEY_BYTES_MAX))
    })
}

/// Reads the start of keys; it may be empty.
pub(crate) fn prefix(word: &OsStr) -> Result<Vec<u8>, CliError> {
    decoded(word)
}

/// The bytes as they are shown: percent-encoded, whatever their length.
pub(crate) fn shown(bytes: &[u8]) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
    let mut text = String::with_capacity(bytes.len());
    for byte in bytes {
        if plain(*byte) {
            text.push(char::from(*byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

fn decoded(word: &OsStr) -> Result<Vec<u8>, CliError> {
    let wrong = || {
        CliError::Refused(format!(
            "{} is no key: a '%' must be followed by two hexadecimal digits; a '%' itself is written %25",
            word.to_string_lossy()
        ))
    };
    let mut bytes = Vec::with_capacity(word.len());
    let mut rest = word.as_bytes();
    while let Some((first, others)) = rest.split_first() {
        rest = others;
        if *first != b'%' {
            bytes.push(*first);
            continue;
        }
        let ([high, low], others) = rest.split_first_chunk::<2>().ok_or_else(wrong)?;
        bytes.push(digit(*high).zip(digit(*low)).map(|(high, low)| high * 16 + low).ok_or_else(wrong)?);
        rest = others;
    }
    Ok(bytes)
}

fn digit(letter: u8) -> Option<u8> {
    char::from(letter).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

// Telling a key or a value from an option, and mistakes that give nothing away.

/// Takes any text but what reads as an option, so that no slip of the hand is taken for a key or stored. Behind `--` all is text.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Text;

impl TypedValueParser for Text {
    type Value = OsString;

    fn parse_ref(&self, command: &Command, _: Option<&Arg>, word: &OsStr) -> Result<OsString, Error> {
        match option(word) {
            Some(name) if !std::env::args_os().any(|word| word == "--") => Err(unknown(command, &name)),
            _ => Ok(word.to_owned()),
        }
    }
}

/// The name of the option that a word reads as: `--name`, `--name=value` or `-n`.
fn option(word: &OsStr) -> Option<String> {
    let word = word.to_string_lossy();
    let name = word.split('=').next()?;
    let letters = name.strip_prefix("--").or(name.strip_prefix('-'))?;
    let reads_so = letters.starts_with(|first: char| first.is_ascii_alphabetic())
        && letters.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    reads_so.then(|| name.to_owned())
}

/// The error for an option that the command does not have, as the parser itself makes it.
fn unknown(command: &Command, name: &str) -> Error {
    let mut error = Error::new(ErrorKind::UnknownArgument).with_cmd(command);
    error.insert(ContextKind::InvalidArg, ContextValue::String(name.to_owned()));
    if let Some(known) =
        nearest(name.trim_start_matches('-'), command.get_arguments().filter_map(Arg::get_long))
    {
        error.insert(ContextKind::SuggestedArg, ContextValue::String(format!("--{known}")));
    }
    let tip = format!("to pass '{name}' as a value, use '-- {name}'");
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));
    error
}

/// The parser's error without the word that it names, where that may be a value or is a secret. `command` is the one that was
/// given.
pub(crate) fn discreet(mut error: Error, command: Option<&OsStr>) -> Error {
    let is_value = command.is_some_and(|name| name == "put") && error.kind() == ErrorKind::UnknownArgument;
    let is_proof =
        |(_, said): (_, &ContextValue)| matches!(said, ContextValue::String(word) if holds_proof(word));
    if is_value || error.context().any(is_proof) {
        for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::Suggested] {
            error.remove(kind);
        }
    }
    if is_value {
        let tip = "a VALUE of several words goes in quotes; one that reads as an option goes behind --, as in: put -- KEY VALUE";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Whether a text has a cluster's secret or an access token in it.
fn holds_proof(text: &str) -> bool {
    secret::contains_secret(text) || access_token::contains_access_token(text)
}

/// The error for a file that cannot be used, and was named by `what`. Its name is not shown where that is what should stand in it.
pub(crate) fn unusable(what: &str, path: &Path, why: &str) -> CliError {
    let name = path.display().to_string();
    let name = if holds_proof(&name) { "(a secret or token, not the path of a file with it)" } else { &name };
    CliError::Refused(format!("{what} {name} {why}"))
}

#[cfg(test)]
mod tests {
    use clap::{Args, Parser};

    use super::*;

    fn read(word: &str) -> Result<Vec<u8>, String> {
        key(OsStr::new(word)).map(|key| key.as_bytes().to_vec()).map_err(|error| error.message().unwrap())
    }

    #[test]
    fn only_the_percent_sign_is_special() {
        assert_eq!(read("a b/ü?#+").unwrap(), "a b/ü?#+".as_bytes());
        assert_eq!(read("a%2Fb%00%ff%25").unwrap(), b"a/b\x00\xff%");
    }

    #[test]
    fn what_is_shown_can_be_read_again() {
        let every: Vec<u8> = (0..=255).collect();
        assert_eq!(key(OsStr::new(&shown(&every))).unwrap().as_bytes(), every);
        let raw = OsStr::from_bytes(&[0xff, b'/', 0x01]);
        assert_eq!(key(raw).unwrap().as_bytes(), [0xff, b'/', 0x01]);
    }

    #[test]
    fn bad_keys_say_why() {
        assert!(read("100%").unwrap_err().contains("is written %25"));
        assert!(read("%zz").unwrap_err().contains("two hexadecimal digits"));
        assert_eq!(read("").unwrap_err(), "a key has 1 to 1024 bytes, but this one has 0");
        assert!(read(&"k".repeat(1025)).unwrap_err().ends_with("has 1025"));
    }

    #[derive(Debug, Parser)]
    #[command(name = "put")]
    struct Line {
        #[command(flatten)]
        put: super::super::put::Put,
    }

    fn parsed(words: &[&str]) -> Result<super::super::put::Put, Error> {
        Line::try_parse_from(std::iter::once(&"put").chain(words)).map(|line| line.put)
    }

    #[test]
    fn text_may_begin_with_a_hyphen_and_a_mistyped_option_is_none() {
        let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQ==\n-----END PRIVATE KEY-----\n";
        for text in ["-5", "-", "- x", "-1e3", "-a/b", "--- ", pem] {
            assert!(parsed(&["-5", text, "--json"]).is_ok(), "{text:?}");
            assert_eq!(option(OsStr::new(text)), None, "{text:?}");
        }
        for (word, name) in
            [("--jsn", "--jsn"), ("-x", "-x"), ("--a-b=secret", "--a-b"), ("-Xmx512m", "-Xmx512m")]
        {
            assert_eq!(option(OsStr::new(word)).as_deref(), Some(name));
        }
        let error = parsed(&["k", "--jsn"]).unwrap_err().to_string();
        assert!(
            error.contains("'--jsn' found") && error.contains("'--json'") && error.contains("Usage: put"),
            "{error}"
        );
    }

    #[test]
    fn what_the_parser_says_of_a_value_does_not_show_it() {
        for words in [&["k", "my", "pass-word"][..], &["k", "--pass-word"], &["k", "v", "--pass-word"]] {
            let error = discreet(parsed(words).unwrap_err(), Some(OsStr::new("put"))).to_string();
            assert!(!error.contains("pass-word") && error.contains("goes in quotes"), "{error}");
        }
        let command = super::super::serve::Serve::augment_args(Command::new("serve"));
        let token = "mangrove-token-web.AAAA";
        let error = command.try_get_matches_from(["serve", token]).unwrap_err();
        let error = discreet(error, Some(OsStr::new("serve"))).to_string();
        assert!(!error.contains(token) && error.contains("unexpected argument"), "{error}");
    }

    #[test]
    fn a_token_in_place_of_a_file_is_not_shown() {
        let told = |path: &str| unusable("--ca", Path::new(path), "cannot be read: no").message().unwrap();
        assert_eq!(told("/a"), "--ca /a cannot be read: no");
        assert!(!told("mangrove-token-web.AAAA").contains("AAAA"));
    }
}
