//! Implements `TelemetryService`: status, metrics and traces.

use api::{Drills, Repairs};
use model::{SpanRef, TraceParent};
use service::{
    ClusterView, MetricsEncoder, PairView, Readiness, SampleView, TelemetryService, TracedRequest,
};

use super::NodeService;

impl TelemetryService for NodeService {
    async fn cluster_view(&self) -> ClusterView {
        // Once the node is a member, building the view reads the store and may block.
        match self.node_state.member() {
            Some(member) => member.replica.blocking_limiter.run(|| self.node_state.cluster_view()).await,
            None => self.node_state.cluster_view(),
        }
    }

    /// Returns, for each pair of members, the time at which they were last verified in sync.
    fn member_pairs(&self) -> Vec<PairView> {
        self.node_state.pair_views()
    }

    fn conflict_count(&self) -> u64 {
        self.node_state.member().map_or(0, |member| member.replica.store.conflict_count())
    }

    fn repairs(&self) -> impl Future<Output = Repairs> + Send {
        std::future::ready(self.node_state.repairs_view())
    }

    fn status_history(&self) -> Vec<SampleView> {
        self.node_state.history.samples()
    }

    /// Returns the state of drills, which isolate this node from its peers to rehearse a network partition.
    fn drills(&self) -> Drills {
        self.node_state.drills.view()
    }

    fn readiness(&self) -> Readiness {
        match self.node_state.not_ready_reason() {
            Some(reason) => Readiness::NotReady(reason),
            None => Readiness::Ready(self.node_state.warnings()),
        }
    }

    async fn write_metrics(&self, encoder: &mut MetricsEncoder) {
        self.node_state.encode_metrics(encoder).await;
    }

    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef> {
        self.node_state.tracer.as_ref()?.start_request_span(parent)
    }

    fn finish_span(&self, request: TracedRequest) {
        if let Some(tracer) = &self.node_state.tracer {
            tracer.record_request(request);
        }
    }

    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static {
        self.draining.clone().cancelled_owned()
    }
}
