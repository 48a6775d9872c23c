//! Builds the JSON views of this node and its cluster. Each request reads the latest status that the gossip
//! protocol has published.

use std::collections::BTreeMap;

use api::{SecretsView, WaitingTombstones, WaitsWhy};
use gossip::core::{MemberStatus, RemovedStatus, Status};
use gossip::liveness::LivenessState;
use gossip::stability::MemberPair;
use gossip::wire::WIRE_VERSION;
use model::hex::hex;
use model::{Hlc, NodeId};
use service::{
    ClusterView, GcBlockerView, GcView, MemberView, NodeView, PairView, RemovedView, UnixMillis, may_differ,
};
use storage::TombstoneStats;

use crate::host::clock::wall_ms;
use crate::member::state::NodeState;
use crate::member::state::peer_refusals::PeerRefusals;

impl NodeState {
    /// Returns the URLs of the members that are neither down nor leaving.
    pub fn member_urls(&self) -> Vec<String> {
        let Some(member) = self.member() else { return Vec::new() };
        let status = member.status.borrow();
        let staying = status.members.iter().filter(|peer| !peer.leaving && peer.state != LivenessState::Down);
        staying.filter_map(|peer| peer.http.as_deref().map(api::member_url)).collect()
    }

    pub(crate) fn cluster_view(&self) -> ClusterView {
        let not_ready_reason = self.not_ready_reason();
        let node_view = |id, name: &str| NodeView {
            ready: Some(not_ready_reason.is_none()),
            reason: not_ready_reason.clone(),
            warnings: self.warnings(),
            id,
            name: name.to_owned(),
            version: env!("CARGO_PKG_VERSION").into(),
            // The lowest and the highest protocol version that this node supports.
            wire: Some([WIRE_VERSION; 2]),
            uptime_ms: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            http: self.http.clone(),
            gossip: self.gossip.clone(),
        };
        let Some(member) = self.member() else {
            let mut view = ClusterView::new(node_view(self.node, &self.name));
            view.secrets = self.secrets_view();
            view.damage = self.damage.view();
            view.disk_nearly_full = self.supervisor.disk_space.is_low();
            return view;
        };
        let status: Status = member.status.borrow().clone();
        let root = hex(&member.replica.store.root().root_hash(&member.replica.digest_key.0));
        let counts = member.replica.store.counts();
        let mut members: Vec<MemberView> = status
            .members
            .iter()
            .map(|member_status| member_view(member_status, &status, &root, &member.peer_refusals))
            .collect();
        let catching_up = self.members_catching_up();
        let broken_links = self.members_with_broken_link();
        for view in &mut members {
            view.catching_up = catching_up.contains(&view.id);
            view.link_broken = broken_links.contains(&view.id);
        }
        let (converged_at, difference_age_ms) =
            convergence_time_and_difference_age(&status, &members, wall_ms());
        let mut view = ClusterView::new(node_view(status.node, &status.name));
        view.cluster = Some(status.cluster);
        view.root = root;
        view.converged_at = converged_at;
        view.difference_age_ms = difference_age_ms;
        view.keys = counts.keys;
        view.tombstones = counts.tombstones;
        view.secrets = self.secrets_view();
        view.settings.clone_from(&self.shared_settings);
        view.tree_bytes = member.replica.store.tree_bytes() as u64;
        view.forgetting =
            gc_view(&status, member.replica.store.tombstone_stats(), wall_ms(), &member.peer_refusals);
        view.scrub = Some(member.replica.scrubber.view(wall_ms()));
        view.damage = self.damage.view();
        view.quarantine_bytes = member.files.quarantine_bytes();
        view.disk_nearly_full = self.supervisor.disk_space.is_low();
        view.members = members;
        view.removed = status.removed.iter().map(removed_view).collect();
        view
    }

    fn secrets_view(&self) -> Option<SecretsView> {
        let keys = self.transport.keys()?;
        let mut ids = keys.secret_ids().map(|id| id.to_string());
        Some(SecretsView {
            used: ids.next()?,
            also_accepted: ids.next(),
            old: keys.old_secret.map(|id| id.to_string()),
        })
    }

    /// Returns, for each pair of members, the time at which they were last verified in sync.
    pub(crate) fn pair_views(&self) -> Vec<PairView> {
        self.member().map(|member| build_pair_views(&member.status.borrow())).unwrap_or_default()
    }
}

/// Returns the *convergence time*, at which all members were last verified in sync, and the *difference age*,
/// an upper bound on how long their data has differed. The age is `None` if they are in sync now. A single
/// node is always in sync.
fn convergence_time_and_difference_age(
    status: &Status,
    members: &[MemberView],
    now_ms: u64,
) -> (Option<UnixMillis>, Option<u64>) {
    if members.len() == 1 {
        return (Some(UnixMillis(now_ms)), None);
    }
    // If the clock was set back, a timestamp may be in the future, and its age is then unknown.
    let is_past = |time_ms: &u64| *time_ms <= now_ms;
    let Some(converged_ms) = status.converged_ms.filter(is_past) else {
        // The members were never verified in sync, so a difference may date from the latest join or restart.
        // The member that joined or restarted may have had an empty or incomplete disk.
        let join_and_start_times =
            status.members.iter().flat_map(|member| [member.joined_ms, member.started_ms]);
        return (
            None,
            join_and_start_times.flatten().filter(is_past).max().map(|latest_ms| now_ms - latest_ms),
        );
    };
    let local = members.iter().find(|member| member.id == status.node);
    let differs_from_local =
        |member: &MemberView| local.is_none_or(|local| may_differ(member, local, members.len(), now_ms));
    (Some(UnixMillis(converged_ms)), members.iter().any(differs_from_local).then(|| now_ms - converged_ms))
}

fn build_pair_views(status: &Status) -> Vec<PairView> {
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
    let RemovedStatus { id, name, removed_at, removed_by } = removed.clone();
    RemovedView { id, name, at: Some(UnixMillis(removed_at.millis())), by: removed_by }
}

/// Describes the garbage collection of tombstones.
///
/// The *watermark* is the time up to which every member has every write, so older tombstones can be
/// removed. The *blocker* is the member that keeps the watermark from advancing. The *horizon* is the time up
/// to which expired values can be removed.
fn gc_view(status: &Status, tombstone_stats: TombstoneStats, now_ms: u64, refusals: &PeerRefusals) -> GcView {
    let gc = &status.gc;
    let to_time = |timestamp: Hlc| (timestamp != Hlc::ZERO).then(|| UnixMillis(timestamp.millis()));
    let name =
        |id: NodeId| status.members.iter().find(|member| member.id == id).map(|member| member.name.clone());
    let waits_for = gc.blocker.map(|blocker| GcBlockerView {
        id: blocker.member,
        name: name(blocker.member).unwrap_or_else(|| blocker.member.to_string()),
        since: to_time(blocker.stuck_at),
        // `WaitsWhy` is the reason why the blocker holds the watermark back. `Wire` means that the blocker
        // has no protocol version in common with this node. `Apart` means that the blocker is not known to
        // have another member's recent writes.
        why: Some(match refusals.version_refusal_reason(blocker.member) {
            Some(_) => WaitsWhy::Wire,
            None => gc.blocker_reason.unwrap_or(WaitsWhy::Apart),
        }),
    });
    // With garbage collection disabled on this node, a lagging watermark delays nothing.
    let active_watermark = to_time(gc.watermark).filter(|_| gc.enabled);
    GcView {
        on: gc.enabled,
        watermark: to_time(gc.watermark),
        watermark_lag_ms: active_watermark.map(|watermark| watermark.age_ms(now_ms)),
        waits_for,
        horizon: to_time(gc.horizon),
        // Set while this node may lack data. It then answers clients with 503.
        behind: gc.behind_reason.map(|cause| cause.to_string()),
        resurrections_blocked: gc.resurrections_blocked,
        quarantined: gc.quarantined,
        waiting: WaitingTombstones {
            tombstones: tombstone_stats.tombstones,
            tombstone_bytes: tombstone_stats.tombstone_bytes,
            // The public field `purged` counts garbage-collected tombstones, which have left the Merkle tree
            // but are still on disk.
            purged: tombstone_stats.awaiting_purge,
            purged_bytes: tombstone_stats.awaiting_purge_bytes,
        },
    }
}

fn member_view(
    member: &MemberStatus,
    status: &Status,
    local_root: &str,
    refusals: &PeerRefusals,
) -> MemberView {
    let is_local = member.id == status.node;
    let mut view = MemberView::new(member.id, member.name.clone(), member.state);
    view.zone = member.zone.clone();
    view.leaving = member.leaving;
    view.joined = member.joined_ms.map(UnixMillis);
    view.root =
        if is_local { Some(local_root.to_owned()) } else { member.root.as_ref().map(|root| hex(root)) };
    // `last_identical` is the time of the last verified sync with this node. A node is always in sync
    // with itself.
    view.last_identical = if is_local { Some(wall_ms()) } else { member.last_identical_ms }.map(UnixMillis);
    // `holds_until` is the time up to which the member is known to have every member's data.
    view.holds_until = member.has_all_data_until_ms.map(UnixMillis);
    view.clock_ahead_ms = member.skew_ms;
    view.repair = member.session.map(|_| "running".to_owned());
    // Set if the member refuses this node's connections because they share no protocol version.
    view.refused = refusals.version_refusal_reason(member.id);
    view.http = member.http.clone();
    view.gossip = member.gossip.clone();
    view
}

#[cfg(test)]
mod tests {
    use gossip::stability::WatermarkBlocker;

    use super::*;
    use crate::member::state::test_status;

    const NOW: u64 = 1_700_000_000_000;

    /// Returns node 1's view of three members that were recently verified in sync.
    fn converged_cluster() -> (Status, Vec<MemberView>) {
        let member = |id: u64| MemberStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            zone: None,
            is_zone_confirmed: true,
            state: api::Liveness::Alive,
            connection_only_since: None,
            link_broken_since: None,
            leaving: false,
            is_catching_up: false,
            is_behind: false,
            joined_ms: Some(NOW - 7_000_000 - id),
            started_ms: Some(NOW - 5_000_000 - id),
            gossip: None,
            http: None,
            root: Some([7; 16]),
            last_identical_ms: Some(NOW - 9_000),
            has_all_data_until_ms: Some(NOW - 12_000),
            session: None,
            skew_ms: 0,
        };
        let members = (1..=3).map(member).collect();
        let status = Status { members, converged_ms: Some(NOW - 12_000), ..test_status() };
        let view = |member| member_view(member, &status, &hex(&[7; 16]), &PeerRefusals::default());
        let views = status.members.iter().map(view).collect();
        (status, views)
    }

    #[test]
    fn equal_roots_do_not_imply_convergence_if_stale_or_refused() {
        let (mut status, views) = converged_cluster();
        assert_eq!(
            convergence_time_and_difference_age(&status, &views, NOW),
            (Some(UnixMillis(NOW - 12_000)), None)
        );
        // Node 3 still sends heartbeats, but has not completed an anti-entropy session for five minutes.
        let verified_ms = NOW - 300_000;
        let mut stale = views.clone();
        (stale[2].last_identical, stale[2].holds_until) =
            (Some(UnixMillis(verified_ms)), Some(UnixMillis(verified_ms)));
        status.converged_ms = Some(verified_ms);
        assert_eq!(
            convergence_time_and_difference_age(&status, &stale, NOW),
            (Some(UnixMillis(verified_ms)), Some(300_000))
        );
        let mut with_refusal = views;
        with_refusal[2].refused = Some("no common protocol version".into());
        assert_eq!(
            convergence_time_and_difference_age(&status, &with_refusal, NOW),
            (Some(UnixMillis(verified_ms)), Some(300_000))
        );
    }

    #[test]
    fn difference_age_counts_from_latest_join_or_restart_if_never_verified() {
        let (mut status, views) = converged_cluster();
        for converged_ms in [None, Some(NOW + 1)] {
            status.converged_ms = converged_ms;
            assert_eq!(convergence_time_and_difference_age(&status, &views, NOW), (None, Some(5_000_001)));
            // A wrong clock has put one member's join time in the future.
            status.members[0].joined_ms = Some(NOW + 60_000);
        }
        assert_eq!(
            convergence_time_and_difference_age(&status, &views[..1], NOW),
            (Some(UnixMillis(NOW)), None),
            "a single node is always in sync"
        );
    }

    /// With garbage collection disabled, the watermark received from peers is irrelevant, so its lag must not
    /// trigger an alert.
    #[test]
    fn reports_watermark_lag_only_when_gc_is_enabled() {
        let mut status = test_status();
        status.gc.watermark = Hlc::new(4_000, 0);
        let view =
            |status: &Status| gc_view(status, TombstoneStats::default(), 9_000, &PeerRefusals::default());
        assert_eq!(
            (view(&status).watermark, view(&status).watermark_lag_ms),
            (Some(UnixMillis(4_000)), None)
        );
        status.gc.enabled = true;
        status.gc.blocker = Some(WatermarkBlocker { member: NodeId(2), stuck_at: Hlc::ZERO });
        // The view must report the reason unchanged. Any reason would do for this test.
        status.gc.blocker_reason = Some(WaitsWhy::Silent);
        let enabled_view = view(&status);
        assert_eq!(enabled_view.watermark_lag_ms, Some(5_000));
        assert_eq!(
            enabled_view.waits_for.map(|blocker| (blocker.since, blocker.why)),
            Some((None, Some(WaitsWhy::Silent)))
        );
    }
}
