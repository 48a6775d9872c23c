//! The interface for observing a node.

use std::time::Duration;

use api::{Drills, Repairs};
use model::{SpanRef, TraceParent};

use crate::{ClusterView, MetricsEncoder, PairView, Readiness, SampleView};

/// The status, metrics and traces of a node.
pub trait TelemetryService {
    /// Returns this node's view of the cluster, even if the node is not ready.
    fn cluster_view(&self) -> impl Future<Output = ClusterView> + Send;

    /// Returns the URLs of the members. This must be cheap, because whole fleets ask.
    fn member_endpoints(&self) -> api::EndpointsView;

    /// Asks the other members for their views over HTTP, with a client's token. Omits those that do not respond.
    fn peer_views(&self, access_token: Option<String>) -> impl Future<Output = Vec<api::ClusterView>> + Send;

    /// Returns, for each pair of members, when they were last verified to have the same data. The list is
    /// empty in a cluster of more than 50 members.
    fn member_pairs(&self) -> Vec<PairView>;

    /// Returns the number of keys that have more than one value on this node. This must be cheap.
    fn conflict_count(&self) -> u64;

    /// Returns the running and recent repair sessions, even if the node is not ready.
    fn repairs(&self) -> impl Future<Output = Repairs> + Send;

    /// Returns up to [`crate::SAMPLES_MAX`] status samples from the last hour, oldest first.
    fn status_history(&self) -> Vec<SampleView>;

    /// Returns the active drills (simulated partitions), even if the node is not ready.
    fn drills(&self) -> Drills;

    /// Returns whether this node currently serves reads and writes, and the reason if it does not. This must
    /// be cheap.
    fn readiness(&self) -> Readiness;

    /// Writes the node's internal metrics. This must work while the node is not ready, and must not block on
    /// a hung disk.
    fn write_metrics(&self, encoder: &mut MetricsEncoder) -> impl Future<Output = ()> + Send;

    /// Starts a tracing span for a request, or returns `None` if the request is not traced. This must be
    /// cheap.
    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef>;

    /// Records the outcome of a traced request. This must be cheap.
    fn finish_span(&self, request: TracedRequest);

    /// Completes when the node starts to shut down, so that long-lived response streams can be closed.
    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static;
}

/// A finished request that the service chose to trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracedRequest {
    /// The request's span.
    pub span: SpanRef,
    /// The client's span, or `None` if the request starts a new trace.
    pub parent: Option<SpanRef>,
    /// The HTTP method as the client sent it, which may be any string.
    pub method: String,
    /// The route template, such as `/v1/kv/{key}`, so that traces do not reveal keys. Empty if no route
    /// matched.
    pub route: &'static str,
    /// The time from the start of the request until the start of the response.
    pub duration: Duration,
    /// The HTTP status code, or `None` if the client disconnected before the response.
    pub status: Option<u16>,
}
