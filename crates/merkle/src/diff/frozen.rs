//! A golden-file test that checks the wire format of the diff protocol against the bytes in `tests/frozen`.

use test_support::golden::{GoldenFile, each};

use super::message::{Depth, MessageBody};
use crate::diff::message::Blob;
use crate::tests::support::{SearchDriver, StaticStore, decode, digest, encode, token};
use crate::{DiffMessage, DiffSearch, DigestWidth, MethodPreference, SnapshotReader};

#[test]
fn diff_message_encoding_is_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../../tests/frozen/search.txt"));
    let blob = |bytes: &[u8]| Blob(bytes.to_vec());
    let bodies = each!(MessageBody {
        Digests "digests" = MessageBody::Digests { depth: Depth::new(12, true), mismatches: blob(&[5]), digests: blob(&[1; 9]) },
        Fingerprints "tags" = MessageBody::Fingerprints {
            has_more: true, mismatches: blob(&[]), last_token: Some(1 << 60), counts: vec![0, 300], fingerprints: blob(&[2; 8]),
        },
        Mismatches "answers" = MessageBody::Mismatches { mismatches: blob(&[255, 1]) },
        Cells "cells" = MessageBody::Cells { has_more: false, cells: blob(&[3; 9]) },
        CellsRequest "more cells are wanted" = MessageBody::CellsRequest { end: 70_000 },
        Units "units" = MessageBody::Units { has_more: false, units: blob(&[4, 5]) },
        TreeFallback "the tree instead" = MessageBody::TreeFallback,
    });
    for (name, body) in bodies {
        let message = DiffMessage(body);
        golden.check_round_trip(name, &message, &encode(&message), |bytes| {
            decode(bytes).ok_or("invalid message")
        });
    }
    for (name, width, preference) in [
        ("by the tree", DigestWidth::Truncated, MethodPreference::Tree),
        ("by the tree at full width", DigestWidth::Full, MethodPreference::Tree),
        ("by the sketch", DigestWidth::Truncated, MethodPreference::Sketch),
    ] {
        for (index, message) in record_search(width, preference).iter().enumerate() {
            golden.check_encoding(&format!("a search {name}, message {index}"), message);
        }
    }
    golden.finish();
}

/// Returns every message of a diff between two stores of about 60 keys. The transcript fixes the meaning of
/// the messages as well as their encoding.
fn record_search(width: DigestWidth, preference: MethodPreference) -> Vec<Vec<u8>> {
    let store = |keys: std::ops::Range<u32>| {
        let key = |number: u32| Box::<[u8]>::from(number.to_be_bytes());
        let entry =
            |number| ((token(&key(number)), key(number)), digest(&key(number), u64::from(number == 30)));
        StaticStore::new(&keys.map(entry).collect(), 64)
    };
    let (a, b) = (store(0..60), store(2..61));
    let (initiator_summary, responder_summary) = (a.tree_summary().unwrap(), b.tree_summary().unwrap());
    let mut sides = [
        SearchDriver::new(&a, DiffSearch::initiator(&initiator_summary, &responder_summary, width)),
        SearchDriver::new(
            &b,
            DiffSearch::responder(&responder_summary, &initiator_summary, width, preference),
        ),
    ];
    sides.iter_mut().for_each(|side| side.step(None).unwrap());
    let (mut transcript, mut sender) = (vec![encode_summary(&initiator_summary)], 1);
    loop {
        let turn = std::mem::take(&mut sides[sender].sent);
        if turn.is_empty() {
            assert!(sides.iter().all(|side| side.done));
            return transcript;
        }
        sender = 1 - sender;
        turn.iter().for_each(|message| sides[sender].step(decode(message)).unwrap());
        transcript.extend(turn);
    }
}

fn encode_summary(summary: &crate::TreeSummary) -> Vec<u8> {
    bincode::serde::encode_to_vec(summary, bincode::config::standard()).unwrap()
}
