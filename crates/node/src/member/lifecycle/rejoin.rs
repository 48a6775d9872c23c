//! Implements the `rejoin` setting: a node that is no longer a member starts again as a new one.
//!
//! After a leave, the node has handed over its data, and keeps its store until another node of its cluster has
//! confirmed the removal. After an eviction, it keeps its store until every value that not all members are known
//! to have is in the quarantine file.
//!
//! The store is still open at that time, so the node only renames its `member` file. The next start finds the
//! renamed file and deletes the rest, which also makes the procedure safe against crashes.

use std::sync::atomic::Ordering;

use command::exit::FatalError;
use gossip::core::{ServingState, Status};
use tokio_util::sync::CancellationToken;

use super::{Node, NodeExit};
use crate::member::state::ActiveMember;

impl Node {
    /// Completes once this node has been evicted and its quarantine file is complete. Never completes unless the
    /// node was leaving or the `rejoin` setting is on: the node then keeps running, in order to report its removal.
    pub(crate) async fn wait_until_eviction_ends_incarnation(&self, member: &ActiveMember) {
        let is_evicted = |status: &Status| {
            status.serving == ServingState::Removed && status.leaving.is_none() && !status.quarantine_pending
        };
        if member.status.clone().wait_for(is_evicted).await.is_err()
            || !(self.settings.rejoin || member.was_leaving.load(Ordering::SeqCst))
        {
            std::future::pending::<()>().await;
        }
    }

    /// Decides how the process continues after an eviction has ended the incarnation.
    pub(crate) fn handle_eviction(&self) -> Result<NodeExit, FatalError> {
        if self.settings.rejoin {
            return self.prepare_rejoin();
        }
        // After a leave, exit code 0 tells the operator that the disk is no longer needed.
        if self.files.quarantine_bytes() > 0 {
            return Err(FatalError::Failed(
                "this node was evicted before it could hand over its data. Keep its data directory: the writes that \
                 no other member is known to have are in its quarantine file (mangrove quarantine list)".into(),
            ));
        }
        tracing::info!(
            "this node was evicted while it was leaving, and is exiting; other members have all of its data"
        );
        Ok(NodeExit::Stopped)
    }

    /// Decides how the process continues after this node has left its cluster. `had_left_at_start` is true if
    /// the node left in an earlier process.
    pub(crate) async fn handle_left_cluster(
        &self,
        had_left_at_start: bool,
        shutdown: &CancellationToken,
    ) -> Result<NodeExit, FatalError> {
        if !self.settings.rejoin {
            tracing::info!(
                "this node has left its cluster and is exiting; to join again, it needs an empty data directory"
            );
        } else if had_left_at_start {
            return self.prepare_rejoin();
        } else {
            // If the process exited, its supervisor would restart it, and the restart would undo the leave.
            tracing::info!(
                "this node has left its cluster and waits to be stopped; its next start joins again"
            );
            shutdown.cancelled().await;
        }
        Ok(NodeExit::Stopped)
    }

    /// Marks the node's identity and store for deletion. The protocol thread must have stopped.
    pub(crate) fn prepare_rejoin(&self) -> Result<NodeExit, FatalError> {
        tracing::warn!(
            quarantine_bytes = self.files.quarantine_bytes(),
            "this node is no longer a member; it discards its store and joins again as a new member"
        );
        self.files.retire_member()?;
        Ok(NodeExit::Restart)
    }
}
