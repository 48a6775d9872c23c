//! Enumerates the short histories of one key on three members and a follower, and compares each result with the
//! [`reference`] model.
//!
//! A history starts with a value that all members have. Each further step is a request at any member, which has first
//! received any subset of the earlier results, or a wait until the short TTLs have expired. The watermark stays at the
//! start, as in a partition, but the expiry horizon advances. After each step, the members' entries are delivered in
//! every order.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod product;
mod reference;

use std::collections::BTreeMap;

use gossip::rules::{Rule, Rules};
use model::{Entry, Hlc};

use crate::product::Cluster;
use crate::reference::Request::{
    AddElement, Delete, ImportCounter, ImportHash, Increment, Put, RemoveElement, RemoveField, Restore,
    SetEx, SetField, UpdateTtl,
};
use crate::reference::{Data, Event, History, Key, MergeRule, Request, Value};

const STEP_MS: u64 = 1_000;
const SHORT: u64 = 100_000;
const LONG: u64 = 1_000_000;
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

const STRING_REQUESTS: &[Request] = &[
    Put(None),
    Put(Some(SHORT)),
    SetEx(SHORT),
    Delete,
    Increment(None),
    Increment(Some(SHORT)),
    UpdateTtl(Some(LONG)),
    UpdateTtl(None),
    ImportCounter,
    Restore,
];
const HASH_REQUESTS: &[Request] = &[
    Put(None),
    SetEx(SHORT),
    Delete,
    SetField('a'),
    SetField('b'),
    RemoveField('a'),
    UpdateTtl(Some(SHORT)),
    UpdateTtl(None),
    ImportHash,
    Restore,
];
const SET_REQUESTS: &[Request] = &[
    Delete,
    AddElement('a'),
    AddElement('b'),
    RemoveElement('a'),
    SetField('a'),
    UpdateTtl(Some(LONG)),
    Restore,
];

/// An entry, and the events that it reflects.
#[derive(Clone, Default)]
struct Replica {
    entry: Entry,
    seen: u32,
}

#[derive(Clone)]
struct State {
    cluster: Cluster,
    history: History,
    members: [Replica; 3],
    /// The entry after each request, which may reach any member at any later time.
    messages: Vec<Replica>,
    /// The number of members that have coordinated a request. The others are interchangeable.
    active_members: usize,
    export: Entry,
    time: u64,
    has_waited: bool,
}

impl State {
    /// Runs requests that reach all members, and then exports the key.
    fn start(requests: &[Request], cluster: Cluster) -> Self {
        let mut state = Self {
            cluster,
            history: History::default(),
            members: Default::default(),
            messages: Vec::new(),
            active_members: 0,
            export: Entry::default(),
            time: STEP_MS,
            has_waited: false,
        };
        for request in requests {
            state = state.after_request(*request, 0, state.members[0].clone()).unwrap().unwrap();
        }
        state.members = [(); 3].map(|()| state.members[0].clone());
        state.messages.clear();
        state.export = state.members[0].entry.clone();
        state.history.exported = state.cluster.read(&state.export, state.time).pop();
        state.cluster = cluster.with_bounds(Hlc::new(state.time - 1, 0), Hlc::new(state.time - 1, 0));
        state
    }

    /// Runs a request on `replica`, which becomes the state of `member`. Returns `None` if nothing changes.
    ///
    /// Unless the key has siblings, the coordinator must behave exactly like the single copy.
    fn after_request(
        &self,
        request: Request,
        member: usize,
        replica: Replica,
    ) -> Result<Option<Self>, String> {
        let (index, time, seen) = (self.history.events.len(), self.time, replica.seen);
        let mut event = Event { request, index, member, time, seen, expiry: None, sets_ttl: false };
        let entry = self.cluster.execute(&replica.entry, &event, &self.export);
        let mut before = self.cluster.read(&replica.entry, time);
        let after = entry.as_ref().map(|entry| self.cluster.read(entry, time));
        let old_expiry = before.last().and_then(|value| value.expiry);
        event.expiry = after.as_ref().and_then(|values| values.last()?.expiry);
        event.sets_ttl = matches!(request, Put(_) | SetEx(_) | Delete | UpdateTtl(_) | Restore)
            || (matches!(request, Increment(_)) && event.expiry.is_some() && event.expiry != old_expiry);
        let is_import_or_removal =
            matches!(request, ImportCounter | ImportHash | RemoveField(_) | RemoveElement(_));
        if before.len() <= 1
            && !is_import_or_removal
            && !self.history.deleted_put_expiries(seen).any(|expiry| expiry == old_expiry)
        {
            let mut key = Key::new(before.pop());
            let expected =
                key.apply(&event, self.history.exported.as_ref()).then(|| Vec::from_iter(key.value));
            if after != expected {
                return Err(format!(
                    "{request:?} at member {member} gives {after:?} instead of {expected:?}"
                ));
            }
        }
        let Some(entry) = entry.filter(|entry| *entry != replica.entry) else { return Ok(None) };
        let mut next = self.clone();
        next.history.events.push(event);
        next.members[member] = Replica { entry, seen: event.seen | 1 << event.index };
        next.messages.push(next.members[member].clone());
        next.active_members = self.active_members.max(member + 1);
        next.time += STEP_MS;
        Ok(Some(next))
    }

    fn after_wait(&self) -> Self {
        let mut next = Self { time: self.time + 2 * SHORT, has_waited: true, ..self.clone() };
        next.cluster = self.cluster.with_bounds(self.cluster.bounds.watermark, Hlc::new(next.time - 1, 0));
        next.members = self.members.clone().map(|member| next.deliver(member, &Replica::default()));
        // No message is in flight for so long, but every member can still send its entry.
        next.messages = next.members[..self.active_members].to_vec();
        next
    }

    fn deliver(&self, local: Replica, message: &Replica) -> Replica {
        Replica { entry: self.cluster.merge(local.entry, &message.entry), seen: local.seen | message.seen }
    }

    /// Returns the distinct states that a member can reach by receiving messages.
    fn reachable(&self, member: usize) -> Vec<Replica> {
        let mut replicas = vec![self.members[member].clone()];
        for message in &self.messages {
            for replica in replicas.clone() {
                let merged = self.deliver(replica, message);
                if replicas.iter().all(|other| other.entry != merged.entry) {
                    replicas.push(merged);
                }
            }
        }
        replicas
    }

    /// Checks the result of delivering everything, and returns the merge rule that explains it, if it needs one.
    fn check(&self) -> Result<Option<MergeRule>, String> {
        let converged = self.check_convergence()?;
        let values = self.cluster.read(&converged.entry, self.time);
        let rule = self.history.explain(values.last(), self.time)?;
        self.check_siblings(&values)?;
        self.check_expiry(&converged.entry)?;
        let request = match values.last().map(|value| &value.data) {
            None | Some(Data::Number(_)) => Increment(None),
            Some(Data::Hash(_)) => SetField('z'),
            Some(Data::Set(_)) => AddElement('z'),
        };
        let later = self.after_request(request, 2, converged)?.ok_or("a later write was rejected")?;
        later
            .check_expiry(&later.members[2].entry)
            .map_err(|reason| format!("after a later write, {reason}"))?;
        Ok(rule)
    }

    /// Every order must give the same entry. A follower that changes its upstream must return what a member would.
    fn check_convergence(&self) -> Result<Replica, String> {
        let mut converged: Option<Replica> = None;
        for order in ORDERS {
            let (mut member, mut follower) = (Replica::default(), Entry::default());
            for source in order.map(|index| &self.members[index]) {
                member = self.deliver(member, source);
                follower = self.cluster.follow(follower, &source.entry);
                let [expected, actual] =
                    [&member.entry, &follower].map(|entry| self.cluster.read(entry, self.time));
                if actual != expected {
                    return Err(format!(
                        "a follower of {order:?} returns {actual:?} instead of {expected:?}"
                    ));
                }
            }
            if self.cluster.follow(follower, &member.entry) != member.entry {
                return Err(format!("a follower of {order:?} does not converge"));
            }
            if converged.get_or_insert_with(|| member.clone()).entry != member.entry {
                return Err(format!("the order {order:?} gives another entry"));
            }
        }
        Ok(converged.unwrap())
    }

    /// A value that nothing has replaced is at least a sibling, and no sibling outlives a later `SET` with a TTL.
    fn check_siblings(&self, values: &[Value]) -> Result<(), String> {
        let events = &self.history.events;
        let includes = |value: &Value, event: &Event| matches!(value.data, Data::Number(sum) if sum / 1_000 == event.amount() / 1_000);
        let has_ttl = |event: &Event| {
            matches!(event.request, SetEx(_) | UpdateTtl(Some(_)) | Increment(Some(_)) | Restore)
        };
        for event in events.iter().filter(|event| events.iter().all(|other| !other.has_seen(event))) {
            let may_have_expired = self.has_waited && events[event.index..].iter().any(has_ttl);
            if event.request == Put(None)
                && !may_have_expired
                && !values.iter().any(|value| includes(value, event))
            {
                return Err(format!("the value of request {} is lost: {values:?}", event.index));
            }
            if let (SetEx(_), Some(winner @ Value { expiry: Some(expiry), .. })) =
                (event.request, values.last())
                && event.index + 1 == events.len()
                && includes(winner, event)
                && values.iter().any(|value| value.is_visible_at(*expiry))
            {
                return Err(format!("an older value returns when the winner expires: {values:?}"));
            }
        }
        Ok(())
    }

    /// The winner must stay whole until the time that it announces, and garbage collection must change no result.
    fn check_expiry(&self, entry: &Entry) -> Result<(), String> {
        let values = self.cluster.read(entry, self.time);
        for time in [self.time, self.time + 2 * SHORT, self.time + 2 * LONG] {
            let remaining = self.cluster.read(entry, time);
            let is_as_announced = match values.last() {
                Some(winner) if winner.is_visible_at(time) => remaining.last() == Some(winner),
                _ => remaining.len() == values.iter().filter(|value| value.is_visible_at(time)).count(),
            };
            if !is_as_announced {
                return Err(format!("{values:?} becomes {remaining:?} at {time}"));
            }
            let cluster = self.cluster.with_bounds(Hlc::new(time, 0), Hlc::new(time, 0));
            let collected = self.cluster.read(&cluster.collect_garbage(entry.clone()), time);
            if collected != remaining {
                return Err(format!("garbage collection turns {remaining:?} into {collected:?} at {time}"));
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct Report {
    /// The number of histories that each rule explains. `None` stands for a serial order.
    explained: BTreeMap<Option<MergeRule>, usize>,
    /// Each violation, after the length of its history.
    violations: Vec<(usize, String)>,
}

impl Report {
    /// Checks `state`, and all histories that continue it with up to `depth` of the `requests`.
    fn explore(&mut self, state: &State, requests: &[Request], depth: usize) {
        match state.check() {
            Ok(rule) => *self.explained.entry(rule).or_default() += 1,
            Err(reason) => return self.record_violation(state, &reason),
        }
        if !state.has_waited {
            self.explore(&state.after_wait(), requests, depth);
        }
        for member in (0..3.min(state.active_members + 1)).filter(|_| depth > 0) {
            for replica in state.reachable(member) {
                for request in requests {
                    match state.after_request(*request, member, replica.clone()) {
                        Ok(next) => {
                            next.into_iter().for_each(|next| self.explore(&next, requests, depth - 1))
                        }
                        Err(reason) => self.record_violation(state, &reason),
                    }
                }
            }
        }
    }

    fn record_violation(&mut self, state: &State, reason: &str) {
        let describe = |event: &Event| {
            format!(
                "{:?} at member {}, time {}, seen {:b}; ",
                event.request, event.member, event.time, event.seen
            )
        };
        let events: String = state.history.events.iter().map(describe).collect();
        self.violations
            .push((state.history.events.len(), format!("{events}at time {}: {reason}", state.time)));
    }
}

fn enumerate(start: &[Request], requests: &[Request], depth: usize, cluster: Cluster) -> Report {
    let mut report = Report::default();
    report.explore(&State::start(start, cluster), requests, depth);
    report.violations.sort_by_key(|(length, _)| *length);
    report
}

fn assert_all_explained(depth: usize) {
    let starts: [(&[Request], _); 9] = [
        (&[], STRING_REQUESTS),
        (&[Put(Some(SHORT))], STRING_REQUESTS),
        (&[Put(None), Put(Some(SHORT))], STRING_REQUESTS),
        (&[Increment(None)], STRING_REQUESTS),
        (&[Increment(Some(SHORT))], STRING_REQUESTS),
        (&[], HASH_REQUESTS),
        (&[SetField('a')], HASH_REQUESTS),
        (&[SetField('a'), UpdateTtl(Some(SHORT))], HASH_REQUESTS),
        (&[AddElement('a'), UpdateTtl(Some(SHORT))], SET_REQUESTS),
    ];
    let mut violation_count = 0;
    for ((start, requests), removes_expired) in
        starts.into_iter().flat_map(|start| [(start, false), (start, true)])
    {
        let cluster = Cluster { removes_expired, ..Cluster::default() };
        let Report { explained, violations } = enumerate(start, requests, depth, cluster);
        println!("after {start:?}: {} violations, and {explained:?}", violations.len());
        violations.iter().take(10).for_each(|(_, violation)| println!("  {violation}"));
        violation_count += violations.len();
    }
    assert_eq!(violation_count, 0);
}

#[test]
fn every_history_of_two_requests_is_explained() {
    assert_all_explained(2);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn every_history_of_three_requests_is_explained() {
    assert_all_explained(3);
}

#[test]
fn the_enumeration_notices_a_disabled_rule() {
    for (rule, start, requests) in [
        (Rule::TtlUpdateKeepsDot, &[Put(None)][..], STRING_REQUESTS),
        (Rule::ComponentWithoutTtlAdoptsTtl, &[], STRING_REQUESTS),
        (Rule::ComponentAdoptsLaterTtl, &[Increment(Some(SHORT))], STRING_REQUESTS),
        (Rule::ResetLeavesMarkers, &[Increment(None)], STRING_REQUESTS),
        (Rule::SiblingPerField, &[SetField('a')], HASH_REQUESTS),
    ] {
        let cluster = Cluster { rules: Rules::default().without(rule), ..Cluster::default() };
        let report = enumerate(start, requests, 2, cluster);
        assert!(!report.violations.is_empty(), "nothing fails without {rule}");
    }
}

#[test]
fn ttls_of_concurrent_writes_and_deletes_are_explained() {
    let faults: [(&str, &[Request], &[Request], usize); 6] = [
        (
            "a deleted TTL expires new data",
            &[SetField('a'), UpdateTtl(Some(SHORT))],
            &[Delete, SetField('b')],
            3,
        ),
        (
            "a returning member deletes an extended value",
            &[Put(None), Put(Some(SHORT))],
            &[UpdateTtl(None)],
            1,
        ),
        (
            "an increment revives an expired one",
            &[Increment(Some(SHORT))],
            &[Put(Some(SHORT)), Increment(None)],
            3,
        ),
        (
            "an expired PUT gives a counter a TTL",
            &[Increment(None)],
            &[Put(None), Put(Some(SHORT)), UpdateTtl(Some(LONG))],
            3,
        ),
        ("a counter loses the TTL of its PUT", &[], &[Put(Some(SHORT)), Increment(None)], 2),
        ("an older value returns when the winner expires", &[], &[Put(None), SetEx(SHORT)], 2),
    ];
    for (fault, start, requests, depth) in faults {
        let violations = enumerate(start, requests, depth, Cluster::default()).violations;
        assert_eq!(violations.first().map(|(_, shortest)| shortest), None, "{fault}");
    }
}
