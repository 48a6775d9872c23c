//! The dashboard's home page.
//!
//! The summary at the top states whether the members are in sync, since when, and which repair is running.
//! The sections below it give the details.
//!
//! Three CSS classes color the page: `same` (green, in sync), `differs` (amber, not in sync) and `away` (red,
//! unavailable or failed).
//!
//! The data comes from the JSON API's types, so some fields have their public names:
//!
//! | field | meaning |
//! |---|---|
//! | `holds_until` | The time up to which a member has every member's writes |
//! | `difference_age_ms` | How long the members' data has differed |
//! | `forgetting` | The state of tombstone garbage collection |
//! | `waits_for` | The member that blocks garbage collection |
//! | `last_identical` | When two members were last verified in sync |
//! | `refused` | Why a member rejects connections from this node |
//! | `own()` | This node's entry in the member list |

use std::collections::BTreeMap;
use std::fmt::Write;

use api::{Brake, Liveness, RepairMethod, RepairOutcome, RepairPhase, RepairSession, Repairs, WaitsWhy};
use maud::{Markup, PreEscaped, html};
use service::{
    ClusterView, GcBlockerView, MemberView, PairView, SAMPLE_INTERVAL, SAMPLES_MAX, SampleView, UnixMillis,
    divergence_grace_ms, may_differ,
};

use super::format::{duration, format_bytes, format_count, join_names, pluralize, time_ago, utc_time};

/// The number of characters of a root hash that are displayed, which is enough to compare by eye.
const ROOT_CHARS: usize = 12;
/// The number of finished repairs that are displayed.
const FINISHED_REPAIRS_MAX: usize = 5;

/// The data from which the overview is rendered.
pub(super) struct OverviewData {
    pub cluster: ClusterView,
    pub pairs: Vec<PairView>,
    pub repairs: Repairs,
    pub history: Vec<SampleView>,
    /// If an operator has isolated this node on purpose (a *drill*), the time at which that ends, in Unix
    /// milliseconds.
    pub isolated_until_ms: Option<u64>,
}

/// Renders the main content of the overview, which is also the payload of each live update.
pub(super) fn render_overview(data: &OverviewData, member_filter: &str) -> Markup {
    let (view, now_ms) = (&data.cluster, data.repairs.now_ms);
    let summary = summarize_status(view, &data.repairs);
    html! {
        section #verdict class=(summary.severity.css_class()) {
            h1 { (summary.title) }
            @for sentence in &summary.detail { p { (sentence) } }
            @if let Some(until) = data.isolated_until_ms {
                p { strong { "A drill is isolating " (view.node.name) " from the other members until " (utc_time(until, now_ms)) "." } }
            }
            (render_timeline(&data.history, summary.severity, now_ms))
        }
        @if !view.members.is_empty() {
            (render_members(view, now_ms, member_filter))
            (render_sync_matrix(view, &data.pairs, now_ms))
        }
        (render_repairs(&data.repairs))
        (render_rates(&data.history))
        (render_gc(view, now_ms))
        (render_node(view, now_ms))
    }
}

fn render_repairs(view: &Repairs) -> Markup {
    let (running, finished): (Vec<&RepairSession>, Vec<&RepairSession>) =
        view.repairs.iter().partition(|session| session.outcome.is_none());
    html! {
        section #repairs {
            h2 { "Repairs" }
            @for session in &running {
                div.running {
                    p { (describe_running_repair(session)) }
                    // `estimate` is the estimated number of differing keys.
                    @if session.estimate > 0 {
                        progress aria-label="keys exchanged" max=(session.estimate)
                            value=((session.sent + session.received).min(session.estimate)) {}
                    }
                }
            }
            @if running.is_empty() {
                p.quiet { "No repair is running. Since this node started, " (pluralize(view.checks, "check", "checks")) " found no differences." }
            }
            // The governor throttles repair traffic, and `brake` is its reason for doing so.
            @if let Some(governor) = view.governor.as_ref().filter(|governor| governor.brake != Brake::None) {
                p { "Throttled to " (governor.limit_bytes_per_second.map_or_else(String::new, format_bytes)) " per second: " (governor.reason) "." }
            }
            @if !finished.is_empty() {
                div.scrolls {
                    table {
                        thead { tr { th { "peer" } th { "started" } th { "outcome" } th.number { "keys" } th.number { "bytes" } th { "method" } } }
                        tbody { @for session in finished.iter().take(FINISHED_REPAIRS_MAX) { (render_finished_repair(session, view.now_ms)) } }
                    }
                }
            }
        }
    }
}

fn render_finished_repair(session: &RepairSession, now_ms: u64) -> Markup {
    let (class, outcome) = match session.outcome {
        Some(RepairOutcome::Identical) => ("same", "in sync"),
        // The session reached its transfer limit, and another one continues the repair.
        Some(RepairOutcome::More) => ("differs", "continued"),
        Some(RepairOutcome::Busy) => ("quiet", "busy"),
        Some(RepairOutcome::Aborted | RepairOutcome::Failed | RepairOutcome::Unknown) => ("away", "failed"),
        None => ("differs", "running"),
    };
    html! {
        tr {
            th scope="row" { (session.peer) }
            td { (time_ago(session.started_ms, now_ms)) }
            td { span.state.(class) { (outcome) } @if let Some(reason) = &session.failure { " " small { (reason) } } }
            td.number { (format_count(session.sent + session.received)) }
            td.number { (format_bytes(session.bytes_total())) }
            td { (session.method.map_or("\u{2013}", RepairMethod::name)) }
        }
    }
}

/// Renders the details of the node that serves the page.
fn render_node(view: &ClusterView, now_ms: u64) -> Markup {
    let node = &view.node;
    html! {
        section #node {
            h2 { "This node" }
            dl {
                div { dt { "keys" } dd { a href="/dashboard/keys" { (format_count(view.keys)) } } }
                div { dt { "root hash" } dd { code { (view.root.get(..ROOT_CHARS).unwrap_or(&view.root)) } } }
                div { dt { "uptime" } dd { (duration(node.uptime_ms)) } }
                div { dt { "version" } dd { (node.version) } }
                @if let Some(age) = view.scrub.as_ref().and_then(|scrub| scrub.oldest_unverified_age_ms) {
                    div { dt { "all data scrubbed within" } dd { (duration(age)) } }
                }
                // The quarantine file holds values that the node removed from its store, so that an operator
                // can recover them.
                @if view.quarantine_bytes > 0 {
                    div { dt { "in quarantine" } dd { (format_bytes(view.quarantine_bytes)) ": " code { "mangrove quarantine" } } }
                }
            }
            @if view.disk_nearly_full {
                p.note.away { "The disk is nearly full. This node rejects new values, and accepts only deletes and repairs." }
            }
            // `damage` describes records that the disk has lost, and `healed` means that they were recovered.
            @if let Some(damage) = &view.damage {
                p.note.(if damage.healed { "differs" } else { "away" }) {
                    "Records were lost" @if let Some(time) = damage.found_at { ", " (time_ago(time.0, now_ms)) } ": " (damage.what) ". "
                    @if damage.healed { "They were restored from the other members." }
                    @else { "They are being restored from the other members." }
                }
            }
        }
    }
}

// The status summary.

/// The health of the cluster, from best to worst. It determines the color of the summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// All members are in sync, except for the most recent writes.
    InSync,
    /// The members differ and are being repaired.
    Diverged,
    /// A member is unreachable, or this node is not serving.
    Unavailable,
}

impl Severity {
    fn css_class(self) -> &'static str {
        match self {
            Severity::InSync => "same",
            Severity::Diverged => "differs",
            Severity::Unavailable => "away",
        }
    }
}

/// The headline at the top of the overview.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StatusSummary {
    pub severity: Severity,
    pub title: String,
    /// The sentences below the title.
    pub detail: Vec<String>,
}

/// Returns the severity of a sample from the history.
fn sample_severity(
    member_count: usize,
    unreachable_count: usize,
    difference_age_ms: Option<u64>,
) -> Severity {
    match difference_age_ms {
        _ if unreachable_count > 0 => Severity::Unavailable,
        Some(age) if age > divergence_grace_ms(member_count) => Severity::Diverged,
        _ => Severity::InSync,
    }
}

fn summarize_status(view: &ClusterView, repairs: &Repairs) -> StatusSummary {
    let now_ms = repairs.now_ms;
    let local = view.own();
    let not_ready_details: Vec<String> =
        view.node.reason.iter().map(|not_ready_reason| capitalize(not_ready_reason)).collect();
    if local.is_none() {
        // `view.cluster` is the cluster ID.
        let state =
            if view.cluster.is_none() { "has not joined a cluster yet" } else { "is no longer a member" };
        return StatusSummary {
            severity: Severity::Unavailable,
            title: format!("{} {state}.", view.node.name),
            detail: not_ready_details,
        };
    }
    let unreachable: Vec<&MemberView> = view.members.iter().filter(|member| is_unreachable(member)).collect();
    let mut summary = match unreachable.as_slice() {
        [] if view.members.len() == 1 => summarize_single_node(view),
        [] => summarize_all_reachable(view, now_ms),
        unreachable => summarize_some_unreachable(view, unreachable, now_ms),
    };
    if view.node.ready != Some(true) {
        // This node's own readiness takes precedence over the state of the cluster.
        let title = format!("{} is not serving clients.", view.node.name);
        let cluster_title = std::mem::replace(&mut summary.title, title);
        summary.detail.splice(0..0, not_ready_details.into_iter().chain([cluster_title]));
        summary.severity = Severity::Unavailable;
    }
    summary.detail.extend(view.node.warnings.iter().map(|warning| warning.detail.clone()));
    summary.detail.extend(
        repairs.repairs.iter().find(|session| session.outcome.is_none()).map(describe_running_repair),
    );
    summary
}

fn is_unreachable(member: &MemberView) -> bool {
    matches!(member.liveness, Liveness::Down | Liveness::Left)
}

fn summarize_single_node(view: &ClusterView) -> StatusSummary {
    let detail = format!(
        "{} is the only member: no other node has a copy of its {}. To add a replica, run `mangrove serve --join {}` on another machine.",
        view.node.name,
        pluralize(view.keys, "key", "keys"),
        view.node.gossip
    );
    StatusSummary {
        severity: Severity::InSync,
        title: "This cluster has a single member.".to_owned(),
        detail: vec![detail],
    }
}

fn summarize_all_reachable(view: &ClusterView, now_ms: u64) -> StatusSummary {
    let member_count = view.members.len();
    let subject = if member_count == 2 {
        "Both members".to_owned()
    } else {
        format!("All {} members", format_count(member_count as u64))
    };
    let Some(converged_at) = view.converged_at else {
        let detail = "They have not been verified in sync yet.".to_owned();
        let title = format!("{subject} are reachable and are being compared.");
        return StatusSummary { severity: Severity::Diverged, title, detail: vec![detail] };
    };
    let (time, elapsed) = (utc_time(converged_at.0, now_ms), duration(converged_at.age_ms(now_ms)));
    let verified_sentence =
        format!("All writes up to {time} ({elapsed} ago) are verified to be on every member.");
    match view.difference_age_ms {
        None => StatusSummary {
            severity: Severity::InSync,
            title: format!("{subject} hold the same data."),
            detail: vec![verified_sentence],
        },
        Some(age) if age <= divergence_grace_ms(member_count) => {
            let title = format!("{subject} are in sync, except for the most recent writes.");
            StatusSummary {
                severity: Severity::InSync,
                title,
                detail: vec![verified_sentence, "Later writes are being replicated.".to_owned()],
            }
        }
        Some(_) => {
            let stale_members = members_with_stale_root(view, now_ms);
            let (title, later_writes_sentence) = if stale_members.is_empty() {
                (format!("The members have differed for {elapsed}."), describe_lagging_members(view))
            } else {
                let verb = if stale_members.len() == 1 { "has" } else { "have" };
                let no_sessions_sentence = "Heartbeats arrive, but no repair session completes. Later writes may be missing on either side.";
                (
                    format!("{} {verb} not been compared for {elapsed}.", join_names(&stale_members)),
                    no_sessions_sentence.to_owned(),
                )
            };
            StatusSummary {
                severity: Severity::Diverged,
                title,
                detail: vec![verified_sentence, later_writes_sentence],
            }
        }
    }
}

/// Returns the members whose last reported Merkle root equals this node's, but is too old to show that they
/// are still in sync. The list also includes members that reject connections from this node. It is empty if
/// any remaining member has a different root.
fn members_with_stale_root(view: &ClusterView, now_ms: u64) -> Vec<&str> {
    let member_count = view.members.len();
    let Some(local) = view.own() else { return Vec::new() };
    if view.members.iter().any(|member| member.root != local.root && member.refused.is_none()) {
        return Vec::new();
    }
    let stale = view.members.iter().filter(|member| may_differ(member, local, member_count, now_ms));
    stale.map(|member| member.name.as_str()).collect()
}

/// Returns a sentence that names the members that are lagging the most.
fn describe_lagging_members(view: &ClusterView) -> String {
    let oldest = view.members.iter().map(|member| member.holds_until).min().flatten();
    let lagging: Vec<&str> = view
        .members
        .iter()
        .filter(|member| member.holds_until <= oldest)
        .map(|member| member.name.as_str())
        .collect();
    format!("Later writes may be missing on {}.", join_names(&lagging))
}

fn summarize_some_unreachable(view: &ClusterView, unreachable: &[&MemberView], now_ms: u64) -> StatusSummary {
    let reachable_count = view.members.len() - unreachable.len();
    let unreachable_names: Vec<&str> = unreachable.iter().map(|member| member.name.as_str()).collect();
    let is_singular = unreachable.len() == 1;
    let title = match reachable_count {
        1 if view.members.len() > 2 => "No other member is reachable.".to_owned(),
        _ => format!(
            "{} {} unreachable.",
            join_names(&unreachable_names),
            if is_singular { "is" } else { "are" }
        ),
    };
    let mut detail = Vec::new();
    let reachable: Vec<&MemberView> = view.members.iter().filter(|member| !is_unreachable(member)).collect();
    let local = reachable.iter().find(|member| member.id == view.node.id);
    let in_sync = local.is_some_and(|local| {
        !reachable.iter().any(|member| may_differ(member, local, view.members.len(), now_ms))
    });
    let reachable_names =
        join_names(&reachable.iter().map(|member| member.name.as_str()).collect::<Vec<_>>());
    detail.push(match reachable_count {
        1 => format!("{} continues on its own: writes to this node are not replicated.", view.node.name),
        _ if in_sync => format!("{reachable_names} hold the same data."),
        _ => format!("{reachable_names} are synchronizing."),
    });
    let subject = if is_singular { unreachable_names.concat() } else { "Each of them".to_owned() };
    if let Some(synced_until) = unreachable.iter().map(|member| member.holds_until).min().flatten() {
        let (time, elapsed) = (utc_time(synced_until.0, now_ms), duration(synced_until.age_ms(now_ms)));
        let on_return = if is_singular { "it returns" } else { "they return" };
        detail.push(format!(
            "{subject} has all writes up to {time} ({elapsed} ago). Later writes will be replicated when {on_return}."
        ));
    }
    StatusSummary { severity: Severity::Unavailable, title, detail }
}

fn describe_running_repair(session: &RepairSession) -> String {
    let peer = &session.peer;
    match session.phase {
        RepairPhase::Opening | RepairPhase::Finding => format!("Comparing with {peer}."),
        _ => {
            let exchanged = pluralize(session.sent + session.received, "key", "keys");
            let rate = format_bytes(session.rate_bytes_per_second);
            // Adding 999 ms rounds up to whole seconds.
            let remaining =
                session.remaining_ms.map(|ms| format!(", {} left", duration(ms + 999))).unwrap_or_default();
            format!("Repairing with {peer}: {exchanged} exchanged, {rate} per second{remaining}.")
        }
    }
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

// Garbage collection of tombstones.

/// If the watermark lags by more than this, the page names the member that blocks it. A shorter lag is
/// normal.
///
/// The *watermark* is the time up to which every member has every write. Tombstones up to that time are
/// garbage-collected.
const WATERMARK_LAG_WARNING_MS: u64 = 120_000;

fn render_gc(view: &ClusterView, now_ms: u64) -> Markup {
    let gc = &view.forgetting;
    // `waiting` counts the tombstones that are still stored.
    let backlog = gc.waiting;
    let blocker = gc
        .waits_for
        .as_ref()
        .filter(|_| !gc.is_idle() && gc.watermark_lag_ms.is_none_or(|lag| lag > WATERMARK_LAG_WARNING_MS));
    html! {
        section #deletes {
            h2 { "Deletes" }
            // Despite its name, `purged` counts the tombstones that were garbage-collected but are still on
            // disk.
            @if backlog.tombstones == 0 && backlog.purged == 0 {
                p.quiet { "No tombstones are waiting for garbage collection." }
            } @else {
                p {
                    (pluralize(backlog.tombstones, "tombstone is", "tombstones are")) " kept until every member is known to have "
                    (if backlog.tombstones == 1 { "it" } else { "them" }) " (" (format_bytes(backlog.tombstone_bytes)) ")"
                    @if backlog.purged > 0 {
                        "; " (pluralize(backlog.purged, "more tombstone", "more tombstones")) " will be purged from disk after the grace period ("
                        (format_bytes(backlog.purged_bytes)) ")"
                    }
                    "."
                }
            }
            @if !gc.on {
                p { "Garbage collection is disabled on this node (" code { "--forget-deletes off" } "), so all members keep their tombstones indefinitely." }
            } @else if let Some(blocker) = blocker {
                (render_gc_blocker(blocker, now_ms))
            }
            @if let Some(watermark) = gc.watermark.filter(|_| gc.on) {
                p.quiet { "Tombstones of deletes up to " (time_ago(watermark.0, now_ms)) " have been collected." }
            }
        }
    }
}

fn render_gc_blocker(blocker: &GcBlockerView, now_ms: u64) -> Markup {
    let name = &blocker.name;
    html! {
        p.note.differs {
            "Garbage collection is waiting for " strong { (name) }
            @if let Some(since) = blocker.since { ", last heard from " (time_ago(since.0, now_ms)) }
            ": "
            @match blocker.why {
                Some(WaitsWhy::Down) => {
                    "it is unreachable. If it will never return, run " code { "mangrove evict " (name) } "."
                }
                Some(WaitsWhy::Wire) => { "it uses an incompatible wire version. Run the same version on all members." }
                Some(WaitsWhy::Behind) => { "it is behind and must catch up first." }
                Some(WaitsWhy::Silent) => { "it is reachable, but has not yet reported which writes it has." }
                Some(WaitsWhy::Started) => { "it has restarted and must first sync with another member." }
                Some(WaitsWhy::Slow) => { "its last report is old. Check its clock." }
                Some(WaitsWhy::Apart | WaitsWhy::Unknown) | None => { "it has not been verified in sync with one of the members since then." }
            }
        }
    }
}

// The member table and the sync matrix.

/// The maximum number of rows in the member table. In a larger cluster, unhealthy members are listed first.
const MEMBER_ROWS_MAX: usize = 40;
/// The largest cluster whose sync matrix is a table. Larger clusters get a heatmap.
const MATRIX_TABLE_MEMBERS_MAX: usize = 10;
/// A pair counts as in sync if its last verification is recent. The maximum age is this base plus
/// `IN_SYNC_PER_MEMBER_MS` for each member of the cluster.
const IN_SYNC_BASE_MS: u64 = 60_000;
const IN_SYNC_PER_MEMBER_MS: u64 = 10_000;
/// The number of pairs that are listed next to the heatmap.
const STALEST_PAIRS_MAX: usize = 8;

/// Renders the table of the members whose names contain `member_filter`.
fn render_members(view: &ClusterView, now_ms: u64, member_filter: &str) -> Markup {
    let mut matching: Vec<&MemberView> = view
        .members
        .iter()
        .filter(|member| member_filter.is_empty() || member.name.contains(member_filter))
        .collect();
    let is_large_cluster = view.members.len() > MEMBER_ROWS_MAX;
    if is_large_cluster {
        matching.sort_by_key(|member| {
            (!is_unreachable(member), member.liveness == Liveness::Alive, member.holds_until)
        });
    }
    let reachable_count = view.members.iter().filter(|member| !is_unreachable(member)).count();
    html! {
        section #members {
            h2 { "Members" }
            @if is_large_cluster {
                p { (format_count(reachable_count as u64)) " of " (format_count(view.members.len() as u64)) " are reachable. Unhealthy members are listed first." }
            }
            @if is_large_cluster || !member_filter.is_empty() {
                form role="search" {
                    label for="member" { "Find a member" }
                    input #member name="member" value=(member_filter) autocomplete="off";
                    button { "Find" }
                }
            }
            @if matching.is_empty() { p { "No member name matches." } }
            div.scrolls {
                table {
                    thead { tr { th { "name" } th { "state" } th { "has all writes up to" } th { "last in sync with " (view.node.name) } } }
                    tbody { @for member in matching.iter().take(MEMBER_ROWS_MAX) { (render_member_row(member, view, now_ms)) } }
                }
            }
            @if matching.len() > MEMBER_ROWS_MAX {
                p.quiet { (pluralize((matching.len() - MEMBER_ROWS_MAX) as u64, "more is", "more are")) " not shown." }
            }
        }
    }
}

/// Returns the URL of a member's dashboard. The address of a member that serves HTTPS already includes the
/// scheme.
fn dashboard_url(http_address: &str) -> String {
    if http_address.contains("://") { format!("{http_address}/") } else { format!("http://{http_address}/") }
}

fn render_member_row(member: &MemberView, view: &ClusterView, now_ms: u64) -> Markup {
    let is_local = member.id == view.node.id;
    let (class, state) = match member.liveness {
        Liveness::Alive if is_local && view.node.ready != Some(true) => ("away", "not ready"),
        Liveness::Alive => ("same", "alive"),
        Liveness::Suspect => ("differs", "suspect"),
        Liveness::Down => ("away", "unreachable"),
        Liveness::Left | Liveness::Unknown => ("away", "has left"),
    };
    html! {
        tr aria-current=[is_local.then_some("true")] {
            th scope="row" {
                @if is_local { (member.name) }
                @else if let Some(http) = &member.http { a href=(dashboard_url(http)) { (member.name) } }
                @else { (member.name) }
            }
            td {
                span.state.(class) { (state) }
                @if member.leaving { " " small { "leaving" } }
                @if member.repair.is_some() { " " small { "being repaired" } }
                @if let Some(refusal_reason) = &member.refused { " " small { (refusal_reason) } }
                @if member.clock_ahead_ms > 0 { " " small { "clock is " (duration(member.clock_ahead_ms)) " ahead" } }
            }
            td { @if let Some(time) = member.holds_until { (time_ago(time.0, now_ms)) } @else { "unknown" } }
            td {
                @if is_local { span.quiet { "this node" } }
                @else if let Some(time) = member.last_identical { (time_ago(time.0, now_ms)) }
                @else { "never" }
            }
        }
    }
}

/// Renders a drop-down list of the reachable peers, or a text input in a large cluster.
pub(super) fn render_peer_picker(view: &ClusterView, selected_peer: &str) -> Markup {
    let peers = || view.members.iter().filter(|member| member.id != view.node.id && !is_unreachable(member));
    html! {
        @if view.members.len() > MEMBER_ROWS_MAX { input #peer name="peer" value=(selected_peer) autocomplete="off"; }
        @else {
            select #peer name="peer" {
                @for member in peers() { option selected[member.name == selected_peer] { (member.name) } }
            }
        }
    }
}

/// Returns the CSS class for a pair of members that was last verified in sync at `verified_at`.
fn pair_css_class(
    pair: [&MemberView; 2],
    verified_at: Option<UnixMillis>,
    member_count: usize,
    now_ms: u64,
) -> &'static str {
    let max_age_ms = IN_SYNC_BASE_MS + IN_SYNC_PER_MEMBER_MS * member_count as u64;
    match verified_at {
        _ if pair.into_iter().any(is_unreachable) => "away",
        Some(verified_at) if verified_at.age_ms(now_ms) <= max_age_ms => "same",
        Some(_) => "differs",
        None => "away",
    }
}

/// Renders the time at which each pair of members was last verified in sync.
fn render_sync_matrix(view: &ClusterView, pairs: &[PairView], now_ms: u64) -> Markup {
    if view.members.len() < 3 || pairs.is_empty() {
        return html! {};
    }
    html! {
        section #agreement {
            h2 { "Last verified in sync, by pair" }
            @if view.members.len() <= MATRIX_TABLE_MEMBERS_MAX { (render_matrix_table(view, pairs, now_ms)) } @else { (render_heatmap(view, pairs, now_ms)) }
        }
    }
}

/// The last verification time of each pair, keyed by member names, which are unique.
type PairSyncTimes<'a> = BTreeMap<[&'a str; 2], Option<UnixMillis>>;

fn pair_sync_times(pairs: &[PairView]) -> PairSyncTimes<'_> {
    let both_orders = pairs.iter().flat_map(|pair| {
        let [first, second] = pair.names.each_ref().map(String::as_str);
        [([first, second], pair.last_identical), ([second, first], pair.last_identical)]
    });
    both_orders.collect()
}

fn render_matrix_table(view: &ClusterView, pairs: &[PairView], now_ms: u64) -> Markup {
    let sync_times = pair_sync_times(pairs);
    html! {
        div.scrolls {
            table.matrix {
                thead { tr { td {} @for member in &view.members { th scope="col" { (member.name) } } } }
                tbody {
                    @for first in &view.members {
                        tr {
                            th scope="row" { (first.name) }
                            @for second in &view.members {
                                @if first.id == second.id { td.self { "\u{2013}" } }
                                @else { (render_matrix_cell([first, second], &sync_times, now_ms)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn render_matrix_cell(pair: [&MemberView; 2], sync_times: &PairSyncTimes<'_>, now_ms: u64) -> Markup {
    let verified_at = sync_times.get(&pair.map(|member| member.name.as_str())).copied().flatten();
    html! {
        td.(pair_css_class(pair, verified_at, MATRIX_TABLE_MEMBERS_MAX, now_ms)) {
            @if let Some(verified_at) = verified_at { (duration(verified_at.age_ms(now_ms))) } @else { "never" }
        }
    }
}

/// Renders the sync matrix as a heatmap, with a list of the pairs that were verified least recently.
fn render_heatmap(view: &ClusterView, pairs: &[PairView], now_ms: u64) -> Markup {
    let (sync_times, member_count) = (pair_sync_times(pairs), view.members.len());
    let squares_path = |css_class: &str| {
        let mut path = String::new();
        for (row, first) in view.members.iter().enumerate() {
            for (column, second) in view.members.iter().enumerate().take(row) {
                let verified_at =
                    sync_times.get(&[first.name.as_str(), second.name.as_str()]).copied().flatten();
                if pair_css_class([first, second], verified_at, member_count, now_ms) == css_class {
                    path.push_str(&format!("M{column} {row}h.9v.9h-.9z"));
                }
            }
        }
        path
    };
    let mut stalest: Vec<&PairView> = pairs.iter().collect();
    stalest.sort_by_key(|pair| pair.last_identical);
    html! {
        div.map {
            svg viewBox={ "0 1 " (member_count) " " (member_count - 1) } role="img" aria-label="one square for each pair of members, sorted by name" {
                @for class in ["same", "differs", "away"] { path class=(class) d=(PreEscaped(squares_path(class))) {} }
            }
            div {
                p { "Each square is a pair of members. These pairs were verified least recently:" }
                ul { @for pair in stalest.iter().take(STALEST_PAIRS_MAX) {
                    li { (pair.names.join(" and ")) ": " @if let Some(verified_at) = pair.last_identical { (time_ago(verified_at.0, now_ms)) } @else { "never" } }
                } }
            }
        }
    }
}

// Charts of the last hour: a health timeline and two rates.

/// The width of a chart in SVG units. Each sample is one unit wide.
const CHART_WIDTH: u64 = SAMPLES_MAX as u64;
const CHART_HEIGHT: u64 = 60;
/// The minimum width of an incident on the timeline, in SVG units. On a phone, one unit is less than a pixel,
/// so a short incident would be invisible.
const INCIDENT_WIDTH_MIN: u64 = 8;

/// Renders the cluster's health over the last hour, with the current state at the right edge.
fn render_timeline(history: &[SampleView], current_severity: Severity, now_ms: u64) -> Markup {
    let interval_ms = SAMPLE_INTERVAL.as_millis() as u64;
    let past_points = history.iter().filter_map(|sample| {
        let right_x = CHART_WIDTH.checked_sub(now_ms.saturating_sub(sample.at_ms) / interval_ms + 1)?;
        Some((
            sample_severity(sample.member_count, sample.unreachable_count, sample.difference_age_ms),
            right_x,
        ))
    });
    // Each segment has a severity, and its left and right x coordinates.
    let mut segments: Vec<(Severity, u64, u64)> = Vec::new();
    for (severity, right_x) in past_points.chain([(current_severity, CHART_WIDTH)]) {
        match segments.last_mut() {
            // Extends the last segment. The tolerance of 3 units keeps a late sample from leaving a gap.
            Some((last_severity, _, end)) if *last_severity == severity && right_x <= *end + 3 => {
                *end = right_x
            }
            _ => segments.push((severity, right_x.saturating_sub(1), right_x)),
        }
    }
    let unhealthy_width: u64 = segments
        .iter()
        .filter(|(severity, ..)| *severity != Severity::InSync)
        .map(|(_, from, to)| to - from)
        .sum();
    let covered_width = segments.first().map_or(0, |(_, from, _)| CHART_WIDTH - from);
    let period = if covered_width >= CHART_WIDTH - 1 {
        "hour".to_owned()
    } else {
        duration(covered_width * interval_ms)
    };
    let caption = match unhealthy_width {
        0 => format!("No incidents in the last {period}."),
        unhealthy_width => {
            format!("Degraded for {} of the last {period}.", duration(unhealthy_width * interval_ms))
        }
    };
    for (_, from, to) in segments.iter_mut().filter(|(severity, ..)| *severity != Severity::InSync) {
        *from = (*from).min(to.saturating_sub(INCIDENT_WIDTH_MIN));
    }
    // Widened segments can overlap. Sorting by severity draws the more severe one on top.
    segments.sort_by_key(|(severity, ..)| *severity);
    html! {
        figure.ribbon {
            svg viewBox={ "0 0 " (CHART_WIDTH) " 8" } preserveAspectRatio="none" role="img" aria-label=(caption) {
                rect.none width=(CHART_WIDTH) height="8" {}
                @for (severity, from, to) in &segments {
                    rect class=(severity.css_class()) x=(from) width=(to - from) height="8" {}
                }
            }
            figcaption { span { "an hour ago" } span { (caption) } span { "now" } }
        }
    }
}

/// Renders the charts of the client request rate and of repair traffic.
fn render_rates(history: &[SampleView]) -> Markup {
    let request_rate = |sample: &SampleView| sample.requests_per_second;
    let repair_rate = |sample: &SampleView| sample.repair_bytes_per_second;
    html! {
        section #rates {
            h2 { "The last hour" }
            div.charts {
                (render_chart(history, "Client requests to this node", &request_rate, &|rate| format!("{} per second", format_count(rate))))
                (render_chart(history, "Repair traffic, sent and received", &repair_rate, &|rate| format!("{} per second", format_bytes(rate))))
            }
        }
    }
}

fn render_chart(
    history: &[SampleView],
    title: &str,
    rate: &dyn Fn(&SampleView) -> u64,
    format_rate: &dyn Fn(u64) -> String,
) -> Markup {
    let peak = history.iter().map(rate).max().unwrap_or(0);
    let current = history.last().map_or(0, rate);
    let start_x = CHART_WIDTH.saturating_sub(history.len() as u64);
    let mut path = format!("M{start_x} {CHART_HEIGHT}");
    for (x, sample) in (start_x..).zip(history) {
        let y = CHART_HEIGHT - (rate(sample).saturating_mul(CHART_HEIGHT - 2) / peak.max(1));
        let _ = write!(path, "L{x} {y}L{} {y}", x + 1);
    }
    let _ = write!(path, "V{CHART_HEIGHT}z");
    html! {
        figure.chart {
            figcaption { (title) ": " strong { (format_rate(current)) } " now, " (format_rate(peak)) " at peak" }
            svg viewBox={ "0 0 " (CHART_WIDTH) " " (CHART_HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                path d=(PreEscaped(path)) {}
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use model::{ClusterId, NodeId};

    use super::*;
    use service::{GcView, NodeView};

    const SAMPLE_TIME_MS: u64 = 1_700_003_600_000;

    fn sample(intervals_ago: u64, unreachable_count: usize) -> SampleView {
        SampleView {
            at_ms: SAMPLE_TIME_MS - intervals_ago * 10_000,
            member_count: 3,
            unreachable_count,
            ..SampleView::default()
        }
    }

    #[test]
    fn timeline_merges_equal_segments_and_reports_incident_duration() {
        let history: Vec<SampleView> = (0..400)
            .rev()
            .map(|intervals_ago| sample(intervals_ago, usize::from((60..90).contains(&intervals_ago))))
            .collect();
        let render = |history: &[SampleView], current_severity| {
            render_timeline(history, current_severity, SAMPLE_TIME_MS).into_string()
        };
        let markup = render(&history, Severity::InSync);
        assert_eq!(markup.matches("<rect").count(), 4, "{markup}");
        assert!(markup.contains("Degraded for 5 min of the last hour."), "{markup}");
        assert!(render(&history[394..], Severity::InSync).contains("No incidents in the last 1 min."));
        assert!(
            render(&history[394..], Severity::Unavailable).contains("Degraded for 10 s of the last 1 min.")
        );
        assert!(render(&[], Severity::InSync).contains("No incidents in the last 10 s."));
    }

    #[test]
    fn timeline_widens_short_incidents_and_draws_them_on_top() {
        let history: Vec<SampleView> = (0..100)
            .rev()
            .map(|intervals_ago| sample(intervals_ago, usize::from(intervals_ago == 50)))
            .collect();
        let markup = render_timeline(&history, Severity::Unavailable, SAMPLE_TIME_MS).into_string();
        let (_, after_healthy_segments) = markup.rsplit_once(r#"class="same""#).unwrap();
        for part in [r#"class="away" x="301" width="8""#, r#"class="away" x="352" width="8""#] {
            assert!(after_healthy_segments.contains(part), "{markup}");
        }
        assert!(markup.contains("Degraded for 20 s"), "{markup}");
    }

    #[test]
    fn one_hour_chart_is_small_and_stays_in_bounds() {
        let sample = |index: u64| SampleView { requests_per_second: index % 7_919, ..SampleView::default() };
        let markup = render_rates(&(0..360).map(sample).collect::<Vec<_>>()).into_string();
        assert!(markup.len() < 16_000, "{} bytes", markup.len());
        let paths: Vec<&str> = markup.split(" d=\"M").skip(1).collect();
        assert_eq!(paths.len(), 2);
        for path in paths {
            let path = path.split_once("V60z").unwrap().0;
            let y_coordinates: Vec<i64> =
                path.split('L').map(|point| point.split_once(' ').unwrap().1.parse().unwrap()).collect();
            assert_eq!(y_coordinates.len(), 721, "two points per sample, plus the starting point");
            assert!(y_coordinates.iter().all(|y| (0..=60).contains(y)), "out of bounds: {y_coordinates:?}");
        }
    }

    // Tests of the status summary and the page size.

    pub(crate) const NOW: u64 = 1_700_000_000_000;

    pub(crate) fn member(id: u64, liveness: Liveness, sync_age_ms: u64) -> MemberView {
        MemberView {
            id: NodeId(id),
            name: format!("n{id}"),
            liveness,
            leaving: false,
            joined: None,
            root: Some("aa".into()),
            last_identical: Some(UnixMillis(NOW - sync_age_ms)),
            holds_until: Some(UnixMillis(NOW - sync_age_ms)),
            clock_ahead_ms: 0,
            repair: None,
            refused: None,
            http: None,
            gossip: None,
        }
    }

    pub(crate) fn cluster_view(
        members: Vec<MemberView>,
        converged_age_ms: u64,
        has_differences: bool,
    ) -> ClusterView {
        ClusterView {
            cluster: Some(ClusterId([7; 16])),
            node: NodeView {
                ready: Some(true),
                reason: None,
                warnings: Vec::new(),
                id: NodeId(1),
                name: "n1".into(),
                version: "0.1.0".into(),
                wire: Some([1; 2]),
                uptime_ms: 5_000,
                http: "127.0.0.1:7710".into(),
                gossip: "127.0.0.1:7711".into(),
            },
            root: "aa".into(),
            converged_at: Some(UnixMillis(NOW - converged_age_ms)),
            difference_age_ms: has_differences.then_some(converged_age_ms),
            keys: 7,
            tombstones: 0,
            tree_bytes: 0,
            forgetting: GcView::default(),
            scrub: None,
            damage: None,
            quarantine_bytes: 0,
            disk_nearly_full: false,
            members,
            removed: Vec::new(),
        }
    }

    pub(crate) fn repairs_view(running: Option<RepairSession>) -> Repairs {
        Repairs {
            node: "n1".into(),
            node_id: NodeId(1),
            now_ms: NOW,
            repairs: running.into_iter().collect(),
            checks: 0,
            outcomes: Default::default(),
            failures: Default::default(),
            totals: Default::default(),
            governor: None,
        }
    }

    fn running_session() -> RepairSession {
        RepairSession {
            id: "a-1".into(),
            peer: "n3".into(),
            peer_id: NodeId(3),
            initiated: true,
            started_ms: NOW - 4_000,
            elapsed_ms: 4_000,
            elapsed_us: 4_000_000,
            phase: RepairPhase::Exchanging,
            outcome: None,
            failure: None,
            method: Some(RepairMethod::Sketch),
            reason: String::new(),
            estimate: 3_000,
            found: 2_990,
            sent: 1_200,
            received: 34,
            bytes_sent: 1 << 20,
            bytes_received: 1 << 10,
            bytes_find: 0,
            bytes_names: 0,
            bytes_ideal: 0,
            round_trips: 2,
            frames: 9,
            rate_bytes_per_second: 3 << 20,
            remaining_ms: Some(11_500),
        }
    }

    fn summary_text(view: &ClusterView, session: Option<RepairSession>) -> String {
        let summary = summarize_status(view, &repairs_view(session));
        format!("{:?}: {}\n{}", summary.severity, summary.title, summary.detail.join("\n"))
    }

    #[test]
    fn status_summary_reports_convergence() {
        use Liveness::{Alive, Down};
        let with_third_member = |third| vec![member(1, Alive, 9_000), member(2, Alive, 9_000), third];
        let partitioned = vec![member(1, Alive, 9_000), member(2, Down, 60_000), member(3, Down, 61_000)];
        let mut behind = cluster_view(with_third_member(member(3, Alive, 9_000)), 9_000, false);
        (behind.node.ready, behind.node.reason) = (Some(false), Some("behind (newly joined).".into()));
        let mut unjoined = cluster_view(Vec::new(), 0, false);
        (unjoined.cluster, unjoined.converged_at) = (None, None);
        (unjoined.node.ready, unjoined.node.reason) = (Some(false), Some("no seed answers.".into()));
        let member_with_other_root = MemberView { root: Some("bb".into()), ..member(3, Alive, 600_000) };
        let incompatible_member =
            MemberView { refused: Some("no common version".into()), ..member(3, Alive, 600_000) };
        let mut never_converged = cluster_view(with_third_member(member(3, Alive, 9_000)), 0, true);
        never_converged.converged_at = None;
        let mut down_and_lagging = cluster_view(with_third_member(member(3, Down, 600_000)), 600_000, true);
        down_and_lagging.members[1] = member(2, Alive, 500_000);
        let summaries = [
            summary_text(&cluster_view(with_third_member(member(3, Alive, 9_000)), 9_000, false), None),
            summary_text(&cluster_view(with_third_member(member(3, Alive, 30_000)), 30_000, true), None),
            summary_text(
                &cluster_view(with_third_member(member_with_other_root), 600_000, true),
                Some(running_session()),
            ),
            // Node n3 still sends heartbeats, but its sessions fail. Its last reported root is therefore too
            // old to show that it is in sync.
            summary_text(&cluster_view(with_third_member(member(3, Alive, 600_000)), 600_000, true), None),
            summary_text(&cluster_view(with_third_member(incompatible_member), 600_000, true), None),
            summary_text(&never_converged, None),
            summary_text(&down_and_lagging, None),
            summary_text(&cluster_view(with_third_member(member(3, Down, 600_000)), 600_000, true), None),
            summary_text(&cluster_view(partitioned, 61_000, false), None),
            summary_text(&cluster_view(vec![member(1, Alive, 0)], 0, false), None),
            summary_text(&behind, None),
            summary_text(&unjoined, None),
        ];
        insta::assert_snapshot!(summaries.join("\n\n"));
    }

    /// The page size determines the load time, which matters most in a large, unhealthy cluster.
    #[test]
    fn large_cluster_page_is_small_and_shows_unhealthy_members() {
        for member_count in [3, 10, 50, 1_000] {
            let liveness = |id| if id == member_count / 2 + 1 { Liveness::Down } else { Liveness::Alive };
            let members: Vec<MemberView> =
                (1..=member_count).map(|id| member(id, liveness(id), 9_000 + id)).collect();
            let pairs = if member_count <= 50 {
                let pair = |first: u64, second: u64| PairView {
                    ids: [NodeId(first).to_string(), NodeId(second).to_string()],
                    names: [format!("n{first}"), format!("n{second}")],
                    last_identical: Some(UnixMillis(NOW - first * second * 1_000)),
                };
                (1..=member_count)
                    .flat_map(|first| (first + 1..=member_count).map(move |second| pair(first, second)))
                    .collect()
            } else {
                Vec::new()
            };
            let sample = |index: u64| SampleView {
                at_ms: NOW - (360 - index) * 10_000,
                requests_per_second: index * 7_919 % 1_000,
                repair_bytes_per_second: index * 104_729 % 10_000_000,
                unreachable_count: usize::from(index.is_multiple_of(2)),
                ..SampleView::default()
            };
            let history = (0..360).map(sample).collect();
            let data = OverviewData {
                cluster: cluster_view(members, 90_000, true),
                pairs,
                repairs: repairs_view(Some(running_session())),
                history,
                isolated_until_ms: None,
            };
            let page = render_overview(&data, "").into_string();
            assert!(page.len() < 100_000, "{member_count} members: {} bytes", page.len());
            assert!(page.contains(">unreachable<"), "{member_count} members");
            assert!(
                render_overview(&data, &format!("n{member_count}"))
                    .into_string()
                    .contains(&format!(">n{member_count}<"))
            );
        }
    }
}
