//! The node and its cluster, read off what people are shown, too.

use api::{Brake, Governor, Liveness, Repairs, WarningType};

use super::Encoder;
use super::table::*;
use crate::view::{ClusterView, DamageView, MemberView, Moment, agrees_until, lasts_ms, may_differ};

/// In a cluster of more members only so many have series of their own, those with which something is wrong: each node says it
/// of each other one, and that grows with their square.
const NAMED_MAX: usize = 50;

const OUTCOMES: [&str; 5] = ["identical", "more", "busy", "aborted", "failed"];

pub(super) fn show(page: &mut Encoder, cluster: &ClusterView, repairs: &Repairs) {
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
mod tests {
    use super::*;
    use crate::dashboard::tests::{NOW, member, repairs, view};

    fn served(cluster: &ClusterView) -> Vec<String> {
        let mut page = Encoder::default();
        show(&mut page, cluster, &repairs(None));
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
