//! `mangrove repair`: starts an anti-entropy session with one peer and follows it until it finishes.
//!
//! A *session* is one round of anti-entropy between two members. A large repair may take several sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use clap::Args;
use client::{RepairBegun, RepairOutcome, RepairSession, Repairs};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, format_bytes, sanitize};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use model::NodeId;
use serde::Serialize;

use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::formats::time::format_duration_ms;
use crate::views::repairs::{format_remaining_time, fraction_done, method_name};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often the command repeats its repair request while no session is running.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// How long the command waits for a session to start, or for an unreachable node to respond again.
const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(60);

/// Start a repair between a node and one peer now, and show its progress
#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// Name or ID of the member to repair with
    #[arg(long, value_name = "NAME")]
    peer: String,

    /// Print the final result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: RepairArgs) -> Result<(), CliError> {
    let (remote, _) = arguments.endpoints.connect_refusing_follower().await?;
    let initial_repairs = remote.client.repairs().await?;
    let accepted_request = remote.client.repair(&arguments.peer).await.map_err(explain_write_error)?;
    let running_sessions = initial_repairs.repairs.into_iter().filter(|session| session.outcome.is_none());
    let running_session_ids: BTreeSet<String> = running_sessions.map(|session| session.id).collect();
    let mut tracker = RepairTracker::new(&accepted_request, initial_repairs.node_id, running_session_ids);
    let mut progress = RepairProgress::new(arguments.json);
    let summary = wait_for_completion(&remote, &accepted_request, &mut tracker, &mut progress).await;
    progress.finish();
    let summary = summary?;
    if arguments.json {
        output::print_json(&summary)?;
    } else if summary.failure.is_none() {
        output::print(summary.describe() + "\n")?;
    }
    match &summary.failure {
        None => Ok(()),
        Some(_) => Err(CliError::Failed(summary.describe())),
    }
}

/// Polls the node until the repair has finished.
async fn wait_for_completion(
    remote: &RemoteClient,
    accepted_request: &RepairBegun,
    tracker: &mut RepairTracker,
    progress: &mut RepairProgress,
) -> Result<RepairSummary, CliError> {
    let mut last_activity = Instant::now();
    let mut last_request = last_activity;
    loop {
        match remote.client.repairs().await {
            Ok(view) => match tracker.observe(&view) {
                RepairState::Finished(summary) => return Ok(*summary),
                RepairState::Running(session) => {
                    progress.show_session(&session);
                    last_activity = Instant::now();
                }
                RepairState::Waiting { blocked_by: Some(other_peer) } => {
                    progress.show_waiting(&other_peer);
                    last_activity = Instant::now();
                }
                RepairState::Waiting { blocked_by: None } => {}
                RepairState::WrongNode => {
                    let reason = "a different node is responding now; specify a single node in --endpoint";
                    return Err(CliError::Failed(reason.to_owned()));
                }
            },
            Err(error) if last_activity.elapsed() >= INACTIVITY_TIMEOUT => return Err(error.into()),
            Err(_) => {}
        }
        if last_activity.elapsed() >= INACTIVITY_TIMEOUT {
            return Err(CliError::Failed(format!(
                "no session with {} started within {} s: the peer may be unreachable or busy with other \
                 repairs; `mangrove status` names a broken link, and `mangrove repairs` shows the sessions",
                output::sanitize(&accepted_request.peer),
                INACTIVITY_TIMEOUT.as_secs()
            )));
        }
        // The node drops the request if it restarts or if the peer goes down. Repeating the request either
        // starts the session or returns an error that explains the problem.
        if last_activity.elapsed() >= REQUEST_RETRY_INTERVAL
            && last_request.elapsed() >= REQUEST_RETRY_INTERVAL
        {
            last_request = Instant::now();
            remote.client.repair(&accepted_request.peer_id.to_string()).await.map_err(explain_write_error)?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The interval between progress lines when stderr is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(2);

/// The number of steps in the progress bar.
const PROGRESS_TOTAL: u64 = 1_000;

/// A progress bar on a terminal, or periodic lines otherwise. Both go to stderr, so that stdout contains only
/// the result.
pub(crate) struct RepairProgress {
    bar: Option<ProgressBar>,
    is_quiet: bool,
    last_printed: Instant,
}

impl RepairProgress {
    /// `is_quiet` suppresses the periodic lines. It does not affect the progress bar.
    fn new(is_quiet: bool) -> Self {
        let bar = std::io::stderr().is_terminal().then(progress_bar);
        Self { bar, is_quiet, last_printed: Instant::now() }
    }

    fn show_session(&mut self, session: &RepairSession) {
        let position = fraction_done(session).map_or(0, |fraction| (fraction * PROGRESS_TOTAL as f64) as u64);
        self.update(position, progress_message(session));
    }

    /// Reports that the node must first finish a session with another peer.
    fn show_waiting(&mut self, other_peer: &str) {
        let text = format!("waiting for the session with {} to finish", output::sanitize(other_peer));
        self.update(0, text);
    }

    fn update(&mut self, position: u64, text: String) {
        if let Some(bar) = &self.bar {
            bar.set_position(position);
            bar.set_message(command::terminal::filter_for_stderr(&text));
        } else if !self.is_quiet && self.last_printed.elapsed() >= PROGRESS_LINE_INTERVAL {
            self.last_printed = Instant::now();
            output::print_stderr(&text);
        }
    }

    fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Formats the progress line. The remaining time is the node's own estimate, or `-` if it has none yet.
fn progress_message(session: &RepairSession) -> String {
    // `sent` and `received` count entries. An entry is a key with its values.
    let transferred_entries = session.sent.saturating_add(session.received);
    let rate = format_bytes(session.rate_bytes_per_second);
    // `found` counts the differing keys found so far. `estimate` is the initial estimate of that count.
    let total = session.found.max(session.estimate);
    format!(
        "{transferred_entries} of {total} keys ({})  {rate}/s  {} left",
        method_name(session),
        format_remaining_time(session)
    )
}

fn progress_bar() -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(PROGRESS_TOTAL), ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {msg}") {
        bar.set_style(style);
    }
    bar
}

/// Tracks the sessions that belong to one requested repair.
pub(crate) struct RepairTracker {
    peer: String,
    peer_id: NodeId,
    /// The node that received the repair request.
    node_id: NodeId,
    /// The time of the request by the node's clock. A session with the peer belongs to this repair if it
    /// started at or after this time.
    requested_at_ms: u64,
    /// The IDs of the sessions that were already running at the time of the request. If such a session is
    /// with the requested peer, it also belongs to this repair.
    already_running_ids: BTreeSet<String>,
    /// The latest observed state of each session of this repair, by session ID.
    sessions: BTreeMap<String, RepairSession>,
}

pub(crate) enum RepairState {
    /// No session of this repair is running, and the repair has not finished.
    Waiting {
        /// If a session with another peer must finish first, the name of that peer.
        blocked_by: Option<String>,
    },
    Running(Box<RepairSession>),
    Finished(Box<RepairSummary>),
    /// The response came from a different node than the one that received the request.
    WrongNode,
}

/// The totals over all sessions of a repair, and the node's report of each session.
#[derive(Debug, Serialize)]
pub(crate) struct RepairSummary {
    peer: String,
    peer_id: String,
    outcome: Option<RepairOutcome>,
    failure: Option<String>,
    #[serde(rename = "found")]
    differing_keys: u64,
    #[serde(rename = "sent")]
    entries_sent: u64,
    #[serde(rename = "received")]
    entries_received: u64,
    bytes_sent: u64,
    bytes_received: u64,
    /// The size of the data that either side lacked. A repair must transfer at least this much.
    #[serde(rename = "bytes_ideal")]
    missing_bytes: u64,
    elapsed_ms: u64,
    sessions: Vec<RepairSession>,
}

impl RepairTracker {
    fn new(accepted_request: &RepairBegun, node_id: NodeId, already_running_ids: BTreeSet<String>) -> Self {
        Self {
            peer: accepted_request.peer.clone(),
            peer_id: accepted_request.peer_id,
            node_id,
            requested_at_ms: accepted_request.since_ms,
            already_running_ids,
            sessions: BTreeMap::new(),
        }
    }

    /// Records the sessions in `view` and returns the state of the repair.
    fn observe(&mut self, view: &Repairs) -> RepairState {
        if view.node_id != self.node_id {
            return RepairState::WrongNode;
        }
        for session in view.repairs.iter().filter(|session| session.peer_id == self.peer_id) {
            if session.started_ms >= self.requested_at_ms || self.already_running_ids.contains(&session.id) {
                self.sessions.insert(session.id.clone(), session.clone());
            }
        }
        // Prefer a running session, and otherwise take the one that started last.
        let current_session =
            self.sessions.values().max_by_key(|session| (session.outcome.is_none(), session.started_ms));
        // The node limits its concurrent sessions, so a session with another member may delay this repair.
        let blocking_session = view.repairs.iter().find(|session| session.outcome.is_none());
        let waiting =
            || RepairState::Waiting { blocked_by: blocking_session.map(|session| session.peer.clone()) };
        match current_session {
            None => waiting(),
            Some(session) => match session.outcome {
                None => RepairState::Running(Box::new(session.clone())),
                // The session reached its size limit (`More`), or the peer was busy. The node starts the next
                // session automatically.
                Some(RepairOutcome::More | RepairOutcome::Busy) => waiting(),
                // The members are in sync now, whether or not they differed before the session.
                Some(RepairOutcome::Identical) => {
                    RepairState::Finished(Box::new(self.summarize(session, None)))
                }
                Some(RepairOutcome::Aborted | RepairOutcome::Failed | RepairOutcome::Unknown) => {
                    let reason = session.failure.clone().unwrap_or_else(|| "no reason given".to_owned());
                    RepairState::Finished(Box::new(self.summarize(session, Some(reason))))
                }
            },
        }
    }

    fn summarize(&self, last_session: &RepairSession, failure: Option<String>) -> RepairSummary {
        let mut sessions: Vec<RepairSession> = self.sessions.values().cloned().collect();
        sessions.sort_by_key(|session| session.started_ms);
        let sum = |field: fn(&RepairSession) -> u64| sessions.iter().map(field).fold(0, u64::saturating_add);
        RepairSummary {
            peer: self.peer.clone(),
            peer_id: self.peer_id.to_string(),
            outcome: last_session.outcome,
            failure,
            differing_keys: sum(|session| session.found),
            entries_sent: sum(|session| session.sent),
            entries_received: sum(|session| session.received),
            bytes_sent: sum(|session| session.bytes_sent),
            bytes_received: sum(|session| session.bytes_received),
            missing_bytes: sum(|session| session.bytes_ideal),
            elapsed_ms: sum(|session| session.elapsed_ms),
            sessions,
        }
    }
}

impl RepairSummary {
    fn describe(&self) -> String {
        let peer = sanitize(&self.peer);
        let bytes = self.bytes_sent.saturating_add(self.bytes_received);
        let overhead = match self.missing_bytes {
            0 => String::new(),
            missing_bytes => format!(", {:.2} times the missing data", bytes as f64 / missing_bytes as f64),
        };
        let totals = format!(
            "{} keys differed, {} sent, {} received, {} over the wire{overhead}",
            self.differing_keys,
            self.entries_sent,
            self.entries_received,
            format_bytes(bytes),
        );
        let elapsed = format_duration_ms(self.elapsed_ms);
        match &self.failure {
            Some(reason) => {
                let reason = sanitize(reason);
                format!(
                    "the repair with {peer} failed after {elapsed}: {reason}; so far {totals}; run the command again to continue"
                )
            }
            None if self.differing_keys == 0 => {
                format!(
                    "no differences from {peer}: verified in sync after {elapsed}, {} over the wire",
                    format_bytes(bytes)
                )
            }
            None if self.entries_sent == 0 && self.entries_received == 0 => {
                format!(
                    "nothing was left to repair with {peer}: {} keys differed, but other members delivered them in the meantime; \
                     verified in sync after {elapsed}, {} over the wire",
                    self.differing_keys,
                    format_bytes(bytes)
                )
            }
            None => {
                let used_method = self
                    .sessions
                    .iter()
                    .rev()
                    .find(|session| session.method.is_some())
                    .map_or("-", method_name);
                format!("repaired with {peer} in {elapsed} by {used_method}: {totals}; verified in sync")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use client::RepairPhase;

    use super::*;
    use crate::views::repairs::tests::{finished_session, repairs_view, running_session};

    const REQUESTED_AT_MS: u64 = 1_700_000_000_000;

    fn new_tracker(running: &[&str]) -> RepairTracker {
        let accepted_request =
            RepairBegun { peer: "n2".into(), peer_id: NodeId(2), since_ms: REQUESTED_AT_MS };
        RepairTracker::new(&accepted_request, NodeId(1), running.iter().map(|id| (*id).to_owned()).collect())
    }

    fn session(id: &str, started_ms: u64, outcome: Option<RepairOutcome>) -> RepairSession {
        let phase = if outcome.is_some() { RepairPhase::Ended } else { RepairPhase::Exchanging };
        RepairSession { id: id.into(), started_ms, outcome, phase, ..running_session() }
    }

    fn describe_state(state: RepairState) -> String {
        match state {
            RepairState::Finished(summary) => summary.describe(),
            RepairState::Waiting { blocked_by: None } => "waiting".into(),
            RepairState::Waiting { blocked_by: Some(other_peer) } => format!("waiting for {other_peer}"),
            RepairState::Running(session) => format!("running {}", session.id),
            RepairState::WrongNode => "another node".into(),
        }
    }

    #[test]
    fn ignores_earlier_sessions_and_other_peers() {
        let mut tracker = new_tracker(&["old"]);
        let earlier_session = session("before", REQUESTED_AT_MS - 1, Some(RepairOutcome::Identical));
        assert_eq!(describe_state(tracker.observe(&repairs_view(vec![earlier_session.clone()]))), "waiting");
        let other = RepairSession {
            peer_id: NodeId(3),
            peer: "n3".into(),
            ..session("other", REQUESTED_AT_MS + 1, None)
        };
        assert_eq!(
            describe_state(tracker.observe(&repairs_view(vec![other, earlier_session.clone()]))),
            "waiting for n3"
        );
        // A session that was already running with the peer belongs to the repair.
        let old = session("old", REQUESTED_AT_MS - 1, None);
        assert_eq!(describe_state(tracker.observe(&repairs_view(vec![old, earlier_session]))), "running old");
        let wrong_node = client::Repairs { node_id: NodeId(9), ..repairs_view(Vec::new()) };
        assert_eq!(describe_state(tracker.observe(&wrong_node)), "another node");
    }

    #[test]
    fn sums_consecutive_sessions_into_one_summary() {
        let mut tracker = new_tracker(&[]);
        let first = session("1", REQUESTED_AT_MS + 1, Some(RepairOutcome::More));
        assert_eq!(describe_state(tracker.observe(&repairs_view(vec![first.clone()]))), "waiting");
        let second = session("2", REQUESTED_AT_MS + 2, None);
        assert_eq!(describe_state(tracker.observe(&repairs_view(vec![second, first]))), "running 2");
        // The node no longer lists the first session.
        let second = session("2", REQUESTED_AT_MS + 2, Some(RepairOutcome::Identical));
        insta::assert_snapshot!(describe_state(tracker.observe(&repairs_view(vec![second]))), @"repaired with n2 in 1.0 s by sketch: 1760 keys differed, 410 sent, 40 received, 105.5 KiB over the wire, 1.80 times the missing data; verified in sync");
    }

    #[test]
    fn describes_failed_repair_and_repairs_that_transferred_nothing() {
        let failed = RepairSession {
            failure: Some("connection closed".into()),
            ..session("1", REQUESTED_AT_MS, Some(RepairOutcome::Failed))
        };
        insta::assert_snapshot!(describe_state(new_tracker(&[]).observe(&repairs_view(vec![failed]))), @"the repair with n2 failed after 500 ms: connection closed; so far 880 keys differed, 205 sent, 20 received, 52.7 KiB over the wire, 1.80 times the missing data; run the command again to continue");
        let repaired_by_others = RepairSession {
            sent: 0,
            received: 0,
            bytes_ideal: 0,
            ..session("1", REQUESTED_AT_MS, Some(RepairOutcome::Identical))
        };
        insta::assert_snapshot!(describe_state(new_tracker(&[]).observe(&repairs_view(vec![repaired_by_others]))), @"nothing was left to repair with n2: 880 keys differed, but other members delivered them in the meantime; verified in sync after 500 ms, 52.7 KiB over the wire");
        let without_differences = RepairSession {
            started_ms: REQUESTED_AT_MS,
            found: 0,
            sent: 0,
            received: 0,
            bytes_sent: 90,
            bytes_received: 60,
            bytes_ideal: 0,
            elapsed_ms: 2,
            method: None,
            ..finished_session()
        };
        insta::assert_snapshot!(describe_state(new_tracker(&[]).observe(&repairs_view(vec![without_differences]))), @"no differences from n2: verified in sync after 2 ms, 150 B over the wire");
    }
}
