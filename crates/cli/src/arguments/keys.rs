//! Parses keys and values from the command line.
//!
//! Keys are percent-encoded, as in URLs and in the output of `list`, so the output of one command is valid
//! input for another. Only `%` is special, and every other byte is literal.
//!
//! Keys and values may start with a hyphen, so they must be distinguished from options. Parse errors never
//! include a secret or the VALUE argument of `put`, because other people can see terminals and logs.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::builder::TypedValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error};
use command::error::CliError;
use model::Key;
use settings::values::closest_match;
use transport::{access_token, secret};

pub(crate) fn parse_key(argument: &OsStr) -> Result<Key, CliError> {
    let bytes = percent_decode(argument)?;
    let length = bytes.len();
    Key::new(bytes).map_err(|_| {
        CliError::Refused(format!(
            "a key must have 1 to {} bytes, but this one has {length}",
            model::KEY_BYTES_MAX
        ))
    })
}

/// Parses a key prefix, which may be empty.
pub(crate) fn parse_prefix(argument: &OsStr) -> Result<Vec<u8>, CliError> {
    percent_decode(argument)
}

/// Returns whether a prefix ends with part of a name, and not with a separator such as `/` or `:`.
pub(crate) fn ends_within_name(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii())
}

/// Percent-encodes a byte string for display. Unlike a `Key`, the input can have any length.
pub(crate) fn percent_encode(bytes: &[u8]) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
    let mut text = String::with_capacity(bytes.len());
    for byte in bytes {
        if is_unreserved(*byte) {
            text.push(char::from(*byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

/// Like `percent_encode`, but keeps printable characters outside ASCII. The result is still a valid argument.
pub(crate) fn percent_encode_readably(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            // `escape_debug` leaves only printable characters unchanged.
            if !character.is_ascii() && (character.is_alphanumeric() || character.escape_debug().len() == 1) {
                text.push(character);
            } else {
                text += &percent_encode(character.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        text += &percent_encode(chunk.invalid());
    }
    text
}

fn percent_decode(argument: &OsStr) -> Result<Vec<u8>, CliError> {
    let invalid_escape = || {
        CliError::Refused(format!(
            "{} is not validly percent-encoded: a '%' must be followed by two hexadecimal digits; a '%' itself is written %25",
            argument.to_string_lossy()
        ))
    };
    let mut bytes = Vec::with_capacity(argument.len());
    let mut rest = argument.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        if *first != b'%' {
            bytes.push(*first);
            continue;
        }
        let ([high, low], tail) = rest.split_first_chunk::<2>().ok_or_else(invalid_escape)?;
        bytes.push(
            hex_digit(*high)
                .zip(hex_digit(*low))
                .map(|(high, low)| high * 16 + low)
                .ok_or_else(invalid_escape)?,
        );
        rest = tail;
    }
    Ok(bytes)
}

fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

/// A clap value parser that accepts any text unless it looks like an option, so that a mistyped option is not
/// used as a key or stored as a value. After `--`, everything is accepted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NonOptionParser;

impl TypedValueParser for NonOptionParser {
    type Value = OsString;

    fn parse_ref(&self, command: &Command, _: Option<&Arg>, argument: &OsStr) -> Result<OsString, Error> {
        match option_name(argument) {
            Some(name) if !std::env::args_os().any(|argument| argument == "--") => {
                Err(unknown_option_error(command, &name))
            }
            _ => Ok(argument.to_owned()),
        }
    }
}

/// Returns the option name if `argument` has the form `--name`, `--name=value` or `-n`.
fn option_name(argument: &OsStr) -> Option<String> {
    let argument = argument.to_string_lossy();
    let name = argument.split('=').next()?;
    let name_without_hyphens = name.strip_prefix("--").or(name.strip_prefix('-'))?;
    let looks_like_option = name_without_hyphens.starts_with(|first: char| first.is_ascii_alphabetic())
        && name_without_hyphens.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    looks_like_option.then(|| name.to_owned())
}

/// Builds the same error that clap reports for an unknown option.
fn unknown_option_error(command: &Command, name: &str) -> Error {
    let mut error = Error::new(ErrorKind::UnknownArgument).with_cmd(command);
    error.insert(ContextKind::InvalidArg, ContextValue::String(name.to_owned()));
    if let Some(suggestion) =
        closest_match(name.trim_start_matches('-'), command.get_arguments().filter_map(Arg::get_long))
    {
        error.insert(ContextKind::SuggestedArg, ContextValue::String(format!("--{suggestion}")));
    }
    let tip = format!("to pass '{name}' as a value, use '-- {name}'");
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));
    error
}

/// Removes the offending argument from a clap error if that argument contains a credential, or may be the
/// VALUE of `put`.
pub(crate) fn redact_parse_error(mut error: Error, subcommand_name: Option<&OsStr>) -> Error {
    let may_be_value =
        subcommand_name.is_some_and(|name| name == "put") && error.kind() == ErrorKind::UnknownArgument;
    let has_credential = |(_, context_value): (_, &ContextValue)| matches!(context_value, ContextValue::String(text) if contains_credential(text));
    if may_be_value || error.context().any(has_credential) {
        for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::Suggested] {
            error.remove(kind);
        }
    }
    if may_be_value {
        let tip = "quote a VALUE that contains spaces; if it looks like an option, use: put -- KEY VALUE";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Returns whether `text` contains a cluster secret or an access token.
fn contains_credential(text: &str) -> bool {
    secret::contains_secret(text) || access_token::contains_access_token(text)
}

/// Builds the error for an unusable file. `label` names the argument, such as `--ca`. If the user passed a
/// credential instead of a path, the message omits it.
pub(crate) fn file_error(label: &str, path: &Path, reason: &str) -> CliError {
    let name = path.display().to_string();
    let name = if contains_credential(&name) {
        "(redacted: a secret or token instead of a file path)"
    } else {
        &name
    };
    CliError::Refused(format!("{label} {name} {reason}"))
}

#[cfg(test)]
mod tests {
    use clap::{Args, Parser};

    use super::*;
    use crate::commands::ServeArgs;
    use crate::commands::put::PutArgs;

    fn parse(argument: &str) -> Result<Vec<u8>, String> {
        parse_key(OsStr::new(argument))
            .map(|key| key.as_bytes().to_vec())
            .map_err(|error| error.message().unwrap())
    }

    #[test]
    fn only_percent_sign_is_special() {
        assert_eq!(parse("a b/ü?#+").unwrap(), "a b/ü?#+".as_bytes());
        assert_eq!(parse("a%2Fb%00%ff%25").unwrap(), b"a/b\x00\xff%");
    }

    #[test]
    fn percent_encoding_round_trips() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(parse_key(OsStr::new(&percent_encode(&all_bytes))).unwrap().as_bytes(), all_bytes);
        let raw = OsStr::from_bytes(&[0xff, b'/', 0x01]);
        assert_eq!(parse_key(raw).unwrap().as_bytes(), [0xff, b'/', 0x01]);
    }

    #[test]
    fn invalid_keys_report_reason() {
        assert!(parse("100%").unwrap_err().contains("is written %25"));
        assert!(parse("%zz").unwrap_err().contains("two hexadecimal digits"));
        assert_eq!(parse("").unwrap_err(), "a key must have 1 to 1024 bytes, but this one has 0");
        assert!(parse(&"k".repeat(1025)).unwrap_err().ends_with("has 1025"));
    }

    #[derive(Debug, Parser)]
    #[command(name = "put")]
    struct TestCommandLine {
        #[command(flatten)]
        put: PutArgs,
    }

    fn parse_put(arguments: &[&str]) -> Result<PutArgs, Error> {
        TestCommandLine::try_parse_from(std::iter::once(&"put").chain(arguments)).map(|line| line.put)
    }

    #[test]
    fn accepts_leading_hyphen_but_rejects_mistyped_option() {
        let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQ==\n-----END PRIVATE KEY-----\n";
        for text in ["-5", "-", "- x", "-1e3", "-a/b", "--- ", pem] {
            assert!(parse_put(&["-5", text, "--json"]).is_ok(), "{text:?}");
            assert_eq!(option_name(OsStr::new(text)), None, "{text:?}");
        }
        for (argument, name) in
            [("--jsn", "--jsn"), ("-x", "-x"), ("--a-b=secret", "--a-b"), ("-Xmx512m", "-Xmx512m")]
        {
            assert_eq!(option_name(OsStr::new(argument)).as_deref(), Some(name));
        }
        let error = parse_put(&["k", "--jsn"]).unwrap_err().to_string();
        assert!(
            error.contains("'--jsn' found") && error.contains("'--json'") && error.contains("Usage: put"),
            "{error}"
        );
    }

    #[test]
    fn parse_errors_redact_values() {
        for arguments in [&["k", "my", "pass-word"][..], &["k", "--pass-word"], &["k", "v", "--pass-word"]] {
            let error =
                redact_parse_error(parse_put(arguments).unwrap_err(), Some(OsStr::new("put"))).to_string();
            assert!(!error.contains("pass-word") && error.contains("quote a VALUE"), "{error}");
        }
        let command = ServeArgs::augment_args(Command::new("serve"));
        let access_token = "mangrove-token-web.AAAA";
        let error = command.try_get_matches_from(["serve", access_token]).unwrap_err();
        let error = redact_parse_error(error, Some(OsStr::new("serve"))).to_string();
        assert!(!error.contains(access_token) && error.contains("unexpected argument"), "{error}");
    }

    #[test]
    fn redacts_access_token_given_as_file_path() {
        let message_for =
            |path: &str| file_error("--ca", Path::new(path), "cannot be read: no").message().unwrap();
        assert_eq!(message_for("/a"), "--ca /a cannot be read: no");
        assert!(!message_for("mangrove-token-web.AAAA").contains("AAAA"));
    }
}
