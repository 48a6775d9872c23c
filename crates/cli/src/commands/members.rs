//! `mangrove members`: lists the current and former members known to one node, with the version that each
//! member reports.

use clap::Args;
use client::{ClusterView, Forgetting, Liveness, MemberView, RemovedView};
use command::error::CliError;
use command::output::{self, Screen, TableCell, sanitize};
use jiff::Timestamp;
use serde::Serialize;

use crate::endpoint::{EndpointArgs, is_follower};
use crate::formats::time::format_time_and_age;
use crate::views::member_row::{MemberRow, insert_zone_column};
use crate::views::members::collect_member_rows;

/// List the members of the cluster, and the nodes that were removed
///
/// Shows the membership as one node sees it. To query another node, use --endpoint. For a follower, the
/// command asks a member that the follower names.
#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The output of `members --json`.
#[derive(Debug, Serialize)]
struct MembersReport {
    /// The state of tombstone garbage collection ("forgetting" in the API) on the node that the command
    /// connected to. It names the member that blocks the collection, if any.
    #[serde(rename = "forgetting")]
    gc: Forgetting,
    members: Vec<MemberReport>,
    removed: Vec<RemovedView>,
}

/// One member in `members --json`. The fields without a comment are those of [`MemberView`].
#[derive(Debug, Serialize)]
struct MemberReport {
    id: String,
    name: String,
    zone: Option<String>,
    liveness: Liveness,
    leaving: bool,
    joined: Option<String>,
    root: Option<String>,
    last_identical: Option<String>,
    holds_until: Option<String>,
    clock_ahead_ms: u64,
    repair: Option<String>,
    refused: Option<String>,
    http: Option<String>,
    gossip: Option<String>,
    /// The Mangrove version that the member reports, or null if it did not respond.
    version: Option<String>,
    /// The member's own report of its progress in garbage-collecting tombstones.
    #[serde(rename = "forgetting")]
    gc: Option<Forgetting>,
}

impl MemberReport {
    /// `own_view` is the member's own view of the cluster, if it has responded.
    fn new(member: MemberView, own_view: Option<&ClusterView>) -> Self {
        Self {
            id: member.id.to_string(),
            name: member.name,
            zone: member.zone,
            liveness: member.liveness,
            leaving: member.leaving,
            joined: member.joined,
            root: member.root,
            last_identical: member.last_identical,
            holds_until: member.holds_until,
            clock_ahead_ms: member.clock_ahead_ms,
            repair: member.repair,
            refused: member.refused,
            http: member.http,
            gossip: member.gossip,
            version: own_view.map(|view| view.node.version.clone()),
            gc: own_view.map(|view| view.forgetting.clone()),
        }
    }
}

pub(crate) async fn run(arguments: MembersArgs) -> Result<(), CliError> {
    let (mut remote, mut view) = arguments.endpoints.connect_preferring_member().await?;
    if view.own().is_none() && !is_follower(&view) {
        (remote, view) = arguments.endpoints.connect_to_first_member().await?;
    }
    if is_follower(&view) {
        let follower_name = sanitize(&view.node.name);
        (remote, view) = remote.connect_to_member_above(&view).await?;
        let member_name = sanitize(&view.node.name);
        output::print_stderr(&format!(
            "{follower_name} is a follower; this is the view of the member {member_name}"
        ));
    }
    let (rows, peer_views) = collect_member_rows(&remote, &view).await;
    if arguments.json {
        let member_report = |member: MemberView| {
            let peer_view = peer_views.get(&member.id.to_string());
            MemberReport::new(member, peer_view)
        };
        let members = view.members.into_iter().map(member_report).collect();
        return output::print_json(&MembersReport { gc: view.forgetting, members, removed: view.removed });
    }
    if view.cluster.is_none() {
        output::print_stderr("not a member of a cluster yet");
    }
    output::print(render_members(Screen::stdout(), &rows) + &render_removed(&view.removed, Timestamp::now()))
}

fn render_members(screen: Screen, rows: &[MemberRow]) -> String {
    let render_row = |row: &MemberRow| {
        let unknown = || "?".to_owned();
        let texts = [
            row.name.clone(),
            row.id.clone(),
            if row.leaving { format!("{}, leaving", row.liveness) } else { row.liveness.clone() },
            row.http.clone().unwrap_or_else(unknown),
            row.gossip.clone().unwrap_or_else(unknown),
            row.version.clone().unwrap_or_else(unknown),
        ];
        texts.into_iter().map(|text| TableCell::plain(sanitize(&text))).collect()
    };
    let mut header = vec!["name", "id", "liveness", "http", "gossip", "version"];
    let mut cells: Vec<_> = rows.iter().map(render_row).collect();
    insert_zone_column(rows, &mut header, &mut cells);
    screen.table(&header, cells)
}

/// Renders one line for each former member.
fn render_removed(removed: &[RemovedView], now: Timestamp) -> String {
    let render_line = |removed: &RemovedView| {
        let at = removed.at.as_deref().map_or_else(|| "?".to_owned(), |at| format_time_and_age(at, now));
        let name = sanitize(&removed.name);
        let removal = if removed.by == removed.name {
            "has left".to_owned()
        } else {
            format!("was removed by {}", sanitize(&removed.by))
        };
        format!("{name} ({}) {removal}, {at}\n", removed.id)
    };
    let lines: String = removed.iter().map(render_line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_removed_members_with_cause() {
        let removed = |name: &str, removed_by: &str| RemovedView {
            id: "0000000000000003".parse().unwrap(),
            name: name.into(),
            at: Some("2026-01-02T03:04:05Z".into()),
            by: removed_by.into(),
        };
        let now = "2026-01-02T03:04:08Z".parse().unwrap();
        assert_eq!(render_removed(&[], now), "");
        insta::assert_snapshot!(render_removed(&[removed("n3", "n1"), removed("n4", "n4")], now), @r"

        n3 (0000000000000003) was removed by n1, 3 s ago (2026-01-02T03:04:05Z)
        n4 (0000000000000003) has left, 3 s ago (2026-01-02T03:04:05Z)
        ");
    }
}
