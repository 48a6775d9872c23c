//! Asks every member for its own *cluster view*, the response to `GET /v1/cluster`.

use std::collections::BTreeMap;
use std::time::Duration;

use client::ClusterView;
use command::explain::tls_error_message;
use command::test_timeouts::response_timeout;
use futures_util::StreamExt;

use super::member_row::MemberRow;
use crate::endpoint::RemoteClient;

/// The timeout for the status request to each member.
pub(crate) const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a live member that has a zone, and may be far away.
const DISTANT_MEMBER_TIMEOUT: Duration = Duration::from_secs(6);

/// The maximum number of concurrent status requests.
const MEMBER_CONCURRENCY: usize = 16;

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
            let peer = remote.connect_to_peer(row.http.as_ref()?, response_timeout(timeout)).ok()?;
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
