//! Nothing leaves a node before it is durable there: the gate a frame passes before it is written.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use storage::Seq;

type DurableFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// Waits until a write of the store, and all before it, are durable.
#[derive(Clone)]
pub struct DurabilityGate {
    wait_fn: Arc<dyn Fn(Seq) -> DurableFuture + Send + Sync>,
}

impl DurabilityGate {
    /// A gate from a function whose future ends when all writes up to and with the given one are
    /// durable, or with the reason why they never will be. A frame behind such a failure is never
    /// written: its connection ends.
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

    /// A gate that lets everything through at once, for nodes that store nothing.
    pub fn always_open() -> DurabilityGate {
        DurabilityGate::new(|_| std::future::ready(Ok::<(), String>(())))
    }

    pub(super) async fn wait_durable(&self, seq: Seq) -> Result<(), String> {
        (self.wait_fn)(seq).await
    }
}

impl fmt::Debug for DurabilityGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DurableGate")
    }
}
