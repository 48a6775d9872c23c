//! Keeps a follower or an agent connected after the members that it was configured with have been replaced.

mod file;

use std::collections::BTreeSet;
use std::time::Duration;

use api::EndpointsView;
use client::http::base_url;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, stream};
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

pub use self::file::StandInFile;

/// The number of members that are remembered. One of them must outlast the time between two refreshes.
const KNOWN_MEMBERS_MAX: usize = 16;
/// The number of members that one refresh tries as the stand-in for an endpoint.
const CANDIDATES_MAX: usize = 3;
const CONCURRENT_REQUESTS_MAX: usize = 8;
/// If a node has not answered within this time, the next one is asked too.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the pause before a refresh, after this many consecutive ones that have not helped. It is random, because a change
/// of the members concerns a whole fleet.
pub fn refresh_pause(failure_count: u32) -> Duration {
    Duration::from_secs(6 << failure_count.min(3)).mul_f64(rand::random_range(0.5..1.0))
}

/// The result of a request for `/v1/cluster/endpoints`.
#[derive(Debug, Clone)]
pub enum Answer {
    Members(EndpointsView),
    /// A node has responded with a problem, for example because it is older or is catching up.
    Refused,
    Silent,
}

/// The endpoints to use instead of the configured ones.
///
/// A *stand-in* is a member that takes the place of a configured endpoint. For the address of a member, it does so while that
/// member is down or gone. For any other address, such as that of a load balancer or a relay, it does so while no node answers there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandIns {
    configured: Vec<String>,
    /// For each configured endpoint, that endpoint or its stand-in.
    current: Vec<String>,
    cluster: Option<String>,
    members: Vec<String>,
    /// The configured endpoints that have been the address of a member.
    advertised: BTreeSet<String>,
}

impl StandIns {
    /// The caller must verify every endpoint with the cluster's own CA. Returns `None` unless all use HTTPS.
    pub fn new(configured: &[String]) -> Option<Self> {
        let configured: Vec<String> = configured.iter().map(|url| https_url(url)).collect::<Option<_>>()?;
        let stand_ins = Self {
            current: configured.clone(),
            configured,
            cluster: None,
            members: Vec::new(),
            advertised: BTreeSet::new(),
        };
        Some(stand_ins).filter(|stand_ins| !stand_ins.configured.is_empty())
    }

    /// Returns one endpoint for each configured one.
    pub fn endpoints(&self) -> &[String] {
        &self.current
    }

    /// Returns whether a saved state is intact, and has the same configuration as this one.
    fn can_resume(&self, saved: &Self) -> bool {
        saved.configured == self.configured
            && saved.current.len() == self.current.len()
            && saved.current.iter().chain(&saved.members).all(|url| https_url(url).as_ref() == Some(url))
    }

    /// Learns the current members, and chooses the stand-ins. `ask` sends the request to one node.
    /// Returns a line for the log about each endpoint that has changed, or `None` if no node has listed the members.
    pub async fn refresh<F>(&mut self, ask: impl Fn(String) -> F) -> Option<Vec<String>>
    where
        F: Future<Output = Answer>,
    {
        let ask = |url| timeout(REQUEST_TIMEOUT, ask(url)).map(|result| result.unwrap_or(Answer::Silent));
        let (source, view) = self.find_members(&ask).await?;
        let mut members: Vec<String> = view.endpoints.iter().filter_map(|url| https_url(url)).collect();
        // Keeping the known members first avoids a write of the file after each refresh.
        members.shuffle(&mut rand::rng());
        members.sort_by_key(|url| self.members.iter().position(|known| known == url).unwrap_or(usize::MAX));
        self.members = members.iter().take(KNOWN_MEMBERS_MAX).cloned().collect();
        self.cluster = view.cluster;

        let previous = self.current.clone();
        self.advertised.extend(self.configured.iter().filter(|url| members.contains(url)).cloned());
        let others = self.configured.iter().filter(|url| **url != source && !self.advertised.contains(*url));
        let mut gone = self.find_silent(Vec::from_iter(others.cloned()), &ask).await;
        gone.extend(self.advertised.iter().filter(|url| !members.contains(url)).cloned());
        for (current, configured) in self.current.iter_mut().zip(&self.configured) {
            if !gone.contains(configured) {
                current.clone_from(configured);
            }
        }
        for index in 0..self.current.len() {
            let needs_stand_in = self.configured.get(index).is_some_and(|url| gone.contains(url))
                && self.current.get(index).is_some_and(|url| !members.contains(url));
            if needs_stand_in
                && let Some(stand_in) = self.find_stand_in(&members, &ask).await
                && let Some(current) = self.current.get_mut(index)
            {
                *current = stand_in;
            }
        }
        let changes = previous.iter().zip(&self.current).filter(|(old, new)| old != new);
        Some(changes.map(|(old, new)| format!("using {new} instead of {old}")).collect())
    }

    /// Returns the first node that lists any members, and its response.
    async fn find_members<F>(&self, ask: &impl Fn(String) -> F) -> Option<(String, EndpointsView)>
    where
        F: Future<Output = Answer>,
    {
        let mut urls = self.current.clone();
        urls.shuffle(&mut rand::rng());
        urls.extend(self.members.iter().chain(&self.configured).cloned());
        let mut asked = BTreeSet::new();
        urls.retain(|url| asked.insert(url.clone()));
        let mut untried = urls.into_iter();
        let mut requests = FuturesUnordered::new();
        loop {
            requests.extend(untried.next().map(|url| ask(url.clone()).map(|view| (url, view))));
            let Ok(response) = timeout(HEDGE_DELAY, requests.next()).await else { continue };
            // Only the operator's choice can lead to another cluster, because a member's address may be reused.
            if let (url, Answer::Members(view)) = response?
                && !view.endpoints.is_empty()
                && (view.cluster == self.cluster || self.configured.contains(&url))
            {
                return Some((url, view));
            }
        }
    }

    /// Returns those of `urls` at which no node answers, or one of another cluster.
    async fn find_silent<F>(&self, urls: Vec<String>, ask: &impl Fn(String) -> F) -> BTreeSet<String>
    where
        F: Future<Output = Answer>,
    {
        let requests = stream::iter(urls).map(|url| ask(url.clone()).map(|view| (url, view)));
        let responses: Vec<_> = requests.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
        responses
            .into_iter()
            .filter(|(_, answer)| !matches!(answer, Answer::Refused) && !self.is_of_cluster(answer))
            .map(|(url, _)| url)
            .collect()
    }

    /// An advertised address may be unreachable from here, so a stand-in must answer.
    async fn find_stand_in<F>(&self, members: &[String], ask: &impl Fn(String) -> F) -> Option<String>
    where
        F: Future<Output = Answer>,
    {
        let mut unused: Vec<String> =
            members.iter().filter(|url| !self.current.contains(url)).cloned().collect();
        unused.shuffle(&mut rand::rng());
        for url in unused.into_iter().take(CANDIDATES_MAX) {
            if self.is_of_cluster(&ask(url.clone()).await) {
                return Some(url);
            }
        }
        None
    }

    fn is_of_cluster(&self, answer: &Answer) -> bool {
        matches!(answer, Answer::Members(view) if view.cluster == self.cluster)
    }
}

fn https_url(text: &str) -> Option<String> {
    base_url(text.trim()).ok().filter(|url| url.starts_with("https://"))
}

#[cfg(test)]
mod tests;
