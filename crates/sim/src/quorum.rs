//! Keeps the client requests that wait for the core's response. The *core* is a node's protocol state machine.

use gossip::core::{CoreResponse, Event, ReplyId};
use model::HowMany;
use requests::{TooFewMembers, required_members};

use crate::client::RequestOptions;
use crate::host::HostId;
use crate::reads::PendingRead;
use crate::world::{SimEvent, World};
use crate::write_host::PendingBatch;

/// A client request that is waiting for other members.
#[derive(Debug)]
pub(crate) enum PendingOp {
    Read(Box<PendingRead>),
    Batch(PendingBatch),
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

    /// Returns whether any read or direct write is unanswered.
    pub(crate) fn has_pending_requests(&self) -> bool {
        let mut members = self.hosts.values().filter_map(|host| host.member());
        !self.pending_ops.is_empty() || members.any(|member| !member.writes.is_idle())
    }

    /// Completes the client request that waits for this response. Responses to operator requests are ignored.
    pub(crate) fn handle_core_response(&mut self, host: HostId, reply: ReplyId, response: CoreResponse) {
        match (self.pending_ops.remove(&reply), response) {
            (Some(PendingOp::Batch(mut pending)), response) => {
                if pending.deliver(&response) {
                    self.pending_ops.insert(reply, PendingOp::Batch(pending));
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
            _ => {}
        }
    }
}
