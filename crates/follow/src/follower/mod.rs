//! The receiving side of the protocol.
//!
//! | module | contents |
//! |---|---|
//! | `search` | finding an upstream |
//! | `link` | the connection to the upstream, and its rounds |
//! | `session`, `walk`, `comparison` | the follower's side of a session and of a walk, and their common interface |
//! | `missing` | the keys whose patches did not apply |
//! | `replica` | the store and its metadata |
//! | `stores` | recovering from the faults of the disk |
//! | `access` | whether clients may read the replica |
//! | `reconcile` | the rule for one key |
//! | `reporter` | the reports for the roster |
//! | `failure`, `status` | reports for operators |

mod access;
mod comparison;
mod failure;
mod link;
mod missing;
mod reconcile;
mod replica;
mod reporter;
mod search;
mod session;
mod status;
mod stores;
mod walk;

use std::sync::Arc;
use std::time::Duration;

use gossip::clock::Now;
use model::{Scope, WriterId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::failure::{Failure, FailureKind};
pub use self::link::TrafficCounters;
use self::link::{Link, LinkContext, LinkEnd};
pub use self::reconcile::Reconciler;
use self::replica::Replica;
pub use self::replica::{Disk, FollowerMeta, RecoveredReplica, ServedReplica};
use self::reporter::Reporter;
use self::search::{Accepted, Goal, Search};
pub use self::status::{BLOCKED_AFTER, FollowerStatus, LinkStatus, MemberClock};
use self::stores::{Halt, ReopenBackoff};
use crate::codec;
use crate::event::{Action, Connection, DialError, Event};
use crate::frames::{
    Address, Bounds, ChildFrame, FollowerId, Heartbeat, Hello, Path, Position, Refusal, SILENT_INTERVALS_MAX,
    STALE_AFTER, Vacancy, Welcome, to_millis,
};
use crate::lineage::Lineage;
use crate::roster::RunId;
use crate::rules::{Rule, Rules};
use crate::scope::includes;
use crate::summary::{FleetSummary, Stalest};
use crate::upstream::{Authorizer, Source, Upstream, UpstreamEnv};

/// A follower that is more hops than this from a member looks for a better slot.
const DEPTH_MAX: u8 = 5;
/// How often, on average, a session verifies a replica that equal roots have not verified.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);
/// A relay reports a change of its vacancy after this long, without waiting for its next heartbeat.
const VACANCY_REPORT_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub struct FollowerConfig {
    /// The follower's name and version in status reports.
    pub name: String,
    pub version: String,
    pub run: RunId,
    pub seeds: Vec<Address>,
    /// The prefixes to replicate. `None` replicates all keys.
    pub scope: Option<Scope>,
    /// The address at which other followers reach this one. `None` makes the follower a leaf.
    pub relay_address: Option<Address>,
    /// The number of children that a relay accepts.
    pub slots: usize,
    pub zone: Option<String>,
    /// One of [`crate::frames::HEARTBEAT_INTERVALS`].
    pub heartbeat_interval: Duration,
    /// The staleness at which the follower looks for another upstream, normally [`STALE_AFTER`].
    pub stale_after: Duration,
    pub rules: Rules,
}

/// The inputs that a follower borrows for one call.
pub struct FollowerEnv<'a> {
    /// The monotonic clock must keep counting while the machine is suspended, because it measures staleness.
    pub now: Now,
    pub disk: &'a mut dyn Disk,
    /// Checks the tokens of a relay's children against the replica that the follower serves.
    pub authorizer: &'a dyn Authorizer,
}

/// The state machine of one follower.
pub struct Follower {
    config: FollowerConfig,
    id: FollowerId,
    rng: StdRng,
    replica: Option<Replica>,
    /// The replica that replaces `replica` once it is filled, after a reset, damage or a change of scope.
    staged: Option<Replica>,
    search: Search,
    link: Option<Link>,
    /// The time of the last heartbeat, and the relay's vacancy in it.
    last_heartbeat: (Duration, Vacancy),
    disconnected_since: Option<Duration>,
    /// The time at which the last link ended, or at which the follower started.
    link_ended_at: Duration,
    /// The time of the last refusal of the follower's token, or of the start after it, while the follower is revoked.
    revoked_at: Option<Duration>,
    halt: Option<Halt>,
    reopen_backoff: ReopenBackoff,
    /// The reason why `replica` is damaged, if it is.
    damage: Option<String>,
    /// The time since which `staged` leaves out values.
    short_of_room_since: Option<Duration>,
    member_clock: Option<MemberClock>,
    traffic: TrafficCounters,
    reporter: Reporter,
    relay: Option<Upstream>,
    deadline: Option<Duration>,
    actions: Vec<Action>,
}

impl Follower {
    /// Creates a follower. Call [`Follower::poll`] afterwards.
    pub fn start(
        config: FollowerConfig,
        recovered: Option<RecoveredReplica>,
        rng_seed: u64,
        env: &mut FollowerEnv<'_>,
    ) -> Self {
        let (mut rng, rules) = (StdRng::seed_from_u64(rng_seed), config.rules);
        let relay = config
            .relay_address
            .as_ref()
            .map(|_| Upstream::new(config.slots, config.zone.clone(), rules, rng.random()));
        let mut follower = Self {
            id: FollowerId(rng.random()),
            replica: None,
            staged: None,
            search: Search::new(config.seeds.clone(), rules),
            link: None,
            last_heartbeat: (env.now.mono, Vacancy::default()),
            disconnected_since: Some(env.now.mono),
            link_ended_at: env.now.mono,
            revoked_at: None,
            halt: None,
            reopen_backoff: ReopenBackoff::default(),
            damage: None,
            short_of_room_since: None,
            member_clock: None,
            traffic: TrafficCounters::default(),
            reporter: Reporter::new(&config),
            relay,
            deadline: None,
            actions: Vec::new(),
            rng,
            config,
        };
        follower.adopt(recovered, env);
        follower
    }

    /// Handles an event. Call [`Follower::poll`] afterwards.
    pub fn handle(&mut self, event: Event, env: &mut FollowerEnv<'_>) {
        let is_link = |id: u64| self.link.as_ref().is_some_and(|link| link.connection == id);
        match event {
            Event::Connected { id } => self.send_hello(id, env.now.mono),
            Event::DialFailed { id, error } => {
                if matches!(error, DialError::Revoked(_)) {
                    self.handle_revocation(env.now.mono);
                }
                self.search.fail(id, FailureKind::Dial(error), &mut self.actions)
            }
            Event::Closed { connection: Connection::Upstream(id) } if is_link(id) => {
                self.end_link(FailureKind::Closed.into(), env.now.mono);
            }
            Event::Closed { connection: Connection::Upstream(id) } => {
                self.search.fail(id, FailureKind::Closed, &mut self.actions);
            }
            Event::Received { connection: Connection::Upstream(id), bytes } => {
                self.traffic.bytes_received += bytes.len() as u64;
                if is_link(id) {
                    self.handle_link_bytes(&bytes, env);
                } else if let Some(welcome) = self.search.handle_bytes(id, &bytes, &mut self.actions) {
                    self.handle_welcome(id, welcome, env);
                }
            }
            event => {
                let source = self.source(env.now.mono);
                let env =
                    UpstreamEnv { now: env.now.mono, source: source.as_ref(), authorizer: env.authorizer };
                match (&mut self.relay, event) {
                    (Some(relay), event) => relay.handle(event, env),
                    (None, Event::Accepted { id, .. }) => {
                        self.actions.push(Action::Close { connection: Connection::Child(id) });
                    }
                    (None, _) => {}
                }
            }
        }
    }

    /// Does the work that is due, and returns all pending actions. A relay may execute them before its data is
    /// durable, because the members already have that data on disk.
    pub fn poll(&mut self, env: &mut FollowerEnv<'_>) -> Vec<Action> {
        let now = env.now.mono;
        let stores_due_at = self.poll_stores(env);
        self.poll_access(env);
        if let Err(failure) = self.poll_link(now) {
            self.end_link(failure.into(), now);
        }
        if self.halt.is_none() {
            self.poll_search(now);
        }
        self.update_report(now);
        let source = self.source(now);
        if let Some(relay) = &mut self.relay {
            self.actions.extend(relay.poll(UpstreamEnv {
                now,
                source: source.as_ref(),
                authorizer: env.authorizer,
            }));
        }
        let heartbeat_at = self.poll_heartbeat(now);
        let reports_due_at = self.poll_reports(now);
        self.flush_link();
        let deadlines = [
            reports_due_at,
            stores_due_at,
            heartbeat_at,
            self.link.as_ref().map(|link| self.link_timeout_at(link)),
            self.link.as_ref().zip(self.target()).and_then(|(link, replica)| link.next_deadline(replica)),
            self.search.next_deadline(),
            self.relay.as_ref().and_then(Upstream::next_deadline),
        ];
        self.deadline = deadlines.into_iter().flatten().min();
        std::mem::take(&mut self.actions)
    }

    /// Returns the time by which the driver must poll again.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Saves the progress that an idle follower has kept only in memory. Call this before a clean stop.
    pub fn save(&mut self, disk: &mut dyn Disk) -> Result<(), FailureKind> {
        self.replica.as_mut().map_or(Ok(()), |replica| replica.save(disk))
    }

    /// Returns the replica from which to serve reads, or `None` before the initial sync has completed.
    pub fn served(&self) -> Option<ServedReplica> {
        let replica = self.replica.as_ref().filter(|replica| replica.is_filled())?;
        includes(replica.meta.scope.as_ref(), self.config.scope.as_ref()).then(|| replica.served())
    }

    /// Returns the lineage of the data that clients have seen, even if a wider scope keeps it from being served now.
    pub fn served_lineage(&self) -> Option<Lineage> {
        self.replica.as_ref().filter(|replica| replica.is_filled()).map(|replica| replica.meta.lineage)
    }

    pub fn status(&self) -> FollowerStatus {
        let reports_failures =
            self.disconnected_since.is_some() && self.config.rules.is_enabled(Rule::ReportBlocked);
        FollowerStatus {
            replica: self.replica.as_ref().map(|replica| (replica.meta.lineage, replica.meta.bounds)),
            is_behind: self.replica.as_ref().is_none_or(|replica| replica.meta.is_behind()),
            is_resetting: self.staged.is_some() && !self.needs_new_copy(),
            link: self.link.as_ref().map(|link| LinkStatus {
                url: link.address.url.clone(),
                entry_seed: self.search.entry_seed,
                member_url: link.path.member_url.clone(),
                depth: link.path.depth(),
                opened_at: link.opened_at,
                inexact_since: link.inexact_since,
                is_disk_full: link.has_omissions,
                is_receiving: link.is_receiving(),
            }),
            disconnected_since: self.disconnected_since,
            failures: if reports_failures { self.search.failures.clone() } else { Vec::new() },
            store_error: self.halt.as_ref().map(|halt| halt.reason.clone()),
            damage: self.damage.clone(),
            is_revoked: self.is_revoked(),
            member_clock: self.member_clock,
            report: Some(Arc::clone(&self.reporter.report)),
            reports_reach_member: self.reporter.reaches_member(),
            traffic: self.traffic,
            relay: self.relay.as_ref().map(Upstream::status),
        }
    }

    /// Replaces the addresses of the seeds, from the next search on. Their number must not change.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        self.search.set_seeds(seeds);
    }

    /// Sets the indexes of the seeds that the follower prefers. It moves to one of them if that one is fresh.
    pub fn set_near_seeds(&mut self, indexes: &[usize]) {
        indexes.clone_into(&mut self.search.near_seeds);
    }

    /// Sets the hash of the relay's certificate, which the next heartbeat reports.
    pub fn set_certificate_hash(&mut self, certificate_hash: Option<[u8; 32]>) {
        if let Some(address) = &mut self.config.relay_address {
            address.certificate_hash = certificate_hash;
        }
    }

    /// Returns the replica that the upstream's rounds are applied to.
    fn target(&self) -> Option<&Replica> {
        self.staged.as_ref().or(self.replica.as_ref())
    }

    /// Returns whether `replica` cannot be continued, because it is damaged or has another scope.
    fn needs_new_copy(&self) -> bool {
        self.damage.is_some()
            || self.replica.as_ref().is_some_and(|replica| replica.meta.scope != self.config.scope)
    }

    /// Returns the state that a relay passes on to its children.
    fn source(&self, now: Duration) -> Option<Source> {
        self.relay.as_ref().filter(|_| !self.needs_new_copy() && !self.is_revoked())?;
        let replica = self
            .replica
            .as_ref()
            .filter(|replica| replica.is_filled() && replica.store.stop_reason().is_none())?;
        let mut path = self.link.as_ref().map_or_else(Path::default, |link| Path {
            fallback: Some(link.address.clone()),
            ..link.path.clone()
        });
        path.relays.push(self.id);
        Some(Source {
            store: Arc::clone(&replica.store),
            scope: replica.meta.scope.clone(),
            lineage: replica.meta.lineage,
            digest_key: replica.meta.digest_key.clone(),
            bounds: replica.meta.bounds,
            child_bounds_max: replica.meta.bounds,
            complete: replica.meta.complete.unwrap_or_default(),
            membership_hash: replica.meta.membership_hash,
            staleness: replica.staleness(now),
            wall_ms: self.member_clock.map(|clock| clock.wall_ms(now)),
            path,
            requires_token: replica.meta.requires_token,
            session_bytes_per_second: None,
            session_paused_percent: 0,
        })
    }
}

// The link to the upstream.
impl Follower {
    fn send_hello(&mut self, id: u64, now: Duration) {
        let connection = Connection::Upstream(id);
        if !self.search.handle_connected(id) {
            return self.actions.push(Action::Close { connection });
        }
        let hello = Hello {
            id: self.id,
            heartbeat_interval_ms: u32::try_from(self.config.heartbeat_interval.as_millis())
                .unwrap_or(u32::MAX),
            zone: self.config.zone.clone(),
            is_relay: self.relay.is_some(),
            replica: self.target().map(|replica| (replica.meta.lineage, replica.meta.bounds)),
            is_filled: !self.needs_new_copy() && self.target().is_some_and(Replica::is_filled),
            excluded: self.search.excluded.clone(),
            current_position: match self.search.goal {
                // This position accepts any slot that is fresh and not too deep.
                Goal::Nearer => Some(Position { depth: DEPTH_MAX + 1, is_stale: false }),
                Goal::Any | Goal::Better => self.position(now),
            },
            heartbeat: Heartbeat { acked_bytes: 0, ..self.heartbeat(now) },
        };
        let frame = codec::encode_child_frame(&match self.config.scope.clone() {
            Some(scope) => ChildFrame::ScopedHello(Box::new(hello), scope),
            None => ChildFrame::Hello(Box::new(hello)),
        });
        self.traffic.bytes_sent += frame.len() as u64;
        self.actions.push(Action::Send { connection, chunks: vec![frame] });
    }

    fn handle_welcome(&mut self, id: u64, welcome: Welcome, env: &mut FollowerEnv<'_>) {
        if let Err(failure) = self.prepare_replica(&welcome, env.disk) {
            return self.search.fail(id, failure, &mut self.actions);
        }
        let Some(Accepted { address, welcome, stream }) =
            self.search.take_connection(id, welcome, &mut self.actions)
        else {
            return;
        };
        self.set_requires_token(welcome.requires_token);
        tracing::info!(upstream = %address.url, "following");
        self.close_link();
        self.traffic.links_opened += 1;
        let verify_interval = VERIFY_INTERVAL.mul_f64(self.rng.random_range(0.75..1.25));
        self.link = Some(Link::new(id, address, stream, verify_interval, self.config.rules, env.now.mono));
        self.handle_link_bytes(&[], env);
    }

    /// Checks that the follower can use an upstream, and creates a store if the upstream has a new lineage or the
    /// replica cannot be continued.
    fn prepare_replica(&mut self, welcome: &Welcome, disk: &mut dyn Disk) -> Result<(), FailureKind> {
        let rules = self.config.rules;
        let has_lineage = |replica: &&Replica| replica.meta.lineage == welcome.lineage;
        if let Some(staged) = self.staged.as_ref().filter(has_lineage) {
            return staged.check_upstream(welcome);
        }
        // The cluster may have lost the reset for which the staged replica is being filled.
        if let Some(replica) = self.replica.as_ref().filter(has_lineage)
            && (self.staged.is_none() || self.search.confirmed_lineage == Some(welcome.lineage))
        {
            replica.check_upstream(welcome)?;
            self.staged = None;
            // The new copy keeps the bounds, so that no stale upstream can undo the deletes that clients have seen.
            let bounds = replica.meta.bounds;
            return if self.needs_new_copy() { self.create_replica(welcome, bounds, disk) } else { Ok(()) };
        }
        let served_lineage = self.served_lineage();
        if rules.is_enabled(Rule::ResetNeedsSeed) {
            if self.search.confirmed_lineage != Some(welcome.lineage) {
                return Err(FailureKind::UnconfirmedLineage);
            }
            if let Some(old) = served_lineage.filter(|old| !welcome.lineage.succeeds(old)) {
                let is_same_cluster = old.cluster == welcome.lineage.cluster;
                return Err(FailureKind::Refused(if is_same_cluster {
                    Refusal::Generation
                } else {
                    Refusal::Cluster
                }));
            }
        }
        if served_lineage.is_some() {
            tracing::warn!(cluster = %welcome.lineage.cluster, "the followers were reset; filling a new store");
        }
        self.create_replica(welcome, Bounds::default(), disk)
    }

    /// Creates an empty replica. It is staged if the follower serves another one.
    fn create_replica(
        &mut self,
        welcome: &Welcome,
        bounds: Bounds,
        disk: &mut dyn Disk,
    ) -> Result<(), FailureKind> {
        let (store_number, store) =
            disk.create_store(&welcome.digest_key).map_err(|error| FailureKind::Disk(error.to_string()))?;
        let meta = FollowerMeta {
            store_number,
            lineage: welcome.lineage,
            digest_key: welcome.digest_key.clone(),
            bounds,
            complete: None,
            membership_hash: 0,
            requires_token: welcome.requires_token,
            scope: self.config.scope.clone(),
            is_revoked: self.is_revoked(),
        };
        let mut replica = Replica::new(store, meta, WriterId(self.rng.random()), self.config.rules);
        replica.is_staged = self.served().is_some();
        if replica.is_staged {
            self.staged = Some(replica);
        } else {
            (self.replica, self.staged) = (Some(replica), None);
        }
        Ok(())
    }

    fn handle_link_bytes(&mut self, bytes: &[u8], env: &mut FollowerEnv<'_>) {
        let (Some(link), Some(replica)) = (&mut self.link, self.staged.as_mut().or(self.replica.as_mut()))
        else {
            return;
        };
        let (now, was_filled) = (env.now.mono, replica.is_filled());
        let mut cx = LinkContext {
            now,
            own_id: self.id,
            replica,
            disk: env.disk,
            counters: &mut self.traffic,
            member_clock: &mut self.member_clock,
        };
        let result = link.handle_bytes(bytes, &mut cx);
        if !was_filled && cx.replica.is_filled() {
            tracing::info!(keys = cx.replica.store.counts().keys, "the initial sync is complete");
        }
        if link.has_completed_round && self.disconnected_since.take().is_some() {
            self.search.failures.clear();
        }
        if let Some(mut replica) = self.staged.take_if(|staged| staged.is_saved()) {
            replica.is_staged = false;
            (self.replica, self.damage) = (Some(replica), None);
        }
        result.unwrap_or_else(|end| self.end_link(end, now));
    }

    fn link_timeout_at(&self, link: &Link) -> Duration {
        link.last_heard_at + self.config.heartbeat_interval * SILENT_INTERVALS_MAX
    }

    fn poll_link(&mut self, now: Duration) -> Result<(), FailureKind> {
        if self.link.as_ref().is_some_and(|link| now >= self.link_timeout_at(link)) {
            return Err(FailureKind::TimedOut);
        }
        match (&mut self.link, self.staged.as_ref().or(self.replica.as_ref())) {
            (Some(link), Some(replica)) => link.poll(replica, now),
            _ => Ok(()),
        }
    }

    fn close_link(&mut self) -> Option<Link> {
        let link = self.link.take()?;
        self.actions.push(Action::Close { connection: Connection::Upstream(link.connection) });
        Some(link)
    }

    /// Closes the link and looks for another upstream. A relay keeps its children meanwhile.
    fn end_link(&mut self, end: LinkEnd, now: Duration) {
        let Some(link) = self.close_link() else { return };
        self.disconnected_since.get_or_insert(now);
        self.link_ended_at = now;
        self.search.set_goal(Goal::Any, &mut self.actions);
        self.search.stop(&mut self.actions);
        // A link that keeps failing soon after it opens must not cause a busy loop.
        let was_healthy = now >= link.opened_at + self.config.heartbeat_interval;
        if was_healthy {
            self.search.reset_backoff();
        }
        let (hint, avoided) = match end {
            LinkEnd::Redirected(address) => (Some(address), None),
            LinkEnd::Failed(FailureKind::SnapshotLost) if was_healthy => (Some(link.address.clone()), None),
            LinkEnd::Failed(kind) => {
                self.search.record_failure(Failure { url: link.address.url.clone(), kind });
                (link.path.fallback, Some(&link.address))
            }
        };
        if was_healthy || avoided.is_none() {
            self.search.start(hint.map(|hint| (hint, &link.address)), avoided, &mut self.rng);
        }
    }

    /// Returns the follower's place in the tree, if it has an upstream.
    fn position(&self, now: Duration) -> Option<Position> {
        let link = self.link.as_ref()?;
        let stale_after = self.config.stale_after;
        let is_stale = now >= link.last_sync_progress_at + stale_after
            && !link.has_omissions
            && self
                .target()
                .and_then(|replica| replica.staleness(now))
                .is_none_or(|staleness| staleness >= stale_after);
        Some(Position { depth: link.path.depth(), is_stale })
    }

    fn poll_search(&mut self, now: Duration) {
        let position = self.position(now);
        let is_satisfactory =
            position.is_some_and(|position| position.depth <= DEPTH_MAX && !position.is_stale);
        let goal = match position {
            None => Goal::Any,
            Some(_) if is_satisfactory && self.search.knows_nearer_seed() => Goal::Nearer,
            Some(_) => Goal::Better,
        };
        self.search.set_goal(goal, &mut self.actions);
        if is_satisfactory && goal != Goal::Nearer {
            self.search.stop(&mut self.actions);
            if self.link.as_ref().is_some_and(|link| now >= link.opened_at + 2 * STALE_AFTER) {
                self.search.reset_backoff();
                self.search.nearer_count = 0;
            }
            return;
        }
        self.search.poll(now, &mut self.rng, &mut self.actions);
        self.search.schedule(now, &mut self.rng);
    }

    /// Returns the relay's vacancy, which is empty until the relay can accept children.
    fn vacancy(&self) -> Vacancy {
        // A relay with a full disk falls behind, and then cannot start the session that a caller needs.
        let is_ready = self.staged.is_none()
            && !self.needs_new_copy()
            && !self.is_revoked()
            && self.replica.as_ref().is_some_and(Replica::is_filled)
            && !self.link.as_ref().is_some_and(|link| link.has_omissions);
        self.relay.as_ref().filter(|_| is_ready).map(Upstream::vacancy).unwrap_or_default()
    }

    fn heartbeat(&self, now: Duration) -> Heartbeat {
        let staleness = self.replica.as_ref().and_then(|replica| replica.staleness(now));
        let own_state = Stalest { name: self.config.name.clone(), staleness_ms: staleness.map(to_millis) };
        let depth = self.link.as_ref().map_or(1, |link| link.path.depth());
        let mut subtree =
            FleetSummary::of_follower(own_state, &self.config.version, self.relay.is_some(), depth);
        if let Some(relay) = &self.relay {
            subtree.add(&relay.subtree());
        }
        Heartbeat {
            sent_at_ms: to_millis(now),
            acked_bytes: self.link.as_ref().map_or(0, |link| link.received_bytes),
            relay_address: self.config.relay_address.clone(),
            vacancy: self.vacancy(),
            subtree,
        }
    }

    /// Sends a heartbeat if one is due. Returns the time of the next heartbeat.
    fn poll_heartbeat(&mut self, now: Duration) -> Option<Duration> {
        let (vacancy, interval) = (self.vacancy(), self.config.heartbeat_interval);
        // The follower sends a heartbeat early if a frame arrives in the last quarter of the interval, and its timer
        // is a little slower than the upstream's rounds. The heartbeats of all children then arrive together, so an
        // idle upstream wakes up less often.
        let due_at = |(sent_at, reported): (Duration, Vacancy)| {
            sent_at
                + if reported == vacancy {
                    interval + interval / 8
                } else {
                    VACANCY_REPORT_DELAY.min(interval)
                }
        };
        let follows_frame = self.link.as_ref()?.last_heard_at >= self.last_heartbeat.0 + interval * 3 / 4;
        let heartbeat = (follows_frame || now >= due_at(self.last_heartbeat)).then(|| self.heartbeat(now));
        let link = self.link.as_mut()?;
        if let Some(heartbeat) = heartbeat {
            link.send(&ChildFrame::Heartbeat(Box::new(heartbeat)));
            self.last_heartbeat = (now, vacancy);
        }
        Some(due_at(self.last_heartbeat))
    }

    fn flush_link(&mut self) {
        if let Some(link) = self.link.as_mut().filter(|link| !link.outbox.is_empty()) {
            let chunks = std::mem::take(&mut link.outbox);
            self.traffic.bytes_sent += chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            self.actions.push(Action::Send { connection: Connection::Upstream(link.connection), chunks });
        }
    }
}
