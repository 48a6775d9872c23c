//! Generates the requests that a majority decides, and the faults that are aimed at their rounds.

use std::time::Duration;

use model::HowMany;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Plan, random_duration};
use crate::client::{Condition, Op, OpKind, RequestOptions};
use crate::decisions::DecidedOp;
use crate::disk::SurvivingWrites;
use crate::fault::{Fault, RoundStep, StepFault};
use crate::host::HostId;
use crate::typed::TypedOp;

/// The first key number for races. It lies between those of the hot keys and those of typed keys.
const RACE_KEYS_START: u16 = 20;
/// The values of races differ from those of all other writes.
const RACE_VALUES_START: u64 = 1 << 43;
/// The time that a new cluster usually needs until its watermark has passed all joins.
const FORMATION_TIME: Duration = Duration::from_secs(25);

/// The way in which clients use the key of a race.
#[derive(Clone, Copy, Debug)]
enum Usage {
    Register,
    /// A value that is created with a TTL, replaced and deleted.
    Lock,
    Counter,
    /// A value whose TTL is updated.
    Lease,
}

#[derive(Clone, Copy, Debug)]
struct RaceKey {
    number: u16,
    usage: Usage,
    /// The share of plain writes, in tenths.
    plain_tenths: u32,
}

/// Has a majority decide some of the plan's requests, and adds races.
pub(super) fn add_conditions(plan: &mut Plan, rng: &mut StdRng) {
    // Most runs stay within the assumptions of the guarantee, because it is not checked outside of them.
    if !rng.random_ratio(1, 8) {
        plan.faults.retain(|(_, fault)| !matches!(fault, Fault::BackUp { .. } | Fault::Restore { .. }));
    }
    let start = if rng.random_ratio(3, 4) { FORMATION_TIME } else { Duration::ZERO };
    delay_workload(plan, start);
    for (_, op) in &mut plan.ops {
        if op.key_number < super::BULK_KEYS_START && rng.random_ratio(1, 4) {
            decide_instead(op, rng);
        }
    }
    let keys: Vec<RaceKey> = (RACE_KEYS_START..)
        .take(rng.random_range(2..7))
        .map(|number| RaceKey {
            number,
            usage: pick(&[Usage::Register, Usage::Register, Usage::Lock, Usage::Counter, Usage::Lease], rng),
            plain_tenths: pick(&[0, 0, 3], rng),
        })
        .collect();
    let (race_count, aimed_faults_max) = (rng.random_range(4..14), pick(&[0, 1, 2, 4], rng));
    for _ in 0..race_count {
        let at = start + (plan.end - start).mul_f64(rng.random_range(0.03..0.95));
        let mut hosts: Vec<HostId> = plan.hosts.iter().map(|(id, ..)| *id).collect();
        for _ in 0..rng.random_range(0..=aimed_faults_max) {
            hosts.shuffle(rng);
            plan.faults.extend(aimed_faults(&hosts, rng).into_iter().map(|fault| (at, fault)));
        }
        let key_count = pick(&[1, 1, 2], rng);
        let keys: Vec<RaceKey> = keys.sample(rng, key_count).copied().collect();
        add_race(plan, at, &keys, &hosts, rng);
    }
    plan.ops.sort_by_key(|(at, _)| *at);
    plan.faults.sort_by_key(|(at, _)| *at);
}

fn pick<T: Copy, const N: usize>(choices: &[T; N], rng: &mut StdRng) -> T {
    choices.choose(rng).copied().unwrap_or_else(|| unreachable!("no list of choices is empty"))
}

/// Moves everything but the first starts and the initial faults.
fn delay_workload(plan: &mut Plan, delay: Duration) {
    plan.end += delay;
    plan.ops.iter_mut().for_each(|(at, _)| *at += delay);
    plan.faults.iter_mut().filter(|(at, _)| !at.is_zero()).for_each(|(at, _)| *at += delay);
    let late_hosts = plan.hosts.iter_mut().filter(|(_, _, at)| *at > Duration::from_secs(6));
    late_hosts.for_each(|(_, _, at)| *at += delay);
}

fn decide_instead(op: &mut Op, rng: &mut StdRng) {
    let decided = match op.kind {
        OpKind::Put(value) => DecidedOp::Put(value, None),
        OpKind::PutWithTtl(value, ttl) => DecidedOp::Put(value, Some(ttl)),
        OpKind::Delete => DecidedOp::Delete,
        OpKind::Get => DecidedOp::Read,
        OpKind::Typed(typed) => DecidedOp::Typed(typed),
        _ => return,
    };
    let condition = match decided {
        DecidedOp::Put(..) | DecidedOp::Delete => Some(if_match(rng)),
        DecidedOp::Read | DecidedOp::Typed(_) => None,
    };
    op.kind = OpKind::Decided(decided);
    op.options = Some(decided_options(condition, rng));
}

fn if_match(rng: &mut StdRng) -> Condition {
    Condition::IfMatch { with_context_token: rng.random() }
}

fn decided_options(condition: Option<Condition>, rng: &mut StdRng) -> RequestOptions {
    let timeout = Duration::from_millis(pick(&[40, 1_500, 5_000, 5_000, 45_000], rng));
    RequestOptions { quorum: HowMany::Default, timeout, condition }
}

/// Adds requests at random hosts. Each host sends one for every key at once, so that the keys share their rounds.
fn add_race(plan: &mut Plan, start: Duration, keys: &[RaceKey], hosts: &[HostId], rng: &mut StdRng) {
    let window = Duration::from_millis(pick(&[2, 30, 300, 3_000, 20_000], rng)).min(plan.end - start);
    for _ in 0..rng.random_range(3..14) {
        let at = start + Duration::from_micros(1) + window.mul_f64(rng.random_range(0.0..0.99));
        let Some(&host) = hosts.choose(rng) else { return };
        for key in keys {
            let (decided, condition) =
                race_request(key.usage, RACE_VALUES_START + plan.ops.len() as u64, rng);
            let plain_options = rng.random::<bool>().then(|| RequestOptions::new(HowMany::Default));
            let (kind, options) = match decided {
                _ if !rng.random_ratio(key.plain_tenths, 10) => {
                    (OpKind::Decided(decided), Some(decided_options(condition, rng)))
                }
                DecidedOp::Put(value, Some(ttl)) => (OpKind::PutWithTtl(value, ttl), plain_options),
                DecidedOp::Put(value, None) if rng.random() => (OpKind::Put(value), plain_options),
                DecidedOp::Put(..) | DecidedOp::Delete => (OpKind::Delete, plain_options),
                // A later write with the context token of a typed value would be recorded as a plain one.
                DecidedOp::Read if matches!(key.usage, Usage::Counter | Usage::Lease) => continue,
                DecidedOp::Read => (OpKind::Get, None),
                DecidedOp::Typed(typed) => (OpKind::Typed(typed), plain_options),
            };
            plan.ops
                .push((at, Op { host, key_number: key.number, kind, context_token_index: None, options }));
        }
    }
}

fn race_request(usage: Usage, value: u64, rng: &mut StdRng) -> (DecidedOp, Option<Condition>) {
    let ttl = Some(random_duration(rng, 50, 30_000));
    let (if_match, if_absent) = (Some(if_match(rng)), Some(Condition::IfNoneMatch));
    match (usage, rng.random_range(0..10)) {
        (_, 0..2) => (DecidedOp::Read, None),
        (Usage::Register, 2) => (DecidedOp::Put(value, None), if_absent),
        (Usage::Register, 3) => (DecidedOp::Put(value, None), None),
        (Usage::Register | Usage::Lock, 4..6) => (DecidedOp::Delete, if_match),
        (Usage::Register, _) => (DecidedOp::Put(value, None), if_match),
        (Usage::Lock, 2..4) => (DecidedOp::Put(value, ttl), if_match),
        (Usage::Lock, _) => (DecidedOp::Put(value, ttl), if_absent),
        (Usage::Counter, 2) if rng.random_ratio(1, 3) => (DecidedOp::Typed(TypedOp::Delete), None),
        (Usage::Counter, _) => (DecidedOp::Typed(TypedOp::Increment(None)), None),
        (Usage::Lease, 2) => (DecidedOp::Typed(TypedOp::Delete), if_match),
        (Usage::Lease, 3..6) => (DecidedOp::Typed(TypedOp::Set(ttl)), if_absent),
        (Usage::Lease, _) => (DecidedOp::Typed(TypedOp::UpdateTtl(ttl)), if_match),
    }
}

/// Returns faults that wait for a step of the first of `hosts`.
fn aimed_faults(hosts: &[HostId], rng: &mut StdRng) -> Vec<Fault> {
    let &[host, other, ..] = hosts else { return Vec::new() };
    let duration =
        Duration::from_millis(pick(&[30, 300, 3_000, 30_000], rng)).mul_f64(rng.random_range(0.3..1.0));
    let surviving = pick(&[SurvivingWrites::Nothing, SurvivingWrites::Torn(rng.random())], rng);
    let (power_loss, downtime) = (rng.random(), pick(&[Duration::from_millis(5), duration], rng));
    let crash = |host| Fault::Crash { host, surviving, power_loss, downtime, new_address: false };
    let isolation = Fault::Partition { group: vec![host], one_way: false, duration };
    let broken_link = Fault::PartitionPair { a: host, b: other, duration };
    let faults = match rng.random_range(0..12) {
        0 | 1 => vec![isolation],
        2 => vec![broken_link],
        3 | 4 => vec![Fault::Pause { host, duration }],
        5 => vec![crash(host)],
        6 => vec![crash(other)],
        7 => vec![broken_link, crash(host)],
        8 => hosts.iter().copied().map(crash).collect(),
        9 => vec![Fault::HungDisk { host, duration }],
        10 => vec![Fault::ResetConnections { a: host, b: other }],
        _ => vec![Fault::ClockJump { host, delta_ms: pick(&[-4_000, -80, 80, 4_000, 8_000], rng) }],
    };
    let step = pick(
        &[RoundStep::Prepare, RoundStep::Propose, RoundStep::Propose, RoundStep::Vote, RoundStep::Store],
        rng,
    );
    let delay =
        Duration::from_micros(pick(&[0, 0, 500, 2_000, 20_000], rng)).mul_f64(rng.random_range(0.0..1.0));
    faults.into_iter().map(|fault| Fault::AtStep(Box::new(StepFault { host, step, delay, fault }))).collect()
}
