//! The `decided` check: the conditional writes of a key take effect in one order, and their responses agree with it.
//!
//! An attempt *takes effect* when the first store has it, or has an attempt that was built on it. Only then does the ledger get
//! its write, so the other checks apply from that moment. Covering a dot is no evidence, because a later attempt of the
//! same coordinator covers one that has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use gossip::core::{Decision, DecisionError, ReplyId};
use model::{ClusterId, Dot, Entry, Hlc, Key, NodeId, Sibling, TtlAdoption, Value};

use crate::decisions::{DecidedOp, PendingDecision, Response, named_dots};
use crate::exemption::Exemption;
use crate::fault::RoundStep;
use crate::host::HostId;
use crate::ledger::{Author, sibling_fields};
use crate::typed::TypedWrite;
use crate::world::World;

/// One application of a decided request to a copy of its key's entry.
#[derive(Debug)]
pub(crate) struct DecidedAttempt {
    pub(crate) reply: ReplyId,
    pub(crate) host: HostId,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) key: Key,
    pub(crate) op: DecidedOp,
    /// The position that the key's `TypedHistory` has reserved for an increment.
    pub(crate) increment: Option<usize>,
    pub(crate) fence: u64,
    /// The last dot, if the attempt has changed the entry.
    pub(crate) dot: Option<Dot>,
    /// The number that a typed operation returns.
    pub(crate) number: Option<i64>,
    /// The time by which the coordinator judged expiry.
    pub(crate) now: Hlc,
    /// The writes that a put or a delete was intended to replace.
    pub(crate) replaced_dots: BTreeSet<Dot>,
    /// How many of the writes that had taken effect `before` reflects.
    pub(crate) seen_count: usize,
    /// The attempts in `before` that had not taken effect.
    pub(crate) open_predecessors: Vec<Dot>,
    pub(crate) before: Entry,
    pub(crate) after: Entry,
}

/// The decided writes of one key.
#[derive(Debug, Default)]
pub(crate) struct DecidedHistory {
    /// The attempts that have a dot and have not taken effect.
    open: BTreeMap<Dot, Rc<DecidedAttempt>>,
    /// The attempts that have taken effect, in that order.
    pub(crate) order: Vec<(Dot, Rc<DecidedAttempt>)>,
    /// Why the guarantee no longer applies to this key. See `checks::disruptions`.
    pub(crate) exemption: Option<Exemption>,
}

impl DecidedHistory {
    /// Returns the length of the order up to the last write that `entry` has, or has lost to garbage collection.
    pub(crate) fn count_reflected_writes(&self, entry: &Entry, watermark: Hlc) -> usize {
        let is_reflected = |(dot, _): &(Dot, _)| entry.context().covers(*dot) || dot.hlc <= watermark;
        self.order.iter().rposition(is_reflected).map_or(0, |index| index + 1)
    }

    pub(crate) fn open_attempts_in(&self, entry: &Entry) -> Vec<Dot> {
        named_dots(entry).into_iter().filter(|dot| self.open.contains_key(dot)).collect()
    }

    /// Returns the length of the order up to the last write that an attempt has seen.
    fn count_seen_writes(&self, attempt: &DecidedAttempt) -> Result<usize, String> {
        let mut count = attempt.seen_count;
        for dot in &attempt.open_predecessors {
            let index = self.order.iter().position(|(other, _)| other == dot);
            count =
                count.max(1 + index.ok_or_else(|| format!("has seen {dot}, which has not taken effect"))?);
        }
        Ok(count)
    }

    fn effect_of(&self, reply: ReplyId) -> Option<Dot> {
        self.order.iter().find(|(_, attempt)| attempt.reply == reply).map(|(dot, _)| *dot)
    }
}

fn values_at(entry: &Entry, time: Hlc) -> Vec<Value> {
    entry.values_at(time, TtlAdoption::default())
}

impl World {
    /// Notes that a key has a decided request, and returns the number of its decided writes so far.
    pub(crate) fn record_decided_request(&mut self, cluster: ClusterId, key: &Key) -> usize {
        let id = (cluster, key.clone());
        let write_count = self.ledger.decided_histories.entry(id.clone()).or_default().order.len();
        if self.may_quorums_be_disjoint() {
            self.ledger.exempt_decided_key(&id);
        }
        write_count
    }

    pub(crate) fn record_attempt(&mut self, attempt: &Rc<DecidedAttempt>) {
        let Some(dot) = attempt.dot else { return };
        self.trace.log(self.now, || format!("{} attempts {dot} for {:?}", attempt.host, attempt.reply));
        self.check_new_dot(attempt.host, dot);
        if let DecidedOp::Put(..) = attempt.op {
            self.check_not_expired(attempt.host, dot, sibling_fields(&attempt.after, dot).1);
        }
        let history =
            self.ledger.decided_histories.entry((attempt.cluster, attempt.key.clone())).or_default();
        history.open.insert(dot, Rc::clone(attempt));
    }

    /// Lets the attempts take effect that `host` is the first to store.
    pub(super) fn record_stored_attempts(&mut self, host: HostId, id: &(ClusterId, Key), entry: &Entry) {
        let Some(history) = self.ledger.decided_histories.get(id) else { return };
        for dot in history.open_attempts_in(entry) {
            self.take_effect(host, id, dot);
        }
        if values_at(entry, Hlc::ZERO).len() > 1 && self.has_only_decided_writes(id) {
            let reason = format!("{host} has siblings for {}, which has only conditional writes", id.1);
            self.record_decided_check(id, Err(reason));
        }
    }

    fn take_effect(&mut self, host: HostId, id: &(ClusterId, Key), dot: Dot) {
        let history = self.ledger.decided_histories.get_mut(id);
        let Some(attempt) = history.and_then(|history| history.open.remove(&dot)) else { return };
        for predecessor in &attempt.open_predecessors {
            self.take_effect(host, id, *predecessor);
        }
        self.trace.log(self.now, || format!("{dot} of {} takes effect at {host}", id.1));
        let result = self.verify_effect(id, dot, &attempt);
        let result =
            result.map_err(|reason| format!("{dot} of {}, proposed by {}, {reason}", id.1, attempt.host));
        self.record_decided_check(id, result);
        self.add_decided_write_to_ledger(dot, &attempt);
        let history = self.ledger.decided_histories.entry(id.clone()).or_default();
        history.order.push((dot, attempt));
        if history.exemption.is_some() {
            self.ledger.exempt_decided_key(id);
        } else {
            self.stats.decided_writes += 1;
        }
        self.trigger_step_faults(host, RoundStep::Store);
    }

    fn verify_effect(&self, id: &(ClusterId, Key), dot: Dot, attempt: &DecidedAttempt) -> Result<(), String> {
        let Some(history) = self.ledger.decided_histories.get(id) else { return Ok(()) };
        if let Some(other) = history.effect_of(attempt.reply) {
            return Err(format!("takes effect although its request has already done so as {other}"));
        }
        match self.ledger.decided_responses.get(&attempt.reply) {
            None | Some(Response::Failed(DecisionError::OutcomeUnknown)) => {}
            Some(response) => return Err(format!("takes effect after the response {response:?}")),
        }
        let watermark = self.max_watermark(attempt.cluster);
        if dot.hlc <= watermark {
            return Err(format!(
                "takes effect below the watermark {watermark}, so peers treat it as replaced"
            ));
        }
        if let Some((last_dot, last)) = history.order.last() {
            if history.count_seen_writes(attempt)? < history.order.len() {
                return Err(format!("has not seen {last_dot}, so both have won"));
            }
            if attempt.fence <= last.fence {
                return Err(format!("has a fencing token that does not exceed that of {last_dot}"));
            }
        }
        self.verify_observation(id, attempt, history.order.len())
    }

    fn has_only_decided_writes(&self, (cluster, key): &(ClusterId, Key)) -> bool {
        self.ledger.writes_for_key(*cluster, key).all(|(_, write)| write.is_decided)
    }

    /// Verifies that an attempt on a key without plain writes has found exactly what the first `seen_count` writes have left.
    /// With the order of the writes, this makes the history linearizable.
    fn verify_observation(
        &self,
        id: &(ClusterId, Key),
        attempt: &DecidedAttempt,
        seen_count: usize,
    ) -> Result<(), String> {
        let Some(history) = self.ledger.decided_histories.get(id) else { return Ok(()) };
        if !self.has_only_decided_writes(id) {
            return Ok(());
        }
        let seen = history.order.get(..seen_count).unwrap_or_default();
        let state = seen.last().map(|(_, last)| last.after.clone()).unwrap_or_default();
        let time = attempt.now.max(self.ledger.horizon(attempt.cluster));
        // The hash of a counter also changes when a reset marker expires.
        let describe = |entry| {
            Vec::from_iter(
                values_at(entry, time).into_iter().map(|value| (value.dot, value.contents, value.ttl)),
            )
        };
        let (expected, found) = (describe(&state), describe(&attempt.before));
        if expected != found {
            let is_late_extension = |(dot, write): &&(Dot, Rc<DecidedAttempt>)| {
                let is_revived = |old: &Sibling| {
                    old.expiry().is_expired_at(dot.hlc.min(time))
                        && write.after.sibling(old.dot()).is_some_and(|new| new.expiry() > old.expiry())
                };
                write.before.siblings().iter().any(is_revived)
            };
            return match seen.iter().find(is_late_extension) {
                Some((dot, _)) if self.ledger.exemptions.excuse(*dot, Some(Exemption::LateExtension)) => {
                    Ok(())
                }
                _ => Err(format!("has found {found:?} instead of {expected:?}")),
            };
        }
        let (Some(index), Some(number)) =
            (attempt.increment, attempt.number.filter(|_| attempt.dot.is_some()))
        else {
            return Ok(());
        };
        let count = |entry: &Entry| {
            values_at(entry, attempt.now).last().and_then(|value| value.contents.as_integer()).unwrap_or(0)
        };
        let sum = count(&attempt.before) + (1 << (2 * index));
        if i128::from(number) == sum && count(&attempt.after) == sum {
            Ok(())
        } else {
            Err(format!("returns {number} and leaves {} instead of {sum}", count(&attempt.after)))
        }
    }

    fn add_decided_write_to_ledger(&mut self, dot: Dot, attempt: &DecidedAttempt) {
        let DecidedAttempt { host, node, cluster, key, increment, now, before, after, .. } = attempt;
        let author = Author { host: *host, node: *node, cluster: *cluster, is_decided: true };
        match attempt.op {
            DecidedOp::Typed(op) => {
                let write = TypedWrite { op: Some(op), increment: *increment, dot, now: *now, before, after };
                self.add_typed_write(author, key, &write);
            }
            _ => self.add_write(author, key, dot, sibling_fields(after, dot), &attempt.replaced_dots),
        }
    }

    /// Checks the response to a decided request, and acknowledges its write.
    pub(crate) fn check_decision(
        &mut self,
        host: HostId,
        reply: ReplyId,
        pending: &PendingDecision,
        result: Result<Decision, DecisionError>,
    ) {
        let id = (pending.cluster, pending.key.clone());
        let attempt = result.ok().and_then(|decision| pending.attempts.get(&decision.attempt));
        let response = match (result, attempt) {
            (Err(error), _) => Response::Failed(error),
            (Ok(_), Some(attempt)) => attempt.dot.map_or(Response::Unchanged, Response::Written),
            (Ok(_), None) => {
                return self
                    .record_check("decided", Err(format!("{host} reports an attempt that it has not made")));
            }
        };
        self.trace.log(self.now, || format!("client of {reply:?} at {host}: {response:?}"));
        self.ledger.decided_responses.insert(reply, response);
        let verified = self.verify_response(&id, reply, response).and_then(|()| {
            attempt.map_or(Ok(()), |attempt| {
                self.verify_counted_attempt(&id, attempt, pending.earlier_write_count)
            })
        });
        let describe =
            |reason| format!("a request for {} at {host} with the response {response:?} {reason}", id.1);
        self.record_decided_check(&id, verified.map_err(describe));
        let Some(attempt) = attempt else { return };
        let is_exempt =
            self.ledger.decided_histories.get(&id).is_some_and(|history| history.exemption.is_some());
        if !is_exempt {
            self.check_quorum_read(host, &pending.key, &pending.expectation, Some(&attempt.before));
        }
        let Some(dot) = attempt.dot else { return };
        self.ledger.end_exemption_of_stored_write(dot);
        self.last_write_id += 1;
        self.acknowledge(host, self.last_write_id, Some(dot));
    }

    /// Verifies that a request has taken effect as often as its response says.
    fn verify_response(
        &self,
        id: &(ClusterId, Key),
        reply: ReplyId,
        response: Response,
    ) -> Result<(), String> {
        let effect = self.ledger.decided_histories.get(id).and_then(|history| history.effect_of(reply));
        match (response, effect) {
            (Response::Failed(DecisionError::OutcomeUnknown), _) => Ok(()),
            (Response::Written(dot), Some(effect)) if dot == effect => Ok(()),
            (_, Some(effect)) => Err(format!("has taken effect as {effect}")),
            (Response::Written(_), None) => Err("has not taken effect".into()),
            (_, None) => Ok(()),
        }
    }

    fn verify_counted_attempt(
        &self,
        id: &(ClusterId, Key),
        attempt: &DecidedAttempt,
        earlier_write_count: usize,
    ) -> Result<(), String> {
        let Some(history) = self.ledger.decided_histories.get(id) else { return Ok(()) };
        let seen_count = history.count_seen_writes(attempt)?;
        if let Some((dot, _)) = history.order.get(seen_count..earlier_write_count).and_then(<[_]>::first) {
            return Err(format!("has missed {dot}, which had taken effect before it started"));
        }
        self.verify_observation(id, attempt, seen_count)
    }

    fn record_decided_check(&mut self, id: &(ClusterId, Key), result: Result<(), String>) {
        let exemption = self.ledger.decided_histories.get(id).and_then(|history| history.exemption);
        match (result, exemption) {
            (Err(reason), Some(exemption)) => {
                self.trace.log(self.now, || format!("excused: {reason}"));
                self.ledger.exemptions.record(exemption);
                self.ledger.excuse_all_writes_of(id, exemption);
            }
            (result, _) => self.record_check("decided", result),
        }
    }

    /// Verifies that no request waits and no slot is left, except in a cluster that lacks a member.
    pub(super) fn verify_decisions_settled(&self) -> Result<(), String> {
        if self.ledger.decided_histories.is_empty() {
            return Ok(());
        }
        let blocked = self.gc_blocked_clusters();
        for (host, _, member) in self.serving_members() {
            if !member.decisions.pending.is_empty() {
                return Err(format!("{host} has not answered a conditional write"));
            }
            // The first row records a loss of votes.
            let has_slot =
                member.store.read_slot_rows().is_ok_and(|rows| rows.iter().any(|(row, _)| *row > 0));
            if has_slot && !blocked.contains(&member.cluster) {
                return Err(format!("{host} still has a slot"));
            }
        }
        Ok(())
    }

    /// Makes the final checks require every write that has taken effect, even if its client has had no response.
    pub(super) fn acknowledge_all_decided_writes(&mut self) {
        let blocked = self.gc_blocked_clusters();
        for write in self.ledger.writes.values_mut() {
            write.acknowledged |= write.is_decided && !blocked.contains(&write.cluster);
        }
    }
}
