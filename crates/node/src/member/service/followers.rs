//! Answers a member's requests from and about followers.

use std::sync::Arc;

use api::{FollowersReset, FollowersView};
use follow::lineage::{Lineage, reset_key, reset_value};
use gossip::core::ServingState;
use gossip::liveness::LivenessState;
use model::{ClusterId, HowMany};
use requests::WriteOp;
use service::{FollowFeatures, FollowerAcceptor, RosterService, ServiceError, WriteOptions, rfc3339};

use super::MemberService;
use super::roster::MemberRoster;
use crate::member::state::NodeState;
use crate::replica::Contact;
use crate::upstream::views;

impl MemberService {
    pub async fn admit_follower(
        &self,
        access_token: Option<String>,
        features: FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        let admission = self.node_state.fleet.admission().ok_or(ServiceError::FollowersDisabled)?;
        if self.node_state.damage.loss.exists() {
            let reason = "this member has lost data, and feeds no followers until that is healed or accepted";
            return Err(ServiceError::NotReady { reason: reason.into() });
        }
        admission.admit(self.replica_for_read()?, false, access_token, features).await
    }

    pub fn followers_view(&self) -> FollowersView {
        let fleet = &self.node_state.fleet;
        let mut view = FollowersView::default();
        view.node = self.node_state.name.clone();
        view.fleet = views::fleet_view(&fleet.summary());
        view.slots = views::slots_view(&fleet.local_status(), fleet.admission());
        view
    }

    pub fn roster(&self) -> Result<Box<dyn RosterService>, ServiceError> {
        let roster =
            self.node_state.fleet.roster.get().ok_or(ServiceError::NotReady { reason: "starting".into() })?;
        Ok(Box::new(MemberRoster { node_state: Arc::clone(&self.node_state), roster: Arc::clone(roster) }))
    }

    pub async fn reset_followers(&self, replaces: Option<ClusterId>) -> Result<FollowersReset, ServiceError> {
        let (replica, key) = (self.replica_for_read()?, reset_key());
        // A reset also accepts a loss.
        self.revoke_unconfirmed_tokens().await?;
        // The followers of a replaced cluster may have been offline during the earlier reset.
        let previous = Lineage::of_member(replica.cluster, replica.read_entry(&key).await?.as_ref());
        let value = reset_value(replaces.or(previous.replaces));
        let put = WriteOp::Put { value, content_type: None, ttl: None, add_as_sibling: false };
        let entry = self.write(&key, &WriteOptions::internal(HowMany::ONE), put).await?;
        let lineage = Lineage::of_member(replica.cluster, Some(&entry));
        let generation = rfc3339(lineage.generation.millis()).unwrap_or_default();
        Ok(FollowersReset { generation, replaces: lineage.replaces })
    }
}

impl NodeState {
    pub fn contact(&self) -> Contact {
        let Some(member) = self.member() else { return Contact::default() };
        let now = member.monotonic_clock.now();
        let as_of = member.status.borrow().majority_data_as_of(now);
        Contact {
            reaches_majority: self.reaches_majority(),
            staleness: as_of.map(|as_of| now.mono.saturating_sub(as_of.mono)),
        }
    }

    pub fn reaches_majority(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let (now, status) = (member.monotonic_clock.now().mono, member.status.borrow());
        let reachable = status.members.iter().filter(|member| member.state != LivenessState::Down).count();
        // Heartbeats can get through although no data does.
        reachable > status.members.len() / 2
            && status.serving == ServingState::Ready
            && status.last_exchange.isolated_since(now).is_none()
            && status.majority_repair.stalled_for(now).is_none()
    }
}
