//! Stops a node that has lost its disk and founded a second cluster, once its former peers call it.
//!
//! The decision is in [`gossip::policy::second_cluster`]. The node records a final loss, so it stays out of service after a restart,
//! and if the calls end. If it has no data, it also dissolves its cluster and joins that of the callers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use command::exit::FatalError;
use gossip::bootstrap::{JoinResponse, SeedResult};
use gossip::membership::Membership;
use gossip::policy::second_cluster::{SoleMember, Verdict};
use model::Hlc;
use service::SECOND_CLUSTER_REASON;
use storage::small_file;
use transport::ForeignCall;

use super::Node;
use super::bootstrap::local_cluster_summary;
use crate::host::clock::wall_ms;
use crate::host::tasks;
use crate::member::peers::query_seed;
use crate::member::state::{ActiveMember, loss};

/// The file with the addresses of the former peers. It exists until the node has joined them, so that a restart founds no cluster.
pub(super) const FORMER_PEERS_FILE: &str = "former-peers";
const FILE_VERSION: u32 = 1;
const FORMER_PEERS_MAX: usize = 16;
/// The pause after a query, which limits the work that callers can cause.
const QUERY_PAUSE: Duration = Duration::from_millis(500);
/// How many predecessors a node remembers as unrelated, in order not to ask about them again.
const UNRELATED_MAX: usize = 64;
/// A running peer dials a missing member at least once a second.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(3);

impl Node {
    /// Keeps a new cluster from serving until any former peer has had time to call. A node on loopback has no peers with
    /// other disks, so it serves at once.
    pub(super) fn pause_serving_if_just_founded(&self, founded_at: Hlc) {
        let is_new = wall_ms().abs_diff(founded_at.millis()) < FIRST_CALL_TIMEOUT.as_millis() as u64;
        if !is_new || !self.settings.join.is_empty() || self.settings.gossip.ip().is_loopback() {
            return;
        }
        let node_state = Arc::clone(&self.node_state);
        node_state.damage.awaits_former_peers.store(true, Ordering::SeqCst);
        tasks::spawn(async move {
            tokio::time::sleep(FIRST_CALL_TIMEOUT).await;
            node_state.damage.awaits_former_peers.store(false, Ordering::SeqCst);
        });
    }

    /// Watches the calls of other clusters, and returns only if this node must dissolve its empty cluster. Client writes
    /// are then blocked.
    pub(super) async fn wait_until_former_peers_call(
        &self,
        member: &Arc<ActiveMember>,
        founded_at: Hlc,
    ) -> Result<(), FatalError> {
        let (mut calls, mut unrelated) = (self.transport.foreign_calls(), BTreeSet::new());
        calls.mark_changed();
        while calls.changed().await.is_ok() {
            let Some(call) = calls.borrow_and_update().clone() else { continue };
            // The call may precede this incarnation, and come from the cluster that the node has joined since.
            let is_foreign = call.cluster != member.replica.cluster;
            if !is_foreign
                || member.status.borrow().members.len() != 1
                || unrelated.contains(&(call.cluster, call.callee))
            {
                continue;
            }
            if let Some(membership) = self.query_membership(&call).await {
                let verdict = self.judge_and_record(member, founded_at, &call, &membership).await;
                if verdict == Some(Verdict::Successor) && self.close_if_empty(member).await {
                    tracing::warn!(theirs = %call.cluster, "this node was a member of another cluster and has lost its disk; joining that cluster again");
                    self.save_former_peers(&call, &membership)?;
                    self.node_state.set_starting("joining the cluster of this node's former peers".into());
                    return Ok(());
                }
                if verdict == Some(Verdict::Unrelated)
                    && call.callee.is_some()
                    && unrelated.len() < UNRELATED_MAX
                {
                    unrelated.insert((call.cluster, call.callee));
                }
            }
            tokio::time::sleep(QUERY_PAUSE).await;
        }
        std::future::pending().await
    }

    /// A request that names the caller's cluster gets its membership, and never admits the requester.
    async fn query_membership(&self, call: &ForeignCall) -> Option<Box<Membership>> {
        match query_seed(&self.transport, &call.caller_address, self.encode_join_request(call.cluster)).await
        {
            SeedResult::Response(JoinResponse::Joined { cluster, membership, .. })
                if cluster == call.cluster =>
            {
                Some(membership)
            }
            _ => None,
        }
    }

    /// Returns the verdict on a call, and stops serving clients unless the caller is unrelated.
    async fn judge_and_record(
        &self,
        member: &Arc<ActiveMember>,
        founded_at: Hlc,
        call: &ForeignCall,
        membership: &Membership,
    ) -> Option<Verdict> {
        let (node_state, member) = (Arc::clone(&self.node_state), Arc::clone(member));
        let (call, membership) = (call.clone(), membership.clone());
        let judge = move || {
            // This is read first, so that a loss which an operator accepts meanwhile is not recorded again.
            let has_loss = node_state.damage.loss.exists();
            let accepted_at = Hlc::from_u64(loss::generation(&member)?);
            let node =
                SoleMember { name: &node_state.name, gossip: &node_state.gossip, founded_at, accepted_at };
            let verdict = node.judge(call.callee, &membership, wall_ms());
            if verdict != Verdict::Unrelated && !has_loss {
                if let Err(error) = node_state.damage.loss.record_second_cluster(&member, node_state.node) {
                    tracing::error!(%error, "cannot record that this node has founded a second cluster");
                }
                if verdict == Verdict::Suspect || local_cluster_summary(&member).entry_count > 0 {
                    tracing::error!(caller = %call.caller_address, theirs = %call.cluster, "{SECOND_CLUSTER_REASON}");
                }
            }
            Some(verdict)
        };
        tokio::task::spawn_blocking(judge).await.ok()?
    }

    /// Blocks client writes and returns true if the store is empty, even after the writes in flight.
    async fn close_if_empty(&self, member: &ActiveMember) -> bool {
        let is_empty = || {
            let summary = local_cluster_summary(member);
            summary.member_count == 1
                && summary.entry_count == 0
                && self.node_state.damage.loss.is_second_cluster()
        };
        if !is_empty() {
            return false;
        }
        member.write_gate.close().await;
        let is_still_empty = is_empty();
        if !is_still_empty {
            member.write_gate.open();
        }
        is_still_empty
    }

    fn save_former_peers(&self, call: &ForeignCall, membership: &Membership) -> Result<(), FatalError> {
        let addresses = membership.members().filter_map(|id| Some(&membership.contact(id)?.gossip));
        let others =
            addresses.filter(|address| ![&call.caller_address, &self.node_state.gossip].contains(address));
        let peers: Vec<&String> =
            [&call.caller_address].into_iter().chain(others).take(FORMER_PEERS_MAX).collect();
        let path = self.files.dir().file_path(FORMER_PEERS_FILE);
        small_file::save(&path, FILE_VERSION, &serde_json::to_vec(&peers).unwrap_or_default())
            .map_err(|error| self.files.unusable_dir_error(error))
    }

    /// Returns the peers that this node must join instead of founding a cluster. If the file is damaged, they call again.
    pub(super) fn load_former_peers(&self) -> Vec<String> {
        let saved = small_file::load(&self.files.dir().file_path(FORMER_PEERS_FILE)).ok().flatten();
        saved.and_then(|saved| serde_json::from_slice(&saved.bytes).ok()).unwrap_or_default()
    }

    pub(super) fn forget_former_peers(&self) {
        let path = self.files.dir().file_path(FORMER_PEERS_FILE);
        if path.exists()
            && let Err(error) = small_file::remove(&path)
        {
            tracing::warn!(%error, "cannot remove the addresses of the former peers");
        }
    }
}
