//! Simulates the RPCs of digest reads, the fast path of a quorum read (see [`gossip::policy::digest_reads`]).
//! The coordinator sends a hash (digest) of its entry to its peers, and they compare it with their own.
//!
//! If a digest differs or a peer is slow, the coordinator falls back to a *full read*, in which the protocol
//! core fetches the peers' entries. A slow digest read continues in parallel with the full read, and the
//! first of the two to finish answers the client.

use std::time::Duration;

use bytes::Bytes;
use gossip::core::{Event, ReplyId};
use gossip::policy::digest_reads::{DigestRead, DigestReadProgress, DigestResponder};
use gossip::quorum::{DigestCheck, entry_digest};
use model::{ClusterId, Entry, NodeId};

use crate::host::{HostId, Waiter};
use crate::quorum::PendingOp;
use crate::reads::PendingRead;
use crate::world::{SimEvent, World};

/// The time after which the production transport reports that an RPC is slow.
const SLOW_RPC_THRESHOLD: Duration = Duration::from_millis(15);

/// A digest read that is waiting for responses.
#[derive(Debug)]
pub(crate) struct PendingDigestRead {
    state: DigestRead,
    /// The entry that the client receives if all digests match.
    local_entry: Option<Entry>,
}

/// A digest request, or the response to it.
#[derive(Clone, Debug)]
pub(crate) struct DigestRpc {
    /// Identifies the client's read.
    reply: ReplyId,
    cluster: ClusterId,
    coordinator_node: NodeId,
    pub(crate) coordinator_host: HostId,
    /// The epoch of the coordinator's host, which changes with every restart. The coordinator drops the
    /// response if the epoch has changed since the request.
    coordinator_epoch: u64,
    peer_node: NodeId,
    pub(crate) peer_host: HostId,
    payload: Bytes,
}

impl World {
    /// Sends the digest requests of a pending read, or starts the full read if a digest read is impossible.
    pub(crate) fn start_digest_read(
        &mut self,
        host: HostId,
        reply: ReplyId,
        required_members: usize,
        local_entry: Option<Entry>,
    ) {
        let Some((state, requests)) =
            self.prepare_digest_read(host, reply, required_members, local_entry.as_ref())
        else {
            return self.start_full_read(host, reply);
        };
        if let Some(read) = self.pending_read_mut(reply) {
            read.digest_read = Some(PendingDigestRead { state, local_entry });
        }
        for request in requests {
            self.send_rpc(host, request.peer_host, request, SimEvent::DigestRequest);
        }
        let epoch = self.epoch_of(host);
        self.event_queue.push(self.now + SLOW_RPC_THRESHOLD, SimEvent::DigestReadSlow { host, epoch, reply });
    }

    fn prepare_digest_read(
        &self,
        host: HostId,
        reply: ReplyId,
        required_members: usize,
        local_entry: Option<&Entry>,
    ) -> Option<(DigestRead, Vec<DigestRpc>)> {
        let Some(PendingOp::Read(read)) = self.pending_ops.get(&reply) else { return None };
        let member = self.hosts.get(&host)?.member()?;
        let status = member.status.as_ref()?;
        let mut rng = self.rng_source.derive("digest read", [u64::from(host.0), reply.0]);
        let state = DigestRead::start(status, required_members, status.membership_version, &mut rng)?;
        let digest = entry_digest(&read.key, local_entry, &member.digest_key);
        let payload = DigestCheck { key: read.key.clone(), digest, trace: None }.encode();
        let build_request = |peer_node: &NodeId| {
            Some(DigestRpc {
                reply,
                cluster: member.cluster,
                coordinator_node: member.node,
                coordinator_host: host,
                coordinator_epoch: self.epoch_of(host),
                peer_node: *peer_node,
                peer_host: self.net.resolve(&member.outbound.get(peer_node)?.address)?,
                payload: payload.clone(),
            })
        };
        let requests = state.pending_peers().iter().map(build_request).collect::<Option<_>>()?;
        Some((state, requests))
    }

    /// Handles a request on the peer, which compares the digest with that of its own entry. The peer delays
    /// its response until the compared entry is durable.
    pub(crate) fn handle_digest_request(&mut self, request: DigestRpc) {
        let Some(member) = self.hosts.get(&request.peer_host).and_then(|host| host.member()) else { return };
        // The transport's handshake would reject a different node at the peer's address.
        if (member.cluster, member.node) != (request.cluster, request.peer_node) {
            return;
        }
        // `admit` returns `None` if the coordinator is not a member. Such a request gets no response.
        let admit = |status| DigestResponder::for_member(status, request.coordinator_node);
        let responder = member.status.as_deref().and_then(admit);
        let Some((responder, check)) = responder.zip(DigestCheck::decode(&request.payload)) else { return };
        let (payload, required_seq) = responder.respond(&check, &member.store, &member.digest_key);
        let response = Box::new(DigestRpc { payload, ..request });
        self.await_durable(response.peer_host, required_seq, Waiter::DigestResponse(response));
    }

    pub(crate) fn send_digest_response(&mut self, response: DigestRpc) {
        self.send_rpc(response.peer_host, response.coordinator_host, response, SimEvent::DigestResponse);
    }

    pub(crate) fn handle_digest_response(&mut self, response: &DigestRpc) {
        let DigestRpc { reply, coordinator_host: host, coordinator_epoch, peer_node, .. } = *response;
        if self.epoch_of(host) != coordinator_epoch {
            return;
        }
        let Some(status) = self.hosts.get(&host).and_then(|host| host.member()?.status.as_ref()) else {
            return;
        };
        let Some(PendingOp::Read(read)) = self.pending_ops.get_mut(&reply) else { return };
        let Some(mut digest_read) = read.digest_read.take() else { return };
        match digest_read.state.handle_response(peer_node, &response.payload, status) {
            DigestReadProgress::Waiting => read.digest_read = Some(digest_read),
            DigestReadProgress::NeedsFullRead => self.start_full_read(host, reply),
            DigestReadProgress::Matched => {
                self.finish_digest_read(host, reply, digest_read.local_entry.as_ref());
            }
        }
    }

    fn finish_digest_read(&mut self, host: HostId, reply: ReplyId, local_entry: Option<&Entry>) {
        let Some(PendingOp::Read(read)) = self.pending_ops.remove(&reply) else { return };
        self.trace.log(self.now, || format!("{host} finds that all digests of {} match", read.key));
        let has_full_read_started = read.unstarted_full_read.is_none();
        if has_full_read_started {
            self.schedule_core_event(host, Event::Cancel { reply });
        }
        self.complete_quorum_read(host, *read, local_entry);
    }

    fn send_rpc(
        &mut self,
        from: HostId,
        to: HostId,
        rpc: DigestRpc,
        to_event: fn(Box<DigestRpc>) -> SimEvent,
    ) {
        if !self.net.is_partitioned(from, to) {
            let delay = self.net.sample_delay(from, to, rpc.payload.len());
            self.event_queue.push(self.now + delay, to_event(Box::new(rpc)));
        }
    }

    pub(crate) fn pending_read_mut(&mut self, reply: ReplyId) -> Option<&mut PendingRead> {
        match self.pending_ops.get_mut(&reply)? {
            PendingOp::Read(read) => Some(read),
            PendingOp::Batch(_) => None,
        }
    }
}
