//! Gossips new writes to other members. A *rumor* is a message that carries such writes. A node sends its
//! rumors in *rounds*, and keeps a written key *pending* until it stops spreading that key.
//!
//! The algorithm is rumor mongering in the "feedback, counter" variant (Demers et al., "Epidemic Algorithms
//! for Replicated Database Maintenance", 1987, section 1.4). In addition, each rumor lists the members that
//! have received it so far. These members are *informed*, and no node forwards the rumor to them. If the
//! cluster is no larger than the fanout, each member therefore receives the rumor only once. A rumor does not
//! list a recipient that the sender's [link](crate::links) may fail to reach, so that another member takes over.
//!
//! The recipients are random [neighbours](crate::neighbours), but always include the sender's successor. Random choices alone
//! would miss about 2 % of the members (Voulgaris and van Steen, "Hybrid Dissemination", 2007).
//!
//! With [zones](crate::zones), that algorithm runs within each zone. A rumor reaches another zone through one *gateway*, a
//! neighbour that is chosen for each round, and only if no member of that zone is informed.
//!
//! Losing a rumor is harmless, because anti-entropy also delivers every write. The queues in this module can
//! therefore drop items when they are full.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{Key, NodeId};
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::zones::Zones;

/// The default number of members that receive a rumor in each round.
pub const FANOUT: u8 = 3;
/// The maximum number of keys that a node spreads at a time ("hot" rumors in Demers et al.). Further keys are
/// left to anti-entropy.
pub const PENDING_KEYS_MAX: usize = 65_536;
/// The maximum number of rumors that are waiting for a response.
pub const AWAITED_RESPONSES_MAX: usize = 256;
/// A node stops spreading a key once this many recipients already had its entry. This is the counter k in
/// Demers et al.
pub const DUPLICATES_MAX: u8 = 2;
/// The maximum number of keys in one rumor.
pub const KEYS_PER_RUMOR_MAX: usize = 1_024;
/// The shortest interval between two rounds. Writes within this interval share a rumor.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// The interval between rounds for keys that have not been sent to all members.
pub const RESEND_INTERVAL: Duration = Duration::from_millis(100);
/// Targets are chosen by rejection sampling if `live members > ratio * (informed members + fanout)`. A round
/// in a large cluster then avoids scanning all members.
const REJECTION_SAMPLING_RATIO: usize = 4;

#[derive(Clone, Debug, Default)]
struct PendingKey {
    informed: BTreeSet<NodeId>,
    /// The members of `informed` that this node's frames may not have reached. Its rumors do not list them.
    unreached: Vec<NodeId>,
    /// Members whose zones have every pending change, although those changes took different gateways.
    zone_witnesses: Vec<NodeId>,
    duplicate_count: u8,
    /// The key skips the rounds before this time, because the responses of distant recipients are still on their way.
    held_until: Duration,
}

/// The possible recipients of a round.
#[derive(Clone, Copy)]
pub struct Routes<'a> {
    /// The neighbours that are not in another zone, sorted and free of duplicates.
    pub local: &'a [NodeId],
    /// The member of `local` that receives every rumor for which it is not informed.
    pub successor: Option<NodeId>,
    /// The members of `local` and `gateways` that a frame may not reach.
    pub unreached: &'a [NodeId],
    /// One neighbour of each other zone.
    pub gateways: &'a [NodeId],
    pub zones: &'a Zones,
    pub round_trip: &'a dyn Fn(NodeId) -> Duration,
}

/// A rumor to send to one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RumorPush {
    /// The recipient.
    pub to: NodeId,
    /// The batch number, which the response echoes.
    pub batch: u64,
    /// Whether the recipient should report duplicates.
    pub wants_response: bool,
    /// All recipients of the rumor so far, including those of this round.
    pub informed: Vec<NodeId>,
    /// The keys whose entries to send.
    pub keys: Vec<Key>,
}

/// The rumors a node is spreading.
#[derive(Debug)]
pub struct RumorSpreader {
    local_id: NodeId,
    fanout: usize,
    duplicates_max: u8,
    pending: BTreeMap<Key, PendingKey>,
    awaiting_response: BTreeMap<u64, Vec<Key>>,
    last_batch_number: u64,
    last_round_at: Option<Duration>,
    next_round_at: Option<Duration>,
}

impl RumorSpreader {
    /// Creates a spreader that sends to up to `fanout` members per round. Zero disables rumors.
    pub fn new(local_id: NodeId, fanout: usize) -> Self {
        Self {
            local_id,
            fanout,
            duplicates_max: DUPLICATES_MAX,
            pending: BTreeMap::new(),
            awaiting_response: BTreeMap::new(),
            last_batch_number: 0,
            last_round_at: None,
            next_round_at: None,
        }
    }

    /// Sets how many recipients must report a duplicate before a rumor stops. The number must be at least 1.
    /// The simulator varies it to compare its results with those of Demers et al.
    #[must_use]
    pub fn with_duplicates_max(self, duplicates_max: u8) -> Self {
        Self { duplicates_max, ..self }
    }

    /// Queues a key whose entry has changed. The members in `informed` already have that change.
    pub fn enqueue(&mut self, now: Duration, key: Key, informed: impl IntoIterator<Item = NodeId>) {
        self.enqueue_sent(now, key, informed, &[]);
    }

    /// Like [`Self::enqueue`], for a change that this node has just sent to `informed` in other frames. Those frames may not
    /// reach the members in `unreached`.
    pub fn enqueue_sent(
        &mut self,
        now: Duration,
        key: Key,
        informed: impl IntoIterator<Item = NodeId>,
        unreached: &[NodeId],
    ) {
        if self.fanout == 0 || (self.pending.len() >= PENDING_KEYS_MAX && !self.pending.contains_key(&key)) {
            return;
        }
        let mut informed: BTreeSet<NodeId> = informed.into_iter().collect();
        let mut unreached = unreached.to_vec();
        let mut zone_witnesses = Vec::new();
        // A pending change may be concurrent with this one, so a member is informed only if it has both.
        if !informed.is_empty()
            && let Some(pending) = self.pending.get(&key)
        {
            // A change that has crossed to all zones has more recipients than one that has yet to do so.
            let earlier = Vec::from_iter(pending.informed.iter().chain(&pending.zone_witnesses).copied());
            zone_witnesses = std::cmp::min_by_key(earlier, informed.iter().copied().collect(), Vec::len);
            informed.retain(|member| pending.informed.contains(member));
            unreached.extend(&pending.unreached);
            unreached.sort_unstable();
            unreached.dedup();
        }
        self.pending.insert(key, PendingKey { informed, unreached, zone_witnesses, ..PendingKey::default() });
        let earliest = self.last_round_at.map_or(now, |last| now.max(last + ROUND_INTERVAL_MIN));
        self.next_round_at = Some(self.next_round_at.map_or(earliest, |deadline| deadline.min(earliest)));
    }

    /// Returns the time at which the next round is due.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.next_round_at
    }

    /// Returns the batch number of the last rumor.
    pub fn last_batch_number(&self) -> u64 {
        self.last_batch_number
    }

    /// Returns the number of pending keys.
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Returns the number of awaited responses.
    pub fn awaited_response_count(&self) -> usize {
        self.awaiting_response.len()
    }

    /// Runs a round if one is due, and returns the rumors to send. `live` must be sorted and free of
    /// duplicates.
    pub fn poll_round(&mut self, now: Duration, live: &[NodeId], rng: &mut impl Rng) -> Vec<RumorPush> {
        let routes = Routes {
            local: live,
            successor: None,
            unreached: &[],
            gateways: &[],
            zones: &Zones::default(),
            round_trip: &|_| Duration::ZERO,
        };
        self.poll_routed_round(now, routes, rng)
    }

    /// Like [`Self::poll_round`], for a network with distances and zones.
    pub fn poll_routed_round(
        &mut self,
        now: Duration,
        routes: Routes<'_>,
        rng: &mut impl Rng,
    ) -> Vec<RumorPush> {
        if self.next_round_at.is_none_or(|deadline| deadline > now) {
            return Vec::new();
        }
        self.last_round_at = Some(now);
        self.next_round_at = None;
        // Keys share a rumor if they have the same recipient, the same informed members and the same
        // `wants_response` flag. A response matters only if the key stays pending, which it does while
        // uninformed members remain.
        let mut groups: BTreeMap<(NodeId, Vec<NodeId>, bool), Vec<Key>> = BTreeMap::new();
        let (local_id, fanout) = (self.local_id, self.fanout);
        self.pending.retain(|key, state| {
            if now < state.held_until {
                return true;
            }
            state.informed.insert(local_id);
            let (mut chosen, has_more_uninformed) = choose_targets(routes, &state.informed, fanout, rng);
            if has_more_uninformed {
                let round_trip = chosen.iter().map(|peer| (routes.round_trip)(*peer)).max();
                state.held_until =
                    now + round_trip.filter(|time| *time > RESEND_INTERVAL).unwrap_or_default();
            }
            chosen.extend(routes.gateways.iter().filter(|gateway| {
                state
                    .informed
                    .iter()
                    .chain(&state.zone_witnesses)
                    .all(|member| routes.zones.of(*member) != routes.zones.of(**gateway))
            }));
            state.informed.extend(chosen.iter().copied());
            state.informed.extend(
                state.zone_witnesses.drain(..).filter(|member| routes.zones.of_distant(*member).is_some()),
            );
            state.unreached.extend(chosen.iter().filter(|member| routes.unreached.contains(member)));
            let informed: Vec<NodeId> =
                state.informed.iter().copied().filter(|member| !state.unreached.contains(member)).collect();
            for to in chosen {
                groups.entry((to, informed.clone(), has_more_uninformed)).or_default().push(key.clone());
            }
            has_more_uninformed
        });
        if !self.pending.is_empty() {
            self.next_round_at = Some(now + RESEND_INTERVAL);
        }
        let mut pushes = Vec::new();
        for ((to, informed, wants_response), keys) in groups {
            for keys in keys.chunks(KEYS_PER_RUMOR_MAX) {
                pushes.push(self.build_push(to, informed.clone(), wants_response, keys));
            }
        }
        pushes
    }

    /// Makes the next round due immediately, if one is scheduled.
    pub fn expedite(&mut self, now: Duration) {
        self.next_round_at = self.next_round_at.map(|deadline| deadline.min(now));
    }

    fn build_push(
        &mut self,
        to: NodeId,
        informed: Vec<NodeId>,
        wants_response: bool,
        keys: &[Key],
    ) -> RumorPush {
        self.last_batch_number += 1;
        if wants_response {
            self.awaiting_response.insert(self.last_batch_number, keys.to_vec());
            while self.awaiting_response.len() > AWAITED_RESPONSES_MAX {
                self.awaiting_response.pop_first();
            }
        }
        RumorPush { to, batch: self.last_batch_number, wants_response, informed, keys: keys.to_vec() }
    }

    /// Handles a response. `duplicate_indexes` identifies the keys of the batch that the recipient already
    /// had.
    pub fn handle_response(&mut self, batch: u64, duplicate_indexes: &[u32]) {
        let Some(keys) = self.awaiting_response.remove(&batch) else { return };
        for key in duplicate_indexes.iter().filter_map(|index| keys.get(*index as usize)) {
            if let Some(state) = self.pending.get_mut(key) {
                state.duplicate_count += 1;
                if state.duplicate_count >= self.duplicates_max {
                    self.pending.remove(key);
                }
            }
        }
    }
}

/// Returns up to `fanout` local members that are not informed, and whether more such members remain.
fn choose_targets(
    routes: Routes<'_>,
    informed: &BTreeSet<NodeId>,
    fanout: usize,
    rng: &mut impl Rng,
) -> (Vec<NodeId>, bool) {
    let live = routes.local;
    let mut chosen: Vec<NodeId> = Vec::with_capacity(fanout);
    chosen.extend(routes.successor.filter(|successor| !informed.contains(successor)));
    if live.len() > REJECTION_SAMPLING_RATIO * (informed.len() + fanout) {
        while chosen.len() < fanout {
            let candidate = live.choose(rng).filter(|id| !informed.contains(id) && !chosen.contains(id));
            chosen.extend(candidate);
        }
        return (chosen, true);
    }
    let others: Vec<NodeId> =
        live.iter().copied().filter(|id| !informed.contains(id) && !chosen.contains(id)).collect();
    let missing_count = fanout - chosen.len();
    chosen.extend(others.sample(rng, missing_count));
    (chosen, others.len() > missing_count)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn key(n: u32) -> Key {
        Key::new(format!("k{n}")).unwrap()
    }

    fn members(n: u64) -> Vec<NodeId> {
        (1..=n).map(NodeId).collect()
    }

    #[test]
    fn each_member_of_a_small_cluster_receives_a_rumor_once() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut spreader = RumorSpreader::new(NodeId(1), 4);
        spreader.enqueue(Duration::ZERO, key(1), []);
        spreader.enqueue(Duration::ZERO, key(2), []);
        let pushes = spreader.poll_round(Duration::ZERO, &members(3), &mut rng);
        let summary: Vec<_> =
            pushes.iter().map(|push| (push.to, push.keys.len(), push.wants_response)).collect();
        assert_eq!(summary, [(NodeId(2), 2, false), (NodeId(3), 2, false)]);
        assert_eq!(pushes[0].informed, [NodeId(1), NodeId(2), NodeId(3)]);
        assert_eq!((spreader.pending_count(), spreader.next_deadline()), (0, None));
        // The last recipient has no one to forward the rumor to.
        let mut last_receiver = RumorSpreader::new(NodeId(3), 4);
        last_receiver.enqueue(Duration::ZERO, key(1), pushes[1].informed.clone());
        assert_eq!(last_receiver.poll_round(Duration::ZERO, &members(3), &mut rng), []);
        assert_eq!(last_receiver.pending_count(), 0);
    }

    #[test]
    fn only_the_writer_sends_a_hot_key_to_other_zones() {
        let mut zones = Zones::new(Some("a".into()));
        for (id, zone) in [(2, "a"), (3, "b"), (4, "c"), (5, "c")] {
            let announcement = crate::zones::ZoneAnnouncement { own: Some(zone.into()), others: Vec::new() };
            zones.record(NodeId(id), model::WriterId(1), announcement, &Default::default());
        }
        let routes = Routes {
            local: &[NodeId(2)],
            successor: None,
            unreached: &[],
            gateways: &[NodeId(3), NodeId(4)],
            zones: &zones,
            round_trip: &|_| Duration::ZERO,
        };
        let recipients = |changes: &[&[u64]]| {
            let mut spreader = RumorSpreader::new(NodeId(1), 3);
            changes.iter().for_each(|informed| {
                spreader.enqueue(Duration::ZERO, key(1), informed.iter().copied().map(NodeId))
            });
            let pushes = spreader.poll_routed_round(Duration::ZERO, routes, &mut StdRng::seed_from_u64(1));
            Vec::from_iter(pushes.iter().map(|push| push.to.0))
        };
        assert_eq!(recipients(&[&[1, 3, 4], &[1, 3, 5], &[1, 3, 4]]), [2]);
        assert_eq!(recipients(&[&[], &[1, 3, 5]]), [2, 3, 4]);
    }

    #[test]
    fn batches_writes_into_next_round() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut spreader = RumorSpreader::new(NodeId(1), 4);
        spreader.enqueue(Duration::ZERO, key(0), []);
        assert_eq!(spreader.poll_round(Duration::ZERO, &members(2), &mut rng).len(), 1);
        for n in 1..=5 {
            spreader.enqueue(Duration::from_micros(u64::from(n)), key(n), []);
        }
        assert_eq!(spreader.poll_round(Duration::from_millis(1), &members(2), &mut rng), []);
        let pushes = spreader.poll_round(Duration::from_millis(2), &members(2), &mut rng);
        assert_eq!(pushes.iter().map(|push| push.keys.len()).collect::<Vec<_>>(), [5]);
    }

    #[test]
    fn stops_after_two_duplicate_responses() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut spreader = RumorSpreader::new(NodeId(1), 1);
        spreader.enqueue(Duration::ZERO, key(1), []);
        for n in 0..2 {
            let pushes = spreader.poll_round(RESEND_INTERVAL * n, &members(9), &mut rng);
            assert!(pushes[0].wants_response);
            spreader.handle_response(pushes[0].batch, &[0]);
            // A repeated response does not count again.
            spreader.handle_response(pushes[0].batch, &[0]);
        }
        assert_eq!(spreader.pending_count(), 0);
    }

    #[test]
    fn never_pushes_twice_to_a_member_or_to_self() {
        let mut rng = StdRng::seed_from_u64(5);
        let (live, mut spreader) = (members(100), RumorSpreader::new(NodeId(7), 5));
        spreader.enqueue(Duration::ZERO, key(1), [NodeId(1), NodeId(2)]);
        let mut informed = BTreeSet::from([NodeId(1), NodeId(2), NodeId(7)]);
        for round in 0..20 {
            let pushes = spreader.poll_round(RESEND_INTERVAL * round, &live, &mut rng);
            assert_eq!(
                pushes.len(),
                if informed.len() < 98 { 5 } else { 100 - informed.len() },
                "round {round}"
            );
            assert!(pushes.iter().all(|push| informed.insert(push.to)), "round {round}");
        }
        assert_eq!((informed.len(), spreader.pending_count()), (100, 0));
    }

    /// Without message loss, a rumor reaches at least 47 of 50 members. That matches the prediction of Demers
    /// et al. for k = 2.
    #[test]
    fn reaches_nearly_all_members_of_large_cluster() {
        let live = members(50);
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut nodes: BTreeMap<NodeId, RumorSpreader> =
                live.iter().map(|id| (*id, RumorSpreader::new(*id, 3))).collect();
            let mut reached = BTreeSet::from([NodeId(1)]);
            nodes.get_mut(&NodeId(1)).unwrap().enqueue(Duration::ZERO, key(1), []);
            let mut messages = 0;
            for step in 0..40u32 {
                let mut responses = Vec::new();
                for id in &live {
                    for push in nodes.get_mut(id).unwrap().poll_round(RESEND_INTERVAL * step, &live, &mut rng)
                    {
                        messages += 1;
                        if reached.insert(push.to) {
                            nodes.get_mut(&push.to).unwrap().enqueue(
                                RESEND_INTERVAL * step,
                                key(1),
                                push.informed,
                            );
                        } else {
                            responses.push((*id, push.batch));
                        }
                    }
                }
                for (id, batch) in responses {
                    nodes.get_mut(&id).unwrap().handle_response(batch, &[0]);
                }
            }
            assert!(reached.len() >= 47, "seed {seed}: {} of 50", reached.len());
            assert!(messages <= 500, "seed {seed}: {messages} messages");
            assert!(nodes.values().all(|node| node.pending_count() == 0), "every rumor ends");
        }
    }
}
