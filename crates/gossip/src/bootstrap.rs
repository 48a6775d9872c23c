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
    Add, Contact, IDS_HARD_MAX, IDS_MAX, Membership, MembershipChange, MembershipError, check_address,
    check_http, check_name,
};

/// The pause between rounds of asking starts here and doubles.
pub const ROUND_PAUSE_MIN: Duration = Duration::from_millis(200);
/// The longest pause between rounds of asking, before up to a quarter is added or taken at random.
pub const ROUND_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long a node that may found looks for members at least.
pub const FOUND_GRACE: Duration = Duration::from_secs(3);
/// How many full rounds it asks at least.
pub const FOUND_ROUNDS_MIN: u64 = 2;
/// How long a node of a smaller id that may found as well is given precedence after it was last seen.
pub const RIVAL_MEMORY: Duration = Duration::from_secs(6);
/// A round ends after this even if the driver never reports some attempts; such a round founds nothing.
pub const ROUND_MAX: Duration = Duration::from_secs(30);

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
    pub together: bool,
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq)]
pub enum BootstrapStep {
    /// Resolve and ask this seed, and report with [`Bootstrap::result`], also when nothing answers. A time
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
    Answered(JoinAnswer),
    /// A node is there, and does not talk to this one: it is busy, of another version, or one of the two does not trust the
    /// other. It may well be a member. Why, for people.
    Unwilling(String),
    /// It did not: not resolved, not connected, not in time, or not in our language. Why, for people.
    Unreachable(String),
}

impl SeedResult {
    /// Of the bytes that a seed has answered.
    pub fn of(answer: &[u8]) -> Self {
        match JoinAnswer::decode(answer) {
            Ok(answer) => Self::Answered(answer),
            Err(error) => Self::Unreachable(error.to_string()),
        }
    }
}

/// What is known of a seed since it was last asked.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seed {
    Unasked,
    Unwilling(String),
    Unreachable(String),
    Itself,
    NotJoinedYet,
    Refused(JoinRefusal),
    BadAnswer,
}

/// Why a node is not ready yet, in words for people: one line a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapReport {
    /// Full rounds of asking so far.
    pub rounds: u64,
    /// Each seed and what it said last.
    pub seeds: Vec<(String, String)>,
    /// A node that may found too and has precedence.
    pub waits_for: Option<NodeId>,
}

/// A node looking for its cluster.
#[derive(Debug)]
pub struct Bootstrap {
    settings: BootstrapSettings,
    rng: StdRng,
    started: Duration,
    seeds: Vec<(String, Seed)>,
    /// Attempts of this round that have not been reported, and the seed's place.
    open: BTreeMap<u64, usize>,
    attempts: u64,
    rounds: u64,
    /// When the next round starts, or this one is given up.
    due: Duration,
    asking: bool,
    /// Nodes that may found too, and when they were last seen.
    rivals: BTreeMap<NodeId, Duration>,
    done: bool,
}

impl Bootstrap {
    /// Starts looking; call [`Bootstrap::wake`] next.
    pub fn new(now: Now, settings: BootstrapSettings, seed: u64) -> Self {
        let seeds = settings.seeds.iter().map(|seed| (seed.clone(), Seed::Unasked)).collect();
        Self {
            settings,
            rng: StdRng::seed_from_u64(seed),
            started: now.mono,
            seeds,
            open: BTreeMap::new(),
            attempts: 0,
            rounds: 0,
            due: now.mono,
            asking: false,
            rivals: BTreeMap::new(),
            done: false,
        }
    }

    /// When to call [`Bootstrap::wake`] next; never once it has founded or joined.
    pub fn next_wake(&self) -> Option<Duration> {
        (!self.done).then_some(self.due)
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
    pub fn wake(&mut self, now: Now) -> Vec<BootstrapStep> {
        if self.done || now.mono < self.due {
            return Vec::new();
        }
        if self.seeds.is_empty() {
            return vec![self.found()];
        }
        if self.asking {
            self.open.clear();
            self.pause(now);
            return Vec::new();
        }
        self.asking = true;
        self.due = now.mono.saturating_add(ROUND_MAX);
        let first = self.attempts + 1;
        self.attempts += self.seeds.len() as u64;
        let dials: Vec<_> = (first..).zip(self.seeds.iter().enumerate()).collect();
        self.open = dials.iter().map(|(attempt, (place, _))| (*attempt, *place)).collect();
        let dial = |(attempt, (_, (seed, _))): (u64, (usize, &(String, _)))| BootstrapStep::Dial {
            attempt,
            seed: seed.clone(),
        };
        dials.into_iter().map(dial).collect()
    }

    /// An attempt ended. Being let in counts however late it comes, everything else only in its round.
    pub fn result(&mut self, now: Now, attempt: u64, result: SeedResult) -> Vec<BootstrapStep> {
        if self.done || attempt == 0 || attempt > self.attempts {
            return Vec::new();
        }
        let seen = match result {
            SeedResult::Answered(JoinAnswer::Joined { cluster, digest_key, membership }) => {
                if membership.contains(self.settings.request.node) {
                    self.done = true;
                    return vec![BootstrapStep::Joined { cluster, digest_key, membership }];
                }
                Seed::BadAnswer
            }
            SeedResult::Answered(JoinAnswer::NotJoinedYet { node, may_found }) => {
                self.saw(now, node, may_found);
                if node == self.settings.request.node { Seed::Itself } else { Seed::NotJoinedYet }
            }
            SeedResult::Answered(JoinAnswer::Refused(refusal)) => Seed::Refused(refusal),
            SeedResult::Unwilling(why) => Seed::Unwilling(why.chars().take(200).collect()),
            SeedResult::Unreachable(why) => Seed::Unreachable(why.chars().take(200).collect()),
        };
        let Some(place) = self.open.remove(&attempt) else { return Vec::new() };
        if let Some((_, seed)) = self.seeds.get_mut(place) {
            *seed = seen;
        }
        if self.open.is_empty() { self.end_round(now) } else { Vec::new() }
    }

    /// What this node answers when another asks it to be let in.
    pub fn asked(&mut self, now: Now, request: &JoinRequest) -> JoinAnswer {
        if self.done {
            return JoinAnswer::Refused(JoinRefusal::NotReady);
        }
        self.saw(now, request.node, request.may_found);
        let own = &self.settings.request;
        JoinAnswer::NotJoinedYet { node: own.node, may_found: own.may_found }
    }

    /// Why the node is not ready, for its 503 answers.
    pub fn report(&self, now: Now) -> BootstrapReport {
        BootstrapReport {
            rounds: self.rounds,
            seeds: self.seeds.iter().map(|(seed, seen)| (seed.clone(), seen.to_string())).collect(),
            waits_for: self.settings.request.may_found.then(|| self.rival(now)).flatten(),
        }
    }

    fn end_round(&mut self, now: Now) -> Vec<BootstrapStep> {
        self.rounds += 1;
        // The grace is for seeds that do not answer; where all say that they have no cluster, there is none.
        let all_say_none =
            self.seeds.iter().all(|(_, seen)| matches!(seen, Seed::NotJoinedYet | Seed::Itself));
        let graced = now.mono.saturating_sub(self.started) >= FOUND_GRACE;
        // Where one name stands for all nodes, each may reach itself alone by it.
        let somebody = self.seeds.iter().any(|(_, seen)| *seen == Seed::NotJoinedYet);
        let together = all_say_none && somebody;
        let there = if self.settings.together { together } else { all_say_none || graced };
        let looked = self.rounds >= FOUND_ROUNDS_MIN && there;
        // A refusal is a member's, and so may be an answer that makes no sense.
        let member_seen = self.seeds.iter().any(|(_, seen)| {
            matches!(seen, Seed::Refused(_) | Seed::Unwilling(_) | Seed::BadAnswer | Seed::Unasked)
        });
        if self.settings.request.may_found && looked && !member_seen && self.rival(now).is_none() {
            return vec![self.found()];
        }
        self.pause(now);
        Vec::new()
    }

    fn found(&mut self) -> BootstrapStep {
        self.done = true;
        BootstrapStep::Founded {
            cluster: self.settings.cluster,
            digest_key: self.settings.digest_key.clone(),
        }
    }

    fn pause(&mut self, now: Now) {
        self.asking = false;
        let doublings = u32::try_from(self.rounds.saturating_sub(1).min(16)).unwrap_or(16);
        // Somebody else looks too: one of us is about to found.
        let soon = self.seeds.iter().any(|(_, seen)| *seen == Seed::NotJoinedYet);
        let pause_max = if soon { ROUND_PAUSE_MIN } else { ROUND_PAUSE_MAX };
        let pause = ROUND_PAUSE_MIN.saturating_mul(1 << doublings).min(pause_max);
        let percent = self.rng.random_range(75..=125_u32);
        self.due = now.mono.saturating_add(pause * percent / 100);
    }

    fn saw(&mut self, now: Now, node: NodeId, may_found: bool) {
        self.rivals.retain(|_, seen| now.mono.saturating_sub(*seen) <= RIVAL_MEMORY);
        // Only smaller ids matter; anyone can send requests, so what is remembered of them is bounded.
        let room = self.rivals.len() < 64 || self.rivals.contains_key(&node);
        if may_found && room && node < self.settings.request.node {
            self.rivals.insert(node, now.mono);
        }
    }

    /// The node that has precedence, if one was seen lately.
    fn rival(&self, now: Now) -> Option<NodeId> {
        let lately = |(_, seen): &(&NodeId, &Duration)| now.mono.saturating_sub(**seen) <= RIVAL_MEMORY;
        self.rivals.iter().find(lately).map(|(node, _)| *node)
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unasked => f.write_str("not asked yet"),
            Self::Unwilling(why) => write!(f, "the seed is there, but does not talk to this node: {why}"),
            Self::Unreachable(why) => write!(f, "the seed is unreachable: {why}"),
            Self::Itself => f.write_str("the seed is this node itself"),
            Self::NotJoinedYet => f.write_str("the seed has not joined a cluster yet"),
            Self::Refused(refusal) => write!(f, "the seed refused: {refusal}"),
            Self::BadAnswer => f.write_str("the seed answered with a roster that this node is not in"),
        }
    }
}

impl fmt::Display for BootstrapReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not joined yet, asked {} times", self.rounds)?;
        for (seed, said) in &self.seeds {
            write!(f, "; {seed}: {said}")?;
        }
        match self.waits_for {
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
const ANSWER_BYTES_MAX: usize = 1_024 * IDS_HARD_MAX;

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
    pub fn meets(self, other: Self) -> bool {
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
    pub wire: WireVersions,
    /// Whether it may found a cluster itself.
    pub may_found: bool,
    /// The cluster it is a member of; none for a node that looks for one. A member asks its seeds so as to
    /// find the others after addresses have changed.
    pub cluster: Option<ClusterId>,
}

/// What a seed answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinAnswer {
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
    Refused(JoinRefusal),
    /// The seed is no member either.
    NotJoinedYet {
        /// Its id.
        node: NodeId,
        /// Whether it may found a cluster.
        may_found: bool,
    },
}

/// Why a member does not let a node in. The membership is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRefusal {
    /// The asker is a member of another cluster than the one asked.
    #[error("the member is of cluster {}, and clusters never merge", .0.cluster)]
    OtherCluster(ClusterFacts),
    /// The member is busy starting, or replacing another under that name. Ask again.
    #[error("the member is not ready to let anyone in yet")]
    NotReady,
    /// A member of that name answers, or has only just ended, and the asker is a second copy of it.
    #[error("the name is in use by node {by}, which answers, or has ended a moment ago")]
    NameInUse {
        /// That member.
        by: NodeId,
    },
    /// The member of that name is down, but too few members promise to remove it.
    #[error(
        "node {old} of that name is down, but only {promised} of the {needed} members needed promise to remove it: start more \
         members, or remove it there with `mangrove evict --force`"
    )]
    NoMajority {
        /// That member.
        old: NodeId,
        /// Promises so far.
        promised: u32,
        /// Promises needed.
        needed: u32,
    },
    /// The asker's id was a member's once. It needs an empty data directory to come back.
    #[error("this node was removed from the cluster; only with an empty data directory can it join again")]
    RemovedForEver,
    /// No wire version in common.
    #[error("the member speaks wire versions {} to {}, upgrade the older of the two", .0.oldest, .0.newest)]
    Wire(WireVersions),
    /// The membership is full.
    #[error("the cluster has had as many members as it can")]
    Full,
    /// The request breaks a rule.
    #[error("{0}")]
    BadRequest(String),
}

impl JoinRefusal {
    /// Whether asking again may succeed without anyone changing the asker's settings. A joiner asks again
    /// in any case, since an operator may act on the other side.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::NotReady | Self::NameInUse { .. } | Self::NoMajority { .. })
    }
}

/// Why bytes are no request or answer. Nothing changes.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum JoinFormError {
    /// Of another version.
    #[error("join version {0}, this node speaks {VERSION}")]
    Version(u8),
    /// Too long, cut, or not of the form.
    #[error("not a join message: {0}")]
    Form(String),
}

impl From<JoinFormError> for JoinRefusal {
    fn from(error: JoinFormError) -> Self {
        Self::BadRequest(error.to_string())
    }
}

impl JoinRequest {
    /// That the asker is reached where it says, as of then.
    pub fn contact(&self, at: Hlc) -> Contact {
        Contact { stamp: at, gossip: self.gossip.clone(), http: self.http.clone() }
    }

    /// The bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// The request that these bytes are; not checked further, see [`decide_join`].
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, JoinFormError> {
        decode::<Self, REQUEST_BYTES_MAX>(bytes)
    }
}

impl JoinAnswer {
    /// What `answer` says to the request that these bytes are. Bytes that are none are refused.
    pub fn to(request: &[u8], answer: impl FnOnce(&JoinRequest) -> Self) -> Self {
        match JoinRequest::decode(request) {
            Ok(request) => answer(&request),
            Err(error) => Self::Refused(error.into()),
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
    pub fn decode(bytes: &[u8]) -> Result<Self, JoinFormError> {
        decode::<Self, ANSWER_BYTES_MAX>(bytes)
    }
}

fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    let encoded = bincode::serde::encode_into_std_write(message, &mut bytes, bincode::config::standard());
    debug_assert!(encoded.is_ok(), "integers, strings and maps always encode");
    bytes
}

fn decode<T: DeserializeOwned, const BYTES_MAX: usize>(bytes: &[u8]) -> Result<T, JoinFormError> {
    let (version, body) = bytes.split_first().ok_or_else(|| JoinFormError::Form("empty".into()))?;
    if *version != VERSION {
        return Err(JoinFormError::Version(*version));
    }
    if body.len() > BYTES_MAX {
        return Err(JoinFormError::Form(format!("{} bytes, at most {BYTES_MAX}", body.len())));
    }
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    let (message, used) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| JoinFormError::Form(error.to_string()))?;
    if used != body.len() {
        return Err(JoinFormError::Form("bytes too many".into()));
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
    ReplaceFirst {
        /// The member to evict.
        old: NodeId,
    },
    /// Answer with the reason.
    Refuse(JoinRefusal),
}

/// What member `me` does about a request, by its membership and by who answers. Changes nothing.
pub fn decide_join(
    membership: &Membership,
    me: NodeId,
    liveness: impl Fn(NodeId) -> LivenessState,
    wire: WireVersions,
    request: &JoinRequest,
) -> JoinDecision {
    let refuse = JoinDecision::Refuse;
    if let Err(error) = check_request(request) {
        return refuse(JoinRefusal::BadRequest(error.to_string()));
    }
    if !wire.meets(request.wire) {
        return refuse(JoinRefusal::Wire(wire));
    }
    if membership.removal(request.node).is_some() {
        return refuse(JoinRefusal::RemovedForEver);
    }
    if membership.contains(request.node) {
        return JoinDecision::AlreadyMember;
    }
    // After a partition several members may have the name; all of them must be down.
    let owners = membership.all_by_name(&request.name);
    let answers = |id: &&NodeId| **id == me || liveness(**id) != LivenessState::Down;
    if let Some(by) = owners.iter().find(answers) {
        return refuse(JoinRefusal::NameInUse { by: *by });
    }
    // A replaced id stays in the membership as removed, so a full one has no room for its successor either.
    if membership.ids() >= IDS_MAX {
        return refuse(JoinRefusal::Full);
    }
    match owners.first() {
        Some(old) => JoinDecision::ReplaceFirst { old: *old },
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
    me: NodeId,
    at: Hlc,
    request: &JoinRequest,
) -> Result<MembershipChange, MembershipError> {
    let mut change = MembershipChange::default();
    if !membership.contains(request.node) {
        change = membership.add(request.node, Add { at, introducer: me, name: request.name.clone() })?;
    }
    change.contacts |= membership.set_contact(request.node, request.contact(at))?.contacts;
    Ok(change)
}

fn check_request(request: &JoinRequest) -> Result<(), MembershipError> {
    check_name(&request.name)?;
    check_address(&request.gossip)?;
    check_http(&request.http)
}

/// What matters of a cluster when two meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// Which one.
    pub cluster: ClusterId,
    /// How many members it has.
    pub members: usize,
    /// How many entries this side has, tombstones included: a delete is data too.
    pub entries: u64,
}

impl ClusterFacts {
    /// Those of a cluster of so many members, by what this one holds.
    pub fn of(cluster: ClusterId, members: usize, store: &Store) -> Self {
        let counts = store.counts();
        Self { cluster, members, entries: counts.keys + counts.tombstones }
    }
}

/// Whether this node gives up its cluster to join the other: only one that is alone in it and has no
/// entries does, and of two such the one of the greater id (H16). All other clusters never merge.
pub fn should_dissolve(own: ClusterFacts, other: ClusterFacts) -> bool {
    let nothing_lost = |facts: ClusterFacts| facts.members == 1 && facts.entries == 0;
    own.cluster != other.cluster && nothing_lost(own) && (!nothing_lost(other) || own.cluster > other.cluster)
}
