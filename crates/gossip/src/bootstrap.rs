//! How a node without a cluster gets one: it founds, or it is let in by a member.
//!
//! | seeds | `found` | data | what happens |
//! |---|---|---|---|
//! | none | - | none | founds alone, at once |
//! | some | no | none | asks the seeds, for ever, until a member answers |
//! | some | yes | none | the same, but founds once no seed turns out to be a member, or may be one |
//! | some | together | none | the same, but founds once all seeds have said that they have no cluster either |
//! | - | - | some | is a member already: no business of this module |
//!
//! A founder that has lost its disk, and starts before the members that are left, cannot tell that there was a cluster: by
//! "yes" it founds a second one, by "together" it waits for them.
//!
//! A cluster has one founding. Its id is random, so two foundings are two clusters, which never merge
//! (H16). Only a node that was told to may found where there are seeds, and of several such nodes that see
//! each other only the one of the smallest id: each tells the others in its requests and answers that it
//! may found, and one that has seen a smaller id lately waits. A node that has decided to found but has
//! not put it on disk yet answers like a member that is busy, so that nobody founds in that gap.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use model::{ClusterId, DigestKey, Hlc, NodeId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::Store;
use thiserror::Error;

use crate::clock::Now;
use crate::liveness::LivenessState;
use crate::membership::{
    Addition, Contact, IDS_HARD_MAX, IDS_MAX, Membership, MembershipChange, MembershipError, check_address,
    check_http, check_name,
};

/// The pause between rounds of asking starts here and doubles.
pub const ROUND_BACKOFF_MIN: Duration = Duration::from_millis(200);
/// The longest pause between rounds of asking, before up to a quarter is added or taken at random.
pub const ROUND_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How long a node that may found looks for members at least.
pub const FOUNDING_GRACE: Duration = Duration::from_secs(3);
/// How many full rounds it asks at least.
pub const FOUNDING_ROUNDS_MIN: u64 = 2;
/// How long a node of a smaller id that may found as well is given precedence after it was last seen.
pub const RIVAL_TTL: Duration = Duration::from_secs(6);
/// A round ends after this even if the driver never reports some attempts; such a round founds nothing.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// What a node is told by its settings and made at its first start.
#[derive(Clone, Debug)]
pub struct BootstrapSettings {
    /// What it sends to seeds: its id, name and addresses, and whether it may found.
    pub request: JoinRequest,
    /// Addresses or DNS names with port, resolved again by the driver at each attempt.
    pub seeds: Vec<String>,
    /// The id of the cluster, should this node found it: random, from the system's source.
    pub cluster: ClusterId,
    /// The digest key of that cluster: random, from the system's source.
    pub digest_key: DigestKey,
    /// Whether it founds only with all its seeds there, none of which has a cluster. Counts where it may found at all.
    pub require_all_seeds: bool,
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq)]
pub enum BootstrapStep {
    /// Resolve and ask this seed, and report with [`Bootstrap::handle_result`], also when nothing answers. A time
    /// limit of a few seconds is the driver's.
    Dial {
        /// To be named in the result.
        attempt: u64,
        /// The seed as it was given.
        seed: String,
    },
    /// The node founds: a membership of itself alone, on disk before anything else. The last step.
    Founded {
        /// The new cluster.
        cluster: ClusterId,
        /// Its digest key.
        digest_key: DigestKey,
    },
    /// The node was let in: put this on disk and start above its add's time. The last step.
    Joined {
        /// The cluster.
        cluster: ClusterId,
        /// Its digest key.
        digest_key: DigestKey,
        /// Its membership, with this node in it.
        membership: Box<Membership>,
    },
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq)]
pub enum SeedResult {
    /// The seed answered.
    Response(JoinResponse),
    /// A node is there, and does not talk to this one: it is busy, of another version, or one of the two does not trust the
    /// other. It may well be a member. Why, for people.
    Declined(String),
    /// It did not: not resolved, not connected, not in time, or not in our language. Why, for people.
    Unreachable(String),
}

impl SeedResult {
    /// Of the bytes that a seed has answered.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match JoinResponse::decode(bytes) {
            Ok(response) => Self::Response(response),
            Err(error) => Self::Unreachable(error.to_string()),
        }
    }
}

/// What is known of a seed since it was last asked.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SeedState {
    NotContacted,
    Declined(String),
    Unreachable(String),
    LocalNode,
    NotJoinedYet,
    Rejected(JoinRejection),
    InvalidResponse,
}

/// Why a node is not ready yet, in words for people: one line a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapReport {
    /// Full rounds of asking so far.
    pub rounds: u64,
    /// Each seed and what it said last.
    pub seeds: Vec<(String, String)>,
    /// A node that may found too and has precedence.
    pub preferred_founder: Option<NodeId>,
}

/// A node looking for its cluster.
#[derive(Debug)]
pub struct Bootstrap {
    settings: BootstrapSettings,
    rng: StdRng,
    started_at: Duration,
    seeds: Vec<(String, SeedState)>,
    /// Attempts of this round that have not been reported, and the seed's place.
    in_flight: BTreeMap<u64, usize>,
    attempts: u64,
    rounds: u64,
    /// When the next round starts, or this one is given up.
    deadline: Duration,
    round_in_progress: bool,
    /// Nodes that may found too, and when they were last seen.
    rivals: BTreeMap<NodeId, Duration>,
    done: bool,
}

impl Bootstrap {
    /// Starts looking; call [`Bootstrap::poll`] next.
    pub fn new(now: Now, settings: BootstrapSettings, seed: u64) -> Self {
        let seeds = settings.seeds.iter().map(|seed| (seed.clone(), SeedState::NotContacted)).collect();
        Self {
            settings,
            rng: StdRng::seed_from_u64(seed),
            started_at: now.mono,
            seeds,
            in_flight: BTreeMap::new(),
            attempts: 0,
            rounds: 0,
            deadline: now.mono,
            round_in_progress: false,
            rivals: BTreeMap::new(),
            done: false,
        }
    }

    /// When to call [`Bootstrap::poll`] next; never once it has founded or joined.
    pub fn next_deadline(&self) -> Option<Duration> {
        (!self.done).then_some(self.deadline)
    }

    /// Whether it has founded or joined.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// What this node sends to seeds.
    pub fn request(&self) -> &JoinRequest {
        &self.settings.request
    }

    /// Does what is due.
    pub fn poll(&mut self, now: Now) -> Vec<BootstrapStep> {
        if self.done || now.mono < self.deadline {
            return Vec::new();
        }
        if self.seeds.is_empty() {
            return vec![self.found_cluster()];
        }
        if self.round_in_progress {
            self.in_flight.clear();
            self.schedule_next_round(now);
            return Vec::new();
        }
        self.round_in_progress = true;
        self.deadline = now.mono.saturating_add(ROUND_TIMEOUT);
        let first_attempt = self.attempts + 1;
        self.attempts += self.seeds.len() as u64;
        let dials: Vec<_> = (first_attempt..).zip(self.seeds.iter().enumerate()).collect();
        self.in_flight = dials.iter().map(|(attempt, (index, _))| (*attempt, *index)).collect();
        let dial = |(attempt, (_, (seed, _))): (u64, (usize, &(String, _)))| BootstrapStep::Dial {
            attempt,
            seed: seed.clone(),
        };
        dials.into_iter().map(dial).collect()
    }

    /// An attempt ended. Being let in counts however late it comes, everything else only in its round.
    pub fn handle_result(&mut self, now: Now, attempt: u64, result: SeedResult) -> Vec<BootstrapStep> {
        if self.done || attempt == 0 || attempt > self.attempts {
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
            SeedResult::Declined(reason) => SeedState::Declined(reason.chars().take(200).collect()),
            SeedResult::Unreachable(reason) => SeedState::Unreachable(reason.chars().take(200).collect()),
        };
        let Some(index) = self.in_flight.remove(&attempt) else { return Vec::new() };
        if let Some((_, seed)) = self.seeds.get_mut(index) {
            *seed = state;
        }
        if self.in_flight.is_empty() { self.end_round(now) } else { Vec::new() }
    }

    /// What this node answers when another asks it to be let in.
    pub fn handle_join_request(&mut self, now: Now, request: &JoinRequest) -> JoinResponse {
        if self.done {
            return JoinResponse::Rejected(JoinRejection::NotReady);
        }
        self.record_rival(now, request.node, request.can_found);
        let local = &self.settings.request;
        JoinResponse::NotJoinedYet { node: local.node, can_found: local.can_found }
    }

    /// Why the node is not ready, for its 503 answers.
    pub fn report(&self, now: Now) -> BootstrapReport {
        BootstrapReport {
            rounds: self.rounds,
            seeds: self.seeds.iter().map(|(seed, state)| (seed.clone(), state.to_string())).collect(),
            preferred_founder: self.settings.request.can_found.then(|| self.preferred_founder(now)).flatten(),
        }
    }

    fn end_round(&mut self, now: Now) -> Vec<BootstrapStep> {
        self.rounds += 1;
        // The grace is for seeds that do not answer; where all say that they have no cluster, there is none.
        let none_has_cluster = self
            .seeds
            .iter()
            .all(|(_, state)| matches!(state, SeedState::NotJoinedYet | SeedState::LocalNode));
        let grace_elapsed = now.mono.saturating_sub(self.started_at) >= FOUNDING_GRACE;
        // Where one name stands for all nodes, each may reach itself alone by it.
        let has_other_seed = self.seeds.iter().any(|(_, state)| *state == SeedState::NotJoinedYet);
        let all_seeds_ready = none_has_cluster && has_other_seed;
        let seeds_allow_founding =
            if self.settings.require_all_seeds { all_seeds_ready } else { none_has_cluster || grace_elapsed };
        let searched_enough = self.rounds >= FOUNDING_ROUNDS_MIN && seeds_allow_founding;
        // A refusal is a member's, and so may be an answer that makes no sense.
        let member_seen = self.seeds.iter().any(|(_, state)| {
            matches!(
                state,
                SeedState::Rejected(_)
                    | SeedState::Declined(_)
                    | SeedState::InvalidResponse
                    | SeedState::NotContacted
            )
        });
        if self.settings.request.can_found
            && searched_enough
            && !member_seen
            && self.preferred_founder(now).is_none()
        {
            return vec![self.found_cluster()];
        }
        self.schedule_next_round(now);
        Vec::new()
    }

    fn found_cluster(&mut self) -> BootstrapStep {
        self.done = true;
        BootstrapStep::Founded {
            cluster: self.settings.cluster,
            digest_key: self.settings.digest_key.clone(),
        }
    }

    fn schedule_next_round(&mut self, now: Now) {
        self.round_in_progress = false;
        let doublings = u32::try_from(self.rounds.saturating_sub(1).min(16)).unwrap_or(16);
        // Somebody else looks too: one of us is about to found.
        let founding_is_near = self.seeds.iter().any(|(_, state)| *state == SeedState::NotJoinedYet);
        let delay_max = if founding_is_near { ROUND_BACKOFF_MIN } else { ROUND_BACKOFF_MAX };
        let delay = ROUND_BACKOFF_MIN.saturating_mul(1 << doublings).min(delay_max);
        let percent = self.rng.random_range(75..=125_u32);
        self.deadline = now.mono.saturating_add(delay * percent / 100);
    }

    fn record_rival(&mut self, now: Now, node: NodeId, can_found: bool) {
        self.rivals.retain(|_, last_seen| now.mono.saturating_sub(*last_seen) <= RIVAL_TTL);
        // Only smaller ids matter; anyone can send requests, so what is remembered of them is bounded.
        let has_capacity = self.rivals.len() < 64 || self.rivals.contains_key(&node);
        if can_found && has_capacity && node < self.settings.request.node {
            self.rivals.insert(node, now.mono);
        }
    }

    /// The node that has precedence, if one was seen lately.
    fn preferred_founder(&self, now: Now) -> Option<NodeId> {
        let is_recent =
            |(_, last_seen): &(&NodeId, &Duration)| now.mono.saturating_sub(**last_seen) <= RIVAL_TTL;
        self.rivals.iter().find(is_recent).map(|(node, _)| *node)
    }
}

impl fmt::Display for SeedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotContacted => f.write_str("not asked yet"),
            Self::Declined(reason) => {
                write!(f, "the seed is there, but does not talk to this node: {reason}")
            }
            Self::Unreachable(reason) => write!(f, "the seed is unreachable: {reason}"),
            Self::LocalNode => f.write_str("the seed is this node itself"),
            Self::NotJoinedYet => f.write_str("the seed has not joined a cluster yet"),
            Self::Rejected(rejection) => write!(f, "the seed refused: {rejection}"),
            Self::InvalidResponse => f.write_str("the seed answered with a roster that this node is not in"),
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
            Some(node) => write!(f, "; node {node} may found too and goes first"),
            None => Ok(()),
        }
    }
}

// What a joiner and a seed say to each other: one request, one answer.

/// The version of requests and answers: their first byte.
const VERSION: u8 = 2;

/// The longest request, bytes.
const REQUEST_BYTES_MAX: usize = 2_048;

/// The longest answer, bytes: a full membership.
const RESPONSE_BYTES_MAX: usize = 1_024 * IDS_HARD_MAX;

/// The wire versions that a node speaks, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireVersions {
    /// The oldest.
    pub oldest: u8,
    /// The newest.
    pub newest: u8,
}

impl WireVersions {
    /// Whether two nodes have a version in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.oldest.max(other.oldest) <= self.newest.min(other.newest)
    }
}

/// A node asks to be let in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Its id.
    pub node: NodeId,
    /// The name it wants.
    pub name: String,
    /// Where frames and heartbeats reach it, `host:port`.
    pub gossip: String,
    /// Where clients reach it, `host:port`.
    pub http: String,
    /// What it speaks.
    pub wire_versions: WireVersions,
    /// Whether it may found a cluster itself.
    pub can_found: bool,
    /// The cluster it is a member of; none for a node that looks for one. A member asks its seeds so as to
    /// find the others after addresses have changed.
    pub cluster: Option<ClusterId>,
}

/// What a seed answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinResponse {
    /// The asker is a member, and its add is on the introducer's disk.
    Joined {
        /// The cluster.
        cluster: ClusterId,
        /// The key of its digests.
        digest_key: DigestKey,
        /// Its membership, with the asker in it.
        membership: Box<Membership>,
    },
    /// The seed is a member and does not let the asker in, now or ever.
    Rejected(JoinRejection),
    /// The seed is no member either.
    NotJoinedYet {
        /// Its id.
        node: NodeId,
        /// Whether it may found a cluster.
        can_found: bool,
    },
}

/// Why a member does not let a node in. The membership is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRejection {
    /// The asker is a member of another cluster than the one asked.
    #[error("the member is of cluster {}, and clusters never merge", .0.cluster)]
    OtherCluster(ClusterSummary),
    /// The member is busy starting, or replacing another under that name. Ask again.
    #[error("the member is not ready to let anyone in yet")]
    NotReady,
    /// A member of that name answers, or has only just ended, and the asker is a second copy of it.
    #[error("the name is in use by node {owner}, which answers, or has ended a moment ago")]
    NameInUse {
        /// That member.
        owner: NodeId,
    },
    /// The member of that name is down, but too few members promise to remove it.
    #[error(
        "node {owner} of that name is down, but only {promised} of the {needed} members needed promise to remove it: start more \
         members, or remove it there with `mangrove evict --force`"
    )]
    NoMajority {
        /// That member.
        owner: NodeId,
        /// Promises so far.
        promised: u32,
        /// Promises needed.
        needed: u32,
    },
    /// The asker's id was a member's once. It needs an empty data directory to come back.
    #[error("this node was removed from the cluster; only with an empty data directory can it join again")]
    PermanentlyRemoved,
    /// No wire version in common.
    #[error("the member speaks wire versions {} to {}, upgrade the older of the two", .0.oldest, .0.newest)]
    IncompatibleWire(WireVersions),
    /// The membership is full.
    #[error("the cluster has had as many members as it can")]
    MembershipFull,
    /// The request breaks a rule.
    #[error("{0}")]
    BadRequest(String),
}

impl JoinRejection {
    /// Whether asking again may succeed without anyone changing the asker's settings. A joiner asks again
    /// in any case, since an operator may act on the other side.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NotReady | Self::NameInUse { .. } | Self::NoMajority { .. })
    }
}

/// Why bytes are no request or answer. Nothing changes.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum JoinDecodeError {
    /// Of another version.
    #[error("join version {0}, this node speaks {VERSION}")]
    UnsupportedVersion(u8),
    /// Too long, cut, or not of the form.
    #[error("not a join message: {0}")]
    Malformed(String),
}

impl From<JoinDecodeError> for JoinRejection {
    fn from(error: JoinDecodeError) -> Self {
        Self::BadRequest(error.to_string())
    }
}

impl JoinRequest {
    /// That the asker is reached where it says, as of then.
    pub fn contact(&self, timestamp: Hlc) -> Contact {
        Contact { stamp: timestamp, gossip: self.gossip.clone(), http: self.http.clone() }
    }

    /// The bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// The request that these bytes are; not checked further, see [`decide_join`].
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, JoinDecodeError> {
        decode::<Self, REQUEST_BYTES_MAX>(bytes)
    }
}

impl JoinResponse {
    /// What `answer` says to the request that these bytes are. Bytes that are none are refused.
    pub fn for_request(request: &[u8], handler: impl FnOnce(&JoinRequest) -> Self) -> Self {
        match JoinRequest::decode(request) {
            Ok(request) => handler(&request),
            Err(error) => Self::Rejected(error.into()),
        }
    }

    /// The bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// The answer that these bytes are.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, JoinDecodeError> {
        decode::<Self, RESPONSE_BYTES_MAX>(bytes)
    }
}

fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    let encoded = bincode::serde::encode_into_std_write(message, &mut bytes, bincode::config::standard());
    debug_assert!(encoded.is_ok(), "integers, strings and maps always encode");
    bytes
}

fn decode<T: DeserializeOwned, const BYTES_MAX: usize>(bytes: &[u8]) -> Result<T, JoinDecodeError> {
    let (version, body) = bytes.split_first().ok_or_else(|| JoinDecodeError::Malformed("empty".into()))?;
    if *version != VERSION {
        return Err(JoinDecodeError::UnsupportedVersion(*version));
    }
    if body.len() > BYTES_MAX {
        return Err(JoinDecodeError::Malformed(format!("{} bytes, at most {BYTES_MAX}", body.len())));
    }
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    let (message, consumed) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| JoinDecodeError::Malformed(error.to_string()))?;
    if consumed != body.len() {
        return Err(JoinDecodeError::Malformed("bytes too many".into()));
    }
    Ok(message)
}

#[cfg(test)]
mod tests;

// A member's side of a join, and of meeting another cluster: decisions only.

/// What a member does about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinDecision {
    /// [`admit`] it, put the membership on disk, then answer with it.
    Add,
    /// It was let in already and has not heard of it, or moved: refresh its contact, answer with the membership.
    AlreadyMember,
    /// A member of that name is down: evict it by promises first (H23, H34), then decide again.
    EvictFirst {
        /// The member to evict.
        owner: NodeId,
    },
    /// Answer with the reason.
    Reject(JoinRejection),
}

/// What member `me` does about a request, by its membership and by who answers. Changes nothing.
pub fn decide_join(
    membership: &Membership,
    local_id: NodeId,
    liveness: impl Fn(NodeId) -> LivenessState,
    wire_versions: WireVersions,
    request: &JoinRequest,
) -> JoinDecision {
    let reject = JoinDecision::Reject;
    if let Err(error) = check_request(request) {
        return reject(JoinRejection::BadRequest(error.to_string()));
    }
    if !wire_versions.overlaps(request.wire_versions) {
        return reject(JoinRejection::IncompatibleWire(wire_versions));
    }
    if membership.removal(request.node).is_some() {
        return reject(JoinRejection::PermanentlyRemoved);
    }
    if membership.contains(request.node) {
        return JoinDecision::AlreadyMember;
    }
    // After a partition several members may have the name; all of them must be down.
    let owners = membership.all_by_name(&request.name);
    let is_reachable = |id: &&NodeId| **id == local_id || liveness(**id) != LivenessState::Down;
    if let Some(owner) = owners.iter().find(is_reachable) {
        return reject(JoinRejection::NameInUse { owner: *owner });
    }
    // A replaced id stays in the membership as removed, so a full one has no room for its successor either.
    if membership.id_count() >= IDS_MAX {
        return reject(JoinRejection::MembershipFull);
    }
    match owners.first() {
        Some(owner) => JoinDecision::EvictFirst { owner: *owner },
        None => JoinDecision::Add,
    }
}

/// Adds the asker under the introducer's clock `at` (H11), with its contact; for a member, refreshes the
/// contact alone. To be put on disk before it is answered.
///
/// # Errors
/// Those of [`Membership::add`] and [`Membership::set_contact`]. After a bad contact the add may have been made;
/// a request that [`decide_join`] accepted has none.
pub fn admit(
    membership: &mut Membership,
    local_id: NodeId,
    timestamp: Hlc,
    request: &JoinRequest,
) -> Result<MembershipChange, MembershipError> {
    let mut change = MembershipChange::default();
    if !membership.contains(request.node) {
        change = membership.add(
            request.node,
            Addition { at: timestamp, introducer: local_id, name: request.name.clone() },
        )?;
    }
    change.contacts |= membership.set_contact(request.node, request.contact(timestamp))?.contacts;
    Ok(change)
}

fn check_request(request: &JoinRequest) -> Result<(), MembershipError> {
    check_name(&request.name)?;
    check_address(&request.gossip)?;
    check_http(&request.http)
}

/// What matters of a cluster when two meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// Which one.
    pub cluster: ClusterId,
    /// How many members it has.
    pub members: usize,
    /// How many entries this side has, tombstones included: a delete is data too.
    pub entries: u64,
}

impl ClusterSummary {
    /// Those of a cluster of so many members, by what this one holds.
    pub fn from_store(cluster: ClusterId, members: usize, store: &Store) -> Self {
        let counts = store.counts();
        Self { cluster, members, entries: counts.keys + counts.tombstones }
    }
}

/// Whether this node gives up its cluster to join the other: only one that is alone in it and has no
/// entries does, and of two such the one of the greater id (H16). All other clusters never merge.
pub fn should_dissolve(local: ClusterSummary, remote: ClusterSummary) -> bool {
    let is_disposable = |summary: ClusterSummary| summary.members == 1 && summary.entries == 0;
    local.cluster != remote.cluster
        && is_disposable(local)
        && (!is_disposable(remote) || local.cluster > remote.cluster)
}
