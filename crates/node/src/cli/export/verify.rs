//! An export compared with the cluster: by root where nothing was written since, else range by range, and the entries of
//! ranges that differ by what an import of them would do.

use std::path::Path;

use client::ImportOptions;
use command::outlet::is_read_once;
use model::{ExportEnd, ExportItem, RANGES, ShownHash};
use serde::Serialize;

use super::super::endpoint::{Endpoints, Remote};
use super::super::error::CliError;
use super::super::import::{Run, Way};
use super::super::output::{self, Colour, Screen, bytes_shown, counted};
use super::super::progress::Progress;
use super::ExportFile;

/// The whole of `export --verify --json`. All but `keys` counts values.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Report {
    /// Whether the cluster holds what the export has, and no more keys.
    equal: bool,
    /// Whether one hash over all of it has shown that.
    by_root: bool,
    /// Keys in the export.
    keys: u64,
    /// Keys in the cluster now; null for an export of a prefix.
    keys_now: Option<u64>,
    /// Values that were replaced since.
    newer: u64,
    /// Values that were deleted since.
    deleted: u64,
    /// Values that the cluster has nothing of: an import would bring them.
    missing: u64,
    /// Values that have expired.
    expired: u64,
    /// Entries that cannot be compared.
    refused: u64,
}

pub(super) async fn run(path: &Path, json: bool, endpoints: &Endpoints) -> Result<(), CliError> {
    if is_read_once(path) {
        return Err(CliError::Refused(
            "an export is read twice to be compared: name a file, not a pipe".to_owned(),
        ));
    }
    let remote = endpoints.one().await.map_err(CliError::cannot_tell)?;
    let report = compare(&remote, path, json).await.map_err(CliError::cannot_tell)?;
    if json {
        output::print_json(&report)?;
    } else {
        output::print(report.text(Screen::stdout()))?;
    }
    if report.equal { Ok(()) } else { Err(CliError::Differs) }
}

async fn compare(remote: &Remote, path: &Path, json: bool) -> Result<Report, CliError> {
    let (of_prefix, cluster, end) = read(path, json)?;
    let root = remote.client.tree("").await?;
    let is_ours = root.cluster == cluster;
    if is_ours && !of_prefix && (root.hash, root.count) == (end.hash, end.entries) {
        let keys_now = Some(end.entries);
        return Ok(Report { equal: true, by_root: true, keys: end.entries, keys_now, ..Report::default() });
    }
    let differs = if is_ours { ranges(remote, &end.ranges).await? } else { vec![true; RANGES] };
    let way = Way::Import(ImportOptions { bring_back: false, dry_run: true });
    let wanted = |token: u64| differs.get((token >> 56) as usize).is_none_or(|differs| *differs);
    let run = Run { remote, file: path, from: None, prefix: &[], json };
    let outcome = run.all(way, |one| wanted(one.key.token().0)).await?;
    let keys_now = if of_prefix { None } else { Some(remote.client.cluster().await?.keys) };
    let values = outcome.values;
    let mut report = Report {
        keys: end.entries,
        keys_now,
        newer: values.newer,
        deleted: values.deleted,
        missing: values.brought,
        expired: values.expired,
        refused: outcome.refused_entries,
        ..Report::default()
    };
    let changed = report.newer + report.deleted + report.missing + report.refused;
    report.equal = changed == 0 && keys_now.is_none_or(|now| now <= report.keys);
    Ok(report)
}

/// Reads all of the file: whether it is of a prefix, whose data it is, and its end.
fn read(path: &Path, json: bool) -> Result<(bool, model::ClusterId, ExportEnd), CliError> {
    let mut file = ExportFile::open(path, None)?;
    let mut progress = Progress::new(file.bytes, json);
    let mut end = ExportEnd::default();
    while let Some(item) = file.next()? {
        if let ExportItem::End(last) = item {
            end = last;
        }
        let offset = file.offset();
        progress.show(offset, || format!("read {}", bytes_shown(offset)));
    }
    Ok((!file.head.prefix.is_empty(), file.head.cluster, end))
}

/// Which ranges, by the first byte of their tokens, are not as they were. All, where the export does not say how they were.
async fn ranges(remote: &Remote, were: &[ShownHash]) -> Result<Vec<bool>, CliError> {
    if were.is_empty() {
        return Ok(vec![true; RANGES]);
    }
    let mut differs = Vec::with_capacity(RANGES);
    for digit in 0..16 {
        let now = remote.client.tree(&format!("{digit:x}")).await?;
        differs.extend(now.parts.iter().map(|part| part.hash));
    }
    Ok(differs.iter().zip(were).map(|(now, was)| now != was).collect())
}

impl Report {
    fn text(&self, screen: Screen) -> String {
        let keys = |count| counted(count, "key", "keys");
        if self.equal {
            let how = if self.by_root { ", by root" } else { "" };
            let line = format!("the cluster holds all that the export has: {}{how}", keys(self.keys));
            return format!("{}\n", screen.paint(Colour::Green, &line));
        }
        let mut lines = vec![format!("the cluster has changed since the export of {}:", keys(self.keys))];
        let mut tell = |count: u64, what: &str| {
            if count > 0 {
                lines.push(format!("  {} {what}", counted(count, "value", "values")));
            }
        };
        tell(self.newer, "replaced by newer ones");
        tell(self.deleted, "deleted");
        tell(self.missing, "missing: `mangrove import` would write what is missing");
        tell(self.expired, "expired");
        if self.refused > 0 {
            lines.push(format!("  {} that cannot be compared", counted(self.refused, "entry", "entries")));
        }
        if let Some(now) = self.keys_now {
            lines.push(format!("  it has {} now", keys(now)));
        }
        lines.join("\n") + "\n"
    }
}
