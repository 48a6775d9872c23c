//! Scenarios in which garbage collection meets an open proposal.

use std::time::Duration;

use gossip::rules::Rule;
use gossip::stability::STEP_MS;
use model::Hlc;

use super::super::{Scenario, h, partition, secs};
use super::{INDEFINITELY, KEY, ROUND_TIME, crash, hold, scripted, steady_network};
use crate::checks::Violation;
use crate::client::{Condition, key};
use crate::decisions::DecidedOp;
use crate::fault::{Fault, RoundStep};
use crate::world::World;

pub(in crate::scenarios) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::MarkNeverExpires,
        description: "A lock expires while a member with an older, losing proposal is cut off. If the lock's mark expired too, \
                      that proposal would take effect, with a lower fencing token.",
        configure: steady_network,
        script: winner_expires_before_loser_returns,
    },
    Scenario {
        rule: Rule::ForgottenAttemptIsUnknown,
        description: "A coordinator waits for lost votes until the watermark has passed its losing attempt. The entry then \
                      covers that attempt, and the coordinator would report it as the winner.",
        configure: steady_network,
        script: watermark_passes_lost_attempt,
    },
    Scenario {
        rule: Rule::PublicationWaitsForSlots,
        description: "The members publish their progress while the vote on a proposal is delayed. If the watermark passed the \
                      proposal, its write would be acknowledged and discarded.",
        configure: scripted,
        script: members_publish_during_proposal,
    },
    Scenario {
        rule: Rule::RefuseEarlierRunOfCoordinator,
        description: "A coordinator sends a proposal and loses its slot in a crash. If a voter accepted the delayed proposal \
                      after its own next publication, the write would take effect below the watermark.",
        configure: scripted,
        script: proposal_outlives_its_coordinator,
    },
    Scenario {
        rule: Rule::PublicationVoidsBallots,
        description: "The members publish their progress while a promise is delayed. If the coordinator still used its ballot, \
                      the watermark would settle the chosen proposal, and a second coordinator would win too.",
        configure: scripted,
        script: members_publish_during_prepare,
    },
    Scenario {
        rule: Rule::ProposalsPassRumorFilter,
        description: "A coordinator gets its vote after another member has completed its write, and after that write has been \
                      deleted and purged. If it stored the proposal unfiltered, the deleted value would return.",
        configure: |config| {
            scripted(config);
            config.core.purge_grace = ROUND_TIME;
        },
        script: vote_arrives_after_purge,
    },
    Scenario {
        rule: Rule::SettleAbandonedSlots,
        description: "A coordinator crashes after its proposal has reached one voter, and nobody uses the key again. Unless \
                      that voter settled its slot, garbage collection would stop on all members.",
        configure: steady_network,
        script: coordinator_abandons_proposal,
    },
];

/// How long before a publication a script starts its request.
const LEAD_TIME: Duration = Duration::from_millis(200);

impl World {
    /// Runs until `LEAD_TIME` before the members publish, and returns the time up to which they then do.
    fn approach_publication(&mut self) -> Result<Hlc, Violation> {
        self.run_past_next_publication(ROUND_TIME)?;
        // Idle members would not publish.
        self.put_acked(h(3), KEY + 1, "other", None)?;
        self.sync_all_pairs(&Vec::from_iter(self.hosts.keys().copied()))?;
        let step = Duration::from_millis(STEP_MS);
        let into_step = Duration::from_nanos((self.now().as_nanos() % step.as_nanos()) as u64);
        self.run_for(step - into_step - LEAD_TIME)?;
        let wall_ms = self.hosts.get(&h(1)).map_or(0, |host| host.wall_clock.unix_ms(self.now()));
        Ok(Hlc::new(wall_ms.next_multiple_of(STEP_MS), 0))
    }

    /// Runs a session between host 3 and each of `peers` in turn, so that host 3 relays between the other two.
    fn relay_sessions(&mut self, peers: &[u16]) -> Result<(), Violation> {
        peers.iter().try_for_each(|peer| self.run_session(h(3), h(*peer)))
    }
}

fn winner_expires_before_loser_returns(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[partition(&[1], INDEFINITELY)])?;
    let winner = world.send_decided(2, DecidedOp::Put(2, Some(secs(1))), Some(Condition::IfNoneMatch))?;
    world.await_response(winner)?;
    // Writes keep the expiry horizon moving.
    for _ in 0..6 {
        world.put_acked(h(2), KEY + 1, "other", None)?;
        world.run_for(secs(10))?;
    }
    Ok(())
}

fn watermark_passes_lost_attempt(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    let loser = world.create(1)?;
    // Each lost round doubles the timeout, so the last one lasts for half a minute.
    let steps = [RoundStep::Propose].into_iter().chain([RoundStep::Prepare; 5]);
    for (index, step) in steps.enumerate() {
        world.at_step(1, step, &[hold(1, 2), hold(1, 3)])?;
        if index == 5 {
            let winner = world.create(2)?;
            world.await_response(winner)?;
        }
        world.lose_rounds(1, 2);
        world.lose_rounds(1, 3);
    }
    world.wait_for_watermark_past_last_write(h(2))?;
    world.run_for(secs(1))?;
    world.put_acked(h(2), KEY, "later", None)?;
    world.await_response(loser)
}

fn members_publish_during_proposal(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.approach_publication()?;
    let reply = world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(1, 3)])?;
    world.lose_rounds(1, 3);
    world.run_for(LEAD_TIME)?;
    world.relay_sessions(&[1, 2, 1, 2, 1, 2, 1])?;
    world.end_all_faults();
    // Replicas that discard the write do not confirm its copies, so the response may take the whole timeout.
    world.run_until(secs(125), |world| world.ledger.decided_responses.contains_key(&reply))?;
    world.finish_script()
}

fn proposal_outlives_its_coordinator(world: &mut World) -> Result<(), Violation> {
    world.start_voters(4)?;
    let published = world.approach_publication()?;
    world.create(1)?;
    let broken_link = Fault::PartitionPair { a: h(1), b: h(2), duration: INDEFINITELY };
    let faults = [broken_link.clone(), hold(1, 3), hold(1, 4), crash(1, ROUND_TIME, /* power_loss */ true)];
    world.at_step(1, RoundStep::Propose, &faults)?;
    world.discard(1, 3);
    world.discard(1, 4);
    world.run_for(secs(1))?;
    // Host 4 is the last to learn of the restart, so its publication completes the watermark.
    for peer in [1, 2, 4].repeat(6) {
        if world.current_watermark(h(3)) < published {
            world.relay_sessions(&[peer])?;
        }
    }
    if world.current_watermark(h(2)) >= published {
        return world.scenario_error("the voter has learned the watermark too early");
    }
    world.end_fault(&broken_link);
    world.run_for(ROUND_TIME)?;
    let read = world.send_decided(2, DecidedOp::Read, None)?;
    world.await_response(read)?;
    world.finish_script()
}

fn members_publish_during_prepare(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.approach_publication()?;
    world.create(1)?;
    world.at_step(1, RoundStep::Prepare, &[hold(2, 1), hold(1, 3)])?;
    world.lose_rounds(1, 3);
    world.run_for(LEAD_TIME)?;
    // Each member has now published enough for the watermark, but none has all three publications.
    world.relay_sessions(&[1, 2, 1])?;
    world.release(2, 1);
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(1, 3)])?;
    world.lose_rounds(1, 3);
    world.relay_sessions(&[1, 2, 1])?;
    world.inject(&hold(1, 3));
    let rival = world.create(3)?;
    world.await_response(rival)?;
    world.finish_script()
}

fn vote_arrives_after_purge(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.approach_publication()?;
    world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(2, 1), hold(1, 3)])?;
    let read = world.send_decided(3, DecidedOp::Read, None)?;
    world.await_response(read)?;
    world.lose_rounds(1, 3);
    world.delete(h(3), &key(KEY), None);
    world.run_for(LEAD_TIME)?;
    world.relay_sessions(&[1, 2, 1, 2, 1, 2, 1])?;
    if !world.run_until(LEAD_TIME, |world| !world.has_record(h(1), &key(KEY)))? {
        return world.scenario_error("the tombstone was not purged");
    }
    world.finish_script()
}

fn coordinator_abandons_proposal(world: &mut World) -> Result<(), Violation> {
    world.start_voters(3)?;
    world.create(1)?;
    world.at_step(1, RoundStep::Propose, &[hold(1, 3), crash(1, secs(1), /* power_loss */ true)])?;
    world.discard(1, 3);
    Ok(())
}
