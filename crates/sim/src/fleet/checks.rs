//! The invariant checks of followers that run after each step.
//!
//! | check | invariant |
//! |---|---|
//! | `monotonic` | A value disappears only if it was replaced or has expired, and it never comes back. |
//! | `complete` | The replica reflects every write up to the watermark that the follower states. |
//! | `staleness` | The replica reflects every write that a majority had as long ago as the follower states. |
//! | `lineage` | Only a reset moves a follower to another cluster or generation. |
//! | `watches` | No two runs of a store share the ID that watches resume with. |
//! | `blocked` | A follower that is blocked gives a reason. |
//! | `window` | The data in flight to a child is bounded. |
//! | `scope` | A replica has only the keys of its scope, which includes that of the follower. |
//! | `token` | A token goes only over HTTPS, to a seed or a rightful relay. A revoked token receives nothing. |
//!
//! A replica *reflects* a write if it shows the write's value, unless that was replaced or has expired, and
//! shows no value that the write replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use follow::{BLOCKED_AFTER, Lineage, ServedReplica, WINDOW_BYTES, replicates};
use model::{Dot, Ttl};
use storage::Seq;

use super::{FollowerId, Node};
use crate::exemption::Exemption;
use crate::ledger::LedgerWrite;
use crate::world::World;

/// The size of the largest value in a run with followers.
pub(super) const VALUE_BYTES_MAX: u32 = 300 << 10;
/// The frames that an upstream produces in one step may exceed its window by this much.
const WINDOW_EXCESS_MAX: u64 = 2 << 20;
/// An upstream must stop sending this many heartbeat intervals after a revocation, plus `REVOCATION_DELAY_MAX`.
/// It takes three intervals to notice a silent child.
const REVOCATION_INTERVALS_MAX: u32 = 4;
/// The time for which frames can wait for a paused member or its disk.
const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(60);

/// What clients have seen at a follower since its disk last lost data.
pub(super) struct ObservedReplica {
    served: ServedReplica,
    last_seq: Option<Seq>,
    /// The simulated time from which the stated staleness counts.
    fresh_as_of: Option<Duration>,
    /// The values in the replica, with their TTLs.
    shown: BTreeMap<Dot, Ttl>,
    removed: BTreeSet<Dot>,
}

type CheckResult = Result<(), (&'static str, String)>;

impl World {
    /// Checks the replica that a follower serves.
    pub(super) fn check_follower(&mut self, id: FollowerId) {
        if self.fleet.config.skips_step_checks {
            return;
        }
        let Some(host) = self.fleet.followers.get_mut(&id) else { return };
        let Some(process) = &host.process else { return };
        let previous = host.observed.take();
        // These checks read all records, which a damaged store refuses.
        let Some(served) = process.follower.served().filter(|served| !served.store.has_found_damage()) else {
            return;
        };
        let own_scope = host.settings.scope.as_ref();
        if served.scope.as_ref().is_some_and(|scope| own_scope.is_none_or(|own| !scope.includes(own))) {
            return self
                .record_check("scope", Err(format!("{id} serves a store that lacks some of its prefixes")));
        }
        let staleness = served.staleness(self.now - process.started_at);
        let fresh_as_of = staleness.and_then(|staleness| self.now.checked_sub(staleness));
        match self.observe(previous, served, fresh_as_of) {
            Ok(observed) => {
                if let Some(host) = self.fleet.followers.get_mut(&id) {
                    host.observed = Some(observed);
                }
            }
            Err((check, reason)) => self.record_check(check, Err(format!("{id} {reason}"))),
        }
    }

    fn observe(
        &mut self,
        previous: Option<ObservedReplica>,
        served: ServedReplica,
        fresh_as_of: Option<Duration>,
    ) -> Result<ObservedReplica, (&'static str, String)> {
        let is_new_run = previous.as_ref().is_none_or(|old| !Arc::ptr_eq(&old.served.store, &served.store));
        if let Some(old) = &previous {
            verify_lineage(old.served.lineage, served.lineage)?;
        }
        if is_new_run {
            if self.fleet.run_ids.contains(&served.run_id) {
                return Err(("watches", "accepts the event IDs of another run of a store".into()));
            }
            self.fleet.run_ids.push(served.run_id);
        }
        let mut observed = previous
            .filter(|old| old.served.lineage == served.lineage && old.served.scope == served.scope)
            .unwrap_or_else(|| ObservedReplica {
                served: served.clone(),
                last_seq: None,
                fresh_as_of: None,
                shown: BTreeMap::new(),
                removed: BTreeSet::new(),
            });
        let last_seq = Some(served.store.last_seq());
        let has_changed = is_new_run || observed.last_seq != last_seq;
        // The staleness is rounded to milliseconds, so `fresh_as_of` varies slightly without a new round.
        let is_fresher = fresh_as_of > observed.fresh_as_of.map(|as_of| as_of + Duration::from_millis(1));
        if !has_changed && !is_fresher && observed.served.watermark == served.watermark {
            return Ok(observed);
        }
        (observed.served, observed.last_seq, observed.fresh_as_of) = (served, last_seq, fresh_as_of);
        self.stats.checks += 1;
        if has_changed {
            self.verify_monotonic(&mut observed)?;
        }
        self.verify_claims(&observed)?;
        Ok(observed)
    }

    /// Reads all values, and compares them with those of the previous step.
    fn verify_monotonic(&self, observed: &mut ObservedReplica) -> CheckResult {
        let page = observed.served.store.read_range(None, 0, u64::MAX, usize::MAX, usize::MAX);
        let rows = page.map_err(|error| ("monotonic", format!("cannot read its store: {error}")))?.rows;
        let mut shown = BTreeMap::new();
        for (key, stored) in &rows {
            if !replicates(observed.served.scope.as_ref(), key.as_bytes()) {
                return Err(("scope", format!("stores {key}, which is outside its scope")));
            }
            for sibling in stored.entry.siblings() {
                let dot = sibling.dot();
                let is_as_written = |write: &&LedgerWrite| write.key == *key && write.has_created(sibling);
                let Some(write) = self.ledger.writes.get(&dot).filter(is_as_written) else {
                    return Err(("monotonic", format!("shows {dot} of {key}, which no client wrote")));
                };
                if observed.removed.contains(&dot)
                    && !sibling.expiry().is_expired_at(self.ledger.horizon(write.cluster))
                    && !self.ledger.exemptions.excuse(dot, self.reappearance_exemption(dot, write))
                {
                    return Err(("monotonic", format!("shows {dot} of {key} again after it had removed it")));
                }
                shown.insert(dot, sibling.ttl());
            }
        }
        for (dot, ttl) in observed.shown.iter().filter(|(dot, _)| !shown.contains_key(dot)) {
            if let Some(write) = self.ledger.writes.get(dot)
                && self.is_current_value(write)
                && !self.ledger.exemptions.excuse(*dot, self.lost_write_exemption(*dot))
                && !self.excuse_expiry_at_follower(*dot, write, *ttl)
            {
                let reason = format!("removed {dot} of {}, which is neither replaced nor expired", write.key);
                return Err(("monotonic", reason));
            }
            observed.removed.insert(*dot);
        }
        observed.shown = shown;
        Ok(())
    }

    /// Verifies the follower's watermark and its staleness bound.
    fn verify_claims(&self, observed: &ObservedReplica) -> CheckResult {
        let ObservedReplica { served, shown, fresh_as_of, .. } = observed;
        // The replica does not reflect the write `dot`, which matters only if one of its claims includes that write.
        let verify = |dot: Dot,
                      write: &LedgerWrite,
                      is_watermark_binding: bool,
                      exemption: &dyn Fn() -> Option<Exemption>| {
            let key = &write.key;
            let violation = if dot.hlc <= served.watermark && is_watermark_binding {
                let watermark = served.watermark;
                ("complete", format!("states the watermark {watermark}, but does not reflect {dot} of {key}"))
            } else if let Some(as_of) = *fresh_as_of
                && let Some(reached_at) = self.majority_reached_before(dot, as_of)
            {
                let (stated, actual) = (self.now - as_of, self.now - reached_at);
                let reason = format!(
                    "states a staleness of {stated:.3?}, but does not reflect {dot} of {key}, which a majority had \
                     {actual:.3?} ago"
                );
                ("staleness", reason)
            } else {
                return Ok(());
            };
            let exemption = write.exemption().or_else(|| self.lost_write_exemption(dot)).or_else(exemption);
            if self.ledger.exemptions.excuse(dot, exemption) { Ok(()) } else { Err(violation) }
        };
        let if_expired = |write, exemption| self.ledger.is_expired(write).then_some(exemption);
        for (dot, write) in &self.ledger.writes {
            if write.cluster == served.lineage.cluster
                && replicates(served.scope.as_ref(), write.key.as_bytes())
                && self.is_current_value(write)
                && !shown.contains_key(dot)
            {
                verify(*dot, write, true, &|| if_expired(write, Exemption::MissedExtension))?;
            }
        }
        let shown_writes = shown.keys().filter_map(|dot| self.ledger.writes.get_key_value(dot));
        for (dot, write) in
            shown_writes.filter(|(_, write)| !self.ledger.is_expired_despite_extensions(write))
        {
            let exemption = || write.resurrection.or(if_expired(write, Exemption::ExpiredValueReturns));
            for (successor_dot, successor) in
                write.replaced_by.iter().filter_map(|dot| self.ledger.writes.get_key_value(dot))
            {
                verify(*successor_dot, successor, dot.hlc <= served.watermark, &exemption)?;
            }
        }
        Ok(())
    }

    /// Returns whether a write's value is neither replaced nor expired.
    fn is_current_value(&self, write: &LedgerWrite) -> bool {
        write.replaced_by.is_empty()
            && write.value_hash.is_some()
            && !write.deleted_without_dot
            && !self.ledger.is_expired_despite_extensions(write)
    }

    /// Returns an exemption if the members have lost a write that a follower could have received.
    pub(super) fn lost_write_exemption(&self, dot: Dot) -> Option<Exemption> {
        let write = self.ledger.writes.get(&dot)?;
        let was_never_durable = write.loss == Some(Exemption::NeverAcknowledged) && !write.lost_a_copy;
        (!was_never_durable && self.is_lost_to_members(dot)).then_some(Exemption::FollowerHasLostWrite)
    }

    /// Returns the exemption under which a follower may show a value again. A lost write comes and goes as the follower
    /// changes its upstream, and it hides the values that it replaced until the watermark passes it.
    fn reappearance_exemption(&self, dot: Dot, write: &LedgerWrite) -> Option<Exemption> {
        let mut dots = std::iter::once(dot).chain(self.ledger.successors(write).map(|(dot, _)| dot));
        dots.find_map(|dot| self.lost_write_exemption(dot))
            .or(write.resurrection)
            .or(self.ledger.is_expired(write).then_some(Exemption::ExpiredValueReturns))
    }

    pub(super) fn check_blocked_report(&mut self, id: FollowerId) {
        let Some(host) = self.fleet.followers.get(&id).filter(|_| !self.fleet.config.skips_step_checks)
        else {
            return;
        };
        // A follower that was asleep has had no chance to fail.
        let Some(process) = host
            .process
            .as_ref()
            .filter(|process| self.now >= process.started_at.max(host.paused_until) + BLOCKED_AFTER)
        else {
            return;
        };
        let status = process.follower.status();
        if status.is_blocked(self.now - process.started_at) && status.failures.is_empty() {
            self.record_check(
                "blocked",
                Err(format!("{id} has had no upstream for a minute, but gives no reason")),
            );
        }
    }

    /// Checks a node to which a follower is about to send its token.
    pub(super) fn check_token_recipient(&mut self, id: FollowerId, recipient: Node, url: &str) {
        let is_a_seed = || self.fleet.followers.values().any(|host| host.settings.seeds.contains(&recipient));
        let may_relay = match recipient {
            Node::Member(_) => true,
            Node::Follower(relay) => self.fleet.tokens.get(&relay).is_some_and(|token| token.may_relay),
        };
        let result = if !url.starts_with("https://") {
            Err(format!("{id} sends its token to {url} without encryption"))
        } else if !may_relay && !is_a_seed() {
            Err(format!("{id} sends its token to {recipient}, which lacks the relay right"))
        } else {
            Ok(())
        };
        self.record_check("token", result);
    }

    /// Checks a stream on which `upstream` has just sent frames to a child.
    pub(super) fn check_bytes_in_flight(&mut self, upstream: Node, child: FollowerId, bytes: usize) {
        if bytes as u64 > WINDOW_BYTES + WINDOW_EXCESS_MAX {
            self.record_check("window", Err(format!("{upstream} has {bytes} bytes in flight to {child}")));
        }
    }

    /// Checks that a follower whose token is revoked has lost its upstream in time.
    pub(super) fn check_revocation(&mut self, id: FollowerId) {
        let (Some(token), Some(host)) = (self.fleet.tokens.get(&id), self.fleet.followers.get(&id)) else {
            return;
        };
        if !token.revoked.contains(&self.now) {
            return;
        }
        let delay_max = host.settings.heartbeat_interval * REVOCATION_INTERVALS_MAX + REVOCATION_DELAY_MAX;
        if self.now > token.revoked.start.max(host.paused_until) + delay_max
            && let Some(link) = self.follower(id).and_then(|follower| follower.status().link)
        {
            self.record_check("token", Err(format!("{id} still follows {} with a revoked token", link.url)));
        }
    }
}

fn verify_lineage(old: Lineage, new: Lineage) -> CheckResult {
    let is_reset = match old.cluster == new.cluster {
        true => new.generation >= old.generation,
        false => new.replaces == Some(old.cluster),
    };
    let reason =
        || format!("replaced the data of cluster {} by that of {} without a reset", old.cluster, new.cluster);
    if is_reset { Ok(()) } else { Err(("lineage", reason())) }
}
