//! A map from each writer to the greatest timestamp seen from it.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Hlc, WriterId};

/// Most vectors have a single writer, so the lowest writer is stored inline and needs no allocation. The others
/// are in a tree, because a sorted array would take quadratic time to decode from hostile input.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct VersionVector {
    /// This is `None` only if the vector is empty.
    lowest: Option<(WriterId, Hlc)>,
    others: BTreeMap<WriterId, Hlc>,
}

impl VersionVector {
    pub(crate) fn len(&self) -> usize {
        usize::from(self.lowest.is_some()) + self.others.len()
    }

    /// Returns the writers and their timestamps, sorted by writer.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (WriterId, Hlc)> {
        self.lowest.into_iter().chain(self.others.iter().map(|(writer, hlc)| (*writer, *hlc)))
    }

    pub(crate) fn get(&self, writer: WriterId) -> Option<Hlc> {
        match self.lowest {
            Some((lowest, hlc)) if lowest == writer => Some(hlc),
            _ => self.others.get(&writer).copied(),
        }
    }

    /// Raises the writer's timestamp to at least `hlc`.
    pub(crate) fn raise(&mut self, writer: WriterId, hlc: Hlc) {
        let latest = match &mut self.lowest {
            Some((lowest, latest)) if *lowest == writer => latest,
            Some((lowest, _)) if *lowest < writer => self.others.entry(writer).or_insert(hlc),
            lowest => return self.others.extend(lowest.replace((writer, hlc))),
        };
        *latest = hlc.max(*latest);
    }

    /// Removes the writers whose timestamps are at most `floor`.
    pub(crate) fn remove_up_to(&mut self, floor: Hlc) {
        self.others.retain(|_, hlc| *hlc > floor);
        if self.lowest.is_some_and(|(_, hlc)| hlc <= floor) {
            self.lowest = self.others.pop_first();
        }
    }
}

impl fmt::Debug for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// The vector has the same encoding as a `BTreeMap`.
impl Serialize for VersionVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for VersionVector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(VectorVisitor)
    }
}

struct VectorVisitor;

impl<'de> Visitor<'de> for VectorVisitor {
    type Value = VersionVector;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<VersionVector, A::Error> {
        let mut vector = VersionVector::default();
        while let Some((writer, hlc)) = map.next_entry()? {
            vector.raise(writer, hlc);
        }
        Ok(vector)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A step without a writer removes the timestamps up to its time.
        #[test]
        fn behaves_like_a_sorted_map(
            steps in prop::collection::vec((prop::option::weighted(0.8, 0..5_u64), 0..20_u64), 0..30),
        ) {
            let (mut vector, mut map) = (VersionVector::default(), BTreeMap::<WriterId, Hlc>::new());
            for (writer, time) in steps {
                let hlc = Hlc::from_u64(time);
                if let Some(writer) = writer.map(WriterId) {
                    vector.raise(writer, hlc);
                    map.insert(writer, hlc.max(map.get(&writer).copied().unwrap_or_default()));
                } else {
                    vector.remove_up_to(hlc);
                    map.retain(|_, latest| *latest > hlc);
                }
                let mut rebuilt = VersionVector::default();
                map.iter().rev().for_each(|(writer, hlc)| rebuilt.raise(*writer, *hlc));
                prop_assert_eq!(&vector, &rebuilt);
                prop_assert_eq!(vector.len(), map.len());
                prop_assert!((0..5).map(WriterId).all(|writer| vector.get(writer) == map.get(&writer).copied()));
                let config = bincode::config::standard();
                prop_assert_eq!(
                    bincode::serde::encode_to_vec(&vector, config).unwrap(),
                    bincode::serde::encode_to_vec(&map, config).unwrap()
                );
            }
        }
    }
}
