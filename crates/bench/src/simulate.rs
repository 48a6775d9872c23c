//! `mangrove simulate`: whole clusters in one thread, faults injected, and what must always hold checked after each step.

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

use self::experiments::Experiments;
use crate::error::CliError;
use crate::output::{self, Colour, Screen, json_line};

/// So often a plan is run at most while it is made smaller.
const SHRINK_RUNS_MAX: usize = 400;

/// The seed of experiments and stories, if none is given.
const SEED: u64 = 1;

/// Simulate clusters and their faults, and check what must hold
///
/// No write is lost, and no delete returns.
///
/// Without --seed or --scenario it searches a band of seeds. A failure is made smaller, and shown with the command that
/// replays it. With --nodes it measures how writes spread over many nodes, and --story tells of it.
#[derive(Debug, Args)]
pub struct Simulate {
    /// The seeds to search: from the first up to, and without, the second
    #[arg(long, value_name = "A..B", value_parser = band, default_value = "0..1000")]
    seeds: Range<u64>,

    /// Run one seed, and say what happened; with --scenario, play it with this one; with --nodes or --story, where their
    /// randomness comes from
    #[arg(long, value_name = "N", conflicts_with = "seeds")]
    seed: Option<u64>,

    /// Play the scenario of one hazard, such as H31; "all" plays all of them
    #[arg(long, value_name = "HAZARD", conflicts_with = "seeds")]
    scenario: Option<String>,

    /// Tell a scene round by round, for teaching
    #[arg(long, value_name = "SCENE", value_enum, conflicts_with_all = ["seeds", "scenario", "nodes", "json", "writes", "loss", "partition",
          "fanout", "simulated", "rumors_only", "spread_only", "node_hours", "epidemics", "plot", "rules_off", "jobs",
          "time", "keep_deletes", "plain_clients", "words"])]
    story: Option<Scene>,

    #[command(flatten)]
    experiments: Experiments,

    /// Switch a rule off, by the name of its hazard: the checkers should find what goes wrong
    #[arg(long = "rule-off", value_name = "HAZARD", value_parser = |text: &str| text.parse::<Rule>())]
    rules_off: Vec<Rule>,

    /// Seeds run at a time, 1,024 at most; as many as there are processors, if not given
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,

    /// Stop searching after this time, whatever is left of the band
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    time: Option<Duration>,

    /// Simulate nodes with `--forget-deletes off`, and restore no old backups. Also works with --nodes
    #[arg(long)]
    keep_deletes: bool,

    /// Clients ask one node alone and name no conditions, as in the seeds of earlier versions
    #[arg(long)]
    plain_clients: bool,

    /// Say everything that happened, for --seed and --scenario
    #[arg(long)]
    words: bool,

    /// Print one JSON document
    #[arg(long)]
    json: bool,
}

/// A band of seeds, as `A..B`.
fn band(text: &str) -> Result<Range<u64>, String> {
    let wrong = || format!("{text:?} is not a band of seeds such as 0..10000");
    let (from, to) = text.split_once("..").ok_or_else(wrong)?;
    let (from, to) = (from.parse().map_err(|_| wrong())?, to.parse().map_err(|_| wrong())?);
    if from < to { Ok(from..to) } else { Err(format!("{text} holds no seed: the second must be greater")) }
}

impl Simulate {
    fn rules(&self) -> Rules {
        self.rules_off.iter().fold(Rules::default(), |rules, rule| rules.without(*rule))
    }

    fn options(&self) -> PlanOptions {
        PlanOptions {
            rules: self.rules(),
            gc_enabled: !self.keep_deletes,
            request_options: !self.plain_clients,
        }
    }

    /// What else a command that replays this must say.
    fn switches(&self) -> String {
        let off: String = self.rules_off.iter().map(|rule| format!(" --rule-off {rule}")).collect();
        let keeps = if self.keep_deletes { " --keep-deletes" } else { "" };
        let plain = if self.plain_clients { " --plain-clients" } else { "" };
        format!("{off}{keeps}{plain}")
    }
}

/// Simulates what was asked for, and prints what came of it.
pub fn run(arguments: &Simulate) -> Result<(), CliError> {
    if let Some(scene) = arguments.story {
        return tell_story(scene, arguments.seed.unwrap_or(SEED));
    }
    if arguments.experiments.is_asked_for() {
        let (seed, forgets) = (arguments.seed.unwrap_or(SEED), !arguments.keep_deletes);
        return experiments::run(&arguments.experiments, seed, forgets, arguments.json);
    }
    match (&arguments.scenario, arguments.seed) {
        (Some(name), _) => scenario(arguments, name),
        (None, Some(seed)) => one(arguments, seed),
        (None, None) => band_of_seeds(arguments),
    }
}

fn scenario(arguments: &Simulate, name: &str) -> Result<(), CliError> {
    let chosen = if name == "all" {
        scenarios::all()
    } else {
        let rule = name.parse::<Rule>().ok();
        let scenario = rule.and_then(scenarios::for_rule).ok_or_else(|| no_such_scenario(name))?;
        vec![scenario]
    };
    let seed = arguments.seed.unwrap_or(0);
    let mut failed = Vec::new();
    for scenario in chosen {
        let outcome = scenario.run(seed, arguments.rules(), arguments.words);
        let off = arguments.rules_off.contains(&scenario.rule);
        output::print(scenario_report(&scenario, &outcome, off, arguments.json)?)?;
        failed.extend(outcome.violation.map(|_| scenario.rule));
    }
    if failed.is_empty() {
        return Ok(());
    }
    let wanted = if arguments.rules_off.is_empty() { "" } else { ", as it should: a rule is switched off" };
    Err(CliError::Failed(failed_scenarios(&failed, wanted, seed, &arguments.switches())))
}

fn no_such_scenario(name: &str) -> CliError {
    let names: Vec<String> = scenarios::all().iter().map(|scenario| scenario.rule.to_string()).collect();
    CliError::Refused(format!("there is no scenario {name:?}; there are {}, and all", names.join(", ")))
}

fn one(arguments: &Simulate, seed: u64) -> Result<(), CliError> {
    let plan = Plan::random(seed, arguments.options());
    let outcome = run::run(&plan, arguments.words);
    for line in &outcome.log {
        output::print(format!("{line}\n"))?;
    }
    output::print(seed_report(seed, &outcome, arguments.json)?)?;
    if outcome.violation.is_some() { Err(failed(arguments, seed)) } else { Ok(()) }
}

fn band_of_seeds(arguments: &Simulate) -> Result<(), CliError> {
    let jobs = arguments.jobs.or_else(|| std::thread::available_parallelism().ok());
    let jobs = jobs.map_or(1, NonZeroUsize::get);
    let time = arguments.time.unwrap_or(Duration::MAX);
    let found = search(arguments.seeds.clone(), (jobs, time), arguments.options());
    output::print(search_report(&found, arguments.json)?)?;
    match found.failed {
        Some(seed) => Err(failed(arguments, seed)),
        None => Ok(()),
    }
}

/// Makes the run of a seed that failed smaller, and says how to replay it.
fn failed(arguments: &Simulate, seed: u64) -> CliError {
    let plan = Plan::random(seed, arguments.options());
    let small = run::shrink(&plan, SHRINK_RUNS_MAX);
    let violation = run::run(&small, false).violation;
    let failure = Failure { seed, violation, plan: &plan, small: &small, switches: &arguments.switches() };
    CliError::Failed(failure.to_string())
}

// Searching a band of seeds with several threads, with a bar that says how far it is.

/// More threads than that no machine has processors for.
const JOBS_MAX: usize = 1_024;
/// Between two lines where output is piped.
const LINE_EVERY: Duration = Duration::from_secs(20);

/// What a search came to.
#[derive(Clone, Copy, Debug, Default)]
struct Found {
    /// Seeds run.
    seeds: u64,
    /// What happened in all of them together.
    count: RunStats,
    /// The least seed that failed, if one did.
    failed: Option<u64>,
    /// How long it took.
    took: Duration,
}

struct State {
    next: u64,
    found: Found,
    said: Instant,
}

/// Runs seeds, so many at a time, until all are done, one has failed, or the time is over.
fn search(seeds: Range<u64>, (jobs, time): (usize, Duration), options: PlanOptions) -> Found {
    let began = Instant::now();
    let bar = std::io::stderr().is_terminal().then(|| bar(seeds.end - seeds.start));
    let state = Mutex::new(State { next: seeds.start, found: Found::default(), said: began });
    let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);
    let work = || {
        loop {
            let mut state = lock();
            if state.next >= seeds.end || state.found.failed.is_some() || began.elapsed() >= time {
                return;
            }
            let seed = state.next;
            state.next += 1;
            drop(state);
            let (violation, count) = run::run_untraced(&Plan::random(seed, options));
            let mut state = lock();
            state.found.take(seed, count, violation.is_some());
            show_progress(bar.as_ref(), &mut state, seeds.end - seeds.start);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..threads(jobs, &seeds) {
            scope.spawn(work);
        }
    });
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    let found = lock().found;
    Found { took: began.elapsed(), ..found }
}

/// A thread without a seed of its own would do nothing.
fn threads(jobs: usize, seeds: &Range<u64>) -> usize {
    let seeds = usize::try_from(seeds.end.saturating_sub(seeds.start)).unwrap_or(usize::MAX);
    jobs.min(seeds).min(JOBS_MAX)
}

impl Found {
    fn take(&mut self, seed: u64, count: RunStats, failed: bool) {
        self.seeds += 1;
        self.count = self.count.plus(count);
        if failed {
            self.failed = Some(self.failed.map_or(seed, |known| known.min(seed)));
        }
    }
}

fn show_progress(bar: Option<&ProgressBar>, state: &mut State, all: u64) {
    let (seeds, faults) = (state.found.seeds, state.found.count.faults);
    if let Some(bar) = bar {
        bar.set_position(seeds);
        bar.set_message(format!("{faults} faults"));
    } else if state.said.elapsed() >= LINE_EVERY {
        state.said = Instant::now();
        output::print_stderr(&format!("{seeds} of {all} seeds, {faults} faults"));
    }
}

fn bar(seeds: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(seeds), ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {pos}/{len} seeds  {msg}  {eta} left") {
        bar.set_style(style);
    }
    bar
}

// What a simulation came to, in words and as JSON.

/// The commit that this program was built from, if its build said so.
const COMMIT: Option<&str> = option_env!("MANGROVE_COMMIT");

/// Which commit found it. An image is built without the repository, so whoever runs its program may say.
fn commit() -> String {
    let told = || std::env::var("MANGROVE_COMMIT").ok();
    format!("commit {}", COMMIT.map(str::to_owned).or_else(told).as_deref().unwrap_or("unknown"))
}

/// A seed that failed, made smaller.
struct Failure<'a> {
    seed: u64,
    /// What is found in the smaller run.
    violation: Option<Violation>,
    plan: &'a Plan,
    small: &'a Plan,
    /// What a replay must switch on and off.
    switches: &'a str,
}

impl fmt::Display for Failure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, plan, small, switches, .. } = self;
        match &self.violation {
            Some(violation) => writeln!(f, "seed {seed} fails: {violation}")?,
            None => writeln!(f, "seed {seed} failed once and passes now: the simulator itself is at fault")?,
        }
        writeln!(f, "{}", commit())?;
        writeln!(f, "replay: mangrove simulate --seed {seed}{switches}")?;
        if small.faults.is_empty() {
            writeln!(f, "none of its {} faults is needed for that", plan.faults.len())?;
        } else {
            writeln!(f, "of {} faults these {} are needed:", plan.faults.len(), small.faults.len())?;
        }
        for (at, fault) in &small.faults {
            writeln!(f, "  {:>8.3} s  {fault}", at.as_secs_f64())?;
        }
        write!(f, "{} of {} requests are needed, too", small.ops.len(), plan.ops.len())
    }
}

fn numbers(count: RunStats) -> String {
    let RunStats { steps, faults, requests, acknowledged, frames, checks, lost, quarantined } = count;
    format!(
        "{steps} steps, {faults} faults, {requests} requests, {acknowledged} writes acknowledged ({lost} lost with \
         their only disks or by what is not promised, {quarantined} in quarantine files), {frames} frames, {checks} checks"
    )
}

fn json_count(count: RunStats) -> Value {
    let RunStats { steps, faults, requests, acknowledged, frames, checks, lost, quarantined } = count;
    json!({
        "steps": steps, "faults": faults, "requests": requests, "acknowledged": acknowledged, "frames": frames,
        "checks": checks, "lost": lost, "quarantined": quarantined,
    })
}

/// A search.
fn search_report(found: &Found, as_json: bool) -> Result<String, CliError> {
    let Found { seeds, count, failed, took } = found;
    if as_json {
        return json_line(&json!({
            "seeds": seeds, "failed": failed, "seconds": took.as_secs_f64(), "count": json_count(*count),
        }));
    }
    let rate = *seeds as f64 / took.as_secs_f64().max(0.001);
    let verdict = if failed.is_some() { "a seed failed" } else { "no violation" };
    Ok(format!("{verdict} in {seeds} seeds ({rate:.0} a second): {}\n", numbers(*count)))
}

/// One seed.
fn seed_report(seed: u64, outcome: &RunOutcome, as_json: bool) -> Result<String, CliError> {
    let trace = hex(&outcome.trace_hash);
    if as_json {
        let violation = outcome.violation.as_ref().map(ToString::to_string);
        return json_line(&json!({
            "seed": seed, "violation": violation, "trace": trace, "count": json_count(outcome.stats),
        }));
    }
    let verdict = outcome.violation.as_ref().map_or_else(|| "no violation".to_owned(), ToString::to_string);
    Ok(format!("seed {seed}: {verdict}\n{}\ntrace {trace}\n", numbers(outcome.stats)))
}

/// A scenario.
fn scenario_report(
    scenario: &Scenario,
    outcome: &RunOutcome,
    off: bool,
    as_json: bool,
) -> Result<String, CliError> {
    let violation = outcome.violation.as_ref().map(ToString::to_string);
    if as_json {
        return json_line(&json!({
            "hazard": scenario.rule.name(), "rule": scenario.rule.says(), "story": scenario.description,
            "violation": violation, "trace": hex(&outcome.trace_hash), "count": json_count(outcome.stats),
        }));
    }
    let mut text = String::new();
    for words in &outcome.log {
        let _ = writeln!(text, "{words}");
    }
    let verdict = violation.unwrap_or_else(|| "no violation".to_owned());
    let (rule, says, story) = (scenario.rule, scenario.rule.says(), scenario.description);
    let state = if off { "rule, switched off" } else { "rule" };
    let _ = writeln!(text, "{rule}: {story}\n  {state}: {says}\n  {verdict}\n  {}", numbers(outcome.stats));
    Ok(text)
}

/// Which scenarios failed, whether that was `wanted`, and how each is played again.
fn failed_scenarios(failed: &[Rule], wanted: &str, seed: u64, switches: &str) -> String {
    let many = if failed.len() == 1 { "scenario" } else { "scenarios" };
    let mut text = format!("{} {many} failed{wanted}\n{}", failed.len(), commit());
    for rule in failed {
        let _ = write!(text, "\nreplay: mangrove simulate --scenario {rule} --seed {seed}{switches}");
    }
    text
}

// `mangrove simulate --story`: a scene told round by round, for teaching.

/// The scenes that can be told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scene {
    /// One file spreads from server one over four servers
    FourServers,
}

/// The longest line.
const LINE_CHARS: usize = 110;

/// Tells a scene.
fn tell_story(scene: Scene, seed: u64) -> Result<(), CliError> {
    let Scene::FourServers = scene;
    let story = run_story(seed).map_err(|violation| CliError::Failed(violation.to_string()))?;
    output::print(told(Screen::stdout(), &story))
}

fn told(screen: Screen, story: &Story) -> String {
    let ms = story.round_duration.as_millis();
    let begin = format!(
        "Four servers keep the same files. A client gives server 1 a new one of {FILE_BYTES} bytes. Nobody is in charge: in each \
         round of {ms} ms every server that knows of it, and is not tired of telling, tells one other, drawn at random."
    );
    let mut text = screen.wrap(&begin, LINE_CHARS) + "\n\n";
    text += &picture(screen, &[1], &[]);
    text += "server 1 has the file, and has acknowledged it: it is on its disk.\n";
    for round in &story.rounds {
        let _ = write!(text, "\n{}\n\n", screen.paint(Colour::Bold, &format!("Round {}", round.number)));
        text += &picture(screen, &round.holders, &round.deliveries);
        text += &screen.wrap(&words(round), LINE_CHARS);
        text.push('\n');
    }
    text += &end(screen, story);
    text
}

fn words(round: &Round) -> String {
    let mut text = String::new();
    for Delivery { from, to, is_new: news } in &round.deliveries {
        let what = if *news {
            "which did not know it, stores it, and will tell others"
        } else {
            "which knew it already, and says so"
        };
        let _ = writeln!(text, "server {from} tells server {to}, {what}.");
    }
    let have = round.holders.len();
    let _ = match round.holders.iter().max() {
        _ if have == usize::from(SERVERS) => writeln!(text, "All four have it."),
        _ => writeln!(text, "{have} of {SERVERS} have it."),
    };
    text
}

fn end(screen: Screen, story: &Story) -> String {
    let root = |root: &[u8; 16]| root.iter().take(4).map(|byte| format!("{byte:02x}")).collect::<String>();
    let roots: Vec<String> = story.roots.iter().map(root).collect();
    let end = format!(
        "Now nobody tells any more: who has told all, or met two who knew it, is tired of it. Had a message been lost, some server \
         might not know it still. So the servers also compare: each keeps a tree over its files, and two with the same root hold \
         the same. {:.1} s after the write every pair has compared:",
        story.verified_after.as_secs_f64()
    );
    let mut text = format!("\n{}\n\n", screen.wrap(&end, LINE_CHARS));
    for (place, root) in roots.iter().enumerate() {
        let _ = writeln!(text, "  server {}  root {root}...", place + 1);
    }
    let same = roots.windows(2).all(|pair| pair.first() == pair.last());
    text += if same { "\nOne root: the four are identical.\n" } else { "\nThe roots differ.\n" };
    text
}

/// Where the servers stand in the picture: column and row of each.
const PLACES: [(usize, usize); 4] = [(2, 0), (12, 0), (2, 4), (12, 4)];

/// Who has it, and who told whom.
fn picture(screen: Screen, having: &[u16], passes: &[Delivery]) -> String {
    let mut canvas = [[' '; 15]; 5];
    for pass in passes {
        let place = |server: u16| PLACES.get(usize::from(server).saturating_sub(1)).copied();
        if let (Some(from), Some(to)) = (place(pass.from), place(pass.to)) {
            arrow(&mut canvas, from, to);
        }
    }
    for (place, (column, row)) in PLACES.iter().enumerate() {
        let has = having.contains(&(place as u16 + 1));
        let number = char::from_digit(place as u32 + 1, 10).unwrap_or('?');
        set(&mut canvas, *column, *row, if has { '●' } else { '○' });
        set(&mut canvas, if *column < 7 { column - 2 } else { column + 2 }, *row, number);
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

fn set(canvas: &mut [[char; 15]; 5], column: usize, row: usize, what: char) {
    if let Some(place) = canvas.get_mut(row).and_then(|row| row.get_mut(column)) {
        *place = match (*place, what) {
            ('╲', '╱') | ('╱', '╲') => '╳',
            (_, what) => what,
        };
    }
}

/// A line between two servers, with its head where the file arrives.
fn arrow(canvas: &mut [[char; 15]; 5], from: (usize, usize), to: (usize, usize)) {
    if from.1 == to.1 {
        (4..=10).for_each(|column| set(canvas, column, from.1, '─'));
        let (column, head) = if to.0 > from.0 { (10, '▶') } else { (4, '◀') };
        return set(canvas, column, from.1, head);
    }
    let head = if to.1 > from.1 { (3, '▼') } else { (1, '▲') };
    if from.0 == to.0 {
        (1..=3).for_each(|row| set(canvas, from.0, row, '│'));
        return set(canvas, from.0, head.0, head.1);
    }
    // From the upper left to the lower right, or the other diagonal.
    let falls = (from.0 < to.0) == (from.1 < to.1);
    let column = |row: usize| if falls { 1 + row * 3 } else { 13 - row * 3 };
    (1..=3).for_each(|row| set(canvas, column(row), row, if falls { '╲' } else { '╱' }));
    set(canvas, column(head.0), head.0, head.1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_band_of_seeds_is_two_numbers() {
        assert_eq!(band("0..10000"), Ok(0..10_000));
        for wrong in ["", "5", "5..", "..5", "5..5", "9..1", "a..b", "-1..3"] {
            assert!(band(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn there_are_no_more_threads_than_seeds_and_never_very_many() {
        assert_eq!((threads(100_000_000, &(5..9)), threads(100_000_000, &(0..u64::MAX))), (4, JOBS_MAX));
        assert_eq!((threads(3, &(0..1_000)), threads(1, &(0..1))), (3, 1));
    }
}
