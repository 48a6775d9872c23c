//! The part `reports`: what the reports of many scripted agents cost real members.

use std::time::Duration;

use api::reports::{AgentReport, AgentState, REPORT_INTERVAL};
use tokio::time::{Instant, sleep_until};

use super::agents::{BUNDLE, count_current, publish};
use super::args::FleetArgs;
use super::nodes::Fleet;
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    fleet.enable_https()?;
    fleet.start_members().await?;
    let (id, count, started_at) = (publish(fleet, 0).await?, arguments.reports, Instant::now());
    // Each report has a new connection, because an idle agent does not keep one for that long.
    let send = async |number: u32| -> Result<(), CliError> {
        let report = AgentReport {
            run: number,
            uptime_ms: started_at.elapsed().as_millis() as u64,
            state: AgentState::Healthy,
            installed: id.clone(),
            target: id.clone(),
            seen: id.as_ref().map(|id| format!("{id}.ffffffff")),
            healthy_ms: Some(86_400_000),
            error: None,
        };
        let client = fleet.client(number as usize % fleet.members.len())?;
        client.put_report(BUNDLE, &format!("web-frontend-{number:07}"), &report).await?;
        Ok(())
    };
    for number in 0..count {
        send(number).await?;
    }
    let mut seconds = Vec::new();
    for _ in 0..arguments.rounds {
        let (asked_at, current) = (Instant::now(), count_current(fleet).await?);
        seconds.push(asked_at.elapsed().as_secs_f64());
        if current != u64::from(count) {
            return Err(CliError::Failed(format!("the status shows {current} of {count} agents")));
        }
    }
    let seconds = Samples::from_iter(seconds);
    let note = format!("{count} agents; {}", seconds.describe_rounds(2));
    emit(ResultRow::new("bundle status", seconds.median(), "s").with_note(note))?;

    let (before, idle_at, window) =
        (fleet.nodes.sample_cpu(), Instant::now(), Duration::from_secs(arguments.idle_seconds));
    let schedule = (0..).map(|number| (number % count, REPORT_INTERVAL * number / count));
    for (number, delay) in schedule.take_while(|(_, delay)| *delay < window) {
        sleep_until(idle_at + delay).await;
        send(number).await?;
    }
    sleep_until(idle_at + window).await;
    if !cfg!(target_os = "linux") {
        return Ok(());
    }
    let cpu_ms_per_second =
        fleet.nodes.cpu_time_since(&before).as_secs_f64() * 1_000.0 / window.as_secs_f64();
    let note = "all members together, including their own idle work; one TLS handshake per report";
    emit(
        ResultRow::new("CPU of the members with idle reports", cpu_ms_per_second, "ms a second")
            .with_note(note),
    )
}
