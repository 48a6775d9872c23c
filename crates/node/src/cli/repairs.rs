//! `mangrove repairs`: the sessions of one node, running and recent.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use client::{
    Brake, RepairMethod, RepairOutcome, RepairPhase, RepairSession, Repairs as RepairsView, Repairs as View,
};
use command::explain;
use jiff::Timestamp;

use super::endpoint::{Endpoints, Remote};
use super::error::CliError;
use super::output::{self, Colour, Screen, TableCell, format_bytes, sanitize};

/// Between two looks at the node.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Clears the screen, and puts the cursor where the next picture begins.
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

/// Show what repair does on one node
///
/// Sessions that run, and the last ones that ended.
#[derive(Debug, Args)]
pub(crate) struct Repairs {
    /// Print one JSON document; with --watch one a line, for each change
    #[arg(long)]
    json: bool,

    /// Keep showing them: twice a second on a terminal, or one line for each change in a pipe
    #[arg(long)]
    watch: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

pub(crate) async fn run(arguments: Repairs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    let screen = Screen::stdout();
    let view = remote.client.repairs().await?;
    match (arguments.watch, arguments.json) {
        (false, true) => output::print_json(&view),
        (false, false) => output::print(picture(screen, &view)),
        (true, false) if screen.is_terminal => pictures(&remote, screen, view).await,
        (true, json) => lines(&remote, view, json).await,
    }
}

/// A picture after the other. A node that does not answer for a while is said and asked again.
async fn pictures(remote: &Remote, screen: Screen, first: View) -> Result<(), CliError> {
    let mut text = picture(screen, &first);
    loop {
        output::print(format!("{CLEAR}{text}"))?;
        tokio::time::sleep(LOOK_EVERY).await;
        text = match remote.client.repairs().await {
            Ok(view) => picture(screen, &view),
            Err(error) => screen.paint(Colour::Red, &explain::error_message(error, false)) + "\n",
        };
    }
}

/// A line for each change, until whoever reads them has seen enough.
async fn lines(remote: &Remote, first: View, json: bool) -> Result<(), CliError> {
    let mut changes = Changes::since(&first);
    if json {
        output::print(output::json_line(&first)?)?;
    } else {
        output::print(running_lines(&first))?;
    }
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let view = match remote.client.repairs().await {
            Ok(view) => view,
            Err(error) => {
                output::print_stderr(&explain::error_message(error, false));
                continue;
            }
        };
        let text = changes.next(&view);
        if text.is_empty() {
            continue;
        }
        output::print(if json { output::json_line(&view)? } else { text })?;
    }
}

// What `repairs` shows: sessions that run, sessions that ended, and how fast repair may go.

/// How many cells a progress bar has.
const BAR_CELLS: usize = 16;

/// How many sessions that ended are shown; `--json` has all that the node remembers.
const RECENT_SHOWN: usize = 12;

/// What stands where nothing is known.
const UNKNOWN: &str = "-";

/// Both tables, and a sentence or two under them.
fn picture(screen: Screen, view: &RepairsView) -> String {
    let ended: Vec<_> = view.repairs.iter().filter(|session| session.outcome.is_some()).collect();
    let mut text = running(screen, view);
    if !text.is_empty() {
        text.push('\n');
    }
    if !ended.is_empty() {
        let header = [
            "recent", "begun by", "ended", "outcome", "by", "found", "sent", "received", "bytes", "overhead",
            "took", "why",
        ];
        let rows = ended.iter().take(RECENT_SHOWN).map(|session| ended_cells(session, view)).collect();
        text.push_str(&screen.table(&header, rows));
        if let Some(more) = ended.len().checked_sub(RECENT_SHOWN).filter(|more| *more > 0) {
            text.push_str(&screen.paint(Colour::Dim, &format!("and {more} more: see --json")));
            text.push('\n');
        }
        text.push('\n');
    }
    text.push_str(&screen.wrap(&sentence(view), usize::MAX));
    text.push('\n');
    text.push_str(&screen.paint(governor_colour(view), &screen.wrap(&governed(view), usize::MAX)));
    text.push('\n');
    text
}

/// The sessions that run; nothing where none does.
pub(crate) fn running(screen: Screen, view: &RepairsView) -> String {
    let run = view.repairs.iter().filter(|session| session.outcome.is_none());
    let rows: Vec<_> = run.map(|session| running_cells(session, &view.node)).collect();
    let header = [
        "running", "begun by", "phase", "by", "found", "sent", "received", "bytes", "rate", "done", "left",
        "why",
    ];
    if rows.is_empty() { String::new() } else { screen.table(&header, rows) }
}

fn sentence(view: &RepairsView) -> String {
    let node = sanitize(&view.node);
    let checks = match (view.repairs.is_empty(), view.checks) {
        (true, 0) => format!("{node} has had no session yet"),
        (true, checks) => format!("{node} had nothing to repair: {checks} sessions found equal roots"),
        (false, checks) => format!("besides, {checks} sessions of {node} found equal roots"),
    };
    let failures: Vec<String> =
        view.failures.iter().map(|(reason, count)| format!("{} ({count})", sanitize(reason))).collect();
    if failures.is_empty() { checks } else { format!("{checks}; failed so far: {}", failures.join(", ")) }
}

/// How fast repair may go, as a sentence.
fn governed(view: &RepairsView) -> String {
    let Some(governor) = &view.governor else { return "not a member of a cluster yet".to_owned() };
    let reason = sanitize(&governor.reason);
    let latency = match (governor.p99_us, governor.baseline_p99_us) {
        (Some(p99), Some(baseline)) => {
            format!("; p99 {} ms, without repair {} ms", millis(p99), millis(baseline))
        }
        (Some(p99), None) => format!("; p99 {} ms", millis(p99)),
        _ => String::new(),
    };
    match governor.limit_bytes_per_second {
        None => format!("repair may go as fast as it can{latency}"),
        Some(limit) => format!("repair is held to {}/s: {reason}{latency}", format_bytes(limit)),
    }
}

fn governor_colour(view: &RepairsView) -> Colour {
    match view.governor.as_ref().map(|governor| governor.brake) {
        Some(Brake::Foreground | Brake::Floor) => Colour::Yellow,
        _ => Colour::Dim,
    }
}

fn millis(micros: u64) -> String {
    format!("{:.1}", micros as f64 / 1_000.0)
}

fn running_cells(session: &RepairSession, node: &str) -> Vec<TableCell> {
    let mut cells = vec![peer(session), TableCell::plain(begun_by(session, node))];
    cells.push(TableCell::coloured(Colour::Green, phase(session.phase)));
    cells.extend(counted(session));
    let rate = format!("{}/s", format_bytes(session.rate_bytes_per_second));
    cells.extend([rate, bar(share(session)), left(session), why(session)].map(TableCell::plain));
    cells
}

fn ended_cells(session: &RepairSession, view: &RepairsView) -> Vec<TableCell> {
    let ended = session.started_ms.saturating_add(session.elapsed_ms);
    let ago = view.now_ms.saturating_sub(ended) / 1_000;
    let mut cells = vec![peer(session), TableCell::plain(begun_by(session, &view.node))];
    cells.push(TableCell::plain(ago_shown(ago)));
    let colour = match session.outcome {
        Some(RepairOutcome::Identical) => Colour::Green,
        Some(RepairOutcome::More | RepairOutcome::Busy) => Colour::Yellow,
        _ => Colour::Red,
    };
    cells.push(TableCell::coloured(colour, outcome(session)));
    cells.extend(counted(session));
    cells.extend([overhead(session), seconds(session.elapsed_ms), why(session)].map(TableCell::plain));
    cells
}

fn peer(session: &RepairSession) -> TableCell {
    TableCell::plain(sanitize(&session.peer))
}

fn begun_by(session: &RepairSession, node: &str) -> String {
    sanitize(if session.initiated { node } else { &session.peer })
}

/// Method, found, sent, received, bytes.
fn counted(session: &RepairSession) -> [TableCell; 5] {
    let bytes = session.bytes_total();
    [
        method(session).to_owned(),
        session.found.to_string(),
        session.sent.to_string(),
        session.received.to_string(),
        format_bytes(bytes),
    ]
    .map(TableCell::plain)
}

/// How what differs is found.
pub(crate) fn method(session: &RepairSession) -> &'static str {
    session.method.map_or(UNKNOWN, RepairMethod::name)
}

/// Why it was given up, or why it is done in this way.
fn why(session: &RepairSession) -> String {
    let text = session.failure.as_deref().unwrap_or(&session.reason);
    if text.is_empty() { UNKNOWN.to_owned() } else { sanitize(text) }
}

fn phase(phase: RepairPhase) -> &'static str {
    match phase {
        RepairPhase::Opening => "opening",
        RepairPhase::Finding => "finding",
        RepairPhase::Exchanging => "exchanging",
        RepairPhase::Closing => "closing",
        RepairPhase::Ended => "ended",
        RepairPhase::Unknown => "?",
    }
}

fn outcome(session: &RepairSession) -> &'static str {
    match session.outcome {
        None => UNKNOWN,
        Some(RepairOutcome::Identical) => "identical",
        Some(RepairOutcome::More) => "more to do",
        Some(RepairOutcome::Busy) => "peer busy",
        Some(RepairOutcome::Aborted) => "peer gave up",
        Some(RepairOutcome::Failed) => "failed",
        Some(RepairOutcome::Unknown) => "?",
    }
}

/// What went over the wire beside what had to: `1.2x`.
fn overhead(session: &RepairSession) -> String {
    let bytes = session.bytes_total();
    match session.bytes_ideal {
        0 => UNKNOWN.to_owned(),
        ideal => format!("{:.2}x", bytes as f64 / ideal as f64),
    }
}

/// How much is done, 0 to 1; `None` while it is not known how much there is. Entries that went over the wire
/// beside the keys that differ: a key that both sides changed counts twice, so the last hundredth is only given
/// for the end.
pub(crate) fn share(session: &RepairSession) -> Option<f64> {
    let moved = session.sent.saturating_add(session.received);
    let all = session.found.max(session.estimate);
    match session.phase {
        RepairPhase::Ended => Some(1.0),
        RepairPhase::Closing => Some(0.99),
        RepairPhase::Exchanging if all > 0 => Some((moved as f64 / all as f64).min(0.99)),
        _ => None,
    }
}

fn bar(share: Option<f64>) -> String {
    let Some(share) = share else { return UNKNOWN.to_owned() };
    let full = (share * BAR_CELLS as f64) as usize;
    let empty = BAR_CELLS.saturating_sub(full);
    format!("{}{} {:3.0} %", "█".repeat(full), "░".repeat(empty), share * 100.0)
}

/// The remaining time.
pub(crate) fn left(session: &RepairSession) -> String {
    session.remaining_ms.map_or_else(|| UNKNOWN.to_owned(), seconds)
}

/// A span for people: `30 ms`, `1.5 s`, `12 s`, `3 min 20 s`.
pub(crate) fn seconds(millis: u64) -> String {
    let whole = millis / 1_000;
    match whole {
        0 => format!("{millis} ms"),
        1..10 => format!("{:.1} s", millis as f64 / 1_000.0),
        10..120 => format!("{whole} s"),
        _ => format!("{} min {} s", whole / 60, whole % 60),
    }
}

fn ago_shown(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        _ => format!("{} h ago", seconds / 3_600),
    }
}

// What has changed between two looks at a node's sessions, a line each: for logs and pipes.

/// What was shown last.
struct Changes {
    sessions: BTreeMap<String, RepairSession>,
    governed: String,
}

impl Changes {
    /// Nothing has changed since this.
    fn since(view: &RepairsView) -> Self {
        let sessions = view.repairs.iter().map(|session| (session.id.clone(), session.clone())).collect();
        Self { sessions, governed: brake(view) }
    }

    /// A line for each session that came, went on or ended since the last look, and one where something else
    /// holds repair back. Empty when nothing has changed.
    fn next(&mut self, view: &RepairsView) -> String {
        let changed = |session: &&RepairSession| {
            self.sessions.get(&session.id).is_none_or(|before| moved(before) != moved(session))
        };
        // They come the newest first; lines are read downwards.
        let mut lines: Vec<String> =
            view.repairs.iter().filter(changed).map(|session| line(view.now_ms, session)).collect();
        lines.reverse();
        if brake(view) != self.governed {
            lines.push(format!("{} {}\n", time(view.now_ms), governed(view)));
        }
        *self = Self::since(view);
        lines.concat()
    }
}

/// A line for each session that runs.
fn running_lines(view: &RepairsView) -> String {
    view.repairs.iter().filter(|s| s.outcome.is_none()).map(|s| line(view.now_ms, s)).collect()
}

/// What makes a line worth reading; time alone does not.
fn moved(session: &RepairSession) -> impl PartialEq + use<> {
    let (sent, received) = (session.sent, session.received);
    (session.phase, session.outcome, session.method, session.found, sent, received)
}

fn brake(view: &RepairsView) -> String {
    view.governor.as_ref().map(|governor| governor.reason.clone()).unwrap_or_default()
}

fn time(millis: u64) -> String {
    let at = i64::try_from(millis).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    at.map_or_else(|| millis.to_string(), |at| format!("{at:.3}"))
}

fn line(now_ms: u64, session: &RepairSession) -> String {
    let end = match session.outcome {
        Some(_) => format!("{} overhead={}", outcome(session), overhead(session)),
        None => {
            let left = session.remaining_ms.map_or_else(|| "-".to_owned(), |millis| millis.to_string());
            format!("{} left_ms={left}", phase(session.phase))
        }
    };
    let failure = session.failure.as_deref().map(|why| format!(" failure={}", sanitize(why)));
    format!(
        "{} {} {end} by={} found={} sent={} received={} bytes={} ms={}{}\n",
        time(now_ms),
        sanitize(&session.peer),
        method(session),
        session.found,
        session.sent,
        session.received,
        session.bytes_total(),
        session.elapsed_ms,
        failure.unwrap_or_default(),
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use client::Governor;
    use model::NodeId;

    use super::*;

    pub(crate) fn running() -> RepairSession {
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
            bytes_find: 12_000,
            bytes_names: 9_000,
            bytes_ideal: 30_000,
            round_trips: 2,
            frames: 40,
            rate_bytes_per_second: 108_000,
            remaining_ms: Some(1_500),
        }
    }

    pub(crate) fn ended() -> RepairSession {
        RepairSession {
            id: "0000000000000002-4".into(),
            initiated: false,
            started_ms: 1_700_000_000_000,
            elapsed_ms: 12_300,
            phase: RepairPhase::Ended,
            outcome: Some(RepairOutcome::Identical),
            remaining_ms: None,
            ..running()
        }
    }

    pub(crate) fn view(repairs: Vec<RepairSession>) -> RepairsView {
        let governor = Governor {
            limit_bytes_per_second: None,
            brake: Brake::None,
            reason: "nothing holds it back".into(),
            rate_bytes_per_second: 108_000,
            p99_us: Some(1_250),
            baseline_p99_us: Some(900),
        };
        RepairsView {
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
    fn running_and_recent_sessions_are_told_apart() {
        let finding = RepairSession {
            peer: "n3".into(),
            phase: RepairPhase::Finding,
            method: None,
            reason: String::new(),
            found: 0,
            sent: 0,
            received: 0,
            rate_bytes_per_second: 0,
            remaining_ms: None,
            ..running()
        };
        let broken = RepairSession {
            outcome: Some(RepairOutcome::Failed),
            failure: Some("the peer went away".into()),
            bytes_ideal: 0,
            ..ended()
        };
        let text = picture(Screen::PLAIN, &view(vec![running(), finding, ended(), broken]));
        insta::assert_snapshot!(text, @r"
        running  begun by  phase       by      found  sent  received  bytes     rate         done                    left   why
        n2       n1        exchanging  sketch  880    205   20        52.7 KiB  105.5 KiB/s  ████░░░░░░░░░░░░  25 %  1.5 s  about 900 keys differ: cheapest by sketch
        n3       n1        finding     -       0      0     0         52.7 KiB  0 B/s        -                       -      -

        recent  begun by  ended     outcome    by      found  sent  received  bytes     overhead  took  why
        n2      n2        29 s ago  identical  sketch  880    205   20        52.7 KiB  1.80x     12 s  about 900 keys differ: cheapest by sketch
        n2      n2        29 s ago  failed     sketch  880    205   20        52.7 KiB  -         12 s  the peer went away

        besides, 1204 sessions of n1 found equal roots; failed so far: timed out (2)
        repair may go as fast as it can; p99 1.2 ms, without repair 0.9 ms
        ");
    }

    #[test]
    fn all_of_it_fits_a_terminal_of_120_characters() {
        let fitting = Screen { width: Some(120), ..Screen::PLAIN };
        let text = picture(fitting, &view(vec![running(), ended()]));
        assert!(text.lines().all(|line| line.chars().count() <= 120), "{text}");
        assert_eq!(
            text.matches("\n    why: about 900 keys differ: cheapest by sketch\n").count(),
            2,
            "{text}"
        );
    }

    #[test]
    fn only_the_latest_are_shown() {
        let text = picture(Screen::PLAIN, &view(vec![ended(); 15]));
        assert_eq!(text.matches("identical").count(), 12);
        assert!(text.contains("\nand 3 more: see --json\n"), "{text}");
    }

    #[test]
    fn a_node_without_sessions_says_so() {
        insta::assert_snapshot!(picture(Screen::PLAIN, &view(Vec::new())), @r"
        n1 had nothing to repair: 1204 sessions found equal roots; failed so far: timed out (2)
        repair may go as fast as it can; p99 1.2 ms, without repair 0.9 ms
        ");
        let mut held = view(Vec::new());
        held.checks = 0;
        held.failures.clear();
        held.governor = held.governor.map(|governor| Governor {
            limit_bytes_per_second: Some(5 << 20),
            reason: "clients wait longer than they did lately".into(),
            baseline_p99_us: None,
            ..governor
        });
        insta::assert_snapshot!(picture(Screen::PLAIN, &held), @r"
        n1 has had no session yet
        repair is held to 5.0 MiB/s: clients wait longer than they did lately; p99 1.2 ms
        ");
        held.governor = None;
        assert!(picture(Screen::PLAIN, &held).ends_with("not a member of a cluster yet\n"));
    }

    #[test]
    fn a_share_is_given_only_where_it_is_known_and_is_whole_only_at_the_end() {
        let at = |phase, found, moved| {
            share(&RepairSession { phase, estimate: 0, found, sent: moved, received: 0, ..running() })
        };
        assert_eq!(at(RepairPhase::Finding, 10, 0), None);
        assert_eq!(at(RepairPhase::Exchanging, 0, 0), None);
        assert_eq!(at(RepairPhase::Exchanging, 10, 5), Some(0.5));
        assert_eq!(at(RepairPhase::Exchanging, 10, 20), Some(0.99));
        assert_eq!(at(RepairPhase::Ended, 10, 10), Some(1.0));
        assert_eq!(bar(Some(0.5)), "████████░░░░░░░░  50 %");
        assert_eq!(bar(None), "-");
        assert_eq!(
            [seconds(0), seconds(9_940), seconds(61_000), seconds(200_000)],
            ["0 ms", "9.9 s", "61 s", "3 min 20 s"]
        );
    }

    #[test]
    fn only_what_moved_is_told() {
        let first = view(vec![running(), ended()]);
        let mut changes = Changes::since(&first);
        assert_eq!(changes.next(&first), "");
        let later = RepairSession { elapsed_ms: 1_000, remaining_ms: Some(900), ..running() };
        assert_eq!(changes.next(&view(vec![later, ended()])), "", "time alone is no change");
        let done = RepairSession {
            phase: RepairPhase::Ended,
            outcome: Some(RepairOutcome::Identical),
            sent: 450,
            received: 430,
            elapsed_ms: 1_500,
            ..running()
        };
        let came = RepairSession { id: "another".into(), peer: "n3".into(), ..running() };
        let told = changes.next(&view(vec![came.clone(), done.clone(), ended()]));
        insta::assert_snapshot!(told, @r"
        2023-11-14T22:14:02.000Z n2 identical overhead=1.80x by=sketch found=880 sent=450 received=430 bytes=54000 ms=1500
        2023-11-14T22:14:02.000Z n3 exchanging left_ms=1500 by=sketch found=880 sent=205 received=20 bytes=54000 ms=500
        ");
        let mut held = view(vec![came, done, ended()]);
        held.governor.as_mut().unwrap().reason = "clients wait longer".into();
        let told = changes.next(&held);
        insta::assert_snapshot!(told, @"2023-11-14T22:14:02.000Z repair may go as fast as it can; p99 1.2 ms, without repair 0.9 ms");
        assert_eq!(running_lines(&first).lines().count(), 1);
    }
}
