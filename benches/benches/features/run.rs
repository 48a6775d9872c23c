//! Measures the steps of a case.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use bench::bench::clients::run_clients;
use command::usage::CpuSample;
use tokio::time::{sleep, timeout};

use crate::cases::Case;
use crate::inputs::{Inputs, Row};
use crate::nodes::{disk_bytes, to_io_error};
use crate::servers::{Servers, SystemId};
use crate::session::{Session, rows_per_request};

const RUN_TIMEOUT: Duration = Duration::from_mins(30);
/// A read is repeated for this long, and at least [`READS_MIN`] times.
const READ_DURATION: Duration = Duration::from_millis(300);
const READS_MIN: usize = 3;
/// Mangrove starts a checkpoint two seconds after the last write.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(2_400);
/// A server is quiet if it uses less than this part of a core during [`QUIET_INTERVAL`].
const QUIET_LOAD: f64 = 0.02;
const QUIET_INTERVAL: Duration = Duration::from_millis(400);
const QUIET_INTERVALS_MAX: usize = 60;
/// The largest error of a difference between two readings of a process's user and system ticks.
const TICKS_ERROR: Duration = Duration::from_millis(20);

pub fn ensure(condition: bool, problem: fmt::Arguments) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(problem.to_string())) }
}

pub fn ensure_count(actual: usize, expected: usize) -> io::Result<()> {
    ensure(actual == expected, format_args!("expected {expected}, and got {actual}"))
}

/// One kind of request, and how to measure it.
#[derive(Clone, Copy)]
pub struct Step {
    name: &'static str,
    /// The number of requests, or `None` for a read.
    requests: Option<usize>,
    /// The *unit* by which the cost is divided, such as a key, and how many of them a request handles.
    unit: (&'static str, f64),
    clients: usize,
    reports_bytes: bool,
}

/// Returns a step whose requests can be repeated any number of times.
pub fn reads(name: &'static str) -> Step {
    Step { name, requests: None, unit: ("request", 1.0), clients: 8, reports_bytes: false }
}

/// Returns a step that lasts until the servers are quiet again, so that it includes their background work.
pub fn writes(name: &'static str, requests: usize) -> Step {
    Step { requests: Some(requests), ..reads(name) }
}

impl Step {
    /// Divides the cost by `count` units, which one read or all writes handle. One client sends the requests.
    pub fn per(self, unit: &'static str, count: usize) -> Self {
        Self { unit: (unit, count as f64 / self.requests.unwrap_or(1) as f64), clients: 1, ..self }
    }

    pub fn clients(self, clients: usize) -> Self {
        Self { clients, ..self }
    }

    /// Also reports the bytes that are written to disk.
    pub fn with_bytes(self) -> Self {
        Self { reports_bytes: true, ..self }
    }

    fn should_send(self, number: usize, meter: &Meter) -> bool {
        match self.requests {
            Some(requests) => number < requests,
            None => number < READS_MIN || meter.started_at.elapsed() < READ_DURATION,
        }
    }
}

#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub cpu: Duration,
    pub written_bytes: u64,
}

impl Usage {
    fn add(&mut self, other: Self) {
        self.cpu += other.cpu;
        self.written_bytes += other.written_bytes;
    }
}

/// Returns the bytes written to disk, from the text of `/proc/PID/io`.
pub fn written_bytes(text: &str) -> u64 {
    text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok()).unwrap_or(0)
}

/// The counters of the servers at one moment, by process ID.
pub struct Meter {
    started_at: Instant,
    servers: BTreeMap<u32, (CpuSample, u64)>,
    /// The usage of the commands that have run since.
    commands: Usage,
}

impl Meter {
    fn usage_since(&self, earlier: &Self) -> Usage {
        let mut usage = earlier.commands;
        for (pid, (cpu, bytes)) in &self.servers {
            let (earlier_cpu, earlier_bytes) = earlier.servers.get(pid).cloned().unwrap_or_default();
            // Only the ticks include a thread that has both started and ended in between.
            let by_ticks = cpu.total().saturating_sub(earlier_cpu.total() + TICKS_ERROR);
            let cpu = cpu.since(&earlier_cpu).max(by_ticks);
            usage.add(Usage { cpu, written_bytes: bytes.saturating_sub(earlier_bytes) });
        }
        usage
    }
}

/// A measured cost. Less is always better.
pub struct Figure {
    pub step: String,
    pub unit: String,
    pub cost: f64,
}

/// The execution of one case at one size, on new servers of one system.
pub struct Run {
    pub system: SystemId,
    pub size: usize,
    pub inputs: Inputs,
    pub servers: Servers,
    /// The part of a core that the servers use when they are quiet, which is deducted from each step.
    pub idle_load: f64,
    /// The clients, which keep their connections from one step to the next.
    pub sessions: Vec<Session>,
    figures: Vec<Figure>,
}

impl Run {
    /// Runs a case. The error is `Unsupported` if the case needs something that is not installed.
    pub async fn execute(
        case: &'static Case,
        system: SystemId,
        size: usize,
        inputs: Inputs,
        program: PathBuf,
    ) -> io::Result<Vec<Figure>> {
        let servers = Servers::new(case, system, program)?;
        let mut run =
            Self { system, size, inputs, servers, idle_load: 0.0, sessions: Vec::new(), figures: Vec::new() };
        let steps = async {
            run.servers.start().await?;
            run.settle().await;
            (case.steps)(&mut run).await
        };
        let result = timeout(RUN_TIMEOUT, steps).await;
        run.servers.nodes.kill_all().await;
        result?.map(|()| run.figures)
    }

    /// Returns a new client.
    pub fn session(&self) -> Session {
        self.servers.endpoint.session()
    }

    /// Returns the first argument for Mangrove, and the second for a peer.
    pub fn choose<T>(&self, mangrove: T, peer: T) -> T {
        if self.system.is_peer() { peer } else { mangrove }
    }

    /// Writes rows outside any step, and waits until the servers are quiet.
    pub async fn load(&mut self, rows: &[Row]) -> io::Result<()> {
        let mut session = self.session();
        for batch in rows.chunks(rows_per_request(rows)) {
            session.put_batch(batch).await?;
        }
        self.settle().await;
        Ok(())
    }

    /// Waits until the servers are quiet, and measures their idle load.
    pub async fn settle(&mut self) {
        let server_count = self.servers.nodes.pids().count();
        if server_count == 0 {
            self.idle_load = 0.0;
            return;
        }
        sleep(self.choose(CHECKPOINT_DELAY, QUIET_INTERVAL)).await;
        for _ in 0..QUIET_INTERVALS_MAX {
            let meter = self.meter();
            sleep(QUIET_INTERVAL).await;
            self.idle_load =
                self.meter().usage_since(&meter).cpu.div_duration_f64(meter.started_at.elapsed());
            if self.idle_load < QUIET_LOAD * server_count as f64 {
                return;
            }
        }
    }

    /// Starts a measurement, which [`Self::finish`] ends.
    pub fn meter(&self) -> Meter {
        let read = |pid| {
            let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
            (pid, (CpuSample::read(pid).unwrap_or_default(), written_bytes(&io)))
        };
        let servers = self.servers.nodes.pids().map(read).collect();
        Meter { started_at: Instant::now(), servers, commands: Usage::default() }
    }

    pub async fn finish(&mut self, meter: Meter, step: Step, requests: usize) -> io::Result<()> {
        let earlier_idle_load = self.idle_load;
        if step.requests.is_some() {
            self.settle().await;
        }
        self.servers.nodes.ensure_none_exited().map_err(to_io_error)?;
        let usage = self.meter().usage_since(&meter);
        // The idle load comes from a short sample, so its deduction is limited.
        let idle = meter.started_at.elapsed().mul_f64(self.idle_load.min(earlier_idle_load));
        let cpu = usage.cpu - idle.min((usage.cpu - meter.commands.cpu).mul_f64(0.75));
        let (unit, units) = (step.unit.0, step.unit.1 * requests as f64);
        self.record(step.name, &format!("µs/{unit}"), cpu.as_secs_f64() * 1e6 / units);
        if step.reports_bytes {
            let name = format!("{}, written", step.name);
            self.record(&name, &format!("B/{unit}"), usage.written_bytes as f64 / units);
        }
        Ok(())
    }

    pub fn record(&mut self, step: &str, unit: &str, cost: f64) {
        self.figures.push(Figure { step: step.to_owned(), unit: unit.to_owned(), cost });
    }

    pub fn record_disk_space(&mut self, value_bytes: usize) {
        self.record("disk space", "B/B", disk_bytes(&self.servers.nodes) as f64 / value_bytes as f64);
    }

    /// Measures `send`, which gets a client and the number of the request.
    pub async fn measure<T>(
        &mut self,
        step: Step,
        send: impl AsyncFn(&mut Session, usize) -> io::Result<T>,
    ) -> io::Result<()> {
        let mut sessions = std::mem::take(&mut self.sessions);
        sessions.resize_with(sessions.len().max(step.clients), || self.session());
        self.measure_with(step, &mut sessions[..step.clients], send).await?;
        self.sessions = sessions;
        Ok(())
    }

    /// Like [`Self::measure`], but with the given clients.
    pub async fn measure_with<C, T>(
        &mut self,
        step: Step,
        clients: &mut [C],
        send: impl AsyncFn(&mut C, usize) -> io::Result<T>,
    ) -> io::Result<()> {
        let meter = self.meter();
        let should_send = |number| step.should_send(number as usize, &meter);
        let send = async |client: &mut &mut C, number| send(client, number as usize).await.map(drop);
        let requests = run_clients(clients, should_send, send).await;
        let requests = requests.map_err(|error| io::Error::other(format!("{}: {error}", step.name)))?;
        self.finish(meter, step, requests as usize).await
    }

    /// Measures a script together with the servers. `$N` is the number of the request.
    pub async fn measure_script(&mut self, step: Step, script: &str) -> io::Result<()> {
        let (mut meter, mut requests) = (self.meter(), 0);
        while step.should_send(requests, &meter) {
            meter.commands.add(self.servers.shell(&format!("N={requests}; {script}")).await?.1);
            requests += 1;
        }
        self.finish(meter, step, requests).await
    }
}
