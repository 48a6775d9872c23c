//! Reads and writes that several members take part in, among cores in one thread.

use std::num::{NonZeroU16, NonZeroU64, NonZeroU128};
use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, CoreResponse, Event, QuorumRead, QuorumWrite, ReplyId};
use gossip::liveness::LivenessState;
use gossip::membership::Addition;
use gossip::quorum::{DigestCheck, KeyOperation, KeyRequest, KeyResponse, QuorumError, entry_digest};
use gossip::session::{OpenRequest, SessionFrame, SessionId, StabilityInfo};
use gossip::wire::Frame;
use merkle::TreeSummary;
use model::{ClientContext, Entry, Hlc, HowMany, Key, NodeId, SpanRef};
use storage::MemoryEngine;

use crate::support::{TestCluster, id, key};

const SECOND: Duration = Duration::from_secs(1);
const SPAN: SpanRef = SpanRef { trace: NonZeroU128::MIN, span: NonZeroU64::MAX };

/// Nothing spreads by itself: what one member learns of another it has asked for.
fn no_replication() -> CoreConfig {
    let mut config = CoreConfig { fanout: 0, ..CoreConfig::default() };
    config.sessions.enabled = false;
    config
}

fn started_cluster(member_count: u64) -> TestCluster {
    let mut cluster = TestCluster::new(member_count, 3, no_replication());
    cluster.run_for(4 * SECOND);
    cluster
}

fn quorum_of(count: u16) -> HowMany {
    HowMany::Members(NonZeroU16::new(count).unwrap())
}

/// A write that is durable at a member and is to be stored by so many.
fn start_quorum_write(cluster: &mut TestCluster, node: NodeId, k: &Key, required: u16) {
    let entry = cluster.get(node, k).unwrap();
    let request = QuorumWrite {
        reply: ReplyId(7),
        key: k.clone(),
        entry,
        quorum: quorum_of(required),
        timeout: SECOND,
        trace: None,
    };
    cluster.handle_event(node, Event::QuorumWrite(Box::new(request)));
}

fn start_quorum_read(
    cluster: &mut TestCluster,
    node: NodeId,
    k: &Key,
    required: u16,
    client_context: Option<ClientContext>,
) {
    let request = QuorumRead {
        reply: ReplyId(8),
        key: k.clone(),
        client_context,
        quorum: quorum_of(required),
        timeout: SECOND,
        trace: None,
    };
    cluster.handle_event(node, Event::QuorumRead(Box::new(request)));
}

/// What the last client was answered, if it was.
fn take_response(cluster: &mut TestCluster, node: NodeId) -> Option<CoreResponse> {
    cluster.nodes.get_mut(&node).unwrap().responses.pop()
}

fn returned_values(response: Option<CoreResponse>) -> Vec<String> {
    let Some(CoreResponse::Read(Ok(entry))) = response else { panic!("{response:?}") };
    let siblings = entry.iter().flat_map(Entry::siblings);
    siblings.map(|sibling| String::from_utf8_lossy(sibling.value()).into_owned()).collect()
}

#[test]
fn write_completes_once_enough_members_have_flushed_it() {
    let mut cluster = started_cluster(3);
    let k = key("k");
    cluster.put(id(1), &k, "v", None);
    start_quorum_write(&mut cluster, id(1), &k, 3);
    assert_eq!(take_response(&mut cluster, id(1)), None, "nobody has answered yet");
    cluster.run_for(SECOND / 100);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Write(Ok(()))));
    for member in [2, 3] {
        cluster.kill(id(member));
        cluster.restart(id(member));
        assert_eq!(cluster.values(id(member), &k), ["v"], "a crash takes nothing that was answered");
    }
}

#[test]
fn timed_out_write_reports_replica_count_and_stays_stored() {
    let mut cluster = started_cluster(3);
    let k = key("k");
    cluster.partitioned = [id(1)].into();
    cluster.put(id(1), &k, "v", None);
    start_quorum_write(&mut cluster, id(1), &k, 2);
    cluster.run_for(SECOND - SECOND / 100);
    assert_eq!(take_response(&mut cluster, id(1)), None);
    cluster.run_for(SECOND / 50);
    assert_eq!(
        take_response(&mut cluster, id(1)),
        Some(CoreResponse::Write(Err(QuorumError::TooFewResponses(1))))
    );
    assert_eq!(cluster.values(id(1), &k), ["v"]);

    // Whoever was cut off only for a moment is asked again.
    start_quorum_write(&mut cluster, id(1), &k, 2);
    cluster.run_for(SECOND / 5);
    cluster.partitioned.clear();
    cluster.run_for(SECOND / 2);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Write(Ok(()))));
}

/// It has stored the write, hands over to one that has it, too, and is gone in a moment.
#[test]
fn leaving_member_does_not_count_toward_write_quorum() {
    let mut cluster = started_cluster(4);
    let k = key("k");
    // The second stores it, and a test speaks for the third.
    (cluster.partitioned, cluster.impersonated) = ([id(4)].into(), Some(id(3)));
    cluster.put(id(1), &k, "v", None);
    start_quorum_write(&mut cluster, id(1), &k, 3);
    cluster.run_for(SECOND / 100);
    cluster.handle_event(id(2), Event::LeaveRequest { reply: ReplyId(9), force: false });
    cluster.run_for(Duration::from_micros(600));
    let members = &cluster.nodes[&id(1)].status.as_ref().unwrap().members;
    assert!(members.iter().any(|member| member.id == id(2) && member.leaving));
    let stored = KeyResponse::Stored;
    let frame =
        Frame::KeyResponse { request_id: last_request_id(&cluster), watermark: Hlc::ZERO, response: stored };
    cluster.inject_frame(id(3), id(1), frame);
    assert_eq!(take_response(&mut cluster, id(1)), None, "one of three is about to go");
    cluster.partitioned.clear();
    cluster.run_for(SECOND / 2);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Write(Ok(()))));
}

#[test]
fn quorum_read_returns_remote_values_and_repairs_replicas() {
    let mut cluster = started_cluster(3);
    let k = key("k");
    cluster.put(id(2), &k, "v", None);
    cluster.run_for(SECOND);
    assert!(cluster.values(id(1), &k).is_empty() && cluster.values(id(3), &k).is_empty());
    start_quorum_read(&mut cluster, id(1), &k, 3, None);
    cluster.run_for(SECOND / 100);
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["v"]);
    cluster.assert_converged();

    // Also the member whose answer comes after the client's: where something was seen all are asked.
    cluster.put(id(2), &k, "w", None);
    start_quorum_read(&mut cluster, id(1), &k, 2, Some(ClientContext::default()));
    cluster.run_for(SECOND / 100);
    assert!(take_response(&mut cluster, id(1)).is_some());
    cluster.assert_converged();
    assert_eq!(cluster.values(id(1), &k), ["w"]);

    // Where the one that is asked says nothing the other is asked soon after.
    for _ in 0..8 {
        cluster.partitioned = [id(2)].into();
        start_quorum_read(&mut cluster, id(1), &k, 2, None);
        cluster.run_for(SECOND / 20);
        assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["w"]);
    }
    cluster.partitioned.clear();

    // Concurrent writes come together as siblings; and a delete is news like any other.
    let empty_context = model::Context::default();
    cluster.put(id(2), &k, "x", Some(&empty_context));
    cluster.put(id(3), &k, "y", Some(&empty_context));
    start_quorum_read(&mut cluster, id(1), &k, 3, None);
    cluster.run_for(SECOND / 100);
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["w", "x", "y"]);
    cluster.delete(id(3), &k);
    start_quorum_read(&mut cluster, id(1), &k, 3, None);
    cluster.run_for(SECOND / 100);
    assert!(returned_values(take_response(&mut cluster, id(1))).is_empty());
    cluster.assert_converged();
}

#[test]
fn read_with_context_waits_until_context_is_replicated() {
    let mut cluster = started_cluster(3);
    let k = key("k");
    cluster.put(id(2), &k, "v", None);
    let client_context = Some(ClientContext::from_entry(&cluster.get(id(2), &k).unwrap(), 1));
    start_quorum_read(&mut cluster, id(1), &k, 1, client_context.clone());
    cluster.run_for(SECOND / 100);
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["v"]);

    // Only the member that is cut off has it.
    cluster.put(id(2), &k, "w", None);
    let client_context = Some(ClientContext::from_entry(&cluster.get(id(2), &k).unwrap(), 1));
    cluster.partitioned = [id(2)].into();
    start_quorum_read(&mut cluster, id(1), &k, 1, client_context.clone());
    cluster.run_for(2 * SECOND);
    assert_eq!(
        take_response(&mut cluster, id(1)),
        Some(CoreResponse::Read(Err(QuorumError::ContextNotReplicated)))
    );

    // It comes by another road while the client waits.
    start_quorum_read(&mut cluster, id(1), &k, 1, client_context);
    cluster.run_for(SECOND / 5);
    assert_eq!(take_response(&mut cluster, id(1)), None);
    let entry = cluster.get(id(2), &k).unwrap();
    cluster.nodes[&id(1)].store.merge(&[(k.clone(), entry)]).unwrap();
    cluster.run_for(SECOND / 20);
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["w"]);
}

#[test]
fn oversized_entry_is_written_and_read_through_session() {
    let mut cluster = started_cluster(2);
    let (k, other_key) = (key("k"), key("l"));
    let large_value = "v".repeat(5 << 20);
    cluster.put(id(1), &k, &large_value, None);
    cluster.put(id(2), &other_key, &large_value, None);
    start_quorum_write(&mut cluster, id(1), &k, 2);
    cluster.run_for(SECOND);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Write(Ok(()))));
    assert!(cluster.values(id(2), &k) == std::slice::from_ref(&large_value));
    cluster.put(id(2), &other_key, &(large_value.clone() + "w"), None);
    start_quorum_read(&mut cluster, id(1), &other_key, 2, None);
    cluster.run_for(SECOND);
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), [large_value + "w"]);
}

#[test]
fn behind_node_rejects_replica_reads_and_writes() {
    let mut cluster = started_cluster(2);
    let k = key("k");
    cluster.put(id(1), &k, "v", None);
    let entry = cluster.get(id(1), &k).unwrap();
    let mut meta = cluster.nodes[&id(2)].meta.clone();
    meta.caught_up = false;
    cluster.kill(id(2));
    // Nobody answers its openings: it stays behind.
    cluster.impersonated = Some(id(1));
    let engine = cluster.nodes[&id(2)].engine.clone();
    cluster.start(meta, engine);
    for operation in
        [KeyOperation::Write { entry, informed: Vec::new() }, KeyOperation::Read { known_digest: 0 }]
    {
        cluster.intercepted.clear();
        cluster.inject_frame(
            id(1),
            id(2),
            Frame::KeyRequest(Box::new(KeyRequest { request_id: 5, key: k.clone(), operation, trace: None })),
        );
        let responses = cluster.intercepted.iter().filter_map(|(_, frame)| match frame {
            Frame::KeyResponse { request_id, response, .. } => Some((*request_id, response.clone())),
            _ => None,
        });
        assert_eq!(responses.collect::<Vec<_>>(), [(5, KeyResponse::Unavailable)]);
    }
    assert!(cluster.values(id(2), &k).is_empty());
}

/// The number under which member 1 asked the one that a test speaks for, the last time.
fn last_request_id(cluster: &TestCluster) -> u64 {
    let request_id_of = |(_, frame): &(NodeId, Frame)| match frame {
        Frame::KeyRequest(request) => Some(request.request_id),
        _ => None,
    };
    cluster.intercepted.iter().rev().find_map(request_id_of).unwrap()
}

/// Between its question and the answer it hears of a watermark that lies above all it holds, as after a restored backup. What
/// the answer replaces must not go where what came instead is not taken.
#[test]
fn node_that_fell_behind_ignores_read_response() {
    let mut cluster = started_cluster(2);
    let k = key("k");
    cluster.put(id(1), &k, "older", None);
    let older = cluster.get(id(1), &k).unwrap();
    cluster.nodes[&id(2)].store.merge(&[(k.clone(), older)]).unwrap();
    cluster.put(id(2), &k, "newer", None);
    let newer = cluster.get(id(2), &k).unwrap();
    cluster.impersonated = Some(id(2));
    start_quorum_read(&mut cluster, id(1), &k, 2, None);
    let request_id = last_request_id(&cluster);
    let watermark = Hlc::new((newer.context().max_timestamp().millis() / 10_000 + 2) * 10_000, 0);
    let membership_version = cluster.nodes[&id(1)].meta.membership.incarnations_version();
    let stability = StabilityInfo { watermark, ..StabilityInfo::default() };
    let open = OpenRequest { membership_version, behind: false, tree: TreeSummary::default(), stability };
    let body = SessionFrame::Open(Box::new(open));
    cluster.inject_frame(
        id(2),
        id(1),
        Frame::Session { id: SessionId { initiator: id(2), number: 1 }, body },
    );
    assert!(!cluster.nodes[&id(1)].meta.caught_up, "it is behind now");
    let peer_response = KeyResponse::Value { digest: 5, entry: Some(newer) };
    cluster.inject_frame(
        id(2),
        id(1),
        Frame::KeyResponse { request_id, watermark: Hlc::ZERO, response: peer_response },
    );
    assert_eq!(cluster.values(id(1), &k), ["older"]);
    cluster.run_for(2 * SECOND);
    assert!(matches!(take_response(&mut cluster, id(1)), Some(CoreResponse::Read(Err(_)))));
}

#[test]
fn ignores_response_to_previous_incarnation() {
    let mut cluster = started_cluster(2);
    let k = key("k");
    cluster.impersonated = Some(id(2));
    cluster.put(id(1), &k, "v", None);
    start_quorum_write(&mut cluster, id(1), &k, 2);
    let old_request_id = last_request_id(&cluster);
    cluster.kill(id(1));
    cluster.restart(id(1));
    cluster.run_for(SECOND);
    cluster.put(id(1), &k, "w", None);
    start_quorum_write(&mut cluster, id(1), &k, 2);
    let new_request_id = last_request_id(&cluster);
    cluster.inject_frame(
        id(2),
        id(1),
        Frame::KeyResponse {
            request_id: old_request_id,
            watermark: Hlc::ZERO,
            response: KeyResponse::Stored,
        },
    );
    assert_eq!(take_response(&mut cluster, id(1)), None);
    cluster.inject_frame(
        id(2),
        id(1),
        Frame::KeyResponse {
            request_id: new_request_id,
            watermark: Hlc::ZERO,
            response: KeyResponse::Stored,
        },
    );
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Write(Ok(()))));
}

#[test]
fn pending_requests_are_bounded_and_cancellable() {
    let mut cluster = started_cluster(2);
    cluster.partitioned = [id(1)].into();
    let k = key("k");
    let pending_requests = |cluster: &TestCluster| {
        let usage = cluster.nodes[&id(1)].core.resource_usage();
        let pending =
            *usage.iter().find(|resource| resource.name == "requests that wait for members").unwrap();
        (pending.count, pending.limit)
    };
    let limit = pending_requests(&cluster).1;
    for _ in 0..limit {
        start_quorum_read(&mut cluster, id(1), &k, 2, None);
    }
    assert_eq!((pending_requests(&cluster).0, take_response(&mut cluster, id(1))), (limit, None));
    start_quorum_read(&mut cluster, id(1), &k, 2, None);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Read(Err(QuorumError::Unavailable))));
    cluster.handle_event(id(1), Event::Cancel { reply: ReplyId(8) });
    assert_eq!(pending_requests(&cluster).0, limit - 1);
    cluster.stop(id(1));
    assert_eq!(cluster.nodes[&id(1)].responses.len(), limit - 1, "who waits is told when the node stops");
}

/// A member may answer what nobody asked, twice, or something else than was asked.
#[test]
fn ignores_unexpected_responses() {
    let mut cluster = TestCluster::new(3, 3, no_replication());
    cluster.run_for(4 * SECOND);
    let (k, other_key) = (key("k"), key("l"));
    cluster.put(id(1), &k, "v", None);
    cluster.put(id(2), &other_key, "stray", None);
    let stray = cluster.get(id(2), &other_key);
    cluster.impersonated = Some(id(2));
    start_quorum_read(&mut cluster, id(1), &k, 3, None);
    cluster.run_for(SECOND / 100);
    let request = cluster.intercepted.iter().find_map(|(_, frame)| match frame {
        Frame::KeyRequest(request) => Some((**request).clone()),
        _ => None,
    });
    let KeyRequest { request_id, operation: KeyOperation::Read { known_digest }, .. } = request.unwrap()
    else {
        panic!("asked to keep it")
    };
    let value_response = KeyResponse::Value { digest: 5, entry: stray };
    for (request_id, response) in
        [(request_id + 1, value_response), (0, KeyResponse::Stored), (request_id, KeyResponse::Stored)]
    {
        cluster.inject_frame(id(2), id(1), Frame::KeyResponse { request_id, watermark: Hlc::ZERO, response });
    }
    cluster.run_for(SECOND / 100);
    assert_eq!(take_response(&mut cluster, id(1)), None, "one of three has not said what it holds");
    assert_eq!(cluster.nodes[&id(1)].store.counts().keys, 1);
    for _ in 0..2 {
        let response = KeyResponse::Value { digest: known_digest, entry: None };
        cluster.inject_frame(id(2), id(1), Frame::KeyResponse { request_id, watermark: Hlc::ZERO, response });
    }
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["v"]);
    assert_eq!(take_response(&mut cluster, id(1)), None);
}

/// Two that say they are alike hold the same, whatever they hold; and no other bytes are that question.
#[test]
fn digest_check_matches_only_identical_entries() {
    let mut cluster = started_cluster(2);
    let digest_key = cluster.nodes[&id(1)].meta.digest_key.clone();
    let k = key("k");
    let digests_match = |cluster: &TestCluster| {
        let digest = entry_digest(&k, cluster.get(id(1), &k).as_ref(), &digest_key);
        let request = DigestCheck { key: k.clone(), digest, trace: None };
        for request in [request.clone(), DigestCheck { trace: Some(SPAN), ..request.clone() }] {
            assert_eq!(DigestCheck::decode(&request.encode()), Some(request));
        }
        let store = &cluster.nodes[&id(2)].store;
        let (is_match, required_seq) = request.matches_store(store, &digest_key).unwrap();
        assert_eq!(
            (required_seq, DigestCheck::decode_response(&DigestCheck::encode_response(is_match))),
            (store.last_seq(), is_match)
        );
        is_match
    };
    assert!(digests_match(&cluster), "neither has anything");
    cluster.put(id(1), &k, "v", None);
    assert!(!digests_match(&cluster));
    cluster.put(id(2), &k, "v", None);
    assert!(!digests_match(&cluster), "the same value of another write is another entry");
    start_quorum_read(&mut cluster, id(1), &k, 2, None);
    cluster.run_for(SECOND / 100);
    assert!(digests_match(&cluster));
    cluster.delete(id(2), &k);
    assert!(!digests_match(&cluster));

    let valid = DigestCheck { key: k.clone(), digest: 7, trace: None }.encode();
    let traced = DigestCheck { key: k.clone(), digest: 7, trace: Some(SPAN) }.encode();
    assert_eq!((valid.len(), traced.len()), (18, 42), "what is not traced pays nothing for it");
    let oversized = [&valid[..], &[b'x'; model::KEY_BYTES_MAX]].concat();
    let zero_trace = [&traced[..17], &[0; 24], b"k"].concat();
    let other_versions = [[&[2], &valid[1..]].concat(), [&[3], &valid[1..]].concat()];
    for bytes in [
        &[][..],
        &valid[..1],
        &valid[..17],
        &oversized,
        &zero_trace,
        &traced[..41],
        &other_versions[0],
        &other_versions[1],
    ] {
        assert_eq!(DigestCheck::decode(bytes), None);
    }
    assert!(!DigestCheck::decode_response(b"") && !DigestCheck::decode_response(&[1, 1]));
}

#[test]
fn member_that_joins_during_write_does_not_count() {
    let mut cluster = started_cluster(3);
    let k = key("k");
    cluster.partitioned.extend([id(2), id(3)]);
    cluster.put(id(1), &k, "v", None);
    let entry = cluster.get(id(1), &k).unwrap();
    let request = QuorumWrite {
        reply: ReplyId(7),
        key: k.clone(),
        entry,
        quorum: HowMany::Quorum,
        timeout: 4 * SECOND,
        trace: None,
    };
    cluster.handle_event(id(1), Event::QuorumWrite(Box::new(request)));
    let mut meta = cluster.nodes[&id(1)].meta.clone();
    (meta.node, meta.name) = (id(4), "n4".to_owned());
    let added_at =
        Hlc::new(cluster.nodes[&id(1)].meta.membership.addition(id(3)).unwrap().at.millis() + 1, 0);
    meta.membership.add(id(4), Addition { at: added_at, introducer: id(1), name: "n4".to_owned() }).unwrap();
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    cluster.connect(id(1), id(4));
    cluster.run_for(3 * SECOND);
    // It could have had it; but a majority of the three others may know nothing of it.
    let status = cluster.nodes[&id(1)].status.clone().unwrap();
    let joined = status.members.iter().find(|member| member.id == id(4)).unwrap();
    assert_eq!((status.members.len(), joined.state), (4, LivenessState::Alive));
    assert_eq!(take_response(&mut cluster, id(1)), None);
    cluster.run_for(2 * SECOND);
    assert_eq!(
        take_response(&mut cluster, id(1)),
        Some(CoreResponse::Write(Err(QuorumError::TooFewResponses(1))))
    );
}
