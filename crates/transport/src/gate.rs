//! Delays outgoing frames (protocol messages) until their data is durable.
//!
//! A frame may reveal local writes that are not on disk yet. Such a frame waits for those writes, so that a
//! peer never learns of a write that this node could lose in a crash.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use storage::Seq;

type DurableFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// Waits until the store has made all writes up to a given sequence number durable.
#[derive(Clone)]
pub struct DurabilityGate {
    wait_fn: Arc<dyn Fn(Seq) -> DurableFuture + Send + Sync>,
}

impl DurabilityGate {
    /// Creates a gate from `wait_fn`, which takes a sequence number and returns a future. The future must
    /// complete when all writes up to and including that number are durable. It must fail if those writes
    /// cannot be made durable. After a failure, the transport drops the waiting frame and closes the
    /// connection.
    pub fn new<F, R, E>(wait_fn: F) -> DurabilityGate
    where
        F: Fn(Seq) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), E>> + Send + 'static,
        E: fmt::Display,
    {
        let wait_fn = move |seq| -> DurableFuture {
            let future = wait_fn(seq);
            Box::pin(async move { future.await.map_err(|e| e.to_string()) })
        };
        DurabilityGate { wait_fn: Arc::new(wait_fn) }
    }

    /// Returns a gate that never waits, for nodes without a store.
    pub fn always_open() -> DurabilityGate {
        DurabilityGate::new(|_| std::future::ready(Ok::<(), String>(())))
    }

    pub(super) async fn wait_durable(&self, seq: Seq) -> Result<(), String> {
        (self.wait_fn)(seq).await
    }
}

impl fmt::Debug for DurabilityGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DurabilityGate")
    }
}
