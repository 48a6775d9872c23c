//! `mangrove bundle diff`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueHint};
use command::error::CliError;
use command::output::{Colour, Screen, escape, print, print_json};
use serde::Serialize;
use similar::TextDiff;

use super::{Invocation, find_revision, unusable};
use crate::archive::{File, Files, PRIVATE_LIST, read_path_list};
use crate::publisher::download;
use crate::system::source::{Source, SourceOptions};

const TEXT_BYTES_MAX: usize = 4 << 20;
/// After this time, the diff of a file is completed without being minimal.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct DiffArgs {
    /// Directory to compare
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Revision to compare with, or the start of its ID [default: the current one]
    #[arg(long, value_name = "ID")]
    revision: Option<String>,

    /// Also show the contents of private files
    #[arg(long)]
    show_private: bool,

    #[command(flatten)]
    source: SourceOptions,
}

#[derive(Serialize)]
struct Change<'a> {
    path: &'a str,
    change: &'static str,
    /// The new executable bit, if it has changed.
    executable: Option<bool>,
    /// A unified diff, unless the file is binary, large or private.
    diff: Option<String>,
    private: bool,
}

fn text(file: Option<&File>) -> Option<&str> {
    let bytes = file.map_or(&[][..], |file| &file.bytes);
    str::from_utf8(bytes).ok().filter(|text| text.len() <= TEXT_BYTES_MAX && !text.contains('\0'))
}

fn compare<'a>(path: &'a str, old: Option<&File>, new: Option<&File>, private: bool) -> Option<Change<'a>> {
    let change = match (old, new) {
        _ if old == new => return None,
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    };
    let name =
        |side: &str, file: Option<&File>| file.map_or("/dev/null".to_owned(), |_| format!("{side}/{path}"));
    let diff = text(old).zip(text(new)).filter(|_| !private).map(|(old_text, new_text)| {
        let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old_text, new_text);
        diff.unified_diff().header(&name("a", old), &name("b", new)).to_string()
    });
    let was_executable = old.is_some_and(|file| file.is_executable);
    Some(Change {
        path,
        change,
        executable: new.map(|file| file.is_executable).filter(|bit| *bit != was_executable),
        diff,
        private,
    })
}

fn render(Change { path, change, executable, diff, private }: &Change<'_>, screen: Screen) -> String {
    let mode = executable.map_or("", |bit| if bit { ", now executable" } else { ", no longer executable" });
    let mut text = screen.paint(Colour::Bold, &format!("{change} {}{mode}", escape(path.as_bytes()))) + "\n";
    let placeholder =
        if *private { "(private file; --show-private shows it)" } else { "(binary or large file)" };
    for line in diff.as_deref().unwrap_or(placeholder).split_terminator('\n') {
        text += &match line.chars().next() {
            Some('+') => screen.paint(Colour::Green, line),
            Some('-') => screen.paint(Colour::Red, line),
            _ => line.to_owned(),
        };
        text.push('\n');
    }
    text
}

pub(super) async fn run(invocation: &Invocation<DiffArgs>) -> Result<(), CliError> {
    let DiffArgs { dir, revision, show_private, source } = &invocation.arguments;
    let source = Source::open(dir, *source).map_err(|error| unusable(dir, error))?;
    let new = source.to_files().map_err(|error| unusable(dir, error))?;
    let (remote, index) = invocation.inspect().await?;
    let record = revision
        .as_ref()
        .map(|prefix| find_revision(&index, prefix))
        .transpose()?
        .or(index.finished().next());
    let old = match record {
        Some(record) => download(&remote, record.revision)
            .await?
            .to_files()
            .map_err(|error| CliError::Failed(error.to_string()))?,
        None => Files::new(),
    };
    let mut private = source.restricted;
    for list in [&old, &new].into_iter().filter_map(|files| files.get(PRIVATE_LIST)) {
        private.extend(read_path_list(list.bytes.as_slice()).map_err(|error| unusable(dir, error))?);
    }
    // Neither a revision nor Git records that a file was restricted, so a key may show only in its contents.
    let keys = old
        .iter()
        .chain(&new)
        .filter(|(_, file)| String::from_utf8_lossy(file.bytes.as_slice()).contains("PRIVATE KEY-----"));
    private.extend(keys.map(|(path, _)| path.clone()));
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changes: Vec<Change<'_>> = paths
        .into_iter()
        .filter_map(|path| {
            compare(path, old.get(path), new.get(path), !show_private && private.contains(path))
        })
        .collect();
    if invocation.json {
        print_json(&changes)?;
    } else {
        changes.iter().try_for_each(|change| print(render(change, Screen::stdout())))?;
    }
    if changes.is_empty() { Ok(()) } else { Err(CliError::CheckFailed) }
}
