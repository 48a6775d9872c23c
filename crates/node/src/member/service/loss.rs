//! Decides what a member that has lost data may still do.
//!
//! It serves no client, because any key may be missing, outdated or undeleted. Once its loss is final, it serves the
//! operations with which an operator restores the data.
//!
//! The store may have lost the revocation of an access token, even if it has found only one damaged record, because that hides
//! any other mismatch of its checksum. The member therefore trusts no stored token, and revokes them when the loss is accepted,
//! except those that an import has *confirmed*.

use model::{HowMany, Sibling};
use requests::WriteOp;
use service::{ImportRequest, ServiceError, TOKENS_DOUBTED_REASON, WriteOptions, public_reason};

use super::{MemberService, access_tokens};
use crate::member::state::ActiveMember;
use crate::replica::access_tokens::{storage_key, unexpired_tokens};

impl MemberService {
    /// Returns a service that also works while final damage waits for a restore. Only admins may reach it. A second cluster
    /// has nothing to restore, and its answers would be taken for those of the first.
    pub fn for_recovery(&self) -> Self {
        Self { is_for_recovery: self.node_state.damage.loss.is_damage(), ..self.clone() }
    }

    /// Returns a service with which an admin can accept any final loss.
    pub fn for_accepting_loss(&self) -> Self {
        Self { is_for_recovery: true, ..self.clone() }
    }

    pub(super) fn refuses_because_of_loss(&self, member: &ActiveMember) -> bool {
        let loss = &self.node_state.damage.loss;
        member.has_unhandled_damage()
            || self.node_state.damage.awaits_former_peers()
            || (loss.exists() && !(self.is_for_recovery && loss.is_final()))
    }

    /// Fails if the stored access tokens may be missing or outdated.
    pub(super) fn check_stored_tokens(&self, member: &ActiveMember) -> Result<(), ServiceError> {
        let loss = &self.node_state.damage.loss;
        if !loss.is_damage() && !member.has_unhandled_damage() {
            return Ok(());
        }
        let reason = self.node_state.not_serving_reason().unwrap_or_default();
        let reason = public_reason(&reason).unwrap_or(TOKENS_DOUBTED_REASON).to_owned();
        Err(ServiceError::NotReady { reason })
    }

    /// Returns the tokens that an import confirms if it succeeds.
    pub(super) fn tokens_to_confirm(&self, request: &ImportRequest) -> Vec<String> {
        if request.dry_run || !self.node_state.damage.loss.is_final() {
            return Vec::new();
        }
        let tokens = request.entries.iter().filter(|exported| exported.key.is_access_token());
        tokens.flat_map(|exported| exported.entry.siblings()).map(token_fingerprint).collect()
    }

    pub(super) async fn confirm_tokens(&self, fingerprints: Vec<String>) -> Result<(), ServiceError> {
        if fingerprints.is_empty() {
            return Ok(());
        }
        let (node_state, member) = (self.node_state.clone(), self.member_for_read()?);
        let confirm = move || node_state.damage.loss.confirm_tokens(&member.files, fingerprints);
        let saved = tokio::task::spawn_blocking(confirm).await;
        let saved = saved.map_err(|error| ServiceError::Internal { reason: error.to_string() })?;
        saved.map_err(|error| ServiceError::Internal { reason: error.to_string() })
    }

    /// Revokes the tokens that a final loss may have brought back. Call this before the loss is accepted.
    pub(super) async fn revoke_unconfirmed_tokens(&self) -> Result<(), ServiceError> {
        let loss = &self.node_state.damage.loss;
        if !loss.is_final() || !loss.is_damage() {
            return Ok(());
        }
        let replica = self.replica_for_read()?;
        for token in access_tokens::list(self).await? {
            let name = &token.name;
            let Some(key) = storage_key(name) else { continue };
            let entry = replica.read_entry(&key).await?.unwrap_or_default();
            if unexpired_tokens(&entry, replica.now_for_expiry().now_ms)
                .all(|sibling| loss.is_token_confirmed(&token_fingerprint(sibling)))
            {
                continue;
            }
            // The other members serve again as soon as they learn that the loss is accepted, so they need the delete first.
            let everywhere = WriteOptions::internal(HowMany::All);
            if self.write(&key, &everywhere, WriteOp::Delete).await.is_err() {
                self.write(&key, &WriteOptions::internal(HowMany::ONE), WriteOp::Delete).await?;
            }
            tracing::warn!(target: "audit", token = %name, "an access token was revoked, because a loss of data may have brought it back");
        }
        Ok(())
    }
}

/// Identifies a token's secret, rights and expiry. A rotation shortens the expiry, and a loss can undo that.
fn token_fingerprint(sibling: &Sibling) -> String {
    let expiry_ms = sibling.expiry().time().map_or(u64::MAX, |time| time.millis());
    blake3::Hasher::new()
        .update(&expiry_ms.to_be_bytes())
        .update(sibling.value())
        .finalize()
        .to_hex()
        .to_string()
}
