//! `mangrove bundle list`.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use client::{Client, HowMany};
use command::error::CliError;
use command::output::{Screen, TableCell, format_bytes, print, print_json, print_stderr, sanitize};
use serde::Serialize;

use super::{Connector, inspect, parse_name, unknown_bundle};
use crate::index::Index;
use crate::record::{Record, Revision, RevisionId};
use crate::system::remote::{Remote, list_names};

const COLUMNS: [&str; 6] = ["revision", "state", "time", "size", "author", "message"];

#[derive(Debug, Args)]
pub(super) struct ListArgs<C: Connector> {
    /// Name of the bundle [default: list every bundle with its newest revision]
    #[arg(value_parser = parse_name)]
    pub(super) bundle: Option<String>,

    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,

    #[command(flatten)]
    pub(super) connector: C,
}

#[derive(Serialize)]
struct BundleView<'a> {
    bundle: &'a str,
    revision: Option<RevisionView<'a>>,
    error: Option<&'a str>,
}

#[derive(Serialize)]
struct RevisionView<'a> {
    id: String,
    time: String,
    state: &'static str,
    withdrawn: bool,
    #[serde(skip)]
    has_reached_stage: bool,
    hash: String,
    bytes: u64,
    signed: bool,
    author: &'a str,
    message: &'a str,
}

fn to_view<'a>(index: &Index, record: &'a Record) -> RevisionView<'a> {
    let (Revision { id, content }, current) =
        (record.revision, index.finished().next().map(|record| record.revision.id));
    let revert = RevisionId { is_revert: true, ..id };
    let state = if Some(id) == current {
        "current"
    } else if Some(id) > current {
        if record.threshold == 0 { "announced" } else { "unfinished" }
    } else if id != revert && index.finished().any(|other| other.revision.id == revert) {
        "reverted"
    } else if index.has_failed(id) {
        "failed"
    } else if record.is_final() {
        "replaced"
    } else {
        "abandoned"
    };
    RevisionView {
        id: id.to_string(),
        time: humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(id.time_ms)).to_string(),
        state,
        withdrawn: record.is_final() && index.is_withdrawn(record.revision),
        has_reached_stage: record.threshold > 0,
        hash: content.hash.to_string(),
        bytes: content.bytes,
        signed: record.is_signed,
        author: &record.author,
        message: &record.message,
    }
}

fn to_cells(view: &RevisionView<'_>) -> Vec<TableCell> {
    // Scripts depend on the states in JSON, so only the table refines them.
    let state = match view.state {
        "replaced" if view.withdrawn => "withdrawn",
        "abandoned" if !view.has_reached_stage => "unpublished",
        state => state,
    };
    let cells = [&view.id, state, &view.time, &format_bytes(view.bytes), view.author, view.message];
    cells.map(|text| TableCell::plain(sanitize(text))).into()
}

pub(super) async fn run(client: Client, bundle: Option<String>, json: bool) -> Result<(), CliError> {
    let remote = Remote { client, bundle: bundle.clone().unwrap_or_default(), level: HowMany::Quorum };
    if bundle.is_some() { list_revisions(remote, json).await } else { list_bundles(remote, json).await }
}

async fn list_revisions(mut remote: Remote, json: bool) -> Result<(), CliError> {
    let index = inspect(&mut remote).await?;
    index.problem.iter().for_each(|problem| print_stderr(problem));
    let views: Vec<RevisionView<'_>> = index.revisions().map(|record| to_view(&index, record)).collect();
    if views.is_empty() {
        return Err(unknown_bundle(&remote.bundle));
    }
    if json {
        return print_json(&views);
    }
    print(Screen::stdout().table(&COLUMNS, views.iter().map(to_cells).collect()))
}

async fn list_bundles(mut remote: Remote, json: bool) -> Result<(), CliError> {
    let mut indexes = Vec::new();
    for name in list_names(&remote.client).await? {
        remote.bundle.clone_from(&name);
        match inspect(&mut remote).await {
            Ok(index) if index.fields.is_empty() => {}
            Ok(index) => indexes.push((name, index)),
            Err(error) if error.is_transient => return Err(error.into()),
            Err(error) => indexes.push((name, Index { problem: Some(error.reason), ..Index::default() })),
        }
    }
    let views = indexes.iter().map(|(bundle, index)| BundleView {
        bundle,
        revision: index.target(0).or(index.records.first()).map(|record| to_view(index, record)),
        error: index.problem.as_deref(),
    });
    if json {
        return print_json(&views.collect::<Vec<_>>());
    }
    if indexes.is_empty() {
        print_stderr("no bundle has been published");
        return Ok(());
    }
    let mut rows = Vec::new();
    for BundleView { bundle, revision, error } in views {
        error.iter().for_each(|error| print_stderr(&sanitize(&format!("{bundle}: {error}"))));
        let mut row = revision.as_ref().map(to_cells).unwrap_or_default();
        row.resize_with(COLUMNS.len(), || TableCell::plain("-".to_owned()));
        row.insert(0, TableCell::plain(bundle.to_owned()));
        rows.push(row);
    }
    print(Screen::stdout().table(&[&["bundle"][..], &COLUMNS].concat(), rows))
}
