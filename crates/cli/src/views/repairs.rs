//! Renders the repair sessions of a node, for `repairs`, `repair` and `status`.
//!
//! A *session* is one round of anti-entropy between two members. It ends at once if their Merkle roots are
//! equal. The tables also show the state of the *governor*, the rate limiter that throttles repair to
//! protect client latency.

use client::{Brake, RepairMethod, RepairOutcome, RepairPhase, RepairSession, Repairs};
use command::output::{Colour, Screen, TableCell, format_bytes, sanitize};

use crate::formats::time::format_duration_ms;

/// The width of a progress bar, in characters.
const BAR_WIDTH: usize = 16;

/// The maximum number of finished sessions in the table. `--json` lists every session that the node retains.
const RECENT_SESSIONS_MAX: usize = 12;

/// The placeholder for an unknown value.
const UNKNOWN: &str = "-";

/// Renders the tables of running and finished sessions, followed by the totals and the current rate limit.
pub(crate) fn render(screen: Screen, view: &Repairs) -> String {
    let finished: Vec<_> = view.repairs.iter().filter(|session| session.outcome.is_some()).collect();
    let mut text = render_running(screen, view);
    if !text.is_empty() {
        text.push('\n');
    }
    if !finished.is_empty() {
        let header = [
            "peer",
            "initiator",
            "ended",
            "outcome",
            "method",
            "found",
            "sent",
            "received",
            "bytes",
            "overhead",
            "duration",
            "reason",
        ];
        let rows =
            finished.iter().take(RECENT_SESSIONS_MAX).map(|session| finished_cells(session, view)).collect();
        text.push_str(&screen.table(&header, rows));
        if let Some(omitted) = finished.len().checked_sub(RECENT_SESSIONS_MAX).filter(|omitted| *omitted > 0)
        {
            text.push_str(&screen.paint(Colour::Dim, &format!("and {omitted} more: see --json")));
            text.push('\n');
        }
        text.push('\n');
    }
    // Wrap only at the width of the terminal.
    text.push_str(&screen.wrap(&describe_totals(view), usize::MAX));
    text.push('\n');
    text.push_str(&screen.paint(governor_colour(view), &screen.wrap(&describe_governor(view), usize::MAX)));
    text.push('\n');
    text
}

/// Renders the table of running sessions, or an empty string if there are none.
pub(crate) fn render_running(screen: Screen, view: &Repairs) -> String {
    let running = view.repairs.iter().filter(|session| session.outcome.is_none());
    let rows: Vec<_> = running.map(|session| running_cells(session, &view.node)).collect();
    // The first column holds the peer's name. Its heading serves as the title of the table.
    let header = [
        "running",
        "initiator",
        "phase",
        "method",
        "found",
        "sent",
        "received",
        "bytes",
        "rate",
        "progress",
        "eta",
        "reason",
    ];
    if rows.is_empty() { String::new() } else { screen.table(&header, rows) }
}

fn describe_totals(view: &Repairs) -> String {
    let node = sanitize(&view.node);
    // Sessions that found equal roots are not listed in `repairs`. They are only counted, in `checks`.
    let summary = match (view.repairs.is_empty(), view.checks) {
        (true, 0) => format!("{node} has had no sessions yet"),
        (true, equal_root_sessions) => {
            format!("{node} had nothing to repair: {equal_root_sessions} sessions found equal roots")
        }
        (false, equal_root_sessions) => {
            format!("{equal_root_sessions} other sessions of {node} found equal roots")
        }
    };
    let failures: Vec<String> =
        view.failures.iter().map(|(reason, count)| format!("{} ({count})", sanitize(reason))).collect();
    if failures.is_empty() { summary } else { format!("{summary}; failed so far: {}", failures.join(", ")) }
}

/// Describes the governor's current rate limit, and client latency with and without repair.
pub(crate) fn describe_governor(view: &Repairs) -> String {
    let Some(governor) = &view.governor else { return "not a member of a cluster yet".to_owned() };
    let reason = sanitize(&governor.reason);
    let latency = match (governor.p99_us, governor.baseline_p99_us) {
        (Some(p99), Some(baseline)) => {
            format!(
                "; p99 {} ms, without repair {} ms",
                format_micros_as_ms(p99),
                format_micros_as_ms(baseline)
            )
        }
        (Some(p99), None) => format!("; p99 {} ms", format_micros_as_ms(p99)),
        _ => String::new(),
    };
    match governor.limit_bytes_per_second {
        None => format!("repair is not throttled{latency}"),
        Some(limit) => format!("repair is throttled to {}/s: {reason}{latency}", format_bytes(limit)),
    }
}

/// Returns yellow while repair is throttled because of client latency.
fn governor_colour(view: &Repairs) -> Colour {
    // `brake` is the cause of the throttling. `Foreground` means that client latency has risen. `Floor` means
    // that latency is still high although repair runs at its minimum rate.
    match view.governor.as_ref().map(|governor| governor.brake) {
        Some(Brake::Foreground | Brake::Floor) => Colour::Yellow,
        _ => Colour::Dim,
    }
}

fn format_micros_as_ms(micros: u64) -> String {
    format!("{:.1}", micros as f64 / 1_000.0)
}

fn running_cells(session: &RepairSession, node_name: &str) -> Vec<TableCell> {
    let mut cells = vec![peer_cell(session), TableCell::plain(initiator_name(session, node_name))];
    cells.push(TableCell::coloured(Colour::Green, phase_name(session.phase)));
    cells.extend(transfer_cells(session));
    let rate = format!("{}/s", format_bytes(session.rate_bytes_per_second));
    cells.extend(
        [rate, render_bar(fraction_done(session)), format_remaining_time(session), session_reason(session)]
            .map(TableCell::plain),
    );
    cells
}

fn finished_cells(session: &RepairSession, view: &Repairs) -> Vec<TableCell> {
    let finished_ms = session.started_ms.saturating_add(session.elapsed_ms);
    let seconds_ago = view.now_ms.saturating_sub(finished_ms) / 1_000;
    let mut cells = vec![peer_cell(session), TableCell::plain(initiator_name(session, &view.node))];
    cells.push(TableCell::plain(format_ago(seconds_ago)));
    let colour = match session.outcome {
        // `Identical` means that the session verified that the two members are in sync.
        Some(RepairOutcome::Identical) => Colour::Green,
        // `More` means that another session must follow.
        Some(RepairOutcome::More | RepairOutcome::Busy) => Colour::Yellow,
        _ => Colour::Red,
    };
    cells.push(TableCell::coloured(colour, outcome_name(session)));
    cells.extend(transfer_cells(session));
    cells.extend(
        [format_overhead(session), format_duration_ms(session.elapsed_ms), session_reason(session)]
            .map(TableCell::plain),
    );
    cells
}

fn peer_cell(session: &RepairSession) -> TableCell {
    TableCell::plain(sanitize(&session.peer))
}

fn initiator_name(session: &RepairSession, node_name: &str) -> String {
    sanitize(if session.initiated { node_name } else { &session.peer })
}

/// Returns the cells of the `method`, `found`, `sent`, `received` and `bytes` columns. `found` counts
/// differing keys, and `sent` and `received` count entries.
fn transfer_cells(session: &RepairSession) -> [TableCell; 5] {
    let bytes = session.bytes_total();
    [
        method_name(session).to_owned(),
        session.found.to_string(),
        session.sent.to_string(),
        session.received.to_string(),
        format_bytes(bytes),
    ]
    .map(TableCell::plain)
}

/// Returns the name of the method that the session uses to find differing keys.
pub(crate) fn method_name(session: &RepairSession) -> &'static str {
    session.method.map_or(UNKNOWN, RepairMethod::name)
}

/// Returns the text of the `reason` column: why the session failed, or else why it chose its method.
fn session_reason(session: &RepairSession) -> String {
    let text = session.failure.as_deref().unwrap_or(&session.reason);
    if text.is_empty() { UNKNOWN.to_owned() } else { sanitize(text) }
}

pub(crate) fn phase_name(phase: RepairPhase) -> &'static str {
    match phase {
        RepairPhase::Opening => "opening",
        RepairPhase::Finding => "finding",
        RepairPhase::Exchanging => "exchanging",
        RepairPhase::Closing => "closing",
        RepairPhase::Ended => "ended",
        RepairPhase::Unknown => "?",
    }
}

pub(crate) fn outcome_name(session: &RepairSession) -> &'static str {
    match session.outcome {
        None => UNKNOWN,
        Some(RepairOutcome::Identical) => "identical",
        Some(RepairOutcome::More) => "more to do",
        Some(RepairOutcome::Busy) => "peer busy",
        Some(RepairOutcome::Aborted) => "peer aborted",
        Some(RepairOutcome::Failed) => "failed",
        Some(RepairOutcome::Unknown) => "?",
    }
}

/// Formats the ratio of the transferred bytes to the size of the missing data (`bytes_ideal`), such as
/// `1.20x`.
pub(crate) fn format_overhead(session: &RepairSession) -> String {
    let bytes = session.bytes_total();
    match session.bytes_ideal {
        0 => UNKNOWN.to_owned(),
        missing_bytes => format!("{:.2}x", bytes as f64 / missing_bytes as f64),
    }
}

/// Returns the session's progress from 0 to 1, or `None` while the total is unknown.
///
/// Progress is the number of transferred entries divided by the number of differing keys. A key that changed
/// on both sides is transferred twice, so the result is capped at 0.99 until the session ends.
pub(crate) fn fraction_done(session: &RepairSession) -> Option<f64> {
    let transferred = session.sent.saturating_add(session.received);
    let total = session.found.max(session.estimate);
    match session.phase {
        RepairPhase::Ended => Some(1.0),
        RepairPhase::Closing => Some(0.99),
        RepairPhase::Exchanging if total > 0 => Some((transferred as f64 / total as f64).min(0.99)),
        _ => None,
    }
}

fn render_bar(fraction: Option<f64>) -> String {
    let Some(fraction) = fraction else { return UNKNOWN.to_owned() };
    let filled = (fraction * BAR_WIDTH as f64) as usize;
    let empty = BAR_WIDTH.saturating_sub(filled);
    format!("{}{} {:3.0} %", "█".repeat(filled), "░".repeat(empty), fraction * 100.0)
}

pub(crate) fn format_remaining_time(session: &RepairSession) -> String {
    session.remaining_ms.map_or_else(|| UNKNOWN.to_owned(), format_duration_ms)
}

fn format_ago(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        _ => format!("{} h ago", seconds / 3_600),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use client::Governor;
    use model::NodeId;

    use super::*;

    pub(crate) fn running_session() -> RepairSession {
        RepairSession {
            id: "0000000000000001-9".into(),
            peer: "n2".into(),
            peer_id: NodeId(2),
            initiated: true,
            started_ms: 1_700_000_000_500,
            elapsed_ms: 500,
            elapsed_us: 500_250,
            phase: RepairPhase::Exchanging,
            outcome: None,
            failure: None,
            method: Some(RepairMethod::Sketch),
            reason: "about 900 keys differ: cheapest by sketch".into(),
            estimate: 900,
            found: 880,
            sent: 205,
            received: 20,
            bytes_sent: 40_000,
            bytes_received: 14_000,
            // The bytes spent on finding the differences.
            bytes_find: 12_000,
            // The bytes spent on listing the differing keys.
            bytes_names: 9_000,
            // The size of the missing data.
            bytes_ideal: 30_000,
            round_trips: 2,
            frames: 40,
            rate_bytes_per_second: 108_000,
            remaining_ms: Some(1_500),
        }
    }

    pub(crate) fn finished_session() -> RepairSession {
        RepairSession {
            id: "0000000000000002-4".into(),
            initiated: false,
            started_ms: 1_700_000_000_000,
            elapsed_ms: 12_300,
            phase: RepairPhase::Ended,
            outcome: Some(RepairOutcome::Identical),
            remaining_ms: None,
            ..running_session()
        }
    }

    pub(crate) fn repairs_view(repairs: Vec<RepairSession>) -> Repairs {
        let governor = Governor {
            limit_bytes_per_second: None,
            brake: Brake::None,
            reason: "not throttled".into(),
            rate_bytes_per_second: 108_000,
            p99_us: Some(1_250),
            baseline_p99_us: Some(900),
        };
        Repairs {
            node: "n1".into(),
            node_id: NodeId(1),
            now_ms: 1_700_000_042_000,
            repairs,
            checks: 1_204,
            outcomes: [].into(),
            failures: [("timed out".to_owned(), 2)].into(),
            totals: client::RepairTotals::default(),
            governor: Some(governor),
        }
    }

    #[test]
    fn renders_running_and_recent_sessions_separately() {
        let searching_session = RepairSession {
            peer: "n3".into(),
            phase: RepairPhase::Finding,
            method: None,
            reason: String::new(),
            found: 0,
            sent: 0,
            received: 0,
            rate_bytes_per_second: 0,
            remaining_ms: None,
            ..running_session()
        };
        let failed = RepairSession {
            outcome: Some(RepairOutcome::Failed),
            failure: Some("connection closed".into()),
            bytes_ideal: 0,
            ..finished_session()
        };
        let text = render(
            Screen::PLAIN,
            &repairs_view(vec![running_session(), searching_session, finished_session(), failed]),
        );
        insta::assert_snapshot!(text, @r"
        running  initiator  phase       method  found  sent  received  bytes     rate         progress                eta    reason
        n2       n1         exchanging  sketch  880    205   20        52.7 KiB  105.5 KiB/s  ████░░░░░░░░░░░░  25 %  1.5 s  about 900 keys differ: cheapest by sketch
        n3       n1         finding     -       0      0     0         52.7 KiB  0 B/s        -                       -      -

        peer  initiator  ended     outcome    method  found  sent  received  bytes     overhead  duration  reason
        n2    n2         29 s ago  identical  sketch  880    205   20        52.7 KiB  1.80x     12 s      about 900 keys differ: cheapest by sketch
        n2    n2         29 s ago  failed     sketch  880    205   20        52.7 KiB  -         12 s      connection closed

        1204 other sessions of n1 found equal roots; failed so far: timed out (2)
        repair is not throttled; p99 1.2 ms, without repair 0.9 ms
        ");
    }

    #[test]
    fn fits_120_column_terminal() {
        let screen = Screen { width: Some(120), ..Screen::PLAIN };
        let text = render(screen, &repairs_view(vec![running_session(), finished_session()]));
        assert!(text.lines().all(|line| line.chars().count() <= 120), "{text}");
        assert_eq!(
            text.matches("\n    reason: about 900 keys differ: cheapest by sketch\n").count(),
            2,
            "{text}"
        );
    }

    #[test]
    fn lists_only_most_recent_sessions() {
        let text = render(Screen::PLAIN, &repairs_view(vec![finished_session(); 15]));
        assert_eq!(text.matches("identical").count(), 12);
        assert!(text.contains("\nand 3 more: see --json\n"), "{text}");
    }

    #[test]
    fn renders_node_without_sessions() {
        insta::assert_snapshot!(render(Screen::PLAIN, &repairs_view(Vec::new())), @r"
        n1 had nothing to repair: 1204 sessions found equal roots; failed so far: timed out (2)
        repair is not throttled; p99 1.2 ms, without repair 0.9 ms
        ");
        let mut throttled = repairs_view(Vec::new());
        throttled.checks = 0;
        throttled.failures.clear();
        throttled.governor = throttled.governor.map(|governor| Governor {
            limit_bytes_per_second: Some(5 << 20),
            reason: "client latency has risen".into(),
            baseline_p99_us: None,
            ..governor
        });
        insta::assert_snapshot!(render(Screen::PLAIN, &throttled), @r"
        n1 has had no sessions yet
        repair is throttled to 5.0 MiB/s: client latency has risen; p99 1.2 ms
        ");
        throttled.governor = None;
        assert!(render(Screen::PLAIN, &throttled).ends_with("not a member of a cluster yet\n"));
    }

    #[test]
    fn progress_is_unknown_without_total_and_reaches_one_only_when_session_ends() {
        let fraction_at = |phase, found, transferred| {
            fraction_done(&RepairSession {
                phase,
                estimate: 0,
                found,
                sent: transferred,
                received: 0,
                ..running_session()
            })
        };
        assert_eq!(fraction_at(RepairPhase::Finding, 10, 0), None);
        assert_eq!(fraction_at(RepairPhase::Exchanging, 0, 0), None);
        assert_eq!(fraction_at(RepairPhase::Exchanging, 10, 5), Some(0.5));
        assert_eq!(fraction_at(RepairPhase::Exchanging, 10, 20), Some(0.99));
        assert_eq!(fraction_at(RepairPhase::Ended, 10, 10), Some(1.0));
        assert_eq!(render_bar(Some(0.5)), "████████░░░░░░░░  50 %");
        assert_eq!(render_bar(None), "-");
    }
}
