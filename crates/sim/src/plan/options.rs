//! Extends a random workload with quorums, preconditions, and reads that carry a context token (a signed
//! record of the writes that the client has seen).

use std::num::NonZeroU16;
use std::time::Duration;

use model::HowMany;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};

use super::Plan;
use crate::client::{Condition, Op, OpKind, RequestOptions};
use crate::host::HostId;

/// The size of the largest batch, which is just enough to update the sketch in one step.
const BATCH_KEYS_MAX: u16 = 8;
/// The values of bursts differ from those of all other writes, because the checks recognize a refused write by its value.
const BURST_VALUES_START: u64 = 1 << 41;

/// The values of the writes that follow others at another member.
const SUCCESSOR_VALUES_START: u64 = 1 << 42;

/// The lowest value that a racing conditional write stores. It keeps those values distinct from the values of
/// other writes.
const RACE_VALUES_START: u64 = 40_000;

/// Gives random options to half of the requests, and adds quorum requests and races between conditional
/// writes. Half of all simulation runs skip this step.
pub(super) fn add_request_options(
    host_count: u16,
    workload_end: Duration,
    ops: &mut Vec<(Duration, Op)>,
    rng: &mut StdRng,
) {
    if rng.random_ratio(1, 2) {
        return;
    }
    for (_, op) in ops.iter_mut() {
        if rng.random_ratio(1, 2) {
            op.options = Some(random_options(op.kind, rng));
        }
    }
    for race in 0..rng.random_range(0..4) {
        ops.extend(conditional_write_race(host_count, workload_end, RACE_VALUES_START + race * 100, rng));
    }
    for _ in 0..rng.random_range(0..12) {
        ops.extend(quorum_write_then_reads(host_count, workload_end, rng));
    }
    ops.sort_by_key(|(at, _)| *at);
}

fn random_options(kind: OpKind, rng: &mut StdRng) -> RequestOptions {
    let two_members = HowMany::Members(NonZeroU16::MIN.saturating_add(1));
    let is_read = matches!(kind, OpKind::Get | OpKind::GetAll);
    let quorums = [HowMany::Quorum, HowMany::Quorum, HowMany::ONE, two_members, HowMany::All];
    let quorum = *quorums.choose(rng).unwrap_or(&HowMany::Quorum);
    let condition = match rng.random_range(0..8) {
        _ if is_read => None,
        0 => Some(Condition::IfNoneMatch),
        1 => Some(Condition::IfMatch { with_context_token: rng.random() }),
        _ => None,
    };
    RequestOptions { quorum, timeout: random_timeout(rng), condition }
}

fn random_timeout(rng: &mut impl Rng) -> Duration {
    Duration::from_millis(*[40, 400, 5_000, 5_000].choose(rng).unwrap_or(&5_000))
}

/// Generates conditional writes that race for one key at one node within milliseconds. All have the same
/// precondition: either the key has no value, or it is unchanged since a preceding read.
fn conditional_write_race(
    host_count: u16,
    workload_end: Duration,
    first_value: u64,
    rng: &mut StdRng,
) -> Vec<(Duration, Op)> {
    let start = Duration::from_micros(rng.random_range(2_000_000..workload_end.as_micros() as u64));
    let (host, key_number) = (HostId(rng.random_range(1..=host_count)), rng.random_range(0..8));
    let condition = match rng.random::<bool>() {
        true => Condition::IfNoneMatch,
        false => Condition::IfMatch { with_context_token: rng.random() },
    };
    // Index 0 selects the most recent context token, which is the one from the read.
    let context_token_index = (condition != Condition::IfNoneMatch).then_some(0);
    let read = Op { host, key_number, kind: OpKind::GetAll, context_token_index: None, options: None };
    let mut write = |value: u64| {
        let options =
            RequestOptions { condition: Some(condition), ..random_options(OpKind::Put(value), rng) };
        let at = start + Duration::from_micros(1 + rng.random_range(0..20_000));
        (at, Op { host, key_number, kind: OpKind::Put(value), context_token_index, options: Some(options) })
    };
    let writes: Vec<_> = (first_value..first_value + 6).map(&mut write).collect();
    std::iter::once((start, read)).chain(writes).collect()
}

/// Generates a quorum write, followed shortly by quorum reads at random nodes.
fn quorum_write_then_reads(host_count: u16, workload_end: Duration, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let start = Duration::from_micros(rng.random_range(2_000_000..workload_end.as_micros() as u64));
    let key_number = rng.random_range(0..8);
    let options = RequestOptions::new(HowMany::Quorum);
    let mut build_op = |kind, delay_ms: u64| {
        let host = HostId(rng.random_range(1..=host_count));
        (
            start + Duration::from_millis(delay_ms),
            Op { host, key_number, kind, context_token_index: None, options: Some(options) },
        )
    };
    // A large number derived from the start time keeps the value distinct from those of other writes.
    let value = start.as_micros() as u64 + 1_000_000;
    vec![
        build_op(OpKind::Put(value), 0),
        build_op(OpKind::Get, 5),
        build_op(OpKind::GetAll, 50),
        build_op(OpKind::Get, 400),
        build_op(OpKind::GetAll, 2_000),
    ]
}

/// Follows some quorum writes with those of other clients. Several arrive at once, so that they
/// travel in one group. The groups follow each other closely, so that the later ones have spares. Some are batches.
pub(super) fn add_write_bursts(end: Duration, ops: &mut Vec<(Duration, Op)>, rng: &mut StdRng) {
    let mut added = Vec::new();
    for (start, op) in ops.iter().filter(|(_, op)| matches!(op.kind, OpKind::Put(_) | OpKind::Delete)) {
        let Some(options) = op.options.filter(|options| options.quorum != HowMany::ONE) else {
            continue;
        };
        if !rng.random_ratio(1, 3) {
            continue;
        }
        let options = Some(RequestOptions { condition: None, ..options });
        for round in 0..3 {
            let at = *start + Duration::from_millis(round * rng.random_range(1..40));
            for _ in 0..rng.random_range(1..=5) {
                let value = BURST_VALUES_START + added.len() as u64 * u64::from(BATCH_KEYS_MAX);
                let kind = match rng.random_range(0..5) {
                    0 => OpKind::Delete,
                    1 => OpKind::PutBatch(value, op.key_number.saturating_add(1).clamp(2, BATCH_KEYS_MAX)),
                    _ => OpKind::Put(value),
                };
                let key_number = rng.random_range(0..=op.key_number);
                added.push((at, Op { host: op.host, key_number, kind, context_token_index: None, options }));
            }
        }
    }
    ops.extend(added.into_iter().filter(|(at, _)| *at < end));
    ops.sort_by_key(|(at, _)| *at);
}

fn default_options() -> RequestOptions {
    RequestOptions { timeout: Duration::from_secs(20), ..RequestOptions::new(HowMany::Default) }
}

/// Gives the default level to most of the writes that have no options. In one plan out of five they stay local, because local
/// writes cause the most conflicts. A few decided writes ask for more copies than their decision has.
pub(super) fn use_default_levels(plan: &mut Plan, rng: &mut StdRng) {
    let default_tenths = *[0, 7, 9, 10, 10].choose(rng).unwrap_or(&10);
    for (_, op) in &mut plan.ops {
        match (op.kind, &mut op.options) {
            (OpKind::Get | OpKind::GetAll | OpKind::ChangeQuota(..), _) => {}
            (OpKind::Decided(_), Some(options)) if rng.random_ratio(1, 16) => options.quorum = HowMany::All,
            (_, None) if rng.random_ratio(default_tenths, 10) => op.options = Some(default_options()),
            _ => {}
        }
    }
}

/// Gives most writes the default level, and follows some with a write to the same key at any member.
pub(super) fn use_majorities(plan: &mut Plan, rng: &mut StdRng) {
    let options = Some(default_options());
    let mut successors = Vec::new();
    for (at, op) in &mut plan.ops {
        if matches!(op.kind, OpKind::Get | OpKind::GetAll) || op.options.is_some() || rng.random_ratio(1, 5) {
            continue;
        }
        op.options = options;
        if matches!(op.kind, OpKind::Put(_)) && rng.random_ratio(1, 3) {
            let value = SUCCESSOR_VALUES_START + successors.len() as u64;
            let kind = if rng.random() { OpKind::Delete } else { OpKind::Put(value) };
            let host = plan.hosts.choose(rng).map_or(op.host, |(host, ..)| *host);
            let successor = Op { host, key_number: op.key_number, kind, context_token_index: None, options };
            successors.push((*at + Duration::from_millis(rng.random_range(5..300)), successor));
        }
    }
    plan.ops.extend(successors.into_iter().filter(|(at, _)| *at < plan.end));
    plan.ops.sort_by_key(|(at, _)| *at);
}
