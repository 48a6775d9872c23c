//! Checks the responses that clients receive: a node serves only after it has caught up, reads return
//! sufficiently recent data, and only one of several competing conditional writes succeeds.
//!
//! A write may legitimately be missing in two cases. It is *obsolete* if it has expired, or if a later write
//! or garbage collection has removed it. It is *exempt* if a fault destroyed it, or a node moved it to a
//! quarantine file.
//!
//! An entry's context *covers* the dots that the entry has seen. The *ledger* is the simulator's record of
//! all writes. The *watermark* is the time up to which every member has every write.

use std::collections::{BTreeMap, BTreeSet};

use model::{ClientContext, Dot, Entry, Hlc, Key, Preconditions};

use super::durability::{MembersAndLosses, durable_entries};
use crate::client::OpRequest;
use crate::exemption::Exemption;
use crate::host::{HostId, context_of};
use crate::ledger::{ClientDelete, LedgerWrite};
use crate::world::World;

// The check named `knowing` verifies that a node has caught up before it serves clients. If a node started
// without its data, it must first get every write that all other members had when it started. Only then may
// it serve a read or a delete. The same check also verifies that a node has recorded each delete that it
// acknowledges.

impl World {
    /// Returns the dots that every other up-to-date member of the host's cluster has on its disk.
    pub(crate) fn dots_on_all_other_members(&self, host: HostId) -> BTreeMap<Key, BTreeSet<Dot>> {
        let mut common: Option<BTreeMap<Key, BTreeSet<Dot>>> = None;
        let Some(local_meta) = self.hosts.get(&host).and_then(|h| h.stored_meta()) else {
            return BTreeMap::new();
        };
        // The host's own membership may be stale, so the memberships on all disks are merged.
        let mut membership = local_meta.membership.clone();
        for meta in self.hosts.values().filter_map(|host| host.stored_meta()) {
            if meta.cluster == local_meta.cluster && membership.merge(&meta.membership).is_err() {
                return BTreeMap::new();
            }
        }
        let other_members: BTreeSet<_> = membership.members().filter(|id| *id != local_meta.node).collect();
        let mut inspected_members = BTreeSet::new();
        for (_, other) in self.hosts.iter().filter(|(id, _)| **id != host) {
            let Some(meta) = other.stored_meta() else { continue };
            // A removed member can still repair `host` if neither of them knows of the removal. `other` is
            // therefore inspected even if only the membership of `host` lists it.
            let may_serve_repair =
                other_members.contains(&meta.node) || local_meta.membership.contains(meta.node);
            if meta.cluster != local_meta.cluster || !may_serve_repair || !meta.caught_up {
                continue;
            }
            inspected_members.insert(meta.node);
            let Ok(Some((cluster, entries))) = durable_entries(other) else { return BTreeMap::new() };
            let mut covered_dots = BTreeMap::new();
            for (key, entry) in entries {
                let dots = self.ledger.writes_for_key(cluster, &key).map(|(dot, _)| dot);
                let dots: BTreeSet<Dot> = dots.filter(|dot| entry.context().covers(*dot)).collect();
                covered_dots.insert(key, dots);
            }
            if let Some(common_dots) = &mut common {
                common_dots.retain(|key, _| covered_dots.contains_key(key));
                for (key, dots) in common_dots.iter_mut() {
                    dots.retain(|dot| covered_dots.get(key).is_some_and(|covered| covered.contains(dot)));
                }
            } else {
                common = Some(covered_dots);
            }
        }
        // A member that was not inspected may lack any of these dots, so none can be required.
        if inspected_members.is_superset(&other_members) {
            common.unwrap_or_default()
        } else {
            BTreeMap::new()
        }
    }

    /// Checks that the node has the required dots of `key` before it responds to a client. A dot is required
    /// if all other members had it when the node started.
    pub(crate) fn check_caught_up(&mut self, host: HostId, key: &Key) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let is_write = false;
        if self.refusal_reason(host, is_write).is_some() {
            return;
        }
        let Some(required) = member.observed_store.required_dots.get(key) else { return };
        let Ok(entry) = member.store.get(key) else { return };
        let context = context_of(entry.as_ref());
        let covers = |dot| context.covers(dot);
        // A sole member has no peer to catch up with.
        let exemption = (member.core.meta().membership.len() == 1).then_some(Exemption::SoleMember);
        // The required dots come from the members' contexts. A context implicitly covers every dot up to a
        // certain time, including dots that the member never received. The required dots can therefore
        // include writes that were lost.
        let is_excused = |dot| {
            self.ledger.excuse_absence(dot, self.max_watermark(member.cluster), &covers)
                || self.ledger.exemptions.excuse(dot, exemption)
        };
        let missing = required.iter().find(|dot| !covers(**dot) && !is_excused(**dot));
        let result = missing.map_or(Ok(()), |dot| {
            Err(format!("{host} serves {key} without {dot}, which all other members had when it started"))
        });
        self.record_check("knowing", result);
    }

    /// Checks that the coordinator's context covers all dots of a delete that it acknowledges.
    pub(crate) fn check_acked_delete(&mut self, delete: &ClientDelete) {
        let Some(member) = self.hosts.get(&delete.host).and_then(|h| h.member()) else { return };
        let Ok(entry) = member.store.get(&delete.key) else { return };
        let context = context_of(entry.as_ref());
        let (host, key) = (delete.host, &delete.key);
        let uncovered = delete.deleted_dots.iter().find(|dot| !context.covers(**dot));
        let result = uncovered.map_or(Ok(()), |dot| {
            Err(format!("{host} acknowledged the delete of {dot} of {key}, but has no record of it"))
        });
        self.record_check("knowing", result);
    }
}

// The check named `shown` verifies that quorum reads are fresh. Suppose that, when the read starts, a write
// is on enough disks to overlap with every read quorum. The response must then reflect that write or a write
// that replaced it. With `w=quorum`, `r=quorum` and an unchanged membership, every acknowledged write meets
// this condition.

/// The writes that the response to a quorum read must reflect.
#[derive(Debug)]
pub(crate) struct ReadExpectation {
    dots: Vec<Dot>,
    /// The set of members and the number of data losses at the start of the read. If either changes during
    /// the read, the guarantee does not apply.
    start_state: Option<MembersAndLosses>,
}

impl World {
    /// Computes the expectation for a read that starts now and needs `read_quorum` members.
    pub(crate) fn read_expectation(&self, host: HostId, key: &Key, read_quorum: usize) -> ReadExpectation {
        let Some(start_state) = self.capture_members_and_losses(host) else {
            return ReadExpectation { dots: Vec::new(), start_state: None };
        };
        let Some(cluster) = self.hosts.get(&host).and_then(|h| h.member()).map(|member| member.cluster)
        else {
            return ReadExpectation { dots: Vec::new(), start_state: None };
        };
        let member_count = start_state.membership.len();
        let entries = self.durable_entries_on_members(host, &start_state.membership, key);
        let is_in_every_read_quorum = |dot: Dot| {
            // A floor also covers a write that no other member received before its writer was removed.
            let is_known = |entry: &&Entry| entry.sibling(dot).is_some() || dot.hlc > entry.context().floor();
            let copies =
                entries.iter().filter(is_known).filter(|entry| self.counts_as_copy(entry, dot)).count();
            copies + read_quorum > member_count
        };
        // This is the guarantee as a client sees it: a majority stored the write, and no copy was lost. Two
        // majorities still overlap after one member is added or removed.
        let acked_by_majority = |write: &LedgerWrite| {
            let membership_changes =
                write.members_at_majority_ack.symmetric_difference(&start_state.membership).count();
            !write.members_at_majority_ack.is_empty()
                && !write.lost_a_copy
                && membership_changes <= 1
                && read_quorum > member_count / 2
        };
        let dots = self
            .ledger
            .writes_for_key(cluster, key)
            .filter(|(dot, write)| acked_by_majority(write) || is_in_every_read_quorum(*dot));
        ReadExpectation { dots: dots.map(|(dot, _)| dot).collect(), start_state: Some(start_state) }
    }

    /// Checks the result of a quorum read before it is returned to the client.
    pub(crate) fn check_quorum_read(
        &mut self,
        host: HostId,
        key: &Key,
        expectation: &ReadExpectation,
        stored_entry: Option<&model::Entry>,
    ) {
        let has_changed = self.capture_members_and_losses(host) != expectation.start_state;
        let context = context_of(stored_entry);
        let covers = |dot| context.covers(dot);
        let is_accounted_for = |dot: &Dot| {
            covers(*dot)
                || self.ledger.writes.get(dot).is_none_or(|write| {
                    self.ledger.excuse_absence(*dot, self.max_watermark(write.cluster), &covers)
                })
                || self.ledger.exemptions.excuse(*dot, has_changed.then_some(Exemption::QuorumChanged))
        };
        let missing = expectation.dots.iter().find(|dot| !is_accounted_for(dot));
        let result = missing.map_or(Ok(()), |dot| {
            Err(format!(
                "{host} returned {key} without {dot}, which at least one member of the read quorum must have"
            ))
        });
        self.record_check("shown", result);
    }
}

// The check named `seen` verifies monotonic reads. A read with a context token must return nothing older than
// the writes that the token covers.

impl World {
    /// Checks the result of a read with a context token before it is returned to the client.
    pub(crate) fn check_monotonic_read(
        &mut self,
        host: HostId,
        key: &Key,
        client_context: &ClientContext,
        stored_entry: Option<&Entry>,
    ) {
        let result = self.verify_not_older(host, key, client_context, stored_entry);
        self.record_check("seen", result.map_err(|reason| format!("{host} returned {reason}")));
    }

    fn verify_not_older(
        &self,
        host: HostId,
        key: &Key,
        client_context: &ClientContext,
        stored_entry: Option<&Entry>,
    ) -> Result<(), String> {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return Ok(()) };
        let context = context_of(stored_entry);
        let covers = |dot| context.covers(dot);
        let watermark = self.max_watermark(member.cluster);
        let exemption = |dot: Dot| {
            let write = self.ledger.writes.get(&dot)?;
            write.exemption().or_else(|| self.only_on_removed_members(dot)).or(write.resurrection)
        };
        for (dot, _) in self.ledger.writes_for_key(member.cluster, key) {
            if !client_context.context().covers(dot) {
                continue;
            }
            if !covers(dot)
                && !self.ledger.excuse_absence(dot, watermark, &covers)
                && !self.ledger.exemptions.excuse(dot, exemption(dot))
            {
                return Err(format!("{key} without {dot}, which its client has seen"));
            }
        }
        // Expired siblings may still be stored, but reads do not return them.
        let visibility = self.visibility(host);
        for model::Value { dot, .. } in stored_entry.iter().flat_map(|entry| visibility.values(entry)) {
            let Some(visible_write) = self.ledger.writes.get(&dot) else { continue };
            let client_saw_replacement = |replacement: &&Dot| {
                client_context.context().covers(**replacement)
                    && !self
                        .ledger
                        .exemptions
                        .excuse(dot, exemption(**replacement).or(visible_write.resurrection))
            };
            if let Some(replacement) = visible_write.replaced_by.iter().find(client_saw_replacement) {
                return Err(format!(
                    "{dot} of {key}, but its client has seen {replacement}, which replaced it"
                ));
            }
        }
        Ok(())
    }
}

// The check named `conditions` verifies that a node accepts only one of several writes with the same
// precondition. An `If-None-Match` write must not succeed while a value written at that node is live. An
// `If-Match` write must be the first write at that node to replace the siblings whose entity tags it sends.

impl World {
    /// Checks that no earlier write at the same node invalidated the precondition of a write that succeeded.
    pub(crate) fn check_precondition(
        &mut self,
        request: OpRequest<'_>,
        conditions: &Preconditions,
        dot: Option<Dot>,
    ) {
        let (Some(dot), true) = (dot, *conditions != Preconditions::default()) else { return };
        let OpRequest { host, key, context_token: token, .. } = request;
        let conflicting_write = if conditions.if_none_match.is_some() {
            self.live_value_written_at(host, key, dot)
        } else {
            let matched_dots = token.map(|token| token.returned_dots.clone()).unwrap_or_default();
            let earlier_write_that_matched =
                |matched: &Dot| self.ledger.successful_if_match_writes.get(&(host, *matched)).copied();
            #[cfg(test)]
            crate::cases::Case::SiblingMatchedTwice.mark_if(|| {
                matched_dots
                    .iter()
                    .filter_map(earlier_write_that_matched)
                    .any(|earlier_write| self.is_reflected_in(earlier_write, &matched_dots))
            });
            let conflicting_write = matched_dots
                .iter()
                .filter_map(earlier_write_that_matched)
                // The tags of an earlier write may include a sibling that had not reached this node. That
                // sibling survives, and a client that reads it together with the write's result may send it again.
                .filter(|earlier_write| !self.is_reflected_in(*earlier_write, &matched_dots))
                .find(|earlier_write| !self.value_may_be_gone(host, *earlier_write, dot));
            self.ledger
                .successful_if_match_writes
                .extend(matched_dots.into_iter().map(|matched| ((host, matched), dot)));
            conflicting_write
        };
        let result = conflicting_write.map_or(Ok(()), |conflicting_write| {
            Err(format!(
                "{host} accepted {dot} of {key}, although its precondition was invalidated by \
                 {conflicting_write}"
            ))
        });
        self.record_check("conditions", result);
    }

    /// Returns whether `returned_dots` contains the write `dot`, or a write that replaced it.
    fn is_reflected_in(&self, dot: Dot, returned_dots: &BTreeSet<Dot>) -> bool {
        let mut replacements = self.ledger.writes.get(&dot).into_iter().flat_map(|write| &write.replaced_by);
        returned_dots.contains(&dot) || replacements.any(|replacement| returned_dots.contains(replacement))
    }

    /// Returns the dot of a live value of `key` that was written at this host. Ignores `new_dot`, the write
    /// that is being checked.
    fn live_value_written_at(&self, host: HostId, key: &Key, new_dot: Dot) -> Option<Dot> {
        let cluster = self.hosts.get(&host)?.member()?.cluster;
        // Another member may have stored a decided write before its coordinator.
        let is_local = |write: &LedgerWrite| write.host == host && !write.is_decided;
        let mut local_writes = self
            .ledger
            .writes_for_key(cluster, key)
            .filter(|(dot, write)| is_local(write) && *dot != new_dot);
        local_writes.find(|(dot, _)| !self.value_may_be_gone(host, *dot, new_dot)).map(|(dot, _)| dot)
    }

    /// Returns whether the value written by `dot`, or a value that replaced it, might have been deleted, have
    /// expired or have been lost. Ignores `new_dot`, the write whose precondition is being checked.
    fn value_may_be_gone(&self, host: HostId, dot: Dot, new_dot: Dot) -> bool {
        let now = Hlc::end_of_millisecond(self.expiry_now_ms(host));
        let Some(write) = self.ledger.writes.get(&dot) else { return false };
        let successors = || self.ledger.successors(write).filter(|(dot, _)| *dot != new_dot);
        let writes = || successors().map(|(_, successor)| successor).chain([write]);
        let is_gone = |write: &LedgerWrite| {
            write.value_hash.is_none()
                || write.deleted_without_dot
                || write.expiry.is_expired_at(now)
                || self.ledger.is_expired(write)
        };
        let exemption = |write: &LedgerWrite| {
            write
                .exemption()
                .or(write.lost_a_copy.then_some(Exemption::ConditionAfterDataLoss))
                .or(write.resurrection)
        };
        writes().any(is_gone) || self.ledger.exemptions.excuse(dot, writes().find_map(exemption))
    }
}
