//! The simulated cluster, its clock, and the findings of a run.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use api::reports::AgentReport;
use bundle::archive::{Archive, Content, File, PART_BYTES};
use bundle::index::Fields;
use bundle::record::{Revision, RevisionId};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub const BUNDLE: &str = "web";
pub const BAKE_MS: u32 = 3_000;
pub const SKEW_MS: u64 = 60_000;
const STEP_MS: u64 = 250;

/// A change of the environment that defeats one rule.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Sabotage {
    /// R2.
    PartsWithoutQuorum,
    /// R5.
    PruneUnlistedParts,
    /// R6.
    ReadsWithoutQuorum,
    /// R7.
    NoClock,
    /// R8.
    ForgetHighest,
    /// R10.
    HideUnfinished,
    /// R12.
    ForgetPending,
    /// R15.
    OverstateHealth,
    /// R18.
    AssumeDelivery,
    IgnoreCheck,
}

/// The files of a revision.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    A,
    B,
    C,
    FailsReload,
    FailsCheck,
    Unhealthy,
    SilencesHost,
    /// It is healthy on one host, and causes an outage once it runs on three.
    Overloads,
    Last,
}

impl Kind {
    pub const ALL: [Self; 9] = [
        Self::A,
        Self::B,
        Self::C,
        Self::FailsReload,
        Self::FailsCheck,
        Self::Unhealthy,
        Self::SilencesHost,
        Self::Overloads,
        Self::Last,
    ];

    /// Returns an archive of two parts.
    pub fn archive(self) -> &'static Archive {
        static ARCHIVES: LazyLock<[Archive; 9]> = LazyLock::new(|| {
            Kind::ALL.map(|kind| {
                let bytes = StdRng::seed_from_u64(kind as u64).random_iter().take(PART_BYTES).collect();
                Archive::pack(&[("file".into(), File { bytes, is_executable: false })].into()).unwrap()
            })
        });
        &ARCHIVES[self as usize]
    }

    pub fn of(content: Content) -> Self {
        Self::ALL.into_iter().find(|kind| kind.archive().content == content).unwrap()
    }

    pub fn is_bad(self) -> bool {
        matches!(self, Self::FailsReload | Self::FailsCheck | Self::Unhealthy | Self::SilencesHost)
    }
}

/// The member, and the name and the number of a host.
type ReportKey = (usize, String, usize);
/// A part, or `None` for the index.
pub type Key = Option<(RevisionId, usize)>;
/// For each key, the numbers of the writes that a node has seen, and whether each has been deleted.
pub type Node = BTreeMap<Key, BTreeMap<usize, bool>>;

#[derive(Default)]
pub struct World {
    rng: Option<RefCell<StdRng>>,
    sabotage: Option<Sabotage>,
    pub kept_revisions: usize,
    pub now: Cell<Duration>,
    pub is_calm: Cell<bool>,
    /// Every health check fails until this time.
    pub outage_until: Cell<Duration>,
    /// The gate command runs until this time.
    pub gate_until: Cell<Duration>,
    pub is_interrupted: Cell<bool>,
    pub hides_reports: Cell<bool>,
    /// Three members, and then three followers.
    pub nodes: RefCell<[Node; 6]>,
    /// The field and the value of each write.
    pub writes: RefCell<Vec<(Bytes, Bytes)>>,
    pub isolated: Cell<Option<usize>>,
    /// The last report of each agent at each member, with the time of its arrival.
    pub reports: RefCell<BTreeMap<ReportKey, (Duration, AgentReport)>>,
    /// The files of each announced ID, and the thresholds of its records after the first.
    pub announced: RefCell<BTreeMap<String, (Kind, BTreeSet<u32>)>>,
    /// The hosts that have answered a census, by number, each with the ID of the revision.
    pub answers: RefCell<BTreeSet<(usize, String)>>,
    pub successes: RefCell<Vec<RevisionId>>,
    /// The source and the ID of each revert.
    pub reverts: RefCell<Vec<(RevisionId, RevisionId)>>,
    pub violations: RefCell<BTreeSet<&'static str>>,
    pub events: RefCell<Vec<&'static str>>,
}

impl World {
    pub fn new(seed: u64, sabotage: Option<Sabotage>) -> Self {
        let (rng, kept_revisions) = (Some(StdRng::seed_from_u64(seed).into()), 1 + seed as usize % 2);
        Self { rng, sabotage, kept_revisions, is_calm: true.into(), ..Self::default() }
    }

    pub fn pick(&self, count: usize) -> usize {
        self.rng.as_ref().unwrap().borrow_mut().random_range(0..count)
    }

    pub fn fault(&self, probability: f64) -> bool {
        !self.is_calm.get() && self.rng.as_ref().unwrap().borrow_mut().random_bool(probability)
    }

    pub fn has(&self, sabotage: Sabotage) -> bool {
        self.sabotage == Some(sabotage)
    }

    pub fn require(&self, condition: bool, violation: &'static str) {
        self.violations.borrow_mut().extend((!condition).then_some(violation));
    }

    pub fn note(&self, event: &'static str) {
        self.events.borrow_mut().push(event);
    }

    pub fn skip_ms(&self, millis: u64) {
        self.now.update(|now| now + Duration::from_millis(millis));
    }

    pub fn tick(&self) {
        self.skip_ms(STEP_MS);
    }

    pub fn read(&self, node: usize, key: Key) -> Fields {
        let (nodes, writes) = (self.nodes.borrow(), self.writes.borrow());
        let live = nodes[node].get(&key).into_iter().flatten().filter(|(_, is_deleted)| !**is_deleted);
        live.map(|(number, _)| writes[*number].clone()).collect()
    }

    pub fn delete(&self, node: usize, key: Key, matches: impl Fn(&Bytes) -> bool) {
        for (number, is_deleted) in self.nodes.borrow_mut()[node].get_mut(&key).into_iter().flatten() {
            *is_deleted |= matches(&self.writes.borrow()[*number].0);
        }
    }

    pub fn live_parts(&self, node: usize) -> Vec<(RevisionId, usize)> {
        self.nodes.borrow()[node]
            .keys()
            .filter(|key| !self.read(node, **key).is_empty())
            .flatten()
            .copied()
            .collect()
    }

    pub fn has_parts(&self, node: usize, revision: Revision) -> bool {
        (0..revision.content.parts).all(|number| !self.read(node, Some((revision.id, number))).is_empty())
    }

    pub fn send(&self, from: usize, to: usize, key: Key) {
        let mut nodes = self.nodes.borrow_mut();
        for (number, is_deleted) in nodes[from].get(&key).cloned().into_iter().flatten() {
            *nodes[to].entry(key).or_default().entry(number).or_default() |= is_deleted;
        }
    }

    fn differing_keys(&self, from: usize, to: usize) -> Vec<Key> {
        let nodes = self.nodes.borrow();
        nodes[from]
            .iter()
            .filter(|(key, entry)| nodes[to].get(key) != Some(entry))
            .map(|(key, _)| *key)
            .collect()
    }

    pub fn replicate_one_key(&self) {
        let (from, to) = (self.pick(3), self.pick(6));
        let keys = self.differing_keys(from, to);
        if !keys.is_empty() && (to >= 3 || ![Some(from), Some(to)].contains(&self.isolated.get())) {
            self.send(from, to, keys[self.pick(keys.len())]);
        }
    }

    fn refill(&self, member: usize) {
        (0..3).for_each(|from| {
            self.differing_keys(from, member).into_iter().for_each(|key| self.send(from, member, key))
        });
    }

    pub fn lose_disk(&self) {
        let member = self.pick(3);
        self.nodes.borrow_mut()[member].clear();
        self.reports.borrow_mut().retain(|(holder, ..), _| *holder != member);
        self.refill(member);
    }

    /// Makes all nodes equal. In a real cluster, the watermark removes lost writes from the followers.
    pub fn converge(&self) {
        self.refill(0);
        let merged = self.nodes.borrow()[0].clone();
        self.nodes.borrow_mut().fill(merged);
    }
}
