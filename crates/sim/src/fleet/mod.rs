//! A simulated fleet of followers. Each member runs the production [`follow::Upstream`], and each follower
//! runs the production [`follow::Follower`] over an in-memory engine.
//!
//! | module | contents |
//! |---|---|
//! | `network` | the byte streams between followers and their upstreams |
//! | `member`, `follower` | the drivers of the two state machines |
//! | `roster` | the driver of the members' rosters, and their check |
//! | `disk` | a follower's data directory |
//! | `tokens` | the access tokens of followers |
//! | `fault` | the faults of followers |
//! | `checks`, `majority`, `convergence` | the invariant checks during a run and at its end |
//! | `scopes` | the plans and the check of scoped followers |
//! | `plan` | adding followers and their faults to a random plan |

mod checks;
mod convergence;
mod disk;
mod fault;
mod follower;
mod majority;
mod member;
mod network;
pub(crate) mod plan;
mod roster;
mod scopes;
mod tokens;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

pub use follow::{Rule, Rules};
use model::{Key, Scope, WriterId};

pub use self::fault::FollowerFault;
use self::follower::FollowerHost;
use self::majority::Majorities;
use self::member::MemberUpstream;
pub use self::network::{Chunking, LinkConfig};
pub(crate) use self::network::{EndId, FleetNetwork};
use self::roster::MemberRoster;
use self::tokens::Tokens;
use crate::host::HostId;
use crate::world::{RngSource, SimEvent, World};

/// The minimum delay of a timer, even if its deadline has already passed.
const TIMER_DELAY_MIN: Duration = Duration::from_micros(20);

/// Identifies a follower's machine. Numbering starts at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FollowerId(pub u32);

/// A machine that takes part in the replication to followers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Node {
    /// The host of a member.
    Member(HostId),
    /// The machine of a follower.
    Follower(FollowerId),
}

impl Node {
    /// Returns the node that a URL such as `https://f3` refers to.
    fn from_url(url: &str) -> Option<Self> {
        match url.split_once("://")?.1.split_at_checked(1)? {
            ("h", number) => Some(Self::Member(HostId(number.parse().ok()?))),
            ("f", number) => Some(Self::Follower(FollowerId(number.parse().ok()?))),
            _ => None,
        }
    }
}

impl fmt::Display for FollowerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "f{}", self.0)
    }
}

impl fmt::Debug for FollowerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(id) => id.fmt(f),
            Self::Follower(id) => id.fmt(f),
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The settings of a simulated follower.
#[derive(Clone, Debug)]
pub struct FollowerSettings {
    /// The nodes that the follower asks first.
    pub seeds: Vec<Node>,
    /// The number of children that the follower accepts. Zero makes it a leaf.
    pub slots: usize,
    /// Whether its access token has the relay right.
    pub may_relay: bool,
    /// Whether a relay states an HTTPS address. Seeds always have one.
    pub uses_https: bool,
    /// The time between two heartbeats.
    pub heartbeat_interval: Duration,
    /// The prefixes that the follower asks for. `None` stands for all keys.
    pub scope: Option<Scope>,
    /// The prefixes that its access token allows.
    pub token_scope: Option<Scope>,
}

impl FollowerSettings {
    /// Returns the default settings of a leaf.
    pub fn leaf(seeds: Vec<Node>) -> Self {
        let heartbeat_interval = Duration::from_secs(2);
        Self {
            seeds,
            slots: 0,
            may_relay: false,
            uses_https: true,
            heartbeat_interval,
            scope: None,
            token_scope: None,
        }
    }

    /// Returns the default settings of a relay.
    pub fn relay(seeds: Vec<Node>) -> Self {
        Self { slots: 16, may_relay: true, ..Self::leaf(seeds) }
    }
}

/// The settings of a fleet. By default there is none.
#[derive(Clone, Debug, Default)]
pub struct FleetConfig {
    /// The number of children that each member accepts. Zero disables the fleet.
    pub member_slots: usize,
    /// The safety rules of followers that are enabled.
    pub rules: Rules,
    /// The behaviour of the connections.
    pub links: LinkConfig,
    /// The time for which a follower is busy after it has stored an entry.
    pub storage_time_per_entry: Duration,
    /// Whether to skip the checks after each step, which would dominate the cost of a large experiment.
    pub skips_step_checks: bool,
    /// The followers, each with the time of its first start.
    pub followers: Vec<(FollowerId, FollowerSettings, Duration)>,
}

#[derive(Debug)]
pub(crate) enum FleetEvent {
    Start(FollowerId),
    /// A deadline of the node's state machine. The event is ignored unless the node still has a timer that is
    /// due.
    Timer(Node),
    /// The next segment of a stream arrives at this end.
    Arrival(EndId),
    SampleMajorities,
    RosterTimer(HostId),
    RosterMessage {
        from: model::NodeId,
        to: HostId,
        message: bytes::Bytes,
    },
}

/// The followers, and the members' side of the replication to them.
pub(crate) struct Fleet {
    pub(crate) config: FleetConfig,
    pub(crate) followers: BTreeMap<FollowerId, FollowerHost>,
    pub(crate) upstreams: BTreeMap<HostId, MemberUpstream>,
    rosters: BTreeMap<HostId, MemberRoster>,
    saved_rosters: BTreeMap<HostId, Vec<u8>>,
    /// The bytes that each member has exchanged with its children, and with the other members' rosters.
    pub(crate) member_bytes: BTreeMap<HostId, u64>,
    pub(crate) net: FleetNetwork,
    /// The keys whose arrival at each follower is recorded.
    pub(crate) tracked_keys: Vec<Key>,
    tokens: Tokens,
    majorities: Majorities,
    /// The run IDs that followers have used in the event IDs of watches.
    run_ids: Vec<WriterId>,
}

impl Fleet {
    pub(crate) fn new(config: &FleetConfig, rng_source: RngSource) -> Self {
        Self {
            config: config.clone(),
            followers: BTreeMap::new(),
            upstreams: BTreeMap::new(),
            rosters: BTreeMap::new(),
            saved_rosters: BTreeMap::new(),
            member_bytes: BTreeMap::new(),
            net: FleetNetwork::new(config.links, rng_source),
            tracked_keys: Vec::new(),
            tokens: Tokens::default(),
            majorities: Majorities::default(),
            run_ids: Vec::new(),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.config.member_slots > 0
    }
}

/// The pending timer of a state machine.
#[derive(Debug, Default)]
struct Timer(Option<Duration>);

impl Timer {
    /// Returns the time for which a new event must be scheduled, unless an earlier one is pending.
    fn arm(&mut self, deadline: Option<Duration>, now: Duration) -> Option<Duration> {
        let deadline = deadline?.max(now + TIMER_DELAY_MIN);
        self.0.is_none_or(|pending| deadline < pending).then(|| *self.0.insert(deadline))
    }

    /// Clears the timer if it is due, and returns whether it was.
    fn fire(&mut self, now: Duration) -> bool {
        self.0.take_if(|pending| *pending <= now).is_some()
    }
}

impl World {
    /// Adds the configured followers and schedules their starts.
    pub(crate) fn add_configured_followers(&mut self) {
        for (id, settings, start_at) in std::mem::take(&mut self.fleet.config.followers) {
            self.add_follower(id, settings);
            self.schedule_fleet_event(start_at, FleetEvent::Start(id));
        }
    }

    fn schedule_fleet_event(&mut self, at: Duration, event: FleetEvent) {
        self.event_queue.push(at, SimEvent::Fleet(event));
    }

    pub(crate) fn handle_fleet_event(&mut self, event: FleetEvent) {
        match event {
            FleetEvent::Start(id) => self.start_follower(id),
            FleetEvent::Timer(Node::Member(id)) => self.handle_upstream_timer(id),
            FleetEvent::Timer(Node::Follower(id)) => self.handle_follower_timer(id),
            FleetEvent::Arrival(end) => self.handle_arrival(end),
            FleetEvent::SampleMajorities => self.sample_majorities(),
            FleetEvent::RosterTimer(id) => self.handle_roster_timer(id),
            FleetEvent::RosterMessage { from, to, message } => self.handle_roster_message(from, to, &message),
        }
    }

    /// Returns the time until which an event must wait because its node is paused or its path is partitioned.
    pub(crate) fn fleet_event_deferred_until(&self, event: &FleetEvent) -> Option<Duration> {
        let (node, partitioned_until) = match event {
            FleetEvent::Timer(node) => (*node, Duration::ZERO),
            FleetEvent::RosterTimer(id) | FleetEvent::RosterMessage { to: id, .. } => {
                (Node::Member(*id), Duration::ZERO)
            }
            FleetEvent::Arrival(end) => self.fleet.net.receiver_and_partition_end(*end)?,
            FleetEvent::Start(_) | FleetEvent::SampleMajorities => return None,
        };
        let paused_until = match node {
            Node::Member(id) => self.hosts.get(&id).map(|host| host.paused_until),
            Node::Follower(id) => self.fleet.followers.get(&id).map(|host| host.paused_until),
        };
        Some(paused_until.unwrap_or_default().max(partitioned_until)).filter(|until| *until > self.now)
    }
}
