//! Creates or joins a cluster on a node's first start, and defines the join protocol. To *found* a cluster
//! means to create it, so `can_found` means "may create a cluster". This module does no I/O. Its caller, the
//! *driver*, sends the requests and writes to disk.
//!
//! | has seeds | `found` setting | behavior |
//! |---|---|---|
//! | no | any | founds a cluster immediately |
//! | yes | off | retries the seeds until a member admits the node |
//! | yes | `on` | retries the seeds, but founds a cluster if no seed appears to be a member |
//! | yes | `together` | retries the seeds, but founds a cluster if every seed reports having no cluster |
//!
//! Both `on` and `together` set `can_found`. Only `together` sets `require_all_seeds`.
//!
//! A node that may found a cluster contacts all seeds in each round. Any other node needs only one member, so
//! it takes a long list of seeds in turns (`SeedRotation`).
//!
//! A node that has data is already a member and skips bootstrapping.
//!
//! `on` and `together` differ if the founder loses its disk and restarts while the other members are down.
//! The founder then cannot detect the existing cluster. With `on` it founds a second cluster. With `together`
//! it waits for the other nodes.
//!
//! Cluster IDs are random, so two founders would create two clusters that never merge (the safety rule
//! `Rule::RandomClusterId`). To avoid a second founder, join requests and responses state whether the sender
//! may found a cluster. Another node that may do so is a *rival*. A node does not found a cluster if it has
//! recently seen a rival with a smaller node ID.
//!
//! After a node has decided to found a cluster, it needs time to persist that decision. Meanwhile it rejects
//! join requests with `NotReady`. The requester takes any rejection as a sign that a cluster exists, so it
//! does not found a second one.

mod address;
mod admission;
mod messages;
mod rotation;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use model::{ClusterId, DigestKey, NodeId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::clock::Now;
use crate::membership::Membership;

pub use self::address::ADDRESS_PROBE;
pub use self::admission::{JoinDecision, admit, decide_join, should_dissolve};
pub use self::messages::{
    ClusterSummary, JoinDecodeError, JoinRejection, JoinRequest, JoinResponse, WireVersions,
};
pub use self::rotation::SeedRotation;

/// The initial delay between two rounds of contacting the seeds. It doubles after each round.
pub const ROUND_BACKOFF_MIN: Duration = Duration::from_millis(200);
/// The maximum delay between two rounds, before a jitter of up to 25% is applied.
pub const ROUND_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// If a round covers only part of the seeds and one of them has responded, this limits both the wait for the others
/// and the delay before the next round.
const ROTATION_BACKOFF_MAX: Duration = Duration::from_millis(400);
/// The minimum time that a node waits for unreachable seeds before founding a cluster.
pub const FOUNDING_GRACE: Duration = Duration::from_secs(3);
/// The minimum number of complete rounds before founding a cluster.
pub const FOUNDING_ROUNDS_MIN: u64 = 2;
/// How long a node keeps deferring to a rival after it last saw that rival.
pub const RIVAL_TTL: Duration = Duration::from_secs(6);
/// A round is abandoned if the driver has not reported all of its results within this time. An abandoned
/// round never founds a cluster.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of rivals to remember. The limit is needed because any node can send join requests.
const RIVALS_MAX: usize = 64;
/// The reason for a failed attempt is truncated to this many characters.
const REASON_CHARS_MAX: usize = 200;

/// The configuration and the generated identity of a bootstrapping node.
#[derive(Clone, Debug)]
pub struct BootstrapSettings {
    /// The request to send to each seed.
    pub request: JoinRequest,
    /// The seeds, as `host:port`. The driver resolves host names again for every attempt.
    pub seeds: Vec<String>,
    /// The cluster ID to use if this node founds a cluster. It must come from the system's random source.
    pub cluster: ClusterId,
    /// The key for the Merkle tree's hashes, used if this node founds a cluster. It must come from the
    /// system's random source.
    pub digest_key: DigestKey,
    /// Whether founding requires every seed to report that it has no cluster. Ignored unless
    /// `request.can_found` is set.
    pub require_all_seeds: bool,
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum BootstrapStep {
    /// Send the join request to a seed, and report the result with [`Bootstrap::handle_result`] even if the
    /// seed is unreachable. The driver must apply a timeout of a few seconds.
    Dial {
        /// The ID to pass back with the result.
        attempt: u64,
        /// The seed's address as configured.
        seed: String,
    },
    /// The node has founded a cluster. The driver must persist a single-member membership before doing
    /// anything else. This is the final step.
    Founded { cluster: ClusterId, digest_key: DigestKey },
    /// The node was admitted. The driver must persist this state. It must also advance the node's clock past
    /// the timestamp at which the node was added to the membership. This is the final step.
    Joined {
        cluster: ClusterId,
        digest_key: DigestKey,
        /// The cluster's membership, which includes this node.
        membership: Box<Membership>,
    },
}

/// The result of contacting a seed.
#[derive(Clone, Debug, PartialEq)]
pub enum SeedResult {
    Response(JoinResponse),
    /// A node is listening, but declined the connection. It is busy, its version is incompatible, or
    /// authentication failed. That node may be a member. The string is a human-readable reason.
    Declined(String),
    /// Name resolution or the connection failed or timed out, or the response was malformed. The string is a
    /// human-readable reason.
    Unreachable(String),
}

impl SeedResult {
    /// Decodes a seed's response. A malformed response counts as unreachable.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match JoinResponse::decode(bytes) {
            Ok(response) => Self::Response(response),
            Err(error) => Self::Unreachable(error.to_string()),
        }
    }
}

/// The outcome of the last attempt to contact a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SeedState {
    NotContacted,
    /// The seed declined the connection, so it never saw the join request.
    Declined(String),
    Unreachable(String),
    /// The seed's address leads to this node itself.
    LocalNode,
    NotJoinedYet,
    /// The seed is a member, and it rejected the join request.
    Rejected(JoinRejection),
    InvalidResponse,
}

/// A human-readable explanation of why the node has not joined yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapReport {
    /// The number of completed rounds.
    pub rounds: u64,
    /// Each seed's address and the outcome of the last attempt. After the first round, seeds that are still waiting
    /// for their turn are omitted.
    pub seeds: Vec<(String, String)>,
    /// The rival founder to which this node is deferring, if any.
    pub preferred_founder: Option<NodeId>,
}

/// The state machine that founds or joins a cluster.
#[derive(Debug)]
pub struct Bootstrap {
    settings: BootstrapSettings,
    rng: StdRng,
    started_at: Duration,
    seeds: Vec<(String, SeedState)>,
    rotation: SeedRotation,
    /// Whether a seed after the first has responded in the current round.
    has_response: bool,
    /// The attempts of this round that have no result yet, each mapped to an index into `seeds`.
    in_flight: BTreeMap<u64, usize>,
    last_attempt_id: u64,
    completed_rounds: u64,
    /// The time at which the next round starts or the current round times out.
    deadline: Duration,
    round_in_progress: bool,
    /// The nodes with smaller IDs that may also found a cluster, and when each was last seen.
    rivals: BTreeMap<NodeId, Duration>,
    done: bool,
}

impl Bootstrap {
    /// Creates the state machine. The caller should call [`Bootstrap::poll`] next. `rng_seed` determines the
    /// jitter of the delays.
    pub fn new(now: Now, settings: BootstrapSettings, rng_seed: u64) -> Self {
        let seeds = settings.seeds.iter().map(|seed| (seed.clone(), SeedState::NotContacted)).collect();
        Self {
            rotation: SeedRotation::new(settings.request.node),
            has_response: false,
            settings,
            rng: StdRng::seed_from_u64(rng_seed),
            started_at: now.mono,
            seeds,
            in_flight: BTreeMap::new(),
            last_attempt_id: 0,
            completed_rounds: 0,
            deadline: now.mono,
            round_in_progress: false,
            rivals: BTreeMap::new(),
            done: false,
        }
    }

    /// Returns when to call [`Bootstrap::poll`] next, or `None` once bootstrapping is complete.
    pub fn next_deadline(&self) -> Option<Duration> {
        (!self.done).then_some(self.deadline)
    }

    /// Returns whether the node has founded or joined a cluster.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the request to send to seeds.
    pub fn request(&self) -> &JoinRequest {
        &self.settings.request
    }

    /// Does the work that is due at the deadline: starts the next round, or abandons a round that has timed
    /// out. A node without seeds founds a cluster instead.
    pub fn poll(&mut self, now: Now) -> Vec<BootstrapStep> {
        if self.done || now.mono < self.deadline {
            return Vec::new();
        }
        if self.seeds.is_empty() {
            return vec![self.create_cluster()];
        }
        if self.round_in_progress {
            self.in_flight.clear();
            self.schedule_next_round(now);
            return Vec::new();
        }
        self.round_in_progress = true;
        self.deadline = now.mono.saturating_add(ROUND_TIMEOUT);
        let indexes = match self.is_rotating() {
            true => self.rotation.next_round(self.seeds.len()),
            false => (0..self.seeds.len()).collect(),
        };
        self.in_flight = (self.last_attempt_id + 1..).zip(indexes).collect();
        self.last_attempt_id += self.in_flight.len() as u64;
        let dial = |(attempt, index): (&u64, &usize)| {
            Some(BootstrapStep::Dial { attempt: *attempt, seed: self.seeds.get(*index)?.0.clone() })
        };
        self.in_flight.iter().filter_map(dial).collect()
    }

    /// Handles the result of an attempt. A response that admits this node is accepted even if its round has
    /// ended. All other late results are ignored.
    pub fn handle_result(&mut self, now: Now, attempt: u64, result: SeedResult) -> Vec<BootstrapStep> {
        if self.done || attempt == 0 || attempt > self.last_attempt_id {
            return Vec::new();
        }
        let state = match result {
            SeedResult::Response(JoinResponse::Joined { cluster, digest_key, membership }) => {
                if membership.contains(self.settings.request.node) {
                    self.done = true;
                    return vec![BootstrapStep::Joined { cluster, digest_key, membership }];
                }
                SeedState::InvalidResponse
            }
            SeedResult::Response(JoinResponse::NotJoinedYet { node, can_found }) => {
                self.record_rival(now, node, can_found);
                if node == self.settings.request.node {
                    SeedState::LocalNode
                } else {
                    SeedState::NotJoinedYet
                }
            }
            SeedResult::Response(JoinResponse::Rejected(rejection)) => SeedState::Rejected(rejection),
            SeedResult::Declined(reason) => {
                SeedState::Declined(reason.chars().take(REASON_CHARS_MAX).collect())
            }
            SeedResult::Unreachable(reason) => {
                SeedState::Unreachable(reason.chars().take(REASON_CHARS_MAX).collect())
            }
        };
        let Some(index) = self.in_flight.remove(&attempt) else { return Vec::new() };
        let is_response = !matches!(state, SeedState::Unreachable(_) | SeedState::LocalNode);
        // The first seed is in every round, so its response says nothing about the others.
        self.has_response |= is_response && index > 0;
        if is_response && self.is_rotating() {
            // A seed that is slow, perhaps because it is opening its store, must not delay the other seeds' turns.
            self.deadline = self.deadline.min(now.mono.saturating_add(ROTATION_BACKOFF_MAX));
        }
        if let Some((_, seed_state)) = self.seeds.get_mut(index) {
            *seed_state = state;
        }
        if self.in_flight.is_empty() { self.end_round(now) } else { Vec::new() }
    }

    /// Responds to another node's join request while this node is not a member yet.
    pub fn handle_join_request(&mut self, now: Now, request: &JoinRequest) -> JoinResponse {
        if self.done {
            // This node has just founded or joined a cluster, and the driver is still persisting that.
            return JoinResponse::Rejected(JoinRejection::NotReady);
        }
        self.record_rival(now, request.node, request.can_found);
        let own_request = &self.settings.request;
        JoinResponse::NotJoinedYet { node: own_request.node, can_found: own_request.can_found }
    }

    /// Explains why the node is not ready, for use in 503 responses.
    pub fn report(&self, now: Now) -> BootstrapReport {
        let is_reported = |(_, state): &&(String, SeedState)| {
            self.completed_rounds == 0 || *state != SeedState::NotContacted
        };
        BootstrapReport {
            rounds: self.completed_rounds,
            seeds: self
                .seeds
                .iter()
                .filter(is_reported)
                .map(|(seed, state)| (seed.clone(), state.to_string()))
                .collect(),
            preferred_founder: self.settings.request.can_found.then(|| self.preferred_founder(now)).flatten(),
        }
    }

    fn end_round(&mut self, now: Now) -> Vec<BootstrapStep> {
        self.completed_rounds += 1;
        // The grace period exists for unreachable seeds, so it is skipped if every seed reports that it has
        // no cluster.
        let no_seed_has_cluster = self
            .seeds
            .iter()
            .all(|(_, state)| matches!(state, SeedState::NotJoinedYet | SeedState::LocalNode));
        let grace_elapsed = now.mono.saturating_sub(self.started_at) >= FOUNDING_GRACE;
        // If all nodes share one DNS name, a node may have reached only itself, which says nothing about the
        // other nodes. So `require_all_seeds` also needs a response from another node.
        let other_node_responded = self.seeds.iter().any(|(_, state)| *state == SeedState::NotJoinedYet);
        let all_seeds_confirm_no_cluster = no_seed_has_cluster && other_node_responded;
        let seeds_allow_founding = if self.settings.require_all_seeds {
            all_seeds_confirm_no_cluster
        } else {
            no_seed_has_cluster || grace_elapsed
        };
        let has_searched_enough = self.completed_rounds >= FOUNDING_ROUNDS_MIN && seeds_allow_founding;
        // Do not found a second cluster if any seed may be a member. Only members send rejections. A seed
        // that declined the connection or sent an invalid response may also be a member.
        let seed_may_be_member = self.seeds.iter().any(|(_, state)| {
            matches!(
                state,
                SeedState::Rejected(_)
                    | SeedState::Declined(_)
                    | SeedState::InvalidResponse
                    | SeedState::NotContacted
            )
        });
        if self.settings.request.can_found
            && has_searched_enough
            && !seed_may_be_member
            && self.preferred_founder(now).is_none()
        {
            return vec![self.create_cluster()];
        }
        self.schedule_next_round(now);
        Vec::new()
    }

    /// Returns whether rounds cover only part of the seeds.
    fn is_rotating(&self) -> bool {
        !self.settings.request.can_found && self.rotation.omits_seeds(self.seeds.len())
    }

    fn create_cluster(&mut self) -> BootstrapStep {
        self.done = true;
        BootstrapStep::Founded {
            cluster: self.settings.cluster,
            digest_key: self.settings.digest_key.clone(),
        }
    }

    fn schedule_next_round(&mut self, now: Now) {
        self.round_in_progress = false;
        let has_response = std::mem::take(&mut self.has_response);
        self.rotation.finish_round(has_response);
        let doublings = u32::try_from(self.completed_rounds.saturating_sub(1).min(16)).unwrap_or(16);
        // If another node is also bootstrapping, a cluster will probably be founded soon, so this node
        // retries quickly. It waits a little longer if it has many seeds, because as many nodes may be retrying.
        let is_peer_bootstrapping = self.seeds.iter().any(|(_, state)| *state == SeedState::NotJoinedYet);
        let delay_max = match (is_peer_bootstrapping, self.is_rotating() && has_response) {
            (_, true) => ROTATION_BACKOFF_MAX,
            (true, false) => ROUND_BACKOFF_MIN,
            (false, false) => ROUND_BACKOFF_MAX,
        };
        let delay = ROUND_BACKOFF_MIN.saturating_mul(1 << doublings).min(delay_max);
        let jitter_percent = self.rng.random_range(75..=125_u32);
        self.deadline = now.mono.saturating_add(delay * jitter_percent / 100);
    }

    fn record_rival(&mut self, now: Now, node: NodeId, can_found: bool) {
        self.rivals.retain(|_, last_seen| now.mono.saturating_sub(*last_seen) <= RIVAL_TTL);
        let has_capacity = self.rivals.len() < RIVALS_MAX || self.rivals.contains_key(&node);
        // This node defers only to rivals with smaller IDs.
        if can_found && has_capacity && node < self.settings.request.node {
            self.rivals.insert(node, now.mono);
        }
    }

    /// Returns the recently seen rival with the smallest ID, if any.
    fn preferred_founder(&self, now: Now) -> Option<NodeId> {
        let is_recent =
            |(_, last_seen): &(&NodeId, &Duration)| now.mono.saturating_sub(**last_seen) <= RIVAL_TTL;
        self.rivals.iter().find(is_recent).map(|(node, _)| *node)
    }
}

impl fmt::Display for SeedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotContacted => f.write_str("not contacted yet"),
            Self::Declined(reason) => {
                // The runbook quotes this text. It means that the seed is up, but declined the connection.
                write!(f, "the seed is there, but does not talk to this node: {reason}")
            }
            Self::Unreachable(reason) => write!(f, "the seed is unreachable: {reason}"),
            Self::LocalNode => f.write_str("the seed is this node itself"),
            Self::NotJoinedYet => f.write_str("the seed has not joined a cluster yet"),
            Self::Rejected(rejection) => write!(f, "the seed refused: {rejection}"),
            Self::InvalidResponse => f.write_str("the seed returned a membership without this node"),
        }
    }
}

impl fmt::Display for BootstrapReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not joined yet, asked {} times", self.rounds)?;
        for (seed, state) in &self.seeds {
            write!(f, "; {seed}: {state}")?;
        }
        match self.preferred_founder {
            // The runbook quotes this text. It means that this node waits for `node` to create the cluster.
            Some(node) => write!(f, "; node {node} may found too and goes first"),
            None => Ok(()),
        }
    }
}
