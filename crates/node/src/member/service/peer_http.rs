//! Asks other members over their HTTP ports, which may be reachable although their gossip ports are not.
//!
//! These requests carry the access token of the client on whose behalf they are made, so they gain no rights. Another host may
//! have taken over the address of a member that is down, so the token goes only to a verified peer or to this machine.

use std::net::SocketAddr;
use std::time::Duration;

use api::ClusterView;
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
        let address = peer.http.as_deref().ok_or("its HTTP address is unknown")?;
        if access_token.is_some() && !may_receive_token(address) {
            return Err("it does not serve HTTPS, so this node does not pass on your access token".to_owned());
        }
        let url = api::member_url(address);
        let options = ClientOptions {
            connect_time_max: response_timeout(TIMEOUT),
            request_time_max: response_timeout(TIMEOUT),
            retry_time_max: Duration::ZERO,
            answer_bytes_max: RESPONSE_BYTES_MAX,
            token: access_token,
            authorities: self.metrics.https().and_then(|https| https.client_cas()),
        };
        // The client may read the system's certificates from the disk.
        let client = tokio::task::spawn_blocking(move || Client::with([url], options)).await;
        client.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    /// Returns the views of the other members that respond.
    pub async fn peer_views(&self, access_token: Option<String>) -> Vec<ClusterView> {
        let Some(member) = self.member() else { return Vec::new() };
        let mut peers = member.status.borrow().members.clone();
        peers.retain(|peer| peer.id != self.node);
        let views = join_all(peers.iter().map(|peer| self.peer_view(peer, access_token.clone()))).await;
        views.into_iter().flatten().collect()
    }

    async fn peer_view(&self, peer: &MemberStatus, access_token: Option<String>) -> Option<ClusterView> {
        let view = self.peer_client(peer, access_token).await.ok()?.cluster().await.ok()?;
        (view.node.id == peer.id).then_some(view)
    }
}

fn may_receive_token(address: &str) -> bool {
    address.starts_with("https://")
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    #[test]
    fn token_never_crosses_a_network_in_clear_text() {
        let addresses = [
            "https://b.example:7710",
            "127.0.0.1:7720",
            "10.0.0.2:7710",
            "b.example:7710",
            "http://b.example",
        ];
        assert_eq!(addresses.map(super::may_receive_token), [true, true, false, false, false]);
    }
}
