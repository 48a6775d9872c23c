//! Tests quorum reads and writes in a single-threaded cluster.

use std::num::{NonZeroU16, NonZeroU64, NonZeroU128};
use std::sync::Arc;
use std::time::Duration;

use gossip::core::{CoreConfig, CoreResponse, Event, QuorumBatch, QuorumRead, ReplyId};
use gossip::liveness::LivenessState;
use gossip::membership::Addition;
use gossip::quorum::BatchItems;
use gossip::quorum::{DigestCheck, KeyOperation, KeyRequest, KeyResponse, QuorumError, entry_digest};
use gossip::repair::session::{OpenRequest, SessionFrame, SessionId, StabilityInfo};
use gossip::wire::Frame;
use merkle::TreeSummary;
use model::{ClientContext, Entry, Hlc, HowMany, Key, NodeId, SpanRef};
use storage::MemoryEngine;

use crate::support::{TestCluster, id, key};

const SECOND: Duration = Duration::from_secs(1);
const SPAN: SpanRef = SpanRef { trace: NonZeroU128::MIN, span: NonZeroU64::MAX };

/// Returns a configuration without rumors or periodic sessions, so that only quorum requests move data.
pub fn no_replication() -> CoreConfig {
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

/// Starts replicating the entry that `node` has already stored for `k`, with a quorum of `required` members.
pub fn start_quorum_write(cluster: &mut TestCluster, node: NodeId, k: &Key, required: u16) {
    let entry = cluster.get(node, k).unwrap();
    replicate_entry(cluster, node, k, entry, required);
}

pub fn replicate_entry(cluster: &mut TestCluster, node: NodeId, k: &Key, entry: Entry, required: u16) {
    let request = QuorumBatch {
        reply: ReplyId(7),
        items: BatchItems::Writes(vec![(k.clone(), entry)]),
        quorum: quorum_of(required),
        timeout: SECOND,
        trace: None,
    };
    cluster.handle_event(node, Event::QuorumBatch(Box::new(request)));
}

/// Returns the response to a write of one key.
pub fn write_response(result: Result<(), QuorumError>) -> Option<CoreResponse> {
    Some(CoreResponse::Batch(vec![(0, result)]))
}

pub fn start_quorum_read(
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

/// Removes and returns the node's latest response to a client, if any.
pub fn take_response(cluster: &mut TestCluster, node: NodeId) -> Option<CoreResponse> {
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
    assert_eq!(take_response(&mut cluster, id(1)), None, "no replica has responded yet");
    cluster.run_for(SECOND / 100);
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
    for member in [2, 3] {
        cluster.kill(id(member));
        cluster.restart(id(member));
        assert_eq!(cluster.values(id(member), &k), ["v"], "an acknowledged write must survive a crash");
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
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Err(QuorumError::TooFewResponses(1))));
    assert_eq!(cluster.values(id(1), &k), ["v"]);

    // The coordinator retries, so the write succeeds after a brief partition.
    start_quorum_write(&mut cluster, id(1), &k, 2);
    cluster.run_for(SECOND / 5);
    cluster.partitioned.clear();
    cluster.run_for(SECOND / 2);
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
}

/// A leaving member may hand over to a member that already has the write, which would leave one copy too few.
#[test]
fn copy_of_an_expired_value_is_confirmed_by_members_that_have_collected_it() {
    let mut cluster = TestCluster::new(3, 3, CoreConfig::default());
    cluster.run_for(4 * SECOND);
    let k = key("k");
    cluster.put_with_ttl(id(1), &k, "v", None, Some(SECOND));
    let entry = cluster.get(id(1), &k).unwrap();
    cluster.run_for(120 * SECOND);
    assert_eq!(cluster.get(id(2), &k), None);
    replicate_entry(&mut cluster, id(1), &k, entry, 3);
    cluster.run_for(SECOND / 100);
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
    assert_eq!(cluster.get(id(2), &k), None);
}

#[test]
fn leaving_member_does_not_count_toward_write_quorum() {
    let mut cluster = started_cluster(4);
    let k = key("k");
    // Member 2 stores the write, and the test impersonates member 3.
    (cluster.partitioned, cluster.impersonated) = ([id(4)].into(), Some(id(3)));
    cluster.put(id(1), &k, "v", None);
    start_quorum_write(&mut cluster, id(1), &k, 3);
    cluster.run_for(SECOND / 100);
    cluster.handle_event(id(2), Event::LeaveRequest { reply: ReplyId(9), force: false });
    cluster.run_for(Duration::from_micros(600));
    let members = &cluster.nodes[&id(1)].status.as_ref().unwrap().members;
    assert!(members.iter().any(|member| member.id == id(2) && member.leaving));
    let frame = confirmation(last_request_id(&cluster));
    cluster.inject_frame(id(3), id(1), frame);
    assert_eq!(take_response(&mut cluster, id(1)), None, "one of the three replicas is leaving");
    cluster.partitioned.clear();
    cluster.run_for(SECOND / 2);
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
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

    // A read with a client context queries all members. Read repair also covers the member that responds
    // after the client was answered.
    cluster.put(id(2), &k, "w", None);
    start_quorum_read(&mut cluster, id(1), &k, 2, Some(ClientContext::default()));
    cluster.run_for(SECOND / 100);
    assert!(take_response(&mut cluster, id(1)).is_some());
    cluster.assert_converged();
    assert_eq!(cluster.values(id(1), &k), ["w"]);

    // If the first replica does not respond, the coordinator soon queries another one.
    for _ in 0..8 {
        cluster.partitioned = [id(2)].into();
        start_quorum_read(&mut cluster, id(1), &k, 2, None);
        cluster.run_for(SECOND / 20);
        assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["w"]);
    }
    cluster.partitioned.clear();

    // A read returns concurrent writes as siblings, and repairs deletes like any other write.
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

    // Only the partitioned member has the new value.
    cluster.put(id(2), &k, "w", None);
    let client_context = Some(ClientContext::from_entry(&cluster.get(id(2), &k).unwrap(), 1));
    cluster.partitioned = [id(2)].into();
    start_quorum_read(&mut cluster, id(1), &k, 1, client_context.clone());
    cluster.run_for(2 * SECOND);
    assert_eq!(
        take_response(&mut cluster, id(1)),
        Some(CoreResponse::Read(Err(QuorumError::ContextNotReplicated)))
    );

    // The value arrives by another path while the read is waiting.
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
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
    assert!(cluster.values(id(2), &k) == std::slice::from_ref(&large_value));
    cluster.put(id(2), &other_key, &(large_value.clone() + "w"), None);
    start_quorum_read(&mut cluster, id(1), &other_key, 2, None);
    cluster.run_for(SECOND);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::ReadLargeEntry));
    assert!(cluster.values(id(1), &other_key) == [large_value + "w"]);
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
    // Member 2 stays behind, because the impersonated member never responds to its open requests.
    cluster.impersonated = Some(id(1));
    let engine = cluster.nodes[&id(2)].engine.clone();
    cluster.start(meta, engine);
    for operation in
        [KeyOperation::Write { entry, informed_members: Vec::new() }, KeyOperation::Read { known_digest: 0 }]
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

/// Returns the ID of the latest request sent to the impersonated member.
fn last_request_id(cluster: &TestCluster) -> u64 {
    let request_id_of = |(_, frame): &(NodeId, Frame)| match frame {
        Frame::KeyRequest(request) => Some(request.request_id),
        Frame::BatchRequest(request) => Some(request.request_id),
        _ => None,
    };
    cluster.intercepted.iter().rev().find_map(request_id_of).unwrap()
}

fn confirmation(request_id: u64) -> Frame {
    Frame::BatchResponse { request_id, watermark: Hlc::ZERO, confirmed: vec![true] }
}

/// While a read is in flight, the coordinator learns of a watermark above all its data, as happens after a
/// restore. It must ignore the response. Merging it would remove the old value, while the new value would be
/// rejected for being below the watermark.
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
    assert!(!cluster.nodes[&id(1)].meta.caught_up, "member 1 must now be behind");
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
    cluster.inject_frame(id(2), id(1), confirmation(old_request_id));
    assert_eq!(take_response(&mut cluster, id(1)), None);
    cluster.inject_frame(id(2), id(1), confirmation(new_request_id));
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
}

#[test]
fn pending_requests_are_bounded_and_cancellable() {
    let mut cluster = started_cluster(2);
    cluster.partitioned = [id(1)].into();
    let k = key("k");
    let pending_requests = |cluster: &TestCluster| {
        let usage = cluster.nodes[&id(1)].core.resource_usage();
        let pending = *usage.iter().find(|resource| resource.name == "pending quorum requests").unwrap();
        (pending.count, pending.limit)
    };
    let limit = pending_requests(&cluster).1;
    for number in 0..limit as u64 {
        let read = QuorumRead {
            reply: ReplyId(number),
            key: k.clone(),
            client_context: None,
            quorum: quorum_of(2),
            timeout: SECOND,
            trace: None,
        };
        cluster.handle_event(id(1), Event::QuorumRead(Box::new(read)));
    }
    assert_eq!((pending_requests(&cluster).0, take_response(&mut cluster, id(1))), (limit, None));
    start_quorum_read(&mut cluster, id(1), &k, 2, None);
    assert_eq!(take_response(&mut cluster, id(1)), Some(CoreResponse::Read(Err(QuorumError::Unavailable))));
    cluster.handle_event(id(1), Event::Cancel { reply: ReplyId(8) });
    assert_eq!(pending_requests(&cluster).0, limit - 1);
    cluster.stop(id(1));
    assert_eq!(cluster.nodes[&id(1)].responses.len(), limit - 1, "stopping must answer all pending requests");
}

/// A peer may send responses that are unsolicited, duplicated or of the wrong kind.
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
        panic!("expected a read request")
    };
    let value_response = KeyResponse::Value { digest: 5, entry: stray };
    for (request_id, response) in
        [(request_id + 1, value_response), (0, KeyResponse::Stored), (request_id, KeyResponse::Stored)]
    {
        cluster.inject_frame(id(2), id(1), Frame::KeyResponse { request_id, watermark: Hlc::ZERO, response });
    }
    cluster.run_for(SECOND / 100);
    assert_eq!(take_response(&mut cluster, id(1)), None, "member 2 has not sent a valid response");
    assert_eq!(cluster.nodes[&id(1)].store.counts().keys, 1);
    for _ in 0..2 {
        let response = KeyResponse::Value { digest: known_digest, entry: None };
        cluster.inject_frame(id(2), id(1), Frame::KeyResponse { request_id, watermark: Hlc::ZERO, response });
    }
    assert_eq!(returned_values(take_response(&mut cluster, id(1))), ["v"]);
    assert_eq!(take_response(&mut cluster, id(1)), None);
}

/// Also checks that malformed digest checks fail to decode.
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
    assert!(digests_match(&cluster), "the key is absent on both members");
    cluster.put(id(1), &k, "v", None);
    assert!(!digests_match(&cluster));
    cluster.put(id(2), &k, "v", None);
    assert!(!digests_match(&cluster), "equal values from different writes must not match");
    start_quorum_read(&mut cluster, id(1), &k, 2, None);
    cluster.run_for(SECOND / 100);
    assert!(digests_match(&cluster));
    cluster.delete(id(2), &k);
    assert!(!digests_match(&cluster));

    let valid = DigestCheck { key: k.clone(), digest: 7, trace: None }.encode();
    let traced = DigestCheck { key: k.clone(), digest: 7, trace: Some(SPAN) }.encode();
    assert_eq!((valid.len(), traced.len()), (18, 42), "only traced checks carry a span");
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
    let request = QuorumBatch {
        reply: ReplyId(7),
        items: BatchItems::Writes(vec![(k.clone(), entry)]),
        quorum: HowMany::Quorum,
        timeout: 4 * SECOND,
        trace: None,
    };
    cluster.handle_event(id(1), Event::QuorumBatch(Box::new(request)));
    let mut meta = cluster.nodes[&id(1)].meta.clone();
    (meta.node, meta.name) = (id(4), "n4".to_owned());
    let added_at =
        Hlc::new(cluster.nodes[&id(1)].meta.membership.addition(id(3)).unwrap().added_at.millis() + 1, 0);
    meta.membership.add(id(4), Addition { added_at, introducer: id(1), name: "n4".to_owned() }).unwrap();
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    cluster.connect(id(1), id(4));
    cluster.run_for(3 * SECOND);
    // The new member is alive and could store the write, but a majority of the three original members might
    // then not have it.
    let status = cluster.nodes[&id(1)].status.clone().unwrap();
    let joined = status.members.iter().find(|member| member.id == id(4)).unwrap();
    assert_eq!((status.members.len(), joined.state), (4, LivenessState::Alive));
    assert_eq!(take_response(&mut cluster, id(1)), None);
    cluster.run_for(2 * SECOND);
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Err(QuorumError::TooFewResponses(1))));
}
