//! Records the outcome of each write during a fault test, and checks afterwards that no acknowledged write
//! was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::http::{Api, NOT_SENT_PREFIX, Response};

/// The outcome of a write from the client's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The node responded with a 2xx, so the write must never be lost.
    Acknowledged,
    /// The write was certainly not stored, because the node rejected it or the request was never sent.
    Refused,
    /// The write may or may not have been stored.
    Unknown,
}

impl WriteOutcome {
    pub fn from_result(result: &Result<Response, String>) -> Self {
        match result {
            Ok(response) if response.is_success() => Self::Acknowledged,
            Ok(response) => match response.problem_type().as_deref() {
                Some("not-ready" | "too-many-siblings") => Self::Refused,
                _ => Self::Unknown,
            },
            Err(error) if error.starts_with(NOT_SENT_PREFIX) => Self::Refused,
            Err(_) => Self::Unknown,
        }
    }
}

/// A write without a context token to a key that all clients write.
#[derive(Debug, Clone)]
struct ContendedWrite {
    value: String,
    started_at: Instant,
    acknowledged_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct History {
    /// The allowed states of each key that has a single writer. `None` means that the key is absent.
    exclusive_keys: BTreeMap<String, Vec<Option<String>>>,
    /// The acknowledged items of each grow-only set. A writer reads the set, adds an item, and writes it back
    /// with the context token.
    set_items: BTreeMap<String, BTreeSet<String>>,
    contended_writes: BTreeMap<String, Vec<ContendedWrite>>,
    acknowledged_counts: BTreeMap<SocketAddr, usize>,
    unknown_count: usize,
    /// The number of read-your-writes checks.
    read_back_count: usize,
    /// The read-your-writes checks that failed.
    read_violations: Vec<String>,
}

/// The history of all writes in a test, shared between the client threads.
#[derive(Debug, Default)]
pub struct Ledger {
    history: Mutex<History>,
}

impl Ledger {
    /// Returns the number of writes that the node has acknowledged.
    pub fn acknowledged_by(&self, api: Api) -> usize {
        self.lock_history().acknowledged_counts.get(&api.address).copied().unwrap_or_default()
    }

    pub fn summary(&self) -> String {
        let history = self.lock_history();
        let total: usize = history.acknowledged_counts.values().sum();
        format!(
            "{total} writes acknowledged {:?}, {} with an unknown outcome",
            history.acknowledged_counts, history.unknown_count
        )
    }

    pub fn record_exclusive_write(&self, api: Api, key: &str, state: Option<String>, outcome: WriteOutcome) {
        let mut history = self.lock_history();
        history.record_outcome(api, outcome);
        let allowed_states = history.exclusive_keys.entry(key.to_owned()).or_insert_with(|| vec![None]);
        match outcome {
            WriteOutcome::Acknowledged => *allowed_states = vec![state],
            WriteOutcome::Unknown => allowed_states.push(state),
            WriteOutcome::Refused => {}
        }
    }

    /// Checks read-your-writes. The key's only writer has read `actual` from the node that acknowledged its
    /// last write.
    pub fn record_exclusive_read(&self, api: Api, key: &str, actual: &BTreeSet<String>) {
        let mut history = self.lock_history();
        history.read_back_count += 1;
        let allowed_states = history.exclusive_keys.get(key).map(Vec::as_slice).unwrap_or_default();
        if let Some(violation) = exclusive_violation(key, allowed_states, actual) {
            history.read_violations.push(format!("read back from {}: {violation}", api.address));
        }
    }

    /// Returns the number of read-your-writes checks so far.
    pub fn read_back_count(&self) -> usize {
        self.lock_history().read_back_count
    }

    pub fn record_set_add(&self, api: Api, key: &str, item: String, outcome: WriteOutcome) {
        let mut history = self.lock_history();
        history.record_outcome(api, outcome);
        if outcome == WriteOutcome::Acknowledged {
            history.set_items.entry(key.to_owned()).or_default().insert(item);
        }
    }

    pub fn record_contended_write(
        &self,
        api: Api,
        key: &str,
        value: String,
        started_at: Instant,
        outcome: WriteOutcome,
    ) {
        let mut history = self.lock_history();
        history.record_outcome(api, outcome);
        let acknowledged_at = (outcome == WriteOutcome::Acknowledged).then(Instant::now);
        history.contended_writes.entry(key.to_owned()).or_default().push(ContendedWrite {
            value,
            started_at,
            acknowledged_at,
        });
    }

    /// Reads every recorded key from the node and describes each result that contradicts the history.
    pub fn violations(&self, api: Api) -> Vec<String> {
        let history = self.lock_history();
        let check_exclusive = |(key, allowed_states): (&String, &Vec<_>)| {
            exclusive_violation(key, allowed_states, &api.siblings(key).values)
        };
        let exclusive = history.exclusive_keys.iter().filter_map(check_exclusive);
        let sets = history.set_items.iter().filter_map(|(key, items)| set_violation(api, key, items));
        let contended =
            history.contended_writes.iter().filter_map(|(key, writes)| contended_violation(api, key, writes));
        history.read_violations.iter().cloned().chain(exclusive).chain(sets).chain(contended).collect()
    }

    /// Asserts that the data on each node is consistent with the history.
    #[track_caller]
    pub fn assert_no_violations(&self, apis: &[Api]) {
        println!("{}", self.summary());
        for api in apis {
            let violations = self.violations(*api);
            assert!(violations.is_empty(), "{}: {}", api.address, violations.join("\n"));
        }
    }

    fn lock_history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl History {
    fn record_outcome(&mut self, api: Api, outcome: WriteOutcome) {
        match outcome {
            WriteOutcome::Acknowledged => *self.acknowledged_counts.entry(api.address).or_default() += 1,
            WriteOutcome::Unknown => self.unknown_count += 1,
            WriteOutcome::Refused => {}
        }
    }
}

fn exclusive_violation(
    key: &str,
    allowed_states: &[Option<String>],
    actual: &BTreeSet<String>,
) -> Option<String> {
    let is_allowed = match (actual.len(), actual.first()) {
        (0, _) => allowed_states.contains(&None),
        (1, Some(value)) => allowed_states.contains(&Some(value.clone())),
        _ => false,
    };
    (!is_allowed).then(|| format!("{key}: expected one of {allowed_states:?}, found {actual:?}"))
}

fn set_violation(api: Api, key: &str, items: &BTreeSet<String>) -> Option<String> {
    let actual = api.siblings(key).values;
    let present_items: BTreeSet<&str> = actual.iter().flat_map(|value| value.lines()).collect();
    let lost: Vec<&String> = items.iter().filter(|item| !present_items.contains(item.as_str())).collect();
    (!lost.is_empty()).then(|| format!("{key}: acknowledged items were lost: {lost:?}"))
}

/// A write without a context token replaces all values on its coordinator. An acknowledged write may
/// therefore be missing only if it was overwritten, directly or through a chain of writes. In that case, some
/// surviving write completed after the missing write started.
fn contended_violation(api: Api, key: &str, writes: &[ContendedWrite]) -> Option<String> {
    let actual = api.siblings(key).values;
    let mut survivors = Vec::new();
    for value in &actual {
        match writes.iter().find(|write| write.value == *value) {
            Some(write) => survivors.push(write),
            None => return Some(format!("{key}: {value} was never written")),
        }
    }
    let was_replaced = |missing: &ContendedWrite| {
        survivors.iter().any(|write| {
            write.acknowledged_at.is_none_or(|acknowledged_at| acknowledged_at > missing.started_at)
        })
    };
    let is_lost = |write: &&ContendedWrite| {
        write.acknowledged_at.is_some() && !actual.contains(&write.value) && !was_replaced(write)
    };
    let lost: Vec<&str> = writes.iter().filter(is_lost).map(|write| write.value.as_str()).collect();
    (!lost.is_empty()).then(|| {
        format!("{key}: acknowledged writes were lost without being overwritten: {lost:?}; found {actual:?}")
    })
}
