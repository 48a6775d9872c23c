//! Fetches the status of every member. The *queried node* supplies the membership, and each member then
//! supplies its own *cluster view*, the response to `GET /v1/cluster`.

use std::collections::BTreeMap;
use std::time::Duration;

use client::{ClusterView, FleetView, FollowersView};
use command::error::CliError;
use command::explain::tls_error_message;
use futures_util::StreamExt;

use super::credentials::expiring_soon;
use super::follower::FollowerStatus;
use super::member_row::MemberRow;
use super::report::StatusReport;
use crate::commands::followers::RosterSummary;
use crate::commands::repairs::{fraction_done, method_name};
use crate::endpoint::{RemoteClient, is_follower};

/// The timeout for the status request to each member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a live member that has a zone, and may be far away.
const DISTANT_MEMBER_TIMEOUT: Duration = Duration::from_secs(6);

/// The maximum number of concurrent status requests.
const MEMBER_CONCURRENCY: usize = 16;

/// Fetches the membership from one node, and then asks each member for its key count and Merkle root. The
/// roots are sampled at different times, so they can differ in a healthy cluster that is accepting writes.
pub(super) async fn fetch_report(remote: &RemoteClient) -> Result<StatusReport, CliError> {
    let view = remote.client.cluster().await?;
    if is_follower(&view) {
        return fetch_follower_report(remote, view).await;
    }
    let fetch_roster = tokio::time::timeout(MEMBER_TIMEOUT, RosterSummary::fetch(remote));
    let ((mut rows, _), fleet, roster) =
        tokio::join!(collect_member_rows(remote, &view), fetch_fleet(remote), fetch_roster);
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

/// Returns the counts of the cluster's followers. Returns `None` if there are none or the request fails, as it
/// does on a node that runs an older version.
async fn fetch_fleet(remote: &RemoteClient) -> Option<FleetView> {
    let view = tokio::time::timeout(MEMBER_TIMEOUT, remote.client.followers()).await.ok()?.ok()?;
    // The client may have failed over to a follower, which counts only the followers below it.
    (view.follower.is_none() && view.fleet.followers > 0).then_some(view.fleet)
}

async fn fetch_follower_report(remote: &RemoteClient, view: ClusterView) -> Result<StatusReport, CliError> {
    let FollowersView { node, fleet, slots, follower } = remote.client.followers().await?;
    let Some(replication) = follower.filter(|_| node == view.node.name) else {
        let reason = "a different node is responding now; specify a single node in --endpoint";
        return Err(CliError::Failed(reason.to_owned()));
    };
    let cluster = view.cluster.map(|cluster| cluster.to_string());
    Ok(StatusReport {
        fleet: (fleet.followers > 0).then_some(fleet),
        follower: Some(FollowerStatus::new(view, replication, slots)),
        ..StatusReport::new(cluster, Vec::new())
    })
}

/// Returns a row for each member, and the cluster view of each node that responded, keyed by node ID. The
/// views include that of the queried node.
pub(crate) async fn collect_member_rows(
    remote: &RemoteClient,
    view: &ClusterView,
) -> (Vec<MemberRow>, BTreeMap<String, ClusterView>) {
    let mut rows = MemberRow::from_cluster_view(view);
    let mut member_views = fetch_peer_views(remote, &mut rows).await;
    member_views.insert(view.node.id.to_string(), view.clone());
    apply_member_views(&mut rows, &member_views);
    (rows, member_views)
}

/// Fetches the cluster view of every other member, keyed by node ID. Members that do not respond in time are
/// omitted. A failed TLS handshake is recorded in the member's row.
async fn fetch_peer_views(remote: &RemoteClient, rows: &mut [MemberRow]) -> BTreeMap<String, ClusterView> {
    futures_util::stream::iter(rows.iter_mut().filter(|row| !row.is_queried_node))
        .map(|row| async move {
            let timeout = if row.zone.is_some() && row.liveness == "alive" {
                DISTANT_MEMBER_TIMEOUT
            } else {
                MEMBER_TIMEOUT
            };
            let peer = remote.connect_to_peer(row.http.as_ref()?, timeout).ok()?;
            let response = peer.client.cluster().await;
            row.refuses_token =
                matches!(&response, Err(client::Error::Problem(problem)) if problem.status == 401);
            let peer_view = response.inspect_err(|error| row.tls_error = tls_error_message(error)).ok()?;
            Some((peer_view.node.id.to_string(), peer_view))
        })
        .buffer_unordered(MEMBER_CONCURRENCY)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Updates each row with the status that the member reported about itself.
fn apply_member_views(rows: &mut [MemberRow], member_views: &BTreeMap<String, ClusterView>) {
    for row in rows {
        // Match by ID, because a different node may now be listening at the member's address.
        if let Some(member_view) = member_views.get(&row.id) {
            row.apply_self_report(member_view);
        }
    }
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
