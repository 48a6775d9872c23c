//! `mangrove status`: every member, and whether they hold the same data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::WarningType;
use clap::Args;
use client::{
    AgreementView, ClusterView, DamageView, Forgetting, Liveness, MemberView, NodeView, ScrubView, WaitsFor,
    WaitsWhy, Warning,
};
use futures_util::StreamExt;
use jiff::Timestamp;
use serde::Serialize;

use super::endpoint::{EndpointArgs, RemoteClient};
use super::error::CliError;
use super::output::{self, Colour, Screen, TableCell, format_bytes, sanitize};
use super::repairs::{self, fraction_done, method_name};
use super::signals::StopSignals;

/// How long a member may take to give its own word.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// How many members are asked at the same time.
const MEMBER_CONCURRENCY: usize = 16;

/// Show every member, and whether all hold the same data
///
/// For each member: whether it answers, its keys, its root, and when it was last proven identical to this node.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print one JSON document; with --watch one a line, for each change
    #[arg(long)]
    json: bool,

    /// Keep showing it: every second on a terminal, or one line for each change in a pipe
    #[arg(long)]
    watch: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(crate) async fn run(arguments: StatusArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    if arguments.watch {
        return watch(&remote, Screen::stdout(), arguments.json).await;
    }
    let report = fetch_report(&remote).await?;
    if arguments.json {
        return output::print_json(&report);
    }
    output::print(report.render(Screen::stdout(), Timestamp::now()))
}

/// Asks one node for the members, then every member for its own keys and root. Each root is as of the moment
/// its node answered: under writes they differ although all is well.
async fn fetch_report(remote: &RemoteClient) -> Result<StatusReport, CliError> {
    let view = remote.client.cluster().await?;
    let (mut rows, _) = collect_member_rows(remote, &view).await;
    if rows.iter().any(|row| row.repair.is_some()) {
        add_repair_progress(remote, &view, &mut rows).await;
    }
    let cluster = view.cluster.as_ref().map(|cluster| cluster.to_string());
    let converged_at = view.converged_at.clone();
    Ok(StatusReport { converged_at, ..StatusReport::new(cluster, rows) })
}

/// Every member as the asked node sees it and as it says itself, and what each has said, by its id: of those that answer.
pub(crate) async fn collect_member_rows(
    remote: &RemoteClient,
    view: &ClusterView,
) -> (Vec<MemberRow>, BTreeMap<String, ClusterView>) {
    let mut rows = MemberRow::from_cluster_view(view);
    let mut peer_views = fetch_peer_views(remote, &rows).await;
    peer_views.insert(view.node.id.to_string(), view.clone());
    apply_peer_views(&mut rows, &peer_views);
    (rows, peer_views)
}

/// Every other member's own word, by its id; of those that answer in time.
async fn fetch_peer_views(remote: &RemoteClient, rows: &[MemberRow]) -> BTreeMap<String, ClusterView> {
    let addresses = rows.iter().filter(|row| !row.asked).filter_map(|row| row.http.clone());
    futures_util::stream::iter(addresses)
        .map(|address| async move {
            let peer_view =
                remote.connect_to_peer(&address, MEMBER_TIMEOUT).ok()?.client.cluster().await.ok()?;
            Some((peer_view.node.id.to_string(), peer_view))
        })
        .buffer_unordered(MEMBER_CONCURRENCY)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Gives each member its own word.
fn apply_peer_views(rows: &mut [MemberRow], peer_views: &BTreeMap<String, ClusterView>) {
    for row in rows {
        // By id: at a member's address another node may answer by now.
        if let Some(peer_view) = peer_views.get(&row.id) {
            row.apply_own_view(peer_view);
        }
    }
}

/// How, and how far, the asked node's running sessions are. Without an answer nothing more is shown.
async fn add_repair_progress(remote: &RemoteClient, view: &ClusterView, rows: &mut [MemberRow]) {
    let Ok(repairs) = remote.client.repairs().await else { return };
    if repairs.node_id != view.node.id {
        return;
    }
    for session in repairs.repairs.iter().filter(|session| session.outcome.is_none()) {
        let id = session.peer_id.to_string();
        if let Some(row) = rows.iter_mut().find(|row| row.id == id && row.repair.is_some()) {
            let percent = fraction_done(session).map(|fraction| format!(" {:.0} %", fraction * 100.0));
            row.progress = Some(format!("{}{}", method_name(session), percent.unwrap_or_default()));
        }
    }
}

// One member as `status` and `members` show it: heard of from the asked node, then in its own words.

/// In place of liveness: a node that was asked and is no member any more.
const REMOVED: &str = "removed";

/// One member.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct MemberRow {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) liveness: String,
    /// Whether it is leaving the cluster.
    pub(crate) leaving: bool,
    /// Whether it answered: then keys, tombstones and root are its own word.
    pub(crate) answered: bool,
    /// Whether it serves reads and writes, in its own word.
    pub(crate) ready: Option<bool>,
    /// Why not.
    pub(crate) reason: Option<String>,
    /// What somebody should look into, in its own word.
    pub(crate) warnings: Vec<Warning>,
    /// Whether it is the node that was asked for the members.
    pub(crate) asked: bool,
    pub(crate) keys: Option<u64>,
    pub(crate) tombstones: Option<u64>,
    /// Its scrub, in its own word.
    pub(crate) scrub: Option<ScrubView>,
    /// What it has lost of its records, and what became of that, in its own word.
    pub(crate) damage: Option<DamageView>,
    /// Whether it refuses values because its disk is nearly full, in its own word.
    pub(crate) disk_nearly_full: bool,
    pub(crate) root: Option<String>,
    /// When the asked node last proved it identical to itself; RFC 3339.
    pub(crate) last_identical: Option<String>,
    /// How far its timestamps lie ahead of the asked node's clock, milliseconds; 0 up to 5 s.
    pub(crate) clock_ahead_ms: u64,
    pub(crate) repair: Option<String>,
    /// How, and how far, for people: `bulk 25 %`.
    #[serde(skip)]
    pub(crate) progress: Option<String>,
    pub(crate) http: Option<String>,
    pub(crate) gossip: Option<String>,
    /// How far deletes are forgotten there, in its own word.
    pub(crate) forgetting: Option<Forgetting>,
    /// Members that take no connection of it, and what they say, in its own word.
    #[serde(skip)]
    refused_by: Vec<(String, String)>,
    /// The program's version, in its own word.
    pub(crate) version: Option<String>,
}

impl MemberRow {
    /// Every member as the asked node has heard of it, and the asked node itself where it is none.
    pub(crate) fn from_cluster_view(view: &ClusterView) -> Vec<Self> {
        let mut rows: Vec<Self> =
            view.members.iter().map(|member| Self::from_member(member, &view.node)).collect();
        if !rows.iter().any(|row| row.asked) {
            rows.push(Self::from_non_member(view));
        }
        rows
    }

    /// What the asked node has heard of a member.
    fn from_member(member: &MemberView, queried: &NodeView) -> Self {
        Self {
            id: member.id.to_string(),
            name: member.name.clone(),
            liveness: liveness_name(member.liveness).to_owned(),
            leaving: member.leaving,
            answered: false,
            ready: None,
            reason: None,
            warnings: Vec::new(),
            asked: member.id == queried.id,
            keys: None,
            tombstones: None,
            scrub: None,
            damage: None,
            disk_nearly_full: false,
            root: member.root.clone(),
            last_identical: member.last_identical.clone(),
            clock_ahead_ms: member.clock_ahead_ms,
            repair: member.repair.clone(),
            progress: None,
            http: member.http.clone(),
            gossip: member.gossip.clone(),
            forgetting: None,
            refused_by: Vec::new(),
            version: None,
        }
    }

    /// The asked node before it belongs to a cluster, or after it was removed from one.
    fn from_non_member(view: &ClusterView) -> Self {
        let queried = &view.node;
        Self {
            id: queried.id.to_string(),
            name: queried.name.clone(),
            liveness: if view.cluster.is_none() { "not joined" } else { REMOVED }.to_owned(),
            leaving: false,
            answered: false,
            ready: None,
            reason: None,
            warnings: Vec::new(),
            asked: true,
            keys: None,
            tombstones: None,
            scrub: None,
            damage: None,
            disk_nearly_full: false,
            root: None,
            last_identical: None,
            clock_ahead_ms: 0,
            repair: None,
            progress: None,
            http: Some(queried.http.clone()),
            gossip: Some(queried.gossip.clone()),
            forgetting: None,
            refused_by: Vec::new(),
            version: None,
        }
    }

    /// Takes what the member says of itself.
    fn apply_own_view(&mut self, peer_view: &ClusterView) {
        self.answered = true;
        self.ready = peer_view.node.ready;
        self.reason = peer_view.node.reason.clone();
        self.warnings = peer_view.node.warnings.clone();
        self.keys = Some(peer_view.keys);
        self.tombstones = Some(peer_view.tombstones);
        self.scrub = peer_view.scrub.clone();
        self.damage = peer_view.damage.clone();
        self.disk_nearly_full = peer_view.disk_nearly_full;
        self.root = Some(peer_view.root.clone());
        self.forgetting = Some(peer_view.forgetting.clone());
        let refused = |member: &MemberView| Some((member.name.clone(), member.refused.clone()?));
        self.refused_by = peer_view.members.iter().filter_map(refused).collect();
        self.version = Some(peer_view.node.version.clone());
    }
}

/// As people and programs are told.
pub(crate) fn liveness_name(liveness_name: Liveness) -> &'static str {
    match liveness_name {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
        Liveness::Left => "left",
        Liveness::Unknown => "unknown",
    }
}

// For whom deletes wait, why, and how that ends.

/// That is spoken of once the watermark lies so far in the past, milliseconds: in a healthy cluster it never does.
const GC_LAG_WARNING_MS: u64 = 120_000;

/// Clocks that differ by less are in order.
const CLOCK_SKEW_TOLERANCE_S: i64 = 5;

/// A line in the word of the node that was asked; none where all is well.
fn gc_warning(members: &[MemberRow], now: Timestamp) -> Option<String> {
    let gc = members.iter().find(|row| row.asked)?.forgetting.as_ref()?;
    let blocker = gc.waits_for.as_ref()?;
    if gc.is_idle() || gc_lag_ms(gc, blocker, now).is_some_and(|lag| lag < GC_LAG_WARNING_MS) {
        return None;
    }
    let progress = match &gc.watermark {
        Some(at) => format!("deletes are forgotten up to {}", format_remote_time(at, now)),
        None => "no delete is forgotten yet".to_owned(),
    };
    let last_heard =
        blocker.since.as_deref().map_or_else(|| "never".to_owned(), |at| format_remote_time(at, now));
    let tombstones = match gc.waiting.tombstones {
        1 => "1 tombstone".to_owned(),
        count => format!("{count} tombstones"),
    };
    let verb = if gc.waiting.tombstones == 1 { "waits" } else { "wait" };
    let (bytes, name) = (format_bytes(gc.waiting.tombstone_bytes), sanitize(&blocker.name));
    Some(format!(
        "{progress}; {tombstones} ({bytes}) {verb} for {name}, last heard of {last_heard}{}",
        explain_gc_blocker(members, blocker)
    ))
}

/// A moment of another clock, which may be one that has not come yet by this machine's.
fn format_remote_time(at: &str, now: Timestamp) -> String {
    let future = at
        .parse::<Timestamp>()
        .ok()
        .filter(|timestamp| timestamp.as_second() > now.as_second() + CLOCK_SKEW_TOLERANCE_S);
    match future {
        Some(timestamp) => format!("{timestamp:.0}, which has not come yet by this machine's clock"),
        None => format_time_and_age(at, now),
    }
}

/// By the watermark; where there is none yet, since when the member is waited for. None: nobody knows.
fn gc_lag_ms(gc: &Forgetting, blocker: &WaitsFor, now: Timestamp) -> Option<u64> {
    gc.watermark_lag_ms.or_else(|| {
        let last_heard: Timestamp = blocker.since.as_ref()?.parse().ok()?;
        u64::try_from(now.as_millisecond().saturating_sub(last_heard.as_millisecond())).ok()
    })
}

/// Why the member has to be waited for, and what ends that.
fn explain_gc_blocker(members: &[MemberRow], blocker: &WaitsFor) -> String {
    let name = sanitize(&blocker.name);
    match blocker.why {
        Some(WaitsWhy::Down) => {
            let force_flag = if is_majority_alive(members) { "" } else { " --force" };
            let force_note = if force_flag.is_empty() {
                ""
            } else {
                ", which asks nobody, since too few members are left to promise it"
            };
            format!(
                "; it is down: start it, or, if it will not come back, end the waiting with: mangrove evict {name}{force_flag}{force_note}"
            )
        }
        Some(WaitsWhy::Wire) => {
            "; it and the node asked speak no common wire version: run programs of one version".to_owned()
        }
        Some(WaitsWhy::Behind) => {
            "; it is behind: it needs a session with a member that is not, see its log".to_owned()
        }
        Some(WaitsWhy::Silent) => format!(
            "; it answers, and says nothing of what it holds: start it without --forget-deletes off, or see whether {name} \
             knows all members"
        ),
        Some(WaitsWhy::Started) => {
            "; it has started, and is to meet a member that was there all along; where there is none it waits a minute, or ten where it began alone"
                .to_owned()
        }
        // By two clocks, of which either may be the wrong one.
        Some(WaitsWhy::Slow) => {
            let queried_name =
                members.iter().find(|row| row.asked).map_or("the node asked", |row| row.name.as_str());
            format!(
                "; what it said last is old beside what {} says: their clocks differ, or it has had no session for long: \
                 check both clocks, and `mangrove repairs` there",
                sanitize(queried_name)
            )
        }
        Some(WaitsWhy::Apart) => {
            "; it has not been proven identical to some member since: see `mangrove repairs` there".to_owned()
        }
        Some(WaitsWhy::Unknown) | None => String::new(),
    }
}

/// Whether enough members answer to promise that one is removed; those that are down are counted in.
fn is_majority_alive(members: &[MemberRow]) -> bool {
    let total = members.iter().filter(|row| row.is_member()).count();
    let alive = members.iter().filter(|row| row.is_member() && row.liveness != "down").count();
    alive * 2 > total
}

// `status --watch`: how things stand, again and again, until somebody has seen enough.

/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Up to so many members each two of them are shown.
const MATRIX_MEMBERS_MAX: usize = 12;

/// A screen of its own, without a cursor; and back to what was there.
const ENTER_ALTERNATE_SCREEN: &str = "\u{1b}[?1049h\u{1b}[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?25h\u{1b}[?1049l";
/// To the first line; to the end of a line; to the end of the screen. What stays is not cleared first: that would flicker.
const CURSOR_HOME: &str = "\u{1b}[H";
const CLEAR_TO_LINE_END: &str = "\u{1b}[K\n";
const CLEAR_TO_SCREEN_END: &str = "\u{1b}[J";

/// Pictures on a terminal, and where piped a line for each change, or a JSON document.
async fn watch(remote: &RemoteClient, screen: Screen, json: bool) -> Result<(), CliError> {
    // Whom to ask is said before the screen is taken.
    fetch_report(remote).await?;
    if json || !screen.is_terminal {
        return watch_lines(remote, json).await;
    }
    let mut signals = StopSignals::listen().map_err(|error| CliError::Failed(error.to_string()))?;
    output::print(ENTER_ALTERNATE_SCREEN)?;
    let result = tokio::select! {
        () = signals.next() => Ok(()),
        result = watch_terminal(remote, screen) => result,
    };
    output::print(LEAVE_ALTERNATE_SCREEN)?;
    result
}

async fn watch_terminal(remote: &RemoteClient, screen: Screen) -> Result<(), CliError> {
    loop {
        let text = match render_watch_screen(remote, screen).await {
            Ok(text) => text,
            Err(error) => screen.paint(Colour::Red, &error.message().unwrap_or_default()) + "\n",
        };
        let now = Timestamp::now();
        let footer = screen.paint(Colour::Dim, &format!("{now:.0}, every second; Ctrl-C ends it"));
        let text = format!("{text}\n{footer}").replace('\n', CLEAR_TO_LINE_END);
        output::print(format!("{CURSOR_HOME}{text}{CLEAR_TO_SCREEN_END}"))?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn render_watch_screen(remote: &RemoteClient, screen: Screen) -> Result<String, CliError> {
    let mut text = fetch_report(remote).await?.render(screen, Timestamp::now());
    let agreement = remote.client.agreement().await?;
    if let Some(table) = render_sync_matrix(screen, &agreement, Timestamp::now()) {
        text += &format!("\nlast proven identical, each two of them\n{table}");
    }
    let repairs = remote.client.repairs().await?;
    if repairs.repairs.iter().any(|session| session.outcome.is_none()) {
        text += &format!("\n{}", repairs::render_running(screen, &repairs));
    }
    Ok(text)
}

/// A row and a column for each member. None where there are too few or too many.
fn render_sync_matrix(screen: Screen, agreement: &AgreementView, now: Timestamp) -> Option<String> {
    let mut names: Vec<&String> = agreement.pairs.iter().flat_map(|pair| &pair.names).collect();
    names.sort();
    names.dedup();
    if !(3..=MATRIX_MEMBERS_MAX).contains(&names.len()) {
        return None;
    }
    let cell = |row_name: &String, column_name: &String| {
        let pair = agreement
            .pairs
            .iter()
            .find(|pair| pair.names.contains(row_name) && pair.names.contains(column_name));
        let at =
            pair.and_then(|pair| pair.last_identical.as_ref()).and_then(|at| at.parse::<Timestamp>().ok());
        match at.map(|at| now.as_second().saturating_sub(at.as_second()).max(0)) {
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

/// What is said of all members, whenever that is another thing.
async fn watch_lines(remote: &RemoteClient, json: bool) -> Result<(), CliError> {
    let mut previous = String::new();
    loop {
        let current = match fetch_report(remote).await {
            Ok(report) => {
                let summary = report.summarize().1;
                if summary != previous && json {
                    output::print(output::json_line(&report)?)?;
                }
                summary
            }
            Err(error) => error.message().unwrap_or_default(),
        };
        if current != previous && !json {
            output::print(format!("{:.0} {current}\n", Timestamp::now()))?;
        }
        previous = current;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

// What `status` shows: every member's own word where it answered, else what the asked node has heard.

/// How many characters of a root people are shown; `--json` has it whole.
const ROOT_DISPLAY_CHARS: usize = 12;

/// On a terminal of fewer characters moments are not shown exactly.
const EXACT_TIME_WIDTH_MIN: usize = 100;

/// The whole of `status --json`.
#[derive(Debug, Serialize)]
struct StatusReport {
    cluster: Option<String>,
    /// Whether all members answered and all roots are equal, in the word of a member.
    identical: bool,
    /// Every member holds all that any member held then, as the asked node knows it; RFC 3339.
    converged_at: Option<String>,
    members: Vec<MemberRow>,
}

impl StatusReport {
    fn new(cluster: Option<String>, members: Vec<MemberRow>) -> Self {
        let roots: BTreeSet<Option<&str>> =
            members.iter().filter(|row| row.is_member()).map(MemberRow::reported_root).collect();
        let all_ready = members.iter().filter(|row| row.is_member()).all(|row| row.ready != Some(false));
        // What a node that was removed has heard of the others is old.
        let queried_is_member = members.iter().all(|row| !row.asked || row.is_member());
        let identical =
            cluster.is_some() && queried_is_member && all_ready && roots.len() == 1 && !roots.contains(&None);
        Self { cluster, identical, converged_at: None, members }
    }

    fn current_members(&self) -> impl Iterator<Item = &MemberRow> {
        self.members.iter().filter(|row| row.is_member())
    }

    /// The root that most members have, where at least two have it.
    fn common_root(&self) -> Option<(&str, usize)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for root in self.current_members().filter_map(|row| row.root.as_deref()) {
            *counts.entry(root).or_default() += 1;
        }
        let is_single_member = self.current_members().count() == 1;
        counts.into_iter().filter(|(_, count)| is_single_member || *count > 1).max_by_key(|(_, count)| *count)
    }

    /// The table and one sentence under it, as of `now`.
    fn render(&self, screen: Screen, now: Timestamp) -> String {
        let common = self.common_root().map(|(root, _)| root);
        // On a narrow terminal how long ago something was says more than when.
        let (sync_header, format_time): (_, fn(&str, Timestamp) -> String) = match screen.width {
            Some(..EXACT_TIME_WIDTH_MIN) => ("proven identical", format_age),
            _ => ("last proven identical", format_time_and_age),
        };
        let rows = self.members.iter().map(|row| row.cells(common, &|at| format_time(at, now))).collect();
        let header = ["name", "liveness", "keys", "root", sync_header, "repair", "http"];
        let mut text = screen.table(&header, rows) + "\n";
        let mut push_line = |colour: Option<Colour>, line: &str| {
            let line = screen.wrap(line, usize::MAX);
            text += &colour.map_or_else(|| line.clone(), |colour| screen.paint(colour, &line));
            text.push('\n');
        };
        let (colour, summary) = self.summarize();
        push_line(Some(colour), &summary);
        if let Some(at) = self.converged_at.as_deref().filter(|_| self.current_members().count() > 1) {
            push_line(
                None,
                &format!("what was written until {} is on every member", format_time_and_age(at, now)),
            );
        }
        for row in self.members.iter().filter(|row| row.ready == Some(false)) {
            let reason = row.reason.as_deref().unwrap_or("it does not say why");
            push_line(
                Some(Colour::Red),
                &format!("{} is not ready: {}", sanitize(&row.name), sanitize(reason)),
            );
        }
        for row in &self.members {
            let lines = [row.disk_warning(), row.damage_warning(now), row.clock_warning()];
            row.warning_lines(now)
                .chain(lines.into_iter().flatten())
                .for_each(|line| push_line(Some(Colour::Yellow), &line));
        }
        for (row, peer, reason) in self
            .members
            .iter()
            .flat_map(|row| row.refused_by.iter().map(move |(name, message)| (row, name, message)))
        {
            let line = format!(
                "{} cannot connect to {}, and deletes wait for that: {}; run programs of one version",
                sanitize(&row.name),
                sanitize(peer),
                sanitize(reason)
            );
            push_line(Some(Colour::Red), &line);
        }
        // One that is no member any more knows nothing of what the others wait for.
        let removed = self.members.iter().any(|row| row.liveness == REMOVED);
        if let Some(line) = gc_warning(&self.members, now).filter(|_| !removed) {
            push_line(Some(Colour::Yellow), &line);
        }
        text
    }

    /// How things stand, in one sentence.
    fn summarize(&self) -> (Colour, String) {
        let total = self.current_members().count();
        let unreachable: Vec<String> =
            self.current_members().filter(|row| !row.answered).map(|row| sanitize(&row.name)).collect();
        if self.cluster.is_none() {
            return (Colour::Yellow, "not a member of a cluster yet".to_owned());
        }
        if let Some(removed) = self.members.iter().find(|row| row.liveness == REMOVED) {
            let name = sanitize(&removed.name);
            let message = format!(
                "{name} is no member any more, and knows the others only as they were then: ask one of them, with \
                 --endpoint"
            );
            return (Colour::Red, message);
        }
        if self.identical && total == 1 {
            return (Colour::Green, "one member: nothing to compare with".to_owned());
        }
        if self.identical {
            return (Colour::Green, format!("all {total} roots are equal: the members hold the same data"));
        }
        let roots = match self.common_root() {
            Some((_, equal)) => format!("{equal} of {total} roots are equal"),
            None => format!("the {total} roots differ"),
        };
        if unreachable.is_empty() && self.current_members().any(|row| row.ready == Some(false)) {
            return (Colour::Red, roots);
        }
        if unreachable.is_empty() && self.current_members().any(MemberRow::is_isolated) {
            return (Colour::Red, format!("{roots}, and repair does not reach all members"));
        }
        if unreachable.is_empty() {
            return (Colour::Yellow, format!("{roots}; repair brings them together"));
        }
        let explanation = if unreachable.len() == 1 {
            "does not answer: its keys are not known, its root is as last heard"
        } else {
            "do not answer: their keys are not known, their roots are as last heard"
        };
        (Colour::Red, format!("{} {explanation}; {roots}", unreachable.join(", ")))
    }
}

impl MemberRow {
    fn is_member(&self) -> bool {
        self.liveness != "left" && self.liveness != REMOVED
    }

    /// Its root in its own word.
    fn reported_root(&self) -> Option<&str> {
        self.root.as_deref().filter(|_| self.answered)
    }

    /// `when` says a moment in words.
    fn cells(&self, common: Option<&str>, format_time: &dyn Fn(&str) -> String) -> Vec<TableCell> {
        let name = sanitize(&self.name);
        let liveness_colour = match self.liveness.as_str() {
            "alive" => Colour::Green,
            "suspect" => Colour::Yellow,
            _ => Colour::Red,
        };
        let identical = match &self.last_identical {
            _ if self.asked => "(the node asked)".to_owned(),
            Some(time) => format_time(time),
            None => "never".to_owned(),
        };
        vec![
            TableCell::plain(name),
            match self.ready {
                _ if self.leaving => {
                    TableCell::coloured(Colour::Yellow, format!("{}, leaving", sanitize(&self.liveness)))
                }
                Some(false) => {
                    TableCell::coloured(Colour::Red, format!("{}, not ready", sanitize(&self.liveness)))
                }
                _ => TableCell::coloured(liveness_colour, sanitize(&self.liveness)),
            },
            TableCell::plain(self.keys.map_or_else(|| "?".to_owned(), |keys| keys.to_string())),
            self.root_cell(common),
            TableCell::plain(identical),
            TableCell::plain(self.format_repair()),
            TableCell::plain(self.http.as_deref().map_or_else(|| "?".to_owned(), sanitize)),
        ]
    }

    /// Whether it has met no other member for a while.
    fn is_isolated(&self) -> bool {
        self.warnings.iter().any(|warning| warning.kind == WarningType::Isolated.name())
    }

    fn warning_lines(&self, now: Timestamp) -> impl Iterator<Item = String> {
        self.warnings.iter().map(move |Warning { since: started, detail, .. }| {
            let since_suffix = started
                .as_deref()
                .map_or_else(String::new, |at| format!(", since {}", format_time_and_age(at, now)));
            format!("{} warns{since_suffix}: {}", sanitize(&self.name), sanitize(detail))
        })
    }

    /// That clients cannot store values there.
    fn disk_warning(&self) -> Option<String> {
        let name = sanitize(&self.name);
        self.disk_nearly_full.then(|| {
            format!(
                "the disk of {name} is nearly full: it refuses values, and accepts only deletes and repair"
            )
        })
    }

    /// What it has lost of its records since its process began, and what became of that.
    fn damage_warning(&self, now: Timestamp) -> Option<String> {
        let damage = self.damage.as_ref()?;
        let found_at =
            damage.found_at.as_deref().map_or_else(|| "?".to_owned(), |at| format_time_and_age(at, now));
        let recovery = match (damage.healed, damage.held_by_none) {
            (false, _) => "not healed yet".to_owned(),
            (true, _) if damage.records == 0 => "healed from the others".to_owned(),
            (true, 0) => "healed: all of it is held again, from the others".to_owned(),
            (true, unrecoverable) => {
                format!(
                    "{} held again, from the others, {unrecoverable} held by nobody else",
                    damage.held_again
                )
            }
        };
        let location = damage.kept_in.as_deref().map_or_else(String::new, |file| {
            format!("; the damaged bytes are kept in {} there", sanitize(file))
        });
        Some(format!(
            "{} lost records, {found_at}: {}; {recovery}{location}",
            sanitize(&self.name),
            sanitize(&damage.what)
        ))
    }

    /// That its clock, or the asked node's, is wrong.
    fn clock_warning(&self) -> Option<String> {
        let seconds_ahead = self.clock_ahead_ms.div_ceil(1_000);
        let name = sanitize(&self.name);
        (seconds_ahead > 0).then(|| {
            format!(
                "timestamps from {name} were {seconds_ahead} s ahead of the asked node's clock; check both clocks"
            )
        })
    }

    fn format_repair(&self) -> String {
        let state = self.repair.as_deref().map_or_else(|| "-".to_owned(), sanitize);
        match &self.progress {
            Some(progress) => format!("{state}, {progress}"),
            None => state,
        }
    }

    fn root_cell(&self, common: Option<&str>) -> TableCell {
        let Some(root) = self.root.as_deref().filter(|root| !root.is_empty()) else {
            return TableCell::coloured(Colour::Yellow, "?");
        };
        let matches_common = common == Some(root);
        let short: String = sanitize(root).chars().take(ROOT_DISPLAY_CHARS).collect();
        let symbol = if matches_common { "=" } else { "≠" };
        let stale_suffix = if self.answered { "" } else { " (heard)" };
        let colour = if matches_common && self.answered { Colour::Green } else { Colour::Yellow };
        TableCell::coloured(colour, format!("{short} {symbol}{stale_suffix}"))
    }
}

/// A moment relative to `now` and exact.
pub(crate) fn format_time_and_age(time: &str, now: Timestamp) -> String {
    match time.parse::<Timestamp>() {
        Ok(timestamp) => format!("{} ({timestamp:.0})", format_age(time, now)),
        Err(_) => sanitize(time),
    }
}

/// A moment relative to `now`.
fn format_age(time: &str, now: Timestamp) -> String {
    let Ok(timestamp) = time.parse::<Timestamp>() else { return sanitize(time) };
    let seconds = now.as_second().saturating_sub(timestamp.as_second());
    match seconds {
        ..0 => "just now".to_owned(),
        0..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        7_200..172_800 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use client::PairView;

    use super::*;

    fn blocked_gc(reason: WaitsWhy) -> Forgetting {
        let waits_for = WaitsFor {
            id: "0000000000000003".parse().unwrap(),
            name: "n3".into(),
            since: Some("2026-01-02T02:44:05Z".into()),
            why: Some(reason),
        };
        let waiting = client::WaitingTombstones {
            tombstones: 7,
            tombstone_bytes: 1_536,
            ..client::WaitingTombstones::default()
        };
        Forgetting {
            on: true,
            watermark: Some("2026-01-02T02:44:00Z".into()),
            watermark_lag_ms: Some(1_208_000),
            waits_for: Some(waits_for),
            waiting,
            ..Forgetting::default()
        }
    }

    fn gc_warning_for(gc: Forgetting, others: &[&str]) -> Option<String> {
        let mut rows = vec![MemberRow { forgetting: Some(gc), ..row("n1", ROOT) }];
        for (n, liveness) in others.iter().enumerate() {
            let id = format!("{:016x}", n + 2);
            rows.push(MemberRow { id, liveness: (*liveness).into(), ..row(&format!("n{}", n + 2), ROOT) });
        }
        gc_warning(&rows, now())
    }

    #[test]
    fn warns_about_long_gc_lag_and_suggests_eviction() {
        let down = || blocked_gc(WaitsWhy::Down);
        insta::assert_snapshot!(gc_warning_for(down(), &["alive", "down"]).unwrap(), @"deletes are forgotten up to 20 min ago (2026-01-02T02:44:00Z); 7 tombstones (1.5 KiB) wait for n3, last heard of 20 min ago (2026-01-02T02:44:05Z); it is down: start it, or, if it will not come back, end the waiting with: mangrove evict n3");
        let short_lag = Forgetting { watermark_lag_ms: Some(40_000), ..down() };
        assert_eq!(gc_warning_for(short_lag, &["alive", "down"]), None);
        // What it says to do must be possible: two of three down, or one of two, are no majority.
        for others in [&["down", "down"][..], &["down"]] {
            let text = gc_warning_for(down(), others).unwrap();
            assert!(text.contains("mangrove evict n3 --force, which asks nobody"), "{text}");
        }
    }

    #[test]
    fn explains_why_live_member_blocks_gc() {
        for (reason, expected) in [
            (WaitsWhy::Wire, "no common wire version"),
            (WaitsWhy::Behind, "it is behind"),
            (WaitsWhy::Silent, "--forget-deletes off"),
            (WaitsWhy::Started, "it has started"),
            (WaitsWhy::Slow, "their clocks differ"),
            (WaitsWhy::Apart, "mangrove repairs"),
        ] {
            let text = gc_warning_for(blocked_gc(reason), &["alive", "alive"]).unwrap();
            assert!(text.contains(expected) && !text.contains("evict"), "{text}");
        }
    }

    /// Which of the two clocks is the wrong one nobody can tell from here.
    #[test]
    fn clock_skew_message_blames_neither_clock() {
        let mut jumped = blocked_gc(WaitsWhy::Slow);
        jumped.waits_for.as_mut().unwrap().since = Some("2026-01-02T04:04:05Z".into());
        let text = gc_warning_for(jumped, &["alive", "alive"]).unwrap();
        assert!(text.contains("last heard of 2026-01-02T04:04:05Z, which has not come yet"), "{text}");
        assert!(text.contains("beside what n1 says") && text.contains("check both clocks"), "{text}");
    }

    #[test]
    fn gc_warning_handles_one_tombstone_and_missing_watermark() {
        let mut gc = blocked_gc(WaitsWhy::Silent);
        gc.waiting.tombstones = 1;
        (gc.watermark, gc.watermark_lag_ms) = (None, None);
        let text = gc_warning_for(gc.clone(), &["alive", "alive"]).unwrap();
        assert!(
            text.starts_with("no delete is forgotten yet; 1 tombstone (1.5 KiB) waits for n3, last"),
            "{text}"
        );
        gc.waits_for.as_mut().unwrap().since = Some("2026-01-02T03:04:05Z".into());
        assert_eq!(gc_warning_for(gc, &["alive", "alive"]), None);
    }

    #[test]
    fn sync_matrix_has_cell_for_each_pair() {
        let pair = |first: &str, second: &str, at: Option<&str>| PairView {
            ids: [first.into(), second.into()],
            names: [first.into(), second.into()],
            last_identical: at.map(str::to_owned),
        };
        let (fresh, old) = (Some("2026-01-02T03:04:05Z"), Some("2026-01-02T02:50:05Z"));
        let mut agreement = AgreementView {
            node: "n1".into(),
            converged_at: None,
            difference_age_ms: None,
            pairs: vec![pair("n1", "n2", fresh), pair("n1", "n3", old), pair("n2", "n3", None)],
        };
        let now = "2026-01-02T03:04:08Z".parse().unwrap();
        let table = render_sync_matrix(Screen::PLAIN, &agreement, now).unwrap();
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(
            lines,
            [
                "    n1          n2       n3",
                "n1  -           3 s ago  14 min ago",
                "n2  3 s ago     -        never",
                "n3  14 min ago  never    -",
            ]
        );
        agreement.pairs.truncate(1);
        assert_eq!(render_sync_matrix(Screen::PLAIN, &agreement, now), None, "the table of members says it");
    }

    pub(in super::super) fn row(name: &str, root: &str) -> MemberRow {
        MemberRow {
            id: format!("id-{name}"),
            name: name.to_owned(),
            liveness: "alive".to_owned(),
            leaving: false,
            answered: true,
            ready: Some(true),
            reason: None,
            warnings: Vec::new(),
            asked: name == "n1",
            keys: Some(1204),
            tombstones: Some(0),
            scrub: None,
            damage: None,
            disk_nearly_full: false,
            root: Some(root.to_owned()),
            last_identical: (name != "n1").then(|| "2026-01-02T03:04:05.678Z".to_owned()),
            clock_ahead_ms: 0,
            repair: None,
            progress: None,
            http: Some("127.0.0.1:7710".to_owned()),
            gossip: None,
            forgetting: None,
            refused_by: Vec::new(),
            version: None,
        }
    }

    pub(in super::super) fn now() -> Timestamp {
        "2026-01-02T03:04:08Z".parse().unwrap()
    }

    pub(in super::super) const ROOT: &str = "5f3a9c21d4e0aabbccddeeff00112233";

    #[test]
    fn reports_equal_roots() {
        let report = StatusReport::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT)]);
        assert!(report.identical);
        insta::assert_snapshot!(report.render(Screen::PLAIN, now()), @r"
    name  liveness  keys  root            last proven identical           repair  http
    n1    alive     1204  5f3a9c21d4e0 =  (the node asked)                -       127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =  3 s ago (2026-01-02T03:04:05Z)  -       127.0.0.1:7710

    all 2 roots are equal: the members hold the same data
    ");
    }

    #[test]
    fn fits_80_column_terminal() {
        let screen = Screen { width: Some(80), ..Screen::PLAIN };
        let damaged = MemberRow {
            ready: Some(false),
            reason: Some("no space is left on the device. ".repeat(5)),
            ..row("n2", ROOT)
        };
        insta::assert_snapshot!(StatusReport::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT)]).render(screen, now()), @r"
    name  liveness  keys  root            proven identical  repair  http
    n1    alive     1204  5f3a9c21d4e0 =  (the node asked)  -       127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =  3 s ago           -       127.0.0.1:7710

    all 2 roots are equal: the members hold the same data
    ");
        let running = MemberRow {
            repair: Some("running".into()),
            progress: Some("bulk 25 %".into()),
            ..row("n3", "77")
        };
        let text = StatusReport::new(Some("c".into()), vec![row("n1", ROOT), damaged, running])
            .render(screen, now());
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(
            text.contains("\n    http: 127.0.0.1:7710\n") && text.contains("running, bulk 25 %"),
            "{text}"
        );
    }

    #[test]
    fn reports_differing_and_unreachable_members() {
        let unreachable = MemberRow {
            answered: false,
            ready: None,
            liveness: "down".into(),
            keys: None,
            last_identical: None,
            ..row("n4", "00ff00ff00ff00ff00ff00ff00ff00ff")
        };
        let running = MemberRow {
            repair: Some("running".into()),
            progress: Some("bulk 25 %".into()),
            ..row("n3", "77")
        };
        let report =
            StatusReport::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT), running, unreachable]);
        assert!(!report.identical);
        insta::assert_snapshot!(report.render(Screen::PLAIN, now()), @r"
    name  liveness  keys  root                    last proven identical           repair              http
    n1    alive     1204  5f3a9c21d4e0 =          (the node asked)                -                   127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =          3 s ago (2026-01-02T03:04:05Z)  -                   127.0.0.1:7710
    n3    alive     1204  77 ≠                    3 s ago (2026-01-02T03:04:05Z)  running, bulk 25 %  127.0.0.1:7710
    n4    down      ?     00ff00ff00ff ≠ (heard)  never                           -                   127.0.0.1:7710

    n4 does not answer: its keys are not known, its root is as last heard; 2 of 4 roots are equal
    ");
    }

    #[test]
    fn removed_node_does_not_report_cluster_as_identical() {
        let removed = MemberRow {
            liveness: REMOVED.into(),
            ready: Some(false),
            reason: Some("it was removed.".into()),
            ..row("n1", ROOT)
        };
        let report = StatusReport::new(Some("c".into()), vec![row("n2", ROOT), row("n3", ROOT), removed]);
        assert!(!report.identical);
        let text = report.render(Screen::PLAIN, now());
        let expected = "n1 is no member any more, and knows the others only as they were then: ask one of them, with \
                    --endpoint\nn1 is not ready: it was removed.\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn reports_leaving_member() {
        let leaving = MemberRow {
            leaving: true,
            ready: Some(false),
            reason: Some("n2 is leaving.".into()),
            ..row("n2", ROOT)
        };
        let text =
            StatusReport::new(Some("c".into()), vec![row("n1", ROOT), leaving]).render(Screen::PLAIN, now());
        assert!(
            text.contains("alive, leaving") && text.ends_with("n2 is not ready: n2 is leaving.\n"),
            "{text}"
        );
    }

    #[test]
    fn reports_damage_and_recovery() {
        let damage = client::DamageView {
            found_at: Some("2026-01-02T03:03:08Z".into()),
            what: "2 records were damaged, among them k: it does not match its digest".into(),
            records: 2,
            held_again: 2,
            held_by_none: 0,
            healed: true,
            kept_in: Some("/var/lib/mangrove/damaged".into()),
        };
        let last_line = |damage: client::DamageView| {
            let row = MemberRow { damage: Some(damage), ..row("n1", ROOT) };
            StatusReport::new(Some("c".into()), vec![row])
                .render(Screen::PLAIN, now())
                .lines()
                .last()
                .unwrap()
                .to_owned()
        };
        insta::assert_snapshot!(last_line(damage.clone()), @"n1 lost records, 60 s ago (2026-01-02T03:03:08Z): 2 records were damaged, among them k: it does not match its digest; healed: all of it is held again, from the others; the damaged bytes are kept in /var/lib/mangrove/damaged there");
        let partial = client::DamageView { held_again: 1, held_by_none: 1, kept_in: None, ..damage.clone() };
        assert!(last_line(partial).ends_with("; 1 held again, from the others, 1 held by nobody else"));
        assert!(
            last_line(client::DamageView { healed: false, kept_in: None, ..damage })
                .ends_with("not healed yet")
        );
    }

    #[test]
    fn reports_nearly_full_disk() {
        let full = MemberRow { disk_nearly_full: true, ..row("n2", ROOT) };
        let text =
            StatusReport::new(Some("c".into()), vec![row("n1", ROOT), full]).render(Screen::PLAIN, now());
        assert!(
            text.ends_with(
                "\nthe disk of n2 is nearly full: it refuses values, and accepts only deletes and repair\n"
            ),
            "{text}"
        );
    }

    #[test]
    fn reports_clock_skew() {
        let fast = MemberRow { clock_ahead_ms: 3_599_001, ..row("n2", ROOT) };
        let text =
            StatusReport::new(Some("c".into()), vec![row("n1", ROOT), fast]).render(Screen::PLAIN, now());
        assert!(text.ends_with(
            "timestamps from n2 were 3600 s ahead of the asked node's clock; check both clocks\n"
        ));
        assert_eq!(text.matches("clock").count(), 2);
    }

    #[test]
    fn formats_relative_and_exact_time() {
        let at = |seconds: i64| {
            format_time_and_age(
                "2026-01-02T03:04:05Z",
                Timestamp::from_second(1_767_323_045 + seconds).unwrap(),
            )
        };
        assert_eq!(at(-5), "just now (2026-01-02T03:04:05Z)");
        assert_eq!(at(300), "5 min ago (2026-01-02T03:04:05Z)");
        assert_eq!(at(10_000), "2 h ago (2026-01-02T03:04:05Z)");
        assert_eq!(at(400_000), "4 days ago (2026-01-02T03:04:05Z)");
        assert_eq!(format_time_and_age("\u{1b}x", now()), "\u{fffd}x");
    }

    #[test]
    fn reports_incompatible_wire_versions() {
        let refused_by =
            vec![("n2".to_owned(), "wire versions 2 to 2 were offered, this node speaks 3 to 4".to_owned())];
        let rows = vec![MemberRow { refused_by, ..row("n1", ROOT) }, row("n2", ROOT)];
        let text = StatusReport::new(Some("c".into()), rows).render(Screen::PLAIN, now());
        let expected = "n1 cannot connect to n2, and deletes wait for that: wire versions 2 to 2 were offered, this node speaks 3 \
                    to 4; run programs of one version\n";
        assert!(text.ends_with(expected), "{text}");
    }
}
