//! Parses and formats the values of individual settings: sizes, durations, switches, choices, names,
//! addresses and paths.
//!
//! Formatted values can be parsed again. Parsers return `None` for invalid input, and the settings table
//! supplies the error text.

use std::ffi::OsStr;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::{ParseOptions, UnitSystem};
use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Arg, Command, Error};
use model::{NodeId, Scope, ScopeError};

/// The maximum length of a node name.
const NAME_BYTES_MAX: usize = 63;

/// Parses the prefixes of a follower. A pattern such as `app/*`, or a list with spaces for commas, is an error, because
/// it would match no key.
///
/// # Errors
/// Returns the reason if the text is not a scope.
pub fn parse_scope(text: &str) -> Result<Scope, String> {
    if text.split(',').any(|prefix| prefix.trim().contains(['*', ' '])) {
        return Err("a prefix has no wildcards, and commas separate prefixes; write %2A for a star and %20 for a space".to_owned());
    }
    text.parse().map_err(|error: ScopeError| error.to_string())
}

/// The maximum length of a host name, which is the limit in DNS.
const HOST_BYTES_MAX: usize = 253;

/// The name of a node. It has 1 to 63 characters (ASCII letters, digits, `.`, `_` and `-`) and does not parse
/// as a node ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeName(String);

impl NodeName {
    /// Returns the name, or `None` if it is invalid.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
        // Commands accept either a name or an ID, so a name must not look like an ID.
        (is_valid && name.parse::<NodeId>().is_err()).then(|| Self(name.to_owned()))
    }

    /// Returns the default name: the first label of this machine's host name, or `n1` if that is unusable.
    #[must_use]
    pub fn from_local_hostname() -> Self {
        Self::from_host(&rustix::system::uname().nodename().to_string_lossy())
    }

    fn from_host(host: &str) -> Self {
        let label = host.trim().split('.').next().unwrap_or_default();
        if label.parse::<NodeId>().is_ok() {
            return Self(format!("host-{label}"));
        }
        Self::new(label).unwrap_or_else(|| Self("n1".to_owned()))
    }

    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Parses `on`, `off` or one of their synonyms.
pub(crate) fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

pub(crate) fn format_switch(on: bool) -> Option<String> {
    Some(if on { "on" } else { "off" }.to_owned())
}

/// Returns the value of the choice named `text`.
pub(crate) fn parse_choice<T: Copy>(choices: &[(&str, T)], text: &str) -> Option<T> {
    choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value)
}

pub(crate) fn format_choice<T: PartialEq>(choices: &[(&str, T)], value: T) -> Option<String> {
    choices.iter().find(|(_, candidate)| *candidate == value).map(|(name, _)| (*name).to_owned())
}

/// Returns `value` if it is within `range`.
pub(crate) fn in_range<T: PartialOrd>(value: Option<T>, range: RangeInclusive<T>) -> Option<T> {
    value.filter(|value| range.contains(value))
}

/// Parses a duration with a unit, such as `500ms`, `10s` or `2m`.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    humantime::parse_duration(text).ok()
}

/// Parses a size in bytes, such as `65536`, `1.5GiB` or `10Gi`. `kB`, `MB` and so on are powers of 1,000, and all other
/// units are powers of 1,024.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().replace(char::is_whitespace, " ");
    let number = text.trim_end_matches([' ', 'b', 'B']);
    let bytes = ParseOptions::default().short_units(UnitSystem::Iec).parse(&text).ok()?.as_u64();
    // A fraction of bytes lacks its unit, and would be rounded down. The library also saturates on overflow.
    let has_multiplier = number.ends_with(char::is_alphabetic);
    if !has_multiplier {
        return number.parse().ok();
    }
    let is_rounded_to_zero = bytes == 0 && text.contains(|digit| matches!(digit, '1'..='9'));
    if is_rounded_to_zero || bytes == u64::MAX { None } else { Some(bytes) }
}

/// Formats a size in the largest binary unit that divides it exactly.
pub(crate) fn format_size(bytes: u64) -> String {
    for (unit, name) in [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes > 0 && bytes.is_multiple_of(unit) {
            return format!("{}{name}", bytes / unit);
        }
    }
    bytes.to_string()
}

/// Parses a local address to bind: an IP address or `localhost`, followed by a port.
pub(crate) fn parse_bind_address(text: &str) -> Option<SocketAddr> {
    if let Some(port) = text.strip_prefix("localhost:") {
        return Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port.parse().ok()?));
    }
    text.parse().ok()
}

/// Parses a host name or IP address with an optional port, which defaults to `default_port`. Returns it as
/// `host:port`.
pub(crate) fn parse_peer_address(text: &str, default_port: u16) -> Option<String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        let is_unreachable = address.port() == 0 || address.ip().is_unspecified();
        return (!is_unreachable).then(|| text.to_owned());
    }
    if let Ok(address) = text.parse::<IpAddr>() {
        return (!address.is_unspecified()).then(|| SocketAddr::new(address, default_port).to_string());
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().ok()?),
        None => (text, default_port),
    };
    (port != 0 && is_host_name(host)).then(|| format!("{host}:{port}"))
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=HOST_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Parses a comma-separated list of host names, which may include `*`.
pub(crate) fn parse_host_names(text: &str) -> Option<Vec<String>> {
    let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
    names.map(|name| (name == "*" || is_host_name(name)).then(|| name.to_owned())).collect()
}

/// Parses a ratio from 0 to 1 and returns it in millionths.
pub(crate) fn parse_millionths(text: &str) -> Option<u32> {
    let ratio: f64 = text.parse().ok()?;
    (0.0..=1.0).contains(&ratio).then(|| (ratio * 1e6).round() as u32)
}

pub(crate) fn format_millionths(millionths: u32) -> String {
    (f64::from(millionths) / 1e6).to_string()
}

// Path expansion. The functions below remove quotes and expand `~/`, because values in an environment file or
// in TOML never pass through a shell, and a shell does not expand `~/` after the `=` of a flag.

/// The description of a valid path, for error messages.
pub(crate) const PATH_EXPECTED: &str = "a path to a file or directory; a leading '~/' and surrounding \
    quotes are supported, but '~NAME', '$NAME' and an unpaired quote are not";

const QUOTES: [char; 2] = ['"', '\''];

/// Removes surrounding quotes and expands a leading `~`. A path that exists exactly as written is returned
/// unchanged. Returns `None` for an empty path, an unpaired quote or `~NAME`.
pub fn expand_path(text: &str) -> Option<PathBuf> {
    if text.is_empty() {
        return None;
    }
    if Path::new(text).exists() {
        return Some(PathBuf::from(text));
    }
    let unquoted = QUOTES.into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    let text = unquoted.unwrap_or(text);
    if text.is_empty() || text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        return None;
    }
    match text.strip_prefix('~') {
        None => Some(PathBuf::from(text)),
        Some("") => std::env::home_dir(),
        Some(rest) => Some(std::env::home_dir()?.join(rest.strip_prefix('/')?)),
    }
}

/// Returns true if the path contains a reference such as `$HOME`, which a shell would have expanded. Returns
/// false if the path exists exactly as written.
pub(crate) fn has_unexpanded_variable(text: &str) -> bool {
    let starts_variable =
        |rest: &str| rest.starts_with(|next: char| next.is_ascii_alphabetic() || "_{(".contains(next));
    text.split('$').skip(1).any(starts_variable) && !Path::new(text).exists()
}

/// Parses and expands a path argument, whether it comes from the command line or from the option's
/// environment variable.
#[derive(Debug, Clone, Copy)]
struct PathArgParser;

impl TypedValueParser for PathArgParser {
    type Value = PathBuf;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, value: &OsStr) -> Result<PathBuf, Error> {
        // If the option has an environment variable, the value may not have passed through a shell. An empty
        // value then counts as unset, and quotes are stripped. The value of any other option has passed
        // through a shell, so any remaining quotes are part of the path.
        let has_env_var = argument.is_some_and(|argument| argument.get_env().is_some());
        if has_env_var && value.is_empty() {
            return Ok(PathBuf::new());
        }
        if !has_env_var && value.to_str().is_some_and(|text| text.starts_with(QUOTES)) {
            return PathBufValueParser::new().parse_ref(command, argument, value);
        }
        PathBufValueParser::new().try_map(expand_path_argument).parse_ref(command, argument, value)
    }
}

/// Like [`expand_path`], but returns the path unchanged if it cannot be expanded, because a shell has usually
/// processed it already. The only error is `~NAME/...`, which refers to another user's home directory.
fn expand_path_argument(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = path.to_str() else { return Ok(path) };
    match expand_path(text) {
        Some(expanded) => Ok(expanded),
        None if text.starts_with('~') && text.contains('/') => Err(format!("it must be {PATH_EXPECTED}")),
        None => Ok(path),
    }
}

/// Installs `PathArgParser` for every path argument of `command` and its subcommands.
pub fn with_path_expansion(command: Command) -> Command {
    let path_parser = ValueParser::path_buf();
    let set_parser = |argument: Arg| match argument.get_value_parser().type_id() == path_parser.type_id() {
        true => argument.value_parser(PathArgParser),
        false => argument,
    };
    command.mut_args(set_parser).mut_subcommands(with_path_expansion)
}

/// Makes `path` absolute. Log lines use this, because their readers do not know the process's working
/// directory.
pub fn absolute_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

/// Returns the candidate that is closest to `word`, for "did you mean" hints. Returns `None` if no candidate
/// is close enough for `word` to be a typo of it.
pub fn closest_match<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distance_max = (word.chars().count() / 3).max(2);
    candidates
        .into_iter()
        .map(|candidate| (strsim::levenshtein(word, candidate), candidate))
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_with_units() {
        for (text, bytes) in [
            ("65536", 65_536),
            ("7 b", 7),
            ("64KiB", 65_536),
            (" 16\u{a0}MiB\n", 16 << 20),
            ("1MB", 1_000_000),
            ("2kb", 2_000),
            ("2k", 2 << 10),
            ("3M", 3 << 20),
            ("0GiB", 0),
            ("1g", 1 << 30),
            ("1.5GiB", 3 << 29),
            ("2.01 kB", 2_010),
            ("10Gi", 10 << 30),
            ("1TiB", 1 << 40),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for invalid in [
            "",
            "MiB",
            "1.5",
            "0.5B",
            "0.0001KiB",
            "1,5MiB",
            "-1",
            "1XB",
            "99999999999GiB",
            "18446744073709551616",
        ] {
            assert!(parse_size(invalid).is_none(), "{invalid}");
        }
        for size in [0, 1, 1000, 1 << 10, 3 << 20, 1 << 30, (1 << 20) + 1, u64::MAX] {
            assert_eq!(parse_size(&format_size(size)), Some(size));
        }
        assert_eq!(format_size(64 << 10), "64KiB");
    }

    #[test]
    fn durations_require_unit() {
        assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
        assert!(parse_duration("10").is_none());
    }

    #[test]
    fn validates_node_names_and_derives_them_from_hostname() {
        assert!(NodeName::new("n-1.a_b").is_some());
        for invalid in ["", "a b", "ü", &"n".repeat(64)] {
            assert!(NodeName::new(invalid).is_none(), "{invalid}");
        }
        assert_eq!(NodeName::from_host("web-3.example.org\n").as_str(), "web-3");
        assert_eq!(NodeName::from_host("").as_str(), "n1");
        // A name must not look like a node ID, which has 16 hexadecimal digits.
        assert!(NodeName::new("517364c2d980ed8a").is_none());
        assert!(NodeName::new("517364c2d980ed8").is_some());
        assert_eq!(NodeName::from_host("517364c2d980ed8a.local").as_str(), "host-517364c2d980ed8a");
    }

    #[test]
    fn parses_ratios_as_millionths() {
        for (text, expected) in [("0", 0), ("1", 1_000_000), ("0.01", 10_000), ("1e-6", 1), (".5", 500_000)] {
            assert_eq!(parse_millionths(text), Some(expected));
            assert_eq!(parse_millionths(&format_millionths(expected)), Some(expected));
        }
        for invalid in ["", "-0.1", "1.1", "10%", "NaN", "inf"] {
            assert!(parse_millionths(invalid).is_none(), "{invalid}");
        }
    }

    #[test]
    fn host_name_list_rejects_ports_urls_and_partial_wildcards() {
        assert_eq!(parse_host_names("a.example, b"), Some(vec!["a.example".to_owned(), "b".to_owned()]));
        assert_eq!(parse_host_names("*"), Some(vec!["*".to_owned()]));
        for invalid in ["a.example:80", "http://a.example", "*.example"] {
            assert!(parse_host_names(invalid).is_none(), "{invalid}");
        }
    }

    #[test]
    fn peer_addresses_get_default_port() {
        assert_eq!(parse_peer_address("n2", 7711).as_deref(), Some("n2:7711"));
        assert_eq!(parse_peer_address("n2:9", 7711).as_deref(), Some("n2:9"));
        assert_eq!(parse_peer_address("10.0.0.1", 7711).as_deref(), Some("10.0.0.1:7711"));
        assert_eq!(parse_peer_address("[::1]:5", 7711).as_deref(), Some("[::1]:5"));
        for invalid in ["", ":7711", "a b:1", "n2:0", "0.0.0.0:7711", "n2:port", "http://n2:1"] {
            assert!(parse_peer_address(invalid, 7711).is_none(), "{invalid}");
        }
    }

    #[test]
    fn expands_quotes_and_tilde_as_a_shell_does() {
        let home = std::env::home_dir().unwrap();
        for (text, path) in [
            ("/srv/x", PathBuf::from("/srv/x")),
            ("data/it's", "data/it's".into()),
            ("\"/srv/a b\"", "/srv/a b".into()),
            ("'/srv/x'", "/srv/x".into()),
            ("~", home.clone()),
            ("~/x", home.join("x")),
            ("\"~/x\"", home.join("x")),
            ("./~x", "./~x".into()),
            ("/srv/a$1", "/srv/a$1".into()),
        ] {
            assert_eq!(expand_path(text), Some(path), "{text}");
            assert!(!has_unexpanded_variable(text), "{text}");
        }
        for text in ["", "\"", "\"\"", "\"/srv/x", "/srv/x'", "~somebody/x"] {
            assert_eq!(expand_path(text), None, "{text}");
        }
        for text in ["$HOME/x", "/srv/${NAME}/x", "$(pwd)"] {
            assert!(has_unexpanded_variable(text), "{text}");
        }
    }

    #[test]
    fn existing_path_is_taken_literally() {
        let temp_dir = tempfile::tempdir().unwrap();
        for name in ["\"a\"", "$HOME"] {
            let path = temp_dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            assert!(!has_unexpanded_variable(path.to_str().unwrap()));
            assert_eq!(expand_path(path.to_str().unwrap()), Some(path));
        }
    }

    #[test]
    fn expands_only_path_arguments() {
        let file = Arg::new("file").value_parser(ValueParser::path_buf());
        let inner = Command::new("inner").arg(file.clone().long("file")).arg(Arg::new("key"));
        let command = with_path_expansion(Command::new("outer").subcommand(inner));
        let parse = |value: &str| {
            let arguments = ["outer", "inner", &format!("--file={value}"), "~/key"];
            let matches = command.clone().try_get_matches_from(arguments)?;
            let (_, inner) = matches.subcommand().unwrap();
            assert_eq!(inner.get_one::<String>("key").unwrap(), "~/key");
            Ok::<_, Error>(inner.get_one::<PathBuf>("file").unwrap().clone())
        };
        let home = std::env::home_dir().unwrap();
        for (value, path) in [
            ("~/x", home.join("x")),
            ("a/~/x", "a/~/x".into()),
            ("~backup", "~backup".into()),
            ("5'", "5'".into()),
            ("-", "-".into()),
        ] {
            assert_eq!(parse(value).unwrap(), path, "{value}");
        }
        assert!(parse("~somebody/x").unwrap_err().to_string().contains("'~NAME'"));
        assert!(parse("").is_err());
    }

    #[test]
    fn suggests_only_close_matches() {
        let known = ["data_dir", "http", "gossip", "repair_interval"];
        assert_eq!(closest_match("data-dir", known), Some("data_dir"));
        assert_eq!(closest_match("repair_intervall", known), Some("repair_interval"));
        assert_eq!(closest_match("colour", known), None);
    }
}
