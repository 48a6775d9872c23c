//! The members that a request needs, and the errors with which it lacks them.

use std::time::Duration;

use gossip::core::Status;
use gossip::membership::MembershipVersion;
use gossip::quorum::QuorumError;
use gossip::rules::{Rule, Rules};
use model::{HowMany, SpanRef};
use service::{ServiceError, Shortfall};
use storage::Store;

use crate::{TooFewMembers, required_members};

/// What a client asks of the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// The client's `r` or `w` parameter.
    pub level: HowMany,
    /// Whether a write acts on this node's entries alone.
    pub skips_read: bool,
    pub timeout: Duration,
    pub trace: Option<SpanRef>,
}

/// The [`Terms`] of a request that has started.
#[derive(Clone, Copy, Debug)]
pub struct Quorum {
    /// The number of members, including this node. At least 1.
    pub required: usize,
    pub level: HowMany,
    /// The membership version from which `required` was computed.
    pub membership_version: MembershipVersion,
    /// In the protocol's monotonic time.
    pub deadline: Duration,
    pub trace: Option<SpanRef>,
}

impl Quorum {
    /// # Errors
    /// Returns an error if the cluster has too few members or zones for the level, or if too few of them are alive.
    pub fn resolve(status: &Status, terms: Terms, now: Duration) -> Result<Self, ServiceError> {
        let Terms { level, timeout, trace, .. } = terms;
        let required =
            required_members(status, level).map_err(|TooFewMembers { required, live, members }| {
                if level == HowMany::TwoZones {
                    ServiceError::TooFewZones { is_permanent: required > members }
                } else if required > members {
                    ServiceError::ClusterTooSmall { required, members }
                } else {
                    ServiceError::TooFewMembers { required, live, members }
                }
            })?;
        Ok(Self {
            required,
            level,
            membership_version: status.membership_version,
            deadline: now + timeout,
            trace,
        })
    }

    /// Returns true if the request needs no other member.
    pub fn is_local_only(&self) -> bool {
        self.required <= 1
    }

    pub fn remaining_time(&self, now: Duration) -> Duration {
        self.deadline.saturating_sub(now)
    }

    /// Returns the quorum from which a write reads first. It shares the write's deadline.
    pub(super) fn for_read(self, member_count: usize, rules: Rules) -> Self {
        let level = read_level(self.level, member_count, rules);
        Self { required: level.of(member_count), level, ..self }
    }

    /// Returns whether a successful read shows which values have expired. The read must involve a majority, which that of a
    /// default write in a large cluster does not, and this node's clock must not be in doubt.
    pub(super) fn confirms_expiry(&self, status: &Status) -> bool {
        let member_count = status.members.len();
        self.level.of(member_count) >= HowMany::Quorum.of(member_count) && !status.is_clock_ahead_of_a_peer
    }

    /// Converts the error of a read, which has changed nothing.
    pub fn read_error(&self, error: QuorumError, store: &Store) -> ServiceError {
        match error {
            QuorumError::TooFewResponses(responded) | QuorumError::NoMajority(responded) => {
                ServiceError::TooFewResponses { responded, required: self.required }
            }
            QuorumError::ContextNotReplicated => ServiceError::ContextNotReplicated,
            QuorumError::Unavailable | QuorumError::NoSpace => {
                let stopped = store.stop_reason().map(|reason| format!("its store has stopped: {reason}"));
                ServiceError::NotReady { reason: stopped.unwrap_or_else(|| error.to_string()) }
            }
        }
    }

    /// Converts the protocol's result for a write.
    pub(super) fn copy_result(&self, result: Result<(), QuorumError>) -> Result<Shortfall, ServiceError> {
        let stored = match result {
            Ok(()) => return Ok(Shortfall::default()),
            Err(QuorumError::NoMajority(copies)) => {
                return Ok(Shortfall { lacks_read: false, copies: Some(copies) });
            }
            Err(QuorumError::TooFewResponses(stored)) => stored,
            // If the protocol has not run the request, only the local copy is known to exist.
            Err(QuorumError::Unavailable | QuorumError::NoSpace | QuorumError::ContextNotReplicated) => 1,
        };
        Err(ServiceError::TooFewCopies {
            stored,
            required: self.required,
            counts_zones: self.level == HowMany::TwoZones,
        })
    }
}

/// Returns the members from which a write with the level `w` reads: as many as store it, but at most a majority, which
/// overlaps every other.
pub fn read_level(w: HowMany, member_count: usize, rules: Rules) -> HowMany {
    if !rules.is_enabled(Rule::WriteReadsFirst) {
        HowMany::ONE
    } else if w.of(member_count) > HowMany::Quorum.of(member_count) {
        HowMany::Quorum
    } else {
        w
    }
}
