//! `mangrove get`: read one value, or all concurrent ones.

use std::ffi::OsString;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use client::{Sibling, Siblings};
use command::output_file::{OutputFile, is_stdout};
use model::Key;
use serde::Serialize;

use super::endpoint::Endpoints;
use super::error::CliError;
use super::keys::{self, Text};
use super::options::ReadFlags;
use super::output::{self, Screen, TableCell, escape, format_bytes, sanitize};

/// Read a value and write it to stdout, byte for byte
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The key, percent-encoded as list prints it
    // With more than numbers `-oFILE` would be a key.
    #[arg(value_name = "KEY", value_parser = Text, allow_negative_numbers = true)]
    key: OsString,

    /// Write the value to this file instead; - is stdout
    #[arg(long, short, value_name = "FILE", conflicts_with_all = ["siblings", "json"])]
    output: Option<PathBuf>,

    /// Show all siblings in a table, and the context token that replaces them
    #[arg(long)]
    siblings: bool,

    /// Print one JSON document: all values in base64, and the context token
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    options: ReadFlags,

    #[command(flatten)]
    endpoints: Endpoints,
}

pub(crate) async fn run(arguments: Get) -> Result<(), CliError> {
    let key = keys::key(&arguments.key)?;
    let remote = arguments.endpoints.connect()?;
    let options = arguments.options.into();
    let missing = || CliError::Failed(format!("{key} is not there"));
    if arguments.json || arguments.siblings {
        let all = SiblingsView::new(&key, remote.client.get_siblings_with(&key, &options).await?)
            .ok_or_else(missing)?;
        return if arguments.json {
            output::print_json(&all)
        } else {
            output::print(text(Screen::stdout(), &all))
        };
    }
    let got = remote.client.get_with(&key, &options).await?;
    let client::Value { bytes: value, expires, .. } = got.value.ok_or_else(missing)?;
    match arguments.output.filter(|path| !is_stdout(path)) {
        None => {
            output::print(&value)?;
            // A person's prompt should not stick to the value; a program gets it byte for byte.
            if Screen::stdout().is_terminal && !value.ends_with(b"\n") {
                output::print("\n")?;
            }
        }
        Some(path) => {
            let mut file = OutputFile::open(&path, 0o666).map_err(CliError::Failed)?;
            let written = file.write(&value).and_then(|()| file.commit(true));
            written.map_err(|error| {
                CliError::Failed(format!("{} cannot be written: {error}", path.display()))
            })?;
        }
    }
    if let Some(expires) = expires.filter(|_| Screen::stdout().is_terminal) {
        output::print_stderr(&format!("{key} expires at {}", sanitize(&expires)));
    }
    if got.siblings > 1 {
        output::print_stderr(&format!(
            "{key} has {} siblings, this is the latest; see all with: mangrove get --siblings {key}",
            got.siblings
        ));
    }
    Ok(())
}

fn text(screen: Screen, all: &SiblingsView) -> String {
    let rows = all.siblings.iter().map(cells).collect();
    let mut text = screen.table(&["written", "bytes", "expires", "content type", "dot", "value"], rows);
    if let Some(context) = &all.context {
        text.push_str(&format!(
            "\nto replace all of them: mangrove put {} VALUE --context {}\n",
            all.key,
            sanitize(context)
        ));
    }
    text
}

fn cells(sibling: &SiblingRow) -> Vec<TableCell> {
    let texts = [
        sibling.time.as_deref().unwrap_or("?").to_owned(),
        format_bytes(sibling.bytes),
        sibling.expires.clone().unwrap_or_else(|| "never".to_owned()),
        sibling.content_type.clone().unwrap_or_default(),
        sibling.dot.clone(),
        sibling.excerpt.clone(),
    ];
    texts.into_iter().map(|text| TableCell::plain(sanitize(&text))).collect()
}

// All concurrent values of a key, for people and for programs.

/// How much of a value a table shows, in characters.
const EXCERPT_CHARS: usize = 32;

/// The whole of `get --json`.
#[derive(Debug, Serialize)]
struct SiblingsView {
    key: String,
    /// Covers exactly these values: a write with it replaces them.
    context: Option<String>,
    /// The latest first.
    siblings: Vec<SiblingRow>,
}

impl SiblingsView {
    /// `None` where there is no value.
    fn new(key: &Key, all: Siblings) -> Option<Self> {
        let siblings: Vec<SiblingRow> = all.siblings.into_iter().map(SiblingRow::new).collect();
        let there = !siblings.is_empty();
        there.then(|| Self { key: key.to_percent(), context: all.context, siblings })
    }
}

/// One of several concurrent values.
#[derive(Debug, Serialize)]
struct SiblingRow {
    /// Base64.
    value: String,
    bytes: u64,
    content_type: Option<String>,
    /// What --if-match takes.
    etag: String,
    dot: String,
    time: Option<String>,
    /// RFC 3339; null where it does not expire.
    expires: Option<String>,
    #[serde(skip)]
    excerpt: String,
}

impl SiblingRow {
    fn new(one: Sibling) -> Self {
        Self {
            value: STANDARD.encode(&one.value),
            bytes: one.value.len() as u64,
            excerpt: excerpt(&one.value),
            content_type: one.content_type,
            etag: one.etag,
            dot: one.dot,
            time: one.time,
            expires: one.expires,
        }
    }
}

/// The start of a value that is text.
fn excerpt(value: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(value) else { return "(no text)".to_owned() };
    let start: String = text.chars().take(EXCERPT_CHARS).collect();
    escape(start.as_bytes()) + if start.len() < text.len() { "…" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_values_are_a_table_and_the_way_to_replace_them() {
        let sibling = |dot: &str, value: &[u8], expires: Option<&str>| {
            SiblingRow::new(client::Sibling {
                value: value.to_vec().into(),
                content_type: Some("text/plain".into()),
                etag: String::new(),
                dot: dot.into(),
                time: Some("2026-01-02T03:04:05.678Z".into()),
                expires: expires.map(str::to_owned),
            })
        };
        let all = SiblingsView {
            key: "a/b".into(),
            context: Some("token".into()),
            siblings: vec![
                sibling("2-b", b"second", None),
                sibling(
                    "1-a",
                    b"first\x1b[2J, and more than fits into a cell",
                    Some("2026-01-02T04:00:00.000Z"),
                ),
            ],
        };
        insta::assert_snapshot!(text(Screen::PLAIN, &all), @r"
        written                   bytes  expires                   content type  dot  value
        2026-01-02T03:04:05.678Z  6 B    never                     text/plain    2-b  second
        2026-01-02T03:04:05.678Z  41 B   2026-01-02T04:00:00.000Z  text/plain    1-a  first\x1b[2J, and more than fits in…

        to replace all of them: mangrove put a/b VALUE --context token
        ");
    }
}
