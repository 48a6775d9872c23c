//! The requests that a follower serves in its own way. If one needs a member after all, it fails with
//! `ServiceError::MemberRequired`.

use std::collections::BTreeSet;
use std::sync::Arc;

use follow::frames::to_millis;
use model::{HowMany, Key};
use requests::reads::ReadPlan;
use service::{
    BatchRequest, BatchResponse, FollowFeatures, FollowerAcceptor, GetResponse, Identity, PendingUpdate,
    ReadOptions, ServiceError, UpdateRequest,
};
use tokio_util::sync::CancellationToken;
use transport::access_token::OPERATOR_NAME;

use super::forward::SeedForwarder;
use super::state::{FollowerState, Serving};
use crate::replica::{Replica, access_tokens, batch, operations};
use crate::upstream::admission::Admission;

pub struct FollowerNodeService {
    pub state: Arc<FollowerState>,
    pub draining: CancellationToken,
    /// `None` unless the follower is a relay.
    pub admission: Option<Admission>,
    pub forwarder: Arc<SeedForwarder>,
}

impl FollowerNodeService {
    /// Returns the replica for a read of many keys. Any of them could be missing from a damaged replica.
    pub fn replica_for_read(&self) -> Result<Arc<Replica>, ServiceError> {
        self.state.serving_for_read()?;
        self.replica_for_export()
    }

    /// Returns an intact replica however stale it is, because it may be the last copy.
    pub fn replica_for_export(&self) -> Result<Arc<Replica>, ServiceError> {
        let replica = self.state.serving().ok_or_else(|| self.state.not_ready_error())?.replica;
        if replica.store.has_found_damage() {
            let reason = "this follower's copy is damaged, so it serves only reads of single keys until it has a new one";
            return Err(ServiceError::NotReady { reason: reason.into() });
        }
        Ok(replica)
    }

    fn member_required<T>(&self) -> Result<T, ServiceError> {
        Err(self.state.member_required_error())
    }

    pub async fn get(&self, key: Key, options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        if options.r.or(HowMany::ONE) != HowMany::ONE {
            return self.member_required();
        }
        let Serving { replica, progress } = self.state.serving_for_read()?;
        let read = replica.read_local(&key, options.context.as_deref(), progress.watermark, 1).await?;
        if read.plan != ReadPlan::Local {
            return self.member_required();
        }
        let build = |entry| {
            replica.build_get_response(
                &key,
                &entry,
                options.siblings,
                options.part.as_ref(),
                progress.membership_hash,
            )
        };
        Ok(read.entry.map(build).transpose()?.map(|response| GetResponse { memory: read.memory, ..response }))
    }

    pub async fn start_update(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        if request.is_write() {
            return self.member_required();
        }
        operations::read(&self.state.serving_for_read()?.replica, &request).await
    }

    pub async fn start_transaction(
        &self,
        request: service::TransactionRequest<'_>,
        keys: &BTreeSet<&Key>,
        collector: &mut dyn service::OutcomeCollector,
    ) -> Result<service::PendingTransaction, service::TransactionError> {
        if request.is_write() {
            return Err(self.state.member_required_error().into());
        }
        let replica = self.state.serving_for_read()?.replica;
        crate::replica::transaction::read(&replica, request.steps, keys, collector).await
    }

    pub async fn batch(&self, request: BatchRequest) -> Result<BatchResponse, ServiceError> {
        let Some(keys) = batch::keys_if_read_only(&request.operations) else { return self.member_required() };
        let _permit = batch::acquire_permit(&self.state.supervisor).await?;
        let Serving { replica, progress } = self.state.serving_for_read()?;
        Ok(batch::read_keys(&replica, progress.membership_hash, keys).await)
    }

    pub fn majority_sync_time_ms(&self) -> Option<u64> {
        self.state.serving()?.replica.now().wall_ms.checked_sub(to_millis(self.state.staleness()?))
    }

    pub async fn authenticate(&self, access_token: &str) -> Result<Identity, ServiceError> {
        let access_token = access_tokens::parse(access_token)?;
        if access_token.name == OPERATOR_NAME {
            let reason = "a follower has no cluster secret and cannot check the operator's token; send the \
                          request to a member, or use a token from `mangrove token new NAME --admin`, or one with --read PREFIX. If no member is left, stop the follower and run `mangrove salvage`";
            return Err(ServiceError::BadAccessToken { reason: reason.into() });
        }
        // A stale follower still authenticates, because operators need its status.
        let replica = self.state.serving().ok_or_else(|| self.state.not_ready_error())?.replica;
        replica.blocking_limiter.run(|| access_tokens::look_up(&replica, access_token)).await
    }

    pub async fn admit_follower(
        &self,
        access_token: Option<String>,
        features: FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        let admission = self.admission.as_ref().ok_or(ServiceError::FollowersDisabled)?;
        // A relay that is too stale may not know that a token has been revoked.
        let Serving { replica, progress } = self.state.serving_for_read()?;
        admission.admit(replica, progress.requires_token, access_token, features).await
    }
}
