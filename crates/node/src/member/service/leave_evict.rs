//! Handles operators' requests to make this node leave the cluster, or to evict another member.
//!
//! The gossip protocol makes the decisions. This module turns its responses into messages that explain which
//! data is at risk and what to do next.
//!
//! A value is *unreplicated* if no other member is known to have it. A removed node moves such values to a
//! *quarantine file*, from which an operator can recover them.

use std::time::Duration;

use api::{Leave, LeaveState};
use gossip::core::{
    CoreResponse, Event, EvictError, EvictionResult, LeaveError, LeavingStatus, RemovedStatus,
    ReplicatedBound, ServingState, Status,
};
use model::NodeId;
use service::{RefusalKind, ServiceError, UnixMillis, find_node};
use storage::{Store, StoreError};

use crate::member::state::ActiveMember;
use crate::member::state::pending_requests::NoResponseError;
use crate::member::telemetry::readiness::leave_progress;

/// How long to wait for the protocol's response. This exceeds the protocol's own eviction timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a leave request waits for completion before it returns the current progress.
const LEAVE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The page size of the scan for unreplicated keys.
const SCAN_PAGE_BYTES: usize = 1 << 20;
const SCAN_PAGE_ROWS: usize = 1_024;

impl ActiveMember {
    /// Returns the progress of a leave, and the number of keys that may exist only on this node. Has no side
    /// effects.
    pub async fn leave_status(&self) -> Result<Leave, ServiceError> {
        let status = self.status.borrow().clone();
        if status.leaving.is_none() && status.serving == ServingState::Removed {
            return Err(self.leave_error(LeaveError::NotAMember));
        }
        let unreplicated_keys = self.count_unreplicated_keys(status.replicated_bound).await?;
        Ok(leave_view(&status, unreplicated_keys))
    }

    /// Returns whether this node accepts writes, and has another member to hand its data over to.
    pub fn is_serving_and_can_leave(&self) -> bool {
        let status = self.status.borrow();
        status.serving == ServingState::Ready
            && status.members.iter().any(|member| member.id != status.node && !member.leaving)
    }

    /// Starts or continues to leave the cluster. Returns once the node has left, or after
    /// `LEAVE_WAIT_TIMEOUT`. With `force`, the node leaves without handing over its data.
    pub async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        // The protocol thread exits once the node has left, but the process may keep running.
        let current = leave_view(&self.status.borrow(), None);
        if current.state == LeaveState::Left {
            return Ok(current);
        }
        // Count the keys before leaving, because a node that has left no longer knows what its peers store.
        let replicated_bound = self.status.borrow().replicated_bound;
        let unreplicated_keys =
            if force { self.count_unreplicated_keys(replicated_bound).await? } else { None };
        let request = |reply| Event::LeaveRequest { reply, force };
        match self.pending_requests.request(&self.events, RESPONSE_TIMEOUT, request).await {
            Ok(CoreResponse::Leave(Ok(()))) => {}
            Ok(CoreResponse::Leave(Err(error))) => return Err(self.leave_error(error)),
            Ok(_) => return Err(no_response_error(NoResponseError::TimedOut)),
            Err(error) => return Err(no_response_error(error)),
        }
        let mut status = self.status.clone();
        let is_evicted =
            |status: &Status| status.serving == ServingState::Removed && status.leaving.is_none();
        // Wait until the node has left and written its quarantine file, or until the store has failed while
        // that file is still pending.
        let is_finished = |status: &Status| {
            let has_left = status.leaving == Some(LeavingStatus::Left);
            ((has_left || is_evicted(status)) && !status.quarantine_pending)
                || (status.quarantine_pending && status.store_error.is_some())
        };
        let finished = status.wait_for(is_finished);
        let _ = tokio::time::timeout(LEAVE_WAIT_TIMEOUT, finished).await;
        let status = self.status.borrow().clone();
        if is_evicted(&status) {
            return Err(self.leave_error(LeaveError::NotAMember));
        }
        // The move to the quarantine file cannot complete if the store has failed.
        if let (true, Some(_)) = (status.quarantine_pending, &status.store_error) {
            let (_, reason) = leave_progress(&status);
            return Err(ServiceError::WritesStopped { reason });
        }
        let has_left = status.leaving == Some(LeavingStatus::Left);
        let unreplicated_keys = if has_left || force {
            unreplicated_keys
        } else {
            self.count_unreplicated_keys(status.replicated_bound).await?
        };
        Ok(leave_view(&status, unreplicated_keys))
    }

    fn leave_error(&self, error: LeaveError) -> ServiceError {
        let kind = match error {
            LeaveError::LastMember => RefusalKind::LastMember,
            LeaveError::AllOthersLeaving => RefusalKind::AllMembersLeaving,
            LeaveError::NotAMember => {
                let detail = capitalize(&self.removal_message(&self.status.borrow()));
                return ServiceError::AdminActionRefused { kind: RefusalKind::NotAMember, detail };
            }
            LeaveError::NotReady => return ServiceError::NotReady { reason: error.to_string() },
        };
        // Blocking calls normally wait for a permit, but this function is not async and cannot wait.
        let keys = self.replica.blocking_limiter.run_without_permit(|| self.replica.store.counts()).keys;
        let detail = format!(
            "{error}. Its {keys} keys would remain in its data directory, but no node would serve them. Let another node \
             join first, or run `mangrove leave --force`, which moves them to a quarantine file in that directory."
        );
        ServiceError::AdminActionRefused { kind, detail }
    }

    /// Counts the keys whose values may exist only on this node. `replicated_bound` tells which writes are
    /// known to be stored on another member too. Returns `None` if the store cannot be read.
    async fn count_unreplicated_keys(
        &self,
        replicated_bound: ReplicatedBound,
    ) -> Result<Option<u64>, ServiceError> {
        let store = self.replica.store.clone();
        let result =
            tokio::task::spawn_blocking(move || scan_unreplicated_keys(&store, replicated_bound)).await;
        let result = result.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
        // A store that has stopped after an error cannot be scanned, but that must not prevent the node from
        // leaving.
        Ok(result.ok())
    }

    /// Permanently removes the member with this name or ID. With `force`, the other members do not vote.
    pub async fn evict(&self, name_or_id: &str, force: bool) -> Result<service::EvictionView, ServiceError> {
        if self.status.borrow().serving == ServingState::Removed {
            return Err(self.leave_error(LeaveError::NotAMember));
        }
        let (target, name) = self.find_member(name_or_id)?;
        let request = |reply| Event::EvictRequest { reply, target, force };
        match self.pending_requests.request(&self.events, RESPONSE_TIMEOUT, request).await {
            Ok(CoreResponse::Evict(Ok(eviction))) => Ok(eviction_view(target, name, force, &eviction)),
            Ok(CoreResponse::Evict(Err(EvictError::TargetIsSelf))) => {
                Err(self.self_eviction_error(&name).await?)
            }
            // The member was removed concurrently. Look up the removal by ID, because a new member may have
            // taken the name.
            Ok(CoreResponse::Evict(Err(EvictError::NotAMember))) => {
                Err(no_such_member_error(&self.status.borrow(), &target.to_string()))
            }
            Ok(CoreResponse::Evict(Err(error))) => Err(self.eviction_error(&name, &error)),
            Ok(_) => Err(no_response_error(NoResponseError::TimedOut)),
            Err(error) => Err(no_response_error(error)),
        }
    }

    fn find_member(&self, name_or_id: &str) -> Result<(NodeId, String), ServiceError> {
        let status = self.status.borrow();
        let matching = find_node(&status.members, name_or_id, |member| (member.id, &member.name));
        matching
            .map(|member| (member.id, member.name.clone()))
            .ok_or_else(|| no_such_member_error(&status, name_or_id))
    }

    /// Builds the error for a request to evict this node itself, and returns it in `Ok`. Returns `Err` only
    /// if counting the unreplicated keys fails.
    async fn self_eviction_error(&self, name: &str) -> Result<ServiceError, ServiceError> {
        let (is_last_member, replicated_bound) = {
            let status = self.status.borrow();
            (status.members.len() == 1, status.replicated_bound)
        };
        if is_last_member {
            return Ok(self.leave_error(LeaveError::LastMember));
        }
        let data_at_risk = match self.count_unreplicated_keys(replicated_bound).await? {
            Some(keys) => {
                format!("the values that no other member is known to have (up to {keys} keys)")
            }
            None => "the values that no other member is known to have".to_owned(),
        };
        let detail = format!(
            "{name} is this node itself. Use `mangrove leave`, which hands over its data first. With --force, it leaves \
             immediately without a handover: {data_at_risk} would be moved to a quarantine file in its data directory and be \
             lost to the others."
        );
        Ok(ServiceError::AdminActionRefused { kind: RefusalKind::CannotEvictSelf, detail })
    }

    fn eviction_error(&self, name: &str, error: &EvictError) -> ServiceError {
        let refusal_error = |kind, detail| ServiceError::AdminActionRefused { kind, detail };
        // This clause completes the sentence "Writes that NAME accepted ... may then be lost" below.
        let at_risk_clause = {
            let status = self.status.borrow();
            let member = status.members.iter().find(|member| member.name == name);
            let timestamp = member.and_then(|member| member.last_identical_ms).and_then(service::rfc3339);
            timestamp.map_or_else(
                || "but did not replicate".to_owned(),
                |timestamp| format!("since it was last verified in sync ({timestamp})"),
            )
        };
        let force_note = format!(
            "With --force, it is removed without a vote. Writes that {name} accepted {at_risk_clause} may then be lost to the \
             others. They remain in its data directory; if it returns, it moves them to a quarantine file and does not serve \
             them"
        );
        match error {
            EvictError::NotReady | EvictError::Behind | EvictError::TargetIsSelf | EvictError::NotAMember => {
                ServiceError::NotReady { reason: error.to_string() }
            }
            EvictError::TargetNotDown => refusal_error(
                RefusalKind::MemberReachable,
                format!(
                    "{name} is reachable, or has not been down for long enough. Run `mangrove leave` on it, or stop it and try \
                     again. {force_note}."
                ),
            ),
            // An eviction needs a promise (a vote in its favor) from a majority of the members.
            EvictError::NoMajority(..)
            | EvictError::TooFewPromises { .. }
            | EvictError::PromiseConflict(_) => refusal_error(
                RefusalKind::NoMajority,
                format!(
                    "{}. More than half of all members, counting those that are down, must agree, so that two halves of a \
                     cluster can never evict each other. Bring members back online, or try again. {force_note}.",
                    self.describe_eviction_error(error)
                ),
            ),
        }
    }

    /// Formats an eviction error, with the name and reason of each member that rejected the eviction.
    fn describe_eviction_error(&self, error: &EvictError) -> String {
        let EvictError::TooFewPromises { rejections, .. } = error else {
            return error.to_string();
        };
        let status = self.status.borrow();
        let name = |id: &NodeId| member_name(&status, *id);
        let reasons: Vec<String> =
            rejections.iter().map(|(id, reason)| format!("{}: {reason}", name(id))).collect();
        if reasons.is_empty() { error.to_string() } else { format!("{error} ({})", reasons.join("; ")) }
    }
}

fn no_response_error(error: NoResponseError) -> ServiceError {
    match error {
        NoResponseError::NotSubmitted => {
            ServiceError::NotReady { reason: "this node is stopping, or busy with other requests".into() }
        }
        NoResponseError::TimedOut => ServiceError::Timeout {
            reason:
                "the request timed out on this node. Check `mangrove members` on this node and on another one"
                    .into(),
        },
    }
}

fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

/// Builds the error for an unknown name or ID. If a removed member had that name or ID, the error says who
/// removed it and when.
pub(crate) fn no_such_member_error(status: &Status, name_or_id: &str) -> ServiceError {
    let removed = find_node(status.removed.iter(), name_or_id, |removed| (removed.id, &removed.name));
    ServiceError::NoSuchMember {
        name: name_or_id.to_owned(),
        members: status.members.iter().map(|member| member.name.clone()).collect(),
        removal_notice: removed.map(|removed| {
            let timestamp = service::rfc3339(removed.removed_at.millis()).unwrap_or_default();
            let RemovedStatus { id, name, removed_by, .. } = removed;
            // A member that leaves is recorded as having removed itself.
            if name == removed_by {
                format!("{name} ({id}) is no longer a member: it left at {timestamp}")
            } else {
                format!("{name} ({id}) is no longer a member: {removed_by} removed it at {timestamp}")
            }
        }),
    }
}

fn member_name(status: &Status, id: NodeId) -> String {
    let member = status.members.iter().find(|member| member.id == id);
    member.map_or_else(|| id.to_string(), |member| member.name.clone())
}

fn scan_unreplicated_keys(store: &Store, replicated_bound: ReplicatedBound) -> Result<u64, StoreError> {
    let (mut key_count, mut after) = (0, None);
    loop {
        // The range from 0 to `u64::MAX` includes the hash positions of all keys.
        let page = store.read_range(after.as_ref(), 0, u64::MAX, SCAN_PAGE_BYTES, SCAN_PAGE_ROWS)?;
        let is_unreplicated = |entry| replicated_bound.has_unreplicated_write(entry);
        key_count += page.rows.iter().filter(|(_, stored)| is_unreplicated(&stored.entry)).count() as u64;
        after = page.rows.into_iter().next_back().map(|(key, _)| key);
        if !page.has_more {
            return Ok(key_count);
        }
    }
}

fn leave_view(status: &Status, unreplicated_keys: Option<u64>) -> Leave {
    let (waits_for, detail) = leave_progress(status);
    Leave {
        node: status.name.clone(),
        node_id: status.node,
        state: match status.leaving {
            None => LeaveState::Member,
            Some(LeavingStatus::Left) if !status.quarantine_pending => LeaveState::Left,
            Some(_) => LeaveState::Leaving,
        },
        detail,
        waits_for,
        // `keys_alone` counts the keys that may exist only on this node.
        keys_alone: unreplicated_keys,
    }
}

fn eviction_view(
    target: NodeId,
    name: String,
    forced: bool,
    eviction: &EvictionResult,
) -> service::EvictionView {
    let vote_counts = eviction.promise_counts;
    service::EvictionView {
        detail: format!(
            "{name} was permanently removed from the cluster. Any writes that it did not replicate since it was last verified \
             in sync remain in its data directory. If it returns, it moves them to a quarantine file and does not serve them."
        ),
        member: name,
        member_id: target,
        forced,
        // The number of members that voted for the eviction.
        promised: vote_counts.map(|votes| votes.promised as u64),
        needed: vote_counts.map(|votes| votes.needed as u64),
        // The time at which the evicted member was last verified in sync.
        last_identical: eviction.last_in_sync_ms.map(UnixMillis),
    }
}
