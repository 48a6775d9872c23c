//! Scenarios for the rounds of one key: promises, open proposals and retries.

use std::time::Duration;

use gossip::rules::Rule;

use super::super::{Scenario, h, partition, secs, without_clock_check};
use super::{INDEFINITELY, KEY, ROUND_TIME, crash, hold, scripted};
use crate::checks::Violation;
use crate::client::{OpRequest, key};
use crate::decisions::DecidedOp;
use crate::fault::{Fault, RoundStep};
use crate::typed::TypedOp;
use crate::world::{SimConfig, World};

pub(in crate::scenarios) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::KeepPromises,
        description: "A delayed proposal reaches a voter that has since promised a higher ballot. If the voter accepted it, \
                      both coordinators would create the key.",
        configure: scripted,
        script: proposal_arrives_after_higher_promise,
    },
    Scenario {
        rule: Rule::BuildOnHighestOpenProposal,
        description: "A majority accepts a proposal, but the votes are delayed. A second coordinator must build on that \
                      proposal, or both would create the key.",
        configure: scripted,
        script: rival_finds_chosen_proposal,
    },
    Scenario {
        rule: Rule::VoteOnlyWhenDurable,
        description: "A voter crashes before its slot is flushed. If its vote had counted, it would then help a second \
                      coordinator to create the same key.",
        configure: scripted,
        script: voter_crashes_before_flush,
    },
    Scenario {
        rule: Rule::StartRenewsPromises,
        description: "A voter restarts after a promise. If it then served a coordinator with a slow clock and a lower ballot, \
                      both coordinators would create the key.",
        configure: scripted_with_wrong_clock,
        script: |world| {
            voter_restarts_after_promise(world, Fault::ClockJump { host: h(1), delta_ms: -60_000 })
        },
    },
    Scenario {
        rule: Rule::DistantPromiseIsDurable,
        description: "A voter promises the ballot of a coordinator whose clock is far ahead, and restarts. If it forgot the \
                      promise, a second coordinator would create the same key.",
        configure: scripted_with_wrong_clock,
        script: |world| {
            voter_restarts_after_promise(world, Fault::ClockJump { host: h(2), delta_ms: 20_000 })
        },
    },
    Scenario {
        rule: Rule::StoreOnlyChosenProposals,
        description: "A proposal reaches no other member and loses. If its coordinator had stored it, the key would have two \
                      values.",
        configure: scripted,
        script: loser_retries,
    },
    Scenario {
        rule: Rule::IgnoreSettledProposals,
        description: "A coordinator retries while its slot still has a proposal that has lost. If it built on that proposal, \
                      the key would be created twice.",
        configure: scripted,
        script: loser_retries,
    },
    Scenario {
        rule: Rule::ProposalsHaveOwnWriter,
        description: "A member takes a plain write while its own proposal is open. Under the same writer ID, the plain write \
                      would erase the conditional one without having seen it.",
        configure: scripted,
        script: plain_write_overtakes_proposal,
    },
    Scenario {
        rule: Rule::CompleteOpenProposalFirst,
        description: "A coordinator stores its write and is cut off. A linearizable read at the other members must complete \
                      the proposal, or it would miss a write that has taken effect.",
        configure: scripted,
        script: read_finds_open_proposal,
    },
    Scenario {
        rule: Rule::RetryFindsOwnAttempt,
        description: "A majority accepts an increment, but its coordinator gets no votes and retries. Unless it recognized its \
                      first attempt, the increment would count twice.",
        configure: scripted,
        script: coordinator_retries_chosen_increment,
    },
    Scenario {
        rule: Rule::DecidedIncrementsHaveOwnContribution,
        description: "A member takes a plain increment while a decided one is open. If both changed the same contribution, \
                      one of them would be lost.",
        configure: scripted,
        script: plain_increment_overtakes_proposal,
    },
    Scenario {
        rule: Rule::DecidedWriteWaitsForCopies,
        description: "A coordinator is cut off as it stores a chosen proposal. If it responded, a later plain write would not \
                      find the acknowledged value in the stores of a majority.",
        configure: scripted,
        script: copies_are_delayed,
    },
];

const INCREMENT: DecidedOp = DecidedOp::Typed(TypedOp::Increment(None));

fn scripted_with_wrong_clock(config: &mut SimConfig) {
    scripted(config);
    without_clock_check(config);
}

fn proposal_arrives_after_higher_promise(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(1, 2), hold(1, 3), hold(2, 1)])?;
    world.create(2)?;
    world.at_step(2, RoundStep::Propose, &[hold(2, 3)])?;
    world.release(1, 3);
    world.run_for(ROUND_TIME)?;
    world.finish_script()
}

fn rival_finds_chosen_proposal(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(1, 3), hold(2, 1), hold(3, 1)])?;
    let rival = world.create(3)?;
    world.await_response(rival)?;
    world.release(2, 1);
    world.run_for(ROUND_TIME)?;
    world.finish_script()
}

fn voter_crashes_before_flush(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(
        1,
        RoundStep::Propose,
        &[hold(1, 3), Fault::HungDisk { host: h(2), duration: 3 * ROUND_TIME }],
    )?;
    world.inject(&partition(&[1], INDEFINITELY));
    world.inject(&crash(2, 3 * ROUND_TIME, /* power_loss */ false));
    world.run_for(secs(1))?;
    let rival = world.create(3)?;
    world.await_response(rival)?;
    world.finish_script()
}

/// Host 3 promises the ballot of host 2, whose proposal later reaches only host 1. `clock_fault` gives host 1 the lower ballot.
fn voter_restarts_after_promise(world: &mut World, clock_fault: Fault) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.inject(&clock_fault);
    world.run_for(secs(1))?;
    world.inject(&hold(2, 1));
    world.inject(&hold(1, 2));
    world.create(2)?;
    world.at_step(
        2,
        RoundStep::Propose,
        &[hold(2, 3), hold(3, 2), crash(3, ROUND_TIME, /* power_loss */ false)],
    )?;
    world.run_for(ROUND_TIME)?;
    let rival = world.create(1)?;
    world.run_until(Duration::from_millis(900), |world| world.response(rival).is_some())?;
    world.release(2, 1);
    world.release(1, 2);
    world.run_for(ROUND_TIME)?;
    world.finish_script()
}

/// The proposal of host 1 loses against that of host 2. Host 1 learns of that from the promise of host 3.
fn loser_retries(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    let loser = world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(1, 2), hold(1, 3), hold(2, 1)])?;
    let winner = world.create(2)?;
    world.await_response(winner)?;
    // The other members remove their settled slots.
    world.run_for(Duration::from_millis(200))?;
    world.release(1, 3);
    world.await_response(loser)?;
    world.finish_script()
}

fn plain_write_overtakes_proposal(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(3, 1)])?;
    world.put_acked(h(1), KEY, "plain", None)?;
    world.finish_script()
}

fn read_finds_open_proposal(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Store, &[hold(1, 2), hold(1, 3)])?;
    let read = world.send_decided(3, DecidedOp::Read, None)?;
    world.await_response(read)?;
    world.finish_script()
}

fn coordinator_retries_chosen_increment(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.send_decided(1, INCREMENT, None)?;
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(3, 1)])?;
    world.run_for(Duration::from_millis(1_500))?;
    world.finish_script()
}

fn plain_increment_overtakes_proposal(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    let first = world.send_decided(1, INCREMENT, None)?;
    world.await_response(first)?;
    world.send_decided(1, INCREMENT, None)?;
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(3, 1)])?;
    let request = OpRequest { host: h(1), key: &key(KEY), context_token: None, options: None };
    world.execute_typed_op(request, TypedOp::Increment(None));
    world.finish_script()
}

fn copies_are_delayed(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Store, &[hold(1, 2), hold(1, 3)])?;
    world.finish_script()
}
