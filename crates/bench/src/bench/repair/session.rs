//! Runs one repair between two nodes and sums the cost of its sessions. A session is one round of
//! anti-entropy, and a large repair takes several.

use std::time::Duration;

use client::{Client, RepairMethod, RepairOutcome, RepairSession};
use command::explain::explain_write_error;
use tokio::time::{Instant, sleep};

use crate::error::CliError;

/// The time limit for one repair, which may take several sessions.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(1800);

/// The bounds of the exponential polling backoff. Polling starts fast, because a session may take only a
/// millisecond. It then slows down, because polls use the node's CPU and would inflate the measured cost.
const SESSION_POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const SESSION_POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The cost of a repair, summed over all sessions and both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RepairCosts {
    pub(super) sessions: u64,
    pub(super) round_trips: u64,
    pub(super) differences_found: u64,
    /// The bytes used to find the differences.
    pub(super) diff_bytes: u64,
    /// The bytes used to list the differing keys for the peer (the "offers") and to request their entries.
    pub(super) offer_bytes: u64,
    pub(super) total_bytes: u64,
    /// The theoretical minimum: the size of the keys and values that either side lacked.
    pub(super) ideal_bytes: u64,
    pub(super) wall_time: Duration,
}

impl RepairCosts {
    pub(super) fn add(&mut self, session: &RepairSession) {
        self.sessions += 1;
        self.round_trips += u64::from(session.round_trips);
        self.differences_found += session.found;
        self.diff_bytes += session.bytes_find;
        self.offer_bytes += session.bytes_names;
        self.total_bytes += session.bytes_total();
        self.ideal_bytes += session.bytes_ideal;
        self.wall_time += Duration::from_micros(session.elapsed_us);
    }
}

/// The summed costs of a repair's sessions, and the methods that they used to find the differences.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SessionTotals {
    pub(super) costs: RepairCosts,
    pub(super) methods: Vec<&'static str>,
}

impl SessionTotals {
    pub(super) fn add(&mut self, session: &RepairSession) {
        self.costs.add(session);
        if let Some(method) = session.method.map(RepairMethod::name)
            && !self.methods.contains(&method)
        {
            self.methods.push(method);
        }
    }
}

/// Asks `node` to repair with `peer`, and waits until a session verifies that the two are in sync. Adds the
/// cost of the sessions to `totals`.
pub(super) async fn repair_with_peer(
    node: &Client,
    peer: &str,
    totals: &mut SessionTotals,
) -> Result<(), CliError> {
    let requested_at_ms = node.repair(peer).await.map_err(explain_write_error)?.since_ms;
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    let mut poll_interval = SESSION_POLL_INTERVAL_MIN;
    loop {
        sleep(poll_interval).await;
        poll_interval = (poll_interval * 2).min(SESSION_POLL_INTERVAL_MAX);
        let mut sessions = node.repairs().await?.repairs;
        sessions.retain(|session| session.peer == peer && session.started_ms >= requested_at_ms);
        if let Some(failed_session) = sessions.iter().find(|session| is_failure(session)) {
            let reason = failed_session.failure.as_deref().unwrap_or("no reason given");
            return Err(CliError::Failed(format!("a session with {peer} failed: {reason}")));
        }
        if sessions.iter().any(|session| session.outcome == Some(RepairOutcome::Identical)) {
            sessions
                .iter()
                .filter(|session| session.outcome.is_some())
                .for_each(|session| totals.add(session));
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!(
                "a repair with {peer} took longer than {REPAIR_TIMEOUT:?}"
            )));
        }
    }
}

fn is_failure(session: &RepairSession) -> bool {
    matches!(session.outcome, Some(RepairOutcome::Aborted | RepairOutcome::Failed))
}
