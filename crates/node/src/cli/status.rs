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

use super::endpoint::{Endpoints, Remote};
use super::error::CliError;
use super::output::{self, Colour, Screen, TableCell, format_bytes, sanitize};
use super::repairs::{self, method, share};
use super::signals::StopSignals;

/// How long a member may take to give its own word.
const MEMBER_WITHIN: Duration = Duration::from_secs(2);

/// How many members are asked at the same time.
const ASKED_AT_ONCE: usize = 16;

/// Show every member, and whether all hold the same data
///
/// For each member: whether it answers, its keys, its root, and when it was last proven identical to this node.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Print one JSON document; with --watch one a line, for each change
    #[arg(long)]
    json: bool,

    /// Keep showing it: every second on a terminal, or one line for each change in a pipe
    #[arg(long)]
    watch: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

pub(crate) async fn run(arguments: Status) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    if arguments.watch {
        return watch(&remote, Screen::stdout(), arguments.json).await;
    }
    let report = report(&remote).await?;
    if arguments.json {
        return output::print_json(&report);
    }
    output::print(report.text(Screen::stdout(), Timestamp::now()))
}

/// Asks one node for the members, then every member for its own keys and root. Each root is as of the moment
/// its node answered: under writes they differ although all is well.
async fn report(remote: &Remote) -> Result<Report, CliError> {
    let view = remote.client.cluster().await?;
    let (mut rows, _) = heard(remote, &view).await;
    if rows.iter().any(|row| row.repair.is_some()) {
        show_progress(remote, &view, &mut rows).await;
    }
    let cluster = view.cluster.as_ref().map(|cluster| cluster.to_string());
    let converged_at = view.converged_at.clone();
    Ok(Report { converged_at, ..Report::new(cluster, rows) })
}

/// Every member as the asked node sees it and as it says itself, and what each has said, by its id: of those that answer.
pub(crate) async fn heard(remote: &Remote, view: &ClusterView) -> (Vec<Row>, BTreeMap<String, ClusterView>) {
    let mut rows = Row::all(view);
    let mut words = words(remote, &rows).await;
    words.insert(view.node.id.to_string(), view.clone());
    take_words(&mut rows, &words);
    (rows, words)
}

/// Every other member's own word, by its id; of those that answer in time.
async fn words(remote: &Remote, rows: &[Row]) -> BTreeMap<String, ClusterView> {
    let others = rows.iter().filter(|row| !row.asked).filter_map(|row| row.http.clone());
    futures_util::stream::iter(others)
        .map(|address| async move {
            let word = remote.beside(&address, MEMBER_WITHIN).ok()?.client.cluster().await.ok()?;
            Some((word.node.id.to_string(), word))
        })
        .buffer_unordered(ASKED_AT_ONCE)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Gives each member its own word.
fn take_words(rows: &mut [Row], words: &BTreeMap<String, ClusterView>) {
    for row in rows {
        // By id: at a member's address another node may answer by now.
        if let Some(word) = words.get(&row.id) {
            row.take_word(word);
        }
    }
}

/// How, and how far, the asked node's running sessions are. Without an answer nothing more is shown.
async fn show_progress(remote: &Remote, view: &ClusterView, rows: &mut [Row]) {
    let Ok(repairs) = remote.client.repairs().await else { return };
    if repairs.node_id != view.node.id {
        return;
    }
    for session in repairs.repairs.iter().filter(|session| session.outcome.is_none()) {
        let id = session.peer_id.to_string();
        if let Some(row) = rows.iter_mut().find(|row| row.id == id && row.repair.is_some()) {
            let percent = share(session).map(|share| format!(" {:.0} %", share * 100.0));
            row.progress = Some(format!("{}{}", method(session), percent.unwrap_or_default()));
        }
    }
}

// One member as `status` and `members` show it: heard of from the asked node, then in its own words.

/// In place of liveness: a node that was asked and is no member any more.
const REMOVED: &str = "removed";

/// One member.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Row {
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
    apart: Vec<(String, String)>,
    /// The program's version, in its own word.
    pub(crate) version: Option<String>,
}

impl Row {
    /// Every member as the asked node has heard of it, and the asked node itself where it is none.
    pub(crate) fn all(view: &ClusterView) -> Vec<Self> {
        let mut rows: Vec<Self> = view.members.iter().map(|member| Self::heard(member, &view.node)).collect();
        if !rows.iter().any(|row| row.asked) {
            rows.push(Self::alone(view));
        }
        rows
    }

    /// What the asked node has heard of a member.
    fn heard(member: &MemberView, asked: &NodeView) -> Self {
        Self {
            id: member.id.to_string(),
            name: member.name.clone(),
            liveness: liveness(member.liveness).to_owned(),
            leaving: member.leaving,
            answered: false,
            ready: None,
            reason: None,
            warnings: Vec::new(),
            asked: member.id == asked.id,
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
            apart: Vec::new(),
            version: None,
        }
    }

    /// The asked node before it belongs to a cluster, or after it was removed from one.
    fn alone(view: &ClusterView) -> Self {
        let asked = &view.node;
        Self {
            id: asked.id.to_string(),
            name: asked.name.clone(),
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
            http: Some(asked.http.clone()),
            gossip: Some(asked.gossip.clone()),
            forgetting: None,
            apart: Vec::new(),
            version: None,
        }
    }

    /// Takes what the member says of itself.
    fn take_word(&mut self, word: &ClusterView) {
        self.answered = true;
        self.ready = word.node.ready;
        self.reason = word.node.reason.clone();
        self.warnings = word.node.warnings.clone();
        self.keys = Some(word.keys);
        self.tombstones = Some(word.tombstones);
        self.scrub = word.scrub.clone();
        self.damage = word.damage.clone();
        self.disk_nearly_full = word.disk_nearly_full;
        self.root = Some(word.root.clone());
        self.forgetting = Some(word.forgetting.clone());
        let refused = |member: &MemberView| Some((member.name.clone(), member.refused.clone()?));
        self.apart = word.members.iter().filter_map(refused).collect();
        self.version = Some(word.node.version.clone());
    }
}

/// As people and programs are told.
pub(crate) fn liveness(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
        Liveness::Left => "left",
        Liveness::Unknown => "unknown",
    }
}

// For whom deletes wait, why, and how that ends.

/// That is spoken of once the watermark lies so far in the past, milliseconds: in a healthy cluster it never does.
const LAG_SHOWN_MS: u64 = 120_000;

/// Clocks that differ by less are in order.
const AHEAD_S: i64 = 5;

/// A line in the word of the node that was asked; none where all is well.
fn waiting(members: &[Row], now: Timestamp) -> Option<String> {
    let forgetting = members.iter().find(|row| row.asked)?.forgetting.as_ref()?;
    let waits = forgetting.waits_for.as_ref()?;
    if forgetting.is_idle() || lag_ms(forgetting, waits, now).is_some_and(|lag| lag < LAG_SHOWN_MS) {
        return None;
    }
    let upto = match &forgetting.watermark {
        Some(at) => format!("deletes are forgotten up to {}", when(at, now)),
        None => "no delete is forgotten yet".to_owned(),
    };
    let heard = waits.since.as_deref().map_or_else(|| "never".to_owned(), |at| when(at, now));
    let kept = match forgetting.waiting.tombstones {
        1 => "1 tombstone".to_owned(),
        kept => format!("{kept} tombstones"),
    };
    let wait = if forgetting.waiting.tombstones == 1 { "waits" } else { "wait" };
    let (bytes, name) = (format_bytes(forgetting.waiting.tombstone_bytes), sanitize(&waits.name));
    Some(format!("{upto}; {kept} ({bytes}) {wait} for {name}, last heard of {heard}{}", why(members, waits)))
}

/// A moment of another clock, which may be one that has not come yet by this machine's.
fn when(at: &str, now: Timestamp) -> String {
    let ahead = at.parse::<Timestamp>().ok().filter(|then| then.as_second() > now.as_second() + AHEAD_S);
    match ahead {
        Some(then) => format!("{then:.0}, which has not come yet by this machine's clock"),
        None => since(at, now),
    }
}

/// By the watermark; where there is none yet, since when the member is waited for. None: nobody knows.
fn lag_ms(forgetting: &Forgetting, waits: &WaitsFor, now: Timestamp) -> Option<u64> {
    forgetting.watermark_lag_ms.or_else(|| {
        let heard: Timestamp = waits.since.as_ref()?.parse().ok()?;
        u64::try_from(now.as_millisecond().saturating_sub(heard.as_millisecond())).ok()
    })
}

/// Why the member has to be waited for, and what ends that.
fn why(members: &[Row], waits: &WaitsFor) -> String {
    let name = sanitize(&waits.name);
    match waits.why {
        Some(WaitsWhy::Down) => {
            let force = if is_majority_alive(members) { "" } else { " --force" };
            let asked = if force.is_empty() {
                ""
            } else {
                ", which asks nobody, since too few members are left to promise it"
            };
            format!(
                "; it is down: start it, or, if it will not come back, end the waiting with: mangrove evict {name}{force}{asked}"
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
            let asked =
                members.iter().find(|row| row.asked).map_or("the node asked", |row| row.name.as_str());
            format!(
                "; what it said last is old beside what {} says: their clocks differ, or it has had no session for long: \
                 check both clocks, and `mangrove repairs` there",
                sanitize(asked)
            )
        }
        Some(WaitsWhy::Apart) => {
            "; it has not been proven identical to some member since: see `mangrove repairs` there".to_owned()
        }
        Some(WaitsWhy::Unknown) | None => String::new(),
    }
}

/// Whether enough members answer to promise that one is removed; those that are down are counted in.
fn is_majority_alive(members: &[Row]) -> bool {
    let all = members.iter().filter(|row| row.belongs()).count();
    let alive = members.iter().filter(|row| row.belongs() && row.liveness != "down").count();
    alive * 2 > all
}

// `status --watch`: how things stand, again and again, until somebody has seen enough.

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Up to so many members each two of them are shown.
const TABLE_MAX: usize = 12;

/// A screen of its own, without a cursor; and back to what was there.
const BEGIN: &str = "\u{1b}[?1049h\u{1b}[?25l";
const END: &str = "\u{1b}[?25h\u{1b}[?1049l";
/// To the first line; to the end of a line; to the end of the screen. What stays is not cleared first: that would flicker.
const HOME: &str = "\u{1b}[H";
const REST_OF_LINE: &str = "\u{1b}[K\n";
const REST: &str = "\u{1b}[J";

/// Pictures on a terminal, and where piped a line for each change, or a JSON document.
async fn watch(remote: &Remote, screen: Screen, json: bool) -> Result<(), CliError> {
    // Whom to ask is said before the screen is taken.
    report(remote).await?;
    if json || !screen.is_terminal {
        return lines(remote, json).await;
    }
    let mut signals = StopSignals::listen().map_err(|error| CliError::Failed(error.to_string()))?;
    output::print(BEGIN)?;
    let shown = tokio::select! {
        () = signals.next() => Ok(()),
        shown = pictures(remote, screen) => shown,
    };
    output::print(END)?;
    shown
}

async fn pictures(remote: &Remote, screen: Screen) -> Result<(), CliError> {
    loop {
        let text = match picture(remote, screen).await {
            Ok(text) => text,
            Err(error) => screen.paint(Colour::Red, &error.message().unwrap_or_default()) + "\n",
        };
        let now = Timestamp::now();
        let foot = screen.paint(Colour::Dim, &format!("{now:.0}, every second; Ctrl-C ends it"));
        let text = format!("{text}\n{foot}").replace('\n', REST_OF_LINE);
        output::print(format!("{HOME}{text}{REST}"))?;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn picture(remote: &Remote, screen: Screen) -> Result<String, CliError> {
    let mut text = report(remote).await?.text(screen, Timestamp::now());
    let agreement = remote.client.agreement().await?;
    if let Some(table) = pairs(screen, &agreement, Timestamp::now()) {
        text += &format!("\nlast proven identical, each two of them\n{table}");
    }
    let repairs = remote.client.repairs().await?;
    if repairs.repairs.iter().any(|session| session.outcome.is_none()) {
        text += &format!("\n{}", repairs::running(screen, &repairs));
    }
    Ok(text)
}

/// A row and a column for each member. None where there are too few or too many.
fn pairs(screen: Screen, agreement: &AgreementView, now: Timestamp) -> Option<String> {
    let mut names: Vec<&String> = agreement.pairs.iter().flat_map(|pair| &pair.names).collect();
    names.sort();
    names.dedup();
    if !(3..=TABLE_MAX).contains(&names.len()) {
        return None;
    }
    let cell = |one: &String, other: &String| {
        let pair = agreement.pairs.iter().find(|pair| pair.names.contains(one) && pair.names.contains(other));
        let at =
            pair.and_then(|pair| pair.last_identical.as_ref()).and_then(|at| at.parse::<Timestamp>().ok());
        match at.map(|at| now.as_second().saturating_sub(at.as_second()).max(0)) {
            _ if one == other => TableCell::coloured(Colour::Dim, "-"),
            None => TableCell::coloured(Colour::Red, "never"),
            Some(seconds @ ..120) => TableCell::coloured(Colour::Green, format!("{seconds} s ago")),
            Some(seconds) => TableCell::coloured(Colour::Yellow, format!("{} min ago", seconds / 60)),
        }
    };
    let row = |one: &&String| {
        let cells = names.iter().map(|other| cell(one, other));
        [TableCell::plain(sanitize(one))].into_iter().chain(cells).collect()
    };
    let header: Vec<String> =
        [String::new()].into_iter().chain(names.iter().map(|name| sanitize(name))).collect();
    let header: Vec<&str> = header.iter().map(String::as_str).collect();
    Some(screen.table(&header, names.iter().map(row).collect()))
}

/// What is said of all members, whenever that is another thing.
async fn lines(remote: &Remote, json: bool) -> Result<(), CliError> {
    let mut last = String::new();
    loop {
        let said = match report(remote).await {
            Ok(report) => {
                let sentence = report.sentence().1;
                if sentence != last && json {
                    output::print(output::json_line(&report)?)?;
                }
                sentence
            }
            Err(error) => error.message().unwrap_or_default(),
        };
        if said != last && !json {
            output::print(format!("{:.0} {said}\n", Timestamp::now()))?;
        }
        last = said;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

// What `status` shows: every member's own word where it answered, else what the asked node has heard.

/// How many characters of a root people are shown; `--json` has it whole.
const ROOT_CHARS: usize = 12;

/// On a terminal of fewer characters moments are not shown exactly.
const EXACT_CHARS: usize = 100;

/// The whole of `status --json`.
#[derive(Debug, Serialize)]
struct Report {
    cluster: Option<String>,
    /// Whether all members answered and all roots are equal, in the word of a member.
    identical: bool,
    /// Every member holds all that any member held then, as the asked node knows it; RFC 3339.
    converged_at: Option<String>,
    members: Vec<Row>,
}

impl Report {
    fn new(cluster: Option<String>, members: Vec<Row>) -> Self {
        let roots: BTreeSet<Option<&str>> =
            members.iter().filter(|row| row.belongs()).map(Row::own_root).collect();
        let all_ready = members.iter().filter(|row| row.belongs()).all(|row| row.ready != Some(false));
        // What a node that was removed has heard of the others is old.
        let asked_belongs = members.iter().all(|row| !row.asked || row.belongs());
        let identical =
            cluster.is_some() && asked_belongs && all_ready && roots.len() == 1 && !roots.contains(&None);
        Self { cluster, identical, converged_at: None, members }
    }

    fn belonging(&self) -> impl Iterator<Item = &Row> {
        self.members.iter().filter(|row| row.belongs())
    }

    /// The root that most members have, where at least two have it.
    fn common_root(&self) -> Option<(&str, usize)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for root in self.belonging().filter_map(|row| row.root.as_deref()) {
            *counts.entry(root).or_default() += 1;
        }
        let alone = self.belonging().count() == 1;
        counts.into_iter().filter(|(_, count)| alone || *count > 1).max_by_key(|(_, count)| *count)
    }

    /// The table and one sentence under it, as of `now`.
    fn text(&self, screen: Screen, now: Timestamp) -> String {
        let common = self.common_root().map(|(root, _)| root);
        // On a narrow terminal how long ago something was says more than when.
        let (proven, when): (_, fn(&str, Timestamp) -> String) = match screen.width {
            Some(..EXACT_CHARS) => ("proven identical", ago),
            _ => ("last proven identical", since),
        };
        let rows = self.members.iter().map(|row| row.cells(common, &|at| when(at, now))).collect();
        let header = ["name", "liveness", "keys", "root", proven, "repair", "http"];
        let mut text = screen.table(&header, rows) + "\n";
        let mut say = |colour: Option<Colour>, line: &str| {
            let line = screen.wrap(line, usize::MAX);
            text += &colour.map_or_else(|| line.clone(), |colour| screen.paint(colour, &line));
            text.push('\n');
        };
        let (colour, sentence) = self.sentence();
        say(Some(colour), &sentence);
        if let Some(at) = self.converged_at.as_deref().filter(|_| self.belonging().count() > 1) {
            say(None, &format!("what was written until {} is on every member", since(at, now)));
        }
        for row in self.members.iter().filter(|row| row.ready == Some(false)) {
            let reason = row.reason.as_deref().unwrap_or("it does not say why");
            say(Some(Colour::Red), &format!("{} is not ready: {}", sanitize(&row.name), sanitize(reason)));
        }
        for row in &self.members {
            let lines = [row.disk_shown(), row.damage_shown(now), row.clock_shown()];
            row.warnings_shown(now)
                .chain(lines.into_iter().flatten())
                .for_each(|line| say(Some(Colour::Yellow), &line));
        }
        for (row, other, why) in
            self.members.iter().flat_map(|row| row.apart.iter().map(move |(o, w)| (row, o, w)))
        {
            let line = format!(
                "{} cannot connect to {}, and deletes wait for that: {}; run programs of one version",
                sanitize(&row.name),
                sanitize(other),
                sanitize(why)
            );
            say(Some(Colour::Red), &line);
        }
        // One that is no member any more knows nothing of what the others wait for.
        let removed = self.members.iter().any(|row| row.liveness == REMOVED);
        if let Some(line) = waiting(&self.members, now).filter(|_| !removed) {
            say(Some(Colour::Yellow), &line);
        }
        text
    }

    /// How things stand, in one sentence.
    fn sentence(&self) -> (Colour, String) {
        let all = self.belonging().count();
        let silent: Vec<String> =
            self.belonging().filter(|row| !row.answered).map(|row| sanitize(&row.name)).collect();
        if self.cluster.is_none() {
            return (Colour::Yellow, "not a member of a cluster yet".to_owned());
        }
        if let Some(removed) = self.members.iter().find(|row| row.liveness == REMOVED) {
            let name = sanitize(&removed.name);
            let said = format!(
                "{name} is no member any more, and knows the others only as they were then: ask one of them, with \
                 --endpoint"
            );
            return (Colour::Red, said);
        }
        if self.identical && all == 1 {
            return (Colour::Green, "one member: nothing to compare with".to_owned());
        }
        if self.identical {
            return (Colour::Green, format!("all {all} roots are equal: the members hold the same data"));
        }
        let roots = match self.common_root() {
            Some((_, equal)) => format!("{equal} of {all} roots are equal"),
            None => format!("the {all} roots differ"),
        };
        if silent.is_empty() && self.belonging().any(|row| row.ready == Some(false)) {
            return (Colour::Red, roots);
        }
        if silent.is_empty() && self.belonging().any(Row::is_isolated) {
            return (Colour::Red, format!("{roots}, and repair does not reach all members"));
        }
        if silent.is_empty() {
            return (Colour::Yellow, format!("{roots}; repair brings them together"));
        }
        let heard = if silent.len() == 1 {
            "does not answer: its keys are not known, its root is as last heard"
        } else {
            "do not answer: their keys are not known, their roots are as last heard"
        };
        (Colour::Red, format!("{} {heard}; {roots}", silent.join(", ")))
    }
}

impl Row {
    fn belongs(&self) -> bool {
        self.liveness != "left" && self.liveness != REMOVED
    }

    /// Its root in its own word.
    fn own_root(&self) -> Option<&str> {
        self.root.as_deref().filter(|_| self.answered)
    }

    /// `when` says a moment in words.
    fn cells(&self, common: Option<&str>, when: &dyn Fn(&str) -> String) -> Vec<TableCell> {
        let name = sanitize(&self.name);
        let liveness = match self.liveness.as_str() {
            "alive" => Colour::Green,
            "suspect" => Colour::Yellow,
            _ => Colour::Red,
        };
        let identical = match &self.last_identical {
            _ if self.asked => "(the node asked)".to_owned(),
            Some(moment) => when(moment),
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
                _ => TableCell::coloured(liveness, sanitize(&self.liveness)),
            },
            TableCell::plain(self.keys.map_or_else(|| "?".to_owned(), |keys| keys.to_string())),
            self.root_cell(common),
            TableCell::plain(identical),
            TableCell::plain(self.repair_shown()),
            TableCell::plain(self.http.as_deref().map_or_else(|| "?".to_owned(), sanitize)),
        ]
    }

    /// Whether it has met no other member for a while.
    fn is_isolated(&self) -> bool {
        self.warnings.iter().any(|warning| warning.kind == WarningType::Isolated.name())
    }

    fn warnings_shown(&self, now: Timestamp) -> impl Iterator<Item = String> {
        self.warnings.iter().map(move |Warning { since: began, detail, .. }| {
            let began = began.as_deref().map_or_else(String::new, |at| format!(", since {}", since(at, now)));
            format!("{} warns{began}: {}", sanitize(&self.name), sanitize(detail))
        })
    }

    /// That clients cannot store values there.
    fn disk_shown(&self) -> Option<String> {
        let name = sanitize(&self.name);
        self.disk_nearly_full.then(|| {
            format!(
                "the disk of {name} is nearly full: it refuses values, and accepts only deletes and repair"
            )
        })
    }

    /// What it has lost of its records since its process began, and what became of that.
    fn damage_shown(&self, now: Timestamp) -> Option<String> {
        let damage = self.damage.as_ref()?;
        let found = damage.found_at.as_deref().map_or_else(|| "?".to_owned(), |at| since(at, now));
        let became = match (damage.healed, damage.held_by_none) {
            (false, _) => "not healed yet".to_owned(),
            (true, _) if damage.records == 0 => "healed from the others".to_owned(),
            (true, 0) => "healed: all of it is held again, from the others".to_owned(),
            (true, none) => {
                format!("{} held again, from the others, {none} held by nobody else", damage.held_again)
            }
        };
        let kept = damage.kept_in.as_deref().map_or_else(String::new, |file| {
            format!("; the damaged bytes are kept in {} there", sanitize(file))
        });
        Some(format!(
            "{} lost records, {found}: {}; {became}{kept}",
            sanitize(&self.name),
            sanitize(&damage.what)
        ))
    }

    /// That its clock, or the asked node's, is wrong.
    fn clock_shown(&self) -> Option<String> {
        let ahead = self.clock_ahead_ms.div_ceil(1_000);
        let name = sanitize(&self.name);
        (ahead > 0).then(|| {
            format!(
                "timestamps from {name} were {ahead} s ahead of the asked node's clock; check both clocks"
            )
        })
    }

    fn repair_shown(&self) -> String {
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
        let agrees = common == Some(root);
        let short: String = sanitize(root).chars().take(ROOT_CHARS).collect();
        let mark = if agrees { "=" } else { "≠" };
        let heard = if self.answered { "" } else { " (heard)" };
        let colour = if agrees && self.answered { Colour::Green } else { Colour::Yellow };
        TableCell::coloured(colour, format!("{short} {mark}{heard}"))
    }
}

/// A moment relative to `now` and exact.
pub(crate) fn since(moment: &str, now: Timestamp) -> String {
    match moment.parse::<Timestamp>() {
        Ok(then) => format!("{} ({then:.0})", ago(moment, now)),
        Err(_) => sanitize(moment),
    }
}

/// A moment relative to `now`.
fn ago(moment: &str, now: Timestamp) -> String {
    let Ok(then) = moment.parse::<Timestamp>() else { return sanitize(moment) };
    let seconds = now.as_second().saturating_sub(then.as_second());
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

    fn forgetting(why: WaitsWhy) -> Forgetting {
        let waits_for = WaitsFor {
            id: "0000000000000003".parse().unwrap(),
            name: "n3".into(),
            since: Some("2026-01-02T02:44:05Z".into()),
            why: Some(why),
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

    fn said(forgetting: Forgetting, others: &[&str]) -> Option<String> {
        let mut rows = vec![Row { forgetting: Some(forgetting), ..row("n1", ROOT) }];
        for (n, liveness) in others.iter().enumerate() {
            let id = format!("{:016x}", n + 2);
            rows.push(Row { id, liveness: (*liveness).into(), ..row(&format!("n{}", n + 2), ROOT) });
        }
        waiting(&rows, now())
    }

    #[test]
    fn for_whom_deletes_wait_is_said_once_it_is_long_and_how_it_ends() {
        let down = || forgetting(WaitsWhy::Down);
        insta::assert_snapshot!(said(down(), &["alive", "down"]).unwrap(), @"deletes are forgotten up to 20 min ago (2026-01-02T02:44:00Z); 7 tombstones (1.5 KiB) wait for n3, last heard of 20 min ago (2026-01-02T02:44:05Z); it is down: start it, or, if it will not come back, end the waiting with: mangrove evict n3");
        let soon = Forgetting { watermark_lag_ms: Some(40_000), ..down() };
        assert_eq!(said(soon, &["alive", "down"]), None);
        // What it says to do must be possible: two of three down, or one of two, are no majority.
        for others in [&["down", "down"][..], &["down"]] {
            let text = said(down(), others).unwrap();
            assert!(text.contains("mangrove evict n3 --force, which asks nobody"), "{text}");
        }
    }

    #[test]
    fn one_that_is_not_down_is_waited_for_with_a_reason() {
        for (why, word) in [
            (WaitsWhy::Wire, "no common wire version"),
            (WaitsWhy::Behind, "it is behind"),
            (WaitsWhy::Silent, "--forget-deletes off"),
            (WaitsWhy::Started, "it has started"),
            (WaitsWhy::Slow, "their clocks differ"),
            (WaitsWhy::Apart, "mangrove repairs"),
        ] {
            let text = said(forgetting(why), &["alive", "alive"]).unwrap();
            assert!(text.contains(word) && !text.contains("evict"), "{text}");
        }
    }

    /// Which of the two clocks is the wrong one nobody can tell from here.
    #[test]
    fn of_two_clocks_neither_is_blamed() {
        let mut jumped = forgetting(WaitsWhy::Slow);
        jumped.waits_for.as_mut().unwrap().since = Some("2026-01-02T04:04:05Z".into());
        let text = said(jumped, &["alive", "alive"]).unwrap();
        assert!(text.contains("last heard of 2026-01-02T04:04:05Z, which has not come yet"), "{text}");
        assert!(text.contains("beside what n1 says") && text.contains("check both clocks"), "{text}");
    }

    #[test]
    fn one_tombstone_waits_and_a_watermark_that_never_was_is_said() {
        let mut one = forgetting(WaitsWhy::Silent);
        one.waiting.tombstones = 1;
        (one.watermark, one.watermark_lag_ms) = (None, None);
        let text = said(one.clone(), &["alive", "alive"]).unwrap();
        assert!(
            text.starts_with("no delete is forgotten yet; 1 tombstone (1.5 KiB) waits for n3, last"),
            "{text}"
        );
        one.waits_for.as_mut().unwrap().since = Some("2026-01-02T03:04:05Z".into());
        assert_eq!(said(one, &["alive", "alive"]), None);
    }

    #[test]
    fn each_two_members_have_a_place_in_the_table() {
        let pair = |one: &str, other: &str, at: Option<&str>| PairView {
            ids: [one.into(), other.into()],
            names: [one.into(), other.into()],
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
        let table = pairs(Screen::PLAIN, &agreement, now).unwrap();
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
        assert_eq!(pairs(Screen::PLAIN, &agreement, now), None, "the table of members says it");
    }

    pub(in super::super) fn row(name: &str, root: &str) -> Row {
        Row {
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
            apart: Vec::new(),
            version: None,
        }
    }

    pub(in super::super) fn now() -> Timestamp {
        "2026-01-02T03:04:08Z".parse().unwrap()
    }

    pub(in super::super) const ROOT: &str = "5f3a9c21d4e0aabbccddeeff00112233";

    #[test]
    fn equal_roots_are_marked_and_said() {
        let report = Report::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT)]);
        assert!(report.identical);
        insta::assert_snapshot!(report.text(Screen::PLAIN, now()), @r"
    name  liveness  keys  root            last proven identical           repair  http
    n1    alive     1204  5f3a9c21d4e0 =  (the node asked)                -       127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =  3 s ago (2026-01-02T03:04:05Z)  -       127.0.0.1:7710

    all 2 roots are equal: the members hold the same data
    ");
    }

    #[test]
    fn all_of_it_fits_a_terminal_of_80_characters() {
        let fitting = Screen { width: Some(80), ..Screen::PLAIN };
        let damaged = Row {
            ready: Some(false),
            reason: Some("no space is left on the device. ".repeat(5)),
            ..row("n2", ROOT)
        };
        insta::assert_snapshot!(Report::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT)]).text(fitting, now()), @r"
    name  liveness  keys  root            proven identical  repair  http
    n1    alive     1204  5f3a9c21d4e0 =  (the node asked)  -       127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =  3 s ago           -       127.0.0.1:7710

    all 2 roots are equal: the members hold the same data
    ");
        let running =
            Row { repair: Some("running".into()), progress: Some("bulk 25 %".into()), ..row("n3", "77") };
        let text =
            Report::new(Some("c".into()), vec![row("n1", ROOT), damaged, running]).text(fitting, now());
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(
            text.contains("\n    http: 127.0.0.1:7710\n") && text.contains("running, bulk 25 %"),
            "{text}"
        );
    }

    #[test]
    fn a_member_that_differs_and_one_that_is_silent_are_said() {
        let silent = Row {
            answered: false,
            ready: None,
            liveness: "down".into(),
            keys: None,
            last_identical: None,
            ..row("n4", "00ff00ff00ff00ff00ff00ff00ff00ff")
        };
        let running =
            Row { repair: Some("running".into()), progress: Some("bulk 25 %".into()), ..row("n3", "77") };
        let report = Report::new(Some("c".into()), vec![row("n1", ROOT), row("n2", ROOT), running, silent]);
        assert!(!report.identical);
        insta::assert_snapshot!(report.text(Screen::PLAIN, now()), @r"
    name  liveness  keys  root                    last proven identical           repair              http
    n1    alive     1204  5f3a9c21d4e0 =          (the node asked)                -                   127.0.0.1:7710
    n2    alive     1204  5f3a9c21d4e0 =          3 s ago (2026-01-02T03:04:05Z)  -                   127.0.0.1:7710
    n3    alive     1204  77 ≠                    3 s ago (2026-01-02T03:04:05Z)  running, bulk 25 %  127.0.0.1:7710
    n4    down      ?     00ff00ff00ff ≠ (heard)  never                           -                   127.0.0.1:7710

    n4 does not answer: its keys are not known, its root is as last heard; 2 of 4 roots are equal
    ");
    }

    #[test]
    fn one_that_was_removed_vouches_for_nobody() {
        let removed = Row {
            liveness: REMOVED.into(),
            ready: Some(false),
            reason: Some("it was removed.".into()),
            ..row("n1", ROOT)
        };
        let report = Report::new(Some("c".into()), vec![row("n2", ROOT), row("n3", ROOT), removed]);
        assert!(!report.identical);
        let text = report.text(Screen::PLAIN, now());
        let said = "n1 is no member any more, and knows the others only as they were then: ask one of them, with \
                    --endpoint\nn1 is not ready: it was removed.\n";
        assert!(text.ends_with(said), "{text}");
    }

    #[test]
    fn one_that_is_leaving_shows_as_such() {
        let leaving = Row {
            leaving: true,
            ready: Some(false),
            reason: Some("n2 is leaving.".into()),
            ..row("n2", ROOT)
        };
        let text = Report::new(Some("c".into()), vec![row("n1", ROOT), leaving]).text(Screen::PLAIN, now());
        assert!(
            text.contains("alive, leaving") && text.ends_with("n2 is not ready: n2 is leaving.\n"),
            "{text}"
        );
    }

    #[test]
    fn what_was_lost_and_what_became_of_it_is_said() {
        let damage = client::DamageView {
            found_at: Some("2026-01-02T03:03:08Z".into()),
            what: "2 records were damaged, among them k: it does not match its digest".into(),
            records: 2,
            held_again: 2,
            held_by_none: 0,
            healed: true,
            kept_in: Some("/var/lib/mangrove/damaged".into()),
        };
        let said = |damage: client::DamageView| {
            let row = Row { damage: Some(damage), ..row("n1", ROOT) };
            Report::new(Some("c".into()), vec![row])
                .text(Screen::PLAIN, now())
                .lines()
                .last()
                .unwrap()
                .to_owned()
        };
        insta::assert_snapshot!(said(damage.clone()), @"n1 lost records, 60 s ago (2026-01-02T03:03:08Z): 2 records were damaged, among them k: it does not match its digest; healed: all of it is held again, from the others; the damaged bytes are kept in /var/lib/mangrove/damaged there");
        let some = client::DamageView { held_again: 1, held_by_none: 1, kept_in: None, ..damage.clone() };
        assert!(said(some).ends_with("; 1 held again, from the others, 1 held by nobody else"));
        assert!(
            said(client::DamageView { healed: false, kept_in: None, ..damage }).ends_with("not healed yet")
        );
    }

    #[test]
    fn a_disk_that_is_nearly_full_is_said_by_name() {
        let full = Row { disk_nearly_full: true, ..row("n2", ROOT) };
        let text = Report::new(Some("c".into()), vec![row("n1", ROOT), full]).text(Screen::PLAIN, now());
        assert!(
            text.ends_with(
                "\nthe disk of n2 is nearly full: it refuses values, and accepts only deletes and repair\n"
            ),
            "{text}"
        );
    }

    #[test]
    fn a_clock_that_is_ahead_is_said_by_name() {
        let fast = Row { clock_ahead_ms: 3_599_001, ..row("n2", ROOT) };
        let text = Report::new(Some("c".into()), vec![row("n1", ROOT), fast]).text(Screen::PLAIN, now());
        assert!(text.ends_with(
            "timestamps from n2 were 3600 s ahead of the asked node's clock; check both clocks\n"
        ));
        assert_eq!(text.matches("clock").count(), 2);
    }

    #[test]
    fn moments_are_relative_and_exact() {
        let at = |seconds: i64| {
            since("2026-01-02T03:04:05Z", Timestamp::from_second(1_767_323_045 + seconds).unwrap())
        };
        assert_eq!(at(-5), "just now (2026-01-02T03:04:05Z)");
        assert_eq!(at(300), "5 min ago (2026-01-02T03:04:05Z)");
        assert_eq!(at(10_000), "2 h ago (2026-01-02T03:04:05Z)");
        assert_eq!(at(400_000), "4 days ago (2026-01-02T03:04:05Z)");
        assert_eq!(since("\u{1b}x", now()), "\u{fffd}x");
    }

    #[test]
    fn a_pair_that_cannot_talk_is_named() {
        let apart =
            vec![("n2".to_owned(), "wire versions 2 to 2 were offered, this node speaks 3 to 4".to_owned())];
        let rows = vec![Row { apart, ..row("n1", ROOT) }, row("n2", ROOT)];
        let text = Report::new(Some("c".into()), rows).text(Screen::PLAIN, now());
        let said = "n1 cannot connect to n2, and deletes wait for that: wire versions 2 to 2 were offered, this node speaks 3 \
                    to 4; run programs of one version\n";
        assert!(text.ends_with(said), "{text}");
    }
}
