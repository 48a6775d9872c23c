//! Chooses the replicas of a request's first attempt, and estimates when they will have responded.

use std::time::Duration;

use model::NodeId;
use rand::seq::SliceRandom;

use super::QuorumContext;
use super::counting::QuorumRequirement;
use crate::core::zones::{is_doubtful, retain_one_per_zone};
use crate::links::LinkState;

/// Round trips are compared in steps of this size, so that peers at about the same distance share the load.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(25);
/// An idle TCP connection sends this much in its first round trip, and twice as much in each further one.
const INITIAL_WINDOW_BYTES: usize = 14_000;
/// Within one zone, the first attempt of a write goes to this many more members than the quorum needs.
const EXTRA_WRITE_REPLICAS: usize = 2;

/// Reduces the candidates to the nearest ones that suffice, and some spare ones if `wants_spares` is set. With several
/// zones, the spare ones are the gateways that a write needs anyway.
pub(super) fn choose_first_targets(
    candidates: &mut Vec<NodeId>,
    requirement: &QuorumRequirement,
    wants_spares: bool,
    cx: &mut QuorumContext<'_>,
) {
    let required = requirement.progress([], cx.node).required;
    candidates.shuffle(&mut cx.node.rng);
    let zones = &cx.node.zones;
    let now = cx.env.now.mono;
    let steps = |peer: NodeId| cx.peers.liveness().round_trip(peer).as_millis() / ROUND_TRIP_STEP.as_millis();
    candidates.sort_by_cached_key(|peer| {
        let is_distant = zones.of_distant(*peer).is_some();
        let link = cx.peers.link_state(*peer, now);
        // One late flush makes a link slow for a while, which must not make a near peer lose to a distant one.
        let is_slow_gateway = is_distant && link == LinkState::Slow;
        (
            is_doubtful(*peer, cx.node, cx.peers, cx.repair, now) || cx.peers.links.is_silent(*peer),
            is_slow_gateway,
            steps(*peer),
            is_distant,
            !link.delivers(),
        )
    });
    if requirement.counts_zones() {
        return retain_one_per_zone(candidates, 0, zones);
    }
    // A spare replica behind a failing link gets the write sooner as a rumor, which can take another way.
    let spares = candidates.split_off(required.min(candidates.len()));
    candidates.extend(spares.into_iter().filter(|peer| !cx.peers.link_state(*peer, now).is_failing()));
    if wants_spares && candidates.iter().any(|peer| zones.of_distant(*peer).is_some()) {
        // Over a short distance, one slow disk would dominate the latency.
        let has_near_spare = candidates.get(required).is_some_and(|peer| steps(*peer) == 0);
        retain_one_per_zone(candidates, required + usize::from(has_near_spare), zones);
    } else {
        candidates.truncate(required + if wants_spares { EXTRA_WRITE_REPLICAS } else { 0 });
    }
}

/// Returns whether a peer can be expected to confirm a write within a short round trip.
pub(super) fn is_near_and_healthy(peer: NodeId, cx: &QuorumContext<'_>) -> bool {
    let now = cx.env.now.mono;
    cx.peers.liveness().round_trip(peer) < ROUND_TRIP_STEP
        && cx.peers.link_state(peer, now).delivers()
        && !is_doubtful(peer, cx.node, cx.peers, cx.repair, now)
}

/// Returns the time that the network needs to send `bytes` to enough of `targets`, and for their responses.
pub(super) fn network_delay(
    targets: &[NodeId],
    bytes: usize,
    requirement: &QuorumRequirement,
    cx: &QuorumContext<'_>,
) -> Duration {
    let mut round_trips: Vec<Duration> =
        targets.iter().map(|peer| cx.peers.liveness().round_trip(*peer)).collect();
    round_trips.sort_unstable();
    round_trips.truncate(requirement.progress([], cx.node).required.max(1));
    let doublings = (bytes / INITIAL_WINDOW_BYTES + 1).ilog2();
    round_trips.pop().unwrap_or_default() * (1 + doublings) * 5 / 4
}
