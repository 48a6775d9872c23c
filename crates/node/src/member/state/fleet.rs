//! A member's knowledge of the followers: its own children, and the summaries that the other members send.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use follow::{FleetSummary, UpstreamStatus};
use model::NodeId;
use parking_lot::Mutex;

use super::roster::SharedRoster;
use crate::upstream::admission::Admission;

/// How often a member with children sends its summary to the other members.
pub const SUMMARY_INTERVAL: Duration = Duration::from_secs(2);
/// A member's followers are no longer counted if its summary is older than this.
const SUMMARY_LIFETIME: Duration = Duration::from_secs(6);

#[derive(Default)]
pub struct Fleet {
    /// Unset if this member accepts no followers.
    admission: OnceLock<Admission>,
    /// Set before the node serves requests.
    pub roster: OnceLock<Arc<SharedRoster>>,
    state: Mutex<FleetState>,
}

#[derive(Default)]
struct FleetState {
    local: UpstreamStatus,
    peers: BTreeMap<NodeId, (Instant, FleetSummary)>,
}

impl Fleet {
    pub fn admission(&self) -> Option<&Admission> {
        self.admission.get()
    }

    pub fn set_admission(&self, admission: Admission) {
        let _ = self.admission.set(admission);
    }

    pub fn local_status(&self) -> UpstreamStatus {
        self.state.lock().local.clone()
    }

    pub fn set_local_status(&self, status: UpstreamStatus) {
        self.state.lock().local = status;
    }

    pub fn record_peer_summary(&self, peer: NodeId, summary: FleetSummary) {
        self.state.lock().peers.insert(peer, (Instant::now(), summary));
    }

    /// Call this when the connection that carries a peer's summaries ends. If the peer has stopped, its followers move to
    /// other members at once, and would count twice. Otherwise it soon sends its next summary.
    pub fn forget_peer_summary(&self, peer: NodeId) {
        self.state.lock().peers.remove(&peer);
    }

    /// Returns the summary of the followers of all members.
    pub fn summary(&self) -> FleetSummary {
        let mut state = self.state.lock();
        state.peers.retain(|_, (received_at, _)| received_at.elapsed() < SUMMARY_LIFETIME);
        let mut total = state.local.subtree.clone();
        state.peers.values().for_each(|(_, summary)| total.add(summary));
        total
    }
}
