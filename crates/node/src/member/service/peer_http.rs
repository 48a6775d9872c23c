//! Asks other members over their HTTP ports, which may be reachable although their gossip ports are not.
//!
//! These requests carry the access token of the client on whose behalf they are made, so they gain no rights.

use std::time::Duration;

use api::ClusterDetails;
use client::{Client, ClientOptions};
use command::test_timeouts::response_timeout;
use futures_util::future::join_all;
use gossip::core::MemberStatus;

use crate::member::state::NodeState;

/// A page that updates itself waits for these requests.
const TIMEOUT: Duration = Duration::from_millis(1_500);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

impl NodeState {
    /// Returns a client for a member's advertised HTTP address, or the reason why there is none.
    pub(super) async fn peer_client(
        &self,
        peer: &MemberStatus,
        access_token: Option<String>,
    ) -> Result<Client, String> {
        let url = peer.http.as_deref().map(api::member_url).ok_or("its HTTP address is unknown")?;
        let https = self.metrics.https();
        if https.is_some() && !url.starts_with("https://") {
            return Err("it does not serve HTTPS".to_owned());
        }
        let options = ClientOptions {
            connect_time_max: response_timeout(TIMEOUT),
            request_time_max: response_timeout(TIMEOUT),
            retry_time_max: Duration::ZERO,
            answer_bytes_max: RESPONSE_BYTES_MAX,
            token: access_token,
            authorities: https.and_then(|https| https.client_cas()),
        };
        // The client may read the system's certificates from the disk.
        let client = tokio::task::spawn_blocking(move || Client::with([url], options)).await;
        client.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    /// Returns the views of the other members that respond.
    pub async fn peer_views(&self, access_token: Option<String>) -> Vec<ClusterDetails> {
        let Some(member) = self.member() else { return Vec::new() };
        let mut peers = member.status.borrow().members.clone();
        peers.retain(|peer| peer.id != self.node);
        let views = join_all(peers.iter().map(|peer| self.peer_view(peer, access_token.clone()))).await;
        views.into_iter().flatten().collect()
    }

    async fn peer_view(&self, peer: &MemberStatus, access_token: Option<String>) -> Option<ClusterDetails> {
        let view = self.peer_client(peer, access_token).await.ok()?.cluster_details().await.ok()?;
        (view.node.id == peer.id).then_some(view)
    }
}
