//! Exports spans in batches by OTLP over HTTP, and counts what becomes of them.
//!
//! The exporter runs on its own thread, so a failing collector only causes spans to be lost and does not affect
//! the node.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::http::Http;
use command::exit::FatalError;
use hyper::Uri;
use hyper::http::uri::InvalidUri;
use opentelemetry::KeyValue;
use opentelemetry_otlp::{Protocol, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor,
};
use percent_encoding::percent_decode_str;
use settings::Settings;

use super::collector::{CollectorClient, EXPORT_TIMEOUT};
use super::{QUEUE_CAPACITY, SpanCounters, Tracer, VERSION};

const BATCH_SPANS_MAX: usize = 512;
/// How long a span waits for its batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The time limit for exporting the remaining spans at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The path that is appended to the collector's endpoint (OTLP specification, "OTLP/HTTP Request").
const TRACES_PATH: &str = "/v1/traces";

/// A handle for stopping the exporter.
pub struct ExporterHandle(Arc<Tracer>);

/// Stops the exporter, and waits up to `SHUTDOWN_TIMEOUT` for it to send the remaining spans.
pub async fn shutdown_exporter(exporter: Option<ExporterHandle>) {
    if let Some(ExporterHandle(tracer)) = exporter {
        let _ =
            tokio::task::spawn_blocking(move || tracer.queue.shutdown_with_timeout(SHUTDOWN_TIMEOUT)).await;
    }
}

/// Starts exporting spans to the configured collector. Returns `None` if no collector is configured.
///
/// # Errors
/// Returns an error if `otlp_endpoint` is not usable.
pub fn start_exporter(
    settings: &Settings,
    node_name: &str,
) -> Result<Option<(Arc<Tracer>, ExporterHandle)>, FatalError> {
    let Some(endpoint) = &settings.otlp_endpoint else { return Ok(None) };
    let endpoint =
        if endpoint.ends_with(TRACES_PATH) { endpoint.clone() } else { format!("{endpoint}{TRACES_PATH}") };
    let invalid_endpoint =
        |reason: &dyn Display| FatalError::InvalidSettings(format!("otlp_endpoint cannot be used: {reason}"));
    let collector: Uri = endpoint.parse().map_err(|error: InvalidUri| invalid_endpoint(&error))?;
    // `Http::outside` creates a client for a server that is not part of the cluster.
    let http = Http::outside(&collector, EXPORT_TIMEOUT).map_err(|error| invalid_endpoint(&error))?;
    let client = CollectorClient::new(http);
    let mut otlp = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_shared_http_client(client.clone())
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(&endpoint)
        .with_timeout(EXPORT_TIMEOUT)
        .with_headers(general_headers())
        .build()
        .map_err(|error| invalid_endpoint(&error))?;
    otlp.set_resource(&describe_node(node_name));

    let counters = Arc::<SpanCounters>::default();
    let exporter = CountingExporter {
        otlp,
        client,
        endpoint,
        counters: Arc::clone(&counters),
        is_failing: false.into(),
    };
    let batches = BatchConfigBuilder::default()
        .with_max_queue_size(QUEUE_CAPACITY)
        .with_max_export_batch_size(BATCH_SPANS_MAX)
        .with_scheduled_delay(BATCH_DELAY)
        .build();
    let queue = BatchSpanProcessor::new(exporter, batches);
    let tracer = Arc::new(Tracer { sample_ratio_ppm: u64::from(settings.trace_ratio), queue, counters });
    Ok(Some((Arc::clone(&tracer), ExporterHandle(tracer))))
}

/// Returns an environment variable. An empty one counts as unset, as the OpenTelemetry specification requires.
fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// Returns the headers in `OTEL_EXPORTER_OTLP_HEADERS`, still percent-encoded, unless the variable for traces replaces
/// them. The builder reads both variables too, but lets an empty one hide the other.
fn general_headers() -> HashMap<String, String> {
    if read_variable("OTEL_EXPORTER_OTLP_TRACES_HEADERS").is_some() {
        return HashMap::new();
    }
    let list = read_variable("OTEL_EXPORTER_OTLP_HEADERS").unwrap_or_default();
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    let headers = pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
    headers.filter(|(_, value)| !value.is_empty()).collect()
}

/// Returns the node's resource attributes. `OTEL_RESOURCE_ATTRIBUTES` overrides the defaults, and
/// `OTEL_SERVICE_NAME` overrides both.
fn describe_node(node_name: &str) -> Resource {
    let mut resource = Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name("mangrove")
        .with_attribute(KeyValue::new("service.version", VERSION))
        .with_attribute(KeyValue::new("service.instance.id", node_name.to_owned()));
    // The specification requires percent-decoding, which the detector omits.
    for (name, value) in &EnvResourceDetector::new().detect() {
        resource = resource.with_attribute(KeyValue::new(decode(name.as_str()), decode(&value.as_str())));
    }
    if let Some(name) = read_variable("OTEL_SERVICE_NAME") {
        resource = resource.with_service_name(name);
    }
    resource.build()
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Counts the sent and the lost spans of each export.
#[derive(Debug)]
struct CountingExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    client: Arc<CollectorClient>,
    endpoint: String,
    counters: Arc<SpanCounters>,
    /// True if the last export lost spans. Only changes of this state are logged.
    is_failing: AtomicBool,
}

impl SpanExporter for CountingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len() as u64;
        self.counters.queued.fetch_sub(batch.len(), Ordering::Relaxed);
        let result = self.otlp.export(batch).await;
        let (lost, reason) = match (self.client.take_loss(), &result) {
            (Some(loss), _) => (loss.rejected_spans.unwrap_or(count).min(count), Some(loss.reason)),
            (None, Err(error)) => (count, Some(error.to_string())),
            (None, Ok(())) => (0, None),
        };
        self.counters.sent.fetch_add(count - lost, Ordering::Relaxed);
        self.counters.lost.fetch_add(lost, Ordering::Relaxed);
        let was_failing = self.is_failing.swap(reason.is_some(), Ordering::Relaxed);
        let endpoint = &self.endpoint;
        match reason {
            Some(reason) if !was_failing => {
                tracing::warn!(%endpoint, %reason, "traces are lost: the collector is not accepting them");
            }
            None if was_failing => tracing::info!(%endpoint, "the collector is accepting traces again"),
            _ => {}
        }
        result
    }
}
