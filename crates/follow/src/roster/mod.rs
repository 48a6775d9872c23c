//! The *roster*: every member's list of all followers by name, including those that have vanished.
//!
//! Followers report their changes up the tree. Each member turns the reports of its branch into records, and sends the
//! changed records to the other members. The roster only informs operators, and replication never depends on it.
//!
//! | module | contents |
//! |---|---|
//! | `report` | what a follower says about itself |
//! | `scope` | how a report carries the scope |
//! | `branch` | the reports below one member or relay |
//! | `record` | what a member knows about one run of a follower |
//! | `exchange` | the messages between members |
//! | `file` | the saved form |
//! | `table` | the bounded table that holds reports and records |

pub(crate) mod branch;
mod exchange;
mod file;
mod record;
pub(crate) mod report;
mod scope;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::clock::Now;
use model::NodeId;

pub use self::branch::Received;
use self::exchange::{Holdings, Peer};
pub use self::file::{FILE_VERSION, SAVE_INTERVAL_MAX};
use self::record::{Presence, Record};
pub use self::record::{RecordKey, State};
pub use self::report::{
    Activity, Barrier, DIRECT_INTERVAL, DIRECT_LIFETIME, Report, ReportBatch, ReportedWarning, RosterNotice,
    RunId,
};
pub use self::table::{ReportTable, Row};

const TABLE_BYTES_MAX: usize = 40 << 20;
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The record of a replaced run stays for this long, so that it reaches the other members and outlasts direct reports.
const REPLACED_LIFETIME: Duration = Duration::from_secs(120);
const NAMESAKES_MAX: usize = 64;
const NAMES_PER_LOG_LINE: usize = 20;

/// A line of the roster.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a> {
    pub state: State,
    pub report: &'a Report,
    pub last_seen_ms: u64,
    /// An upper bound as of now, or `None` if the report gives none or no longer holds.
    pub staleness_ms: Option<u64>,
    /// Whether `report` still holds.
    pub is_present: bool,
    /// Whether another running follower has the same name.
    pub is_duplicate: bool,
}

impl Listed<'_> {
    /// Returns whether a wait for the barrier must continue because of this follower.
    pub fn holds_up(&self, barrier: Barrier) -> bool {
        self.state != State::Stopped && !self.report.has_passed(barrier)
    }
}

/// The state machine of one member's roster.
pub struct Roster {
    /// A random ID, which is new in each process.
    id: u64,
    retention: Duration,
    records: ReportTable<RecordKey, Record>,
    /// The newest report of each run in this member's branch.
    branch: BTreeMap<RunId, Received>,
    peers: BTreeMap<NodeId, Peer>,
    last_stamp: u64,
    /// The number of this member's latest barrier, and the time until which it is announced.
    barrier: (u64, Duration),
    swept_at: Duration,
    /// The holdings as of the last sweep.
    holdings: Holdings,
    revision: u64,
}

impl Roster {
    /// Creates an empty roster, which lists a missing or stopped follower for `retention`.
    pub fn new(id: u64, retention: Duration) -> Self {
        Self {
            id,
            retention,
            records: ReportTable::new(TABLE_BYTES_MAX),
            branch: BTreeMap::new(),
            peers: BTreeMap::new(),
            last_stamp: 0,
            barrier: (0, Duration::ZERO),
            swept_at: Duration::ZERO,
            holdings: Holdings::default(),
            revision: 0,
        }
    }

    /// Handles a change from [`crate::Upstream::take_roster_changes`].
    pub fn handle_change(&mut self, (run, received): (RunId, Option<Received>), now: Now) {
        let previous = match received {
            Some(received) => self.branch.insert(run, received),
            None => self.branch.remove(&run),
        };
        let claimed = self.claim(run, now);
        if let Some(previous) = previous.map(|previous| (Arc::clone(&previous.report.name), run))
            && claimed.as_ref() != Some(&previous)
            && let Some(record) = self.records.get(&previous).filter(|record| record.is_held_by(self.id))
        {
            // The stamp stays below that of any member to which the follower has moved.
            self.store(Record {
                stamp: record.stamp.saturating_add(1),
                ..record.lost(now.wall_ms, now.mono)
            });
        }
    }

    /// Makes this member the holder of a run, if its branch has the newest report. Returns the key of the new record.
    fn claim(&mut self, run: RunId, now: Now) -> Option<RecordKey> {
        let Received { report, account, .. } = self.branch.get(&run)?.clone();
        let key = (Arc::clone(&report.name), run);
        let is_newer = |known: &Record| {
            known.report.number > report.number || known.report.activity == Activity::Stopped
        };
        if self.records.get(&key).is_some_and(is_newer) {
            return None;
        }
        let presence =
            if report.activity == Activity::Stopped { Presence::Stopped } else { Presence::Present };
        let (holder, stamp) = (self.id, self.next_stamp(now));
        self.store(Record {
            report,
            account,
            presence,
            holder,
            stamp,
            seen_ms: now.wall_ms,
            absent_ms: 0,
            aged_at: now.mono,
        });
        self.outrank_stopped(&key, now);
        Some(key)
    }

    /// If this run has stopped, gives the linked runs of its name a later stamp. Otherwise the stop would hide their loss.
    fn outrank_stopped(&mut self, key: &RecordKey, now: Now) {
        if self.records.get(key).is_some_and(|record| record.presence == Presence::Stopped) {
            let linked = self.runs_of(&key.0).filter(|record| record.is_linked() && record.holder == self.id);
            for record in linked.cloned().collect::<Vec<_>>() {
                let stamp = self.next_stamp(now);
                self.store(Record { stamp, ..record });
            }
        }
    }

    fn next_stamp(&mut self, now: Now) -> u64 {
        // The gap is for the loss of the record with the last stamp.
        self.last_stamp = self.last_stamp.saturating_add(2).max(now.wall_ms.saturating_mul(1_000));
        self.last_stamp
    }

    fn store(&mut self, record: Record) {
        let key = record.key();
        self.last_stamp = self.last_stamp.max(record.stamp);
        self.revision +=
            u64::from(self.records.get(&key).is_none_or(|known| known.presence != record.presence));
        self.records.insert(key, record);
    }

    /// Stores a record that does not come from this member's branch, and corrects it if the run is in that branch.
    fn store_hearsay(&mut self, record: Record, now: Now) {
        let (key, is_present) = (record.key(), record.is_present());
        self.store(record);
        if !is_present {
            self.claim(key.1, now);
            self.outrank_stopped(&key, now);
        }
    }

    /// Merges a record from another member or from the file.
    fn merge(&mut self, record: Record, now: Now) {
        let is_news = match self.records.get(&record.key()) {
            Some(known) => {
                // A member that has restarted with a fast clock has overestimated its downtime.
                let is_younger = known.absent_for(now.mono).saturating_sub(record.absent_for(now.mono))
                    > SAVE_INTERVAL_MAX;
                (record.precedence(), is_younger) > (known.precedence(), false)
            }
            // The members would otherwise keep returning the records that the others have just dropped.
            None => {
                record.is_present()
                    || (self.records.has_room_for(&record) && !self.is_obsolete(&record, now.mono))
            }
        };
        if is_news {
            self.store_hearsay(record, now);
        }
    }

    /// Returns the records of a name. The limit bounds the work if a whole fleet has one name.
    fn runs_of(&self, name: &Arc<str>) -> impl Iterator<Item = &Record> {
        let range = (Arc::clone(name), RunId(0))..=(Arc::clone(name), RunId(u64::MAX));
        self.records.range(range).map(|(_, record)| record).take(NAMESAKES_MAX)
    }

    /// Returns whether a record can be dropped.
    fn is_obsolete(&self, record: &Record, now: Duration) -> bool {
        let absent_for = record.absent_for(now);
        // A record outlives its listing, because another member may restart from a file that still has the run as present.
        absent_for >= self.retention + record.grace() + SAVE_INTERVAL_MAX
            || (absent_for >= REPLACED_LIFETIME
                && self.runs_of(&record.report.name).any(|other| other.rank() > record.rank()))
    }

    /// Calls `visit` for each follower that is listed, in the order of their names.
    fn visit<'a>(&'a self, now: Now, mut visit: impl FnMut(&'a Record, Listed<'a>)) {
        let all: Vec<&Record> = self.records.range(..).map(|(_, record)| record).collect();
        for runs in all.chunk_by(|a, b| a.report.name == b.report.name) {
            let rank_max = runs.iter().map(|record| record.rank()).max();
            let is_duplicate = runs.iter().filter(|record| record.is_linked()).count() > 1;
            for record in runs.iter().filter(|record| record.is_present() || Some(record.rank()) == rank_max)
            {
                let is_expired = record.absent_for(now.mono) >= record.listed_for(self.retention);
                let Some(state) = record.state(now.mono).filter(|_| !is_expired) else { continue };
                let last_seen_ms = if record.is_linked() { now.wall_ms } else { record.seen_ms };
                let report_age_ms = now.wall_ms.saturating_sub(last_seen_ms);
                let staleness_ms = record
                    .report
                    .staleness_ms
                    .filter(|_| record.is_present())
                    .map(|ms| ms.saturating_add(report_age_ms));
                visit(
                    record,
                    Listed {
                        state,
                        report: &record.report,
                        last_seen_ms,
                        staleness_ms,
                        is_present: record.is_present(),
                        is_duplicate,
                    },
                );
            }
        }
    }

    /// Returns the followers, sorted by name and run.
    pub fn list(&self, now: Now) -> Vec<Listed<'_>> {
        let mut list = Vec::new();
        self.visit(now, |_, listed| list.push(listed));
        list
    }

    /// Removes the absent followers that `is_selected` accepts, and returns their names.
    pub fn forget(&mut self, is_selected: impl Fn(&Listed<'_>) -> bool, now: Now) -> Vec<Arc<str>> {
        let mut selected = Vec::new();
        self.visit(now, |record, listed| {
            selected.extend((!listed.is_present && is_selected(&listed)).then(|| record.clone()));
        });
        for record in &selected {
            let stamp = self.next_stamp(now);
            self.store(Record { presence: Presence::Forgotten, stamp, ..record.clone() });
        }
        selected.iter().map(|record| Arc::clone(&record.report.name)).collect()
    }

    /// Starts a barrier, and announces it or a later one at least until the monotonic time `until`.
    pub fn start_barrier(&mut self, until: Duration) -> Barrier {
        self.barrier = (self.barrier.0 + 1, self.barrier.1.max(until));
        Barrier { origin: self.id, number: self.barrier.0 }
    }

    fn own_barrier(&self, now: Duration) -> Option<Barrier> {
        (now < self.barrier.1).then_some(Barrier { origin: self.id, number: self.barrier.0 })
    }

    /// Returns the notice for the children of this member.
    pub fn notice(&self, member_name: &str, now: Duration) -> RosterNotice {
        let barriers = self.own_barrier(now).into_iter().chain(self.peers.values().filter_map(Peer::barrier));
        let barriers = barriers.take(report::BARRIERS_MAX).collect();
        RosterNotice { upstream_name: member_name.into(), reaches_member: true, barriers }
    }

    /// Does the work that is due, and returns the messages for the other members. A message may be lost.
    pub fn poll(&mut self, other_members: &[NodeId], now: Now) -> Vec<(NodeId, Bytes)> {
        let is_sweep_due = now.mono >= self.swept_at + SWEEP_INTERVAL;
        if is_sweep_due {
            self.check_peers(other_members, now);
            self.sweep(now);
        }
        self.poll_peers(other_members, is_sweep_due, now.mono)
    }

    /// Returns the time by which the driver must poll again. It must also poll after each call that changes the roster.
    pub fn next_deadline(&self) -> Option<Duration> {
        (self.is_active(self.swept_at) || self.peers.values().any(Peer::is_heard))
            .then(|| self.swept_at + SWEEP_INTERVAL)
    }

    /// Returns false in a cluster without followers, whose members then exchange nothing.
    fn is_active(&self, now: Duration) -> bool {
        !self.is_empty() || self.own_barrier(now).is_some()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns a number that rises whenever the roster should be saved.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Drops the obsolete records, and logs the followers that have gone missing since the last sweep.
    fn sweep(&mut self, now: Now) {
        for key in self.records.keys_where(|_, record| self.is_obsolete(record, now.mono)) {
            self.records.remove(&key);
        }
        let mut names = Vec::new();
        self.visit(now, |record, listed| {
            if listed.state == State::Missing && record.state(self.swept_at) != Some(State::Missing) {
                names.push(&*listed.report.name);
            }
        });
        if !names.is_empty() {
            let count = names.len();
            names.truncate(NAMES_PER_LOG_LINE);
            tracing::warn!(count, names = %names.join(","), "followers are missing; see `mangrove followers list --state missing`");
        }
        self.swept_at = now.mono;
    }
}
