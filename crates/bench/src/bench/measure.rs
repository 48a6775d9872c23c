//! A load put on nodes, and what became of its requests. It runs on threads, each with a runtime and some of the clients, so
//! that what they share is little.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use clap::Args;
use client::HowMany;
use futures_util::future::join_all;
use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::data::{Data, Dice, mix};
use super::wire::{Fault, Host, Wire};
use crate::error::CliError;

/// What is to be measured.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) hosts: Vec<Arc<Host>>,
    pub(crate) data: Data,
    pub(crate) keys: u64,
    pub(crate) mix: Mix,
    pub(crate) members: Members,
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    /// Requests a second, or as many as there are answers.
    pub(crate) rate: Option<u64>,
    pub(crate) until: Until,
}

/// When a measurement ends: after a time, or earlier when it is told to.
#[derive(Debug, Clone)]
pub(crate) struct Until {
    pub(crate) time: Duration,
    stopped: Arc<AtomicBool>,
}

impl Until {
    pub(crate) fn after(time: Duration) -> Self {
        Self { time, stopped: Arc::default() }
    }

    /// Ends it now.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
}

/// What was measured.
#[derive(Debug, Clone)]
pub(crate) struct Measured {
    pub(crate) job: Job,
    pub(crate) tally: Tally,
    /// How long requests were sent.
    pub(crate) time: Duration,
}

impl Measured {
    /// Answered requests a second.
    pub(crate) fn per_second(&self) -> f64 {
        per_second(self.tally.done(), self.time)
    }
}

/// So many in such a time, a second.
pub(crate) fn per_second(count: u64, time: Duration) -> f64 {
    if time.is_zero() { 0.0 } else { count as f64 / time.as_secs_f64() }
}

/// Runs a measurement. Where this is dropped early, its threads end at the next request.
pub(crate) async fn measure(job: Job) -> Result<Measured, CliError> {
    /// Stops the threads when nobody waits for them any more.
    struct Guard(Until);
    impl Drop for Guard {
        fn drop(&mut self) {
            self.0.stop();
        }
    }
    let guard = Guard(job.until.clone());
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let shared = job.clone();
    std::thread::spawn(move || {
        // Nobody waiting is no error: the measurement was given up.
        let _ = sender.send(blocking(&shared));
    });
    let outcome = receiver.await.map_err(|_| CliError::Failed("a client's thread ended".to_owned()))?;
    drop(guard);
    let (tally, time) = outcome?;
    Ok(Measured { job, tally, time })
}

fn blocking(job: &Job) -> Result<(Tally, Duration), CliError> {
    let began = Instant::now();
    let tallies = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..job.threads).map(|thread| scope.spawn(move || all(job, thread))).collect();
        threads.into_iter().map(|thread| thread.join()).collect::<Vec<_>>()
    });
    let time = began.elapsed();
    let mut all = Tally::default();
    for tally in tallies {
        let failed = || CliError::Failed("a client's thread ended".to_owned());
        all.add(tally.map_err(|_| failed())?.map_err(|error| CliError::Failed(error.to_string()))?);
    }
    Ok((all, time))
}

// The clients of one thread: each sends a request, waits for its answer, and counts it.

/// How long a client waits after a request that got no answer, so that a node that is gone is not asked a million
/// times a second.
const AFTER_FAULT: Duration = Duration::from_millis(10);

/// How often the end is looked for while nothing is due.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Runs the clients of one thread to the end of the measurement.
fn all(job: &Job, thread: usize) -> io::Result<Tally> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let numbers: Vec<usize> = (0..job.clients).filter(|number| number % job.threads == thread).collect();
    let began = Instant::now();
    let tally = RefCell::new(Tally::default());
    let Some(rate) = job.rate else {
        runtime.block_on(join_all(numbers.iter().map(|number| one(job, *number, began, None, &tally))));
        return Ok(tally.into_inner());
    };
    let share = rate as f64 * numbers.len() as f64 / job.clients.max(1) as f64;
    let pace = Pace::new(Duration::from_secs_f64(1.0 / share.max(1e-3)));
    std::thread::scope(|scope| {
        scope.spawn(|| pace.run());
        let clients = join_all(numbers.iter().map(|number| one(job, *number, began, Some(&pace), &tally)));
        let ending = async {
            while !over(job, began) {
                sleep(LOOK_EVERY.min(job.until.time)).await;
            }
            tally.borrow_mut().unsent += pace.end();
        };
        runtime.block_on(async { tokio::join!(clients, ending) });
    });
    Ok(tally.into_inner())
}

fn over(job: &Job, began: Instant) -> bool {
    job.until.is_stopped() || began.elapsed() >= job.until.time
}

async fn one(job: &Job, number: usize, began: Instant, pace: Option<&Pace>, tally: &RefCell<Tally>) {
    let Some(host) = job.hosts.get(number % job.hosts.len().max(1)) else { return };
    let mut wire = Wire::new(host.clone());
    let mut dice = Dice::new(mix(job.data.seed) ^ number as u64);
    let (mut target, mut value) = (String::new(), Vec::new());
    let absent_is_fine = job.mix.has(Operation::Delete);
    while !over(job, began) {
        let due = match pace {
            None => Instant::now(),
            Some(pace) => match pace.next().await {
                Some(due) if due.duration_since(began) <= job.until.time => due,
                _ => return,
            },
        };
        let operation = job.mix.pick(&mut dice);
        let index = dice.below(job.keys);
        target.clear();
        target.push_str("/v1/kv/");
        target.push_str(&job.data.key(index));
        target.push_str(&job.members.query(operation));
        value.clear();
        if operation == Operation::Put {
            job.data.value(index, dice.next(), &mut value);
        }
        let outcome = match wire.call(operation.method(), &target, &value).await {
            Ok(reply) if reply.status < 300 => Outcome::Done,
            Ok(reply) if reply.status == 404 && absent_is_fine => Outcome::Done,
            Ok(reply) => Outcome::Refused(reply.status),
            Err(fault) => Outcome::Fault(fault),
        };
        tally.borrow_mut().note(operation, outcome, due.elapsed());
        if matches!(outcome, Outcome::Fault(_)) {
            sleep(AFTER_FAULT).await;
        }
    }
}

// Which requests a load is made of.

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Put,
    Get,
    Delete,
}

impl Operation {
    pub(crate) const ALL: [Self; 3] = [Self::Put, Self::Get, Self::Delete];

    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Delete => "delete",
        }
    }

    pub(crate) fn method(self) -> &'static str {
        match self {
            Self::Put => "PUT",
            Self::Get => "GET",
            Self::Delete => "DELETE",
        }
    }
}

/// How many members take part in each request
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Members {
    /// How many members must have a write on disk: a number, quorum or all
    #[arg(long, value_name = "MEMBERS", default_value = "1")]
    w: HowMany,

    /// How many members must say what they hold for a read: a number, quorum or all
    #[arg(long, value_name = "MEMBERS", default_value = "1")]
    r: HowMany,
}

impl Members {
    /// What a request's path is followed by.
    fn query(self, operation: Operation) -> String {
        let (name, how_many) = if operation == Operation::Get { ("r", self.r) } else { ("w", self.w) };
        if how_many == HowMany::default() { String::new() } else { format!("?{name}={how_many}") }
    }
}

/// Requests by weight, such as `put=50,get=50`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mix {
    weights: Vec<(Operation, u64)>,
    total: u64,
}

/// The largest weight of one operation.
const WEIGHT_MAX: u64 = 1_000_000;

impl Mix {
    /// Only this.
    pub(crate) fn only(operation: Operation) -> Self {
        Self { weights: vec![(operation, 1)], total: 1 }
    }

    /// Which request comes next.
    pub(crate) fn pick(&self, dice: &mut Dice) -> Operation {
        let mut at = dice.below(self.total);
        for (operation, weight) in &self.weights {
            match at.checked_sub(*weight) {
                Some(rest) => at = rest,
                None => return *operation,
            }
        }
        Operation::Get
    }

    /// Whether this is part of it.
    fn has(&self, operation: Operation) -> bool {
        self.weights.iter().any(|(known, weight)| *known == operation && *weight > 0)
    }
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is no mix: write one like put=50,get=50 (of put, get and delete)");
        let mut weights: Vec<(Operation, u64)> = Vec::new();
        for part in text.split(',') {
            let (word, weight) = part.split_once('=').ok_or_else(wrong)?;
            let known = Operation::ALL.into_iter().find(|operation| operation.word() == word.trim());
            let operation = known.ok_or_else(wrong)?;
            let weight: u64 = weight.trim().parse().map_err(|_| wrong())?;
            if weight > WEIGHT_MAX || weights.iter().any(|(other, _)| *other == operation) {
                return Err(wrong());
            }
            weights.push((operation, weight));
        }
        let total = weights.iter().map(|(_, weight)| weight).sum();
        if total == 0 { Err(wrong()) } else { Ok(Self { weights, total }) }
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> =
            self.weights.iter().map(|(operation, weight)| format!("{}={weight}", operation.word())).collect();
        formatter.write_str(&parts.join(","))
    }
}

// When requests are due at a fixed rate.
//
// A request that is sent late because earlier ones were slow still counts from when it was due: else a node that
// stops for a second would look as if it had delayed one request a client only ("coordinated omission", after Gil
// Tene). A thread of its own wakes the clients, since tokio's timers go by whole milliseconds.

/// The shortest sleep: what becomes due in between is handed out together.
const SLEEP_MIN: Duration = Duration::from_micros(50);

/// The longest, so that the end is seen.
const SLEEP_MAX: Duration = Duration::from_millis(20);

/// Requests at even times, handed to whichever client is free.
#[derive(Debug)]
struct Pace {
    began: Instant,
    every: Duration,
    due: Semaphore,
    counted: AtomicU64,
    given: AtomicU64,
}

impl Pace {
    /// One request every so often, from now on.
    fn new(every: Duration) -> Self {
        let (counted, given) = (AtomicU64::new(0), AtomicU64::new(0));
        let every = every.max(Duration::from_nanos(100));
        Self { began: Instant::now(), every, due: Semaphore::new(0), counted, given }
    }

    /// Counts what becomes due until [`Pace::end`]. Takes the thread.
    fn run(&self) {
        while !self.due.is_closed() {
            let passed = self.began.elapsed().as_nanos() / self.every.as_nanos().max(1);
            let passed = u64::try_from(passed).unwrap_or(u64::MAX);
            let new = passed.saturating_sub(self.counted.swap(passed, Ordering::Relaxed));
            let room = Semaphore::MAX_PERMITS.saturating_sub(self.due.available_permits());
            self.due.add_permits(usize::try_from(new).unwrap_or(usize::MAX).min(room));
            let next = self.moment(passed.saturating_add(1)).saturating_duration_since(Instant::now());
            std::thread::sleep(next.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }

    fn moment(&self, number: u64) -> Instant {
        let nanos = self.every.as_nanos().saturating_mul(u128::from(number));
        self.began + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX / 4))
    }

    /// Waits until a request is due and gives back when that was; `None` once [`Pace::end`] was called.
    async fn next(&self) -> Option<Instant> {
        self.due.acquire().await.ok()?.forget();
        Some(self.moment(self.given.fetch_add(1, Ordering::Relaxed).saturating_add(1)))
    }

    /// Nothing is due any more. Gives back how many requests were due and never sent.
    fn end(&self) -> u64 {
        self.due.close();
        self.counted.load(Ordering::Relaxed).saturating_sub(self.given.load(Ordering::Relaxed))
    }
}

// What became of the requests: latencies of those that were answered, errors by kind.

/// Latencies are kept in microseconds, to three digits, up to this.
const MICROS_MAX: u64 = 120_000_000;

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Answered as asked.
    Done,
    /// Answered with this status instead.
    Refused(u16),
    /// Not answered.
    Fault(Fault),
}

/// The requests of one kind.
#[derive(Debug, Clone)]
pub(crate) struct Kind {
    /// Latencies in microseconds, answered requests only.
    pub(crate) latencies: Histogram<u64>,
    /// Errors by kind: a status or a word.
    pub(crate) errors: BTreeMap<String, u64>,
}

impl Kind {
    fn new() -> Option<Self> {
        let latencies = Histogram::new_with_bounds(1, MICROS_MAX, 3).ok()?;
        Some(Self { latencies, errors: BTreeMap::new() })
    }
}

/// All requests.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    kinds: BTreeMap<Operation, Kind>,
    /// Requests that were due and never sent.
    pub(crate) unsent: u64,
}

impl Tally {
    pub(crate) fn note(&mut self, operation: Operation, outcome: Outcome, took: Duration) {
        let Some(kind) = self.kind(operation) else { return };
        let error = match outcome {
            Outcome::Done => {
                let micros = u64::try_from(took.as_micros()).unwrap_or(MICROS_MAX);
                kind.latencies.saturating_record(micros.clamp(1, MICROS_MAX));
                return;
            }
            Outcome::Refused(status) => status.to_string(),
            Outcome::Fault(fault) => fault.word().to_owned(),
        };
        *kind.errors.entry(error).or_default() += 1;
    }

    fn kind(&mut self, operation: Operation) -> Option<&mut Kind> {
        match self.kinds.entry(operation) {
            Entry::Occupied(known) => Some(known.into_mut()),
            Entry::Vacant(new) => Some(new.insert(Kind::new()?)),
        }
    }

    /// Takes in what another counted.
    pub(crate) fn add(&mut self, other: Self) {
        self.unsent += other.unsent;
        for (operation, theirs) in other.kinds {
            let Some(ours) = self.kind(operation) else { continue };
            // The same bounds on both sides: nothing can be left out.
            let _ = ours.latencies.add(&theirs.latencies);
            for (error, count) in theirs.errors {
                *ours.errors.entry(error).or_default() += count;
            }
        }
    }

    /// Each kind of request that there was.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = (Operation, &Kind)> {
        self.kinds.iter().map(|(operation, kind)| (*operation, kind))
    }

    /// How many requests were answered.
    pub(crate) fn done(&self) -> u64 {
        self.kinds.values().map(|kind| kind.latencies.len()).sum()
    }

    /// How many were not answered as asked.
    pub(crate) fn failed(&self) -> u64 {
        self.kinds.values().flat_map(|kind| kind.errors.values()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_due_while_nobody_asked_is_due_from_its_own_time() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let pace = Pace::new(Duration::from_millis(1));
        std::thread::scope(|scope| {
            scope.spawn(|| pace.run());
            std::thread::sleep(Duration::from_millis(50));
            runtime.block_on(async {
                // Due 49 ms ago or more, and the next one a millisecond later than it.
                let first = pace.next().await.unwrap();
                assert!(first.elapsed() >= Duration::from_millis(45), "{:?}", first.elapsed());
                assert_eq!(pace.next().await.unwrap() - first, Duration::from_millis(1));
            });
            assert!(pace.end() >= 40);
            assert!(runtime.block_on(pace.next()).is_none());
        });
    }
}
