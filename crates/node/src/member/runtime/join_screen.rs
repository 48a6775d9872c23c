//! Verifies the address of a joining node, before the protocol sees its request.

use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{ADDRESS_PROBE, JoinRejection, JoinRequest, JoinResponse};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use transport::{JoinReply, Transport};

use crate::member::peers::query_seed;

/// This wait and the protocol's own deferral must fit into the time that a joining node waits for a response.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A join request that has passed the checks.
pub(super) struct ScreenedJoin {
    pub request: Bytes,
    pub reply: JoinReply,
    pub is_address_verified: bool,
}

/// The join requests that are being checked. The transport's limit on connections bounds their number.
pub(super) struct JoinScreen {
    runtime: Handle,
    transport: Transport,
    checks: JoinSet<Option<ScreenedJoin>>,
}

impl JoinScreen {
    pub fn new(runtime: Handle, transport: Transport) -> Self {
        Self { runtime, transport, checks: JoinSet::new() }
    }

    /// Starts to check a request. A member's request, or a malformed one, passes without a probe. A member that `has_loss`
    /// admits nobody.
    pub fn push(&mut self, bytes: Bytes, reply: JoinReply, has_loss: bool) {
        let transport = self.transport.clone();
        let task = async move {
            let result = match JoinRequest::decode(&bytes) {
                Ok(JoinRequest { cluster: None, .. }) if has_loss => Err(JoinRejection::NotReady),
                Ok(request @ JoinRequest { cluster: None, .. }) => {
                    Ok(verify_address(&request, &transport).await)
                }
                _ => Ok(false),
            };
            match result {
                Ok(is_address_verified) => Some(ScreenedJoin { request: bytes, reply, is_address_verified }),
                Err(rejection) => {
                    reply.send(JoinResponse::Rejected(rejection).encode().into());
                    None
                }
            }
        };
        self.checks.spawn_on(task, &self.runtime);
    }

    /// Returns the next request that has passed, or `None` if no request is being checked.
    pub async fn next(&mut self) -> Option<ScreenedJoin> {
        loop {
            if let Ok(Some(passed)) = self.checks.join_next().await? {
                return Some(passed);
            }
        }
    }
}

async fn verify_address(request: &JoinRequest, transport: &Transport) -> bool {
    let probe = query_seed(transport, &request.gossip, Bytes::from_static(ADDRESS_PROBE));
    timeout(PROBE_TIMEOUT, probe).await.is_ok_and(|result| request.is_address_verified_by(&result))
}
