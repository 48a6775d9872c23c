//! Keeps the members of a [zone](crate::zones) from downloading the same entries from other zones.
//!
//! A member that downloads from a distant peer sends *claims* to its near peers. Their own distant downloads are then only
//! trials, as beside a download of their own. A member whose trial ends *yields*: for a while, it repairs only within its
//! zone. Claims and yields expire, and each trial makes progress, so no near peer can keep data from it.

use std::collections::BTreeSet;
use std::time::Duration;

use model::NodeId;
use serde::{Deserialize, Serialize};

use super::download::Progress;
use crate::repair::session::SessionId;

const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// A claim outlives its download by this long, in which the near peers start to fetch the data from each other.
const LIFETIME: Duration = Duration::from_secs(5);
/// A download is *young* for this long. Its rate says little, because of TCP's slow start, so no trial can beat it.
const YOUTH: Duration = Duration::from_secs(10);
const YIELD_MAX: Duration = Duration::from_secs(20);
/// After this many yields to young downloads, a member ignores them until it has completed a distant session.
const YIELDS_TO_YOUNG_MAX: u8 = 3;

/// The progress of the sender's download from another zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownloadClaim {
    pub bytes: u64,
    pub age_ms: u64,
}

impl DownloadClaim {
    fn age(self) -> Duration {
        Duration::from_millis(self.age_ms)
    }

    fn is_young(self) -> bool {
        self.age() < YOUTH
    }
}

#[derive(Clone, Copy, Debug)]
struct Received {
    from: NodeId,
    claim: DownloadClaim,
    /// Whether the sender continues if both nodes have started at the same time.
    wins_tie: bool,
    expires_at: Duration,
}

#[derive(Debug, Default)]
pub struct Claims {
    pub distant_peers: BTreeSet<NodeId>,
    received: Option<Received>,
    /// The session and the time of this node's last claim.
    sent: Option<(SessionId, Duration)>,
    yields_until: Duration,
    yields_to_young: u8,
}

impl Claims {
    fn current(&self, now: Duration) -> Option<Received> {
        self.received.filter(|received| now < received.expires_at)
    }

    pub fn record(&mut self, from: NodeId, claim: DownloadClaim, wins_tie: bool, now: Duration) {
        // The loser of a tie is about to yield, so this node must not wait for it.
        let is_claiming = self.sent.is_some_and(|(_, sent_at)| now < sent_at + 2 * RENEWAL_INTERVAL);
        if wins_tie || !is_claiming || !claim.is_young() {
            self.received = Some(Received { from, claim, wins_tie, expires_at: now + LIFETIME });
        }
    }

    /// A near peer that has just connected may have what this node lacks, so it gets an empty claim.
    pub fn await_first_session(&mut self, near_peer: NodeId, now: Duration) {
        if self.current(now).is_none() {
            self.record(near_peer, DownloadClaim::default(), /* wins_tie */ false, now);
        }
    }

    pub(super) fn record_in_sync(&mut self, peer: NodeId) {
        self.received.take_if(|received| received.from == peer && received.claim.bytes == 0);
        if self.distant_peers.contains(&peer) {
            self.yields_to_young = 0;
        }
    }

    /// Returns the near peer's download with which one from `peer` competes.
    pub(super) fn rival(&self, peer: NodeId, now: Duration) -> Option<Progress> {
        let Received { claim, .. } = self.current(now).filter(|_| self.distant_peers.contains(&peer))?;
        let bytes_per_second = match claim.is_young() {
            true if self.yields_to_young >= YIELDS_TO_YOUNG_MAX => return None,
            true => f64::INFINITY,
            false => claim.bytes as f64 / claim.age().as_secs_f64(),
        };
        Some(Progress { bytes: claim.bytes, bytes_per_second })
    }

    /// Returns whether this node's download, which `own` describes, must become a trial although it has started unopposed.
    pub(super) fn has_lost_tie(&self, own: DownloadClaim, now: Duration) -> bool {
        own.is_young()
            && self.current(now).is_some_and(|received| received.wins_tie && received.claim.is_young())
    }

    /// Returns whether to send a claim for an unlimited download now.
    pub(super) fn poll_renewal(&mut self, id: SessionId, peer: NodeId, now: Duration) -> bool {
        let is_due = self.distant_peers.contains(&peer)
            && self.sent.is_none_or(|(_, sent_at)| now >= sent_at + RENEWAL_INTERVAL);
        if is_due {
            self.sent = Some((id, now));
        }
        is_due
    }

    pub fn has_claimed(&self, id: SessionId) -> bool {
        self.sent.is_some_and(|(claimed, _)| claimed == id)
    }

    /// Yields after a trial with `peer`, if a near peer has a claim. Returns that near peer.
    pub(super) fn start_yielding(&mut self, peer: NodeId, now: Duration) -> Option<NodeId> {
        self.rival(peer, now).filter(|_| !self.is_yielding(peer, now))?;
        let Received { from, claim, .. } = self.current(now)?;
        self.yields_to_young += u8::from(claim.is_young());
        self.yields_until = now + claim.age().clamp(YOUTH, YIELD_MAX);
        Some(from)
    }

    pub(super) fn is_yielding(&self, peer: NodeId, now: Duration) -> bool {
        now < self.yields_until && self.rival(peer, now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEIGHBOUR: NodeId = NodeId(1);
    const DISTANT: NodeId = NodeId(2);

    #[test]
    fn neither_a_dead_nor_a_busy_near_peer_blocks_repair() {
        let mut claims = Claims { distant_peers: [DISTANT].into(), ..Claims::default() };
        for round in 0..5 {
            let now = YOUTH * u32::from(round);
            claims.record(NEIGHBOUR, DownloadClaim { bytes: 1, age_ms: 1 }, true, now);
            assert_eq!(claims.start_yielding(DISTANT, now).is_some(), round < YIELDS_TO_YOUNG_MAX);
            assert!(round > 0 || claims.is_yielding(DISTANT, now));
            assert!(!claims.is_yielding(NEIGHBOUR, now) && !claims.is_yielding(DISTANT, now + LIFETIME));
        }
    }
}
