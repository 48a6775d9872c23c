//! `/metrics`: what a node counts and measures, for Prometheus.
//!
//! `table` has every metric, with its help. What the node measures of itself it writes on the page itself: [`Service::measure`].
//!
//! But for requests and flushes nothing is kept here: each scrape asks the service and writes down what is so then. So no
//! label of a member that is gone outlives it, and what Prometheus is told never disagrees with what people are.
//!
//! The text is written by hand. `prometheus-client` writes only OpenMetrics, which promtool does not check, and wants each metric
//! described a second time. Requests are counted in arrays of atomics, without a lock or a look-up: about one in a hundred of the
//! instructions that the router takes for a GET (`examples/requests.rs`).

pub mod table;

use std::fmt::{Display, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::{Brake, Governor, Liveness, Repairs, WarningType};
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;

use self::table::*;
pub use self::table::{METRICS, Metric, MetricGroup, MetricKind};
use self::table::{PLACES, PROBLEMS, REQUEST_DURATION, REQUESTS, UNDER_WAY};
use crate::app::App;
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::NoQuery;
use crate::view::{ClusterView, DamageView, MemberView, Moment, agrees_until, lasts_ms, may_differ};

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Everything of this moment.
pub(crate) async fn metrics<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    let (cluster, repairs) = (app.service.cluster().await, app.service.repairs().await);
    let mut page = Encoder::default();
    show_state(&mut page, &cluster, &repairs);
    app.metrics.show(&mut page);
    let (taken, places) = app.places();
    page.one(&UNDER_WAY, taken);
    page.one(&PLACES, places);
    app.service.measure(&mut page).await;
    let mut response = Response::new(Body::from(page.text()));
    response.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
    Ok(response)
}

// What the router counts of each request: a look at the clock as it begins and one as it ends, and three additions.

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident $label:literal,)*) => {
        /// What a request asked for, as far as it says how long it may take.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Kind { $($(#[$doc])* $name,)* }

        impl Kind {
            const LABELS: &[&str] = &[$($label,)*];
        }
    };
}

kinds! {
    Get "get",
    Put "put",
    Delete "delete",
    List "list",
    DeleteRange "delete-range",
    Batch "batch",
    /// A read that waits for a change.
    Wait "wait",
    /// Until its first event, or its client's end.
    Watch "watch",
    Export "export",
    Import "import",
    /// All about the cluster, its members and repair.
    Cluster "cluster",
    /// What machines ask to see how the node is.
    Probe "probe",
    /// No such path or method.
    Unknown "unknown",
}

/// Classes of status, and requests whose clients had no answer.
const STATUSES: [&str; 5] = ["2xx", "3xx", "4xx", "5xx", "gone"];
const GONE: usize = STATUSES.len() - 1;

/// All requests since the router was made.
#[derive(Debug)]
pub(crate) struct RequestMetrics {
    kinds: [OfKind; Kind::LABELS.len()],
    problems: [AtomicU64; ProblemKind::ALL.len()],
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let problems = [const { AtomicU64::new(0) }; ProblemKind::ALL.len()];
        RequestMetrics { kinds: Default::default(), problems }
    }
}

#[derive(Debug, Default)]
struct OfKind {
    times: Histogram,
    ended: [AtomicU64; STATUSES.len()],
}

/// A request under way. One that is dropped has lost its client: it counts, too, else a node that lets all of them wait in
/// vain would look idle.
pub(crate) struct Measured<'a> {
    of: Option<&'a OfKind>,
    began: Instant,
}

impl RequestMetrics {
    pub fn begin(&self, kind: Kind) -> Measured<'_> {
        Measured { of: self.kinds.get(kind as usize), began: Instant::now() }
    }

    /// A request is answered with this problem.
    pub fn problem(&self, kind: ProblemKind) {
        if let Some(count) = self.problems.get(kind as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn show(&self, page: &mut Encoder) {
        let kinds = || Kind::LABELS.iter().copied().zip(&self.kinds);
        let by_status = kinds().flat_map(|(kind, of)| {
            STATUSES.iter().zip(&of.ended).map(move |(status, count)| ([kind, *status], read(count)))
        });
        page.each(&REQUESTS, by_status);
        page.times(&REQUEST_DURATION, kinds().map(|(kind, of)| ([kind], &of.times)));
        let problems = ProblemKind::ALL.iter().zip(&self.problems);
        page.each(&PROBLEMS, problems.map(|(kind, count)| ([kind.slug()], read(count))));
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

impl Measured<'_> {
    /// The answer begins. Says how long that took.
    pub fn answered(mut self, status: StatusCode) -> Duration {
        let class = usize::from(status.as_u16() / 100).saturating_sub(2);
        self.count(class.min(GONE - 1))
    }

    fn count(&mut self, status: usize) -> Duration {
        let took = self.began.elapsed();
        if let Some(of) = self.of.take() {
            of.times.took(took);
            if let Some(count) = of.ended.get(status) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        took
    }
}

impl Drop for Measured<'_> {
    fn drop(&mut self) {
        if self.of.is_some() {
            self.count(GONE);
        }
    }
}

// Metrics as Prometheus reads them: the text format, version 0.0.4, which every scraper takes.

/// A page of metrics that is being written.
#[derive(Debug, Default)]
pub struct Encoder(String);

impl Encoder {
    /// The whole text.
    pub fn text(self) -> String {
        self.0
    }

    /// A metric without labels.
    pub fn one(&mut self, metric: &Metric, value: impl Into<Number>) {
        self.each(metric, [([""; 0], value)]);
    }

    /// The same where the value is known; else it has no series.
    pub fn known(&mut self, metric: &Metric, value: Option<impl Into<Number>>) {
        self.each(metric, value.map(|value| ([""; 0], value)));
    }

    /// A metric's series, with the values of its labels in the order of the table.
    pub fn each<const N: usize, V: Into<Number>>(
        &mut self,
        metric: &Metric,
        series: impl IntoIterator<Item = ([impl AsRef<str>; N], V)>,
    ) {
        self.head(metric);
        for (labels, value) in series {
            self.sample(metric, "", &labels, None, value.into());
        }
    }

    /// A histogram's series.
    pub fn times<'a, const N: usize>(
        &mut self,
        metric: &Metric,
        series: impl IntoIterator<Item = ([&'a str; N], &'a Histogram)>,
    ) {
        self.head(metric);
        for (labels, times) in series {
            let (mut count, seen) = (0, times.seen());
            for (least, ended) in seen.buckets {
                count += ended;
                let bound = least.map_or_else(|| "+Inf".to_owned(), |seconds| seconds.to_string());
                self.sample(metric, "_bucket", &labels, Some(&bound), count.into());
            }
            self.sample(metric, "_sum", &labels, None, seen.sum_seconds.into());
            self.sample(metric, "_count", &labels, None, count.into());
        }
    }

    fn head(&mut self, metric: &Metric) {
        let Metric { name, kind, help, .. } = metric;
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.name()));
    }

    fn sample(
        &mut self,
        metric: &Metric,
        part: &str,
        labels: &[impl AsRef<str>],
        bound: Option<&str>,
        value: Number,
    ) {
        debug_assert_eq!(metric.labels.len(), labels.len(), "{}", metric.name);
        self.write(format_args!("{}{part}", metric.name));
        let labels = metric.labels.iter().copied().zip(labels.iter().map(AsRef::as_ref));
        let mut before = '{';
        for (name, text) in labels.chain(bound.map(|bound| ("le", bound))) {
            self.write(format_args!("{before}{name}=\""));
            for character in text.chars() {
                match character {
                    '\n' => self.0.push_str("\\n"),
                    '"' | '\\' => self.0.extend(['\\', character]),
                    other => self.0.push(other),
                }
            }
            self.0.push('"');
            before = ',';
        }
        let end = if before == ',' { "}" } else { "" };
        self.write(format_args!("{end} {value}\n"));
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        // A string takes all.
        let _ = self.0.write_fmt(text);
    }
}

/// The value of a series.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Number {
    /// A count, exact however great.
    Whole(u64),
    /// A measure.
    Real(f64),
}

impl Display for Number {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Number::Whole(value) => value.fmt(formatter),
            Number::Real(value) => value.fmt(formatter),
        }
    }
}

impl From<u64> for Number {
    fn from(value: u64) -> Self {
        Number::Whole(value)
    }
}

impl From<usize> for Number {
    fn from(value: usize) -> Self {
        Number::Whole(value as u64)
    }
}

impl From<bool> for Number {
    fn from(value: bool) -> Self {
        Number::Whole(value.into())
    }
}

impl From<f64> for Number {
    fn from(value: f64) -> Self {
        Number::Real(value)
    }
}

// How long things took, counted by atomics alone.

/// Greatest time of each bucket in microseconds; one more takes what is beyond.
const BOUNDS: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000,
];

/// A histogram of times from 100 µs to 30 s. To count one takes two additions and no lock.
#[derive(Debug, Default)]
pub struct Histogram {
    ended: [AtomicU64; BOUNDS.len()],
    beyond: AtomicU64,
    sum_nanos: AtomicU64,
}

/// What was counted.
struct Seen {
    /// Greatest time in seconds, none in the last one, and how many ended in this bucket alone.
    pub buckets: Vec<(Option<f64>, u64)>,
    pub sum_seconds: f64,
}

impl Histogram {
    /// Something took this long.
    pub fn took(&self, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.partition_point(|bound| bound * 1_000 < nanos);
        self.ended.get(bucket).unwrap_or(&self.beyond).fetch_add(1, Ordering::Relaxed);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    fn seen(&self) -> Seen {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let bounds = BOUNDS.iter().map(|micros| Some(*micros as f64 / 1e6)).chain([None]);
        Seen {
            buckets: bounds.zip(self.ended.iter().chain([&self.beyond]).map(read)).collect(),
            sum_seconds: read(&self.sum_nanos) as f64 / 1e9,
        }
    }
}

// The node and its cluster, read off what people are shown, too.

/// In a cluster of more members only so many have series of their own, those with which something is wrong: each node says it
/// of each other one, and that grows with their square.
const NAMED_MAX: usize = 50;

const OUTCOMES: [&str; 5] = ["identical", "more", "busy", "aborted", "failed"];

fn show_state(page: &mut Encoder, cluster: &ClusterView, repairs: &Repairs) {
    agreement(page, cluster, repairs.now_ms);
    node(page, cluster);
    members(page, cluster, repairs.now_ms);
    damage(page, cluster);
    sessions(page, repairs);
    governor(page, repairs);
    forgetting(page, cluster, repairs.now_ms);
}

fn agreement(page: &mut Encoder, cluster: &ClusterView, now_ms: u64) {
    let age = cluster.cluster.map(|_| difference_ms(cluster, now_ms));
    page.known(&CONVERGED, age.map(|age| age.is_none()));
    page.known(&CONVERGED_TIME, cluster.converged_at.map(|at| seconds(at.0)));
    page.known(&DIFFERENCE_AGE, age.map(|age| seconds(age.unwrap_or(0))));
    let identical =
        |member: &MemberView| Some(([member.name.clone()], seconds(member.last_identical?.age_ms(now_ms))));
    page.each(&IDENTICAL_AGE, named(cluster, now_ms).into_iter().filter_map(identical));
}

/// For how long, at most, this node has differed from a member that answers; none where its root is that of each as last
/// heard, and that is not long ago. One that it was never found identical to may have differed since it joined.
fn difference_ms(cluster: &ClusterView, now_ms: u64) -> Option<u64> {
    let own = cluster.own()?;
    others(cluster)
        .filter(|member| answers(member) && may_differ(member, own, cluster.members.len(), now_ms))
        .map(|member| agrees_until(member, own).or(member.joined).map_or(0, |at| at.age_ms(now_ms)))
        .max()
}

/// The other members that have series of their own.
fn named(cluster: &ClusterView, now_ms: u64) -> Vec<&MemberView> {
    let all = cluster.members.len();
    if all <= NAMED_MAX {
        return others(cluster).collect();
    }
    let own = cluster.own();
    // Not by the root: under writes it would be others at each look, and each has a series for ever.
    let is_apart = |member: &MemberView| {
        let until = own.and_then(|own| agrees_until(member, own)).or(member.joined);
        member.refused.is_some() || until.is_some_and(|at| at.age_ms(now_ms) > lasts_ms(all))
    };
    let is_wrong = |member: &&MemberView| !answers(member) || member.clock_ahead_ms > 0 || is_apart(member);
    others(cluster).filter(is_wrong).take(NAMED_MAX).collect()
}

fn node(page: &mut Encoder, cluster: &ClusterView) {
    page.one(&SERVING, cluster.node.ready == Some(true));
    let warns = |kind: WarningType| cluster.node.warnings.iter().any(|warning| warning.kind == kind.name());
    page.each(&WARNING, WarningType::ALL.map(|kind| ([kind.name()], warns(kind))));
    page.one(&BEHIND, cluster.forgetting.behind.is_some());
    page.each(&BUILD_INFO, [([&cluster.node.version], 1_u64)]);
    page.one(&KEYS, cluster.keys);
    page.one(&TOMBSTONES, cluster.tombstones);
    page.one(&TREE_BYTES, cluster.tree_bytes);
}

fn members(page: &mut Encoder, cluster: &ClusterView, now_ms: u64) {
    page.each(&MEMBERS, by_state(cluster));
    let named = named(cluster, now_ms);
    page.each(&MEMBER_UP, named.iter().map(|member| ([&member.name], answers(member))));
    page.each(&CLOCK_AHEAD, named.iter().map(|member| ([&member.name], seconds(member.clock_ahead_ms))));
}

fn others(cluster: &ClusterView) -> impl Iterator<Item = &MemberView> {
    cluster.members.iter().filter(|member| member.id != cluster.node.id)
}

fn answers(member: &MemberView) -> bool {
    matches!(member.liveness, Liveness::Alive | Liveness::Suspect)
}

/// A member that is leaving counts as that, whether it answers or not.
fn by_state(cluster: &ClusterView) -> [([&'static str; 1], usize); 5] {
    let count = |is: &dyn Fn(&MemberView) -> bool| cluster.members.iter().filter(|member| is(member)).count();
    let stays = |liveness: Liveness| count(&|member| !member.leaving && member.liveness == liveness);
    [
        (["alive"], stays(Liveness::Alive)),
        (["suspect"], stays(Liveness::Suspect)),
        (["down"], stays(Liveness::Down)),
        (["leaving"], count(&|member| member.leaving)),
        (["removed"], cluster.removed.len()),
    ]
}

fn damage(page: &mut Encoder, cluster: &ClusterView) {
    let scrub = cluster.scrub.as_ref();
    page.known(&UNVERIFIED_AGE, scrub.and_then(|scrub| scrub.oldest_unverified_age_ms).map(seconds));
    page.known(&SCRUB_ENTRIES, scrub.map(|scrub| scrub.entries));
    page.known(&SCRUB_BYTES, scrub.map(|scrub| scrub.bytes));
    page.known(&SCRUB_PASSES, scrub.map(|scrub| scrub.passes));
    let damage = cluster.damage.as_ref();
    let count = |of: fn(&DamageView) -> u64| damage.map_or(0, of);
    page.one(&DAMAGED, count(|damage| damage.records));
    page.one(&HELD_AGAIN, count(|damage| damage.held_again));
    page.one(&HELD_BY_NONE, count(|damage| damage.held_by_none));
    page.one(&UNHEALED, damage.is_some_and(|damage| !damage.healed));
}

fn sessions(page: &mut Encoder, repairs: &Repairs) {
    let running = || repairs.repairs.iter().filter(|session| session.outcome.is_none());
    page.one(&REPAIR_RUNNING, running().count());
    page.known(&REPAIR_REMAINING, running().filter_map(|session| session.remaining_ms).max().map(seconds));
    let ended = |outcome| ([outcome], repairs.outcomes.get(outcome).copied().unwrap_or(0));
    page.each(&SESSIONS, OUTCOMES.map(ended));
    page.one(&CHECKS, repairs.checks);
    page.each(&FAILURES, repairs.failures.iter().map(|(reason, count)| ([reason], *count)));
    let totals = repairs.totals;
    page.one(&REPAIR_KEYS, totals.found);
    page.one(&REPAIR_SENT, totals.sent);
    page.one(&REPAIR_RECEIVED, totals.received);
    page.one(&REPAIR_BYTES_SENT, totals.bytes_sent);
    page.one(&REPAIR_BYTES_RECEIVED, totals.bytes_received);
}

fn governor(page: &mut Encoder, repairs: &Repairs) {
    let governor = repairs.governor.as_ref();
    page.known(&REPAIR_RATE, governor.map(|governor| governor.rate_bytes_per_second));
    page.known(&REPAIR_LIMIT, governor.and_then(|governor| governor.limit_bytes_per_second));
    let brakes = [
        ("none", Brake::None),
        ("cap", Brake::Cap),
        ("foreground", Brake::Foreground),
        ("recovering", Brake::Recovering),
        ("floor", Brake::Floor),
    ];
    let holds = |governor: &Governor| brakes.map(|(name, brake)| ([name], governor.brake == brake));
    page.each(&REPAIR_BRAKE, governor.into_iter().flat_map(holds));
}

fn forgetting(page: &mut Encoder, cluster: &ClusterView, now_ms: u64) {
    let forgetting = &cluster.forgetting;
    page.one(&FORGETS, forgetting.on);
    page.known(&LAG, forgetting.watermark_lag_ms.map(seconds));
    let waits = forgetting.waits_for.iter().map(|waits| {
        let since = waited_seconds(waits.since, now_ms, cluster.node.uptime_ms);
        ([&waits.name], since)
    });
    page.each(&WAITS, waits);
    let waiting = forgetting.waiting;
    page.each(&WAITING, [(["watermark"], waiting.tombstones), (["grace"], waiting.purged)]);
    page.each(&WAITING_BYTES, [(["watermark"], waiting.tombstone_bytes), (["grace"], waiting.purged_bytes)]);
    page.one(&BLOCKED, forgetting.resurrections_blocked);
    page.one(&QUARANTINED, forgetting.quarantined);
    page.one(&QUARANTINE_BYTES, cluster.quarantine_bytes);
}

/// Where nothing is known of a member it has said nothing since the process began.
fn waited_seconds(since: Option<Moment>, now_ms: u64, uptime_ms: u64) -> f64 {
    seconds(since.map_or(uptime_ms, |since| since.age_ms(now_ms)))
}

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;

    pub(crate) fn operations() -> Vec<At> {
        vec![At(
            "/metrics",
            Get,
            Described::tool("metrics", "Counters and gauges for Prometheus", "")
                .answers(StatusCode::OK, "The metrics.", &[], [text("text/plain")])
                .refuses(&[&[Overloaded]]),
        )]
    }
}

#[cfg(test)]
mod tests {
    use super::table::{FLUSH_DURATION, KEYS, LAG, MEMBER_UP};
    use super::*;
    use crate::dashboard::overview::tests::{NOW, member, repairs, view};

    #[test]
    fn labels_may_hold_anything() {
        let mut page = Encoder::default();
        page.each(&MEMBER_UP, [(["a\"b\\c\nd"], true), (["é"], false)]);
        let text = page.text();
        let series: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            series,
            [r#"mangrove_member_up{member="a\"b\\c\nd"} 1"#, r#"mangrove_member_up{member="é"} 0"#]
        );
    }

    #[test]
    fn counts_are_exact_and_what_is_not_known_has_no_series() {
        let mut page = Encoder::default();
        page.one(&KEYS, u64::MAX);
        page.known(&LAG, None::<f64>);
        let text = page.text();
        assert!(text.contains("\nmangrove_keys 18446744073709551615\n"), "{text}");
        assert!(text.ends_with("# TYPE mangrove_watermark_lag_seconds gauge\n"), "{text}");
    }

    #[test]
    fn a_histogram_counts_up_to_its_end() {
        let times = Histogram::default();
        for millis in [0, 1, 40, 90_000] {
            times.took(Duration::from_millis(millis));
        }
        let mut page = Encoder::default();
        page.times(&FLUSH_DURATION, [([], &times)]);
        let text = page.text();
        for line in [
            r#"_bucket{le="0.0001"} 1"#,
            r#"_bucket{le="0.001"} 2"#,
            r#"_bucket{le="0.025"} 2"#,
            r#"_bucket{le="0.05"} 3"#,
            r#"_bucket{le="30"} 3"#,
            r#"_bucket{le="+Inf"} 4"#,
            "_sum 90.041",
            "_count 4",
        ] {
            assert!(text.contains(&format!("\nmangrove_flush_duration_seconds{line}\n")), "{line}\n{text}");
        }
    }

    fn served(cluster: &ClusterView) -> Vec<String> {
        let mut page = Encoder::default();
        show_state(&mut page, cluster, &repairs(None));
        page.text().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn a_member_whose_sessions_have_stopped_has_differed_since_whatever_its_root_was() {
        let age = |ago| {
            let all = vec![member(1, Liveness::Alive, 0), member(2, Liveness::Alive, ago)];
            let served = served(&view(all, ago, true));
            served
                .into_iter()
                .filter(|line| line.starts_with("mangrove_converged ") || line.contains("difference"))
                .collect()
        };
        let said = |age: Vec<String>| age.join(", ");
        assert_eq!(said(age(9_000)), "mangrove_converged 1, mangrove_difference_age_seconds 0");
        assert_eq!(said(age(400_000)), "mangrove_converged 0, mangrove_difference_age_seconds 400");
    }

    /// Each of a thousand nodes would have three series for each other one.
    #[test]
    fn in_a_large_cluster_only_members_in_trouble_have_series() {
        let named = |cluster: &ClusterView| {
            let served = served(cluster);
            served.into_iter().filter(|line| line.contains("{member=")).collect::<Vec<_>>()
        };
        let all = |members| (1..=members).map(|id| member(id, Liveness::Alive, 9_000)).collect::<Vec<_>>();
        assert_eq!(named(&view(all(50), 9_000, false)).len(), 3 * 49);
        let mut large = view(all(1_000), 9_000, false);
        // Under writes roots differ, and that is no trouble.
        large.members[500].root = Some("bb".into());
        assert_eq!(named(&large), [""; 0]);
        large.members[6].liveness = Liveness::Down;
        large.members[7].clock_ahead_ms = 7_000;
        (large.members[8].last_identical, large.members[8].holds_until) =
            (None, Some(Moment(NOW - 2_000_000)));
        let named_now = named(&large);
        for (name, series) in [("n7", 3), ("n8", 3), ("n9", 2)] {
            let of = format!("{{member=\"{name}\"}}");
            assert_eq!(named_now.iter().filter(|line| line.contains(&of)).count(), series, "{named_now:?}");
        }
        assert_eq!(named_now.len(), 8);
        large.members.iter_mut().for_each(|member| member.liveness = Liveness::Down);
        assert_eq!(named(&large).len(), 2 * 50 + 49, "a node that is cut off says no more than that");
    }

    #[test]
    fn a_member_that_was_never_heard_is_waited_for_since_the_process_began() {
        assert_eq!(waited_seconds(Some(Moment(4_000)), 9_000, 60_000), 5.0);
        assert_eq!(waited_seconds(None, 9_000, 60_000), 60.0);
    }
}
