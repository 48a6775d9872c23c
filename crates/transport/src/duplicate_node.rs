//! Detects duplicate nodes: two processes with the same node ID, typically started from copies of one data
//! directory.
//!
//! A member accepts a new incarnation of a peer only if the incarnation that it is connected to no longer
//! responds. Otherwise two processes would write as one member, and the cluster would wrongly assume that
//! each of them stores all of that member's writes.
//!
//! If two duplicates start at the same time, some members may accept one and some the other. The process
//! accepted by the member with the lowest node ID continues, and the other process exits.
//!
//! Both processes may be refused at the same time. To ensure that they do not both exit, a refused process
//! first isolates itself and then checks again. It exits only if the other process still responds to the
//! member, which an isolated process cannot do.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::NodeId;
use tokio::time::{Instant, timeout, timeout_at};

use super::dial::{DialError, dial};
use super::handshake::{ConnectionPurpose, Hello};
use super::shared::{Shared, lock};
use super::{Refusal, Transport};
use crate::identity::Identity;
use crate::refusal::RefusalCode;

/// How long to wait for the previous incarnation to respond. It must be shorter than the caller's handshake
/// timeout.
const LIVENESS_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The overall timeout of `check_for_duplicate`.
const DUPLICATE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `check_for_duplicate` waits for the remaining members after one has accepted this node.
const AFTER_WELCOME_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum number of members that `check_for_duplicate` contacts.
const MEMBERS_CHECKED_MAX: usize = 8;
/// The maximum time for which a refused process isolates itself while it checks again.
const RECHECK_ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The isolation period for a process that must exit. The process exits long before the period ends.
const EXIT_ISOLATION_TIMEOUT: Duration = Duration::from_secs(600);

impl Shared {
    /// Returns the address of a different incarnation of the caller, if this node is connected to one and it
    /// responds to a probe.
    pub(super) async fn find_live_duplicate(&self, identity: &Identity, caller: &Hello) -> Option<String> {
        let connected =
            self.inbound_links.incarnation(caller.from).or_else(|| self.peer(caller.from)?.incarnation());
        let (other_incarnation, address) =
            connected.filter(|(incarnation, _)| *incarnation != caller.incarnation)?;
        let probe = dial(self, identity, caller.from, &address, ConnectionPurpose::Rpc);
        let result = timeout(LIVENESS_PROBE_TIMEOUT, probe).await;
        matches!(result, Ok(Ok(connection)) if connection.welcome.incarnation == other_incarnation)
            .then_some(address)
    }
}

impl Transport {
    /// Checks whether the members, given as node ID and address, would accept this node under `identity`.
    /// Returns the first refusal that reports a duplicate node. Waits at most two seconds for members that do
    /// not respond.
    pub async fn check_for_duplicate(
        &self,
        identity: &Identity,
        members: &[(NodeId, String)],
    ) -> Option<Refusal> {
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
                Ok(_) => deadline = deadline.min(Instant::now() + AFTER_WELCOME_TIMEOUT),
                Err(_) => {}
            }
        }
        None
    }

    /// Returns whether this process must act on a duplicate-node refusal from `refused_by`. The refusal is
    /// ignored if a member with a lower node ID has accepted this process.
    pub fn should_yield_to_duplicate(&self, refused_by: NodeId) -> bool {
        let peers = lock(&self.shared.peers);
        !peers.range(..refused_by).any(|(_, peer)| peer.incarnation().is_some())
    }

    /// Isolates this process and repeats the duplicate check with the member that refused it.
    ///
    /// If the member refuses again, returns the refusal. The process then stays isolated and must exit,
    /// because peers would attribute its messages to the other process. Otherwise ends the isolation and
    /// returns `None`.
    pub async fn yield_to_duplicate(&self, refused_by: NodeId) -> Option<Refusal> {
        let local = self.shared.local_incarnation()?;
        let address = lock(&self.shared.peer(refused_by)?.state).address.clone();
        self.isolate(Some(RECHECK_ISOLATION_TIMEOUT));
        let refusal = self.check_for_duplicate(&local.identity, &[(refused_by, address)]).await;
        self.isolate(refusal.is_some().then_some(EXIT_ISOLATION_TIMEOUT));
        refusal
    }
}
