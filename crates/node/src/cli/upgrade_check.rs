//! `mangrove upgrade-check`: whether now is the moment to restart a node with this program.

use std::collections::BTreeMap;

use clap::Args;
use client::ClusterView;
use gossip::wire::WIRE_VERSION;
use serde::Serialize;

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::output::{self, Screen, TableCell, sanitize};
use super::status::{MemberRow, collect_member_rows};

/// Members that differ for longer than this, and a little for each of them, wait for something.
const DIVERGENCE_BASE_MS: u64 = 60_000;
const DIVERGENCE_PER_MEMBER_MS: u64 = 3_000;

/// Say whether you can restart a node with this program now
///
/// Run it with the new program, before you restart each node. The answer is yes if all other nodes answer, serve and hold the
/// same data, and if the old and the new program understand each other. Exit code 1: not now; the output says why.
#[derive(Debug, Args)]
pub(crate) struct UpgradeCheckArgs {
    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

#[derive(Debug, Serialize)]
struct UpgradeReport {
    /// This program's version.
    version: &'static str,
    /// The version of the protocol between nodes that it speaks.
    wire: u8,
    /// Whether a node may be restarted with it now.
    fit: bool,
    /// Why not.
    obstacles: Vec<String>,
    members: Vec<MemberVersion>,
}

#[derive(Debug, Serialize)]
struct MemberVersion {
    name: String,
    /// Its program's version, in its own word; null where it does not answer.
    version: Option<String>,
    /// The oldest and the newest version of the protocol between nodes that it speaks.
    wire: Option<[u8; 2]>,
    ready: bool,
}

pub(crate) async fn run(arguments: UpgradeCheckArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    let view = remote.client.cluster().await?;
    if view.cluster.is_none() {
        let queried_name = sanitize(&view.node.name);
        return Err(CliError::Failed(format!(
            "{queried_name} is not a member of a cluster yet: wait until it is"
        )));
    }
    let (rows, peer_views) = collect_member_rows(&remote, &view).await;
    let obstacles = find_obstacles(&view, &rows, &peer_views);
    let report = UpgradeReport {
        version: env!("CARGO_PKG_VERSION"),
        wire: WIRE_VERSION,
        fit: obstacles.is_empty(),
        members: rows.iter().map(|row| member_version(row, &peer_views)).collect(),
        obstacles,
    };
    if arguments.json {
        output::print_json(&report)?;
        return if report.fit { Ok(()) } else { Err(CliError::Differs) };
    }
    if !report.fit {
        return Err(CliError::Failed(format!("not now: {}", report.obstacles.join("; "))));
    }
    output::print(render(Screen::stdout(), &report))?;
    output::print_stderr(&format!(
        "restart one node with mangrove {}, wait until `mangrove health` says that it is ready, and ask again before the next",
        report.version
    ));
    Ok(())
}

fn member_version(row: &MemberRow, peer_views: &BTreeMap<String, ClusterView>) -> MemberVersion {
    let wire = peer_views.get(&row.id).and_then(|peer_view| peer_view.node.wire);
    MemberVersion {
        name: row.name.clone(),
        version: row.version.clone(),
        wire,
        ready: row.ready == Some(true),
    }
}

/// What speaks against taking a node away now.
fn find_obstacles(
    view: &ClusterView,
    rows: &[MemberRow],
    peer_views: &BTreeMap<String, ClusterView>,
) -> Vec<String> {
    let mut obstacles: Vec<String> = rows.iter().filter_map(|row| member_obstacle(row, peer_views)).collect();
    let limit_ms = DIVERGENCE_BASE_MS + DIVERGENCE_PER_MEMBER_MS * rows.len() as u64;
    if let Some(age) = view.difference_age_ms.filter(|age| *age > limit_ms) {
        let seconds = age / 1_000;
        obstacles.push(format!("members may differ since {seconds} s ago: see `mangrove status`"));
    }
    obstacles
}

fn member_obstacle(row: &MemberRow, peer_views: &BTreeMap<String, ClusterView>) -> Option<String> {
    let name = sanitize(&row.name);
    let Some(peer_view) = peer_views.get(&row.id) else {
        let hint = if row.liveness == "down" {
            format!("start it, or remove it for good with `mangrove evict {name}`")
        } else {
            let http = sanitize(row.http.as_deref().unwrap_or("?"));
            format!("it is {}, but from here {http} cannot be asked", row.liveness)
        };
        return Some(format!("{name} does not answer: {hint}"));
    };
    if row.leaving {
        return Some(format!("{name} is leaving: wait until it is gone"));
    }
    if row.ready == Some(false) {
        let reason = row.reason.as_deref().unwrap_or("it does not say why").trim_end_matches('.');
        return Some(format!("{name} is not ready: {}", sanitize(reason)));
    }
    let [oldest, newest] = peer_view.node.wire?;
    let is_compatible = (oldest..=newest).contains(&WIRE_VERSION);
    (!is_compatible).then(|| {
        format!("{name} speaks protocol {oldest} to {newest} and this program {WIRE_VERSION}: take a release between them first")
    })
}

fn render(screen: Screen, report: &UpgradeReport) -> String {
    let unknown = || "?".to_owned();
    let cells = |member: &MemberVersion| {
        let wire = member.wire.map_or_else(unknown, |[oldest, newest]| match oldest == newest {
            true => newest.to_string(),
            false => format!("{oldest} to {newest}"),
        });
        let ready = if member.ready { "yes" } else { "no" }.to_owned();
        let cells = [member.name.clone(), member.version.clone().unwrap_or_else(unknown), wire, ready];
        cells.iter().map(|text| TableCell::plain(sanitize(text))).collect()
    };
    let table =
        screen.table(&["name", "version", "protocol", "ready"], report.members.iter().map(cells).collect());
    format!("{table}\nthis program is {}, and speaks protocol {}\n", report.version, report.wire)
}
