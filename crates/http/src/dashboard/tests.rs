//! What the first sentences say, and how much there is to load.

use api::{Liveness, RepairMethod, RepairPhase, RepairSession, Repairs};
use model::{ClusterId, NodeId};

use crate::view::{ClusterView, Forgetting, MemberView, Moment, NodeView, PairView, SampleView};

use super::verdict::verdict;
use crate::dashboard::verdict::{Seen, overview};

pub(crate) const NOW: u64 = 1_700_000_000_000;

pub(crate) fn member(id: u64, liveness: Liveness, holds_ago_ms: u64) -> MemberView {
    MemberView {
        id: NodeId(id),
        name: format!("n{id}"),
        liveness,
        leaving: false,
        joined: None,
        root: Some("aa".into()),
        last_identical: Some(Moment(NOW - holds_ago_ms)),
        holds_until: Some(Moment(NOW - holds_ago_ms)),
        clock_ahead_ms: 0,
        repair: None,
        refused: None,
        http: None,
        gossip: None,
    }
}

pub(crate) fn view(members: Vec<MemberView>, converged_ago_ms: u64, differs: bool) -> ClusterView {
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
        converged_at: Some(Moment(NOW - converged_ago_ms)),
        difference_age_ms: differs.then_some(converged_ago_ms),
        keys: 7,
        tombstones: 0,
        tree_bytes: 0,
        forgetting: Forgetting::default(),
        scrub: None,
        damage: None,
        quarantine_bytes: 0,
        disk_nearly_full: false,
        members,
        removed: Vec::new(),
    }
}

pub(crate) fn repairs(running: Option<RepairSession>) -> Repairs {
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

fn running() -> RepairSession {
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

fn said(view: &ClusterView, session: Option<RepairSession>) -> String {
    let verdict = verdict(view, &repairs(session));
    format!("{:?}: {}\n{}", verdict.tone, verdict.title, verdict.detail.join("\n"))
}

#[test]
fn the_first_sentence_says_whether_members_agree_and_since_when() {
    use Liveness::{Alive, Down};
    let all = |third| vec![member(1, Alive, 9_000), member(2, Alive, 9_000), third];
    let cut = vec![member(1, Alive, 9_000), member(2, Down, 60_000), member(3, Down, 61_000)];
    let mut behind = view(all(member(3, Alive, 9_000)), 9_000, false);
    (behind.node.ready, behind.node.reason) = (Some(false), Some("joined, and behind.".into()));
    let mut looking = view(Vec::new(), 0, false);
    (looking.cluster, looking.converged_at) = (None, None);
    (looking.node.ready, looking.node.reason) = (Some(false), Some("no seed answers.".into()));
    let other_root = MemberView { root: Some("bb".into()), ..member(3, Alive, 600_000) };
    let refused = MemberView { refused: Some("no common version".into()), ..member(3, Alive, 600_000) };
    let mut unproven = view(all(member(3, Alive, 9_000)), 0, true);
    unproven.converged_at = None;
    let mut cut_beside = view(all(member(3, Down, 600_000)), 600_000, true);
    cut_beside.members[1] = member(2, Alive, 500_000);
    let said_of = [
        said(&view(all(member(3, Alive, 9_000)), 9_000, false), None),
        said(&view(all(member(3, Alive, 30_000)), 30_000, true), None),
        said(&view(all(other_root), 600_000, true), Some(running())),
        // Heartbeats go on, and sessions do not: the root that was heard last is no sign of agreement.
        said(&view(all(member(3, Alive, 600_000)), 600_000, true), None),
        said(&view(all(refused), 600_000, true), None),
        said(&unproven, None),
        said(&cut_beside, None),
        said(&view(all(member(3, Down, 600_000)), 600_000, true), None),
        said(&view(cut, 61_000, false), None),
        said(&view(vec![member(1, Alive, 0)], 0, false), None),
        said(&behind, None),
        said(&looking, None),
    ];
    insta::assert_snapshot!(said_of.join("\n\n"));
}

/// Page weight is what a person waits for, most of all in a large cluster in trouble.
#[test]
fn the_page_of_a_large_cluster_is_light_and_shows_who_is_in_trouble() {
    for members in [3, 10, 50, 1_000] {
        let liveness = |id| if id == members / 2 + 1 { Liveness::Down } else { Liveness::Alive };
        let all: Vec<MemberView> = (1..=members).map(|id| member(id, liveness(id), 9_000 + id)).collect();
        let pairs = if members <= 50 {
            let pair = |one: u64, other: u64| PairView {
                ids: [NodeId(one).to_string(), NodeId(other).to_string()],
                names: [format!("n{one}"), format!("n{other}")],
                last_identical: Some(Moment(NOW - one * other * 1_000)),
            };
            (1..=members).flat_map(|one| (one + 1..=members).map(move |other| pair(one, other))).collect()
        } else {
            Vec::new()
        };
        let sample = |at: u64| SampleView {
            at_ms: NOW - (360 - at) * 10_000,
            requests_per_second: at * 7_919 % 1_000,
            repair_bytes_per_second: at * 104_729 % 10_000_000,
            away: usize::from(at.is_multiple_of(2)),
            ..SampleView::default()
        };
        let history = (0..360).map(sample).collect();
        let seen = Seen {
            cluster: view(all, 90_000, true),
            pairs,
            repairs: repairs(Some(running())),
            history,
            isolated_until_ms: None,
        };
        let page = overview(&seen, "").into_string();
        assert!(page.len() < 100_000, "{members} members: {} bytes", page.len());
        assert!(page.contains("does not answer"), "{members} members");
        assert!(overview(&seen, &format!("n{members}")).into_string().contains(&format!(">n{members}<")));
    }
}
