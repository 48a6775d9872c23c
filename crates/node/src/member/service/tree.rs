//! Compares a range of the Merkle tree with a peer, over the gossip connection or else over the peer's HTTP port.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::{TreeEntry, TreePart};
use client::Client;
use command::test_timeouts::response_timeout;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, TryStreamExt, stream};
use gossip::core::{CoreResponse, Event, MemberStatus, RangeQuery};
use gossip::liveness::LivenessState;
use gossip::ranges::LISTED_ENTRIES_MAX;
use model::{Key, ShownHash};
use service::{KeyDifference, RangeComparison, ServiceError, TreeComparison, TreePath};

use crate::member::state::{ActiveMember, NodeState};
use crate::replica::tree::{HashedRange, summarize_local_range, to_hashed_range, to_token_prefix};

/// How long to wait for a peer's summary of a range.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// A peer that has not answered over gossip after this long is also asked over HTTP, because it may just have been cut off.
const HTTP_DELAY: Duration = Duration::from_millis(500);
const CONCURRENT_SUBRANGES_MAX: usize = 4;

/// The connection over which a peer's tree is read.
enum Route {
    Gossip,
    Http(Box<Client>),
}

struct Comparer<'a> {
    node_state: &'a NodeState,
    member: Arc<ActiveMember>,
    peer: MemberStatus,
}

/// Compares a range with a peer's, and then each of its subranges that differs.
pub async fn compare(
    node_state: &NodeState,
    member: Arc<ActiveMember>,
    peer: &str,
    path: TreePath,
    access_token: Option<String>,
) -> Result<TreeComparison, ServiceError> {
    let comparer = Comparer { node_state, peer: member.find_peer(peer)?, member };
    let (route, remote) = comparer.find_route(path, access_token).await?;
    let mut comparison = comparer.compare_with(path, remote).await?;
    let differing = (0..).zip(&comparison.subranges).filter(|(_, subrange)| !subrange.equal);
    let paths: Vec<TreePath> = differing.map(|(digit, _)| path.child(digit)).collect();
    let comparisons = stream::iter(paths).map(|path| comparer.compare_over(&route, path));
    comparison.differing_subranges = comparisons.buffered(CONCURRENT_SUBRANGES_MAX).try_collect().await?;
    Ok(comparison)
}

impl Comparer<'_> {
    /// Returns the first route that delivers the peer's summary of a range, and that summary.
    async fn find_route(
        &self,
        path: TreePath,
        access_token: Option<String>,
    ) -> Result<(Route, HashedRange), ServiceError> {
        let is_down = self.peer.state == LivenessState::Down;
        let over_gossip = Box::pin(async {
            let range = if is_down { None } else { self.read_over_gossip(path).await };
            Some((Route::Gossip, range?))
        });
        let over_http = Box::pin(async {
            if !is_down {
                tokio::time::sleep(HTTP_DELAY).await;
            }
            let client = self.node_state.peer_client(&self.peer, access_token).await?;
            let range = self.read_over_http(&client, path).await?;
            Ok::<_, String>((Route::Http(Box::new(client)), range))
        });
        let result = match select(over_gossip, over_http).await {
            Either::Left((Some(found), _)) | Either::Right((Ok(found), _)) => Ok(found),
            Either::Left((None, over_http)) => over_http.await,
            Either::Right((Err(reason), over_gossip)) => over_gossip.await.ok_or(reason),
        };
        result.map_err(|reason| {
            self.no_summary_error(&format!("its gossip port does not respond, and over HTTP: {reason}"))
        })
    }

    async fn read_over_gossip(&self, path: TreePath) -> Option<HashedRange> {
        let prefix = to_token_prefix(path).ok()?;
        let timeout = response_timeout(PEER_TIMEOUT);
        let response = self.member.pending_requests.request(&self.member.events, timeout, |reply| {
            Event::RangeQuery(RangeQuery { reply, peer: self.peer.id, prefix })
        });
        match response.await {
            Ok(CoreResponse::Range(Some(summary))) => {
                Some(to_hashed_range(*summary, &self.member.replica.digest_key.0))
            }
            _ => None,
        }
    }

    async fn read_over_http(&self, client: &Client, path: TreePath) -> Result<HashedRange, String> {
        let range = client.tree(&path.to_hex()).await.map_err(describe_http_error)?;
        if range.node_id != self.peer.id {
            return Err("another node has its address".to_owned());
        }
        Ok((TreePart { count: range.count, hash: range.hash }, range.parts, range.entries))
    }

    fn no_summary_error(&self, reason: &str) -> ServiceError {
        ServiceError::NotReady {
            reason: format!("the member {} did not return a summary of the range: {reason}", self.peer.name),
        }
    }

    async fn compare_over(&self, route: &Route, path: TreePath) -> Result<TreeComparison, ServiceError> {
        let remote = match route {
            Route::Gossip => {
                self.read_over_gossip(path).await.ok_or_else(|| "it has stopped responding".to_owned())
            }
            Route::Http(client) => self.read_over_http(client, path).await,
        };
        self.compare_with(path, remote.map_err(|reason| self.no_summary_error(&reason))?).await
    }

    async fn compare_with(
        &self,
        path: TreePath,
        remote: HashedRange,
    ) -> Result<TreeComparison, ServiceError> {
        let replica = &self.member.replica;
        let local =
            summarize_local_range(Arc::clone(replica), to_token_prefix(path)?, LISTED_ENTRIES_MAX).await?;
        let (local_total, local_parts, local_entries) = to_hashed_range(local, &replica.digest_key.0);
        let (remote_total, remote_parts, remote_entries) = remote;
        Ok(TreeComparison {
            peer: self.peer.name.clone(),
            path,
            whole_range: compare_parts(local_total, remote_total),
            subranges: local_parts
                .into_iter()
                .zip(remote_parts)
                .map(|(local, remote)| compare_parts(local, remote))
                .collect(),
            differing_subranges: Vec::new(),
            differing_keys: local_entries
                .zip(remote_entries)
                .map(|(local, remote)| find_differing_keys(local, remote)),
        })
    }
}

/// The peer's own text for a refused token would read as if this node had refused it.
fn describe_http_error(error: client::Error) -> String {
    match error {
        client::Error::Problem(problem) if problem.status == 401 => {
            "it does not know your access token, so sign in with an older one or with the operator's"
                .to_owned()
        }
        error => error.to_string(),
    }
}

fn compare_parts(local: TreePart, remote: TreePart) -> RangeComparison {
    RangeComparison { local_entries: local.count, remote_entries: remote.count, equal: local == remote }
}

fn find_differing_keys(local: Vec<TreeEntry>, remote: Vec<TreeEntry>) -> Vec<KeyDifference> {
    let local = hashes_by_key(local);
    let remote = hashes_by_key(remote);
    let keys: BTreeSet<&Key> = local.keys().chain(remote.keys()).collect();
    keys.into_iter()
        .filter(|key| local.get(*key) != remote.get(*key))
        .map(|key| KeyDifference {
            key: key.clone(),
            has_local_entry: local.contains_key(key),
            has_remote_entry: remote.contains_key(key),
        })
        .collect()
}

fn hashes_by_key(entries: Vec<TreeEntry>) -> BTreeMap<Key, ShownHash> {
    entries.into_iter().map(|entry| (entry.key, entry.hash)).collect()
}
