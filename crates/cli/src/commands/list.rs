//! `mangrove list`: prints keys as a list, a table or a tree, or counts them.

use std::ffi::OsString;
use std::pin::pin;

use api::{CountView, FolderView, NameView};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use client::{KeyRange, Listed, Listing, Row, Show};
use command::error::CliError;
use command::output::{self, Screen, TableCell, escape, json_line, sanitize};
use futures_util::TryStreamExt;
use serde::Serialize;

use crate::arguments::keys::{self, NonOptionParser};
use crate::endpoint::EndpointArgs;

/// List keys in key order, percent-encoded
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List only keys with this prefix, percent-encoded like keys
    #[arg(value_name = "PREFIX", default_value = "", value_parser = NonOptionParser, allow_hyphen_values = true)]
    prefix: OsString,

    /// The same as the argument PREFIX
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "prefix")]
    prefix_option: Option<OsString>,

    /// Start at this key (inclusive)
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,

    /// End before this key (exclusive)
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,

    /// Print at most this many rows
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,

    /// List keys in descending order
    #[arg(long)]
    reverse: bool,

    /// Group keys by their common prefix up to this delimiter, one row per group. Use / to list one directory
    /// level
    #[arg(long, value_name = "TEXT")]
    delimiter: Option<OsString>,

    /// Also show each key's size, write time, sibling count, content type and expiry
    #[arg(long)]
    long: bool,

    /// Also show the values (in base64 with --json)
    #[arg(long, conflicts_with_all = ["tree", "count"])]
    values: bool,

    /// Show the keys as a directory tree, split at /
    #[arg(long, conflicts_with_all = ["long", "json", "delimiter"])]
    tree: bool,

    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["long", "tree", "limit", "reverse", "delimiter"])]
    count: bool,

    /// Print one line of JSON per row
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The JSON output for one key. It has the fields of [`Listed`] (a key with its metadata), except for the dot
/// (the ID of the write).
#[derive(Debug, Serialize)]
struct KeyRow<'a> {
    /// The percent-encoded key.
    key: String,
    /// The size of the latest value in bytes.
    size: u64,
    etag: &'a str,
    content_type: Option<&'a str>,
    time: Option<&'a str>,
    siblings: usize,
    /// The expiry time in RFC 3339 format, or null if the value does not expire.
    expires: Option<&'a str>,
    /// The latest value in base64, with `--values`.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
}

pub(crate) async fn run(arguments: ListArgs) -> Result<(), CliError> {
    let listing = arguments.to_listing()?;
    let remote = arguments.endpoints.connect()?;
    if arguments.count {
        let count = remote.client.count(&listing.range).await?;
        if count == 0 {
            warn_of_wildcard(&listing.range.prefix);
        }
        return if arguments.json {
            output::print_json(&CountView { count })
        } else {
            output::print(format!("{count}\n"))
        };
    }
    let screen = Screen::stdout();
    let mut tree = TreePrinter::new(&listing.range.prefix, screen);
    // Printing can block indefinitely, for example in a pager. Fetch whole pages, so that no response stream
    // stays open while printing blocks.
    let mut pages = pin!(remote.client.list_pages(&listing));
    let mut is_empty = true;
    while let Some(rows) = pages.try_next().await? {
        is_empty &= rows.is_empty();
        if arguments.tree {
            output::print(rows.iter().map(|row| tree.render_key(row.name().as_bytes())).collect::<String>())?;
        } else if !rows.is_empty() {
            output::print(render_rows(screen, rows, &arguments)?)?;
        }
    }
    if is_empty {
        warn_of_wildcard(&listing.range.prefix);
    }
    Ok(())
}

fn warn_of_wildcard(prefix: &[u8]) {
    if let Some(start) = prefix.split(|byte| *byte == b'*').next().filter(|start| start.len() < prefix.len())
    {
        let start = keys::percent_encode(start);
        output::warn_at_terminal(&format!(
            "PREFIX has no wildcards, so * matches only itself; try: mangrove list '{start}'"
        ));
    }
}

impl ListArgs {
    fn to_listing(&self) -> Result<Listing, CliError> {
        let decode = |argument: &Option<OsString>| argument.as_deref().map(keys::parse_prefix).transpose();
        Ok(Listing {
            range: KeyRange {
                prefix: keys::parse_prefix(self.prefix_option.as_ref().unwrap_or(&self.prefix))?,
                start: decode(&self.start)?,
                end: decode(&self.end)?,
            },
            reverse: self.reverse,
            delimiter: decode(&self.delimiter)?.unwrap_or_default(),
            show: match self.values {
                true => Show::Values,
                // `Heads` returns each key with its metadata, but without its value.
                false if self.long || self.json => Show::Heads,
                false => Show::Keys,
            },
            limit: self.limit,
        })
    }
}

/// Renders one page of rows. On a terminal, `--long` prints a table. When piped, it prints one tab-separated
/// line per key, because a table would repeat its header on every page.
fn render_rows(screen: Screen, rows: Vec<Row>, arguments: &ListArgs) -> Result<String, CliError> {
    if arguments.json {
        return rows.into_iter().map(json_row).collect();
    }
    let cells = |row: &Row| -> Vec<String> {
        // A row's name is its key or, with `--delimiter`, the common prefix of a group of keys.
        let mut cells = vec![row.name().to_percent()];
        if arguments.long {
            cells.extend(long_columns(row));
        }
        if let Row::Item(Listed { value: Some(value), .. }) = row {
            cells.push(escape(value));
        }
        cells.iter().map(|cell| sanitize(cell)).collect()
    };
    if arguments.long && screen.is_terminal {
        let mut header = vec!["key", "bytes", "written", "siblings", "content type", "expires"];
        header.extend(arguments.values.then_some("value"));
        let table_row = |row: &Row| cells(row).into_iter().map(TableCell::plain).collect();
        return Ok(screen.table(&header, rows.iter().map(table_row).collect()));
    }
    Ok(rows.iter().map(|row| cells(row).join("\t") + "\n").collect())
}

/// Returns the columns that `--long` adds after the key.
fn long_columns(row: &Row) -> [String; 5] {
    let Row::Item(listed) = row else { return ["-"; 5].map(str::to_owned) };
    [
        listed.size.to_string(),
        listed.time.clone().unwrap_or_else(|| "?".to_owned()),
        listed.siblings.to_string(),
        listed.content_type.clone().unwrap_or_else(|| "-".to_owned()),
        listed.expires.clone().unwrap_or_else(|| "never".to_owned()),
    ]
}

fn json_row(row: Row) -> Result<String, CliError> {
    match row {
        Row::Key(key) => json_line(&NameView { key }),
        // A folder is a group of keys that share a prefix up to the delimiter.
        Row::Folder(prefix) => json_line(&FolderView { prefix }),
        Row::Item(listed) => json_line(&KeyRow {
            key: listed.key.to_percent(),
            size: listed.size,
            etag: &listed.etag,
            content_type: listed.content_type.as_deref(),
            time: listed.time.as_deref(),
            siblings: listed.siblings,
            expires: listed.expires.as_deref(),
            value: listed.value.map(|value| STANDARD.encode(value)),
        }),
    }
}

/// Renders a stream of keys as a directory tree. It retains only the previous key.
struct TreePrinter {
    /// The length of the directory prefix that all keys share, which is not printed.
    prefix_len: usize,
    /// The segments of the previous key. Directory segments include their trailing slash.
    previous_segments: Vec<Vec<u8>>,
    encode: fn(&[u8]) -> String,
}

impl TreePrinter {
    /// Creates a printer for keys that start with `prefix`.
    fn new(prefix: &[u8], screen: Screen) -> Self {
        let prefix_len = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let encode = if screen.is_terminal { keys::percent_encode_readably } else { keys::percent_encode };
        Self { prefix_len, previous_segments: Vec::new(), encode }
    }

    /// Returns the lines that `key` adds to the tree. Keys may arrive in ascending or descending order.
    fn render_key(&mut self, key: &[u8]) -> String {
        let relative = key.get(self.prefix_len..).unwrap_or(key);
        let segments: Vec<Vec<u8>> =
            relative.split_inclusive(|byte| *byte == b'/').map(<[u8]>::to_vec).collect();
        let shared_segment_count = segments
            .iter()
            .zip(&self.previous_segments)
            .take_while(|(segment, previous_segment)| segment == previous_segment)
            .count();
        let mut text = String::new();
        for (depth, segment) in segments.iter().enumerate().skip(shared_segment_count) {
            text.push_str(&"  ".repeat(depth));
            text.push_str(&(self.encode)(segment));
            text.push('\n');
        }
        self.previous_segments = segments;
        text
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use clap::Parser;
    use model::Key;

    use super::*;

    #[derive(Parser)]
    struct TestCommandLine {
        #[command(flatten)]
        list: ListArgs,
    }

    fn sample_rows(value: Option<&'static str>) -> Vec<Row> {
        let listed = Listed {
            value: value.map(Bytes::from),
            key: Key::new("etc/a b").unwrap(),
            size: 12,
            etag: "e".into(),
            content_type: None,
            dot: "1.0@01".into(),
            time: Some("2026-01-02T03:04:05.678Z".into()),
            siblings: 2,
            expires: Some("2026-01-03T00:00:00.000Z".into()),
        };
        vec![Row::Item(listed), Row::Folder(Key::new("etc/d/").unwrap())]
    }

    fn list_output(arguments: &[&str]) -> String {
        let command_line = TestCommandLine::parse_from(std::iter::once(&"list").chain(arguments));
        let value = command_line.list.values.then_some("a\nb");
        render_rows(Screen::PLAIN, sample_rows(value), &command_line.list).unwrap()
    }

    #[test]
    fn prints_value_in_last_column() {
        assert_eq!(list_output(&["--values"]), "etc/a%20b\ta\\nb\netc/d/\n");
        assert!(list_output(&["--values", "--long"]).contains("\t2026-01-03T00:00:00.000Z\ta\\nb\n"));
        assert!(list_output(&["--values", "--json"]).contains(",\"value\":\"YQpi\"}\n"));
    }

    #[test]
    fn prints_machine_readable_lines() {
        assert_eq!(list_output(&[]), "etc/a%20b\netc/d/\n");
        assert_eq!(
            list_output(&["--long"]),
            "etc/a%20b\t12\t2026-01-02T03:04:05.678Z\t2\t-\t2026-01-03T00:00:00.000Z\netc/d/\t-\t-\t-\t-\t-\n"
        );
        assert_eq!(
            list_output(&["--json"]),
            "{\"key\":\"etc/a%20b\",\"size\":12,\"etag\":\"e\",\"content_type\":null,\
             \"time\":\"2026-01-02T03:04:05.678Z\",\"siblings\":2,\
             \"expires\":\"2026-01-03T00:00:00.000Z\"}\n{\"prefix\":\"etc/d/\"}\n"
        );
    }

    fn render_tree(prefix: &str, keys: &[&str]) -> String {
        let mut tree = TreePrinter::new(prefix.as_bytes(), Screen::PLAIN);
        keys.iter().map(|key| tree.render_key(key.as_bytes())).collect()
    }

    #[test]
    fn tree_prints_each_directory_once() {
        let keys = ["etc/hosts", "etc/nginx/a b", "etc/nginx/conf/x", "etc/passwd", "var"];
        insta::assert_snapshot!(render_tree("", &keys), @r"
        etc/
          hosts
          nginx/
            a%20b
            conf/
              x
          passwd
        var
        ");
        assert_eq!(render_tree("etc/ng", &keys[1..3]), "nginx/\n  a%20b\n  conf/\n    x\n");
        assert_eq!(render_tree("", &["/a", "a/", "a//b"]), "/\n  a\na/\n  /\n    b\n");
    }

    #[test]
    fn tree_shows_printable_characters_only_on_a_terminal() {
        let mut tree = TreePrinter::new(b"", Screen { is_terminal: true, ..Screen::PLAIN });
        let key = ["東京/%\u{1b}\u{202e}\u{200b}".as_bytes(), b"\xff"].concat();
        assert_eq!(tree.render_key(&key), "東京/\n  %25%1B%E2%80%AE%E2%80%8B%FF\n");
        assert_eq!(render_tree("", &["東"]), "%E6%9D%B1\n");
    }
}
