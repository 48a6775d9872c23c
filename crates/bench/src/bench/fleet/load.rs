//! The part `load`: the members' PUT rate with all follower slots in use, and without followers.
//!
//! The members and the load generator share one core and the followers share another, so that the result
//! shows the members' cost of feeding the followers. Each round measures both rates.

use std::time::Duration;

use super::affinity::CorePair;
use super::args::{DATASET, FleetArgs};
use super::nodes::{Fleet, require};
use super::{MEMBER_COUNT, Runner};
use crate::bench::measure::{self, LoadSpec, Operation, OperationMix, QuorumArgs, StopCondition};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;
use crate::output;

/// One measurement of the PUT rate.
#[derive(Debug, Clone, Copy)]
struct PutRate {
    per_second: f64,
    failed_requests: u64,
    /// The number of the members' slots that were still in use when the measurement ended.
    slots_used: u64,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    without_followers: PutRate,
    with_followers: PutRate,
}

pub(super) async fn measure(runner: &mut Runner<'_>, emit: RowSink<'_>) -> Result<(), CliError> {
    let arguments = runner.arguments;
    let cores = match CorePair::select() {
        Ok(cores) => cores,
        Err(reason) => {
            output::print_stderr(&format!("skipping the part load, which pins nodes to two cores: {reason}"));
            return Ok(());
        }
    };
    cores.pin_to(cores.first)?;
    let run = async |fleet: &mut Fleet| {
        LoadTest { fleet, arguments, cores: &cores, has_followers: false }.run_rounds().await
    };
    let rounds = runner.with_fleet(MEMBER_COUNT, arguments.member_slot_count(), run).await?;

    let rate_row = |name, select: fn(&Round) -> PutRate, setup: String| {
        let rates: Samples = rounds.iter().map(|round| select(round).per_second).collect();
        let failed: u64 = rounds.iter().map(|round| select(round).failed_requests).sum();
        let failures = if failed == 0 { String::new() } else { format!("; {failed} failed") };
        ResultRow::new(name, rates.median(), "a second").with_note(setup + &failures)
    };
    let setup = format!(
        "{} clients and {MEMBER_COUNT} members on core {}, {} keys, {}",
        arguments.clients,
        cores.first,
        arguments.keys,
        arguments.durability.as_str()
    );
    emit(rate_row("PUTs without followers", |round| round.without_followers, setup))?;
    let slots_used = rounds.iter().map(|round| round.with_followers.slots_used).min().unwrap_or(0);
    let setup = format!(
        "{} followers on core {}, at least {slots_used} connected after each round",
        arguments.member_slot_count(),
        cores.second
    );
    emit(rate_row("PUTs with followers", |round| round.with_followers, setup))?;
    let ratios: Samples = rounds
        .iter()
        .map(|round| round.with_followers.per_second / round.without_followers.per_second)
        .collect();
    emit(ResultRow::new("PUT rate ratio", ratios.median(), "times").with_note(ratios.describe_rounds(2)))
}

struct LoadTest<'a> {
    fleet: &'a mut Fleet,
    arguments: &'a FleetArgs,
    cores: &'a CorePair,
    has_followers: bool,
}

impl LoadTest<'_> {
    async fn run_rounds(&mut self) -> Result<Vec<Round>, CliError> {
        self.fleet.start_members_with_keys(self.arguments).await?;
        let mut rounds = Vec::new();
        for number in 1..=self.arguments.rounds {
            output::print_stderr(&format!(
                "measuring the PUT rate: round {number} of {}",
                self.arguments.rounds
            ));
            // The order reverses in every round, so that a drift in the members' speed favors neither rate.
            let starts_with_followers = self.has_followers;
            let first = self.measure_put_rate().await?;
            self.toggle_followers().await?;
            let second = self.measure_put_rate().await?;
            let (with_followers, without_followers) =
                if starts_with_followers { (first, second) } else { (second, first) };
            rounds.push(Round { without_followers, with_followers });
        }
        Ok(rounds)
    }

    /// Stops the followers if they are running, and otherwise starts one for each slot of each member.
    async fn toggle_followers(&mut self) -> Result<(), CliError> {
        if self.has_followers {
            for index in self.fleet.followers.clone() {
                self.fleet.nodes.stop(index).await?;
            }
        } else {
            self.cores.pin_to(self.cores.second)?;
            for (index, member) in self.fleet.followers.clone().zip(self.fleet.members.clone().cycle()) {
                self.fleet.start_follower(index, member..member + 1, false)?;
            }
            self.cores.pin_to(self.cores.first)?;
        }
        self.has_followers = !self.has_followers;
        Ok(())
    }

    /// Waits until all running nodes are identical, and the members have the expected number of children.
    async fn settle(&mut self) -> Result<(), CliError> {
        let member = self.fleet.wait_members_identical().await?;
        if self.has_followers {
            self.fleet.wait_followers_identical(&member).await?;
        }
        let expected = if self.has_followers { u64::from(self.arguments.slots) } else { 0 };
        let goal = format!("each member to have {expected} followers");
        self.fleet
            .wait_for(&goal, self.fleet.members.clone(), async |node| {
                let used = node.followers().await?.slots.used;
                require(used == expected, || format!("it has {used}"))
            })
            .await
    }

    async fn measure_put_rate(&mut self) -> Result<PutRate, CliError> {
        self.settle().await?;
        let measurement = measure::measure(LoadSpec {
            hosts: self.fleet.nodes.hosts(self.fleet.members.clone())?,
            dataset: DATASET,
            key_count: self.arguments.keys,
            mix: OperationMix::only(Operation::Put),
            quorums: QuorumArgs::default(),
            clients: self.arguments.clients.into(),
            threads: 1,
            rate: None,
            stop_condition: StopCondition::after(Duration::from_secs(self.arguments.load_seconds)),
        })
        .await?;
        let (per_second, failed_requests) =
            (measurement.requests_per_second(), measurement.stats.error_count());
        if per_second == 0.0 {
            let reason = format!("{failed_requests} requests to the members failed");
            return Err(self.fleet.node_error(0, "no PUT succeeded", &reason).await);
        }
        self.fleet.nodes.ensure_none_exited()?;
        let mut slots_used = 0;
        for index in self.fleet.members.clone() {
            slots_used += self.fleet.client(index)?.followers().await?.slots.used;
        }
        // The rate counts only if the followers receive everything that was written.
        self.settle().await?;
        Ok(PutRate { per_second, failed_requests, slots_used })
    }
}
