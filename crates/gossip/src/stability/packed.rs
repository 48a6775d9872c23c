//! A compact serde encoding for a list of *distances*, which are signed differences between hybrid logical
//! clock timestamps.
//!
//! A timestamp consists of milliseconds and a counter. The counter is usually zero, so each distance is
//! encoded as one or two numbers. The first holds the zigzag-encoded milliseconds, shifted left by one bit.
//! Its lowest bit is a flag: if it is set, a second number with the counter part follows.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The number of low bits of a timestamp that hold the counter.
const COUNTER_BITS: u32 = 16;

pub(super) fn serialize<S: Serializer>(distances: &[i64], serializer: S) -> Result<S::Ok, S::Error> {
    let mut numbers: Vec<u64> = Vec::with_capacity(distances.len());
    for distance in distances {
        let (millis, counter) = (distance >> COUNTER_BITS, distance.cast_unsigned() & u64::from(u16::MAX));
        let zigzag = ((millis << 1) ^ (millis >> 63)).cast_unsigned();
        numbers.push((zigzag << 1) | u64::from(counter != 0));
        if counter != 0 {
            numbers.push(counter);
        }
    }
    numbers.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<i64>, D::Error> {
    let mut numbers = Vec::<u64>::deserialize(deserializer)?.into_iter();
    let mut distances = Vec::with_capacity(numbers.len());
    while let Some(number) = numbers.next() {
        let counter = if number & 1 == 1 {
            let counter = numbers.next().and_then(|counter| u16::try_from(counter).ok());
            counter.ok_or_else(|| D::Error::custom("missing or invalid counter in a time difference"))?
        } else {
            0
        };
        let zigzag = number >> 1;
        let millis = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        distances.push((millis << COUNTER_BITS) | i64::from(counter));
    }
    Ok(distances)
}

/// The encoding of a single distance, as a pair of its milliseconds and its counter part.
pub(super) mod single {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::COUNTER_BITS;

    pub(in crate::stability) fn serialize<S: Serializer>(
        distance: &i64,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let counter = distance.cast_unsigned() & u64::from(u16::MAX);
        (distance >> COUNTER_BITS, counter).serialize(serializer)
    }

    pub(in crate::stability) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<i64, D::Error> {
        let (millis, counter) = <(i64, u16)>::deserialize(deserializer)?;
        Ok((millis << COUNTER_BITS) | i64::from(counter))
    }
}

#[cfg(test)]
mod tests {
    use model::{Hlc, NodeId};
    use proptest::prelude::*;

    use crate::membership::{Addition, Membership};
    use crate::stability::{
        MemberNumbering, PackedPublication, PackedVector, Publication, PublicationTable, PublisherState,
    };

    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Distances(#[serde(with = "super")] Vec<i64>);

    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Distance(#[serde(with = "super::single")] i64);

    fn encode(value: &impl serde::Serialize) -> Vec<u8> {
        bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap()
    }

    fn decode(bytes: &[u8]) -> Option<Distances> {
        bincode::serde::decode_from_slice(bytes, bincode::config::standard()).ok().map(|(value, _)| value)
    }

    proptest! {
        #[test]
        fn distances_round_trip(
            arbitrary in prop::collection::vec(any::<i64>(), 0..20),
            millis in prop::collection::vec(-90_000..90_000_i64, 0..20),
        ) {
            let distances = arbitrary.into_iter().chain(millis.into_iter().map(|millis| millis << 16));
            let value = Distances(distances.collect());
            for distance in &value.0 {
                let bytes = encode(&Distance(*distance));
                let (decoded, _) =
                    bincode::serde::decode_from_slice(&bytes, bincode::config::standard()).unwrap();
                prop_assert_eq!(Distance(*distance), decoded);
            }
            prop_assert_eq!(decode(&encode(&value)), Some(value));
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode(&bytes);
        }
    }

    #[test]
    fn rejects_distance_with_missing_or_invalid_counter() {
        // The number 3 has its lowest bit set, so a 16-bit counter must follow.
        assert_eq!(decode(&encode(&vec![3_u64])), None);
        assert_eq!(decode(&encode(&vec![3_u64, 70_000])), None);
        assert!(decode(&encode(&vec![3_u64, 7])).is_some());
    }

    /// Returns the encoded sizes of a publication and of a summary vector. A summary vector has one time (a
    /// *component*) per member, and a publication is the small extract of it that is gossiped. In this test,
    /// the times are up to a minute old.
    fn encoded_sizes(member_count: u64) -> (usize, usize) {
        let (start, now) = (1_700_000_000_000, 1_700_000_600_000);
        let mut membership = Membership::default();
        for id in 1..=member_count {
            let name = format!("n{id}");
            let addition = Addition { added_at: Hlc::new(start + id, 0), introducer: NodeId(1), name };
            membership.add(NodeId(id), addition).unwrap();
        }
        let ids: Vec<NodeId> = membership.members().collect();
        let member_numbering = MemberNumbering { members: &ids, version: membership.member_set_hash() };
        // Each component's age is a few milliseconds away from a multiple of 10 seconds.
        let component_age_ms = |id: u64| if id == member_count { 0 } else { id % 6 * 10_000 + id * 7 % 40 };
        let vector = ids.iter().map(|id| (*id, Hlc::new(now - component_age_ms(id.0), 0))).collect();
        let publisher = NodeId(member_count);
        let state = PublisherState {
            membership_version: member_numbering.version,
            reconfigured_at: Hlc::new(start + 5_000, 0),
            unvalidated: false,
        };
        let mut publication = Publication::new(publisher, state, &vector, &PublicationTable::default());
        publication.reconfiguration_times_hash = crate::stability::ReconfigurationHash::from_times([]);
        let base = Hlc::new(now - 8_500, 0);
        let packed = PackedPublication::pack(member_numbering, base, publisher, &publication).unwrap();
        (
            encode(&packed).len(),
            encode(&PackedVector::pack(member_numbering, publication.published_at, &vector)).len(),
        )
    }

    #[test]
    fn encoded_sizes_of_publication_and_vector() {
        let table = [3, 100, 1_000].map(|member_count| {
            let (publication_bytes, vector_bytes) = encoded_sizes(member_count);
            format!("{member_count} members: {publication_bytes} bytes, vector {vector_bytes} bytes")
        });
        insta::assert_snapshot!(table.join("\n"), @r"
        3 members: 27 bytes, vector 10 bytes
        100 members: 29 bytes, vector 399 bytes
        1000 members: 31 bytes, vector 4001 bytes
        ");
    }
}
