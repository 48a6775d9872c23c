//! Starts a stopped node, and polls it until it is current and ready.

use std::time::{Duration, Instant, SystemTime};

use client::{Client, RepairMethod, RepairOutcome, RepairSession};
use command::usage::CpuSample;
use tokio::time::sleep;

use super::CATCH_UP_TIMEOUT;
use super::phases::{Phases, RepairSpan};
use crate::bench::connection::Connection;
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The measurements of one restart. Times count from the start of the process.
#[derive(Debug)]
pub(super) struct Restart {
    /// The time until the node had every write that it missed.
    pub(super) current: Duration,
    /// The time until `/readyz` succeeded.
    pub(super) ready: Duration,
    pub(super) phases: Phases,
    /// The entries that the node received in repair sessions, including `hinted`.
    pub(super) received: u64,
    /// The entries that the node received as hints.
    pub(super) hinted: u64,
    pub(super) own_cpu: Duration,
    /// The total CPU time of the other nodes.
    pub(super) peers_cpu: Duration,
}

/// Starts the node at `index`, which must be the last one. The other nodes must be running and equal.
pub(super) async fn start_and_watch(
    nodes: &mut BenchCluster,
    index: usize,
    flags: &[String],
    has_writers: bool,
) -> Result<Restart, CliError> {
    let node = nodes.client(index)?;
    let peer = nodes.client(0)?;
    let initial_root = peer.cluster().await?.root;
    let mut probe = Connection::new(nodes.host(index)?);
    let cpu_before = nodes.sample_cpu();
    let started_at = Instant::now();
    let started_since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    nodes.start(index, flags)?;

    let mut opened = None;
    let mut current = None;
    let mut ready = None;
    let (opened, current, ready) = loop {
        // A node that is still opening its store answers without a root.
        if current.is_none()
            && let Ok(view) = node.cluster().await
            && !view.root.is_empty()
        {
            opened.get_or_insert(started_at.elapsed());
            if view.root == initial_root || (has_writers && has_caught_up(&node, &view.root, &peer).await?) {
                current = Some(started_at.elapsed());
            }
        }
        if opened.is_some() && ready.is_none() && is_ready(&mut probe).await {
            ready = Some(started_at.elapsed());
        }
        if let (Some(opened), Some(current), Some(ready)) = (opened, current, ready) {
            break (opened, current, ready);
        }
        nodes.ensure_none_exited()?;
        if started_at.elapsed() > CATCH_UP_TIMEOUT {
            let name = nodes.name(index)?;
            return Err(CliError::Failed(format!("{name} did not catch up within {CATCH_UP_TIMEOUT:?}")));
        }
        sleep(POLL_INTERVAL).await;
    };
    // `cpu_before` has no sample of the restarted node, so this sum excludes it.
    let peers_cpu = nodes.cpu_time_since(&cpu_before);
    let own_cpu = nodes.pid(index).and_then(CpuSample::read).unwrap_or_default().total();

    let sessions = node.repairs().await?.repairs;
    let spans = sessions.iter().map(|session| to_span(session, started_since_epoch));
    // A session that starts when the node is already current is part of the proof.
    let repairs = spans.filter(|span| span.start < current).collect();
    Ok(Restart {
        current,
        ready,
        phases: Phases::divide(opened, repairs, current.max(ready)),
        received: sessions.iter().map(|session| session.received).sum(),
        hinted: sessions.iter().filter(|session| is_handoff(session)).map(|session| session.received).sum(),
        own_cpu,
        peers_cpu,
    })
}

/// Returns whether a node has caught up while clients write. Their writes may keep the roots apart for ever, so a
/// session that has verified the node counts too.
async fn has_caught_up(node: &Client, root: &str, peer: &Client) -> Result<bool, CliError> {
    if peer.cluster().await?.root == root {
        return Ok(true);
    }
    let outcomes = node.repairs().await?.outcomes;
    Ok(outcomes.get(RepairOutcome::Identical.name()).is_some_and(|count| *count > 0))
}

async fn is_ready(probe: &mut Connection) -> bool {
    probe.request("GET", "/readyz", b"").await.is_ok_and(|response| response.status == 200)
}

fn is_handoff(session: &RepairSession) -> bool {
    session.method == Some(RepairMethod::Bulk) && session.reason.contains("hints")
}

/// The node runs on this machine, so its wall clock is also the benchmark's.
fn to_span(session: &RepairSession, process_start_since_epoch: Duration) -> RepairSpan {
    let start = Duration::from_millis(session.started_ms).saturating_sub(process_start_since_epoch);
    let end = start + Duration::from_micros(session.elapsed_us);
    RepairSpan { start, end, is_handoff: is_handoff(session) }
}
