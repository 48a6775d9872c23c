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
use super::hello::{Hello, Purpose};
use super::shared::{Shared, lock};
use super::{Refusal, Transport};
use crate::hello::{Identity, RefusalCode};

/// Who lives answers sooner. Shorter than the caller waits for its welcome.
const LIVES_WITHIN: Duration = Duration::from_secs(1);
/// Members are asked for no longer than this ...
const ASKED_FOR: Duration = Duration::from_secs(2);
/// ... and once one has welcomed this node for so long.
const OTHERS_FOR: Duration = Duration::from_millis(300);
/// So many are asked.
const ASKED_MAX: usize = 8;
/// A process that was refused is silent for so long at most while it asks again.
const SILENT_TO_ASK: Duration = Duration::from_secs(10);
/// One that gives way has ended before that.
const SILENT_TO_END: Duration = Duration::from_secs(600);

impl Shared {
    /// Where another incarnation of the caller answers with which this node is connected, if one does.
    pub(super) async fn other_incarnation(&self, me: &Identity, caller: &Hello) -> Option<String> {
        let known = self.links.incarnation(caller.from).or_else(|| self.peer(caller.from)?.incarnation());
        let (other, address) = known.filter(|(incarnation, _)| *incarnation != caller.incarnation)?;
        let asked = dial(self, me, caller.from, &address, Purpose::Questions);
        let answer = timeout(LIVES_WITHIN, asked).await;
        matches!(answer, Ok(Ok(dialed)) if dialed.welcome.incarnation == other).then_some(address)
    }
}

impl Transport {
    /// Asks members, each given with its address, whether they would take this node in the incarnation that it is about to begin.
    /// Gives the refusal of the first one that has another process in its place. Waits for those that do not answer, for two
    /// seconds at most.
    pub async fn refused_as_copy(&self, me: &Identity, members: &[(NodeId, String)]) -> Option<Refusal> {
        let ask = |(peer, address): &(NodeId, String)| {
            let (peer, address) = (*peer, address.clone());
            async move { dial(&self.shared, me, peer, &address, Purpose::Questions).await }
        };
        let mut asked: FuturesUnordered<_> = members.iter().take(ASKED_MAX).map(ask).collect();
        let mut until = Instant::now() + ASKED_FOR;
        while let Ok(Some(answer)) = timeout_at(until, asked.next()).await {
            match answer {
                Err(DialError::Refused { refusal, .. }) if refusal.code == RefusalCode::RunsAlready => {
                    return Some(refusal);
                }
                Ok(_) => until = until.min(Instant::now() + OTHERS_FOR),
                Err(_) => {}
            }
        }
        None
    }

    /// Whether it counts that this member has another process in this one's place: unless one before it, by its id, has this one.
    pub fn gives_way_at(&self, refusing: NodeId) -> bool {
        let peers = lock(&self.shared.peers);
        !peers.range(..refusing).any(|(_, peer)| peer.incarnation().is_some())
    }

    /// Falls silent, and asks a member again that had another process in this one's place. If it refuses again, this process stays
    /// silent and must end: what it says would be taken for the other one's word. If not, it goes on.
    pub async fn give_way(&self, refusing: NodeId) -> Option<Refusal> {
        let present = self.shared.present()?;
        let address = lock(&self.shared.peer(refusing)?.state).address.clone();
        self.isolate(Some(SILENT_TO_ASK));
        let refusal = self.refused_as_copy(&present.identity, &[(refusing, address)]).await;
        self.isolate(refusal.is_some().then_some(SILENT_TO_END));
        refusal
    }
}
