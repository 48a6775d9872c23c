//! What the node measures of itself for `/metrics`, beside what people are shown.

mod process;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use http_api::{Encoder, Histogram, metric};
use storage::{FlushEvent, Store};
use tokio::sync::Semaphore;
use transport::{Snapshot, Transport};
use walkdir::WalkDir;

use self::process::ProcessMeasured;
use super::https::Shown;
use super::member::NodeState;
use super::stalled::NO_ERROR;
use super::watchdog::Tracker;

/// A disk that has not answered by then is left out of this scrape.
const LOOK_TIME_MAX: Duration = Duration::from_secs(1);

/// Where it is measured.
pub struct Measuring {
    data_dir: PathBuf,
    transport: Transport,
    /// What clients are shown, where HTTPS is served.
    certificate: Option<Arc<Shown>>,
    flushes: Arc<Flushes>,
    /// One look at the disk at a time: on a disk that hangs each would keep a thread.
    looks: Arc<Semaphore>,
}

/// The flushes of all runs in this process.
#[derive(Default)]
struct Flushes {
    times: Histogram,
    /// When the one began that runs now.
    began: Mutex<Option<Instant>>,
}

impl Flushes {
    fn step(&self, step: FlushEvent) {
        let mut began = self.began.lock().unwrap_or_else(PoisonError::into_inner);
        match step {
            FlushEvent::Started => *began = Some(Instant::now()),
            FlushEvent::Finished => {
                if let Some(began) = began.take() {
                    self.times.observe(began.elapsed());
                }
            }
        }
    }

    /// For how long the flush has run that runs now.
    fn runs(&self) -> Option<Duration> {
        self.began.lock().unwrap_or_else(PoisonError::into_inner).map(|began| began.elapsed())
    }
}

impl Measuring {
    /// Of a node with this data directory, and this certificate for clients.
    pub fn new(data_dir: &Path, transport: Transport, certificate: Option<Arc<Shown>>) -> Self {
        let looks = Arc::new(Semaphore::new(1));
        let data_dir = data_dir.to_owned();
        Self { data_dir, transport, certificate, flushes: Arc::default(), looks }
    }

    /// Measures the flushes of this store from now on, and reports them to the watchdog's tracker.
    pub fn hear_flushes(&self, store: &Store, tracker: Tracker) {
        let flushes = Arc::clone(&self.flushes);
        store.on_flush(Box::new(move |step| {
            match step {
                FlushEvent::Started => tracker.begin(),
                FlushEvent::Finished => tracker.end(),
            }
            flushes.step(step);
        }));
    }

    /// For whom there is a certificate that ends, and when.
    fn certificates(&self) -> Vec<(&'static str, u64)> {
        let clients = self.certificate.as_ref().and_then(|shown| shown.ends());
        let members = self.transport.keys().and_then(|keys| keys.expires_at());
        [("clients", clients), ("members", members)]
            .into_iter()
            .filter_map(|(of, at)| Some((of, at?)))
            .collect()
    }

    async fn look(&self) -> (Option<DiskMeasured>, Option<ProcessMeasured>) {
        let Ok(place) = Arc::clone(&self.looks).try_acquire_owned() else { return (None, None) };
        let data_dir = self.data_dir.clone();
        let looking = tokio::task::spawn_blocking(move || {
            let _place = place;
            (measured(&data_dir), process::measured())
        });
        match tokio::time::timeout(LOOK_TIME_MAX, looking).await {
            Ok(Ok(seen)) => seen,
            _ => (None, None),
        }
    }
}

impl NodeState {
    /// Writes down all of it, as it is now.
    pub(super) async fn measure(&self, page: &mut Encoder) {
        let (member, measuring) = (self.member(), &self.measuring);
        let member = member.as_ref();
        let (disk, process) = measuring.look().await;
        page.write_value(
            &metric::WRITES_STOPPED,
            member.is_some_and(|member| member.store.stop_reason().is_some()),
        );
        page.write_value(&metric::DISK_NEARLY_FULL, self.space.room().is_err());
        let watches = member.map(|member| member.watches.measured()).unwrap_or_default();
        page.write_value(&metric::WATCHES, watches.open);
        page.write_value(&metric::WATCHES_MAX, watches.max);
        page.write_value(&metric::WATCH_QUEUED_BYTES, watches.waiting_bytes);
        page.write_histogram(&metric::FLUSH_DURATION, [([], &measuring.flushes.times)]);
        page.write_value(&metric::FLUSH_AGE, measuring.flushes.runs().unwrap_or_default().as_secs_f64());
        page.write_value(&metric::DISK_HUNG, self.watchdog.hung().is_some());
        let stall = self.repair_stall();
        let (error, age) =
            stall.as_ref().map_or((NO_ERROR, Duration::ZERO), |stall| (&stall.error_kind, stall.age));
        page.write_series(&metric::REPAIR_STALLED, [([error], age.as_secs_f64())]);
        page.write_optional(&metric::DISK_FREE, disk.map(|disk| disk.free));
        page.write_optional(&metric::DISK_SIZE, disk.map(|disk| disk.size));
        let parts = |disk: DiskMeasured| [(["engine"], disk.engine), (["aside"], disk.aside)];
        page.write_series(&metric::DATA_BYTES, disk.into_iter().flat_map(parts));
        wire(page, &measuring.transport.counters().snapshot());
        page.write_series(
            &metric::CERTIFICATE_EXPIRY,
            measuring.certificates().into_iter().map(|(of, at)| ([of], at)),
        );
        page.write_value(&metric::LOG_DROPPED, crate::logging::dropped());
        let spans = self.traces.as_ref().map(|traces| traces.measured()).unwrap_or_default();
        page.write_series(&metric::SPANS, [(["sent"], spans.sent), (["lost"], spans.lost)]);
        if let Some(process) = process {
            process.show(page);
        }
    }
}

fn wire(page: &mut Encoder, counted: &Snapshot) {
    page.write_value(&metric::PEER_SENT, counted.bytes_out);
    page.write_value(&metric::PEER_RECEIVED, counted.bytes_in);
    page.write_value(&metric::PEER_DIAL_FAILURES, counted.dial_failures);
    let dropped = [(["queue_full"], counted.queue_full), (["connection"], counted.frames_dropped)];
    page.write_series(&metric::PEER_DROPPED, dropped);
    let refused = |(name, count): (&'static str, u64)| Some(([name.strip_prefix("bad_")?], count));
    page.write_series(&metric::PEER_REFUSED, counted.named().into_iter().filter_map(refused));
    page.write_value(&metric::HEARTBEATS_SENT, counted.datagrams_out);
    page.write_value(&metric::HEARTBEATS_RECEIVED, counted.datagrams_in);
    page.write_value(&metric::HEARTBEATS_DROPPED, counted.datagrams_dropped);
}

// The data directory, and the disk that it lies on.

/// Files that are looked at in one folder: an engine has a handful.
const FILES_MAX: usize = 10_000;
/// How the names of what a node puts aside begin.
const ASIDE: [&str; 3] = ["engine.damaged", "damaged", "quarantine"];

/// The data directory and its disk, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct DiskMeasured {
    /// What is left to the node.
    free: u64,
    /// The whole disk.
    size: u64,
    /// What the engine's folder takes.
    engine: u64,
    /// What was put aside takes: damaged folders and records, quarantine.
    aside: u64,
}

/// What is free of the disk under a folder, and how large it is, in bytes. None where the system does not say.
pub fn room(folder: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// None where the system does not say.
fn measured(data_dir: &Path) -> Option<DiskMeasured> {
    let (free, size) = room(data_dir)?;
    let aside = std::fs::read_dir(data_dir).ok()?.flatten().filter(|entry| {
        let name = entry.file_name();
        ASIDE.iter().any(|begins| name.to_string_lossy().starts_with(begins))
    });
    Some(DiskMeasured {
        free,
        size,
        engine: bytes_under(&data_dir.join("engine")),
        aside: aside.take(FILES_MAX).map(|entry| bytes_under(&entry.path())).sum(),
    })
}

/// Of a file, or of all files in a folder.
fn bytes_under(path: &Path) -> u64 {
    let files =
        WalkDir::new(path).into_iter().flatten().take(FILES_MAX).filter(|entry| entry.file_type().is_file());
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_flush_that_hangs_is_seen_while_it_does() {
        let flushes = Flushes::default();
        assert_eq!(flushes.runs(), None);
        flushes.step(FlushEvent::Started);
        assert!(flushes.runs().is_some());
        flushes.step(FlushEvent::Finished);
        assert_eq!(flushes.runs(), None);
    }

    #[test]
    fn whatever_the_transport_refuses_is_told_by_its_reason() {
        let counted = Snapshot { bad_cluster: 3, queue_full: 2, ..Snapshot::default() };
        let mut page = Encoder::default();
        wire(&mut page, &counted);
        let text = page.into_text();
        for series in [
            r#"mangrove_peer_refused_total{reason="cluster"} 3"#,
            r#"mangrove_peer_frames_dropped_total{reason="queue_full"} 2"#,
            r#"mangrove_peer_frames_dropped_total{reason="connection"} 0"#,
        ] {
            assert!(text.lines().any(|line| line == series), "{series}\n{text}");
        }
    }

    #[test]
    fn the_engine_and_what_was_put_aside_are_told_apart() {
        let home = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: usize| {
            let path = home.path().join(name);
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
        let measured = measured(home.path()).unwrap();
        assert_eq!((measured.engine, measured.aside), (120, 18));
        assert!(0 < measured.free && measured.free <= measured.size, "{measured:?}");
        assert_eq!(super::measured(&home.path().join("nowhere")), None);
    }
}
