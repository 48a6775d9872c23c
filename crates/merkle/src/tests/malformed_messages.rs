//! Tests the diff search, which finds the keys that differ between two stores, with malformed messages from a
//! peer. The *initiator* opens the session. The *responder* then starts the search with its first message.
//! The search may continue or fail with an error, but must not panic, loop forever or report invalid entries.

use proptest::{collection::vec, prelude::*, sample::Index};

use super::support::{SearchDriver, StaticStore, StoreData, decode, digest, token};
use crate::{DiffError, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotReader};

fn build_store(keys: std::ops::Range<u32>, version_of: impl Fn(u32) -> u64) -> StaticStore {
    let entry = |key_number: u32| {
        let key: Box<[u8]> = key_number.to_le_bytes().into();
        ((token(&key), key.clone()), digest(&key, version_of(key_number)))
    };
    let expected_keys = keys.len() as u64;
    StaticStore::new(&keys.map(entry).collect::<StoreData>(), expected_keys)
}

#[derive(Clone, Debug)]
enum Corruption {
    FlipBit(Index, u8),
    SetByte(Index, u8),
    Truncate(Index),
    Insert(Index, Vec<u8>),
    Drop,
    Duplicate,
}

fn any_corruption() -> impl Strategy<Value = Corruption> {
    prop_oneof![
        4 => (any::<Index>(), 0..8_u8).prop_map(|(position, bit)| Corruption::FlipBit(position, bit)),
        2 => (any::<Index>(), any::<u8>()).prop_map(|(position, byte)| Corruption::SetByte(position, byte)),
        1 => any::<Index>().prop_map(Corruption::Truncate),
        1 => (any::<Index>(), vec(any::<u8>(), 1..9)).prop_map(|(position, bytes)| Corruption::Insert(position, bytes)),
        1 => Just(Corruption::Drop),
        1 => Just(Corruption::Duplicate),
    ]
}

/// Applies a corruption to one encoded message, and returns the zero, one or two messages that the receiver
/// gets.
fn corrupt(mut bytes: Vec<u8>, corruption: &Corruption) -> Vec<Vec<u8>> {
    match corruption {
        Corruption::FlipBit(position, bit) => *position.get_mut(&mut bytes) ^= 1 << bit,
        Corruption::SetByte(position, byte) => *position.get_mut(&mut bytes) = *byte,
        Corruption::Truncate(position) => bytes.truncate(position.index(bytes.len())),
        Corruption::Insert(position, extra) => {
            let offset = position.index(bytes.len());
            bytes.splice(offset..offset, extra.iter().copied());
        }
        Corruption::Drop => return Vec::new(),
        Corruption::Duplicate => return vec![bytes.clone(), bytes],
    }
    vec![bytes]
}

/// Delivers the sender's pending messages, and corrupts those whose index is listed in `corruptions`. Returns
/// the number of delivered messages, or 0 if a message arrives after the receiver has finished.
fn deliver(
    sender: &mut SearchDriver<'_, StaticStore>,
    receiver: &mut SearchDriver<'_, StaticStore>,
    message_index: &mut usize,
    corruptions: &[(usize, Corruption)],
) -> Result<usize, DiffError> {
    let sent = std::mem::take(&mut sender.outbox);
    let mut delivered = 0;
    for bytes in sent {
        let corruption = corruptions.iter().find(|(target_index, _)| target_index == message_index);
        *message_index += 1;
        let received = match corruption {
            Some((_, corruption)) => corrupt(bytes, corruption),
            None => vec![bytes],
        };
        for message in received.iter().filter_map(|bytes| decode(bytes)) {
            if receiver.is_done {
                return Ok(0);
            }
            delivered += 1;
            receiver.advance(Some(message))?;
        }
    }
    Ok(delivered)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn corrupted_messages_never_yield_invalid_entries(
        corruptions in vec((0..9_usize, any_corruption()), 1..4),
        responder_store_is_small in any::<bool>(),
        width in prop_oneof![Just(DigestWidth::Truncated), Just(DigestWidth::Full)],
    ) {
        let a = build_store(0..400, |number| u64::from(number % 50 == 0));
        let b = if responder_store_is_small { build_store(0..90, |_| 0) } else { build_store(20..420, |_| 0) };
        let (initiator_summary, responder_summary) = (a.tree_summary().unwrap(), b.tree_summary().unwrap());
        let mut initiator = SearchDriver::new(&a, DiffSearch::initiator(&initiator_summary, &responder_summary, width));
        let mut responder = SearchDriver::new(&b, DiffSearch::responder(&responder_summary, &initiator_summary, width, MethodPreference::Tree));
        initiator.start().unwrap();
        responder.start().unwrap();
        let mut message_index = 0;
        let mut rounds = 0;
        // Each `delivered_to_*` variable holds the number of messages in the last delivery. The loop ends on
        // an error or when neither side has anything to send. The initial `Ok(1)` only makes the first
        // iteration run.
        let mut delivered_to_initiator = deliver(&mut responder, &mut initiator, &mut message_index, &corruptions);
        let mut delivered_to_responder = Ok(1);
        while matches!((&delivered_to_initiator, &delivered_to_responder), (Ok(_), Ok(_))) && (delivered_to_initiator != Ok(0) || delivered_to_responder != Ok(0)) {
            rounds += 1;
            prop_assert!(rounds < 200);
            delivered_to_responder = deliver(&mut initiator, &mut responder, &mut message_index, &corruptions);
            if delivered_to_responder.is_ok() {
                delivered_to_initiator = deliver(&mut responder, &mut initiator, &mut message_index, &corruptions);
            }
        }
        for (side, store) in [(&initiator, &a), (&responder, &b)] {
            prop_assert!(side.differing.windows(2).all(|pair| (pair[0].0, &pair[0].1) < (pair[1].0, &pair[1].1)));
            prop_assert!(side.differing.iter().all(|entry| store.entries.contains(entry)));
        }
    }

    #[test]
    fn random_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..200), message_tag in 0..3_u8) {
        let a = build_store(0..400, |_| 0);
        let b = build_store(20..420, |_| 0);
        let (initiator_summary, responder_summary) = (a.tree_summary().unwrap(), b.tree_summary().unwrap());
        // Try the bytes both unchanged and prefixed with a valid message tag.
        for bytes in [bytes.clone(), [&[message_tag][..], &bytes].concat()] {
            let Some(message) = decode(&bytes) else { continue };
            let mut search = DiffSearch::initiator(&initiator_summary, &responder_summary, DigestWidth::Truncated);
            prop_assert_eq!(search.start(&a).unwrap().next, NextAction::Wait);
            let _ = search.handle_message(&a, message);
        }
    }
}

#[test]
fn rejects_oversized_lengths_before_allocating() {
    for message_tag in 0..3_u8 {
        // Put a length of 2^63 bytes at each offset where a length field can occur.
        for offset in 1..6 {
            let mut bytes = vec![message_tag];
            bytes.resize(offset, 0);
            // In bincode, 253 introduces an 8-byte integer.
            bytes.push(253);
            bytes.extend((1_u64 << 63).to_le_bytes());
            assert!(decode(&bytes).is_none());
        }
    }
}
