//! A member asks its seeds whether they are of its cluster, as [`gossip::driver::seeds`] says.

use std::sync::Arc;

use bytes::Bytes;
use gossip::bootstrap::{ClusterFacts, JoinRequest, SeedResult};
use gossip::core::Event;
use gossip::driver::seeds::{ASKED_EVERY, Round, Verdict, wants_seeds};
use model::ClusterId;
use tokio::task::JoinSet;

use super::Node;
use super::bootstrap::ask;
use super::member::ActiveMember;
use crate::exit::Fatal;

impl Node {
    fn seed_request(&self, cluster: ClusterId) -> Bytes {
        JoinRequest { cluster: Some(cluster), ..self.request.clone() }.encode().into()
    }

    async fn ask_seeds(&self, cluster: ClusterId) -> Vec<(String, SeedResult)> {
        let mut asked = JoinSet::new();
        for seed in &self.settings.join {
            let (transport, seed, request) =
                (self.transport.clone(), seed.clone(), self.seed_request(cluster));
            asked.spawn(async move {
                let result = ask(&transport, &seed, request).await;
                (seed, result)
            });
        }
        asked.join_all().await
    }
}

fn facts(member: &ActiveMember) -> ClusterFacts {
    let members = member.status.borrow().members.len();
    member.at_disk.run_now(|| ClusterFacts::of(member.cluster, members, &member.store))
}

/// Asks the seeds for as long as the node lives; returns when the node's cluster has given way to theirs (H16): it then takes no
/// more writes. `with_data` is whether the node started on the record of a former incarnation.
///
/// # Errors
/// [`Fatal::OtherCluster`], by the first round only.
pub(super) async fn until_dissolved(
    node: &Node,
    member: &Arc<ActiveMember>,
    with_data: bool,
) -> Result<(), Fatal> {
    let mut started_on_data = with_data;
    // Before the protocol has spoken it is not known how many members there are.
    if member.status.clone().wait_for(|status| !status.members.is_empty()).await.is_err() {
        return std::future::pending().await;
    }
    loop {
        if started_on_data || wants_seeds(&member.status.borrow()) {
            let round = Round::new((node.request.node, member.cluster), node.ask_seeds(member.cluster).await);
            if heard(node, member, round, started_on_data).await? {
                return Ok(());
            }
        }
        started_on_data = false;
        tokio::time::sleep(ASKED_EVERY).await;
    }
}

/// Takes in what the seeds have answered; whether the node's cluster has given way.
async fn heard(
    node: &Node,
    member: &ActiveMember,
    round: Round,
    started_on_data: bool,
) -> Result<bool, Fatal> {
    let ours = member.cluster;
    match verdict(member, &round, started_on_data).await {
        Verdict::GivesWay(theirs) => {
            tracing::warn!(%ours, theirs = %theirs.cluster, "this cluster of one without keys gives way to the seed's");
            node.node_state.set_starting("giving way to the cluster of the seeds".into());
            Ok(true)
        }
        Verdict::Ends(theirs) => Err(Fatal::OtherCluster {
            path: node.files.path(),
            ours: ours.to_string(),
            theirs: theirs.cluster.to_string(),
        }),
        Verdict::GoesOn => {
            for (seed, theirs) in &round.strangers {
                tracing::error!(%seed, %ours, theirs = %theirs.cluster, "the seed is of another cluster; the two never merge: correct --join on one of them");
            }
            for membership in round.memberships {
                let _ = member.events.try_send(Event::MembershipHeard { membership });
            }
            Ok(false)
        }
    }
}

/// A cluster gives way only if it still must once clients cannot write any more. Then they never can again.
async fn verdict(member: &ActiveMember, round: &Round, started_on_data: bool) -> Verdict {
    // The facts take the store's lock, and only count beside those of another cluster.
    if round.strangers.is_empty() {
        return Verdict::GoesOn;
    }
    let now = || {
        let own = facts(member);
        round.verdict(own, &member.status.borrow().members, started_on_data)
    };
    let first = now();
    if !matches!(first, Verdict::GivesWay(_)) {
        return first;
    }
    member.writes.close().await;
    let second = now();
    if !matches!(second, Verdict::GivesWay(_)) {
        member.writes.open();
    }
    second
}
