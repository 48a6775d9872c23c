//! The operations that need admin rights.

use std::time::Duration;

use api::history::{
    HistoryQuery, HistoryView, Purged, RecordedValues, RestoreRequest, Restored, UndoRequest, Undone,
    ValuesQuery,
};
use api::{Drills, FollowersForgotten, FollowersReset, Imported, Leave, QuotasView, RepairBegun, TreeRange};
use model::ClusterId;

use crate::{
    Access, AccessError, AccessPolicy, AccessToken, AccessTokenRequest, EvictionView, ImportRequest,
    NewAccessToken, Service, ServiceError, TreeComparison, TreePath, check_access_token_name,
    check_follow_right, check_prefix_count,
};

/// An admin's way to call a node. Only [`crate::ServiceHandle::admin`] creates one, so its methods do not repeat that check.
/// They redact nothing, because admins may see all details.
///
/// Like the `ServiceHandle`, it must never expose the service. An admin could otherwise write reserved keys, or make a change
/// under another name.
pub struct AdminHandle<'a, S> {
    pub(super) service: &'a S,
    pub(super) policy: &'a AccessPolicy,
    pub(super) access: &'a Access,
}

/// Access tokens.
impl<S: Service> AdminHandle<'_, S> {
    /// Fails on a node that does not require tokens. Every client of such a node is an admin, and could otherwise create a
    /// token that is valid on the other members.
    pub(super) fn check_access_tokens_enabled(&self) -> Result<(), AccessError> {
        // A follower refers every such request to a member.
        if self.policy.requires_token() || self.service.forwarder().is_some() {
            Ok(())
        } else {
            Err(AccessError::AccessTokensDisabled)
        }
    }

    /// Checks that a majority of the members has not revoked the client's token, if it has one.
    async fn confirm_token(&self) -> Result<(), ServiceError> {
        let Some(access_token) = self.access.access_token() else { return Ok(()) };
        self.service.authenticate_with_majority(access_token).await.map(drop)
    }

    /// Issues tokens, but only for a client whose own token a majority has not revoked. That client could otherwise
    /// get a new token from a member that has missed the revocation.
    async fn issue_tokens<T>(
        &self,
        issue: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        let confirm_and_issue = async {
            self.confirm_token().await?;
            issue.await
        };
        confirm_and_issue.await.map_err(|error| match error {
            ServiceError::TooFewMembers { .. } | ServiceError::TooFewResponses { .. } => {
                ServiceError::NoMajorityForAccessToken
            }
            error => error,
        })
    }

    pub async fn list_access_tokens(&self) -> Result<Vec<AccessToken>, ServiceError> {
        self.check_access_tokens_enabled()?;
        self.service.list_access_tokens().await
    }

    pub async fn create_access_token(
        &self,
        request: AccessTokenRequest,
    ) -> Result<NewAccessToken, ServiceError> {
        self.check_access_tokens_enabled()?;
        check_access_token_name(&request.name)?;
        check_prefix_count("read", request.rights.read.len())?;
        check_prefix_count("write", request.rights.write.len())?;
        check_follow_right(&request.rights)?;
        self.issue_tokens(self.service.create_access_token(request)).await
    }

    pub async fn rotate_access_token(
        &self,
        name: String,
        overlap: Duration,
        ttl: Option<Duration>,
    ) -> Result<NewAccessToken, ServiceError> {
        self.check_access_tokens_enabled()?;
        self.issue_tokens(self.service.rotate_access_token(name, overlap, ttl)).await
    }

    pub async fn revoke_access_token(&self, name: String) -> Result<bool, ServiceError> {
        self.check_access_tokens_enabled()?;
        self.service.revoke_access_token(name).await
    }
}

/// Imports, the Merkle tree and the membership.
impl<S: Service> AdminHandle<'_, S> {
    /// Skips reserved keys other than quotas. They hold the cluster's internal data, such as access tokens. An export includes
    /// these keys so that its root hash matches the cluster's Merkle root. Importing them would restore
    /// revoked access tokens, or make another cluster's tokens valid in this cluster, so the request must ask for them.
    pub async fn import(&self, mut request: ImportRequest) -> Result<Imported, ServiceError> {
        request.entries.retain(|exported| {
            !exported.key.is_reserved()
                || exported.key.is_quota()
                || (request.includes_tokens && exported.key.is_access_token())
        });
        request.author = self.access.author();
        let has_tokens = request.entries.iter().any(|exported| exported.key.is_access_token());
        let import = self.service.import(request);
        if has_tokens { self.issue_tokens(import).await } else { import.await }
    }

    pub async fn recover(&self, mut request: crate::RecoveryRequest) -> Result<api::Recovered, ServiceError> {
        request.entries.retain(|saved| !saved.key.is_reserved());
        request.author = self.access.author();
        self.service.recover(request).await
    }

    pub async fn tree_range(&self, path: TreePath) -> Result<TreeRange, ServiceError> {
        // The tree of a scoped follower would make every key outside the scope look absent.
        self.access.check_scope(b"")?;
        self.service.tree_range(path).await
    }

    pub async fn compare(&self, peer: String, path: TreePath) -> Result<TreeComparison, ServiceError> {
        self.service.compare(peer, path, self.access.access_token().map(str::to_owned)).await
    }

    pub async fn start_repair(&self, peer: String) -> Result<RepairBegun, ServiceError> {
        self.service.start_repair(peer).await
    }

    /// Returns the status of this node's departure from the cluster.
    pub async fn leave_status(&self) -> Result<Leave, ServiceError> {
        self.service.leave_status().await
    }

    pub async fn leave(&self, force: bool) -> Result<Leave, ServiceError> {
        self.service.leave(force).await
    }

    /// Forced evictions make any member a majority, so a token that others have revoked could issue new ones after them.
    /// Only the operator token, which cannot be revoked, needs no confirmation.
    pub async fn evict(&self, member: String, force: bool) -> Result<EvictionView, ServiceError> {
        if force && self.access.name() != Some("operator") {
            self.confirm_token().await.map_err(|error| match error {
                ServiceError::BadAccessToken { .. } => error,
                _ => AccessError::Forbidden {
                    detail: "No majority of the members can confirm that this token is still valid. To force an eviction \
                             without one, pass the cluster secret as --token-file."
                        .into(),
                }
                .into(),
            })?;
        }
        self.service.evict(member, force).await
    }

    /// Starts a drill: a simulated network partition that disconnects this node from its peers.
    pub fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError> {
        self.service.isolate(duration)
    }
}

/// The history. Old values need admin rights, because a token that is issued today must not reveal yesterday's password.
impl<S: Service> AdminHandle<'_, S> {
    pub async fn list_changes(
        &self,
        query: HistoryQuery,
        timeout: Duration,
    ) -> Result<HistoryView, ServiceError> {
        self.access.check_scope(&query.prefix)?;
        self.service.history()?.list_changes(query, timeout).await
    }

    pub async fn undo(&self, request: UndoRequest) -> Result<Undone, ServiceError> {
        self.service.history()?.undo(request, self.access.author()).await
    }

    pub async fn restore(&self, request: RestoreRequest) -> Result<Restored, ServiceError> {
        self.access.check_scope(&request.prefix)?;
        self.service.history()?.restore(request, self.access.author()).await
    }

    pub async fn recorded_values(&self, query: ValuesQuery) -> Result<RecordedValues, ServiceError> {
        self.access.check_scope(query.key.as_bytes())?;
        self.service.history()?.recorded_values(query).await
    }

    pub async fn purge_history(&self, prefix: Vec<u8>) -> Result<Purged, ServiceError> {
        self.access.check_scope(&prefix)?;
        self.service.history()?.purge(prefix, self.access.author()).await
    }
}

/// Quotas.
impl<S: Service> AdminHandle<'_, S> {
    pub async fn list_quotas(&self) -> Result<QuotasView, ServiceError> {
        self.service.quotas()?.list().await
    }

    pub async fn set_quota(&self, prefix: Vec<u8>, limit_bytes: u64) -> Result<QuotasView, ServiceError> {
        self.service.quotas()?.set(prefix, limit_bytes).await
    }

    pub async fn remove_quota(&self, prefix: Vec<u8>) -> Result<(), ServiceError> {
        self.service.quotas()?.remove(prefix).await
    }
}

/// Followers.
impl<S: Service> AdminHandle<'_, S> {
    pub async fn forget_followers(
        &self,
        names: Vec<String>,
        all_missing: bool,
    ) -> Result<FollowersForgotten, ServiceError> {
        Ok(self.service.roster()?.forget(names, all_missing).await)
    }

    pub async fn reset_followers(&self, replaces: Option<ClusterId>) -> Result<FollowersReset, ServiceError> {
        self.service.reset_followers(replaces).await
    }
}
