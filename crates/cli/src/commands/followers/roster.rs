//! `mangrove followers list`, `wait` and `forget`, which use a member's roster.

use std::time::Duration;

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use client::{Error, FollowerState, RosterCounts, RosterEntry, RosterFilter};
use command::error::CliError;
use command::explain::explain_read_error;
use command::output::{self, Colour, Screen, TableCell, format_count, pluralize, sanitize};
use jiff::Timestamp;
use service::ROSTER_PAGE_MAX;

use crate::endpoint::EndpointArgs;
use crate::views::followers::format_staleness;

/// This many names of any length fit in the body of one request.
const NAMES_PER_REQUEST: usize = 50;

#[derive(Debug, Args)]
struct SelectionArgs {
    /// Only the followers whose name contains this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,

    /// Only the followers of this zone
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    zone: Option<String>,

    /// Only the followers in this state
    #[arg(long, value_parser = PossibleValuesParser::new(FollowerState::ALL.map(FollowerState::name))
        .try_map(|name| FollowerState::from_name(&name).ok_or("unknown state")))]
    state: Option<FollowerState>,
}

impl From<SelectionArgs> for RosterFilter {
    fn from(SelectionArgs { name, zone, state }: SelectionArgs) -> Self {
        Self { name, zone, state, ..Self::default() }
    }
}

/// List every follower by name, including those that are missing
#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    selection: SelectionArgs,

    /// Only the followers that run this version
    #[arg(long, value_name = "VERSION")]
    runs: Option<String>,

    /// Only the children of this member or relay
    #[arg(long, value_name = "NAME")]
    upstream: Option<String>,

    /// Only the followers that have warnings
    #[arg(long)]
    warnings: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Wait until every follower has all writes that a majority of the members has now
///
/// At the timeout, names the followers that have not confirmed them, and fails. A missing follower counts until it
/// is forgotten, but one that has stopped cleanly does not. A filter that matches no follower is an error.
#[derive(Debug, Args)]
pub(super) struct WaitArgs {
    /// How long to wait, at most 1h
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = http_api::parse_duration)]
    timeout: Duration,

    #[command(flatten)]
    selection: SelectionArgs,

    /// Succeed even if the roster lacks some connected followers
    #[arg(long)]
    ignore_unnamed: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Remove followers that are gone for good from the roster
///
/// A follower that returns is listed again.
#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// Names of the followers
    #[arg(value_name = "NAME", required_unless_present = "missing")]
    names: Vec<String>,

    /// Forget all missing followers
    #[arg(long, conflicts_with = "names")]
    missing: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

pub(super) async fn list(arguments: ListArgs) -> Result<(), CliError> {
    let ListArgs { selection, runs: version, upstream, warnings, json, endpoints } = arguments;
    let filter = RosterFilter { version, upstream, warnings, ..selection.into() };
    let client = endpoints.connect_refusing_follower().await?.0.client;
    let mut view = client.roster(&filter, "", ROSTER_PAGE_MAX).await.map_err(explain_error)?;
    while let Some(start) = view.next.take() {
        let page = client.roster(&filter, &start, ROSTER_PAGE_MAX).await.map_err(explain_error)?;
        view.followers.extend(page.followers);
        view.next = page.next.filter(|next| *next > start);
    }
    if json {
        return output::print_json(&view);
    }
    // The followers that need attention come last, where a terminal still shows them.
    view.followers.sort_by_key(|entry| match entry.state {
        FollowerState::Stopped => 0,
        FollowerState::Connected if entry.warnings.is_empty() => 1,
        FollowerState::Missing => 3,
        _ => 2,
    });
    let table = match view.followers.is_empty() && filter != RosterFilter::default() {
        true => "no follower matches\n".to_owned(),
        false => render_entries(Screen::stdout(), &view.followers, Timestamp::now()),
    };
    output::print(format!("{table}{}\n", describe_counts(view.counts)))
}

pub(super) async fn wait(arguments: WaitArgs) -> Result<(), CliError> {
    let WaitArgs { timeout, selection, ignore_unnamed, json, endpoints } = arguments;
    let client = endpoints.connect_refusing_follower().await?.0.client;
    let waited =
        client.wait_for_followers(&selection.into(), timeout, ignore_unnamed).await.map_err(explain_error)?;
    if json {
        output::print_json(&waited)?;
        return if waited.complete { Ok(()) } else { Err(CliError::CheckFailed) };
    }
    if waited.complete && waited.confirmed == 0 {
        return output::print("no named follower is running, so there is nothing to wait for\n");
    }
    if waited.complete {
        return output::print(format!(
            "{} up to date\n",
            pluralize(waited.confirmed, "follower is", "followers are")
        ));
    }
    output::print(render_entries(Screen::stdout(), &waited.followers, Timestamp::now()))?;
    let unconfirmed = (waited.unconfirmed > 0).then(|| {
        format!(
            "{} of {} did not confirm the writes within {}",
            format_count(waited.unconfirmed),
            pluralize(waited.confirmed.saturating_add(waited.unconfirmed), "follower", "followers"),
            humantime::format_duration(timeout)
        )
    });
    Err(CliError::Failed(sanitize(
        &waited.reason.into_iter().chain(unconfirmed).collect::<Vec<_>>().join("; "),
    )))
}

pub(super) async fn forget(arguments: ForgetArgs) -> Result<(), CliError> {
    let client = arguments.endpoints.connect_refusing_follower().await?.0.client;
    let mut chunks = arguments.names.chunks(NAMES_PER_REQUEST);
    let mut result = client
        .forget_followers(chunks.next().unwrap_or_default(), arguments.missing)
        .await
        .map_err(explain_error)?;
    for names in chunks {
        let more = client.forget_followers(names, false).await.map_err(explain_error)?;
        result.forgotten.extend(more.forgotten);
        result.running.extend(more.running);
        result.unknown.extend(more.unknown);
    }
    match arguments.json {
        true => output::print_json(&result)?,
        false => output::print(format!(
            "forgot {}\n",
            pluralize(result.forgotten.len() as u64, "follower", "followers")
        ))?,
    }
    let running =
        result.running.iter().map(|name| format!("{name} still reports to the members, so stop it first"));
    let unknown = result.unknown.iter().map(|name| format!("no follower is named {name}"));
    let problems = sanitize(&running.chain(unknown).collect::<Vec<_>>().join("; "));
    match (problems.is_empty(), result.forgotten.is_empty()) {
        (true, _) => Ok(()),
        (false, true) => Err(CliError::Failed(problems)),
        (false, false) => Err(CliError::Partial(problems)),
    }
}

fn explain_error(error: Error) -> CliError {
    match error {
        Error::Problem(problem) if problem.status == 400 => CliError::Refused(sanitize(&problem.detail)),
        error => explain_read_error(error),
    }
}

fn describe_counts(counts: RosterCounts) -> String {
    let RosterCounts { connected, disconnected, missing, stopped, unnamed, .. } = counts;
    let [connected, disconnected, missing, stopped] =
        [connected, disconnected, missing, stopped].map(format_count);
    let unnamed = if unnamed > 0 { format!(", {} unnamed", format_count(unnamed)) } else { String::new() };
    format!(
        "in all: {connected} connected, {disconnected} disconnected, {missing} missing, {stopped} stopped{unnamed}"
    )
}

/// Renders a table of followers, and below it the details of their warnings.
fn render_entries(screen: Screen, entries: &[RosterEntry], now: Timestamp) -> String {
    if entries.is_empty() {
        return String::new();
    }
    let mut header =
        vec!["name", "state", "zone", "version", "upstream", "staleness", "last seen", "warnings"];
    let mut rows: Vec<_> = entries.iter().map(|entry| to_row(entry, now)).collect();
    if entries.iter().any(|entry| entry.scope.is_some()) {
        header.push("scope");
        for (row, entry) in rows.iter_mut().zip(entries) {
            let scope = entry.scope.as_ref().map_or_else(|| "all keys".to_owned(), |scope| scope.join(","));
            row.push(TableCell::plain(sanitize(&scope)));
        }
    }
    let mut text = screen.table(&header, rows) + "\n";
    for entry in entries {
        text.extend(
            entry
                .warnings
                .iter()
                .map(|warning| sanitize(&format!("{}: {}", entry.name, warning.detail)) + "\n"),
        );
    }
    text
}

fn to_row(entry: &RosterEntry, now: Timestamp) -> Vec<TableCell> {
    let colour = match entry.state {
        FollowerState::Connected if entry.warnings.is_empty() => Colour::Green,
        FollowerState::Missing => Colour::Red,
        FollowerState::Stopped => Colour::Dim,
        _ => Colour::Yellow,
    };
    let staleness = match entry.staleness_ms {
        _ if matches!(entry.state, FollowerState::Missing | FollowerState::Stopped) => "-".to_owned(),
        Some(millis @ ..7_200_000) => format!("<{} s", millis.div_ceil(1_000)),
        Some(millis) => format!("<{} h", millis.div_ceil(3_600_000)),
        None => "unknown".to_owned(),
    };
    let last_seen =
        match entry.last_seen.parse().map(|seen_at: Timestamp| now.duration_since(seen_at).as_secs()) {
            _ if entry.state == FollowerState::Connected => "now".to_owned(),
            Ok(seconds @ 0..120) => format!("{seconds} s ago"),
            Ok(seconds @ 120..) => format_staleness(Some(seconds.unsigned_abs() * 1_000)) + " ago",
            _ => entry.last_seen.clone(),
        };
    let warnings = entry.warnings.iter().map(|warning| warning.kind.as_str()).collect::<Vec<_>>().join(", ");
    let cell = |text: &str| TableCell::plain(sanitize(text));
    let [zone, upstream] = [&entry.zone, &entry.upstream].map(|text| text.as_deref().unwrap_or("-"));
    let mut row = vec![cell(&entry.name), TableCell::coloured(colour, entry.state.name())];
    row.extend([zone, &entry.version, upstream, &staleness, &last_seen, &warnings].map(cell));
    row
}
