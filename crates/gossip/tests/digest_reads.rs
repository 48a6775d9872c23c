//! Tests the guards of digest reads that the simulator cannot check. It makes no claim about a read during
//! which the membership changes or data is lost.

use std::time::Duration;

use gossip::core::{CoreConfig, ServingState, Status};
use gossip::liveness::LivenessState;
use gossip::membership::MembershipVersion;
use gossip::policy::digest_reads::DigestReadProgress::{Matched, NeedsFullRead, Waiting};
use gossip::policy::digest_reads::{DigestRead, DigestResponder};
use gossip::quorum::DigestCheck;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::support::{DIGEST_KEY, TestCluster, id, key};

/// Returns a healthy cluster of three members, and the status of member 1.
fn healthy_cluster() -> (TestCluster, Status) {
    let mut cluster = TestCluster::new(3, 1, CoreConfig::default());
    cluster.run_for(Duration::from_secs(5));
    let status = cluster.nodes[&id(1)].status.clone().unwrap();
    (cluster, status)
}

fn start_read(status: &Status, required_members: usize) -> Option<DigestRead> {
    DigestRead::start(status, required_members, status.membership_version, &mut StdRng::seed_from_u64(1))
}

#[test]
fn matches_only_after_every_chosen_peer_has_matched() {
    let (status, matching) = (healthy_cluster().1, DigestCheck::encode_response(true));
    let mut read = start_read(&status, 3).unwrap();
    // A repeated response and a response from a stranger do not count.
    for peer in [2, 2, 9] {
        assert_eq!(read.handle_response(id(peer), &matching, &status), Waiting);
    }
    assert_eq!(read.handle_response(id(3), &matching, &status), Matched);
    let mismatch = DigestCheck::encode_response(false);
    assert_eq!(start_read(&status, 3).unwrap().handle_response(id(2), &mismatch, &status), NeedsFullRead);
}

#[test]
fn falls_back_if_status_changes_during_read() {
    let (_, status) = healthy_cluster();
    for changed in [
        Status { membership_version: MembershipVersion([0; 16]), ..status.clone() },
        Status { has_complete_data: false, ..status.clone() },
        Status { serving: ServingState::Behind, ..status.clone() },
    ] {
        let mut read = start_read(&status, 2).unwrap();
        let peer = read.pending_peers()[0];
        assert_eq!(read.handle_response(peer, &DigestCheck::encode_response(true), &changed), NeedsFullRead);
    }
}

#[test]
fn does_not_start_without_complete_data_or_enough_live_peers() {
    let (_, mut status) = healthy_cluster();
    assert!(start_read(&Status { has_complete_data: false, ..status.clone() }, 2).is_none());
    status.members.iter_mut().find(|member| member.id == id(3)).unwrap().state = LivenessState::Down;
    assert!(start_read(&status, 3).is_none());
    assert_eq!(start_read(&status, 2).unwrap().pending_peers(), [id(2)]);
}

#[test]
fn peer_confirms_digest_only_to_members_and_only_with_complete_data() {
    let (cluster, status) = healthy_cluster();
    let absent_key = DigestCheck { key: key("k"), digest: 0, trace: None };
    let confirms = |status: &Status, from| {
        let responder = DigestResponder::for_member(status, id(from))?;
        let (response, _) = responder.respond(&absent_key, &cluster.nodes[&id(1)].store, &DIGEST_KEY);
        Some(DigestCheck::decode_response(&response))
    };
    assert_eq!(confirms(&status, 2), Some(true));
    assert_eq!(confirms(&status, 9), None);
    assert_eq!(confirms(&Status { has_complete_data: false, ..status.clone() }, 2), Some(false));
}
