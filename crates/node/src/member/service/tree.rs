//! Compares a range of the Merkle tree with a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use command::test_timeouts::response_timeout;
use gossip::core::{CoreResponse, Event, RangeQuery};
use gossip::ranges::{LISTED_ENTRIES_MAX, RangeSummary};
use merkle::RangeDigest;
use model::Key;
use service::{KeyDifference, RangeComparison, ServiceError, TreeComparison, TreePath};

use crate::member::state::ActiveMember;
use crate::replica::tree::{summarize_local_range, to_token_prefix};

/// How long to wait for a peer's summary of a range.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Requests a peer's summary of a range, and compares it with this node's.
pub async fn compare(
    member: Arc<ActiveMember>,
    peer: &str,
    path: TreePath,
) -> Result<TreeComparison, ServiceError> {
    let range = to_token_prefix(path)?;
    let (peer_id, peer) = member.find_live_peer(peer)?;
    let request = |reply| Event::RangeQuery(RangeQuery { reply, peer: peer_id, prefix: range });
    let timeout = response_timeout(PEER_TIMEOUT);
    let response = member.pending_requests.request(&member.events, timeout, request).await;
    let Ok(CoreResponse::Range(Some(remote))) = response else {
        return Err(ServiceError::NotReady {
            reason: format!("{peer} did not return a summary of the range"),
        });
    };
    let local = summarize_local_range(Arc::clone(&member.replica), range, LISTED_ENTRIES_MAX).await?;
    Ok(build_comparison(peer, path, local, *remote))
}

fn build_comparison(
    peer: String,
    path: TreePath,
    local: RangeSummary,
    remote: RangeSummary,
) -> TreeComparison {
    let subrange_pairs = local.subranges.iter().zip(&remote.subranges);
    let compare_range = |(local, remote): (&RangeDigest, &RangeDigest)| RangeComparison {
        local_entries: local.count,
        remote_entries: remote.count,
        equal: local == remote,
    };
    let whole_range = compare_range((&local.total, &remote.total));
    let subranges = subrange_pairs.map(compare_range).collect();
    let differences = local.entries.zip(remote.entries).map(|(local, remote)| {
        let (local, remote): (BTreeMap<Key, u128>, BTreeMap<Key, u128>) =
            (local.into_iter().collect(), remote.into_iter().collect());
        let keys: BTreeSet<&Key> = local.keys().chain(remote.keys()).collect();
        let differing_keys = keys.into_iter().filter(|key| local.get(*key) != remote.get(*key));
        let to_difference = |key: &Key| KeyDifference {
            key: key.clone(),
            has_local_entry: local.contains_key(key),
            has_remote_entry: remote.contains_key(key),
        };
        differing_keys.map(to_difference).collect()
    });
    TreeComparison { peer, path, whole_range, subranges, differing_keys: differences }
}
