//! `mangrove list`: the keys, as a list, a table or a tree, and how many there are.

use std::ffi::OsString;
use std::pin::pin;

use api::{CountView, FolderView, NameView};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use client::{KeyRange, Listed, Listing, Row, Show};
use futures_util::TryStreamExt;
use serde::Serialize;

use super::endpoint::Endpoints;
use super::error::CliError;
use super::keys::{self, Text};
use super::output::{self, Screen, TableCell, escape, json_line, sanitize};

/// List keys in key order, percent-encoded
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only keys that start with this; percent-encoded like keys
    #[arg(value_name = "PREFIX", default_value = "", value_parser = Text, allow_hyphen_values = true)]
    prefix: OsString,

    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,

    /// Only keys that sort below this one
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,

    /// At most this many rows
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,

    /// From the last key to the first
    #[arg(long)]
    reverse: bool,

    /// Fold keys that have this text behind the prefix into one row: with / you see the folders of one level
    #[arg(long, value_name = "TEXT")]
    delimiter: Option<OsString>,

    /// Show size, time, siblings, content type and when it expires, too
    #[arg(long)]
    long: bool,

    /// Show the values, too (with --json in base64)
    #[arg(long, conflicts_with_all = ["tree", "count"])]
    values: bool,

    /// Show folders, divided by /, as a tree
    #[arg(long, conflicts_with_all = ["long", "json", "delimiter"])]
    tree: bool,

    /// Show nothing but how many keys there are
    #[arg(long, conflicts_with_all = ["long", "tree", "limit", "reverse", "delimiter"])]
    count: bool,

    /// Print one JSON document a line, one for each row
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// One key in JSON: a [`Listed`] without its dot.
#[derive(Debug, Serialize)]
struct KeyRow<'a> {
    /// Percent-encoded.
    key: String,
    /// Bytes of the latest value.
    size: u64,
    etag: &'a str,
    content_type: Option<&'a str>,
    time: Option<&'a str>,
    siblings: usize,
    /// RFC 3339; null if it does not expire.
    expires: Option<&'a str>,
    /// The latest value in base64, if it was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
}

pub(crate) async fn run(arguments: List) -> Result<(), CliError> {
    let listing = arguments.listing()?;
    let remote = arguments.endpoints.connect()?;
    if arguments.count {
        let count = remote.client.count(&listing.range).await?;
        return if arguments.json {
            output::print_json(&CountView { count })
        } else {
            output::print(format!("{count}\n"))
        };
    }
    let screen = Screen::stdout();
    let mut tree = Tree::below(&listing.range.prefix);
    // Printing may block for any time, so no request may be under way meanwhile.
    let mut pages = pin!(remote.client.list_pages(&listing));
    while let Some(rows) = pages.try_next().await? {
        if arguments.tree {
            output::print(rows.iter().map(|row| tree.lines(row.name().as_bytes())).collect::<String>())?;
        } else if !rows.is_empty() {
            output::print(shown(screen, rows, &arguments)?)?;
        }
    }
    Ok(())
}

impl List {
    fn listing(&self) -> Result<Listing, CliError> {
        let bytes = |word: &Option<OsString>| word.as_deref().map(keys::prefix).transpose();
        Ok(Listing {
            range: KeyRange {
                prefix: keys::prefix(&self.prefix)?,
                start: bytes(&self.start)?,
                end: bytes(&self.end)?,
            },
            reverse: self.reverse,
            delimiter: bytes(&self.delimiter)?.unwrap_or_default(),
            show: match self.values {
                true => Show::Values,
                false if self.long || self.json => Show::Heads,
                false => Show::Keys,
            },
            limit: self.limit,
        })
    }
}

/// Some rows. On a terminal `--long` is a table, piped it is one line a key, so that pages join seamlessly.
fn shown(screen: Screen, rows: Vec<Row>, arguments: &List) -> Result<String, CliError> {
    if arguments.json {
        return rows.into_iter().map(document).collect();
    }
    let cells = |row: &Row| -> Vec<String> {
        let mut cells = vec![row.name().to_percent()];
        if arguments.long {
            cells.extend(columns(row));
        }
        if let Row::Item(Listed { value: Some(value), .. }) = row {
            cells.push(escape(value));
        }
        cells.iter().map(|cell| sanitize(cell)).collect()
    };
    if arguments.long && screen.is_terminal {
        let mut header = vec!["key", "bytes", "written", "values", "content type", "expires"];
        header.extend(arguments.values.then_some("value"));
        let row = |row: &Row| cells(row).into_iter().map(TableCell::plain).collect();
        return Ok(screen.table(&header, rows.iter().map(row).collect()));
    }
    Ok(rows.iter().map(|row| cells(row).join("\t") + "\n").collect())
}

/// What `--long` shows behind the key.
fn columns(row: &Row) -> [String; 5] {
    let Row::Item(listed) = row else { return ["-"; 5].map(str::to_owned) };
    [
        listed.size.to_string(),
        listed.time.clone().unwrap_or_else(|| "?".to_owned()),
        listed.siblings.to_string(),
        listed.content_type.clone().unwrap_or_else(|| "-".to_owned()),
        listed.expires.clone().unwrap_or_else(|| "never".to_owned()),
    ]
}

/// A row for programs.
fn document(row: Row) -> Result<String, CliError> {
    match row {
        Row::Key(key) => json_line(&NameView { key }),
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

// Keys as a tree of folders, drawn as they come: nothing is kept but the path of the last one.

/// What has been drawn.
struct Tree {
    /// How many bytes stand before what is drawn: the folders that all keys are in.
    before: usize,
    /// The parts of the last key, each folder with its slash.
    last: Vec<Vec<u8>>,
}

impl Tree {
    /// Of keys that begin with this prefix: its folders are not drawn again.
    fn below(prefix: &[u8]) -> Self {
        let before = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        Self { before, last: Vec::new() }
    }

    /// The lines that the next key adds, in either order of keys.
    fn lines(&mut self, key: &[u8]) -> String {
        let drawn = key.get(self.before..).unwrap_or(key);
        let parts: Vec<Vec<u8>> = drawn.split_inclusive(|byte| *byte == b'/').map(<[u8]>::to_vec).collect();
        let known = parts.iter().zip(&self.last).take_while(|(part, last)| part == last).count();
        let mut text = String::new();
        for (depth, part) in parts.iter().enumerate().skip(known) {
            text.push_str(&"  ".repeat(depth));
            text.push_str(&keys::shown(part));
            text.push('\n');
        }
        self.last = parts;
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
    struct Line {
        #[command(flatten)]
        list: List,
    }

    fn rows(value: Option<&'static str>) -> Vec<Row> {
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

    fn listed(arguments: &[&str]) -> String {
        let line = Line::parse_from(std::iter::once(&"list").chain(arguments));
        let value = line.list.values.then_some("a\nb");
        shown(Screen::PLAIN, rows(value), &line.list).unwrap()
    }

    #[test]
    fn values_stand_behind_all_else() {
        assert_eq!(listed(&["--values"]), "etc/a%20b\ta\\nb\netc/d/\n");
        assert!(listed(&["--values", "--long"]).contains("\t2026-01-03T00:00:00.000Z\ta\\nb\n"));
        assert!(listed(&["--values", "--json"]).contains(",\"value\":\"YQpi\"}\n"));
    }

    #[test]
    fn keys_are_lines_that_programs_can_read() {
        assert_eq!(listed(&[]), "etc/a%20b\netc/d/\n");
        assert_eq!(
            listed(&["--long"]),
            "etc/a%20b\t12\t2026-01-02T03:04:05.678Z\t2\t-\t2026-01-03T00:00:00.000Z\netc/d/\t-\t-\t-\t-\t-\n"
        );
        assert_eq!(
            listed(&["--json"]),
            "{\"key\":\"etc/a%20b\",\"size\":12,\"etag\":\"e\",\"content_type\":null,\
             \"time\":\"2026-01-02T03:04:05.678Z\",\"siblings\":2,\
             \"expires\":\"2026-01-03T00:00:00.000Z\"}\n{\"prefix\":\"etc/d/\"}\n"
        );
    }

    fn drawn(prefix: &str, names: &[&str]) -> String {
        let mut tree = Tree::below(prefix.as_bytes());
        names.iter().map(|name| tree.lines(name.as_bytes())).collect()
    }

    #[test]
    fn folders_are_drawn_once() {
        let names = ["etc/hosts", "etc/nginx/a b", "etc/nginx/conf/x", "etc/passwd", "var"];
        insta::assert_snapshot!(drawn("", &names), @r"
        etc/
          hosts
          nginx/
            a%20b
            conf/
              x
          passwd
        var
        ");
        assert_eq!(drawn("etc/ng", &names[1..3]), "nginx/\n  a%20b\n  conf/\n    x\n");
        assert_eq!(drawn("", &["/a", "a/", "a//b"]), "/\n  a\na/\n  /\n    b\n");
    }
}
