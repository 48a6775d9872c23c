//! A reference model of one key. It uses no code of the product, and knows nothing of dots, siblings or merges.
//!
//! A *serial order* runs the requests of a history one after another on a single copy of the key, each at its own time,
//! and each after the requests that its coordinator had received.

use std::collections::{BTreeMap, BTreeSet};

/// The counter or the field's value in an export from another cluster.
pub const IMPORTED: i128 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// An HTTP PUT of a number, with a TTL in milliseconds.
    Put(Option<u64>),
    /// Redis's `SET` of a number, with a TTL.
    SetEx(u64),
    Delete,
    /// An increment, with the TTL that it sets if the key has none.
    Increment(Option<u64>),
    SetField(char),
    RemoveField(char),
    AddElement(char),
    RemoveElement(char),
    UpdateTtl(Option<u64>),
    /// Imports a counter from another cluster.
    ImportCounter,
    /// Imports a hash with the field `i` from another cluster.
    ImportHash,
    /// Restores an export that was made before the members diverged.
    Restore,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    Number(i128),
    Hash(BTreeMap<char, i128>),
    Set(BTreeSet<char>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub data: Data,
    pub expiry: Option<u64>,
}

impl Value {
    pub fn is_visible_at(&self, time: u64) -> bool {
        self.expiry.is_none_or(|expiry| expiry > time)
    }
}

/// A request that a member has accepted.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub request: Request,
    /// The position in the history.
    pub index: usize,
    pub member: usize,
    pub time: u64,
    /// The earlier events that the coordinator had received, with one bit for each index.
    pub seen: u32,
    /// The expiry that the coordinator reported afterwards.
    pub expiry: Option<u64>,
    /// Whether the request set or removed the TTL, as opposed to keeping it.
    pub sets_ttl: bool,
}

impl Event {
    pub fn has_seen(&self, other: &Self) -> bool {
        self.seen & 1 << other.index != 0
    }

    /// Returns the number that the request writes. Every sum of a value and of increments is unique.
    pub fn amount(&self) -> i128 {
        match self.request {
            Request::Increment(_) => 1 << self.index,
            _ => 1_000 * (self.index as i128 + 1),
        }
    }
}

/// The single copy of the key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Key {
    pub value: Option<Value>,
    /// Whether the value includes the imported counter, which must count only once.
    has_import: bool,
}

impl Key {
    pub fn new(value: Option<Value>) -> Self {
        Self { value, has_import: false }
    }

    /// Applies a request. Returns false, and replaces the value, if the key has another type than the request needs.
    pub fn apply(&mut self, event: &Event, exported: Option<&Value>) -> bool {
        if self.value.take_if(|value| !value.is_visible_at(event.time)).is_some() || self.value.is_none() {
            self.has_import = false;
        }
        let (amount, expiry_after) = (event.amount(), |ttl: Option<u64>| ttl.map(|ttl| event.time + ttl));
        let number = |ttl| Self::new(Some(Value { data: Data::Number(amount), expiry: expiry_after(ttl) }));
        match event.request {
            Request::Put(ttl) => *self = number(ttl),
            Request::SetEx(ttl) => *self = number(Some(ttl)),
            Request::Delete => self.value = None,
            Request::Restore => {
                if let Some(exported) = exported.filter(|value| value.is_visible_at(event.time)) {
                    *self = Self::new(Some(exported.clone()));
                }
            }
            Request::UpdateTtl(ttl) => {
                self.value.iter_mut().for_each(|value| value.expiry = expiry_after(ttl))
            }
            Request::Increment(ttl) => {
                let has_type = self.add(Data::Number(amount));
                self.value.iter_mut().for_each(|value| value.expiry = value.expiry.or(expiry_after(ttl)));
                return has_type;
            }
            Request::ImportCounter if self.has_import => {}
            Request::ImportCounter => {
                let has_type = self.add(Data::Number(IMPORTED));
                self.has_import = true;
                return has_type;
            }
            Request::ImportHash => return self.add(Data::Hash([('i', IMPORTED)].into())),
            Request::SetField(name) => return self.add(Data::Hash([(name, amount)].into())),
            Request::AddElement(name) => return self.add(Data::Set([name].into())),
            Request::RemoveField(name) | Request::RemoveElement(name) => {
                self.value.take_if(|value| match (&mut value.data, event.request) {
                    (Data::Hash(fields), Request::RemoveField(_)) => {
                        fields.remove(&name).is_some() && fields.is_empty()
                    }
                    (Data::Set(names), Request::RemoveElement(_)) => names.remove(&name) && names.is_empty(),
                    _ => false,
                });
            }
        }
        true
    }

    fn add(&mut self, addition: Data) -> bool {
        match (self.value.as_mut().map(|value| &mut value.data), addition) {
            (Some(Data::Number(sum)), Data::Number(amount)) => *sum += amount,
            (Some(Data::Hash(fields)), Data::Hash(new)) => fields.extend(new),
            (Some(Data::Set(names)), Data::Set(new)) => names.extend(new),
            (previous, data) => {
                let was_absent = previous.is_none();
                *self = Self::new(Some(Value { data, expiry: None }));
                return was_absent;
            }
        }
        true
    }
}

/// A rule by which a merge may differ from every serial order. `docs/internals/types.md` states each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MergeRule {
    /// Of concurrent writes of different types, one wins and the others become its siblings. None of them fails.
    ConcurrentTypesBecomeSiblings,
    /// The data is that of a serial order, but its TTL is that of a concurrent request, which nothing has overridden.
    ConcurrentTtlWins,
    /// An increment that is concurrent with the delete of an HTTP PUT expires with that PUT, unless another follows.
    IncrementExpiresWithDeletedPut,
    /// A write that has expired may have no effect on a concurrent value, which then remains.
    ExpiredWriteIsForgotten,
    /// If a member writes the key after an expiry, and has missed a request that set a TTL, then the requests from before
    /// that expiry may have no effect, or may outlive that write.
    PartitionOutlastsTtl,
}

/// The result of one serial order, and the rule that the order needs, if any.
type Outcome = (Option<Value>, Option<MergeRule>);

/// The inputs and the results of a search through the orders.
struct Search {
    /// The time of the read that is to be explained.
    time: u64,
    uses_rules: bool,
    /// See [`History::outlasted_events`].
    outlasted: u32,
    outcomes: Vec<Outcome>,
}

/// The requests so far.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub events: Vec<Event>,
    /// The value in the export that [`Request::Restore`] reads.
    pub exported: Option<Value>,
}

impl History {
    /// Explains what the members return at `time`. Returns the rule that it takes, or `None` if a serial order has this
    /// result.
    ///
    /// # Errors
    /// Returns the results of the serial orders if nothing explains the value.
    pub fn explain(&self, value: Option<&Value>, time: u64) -> Result<Option<MergeRule>, String> {
        let run = |uses_rules, outlasted| {
            let mut search = Search { time, uses_rules, outlasted, outcomes: Vec::new() };
            self.extend_order(Default::default(), 0, &mut search);
            search.outcomes
        };
        let matches =
            |(outcome, _): &Outcome| outcome.as_ref().filter(|outcome| outcome.is_visible_at(time)) == value;
        let serial = run(false, 0);
        if serial.iter().any(matches) {
            return Ok(None);
        }
        let outcomes = run(true, self.outlasted_events());
        let is_current = |event: &&Event| {
            event.sets_ttl && !self.events.iter().any(|other| other.sets_ttl && other.has_seen(event))
        };
        let concurrent_ttls =
            self.events.iter().filter(is_current).map(|event| (event.expiry, MergeRule::ConcurrentTtlWins));
        let deleted_put = self
            .deleted_put_expiries(u32::MAX)
            .map(|expiry| (expiry, MergeRule::IncrementExpiresWithDeletedPut));
        let mut candidates = outcomes.clone();
        for (expiry, rule) in concurrent_ttls.chain(deleted_put) {
            let values = outcomes.iter().filter_map(|(value, _)| value.clone());
            let applies = |value: &Value| {
                rule == MergeRule::ConcurrentTtlWins || matches!(value.data, Data::Number(..1_000))
            };
            candidates
                .extend(values.filter(applies).map(|value| (Some(Value { expiry, ..value }), Some(rule))));
        }
        let rule = candidates.into_iter().filter(matches).map(|(_, rule)| rule).min();
        rule.ok_or_else(|| format!("the key is {value:?}, but the serial orders give {serial:?}"))
    }

    /// Returns the expiries of the HTTP PUTs that one of the events in `seen` has deleted, while another has added to them.
    pub fn deleted_put_expiries(&self, seen: u32) -> impl Iterator<Item = Option<u64>> {
        let events = move || self.events.iter().filter(move |event| seen & 1 << event.index != 0);
        let is_deleted = move |put: &&Event| {
            let mut deletes =
                events().filter(|delete| delete.request == Request::Delete && delete.has_seen(put));
            deletes.any(|delete| events().any(|other| other.has_seen(put) && are_concurrent(delete, other)))
        };
        events()
            .filter(|put| matches!(put.request, Request::Put(Some(_))))
            .filter(is_deleted)
            .map(|put| put.expiry)
    }

    /// Adds the outcomes of all orders that continue the events in `done`, which have led to `key`.
    fn extend_order(&self, (key, rule): (Key, Option<MergeRule>), done: u32, search: &mut Search) {
        if done.count_ones() as usize == self.events.len() {
            return search.outcomes.push((key.value, rule));
        }
        let Search { time, uses_rules, outlasted, .. } = *search;
        for event in self.events.iter().filter(|event| done & 1 << event.index == 0) {
            let is_outlasted = outlasted & 1 << event.index != 0;
            let rule = match event.seen & !done {
                0 => rule,
                missing if missing & !outlasted == 0 && !is_outlasted => {
                    Some(MergeRule::PartitionOutlastsTtl)
                }
                _ => continue,
            };
            let mut continue_with = |applied: &[Event], needed: Option<MergeRule>| {
                let mut key = key.clone();
                let has_type = applied.iter().all(|applied| key.apply(applied, self.exported.as_ref()));
                let rule =
                    rule.max(needed).max((!has_type).then_some(MergeRule::ConcurrentTypesBecomeSiblings));
                if uses_rules || rule.is_none() {
                    self.extend_order((key, rule), done | 1 << event.index, search);
                }
            };
            continue_with(&[*event], None);
            let has_rival = || self.events.iter().any(|other| other.sets_ttl && are_concurrent(event, other));
            if matches!(event.request, Request::Increment(Some(_))) && (!event.sets_ttl || has_rival()) {
                let without_ttl = Event { request: Request::Increment(None), ..*event };
                continue_with(&[without_ttl], Some(MergeRule::ConcurrentTtlWins));
            }
            if let Request::Increment(ttl @ Some(_)) = event.request
                && event.sets_ttl
                && has_rival()
            {
                let ttl_update = Event { request: Request::UpdateTtl(ttl), ..*event };
                continue_with(&[*event, ttl_update], Some(MergeRule::ConcurrentTtlWins));
            }
            if self.may_be_forgotten(event, time) {
                continue_with(&[], Some(MergeRule::ExpiredWriteIsForgotten));
            } else if is_outlasted {
                continue_with(&[], Some(MergeRule::PartitionOutlastsTtl));
            }
        }
    }

    /// Returns whether [`MergeRule::ExpiredWriteIsForgotten`] applies. An increment expires with a later, concurrent put.
    fn may_be_forgotten(&self, event: &Event, time: u64) -> bool {
        let has_expired = |event: &Event| event.expiry.is_some_and(|expiry| expiry <= time);
        let is_expired_base = |put: &Event| {
            matches!(
                (event.request, put.request),
                (Request::Increment(_) | Request::ImportCounter, Request::Put(_))
            ) && are_concurrent(event, put)
                && has_expired(put)
        };
        let mut past = self.events.iter().filter(|past| past.index == event.index || event.has_seen(past));
        self.events.iter().any(is_expired_base)
            || has_expired(event)
                && past.any(|past| self.events.iter().any(|other| are_concurrent(past, other)))
    }

    /// Returns the events to which [`MergeRule::PartitionOutlastsTtl`] applies.
    fn outlasted_events(&self) -> u32 {
        let has_missed_ttl = |write: &&Event| {
            self.events
                .iter()
                .any(|other| other.sets_ttl && other.time < write.time && !write.has_seen(other))
        };
        let passed_expiries = self.events.iter().filter(has_missed_ttl).flat_map(|write| {
            self.events.iter().filter_map(|other| other.expiry).filter(|expiry| *expiry <= write.time)
        });
        let expiry = passed_expiries.max().unwrap_or(0);
        self.events.iter().filter(|event| event.time < expiry).map(|event| 1 << event.index).sum()
    }
}

fn are_concurrent(event: &Event, other: &Event) -> bool {
    event.index != other.index && !event.has_seen(other) && !other.has_seen(event)
}
