//! Exchanges download claims with the members of this node's zone. The scheduler's `claims` module defines them.

use model::NodeId;
use rand::seq::IndexedRandom;

use super::SessionRunner;
use crate::repair::host::SessionHost;
use crate::repair::scheduler::DownloadClaim;
use crate::repair::session::SessionId;

/// The number of near peers to which a node passes a download without waiting for the interval of sessions.
const DOWNLOAD_FANOUT: usize = 3;

impl<H: SessionHost> SessionRunner<'_, H> {
    /// Call this after the host has recorded the zones that `from` announced.
    pub fn handle_zones_recorded(&mut self, from: NodeId) {
        self.host.scheduler_mut().claims.distant_peers = self.host.zones().distant_peers().collect();
        if self.host.zones().is_near(from) {
            self.host.scheduler_mut().claims.await_first_session(from, self.now.mono);
        }
    }

    pub fn handle_download_claim(&mut self, from: NodeId, claim: DownloadClaim) {
        // A node that has its data must not wait for one that is being refilled.
        let is_refill = self.host.meta().caught_up && self.host.is_peer_behind(from);
        if self.host.zones().is_near(from) && !is_refill {
            let wins_tie = from < self.host.meta().node;
            self.host.scheduler_mut().claims.record(from, claim, wins_tie, self.now.mono);
        }
    }

    pub(super) fn send_claim_if_due(&mut self, id: SessionId) {
        let Some(claim) = self.host.scheduler_mut().poll_claim(id, self.now.mono) else { return };
        for peer in self.connected_near_peers() {
            self.host.send_claim(peer, claim);
        }
    }

    /// Schedules sessions with near peers, after a claimed download has ended.
    pub(super) fn pass_download_on(&mut self) {
        for peer in self.connected_near_peers().sample(self.host.rng(), DOWNLOAD_FANOUT) {
            self.host.scheduler_mut().schedule_session(*peer, self.now.mono);
        }
    }

    fn connected_near_peers(&self) -> Vec<NodeId> {
        let is_included =
            |peer: &NodeId| self.host.zones().is_near(*peer) && self.host.liveness().is_connected(*peer);
        self.host.live_peers().iter().copied().filter(is_included).collect()
    }
}
