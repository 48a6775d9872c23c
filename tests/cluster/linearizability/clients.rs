//! Runs clients that send conditional writes and linearizable reads, and records what they see.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;

use super::history::{Change, Operation, Record, Value};
use crate::support::{Api, NOT_SENT_PREFIX, Response};

/// The number of keys that the clients use at one time.
const KEYS: u64 = 3;
/// The clients move to new keys after this many ticks, because the checker's memory grows with the square of a key's
/// operations. A request takes two ticks.
const TICKS_PER_KEY_SET: u64 = 6_000;
const REQUEST_PAUSE_MAX: Duration = Duration::from_millis(20);
const FAILURE_PAUSE: Duration = Duration::from_millis(50);
/// These problems promise that nothing was stored. Such a write is left out of the history, so its value must never appear.
const NOT_STORED: &[&str] = &["undecided", "not-ready", "overloaded", "too-few-members", "too-few-answers"];

/// A value, and the ETag with which a client has seen it.
#[derive(Debug, Clone)]
pub struct Version {
    value: Value,
    etag: String,
}

/// The state that all clients share.
#[derive(Debug, Default)]
pub struct Recorder {
    clock: AtomicU64,
    records: Mutex<Vec<Record>>,
    is_stopped: AtomicBool,
}

impl Recorder {
    /// Returns a number that exceeds all earlier ones.
    pub fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    pub fn records(&self) -> Vec<Record> {
        self.records.lock().unwrap().clone()
    }

    /// Counts a member's operations that started after `since` and match `predicate`.
    pub fn count(&self, member: usize, since: u64, predicate: impl Fn(&Operation) -> bool) -> usize {
        let records = self.records.lock().unwrap();
        let recent = records.iter().filter(|record| record.member == member && record.started_at > since);
        recent.filter(|record| predicate(&record.operation)).count()
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
    }
}

/// A client that stays with one member.
pub struct Client<'a> {
    pub recorder: &'a Recorder,
    pub member: usize,
    pub api: Api,
    /// The query of each write, such as `?w=1`.
    pub write_query: &'static str,
}

impl Client<'_> {
    /// Sends random requests until the recorder is stopped.
    pub fn run(&self, mut rng: StdRng) {
        let mut versions = BTreeMap::<String, Option<Version>>::new();
        while !self.recorder.is_stopped.load(Ordering::SeqCst) {
            let key_set = self.recorder.clock.load(Ordering::SeqCst) / TICKS_PER_KEY_SET;
            let key = format!("k{key_set}-{}", rng.random_range(0..KEYS));
            let seen = versions.entry(key.clone()).or_default();
            // Without the read, the write often has an outdated condition.
            if rng.random_bool(0.7) {
                self.read(&key, seen);
            }
            let is_delete = seen.is_some() && rng.random_bool(0.3);
            self.write(&key, seen, (!is_delete).then(|| self.recorder.tick()));
            sleep(REQUEST_PAUSE_MAX.mul_f64(rng.random()));
        }
    }

    /// Reads the key, and updates `seen` if that succeeds.
    pub fn read(&self, key: &str, seen: &mut Option<Version>) {
        let started_at = self.recorder.tick();
        match self.api.fetch(&format!("/v1/kv/{key}?r=linearizable")) {
            Ok(response) if response.status == 200 => {
                *seen = Some(to_version(response.text().parse().unwrap(), &response));
                if response.header("mangrove-siblings") != Some("1") {
                    return self.record(key, started_at, Operation::ReadSiblings);
                }
            }
            Ok(response) if response.status == 404 => *seen = None,
            Ok(response) if response.status < 500 => panic!("GET {key}: {}", response.text()),
            _ => return sleep(FAILURE_PAUSE),
        }
        self.record(key, started_at, Operation::Read(seen.as_ref().map(|version| version.value)));
    }

    /// Replaces `seen` with `new`, or deletes it if `new` is `None`. Updates `seen` if that succeeds.
    pub fn write(&self, key: &str, seen: &mut Option<Version>, new: Option<Value>) {
        let change = Change { expected: seen.as_ref().map(|version| version.value), new };
        let condition = seen.as_ref().map_or(("if-none-match", "*"), |version| ("if-match", &version.etag));
        let method = if new.is_some() { Method::PUT } else { Method::DELETE };
        let body = new.map_or(String::new(), |value| value.to_string());
        let started_at = self.recorder.tick();
        let operation =
            match self.api.send(method, &format!("/v1/kv/{key}{}", self.write_query), &[condition], body) {
                Ok(response) if response.is_success() => {
                    *seen = new.map(|value| to_version(value, &response));
                    Operation::Applied(
                        change,
                        response.header("mangrove-fence").map(|fence| fence.parse().unwrap()),
                    )
                }
                Ok(response) if response.status == 412 => Operation::Failed(change),
                Ok(response) if response.status < 500 => panic!("{change:?} of {key}: {}", response.text()),
                Ok(response)
                    if response.problem_type().is_some_and(|name| NOT_STORED.contains(&name.as_str())) =>
                {
                    return sleep(FAILURE_PAUSE);
                }
                Err(error) if error.starts_with(NOT_SENT_PREFIX) => return sleep(FAILURE_PAUSE),
                _ => Operation::Unknown(change),
            };
        self.record(key, started_at, operation);
    }

    fn record(&self, key: &str, started_at: u64, operation: Operation) {
        let ended_at = self.recorder.tick();
        let record = Record { key: key.to_owned(), member: self.member, started_at, ended_at, operation };
        self.recorder.records.lock().unwrap().push(record);
    }
}

fn to_version(value: Value, response: &Response) -> Version {
    Version { value, etag: response.header("etag").unwrap().to_owned() }
}
