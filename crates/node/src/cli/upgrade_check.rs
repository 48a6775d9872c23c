//! `mangrove upgrade-check`: whether now is the moment to restart a node with this program.

use std::collections::BTreeMap;

use clap::Args;
use client::ClusterView;
use gossip::wire::WIRE_VERSION;
use serde::Serialize;

use super::endpoint::Endpoints;
use super::error::CliError;
use super::output::{self, Screen, TableCell, sanitize};
use super::status::{Row, heard};

/// Members that differ for longer than this, and a little for each of them, wait for something.
const DIFFER_MS_MAX: u64 = 60_000;
const DIFFER_MS_EACH: u64 = 3_000;

/// Say whether you can restart a node with this program now
///
/// Run it with the new program, before you restart each node. The answer is yes if all other nodes answer, serve and hold the
/// same data, and if the old and the new program understand each other. Exit code 1: not now; the output says why.
#[derive(Debug, Args)]
pub(crate) struct UpgradeCheck {
    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Debug, Serialize)]
struct Document {
    /// This program's version.
    version: &'static str,
    /// The version of the protocol between nodes that it speaks.
    wire: u8,
    /// Whether a node may be restarted with it now.
    fit: bool,
    /// Why not.
    obstacles: Vec<String>,
    members: Vec<Line>,
}

#[derive(Debug, Serialize)]
struct Line {
    name: String,
    /// Its program's version, in its own word; null where it does not answer.
    version: Option<String>,
    /// The oldest and the newest version of the protocol between nodes that it speaks.
    wire: Option<[u8; 2]>,
    ready: bool,
}

pub(crate) async fn run(arguments: UpgradeCheck) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    let view = remote.client.cluster().await?;
    if view.cluster.is_none() {
        let asked = sanitize(&view.node.name);
        return Err(CliError::Failed(format!("{asked} is not a member of a cluster yet: wait until it is")));
    }
    let (rows, heard) = heard(&remote, &view).await;
    let obstacles = obstacles(&view, &rows, &heard);
    let document = Document {
        version: env!("CARGO_PKG_VERSION"),
        wire: WIRE_VERSION,
        fit: obstacles.is_empty(),
        members: rows.iter().map(|row| line(row, &heard)).collect(),
        obstacles,
    };
    if arguments.json {
        output::print_json(&document)?;
        return if document.fit { Ok(()) } else { Err(CliError::Differs) };
    }
    if !document.fit {
        return Err(CliError::Failed(format!("not now: {}", document.obstacles.join("; "))));
    }
    output::print(text(Screen::stdout(), &document))?;
    output::print_stderr(&format!(
        "restart one node with mangrove {}, wait until `mangrove health` says that it is ready, and ask again before the next",
        document.version
    ));
    Ok(())
}

fn line(row: &Row, heard: &BTreeMap<String, ClusterView>) -> Line {
    let wire = heard.get(&row.id).and_then(|word| word.node.wire);
    Line { name: row.name.clone(), version: row.version.clone(), wire, ready: row.ready == Some(true) }
}

/// What speaks against taking a node away now.
fn obstacles(view: &ClusterView, rows: &[Row], heard: &BTreeMap<String, ClusterView>) -> Vec<String> {
    let mut obstacles: Vec<String> = rows.iter().filter_map(|row| of_member(row, heard)).collect();
    let bound = DIFFER_MS_MAX + DIFFER_MS_EACH * rows.len() as u64;
    if let Some(age) = view.difference_age_ms.filter(|age| *age > bound) {
        let seconds = age / 1_000;
        obstacles.push(format!("members may differ since {seconds} s ago: see `mangrove status`"));
    }
    obstacles
}

fn of_member(row: &Row, heard: &BTreeMap<String, ClusterView>) -> Option<String> {
    let name = sanitize(&row.name);
    let Some(word) = heard.get(&row.id) else {
        let next = if row.liveness == "down" {
            format!("start it, or remove it for good with `mangrove evict {name}`")
        } else {
            let http = sanitize(row.http.as_deref().unwrap_or("?"));
            format!("it is {}, but from here {http} cannot be asked", row.liveness)
        };
        return Some(format!("{name} does not answer: {next}"));
    };
    if row.leaving {
        return Some(format!("{name} is leaving: wait until it is gone"));
    }
    if row.ready == Some(false) {
        let why = row.reason.as_deref().unwrap_or("it does not say why").trim_end_matches('.');
        return Some(format!("{name} is not ready: {}", sanitize(why)));
    }
    let [oldest, newest] = word.node.wire?;
    let understood = (oldest..=newest).contains(&WIRE_VERSION);
    (!understood).then(|| {
        format!("{name} speaks protocol {oldest} to {newest} and this program {WIRE_VERSION}: take a release between them first")
    })
}

fn text(screen: Screen, document: &Document) -> String {
    let unknown = || "?".to_owned();
    let cells = |line: &Line| {
        let wire = line.wire.map_or_else(unknown, |[oldest, newest]| match oldest == newest {
            true => newest.to_string(),
            false => format!("{oldest} to {newest}"),
        });
        let ready = if line.ready { "yes" } else { "no" }.to_owned();
        let cells = [line.name.clone(), line.version.clone().unwrap_or_else(unknown), wire, ready];
        cells.iter().map(|text| TableCell::plain(sanitize(text))).collect()
    };
    let table =
        screen.table(&["name", "version", "protocol", "ready"], document.members.iter().map(cells).collect());
    format!("{table}\nthis program is {}, and speaks protocol {}\n", document.version, document.wire)
}
