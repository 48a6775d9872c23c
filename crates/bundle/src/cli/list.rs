//! `mangrove bundle list`.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use command::error::CliError;
use command::output::{Screen, TableCell, format_bytes, print, print_json, sanitize};
use serde::Serialize;

use super::{Connector, Invocation};
use crate::index::Index;
use crate::record::{Record, Revision, RevisionId};

#[derive(Debug, Args)]
pub(super) struct ListArgs {}

#[derive(Serialize)]
struct RevisionView<'a> {
    id: String,
    time: String,
    state: &'static str,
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
        hash: content.hash.to_string(),
        bytes: content.bytes,
        signed: record.is_signed,
        author: &record.author,
        message: &record.message,
    }
}

pub(super) async fn run(invocation: &Invocation<ListArgs, impl Connector>) -> Result<(), CliError> {
    let (_, index) = invocation.inspect().await?;
    let views: Vec<RevisionView<'_>> = index.revisions().map(|record| to_view(&index, record)).collect();
    if views.is_empty() {
        return Err(invocation.unknown_bundle());
    }
    if invocation.json {
        return print_json(&views);
    }
    let rows = views.iter().map(|view| {
        let cells = [&view.id, view.state, &view.time, &format_bytes(view.bytes), view.author, view.message];
        cells.map(|text| TableCell::plain(sanitize(text))).into()
    });
    print(Screen::stdout().table(&["revision", "state", "time", "size", "author", "message"], rows.collect()))
}
