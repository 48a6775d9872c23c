//! Client threads that write continuously while a test injects faults, and record each outcome in a `Ledger`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::http::Api;
use super::ledger::{Ledger, WriteOutcome};
use super::timing::WAIT_TIMEOUT;
use super::wait::wait_until;

const EXCLUSIVE_KEYS: usize = 40;
const SET_KEYS: usize = 4;
const CONTENDED_KEYS: usize = 3;

/// The delay after a write that was not acknowledged.
const RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Workload {
    pub ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Creates the set keys. They must replicate to all nodes before the clients start, because reading a
    /// missing key returns no context token.
    pub fn prepare(api: Api, prefix: &str) {
        (0..SET_KEYS).for_each(|set| drop(api.put(&format!("{prefix}/set/{set}"), "")));
    }

    /// Starts `clients_per_node` clients for each node. They write keys under `prefix`.
    pub fn start(apis: &[Api], clients_per_node: usize, prefix: &str) -> Self {
        let (ledger, stop) = (Arc::new(Ledger::default()), Arc::new(AtomicBool::new(false)));
        let clients = (0..apis.len() * clients_per_node).map(|number| {
            let client = Client {
                api: apis[number % apis.len()],
                prefix: prefix.to_owned(),
                name: format!("c{number}"),
                ledger: Arc::clone(&ledger),
            };
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || client.write_until(&stop))
        });
        let clients = clients.collect();
        Self { ledger, stop, clients }
    }

    /// Waits until each of the nodes has acknowledged `count` more writes.
    #[track_caller]
    pub fn wait_more_writes(&self, apis: &[Api], count: usize) {
        let before: Vec<usize> = apis.iter().map(|api| self.ledger.acknowledged_by(*api)).collect();
        wait_until(format!("{count} more writes on each node"), WAIT_TIMEOUT, || {
            let has_enough =
                |(api, before): (&Api, &usize)| self.ledger.acknowledged_by(*api) >= before + count;
            if apis.iter().zip(&before).all(has_enough) { Ok(()) } else { Err(self.ledger.summary()) }
        });
    }

    /// Stops the clients and returns the history of their writes.
    pub fn finish(self) -> Arc<Ledger> {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.into_iter().for_each(|client| client.join().unwrap());
        self.ledger
    }
}

struct Client {
    api: Api,
    prefix: String,
    name: String,
    ledger: Arc<Ledger>,
}

impl Client {
    fn write_until(&self, stop: &AtomicBool) {
        for number in 0.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let outcome = match number % 4 {
                0 => self.add_to_set(number),
                1 => self.write_contended(number),
                _ => self.write_exclusive(number),
            };
            if outcome != WriteOutcome::Acknowledged {
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }

    /// Overwrites or occasionally deletes a key that no other client writes.
    fn write_exclusive(&self, number: usize) -> WriteOutcome {
        let key = format!("{}/own/{}/{}", self.prefix, self.name, number % EXCLUSIVE_KEYS);
        let state = (!number.is_multiple_of(7)).then(|| format!("{}-{number}", self.name));
        let result = match &state {
            Some(value) => self.api.try_put(&key, value.clone()),
            None => self.api.try_delete(&key),
        };
        let outcome = WriteOutcome::from_result(&result);
        self.ledger.record_exclusive_write(self.api, &key, state, outcome);
        if outcome == WriteOutcome::Acknowledged
            && number.is_multiple_of(3)
            && let Ok(siblings) = self.api.try_siblings(&key)
        {
            self.ledger.record_exclusive_read(self.api, &key, &siblings.values);
        }
        outcome
    }

    /// Reads all siblings of a set and replaces them with their union plus one new item.
    fn add_to_set(&self, number: usize) -> WriteOutcome {
        let key = format!("{}/set/{}", self.prefix, number / 4 % SET_KEYS);
        let Ok(siblings) = self.api.try_siblings(&key) else { return WriteOutcome::Refused };
        let Some(context) = siblings.context else { return WriteOutcome::Refused };
        let item = format!("{}-{number}", self.name);
        let mut items: Vec<&str> = siblings.values.iter().flat_map(|value| value.lines()).collect();
        items.push(&item);
        items.sort_unstable();
        items.dedup();
        let value = items.join("\n");
        let headers = [("mangrove-context", context.as_str())];
        let result = self.api.send(hyper::Method::PUT, &format!("/v1/kv/{key}"), &headers, value);
        let outcome = WriteOutcome::from_result(&result);
        self.ledger.record_set_add(self.api, &key, item, outcome);
        outcome
    }

    /// Overwrites a key that all clients share, without a context token.
    fn write_contended(&self, number: usize) -> WriteOutcome {
        let key = format!("{}/contended/{}", self.prefix, number / 4 % CONTENDED_KEYS);
        let (value, started_at) = (format!("{}-{number}", self.name), Instant::now());
        let outcome = WriteOutcome::from_result(&self.api.try_put(&key, value.clone()));
        self.ledger.record_contended_write(self.api, &key, value, started_at, outcome);
        outcome
    }
}
