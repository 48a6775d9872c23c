//! The interface through which sessions reach the member on which they run.

use std::collections::BTreeSet;
use std::sync::Arc;

use merkle::RangeDigest;
use model::{Entry, Key, NodeId};
use rand::rngs::StdRng;
use storage::{GcBounds, Seq};

use super::scheduler::{DownloadClaim, RepairScheduler};
use super::session::{
    LoadInput, OpenRequest, RepairStep, Session, SessionFrame, SessionId, SessionOutcome, StabilityInfo,
};
use crate::capabilities::Capabilities;
use crate::liveness::Liveness;
use crate::membership::{Membership, MembershipVersion};
use crate::meta::Meta;
use crate::rules::Rules;
use crate::stability::SummaryVector;
use crate::zones::Zones;

/// Everything that repair needs from the rest of a member. A call takes effect before it returns, and the resulting
/// actions keep the order of the calls.
///
/// The host owns the scheduler, because its other state machines schedule sessions too. The two methods that can
/// change the membership can also end any open session.
pub trait SessionHost {
    // The state of repair.

    fn scheduler(&self) -> &RepairScheduler;
    /// Returns the scheduler together with the member's only random number generator.
    fn scheduler_and_rng(&mut self) -> (&mut RepairScheduler, &mut StdRng);

    fn scheduler_mut(&mut self) -> &mut RepairScheduler {
        self.scheduler_and_rng().0
    }

    fn rng(&mut self) -> &mut StdRng {
        self.scheduler_and_rng().1
    }

    // The state of this member.

    fn meta(&self) -> &Meta;
    fn membership_version(&self) -> MembershipVersion;
    fn rules(&self) -> Rules;
    fn has_store_failed(&self) -> bool;
    /// Returns whether this node is a member, has a working store and is not stopping.
    fn is_active_member(&self) -> bool;
    /// Returns whether this node is an active member whose store has applied the current GC bounds.
    fn can_start_sessions(&self) -> bool;

    // What this member knows about its peers.

    fn zones(&self) -> &Zones;
    fn liveness(&self) -> &Liveness;
    /// Returns the peers that are not down, in ascending order.
    fn live_peers(&self) -> Arc<[NodeId]>;
    /// Returns the live peers with which this node opens its periodic sessions.
    fn periodic_peers(&self) -> BTreeSet<NodeId>;
    /// Returns whether this node has too many peers to message all of them after each change.
    fn uses_sampling(&self) -> bool;
    fn capabilities(&self, peer: NodeId) -> Capabilities;
    /// Returns whether `peer` last reported being behind.
    fn is_peer_behind(&self, peer: NodeId) -> bool;

    // The network.

    /// Sends a frame once all writes up to `required_seq` are durable.
    fn send_frame(&mut self, peer: NodeId, id: SessionId, frame: SessionFrame, required_seq: Seq);
    fn send_claim(&mut self, peer: NodeId, claim: DownloadClaim);
    fn send_membership(&mut self, peer: NodeId);
    /// Closes the connections with `peer`, which may be dialed again.
    fn disconnect(&mut self, peer: NodeId);

    // Work that finishes later. The host reports its end to the runner.

    /// Runs a step on another thread. `handle_repair_step` follows.
    fn run_step(&mut self, step: Box<RepairStep>);
    /// Merges the entries that `peer` has sent into the store. `handle_session_entries_stored` follows.
    fn load(&mut self, peer: NodeId, id: SessionId, input: LoadInput);
    /// Moves siblings from the store to the quarantine file. `handle_session_entries_stored` follows.
    fn quarantine(&mut self, peer: NodeId, id: SessionId, entries: Vec<(Key, Entry)>);
    /// Waits until all writes up to `seq` are durable. `handle_session_flushed` follows.
    fn await_durable(&mut self, id: SessionId, seq: Seq);

    // Garbage collection, whose inputs sessions carry.

    /// Builds the information for an open request, or for the response to `request`. Counts its publications as sent.
    fn build_stability_info(&mut self, peer: NodeId, request: Option<&OpenRequest>) -> StabilityInfo;
    /// Makes the next session with `peer` carry all publications again.
    fn resend_all_publications(&mut self, peer: NodeId);
    /// Applies the information of a peer with the same membership. Returns its summary vector, if that is valid.
    fn apply_peer_stability_info(&mut self, peer: NodeId, stability: &StabilityInfo)
    -> Option<SummaryVector>;
    /// Raises the watermark and the horizon to at least `bounds`.
    fn raise_gc_bounds(&mut self, bounds: GcBounds);
    /// Records that a session has verified its peer in sync.
    fn record_verified_in_sync(&mut self, session: &Session);
    /// Merges the summary vector of a peer that is verified in sync. This node may catch up as a result.
    fn merge_peer_summary_vector(&mut self, session: &Session);

    // The membership.

    /// Sends what `peer` must receive before an open request, such as the membership.
    fn prepare_session(&mut self, peer: NodeId);
    /// Lets a restarted node serve clients, because a peer has treated it as a member.
    fn finish_startup_wait(&mut self);
    /// Merges a peer's membership into the local one, and returns whether anything changed.
    fn merge_membership(&mut self, membership: &Membership) -> bool;
    /// Removes this node from the membership if it is leaving, and the completed `session` has handed its data over.
    fn leave_if_handed_over(&mut self, session: &Session);

    // Failure detection.

    /// Treats session data from `peer` as proof that it is alive, until [`Self::finish_transfer`].
    fn record_transfer(&mut self, peer: NodeId);
    fn finish_transfer(&mut self, peer: NodeId);
    /// Returns whether to close the connections that were left open for a repair with a peer that is down.
    fn take_deferred_disconnect(&mut self, peer: NodeId) -> bool;
    /// Records a completed session. Returns whether it was the first since `peer` joined or came back up.
    fn take_first_session_flag(&mut self, peer: NodeId) -> bool;

    // Reports on sessions.

    fn record_session_start(&mut self);
    /// Records a change that the status may show with a delay.
    fn record_progress(&mut self);
    /// Records the Merkle root that `peer` has reported, and whether that peer is behind.
    fn record_root(&mut self, peer: NodeId, is_behind: bool, root: RangeDigest);
    fn record_session_end(&mut self, session: &Session, outcome: &SessionOutcome);
}
