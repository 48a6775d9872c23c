//! Generates the plan of a random run from a numeric seed: its hosts, requests and faults, each with a time.
//!
//! The whole plan is fixed before the run starts. When a failing run is shrunk to a minimal case, one fault
//! can therefore be removed without changing anything else.
//!
//! A *context token* records which writes to a key a client has seen. A write that carries the token replaces
//! those writes.

mod conditions;
mod options;
mod types;

use std::time::Duration;

use gossip::core::CoreConfig;
use gossip::rules::Rules;
use gossip::wire::WIRE_VERSION;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, RngExt};
use requests::coordinator::{VALUE_BYTES_HARD_MAX, WriteLimits};

use crate::client::{Op, OpKind};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::fleet::{self, FleetConfig};
use crate::host::{HostId, HostSettings};
use crate::network::NetworkConfig;
use crate::throttle::ThrottledLink;
use crate::world::{RngSource, SimConfig};

/// The first key number for bulk writes. Lower numbers are the few hot keys that most requests use.
const BULK_KEYS_START: u16 = 100;

/// The options for generating a random plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanOptions {
    /// The protocol's safety rules that are enabled. A test can disable one to show that it is needed.
    pub rules: Rules,
    /// Whether tombstones are garbage-collected, as they are by default. The plan restores disks from backups
    /// only if this is set. Without garbage collection, a node cannot detect that its backup is old.
    pub gc_enabled: bool,
    /// Whether requests use quorums, preconditions, or reads with context tokens. Otherwise all are local. This flag does not
    /// change the hosts, the faults or the base workload that a seed generates.
    pub use_request_options: bool,
    /// Whether most requests use counters, hashes, sets and TTL updates.
    pub use_types: bool,
    /// Whether the members are in zones, of which one fails.
    pub use_zones: bool,
    /// Whether members send even a single hint, and have more outages, in which their hints are damaged and replayed.
    pub use_hints: bool,
    /// Whether links break and are slow. See [`crate::links`].
    pub use_links: bool,
    /// Whether several clients send quorum writes at once.
    pub use_bursts: bool,
    /// Whether further writes to a key closely follow those with the default level.
    pub use_majorities: bool,
    /// Whether a majority decides some requests, which race while faults hit their rounds.
    pub use_conditions: bool,
    /// Whether admins set and remove quotas that the workload reaches.
    pub use_quotas: bool,
    /// The number of followers.
    pub followers: u16,
    /// Whether most followers have a scope.
    pub use_scopes: bool,
    /// The safety rules of followers that are enabled.
    pub follower_rules: fleet::Rules,
}

impl Default for PlanOptions {
    fn default() -> Self {
        Self {
            rules: Rules::default(),
            gc_enabled: true,
            use_request_options: true,
            use_types: false,
            use_zones: false,
            use_hints: false,
            use_links: false,
            use_bursts: false,
            use_majorities: false,
            use_conditions: false,
            use_quotas: false,
            followers: 0,
            use_scopes: false,
            follower_rules: fleet::Rules::default(),
        }
    }
}

/// The complete description of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The settings that stay fixed for the whole run.
    pub config: SimConfig,
    /// The hosts, each with the time at which it first starts.
    pub hosts: Vec<(HostId, HostSettings, Duration)>,
    /// The client requests, each with its time.
    pub ops: Vec<(Duration, Op)>,
    /// The faults, each with its time.
    pub faults: Vec<(Duration, Fault)>,
    /// The time at which all faults end and the cluster must start to converge.
    pub end: Duration,
}

impl Plan {
    /// Generates the plan for a seed.
    pub fn random(seed: u64, options: PlanOptions) -> Self {
        let rng_source = RngSource::new(seed);
        let mut rng = rng_source.derive("plan", [0, 0]);
        // The members cause most of the cost of a run, so runs with followers have fewer of them.
        let host_counts: &[u16] = if options.use_zones {
            &[3, 3, 4, 5, 5, 6]
        } else if options.followers > 0 {
            &[1, 1, 2, 2, 2, 3, 3, 3, 3, 4]
        } else {
            &[2, 3, 3, 3, 3, 4, 5]
        };
        let host_count = *host_counts.choose(&mut rng).unwrap_or(&3);
        // The garbage collector advances in steps of ten seconds, so only long runs exercise it.
        let is_long_run = options.gc_enabled && rng.random_ratio(1, 2);
        let end = Duration::from_secs(if is_long_run {
            rng.random_range(60..150)
        } else {
            rng.random_range(15..50)
        });
        let network = random_network(&mut rng);
        let core = random_core_config(options, &mut rng);
        // Whether clients keep the context tokens from write responses, in addition to those from reads.
        let retain_context_tokens_from_writes = rng_source.derive("tokens", [0, 0]).random_ratio(1, 4);
        let limits = WriteLimits { value_bytes_max: VALUE_BYTES_HARD_MAX, ..WriteLimits::default() };
        let config = SimConfig {
            seed,
            rules: options.rules,
            network,
            core,
            limits,
            retain_context_tokens_from_writes,
            disable_digest_reads: false,
            pads_values: false,
            link_checks: None,
            fleet: FleetConfig::default(),
        };
        let hosts = random_hosts(host_count, &mut rng);
        let mut ops = random_workload(host_count, end, &mut rng_source.derive("clients", [0, 0]));
        if options.use_request_options {
            // "terms" names the random stream for request options. Like the other labels passed to `derive`,
            // it is a hash input, so renaming it would change the plan of every seed.
            options::add_request_options(host_count, end, &mut ops, &mut rng_source.derive("terms", [0, 0]));
        }
        let mut bulk_rng = rng_source.derive("bulk", [0, 0]);
        if bulk_rng.random_ratio(1, 16) {
            ops.extend(bulk_key_writes(host_count, end, &mut bulk_rng));
            ops.extend(large_value_writes(host_count, end, network.bytes_per_ms, &mut bulk_rng));
        }
        let mut rng = rng_source.derive("faults", [0, 0]);
        let mut faults = random_faults(hosts.len() as u16, end, options, &mut rng);
        if host_count > 2 && rng.random_ratio(1, 6) {
            faults.extend(correlated_corruption(host_count, end, &mut rng));
            faults.sort_by_key(|(at, _)| *at);
        }
        let mut backup_rng = rng_source.derive("backups", [0, 0]);
        if options.gc_enabled && backup_rng.random_ratio(1, 8) {
            faults.extend(site_wide_restore(hosts.len() as u16, end, &mut backup_rng));
            faults.sort_by_key(|(at, _)| *at);
        }
        faults.extend(operator_actions(
            hosts.len() as u16,
            end,
            &faults,
            &mut rng_source.derive("acts", [0, 0]),
        ));
        faults.extend(initial_clock_skews(hosts.len() as u16, &mut rng_source.derive("clocks", [0, 0])));
        faults.extend(random_datagram_filter(
            hosts.len() as u16,
            end,
            &mut rng_source.derive("datagrams", [0, 0]),
        ));
        faults.extend(random_degradations(hosts.len() as u16, end, &mut rng_source.derive("stalls", [0, 0])));
        faults.sort_by_key(|(at, _)| *at);
        // For half of the corrupted records, flood the node with requests just as it detects the corruption.
        for (at, fault) in &faults {
            if let Fault::BitRot { host, detected_after, .. } = fault
                && rng.random_ratio(1, 2)
            {
                ops.extend(request_flood(*host, *at + *detected_after, end, &mut rng));
            }
        }
        ops.sort_by_key(|(at, _)| *at);
        Self { config, hosts, ops, faults, end }.with_modes(options, &rng_source)
    }

    /// Adds the requests and faults of the modes that `options` selects.
    fn with_modes(self, options: PlanOptions, rng_source: &RngSource) -> Self {
        let mut plan = self;
        if options.use_types {
            types::use_typed_workload(&mut plan, &mut rng_source.derive("types", [0, 0]));
        }
        if options.use_zones {
            crate::zones::add_zones(&mut plan, &mut rng_source.derive("zones", [0, 0]));
        }
        if options.use_hints {
            crate::hints::add_hint_faults(&mut plan, &mut rng_source.derive("hints", [0, 0]));
        }
        if options.use_links {
            crate::links::add_link_faults(&mut plan, &mut rng_source.derive("links", [0, 0]));
        }
        if options.use_bursts {
            options::add_write_bursts(plan.end, &mut plan.ops, &mut rng_source.derive("bursts", [0, 0]));
        }
        if options.use_majorities {
            options::use_majorities(&mut plan, &mut rng_source.derive("majorities", [0, 0]));
        }
        if options.use_conditions {
            conditions::add_conditions(&mut plan, &mut rng_source.derive("conditions", [0, 0]));
        }
        if options.use_quotas {
            crate::quotas::add_quotas(&mut plan, &mut rng_source.derive("quotas", [0, 0]));
        }
        if options.use_request_options {
            options::use_default_levels(&mut plan, &mut rng_source.derive("levels", [0, 0]));
        }
        if options.followers > 0 {
            fleet::plan::add_fleet(&mut plan, options);
        }
        plan
    }
}

fn random_core_config(options: PlanOptions, rng: &mut StdRng) -> CoreConfig {
    let fanout = *[0, 1, 4, 4, 4].choose(rng).unwrap_or(&4);
    // A garbage-collected tombstone stays on disk for a grace period. Keep that period short, because the
    // convergence check waits for it to elapse.
    let purge_grace = Duration::from_secs(*[1, 2, 4, 15].choose(rng).unwrap_or(&4));
    CoreConfig { fanout, purge_grace, gc_enabled: options.gc_enabled, ..CoreConfig::default() }
}

fn random_network(rng: &mut StdRng) -> NetworkConfig {
    let normal_delay_max_micros = *[500, 900, 5_000, 30_000].choose(rng).unwrap_or(&900);
    NetworkConfig {
        normal_delay_max: Duration::from_micros(normal_delay_max_micros),
        tail_delay_max: Duration::from_millis(rng.random_range(5..150)),
        tail_permille: rng.random_range(0..60),
        loss_permille: *[0, 0, 10, 50].choose(rng).unwrap_or(&0),
        duplicate_permille: *[0, 0, 20].choose(rng).unwrap_or(&0),
        bytes_per_ms: *[100_000, 1_000, 50].choose(rng).unwrap_or(&100_000),
        ..NetworkConfig::default()
    }
}

/// Generates the hosts. They start within a few seconds of each other, and use each other as seed nodes. Some
/// runs add a host that starts later, and that host sometimes reuses another node's name.
fn random_hosts(host_count: u16, rng: &mut StdRng) -> Vec<(HostId, HostSettings, Duration)> {
    let seeds = |own_id: u16| {
        (1..=host_count).filter(move |id| *id != own_id).map(|id| crate::world::seed_name(HostId(id)))
    };
    let can_second_host_create_cluster = rng.random_ratio(1, 8);
    let mut hosts: Vec<_> = (1..=host_count)
        .map(|id| {
            let can_create_cluster = id == 1 || (id == 2 && can_second_host_create_cluster);
            let settings = HostSettings {
                name: format!("n{id}"),
                seeds: seeds(id).collect(),
                can_create_cluster_despite_seeds: can_create_cluster,
            };
            let at = Duration::from_millis(if id == 1 { 0 } else { rng.random_range(0..6_000) });
            (HostId(id), settings, at)
        })
        .collect();
    if rng.random_ratio(1, 5) {
        let id = host_count + 1;
        let reuses_name = rng.random_ratio(1, 3);
        let name =
            if reuses_name { format!("n{}", rng.random_range(1..=host_count)) } else { format!("n{id}") };
        let settings =
            HostSettings { name, seeds: seeds(id).collect(), can_create_cluster_despite_seeds: false };
        hosts.push((HostId(id), settings, Duration::from_millis(rng.random_range(5_000..25_000))));
    }
    hosts
}

/// Generates the base workload: reads, writes and deletes of a few hot keys.
fn random_workload(host_count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let key_count = rng.random_range(1..8);
    let request_count = rng.random_range(30..300_u64);
    // The share of values that have a time to live, in tenths.
    let ttl_tenths = *[0, 0, 2, 5, 10].choose(rng).unwrap_or(&0);
    let mut ops = Vec::new();
    for value in 0..request_count {
        let at = Duration::from_micros(rng.random_range(500_000..end.as_micros() as u64));
        let kind = match rng.random_range(0..10) {
            0..4 if rng.random_range(0..10) < ttl_tenths => {
                OpKind::PutWithTtl(value, random_duration(rng, 100, 40_000))
            }
            0..4 => OpKind::Put(value),
            4..6 => OpKind::Delete,
            6..8 => OpKind::Get,
            _ => OpKind::GetAll,
        };
        // Some requests use one of the client's recent context tokens. Index 0 is the most recent one.
        let context_token_index = rng.random_ratio(2, 5).then(|| rng.random_range(0..12));
        let op = Op {
            host: HostId(rng.random_range(1..=host_count)),
            key_number: rng.random_range(0..key_count),
            kind,
            context_token_index,
            options: None,
        };
        ops.push((at, op));
    }
    if rng.random_ratio(1, 8) {
        ops.extend(sibling_burst(host_count, end, rng));
    }
    ops.sort_by_key(|(at, _)| *at);
    ops
}

/// Generates 80 concurrent writes that all use the same context token (the result of one read). The writes
/// are split between two nodes. Together they create more siblings than a single coordinator accepts.
fn sibling_burst(host_count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let start = Duration::from_micros(rng.random_range(2_000_000..end.as_micros() as u64));
    let mut hosts: Vec<HostId> = (1..=host_count).map(HostId).collect();
    hosts.shuffle(rng);
    let read = Op {
        host: *hosts.first().unwrap_or(&HostId(1)),
        key_number: 0,
        kind: OpKind::GetAll,
        context_token_index: None,
        options: None,
    };
    let write = |(value, host): (u64, &HostId)| {
        let op = Op {
            host: *host,
            key_number: 0,
            kind: OpKind::Put(value),
            context_token_index: Some(0),
            options: None,
        };
        (start + Duration::from_micros(1 + value), op)
    };
    // The values start at 1,000 so that they differ from those of the base workload.
    let writes = (1_000..1_080).zip(hosts.iter().take(2).cycle()).map(write);
    std::iter::once((start, read)).chain(writes).collect()
}

/// Generates writes to hundreds of keys within seconds, so that the Merkle trees grow and comparing them
/// takes several round trips.
fn bulk_key_writes(host_count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let key_count = rng.random_range(200..1_000_u16);
    let start = rng.random_range(500_000..end.as_micros() as u64);
    let window_micros = *[50_000, 1_000_000, 20_000_000].choose(rng).unwrap_or(&1_000_000);
    // The writes go either to one fixed node or to random nodes.
    let fixed_host = rng.random::<bool>().then(|| rng.random_range(1..=host_count));
    let mut build_op = |write_number: u16| {
        let at = Duration::from_micros(start + rng.random_range(0..window_micros)).min(end);
        let (kind, key_offset) = match rng.random_range(0..10) {
            0 => (OpKind::Delete, rng.random_range(0..key_count)),
            1 => (
                OpKind::PutWithTtl(10_000 + u64::from(write_number), random_duration(rng, 100, 40_000)),
                write_number,
            ),
            _ => (OpKind::Put(10_000 + u64::from(write_number)), write_number),
        };
        let host = HostId(fixed_host.unwrap_or_else(|| rng.random_range(1..=host_count)));
        (
            at,
            Op {
                host,
                key_number: BULK_KEYS_START + key_offset,
                kind,
                context_token_index: None,
                options: None,
            },
        )
    };
    (0..key_count).map(&mut build_op).collect()
}

/// Generates a few values of 100 KiB to 9 MiB, which are replicated in chunks. Their total size is limited to
/// what a link can transfer in 20 seconds.
fn large_value_writes(
    host_count: u16,
    end: Duration,
    bytes_per_ms: u32,
    rng: &mut StdRng,
) -> Vec<(Duration, Op)> {
    let mut remaining_bytes = bytes_per_ms.saturating_mul(20_000).min(24 << 20);
    let mut ops = Vec::new();
    for index in 0..rng.random_range(0..8) {
        let value_bytes_max = *[300 << 10, 3 << 20, 9 << 20].choose(rng).unwrap_or(&(300 << 10));
        let bytes = rng.random_range(100 << 10..=value_bytes_max);
        let at = Duration::from_micros(rng.random_range(500_000..end.as_micros() as u64));
        let context_token_index = rng.random::<bool>().then(|| rng.random_range(0..12));
        let (host, key_number) = (HostId(rng.random_range(1..=host_count)), rng.random_range(0..8));
        if bytes <= remaining_bytes {
            remaining_bytes -= bytes;
            ops.push((
                at,
                Op {
                    host,
                    key_number,
                    kind: OpKind::PutLarge(20_000 + index, bytes),
                    context_token_index,
                    options: None,
                },
            ));
        }
    }
    ops
}

fn random_faults(
    host_count: u16,
    end: Duration,
    options: PlanOptions,
    rng: &mut StdRng,
) -> Vec<(Duration, Fault)> {
    let fault_count = *[0, 2, 5, 10, 20, 30].choose(rng).unwrap_or(&5);
    // Replacing a member needs a majority of the members, so the plan loses only a minority of the disks. As
    // an exception, a cluster of two may lose one disk.
    let mut disk_loss_budget = usize::from(host_count.saturating_sub(1) / 2).max(1);
    let mut faults = Vec::new();
    for _ in 0..fault_count {
        let at = Duration::from_micros(rng.random_range(1_000_000..end.as_micros() as u64));
        let fault = random_fault(host_count, options, &mut disk_loss_budget, rng);
        if let Fault::Restore { host, .. } = fault {
            let backup_at = Duration::from_micros(rng.random_range(500_000..at.as_micros() as u64));
            faults.push((backup_at, Fault::BackUp { host }));
        }
        faults.push((at, fault));
    }
    faults.sort_by_key(|(at, _)| *at);
    faults
}

/// Generates occasional operator actions: a node leaves, or an operator evicts a member after a long outage.
/// These actions are half as likely in runs that also lose a disk.
fn operator_actions(
    host_count: u16,
    end: Duration,
    faults: &[(Duration, Fault)],
    rng: &mut StdRng,
) -> Vec<(Duration, Fault)> {
    let loses_disk = |fault: &Fault| {
        matches!(fault, Fault::WipeDisk { .. } | Fault::LoseEngine { .. } | Fault::Restore { .. })
    };
    if host_count < 3 || (faults.iter().any(|(_, fault)| loses_disk(fault)) && rng.random_ratio(1, 2)) {
        return Vec::new();
    }
    let mut actions = Vec::new();
    if rng.random_ratio(1, 4) {
        let at = Duration::from_micros(rng.random_range(8_000_000..end.as_micros() as u64));
        actions.push((at, Fault::Leave { host: HostId(rng.random_range(1..=host_count)), force: false }));
    }
    let long_outages = faults.iter().filter_map(|(at, fault)| match fault {
        Fault::Crash { host, downtime, .. } if *downtime > Duration::from_secs(8) => {
            Some((*at, *host, *downtime))
        }
        _ => None,
    });
    let long_outages: Vec<_> = long_outages.collect();
    if let Some((at, target, downtime)) = long_outages.choose(rng).filter(|_| rng.random_ratio(1, 2)) {
        let at = *at
            + Duration::from_secs(6)
            + (*downtime - Duration::from_secs(6)).mul_f64(rng.random_range(0.0..1.0));
        let host = HostId(rng.random_range(1..=host_count));
        actions.push((at, Fault::Evict { host, target: *target, force: false }));
    }
    actions
}

/// Generates a correlated failure, such as a power cut in one server room. One partition separates two
/// members from the rest, and one record on each of the two is corrupted.
fn correlated_corruption(host_count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Fault)> {
    let mut hosts: Vec<HostId> = (1..=host_count).map(HostId).collect();
    hosts.shuffle(rng);
    hosts.truncate(2);
    let at = Duration::from_micros(rng.random_range(1_000_000..end.as_micros() as u64));
    let mut faults = vec![(
        at,
        Fault::Partition {
            group: hosts.clone(),
            one_way: false,
            duration: random_duration(rng, 5_000, 20_000),
        },
    )];
    for host in hosts {
        let (record_permille, bit) = (rng.random_range(0..1_000), rng.random());
        faults.push((
            at,
            Fault::BitRot { host, record_permille, bit, detected_after: random_duration(rng, 1, 100) },
        ));
    }
    faults
}

/// Generates the recovery from a site-wide outage. Within a few seconds, some disks are restored from backups
/// of different ages, and most other nodes restart. Some clocks also jump.
fn site_wide_restore(host_count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Fault)> {
    let mut shuffled: Vec<HostId> = (1..=host_count).map(HostId).collect();
    shuffled.shuffle(rng);
    let restored_count = rng.random_range(1..=shuffled.len());
    let end = end.as_millis() as u64;
    let incident_ms = rng.random_range(8_000..end - 6_000);
    let mut faults = Vec::new();
    for (i, host) in shuffled.into_iter().enumerate() {
        let at = Duration::from_millis(incident_ms + rng.random_range(0..4_000));
        let downtime = random_duration(rng, 50, 6_000);
        if i < restored_count {
            faults
                .push((Duration::from_millis(rng.random_range(1_000..incident_ms)), Fault::BackUp { host }));
            faults.push((at, Fault::Restore { host, downtime }));
        } else if rng.random_ratio(3, 4) {
            faults.push((at, Fault::Restart { host, downtime, new_address: false }));
        }
        if rng.random_ratio(1, 3) {
            let max_delta_ms = *[50, 3_000, 8_000, 60_000, 3_600_000].choose(rng).unwrap_or(&50);
            let at = Duration::from_millis(rng.random_range(1_000..end));
            faults.push((
                at,
                Fault::ClockJump { host, delta_ms: rng.random_range(-max_delta_ms..=max_delta_ms) },
            ));
        }
    }
    faults
}

/// In one run out of eight, gives some hosts a wrong clock from the start. This can include the host that
/// creates the cluster.
fn initial_clock_skews(host_count: u16, rng: &mut StdRng) -> Vec<(Duration, Fault)> {
    if !rng.random_ratio(1, 8) {
        return Vec::new();
    }
    let mut random_jump = |host| {
        let max_delta_ms = *[50, 3_000, 60_000, 3_600_000, 3 * 365 * 86_400_000].choose(rng).unwrap_or(&50);
        let delta_ms = rng.random_range(-max_delta_ms..=max_delta_ms);
        rng.random::<bool>().then_some((Duration::ZERO, Fault::ClockJump { host: HostId(host), delta_ms }))
    };
    (1..=host_count).filter_map(&mut random_jump).collect()
}

/// Generates a rapid series of requests to one node, which continues regardless of the responses.
fn request_flood(host: HostId, start: Duration, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let build_op = |index: u64| {
        let kind = if index.is_multiple_of(5) { OpKind::Put(2_000 + index) } else { OpKind::Get };
        let op =
            Op { host, key_number: rng.random_range(0..8), kind, context_token_index: None, options: None };
        (start + Duration::from_millis(4 * index), op)
    };
    (0..200).map(build_op).take_while(|(at, _)| *at < end).collect()
}

pub(crate) fn random_duration(rng: &mut impl Rng, min_ms: u64, max_ms: u64) -> Duration {
    // The distribution favours short durations but still produces long ones.
    let upper_ms = *[min_ms + (max_ms - min_ms) / 20, min_ms + (max_ms - min_ms) / 4, max_ms]
        .choose(rng)
        .unwrap_or(&max_ms);
    Duration::from_millis(rng.random_range(min_ms..=upper_ms.max(min_ms)))
}

/// Picks one fault. The width of each range in the `match` is the fault's relative weight. `disk_loss_budget`
/// is the number of disks that the plan may still lose.
fn random_fault(
    host_count: u16,
    options: PlanOptions,
    disk_loss_budget: &mut usize,
    rng: &mut StdRng,
) -> Fault {
    let host = HostId(rng.random_range(1..=host_count));
    let other_host = HostId(rng.random_range(1..=host_count));
    // The unflushed writes that survive a crash. The length of a `Prefix` is in thousandths.
    let surviving_writes = match rng.random_range(0..3) {
        0 => SurvivingWrites::Nothing,
        1 => SurvivingWrites::Prefix(rng.random_range(0..=1_000)),
        _ => SurvivingWrites::Torn(rng.random()),
    };
    match rng.random_range(0..114) {
        0..22 => {
            let (power_loss, new_address) = (rng.random(), rng.random_ratio(1, 8));
            Fault::Crash {
                host,
                surviving: surviving_writes,
                power_loss,
                downtime: random_duration(rng, 10, 20_000),
                new_address,
            }
        }
        22..30 => Fault::Restart {
            host,
            downtime: random_duration(rng, 10, 12_000),
            new_address: rng.random_ratio(1, 6),
        },
        30..34 if *disk_loss_budget > 0 => {
            *disk_loss_budget -= 1;
            if rng.random() {
                Fault::WipeDisk { host, downtime: random_duration(rng, 100, 15_000) }
            } else {
                Fault::LoseEngine { host, downtime: random_duration(rng, 100, 15_000) }
            }
        }
        34..38 if options.gc_enabled => Fault::Restore { host, downtime: random_duration(rng, 100, 10_000) },
        38..44 => Fault::Pause { host, duration: random_duration(rng, 100, 12_000) },
        44..54 => {
            let group = (1..=host_count).map(HostId).filter(|_| rng.random()).collect();
            Fault::Partition {
                group,
                one_way: rng.random_ratio(1, 3),
                duration: random_duration(rng, 100, 20_000),
            }
        }
        54..62 => {
            Fault::PartitionPair { a: host, b: other_host, duration: random_duration(rng, 100, 30_000) }
        }
        62..68 => Fault::SlowNetwork {
            a: host,
            b: other_host,
            factor: rng.random_range(5..400),
            duration: random_duration(rng, 1_000, 15_000),
        },
        68..73 => {
            let (loss_permille, duplicate_permille) = (rng.random_range(50..600), rng.random_range(0..200));
            Fault::LossyNetwork {
                loss_permille,
                duplicate_permille,
                duration: random_duration(rng, 500, 15_000),
            }
        }
        73..80 => Fault::ResetConnections { a: host, b: other_host },
        80..84 => Fault::FlushFailure { host, downtime: random_duration(rng, 100, 8_000) },
        84..88 => Fault::DiskFull { host, duration: random_duration(rng, 100, 8_000) },
        88..91 => Fault::SlowDisk {
            host,
            factor: rng.random_range(10..1_000),
            duration: random_duration(rng, 500, 10_000),
        },
        91..97 => {
            let max_delta_ms =
                *[50, 3_000, 8_000, 3_600_000, 3 * 365 * 86_400_000].choose(rng).unwrap_or(&50);
            let delta_ms = rng.random_range(-max_delta_ms..=max_delta_ms);
            Fault::ClockJump { host, delta_ms }
        }
        97..104 => {
            let (record_permille, bit, detected_after) =
                (rng.random_range(0..1_000), rng.random(), random_duration(rng, 1, 20_000));
            Fault::BitRot { host, record_permille, bit, detected_after }
        }
        // Restart the host with a release that supports the wire protocol versions from `oldest` to `newest`.
        104..106 => {
            let newest = WIRE_VERSION + u8::from(rng.random_ratio(2, 3));
            let oldest = if rng.random() { newest } else { WIRE_VERSION };
            Fault::Upgrade { host, downtime: random_duration(rng, 100, 5_000), oldest, newest }
        }
        106..110 => Fault::ClockDrift { host, ppm: rng.random_range(-50_000..50_000) },
        _ => Fault::CrashMidStep {
            host,
            after_actions: rng.random_range(0..300),
            surviving: surviving_writes,
            downtime: random_duration(rng, 10, 8_000),
        },
    }
}

/// A duration that exceeds any run, including the wait for convergence at its end.
const FOREVER: Duration = Duration::from_secs(3_600);

/// In one run out of eight, drops datagrams while connections keep working, like a firewall that allows only
/// TCP. The fault affects one host or all hosts, in one or both directions, temporarily or permanently.
fn random_datagram_filter(host_count: u16, end: Duration, rng: &mut StdRng) -> Option<(Duration, Fault)> {
    if !rng.random_ratio(1, 8) {
        return None;
    }
    let single_host = HostId(rng.random_range(1..=host_count));
    let hosts = if rng.random() { vec![single_host] } else { (1..=host_count).map(HostId).collect() };
    let (outgoing, incoming) = match rng.random_range(0..3) {
        0 => (true, false),
        1 => (false, true),
        _ => (true, true),
    };
    let at = if rng.random() { Duration::ZERO } else { end.mul_f64(rng.random_range(0.0..1.0)) };
    let duration = if rng.random() { FOREVER } else { end.mul_f64(rng.random_range(0.0..0.5)) };
    Some((at, Fault::DropDatagrams { hosts, outgoing, incoming, duration }))
}

/// In one run out of four, generates throttled, lossy or stalled links, hung disks, and nearly full disks.
fn random_degradations(host_count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Fault)> {
    let fault_count = if rng.random_ratio(1, 4) { rng.random_range(1..=4) } else { 0 };
    let mut random_degradation = |_| {
        let at = end.mul_f64(rng.random_range(0.05..0.9));
        let duration = (end - at).mul_f64(rng.random_range(0.1..1.0));
        let (a, b) = (HostId(rng.random_range(1..=host_count)), HostId(rng.random_range(1..=host_count)));
        let fault = match rng.random_range(0..5) {
            0 => Fault::HungDisk { host: a, duration },
            // The disk is nearly full, so the node rejects the values that peers replicate to it.
            4 => Fault::NoSpaceForPeers { host: a, duration },
            1 => Fault::StallConnections {
                a,
                b,
                max_frame_bytes: *[0, 200, 1_400].choose(rng).unwrap_or(&0),
                duration,
            },
            _ => {
                let link = ThrottledLink {
                    bytes_per_second: *[2_000, 8_000, 125_000].choose(rng).unwrap_or(&8_000),
                    round_trip: random_duration(rng, 10, 1_200),
                    loss_permille: *[0, 20, 100].choose(rng).unwrap_or(&0),
                };
                Fault::Throttle { a, b, link, duration }
            }
        };
        (at, fault)
    };
    (0..fault_count).map(&mut random_degradation).collect()
}
