//! `mangrove upgrade-check`: checks whether it is safe to restart a node with this binary during a rolling
//! upgrade.

use std::collections::BTreeMap;

use clap::Args;
use client::ClusterView;
use command::error::CliError;
use command::output::{self, Screen, TableCell, sanitize};
use gossip::capabilities::{OLDEST_PEER_VERSION, describe_unsupported_peer};
use gossip::wire::WIRE_VERSION;
use serde::Serialize;

use crate::endpoint::EndpointArgs;
use crate::views::member_row::MemberRow;
use crate::views::members::collect_member_rows;

/// A restart is not safe if the members have been out of sync for too long. The limit is this base time, plus
/// `OUT_OF_SYNC_LIMIT_PER_MEMBER_MS` for each member.
const OUT_OF_SYNC_LIMIT_BASE_MS: u64 = 60_000;
const OUT_OF_SYNC_LIMIT_PER_MEMBER_MS: u64 = 3_000;

/// Check whether it is safe to restart a node with this version now
///
/// Run this command with the new binary before you restart each node. The check passes if all other nodes are
/// reachable, ready and in sync, and if no member or follower is too old for this version. Otherwise, it prints the
/// reasons and exits with 1.
#[derive(Debug, Args)]
pub(crate) struct UpgradeCheckArgs {
    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The output of `upgrade-check --json`. The serialized field names are a stable interface.
#[derive(Debug, Serialize)]
struct UpgradeReport {
    /// The version of this binary.
    version: &'static str,
    /// The wire protocol version of this binary.
    #[serde(rename = "wire")]
    wire_version: u8,
    /// Whether it is safe to restart a node with this binary now.
    #[serde(rename = "fit")]
    is_safe: bool,
    /// The reasons why a restart is not safe.
    obstacles: Vec<String>,
    members: Vec<MemberVersion>,
}

#[derive(Debug, Serialize)]
struct MemberVersion {
    name: String,
    /// The Mangrove version that the member reports, or null if it did not respond.
    version: Option<String>,
    /// The oldest and newest wire protocol versions that the member supports.
    #[serde(rename = "wire")]
    wire_versions: Option<[u8; 2]>,
    ready: bool,
}

pub(crate) async fn run(arguments: UpgradeCheckArgs) -> Result<(), CliError> {
    let (remote, view) = arguments.endpoints.connect_refusing_follower().await?;
    if view.cluster.is_none() {
        let queried_name = sanitize(&view.node.name);
        return Err(CliError::Failed(format!(
            "{queried_name} is not a member of a cluster yet: wait until it is"
        )));
    }
    let (rows, member_views) = collect_member_rows(&remote, &view).await;
    let mut obstacles = find_obstacles(&view, &rows, &member_views);
    if obstacles.is_empty() {
        let followers = remote.client.followers().await?;
        if followers.fleet.versions.keys().any(|version| is_unsupported(version)) {
            obstacles.push(
                describe_unsupported_peer("a follower") + ", and find it with `mangrove followers list`",
            );
        }
    }
    let report = UpgradeReport {
        version: env!("CARGO_PKG_VERSION"),
        wire_version: WIRE_VERSION,
        is_safe: obstacles.is_empty(),
        members: rows.iter().map(|row| member_version(row, &member_views)).collect(),
        obstacles,
    };
    if arguments.json {
        output::print_json(&report)?;
        // The JSON already lists the obstacles, so return `CheckFailed`, which exits with 1 and prints
        // nothing.
        return if report.is_safe { Ok(()) } else { Err(CliError::CheckFailed) };
    }
    if !report.is_safe {
        return Err(CliError::Failed(format!(
            "not safe to restart a node now: {}",
            report.obstacles.join("; ")
        )));
    }
    output::print(render(Screen::stdout(), &report))?;
    output::print_stderr(&format!(
        "restart one node with mangrove {}, wait until `mangrove health` reports that it is ready, and repeat this check before the next node",
        report.version
    ));
    Ok(())
}

fn member_version(row: &MemberRow, member_views: &BTreeMap<String, ClusterView>) -> MemberVersion {
    let wire_versions = member_views.get(&row.id).and_then(|member_view| member_view.node.wire);
    MemberVersion {
        name: row.name.clone(),
        version: row.version.clone(),
        wire_versions,
        ready: row.ready == Some(true),
    }
}

/// Returns the reasons why it is not safe to take a node down now.
fn find_obstacles(
    view: &ClusterView,
    rows: &[MemberRow],
    member_views: &BTreeMap<String, ClusterView>,
) -> Vec<String> {
    let mut obstacles: Vec<_> = rows.iter().filter_map(|row| member_obstacle(row, member_views)).collect();
    let limit_ms = OUT_OF_SYNC_LIMIT_BASE_MS + OUT_OF_SYNC_LIMIT_PER_MEMBER_MS * rows.len() as u64;
    // `difference_age_ms` is an upper bound on how long the members have been out of sync.
    if let Some(age_ms) = view.difference_age_ms.filter(|age_ms| *age_ms > limit_ms) {
        let seconds = age_ms / 1_000;
        obstacles.push(format!("members may have been out of sync for {seconds} s: see `mangrove status`"));
    }
    obstacles
}

fn member_obstacle(row: &MemberRow, member_views: &BTreeMap<String, ClusterView>) -> Option<String> {
    let name = sanitize(&row.name);
    let Some(member_view) = member_views.get(&row.id) else {
        let hint = if row.liveness == "down" {
            format!("start it, or remove it permanently with `mangrove evict {name}`")
        } else {
            let http = sanitize(row.http.as_deref().unwrap_or("?"));
            format!("it is {}, but {http} cannot be reached from here", row.liveness)
        };
        return Some(format!("{name} is unreachable: {hint}"));
    };
    if row.version.as_deref().is_none_or(is_unsupported) {
        return Some(describe_unsupported_peer(&name));
    }
    if row.leaving {
        return Some(format!("{name} is leaving: wait until it has left"));
    }
    if row.ready == Some(false) {
        let reason = row.not_ready_reason.as_deref().unwrap_or("no reason given").trim_end_matches('.');
        return Some(format!("{name} is not ready: {}", sanitize(reason)));
    }
    if row.warns_of_catching_up() {
        return Some(format!("{name} is catching up: wait until it is current"));
    }
    let [oldest, newest] = member_view.node.wire?;
    let is_compatible = (oldest..=newest).contains(&WIRE_VERSION);
    (!is_compatible).then(|| {
        format!("{name} supports protocol {oldest} to {newest}, but this binary uses {WIRE_VERSION}: upgrade to an intermediate release first")
    })
}

/// Returns whether this binary would refuse a node of this version.
fn is_unsupported(version: &str) -> bool {
    semver::Version::parse(version).is_ok_and(|version| (version.major, version.minor) < OLDEST_PEER_VERSION)
}

fn render(screen: Screen, report: &UpgradeReport) -> String {
    let unknown = || "?".to_owned();
    let member_cells = |member: &MemberVersion| {
        let wire_versions =
            member.wire_versions.map_or_else(unknown, |[oldest, newest]| match oldest == newest {
                true => newest.to_string(),
                false => format!("{oldest} to {newest}"),
            });
        let ready = if member.ready { "yes" } else { "no" }.to_owned();
        let texts =
            [member.name.clone(), member.version.clone().unwrap_or_else(unknown), wire_versions, ready];
        texts.iter().map(|text| TableCell::plain(sanitize(text))).collect()
    };
    let table = screen
        .table(&["name", "version", "protocol", "ready"], report.members.iter().map(member_cells).collect());
    format!("{table}\nthis binary is version {} and uses protocol {}\n", report.version, report.wire_version)
}
