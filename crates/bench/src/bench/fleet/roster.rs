//! The part `roster`: what a large roster costs real members. One scripted relay reports all followers to the first member,
//! which is the worst case for that member.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use client::RosterFilter;
use client::http::Http;
use command::usage::{CpuSample, resident_bytes};
use follow::codec::{ENTRIES_BYTES_MAX, FrameReader, encode_child_frame};
use follow::frames::{
    ChildFrame, Control, FollowerId, Heartbeat, Hello, RoundStart, SessionFrame, UpstreamFrame,
};
use follow::roster::{Activity, Report, ReportBatch, RunId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::args::FleetArgs;
use super::nodes::{Fleet, require};
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::error::CliError;
use crate::output;

const HEARTBEAT_INTERVAL_MS: u32 = 2_000;
const REPORTS_PER_FRAME: usize = 500;
const PAGE_SIZE: usize = 1_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    fleet.start_members().await?;
    let url = format!("http://{}", fleet.nodes.host(0)?.address()?);
    tokio::select! {
        biased;
        result = measure_members(fleet, arguments, emit) => result,
        Err(error) = run_relay(&url, arguments.roster_size) => Err(CliError::Failed(format!("the scripted relay failed: {error}"))),
    }
}

async fn measure_members(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let (size, all, pid) = (arguments.roster_size, RosterFilter::default(), fleet.nodes.pid(0));
    let memory_before = pid.and_then(resident_bytes);
    fleet
        .wait_for("the members to list all followers", fleet.members.clone(), async |member| {
            let connected = member.roster(&all, "", 0).await?.counts.connected;
            require(connected == size, || format!("it lists {connected}"))
        })
        .await?;
    let (member, started_at, mut next) = (fleet.client(0)?, Instant::now(), Some(String::new()));
    while let Some(start) = next {
        next = member.roster(&all, &start, PAGE_SIZE).await?.next;
    }
    let note = format!("{size} followers");
    emit(
        ResultRow::new("listing the roster", started_at.elapsed().as_secs_f64() * 1_000.0, "ms")
            .with_note(&note),
    )?;
    let cpu_before = pid.and_then(CpuSample::read);
    sleep(Duration::from_secs(arguments.idle_seconds)).await;
    let cpu = pid.and_then(CpuSample::read).zip(cpu_before).map(|(after, before)| after.since(&before));
    let growth =
        pid.and_then(resident_bytes).zip(memory_before).map(|(after, before)| after.saturating_sub(before));
    let Some((cpu, growth)) = cpu.zip(growth) else {
        output::print_stderr("skipping the cost of the roster: /proc does not report the usage of processes");
        return Ok(());
    };
    emit(
        ResultRow::new("memory of the roster", growth as f64 / f64::from(1 << 20), "MiB")
            .with_note("the growth of the member's resident memory"),
    )?;
    let cpu_ms_per_second = cpu.as_secs_f64() * 1_000.0 / arguments.idle_seconds as f64;
    emit(ResultRow::new("CPU of an idle member with the roster", cpu_ms_per_second, "ms a second"))
}

/// Reports `size` followers, and then keeps its link open. It claims to have the member's data.
async fn run_relay(member_url: &str, size: u64) -> Result<(), Box<dyn Error>> {
    let request = hyper::Request::get(format!("{member_url}/v1/follow"))
        .header("connection", "upgrade")
        .header("upgrade", "mangrove-follow/1")
        .header("mangrove-follow-features", follow::LinkFeatures { compression: false }.names().join(", "))
        .body(Default::default())?;
    let upgraded =
        Http::for_nodes(None, false, None, CONNECT_TIMEOUT)?.upgrade(request, CONNECT_TIMEOUT).await?;
    let mut stream = upgraded.map_err(|response| format!("the member answered {}", response.status))?;
    let mut frames = vec![ChildFrame::Hello(Box::new(Hello {
        id: FollowerId(0),
        heartbeat_interval_ms: HEARTBEAT_INTERVAL_MS,
        zone: None,
        is_relay: true,
        replica: None,
        is_filled: false,
        excluded: Vec::new(),
        current_position: None,
        heartbeat: Heartbeat::default(),
    }))];
    let (mut reports, mut reader, mut acked_bytes) =
        ((0..size).map(report).peekable(), FrameReader::default(), 0);
    loop {
        stream
            .write_all(&frames.drain(..).map(|frame| encode_child_frame(&frame)).collect::<Vec<_>>().concat())
            .await?;
        let mut bytes = Vec::with_capacity(16 << 10);
        if stream.read_buf(&mut bytes).await? == 0 {
            return Err("the member closed the link".into());
        }
        acked_bytes += bytes.len() as u64;
        frames.push(ChildFrame::Ack { bytes: acked_bytes });
        reader.push(&bytes);
        while let Some(frame) = reader.next_upstream_frame(ENTRIES_BYTES_MAX)? {
            match frame {
                UpstreamFrame::Control(Control::Roster(_) | Control::ReportsReceived)
                    if reports.peek().is_some() =>
                {
                    let changed = reports.by_ref().take(REPORTS_PER_FRAME).collect();
                    frames.push(ChildFrame::Reports(ReportBatch { changed, gone: Vec::new() }));
                }
                UpstreamFrame::Control(Control::RoundStart(RoundStart { session: Some(start), .. })) => {
                    let session =
                        [SessionFrame::Open(start.tree), SessionFrame::Close { remainders_match: true }];
                    frames.extend(session.map(|frame| ChildFrame::Session { number: start.number, frame }));
                }
                _ => {}
            }
        }
    }
}

fn report(number: u64) -> Arc<Report> {
    Arc::new(Report {
        run: RunId(number),
        number: 1,
        name: format!("web-frontend-{number:07}").into(),
        zone: Some("europe-north-1".into()),
        version: env!("CARGO_PKG_VERSION").into(),
        is_relay: false,
        heartbeat_interval_ms: HEARTBEAT_INTERVAL_MS,
        activity: Activity::Connected,
        is_direct: false,
        upstream: Some(format!("relay-{:07}", number / 16).into()),
        staleness_ms: Some(10_000),
        warnings: Box::default(),
        passed: Box::default(),
    })
}
