//! What a node must remember of itself and its cluster across restarts, apart from the data.

use std::collections::BTreeMap;

use model::{ClusterId, DigestKey, Hlc, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::bootstrap::JoinRequest;
use crate::membership::{Membership, MembershipError};
use crate::promise::Promises;
use crate::rules::{Rule, Rules};
use crate::stability::{BehindReason, StabilityState};

const VERSION: u8 = 5;
/// The longest form that is read, in bytes.
const BYTES_MAX: usize = 4 << 20;

/// The durable record of a member. A few kilobytes, written whole.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Meta {
    /// Made at the first start in this data directory.
    pub node: NodeId,
    /// Unique among members.
    pub name: String,
    /// Made at founding.
    pub cluster: ClusterId,
    /// Made at founding, handed over in a join.
    pub digest_key: DigestKey,
    /// Who belongs.
    pub membership: Membership,
    /// Evictions this node has promised to take part in.
    pub promises: Promises,
    /// Whether a first session with a member that is not behind was completed. Until then the node is behind.
    pub caught_up: bool,
    /// Watermark, expiry horizon, summary vector and what belongs to them.
    pub stability: StabilityState,
    /// Per peer: the start, in milliseconds since 1970 by this node's clock, of the last session that proved the two
    /// identical.
    pub last_identical_ms: BTreeMap<NodeId, u64>,
    /// The latest time, milliseconds since 1970, of which is known that every member holds all that any member held then; 0:
    /// none is. Taken back when somebody joins or begins an incarnation, until that one has said what it holds.
    pub converged_ms: u64,
    /// Whether this node was forced to leave, and has not yet searched for what only it holds.
    pub quarantine_pending: bool,
}

/// Why bytes are no such record.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum MetaError {
    /// Written by a version that this one does not know.
    #[error("the node's record has version {0}, this program reads version {VERSION}")]
    UnsupportedVersion(u8),
    /// Cut or damaged.
    #[error("the node's record is damaged: {0}")]
    Corrupt(String),
}

impl Meta {
    /// The first record of a node that was let into a cluster by this request. It holds nothing yet, and so is behind.
    pub fn joined(
        request: &JoinRequest,
        cluster: ClusterId,
        digest_key: DigestKey,
        membership: Membership,
    ) -> Self {
        Self {
            node: request.node,
            name: request.name.clone(),
            cluster,
            digest_key,
            membership,
            promises: Promises::default(),
            caught_up: false,
            stability: StabilityState {
                behind_reason: Some(BehindReason::Joined),
                ..StabilityState::default()
            },
            last_identical_ms: BTreeMap::new(),
            converged_ms: 0,
            quarantine_pending: false,
        }
    }

    /// The first record of a node that founds a cluster `at` this time of its clock, reached where its request says.
    ///
    /// # Errors
    /// The name or an address breaks a rule.
    pub fn founded(
        request: &JoinRequest,
        cluster: ClusterId,
        digest_key: DigestKey,
        timestamp: Hlc,
    ) -> Result<Self, MembershipError> {
        let membership = Membership::with_founder(request.node, &request.name, request.contact(timestamp))?;
        let stability = StabilityState { just_founded: true, ..StabilityState::default() };
        Ok(Self { caught_up: true, stability, ..Self::joined(request, cluster, digest_key, membership) })
    }

    /// What all times of a new incarnation have to lie above: the node's own addition, and what it has said of itself since.
    pub fn clock_floor(&self) -> Hlc {
        let added = self.membership.addition(self.node).map(|add| add.at);
        let contact_stamp = self.membership.contact(self.node).map(|contact| contact.stamp);
        added.map_or(Hlc::ZERO, |added| added.max(contact_stamp.unwrap_or_default()))
    }

    /// Whether this node has removed itself from the membership, and others hold what it held. Where its disk was put back to before
    /// that, they may not: then it is as if others had removed it.
    pub fn has_left(&self) -> bool {
        let removed_by_self =
            self.membership.removal(self.node).is_some_and(|removal| removal.removed_by == self.node);
        removed_by_self && (self.caught_up || self.stability.behind_reason != Some(BehindReason::Restored))
    }

    /// Whether somebody else belongs, so far as this node knows: who could hold what it has lost.
    pub fn has_other_members(&self) -> bool {
        self.membership.members().any(|id| id != self.node)
    }

    /// Whether lost records matter: somebody else belongs, or may as soon as it is heard of, since the disk may be a backup from
    /// when this node was alone. A node that has just founded has nothing to lose.
    pub fn should_record_data_loss(&self) -> bool {
        self.has_other_members() || self.stability.published_at > Hlc::ZERO
    }

    /// Records were found lost: the node is behind, and claims nothing any more of what others held, nor that it is identical
    /// to one of them.
    pub fn mark_data_lost(&mut self) {
        self.mark_data_lost_with_rules(Rules::default());
    }

    /// The same where only these rules hold: for the simulator.
    pub fn mark_data_lost_with_rules(&mut self, rules: Rules) {
        self.caught_up &= !rules.is_enabled(Rule::BehindOwnWatermark);
        self.stability.handle_lost_records(rules);
        self.last_identical_ms.clear();
        self.converged_ms = 0;
    }

    /// The bytes to keep.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        let encoded = bincode::serde::encode_into_std_write(self, &mut bytes, bincode::config::standard());
        debug_assert!(encoded.is_ok(), "integers, strings and maps always encode");
        bytes
    }

    /// The record that was kept as these bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let (version, body) = bytes.split_first().ok_or_else(|| MetaError::Corrupt("empty".into()))?;
        if *version != VERSION {
            return Err(MetaError::UnsupportedVersion(*version));
        }
        let config = bincode::config::standard().with_limit::<BYTES_MAX>();
        let (meta, consumed) = bincode::serde::decode_from_slice::<Self, _>(body, config)
            .map_err(|error| MetaError::Corrupt(error.to_string()))?;
        if consumed != body.len() {
            return Err(MetaError::Corrupt("bytes too many".into()));
        }
        Ok(meta)
    }
}
