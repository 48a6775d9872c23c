//! Adds followers and their faults to a random plan.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::checks::VALUE_BYTES_MAX;
use super::scopes::add_scopes;
use super::{Chunking, FleetConfig, FollowerFault, FollowerId, FollowerSettings, LinkConfig, Node};
use crate::client::OpKind;
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::HostId;
use crate::plan::{Plan, PlanOptions, random_duration};
use crate::world::RngSource;

/// Requests for higher key numbers are dropped, because the checks read a follower's whole store after each
/// change.
const KEY_NUMBER_MAX: u16 = 250;

/// The numbers of the machines in a plan.
#[derive(Clone, Copy)]
struct Machines {
    hosts: u16,
    followers: u32,
    /// The followers up to this number are relays.
    relays: u32,
}

pub(crate) fn add_fleet(plan: &mut Plan, options: PlanOptions) {
    let rng = &mut RngSource::new(plan.config.seed).derive("fleet", [0, 0]);
    let followers = u32::from(options.followers);
    let machines =
        Machines { hosts: plan.hosts.len() as u16, followers, relays: rng.random_range(0..=followers) };
    plan.ops.retain(|(_, op)| {
        op.key_number <= KEY_NUMBER_MAX
            && !matches!(op.kind, OpKind::PutLarge(_, bytes) if bytes > VALUE_BYTES_MAX)
    });
    // With fewer requests, a key stays deleted for long enough that its tombstone is purged.
    let request_share = *[0.1, 0.3, 1.0].choose(rng).unwrap_or(&0.3);
    plan.ops.retain(|_| rng.random_bool(request_share));
    plan.config.fleet = FleetConfig {
        member_slots: *[1, 2, 16].choose(rng).unwrap_or(&2),
        rules: options.follower_rules,
        links: LinkConfig {
            round_trip_max: Duration::from_millis(*[2, 150, 1_000].choose(rng).unwrap_or(&150)),
            loss_permille: *[0, 10, 100].choose(rng).unwrap_or(&0),
            chunking: *[Chunking::Whole, Chunking::Frames, Chunking::Random]
                .choose(rng)
                .unwrap_or(&Chunking::Random),
            ..LinkConfig::default()
        },
        followers: (1..=followers)
            .map(|number| {
                (FollowerId(number), machines.random_settings(number, rng), random_duration(rng, 0, 15_000))
            })
            .collect(),
        ..FleetConfig::default()
    };
    for _ in 0..followers * [0, 1, 3, 8].choose(rng).unwrap_or(&3) {
        let (at, follower) = (plan.end.mul_f64(rng.random_range(0.05..1.0)), machines.random_follower(rng));
        let fault = machines.random_fault(rng);
        if matches!(fault, FollowerFault::Restore(_)) {
            let backup = Fault::Follower { follower, fault: FollowerFault::BackUp };
            plan.faults.push((at.mul_f64(rng.random_range(0.1..1.0)), backup));
        }
        plan.faults.push((at, Fault::Follower { follower, fault }));
    }
    if rng.random_ratio(1, 8) {
        let host = HostId(rng.random_range(1..=machines.hosts));
        plan.faults.push((plan.end.mul_f64(rng.random_range(0.2..1.0)), Fault::ResetFollowers { host }));
    }
    if options.use_scopes {
        add_scopes(plan);
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}

impl Machines {
    fn random_follower(self, rng: &mut StdRng) -> FollowerId {
        FollowerId(rng.random_range(1..=self.followers))
    }

    /// Chooses one to three members and relays. Relays can therefore form cycles, or be their own seeds.
    fn random_seeds(self, rng: &mut StdRng) -> Vec<Node> {
        let count = rng.random_range(1..=3);
        self.upstreams().sample(rng, count)
    }

    fn upstreams(self) -> impl Iterator<Item = Node> {
        let members = (1..=self.hosts).map(|number| Node::Member(HostId(number)));
        members.chain((1..=self.relays).map(|number| Node::Follower(FollowerId(number))))
    }

    fn random_settings(self, number: u32, rng: &mut StdRng) -> FollowerSettings {
        let is_relay = number <= self.relays;
        FollowerSettings {
            seeds: self.random_seeds(rng),
            slots: if is_relay { *[1, 2, 16].choose(rng).unwrap_or(&2) } else { 0 },
            may_relay: is_relay,
            uses_https: true,
            scope: None,
            token_scope: None,
            heartbeat_interval: Duration::from_secs(*[1, 2, 2, 10].choose(rng).unwrap_or(&2)),
        }
    }

    /// Picks one fault. The width of each range in the `match` is the fault's relative weight.
    fn random_fault(self, rng: &mut StdRng) -> FollowerFault {
        let surviving = match rng.random_range(0..4) {
            0 => SurvivingWrites::Nothing,
            1 => SurvivingWrites::Prefix(1_000),
            2 => SurvivingWrites::Prefix(rng.random_range(0..1_000)),
            _ => SurvivingWrites::Torn(rng.random()),
        };
        let duration = random_duration(rng, 10, 60_000);
        match rng.random_range(0..40) {
            0..6 => FollowerFault::Sleep(duration),
            6..9 => FollowerFault::Crash(surviving, duration),
            9..12 => FollowerFault::PowerLoss(surviving, duration),
            12..14 => FollowerFault::Restart(duration),
            14..20 => FollowerFault::ChangeSeeds(self.random_seeds(rng)),
            20..22 => FollowerFault::Wipe(duration),
            22..24 => FollowerFault::Restore(duration),
            24..26 => FollowerFault::CloneFrom(self.random_follower(rng), duration),
            26 => FollowerFault::DamageWhileRunning(rng.random_range(0..1_000)),
            27 => FollowerFault::DamageWhileStopped(rng.random_range(0..1_000), duration),
            28 => FollowerFault::DiskFull(duration),
            29..31 => {
                let delta_ms_max = *[3_000, 3_600_000, 3 * 365 * 86_400_000].choose(rng).unwrap_or(&3_000);
                FollowerFault::ClockJump(rng.random_range(-delta_ms_max..=delta_ms_max))
            }
            31..36 => FollowerFault::Partition(
                self.upstreams().choose(rng).unwrap_or(Node::Member(HostId(1))),
                duration,
            ),
            36..39 => FollowerFault::ResetConnections,
            _ => FollowerFault::RevokeToken(duration),
        }
    }
}
