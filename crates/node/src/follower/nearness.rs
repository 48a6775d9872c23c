//! Finds the near seeds, which a follower prefers for its feed and for its writes.
//!
//! A seed is *near* if it is in the follower's zone. If no seed is, the near ones are those with about the shortest round
//! trip. Only seeds that reach a majority of the members count.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rand::seq::IndexedRandom;
use service::{HOPS_HEADER, ZONE_HEADER};
use tokio::time::{Instant, sleep, timeout};

use super::seeds::Seeds;
use super::state::FollowerState;
use crate::host::clock::time_since_boot;

const CONCURRENT_PROBES_MAX: usize = 32;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The mean times after which a seed is measured again, if it was unusable and if it was usable.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
const REFRESH_INTERVAL: Duration = Duration::from_secs(900);
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest of this many samples counts.
const SAMPLE_COUNT: usize = 3;
/// A seed is near up to 1.5 times the shortest round trip, plus this margin for busy machines.
const MARGIN: Duration = Duration::from_millis(25);

#[derive(Clone, Copy)]
struct Distance {
    is_in_zone: bool,
    round_trip: Duration,
}

/// Keeps `state.near_seeds` current, and moves the follower's writes to one of them.
pub(super) async fn run(seeds: Arc<Seeds>, state: Arc<FollowerState>, zone: Option<String>, is_relay: bool) {
    if seeds.urls.count() < 2 {
        return;
    }
    let (seeds, zone) = (&*seeds, zone.as_deref());
    let mut measurements = vec![(None, Instant::now()); seeds.urls.count()];
    let (mut next_move_at, mut move_pause) = (Instant::now(), RETRY_INTERVAL);
    loop {
        let refresh = |(index, (distance, due_at))| async move {
            if Instant::now() < due_at {
                return (distance, due_at);
            }
            let distance =
                timeout(MEASUREMENT_TIMEOUT, measure(seeds, index, zone, is_relay)).await.ok().flatten();
            (
                distance,
                Instant::now()
                    + with_jitter(if distance.is_some() { REFRESH_INTERVAL } else { RETRY_INTERVAL }),
            )
        };
        measurements = stream::iter(measurements)
            .enumerate()
            .map(refresh)
            .buffered(CONCURRENT_PROBES_MAX)
            .collect()
            .await;
        let near = find_near(&Vec::from_iter(measurements.iter().map(|(distance, _)| *distance)));
        let link = state.published.borrow().status.as_ref().and_then(|status| status.link.clone());
        let feeding = link.as_ref().and_then(|link| link.entry_seed);
        let target =
            feeding.filter(|index| near.contains(index)).or_else(|| near.choose(&mut rand::rng()).copied());
        // A seed without a measurement may be just as near, so the follower stays with it while it works.
        let is_far =
            |index: usize| !near.contains(&index) && matches!(measurements.get(index), Some((Some(_), _)));
        *state.near_seeds.lock() =
            near.iter().copied().chain(feeding.filter(|index| !is_far(*index))).collect();
        if let Some(target) =
            target.filter(|_| is_far(seeds.chooser.current()) && Instant::now() >= next_move_at)
        {
            if seeds.is_usable(target).await {
                // A new upstream may lack writes that have arrived through the previous one.
                let link_age = link
                    .filter(|_| feeding == Some(target))
                    .map(|link| time_since_boot().saturating_sub(link.opened_at));
                if seeds.try_move(target, state.staleness().filter(|staleness| Some(*staleness) < link_age)) {
                    // Each return to a seed that answers probes, but fails writes, costs a client's request.
                    let has_lasted = next_move_at.elapsed() >= REFRESH_INTERVAL;
                    move_pause =
                        if has_lasted { RETRY_INTERVAL } else { (move_pause * 2).min(REFRESH_INTERVAL) };
                    next_move_at = Instant::now() + move_pause;
                }
            } else if let Some(measurement) = measurements.get_mut(target) {
                *measurement = (None, Instant::now() + with_jitter(RETRY_INTERVAL));
            }
        }
        sleep(with_jitter(CHECK_INTERVAL)).await;
    }
}

fn with_jitter(interval: Duration) -> Duration {
    interval.mul_f64(rand::random_range(0.5..1.5))
}

async fn measure(seeds: &Seeds, index: usize, zone: Option<&str>, is_relay: bool) -> Option<Distance> {
    // This request also opens the connection, which the samples then reuse.
    seeds.is_usable(index).await.then_some(())?;
    let mut distance = Distance { is_in_zone: false, round_trip: Duration::MAX };
    for _ in 0..SAMPLE_COUNT {
        let sent_at = Instant::now();
        let response = seeds.get(index, "/v1/follow").await.ok()?;
        // Relays that prefer each other would forward writes in a loop.
        if is_relay && response.headers.iter().any(|(name, _)| name == HOPS_HEADER) {
            return None;
        }
        distance.round_trip = distance.round_trip.min(sent_at.elapsed());
        distance.is_in_zone = zone.is_some_and(|zone| {
            response.headers.iter().any(|(name, value)| name == ZONE_HEADER && value == zone)
        });
        if distance.round_trip <= MARGIN {
            break;
        }
    }
    Some(distance)
}

fn find_near(distances: &[Option<Distance>]) -> Vec<usize> {
    let has_seed_in_zone = distances.iter().flatten().any(|distance| distance.is_in_zone);
    let shortest = distances.iter().flatten().map(|distance| distance.round_trip).min().unwrap_or_default();
    let is_near = |distance: Distance| match has_seed_in_zone {
        true => distance.is_in_zone,
        false => distance.round_trip <= shortest * 3 / 2 + MARGIN,
    };
    distances
        .iter()
        .enumerate()
        .filter_map(|(index, distance)| is_near((*distance)?).then_some(index))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_decides_before_the_round_trip() {
        let seed = |is_in_zone, ms| Some(Distance { is_in_zone, round_trip: Duration::from_millis(ms) });
        assert_eq!(find_near(&[seed(false, 1), seed(true, 2), None]), [1]);
        assert_eq!(find_near(&[seed(false, 200), None, seed(false, 80), seed(false, 100)]), [2, 3]);
        assert!(find_near(&[None, None]).is_empty());
    }
}
