//! Tests the drawings at the largest supported sizes. With `SCREENSHOTS=DIR`, it saves the page there.

use api::{ClusterView, FollowerState, Liveness, RosterEntry};
use model::NodeId;

use super::{links, relays};
use crate::dashboard::fixtures::{cluster_view, member};

fn follower(name: String, upstream: String, relay: bool) -> RosterEntry {
    let mut entry = RosterEntry::new(name, FollowerState::Connected, "1.0.0".into(), String::new());
    entry.relay = relay;
    entry.upstream = Some(upstream);
    entry
}

fn cluster_in_zones(count: u64) -> ClusterView<service::UnixMillis> {
    let members = (1..=count).map(|id| {
        let mut view = member(id, if id == count { Liveness::Down } else { Liveness::Alive }, 1_000);
        view.zone = Some(["eu-north", "us-east", "ap-south"][id as usize % 3].to_owned());
        view.catching_up = id == 3;
        view.link_broken = id == count - 2;
        view
    });
    cluster_view(members.collect(), 1_000, false)
}

#[test]
fn largest_cluster_shows_its_problems_in_a_small_drawing() {
    let mut followers: Vec<RosterEntry> = (0..10_000)
        .map(|number| match number {
            0..40 => follower(format!("relay-{number}"), format!("n{}", number % 20 + 1), true),
            40..1_000 => follower(format!("relay-{number}"), format!("relay-{}", number % 40), true),
            _ => follower(format!("edge-{number}"), format!("relay-{}", number % 1_000), false),
        })
        .collect();
    followers[7_777].state = FollowerState::Missing;
    followers[9_000].upstream = None;
    let view = cluster_in_zones(256);
    let members: Vec<&str> = view.members.iter().map(|member| member.name.as_str()).collect();
    let links = links::render(&view, &[]).into_string();
    let relays = relays::render(&members, &followers, "").into_string();
    if let Some(dir) = std::env::var_os("SCREENSHOTS") {
        let ring = links::render(&cluster_in_zones(10), &[]).into_string();
        let style = include_str!("../style.css");
        let page = format!(
            "<meta charset=utf-8><meta name=viewport content='width=device-width'><style>{style}</style><main><div class=drawings>{links}{relays}{ring}</div></main>"
        );
        std::fs::write(std::path::Path::new(&dir).join("largest-cluster.html"), page).unwrap();
    }
    assert!(links.len() + relays.len() < 60_000, "{} and {} bytes", links.len(), relays.len());
    assert_eq!(links.matches("<g class=\"member").count(), 256);
    assert!(links.contains("n1 does not reach n254.") && links.contains("n256 is unreachable"), "{links}");
    assert!(
        relays.contains("10,000 followers") && relays.contains("1 follower has no way to a member"),
        "{relays}"
    );
    assert!(relays.contains(">relay-777</text>"), "the relay of the missing follower has no row: {relays}");
    assert!(relays.contains(">followers</text>") && relays.contains(">faulty</text>"), "{relays}");
    assert!(relays.matches("class=\"branch").count() < 30, "{relays}");
}

#[test]
fn cycles_and_markup_in_reports_are_harmless() {
    let name = "<script>".to_owned();
    let followers = [
        follower(name.clone(), "n1".into(), true),
        follower("n1".into(), name.clone(), true),
        follower("a".into(), "b".into(), true),
        follower("b".into(), "a".into(), true),
    ];
    for upstream in ["", "a", &name] {
        let page = relays::render(&["n1"], &followers, upstream).into_string();
        assert!(!page.contains("<script") && page.matches("class=\"branch").count() == 3, "{page}");
    }
}

#[test]
fn link_between_members_of_another_version_is_unknown() {
    let members = (1..=3).map(|id| member(id, Liveness::Alive, 1_000)).collect();
    let view = cluster_view(members, 1_000, false);
    let mut peer_view: ClusterView = serde_json::from_value(serde_json::to_value(&view).unwrap()).unwrap();
    peer_view.node.id = NodeId(2);
    assert_eq!(count_unknown_links(&view, &peer_view), 0);
    peer_view.node.version = "0.0.1".into();
    assert_eq!(count_unknown_links(&view, &peer_view), 1);
}

fn count_unknown_links(view: &ClusterView<service::UnixMillis>, peer_view: &ClusterView) -> usize {
    links::render(view, std::slice::from_ref(peer_view)).into_string().matches("link unknown").count()
}

#[test]
fn node_without_followers_has_no_drawing() {
    let page =
        relays::render(&["n1", "n2"], &[follower("edge".into(), "n1".into(), false)], "n2").into_string();
    assert!(page.contains("0 followers") && !page.contains("<figure"), "{page}");
}

#[test]
fn relay_with_the_name_of_a_member_is_pointed_out() {
    let followers = [follower("n1".into(), "n2".into(), true), follower("edge".into(), "n1".into(), false)];
    let page = relays::render(&["n1", "n2"], &followers, "").into_string();
    assert!(page.contains("2 followers") && page.contains("both named <bdi>n1</bdi>"), "{page}");
    assert!(!relays::render(&["n2"], &followers, "").into_string().contains("both named"));
}
