//! Simulates the [reads that precede writes](gossip::policy::write_reads).
//!
//! The check `shown` verifies that such a write acts on all that a majority had confirmed before it started.

use std::time::Duration;

use gossip::core::{CoreResponse, Event, QuorumRead};
use gossip::policy::write_groups::{GroupedRequest, form_groups, needs_single_request, results_of};
use gossip::policy::write_reads::{confirms_expiry, known_writes, read_level, result_of_single_read};
use gossip::quorum::QuorumError;
use gossip::rules::{Rule, Rules};
use model::{HowMany, Key};

use crate::checks::ReadExpectation;
use crate::client::{self, Op, OpKind, OpRequest, ReceivedContextToken, RequestOptions, request_timeout};
use crate::host::HostId;
use crate::quorum::PendingOp;
use crate::world::World;

/// A write that waits for its reads.
#[derive(Debug)]
pub(crate) struct ReadingWrite {
    op: Op,
    key: Key,
    context_token: Option<ReceivedContextToken>,
    level: HowMany,
    deadline: Duration,
    /// Each key that is read, with the writes that its entry must have afterwards.
    expectations: Vec<(Key, ReadExpectation)>,
    /// The keys that still need single requests, of which the last is in flight. It is empty while the group is.
    singles: Vec<Key>,
    /// The later writes that use this read, which only a disabled `Rule::ShareOnlyUnsentReads` allows.
    sharers: Vec<ReadingWrite>,
}

/// Returns the keys that a request reads if it needs other members.
fn keys_to_read(kind: OpKind, request: OpRequest<'_>) -> Vec<Key> {
    match kind {
        OpKind::Get | OpKind::GetAll | OpKind::Decided(_) | OpKind::ChangeQuota(..) => Vec::new(),
        OpKind::PutBatch(_, count) => (0..count).map(client::key).collect(),
        OpKind::Typed(_) => vec![request.key.clone()],
        _ if request.sent_context_token().is_some() => Vec::new(),
        _ => vec![request.key.clone()],
    }
}

impl World {
    /// Executes a request. A write that needs other members first merges their entries.
    pub(crate) fn read_and_execute(&mut self, op: Op, key: Key, context_token: Option<ReceivedContextToken>) {
        let Op { host, kind, options, .. } = op;
        let keys =
            keys_to_read(kind, OpRequest { host, key: &key, context_token: context_token.as_ref(), options });
        let needs_others = self.required_members(host, options).is_ok_and(|required| required > 1);
        if keys.is_empty() || !needs_others || !self.accepts_writes(host) {
            return self.execute_on_key(op, key, context_token);
        }
        let Some(member) = self.hosts.get(&host).and_then(|host| host.member()) else { return };
        let member_count = member.status.as_ref().map_or(1, |status| status.members.len());
        let w = options.map_or(HowMany::ONE, |options| options.quorum);
        let level = read_level(w, member_count, self.core_config.rules);
        let promised_count = read_level(w, member_count, Rules::default()).of(member_count);
        let timeout = request_timeout(options);
        let reads = keys.iter().map(|key| GroupedRequest {
            key: key.clone(),
            item: known_writes(key, &member.store),
            quorum: level,
            timeout,
            trace: None,
            waiter: (),
        });
        // The batches of a plan are small enough for one group.
        let Some((group, _)) = form_groups(reads).pop() else { return };
        let expectations =
            keys.iter().map(|key| (key.clone(), self.read_expectation(host, key, promised_count)));
        let write = ReadingWrite {
            expectations: expectations.collect(),
            op,
            key,
            context_token,
            level,
            deadline: self.now + timeout,
            singles: Vec::new(),
            sharers: Vec::new(),
        };
        if level == HowMany::ONE {
            return self.execute_after_reads(write);
        }
        if !self.core_config.rules.is_enabled(Rule::ShareOnlyUnsentReads) {
            for pending in self.pending_ops.values_mut() {
                if let PendingOp::WriteReads(sent) = pending
                    && (sent.op.host, &sent.key) == (host, &write.key)
                {
                    return sent.sharers.push(write);
                }
            }
        }
        let reply = self.register_pending_op(PendingOp::WriteReads(Box::new(write)));
        self.schedule_core_event(host, group.into_event(reply));
    }

    pub(crate) fn handle_write_reads(&mut self, mut write: ReadingWrite, response: CoreResponse) {
        let host = write.op.host;
        match self.record_read_results(&mut write, response) {
            Ok(()) => {}
            Err(QuorumError::NoMajority(_)) => {
                self.check_majority_is_missing(host);
                let write = ReadingWrite { expectations: Vec::new(), level: HowMany::ONE, ..write };
                return self.execute_after_reads(write);
            }
            Err(error) => {
                return self
                    .trace
                    .log(self.now, || format!("client {:?}: the read failed: {error}", write.op));
            }
        }
        let Some(key) = write.singles.last().cloned() else { return self.execute_after_reads(write) };
        let quorum = write.level;
        let timeout = write.deadline.saturating_sub(self.now);
        let reply = self.register_pending_op(PendingOp::WriteReads(Box::new(write)));
        let read = QuorumRead { reply, key, client_context: None, quorum, timeout, trace: None };
        self.schedule_core_event(host, Event::QuorumRead(Box::new(read)));
    }

    /// The check `copies` also verifies that no write gives up on the majority of a cluster without faults.
    pub(crate) fn check_majority_is_missing(&mut self, host: HostId) {
        if self.expects_majorities {
            self.record_check(
                "copies",
                Err(format!("{host} has stopped waiting for a majority, although all members answer")),
            );
        }
    }

    fn record_read_results(
        &self,
        write: &mut ReadingWrite,
        response: CoreResponse,
    ) -> Result<(), QuorumError> {
        if let Some(key) = write.singles.pop() {
            let member = self.hosts.get(&write.op.host).and_then(|host| host.member());
            return result_of_single_read(response, &key, &member.ok_or(QuorumError::Unavailable)?.store);
        }
        for ((key, _), result) in write.expectations.iter().zip(results_of(response)) {
            if needs_single_request(result, write.deadline.saturating_sub(self.now)) {
                write.singles.push(key.clone());
            } else {
                result?;
            }
        }
        Ok(())
    }

    fn execute_after_reads(&mut self, write: ReadingWrite) {
        let ReadingWrite { op, key, context_token, deadline, expectations, level, sharers, .. } = write;
        for (key, expectation) in &expectations {
            let member = self.hosts.get(&op.host).and_then(|host| host.member());
            if let Some(Ok(entry)) = member.map(|member| member.store.get(key)) {
                self.check_quorum_read(op.host, key, expectation, entry.as_ref());
            }
        }
        let timeout = deadline.saturating_sub(self.now);
        let options = op.options.map(|options| RequestOptions { timeout, ..options });
        let status = self.hosts.get(&op.host).and_then(|host| host.member()?.status.as_ref());
        self.is_expiry_confirmed = status.is_some_and(|status| confirms_expiry(level, status));
        self.execute_on_key(Op { options, ..op }, key, context_token);
        self.is_expiry_confirmed = false;
        sharers.into_iter().for_each(|sharer| self.execute_after_reads(sharer));
    }
}
