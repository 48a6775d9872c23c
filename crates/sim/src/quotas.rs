//! Sets and removes quotas, and adds them to a plan. `checks::quotas` has their invariants.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use requests::quotas::{encode_limit, quota_key};

use crate::client::{Op, OpKind, OpResult};
use crate::host::HostId;
use crate::plan::Plan;
use crate::world::World;

/// These prefixes are nested, and the empty one also encloses the keys that store the quotas.
const PREFIXES: [&str; 5] = ["", "k", "k", "k0", "k1"];
/// An entry with one short value takes about 50 bytes.
const LIMITS: [u64; 7] = [0, 60, 120, 200, 300, 500, 2_000];
/// These values differ from those of all other writes, because the checks recognize a refused write by its value.
const VALUES_START: u64 = 1 << 42;
const BATCH_KEYS: u16 = 6;

impl World {
    /// Sets the quota of a prefix, or removes it if `limit_bytes` is `None`.
    pub(crate) fn change_quota(&mut self, host: HostId, prefix: &str, limit_bytes: Option<u64>) -> OpResult {
        match (quota_key(prefix.as_bytes()), limit_bytes) {
            (Ok(key), Some(limit_bytes)) => self.put(host, &key, encode_limit(limit_bytes), None),
            (Ok(key), None) => self.delete(host, &key, None),
            (Err(error), _) => OpResult::Refused(error.to_string()),
        }
    }
}

/// Adds changes of quotas, and batches and larger values that reach their limits.
pub(crate) fn add_quotas(plan: &mut Plan, rng: &mut StdRng) {
    for _ in 0..rng.random_range(2..10) {
        let prefix = PREFIXES.choose(rng).copied().unwrap_or_default();
        let limit_bytes = LIMITS.choose(rng).copied().filter(|_| rng.random_ratio(4, 5));
        add_op(plan, OpKind::ChangeQuota(prefix, limit_bytes), rng);
    }
    for index in 0..rng.random_range(10..40) {
        let value = VALUES_START + index * u64::from(BATCH_KEYS);
        let kind = match rng.random_range(0..3) {
            0 => OpKind::PutBatch(value, BATCH_KEYS),
            1 => OpKind::PutLarge(value, rng.random_range(0..200)),
            _ => OpKind::Delete,
        };
        add_op(plan, kind, rng);
    }
    plan.ops.sort_by_key(|(at, _)| *at);
}

fn add_op(plan: &mut Plan, kind: OpKind, rng: &mut StdRng) {
    let at = Duration::from_micros(rng.random_range(500_000..plan.end.as_micros() as u64));
    let host = plan.hosts.choose(rng).map_or(HostId(1), |(id, ..)| *id);
    let key_number = rng.random_range(0..BATCH_KEYS);
    plan.ops.push((at, Op { host, key_number, kind, context_token_index: None, options: None }));
}
