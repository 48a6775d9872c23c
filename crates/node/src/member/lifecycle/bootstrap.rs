//! Finds this node's cluster by querying the seeds (the addresses in `--join`).
//!
//! A node without a cluster either joins the seeds' cluster or *founds* (creates) a new one. The state
//! machine in [`gossip::bootstrap`] decides which. A node that is already a member checks that its seeds
//! belong to its cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use command::exit::FatalError;
use gossip::bootstrap::{
    Bootstrap, BootstrapSettings, BootstrapStep, ClusterSummary, JoinRequest, JoinResponse, SeedResult,
    SeedRotation,
};
use gossip::core::Event;
use gossip::meta::Meta;
use gossip::policy::identity;
use gossip::policy::seeds::{
    SEED_POLL_INTERVAL, SEED_REQUEST_TIMEOUT, SeedDecision, SeedRound, should_poll_seeds,
};
use model::{ClusterId, DigestKey};
use settings::FoundingPolicy;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use transport::{Inbox, TransportEvent};

use super::second_cluster::FORMER_PEERS_FILE;
use super::{Node, random_bytes};
use crate::host::clock::MonotonicClock;
use crate::member::peers::query_seed;
use crate::member::state::ActiveMember;

/// Seed statuses are not logged during this initial period, because nodes that start together need that long
/// to find each other.
const SEED_LOG_DELAY: Duration = Duration::from_secs(2);

/// Queries the seeds until the node has founded or joined a cluster, and returns the metadata of the new
/// member.
///
/// # Errors
/// Returns an error if the node cannot found a cluster: the clock cannot issue a timestamp, or the store of
/// an earlier cluster still exists.
pub async fn find_cluster(node: &Node, inbox: &mut Inbox) -> Result<Meta, FatalError> {
    let (monotonic_clock, rules) = (MonotonicClock::start(), node.node_state.limits.rules);
    let former_peers = node.load_former_peers();
    let has_former_peers = !former_peers.is_empty();
    let mut seeds = node.settings.join.clone();
    seeds.extend(former_peers.into_iter().filter(|peer| !node.settings.join.contains(peer)));
    let settings = BootstrapSettings {
        request: JoinRequest {
            can_found: node.join_request.can_found && !has_former_peers,
            ..node.join_request.clone()
        },
        seeds,
        // The node uses this cluster ID and this digest key (the key for hashing entries) only if it founds a
        // cluster.
        cluster: identity::cluster_id(random_bytes(), rules),
        digest_key: DigestKey(random_bytes()),
        // The `--found` setting controls when this node may create a cluster. With `Together`, all seeds must
        // first respond that they have no cluster either.
        require_all_seeds: node.settings.found == FoundingPolicy::Together,
    };
    let mut bootstrap = Bootstrap::new(monotonic_clock.now(), settings, rand::random());
    let mut attempts: JoinSet<(u64, SeedResult)> = JoinSet::new();
    let mut logged_statuses = BTreeMap::new();
    loop {
        let deadline = bootstrap.next_deadline().map_or_else(
            || Instant::now() + SEED_REQUEST_TIMEOUT,
            |wake_at| monotonic_clock.to_instant(wake_at),
        );
        let steps = tokio::select! {
            () = sleep_until(deadline) => bootstrap.poll(monotonic_clock.now()),
            Some(Ok((attempt, result))) = attempts.join_next() => bootstrap.handle_result(monotonic_clock.now(), attempt, result),
            incoming = inbox.recv() => { handle_join_request(incoming, &mut bootstrap, &monotonic_clock); Vec::new() }
        };
        for step in steps {
            match step {
                BootstrapStep::Dial { attempt, seed } => {
                    let (transport, request) =
                        (node.transport.clone(), Bytes::from(bootstrap.request().encode()));
                    attempts.spawn(async move { (attempt, query_seed(&transport, &seed, request).await) });
                }
                BootstrapStep::Founded { cluster, digest_key } => {
                    return create_cluster(node, cluster, digest_key);
                }
                BootstrapStep::Joined { cluster, digest_key, membership } => {
                    // A real node always adopts the cluster's key. Only the simulator generates another one.
                    let digest_key =
                        identity::joined_digest_key(digest_key, rules, || DigestKey(random_bytes()));
                    return Ok(Meta::joined(&node.join_request, cluster, digest_key, *membership));
                }
            }
        }
        report_progress(&bootstrap, &monotonic_clock, node, has_former_peers, &mut logged_statuses);
    }
}

/// Updates the startup status that clients see, and logs each seed's status when it changes.
fn report_progress(
    bootstrap: &Bootstrap,
    monotonic_clock: &MonotonicClock,
    node: &Node,
    has_former_peers: bool,
    logged_statuses: &mut BTreeMap<String, String>,
) {
    let now = monotonic_clock.now();
    let mut report = bootstrap.report(now);
    if !node.settings.can_found() {
        advise_founding(&mut report.seeds);
    }
    let mut status = report.to_string();
    if has_former_peers {
        status += &format!(
            "; this node has lost its disk, and joins its former peers. If their cluster is gone, delete the file \
             {FORMER_PEERS_FILE} in the data directory, and restart the node"
        );
    }
    node.node_state.set_starting(status);
    if report.rounds > 0 {
        record_changed_statuses(report.seeds, now.mono, logged_statuses)
            .for_each(|(seed, seed_status)| tracing::info!(%seed, "{seed_status}"));
    }
}

/// Names the missing flag if no seed has a cluster. A seed that does not respond may have one.
fn advise_founding(seeds: &mut [(String, String)]) {
    let has_no_cluster = |status: &str| {
        status.ends_with("has not joined a cluster yet") || status.ends_with("this node itself")
    };
    if seeds.iter().all(|(_, status)| has_no_cluster(status))
        && let Some((_, status)) = seeds.last_mut()
    {
        status.push_str("; if this is a new cluster, start its members with --found=together");
    }
}

/// Returns the seed statuses that differ from those in `logged_statuses`, and records them there. Returns
/// nothing while `elapsed` is below `SEED_LOG_DELAY`.
fn record_changed_statuses(
    seeds: Vec<(String, String)>,
    elapsed: Duration,
    logged_statuses: &mut BTreeMap<String, String>,
) -> impl Iterator<Item = (String, String)> {
    let seeds = seeds.into_iter().filter(move |_| elapsed >= SEED_LOG_DELAY);
    seeds.filter(move |(seed, seed_status)| {
        logged_statuses.insert(seed.clone(), seed_status.clone()).as_ref() != Some(seed_status)
    })
}

/// Responds to another node's join request while this node is itself still looking for a cluster.
fn handle_join_request(
    incoming: Option<TransportEvent>,
    bootstrap: &mut Bootstrap,
    monotonic_clock: &MonotonicClock,
) {
    let Some(TransportEvent::JoinRequest { request, reply, .. }) = incoming else { return };
    let response = bootstrap.request().respond_to_probe(&request).unwrap_or_else(|| {
        JoinResponse::for_request(&request, |request| {
            bootstrap.handle_join_request(monotonic_clock.now(), request)
        })
    });
    reply.send(response.encode().into());
}

fn create_cluster(node: &Node, cluster: ClusterId, digest_key: DigestKey) -> Result<Meta, FatalError> {
    let founding_error =
        |reason: String| FatalError::Failed(format!("the cluster could not be founded: {reason}"));
    node.files.check_can_found_cluster()?;
    let clock = &node.clock;
    let timestamp =
        clock.tick().ok_or_else(|| founding_error(clock.last_save_error().unwrap_or_default()))?;
    let meta = Meta::founded(&node.join_request, cluster, digest_key, timestamp);
    let meta = meta.map_err(|error| founding_error(error.to_string()))?;
    tracing::info!(%cluster, "founded a cluster");
    Ok(meta)
}

// The rest of this file lets a member check that its seeds belong to its cluster. The decisions are in
// `gossip::policy::seeds`.

impl Node {
    pub(super) fn encode_join_request(&self, cluster: ClusterId) -> Bytes {
        JoinRequest { cluster: Some(cluster), ..self.join_request.clone() }.encode().into()
    }

    async fn query_seeds(&self, indexes: Vec<usize>, cluster: ClusterId) -> Vec<(String, SeedResult)> {
        let mut attempts = JoinSet::new();
        for seed in indexes.into_iter().filter_map(|index| self.settings.join.get(index)) {
            let (transport, seed, request) =
                (self.transport.clone(), seed.clone(), self.encode_join_request(cluster));
            attempts.spawn(async move {
                let result = query_seed(&transport, &seed, request).await;
                (seed, result)
            });
        }
        attempts.join_all().await
    }
}

pub(super) fn local_cluster_summary(member: &ActiveMember) -> ClusterSummary {
    let member_count = member.status.borrow().members.len();
    member.replica.blocking_limiter.run_without_permit(|| {
        ClusterSummary::from_store(member.replica.cluster, member_count, &member.replica.store)
    })
}

/// Polls the seeds, and returns only if this node must *dissolve* (discard) its own cluster in order to join
/// the seeds' cluster.
///
/// Two clusters never merge, so the node cannot keep both. The node dissolves its cluster only if it is the
/// only member and has no keys. Client writes are already blocked when this function returns.
///
/// `is_restart` is true if the node was already a member when the process started.
///
/// # Errors
/// Returns [`FatalError::ClusterMismatch`] if the first poll after a restart finds that the seeds belong to
/// another cluster.
pub(crate) async fn wait_until_must_dissolve(
    node: &Node,
    member: &Arc<ActiveMember>,
    is_restart: bool,
) -> Result<(), FatalError> {
    let mut just_restarted = is_restart;
    let (mut rotation, seed_count) = (SeedRotation::new(node.join_request.node), node.settings.join.len());
    // The member count is unknown until the protocol thread publishes its first status.
    if member.status.clone().wait_for(|status| !status.members.is_empty()).await.is_err() {
        return std::future::pending().await;
    }
    loop {
        // While a seed belongs to another cluster, keep polling, so that the warning clears once that seed is
        // corrected.
        let needs_all_seeds = just_restarted || member.foreign_seeds.warning().is_some();
        if needs_all_seeds || should_poll_seeds(&member.status.borrow()) {
            let indexes = rotation.next_poll(seed_count, &member.status.borrow(), needs_all_seeds);
            let round = SeedRound::new(
                node.join_request.node,
                member.replica.cluster,
                node.query_seeds(indexes, member.replica.cluster).await,
            );
            rotation.finish_round(round.has_member_response());
            if handle_seed_round(node, member, round, just_restarted).await? {
                return Ok(());
            }
        }
        just_restarted = false;
        tokio::time::sleep(SEED_POLL_INTERVAL).await;
    }
}

/// Acts on one round of seed responses. Returns true if this node must dissolve its cluster.
async fn handle_seed_round(
    node: &Node,
    member: &ActiveMember,
    round: SeedRound,
    just_restarted: bool,
) -> Result<bool, FatalError> {
    let local_cluster = member.replica.cluster;
    match decide_on_seed_round(member, &round, just_restarted).await {
        SeedDecision::Dissolve(remote) => {
            tracing::warn!(ours = %local_cluster, theirs = %remote.cluster, "dissolving this empty single-node cluster to join the seed's cluster");
            node.node_state
                .set_starting("dissolving this node's empty cluster to join the cluster of its seeds".into());
            Ok(true)
        }
        SeedDecision::Exit(remote) => Err(FatalError::ClusterMismatch {
            path: node.files.path(),
            local_cluster: local_cluster.to_string(),
            seed_cluster: remote.cluster.to_string(),
        }),
        SeedDecision::Continue => {
            let previous_foreign_seeds = member.foreign_seeds.replace(&round.foreign_seeds);
            for (seed, remote) in round
                .foreign_seeds
                .iter()
                .filter(|(seed, remote)| previous_foreign_seeds.get(seed) != Some(&remote.cluster))
            {
                // The runbook quotes this line. It means that the seed belongs to another cluster.
                tracing::error!(%seed, ours = %local_cluster, theirs = %remote.cluster, "the seed is of another cluster; the two never merge: correct --join on one of them");
            }
            for membership in round.memberships {
                let _ = member.events.try_send(Event::SeedMembership { membership });
            }
            Ok(false)
        }
    }
}

/// Decides how to react to a round of seed responses. If the decision is to dissolve the cluster, blocks
/// client writes and decides again, because a write may have arrived since the first check. If the second
/// decision is the same, writes stay blocked.
async fn decide_on_seed_round(
    member: &ActiveMember,
    round: &SeedRound,
    just_restarted: bool,
) -> SeedDecision {
    // Return early, because computing the local summary takes the store's lock. The summary is needed only
    // for comparison with another cluster.
    if round.foreign_seeds.is_empty() {
        return SeedDecision::Continue;
    }
    let evaluate = || {
        let local = local_cluster_summary(member);
        round.decide(local, &member.status.borrow().members, just_restarted)
    };
    let initial = evaluate();
    if !matches!(initial, SeedDecision::Dissolve(_)) {
        return initial;
    }
    member.write_gate.close().await;
    let confirmed = evaluate();
    if !matches!(confirmed, SeedDecision::Dissolve(_)) {
        member.write_gate.open();
    }
    confirmed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_unreachable_seed_once_after_delay() {
        let (mut logged_statuses, unreachable_seeds) =
            (BTreeMap::new(), || vec![("a:1".to_owned(), "the seed is unreachable".to_owned())]);
        let mut count = |elapsed: Duration| {
            record_changed_statuses(unreachable_seeds(), elapsed, &mut logged_statuses).count()
        };
        assert_eq!([count(Duration::ZERO), count(SEED_LOG_DELAY), count(2 * SEED_LOG_DELAY)], [0, 1, 0]);
    }
}
