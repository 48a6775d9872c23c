//! Computes the value of a counter from its components.
//!
//! A counter is a PN-counter with one contribution for each writer and day. Its value is the sum of a plain base
//! value, the latest compacted total, and the contributions that this total does not include.

use std::collections::BTreeMap;

use crate::{Component, Contribution, Hlc, Sibling, WriterId};

/// The components of a counter that determine its value.
#[derive(Clone, Debug, Default)]
pub struct Counter {
    /// The cutoff and the sum of the compacted total with the latest cutoff. Members may compact concurrently, so
    /// all other totals are ignored.
    compacted: Option<(Hlc, i128)>,
    /// The latest version of each contribution. An import can leave several copies.
    contributions: BTreeMap<(WriterId, Hlc, Hlc), Contribution>,
    /// The latest reset marker for each writer and day.
    markers: BTreeMap<(WriterId, Hlc), Contribution>,
}

impl Counter {
    /// Collects the components among `siblings`, which must be in the order of their dots.
    pub fn from_siblings<'a>(siblings: impl IntoIterator<Item = &'a Sibling>) -> Self {
        let mut counter = Self::default();
        for component in siblings.into_iter().filter_map(Sibling::component) {
            match component {
                Component::Contribution(new) => {
                    keep_latest(counter.contributions.entry(new.id()).or_insert(new), new)
                }
                Component::ResetMarker(new) => {
                    keep_latest(counter.markers.entry(new.slot()).or_insert(new), new)
                }
                Component::CompactedTotal { cutoff, total } if cutoff >= counter.cutoff() => {
                    counter.compacted = Some((cutoff, total));
                }
                Component::CompactedTotal { .. } | Component::Field { .. } | Component::Element(_) => {}
            }
        }
        counter
    }

    /// Returns the time up to which days are compacted, or zero if none are.
    pub fn cutoff(&self) -> Hlc {
        self.compacted.map_or(Hlc::ZERO, |(cutoff, _)| cutoff)
    }

    /// Returns the latest reset marker for a writer and a day.
    pub fn marker(&self, slot: (WriterId, Hlc)) -> Option<&Contribution> {
        self.markers.get(&slot)
    }

    /// Returns the contributions that are neither compacted nor cancelled in whole, each with the amount that it
    /// adds to the value.
    pub fn contributions(&self) -> impl Iterator<Item = (&Contribution, i128)> {
        let uncompacted =
            self.contributions.values().filter(|contribution| contribution.day_end > self.cutoff());
        uncompacted.filter_map(|contribution| match self.marker(contribution.slot()) {
            Some(marker) if contribution.last <= marker.last => None,
            Some(marker) if contribution.first == marker.first => {
                Some((contribution, contribution.total.wrapping_sub(marker.total)))
            }
            _ => Some((contribution, contribution.total)),
        })
    }

    /// Returns the sum of the compacted total and of the days that end at or before `cutoff`, or `None` if there
    /// is nothing to add.
    pub fn sum_up_to(&self, cutoff: Hlc) -> Option<i128> {
        let days = self.contributions().filter(|(contribution, _)| contribution.day_end <= cutoff);
        let compacted = self.compacted.map(|(_, total)| total);
        days.map(|(_, amount)| amount).chain(compacted).reduce(i128::wrapping_add)
    }
}

fn keep_latest(current: &mut Contribution, new: Contribution) {
    if new.last > current.last {
        *current = new;
    }
}

/// Parses a 64-bit integer in canonical decimal form, as Redis does: without `+`, spaces or leading zeros.
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if is_canonical && text.len() <= 20 { str::from_utf8(text).ok()?.parse().ok() } else { None }
}
