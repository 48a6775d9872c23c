//! Simulates client requests that wait for other members. This mirrors the production driver's use of
//! [`gossip::quorum`]. The *core* is a node's protocol state machine. A *rumor* is a gossip message that
//! spreads a new write.

use std::time::Duration;

use gossip::core::{CoreResponse, Event, QuorumWrite, ReplyId};
use gossip::policy::write_groups::{
    GroupedRequest, fits_group, form_groups, needs_single_request, results_of,
};
use gossip::quorum::QuorumError;
use gossip::rules::Rule;
use model::{Dot, Entry, HowMany, Key};
use requests::{TooFewMembers, required_members};

use crate::checks::ReplicationExpectation;
use crate::client::{ReceivedContextToken, RequestOptions};
use crate::host::HostId;
use crate::reads::PendingRead;
use crate::world::{SimEvent, World};
use crate::write_reads::ReadingWrite;

/// The replication that a write requires once it is durable at its coordinator.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationRequirement {
    /// The consistency level: the number of members that must store the write, including the coordinator.
    pub(crate) quorum: HowMany,
    pub(crate) deadline: Duration,
    pub(crate) entry: Entry,
    /// How many data losses the simulator had recorded at the time of the write (`Ledger::data_loss_count`).
    pub(crate) data_loss_count: u64,
}

/// A write that is waiting for other members to store it.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    key: Key,
    entry: Entry,
    quorum: HowMany,
    deadline: Duration,
    /// What the checks need in order to verify that as many disks have the write as the response claims.
    expectation: Option<ReplicationExpectation>,
    /// The context token that the client receives if the write succeeds.
    context_token: Option<ReceivedContextToken>,
}

/// A client request that is waiting for other members.
#[derive(Debug)]
pub(crate) enum PendingOp {
    Write(Box<PendingWrite>),
    Group(Vec<PendingWrite>),
    Read(Box<PendingRead>),
    /// The reads that precede a write.
    WriteReads(Box<ReadingWrite>),
}

impl World {
    /// Returns the number of members that the request needs according to the node's membership, or an error
    /// if too few are available.
    pub(crate) fn required_members(
        &self,
        host: HostId,
        options: Option<RequestOptions>,
    ) -> Result<usize, TooFewMembers> {
        let quorum = options.map_or(HowMany::ONE, |options| options.quorum);
        let status =
            self.hosts.get(&host).and_then(|host| host.member()).and_then(|member| member.status.as_ref());
        status.map_or(Ok(1), |status| required_members(status, quorum))
    }

    /// Registers a waiting request and returns the ID that the core's response will carry.
    pub(crate) fn register_pending_op(&mut self, op: PendingOp) -> ReplyId {
        self.last_reply_id += 1;
        let reply = ReplyId(self.last_reply_id);
        self.pending_ops.insert(reply, op);
        reply
    }

    /// Queues an event for the host's core. The event is delivered after the current one, at the same
    /// simulated time.
    pub(crate) fn schedule_core_event(&mut self, host: HostId, event: Event) {
        // The event is dropped if the host's epoch changes first, for example because the node restarts.
        let (now, epoch) = (self.now, self.epoch_of(host));
        self.event_queue.push(now, SimEvent::CoreEvent { host, epoch, event: Box::new(event) });
    }

    /// Starts to replicate a write that is durable at its coordinator. The write is not also gossiped as a
    /// rumor, because the replication requests already deliver it to the other members. `dot` is the ID of
    /// the write, or `None` for a delete that needed no ID.
    pub(crate) fn start_replication(
        &mut self,
        host: HostId,
        key: Key,
        dot: Option<Dot>,
        replication: ReplicationRequirement,
        context_token: Option<ReceivedContextToken>,
    ) {
        let ReplicationRequirement { quorum, deadline, entry, data_loss_count } = replication;
        let expectation =
            dot.and_then(|dot| self.replication_expectation(host, dot, quorum, data_loss_count));
        let pending = PendingWrite { key, entry, quorum, deadline, expectation, context_token };
        let member = self.hosts.get(&host).and_then(|host| host.member());
        if member.is_some_and(|member| fits_group(&pending.key, &pending.entry, &member.store)) {
            self.durable_writes.push(pending);
        } else {
            self.send_single_request(host, pending);
        }
    }

    /// Replicates the writes that have just become durable on `host`, in groups.
    pub(crate) fn submit_durable_writes(&mut self, host: HostId) {
        let now = self.now;
        let writes = self.durable_writes.drain(..).map(|pending| GroupedRequest {
            key: pending.key.clone(),
            item: pending.entry.clone(),
            quorum: pending.quorum,
            timeout: pending.deadline.saturating_sub(now),
            trace: None,
            waiter: pending,
        });
        for (group, waiters) in form_groups(writes) {
            let reply = self.register_pending_op(PendingOp::Group(waiters));
            self.schedule_core_event(host, group.into_event(reply));
        }
    }

    /// The new request counts the members that the coordinator knows now, which may include one that joined after the group.
    fn repeat_as_single_request(&mut self, host: HostId, mut pending: PendingWrite) {
        pending.expectation =
            pending.expectation.and_then(|earlier| self.repeated_expectation(host, &earlier));
        self.send_single_request(host, pending);
    }

    fn send_single_request(&mut self, host: HostId, pending: PendingWrite) {
        let key = pending.key.clone();
        let entry = pending.entry.clone();
        let quorum = pending.quorum;
        let timeout = pending.deadline.saturating_sub(self.now);
        let reply = self.register_pending_op(PendingOp::Write(Box::new(pending)));
        let request = QuorumWrite { reply, key, entry, quorum, timeout, trace: None };
        self.schedule_core_event(host, Event::QuorumWrite(Box::new(request)));
    }

    fn complete_write(&mut self, host: HostId, pending: PendingWrite, result: Result<(), QuorumError>) {
        let PendingWrite { key, entry, expectation, context_token, .. } = pending;
        if result.is_err()
            && !self.core_config.rules.is_enabled(Rule::ApplyWriteOnce)
            && let Some(written) = entry.winner()
        {
            self.put(host, &key, written.value().clone(), None);
        }
        if matches!(result, Ok(()) | Err(QuorumError::NoMajority(_))) {
            context_token.into_iter().for_each(|context_token| self.remember_context_token(context_token));
        }
        if matches!(result, Err(QuorumError::NoMajority(_))) {
            self.check_majority_is_missing(host);
        }
        match result {
            Ok(()) => {}
            // The write has already been sent to the other members, so it needs no rumor.
            Err(QuorumError::TooFewResponses(_)) => {}
            // The write may not have been sent to any member, so it must be spread as a rumor.
            Err(_) => self.queue_written_key(host, key.clone()),
        }
        if let Some(expectation) = expectation {
            self.check_reported_replica_count(host, &key, &expectation, result);
        }
    }

    /// Completes the client request that waits for this response. Responses to operator requests are ignored.
    pub(crate) fn handle_core_response(&mut self, host: HostId, reply: ReplyId, response: CoreResponse) {
        match (self.pending_ops.remove(&reply), response) {
            (Some(PendingOp::Write(pending)), CoreResponse::Write(result)) => {
                self.complete_write(host, *pending, result);
            }
            (Some(PendingOp::Group(waiters)), response) => {
                for (pending, result) in waiters.into_iter().zip(results_of(response)) {
                    match needs_single_request(result, pending.deadline.saturating_sub(self.now)) {
                        true => self.repeat_as_single_request(host, pending),
                        false => self.complete_write(host, pending, result),
                    }
                }
            }
            (Some(PendingOp::Read(pending)), CoreResponse::Read(Ok(stored_entry))) => {
                self.complete_quorum_read(host, *pending, stored_entry.as_ref());
            }
            (Some(PendingOp::Read(pending)), CoreResponse::ReadLargeEntry) => {
                let member = self.hosts.get(&host).and_then(|host| host.member());
                if let Some(Ok(stored_entry)) = member.map(|member| member.store.get(&pending.key)) {
                    self.complete_quorum_read(host, *pending, stored_entry.as_ref());
                }
            }
            (None, CoreResponse::Decision(result)) => self.handle_decision(host, reply, result),
            (Some(PendingOp::WriteReads(write)), response) => self.handle_write_reads(*write, response),
            _ => {}
        }
    }
}
