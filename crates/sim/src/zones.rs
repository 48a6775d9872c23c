//! Places the hosts in zones, and adds the faults and requests that involve whole zones to a plan.

use std::time::Duration;

use model::HowMany;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::client::{OpKind, RequestOptions};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::HostId;
use crate::plan::{Plan, random_duration};
use crate::world::World;

/// The hosts take turns at `count` zones, so five hosts in three zones are placed 2+2+1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZoneLayout {
    /// The number of zones.
    pub count: u16,
    /// The round trip between any two zones.
    pub round_trip: Duration,
    /// A host that gets another name of a zone, or none, each time that it starts.
    pub mislabelled: Option<HostId>,
}

impl ZoneLayout {
    /// Three regions that are far apart.
    pub const THREE_REGIONS: Self =
        Self { count: 3, round_trip: Duration::from_millis(200), mislabelled: None };

    /// Returns the zone in which the host really is.
    pub(crate) fn of(self, host: HostId) -> u16 {
        host.0 % self.count.max(1)
    }

    pub(crate) fn delay(self, from: HostId, to: HostId) -> Duration {
        if self.of(from) == self.of(to) { Duration::ZERO } else { self.round_trip / 2 }
    }

    /// Returns the setting with which the host starts.
    pub(crate) fn label(self, host: HostId, rng: &mut StdRng) -> Option<String> {
        let zone =
            if self.mislabelled == Some(host) { rng.random_range(0..self.count + 2) } else { self.of(host) };
        (zone <= self.count).then(|| format!("z{zone}"))
    }
}

impl World {
    pub(crate) fn count_bytes_between_zones(&mut self, from: HostId, to: HostId, bytes: usize) {
        if self.net.config.zones.is_some_and(|zones| zones.of(from) != zones.of(to)) {
            self.stats.bytes_between_zones += bytes as u64;
        }
    }
}

pub(crate) fn add_zones(plan: &mut Plan, rng: &mut StdRng) {
    let hosts: Vec<HostId> = plan.hosts.iter().map(|(host, ..)| *host).collect();
    let layout = ZoneLayout {
        count: rng.random_range(2..=3),
        round_trip: Duration::from_millis(*[2, 80, 200, 200, 600].choose(rng).unwrap_or(&200)),
        mislabelled: hosts.choose(rng).copied().filter(|_| rng.random_ratio(1, 4)),
    };
    plan.config.network.zones = Some(layout);
    for ((_, op), unique_value) in plan.ops.iter_mut().zip(1 << 40..) {
        if !matches!(op.kind, OpKind::Get | OpKind::GetAll) && op.options.is_none() && rng.random_ratio(1, 3)
        {
            op.options = Some(RequestOptions::new(HowMany::TwoZones));
            // The checks recognize a refused write by its value, which floods of requests repeat.
            if let OpKind::Put(value) = &mut op.kind {
                *value = unique_value;
            }
        }
    }
    let (zone, at) = (rng.random_range(0..layout.count), plan.end.mul_f64(rng.random_range(0.5..0.9)));
    let group: Vec<HostId> = hosts.into_iter().filter(|host| layout.of(*host) == zone).collect();
    let (downtime, loses_data) = (random_duration(rng, 1_000, 20_000), rng.random());
    let lose = |host: &HostId| match loses_data {
        true => Fault::LoseEngine { host: *host, downtime },
        false => Fault::Crash {
            host: *host,
            surviving: SurvivingWrites::Nothing,
            power_loss: true,
            downtime,
            new_address: false,
        },
    };
    // The zone is cut off first, so that it has writes of its own when it is lost.
    if rng.random_ratio(2, 3) {
        plan.faults.extend(group.iter().map(|host| (at + Duration::from_secs(1), lose(host))));
    }
    plan.faults.push((at, Fault::Partition { group, one_way: false, duration: downtime }));
    plan.faults.sort_by_key(|(at, _)| *at);
}
