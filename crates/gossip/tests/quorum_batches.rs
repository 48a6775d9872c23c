//! Tests quorum requests for many keys in a single-threaded cluster.

use std::time::Duration;

use gossip::core::{CoreResponse, Event, QuorumBatch, ReplyId};
use gossip::quorum::{BatchItems, KeyBounds, QuorumError, entry_digest};
use gossip::wire::Frame;
use model::{Context, Hlc, HowMany};

use crate::quorum::no_replication;
use crate::support::{DIGEST_KEY, TestCluster, id, key};

const MS: Duration = Duration::from_millis(1);

fn connected_cluster() -> TestCluster {
    let mut cluster = TestCluster::new(3, 3, no_replication());
    (2..=3).for_each(|peer| cluster.connect(id(1), id(peer)));
    cluster.run_for(4_000 * MS);
    cluster
}

fn start(cluster: &mut TestCluster, items: BatchItems, quorum: HowMany) {
    let batch = QuorumBatch { reply: ReplyId(7), items, quorum, timeout: 2_000 * MS, trace: None };
    cluster.handle_event(id(1), Event::QuorumBatch(Box::new(batch)));
}

fn write(cluster: &mut TestCluster, count: usize, quorum: HowMany) {
    let writes = (0..count).map(|number| {
        let key = key(&format!("k{number}"));
        cluster.put_without_rumor(id(1), &key, "value", None);
        (key.clone(), cluster.get(id(1), &key).unwrap())
    });
    let items = BatchItems::Writes(writes.collect());
    start(cluster, items, quorum);
}

fn results_after(cluster: &mut TestCluster, millis: u32) -> Vec<Result<(), QuorumError>> {
    cluster.run_for(millis * MS);
    let mut results = Vec::new();
    for response in cluster.nodes.get_mut(&id(1)).unwrap().responses.drain(..) {
        let CoreResponse::Batch(part) = response else { panic!("{response:?}") };
        results.extend(part);
    }
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Returns the ID and the key count of each batch that the impersonated member has received.
fn take_requests(cluster: &mut TestCluster) -> (Vec<u64>, Vec<usize>) {
    let requests = cluster.intercepted.drain(..).filter_map(|(_, frame)| match frame {
        Frame::BatchRequest(request) => Some((request.request_id, request.items.key_count())),
        _ => None,
    });
    requests.unzip()
}

#[test]
fn batch_takes_one_round_trip_and_two_frames_for_each_replica() {
    let mut cluster = connected_cluster();
    cluster.traffic = Default::default();
    write(&mut cluster, 500, HowMany::All);
    assert_eq!(results_after(&mut cluster, 1), [Ok(()); 500]);
    assert_eq!(cluster.traffic.frames - cluster.traffic.link_frames, 4);
    cluster.assert_converged();
}

#[test]
fn items_are_sent_again_only_if_they_were_lost() {
    let mut cluster = connected_cluster();
    cluster.impersonated = Some(id(3));
    write(&mut cluster, 2, HowMany::All);
    assert_eq!(results_after(&mut cluster, 250), []);
    assert_eq!(take_requests(&mut cluster).1, [2, 0]);
    cluster.impersonated = None;
    assert_eq!(results_after(&mut cluster, 700), [Ok(()); 2]);
    cluster.assert_converged();
}

#[test]
fn group_reaches_a_replica_that_returns_shortly_before_the_timeout() {
    let mut cluster = connected_cluster();
    cluster.impersonated = Some(id(3));
    cluster.put_without_rumor(id(1), &key("k"), "value", None);
    let items = BatchItems::Writes(vec![(key("k"), cluster.get(id(1), &key("k")).unwrap())]);
    let batch =
        QuorumBatch { reply: ReplyId(7), items, quorum: HowMany::All, timeout: 5_000 * MS, trace: None };
    cluster.handle_event(id(1), Event::QuorumBatch(Box::new(batch)));
    assert_eq!(results_after(&mut cluster, 3_600), []);
    cluster.impersonated = None;
    assert_eq!(results_after(&mut cluster, 1_300), [Ok(())]);
}

#[test]
fn refusing_replica_gets_the_items_only_as_often_as_the_backoff_allows() {
    let mut cluster = connected_cluster();
    cluster.impersonated = Some(id(3));
    write(&mut cluster, 2, HowMany::All);
    let mut request_count = 0;
    for _ in 0..190 {
        for request_id in take_requests(&mut cluster).0 {
            request_count += 1;
            let refusal = Frame::BatchResponse { request_id, watermark: Hlc::ZERO, confirmed: Vec::new() };
            cluster.inject_frame(id(3), id(1), refusal);
        }
        cluster.run_for(10 * MS);
    }
    assert_eq!(request_count, 5);
}

#[test]
fn only_confirmed_keys_succeed() {
    let failed = Err(QuorumError::TooFewResponses(2));
    for (confirmed, millis, expected) in [
        (vec![true, false], 2_000, [Ok(()), failed]),
        (vec![true], 2_000, [failed; 2]),
        (vec![true; 3], 2_000, [failed; 2]),
    ] {
        let mut cluster = connected_cluster();
        cluster.impersonated = Some(id(3));
        write(&mut cluster, 2, HowMany::All);
        let request_id = take_requests(&mut cluster).0[0];
        cluster.inject_frame(
            id(3),
            id(1),
            Frame::BatchResponse { request_id, watermark: Hlc::ZERO, confirmed },
        );
        assert_eq!(results_after(&mut cluster, millis), expected);
    }
}

#[test]
fn later_write_on_one_replica_leaves_its_digest_unconfirmed() {
    let mut cluster = connected_cluster();
    write(&mut cluster, 2, HowMany::All);
    assert_eq!(results_after(&mut cluster, 1), [Ok(()); 2]);
    cluster.put_without_rumor(id(3), &key("k1"), "later", None);
    let digest =
        |name| (key(name), entry_digest(&key(name), cluster.get(id(1), &key(name)).as_ref(), &DIGEST_KEY));
    let items = BatchItems::Digests(["k0", "k1", "absent"].map(digest).to_vec());
    start(&mut cluster, items, HowMany::All);
    assert_eq!(results_after(&mut cluster, 1), [Ok(()), Err(QuorumError::TooFewResponses(2)), Ok(())]);
}

fn read(cluster: &mut TestCluster, names: &[&str]) {
    let known =
        |name: &&str| (key(name), cluster.get(id(1), &key(name)).unwrap_or_default().context().clone());
    let items = BatchItems::Reads(names.iter().map(known).collect());
    start(cluster, items, HowMany::All);
}

#[test]
fn read_fetches_newer_entries_in_one_round_trip() {
    let mut cluster = connected_cluster();
    cluster.put_without_rumor(id(1), &key("ours"), "value", None);
    cluster.put_without_rumor(id(2), &key("theirs"), "value", None);
    cluster.traffic = Default::default();
    read(&mut cluster, &["ours", "theirs", "absent"]);
    assert_eq!(results_after(&mut cluster, 1), [Ok(()); 3]);
    assert_eq!(cluster.traffic.frames - cluster.traffic.link_frames, 4);
    assert_eq!(cluster.get(id(1), &key("theirs")), cluster.get(id(2), &key("theirs")));
}

#[test]
fn large_entry_is_read_by_itself_and_delays_no_other_key() {
    let mut cluster = connected_cluster();
    cluster.put_without_rumor(id(2), &key("large"), &"x".repeat(40_000), None);
    read(&mut cluster, &["large", "absent"]);
    cluster.run_for(10 * MS);
    let responses = [1, 0].map(|index| CoreResponse::Batch(vec![(index, Ok(()))]));
    assert_eq!(cluster.nodes[&id(1)].responses, responses);
    assert_eq!(cluster.get(id(1), &key("large")), cluster.get(id(2), &key("large")));
}

#[test]
fn refused_keys_of_one_batch_do_not_hold_back_another() {
    let mut cluster = connected_cluster();
    cluster.impersonated = Some(id(3));
    write(&mut cluster, 500, HowMany::All);
    let request_id = take_requests(&mut cluster).0[0];
    let confirmed = vec![false; 500];
    cluster.inject_frame(id(3), id(1), Frame::BatchResponse { request_id, watermark: Hlc::ZERO, confirmed });
    cluster.run_for(20 * MS);
    let single_count =
        cluster.intercepted.iter().filter(|(_, frame)| matches!(frame, Frame::KeyRequest(_))).count();
    assert!((1..500).contains(&single_count), "{single_count}");

    cluster.put_without_rumor(id(2), &key("large"), &"x".repeat(40_000), None);
    let items = BatchItems::Reads(vec![(key("large"), Context::default())]);
    let batch =
        QuorumBatch { reply: ReplyId(8), items, quorum: HowMany::Quorum, timeout: 2_000 * MS, trace: None };
    cluster.handle_event(id(1), Event::QuorumBatch(Box::new(batch)));
    assert_eq!(results_after(&mut cluster, 200), [Ok(())]);
}

#[test]
fn read_does_not_fetch_a_large_entry_whose_write_has_overtaken_it() {
    let mut cluster = connected_cluster();
    let read_before_the_write = BatchItems::Reads(vec![(key("large"), Context::default())]);
    cluster.put_without_rumor(id(1), &key("large"), &"x".repeat(40_000), None);
    let write = BatchItems::Writes(vec![(key("large"), cluster.get(id(1), &key("large")).unwrap())]);
    for items in [write, read_before_the_write] {
        start(&mut cluster, items, HowMany::All);
        assert_eq!(results_after(&mut cluster, 1), [Ok(())]);
    }
}

#[test]
fn listing_includes_a_value_that_only_the_slower_replica_has() {
    for keeper in [id(2), id(3)] {
        let mut cluster = connected_cluster();
        cluster.put_without_rumor(keeper, &key("k"), "value", None);
        let bounds = KeyBounds { prefix: Vec::new(), start: None, end: None };
        start(&mut cluster, BatchItems::Listing(bounds), HowMany::Default);
        cluster.run_for(MS);
        let response = cluster.nodes.get_mut(&id(1)).unwrap().responses.pop();
        let Some(CoreResponse::Listing(Ok(page))) = response else { panic!("{response:?}") };
        assert_eq!(page.keys, [key("k")]);
    }
}
