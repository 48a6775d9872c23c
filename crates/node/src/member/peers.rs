//! Sends single messages to other nodes, outside the gossip protocol.

use bytes::Bytes;
use gossip::bootstrap::SeedResult;
use gossip::policy::seeds::SEED_REQUEST_TIMEOUT;
use gossip::wire::Frame;
use model::NodeId;
use storage::Seq;
use tokio::time::timeout;
use transport::{OutFrame, Transport};

/// Sends a frame whose loss a later one makes up for.
pub fn send_best_effort(transport: &Transport, peer: NodeId, frame: &Frame) {
    let Ok(encoded) = OutFrame::encode(frame, Seq(0)) else { return };
    let _ = transport.try_send(peer, encoded);
}

pub async fn query_seed(transport: &Transport, seed: &str, request: Bytes) -> SeedResult {
    match timeout(SEED_REQUEST_TIMEOUT, transport.join(seed, request)).await {
        Err(_) => SeedResult::Unreachable("no answer in time".into()),
        Ok(Err(error)) if error.is_rejection() => SeedResult::Declined(error.to_string()),
        Ok(Err(error)) => SeedResult::Unreachable(error.to_string()),
        Ok(Ok(response)) => SeedResult::from_bytes(&response),
    }
}
