//! Generates and checks `fuzz/seeds/decoders/`, the seed corpus of the `decoders` fuzz target. The seeds
//! contain the bytes that real members send and persist.
//!
//! After changing a wire or disk format, regenerate them with
//! `SEEDS=write cargo test -p mangrove-gossip seeds`. Add inputs that the fuzzer finds to the same directory,
//! where they serve as regression tests.

use std::collections::BTreeMap;
use std::fs;
use std::num::{NonZeroU64, NonZeroU128};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gossip::bootstrap::{JoinRejection, JoinRequest, JoinResponse, WireVersions};
use gossip::core::{CoreConfig, Event, QuorumRead, RangeQuery, ReplyId};
use gossip::quorum::{DigestCheck, KeyOperation, KeyRequest};
use gossip::ranges::RangeRequest;
use gossip::wire::{self, Frame};
use merkle::TokenPrefix;
use model::{ClientContext, ClusterId, Entry, ExportHeader, ExportWriter, HowMany, SpanRef, stored};
use test_support::fuzz::decoders::{INPUT_KINDS, decoders, mint_context_token};

use crate::support::{TestCluster, id, key};

/// Fuzzers work best with small seeds.
const SEED_BYTES_MAX: usize = 2_000;
const FRAMES_PER_KIND_MAX: usize = 3;

fn corpus_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/seeds/decoders")
}

fn encode_seed(kind: &str, bytes: &[u8]) -> Vec<u8> {
    let kind = INPUT_KINDS.iter().position(|name| *name == kind).unwrap() as u8;
    [&[kind], bytes].concat()
}

/// Returns an export file that contains one entry.
fn encode_export(cluster: ClusterId, entry: &Entry) -> Vec<u8> {
    let mut export = Vec::new();
    let header = ExportHeader { cluster, started_ms: 1_700_000_000_000, prefix: b"k".to_vec() };
    let mut writer = ExportWriter::start(&header, &mut export);
    writer.write_entry(&key("k"), entry, &[1; 16], &mut export);
    writer.finish(&[2; 16], &[], &mut export);
    export
}

/// Returns the label for this kind of frame in the seed's file name.
fn frame_kind(frame: &Frame) -> &'static str {
    match frame {
        Frame::Rumor(_) => "rumor",
        Frame::RumorResponse { .. } => "rumor-answer",
        Frame::Session { .. } => "session",
        Frame::KeyRequest(_) => "key-ask",
        Frame::KeyResponse { .. } => "key-answer",
        Frame::RangeRequest(_) => "range-ask",
        Frame::RangeResponse { .. } => "range-answer",
        Frame::Link(_) => "link",
        _ => "other",
    }
}

/// Returns the seeds by file name. They include the frames that two members send to a third, and the
/// persisted state of one member.
fn generate_seeds() -> BTreeMap<String, Vec<u8>> {
    let mut cluster = TestCluster::new(3, 5, CoreConfig::default());
    cluster.run_for(Duration::from_secs(3));
    cluster.impersonated = Some(id(3));
    cluster.put(id(1), &key("k"), "value", None);
    cluster.put(id(2), &key("l"), "another", None);
    let (reply, timeout) = (ReplyId(1), Duration::from_secs(1));
    let trace = Some(SpanRef { trace: NonZeroU128::MIN, span: NonZeroU64::MIN });
    let read =
        QuorumRead { reply, key: key("k"), client_context: None, quorum: HowMany::All, timeout, trace };
    cluster.handle_event(id(1), Event::QuorumRead(Box::new(read)));
    // The impersonated member also sends requests, so that the corpus contains the responses.
    let entry = cluster.get(id(1), &key("k")).unwrap();
    for operation in
        [KeyOperation::Read { known_digest: 0 }, KeyOperation::Write { entry, informed_members: vec![id(3)] }]
    {
        let request = KeyRequest { request_id: 1, key: key("k"), operation, trace: None };
        cluster.intercepted.push_back((id(3), Frame::KeyRequest(Box::new(request.clone()))));
        cluster.inject_frame(id(3), id(1), Frame::KeyRequest(Box::new(request)));
    }
    let request = RangeRequest { request_id: 1, prefix: TokenPrefix::containing(0, 0) };
    cluster.inject_frame(id(3), id(1), Frame::RangeRequest(request));
    cluster.handle_event(
        id(1),
        Event::RangeQuery(RangeQuery { reply: ReplyId(2), peer: id(3), prefix: request.prefix }),
    );
    cluster.run_for(Duration::from_secs(20));
    let mut seeds = BTreeMap::new();
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, frame) in &cluster.intercepted {
        let name = frame_kind(frame);
        let bytes = wire::encode(frame).unwrap();
        let count = counts.entry(name).or_default();
        if *count < FRAMES_PER_KIND_MAX && bytes.len() <= SEED_BYTES_MAX {
            *count += 1;
            seeds.insert(format!("frame-{name}-{count}"), encode_seed("frame", &bytes));
        }
    }
    let node = &cluster.nodes[&id(1)];
    let membership = Frame::Membership(Box::new(node.meta.membership.clone()));
    seeds.insert("frame-roster-1".into(), encode_seed("frame", &wire::encode(&membership).unwrap()));
    seeds.insert("record".into(), encode_seed("record", &node.meta.encode()));
    let entry = node.store.get(&key("k")).unwrap().unwrap();
    seeds.insert("entry".into(), encode_seed("entry", &stored::encode(&entry)));
    let mut compact_entry = Vec::new();
    model::compact::encode_into(&entry, &mut compact_entry);
    seeds.insert("entry-compact".into(), encode_seed("entry", &compact_entry));
    seeds.insert(
        "token".into(),
        encode_seed("token", mint_context_token(&ClientContext::from_entry(&entry, 5)).as_bytes()),
    );
    seeds.insert("export".into(), encode_seed("export", &encode_export(node.meta.cluster, &entry)));
    for (name, trace) in [("alike", None), ("alike-traced", trace)] {
        let check = DigestCheck { key: key("k"), digest: 7, trace };
        seeds.insert(name.into(), encode_seed("alike", &check.encode()));
    }
    let request = JoinRequest {
        node: id(9),
        name: "n9".to_owned(),
        gossip: "n9:7711".to_owned(),
        http: "n9:7710".to_owned(),
        wire_versions: WireVersions { oldest: 1, newest: 3 },
        can_found: true,
        cluster: None,
    };
    seeds.insert("join-request".into(), encode_seed("join-request", &request.encode()));
    let meta = &node.meta;
    let joined = JoinResponse::Joined {
        cluster: meta.cluster,
        digest_key: meta.digest_key.clone(),
        membership: Box::new(meta.membership.clone()),
    };
    for (name, response) in [("joined", joined), ("refused", JoinResponse::Rejected(JoinRejection::NotReady))]
    {
        seeds.insert(format!("join-answer-{name}"), encode_seed("join-answer", &response.encode()));
    }
    seeds
}

#[test]
fn seed_corpus_matches_current_encodings() {
    let seeds = generate_seeds();
    for kind in INPUT_KINDS {
        assert!(seeds.keys().any(|name| name.starts_with(kind)), "no seed of kind {kind}");
    }
    for kind in ["roster", "rumor", "session", "key-ask", "key-answer", "range-ask", "range-answer"] {
        let name = format!("frame-{kind}-1");
        assert!(seeds.contains_key(&name), "seed {name} is missing");
    }
    if std::env::var("SEEDS").is_ok_and(|value| value == "write") {
        fs::create_dir_all(corpus_dir()).unwrap();
        seeds.iter().for_each(|(name, bytes)| fs::write(corpus_dir().join(name), bytes).unwrap());
    }
    for (name, bytes) in &seeds {
        let on_disk = fs::read(corpus_dir().join(name)).unwrap_or_default();
        assert!(on_disk == *bytes, "{name} is outdated; run SEEDS=write cargo test -p mangrove-gossip seeds");
    }
}

#[test]
fn seeds_and_their_mutations_decode_or_fail_cleanly() {
    for file in fs::read_dir(corpus_dir()).unwrap() {
        let bytes = fs::read(file.unwrap().path()).unwrap();
        decoders(&bytes);
        for offset in 1..bytes.len() {
            let (mut truncated, mut flipped) = (bytes.clone(), bytes.clone());
            truncated.truncate(offset);
            flipped[offset] ^= 1 << (offset % 8);
            decoders(&truncated);
            decoders(&flipped);
        }
    }
}

#[test]
fn seeds_of_the_patch_target_include_a_valid_patch() {
    let seeds = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/patch")).unwrap();
    let seeds = seeds.map(|seed| std::fs::read(seed.unwrap().path()).unwrap());
    assert!(seeds.filter_map(|seed| test_support::fuzz::patch::fuzz_patch(&seed)).count() > 0);
}
