//! Clients that run in a pod and send their requests through a Service, as an application does.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use super::release::Release;
use crate::support::{ChildGuard, WAIT_TIMEOUT, wait_until};

pub const WRITERS: &[&str] =
    &["PUT:w=1:close", "PUT:w=quorum:close", "PUT:w=1:keep-alive", "PUT:w=quorum:keep-alive"];
pub const READERS: &[&str] = &["GET:r=1:close", "GET:r=1:keep-alive"];

/// The outcomes of the requests so far.
#[derive(Debug, Clone, Default)]
pub struct Outcomes {
    /// The key of each successful request.
    pub keys: Vec<String>,
    pub failures: Vec<String>,
    successes_by_worker: BTreeMap<String, usize>,
}

pub struct Load {
    workers: &'static [&'static str],
    outcomes: Arc<Mutex<Outcomes>>,
    process: ChildGuard,
    reader: JoinHandle<()>,
}

impl Load {
    /// Starts the `workers` of load.sh, and waits until each of them has had some success.
    #[track_caller]
    pub fn start(release: &Release, service: &str, prefix: &str, workers: &'static [&'static str]) -> Self {
        let mut command = release.kubectl_command(&["exec", "-i", "client", "--"]);
        command.args(["bash", "-c", include_str!("load.sh"), "load.sh", service, prefix]).args(workers);
        let mut process = ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let outcomes = Arc::new(Mutex::new(Outcomes::default()));
        let shared = Arc::clone(&outcomes);
        let reader = std::thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| shared.lock().unwrap().record(line));
        });
        let load = Self { workers, outcomes, process, reader };
        load.wait_for_progress();
        load
    }

    pub fn outcomes(&self) -> Outcomes {
        self.outcomes.lock().unwrap().clone()
    }

    /// Stops the workers, and returns the outcomes of their requests.
    pub fn finish(mut self) -> Outcomes {
        drop(self.process.0.stdin.take());
        self.reader.join().unwrap();
        let outcomes = self.outcomes.lock().unwrap().clone();
        println!("{} requests succeeded and {} failed", outcomes.keys.len(), outcomes.failures.len());
        outcomes
    }

    /// Like [`Self::finish`], but asserts that no request failed and that no worker hangs.
    #[track_caller]
    pub fn finish_without_failures(self) -> Outcomes {
        self.wait_for_progress();
        let outcomes = self.finish();
        assert!(outcomes.failures.is_empty(), "{:#?}", outcomes.failures);
        outcomes
    }

    #[track_caller]
    fn wait_for_progress(&self) {
        let before = self.outcomes();
        wait_until("every client makes progress", WAIT_TIMEOUT, || {
            let now = self.outcomes.lock().unwrap();
            match self.workers.iter().find(|worker| now.successes(worker) < before.successes(worker) + 10) {
                Some(worker) => Err(format!("{worker} does not; last failure: {:?}", now.failures.last())),
                None => Ok(()),
            }
        });
    }
}

impl Outcomes {
    fn record(&mut self, line: String) {
        match line.strip_prefix("ok ").and_then(|rest| rest.split_once(' ')) {
            Some((worker, key)) => {
                *self.successes_by_worker.entry(worker.to_owned()).or_default() += 1;
                self.keys.push(key.to_owned());
            }
            None => self.failures.push(format!("{:.1} {line}", jiff::Timestamp::now())),
        }
    }

    fn successes(&self, worker: &str) -> usize {
        self.successes_by_worker.get(worker).copied().unwrap_or_default()
    }
}
