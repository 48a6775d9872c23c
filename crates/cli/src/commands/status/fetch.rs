//! Fetches the status report: the members, the running repairs and the followers.

use client::{ClusterView, FleetView, FollowersView};
use command::error::CliError;
use command::test_timeouts::response_timeout;

use super::credentials::expiring_soon;
use super::follower::FollowerStatus;
use super::report::StatusReport;
use crate::endpoint::{EndpointArgs, RemoteClient, is_follower};
use crate::views::member_row::MemberRow;
use crate::views::members::{MEMBER_TIMEOUT, collect_member_rows};
use crate::views::repairs::{fraction_done, method_name};
use crate::views::roster::RosterSummary;

/// The nodes from which the command may fetch the membership.
#[derive(Clone, Copy)]
pub(super) struct Nodes<'a> {
    pub endpoints: &'a EndpointArgs,
    /// A client that fails over between the endpoints.
    pub remote: &'a RemoteClient,
}

impl Nodes<'_> {
    /// Returns the report, and a client for the node that it comes from. That is the first node that responds, unless it
    /// has not joined or was removed, and another endpoint is a member.
    pub async fn fetch_report(self) -> Result<(StatusReport, RemoteClient), CliError> {
        let view = self.remote.client.cluster().await?;
        if view.own().is_none()
            && !is_follower(&view)
            && self.endpoints.addresses().len() > 1
            && let Ok((member, member_view)) = self.endpoints.connect_to_first_member().await
            && member_view.own().is_some()
        {
            let report = build_report(&member, member_view).await?;
            return Ok((StatusReport { outsider: Some(describe_outsider(&view)), ..report }, member));
        }
        Ok((build_report(self.remote, view).await?, self.remote.clone()))
    }
}

fn describe_outsider(view: &ClusterView) -> String {
    let state = if view.cluster.is_none() { "has not joined" } else { "is no longer a member" };
    let reason = view.node.reason.as_ref().map_or_else(String::new, |reason| format!(": {reason}"));
    command::output::sanitize(&format!("the node {} at {} {state}{reason}", view.node.name, view.node.http))
}

/// Takes the membership from the queried node, and then asks each member for its key count and Merkle root. The
/// roots are sampled at different times, so they can differ in a healthy cluster that is accepting writes.
async fn build_report(remote: &RemoteClient, view: ClusterView) -> Result<StatusReport, CliError> {
    let catching_up = view.members_catching_up();
    if is_follower(&view) {
        return fetch_follower_report(remote, view).await;
    }
    let fetch_roster = tokio::time::timeout(response_timeout(MEMBER_TIMEOUT), RosterSummary::fetch(remote));
    let ((mut rows, _), fleet, roster) =
        tokio::join!(collect_member_rows(remote, &view), fetch_fleet(remote), fetch_roster);
    for row in &mut rows {
        row.set_catching_up(catching_up.iter().any(|id| id.to_string() == row.id));
    }
    if rows.iter().any(|row| row.repair_state.is_some()) {
        add_repair_progress(remote, &view, &mut rows).await;
    }
    let cluster = view.cluster.as_ref().map(|cluster| cluster.to_string());
    let converged_at = view.converged_at.clone();
    Ok(StatusReport {
        converged_at,
        expiring_tokens: expiring_soon(view.expiring_tokens),
        fleet,
        roster: roster.ok().flatten(),
        ..StatusReport::new(cluster, rows)
    })
}

/// Returns the counts of the cluster's followers. Returns `None` if there are none or the request fails.
async fn fetch_fleet(remote: &RemoteClient) -> Option<FleetView> {
    let view =
        tokio::time::timeout(response_timeout(MEMBER_TIMEOUT), remote.client.followers()).await.ok()?.ok()?;
    // The client may have failed over to a follower, which counts only the followers below it.
    (view.follower.is_none() && view.fleet.followers > 0).then_some(view.fleet)
}

async fn fetch_follower_report(remote: &RemoteClient, view: ClusterView) -> Result<StatusReport, CliError> {
    let FollowersView { node, fleet, slots, follower, scope, .. } = remote.client.followers().await?;
    let Some(replication) = follower.filter(|_| node == view.node.name) else {
        let reason = "a different node is responding now; specify a single node in --endpoint";
        return Err(CliError::Failed(reason.to_owned()));
    };
    let cluster = view.cluster.map(|cluster| cluster.to_string());
    Ok(StatusReport {
        fleet: (fleet.followers > 0).then_some(fleet),
        follower: Some(FollowerStatus::new(view, replication, slots, scope)),
        ..StatusReport::new(cluster, Vec::new())
    })
}

/// Adds the method and progress of each running repair session to the row of its peer. If the request fails,
/// the rows stay unchanged.
async fn add_repair_progress(remote: &RemoteClient, view: &ClusterView, rows: &mut [MemberRow]) {
    let Ok(repairs) = remote.client.repairs().await else { return };
    // The client may have failed over to another node, whose sessions do not belong in these rows.
    if repairs.node_id != view.node.id {
        return;
    }
    for session in repairs.repairs.iter().filter(|session| session.outcome.is_none()) {
        let id = session.peer_id.to_string();
        if let Some(row) = rows.iter_mut().find(|row| row.id == id && row.repair_state.is_some()) {
            let percent = fraction_done(session).map(|fraction| format!(" {:.0} %", fraction * 100.0));
            row.repair_progress = Some(format!("{}{}", method_name(session), percent.unwrap_or_default()));
        }
    }
}
