//! `mangrove simulate`: the command line of the deterministic simulator, which runs whole clusters in one
//! thread, injects faults, and checks invariants after every step.

mod experiments;

use std::fmt::{self, Write};
use std::io::IsTerminal;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use model::hex::hex;
use serde_json::{Value, json};
use sim::checks::Violation;
use sim::experiments::story::{Delivery, FILE_BYTES, Round, SERVERS, Story, run_story};
use sim::plan::{Plan, PlanOptions};
use sim::run::{self, RunOutcome};
use sim::scenarios::{self, Scenario};
use sim::{Rule, Rules, RunStats};

use self::experiments::ExperimentArgs;
use crate::error::CliError;
use crate::output::{self, Colour, Screen, json_line};

/// The maximum number of simulation runs spent on shrinking a failing plan.
const SHRINK_RUNS_MAX: usize = 400;

/// The default seed for `--nodes` and `--story`.
const DEFAULT_SEED: u64 = 1;

/// Simulate clusters with injected faults and check invariants
///
/// The invariants include that no write is lost and no deleted value reappears.
///
/// Without --seed or --scenario, the command searches a range of seeds. A failing run is shrunk and printed
/// with the command that replays it. --nodes measures how writes spread in large clusters, and --story
/// explains the process step by step.
#[derive(Debug, Args)]
pub struct SimulateArgs {
    /// Range of seeds to search, including A and excluding B
    #[arg(long, value_name = "A..B", value_parser = parse_seed_range, default_value = "0..1000")]
    seeds: Range<u64>,

    /// Run a single seed and report the result. With --scenario, --nodes or --story, use this seed for that
    /// run
    #[arg(long, value_name = "N", conflicts_with = "seeds")]
    seed: Option<u64>,

    /// Run the scenario for one hazard, such as H31, or "all" to run every scenario
    #[arg(long, value_name = "HAZARD", conflicts_with = "seeds")]
    scenario: Option<String>,

    /// Print a round-by-round walkthrough of how a write spreads
    #[arg(long, value_name = "SCENE", value_enum, conflicts_with_all = ["seeds", "scenario", "nodes", "json", "writes", "loss", "partition",
          "fanout", "simulated", "rumors_only", "spread_only", "node_hours", "epidemics", "plot", "rules_off", "jobs",
          "time", "keep_deletes", "plain_clients", "words"])]
    story: Option<Scene>,

    #[command(flatten)]
    experiments: ExperimentArgs,

    /// Disable the rule that prevents this hazard. The checkers should then find a violation
    #[arg(long = "rule-off", value_name = "HAZARD", value_parser = |text: &str| text.parse::<Rule>())]
    rules_off: Vec<Rule>,

    /// Number of seeds to run in parallel, at most 1,024. Defaults to the number of processors
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,

    /// Stop searching after this time, even if seeds remain
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    time: Option<Duration>,

    /// Simulate nodes with `--forget-deletes off`, and never restore old backups. Also works with --nodes
    #[arg(long)]
    keep_deletes: bool,

    /// Make clients use neither quorums nor conditions, which reproduces the seeds of earlier versions
    #[arg(long)]
    plain_clients: bool,

    /// Print the full event log of a --seed or --scenario run
    #[arg(long)]
    words: bool,

    /// Print one JSON document
    #[arg(long)]
    json: bool,
}

/// Parses a non-empty seed range of the form `A..B`.
fn parse_seed_range(text: &str) -> Result<Range<u64>, String> {
    let invalid = || format!("{text:?} is not a range of seeds such as 0..10000");
    let (from, to) = text.split_once("..").ok_or_else(invalid)?;
    let (from, to) = (from.parse().map_err(|_| invalid())?, to.parse().map_err(|_| invalid())?);
    if from < to { Ok(from..to) } else { Err(format!("{text} is empty: the end must exceed the start")) }
}

impl SimulateArgs {
    fn rules(&self) -> Rules {
        self.rules_off.iter().fold(Rules::default(), |rules, rule| rules.without(*rule))
    }

    fn plan_options(&self) -> PlanOptions {
        PlanOptions {
            rules: self.rules(),
            gc_enabled: !self.keep_deletes,
            request_options: !self.plain_clients,
        }
    }

    /// Returns the additional flags that a replay command needs to reproduce this run.
    fn replay_flags(&self) -> String {
        let rule_flags: String = self.rules_off.iter().map(|rule| format!(" --rule-off {rule}")).collect();
        let keep_deletes_flag = if self.keep_deletes { " --keep-deletes" } else { "" };
        let plain_clients_flag = if self.plain_clients { " --plain-clients" } else { "" };
        format!("{rule_flags}{keep_deletes_flag}{plain_clients_flag}")
    }
}

/// Runs the selected simulation and prints the result.
pub fn run(arguments: &SimulateArgs) -> Result<(), CliError> {
    if let Some(scene) = arguments.story {
        return print_story(scene, arguments.seed.unwrap_or(DEFAULT_SEED));
    }
    if arguments.experiments.is_requested() {
        let (seed, gc_enabled) = (arguments.seed.unwrap_or(DEFAULT_SEED), !arguments.keep_deletes);
        return experiments::run(&arguments.experiments, seed, gc_enabled, arguments.json);
    }
    match (&arguments.scenario, arguments.seed) {
        (Some(name), _) => run_scenarios(arguments, name),
        (None, Some(seed)) => run_seed(arguments, seed),
        (None, None) => run_seed_range(arguments),
    }
}

fn run_scenarios(arguments: &SimulateArgs, name: &str) -> Result<(), CliError> {
    let selected = if name == "all" {
        scenarios::all()
    } else {
        let rule = name.parse::<Rule>().ok();
        let scenario = rule.and_then(scenarios::for_rule).ok_or_else(|| unknown_scenario_error(name))?;
        vec![scenario]
    };
    let seed = arguments.seed.unwrap_or(0);
    let mut failed = Vec::new();
    for scenario in selected {
        let outcome = scenario.run(seed, arguments.rules(), arguments.words);
        let is_rule_off = arguments.rules_off.contains(&scenario.rule);
        output::print(scenario_report(&scenario, &outcome, is_rule_off, arguments.json)?)?;
        failed.extend(outcome.violation.map(|_| scenario.rule));
    }
    if failed.is_empty() {
        return Ok(());
    }
    let expectation_note =
        if arguments.rules_off.is_empty() { "" } else { ", as expected, because a rule is disabled" };
    Err(CliError::Failed(format_failed_scenarios(&failed, expectation_note, seed, &arguments.replay_flags())))
}

fn unknown_scenario_error(name: &str) -> CliError {
    let names: Vec<String> = scenarios::all().iter().map(|scenario| scenario.rule.to_string()).collect();
    CliError::Refused(format!("unknown scenario {name:?}; expected one of {}, or all", names.join(", ")))
}

fn run_seed(arguments: &SimulateArgs, seed: u64) -> Result<(), CliError> {
    let plan = Plan::random(seed, arguments.plan_options());
    let outcome = run::run(&plan, arguments.words);
    for line in &outcome.log {
        output::print(format!("{line}\n"))?;
    }
    output::print(seed_report(seed, &outcome, arguments.json)?)?;
    if outcome.violation.is_some() { Err(shrink_failure(arguments, seed)) } else { Ok(()) }
}

fn run_seed_range(arguments: &SimulateArgs) -> Result<(), CliError> {
    let jobs = arguments.jobs.or_else(|| std::thread::available_parallelism().ok());
    let jobs = jobs.map_or(1, NonZeroUsize::get);
    let time_limit = arguments.time.unwrap_or(Duration::MAX);
    let result = search(arguments.seeds.clone(), (jobs, time_limit), arguments.plan_options());
    output::print(search_report(&result, arguments.json)?)?;
    match result.failed_seed {
        Some(seed) => Err(shrink_failure(arguments, seed)),
        None => Ok(()),
    }
}

/// Shrinks the plan of a failed seed, and returns an error that describes how to replay it.
fn shrink_failure(arguments: &SimulateArgs, seed: u64) -> CliError {
    let plan = Plan::random(seed, arguments.plan_options());
    let shrunk = run::shrink(&plan, SHRINK_RUNS_MAX);
    let violation = run::run(&shrunk, false).violation;
    let failure = FailureReport {
        seed,
        violation,
        plan: &plan,
        shrunk: &shrunk,
        replay_flags: &arguments.replay_flags(),
    };
    CliError::Failed(failure.to_string())
}

// Parallel seed search.

/// The maximum number of worker threads, which is above any realistic processor count.
const JOBS_MAX: usize = 1_024;
/// The minimum interval between progress lines when stderr is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, Default)]
struct SearchResult {
    /// The number of seeds that were run.
    seeds: u64,
    /// The totals over all runs.
    stats: RunStats,
    /// The lowest seed that failed, if any.
    failed_seed: Option<u64>,
    elapsed: Duration,
}

struct SearchState {
    next_seed: u64,
    result: SearchResult,
    last_printed: Instant,
}

/// Runs `seeds` on up to `jobs` threads until all are done, one fails, or `time_limit` expires.
fn search(seeds: Range<u64>, (jobs, time_limit): (usize, Duration), options: PlanOptions) -> SearchResult {
    let started_at = Instant::now();
    let bar = std::io::stderr().is_terminal().then(|| new_progress_bar(seeds.end - seeds.start));
    let state = Mutex::new(SearchState {
        next_seed: seeds.start,
        result: SearchResult::default(),
        last_printed: started_at,
    });
    let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);
    let worker = || {
        loop {
            let mut state = lock();
            if state.next_seed >= seeds.end
                || state.result.failed_seed.is_some()
                || started_at.elapsed() >= time_limit
            {
                return;
            }
            let seed = state.next_seed;
            state.next_seed += 1;
            drop(state);
            let (violation, stats) = run::run_untraced(&Plan::random(seed, options));
            let mut state = lock();
            state.result.record(seed, stats, violation.is_some());
            show_progress(bar.as_ref(), &mut state, seeds.end - seeds.start);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..thread_count(jobs, &seeds) {
            scope.spawn(worker);
        }
    });
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    let result = lock().result;
    SearchResult { elapsed: started_at.elapsed(), ..result }
}

/// Returns the number of worker threads, which never exceeds the number of seeds.
fn thread_count(jobs: usize, seeds: &Range<u64>) -> usize {
    let seeds = usize::try_from(seeds.end.saturating_sub(seeds.start)).unwrap_or(usize::MAX);
    jobs.min(seeds).min(JOBS_MAX)
}

impl SearchResult {
    fn record(&mut self, seed: u64, stats: RunStats, has_failed: bool) {
        self.seeds += 1;
        self.stats = self.stats.plus(stats);
        if has_failed {
            self.failed_seed = Some(self.failed_seed.map_or(seed, |lowest| lowest.min(seed)));
        }
    }
}

fn show_progress(bar: Option<&ProgressBar>, state: &mut SearchState, total: u64) {
    let (seeds, faults) = (state.result.seeds, state.result.stats.faults);
    if let Some(bar) = bar {
        bar.set_position(seeds);
        bar.set_message(format!("{faults} faults"));
    } else if state.last_printed.elapsed() >= PROGRESS_LINE_INTERVAL {
        state.last_printed = Instant::now();
        output::print_stderr(&format!("{seeds} of {total} seeds, {faults} faults"));
    }
}

fn new_progress_bar(seeds: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(seeds), ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {pos}/{len} seeds  {msg}  {eta} left") {
        bar.set_style(style);
    }
    bar
}

// Text and JSON reports.

/// The commit that this binary was built from, if `build.rs` could determine it.
const COMMIT: Option<&str> = option_env!("MANGROVE_COMMIT");

/// Returns the line that identifies the commit in a failure report. Container images are built without the
/// Git repository, so the commit can also be supplied at run time in `MANGROVE_COMMIT`.
fn commit_line() -> String {
    let from_env = || std::env::var("MANGROVE_COMMIT").ok();
    format!("commit {}", COMMIT.map(str::to_owned).or_else(from_env).as_deref().unwrap_or("unknown"))
}

/// The report for a failed seed and its shrunk plan.
struct FailureReport<'a> {
    seed: u64,
    /// The violation that the shrunk plan produces.
    violation: Option<Violation>,
    plan: &'a Plan,
    shrunk: &'a Plan,
    replay_flags: &'a str,
}

impl fmt::Display for FailureReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, plan, shrunk, replay_flags, .. } = self;
        match &self.violation {
            Some(violation) => writeln!(f, "seed {seed} fails: {violation}")?,
            None => writeln!(f, "seed {seed} failed but passed on a rerun: this is a simulator bug")?,
        }
        writeln!(f, "{}", commit_line())?;
        writeln!(f, "replay: mangrove simulate --seed {seed}{replay_flags}")?;
        if shrunk.faults.is_empty() {
            writeln!(f, "the failure needs none of the {} faults", plan.faults.len())?;
        } else {
            writeln!(f, "of {} faults, it needs these {}:", plan.faults.len(), shrunk.faults.len())?;
        }
        for (at, fault) in &shrunk.faults {
            writeln!(f, "  {:>8.3} s  {fault}", at.as_secs_f64())?;
        }
        write!(f, "the failure needs {} of the {} requests", shrunk.ops.len(), plan.ops.len())
    }
}

fn format_stats(stats: RunStats) -> String {
    let RunStats { steps, faults, requests, acknowledged, frames, checks, lost, quarantined } = stats;
    format!(
        "{steps} steps, {faults} faults, {requests} requests, {acknowledged} writes acknowledged ({lost} lost with \
         all their disks or outside the guarantees, {quarantined} in quarantine files), {frames} frames, {checks} checks"
    )
}

fn stats_json(stats: RunStats) -> Value {
    let RunStats { steps, faults, requests, acknowledged, frames, checks, lost, quarantined } = stats;
    json!({
        "steps": steps, "faults": faults, "requests": requests, "acknowledged": acknowledged, "frames": frames,
        "checks": checks, "lost": lost, "quarantined": quarantined,
    })
}

fn search_report(result: &SearchResult, as_json: bool) -> Result<String, CliError> {
    let SearchResult { seeds, stats, failed_seed, elapsed } = result;
    if as_json {
        return json_line(&json!({
            "seeds": seeds, "failed": failed_seed, "seconds": elapsed.as_secs_f64(), "count": stats_json(*stats),
        }));
    }
    let rate = *seeds as f64 / elapsed.as_secs_f64().max(0.001);
    let verdict = if failed_seed.is_some() { "a seed failed" } else { "no violation" };
    Ok(format!("{verdict} in {seeds} seeds ({rate:.0} per second): {}\n", format_stats(*stats)))
}

fn seed_report(seed: u64, outcome: &RunOutcome, as_json: bool) -> Result<String, CliError> {
    let trace = hex(&outcome.trace_hash);
    if as_json {
        let violation = outcome.violation.as_ref().map(ToString::to_string);
        return json_line(&json!({
            "seed": seed, "violation": violation, "trace": trace, "count": stats_json(outcome.stats),
        }));
    }
    let verdict = outcome.violation.as_ref().map_or_else(|| "no violation".to_owned(), ToString::to_string);
    Ok(format!("seed {seed}: {verdict}\n{}\ntrace {trace}\n", format_stats(outcome.stats)))
}

fn scenario_report(
    scenario: &Scenario,
    outcome: &RunOutcome,
    is_rule_off: bool,
    as_json: bool,
) -> Result<String, CliError> {
    let violation = outcome.violation.as_ref().map(ToString::to_string);
    if as_json {
        return json_line(&json!({
            "hazard": scenario.rule.id(), "rule": scenario.rule.description(), "story": scenario.description,
            "violation": violation, "trace": hex(&outcome.trace_hash), "count": stats_json(outcome.stats),
        }));
    }
    let mut text = String::new();
    for line in &outcome.log {
        let _ = writeln!(text, "{line}");
    }
    let verdict = violation.unwrap_or_else(|| "no violation".to_owned());
    let (rule, description, story) = (scenario.rule, scenario.rule.description(), scenario.description);
    let rule_label = if is_rule_off { "rule (disabled)" } else { "rule" };
    let _ = writeln!(
        text,
        "{rule}: {story}\n  {rule_label}: {description}\n  {verdict}\n  {}",
        format_stats(outcome.stats)
    );
    Ok(text)
}

/// Formats the number of failed scenarios, followed by a replay command for each.
fn format_failed_scenarios(failed: &[Rule], expectation_note: &str, seed: u64, replay_flags: &str) -> String {
    let noun = if failed.len() == 1 { "scenario" } else { "scenarios" };
    let mut text = format!("{} {noun} failed{expectation_note}\n{}", failed.len(), commit_line());
    for rule in failed {
        let _ = write!(text, "\nreplay: mangrove simulate --scenario {rule} --seed {seed}{replay_flags}");
    }
    text
}

// `mangrove simulate --story`: a round-by-round walkthrough for teaching.

/// The available walkthroughs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scene {
    /// One file spreads from server 1 to a cluster of four servers
    FourServers,
}

const LINE_WIDTH: usize = 110;

fn print_story(scene: Scene, seed: u64) -> Result<(), CliError> {
    let Scene::FourServers = scene;
    let story = run_story(seed).map_err(|violation| CliError::Failed(violation.to_string()))?;
    output::print(format_story(Screen::stdout(), &story))
}

fn format_story(screen: Screen, story: &Story) -> String {
    let ms = story.round_duration.as_millis();
    let intro = format!(
        "Four servers store the same files. A client writes a new file of {FILE_BYTES} bytes to server 1. There is no leader. In each \
         round of {ms} ms, every server that is still spreading the file sends it to one randomly chosen peer."
    );
    let mut text = screen.wrap(&intro, LINE_WIDTH) + "\n\n";
    text += &draw_diagram(screen, &[1], &[]);
    text += "server 1 has stored the file on disk and acknowledged the write.\n";
    for round in &story.rounds {
        let _ = write!(text, "\n{}\n\n", screen.paint(Colour::Bold, &format!("Round {}", round.number)));
        text += &draw_diagram(screen, &round.holders, &round.deliveries);
        text += &screen.wrap(&describe_round(round), LINE_WIDTH);
        text.push('\n');
    }
    text += &format_conclusion(screen, story);
    text
}

fn describe_round(round: &Round) -> String {
    let mut text = String::new();
    for Delivery { from, to, is_new } in &round.deliveries {
        let effect = if *is_new {
            "which stores it and will pass it on"
        } else {
            "which replies that it already has it"
        };
        let _ = writeln!(text, "server {from} sends the file to server {to}, {effect}.");
    }
    let holder_count = round.holders.len();
    let _ = match round.holders.iter().max() {
        _ if holder_count == usize::from(SERVERS) => writeln!(text, "All four have it."),
        _ => writeln!(text, "{holder_count} of {SERVERS} have it."),
    };
    text
}

fn format_conclusion(screen: Screen, story: &Story) -> String {
    let short_root =
        |root: &[u8; 16]| root.iter().take(4).map(|byte| format!("{byte:02x}")).collect::<String>();
    let roots: Vec<String> = story.roots.iter().map(short_root).collect();
    let conclusion = format!(
        "The gossip has now stopped. A server stops once it has reached all peers, or two peers that already had the file. If a \
         message had been lost, a server might still lack the file, so the servers also compare their data. Each keeps a Merkle \
         tree of its files, and equal roots mean equal data. {:.1} s after the write, every pair has compared roots:",
        story.verified_after.as_secs_f64()
    );
    let mut text = format!("\n{}\n\n", screen.wrap(&conclusion, LINE_WIDTH));
    for (index, root) in roots.iter().enumerate() {
        let _ = writeln!(text, "  server {}  root {root}...", index + 1);
    }
    let roots_equal = roots.windows(2).all(|pair| pair.first() == pair.last());
    text += if roots_equal { "\nAll four roots match.\n" } else { "\nThe roots differ.\n" };
    text
}

/// The (column, row) position of each server in the diagram.
const SERVER_POSITIONS: [(usize, usize); 4] = [(2, 0), (12, 0), (2, 4), (12, 4)];

/// Draws the servers, highlighting those that have the file, with an arrow for each delivery.
fn draw_diagram(screen: Screen, holders: &[u16], deliveries: &[Delivery]) -> String {
    let mut canvas = [[' '; 15]; 5];
    for delivery in deliveries {
        let position_of = |server: u16| SERVER_POSITIONS.get(usize::from(server).saturating_sub(1)).copied();
        if let (Some(from), Some(to)) = (position_of(delivery.from), position_of(delivery.to)) {
            draw_arrow(&mut canvas, from, to);
        }
    }
    for (index, (column, row)) in SERVER_POSITIONS.iter().enumerate() {
        let has_file = holders.contains(&(index as u16 + 1));
        let number = char::from_digit(index as u32 + 1, 10).unwrap_or('?');
        set_cell(&mut canvas, *column, *row, if has_file { '●' } else { '○' });
        set_cell(&mut canvas, if *column < 7 { column - 2 } else { column + 2 }, *row, number);
    }
    let mut text = String::new();
    for row in &canvas {
        let line: String = row.iter().collect();
        let line = line.trim_end().replace('●', &screen.paint(Colour::Green, "●"));
        let _ = writeln!(text, "{}", format!("    {line}").trim_end());
    }
    text.push('\n');
    text
}

fn set_cell(canvas: &mut [[char; 15]; 5], column: usize, row: usize, symbol: char) {
    if let Some(cell) = canvas.get_mut(row).and_then(|row| row.get_mut(column)) {
        *cell = match (*cell, symbol) {
            ('╲', '╱') | ('╱', '╲') => '╳',
            (_, symbol) => symbol,
        };
    }
}

/// Draws an arrow from the sender's position to the receiver's position.
fn draw_arrow(canvas: &mut [[char; 15]; 5], from: (usize, usize), to: (usize, usize)) {
    if from.1 == to.1 {
        (4..=10).for_each(|column| set_cell(canvas, column, from.1, '─'));
        let (column, head) = if to.0 > from.0 { (10, '▶') } else { (4, '◀') };
        return set_cell(canvas, column, from.1, head);
    }
    let head = if to.1 > from.1 { (3, '▼') } else { (1, '▲') };
    if from.0 == to.0 {
        (1..=3).for_each(|row| set_cell(canvas, from.0, row, '│'));
        return set_cell(canvas, from.0, head.0, head.1);
    }
    // The main diagonal runs from the upper left to the lower right.
    let is_main_diagonal = (from.0 < to.0) == (from.1 < to.1);
    let column_at = |row: usize| if is_main_diagonal { 1 + row * 3 } else { 13 - row * 3 };
    (1..=3).for_each(|row| set_cell(canvas, column_at(row), row, if is_main_diagonal { '╲' } else { '╱' }));
    set_cell(canvas, column_at(head.0), head.0, head.1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_seed_range() {
        assert_eq!(parse_seed_range("0..10000"), Ok(0..10_000));
        for invalid in ["", "5", "5..", "..5", "5..5", "9..1", "a..b", "-1..3"] {
            assert!(parse_seed_range(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn caps_thread_count_by_seeds_and_maximum() {
        assert_eq!(
            (thread_count(100_000_000, &(5..9)), thread_count(100_000_000, &(0..u64::MAX))),
            (4, JOBS_MAX)
        );
        assert_eq!((thread_count(3, &(0..1_000)), thread_count(1, &(0..1))), (3, 1));
    }
}
