//! Scenarios for conditional writes, and the steps that their scripts share.
//!
//! A round times out after a second, and sooner if one of its connections breaks. Most scripts therefore hold frames for less
//! than that. They also start all anti-entropy sessions themselves, so that no entry spreads early.

pub(super) mod ballots;
pub(super) mod members;
#[cfg(test)]
mod progress;
pub(super) mod watermark;

use std::time::Duration;

use gossip::core::ReplyId;
use gossip::wire::{self, Frame};
use model::HowMany;

use super::{h, secs};
use crate::checks::Violation;
use crate::client::{Condition, OpRequest, RequestOptions, key};
use crate::decisions::{DecidedOp, Response};
use crate::disk::SurvivingWrites;
use crate::fault::{Fault, RoundStep, StepFault};
use crate::links::OneWayBreak;
use crate::world::{SimConfig, SimEvent, World};

/// The number of the key that all scripts use.
const KEY: u16 = 1;
/// The time in which a round completes if nothing holds it.
const ROUND_TIME: Duration = Duration::from_millis(15);
/// A fault with this duration lasts until the script or the run ends it.
const INDEFINITELY: Duration = secs(3_600);

/// Disables rumors and periodic sessions, and gives the network no latency tail.
fn scripted(config: &mut SimConfig) {
    super::manual_sessions(config);
    steady_network(config);
}

fn steady_network(config: &mut SimConfig) {
    config.network.tail_permille = 0;
}

/// Returns a fault that delays the frames from one host to another. Heartbeats still arrive.
fn hold(from: u16, to: u16) -> Fault {
    Fault::BreakOneWay { from: h(from), to: h(to), kind: OneWayBreak::Connections, duration: INDEFINITELY }
}

fn crash(host: u16, downtime: Duration, power_loss: bool) -> Fault {
    Fault::Crash {
        host: h(host),
        surviving: SurvivingWrites::Nothing,
        power_loss,
        downtime,
        new_address: false,
    }
}

impl World {
    /// Starts a cluster whose members are all connected, and whose watermark has passed their joins.
    fn start_voters(&mut self, count: u16) -> Result<(), Violation> {
        self.start_cluster(count)?;
        let hosts = Vec::from_iter((1..=count).map(h));
        for _ in 0..3 {
            self.run_past_next_publication(ROUND_TIME)?;
            self.sync_all_pairs(&hosts)?;
        }
        Ok(())
    }

    /// Sends a request that does not time out.
    fn send_decided(
        &mut self,
        host: u16,
        op: DecidedOp,
        condition: Option<Condition>,
    ) -> Result<ReplyId, Violation> {
        let options = Some(RequestOptions { quorum: HowMany::Default, timeout: secs(120), condition });
        self.decide(OpRequest { host: h(host), key: &key(KEY), context_token: None, options }, op)
            .or_else(|refusal| self.scenario_error(&format!("h{host} has {refusal}")))
    }

    /// Asks a host to create the key with the host's number as its value.
    fn create(&mut self, host: u16) -> Result<ReplyId, Violation> {
        self.send_decided(host, DecidedOp::Put(host.into(), None), Some(Condition::IfNoneMatch))
    }

    fn response(&self, reply: ReplyId) -> Option<Response> {
        self.ledger.decided_responses.get(&reply).copied()
    }

    fn await_response(&mut self, reply: ReplyId) -> Result<(), Violation> {
        self.wait_until("a request is decided", |world| world.response(reply).is_some())
    }

    /// Runs until the host has taken `step`, injects `faults` at that moment, and lets the other frames arrive.
    fn at_step(&mut self, host: u16, step: RoundStep, faults: &[Fault]) -> Result<(), Violation> {
        let arm =
            |fault: &Fault| StepFault { host: h(host), step, delay: Duration::ZERO, fault: fault.clone() };
        self.step_faults.extend(faults.iter().map(arm));
        if !self.run_until(secs(60), |world| world.step_faults.is_empty())? {
            return self.scenario_error(&format!("h{host} has not reached the step {step:?}"));
        }
        self.run_for(ROUND_TIME)
    }

    /// Delivers the frames that [`hold`] has delayed.
    fn release(&mut self, from: u16, to: u16) {
        self.end_fault(&hold(from, to));
    }

    /// Ends a [`hold`], and loses its requests for votes. The coordinator does not notice, unlike with a reset.
    fn lose_rounds(&mut self, from: u16, to: u16) {
        for (id, conn) in &mut self.connections {
            if (conn.dialer, conn.acceptor) == (h(from), h(to)) {
                conn.in_flight.retain(|(_, bytes)| !matches!(wire::decode(bytes), Ok(Frame::VoteRequest(_))));
                let next_at = conn.in_flight.front().map_or(self.now, |(at, _)| *at);
                self.event_queue.push(next_at, SimEvent::Delivery { conn: *id });
            }
        }
        self.release(from, to);
    }

    /// Ends a [`hold`] by resetting the connection, so that its frames are lost.
    fn discard(&mut self, from: u16, to: u16) {
        self.net.firewalled_paths.remove(&(h(from), h(to)));
        let held =
            self.connections.iter().filter(|(_, conn)| (conn.dialer, conn.acceptor) == (h(from), h(to)));
        for id in held.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.break_connection(id, Some(h(to)), /* timed_out */ false);
        }
    }

    /// Ends all faults, lets the open requests finish, and enables periodic sessions.
    fn finish_script(&mut self) -> Result<(), Violation> {
        self.end_all_faults();
        self.run_for(secs(5))?;
        self.restart_with_automatic_sessions()
    }
}
