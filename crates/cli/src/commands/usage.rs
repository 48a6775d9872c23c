//! `mangrove usage`: prints the keys and bytes under a prefix, by folder.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;

use api::format::format_count;
use clap::Args;
use client::{FolderUsage, Usage, UsagePage};
use command::error::CliError;
use command::output::{self, Screen, TableCell, format_bytes, pluralize, sanitize};
use model::Key;
use serde::Serialize;

use crate::arguments::keys::{self, NonOptionParser};
use crate::endpoint::EndpointArgs;

/// Show keys and bytes by folder, largest first
///
/// The bytes are those of the keys and their records on one node, without deleted and expired keys, as a quota counts
/// them. The command reads every key under the prefix, but few large values.
#[derive(Debug, Args)]
pub(crate) struct UsageArgs {
    /// Count only keys with this prefix, percent-encoded like keys
    #[arg(value_name = "PREFIX", default_value = "", value_parser = NonOptionParser, allow_hyphen_values = true)]
    prefix: OsString,

    /// End a folder's name at this text, such as : for the keys of Redis clients
    #[arg(long, value_name = "TEXT", default_value = "/")]
    delimiter: OsString,

    /// Show this many folders, and add up the others in one row
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    limit: usize,

    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The output of `usage --json`.
#[derive(Debug, Default, Serialize)]
struct Report {
    /// The largest folders, in descending order of bytes.
    folders: Vec<FolderUsage>,
    other_folders: OtherFolders,
    /// The keys that belong to no folder.
    direct: Usage,
    total: Usage,
}

/// The sum of the folders beyond `--limit`.
#[derive(Debug, Default, Serialize)]
struct OtherFolders {
    count: u64,
    #[serde(flatten)]
    usage: Usage,
}

pub(crate) async fn run(arguments: UsageArgs) -> Result<(), CliError> {
    let prefix = keys::parse_prefix(&arguments.prefix)?;
    let delimiter = keys::parse_prefix(&arguments.delimiter)?;
    let remote = arguments.endpoints.connect()?;
    let mut builder = ReportBuilder { folders_max: arguments.limit, ..ReportBuilder::default() };
    let mut after = None;
    loop {
        let mut page = remote.client.usage(&prefix, &delimiter, after.as_ref()).await?;
        let next = page.next.take();
        builder.add_page(page);
        match next {
            None => break,
            next if next > after => after = next,
            _ => {
                return Err(CliError::Failed(
                    "the node returned a page of usage that makes no progress".into(),
                ));
            }
        }
    }
    let report = builder.finish();
    if arguments.json {
        output::print_json(&report)
    } else {
        output::print(report.render(&delimiter, Screen::stdout()))
    }
}

/// Adds up pages. It keeps only the largest folders, so its memory does not depend on their number.
#[derive(Default)]
struct ReportBuilder {
    folders_max: usize,
    largest: BTreeMap<(Reverse<u64>, Key), Usage>,
    /// The latest folder, which the next page may continue.
    current: Option<FolderUsage>,
    report: Report,
}

impl ReportBuilder {
    fn add_page(&mut self, page: UsagePage) {
        self.report.total += page.total();
        self.report.direct += page.direct;
        for folder in page.folders {
            if let Some(current) = self.current.as_mut().filter(|current| current.prefix == folder.prefix) {
                current.usage += folder.usage;
            } else {
                self.rank_current_folder();
                self.current = Some(folder);
            }
        }
    }

    fn rank_current_folder(&mut self) {
        let Some(folder) = self.current.take() else { return };
        self.largest.insert((Reverse(folder.usage.bytes), folder.prefix), folder.usage);
        if self.largest.len() > self.folders_max
            && let Some((_, usage)) = self.largest.pop_last()
        {
            self.report.other_folders.count += 1;
            self.report.other_folders.usage += usage;
        }
    }

    fn finish(mut self) -> Report {
        self.rank_current_folder();
        let folders = self.largest.into_iter().map(|((_, prefix), usage)| FolderUsage::new(prefix, usage));
        Report { folders: folders.collect(), ..self.report }
    }
}

impl Report {
    /// Renders a table. The labels of the last rows contain a space, which no percent-encoded folder does.
    fn render(&self, delimiter: &[u8], screen: Screen) -> String {
        let mut rows = Vec::from_iter(
            self.folders.iter().map(|folder| (folder_label(&folder.prefix, delimiter), folder.usage)),
        );
        if self.other_folders.count > 0 {
            let label = pluralize(self.other_folders.count, "smaller folder", "smaller folders");
            rows.push((label, self.other_folders.usage));
        }
        if self.direct.keys > 0 {
            rows.push(("no folder".to_owned(), self.direct));
        }
        rows.push(("in total".to_owned(), self.total));
        let cells = rows.into_iter().map(|(label, usage)| {
            [sanitize(&label), format_count(usage.keys), format_bytes(usage.bytes)]
                .map(TableCell::plain)
                .into()
        });
        screen.table(&["folder", "keys", "size"], cells.collect())
    }
}

/// Percent-encodes a folder, except for the delimiter's characters that an argument accepts as they are.
fn folder_label(folder: &Key, delimiter: &[u8]) -> String {
    let literals = delimiter.iter().filter(|byte| byte.is_ascii_graphic() && **byte != b'%');
    literals.fold(folder.to_percent(), |label, byte| {
        label.replace(&format!("%{byte:02X}"), &char::from(*byte).to_string())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_the_largest_of_many_folders() {
        let mut builder = ReportBuilder { folders_max: 2, ..ReportBuilder::default() };
        // Each folder spans two pages, and only the sum shows which is the largest.
        for (number, bytes) in (0..10_000).flat_map(|number| [(number, number % 5_000), (number, number % 7)])
        {
            let mut page = UsagePage::default();
            page.folders
                .push(FolderUsage::new(Key::new(format!("{number:04}/")).unwrap(), Usage::new(1, bytes)));
            builder.add_page(page);
            assert!(builder.largest.len() <= 2);
        }
        let report = builder.finish();
        let names = Vec::from_iter(report.folders.iter().map(|folder| folder.prefix.to_percent()));
        assert_eq!(names, ["4997/", "9999/"]);
        assert_eq!((report.other_folders.count, report.other_folders.usage.keys), (9_998, 19_996));
        assert_eq!(report.total.bytes - report.other_folders.usage.bytes, 5_003 + 5_002);
    }
}
