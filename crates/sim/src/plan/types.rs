//! Generates the requests of a run with counters, hashes, sets and TTL updates.

use std::time::Duration;

use model::HowMany;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{Plan, random_duration};
use crate::client::{Op, OpKind, RequestOptions};
use crate::fault::Fault;
use crate::host::HostId;
use crate::typed::{LONG_TTL, TypedOp};

/// The first key number for typed keys. It lies between those of the hot keys and those of bulk writes.
const TYPED_KEYS_START: u16 = 50;
/// The TTL with which a lease is written. All updates fall into this time.
const LEASE_TTL: Duration = Duration::from_secs(12);

/// The way in which clients use one key.
#[derive(Clone, Copy, Debug)]
enum Usage {
    /// A counter that is never reset and never expires.
    Total,
    ResetCounter,
    RateLimit,
    Hash,
    Set,
    /// A value that is written once, and whose TTL is then updated.
    Lease,
    /// A value that is written, extended and deleted.
    Session,
    /// Every operation, with long or short TTLs.
    Mixed,
}

/// Replaces most of the plan's requests, and adds restores, which are the hardest fault for a counter.
pub(super) fn use_typed_workload(plan: &mut Plan, rng: &mut StdRng) {
    use Usage::{Hash, Lease, Mixed, RateLimit, ResetCounter, Session, Set, Total};
    // Days are short, so that counters are compacted and reset markers expire.
    plan.config.limits.counter_day = Duration::from_secs(*[2, 7, 30].choose(rng).unwrap_or(&7));
    plan.config.limits.compaction_threshold = rng.random_range(1..=4);
    plan.config.pads_values = plan.config.seed % 4 == 3;
    plan.ops.retain(|(_, op)| op.key_number < TYPED_KEYS_START && rng.random_ratio(1, 8));
    let hosts: Vec<HostId> = plan.hosts.iter().map(|(id, ..)| *id).collect();
    let random_host = |rng: &mut StdRng| *hosts.choose(rng).unwrap_or(&HostId(1));

    for key_number in (TYPED_KEYS_START..).take(rng.random_range(2..8)) {
        let usage = *[Total, Total, ResetCounter, RateLimit, Hash, Set, Lease, Lease, Session, Mixed]
            .choose(rng)
            .unwrap_or(&Mixed);
        let (start, count) = match usage {
            Lease => (plan.end.mul_f64(rng.random_range(0.1..0.7)), rng.random_range(2..6)),
            _ => (Duration::from_millis(500), rng.random_range(5..45)),
        };
        let (span, has_short_ttls) =
            ((plan.end - start).min(if let Lease = usage { LEASE_TTL } else { plan.end }), rng.random());
        for index in 0..count {
            let (at, op) = match (usage, index) {
                (Lease, 0) => (start, TypedOp::Set(Some(LEASE_TTL))),
                _ => {
                    (start + span.mul_f64(rng.random_range(0.0..1.0)), random_op(usage, has_short_ttls, rng))
                }
            };
            let options = rng.random_ratio(1, 6).then(|| RequestOptions::new(HowMany::Quorum));
            let op = Op {
                host: random_host(rng),
                key_number,
                kind: OpKind::Typed(op),
                context_token_index: None,
                options,
            };
            plan.ops.push((at, op));
        }
    }
    plan.ops.sort_by_key(|(at, _)| *at);

    if plan.config.core.gc_enabled && rng.random_ratio(1, 3) {
        let (host, restore_at) = (random_host(rng), plan.end.mul_f64(rng.random_range(0.3..0.95)));
        plan.faults.push((restore_at.mul_f64(rng.random_range(0.2..1.0)), Fault::BackUp { host }));
        plan.faults.push((restore_at, Fault::Restore { host, downtime: random_duration(rng, 100, 10_000) }));
        plan.faults.sort_by_key(|(at, _)| *at);
    }
}

fn random_op(usage: Usage, has_short_ttls: bool, rng: &mut StdRng) -> TypedOp {
    use TypedOp::{
        AddElement, Delete, HttpDelete, HttpPut, Increment, RemoveElement, RemoveField, Set, SetField,
        UpdateTtl,
    };
    let (letter, short) = (rng.random_range('a'..='c'), Some(random_duration(rng, 500, 30_000)));
    let long = rng.random_ratio(2, 3).then(|| LONG_TTL + random_duration(rng, 0, 10_000));
    let ttl = if has_short_ttls && rng.random() { short } else { long };
    let weights: &[(TypedOp, u32)] = match usage {
        Usage::Total => &[(Increment(None), 8), (Increment(long), 1), (UpdateTtl(long), 1)],
        Usage::ResetCounter => {
            &[(Increment(None), 16), (Delete, 1), (HttpDelete, 1), (Set(long), 1), (HttpPut(None), 1)]
        }
        Usage::RateLimit => {
            &[(Increment(None), 5), (Increment(short), 3), (UpdateTtl(short), 2), (Delete, 1)]
        }
        Usage::Hash => &[(SetField(letter), 5), (RemoveField(letter), 3), (UpdateTtl(ttl), 2), (Delete, 1)],
        Usage::Set => {
            &[(AddElement(letter), 5), (RemoveElement(letter), 3), (UpdateTtl(ttl), 2), (HttpDelete, 1)]
        }
        Usage::Lease => &[(UpdateTtl(long), 3), (UpdateTtl(short), 1)],
        Usage::Session => {
            &[(Set(short), 2), (HttpPut(short), 1), (UpdateTtl(short), 5), (UpdateTtl(long), 2), (Delete, 2)]
        }
        Usage::Mixed => &[
            (Increment(None), 4),
            (SetField(letter), 2),
            (RemoveField(letter), 2),
            (AddElement(letter), 2),
            (RemoveElement(letter), 2),
            (Set(ttl), 1),
            (UpdateTtl(ttl), 1),
            (Delete, 2),
        ],
    };
    weights.choose_weighted(rng, |(_, weight)| *weight).map_or(Delete, |(op, _)| *op)
}
