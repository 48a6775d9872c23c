//! Asking the seeds. A node without a cluster looks for one there, as [`gossip::bootstrap`] says; a member checks that they are of its own.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::WarningType;
use bytes::Bytes;
use gossip::bootstrap::{
    Bootstrap, BootstrapSettings, BootstrapStep, ClusterSummary, JoinRequest, JoinResponse, SeedResult,
};
use gossip::core::Event;
use gossip::driver::seeds::{
    SEED_POLL_INTERVAL, SEED_REQUEST_TIMEOUT, SeedDecision, SeedRound, should_poll_seeds,
};
use gossip::meta::Meta;
use http_api::Warning;
use model::{ClusterId, DigestKey};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use transport::{Inbox, Transport, TransportEvent};

use super::member::ActiveMember;
use super::unmet::listed;
use super::{Node, Timeline, random_bytes};
use crate::exit::Fatal;
use crate::settings::Found;

/// Nodes that start together find each other within this time. Until then the log is told nothing of seeds that are not there yet.
const QUIET_FOR: Duration = Duration::from_secs(2);

/// Looks until the node has founded a cluster or was let into one; then the record of the new member.
///
/// # Errors
/// The clock cannot be used.
pub async fn find_cluster(node: &Node, inbox: &mut Inbox) -> Result<Meta, Fatal> {
    let line = Timeline::start();
    let settings = BootstrapSettings {
        request: node.request.clone(),
        seeds: node.settings.join.clone(),
        cluster: ClusterId(random_bytes()),
        digest_key: DigestKey(random_bytes()),
        require_all_seeds: node.settings.found == Found::Together,
    };
    let mut bootstrap = Bootstrap::new(line.now(), settings, rand::random());
    let mut asked: JoinSet<(u64, SeedResult)> = JoinSet::new();
    let mut told = BTreeMap::new();
    loop {
        let due = bootstrap
            .next_deadline()
            .map_or_else(|| Instant::now() + SEED_REQUEST_TIMEOUT, |at| line.instant(at));
        let steps = tokio::select! {
            () = sleep_until(due) => bootstrap.poll(line.now()),
            Some(Ok((attempt, result))) = asked.join_next() => bootstrap.handle_result(line.now(), attempt, result),
            incoming = inbox.recv() => { answer(incoming, &mut bootstrap, &line); Vec::new() }
        };
        for step in steps {
            match step {
                BootstrapStep::Dial { attempt, seed } => {
                    let (transport, request) = (node.transport.clone(), Bytes::from(node.request.encode()));
                    asked.spawn(async move { (attempt, ask(&transport, &seed, request).await) });
                }
                BootstrapStep::Founded { cluster, digest_key } => {
                    return found(node, cluster, digest_key);
                }
                BootstrapStep::Joined { cluster, digest_key, membership } => {
                    return Ok(Meta::joined(&node.request, cluster, digest_key, *membership));
                }
            }
        }
        report(&bootstrap, &line, node, &mut told);
    }
}

/// Says what is waited for, to clients always and to the log when it changes.
fn report(bootstrap: &Bootstrap, line: &Timeline, node: &Node, told: &mut BTreeMap<String, String>) {
    let now = line.now();
    let report = bootstrap.report(now);
    node.node_state.set_starting(report.to_string());
    if report.rounds > 0 {
        news(report.seeds, now.mono, told).for_each(|(seed, said)| tracing::info!(%seed, "{said}"));
    }
}

/// Of what seeds have said, so long after the beginning, that which the log was not told yet. That is told then.
fn news(
    seeds: Vec<(String, String)>,
    after: Duration,
    told: &mut BTreeMap<String, String>,
) -> impl Iterator<Item = (String, String)> {
    let seeds = seeds.into_iter().filter(move |_| after >= QUIET_FOR);
    seeds.filter(move |(seed, said)| told.insert(seed.clone(), said.clone()).as_ref() != Some(said))
}

pub(super) async fn ask(transport: &Transport, seed: &str, request: Bytes) -> SeedResult {
    match timeout(SEED_REQUEST_TIMEOUT, transport.join(seed, request)).await {
        Err(_) => SeedResult::Unreachable("no answer in time".into()),
        Ok(Err(error)) if error.is_rejection() => SeedResult::Declined(error.to_string()),
        Ok(Err(error)) => SeedResult::Unreachable(error.to_string()),
        Ok(Ok(answer)) => SeedResult::from_bytes(&answer),
    }
}

/// Another node asks this one, which has no cluster either.
fn answer(incoming: Option<TransportEvent>, bootstrap: &mut Bootstrap, line: &Timeline) {
    let Some(TransportEvent::JoinRequest { request, reply, .. }) = incoming else { return };
    let answer =
        JoinResponse::for_request(&request, |request| bootstrap.handle_join_request(line.now(), request));
    reply.send(answer.encode().into());
}

fn found(node: &Node, cluster: ClusterId, digest_key: DigestKey) -> Result<Meta, Fatal> {
    let failed = |why: String| Fatal::Failed(format!("the cluster could not be founded: {why}"));
    node.files.check_may_found()?;
    let clock = &node.clock;
    let at = clock.tick().ok_or_else(|| failed(clock.failure().unwrap_or_default()))?;
    let meta = Meta::founded(&node.request, cluster, digest_key, at);
    let meta = meta.map_err(|error| failed(error.to_string()))?;
    tracing::info!(%cluster, "founded a cluster");
    Ok(meta)
}

// A member asks its seeds whether they are of its cluster, as [`gossip::driver::seeds`] says.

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

/// The seeds that answered for another cluster when they were last asked, each with that cluster.
#[derive(Debug, Default)]
pub struct ForeignSeeds(Mutex<BTreeMap<String, ClusterId>>);

impl ForeignSeeds {
    /// Stores the result of a round, and returns that of the round before.
    fn replace(&self, seeds: &[(String, ClusterSummary)]) -> BTreeMap<String, ClusterId> {
        let seeds = seeds.iter().map(|(seed, theirs)| (seed.clone(), theirs.cluster)).collect();
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), seeds)
    }

    /// The warning for operators, if there is such a seed.
    pub fn warning(&self) -> Option<Warning> {
        let seeds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let seeds: Vec<String> =
            seeds.iter().map(|(seed, cluster)| format!("{seed} (cluster {cluster})")).collect();
        (!seeds.is_empty()).then(|| Warning {
            kind: WarningType::ForeignSeed.name().to_owned(),
            since: None,
            detail: format!("A seed belongs to another cluster: {}. Two clusters never merge, so correct --join on one of them.", listed(&seeds)),
        })
    }
}

fn facts(member: &ActiveMember) -> ClusterSummary {
    let members = member.status.borrow().members.len();
    member.at_disk.run_now(|| ClusterSummary::from_store(member.cluster, members, &member.store))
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
        // A foreign seed is asked again, so that the warning ends once the seed is corrected.
        if started_on_data
            || member.foreign_seeds.warning().is_some()
            || should_poll_seeds(&member.status.borrow())
        {
            let round =
                SeedRound::new((node.request.node, member.cluster), node.ask_seeds(member.cluster).await);
            if heard(node, member, round, started_on_data).await? {
                return Ok(());
            }
        }
        started_on_data = false;
        tokio::time::sleep(SEED_POLL_INTERVAL).await;
    }
}

/// Takes in what the seeds have answered; whether the node's cluster has given way.
async fn heard(
    node: &Node,
    member: &ActiveMember,
    round: SeedRound,
    started_on_data: bool,
) -> Result<bool, Fatal> {
    let ours = member.cluster;
    match verdict(member, &round, started_on_data).await {
        SeedDecision::Dissolve(theirs) => {
            tracing::warn!(%ours, theirs = %theirs.cluster, "this cluster of one without keys gives way to the seed's");
            node.node_state.set_starting("giving way to the cluster of the seeds".into());
            Ok(true)
        }
        SeedDecision::Exit(theirs) => Err(Fatal::OtherCluster {
            path: node.files.path(),
            ours: ours.to_string(),
            theirs: theirs.cluster.to_string(),
        }),
        SeedDecision::Continue => {
            let known = member.foreign_seeds.replace(&round.foreign_seeds);
            for (seed, theirs) in
                round.foreign_seeds.iter().filter(|(seed, theirs)| known.get(seed) != Some(&theirs.cluster))
            {
                tracing::error!(%seed, %ours, theirs = %theirs.cluster, "the seed is of another cluster; the two never merge: correct --join on one of them");
            }
            for membership in round.memberships {
                let _ = member.events.try_send(Event::SeedMembership { membership });
            }
            Ok(false)
        }
    }
}

/// A cluster gives way only if it still must once clients cannot write any more. Then they never can again.
async fn verdict(member: &ActiveMember, round: &SeedRound, started_on_data: bool) -> SeedDecision {
    // The facts take the store's lock, and only count beside those of another cluster.
    if round.foreign_seeds.is_empty() {
        return SeedDecision::Continue;
    }
    let now = || {
        let own = facts(member);
        round.decide(own, &member.status.borrow().members, started_on_data)
    };
    let first = now();
    if !matches!(first, SeedDecision::Dissolve(_)) {
        return first;
    }
    member.writes.close().await;
    let second = now();
    if !matches!(second, SeedDecision::Dissolve(_)) {
        member.writes.open();
    }
    second
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_seed_that_is_not_there_yet_is_no_news_until_it_stays_away() {
        let (mut told, away) =
            (BTreeMap::new(), || vec![("a:1".to_owned(), "the seed is unreachable".to_owned())]);
        let mut count = |after: Duration| news(away(), after, &mut told).count();
        assert_eq!([count(Duration::ZERO), count(QUIET_FOR), count(2 * QUIET_FOR)], [0, 1, 0]);
    }
}
