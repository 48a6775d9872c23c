//! `mangrove simulate`: the command line of the deterministic simulator, which runs whole clusters in one
//! thread, injects faults, and checks invariants after every step.
//!
//! - A **seed** determines a **plan**, which lists the faults and client requests of one run.
//! - **Shrinking** removes faults and requests from a failing plan for as long as it still fails.
//! - A **hazard**, such as H31, is a known failure mode (`docs/internals/hazards.md`). A **rule** is the
//!   safeguard that prevents one hazard, and has the same number. A **scenario** is a scripted run that tests
//!   one rule. The rules of followers are F1 to F22.

mod chart;
mod experiments;
mod fleet;
mod hazard;
mod report;
mod search;
mod story;

use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::Duration;

use clap::Args;
use sim::plan::{Plan, PlanOptions};
use sim::run;

use self::experiments::ExperimentArgs;
use self::experiments::parse::{NodeCounts, parse_node_counts};
use self::hazard::{Hazard, HazardScenario, rules_without};
use self::report::{FailureReport, format_failed_scenarios, scenario_report, search_report, seed_report};
use self::search::search;
use self::story::{StoryKind, print_story};
use crate::error::CliError;
use crate::output;

/// The maximum number of simulation runs spent on shrinking a failing plan.
const SHRINK_RUNS_MAX: usize = 400;

/// The seeds that are searched by default.
const DEFAULT_SEEDS: Range<u64> = 0..1_000;

/// The maximum number of followers in a run with faults. The checks read every follower after each change.
const CHECKED_FOLLOWERS_MAX: u16 = 100;

/// The default seed for `--nodes`, `--followers` and `--story`.
const DEFAULT_SEED: u64 = 1;

/// Simulate clusters with injected faults and check invariants
///
/// The invariants include that no write is lost and no deleted value reappears.
///
/// Without --seed or --scenario, the command searches a range of seeds. A failing run is shrunk and printed
/// with the command that replays it. --nodes measures how writes spread in large clusters, --followers
/// measures a fleet of followers, and --story explains the process step by step.
#[derive(Debug, Args)]
pub struct SimulateArgs {
    /// Range of seeds to search, including A and excluding B [default: 0..1000]
    #[arg(long, value_name = "A..B", value_parser = parse_seed_range)]
    seeds: Option<Range<u64>>,

    /// Run a single seed and report the result. Also sets the seed for --scenario, --nodes and --story
    #[arg(long, value_name = "N", conflicts_with = "seeds")]
    seed: Option<u64>,

    /// Run the scenario for one hazard (a known failure mode), such as H31 or F4, or "all" to run every scenario
    #[arg(long, value_name = "HAZARD", conflicts_with = "seeds")]
    scenario: Option<String>,

    /// Print a round-by-round walkthrough of how a write spreads
    #[arg(long, value_name = "SCENE", value_enum, conflicts_with_all = ["seeds", "scenario", "nodes", "json", "writes", "loss", "partition",
          "fanout", "simulated", "rumors_only", "spread_only", "node_hours", "epidemics", "plot", "rules_off", "jobs",
          "time", "keep_deletes", "plain_clients", "types", "hints", "links", "bursts", "majorities", "conditions", "quotas", "words", "followers"])]
    story: Option<StoryKind>,

    #[command(flatten)]
    experiments: ExperimentArgs,

    /// Measure fleets of up to N followers, or of the sizes in a list as for --nodes. With --seeds or --seed,
    /// add N followers and their faults to each random run instead
    #[arg(long, value_name = "N", group = "sizes", value_parser = parse_node_counts, conflicts_with = "scenario")]
    followers: Option<NodeCounts>,

    /// Seed for the measurement of --followers
    #[arg(long, value_name = "N", requires = "followers", conflicts_with_all = ["seeds", "seed", "nodes"])]
    fleet_seed: Option<u64>,

    /// Disable the rule that prevents this hazard. The invariant checks should then find a violation
    #[arg(long = "rule-off", value_name = "HAZARD", value_parser = |text: &str| text.parse::<Hazard>())]
    rules_off: Vec<Hazard>,

    /// Number of seeds to run in parallel, at most 1,024. Defaults to the number of processors
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,

    /// Stop searching after this time, even if seeds remain
    #[arg(id = "time")]
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    time_limit: Option<Duration>,

    /// Disable tombstone garbage collection (`--forget-deletes off`), and never restore old backups. Also
    /// works with --nodes
    #[arg(long)]
    keep_deletes: bool,

    /// Simulate clients without quorums or conditional writes. Use this to replay a seed from a version whose
    /// simulated clients had neither
    #[arg(long)]
    plain_clients: bool,

    /// Also simulate clients that use counters, hashes, sets and TTL updates
    #[arg(long)]
    types: bool,

    /// Add outages to each run, and lose, damage and replay the hints that members keep for absent peers
    #[arg(long)]
    hints: bool,

    /// Add broken, one-way and slow links. Half of the runs check that rumors go around them and that no healthy member is
    /// declared down. In the others, each member gossips with only some of its peers
    #[arg(long, conflicts_with_all = ["followers", "nodes", "scenario"])]
    links: bool,

    /// Add bursts of quorum writes, which travel in groups
    #[arg(long, conflicts_with_all = ["plain_clients", "links", "nodes", "scenario"])]
    bursts: bool,

    /// Let writes to one key follow each other at different members
    #[arg(long, conflicts_with_all = ["plain_clients", "links", "quotas", "nodes", "scenario"])]
    majorities: bool,

    /// Add races of conditional writes, and aim faults at their rounds
    #[arg(long, conflicts_with_all = ["plain_clients", "links", "quotas", "nodes", "scenario"])]
    conditions: bool,

    /// Let most followers replicate only some prefixes
    #[arg(long, requires = "followers", conflicts_with_all = ["nodes", "scenario", "story"])]
    scopes: bool,

    /// Set and remove quotas that the clients reach, and check every write against them
    #[arg(long, conflicts_with_all = ["links", "nodes", "scenario"])]
    quotas: bool,

    /// Print the full event log of a --seed or --scenario run
    #[arg(id = "words")]
    #[arg(long)]
    print_event_log: bool,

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
    /// Returns the number of followers in each random run, or `None` if `--followers` is too large or a list.
    fn checked_followers(&self) -> Option<u16> {
        match &self.followers {
            None => Some(0),
            Some(NodeCounts::UpTo(count)) => {
                u16::try_from(*count).ok().filter(|count| *count <= CHECKED_FOLLOWERS_MAX)
            }
            Some(NodeCounts::List(_)) => None,
        }
    }

    /// Returns whether a flag was given that applies only to runs with faults.
    fn has_search_flags(&self) -> bool {
        self.seeds.is_some()
            || self.seed.is_some()
            || self.time_limit.is_some()
            || self.jobs.is_some()
            || !self.rules_off.is_empty()
            || self.keep_deletes
            || self.plain_clients
            || self.types
            || self.hints
            || self.links
            || self.bursts
            || self.majorities
            || self.conditions
            || self.scopes
            || self.quotas
    }

    fn plan_options(&self) -> PlanOptions {
        let (rules, follower_rules) = rules_without(&self.rules_off);
        PlanOptions {
            rules,
            follower_rules,
            followers: self.checked_followers().unwrap_or(0),
            use_scopes: self.scopes,
            gc_enabled: !self.keep_deletes,
            use_request_options: !self.plain_clients,
            use_types: self.types,
            use_zones: self.experiments.zones,
            use_hints: self.hints,
            use_links: self.links,
            use_bursts: self.bursts,
            use_majorities: self.majorities,
            use_conditions: self.conditions,
            use_quotas: self.quotas,
        }
    }

    /// Returns the additional flags that a replay command needs to reproduce this run.
    fn replay_flags(&self) -> String {
        let rule_flags: String = self.rules_off.iter().map(|rule| format!(" --rule-off {rule}")).collect();
        let keep_deletes_flag = if self.keep_deletes { " --keep-deletes" } else { "" };
        let plain_clients_flag = if self.plain_clients { " --plain-clients" } else { "" };
        let types_flag = if self.types { " --types" } else { "" };
        let zones_flag = if self.experiments.zones { " --zones" } else { "" };
        let hints_flag = if self.hints { " --hints" } else { "" };
        let links_flag = if self.links { " --links" } else { "" };
        let bursts_flag = if self.bursts { " --bursts" } else { "" };
        let majorities_flag = if self.majorities { " --majorities" } else { "" };
        let conditions_flag = if self.conditions { " --conditions" } else { "" };
        let quotas_flag = if self.quotas { " --quotas" } else { "" };
        let scopes_flag = if self.scopes { " --scopes" } else { "" };
        let followers = self.checked_followers().filter(|count| *count > 0);
        let followers_flag = followers.map(|count| format!(" --followers {count}")).unwrap_or_default();
        format!(
            "{followers_flag}{scopes_flag}{rule_flags}{keep_deletes_flag}{plain_clients_flag}{types_flag}{zones_flag}{hints_flag}{links_flag}{bursts_flag}{majorities_flag}{conditions_flag}{quotas_flag}"
        )
    }
}

/// Runs the selected simulation and prints the result.
pub fn run(arguments: &SimulateArgs) -> Result<(), CliError> {
    if let Some(story_kind) = arguments.story {
        return print_story(story_kind, arguments.seed.unwrap_or(DEFAULT_SEED));
    }
    if arguments.experiments.has_node_counts() {
        let (seed, gc_enabled) = (arguments.seed.unwrap_or(DEFAULT_SEED), !arguments.keep_deletes);
        return experiments::run(&arguments.experiments, seed, gc_enabled, arguments.json);
    }
    let plot = arguments.experiments.plot.as_deref();
    if let Some(sizes) = arguments.followers.as_ref().filter(|_| !arguments.has_search_flags()) {
        return fleet::run(
            &sizes.sizes(),
            arguments.fleet_seed.unwrap_or(DEFAULT_SEED),
            plot,
            arguments.json,
        );
    }
    if arguments.checked_followers().is_none() || plot.is_some() || arguments.fleet_seed.is_some() {
        return Err(CliError::Refused(format!(
            "runs with faults take one number of at most {CHECKED_FOLLOWERS_MAX} followers, and draw no chart; to \
             measure a fleet, combine --followers only with --fleet-seed, --plot and --json"
        )));
    }
    let disables_follower_rule =
        arguments.rules_off.iter().any(|hazard| matches!(hazard, Hazard::Follower(_)));
    if disables_follower_rule && arguments.followers.is_none() && arguments.scenario.is_none() {
        return Err(CliError::Refused(
            "a rule of followers has an effect only with --followers or --scenario".into(),
        ));
    }
    match (&arguments.scenario, arguments.seed) {
        (Some(name), _) => run_scenarios(arguments, name),
        (None, Some(seed)) => run_seed(arguments, seed),
        (None, None) => run_seed_range(arguments),
    }
}

fn run_scenarios(arguments: &SimulateArgs, hazard: &str) -> Result<(), CliError> {
    let is_selected = |scenario: &HazardScenario| hazard == "all" || hazard.parse() == Ok(scenario.hazard());
    let selected: Vec<_> = HazardScenario::all().filter(is_selected).collect();
    if selected.is_empty() {
        return Err(unknown_scenario_error(hazard));
    }
    let seed = arguments.seed.unwrap_or(0);
    let mut failed_rules = Vec::new();
    for scenario in selected {
        let outcome = scenario.run(seed, &arguments.rules_off, arguments.print_event_log);
        let is_rule_off = arguments.rules_off.contains(&scenario.hazard());
        output::print(scenario_report(&scenario, &outcome, is_rule_off, arguments.json)?)?;
        failed_rules.extend(outcome.violation.map(|_| scenario.hazard()));
    }
    if failed_rules.is_empty() {
        return Ok(());
    }
    let heading_suffix =
        if arguments.rules_off.is_empty() { "" } else { ", as expected, because a rule is disabled" };
    Err(CliError::Failed(format_failed_scenarios(
        &failed_rules,
        heading_suffix,
        seed,
        &arguments.replay_flags(),
    )))
}

fn unknown_scenario_error(name: &str) -> CliError {
    let names: Vec<String> = HazardScenario::all().map(|scenario| scenario.hazard().to_string()).collect();
    CliError::Refused(format!("unknown scenario {name:?}; expected one of {}, or all", names.join(", ")))
}

fn run_seed(arguments: &SimulateArgs, seed: u64) -> Result<(), CliError> {
    let plan = Plan::random(seed, arguments.plan_options());
    let outcome = run::run(&plan, arguments.print_event_log);
    for line in &outcome.log {
        output::print(format!("{line}\n"))?;
    }
    output::print(seed_report(seed, &outcome, arguments.json)?)?;
    if outcome.violation.is_some() { Err(shrink_and_report_failure(arguments, seed)) } else { Ok(()) }
}

fn run_seed_range(arguments: &SimulateArgs) -> Result<(), CliError> {
    let jobs = arguments.jobs.or_else(|| std::thread::available_parallelism().ok());
    let jobs = jobs.map_or(1, NonZeroUsize::get);
    let time_limit = arguments.time_limit.unwrap_or(Duration::MAX);
    let result =
        search(arguments.seeds.clone().unwrap_or(DEFAULT_SEEDS), jobs, time_limit, arguments.plan_options());
    output::print(search_report(&result, arguments.json)?)?;
    match result.failed_seed {
        Some(seed) => Err(shrink_and_report_failure(arguments, seed)),
        None => Ok(()),
    }
}

/// Shrinks the plan of a failed seed, and returns an error that describes how to replay it.
fn shrink_and_report_failure(arguments: &SimulateArgs, seed: u64) -> CliError {
    let plan = Plan::random(seed, arguments.plan_options());
    let shrunk_plan = run::shrink(&plan, SHRINK_RUNS_MAX);
    let keep_event_log = false;
    let violation = run::run(&shrunk_plan, keep_event_log).violation;
    let failure = FailureReport {
        seed,
        violation,
        original_plan: &plan,
        shrunk_plan: &shrunk_plan,
        replay_flags: &arguments.replay_flags(),
    };
    CliError::Failed(failure.to_string())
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
}
