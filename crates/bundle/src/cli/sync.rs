//! `mangrove bundle sync`, which drives the agent. Four loops share one thread: they watch the index, execute actions,
//! send reports, and learn the members. A disk or a command that hangs therefore stops none of the others.

mod executor;
mod stand_ins;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use api::WarningType;
use api::reports::{AgentReport, AgentState, ReportReceipt};
use clap::{Args, ValueHint};
use client::{Client, Error, HowMany, LongPoll};
use command::error::CliError;
use command::explain::error_message;
use command::output::{json_line, print, print_stderr, sanitize};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::executor::Executor;
use self::stand_ins::EndpointRefresher;
use super::{DynConnector, Invocation, host_name, keys, listen_for_signals, parse_duration, parse_name};
use crate::agent::{Action, Agent, AgentOptions, Reporter};
use crate::index::Index;
use crate::publisher::RequestError;
use crate::record::position;
use crate::signature::PublicKey;
use crate::system::remote::Remote;

/// Many proxies close a request after a minute.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(50);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(50);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long `--once` may take to learn the members for its next run.
const LAST_REFRESH_TIMEOUT: Duration = Duration::from_secs(20);
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(super) struct SyncArgs {
    /// Directory that the agent manages. It must be new, empty, or from an earlier run
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Name of this agent, which must be unique for the bundle [default: the host name]
    #[arg(long, value_parser = parse_name)]
    name: Option<String>,

    /// Command that tests a new revision before the switch. It runs in the directory with the new files
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,

    /// Command that makes the application load the files. It runs in DIR/current
    #[arg(long, value_name = "COMMAND")]
    reload: Option<String>,

    /// Command that tests the running application. It runs in DIR/current, and must not fail three times in a row
    #[arg(long, value_name = "COMMAND")]
    health: Option<String>,

    /// Time between two health checks
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    health_interval: Duration,

    /// Time that the application may need to start. After a reload, failed health checks do not count for this long, or until one succeeds
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    start_period: Option<Duration>,

    /// Time between two verifications of the installed files. The agent repairs any change
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    verify_interval: Duration,

    /// Time after which a command is killed, or the disk is reported to hang
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,

    /// Install only the revisions that a public key in this file has signed
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    trust: Option<PathBuf>,

    /// Install the current revision and exit. Without a connection, an intact installed revision is a success
    #[arg(long)]
    once: bool,
}

/// The state that the loops share.
struct Driver<'a> {
    arguments: &'a SyncArgs,
    connector: Arc<dyn DynConnector>,
    name: String,
    json: bool,
    started_at: Instant,
    agent: RefCell<Agent>,
    remote: RefCell<Remote>,
    /// The last status in the log.
    logged: RefCell<Option<String>>,
    /// Whether the log says that a waiting read was refused.
    has_polled: Cell<bool>,
    /// Whether the connection was lost and is back, until the reporter has learned of it.
    has_reconnected: Cell<bool>,
    index_changed: Notify,
    index_read_ended: Notify,
    status_changed: Notify,
}

pub(super) async fn run(invocation: &Invocation<SyncArgs>) -> Result<(), CliError> {
    let arguments = &invocation.arguments;
    let name = arguments.name.clone().map_or_else(|| parse_name(&host_name()), Ok);
    let name = name.map_err(|reason| {
        CliError::Refused(format!("the host name is unusable, so pass --name: {reason}"))
    })?;
    let trusted = keys::read_public_keys(arguments.trust.as_deref())?;
    let agent = Agent::new(AgentOptions {
        position: position(&invocation.bundle, &name),
        has_health_check: arguments.health.as_ref().is_some_and(|script| !script.is_empty()),
        health_interval: arguments.health_interval,
        start_period: arguments.start_period.unwrap_or_default(),
        verify_interval: arguments.verify_interval,
        skips_bake: arguments.once,
    });
    let driver = Driver {
        arguments,
        connector: invocation.connector.clone(),
        name,
        json: invocation.json,
        started_at: Instant::now(),
        agent: agent.into(),
        remote: invocation.connect(HowMany::default())?.into(),
        logged: RefCell::default(),
        has_polled: false.into(),
        has_reconnected: false.into(),
        index_changed: Notify::new(),
        index_read_ended: Notify::new(),
        status_changed: Notify::new(),
    };
    let (mut signals, mut reporter) = (listen_for_signals()?, Reporter::new(rand::random()));
    let mut executor = Executor::new(&driver)?;
    let mut refresher = EndpointRefresher::load(&driver).await;
    let result = tokio::select! {
        never = refresher.run(), if !arguments.once => match never {},
        result = driver.execute_actions(&mut executor) => result,
        never = driver.watch_index(&trusted) => match never {},
        never = driver.send_reports(&mut reporter) => match never {},
        () = signals.next() => if arguments.once { Err(CliError::Failed("interrupted".into())) } else { Ok(()) },
    };
    let state = driver.agent.borrow().state_after_stop();
    if let Some(state) = state {
        let _ = timeout(FAREWELL_TIMEOUT, executor.execute(Action::Save(state))).await;
    }
    if arguments.once {
        tokio::select! {
            _ = timeout(LAST_REFRESH_TIMEOUT, refresher.refresh()) => {}
            () = signals.next() => {}
        }
    }
    let status = driver.agent.borrow().status();
    if let Some(status) = status {
        let failure = status.report.error.clone().filter(|_| status.report.state == AgentState::Blocked);
        let mut report = reporter.farewell(status, driver.now());
        // The report keeps its error, but later rollouts must not wait for this agent.
        if arguments.once {
            report.state = AgentState::Stopped;
            report.error = report.error.or(failure);
        }
        let _ = timeout(FAREWELL_TIMEOUT, driver.send(&report)).await;
    }
    result
}

/// A node that has lost data may have an outdated index. Only an agent that has had a revision would notice that.
async fn refuse_damaged_node(client: &Client) -> Result<(), RequestError> {
    let warnings = match client.ready().await {
        Ok(readiness) => readiness.warnings,
        Err(error @ Error::Unreachable { .. }) => return Err(error.into()),
        // A proxy need not pass this route on.
        Err(_) => Vec::new(),
    };
    if warnings.iter().all(|warning| warning.kind != WarningType::DataLost.name()) {
        return Ok(());
    }
    let reason = "the node warns data-lost, so its revisions may be outdated; restore its data, or run mangrove accept-loss";
    Err(RequestError { reason: reason.to_owned(), is_transient: true, is_unconfirmed: false })
}

fn timestamp() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now().max(SystemTime::UNIX_EPOCH)).to_string()
}

fn log(text: &str) {
    print_stderr(&format!("{} {}", timestamp(), sanitize(text)));
}

/// Returns the line that the log has for a report.
fn describe(AgentReport { state, installed, target, error, .. }: &AgentReport) -> String {
    let (label, id) = match state {
        AgentState::Waiting => ("waiting for the first revision", &None),
        AgentState::Installing if installed.is_some() && installed >= target => {
            ("checking the installed revision", installed)
        }
        AgentState::Installing if target.is_none() => ("recovering from an incomplete installation", &None),
        AgentState::Installing | AgentState::Failed => (state.name(), target),
        _ => (state.name(), installed),
    };
    let details = [id, error].into_iter().flatten().map(String::as_str);
    [label].into_iter().chain(details).collect::<Vec<_>>().join(": ")
}

impl Driver<'_> {
    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    fn remote(&self) -> Remote {
        self.remote.borrow().clone()
    }

    /// Changes the agent, and logs its status if that has changed.
    fn update<T>(&self, change: impl FnOnce(&mut Agent, Duration) -> T) -> T {
        let result = change(&mut self.agent.borrow_mut(), self.now());
        let Some(status) = self.agent.borrow().status() else { return result };
        self.status_changed.notify_one();
        let AgentReport { state, installed, target, error, .. } = &status.report;
        let line = describe(&status.report);
        if self.logged.replace(Some(line.clone())).as_ref() != Some(&line) {
            if self.json {
                let event = serde_json::json!({ "time": timestamp(), "state": state, "installed": installed, "target": target, "error": error });
                let _ = json_line(&event).and_then(print);
            } else {
                log(&line);
            }
        }
        result
    }

    async fn execute_actions(&self, executor: &mut Executor<'_>) -> Result<(), CliError> {
        loop {
            while let Some(action) = self.update(Agent::poll_action) {
                let outcome = executor.execute(action).await?;
                self.update(|agent, now| agent.handle_outcome(outcome, now));
            }
            if let Some(result) = self.agent.borrow().result().filter(|_| self.arguments.once) {
                return result.map_err(|reason| CliError::Failed(sanitize(&reason)));
            }
            let deadline = self.agent.borrow().next_deadline().unwrap_or(Duration::MAX);
            let _ = timeout(deadline.saturating_sub(self.now()), self.index_changed.notified()).await;
        }
    }

    async fn watch_index(&self, trusted: &[PublicKey]) -> Infallible {
        let (mut etag, mut backoff, mut was_disrupted) = (None, POLL_PAUSE_MIN, false);
        loop {
            let was_waiting = etag.is_some();
            let result = self.read_changed_index(&mut etag, trusted).await;
            self.index_read_ended.notify_one();
            let has_failed = result.is_err();
            let is_disrupted = has_failed || matches!(result, Ok(LongPoll::Interrupted));
            // A member that is stopping may still accept a report, so the next read causes one too.
            if !has_failed && (is_disrupted || was_disrupted) {
                self.has_reconnected.set(true);
                self.status_changed.notify_one();
            }
            was_disrupted = is_disrupted;
            let index =
                result.map(|poll| if let LongPoll::Changed(index) = poll { Some(index) } else { None });
            if let Some(index) = index.transpose() {
                self.update(|agent, now| agent.handle_index(index, now));
                self.index_changed.notify_one();
            }
            // Only a waiting read ends the backoff, because a node may refuse those while it answers the others.
            let pause = if has_failed || etag.is_none() {
                backoff = (2 * backoff).min(POLL_PAUSE_MAX);
                backoff
            } else {
                backoff = if was_waiting { POLL_PAUSE_MIN } else { backoff };
                POLL_PAUSE_MIN
            };
            sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
            if has_failed {
                etag = None;
            }
        }
    }

    fn use_endpoints(&self, endpoints: &[String]) {
        if let Ok(client) = self.remote().client.with_endpoints(endpoints) {
            self.remote.borrow_mut().client = client;
        }
    }

    /// `etag` is `None` for a read that must not wait, and `Some(None)` while there is no index.
    async fn read_changed_index(
        &self,
        etag: &mut Option<Option<String>>,
        trusted: &[PublicKey],
    ) -> Result<LongPoll<Index>, RequestError> {
        let remote = self.remote();
        let read = match etag {
            Some(known) => {
                match remote.client.long_poll(&remote.index_key()?, known.as_deref(), LONG_POLL_TIMEOUT).await
                {
                    Err(Error::Problem(problem)) if problem.kind.ends_with(":overloaded") => {
                        if !self.has_polled.replace(true) {
                            log("the node has no room for a waiting read, so the agent polls");
                        }
                        *etag = None;
                        LongPoll::Unchanged
                    }
                    result => result?,
                }
            }
            None => LongPoll::Changed(remote.client.get(&remote.index_key()?).await?),
        };
        let read = match read {
            LongPoll::Changed(read) => read,
            LongPoll::Interrupted => return Ok(LongPoll::Interrupted),
            LongPoll::Unchanged => return Ok(LongPoll::Unchanged),
        };
        if !self.agent.borrow().has_seen_revision() {
            refuse_damaged_node(&remote.client).await?;
        }
        *etag = Some(read.value.as_ref().map(|value| value.etag.clone()));
        Ok(LongPoll::Changed(Index::parse(&remote.bundle, &remote.to_fields(read.value.as_ref())?, trusted)))
    }

    async fn send(&self, report: &AgentReport) -> Result<ReportReceipt, String> {
        let Remote { client, bundle, .. } = self.remote();
        client.put_report(&bundle, &self.name, report).await.map_err(|error| error_message(error, false))
    }

    async fn send_reports(&self, reporter: &mut Reporter) -> Infallible {
        let mut is_failing = false;
        loop {
            let _ =
                timeout(reporter.next_deadline().saturating_sub(self.now()), self.status_changed.notified())
                    .await;
            if self.has_reconnected.take() {
                reporter.handle_reconnection(self.now());
            }
            let status = self.agent.borrow().status();
            let Some(report) = status.and_then(|status| reporter.poll_report(status, self.now())) else {
                continue;
            };
            let result = self.send(&report).await;
            if let (Err(reason), false) = (&result, is_failing) {
                log(&format!("cannot send reports: {reason}"));
            }
            is_failing = result.is_err();
            if result.is_ok() {
                self.update(|agent, _| agent.handle_delivery(&report));
                self.index_changed.notify_one();
            }
            reporter.handle_receipt(result.ok(), self.now());
        }
    }
}
