//! Keeps a follower's report for the roster current, and passes the changes of its branch to its upstream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::link::Link;
use super::{Follower, FollowerConfig};
use crate::event::Action;
use crate::frames::{ChildFrame, SILENT_INTERVALS_MAX, to_millis};
use crate::roster::report::have_same_kinds;
use crate::roster::{Activity, Barrier, Report, ReportBatch, ReportedWarning, RosterNotice};

/// The lowest staleness that a report states. The higher ones are this times a power of two.
const STALENESS_STEP: Duration = Duration::from_secs(10);
/// The pause between two frames of reports, in which changes accumulate.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The details of warnings may contain figures that keep changing, so they are updated only this often.
const DETAIL_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Reporter {
    pub report: Arc<Report>,
    is_sent: bool,
    /// The link on which reports are sent, and whether they reach a member from there.
    route: Option<(u64, bool)>,
    /// For each origin, the barrier to pass next and the time at which the follower learned of it. A later barrier waits
    /// for its turn, so that a stream of them cannot keep the follower from passing any.
    pending: BTreeMap<u64, (Barrier, Duration)>,
    next_batch_at: Duration,
    next_details_at: Duration,
}

impl FollowerConfig {
    /// Returns the report of a follower that has just started.
    pub fn initial_report(&self) -> Report {
        Report {
            run: self.run,
            number: 0,
            name: self.name.as_str().into(),
            zone: self.zone.as_deref().map(Into::into),
            version: self.version.as_str().into(),
            is_relay: self.relay_address.is_some(),
            heartbeat_interval_ms: u32::try_from(self.heartbeat_interval.as_millis()).unwrap_or(u32::MAX),
            activity: Activity::Disconnected,
            is_direct: false,
            upstream: None,
            staleness_ms: None,
            warnings: self.scope.iter().map(ReportedWarning::for_scope).collect(),
            passed: Box::default(),
        }
    }
}

impl Reporter {
    pub fn new(config: &FollowerConfig) -> Self {
        Self {
            report: Arc::new(config.initial_report()),
            is_sent: false,
            route: None,
            pending: BTreeMap::new(),
            next_batch_at: Duration::ZERO,
            next_details_at: Duration::ZERO,
        }
    }

    pub fn reaches_member(&self) -> bool {
        self.route.is_some_and(|(_, reaches_member)| reaches_member)
    }

    /// Starts a new report, and returns it for editing.
    fn revise(&mut self) -> &mut Report {
        self.is_sent = false;
        let report = Arc::make_mut(&mut self.report);
        report.number = report.number.saturating_add(1);
        report
    }

    fn update_link(&mut self, link: Option<&Link>) {
        let notice = link.and_then(|link| link.roster_notice.as_ref());
        let route = link.zip(notice).map(|(link, notice)| (link.connection, notice.reaches_member));
        let activity =
            match link.is_some_and(|link| link.path.relays.is_empty() || link.path.member_url.is_some()) {
                true => Activity::Connected,
                false => Activity::Disconnected,
            };
        // A new route needs a new number, which overrides the copies on the old route and the direct reports.
        if std::mem::replace(&mut self.route, route) != route || activity != self.report.activity {
            let report = self.revise();
            (report.activity, report.upstream) =
                (activity, notice.map(|notice| notice.upstream_name.clone()));
        }
    }

    fn update_staleness(&mut self, staleness: Option<Duration>) {
        let floor_ms = u64::from(self.report.heartbeat_interval_ms) * u64::from(SILENT_INTERVALS_MAX);
        let round_up = |staleness: Duration| {
            let steps = to_millis(staleness).max(floor_ms).div_ceil(to_millis(STALENESS_STEP));
            steps.next_power_of_two().saturating_mul(to_millis(STALENESS_STEP))
        };
        // A staleness that hovers around a step keeps the higher one.
        let staleness_ms = staleness.map(|staleness| {
            self.report
                .staleness_ms
                .unwrap_or(0)
                .min(round_up(staleness.saturating_mul(2)))
                .max(round_up(staleness))
        });
        if staleness_ms != self.report.staleness_ms {
            self.revise().staleness_ms = staleness_ms;
        }
    }

    fn update_barriers(&mut self, announced: &[Barrier], staleness: Option<Duration>, now: Duration) {
        let is_announced = |origin: u64| announced.iter().any(|barrier| barrier.origin == origin);
        self.pending.retain(|origin, _| is_announced(*origin));
        for latest in announced {
            if let Some(&(barrier, learned_at)) = self.pending.get(&latest.origin)
                && staleness.is_some_and(|staleness| staleness < now.saturating_sub(learned_at))
            {
                self.pending.remove(&barrier.origin);
                let report = self.revise();
                let others = report
                    .passed
                    .iter()
                    .filter(|other| other.origin != barrier.origin && is_announced(other.origin));
                report.passed = others.copied().chain([barrier]).collect();
            }
            if !self.report.has_passed(*latest) {
                self.pending.entry(latest.origin).or_insert((*latest, now));
            }
        }
    }
}

impl Follower {
    /// Sets the warnings in the follower's report. The next poll sends them.
    pub fn set_warnings(&mut self, warnings: Vec<ReportedWarning>, now: Duration) {
        let reporter = &mut self.reporter;
        let warnings = reporter.report.warnings_for(warnings);
        let known = &reporter.report.warnings;
        if *known != warnings && (now >= reporter.next_details_at || !have_same_kinds(known, &warnings)) {
            reporter.revise().warnings = warnings;
            reporter.next_details_at = now + DETAIL_INTERVAL;
            self.deadline = Some(now);
        }
    }

    /// Returns the actions that tell the upstream of a clean stop. The follower must not be polled afterwards.
    pub fn announce_stop(&mut self) -> Vec<Action> {
        (self.reporter.report, self.reporter.is_sent) =
            (Arc::new(Report::clone(&self.reporter.report).stopped()), false);
        while self.has_unsent_reports() {
            self.send_reports();
        }
        self.flush_link();
        self.close_link();
        std::mem::take(&mut self.actions)
    }

    /// Updates the report, and a relay's notice to its children.
    pub(super) fn update_report(&mut self, now: Duration) {
        let staleness = self.replica.as_ref().and_then(|replica| replica.staleness(now));
        let notice = self.link.as_ref().and_then(|link| link.roster_notice.as_ref());
        let barriers = notice.map(|notice| notice.barriers.as_slice()).unwrap_or_default();
        let previous_link = self.reporter.route.map(|(link, _)| link);
        self.reporter.update_link(self.link.as_ref());
        self.reporter.update_staleness(staleness);
        self.reporter.update_barriers(barriers, staleness, now);
        let Some(relay) = &mut self.relay else { return };
        match self.reporter.route {
            None => relay.branch.discard_changes(),
            Some((link, _)) if Some(link) != previous_link => relay.branch.restart(),
            Some(_) => {}
        }
        relay.set_roster_notice(RosterNotice {
            upstream_name: self.config.name.as_str().into(),
            reaches_member: self.reporter.reaches_member(),
            barriers: barriers.to_vec(),
        });
    }

    /// Sends the next frame of reports, or returns the time at which it is due. Only one frame is in flight at a time.
    pub(super) fn poll_reports(&mut self, now: Duration) -> Option<Duration> {
        if !self.has_unsent_reports() || self.link.as_ref()?.has_reports_in_flight {
            return None;
        }
        if now < self.reporter.next_batch_at {
            return Some(self.reporter.next_batch_at);
        }
        self.reporter.next_batch_at = now + BATCH_INTERVAL;
        self.send_reports();
        None
    }

    fn has_unsent_reports(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.roster_notice.is_some())
            && (!self.reporter.is_sent || self.relay.as_ref().is_some_and(|relay| relay.branch.has_changes()))
    }

    fn send_reports(&mut self) {
        let Some(link) = &mut self.link else { return };
        let mut batch =
            self.relay.as_mut().map_or_else(ReportBatch::default, |relay| relay.branch.take_batch());
        // A child that was this relay's upstream a moment ago still reports on it, and must not speak for it.
        batch.changed.retain(|report| report.run != self.config.run);
        batch.gone.retain(|run| *run != self.config.run);
        if !std::mem::replace(&mut self.reporter.is_sent, true) {
            batch.changed.push(Arc::clone(&self.reporter.report));
        }
        link.send(&ChildFrame::Reports(batch));
        link.has_reports_in_flight = true;
    }
}
