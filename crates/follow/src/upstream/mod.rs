//! The sending side of the protocol, which members and relays run.
//!
//! An upstream never waits for a child. It keeps a position in the replication log for each child instead of a
//! queue, limits the bytes in flight, and runs only a few sessions at a time.
//!
//! | module | contents |
//! |---|---|
//! | `source` | the state of the local replica |
//! | `placement` | accepting, redirecting and refusing callers |
//! | `reachability` | finding the relays that callers cannot reach |
//! | `child` | one child's link and rounds |
//! | `session` | the upstream's side of a session |
//! | `scopes`, `walk` | the admission and the turns of scoped children, and the upstream's side of a walk |
//! | `differing` | the entries that a session or a walk has yet to send |
//! | `early` | the entries that pass a blocked feed |
//! | `batch`, `outbox` | reading entries, and flow control |

mod batch;
mod child;
mod differing;
mod early;
mod outbox;
mod placement;
mod reachability;
mod scopes;
mod session;
mod source;
mod walk;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use model::Scope;
use rand::SeedableRng;
use rand::rngs::StdRng;
use storage::Seq;

use self::batch::FeedReader;
use self::child::Child;
pub use self::outbox::WINDOW_BYTES;
use self::placement::{Placement, Slots};
use self::reachability::Demotions;
pub use self::source::Source;
use crate::codec::{self, FrameReader, HANDSHAKE_BYTES_MAX};
use crate::event::{Action, Connection, Event, LinkFeatures};
use crate::frames::{Bounds, ChildFrame, Control, Heartbeat, Hello, Path, Refusal, Vacancy, Welcome};
use crate::lineage::Lineage;
use crate::roster::branch::Branch;
use crate::roster::{Received, Report, ReportBatch, RosterNotice, RunId};
use crate::rules::{Rule, Rules};
use crate::scope::{TrackedScope, includes};
use crate::summary::FleetSummary;

/// The minimum time between two feed rounds with changes. An isolated write is sent immediately, and the
/// writes of a busy node are batched.
const FEED_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Each round costs a system call for each child, so the pause grows with the number of changes in a round.
const FEED_INTERVAL_PER_CHANGE: Duration = Duration::from_millis(3);
const FEED_INTERVAL_MAX: Duration = Duration::from_millis(150);
const SESSIONS_MAX: usize = 4;
/// Initial syncs leave one session free, so that they do not hold up a child that has only reconnected.
const INITIAL_SYNCS_MAX: usize = SESSIONS_MAX - 1;
/// While children wait, a session yields after this long if it has delivered entries, and otherwise after
/// `SESSION_TURN_MAX`. The next session keeps the progress.
const SESSION_TURN: Duration = Duration::from_secs(60);
const SESSION_TURN_MAX: Duration = Duration::from_secs(300);
/// The limits on connections that have not sent their `Hello` yet.
const CALLERS_MAX: usize = 1_024;
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the access tokens of followers.
pub trait Authorizer {
    /// Returns whether this node requires a token of every follower.
    fn requires_token(&self) -> bool;

    /// Returns the rights of a caller, or `None` if it may not follow.
    fn authorize(&self, access_token: Option<&str>) -> Option<Grant>;
}

/// The rights of a caller that may follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// `None` if the node requires no tokens.
    pub token_name: Option<String>,
    pub may_relay: bool,
    /// The widest scope that the caller may have. `None` allows all keys.
    pub scope: Option<Scope>,
}

/// The inputs that an upstream borrows for one call.
#[derive(Clone, Copy)]
pub struct UpstreamEnv<'a> {
    /// The monotonic time.
    pub now: Duration,
    /// `None` while the node cannot serve followers.
    pub source: Option<&'a Source>,
    pub authorizer: &'a dyn Authorizer,
}

/// The state of a node's child slots, and its counters since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpstreamStatus {
    pub slots: usize,
    pub children: usize,
    pub sessions: usize,
    /// All followers below this node.
    pub subtree: FleetSummary,
    pub entries_sent: u64,
    pub bytes_sent: u64,
    /// The number of keys that recounts and walks have read for scoped children.
    pub walked_keys: u64,
    pub redirects: u64,
    pub refusals: BTreeMap<Refusal, u64>,
}

/// A connection that has not sent its `Hello` yet.
struct Caller {
    access_token: Option<String>,
    features: LinkFeatures,
    reader: FrameReader,
    accepted_at: Duration,
}

/// The state machine that serves a node's children.
pub struct Upstream {
    /// The number of children that the node accepts now. It can exceed the node's own slots.
    capacity: usize,
    zone: Option<String>,
    rules: Rules,
    rng: StdRng,
    /// The keys are connection numbers, so the oldest caller comes first.
    callers: BTreeMap<u64, Caller>,
    children: BTreeMap<u64, Child>,
    demotions: Demotions,
    /// The scopes of former children, each with the time until which its tallies are kept.
    retained_scopes: VecDeque<(Duration, TrackedScope)>,
    pub(crate) branch: Branch,
    roster_notice: Option<RosterNotice>,
    /// The lineage and the path that the children know.
    announced: Option<(Lineage, Path)>,
    /// The end of the replication log when feed rounds last started.
    fed_up_to: Seq,
    /// The time at which feed rounds with changes last started, and the earliest time for the next ones.
    fed_at: Duration,
    next_feed_at: Duration,
    /// Repair throttling pauses all sessions until this time.
    sessions_paused_until: Duration,
    sessions_running_since: Option<Duration>,
    deadline: Option<Duration>,
    status: UpstreamStatus,
    actions: Vec<Action>,
}

impl Upstream {
    pub fn new(slots: usize, zone: Option<String>, rules: Rules, rng_seed: u64) -> Self {
        Self {
            capacity: slots,
            zone,
            rules,
            rng: StdRng::seed_from_u64(rng_seed),
            callers: BTreeMap::new(),
            children: BTreeMap::new(),
            demotions: Demotions::default(),
            retained_scopes: VecDeque::new(),
            branch: Branch::new(),
            roster_notice: None,
            announced: None,
            fed_up_to: Seq(0),
            fed_at: Duration::ZERO,
            next_feed_at: Duration::ZERO,
            sessions_paused_until: Duration::ZERO,
            sessions_running_since: None,
            deadline: None,
            status: UpstreamStatus { slots, ..UpstreamStatus::default() },
            actions: Vec::new(),
        }
    }

    /// Handles an event of a child's connection. Call [`Upstream::poll`] afterwards.
    pub fn handle(&mut self, event: Event, env: UpstreamEnv<'_>) {
        self.sync_with_source(env.source);
        match event {
            Event::Accepted { id, .. } if self.callers.len() >= CALLERS_MAX => {
                self.refuse(id, Refusal::NotReady)
            }
            Event::Accepted { id, access_token, features } => {
                self.callers.insert(
                    id,
                    Caller { access_token, features, reader: FrameReader::default(), accepted_at: env.now },
                );
            }
            Event::Received { connection: Connection::Child(id), bytes } => {
                let result = match self.children.get_mut(&id) {
                    Some(child) => child.handle_bytes(&bytes, env.authorizer, env.now).and_then(|()| {
                        let token_name = child.grant.token_name.as_deref();
                        child
                            .reports
                            .drain(..)
                            .try_for_each(|batch| self.branch.apply(Some(id), token_name, batch, env.now))
                    }),
                    None => self.handle_caller_bytes(id, &bytes, env),
                };
                result.unwrap_or_else(|refusal| self.refuse(id, refusal));
            }
            Event::Closed { connection: Connection::Child(id) } => self.remove_connection(id),
            _ => {}
        }
    }

    /// Does the work that is due, and returns all pending actions.
    ///
    /// A member must execute them only after all writes that its store has now are durable. While the node has
    /// children, the driver must also poll when the store's replication log invokes its callback.
    pub fn poll(&mut self, env: UpstreamEnv<'_>) -> Vec<Action> {
        self.sync_with_source(env.source);
        while let Some((&id, caller)) = self.callers.first_key_value()
            && env.now >= caller.accepted_at + HELLO_TIMEOUT
        {
            self.refuse(id, Refusal::TooSlow);
        }
        self.deadline = self.callers.values().next().map(|caller| caller.accepted_at + HELLO_TIMEOUT);
        if let Some(source) = env.source.filter(|_| !self.children.is_empty()) {
            self.for_each_child(
                |child| if env.now >= child.timeout_at() { Err(Refusal::TooSlow) } else { Ok(()) },
            );
            self.continue_sessions(source, env.now);
            self.start_sessions(source, env.now);
            self.run_feed(source, env.now);
            self.send_queued_frames(source, env.now);
            self.update_deadline(source, env.now);
        }
        let deadlines = [self.deadline, self.branch.poll(env.now), self.release_tallies(env.now)];
        self.deadline = deadlines.into_iter().flatten().min();
        std::mem::take(&mut self.actions)
    }

    /// Sets the number of children that the node accepts. A lower number disconnects no child.
    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
    }

    /// Sets what the children are told about the roster. The next poll sends it if it has changed.
    pub fn set_roster_notice(&mut self, notice: RosterNotice) {
        if self.roster_notice.as_ref() != Some(&notice) {
            for child in self.children.values_mut() {
                child.outbox.send(&Control::Roster(notice.clone()));
            }
            self.roster_notice = Some(notice);
        }
    }

    /// Removes and returns the changes for a member's roster. The driver must call this after each poll.
    pub fn take_roster_changes(&mut self) -> Vec<(RunId, Option<Received>)> {
        std::iter::from_fn(|| self.branch.take_change()).collect()
    }

    /// Returns the time by which the driver must poll again.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }

    pub fn has_children(&self) -> bool {
        !self.children.is_empty()
    }

    /// Returns whether the node has a child or a caller, and must therefore supply a source.
    pub fn has_connections(&self) -> bool {
        self.has_children() || !self.callers.is_empty()
    }

    pub fn status(&self) -> UpstreamStatus {
        UpstreamStatus {
            children: self.children.len(),
            sessions: self
                .children
                .values()
                .filter(|child| child.session().is_some() || child.is_walking())
                .count(),
            subtree: self.subtree(),
            ..self.status.clone()
        }
    }

    /// Returns the summary of all followers below this node.
    pub(crate) fn subtree(&self) -> FleetSummary {
        let mut subtree = FleetSummary::default();
        self.children.values().for_each(|child| subtree.add(&child.heartbeat.subtree));
        subtree
    }

    pub(crate) fn vacancy(&self) -> Vacancy {
        Slots { children: &self.children, capacity: self.capacity, zone: self.zone.as_deref() }.vacancy()
    }

    /// Disconnects the children if the source is gone or has another lineage, and tells them of a new path.
    fn sync_with_source(&mut self, source: Option<&Source>) {
        let current = source.map(|source| (&source.lineage, &source.path));
        if current == self.announced.as_ref().map(|(lineage, path)| (lineage, path)) {
            return;
        }
        match (source, &self.announced) {
            (Some(source), Some((lineage, _))) if source.lineage == *lineage => {
                let path = Control::Path(source.path.clone());
                self.children.values_mut().for_each(|child| child.outbox.send(&path));
            }
            _ => self.for_each_child(|_| Err(Refusal::NotReady)),
        }
        self.announced = source.map(|source| (source.lineage, source.path.clone()));
    }

    fn handle_caller_bytes(&mut self, id: u64, bytes: &[u8], env: UpstreamEnv<'_>) -> Result<(), Refusal> {
        let Some(mut caller) = self.callers.remove(&id) else { return Ok(()) };
        caller.reader.push(bytes);
        match caller.reader.next_child_frame(HANDSHAKE_BYTES_MAX) {
            Ok(Some(ChildFrame::Hello(hello))) => self.handle_hello(id, caller, *hello, None, env),
            Ok(Some(ChildFrame::ScopedHello(hello, scope))) => {
                self.handle_hello(id, caller, *hello, Some(scope), env)
            }
            Ok(Some(ChildFrame::DirectReport(report))) => self.handle_direct_report(id, &caller, report, env),
            Ok(None) => {
                self.callers.insert(id, caller);
                Ok(())
            }
            Ok(Some(_)) | Err(_) => Err(Refusal::Protocol),
        }
    }

    fn handle_direct_report(
        &mut self,
        id: u64,
        caller: &Caller,
        report: Arc<Report>,
        env: UpstreamEnv<'_>,
    ) -> Result<(), Refusal> {
        let grant = env.authorizer.authorize(caller.access_token.as_deref()).ok_or(Refusal::Token)?;
        let batch = ReportBatch { changed: vec![report], gone: Vec::new() };
        self.branch.apply(None, grant.token_name.as_deref(), batch, env.now)?;
        // Any other response makes the caller try its next seed too.
        let reaches_member = self.roster_notice.as_ref().is_some_and(|notice| notice.reaches_member);
        self.close(id, &if reaches_member { Control::ReportsReceived } else { Control::Keepalive });
        Ok(())
    }

    fn handle_hello(
        &mut self,
        id: u64,
        caller: Caller,
        hello: Hello,
        scope: Option<Scope>,
        env: UpstreamEnv<'_>,
    ) -> Result<(), Refusal> {
        let source = env.source.ok_or(Refusal::NotReady)?;
        let mut grant = env.authorizer.authorize(caller.access_token.as_deref()).ok_or(Refusal::Token)?;
        self.check_scope(scope.as_ref(), &grant, source)?;
        grant.may_relay |= !self.rules.is_enabled(Rule::RelayNeedsRight);
        // Any caller may be redirected to a relay, so one with fewer keys than this node counts as a leaf.
        grant.may_relay &= includes(scope.as_ref(), source.scope.as_ref());
        let relay_address =
            hello.heartbeat.relay_address.as_ref().filter(|_| hello.is_relay && grant.may_relay);
        let demoted_until =
            relay_address.and_then(|address| self.demotions.demoted_until(&address.url, env.now));
        grant.may_relay &= demoted_until.is_none();
        let child_bounds = self.check_lineage(&hello, source)?;
        // A follower that reconnects may still hold a slot through its old connection.
        let is_old_link = |child: &Child| child.id == hello.id && child.grant.token_name == grant.token_name;
        if hello.current_position.is_none()
            && let Some((&old_id, _)) = self.children.iter().find(|(_, child)| is_old_link(child))
        {
            self.close(old_id, &Control::Keepalive);
        }
        let slots = Slots { children: &self.children, capacity: self.capacity, zone: self.zone.as_deref() };
        let displaced = match slots.place(&hello, &grant, source, &mut self.rng) {
            Placement::Accept => None,
            Placement::Displace(leaf) => Some(leaf),
            // A relay that is unreachable itself must not get the slot for which a leaf is waiting.
            Placement::Refuse(Refusal::Full)
                if demoted_until.is_none() && self.free_slot_of_unreachable_relay(&hello, env.now) =>
            {
                None
            }
            Placement::Refuse(refusal) => return Err(refusal),
            Placement::Redirect(address) => {
                self.status.redirects += 1;
                self.close(id, &Control::Redirect { address, lineage: source.lineage });
                return Ok(());
            }
        };
        let bounds = source.bounds_for(child_bounds);
        if !bounds.includes(child_bounds) && self.rules.is_enabled(Rule::RejectOlderRounds) {
            return Err(Refusal::Watermark);
        }
        // The log must be running before the child's first snapshot is taken.
        source.store.replication_log();
        let mut child = Child::new(caller, hello, grant, child_bounds, self.rules, env.now);
        child.demoted_until = demoted_until;
        child.scope = scope.map(|scope| TrackedScope::new(scope, &source.store));
        child.outbox.send(&Control::Welcome(Welcome {
            lineage: source.lineage,
            digest_key: source.digest_key.clone(),
            bounds,
            requires_token: source.requires_token || env.authorizer.requires_token(),
        }));
        child.outbox.send(&Control::Path(source.path.clone()));
        if let Some(notice) = &self.roster_notice {
            child.outbox.send(&Control::Roster(notice.clone()));
        }
        self.children.insert(id, child);
        displaced.into_iter().for_each(|leaf| self.displace(leaf, source));
        Ok(())
    }

    /// Records that the caller could not use the relays that it excludes. Returns whether one of them has lost its slot.
    fn free_slot_of_unreachable_relay(&mut self, hello: &Hello, now: Duration) -> bool {
        let unreachable = self.children.iter_mut().find_map(|(id, child)| {
            let url =
                child.relay_address().filter(|address| hello.excluded.contains(&address.url))?.url.clone();
            let Heartbeat { vacancy, subtree, .. } = &child.heartbeat;
            let is_unused = vacancy.for_leaf == Some(0) && subtree.follower_count() == 1;
            (is_unused && (child.failed_referrals.record(now) || self.demotions.was_demoted(&url, now)))
                .then_some((*id, url))
        });
        let Some((id, url)) = unreachable else { return false };
        tracing::warn!(relay = %url, "followers cannot reach a relay at its --relay URL, so it loses its slot");
        self.demotions.demote(&url, now);
        self.refuse(id, Refusal::Full);
        true
    }

    /// Checks that the caller can use this node's data, and returns the GC bounds that it has in this lineage.
    fn check_lineage(&self, hello: &Hello, source: &Source) -> Result<Bounds, Refusal> {
        match hello.replica {
            Some((lineage, bounds)) if lineage == source.lineage => Ok(bounds),
            Some((lineage, _))
                if hello.is_filled
                    && !source.lineage.succeeds(&lineage)
                    && self.rules.is_enabled(Rule::ResetNeedsSeed) =>
            {
                Err(if lineage.cluster == source.lineage.cluster {
                    Refusal::Generation
                } else {
                    Refusal::Cluster
                })
            }
            _ => Ok(Bounds::default()),
        }
    }

    /// Disconnects a leaf that has lost its slot, and sends it to a relay if one has a slot.
    fn displace(&mut self, leaf: u64, source: &Source) {
        let zone = self.children.get(&leaf).and_then(|leaf| leaf.zone.as_deref());
        let slots = Slots { children: &self.children, capacity: self.capacity, zone: self.zone.as_deref() };
        match slots.nearest_relay(zone, false, |_, _| true, &mut self.rng) {
            Some((_, address)) => self.close(leaf, &Control::Redirect { address, lineage: source.lineage }),
            None => self.refuse(leaf, Refusal::Full),
        }
    }

    fn continue_sessions(&mut self, source: &Source, now: Duration) {
        /// The longest work that a pause makes up for, because a stalled disk must not stop the sessions for long.
        const WORK_MAX: Duration = Duration::from_millis(50);
        // The next poll closely follows a slice that has produced data, so it shows how long the slice took.
        if let Some(since) = self.sessions_running_since.take() {
            let paused_percent = source.session_paused_percent.min(99);
            let pause = now.saturating_sub(since).min(WORK_MAX) * paused_percent / (100 - paused_percent);
            self.sessions_paused_until = self.sessions_paused_until.max(now + pause);
        }
        if now < self.sessions_paused_until {
            return;
        }
        let bytes_before = self.produced_bytes();
        self.for_each_child(|child| {
            if child.is_session_runnable() { child.continue_session(source, now) } else { Ok(()) }
        });
        let has_walked = self.continue_walks(source, now);
        let bytes = self.produced_bytes().saturating_sub(bytes_before);
        self.sessions_running_since = (bytes > 0 || has_walked).then_some(now);
        if let Some(rate) = source.session_bytes_per_second {
            self.sessions_paused_until =
                now + Duration::from_micros(bytes.saturating_mul(1_000_000) / rate.max(1));
        }
    }

    fn produced_bytes(&self) -> u64 {
        self.children.values().map(|child| child.outbox.produced_bytes).sum()
    }

    /// Starts sessions for the waiting children: first for those that only lack recent changes, then for
    /// relays, and otherwise in the order of their arrival.
    fn start_sessions(&mut self, source: &Source, now: Duration) {
        let mut waiting: Vec<_> = self
            .children
            .iter()
            .filter_map(|(id, child)| {
                let due_at = child.session_due_at(source).filter(|due_at| *due_at <= now)?;
                let is_overdue = now >= due_at + SESSION_TURN;
                Some(((!is_overdue, !child.is_filled, !child.is_relay, due_at), *id, child.is_filled))
            })
            .collect();
        waiting.sort_unstable();
        // Once an initial sync cannot start, no later one can. Skipping them keeps this loop linear.
        let mut can_start_initial_sync = true;
        for (_, id, is_filled) in waiting {
            if !is_filled && !can_start_initial_sync {
                continue;
            }
            let running = || self.children.values().filter(|child| child.session().is_some());
            let has_capacity = running().count() < SESSIONS_MAX
                && (is_filled || running().filter(|child| !child.is_filled).count() < INITIAL_SYNCS_MAX);
            if has_capacity || self.preempt_session(is_filled, now) {
                self.children.get_mut(&id).into_iter().for_each(|child| child.start_session(source, now));
            } else if is_filled {
                break;
            } else {
                can_start_initial_sync = false;
            }
        }
    }

    /// Aborts one session that has used up its turn, and returns whether there was one.
    fn preempt_session(&mut self, is_for_filled_child: bool, now: Duration) -> bool {
        let has_used_turn = |child: &&mut Child| {
            (is_for_filled_child || !child.is_filled)
                && child.session().is_some_and(|session| {
                    now >= session.started_at
                        + if session.has_sent_entries { SESSION_TURN } else { SESSION_TURN_MAX }
                })
        };
        self.children.values_mut().find(has_used_turn).map(|child| child.abort_round(now)).is_some()
    }

    fn run_feed(&mut self, source: &Source, now: Duration) {
        self.for_each_child(|child| child.send_wanted_entries(source));
        let mut feed = FeedReader::new(source, self.rules);
        self.children.values_mut().for_each(|child| child.skip_changes_outside_scope(feed.end));
        if now >= self.next_feed_at {
            self.children.values_mut().for_each(|child| child.start_feed_round(source, feed.end, now));
            let changes = feed.end.0.abs_diff(std::mem::replace(&mut self.fed_up_to, feed.end).0);
            if changes > 0 {
                let interval = FEED_INTERVAL_PER_CHANGE * u32::try_from(changes).unwrap_or(u32::MAX);
                (self.fed_at, self.next_feed_at) =
                    (now, now + interval.clamp(FEED_INTERVAL_MIN, FEED_INTERVAL_MAX));
            }
        }
        self.for_each_child(|child| child.continue_feed_round(source, &mut feed, now));
        self.for_each_child(|child| child.interleave(source, &mut feed, now));
    }

    fn send_queued_frames(&mut self, source: &Source, now: Duration) {
        // During the pause between two feed rounds, a keepalive would postpone the round that is due.
        let may_send_keepalives = now >= self.next_feed_at || now == self.fed_at;
        for (id, child) in &mut self.children {
            if may_send_keepalives {
                child.send_keepalive_if_due(source, now);
            }
            let (chunks, entry_count) = child.outbox.take();
            if !chunks.is_empty() {
                self.status.entries_sent += entry_count;
                self.status.bytes_sent += chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
                self.actions.push(Action::Send { connection: Connection::Child(*id), chunks });
            }
        }
    }

    fn update_deadline(&mut self, source: &Source, now: Duration) {
        let feed_deadline = if now < self.next_feed_at {
            Some(self.next_feed_at)
        } else {
            (!source.store.replication_log().notify_after(self.fed_up_to)).then_some(now)
        };
        let child_deadlines = self.children.values().flat_map(|child| {
            [
                Some(child.timeout_at()),
                Some(child.keepalive_at(source).max(self.next_feed_at)),
                child.early_entries_due_at(self.fed_up_to),
                child.is_feed_runnable().then_some(now),
                child.has_unsent_changes(source, self.fed_up_to).then_some(self.next_feed_at),
                child.is_session_runnable().then_some(self.sessions_paused_until),
                child.walk_due_at(source).map(|due_at| due_at.max(self.sessions_paused_until).max(now)),
                // A session that is already due waits for another to end, which causes a poll.
                child.session_due_at(source).filter(|due_at| *due_at > now),
            ]
        });
        self.deadline = child_deadlines.chain([feed_deadline, self.deadline]).flatten().min();
    }

    /// Runs `work` for each child, and disconnects the children for which it fails.
    fn for_each_child(&mut self, mut work: impl FnMut(&mut Child) -> Result<(), Refusal>) {
        let failures: Vec<_> =
            self.children.iter_mut().filter_map(|(id, child)| Some((*id, work(child).err()?))).collect();
        failures.into_iter().for_each(|(id, refusal)| self.refuse(id, refusal));
    }

    fn refuse(&mut self, id: u64, refusal: Refusal) {
        tracing::debug!(reason = refusal.name(), "refused a follower");
        *self.status.refusals.entry(refusal).or_default() += 1;
        self.close(id, &Control::Refuse(refusal));
    }

    fn remove_connection(&mut self, id: u64) {
        self.callers.remove(&id);
        if let Some(child) = self.children.remove(&id) {
            self.branch.remove_child(id);
            self.retain_tallies(child);
        }
    }

    /// Closes a connection after a last frame. Frames that are still in the child's outbox are dropped.
    fn close(&mut self, id: u64, last_frame: &Control) {
        self.remove_connection(id);
        let connection = Connection::Child(id);
        self.actions.push(Action::Send { connection, chunks: vec![codec::encode_control(last_frame)] });
        self.actions.push(Action::Close { connection });
    }
}
