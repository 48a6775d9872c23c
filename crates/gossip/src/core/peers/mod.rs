//! Tracks the other members (the *peers*), and gossips the membership to them.
//!
//! A member's `ContactRecord` has its addresses and the start time of its current *incarnation* (one run of
//! the node). Each incarnation writes under its own `WriterId`.
//!
//! How a node spreads a change depends on the number of its peers:
//!
//! | peers | behavior |
//! |---|---|
//! | up to `CoreConfig::neighbours_max` | Every peer is its neighbour, and it broadcasts the full membership. |
//! | more | It *uses sampling*: it connects to its neighbours, and sends some of them batches of changes, which they forward. |
//! | more than `LARGE_CLUSTER_THRESHOLD` | The cluster is also *large*: restarts are not announced, and a new connection starts with a hash of the membership. |

pub(super) mod connections;
pub(super) mod exchange;
mod liveness;
mod neighbours;
pub(super) mod skew;
mod updates;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use model::{NodeId, WriterId};
use rand::RngExt;
use rand::seq::IndexedRandom;

use self::updates::MembershipUpdates;
use super::local::LocalNode;
use super::timers::Timer;
use super::{Action, Env};
use crate::capabilities::Capabilities;
use crate::links::Links;
use crate::liveness::{Liveness, LivenessState};
use crate::membership::{ContactRecord, MembershipVersion};
use crate::repair::RepairScheduler;

/// Gives the failure detector a random sequence that differs from the rest of the protocol's.
const SWIM_SEED_SALT: u64 = 0x5357_494d;
/// A cluster is large if a node has more peers than this.
const LARGE_CLUSTER_THRESHOLD: usize = 64;

/// The in-memory state that this node tracks for another member.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerState {
    incarnation: Option<WriterId>,
    previous_incarnation: Option<WriterId>,
    /// Whether the peer last reported being *behind*, which means that it may lack data and rejects clients.
    reported_behind: Option<bool>,
    /// The Merkle root that the peer last reported, and the time at which it did.
    reported_root: Option<(merkle::RangeDigest, Duration)>,
    /// Whether this node has already warned about far-future timestamps that the peer relayed from an unknown
    /// writer.
    relayed_skew_logged: bool,
    /// Whether this node has sent its membership over the current connection.
    membership_sent: bool,
    /// Whether the peer is alive or suspected, as opposed to down.
    up: bool,
    /// Whether the peer has gone down since this node started.
    has_been_down: bool,
    /// Set when the peer joins or comes back up, and cleared when an anti-entropy session with it completes.
    needs_first_session: bool,
    /// Whether the failure detector suspects that the peer has failed.
    suspected: bool,
    /// Whether the peer announced its shutdown, in which case it is expected to go down.
    goodbye_received: bool,
    /// Whether the peer went down during a repair, for which its connections were left open.
    disconnect_deferred: bool,
    /// The capabilities negotiated with the peer's current incarnation, if it has been connected.
    capabilities: Option<Capabilities>,
}

/// This node's view of the other members: their liveness, connections, addresses and clock skew.
pub(super) struct Peers {
    /// The addresses of this node in this incarnation.
    local_contact: ContactRecord,
    liveness: Liveness,
    pub(super) links: Links,
    peer_states: BTreeMap<NodeId, PeerState>,
    /// The clock skew of each writer whose timestamps were too far ahead of this node's clock.
    skews_ms: BTreeMap<WriterId, u64>,
    /// A cache of the peers that are not down.
    live_peers: OnceLock<Arc<[NodeId]>>,
    neighbours: OnceLock<Arc<[NodeId]>>,
    regular_neighbours: OnceLock<Arc<[NodeId]>>,
    /// The cached version of the members' contact records, which changes whenever any record does.
    contacts_version: OnceLock<MembershipVersion>,
    updates: MembershipUpdates,
    /// The nodes that this node is temporarily dialing at an address that the membership does not list, with
    /// the start time of each attempt.
    alternate_address_attempts: BTreeMap<NodeId, Duration>,
}

impl Peers {
    /// Creates a view with no peers. `contact` is this node's record for its new incarnation.
    pub(super) fn new(contact: &ContactRecord, seed: u64, node: &LocalNode) -> Self {
        let (meta, start_time_ms) = (&node.meta, contact.stamp.millis());
        let liveness = Liveness::new(
            meta.node,
            meta.cluster,
            start_time_ms,
            seed ^ SWIM_SEED_SALT,
            node.config.liveness.clone(),
        );
        Self {
            local_contact: initial_contact(node, contact).unwrap_or_else(|| contact.clone()),
            liveness,
            links: Links::default(),
            peer_states: BTreeMap::new(),
            skews_ms: BTreeMap::new(),
            live_peers: OnceLock::new(),
            neighbours: OnceLock::new(),
            regular_neighbours: OnceLock::new(),
            contacts_version: OnceLock::new(),
            updates: MembershipUpdates::default(),
            alternate_address_attempts: BTreeMap::new(),
        }
    }

    pub(super) fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    pub(super) fn peer_count(&self) -> usize {
        self.peer_states.len()
    }

    pub(super) fn alternate_address_count(&self) -> usize {
        self.alternate_address_attempts.len()
    }

    /// Returns the last root that `peer` reported, and the time of that report.
    pub(super) fn root(&self, peer: NodeId) -> Option<(merkle::RangeDigest, Duration)> {
        self.peer_states.get(&peer)?.reported_root
    }

    /// Registers the members with the failure detector and the transport, and announces this node's contact
    /// record.
    pub(super) fn init(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let (local_id, contact) = (node.meta.node, self.local_contact.clone());
        let others: Vec<NodeId> = node.other_members().collect();
        for peer in &others {
            self.peer_states.entry(*peer).or_default();
        }
        // A removed node never announces its contact record. In a large cluster, a member announces the
        // record only if its addresses have changed.
        let addresses_unchanged =
            node.meta.membership.contact(local_id).is_some_and(|stored| stored.has_same_addresses(&contact));
        if node.is_member() && !(self.is_large_cluster() && addresses_unchanged) {
            match node.meta.membership.set_contact(local_id, contact) {
                Ok(change) if change.has_changes() => {
                    node.membership_version = node.version_of(&node.meta.membership);
                    node.persist();
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "this node's addresses could not be announced"),
            }
        }
        self.add_peers(&others, node, env);
        for peer in self.sample_peers(&self.regular_neighbours(node), node) {
            self.ensure_membership_sent(peer, node);
        }
        if self.uses_sampling(node) {
            node.timers
                .set(Timer::RetryDownMembers, env.now.mono + connections::FIRST_DOWN_MEMBER_RETRY_DELAY);
        }
    }

    fn add_peers(&mut self, peers: &[NodeId], node: &mut LocalNode, env: Env<'_>) {
        peers.iter().for_each(|peer| connections::use_membership_address(*peer, node));
        self.liveness.add_members(env.now, peers);
    }

    pub(super) fn remove_peer(
        &mut self,
        peer: NodeId,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        self.liveness.remove_member(env.now, peer);
        repair.remove_peer(peer);
        node.zones.remove(peer);
        self.peer_states.remove(&peer);
        self.trim_skews();
        // Forget when this node was last in sync with the peer.
        node.meta.last_identical_ms.remove(&peer);
        node.emit(Action::Disconnect { peer, permanent: true });
    }

    /// Discards everything that was derived from the previous membership.
    pub(super) fn clear_caches(&mut self) {
        self.live_peers.take();
        self.contacts_version.take();
        self.clear_neighbours();
    }

    pub(super) fn clear_neighbours(&mut self) {
        self.neighbours.take();
        self.regular_neighbours.take();
    }

    /// Returns the peers that are not down, in ascending order. The list is cached until the membership or a
    /// peer's liveness changes.
    pub(super) fn live_peers(&self, node: &LocalNode) -> Arc<[NodeId]> {
        let collect_live =
            || node.other_members().filter(|id| self.liveness.state(*id) != LivenessState::Down).collect();
        Arc::clone(self.live_peers.get_or_init(collect_live))
    }

    /// Returns whether this node has too many peers to message all of them after each change.
    pub(super) fn uses_sampling(&self, node: &LocalNode) -> bool {
        self.peer_states.len() > node.config.neighbours_max
    }

    /// Returns whether the cluster is so large that restarts and full memberships cost too much to gossip.
    pub(super) fn is_large_cluster(&self) -> bool {
        self.peer_states.len() > LARGE_CLUSTER_THRESHOLD
    }

    /// Returns all of `peers`, or a random sample of them if this node uses sampling.
    fn sample_peers(&mut self, peers: &[NodeId], node: &mut LocalNode) -> Vec<NodeId> {
        if self.uses_sampling(node) {
            let count = sample_size(node);
            peers.sample(&mut node.rng, count).copied().collect()
        } else {
            peers.to_vec()
        }
    }

    /// Returns up to `count` random live peers. With sampling, connected peers come first, because a new
    /// connection costs far more than a frame. Neighbours come next.
    pub(super) fn sample_live_peers(&self, count: usize, node: &mut LocalNode) -> Vec<NodeId> {
        let is_preferred = |peer: &NodeId| !self.uses_sampling(node) || self.liveness.is_connected(*peer);
        let connected: Vec<NodeId> = self.live_peers(node).iter().copied().filter(is_preferred).collect();
        let others: Vec<NodeId> =
            self.neighbours(node).iter().copied().filter(|peer| !is_preferred(peer)).collect();
        let mut sample: Vec<NodeId> = connected.sample(&mut node.rng, count).copied().collect();
        let missing = count - sample.len();
        sample.extend(others.sample(&mut node.rng, missing));
        sample
    }

    /// Returns whether to contact a peer immediately that is new to this node. With sampling, only a few random
    /// members do, because many start together.
    fn is_sampled_for_immediate_contact(&mut self, node: &mut LocalNode) -> bool {
        let peer_count = self.peer_states.len();
        !self.uses_sampling(node) || node.rng.random_range(0..peer_count) < sample_size(node)
    }

    /// Returns whether a member last reported being behind, or `None` if it has not reported yet.
    pub(super) fn reported_behind(&self, id: NodeId) -> Option<bool> {
        self.peer_states.get(&id).and_then(|peer| peer.reported_behind)
    }

    /// Clears the reports of being behind that are older than a verification. A member that is no neighbour may never
    /// report again.
    pub(super) fn clear_outdated_reports(&mut self, verified_at: impl Fn(NodeId) -> Option<Duration>) {
        for (peer, state) in
            self.peer_states.iter_mut().filter(|(_, state)| state.reported_behind == Some(true))
        {
            if verified_at(*peer) > state.reported_root.map(|(_, reported_at)| reported_at) {
                state.reported_behind = Some(false);
            }
        }
    }

    pub(super) fn record_root(
        &mut self,
        peer: NodeId,
        behind: bool,
        root: merkle::RangeDigest,
        node: &mut LocalNode,
        now: Duration,
    ) {
        let peer_state = self.peer_states.entry(peer).or_default();
        if peer_state.reported_root.map(|(root, _)| root) != Some(root)
            || peer_state.reported_behind != Some(behind)
        {
            node.status_dirty = true;
        }
        (peer_state.reported_root, peer_state.reported_behind) = (Some((root, now)), Some(behind));
    }

    /// Clears `needs_first_session` after a session has completed. Returns whether that session was the first
    /// since `peer` joined or came back up.
    pub(super) fn take_first_session_flag(&mut self, peer: NodeId) -> bool {
        std::mem::take(&mut self.peer_states.entry(peer).or_default().needs_first_session)
    }
}

/// Returns the number of peers that a node notifies when it uses sampling.
fn sample_size(node: &LocalNode) -> usize {
    (node.config.neighbours_max / 2).max(1)
}

/// Returns the contact record with which this node was added to the membership, if the node keeps it for this
/// incarnation. Only a restart needs a new record, which is a membership change on every member.
///
/// A node keeps the record if it has just created the cluster, or has just joined one that uses sampling, and its
/// addresses are unchanged. In a smaller cluster, a new record is cheap and makes all members connect at once.
fn initial_contact(node: &LocalNode, contact: &ContactRecord) -> Option<ContactRecord> {
    let meta = &node.meta;
    let uses_sampling = node.other_members().count() > node.config.neighbours_max;
    let stored = meta.membership.contact(meta.node).filter(|stored| stored.has_same_addresses(contact))?;
    // A member that joins again has lost its disk, which must count as a restart.
    let is_first_admission =
        meta.membership.addition(meta.node).is_some_and(|added| added.added_at == stored.stamp);
    let is_new_member = meta.stability.just_joined && is_first_admission;
    (meta.stability.just_founded || (is_new_member && uses_sampling)).then(|| stored.clone())
}
