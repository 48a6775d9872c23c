//! `mangrove status --watch`, which refreshes the status every second.

use std::time::Duration;

use client::AgreementView;
use command::error::CliError;
use command::output::{self, Colour, Screen, TableCell, sanitize};
use command::signals::StopSignals;
use command::terminal::control_sequence;
use jiff::Timestamp;

use super::fetch::Nodes;
use super::report::StatusReport;
use crate::views::repairs;

/// The refresh interval of `--watch`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The largest cluster for which `--watch` displays the table of member pairs.
const MATRIX_MEMBERS_MAX: usize = 12;

/// The control sequences that switch to the alternate screen and hide the cursor. `LEAVE_ALTERNATE_SCREEN`
/// undoes both.
const ENTER_ALTERNATE_SCREEN: [&str; 2] = ["?1049h", "?25l"];
const LEAVE_ALTERNATE_SCREEN: [&str; 2] = ["?25h", "?1049l"];
/// A redraw moves the cursor to the top, overwrites the old text and erases what is left of it. Clearing the
/// screen first would flicker.
const CURSOR_HOME: &str = "H";
const CLEAR_TO_LINE_END: &str = "K";
const CLEAR_TO_SCREEN_END: &str = "J";

/// Runs `status --watch`. Redraws the screen on a terminal, and otherwise prints one line of text or JSON per
/// change.
pub(super) async fn watch(nodes: Nodes<'_>, screen: Screen, json: bool) -> Result<(), CliError> {
    // Report a connection error before switching to the alternate screen.
    nodes.fetch_report().await?;
    if json || !screen.is_terminal {
        return print_changes_as_lines(nodes, json).await;
    }
    let mut signals = StopSignals::listen().map_err(|error| CliError::Failed(error.to_string()))?;
    output::print(ENTER_ALTERNATE_SCREEN.map(control_sequence).concat())?;
    let result = tokio::select! {
        () = signals.next() => Ok(()),
        result = redraw_continuously(nodes, screen) => result,
    };
    output::print(LEAVE_ALTERNATE_SCREEN.map(control_sequence).concat())?;
    result
}

async fn redraw_continuously(nodes: Nodes<'_>, screen: Screen) -> Result<(), CliError> {
    loop {
        let text = match render_watch_screen(nodes, screen).await {
            Ok(text) => text,
            Err(error) => screen.paint(Colour::Red, &error.message().unwrap_or_default()) + "\n",
        };
        let now = Timestamp::now();
        let footer =
            screen.paint(Colour::Dim, &format!("{now:.0}, updated every second; press Ctrl-C to stop"));
        let text = format!("{text}\n{footer}").replace('\n', &(control_sequence(CLEAR_TO_LINE_END) + "\n"));
        output::print(control_sequence(CURSOR_HOME) + &text + &control_sequence(CLEAR_TO_SCREEN_END))?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn render_watch_screen(nodes: Nodes<'_>, screen: Screen) -> Result<String, CliError> {
    let (report, remote) = nodes.fetch_report().await?;
    let mut text = report.render(screen, Timestamp::now());
    if report.follower.is_some() {
        return Ok(text);
    }
    // The "agreement" lists when each pair of members was last verified in sync.
    let pair_sync_times = remote.client.agreement().await?;
    if let Some(table) = render_sync_matrix(screen, &pair_sync_times, Timestamp::now()) {
        text += &format!("\nlast verified in sync, by pair\n{table}");
    }
    let repairs = remote.client.repairs().await?;
    if repairs.repairs.iter().any(|session| session.outcome.is_none()) {
        text += &format!("\n{}", repairs::render_running(screen, &repairs));
    }
    Ok(text)
}

/// Renders a table of when each pair of members was last verified in sync. Returns `None` for fewer than
/// three members or more than `MATRIX_MEMBERS_MAX`.
pub(super) fn render_sync_matrix(
    screen: Screen,
    pair_sync_times: &AgreementView,
    now: Timestamp,
) -> Option<String> {
    let mut names: Vec<&String> = pair_sync_times.pairs.iter().flat_map(|pair| &pair.names).collect();
    names.sort();
    names.dedup();
    if !(3..=MATRIX_MEMBERS_MAX).contains(&names.len()) {
        return None;
    }
    let cell = |row_name: &String, column_name: &String| {
        let pair = pair_sync_times
            .pairs
            .iter()
            .find(|pair| pair.names.contains(row_name) && pair.names.contains(column_name));
        let last_synced_at =
            pair.and_then(|pair| pair.last_identical.as_ref()).and_then(|at| at.parse::<Timestamp>().ok());
        match last_synced_at.map(|at| now.as_second().saturating_sub(at.as_second()).max(0)) {
            _ if row_name == column_name => TableCell::coloured(Colour::Dim, "-"),
            None => TableCell::coloured(Colour::Red, "never"),
            Some(seconds @ ..120) => TableCell::coloured(Colour::Green, format!("{seconds} s ago")),
            Some(seconds) => TableCell::coloured(Colour::Yellow, format!("{} min ago", seconds / 60)),
        }
    };
    let row = |row_name: &&String| {
        let cells = names.iter().map(|column_name| cell(row_name, column_name));
        [TableCell::plain(sanitize(row_name))].into_iter().chain(cells).collect()
    };
    let header: Vec<String> =
        [String::new()].into_iter().chain(names.iter().map(|name| sanitize(name))).collect();
    let header: Vec<&str> = header.iter().map(String::as_str).collect();
    Some(screen.table(&header, names.iter().map(row).collect()))
}

/// Prints a line whenever the one-line summary, a notice or the number of followers changes.
async fn print_changes_as_lines(nodes: Nodes<'_>, json: bool) -> Result<(), CliError> {
    let mut previous = String::new();
    loop {
        let (report, current) = match nodes.fetch_report().await {
            Ok((report, _)) => {
                let (_colour, mut summary) = report.summarize();
                if let Some(fleet) = &report.fleet {
                    summary += &format!("; {}", output::pluralize(fleet.followers, "follower", "followers"));
                }
                if let Some(problems) = report.roster.as_ref().and_then(|roster| roster.describe_problems()) {
                    summary += &format!("; {problems}");
                }
                summary.extend(report.notices().iter().map(|(_, notice)| format!("; {notice}")));
                (report, summary)
            }
            Err(error) => {
                let reason = error.message().unwrap_or_default();
                (StatusReport { error: Some(reason.clone()), ..StatusReport::new(None, Vec::new()) }, reason)
            }
        };
        if current != previous && json {
            output::print(output::json_line(&report)?)?;
        } else if current != previous {
            output::print(format!("{:.0} {current}\n", Timestamp::now()))?;
        }
        previous = current;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
