//! What a follower says about itself, and the messages that carry it to a member.
//!
//! A *report* describes one *run* of a follower, which lasts from the start of its process to its end. Reports normally
//! travel up the tree, and hold for as long as the links that carried them. A follower that has no such way to a member
//! sends a *direct report* to a seed instead, on a connection of its own. That report holds for [`DIRECT_LIFETIME`].

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::frames::{HEARTBEAT_INTERVALS, is_valid_label};

/// How often a follower repeats an unchanged direct report.
pub const DIRECT_INTERVAL: Duration = Duration::from_secs(30);
pub const DIRECT_LIFETIME: Duration = Duration::from_secs(45);
/// A message ends with the report that takes it past about this size.
pub(crate) const BATCH_BYTES: usize = 32 << 10;
/// Each member has at most one barrier.
pub(crate) const BARRIERS_MAX: usize = 64;
pub(super) const WARNINGS_MAX: usize = 4;
pub(super) const DETAIL_BYTES_MAX: usize = 300;

/// The random ID of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId(pub u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub run: RunId,
    /// Orders the reports of a run. A direct report repeats the current number.
    pub number: u64,
    pub name: Arc<str>,
    pub zone: Option<Box<str>>,
    pub version: Box<str>,
    pub is_relay: bool,
    pub heartbeat_interval_ms: u32,
    pub activity: Activity,
    pub is_direct: bool,
    /// The name of the upstream.
    pub upstream: Option<Box<str>>,
    /// A coarse upper bound, so that the report of a healthy follower never changes.
    pub staleness_ms: Option<u64>,
    /// Read this through [`Report::scope`] and [`Report::problems`].
    pub warnings: Box<[ReportedWarning]>,
    pub passed: Box<[Barrier]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    /// A chain of links connects the follower to a member.
    Connected,
    Disconnected,
    /// The run has ended with a clean stop.
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedWarning {
    pub kind: Box<str>,
    pub detail: Box<str>,
}

/// A point in time that a member announces to all followers. A follower has *passed* a barrier once it has every write that
/// a majority of the members had when it learned of that barrier. No clocks are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Barrier {
    /// The ID of the member's roster.
    pub origin: u64,
    /// A later barrier of the same origin has a higher number.
    pub number: u64,
}

/// What an upstream tells its children about the roster. A follower reports only after it has received this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterNotice {
    pub upstream_name: Box<str>,
    /// Whether the upstream is a member, or can pass reports on to one.
    pub reaches_member: bool,
    pub barriers: Vec<Barrier>,
}

/// The changes among a follower and all followers below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportBatch {
    pub changed: Vec<Arc<Report>>,
    pub gone: Vec<RunId>,
}

impl ReportedWarning {
    /// Shortens the detail to its limit, and removes control characters.
    pub fn new(kind: &str, detail: &str) -> Self {
        let fitting = detail
            .char_indices()
            .take_while(|(index, character)| index + character.len_utf8() <= DETAIL_BYTES_MAX);
        let detail: String =
            fitting.map(|(_, character)| character).filter(|character| !character.is_control()).collect();
        Self { kind: kind.into(), detail: detail.into() }
    }
}

impl Report {
    /// Returns the last report of the run.
    #[must_use]
    pub fn stopped(self) -> Self {
        Self {
            number: u64::MAX,
            activity: Activity::Stopped,
            warnings: self.warnings_for(Vec::new()),
            ..self
        }
    }

    /// Returns this report as a direct one, with newer facts.
    #[must_use]
    pub fn direct(self, staleness_ms: Option<u64>, warnings: Vec<ReportedWarning>) -> Self {
        Self { is_direct: true, staleness_ms, warnings: self.warnings_for(warnings), ..self }
    }

    /// Returns whether both reports have the same activity and the same kinds of warnings.
    pub fn has_condition_of(&self, other: &Self) -> bool {
        self.activity == other.activity && have_same_kinds(&self.warnings, &other.warnings)
    }

    pub fn has_passed(&self, barrier: Barrier) -> bool {
        self.passed.iter().any(|passed| passed.origin == barrier.origin && passed.number >= barrier.number)
    }

    /// Estimates the size of the encoded report.
    pub(crate) fn bytes(&self) -> usize {
        let warnings = self.warnings.iter().map(|warning| 32 + warning.kind.len() + warning.detail.len());
        32 + self.labels().map(str::len).chain(warnings).sum::<usize>() + size_of_val(&*self.passed)
    }

    fn labels(&self) -> impl Iterator<Item = &str> {
        [&*self.name, &*self.version].into_iter().chain(self.zone.as_deref()).chain(self.upstream.as_deref())
    }

    pub(crate) fn is_valid(&self) -> bool {
        let is_valid_warning = |ReportedWarning { kind, detail }: &ReportedWarning| {
            is_valid_label(kind) && detail.len() <= DETAIL_BYTES_MAX && !detail.contains(char::is_control)
        };
        self.labels().all(is_valid_label)
            && HEARTBEAT_INTERVALS.contains(&Duration::from_millis(self.heartbeat_interval_ms.into()))
            && self.warnings.len() <= WARNINGS_MAX
            && self.warnings.iter().all(is_valid_warning)
            && self.passed.len() <= BARRIERS_MAX
    }
}

pub(crate) fn have_same_kinds(a: &[ReportedWarning], b: &[ReportedWarning]) -> bool {
    a.iter().map(|warning| &warning.kind).eq(b.iter().map(|warning| &warning.kind))
}

impl RosterNotice {
    pub(crate) fn is_valid(&self) -> bool {
        is_valid_label(&self.upstream_name) && self.barriers.len() <= BARRIERS_MAX
    }
}
