//! Checks each request against the quotas that its member has stored. The limits and the usage come from the observed
//! entries, and not from the member's table or tallies.

use model::{Entry, Key, Kind, Sibling, WriterId};
use requests::coordinator::WriteLimits;
use requests::quotas::{Quota, decode_limit};
use storage::{live_until_ms, stored_bytes};

use crate::client::{OpKind, key};
use crate::host::{HostId, Member};
use crate::typed::TypedOp;
use crate::world::World;

/// What a member had before a request.
pub(crate) struct QuotaObservation {
    host: HostId,
    incarnation: WriterId,
    now_ms: u64,
    quotas: Vec<ObservedQuota>,
    /// The entries to which the request writes values, in that order. Quotas must not refuse a request that has none.
    entries: Vec<(Key, Entry)>,
    refused_writes: u64,
}

struct ObservedQuota {
    prefix: Vec<u8>,
    limit_bytes: u64,
    usage_bytes: u64,
    garbage_bytes: u64,
}

impl ObservedQuota {
    /// Returns the total that includes this entry.
    fn total_of(&mut self, entry: &Entry, now_ms: u64) -> &mut u64 {
        if live_until_ms(entry) > now_ms { &mut self.usage_bytes } else { &mut self.garbage_bytes }
    }
}

impl World {
    /// Finishes the recounts, as a real member does in the background, and checks their results. Returns `None` if the
    /// request needs no check.
    pub(crate) fn observe_quotas(
        &mut self,
        host: HostId,
        kind: OpKind,
        op_key: &Key,
    ) -> Option<QuotaObservation> {
        let member = self.hosts.get(&host)?.member()?;
        let mut quotas = observed_quotas(member);
        if quotas.is_empty() {
            return None;
        }
        let now_ms = self.expiry_now_ms(host).max(member.store.gc_bounds().horizon.millis());
        for (key, entry) in member.observed_store.entries.iter().filter(|(key, _)| !key.is_reserved()) {
            for quota in quotas.iter_mut().filter(|quota| key.as_bytes().starts_with(&quota.prefix)) {
                *quota.total_of(entry, now_ms) += stored_bytes(key, entry);
            }
        }
        while member.quotas.has_work() {
            member.quotas.step(&member.store).ok()?;
        }
        if self.has_undetected_corruption(host, None) || member.store.stop_reason().is_some() {
            return None;
        }
        let result = verify_table(member, &quotas, now_ms);
        let keys = keys_of_values(kind, op_key).into_iter();
        let observation = QuotaObservation {
            host,
            incarnation: member.incarnation,
            now_ms,
            quotas,
            entries: keys.map(|key| (key.clone(), observed_entry(member, &key))).collect(),
            refused_writes: refused_writes(member),
        };
        self.record_check("quota", result.map_err(|reason| format!("{host} {reason}")));
        Some(observation)
    }

    pub(crate) fn check_quotas(&mut self, before: QuotaObservation) {
        let host = before.host;
        let member = self.hosts.get(&host).and_then(|h| h.member());
        let Some(member) = member.filter(|member| member.incarnation == before.incarnation) else { return };
        let result = verify_request(member, before, &self.limits);
        self.record_check("quota", result.map_err(|reason| format!("{host} {reason}")));
    }
}

fn keys_of_values(kind: OpKind, op_key: &Key) -> Vec<Key> {
    match kind {
        OpKind::PutBatch(_, count) => (0..count).map(key).collect(),
        OpKind::Delete
        | OpKind::Get
        | OpKind::GetAll
        | OpKind::Decided(_)
        | OpKind::ChangeQuota(..)
        | OpKind::Typed(
            TypedOp::Delete
            | TypedOp::HttpDelete
            | TypedOp::UpdateTtl(_)
            | TypedOp::RemoveField(_)
            | TypedOp::RemoveElement(_),
        ) => Vec::new(),
        _ => vec![op_key.clone()],
    }
}

/// Returns the quotas without any usage.
fn observed_quotas(member: &Member) -> Vec<ObservedQuota> {
    let entries = &member.observed_store.entries;
    let reserved_entries = entries.iter().take_while(|(key, _)| key.is_reserved());
    let quotas = reserved_entries.filter_map(|(key, entry)| {
        let prefix = key.as_bytes().strip_prefix(Key::QUOTA_PREFIX)?;
        Some(ObservedQuota {
            prefix: prefix.to_vec(),
            limit_bytes: decode_limit(entry)?,
            usage_bytes: 0,
            garbage_bytes: 0,
        })
    });
    quotas.collect()
}

fn observed_entry(member: &Member, key: &Key) -> Entry {
    member.observed_store.entries.get(key).cloned().unwrap_or_default()
}

fn refused_writes(member: &Member) -> u64 {
    member.quotas.last_loaded().iter().map(Quota::refused_writes).sum()
}

fn verify_table(member: &Member, quotas: &[ObservedQuota], now_ms: u64) -> Result<(), String> {
    let table = member.quotas.last_loaded();
    let actual = Vec::from_iter(table.iter().map(|quota| {
        let usage = quota.usage_at(now_ms);
        (quota.prefix(), quota.limit_bytes, usage.live_bytes, usage.garbage_bytes)
    }));
    let expected = Vec::from_iter(
        quotas
            .iter()
            .map(|quota| (&quota.prefix[..], quota.limit_bytes, quota.usage_bytes, quota.garbage_bytes)),
    );
    if actual == expected {
        return Ok(());
    }
    Err(format!("has the prefixes, limits, usages and garbage {actual:?}, but its entries give {expected:?}"))
}

fn verify_request(member: &Member, mut before: QuotaObservation, limits: &WriteLimits) -> Result<(), String> {
    let now_ms = before.now_ms;
    let live_payload_bytes =
        |entry: &Entry| if live_until_ms(entry) > now_ms { payload_bytes(entry) } else { 0 };
    if before.entries.is_empty() && refused_writes(member) > before.refused_writes {
        return Err("refused a request that is exempt from quotas".to_owned());
    }
    for (key, old) in &before.entries {
        let new = observed_entry(member, key);
        let has_new_value = values(&new).any(|sibling| old.sibling(sibling.dot()).is_none());
        for quota in before.quotas.iter_mut().filter(|quota| key.as_bytes().starts_with(&quota.prefix)) {
            let limit_bytes = quota.limit_bytes;
            if has_new_value && quota.usage_bytes > 2 * limit_bytes {
                return Err(format!(
                    "wrote {key} at a usage of {}, with a quota of {limit_bytes}",
                    quota.usage_bytes
                ));
            }
            *quota.total_of(old, now_ms) -= stored_bytes(key, old);
            *quota.total_of(&new, now_ms) += stored_bytes(key, &new);
            if payload_bytes(&new) > payload_bytes(old)
                && quota.garbage_bytes > (4 * limit_bytes).max(limits.garbage_limit_bytes_min)
            {
                return Err(format!(
                    "enlarged {key} beside {} bytes of garbage, with a quota of {limit_bytes}",
                    quota.garbage_bytes
                ));
            }
            if live_payload_bytes(&new) > live_payload_bytes(old) && quota.usage_bytes > limit_bytes {
                return Err(format!(
                    "enlarged {key} to a usage of {}, with a quota of {limit_bytes}",
                    quota.usage_bytes
                ));
            }
        }
    }
    Ok(())
}

fn values(entry: &Entry) -> impl Iterator<Item = &Sibling> {
    entry.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker)
}

fn payload_bytes(entry: &Entry) -> usize {
    values(entry).map(|sibling| 1 + sibling.value().len() + sibling.content_type().map_or(0, str::len)).sum()
}
