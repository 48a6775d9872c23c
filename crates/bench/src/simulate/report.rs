//! The simulator's text and JSON reports for single runs, seed searches and scenarios.
//!
//! A *hazard* is a known way in which the protocol could fail, and a *rule* is the safeguard against one
//! hazard. A *scenario* is a scripted run that tests one rule.

use std::fmt::{self, Write};

use model::hex::hex;
use serde_json::{Value, json};
use sim::RunStats;
use sim::checks::Violation;
use sim::plan::Plan;
use sim::run::RunOutcome;

use super::hazard::{Hazard, HazardScenario};
use super::search::SearchResult;
use crate::error::CliError;
use crate::output::json_line;

/// The commit that this binary was built from, if `build.rs` could determine it.
const COMMIT: Option<&str> = option_env!("MANGROVE_COMMIT");

/// Returns the line that identifies the commit in a failure report. Container images are built without the
/// Git repository, so the commit can also be supplied at run time in `MANGROVE_COMMIT`.
pub(super) fn commit_line() -> String {
    let from_env = || std::env::var("MANGROVE_COMMIT").ok();
    format!("commit {}", COMMIT.map(str::to_owned).or_else(from_env).as_deref().unwrap_or("unknown"))
}

/// The report for a failed seed. The seed's *plan* lists the faults and requests of the run. The *shrunk
/// plan* keeps only the faults and requests that are needed to reproduce the failure.
pub(super) struct FailureReport<'a> {
    pub(super) seed: u64,
    /// The invariant violation that the shrunk plan produces.
    pub(super) violation: Option<Violation>,
    pub(super) original_plan: &'a Plan,
    pub(super) shrunk_plan: &'a Plan,
    pub(super) replay_flags: &'a str,
}

impl fmt::Display for FailureReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, original_plan, shrunk_plan, replay_flags, .. } = self;
        match &self.violation {
            Some(violation) => writeln!(f, "seed {seed} fails: {violation}")?,
            None => writeln!(f, "seed {seed} failed but passed on a rerun: this is a simulator bug")?,
        }
        writeln!(f, "{}", commit_line())?;
        writeln!(f, "replay: mangrove simulate --seed {seed}{replay_flags}")?;
        if shrunk_plan.faults.is_empty() {
            writeln!(f, "the failure occurs without any of the {} faults", original_plan.faults.len())?;
        } else {
            writeln!(
                f,
                "the failure needs {} of the {} faults:",
                shrunk_plan.faults.len(),
                original_plan.faults.len()
            )?;
        }
        for (time, fault) in &shrunk_plan.faults {
            writeln!(f, "  {:>8.3} s  {fault}", time.as_secs_f64())?;
        }
        write!(f, "the failure needs {} of the {} requests", shrunk_plan.ops.len(), original_plan.ops.len())
    }
}

/// Formats the counters of a run. The lost writes are not violations: either faults destroyed every copy, or
/// the documented guarantees permit the loss. A quarantine file keeps values that only a removed or restored
/// node had. Each exemption that applied follows on its own line.
fn format_stats(stats: RunStats) -> String {
    let RunStats {
        steps,
        faults,
        requests,
        acknowledged_writes: acknowledged,
        decided_writes,
        frames,
        bytes_between_zones,
        checks,
        lost_writes: lost,
        quarantined_writes: quarantined,
        exemptions,
    } = stats;
    let mut text = format!(
        "{steps} steps, {faults} faults, {requests} requests, {acknowledged} writes acknowledged \
         ({lost} lost as the guarantees permit, {quarantined} in quarantine files), {frames} frames, \
         {checks} checks"
    );
    if decided_writes > 0 {
        let _ = write!(text, ", {decided_writes} conditional writes in order");
    }
    if bytes_between_zones > 0 {
        let _ = write!(text, ", {bytes_between_zones} bytes between zones");
    }
    for (exemption, count) in exemptions.iter().filter(|(_, count)| *count > 0) {
        let _ = write!(text, "\n  {count:>7} exempt: {}", exemption.name());
    }
    text
}

fn stats_json(stats: RunStats) -> Value {
    // The names are values and not fields, so that removing an exemption breaks no program.
    let exemptions: Vec<Value> = stats
        .exemptions
        .iter()
        .map(|(exemption, count)| json!({ "name": exemption.name(), "count": count }))
        .collect();
    json!({
        "steps": stats.steps, "faults": stats.faults, "requests": stats.requests,
        "acknowledged": stats.acknowledged_writes, "frames": stats.frames, "checks": stats.checks,
        "lost": stats.lost_writes, "quarantined": stats.quarantined_writes, "exemptions": exemptions,
        "bytes_between_zones": stats.bytes_between_zones, "decided": stats.decided_writes,
    })
}

pub(super) fn search_report(result: &SearchResult, as_json: bool) -> Result<String, CliError> {
    let SearchResult { seeds_run: seeds, stats, failed_seed, elapsed } = result;
    if as_json {
        // The JSON field `failed` holds the failing seed, and `count` holds the statistics.
        return json_line(&json!({
            "seeds": seeds, "failed": failed_seed, "seconds": elapsed.as_secs_f64(), "count": stats_json(*stats),
        }));
    }
    let rate = *seeds as f64 / elapsed.as_secs_f64().max(0.001);
    let verdict = if failed_seed.is_some() { "a seed failed" } else { "no violation" };
    Ok(format!("{verdict} in {seeds} seeds ({rate:.0} per second): {}\n", format_stats(*stats)))
}

pub(super) fn seed_report(seed: u64, outcome: &RunOutcome, as_json: bool) -> Result<String, CliError> {
    // The trace hash covers all events of the run, so equal hashes mean identical runs.
    let trace_hash = hex(&outcome.trace_hash);
    if as_json {
        let violation = outcome.violation.as_ref().map(ToString::to_string);
        return json_line(&json!({
            "seed": seed, "violation": violation, "trace": trace_hash, "count": stats_json(outcome.stats),
        }));
    }
    let verdict = outcome.violation.as_ref().map_or_else(|| "no violation".to_owned(), ToString::to_string);
    Ok(format!("seed {seed}: {verdict}\n{}\ntrace {trace_hash}\n", format_stats(outcome.stats)))
}

pub(super) fn scenario_report(
    scenario: &HazardScenario,
    outcome: &RunOutcome,
    is_rule_disabled: bool,
    as_json: bool,
) -> Result<String, CliError> {
    let violation = outcome.violation.as_ref().map(ToString::to_string);
    let (rule, scenario_description) = (scenario.hazard(), scenario.description());
    let rule_description = rule.rule_description();
    if as_json {
        // The JSON field `story` holds the scenario's description.
        return json_line(&json!({
            "hazard": rule.to_string(), "rule": rule_description, "story": scenario_description,
            "violation": violation, "trace": hex(&outcome.trace_hash), "count": stats_json(outcome.stats),
        }));
    }
    let mut text = String::new();
    for line in &outcome.log {
        let _ = writeln!(text, "{line}");
    }
    let verdict = violation.unwrap_or_else(|| "no violation".to_owned());
    let rule_label = if is_rule_disabled { "rule (disabled)" } else { "rule" };
    let _ = writeln!(
        text,
        "{rule}: {scenario_description}\n  {rule_label}: {rule_description}\n  {verdict}\n  {}",
        format_stats(outcome.stats)
    );
    Ok(text)
}

/// Formats the number of failed scenarios, followed by a replay command for each.
pub(super) fn format_failed_scenarios(
    failed_rules: &[Hazard],
    heading_suffix: &str,
    seed: u64,
    replay_flags: &str,
) -> String {
    let scenarios = command::output::pluralize(failed_rules.len() as u64, "scenario", "scenarios");
    let mut text = format!("{scenarios} failed{heading_suffix}\n{}", commit_line());
    for rule in failed_rules {
        let _ = write!(text, "\nreplay: mangrove simulate --scenario {rule} --seed {seed}{replay_flags}");
    }
    text
}
