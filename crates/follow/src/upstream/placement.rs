//! Decides where a caller goes: into a slot of this node, or down the tree to a relay.

use std::collections::BTreeMap;

use rand::Rng;
use rand::seq::IteratorRandom;

use super::child::Child;
use super::{Grant, Source};
use crate::frames::{Address, Hello, RELAYS_PER_PATH_MAX, Refusal, STALE_AFTER, Vacancy};

pub(super) enum Placement {
    Accept,
    /// The caller takes the slot of the leaf on this connection.
    Displace(u64),
    Redirect(Address),
    Refuse(Refusal),
}

/// The child slots of a node.
pub(super) struct Slots<'a> {
    pub children: &'a BTreeMap<u64, Child>,
    pub capacity: usize,
    pub zone: Option<&'a str>,
}

impl Slots<'_> {
    pub fn place(&self, hello: &Hello, grant: &Grant, source: &Source, rng: &mut impl Rng) -> Placement {
        if source.path.relays.contains(&hello.id) || source.path.relays.len() >= RELAYS_PER_PATH_MAX {
            return Placement::Refuse(Refusal::Cycle);
        }
        // A caller that has an upstream moves only to a fresh one that is no more than this many hops below.
        let hops_max = match hello.current_position {
            None => u8::MAX,
            Some(position) => {
                let is_fresh = source.staleness.is_some_and(|staleness| staleness < STALE_AFTER / 2);
                let is_own_child = self.children.values().any(|child| child.id == hello.id);
                let depth_max = if position.is_stale { u8::MAX } else { position.depth.saturating_sub(1) };
                match depth_max.checked_sub(source.path.depth()).filter(|_| is_fresh && !is_own_child) {
                    Some(hops_max) => hops_max,
                    None => return Placement::Refuse(Refusal::NotBetter),
                }
            }
        };
        if self.children.len() < self.capacity {
            return Placement::Accept;
        }
        // Relays must be near the top. Otherwise leaves would fill the upper slots and the tree would grow deep.
        let is_relay = hello.is_relay && grant.may_relay;
        if is_relay && let Some((connection, _)) = self.leaves().choose(rng) {
            return Placement::Displace(connection);
        }
        let is_usable =
            |child: &Child, address: &Address| child.id != hello.id && !hello.excluded.contains(&address.url);
        match self.nearest_relay(hello.zone.as_deref(), is_relay, is_usable, rng) {
            Some((hops, address)) if hops <= hops_max => Placement::Redirect(address),
            _ if hello.current_position.is_some() => Placement::Refuse(Refusal::NotBetter),
            _ => self
                .leaf_of_greediest_token(grant)
                .map_or(Placement::Refuse(Refusal::Full), Placement::Displace),
        }
    }

    /// Chooses at random among the child relays that are nearest to a slot for the caller, and returns the
    /// number of hops to that slot. Relays in the caller's zone come first, and those in other zones never.
    pub fn nearest_relay(
        &self,
        zone: Option<&str>,
        is_for_relay: bool,
        is_usable: impl Fn(&Child, &Address) -> bool,
        rng: &mut impl Rng,
    ) -> Option<(u8, Address)> {
        let candidates = self.relays_for(zone).filter(|(child, address)| is_usable(child, address));
        let ranked: Vec<_> = candidates
            .filter_map(|(child, address)| {
                let Vacancy { for_leaf, for_relay } = child.heartbeat.vacancy;
                let hops = if is_for_relay { for_relay } else { for_leaf }?.saturating_add(1);
                Some(((child.zone.as_deref() != zone, hops), address))
            })
            .collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min()?;
        let ((_, hops), address) = ranked.into_iter().filter(|(rank, _)| *rank == best).choose(rng)?;
        Some((hops, address.clone()))
    }

    pub fn vacancy(&self) -> Vacancy {
        if self.children.len() < self.capacity {
            return Vacancy { for_leaf: Some(0), for_relay: Some(0) };
        }
        let nearest = |hops_of: fn(Vacancy) -> Option<u8>| {
            let hops = self.relays_for(self.zone).filter_map(|(child, _)| hops_of(child.heartbeat.vacancy));
            hops.min().map(|hops| hops.saturating_add(1))
        };
        Vacancy {
            for_leaf: nearest(|vacancy| vacancy.for_leaf),
            for_relay: if self.leaves().next().is_some() {
                Some(0)
            } else {
                nearest(|vacancy| vacancy.for_relay)
            },
        }
    }

    fn relays_for(&self, zone: Option<&str>) -> impl Iterator<Item = (&Child, &Address)> {
        let in_zone =
            self.children.values().filter(move |child| child.zone.is_none() || child.zone.as_deref() == zone);
        in_zone.filter_map(|child| Some((child, child.relay_address()?)))
    }

    fn leaves(&self) -> impl Iterator<Item = (u64, &Child)> {
        self.children
            .iter()
            .filter(|(_, child)| !child.is_relay)
            .map(|(connection, child)| (*connection, child))
    }

    /// If the caller's token holds no slot, returns a leaf of the token that holds the most. One stolen token
    /// therefore cannot lock all other followers out.
    fn leaf_of_greediest_token(&self, grant: &Grant) -> Option<u64> {
        if self.children.values().any(|child| child.grant.token_name == grant.token_name) {
            return None;
        }
        let mut leaves_by_token: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for (connection, leaf) in self.leaves() {
            leaves_by_token.entry(&leaf.grant.token_name).or_default().push(connection);
        }
        leaves_by_token.into_values().filter(|leaves| leaves.len() > 1).max_by_key(Vec::len)?.pop()
    }
}
