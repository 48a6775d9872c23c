//! Two processes that run as one node, as from a copied data directory: each member has one of them, and refuses the other.
//!
//! An incarnation takes the place of the one before once that does not answer any more. Else both would write as one member, of
//! which the others believe that it holds what it wrote. Of two that began at one moment each may have been taken by some of the
//! members: the one that the first of these has goes on, and the other one ends.
//!
//! Both may be refused at one moment, each for the other. So a process that is refused falls silent first, and ends only if a member
//! then still has an answer from the other one. That cannot be so for both.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::NodeId;
use tokio::time::{Instant, timeout, timeout_at};

use super::dial::{DialError, dial};
use super::handshake::{ConnectionPurpose, Hello};
use super::shared::{Shared, lock};
use super::{Refusal, Transport};
use crate::handshake::{Identity, RefusalCode};

/// Who lives answers sooner. Shorter than the caller waits for its welcome.
const LIVENESS_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Members are asked for no longer than this ...
const DUPLICATE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// ... and once one has welcomed this node for so long.
const AFTER_WELCOME_TIMEOUT: Duration = Duration::from_millis(300);
/// So many are asked.
const MEMBERS_CHECKED_MAX: usize = 8;
/// A process that was refused is silent for so long at most while it asks again.
const RECHECK_ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);
/// One that gives way has ended before that.
const EXIT_ISOLATION_TIMEOUT: Duration = Duration::from_secs(600);

impl Shared {
    /// Where another incarnation of the caller answers with which this node is connected, if one does.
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
    /// Asks members, each given with its address, whether they would take this node in the incarnation that it is about to begin.
    /// Gives the refusal of the first one that has another process in its place. Waits for those that do not answer, for two
    /// seconds at most.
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

    /// Whether it counts that this member has another process in this one's place: unless one before it, by its id, has this one.
    pub fn should_yield_to_duplicate(&self, refused_by: NodeId) -> bool {
        let peers = lock(&self.shared.peers);
        !peers.range(..refused_by).any(|(_, peer)| peer.incarnation().is_some())
    }

    /// Falls silent, and asks a member again that had another process in this one's place. If it refuses again, this process stays
    /// silent and must end: what it says would be taken for the other one's word. If not, it goes on.
    pub async fn yield_to_duplicate(&self, refused_by: NodeId) -> Option<Refusal> {
        let local = self.shared.local_incarnation()?;
        let address = lock(&self.shared.peer(refused_by)?.state).address.clone();
        self.isolate(Some(RECHECK_ISOLATION_TIMEOUT));
        let refusal = self.check_for_duplicate(&local.identity, &[(refused_by, address)]).await;
        self.isolate(refusal.is_some().then_some(EXIT_ISOLATION_TIMEOUT));
        refusal
    }
}
