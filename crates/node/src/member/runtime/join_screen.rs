//! Refuses a node that cannot store the cluster's typed values, before the protocol sees its join request.
//!
//! Such a node could never catch up, and its membership would stop all typed writes. Only its request causes a scan
//! of the store, so the write path need not track whether typed values exist. The probe that reveals the
//! release also verifies the node's address.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{
    JoinRejection, JoinRequest, JoinResponse, RELEASE_PROBE, is_outdated_release, outdated_release_rejection,
};
use storage::Store;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};
use transport::{JoinReply, Transport};

use crate::member::peers::query_seed;

/// These two waits and the protocol's own deferral must fit into the time that a joining node waits for a response.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
const SCAN_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a scan that has found no typed value waits for the node's next request.
const SCAN_LIFETIME: Duration = Duration::from_secs(30);
const SCAN_PAGE_BYTES: usize = 1 << 20;
const SCAN_PAGE_ROWS: usize = 1_024;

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
    scan: Arc<TypedValueScan>,
    checks: JoinSet<Option<ScreenedJoin>>,
}

impl JoinScreen {
    pub fn new(runtime: Handle, transport: Transport, store: &Arc<Store>) -> Self {
        let scan = TypedValueScan { store: Arc::downgrade(store), state: Mutex::default() };
        Self { runtime, transport, scan: Arc::new(scan), checks: JoinSet::new() }
    }

    /// Starts to check a request. A member's request, or a malformed one, passes without a probe. A member that `has_loss`
    /// admits nobody.
    pub fn push(&mut self, bytes: Bytes, reply: JoinReply, has_loss: bool) {
        let (transport, scan) = (self.transport.clone(), Arc::clone(&self.scan));
        let task = async move {
            let result = match JoinRequest::decode(&bytes) {
                Ok(JoinRequest { cluster: None, .. }) if has_loss => Err(JoinRejection::NotReady),
                Ok(request @ JoinRequest { cluster: None, .. }) => check(&request, &transport, &scan).await,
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

/// Returns whether the address of a node that passes is verified.
async fn check(
    request: &JoinRequest,
    transport: &Transport,
    scan: &TypedValueScan,
) -> Result<bool, JoinRejection> {
    let probe = query_seed(transport, &request.gossip, Bytes::from_static(RELEASE_PROBE));
    let Ok(result) = timeout(PROBE_TIMEOUT, probe).await else { return Ok(false) };
    if !is_outdated_release(&result) {
        return Ok(request.is_address_verified_by(&result));
    }
    match timeout(SCAN_WAIT_MAX, scan.has_typed_values(&request.name)).await {
        Ok(Some(true)) => Err(outdated_release_rejection()),
        Ok(Some(false)) => Ok(false),
        Ok(None) | Err(_) => Err(JoinRejection::NotReady),
    }
}

/// A search of the store for an extended sibling. It continues if the request that started it has timed out.
struct TypedValueScan {
    store: Weak<Store>,
    state: Mutex<ScanState>,
}

#[derive(Default)]
struct ScanState {
    task: Option<JoinHandle<(Option<bool>, Instant)>>,
    has_found: bool,
}

impl TypedValueScan {
    /// Returns `None` if the result is not known.
    async fn has_typed_values(&self, requester: &str) -> Option<bool> {
        let mut state = self.state.lock().await;
        if state.has_found {
            return Some(true);
        }
        let store = self.store.clone();
        let start = || tokio::spawn(async move { (scan(store).await, Instant::now()) });
        let result = state.task.get_or_insert_with(start).await;
        state.task = None;
        let (has_found, finished_at) = result.ok()?;
        state.has_found = has_found?;
        if state.has_found {
            tracing::warn!(node = ?requester, "refusing the joins of a release that cannot store the cluster's typed values");
        }
        (state.has_found || finished_at.elapsed() < SCAN_LIFETIME).then_some(state.has_found)
    }
}

async fn scan(store: Weak<Store>) -> Option<bool> {
    let mut cursor = None;
    loop {
        let store = store.upgrade()?;
        let read = move || store.read_range(cursor.as_ref(), 0, u64::MAX, SCAN_PAGE_BYTES, SCAN_PAGE_ROWS);
        let page = spawn_blocking(read).await.ok()?.ok()?;
        let has_found = page.rows.iter().any(|(_, stored)| stored.entry.has_extended_siblings());
        if has_found || !page.has_more {
            return Some(has_found);
        }
        cursor = Some(page.rows.into_iter().next_back()?.0);
    }
}
