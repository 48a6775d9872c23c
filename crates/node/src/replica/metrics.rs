//! Collects the measurements of both roles for `/metrics`. The HTTP crate adds the metrics that it derives from
//! the status of the cluster and of repairs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::WarningType;
use http_api::metric;
use parking_lot::Mutex;
use service::{Histogram, MetricsEncoder};
use storage::{FlushEvent, Store};
use tokio::sync::Semaphore;
use transport::{CounterSnapshot, Transport};
use walkdir::WalkDir;

use super::{Replica, Supervisor};
use crate::host::disk::disk_space::free_and_total_bytes;
use crate::host::disk::watchdog::OperationTracker;
use crate::host::process::{self, ProcessStats};
use crate::host::security::expiry;
use crate::host::security::https::CertificateResolver;
use crate::host::traces::Tracer;

/// A scrape omits the disk and process metrics if reading them takes longer than this.
const SYSTEM_STATS_TIMEOUT: Duration = Duration::from_secs(1);

/// The sources of the node's disk, transport and certificate metrics.
pub struct MetricsCollector {
    /// A follower has no transport, and may have no data directory.
    data_dir: Option<PathBuf>,
    transport: Option<Transport>,
    /// The server certificate, if HTTPS is enabled.
    certificate: Option<Arc<CertificateResolver>>,
    flushes: Arc<FlushMetrics>,
    pub redis: Arc<redis_api::Metrics>,
    /// Allows one read of the disk and process statistics at a time. Without this limit, each scrape would
    /// block one more thread while the disk is hung.
    system_stats_permit: Arc<Semaphore>,
}

/// The durations of the store's flushes since the process started.
#[derive(Default)]
struct FlushMetrics {
    durations: Histogram,
    /// The start time of the flush in progress.
    started_at: Mutex<Option<Instant>>,
}

impl FlushMetrics {
    fn record_event(&self, event: FlushEvent) {
        let mut started_at = self.started_at.lock();
        match event {
            FlushEvent::Started => *started_at = Some(Instant::now()),
            FlushEvent::Finished => {
                if let Some(started_at) = started_at.take() {
                    self.durations.observe(started_at.elapsed());
                }
            }
        }
    }

    /// Returns how long the flush in progress has been running.
    fn in_progress_duration(&self) -> Option<Duration> {
        self.started_at.lock().map(|started_at| started_at.elapsed())
    }
}

impl MetricsCollector {
    /// Returns the server certificate, if HTTPS is enabled.
    pub fn https(&self) -> Option<&CertificateResolver> {
        self.certificate.as_deref()
    }

    pub fn new(
        data_dir: Option<&Path>,
        transport: Option<Transport>,
        certificate: Option<Arc<CertificateResolver>>,
    ) -> Self {
        let system_stats_permit = Arc::new(Semaphore::new(1));
        let data_dir = data_dir.map(Path::to_owned);
        Self {
            data_dir,
            transport,
            certificate,
            flushes: Arc::default(),
            redis: Arc::default(),
            system_stats_permit,
        }
    }

    /// Starts measuring the flushes of `store`. Also reports them to `tracker`, so that the watchdog can
    /// detect a hung disk.
    pub fn observe_flushes(&self, store: &Store, tracker: OperationTracker) {
        let flushes = Arc::clone(&self.flushes);
        store.on_flush(Box::new(move |event| {
            match event {
                FlushEvent::Started => tracker.start(),
                FlushEvent::Finished => tracker.finish(),
            }
            flushes.record_event(event);
        }));
    }

    /// Warns of overdue renewals, and of a new certificate that the node has not loaded.
    pub fn certificate_warnings(&self) -> Vec<service::Warning> {
        let https = self.certificate.as_deref();
        let peer_expiry = self.transport.as_ref().and_then(|transport| transport.keys()?.expiry());
        let refusal = https.and_then(CertificateResolver::refusal).map(|reason| {
            format!("{reason}. The node serves the previous certificate only until it restarts")
        });
        let details = [
            (
                WarningType::CertificateExpires,
                expiry::describe("http_cert", https.and_then(CertificateResolver::expiry)),
            ),
            (WarningType::CertificateExpires, expiry::describe("tls_cert", peer_expiry)),
            (WarningType::CertificateRefused, refusal),
        ];
        let warnings = details.into_iter().filter_map(|(kind, detail)| {
            Some(service::Warning {
                kind: kind.name().to_owned(),
                since: None,
                detail: service::to_sentence(&detail?),
            })
        });
        warnings.collect()
    }

    /// Returns the expiry time of each certificate, labelled with its audience: `clients` for HTTPS, and
    /// `members` for connections between nodes.
    fn certificate_expiries(&self) -> Vec<(&'static str, u64)> {
        let https_expiry = self.certificate.as_ref().and_then(|resolver| Some(resolver.expiry()?.expires_at));
        let peer_tls_expiry = self.transport.as_ref().and_then(|transport| transport.keys()?.expires_at());
        [("clients", https_expiry), ("members", peer_tls_expiry)]
            .into_iter()
            .filter_map(|(audience, expires_at)| Some((audience, expires_at?)))
            .collect()
    }

    async fn read_system_stats(&self) -> (Option<DiskStats>, Option<ProcessStats>) {
        let Ok(permit) = Arc::clone(&self.system_stats_permit).try_acquire_owned() else {
            return (None, None);
        };
        let data_dir = self.data_dir.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            (data_dir.as_deref().and_then(read_disk_stats), process::read_stats())
        });
        match tokio::time::timeout(SYSTEM_STATS_TIMEOUT, task).await {
            Ok(Ok(stats)) => stats,
            _ => (None, None),
        }
    }
}

impl MetricsCollector {
    /// Writes the metrics that members and followers have in common.
    pub async fn encode(
        &self,
        encoder: &mut MetricsEncoder,
        supervisor: &Supervisor,
        replica: Option<&Replica>,
        tracer: Option<&Tracer>,
    ) {
        let (disk, process) = self.read_system_stats().await;
        encoder.write_value(&metric::DISK_NEARLY_FULL, supervisor.disk_space.is_low());
        encoder.write_value(&metric::DISK_HUNG, supervisor.watchdog.hang_reason().is_some());
        encoder.write_value(
            &metric::WRITES_STOPPED,
            supervisor.has_disk_error()
                || replica.is_some_and(|replica| replica.store.stop_reason().is_some()),
        );
        encoder
            .write_optional(&metric::CONFLICTED_KEYS, replica.map(|replica| replica.store.conflict_count()));
        encoder.write_value(
            &metric::CATALOGUE_STALE,
            replica.is_some_and(|replica| replica.is_catalogue_stale(&[])),
        );
        let watch_stats = replica.map(|replica| replica.watches.stats()).unwrap_or_default();
        encoder.write_value(&metric::WATCHES, watch_stats.open);
        encoder.write_value(&metric::WATCHES_MAX, watch_stats.max);
        encoder.write_value(&metric::WATCH_QUEUED_BYTES, watch_stats.queued_bytes);
        encode_redis_metrics(encoder, &self.redis);
        encoder.write_histogram(&metric::FLUSH_DURATION, [([], &self.flushes.durations)]);
        encoder.write_value(
            &metric::FLUSH_AGE,
            self.flushes.in_progress_duration().unwrap_or_default().as_secs_f64(),
        );
        encoder.write_optional(&metric::DISK_FREE, disk.map(|disk| disk.free));
        encoder.write_optional(&metric::DISK_SIZE, disk.map(|disk| disk.size));
        // The label `aside` covers damaged and quarantined data that was moved aside for inspection.
        let bytes_by_category = |disk: DiskStats| [(["engine"], disk.engine), (["aside"], disk.moved_aside)];
        encoder.write_series(&metric::DATA_BYTES, disk.into_iter().flat_map(bytes_by_category));
        if let Some(transport) = &self.transport {
            encode_transport_metrics(encoder, &transport.counters().snapshot());
        }
        let expiries = self.certificate_expiries().into_iter();
        encoder.write_series(
            &metric::CERTIFICATE_EXPIRY,
            expiries.map(|(audience, expires_at)| ([audience], expires_at)),
        );
        encoder.write_value(&metric::LOG_DROPPED, crate::host::logging::dropped_lines());
        let span_stats = tracer.map(Tracer::stats).unwrap_or_default();
        encoder.write_series(&metric::SPANS, [(["sent"], span_stats.sent), (["lost"], span_stats.lost)]);
        if let Some(process) = process {
            process.encode(encoder);
        }
    }
}

fn encode_redis_metrics(encoder: &mut MetricsEncoder, redis: &redis_api::Metrics) {
    encoder.write_value(&metric::REDIS_CONNECTIONS, redis.connections());
    encoder.write_series(&metric::REDIS_COMMANDS, redis.commands().map(|(name, count)| ([name], count)));
    encoder.write_series(&metric::REDIS_ERRORS, redis.errors().map(|(prefix, count)| ([prefix], count)));
    encoder.write_value(&metric::REDIS_SERVER_ERRORS, redis.server_errors());
    encoder.write_histogram(&metric::REDIS_PIPELINE_DURATION, [([], &redis.durations)]);
}

fn encode_transport_metrics(encoder: &mut MetricsEncoder, counters: &CounterSnapshot) {
    encoder.write_value(&metric::PEER_BYTES_SENT, counters.bytes_out);
    encoder.write_value(&metric::PEER_BYTES_RECEIVED, counters.bytes_in);
    encoder.write_value(&metric::PEER_FRAMES_SENT, counters.frames_out);
    encoder.write_value(&metric::COMPRESSION_SAVED_BYTES, counters.bytes_in_saved);
    encoder.write_value(&metric::PEER_DIAL_FAILURES, counters.dial_failures);
    let dropped = [(["queue_full"], counters.queue_full), (["connection"], counters.frames_dropped)];
    encoder.write_series(&metric::PEER_FRAMES_DROPPED, dropped);
    // The transport names its counters of rejected peer traffic `bad_<reason>`. Each becomes a series with
    // that reason as its label.
    let to_rejection_series =
        |(name, count): (&'static str, u64)| Some(([name.strip_prefix("bad_")?], count));
    encoder.write_series(&metric::PEER_REFUSED, counters.named().into_iter().filter_map(to_rejection_series));
    encoder.write_value(&metric::HEARTBEATS_SENT, counters.datagrams_out);
    encoder.write_value(&metric::HEARTBEATS_RECEIVED, counters.datagrams_in);
    encoder.write_value(&metric::HEARTBEATS_DROPPED, counters.datagrams_dropped);
}

/// The maximum number of files that are scanned per directory. A storage engine normally has only a few.
const SCANNED_FILES_MAX: usize = 10_000;
/// The name prefixes of the files that the node has moved aside for operators to inspect: damaged engine
/// directories, damaged records, and the quarantine (values that only a removed or restored node had).
const MOVED_ASIDE_PREFIXES: [&str; 3] = ["engine.damaged", "damaged", "quarantine"];

/// The space usage of the data directory and its file system, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct DiskStats {
    /// The free space that is available to the node.
    free: u64,
    /// The size of the file system.
    size: u64,
    /// The size of the engine's directory.
    engine: u64,
    /// The size of damaged directories, damaged records and quarantine files.
    moved_aside: u64,
}

fn read_disk_stats(data_dir: &Path) -> Option<DiskStats> {
    let (free, size) = free_and_total_bytes(data_dir)?;
    let moved_aside = std::fs::read_dir(data_dir).ok()?.flatten().filter(|entry| {
        let name = entry.file_name();
        MOVED_ASIDE_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
    });
    Some(DiskStats {
        free,
        size,
        engine: ["engine", storage::REPLICAS_DIR]
            .iter()
            .map(|name| total_file_bytes(&data_dir.join(name)))
            .sum(),
        moved_aside: moved_aside.take(SCANNED_FILES_MAX).map(|entry| total_file_bytes(&entry.path())).sum(),
    })
}

/// Returns the size of a file, or the total size of the files in a directory.
fn total_file_bytes(path: &Path) -> u64 {
    let files = WalkDir::new(path)
        .into_iter()
        .flatten()
        .take(SCANNED_FILES_MAX)
        .filter(|entry| entry.file_type().is_file());
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn reports_duration_of_flush_in_progress() {
        let flushes = FlushMetrics::default();
        assert_eq!(flushes.in_progress_duration(), None);
        flushes.record_event(FlushEvent::Started);
        assert!(flushes.in_progress_duration().is_some());
        flushes.record_event(FlushEvent::Finished);
        assert_eq!(flushes.in_progress_duration(), None);
    }

    #[test]
    fn labels_transport_rejections_by_reason() {
        let counters = CounterSnapshot { bad_cluster: 3, queue_full: 2, ..CounterSnapshot::default() };
        let mut encoder = MetricsEncoder::default();
        encode_transport_metrics(&mut encoder, &counters);
        let text = encoder.into_text();
        for series in [
            r#"mangrove_peer_refused_total{reason="cluster"} 3"#,
            r#"mangrove_peer_frames_dropped_total{reason="queue_full"} 2"#,
            r#"mangrove_peer_frames_dropped_total{reason="connection"} 0"#,
        ] {
            assert!(text.lines().any(|line| line == series), "{series}\n{text}");
        }
    }

    #[test]
    fn separates_engine_bytes_from_moved_aside_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: usize| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, vec![0; bytes]).unwrap();
        };
        write("engine/db", 100);
        write("engine/blobs/1", 20);
        write("engine.damaged.1/db", 3);
        write("quarantine", 4);
        write("quarantine.damaged.1", 5);
        write("damaged", 6);
        write("member", 1_000);
        let stats = read_disk_stats(dir.path()).unwrap();
        assert_eq!((stats.engine, stats.moved_aside), (120, 18));
        assert!(0 < stats.free && stats.free <= stats.size, "{stats:?}");
        assert_eq!(super::read_disk_stats(&dir.path().join("nowhere")), None);
    }
}
