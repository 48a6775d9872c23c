//! A golden-file test that checks the wire format of the diff protocol against the bytes in `tests/frozen`. A
//! *diff*, also called a *search*, finds the keys that differ between two stores.

use test_support::golden::{GoldenFile, each};

use super::message::{Depth, MessageBody};
use crate::diff::message::Blob;
use crate::tests::support::{SearchDriver, StaticStore, decode, digest, encode, token};
use crate::{DiffMessage, DiffSearch, DigestWidth, MethodPreference, SnapshotReader};

#[test]
fn diff_message_encoding_is_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../../tests/frozen/search.txt"));
    let blob = |bytes: &[u8]| Blob(bytes.to_vec());
    // `each!` lists one example of every variant, in the form `Variant "label" = value`. `Cells` are parts
    // of a sketch (an IBLT), and `Units` are small ranges of tokens (key hashes) that differ.
    let bodies = each!(MessageBody {
        Digests "Digests" = MessageBody::Digests {
            depth: Depth::new(12, /* has_more */ true), mismatches: blob(&[5]), digests: blob(&[1; 9]),
        },
        Fingerprints "Fingerprints" = MessageBody::Fingerprints {
            has_more: true,
            mismatches: blob(&[]),
            last_token: Some(1 << 60),
            counts: vec![0, 300],
            fingerprints: blob(&[2; 8]),
        },
        Mismatches "Mismatches" = MessageBody::Mismatches { mismatches: blob(&[255, 1]) },
        Cells "Cells" = MessageBody::Cells { has_more: false, cells: blob(&[3; 9]) },
        CellsRequest "CellsRequest" = MessageBody::CellsRequest { end: 70_000 },
        Units "Units" = MessageBody::Units { has_more: false, units: blob(&[4, 5]) },
        TreeFallback "TreeFallback" = MessageBody::TreeFallback,
    });
    for (name, body) in bodies {
        let message = DiffMessage(body);
        golden.check_round_trip(name, &message, &encode(&message), |bytes| {
            decode(bytes).ok_or("invalid message")
        });
    }
    for (name, width, preference) in [
        ("tree search with truncated digests", DigestWidth::Truncated, MethodPreference::Tree),
        ("tree search with full digests", DigestWidth::Full, MethodPreference::Tree),
        ("sketch search", DigestWidth::Truncated, MethodPreference::Sketch),
    ] {
        for (index, message) in record_diff_transcript(width, preference).iter().enumerate() {
            golden.check_encoding(&format!("{name}, message {index}"), message);
        }
    }
    golden.finish();
}

/// Returns every message of a diff between two stores of about 60 keys. Comparing a whole transcript detects
/// changes to the meaning of the messages as well as to their encoding.
fn record_diff_transcript(width: DigestWidth, preference: MethodPreference) -> Vec<Vec<u8>> {
    let store = |keys: std::ops::Range<u32>| {
        let key = |key_number: u32| Box::<[u8]>::from(key_number.to_be_bytes());
        // The second argument of `digest` is a version, which is 1 for key 30 and 0 for all other keys.
        let entry = |key_number| {
            (
                (token(&key(key_number)), key(key_number)),
                digest(&key(key_number), u64::from(key_number == 30)),
            )
        };
        StaticStore::new(&keys.map(entry).collect(), /* expected_keys */ 64)
    };
    let (initiator_store, responder_store) = (store(0..60), store(2..61));
    let (initiator_summary, responder_summary) =
        (initiator_store.tree_summary().unwrap(), responder_store.tree_summary().unwrap());
    let mut sides = [
        SearchDriver::new(
            &initiator_store,
            DiffSearch::initiator(&initiator_summary, &responder_summary, width),
        ),
        SearchDriver::new(
            &responder_store,
            DiffSearch::responder(&responder_summary, &initiator_summary, width, preference),
        ),
    ];
    sides.iter_mut().for_each(|side| side.start().unwrap());
    // Message 0 is the initiator's summary. The sides then take turns, starting with the responder (index 1).
    let (mut transcript, mut active_side) = (vec![encode_summary(&initiator_summary)], 1);
    loop {
        let sent_messages = std::mem::take(&mut sides[active_side].outbox);
        if sent_messages.is_empty() {
            assert!(sides.iter().all(|side| side.is_done));
            return transcript;
        }
        // Switch to the other side, which receives the messages and sends next.
        active_side = 1 - active_side;
        sent_messages.iter().for_each(|message| sides[active_side].advance(decode(message)).unwrap());
        transcript.extend(sent_messages);
    }
}

fn encode_summary(summary: &crate::TreeSummary) -> Vec<u8> {
    bincode::serde::encode_to_vec(summary, bincode::config::standard()).unwrap()
}
