//! `mangrove get`: reads the latest value of a key, or all of its siblings (concurrent values).

use std::ffi::OsString;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use client::{Sibling, Siblings};
use command::error::CliError;
use command::output::{self, Screen, TableCell, escape, format_bytes, sanitize};
use command::output_file::{OutputFile, is_stdout};
use model::Key;
use serde::Serialize;

use crate::arguments::keys::{self, NonOptionParser};
use crate::arguments::options::{PartArgs, ReadArgs};
use crate::endpoint::EndpointArgs;

/// The permissions of a new `--output` file. The value may be a secret.
const FILE_MODE: u32 = 0o600;

/// The formats that `-o` selects in other tools.
const OUTPUT_FORMATS: [&str; 5] = ["json", "yaml", "text", "table", "wide"];

/// Read a value and write it to stdout
///
/// A pipe or file gets its exact bytes, and a terminal gets escapes for control characters.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The key, percent-encoded as in the output of mangrove list
    // A key may start with a hyphen only if it is a number. Otherwise `-oFILE` would be parsed as a key.
    #[arg(value_name = "KEY", value_parser = NonOptionParser, allow_negative_numbers = true)]
    key: OsString,

    /// Write the value to this file (- for stdout). Only you can read a new file
    #[arg(long, short, value_name = "FILE", conflicts_with_all = ["siblings", "json"])]
    output: Option<PathBuf>,

    /// Show all siblings in a table, and the context token for replacing them
    #[arg(long, conflicts_with = "part")]
    siblings: bool,

    /// Print JSON with the context token and every sibling's value in base64
    #[arg(long, conflicts_with = "part")]
    json: bool,
    #[command(flatten)]
    part: PartArgs,

    #[command(flatten)]
    options: ReadArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: GetArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let remote = arguments.endpoints.connect()?;
    let options = arguments.options.into();
    let not_found = || CliError::Failed(format!("{key} not found"));
    if arguments.json || arguments.siblings {
        let view = SiblingsView::new(&key, remote.client.get_siblings_with(&key, &options).await?)
            .ok_or_else(not_found)?;
        return if arguments.json {
            output::print_json(&view)
        } else {
            output::print(render_siblings(Screen::stdout(), &view))
        };
    }
    let response = match arguments.part.parse()? {
        None => remote.client.get_with(&key, &options).await?,
        Some(part) => {
            let value = remote.client.get_part(&key, &part, &options).await?;
            let missing = || {
                CliError::Failed(format!(
                    "{key} has no {} {}",
                    part.label(),
                    keys::percent_encode(part.name())
                ))
            };
            client::Read { value: Some(value.ok_or_else(missing)?), siblings: 1, context: None }
        }
    };
    let client::Value { bytes: value, expires, .. } = response.value.ok_or_else(not_found)?;
    match arguments.output.filter(|path| !is_stdout(path)) {
        None => {
            output::print(&value)?;
            // On a terminal, keep the shell prompt on its own line. Piped output stays byte for byte.
            if Screen::stdout().is_terminal && !value.ends_with(b"\n") {
                output::print("\n")?;
            }
        }
        Some(path) => {
            let mut file =
                OutputFile::open(&path, FILE_MODE).map_err(|error| CliError::Failed(error.to_string()))?;
            let overwrite = true;
            let result = file.write(&value).and_then(|()| file.commit(overwrite));
            result.map_err(|error| {
                CliError::Failed(format!("{} cannot be written: {error}", path.display()))
            })?;
            if let Some(name) = path.to_str().filter(|name| OUTPUT_FORMATS.contains(name)) {
                output::warn_at_terminal(&format!(
                    "-o has written the value to a file called {name}; for JSON, use --json"
                ));
            }
        }
    }
    if let Some(expires) = expires.filter(|_| Screen::stdout().is_terminal) {
        output::print_stderr(&format!("{key} expires at {}", sanitize(&expires)));
    }
    if response.siblings > 1 {
        output::print_stderr(&format!(
            "{key} has {} siblings and this is the latest; see all with: mangrove get --siblings {key}",
            response.siblings
        ));
    }
    Ok(())
}

fn render_siblings(screen: Screen, view: &SiblingsView) -> String {
    let rows = view.siblings.iter().map(sibling_cells).collect();
    // The "dot" column is the ID of the write that created the sibling.
    let mut text = screen.table(&["written", "bytes", "expires", "content type", "dot", "value"], rows);
    if let Some(context) = &view.context {
        text.push_str(&format!(
            "\nto replace all of them: mangrove put {} VALUE --context {}\n",
            view.key,
            sanitize(context)
        ));
    }
    text
}

fn sibling_cells(sibling: &SiblingRow) -> Vec<TableCell> {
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

/// The number of characters of a value that the table displays.
const EXCERPT_CHARS: usize = 32;

/// The output of `get --json`.
#[derive(Debug, Serialize)]
struct SiblingsView {
    key: String,
    /// The context token, which records that the client has seen exactly these siblings. A write with this
    /// token replaces them.
    context: Option<String>,
    /// The siblings, newest first.
    siblings: Vec<SiblingRow>,
}

impl SiblingsView {
    /// Returns `None` if the key has no value.
    fn new(key: &Key, response: Siblings) -> Option<Self> {
        let siblings: Vec<SiblingRow> = response.siblings.into_iter().map(SiblingRow::new).collect();
        let has_value = !siblings.is_empty();
        has_value.then(|| Self { key: key.to_percent(), context: response.context, siblings })
    }
}

#[derive(Debug, Serialize)]
struct SiblingRow {
    /// The value in base64.
    value: String,
    bytes: u64,
    content_type: Option<String>,
    /// The ETag, in the form that `--if-match` accepts.
    etag: String,
    /// The ID of the write that created this sibling.
    dot: String,
    /// The time of the write in RFC 3339 format.
    time: Option<String>,
    /// The expiry time in RFC 3339 format, or null if the value does not expire.
    expires: Option<String>,
    #[serde(skip)]
    excerpt: String,
}

impl SiblingRow {
    fn new(sibling: Sibling) -> Self {
        Self {
            value: STANDARD.encode(&sibling.value),
            bytes: sibling.value.len() as u64,
            excerpt: text_excerpt(&sibling.value),
            content_type: sibling.content_type,
            etag: sibling.etag,
            dot: sibling.dot,
            time: sibling.time,
            expires: sibling.expires,
        }
    }
}

/// Returns the escaped start of a UTF-8 value, or a placeholder for a binary value.
fn text_excerpt(value: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(value) else { return "(binary)".to_owned() };
    let excerpt: String = text.chars().take(EXCERPT_CHARS).collect();
    escape(excerpt.as_bytes()) + if excerpt.len() < text.len() { "…" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_siblings_with_replace_command() {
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
        let view = SiblingsView {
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
        insta::assert_snapshot!(render_siblings(Screen::PLAIN, &view), @r"
        written                   bytes  expires                   content type  dot  value
        2026-01-02T03:04:05.678Z  6 B    never                     text/plain    2-b  second
        2026-01-02T03:04:05.678Z  41 B   2026-01-02T04:00:00.000Z  text/plain    1-a  first\x1b[2J, and more than fits in…

        to replace all of them: mangrove put a/b VALUE --context token
        ");
    }
}
