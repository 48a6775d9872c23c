//! Reading single values, and showing them so that they can be read again: sizes and durations with their units, switches,
//! words, names, addresses. What cannot be read is `None`; the table says what was wanted.

use std::ffi::OsStr;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Arg, Command, Error};
use model::NodeId;

/// The longest name of a node, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// The longest host name in an address, in bytes (the limit of DNS).
const HOST_BYTES_MAX: usize = 253;

/// The name of a node: 1 to 63 of letters, digits, `.`, `_` and `-`, and nothing that reads as a node's id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeName(String);

impl NodeName {
    /// A name, if it may be one.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let fits = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed);
        // One that reads as an id would be taken for it.
        (fits && name.parse::<NodeId>().is_err()).then(|| Self(name.to_owned()))
    }

    /// The name where none is given: the first label of this machine's host name, or `n1`.
    #[must_use]
    pub fn of_this_machine() -> Self {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname")
            .or_else(|_| std::fs::read_to_string("/etc/hostname"))
            .ok()
            .or_else(|| std::env::var("HOSTNAME").ok())
            .unwrap_or_default();
        Self::from_host(&host)
    }

    fn from_host(host: &str) -> Self {
        let label = host.trim().split('.').next().unwrap_or_default();
        if label.parse::<NodeId>().is_ok() {
            return Self(format!("host-{label}"));
        }
        Self::new(label).unwrap_or_else(|| Self("n1".to_owned()))
    }

    /// The name as text.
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

/// Reads a switch: on or off.
pub(crate) fn switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

pub(crate) fn switch_shown(on: bool) -> Option<String> {
    Some(if on { "on" } else { "off" }.to_owned())
}

/// Reads one of some words.
pub(crate) fn word<T: Copy>(words: &[(&str, T)], text: &str) -> Option<T> {
    words.iter().find(|(word, _)| *word == text).map(|(_, meant)| *meant)
}

pub(crate) fn word_shown<T: PartialEq>(words: &[(&str, T)], meant: T) -> Option<String> {
    words.iter().find(|(_, other)| *other == meant).map(|(word, _)| (*word).to_owned())
}

/// The value, if it lies in the range.
pub(crate) fn within<T: PartialOrd>(value: Option<T>, range: RangeInclusive<T>) -> Option<T> {
    value.filter(|value| range.contains(value))
}

/// Reads a duration with its unit: `500ms`, `10s`, `2m`.
pub(crate) fn duration(text: &str) -> Option<Duration> {
    humantime::parse_duration(text).ok()
}

/// Reads a size in bytes: `65536`, `64KiB`, `1MiB`, also `kB`, `MB` and `GB` in thousands.
pub(crate) fn bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at_checked(digits)?;
    let unit: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kib" | "k" => 1 << 10,
        "mib" | "m" => 1 << 20,
        "gib" | "g" => 1 << 30,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(unit)
}

/// A size in the largest unit in which it is whole.
pub(crate) fn bytes_shown(bytes: u64) -> String {
    for (unit, name) in [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes > 0 && bytes.is_multiple_of(unit) {
            return format!("{}{name}", bytes / unit);
        }
    }
    bytes.to_string()
}

/// Reads an address of this machine to bind: an IP address or `localhost`, and a port.
pub(crate) fn bind_address(text: &str) -> Option<SocketAddr> {
    if let Some(port) = text.strip_prefix("localhost:") {
        return Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port.parse().ok()?));
    }
    text.parse().ok()
}

/// Reads where a node is reached: a host name or IP address and a port; without a port, `default_port`.
/// Gives back `host:port`.
pub(crate) fn reachable(text: &str, default_port: u16) -> Option<String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        let refused = address.port() == 0 || address.ip().is_unspecified();
        return (!refused).then(|| text.to_owned());
    }
    if let Ok(address) = text.parse::<IpAddr>() {
        return (!address.is_unspecified()).then(|| SocketAddr::new(address, default_port).to_string());
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().ok()?),
        None => (text, default_port),
    };
    (port != 0 && is_host(host)).then(|| format!("{host}:{port}"))
}

fn is_host(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=HOST_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

/// Reads host names with commas between, or `*`.
pub(crate) fn host_names(text: &str) -> Option<Vec<String>> {
    let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
    names.map(|name| (name == "*" || is_host(name)).then(|| name.to_owned())).collect()
}

/// Reads a part of one, as millionths of it.
pub(crate) fn millionths(text: &str) -> Option<u32> {
    let part: f64 = text.parse().ok()?;
    (0.0..=1.0).contains(&part).then(|| (part * 1e6).round() as u32)
}

pub(crate) fn millionths_shown(millionths: u32) -> String {
    (f64::from(millionths) / 1e6).to_string()
}

// Paths as people write them. A shell takes quotes away and reads `~/`; nobody does in a file of variables, in TOML, or behind
// the `=` of a flag.

/// What every setting wants that takes a path.
pub(crate) const PATH: &str = "the path of a file or folder, written out: '~/' at its beginning and quotes around it are taken as \
                               a shell does, '~NAME', '$NAME' and a single quote are not";

const QUOTES: [char; 2] = ['"', '\''];

/// The path that is meant; `None` where nobody can tell. What there is under the very name is that.
pub(crate) fn meant(text: &str) -> Option<PathBuf> {
    if text.is_empty() {
        return None;
    }
    if Path::new(text).exists() {
        return Some(PathBuf::from(text));
    }
    let bare = QUOTES.into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    let text = bare.unwrap_or(text);
    if text.is_empty() || text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        return None;
    }
    match text.strip_prefix('~') {
        None => Some(PathBuf::from(text)),
        Some("") => std::env::home_dir(),
        Some(rest) => Some(std::env::home_dir()?.join(rest.strip_prefix('/')?)),
    }
}

/// Whether a path has a variable in it that a shell would have read. What there is under the very name has none.
pub(crate) fn has_variable(text: &str) -> bool {
    let begins =
        |rest: &str| rest.starts_with(|next: char| next.is_ascii_alphabetic() || "_{(".contains(next));
    text.split('$').skip(1).any(begins) && !Path::new(text).exists()
}

/// Reads the path of a file or folder on the command line, and in a variable that stands for an option.
#[derive(Debug, Clone, Copy)]
struct PathWord;

impl TypedValueParser for PathWord {
    type Value = PathBuf;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, word: &OsStr) -> Result<PathBuf, Error> {
        // An empty variable says nothing. Quotes are left over in variables alone.
        let by_variable = argument.is_some_and(|argument| argument.get_env().is_some());
        if by_variable && word.is_empty() {
            return Ok(PathBuf::new());
        }
        if !by_variable && word.to_str().is_some_and(|word| word.starts_with(QUOTES)) {
            return PathBufValueParser::new().parse_ref(command, argument, word);
        }
        PathBufValueParser::new().try_map(typed).parse_ref(command, argument, word)
    }
}

/// As [`meant`]. A shell has read most of these words before: what nobody can tell names itself, but for another's home.
fn typed(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = path.to_str() else { return Ok(path) };
    match meant(text) {
        Some(meant) => Ok(meant),
        None if text.starts_with('~') && text.contains('/') => Err(format!("it wants {PATH}")),
        None => Ok(path),
    }
}

/// Has every path that a command takes read by [`PathWord`], and so those of its subcommands.
pub(crate) fn with_paths(command: Command) -> Command {
    let path = ValueParser::path_buf();
    let read = |argument: Arg| match argument.get_value_parser().type_id() == path.type_id() {
        true => argument.value_parser(PathWord),
        false => argument,
    };
    command.mut_args(read).mut_subcommands(with_paths)
}

/// The path from the root on, for logs: where a relative one begins is known to the process alone.
pub(crate) fn whole(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

// The known word nearest to one that is not known, for "did you mean".

/// The candidate with the fewest edits from `word`, where those are few enough to be a slip of the hand.
pub(crate) fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = (word.chars().count() / 3).max(2);
    candidates
        .into_iter()
        .map(|candidate| (edits(word, candidate), candidate))
        .filter(|(edits, _)| *edits <= allowed)
        .min_by_key(|(edits, _)| *edits)
        .map(|(_, candidate)| candidate)
}

/// Insertions, removals and replacements that turn `from` into `to`.
fn edits(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (line, letter) in from.chars().enumerate() {
        let mut next = Vec::with_capacity(row.len());
        let mut left = line + 1;
        next.push(left);
        for (above, other) in row.windows(2).zip(&to) {
            let [diagonal, up] = above else { continue };
            let replaced = diagonal + usize::from(letter != *other);
            left = replaced.min(up + 1).min(left + 1);
            next.push(left);
        }
        row = next;
    }
    row.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_carry_their_units() {
        assert_eq!(bytes("65536"), Some(65_536));
        assert_eq!(bytes("64KiB"), Some(65_536));
        assert_eq!(bytes("16 MiB"), Some(16 << 20));
        assert_eq!(bytes("1MB"), Some(1_000_000));
        for bad in ["", "MiB", "1.5MiB", "-1", "1XB", "99999999999GiB"] {
            assert!(bytes(bad).is_none(), "{bad}");
        }
        for size in [0, 1, 1000, 1 << 10, 3 << 20, 1 << 30, (1 << 20) + 1, u64::MAX] {
            assert_eq!(bytes(&bytes_shown(size)), Some(size));
        }
        assert_eq!(bytes_shown(64 << 10), "64KiB");
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("500ms"), Some(Duration::from_millis(500)));
        assert!(duration("10").is_none());
    }

    #[test]
    fn names_are_checked_and_made_from_the_host() {
        assert!(NodeName::new("n-1.a_b").is_some());
        for bad in ["", "a b", "ü", &"n".repeat(64)] {
            assert!(NodeName::new(bad).is_none(), "{bad}");
        }
        assert_eq!(NodeName::from_host("web-3.example.org\n").as_str(), "web-3");
        assert_eq!(NodeName::from_host("").as_str(), "n1");
        // What reads as an id would be taken for one.
        assert!(NodeName::new("517364c2d980ed8a").is_none());
        assert!(NodeName::new("517364c2d980ed8").is_some());
        assert_eq!(NodeName::from_host("517364c2d980ed8a.local").as_str(), "host-517364c2d980ed8a");
    }

    #[test]
    fn parts_of_one_are_kept_to_the_millionth() {
        for (text, part) in [("0", 0), ("1", 1_000_000), ("0.01", 10_000), ("1e-6", 1), (".5", 500_000)] {
            assert_eq!(millionths(text), Some(part));
            assert_eq!(millionths(&millionths_shown(part)), Some(part));
        }
        for bad in ["", "-0.1", "1.1", "10%", "NaN", "inf"] {
            assert!(millionths(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn names_of_hosts_have_no_port() {
        assert_eq!(host_names("a.example, b"), Some(vec!["a.example".to_owned(), "b".to_owned()]));
        assert_eq!(host_names("*"), Some(vec!["*".to_owned()]));
        for bad in ["a.example:80", "http://a.example", "*.example"] {
            assert!(host_names(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn places_to_reach_get_a_port() {
        assert_eq!(reachable("n2", 7711).as_deref(), Some("n2:7711"));
        assert_eq!(reachable("n2:9", 7711).as_deref(), Some("n2:9"));
        assert_eq!(reachable("10.0.0.1", 7711).as_deref(), Some("10.0.0.1:7711"));
        assert_eq!(reachable("[::1]:5", 7711).as_deref(), Some("[::1]:5"));
        for bad in ["", ":7711", "a b:1", "n2:0", "0.0.0.0:7711", "n2:port", "http://n2:1"] {
            assert!(reachable(bad, 7711).is_none(), "{bad}");
        }
    }

    #[test]
    fn quotes_and_the_home_folder_are_read_as_a_shell_does() {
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
            assert_eq!(meant(text), Some(path), "{text}");
            assert!(!has_variable(text), "{text}");
        }
        for text in ["", "\"", "\"\"", "\"/srv/x", "/srv/x'", "~somebody/x"] {
            assert_eq!(meant(text), None, "{text}");
        }
        for text in ["$HOME/x", "/srv/${NAME}/x", "$(pwd)"] {
            assert!(has_variable(text), "{text}");
        }
    }

    #[test]
    fn what_is_there_under_the_very_name_is_meant() {
        let home = tempfile::tempdir().unwrap();
        for name in ["\"a\"", "$HOME"] {
            let path = home.path().join(name);
            std::fs::create_dir(&path).unwrap();
            assert!(!has_variable(path.to_str().unwrap()));
            assert_eq!(meant(path.to_str().unwrap()), Some(path));
        }
    }

    #[test]
    fn every_path_on_the_command_line_is_read_so_and_no_other_word() {
        let file = Arg::new("file").value_parser(ValueParser::path_buf());
        let inner = Command::new("inner").arg(file.clone().long("file")).arg(Arg::new("key"));
        let command = with_paths(Command::new("outer").subcommand(inner));
        let read = |word: &str| {
            let words = ["outer", "inner", &format!("--file={word}"), "~/key"];
            let matches = command.clone().try_get_matches_from(words)?;
            let (_, inner) = matches.subcommand().unwrap();
            assert_eq!(inner.get_one::<String>("key").unwrap(), "~/key");
            Ok::<_, Error>(inner.get_one::<PathBuf>("file").unwrap().clone())
        };
        let home = std::env::home_dir().unwrap();
        for (word, path) in [
            ("~/x", home.join("x")),
            ("a/~/x", "a/~/x".into()),
            ("~backup", "~backup".into()),
            ("5'", "5'".into()),
            ("-", "-".into()),
        ] {
            assert_eq!(read(word).unwrap(), path, "{word}");
        }
        assert!(read("~somebody/x").unwrap_err().to_string().contains("'~NAME'"));
        assert!(read("").is_err());
    }

    #[test]
    fn edits_counts_changes() {
        assert_eq!(edits("", "abc"), 3);
        assert_eq!(edits("abc", ""), 3);
        assert_eq!(edits("kitten", "sitting"), 3);
        assert_eq!(edits("same", "same"), 0);
    }

    #[test]
    fn a_slip_finds_its_word_and_a_stranger_none() {
        let known = ["data_dir", "http", "gossip", "repair_interval"];
        assert_eq!(nearest("data-dir", known), Some("data_dir"));
        assert_eq!(nearest("repair_intervall", known), Some("repair_interval"));
        assert_eq!(nearest("colour", known), None);
    }
}
