//! `mangrove bundle status`.

use std::collections::BTreeMap;
use std::time::Duration;

use api::reports::{AgentState, ReportEntry};
use clap::Args;
use command::error::CliError;
use command::output::{Screen, TableCell, format_count, print, print_json, sanitize};
use serde::Serialize;

use super::Invocation;
use crate::fleet::Unanswered;
use crate::index::Index;
use crate::record::{Record, position};
use crate::system::members::{read_fleet, recently_started};

const ROWS_MAX: usize = 50;
/// The states of an agent relative to the index, the most urgent first.
const STATES: [&str; 9] =
    ["failed", "unhealthy", "blocked", "silent", "ahead", "behind", "waiting", "current", "stopped"];

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// List every agent, and not only the first 50 that need attention
    #[arg(long)]
    all: bool,
}

#[derive(Serialize)]
struct AgentView<'a> {
    name: &'a str,
    state: &'static str,
    installed: Option<&'a str>,
    target: Option<String>,
    duplicated: bool,
    age_ms: u64,
    error: Option<&'a str>,
}

#[derive(Serialize)]
struct StatusView<'a> {
    bundle: &'a str,
    revision: Option<String>,
    unfinished: Option<String>,
    counts: BTreeMap<&'static str, usize>,
    agents: Vec<AgentView<'a>>,
    unanswered: &'a [Unanswered],
    recently_started: Vec<&'a str>,
}

fn to_view<'a>(
    bundle: &str,
    index: Option<&Index>,
    entry: &'a ReportEntry,
    duplicated: bool,
) -> AgentView<'a> {
    let ReportEntry { agent, age_ms, report } = entry;
    // An agent that has seen the newest record knows best whether a stage or a revert applies to it.
    let target = match index.filter(|index| index.records.first().map(Record::field) != report.seen) {
        Some(index) => index.target(position(bundle, agent)).map(|record| record.revision.id.to_string()),
        None => report.target.clone(),
    };
    let state = match entry.state() {
        AgentState::Healthy if report.installed == target => "current",
        AgentState::Healthy if report.installed > target => "ahead",
        AgentState::Blocked if target.is_some() && report.installed > target => "ahead",
        AgentState::Waiting if target.is_none() => "waiting",
        AgentState::Healthy | AgentState::Waiting | AgentState::Installing | AgentState::Unknown => "behind",
        state => state.name(),
    };
    let (installed, error) = (report.installed.as_deref(), report.error.as_deref());
    AgentView { name: agent, state, installed, target, duplicated, age_ms: *age_ms, error }
}

pub(super) async fn run(invocation: &Invocation<StatusArgs>) -> Result<(), CliError> {
    let bundle = invocation.bundle.as_str();
    let members = invocation.connector.members().await?;
    let fleet = read_fleet(&members, bundle).await;
    // The index is read last, so that a concurrent publish does not make agents appear to be ahead.
    let inspection = invocation.inspect().await;
    let index = inspection.as_ref().ok().map(|(_, index)| index);
    if index.is_none_or(|index| index.records.is_empty()) && fleet.agents.is_empty() {
        return Err(inspection.err().unwrap_or_else(|| invocation.unknown_bundle()));
    }
    let agents = fleet
        .agents
        .iter()
        .map(|(name, entry)| to_view(bundle, index, entry, fleet.duplicated.contains_key(name)));
    let mut agents: Vec<AgentView<'_>> = agents.collect();
    agents.sort_by_key(|agent| STATES.iter().position(|state| *state == agent.state));
    let view = StatusView {
        bundle,
        revision: index
            .and_then(|index| index.finished().next())
            .map(|record| record.revision.id.to_string()),
        unfinished: index.and_then(Index::unfinished).map(|record| record.revision.id.to_string()),
        counts: STATES
            .map(|state| (state, agents.iter().filter(|agent| agent.state == state).count()))
            .into(),
        agents,
        unanswered: &fleet.unanswered,
        recently_started: recently_started(&members, &fleet).await,
    };
    let printed =
        if invocation.json { print_json(&view) } else { print(render(&view, invocation.arguments.all)) };
    inspection.and(printed)
}

fn render(view: &StatusView<'_>, lists_all: bool) -> String {
    let mut text = format!("revision: {}\n", view.revision.as_deref().unwrap_or("none"));
    if let Some(id) = &view.unfinished {
        let count = view.agents.iter().filter(|agent| agent.installed == Some(id)).count();
        text += &format!("unfinished rollout: {id}, on {} of the agents\n", format_count(count as u64));
    }
    let counts = view.counts.iter().filter(|(_, count)| **count > 0);
    let counts: Vec<String> =
        counts.map(|(state, count)| format!("{} {state}", format_count(*count as u64))).collect();
    text += &format!(
        "agents: {}\n",
        if counts.is_empty() { "none has reported".to_owned() } else { counts.join(", ") }
    );
    let is_outdated =
        |agent: &&AgentView<'_>| agent.state == "stopped" && agent.installed < view.revision.as_deref();
    if let count @ 1.. = view.agents.iter().filter(is_outdated).count() {
        text += &format!("stopped with an old revision: {}; --all lists them\n", format_count(count as u64));
    }
    for Unanswered { member, reason, .. } in view.unanswered {
        text += &(sanitize(&format!("the reports of {member} are missing: {reason}")) + "\n");
    }
    if !view.recently_started.is_empty() {
        let names = sanitize(&view.recently_started.join(", "));
        text += &format!("agents may be missing, because {names} started less than five minutes ago\n");
    }
    let mut listed = view.agents.iter().filter(|agent| {
        lists_all
            || agent.duplicated
            || agent.error.is_some()
            || !matches!(agent.state, "current" | "stopped")
    });
    let rows: Vec<_> =
        listed.by_ref().take(if lists_all { usize::MAX } else { ROWS_MAX }).map(to_row).collect();
    if !rows.is_empty() {
        text += &format!(
            "\n{}",
            Screen::stdout().table(&["agent", "state", "installed", "reported", "problem"], rows)
        );
    }
    if let omitted @ 1.. = listed.count() {
        text += &format!("and {} more; --all lists them\n", format_count(omitted as u64));
    }
    text
}

fn to_row(agent: &AgentView<'_>) -> Vec<TableCell> {
    let duplicate = agent.duplicated.then_some("several agents have this name");
    let problem = duplicate.into_iter().chain(agent.error).collect::<Vec<_>>().join("; ");
    let age = format!("{} ago", humantime::format_duration(Duration::from_secs(agent.age_ms / 1_000)));
    [agent.name, agent.state, agent.installed.unwrap_or("-"), &age, &problem]
        .map(|text| TableCell::plain(sanitize(text)))
        .into()
}
