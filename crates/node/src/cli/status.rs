//! `mangrove status`: shows every member and whether all members hold the same data.
//!
//! The command fetches the membership from one node, the *queried node*, and then requests each member's own
//! status directly. For a member that does not respond, it shows what the queried node last learned.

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

/// The timeout for the status request to each member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of concurrent status requests.
const MEMBER_CONCURRENCY: usize = 16;

/// Show every member, and whether all members hold the same data
///
/// For each member, shows its liveness, key count and Merkle root, and when it was last verified in sync with
/// the queried node.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print the result as JSON. With --watch, print one line of JSON per change
    #[arg(long)]
    json: bool,

    /// Refresh every second on a terminal, or print one line per change when piped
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

/// Fetches the membership from one node, and then each member's key count and root from that member. The
/// roots are sampled at different times, so they can differ in a healthy cluster that is accepting writes.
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

/// Returns a row for each member, and the cluster view of each node that responded, keyed by node ID.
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

/// Fetches the cluster view of every other member, keyed by node ID. Members that do not respond in time are
/// omitted.
async fn fetch_peer_views(remote: &RemoteClient, rows: &[MemberRow]) -> BTreeMap<String, ClusterView> {
    let addresses = rows.iter().filter(|row| !row.is_queried).filter_map(|row| row.http.clone());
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

/// Updates each row with the status that the member reported about itself.
fn apply_peer_views(rows: &mut [MemberRow], peer_views: &BTreeMap<String, ClusterView>) {
    for row in rows {
        // Match by ID, because a different node may now be listening at the member's address.
        if let Some(peer_view) = peer_views.get(&row.id) {
            row.apply_own_view(peer_view);
        }
    }
}

/// Adds the method and progress of the queried node's running sessions. A failed request is ignored.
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

/// The liveness displayed for a queried node that is no longer a member.
const REMOVED: &str = "removed";

/// One member, as displayed by `status` and `members`.
///
/// A row starts with what the queried node knows. If the member responds, `apply_own_view` adds the status
/// that it reports about itself.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct MemberRow {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) liveness: String,
    pub(crate) leaving: bool,
    /// Whether the member responded. If not, `root` is the last one known to the queried node.
    #[serde(rename = "answered")]
    pub(crate) responded: bool,
    /// Whether the member serves reads and writes.
    pub(crate) ready: Option<bool>,
    /// The reason why the member is not ready.
    pub(crate) reason: Option<String>,
    pub(crate) warnings: Vec<Warning>,
    /// Whether this is the node that the membership was fetched from.
    #[serde(rename = "asked")]
    pub(crate) is_queried: bool,
    pub(crate) keys: Option<u64>,
    pub(crate) tombstones: Option<u64>,
    pub(crate) scrub: Option<ScrubView>,
    /// The records that the member has lost, and the state of their recovery.
    pub(crate) damage: Option<DamageView>,
    /// Whether the member rejects new values because its disk is nearly full.
    pub(crate) disk_nearly_full: bool,
    pub(crate) root: Option<String>,
    /// The time at which the member was last verified in sync with the queried node, in RFC 3339 format.
    pub(crate) last_identical: Option<String>,
    /// The amount by which the member's timestamps are ahead of the queried node's clock. A skew of up to 5 s
    /// is reported as 0.
    pub(crate) clock_ahead_ms: u64,
    pub(crate) repair: Option<String>,
    /// The method and progress of the running repair, such as `bulk 25 %`.
    #[serde(skip)]
    pub(crate) progress: Option<String>,
    pub(crate) http: Option<String>,
    pub(crate) gossip: Option<String>,
    /// The member's progress in garbage-collecting tombstones.
    #[serde(rename = "forgetting")]
    pub(crate) gc: Option<Forgetting>,
    /// The name of each peer that refuses this member's connections, and the reason that it gives.
    #[serde(skip)]
    refused_by: Vec<(String, String)>,
    /// The Mangrove version that the member runs.
    pub(crate) version: Option<String>,
}

impl MemberRow {
    /// Returns a row for each member in `view`, plus a row for the queried node if it is not a member.
    pub(crate) fn from_cluster_view(view: &ClusterView) -> Vec<Self> {
        let mut rows: Vec<Self> =
            view.members.iter().map(|member| Self::from_member(member, &view.node)).collect();
        if !rows.iter().any(|row| row.is_queried) {
            rows.push(Self::from_non_member(view));
        }
        rows
    }

    fn from_member(member: &MemberView, queried: &NodeView) -> Self {
        Self {
            id: member.id.to_string(),
            name: member.name.clone(),
            liveness: liveness_name(member.liveness).to_owned(),
            leaving: member.leaving,
            responded: false,
            ready: None,
            reason: None,
            warnings: Vec::new(),
            is_queried: member.id == queried.id,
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
            gc: None,
            refused_by: Vec::new(),
            version: None,
        }
    }

    /// Returns the row for a queried node that has not joined a cluster yet or has been removed.
    fn from_non_member(view: &ClusterView) -> Self {
        let queried = &view.node;
        Self {
            id: queried.id.to_string(),
            name: queried.name.clone(),
            liveness: if view.cluster.is_none() { "not joined" } else { REMOVED }.to_owned(),
            leaving: false,
            responded: false,
            ready: None,
            reason: None,
            warnings: Vec::new(),
            is_queried: true,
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
            gc: None,
            refused_by: Vec::new(),
            version: None,
        }
    }

    /// Fills in the status that the member reported about itself.
    fn apply_own_view(&mut self, peer_view: &ClusterView) {
        self.responded = true;
        self.ready = peer_view.node.ready;
        self.reason = peer_view.node.reason.clone();
        self.warnings = peer_view.node.warnings.clone();
        self.keys = Some(peer_view.keys);
        self.tombstones = Some(peer_view.tombstones);
        self.scrub = peer_view.scrub.clone();
        self.damage = peer_view.damage.clone();
        self.disk_nearly_full = peer_view.disk_nearly_full;
        self.root = Some(peer_view.root.clone());
        self.gc = Some(peer_view.forgetting.clone());
        let refused = |member: &MemberView| Some((member.name.clone(), member.refused.clone()?));
        self.refused_by = peer_view.members.iter().filter_map(refused).collect();
        self.version = Some(peer_view.node.version.clone());
    }
}

/// Returns the name used in both text and JSON output.
pub(crate) fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
        Liveness::Left => "left",
        Liveness::Unknown => "unknown",
    }
}

/// The watermark lag at which `status` warns. A healthy cluster never lags this far.
const GC_LAG_WARNING_MS: u64 = 120_000;

/// Clock differences up to this value are considered normal.
const CLOCK_SKEW_TOLERANCE_S: i64 = 5;

/// Returns a warning if garbage collection has stalled on the queried node.
///
/// Tombstones are collected up to the watermark, the time up to which every member has every write. The
/// warning names the member that holds the watermark back.
fn gc_warning(members: &[MemberRow], now: Timestamp) -> Option<String> {
    let gc = members.iter().find(|row| row.is_queried)?.gc.as_ref()?;
    let blocker = gc.waits_for.as_ref()?;
    if gc.is_idle() || gc_lag_ms(gc, blocker, now).is_some_and(|lag| lag < GC_LAG_WARNING_MS) {
        return None;
    }
    let progress = match &gc.watermark {
        Some(at) => format!("tombstones are collected up to {}", format_remote_time(at, now)),
        None => "no tombstones have been collected yet".to_owned(),
    };
    let last_update =
        blocker.since.as_deref().map_or_else(|| "never".to_owned(), |at| format_remote_time(at, now));
    let tombstones = match gc.waiting.tombstones {
        1 => "1 tombstone".to_owned(),
        count => format!("{count} tombstones"),
    };
    let verb = if gc.waiting.tombstones == 1 { "is waiting" } else { "are waiting" };
    let (bytes, name) = (format_bytes(gc.waiting.tombstone_bytes), sanitize(&blocker.name));
    Some(format!(
        "{progress}; {tombstones} ({bytes}) {verb} for {name}, last update {last_update}{}",
        explain_gc_blocker(members, blocker)
    ))
}

/// Formats a timestamp from another node's clock, which may be in the future according to the local clock.
fn format_remote_time(at: &str, now: Timestamp) -> String {
    let future = at
        .parse::<Timestamp>()
        .ok()
        .filter(|timestamp| timestamp.as_second() > now.as_second() + CLOCK_SKEW_TOLERANCE_S);
    match future {
        Some(timestamp) => {
            format!("{timestamp:.0}, which is in the future according to this machine's clock")
        }
        None => format_time_and_age(at, now),
    }
}

/// Returns the watermark lag or, if there is no watermark yet, the age of the blocking member's last update.
/// Returns `None` if neither is known.
fn gc_lag_ms(gc: &Forgetting, blocker: &WaitsFor, now: Timestamp) -> Option<u64> {
    gc.watermark_lag_ms.or_else(|| {
        let last_update: Timestamp = blocker.since.as_ref()?.parse().ok()?;
        u64::try_from(now.as_millisecond().saturating_sub(last_update.as_millisecond())).ok()
    })
}

/// Explains why `blocker` holds back garbage collection, and how to resolve that.
fn explain_gc_blocker(members: &[MemberRow], blocker: &WaitsFor) -> String {
    let name = sanitize(&blocker.name);
    match blocker.why {
        Some(WaitsWhy::Down) => {
            let force_flag = if is_majority_alive(members) { "" } else { " --force" };
            let force_note = if force_flag.is_empty() {
                ""
            } else {
                " (too few members remain for a majority)"
            };
            format!(
                "; it is down: start it or, if it will not return, remove it with: mangrove evict {name}{force_flag}{force_note}"
            )
        }
        Some(WaitsWhy::Wire) => {
            "; it has no wire version in common with the queried node: run the same version on both".to_owned()
        }
        Some(WaitsWhy::Behind) => {
            "; it is behind: it needs a session with an up-to-date member; see its log".to_owned()
        }
        Some(WaitsWhy::Silent) => format!(
            "; it is reachable, but does not publish which writes it has: start it without --forget-deletes off, or check that \
             {name} knows all members"
        ),
        Some(WaitsWhy::Started) => {
            "; it has restarted and needs a session with a member that stayed up; if there is none, it waits one minute, or ten if it started alone"
                .to_owned()
        }
        // This reason compares two clocks, and either of them may be wrong.
        Some(WaitsWhy::Slow) => {
            let queried_name =
                members.iter().find(|row| row.is_queried).map_or("the queried node", |row| row.name.as_str());
            format!(
                "; its last update is much older than that of {}: their clocks differ, or it has had no session for a long time; \
                 check both clocks, and run `mangrove repairs` on that member",
                sanitize(queried_name)
            )
        }
        Some(WaitsWhy::Apart) => {
            "; it has not been verified in sync with every member since then: run `mangrove repairs` on that member".to_owned()
        }
        Some(WaitsWhy::Unknown) | None => String::new(),
    }
}

/// Returns whether a majority of all members is up, as an eviction without `--force` requires.
fn is_majority_alive(members: &[MemberRow]) -> bool {
    let total = members.iter().filter(|row| row.is_member()).count();
    let alive = members.iter().filter(|row| row.is_member() && row.liveness != "down").count();
    alive * 2 > total
}

/// The refresh interval of `--watch`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The largest cluster for which `--watch` displays the table of member pairs.
const MATRIX_MEMBERS_MAX: usize = 12;

/// The escape sequences that switch to the alternate screen and hide the cursor, and that undo both.
const ENTER_ALTERNATE_SCREEN: &str = "\u{1b}[?1049h\u{1b}[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?25h\u{1b}[?1049l";
/// The screen is redrawn in place and only leftover text is erased, because clearing it first would flicker.
const CURSOR_HOME: &str = "\u{1b}[H";
const CLEAR_TO_LINE_END: &str = "\u{1b}[K\n";
const CLEAR_TO_SCREEN_END: &str = "\u{1b}[J";

/// Runs `status --watch`. Redraws the screen on a terminal, and otherwise prints one line of text or JSON per
/// change.
async fn watch(remote: &RemoteClient, screen: Screen, json: bool) -> Result<(), CliError> {
    // Report a connection error before switching to the alternate screen.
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
        let footer =
            screen.paint(Colour::Dim, &format!("{now:.0}, updated every second; press Ctrl-C to stop"));
        let text = format!("{text}\n{footer}").replace('\n', CLEAR_TO_LINE_END);
        output::print(format!("{CURSOR_HOME}{text}{CLEAR_TO_SCREEN_END}"))?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn render_watch_screen(remote: &RemoteClient, screen: Screen) -> Result<String, CliError> {
    let mut text = fetch_report(remote).await?.render(screen, Timestamp::now());
    let agreement = remote.client.agreement().await?;
    if let Some(table) = render_sync_matrix(screen, &agreement, Timestamp::now()) {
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

/// Prints a line whenever the one-line summary changes.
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

/// The number of characters of a root that the table displays. `--json` has the full root.
const ROOT_DISPLAY_CHARS: usize = 12;

/// The minimum terminal width for displaying exact timestamps.
const EXACT_TIME_WIDTH_MIN: usize = 100;

/// The output of `status --json`.
#[derive(Debug, Serialize)]
struct StatusReport {
    cluster: Option<String>,
    /// Whether the queried node is a member, and all members responded, are ready and have the same root.
    identical: bool,
    /// The time up to which every write is on every member, according to the queried node, in RFC 3339
    /// format.
    converged_at: Option<String>,
    members: Vec<MemberRow>,
}

impl StatusReport {
    fn new(cluster: Option<String>, members: Vec<MemberRow>) -> Self {
        let roots: BTreeSet<Option<&str>> =
            members.iter().filter(|row| row.is_member()).map(MemberRow::reported_root).collect();
        let all_ready = members.iter().filter(|row| row.is_member()).all(|row| row.ready != Some(false));
        // A removed node has only stale information about the members.
        let queried_is_member = members.iter().all(|row| !row.is_queried || row.is_member());
        let identical =
            cluster.is_some() && queried_is_member && all_ready && roots.len() == 1 && !roots.contains(&None);
        Self { cluster, identical, converged_at: None, members }
    }

    fn current_members(&self) -> impl Iterator<Item = &MemberRow> {
        self.members.iter().filter(|row| row.is_member())
    }

    /// Returns the most common root and its count. In a cluster of several members, at least two must share
    /// the root.
    fn common_root(&self) -> Option<(&str, usize)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for root in self.current_members().filter_map(|row| row.root.as_deref()) {
            *counts.entry(root).or_default() += 1;
        }
        let is_single_member = self.current_members().count() == 1;
        counts.into_iter().filter(|(_, count)| is_single_member || *count > 1).max_by_key(|(_, count)| *count)
    }

    /// Renders the member table, followed by the summary and any warnings.
    fn render(&self, screen: Screen, now: Timestamp) -> String {
        let common = self.common_root().map(|(root, _)| root);
        // A narrow terminal has space only for the age, which is more useful than the exact time.
        let (sync_header, format_time): (_, fn(&str, Timestamp) -> String) = match screen.width {
            Some(..EXACT_TIME_WIDTH_MIN) => ("verified in sync", format_age),
            _ => ("last verified in sync", format_time_and_age),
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
                &format!("all writes up to {} are on every member", format_time_and_age(at, now)),
            );
        }
        for row in self.members.iter().filter(|row| row.ready == Some(false)) {
            let reason = row.reason.as_deref().unwrap_or("no reason given");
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
                "{} cannot connect to {}, which blocks tombstone collection: {}; run the same version on both",
                sanitize(&row.name),
                sanitize(peer),
                sanitize(reason)
            );
            push_line(Some(Colour::Red), &line);
        }
        // A removed node does not know the state of garbage collection in the cluster.
        let removed = self.members.iter().any(|row| row.liveness == REMOVED);
        if let Some(line) = gc_warning(&self.members, now).filter(|_| !removed) {
            push_line(Some(Colour::Yellow), &line);
        }
        text
    }

    /// Summarizes the state of the cluster in one line.
    fn summarize(&self) -> (Colour, String) {
        let total = self.current_members().count();
        let unreachable: Vec<String> =
            self.current_members().filter(|row| !row.responded).map(|row| sanitize(&row.name)).collect();
        if self.cluster.is_none() {
            return (Colour::Yellow, "not a member of a cluster yet".to_owned());
        }
        if let Some(removed) = self.members.iter().find(|row| row.liveness == REMOVED) {
            let name = sanitize(&removed.name);
            let message = format!(
                "{name} is no longer a member, so its view of the cluster is stale: query a current member with --endpoint"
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
            return (Colour::Yellow, format!("{roots}; repair will bring them in sync"));
        }
        let explanation = if unreachable.len() == 1 {
            "is unreachable: its key count is unknown and its root may be stale"
        } else {
            "are unreachable: their key counts are unknown and their roots may be stale"
        };
        (Colour::Red, format!("{} {explanation}; {roots}", unreachable.join(", ")))
    }
}

impl MemberRow {
    fn is_member(&self) -> bool {
        self.liveness != "left" && self.liveness != REMOVED
    }

    /// Returns the root only if the member reported it directly.
    fn reported_root(&self) -> Option<&str> {
        self.root.as_deref().filter(|_| self.responded)
    }

    /// Returns the table cells of this row. `common` is the most common root in the cluster.
    fn cells(&self, common: Option<&str>, format_time: &dyn Fn(&str) -> String) -> Vec<TableCell> {
        let name = sanitize(&self.name);
        let liveness_colour = match self.liveness.as_str() {
            "alive" => Colour::Green,
            "suspect" => Colour::Yellow,
            _ => Colour::Red,
        };
        let identical = match &self.last_identical {
            _ if self.is_queried => "(queried node)".to_owned(),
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

    /// Returns whether the member has had no contact with any other member for a while.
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

    fn disk_warning(&self) -> Option<String> {
        let name = sanitize(&self.name);
        self.disk_nearly_full.then(|| {
            format!(
                "the disk of {name} is nearly full: it refuses values, and accepts only deletes and repair"
            )
        })
    }

    /// Describes the records that the member has lost since it started, and their recovery.
    fn damage_warning(&self, now: Timestamp) -> Option<String> {
        let damage = self.damage.as_ref()?;
        let found_at =
            damage.found_at.as_deref().map_or_else(|| "?".to_owned(), |at| format_time_and_age(at, now));
        let recovery = match (damage.healed, damage.held_by_none) {
            (false, _) => "not healed yet".to_owned(),
            (true, _) if damage.records == 0 => "healed from other members".to_owned(),
            (true, 0) => "healed: all records were recovered from other members".to_owned(),
            (true, unrecoverable) => {
                format!(
                    "{} recovered from other members, {unrecoverable} not found on any other member",
                    damage.held_again
                )
            }
        };
        let location = damage.kept_in.as_deref().map_or_else(String::new, |file| {
            format!("; the damaged bytes are saved in {} on that node", sanitize(file))
        });
        Some(format!(
            "{} lost records, {found_at}: {}; {recovery}{location}",
            sanitize(&self.name),
            sanitize(&damage.what)
        ))
    }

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
        let stale_suffix = if self.responded { "" } else { " (stale)" };
        let colour = if matches_common && self.responded { Colour::Green } else { Colour::Yellow };
        TableCell::coloured(colour, format!("{short} {symbol}{stale_suffix}"))
    }
}

/// Formats a timestamp as its age followed by the exact time, such as `3 s ago (2026-01-02T03:04:05Z)`.
pub(crate) fn format_time_and_age(time: &str, now: Timestamp) -> String {
    match time.parse::<Timestamp>() {
        Ok(timestamp) => format!("{} ({timestamp:.0})", format_age(time, now)),
        Err(_) => sanitize(time),
    }
}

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
        let mut rows = vec![MemberRow { gc: Some(gc), ..row("n1", ROOT) }];
        for (n, liveness) in others.iter().enumerate() {
            let id = format!("{:016x}", n + 2);
            rows.push(MemberRow { id, liveness: (*liveness).into(), ..row(&format!("n{}", n + 2), ROOT) });
        }
        gc_warning(&rows, now())
    }

    #[test]
    fn warns_about_long_gc_lag_and_suggests_eviction() {
        let down = || blocked_gc(WaitsWhy::Down);
        insta::assert_snapshot!(gc_warning_for(down(), &["alive", "down"]).unwrap(), @"tombstones are collected up to 20 min ago (2026-01-02T02:44:00Z); 7 tombstones (1.5 KiB) are waiting for n3, last update 20 min ago (2026-01-02T02:44:05Z); it is down: start it or, if it will not return, remove it with: mangrove evict n3");
        let short_lag = Forgetting { watermark_lag_ms: Some(40_000), ..down() };
        assert_eq!(gc_warning_for(short_lag, &["alive", "down"]), None);
        // The suggested command must work. With two of three members down, or one of two, there is no
        // majority.
        for others in [&["down", "down"][..], &["down"]] {
            let text = gc_warning_for(down(), others).unwrap();
            assert!(text.contains("mangrove evict n3 --force (too few members"), "{text}");
        }
    }

    #[test]
    fn explains_why_live_member_blocks_gc() {
        for (reason, expected) in [
            (WaitsWhy::Wire, "no wire version in common"),
            (WaitsWhy::Behind, "it is behind"),
            (WaitsWhy::Silent, "--forget-deletes off"),
            (WaitsWhy::Started, "it has restarted"),
            (WaitsWhy::Slow, "their clocks differ"),
            (WaitsWhy::Apart, "mangrove repairs"),
        ] {
            let text = gc_warning_for(blocked_gc(reason), &["alive", "alive"]).unwrap();
            assert!(text.contains(expected) && !text.contains("evict"), "{text}");
        }
    }

    /// The command cannot determine which of the two clocks is wrong.
    #[test]
    fn clock_skew_message_blames_neither_clock() {
        let mut jumped = blocked_gc(WaitsWhy::Slow);
        jumped.waits_for.as_mut().unwrap().since = Some("2026-01-02T04:04:05Z".into());
        let text = gc_warning_for(jumped, &["alive", "alive"]).unwrap();
        assert!(text.contains("last update 2026-01-02T04:04:05Z, which is in the future"), "{text}");
        assert!(text.contains("older than that of n1") && text.contains("check both clocks"), "{text}");
    }

    #[test]
    fn gc_warning_handles_one_tombstone_and_missing_watermark() {
        let mut gc = blocked_gc(WaitsWhy::Silent);
        gc.waiting.tombstones = 1;
        (gc.watermark, gc.watermark_lag_ms) = (None, None);
        let text = gc_warning_for(gc.clone(), &["alive", "alive"]).unwrap();
        assert!(
            text.starts_with(
                "no tombstones have been collected yet; 1 tombstone (1.5 KiB) is waiting for n3, last"
            ),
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
        assert_eq!(render_sync_matrix(Screen::PLAIN, &agreement, now), None, "one pair needs no matrix");
    }

    pub(in super::super) fn row(name: &str, root: &str) -> MemberRow {
        MemberRow {
            id: format!("id-{name}"),
            name: name.to_owned(),
            liveness: "alive".to_owned(),
            leaving: false,
            responded: true,
            ready: Some(true),
            reason: None,
            warnings: Vec::new(),
            is_queried: name == "n1",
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
            gc: None,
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
    name  liveness  keys  root            last verified in sync           repair  http
    n1    alive     1204  5f3a9c21d4e0 =  (queried node)                  -       127.0.0.1:7710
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
    name  liveness  keys  root            verified in sync  repair  http
    n1    alive     1204  5f3a9c21d4e0 =  (queried node)    -       127.0.0.1:7710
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
            responded: false,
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
    name  liveness  keys  root                    last verified in sync           repair              http
    n1    alive     1204  5f3a9c21d4e0 =          (queried node)                  -                   127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =          3 s ago (2026-01-02T03:04:05Z)  -                   127.0.0.1:7710
    n3    alive     1204  77 ≠                    3 s ago (2026-01-02T03:04:05Z)  running, bulk 25 %  127.0.0.1:7710
    n4    down      ?     00ff00ff00ff ≠ (stale)  never                           -                   127.0.0.1:7710

    n4 is unreachable: its key count is unknown and its root may be stale; 2 of 4 roots are equal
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
        let expected = "n1 is no longer a member, so its view of the cluster is stale: query a current member with \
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
        insta::assert_snapshot!(last_line(damage.clone()), @"n1 lost records, 60 s ago (2026-01-02T03:03:08Z): 2 records were damaged, among them k: it does not match its digest; healed: all records were recovered from other members; the damaged bytes are saved in /var/lib/mangrove/damaged on that node");
        let partial = client::DamageView { held_again: 1, held_by_none: 1, kept_in: None, ..damage.clone() };
        assert!(
            last_line(partial).ends_with("; 1 recovered from other members, 1 not found on any other member")
        );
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
        let expected = "n1 cannot connect to n2, which blocks tombstone collection: wire versions 2 to 2 were offered, this node \
                        speaks 3 to 4; run the same version on both\n";
        assert!(text.ends_with(expected), "{text}");
    }
}
