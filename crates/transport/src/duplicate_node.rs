//! Detects duplicate nodes: two processes with the same node ID, typically started from copies of one data
//! directory.
//!
//! Each process is a separate *incarnation* (run) of the node, and has its own incarnation ID. When a new
//! incarnation of a peer connects, a member first probes the old incarnation. If the old incarnation still
//! responds, the member refuses the new one. Without this check, two processes would write as one member, and
//! the cluster would wrongly assume that each process stores all of that member's writes.
//!
//! If two duplicates start at the same time, some members may accept the first and some the second. The
//! member with the lowest node ID breaks the tie. Whichever process that member accepted continues, and the
//! other process exits.
//!
//! Each process might be refused by a different member, yet one of them must keep running. A refused process
//! therefore *isolates* itself: it closes its connections and stops responding to probes. It then dials the
//! refusing member again, and exits only if that member refuses it a second time. A member refuses only if
//! the other process responds to its probe. An isolated process does not respond, so at most one of the two
//! is refused again.
//!
//! The check takes three round trips with TLS, and so does each frame connection. They overlap: the starting node
//! prepares its connections up to the hello, and a member dials back as soon as it has accepted the check.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::NodeId;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::dial::{DialError, dial, preconnect};
use super::handshake::{ConnectionPurpose, Hello};
use super::shared::Shared;
use super::{Refusal, Transport};
use crate::identity::Identity;
use crate::refusal::RefusalCode;

/// How long to wait for the previous incarnation to respond. The new incarnation waits for its handshake
/// response meanwhile, so this must be shorter than the handshake timeout.
const LIVENESS_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The overall timeout of `check_for_duplicate`.
const DUPLICATE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `check_for_duplicate` waits for the remaining members after one has accepted this node.
const REMAINING_MEMBERS_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum number of members that `check_for_duplicate` contacts.
const MEMBERS_CHECKED_MAX: usize = 8;
/// If the check of a starting node takes longer than this, the node prepares its frame connections meanwhile.
const PRECONNECT_DELAY: Duration = Duration::from_millis(20);
/// The maximum time for which a refused process stays isolated while it repeats the check.
const ISOLATION_DURING_RECHECK: Duration = Duration::from_secs(10);
/// The isolation period for a process that must exit. The process exits long before the period ends.
const ISOLATION_UNTIL_EXIT: Duration = Duration::from_secs(600);

impl Shared {
    /// Checks whether the sender of `hello` (a handshake request) duplicates a running process. If this node
    /// is connected to another incarnation with the same node ID, probes that incarnation. Returns its
    /// address if it responds.
    pub(super) async fn find_live_duplicate(&self, identity: &Identity, hello: &Hello) -> Option<String> {
        let existing_connection = self
            .inbound_links
            .incarnation_and_address(hello.from)
            .or_else(|| self.peer(hello.from)?.incarnation_and_address());
        let (other_incarnation, address) =
            existing_connection.filter(|(incarnation, _)| *incarnation != hello.incarnation)?;
        let probe = dial(self, identity, hello.from, &address, ConnectionPurpose::Rpc);
        let result = timeout(LIVENESS_PROBE_TIMEOUT, probe).await;
        matches!(result, Ok(Ok(connection)) if connection.welcome.incarnation == other_incarnation)
            .then_some(address)
    }
}

impl Transport {
    /// Asks up to `MEMBERS_CHECKED_MAX` members whether another process already runs under `identity`.
    /// `members` lists their node IDs and addresses.
    ///
    /// Returns the first refusal that reports a duplicate node. Waits at most two seconds for members that do
    /// not respond.
    pub async fn check_for_duplicate(
        &self,
        identity: &Identity,
        members: &[(NodeId, String)],
    ) -> Option<Refusal> {
        // A member of a larger cluster dials only some of its peers.
        for (peer, address) in members.iter().filter(|_| members.len() <= MEMBERS_CHECKED_MAX).cloned() {
            let shared = Arc::clone(&self.shared);
            self.shared.spawn(async move {
                sleep(PRECONNECT_DELAY).await;
                if shared.local_incarnation().is_none() {
                    shared.force_stop.run_until_cancelled(preconnect(&shared, peer, &address)).await;
                }
            });
        }
        let probe = |(peer, address): &(NodeId, String)| {
            let (peer, address) = (*peer, address.clone());
            async move { dial(&self.shared, identity, peer, &address, ConnectionPurpose::Rpc).await }
        };
        let mut probes: FuturesUnordered<_> = members.iter().take(MEMBERS_CHECKED_MAX).map(probe).collect();
        let mut deadline = Instant::now() + DUPLICATE_CHECK_TIMEOUT;
        while let Ok(Some(result)) = timeout_at(deadline, probes.next()).await {
            match result {
                Err(DialError::Refused { refusal, .. }) if refusal.code == RefusalCode::DuplicateNode => {
                    return Some(refusal);
                }
                Ok(_) => deadline = deadline.min(Instant::now() + REMAINING_MEMBERS_TIMEOUT),
                Err(_) => {}
            }
        }
        None
    }

    /// Returns whether this process must act on a duplicate-node refusal from the member `refused_by`. The
    /// member with the lowest node ID breaks ties, so the refusal can be ignored if a member with a lower ID
    /// has accepted this process.
    pub fn should_yield_to_duplicate(&self, refused_by: NodeId) -> bool {
        let peers = self.shared.peers.lock();
        !peers.range(..refused_by).any(|(_, peer)| peer.is_connected())
    }

    /// Isolates this process and repeats the duplicate check with the member that refused it.
    ///
    /// If the member refuses again, returns the refusal. This process must then exit. It stays isolated until
    /// it exits, because peers would otherwise attribute its messages to the other process.
    ///
    /// Otherwise, ends the isolation and returns `None`.
    pub async fn isolate_and_recheck_duplicate(&self, refused_by: NodeId) -> Option<Refusal> {
        let local = self.shared.local_incarnation()?;
        let address = self.shared.peer(refused_by)?.state.lock().address.clone();
        self.isolate(Some(ISOLATION_DURING_RECHECK));
        let refusal = self.check_for_duplicate(&local.identity, &[(refused_by, address)]).await;
        // Passing `None` ends the isolation.
        self.isolate(refusal.is_some().then_some(ISOLATION_UNTIL_EXIT));
        refusal
    }
}
