use std::fs;
use std::future::ready;

use super::*;

fn urls(hosts: &str) -> Vec<String> {
    hosts.split_whitespace().map(|host| format!("https://{host}:7710")).collect()
}

/// Refreshes while only the hosts in `answering` answer, and these list `members` as those of `cluster`.
async fn refresh(stand_ins: &mut StandIns, cluster: &str, answering: &str, members: &str) {
    let view = EndpointsView::new(Some(cluster.into()), urls(members));
    stand_ins
        .refresh(|url| {
            ready(if urls(answering).contains(&url) { Answer::Members(view.clone()) } else { Answer::Silent })
        })
        .await;
}

#[tokio::test]
async fn members_are_replaced_one_by_one() {
    let mut stand_ins = StandIns::new(&urls("a b")).unwrap();
    for (members, expected) in
        [("a b c", "a b"), ("b c", "c b"), ("b c d", "c b"), ("c d", "c d"), ("a d", "a d")]
    {
        refresh(&mut stand_ins, "x", members, members).await;
        assert_eq!(stand_ins.endpoints(), urls(expected), "{members}");
    }
}

#[tokio::test]
async fn balancer_stays_in_use_while_it_answers() {
    let mut stand_ins = StandIns::new(&urls("balancer")).unwrap();
    for (answering, expected) in
        [("balancer a", "balancer"), ("", "balancer"), ("a", "a"), ("balancer a", "balancer")]
    {
        refresh(&mut stand_ins, "x", answering, "a").await;
        assert_eq!(stand_ins.endpoints(), urls(expected), "{answering}");
    }
}

#[tokio::test]
async fn leaving_member_is_replaced_and_an_older_relay_is_not() {
    let mut stand_ins = StandIns::new(&urls("a relay")).unwrap();
    for members in ["a", "b c"] {
        let view = EndpointsView::new(Some("x".into()), urls(members));
        let ask = |url: String| {
            ready(if url.contains("relay") { Answer::Refused } else { Answer::Members(view.clone()) })
        };
        assert!(stand_ins.refresh(ask).await.is_some());
    }
    assert!(urls("b c").contains(&stand_ins.endpoints()[0]));
    assert_eq!(stand_ins.endpoints()[1..], urls("relay"));
    assert_eq!(stand_ins.refresh(|_| ready(Answer::Refused)).await, None);
}

#[tokio::test]
async fn stand_in_is_a_reachable_member_of_the_same_cluster_with_https() {
    assert_eq!(StandIns::new(&["https://a".into(), "http://b".into()]), None);
    let mut stand_ins = StandIns::new(&urls("a b")).unwrap();
    refresh(&mut stand_ins, "x", "a b c", "a b c").await;
    refresh(&mut stand_ins, "other", "c d", "c d").await;
    refresh(&mut stand_ins, "x", "a", "a unreachable").await;
    let plain = EndpointsView::new(Some("x".into()), vec!["https://a:7710".into(), "http://c:7710".into()]);
    stand_ins
        .refresh(|url| {
            ready(if url.contains("//b") { Answer::Silent } else { Answer::Members(plain.clone()) })
        })
        .await;
    assert_eq!(stand_ins.endpoints(), urls("a b"));
}

#[tokio::test]
async fn file_is_used_only_if_it_is_intact_and_has_the_same_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("endpoints");
    let file = StandInFile::new(directory.path().into(), "marker");
    let initial = StandIns::new(&urls("a")).unwrap();
    let mut stand_ins = initial.clone();
    refresh(&mut stand_ins, "x", "a b", "a b").await;
    refresh(&mut stand_ins, "x", "b", "b").await;
    file.save(&stand_ins).await.unwrap();
    assert!(!path.exists());
    fs::write(directory.path().join("marker"), "").unwrap();
    file.save(&stand_ins).await.unwrap();
    assert_eq!(file.load(initial.clone()).await.endpoints(), urls("b"));
    assert_eq!(file.load(StandIns::new(&urls("c")).unwrap()).await.endpoints(), urls("c"));
    let text = fs::read_to_string(&path).unwrap();
    for damaged in [&text[..20], &text.replace("https://b", "http://b")] {
        fs::write(&path, damaged).unwrap();
        assert_eq!(file.load(initial.clone()).await, initial);
    }
}
