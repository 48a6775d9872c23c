//! Property tests for the data model's invariants, on random entries drawn from a small set of writers and
//! timestamps.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{
    ClientContext, ClusterId, Component, Context, ContextTokenError, ContextTokenKey, Contribution,
    DigestKey, Dot, Entry, EntryDecodeError, EntryError, Expiry, Hlc, Key, Sibling, Ttl, WriterId, compact,
    context_token, stored,
};
use proptest::prelude::*;

/// Derives the value, content type and expiry from the dot, because in production a dot always identifies the
/// same content.
fn sibling(dot: Dot) -> Sibling {
    let n = dot.hlc.as_u64() * 31 + dot.writer.0;
    let content_type = n.is_multiple_of(3).then(|| format!("text/{n}"));
    let expiry = if n.is_multiple_of(4) { Expiry::at(Hlc::new(n, 0)) } else { Expiry::NEVER };
    let value = Bytes::from(format!("value {n}"));
    let contribution = Contribution {
        writer: dot.writer,
        day_end: Hlc::new(99, 0),
        first: dot.hlc,
        last: dot.hlc,
        total: -7,
    };
    let component = match n % 11 {
        0 => Component::Contribution(contribution),
        1 => Component::ResetMarker(contribution),
        2 => Component::CompactedTotal { cutoff: dot.hlc, total: 7 },
        3 => Component::Field { name: "name".into(), value },
        4 => Component::Element(value),
        _ => return Sibling::new(dot, value, content_type, expiry),
    };
    Sibling::from_component(dot, &component, Ttl { updated: Hlc::ZERO, expiry })
}

/// Returns the sibling of a dot, half of the time after a TTL update. Different updates may have the same time.
fn any_sibling() -> impl Strategy<Value = Sibling> {
    (any_dot(), proptest::option::of((1u64..3, 20u64..23))).prop_map(|(dot, update)| match update {
        Some((updated, expiry)) => sibling(dot)
            .rewritten(dot, Ttl { updated: Hlc::new(updated, 0), expiry: Expiry::at(Hlc::new(expiry, 0)) }),
        None => sibling(dot),
    })
}

fn any_dot() -> impl Strategy<Value = Dot> {
    (1u64..12, 1u64..4)
        .prop_map(|(millis, writer)| Dot { hlc: Hlc::new(millis, 0), writer: WriterId(writer) })
}

fn any_entry() -> impl Strategy<Value = Entry> {
    (0u64..8, proptest::collection::vec((any_sibling(), any::<bool>()), 0..6)).prop_map(
        |(floor, siblings)| {
            let mut context = Context::default();
            context.raise_floor(Hlc::new(floor, 0));
            let mut live = BTreeMap::new();
            let mut max_expiry = Expiry::UNSET;
            for (sibling, is_live) in siblings {
                context.insert(sibling.dot());
                max_expiry = max_expiry.max(sibling.expiry());
                if is_live {
                    live.insert(sibling.dot(), sibling);
                }
            }
            Entry::from_parts(context, live.into_values().collect(), max_expiry).unwrap()
        },
    )
}

fn merged(a: &Entry, b: &Entry) -> Entry {
    let mut result = a.clone();
    let outcome = result.merge(b);
    assert_eq!(outcome.changed, result != *a, "merge must report whether the entry changed");
    assert_eq!(outcome.dot_collisions, 0);
    result
}

fn to_bincode(value: impl serde::Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap()
}

/// Returns the compact encoding of plain siblings under a context that has only a floor, even if they are inconsistent.
fn encode_compact(floor: Hlc, siblings: &[Sibling], max_expiry: Expiry) -> Vec<u8> {
    let (newest, flags, floor_age, writer_count) = (floor.as_u64(), 0x87_u8, 0_u8, 0_u8);
    let fields = |sibling: &Sibling| {
        let (Dot { hlc, writer }, expiry) = (sibling.dot(), sibling.expiry().time().unwrap().as_u64());
        let age = newest.wrapping_sub(hlc.as_u64());
        (writer_count, writer.0.to_be_bytes(), age, expiry.to_be_bytes(), sibling.value().to_vec())
    };
    let siblings: Vec<_> = siblings.iter().map(fields).collect();
    to_bincode((
        newest.to_be_bytes(),
        flags,
        floor_age,
        writer_count,
        siblings,
        max_expiry.time().unwrap().as_u64().to_be_bytes(),
    ))
}

/// Asserts that the constructor and all three decoders report `error` for these parts, or return the same entry.
fn assert_validation(floor: Hlc, siblings: &[Sibling], max_expiry: Expiry, error: Option<EntryError>) {
    let mut context = Context::default();
    context.raise_floor(floor);
    let bytes = to_bincode((stored::VERSION, &context, siblings, max_expiry));
    let built = Entry::from_parts(context, siblings.to_vec(), max_expiry);
    assert_eq!(built.as_ref().err(), error.as_ref());
    let expected = built.map_err(|error| EntryDecodeError::Corrupt(error.to_string()));
    assert_eq!(stored::decode(&bytes), expected);
    assert_eq!(compact::decode(&encode_compact(floor, siblings, max_expiry)), expected);
    match bincode::serde::decode_from_slice::<Entry, _>(&bytes[1..], bincode::config::standard()) {
        Ok((entry, _)) => assert_eq!(Ok(entry), expected),
        Err(bincode::error::DecodeError::OtherString(reason)) => {
            assert_eq!(Err(EntryDecodeError::Corrupt(reason)), expected)
        }
        Err(other) => panic!("{other}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn merge_is_commutative_associative_idempotent(a in any_entry(), b in any_entry(), c in any_entry()) {
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(merged(&a, &a), a.clone());
        let ab = merged(&a, &b);
        prop_assert_eq!(merged(&ab, &b), ab);
    }

    #[test]
    fn merge_keeps_siblings_unseen_by_other_side(a in any_entry(), b in any_entry()) {
        let result = merged(&a, &b);
        for s in a.siblings().iter().filter(|s| !b.context().covers(s.dot())) {
            prop_assert!(result.siblings().contains(s));
        }
        for s in result.siblings() {
            let copies = [a.sibling(s.dot()), b.sibling(s.dot())];
            prop_assert_eq!(copies.iter().flatten().map(|copy| copy.ttl().updated).max(), Some(s.ttl().updated));
            let [in_a, in_b] = copies.map(|copy| copy.is_some());
            prop_assert!(in_a && (in_b || !b.context().covers(s.dot())) || in_b && (in_a || !a.context().covers(s.dot())));
        }
    }

    #[test]
    fn merged_context_is_union_of_both(a in any_entry(), b in any_entry(), dot in any_dot()) {
        let result = merged(&a, &b);
        prop_assert_eq!(result.context().covers(dot), a.context().covers(dot) || b.context().covers(dot));
        prop_assert_eq!(result.max_expiry(), a.max_expiry().max(b.max_expiry()));
    }

    #[test]
    fn dot_collision_resolves_identically_on_both_sides(dot in any_dot()) {
        let entry_with_value = |text: &'static str| {
            let mut entry = Entry::default();
            entry.write(&Context::default(), dot, Some(Sibling::new(dot, Bytes::from(text), None, Expiry::NEVER)));
            entry
        };
        let (mut a, mut b) = (entry_with_value("one"), entry_with_value("two"));
        let (original_a, original_b) = (a.clone(), b.clone());
        prop_assert_eq!(a.merge(&original_b).dot_collisions, 1);
        prop_assert_eq!(b.merge(&original_a).dot_collisions, 1);
        prop_assert_eq!(a, b);
    }

    #[test]
    fn merging_delta_equals_merging_full_entry(a in any_entry(), b in any_entry()) {
        let expected = merged(&a, &b);
        prop_assert_eq!(b.summary().has_updates_for(&a.summary()), b.clone().into_delta_for(&a.summary()).is_some());
        match b.clone().into_delta_for(&a.summary()) {
            None => prop_assert_eq!(expected, a),
            Some(delta) => {
                prop_assert_ne!(&expected, &a);
                prop_assert_eq!(merged(&a, &delta.resolve(&a).unwrap()), expected);
            }
        }
    }

    #[test]
    fn delta_stays_valid_after_receiver_writes(a in any_entry(), b in any_entry(), overwrites in any::<bool>()) {
        if let Some(delta) = b.clone().into_delta_for(&a.summary()) {
            let mut updated = a.clone();
            let dot = Dot { hlc: Hlc::new(50, 0), writer: WriterId(9) };
            let write_context = if overwrites { updated.context().clone() } else { Context::default() };
            updated.write(&write_context, dot, overwrites.then(|| sibling(dot)));
            prop_assert_eq!(merged(&updated, &delta.resolve(&updated).unwrap()), merged(&updated, &b));
        }
    }

    #[test]
    fn stored_entry_round_trips_and_detects_corruption(a in any_entry(), position in any::<prop::sample::Index>(), bit in 0u8..8) {
        let bytes = stored::encode(&a);
        prop_assert_eq!(stored::decode(&bytes), Ok(a.clone()));
        let mut corrupted = bytes.clone();
        *corrupted.get_mut(position.index(bytes.len())).unwrap() ^= 1 << bit;
        if let Ok(decoded) = stored::decode(&corrupted) {
            // A record may still decode after a bit flip (in a context's timestamp, for example), but never
            // to the original entry.
            prop_assert_ne!(&decoded, &a);
            for s in decoded.siblings() {
                prop_assert_eq!(s, &s.rewritten(s.dot(), s.ttl()));
            }
        }
        prop_assert!(stored::decode(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn compact_entry_round_trips_and_changes_with_any_bit(a in any_entry(), position in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut bytes = Vec::new();
        compact::encode_into(&a, &mut bytes);
        prop_assert_eq!(compact::decode(&bytes), Ok(a.clone()));
        let header = compact::decode_header(&bytes[..compact::HEADER_BYTES]).unwrap();
        prop_assert_eq!((header.newest, header.has_siblings()), (a.context().max_timestamp(), !a.siblings().is_empty()));
        prop_assert!(compact::decode(&bytes[..bytes.len() - 1]).is_err());
        *position.get_mut(&mut bytes) ^= 1 << bit;
        prop_assert_ne!(compact::decode(&bytes), Ok(a));
    }

    #[test]
    fn inconsistent_entry_is_rejected(dots in proptest::collection::btree_set(any_dot(), 2..6), position in any::<prop::sample::Index>()) {
        let (floor, max_expiry) = (Hlc::new(12, 0), Expiry::at(Hlc::new(20, 0)));
        let value = |dot, expiry| Sibling::new(dot, "value".into(), None, expiry);
        let siblings: Vec<_> = dots.into_iter().map(|dot| value(dot, max_expiry)).collect();
        let check = |edit: &dyn Fn(&mut Vec<Sibling>), error| {
            let mut siblings = siblings.clone();
            edit(&mut siblings);
            assert_validation(floor, &siblings, max_expiry, error);
        };
        let (pair, any) = (position.index(siblings.len() - 1), position.index(siblings.len()));
        let uncovered = Dot { hlc: Hlc::new(12, 1), writer: WriterId(1) };
        check(&|_| {}, None);
        check(&|s| s.swap(pair, pair + 1), Some(EntryError::UnsortedSiblings));
        check(&|s| s[pair] = s[pair + 1].clone(), Some(EntryError::UnsortedSiblings));
        check(&|s| s.push(value(uncovered, max_expiry)), Some(EntryError::UncoveredSibling));
        check(&|s| s[any] = value(s[any].dot(), Expiry::at(Hlc::new(21, 0))), Some(EntryError::InconsistentExpiry));
    }

    #[test]
    fn equal_digests_mean_equal_entries(a in any_entry(), b in any_entry()) {
        let (key, other_key) = (Key::new("k").unwrap(), Key::new("l").unwrap());
        let digest_key = DigestKey([3; 32]);
        prop_assert_eq!(a.digest(&key, &digest_key) == b.digest(&key, &digest_key), a == b);
        prop_assert_ne!(a.digest(&key, &digest_key), a.digest(&other_key, &digest_key));
        prop_assert_ne!(a.digest(&key, &digest_key), a.digest(&key, &DigestKey([4; 32])));
    }

    #[test]
    fn context_token_verifies_only_for_its_key_and_cluster(a in any_entry(), position in any::<prop::sample::Index>()) {
        let mac_key = ContextTokenKey::derive(&DigestKey([3; 32]));
        let (cluster, key) = (ClusterId([1; 16]), Key::new("k").unwrap());
        let client_context = ClientContext::from_entry(&a, 5);
        let encoded = context_token::mint(&mac_key, &cluster, &key, &client_context);
        prop_assert_eq!(context_token::verify(&mac_key, &cluster, &key, &encoded), Ok(client_context));
        prop_assert_eq!(context_token::verify(&mac_key, &ClusterId([2; 16]), &key, &encoded), Err(ContextTokenError::InvalidMac));
        prop_assert_eq!(context_token::verify(&mac_key, &cluster, &Key::new("l").unwrap(), &encoded), Err(ContextTokenError::InvalidMac));
        let other_mac_key = ContextTokenKey::derive(&DigestKey([4; 32]));
        prop_assert_eq!(context_token::verify(&other_mac_key, &cluster, &key, &encoded), Err(ContextTokenError::InvalidMac));
        let mut forged = encoded.clone().into_bytes();
        let i = position.index(forged.len());
        forged[i] = if forged[i] == b'A' { b'B' } else { b'A' };
        prop_assert!(context_token::verify(&mac_key, &cluster, &key, std::str::from_utf8(&forged).unwrap()).is_err());
    }
}

#[test]
fn write_replaces_exactly_the_covered_siblings() {
    let dot = |millis, writer| Dot { hlc: Hlc::new(millis, 0), writer: WriterId(writer) };
    let mut entry = Entry::default();
    entry.write(&Context::default(), dot(1, 1), Some(sibling(dot(1, 1))));
    let write_context = entry.context().clone();
    entry.write(&Context::default(), dot(2, 2), Some(sibling(dot(2, 2))));
    assert_eq!(entry.siblings().len(), 2, "a write with an empty context replaces nothing");
    entry.write(&write_context, dot(3, 1), Some(sibling(dot(3, 1))));
    let remaining: Vec<_> = entry.siblings().iter().map(Sibling::dot).collect();
    assert_eq!(remaining, [dot(2, 2), dot(3, 1)]);
    entry.write(&entry.context().clone(), dot(4, 1), None);
    assert!(entry.is_tombstone());
    assert_eq!(entry.max_expiry(), Expiry::NEVER);
}

#[test]
fn rejects_malformed_context_tokens() {
    let mac_key = ContextTokenKey::derive(&DigestKey([3; 32]));
    let (cluster, key) = (ClusterId([1; 16]), Key::new("k").unwrap());
    for text in
        ["", "A", "AQ", "not base64!", &"A".repeat(30_000), "AQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"]
    {
        assert_eq!(
            context_token::verify(&mac_key, &cluster, &key, text),
            Err(ContextTokenError::Malformed),
            "{text:.20}"
        );
    }
}
