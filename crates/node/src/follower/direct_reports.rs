//! Sends a follower's direct reports (see `follow::roster`). This runs apart from the replication thread, so that the
//! members also learn of a disk that hangs or a store that cannot be opened.

use std::sync::Arc;
use std::time::Duration;

use follow::Address;
use follow::codec::{self, FrameReader, HANDSHAKE_BYTES_MAX};
use follow::frames::{ChildFrame, Control, UpstreamFrame, to_millis};
use follow::roster::{Activity, DIRECT_INTERVAL, Report, ReportedWarning};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::seq::SliceRandom;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::dial::Dialer;
use super::state::FollowerState;

/// A follower reports directly if, about this long after a fault, its link still does not carry its reports.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shutdown waits for a seed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The next seed is tried in parallel after this long.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// A relay that stops keeps running for this long, to pass on the reports of the children that stop together with it.
const CHILDREN_STOP_TIME: Duration = Duration::from_millis(500);

pub(super) struct DirectReporter {
    pub state: Arc<FollowerState>,
    pub dialer: Arc<Dialer>,
    /// The report to use until the store is open.
    pub initial_report: Report,
}

impl DirectReporter {
    pub async fn run(self: Arc<Self>) {
        let (mut reaches_member, mut last_sent) =
            (self.state.reports_reach_member.subscribe(), None::<(Report, Instant)>);
        loop {
            tokio::select! {
                _ = reaches_member.wait_for(|reaches_member| !reaches_member) => {}
                _ = self.state.supervisor.watchdog.wait_until_hung() => {}
            }
            // The jitter spreads the reports of the followers that one fault has hit.
            sleep(CHECK_INTERVAL.mul_f64(rand::random_range(0.75..1.25))).await;
            let is_hung = self.state.supervisor.watchdog.hang_reason().is_some();
            if !is_hung && *reaches_member.borrow() {
                last_sent = None;
                continue;
            }
            let mut report = self.current_report();
            if is_hung {
                report.activity = Activity::Disconnected;
            }
            if last_sent
                .as_ref()
                .is_none_or(|(sent, at)| !sent.has_condition_of(&report) || at.elapsed() >= DIRECT_INTERVAL)
            {
                // A seed that responds with a refusal is not asked again at once either.
                let has_response = timeout(SEND_TIMEOUT, self.send(report.clone())).await == Ok(true);
                last_sent = has_response.then(|| (report, Instant::now()));
            }
        }
    }

    pub async fn wait_for_stopping_children(&self) {
        if self.state.status().relay.is_some_and(|relay| relay.children > 0) {
            sleep(CHILDREN_STOP_TIME).await;
        }
    }

    /// Reports a clean stop. The link carries that report too, but its relays may be stopping at the same time.
    pub async fn report_stop(&self) {
        let _ = timeout(STOP_TIMEOUT, self.send(self.current_report().stopped())).await;
    }

    fn current_report(&self) -> Report {
        let report =
            self.state.status().report.map_or_else(|| self.initial_report.clone(), Arc::unwrap_or_clone);
        report.direct(self.state.staleness().map(to_millis), self.state.reported_warnings())
    }

    /// Tries the seeds until one can pass the report on to a member. Returns whether any has responded.
    async fn send(&self, report: Report) -> bool {
        let frame = codec::encode_child_frame(&ChildFrame::DirectReport(Arc::new(report)));
        let mut seeds = self.state.seeds.to_vec();
        seeds.shuffle(&mut rand::rng());
        let mut attempts = FuturesUnordered::new();
        let mut has_response = false;
        loop {
            attempts.extend(seeds.pop().map(|seed| self.send_to(seed, &frame)));
            match timeout(HEDGE_DELAY, attempts.next()).await {
                Ok(None) => return has_response,
                Ok(Some(Some(UpstreamFrame::Control(Control::ReportsReceived)))) => return true,
                Ok(Some(response)) => has_response |= response.is_some(),
                Err(_) => {}
            }
        }
    }

    async fn send_to(&self, seed: String, frame: &[u8]) -> Option<UpstreamFrame> {
        let mut stream = self.dialer.dial(Address::new(seed), None).await.ok()?;
        stream.write_all(frame).await.ok()?;
        stream.flush().await.ok()?;
        let (mut reader, mut buffer) = (FrameReader::default(), [0; 64]);
        loop {
            let length = stream.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
            reader.push(buffer.get(..length)?);
            if let Some(response) = reader.next_upstream_frame(HANDSHAKE_BYTES_MAX).ok()? {
                return Some(response);
            }
        }
    }
}

impl FollowerState {
    /// Returns everything that `/readyz` reports.
    pub fn reported_warnings(&self) -> Vec<ReportedWarning> {
        let not_ready = self
            .not_ready_reason()
            .map(|reason| ReportedWarning::new("not-ready", &service::to_sentence(&reason)));
        let warnings =
            self.warnings().into_iter().map(|warning| ReportedWarning::new(&warning.kind, &warning.detail));
        not_ready.into_iter().chain(warnings).collect()
    }
}
