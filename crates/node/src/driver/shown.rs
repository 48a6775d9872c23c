//! What people see of this node and its cluster: made of what the protocol published last, at each request.

use std::collections::BTreeMap;

use api::{WaitingTombstones, WaitsWhy};
use gossip::core::{MemberStatus, RemovedStatus, Status};
use gossip::stability::MemberPair;
use gossip::wire::WIRE_VERSION;
use http_api::{
    ClusterView, GcBlockerView, GcView, MemberView, NodeView, PairView, RemovedView, UnixMillis, may_differ,
};
use model::hex::hex;
use model::{Hlc, NodeId};
use storage::TombstoneStats;

use super::clock::wall_ms;
use super::member::NodeState;
use crate::driver::unmet::Refusals;

impl NodeState {
    /// What this node knows of itself and its cluster.
    pub(super) fn cluster_view(&self) -> ClusterView {
        let reason = self.why_not();
        let node = |id, name: &str| NodeView {
            ready: Some(reason.is_none()),
            reason: reason.clone(),
            warnings: self.warnings(),
            id,
            name: name.to_owned(),
            version: env!("CARGO_PKG_VERSION").into(),
            wire: Some([WIRE_VERSION; 2]),
            uptime_ms: u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX),
            http: self.http.clone(),
            gossip: self.gossip.clone(),
        };
        let Some(member) = self.member() else {
            return ClusterView {
                cluster: None,
                node: node(self.node, &self.name),
                root: String::new(),
                converged_at: None,
                difference_age_ms: None,
                keys: 0,
                tombstones: 0,
                tree_bytes: 0,
                forgetting: GcView::default(),
                scrub: None,
                damage: self.damage.view(),
                quarantine_bytes: 0,
                disk_nearly_full: self.space.room().is_err(),
                members: Vec::new(),
                removed: Vec::new(),
            };
        };
        let status: Status = member.status.borrow().clone();
        let root = hex(&member.store.root().root_hash(&member.digest_key.0));
        let counts = member.store.counts();
        let members: Vec<MemberView> =
            status.members.iter().map(|m| member_view(m, &status, &root, &member.refusals)).collect();
        let (converged_at, difference_age_ms) = agreement(&status, &members, wall_ms());
        ClusterView {
            cluster: Some(status.cluster),
            node: node(status.node, &status.name),
            root,
            converged_at,
            difference_age_ms,
            keys: counts.keys,
            tombstones: counts.tombstones,
            tree_bytes: member.store.tree_bytes() as u64,
            forgetting: forgetting_view(&status, member.store.tombstone_stats(), wall_ms(), &member.refusals),
            scrub: Some(member.scrubbing.view(wall_ms())),
            damage: self.damage.view(),
            quarantine_bytes: member.files.quarantine_bytes(),
            disk_nearly_full: self.space.room().is_err(),
            members,
            removed: status.removed.iter().map(removed_view).collect(),
        }
    }

    /// When each two members were last proven identical.
    pub(super) fn pairs(&self) -> Vec<PairView> {
        self.member().map(|member| pairs(&member.status.borrow())).unwrap_or_default()
    }
}

/// Since when all members hold the same, and how old a difference may be, where there may be one. Who is alone agrees.
fn agreement(status: &Status, members: &[MemberView], now_ms: u64) -> (Option<UnixMillis>, Option<u64>) {
    if members.len() == 1 {
        return (Some(UnixMillis(now_ms)), None);
    }
    // The clock may have been set back since: then nobody knows how long ago that was.
    let is_past = |at: &u64| *at <= now_ms;
    let Some(at) = status.converged_ms.filter(is_past) else {
        // Without a proof they may have differed since the last one came: with an empty disk, or one that has lost something.
        let came = status.members.iter().flat_map(|member| [member.joined_ms, member.started_ms]);
        return (None, came.flatten().filter(is_past).max().map(|at| now_ms - at));
    };
    let own = members.iter().find(|member| member.id == status.node);
    let may_differ =
        |member: &MemberView| own.is_none_or(|own| may_differ(member, own, members.len(), now_ms));
    (Some(UnixMillis(at)), members.iter().any(may_differ).then(|| now_ms - at))
}

fn pairs(status: &Status) -> Vec<PairView> {
    let names: BTreeMap<NodeId, &str> =
        status.members.iter().map(|member| (member.id, member.name.as_str())).collect();
    let name = |id: NodeId| names.get(&id).map_or_else(|| id.to_string(), |name| (*name).to_owned());
    let view = |pair: &MemberPair| PairView {
        ids: [pair.first, pair.second].map(|id| id.to_string()),
        names: [name(pair.first), name(pair.second)],
        last_identical: pair.synced_ms.map(UnixMillis),
    };
    status.pairs.iter().map(view).collect()
}

fn removed_view(removed: &RemovedStatus) -> RemovedView {
    let RemovedStatus { id, name, removed_at: at, removed_by: by } = removed.clone();
    RemovedView { id, name, at: Some(UnixMillis(at.millis())), by }
}

fn forgetting_view(status: &Status, waiting: TombstoneStats, now_ms: u64, refusals: &Refusals) -> GcView {
    let forgetting = &status.gc;
    let known = |at: Hlc| (at != Hlc::ZERO).then(|| UnixMillis(at.millis()));
    let name = |id: NodeId| status.members.iter().find(|member| member.id == id).map(|m| m.name.clone());
    let waits_for = forgetting.blocker.map(|waits| GcBlockerView {
        id: waits.member,
        name: name(waits.member).unwrap_or_else(|| waits.member.to_string()),
        since: known(waits.since),
        why: Some(match refusals.of(waits.member) {
            Some(_) => WaitsWhy::Wire,
            None => forgetting.blocker_reason.unwrap_or(WaitsWhy::Apart),
        }),
    });
    // Where this node does not forget, a watermark that it has heard of holds nothing up.
    let lags = known(forgetting.watermark).filter(|_| forgetting.enabled);
    GcView {
        on: forgetting.enabled,
        watermark: known(forgetting.watermark),
        watermark_lag_ms: lags.map(|at| at.age_ms(now_ms)),
        waits_for,
        horizon: known(forgetting.horizon),
        behind: forgetting.behind_reason.map(|cause| cause.to_string()),
        resurrections_blocked: forgetting.resurrections_blocked,
        quarantined: forgetting.quarantined,
        waiting: WaitingTombstones {
            tombstones: waiting.tombstones,
            tombstone_bytes: waiting.tombstone_bytes,
            purged: waiting.collected,
            purged_bytes: waiting.collected_bytes,
        },
    }
}

fn member_view(member: &MemberStatus, status: &Status, own_root: &str, refusals: &Refusals) -> MemberView {
    let own = member.id == status.node;
    MemberView {
        id: member.id,
        name: member.name.clone(),
        liveness: member.state,
        leaving: member.leaving,
        joined: member.joined_ms.map(UnixMillis),
        root: if own { Some(own_root.to_owned()) } else { member.root.as_ref().map(|root| hex(root)) },
        // A node is identical to itself as of the moment it is asked.
        last_identical: if own { Some(wall_ms()) } else { member.last_identical_ms }.map(UnixMillis),
        holds_until: member.complete_until_ms.map(UnixMillis),
        clock_ahead_ms: member.skew_ms,
        repair: member.session.map(|_| "running".to_owned()),
        refused: refusals.of(member.id),
        http: member.http.clone(),
        gossip: member.gossip.clone(),
    }
}

#[cfg(test)]
mod tests {
    use gossip::stability::WatermarkBlocker;

    use super::*;
    use crate::driver::member::status_of_nobody;

    const NOW: u64 = 1_700_000_000_000;

    /// Three members that agreed a moment ago, as this node, 1, knows it.
    fn three() -> (Status, Vec<MemberView>) {
        let member = |id: u64| MemberStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            state: api::Liveness::Alive,
            connection_only_since: None,
            leaving: false,
            joined_ms: Some(NOW - 7_000_000 - id),
            started_ms: Some(NOW - 5_000_000 - id),
            gossip: None,
            http: None,
            root: Some([7; 16]),
            last_identical_ms: Some(NOW - 9_000),
            complete_until_ms: Some(NOW - 12_000),
            session: None,
            skew_ms: 0,
        };
        let members = (1..=3).map(member).collect();
        let status = Status { members, converged_ms: Some(NOW - 12_000), ..status_of_nobody() };
        let view = |member| member_view(member, &status, &hex(&[7; 16]), &Refusals::default());
        let views = status.members.iter().map(view).collect();
        (status, views)
    }

    #[test]
    fn a_root_that_was_heard_long_ago_is_no_sign_of_agreement() {
        let (mut status, views) = three();
        assert_eq!(agreement(&status, &views, NOW), (Some(UnixMillis(NOW - 12_000)), None));
        // Heartbeats of 3 go on, and no session has got through for five minutes.
        let at = NOW - 300_000;
        let mut old = views.clone();
        (old[2].last_identical, old[2].holds_until) = (Some(UnixMillis(at)), Some(UnixMillis(at)));
        status.converged_ms = Some(at);
        assert_eq!(agreement(&status, &old, NOW), (Some(UnixMillis(at)), Some(300_000)));
        let mut refused = views;
        refused[2].refused = Some("the two speak no common wire version".into());
        assert_eq!(agreement(&status, &refused, NOW), (Some(UnixMillis(at)), Some(300_000)));
    }

    #[test]
    fn where_nothing_is_proven_members_may_differ_since_the_last_one_came() {
        let (mut status, views) = three();
        for unproven in [None, Some(NOW + 1)] {
            status.converged_ms = unproven;
            assert_eq!(agreement(&status, &views, NOW), (None, Some(5_000_001)));
            // By a clock that is wrong one has joined in the time to come.
            status.members[0].joined_ms = Some(NOW + 60_000);
        }
        assert_eq!(agreement(&status, &views[..1], NOW), (Some(UnixMillis(NOW)), None), "alone");
    }

    /// What others have said goes on rising, or not, whatever this node makes of it: no alarm is to go off for that.
    #[test]
    fn where_deletes_are_not_forgotten_a_watermark_that_was_heard_lags_behind_nothing() {
        let mut status = status_of_nobody();
        status.gc.watermark = Hlc::new(4_000, 0);
        let view =
            |status: &Status| forgetting_view(status, TombstoneStats::default(), 9_000, &Refusals::default());
        assert_eq!(
            (view(&status).watermark, view(&status).watermark_lag_ms),
            (Some(UnixMillis(4_000)), None)
        );
        status.gc.enabled = true;
        status.gc.blocker = Some(WatermarkBlocker { member: NodeId(2), since: Hlc::ZERO });
        status.gc.blocker_reason = Some(WaitsWhy::Silent);
        let told = view(&status);
        assert_eq!(told.watermark_lag_ms, Some(5_000));
        assert_eq!(
            told.waits_for.map(|waits| (waits.since, waits.why)),
            Some((None, Some(WaitsWhy::Silent)))
        );
    }
}
