//! Routes frames and completed store operations to the state machines that handle them.
//!
//! A `Rule` is a safety rule that only the simulator can disable.

use model::{NodeId, WriterId};

use super::local::LocalNode;
use super::quorum::{ranges, replica};
use super::rumors::StoredRumor;
use super::{Core, Env, PendingOp, eviction, rumors};
use crate::quorum::KeyResponse;
use crate::repair::session::{AbortReason, SessionFrame};
use crate::wire::Frame;

impl Core {
    /// Dispatches a frame. `incarnation` identifies the run of the sender, and changes when it restarts.
    /// Frames from the previous run are dropped. A frame that carries the membership or its version may come
    /// from any node. Other frames are accepted only if both the sender and this node are members.
    pub(super) fn handle_frame(&mut self, from: NodeId, incarnation: WriterId, frame: Frame, env: Env<'_>) {
        if self.node.stopping || from == self.node.meta.node {
            return;
        }
        if self.peers.is_previous_incarnation(from, incarnation) {
            tracing::debug!(%from, "rejected a frame from a previous incarnation");
            return;
        }
        if frame == Frame::ExpiryRulesEnabled {
            return;
        }
        if let Frame::Zones(announcement) = frame {
            return self.handle_zones(from, incarnation, announcement, env);
        }
        // A restarted node may have been removed or restored from a backup, so it delays serving clients
        // until a peer responds (the startup wait). If anti-entropy sessions are enabled, a session ends that
        // wait. Otherwise any frame ends the wait, except for a `NotMember` abort.
        //
        // That abort means that this node may have been removed, so the wait must last until the peer's next
        // frame, which carries its membership. That frame can safely end the wait, because this node merges
        // the membership before it decides whether to serve clients.
        let is_not_member_abort =
            matches!(frame, Frame::Session { body: SessionFrame::Abort(AbortReason::NotMember), .. });
        if !is_not_member_abort && !self.node.config.sessions.enabled {
            self.node.finish_startup_wait();
        }
        if let Frame::Membership(announced) | Frame::MembershipUpdate(announced) = &frame {
            self.peers.try_superseded_address(from, announced, &mut self.node, env);
        }
        if let Frame::Membership(membership) = frame {
            return self.handle_membership(from, &membership, env);
        }
        if let Frame::MembershipVersions { members_version, contacts_version } = frame {
            return self.peers.handle_membership_version(
                from,
                members_version,
                contacts_version,
                &mut self.node,
                env,
            );
        }
        // Data may flow only between nodes that regard each other as members, so every frame is checked.
        // Tombstone garbage collection takes only members into account, and data from any other node could
        // resurrect deleted values (`Rule::MembershipVersionIsHash`, `Rule::ResyncAfterReconfiguration`).
        if !self.node.are_self_and_peer_members(from) {
            return reject_non_member(from, &frame, &mut self.node);
        }
        if !self.peers.is_current_incarnation(from, incarnation) {
            self.handle_peer_incarnation(from, incarnation, env);
        }
        self.record_received_frame(from, &frame, env.now.mono);
        self.handle_member_frame(from, frame, env);
    }

    fn handle_member_frame(&mut self, from: NodeId, frame: Frame, env: Env<'_>) {
        match frame {
            Frame::Membership(_)
            | Frame::MembershipVersions { .. }
            | Frame::ExpiryRulesEnabled
            | Frame::TypeSupportRequest(_)
            | Frame::TypeSupportResponse { .. }
            | Frame::FleetSummary(_)
            | Frame::Roster(_)
            | Frame::Zones(_)
            | Frame::History(_) => {}
            Frame::Link(message) => self.handle_link_message(from, message, env.now.mono),
            Frame::VerificationRequest(number) => {
                self.verifications.send_ages(from, number, &mut self.node, env)
            }
            Frame::VerificationAges(ages) => {
                if let Some(session) = self.repair.session_with(from) {
                    self.verifications.handle_ages(*ages, session, &self.node);
                }
            }
            Frame::DownloadClaim(claim) => self.sessions(env).handle_download_claim(from, claim),
            Frame::ClockRequest { sent_at_ms } => {
                self.node.send(from, Frame::ClockReading { sent_at_ms, wall_ms: env.now.wall_ms })
            }
            Frame::ClockReading { sent_at_ms, wall_ms } => {
                self.clock_check.handle_reading(from, sent_at_ms, wall_ms, env.now.mono)
            }
            Frame::CatchingUp(is_catching_up) => {
                self.catch_up.handle_announcement(from, is_catching_up);
                self.node.status_dirty = true;
            }
            Frame::MembershipUpdate(update) => {
                if self.peers.handle_membership_update(&update, &mut self.node, env) {
                    self.poll_membership_updates(env);
                }
            }
            Frame::Rumor(rumor) => rumors::handle_rumor(from, rumor, &mut self.node, &mut self.peers, env),
            Frame::PatchedRumor { rumor, patches } => {
                rumors::handle_patched_rumor(from, rumor, patches, &mut self.node, &mut self.peers, env)
            }
            Frame::EntryRequest(request) => {
                self.rumors.handle_entry_request(from, request, &mut self.node, &mut self.repair, env)
            }
            Frame::RelayRequest(request) => {
                rumors::handle_relay_request(request, &mut self.node, &mut self.repair, env)
            }
            Frame::RumorResponse { batch, duplicates } => self.rumors.handle_response(batch, &duplicates),
            // A *promise* is a vote for the eviction of a member.
            Frame::PromiseRequest(request) => {
                eviction::handle_promise_request(from, request, &mut self.node, &self.peers, env)
            }
            Frame::PromiseResponse(response) => self.evictions.handle_promise_response(from, &response),
            Frame::Session { id, body } => self.sessions(env).handle_session_frame(from, id, body),
            Frame::Goodbye => self.handle_goodbye(from, env),
            Frame::KeyRequest(request) => {
                self.with_quorum_coordinator(env, |_, cx| replica::handle_key_request(from, *request, cx))
            }
            Frame::KeyResponse { request_id, watermark, response } => {
                self.with_quorum_coordinator(env, |coordinator, cx| {
                    coordinator.handle_key_response(from, request_id, watermark, response, cx)
                });
            }
            Frame::BatchRequest(request) => {
                self.with_quorum_coordinator(env, |_, cx| replica::handle_batch_request(from, *request, cx))
            }
            Frame::BatchResponse { request_id, watermark, confirmed } => self
                .with_quorum_coordinator(env, |quorums, cx| {
                    quorums.handle_batch_response(from, request_id, watermark, confirmed, cx)
                }),
            Frame::BatchEntries(response) => self.with_quorum_coordinator(env, |quorums, cx| {
                quorums.handle_batch_entries(from, *response, cx)
            }),
            Frame::BatchKeys(response) => self
                .with_quorum_coordinator(env, |quorums, cx| quorums.handle_batch_keys(from, *response, cx)),
            Frame::VoteRequest(request) => {
                self.with_decisions(env, |decisions, _, cx| decisions.handle_vote_request(from, *request, cx))
            }
            Frame::VoteResponse(response) => {
                self.with_decisions(env, |decisions, _, cx| decisions.handle_votes(from, *response, cx))
            }
            Frame::RangeRequest(request) => ranges::handle_range_request(from, request, &mut self.node, env),
            Frame::RangeResponse { request_id, summary } => {
                self.range_requests.handle_response(from, request_id, summary, &mut self.node)
            }
        }
    }

    /// Continues the operation `op` after the store has merged or quarantined its entries. (Quarantining
    /// moves entries from the store to a file for the operator.) `changed` has one flag per entry, which is
    /// set if the stored entry changed.
    pub(super) fn handle_stored(&mut self, op: u64, changed: &[bool], env: Env<'_>) {
        match self.node.take_op(op) {
            Some(PendingOp::Session(id)) => {
                if let Some(session) = self.repair.session(id) {
                    self.catch_up.handle_entries(session.peer(), changed.contains(&true), env.now.mono);
                }
                self.sessions(env).handle_session_entries_stored(id);
            }
            Some(PendingOp::Rumor { from, batch, wants_response, informed_members, keys }) => {
                self.rumors.handle_stored_rumor(
                    StoredRumor { from, batch, wants_response, informed_members, keys },
                    changed,
                    &mut self.node,
                    &self.peers,
                    env,
                );
            }
            Some(PendingOp::QuarantineUnreplicated) => self.unreplicated_scan.handle_quarantined(op),
            Some(PendingOp::ReadResponse { from, request_id, digest, key }) => {
                self.with_quorum_coordinator(env, |coordinator, cx| {
                    coordinator.handle_read_response_stored(
                        from,
                        request_id,
                        digest,
                        key,
                        changed.contains(&true),
                        cx,
                    )
                });
            }
            Some(PendingOp::ReplicaWrite { from, request_id, informed_members, key }) => {
                self.with_quorum_coordinator(env, |_, cx| {
                    replica::handle_write_stored(
                        from,
                        request_id,
                        informed_members,
                        key,
                        changed.contains(&true),
                        cx,
                    )
                });
            }
            Some(PendingOp::ReplicaBatch { from, request_id, mut informed_members, keys, confirmed }) => {
                informed_members.push(from);
                let keys = rumors::changed_keys(keys, changed);
                self.rumors.enqueue_all(
                    env.now.mono,
                    keys,
                    &informed_members,
                    &[],
                    &self.peers.neighbours(&self.node),
                );
                replica::send_batch_response(from, request_id, confirmed, &mut self.node, env);
            }
            Some(PendingOp::BatchEntries { from, request_id, watermark, keys, confirmed }) => {
                let keys = rumors::changed_keys(keys, changed);
                self.rumors.enqueue_all(env.now.mono, keys, &[from], &[], &self.peers.neighbours(&self.node));
                self.with_quorum_coordinator(env, |quorums, cx| {
                    quorums.handle_batch_response(from, request_id, watermark, confirmed, cx)
                });
            }
            Some(PendingOp::Decision(op)) => {
                self.with_decisions(env, |decisions, quorums, cx| decisions.handle_op(op, quorums, cx))
            }
            Some(
                PendingOp::SessionFlush(..)
                | PendingOp::PublicationFlush(_)
                | PendingOp::ReplicaWriteFlush { .. }
                | PendingOp::ReplicaBatchFlush { .. }
                | PendingOp::AdvanceGc
                | PendingOp::Purge,
            )
            | None => {}
        }
    }

    /// Continues the operation that was waiting for a flush.
    pub(super) fn handle_durable(&mut self, op: u64, env: Env<'_>) {
        match self.node.take_op(op) {
            Some(PendingOp::SessionFlush(id, seq)) => self.sessions(env).handle_session_flushed(id, seq),
            // The writes up to `timestamp` are durable, so this node may now *publish* (tell its peers) that
            // it has them.
            Some(PendingOp::PublicationFlush(timestamp)) => {
                self.gc.finish_publication(timestamp, &mut self.node, &self.peers, &mut self.repair, env)
            }
            Some(PendingOp::ReplicaWriteFlush { from, request_id }) => {
                replica::send_key_response(from, request_id, KeyResponse::Stored, &mut self.node);
            }
            Some(PendingOp::ReplicaBatchFlush { from, request_id, confirmed }) => {
                let watermark = self.node.meta.stability.watermark;
                self.node.send(from, Frame::BatchResponse { request_id, watermark, confirmed });
            }
            Some(PendingOp::Decision(op)) => {
                self.with_decisions(env, |decisions, quorums, cx| decisions.handle_op(op, quorums, cx))
            }
            _ => {}
        }
    }
}

/// Rejects a frame because its sender or this node is not a member.
fn reject_non_member(from: NodeId, frame: &Frame, node: &mut LocalNode) {
    if let Frame::Session { id, body: SessionFrame::Open(_) | SessionFrame::OpenPull(_) } = frame {
        let body = SessionFrame::Abort(AbortReason::NotMember);
        node.send(from, Frame::Session { id: *id, body });
        node.send_membership(from);
    }
    tracing::debug!(%from, "rejected a frame from a non-member");
}
