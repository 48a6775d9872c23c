//! `mangrove repairs`: shows the running and recent anti-entropy sessions of one node.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use client::{RepairSession, Repairs};
use command::error::CliError;
use command::explain;
use command::output::{self, Colour, Screen, sanitize};
use command::terminal::control_sequence;
use jiff::Timestamp;

use crate::endpoint::{EndpointArgs, RemoteClient};
use crate::views::repairs::{
    describe_governor, format_overhead, method_name, outcome_name, phase_name, render,
};

/// The refresh interval of `--watch`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The control sequences that clear the screen and move the cursor to the top left.
const CLEAR_SCREEN: [&str; 2] = ["2J", "H"];

/// Show the repair sessions of one node
///
/// Lists the running sessions and the most recently finished ones.
#[derive(Debug, Args)]
pub(crate) struct RepairsArgs {
    /// Print the result as JSON. With --watch, print one line of JSON per change
    #[arg(long)]
    json: bool,

    /// Refresh twice a second on a terminal, or print one line per change when piped
    #[arg(long)]
    watch: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: RepairsArgs) -> Result<(), CliError> {
    let (remote, _) = arguments.endpoints.connect_refusing_follower().await?;
    let screen = Screen::stdout();
    let view = remote.client.repairs().await?;
    match (arguments.watch, arguments.json) {
        (false, true) => output::print_json(&view),
        (false, false) => output::print(render(screen, &view)),
        (true, false) if screen.is_terminal => watch_terminal(&remote, screen, view).await,
        (true, json) => watch_lines(&remote, view, json).await,
    }
}

/// Redraws the screen on every poll. If a request fails, displays the error and keeps polling.
async fn watch_terminal(remote: &RemoteClient, screen: Screen, initial: Repairs) -> Result<(), CliError> {
    let mut text = render(screen, &initial);
    loop {
        output::print(CLEAR_SCREEN.map(control_sequence).concat() + &text)?;
        tokio::time::sleep(POLL_INTERVAL).await;
        text = match remote.client.repairs().await {
            Ok(view) => render(screen, &view),
            Err(error) => {
                screen.paint(Colour::Red, &explain::error_message(error, /* is_write */ false)) + "\n"
            }
        };
    }
}

/// Prints a line for each change, until the reader closes the output.
async fn watch_lines(remote: &RemoteClient, initial: Repairs, json: bool) -> Result<(), CliError> {
    let mut tracker = ChangeTracker::new(&initial);
    if json {
        output::print(output::json_line(&initial)?)?;
    } else {
        output::print(running_lines(&initial))?;
    }
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let view = match remote.client.repairs().await {
            Ok(view) => view,
            Err(error) => {
                output::print_stderr(&explain::error_message(error, /* is_write */ false));
                continue;
            }
        };
        let text = tracker.update(&view);
        if text.is_empty() {
            continue;
        }
        output::print(if json { output::json_line(&view)? } else { text })?;
    }
}

/// Turns consecutive polls into one line per change, for logs and pipes.
struct ChangeTracker {
    sessions: BTreeMap<String, RepairSession>,
    throttle_reason: String,
}

impl ChangeTracker {
    /// Creates a tracker that reports changes relative to `view`.
    fn new(view: &Repairs) -> Self {
        let sessions = view.repairs.iter().map(|session| (session.id.clone(), session.clone())).collect();
        Self { sessions, throttle_reason: throttle_reason(view) }
    }

    /// Returns a line for each session that started, progressed or finished since the previous poll, and a
    /// line if the reason for throttling changed. Returns an empty string if nothing changed.
    fn update(&mut self, view: &Repairs) -> String {
        let has_changed = |session: &&RepairSession| {
            self.sessions
                .get(&session.id)
                .is_none_or(|previous| progress_fields(previous) != progress_fields(session))
        };
        // The node lists the newest session first, but a log is chronological.
        let mut lines: Vec<String> = view
            .repairs
            .iter()
            .filter(has_changed)
            .map(|session| session_line(view.now_ms, session))
            .collect();
        lines.reverse();
        if throttle_reason(view) != self.throttle_reason {
            lines.push(format!("{} {}\n", format_timestamp(view.now_ms), describe_governor(view)));
        }
        *self = Self::new(view);
        lines.concat()
    }
}

fn running_lines(view: &Repairs) -> String {
    view.repairs
        .iter()
        .filter(|session| session.outcome.is_none())
        .map(|session| session_line(view.now_ms, session))
        .collect()
}

/// Returns the fields that show a session's progress. `--watch` prints a line when one of them changes.
/// Elapsed time is left out, because it changes on every poll.
fn progress_fields(session: &RepairSession) -> impl PartialEq + use<> {
    let (sent, received) = (session.sent, session.received);
    (session.phase, session.outcome, session.method, session.found, sent, received)
}

fn throttle_reason(view: &Repairs) -> String {
    view.governor.as_ref().map(|governor| governor.reason.clone()).unwrap_or_default()
}

fn format_timestamp(millis: u64) -> String {
    let at = i64::try_from(millis).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    at.map_or_else(|| millis.to_string(), |at| format!("{at:.3}"))
}

fn session_line(now_ms: u64, session: &RepairSession) -> String {
    let status = match session.outcome {
        Some(_) => format!("{} overhead={}", outcome_name(session), format_overhead(session)),
        None => {
            let remaining = session.remaining_ms.map_or_else(|| "-".to_owned(), |millis| millis.to_string());
            format!("{} left_ms={remaining}", phase_name(session.phase))
        }
    };
    let failure = session.failure.as_deref().map(|reason| format!(" failure={}", sanitize(reason)));
    format!(
        "{} {} {status} by={} found={} sent={} received={} bytes={} ms={}{}\n",
        format_timestamp(now_ms),
        sanitize(&session.peer),
        method_name(session),
        session.found,
        session.sent,
        session.received,
        session.bytes_total(),
        session.elapsed_ms,
        failure.unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use client::{RepairOutcome, RepairPhase};

    use super::*;
    use crate::views::repairs::tests::{finished_session, repairs_view, running_session};

    #[test]
    fn reports_only_sessions_that_progressed() {
        let initial = repairs_view(vec![running_session(), finished_session()]);
        let mut tracker = ChangeTracker::new(&initial);
        assert_eq!(tracker.update(&initial), "");
        let later = RepairSession { elapsed_ms: 1_000, remaining_ms: Some(900), ..running_session() };
        assert_eq!(
            tracker.update(&repairs_view(vec![later, finished_session()])),
            "",
            "elapsed time alone is not a change"
        );
        let done = RepairSession {
            phase: RepairPhase::Ended,
            outcome: Some(RepairOutcome::Identical),
            sent: 450,
            received: 430,
            elapsed_ms: 1_500,
            ..running_session()
        };
        let added = RepairSession { id: "another".into(), peer: "n3".into(), ..running_session() };
        let printed = tracker.update(&repairs_view(vec![added.clone(), done.clone(), finished_session()]));
        insta::assert_snapshot!(printed, @r"
        2023-11-14T22:14:02.000Z n2 identical overhead=1.80x by=sketch found=880 sent=450 received=430 bytes=54000 ms=1500
        2023-11-14T22:14:02.000Z n3 exchanging left_ms=1500 by=sketch found=880 sent=205 received=20 bytes=54000 ms=500
        ");
        let mut throttled = repairs_view(vec![added, done, finished_session()]);
        throttled.governor.as_mut().unwrap().reason = "client latency has risen".into();
        let printed = tracker.update(&throttled);
        insta::assert_snapshot!(printed, @"2023-11-14T22:14:02.000Z repair is not throttled; p99 1.2 ms, without repair 0.9 ms");
        assert_eq!(running_lines(&initial).lines().count(), 1);
    }
}
