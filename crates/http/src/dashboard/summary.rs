//! The summary at the top of the overview: whether the members are in sync, since when, and which repair is
//! running.
//!
//! Some fields of `ClusterView` and `MemberView` have their names from the JSON API:
//!
//! | field | meaning |
//! |---|---|
//! | `holds_until` | The time up to which a member has every member's writes |
//! | `difference_age_ms` | How long the members' data has differed |
//! | `last_identical` | When two members were last verified in sync |
//! | `refused` | Why a member rejects connections from this node |
//! | `converged_at` | The time up to which all writes are known to be on every member |

use api::{Liveness, RepairPhase, RepairSession, Repairs, RosterCounts};
use model::NodeId;
use service::{ClusterView, MemberView, divergence_grace_ms, may_differ};

use super::format::{duration, format_bytes, format_count, join_names, pluralize, utc_time};

/// The health of the cluster, from best to worst. It determines the color of the summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// All members are in sync, except for the most recent writes.
    InSync,
    /// The members differ and are being repaired, or a follower receives no writes.
    Diverged,
    /// A member is unreachable, or this node is not serving.
    Unavailable,
}

impl Severity {
    pub(super) fn css_class(self) -> &'static str {
        match self {
            Severity::InSync => "same",
            Severity::Diverged => "differs",
            Severity::Unavailable => "away",
        }
    }
}

/// The headline at the top of the overview.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StatusSummary {
    pub severity: Severity,
    pub title: String,
    /// The sentences below the title.
    pub detail: Vec<String>,
}

/// Returns the severity of a sample from the node's status history.
pub(super) fn sample_severity(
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

pub(super) fn summarize_status(
    view: &ClusterView,
    catching_up: &[NodeId],
    repairs: &Repairs,
) -> StatusSummary {
    let now_ms = repairs.now_ms;
    // `own` returns this node's entry in the member list.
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
    if let Some(sentence) = describe_catching_up(view, catching_up) {
        if summary.severity == Severity::Unavailable {
            summary.detail.push(sentence);
        } else {
            // The usual sentences would call the members in sync during the grace period.
            summary = StatusSummary { severity: Severity::Diverged, title: sentence, detail: Vec::new() };
        }
    }
    if catching_up.contains(&view.node.id) {
        summary.detail.splice(0..0, not_ready_details);
    } else if view.node.ready != Some(true) {
        // This node's own readiness takes precedence over the state of the cluster.
        let title = format!("{} is not serving clients.", view.node.name);
        let cluster_title = std::mem::replace(&mut summary.title, title);
        summary.detail.splice(0..0, not_ready_details.into_iter().chain([cluster_title]));
        summary.severity = Severity::Unavailable;
    }
    summary.detail.extend(view.node.warnings.iter().map(|warning| warning.detail.clone()));
    summary.detail.extend(largest_running_repair(repairs).map(describe_running_repair));
    summary
}

/// Adds the followers that receive no writes. They take over the title unless the members have a problem too.
pub(super) fn add_absent_followers(summary: &mut StatusSummary, roster: RosterCounts) {
    for (state, count) in [("missing", roster.missing), ("disconnected", roster.disconnected)] {
        if count == 0 {
            continue;
        }
        let sentence = format!("{} {state}.", pluralize(count, "follower is", "followers are"));
        if summary.severity == Severity::InSync {
            summary.severity = Severity::Diverged;
            summary.detail.insert(0, std::mem::replace(&mut summary.title, sentence));
        } else {
            summary.detail.push(sentence);
        }
    }
}

fn describe_catching_up(view: &ClusterView, catching_up: &[NodeId]) -> Option<String> {
    let members = view.members.iter().filter(|member| catching_up.contains(&member.id));
    let names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
    let verb = if names.len() == 1 { "is" } else { "are" };
    (!names.is_empty())
        .then(|| format!("{} {verb} catching up, and may serve stale data.", join_names(&names)))
}

pub(super) fn is_unreachable(member: &MemberView) -> bool {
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
            let uncompared = members_not_recently_compared(view, now_ms);
            let (title, later_writes_sentence) = if uncompared.is_empty() {
                (format!("The members have differed for {elapsed}."), describe_lagging_members(view))
            } else {
                let verb = if uncompared.len() == 1 { "has" } else { "have" };
                let no_sessions_sentence = "Heartbeats arrive, but no repair session completes. Later writes may be missing on either side.";
                (
                    format!("{} {verb} not been compared for {elapsed}.", join_names(&uncompared)),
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

/// Returns the members that have not been compared recently. Either such a member rejects connections from
/// this node, or its last reported Merkle root matches this node's but is too old to prove anything.
///
/// Returns an empty list if a member that accepts connections has a different root, because the members are
/// then known to differ.
fn members_not_recently_compared(view: &ClusterView, now_ms: u64) -> Vec<&str> {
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
    let subject = if is_singular { unreachable_names.concat() } else { "Each unreachable member".to_owned() };
    if let Some(synced_until) = unreachable.iter().map(|member| member.holds_until).min().flatten() {
        let (time, elapsed) = (utc_time(synced_until.0, now_ms), duration(synced_until.age_ms(now_ms)));
        let on_return = if is_singular { "it returns" } else { "they return" };
        detail.push(format!(
            "{subject} has all writes up to {time} ({elapsed} ago). Later writes will be replicated when {on_return}."
        ));
    }
    StatusSummary { severity: Severity::Unavailable, title, detail }
}

pub(super) fn largest_running_repair(repairs: &Repairs) -> Option<&RepairSession> {
    repairs.repairs.iter().filter(|session| session.outcome.is_none()).max_by_key(|session| session.estimate)
}

pub(super) fn describe_running_repair(session: &RepairSession) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures::{cluster_view, member, repairs_view, running_session};

    fn summary_text(view: &ClusterView, session: Option<RepairSession>) -> String {
        let summary = summarize_status(view, &[], &repairs_view(session));
        format!("{:?}: {}\n{}", summary.severity, summary.title, summary.detail.join("\n"))
    }

    #[test]
    fn comparison_does_not_hide_a_running_repair() {
        let comparison = RepairSession { phase: RepairPhase::Opening, estimate: 0, ..running_session() };
        let mut repairs = repairs_view(Some(comparison));
        repairs.repairs.push(running_session());
        let view = cluster_view(vec![member(1, Liveness::Alive, 9_000)], 9_000, false);
        let detail = summarize_status(&view, &[], &repairs).detail;
        assert!(detail.iter().any(|sentence| sentence.starts_with("Repairing with n3")), "{detail:?}");
    }

    #[test]
    fn status_summary_reports_convergence() {
        use Liveness::{Alive, Down};
        // The fixtures are `member(id, liveness, sync_age_ms)` and
        // `cluster_view(members, converged_age_ms, has_differences)`.
        let with_third_member = |third| vec![member(1, Alive, 9_000), member(2, Alive, 9_000), third];
        let partitioned = vec![member(1, Alive, 9_000), member(2, Down, 60_000), member(3, Down, 61_000)];
        let mut behind = cluster_view(with_third_member(member(3, Alive, 9_000)), 9_000, false);
        (behind.node.ready, behind.node.reason) = (Some(false), Some("behind (newly joined).".into()));
        let mut unjoined = cluster_view(Vec::new(), 0, false);
        (unjoined.cluster, unjoined.converged_at) = (None, None);
        (unjoined.node.ready, unjoined.node.reason) = (Some(false), Some("no seed answers.".into()));
        let mut member_with_other_root = member(3, Alive, 600_000);
        member_with_other_root.root = Some("bb".into());
        let mut incompatible_member = member(3, Alive, 600_000);
        incompatible_member.refused = Some("no common version".into());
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
}
