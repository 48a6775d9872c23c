//! Plans with broken, one-way and slow links, and the checks of what gossip promises despite them.
//!
//! Half of the runs add such faults to an ordinary plan, whose members have few neighbours. The other half *measure*: their
//! only faults affect a few links or one member, and all other members are *healthy*. Rumors must then carry nearly all
//! writes between the healthy members, none of which may be declared down.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::core::{CoreConfig, Status};
use gossip::liveness::LivenessState;
use model::{Entry, HowMany, Key};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::client::{Op, OpKind, RequestOptions};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::network::NetworkConfig;
use crate::plan::{Plan, random_duration};
use crate::throttle::ThrottledLink;
use crate::world::{SimConfig, World, seed_name};
use crate::zones::ZoneLayout;

/// The share of the writes that must reach the healthy members without a repair.
const RUMOR_PERCENT_MIN: u64 = 95;
/// A measuring run forms its cluster until `WRITES_START`, and then has faults until `MEASURED_END`.
const WRITES_START: Duration = Duration::from_secs(25);
const MEASURED_END: Duration = Duration::from_secs(115);
const WRITE_INTERVAL: Duration = Duration::from_millis(300);
/// These values are several times too large for `THIN_LINK`.
const LARGE_VALUE_BYTES: u32 = 12_000;
const THIN_LINK: ThrottledLink =
    ThrottledLink { bytes_per_second: 8_000, round_trip: Duration::from_millis(20), loss_permille: 0 };

/// How a link fails in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OneWayBreak {
    /// All packets are dropped, which stops the connections of both directions.
    Packets,
    /// A firewall drops the connections that the sender opens, and nothing else.
    Connections,
}

/// The state of the checks of a measuring run.
#[derive(Clone, Debug, Default)]
pub struct LinkChecks {
    healthy: BTreeSet<HostId>,
    /// The writes that have arrived at healthy members in rumors or quorum requests.
    pushed_count: u64,
    repaired_count: u64,
}

impl LinkChecks {
    pub fn new(healthy: impl IntoIterator<Item = HostId>) -> Self {
        Self { healthy: healthy.into_iter().collect(), ..Self::default() }
    }
}

impl World {
    /// Counts the entries that are new to a host. Each key of a measuring run is written once, at a healthy member.
    pub(crate) fn count_arrivals(&mut self, host: HostId, entries: &[(Key, Entry)], is_repair: bool) {
        let Some(checks) = self.link_checks.as_mut().filter(|checks| checks.healthy.contains(&host)) else {
            return;
        };
        let Some(member) = self.hosts.get(&host).and_then(|host| host.member()) else { return };
        let new_count = entries.iter().filter(|(key, _)| matches!(member.store.get(key), Ok(None))).count();
        *(if is_repair { &mut checks.repaired_count } else { &mut checks.pushed_count }) += new_count as u64;
    }

    pub(crate) fn check_delivery_by_rumor(&mut self) {
        let Some(LinkChecks { pushed_count, repaired_count, .. }) = self.link_checks else { return };
        let total = pushed_count + repaired_count;
        let result = match pushed_count * 100 >= total * RUMOR_PERCENT_MIN {
            true => Ok(()),
            false => Err(format!("{repaired_count} of {total} arrivals at healthy members needed a repair")),
        };
        self.record_check("rumors", result);
    }

    /// Checks that the new status of a healthy host declares no healthy member down.
    pub(crate) fn check_no_false_down(&mut self, host: HostId, status: &Status) {
        let Some(checks) = self.link_checks.as_ref().filter(|checks| checks.healthy.contains(&host)) else {
            return;
        };
        if self.now < WRITES_START {
            return;
        }
        let is_down = |id: &&HostId| {
            let node = self.hosts.get(id).and_then(|host| host.member()).map(|member| member.node);
            status.members.iter().any(|member| Some(member.id) == node && member.state == LivenessState::Down)
        };
        let result = checks
            .healthy
            .iter()
            .find(is_down)
            .map_or(Ok(()), |id| Err(format!("{host} regards {id} as down")));
        self.record_check("false down", result);
    }
}

pub(crate) fn add_link_faults(plan: &mut Plan, rng: &mut StdRng) {
    if rng.random() {
        *plan = measuring_plan(&plan.config, rng);
        return;
    }
    plan.config.core.neighbours_max = *[2, 2, 16].choose(rng).unwrap_or(&2);
    // The lower rate makes a cluster of this size withhold most of its vectors.
    plan.config.core.gc_bytes_per_second = *[60, 2_500].choose(rng).unwrap_or(&2_500);
    let mut hosts: Vec<HostId> = plan.hosts.iter().map(|(host, ..)| *host).collect();
    for _ in 0..rng.random_range(1..=4) {
        hosts.shuffle(rng);
        if let [from, to, ..] = hosts[..] {
            let at = plan.end.mul_f64(rng.random_range(0.1..0.9));
            plan.faults.push((at, broken_link(from, to, random_duration(rng, 1_000, 60_000), rng)));
        }
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}

fn broken_link(from: HostId, to: HostId, duration: Duration, rng: &mut StdRng) -> Fault {
    match rng.random_range(0..3) {
        0 => Fault::PartitionPair { a: from, b: to, duration },
        1 => Fault::BreakOneWay { from, to, kind: OneWayBreak::Packets, duration },
        _ => Fault::BreakOneWay { from, to, kind: OneWayBreak::Connections, duration },
    }
}

/// Returns a plan with the default settings, and with the seed and the rules of `base`.
fn measuring_plan(base: &SimConfig, rng: &mut StdRng) -> Plan {
    let host_count = *[3, 3, 3, 4, 4, 5, 5, 5, 6, 6, 9, 9, 20].choose(rng).unwrap_or(&3);
    let hosts: Vec<HostId> = (1..=host_count).map(HostId).collect();
    let mut healthy = hosts.clone();
    healthy.shuffle(rng);
    let at = WRITES_START + random_duration(rng, 0, 10_000);
    let duration = MEASURED_END - at;
    let mut faults = Vec::new();
    let mut has_large_values = false;
    match (rng.random_range(0..3), healthy.as_slice()) {
        (0, &[from, to, ..]) => faults.push((at, broken_link(from, to, duration, rng))),
        (1, _) => {
            let a = healthy.remove(0);
            faults.extend(
                healthy.iter().map(|b| (at, Fault::Throttle { a, b: *b, link: THIN_LINK, duration })),
            );
            has_large_values = true;
        }
        _ => faults = outages(healthy.remove(0), at, rng),
    }
    let zones = rng.random::<bool>().then(|| ZoneLayout {
        count: rng.random_range(2..=3),
        round_trip: Duration::from_millis(*[2, 80].choose(rng).unwrap_or(&80)),
        mislabelled: None,
    });
    let config = SimConfig {
        seed: base.seed,
        rules: base.rules,
        network: NetworkConfig { zones, ..NetworkConfig::default() },
        core: CoreConfig {
            fanout: gossip::rumor::FANOUT.into(),
            purge_grace: Duration::from_secs(2),
            ..CoreConfig::default()
        },
        link_checks: Some(LinkChecks::new(healthy.iter().copied())),
        ..SimConfig::default()
    };
    let ops = steady_writes(&healthy, has_large_values, rng);
    Plan { config, hosts: hosts.into_iter().map(founder_or_joiner).collect(), ops, faults, end: MEASURED_END }
}

/// Returns faults that take `host` away again and again, for long enough that it declares its peers down.
fn outages(host: HostId, mut at: Duration, rng: &mut StdRng) -> Vec<(Duration, Fault)> {
    let mut faults = Vec::new();
    while at < MEASURED_END {
        let duration = random_duration(rng, 2_000, 12_000);
        let fault = match rng.random_range(0..6) {
            0 => Fault::Pause { host, duration },
            1 => Fault::Crash {
                host,
                surviving: SurvivingWrites::Nothing,
                power_loss: false,
                downtime: duration,
                new_address: false,
            },
            kind => Fault::Partition { group: vec![host], one_way: kind == 2, duration },
        };
        faults.push((at, fault));
        at += duration + random_duration(rng, 10_000, 20_000);
    }
    faults
}

fn steady_writes(writers: &[HostId], has_large_values: bool, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let uses_quorums = rng.random_ratio(1, 4);
    let times = std::iter::successors(Some(WRITES_START), |at| Some(*at + WRITE_INTERVAL));
    let mut ops = Vec::new();
    for (key_number, at) in (0_u16..).zip(times.take_while(|at| *at < MEASURED_END)) {
        let kind = match has_large_values {
            true => OpKind::PutLarge(key_number.into(), LARGE_VALUE_BYTES),
            false => OpKind::Put(key_number.into()),
        };
        let host = *writers.choose(rng).unwrap_or(&HostId(1));
        let options = uses_quorums.then(|| RequestOptions::new(HowMany::Quorum));
        ops.push((at, Op { host, key_number, kind, context_token_index: None, options }));
    }
    ops
}

fn founder_or_joiner(host: HostId) -> (HostId, HostSettings, Duration) {
    let seeds = if host == HostId(1) { Vec::new() } else { vec![seed_name(HostId(1))] };
    (
        host,
        HostSettings { name: format!("n{}", host.0), seeds, can_create_cluster_despite_seeds: false },
        Duration::ZERO,
    )
}
