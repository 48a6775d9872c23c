//! A node without a cluster looks for one: the driver of [`gossip::bootstrap`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{Bootstrap, BootstrapSettings, BootstrapStep, JoinAnswer, SeedResult};
use gossip::driver::seeds::ASKED_FOR;
use gossip::meta::Meta;
use model::{ClusterId, DigestKey};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use transport::{Inbox, Incoming, Transport};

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
        together: node.settings.found == Found::Together,
    };
    let mut bootstrap = Bootstrap::new(line.now(), settings, rand::random());
    let mut asked: JoinSet<(u64, SeedResult)> = JoinSet::new();
    let mut told = BTreeMap::new();
    loop {
        let due = bootstrap.next_wake().map_or_else(|| Instant::now() + ASKED_FOR, |at| line.instant(at));
        let steps = tokio::select! {
            () = sleep_until(due) => bootstrap.wake(line.now()),
            Some(Ok((attempt, result))) = asked.join_next() => bootstrap.result(line.now(), attempt, result),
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
    match timeout(ASKED_FOR, transport.join(seed, request)).await {
        Err(_) => SeedResult::Unreachable("no answer in time".into()),
        Ok(Err(error)) if error.is_by_a_node() => SeedResult::Unwilling(error.to_string()),
        Ok(Err(error)) => SeedResult::Unreachable(error.to_string()),
        Ok(Ok(answer)) => SeedResult::of(&answer),
    }
}

/// Another node asks this one, which has no cluster either.
fn answer(incoming: Option<Incoming>, bootstrap: &mut Bootstrap, line: &Timeline) {
    let Some(Incoming::JoinAsked { request, reply, .. }) = incoming else { return };
    let answer = JoinAnswer::to(&request, |request| bootstrap.asked(line.now(), request));
    reply.send(answer.encode().into());
}

fn found(node: &Node, cluster: ClusterId, digest_key: DigestKey) -> Result<Meta, Fatal> {
    let failed = |why: String| Fatal::Failed(format!("the cluster could not be founded: {why}"));
    let clock = &node.clock;
    let at = clock.tick().ok_or_else(|| failed(clock.failure().unwrap_or_default()))?;
    let meta = Meta::founded(&node.request, cluster, digest_key, at);
    let meta = meta.map_err(|error| failed(error.to_string()))?;
    tracing::info!(%cluster, "founded a cluster");
    Ok(meta)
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
